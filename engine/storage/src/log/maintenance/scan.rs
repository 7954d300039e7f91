//! Sequential reads of a whole segment, verified against the CRCs in its index. Bytes that no index entry covers, as
//! after an index was rebuilt from corrupt batches, also count as corrupt.

use std::io;
use std::path::Path;

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;

use crate::log::journal::device::Device;
use crate::log::partition::reader::OpenSegments;
use crate::log::segment::offset_index::ChecksumRange;
use crate::log::segment::{self, Segment};

/// Reads a segment from start to end and verifies its checksums.
///
/// Concurrent disk reads are limited by permits. A scan can take hours, so it releases its permit after each read.
pub(crate) struct Scan {
    file: File,
    /// The segment's checksum ranges. One that fails its CRC is replaced by its parts.
    ranges: Vec<ChecksumRange>,
    next: usize,
    /// The byte position in the segment file at which the next read starts. It equals `size` at the end of the scan.
    position: u64,
    size: u64,
    opened: OpenSegments,
    device: Device,
    /// The class of the next read.
    pub(crate) work: DiskWork,
}

impl Scan {
    /// Opens `segment` for scanning as it is on disk, ignoring any state held by an open writer.
    pub(crate) async fn open(
        io: &Io,
        opened: &OpenSegments,
        dir: &Path,
        segment: &Segment,
        work: DiskWork,
    ) -> io::Result<Scan> {
        let _permit = opened.permit().await;
        // Open the `.log` file first, so that the index of a just-deleted segment is not mistaken for corrupt.
        let file = io.open(&segment.log_path(dir), OpenMode::Read).await?;
        let mut ranges = segment::load_index(io, dir, segment).await?;
        ranges.extend(segment.open_range);
        Ok(Scan {
            file,
            ranges,
            next: 0,
            position: 0,
            size: segment.size,
            opened: opened.clone(),
            device: opened.device_of(dir),
            work,
        })
    }

    /// Reads the segment's next batches and verifies them against the checksums in its index. Stops before any
    /// corruption. Returns `None` at the end of the segment. The caller must have dropped the previous result, because
    /// an oversized batch holds a permit of the node's allowance.
    ///
    /// # Errors
    /// `InvalidData` if the very next batches fail their checksum or have no index entry.
    pub(crate) async fn next(&mut self, io: &Io) -> io::Result<Option<Bytes>> {
        let first = match self.ranges.get(self.next) {
            None if self.position == self.size => return Ok(None),
            Some(first) if self.position == first.position => *first,
            _ => {
                return Err(corruption_error(format!(
                    "the offset index has no entry for byte {} of the segment's {} bytes",
                    self.position, self.size
                )));
            }
        };
        let mut end = first.position;
        let wanted = |range: &&ChecksumRange| {
            let follows = range.position == end && range.end_position() - first.position <= DISK_READ_BYTES as u64;
            end = if follows { range.end_position() } else { end };
            follows
        };
        let count = self.ranges[self.next..].iter().take_while(wanted).count().max(1);
        let ranges = &self.ranges[self.next..self.next + count];
        let start = first.position - first.position % BLOCK as u64;
        let end = ranges[count - 1].end_position();
        let memory = self.opened.memory();
        let is_oversized = first.length as usize > memory.oversized_bytes();
        let granted = if is_oversized { Some(memory.allowance().acquire(first.length as usize).await) } else { None };
        let permit = self.opened.permit().await;
        let bytes = self.device.read(io, &self.file, self.work, start, round_up((end - start) as usize)).await?;
        drop(permit);
        let bytes = match granted {
            Some(granted) => granted.attach(bytes.freeze()),
            None => bytes.freeze(),
        };
        let mut parts = Vec::new();
        let mut verified = 0;
        for range in ranges {
            parts.extend(range.verify(&bytes, start));
            verified += 1;
            if parts.len() > verified || !parts[verified - 1].is_intact {
                break;
            }
        }
        if parts.len() > verified {
            self.ranges.splice(self.next..self.next + verified, parts.iter().map(|part| part.range));
        }
        let intact = parts.iter().take_while(|part| part.is_intact).count();
        let Some(last) = parts[..intact].last().map(|part| part.range) else {
            if planted!(CleanOverCorruption) {
                return Ok(None);
            }
            return Err(corruption_error(format!("checksum mismatch at offset {}", first.base_offset)));
        };
        (self.next, self.position) = (self.next + intact, last.end_position());
        Ok(Some(bytes.slice((first.position - start) as usize..(self.position - start) as usize)))
    }

    /// Returns the offset at which the bytes end on which [`Scan::next`] failed, or `None` if the index does not say.
    pub(crate) fn corruption_end(&self) -> Option<i64> {
        let range = self.ranges.get(self.next)?;
        Some(if range.position == self.position { range.end_offset } else { range.base_offset })
    }

    /// Skips the bytes on which [`Scan::next`] failed, because they have a wrong checksum or no index entry. Returns
    /// false if the scan was already at the end of the segment.
    pub(crate) fn skip_corrupt(&mut self) -> bool {
        let next = self.ranges.get(self.next).copied();
        let (ranges, position) = match next {
            Some(range) if range.position == self.position => (1, range.end_position()),
            Some(range) => (0, range.position),
            None => (0, self.size),
        };
        self.next += ranges;
        std::mem::replace(&mut self.position, position) != position
    }
}

fn corruption_error(at: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the segment is corrupt: {at}"))
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::buffer::Buffer;
    use engine_runtime::io::sim::{Faults, World};
    use engine_runtime::limits::{MIN_MEMORY_PER_CORE, segment_descriptors};
    use engine_runtime::memory::MemoryBudget;
    use wire::record::batch::{batches, set_base_offset};
    use wire::record::{BatchBuilder, BatchView};

    use super::*;
    use crate::log::segment::ActiveSegment;
    use crate::log::segment::chunk::Chunk;

    const DIR: &str = "/t-0";
    const BATCHES: i64 = 40;

    /// Writes a sealed segment of single-record batches of about 40 kB each.
    async fn write(io: &Io) -> io::Result<Segment> {
        io.create_dir(Path::new(DIR)).await?;
        let mut active = ActiveSegment::create(io, Path::new(DIR), Segment::new(0)).await?;
        for base_offset in 0..BATCHES {
            let mut batch = BatchBuilder::new();
            batch.append(1, None, Some(&[base_offset as u8; 40_000]), &[]);
            let mut bytes = batch.finish();
            set_base_offset(&mut bytes, base_offset);
            let bytes = Bytes::from(bytes);
            let write = active.prepare_append(std::slice::from_ref(&bytes));
            write.run().await?;
            let chunk = Chunk { base_offset, end_offset: base_offset + 1, bytes, file_sequence: 0, received_s: 1 };
            active.appended(&[chunk], write);
        }
        active.prepare_seal().run().await?;
        Ok(Segment { sealed: true, ..active.segment })
    }

    /// Scans a segment after zeroing a block of batch `lost`, if given, and removing the index unless `has_index`.
    /// Returns the offsets read and whether the scan was free of errors.
    fn scanned(lost: Option<u64>, has_index: bool) -> (Vec<i64>, bool) {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let found = world.block_on(node, move |io| async move {
            let segment = write(&io).await?;
            if !has_index {
                io.remove_file(&segment.index_path(Path::new(DIR))).await?;
            }
            if let Some(batch) = lost {
                let file = io.open(&segment.log_path(Path::new(DIR)), OpenMode::ReadWrite).await?;
                let position = (batch * 40_070 + 8_000).next_multiple_of(BLOCK as u64);
                file.write_at(position, Buffer::zeroed(BLOCK).freeze()).await?;
            }
            let opened = OpenSegments::new(&segment_descriptors(None, 1), &MemoryBudget::new(MIN_MEMORY_PER_CORE));
            let mut scan = Scan::open(&io, &opened, Path::new(DIR), &segment, DiskWork::Compaction).await?;
            let (mut offsets, mut is_intact) = (Vec::new(), true);
            loop {
                match scan.next(&io).await {
                    Ok(Some(bytes)) => {
                        let intact = batches(&bytes).flatten().filter(BatchView::crc_ok);
                        offsets.extend(intact.map(|batch| batch.base_offset()));
                    }
                    Ok(None) => return Ok::<_, io::Error>((offsets, is_intact)),
                    Err(_) => {
                        is_intact = false;
                        assert!(scan.skip_corrupt(), "the corrupt range can be skipped");
                    }
                }
            }
        });
        found.expect("no faults")
    }

    #[test]
    fn corruption_affects_only_its_checksum_range() {
        let (offsets, is_intact) = scanned(Some(7), true);
        assert!(!is_intact && !offsets.contains(&7) && offsets.len() as i64 >= BATCHES - 2, "{offsets:?}");
    }

    #[test]
    fn gap_in_rebuilt_index_is_reported_as_corruption() {
        assert_eq!(scanned(None, false), ((0..BATCHES).collect(), true));
        for lost in [1, 7, 30, BATCHES as u64 - 1] {
            let (offsets, is_intact) = scanned(Some(lost), false);
            assert!(!is_intact, "corrupt batch {lost} must be reported instead of silently skipped");
            assert_eq!(offsets, (0..lost as i64).collect::<Vec<_>>());
        }
    }
}
