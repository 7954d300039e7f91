//! Block-aligned buffers, pooled per core.
//!
//! Direct I/O requires block-aligned memory, positions and lengths. A [`Buffer`] is owned, writable, aligned memory. It
//! can be frozen into [`Bytes`], whose clones and slices share the memory across cores without copying.
//!
//! A buffer returns to the pool of the thread that took it, whichever thread drops it. Records often travel in one
//! direction between two cores. The sender would otherwise fault in new pages while the receiver releases its surplus.
//!
//! Invariant: a buffer starts on a block boundary, its capacity is a multiple of the block size, and every byte within
//! its capacity is initialised.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use bytes::Bytes;
use pool::SharedPool;
pub use pool::{pool_limit, set_block_budget, set_pool_limit, trim_pool};
use wire::costs::{Cost, Gauge};

mod allocator;
pub mod arena;
pub(super) mod pool;
pub(super) mod receive;

/// The direct I/O block size in bytes. File positions, lengths and memory addresses are multiples of it.
pub const BLOCK: usize = 4096;

/// Base-2 logarithm of the largest pooled buffer size (2 MiB).
const LARGEST_POOLED_CLASS: usize = 21;
const SMALLEST_CLASS: usize = BLOCK.trailing_zeros() as usize;

/// Rounds `len` up to a multiple of the direct I/O block size.
#[inline]
pub const fn round_up(len: usize) -> usize {
    len.next_multiple_of(BLOCK)
}

/// Rounds `len` down to a multiple of the direct I/O block size.
#[inline]
pub const fn round_down(len: usize) -> usize {
    len - len % BLOCK
}

/// Owned, writable, block-aligned memory with a length.
pub struct Buffer {
    memory: NonNull<u8>,
    len: usize,
    capacity: usize,
    /// The pool that the memory returns to. `None` if the buffer is too large for a pool, or its thread was exiting.
    home: Option<SharedPool>,
}

// SAFETY: like a `Vec<u8>`, a `Buffer` owns its memory exclusively and is not tied to a thread.
unsafe impl Send for Buffer {}
// SAFETY: shared access only reads.
unsafe impl Sync for Buffer {}

impl Buffer {
    /// Creates an empty buffer that can hold at least `capacity` bytes. Its memory may be reused from an earlier buffer
    /// and still contain old data; only [`Buffer::zeroed`] guarantees zeros.
    #[inline]
    pub fn with_capacity(capacity: usize) -> Buffer {
        let capacity = class_capacity(capacity.max(1));
        Gauge::AllocatedBytes.resize(0, bytes_outside_heap(capacity));
        let class = class_of(capacity);
        let home = class.and_then(|_| SharedPool::current());
        let pooled = home.as_ref().zip(class).and_then(|(home, class)| home.take(class));
        Buffer { memory: pooled.unwrap_or_else(|| Buffer::allocate(capacity)), len: 0, capacity, home }
    }

    /// A buffer of `len` zero bytes.
    #[inline]
    pub fn zeroed(len: usize) -> Buffer {
        let mut buffer = Buffer::with_capacity(len);
        buffer.len = len;
        buffer.fill(0);
        buffer
    }

    /// A buffer that holds a copy of `bytes`.
    #[inline]
    pub fn copy_of(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::with_capacity(bytes.len());
        buffer.extend_from_slice(bytes);
        buffer
    }

    fn allocate(capacity: usize) -> NonNull<u8> {
        if class_of(capacity).is_some() {
            return allocator::allocate(capacity);
        }
        let layout = layout(capacity);
        // SAFETY: the layout's size is at least one block, never zero.
        NonNull::new(unsafe { alloc_zeroed(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
    }

    /// Sets the length. Newly exposed bytes are initialised but may hold stale data.
    ///
    /// # Panics
    /// Panics if `len` exceeds the capacity.
    pub(crate) fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity, "a buffer's length must not exceed its capacity");
        self.len = len;
    }

    /// Appends a copy of `bytes`.
    ///
    /// # Panics
    /// Panics if the capacity is exceeded. Buffers never grow.
    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        count_copy(bytes.len());
        let start = self.len;
        self.set_len(start + bytes.len());
        self[start..].copy_from_slice(bytes);
    }

    /// Appends zeros up to the next whole block.
    #[inline]
    pub fn pad_to_block(&mut self) {
        let start = self.len;
        self.set_len(round_up(start));
        self[start..].fill(0);
    }

    /// Returns a pointer to the buffer's memory, for an io_uring operation to write to.
    pub(crate) fn as_mut_pointer(&mut self) -> *mut u8 {
        self.memory.as_ptr()
    }

    /// Converts the buffer into immutable, shareable `Bytes`. When the last clone is dropped, the memory returns to a
    /// buffer pool for reuse.
    #[inline]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: memory is valid and initialised for `capacity >= len` bytes and owned by self.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.len) }
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and self is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), self.len) }
    }
}

impl AsRef<[u8]> for Buffer {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buffer({} of {} bytes)", self.len, self.capacity)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        Gauge::AllocatedBytes.resize(bytes_outside_heap(self.capacity), 0);
        match class_of(self.capacity) {
            Some(class) if self.home.as_ref().is_some_and(|home| home.put(class, self.memory)) => {}
            // SAFETY: the memory was allocated with this capacity and has no other owner.
            Some(_) => unsafe { allocator::release(self.memory, self.capacity) },
            // SAFETY: the memory came from the global allocator with this very layout.
            None => unsafe { dealloc(self.memory.as_ptr(), layout(self.capacity)) },
        }
    }
}

/// Returns how many bytes of a buffer of `capacity` bytes the global allocator does not see.
fn bytes_outside_heap(capacity: usize) -> usize {
    class_of(capacity).map_or(0, |_| capacity)
}

fn layout(capacity: usize) -> Layout {
    Layout::from_size_align(capacity, BLOCK).expect("a buffer's capacity must be below isize::MAX")
}

#[cfg(feature = "sim")]
thread_local! {
    static COPIED_BYTES: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Returns how many bytes this thread has copied into I/O buffers. Tests compare the count with a budget.
#[cfg(feature = "sim")]
#[inline]
pub fn copied_bytes() -> u64 {
    COPIED_BYTES.get()
}

fn count_copy(bytes: usize) {
    Cost::CopiedBytes.add(bytes);
    #[cfg(feature = "sim")]
    COPIED_BYTES.set(COPIED_BYTES.get() + bytes as u64);
}

/// Rounds `capacity` up to the size that is allocated: a power of two for buffers small enough to be pooled, and whole
/// blocks for larger ones.
fn class_capacity(capacity: usize) -> usize {
    let class = capacity.next_power_of_two().max(BLOCK);
    if class <= 1 << LARGEST_POOLED_CLASS { class } else { round_up(capacity) }
}

fn class_of(capacity: usize) -> Option<usize> {
    let pooled = capacity.is_power_of_two() && capacity <= 1 << LARGEST_POOLED_CLASS;
    pooled.then(|| capacity.trailing_zeros() as usize - SMALLEST_CLASS)
}

#[cfg(test)]
mod tests {
    use super::pool::{POOL_BYTES, pooled_bytes};
    use super::*;

    #[test]
    fn memory_is_aligned_and_lengths_hold() {
        for len in [1, 511, 4096, 5000, 1 << 20, (2 << 20) + 1] {
            let buffer = Buffer::zeroed(len);
            assert_eq!(buffer.as_ptr() as usize % BLOCK, 0);
            assert_eq!(buffer.len(), len);
            assert!(buffer.iter().all(|b| *b == 0));
            assert_eq!(buffer.capacity % BLOCK, 0);
        }
    }

    #[test]
    fn zeroed_clears_reused_memory() {
        let mut dirty = Buffer::zeroed(8192);
        dirty.fill(7);
        drop(dirty);
        assert!(Buffer::zeroed(8192).iter().all(|b| *b == 0));
    }

    #[test]
    fn frozen_slices_share_the_memory() {
        let bytes = Buffer::copy_of(b"hello world").freeze();
        let word = bytes.slice(6..);
        assert_eq!(word.as_ptr() as usize, bytes.as_ptr() as usize + 6);
        drop(bytes);
        assert_eq!(&word[..], b"world");
    }

    #[test]
    fn trim_releases_unused_memory() {
        set_pool_limit(POOL_BYTES);
        drop((0..8).map(|_| Buffer::zeroed(1 << 20)).collect::<Vec<_>>());
        trim_pool();
        let in_use = Buffer::zeroed(1 << 20);
        let held = pooled_bytes();
        trim_pool();
        assert_eq!(pooled_bytes(), 0, "all {held} unused bytes must be released");
        drop(in_use);
        trim_pool();
        let taken = Buffer::zeroed(1 << 20);
        drop(taken);
        trim_pool();
        assert_eq!(pooled_bytes(), 1 << 20, "a recently used buffer must stay in the pool");
        set_pool_limit(BLOCK);
        assert!(pooled_bytes() <= BLOCK);
    }

    #[test]
    fn buffer_returns_to_the_thread_that_took_it() {
        set_pool_limit(0);
        set_pool_limit(POOL_BYTES);
        let sent = Buffer::zeroed(1 << 20).freeze();
        let address = sent.as_ptr();
        let receive = move || {
            drop(sent);
            assert_eq!(pooled_bytes(), 0);
            Buffer::zeroed(BLOCK)
        };
        let orphan = std::thread::scope(|scope| scope.spawn(receive).join()).expect("the thread does not panic");
        drop(orphan);
        assert_eq!(pooled_bytes(), 1 << 20, "only this thread's buffer may enter its pool");
        assert_eq!(Buffer::zeroed(1 << 20).as_ptr(), address);
    }

    #[test]
    fn padding_is_zero() {
        let mut buffer = Buffer::with_capacity(BLOCK);
        buffer.extend_from_slice(&[9; 100]);
        buffer.pad_to_block();
        assert_eq!(buffer.len(), BLOCK);
        assert!(buffer[100..].iter().all(|b| *b == 0));
    }
}
