//! Reuses the large buffers into which sockets are read.
//!
//! The global allocator returns freed memory to the OS within a second, and within 10 ms on a small node. Each large
//! frame could then fault in new pages. A core therefore keeps an empty handle to each allocation, and reclaims the
//! allocation once every frame in it has been dropped, on whichever core.
//!
//! Invariant: a buffer is handed out empty, so the bytes of earlier frames cannot be read from it.

use std::ops::RangeInclusive;

use bytes::BytesMut;

/// The capacities that are reused. Smaller buffers share their pages in the allocator, and larger ones are rare.
pub(in crate::io) const POOLED_RECEIVE_BYTES: RangeInclusive<usize> = 16 << 10..=2 << 20;
/// The number of allocation sizes between two powers of two. An allocation exceeds its buffer by less than an eighth.
const SIZES_PER_DOUBLING: usize = 8;
/// Maximum number of allocations of one core, which bounds the search.
const MAX_ALLOCATIONS: usize = 128;

struct Allocation {
    /// Keeps the memory allocated. Its capacity is zero.
    handle: BytesMut,
    bytes: usize,
    /// True if the allocation has been handed out since the last [`ReceiveBuffers::trim`].
    was_taken: bool,
}

/// One core's allocations for socket reads, both free and in use.
#[derive(Default)]
pub(super) struct ReceiveBuffers {
    allocations: Vec<Allocation>,
    bytes: usize,
}

impl ReceiveBuffers {
    /// Returns the total size of the allocations.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an empty buffer of `capacity` bytes. Returns `None` if that size is not pooled, or if a new allocation
    /// would take the total above `max_bytes`.
    pub(super) fn take(&mut self, capacity: usize, max_bytes: usize) -> Option<BytesMut> {
        if !POOLED_RECEIVE_BYTES.contains(&capacity) {
            return None;
        }
        let bytes = capacity.next_multiple_of((1 << capacity.ilog2()) / SIZES_PER_DOUBLING);
        let reclaim = |it: &mut Allocation| it.bytes == bytes && it.handle.try_reclaim(bytes);
        let index = self.allocations.iter_mut().position(reclaim).or_else(|| self.allocate(bytes, max_bytes))?;
        let allocation = &mut self.allocations[index];
        allocation.was_taken = true;
        let mut buffer = allocation.handle.split_off(0);
        // A read may fill the whole capacity, but the caller has reserved memory only for the size that it asked for.
        drop(buffer.split_off(capacity));
        Some(buffer)
    }

    /// Adds an allocation of `bytes` if the limits allow it, and returns its index.
    fn allocate(&mut self, bytes: usize, max_bytes: usize) -> Option<usize> {
        if self.bytes + bytes > max_bytes || self.allocations.len() == MAX_ALLOCATIONS {
            return None;
        }
        self.bytes += bytes;
        // After `with_capacity`, every later `reserve` on a part of the buffer could allocate 64 KiB.
        let mut handle = BytesMut::new();
        handle.reserve(bytes);
        self.allocations.push(Allocation { handle, bytes, was_taken: false });
        Some(self.allocations.len() - 1)
    }

    /// Forgets the allocations that have not been handed out since the previous call. An allocation that is in use is
    /// then freed with its last frame.
    pub(super) fn trim(&mut self) {
        self.allocations.retain_mut(|allocation| std::mem::take(&mut allocation.was_taken));
        self.bytes = self.allocations.iter().map(|allocation| allocation.bytes).sum();
    }

    /// Forgets allocations until their total size is at most `max_bytes`.
    pub(super) fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes {
            self.bytes -= self.allocations.pop().expect("the counted bytes belong to allocations").bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_BYTES: usize = 1 << 20;

    #[test]
    fn allocation_is_reused_empty_after_its_last_frame() {
        let mut buffers = ReceiveBuffers::default();
        let mut take = |capacity| buffers.take(capacity, MAX_BYTES).expect("the limit is not reached");
        let mut first = take(70_000);
        let address = first.as_ptr();
        first.extend_from_slice(b"secret");
        let frame = first.split_to(3).freeze();
        drop(first);
        let mut second = take(70_000);
        second.resize(70_000, 0);
        assert_eq!(frame, "sec", "a frame keeps its allocation");
        drop(frame);
        let third = take(71_000);
        assert_eq!((third.as_ptr(), third.len(), third.capacity()), (address, 0, 71_000));
    }

    #[test]
    fn allocations_are_limited_and_expire() {
        let mut buffers = ReceiveBuffers::default();
        assert!(buffers.take(4096, MAX_BYTES).is_none());
        let held = [(); 5].map(|()| buffers.take(MAX_BYTES / 4, MAX_BYTES));
        assert_eq!(held.iter().flatten().count(), 4);
        drop(held);
        buffers.trim();
        drop(buffers.take(MAX_BYTES / 4, MAX_BYTES));
        buffers.trim();
        assert_eq!(buffers.bytes(), MAX_BYTES / 4);
        buffers.trim();
        assert_eq!(buffers.bytes(), 0);
    }
}
