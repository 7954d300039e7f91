//! A per-core memory limit on producer state, with expiry and LRU eviction.
//!
//! All partitions of a core share the limit. It covers what they remember about each producer: its latest batches, its
//! transaction verification state, and its rejected appends.
//!
//! As in Kafka, a producer expires after being idle for `producer.id.expiration.ms`. It is evicted earlier only when
//! memory is full, least recently used first. A linked list in order of last use makes both operations constant time.
//!
//! A producer may repeat a batch during the *retry window*, `producer.id.expiration.min.ms`. A leader therefore
//! *protects* each producer for that long after its last batch. Protected producers have their own list, and are never
//! evicted. As that list fills, new producers are refused, first in the partitions that have the most. A follower
//! cannot refuse a producer, so it may have to evict one within its window. [`ProducerStore::evict`] reports that, and
//! the partition then does not guess.
//!
//! Invariant: a producer that must not be evicted, such as one with an open transaction, is *pinned*. It counts towards
//! the limit but is not linked into the list.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine_runtime::io::{Instant, Io};
use engine_runtime::limits::PRODUCER_BYTES;
use engine_runtime::memory::heap::{map_bytes, release_if_empty};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};
use engine_runtime::stats::limits::Limit;

use crate::log::PartitionId;

/// Producers that a partition already knows may pin this fraction of the memory in addition to the usual half, so that
/// new producers cannot starve them.
const KNOWN_PRODUCER_RESERVE_DIVISOR: usize = 16;

/// This fraction of the capacity always remains for entries that are neither pinned nor protected.
const MIN_EVICTABLE_DIVISOR: usize = 32;

/// This fraction of the capacity for protected producers is reserved for partitions with few of them.
const SMALL_PARTITION_RESERVE_DIVISOR: usize = 16;

/// A partition with this many protected producers cannot use that reserve.
const MAX_SMALL_PARTITION_PRODUCERS: usize = 32;

/// A partition may have this many protected producers for each one that still fits outside the reserve.
const FREE_CAPACITY_FACTOR: usize = 16;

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
    /// The number of protected producers, including those that are also pinned.
    protected: Cell<usize>,
    /// The partitions that have protected producers, each with their number.
    by_partition: RefCell<BTreeMap<PartitionKey, (u32, PartitionId)>>,
    last_partition_key: Cell<PartitionKey>,
    retry_window: Duration,
}

struct CoreBudget {
    io: Io,
    memory: MemoryBudget,
    limit: usize,
    reservation: RefCell<Reservation>,
}

impl CoreBudget {
    /// Returns the number of pinned producers from which new producers cannot open a transaction.
    fn max_pinned(&self) -> usize {
        self.limit / 2 / PRODUCER_BYTES
    }

    /// Returns the number of protected producers from which all new producers are refused. So many fit into the limit
    /// even if each has a second copy of its state.
    fn max_protected(&self) -> usize {
        self.max_pinned() + self.limit / KNOWN_PRODUCER_RESERVE_DIVISOR / PRODUCER_BYTES
    }

    /// Returns the number of protected producers from which only partitions with few of them admit new ones.
    fn shared_capacity(&self) -> usize {
        self.max_protected() - self.max_protected() / SMALL_PARTITION_RESERVE_DIVISOR
    }

    /// Returns the number of protected producers from which a partition refuses new ones, if the core has `total`.
    ///
    /// The threshold falls with the free capacity, like the dynamic buffer threshold of a network switch. A single
    /// partition stops at 16/17 of the shared capacity, and several partitions stop at equal counts. Partitions that
    /// fill one after another would soon leave nothing, so each gets only a few producers from the reserve.
    fn partition_threshold(&self, total: usize) -> usize {
        let reserve = self.max_protected() - self.shared_capacity();
        let free_reserve = self.max_protected().saturating_sub(total).min(reserve);
        let of_reserve = (MAX_SMALL_PARTITION_PRODUCERS * free_reserve).div_ceil(reserve.max(1));
        of_reserve.max(FREE_CAPACITY_FACTOR * self.shared_capacity().saturating_sub(total))
    }
}

/// Identifies a partition among those of one core. A [`PartitionId`] would make each entry of the LRU list larger.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionKey(u32);

/// A handle to a producer's entry in the LRU list.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LruHandle(u32);

/// A collection of state by producer id. `ProducerMemory` uses this trait to evict producers from it and free their
/// memory.
pub(crate) trait ProducerStore {
    /// Removes a producer's state to free memory. Returns the producer's handle in the LRU list and the number of bytes
    /// freed. `retries_until` is the end of the producer's retry window, if that has not passed.
    ///
    /// Implementations must not unregister the producer from `ProducerMemory`. It calls this method and does that
    /// itself.
    fn evict(&self, producer_id: i64, retries_until: Option<Instant>) -> (LruHandle, usize);
}

impl ProducerMemory {
    /// Creates the memory tracker for one core's producer state. Its limit is the part of `memory` assigned to
    /// `Producers`.
    pub(crate) fn new(io: Io, memory: &MemoryBudget, retry_window: Duration) -> ProducerMemory {
        let limit = memory.limit(Class::Producers);
        let reservation = RefCell::new(memory.empty_reservation(Class::Producers));
        let core = CoreBudget { io, memory: memory.clone(), limit, reservation };
        ProducerMemory(Rc::new(Inner { core: Some(core), retry_window, ..Inner::default() }))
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

    /// Makes a producer the next one to be evicted, unless it is pinned.
    pub(super) fn mark_least_recently_used(&self, handle: LruHandle) {
        self.0.order.borrow_mut().make_oldest(handle);
    }

    /// Unregisters a producer and releases its `bytes`.
    pub(crate) fn unregister(&self, handle: LruHandle, bytes: usize) {
        self.resize(bytes, 0);
        self.detach(handle);
        let mut order = self.0.order.borrow_mut();
        self.unprotect(&mut order, handle);
        order.remove(handle);
    }

    pub(super) fn new_partition_key(&self) -> PartitionKey {
        self.0.last_partition_key.update(|key| PartitionKey(key.0.wrapping_add(1)));
        self.0.last_partition_key.get()
    }

    /// Returns true if the leader of `partition` may protect one more producer, and otherwise counts the rejection.
    pub(super) fn admit_producer(&self, partition: PartitionKey) -> bool {
        let Some(core) = &self.0.core else { return true };
        if planted!(ProducersWithoutBound) {
            return true;
        }
        self.end_protection(self.now());
        let count = self.0.by_partition.borrow().get(&partition).map_or(0, |(count, _)| *count as usize);
        let is_admitted = count < core.partition_threshold(self.0.protected.get()) && core.memory.admits_state();
        if !is_admitted {
            core.io.stats().limits[Limit::ProducerBytes].count_reached(1);
        }
        is_admitted
    }

    /// Keeps a producer that was just used from eviction until it has been idle for the retry window. Does nothing if
    /// too many producers are protected.
    pub(super) fn protect(&self, handle: LruHandle, partition: PartitionKey, id: PartitionId) {
        let mut order = self.0.order.borrow_mut();
        let has_capacity = self.0.core.as_ref().is_some_and(|core| self.0.protected.get() < core.max_protected());
        if has_capacity && !order.at(handle).is_protected {
            order.set_protected(handle, true);
            order.at(handle).partition = partition;
            self.0.protected.update(|count| count + 1);
            let mut counts = self.0.by_partition.borrow_mut();
            let before = map_bytes(&counts);
            counts.entry(partition).or_insert((0, id)).0 += 1;
            self.resize(before, map_bytes(&counts));
        }
    }

    fn unprotect(&self, order: &mut LruList, handle: LruHandle) {
        let Entry { is_protected: true, partition, .. } = *order.at(handle) else { return };
        order.set_protected(handle, false);
        self.0.protected.update(|count| count - 1);
        let mut counts = self.0.by_partition.borrow_mut();
        let (count, _) = counts.get_mut(&partition).expect("a protected producer is counted in its partition");
        *count -= 1;
        if *count == 0 {
            let before = map_bytes(&counts);
            counts.remove(&partition);
            release_if_empty(&mut counts);
            self.resize(before, map_bytes(&counts));
        }
    }

    /// Makes the producers evictable whose retry window has passed.
    fn end_protection(&self, now: Instant) {
        let mut order = self.0.order.borrow_mut();
        while order.oldest(true).is_some_and(|oldest| now.since(oldest.last_used) >= self.0.retry_window) {
            let handle = order.protected.oldest;
            self.unprotect(&mut order, handle);
        }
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
            && self.0.order.borrow().evictable.len > capacity / MIN_EVICTABLE_DIVISOR
        {
            self.evict_oldest(false, self.0.retry_window);
        }
    }

    /// Removes up to `max_count` producers that have been idle for `expiration`. Returns true if more may be due.
    pub(crate) fn expire_idle(&self, expiration: Duration, max_count: usize) -> bool {
        let now = self.now();
        let is_due = |is_protected: &bool| {
            self.0.order.borrow().oldest(*is_protected).is_some_and(|oldest| now.since(oldest.last_used) >= expiration)
        };
        for _ in 0..max_count {
            let Some(is_protected) = [false, true].into_iter().find(is_due) else { return false };
            self.evict_oldest(is_protected, Duration::ZERO);
        }
        true
    }

    /// Returns true if so many producers are pinned in memory that new producers may be refused.
    ///
    /// An open transaction pins its producer's state, which means that it cannot be evicted. Pinned state may use only
    /// half of the memory limit for producer state. A pinned producer also stays protected, so a single partition
    /// reaches its threshold a little earlier.
    pub(crate) fn is_pinned_limit_reached(&self) -> bool {
        let pinned = self.0.pinned.get();
        self.0.core.as_ref().is_some_and(|core| pinned >= core.max_pinned().min(core.partition_threshold(pinned)))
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

    /// Publishes the memory of the protected producers, and the number of pinned producers. From half of the capacity
    /// on, it also publishes the name of the partition with the most protected producers.
    pub(crate) fn sample_limits(&self, name_of: impl FnOnce(PartitionId) -> Rc<str>) {
        let Some(core) = &self.0.core else { return };
        let limits = &core.io.stats().limits;
        self.end_protection(self.now());
        let total = self.0.protected.get();
        let largest = || self.0.by_partition.borrow().values().max().copied();
        let name = (total >= core.shared_capacity() / 2).then(largest).flatten().map(|(_, id)| name_of(id));
        let sample = (total * PRODUCER_BYTES, name.as_deref().unwrap_or_default());
        limits[Limit::ProducerBytes].sample_largest(Some(sample), core.shared_capacity() * PRODUCER_BYTES);
        limits[Limit::OpenTransactions].sample(self.0.pinned.get(), core.max_pinned());
    }

    /// Evicts the oldest producer of a list that is not empty.
    fn evict_oldest(&self, is_protected: bool, retry_window: Duration) {
        let order = self.0.order.borrow();
        let oldest = order.oldest(is_protected).expect("the list has a producer to evict");
        let owner = oldest.owner.as_ref().and_then(Weak::upgrade);
        let owner = owner.expect("a log unregisters its producers when it is dropped");
        let retries_until = Some(oldest.last_used + retry_window).filter(|until| self.now() < *until);
        let (handle, bytes) = owner.evict(oldest.producer_id, retries_until);
        drop(order);
        self.unregister(handle, bytes);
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
            false => {
                let now = self.now();
                self.end_protection(now);
                self.0.order.borrow_mut().link(handle, now);
            }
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

    /// Counts a batch that was refused because its producer may have been evicted.
    pub(super) fn count_refusal(&self) {
        self.0.core.iter().for_each(|core| core.io.stats().limits[Limit::ProducerBytes].count_reached(1));
    }

    pub(in crate::log) fn retry_window(&self) -> Duration {
        self.0.retry_window
    }

    /// Returns true if a batch that was received at `received_s`, in seconds since the Unix epoch, is older than the
    /// retry window.
    pub(super) fn is_past_retry_window(&self, received_s: u32) -> bool {
        let end_ms = (i64::from(received_s) + 1) * 1000 + self.0.retry_window.as_millis() as i64;
        self.0.core.as_ref().is_some_and(|core| end_ms <= core.io.wall_clock_ms())
    }

    pub(crate) fn now(&self) -> Instant {
        self.0.core.as_ref().map_or(Instant::default(), |core| core.io.now())
    }
}

/// Two doubly linked lists in order of last use, stored in one vector. An entry whose protection ends becomes the newest
/// evictable one, so that list is ordered only to within the retry window.
#[derive(Default)]
struct LruList {
    entries: Vec<Entry>,
    free: Vec<LruHandle>,
    evictable: ListEnds,
    protected: ListEnds,
}

struct ListEnds {
    oldest: LruHandle,
    newest: LruHandle,
    len: usize,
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
    is_protected: bool,
    /// The partition in which the producer counts while it is protected.
    partition: PartitionKey,
}

/// The null link at both ends of the list.
const NIL: LruHandle = LruHandle(u32::MAX);

impl Default for ListEnds {
    fn default() -> ListEnds {
        ListEnds { oldest: NIL, newest: NIL, len: 0 }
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

    fn oldest(&self, is_protected: bool) -> Option<&Entry> {
        let list = if is_protected { &self.protected } else { &self.evictable };
        self.entries.get(list.oldest.0 as usize)
    }

    fn list_of(&mut self, handle: LruHandle) -> &mut ListEnds {
        if self.at(handle).is_protected { &mut self.protected } else { &mut self.evictable }
    }

    fn set_protected(&mut self, handle: LruHandle, is_protected: bool) {
        let was_linked = self.unlink(handle);
        self.at(handle).is_protected = is_protected;
        if was_linked {
            let last_used = self.at(handle).last_used;
            self.link(handle, last_used);
        }
    }

    fn add(&mut self, owner: Weak<dyn ProducerStore>, producer_id: i64) -> LruHandle {
        let entry = Entry {
            owner: Some(owner),
            producer_id,
            last_used: Instant::default(),
            older: NIL,
            newer: NIL,
            is_linked: false,
            is_protected: false,
            partition: PartitionKey::default(),
        };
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
        self.list_of(handle).len += 1;
        let older = std::mem::replace(&mut self.list_of(handle).newest, handle);
        match older {
            NIL => self.list_of(handle).oldest = handle,
            older => self.at(older).newer = handle,
        }
        let entry = self.at(handle);
        (entry.last_used, entry.older, entry.newer, entry.is_linked) = (last_used, older, NIL, true);
    }

    fn make_oldest(&mut self, handle: LruHandle) {
        if !self.unlink(handle) {
            return;
        }
        self.list_of(handle).len += 1;
        let newer = std::mem::replace(&mut self.list_of(handle).oldest, handle);
        match newer {
            NIL => self.list_of(handle).newest = handle,
            newer => self.at(newer).older = handle,
        }
        let entry = self.at(handle);
        entry.older = NIL;
        entry.newer = newer;
        entry.is_linked = true;
    }

    /// Unlinks an entry. Returns false if it was not linked.
    fn unlink(&mut self, handle: LruHandle) -> bool {
        let entry = self.at(handle);
        let (older, newer, was_linked) = (entry.older, entry.newer, std::mem::take(&mut entry.is_linked));
        if was_linked {
            self.list_of(handle).len -= 1;
            match older {
                NIL => self.list_of(handle).oldest = newer,
                older => self.at(older).newer = newer,
            }
            match newer {
                NIL => self.list_of(handle).newest = older,
                newer => self.at(newer).older = older,
            }
        }
        was_linked
    }
}

#[cfg(test)]
mod tests;
