//! Delayed fetches: readers that wait for new records, each with a deadline.
//!
//! The purgatory does not inspect logs; partitions report progress to it.
//!
//! Invariant: each request is completed exactly once, by its condition, its deadline, the closing of its partition or
//! cancellation. It is then removed from all wait lists.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::message::Reply;
use super::reply::ReplyTo;
use crate::io::local::Notify;
use crate::io::{Instant, Io};

/// A delayed fetch that awaits new records in one or more partitions.
pub(crate) struct PendingAwait {
    /// `None` once the fetch is complete.
    reply: RefCell<Option<ReplyTo>>,
    deadline: Instant,
    purgatory: Rc<Purgatory>,
    /// Bytes of new records that must still arrive to satisfy the waiting fetch's `min_bytes`.
    missing: Cell<u64>,
    /// The id of this waiting fetch, unique within its CPU core. It is the key in each partition's list of waiting
    /// fetches.
    number: u64,
    /// The key with which the requester can cancel this wait for new records. `None` if it cannot be cancelled.
    request_key: Option<RequestKey>,
    /// The per-partition lists of waiting fetches to which this fetch has been added.
    wait_lists: RefCell<Vec<Rc<Readers>>>,
    /// Wakes the tasks in [`PendingAwait::completed`]. Created by the first of them.
    completion: OnceCell<Notify>,
}

/// Identifies a request sent between CPU cores, as `(index of the sending core, request id assigned by that core)`.
pub(crate) type RequestKey = (usize, u64);

impl PendingAwait {
    /// Creates a delayed fetch that completes when `min_bytes` of new records have arrived, or at `deadline`.
    pub(crate) fn new(
        reply: ReplyTo,
        min_bytes: u64,
        deadline: Instant,
        purgatory: &Rc<Purgatory>,
    ) -> Rc<PendingAwait> {
        let request_key = reply.request_key();
        let pending = Rc::new(PendingAwait {
            reply: RefCell::new(Some(reply)),
            deadline,
            purgatory: purgatory.clone(),
            missing: Cell::new(min_bytes),
            number: purgatory.added.replace(purgatory.added.get() + 1),
            request_key,
            wait_lists: RefCell::default(),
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

    /// Counts `bytes` of new records towards the waiting fetch's `min_bytes`. Returns true once that minimum is
    /// reached.
    fn add_bytes(&self, bytes: u64) -> bool {
        self.missing.set(self.missing.get().saturating_sub(bytes));
        self.missing.get() == 0
    }

    /// Ends this fetch's wait for new records: notifies the requester, and unregisters the fetch from all its
    /// partitions. Does nothing if the wait has already ended.
    pub(crate) fn complete(&self) {
        let Some(reply) = self.reply.take() else { return };
        self.purgatory.deadlines.borrow_mut().remove(&(self.deadline, self.number));
        for readers in self.wait_lists.take() {
            readers.0.borrow_mut().remove(&self.number);
        }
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

/// The readers waiting for new records in one partition or share partition. Each appears at most once.
#[derive(Default)]
pub(crate) struct Readers(RefCell<BTreeMap<u64, Reader>>);

struct Reader {
    /// The partition's visible end offset when this waiting fetch was last checked. Only records from this offset on
    /// count as new towards its `min_bytes`.
    seen_end: i64,
    read_committed: bool,
    /// The partition's cumulative count of record bytes when this waiting fetch was last checked, or `None` if unknown.
    /// The count's growth since then is the number of new bytes available to the fetch.
    received: Option<u64>,
    pending: Rc<PendingAwait>,
}

impl Readers {
    /// Registers a fetch that waits for records at or above offset `seen_end`.
    ///
    /// `received` is the partition's cumulative count of visible record bytes so far. Later growth of that count goes
    /// towards the fetch's `min_bytes`. If it is `None`, any new record ends the wait.
    pub(crate) fn add(
        self: &Rc<Readers>,
        seen_end: i64,
        read_committed: bool,
        received: Option<u64>,
        pending: &Rc<PendingAwait>,
    ) {
        if pending.is_complete() {
            return;
        }
        let mut readers = self.0.borrow_mut();
        let reader = Reader { seen_end, read_committed, received, pending: pending.clone() };
        match readers.insert(pending.number, reader) {
            None => pending.wait_lists.borrow_mut().push(self.clone()),
            // The request lists this partition twice, so use the lower offset.
            Some(before) => {
                let reader = readers.get_mut(&pending.number).expect("the reader was just inserted");
                reader.seen_end = reader.seen_end.min(before.seen_end);
            }
        }
    }

    /// Completes the waiting fetches that have reached their `min_bytes`. Called when more of the partition's records
    /// become visible.
    ///
    /// `end(read_committed)` must return two values for that isolation level:
    ///
    /// - The end offset of the visible records.
    /// - The cumulative count of record bytes up to that offset. If it is `None`, any new record completes a fetch.
    pub(crate) fn on_advance(&self, end: impl Fn(bool) -> (i64, Option<u64>)) {
        let ends = [OnceCell::new(), OnceCell::new()];
        let is_complete = |reader: &mut Reader| {
            let ends = &ends[usize::from(reader.read_committed)];
            let (visible, received) = *ends.get_or_init(|| end(reader.read_committed));
            if visible <= reader.seen_end {
                return false;
            }
            reader.seen_end = visible;
            let before = std::mem::replace(&mut reader.received, received);
            let more = received.zip(before).map_or(u64::MAX, |(received, before)| received.saturating_sub(before));
            reader.pending.add_bytes(more)
        };
        let mut readers = self.0.borrow_mut();
        let ready = readers.values_mut().filter_map(|reader| is_complete(reader).then(|| reader.pending.clone()));
        let ready: Vec<_> = ready.collect();
        drop(readers);
        ready.iter().for_each(|pending| pending.complete());
    }

    /// Completes the waits of all registered readers.
    pub(crate) fn complete_all(&self) {
        let all: Vec<_> = self.0.borrow().values().map(|reader| reader.pending.clone()).collect();
        all.iter().for_each(|pending| pending.complete());
    }

    /// Returns true if no reader is waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::local;

    fn waits(purgatory: &Rc<Purgatory>, min_bytes: u64) -> Rc<PendingAwait> {
        PendingAwait::new(ReplyTo::Local(local::oneshot().0), min_bytes, Instant::default(), purgatory)
    }

    #[test]
    fn reader_is_registered_once_and_removed_on_completion() {
        let (purgatory, one, other) = (Rc::default(), Rc::<Readers>::default(), Rc::<Readers>::default());
        let (first, second) = (waits(&purgatory, 1), waits(&purgatory, 1));
        for seen in [7, 5, 6] {
            one.add(seen, false, Some(0), &first);
        }
        other.add(1, true, Some(0), &first);
        one.add(7, true, Some(0), &second);
        assert_eq!((one.0.borrow().len(), other.0.borrow().len(), purgatory.waiting()), (2, 1, 2));
        one.on_advance(|committed| (if committed { 0 } else { 5 }, Some(10)));
        assert_eq!(one.0.borrow().len(), 2);
        one.on_advance(|committed| (if committed { 0 } else { 6 }, Some(20)));
        assert_eq!((one.0.borrow().len(), other.0.borrow().len(), purgatory.waiting()), (1, 0, 1));
        one.complete_all();
        assert!(one.is_empty());
        assert_eq!(purgatory.waiting(), 0);
        assert_eq!((Rc::strong_count(&first), Rc::strong_count(&second)), (1, 1));
    }

    #[test]
    fn min_bytes_accumulates_across_partitions() {
        let (purgatory, one, other) = (Rc::default(), Rc::<Readers>::default(), Rc::<Readers>::default());
        let (all, committed) = (waits(&purgatory, 100), waits(&purgatory, 100));
        one.add(5, false, Some(1000), &all);
        other.add(5, false, Some(0), &all);
        one.add(5, true, Some(1000), &committed);
        one.on_advance(|committed| (if committed { 5 } else { 6 }, Some(1050)));
        one.on_advance(|committed| (if committed { 5 } else { 6 }, Some(1050)));
        other.on_advance(|committed| (if committed { 5 } else { 6 }, Some(49)));
        assert!(!all.is_complete());
        other.on_advance(|committed| (if committed { 5 } else { 7 }, Some(50)));
        assert!(all.is_complete() && !committed.is_complete());
        one.on_advance(|committed| (if committed { 6 } else { 7 }, Some(1100)));
        assert!(committed.is_complete(), "bytes held back by a transaction must all count once it ends");
        let late = waits(&purgatory, 100);
        one.add(6, true, None, &late);
        one.on_advance(|_| (7, Some(1101)));
        assert!(late.is_complete(), "any new record must complete a wait whose byte position is unknown");
    }
}
