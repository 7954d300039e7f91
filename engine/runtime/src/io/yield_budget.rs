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

/// How long a task may run before it yields to other tasks, in estimated microseconds. One millisecond is short
/// compared to a disk flush, yet long enough to make the overhead of yielding negligible.
///
/// The estimate is one microsecond per item of a request, or per [`BYTES_PER_COST`] bytes processed.
pub const TIME_SLICE: usize = 1000;

/// Bytes of records that can be validated or decompressed in about one microsecond. A task adds up the cost of its work
/// in microseconds to decide when to yield.
pub const BYTES_PER_COST: usize = 512;

/// Bytes that can be copied in about one microsecond. A task adds up the cost of its work in microseconds to decide
/// when to yield.
pub const BYTES_COPIED_PER_COST: usize = 4096;

/// The ratio of sleep time to run time for a task that ran for more than about 1 ms without yielding. For example, a
/// task that ran for 2 ms then sleeps for 8 ms. This leaves CPU time for other tasks even if several clients send
/// expensive requests at once.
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

    /// Creates a budget that yields after about every 0.1 ms of work, instead of the usual 1 ms.
    ///
    /// Use it for work that runs for minutes. Requests on the same core can proceed only when that work yields, so
    /// frequent yields keep their latency low.
    #[inline]
    pub fn short(io: &Io) -> YieldBudget {
        YieldBudget { time_slice: TIME_SLICE / 10, ..YieldBudget::new(io) }
    }

    /// Applies `make` to each item and collects the results, periodically yielding to other tasks. Each item counts as
    /// about a microsecond of work.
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
            return io.record_work(cost);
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

/// Makes a long-running loop yield to other tasks regularly, and limits its total running time.
///
/// Unlike [`YieldBudget`], it measures the time of each iteration instead of estimating it. Use it when that time
/// depends on client input.
pub struct TimedYieldBudget {
    io: Io,
    yield_budget: YieldBudget,
    started: Instant,
    remaining: Duration,
}

impl TimedYieldBudget {
    /// Creates a budget that lets a task work for `max` in total, and starts measuring its running time.
    pub fn new(io: &Io, max: Duration) -> TimedYieldBudget {
        TimedYieldBudget { io: io.clone(), yield_budget: YieldBudget::new(io), started: io.now(), remaining: max }
    }

    /// Restarts the measurement of the task's running time from now. Call this after waiting for something, so that the
    /// wait does not count against the time budget.
    #[inline]
    pub fn restart_timer(&mut self) {
        self.started = self.io.now();
    }

    /// Ends one iteration of a long-running loop, and subtracts its duration from the time budget. Returns false once
    /// the budget is used up.
    ///
    /// Yields to other tasks after about every 1 ms of work. If the iteration alone took over 1 ms, sleeps instead. A
    /// yield lets each other task be polled only once, and most requests need many polls to finish.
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

/// Limits the CPU time spent on TLS handshakes with unauthenticated peers to a third of a CPU core.
///
/// A handshake's computation cannot yield, so it blocks all other tasks on the core. The computations therefore run one
/// at a time in arrival order, with a pause after each in which other requests are served.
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

    /// Runs the CPU-intensive `job` and returns its result. First waits as long as needed to keep such jobs within a
    /// third of the core's time.
    pub(super) async fn spend<T>(&self, job: impl FnOnce() -> T) -> T {
        let _guard = self.queue.lock().await;
        self.io.sleep_until(self.available_at.get()).await;
        let (started, done) = (self.io.now(), job());
        self.available_at.set(started + self.io.now().since(started) * 3);
        done
    }
}
