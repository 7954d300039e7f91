//! Replacements for the imports of the files under test.
//!
//! loom cannot see the atomics of a library. The queue and the waker cell are therefore models of the libraries, which
//! order memory no more strongly than the originals do.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::task::Waker;

use loom::sync::atomic::{AtomicUsize, Ordering};

pub(crate) struct Io(pub(crate) Backend);

pub(crate) enum Backend {
    Linux(()),
}

/// Locks a mutex that loom does not see, and that therefore orders nothing. loom runs one thread at a time.
fn untracked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock().expect("loom does not switch threads while the lock is held")
}

/// A queue whose length may be stale, unless something else orders the reader after the writer.
pub(crate) struct SegQueue<T> {
    items: Mutex<VecDeque<T>>,
    len: AtomicUsize,
}

impl<T> SegQueue<T> {
    pub(crate) fn new() -> SegQueue<T> {
        SegQueue { items: Mutex::default(), len: AtomicUsize::new(0) }
    }

    pub(crate) fn push(&self, item: T) {
        self.len.fetch_add(1, Ordering::Relaxed);
        untracked(&self.items).push_back(item);
    }

    pub(crate) fn pop(&self) -> Option<T> {
        let item = untracked(&self.items).pop_front()?;
        self.len.fetch_sub(1, Ordering::Relaxed);
        Some(item)
    }

    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A cell for one waker. As in the original, a registration acquires the writes that preceded an earlier `wake`.
pub(crate) struct AtomicWaker {
    waker: Mutex<Option<Waker>>,
    accesses: AtomicUsize,
}

impl AtomicWaker {
    pub(crate) fn new() -> AtomicWaker {
        AtomicWaker { waker: Mutex::default(), accesses: AtomicUsize::new(0) }
    }

    pub(crate) fn register(&self, waker: &Waker) {
        self.accesses.fetch_add(1, Ordering::AcqRel);
        *untracked(&self.waker) = Some(waker.clone());
    }

    pub(crate) fn wake(&self) {
        self.accesses.fetch_add(1, Ordering::AcqRel);
        let waker = untracked(&self.waker).take();
        waker.into_iter().for_each(Waker::wake);
    }
}

pub(crate) mod costs {
    pub(crate) enum Cost {
        Messages,
    }

    impl Cost {
        pub(crate) fn add(self, _amount: usize) {}
    }
}

pub(crate) mod io {
    /// The descriptors of the one core that sleeps in a test.
    pub(crate) mod driver {
        use std::cell::RefCell;
        use std::rc::Rc;
        use std::sync::Arc;

        use loom::sync::{Condvar, Mutex};

        #[derive(Default)]
        struct Event {
            is_signalled: Mutex<bool>,
            changed: Condvar,
        }

        thread_local! {
            /// All of a test's loom threads run on one real thread, and so share this value.
            static EVENT: RefCell<Option<Rc<Event>>> = const { RefCell::new(None) };
        }

        fn current_event() -> Rc<Event> {
            EVENT.with_borrow(Option::clone).expect("the test has created a core")
        }

        pub(crate) struct WakeTarget;

        impl WakeTarget {
            /// Replaces the target of the previous execution.
            pub(crate) fn new() -> Arc<WakeTarget> {
                EVENT.set(Some(Rc::default()));
                Arc::new(WakeTarget)
            }

            pub(crate) fn signal(&self) {
                let event = current_event();
                *event.is_signalled.lock().expect("the lock is not poisoned") = true;
                event.changed.notify_one();
            }
        }

        /// Blocks until the target has been signalled, and resets it.
        pub(crate) fn wait_for_signal() {
            let event = current_event();
            let mut is_signalled = event.is_signalled.lock().expect("the lock is not poisoned");
            while !std::mem::take(&mut *is_signalled) {
                is_signalled = event.changed.wait(is_signalled).expect("the lock is not poisoned");
            }
        }
    }
}
