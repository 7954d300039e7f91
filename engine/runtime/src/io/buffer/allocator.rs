//! An mmap-based allocator for power-of-two buffers that returns each freed buffer's memory to the OS.
//!
//! A general-purpose allocator packs several buffers into a region of a few MiB and releases the region only when all
//! of them are free, so a few long-lived buffers can pin many times their size. This allocator releases the physical
//! memory immediately and keeps only the address range for reuse.
//!
//! Invariant: a block has one owner at a time, and is zeroed when it is handed out.

use std::alloc::{Layout, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use std::sync::{Mutex, PoisonError};

use crate::io::system::page_bytes;

/// Bytes that the buffer allocator requests from the OS per `mmap` call. Each mapping is split into blocks of equal
/// size.
const MAPPING_BYTES: usize = 4 << 20;

/// The size of a transparent huge page where ordinary pages have 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Free lists, indexed by the base-2 logarithm of the block size. Shared by all cores, because one core may free a
/// block that another allocated.
static FREE: Mutex<[Vec<Block>; usize::BITS as usize]> = Mutex::new([const { Vec::new() }; usize::BITS as usize]);

/// A pointer to a free block in the buffer allocator. The block uses no physical memory; only its address range is kept
/// for reuse.
struct Block(NonNull<u8>);

// SAFETY: a free block has no owner and is not tied to a thread.
unsafe impl Send for Block {}

/// Allocates a zeroed, page-aligned block. `size` must be a power of two and at least one page.
pub(super) fn allocate(size: usize) -> NonNull<u8> {
    assert!(
        size.is_power_of_two() && size <= MAPPING_BYTES,
        "the block size must be a power of two no larger than a mapping"
    );
    let class = size.trailing_zeros() as usize;
    let reused = FREE.lock().unwrap_or_else(PoisonError::into_inner)[class].pop();
    if let Some(Block(memory)) = reused {
        return memory;
    }
    // Mapping can block, so it must not hold the lock that all cores share.
    let Some(first) = NonNull::new(map(size)) else {
        handle_alloc_error(Layout::from_size_align(size, 1).expect("an alignment of 1 is always valid"))
    };
    let mut free = FREE.lock().unwrap_or_else(PoisonError::into_inner);
    // SAFETY: every block lies within the new mapping.
    free[class].extend((1..MAPPING_BYTES / size).rev().map(|at| Block(unsafe { first.add(at * size) })));
    first
}

/// Like [`allocate`], but makes the kernel provide the pages now, so that writing to the block causes no page fault.
pub(super) fn allocate_populated(size: usize) -> NonNull<u8> {
    let memory = allocate(size);
    // `MADV_POPULATE_WRITE` would hold the lock of the whole address space, and so block `mmap` on every core.
    for offset in (0..size).step_by(page_bytes() as usize) {
        // SAFETY: the byte lies within the block, which has no other owner yet.
        unsafe { memory.add(offset).write_volatile(0) };
    }
    memory
}

/// Frees a block that [`allocate`] returned for the same `size`.
///
/// # Safety
/// The caller must own the block and must not use it afterwards.
pub(super) unsafe fn release(memory: NonNull<u8>, size: usize) {
    // The OS releases only whole pages. With 64 KiB pages, a small block shares its page with other blocks.
    let covers_whole_pages = size.is_multiple_of(page_bytes() as usize);
    // SAFETY: the block lies in one of our mappings and is unused. It reads as zeros afterwards.
    let is_released =
        covers_whole_pages && unsafe { libc::madvise(memory.as_ptr().cast(), size, libc::MADV_DONTNEED) } == 0;
    if !is_released {
        // The page is shared or locked in memory. That is not an error: zero the block for its next owner.
        // SAFETY: as above.
        unsafe { memory.write_bytes(0, size) };
    }
    let mut free = FREE.lock().unwrap_or_else(PoisonError::into_inner);
    free[size.trailing_zeros() as usize].push(Block(memory));
}

/// Maps `MAPPING_BYTES` of zeroed anonymous memory for blocks of `block_bytes`. Returns null on failure.
///
/// Blocks that fill a huge page get huge pages, which makes copying into them and pinning them for direct I/O cheaper.
/// Smaller blocks do not, because a huge page cannot be partly released.
fn map(block_bytes: usize) -> *mut u8 {
    let (advice, slack) = if block_bytes >= HUGE_PAGE_BYTES && page_bytes() == 4096 {
        (libc::MADV_HUGEPAGE, HUGE_PAGE_BYTES)
    } else {
        (libc::MADV_NOHUGEPAGE, 0)
    };
    let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new anonymous mapping does not overlap any memory in use.
    let mapped = unsafe { libc::mmap(null_mut(), MAPPING_BYTES + slack, access, kind, -1, 0) };
    if mapped == libc::MAP_FAILED {
        return null_mut();
    }
    // Keep the highest aligned range. Mappings grow downwards, so it adjoins the previous one and the kernel merges them.
    let after = mapped.addr() % slack.max(1);
    // SAFETY: we own the mapping, and all three ranges lie within it. The calls fail harmlessly for an empty range and on
    // kernels without huge pages.
    unsafe {
        let start = mapped.byte_add(slack - after);
        libc::munmap(mapped, slack - after);
        libc::munmap(start.byte_add(MAPPING_BYTES), after);
        libc::madvise(start, MAPPING_BYTES, advice);
        start.cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_do_not_overlap_and_come_back_as_zeros() {
        for size in [4096, 1 << 16, MAPPING_BYTES] {
            let mut taken: Vec<_> = (0..2 * MAPPING_BYTES / size + 1).map(|_| allocate(size)).collect();
            taken.sort_unstable();
            assert!(taken.windows(2).all(|pair| pair[1].addr().get() - pair[0].addr().get() >= size));
            for memory in taken {
                // SAFETY: each block is ours until it is given back, and has `size` bytes.
                unsafe {
                    assert_eq!((memory.read(), memory.add(size - 1).read()), (0, 0));
                    memory.write_bytes(7, size);
                    release(memory, size);
                }
            }
        }
    }
}
