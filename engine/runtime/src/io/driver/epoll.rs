//! Runs a core's operations without io_uring: sockets and events with epoll, and files on [`FileThreads`].
//!
//! A network operation is first tried without blocking. If it would block, it waits for any change of its descriptor's
//! state and is then tried again. A descriptor is registered once, edge-triggered, when an operation first waits for it.
//!
//! Invariant: an operation waits only after an attempt that would have blocked, and every event leads to another
//! attempt. No event can therefore be missed, and a spurious event costs one system call.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::rc::{Rc, Weak};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use super::file_threads::FileThreads;
use super::op::{Descriptor, Op};
use super::slots::Slots;
use crate::io::system;

/// The tokens that are not descriptor numbers.
const TIMER: Token = Token(usize::MAX);
const FILE_THREADS: Token = Token(usize::MAX - 1);
/// Maximum number of events collected per system call.
const MAX_EVENTS: usize = 512;
/// The entries of closed descriptors are not removed while there are fewer entries than this.
const MIN_PRUNED_SOURCES: usize = 64;

/// A descriptor that is registered with epoll.
struct Source {
    /// Identifies the descriptor. Closing it ends the registration, and the kernel may give its number to another.
    descriptor: Weak<dyn AsRawFd>,
    /// The slots of the operations that wait for the next event.
    waiting: Vec<usize>,
}

/// One thread's epoll instance and file threads.
pub(super) struct Epoll {
    poll: Poll,
    events: Events,
    /// True if `events` were collected since the last [`Epoll::drive`] call.
    has_polled: bool,
    /// A timerfd, because the timeout of `epoll_wait` has a resolution of one millisecond.
    timer: OwnedFd,
    /// The deadline for which `timer` is armed, in monotonic nanoseconds.
    armed: Option<u64>,
    /// The slots of the network operations that the next [`Epoll::drive`] call tries, oldest first.
    ready: Vec<usize>,
    sources: BTreeMap<RawFd, Source>,
    /// The number of `sources` at which the closed ones are removed.
    prune_at: usize,
    /// Set at shutdown. From then on, a network operation fails with ECANCELED.
    is_closing: bool,
    files: FileThreads,
    /// True if the file threads have signalled a result that has not been collected.
    has_file_results: bool,
}

impl Epoll {
    /// Creates the instance. Its file threads run on `cpus`, or on the CPUs of the current thread if `cpus` is empty.
    pub(super) fn new(cpus: Vec<usize>) -> io::Result<Epoll> {
        let poll = Poll::new()?;
        let timer = system::timerfd()?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let files = FileThreads::new(mio::Waker::new(poll.registry(), FILE_THREADS)?, cpus)?;
        Ok(Epoll {
            poll,
            events: Events::with_capacity(MAX_EVENTS),
            has_polled: false,
            timer,
            armed: None,
            ready: Vec::new(),
            sources: BTreeMap::new(),
            prune_at: MIN_PRUNED_SOURCES,
            is_closing: false,
            files,
            has_file_results: false,
        })
    }

    /// Queues `op`, which is in the slot `index`.
    pub(super) fn start(&mut self, index: usize, op: &mut Op) {
        match op.source() {
            Some(_) => self.ready.push(index),
            // SAFETY: a file operation is never withdrawn, so its slot keeps it until `drive` collects the result.
            None => unsafe { self.files.start(index, op) },
        }
    }

    /// Takes a network operation back and returns true. A file operation runs to completion.
    pub(super) fn withdraw(&mut self, index: usize, op: &Op) -> bool {
        let Some(descriptor) = op.source() else { return false };
        let waiting = self.sources.get_mut(&descriptor.as_raw_fd()).map(|source| &mut source.waiting);
        let queued = waiting.into_iter().chain([&mut self.ready]).find_map(|queue| {
            let position = queue.iter().position(|queued| *queued == index)?;
            Some(queue.remove(position))
        });
        assert!(queued.is_some(), "an unfinished network operation must be ready or waiting");
        true
    }

    /// Tries the network operations that are new or have had an event, and collects the results of file operations.
    pub(super) fn drive(&mut self, slots: &mut Slots, enter: bool) {
        if !self.has_polled || enter {
            self.collect_events(Some(Duration::ZERO));
        }
        self.has_polled = false;
        if std::mem::take(&mut self.has_file_results) {
            self.files.collect(|index, result| slots.complete(index, result));
        }
        let mut ready = std::mem::take(&mut self.ready);
        for index in ready.drain(..) {
            let op = slots.unfinished(index);
            let result = if self.is_closing { Some(-libc::ECANCELED) } else { op.attempt() };
            let descriptor = op.source().expect("only network operations are tried");
            if let Some(result) = result.or_else(|| self.wait_for(descriptor, index).err()) {
                slots.complete(index, result);
            }
        }
        self.ready = ready;
    }

    /// Makes the operation at `index` wait for the next event of `descriptor`. Fails with a negated error number.
    fn wait_for(&mut self, descriptor: &Descriptor, index: usize) -> Result<(), i32> {
        let fd = descriptor.as_raw_fd();
        let is_same = |source: &&mut Source| std::ptr::addr_eq(source.descriptor.as_ptr(), Rc::as_ptr(descriptor));
        if let Some(source) = self.sources.get_mut(&fd).filter(is_same) {
            source.waiting.push(index);
            return Ok(());
        }
        // The registration reports the current state as an event, so a change since the attempt is not missed.
        let interest = Interest::READABLE | Interest::WRITABLE;
        match self.poll.registry().register(&mut SourceFd(&fd), Token(fd as usize), interest) {
            // Several handles share the eventfd of the termination signals, which is never closed.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // ENOSPC means that fs.epoll.max_user_watches is reached, and must not be mistaken for a full disk.
            Err(_) => return Err(-libc::ENOBUFS),
            Ok(()) => {}
        }
        if self.sources.len() >= self.prune_at {
            self.sources.retain(|_, source| source.descriptor.strong_count() > 0 || !source.waiting.is_empty());
            self.prune_at = MIN_PRUNED_SOURCES.max(2 * self.sources.len());
        }
        let mut waiting = self.sources.remove(&fd).map(|source| source.waiting).unwrap_or_default();
        waiting.push(index);
        self.sources.insert(fd, Source { descriptor: Rc::downgrade(descriptor), waiting });
        Ok(())
    }

    /// Ends the registration of an open socket, whose events would otherwise keep waking this core.
    pub(super) fn release(&mut self, socket: RawFd) {
        if let Some(source) = self.sources.remove(&socket) {
            assert!(source.waiting.is_empty(), "a socket must not move while an operation waits for it");
            // This fails if the entry belonged to a closed descriptor with the same number.
            let _ = self.poll.registry().deregister(&mut SourceFd(&socket));
        }
    }

    fn collect_events(&mut self, timeout: Option<Duration>) {
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            polled => polled.expect("epoll_wait must not fail on a valid instance"),
        }
        self.has_polled = true;
        for event in &self.events {
            match event.token() {
                TIMER => self.armed = None,
                FILE_THREADS => self.has_file_results = true,
                Token(fd) => {
                    if let Some(source) = self.sources.get_mut(&(fd as RawFd)) {
                        self.ready.append(&mut source.waiting);
                    }
                }
            }
        }
    }

    /// Blocks the thread until an event arrives, unless [`Epoll::drive`] has work to do first.
    pub(super) fn submit_and_wait(&mut self) {
        if self.ready.is_empty() && !self.has_file_results {
            self.collect_events(None);
        }
    }

    /// Blocks the thread until a file operation completes, 10 ms at most.
    pub(super) fn wait_briefly(&mut self) {
        if !self.files.is_idle() {
            self.collect_events(Some(Duration::from_millis(10)));
        }
    }

    pub(super) fn arm_timer(&mut self, deadline_ns: u64) {
        if self.armed.is_none_or(|armed| deadline_ns < armed) {
            system::set_timer(self.timer.as_fd(), deadline_ns);
            self.armed = Some(deadline_ns);
        }
    }

    /// Makes the next [`Epoll::drive`] call fail all network operations. File operations are left to complete.
    pub(super) fn cancel_waiting(&mut self, slots: &Slots) {
        self.is_closing = true;
        self.sources.clear();
        self.ready = slots.waiting_for_peer().collect();
    }

    /// Returns true if no operation is queued, waiting or running.
    pub(super) fn is_idle(&self) -> bool {
        self.files.is_idle() && self.ready.is_empty() && self.sources.values().all(|source| source.waiting.is_empty())
    }
}
