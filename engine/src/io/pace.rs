//! Cooperative yielding for long-running work.
//!
//! A task that processes client input reports the cost of each item or chunk of bytes. Whenever it has used up a
//! [`TIME_SLICE`], it yields to the other tasks on the core.
//!
//! Invariant: the work between two yields is at most one time slice plus one item.

use std::cell::Cell;
use std::time::Duration;

use super::local::Line;
use super::{Instant, Io};

/// The length of a time slice, in cost units. One unit is about a microsecond: handling one item, or [`BYTES_PER_COST`]
/// bytes. Other tasks therefore wait about a millisecond, which is short compared to a flush, while the overhead of
/// yielding stays negligible.
pub const TURN: usize = 1000;

/// Bytes of records that can be validated or decompressed per cost unit (about a microsecond).
pub const BYTES_PER_COST: usize = 512;

/// Bytes that can be copied per cost unit (about a microsecond).
pub const BYTES_COPIED_PER_COST: usize = 4096;

/// After an overlong step, a task sleeps for this multiple of the step's duration. The factor allows for several
/// clients requesting such work at once.
const OTHERS_SHARE: u32 = 4;

/// Tracks how much of its time slice a task has used, and yields when the slice is exhausted. The default value never
/// yields; it is meant for tests and for work that delays no other task.
#[derive(Default)]
pub struct Pace {
    io: Option<Io>,
    turn: usize,
    spent: Cell<usize>,
}

impl Pace {
    /// Creates a budget with a full time slice.
    pub fn new(io: &Io) -> Pace {
        Pace { io: Some(io.clone()), turn: TURN, spent: Cell::new(0) }
    }

    /// Creates a budget with a tenth of the normal time slice. For work that runs for minutes, which delays a request
    /// by one slice each time the request is scheduled.
    pub(crate) fn short(io: &Io) -> Pace {
        Pace { turn: TURN / 10, ..Pace::new(io) }
    }

    /// Maps `items` to a vector, spending one cost unit per item.
    pub async fn map<T, U>(&self, items: impl IntoIterator<Item = T>, mut make: impl FnMut(T) -> U) -> Vec<U> {
        let items = items.into_iter();
        let mut made = Vec::with_capacity(items.size_hint().0);
        for item in items {
            self.spend(1).await;
            made.push(make(item));
        }
        made
    }

    /// Charges `cost` for work that is about to be done. Yields first if the time slice is exhausted.
    pub async fn spend(&self, cost: usize) {
        let spent = self.spent.get() + cost;
        let Some(io) = &self.io else { return };
        if planted!(LongWorkInOneTurn) {
            self.spent.set(spent);
            return;
        }
        if spent <= self.turn {
            self.spent.set(spent);
        } else {
            self.spent.set(cost.min(self.turn));
            io.yield_now().await;
        }
        io.note_work(cost);
    }
}

/// A [`YieldBudget`] for work whose duration a client controls. Each step is timed, and the total time is limited.
pub struct MeasuredPace {
    io: Io,
    pace: Pace,
    began: Instant,
    left: Duration,
}

impl MeasuredPace {
    /// Creates a budget that allows `max` time in total, and starts timing the first step.
    pub fn new(io: &Io, most: Duration) -> MeasuredPace {
        MeasuredPace { io: io.clone(), pace: Pace::new(io), began: io.now(), left: most }
    }

    /// Restarts the step timer, so that time spent waiting for something else is not charged.
    pub fn rest(&mut self) {
        self.began = self.io.now();
    }

    /// Ends the current step and starts the next, yielding if the time slice is exhausted. Returns false once the total
    /// time limit is used up.
    ///
    /// After a step longer than a time slice, sleeps instead of yielding. Most requests are scheduled many times and
    /// would otherwise wait for one long step each time.
    pub async fn next(&mut self) -> bool {
        let took = self.io.now().since(self.began);
        self.left = self.left.saturating_sub(took);
        match took.as_micros() as usize {
            micros if micros > TURN => self.io.sleep(took * OTHERS_SHARE).await,
            micros => self.pace.spend(1 + micros).await,
        }
        self.began = self.io.now();
        !self.left.is_zero()
    }
}

/// Limits uninterruptible work for unauthenticated peers (TLS handshakes) to a third of a core.
///
/// Jobs run one at a time in arrival order, with a pause after each. A request is therefore delayed by one job
/// occasionally, rather than by a whole burst each time it is scheduled.
pub struct Ration {
    io: Io,
    line: Line,
    rested_at: Cell<Instant>,
}

impl Ration {
    /// Creates a CPU budget for the core of `io`.
    pub fn new(io: &Io) -> Ration {
        Ration { io: io.clone(), line: Line::default(), rested_at: Cell::default() }
    }

    /// Runs `job` as soon as the budget allows, and returns its result.
    pub(super) async fn spend<T>(&self, piece: impl FnOnce() -> T) -> T {
        let _turn = self.line.turn().await;
        self.io.sleep_until(self.rested_at.get()).await;
        let (began, done) = (self.io.now(), piece());
        self.rested_at.set(began + self.io.now().since(began) * 3);
        done
    }
}
