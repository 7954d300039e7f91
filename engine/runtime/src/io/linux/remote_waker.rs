//! Waking a task from another core.
//!
//! A waker that is invoked on a foreign thread queues itself for the core that owns the task. That core's reactor
//! invokes the waker again.
//!
//! Invariant: if a core announces that it will sleep and then finds no queued waker, the next core that queues one
//! signals it. Each side writes its own flag, issues a full fence and reads the other's flag, so at least one side sees
//! the other. The tests in `engine/loom` compile this file and check the invariant.

#[cfg(not(loom))]
use std::sync;
use std::sync::Arc;
use std::task::Waker;

#[cfg(loom)]
use loom::sync;
use sync::atomic::{AtomicBool, Ordering, fence};
use sync::{Mutex, MutexGuard};

use crate::io::driver::WakeTarget;

/// The queue through which other cores wake one core's tasks.
pub(super) struct RemoteWaker {
    pub(super) target: Arc<WakeTarget>,
    asleep: AtomicBool,
    has_wakers: AtomicBool,
    /// Wakers queued by other cores, or `None` once this core has shut down.
    wakers: Mutex<Option<Vec<Waker>>>,
}

impl RemoteWaker {
    pub(super) fn new(target: Arc<WakeTarget>) -> RemoteWaker {
        RemoteWaker {
            target,
            asleep: AtomicBool::new(false),
            has_wakers: AtomicBool::new(false),
            wakers: Mutex::new(Some(Vec::new())),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<Waker>>> {
        self.wakers.lock().expect("the remote waker mutex must not be poisoned")
    }

    /// Queues the waker of one of this core's tasks, and wakes the core if it is asleep. Any thread may call this.
    pub(super) fn wake(&self, waker: Waker) {
        match self.lock().as_mut() {
            Some(wakers) => wakers.push(waker),
            None => return,
        }
        self.has_wakers.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        // The swap ensures that only one of several concurrent callers signals the core.
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed) {
            self.target.signal();
        }
    }

    /// Announces that the owning core is about to sleep. Returns false if wakers are queued, in which case it must not
    /// sleep.
    pub(super) fn prepare_to_sleep(&self) -> bool {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        !self.has_wakers.load(Ordering::Relaxed)
    }

    /// Records that this core is no longer asleep, so that other cores need not signal it when they wake one of its
    /// tasks.
    pub(super) fn mark_awake(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }

    /// Invokes the wakers that other cores have queued for this core's tasks. Must be called on the core that runs
    /// those tasks. `spare` is scratch space.
    pub(super) fn wake_queued(&self, spare: &mut Vec<Waker>) {
        if !self.has_wakers.load(Ordering::Relaxed) || !self.has_wakers.swap(false, Ordering::Acquire) {
            return;
        }
        if let Some(wakers) = self.lock().as_mut() {
            std::mem::swap(wakers, spare);
        }
        spare.drain(..).for_each(Waker::wake);
    }

    /// Stops accepting wakers from other cores, at shutdown. Returns those still queued, or `None` if already closed.
    pub(super) fn close(&self) -> Option<Vec<Waker>> {
        self.lock().take()
    }
}
