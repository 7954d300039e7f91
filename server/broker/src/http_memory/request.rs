//! Measures the memory of one HTTP request in the allocator, and charges it to the budget.
//!
//! An allocation cannot fail, so a request is stopped only where it asks for memory: before each Kafka request, before
//! each response, and before it copies a name once per partition. Its charge then becomes twice its allocated bytes,
//! plus the bytes that each of its threads has last asked for. A request may therefore double its memory between two
//! such points without an estimate, and needs no code to release memory.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Charge, HttpMemory};
use crate::allocator::Allocator;

/// The memory of a request that the allocator does not see, which is mostly its stack.
const THREAD_BYTES: usize = 32 << 10;
/// The factor by which a request may grow before it next asks for memory.
const GROWTH_FACTOR: usize = 2;

thread_local! {
    /// The request for which this thread works. Null on all other threads.
    static CURRENT: Cell<*const RequestMemory> = const { Cell::new(std::ptr::null()) };
    /// The bytes that this thread has last asked for.
    static ASKED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The memory of one request, which its threads share.
pub struct RequestMemory {
    charge: Charge,
    /// The bytes of the body and the stack.
    fixed_bytes: usize,
    /// The sum of [`ASKED_BYTES`] over the request's threads. The lock also orders the changes of the charge.
    asked_bytes: Mutex<usize>,
    /// Negative if the threads have mostly freed the allocations of others, such as an idle connection.
    allocated_bytes: AtomicIsize,
    peak_bytes: AtomicIsize,
    /// The most by which the allocated bytes have exceeded the charge.
    peak_uncharged_bytes: AtomicIsize,
    /// The process exits before it allocates more. Only a worker process of the schema registry has such a limit.
    max_bytes: isize,
}

impl RequestMemory {
    /// The exit status of a process that has reached the limit of [`RequestMemory::for_process`].
    pub const EXIT_STATUS: i32 = 12;

    /// Creates the memory of a worker process, which exits when its measured threads ask for more than `max_bytes`.
    pub fn for_process(max_bytes: usize) -> RequestMemory {
        let max_bytes = isize::try_from(max_bytes).unwrap_or(isize::MAX);
        RequestMemory { max_bytes, ..RequestMemory::new(Arc::new(HttpMemory::default()).empty_charge()) }
    }

    /// Creates the memory of a request, and takes over the charge of its body.
    pub fn new(body: Charge) -> RequestMemory {
        RequestMemory {
            fixed_bytes: body.bytes() + THREAD_BYTES,
            charge: body,
            asked_bytes: Mutex::new(0),
            allocated_bytes: AtomicIsize::new(0),
            peak_bytes: AtomicIsize::new(0),
            peak_uncharged_bytes: AtomicIsize::new(0),
            max_bytes: isize::MAX,
        }
    }

    /// Calls `work`, and counts the allocations of this thread meanwhile. The thread must not work for a request yet.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        struct Leave<'m>(&'m RequestMemory);
        impl Drop for Leave<'_> {
            fn drop(&mut self) {
                CURRENT.set(std::ptr::null());
                *self.0.asked_bytes() -= ASKED_BYTES.take();
            }
        }
        assert!(CURRENT.replace(self).is_null(), "a thread works for one request at a time");
        let _leave = Leave(self);
        work()
    }

    /// Calls `read` with the request for which this thread works.
    #[inline]
    pub fn with_current<T>(read: impl FnOnce(Option<&RequestMemory>) -> T) -> T {
        // SAFETY: the pointer is set only during `measure`, which borrows its target and has called this function.
        read(unsafe { CURRENT.get().as_ref() })
    }

    /// Returns the limit of the whole budget.
    pub fn limit(&self) -> usize {
        self.charge.limit()
    }

    /// Returns the bytes that the request has allocated now.
    pub fn allocated_bytes(&self) -> usize {
        self.allocated_bytes.load(Relaxed).max(0) as usize
    }

    /// Returns the most bytes that the request has had allocated.
    pub fn peak_bytes(&self) -> isize {
        self.peak_bytes.load(Relaxed)
    }

    /// Returns the most bytes that the request has had allocated beyond its charge.
    pub fn peak_uncharged_bytes(&self) -> isize {
        self.peak_uncharged_bytes.load(Relaxed)
    }

    /// Lets this thread allocate `bytes` more, in place of its previous reservation.
    ///
    /// # Errors
    /// The charge that the request would need, if the budget does not have it.
    pub fn try_reserve(&self, bytes: usize) -> Result<(), usize> {
        self.resize(bytes, Charge::try_grow)
    }

    /// Like [`RequestMemory::try_reserve`], but regardless of the limit. The caller must have a limit of its own.
    pub fn force_reserve(&self, bytes: usize) {
        let force = |charge: &Charge, more| {
            charge.force_grow(more);
            true
        };
        self.resize(bytes, force).expect("a forced charge always grows");
    }

    /// Moves the charge for a buffer of `bytes` that another thread will free.
    pub fn hand_over(&self, bytes: usize) -> Charge {
        let _lock = self.asked_bytes();
        self.allocated_bytes.fetch_sub(bytes as isize, Relaxed);
        self.charge.split_off(bytes)
    }

    /// Ends one step of a stream, which had `bytes` allocated before its first step. Other threads free the small
    /// allocations of each event, which would otherwise add up.
    pub fn end_step(&self, bytes: usize) {
        self.allocated_bytes.fetch_min(bytes as isize, Relaxed);
        self.force_reserve(0);
    }

    fn resize(&self, bytes: usize, grow: impl Fn(&Charge, usize) -> bool) -> Result<(), usize> {
        let mut asked_bytes = self.asked_bytes();
        *asked_bytes -= ASKED_BYTES.take();
        let needed = (self.fixed_bytes + self.allocated_bytes() * GROWTH_FACTOR + *asked_bytes).saturating_add(bytes);
        match needed.checked_sub(self.charge.bytes()) {
            Some(more @ 1..) if !grow(&self.charge, more) => return Err(needed),
            _ => self.charge.shrink_to(needed),
        }
        *asked_bytes += bytes;
        ASKED_BYTES.set(bytes);
        Ok(())
    }

    fn asked_bytes(&self) -> MutexGuard<'_, usize> {
        self.asked_bytes.lock().expect("the lock of a request's memory is not poisoned")
    }

    /// Runs inside the allocator, so it must neither allocate nor lock.
    #[cold]
    fn count(&self, change: isize) {
        let bytes = self.allocated_bytes.fetch_add(change, Relaxed).saturating_add(change);
        if bytes > self.max_bytes {
            // SAFETY: `_exit` takes no pointer, and runs no code of this process.
            unsafe { libc::_exit(RequestMemory::EXIT_STATUS) };
        }
        self.peak_bytes.fetch_max(bytes, Relaxed);
        self.peak_uncharged_bytes.fetch_max(bytes - self.charge.bytes() as isize, Relaxed);
    }
}

/// An allocator that counts the allocations of the threads that work for an HTTP request. All other threads pay one
/// read of a thread-local pointer.
///
/// It is neither generic nor inlined, so that the binary's crate does not compile it with less optimization.
pub struct MeasuredAllocator;

#[inline]
fn count(change: isize) {
    RequestMemory::with_current(|memory| memory.into_iter().for_each(|memory| memory.count(change)));
}

// SAFETY: each method passes its arguments to the same method of `Allocator`. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for MeasuredAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { Allocator.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { Allocator.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { Allocator.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as isize - layout.size() as isize);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { Allocator.realloc(memory, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_charge_follows_the_allocations_of_all_threads() {
        let budget = Arc::new(HttpMemory::new(128 << 20));
        let memory = RequestMemory::new(budget.empty_charge());
        memory.measure(|| {
            assert_eq!(memory.try_reserve(10 * MIB), Ok(()));
            assert_eq!(memory.try_reserve(9 * MIB), Ok(()), "a reservation replaces the previous one");
            let on_other_thread = || memory.measure(|| memory.try_reserve(9 * MIB));
            std::thread::scope(|scope| assert!(scope.spawn(on_other_thread).join().unwrap().is_err()));
            count(12 << 20);
            assert_eq!(memory.try_reserve(0), Err(24 * MIB + THREAD_BYTES));
            count(-(11 << 20));
            assert_eq!(memory.try_reserve(0), Ok(()));
        });
        count(1 << 30);
        assert_eq!(memory.charge.bytes(), 2 * MIB + THREAD_BYTES);
        assert_eq!(memory.peak_uncharged_bytes(), (3 * MIB - THREAD_BYTES) as isize);
    }
}
