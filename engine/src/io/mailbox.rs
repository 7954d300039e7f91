//! Message passing between cores.
//!
//! Each core has a [`Mailbox`] through which it can send to every core. Messages between any two cores arrive in order.
//! A mailbox has no size limit of its own. The requests and responses in it are bounded by each connection's limit on
//! requests in flight.
//!
//! In production, the sender appends a message directly to the receiver's `ready` queue. In simulation, the message
//! first waits in a `staged` queue, so that the simulator can pick the delay and order from its seed.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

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

struct InboxState<M> {
    #[cfg(feature = "sim")]
    staged: Vec<VecDeque<M>>,
    ready: VecDeque<M>,
    waker: Option<Waker>,
}

struct Inbox<M>(Mutex<InboxState<M>>);

impl<M> Inbox<M> {
    fn lock(&self) -> MutexGuard<'_, InboxState<M>> {
        self.0.lock().expect("the inbox mutex must not be poisoned")
    }
}

#[cfg(feature = "sim")]
impl<M: Send> AnyInbox for Inbox<M> {
    fn deliver_from(&self, from: usize) -> Option<Waker> {
        let mut state = self.lock();
        let message = state.staged[from]
            .pop_front()
            .expect("an inter-core message was due for delivery, but the sender's queue is empty");
        state.ready.push_back(message);
        state.waker.take()
    }
}

/// One core's endpoint for sending and receiving inter-core messages.
pub struct Mailbox<M> {
    core: usize,
    inboxes: Vec<Arc<Inbox<M>>>,
}

/// Creates a connected set of mailboxes, one for each of `cores` cores.
pub fn mailboxes<M: Send + 'static>(cores: usize) -> Vec<Mailbox<M>> {
    let inbox = |_| {
        #[cfg(feature = "sim")]
        let staged = (0..cores).map(|_| VecDeque::new()).collect();
        Arc::new(Inbox(Mutex::new(InboxState {
            #[cfg(feature = "sim")]
            staged,
            ready: VecDeque::new(),
            waker: None,
        })))
    };
    let inboxes: Vec<_> = (0..cores).map(inbox).collect();
    (0..cores).map(|core| Mailbox { core, inboxes: inboxes.clone() }).collect()
}

impl<M: Send + 'static> Mailbox<M> {
    /// Sends `message` to core `to`, which may be this one.
    pub fn send(&self, io: &Io, to: usize, message: M) {
        let inbox = &self.inboxes[to];
        match &io.0 {
            Backend::Uring(_) => {
                let mut state = inbox.lock();
                state.ready.push_back(message);
                let waker = state.waker.take();
                drop(state);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            #[cfg(feature = "sim")]
            Backend::Sim(io) => {
                inbox.lock().staged[self.core].push_back(message);
                io.deliver(to, inbox.clone());
            }
        }
    }

    /// Waits for at least one message and returns all that have arrived, oldest first.
    pub async fn receive(&self) -> VecDeque<M> {
        std::future::poll_fn(|cx| {
            let mut state = self.inboxes[self.core].lock();
            if state.ready.is_empty() {
                state.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(std::mem::take(&mut state.ready))
        })
        .await
    }
}
