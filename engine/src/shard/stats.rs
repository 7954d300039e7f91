//! What a shard counts for those who watch it.
//!
//! Counters are kept where things happen, by one call each; what is only a state is looked at now and then by
//! [`super::Shard::publish_figures`]. None of it decides anything.

use std::cell::RefCell;
use std::rc::Rc;

use super::context::ShardContext;
use crate::io::Instant;
use crate::log::PartitionId;
use crate::stats::Unflushed;

/// Records the latency of the produce stages and the number of acknowledged records that are not yet durable.
pub(crate) struct ProduceStats {
    context: Rc<ShardContext>,
    /// What is acknowledged and not durable.
    unflushed: RefCell<Unflushed<PartitionId>>,
}

impl ProduceStats {
    pub(crate) fn new(context: &Rc<ShardContext>) -> ProduceStats {
        ProduceStats { context: context.clone(), unflushed: RefCell::default() }
    }

    /// A Produce that came then has its turn; gives the time.
    pub(super) fn count_wait(&self, came: Instant) -> Instant {
        let now = self.context.io.now();
        self.context.io.stats().stages.queue.record(now.since(came));
        now
    }

    /// A Produce whose turn had begun then is judged and appended.
    pub(super) fn count_append(&self, begun: Instant) {
        self.context.io.stats().stages.append.record(self.context.io.now().since(begun));
    }

    /// Records up to `end` are acknowledged, whatever of them is durable.
    pub(super) fn count_unflushed(&self, id: PartitionId, durable_end: i64, end: i64) {
        self.unflushed.borrow_mut().acknowledged(self.context.io.stats(), id, durable_end, end);
    }

    /// Records before `durable_end` are durable.
    pub(super) fn count_durable(&self, id: PartitionId, durable_end: i64) {
        self.unflushed.borrow_mut().durable(self.context.io.stats(), id, durable_end);
    }

    /// The partition is gone.
    pub(super) fn count_gone(&self, id: PartitionId) {
        self.unflushed.borrow_mut().forget(self.context.io.stats(), id);
    }
}
