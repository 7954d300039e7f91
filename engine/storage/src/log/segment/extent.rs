//! The location of batches that bypassed the journal and were written straight to a segment.
//!
//! The journal stores an [`Extent`] in place of such batches. Recovery uses the extent to read and verify them.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::limits::DISK_READ_BYTES;
use wire::record::crc;

use super::offset_index::ChecksumRange;
use super::{MAX_PLAUSIBLE_BYTES, Segment};

/// The location of record batches in a segment file. Batches can be written directly to their segment instead of
/// going through the journal. The journal then stores only this location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The base offset of the segment that holds the batches.
    pub segment: i64,
    /// Byte position of the first batch in the segment's `.log` file.
    pub position: u64,
    /// Total length of the batches, in bytes.
    pub length: u32,
    /// CRC-32C of the batches' bytes.
    pub crc: u32,
}

/// Size in bytes of an `Extent` when encoded in a journal entry. An extent is the location of batches that were
/// written directly to a segment file instead of to the journal.
pub(in crate::log) const EXTENT_ENTRY_BYTES: usize = 24;

impl Extent {
    pub(in crate::log) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(EXTENT_ENTRY_BYTES);
        out.put_i64_le(self.segment);
        out.put_u64_le(self.position);
        out.put_u32_le(self.length);
        out.put_u32_le(self.crc);
        out
    }

    pub(in crate::log) fn decode(mut bytes: &[u8]) -> Option<Extent> {
        let has_expected_len = bytes.len() == EXTENT_ENTRY_BYTES;
        let extent = has_expected_len.then(|| Extent {
            segment: bytes.get_i64_le(),
            position: bytes.get_u64_le(),
            length: bytes.get_u32_le(),
            crc: bytes.get_u32_le(),
        });
        extent.filter(|extent| extent.end_position() <= MAX_PLAUSIBLE_BYTES)
    }

    /// Returns the byte position just after the last batch.
    pub(in crate::log) fn end_position(&self) -> u64 {
        self.position.saturating_add(self.length.into())
    }

    /// Returns this extent, whose batches have `offsets`, as a checksum range without a timestamp.
    pub(super) fn to_range(self, offsets: Range<i64>) -> ChecksumRange {
        let Extent { position, length, crc, .. } = self;
        ChecksumRange { base_offset: offsets.start, end_offset: offsets.end, position, length, crc, max_timestamp: -1 }
    }

    /// Reads this extent from the partition directory `dir`. Returns `None` if its batches are missing or corrupt.
    ///
    /// # Errors
    /// If permission to read the file is denied, and on resource exhaustion or a disk failure.
    pub async fn read(&self, io: &Io, dir: &Path, partition: &str) -> io::Result<Option<Bytes>> {
        ExtentReader::new(io, dir, partition).read(self, 0).await
    }
}

/// Reads the extents of one partition in file order, with one disk read for many of them.
pub(in crate::log) struct ExtentReader<'a> {
    io: &'a Io,
    dir: &'a Path,
    partition: &'a str,
    /// The base offset of the segment that was read last, and its file unless that could not be opened.
    segment: Option<(i64, Option<File>)>,
    /// The position and the bytes of the last read from that file.
    window: (u64, Bytes),
}

impl<'a> ExtentReader<'a> {
    /// Creates a reader for the partition directory `dir`. `partition` is the name for log messages.
    pub(in crate::log) fn new(io: &'a Io, dir: &'a Path, partition: &'a str) -> ExtentReader<'a> {
        ExtentReader { io, dir, partition, segment: None, window: (0, Bytes::new()) }
    }

    /// Returns the batches of `extent`, or `None` if they are missing or corrupt; the caller logs that loss. Reads ahead
    /// no further than the file position `limit`.
    pub(in crate::log) async fn read(&mut self, extent: &Extent, limit: u64) -> io::Result<Option<Bytes>> {
        if self.segment.as_ref().is_none_or(|(base_offset, _)| *base_offset != extent.segment) {
            self.segment = None;
            self.segment = Some((extent.segment, self.open(extent).await?));
            self.window = (0, Bytes::new());
        }
        let Some((_, Some(file))) = &self.segment else { return Ok(None) };
        if extent.position < self.window.0 || extent.end_position() > self.window.0 + self.window.1.len() as u64 {
            let start = extent.position - extent.position % BLOCK as u64;
            let end = limit.min(start.saturating_add(DISK_READ_BYTES as u64)).max(extent.end_position());
            self.window.1 = Bytes::new();
            // Unreadable blocks are returned as zeros and fail the CRC check.
            let (bytes, _) = file.read_skipping_bad_blocks(self.io, start, round_up((end - start) as usize)).await?;
            self.window = (start, bytes.freeze());
        }
        let (start, bytes) = &self.window;
        let from = (extent.position - start) as usize;
        let to = from + extent.length as usize;
        let found = (bytes.len() >= to).then(|| bytes.slice(from..to));
        if planted!(NoCrcAtRecovery) {
            return Ok(found);
        }
        Ok(found.filter(|bytes| crc::of(bytes) == extent.crc))
    }

    /// Splits `extent`, which [`ExtentReader::read`] has just found to be corrupt, into extents that are each intact or
    /// corrupt as a whole. Returns those with some of `offsets`, each with its share of them.
    pub(in crate::log) fn split(&self, extent: &Extent, offsets: Range<i64>) -> Vec<(Range<i64>, Extent)> {
        let (start, blocks) = &self.window;
        let parts = extent.to_range(offsets.clone()).verify(blocks, *start).into_iter().map(|part| {
            let ChecksumRange { base_offset, end_offset, position, length, crc, .. } = part.range;
            (base_offset.max(offsets.start)..end_offset.min(offsets.end), Extent { position, length, crc, ..*extent })
        });
        parts.filter(|(offsets, _)| !offsets.is_empty()).collect()
    }

    async fn open(&self, extent: &Extent) -> io::Result<Option<File>> {
        let path = Segment::new(extent.segment).log_path(self.dir);
        match self.io.open(&path, OpenMode::Read).await {
            // Marking the batches as lost cannot be undone, but the permissions can be corrected.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(io::Error::new(
                error.kind(),
                format!(
                    "cannot read {} ({error}), which has the only copy of acknowledged records on this broker; let \
                     the broker's user read and write the file",
                    path.display()
                ),
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if DiskFault::is_file_error(&error) => {
                tracing::error!(
                    partition = %self.partition,
                    ?extent,
                    "cannot open a segment file during startup recovery ({error}), so this replica has lost record \
                     batches. They cannot be restored from the journal (write-ahead log), because they were written \
                     only to the segment file (see --journal-bypass)"
                );
                Ok(None)
            }
            file => file.map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extent_beyond_any_segment_does_not_decode() {
        for (position, is_valid) in [(u64::from(u32::MAX), true), (1 << 63, false), (u64::MAX, false)] {
            let extent = Extent { segment: 0, position, length: 100, crc: 0 };
            assert_eq!(Extent::decode(&extent.encode()), is_valid.then_some(extent));
        }
    }
}
