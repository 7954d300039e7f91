//! A core's arena: large blocks of memory from which the buffers for disk writes are cut.
//!
//! The size of a write is unknown while batches are still being added to it. A writer therefore takes a generous part of
//! a block as a [`Region`], appends in place, and returns the unused part when it freezes the region. The frozen bytes are
//! written to disk, cached and sent to consumers without another copy. A block returns to the buffer pool when its last
//! reference is dropped. The blocks of an arena normally have the same size, so any free block can serve any writer.
//!
//! Invariants: the regions, the frozen bytes and the unused ranges of a block never overlap. Bytes that have been shared
//! never change.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::{BLOCK, Buffer, LARGEST_POOLED_CLASS, count_copy, round_up};
use crate::memory::{MemoryBudget, Permit};

/// The size of a block is at most the core's memory divided by this number.
const MIN_BLOCKS_PER_CORE: u64 = 128;
/// Maximum number of unused ranges that an arena remembers. The oldest is forgotten first.
const MAX_PARTLY_USED: usize = 32;

/// Identifies a block for memory accounting, without keeping it alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    /// The block's number, which is unique within its arena.
    pub number: u64,
    /// The size of the block in bytes.
    pub bytes: usize,
}

struct Block {
    /// Owns the memory. Its length stays zero, so that only regions and slices refer to the contents.
    buffer: Buffer,
    number: u64,
    /// Counts an oversized block against the node's allowance, whichever code keeps the block alive.
    permit: Option<Permit>,
}

impl Block {
    fn pointer(&self, range: Range<usize>) -> *mut [u8] {
        assert!(range.start <= range.end && range.end <= self.buffer.capacity, "a range must lie within its block");
        std::ptr::slice_from_raw_parts_mut(self.buffer.memory.as_ptr().wrapping_add(range.start), range.len())
    }
}

/// Immutable bytes of a block.
struct Slice(Arc<Block>, Range<usize>);

impl AsRef<[u8]> for Slice {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the block is alive and initialised, and a region never modifies bytes that it has shared or frozen.
        unsafe { &*self.0.pointer(self.1.clone()) }
    }
}

/// A handle to one core's arena. Clones refer to the same arena.
#[derive(Clone)]
pub struct Arena(Rc<Inner>);

struct Inner {
    block_bytes: usize,
    next_number: Cell<u64>,
    /// The unused ranges of blocks, oldest first. The references are weak, so an idle arena holds no memory.
    partly_used: RefCell<Vec<(Weak<Block>, Range<usize>)>>,
    budget: RefCell<Option<MemoryBudget>>,
    /// The oversized blocks that no checkpoint covers yet. Recovery would load their batches, so they keep their permits.
    oversized: RefCell<Vec<Arc<Block>>>,
    /// The number of [`BlockPin`]s of each block that has any.
    pins: RefCell<BTreeMap<BlockId, usize>>,
    /// The total size of the blocks in `pins`.
    pinned_bytes: Cell<usize>,
}

/// Counts a block towards [`Arena::pinned_bytes`] until it is dropped.
pub struct BlockPin {
    arena: Arena,
    block: BlockId,
}

impl BlockPin {
    /// Returns the pinned block.
    #[inline]
    pub fn block_id(&self) -> BlockId {
        self.block
    }
}

impl Drop for BlockPin {
    fn drop(&mut self) {
        let mut pins = self.arena.0.pins.borrow_mut();
        let count = pins.get_mut(&self.block).expect("a pinned block must be counted");
        *count -= 1;
        if *count == 0 {
            pins.remove(&self.block);
            self.arena.0.pinned_bytes.update(|bytes| bytes - self.block.bytes);
        }
    }
}

impl Arena {
    /// Creates an empty arena for a core with `memory_bytes`. Its blocks have 2 MiB if the core has 256 MiB or more.
    pub fn new(memory_bytes: u64) -> Arena {
        let block_bytes =
            1 << (memory_bytes / MIN_BLOCKS_PER_CORE).clamp(BLOCK as u64, 1 << LARGEST_POOLED_CLASS).ilog2();
        Arena(Rc::new(Inner {
            block_bytes,
            next_number: Cell::new(0),
            partly_used: RefCell::default(),
            budget: RefCell::default(),
            oversized: RefCell::default(),
            pins: RefCell::default(),
            pinned_bytes: Cell::default(),
        }))
    }

    /// Counts oversized blocks against the allowance of `budget` from now on. The arena does not wait for that memory,
    /// so a writer should hold a permit until it has taken its region.
    #[inline]
    pub fn count_in(&self, budget: &MemoryBudget) {
        self.0.budget.replace(Some(budget.clone()));
    }

    /// Returns the numbers of the oversized blocks that nothing refers to any more. Their batches are in segments, so a
    /// checkpoint that starts now covers them.
    #[inline]
    pub fn unused_oversized(&self) -> Vec<u64> {
        let oversized = self.0.oversized.borrow();
        oversized.iter().filter(|block| Arc::strong_count(block) == 1).map(|block| block.number).collect()
    }

    /// Frees the oversized blocks with the given `numbers`, whose batches a durable checkpoint covers.
    #[inline]
    pub fn free_oversized(&self, numbers: &[u64]) {
        self.0.oversized.borrow_mut().retain(|block| !numbers.contains(&block.number));
    }

    /// Returns the size of an ordinary block in bytes.
    #[inline]
    pub fn block_bytes(&self) -> usize {
        self.0.block_bytes
    }

    /// Returns the total size of the blocks that have a [`BlockPin`]. A small region keeps its whole block allocated.
    #[inline]
    pub fn pinned_bytes(&self) -> usize {
        self.0.pinned_bytes.get()
    }

    /// Like [`Arena::take`] for `min_bytes`, but leaves the part of the block beyond `max_bytes` to other regions.
    pub fn take_at_most(&self, min_bytes: usize, max_bytes: usize) -> Region {
        let mut region = self.take(min_bytes);
        let end = region.end.min(region.start + round_up(max_bytes.max(min_bytes)));
        self.give_back(&region.block, end..region.end);
        region.end = end;
        region
    }

    /// Lets later regions use `unused`, a range of `block`.
    fn give_back(&self, block: &Arc<Block>, mut unused: Range<usize>) {
        // The rest of an oversized block is not reused, because a small write could keep all of that block alive.
        if unused.is_empty() || block.buffer.capacity > self.block_bytes() {
            return;
        }
        let mut partly_used = self.0.partly_used.borrow_mut();
        let follows = |(other, range): &(Weak<Block>, Range<usize>)| {
            other.as_ptr() == Arc::as_ptr(block) && range.start == unused.end
        };
        if let Some(at) = partly_used.iter().position(follows) {
            unused.end = partly_used.remove(at).1.end;
        }
        if partly_used.len() == MAX_PARTLY_USED {
            partly_used.remove(0);
        }
        partly_used.push((Arc::downgrade(block), unused));
    }

    /// Returns an empty region that can hold at least `bytes`. If that exceeds an ordinary block, the region gets a
    /// larger block.
    pub fn take(&self, bytes: usize) -> Region {
        let mut partly_used = self.0.partly_used.borrow_mut();
        while let Some(at) = partly_used.iter().position(|(_, unused)| unused.len() >= bytes) {
            let (block, unused) = partly_used.remove(at);
            if let Some(block) = block.upgrade() {
                return Region {
                    arena: self.clone(),
                    block,
                    start: unused.start,
                    end: unused.end,
                    len: 0,
                    shared: None,
                };
            }
        }
        let number = self.0.next_number.replace(self.0.next_number.get() + 1);
        let buffer = Buffer::with_capacity(bytes.max(self.0.block_bytes));
        let budget = self.0.budget.borrow();
        let permit = budget.as_ref().filter(|budget| buffer.capacity > budget.oversized_bytes()).map(|budget| {
            let permit = budget.allowance().force(buffer.capacity);
            let start = buffer.memory.as_ptr().addr();
            permit.cover(start..start + buffer.capacity);
            permit
        });
        let block = Arc::new(Block { buffer, number, permit });
        if block.permit.is_some() {
            self.0.oversized.borrow_mut().push(block.clone());
        }
        let end = block.buffer.capacity;
        Region { arena: self.clone(), block, start: 0, end, len: 0, shared: None }
    }
}

/// A writable part of a block. It starts at an address that is aligned for direct I/O.
pub struct Region {
    arena: Arena,
    block: Arc<Block>,
    start: usize,
    end: usize,
    len: usize,
    /// The smallest range of the region that covers all bytes given out by [`Region::share`].
    shared: Option<Range<usize>>,
}

impl Region {
    /// Returns the block that holds this region.
    #[inline]
    pub fn block_id(&self) -> BlockId {
        BlockId { number: self.block.number, bytes: self.block.buffer.capacity }
    }

    /// Counts the region's block as pinned for as long as the result exists.
    pub fn pin(&self) -> BlockPin {
        let block = self.block_id();
        let mut pins = self.arena.0.pins.borrow_mut();
        let count = pins.entry(block).or_default();
        if *count == 0 {
            self.arena.0.pinned_bytes.update(|bytes| bytes + block.bytes);
        }
        *count += 1;
        BlockPin { arena: self.arena.clone(), block }
    }

    /// Returns how many more bytes fit.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.end - self.start - self.len
    }

    /// Extends the region by `len` bytes and returns them. They may hold stale data.
    ///
    /// # Panics
    /// If fewer than `len` bytes remain.
    #[inline]
    pub fn grow(&mut self, len: usize) -> &mut [u8] {
        assert!(len <= self.remaining(), "a region must not outgrow its block");
        self.len += len;
        self.unshared_mut(self.len - len..self.len)
    }

    /// Appends a copy of `bytes` and returns the copy.
    #[inline]
    pub fn append(&mut self, bytes: &[u8]) -> &mut [u8] {
        count_copy(bytes.len());
        let copy = self.grow(bytes.len());
        copy.copy_from_slice(bytes);
        copy
    }

    /// Returns `range` for modification.
    ///
    /// # Panics
    /// If the range does not lie entirely before or entirely after the shared bytes.
    #[inline]
    pub fn unshared_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        let is_unshared =
            self.shared.as_ref().is_none_or(|shared| range.end <= shared.start || shared.end <= range.start);
        assert!(is_unshared, "bytes that have been shared must not change");
        // SAFETY: only this region can refer to its unshared bytes, and it is borrowed exclusively.
        unsafe { &mut *self.block.pointer(self.in_block(range)) }
    }

    /// Returns `range` without copying it. The region can still grow, but the range can no longer be modified.
    #[inline]
    pub fn share(&mut self, range: Range<usize>) -> Bytes {
        let before = self.shared.take().unwrap_or(range.clone());
        self.shared = Some(before.start.min(range.start)..before.end.max(range.end));
        Bytes::from_owner(Slice(self.block.clone(), self.in_block(range)))
    }

    /// Pads the region with zeros to a multiple of the direct I/O block size and returns its contents. The rest of the
    /// region goes back to the arena.
    pub fn freeze(mut self) -> Bytes {
        self.grow(round_up(self.len) - self.len).fill(0);
        let used = self.in_block(0..self.len);
        self.arena.give_back(&self.block, used.end..self.end);
        Bytes::from_owner(Slice(self.block, used))
    }

    fn in_block(&self, range: Range<usize>) -> Range<usize> {
        assert!(range.start <= range.end && range.end <= self.len, "a range must lie within its region");
        self.start + range.start..self.start + range.end
    }
}

impl Deref for Region {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the block is alive and initialised, and these bytes change only through a mutable borrow of `self`.
        unsafe { &*self.block.pointer(self.in_block(0..self.len)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_follow_each_other_in_a_block_until_it_is_freed() {
        let arena = Arena::new(1 << 30);
        let mut first = arena.take(1);
        first.append(&[1; 5000]);
        assert_ne!(arena.take(1).block_id(), first.block_id(), "the first region has all of its block");
        let (id, first) = (first.block_id(), first.freeze());
        let mut second = arena.take(1);
        second.append(&[2; 10]);
        assert_eq!((second.block_id(), second.as_ptr()), (id, first.as_ptr_range().end));
        assert_eq!(first, [vec![1; 5000], vec![0; 2 * BLOCK - 5000]].concat());
        drop((first, second.freeze()));
        assert_ne!(arena.take(1).block_id(), id, "the arena does not keep a block alive");
    }

    #[test]
    fn bounded_regions_share_a_block_which_is_pinned_once() {
        let arena = Arena::new(1 << 30);
        let mut regions = [(); 3].map(|()| arena.take_at_most(1, 2 * BLOCK));
        let pins = regions.each_ref().map(Region::pin);
        assert_eq!(arena.pinned_bytes(), arena.block_bytes());
        for (number, region) in regions.iter_mut().enumerate() {
            assert_eq!(region.remaining(), 2 * BLOCK);
            region.append(&vec![number as u8; BLOCK * (2 - number / 2)]);
        }
        let frozen = regions.map(Region::freeze);
        let mut rest = arena.take(arena.block_bytes() - 5 * BLOCK);
        assert_eq!(rest.block_id(), pins[0].block_id(), "the unused part of the last region joins the block's rest");
        rest.grow(rest.remaining()).fill(9);
        assert!(frozen.iter().enumerate().all(|(number, bytes)| bytes.iter().all(|byte| *byte == number as u8)));
        drop(pins);
        assert_eq!(arena.pinned_bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "must not change")]
    fn shared_bytes_cannot_be_modified() {
        let mut region = Arena::new(0).take(1);
        region.append(b"head body");
        let _body = region.share(5..9);
        region.unshared_mut(0..6);
    }
}
