//! Tells the offset gaps that compaction has left from missing batches, for followers and consumers, and builds the
//! batches that move a consumer over offsets without records.

use std::ops::Range;

use bytes::Bytes;
use wire::record::batch::{BatchView, batches, set_base_offset, set_leader_epoch};
use wire::record::control::is_reset_marker;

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
    filler_at(end - 1, log.leader_epochs().epoch_of(end - 1).unwrap_or(-1))
}

fn filler_at(offset: i64, leader_epoch: i32) -> Bytes {
    let mut batch = filler(1);
    set_base_offset(&mut batch, offset);
    set_leader_epoch(&mut batch, leader_epoch);
    batch.into()
}

/// Replaces each reset marker in `records` by a filler (mirroring M17).
pub(crate) fn hide_reset_markers(records: &mut Vec<Bytes>) {
    replace(records, is_reset_marker, |batch| filler_at(batch.base_offset(), batch.partition_leader_epoch()));
}

/// Removes the reset markers and the batches without records. Returns the end offset of the last one, if there is any.
pub(crate) fn omit_placeholders(records: &mut Vec<Bytes>) -> Option<i64> {
    let mut end = None;
    replace(
        records,
        |batch| batch.record_count() == 0 || is_reset_marker(batch),
        |batch| {
            end = Some(batch.last_offset() + 1);
            Bytes::new()
        },
    );
    end
}

/// Returns the end offset of `records` if they have batches, and none of these has a record.
pub(crate) fn end_if_only_fillers(records: &[Bytes]) -> Option<i64> {
    let mut end = None;
    for batch in records.iter().flat_map(|chunk| batches(chunk).map_while(Result::ok)) {
        if batch.record_count() > 0 {
            return None;
        }
        end = Some(batch.last_offset() + 1);
    }
    end
}

fn replace(
    records: &mut Vec<Bytes>,
    is_replaced: fn(&BatchView<'_>) -> bool,
    mut replacement: impl FnMut(&BatchView<'_>) -> Bytes,
) {
    if !records.iter().any(|chunk| batches(chunk).map_while(Result::ok).any(|batch| is_replaced(&batch))) {
        return;
    }
    for chunk in std::mem::take(records) {
        let mut kept_from = 0;
        let mut position = 0;
        for batch in batches(&chunk).map_while(Result::ok) {
            if is_replaced(&batch) {
                let parts = [chunk.slice(kept_from..position), replacement(&batch)];
                records.extend(parts.into_iter().filter(|part| !part.is_empty()));
                kept_from = position + batch.total_size();
            }
            position += batch.total_size();
        }
        records.extend(Some(chunk.slice(kept_from..)).filter(|rest| !rest.is_empty()));
    }
}
