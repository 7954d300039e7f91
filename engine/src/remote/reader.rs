//! Reads records from the store through a cache, without making the reader wait (TS19, TS20).
//!
//! A read that misses starts a *load* and returns no records. The load outlives the request: it finds the object and its
//! index, reserves memory, and reads one checksum range into a *block*. A block carries its aborted transactions, so it
//! can be served after its index has left the cache. A reader that finishes a block starts larger loads of the following
//! ones, from free memory only.
//!
//! Invariant: a block that a reader has asked for stays cached until it has been read once or has expired, so that readers
//! make progress however small the cache is.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use super::catalog::Catalog;
use super::client::StoreClient;
use super::index::{ObjectIndex, RemoteChecksumRange};
use super::manifest::{Checksum, Entry};
use super::memory::{MemoryPool, PoolMemory};
use super::names;
use crate::io::local::{FifoLock, Notify};
use crate::io::store::StoreError;
use crate::io::{Class, Instant, LocalFuture, YieldBudget};
use crate::log::PartitionId;
use crate::log::partition::reader::{ReadBounds, TimedOffset, first_in_batch};
use crate::log::partition::tail::BatchCollector;
use crate::log::producers::aborted::AbortedTransaction;
use crate::memory::MemoryBudget;
use crate::metadata::remote::RemotePointer;
use crate::record::{Scratch, batches};

/// The cache's size, in 64ths of the core's memory.
const CACHE_SHARES: usize = 4;
/// Limits the time that a search for an evictable block takes.
const MAX_BLOCKS: usize = 2_048;
const MAX_READ_AHEAD_BYTES: usize = 8 << 20;
const READ_AHEAD_BLOCKS: usize = 4;
/// How long a block is kept after it was loaded or last read.
const BLOCK_LIFETIME: Duration = Duration::from_secs(5);
const MAX_LOADS: usize = 4_096;
/// The pause after a failed load, before a read can start the next.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long the loads of an offset must have failed before its readers get an error (TS22).
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// A series of failures is forgotten if no read has started another load for this long.
const MAX_RETRY_GAP: Duration = Duration::from_secs(10);

/// A partition, the generation of its pointer, and an offset.
type Key = (PartitionId, u32, i64);

/// Checks that the store is this cluster's.
pub(crate) type StoreCheck = Box<dyn Fn() -> LocalFuture<'static, Result<(), StoreError>>>;

/// The result of a read.
pub(crate) enum RemoteRead {
    /// Whole batches, and the producer id and first offset of each aborted transaction among them. There are no batches
    /// if the first exceeds the size limit.
    Records(Vec<Bytes>, Vec<(i64, i64)>),
    /// The records are being loaded.
    Loading,
    /// The records could not be loaded for a long time. The attempts continue as long as the reads do.
    Failed(StoreError),
}

/// Consecutive checksum ranges of one part.
struct Block {
    to: i64,
    /// Each range with its bytes. Empty while the block is being loaded.
    ranges: Vec<(RemoteChecksumRange, Bytes)>,
    aborted: Vec<AbortedTransaction>,
    is_read_ahead: bool,
    progress: Progress,
    last_use: Instant,
    _memory: PoolMemory,
}

/// How far a block has been read. The further, the sooner it is evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Loading,
    Unread,
    /// Loaded in advance and not read yet.
    Prefetched,
    PartlyRead,
    Finished,
}

/// An unbroken series of failed loads of one offset.
struct Failures {
    began: Instant,
    ended: Instant,
    error: StoreError,
}

pub(crate) struct RemoteReader {
    client: Rc<StoreClient>,
    catalog: Rc<Catalog>,
    check_store: StoreCheck,
    pool: Rc<MemoryPool>,
    /// By first offset.
    blocks: RefCell<BTreeMap<Key, Block>>,
    /// The offsets for which a load is running, and those from which a task is starting read-ahead. The value is
    /// true if the last read of the offset has missed.
    loads: RefCell<BTreeMap<Key, bool>>,
    failures: RefCell<BTreeMap<Key, Failures>>,
    /// Orders the loads that wait for memory, which `waiting` counts.
    queue: FifoLock,
    waiting: Cell<usize>,
    /// Notified when a load ends or a block becomes evictable.
    changed: Notify,
}

impl RemoteReader {
    pub(crate) fn new(
        client: &Rc<StoreClient>,
        catalog: &Rc<Catalog>,
        budget: &MemoryBudget,
        check_store: StoreCheck,
    ) -> Rc<RemoteReader> {
        Rc::new(RemoteReader {
            client: client.clone(),
            catalog: catalog.clone(),
            check_store,
            pool: MemoryPool::new(budget, CACHE_SHARES),
            blocks: RefCell::default(),
            loads: RefCell::default(),
            failures: RefCell::default(),
            queue: FifoLock::default(),
            waiting: Cell::new(0),
            changed: Notify::default(),
        })
    }

    /// Reads the batches from `bounds.offset`, which `pointer` must cover. They come from one block.
    pub(crate) fn read(self: &Rc<Self>, id: PartitionId, pointer: &RemotePointer, bounds: ReadBounds) -> RemoteRead {
        let ReadBounds { offset, max_bytes, at_least_one, .. } = bounds;
        let (key, now) = ((id, pointer.generation, offset), self.client.io().now());
        let read = self.with_block(key, |block| {
            let mut taken = BatchCollector::new(max_bytes, at_least_one);
            let mut ranges = block.ranges.iter().skip_while(|(range, _)| range.to <= offset).peekable();
            ranges.peek()?;
            ranges.all(|(range, bytes)| taken.take(bytes, range.from - 1, offset));
            let chunks = taken.into_chunks();
            let last = chunks.last().and_then(|chunk| batches(chunk).flatten().last());
            let Some(end) = last.map(|batch| batch.last_offset() + 1) else { return Some((chunks, Vec::new(), false)) };
            let aborted = block.aborted.iter().filter(|it| it.first_offset < end && it.last_offset >= offset);
            let aborted = aborted.map(|it| (it.producer_id, it.first_offset)).collect();
            (block.progress, block.last_use) =
                (if end < block.to { Progress::PartlyRead } else { Progress::Finished }, now);
            Some((chunks, aborted, block.is_read_ahead || end >= block.to))
        });
        self.loads.borrow_mut().entry(key).and_modify(|is_missed| *is_missed = !matches!(read, Some(Some(_))));
        if let Some(Some((chunks, aborted, is_sequential))) = read {
            self.failures.borrow_mut().remove(&key);
            self.changed.notify();
            if is_sequential && self.waiting.get() == 0 && self.begin_load(key) {
                self.client.io().spawn(Class::CatchUp, self.clone().read_ahead(key, *pointer));
            }
            return RemoteRead::Records(chunks, aborted);
        }
        if read.is_none() && self.begin_load(key) {
            self.client.io().spawn(Class::CatchUp, self.clone().load(key, *pointer));
        }
        let failures = self.failures.borrow();
        let lasting = failures.get(&key).filter(|it| it.ended.since(it.began) >= FAILURE_TIMEOUT);
        lasting.map_or(RemoteRead::Loading, |it| RemoteRead::Failed(it.error.clone()))
    }

    /// Waits until reading one of `offsets` again is worthwhile. Each is a partition, its generation and an offset.
    pub(crate) async fn wait_for_any(&self, offsets: &[Key]) {
        let is_loading = |key: &Key| {
            let is_queued = || self.loads.borrow().contains_key(key) || self.loads.borrow().len() >= MAX_LOADS;
            self.with_block(*key, |block| block.progress == Progress::Loading).unwrap_or_else(is_queued)
        };
        self.changed.wait_until(|| (!offsets.iter().all(is_loading)).then_some(())).await;
    }

    /// Frees the blocks that have expired, and forgets the failures of offsets that are no longer read.
    pub(crate) fn expire(&self) {
        let now = self.client.io().now();
        self.blocks
            .borrow_mut()
            .retain(|_, it| it.progress == Progress::Loading || now.since(it.last_use) < BLOCK_LIFETIME);
        let is_retried =
            |key: &Key, it: &Failures| self.loads.borrow().contains_key(key) || now.since(it.ended) < MAX_RETRY_GAP;
        self.failures.borrow_mut().retain(|key, it| is_retried(key, it));
    }

    /// Returns the first record in `offsets` that has a timestamp of at least `target` (TS21).
    pub(crate) async fn find_by_time(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
        offsets: std::ops::Range<i64>,
        target: i64,
    ) -> Result<Option<TimedOffset>, StoreError> {
        let (mut next, yield_budget) = (offsets.start, YieldBudget::new(self.client.io()));
        while let Some(object) = self.catalog.find(id, pointer, next, target).await?.filter(|it| it.from < offsets.end)
        {
            let index = self.catalog.index(id, &object).await?;
            for range in index.ranges_from(next).iter().filter(|range| range.max_timestamp >= target) {
                let _memory = self.reserve(range.length as usize).await;
                let bytes = self.get(id, &object, &[*range]).await?.remove(0);
                let mut scratch = Scratch::new();
                for batch in batches(&bytes).flatten().filter(|batch| batch.last_offset() >= offsets.start) {
                    if let Some(found) =
                        first_in_batch(&batch, target, offsets.start, &mut scratch, &yield_budget).await
                    {
                        return Ok(Some(found).filter(|found| found.offset < offsets.end));
                    }
                }
            }
            next = object.to;
        }
        Ok(None)
    }

    /// Calls `action` with the block that covers the offset of `key`, if there is one.
    fn with_block<T>(&self, key: Key, action: impl FnOnce(&mut Block) -> T) -> Option<T> {
        let mut blocks = self.blocks.borrow_mut();
        let (_, block) = blocks.range_mut((key.0, key.1, 0)..=key).next_back()?;
        (block.to > key.2).then(|| action(block))
    }

    fn begin_load(&self, key: Key) -> bool {
        let mut loads = self.loads.borrow_mut();
        loads.len() < MAX_LOADS && !loads.contains_key(&key) && loads.insert(key, true).is_none()
    }

    fn end_load(&self, key: Key) {
        self.loads.borrow_mut().remove(&key);
        self.changed.notify();
    }

    /// Loads the checksum range with the offset of `key`.
    async fn load(self: Rc<Self>, key: Key, pointer: RemotePointer) {
        let (io, began) = (self.client.io(), self.client.io().now());
        let loaded = async {
            let (object, index) = self.locate(key, &pointer).await?;
            let ranges = &index.ranges_from(key.2)[..1];
            // Read-ahead may serve the reader meanwhile. A block that is never read would hold memory until it expires.
            let is_served = || (!self.loads.borrow()[&key] || self.with_block(key, |_| ()).is_some()).then_some(None);
            let reserved = async { Some(self.reserve(ranges[0].length as usize).await) };
            let Some(memory) = or(self.changed.wait_until(is_served), reserved).await else { return Ok(()) };
            match self.add_block(key, &index, ranges, memory, false) {
                Some(block) => self.fill_block(block, &object, ranges).await,
                None => Ok(()),
            }
        };
        if let Err(mut error) = loaded.await {
            // In the wrong store, every object is missing.
            if error.kind.is_object_lost()
                && let Err(wrong_store) = (self.check_store)().await
            {
                error = wrong_store;
            }
            self.record_failure(key, began, error);
            io.sleep(RETRY_DELAY).await;
        } else {
            self.failures.borrow_mut().remove(&key);
        }
        self.end_load(key);
    }

    /// Records the failure of a load that started at `began`. One damaged response at the end of an outage must not
    /// count as a lost object, so the series starts again when the kind of failure changes.
    fn record_failure(&self, key: Key, began: Instant, error: StoreError) {
        let mut all = self.failures.borrow_mut();
        let series = all.remove(&key).filter(|it| it.error.kind.is_object_lost() == error.kind.is_object_lost());
        if all.len() < MAX_LOADS {
            all.insert(
                key,
                Failures { began: series.map_or(began, |it| it.began), ended: self.client.io().now(), error },
            );
        }
    }

    /// Starts loading the blocks after the one with the offset of `key`. A failure is left to the read that needs them.
    async fn read_ahead(self: Rc<Self>, key: Key, pointer: RemotePointer) {
        let max_bytes = (self.pool.limit() / (READ_AHEAD_BLOCKS + 3)).min(MAX_READ_AHEAD_BYTES);
        let mut next = key;
        for _ in 0..=READ_AHEAD_BLOCKS {
            if let Some(to) = self.with_block(next, |block| block.to) {
                next.2 = to;
                continue;
            }
            if next == key || next.2 >= pointer.end {
                break;
            }
            let Ok((object, index)) = self.locate(next, &pointer).await else { break };
            let ranges = index.ranges_from(next.2);
            let length = |range: &RemoteChecksumRange| (range.position + range.length - ranges[0].position) as usize;
            let fitting = ranges.iter().take_while(|range| range.part == ranges[0].part && length(range) <= max_bytes);
            let ranges = ranges[..fitting.count().max(1)].to_vec();
            let bytes: usize = ranges.iter().map(|range| range.length as usize).sum();
            // A quarter stays free, so that the loads that readers wait for rarely have to evict these blocks.
            let with_margin = bytes + self.pool.limit() / 4;
            let fits = with_margin <= self.pool.limit() && self.waiting.get() == 0;
            let Some(mut memory) = fits.then(|| self.try_reserve(with_margin, Progress::Finished)).flatten() else {
                break;
            };
            memory.resize(bytes.max(self.min_block_bytes()));
            let Some(block) = self.add_block(next, &index, &ranges, memory, true) else { break };
            next.2 = ranges[ranges.len() - 1].to;
            let reader = self.clone();
            self.client
                .io()
                .spawn(Class::CatchUp, async move { drop(reader.fill_block(block, &object, &ranges).await) });
        }
        self.end_load(key);
    }

    /// Returns the object that covers the offset of `key`, and its index, which has a range for that offset.
    async fn locate(&self, key: Key, pointer: &RemotePointer) -> Result<(Entry, Rc<ObjectIndex>), StoreError> {
        let object = self.catalog.object_at(key.0, pointer, key.2).await?;
        let index = self.catalog.index(key.0, &object).await?;
        assert!(
            index.ranges_from(key.2).first().is_some_and(|range| range.from <= key.2),
            "an index covers its object"
        );
        Ok((object, index))
    }

    /// Adds an empty block for `ranges` and returns its key, unless another load has added one for the offset of `key`.
    fn add_block(
        &self,
        key: Key,
        index: &ObjectIndex,
        ranges: &[RemoteChecksumRange],
        memory: PoolMemory,
        is_read_ahead: bool,
    ) -> Option<Key> {
        if self.with_block(key, |_| ()).is_some() {
            return None;
        }
        let (from, to, last_use) = (ranges[0].from, ranges[ranges.len() - 1].to, self.client.io().now());
        let aborted =
            index.aborted.iter().filter(|it| it.first_offset < to && it.last_offset >= from).copied().collect();
        let block = Block {
            to,
            ranges: Vec::new(),
            aborted,
            is_read_ahead,
            progress: Progress::Loading,
            last_use,
            _memory: memory,
        };
        self.blocks.borrow_mut().insert((key.0, key.1, from), block);
        Some((key.0, key.1, from))
    }

    async fn fill_block(&self, key: Key, object: &Entry, ranges: &[RemoteChecksumRange]) -> Result<(), StoreError> {
        let loaded = self.get(key.0, object, ranges).await;
        let mut blocks = self.blocks.borrow_mut();
        let mut block = blocks.remove(&key).expect("a block is not evicted while it is being loaded");
        self.changed.notify();
        block.ranges = ranges.iter().copied().zip(loaded?).collect();
        block.to = block.ranges[block.ranges.len() - 1].0.to;
        block.progress = if block.is_read_ahead { Progress::Prefetched } else { Progress::Unread };
        block.last_use = self.client.io().now();
        blocks.insert(key, block);
        Ok(())
    }

    async fn get(
        &self,
        id: PartitionId,
        object: &Entry,
        ranges: &[RemoteChecksumRange],
    ) -> Result<Vec<Bytes>, StoreError> {
        let began = self.client.io().now();
        let pieces: Vec<_> = ranges.iter().map(|range| Checksum { bytes: range.length, crc: range.crc }).collect();
        let loaded = self.client.get(&names::part(id, &object.stem, ranges[0].part), ranges[0].position, &pieces).await;
        if planted!(LoadEndsWithRequest) && self.client.io().now().since(began) > Duration::from_millis(500) {
            return Err(StoreError::new(crate::io::store::StoreErrorKind::Unavailable, "the fetch has returned"));
        }
        loaded
    }

    /// Returns the least memory that a block counts for.
    fn min_block_bytes(&self) -> usize {
        self.pool.limit() / MAX_BLOCKS
    }

    /// Waits for memory, behind all earlier loads.
    async fn reserve(&self, bytes: usize) -> PoolMemory {
        struct Waiting<'a>(&'a Cell<usize>);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.update(|count| count - 1);
            }
        }
        self.waiting.update(|count| count + 1);
        let (_waiting, _turn) = (Waiting(&self.waiting), self.queue.lock().await);
        loop {
            let seen = self.changed.generation();
            if let Some(memory) = self.try_reserve(bytes, Progress::Prefetched) {
                return memory;
            }
            or(self.changed.notified_since(seen), self.client.io().sleep(RETRY_DELAY)).await;
            self.expire();
        }
    }

    /// Reserves memory for a block, evicting blocks that have been read at least as far as `min_progress`.
    fn try_reserve(&self, bytes: usize, min_progress: Progress) -> Option<PoolMemory> {
        let mut blocks = self.blocks.borrow_mut();
        loop {
            if let Some(memory) = self.pool.try_reserve(bytes.max(self.min_block_bytes())) {
                return Some(memory);
            }
            let evictable = blocks.iter().filter(|(_, block)| block.progress >= min_progress);
            let (&key, _) = evictable.min_by_key(|(_, block)| (std::cmp::Reverse(block.progress), block.last_use))?;
            blocks.remove(&key);
        }
    }
}
