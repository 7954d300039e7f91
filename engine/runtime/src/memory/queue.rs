//! The queue of tasks that are waiting to reserve memory in one category of the memory budget.
//!
//! Tasks that already hold some memory are served first, because others are waiting for them to release it. Tasks that
//! hold none come next. Each of the two groups is in arrival order.
//!
//! Invariant: a task is woken if and only if its request fits. Releasing memory therefore costs one pass over the queue
//! instead of waking every task, and woken tasks do not compete for the same memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::Waker;

/// A waiting task's request to grow its memory reservation.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryRequest {
    /// The bytes that the waiting task has already reserved.
    pub(super) held: usize,
    /// The bytes that the waiting task wants to add to its reservation.
    pub(super) more: usize,
    /// True if the request may be granted even though it exceeds the memory limit. One reservation at a time may exceed
    /// it, so that tasks waiting for each other's memory cannot deadlock.
    pub(super) may_overdraw: bool,
}

/// A scratch copy of the limit and usage of one category of the memory budget, used to decide which waiting tasks to
/// wake. Each task's request that fits is added to the usage before the next request is checked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Capacity {
    pub(super) limit: usize,
    pub(super) used: usize,
    /// True if all the used memory belongs to a single reservation, or none is used. A sole reservation may exceed the
    /// limit, since there is no other holder to wait for.
    pub(super) has_single_holder: bool,
    pub(super) overdraft_is_free: bool,
}

impl Capacity {
    /// Tries to grant the memory request `need` from this capacity. On success, counts its bytes as used and returns
    /// true.
    pub(super) fn take(&mut self, need: MemoryRequest) -> bool {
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

/// A time of arrival in a core's queues for memory. A task that repeats a cancelled wait can keep its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place(pub(super) u64);

/// Identifies a task in the queue of tasks waiting for memory, and determines its order. Smaller keys are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterKey {
    is_newcomer: bool,
    place: Place,
    number: u64,
}

struct Waiter {
    need: MemoryRequest,
    /// True if the task has been woken because its memory request fits, but has not reserved the memory yet.
    is_granted: bool,
    waker: Option<Waker>,
}

/// The tasks waiting to reserve memory in one category of the memory budget, in priority order.
#[derive(Default)]
pub(super) struct WaitQueue {
    waiting: RefCell<BTreeMap<WaiterKey, Waiter>>,
    next_number: Cell<u64>,
}

impl WaitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// Queues a task's request for memory. Returns the key that identifies it in the queue.
    pub(super) fn push(&self, need: MemoryRequest, place: Place) -> WaiterKey {
        let key = WaiterKey { is_newcomer: need.held == 0, place, number: self.next_number.get() };
        self.next_number.set(key.number + 1);
        self.waiting.borrow_mut().insert(key, Waiter { need, is_granted: false, waker: None });
        key
    }

    /// Returns true if the waiting task `key` has been selected to receive memory and may now try to reserve it.
    pub(super) fn is_granted(&self, key: WaiterKey) -> bool {
        self.waiting.borrow().get(&key).is_some_and(|waiting| waiting.is_granted)
    }

    /// Registers `waker` to be woken when memory is available for the waiting task `key`.
    ///
    /// Returns true if the task had already been selected to receive memory but failed to reserve it. That selection is
    /// cancelled.
    pub(super) fn wait(&self, key: WaiterKey, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let waiting = waiting.get_mut(&key).expect("a task waiting for memory is missing from the wait queue");
        waiting.waker = Some(waker.clone());
        std::mem::take(&mut waiting.is_granted)
    }

    /// Removes the task `key` from the queue. Returns true if it had already been selected to receive memory.
    pub(super) fn remove(&self, key: WaiterKey) -> bool {
        self.waiting.borrow_mut().remove(&key).is_some_and(|waiting| waiting.is_granted)
    }

    /// Selects the waiting tasks whose memory requests fit in `capacity`, and wakes them so that they can reserve it. A
    /// task that was selected earlier but has not run yet stays selected.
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
