//! Locates checksum ranges in the blocks of a disk read, and verifies them.

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, round_up};

use crate::log::segment::offset_index::ChecksumRange;

pub(super) fn total_length(ranges: &[ChecksumRange]) -> usize {
    ranges.iter().map(|range| range.length as usize).sum()
}

/// Returns the position and length of the whole blocks that hold `ranges`, which must be consecutive and not empty.
pub(super) fn aligned_span(ranges: &[ChecksumRange]) -> (u64, usize) {
    let start = ranges[0].position - ranges[0].position % BLOCK as u64;
    (start, round_up((ranges[ranges.len() - 1].end_position() - start) as usize))
}

/// Returns the part of `bytes` that `range` covers, if it matches its CRC. `bytes` were read at position `start`.
pub(super) fn verified(bytes: &Bytes, start: u64, range: &ChecksumRange) -> Option<Bytes> {
    let within = (range.position - start) as usize..(range.end_position() - start) as usize;
    let mut is_intact = crc32c::crc32c(bytes.get(within.clone())?) == range.crc;
    if planted!(NoCrcAtRecovery) {
        is_intact = true;
    }
    is_intact.then(|| bytes.slice(within))
}
