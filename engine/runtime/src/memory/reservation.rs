//! The bytes that one user holds in one class of a core's memory budget, and the wait for more.

use std::future::poll_fn;
use std::task::Poll;

use wire::costs::Gauge;

use super::queue::{MemoryRequest, Place, WaiterKey};
use super::{Class, ClassBudget, MemoryBudget};

/// A reservation that grows by this many bytes at once checks whether the caches must shrink for it.
const MIN_CHECKED_GROWTH_BYTES: usize = 512 << 10;

/// A guard for a task's entry in the queue of tasks waiting for memory. Dropping the guard removes the entry, so the
/// wait can be cancelled.
struct WaitGuard<'a> {
    class_budget: &'a ClassBudget,
    key: WaiterKey,
}

impl Drop for WaitGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.class_budget.queue.remove(self.key) {
            // The memory offered to this waiter may now be available to others.
            self.class_budget.wake_waiters();
        }
    }
}

/// Bytes reserved from a core's memory budget for one category of use. They are released on drop.
pub struct Reservation {
    pub(super) budget: MemoryBudget,
    pub(super) class: Class,
    pub(super) bytes: usize,
    /// True while this reservation holds the *overdraft*: the right to exceed the limit of its memory category. Only
    /// one reservation can hold it at a time. It lets one task proceed when all would otherwise wait for each other's
    /// memory.
    ///
    /// The right ends when the reservation is dropped, or shrinks enough to bring the category within its limit.
    has_overdraft: bool,
}

impl Reservation {
    #[inline]
    pub(super) fn empty(budget: MemoryBudget, class: Class) -> Reservation {
        Reservation { budget, class, bytes: 0, has_overdraft: false }
    }

    /// Returns true if this is the one reservation of its category that may exceed the limit.
    #[inline]
    pub fn has_overdraft(&self) -> bool {
        self.has_overdraft
    }

    /// Returns the memory category that the reservation is charged to.
    #[inline]
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the number of bytes reserved.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the reservation holds at least one byte in the memory category `class`.
    #[inline]
    pub fn holds(&self, class: Class) -> bool {
        self.class == class && self.bytes > 0
    }

    /// Tries to add `more` bytes to the reservation without waiting. Succeeds in any of these cases:
    ///
    /// - The bytes fit within the limit of its memory category.
    /// - It is the only reservation in that category.
    /// - It is the one reservation currently allowed to exceed the limit, to prevent deadlock.
    ///
    /// For fairness, a reservation that holds nothing yet cannot grow while others are waiting.
    #[inline]
    pub fn try_grow(&mut self, more: usize) -> bool {
        let overtakes = self.bytes == 0 && more > 0 && self.budget.has_waiters(self.class);
        !overtakes && self.grow_now(more)
    }

    fn grow_now(&mut self, more: usize) -> bool {
        let class_budget = self.budget.of(self.class);
        let used = class_budget.used.get();
        let is_sole_holder = used == self.bytes;
        let has_capacity = used.saturating_add(more) <= self.budget.limit(self.class);
        let may_grow = has_capacity || is_sole_holder || self.has_overdraft || more == 0;
        if may_grow {
            self.resize(self.bytes + more);
        }
        may_grow
    }

    /// Reserves `more` bytes, waiting until they are available.
    pub async fn grow(&mut self, more: usize) {
        self.wait(self.budget.next_place(), more, false).await;
    }

    /// Adds `more` bytes to the reservation, exceeding the memory limit if necessary. Only one reservation per memory
    /// category may exceed it at a time. This call therefore waits until the bytes are available or its turn comes.
    ///
    /// With a strict limit, reservations that grow gradually could deadlock, each waiting for the others' memory.
    pub async fn grow_or_overdraw(&mut self, more: usize) {
        self.wait(self.budget.next_place(), more, true).await;
    }

    /// Like [`Reservation::grow_or_overdraw`], but waits at `place` in the queue.
    pub async fn grow_or_overdraw_from(&mut self, place: Place, more: usize) {
        self.wait(place, more, true).await;
    }

    async fn wait(&mut self, place: Place, more: usize, may_overdraw: bool) {
        if self.try_grow(more) {
            return;
        }
        let budget = self.budget.clone();
        let class_budget = budget.of(self.class);
        let need = MemoryRequest { held: self.bytes, more, may_overdraw };
        let wait = WaitGuard { class_budget, key: class_budget.queue.push(need, place) };
        // A request that cannot fit changes nothing for the others, so it needs no pass over the queue.
        if class_budget.capacity().take(need) {
            class_budget.wake_waiters();
        }
        poll_fn(|cx| {
            let is_granted = class_budget.queue.is_granted(wait.key);
            if is_granted && (self.grow_now(more) || may_overdraw && self.take_overdraft(more)) {
                return Poll::Ready(());
            }
            if class_budget.queue.wait(wait.key, cx.waker()) {
                // Another reservation took the memory first. Later waiters may need less.
                class_budget.wake_waiters();
            }
            Poll::Pending
        })
        .await;
    }

    fn take_overdraft(&mut self, more: usize) -> bool {
        let overdraft_taken = &self.budget.of(self.class).overdraft_taken;
        if overdraft_taken.replace(true) {
            return false;
        }
        self.has_overdraft = true;
        self.resize(self.bytes + more);
        true
    }

    /// Shrinks the reservation to `bytes`, releasing the rest.
    ///
    /// One reservation at a time can be exempt from its memory category's limit, to prevent deadlock. An exempt
    /// reservation loses that status if shrinking leaves the category within its limit.
    ///
    /// # Panics
    /// If the reservation holds fewer than `bytes`.
    #[inline]
    pub fn shrink_to(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "cannot shrink a reservation of {} bytes to {bytes}", self.bytes);
        self.resize(bytes);
        if self.has_overdraft && self.budget.used(self.class) <= self.budget.limit(self.class) {
            self.release_overdraft();
        }
    }

    /// Sets the reservation to `bytes`, even if that exceeds the memory limit. Use this to account for memory that is
    /// already allocated. The caller must free enough other memory, either beforehand or immediately afterwards.
    #[inline]
    pub fn force_resize(&mut self, bytes: usize) {
        self.resize(bytes);
    }

    fn release_overdraft(&mut self) {
        self.has_overdraft = false;
        let class_budget = self.budget.of(self.class);
        class_budget.overdraft_bytes.set(0);
        class_budget.overdraft_taken.set(false);
        class_budget.wake_waiters();
    }

    fn resize(&mut self, bytes: usize) {
        let class_budget = self.budget.of(self.class);
        let others = class_budget
            .used
            .get()
            .checked_sub(self.bytes)
            .expect("memory accounting error: a reservation is larger than the total usage of its category");
        class_budget.used.set(others + bytes);
        let holders = class_budget.holders.get() + usize::from(bytes > 0);
        class_budget.holders.set(
            holders
                .checked_sub(usize::from(self.bytes > 0))
                .expect("memory accounting error: the count of non-empty reservations fell below zero"),
        );
        if self.has_overdraft {
            class_budget.overdraft_bytes.set(bytes);
        }
        Gauge::ChargedBytes.resize(self.bytes, bytes);
        if self.class.is_pinned() {
            if bytes != self.bytes {
                self.budget.0.allowance.borrow().resize_pinned(self.bytes, bytes);
            }
        } else if !self.class.is_cache() {
            self.budget.0.transient_bytes.update(|sum| sum - self.bytes + bytes);
            if self.class.yields_to_state() {
                self.budget.update_withheld(self.class);
            }
            if bytes >= self.bytes + MIN_CHECKED_GROWTH_BYTES {
                self.budget.wake_excess_caches();
            }
        }
        let freed = bytes < self.bytes;
        self.bytes = bytes;
        if freed {
            class_budget.wake_waiters();
        }
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.resize(0);
        if self.has_overdraft {
            self.release_overdraft();
        }
    }
}
