//! Loads manifests, pages and indexes, and caches them by name. Objects never change, so an entry is never stale.
//!
//! Invariant: an object's memory is reserved before the object is read, and stays reserved while anything uses the
//! result. It comes from the cache if possible, and otherwise from the node's allowance.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::remote::RemotePointer;
use engine_runtime::io::LocalFuture;
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use engine_runtime::memory::{MemoryBudget, Permit};

use super::client::StoreClient;
use super::index::{ObjectIndex, parse_state};
use super::manifest::{Checksum, Entry, Manifest, unseal};
use super::memory::{MemoryPool, PoolMemory};
use super::names::{self, RoundId};
use super::validation::{Checked, MALFORMED, corrupt};
use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;

/// The cache's size, in 64ths of the core's memory.
const CACHE_SHARES: usize = 1;
/// The memory of a cache entry, besides its contents.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// The memory for reading and parsing an object, as a multiple of its size.
const LOAD_FACTOR: usize = 3;
/// How long a load waits for memory before it fails. The caller may hold another object, so the wait must end.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(10);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The memory of a loaded object, released on drop.
#[derive(Default)]
pub(crate) struct ObjectMemory {
    of_cache: Option<PoolMemory>,
    _permit: Option<Permit>,
}

/// The contents of an object, with their memory.
#[derive(Default)]
pub struct Loaded<T> {
    pub(crate) value: T,
    pub(crate) memory: ObjectMemory,
}

impl<T> Deref for Loaded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

struct Cached {
    value: Rc<dyn Any>,
    /// The entry that the value was validated against. Another manifest may describe the same name differently.
    entry: Entry,
    last_use: u64,
}

/// Loads and caches the manifests, pages and indexes of one core.
pub struct Catalog {
    client: Rc<StoreClient>,
    pool: Rc<MemoryPool>,
    cached: RefCell<BTreeMap<String, Cached>>,
    uses: Cell<u64>,
}

impl Catalog {
    /// Creates an empty catalog whose cache is charged to `budget`.
    pub fn new(client: &Rc<StoreClient>, budget: &MemoryBudget) -> Rc<Catalog> {
        Rc::new(Catalog {
            client: client.clone(),
            pool: MemoryPool::new(budget, CACHE_SHARES),
            cached: RefCell::default(),
            uses: Cell::new(0),
        })
    }

    /// Returns the manifest that `pointer` names, or an empty one if it names none.
    pub fn manifest<'a>(
        &'a self,
        id: PartitionId,
        pointer: &'a RemotePointer,
    ) -> LocalFuture<'a, Result<Rc<Loaded<Manifest>>, StoreError>> {
        Box::pin(async move {
            if pointer.manifest_bytes == 0 {
                return Ok(Rc::default());
            }
            let sequence = pointer.sequence;
            let name = RoundId { sequence, nonce: pointer.nonce }.manifest(id);
            let entry = Entry {
                index: Checksum { bytes: pointer.manifest_bytes, crc: pointer.manifest_crc },
                ..Entry::default()
            };
            let parse =
                move |_: &Entry, bytes: &[u8]| Manifest::parse(unseal(bytes).ok_or(MALFORMED)?, id.partition, sequence);
            let manifest = self.load(&name, &entry, parse).await?;
            if manifest.start > pointer.start || manifest.end != pointer.end {
                return Err(corrupt(&name, "it does not match the metadata"));
            }
            Ok(manifest)
        })
    }

    /// Returns the objects of `page`.
    pub fn page<'a>(
        &'a self,
        id: PartitionId,
        page: &'a Entry,
    ) -> LocalFuture<'a, Result<Rc<Loaded<Vec<Entry>>>, StoreError>> {
        Box::pin(async move { self.load(&names::page(id, &page.stem), page, Entry::parse_page).await })
    }

    pub(crate) async fn index(&self, id: PartitionId, object: &Entry) -> Result<Rc<Loaded<ObjectIndex>>, StoreError> {
        self.load(&names::index(id, &object.stem), object, |object, bytes| ObjectIndex::parse(bytes, object)).await
    }

    /// Returns the log state at the end of `object`. `end_epoch` is the leader epoch at the end of the remote tier.
    pub fn state<'a>(
        &'a self,
        id: PartitionId,
        object: &'a Entry,
        end_epoch: i32,
    ) -> LocalFuture<'a, Result<Loaded<LogState>, StoreError>> {
        Box::pin(async move {
            let entry = object.clone();
            let max_bytes = self.client.max_parsed_bytes();
            let parse = move |bytes: &[u8]| parse_state(bytes, &entry, end_epoch, max_bytes);
            self.get(&names::index(id, &object.stem), object.index.bytes, object.state, parse).await
        })
    }

    /// Returns the first object that ends after `offset` and has a timestamp of at least `min_timestamp`.
    pub(crate) async fn find(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
        offset: i64,
        min_timestamp: i64,
    ) -> Result<Option<Entry>, StoreError> {
        let matching = |entries: &'_ [Entry]| {
            let later = &entries[entries.partition_point(|entry| entry.to <= offset)..];
            later.iter().find(|entry| entry.max_timestamp >= min_timestamp).cloned()
        };
        let manifest = self.manifest(id, pointer).await?;
        let later_pages = &manifest.pages[manifest.pages.partition_point(|page| page.to <= offset)..];
        for page in later_pages.iter().filter(|page| page.max_timestamp >= min_timestamp) {
            if let Some(found) = matching(&self.page(id, page).await?) {
                return Ok(Some(found));
            }
        }
        Ok(matching(&manifest.objects))
    }

    /// Returns the object that covers `offset`.
    pub(crate) async fn object_at(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
        offset: i64,
    ) -> Result<Entry, StoreError> {
        let found = self.find(id, pointer, offset, i64::MIN).await?.filter(|object| object.from <= offset);
        found.ok_or_else(|| {
            StoreError::new(StoreErrorKind::Corrupt, format!("the manifest has no object for offset {offset}"))
        })
    }

    async fn get<T: Send + 'static>(
        &self,
        name: &str,
        position: u32,
        piece: Checksum,
        parse: impl FnOnce(&[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<Loaded<T>, StoreError> {
        // A larger object is refused without being read.
        let bytes = Some(piece.bytes as usize).filter(|bytes| *bytes <= self.client.max_parsed_bytes());
        let memory = self.reserve(name, bytes.unwrap_or(0)).await?;
        Ok(Loaded { value: self.client.get_parsed(name, position, piece, parse).await?, memory })
    }

    /// Waits for the memory of the object `name`, which has `bytes`.
    async fn reserve(&self, name: &str, bytes: usize) -> Result<ObjectMemory, StoreError> {
        let io = self.client.io();
        let budget = self.pool.budget();
        let deadline = io.now() + MAX_MEMORY_WAIT;
        loop {
            if bytes <= budget.oversized_bytes()
                && let Some(memory) = self.reserve_in_cache(bytes + ENTRY_OVERHEAD_BYTES)
            {
                return Ok(ObjectMemory { of_cache: Some(memory), _permit: None });
            }
            if let Some(permit) = budget.allowance().try_acquire_passive(LOAD_FACTOR * bytes + ENTRY_OVERHEAD_BYTES) {
                return Ok(ObjectMemory { of_cache: None, _permit: Some(permit) });
            }
            if io.now() >= deadline {
                let problem = format!("no memory to read {name}, which has {bytes} bytes; raise --memory");
                return Err(StoreError::new(StoreErrorKind::Unavailable, problem));
            }
            io.sleep(MEMORY_POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if the objects that are in use leave less than `bytes` of the cache.
    fn reserve_in_cache(&self, bytes: usize) -> Option<PoolMemory> {
        let mut cached = self.cached.borrow_mut();
        let is_unused = |it: &Cached| Rc::strong_count(&it.value) == 1;
        loop {
            if let Some(memory) = self.pool.try_reserve(bytes) {
                return Some(memory);
            }
            // Evict the older half at once, so that the cost of the scan is shared by many loads.
            let mut uses: Vec<u64> = cached.values().filter(|it| is_unused(it)).map(|it| it.last_use).collect();
            let middle = uses.len().checked_sub(1)? / 2;
            let median = *uses.select_nth_unstable(middle).1;
            cached.retain(|_, it| it.last_use > median || !is_unused(it));
        }
    }

    /// Returns the object `name`, whose checksum is the `index` of `entry`.
    async fn load<T: Send + 'static>(
        &self,
        name: &str,
        entry: &Entry,
        parse: impl FnOnce(&Entry, &[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<Rc<Loaded<T>>, StoreError> {
        let last_use = self.uses.replace(self.uses.get() + 1);
        if let Some(cached) = self.cached.borrow_mut().get_mut(name).filter(|cached| cached.entry == *entry) {
            cached.last_use = last_use;
            return Ok(cached.value.clone().downcast().expect("a name always has the same kind of contents"));
        }
        let checksum = entry.index;
        let own_entry = entry.clone();
        let value = Rc::new(self.get(name, 0, checksum, move |bytes| parse(&own_entry, bytes)).await?);
        if value.memory.of_cache.is_some() {
            let cached = Cached { value: value.clone(), entry: entry.clone(), last_use };
            self.cached.borrow_mut().insert(name.to_owned(), cached);
        }
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine_runtime::io::Io;
    use engine_runtime::io::sim::store::SimStore;
    use engine_runtime::io::sim::{Faults, World};
    use wire::protocol::Uuid;

    use super::*;
    use crate::remote::index::RemoteChecksumRange;

    const MEMORY_BYTES: usize = 64 << 20;

    /// Holds the indexes of as many partitions as the catalog returns. Each index has `ranges` checksum ranges.
    async fn hold_indexes(io: Io, ranges: u32) {
        let range = |number: u32| {
            let from = i64::from(number);
            RemoteChecksumRange { from, to: from + 1, part: 0, position: number, length: 1, crc: 0, max_timestamp: 0 }
        };
        let encoded = ObjectIndex { ranges: (0..ranges).map(range).collect(), aborted: Vec::new() }.encode();
        let index = Checksum::of(&encoded);
        let object = Entry { to: ranges.into(), bytes: ranges.into(), parts: 1, index, ..Entry::default() };
        let store = SimStore::default();
        let budget = MemoryBudget::new(MEMORY_BYTES as u64);
        let client =
            StoreClient::new(&io, Some(Arc::new(store.clone())), Default::default(), MEMORY_BYTES as u64, |_| ());
        let catalog = Catalog::new(&client, &budget);
        let load = async |partition: usize| {
            let id = PartitionId { topic_id: Uuid::default(), partition: partition as i32 };
            store.with_objects(io.now(), |objects| objects.insert(names::index(id, &object.stem), encoded.clone()));
            catalog.index(id, &object).await
        };
        let mut held = Vec::new();
        let error = loop {
            match load(held.len()).await {
                Ok(index) => held.push(index),
                Err(error) => break error,
            }
            assert!(held.len() * encoded.len() <= MEMORY_BYTES / 4, "{} indexes are in memory", held.len());
        };
        assert_eq!(error.kind, StoreErrorKind::Unavailable, "{error}");
        let refused = held.len();
        drop(held);
        assert!(load(refused).await.is_ok(), "the memory is free again");
    }

    #[test]
    fn indexes_that_are_in_use_stay_within_the_memory() {
        for ranges in [5_000, 100_000] {
            let world = World::new(1, Faults::none());
            world.block_on(world.add_node(), async move |io: Io| hold_indexes(io, ranges).await);
        }
    }
}
