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

/// The length of a time slice, in cost units. One unit is about a microsecond: handling one item, or [`BYTES_PER_COST`]
/// bytes. Other tasks therefore wait about a millisecond, which is short compared to a flush, while the overhead of
/// yielding stays negligible.
pub const TIME_SLICE: usize = 1000;

/// Bytes of records that can be validated or decompressed per cost unit (about a microsecond).
pub const BYTES_PER_COST: usize = 512;

/// Bytes that can be copied per cost unit (about a microsecond).
pub const BYTES_COPIED_PER_COST: usize = 4096;

/// After an overlong step, a task sleeps for this multiple of the step's duration. The factor allows for several
/// clients requesting such work at once.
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
    /// Creates a budget with a full time slice.
    pub fn new(io: &Io) -> YieldBudget {
        YieldBudget { io: Some(io.clone()), time_slice: TIME_SLICE, spent: Cell::new(0) }
    }

    /// Creates a budget with a tenth of the normal time slice. For work that runs for minutes, which delays a request
    /// by one slice each time the request is scheduled.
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

    /// Charges `cost` for work that is about to be done. Yields first if the time slice is exhausted.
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

/// A [`YieldBudget`] for work whose duration a client controls. Each step is timed, and the total time is limited.
pub struct TimedYieldBudget {
    io: Io,
    yield_budget: YieldBudget,
    started: Instant,
    remaining: Duration,
}

impl TimedYieldBudget {
    /// Creates a budget that allows `max` time in total, and starts timing the first step.
    pub fn new(io: &Io, max: Duration) -> TimedYieldBudget {
        TimedYieldBudget { io: io.clone(), yield_budget: YieldBudget::new(io), started: io.now(), remaining: max }
    }

    /// Restarts the step timer, so that time spent waiting for something else is not charged.
    pub fn restart_timer(&mut self) {
        self.started = self.io.now();
    }

    /// Ends the current step and starts the next, yielding if the time slice is exhausted. Returns false once the total
    /// time limit is used up.
    ///
    /// After a step longer than a time slice, sleeps instead of yielding. Most requests are scheduled many times and
    /// would otherwise wait for one long step each time.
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

/// Limits uninterruptible work for unauthenticated peers (TLS handshakes) to a third of a core.
///
/// Jobs run one at a time in arrival order, with a pause after each. A request is therefore delayed by one job
/// occasionally, rather than by a whole burst each time it is scheduled.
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
