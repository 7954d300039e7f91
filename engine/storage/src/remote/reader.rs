//! Reads records from the store through a cache (TS19, TS20).
//!
//! A read that misses starts a *load* and returns no records. The load outlives the request: it finds the object and its
//! index, reserves memory, and reads one checksum range into a *block*. A block carries its aborted transactions, so it
//! can be served after its index has left the cache. A reader that finishes a block starts larger loads of the following
//! ones, from free memory only.
//!
//! Invariant: a reader's progress does not depend on how long a block stays cached. A fetch waits for the loads that it
//! starts; see [`RemoteReader::prepare_reads`]. If that wait was too short and the block leaves the cache unread, the
//! next fetch of the offset waits much longer. If a fetch needs more blocks than the cache holds, its partitions take
//! turns.

mod search;

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_metadata::remote::RemotePointer;
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use engine_runtime::io::{Class, Instant, LocalFuture};
use engine_runtime::memory::MemoryBudget;
use futures_lite::future::or;
use wire::record::batches;

use super::backoff::Backoff;
use super::catalog::{Catalog, Loaded};
use super::client::StoreClient;
use super::index::{ObjectIndex, RemoteChecksumRange};
use super::manifest::Entry;
use super::memory::{MemoryPool, PoolMemory};
use super::names;
use crate::log::PartitionId;
use crate::log::partition::reader::ReadBounds;
use crate::log::partition::tail::BatchCollector;
use crate::log::producers::aborted::{AbortedTransaction, listed_for};

/// The cache's size, in 64ths of the core's memory.
const CACHE_SHARES: usize = 4;
/// Limits the time that a search for an evictable block takes.
const MAX_BLOCKS: usize = 2_048;
const MAX_READ_AHEAD_BYTES: usize = 8 << 20;
const READ_AHEAD_BLOCKS: usize = 4;
/// How long after its last use a block counts as finished.
const BLOCK_IDLE_TIME: Duration = Duration::from_secs(5);
/// How long after its last use a block that has not been read to its end is kept, if no load needs its memory.
const BLOCK_LIFETIME: Duration = Duration::from_mins(1);
/// How long a new block cannot be evicted, so that the fetch that has waited for it can read it.
const BLOCK_PROTECTION: Duration = Duration::from_secs(2);
const MAX_LOADS: usize = 4_096;
/// How long a fetch waits for the load of an offset whose previous load was wasted. Clients wait 30 s for a response.
const MAX_REPEATED_LOAD_WAIT: Duration = Duration::from_secs(10);
/// The number of wasted loads from which an offset is loaded before the other offsets of its fetch.
const MIN_WASTED_LOADS_FOR_PRIORITY: u32 = 2;
/// How long after the last miss a load without a waiting fetch still waits for memory.
const MAX_UNWANTED_TIME: Duration = Duration::from_secs(1);
/// The interval at which a load that waits for memory looks for blocks that have become evictable with time.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the loads of an offset must have failed before its readers get an error (TS22).
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How many loads in a row must find an object missing or corrupt before its readers get an error.
const MIN_LOSSES: u32 = 8;
/// How long a failure describes the store. A later read first waits for the outcome of another load.
const FAILURE_VALIDITY: Duration = Duration::from_secs(10);
/// How long the reads of an offset must have failed before the status reports it.
const MIN_REPORTED_FAILURE_TIME: Duration = Duration::from_secs(5);
/// How long the status reports a failure that no reader has repeated.
const FAILURE_REPORT_TIME: Duration = Duration::from_mins(1);
/// The offset in the key under which the failures of a partition's searches by time are recorded.
const SEARCH_OFFSET: i64 = -1;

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
    /// Each range with its bytes. Empty while the block is being loaded. Of a corrupt range, only an intact part.
    ranges: Vec<(RemoteChecksumRange, Bytes)>,
    aborted: Vec<AbortedTransaction>,
    /// The offset that a reader has missed, or `None` for a block that was read ahead.
    missed_offset: Option<i64>,
    progress: Progress,
    last_use: Instant,
    _memory: PoolMemory,
}

impl Block {
    /// Returns the progress that decides about the block's eviction. It rises while the block is not used.
    fn eviction_rank(&self, now: Instant) -> Progress {
        match (self.progress, now.since(self.last_use)) {
            (Progress::Loading, _) => Progress::Loading,
            (_, idle) if idle >= BLOCK_IDLE_TIME => Progress::Finished,
            (Progress::Unread, idle) if idle >= BLOCK_PROTECTION => Progress::Prefetched,
            (progress, _) => progress,
        }
    }
}

/// A running load, or a task that is starting read-ahead.
struct Load {
    began: Instant,
    /// The time of the last read of the offset, if that read has missed.
    last_miss: Option<Instant>,
    /// True if the previous load of the offset has just failed.
    is_retry: bool,
    /// True if a load of the offset was wasted since its last read.
    is_repeated: bool,
    /// Each fetch that waits for the load holds a clone.
    waiters: Rc<()>,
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
    count: u32,
    backoff: Backoff,
    error: StoreError,
}

impl Failures {
    fn is_recent(&self, now: Instant) -> bool {
        now.since(self.ended) < FAILURE_VALIDITY
    }

    fn has_lasted(&self, time: Duration) -> bool {
        self.ended.since(self.began) >= time && (self.count >= MIN_LOSSES || !self.error.kind.is_object_lost())
    }
}

pub(crate) struct RemoteReader {
    client: Rc<StoreClient>,
    catalog: Rc<Catalog>,
    check_store: StoreCheck,
    pool: Rc<MemoryPool>,
    /// By first offset.
    blocks: RefCell<BTreeMap<Key, Block>>,
    loads: RefCell<BTreeMap<Key, Load>>,
    /// The number of wasted loads of each offset since its last read or failure. A load is wasted if its block leaves
    /// the cache unread, or if it stops waiting for memory.
    wasted: RefCell<BTreeMap<Key, u32>>,
    failures: RefCell<BTreeMap<Key, Failures>>,
    /// True if the last load that ended has failed for another reason than a missing or corrupt object. No fetch then
    /// waits longer for a repeated load. A missing object says nothing about the store, because a commit can delete an
    /// object or a manifest during its load.
    is_failing: Cell<bool>,
    /// Lets one search at a time decompress a batch, because a producer can make the window large.
    decompression: FifoLock,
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
            wasted: RefCell::default(),
            failures: RefCell::default(),
            is_failing: Cell::new(false),
            decompression: FifoLock::default(),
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
            let aborted = listed_for(aborted, &chunks);
            (block.progress, block.last_use) =
                (if end < block.to { Progress::PartlyRead } else { Progress::Finished }, now);
            Some((chunks, aborted, block.missed_offset.is_none() || end >= block.to))
        });
        if let Some(Some((chunks, aborted, is_sequential))) = read {
            self.loads.borrow_mut().entry(key).and_modify(|load| load.last_miss = None);
            self.failures.borrow_mut().remove(&key);
            self.wasted.borrow_mut().remove(&key);
            self.changed.notify();
            if is_sequential && self.waiting.get() == 0 && self.begin_load(key) {
                self.client.io().spawn(Class::CatchUp, self.clone().read_ahead(key, *pointer));
            }
            return RemoteRead::Records(chunks, aborted);
        }
        self.load_if_missing(key, pointer);
        let is_retrying = self.loads.borrow().get(&key).is_some_and(|load| load.is_retry);
        let failures = self.failures.borrow();
        let lasting =
            failures.get(&key).filter(|it| it.has_lasted(FAILURE_TIMEOUT) && (is_retrying || it.is_recent(now)));
        lasting.map_or(RemoteRead::Loading, |it| RemoteRead::Failed(it.error.clone()))
    }

    /// Starts the loads that reads of `positions` need, and waits for them. Each position is a partition, its pointer
    /// and an offset.
    ///
    /// A load is awaited until `max_wait` after its start, so a store that hangs delays only one of a consumer's
    /// fetches. A load that follows a failed one is not awaited, and one that follows a wasted one is awaited for
    /// longer. If the cache is full, the wait ends as soon as one position can be read, because only a read makes
    /// space.
    ///
    /// Loads get memory in the order in which they find their objects, so the same partition could lose in every fetch.
    /// The offsets with the most wasted loads are therefore loaded first. The other loads start up to `max_wait` later.
    pub(crate) async fn prepare_reads(
        self: &Rc<Self>,
        positions: &[(PartitionId, RemotePointer, i64)],
        max_wait: Duration,
    ) {
        if planted!(SlowConsumerMissesBlock) {
            return;
        }
        let keys = positions.iter().map(|(id, pointer, offset)| (*id, pointer.generation, *offset));
        let missing = keys.filter(|key| self.with_block(*key, |_| ()).is_none());
        let most_wasted = missing.map(|key| self.wasted_loads(key)).max().unwrap_or(0);
        if most_wasted >= MIN_WASTED_LOADS_FOR_PRIORITY {
            self.client.io().timeout(max_wait, self.load_and_wait(positions, most_wasted, max_wait)).await;
        }
        self.load_and_wait(positions, 0, max_wait).await;
    }

    /// Starts the loads of those `positions` that have at least `min_wasted_loads`, and waits as
    /// [`RemoteReader::prepare_reads`] describes.
    async fn load_and_wait(
        self: &Rc<Self>,
        positions: &[(PartitionId, RemotePointer, i64)],
        min_wasted_loads: u32,
        max_wait: Duration,
    ) {
        let io = self.client.io();
        let mut keys = Vec::with_capacity(positions.len());
        for (id, pointer, offset) in positions {
            let key = (*id, pointer.generation, *offset);
            // The loads for the other positions must not evict a block that this fetch is about to read.
            self.with_block(key, |block| {
                if planted!(FetchEvictsOwnBlock) {
                    return;
                }
                block.progress = block.progress.min(Progress::Unread);
                block.last_use = io.now();
            });
            if self.wasted_loads(key) >= min_wasted_loads {
                self.load_if_missing(key, pointer);
            }
            keys.push(key);
        }
        let _waiters = self.join_loads(&keys);
        let is_loaded = |key: &Key| self.with_block(*key, |block| block.progress != Progress::Loading) == Some(true);
        let deadline_of = |key: &Key| {
            let loads = self.loads.borrow();
            let load =
                loads.get(key).filter(|load| !load.is_retry && !is_loaded(key) && !self.has_just_failed(*key))?;
            let is_long = load.is_repeated && !self.is_failing.get();
            Some(load.began + if is_long { max_wait.max(MAX_REPEATED_LOAD_WAIT) } else { max_wait })
        };
        loop {
            let seen = self.changed.generation();
            let Some(deadline) = keys.iter().filter_map(deadline_of).find(|deadline| *deadline > io.now()) else {
                return;
            };
            if self.waiting.get() > 0 && keys.iter().any(is_loaded) {
                return;
            }
            io.timeout_at(deadline, self.changed.notified_since(seen)).await;
        }
    }

    /// Waits until reading one of `offsets` again is worthwhile. Each is a partition, its generation and an offset.
    pub(crate) async fn wait_for_any(&self, offsets: &[Key]) {
        let is_loading = |key: &Key| {
            let is_queued = || self.loads.borrow().contains_key(key) || self.loads.borrow().len() >= MAX_LOADS;
            self.with_block(*key, |block| block.progress == Progress::Loading).unwrap_or_else(is_queued)
        };
        let _waiters = self.join_loads(offsets);
        self.changed.wait_until(|| (!offsets.iter().all(is_loading)).then_some(())).await;
    }

    /// Frees the blocks that have expired.
    pub(crate) fn expire(&self) {
        let now = self.client.io().now();
        let allowance = self.pool.budget().allowance();
        let has_expired = |_: &Key, block: &mut Block| {
            if planted!(SlowConsumerMissesBlock) {
                return block.progress != Progress::Loading && now.since(block.last_use) >= BLOCK_IDLE_TIME;
            }
            let is_contended = || allowance.has_waiters() && self.holds_permit(block);
            let lifetime = match block.progress {
                Progress::Finished if is_contended() => Duration::ZERO,
                Progress::Finished => BLOCK_IDLE_TIME,
                _ if is_contended() => BLOCK_PROTECTION,
                _ => BLOCK_LIFETIME,
            };
            block.progress != Progress::Loading && now.since(block.last_use) >= lifetime
        };
        self.blocks.borrow_mut().extract_if(.., has_expired).for_each(|(key, block)| self.discard(key, block));
    }

    /// Returns a partition whose reads keep failing, and the error.
    pub(crate) fn lasting_failure(&self) -> Option<(PartitionId, StoreError)> {
        let now = self.client.io().now();
        let is_reported =
            |it: &Failures| it.has_lasted(MIN_REPORTED_FAILURE_TIME) && now.since(it.ended) < FAILURE_REPORT_TIME;
        self.failures.borrow().iter().find(|(_, it)| is_reported(it)).map(|(key, it)| (key.0, it.error.clone()))
    }

    /// Drops a block that has left the cache.
    fn discard(&self, key: Key, block: Block) {
        if let Some(offset) = block.missed_offset.filter(|_| block.progress == Progress::Unread) {
            self.record_waste((key.0, key.1, offset));
        }
    }

    fn record_waste(&self, key: Key) {
        let mut wasted = self.wasted.borrow_mut();
        // Most entries of a full set belong to readers that have left.
        if wasted.len() >= 2 * MAX_LOADS {
            wasted.clear();
        }
        let count = wasted.entry(key).or_default();
        *count = count.saturating_add(1);
    }

    fn wasted_loads(&self, key: Key) -> u32 {
        self.wasted.borrow().get(&key).copied().unwrap_or(0)
    }

    fn has_just_failed(&self, key: Key) -> bool {
        self.failures.borrow().get(&key).is_some_and(|it| it.is_recent(self.client.io().now()))
    }

    /// Keeps the running loads of `keys` from giving up, until the result is dropped.
    fn join_loads(&self, keys: &[Key]) -> Vec<Rc<()>> {
        let loads = self.loads.borrow();
        keys.iter().filter_map(|key| Some(loads.get(key)?.waiters.clone())).collect()
    }

    fn load_if_missing(self: &Rc<Self>, key: Key, pointer: &RemotePointer) {
        if self.with_block(key, |_| ()).is_some() {
            return;
        }
        let io = self.client.io();
        self.loads.borrow_mut().entry(key).and_modify(|load| load.last_miss = Some(io.now()));
        if self.begin_load(key) {
            io.spawn(Class::CatchUp, self.clone().load(key, *pointer));
        }
    }

    /// Calls `action` with the block that covers the offset of `key`, if there is one.
    fn with_block<T>(&self, key: Key, action: impl FnOnce(&mut Block) -> T) -> Option<T> {
        let mut blocks = self.blocks.borrow_mut();
        let (_, block) = blocks.range_mut((key.0, key.1, 0)..=key).next_back()?;
        let has_begun = block.ranges.first().is_none_or(|(range, _)| range.from <= key.2);
        (has_begun && block.to > key.2).then(|| action(block))
    }

    fn begin_load(&self, key: Key) -> bool {
        let mut loads = self.loads.borrow_mut();
        if loads.len() >= MAX_LOADS || loads.contains_key(&key) {
            return false;
        }
        let began = self.client.io().now();
        let is_retry = self.has_just_failed(key);
        let is_repeated = self.wasted_loads(key) > 0;
        loads.insert(key, Load { began, last_miss: Some(began), is_retry, is_repeated, waiters: Rc::default() });
        true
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
            let is_served = || self.loads.borrow()[&key].last_miss.is_none() || self.with_block(key, |_| ()).is_some();
            let is_unwanted = || {
                let load = &self.loads.borrow()[&key];
                Rc::strong_count(&load.waiters) == 1
                    && load.last_miss.is_none_or(|at| io.now().since(at) >= MAX_UNWANTED_TIME)
            };
            let reserved = async {
                let memory = self.reserve(ranges[0].length as usize, is_unwanted).await;
                if memory.is_none() {
                    self.record_waste(key);
                }
                memory
            };
            let served = self.changed.wait_until(|| is_served().then_some(None));
            let Some(memory) = or(served, reserved).await else { return Ok(()) };
            let Some(block) = self.add_block(key, &index, ranges, memory, Some(key.2)) else { return Ok(()) };
            self.fill_block(block, &object, ranges).await
        };
        if let Err(mut error) = loaded.await {
            // In the wrong store, every object is missing.
            if error.kind.is_object_lost()
                && let Err(wrong_store) = (self.check_store)().await
            {
                error = wrong_store;
            }
            self.is_failing.set(!error.kind.is_object_lost());
            self.wasted.borrow_mut().remove(&key);
            io.sleep_until(self.record_failure(key, began, error)).await;
        } else {
            self.end_failures(key);
        }
        self.end_load(key);
        // An oversized block must not wait for the periodic expiry, because other cores may need its permit.
        while self.with_block(key, |block| self.holds_permit(block)) == Some(true) {
            io.sleep(MEMORY_CHECK_INTERVAL).await;
            self.expire();
        }
    }

    /// Returns true if `block` holds a permit of the node's allowance.
    fn holds_permit(&self, block: &Block) -> bool {
        block.ranges.first().is_some_and(|(_, bytes)| self.pool.budget().allowance().covers(bytes))
    }

    /// Records the failure of a load that started at `began`, and returns the time for the next. One damaged response
    /// at the end of an outage must not count as a lost object, so the series starts again when the kind of failure
    /// changes.
    ///
    /// A series does not end with time, or a consumer that seldom fetches would never get an error.
    fn record_failure(&self, key: Key, began: Instant, error: StoreError) -> Instant {
        let io = self.client.io();
        let mut all = self.failures.borrow_mut();
        if planted!(OutageCountsAsLoss) {
            all.entry(key).and_modify(|it| it.error = error.clone());
        }
        let series = all.remove(&key).filter(|it| it.error.kind.is_object_lost() == error.kind.is_object_lost());
        let (began, count, mut backoff) =
            series.map_or((began, 0, Backoff::default()), |it| (it.began, it.count, it.backoff));
        backoff.extend(io, Backoff::MAX_FOR_CLIENTS);
        if all.len() >= MAX_LOADS {
            all.retain(|_, it| it.is_recent(io.now()));
        }
        if all.len() < MAX_LOADS {
            all.insert(key, Failures { began, ended: io.now(), count: count.saturating_add(1), backoff, error });
        }
        self.changed.notify();
        backoff.until
    }

    /// Ends the series of failures of `key`, because a load has succeeded.
    fn end_failures(&self, key: Key) {
        if planted!(FailuresOutliveLoad) {
            return;
        }
        self.failures.borrow_mut().remove(&key);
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
            let is_oversized = bytes > self.pool.budget().oversized_bytes();
            let fits = with_margin <= self.pool.limit() && !is_oversized && self.waiting.get() == 0;
            let Some(mut memory) = fits.then(|| self.try_reserve(with_margin, Progress::Finished)).flatten() else {
                break;
            };
            memory.resize(bytes.max(self.min_block_bytes()));
            let Some(block) = self.add_block(next, &index, &ranges, memory, None) else { break };
            next.2 = ranges[ranges.len() - 1].to;
            let reader = self.clone();
            self.client
                .io()
                .spawn(Class::CatchUp, async move { drop(reader.fill_block(block, &object, &ranges).await) });
        }
        self.end_load(key);
    }

    /// Returns the object that covers the offset of `key`, and its index, which has a range for that offset.
    async fn locate(&self, key: Key, pointer: &RemotePointer) -> Result<(Entry, Rc<Loaded<ObjectIndex>>), StoreError> {
        let object = self.catalog.object_at(key.0, pointer, key.2).await?;
        let index = self.catalog.index(key.0, &object).await?;
        Ok((object, index))
    }

    /// Adds an empty block for `ranges` and returns its key, unless another load has added one for the offset of `key`.
    fn add_block(
        &self,
        key: Key,
        index: &ObjectIndex,
        ranges: &[RemoteChecksumRange],
        mut memory: PoolMemory,
        missed_offset: Option<i64>,
    ) -> Option<Key> {
        if self.with_block(key, |_| ()).is_some() {
            return None;
        }
        let (from, to, last_use) = (ranges[0].from, ranges[ranges.len() - 1].to, self.client.io().now());
        let aborted: Vec<_> =
            index.aborted.iter().filter(|it| it.first_offset < to && it.last_offset >= from).copied().collect();
        memory.grow(aborted.capacity() * size_of::<AbortedTransaction>());
        let block = Block {
            to,
            ranges: Vec::new(),
            aborted,
            missed_offset,
            progress: Progress::Loading,
            last_use,
            _memory: memory,
        };
        self.blocks.borrow_mut().insert((key.0, key.1, from), block);
        Some((key.0, key.1, from))
    }

    async fn fill_block(&self, key: Key, object: &Entry, ranges: &[RemoteChecksumRange]) -> Result<(), StoreError> {
        let mut loaded = self.get(key.0, object, ranges).await.map(|all| ranges.iter().copied().zip(all).collect());
        let missed_offset = self.blocks.borrow()[&key].missed_offset;
        // An oversized range is a single batch.
        if loaded.as_ref().is_err_and(|error| error.kind == StoreErrorKind::Corrupt)
            && ranges[0].length as usize <= self.pool.budget().oversized_bytes()
            && let Some(offset) = missed_offset
            && let name = names::part(key.0, &object.stem, ranges[0].part)
            && let Some(part) = self.client.salvage_batches(&name, ranges[0], offset).await
        {
            loaded = Ok(vec![part]);
        }
        let mut blocks = self.blocks.borrow_mut();
        let mut block = blocks.remove(&key).expect("a block is not evicted while it is being loaded");
        self.changed.notify();
        block.ranges = loaded?;
        block.to = block.ranges[block.ranges.len() - 1].0.to;
        block.progress = if block.missed_offset.is_some() { Progress::Unread } else { Progress::Prefetched };
        block.last_use = self.client.io().now();
        blocks.insert(key, block);
        self.is_failing.set(false);
        Ok(())
    }

    async fn get(
        &self,
        id: PartitionId,
        object: &Entry,
        ranges: &[RemoteChecksumRange],
    ) -> Result<Vec<Bytes>, StoreError> {
        let budget = self.pool.budget();
        // An oversized range is loaded alone.
        let length = ranges[0].length as usize;
        let permit =
            if length > budget.oversized_bytes() { Some(budget.allowance().acquire(length).await) } else { None };
        let began = self.client.io().now();
        let loaded = self.client.get_batches(&names::part(id, &object.stem, ranges[0].part), ranges).await;
        if planted!(LoadEndsWithRequest) && self.client.io().now().since(began) > Duration::from_millis(500) {
            return Err(StoreError::new(StoreErrorKind::Unavailable, "the fetch has returned"));
        }
        let mut loaded = loaded?;
        if let Some(permit) = permit {
            loaded[0] = permit.attach(std::mem::take(&mut loaded[0]));
        }
        Ok(loaded)
    }

    /// Returns the least memory that a block counts for.
    fn min_block_bytes(&self) -> usize {
        self.pool.limit() / MAX_BLOCKS
    }

    /// Waits for memory, behind all earlier loads. Once `is_unwanted` holds, takes only the memory of finished blocks,
    /// or returns `None`. The loads of a reader that has left thus do not hold up the others.
    async fn reserve(&self, bytes: usize, is_unwanted: impl Fn() -> bool) -> Option<PoolMemory> {
        struct Waiting<'a>(&'a Cell<usize>);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.update(|count| count - 1);
            }
        }
        self.waiting.update(|count| count + 1);
        let (_waiting, _turn) = (Waiting(&self.waiting), self.queue.lock().await);
        let mut is_announced = false;
        while !is_unwanted() {
            if let Some(memory) = self.try_reserve(bytes, Progress::Prefetched) {
                return Some(memory);
            }
            // Tell the waiting fetches that the cache is full.
            if !std::mem::replace(&mut is_announced, true) {
                self.changed.notify();
            }
            let changed = self.changed.notified_since(self.changed.generation());
            self.client.io().timeout(MEMORY_CHECK_INTERVAL, changed).await;
        }
        self.try_reserve(bytes, Progress::Finished)
    }

    /// Reserves memory for a block, evicting blocks that have been read at least as far as `min_progress`.
    fn try_reserve(&self, bytes: usize, min_progress: Progress) -> Option<PoolMemory> {
        let mut blocks = self.blocks.borrow_mut();
        loop {
            if let Some(memory) = self.pool.try_reserve(bytes.max(self.min_block_bytes())) {
                return Some(memory);
            }
            let now = self.client.io().now();
            let ranked = blocks.iter().map(|(key, block)| (block.eviction_rank(now), Reverse(block.last_use), *key));
            let (.., key) = ranked.max().filter(|(rank, ..)| *rank >= min_progress)?;
            self.discard(key, blocks.remove(&key)?);
        }
    }
}
