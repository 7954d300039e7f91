//! The partitions that one reader follows, and which of them a fetch must examine.
//!
//! A partition is *marked* from the moment that the reader adds it or its shard reports a change, until a fetch has found
//! nothing left to return. A fetch examines only the marked partitions, so its cost does not depend on the others.
//!
//! Invariant: a partition that is not marked has an observation, and the observation holds a [`super::watch::Watch`].

use std::collections::BTreeMap;

use slab::Slab;

use super::watch::{Marks, Slot};

/// Bytes of memory that a slot keeps after its partition has left.
const VACANT_SLOT_BYTES: usize = 32;

/// One partition of a [`Subscription`].
#[derive(Debug)]
pub struct Entry<K, V, O> {
    /// The partition, as the reader names it.
    pub key: K,
    /// The reader's state for the partition.
    pub value: V,
    /// The result of the last read, until the shard reports a change.
    pub observation: Option<O>,
    position: u64,
    is_marked: bool,
    is_indexed: bool,
}

impl<K, V, O> Entry<K, V, O> {
    /// Returns the partition's place in the order in which partitions fill a response. Lower numbers come first.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns true if a fetch must examine the partition.
    pub fn is_marked(&self) -> bool {
        self.is_marked
    }
}

/// The circumstances in which a subscription's partitions were looked up and authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Routing {
    /// The offset of the metadata image.
    pub image_offset: i64,
    /// The client's connection, as its core and its id there.
    pub connection: (usize, u64),
    /// Increases when a re-authentication changes the groups of the connection's user.
    pub groups_epoch: u32,
    /// A checksum of the client's rack, if the broker chooses replicas by rack.
    pub rack: Option<u32>,
}

/// A reader's partitions with keys `K`, values `V` and observations `O`.
#[derive(Debug)]
pub struct Subscription<K, V, O> {
    entries: Slab<Box<Entry<K, V, O>>>,
    slots: BTreeMap<K, Slot>,
    /// The marked partitions, in the order in which they were marked.
    marked: Vec<Slot>,
    marks: Marks,
    next_position: u64,
    routing: Option<Routing>,
}

impl<K, V, O> Default for Subscription<K, V, O> {
    fn default() -> Self {
        Subscription {
            entries: Slab::new(),
            slots: BTreeMap::new(),
            marked: Vec::new(),
            marks: Marks::default(),
            next_position: 0,
            routing: None,
        }
    }
}

impl<K: Ord + Clone, V, O> Subscription<K, V, O> {
    /// Returns the number of partitions.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if there is no partition.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of slots that have memory.
    pub(crate) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    /// Returns the bytes of memory that the subscription still holds for partitions that have left.
    pub(crate) fn vacant_bytes(&self) -> usize {
        self.capacity().saturating_sub(2 * self.len() + 4) * VACANT_SLOT_BYTES
    }

    /// Returns all partitions, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Slot, &Entry<K, V, O>)> {
        self.entries.iter().map(|(slot, entry)| (slot as Slot, &**entry))
    }

    /// Returns the marks that the shards set.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Returns the marked partitions. The list only grows until [`Subscription::retain_marked`] or a removal.
    pub fn marked(&self) -> &[Slot] {
        &self.marked
    }

    pub(crate) fn slot_of(&self, key: &K) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    /// Like [`Subscription::slot_of`], but tries `guess` first.
    pub(crate) fn slot_near(&self, key: &K, guess: Slot) -> Option<Slot> {
        let is_right = self.entries.get(guess as usize).is_some_and(|entry| entry.is_indexed && entry.key == *key);
        if is_right { Some(guess) } else { self.slot_of(key) }
    }

    /// Returns the partitions that cannot be looked up. A key that has been inserted twice finds only its first entry.
    pub(crate) fn unindexed(&self) -> Vec<Slot> {
        self.iter().filter(|(_, entry)| !entry.is_indexed).map(|(slot, _)| slot).collect()
    }

    /// Adds a marked partition at the end of the order.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Slot {
        let slot = self.insert_unindexed(key.clone(), value);
        self[slot].is_indexed = *self.slots.entry(key).or_insert(slot) == slot;
        slot
    }

    /// Like [`Subscription::insert`], but the partition cannot be looked up. Its key is never compared.
    pub(crate) fn insert_unindexed(&mut self, key: K, value: V) -> Slot {
        let entry = Entry { key, value, observation: None, position: 0, is_marked: false, is_indexed: false };
        let slot = self.entries.insert(Box::new(entry)) as Slot;
        self.move_to_end(slot);
        self.mark(slot);
        slot
    }

    /// Removes the partitions in `slots`, which may repeat.
    pub(crate) fn remove(&mut self, slots: &[Slot]) {
        if slots.is_empty() {
            return;
        }
        for slot in slots {
            if let Some(entry) = self.entries.try_remove(*slot as usize)
                && entry.is_indexed
            {
                self.slots.remove(&entry.key);
            }
        }
        self.marked.retain(|slot| self.entries.contains(*slot as usize));
    }

    /// Returns a position that is above all present ones, and at most every later one.
    pub(crate) fn next_position(&self) -> u64 {
        self.next_position
    }

    /// Lets all other partitions go before this one, so that none starves under a byte limit.
    pub fn move_to_end(&mut self, slot: Slot) {
        self[slot].position = self.next_position;
        self.next_position += 1;
    }

    /// Makes the next fetch examine the partition. Keeps its observation.
    pub(crate) fn mark(&mut self, slot: Slot) {
        if !std::mem::replace(&mut self[slot].is_marked, true) {
            self.marked.push(slot);
        }
    }

    /// Marks every partition, and keeps the observations.
    pub fn mark_all(&mut self) {
        for (slot, entry) in &mut self.entries {
            if !std::mem::replace(&mut entry.is_marked, true) {
                self.marked.push(slot as Slot);
            }
        }
    }

    /// Marks every partition, and drops the observations.
    pub fn invalidate_all(&mut self) {
        self.entries.iter_mut().for_each(|(_, entry)| entry.observation = None);
        self.mark_all();
    }

    /// Records the circumstances of a fetch. Returns true if they differ from those of the previous fetch.
    pub fn set_routing(&mut self, routing: Routing) -> bool {
        self.routing.replace(routing) != Some(routing)
    }

    /// Marks the partitions that the shards have reported, and drops their observations. No read may be in flight, because
    /// its result could be older than a report.
    pub fn receive_marks(&mut self) {
        self.marks.drain(|slot| {
            // The partition may have left. If its slot has been reused, the mark costs one needless read.
            let Some(entry) = self.entries.get_mut(slot as usize) else { return };
            entry.observation = None;
            if !std::mem::replace(&mut entry.is_marked, true) {
                self.marked.push(slot);
            }
        });
    }

    /// Unmarks the partitions that have an observation and for which `keep` returns false.
    pub fn retain_marked(&mut self, mut keep: impl FnMut(&Entry<K, V, O>) -> bool) {
        self.marked.retain(|slot| {
            let entry = &mut self.entries[*slot as usize];
            entry.is_marked = entry.observation.is_none() || keep(entry);
            entry.is_marked
        });
    }
}

impl<K, V, O> std::ops::Index<Slot> for Subscription<K, V, O> {
    type Output = Entry<K, V, O>;

    fn index(&self, slot: Slot) -> &Entry<K, V, O> {
        &self.entries[slot as usize]
    }
}

impl<K, V, O> std::ops::IndexMut<Slot> for Subscription<K, V, O> {
    fn index_mut(&mut self, slot: Slot) -> &mut Entry<K, V, O> {
        &mut self.entries[slot as usize]
    }
}
