//! Limits the active segments that a core keeps open, by file descriptors and by memory for their indexes.
//!
//! A log needs a *slot* to open its active segment, and keeps the slot between drains. When none is free, the least
//! recently written log that is not being drained or flushed loses its slot. Its segment is closed, and its next drain
//! reopens it.
//!
//! Invariant: a segment is flushed before it is closed. A checkpoint flushes only open segments, and the kernel reports
//! write errors only to descriptors that are open at the time.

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

/// One core's LRU pool of slots for open active segments. Clones refer to the same pool.
#[derive(Clone)]
pub(crate) struct Places(Rc<Inner>);

struct Inner {
    most: usize,
    accounts: Accounts,
    /// The memory reserved for the indexes of the open segments.
    held: RefCell<Reservation>,
    /// Notified when a drain or flush ends.
    finished: Bell,
    next_turn: Cell<u64>,
    /// The occupied slots, least recently written first.
    taken: RefCell<BTreeMap<u64, Taken>>,
}

/// The log that occupies a slot, and when it was last written.
struct Taken {
    log: Weak<RefCell<Log>>,
    used: Instant,
}

/// A segment written more recently than this would soon be reopened, so it is closed only under higher memory pressure.
const IDLE: Duration = Duration::from_secs(10);

/// A log's permit to keep its active segment open. Dropping it frees the slot.
pub(crate) struct Place {
    places: Rc<Inner>,
    turn: u64,
    index_bytes: usize,
}

impl Place {
    /// Sets the memory charged for this segment's index to `index_bytes`.
    pub(super) fn hold(&mut self, index_bytes: usize) {
        let mut held = self.places.held.borrow_mut();
        let others = held.bytes().checked_sub(self.index_bytes).expect("a slot's index bytes are included in the pool's reservation");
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
    /// Creates a pool of `max_slots` slots, at least one. `finished` is notified whenever a log's drain or flush ends.
    pub(crate) fn new(most: usize, accounts: &Accounts, finished: Bell) -> Places {
        let (next_turn, taken) = (Cell::new(0), RefCell::default());
        let (accounts, held) = (accounts.clone(), RefCell::new(accounts.nothing(Class::OpenSegments)));
        Places(Rc::new(Inner { most: most.max(1), accounts, held, finished, next_turn, taken }))
    }

    /// Returns true if the open indexes are within their memory limit: half of what the tail cache can spare, or three
    /// quarters if no open log is idle. The limit is never below that for readers' indexes.
    fn has_memory(&self, now: Instant) -> bool {
        let accounts = &self.0.accounts;
        let (held, least) = (self.0.held.borrow().bytes(), accounts.limit(Class::Indexes));
        let most = accounts.limit(Class::OpenSegments);
        let is_idle = || self.0.taken.borrow().values().next().is_some_and(|taken| now.since(taken.used) >= IDLE);
        held <= (most / 2).max(least) || held <= (most / 4 * 3).max(least) && !is_idle()
    }

    /// Returns the number of occupied slots.
    pub(crate) fn taken(&self) -> usize {
        self.0.taken.borrow().len()
    }

    /// Returns the notification that fires when a drain or flush ends.
    pub(in crate::log) fn finished(&self) -> &Bell {
        &self.0.finished
    }

    /// Acquires a slot for `log`, or marks its slot as most recently used. The caller must hold the log's drain lock.
    ///
    /// If no slot is free, closes another log's segment. If all those logs are draining, waits for one of them; this
    /// cannot deadlock, because each already has its slot.
    ///
    /// # Errors
    /// If flushing an evicted segment fails. Such an error is not confined to one file.
    pub(super) async fn take(&self, io: &Io, log: &SharedLog) -> io::Result<()> {
        assert!(log.borrow().is_draining(), "a log must hold its drain lock to acquire an open-file slot");
        drop(log.borrow_mut().segments.place.take());
        loop {
            if self.taken() < self.0.most && self.has_memory(io.now()) {
                let place = self.newest(log, io.now());
                log.borrow_mut().segments.place = Some(place);
                return Ok(());
            }
            // A slot holder that is draining or flushing notifies when it finishes.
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

    /// Returns the least recently written log whose segment can be closed now.
    fn oldest(&self) -> Option<SharedLog> {
        let taken = self.0.taken.borrow();
        taken.values().filter_map(|taken| taken.log.upgrade()).find(|log| log.borrow().may_begin(Activity::Close))
    }
}

#[cfg(test)]
mod tests;
