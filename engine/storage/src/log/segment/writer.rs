//! Opens the active segment and appends to it, in whole disk blocks.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{DiskSpace, File, Io, OpenMode};
use engine_runtime::limits::{MAX_PREALLOCATION_STEP, MIN_SEGMENT_ALLOCATION, SEGMENT_STEP, disk_full_threshold};
use wire::record::batch::batches;
use wire::record::crc;

use super::Segment;
use super::chunk::Chunk;
use super::index_loading::load_or_rebuild_index;
use super::offset_index::{ChecksumRange, ENTRY_BYTES};
use super::transaction_index::{self, LoadedTransactions};
use super::write_content::WriteContent;
use crate::log::journal;
use crate::log::journal::device::BackgroundWrite;
use crate::log::producers::aborted::AbortedTransaction;

/// Limits the preallocation of segment files: a segment preallocates at most the disk's free space divided by this
/// number.
const PREALLOCATION_DIVISOR: u64 = 16;

/// The unsealed segment with its open files.
pub(crate) struct ActiveSegment {
    /// The segment's current metadata, as the next checkpoint will store it.
    pub segment: Segment,
    /// The entries of the segment's offset index, oldest first. Each covers one range of consecutive batches. The
    /// newest range is not included while appends can still extend it.
    pub ranges: Vec<ChecksumRange>,
    /// The transactions whose abort markers are in this segment, in marker order.
    pub aborted: Vec<AbortedTransaction>,
    /// True if the open range was found to be corrupt. Later batches would share its fate, so they start a new segment.
    /// Only closing the range would not do: recovery must derive the same ranges from the extents.
    pub has_corrupt_end: bool,
    pub(super) io: Io,
    pub(super) dir: PathBuf,
    pub(super) file: File,
    pub(super) index: File,
    /// The number of index entries that are durable in the index file.
    pub(super) indexed: usize,
    /// True if all batches in the segment file are durable.
    pub(super) is_flushed: bool,
    /// The number of `aborted` entries already written to the transaction index file.
    pub(super) aborted_written: usize,
    /// A copy of the data in the segment file's last, partly filled disk block. Writes cover whole blocks, so the next
    /// append writes these bytes again.
    partial: Vec<u8>,
    pub(super) allocated: u64,
}

impl ActiveSegment {
    /// Creates a new segment's files. The caller must sync the directory before relying on them.
    pub(crate) async fn create(io: &Io, dir: &Path, segment: Segment) -> io::Result<ActiveSegment> {
        let (file, index) = open_files(io, dir, &segment, OpenMode::Create).await?;
        Ok(ActiveSegment {
            segment,
            ranges: Vec::new(),
            aborted: Vec::new(),
            has_corrupt_end: false,
            io: io.clone(),
            dir: dir.to_owned(),
            file,
            index,
            indexed: 0,
            is_flushed: false,
            aborted_written: 0,
            partial: Vec::new(),
            allocated: 0,
        })
    }

    /// Reopens a log's last segment for appending. It must not have been rolled (sealed).
    ///
    /// `segments` lists all of the log's segments. The earlier ones are needed only if the index of aborted
    /// transactions has to be rebuilt.
    pub(crate) async fn reopen(io: &Io, dir: &Path, segments: &[Segment]) -> io::Result<ActiveSegment> {
        let mut segment = segments.last().expect("the log has a segment to reopen").clone();
        let (file, index) = open_files(io, dir, &segment, OpenMode::ReadWrite).await?;
        let (ranges, is_index_intact) = load_or_rebuild_index(io, dir, &segment).await?;
        let LoadedTransactions { entries: aborted, in_file } =
            transaction_index::load_or_rebuild(io, dir, segments).await?;
        // A rebuilt index is rewritten in full, and the next checkpoint records its checksum.
        let aborted_written = if in_file { aborted.len() } else { 0 };
        (segment.aborted, segment.aborted_crc) = (aborted.len() as u32, transaction_index::checksum(0, &aborted));
        let (partial, intact) = load_last_block(&file, &segment).await?;
        let indexed = if is_index_intact { segment.ranges_in_file() } else { 0 };
        segment.pending_ranges = None;
        Ok(ActiveSegment {
            has_corrupt_end: !intact,
            allocated: segment.size,
            is_flushed: true,
            segment,
            ranges,
            aborted,
            aborted_written,
            io: io.clone(),
            dir: dir.to_owned(),
            file,
            index,
            indexed,
            partial,
        })
    }

    /// Prepares the write that appends `chunks`, which must hold complete batches.
    pub(crate) fn prepare_append(&self, chunks: &[Bytes]) -> SegmentWrite {
        self.prepare_append_after(None, chunks, None)
    }

    /// Like [`Self::prepare_append`], but continues after `previous`, a completed write that has not been passed to
    /// [`Self::appended`] yet.
    ///
    /// `image` avoids a copy. It must hold [`Self::partial_block`], `chunks` and zeros up to the next block boundary.
    pub(crate) fn prepare_append_after(
        &self,
        previous: Option<&SegmentWrite>,
        chunks: &[Bytes],
        image: Option<Bytes>,
    ) -> SegmentWrite {
        let (size, allocated) =
            previous.map_or((self.segment.size, self.allocated), |it| (it.added.end, it.allocated()));
        let partial = self.partial_block(previous);
        let len = partial.len() + chunks.iter().map(Bytes::len).sum::<usize>();
        let content = image.map_or_else(|| WriteContent::new(partial, chunks, len), WriteContent::Aligned);
        assert_eq!(content.disk_bytes(), round_up(len), "a segment write must cover exactly the blocks of its batches");
        let position = size - partial.len() as u64;
        SegmentWrite {
            file: self.file.clone(),
            allocated_before: allocated,
            growth: self.growth(allocated, position + round_up(len) as u64),
            position,
            added: size..position + len as u64,
            partial: content.partial_block(len),
            content,
            is_durable: Cell::new(false),
        }
    }

    /// Returns the data in the file's last, partly filled disk block: now, or after the write `previous`.
    pub(crate) fn partial_block<'a>(&'a self, previous: Option<&'a SegmentWrite>) -> &'a [u8] {
        previous.map_or(&self.partial, |write| &write.partial)
    }

    /// Prepares a write that rewrites the segment file's last, partly filled disk block from its copy in memory.
    /// Returns `None` if the segment ends on a block boundary.
    pub(crate) fn prepare_last_block(&self) -> Option<SegmentWrite> {
        (!self.partial.is_empty()).then(|| self.prepare_append(&[]))
    }

    fn growth(&self, allocated: u64, end: u64) -> Option<Preallocation> {
        // The preallocation step grows with the segment, so that large files are not fragmented and thousands of nearly
        // empty partitions do not fill the disk.
        let step = match end {
            ..SEGMENT_STEP => end.next_power_of_two().max(MIN_SEGMENT_ALLOCATION),
            _ => SEGMENT_STEP.max((self.segment.size / 4).next_multiple_of(SEGMENT_STEP)).min(MAX_PREALLOCATION_STEP),
        };
        (end > allocated).then(|| Preallocation {
            io: self.io.clone(),
            dir: self.dir.clone(),
            from: allocated,
            needed: end,
            wanted: end.next_multiple_of(step),
            allocated: Cell::new(allocated),
        })
    }

    /// Updates the segment's metadata and in-memory index after `write` has completed.
    pub(crate) fn appended(&mut self, chunks: &[Chunk], write: SegmentWrite) {
        assert_eq!(write.added.start, self.segment.size, "a segment write must continue at the end of the segment");
        self.is_flushed &= write.is_durable.get();
        self.allocated = write.allocated();
        self.partial = write.partial;
        for chunk in chunks {
            for batch in batches(&chunk.bytes) {
                let batch = batch.expect("a journal entry holds whole batches");
                self.ranges.extend(self.segment.add_batch(&batch, chunk.received_s));
            }
        }
        self.segment.ranges = self.ranges.len() as u32;
    }

    /// Returns the segment's metadata with the index entries that its index file does not have yet.
    pub(crate) fn with_pending_ranges(&self) -> Segment {
        let mut segment = Segment { ranges: self.ranges.len() as u32, ..self.segment.clone() };
        if planted!(IndexEntriesNotCheckpointed) {
            return segment;
        }
        segment.set_pending(&self.ranges[self.indexed..]);
        segment
    }

    /// Returns the number of finished index entries that the index file does not have yet.
    pub(crate) fn pending_ranges(&self) -> usize {
        self.ranges.len() - self.indexed
    }

    /// Updates the in-memory copy of the segment's last disk block, after corruption in the file was repaired by
    /// writing `bytes` at `position`. Each append rewrites that block from the copy, so a copy that still held the
    /// corrupt bytes would undo the repair.
    pub(in crate::log) fn on_rewritten(&mut self, position: u64, bytes: &[u8]) {
        let start = self.segment.size - self.partial.len() as u64;
        let own = self.partial.iter_mut().skip(position.saturating_sub(start) as usize);
        own.zip(bytes.iter().skip(start.saturating_sub(position) as usize)).for_each(|(own, byte)| *own = *byte);
    }

    /// Updates the segment's offset index after a repair has filled a hole in it. A hole is a run of batches that were
    /// left out of the index because they were corrupt.
    ///
    /// `ranges` replaces all finished index entries. The next flush rewrites the index file.
    pub(in crate::log) fn on_hole_filled(&mut self, ranges: Vec<ChecksumRange>) {
        (self.segment.ranges, self.ranges, self.indexed) = (ranges.len() as u32, ranges, 0);
    }

    /// Raises the end offset of the segment and of its last index entry to `end_offset`, without adding data. Used when
    /// compaction has removed the segment's last records, so that it still covers their offsets.
    pub(in crate::log) fn extend_to(&mut self, end_offset: i64) {
        let last = self
            .segment
            .open_range
            .as_mut()
            .expect("a non-empty active segment must have an index entry for its newest batches");
        assert!(
            last.end_offset <= end_offset && self.segment.end_offset <= end_offset,
            "a segment's end offset must not move back"
        );
        (last.end_offset, self.segment.end_offset) = (end_offset, end_offset);
    }

    /// Records the transactions ended by newly appended abort markers.
    pub(crate) fn add_aborted(&mut self, aborted: &[AbortedTransaction]) {
        self.aborted.extend_from_slice(aborted);
        self.segment.aborted = self.aborted.len() as u32;
        self.segment.aborted_crc = transaction_index::checksum(self.segment.aborted_crc, aborted);
    }

    /// Returns the memory used by the segment's offset index and transaction index, in bytes.
    pub(in crate::log) fn index_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<ChecksumRange>() + self.aborted.capacity() * size_of::<AbortedTransaction>()
    }

    /// Returns the segment's open `.log` file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

/// The disk space to allocate for a segment file before a write.
struct Preallocation {
    io: Io,
    dir: PathBuf,
    from: u64,
    /// The file position up to which space must be allocated: the end of the upcoming write.
    needed: u64,
    /// The file position up to which space is allocated if the disk has plenty free. Includes space for later writes.
    wanted: u64,
    /// The file position up to which disk space was actually allocated.
    allocated: Cell<u64>,
}

impl Preallocation {
    /// Allocates disk space in `file` for the upcoming write. If the disk has plenty of free space, also preallocates
    /// space for later writes.
    async fn allocate(&self, file: &File) -> io::Result<()> {
        let ahead = self.wanted - self.needed;
        let has_plenty = |space: DiskSpace| {
            let free = space.bytes_available.saturating_sub(disk_full_threshold(space.bytes));
            ahead <= free / PREALLOCATION_DIVISOR
        };
        let has_plenty = self.io.disk_space(&self.dir).await.is_ok_and(has_plenty);
        let end = if has_plenty { self.wanted } else { self.needed };
        let end = match file.allocate(self.from, end - self.from).await {
            // The free space may have been used since the check.
            Err(error) if end > self.needed && DiskFault::exhausted(&error) == Some(Exhausted::Space) => {
                file.allocate(self.from, self.needed - self.from).await?;
                self.needed
            }
            taken => taken.map(|()| end)?,
        };
        self.allocated.set(end);
        Ok(())
    }
}

/// A prepared segment write. It does not borrow the segment, so reads can continue while it runs.
pub(crate) struct SegmentWrite {
    file: File,
    allocated_before: u64,
    growth: Option<Preallocation>,
    position: u64,
    added: Range<u64>,
    content: WriteContent,
    partial: Vec<u8>,
    /// True once [`SegmentWrite::run_durable`] has succeeded.
    is_durable: Cell<bool>,
}

impl SegmentWrite {
    /// Returns the file positions of the batches that this write appends.
    pub(crate) fn added(&self) -> Range<u64> {
        self.added.clone()
    }

    /// Returns the size of the write in bytes, including the rewritten first block and the padding.
    pub(crate) fn disk_bytes(&self) -> usize {
        self.content.disk_bytes()
    }

    /// Returns the file position up to which disk space is allocated once the write has run.
    fn allocated(&self) -> u64 {
        self.growth.as_ref().map_or(self.allocated_before, |growth| growth.allocated.get())
    }

    /// Allocates space and writes the batches, without flushing.
    pub(crate) async fn run(&self) -> io::Result<()> {
        self.allocate_space().await?;
        for (start, piece) in self.content.pieces() {
            self.file.write_at(self.position + start, piece).await?;
        }
        Ok(())
    }

    /// Like [`SegmentWrite::run`], but through the device's scheduler.
    pub(crate) async fn run_in_background(&self, writes: &BackgroundWrite<'_>) -> io::Result<()> {
        self.allocate_space().await?;
        for (start, piece) in self.content.pieces() {
            writes.write(&self.file, self.position + start, piece).await?;
        }
        Ok(())
    }

    /// Writes the batches to the segment file and flushes them, in one operation.
    ///
    /// A failure does not show whether the write or the flush failed. To report the right error, the write is then
    /// repeated without the flush. An error is returned even if that second write succeeds.
    pub(crate) async fn run_durable(&self) -> io::Result<()> {
        self.allocate_space().await?;
        for (start, piece) in self.content.pieces() {
            self.write_durably(self.position + start, piece).await?;
        }
        self.is_durable.set(true);
        Ok(())
    }

    async fn write_durably(&self, position: u64, piece: Bytes) -> io::Result<()> {
        let Err(error) = self.file.write_durable_at(position, piece.clone()).await else { return Ok(()) };
        if DiskFault::classify(&error) != DiskFault::Flush {
            return Err(error);
        }
        match self.file.write_at(position, piece).await {
            Err(write_error) if DiskFault::is_file_error(&write_error) => Err(write_error),
            _ => Err(error),
        }
    }

    async fn allocate_space(&self) -> io::Result<()> {
        match &self.growth {
            Some(growth) => growth.allocate(&self.file).await,
            None => Ok(()),
        }
    }
}

/// Durably truncates a sealed segment's `.log` and `.index` files to the lengths in its metadata.
pub(in crate::log) async fn truncate_files(io: &Io, dir: &Path, segment: &Segment) -> io::Result<()> {
    let (file, index) = open_files(io, dir, segment, OpenMode::ReadWrite).await?;
    file.truncate(segment.size).await?;
    index.truncate(u64::from(segment.ranges) * ENTRY_BYTES as u64).await?;
    file.sync().await?;
    index.sync().await
}

async fn open_files(io: &Io, dir: &Path, segment: &Segment, mode: OpenMode) -> io::Result<(File, File)> {
    let file = open_exclusive(io, &segment.log_path(dir), mode).await?;
    Ok((file, open_exclusive(io, &segment.index_path(dir), OpenMode::Create).await?))
}

/// Opens a file for writing and waits for an exclusive lock on it. The lock guards against a killed broker process that
/// still has a write in flight. Writes are padded to whole blocks, so that write could overwrite new data with zeros.
pub(in crate::log) async fn open_exclusive(io: &Io, path: &Path, mode: OpenMode) -> io::Result<File> {
    let file = io.open(path, mode).await?;
    journal::lock(io, &file).await?;
    Ok(file)
}

/// Reads the data in the segment file's last, partly filled disk block. Also verifies the segment's newest batches
/// against the CRC stored in their index entry; the returned flag is false on a mismatch.
async fn load_last_block(file: &File, segment: &Segment) -> io::Result<(Vec<u8>, bool)> {
    let block_start = segment.size - segment.size % BLOCK as u64;
    let from = segment.open_range.map_or(block_start, |range| range.position.min(block_start));
    let aligned = from - from % BLOCK as u64;
    let bytes = file.read_at(aligned, round_up((segment.size - aligned) as usize)).await?;
    if (bytes.len() as u64) < segment.size - aligned {
        return Err(too_short_error(segment));
    }
    let used = &bytes[..(segment.size - aligned) as usize];
    let intact =
        segment.open_range.is_none_or(|range| crc::of(&used[(range.position - aligned) as usize..]) == range.crc);
    Ok((used[(block_start - aligned) as usize..].to_vec(), intact))
}

fn too_short_error(segment: &Segment) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!(
            "segment {:020} is shorter than the {} bytes recorded in the checkpoint",
            segment.base_offset, segment.size
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use engine_runtime::io::sim::{CrashKind, FaultClass, Faults, World};
    use wire::record::BatchBuilder;
    use wire::record::batch::{BatchView, batches};

    use super::*;

    const DIR: &str = "/t-0";

    fn chunk(number: usize) -> Chunk {
        let mut batch = BatchBuilder::new();
        batch.append(1, None, Some(&[number as u8; 700]), &[]);
        let mut bytes = batch.finish();
        let base_offset = number as i64;
        wire::record::batch::set_base_offset(&mut bytes, base_offset);
        Chunk { base_offset, end_offset: base_offset + 1, bytes: bytes.into(), file_sequence: 1, received_s: 1 }
    }

    /// Creates the segment and appends `batches` batches, one write each.
    async fn write(io: Io, batches: usize) {
        let _ = io.create_dir(Path::new(DIR)).await;
        let mut active = ActiveSegment::create(&io, Path::new(DIR), Segment::new(0)).await.expect("no faults");
        for number in 0..batches {
            let write = active.prepare_append(&[chunk(number).bytes]);
            write.run().await.expect("no faults");
            active.appended(&[chunk(number)], write);
        }
    }

    #[test]
    fn open_waits_for_writes_of_killed_process() {
        let mut in_flight = 0;
        for seed in 0..60 {
            let world = World::new(seed, Faults { stall: 0.3, ..Faults::none() });
            let node = world.add_node();
            world.start(node, 1, |io| write(io, 8));
            world.run_for(Duration::from_millis(2));
            world.crash(node, CrashKind::Kill);
            in_flight += world.coverage().count(FaultClass::KillInFlight);
            world.set_faults(Faults::none());
            world.block_on(node, |io| write(io, 16));
            world.run_for(Duration::from_secs(20));
            let path = Segment::new(0).log_path(Path::new(DIR));
            let content = world.file_content(node, &path).expect("the segment file exists");
            let total: usize = (0..16).map(|number| chunk(number).bytes.len()).sum();
            let found = batches(&content[..total]).filter(|batch| batch.as_ref().is_ok_and(BatchView::crc_ok)).count();
            assert_eq!(found, 16, "seed {seed}");
        }
        assert!(in_flight >= 5, "too few writes were in flight at the kill: {in_flight}");
    }
}
