//! Requests that wait for records to be loaded from the remote tier, each with a deadline.
//!
//! A fetch that waits for new records does so on its own core; see [`engine_coordinator::fetching::watch`].
//!
//! Invariant: each request is completed exactly once, by its condition, its deadline or cancellation.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use engine_runtime::io::local::Notify;
use engine_runtime::io::{Instant, Io};

use super::message::Reply;
use super::reply::ReplyTo;

/// A request that awaits loads from the remote tier.
pub(crate) struct PendingAwait {
    /// `None` once the fetch is complete.
    reply: RefCell<Option<ReplyTo>>,
    deadline: Instant,
    purgatory: Rc<Purgatory>,
    /// The id of this request, unique within its CPU core.
    number: u64,
    /// The key with which the requester can cancel this wait. `None` if it cannot be cancelled.
    request_key: Option<RequestKey>,
    /// Wakes the tasks in [`PendingAwait::completed`]. Created by the first of them.
    completion: OnceCell<Notify>,
}

/// Identifies a request sent between CPU cores, as `(index of the sending core, request id assigned by that core)`.
pub(crate) type RequestKey = (usize, u64);

impl PendingAwait {
    /// Creates a request that completes at `deadline` at the latest.
    pub(crate) fn new(reply: ReplyTo, deadline: Instant, purgatory: &Rc<Purgatory>) -> Rc<PendingAwait> {
        let request_key = reply.request_key();
        let pending = Rc::new(PendingAwait {
            reply: RefCell::new(Some(reply)),
            deadline,
            purgatory: purgatory.clone(),
            number: purgatory.added.replace(purgatory.added.get() + 1),
            request_key,
            completion: OnceCell::new(),
        });
        purgatory.add(pending.clone());
        if let Some(request_key) = request_key {
            purgatory.awaits.borrow_mut().insert(request_key, pending.clone());
        }
        pending
    }

    /// Returns true if the reply has been sent.
    pub(crate) fn is_complete(&self) -> bool {
        self.reply.borrow().is_none()
    }

    /// Ends the wait and notifies the requester. Does nothing if the wait has already ended.
    pub(crate) fn complete(&self) {
        let Some(reply) = self.reply.take() else { return };
        self.purgatory.deadlines.borrow_mut().remove(&(self.deadline, self.number));
        if let Some(request_key) = self.request_key {
            self.purgatory.awaits.borrow_mut().remove(&request_key);
        }
        reply.send(Reply::Await);
        self.completion.get().into_iter().for_each(Notify::notify);
    }

    /// Waits until the request has been completed.
    pub(crate) async fn completed(&self) {
        self.completion.get_or_init(Notify::default).wait_until(|| self.is_complete().then_some(())).await;
    }
}

/// Tracks the deadlines of all delayed requests on one core.
#[derive(Default)]
pub(crate) struct Purgatory {
    deadlines: RefCell<BTreeMap<(Instant, u64), Rc<PendingAwait>>>,
    /// The waiting readers that can be cancelled, by request key.
    awaits: RefCell<BTreeMap<RequestKey, Rc<PendingAwait>>>,
    added: Cell<u64>,
    /// When the timer of [`Purgatory::run`] fires, if it is set. The timer stays set when its request completes, so a
    /// series of short waits does not wake the task for each of them.
    wakes_at: Cell<Option<Instant>>,
    notify: Notify,
}

impl Purgatory {
    fn add(&self, pending: Rc<PendingAwait>) {
        let deadline = pending.deadline;
        self.deadlines.borrow_mut().insert((deadline, pending.number), pending);
        if self.wakes_at.get().is_none_or(|wakes_at| deadline < wakes_at) {
            self.notify.notify();
        }
    }

    /// Ends a reader's wait early because its reply is no longer needed. Does nothing if it has already completed.
    pub(crate) fn cancel(&self, request_key: RequestKey) {
        let pending = self.awaits.borrow().get(&request_key).cloned();
        if let Some(pending) = pending {
            pending.complete();
        }
    }

    /// Returns the number of delayed requests.
    pub(crate) fn waiting(&self) -> usize {
        self.deadlines.borrow().len()
    }

    /// Task that completes delayed requests at their deadlines. Never returns.
    pub(crate) async fn run(&self, io: &Io) {
        loop {
            let seen = self.notify.generation();
            let next = self.deadlines.borrow().first_key_value().map(|(key, _)| key.0);
            self.wakes_at.set(next);
            match next {
                Some(next) => futures_lite::future::or(io.sleep_until(next), self.notify.notified_since(seen)).await,
                None => self.notify.notified_since(seen).await,
            }
            self.expire(io.now());
        }
    }

    fn expire(&self, now: Instant) {
        loop {
            let overdue = {
                let mut deadlines = self.deadlines.borrow_mut();
                deadlines.first_entry().filter(|entry| entry.key().0 <= now).map(|entry| entry.remove())
            };
            let Some(pending) = overdue else { return };
            pending.complete();
        }
    }
}
