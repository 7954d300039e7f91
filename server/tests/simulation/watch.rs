//! Invariants that hold at all times, whatever clients and disks do. They are checked every virtual millisecond.
//!
//! No memory class of a core exceeds its budget, nor does their total, and every waiter at a shard belongs to a request
//! in flight. A violation panics immediately, so the log ends where it occurred.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use engine::accounts::{Accounts, Class};
use engine::io::Instant;
use engine::node::{Core, WeakCore};

/// Interval between invariant checks.
pub(crate) const LOOK: Duration = Duration::from_millis(1);
/// Bytes by which logs may exceed their budget: one request of the largest size used here, which is admitted whole.
const ONE_REQUEST: usize = 2 << 20;
/// How long a waiter may outlive its request. Cancellation is a message to another core, which may be paused this long.
const CANCELLED: Duration = Duration::from_secs(6);

/// Checks the invariants on the cores of the running broker.
#[derive(Default)]
pub(crate) struct Watch {
    cores: RefCell<Vec<Watched>>,
    /// Since when there have been more waiters than the requests in flight explain.
    crowded: Cell<Option<Instant>>,
}

struct Watched {
    core: WeakCore,
    /// (usage, limit) at the previous check for undrained data, the tail cache and the total.
    held: Cell<[(usize, usize); 3]>,
}

impl Watch {
    /// Forgets the previous run's cores when the broker restarts.
    pub(crate) fn begin(&self) {
        self.cores.take();
        self.crowded.take();
    }

    /// Registers a core that has started.
    pub(crate) fn add(&self, core: &Core) {
        self.cores.borrow_mut().push(Watched { core: core.downgrade(), held: Cell::default() });
    }

    /// Checks the invariants on all cores.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub(crate) fn look(&self, now: Instant) {
        let (mut cores, mut asked, mut waiting) = (0, 0, 0);
        for watched in &*self.cores.borrow() {
            let Some(core) = watched.core.get() else { continue };
            if let Some(wrong) = watched.exceeds(core.accounts()) {
                panic!("core {}: {wrong}", core.io().core());
            }
            cores += 1;
            asked += requests(core.accounts());
            waiting += core.waiting();
        }
        if waiting <= asked * cores {
            self.crowded.set(None);
            return;
        }
        let since = self.crowded.get().unwrap_or(now);
        assert!(now.since(since) < CANCELLED, "{waiting} waiters on {cores} cores, but only {asked} requests in flight");
        self.crowded.set(Some(since));
    }
}

/// Counts the requests in flight, including partly received ones. Each holds memory until its response is sent.
fn requests(accounts: &Accounts) -> usize {
    let classes = [Class::ReceivedSmall, Class::Received, Class::ReceivedLarge, Class::Waiters];
    classes.into_iter().map(|class| accounts.holders(class)).sum()
}

impl Watched {
    /// Returns an error message if memory use exceeds a budget.
    fn exceeds(&self, accounts: &Accounts) -> Option<String> {
        let exceeded = accounts.exceeded();
        if !exceeded.is_empty() {
            return Some(format!("memory classes {exceeded:?} exceed their budgets"));
        }
        // Producer state has a single holder, and the check above lets a sole holder exceed the budget.
        let (producers, most) = (accounts.used(Class::Producers), accounts.limit(Class::Producers));
        if producers > most {
            return Some(format!("producers hold {producers} bytes of {most}"));
        }
        let limit = |class| accounts.limit(class);
        let (undrained, cached) = (accounts.used(Class::Undrained), accounts.used(Class::TailCache));
        // Borrowing idle memory at most doubles the cache limit. A pinned buffer is at least half full of undrained
        // data.
        let most_cached = 2 * limit(Class::TailCache) + limit(Class::Undrained) + 2 * undrained;
        // On a full disk, internal records may use as much memory again as produced records.
        let most_undrained = 2 * limit(Class::Undrained);
        let all = Class::ALL.into_iter().map(limit).sum::<usize>() + limit(Class::Undrained);
        let held = [
            ("undrained data", undrained, undrained, most_undrained),
            // Drained data moves to the cache, so only the sum shows whether tails are growing.
            ("the tail cache", cached, undrained + cached, most_cached),
            ("everything", accounts.total(), accounts.total(), all),
        ];
        let before = self.held.replace(held.map(|(_, _, sum, most)| (sum, most)));
        for ((what, bytes, sum, most), (sum_before, most_before)) in held.into_iter().zip(before) {
            // Only growth is a violation: recovery may load more than the budget allows, and group state may suddenly
            // reclaim memory lent to tails.
            let grows = sum_before > 0 && sum > sum_before;
            if grows && bytes > most.max(most_before) + ONE_REQUEST {
                return Some(format!("{what} uses {bytes} bytes, but the limit is {most}"));
            }
        }
        None
    }
}
