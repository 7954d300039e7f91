//! The committed part of a log: its high watermark and its last stable offset.

use std::cell::RefCell;
use std::rc::Rc;

use engine_replication::offsets::StoredWatermark;
use engine_replication::offsets::compaction_bounds::Bounds;

use super::{DirtyList, Log, compaction};
use crate::log::PartitionId;

/// The logs of one core whose high watermarks have changed since they were last marked for a checkpoint.
pub(crate) type UnsavedWatermarks = Rc<RefCell<Vec<PartitionId>>>;

/// The transaction markers that a log holds without knowing where their transactions began. A restored log has them in
/// its segments, and a log also forgets each marker once it is committed.
#[derive(Debug, Clone, Copy)]
pub(super) struct UntrackedMarkers {
    /// All untracked markers are below this offset.
    pub end: i64,
    /// No transaction with an uncommitted, untracked marker begins below this offset.
    stable_offset: i64,
}

impl UntrackedMarkers {
    pub(super) fn below(end: i64) -> UntrackedMarkers {
        UntrackedMarkers { end, stable_offset: 0 }
    }
}

impl Log {
    /// Limits the committed records to the stored high watermark. Call it before the journal is replayed, so that the
    /// replayed markers above that offset are tracked. Each later change of the high watermark is noted in `unsaved`.
    pub(crate) fn enable_replication(&mut self, unsaved: &UnsavedWatermarks) {
        self.high_watermark = self.committed.high_watermark;
        self.unsaved_watermarks = Some(unsaved.clone());
    }

    /// Returns one past the last committed offset: the high watermark, capped at the end of the records that are
    /// durable on this broker.
    pub(crate) fn committed_end(&self) -> i64 {
        self.durable_end_offset.min(self.high_watermark.max(self.log_start_offset))
    }

    /// Sets the high watermark, below which replication has committed all records.
    pub(crate) fn set_committed(&mut self, committed: StoredWatermark) {
        let end_before = self.committed_end();
        self.high_watermark = committed.high_watermark;
        if std::mem::replace(&mut self.committed, committed) != committed {
            self.note_unsaved_watermark();
        }
        if self.committed_end() < end_before {
            // The markers that counted as committed are no longer tracked.
            let forgotten_end = end_before.min(self.append_times.times().markers_end);
            self.untracked_markers = UntrackedMarkers::below(self.untracked_markers.end.max(forgotten_end));
        }
        compaction::end_decided_transactions(self, self.committed_end());
        self.prune_ended_transactions();
    }

    fn note_unsaved_watermark(&mut self) {
        if let Some(unsaved) = &self.unsaved_watermarks
            && self.lists.join(DirtyList::Watermark)
        {
            unsaved.borrow_mut().push(self.id);
        }
    }

    /// Makes the next checkpoint include this log, which the caller has taken from the [`UnsavedWatermarks`].
    pub(crate) fn mark_watermark_for_checkpoint(&mut self) {
        self.dirty = true;
        self.lists.leave(DirtyList::Watermark);
        // A follower's high watermark can be ahead of its flushes, and a checkpoint stores only the durable part.
        if self.high_watermark > self.durable_end_offset && self.durable_end_offset < self.log_end_offset {
            self.note_unsaved_watermark();
        }
    }

    /// Returns the high watermark to store on disk, from which this replica resumes after a restart.
    ///
    /// Returns `StoredWatermark::NONE` if the log has lost data, because such a log will be truncated regardless of its
    /// high watermark.
    pub(crate) fn stored_watermark(&self) -> StoredWatermark {
        if self.suspended || !self.corrupt_ranges.0.is_empty() { StoredWatermark::NONE } else { self.committed }
    }

    pub(super) fn prune_ended_transactions(&mut self) {
        while self.ending.front().is_some_and(|ended| ended.marker_offset < self.committed_end()) {
            self.ending.pop_front();
        }
    }

    /// Returns true if an uncommitted marker may end a transaction whose first offset this log does not know.
    pub(crate) fn has_untracked_markers(&self) -> bool {
        self.committed_end() < self.untracked_markers.end
    }

    /// Notes that the last stable offset is at least `offset`, whatever the untracked markers are.
    pub(in crate::log) fn set_known_stable_offset(&mut self, offset: i64) {
        self.untracked_markers.stable_offset = offset;
        self.watchers.mark_all();
    }

    /// Returns the last stable offset: the end of the committed records, capped by the first offset of any open
    /// transaction. A transaction is open until its marker is committed. If its first records have been deleted, the
    /// last stable offset is the log start offset.
    pub(crate) fn last_stable_offset(&self) -> i64 {
        let committed_end = self.committed_end();
        let Bounds { mut holes, mut decided, .. } = self.bounds;
        if planted!(CleansBelowHoles) {
            holes = 0;
        }
        if planted!(TransactionsStayOpen) {
            decided = 0;
        }
        if committed_end < holes {
            return self.log_start_offset;
        }
        let ending = self.ending.iter().map(|ended| ended.first_offset);
        let untracked = self.has_untracked_markers().then_some(self.untracked_markers.stable_offset);
        // Compaction K9: a transaction that began below `decided` is not open. This replica may have missed a commit
        // marker that the leader compacted away, and the producer's next transaction then seems to begin there too.
        let open = self.producers.first_open_offset_beyond(decided).into_iter().chain(ending).chain(untracked).min();
        if planted!(StableOffsetAheadOfOpenTransaction) {
            return committed_end;
        }
        match open {
            Some(offset) => committed_end.min(offset.max(decided).max(self.log_start_offset).max(self.remote().start)),
            None => committed_end,
        }
    }
}
