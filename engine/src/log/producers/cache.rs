//! Which producers a core remembers: those that were used last, as many as there is memory for.
//!
//! All partitions of a core share it, for all that they remember of producers: what they have appended, that they may open
//! a transaction, that they were refused. Kafka forgets a producer that was silent for `producer.id.expiration.ms`; so does
//! this, and before that time only when the memory is spent: then who was silent longest goes first. It is a list in the
//! order of the last use, so that neither takes a search. Invariant: a producer that must not be forgotten is not in
//! the list, only counted.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::accounts::{Accounts, Class, Reservation};
use crate::io::{Instant, Io};
use crate::limits::PRODUCER_BYTES;

/// What a core remembers of producers. Clones share it; the default is of a log by itself, and without bounds.
#[derive(Clone, Default)]
pub(crate) struct ProducerMemory(Rc<Inner>);

#[derive(Default)]
struct Inner {
    core: Option<OfCore>,
    order: RefCell<Order>,
    /// Producers that must not be forgotten.
    pinned: Cell<usize>,
}

struct OfCore {
    io: Io,
    limit: usize,
    held: RefCell<Reservation>,
}

/// Where a producer stands in the order.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place(u32);

/// What remembers producers, each at a place.
pub(crate) trait Remembers {
    /// Forgets a producer; gives its place and the bytes that it took. It is not told to the memory, which asks.
    fn forget(&self, producer_id: i64) -> (Place, usize);
}

impl ProducerMemory {
    /// That of a core, which takes it from its account for producers.
    pub(crate) fn new(io: Io, accounts: &Accounts) -> ProducerMemory {
        let limit = accounts.limit(Class::Producers);
        let core = OfCore { io, limit, held: RefCell::new(accounts.nothing(Class::Producers)) };
        ProducerMemory(Rc::new(Inner { core: Some(core), ..Inner::default() }))
    }

    /// A producer is known from now on, that takes so many bytes.
    pub(crate) fn enter<R: Remembers + 'static>(
        &self,
        of: &Rc<R>,
        producer_id: i64,
        pinned: bool,
        bytes: usize,
    ) -> Place {
        let of: Weak<R> = Rc::downgrade(of);
        self.resize(0, bytes);
        let place = self.0.order.borrow_mut().add(of, producer_id);
        self.put(place, pinned);
        place
    }

    /// A producer has been used, and takes `after` bytes instead of `before`.
    pub(crate) fn used(&self, place: Place, pinned: bool, before: usize, after: usize) {
        self.resize(before, after);
        self.take(place);
        self.put(place, pinned);
    }

    /// A producer that took so many bytes is forgotten.
    pub(crate) fn leave(&self, place: Place, bytes: usize) {
        self.resize(bytes, 0);
        self.take(place);
        self.0.order.borrow_mut().remove(place);
    }

    /// Forgets who was used least recently, as long as there are too many. A follower cannot refuse what its leaders have
    /// pinned, and keeps a quarter of the memory for others beside that: else it would take each repeated batch for a new one.
    pub(crate) fn keep_to_bound(&self) {
        let Some(core) = &self.0.core else { return };
        if planted!(ProducersWithoutBound) {
            return;
        }
        let (room, pinned) = (core.limit / PRODUCER_BYTES, self.0.pinned.get());
        let least = if pinned > room / 2 { pinned + room / 4 } else { 0 };
        while core.held.borrow().bytes() > core.limit && self.0.order.borrow().len() > least && self.forget_oldest() {}
    }

    /// Forgets at most `most` of those that were silent for `expiration`; whether there may be more of them.
    pub(crate) fn forget_silent(&self, expiration: Duration, most: usize) -> bool {
        let is_due = || {
            let used = self.0.order.borrow().oldest().map(|oldest| oldest.used);
            used.is_some_and(|used| self.now().since(used) >= expiration)
        };
        (0..most).all(|_| is_due() && self.forget_oldest())
    }

    /// Whether one more producer that must not be forgotten would be too many: half of the memory is for such.
    pub(crate) fn is_full_of_pinned(&self) -> bool {
        self.0.core.as_ref().is_some_and(|core| (self.0.pinned.get() + 1) * PRODUCER_BYTES > core.limit / 2)
    }

    fn forget_oldest(&self) -> bool {
        let oldest = self.0.order.borrow().oldest().map(|oldest| (oldest.of.clone(), oldest.producer_id));
        let Some((of, producer_id)) = oldest else { return false };
        let of = of.and_then(|of| of.upgrade()).expect("a log takes its producers along");
        let (place, bytes) = of.forget(producer_id);
        self.leave(place, bytes);
        true
    }

    /// Takes a producer from where it stands.
    fn take(&self, place: Place) {
        if !self.0.order.borrow_mut().unlink(place) {
            self.0.pinned.set(self.0.pinned.get() - 1);
        }
    }

    fn put(&self, place: Place, pinned: bool) {
        match pinned {
            true => self.0.pinned.set(self.0.pinned.get() + 1),
            false => self.0.order.borrow_mut().link(place, self.now()),
        }
    }

    fn resize(&self, before: usize, after: usize) {
        if let Some(core) = self.0.core.as_ref().filter(|_| before != after) {
            let mut held = core.held.borrow_mut();
            let bytes = held.bytes().checked_sub(before).expect("what is given back was taken") + after;
            held.hold(bytes);
        }
    }

    fn now(&self) -> Instant {
        self.0.core.as_ref().map_or(Instant::default(), |core| core.io.now())
    }
}

/// A list in the order of the last use, by places in a vector.
struct Order {
    entries: Vec<Entry>,
    free: Vec<Place>,
    oldest: Place,
    newest: Place,
}

struct Entry {
    /// Who remembers it; nobody at a free place.
    of: Option<Weak<dyn Remembers>>,
    producer_id: i64,
    used: Instant,
    older: Place,
    newer: Place,
    is_linked: bool,
}

/// Before the oldest and after the newest.
const NOWHERE: Place = Place(u32::MAX);

impl Default for Order {
    fn default() -> Order {
        Order { entries: Vec::new(), free: Vec::new(), oldest: NOWHERE, newest: NOWHERE }
    }
}

impl Order {
    fn at(&mut self, place: Place) -> &mut Entry {
        &mut self.entries[place.0 as usize]
    }

    /// Pinned ones too.
    fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    fn oldest(&self) -> Option<&Entry> {
        self.entries.get(self.oldest.0 as usize)
    }

    fn add(&mut self, of: Weak<dyn Remembers>, producer_id: i64) -> Place {
        let (older, newer, used) = (NOWHERE, NOWHERE, Instant::default());
        let entry = Entry { of: Some(of), producer_id, used, older, newer, is_linked: false };
        if let Some(place) = self.free.pop() {
            *self.at(place) = entry;
            return place;
        }
        self.entries.push(entry);
        Place(self.entries.len() as u32 - 1)
    }

    fn remove(&mut self, place: Place) {
        self.at(place).of = None;
        self.free.push(place);
        if self.free.len() == self.entries.len() {
            *self = Order::default();
        }
    }

    fn link(&mut self, place: Place, used: Instant) {
        let older = std::mem::replace(&mut self.newest, place);
        match older {
            NOWHERE => self.oldest = place,
            older => self.at(older).newer = place,
        }
        let entry = self.at(place);
        (entry.used, entry.older, entry.newer, entry.is_linked) = (used, older, NOWHERE, true);
    }

    /// Whether it was in the list.
    fn unlink(&mut self, place: Place) -> bool {
        let entry = self.at(place);
        let (older, newer, was_linked) = (entry.older, entry.newer, std::mem::take(&mut entry.is_linked));
        if was_linked {
            match older {
                NOWHERE => self.oldest = newer,
                older => self.at(older).newer = newer,
            }
            match newer {
                NOWHERE => self.newest = older,
                newer => self.at(newer).older = older,
            }
        }
        was_linked
    }
}

#[cfg(test)]
mod tests;
