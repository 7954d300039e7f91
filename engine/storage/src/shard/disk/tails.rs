//! Memory accounting and eviction for log tails: the most recent batches of each log, kept in memory because they are
//! not in a segment yet or are likely to be read.
//!
//! Invariant: a batch is never evicted before it is written to its segment. After that, it is evicted as needed to stay
//! within the cache budget. That budget comes from the node's [pool](engine_runtime::memory::CachePool), and
//! shrinks while the node's [allowance](engine_runtime::memory::Allowance) is in use.
//!
//! After a deletion, the freed arena blocks are *retained*: they stay in the buffer pool for new batches, and count
//! against the cache budget. They give way before any cached batch does.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::Instant;
use engine_runtime::io::buffer::arena::BlockId;
use engine_runtime::io::buffer::{pool_limit, set_block_budget, set_pool_limit};
use engine_runtime::limits::{DIRECT_QUEUE_BYTES, DIRECT_QUEUE_MEMORY_DIVISOR, TAIL_EVICTION_BATCH};
use engine_runtime::memory::{CacheGrant, CacheUsage, Class as Memory, Reservation};

use crate::log::partition::direct::QueueLevel;
use crate::log::partition::tail_cache::{CHUNK_OVERHEAD_BYTES, TailCache};
use crate::log::partition::undrained::UndrainedTotal;
use crate::log::{Log, PartitionId};
use crate::shard::context::ShardContext;

/// Maximum number of cached chunks of batches that are examined in one time slice, before yielding to other tasks.
/// Applies while deleted partitions are purged from the cache.
const MAX_CHUNKS_PER_SLICE: usize = 10_000;
/// How often the cache is shrunk while the node's allowance is in use.
const SHRINK_INTERVAL: Duration = Duration::from_millis(20);
/// How long an oversized use of memory waits for this shard's drains. A disk that hangs must not block it.
const MAX_SHRINK_TIME: Duration = Duration::from_secs(1);
/// How often a shard that appends reports its use to the node's pool, which takes a lock.
const UPDATE_INTERVAL: Duration = Duration::from_millis(10);
/// How often every shard reports its contribution while the pool has loans.
const LOAN_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the blocks of deleted partitions are retained.
const RETAINED_BLOCKS_TIME: Duration = Duration::from_secs(60);

/// Manages the memory of a shard's log tails. A tail is a log's most recent batches, which are kept in memory.
///
/// It evicts batches to stay within the memory budget, and counts the bytes not yet written to segment files.
pub(crate) struct Tails {
    context: Rc<ShardContext>,
    cache: RefCell<TailCache>,
    /// Total bytes of undrained records: those not yet written to segment files, which must therefore stay in memory.
    /// Appends wait once this reaches [`Tails::max_undrained`].
    undrained: UndrainedTotal,
    max_undrained: usize,
    /// While the drains are late, a lower limit on the bytes that wait for them.
    paced_limit: Cell<Option<usize>>,
    /// Two memory reservations: one for batches not yet written to segments, one for the other cached batches.
    reservations: RefCell<[Reservation; 2]>,
    /// The latest answer of the node's pool, and its time.
    grant: Cell<(CacheGrant, Instant)>,
    /// The bytes of the cached and the retained blocks together, which the buffer pool knows as its block budget.
    block_budget: Cell<usize>,
    /// The bytes of the retained blocks.
    retained: Cell<usize>,
    /// When the retained blocks expire.
    retained_until: Cell<Instant>,
}

impl Tails {
    pub(crate) fn new(context: &Rc<ShardContext>) -> Tails {
        Tails {
            context: context.clone(),
            cache: RefCell::new(TailCache::new(0, CHUNK_OVERHEAD_BYTES)),
            grant: Cell::default(),
            block_budget: Cell::default(),
            retained: Cell::default(),
            retained_until: Cell::default(),
            undrained: UndrainedTotal::default(),
            paced_limit: Cell::default(),
            max_undrained: context.memory_budget.limit(Memory::Undrained),
            reservations: RefCell::new(
                [Memory::Undrained, Memory::TailCache].map(|class| context.memory_budget.empty_reservation(class)),
            ),
        }
    }

    /// Returns the byte counters for the undrained records of all of this shard's logs. A record is undrained until it
    /// has been written to a segment file.
    pub(in crate::shard) fn undrained_total(&self) -> &UndrainedTotal {
        &self.undrained
    }

    /// Returns the limit in bytes on undrained records: those held in memory because they are not yet in a segment
    /// file. Appends wait once it is reached.
    pub(in crate::shard) fn undrained_limit(&self) -> usize {
        self.max_undrained
    }

    /// Like [`Tails::undrained_limit`], but lower while other uses of memory leave too little.
    pub(in crate::shard) fn current_undrained_limit(&self) -> usize {
        self.context.memory_budget.bytes_for_undrained().min(self.left_by_allowance() / 2)
    }

    /// Returns the bytes that the node's allowance leaves for the tails. Appends can continue with the lowest result.
    pub(super) fn left_by_allowance(&self) -> usize {
        let budget = &self.context.memory_budget;
        budget.left_for_caches().map_or(usize::MAX, |left| left.max(2 * budget.share_bytes()))
    }

    /// Gives up memory whenever the node's allowance is in use, and frees oversized batches as soon as they are
    /// drained and checkpointed. Never returns.
    pub(in crate::shard) async fn yield_to_allowance(
        &self,
        needs_checkpoint: impl Fn() -> bool,
        wake_housekeeper: impl Fn(),
        trim_disk_reads: impl Fn(),
    ) {
        let io = &self.context.io;
        let budget = &self.context.memory_budget;
        let allowance = budget.allowance();
        let watch = allowance.watch();
        let pool_bytes = pool_limit();
        let mut confirmed_at = io.now();
        loop {
            let grant = watch.latest_grant();
            if allowance.used() == 0 {
                set_pool_limit(if allowance.is_crowded() { 0 } else { pool_bytes });
                watch.grant_after(grant).await;
                confirmed_at = io.now();
                // Other classes may have grown.
                trim_disk_reads();
                self.evict_all().await;
                continue;
            }
            self.retain_at_most(0);
            set_pool_limit(pool_bytes.min(self.left_by_allowance().saturating_sub(self.grant.get().0.budget)));
            trim_disk_reads();
            self.evict_oversized();
            self.evict_all().await;
            let is_shrunk = self.cache.borrow().is_within_budget() && !needs_checkpoint();
            if !is_shrunk {
                wake_housekeeper();
            }
            if is_shrunk || io.now().since(confirmed_at) >= MAX_SHRINK_TIME {
                watch.confirm(grant);
                confirmed_at = io.now();
            }
            io.timeout(SHRINK_INTERVAL, watch.grant_after(grant)).await;
        }
    }

    /// Task that evicts when the node's pool lowers this shard's budget. Never returns.
    pub(in crate::shard) async fn follow_pool(&self) {
        let ShardContext { io, cache_pool, number, .. } = &*self.context;
        loop {
            self.update_grant();
            self.evict_all().await;
            // The pool takes no further step until it knows that this one is free.
            let grant = self.update_grant();
            match grant.has_loans {
                true => _ = io.timeout(LOAN_UPDATE_INTERVAL, cache_pool.changed(*number)).await,
                false => cache_pool.changed(*number).await,
            }
            io.sleep(UPDATE_INTERVAL).await;
        }
    }

    fn update_grant(&self) -> CacheGrant {
        let usage = CacheUsage {
            contribution: self.context.memory_budget.bytes_for_tails(),
            min_budget: self.context.memory_budget.min_tail_bytes().max(self.undrained.bytes()),
            used: self.cached_bytes() + self.bypass_bytes(),
            retained: self.retained.get(),
        };
        let grant = self.context.cache_pool.update(self.context.number, usage);
        self.grant.set((grant, self.context.io.coarse_now()));
        grant
    }

    /// Returns the bytes that the tails may hold.
    fn budget(&self) -> usize {
        let (grant, at) = self.grant.get();
        let may_grow = !grant.is_short && self.cached_bytes() + self.bypass_bytes() > grant.budget;
        let is_due = may_grow || self.context.io.coarse_now().since(at) >= UPDATE_INTERVAL;
        if is_due { self.update_grant().budget } else { grant.budget }
    }

    /// Evicts the drained batches that hold a permit of the node's allowance.
    fn evict_oversized(&self) {
        let partitions = self.context.partitions.borrow();
        let log_of = |id| partitions.get(&id).map(|partition| partition.log.clone());
        self.cache.borrow_mut().evict_blocks_above(self.context.memory_budget.oversized_bytes(), log_of);
    }

    /// Returns the memory used by the cache of recent batches, in bytes.
    pub(in crate::shard) fn cached_bytes(&self) -> usize {
        self.cache.borrow().bytes()
    }

    /// Adds `buffer`, which holds record batches that have become durable, to the read cache.
    ///
    /// The batches may belong to several partitions. `ends` has one `(partition, end offset)` pair for each run of
    /// consecutive batches of one partition.
    pub(in crate::shard) fn cache_buffer(&self, buffer: &Bytes, block: BlockId, ends: Vec<(PartitionId, i64)>) {
        self.cache.borrow_mut().insert(buffer, block, ends);
    }

    /// Returns the memory in bytes that the batches hold which are queued to bypass the journal.
    fn bypass_bytes(&self) -> usize {
        self.context.journal.arena().pinned_bytes()
    }

    /// Evicts cached batches that are already in segments while the cache is over budget, examining at most
    /// `max_buffers` buffers.
    pub(in crate::shard) fn evict(&self, max_buffers: usize) {
        let granted = self.budget();
        let partitions = self.context.partitions.borrow();
        let mut cache = self.cache.borrow_mut();
        let bypassing = self.bypass_bytes();
        let budget = &self.context.memory_budget;
        let left = self.left_by_allowance();
        // The allowance already counts the oversized blocks.
        let oversized = if left < usize::MAX { cache.bytes_in_blocks_above(budget.oversized_bytes()) } else { 0 };
        cache.set_budget(granted.min(left).saturating_sub(bypassing) + oversized);
        let evicted = cache.evict(max_buffers, |id| partitions.get(&id).map(|partition| partition.log.clone()));
        self.context.io.stats().housekeeping.evicted_bytes.add(evicted as u64);
        drop(cache);
        self.retain_at_most(self.retained.get());
        self.update_tail_memory();
    }

    /// Retains up to `max_bytes` of the blocks that have left the cache, as far as the budget allows, and tells the
    /// buffer pool. A block that has entered the cache replaces a retained one.
    fn retain_at_most(&self, max_bytes: usize) {
        let cached = self.cache.borrow().bytes_in_blocks_of(self.context.journal.arena().block_bytes());
        let mut retained = max_bytes.min(self.block_budget.get().saturating_sub(cached));
        if retained > 0 {
            let budget = self.grant.get().0.budget.min(self.left_by_allowance());
            retained = retained.min(budget.saturating_sub(self.cached_bytes() + self.bypass_bytes()));
        }
        self.retained.set(retained);
        if self.block_budget.replace(cached + retained) != cached + retained {
            set_block_budget(cached + retained);
        }
    }

    /// Releases the retained blocks once they have expired. Yields after each block.
    pub(super) async fn release_expired_blocks(&self) {
        if self.retained.get() == 0 {
            return;
        }
        while self.retained.get() > 0 && self.context.io.now() >= self.retained_until.get() {
            self.retain_at_most(self.retained.get().saturating_sub(self.context.journal.arena().block_bytes()));
            self.context.io.yield_now().await;
        }
        // An idle shard has no other occasion to learn that its budget has fallen, or to give it up.
        self.update_grant();
        self.retain_at_most(self.retained.get());
    }

    /// Evicts after the cache has grown from `bytes_before`. The work is proportional to the growth, so eviction keeps
    /// up even if a large buffer displaces thousands of tiny ones.
    pub(in crate::shard) fn evict_after_growth(&self, bytes_before: usize) {
        self.evict(TAIL_EVICTION_BATCH + self.cached_bytes().saturating_sub(bytes_before) / CHUNK_OVERHEAD_BYTES);
    }

    /// Shrinks the cache of recent batches to its memory budget by calling [`Self::evict`] repeatedly, yielding in
    /// between. Gives up once every cached buffer has been examined.
    pub(super) async fn evict_all(&self) {
        self.retain_at_most(self.retained.get());
        let mut left = self.cache.borrow().len();
        while left > 0 {
            self.evict(TAIL_EVICTION_BATCH);
            left = left.saturating_sub(TAIL_EVICTION_BATCH);
            if self.cache.borrow().is_within_budget() {
                return;
            }
            self.context.io.yield_now().await;
        }
        self.update_tail_memory();
    }

    /// Evicts the cached recent batches (log tails) of partitions that were removed from this shard. Yields to other
    /// tasks periodically.
    pub(super) async fn evict_removed_tails(&self) {
        let mut from = Some(0);
        while let Some(next) = from {
            from = {
                let partitions = self.context.partitions.borrow();
                let is_removed = |id| !partitions.contains_key(&id);
                self.cache.borrow_mut().purge_deleted(next, MAX_CHUNKS_PER_SLICE, is_removed)
            };
            self.retained_until.set(self.context.io.now() + RETAINED_BLOCKS_TIME);
            self.retain_at_most(usize::MAX);
            self.context.io.yield_now().await;
        }
    }

    /// Reports the memory used by cached batches to the core's memory budget. The limits are enforced elsewhere, by
    /// append backpressure and cache eviction.
    fn update_tail_memory(&self) {
        let undrained = self.undrained.bytes();
        let [undrained_memory, cache_memory] = &mut *self.reservations.borrow_mut();
        undrained_memory.force_resize(undrained + self.bypass_bytes());
        cache_memory.force_resize(self.cache.borrow().bytes().saturating_sub(undrained));
    }

    /// Returns true if there is memory to append more records.
    ///
    /// Appended records stay in memory until they are written to segment files, and their total size is limited.
    /// Records whose segment is unwritable are charged to the read cache first, and only the excess counts towards that
    /// limit.
    pub(in crate::shard) fn has_memory(&self) -> bool {
        let undrained = self.undrained();
        let is_paced = self.paced_limit.get().is_some_and(|limit| self.undrained.waiting() >= limit);
        undrained < self.current_undrained_limit() && !is_paced || undrained == 0
    }

    /// While `is_late`, keeps the undrained bytes from growing. The caller must notify the waiting appends.
    pub(super) fn pace_appends(&self, is_late: bool) {
        self.paced_limit.update(|limit| is_late.then(|| limit.unwrap_or(self.undrained.waiting())));
    }

    /// Keeps a quarter of a drain's `bytes` from the appends, so that late drains catch up.
    pub(super) fn on_paced_drain(&self, bytes: usize) {
        self.paced_limit.update(|limit| limit.map(|limit| limit.saturating_sub(bytes / 4)));
    }

    /// Returns how congested the queue of `log` for direct writes is.
    pub(in crate::shard) fn queue_level(&self, log: &Log) -> QueueLevel {
        if !log.bypass.is_active() {
            return QueueLevel::Low;
        }
        let max_bytes = (self.max_undrained / DIRECT_QUEUE_MEMORY_DIVISOR).min(DIRECT_QUEUE_BYTES);
        log.bypass.level(max_bytes, self.context.io.coarse_now())
    }

    /// Returns true if logs must be drained before they are due, because their batches use too much memory.
    pub(super) fn is_short_of_memory(&self) -> bool {
        self.undrained.waiting() > self.drain_threshold()
    }

    /// Returns the undrained bytes above which [`Tails::is_short_of_memory`] is true.
    pub(super) fn drain_threshold(&self) -> usize {
        let limit = self.current_undrained_limit();
        let threshold = (limit.saturating_sub(self.bypass_bytes()) / 4 * 3).max(limit / 8);
        // The batches of unwritable segments do not leave by themselves, so the others must make way for appends.
        threshold.min(limit.saturating_sub(self.broken_beyond_cache()) / 4 * 3)
    }

    /// Returns the bytes of undrained records: those held in memory because they are not yet in a segment file.
    /// [`Tails::has_memory`] uses this to decide whether appends must wait.
    ///
    /// Records whose segment is unwritable are charged to the read cache first. Only the amount that exceeds the
    /// cache's budget is included here.
    pub(super) fn undrained(&self) -> usize {
        self.undrained.waiting() + self.bypass_bytes() + self.broken_beyond_cache()
    }

    /// Returns the bytes of unwritable segments that exceed the cache's budget.
    fn broken_beyond_cache(&self) -> usize {
        self.undrained.broken().saturating_sub(self.context.memory_budget.limit(Memory::TailCache))
    }
}
