//! A core's I/O driver: starts operations, collects their results, and keeps their buffers alive in between.
//!
//! [`slots`] holds the operations. One of two kernel interfaces runs them: an io_uring ([`ring`]), or epoll for sockets
//! and threads for files ([`epoll`]). Both report a result as io_uring does: a count, or a negated error number.
//!
//! Invariants:
//! - The driver owns all memory that an operation points to, from queueing until its completion is collected, even if
//!   the operation's future is dropped. It owns the buffers of a zero-copy send until the notification.
//! - An operation completes only in [`Driver::drive`], so a task that awaits one always yields.
//!
//! This module knows nothing about tasks, executors or file contents.

#![allow(unsafe_code)]

mod epoll;
#[cfg(feature = "faults")]
mod faults;
mod file_threads;
pub(super) mod op;
mod ring;
mod slots;
mod wake;
mod write_ages;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::system;
use epoll::Epoll;
use op::Op;
use ring::Ring;
use slots::Slots;
pub(super) use wake::WakeTarget;

#[expect(clippy::large_enum_variant, reason = "a core has only one value")]
enum Kernel {
    Ring(Ring),
    Epoll(Epoll),
}

/// Forwards a call to the kernel interface in use.
macro_rules! kernel {
    ($inner:ident.$($call:tt)*) => {
        match &mut $inner.kernel {
            Kernel::Ring(ring) => ring.$($call)*,
            Kernel::Epoll(epoll) => epoll.$($call)*,
        }
    };
}

struct Inner {
    /// Dropped before `slots`, so that it can abort the process if the kernel still uses their memory.
    kernel: Kernel,
    slots: Slots,
}

/// A handle to this thread's driver. Clones refer to the same driver.
#[derive(Clone)]
pub(super) struct Driver(Rc<RefCell<Option<Inner>>>);

impl Driver {
    /// Creates a driver with an io_uring for the current thread, whose kernel workers are pinned to `cpu`.
    ///
    /// # Errors
    /// ENOSYS or EPERM if io_uring is disabled, or EINVAL if the kernel is too old.
    pub(super) fn uring(entries: u32, completions: u32, max_operations: usize, cpus: &[usize]) -> io::Result<Self> {
        Ring::new(entries, completions, max_operations, cpus).map(Kernel::Ring).map(Driver::new)
    }

    /// Creates a driver that makes no io_uring call. Its file threads run on `cpus`, or on the CPUs of the current
    /// thread if `cpus` is empty.
    pub(super) fn epoll(cpus: Vec<usize>) -> io::Result<Self> {
        Epoll::new(cpus).map(Kernel::Epoll).map(Driver::new)
    }

    fn new(kernel: Kernel) -> Driver {
        Driver(Rc::new(RefCell::new(Some(Inner { kernel, slots: Slots::new() }))))
    }

    /// Returns true if the driver can run [`Op::Truncate`]. io_uring needs Linux 6.9 or later for it.
    pub(super) fn supports_truncate(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|inner| match &inner.kernel {
            Kernel::Ring(ring) => ring.supports_truncate,
            Kernel::Epoll(_) => true,
        })
    }

    /// Returns true if the driver can run [`Op::SendZeroCopy`].
    pub(super) fn supports_zero_copy(&self) -> bool {
        matches!(*self.0.borrow(), Some(Inner { kernel: Kernel::Ring(_), .. }))
    }

    /// Returns a duplicate descriptor of the io_uring, if it can send and receive wake-ups.
    fn ring_descriptor(&self) -> Option<OwnedFd> {
        match &self.0.borrow().as_ref()?.kernel {
            Kernel::Ring(ring) => ring.descriptor_for_wake_ups(),
            Kernel::Epoll(_) => None,
        }
    }

    /// Queues a wake-up for `target`. Returns false if that is not possible now.
    fn send_wake_up(&self, target: &Arc<WakeTarget>) -> bool {
        match self.0.try_borrow_mut().as_deref_mut() {
            Ok(Some(Inner { kernel: Kernel::Ring(ring), .. })) => ring.send_wake_up(target),
            _ => false,
        }
    }

    /// Queues `op`, which starts with the next `drive` call at the latest. The returned future resolves to the kernel's
    /// result and hands back `op` with its buffers.
    pub(super) fn start(&self, op: Op) -> Operation {
        let state = match self.0.borrow_mut().as_mut() {
            Some(inner) => {
                let (index, op) = inner.slots.insert(op);
                kernel!(inner.start(index, op));
                Progress::Queued(index)
            }
            None => Progress::Rejected(op),
        };
        Operation { driver: self.clone(), state }
    }

    /// Counts a round of the reactor, and returns true if that round can do without [`Driver::drive`].
    ///
    /// A connection queues its next receive as soon as it has a request. On a core that has just slept, that receive
    /// rarely finds data. It may therefore wait a few rounds for the system call of a write, a wake-up or the sleep.
    pub(super) fn may_defer_round(&self) -> bool {
        match self.0.borrow_mut().as_mut() {
            Some(Inner { kernel: Kernel::Ring(ring), .. }) => ring.may_defer_round(),
            _ => false,
        }
    }

    /// Starts queued operations, collects completions and wakes the waiting tasks. With `enter`, it asks the kernel for
    /// completions even if it expects none.
    pub(super) fn drive(&self, enter: bool) {
        let mut woken = {
            let mut inner = self.0.borrow_mut();
            let Some(inner) = inner.as_mut() else { return };
            inner.slots.release_delayed();
            kernel!(inner.drive(&mut inner.slots, enter));
            std::mem::take(&mut inner.slots.woken)
        };
        // Wake outside the borrow, because a waker may drop a task and with it that task's operations.
        woken.drain(..).for_each(Waker::wake);
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            inner.slots.woken = woken;
        }
    }

    /// Starts queued operations and blocks the thread until one may have completed. Returns at once if
    /// [`Driver::drive`] has other work to do first. At least one operation must be queued or in flight.
    pub(super) fn submit_and_wait(&self) {
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            if let Some(due) = inner.slots.first_delayed() {
                kernel!(inner.arm_timer(due));
            }
            kernel!(inner.submit_and_wait());
        }
    }

    /// Makes a thread that waits for completions wake up no later than monotonic time `deadline_ns`.
    pub(super) fn arm_timer(&self, deadline_ns: u64) {
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            kernel!(inner.arm_timer(deadline_ns));
        }
    }

    /// Stops watching `socket`, which stays open but moves to another core. It must have no unfinished operation.
    pub(super) fn release(&self, socket: RawFd) {
        if let Some(Inner { kernel: Kernel::Epoll(epoll), .. }) = self.0.borrow_mut().as_mut() {
            epoll.release(socket);
        }
    }

    /// Cancels network operations, waits for all operations to complete and frees the driver. Later operations fail
    /// with ECANCELED.
    ///
    /// # Panics
    /// Panics if an operation is still in flight after `timeout_ns`, because its memory cannot be freed.
    pub(super) fn close(&self, timeout_ns: u64) {
        let deadline = system::monotonic_ns() + timeout_ns;
        loop {
            {
                let mut inner = self.0.borrow_mut();
                let Some(inner) = inner.as_mut() else { return };
                if kernel!(inner.is_idle()) {
                    break;
                }
                kernel!(inner.cancel_waiting(&inner.slots));
            }
            self.drive(true);
            if let Some(inner) = self.0.borrow_mut().as_mut() {
                kernel!(inner.wait_briefly());
            }
            assert!(
                system::monotonic_ns() < deadline,
                "an I/O operation did not complete during shutdown, so its memory cannot be freed"
            );
        }
        let closed = self.0.borrow_mut().take();
        drop(closed);
    }

    fn poll_slot(&self, index: usize, cx: &mut Context<'_>) -> Poll<(i32, Op)> {
        let mut inner = self.0.borrow_mut();
        inner.as_mut().expect("the driver must stay open until its operations have completed").slots.poll(index, cx)
    }

    fn abandon(&self, index: usize) {
        let leftover = {
            let mut inner = self.0.borrow_mut();
            // A closed driver has already completed and freed all operations.
            let Some(inner) = inner.as_mut() else { return };
            inner.slots.abandon(index, |op| kernel!(inner.withdraw(index, op)))
        };
        drop(leftover);
    }
}

enum Progress {
    Queued(usize),
    Rejected(Op),
    Taken,
}

/// The future of a queued operation. Resolves to the kernel's result and the resources that the operation owned.
/// Dropping it cancels a network operation; a file operation runs to completion.
pub(super) struct Operation {
    driver: Driver,
    state: Progress,
}

impl Future for Operation {
    type Output = (io::Result<usize>, Op);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (result, op) = match std::mem::replace(&mut self.state, Progress::Taken) {
            Progress::Rejected(op) => (-libc::ECANCELED, op),
            Progress::Taken => unreachable!("an I/O operation was polled after it completed"),
            Progress::Queued(index) => match self.driver.poll_slot(index, cx) {
                Poll::Ready(done) => done,
                Poll::Pending => {
                    self.state = Progress::Queued(index);
                    return Poll::Pending;
                }
            },
        };
        let result = if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result as usize) };
        Poll::Ready((result, op))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if let Progress::Queued(index) = self.state {
            self.driver.abandon(index);
        }
    }
}
