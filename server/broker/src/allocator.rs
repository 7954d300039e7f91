//! The global allocator: mimalloc for small allocations, `mmap` for large ones.
//!
//! mimalloc caches freed memory for reuse. The memory budget does not see that cache, and a few freed batches or
//! responses of many megabytes would push the process over `--memory`. Each large allocation therefore gets its own
//! mapping, which is unmapped as soon as it is freed and can grow without a copy.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr::null_mut;

use libmimalloc_sys::{
    mi_collect, mi_option_generic_collect, mi_option_page_full_retain, mi_option_purge_delay, mi_option_set,
};
use mimalloc::MiMalloc;
use wire::costs::{Cost, Gauge};

/// Largest allocation served by mimalloc, in bytes; larger ones use `mmap`.
///
/// A new mapping costs one page fault per 4 KiB, so the threshold is high enough that buffer pools and ordinary
/// requests stay below it.
const MMAP_THRESHOLD: usize = 2 << 20;
/// The smallest page size of Linux in bytes. `mmap` guarantees at least this alignment.
const MIN_PAGE_BYTES: usize = 4096;

/// The global allocator of the broker.
pub struct Allocator;

/// The `--memory` limit, in bytes, below which mimalloc is told to return freed memory to the OS sooner.
///
/// By default, mimalloc keeps freed memory for a second. On a small node, that can be a tenth of all memory and would
/// push the process over its limit.
const LOW_MEMORY_THRESHOLD: u64 = 1 << 30;
/// The `--memory` limit, in bytes, below which mimalloc keeps no free pages. With thousands of partitions and
/// connections, even a short delay keeps over 10 MiB.
const TIGHT_MEMORY_THRESHOLD: u64 = 256 << 20;

/// Tunes the allocator for a process limited to `memory_bytes`. With a low limit, freed memory is returned to the OS
/// sooner. Batches do not pay for that with page faults, because their buffers come from the shards' own pools.
pub fn tune_for_limit(memory_bytes: u64) {
    // zstd allocates its windows with the C library. By default, glibc keeps up to 64 MiB of them on each thread.
    #[cfg(target_env = "gnu")]
    for threshold in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: `mallopt` sets a plain integer under the C library's own lock.
        unsafe { libc::mallopt(threshold, 2 * MMAP_THRESHOLD as libc::c_int) };
    }
    // The delay is in milliseconds. A collection frees the pages that other threads have emptied, and runs after this
    // many slow allocations.
    let options: &[_] = match memory_bytes {
        ..TIGHT_MEMORY_THRESHOLD => {
            &[(mi_option_purge_delay, 0), (mi_option_page_full_retain, 0), (mi_option_generic_collect, 500)]
        }
        TIGHT_MEMORY_THRESHOLD..LOW_MEMORY_THRESHOLD => &[(mi_option_purge_delay, 10)],
        _ => &[],
    };
    for (option, value) in options {
        // SAFETY: each option is a plain integer that allocations and collections only read.
        unsafe { mi_option_set(*option, *value) };
    }
}

/// Returns freed memory that mimalloc has cached for this thread to the OS. Memory freed more recently than mimalloc's
/// purge delay stays cached.
///
/// mimalloc normally does this only during allocations. Without this call, an idle thread would keep the memory
/// indefinitely.
pub fn release_free_memory() {
    // SAFETY: `mi_collect` may be called from any thread at any time.
    unsafe { mi_collect(false) };
}

fn is_mapped(layout: Layout) -> bool {
    layout.size() > MMAP_THRESHOLD && layout.align() <= MIN_PAGE_BYTES
}

/// Creates a zero-filled anonymous mapping of `size` bytes. Returns null if out of memory.
fn map(size: usize) -> *mut u8 {
    let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new anonymous mapping does not overlap memory in use.
    let mapped = unsafe { libc::mmap(null_mut(), size, access, kind, -1, 0) };
    if mapped == libc::MAP_FAILED { null_mut() } else { mapped.cast() }
}

// SAFETY: the layout determines whether an allocation belongs to mimalloc or is a mapping, and the caller passes the
// same layout to free it. Mappings are page-aligned and do not overlap. mimalloc upholds the contract for all other
// allocations.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Cost::Allocations.add(1);
        Gauge::AllocatedBytes.resize(0, layout.size());
        if is_mapped(layout) {
            return map(layout.size());
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Cost::Allocations.add(1);
        Gauge::AllocatedBytes.resize(0, layout.size());
        if is_mapped(layout) {
            return map(layout.size());
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        Gauge::AllocatedBytes.resize(layout.size(), 0);
        if is_mapped(layout) {
            // SAFETY: `map` returned this pointer for this size, and the caller no longer uses it. A failure would only
            // leak the mapping.
            unsafe { libc::munmap(memory.cast(), layout.size()) };
        } else {
            // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
            unsafe { MiMalloc.dealloc(memory, layout) }
        }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Cost::Allocations.add(1);
        // SAFETY: the caller guarantees that `size` forms a valid layout with this alignment.
        let new = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        if is_mapped(layout) == is_mapped(new) {
            Gauge::AllocatedBytes.resize(layout.size(), size);
        }
        match (is_mapped(layout), is_mapped(new)) {
            // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
            (false, false) => unsafe { MiMalloc.realloc(memory, layout, size) },
            (true, true) => {
                // SAFETY: the caller owns the mapping and does not use the old address after a move.
                let moved = unsafe { libc::mremap(memory.cast(), layout.size(), size, libc::MREMAP_MAYMOVE) };
                if moved == libc::MAP_FAILED { null_mut() } else { moved.cast() }
            }
            _ => {
                // SAFETY: the caller guarantees that the new layout is valid.
                let moved = unsafe { self.alloc(new) };
                if !moved.is_null() {
                    // SAFETY: the two allocations do not overlap, and both are at least as large as the copy.
                    unsafe { memory.copy_to_nonoverlapping(moved, layout.size().min(size)) };
                    // SAFETY: the caller no longer uses the old allocation.
                    unsafe { self.dealloc(memory, layout) };
                }
                moved
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, PoisonError};

    use super::*;

    /// Serializes the tests, because resident memory is measured for the whole process.
    static TEST_LOCK: Mutex<()> = Mutex::new(());

    fn resident_bytes() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").expect("/proc/self/status is readable");
        let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
        kibibytes.and_then(|text| text.parse::<usize>().ok()).expect("the status has the resident size") << 10
    }

    /// Allocates and fills `sizes[0]` bytes, then reallocates to each further size and checks the contents.
    fn check_resizes(sizes: &[usize]) {
        let layout = |size| Layout::from_size_align(size, 8).expect("the layout is valid");
        let mut size = sizes[0];
        // SAFETY: each layout matches the allocation, and all accesses are in bounds.
        unsafe {
            let mut memory = Allocator.alloc_zeroed(layout(size));
            assert!((0..size).all(|at| *memory.add(at) == 0));
            memory.write_bytes(1, size);
            *memory.add(100) = 7;
            for next in &sizes[1..] {
                memory = Allocator.realloc(memory, layout(size), *next);
                size = *next;
                assert_eq!(*memory.add(100), 7, "realloc preserves the contents");
                memory.add(size - 1).write(9);
            }
            Allocator.dealloc(memory, layout(size));
        }
    }

    #[test]
    fn realloc_preserves_contents() {
        let _guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        check_resizes(&[1000, MMAP_THRESHOLD, MMAP_THRESHOLD + 1, 9 << 20, 40 << 20, 3 << 20, MMAP_THRESHOLD, 200]);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "mimalloc uses the real clock")]
    fn low_memory_limit_releases_freed_memory_quickly() {
        let _guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        tune_for_limit(64 << 20);
        // Wait out the default purge delay of earlier frees. Otherwise the next frees would be purged on that schedule.
        std::thread::sleep(std::time::Duration::from_millis(1100));
        release_free_memory();
        let before = resident_bytes();
        let layout = Layout::from_size_align(100 << 10, 8).expect("the layout is valid");
        // SAFETY: each allocation is written in bounds and freed with its own layout.
        unsafe {
            let all = [(); 1000].map(|()| Allocator.alloc(layout));
            all.iter().for_each(|memory| memory.write_bytes(1, layout.size()));
            all.iter().for_each(|memory| Allocator.dealloc(*memory, layout));
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
        release_free_memory();
        let kept = resident_bytes().saturating_sub(before);
        assert!(kept < 32 << 20, "{kept} bytes are still resident after freeing 100 MB");
    }

    #[test]
    #[ignore = "long"]
    fn large_allocations_are_released_immediately() {
        let _guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let before = resident_bytes();
        for _ in 0..8 {
            check_resizes(&[64 << 20]);
        }
        let kept = resident_bytes().saturating_sub(before);
        assert!(kept < 32 << 20, "{kept} bytes are still resident");
    }
}
