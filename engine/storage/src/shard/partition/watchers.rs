//! Wakes the producers and fetches that wait for a partition's records to be committed.

use engine_coordinator::fetching::watch::{Marks, Slot, VisibleEnd, Watch};
use wire::protocol::ErrorCode;

use super::waiters::{CommitWaiters, Waiter};
use super::{CommitTarget, Partition};

impl Partition {
    /// Completes `waiter` when this partition is committed up to `target`, or earlier if both are relaxed. The wait ends
    /// with an error if leadership is lost or too few replicas are in sync.
    pub(in crate::shard) fn wait_committed(&mut self, target: CommitTarget, waiter: Waiter) {
        let CommitTarget { epoch, end, acks_all, .. } = target;
        let reached = if acks_all { self.committed_end() } else { self.log.borrow().durable_end_offset() };
        match () {
            () if !self.leads_since(epoch) => waiter.fail(ErrorCode::NotLeaderOrFollower),
            () if end <= reached => waiter.succeed(),
            () if !acks_all => self.role.waiters.flushed.insert(end, waiter),
            () if self.has_enough_replicas() => self.role.waiters.committed.insert(end, waiter),
            () => waiter.fail(ErrorCode::NotEnoughReplicasAfterAppend),
        }
        self.acknowledge_early();
    }

    pub(in crate::shard) fn waiters(&mut self) -> &mut CommitWaiters {
        &mut self.role.waiters
    }

    /// Fails with `error` all batches that are waiting for the in-sync replicas.
    pub(in crate::shard) fn reject_uncommitted(&mut self, error: ErrorCode) {
        self.role.waiters.committed.fail_all(error);
    }

    /// Makes the next change of this partition mark `slot`.
    pub(in crate::shard) fn watch(&self, marks: &Marks, slot: Slot, read_committed: bool) -> Watch {
        self.log.borrow().watchers.add(marks, slot, read_committed, self.end_for_watchers(read_committed))
    }

    /// Returns true if a reader at the visible end gets no error and no records until a [`Partition::watch`] reports a
    /// change. Without the controller's lease, that depends on the time since each follower's last keep-alive.
    pub(in crate::shard) fn reports_all_changes(&self, read_committed: bool) -> bool {
        let end = self.visible_end(read_committed);
        let log = self.log.borrow();
        !self.has_lost_markers()
            && self.replicated.as_ref().is_none_or(|it| it.has_controller())
            && end >= log.earliest_offset().max(log.log_start_offset())
    }

    fn end_for_watchers(&self, read_committed: bool) -> VisibleEnd {
        let offset = self.visible_end(read_committed);
        VisibleEnd { high_watermark: self.high_watermark(), offset, bytes: self.log.borrow().received_before(offset) }
    }

    /// Marks the watchers, and completes the produce requests that are now satisfied. Called after more of the log has
    /// become durable locally or committed on all in-sync replicas.
    pub(crate) fn on_committed(&mut self) {
        self.advance_watchers();
        self.role.waiters.committed.succeed_up_to(self.committed_end());
        self.role.waiters.flushed.succeed_up_to(self.log.borrow().durable_end_offset());
        self.acknowledge_early();
    }

    fn advance_watchers(&self) {
        if planted!(LostMarkOfHighWatermark) {
            return;
        }
        self.log.borrow().watchers.on_advance(|read_committed| self.end_for_watchers(read_committed));
    }
}
