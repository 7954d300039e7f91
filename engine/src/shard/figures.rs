//! What a shard counts for those who watch it.
//!
//! Counters are kept where things happen, by one call each; what is only a state is looked at now and then by
//! [`Shard::publish_figures`]. None of it decides anything.

use super::Shard;
use crate::accounts::Class as Memory;
use crate::io::Instant;
use crate::log::PartitionId;

impl Shard {
    /// A Produce that came then has its turn; gives the time.
    pub(super) fn count_wait(&self, came: Instant) -> Instant {
        let now = self.io.now();
        self.io.stats().stages.queue.record(now.since(came));
        now
    }

    /// A Produce whose turn had begun then is judged and appended.
    pub(super) fn count_append(&self, begun: Instant) {
        self.io.stats().stages.append.record(self.io.now().since(begun));
    }

    /// Records up to `end` are acknowledged, whatever of them is durable.
    pub(super) fn count_unflushed(&self, id: PartitionId, durable_end: i64, end: i64) {
        self.unflushed.borrow_mut().acknowledged(self.io.stats(), id, durable_end, end);
    }

    /// Records before `durable_end` are durable.
    pub(super) fn count_durable(&self, id: PartitionId, durable_end: i64) {
        self.unflushed.borrow_mut().durable(self.io.stats(), id, durable_end);
    }

    /// The partition is gone.
    pub(super) fn count_gone(&self, id: PartitionId) {
        self.unflushed.borrow_mut().forget(self.io.stats(), id);
    }

    /// Shows what is only a state.
    pub(crate) fn publish_figures(&self) {
        let stats = self.io.stats();
        stats.partitions.set(self.partitions.borrow().len() as i64);
        stats.waiting.set(self.waiting() as i64);
        // These two ask nobody: logs and their cache keep to their bounds by themselves.
        stats.accounts[Memory::TailCache as usize].set(self.tails.cache.borrow().bytes() as i64);
        stats.accounts[Memory::Undrained as usize].set(self.tails.undrained.bytes() as i64);
        stats.journal.files.set(self.journal.files_in_use() as i64);
        stats.is_unready.set(i64::from(!self.takes_appends() || self.data_dirs.are_full() || self.is_left_behind()));
    }
}
