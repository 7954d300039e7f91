//! Synchronisation between tasks on the same core: a one-shot channel, a FIFO lock and a notification.
//!
//! Use [`super::mailbox`] to communicate between cores. These primitives use neither clocks nor randomness, so they
//! behave the same in production and in simulation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Polls `future` once from synchronous code. Returns `None` if it has to wait; no task is woken when that wait ends.
#[inline]
pub fn poll_now<F: Future>(future: F) -> Option<F::Output> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

struct Slot<T> {
    value: Option<T>,
    waker: Option<Waker>,
    sender_dropped: bool,
}

/// The sending half of a one-shot channel.
pub struct Sender<T>(Rc<RefCell<Slot<T>>>);

/// The receiving half of a one-shot channel. Resolves to `None` if the sender is dropped without sending.
pub struct Receiver<T>(Rc<RefCell<Slot<T>>>);

/// Creates a channel that carries one value between two tasks on the same core.
pub fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let slot = Rc::new(RefCell::new(Slot { value: None, waker: None, sender_dropped: false }));
    (Sender(slot.clone()), Receiver(slot))
}

impl<T> Sender<T> {
    /// Sends the value and wakes the receiver. The value is discarded if the receiver has been dropped.
    pub fn send(self, value: T) {
        self.0.borrow_mut().value = Some(value);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let waker = {
            let mut slot = self.0.borrow_mut();
            slot.sender_dropped = true;
            slot.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Receiver<T> {
    /// Modifies the value in place if it has been sent but not yet received.
    pub fn modify(&mut self, modify: impl FnOnce(&mut T)) {
        if let Some(value) = &mut self.0.borrow_mut().value {
            modify(value);
        }
    }
}

impl<T> Future for Receiver<T> {
    type Output = Option<T>;
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut slot = self.0.borrow_mut();
        if let Some(value) = slot.value.take() {
            return Poll::Ready(Some(value));
        }
        if slot.sender_dropped {
            return Poll::Ready(None);
        }
        if !slot.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            slot.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

/// A lock that admits tasks one at a time, in arrival order.
#[derive(Default)]
pub struct FifoLock(RefCell<Option<Receiver<()>>>);

impl FifoLock {
    /// Acquires the lock and returns a guard that releases it when dropped.
    ///
    /// If this future is dropped while waiting, the next waiter proceeds even though the lock is still held. Use this
    /// lock only to limit concurrency, never to protect state.
    pub async fn lock(&self) -> Sender<()> {
        let (lock, released) = oneshot();
        if let Some(previous) = self.0.replace(Some(released)) {
            previous.await;
        }
        lock
    }

    /// Acquires the lock if no task holds it or waits for it.
    pub fn try_lock(&self) -> Option<Sender<()>> {
        let is_free = self.0.borrow().as_ref().is_none_or(|last| last.0.borrow().sender_dropped);
        is_free.then(|| poll_now(self.lock())).flatten()
    }
}

#[derive(Default)]
struct NotifyState {
    generation: u64,
    /// The id and waker of a task that began to wait while no other task did. A sole waiter thus needs no allocation.
    first: Option<(u64, Waker)>,
    /// Wakers of the tasks that arrived later, keyed by arrival order.
    later: BTreeMap<u64, Waker>,
    next_waiter_id: u64,
}

/// A notification that any number of tasks on one core can wait for, like a condition variable.
///
/// To avoid a lost wake-up, first read the notification count with [`Notify::generation`], then check the awaited
/// condition, and then wait for the count to increase.
#[derive(Clone, Default)]
pub struct Notify(Rc<RefCell<NotifyState>>);

/// A future that waits for a notification. It stays in the waiter list until it is notified or dropped.
struct Notified<'a> {
    notify: &'a Notify,
    seen: u64,
    waiter_id: Option<u64>,
}

impl Future for Notified<'_> {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.notify.0.borrow_mut();
        if state.generation > self.seen {
            return Poll::Ready(());
        }
        let waiter_id = self.waiter_id.unwrap_or(state.next_waiter_id);
        if self.waiter_id.is_none() {
            state.next_waiter_id += 1;
        }
        let NotifyState { first, later, .. } = &mut *state;
        match first {
            Some((id, waker)) if *id == waiter_id => waker.clone_from(cx.waker()),
            None if later.is_empty() => *first = Some((waiter_id, cx.waker().clone())),
            _ => {
                later
                    .entry(waiter_id)
                    .and_modify(|waker| waker.clone_from(cx.waker()))
                    .or_insert_with(|| cx.waker().clone());
            }
        }
        drop(state);
        self.waiter_id = Some(waiter_id);
        Poll::Pending
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        if let Some(waiter_id) = self.waiter_id {
            let mut state = self.notify.0.borrow_mut();
            let first = state.first.take_if(|(id, _)| *id == waiter_id);
            let waker = first.map(|(_, waker)| waker).or_else(|| state.later.remove(&waiter_id));
            drop(state);
            drop(waker);
        }
    }
}

impl Notify {
    /// Returns the number of notifications so far.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.0.borrow().generation
    }

    /// Wakes all waiting tasks.
    #[inline]
    pub fn notify(&self) {
        let mut state = self.0.borrow_mut();
        state.generation += 1;
        let first = state.first.take();
        let later = (!state.later.is_empty()).then(|| std::mem::take(&mut state.later));
        drop(state);
        if let Some((_, waker)) = first {
            waker.wake();
        }
        if let Some(later) = later {
            later.into_values().for_each(Waker::wake);
        }
    }

    /// Waits until the number of notifications exceeds `seen`.
    pub async fn notified_since(&self, seen: u64) {
        Notified { notify: self, seen, waiter_id: None }.await
    }

    /// Waits until `condition` returns `Some`, re-evaluating it after each notification.
    pub async fn wait_until<T>(&self, mut condition: impl FnMut() -> Option<T>) -> T {
        loop {
            let seen = self.generation();
            if let Some(value) = condition() {
                return value;
            }
            self.notified_since(seen).await;
        }
    }
}

/// Runs `futures` concurrently in the calling task, and returns their results in order. Every wake-up polls all that
/// are pending, so there should be only a few.
pub async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut all = Vec::from_iter(futures.into_iter().map(|future| (Some(Box::pin(future)), None)));
    std::future::poll_fn(|cx| {
        for (future, result) in &mut all {
            if let Some(Poll::Ready(output)) = future.as_mut().map(|future| future.as_mut().poll(cx)) {
                *future = None;
                *result = Some(output);
            }
        }
        if all.iter().all(|(future, _)| future.is_none()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};

    #[test]
    fn dropped_waiter_is_removed() {
        let notify = Notify::default();
        let mut waits: Vec<_> = (0..3).map(|_| Box::pin(notify.notified_since(0))).collect();
        waits.iter_mut().for_each(|wait| assert!(block_on(poll_once(wait)).is_none()));
        waits.truncate(1);
        let waiting = || notify.0.borrow().later.len() + usize::from(notify.0.borrow().first.is_some());
        assert_eq!(waiting(), 1);
        notify.notify();
        assert!(block_on(poll_once(&mut waits[0])).is_some());
        assert_eq!(waiting(), 0);
    }
}
