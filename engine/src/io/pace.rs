//! Long work in short turns.
//!
//! Whoever works through what a client sent, an item or some bytes at a time, says what it costs; after each
//! [`TURN`] the core's other tasks run first. The invariant: between two such pauses no more is done than a turn and
//! the last item.

use std::cell::Cell;
use std::time::Duration;

use super::local::Line;
use super::{Instant, Io};

/// The cost of one turn. A cost of one is about a microsecond: an item that is looked up and answered, or
/// [`BYTES_PER_COST`]. So others wait about a millisecond, which is little beside a flush, and the pauses cost nothing
/// beside the work.
pub const TURN: usize = 1000;

/// So many bytes of records are checked or decompressed for a cost of one.
pub const BYTES_PER_COST: usize = 512;

/// So many bytes are copied for a cost of one.
pub const BYTES_COPIED_PER_COST: usize = 4096;

/// How much longer others have the core than long pieces of work take: several clients may want some at the same time.
const OTHERS_SHARE: u32 = 4;

/// How far a task is in its turn. The default never pauses: for work that nobody waits for, and for tests.
#[derive(Default)]
pub struct Pace {
    io: Option<Io>,
    turn: usize,
    spent: Cell<usize>,
}

impl Pace {
    /// At the start of a turn of a task on this core.
    pub fn new(io: &Io) -> Pace {
        Pace { io: Some(io.clone()), turn: TURN, spent: Cell::new(0) }
    }

    /// The same with turns of a tenth, for work that lasts for minutes: a request meets one of its turns at each hop.
    pub(crate) fn short(io: &Io) -> Pace {
        Pace { turn: TURN / 10, ..Pace::new(io) }
    }

    /// Makes something of each item, at a cost of one each.
    pub async fn map<T, U>(&self, items: impl IntoIterator<Item = T>, mut make: impl FnMut(T) -> U) -> Vec<U> {
        let items = items.into_iter();
        let mut made = Vec::with_capacity(items.size_hint().0);
        for item in items {
            self.spend(1).await;
            made.push(make(item));
        }
        made
    }

    /// Notes what is about to be done; lets the core's other tasks run first if the turn is over.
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

/// A [`Pace`] for work that takes as long as a client wants it to: each piece is measured, and all together have an end.
pub struct MeasuredPace {
    io: Io,
    pace: Pace,
    began: Instant,
    left: Duration,
}

impl MeasuredPace {
    /// The first piece begins now; all may take `most`.
    pub fn new(io: &Io, most: Duration) -> MeasuredPace {
        MeasuredPace { io: io.clone(), pace: Pace::new(io), began: io.now(), left: most }
    }

    /// Something else was waited for: the next piece begins now.
    pub fn rest(&mut self) {
        self.began = self.io.now();
    }

    /// A piece is done, and the next one begins when this returns: the core's other tasks run first if the turn is over.
    /// After a piece that was longer than a turn they have the core for themselves for a while: most requests take many turns,
    /// and would wait for a piece before each. False if there is no time left for it.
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

/// A third of a core for pieces of work that strangers ask for, and that cannot be cut into turns.
///
/// They are done one at a time, in the order of their coming, with a rest after each. So a request meets one of them now and then, and
/// not all that have arrived together at each of its hops.
pub struct Ration {
    io: Io,
    line: Line,
    rested_at: Cell<Instant>,
}

impl Ration {
    /// One of this core.
    pub fn new(io: &Io) -> Ration {
        Ration { io: io.clone(), line: Line::default(), rested_at: Cell::default() }
    }

    /// What `piece` gives, when its time has come.
    pub(super) async fn spend<T>(&self, piece: impl FnOnce() -> T) -> T {
        let _turn = self.line.turn().await;
        self.io.sleep_until(self.rested_at.get()).await;
        let (began, done) = (self.io.now(), piece());
        self.rested_at.set(began + self.io.now().since(began) * 3);
        done
    }
}
