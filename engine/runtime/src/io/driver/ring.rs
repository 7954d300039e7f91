//! Runs a core's operations on its io_uring.
//!
//! Invariants:
//! - The number of operations in the kernel is limited, and the excess waits in a backlog. The completion queue
//!   normally has an entry for each of them. If it is smaller, the kernel buffers any overflow (`IORING_FEAT_NODROP`).
//! - Network operations, which may wait for a peer indefinitely, always leave capacity for other operations.
//! - A wake-up for another core never waits in a backlog, and does not count as an operation on either ring.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

use io_uring::types::{CancelBuilder, Fd, TimeoutFlags, Timespec};
use io_uring::{EnterFlags, IoUring, Probe, cqueue, opcode, squeue};

use super::op::{Kind, Op};
use super::slots::Slots;
use super::wake::WakeTarget;
use super::write_ages::{WriteAges, tick_time};
use crate::io::system;

/// `IORING_NOTIF_USAGE_ZC_COPIED`: set in the result of a notification if the kernel copied the data.
const USAGE_COPIED: i32 = 1 << 31;
/// The `user_data` of completions that are ignored: cancellations and timer updates.
const IGNORED: u64 = u64::MAX;
/// The io_uring `user_data` value that identifies the timeout operation. Each ring has only one, which serves as its
/// timer.
const TIMER: u64 = u64::MAX - 1;
/// The `user_data` of a wake-up from another core.
const WOKEN: u64 = u64::MAX - 2;
/// The upper half of the `user_data` of a wake-up that could not be sent. The lower half is the target's descriptor.
const WAKE_UP_FAILED: u64 = 1 << 62;
/// Number of io_uring completion queue entries reserved for cancellation and timer requests. Without them, pending
/// network operations could use up all entries, leaving no way to cancel them.
const RESERVED_CONTROL_ENTRIES: usize = 64;
/// Maximum number of kernel worker threads per io_uring: first for work that takes bounded time (file I/O), then for
/// work that may wait indefinitely (sockets). A flush occupies a worker until it ends, and a journal write may need one,
/// so there are more workers than concurrent flushes.
const MAX_KERNEL_WORKERS: [u32; 2] = [crate::limits::MAX_CONCURRENT_FLUSHES as u32 + 8, 16];
/// The number of rounds after a sleep in which receives may wait for another submission. It covers the tasks that one
/// request passes through.
const MAX_DEFERRING_ROUNDS: u32 = 5;

/// One thread's io_uring instance.
pub(super) struct Ring {
    ring: IoUring,
    pub(super) supports_truncate: bool,
    supports_wake_ups: bool,
    supports_no_iowait: bool,
    /// The cores that this ring has woken, by the descriptor of their ring, which thereby stays open.
    wake_targets: BTreeMap<RawFd, Arc<WakeTarget>>,
    /// The descriptors of the wake-ups that may still be in the submission queue.
    unsubmitted_wake_ups: Vec<RawFd>,
    /// The number of receives that have been pushed to the submission queue since the last submission.
    unsubmitted_receives: usize,
    /// The number of rounds since the core last waited in the kernel.
    rounds_awake: u32,
    writes: WriteAges,
    /// The number of file operations that are queued or in flight.
    file_operations: usize,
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

/// Makes the kernel start a worker for file operations. A ring keeps its last worker, so a later shortage of threads
/// only delays operations. Without any worker, the kernel would cancel them, and a cancelled flush stops the process.
fn start_first_worker(ring: &mut IoUring) -> io::Result<()> {
    let entry = opcode::Nop::new().build().flags(squeue::Flags::ASYNC);
    // SAFETY: the operation refers to no memory and no descriptor.
    unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)?;
    loop {
        match ring.submit_and_wait(1) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
        match ring.completion().next().map(|completion| completion.result()) {
            Some(0) => return Ok(()),
            Some(code) => return Err(io::Error::from_raw_os_error(-code)),
            None => {}
        }
    }
}

impl Ring {
    /// Creates a ring for the current thread, with its kernel workers restricted to `cpus` unless that is empty.
    ///
    /// # Errors
    /// ENOSYS or EPERM if io_uring is disabled, or EINVAL if the kernel is too old. ECANCELED if no kernel worker can start.
    pub(super) fn new(entries: u32, completions: u32, max_operations: usize, cpus: &[usize]) -> io::Result<Ring> {
        let mut ring: IoUring = IoUring::builder()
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
        if !cpus.is_empty() {
            submitter.register_iowq_aff(&system::cpu_set(cpus))?;
        }
        let mut probe = Probe::new();
        submitter.register_probe(&mut probe)?;
        let kinds = [Kind::Other, Kind::Send, Kind::Receive].map(|kind| KindQueue {
            backlog: VecDeque::new(),
            in_flight: 0,
            limit: max_in_flight(kind, max_operations),
        });
        // A seccomp filter can block this call alone. Every later call treats that error as a broken invariant.
        submitter.submit()?;
        start_first_worker(&mut ring)?;
        Ok(Ring {
            supports_no_iowait: ring.params().is_feature_no_iowait(),
            ring,
            supports_truncate: probe.is_supported(opcode::Ftruncate::CODE),
            supports_wake_ups: probe.is_supported(opcode::MsgRingData::CODE),
            wake_targets: BTreeMap::new(),
            unsubmitted_wake_ups: Vec::new(),
            unsubmitted_receives: 0,
            rounds_awake: 0,
            writes: WriteAges::default(),
            file_operations: 0,
            kinds,
            control: VecDeque::new(),
            in_flight: 0,
            max_operations,
            timespec: Box::new(Timespec::new()),
            armed: None,
        })
    }

    /// Returns true if no operation is queued or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.kinds.iter().all(|kind| kind.backlog.is_empty()) && self.control.is_empty()
    }

    /// Blocks the thread until a completion arrives, 10 ms at most.
    pub(super) fn wait_briefly(&mut self) {
        if self.in_flight == 0 {
            return;
        }
        let timeout = Timespec::new().nsec(10_000_000);
        let arguments = io_uring::types::SubmitArgs::new().timespec(&timeout);
        // The call ends with a completion, a timeout or a signal. The caller checks again in every case.
        let _ = self.ring.submitter().submit_with_args(1, &arguments);
    }

    /// Returns a duplicate of the ring's descriptor, or `None` if the kernel cannot send wake-ups between rings.
    pub(super) fn descriptor_for_wake_ups(&self) -> Option<OwnedFd> {
        // SAFETY: the ring keeps the descriptor open during the call.
        let descriptor = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
        self.supports_wake_ups.then(|| descriptor.try_clone_to_owned().ok())?
    }

    /// Pushes a wake-up for `target` to the submission queue. Returns false if the target has no ring or the queue is
    /// full.
    pub(super) fn send_wake_up(&mut self, target: &Arc<WakeTarget>) -> bool {
        let Some(descriptor) = target.ring.get().map(OwnedFd::as_raw_fd) else { return false };
        self.wake_targets.entry(descriptor).or_insert_with(|| target.clone());
        let entry = opcode::MsgRingData::new(Fd(descriptor), 0, WOKEN, None).build();
        let entry = entry.flags(squeue::Flags::SKIP_SUCCESS).user_data(WAKE_UP_FAILED | descriptor as u64);
        // SAFETY: the entry points to no memory.
        let pushed = unsafe { self.ring.submission().push(&entry) }.is_ok();
        self.unsubmitted_wake_ups.extend(pushed.then_some(descriptor));
        pushed
    }

    /// Signals the eventfds of the queued wake-ups, unless the kernel has just taken the whole submission queue.
    fn settle_wake_ups(&mut self) {
        if !self.unsubmitted_wake_ups.is_empty() && !self.ring.submission().is_empty() {
            self.unsubmitted_wake_ups.iter().for_each(|descriptor| self.wake_targets[descriptor].signal_event());
        }
        self.unsubmitted_wake_ups.clear();
    }

    /// Queues `op`, which is in the slot `index`.
    pub(super) fn start(&mut self, index: usize, op: &mut Op) {
        let kind = op.kind() as usize;
        self.file_operations += usize::from(!op.waits_for_peer());
        let mut entry = op.entry().user_data(index as u64);
        if matches!(op, Op::Write { .. }) && self.writes.start(index, tick_time()) {
            entry = entry.flags(squeue::Flags::ASYNC);
        }
        // Do not overtake a queued cancellation: it may target the previous operation in this slot.
        let overtakes = !self.control.is_empty() || !self.kinds[kind].backlog.is_empty();
        if overtakes || !self.push_limited(kind, &entry) {
            self.kinds[kind].backlog.push_back(entry);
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
    /// Returns false if that limit is reached, or if [`Ring::push`] finds the ring full.
    fn push_limited(&mut self, kind: usize, entry: &squeue::Entry) -> bool {
        let pushed = self.kinds[kind].in_flight < self.kinds[kind].limit && self.push(entry, RESERVED_CONTROL_ENTRIES);
        self.kinds[kind].in_flight += usize::from(pushed);
        self.unsubmitted_receives += usize::from(pushed && kind == Kind::Receive as usize);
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

    /// Counts a round. Returns true if the core has just slept, and [`Ring::drive`] would only submit receives.
    pub(super) fn may_defer_round(&mut self) -> bool {
        self.rounds_awake = self.rounds_awake.saturating_add(1);
        self.rounds_awake <= MAX_DEFERRING_ROUNDS
            && self.unsubmitted_receives > 0
            && self.ring.submission().len() == self.unsubmitted_receives
            && self.ring.completion().is_empty()
            && !self.kernel_has_completions()
            && !self.can_submit_backlog()
    }

    /// Submits queued operations and reaps completions. The `io_uring_enter` system call is skipped if there is nothing
    /// to do, unless `enter` is true.
    pub(super) fn drive(&mut self, slots: &mut Slots, mut enter: bool) {
        loop {
            self.fill();
            let (submitted, rejected) = self.enter(enter);
            self.settle_wake_ups();
            enter = false;
            let reaped = self.reap(slots);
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
        self.unsubmitted_receives = 0;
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

    /// Submits queued operations and blocks the thread until a completion arrives, in one system call.
    ///
    /// The kernel counts the sleep as I/O wait, because a ring always has a pending operation. Unless the core waits for
    /// a file, `IORING_ENTER_NO_IOWAIT` (Linux 6.15) makes it idle time. A wait for a file stays I/O wait, so that the
    /// host's statistics show a slow disk and the frequency governor keeps its boost.
    pub(super) fn submit_and_wait(&mut self) {
        self.fill();
        // The operation that ends the sleep may be among those that did not fit into the submission queue.
        if self.can_submit_backlog() || self.kernel_has_completions() {
            return;
        }
        assert!(self.in_flight > 0, "a sleeping core needs an operation in flight to wake it");
        let queued = self.ring.submission().len() as u32;
        self.unsubmitted_receives = 0;
        self.rounds_awake = 0;
        let mut flags = EnterFlags::GETEVENTS;
        flags.set(EnterFlags::NO_IOWAIT, self.supports_no_iowait && self.file_operations == 0);
        // SAFETY: no argument is passed, and all memory that the queued entries point to is valid (see `push`).
        let result = unsafe { self.ring.submitter().enter::<libc::sigset_t>(queued, 1, flags.bits(), None) };
        self.settle_wake_ups();
        // The next `drive` call handles any temporary error.
        if let Err(error) = result {
            let transient_codes = [libc::EINTR, libc::EBUSY, libc::EAGAIN, libc::ENOMEM];
            assert!(
                error.raw_os_error().is_some_and(|code| transient_codes.contains(&code)),
                "io_uring_enter failed unexpectedly while waiting for completions: {error}"
            );
        }
    }

    fn reap(&mut self, slots: &mut Slots) -> usize {
        let mut reaped = 0;
        loop {
            let Some(entry) = self.ring.completion().next() else { return reaped };
            reaped += 1;
            if entry.user_data() == WOKEN {
                continue;
            }
            if entry.user_data() >> 32 == WAKE_UP_FAILED >> 32 {
                self.wake_targets[&(entry.user_data() as RawFd)].signal_event();
                continue;
            }
            let index = entry.user_data() as usize;
            if cqueue::notif(entry.flags()) {
                slots.on_notification(index, entry.result() & USAGE_COPIED != 0);
                continue;
            }
            // A zero-copy send that fails early gets no notification.
            if !cqueue::more(entry.flags()) {
                slots.unpin(index);
            }
            self.in_flight -= 1;
            match entry.user_data() {
                IGNORED => {}
                TIMER => self.armed = None,
                _ => {
                    let op = slots.unfinished(index);
                    self.kinds[op.kind() as usize].in_flight -= 1;
                    self.file_operations -= usize::from(!op.waits_for_peer());
                    if matches!(op, Op::Write { .. }) {
                        self.writes.finish(index);
                    }
                    slots.complete(index, entry.result());
                }
            }
        }
    }

    /// Takes `op` back and returns true if it has not reached the submission queue. Otherwise it will still complete,
    /// and a network operation is cancelled.
    pub(super) fn withdraw(&mut self, index: usize, op: &Op) -> bool {
        let backlog = &mut self.kinds[op.kind() as usize].backlog;
        if let Some(queued) = backlog.iter().position(|entry| entry.get_user_data() == index as u64) {
            backlog.remove(queued);
            self.file_operations -= usize::from(!op.waits_for_peer());
            self.writes.finish(index);
            return true;
        }
        if op.waits_for_peer() {
            self.cancel(index);
        }
        false
    }

    fn cancel(&mut self, index: usize) {
        self.push_control(opcode::AsyncCancel::new(index as u64).build().user_data(IGNORED));
    }

    pub(super) fn arm_timer(&mut self, deadline_ns: u64) {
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
    pub(super) fn cancel_waiting(&mut self, slots: &Slots) {
        slots.waiting_for_peer().for_each(|index| self.cancel(index));
        if self.armed.is_some() {
            let cancel = opcode::AsyncCancel2::new(CancelBuilder::user_data(TIMER)).build().user_data(IGNORED);
            self.push_control(cancel);
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // Memory that the kernel may still write to must not be freed; an unwinding thread gets here too.
        if self.in_flight > 0 {
            std::process::abort();
        }
    }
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
