//! A segment's offset index. Each entry describes a *checksum range*: a run of complete batches covered by one CRC.
//!
//! The batches' own CRCs are not enough. They omit the base offset, length and leader epoch, and cannot reveal a valid
//! batch that the disk wrote to the wrong place. Disk reads therefore fetch whole ranges, and verify a CRC that was
//! computed while the bytes were still in memory.
//!
//! Each entry also stores its largest timestamp, so the same file serves as the time index.
//!
//! An entry takes 48 bytes and has its own checksum. Appending one may rewrite the file's last block, but never changes
//! the values of existing entries. An entry's *tag* identifies its segment. Without it, a misdirected block from the
//! index of a similar partition would make intact batches look corrupt.

use bytes::{Buf, BufMut};
use engine_runtime::limits::is_plausible_count;
use wire::record::batch::BatchView;
use wire::record::batch::MIN_CRC_COMBINE_BYTES;
use wire::record::crc::{self, concatenated};

/// Size of an index entry on disk, in bytes.
pub const ENTRY_BYTES: usize = 48;
/// The tag of an entry that fits any segment. Checkpoints have such entries, and so do the indexes that releases up
/// to 0.3.0 wrote.
pub(crate) const NO_TAG: u32 = 0;
const TAG_POSITION: usize = 40;

/// An index entry: about 64 KiB of consecutive, complete batches in a segment, covered by one CRC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChecksumRange {
    /// The base offset of the first batch that this index entry covers.
    pub base_offset: i64,
    /// One past the last offset that this index entry covers.
    pub end_offset: i64,
    /// The byte position in the segment file at which this index entry's batches start.
    pub position: u64,
    /// Total length in bytes of the batches that this index entry covers.
    pub length: u32,
    /// CRC-32C of all bytes of the batches that this index entry covers.
    pub crc: u32,
    /// The largest timestamp of the batches that this index entry covers, in milliseconds.
    pub max_timestamp: i64,
}

impl ChecksumRange {
    /// Returns the byte position in the segment file just after this index entry's last batch.
    pub fn end_position(&self) -> u64 {
        self.position + u64::from(self.length)
    }

    /// Returns this index entry extended to also cover `batch`, which must be the next batch in the segment.
    pub(crate) fn extended(self, batch: &BatchView<'_>) -> ChecksumRange {
        let crc = match batch.total_size() < MIN_CRC_COMBINE_BYTES {
            true => crc::extended(self.crc, batch.bytes()),
            false => concatenated(self.crc, batch.full_crc(), batch.total_size()),
        };
        ChecksumRange {
            length: self.length + batch.total_size() as u32,
            crc,
            end_offset: batch.last_offset() + 1,
            max_timestamp: self.max_timestamp.max(batch.max_timestamp()),
            ..self
        }
    }

    /// Appends the encoded index entry to `out`.
    pub(crate) fn encode(&self, tag: u32, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_i64_le(self.base_offset);
        out.put_i64_le(self.end_offset);
        out.put_u64_le(self.position);
        out.put_u32_le(self.length);
        out.put_u32_le(self.crc);
        out.put_i64_le(self.max_timestamp);
        out.put_u32_le(tag);
        let crc = crc::of(&out[start..]);
        out.put_u32_le(crc);
    }

    /// Decodes the index entry at the start of `bytes`. Returns `None` if it is incomplete or corrupt.
    pub fn decode(bytes: &[u8]) -> Option<ChecksumRange> {
        ChecksumRange::decode_unchecked(bytes).filter(ChecksumRange::is_plausible)
    }

    /// Like [`ChecksumRange::decode`], but also returns `None` for an entry that has another tag than `tag`.
    pub(super) fn decode_tagged(bytes: &[u8], tag: u32) -> Option<ChecksumRange> {
        let found = bytes.get(TAG_POSITION..)?.try_get_u32_le().ok()?;
        if found == tag || found == NO_TAG { ChecksumRange::decode(bytes) } else { None }
    }

    /// Like [`ChecksumRange::decode`], but also returns an entry that is not plausible.
    pub(super) fn decode_unchecked(bytes: &[u8]) -> Option<ChecksumRange> {
        let entry = bytes.get(..ENTRY_BYTES)?;
        let (mut body, mut crc) = entry.split_at(ENTRY_BYTES - 4);
        if crc::of(body) != crc.get_u32_le() {
            return None;
        }
        Some(ChecksumRange {
            base_offset: body.get_i64_le(),
            end_offset: body.get_i64_le(),
            position: body.get_u64_le(),
            length: body.get_u32_le(),
            crc: body.get_u32_le(),
            max_timestamp: body.get_i64_le(),
        })
    }

    /// Returns true if the offsets and the position are within the ranges that a broker writes.
    pub(super) fn is_plausible(&self) -> bool {
        let has_end = self.position.checked_add(self.length.into()).is_some();
        has_end && is_plausible_count(self.base_offset) && is_plausible_count(self.end_offset)
    }
}

/// Returns the position in `ranges` of the index entry that covers `offset`. If none does, returns that of the first
/// entry after `offset`.
pub(crate) fn find(ranges: &[ChecksumRange], offset: i64) -> usize {
    if planted!(IndexOffByOneBatch) {
        return ranges.partition_point(|range| range.end_offset <= offset + 1);
    }
    ranges.partition_point(|range| range.end_offset <= offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_round_trips_and_detects_corruption() {
        let range =
            ChecksumRange { base_offset: 5, end_offset: 9, position: 4096, length: 70, crc: 3, max_timestamp: -1 };
        let mut bytes = Vec::new();
        range.encode(7, &mut bytes);
        assert_eq!(bytes.len(), ENTRY_BYTES);
        assert_eq!(ChecksumRange::decode(&bytes), Some(range));
        assert_eq!([7, 8].map(|tag| ChecksumRange::decode_tagged(&bytes, tag)), [Some(range), None]);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(ChecksumRange::decode(&corrupt), None);
        }
    }

    #[test]
    fn find_skips_ranges_that_end_before_offset() {
        let range = |base_offset, end_offset| ChecksumRange {
            base_offset,
            end_offset,
            position: 0,
            length: 1,
            crc: 0,
            max_timestamp: 0,
        };
        let ranges = [range(0, 10), range(10, 20), range(25, 30)];
        assert_eq!([0, 9, 10, 22, 29, 30].map(|offset| find(&ranges, offset)), [0, 0, 1, 2, 2, 3]);
    }
}
