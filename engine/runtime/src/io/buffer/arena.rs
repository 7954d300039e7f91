//! A core's arena: large blocks of memory from which the buffers for disk writes are cut.
//!
//! The size of a write is unknown while batches are still being added to it. A writer therefore takes all the rest of a
//! block as a [`Region`], appends in place, and returns the unused part when it freezes the region. The frozen bytes are
//! written to disk, cached and sent to consumers without another copy. A block returns to the buffer pool when its last
//! reference is dropped. All blocks of an arena normally have the same size, so any free block can serve any writer.
//!
//! Invariants: at most one region of a block exists at a time, and it lies after all frozen bytes of that block. Bytes
//! that have been shared never change.

use std::cell::{Cell, RefCell};
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::{BLOCK, Buffer, LARGEST_POOLED_CLASS, count_copy, round_up};
use crate::memory::{MemoryBudget, Permit};

/// The size of a block is at most the core's memory divided by this number.
const MIN_BLOCKS_PER_CORE: u64 = 128;
/// Maximum number of partly used blocks that an arena remembers. The oldest is forgotten first.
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
    /// Blocks without a region, oldest first, each with its unused range. The references are weak, so an idle arena
    /// holds no memory.
    partly_used: RefCell<Vec<(Weak<Block>, Range<usize>)>>,
    budget: RefCell<Option<MemoryBudget>>,
    /// The oversized blocks that no checkpoint covers yet. Recovery would load their batches, so they keep their permits.
    oversized: RefCell<Vec<Arc<Block>>>,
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

    /// Returns an empty region that can hold at least `bytes`. If that exceeds an ordinary block, the region gets a
    /// larger block.
    pub fn take(&self, bytes: usize) -> Region {
        let mut partly_used = self.0.partly_used.borrow_mut();
        while let Some(at) = partly_used.iter().position(|(_, unused)| unused.len() >= bytes) {
            let (block, unused) = partly_used.remove(at);
            if let Some(block) = block.upgrade() {
                return Region { arena: self.clone(), block, start: unused.start, len: 0, shared: None };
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
        Region { arena: self.clone(), block, start: 0, len: 0, shared: None }
    }
}

/// The writable rest of a block. It starts at an address that is aligned for direct I/O.
pub struct Region {
    arena: Arena,
    block: Arc<Block>,
    start: usize,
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

    /// Returns how many more bytes fit.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.block.buffer.capacity - self.start - self.len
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
    /// block goes back to the arena.
    pub fn freeze(mut self) -> Bytes {
        self.grow(round_up(self.len) - self.len).fill(0);
        let used = self.in_block(0..self.len);
        // The rest of an oversized block is not reused, because a small write could keep all of that block alive.
        if self.remaining() > 0 && self.block.buffer.capacity == self.arena.block_bytes() {
            let mut partly_used = self.arena.0.partly_used.borrow_mut();
            if partly_used.len() == MAX_PARTLY_USED {
                partly_used.remove(0);
            }
            partly_used.push((Arc::downgrade(&self.block), used.end..self.block.buffer.capacity));
        }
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
        assert_ne!(arena.take(1).block_id(), first.block_id(), "a block has one region at a time");
        let (id, first) = (first.block_id(), first.freeze());
        let mut second = arena.take(1);
        second.append(&[2; 10]);
        assert_eq!((second.block_id(), second.as_ptr()), (id, first.as_ptr_range().end));
        assert_eq!(first, [vec![1; 5000], vec![0; 2 * BLOCK - 5000]].concat());
        drop((first, second.freeze()));
        assert_ne!(arena.take(1).block_id(), id, "the arena does not keep a block alive");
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
