//! Per-core timers, fired by the core's I/O event loop.
//!
//! They are built on an io_uring timeout. The glommio executor's own timers are not used, because it checks them only
//! when it parks the thread or preempts a task.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::Core;
use crate::io::ring::system;

/// The sleeping tasks by deadline (monotonic nanoseconds), then by the order in which they went to sleep.
#[derive(Default)]
pub(super) struct Timers {
    sleepers: RefCell<BTreeMap<(u64, u64), Waker>>,
    next: Cell<u64>,
}

impl Timers {
    /// Returns the earliest deadline of any sleeping task, in monotonic nanoseconds, or `None` if no task is sleeping.
    pub(super) fn first(&self) -> Option<u64> {
        self.sleepers.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Wakes the tasks whose deadline has passed, in deadline order, and returns their number.
    pub(super) fn fire(&self) -> usize {
        let Some(first) = self.first() else { return 0 };
        let now = system::monotonic_ns();
        if first > now {
            return 0;
        }
        let later = self.sleepers.borrow_mut().split_off(&(now + 1, 0));
        let due = std::mem::replace(&mut *self.sleepers.borrow_mut(), later);
        let count = due.len();
        due.into_values().for_each(Waker::wake);
        count
    }

    fn put(&self, key: (u64, u64), waker: &Waker) {
        self.sleepers.borrow_mut().insert(key, waker.clone());
    }

    fn remove(&self, key: (u64, u64)) {
        let waker = self.sleepers.borrow_mut().remove(&key);
        drop(waker);
    }
}

/// A guard held by a sleep future. It unregisters the future's timer when the future is dropped.
struct Sleeper {
    core: Rc<Core>,
    key: (u64, u64),
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        self.core.timers.remove(self.key);
    }
}

/// Sleeps until the monotonic clock reaches `deadline`, in nanoseconds.
pub(super) async fn sleep_until(core: &Rc<Core>, deadline: u64) {
    let number = core.timers.next.get();
    core.timers.next.set(number + 1);
    let sleeper = Sleeper { core: core.clone(), key: (deadline, number) };
    poll_fn(|cx| {
        if system::monotonic_ns() >= deadline {
            return Poll::Ready(());
        }
        core.timers.put(sleeper.key, cx.waker());
        Poll::Pending
    })
    .await;
}
