//! A per-core memory limit on producer state, with expiry and LRU eviction.
//!
//! All partitions of a core share the limit. It covers producers' appended batches, their permission to open a
//! transaction, and their rejected appends. As in Kafka, a producer expires after being idle for
//! `producer.id.expiration.ms`. It is evicted earlier only when memory is full, least recently used first. A linked
//! list in order of last use makes both operations constant time.
//!
//! Invariant: a pinned producer, which must not be evicted, is counted but is not linked into the list.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::accounts::{Accounts, Class, Reservation};
use crate::io::{Instant, Io};
use crate::limits::PRODUCER_BYTES;

/// Tracks the memory and LRU order of a core's producer state. Clones share the state. The default value has no limit
/// and is for a standalone log.
#[derive(Clone, Default)]
pub(crate) struct ProducerMemory(Rc<Inner>);

#[derive(Default)]
struct Inner {
    core: Option<OfCore>,
    order: RefCell<Order>,
    /// The number of producers that must not be evicted.
    pinned: Cell<usize>,
}

struct OfCore {
    io: Io,
    limit: usize,
    held: RefCell<Reservation>,
}

/// A handle to a producer's entry in the LRU list.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place(u32);

/// A holder of per-producer state from which `ProducerMemory` can evict producers.
pub(crate) trait Remembers {
    /// Removes a producer's state and returns its LRU handle and size in bytes. Must not report the removal to
    /// `ProducerMemory`, which is the caller.
    fn forget(&self, producer_id: i64) -> (Place, usize);
}

impl ProducerMemory {
    /// Creates a core's tracker, limited by the `Producers` class of its memory budget.
    pub(crate) fn new(io: Io, accounts: &Accounts) -> ProducerMemory {
        let limit = accounts.limit(Class::Producers);
        let core = OfCore { io, limit, held: RefCell::new(accounts.nothing(Class::Producers)) };
        ProducerMemory(Rc::new(Inner { core: Some(core), ..Inner::default() }))
    }

    /// Registers a producer whose state takes `bytes` in `owner`. A `pinned` producer is not evicted.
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

    /// Marks a producer as most recently used, and changes its size from `before` to `after` bytes.
    pub(crate) fn used(&self, place: Place, pinned: bool, before: usize, after: usize) {
        self.resize(before, after);
        self.take(place);
        self.put(place, pinned);
    }

    /// Unregisters a producer and releases its `bytes`.
    pub(crate) fn leave(&self, place: Place, bytes: usize) {
        self.resize(bytes, 0);
        self.take(place);
        self.0.order.borrow_mut().remove(place);
    }

    /// Evicts least recently used producers while memory use exceeds the limit.
    ///
    /// A follower cannot reject the producers that its leaders have pinned. It keeps a quarter of the limit for
    /// unpinned producers on top of those, because otherwise it could not recognize any retried batch as a duplicate.
    pub(crate) fn keep_to_bound(&self) {
        let Some(core) = &self.0.core else { return };
        if planted!(ProducersWithoutBound) {
            return;
        }
        let (room, pinned) = (core.limit / PRODUCER_BYTES, self.0.pinned.get());
        let least = if pinned > room / 2 { pinned + room / 4 } else { 0 };
        while core.held.borrow().bytes() > core.limit && self.0.order.borrow().len() > least && self.forget_oldest() {}
    }

    /// Removes up to `max_count` producers that have been idle for `expiration`. Returns true if more may be due.
    pub(crate) fn forget_silent(&self, expiration: Duration, most: usize) -> bool {
        let is_due = || {
            let used = self.0.order.borrow().oldest().map(|oldest| oldest.used);
            used.is_some_and(|used| self.now().since(used) >= expiration)
        };
        (0..most).all(|_| is_due() && self.forget_oldest())
    }

    /// Returns true if pinning another producer would exceed the share for pinned producers, which is half of the
    /// limit.
    pub(crate) fn is_full_of_pinned(&self) -> bool {
        self.0.core.as_ref().is_some_and(|core| (self.0.pinned.get() + 1) * PRODUCER_BYTES > core.limit / 2)
    }

    fn forget_oldest(&self) -> bool {
        let oldest = self.0.order.borrow().oldest().map(|oldest| (oldest.of.clone(), oldest.producer_id));
        let Some((of, producer_id)) = oldest else { return false };
        let of = of.and_then(|of| of.upgrade()).expect("a log unregisters its producers when it is dropped");
        let (place, bytes) = of.forget(producer_id);
        self.leave(place, bytes);
        true
    }

    /// Removes a producer from the LRU list or, if it is pinned, from the pinned count.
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
            let bytes = held.bytes().checked_sub(before).expect("released producer memory was reserved earlier") + after;
            held.hold(bytes);
        }
    }

    fn now(&self) -> Instant {
        self.0.core.as_ref().map_or(Instant::default(), |core| core.io.now())
    }
}

/// A doubly linked list in order of last use, stored in a vector.
struct Order {
    entries: Vec<Entry>,
    free: Vec<Place>,
    oldest: Place,
    newest: Place,
}

struct Entry {
    /// The holder of the producer's state; `None` for a free entry.
    of: Option<Weak<dyn Remembers>>,
    producer_id: i64,
    used: Instant,
    older: Place,
    newer: Place,
    is_linked: bool,
}

/// The null link at both ends of the list.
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

    /// Returns the number of registered producers, including pinned ones.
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

    /// Unlinks an entry. Returns false if it was not linked.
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
