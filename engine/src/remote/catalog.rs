//! Loads manifests, pages and indexes, and caches them by name. Objects never change, so an entry is never stale.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::client::{LARGE_OBJECT_BYTES, StoreClient};
use super::index::{ObjectIndex, parse_state};
use super::manifest::{Checksum, Entry, Manifest, unseal};
use super::memory::{MemoryPool, PoolMemory};
use super::names::{self, RoundId};
use super::validation::{Checked, MALFORMED, corrupt};
use crate::io::local::FifoLock;
use crate::io::store::{StoreError, StoreErrorKind};
use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;
use crate::memory::MemoryBudget;
use crate::metadata::remote::RemotePointer;

/// The cache's size, in 64ths of the core's memory.
const CACHE_SHARES: usize = 1;
/// The memory of a cache entry, besides its contents.
const ENTRY_OVERHEAD_BYTES: usize = 512;

struct Cached {
    value: Rc<dyn Any>,
    /// The entry that the value was validated against. Another manifest may describe the same name differently.
    entry: Entry,
    last_use: u64,
    _memory: PoolMemory,
}

pub(crate) struct Catalog {
    client: Rc<StoreClient>,
    pool: Rc<MemoryPool>,
    cached: RefCell<BTreeMap<String, Cached>>,
    uses: Cell<u64>,
    /// Lets one large object be loaded at a time.
    large_load: FifoLock,
}

impl Catalog {
    pub(crate) fn new(client: &Rc<StoreClient>, budget: &MemoryBudget) -> Rc<Catalog> {
        Rc::new(Catalog {
            client: client.clone(),
            pool: MemoryPool::new(budget, CACHE_SHARES),
            cached: RefCell::default(),
            uses: Cell::new(0),
            large_load: FifoLock::default(),
        })
    }

    /// Returns the manifest that `pointer` names, or an empty one if it names none.
    pub(crate) async fn manifest(&self, id: PartitionId, pointer: &RemotePointer) -> Result<Rc<Manifest>, StoreError> {
        if pointer.manifest_bytes == 0 {
            return Ok(Rc::default());
        }
        let sequence = pointer.sequence;
        let name = RoundId { sequence, nonce: pointer.nonce }.manifest(id);
        let entry =
            Entry { index: Checksum { bytes: pointer.manifest_bytes, crc: pointer.manifest_crc }, ..Entry::default() };
        let parse =
            move |_: &Entry, bytes: &[u8]| Manifest::parse(unseal(bytes).ok_or(MALFORMED)?, id.partition, sequence);
        let manifest = self.load(&name, &entry, parse).await?;
        if manifest.start > pointer.start || manifest.end != pointer.end {
            return Err(corrupt(&name, "it does not match the metadata"));
        }
        Ok(manifest)
    }

    /// Returns the objects of `page`.
    pub(crate) async fn page(&self, id: PartitionId, page: &Entry) -> Result<Rc<Vec<Entry>>, StoreError> {
        self.load(&names::page(id, &page.stem), page, Entry::parse_page).await
    }

    pub(crate) async fn index(&self, id: PartitionId, object: &Entry) -> Result<Rc<ObjectIndex>, StoreError> {
        self.load(&names::index(id, &object.stem), object, |object, bytes| ObjectIndex::parse(bytes, object)).await
    }

    /// Returns the log state at the end of `object`. `end_epoch` is the leader epoch at the end of the remote tier.
    pub(crate) async fn state(&self, id: PartitionId, object: &Entry, end_epoch: i32) -> Result<LogState, StoreError> {
        let entry = object.clone();
        let max_bytes = self.client.max_parsed_bytes();
        let parse = move |bytes: &[u8]| parse_state(bytes, &entry, end_epoch, max_bytes);
        self.get(&names::index(id, &object.stem), object.index.bytes, object.state, parse).await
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
    ) -> Result<T, StoreError> {
        let _turn = if piece.bytes as usize > LARGE_OBJECT_BYTES { Some(self.large_load.lock().await) } else { None };
        self.client.get_parsed(name, position, piece, parse).await
    }

    /// Returns the object `name`, whose checksum is the `index` of `entry`.
    async fn load<T: Send + 'static>(
        &self,
        name: &str,
        entry: &Entry,
        parse: impl FnOnce(&Entry, &[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<Rc<T>, StoreError> {
        let last_use = self.uses.replace(self.uses.get() + 1);
        if let Some(cached) = self.cached.borrow_mut().get_mut(name).filter(|cached| cached.entry == *entry) {
            cached.last_use = last_use;
            return Ok(cached.value.clone().downcast().expect("a name always has the same kind of contents"));
        }
        let checksum = entry.index;
        let own_entry = entry.clone();
        let value = Rc::new(self.get(name, 0, checksum, move |bytes| parse(&own_entry, bytes)).await?);
        let mut cached = self.cached.borrow_mut();
        let memory = loop {
            if let Some(memory) = self.pool.try_reserve(checksum.bytes as usize + ENTRY_OVERHEAD_BYTES) {
                break memory;
            }
            // Evict the older half at once, so that the cost of the scan is shared by many loads.
            let mut uses: Vec<u64> = cached.values().map(|it| it.last_use).collect();
            let middle = uses.len() / 2;
            let median = *uses.select_nth_unstable(middle).1;
            cached.retain(|_, it| it.last_use > median);
        };
        cached
            .insert(name.to_owned(), Cached { value: value.clone(), entry: entry.clone(), last_use, _memory: memory });
        Ok(value)
    }
}
