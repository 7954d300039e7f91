//! Message passing between cores.
//!
//! Each core has a [`Mailbox`] through which it can send to every core. Messages between any two cores arrive in order.
//! A mailbox has no size limit of its own. The requests and responses in it are bounded by each connection's limit on
//! requests in flight.
//!
//! In production, the sender appends a message directly to the receiver's `ready` queue, which has no lock. In
//! simulation, the message first waits in a `staged` queue, so that the simulator can pick the delay and order from
//! its seed.
//!
//! The tests in `engine/loom` compile this file, with a stand-in for each import.

use std::sync::Arc;
use std::task::Poll;
#[cfg(feature = "sim")]
use std::task::Waker;

use atomic_waker::AtomicWaker;
use crossbeam_queue::SegQueue;
use wire::costs::Cost;

use super::{Backend, Io};

/// A core's queue of incoming messages, with the message type erased. It lets the simulator decide when a sent
/// message becomes visible to the receiver.
#[cfg(feature = "sim")]
pub(crate) trait AnyInbox: Send + Sync {
    /// Delivers the oldest undelivered message from core `from` to this inbox's receiving task. Returns that task's
    /// waker if it is waiting.
    ///
    /// Sending only queues a message. The simulator must then call this once per message.
    fn deliver_from(&self, from: usize) -> Option<Waker>;
}

struct Inbox<M> {
    /// Indexed by the sending core.
    #[cfg(feature = "sim")]
    staged: Vec<SegQueue<M>>,
    ready: SegQueue<M>,
    waker: AtomicWaker,
}

#[cfg(feature = "sim")]
impl<M: Send> AnyInbox for Inbox<M> {
    fn deliver_from(&self, from: usize) -> Option<Waker> {
        let message = self.staged[from].pop();
        self.ready.push(message.expect("an inter-core message was due for delivery, but the sender's queue is empty"));
        self.waker.take()
    }
}

/// One core's endpoint for sending and receiving inter-core messages.
pub struct Mailbox<M> {
    core: usize,
    inboxes: Vec<Arc<Inbox<M>>>,
}

/// A handle through which a thread that is not a core sends messages to the cores. It has no place in a simulation.
pub struct ExternalSender<M>(Vec<Arc<Inbox<M>>>);

impl<M> ExternalSender<M> {
    /// Sends `message` to core `to`.
    pub fn send(&self, to: usize, message: M) {
        self.0[to].push(message);
    }
}

impl<M> Inbox<M> {
    fn push(&self, message: M) {
        self.ready.push(message);
        self.waker.wake();
    }
}

/// Creates a connected set of mailboxes, one for each of `cores` cores.
pub fn mailboxes<M: Send + 'static>(cores: usize) -> Vec<Mailbox<M>> {
    let inbox = |_| {
        Arc::new(Inbox {
            #[cfg(feature = "sim")]
            staged: (0..cores).map(|_| SegQueue::new()).collect(),
            ready: SegQueue::new(),
            waker: AtomicWaker::new(),
        })
    };
    let inboxes: Vec<_> = (0..cores).map(inbox).collect();
    (0..cores).map(|core| Mailbox { core, inboxes: inboxes.clone() }).collect()
}

impl<M: Send + 'static> Mailbox<M> {
    /// Sends `message` to core `to`, which may be this one.
    pub fn send(&self, io: &Io, to: usize, message: M) {
        Cost::Messages.add(1);
        let inbox = &self.inboxes[to];
        match &io.0 {
            Backend::Linux(_) => inbox.push(message),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => {
                inbox.staged[self.core].push(message);
                io.deliver(to, inbox.clone());
            }
        }
    }

    /// Returns a handle for a thread that is not a core.
    pub fn external_sender(&self) -> ExternalSender<M> {
        ExternalSender(self.inboxes.clone())
    }

    /// Returns true if no message is waiting to be received.
    pub fn is_empty(&self) -> bool {
        self.inboxes[self.core].ready.is_empty()
    }

    /// Waits for at least one message and returns all that have arrived, oldest first.
    pub async fn receive(&self) -> impl Iterator<Item = M> {
        let inbox = &self.inboxes[self.core];
        std::future::poll_fn(|cx| {
            if inbox.ready.is_empty() {
                inbox.waker.register(cx.waker());
            }
            // Check again, because a message may have arrived just before the registration.
            if inbox.ready.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        std::iter::from_fn(|| inbox.ready.pop()).take(inbox.ready.len())
    }
}
