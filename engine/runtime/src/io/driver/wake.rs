//! Wakes a core that sleeps in the kernel.
//!
//! A core with an io_uring posts a completion to the other core's ring (`IORING_OP_MSG_RING`). That needs no system
//! call of its own on either side: the sender submits it with the other operations of its round, and the receiver has
//! nothing to read or to arm again. Any other thread, and a core whose ring cannot take the message, signals the
//! eventfd.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, OnceLock};

use super::Driver;
use crate::io::system;

thread_local! {
    /// The driver of this thread's core, for as long as its reactor submits what is queued.
    static SENDER: RefCell<Option<Driver>> = const { RefCell::new(None) };
}

/// The descriptors through which other threads wake one core.
pub(in crate::io) struct WakeTarget {
    /// The core always has a read of this eventfd in flight when it sleeps.
    event: OwnedFd,
    /// The core's io_uring, if it has one.
    pub(super) ring: OnceLock<OwnedFd>,
}

impl WakeTarget {
    pub(in crate::io) fn new() -> io::Result<Arc<WakeTarget>> {
        Ok(Arc::new(WakeTarget { event: system::eventfd()?, ring: OnceLock::new() }))
    }

    /// Returns a duplicate descriptor of the eventfd.
    pub(in crate::io) fn event(&self) -> io::Result<OwnedFd> {
        self.event.try_clone()
    }

    /// Ends the core's sleep. Any thread may call this.
    pub(in crate::io) fn signal(self: &Arc<Self>) {
        let send = |sender: &RefCell<Option<Driver>>| sender.borrow().as_ref().is_some_and(|it| it.send_wake_up(self));
        if !SENDER.try_with(send).unwrap_or(false) {
            self.signal_event();
        }
    }

    pub(super) fn signal_event(&self) {
        system::signal(self.event.as_fd());
    }
}

impl Driver {
    /// Sends this thread's wake-ups through this driver, and receives those for `own` in it. The caller must call
    /// [`Driver::drive`] in every round that it may not defer, until it calls [`Driver::stop_sending_wake_ups`].
    pub(in crate::io) fn start_sending_wake_ups(&self, own: &WakeTarget) {
        if let Some(ring) = self.ring_descriptor() {
            own.ring.get_or_init(|| ring);
            SENDER.set(Some(self.clone()));
        }
    }

    /// Submits the queued wake-ups. Later ones use the eventfd.
    pub(in crate::io) fn stop_sending_wake_ups(&self) {
        SENDER.take();
        self.drive(false);
    }
}
