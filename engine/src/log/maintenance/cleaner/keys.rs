//! The latest offset of each key, in bounded memory.
//!
//! A key stands as 128 bits of SipHash under a secret that is drawn for each pass, so that nobody can choose keys that
//! meet. (Kafka has MD5 there.) An entry takes 24 bytes. A table doubles when it is three quarters full; one that cannot is
//! filled to seven eighths, for longer searches cost less than another pass.

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::accounts::Reservation;
use crate::io::Io;

/// Entries that the first table has room for at least.
const SMALLEST: usize = 1024;
/// So many entries of an outgrown table are moved with each key that comes: it is empty long before the next one is outgrown, and
/// no turn takes long.
const MOVED_AT_ONCE: usize = 8;

/// The two halves of a key, and one more than its offset; all zero if the place is free. An array, so that the table is made of pages
/// that the kernel gives when they are touched.
type Entry = [u64; 3];

/// A hash table with open places.
#[derive(Default)]
struct Table(Vec<Entry>);

impl Table {
    /// Where the key is, or would be. There is a free place.
    fn place(&self, key: [u64; 2]) -> usize {
        let mut at = ((u128::from(key[0]) * self.0.len() as u128) >> 64) as usize;
        while self.0[at][2] > 0 && self.0[at][..2] != key {
            at = if at + 1 == self.0.len() { 0 } else { at + 1 };
        }
        at
    }

    fn offset(&self, key: [u64; 2]) -> Option<i64> {
        let entry = if self.0.is_empty() { 0 } else { self.0[self.place(key)][2] };
        entry.checked_sub(1).map(|offset| offset as i64)
    }

    fn bytes(&self) -> usize {
        self.0.len() * size_of::<Entry>()
    }
}

/// See the module.
pub(super) struct Keys {
    secret: [u64; 2],
    table: Table,
    /// The table that was too small, as long as not all of it is moved; and how much is.
    outgrown: Table,
    moved: usize,
    used: usize,
    /// For the tables, which grow as long as they may.
    held: Reservation,
    most_bytes: usize,
}

impl Keys {
    /// None yet; the table may grow to so many bytes, and as far as there is memory.
    pub(super) fn new(io: &Io, held: Reservation, most_bytes: usize) -> Keys {
        let secret = [io.random_u64(), io.random_u64()];
        let (table, outgrown) = (Table::default(), Table::default());
        Keys { secret, table, outgrown, moved: 0, used: 0, held, most_bytes }
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        let mut hasher = SipHasher13::new_with_keys(self.secret[0], self.secret[1]);
        hasher.write(key);
        let hash = hasher.finish128();
        [hash.h1, hash.h2]
    }

    /// Notes that the key is at that offset, the greatest so far; false if there is no room for another key.
    pub(super) fn put(&mut self, key: &[u8], offset: i64) -> bool {
        let key = self.hash(key);
        let is_known = self.find(key).is_some();
        if !is_known && !self.make_room() {
            return false;
        }
        self.used += usize::from(!is_known);
        let at = self.table.place(key);
        self.table.0[at] = [key[0], key[1], offset as u64 + 1];
        self.move_some();
        true
    }

    /// The key's greatest offset, if it was noted.
    pub(super) fn latest(&self, key: &[u8]) -> Option<i64> {
        self.find(self.hash(key))
    }

    fn find(&self, key: [u64; 2]) -> Option<i64> {
        // What is in both is newer in the table that grows.
        self.table.offset(key).or_else(|| self.outgrown.offset(key))
    }

    fn move_some(&mut self) {
        if self.outgrown.0.is_empty() {
            return;
        }
        let end = self.outgrown.0.len().min(self.moved + MOVED_AT_ONCE);
        for entry in self.outgrown.0[self.moved..end].iter().filter(|entry| entry[2] > 0) {
            let at = self.table.place([entry[0], entry[1]]);
            if self.table.0[at][2] == 0 {
                self.table.0[at] = *entry;
            }
        }
        self.moved = end;
        if end == self.outgrown.0.len() {
            self.outgrown = Table::default();
            self.held.shrink_to(self.table.bytes());
        }
    }

    /// Whether there is room for one more key.
    fn make_room(&mut self) -> bool {
        let (used, places) = (self.used + 1, self.table.0.len());
        used * 4 <= places * 3 || self.grow() || used * 8 <= places * 7
    }

    /// The first table has the size from which doubling leads to the largest that is allowed.
    fn first_places(&self) -> usize {
        let most = (self.most_bytes / size_of::<Entry>()).max(SMALLEST);
        most >> (most / SMALLEST).ilog2()
    }

    fn grow(&mut self) -> bool {
        assert!(self.outgrown.0.is_empty(), "a table is moved before the next one is outgrown");
        let wanted = (self.table.0.len() * 2).max(self.first_places());
        let bytes = wanted * size_of::<Entry>();
        if bytes > self.most_bytes || !self.held.try_grow(bytes) {
            return false;
        }
        self.outgrown = std::mem::replace(&mut self.table, Table(vec![[0; 3]; wanted]));
        self.moved = 0;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::{Accounts, Class};
    use crate::io::sim::{Faults, World};
    use crate::limits::LEAST_MEMORY_PER_CORE;

    #[test]
    fn each_key_has_its_latest_offset_until_memory_ends() {
        let world = World::new(1, Faults::none());
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let mut keys = Keys::new(&world.io(world.add_node(), 0), accounts.nothing(Class::Compaction), 5600 * 24);
        assert_eq!(keys.latest(b"none"), None);
        let full =
            (0..10_000i64).find(|number| !keys.put(&(number / 2).to_le_bytes(), *number)).expect("it is bounded");
        assert_eq!(full / 2, 5600 * 7 / 8, "all of its memory is used, be it no power of two");
        for number in 0..full / 2 {
            assert_eq!(keys.latest(&number.to_le_bytes()), Some(number * 2 + 1));
        }
        assert!(keys.put(&7i64.to_le_bytes(), 20_000), "a key that is there needs no room");
        assert_eq!((keys.latest(&7i64.to_le_bytes()), keys.latest(&full.to_le_bytes())), (Some(20_000), None));
    }
}
