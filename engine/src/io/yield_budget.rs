//! Cooperative yielding for long-running work.
//!
//! A task that processes client input reports the cost of each item or chunk of bytes. Whenever it has used up a
//! [`TIME_SLICE`], it yields to the other tasks on the core.
//!
//! Invariant: the work between two yields is at most one time slice plus one item.

use std::cell::Cell;
use std::time::Duration;

use super::local::FifoLock;
use super::{Instant, Io};

/// How much work a task may do before it yields, in cost units. One unit is about a microsecond: handling one item, or
/// [`BYTES_PER_COST`] bytes. Other tasks therefore wait about a millisecond, which is short compared to a disk flush,
/// while the overhead of yielding stays negligible.
pub const TIME_SLICE: usize = 1000;

/// Bytes of records that can be validated or decompressed per cost unit (about a microsecond).
pub const BYTES_PER_COST: usize = 512;

/// Bytes that can be copied per cost unit (about a microsecond).
pub const BYTES_COPIED_PER_COST: usize = 4096;

/// After running for more than a time slice (about 1 ms) without yielding, a task sleeps this many times as long as it
/// ran. This leaves CPU time for other tasks even if several clients request such work at once.
const LONG_STEP_SLEEP_FACTOR: u32 = 4;

/// Tracks how much of its time slice a task has used, and yields when the slice is exhausted. The default value never
/// yields; it is meant for tests and for work that delays no other task.
#[derive(Default)]
pub struct YieldBudget {
    io: Option<Io>,
    time_slice: usize,
    spent: Cell<usize>,
}

impl YieldBudget {
    /// Creates a budget that yields to other tasks after about every millisecond of work.
    pub fn new(io: &Io) -> YieldBudget {
        YieldBudget { io: Some(io.clone()), time_slice: TIME_SLICE, spent: Cell::new(0) }
    }

    /// Creates a budget that yields ten times as often as usual, for work that runs for minutes. Each time a request's
    /// task wakes up, it has to wait for that work to yield, so frequent yields keep request latency low.
    pub(crate) fn short(io: &Io) -> YieldBudget {
        YieldBudget { time_slice: TIME_SLICE / 10, ..YieldBudget::new(io) }
    }

    /// Maps `items` to a vector, spending one cost unit per item.
    pub async fn map<T, U>(&self, items: impl IntoIterator<Item = T>, mut make: impl FnMut(T) -> U) -> Vec<U> {
        let items = items.into_iter();
        let mut results = Vec::with_capacity(items.size_hint().0);
        for item in items {
            self.spend(1).await;
            results.push(make(item));
        }
        results
    }

    /// Accounts for about `cost` microseconds of upcoming work. First yields to other tasks if that work would exceed
    /// this task's time slice.
    pub async fn spend(&self, cost: usize) {
        let spent = self.spent.get() + cost;
        let Some(io) = &self.io else { return };
        if planted!(LongWorkNeverYields) {
            self.spent.set(spent);
            return;
        }
        if spent <= self.time_slice {
            self.spent.set(spent);
        } else {
            self.spent.set(cost.min(self.time_slice));
            io.yield_now().await;
        }
        io.record_work(cost);
    }
}

/// A [`YieldBudget`] for work whose duration depends on client input. It measures the time of each piece of work
/// instead of estimating it, and limits the total time.
pub struct TimedYieldBudget {
    io: Io,
    yield_budget: YieldBudget,
    started: Instant,
    remaining: Duration,
}

impl TimedYieldBudget {
    /// Creates a budget that allows `max` time in total, and starts timing the first piece of work.
    pub fn new(io: &Io, max: Duration) -> TimedYieldBudget {
        TimedYieldBudget { io: io.clone(), yield_budget: YieldBudget::new(io), started: io.now(), remaining: max }
    }

    /// Restarts the timing of the current piece of work, so that time spent waiting for something else does not count
    /// against the budget.
    pub fn restart_timer(&mut self) {
        self.started = self.io.now();
    }

    /// Accounts for the piece of work done since the previous call, yielding if the time slice (about 1 ms) is used up.
    /// Returns false once the total time limit is reached.
    ///
    /// Sleeps instead of yielding if that piece alone exceeded a time slice. Most other requests need many polls to
    /// finish, and with a plain yield each of those polls would wait behind another long piece.
    pub async fn next(&mut self) -> bool {
        let elapsed = self.io.now().since(self.started);
        self.remaining = self.remaining.saturating_sub(elapsed);
        match elapsed.as_micros() as usize {
            micros if micros > TIME_SLICE => self.io.sleep(elapsed * LONG_STEP_SLEEP_FACTOR).await,
            micros => self.yield_budget.spend(1 + micros).await,
        }
        self.started = self.io.now();
        !self.remaining.is_zero()
    }
}

/// Limits uninterruptible work for unauthenticated peers (TLS handshakes) to a third of a core's time.
///
/// Jobs run one at a time in arrival order, with a pause after each. During a burst of handshakes, other requests
/// therefore wait only occasionally for one job, instead of waiting for all queued jobs before every poll.
pub struct CpuBudget {
    io: Io,
    queue: FifoLock,
    available_at: Cell<Instant>,
}

impl CpuBudget {
    /// Creates a CPU budget for the core of `io`.
    pub fn new(io: &Io) -> CpuBudget {
        CpuBudget { io: io.clone(), queue: FifoLock::default(), available_at: Cell::default() }
    }

    /// Runs `job` as soon as the budget allows, and returns its result.
    pub(super) async fn spend<T>(&self, job: impl FnOnce() -> T) -> T {
        let _guard = self.queue.lock().await;
        self.io.sleep_until(self.available_at.get()).await;
        let (started, done) = (self.io.now(), job());
        self.available_at.set(started + self.io.now().since(started) * 3);
        done
    }
}
