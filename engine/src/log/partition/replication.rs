//! A log as one of several: its batches on their way to followers, and those of a leader on their way into it.
//!
//! The invariant: a follower's log has no gap in its offsets. Where compaction has left one in the leader's, a batch without records
//! covers it, until the follower's own compaction takes that away. So journal, drains and recovery know nothing of gaps.

use std::ops::Range;

use bytes::Bytes;

use super::Log;
use super::tail::Tail;
use crate::log::journal::Journal;
use crate::log::recovery::compaction_bounds::Bounds;
use crate::record::BatchBuilder;
use crate::record::batch::{BatchView, batches};

/// Where a batch has its CRC, what that covers, and its last offset's delta.
const CRC: Range<usize> = 17..21;
const LAST_OFFSET_DELTA: Range<usize> = 23..27;

impl Log {
    /// Whether what is appended from now on can be sent before it is durable (rule R1 of the model `replication`).
    pub(crate) fn keep_unflushed(&mut self, keeps: bool) {
        self.unflushed = keeps.then(|| self.unflushed.take().unwrap_or_default());
    }

    /// Batches from the first of `offsets` on, at least one and up to `max_bytes`, if they are in memory.
    pub(crate) fn copy_from_memory(&self, offsets: Range<i64>, max_bytes: usize) -> Option<Vec<Bytes>> {
        let Range { start, end } = offsets;
        let source = match start < self.durable_end_offset() {
            true => Some(&self.tail).filter(|_| start >= self.compacted_end() && self.damage_at(start).is_none()),
            false => self.unflushed.as_ref(),
        };
        let read = |source: &Tail| source.read(start, end.min(self.damage_above(start)), max_bytes, true);
        source.and_then(read).filter(|chunks| !chunks.is_empty())
    }

    /// Up to where these batches, which were read of `offsets`, say what the log holds. `None` if something is missing among them that
    /// no compaction can have removed.
    pub(crate) fn end_of_copy(&self, offsets: Range<i64>, chunks: &[Bytes]) -> Option<i64> {
        let mut end = offsets.start;
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)) {
            let batch = batch.ok().filter(|batch| batch.base_offset() <= end.max(self.bounds.holes))?;
            end = batch.last_offset() + 1;
        }
        if chunks.is_empty() { Some(offsets.end).filter(|end| *end <= self.bounds.holes) } else { Some(end) }
    }

    /// Appends a leader's batch, which begins at the log's end. The journal has room.
    pub(crate) fn append_copy(&mut self, journal: &Journal, batch: &BatchView<'_>, epoch: i32) {
        let end = self.log_end_offset();
        self.forget_empty_epochs(end);
        assert!(self.leader_epochs().latest() <= Some(epoch), "{}: epochs do not go back", self.id);
        assert!(batch.base_offset() == end || batch.record_count() == 0, "{}: a record keeps its offset", self.id);
        self.append(journal, batch, epoch);
    }

    /// An epoch in which nothing was written may be newer than that of the batch which comes at `offset`.
    pub(super) fn forget_empty_epochs(&mut self, offset: i64) {
        if self.leader_epochs().starts().last().is_some_and(|(_, start)| *start >= offset) {
            *self.epochs() = self.leader_epochs().before(offset);
        }
    }

    /// How far it is compacted.
    pub(crate) fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// That is durable with the next checkpoint.
    pub(crate) fn set_bounds(&mut self, bounds: Bounds) {
        self.dirty |= std::mem::replace(&mut self.bounds, bounds) != bounds;
    }

    /// The first offset whose record the journal has lost, if it still matters.
    pub(crate) fn first_damage(&self) -> Option<i64> {
        let start = self.log_start_offset();
        self.damage_at(start).map(|_| start).or(Some(self.damage_above(start)).filter(|at| *at < i64::MAX))
    }
}

/// A batch without records that takes so many offsets, or as many as a batch can.
pub(crate) fn filler(offsets: i64) -> Vec<u8> {
    assert!(offsets > 0, "a batch takes offsets");
    let mut batch = BatchBuilder::new().finish();
    let delta = i32::try_from(offsets - 1).unwrap_or(i32::MAX);
    batch[LAST_OFFSET_DELTA].copy_from_slice(&delta.to_be_bytes());
    let crc = crc32c::crc32c(&batch[CRC.end..]);
    batch[CRC].copy_from_slice(&crc.to_be_bytes());
    batch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filler_is_a_whole_batch_of_nobody() {
        let bytes = filler(7);
        let batch = BatchView::parse(&bytes).expect("it is a batch");
        assert!(batch.crc_ok());
        assert_eq!((batch.last_offset_delta(), batch.record_count(), batch.producer_id()), (6, 0, -1));
    }
}
