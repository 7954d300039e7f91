//! Enforces the deadlines of batches that wait to be flushed or replicated.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::Notify;

use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::partition::waiters::Waiter;
use crate::shard::partition::{CommitTarget, Partition};

/// The longest time by which a batch can outlast its deadline.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// Periodically sweeps the partitions that have had waiters recently. An idle shard sets no timer.
pub(crate) struct CommitTimeouts {
    context: Rc<ShardContext>,
    watched: RefCell<Vec<PartitionId>>,
    added: Notify,
}

impl CommitTimeouts {
    pub(crate) fn new(context: &Rc<ShardContext>) -> CommitTimeouts {
        CommitTimeouts { context: context.clone(), watched: RefCell::default(), added: Notify::default() }
    }

    /// Completes `waiter` when `partition` reaches `target`, or at the waiter's deadline.
    pub(super) fn wait(&self, partition: &mut Partition, target: CommitTarget, waiter: Waiter) {
        if partition.waiters().watch() {
            self.watched.borrow_mut().push(target.id);
            self.added.notify();
        }
        partition.wait_committed(target, waiter);
    }

    /// Returns the most batches that wait in one partition. At least as many requests are waiting.
    pub(crate) fn waiting(&self) -> usize {
        let mut partitions = self.context.partitions.borrow_mut();
        self.watched.borrow().iter().filter_map(|id| Some(partitions.get_mut(id)?.waiters().len())).max().unwrap_or(0)
    }

    /// Task that fails overdue batches with `REQUEST_TIMED_OUT`. Never returns.
    pub(crate) async fn run(&self) {
        let io = &self.context.io;
        loop {
            self.added.wait_until(|| (!self.watched.borrow().is_empty()).then_some(())).await;
            io.sleep_aligned(SWEEP_INTERVAL).await;
            let (now, yield_budget, watched) = (io.now(), YieldBudget::new(io), self.watched.borrow().len());
            for index in (0..watched).rev() {
                yield_budget.spend(1).await;
                let (mut watched, mut partitions) = (self.watched.borrow_mut(), self.context.partitions.borrow_mut());
                if !partitions.get_mut(&watched[index]).is_some_and(|partition| partition.sweep_waiters(now)) {
                    watched.swap_remove(index);
                }
            }
        }
    }
}
