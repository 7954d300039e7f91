//! The compaction offset map: the latest offset of each key, in bounded memory.
//!
//! A key is represented by its 128-bit SipHash under a random per-pass secret, so clients cannot craft collisions
//! (Kafka uses MD5). An entry takes 24 bytes. The table doubles when it is 3/4 full. If it cannot grow, it is filled to
//! 7/8, because longer probes cost less than another pass.

use std::hash::Hasher;

use engine_runtime::io::Io;
use engine_runtime::memory::Reservation;
use siphasher::sip128::{Hasher128, SipHasher13};

/// Minimum initial capacity, in entries, of the hash table that maps record keys to offsets for compaction.
const MIN_SLOTS: usize = 1024;
/// The number of slots that each insert moves from the old hash table to the new one during a resize.
///
/// Spreading the work keeps any one insert from blocking the thread. At this rate, the move finishes long before the
/// next resize.
const REHASH_STEP_SLOTS: usize = 8;

/// One slot of the hash table that maps record keys to offsets. The first two elements hold the key's 128-bit hash. The
/// third holds the offset plus one, so that only a free slot is all zeros.
///
/// It is a plain array so that the table can be allocated as zeroed pages, which take no memory until first used.
type Entry = [u64; 3];

/// An open-addressing hash table with linear probing.
#[derive(Default)]
struct Table(Vec<Entry>);

impl Table {
    /// Returns the index of the slot that holds `key`, or of the free slot where it belongs. The table must have a free
    /// slot.
    fn slot(&self, key: [u64; 2]) -> usize {
        let mut at = ((u128::from(key[0]) * self.0.len() as u128) >> 64) as usize;
        while self.0[at][2] > 0 && self.0[at][..2] != key {
            at = if at + 1 == self.0.len() { 0 } else { at + 1 };
        }
        at
    }

    fn offset(&self, key: [u64; 2]) -> Option<i64> {
        let entry = if self.0.is_empty() { 0 } else { self.0[self.slot(key)][2] };
        entry.checked_sub(1).map(|offset| offset as i64)
    }

    fn bytes(&self) -> usize {
        self.0.len() * size_of::<Entry>()
    }
}

/// Maps each record key to its latest offset, within a memory limit.
pub(super) struct OffsetMap {
    secret: [u64; 2],
    table: Table,
    /// The old hash table, whose entries move to the new one a few at a time during a resize. The `moved` field counts
    /// the slots already moved.
    old_table: Table,
    moved: usize,
    used: usize,
    /// The memory reserved for the hash table, and for the previous table while a resize is in progress.
    reservation: Reservation,
    max_bytes: usize,
}

impl OffsetMap {
    /// Creates an empty map that may grow to `max_bytes`, as far as the memory budget allows.
    pub(super) fn new(io: &Io, reservation: Reservation, max_bytes: usize) -> OffsetMap {
        let secret = [io.random_u64(), io.random_u64()];
        let (table, old_table) = (Table::default(), Table::default());
        let max_bytes = max_bytes.max(MIN_SLOTS * size_of::<Entry>());
        OffsetMap { secret, table, old_table, moved: 0, used: 0, reservation, max_bytes }
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        let mut hasher = SipHasher13::new_with_keys(self.secret[0], self.secret[1]);
        hasher.write(key);
        let hash = hasher.finish128();
        [hash.h1, hash.h2]
    }

    /// Records `offset` as the latest offset of `key`. Returns false if the key is new and the map is full.
    pub(super) fn put(&mut self, key: &[u8], offset: i64) -> bool {
        let key = self.hash(key);
        let is_known = self.find(key).is_some();
        if !is_known && !self.ensure_capacity() {
            return false;
        }
        self.used += usize::from(!is_known);
        let at = self.table.slot(key);
        self.table.0[at] = [key[0], key[1], offset as u64 + 1];
        self.rehash_step();
        true
    }

    /// Returns the latest offset of `key`, or `None` if the key is not in the map.
    pub(super) fn latest(&self, key: &[u8]) -> Option<i64> {
        self.find(self.hash(key))
    }

    fn find(&self, key: [u64; 2]) -> Option<i64> {
        // If a key is in both tables, the new table has the later offset.
        self.table.offset(key).or_else(|| self.old_table.offset(key))
    }

    fn rehash_step(&mut self) {
        if self.old_table.0.is_empty() {
            return;
        }
        let end = self.old_table.0.len().min(self.moved + REHASH_STEP_SLOTS);
        for entry in self.old_table.0[self.moved..end].iter().filter(|entry| entry[2] > 0) {
            let at = self.table.slot([entry[0], entry[1]]);
            if self.table.0[at][2] == 0 {
                self.table.0[at] = *entry;
            }
        }
        self.moved = end;
        if end == self.old_table.0.len() {
            self.old_table = Table::default();
            self.reservation.shrink_to(self.table.bytes());
        }
    }

    /// Grows the hash table if one more key requires it. Returns false if the table is full and cannot grow.
    fn ensure_capacity(&mut self) -> bool {
        let (used, slots) = (self.used + 1, self.table.0.len());
        used * 4 <= slots * 3 || self.grow() || used * 8 <= slots * 7
    }

    /// Returns the hash table's initial number of slots. The table grows by doubling, so this is its maximum size
    /// divided by a power of two.
    fn initial_slots(&self) -> usize {
        let max_slots = self.max_bytes / size_of::<Entry>();
        max_slots >> (max_slots / MIN_SLOTS).ilog2()
    }

    fn grow(&mut self) -> bool {
        assert!(self.old_table.0.is_empty(), "the previous resize must finish before the next one starts");
        let wanted = (self.table.0.len() * 2).max(self.initial_slots());
        let bytes = wanted * size_of::<Entry>();
        if bytes > self.max_bytes || !self.reservation.try_grow(bytes) {
            return false;
        }
        self.old_table = std::mem::replace(&mut self.table, Table(vec![[0; 3]; wanted]));
        self.moved = 0;
        true
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::sim::{Faults, World};
    use engine_runtime::limits::MIN_MEMORY_PER_CORE;
    use engine_runtime::memory::{Class, MemoryBudget};

    use super::*;

    #[test]
    fn maps_keys_to_latest_offsets_until_full() {
        let world = World::new(1, Faults::none());
        let memory = MemoryBudget::new(MIN_MEMORY_PER_CORE);
        let mut keys =
            OffsetMap::new(&world.io(world.add_node(), 0), memory.empty_reservation(Class::Compaction), 5600 * 24);
        assert_eq!(keys.latest(b"none"), None);
        let full =
            (0..10_000i64).find(|number| !keys.put(&(number / 2).to_le_bytes(), *number)).expect("the map fills up");
        assert_eq!(full / 2, 5600 * 7 / 8, "the whole limit is used even if it is not a power of two");
        for number in 0..full / 2 {
            assert_eq!(keys.latest(&number.to_le_bytes()), Some(number * 2 + 1));
        }
        assert!(keys.put(&7i64.to_le_bytes(), 20_000), "updating an existing key needs no free slot");
        assert_eq!((keys.latest(&7i64.to_le_bytes()), keys.latest(&full.to_le_bytes())), (Some(20_000), None));
    }
}
