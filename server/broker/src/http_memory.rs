//! The memory budget of the HTTP server, which works on threads that are not cores.
//!
//! The budget is an eighth of `--memory`, and nothing is set aside while it is unused. Each shard reserves its part of
//! the recent peak in the class `Http`, which makes its cache of recent batches smaller.

mod request;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

pub use self::request::{MeasuredAllocator, RequestMemory};

const MEMORY_DIVISOR: u64 = 8;
/// The smallest limit, with which a node of the smallest size can still show a page of records.
const MIN_LIMIT_BYTES: usize = 8 << 20;
/// The shards are woken whenever the peak has grown by the limit divided by this number.
const GROWTH_STEPS: usize = 16;

/// The bytes that all connections and requests of the HTTP server hold.
#[derive(Default)]
pub struct HttpMemory {
    limit: usize,
    used: AtomicUsize,
    /// The bytes of all [`Overhead`]s.
    overhead: AtomicUsize,
    recent_peak: AtomicUsize,
    on_growth: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl std::fmt::Debug for HttpMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} bytes", self.used.load(Relaxed), self.limit)
    }
}

impl HttpMemory {
    /// Creates the budget of a node whose `--memory` is `memory_bytes`.
    pub fn new(memory_bytes: u64) -> HttpMemory {
        HttpMemory { limit: ((memory_bytes / MEMORY_DIVISOR) as usize).max(MIN_LIMIT_BYTES), ..HttpMemory::default() }
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the bytes that the shards must leave free together.
    pub(crate) fn recent_peak(&self) -> usize {
        self.recent_peak.load(Relaxed)
    }

    /// Lowers the recent peak by a quarter, but not below the current use. Called every few seconds.
    pub(crate) fn decay(&self) {
        self.recent_peak.store(self.recent_peak() / 4 * 3, Relaxed);
        self.recent_peak.fetch_max(self.used.load(Relaxed) + self.overhead.load(Relaxed), Relaxed);
    }

    /// Sets the function that makes the shards read the recent peak at once. Only the first call counts.
    pub fn on_growth(&self, wake_shards: impl Fn() + Send + Sync + 'static) {
        self.on_growth.get_or_init(|| Box::new(wake_shards));
    }

    /// Returns a charge of zero bytes.
    pub fn empty_charge(self: &Arc<Self>) -> Charge {
        Charge { memory: self.clone(), bytes: AtomicUsize::new(0) }
    }

    /// Makes the shards leave `bytes` free, without taking them from the requests. The caller must have a limit of its
    /// own.
    pub fn add_overhead(self: &Arc<Self>, bytes: usize) -> Overhead {
        self.overhead.fetch_add(bytes, Relaxed);
        self.raise_peak(self.used.load(Relaxed));
        Overhead { memory: self.clone(), bytes }
    }

    fn raise_peak(&self, used: usize) {
        let used = used + self.overhead.load(Relaxed);
        let step = |bytes: usize| bytes / (self.limit / GROWTH_STEPS).max(1);
        if step(self.recent_peak.fetch_max(used, Relaxed)) < step(used) {
            self.on_growth.get().into_iter().for_each(|wake_shards| wake_shards());
        }
    }
}

/// Memory beside the budget, such as the stack of a child process. It is released on drop.
pub struct Overhead {
    memory: Arc<HttpMemory>,
    bytes: usize,
}

impl Drop for Overhead {
    fn drop(&mut self) {
        self.memory.overhead.fetch_sub(self.bytes, Relaxed);
    }
}

/// Bytes of the budget, which return to it on drop.
pub struct Charge {
    memory: Arc<HttpMemory>,
    bytes: AtomicUsize,
}

impl Charge {
    /// Returns the charged bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns the limit of the whole budget.
    pub fn limit(&self) -> usize {
        self.memory.limit
    }

    /// Adds `bytes`, unless that would exceed the limit.
    pub fn try_grow(&self, bytes: usize) -> bool {
        let used = self.memory.used.fetch_add(bytes.min(self.memory.limit + 1), Relaxed);
        if bytes > self.memory.limit.saturating_sub(used) {
            self.memory.used.fetch_sub(bytes.min(self.memory.limit + 1), Relaxed);
            return false;
        }
        self.bytes.fetch_add(bytes, Relaxed);
        self.memory.raise_peak(used + bytes);
        true
    }

    /// Adds `bytes` regardless of the limit. The caller must have a limit of its own.
    pub fn force_grow(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
        self.memory.raise_peak(self.memory.used.fetch_add(bytes, Relaxed) + bytes);
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&self, bytes: usize) {
        self.memory.used.fetch_sub(self.bytes.fetch_min(bytes, Relaxed).saturating_sub(bytes), Relaxed);
    }

    /// Moves up to `bytes` to a new charge.
    pub fn split_off(&self, bytes: usize) -> Charge {
        let bytes = bytes.min(self.bytes());
        self.bytes.fetch_sub(bytes, Relaxed);
        Charge { memory: self.memory.clone(), bytes: AtomicUsize::new(bytes) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_share_the_limit_and_wake_the_shards() {
        let (memory, wakeups) = (Arc::new(HttpMemory::new(128 << 20)), Arc::new(AtomicUsize::new(0)));
        let counter = wakeups.clone();
        memory.on_growth(move || _ = counter.fetch_add(1, Relaxed));
        let (one, other) = (memory.empty_charge(), memory.empty_charge());
        assert!(one.try_grow(1 << 10) && wakeups.load(Relaxed) == 0);
        assert!(one.try_grow(10 << 20) && wakeups.load(Relaxed) == 1);
        assert!(!other.try_grow(6 << 20) && !other.try_grow(usize::MAX));
        let kept = one.split_off(4 << 20);
        drop(one);
        assert!(!other.try_grow(13 << 20) && other.try_grow(12 << 20));
        drop((kept, other));
        assert_eq!(memory.recent_peak(), 16 << 20);
        (0..100).for_each(|_| memory.decay());
        assert_eq!((memory.recent_peak(), memory.used.load(Relaxed)), (0, 0));
        let _overhead = memory.add_overhead(4 << 20);
        assert!(memory.empty_charge().try_grow(16 << 20) && memory.recent_peak() == 20 << 20);
    }
}
