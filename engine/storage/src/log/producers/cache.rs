//! A per-core memory limit on producer state, with expiry and LRU eviction.
//!
//! All partitions of a core share the limit. It covers what they remember about each producer: its latest batches, its
//! transaction verification state, and its rejected appends.
//!
//! As in Kafka, a producer expires after being idle for `producer.id.expiration.ms`. It is evicted earlier only when
//! memory is full, least recently used first. A linked list in order of last use makes both operations constant time.
//!
//! Invariant: a producer that must not be evicted, such as one with an open transaction, is *pinned*. It counts towards
//! the limit but is not linked into the list.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::io::{Instant, Io};
use crate::limits::PRODUCER_BYTES;
use crate::memory::{Class, MemoryBudget, Reservation};
use crate::stats::limits::Limit;

/// Producers that a partition already knows may pin this fraction of the memory in addition to the usual half, so that
/// new producers cannot starve them.
const KNOWN_PRODUCER_RESERVE_DIVISOR: usize = 16;

/// Limits the memory that one CPU core uses for producer state, by evicting the least recently used producers. Clones
/// refer to the same tracker.
///
/// `ProducerMemory::default()` has no limit. It is meant for a log that is used on its own.
#[derive(Clone, Default)]
pub(crate) struct ProducerMemory(Rc<Inner>);

#[derive(Default)]
struct Inner {
    core: Option<CoreBudget>,
    order: RefCell<LruList>,
    /// The number of producers whose state must stay in memory, for example because they have an open transaction.
    pinned: Cell<usize>,
}

struct CoreBudget {
    io: Io,
    limit: usize,
    reservation: RefCell<Reservation>,
}

impl CoreBudget {
    /// Returns the number of pinned producers from which new producers cannot open a transaction.
    fn max_pinned(&self) -> usize {
        self.limit / 2 / PRODUCER_BYTES
    }
}

/// A handle to a producer's entry in the LRU list.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LruHandle(u32);

/// A collection of state by producer id. `ProducerMemory` uses this trait to evict producers from it and free their
/// memory.
pub(crate) trait ProducerStore {
    /// Removes a producer's state to free memory. Returns the producer's handle in the LRU list and the number of bytes
    /// freed.
    ///
    /// Implementations must not unregister the producer from `ProducerMemory`. It calls this method and does that
    /// itself.
    fn evict(&self, producer_id: i64) -> (LruHandle, usize);
}

impl ProducerMemory {
    /// Creates the memory tracker for one core's producer state. Its limit is the part of `memory` assigned to
    /// `Producers`.
    pub(crate) fn new(io: Io, memory: &MemoryBudget) -> ProducerMemory {
        let limit = memory.limit(Class::Producers);
        let core = CoreBudget { io, limit, reservation: RefCell::new(memory.empty_reservation(Class::Producers)) };
        ProducerMemory(Rc::new(Inner { core: Some(core), ..Inner::default() }))
    }

    /// Starts tracking the memory of a producer's state, and returns the producer's handle in the LRU list.
    ///
    /// `owner` is the collection that stores the state, and `bytes` is the state's size. If `pinned` is true, the
    /// producer is exempt from eviction.
    pub(crate) fn register<R: ProducerStore + 'static>(
        &self,
        owner: &Rc<R>,
        producer_id: i64,
        pinned: bool,
        bytes: usize,
    ) -> LruHandle {
        let owner: Weak<R> = Rc::downgrade(owner);
        self.resize(0, bytes);
        let handle = self.0.order.borrow_mut().add(owner, producer_id);
        self.attach(handle, pinned);
        handle
    }

    /// Marks a producer as most recently used, and records that its state changed in size from `before` to `after`
    /// bytes. If `pinned` is true, the producer is exempt from eviction.
    pub(crate) fn touch(&self, handle: LruHandle, pinned: bool, before: usize, after: usize) {
        self.resize(before, after);
        self.detach(handle);
        self.attach(handle, pinned);
    }

    /// Unregisters a producer and releases its `bytes`.
    pub(crate) fn unregister(&self, handle: LruHandle, bytes: usize) {
        self.resize(bytes, 0);
        self.detach(handle);
        self.0.order.borrow_mut().remove(handle);
    }

    /// Evicts the state of the least recently used producers until memory use is within the limit.
    ///
    /// Memory use can stay above the limit, for two reasons:
    ///
    /// - Producers with open transactions cannot be evicted. On a follower they can fill the whole limit, because it
    ///   must accept every transaction that it replicates.
    /// - The remaining producers may always keep state worth a quarter of the limit, so that their retries are still
    ///   recognized as duplicates.
    pub(crate) fn evict_to_limit(&self) {
        let Some(core) = &self.0.core else { return };
        if planted!(ProducersWithoutBound) {
            return;
        }
        let (capacity, pinned) = (core.limit / PRODUCER_BYTES, self.0.pinned.get());
        let min_count = if pinned > capacity / 2 { pinned + capacity / 4 } else { 0 };
        while core.reservation.borrow().bytes() > core.limit
            && self.0.order.borrow().len() > min_count
            && self.evict_oldest()
        {
            core.io.stats().limits[Limit::ProducerBytes].count_reached(1);
        }
    }

    /// Removes up to `max_count` producers that have been idle for `expiration`. Returns true if more may be due.
    pub(crate) fn expire_idle(&self, expiration: Duration, max_count: usize) -> bool {
        let is_due = || {
            let last_used = self.0.order.borrow().oldest().map(|oldest| oldest.last_used);
            last_used.is_some_and(|last_used| self.now().since(last_used) >= expiration)
        };
        (0..max_count).all(|_| is_due() && self.evict_oldest())
    }

    /// Returns true if so many producers are pinned in memory that no new producer may open a transaction.
    ///
    /// An open transaction pins its producer's state, which means that it cannot be evicted. Pinned state may use only
    /// half of the memory limit for producer state.
    pub(crate) fn is_pinned_limit_reached(&self) -> bool {
        self.0.core.as_ref().is_some_and(|core| self.0.pinned.get() >= core.max_pinned())
    }

    /// Returns true if a producer may open a transaction, and otherwise counts the rejection. `is_known` means that the
    /// partition already has state for the producer.
    pub(crate) fn admit_transaction(&self, is_known: bool) -> bool {
        let Some(core) = &self.0.core else { return true };
        let reserve = if is_known { core.limit / KNOWN_PRODUCER_RESERVE_DIVISOR / PRODUCER_BYTES } else { 0 };
        let is_admitted = self.0.pinned.get() < core.max_pinned() + reserve;
        if !is_admitted {
            core.io.stats().limits[Limit::OpenTransactions].count_reached(1);
        }
        is_admitted
    }

    /// Publishes the use of the memory and the number of pinned producers.
    pub(crate) fn sample_limits(&self) {
        let Some(core) = &self.0.core else { return };
        let limits = &core.io.stats().limits;
        limits[Limit::ProducerBytes].sample(core.reservation.borrow().bytes(), core.limit);
        limits[Limit::OpenTransactions].sample(self.0.pinned.get(), core.max_pinned());
    }

    fn evict_oldest(&self) -> bool {
        let oldest = self.0.order.borrow().oldest().map(|oldest| (oldest.owner.clone(), oldest.producer_id));
        let Some((owner, producer_id)) = oldest else { return false };
        let owner =
            owner.and_then(|owner| owner.upgrade()).expect("a log unregisters its producers when it is dropped");
        let (handle, bytes) = owner.evict(producer_id);
        self.unregister(handle, bytes);
        true
    }

    /// Takes a producer out of the LRU list. A pinned (non-evictable) producer is not in that list, so the count of
    /// pinned producers is decremented instead.
    fn detach(&self, handle: LruHandle) {
        if !self.0.order.borrow_mut().unlink(handle) {
            self.0.pinned.set(self.0.pinned.get() - 1);
        }
    }

    fn attach(&self, handle: LruHandle, pinned: bool) {
        match pinned {
            true => self.0.pinned.set(self.0.pinned.get() + 1),
            false => self.0.order.borrow_mut().link(handle, self.now()),
        }
    }

    fn resize(&self, before: usize, after: usize) {
        if let Some(core) = self.0.core.as_ref().filter(|_| before != after) {
            let mut reservation = core.reservation.borrow_mut();
            let bytes =
                reservation.bytes().checked_sub(before).expect("released producer memory was reserved earlier") + after;
            reservation.force_resize(bytes);
        }
    }

    fn now(&self) -> Instant {
        self.0.core.as_ref().map_or(Instant::default(), |core| core.io.now())
    }
}

/// A doubly linked list in order of last use, stored in a vector.
struct LruList {
    entries: Vec<Entry>,
    free: Vec<LruHandle>,
    oldest: LruHandle,
    newest: LruHandle,
}

struct Entry {
    /// The collection that stores this producer's state, used to evict it. `None` if this entry of the LRU list is
    /// unused.
    owner: Option<Weak<dyn ProducerStore>>,
    producer_id: i64,
    last_used: Instant,
    older: LruHandle,
    newer: LruHandle,
    is_linked: bool,
}

/// The null link at both ends of the list.
const NIL: LruHandle = LruHandle(u32::MAX);

impl Default for LruList {
    fn default() -> LruList {
        LruList { entries: Vec::new(), free: Vec::new(), oldest: NIL, newest: NIL }
    }
}

impl LruList {
    fn at(&mut self, handle: LruHandle) -> &mut Entry {
        &mut self.entries[handle.0 as usize]
    }

    /// Returns the number of registered producers, including those exempt from eviction.
    fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    fn oldest(&self) -> Option<&Entry> {
        self.entries.get(self.oldest.0 as usize)
    }

    fn add(&mut self, owner: Weak<dyn ProducerStore>, producer_id: i64) -> LruHandle {
        let (older, newer, last_used) = (NIL, NIL, Instant::default());
        let entry = Entry { owner: Some(owner), producer_id, last_used, older, newer, is_linked: false };
        if let Some(handle) = self.free.pop() {
            *self.at(handle) = entry;
            return handle;
        }
        self.entries.push(entry);
        LruHandle(self.entries.len() as u32 - 1)
    }

    fn remove(&mut self, handle: LruHandle) {
        self.at(handle).owner = None;
        self.free.push(handle);
        if self.free.len() == self.entries.len() {
            *self = LruList::default();
        }
    }

    fn link(&mut self, handle: LruHandle, last_used: Instant) {
        let older = std::mem::replace(&mut self.newest, handle);
        match older {
            NIL => self.oldest = handle,
            older => self.at(older).newer = handle,
        }
        let entry = self.at(handle);
        (entry.last_used, entry.older, entry.newer, entry.is_linked) = (last_used, older, NIL, true);
    }

    /// Unlinks an entry. Returns false if it was not linked.
    fn unlink(&mut self, handle: LruHandle) -> bool {
        let entry = self.at(handle);
        let (older, newer, was_linked) = (entry.older, entry.newer, std::mem::take(&mut entry.is_linked));
        if was_linked {
            match older {
                NIL => self.oldest = newer,
                older => self.at(older).newer = newer,
            }
            match newer {
                NIL => self.newest = older,
                newer => self.at(newer).older = older,
            }
        }
        was_linked
    }
}

#[cfg(test)]
mod tests;
