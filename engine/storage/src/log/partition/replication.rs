//! Log operations for replication: reading batches for followers, appending a leader's batches, and covering gaps.
//!
//! Invariant: a follower appends contiguous offsets. Where compaction has left a gap in the leader's log, an empty
//! filler batch covers the gap until the follower's own compaction removes it. Journal writes, segment writes and
//! recovery therefore never see gaps.

use std::ops::Range;

use bytes::Bytes;
use engine_replication::offsets::compaction_bounds::Bounds;
use wire::record::BatchBuilder;
use wire::record::batch::BatchView;
use wire::record::crc;

use super::Log;
use super::tail::Tail;
use crate::log::journal::Journal;

/// Byte range of the CRC in a batch header. The CRC covers everything after it.
const CRC: Range<usize> = 17..21;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;

impl Log {
    /// Sets whether batches appended from now on can be read from memory before they are flushed to disk.
    ///
    /// This lets a leader replicate records while it is still flushing them. The formal model in
    /// `engine/model/src/replication/mod.rs` allows that in its rule R1.
    pub(crate) fn keep_unflushed(&mut self, enabled: bool) {
        self.unflushed = enabled.then(|| self.unflushed.take().unwrap_or_default());
    }

    /// Reads batches in the range `offsets` from memory, to send to a follower. Returns up to `max_bytes`, but always
    /// at least one batch. Returns `None` if the first batch is not in memory.
    pub(crate) fn read_for_follower(&self, offsets: Range<i64>, max_bytes: usize) -> Option<Vec<Bytes>> {
        let Range { start, end } = offsets;
        let source = match start < self.durable_end_offset() {
            true => (start >= self.compacted_end() && self.corrupt_ranges.at(start).is_none()).then_some(&self.tail),
            false => self.unflushed.as_ref(),
        };
        let read = |source: &Tail| source.read(start, end.min(self.corrupt_ranges.next_after(start)), max_bytes, true);
        source.and_then(read).filter(|chunks| !chunks.is_empty())
    }

    /// Appends a batch from the leader. The batch must start at the log end offset, and the journal must have capacity
    /// for it. `received_s` is when the first leader received the batch, by this broker's clock; 0 stands for now.
    pub(crate) fn append_as_follower(&mut self, journal: &Journal, batch: &BatchView<'_>, epoch: i32, received_s: u32) {
        let end = self.log_end_offset();
        self.forget_empty_epochs(end);
        assert!(self.leader_epochs().latest() <= Some(epoch), "{}: leader epochs must not decrease", self.name);
        assert!(
            batch.base_offset() == end || batch.record_count() == 0,
            "{}: a replicated batch must start at the log end offset",
            self.name
        );
        self.append_with(journal, batch, epoch, received_s, None);
    }

    /// Removes the entries of the log's leader epoch history that start at or after `offset`, where the next batch will
    /// be appended.
    ///
    /// No records were written in those epochs. They must go because the next batch may belong to an older epoch.
    pub(super) fn forget_empty_epochs(&mut self, offset: i64) {
        if self.leader_epochs().starts().last().is_some_and(|(_, start)| *start >= offset) {
            *self.epochs() = self.leader_epochs().before(offset);
        }
    }

    /// Returns the compaction bounds: the offsets up to which the log has been compacted.
    pub(crate) fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// Sets the offsets that record how far the log has been compacted. The change becomes durable with the next
    /// checkpoint.
    pub(crate) fn set_bounds(&mut self, bounds: Bounds) {
        // These two bounds affect the last stable offset.
        if bounds.holes != self.bounds.holes || bounds.decided != self.bounds.decided {
            self.watchers.mark_all();
        }
        self.dirty |= std::mem::replace(&mut self.bounds, bounds) != bounds;
    }

    /// Returns the offset of the first record that was lost because the write-ahead journal was corrupt, or `None` if
    /// there is none. Ignores records below the log start offset.
    pub(crate) fn first_corrupt_offset(&self) -> Option<i64> {
        let start = self.log_start_offset();
        self.corrupt_ranges
            .at(start)
            .map(|_| start)
            .or(Some(self.corrupt_ranges.next_after(start)).filter(|at| *at < i64::MAX))
    }
}

/// Builds an empty batch with which a follower covers an offset gap that compaction left in the leader's log. It spans
/// `offsets` offsets, or as many as one batch can.
pub(crate) fn filler(offsets: i64) -> Vec<u8> {
    assert!(offsets > 0, "a filler batch must span at least one offset");
    let mut batch = BatchBuilder::new().finish();
    let delta = i32::try_from(offsets - 1).unwrap_or(i32::MAX);
    batch[LAST_OFFSET_DELTA].copy_from_slice(&delta.to_be_bytes());
    let crc = crc::of(&batch[CRC.end..]);
    batch[CRC].copy_from_slice(&crc.to_be_bytes());
    batch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filler_is_a_valid_batch_without_producer() {
        let bytes = filler(7);
        let batch = BatchView::parse(&bytes).expect("the filler is a valid batch");
        assert!(batch.crc_ok());
        assert_eq!((batch.last_offset_delta(), batch.record_count(), batch.producer_id()), (6, 0, -1));
    }
}
