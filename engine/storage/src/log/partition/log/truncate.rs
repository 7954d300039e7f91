//! The changes to a log's in-memory state when it is truncated or reset. `maintenance::truncation` changes the files.

use std::io;

use engine_replication::offsets::leader_epochs::LeaderEpochs;
use wire::record::batch::batches;

use super::Log;
use crate::log::journal::Journal;
use crate::log::journal::commit_group::EntryKind;
use crate::log::partition::tail::Tail;
use crate::log::producers::changes::ProducerChanges;
use crate::log::recovery::append_times::AppendTimes;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{Segment, SegmentName};

/// The segment and producer state that remains when a log's segments are truncated to an offset.
pub(in crate::log) struct RetainedPrefix {
    /// The offset at which the log's segments end after the truncation.
    pub at: i64,
    /// The first segment that a log truncation removes, wholly or in part. All later segments are removed too.
    pub first_removed: SegmentName,
    /// The log's new last segment, if a truncation cuts through a segment: the part before the cut. `None` if none of
    /// that segment's records remain.
    pub last: Option<Segment>,
    /// The producer state as of `at`, the offset to which the segments are truncated.
    pub producers: ProducerChanges,
}

impl Log {
    /// Returns true if no append is in flight: all appends are durable, and no task is writing any directly to the
    /// segment. Always true for a deleted log.
    pub(in crate::log) fn is_quiescent(&self) -> bool {
        self.deleted || (self.durable_end_offset == self.log_end_offset && !self.bypass.is_active())
    }

    /// Returns the number of times the log has been truncated.
    pub(crate) fn truncation_count(&self) -> u32 {
        self.truncations.0
    }

    /// Returns true if every truncation of this log has been durably recorded in the write-ahead journal, or if the log
    /// is deleted.
    pub(in crate::log) fn is_truncation_durable(&self) -> bool {
        self.deleted || self.truncations.0 == self.truncations.1
    }

    /// Fails with `InvalidInput` if `at` is below the log start offset or in the compacted part of the log.
    pub(in crate::log) fn check_truncation_offset(&self, at: i64) -> io::Result<()> {
        if at < self.pending_start_offset().max(self.bounds.holes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot truncate below the log start offset or into the compacted part of the log; the log must \
                 be reset instead",
            ));
        }
        Ok(())
    }

    /// Rounds `offset` down to the base offset of the batch that contains it. Returns `offset` unchanged if that batch
    /// is no longer in memory.
    pub(in crate::log) fn batch_boundary(&self, offset: i64) -> i64 {
        self.tail.batch_boundary(offset)
    }

    /// Records that the excess bytes at the end of segment `name` have been removed from its files.
    ///
    /// Excess bytes come from a log truncation, which shortens the segment's metadata at once but its files only later.
    pub(in crate::log) fn on_excess_removed(&mut self, name: SegmentName) {
        self.segments.clear_excess(name);
        self.dirty = true;
    }

    /// Clears the log's dirty flag, so that the next checkpoint wrongly skips its changes. Used only to inject a
    /// deliberate bug that the tests must detect.
    pub(in crate::log) fn skip_next_checkpoint(&mut self) {
        self.dirty = false;
    }

    /// Truncates the in-memory log to offset `at`, and returns the new log end offset. Also records the truncation in
    /// the write-ahead journal, which must have space for it.
    ///
    /// `below` describes what remains below `at`. It is needed only if the truncation removes records from segment
    /// files. These can be cut only between index entries, so the cut may fall before `at`. `below` holds:
    ///
    /// - The log's state at the cut.
    /// - Any batches between the cut and `at`. They must survive, so they are written to the journal again.
    pub(in crate::log) fn truncate_to(
        &mut self,
        journal: &Journal,
        at: i64,
        below: Option<(RetainedPrefix, Option<Chunk>)>,
    ) -> i64 {
        assert!(
            self.activities.is_truncating() && self.is_quiescent() && self.activities.is_draining(),
            "{}: a log must be locked and fully durable when it is truncated",
            self.name
        );
        self.truncations.0 += 1;
        match below {
            None => {
                self.tail.truncate(at);
                self.dirty |= self.segments.discard_bytes_after(at);
                journal.append(self.entry(EntryKind::Truncate, at, at, 0), &[], |_| {});
                let producers = self.producers.at_drained_end();
                self.producers.reset_to(producers);
                self.rebuild_state_to(at);
            }
            Some((below, rest)) => {
                let from = below.at;
                let end = rest.as_ref().map_or(from, |rest| rest.end_offset);
                assert!(
                    from <= end && end <= at,
                    "a truncation at offset {at} cuts the segments at {from}, but the kept batches end at {end}"
                );
                journal.append(self.entry(EntryKind::Truncate, from, end, 0), &[], |_| {});
                self.truncate_segments(below);
                if let Some(rest) = rest {
                    if planted!(RestApart) {
                        journal.write_group();
                    }
                    if planted!(TruncationDropsWholeRange) {
                        self.tail.push(Chunk { file_sequence: journal.current_file_sequence(), ..rest });
                        self.rebuild_state_to(end);
                        return self.log_end_offset;
                    }
                    let entry = self.entry(EntryKind::Append, rest.base_offset, end, rest.received_s);
                    journal.append(entry, &rest.bytes, |_| {});
                    self.tail.push(Chunk { file_sequence: journal.current_file_sequence(), ..rest });
                    self.rebuild_state_to(end);
                }
            }
        }
        self.log_end_offset
    }

    /// Truncates the log's segment list and other in-memory state to offset `below.at`. `below` describes the segments
    /// and producer state that remain.
    pub(in crate::log) fn truncate_segments(&mut self, below: RetainedPrefix) {
        let RetainedPrefix { at, first_removed, last, mut producers } = below;
        // The producer snapshot may have been unreadable.
        producers.revoked = self.producers.revoked_before(at);
        self.segments.truncate_from(first_removed, last);
        self.drained_end_offset = at;
        self.tail = Tail::default();
        self.producers.reset_to(producers);
        self.rebuild_state_to(at);
    }

    /// Rebuilds the leader epoch, producer and transaction state for a log that now ends at offset `end`. It sets the
    /// log end offset, and then replays the in-memory batches that are not yet in a segment.
    fn rebuild_state_to(&mut self, end: i64) {
        (self.log_end_offset, self.durable_end_offset) = (end, end);
        self.epochs = self.epochs.before(end.max(self.log_start_offset + 1));
        self.corrupt_ranges.truncate(end);
        self.aborted.clear();
        let (drained_end, mut undrained) = (self.drained_end_offset, 0);
        // The replay tracks the remaining markers beyond the segments again.
        self.ending.retain(|ended| ended.marker_offset < drained_end);
        self.untracked_markers.end = self.untracked_markers.end.min(drained_end);
        let chunks: Vec<Chunk> = self.tail.from(drained_end).cloned().collect();
        for batch in chunks.iter().flat_map(|chunk| batches(&chunk.bytes)) {
            let batch = batch.expect("a journal entry holds whole batches");
            if batch.base_offset() >= drained_end {
                if self.corrupt_ranges.at(batch.base_offset() - 1).is_some() && batch.base_offset() > drained_end {
                    self.record_lost_batches(batch.base_offset());
                }
                self.epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
                self.update_producer_state(&batch, batch.base_offset());
                undrained += batch.total_size();
            }
        }
        if self.corrupt_ranges.at(end - 1).is_some() && end > drained_end {
            self.record_lost_batches(end);
        }
        self.prune_ended_transactions();
        self.undrained.sub(self.undrained.bytes());
        self.undrained.add(undrained);
        self.bypass.on_state_changed();
        (self.dirty, self.forward_copies) = (true, 0);
        self.check_ends();
        if planted!(LostMarkOfTruncation) {
            return;
        }
        self.watchers.mark_all();
    }

    /// Empties the log and restarts it at offset `start`, with the leader `epochs`, `producers` and `append_times`
    /// before that offset.
    ///
    /// The log's old entries remain in the write-ahead journal, each tagged with an epoch. This increments that epoch,
    /// so that crash recovery ignores them once a checkpoint has saved the reset.
    pub(in crate::log) fn reset(
        &mut self,
        start: i64,
        epochs: LeaderEpochs,
        producers: ProducerChanges,
        append_times: &AppendTimes,
    ) {
        assert!(
            self.activities.is_truncating() && self.is_quiescent() && self.activities.is_draining(),
            "{}: a log must be locked and fully durable when it is reset",
            self.name
        );
        self.owner_epoch += 1;
        // The new truncation count marks copy-forwards that are still in flight as obsolete.
        self.truncations = (self.truncations.0 + 1, self.truncations.0 + 1);
        self.segments.remove_first(self.segments.len());
        (self.log_start_offset, self.pending_start_offset, self.drained_end_offset) = (start, start, start);
        (self.tail, self.corrupt_ranges, self.bounds) = Default::default();
        self.epochs = epochs;
        self.append_times.reset(append_times, start);
        self.producers.reset_to(producers);
        self.suspended = false;
        self.rebuild_state_to(start);
    }
}
