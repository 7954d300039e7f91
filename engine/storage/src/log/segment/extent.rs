//! The location of batches that bypassed the journal and were written straight to a segment.
//!
//! The journal stores an [`Extent`] in place of such batches. Recovery uses the extent to read and verify them.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};

use super::Segment;
use crate::io::buffer::{BLOCK, round_up};
use crate::io::fault::DiskFault;
use crate::io::{Io, OpenMode};
use crate::record::crc;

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
        has_expected_len.then(|| Extent {
            segment: bytes.get_i64_le(),
            position: bytes.get_u64_le(),
            length: bytes.get_u32_le(),
            crc: bytes.get_u32_le(),
        })
    }

    /// Reads the batches at this segment location from the partition directory `dir`. Returns `None` if they are
    /// missing or corrupt; the caller logs that loss.
    pub(crate) async fn read(&self, io: &Io, dir: &Path, partition: &str) -> io::Result<Option<Bytes>> {
        let path = Segment::new(self.segment).log_path(dir);
        let file = match io.open(&path, OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if DiskFault::is_file_error(&error) => {
                tracing::error!(
                    %partition,
                    extent = ?self,
                    "cannot open a segment file during startup recovery ({error}), so this replica has lost record \
                     batches. They cannot be restored from the journal (write-ahead log), because they were written \
                     only to the segment file (see --journal-bypass)"
                );
                return Ok(None);
            }
            file => file?,
        };
        let start = self.position - self.position % BLOCK as u64;
        let from = (self.position - start) as usize;
        let to = from + self.length as usize;
        // Unreadable blocks are returned as zeros and fail the CRC check.
        let bytes = file.read_skipping_bad_blocks(io, start, round_up(to)).await?.0.freeze();
        let found = (bytes.len() >= to).then(|| bytes.slice(from..to));
        if planted!(NoCrcAtRecovery) && found.is_some() {
            return Ok(found);
        }
        Ok(found.filter(|bytes| crc::of(bytes) == self.crc))
    }
}
