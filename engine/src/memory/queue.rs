//! The wait queue of one memory class.
//!
//! Waiters that already hold memory come first, because others are waiting for that memory. Empty reservations follow.
//! Each of the two groups is in arrival order.
//!
//! Invariant: exactly those waiters whose requests fit have been woken. Releasing memory therefore costs one pass over
//! the queue instead of waking every waiter, and woken waiters do not race each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::Waker;

/// A waiter's request for memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryRequest {
    /// Bytes that the waiter's reservation already holds.
    pub(super) held: usize,
    /// Additional bytes requested.
    pub(super) more: usize,
    /// True if the waiter may also proceed by exceeding the memory limit, which one reservation at a time is allowed to
    /// do.
    pub(super) may_overdraw: bool,
}

/// A working copy of one memory category's limit and usage, used to decide which waiters can be given memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Capacity {
    pub(super) limit: usize,
    pub(super) used: usize,
    /// True if at most one reservation holds memory in the class.
    pub(super) has_single_holder: bool,
    pub(super) overdraft_is_free: bool,
}

impl Capacity {
    /// If `need` can be granted, counts its bytes as used and returns true.
    fn take(&mut self, need: MemoryRequest) -> bool {
        let has_capacity =
            self.used.saturating_add(need.more) <= self.limit || self.has_single_holder && self.used == need.held;
        let uses_overdraft = !has_capacity && need.may_overdraw && self.overdraft_is_free;
        if has_capacity || uses_overdraft {
            self.used += need.more;
            self.has_single_holder = false;
            self.overdraft_is_free &= !uses_overdraft;
        }
        has_capacity || uses_overdraft
    }

    fn is_exhausted(&self) -> bool {
        self.used >= self.limit && !self.overdraft_is_free && !self.has_single_holder
    }
}

/// A waiter's sort key in the queue. Smaller keys are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterKey {
    is_newcomer: bool,
    number: u64,
}

struct Waiter {
    need: MemoryRequest,
    /// True if memory has been offered to this waiter and not claimed yet.
    is_granted: bool,
    waker: Option<Waker>,
}

/// The reservations waiting for memory in one class, in priority order.
#[derive(Default)]
pub(super) struct WaitQueue {
    waiting: RefCell<BTreeMap<WaiterKey, Waiter>>,
    next_number: Cell<u64>,
}

impl WaitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// Adds a waiter and returns its key.
    pub(super) fn push(&self, need: MemoryRequest) -> WaiterKey {
        let key = WaiterKey { is_newcomer: need.held == 0, number: self.next_number.get() };
        self.next_number.set(key.number + 1);
        self.waiting.borrow_mut().insert(key, Waiter { need, is_granted: false, waker: None });
        key
    }

    /// Returns true if memory has been offered to the waiter at `key`.
    pub(super) fn is_granted(&self, key: WaiterKey) -> bool {
        self.waiting.borrow().get(&key).is_some_and(|waiting| waiting.is_granted)
    }

    /// Puts a waiter back to sleep with `waker`. Returns true if it had been offered memory that it could not claim;
    /// that offer is withdrawn.
    pub(super) fn wait(&self, key: WaiterKey, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let waiting = waiting.get_mut(&key).expect("a task waiting for memory is missing from the wait queue");
        waiting.waker = Some(waker.clone());
        std::mem::take(&mut waiting.is_granted)
    }

    /// Removes a waiter. Returns true if memory had been offered to it.
    pub(super) fn remove(&self, key: WaiterKey) -> bool {
        self.waiting.borrow_mut().remove(&key).is_some_and(|waiting| waiting.is_granted)
    }

    /// Offers memory to the waiters whose requests fit in `capacity`, and wakes them. An earlier offer to a waiter that
    /// has not run yet stays valid.
    pub(super) fn wake(&self, mut capacity: Capacity) {
        let mut woken = Vec::new();
        for waiting in self.waiting.borrow_mut().values_mut() {
            if capacity.is_exhausted() {
                break;
            }
            if capacity.take(waiting.need) && !std::mem::replace(&mut waiting.is_granted, true) {
                woken.extend(waiting.waker.take());
            }
        }
        woken.into_iter().for_each(Waker::wake);
    }
}
