//! Loads manifests, pages and indexes, and caches them by name. Objects never change, so an entry is never stale.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::client::StoreClient;
use super::index::ObjectIndex;
use super::manifest::{Checksum, Entry, Manifest, unseal};
use super::memory::{MemoryPool, PoolMemory};
use super::names::{self, RoundId};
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
    last_use: u64,
    _memory: PoolMemory,
}

pub(crate) struct Catalog {
    client: Rc<StoreClient>,
    pool: Rc<MemoryPool>,
    cached: RefCell<BTreeMap<String, Cached>>,
    uses: Cell<u64>,
}

fn malformed(name: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Corrupt, format!("{name} is malformed, or has the format of another version"))
}

impl Catalog {
    pub(crate) fn new(client: &Rc<StoreClient>, budget: &MemoryBudget) -> Rc<Catalog> {
        let pool = MemoryPool::new(budget, CACHE_SHARES);
        Rc::new(Catalog { client: client.clone(), pool, cached: RefCell::default(), uses: Cell::new(0) })
    }

    /// Returns the manifest that `pointer` names, or an empty one if it names none.
    pub(crate) async fn manifest(&self, id: PartitionId, pointer: &RemotePointer) -> Result<Rc<Manifest>, StoreError> {
        if pointer.manifest_bytes == 0 {
            return Ok(Rc::default());
        }
        let name = RoundId { sequence: pointer.sequence, nonce: pointer.nonce }.manifest(id);
        let fits = |it: &Manifest| it.is_valid() && it.start <= pointer.start && it.end == pointer.end;
        let decode = |bytes: &[u8]| unseal(bytes).filter(fits);
        self.load(name, Checksum { bytes: pointer.manifest_bytes, crc: pointer.manifest_crc }, decode).await
    }

    /// Returns the objects of `page`.
    pub(crate) async fn page(&self, id: PartitionId, page: &Entry) -> Result<Rc<Vec<Entry>>, StoreError> {
        self.load(names::page(id, &page.stem), page.index, |bytes| serde_json::from_slice(bytes).ok()).await
    }

    pub(crate) async fn index(&self, id: PartitionId, object: &Entry) -> Result<Rc<ObjectIndex>, StoreError> {
        self.load(names::index(id, &object.stem), object.index, ObjectIndex::decode).await
    }

    /// Returns the log state at the end of `object`.
    pub(crate) async fn state(&self, id: PartitionId, object: &Entry) -> Result<LogState, StoreError> {
        let name = names::index(id, &object.stem);
        LogState::decode(&self.client.get_one(&name, object.index.bytes, object.state).await?)
            .ok_or_else(|| malformed(&name))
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
        for page in manifest.pages.iter().filter(|page| page.to > offset && page.max_timestamp >= min_timestamp) {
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

    async fn load<T: 'static>(
        &self,
        name: String,
        checksum: Checksum,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<Rc<T>, StoreError> {
        let last_use = self.uses.replace(self.uses.get() + 1);
        if let Some(cached) = self.cached.borrow_mut().get_mut(&name) {
            cached.last_use = last_use;
            return Ok(cached.value.clone().downcast().expect("a name always has the same kind of contents"));
        }
        let value = Rc::new(decode(&self.client.get_one(&name, 0, checksum).await?).ok_or_else(|| malformed(&name))?);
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
        cached.insert(name, Cached { value: value.clone(), last_use, _memory: memory });
        Ok(value)
    }
}
