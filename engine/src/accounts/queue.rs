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
pub(super) struct Need {
    /// Bytes that the waiter's reservation already holds.
    pub(super) held: usize,
    /// Additional bytes requested.
    pub(super) more: usize,
    /// True if the waiter also accepts the overdraft, the exclusive right to exceed the limit.
    pub(super) takes_turn: bool,
}

/// A snapshot of a class's usage, from which memory is granted to waiters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    pub(super) limit: usize,
    pub(super) used: usize,
    /// True if at most one reservation holds memory in the class.
    pub(super) is_of_one: bool,
    pub(super) turn_is_free: bool,
}

impl Room {
    /// Deducts `need` from the snapshot and returns true, if it can be granted.
    fn take(&mut self, need: Need) -> bool {
        let has_room = self.used.saturating_add(need.more) <= self.limit || self.is_of_one && self.used == need.held;
        let has_turn = !has_room && need.takes_turn && self.turn_is_free;
        if has_room || has_turn {
            self.used += need.more;
            self.is_of_one = false;
            self.turn_is_free &= !has_turn;
        }
        has_room || has_turn
    }

    fn is_over(&self) -> bool {
        self.used >= self.limit && !self.turn_is_free && !self.is_of_one
    }
}

/// A waiter's sort key in the queue. Smaller keys are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    is_newcomer: bool,
    number: u64,
}

struct Waiting {
    need: Need,
    /// True if memory has been offered to this waiter and not claimed yet.
    is_called: bool,
    waker: Option<Waker>,
}

/// The reservations waiting for memory in one class, in priority order.
#[derive(Default)]
pub(super) struct Queue {
    waiting: RefCell<BTreeMap<Place, Waiting>>,
    came: Cell<u64>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// Adds a waiter and returns its key.
    pub(super) fn enter(&self, need: Need) -> Place {
        let place = Place { is_newcomer: need.held == 0, number: self.came.get() };
        self.came.set(place.number + 1);
        self.waiting.borrow_mut().insert(place, Waiting { need, is_called: false, waker: None });
        place
    }

    /// Returns true if memory has been offered to the waiter at `key`.
    pub(super) fn is_called(&self, place: Place) -> bool {
        self.waiting.borrow().get(&place).is_some_and(|waiting| waiting.is_called)
    }

    /// Registers `waker` and clears the waiter's grant. Returns true if it had a grant that it could not use.
    pub(super) fn wait(&self, place: Place, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let waiting = waiting.get_mut(&place).expect("the waiter is in the queue");
        waiting.waker = Some(waker.clone());
        std::mem::take(&mut waiting.is_called)
    }

    /// Removes a waiter. Returns true if it had a grant.
    pub(super) fn leave(&self, place: Place) -> bool {
        self.waiting.borrow_mut().remove(&place).is_some_and(|waiting| waiting.is_called)
    }

    /// Wakes the waiters whose requests fit in `capacity`. A waiter that was woken but has not run yet keeps its grant.
    pub(super) fn call(&self, mut room: Room) {
        let mut woken = Vec::new();
        for waiting in self.waiting.borrow_mut().values_mut() {
            if room.is_over() {
                break;
            }
            if room.take(waiting.need) && !std::mem::replace(&mut waiting.is_called, true) {
                woken.extend(waiting.waker.take());
            }
        }
        woken.into_iter().for_each(Waker::wake);
    }
}
