//! Segment files: `<20-digit base offset>.log` in Kafka's format. Each has an `.index` file with the offsets, position
//! and CRC of each run of batches.
//!
//! Appends write whole disk blocks. The last, partly filled block is kept in memory and rewritten together with the
//! next data. A rewritten block always starts with the same bytes as before, so a torn write cannot corrupt existing
//! data.
//!
//! The end of the active segment is determined from the checkpoint and the journal, never by scanning the file. When a
//! segment is sealed, meaning closed to appends, its file is truncated to its exact length.

pub(crate) mod chunk;
pub(crate) mod extension;
pub(crate) mod extent;
mod index_loading;
pub mod offset_index;
pub mod producer_snapshot;
pub(crate) mod salvage;
pub mod transaction_index;
pub mod trash;
mod write_content;

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use chunk::Chunk;
use engine_runtime::io::buffer::{BLOCK, Buffer, round_down, round_up};
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{DiskSpace, File, Io, OpenMode};
use engine_runtime::limits::{
    CHECKSUM_RANGE_BYTES, MAX_PREALLOCATION_STEP, MIN_SEGMENT_ALLOCATION, SEGMENT_STEP, disk_full_threshold,
    is_plausible_count,
};
use index_loading::load_or_rebuild_index;
pub use index_loading::{is_index_intact, load_index};
pub(super) use index_loading::{read_index, rebuild_index};
use offset_index::{ChecksumRange, ENTRY_BYTES, NO_TAG};
use transaction_index::{IndexWrite, LoadedTransactions};
use wire::record::batch::{BatchView, batches};
use wire::record::crc;

use self::write_content::WriteContent;
use crate::log::journal::device::BackgroundWrite;
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::{PartitionId, journal};

/// Limits the preallocation of segment files: a segment preallocates at most the disk's free space divided by this
/// number.
const PREALLOCATION_DIVISOR: u64 = 16;

/// A size that no valid segment reaches (8 GiB), used as a sanity check. `segment.bytes` and the length of a batch are
/// each below 2 GiB, so this leaves a wide margin.
const MAX_PLAUSIBLE_BYTES: u64 = 1 << 33;

/// A bit in the flags byte that a checkpoint stores for each segment. Set if the segment accepts no more appends.
const IS_SEALED: u8 = 1;
const HAS_OPEN_RANGE: u8 = 2;
const NO_PRODUCERS: u8 = 4;
const HAS_PRODUCERS: u8 = 8;
const HAS_EXCESS: u8 = 16;
const HAS_PENDING_RANGES: u8 = 32;

/// A segment's metadata, which is stored in checkpoints and available without opening its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The first offset that the segment covers, which its files are named after.
    pub base_offset: i64,
    /// The number of times compaction has rewritten the segment. Part of the file names unless it is 0.
    pub generation: u32,
    /// One past the last offset that the segment covers.
    pub end_offset: i64,
    /// Total size of the segment's batches, in bytes.
    pub size: u64,
    /// The first batch's largest timestamp, from which `segment.ms` is measured; -1 if the segment is empty.
    pub first_timestamp: i64,
    /// The largest record timestamp in the segment, in milliseconds; -1 if there is none.
    pub max_timestamp: i64,
    /// When the broker received the newest batch, in seconds since the Unix epoch; 0 if unknown.
    pub received_s: u32,
    /// The earliest delete horizon of the segment's tombstones and markers, in milliseconds since the Unix epoch;
    /// `i64::MAX` if compaction has set none.
    pub horizon_ms: i64,
    /// The number of finished entries in the segment's offset index. Each entry describes one range of consecutive
    /// batches and holds their CRC.
    pub ranges: u32,
    /// The last of those entries, if the index file may not have them. A checkpoint stores a few entries to save a flush
    /// of that file. `None` in the metadata of an open segment, whose index is in memory.
    pub pending_ranges: Option<Arc<[ChecksumRange]>>,
    /// The offset index entry for the segment's newest range of batches, which appends are still extending. `None` if
    /// all entries are finished.
    ///
    /// The entry is written to the index file only once the range reaches its size limit or the segment is rolled.
    pub open_range: Option<ChecksumRange>,
    /// The number of entries in the segment's transaction index.
    pub aborted: u32,
    /// CRC-32C of all entries in the transaction index.
    pub aborted_crc: u32,
    /// Where to find the producer state as of `base_offset`.
    pub producers: SavedProducers,
    /// True once the segment is complete and accepts no more batches.
    pub sealed: bool,
    /// True if the segment's files still need to be shortened. The log was truncated to an offset within this segment,
    /// and the discarded data is still in the files.
    pub has_excess: bool,
    /// A hash of the segment's partition, or 0 if the partition is unknown. Checkpoints do not store it.
    pub owner: u32,
}

/// Whether and where a segment has a snapshot of the producer state at its base offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SavedProducers {
    /// The segment has no producer snapshot. The producer state at its base offset must be rebuilt from earlier
    /// segments.
    #[default]
    NotSaved,
    /// The producer state was empty at the segment's base offset, so no snapshot file is needed.
    None,
    /// The snapshot of the producer state is in the segment's `.producers` file. Holds the CRC-32C of that file.
    InFile(u32),
}

impl Segment {
    /// Returns the largest record timestamp in milliseconds, or the receive time if no record has a timestamp.
    pub(super) fn newest_ms(&self) -> i64 {
        if self.max_timestamp >= 0 { self.max_timestamp } else { i64::from(self.received_s) * 1000 }
    }

    /// Returns the metadata of an empty, unsealed segment that starts at `base_offset`.
    pub fn new(base_offset: i64) -> Segment {
        Segment {
            base_offset,
            generation: 0,
            end_offset: base_offset,
            size: 0,
            first_timestamp: -1,
            max_timestamp: -1,
            received_s: 0,
            horizon_ms: i64::MAX,
            ranges: 0,
            pending_ranges: None,
            open_range: None,
            aborted: 0,
            aborted_crc: 0,
            producers: SavedProducers::NotSaved,
            sealed: false,
            has_excess: false,
            owner: 0,
        }
    }

    /// Returns this segment as one of partition `id`.
    pub(in crate::log) fn owned_by(self, id: PartitionId) -> Segment {
        Segment { owner: id.checksum().max(1), ..self }
    }

    /// Returns the tag of the entries in the segment's index file. It differs between partitions and between generations.
    fn index_tag(&self) -> u32 {
        if self.owner == 0 { NO_TAG } else { crc::extended(self.owner, &self.generation.to_le_bytes()) }
    }

    /// Appends `ranges` to `out`, as entries of the segment's index file.
    pub(in crate::log) fn encode_index(&self, ranges: &[ChecksumRange], out: &mut Vec<u8>) {
        let tag = self.index_tag();
        ranges.iter().for_each(|range| range.encode(tag, out));
    }

    /// Returns the values that the segment's files are named after: its base offset, and the number of times that
    /// compaction has rewritten it.
    pub fn name(&self) -> SegmentName {
        SegmentName { base_offset: self.base_offset, generation: self.generation }
    }

    /// Returns the path of the segment's `.log` file in the partition directory `dir`.
    pub fn log_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("log"))
    }

    /// Returns the path of the segment's `.index` file, which holds the offsets, position and CRC of each group of
    /// batches.
    pub fn index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("index"))
    }

    /// Returns the path of the segment's `.txnindex` file, which exists only if the segment has aborted transactions.
    pub fn transaction_index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("txnindex"))
    }

    /// Returns the path of the segment's `.producers` file, which exists only if a producer snapshot was saved.
    pub fn producers_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("producers"))
    }

    /// Returns the finished index entries that the index file may not have, oldest first.
    pub fn pending(&self) -> &[ChecksumRange] {
        self.pending_ranges.as_deref().unwrap_or_default()
    }

    /// Sets [`Segment::pending_ranges`].
    pub(in crate::log) fn set_pending(&mut self, pending: &[ChecksumRange]) {
        self.pending_ranges = (!pending.is_empty()).then(|| pending.into());
    }

    /// Returns the number of index entries that are durable in the index file.
    pub(in crate::log) fn ranges_in_file(&self) -> usize {
        self.ranges as usize - self.pending().len()
    }

    /// Adds `batch` to the end of the segment. Returns the index entry that this finishes, if any.
    fn add_batch(&mut self, batch: &BatchView<'_>, received_s: u32) -> Option<ChecksumRange> {
        if self.size == 0 {
            self.first_timestamp = roll_timestamp(batch, received_s);
        }
        let max_timestamp = batch.max_timestamp();
        // A range also covers any compaction gap before its batches, because an uncovered offset means corruption.
        let base_offset = if self.generation > 0 { self.end_offset } else { batch.base_offset() };
        let finished = self.open_range.take_if(|range| {
            range.end_offset != base_offset || range.length as usize + batch.total_size() > CHECKSUM_RANGE_BYTES
        });
        let range = self.open_range.unwrap_or(ChecksumRange {
            base_offset,
            end_offset: base_offset,
            position: self.size,
            length: 0,
            crc: 0,
            max_timestamp,
        });
        self.open_range = Some(range.extended(batch));
        self.size += batch.total_size() as u64;
        self.end_offset = batch.last_offset() + 1;
        self.max_timestamp = self.max_timestamp.max(max_timestamp);
        self.received_s = self.received_s.max(received_s);
        finished
    }

    fn end_of_closed_ranges(&self) -> u64 {
        self.open_range.map_or(self.size, |range| range.position)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.base_offset);
        out.put_i64_le(self.end_offset);
        out.put_u64_le(self.size);
        out.put_i64_le(self.first_timestamp);
        out.put_i64_le(self.max_timestamp);
        out.put_u32_le(self.generation);
        out.put_u32_le(self.received_s);
        out.put_i64_le(self.horizon_ms);
        out.put_u32_le(self.ranges);
        out.put_u32_le(self.aborted);
        out.put_u32_le(self.aborted_crc);
        let producers = match self.producers {
            SavedProducers::NotSaved => 0,
            SavedProducers::None => NO_PRODUCERS,
            SavedProducers::InFile(_) => HAS_PRODUCERS,
        };
        let flag_if = |holds: bool, flag: u8| if holds { flag } else { 0 };
        let own = flag_if(self.sealed, IS_SEALED) | flag_if(self.open_range.is_some(), HAS_OPEN_RANGE);
        let pending = flag_if(self.pending_ranges.is_some(), HAS_PENDING_RANGES);
        out.put_u8(own | flag_if(self.has_excess, HAS_EXCESS) | producers | pending);
        if let Some(range) = &self.open_range {
            range.encode(NO_TAG, out);
        }
        if let SavedProducers::InFile(crc) = self.producers {
            out.put_u32_le(crc);
        }
        if let Some(pending) = &self.pending_ranges {
            out.put_u32_le(pending.len() as u32);
            pending.iter().for_each(|range| range.encode(NO_TAG, out));
        }
    }

    /// Decodes a segment's metadata from a checkpoint. Returns `None` if it is malformed. The caller must check
    /// [`Segment::is_plausible`].
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Segment> {
        let mut segment = Segment::new(bytes.try_get_i64_le().ok()?);
        segment.end_offset = bytes.try_get_i64_le().ok()?;
        segment.size = bytes.try_get_u64_le().ok()?;
        segment.first_timestamp = bytes.try_get_i64_le().ok()?;
        segment.max_timestamp = bytes.try_get_i64_le().ok()?;
        segment.generation = bytes.try_get_u32_le().ok()?;
        segment.received_s = bytes.try_get_u32_le().ok()?;
        segment.horizon_ms = bytes.try_get_i64_le().ok()?;
        segment.ranges = bytes.try_get_u32_le().ok()?;
        segment.aborted = bytes.try_get_u32_le().ok()?;
        segment.aborted_crc = bytes.try_get_u32_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        (segment.sealed, segment.has_excess) = (flags & IS_SEALED != 0, flags & HAS_EXCESS != 0);
        let range = |bytes: &mut &[u8]| ChecksumRange::decode_unchecked(bytes).inspect(|_| bytes.advance(ENTRY_BYTES));
        if flags & HAS_OPEN_RANGE != 0 {
            segment.open_range = Some(range(bytes)?);
        }
        segment.producers = match flags & (NO_PRODUCERS | HAS_PRODUCERS) {
            0 => SavedProducers::NotSaved,
            NO_PRODUCERS => SavedProducers::None,
            _ => SavedProducers::InFile(bytes.try_get_u32_le().ok()?),
        };
        if flags & HAS_PENDING_RANGES != 0 {
            let count = bytes.try_get_u32_le().ok()?;
            segment.set_pending(&(0..count).map(|_| range(bytes)).collect::<Option<Vec<_>>>()?);
        }
        Some(segment)
    }

    /// Returns true if all values are within the ranges that a broker can write. Later arithmetic on offsets and sizes
    /// relies on this check.
    pub(super) fn is_plausible(&self) -> bool {
        let is_within = |range: ChecksumRange| {
            range.is_plausible() && range.end_position() <= self.size && range.end_offset <= self.end_offset
        };
        is_plausible_count(self.base_offset)
            && is_plausible_count(self.end_offset)
            && self.size <= MAX_PLAUSIBLE_BYTES
            && self.open_range.is_none_or(is_within)
            && self.pending().len() <= self.ranges as usize
            && self.pending().iter().copied().all(is_within)
    }
}

/// The parts of a segment's file names that identify it within its partition directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The segment's first offset. See [`Segment::base_offset`].
    pub base_offset: i64,
    /// The number of times that compaction has rewritten the segment. See [`Segment::generation`].
    pub generation: u32,
}

/// The number of digits of the zero-padded base offset in a file name.
const NAME_DIGITS: usize = 20;

impl SegmentName {
    /// Returns the segment's file name, `<base offset>.<extension>` as in Kafka. If compaction has rewritten the
    /// segment `n` times, the name is `<base offset>.<n>.<extension>`, which Kafka's tools still accept.
    fn file(self, extension: &str) -> String {
        match self.generation {
            0 => format!("{:020}.{extension}", self.base_offset),
            generation => format!("{:020}.{generation}.{extension}", self.base_offset),
        }
    }

    /// Parses a file name into its segment and extension. Returns `None` if it is not a segment file name.
    pub fn parse(file: &str) -> Option<(SegmentName, &str)> {
        let (digits, rest) = file.split_once('.').filter(|(digits, _)| digits.len() == NAME_DIGITS)?;
        let base_offset = digits.parse().ok()?;
        let of_generation =
            rest.split_once('.').and_then(|(number, extension)| Some((number.parse().ok()?, extension)));
        let (generation, extension) = of_generation.unwrap_or((0, rest));
        Some((SegmentName { base_offset, generation }, extension))
    }
}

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
    io: Io,
    dir: PathBuf,
    file: File,
    index: File,
    /// The number of index entries that are durable in the index file.
    indexed: usize,
    /// True if all batches in the segment file are durable.
    is_flushed: bool,
    /// The number of `aborted` entries already written to the transaction index file.
    aborted_written: usize,
    /// A copy of the data in the segment file's last, partly filled disk block. Writes cover whole blocks, so the next
    /// append writes these bytes again.
    partial: Vec<u8>,
    allocated: u64,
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

    /// Returns true if a sync is needed before a checkpoint may list the segment with at most `max_pending` index entries.
    pub(crate) fn needs_sync(&self, max_pending: usize) -> bool {
        !self.is_flushed || self.has_unwritten() || self.pending_ranges() > max_pending
    }

    /// Updates the in-memory copy of the segment's last disk block, after corruption in the file was repaired by
    /// writing `bytes` at `position`. Each append rewrites that block from the copy, so a copy that still held the
    /// corrupt bytes would undo the repair.
    pub(super) fn on_rewritten(&mut self, position: u64, bytes: &[u8]) {
        let start = self.segment.size - self.partial.len() as u64;
        let own = self.partial.iter_mut().skip(position.saturating_sub(start) as usize);
        own.zip(bytes.iter().skip(start.saturating_sub(position) as usize)).for_each(|(own, byte)| *own = *byte);
    }

    /// Updates the segment's offset index after a repair has filled a hole in it. A hole is a run of batches that were
    /// left out of the index because they were corrupt.
    ///
    /// `ranges` replaces all finished index entries. The next flush rewrites the index file.
    pub(super) fn on_hole_filled(&mut self, ranges: Vec<ChecksumRange>) {
        (self.segment.ranges, self.ranges, self.indexed) = (ranges.len() as u32, ranges, 0);
    }

    /// Raises the end offset of the segment and of its last index entry to `end_offset`, without adding data. Used when
    /// compaction has removed the segment's last records, so that it still covers their offsets.
    pub(super) fn extend_to(&mut self, end_offset: i64) {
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
    pub(super) fn index_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<ChecksumRange>() + self.aborted.capacity() * size_of::<AbortedTransaction>()
    }

    /// Returns true if some aborted transactions have not been written to the transaction index file.
    pub(crate) fn has_unwritten(&self) -> bool {
        self.aborted_written < self.aborted.len()
    }

    /// Prepares a flush of the segment, which the caller then runs. It covers the batches written so far and the index of
    /// aborted transactions. It covers the finished offset index entries if more than `max_pending` are unwritten.
    pub(crate) fn prepare_sync(&self, max_pending: usize) -> SegmentSync {
        let writes_index = self.pending_ranges() > max_pending;
        SegmentSync {
            io: self.io.clone(),
            file: self.file.clone(),
            flushes_batches: !self.is_flushed,
            index: self.index.clone(),
            entries: writes_index.then(|| self.index_write()),
            ranges: if writes_index { self.ranges.len() } else { self.indexed },
            transactions: self.transactions_write(false),
            aborted: self.aborted.len(),
            truncate_to: None,
        }
    }

    /// Like [`Self::prepare_sync`] for the offset index alone. Returns `None` if there is nothing to write.
    pub(crate) fn prepare_index_sync(&self, max_pending: usize) -> Option<SegmentSync> {
        (self.pending_ranges() > max_pending).then(|| SegmentSync {
            flushes_batches: false,
            transactions: None,
            aborted: self.aborted_written,
            ..self.prepare_sync(max_pending)
        })
    }

    fn transactions_write(&self, complete: bool) -> Option<IndexWrite> {
        if self.aborted_written == self.aborted.len() && (!complete || self.aborted.is_empty()) {
            return None;
        }
        let path = self.segment.transaction_index_path(&self.dir);
        Some(IndexWrite::new(&self.io, path, &self.aborted, self.aborted_written, complete))
    }

    fn index_write(&self) -> (u64, Bytes) {
        let position = round_down(self.indexed * ENTRY_BYTES);
        let first = position / ENTRY_BYTES;
        let mut entries = Vec::with_capacity((self.ranges.len() - first) * ENTRY_BYTES);
        self.segment.encode_index(&self.ranges[first..], &mut entries);
        let mut buffer = Buffer::copy_of(&entries[position - first * ENTRY_BYTES..]);
        buffer.pad_to_block();
        (position as u64, buffer.freeze())
    }

    /// Returns true if the next sync creates the transaction index file, so that the directory must be synced too.
    pub(crate) fn creates_transaction_index(&self) -> bool {
        self.aborted_written == 0 && !self.aborted.is_empty()
    }

    /// Records that the flush `sync` has completed with `outcome`. No batch may have been appended since it was prepared.
    pub(crate) fn synced(&mut self, sync: &SegmentSync, outcome: &IndexWriteOutcome) {
        self.is_flushed |= sync.flushes_batches;
        if matches!(outcome, IndexWriteOutcome::Written) {
            self.indexed = sync.ranges;
            self.aborted_written = sync.aborted;
        }
    }

    /// Prepares the last flush of a segment that is being rolled. The flush also truncates the files to their exact
    /// lengths. No batch may be appended afterwards. The roll survives a restart only once a checkpoint records it.
    pub(crate) fn prepare_seal(&mut self) -> SegmentSync {
        self.ranges.extend(self.segment.open_range.take());
        self.segment.ranges = self.ranges.len() as u32;
        let truncate_to = Some((self.segment.size, (self.ranges.len() * ENTRY_BYTES) as u64));
        let transactions = self.transactions_write(true);
        SegmentSync { truncate_to, transactions, flushes_batches: true, ..self.prepare_sync(0) }
    }

    /// Prepares to release the unused, preallocated space at the end of the segment file, which also makes the file
    /// readable by Kafka's tools. Returns the file and the length to truncate it to, or `None` if there is no such
    /// space.
    pub(super) fn prepare_trim(&mut self) -> Option<(File, u64)> {
        let has_spare = std::mem::replace(&mut self.allocated, self.segment.size) > self.segment.size;
        has_spare.then(|| (self.file.clone(), self.segment.size))
    }

    /// Returns the segment's open `.log` file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

/// Returns the time used for `segment.ms`, in milliseconds: the batch's largest timestamp, or its receive time if it
/// has none.
pub(super) fn roll_timestamp(batch: &BatchView<'_>, received_s: u32) -> i64 {
    if batch.max_timestamp() >= 0 { batch.max_timestamp() } else { i64::from(received_s) * 1000 }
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

/// The outcome of writing a segment's index files during a flush. A failure loses no data: a checkpoint stores the
/// offset index entries, and the transaction index can be rebuilt from the batches.
pub(crate) enum IndexWriteOutcome {
    /// The indexes are up to date on disk.
    Written,
    /// The disk is full, so the indexes are left for the next flush.
    Deferred,
    /// The index files cannot be written because of this error.
    Failed(io::Error),
}

/// A prepared segment flush. It does not borrow the segment, so reads can continue while it runs.
pub(crate) struct SegmentSync {
    io: Io,
    file: File,
    flushes_batches: bool,
    index: File,
    entries: Option<(u64, Bytes)>,
    ranges: usize,
    transactions: Option<IndexWrite>,
    aborted: usize,
    truncate_to: Option<(u64, u64)>,
}

impl SegmentSync {
    /// Writes the pending index entries and flushes the segment's files. A failed flush must not be retried, because
    /// unflushed data may have been discarded.
    ///
    /// # Errors
    /// On an I/O error, or if the disk has no space for the indexes of a segment that is being sealed.
    pub(crate) async fn run(&self) -> io::Result<IndexWriteOutcome> {
        let indexes = match self.write_indexes().await {
            Err(error) if DiskFault::is_file_error(&error) => IndexWriteOutcome::Failed(error),
            Err(error) if self.truncate_to.is_none() && DiskFault::exhausted(&error) == Some(Exhausted::Space) => {
                IndexWriteOutcome::Deferred
            }
            result => result.map(|()| IndexWriteOutcome::Written)?,
        };
        let flushes = &self.io.stats().housekeeping.segment_flushes;
        if self.flushes_batches {
            flushes.add(1);
            self.file.sync().await?;
        }
        if matches!(indexes, IndexWriteOutcome::Written) && (self.entries.is_some() || self.truncate_to.is_some()) {
            flushes.add(1);
            self.index.sync().await?;
        }
        Ok(indexes)
    }

    async fn write_indexes(&self) -> io::Result<()> {
        if let Some((position, entries)) = &self.entries {
            self.index.write_at(*position, entries.clone()).await?;
        }
        if let Some((log_bytes, index_bytes)) = self.truncate_to {
            self.file.truncate(log_bytes).await?;
            self.index.truncate(index_bytes).await?;
        }
        match &self.transactions {
            Some(transactions) => transactions.run().await,
            None => Ok(()),
        }
    }
}

/// Durably truncates a sealed segment's `.log` and `.index` files to the lengths in its metadata.
pub(super) async fn truncate_files(io: &Io, dir: &Path, segment: &Segment) -> io::Result<()> {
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
pub(super) async fn open_exclusive(io: &Io, path: &Path, mode: OpenMode) -> io::Result<File> {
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

    use super::*;

    const DIR: &str = "/t-0";

    #[test]
    fn segment_file_names_round_trip() {
        let name = |base_offset, generation| SegmentName { base_offset, generation };
        for (name, file) in [(name(42, 0), "00000000000000000042.log"), (name(42, 7), "00000000000000000042.7.log")] {
            assert_eq!((name.file("log").as_str(), SegmentName::parse(file)), (file, Some((name, "log"))));
        }
        assert_eq!(SegmentName::parse("00000000000000000042.log.deleted"), Some((name(42, 0), "log.deleted")));
        for other in ["partition.metadata", "42.log", "0000000000000000004x.log", ""] {
            assert_eq!(SegmentName::parse(other), None);
        }
    }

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
