//! A core's io_uring: submits operations, reaps their completions, and keeps their buffers alive in between.
//!
//! Invariants:
//! - The ring owns all memory that an operation points to, from queueing until its completion is reaped, even if the
//!   operation's future is dropped. It owns the buffers of a zero-copy send until the notification.
//! - The number of operations in the kernel is limited, and the excess waits in a backlog. The completion queue
//!   normally has an entry for each of them. If it is smaller, the kernel buffers any overflow (`IORING_FEAT_NODROP`).
//! - Network operations, which may wait for a peer indefinitely, always leave capacity for other operations.
//!
//! This module knows nothing about tasks, executors or file contents. [`system`] wraps the few other system calls that
//! have no safe binding.

#![allow(unsafe_code)]

#[cfg(feature = "faults")]
mod faults;
pub(super) mod op;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::types::{CancelBuilder, TimeoutFlags, Timespec};
use io_uring::{EnterFlags, IoUring, Probe, cqueue, opcode, squeue};

use super::system;
use super::zero_copy::PinnedSend;
use op::{Kind, Op};

/// `IORING_NOTIF_USAGE_ZC_COPIED`: set in the result of a notification if the kernel copied the data.
const USAGE_COPIED: i32 = 1 << 31;
/// The `user_data` of completions that are ignored: cancellations and timer updates.
const IGNORED: u64 = u64::MAX;
/// The io_uring `user_data` value that identifies the timeout operation. Each ring has only one, which serves as its
/// timer.
const TIMER: u64 = u64::MAX - 1;
/// Number of io_uring completion queue entries reserved for cancellation and timer requests. Without them, pending
/// network operations could use up all entries, leaving no way to cancel them.
const RESERVED_CONTROL_ENTRIES: usize = 64;
/// Maximum number of kernel worker threads per io_uring: first for work that takes bounded time (file I/O), then for
/// work that may wait indefinitely (sockets).
const MAX_KERNEL_WORKERS: [u32; 2] = [8, 16];

enum Slot {
    Free,
    /// The operation is queued or in flight. `waker` wakes the task that awaits it.
    Waiting {
        op: Op,
        waker: Option<Waker>,
    },
    /// An operation that is still queued or in flight, but whose future was dropped. It is kept until it completes,
    /// because the kernel may still use its buffers.
    Abandoned(Op),
    Done {
        op: Op,
        result: i32,
    },
}

struct Inner {
    ring: IoUring,
    supports_truncate: bool,
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The zero-copy sends that await their notification, by slot. A notification cannot be cancelled and may take
    /// minutes, so it does not count as in flight.
    pinned: BTreeMap<usize, Rc<PinnedSend>>,
    /// For each [`Kind`] of operation, how many are in flight and which are still waiting to be submitted.
    kinds: [KindQueue; 3],
    control: VecDeque<squeue::Entry>,
    /// Number of operations that have been pushed to the io_uring submission queue and have not yet completed.
    in_flight: usize,
    /// The limit on `in_flight`.
    max_operations: usize,
    timespec: Box<Timespec>,
    /// The deadline for which the io_uring timer is armed, in monotonic nanoseconds. `None` if it is not armed.
    armed: Option<u64>,
    /// Scratch list of the wakers of tasks whose operations have just completed. It is a field so that its allocation
    /// is reused.
    woken: Vec<Waker>,
    #[cfg(feature = "faults")]
    faults: faults::Faults,
    /// io_uring completions that fault injection is holding back. Each entry has the time at which to deliver it, the
    /// operation's index and its result.
    #[cfg(feature = "faults")]
    delayed: Vec<(u64, usize, i32)>,
}

/// Limits how many io_uring operations of one kind, such as socket receives, are in flight, and queues the excess.
struct KindQueue {
    /// Operations that cannot be submitted to io_uring yet because too many are queued or in flight, oldest first.
    backlog: VecDeque<squeue::Entry>,
    in_flight: usize,
    limit: usize,
}

/// Returns how many io_uring operations of `kind` may be in flight at once, out of `max_operations` in total.
fn max_in_flight(kind: Kind, max_operations: usize) -> usize {
    let entries = max_operations.saturating_sub(RESERVED_CONTROL_ENTRIES);
    match kind {
        Kind::Other => entries,
        Kind::Send => entries / 4,
        Kind::Receive => entries / 8 * 5,
    }
}

/// A handle to this thread's io_uring instance. Clones refer to the same instance.
#[derive(Clone)]
pub(super) struct Ring(Rc<RefCell<Option<Inner>>>);

impl Ring {
    /// Creates a ring for the current thread, with its kernel workers pinned to `cpu`.
    ///
    /// # Errors
    /// ENOSYS or EPERM if io_uring is disabled, or EINVAL if the kernel is too old.
    pub(super) fn new(entries: u32, completions: u32, max_operations: usize, cpu: Option<usize>) -> io::Result<Ring> {
        let ring: IoUring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(completions)
            .setup_clamp()
            .dontfork()
            .build(entries)?;
        let submitter = ring.submitter();
        submitter.register_iowq_max_workers(&mut MAX_KERNEL_WORKERS.clone())?;
        if let Some(cpu) = cpu {
            submitter.register_iowq_aff(&system::cpu_set(&[cpu]))?;
        }
        let mut probe = Probe::new();
        submitter.register_probe(&mut probe)?;
        let kinds = [Kind::Other, Kind::Send, Kind::Receive].map(|kind| KindQueue {
            backlog: VecDeque::new(),
            in_flight: 0,
            limit: max_in_flight(kind, max_operations),
        });
        Ok(Ring(Rc::new(RefCell::new(Some(Inner {
            ring,
            supports_truncate: probe.is_supported(opcode::Ftruncate::CODE),
            kinds,
            slots: Vec::new(),
            free: Vec::new(),
            pinned: BTreeMap::new(),
            control: VecDeque::new(),
            in_flight: 0,
            max_operations,
            timespec: Box::new(Timespec::new()),
            armed: None,
            woken: Vec::new(),
            #[cfg(feature = "faults")]
            faults: faults::Faults::from_environment(),
            #[cfg(feature = "faults")]
            delayed: Vec::new(),
        })))))
    }

    /// Returns true if the kernel supports [`Op::Truncate`] (Linux 6.9 or later).
    pub(super) fn supports_truncate(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|inner| inner.supports_truncate)
    }

    /// Queues `op`, which the next `drive` call submits to the kernel. The returned future resolves to the kernel's
    /// result and hands back `op` with its buffers.
    pub(super) fn start(&self, op: Op) -> Operation {
        let mut inner = self.0.borrow_mut();
        let state = match inner.as_mut() {
            Some(inner) => Progress::Queued(inner.start(op)),
            None => Progress::Rejected(op),
        };
        Operation { ring: self.clone(), state }
    }

    /// Submits queued operations, reaps completions and wakes the waiting tasks. The `io_uring_enter` system call is
    /// skipped if there is nothing to do, unless `enter` is true.
    pub(super) fn drive(&self, enter: bool) {
        let mut woken = {
            let mut inner = self.0.borrow_mut();
            let Some(inner) = inner.as_mut() else { return };
            inner.drive(enter);
            std::mem::take(&mut inner.woken)
        };
        // Wake outside the borrow, because a waker may drop a task and with it that task's operations.
        woken.drain(..).for_each(Waker::wake);
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            inner.woken = woken;
        }
    }

    /// Submits queued operations and blocks the thread until a completion arrives, in one system call. Returns at once
    /// if [`Ring::drive`] has other work to do first. At least one operation must be queued or in flight.
    pub(super) fn submit_and_wait(&self) {
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            inner.submit_and_wait();
        }
    }

    /// Sets an io_uring timeout, so that a thread waiting for completions wakes up no later than monotonic time
    /// `deadline_ns`.
    pub(super) fn arm_timer(&self, deadline_ns: u64) {
        if let Some(inner) = self.0.borrow_mut().as_mut() {
            inner.arm_timer(deadline_ns);
        }
    }

    /// Cancels network operations, waits for all operations to complete and frees the ring. Later operations fail with
    /// ECANCELED.
    ///
    /// # Panics
    /// Panics if an operation is still in flight after `timeout_ns`, because its memory cannot be freed.
    pub(super) fn close(&self, timeout_ns: u64) {
        let deadline = system::monotonic_ns() + timeout_ns;
        loop {
            {
                let mut inner = self.0.borrow_mut();
                let Some(inner) = inner.as_mut() else { return };
                if inner.in_flight == 0
                    && inner.kinds.iter().all(|kind| kind.backlog.is_empty())
                    && inner.control.is_empty()
                {
                    break;
                }
                inner.cancel_waiting();
            }
            self.drive(true);
            self.wait_briefly();
            assert!(
                system::monotonic_ns() < deadline,
                "an io_uring operation did not complete during shutdown, so its memory cannot be freed"
            );
        }
        let closed = self.0.borrow_mut().take();
        drop(closed);
    }

    /// Blocks the thread until a completion arrives, 10 ms at most.
    fn wait_briefly(&self) {
        let mut inner = self.0.borrow_mut();
        let Some(inner) = inner.as_mut() else { return };
        if inner.in_flight == 0 {
            return;
        }
        let timeout = Timespec::new().nsec(10_000_000);
        let arguments = io_uring::types::SubmitArgs::new().timespec(&timeout);
        // The call ends with a completion, a timeout or a signal. The caller checks again in every case.
        let _ = inner.ring.submitter().submit_with_args(1, &arguments);
    }

    fn poll_slot(&self, index: usize, cx: &mut Context<'_>) -> Poll<(i32, Op)> {
        let mut inner = self.0.borrow_mut();
        let inner = inner.as_mut().expect("the ring must stay open until its operations have completed");
        match &mut inner.slots[index] {
            Slot::Waiting { waker, .. } => {
                if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                    *waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            Slot::Done { .. } => {
                let Slot::Done { op, result } = inner.take(index) else {
                    unreachable!("a completed io_uring operation changed state while its result was being taken")
                };
                inner.recycle(index);
                Poll::Ready((result, op))
            }
            Slot::Free | Slot::Abandoned(_) => {
                unreachable!("an io_uring operation was released while its future was still being polled")
            }
        }
    }

    fn abandon(&self, index: usize) {
        let leftover = {
            let mut inner = self.0.borrow_mut();
            // A closed ring has already completed and freed all operations.
            let Some(inner) = inner.as_mut() else { return };
            inner.abandon(index)
        };
        drop(leftover);
    }
}

impl Inner {
    fn start(&mut self, op: Op) -> usize {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.slots.len() - 1
        });
        if let Op::SendZeroCopy { send, .. } = &op {
            self.pinned.insert(index, send.clone());
        }
        self.slots[index] = Slot::Waiting { op, waker: None };
        let Slot::Waiting { op, .. } = &mut self.slots[index] else {
            unreachable!("a newly queued io_uring operation is not in the Waiting state")
        };
        #[cfg(feature = "faults")]
        self.faults.on_submit(op);
        let (kind, entry) = (op.kind() as usize, op.entry().user_data(index as u64));
        // Do not overtake a queued cancellation: it may target the previous operation in this slot.
        let overtakes = !self.control.is_empty() || !self.kinds[kind].backlog.is_empty();
        if overtakes || !self.push_limited(kind, &entry) {
            self.kinds[kind].backlog.push_back(entry);
        }
        index
    }

    /// Takes the entry at `index` out of the table that tracks the ring's operations. The caller must then either store
    /// a new entry there or add `index` to the list of free indexes.
    fn take(&mut self, index: usize) -> Slot {
        std::mem::replace(&mut self.slots[index], Slot::Free)
    }

    /// Makes a slot available again, unless its operation or its notification is outstanding.
    fn recycle(&mut self, index: usize) {
        if matches!(self.slots[index], Slot::Free) && !self.pinned.contains_key(&index) {
            self.free.push(index);
        }
    }

    fn on_notification(&mut self, index: usize, usage: i32) {
        if let Some(send) = self.pinned.remove(&index) {
            send.on_notification(usage & USAGE_COPIED != 0);
            self.recycle(index);
        }
    }

    /// Pushes `entry` to the io_uring submission queue. Returns false, without pushing, in either of these cases:
    /// - The submission queue is full.
    /// - Fewer than `spare` further operations could be started afterwards.
    fn push(&mut self, entry: &squeue::Entry, spare: usize) -> bool {
        if self.in_flight + spare >= self.max_operations {
            return false;
        }
        // SAFETY: the memory that the entry points to is owned by its slot until the completion is reaped. The timer's
        // entry points to `timespec`, which is valid as long as the ring.
        let pushed = unsafe { self.ring.submission().push(entry) }.is_ok();
        self.in_flight += usize::from(pushed);
        pushed
    }

    /// Pushes `entry` to the io_uring submission queue, subject to the limit on in-flight operations of its `kind`.
    /// Returns false if that limit is reached, or if [`Inner::push`] finds the ring full.
    fn push_limited(&mut self, kind: usize, entry: &squeue::Entry) -> bool {
        let pushed = self.kinds[kind].in_flight < self.kinds[kind].limit && self.push(entry, RESERVED_CONTROL_ENTRIES);
        self.kinds[kind].in_flight += usize::from(pushed);
        pushed
    }

    fn fill(&mut self) {
        while let Some(entry) = self.control.front().cloned() {
            if !self.push(&entry, 0) {
                return;
            }
            self.control.pop_front();
        }
        for kind in 0..self.kinds.len() {
            while let Some(entry) = self.kinds[kind].backlog.front().cloned()
                && self.push_limited(kind, &entry)
            {
                self.kinds[kind].backlog.pop_front();
            }
        }
    }

    fn push_control(&mut self, entry: squeue::Entry) {
        if !self.control.is_empty() || !self.push(&entry, 0) {
            self.control.push_back(entry);
        }
    }

    fn drive(&mut self, mut enter: bool) {
        #[cfg(feature = "faults")]
        self.release_delayed();
        loop {
            self.fill();
            let (submitted, rejected) = self.enter(enter);
            enter = false;
            let reaped = self.reap();
            // Keep going if reaping let the kernel accept more, or if submitting freed queue entries for the backlog.
            let more = self.can_submit_backlog() || self.kernel_has_completions();
            if (submitted == 0 && reaped == 0) || !more || (rejected && reaped == 0) {
                break;
            }
        }
    }

    /// Returns true if an operation that had to wait because the io_uring was at capacity can now be submitted.
    fn can_submit_backlog(&mut self) -> bool {
        let entries = self.max_operations;
        let control = !self.control.is_empty() && self.in_flight < entries;
        let waits = |kind: &KindQueue| !kind.backlog.is_empty() && kind.in_flight < kind.limit;
        control || self.in_flight + RESERVED_CONTROL_ENTRIES < entries && self.kinds.iter().any(waits)
    }

    fn kernel_has_completions(&mut self) -> bool {
        let submission = self.ring.submission();
        submission.taskrun() || submission.cq_overflow()
    }

    /// Calls `io_uring_enter` to submit queued entries and collect completions. Skips the call if there are neither,
    /// unless `force` is true.
    ///
    /// Returns the number of entries submitted, and whether the kernel temporarily rejected any.
    fn enter(&mut self, force: bool) -> (usize, bool) {
        let queued = self.ring.submission().len();
        if queued == 0 && !force && !self.kernel_has_completions() {
            return (0, false);
        }
        loop {
            // SAFETY: no argument is passed, and all memory that the queued entries point to is valid (see `push`).
            let result = unsafe {
                let submitter = self.ring.submitter();
                submitter.enter::<libc::sigset_t>(queued as u32, 0, EnterFlags::GETEVENTS.bits(), None)
            };
            match result {
                Ok(submitted) => return (submitted, submitted < queued),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The completion queue is full or memory is short: process completions first.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN | libc::ENOMEM)) => {
                    return (0, true);
                }
                Err(error) => panic!("io_uring_enter failed unexpectedly while submitting: {error}"),
            }
        }
    }

    fn submit_and_wait(&mut self) {
        #[cfg(feature = "faults")]
        if let Some(due) = self.delayed.iter().map(|(due, ..)| *due).min() {
            self.arm_timer(due);
        }
        self.fill();
        // The operation that ends the sleep may be among those that did not fit into the submission queue.
        if self.can_submit_backlog() || self.kernel_has_completions() {
            return;
        }
        assert!(self.in_flight > 0, "a sleeping core needs an operation in flight to wake it");
        let queued = self.ring.submission().len() as u32;
        // SAFETY: no argument is passed, and all memory that the queued entries point to is valid (see `push`).
        let result =
            unsafe { self.ring.submitter().enter::<libc::sigset_t>(queued, 1, EnterFlags::GETEVENTS.bits(), None) };
        // The next `drive` call handles any temporary error.
        if let Err(error) = result {
            let transient_codes = [libc::EINTR, libc::EBUSY, libc::EAGAIN, libc::ENOMEM];
            assert!(
                error.raw_os_error().is_some_and(|code| transient_codes.contains(&code)),
                "io_uring_enter failed unexpectedly while waiting for completions: {error}"
            );
        }
    }

    fn reap(&mut self) -> usize {
        let mut reaped = 0;
        loop {
            let Some(entry) = self.ring.completion().next() else { return reaped };
            reaped += 1;
            let index = entry.user_data() as usize;
            if cqueue::notif(entry.flags()) {
                self.on_notification(index, entry.result());
                continue;
            }
            // A zero-copy send that fails early gets no notification.
            if !cqueue::more(entry.flags()) {
                self.pinned.remove(&index);
            }
            self.in_flight -= 1;
            self.complete(entry.user_data(), entry.result());
        }
    }

    fn complete(&mut self, user_data: u64, result: i32) {
        match user_data {
            IGNORED => return,
            TIMER => {
                self.armed = None;
                return;
            }
            _ => {}
        }
        let index = user_data as usize;
        if let Slot::Waiting { op, .. } | Slot::Abandoned(op) = &self.slots[index] {
            self.kinds[op.kind() as usize].in_flight -= 1;
        }
        #[cfg(feature = "faults")]
        let Some(result) = self.inject_fault(index, result) else { return };
        self.finish(index, result);
    }

    fn finish(&mut self, index: usize, result: i32) {
        match self.take(index) {
            Slot::Waiting { op, waker } => {
                self.slots[index] = Slot::Done { op, result };
                self.woken.extend(waker);
            }
            Slot::Abandoned(op) => {
                self.recycle(index);
                op.discard(result);
            }
            Slot::Free | Slot::Done { .. } => unreachable!("an io_uring operation completed twice"),
        }
    }

    /// Applies fault injection to a completion. Returns the result to report, or `None` if the completion is delayed.
    #[cfg(feature = "faults")]
    fn inject_fault(&mut self, index: usize, result: i32) -> Option<i32> {
        let (Slot::Waiting { op, .. } | Slot::Abandoned(op)) = &self.slots[index] else { return Some(result) };
        match self.faults.on_complete(op, result) {
            faults::FaultAction::Report(result) => Some(result),
            faults::FaultAction::Delay(delay_ns) => {
                let due = system::monotonic_ns() + delay_ns;
                self.delayed.push((due, index, result));
                // Count the operation as in flight, so that the ring is not freed before it is reported.
                self.in_flight += 1;
                None
            }
        }
    }

    /// Delivers the completions that fault injection held back and whose delay has now passed.
    #[cfg(feature = "faults")]
    fn release_delayed(&mut self) {
        let now = system::monotonic_ns();
        while let Some(position) = self.delayed.iter().position(|(due, ..)| *due <= now) {
            let (_, index, result) = self.delayed.swap_remove(position);
            self.in_flight -= 1;
            self.finish(index, result);
        }
    }

    /// Cleans up after the future of the io_uring operation at `index` was dropped.
    ///
    /// If the operation has not reached the submission queue yet, returns it for the caller to drop. Otherwise returns
    /// `None`; its buffers are kept until it completes, because the kernel may be using them.
    fn abandon(&mut self, index: usize) -> Option<Op> {
        match self.take(index) {
            Slot::Done { op, result } => {
                self.recycle(index);
                op.discard(result);
                None
            }
            Slot::Waiting { op, .. } => {
                let backlog = &mut self.kinds[op.kind() as usize].backlog;
                let queued = backlog.iter().position(|entry| entry.get_user_data() == index as u64);
                if let Some(queued) = queued {
                    backlog.remove(queued);
                    self.pinned.remove(&index);
                    self.recycle(index);
                    return Some(op);
                }
                if op.waits_for_peer() {
                    let cancel = opcode::AsyncCancel::new(index as u64).build().user_data(IGNORED);
                    self.push_control(cancel);
                }
                self.slots[index] = Slot::Abandoned(op);
                None
            }
            Slot::Free | Slot::Abandoned(_) => {
                unreachable!("an io_uring operation was released before its future was dropped")
            }
        }
    }

    fn arm_timer(&mut self, deadline_ns: u64) {
        if self.armed.is_some_and(|armed| armed <= deadline_ns) {
            return;
        }
        *self.timespec = Timespec::new().sec(deadline_ns / 1_000_000_000).nsec((deadline_ns % 1_000_000_000) as u32);
        let timespec: *const Timespec = &*self.timespec;
        let entry = match self.armed {
            None => opcode::Timeout::new(timespec).flags(TimeoutFlags::ABS).build().user_data(TIMER),
            // If the timer fires before this update arrives, its completion causes the timer to be armed again.
            Some(_) => opcode::TimeoutUpdate::new(TIMER, timespec).flags(TimeoutFlags::ABS).build().user_data(IGNORED),
        };
        self.armed = Some(deadline_ns);
        self.push_control(entry);
    }

    /// Cancels the ring's timer and all operations that could wait forever, such as socket receives. File operations
    /// are left to complete.
    fn cancel_waiting(&mut self) {
        for index in 0..self.slots.len() {
            let (Slot::Waiting { op, .. } | Slot::Abandoned(op)) = &self.slots[index] else { continue };
            if op.waits_for_peer() {
                let cancel = opcode::AsyncCancel::new(index as u64).build().user_data(IGNORED);
                self.push_control(cancel);
            }
        }
        if self.armed.is_some() {
            let cancel = opcode::AsyncCancel2::new(CancelBuilder::user_data(TIMER)).build().user_data(IGNORED);
            self.push_control(cancel);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Memory that the kernel may still write to must not be freed; an unwinding thread gets here too.
        if self.in_flight > 0 {
            std::process::abort();
        }
        // A closed socket may still be sending these buffers, so they must never be reused.
        std::mem::forget(std::mem::take(&mut self.pinned));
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
    ring: Ring,
    state: Progress,
}

impl Future for Operation {
    type Output = (io::Result<usize>, Op);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (result, op) = match std::mem::replace(&mut self.state, Progress::Taken) {
            Progress::Rejected(op) => (-libc::ECANCELED, op),
            Progress::Taken => unreachable!("an io_uring operation was polled after it completed"),
            Progress::Queued(index) => match self.ring.poll_slot(index, cx) {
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
            self.ring.abandon(index);
        }
    }
}

/// Returns the file descriptor as the type that io_uring submissions use.
fn target(file: &dyn AsRawFd) -> io_uring::types::Fd {
    io_uring::types::Fd(file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::CONNECTIONS_PER_CORE;

    #[test]
    fn network_limits_leave_capacity_for_disk_io() {
        // The default limit on operations; see `CoreSpec`.
        let [other, send, receive] = [Kind::Other, Kind::Send, Kind::Receive].map(|kind| max_in_flight(kind, 32 << 10));
        assert!(send + receive + 4_000 < other, "{send} {receive} {other}");
        assert!(CONNECTIONS_PER_CORE + 100 < receive, "every connection must be able to have a read in flight");
    }
}
