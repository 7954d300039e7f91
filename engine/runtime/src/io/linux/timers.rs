//! Per-core timers, fired by the core's I/O event loop.
//!
//! They are built on the driver's single timer. The glommio executor's own timers are not used, because it checks them only
//! when it parks the thread or preempts a task.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::io::system;

/// A deadline this close to the last clock reading is checked in every round of the event loop.
const NEAR_DEADLINE_NS: u64 = 10_000_000;

/// The sleeping tasks by deadline (monotonic nanoseconds), then by the order in which they went to sleep.
#[derive(Default)]
pub(super) struct Timers {
    sleepers: RefCell<BTreeMap<(u64, u64), Waker>>,
    next: Cell<u64>,
    /// The last clock reading. Polling a sleep compares with this value and does not read the clock.
    now: Cell<u64>,
    /// Whether `now` was read in the current round of the event loop.
    is_now_fresh: Cell<bool>,
    /// When the timers were last checked. `None` if the core has slept since.
    checked_at: Cell<Option<u64>>,
    /// The longest time between a check of the timers and the next check or sleep.
    longest_run_ns: Cell<u64>,
}

impl Timers {
    /// Returns the earliest deadline of any sleeping task, in monotonic nanoseconds, or `None` if no task is sleeping.
    pub(super) fn first(&self) -> Option<u64> {
        self.sleepers.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Returns true if a timer is about to expire. Does not read the clock.
    pub(super) fn is_deadline_near(&self) -> bool {
        self.first().is_some_and(|first| first <= self.now.get() + NEAR_DEADLINE_NS)
    }

    /// Wakes the tasks whose deadline has passed, in deadline order.
    pub(super) fn fire(&self) {
        let now = self.read_clock();
        self.end_run(now);
        self.checked_at.set(Some(now));
        let next_due = || Some(self.sleepers.borrow_mut().first_entry().filter(|first| first.key().0 <= now)?.remove());
        std::iter::from_fn(next_due).for_each(Waker::wake);
    }

    /// Records that the core has stopped running tasks at `now`, to check its timers or to sleep.
    pub(super) fn end_run(&self, now: u64) {
        if let Some(since) = self.checked_at.take() {
            self.longest_run_ns.update(|longest| longest.max(now - since));
        }
    }

    /// Implements [`crate::io::Io::take_longest_run`].
    pub(super) fn take_longest_run(&self) -> Duration {
        Duration::from_nanos(self.longest_run_ns.take())
    }

    /// Sleeps for at least `duration`.
    pub(super) async fn sleep(&self, duration: Duration) {
        let deadline = self.read_clock().saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        let sleeper = Sleeper { timers: self, key: (deadline, self.next.replace(self.next.get() + 1)) };
        let mut registered: Option<Waker> = None;
        poll_fn(|cx| {
            if self.now.get() >= deadline {
                return Poll::Ready(());
            }
            if !registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                self.sleepers.borrow_mut().insert(sleeper.key, cx.waker().clone());
                registered = Some(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    /// Marks the last clock reading as belonging to an earlier round of the event loop.
    pub(super) fn begin_round(&self) {
        self.is_now_fresh.set(false);
    }

    /// Returns the latest clock reading of the current round, and takes one if there is none yet.
    pub(super) fn coarse_now(&self) -> u64 {
        if self.is_now_fresh.get() { self.now.get() } else { self.read_clock() }
    }

    pub(super) fn read_clock(&self) -> u64 {
        self.is_now_fresh.set(true);
        self.now.set(system::monotonic_ns());
        self.now.get()
    }
}

/// A guard held by a sleep future. It unregisters the future's timer when the future is dropped.
struct Sleeper<'a> {
    timers: &'a Timers,
    key: (u64, u64),
}

impl Drop for Sleeper<'_> {
    fn drop(&mut self) {
        let waker = self.timers.sleepers.borrow_mut().remove(&self.key);
        drop(waker);
    }
}
