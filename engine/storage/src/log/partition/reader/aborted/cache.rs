//! One core's cache of the transaction indexes of closed segments.
//!
//! A lost summary costs a read of the whole index, and a lost page only one small read. Each kind therefore has its
//! own limit, so that pages cannot evict summaries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use engine_runtime::memory::heap::{entry_bytes, shared_bytes};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};

use crate::log::PartitionId;
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::transaction_index::pages::Summary;
use crate::log::segment::{Segment, SegmentName};

/// The summaries, and also the pages, may take one part in this many of the memory for indexes.
const LIMIT_DIVISOR: usize = 4;

/// Identifies one state of a segment's transaction index, or one of its pages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    id: PartitionId,
    name: SegmentName,
    end_offset: i64,
    crc: u32,
    page: usize,
}

impl Key {
    pub(super) fn new(id: PartitionId, segment: &Segment) -> Key {
        Key { id, name: segment.name(), end_offset: segment.end_offset, crc: segment.aborted_crc, page: 0 }
    }

    pub(super) fn of_page(self, page: usize) -> Key {
        Key { page, ..self }
    }
}

/// The means to search one segment's transaction index.
pub(super) enum Index {
    InFile(Summary),
    /// All entries of an index that was rebuilt, and is not in its file.
    Rebuilt(Vec<AbortedTransaction>),
}

/// A value that knows its memory on the heap.
pub(super) trait Measured {
    fn heap_bytes(&self) -> usize;
}

impl Measured for Vec<AbortedTransaction> {
    fn heap_bytes(&self) -> usize {
        self.capacity() * size_of::<AbortedTransaction>()
    }
}

impl Measured for Index {
    fn heap_bytes(&self) -> usize {
        match self {
            Index::InFile(summary) => summary.memory_bytes(),
            Index::Rebuilt(entries) => entries.heap_bytes(),
        }
    }
}

/// The cached indexes and pages. They are charged to [`Class::Indexes`].
pub(in crate::log::partition::reader) struct AbortedCache {
    pub(super) indexes: RefCell<Lru<Index>>,
    pub(super) pages: RefCell<Lru<Vec<AbortedTransaction>>>,
}

impl AbortedCache {
    pub(in crate::log::partition::reader) fn new(memory: &MemoryBudget) -> AbortedCache {
        AbortedCache { indexes: RefCell::new(Lru::new(memory)), pages: RefCell::new(Lru::new(memory)) }
    }

    /// Evicts everything of a partition.
    pub(in crate::log::partition::reader) fn invalidate(&self, id: PartitionId) {
        self.indexes.borrow_mut().remove_partition(id);
        self.pages.borrow_mut().remove_partition(id);
    }
}

/// A map that evicts its least recently used values. Only a single value may exceed the limit.
pub(super) struct Lru<V> {
    /// Each value, and the number of its last use.
    values: BTreeMap<Key, (Rc<V>, u64)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    max_bytes: usize,
    held: Reservation,
}

impl<V: Measured> Lru<V> {
    fn new(memory: &MemoryBudget) -> Lru<V> {
        Lru {
            values: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
            max_bytes: memory.limit(Class::Indexes) / LIMIT_DIVISOR,
            held: memory.empty_reservation(Class::Indexes),
        }
    }

    fn bytes_of(value: &V) -> usize {
        let entries = entry_bytes::<Key, (Rc<V>, u64)>() + entry_bytes::<u64, Key>();
        entries + shared_bytes(size_of::<V>()) + value.heap_bytes()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn get(&mut self, key: Key) -> Option<Rc<V>> {
        let (value, last_use) = self.values.get_mut(&key)?;
        self.uses += 1;
        self.by_use.remove(&std::mem::replace(last_use, self.uses));
        self.by_use.insert(self.uses, key);
        Some(value.clone())
    }

    pub(super) fn insert(&mut self, key: Key, value: Rc<V>) {
        self.remove(key);
        let bytes = Self::bytes_of(&value);
        while self.held.bytes() + bytes > self.max_bytes
            && let Some((_, oldest)) = self.by_use.first_key_value()
        {
            self.remove(*oldest);
        }
        self.held.force_resize(self.held.bytes() + bytes);
        self.uses += 1;
        self.by_use.insert(self.uses, key);
        self.values.insert(key, (value, self.uses));
    }

    pub(super) fn remove(&mut self, key: Key) {
        if let Some((value, last_use)) = self.values.remove(&key) {
            self.by_use.remove(&last_use);
            self.held.shrink_to(self.held.bytes() - Self::bytes_of(&value));
        }
    }

    fn remove_partition(&mut self, id: PartitionId) {
        let name = SegmentName { base_offset: i64::MIN, generation: 0 };
        let first = Key { id, name, end_offset: i64::MIN, crc: 0, page: 0 };
        while let Some((key, _)) = self.values.range(first..).next().filter(|(key, _)| key.id == id) {
            self.remove(*key);
        }
    }
}
