//! Memory accounting and eviction for the recent batches that one core's logs keep in memory (their *tails*).
//!
//! Each journal write leaves one buffer, which holds *chunks* of consecutive batches from many partitions. Buffers are
//! evicted oldest first. A chunk that is already in a segment can be evicted at any time; any other chunk is *pinned*.
//! If pinned chunks fill at most half of the buffer's arena block, they are copied out; otherwise the buffer is
//! requeued. Either way they do not block the eviction of later buffers. A block is charged in full until all of its
//! buffers are evicted.
//!
//! Examining a buffer costs time proportional to its number of chunks, so a requeued buffer is skipped for a while.
//!
//! Invariant: if nothing is pinned, the cache is within its budget after each [`TailCache::evict`].

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use engine_runtime::io::buffer::arena::BlockId;

use super::tail::MAX_BYTES_PER_CHUNK;
use super::{Log, SharedLog};
use crate::log::PartitionId;

/// The most bytes of bookkeeping for one cached chunk, in its log's tail and in the cache.
pub(crate) const CHUNK_OVERHEAD_BYTES: usize = MAX_BYTES_PER_CHUNK + size_of::<ChunkRef>();

/// Identifies a group of consecutive in-memory batches (a chunk) by partition and end offset.
#[derive(Debug, Clone, Copy)]
struct ChunkRef {
    id: PartitionId,
    end_offset: i64,
    /// The memory address of the separate copy of these batches, or `None` if they are still in their original buffer.
    /// That buffer is shared with other partitions, and batches are copied out so that it can be freed.
    copy: Option<usize>,
}

impl ChunkRef {
    /// Returns the size in bytes of these batches if they are pinned, and `None` otherwise. Pinned batches cannot be
    /// evicted from memory, because they are not in a segment file yet.
    ///
    /// `memory` is the address range of the cached buffer. Batches that are no longer there count as not pinned. If
    /// `self.copy` is set, that address is checked instead.
    fn pinned(&self, log: &Log, memory: &Range<usize>) -> Option<usize> {
        let own = self.copy.map(|at| at..at + 1);
        log.pinned_in(own.as_ref().unwrap_or(memory), self.end_offset)
    }
}

/// A cache entry for one buffer of recent batches. The buffer was written to the journal (write-ahead log) and stays in
/// memory to serve reads.
///
/// The entry holds the buffer's address range and lists the batches in it. The range is empty if the batches were
/// copied out to free the buffer.
struct CachedBuffer {
    /// This buffer's sequence number in the cache's eviction queue. Numbers increase from front to back.
    number: u64,
    memory: Range<usize>,
    /// The block that contains `memory`; `None` once the batches have been copied out.
    block: Option<BlockId>,
    /// The bytes charged in addition to the block, for bookkeeping and for batches that were copied out.
    bytes: usize,
    chunks: Vec<ChunkRef>,
    /// The largest run of batches in this buffer that could not be evicted at the last attempt, or `None` if there was
    /// none.
    ///
    /// Batches must stay in memory until they are written to a segment. Eviction checks just this run to decide whether
    /// another attempt is worthwhile.
    largest: Option<ChunkRef>,
    /// The number of times that this buffer has been skipped since the last failed attempt to evict it. Eviction is
    /// retried after at most `max_skips` skips, a limit that doubles with each failure.
    skips: u32,
    max_skips: u32,
}

/// Maximum number of times in a row that cache eviction skips a buffer before examining it again.
///
/// A buffer holds batches of many partitions, and is skipped while the largest run of them is not yet written to a
/// segment. Without a limit, one partition could keep the whole buffer in memory for a long time.
const MAX_SKIPS: u32 = 64;

impl CachedBuffer {
    /// Returns true if cache eviction should skip this buffer for now, and counts the skip.
    ///
    /// Batches cannot be evicted before they are written to a segment. The buffer is skipped while those that blocked
    /// the last attempt are still unwritten.
    fn should_skip(&mut self, log_of: &impl Fn(PartitionId) -> Option<SharedLog>) -> bool {
        let Some(largest) = self.largest.filter(|_| self.skips < self.max_skips) else { return false };
        self.skips += 1;
        log_of(largest.id).is_some_and(|log| largest.pinned(&log.borrow(), &self.memory).is_some())
    }

    /// Applies exponential backoff after a failed attempt to evict this buffer: doubles the number of times that
    /// eviction may skip it.
    ///
    /// `largest` is the largest group of batches that blocked the attempt because it is not in a segment yet.
    fn back_off(&mut self, largest: Option<ChunkRef>) {
        (self.largest, self.skips) = (largest, 0);
        self.max_skips = (2 * self.max_skips).clamp(1, MAX_SKIPS);
    }
}

/// Tracks the buffers that hold the recent batches of one core's logs, and evicts the oldest to stay within a memory
/// budget.
pub(crate) struct TailCache {
    held: VecDeque<CachedBuffer>,
    blocks: ChargedBlocks,
    chunk_overhead: usize,
    last_number: u64,
    bytes: usize,
    budget: usize,
}

impl TailCache {
    /// Creates an empty cache limited to `budget` bytes, which charges `chunk_overhead` bytes of bookkeeping per chunk.
    pub(crate) fn new(budget: usize, chunk_overhead: usize) -> TailCache {
        TailCache {
            held: VecDeque::new(),
            blocks: ChargedBlocks::default(),
            chunk_overhead,
            last_number: 0,
            bytes: 0,
            budget,
        }
    }

    /// Returns the bytes currently charged to the cache.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the limit to `budget` bytes, effective from the next [`TailCache::evict`].
    pub(crate) fn set_budget(&mut self, budget: usize) {
        self.budget = budget;
    }

    /// Adds a buffer of recently written batches to the cache. `chunks` lists its contents: the partition and end
    /// offset of each run of consecutive batches.
    pub(crate) fn insert(&mut self, buffer: &Bytes, block: BlockId, chunks: Vec<(PartitionId, i64)>) {
        if chunks.is_empty() {
            return;
        }
        let chunk_ref = |(id, end_offset)| ChunkRef { id, end_offset, copy: None };
        let bytes = self.chunk_overhead * chunks.len();
        let chunks = chunks.into_iter().map(chunk_ref).collect();
        let start = buffer.as_ptr() as usize;
        let (memory, block) = (start..start + buffer.len(), Some(block));
        self.enqueue(CachedBuffer { number: 0, memory, block, bytes, chunks, largest: None, skips: 0, max_skips: 0 });
    }

    fn enqueue(&mut self, held: CachedBuffer) {
        self.bytes += held.bytes + self.blocks.enter(held.block);
        self.last_number += 1;
        self.held.push_back(CachedBuffer { number: self.last_number, ..held });
    }

    /// Evicts the oldest buffers while the cache is over budget, visiting at most `max_buffers`. Returns the bytes
    /// freed.
    pub(crate) fn evict(&mut self, max_buffers: usize, log_of: impl Fn(PartitionId) -> Option<SharedLog>) -> usize {
        let before = self.bytes;
        for _ in 0..max_buffers.min(self.held.len()) {
            if self.bytes <= self.budget {
                break;
            }
            let held = self.held.pop_front().expect("eviction must not visit more buffers than the cache holds");
            self.bytes -= held.bytes + self.blocks.leave(held.block);
            let left = self.held.len();
            self.try_release(held, &log_of);
            if planted!(EvictionStopsAtPinned) && self.held.len() > left {
                let pinned =
                    self.held.pop_back().expect("a buffer that could not be evicted must be back in the cache's queue");
                self.held.push_front(CachedBuffer { number: 0, ..pinned });
                break;
            }
        }
        before.saturating_sub(self.bytes)
    }

    /// Returns the total size of the cached blocks that have exactly `bytes`.
    pub(crate) fn bytes_in_blocks_of(&self, bytes: usize) -> usize {
        self.blocks.bytes_by_size.get(&bytes).copied().unwrap_or(0)
    }

    /// Returns the total size of the cached blocks that are larger than `bytes`.
    pub(crate) fn bytes_in_blocks_above(&self, bytes: usize) -> usize {
        self.blocks.bytes_by_size.iter().filter(|(size, _)| **size > bytes).map(|(_, total)| total).sum()
    }

    /// Evicts the buffers in blocks that are larger than `bytes`, whatever their age, unless they are pinned.
    pub(crate) fn evict_blocks_above(&mut self, bytes: usize, log_of: impl Fn(PartitionId) -> Option<SharedLog>) {
        if self.bytes_in_blocks_above(bytes) == 0 {
            return;
        }
        for index in (0..self.held.len()).rev() {
            if self.held[index].block.is_some_and(|block| block.bytes > bytes) {
                let held = self.held.remove(index).expect("the index is within the queue");
                self.bytes -= held.bytes + self.blocks.leave(held.block);
                self.try_release(held, &log_of);
            }
        }
    }

    /// Removes the batches of deleted partitions from the cache, a portion per call. Returns the `from` for the next
    /// call, or `None` when finished.
    ///
    /// `from` is the sequence number of the first cached buffer to check. `chunks` limits the work to about that many
    /// runs of batches. It is safe to run eviction between calls.
    pub(crate) fn purge_deleted(
        &mut self,
        from: u64,
        chunks: usize,
        is_deleted: impl Fn(PartitionId) -> bool,
    ) -> Option<u64> {
        let first = self.held.partition_point(|held| held.number < from);
        let mut visited = 0;
        for held in self.held.range_mut(first..) {
            if visited >= chunks {
                return Some(held.number);
            }
            visited += 1 + held.chunks.len();
            held.chunks.retain(|chunk_ref| !is_deleted(chunk_ref.id));
            if held.chunks.is_empty() {
                self.bytes -= std::mem::take(&mut held.bytes) + self.blocks.leave(held.block.take());
            }
        }
        self.held.retain(|held| !held.chunks.is_empty());
        None
    }

    /// Returns true if the cache does not exceed its budget.
    pub(crate) fn is_within_budget(&self) -> bool {
        self.bytes <= self.budget
    }

    /// Returns the number of cached buffers.
    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    fn try_release(&mut self, mut held: CachedBuffer, log_of: &impl Fn(PartitionId) -> Option<SharedLog>) {
        if held.should_skip(log_of) {
            return self.enqueue(held);
        }
        let (mut pinned_bytes, mut largest) = (0, (0, None));
        held.chunks.retain(|chunk_ref| {
            let Some(log) = log_of(chunk_ref.id) else { return false };
            let mut log = log.borrow_mut();
            log.evict_before(chunk_ref.end_offset);
            let pinned = chunk_ref.pinned(&log, &held.memory);
            pinned_bytes += pinned.unwrap_or(0);
            if pinned.is_some_and(|bytes| bytes > largest.0) {
                largest = (pinned.unwrap_or(0), Some(*chunk_ref));
            }
            pinned.is_some()
        });
        if held.chunks.is_empty() {
            return;
        }
        held.back_off(largest.1);
        // Each copy is a separate allocation, so only the remaining ones are charged.
        let bytes = pinned_bytes + self.chunk_overhead * held.chunks.len();
        let Some(block) = held.block else { return self.enqueue(CachedBuffer { bytes, ..held }) };
        if 2 * pinned_bytes > block.bytes {
            return self.enqueue(held);
        }
        for chunk_ref in &mut held.chunks {
            let log =
                log_of(chunk_ref.id).expect("a log with cached batches awaiting a segment write must still exist");
            chunk_ref.copy = Some(log.borrow_mut().tail.copy_out(chunk_ref.end_offset));
        }
        self.enqueue(CachedBuffer { memory: 0..0, block: None, bytes, largest: None, ..held });
    }
}

/// The arena blocks that the cache is charged for.
#[derive(Default)]
struct ChargedBlocks {
    /// The number of cached buffers in each block.
    buffers: BTreeMap<BlockId, usize>,
    /// The total size of the blocks of each size. No value is 0.
    bytes_by_size: BTreeMap<usize, usize>,
}

impl ChargedBlocks {
    /// Counts one more buffer in `block`. Returns the size of the block if that is its first buffer, and otherwise 0.
    fn enter(&mut self, block: Option<BlockId>) -> usize {
        let Some(block) = block else { return 0 };
        let buffers = self.buffers.entry(block).or_default();
        *buffers += 1;
        if *buffers > 1 {
            return 0;
        }
        *self.bytes_by_size.entry(block.bytes).or_default() += block.bytes;
        block.bytes
    }

    /// Counts one buffer fewer in `block`. Returns the size of the block if that was its last buffer, and otherwise 0.
    fn leave(&mut self, block: Option<BlockId>) -> usize {
        let Some(block) = block else { return 0 };
        let buffers = self.buffers.get_mut(&block).expect("the block of a cached buffer must be charged");
        *buffers -= 1;
        if *buffers > 0 {
            return 0;
        }
        self.buffers.remove(&block);
        let total = self.bytes_by_size.get_mut(&block.bytes).expect("the size of a charged block must be counted");
        *total -= block.bytes;
        if *total == 0 {
            self.bytes_by_size.remove(&block.bytes);
        }
        block.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;
    use std::sync::{Arc, Weak};

    use engine_runtime::io::buffer::Buffer;
    use wire::protocol::Uuid;

    use super::*;
    use crate::log::journal::commit_group::{Entry, EntryKind};
    use crate::log::recovery::log_checkpoint::LogCheckpoint;
    use crate::log::segment::chunk::Chunk;

    const GROUP: usize = 64 << 10;

    /// A cache with logs whose chunks share buffers, as they do in commit groups.
    struct Fixture {
        cache: TailCache,
        logs: BTreeMap<PartitionId, SharedLog>,
        /// One weak reference per commit group, alive while its buffer is in memory.
        groups: Vec<Weak<()>>,
    }

    /// A buffer whose lifetime can be observed.
    struct TrackedBuffer {
        buffer: Buffer,
        _alive: Arc<()>,
    }

    impl AsRef<[u8]> for TrackedBuffer {
        fn as_ref(&self) -> &[u8] {
            &self.buffer
        }
    }

    fn id(partition: i32) -> PartitionId {
        PartitionId { topic_id: Uuid([7; 16]), partition }
    }

    impl Fixture {
        fn new(budget: usize) -> Fixture {
            Fixture { cache: TailCache::new(budget, 0), logs: BTreeMap::new(), groups: Vec::new() }
        }

        /// Simulates a durable commit group with one chunk for each `(partition, length)` in `parts`.
        fn group(&mut self, parts: &[(i32, usize)]) {
            let alive = Arc::new(());
            self.groups.push(Arc::downgrade(&alive));
            let buffer = Bytes::from_owner(TrackedBuffer { buffer: Buffer::zeroed(GROUP), _alive: alive });
            let (mut chunks, mut at) = (Vec::new(), 0);
            for (partition, len) in parts {
                let id = id(*partition);
                let log = self.logs.entry(id).or_insert_with(|| {
                    Rc::new(RefCell::new(Log::restore(LogCheckpoint::new(id), "t", "/t".into(), Default::default())))
                });
                let base_offset = log.borrow().durable_end_offset();
                let entry = Entry {
                    kind: EntryKind::Append,
                    id,
                    owner_epoch: 0,
                    base_offset,
                    end_offset: base_offset + 1,
                    received_s: 0,
                    truncations: 0,
                    length: *len as u32,
                    crc: 0,
                };
                log.borrow_mut().append_durable(&entry, buffer.slice(at..at + len));
                chunks.push((id, base_offset + 1));
                at += len;
            }
            self.cache.insert(&buffer, BlockId { number: self.groups.len() as u64, bytes: GROUP }, chunks);
        }

        fn drained(&self, partition: i32) {
            let mut log = self.logs[&id(partition)].borrow_mut();
            log.drained_end_offset = log.durable_end_offset();
        }

        fn evict(&mut self, max_buffers: usize) {
            let logs = &self.logs;
            self.cache.evict(max_buffers, |id| logs.get(&id).cloned());
        }

        fn groups_in_memory(&self) -> usize {
            self.groups.iter().filter(|group| group.strong_count() > 0).count()
        }
    }

    #[test]
    fn an_idle_partition_keeps_nothing_but_its_own_few_bytes() {
        let mut fixture = Fixture::new(4 * GROUP);
        fixture.group(&[(0, 100), (1, 60_000)]);
        for _ in 0..100 {
            fixture.group(&[(1, 60_000)]);
            fixture.drained(1);
            fixture.evict(8);
            assert!(fixture.cache.bytes() <= 4 * GROUP);
        }
        assert!(fixture.groups_in_memory() <= 4);
        let idle = fixture.logs[&id(0)].borrow();
        assert_eq!(idle.undrained_bytes(), 100);
        assert_eq!(idle.pinned_in(&(0..usize::MAX), 1), Some(100), "the idle partition's record is still in its tail");
    }

    /// A partition with an unwritable segment is copied forward like this at every checkpoint.
    #[test]
    fn copied_forward_chunk_is_counted_once() {
        let mut fixture = Fixture::new(0);
        fixture.group(&[(0, 100), (1, 60_000)]);
        for _ in 0..10 {
            fixture.drained(1);
            fixture.evict(usize::MAX);
            let copy = Bytes::from(vec![0; 100]);
            let chunk = Chunk { base_offset: 0, end_offset: 1, bytes: copy.clone(), file_sequence: 0, received_s: 0 };
            fixture.logs[&id(0)].borrow_mut().tail.replace_with_copy(chunk);
            fixture.cache.insert(&copy, BlockId { number: 0, bytes: GROUP }, vec![(id(0), 1)]);
        }
        fixture.evict(usize::MAX);
        assert_eq!((fixture.cache.bytes(), fixture.cache.len()), (100, 1));
    }

    #[test]
    fn a_reader_of_small_slices_keeps_no_buffer() {
        let mut fixture = Fixture::new(0);
        for _ in 0..3 {
            fixture.group(&[(0, 100), (1, 60_000)]);
        }
        let read = |partition| {
            fixture.logs[&id(partition)]
                .borrow()
                .tail
                .read(0, 3, usize::MAX, false)
                .expect("the records are in the tail")
        };
        let (small, large) = (read(0), read(1));
        assert_eq!((small.len(), small[0].len(), large.len()), (1, 300, 3));
        fixture.drained(0);
        fixture.drained(1);
        fixture.evict(usize::MAX);
        assert_eq!(fixture.groups_in_memory(), 3);
        drop(large);
        assert_eq!(fixture.groups_in_memory(), 0);
        drop(small);
    }

    #[test]
    fn block_is_charged_in_full_until_its_last_buffer_is_evicted() {
        let mut cache = TailCache::new(0, 10);
        for end_offset in 1..=3 {
            cache.insert(&Bytes::from_static(b"batch"), BlockId { number: 7, bytes: GROUP }, vec![(id(0), end_offset)]);
        }
        assert_eq!(cache.bytes(), GROUP + 30);
        assert_eq!([(); 3].map(|()| cache.evict(1, |_| None)), [10, 10, GROUP + 10]);
    }

    #[test]
    fn smaller_budget_evicts_oldest() {
        let mut fixture = Fixture::new(6 * GROUP);
        for _ in 0..6 {
            fixture.group(&[(0, 60_000)]);
            fixture.drained(0);
            fixture.evict(8);
        }
        assert_eq!(fixture.groups_in_memory(), 6);
        fixture.cache.set_budget(2 * GROUP);
        fixture.evict(8);
        assert_eq!((fixture.groups_in_memory(), fixture.cache.bytes()), (2, 2 * GROUP));
        assert!(fixture.groups[5].strong_count() > 0, "the newest buffer is kept");
    }

    #[test]
    fn pinned_buffers_are_evicted_once_drained() {
        let mut fixture = Fixture::new(2 * GROUP);
        for _ in 0..10 {
            fixture.group(&[(0, 60_000)]);
            fixture.evict(64);
        }
        assert_eq!(fixture.groups_in_memory(), 10, "undrained buffers are kept");
        fixture.drained(0);
        fixture.evict(64);
        assert_eq!(fixture.groups_in_memory(), 2);
        assert!(fixture.cache.bytes() <= 2 * GROUP);
    }

    #[test]
    fn pinned_buffers_are_not_examined_every_time() {
        const PARTS: i32 = 200;
        let mut fixture = Fixture::new(0);
        for _ in 0..20 {
            fixture.group(&(0..PARTS).map(|partition| (partition, 300)).collect::<Vec<_>>());
        }
        let (logs, lookups) = (&fixture.logs, std::cell::Cell::new(0));
        for _ in 0..1000 {
            fixture.cache.evict(64, |id| {
                lookups.set(lookups.get() + 1);
                logs.get(&id).cloned()
            });
        }
        let all = 1000 * 20 * PARTS;
        assert!(lookups.get() < all / 20, "{} of {all} chunks were examined", lookups.get());
        (0..PARTS).for_each(|partition| fixture.drained(partition));
        fixture.evict(64);
        assert_eq!(
            (fixture.groups_in_memory(), fixture.cache.bytes()),
            (0, 0),
            "skipped buffers are evicted once drained"
        );
    }

    #[test]
    fn copied_out_chunks_count_until_partition_is_deleted() {
        let mut fixture = Fixture::new(GROUP);
        for partition in 0..50 {
            fixture.group(&[(partition, 200), (1_000, 60_000)]);
            fixture.drained(1_000);
            fixture.evict(usize::MAX);
        }
        assert_eq!(fixture.groups_in_memory(), 0, "the idle partitions' records were copied out");
        assert_eq!(fixture.cache.bytes(), 50 * 200);
        let is_deleted = |id: PartitionId| id.partition < 30;
        fixture.logs.retain(|id, _| !is_deleted(*id));
        let (mut from, mut slices) = (0, 0);
        while let Some(next) = fixture.cache.purge_deleted(from, 10, is_deleted) {
            assert!(next > from, "each call makes progress");
            (from, slices) = (next, slices + 1);
        }
        assert!(slices > 5, "the work is split over several calls: {slices}");
        assert_eq!(fixture.cache.bytes(), 20 * 200);
        assert_eq!(fixture.cache.purge_deleted(0, usize::MAX, |_| true), None);
        assert_eq!((fixture.cache.bytes(), fixture.cache.len()), (0, 0));
    }
}
