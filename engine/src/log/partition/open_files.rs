//! Places for the active segments that a core has open: as many as it has descriptors for, and memory for their indexes.
//!
//! A log keeps its place from one drain to the next. When all are taken, the log that was written longest ago gives up
//! its own, unless it is being drained or flushed: its segment is closed, and opened again by its next drain. Invariant:
//! what is closed is flushed. A checkpoint flushes what it finds open, and the error of a flush is told to the
//! descriptors that are open then.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;

use super::activity::Activity;
use super::{Log, SharedLog, drain};
use crate::accounts::{Accounts, Class, Reservation};
use crate::io::local::Bell;
use crate::io::{Instant, Io};

/// The places of one core. Clones share them.
#[derive(Clone)]
pub(crate) struct Places(Rc<Inner>);

struct Inner {
    most: usize,
    accounts: Accounts,
    /// What the indexes of the open segments take.
    held: RefCell<Reservation>,
    /// Rings when a drain or a flush has ended.
    finished: Bell,
    next_turn: Cell<u64>,
    /// In the order in which they were written last.
    taken: RefCell<BTreeMap<u64, Taken>>,
}

/// Who has a place, and when it was written last.
struct Taken {
    log: Weak<RefCell<Log>>,
    used: Instant,
}

/// A segment that was written so lately is opened again soon: only need closes it.
const IDLE: Duration = Duration::from_secs(10);

/// A log's place, free again when it is dropped.
pub(crate) struct Place {
    places: Rc<Inner>,
    turn: u64,
    index_bytes: usize,
}

impl Place {
    /// The index of the log's segment takes so many bytes now.
    pub(super) fn hold(&mut self, index_bytes: usize) {
        let mut held = self.places.held.borrow_mut();
        let others = held.bytes().checked_sub(self.index_bytes).expect("what a place holds was counted");
        held.hold(others + index_bytes);
        self.index_bytes = index_bytes;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.hold(0);
        self.places.taken.borrow_mut().remove(&self.turn);
    }
}

impl Places {
    /// So many, at least one. `finished` rings when a drain or a flush of a log has ended.
    pub(crate) fn new(most: usize, accounts: &Accounts, finished: Bell) -> Places {
        let (next_turn, taken) = (Cell::new(0), RefCell::default());
        let (accounts, held) = (accounts.clone(), RefCell::new(accounts.nothing(Class::OpenSegments)));
        Places(Rc::new(Inner { most: most.max(1), accounts, held, finished, next_turn, taken }))
    }

    /// Whether there is memory for the indexes that are open: half of what the tail cache can spare, and a quarter more for those of
    /// logs that are busy. A core that can spare nothing keeps as many as readers do.
    fn has_memory(&self, now: Instant) -> bool {
        let accounts = &self.0.accounts;
        let (held, least) = (self.0.held.borrow().bytes(), accounts.limit(Class::Indexes));
        let most = accounts.limit(Class::OpenSegments);
        let is_idle = || self.0.taken.borrow().values().next().is_some_and(|taken| now.since(taken.used) >= IDLE);
        held <= (most / 2).max(least) || held <= (most / 4 * 3).max(least) && !is_idle()
    }

    /// How many are taken.
    pub(crate) fn taken(&self) -> usize {
        self.0.taken.borrow().len()
    }

    /// Rings when a drain or a flush has ended.
    pub(in crate::log) fn finished(&self) -> &Bell {
        &self.0.finished
    }

    /// Gives a log, which is being drained, a place, or makes the one that it has the newest. Others that are being
    /// drained are waited for if there is none: each of them has its place already.
    ///
    /// # Errors
    /// Of the flush of a segment that had to be closed: not the fault of one file.
    pub(super) async fn take(&self, io: &Io, log: &SharedLog) -> io::Result<()> {
        assert!(log.borrow().is_draining(), "who takes a place is being drained");
        drop(log.borrow_mut().segments.place.take());
        loop {
            if self.taken() < self.0.most && self.has_memory(io.now()) {
                let place = self.newest(log, io.now());
                log.borrow_mut().segments.place = Some(place);
                return Ok(());
            }
            // Whoever holds a place and is being drained or flushed rings when that is over.
            let seen = self.0.finished.rings();
            match self.oldest() {
                Some(oldest) => {
                    let closed = drain::close(io, &oldest).await;
                    self.0.finished.ring();
                    closed?;
                }
                None => self.0.finished.rung_since(seen).await,
            }
        }
    }

    fn newest(&self, log: &SharedLog, now: Instant) -> Place {
        let turn = self.0.next_turn.get();
        self.0.next_turn.set(turn + 1);
        self.0.taken.borrow_mut().insert(turn, Taken { log: Rc::downgrade(log), used: now });
        let mut place = Place { places: self.0.clone(), turn, index_bytes: 0 };
        place.hold(log.borrow().segments.active.as_ref().map_or(0, |active| active.index_bytes()));
        place
    }

    /// The log written longest ago that can be closed now.
    fn oldest(&self) -> Option<SharedLog> {
        let taken = self.0.taken.borrow();
        taken.values().filter_map(|taken| taken.log.upgrade()).find(|log| log.borrow().may_begin(Activity::Close))
    }
}

#[cfg(test)]
mod tests;
