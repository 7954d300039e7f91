//! Finds the intact batches in a checksum range that has failed its CRC.
//!
//! A batch's own CRC is not enough, because the disk may have written a valid batch of another partition in its place.
//! Offsets and leader epochs are no evidence either, because two partitions can have the same. The range's CRC is
//! therefore computed again from the *head* of each batch, which is the first 21 bytes and includes the batch's CRC. If
//! the result matches, every head is the original one. A batch that matches the CRC in its head is then original too.

use wire::record::batch::batches;
use wire::record::crc::concatenated;

use super::offset_index::ChecksumRange;

/// Consecutive batches of a checksum range that are all intact or all corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RangePart {
    /// The batches, with the CRC of their original bytes and the largest timestamp of the whole range.
    pub range: ChecksumRange,
    pub is_intact: bool,
}

impl ChecksumRange {
    /// Returns the bytes of this range in `blocks`, which were read at position `start`. The result is shorter than the
    /// range if the file ends early.
    pub(crate) fn bytes_in<'a>(&self, blocks: &'a [u8], start: u64) -> &'a [u8] {
        let index = |position: u64| blocks.len().min((position - start) as usize);
        &blocks[index(self.position)..index(self.end_position())]
    }

    /// Verifies this range in `blocks`, which were read at position `start`, and splits it into intact and corrupt
    /// parts. The parts cover all of the range's bytes and offsets. If a head is damaged, the whole range is corrupt.
    pub(crate) fn verify(&self, blocks: &[u8], start: u64) -> Vec<RangePart> {
        let bytes = self.bytes_in(blocks, start);
        let whole = |is_intact| vec![RangePart { range: *self, is_intact }];
        if bytes.len() != self.length as usize {
            return whole(false);
        }
        if crc32c::crc32c(bytes) == self.crc {
            return whole(true);
        }
        self.split(bytes).unwrap_or_else(|| whole(false))
    }

    /// Returns `None` unless the heads of the batches in `bytes` are the original ones.
    fn split(&self, bytes: &[u8]) -> Option<Vec<RangePart>> {
        let mut parts: Vec<RangePart> = Vec::new();
        let mut crc_of_heads = 0;
        // The last offset of a corrupt batch is unknown, so only intact batches determine where the parts meet.
        let mut intact_end = self.base_offset;
        for batch in batches(bytes) {
            let batch = batch.ok()?;
            let is_intact = batch.crc_ok();
            let mut part = parts.pop_if(|last| last.is_intact == is_intact).unwrap_or_else(|| {
                let mut range = ChecksumRange { length: 0, crc: 0, ..*self };
                if let Some(previous) = parts.last_mut() {
                    previous.range.end_offset = if is_intact { batch.base_offset() } else { intact_end };
                    range.base_offset = previous.range.end_offset;
                    range.position = previous.range.end_position();
                }
                RangePart { range, is_intact }
            });
            let crc = batch.original_full_crc();
            part.range.crc = concatenated(part.range.crc, crc, batch.total_size());
            part.range.length += batch.total_size() as u32;
            parts.push(part);
            crc_of_heads = concatenated(crc_of_heads, crc, batch.total_size());
            intact_end = batch.last_offset().wrapping_add(1);
        }
        let mut is_original = crc_of_heads == self.crc;
        if planted!(SalvageTrustsBatchCrc) {
            is_original = true;
        }
        is_original.then_some(parts)
    }
}
