//! Fits the io_uring instances of a process into its limit on locked memory (RLIMIT_MEMLOCK).
//!
//! Some kernels, including Linux 6.18, charge the queues of every ring to that limit. The limit is usually 8 MiB, and
//! all processes of a user share it. On those kernels, the process does two things to stay small:
//!
//! - It shrinks the queues of its own rings. This does not lower the number of operations in flight, because operations
//!   wait in a backlog for the submission queue, and the kernel buffers completions that overflow the completion queue.
//! - It releases the I/O buffers that each glommio executor registers. They are never used and take 192 KiB per core.

use std::io;
use std::sync::{Mutex, OnceLock, PoisonError};

use super::start::{CoreSpec, StartError};
use crate::io::system;

/// Submission queue size of the rings that a glommio executor creates. They carry no I/O, and at this size each of
/// their queues fits into one page.
pub(super) const EXECUTOR_DEPTH: u32 = 64;
/// Number of rings that a glommio executor creates.
const EXECUTOR_RINGS: u64 = 3;
/// glommio refuses to start below this limit, in bytes, on every kernel.
const MIN_LIMIT_BYTES: u64 = 512 << 10;
/// The smallest completion queue, in entries. It fits into one page, so a smaller one would save nothing.
const MIN_COMPLETION_ENTRIES: u32 = 128;
/// Queues grow beyond the minimum only while the process stays below the limit divided by this number. The rest is left
/// for the user's other processes, such as a local cluster or parallel tests.
const LIMIT_DIVISOR: u64 = 64;

/// The limit on locked memory, and how the kernel applies it to this process.
#[derive(Debug, Clone, Copy)]
pub(super) struct LockedMemory {
    /// The limit in bytes; `u64::MAX` if there is none.
    limit: u64,
    /// True if the kernel counts ring queues towards the limit.
    charges_rings: bool,
    page_bytes: u64,
}

impl LockedMemory {
    /// Raises the soft limit to the hard limit, and tests whether rings count towards it. Must be called before the
    /// process creates a ring. Later calls return the first result.
    pub(super) fn get() -> LockedMemory {
        static DETECTED: OnceLock<LockedMemory> = OnceLock::new();
        *DETECTED.get_or_init(|| {
            // The kernel version is not enough to decide: distributions backport io_uring, and CAP_IPC_LOCK exempts a
            // process.
            system::set_locked_memory_limit(0);
            let charges_rings = io_uring::IoUring::new(1).is_err_and(|error| is_exhausted(&error));
            let limit = system::set_locked_memory_limit(u64::MAX);
            LockedMemory { limit, charges_rings, page_bytes: system::page_bytes() }
        })
    }

    /// Shrinks the queues of `cores` as far as the limit requires.
    ///
    /// # Errors
    /// [`StartError::LockedMemory`] if even the smallest queues exceed the limit.
    pub(super) fn fit(self, cores: &mut [CoreSpec]) -> Result<(), StartError> {
        let mut completions = cores.iter().map(|core| core.completion_entries).max().unwrap_or(0);
        while self.charged_bytes(cores) > self.limit / LIMIT_DIVISOR && completions > MIN_COMPLETION_ENTRIES {
            completions /= 2;
            for core in cores.iter_mut() {
                core.completion_entries = core.completion_entries.min(completions);
                core.submission_entries = core.submission_entries.min(completions / 2);
            }
        }
        let needed = self.charged_bytes(cores).max(MIN_LIMIT_BYTES);
        match needed <= self.limit {
            true => Ok(()),
            false => Err(StartError::LockedMemory { limit: self.limit, needed, threads: cores.len() }),
        }
    }

    /// Returns the bytes that the rings of `cores` count towards the limit.
    pub(super) fn charged_bytes(self, cores: &[CoreSpec]) -> u64 {
        let executor = EXECUTOR_RINGS * self.ring_bytes(EXECUTOR_DEPTH, 2 * EXECUTOR_DEPTH);
        let own = |core: &CoreSpec| self.ring_bytes(core.submission_entries, core.completion_entries);
        if self.charges_rings { cores.iter().map(|core| executor + own(core)).sum() } else { 0 }
    }

    /// Returns the size of a ring's two mappings (see io_uring_setup(2)). One holds the 64-byte submissions. The other
    /// holds a header, the 16-byte completions and a 4-byte index per submission.
    fn ring_bytes(self, submissions: u32, completions: u32) -> u64 {
        let (submissions, completions) = (u64::from(submissions), u64::from(completions));
        let mappings = [64 * submissions, 512 + 16 * completions + 4 * submissions];
        mappings.iter().map(|bytes| bytes.next_multiple_of(self.page_bytes)).sum()
    }

    /// Runs `create`, which creates the rings of one core, and releases the buffers that were registered with them.
    pub(super) fn create_rings<T>(self, create: impl FnOnce() -> T) -> T {
        if !self.charges_rings {
            return create();
        }
        // Cores take turns, so that only one core's buffers are registered at a time.
        static CREATING: Mutex<()> = Mutex::new(());
        let _creating = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
        // glommio does not expose its descriptors, but the kernel always assigns the lowest free number.
        let first = system::lowest_free_descriptor();
        let created = create();
        if let (Ok(first), Ok(end)) = (first, system::lowest_free_descriptor()) {
            (first..end).for_each(system::unregister_ring_buffers);
        }
        created
    }

    /// Explains a failure to create rings of `needed` bytes, if the cause is that other processes use up the limit.
    pub(super) fn explain(self, error: StartError, needed: u64) -> StartError {
        match &error {
            StartError::System { source, .. }
                if self.charges_rings && self.limit < u64::MAX && is_exhausted(source) =>
            {
                StartError::LockedMemoryInUse { limit: self.limit, needed }
            }
            _ => error,
        }
    }
}

fn is_exhausted(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::OutOfMemory
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const USUAL: LockedMemory = LockedMemory { limit: 8 << 20, charges_rings: true, page_bytes: 4096 };

    fn fitted(memory: LockedMemory, threads: usize) -> Result<Vec<CoreSpec>, StartError> {
        let mut cores = vec![CoreSpec::new("core", None, Duration::ZERO); threads];
        memory.fit(&mut cores).map(|()| cores)
    }

    #[test]
    fn local_cluster_and_loadgen_fit_into_the_usual_limit() {
        let charged = |threads| USUAL.charged_bytes(&fitted(USUAL, threads).expect("the rings fit"));
        for threads in [2, 14, 16, 32, 64] {
            assert!(3 * charged(threads) + charged(16) <= USUAL.limit, "{threads} threads");
        }
        assert!(charged(128) + charged(16) <= USUAL.limit);
        assert!(16 * 3 * charged(2) <= USUAL.limit, "sixteen tests each run a cluster");
    }

    #[test]
    fn queues_keep_their_size_if_the_limit_does_not_apply() {
        for memory in [LockedMemory { charges_rings: false, ..USUAL }, LockedMemory { limit: u64::MAX, ..USUAL }] {
            let cores = fitted(memory, 128).expect("the rings fit");
            assert!(cores.iter().all(|core| core.completion_entries == core.max_operations));
        }
    }

    #[test]
    fn too_small_limit_is_reported_with_the_numbers() {
        let error = fitted(LockedMemory { limit: 1 << 20, ..USUAL }, 64).expect_err("the rings do not fit").to_string();
        assert!(["1024 KiB", "2048 KiB", "ulimit -l"].iter().all(|part| error.contains(part)), "{error}");
    }
}
