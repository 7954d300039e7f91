//! Limits the memory of the remote tier (TS20). It is borrowed from the tail cache, and only while it is in use.

use std::cell::Cell;
use std::rc::Rc;

use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::memory::{Class, MemoryBudget, Permit, Reservation};

/// The shares of all pools of a core.
const ALL_SHARES: usize = 7;

/// A fixed part of the core's memory, for one kind of buffer. A buffer larger than the pool gets it alone.
pub struct MemoryPool {
    budget: MemoryBudget,
    shares: usize,
    limit: usize,
    used: Cell<usize>,
    queue: FifoLock,
    released: Notify,
}

/// Memory of a [`MemoryPool`], released on drop.
pub struct PoolMemory {
    pool: Rc<MemoryPool>,
    reservation: Reservation,
    /// The permit of the node's allowance for an oversized buffer.
    pub(super) permit: Option<Permit>,
}

impl MemoryPool {
    /// Creates a pool of `shares` 64ths of the core's memory.
    pub fn new(budget: &MemoryBudget, shares: usize) -> Rc<MemoryPool> {
        let (limit, queue, released) = (budget.share_bytes() * shares, FifoLock::default(), Notify::default());
        Rc::new(MemoryPool { budget: budget.clone(), shares, limit, used: Cell::new(0), queue, released })
    }

    /// Returns the core's memory budget.
    pub(super) fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Returns the pool's greatest size in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn try_reserve(self: &Rc<Self>, bytes: usize) -> Option<PoolMemory> {
        // Partitions and coordinators may have borrowed most of the tail cache. The pools then shrink in proportion.
        let limit = self.limit.min(self.budget.limit(Class::Remote) / ALL_SHARES * self.shares);
        (self.used.get() == 0 || self.used.get() + bytes <= limit).then(|| {
            let mut memory = PoolMemory {
                pool: self.clone(),
                reservation: self.budget.empty_reservation(Class::Remote),
                permit: None,
            };
            memory.resize(bytes);
            memory
        })
    }

    /// Waits for `bytes`, behind all earlier callers.
    pub async fn reserve(self: &Rc<Self>, bytes: usize) -> PoolMemory {
        let _turn = self.queue.lock().await;
        self.released.wait_until(|| self.try_reserve(bytes)).await
    }
}

impl PoolMemory {
    /// Adds `bytes`, whatever the pool's limit.
    pub(crate) fn grow(&mut self, bytes: usize) {
        self.pool.used.update(|used| used + bytes);
        self.reservation.force_resize(self.reservation.bytes() + bytes);
    }

    /// Sets the amount to the size of the buffer, whatever the pool's limit.
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.pool.used.update(|used| used - self.reservation.bytes() + bytes);
        self.reservation.force_resize(bytes);
        self.pool.released.notify();
    }
}

impl Drop for PoolMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}
