//! Invariants that hold at all times, whatever clients and disks do. They are checked every virtual millisecond.
//!
//! No memory class of a core exceeds its budget, nor does their total, and every waiter at a shard belongs to a request
//! in flight. A violation panics immediately, so the log ends where it occurred.
//!
//! Only simulations use this module. It is in this crate because the test binaries are not optimized.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::Instant;
use engine_runtime::memory::{Class, MemoryBudget};
use engine_storage::shard::partition::probe::ReplicaProbe;

use crate::node::{Core, WeakCore};

/// Interval between invariant checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// Bytes by which logs may exceed their budget: one request of the largest simulated size, which is admitted whole.
const SLACK_BYTES: usize = 2 << 20;
/// How long a waiter may outlive its request. Cancellation is a message to another core, which may be paused this long.
const MAX_CANCEL_DELAY: Duration = Duration::from_secs(6);

/// Checks the invariants on the cores of the running broker.
#[derive(Default)]
pub struct InvariantMonitor {
    cores: RefCell<Vec<MonitoredCore>>,
    /// Since when there have been more waiters than the requests in flight explain.
    excess_waiters_since: Cell<Option<Instant>>,
}

struct MonitoredCore {
    core: WeakCore,
    /// (usage, limit) at the previous check for undrained data, the tail cache and the total.
    held: Cell<[(usize, usize); 4]>,
    /// The usage of each class at the previous check. The limits depend only on it, and are slow to compute.
    used: Cell<[usize; Class::ALL.len()]>,
}

impl InvariantMonitor {
    /// Forgets the previous run's cores when the broker restarts.
    pub fn reset(&self) {
        self.cores.take();
        self.excess_waiters_since.take();
    }

    /// Registers a core that has started.
    pub fn add(&self, core: &Core) {
        self.cores.borrow_mut().push(MonitoredCore {
            core: core.downgrade(),
            held: Cell::default(),
            used: Cell::default(),
        });
    }

    /// Returns core 0, if it is running.
    pub fn first_core(&self) -> Option<Core> {
        self.cores.borrow().iter().filter_map(|watched| watched.core.get()).find(|core| core.io().core() == 0)
    }

    /// Returns the applied metadata and the replicas of each shard that has started.
    pub fn probe_shards(&self) -> Vec<(Arc<MetadataImage>, Vec<ReplicaProbe>)> {
        let cores = self.cores.borrow();
        let shards = cores.iter().filter_map(|watched| watched.core.get()).filter(Core::has_shard).map(|it| it.shard());
        shards.map(|shard| (shard.applied_image(), shard.probe_replicas())).collect()
    }

    /// Checks the invariants on all cores.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check(&self, now: Instant) {
        let (mut cores, mut in_flight, mut waiting) = (0, 0, 0);
        for watched in &*self.cores.borrow() {
            let Some(core) = watched.core.get() else { continue };
            if let Some(violation) = watched.find_overrun(core.memory_budget(), core.shards()) {
                panic!("core {}: {violation}", core.io().core());
            }
            cores += 1;
            in_flight += requests(core.memory_budget());
            waiting += core.waiting();
        }
        if waiting <= in_flight * cores {
            self.excess_waiters_since.set(None);
            return;
        }
        let since = self.excess_waiters_since.get().unwrap_or(now);
        assert!(
            now.since(since) < MAX_CANCEL_DELAY,
            "{waiting} waiters on {cores} cores, but only {in_flight} requests in flight"
        );
        self.excess_waiters_since.set(Some(since));
    }
}

/// Counts the requests in flight, including partly received ones. Each holds memory until its response is sent.
fn requests(budget: &MemoryBudget) -> usize {
    let classes = [Class::RequestsSmall, Class::Requests, Class::RequestsLarge, Class::Purgatory];
    classes.into_iter().map(|class| budget.holders(class)).sum()
}

impl MonitoredCore {
    /// Returns an error message if memory use exceeds a budget.
    fn find_overrun(&self, budget: &MemoryBudget, shards: usize) -> Option<String> {
        let used = Class::ALL.map(|class| budget.used(class));
        if self.used.replace(used) == used {
            return None;
        }
        // Each pool of the remote tier admits one buffer of any size, so that class is checked with slack below.
        let exceeded: Vec<_> = budget.exceeded().into_iter().filter(|class| *class != Class::Remote).collect();
        if !exceeded.is_empty() {
            return Some(format!("memory classes {exceeded:?} exceed their budgets"));
        }
        // Producer state has a single holder, and the check above lets a sole holder exceed the budget.
        let (producers, max) = (budget.used(Class::Producers), budget.limit(Class::Producers));
        if producers > max {
            return Some(format!("producers hold {producers} bytes of {max}"));
        }
        let limit = |class| budget.limit(class);
        let (undrained, cached) = (budget.used(Class::Undrained), budget.used(Class::TailCache));
        // Borrowing idle memory at most doubles the cache limit. A pinned buffer is at least half full of undrained
        // data.
        // Other shards lend at most their part of the cache, which is 22 shares.
        let borrowed = (shards - 1) * 22 * budget.share_bytes();
        let max_cached = 2 * limit(Class::TailCache) + limit(Class::Undrained) + 2 * undrained + borrowed;
        // On a full disk, internal records may use as much memory again as produced records.
        let max_undrained = 2 * limit(Class::Undrained);
        let all = Class::ALL.into_iter().map(limit).sum::<usize>() + limit(Class::Undrained);
        let held = [
            ("undrained data", undrained, undrained, max_undrained),
            // Drained data moves to the cache, so only the sum shows whether tails are growing.
            ("the tail cache", cached, undrained + cached, max_cached),
            ("the remote tier", budget.used(Class::Remote), budget.used(Class::Remote), limit(Class::Remote)),
            ("everything", budget.total(), budget.total(), all),
        ];
        let before = self.held.replace(held.map(|(_, _, sum, max)| (sum, max)));
        for ((description, bytes, sum, max), (sum_before, max_before)) in held.into_iter().zip(before) {
            // Only growth is a violation: recovery may load more than the budget allows, and group state may suddenly
            // reclaim memory lent to tails.
            let grows = sum_before > 0 && sum > sum_before;
            if grows && bytes > max.max(max_before) + SLACK_BYTES {
                return Some(format!("{description} uses {bytes} bytes, but the limit is {max}"));
            }
        }
        None
    }
}
