//! Tells the offset gaps that compaction has left from missing batches, for followers and consumers.

use std::ops::Range;

use bytes::Bytes;
use wire::record::batch::{batches, set_base_offset, set_leader_epoch};

use super::Log;
use super::replication::filler;

/// Returns the log end offset that a follower will have after it appends `chunks`. These are the batches that the
/// leader read for the range `offsets`.
///
/// Returns `None` if batches are missing from `chunks`. An offset gap in the compacted part of the log is normal
/// and does not count as missing.
pub(crate) fn covered_end_offset(log: &Log, offsets: Range<i64>, chunks: &[Bytes]) -> Option<i64> {
    let mut end = offsets.start;
    for batch in chunks.iter().flat_map(|chunk| batches(chunk)) {
        let batch = batch.ok().filter(|batch| batch.base_offset() <= end.max(log.bounds.holes))?;
        end = batch.last_offset() + 1;
    }
    if chunks.is_empty() { Some(offsets.end).filter(|end| *end <= log.bounds.holes) } else { Some(end) }
}

/// Returns where the gap ends if a read of `offsets` finds no batch: compaction has then removed all records from
/// the start of `offsets` up to the result. Returns `None` if an empty read would not prove that. Call this before
/// the read, because compaction may advance during it.
pub(crate) fn end_of_gap_if_empty(log: &Log, offsets: Range<i64>) -> Option<i64> {
    let end = log.compacted_end();
    (offsets.start < end && end <= offsets.end.min(log.corrupt_ranges.next_after(offsets.start))).then_some(end)
}

/// Builds an empty batch that moves a consumer over a compaction gap to `end`. It has the leader epoch of the
/// removed record before `end`, because consumers validate their position against that epoch (KIP-320).
pub(crate) fn gap_batch(log: &Log, end: i64) -> Bytes {
    let mut batch = filler(1);
    set_base_offset(&mut batch, end - 1);
    set_leader_epoch(&mut batch, log.leader_epochs().epoch_of(end - 1).unwrap_or(-1));
    batch.into()
}
