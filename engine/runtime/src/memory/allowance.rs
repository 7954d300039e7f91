//! The node's *allowance*: the memory for uses that are too large for one core's budget.
//!
//! A use is *oversized* if it exceeds [`super::MemoryBudget::oversized_bytes`]. Oversized uses of all cores take turns,
//! in arrival order. They run together while they fit into a quarter of the node's memory, and a larger one runs alone.
//! The shards shrink their caches by the granted amount before such a use begins; see [`CacheWatch`]. Long-lived
//! state cannot shrink, so it must not grow into that memory; see [`Allowance::left_for_state`].
//!
//! ```ignore
//! let allowance = core.memory_budget().allowance();
//! if bytes > allowance.max_for(&frame) { /* reject: the work can never fit */ }
//! let _permit = allowance.acquire_for(&frame, bytes).await;
//! ```
//!
//! The working memory of requests does not join that queue; see [`Allowance::acquire_working`]. Such a request may
//! itself wait for a batch in the queue, and ordinary requests must not wait behind a slow upload.
//!
//! These rules prevent deadlock:
//!
//! - A task that holds a permit asks for more only with [`Allowance::acquire_for`], and names a buffer to which that
//!   permit is attached. Such an *extension* overtakes the queue, and never waits for a holder that itself waits.
//! - A holder waits for a client only for a limited time. It releases its permit if [`Allowance::has_waiters`] stays
//!   true.
//! - Every wait of a holder of working memory has a time limit.
//! - A holder waits for another node only while it sends a batch there. If that node has no memory for the batch, it
//!   soon closes the connection. Receiving goes before sending, so the released memory serves the opposite direction.
//! - No claim waits only for *passive* holders, which may therefore wait for anything; see
//!   [`Allowance::try_acquire_passive`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use wire::costs::Gauge;

use crate::limits::{MIN_MEMORY_PER_NODE, PROCESS_OVERHEAD_BYTES};

/// Oversized uses run together while they fit into the node's memory divided by this number.
const CONCURRENT_DIVISOR: usize = 4;
/// New clients count as waiting while less than the capacity divided by this number is left for their state. That is
/// more than the coordinators reserve for existing clients.
const MIN_LEFT_DIVISOR: usize = 16;
/// The bytes of long-lived state that [`PROCESS_OVERHEAD_BYTES`] includes.
const PINNED_IN_OVERHEAD_BYTES: usize = 8 << 20;
/// The caches are woken each time that long-lived state has changed by this many bytes.
const PINNED_STEP_BYTES: usize = 1 << 20;

/// A handle to a node's allowance. Clones refer to the same allowance, and can be used on any core.
#[derive(Clone)]
pub struct Allowance(Arc<Shared>);

struct Shared {
    /// The most bytes that one use can have on a node with little long-lived state.
    capacity: usize,
    /// Oversized uses run together up to this many bytes. Shrinking the caches frees that much.
    concurrent_bytes: usize,
    /// Above this many bytes of long-lived state, shrinking the caches no longer leaves enough for requests.
    max_uncrowded_bytes: usize,
    /// A copy of [`State::used`], which the data path reads without the lock.
    used: AtomicUsize,
    /// A copy of [`State::promised`].
    promised: AtomicUsize,
    /// The bytes of long-lived state on all cores.
    pinned: AtomicUsize,
    /// The value of `pinned` for which the caches were last woken.
    announced_pinned: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used: usize,
    /// The last number given to a claim or a cache.
    last_id: u64,
    /// The number of grants so far. Each call of [`Allowance::wake_caches`] counts as one.
    grants: u64,
    holders: BTreeMap<u64, Holder>,
    waiters: BTreeMap<QueuePosition, Waiter>,
    caches: BTreeMap<u64, Cache>,
    /// The tasks to wake once the lock is released.
    woken: Vec<Waker>,
}

/// The order of waiting claims. Smaller values are served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    is_ordinary: bool,
    ticket: Ticket,
    id: u64,
}

/// A claim's time of arrival, with which a later claim can take the same place in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ordinary,
    /// More memory for the holder with this id.
    Extension(u64),
    /// A batch from a partition's leader.
    Receive,
    /// A batch for a follower.
    Send,
    /// Memory that was taken without a claim.
    Forced,
    Passive,
    /// The working memory of a request, with the id of the holder of its frame, if there is one.
    Working(Option<u64>),
}

struct Waiter {
    kind: Kind,
    bytes: usize,
    waker: Option<Waker>,
}

impl Waiter {
    /// Returns the id of the permit that the waiting task already holds.
    fn parent(&self) -> Option<u64> {
        match self.kind {
            Kind::Extension(id) => Some(id),
            Kind::Working(frame) => frame,
            Kind::Ordinary | Kind::Receive | Kind::Send | Kind::Forced | Kind::Passive => None,
        }
    }
}

struct Holder {
    bytes: usize,
    kind: Kind,
    /// The addresses of the buffer to which the permit is attached; empty if there is none.
    buffer: Range<usize>,
    /// The grant that every cache must confirm before the holder may begin; 0 if it need not wait.
    awaited_grant: u64,
    waker: Option<Waker>,
}

impl Holder {
    /// Returns true if this holder takes no turn in the queue of ordinary claims.
    fn is_working(&self) -> bool {
        matches!(self.kind, Kind::Working(_) | Kind::Passive)
    }
}

#[derive(Default)]
struct Cache {
    confirmed_grant: u64,
    waker: Option<Waker>,
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the id and the size of the permit that is attached to the buffer around `data`.
    fn holder_of(&self, data: &[u8]) -> Option<(u64, usize)> {
        let address = data.as_ptr().addr();
        let (id, holder) = self.holders.iter().find(|(_, holder)| holder.buffer.contains(&address))?;
        Some((*id, holder.bytes))
    }

    fn hold(&mut self, id: u64, kind: Kind, bytes: usize, waker: Option<Waker>, must_await_caches: bool) {
        self.used += bytes;
        self.wake_caches();
        let awaited_grant = if must_await_caches { self.grants } else { 0 };
        self.holders.insert(id, Holder { bytes, kind, buffer: 0..0, awaited_grant, waker });
    }

    fn wake_caches(&mut self) {
        self.grants += 1;
        self.woken.extend(self.caches.values_mut().filter_map(|cache| cache.waker.take()));
    }

    fn release(&mut self, id: u64) {
        self.used -= self.holders.remove(&id).map_or(0, |holder| holder.bytes);
    }

    fn confirmed_grant(&self) -> u64 {
        self.caches.values().map(|cache| cache.confirmed_grant).min().unwrap_or(u64::MAX)
    }

    /// Returns the bytes of the holders that `selects` accepts.
    fn held_bytes(&self, selects: impl Fn(&Holder) -> bool) -> usize {
        self.holders.values().filter(|it| selects(it)).map(|it| it.bytes).sum()
    }

    /// Returns the bytes that the holders need now, or that the largest waiter needs in its turn, whichever is more.
    fn promised(&self, concurrent_bytes: usize) -> usize {
        let held = self.held_bytes(|it| it.kind != Kind::Forced);
        let of_parent = |waiter: &Waiter| Some(self.holders.get(&waiter.parent()?)?.bytes.max(concurrent_bytes));
        self.waiters.values().map(|it| it.bytes.saturating_add(of_parent(it).unwrap_or(0))).fold(held, usize::max)
    }

    /// Returns true if every holder waits for an extension, so that none will release memory.
    fn are_all_holders_waiting(&self) -> bool {
        let overtaking = self.waiters.values().take_while(|waiter| waiter.kind != Kind::Ordinary);
        let parents: BTreeSet<u64> = overtaking.filter_map(Waiter::parent).collect();
        self.holders.iter().all(|(id, holder)| holder.kind == Kind::Passive || parents.contains(id))
    }

    /// Returns true if no memory is held, other than by passive holders.
    fn is_idle(&self) -> bool {
        self.holders.values().all(|it| it.kind == Kind::Passive)
    }

    /// Returns true if no holder takes a turn in the queue of ordinary claims.
    fn is_queue_idle(&self) -> bool {
        self.holders.values().all(Holder::is_working)
    }

    /// Returns the position of the first waiter whose kind `selects` accepts.
    fn first_waiter(&self, selects: impl Fn(Kind) -> bool) -> Option<QueuePosition> {
        self.waiters.iter().find(|(_, waiter)| selects(waiter.kind)).map(|(position, _)| *position)
    }

    /// Returns true if `bytes` fit beside the holders, or would run alone.
    fn fits(&self, bytes: usize, max_bytes: usize) -> bool {
        self.used.saturating_add(bytes) <= max_bytes || self.is_idle()
    }

    /// Returns the first waiter that can be granted.
    ///
    /// The waiters form two lines. One has the claims for working memory, which are served in order. In the other,
    /// extensions and replicated batches are served as soon as they fit, and ordinary claims follow in order.
    ///
    /// If every holder waits for more memory, none would ever release any. The first claim of such a holder is then
    /// granted, even if it is out of turn or does not fit.
    fn next_to_grant(&self, concurrent_bytes: usize, max_bytes: usize) -> Option<QueuePosition> {
        if self.waiters.is_empty() {
            return None;
        }
        let first_working = self.first_waiter(|kind| matches!(kind, Kind::Working(_)));
        let first_in_queue = self.first_waiter(|kind| !matches!(kind, Kind::Working(_)));
        let is_receiving = self.first_waiter(|kind| kind == Kind::Receive).is_some();
        let is_deadlocked = self.are_all_holders_waiting();
        for (&position, waiter) in &self.waiters {
            let bytes = waiter.bytes;
            let is_granted = match waiter.kind {
                Kind::Extension(_) | Kind::Receive => self.fits(bytes, max_bytes),
                Kind::Send => !is_receiving && self.fits(bytes, max_bytes),
                Kind::Ordinary => {
                    first_in_queue == Some(position) && self.admits_ordinary(bytes, concurrent_bytes, max_bytes)
                }
                Kind::Working(_) => {
                    first_working == Some(position) && self.admits_working(bytes, concurrent_bytes, max_bytes)
                }
                Kind::Forced | Kind::Passive => unreachable!("forced and passive permits have no claim"),
            };
            let ends_deadlock = is_deadlocked && waiter.parent().is_some();
            if is_granted || ends_deadlock {
                return Some(position);
            }
        }
        None
    }

    /// Returns true if an ordinary claim of `bytes` can run now. The queue's holders share `concurrent_bytes`, and a
    /// larger claim must be the only one of them.
    fn admits_ordinary(&self, bytes: usize, concurrent_bytes: usize, max_bytes: usize) -> bool {
        let held = self.held_bytes(|it| !it.is_working());
        let has_turn = held.saturating_add(bytes) <= concurrent_bytes || self.is_queue_idle();
        has_turn && self.fits(bytes, max_bytes)
    }

    /// Returns true if a claim for `bytes` of working memory can run now. The holders of working memory share
    /// `concurrent_bytes` of their own, and a larger claim must be the only one of them.
    ///
    /// While the queue has no holder, the claim must also leave memory for the next ordinary claim. Otherwise a stream
    /// of requests could keep the largest batches from ever fitting.
    fn admits_working(&self, bytes: usize, concurrent_bytes: usize, max_bytes: usize) -> bool {
        let held = self.held_bytes(|it| matches!(it.kind, Kind::Working(_)));
        let has_turn = held.saturating_add(bytes) <= concurrent_bytes || held == 0;
        let next_ordinary = self.waiters.values().find(|it| it.kind == Kind::Ordinary).map_or(0, |it| it.bytes);
        if next_ordinary > 0 && self.is_queue_idle() {
            return has_turn && self.used.saturating_add(bytes).saturating_add(next_ordinary) <= max_bytes;
        }
        has_turn && self.fits(bytes, max_bytes)
    }
}

impl Allowance {
    /// Creates the allowance of a node with `node_bytes` of memory.
    pub fn new(node_bytes: u64) -> Allowance {
        let node_bytes = node_bytes.max(MIN_MEMORY_PER_NODE) as usize;
        let capacity = node_bytes - PROCESS_OVERHEAD_BYTES;
        Allowance(Arc::new(Shared {
            capacity,
            // On a small node, the frames must leave memory for their extensions.
            concurrent_bytes: (node_bytes / CONCURRENT_DIVISOR).min(capacity / 2),
            max_uncrowded_bytes: (node_bytes / 2).saturating_sub(PROCESS_OVERHEAD_BYTES).max(node_bytes / 8),
            promised: AtomicUsize::new(0),
            used: AtomicUsize::new(0),
            pinned: AtomicUsize::new(0),
            announced_pinned: AtomicUsize::new(0),
            state: Mutex::default(),
        }))
    }

    /// Returns the most bytes that one use can have beside the node's long-lived state. Reject work that needs more.
    #[inline]
    pub fn max_bytes(&self) -> usize {
        let pinned = self.0.pinned.load(Ordering::Relaxed).saturating_sub(PINNED_IN_OVERHEAD_BYTES);
        self.0.capacity.saturating_sub(pinned).max(self.0.concurrent_bytes)
    }

    /// Returns the bytes that one use can have, however much long-lived state the node has. The result is constant.
    #[inline]
    pub fn guaranteed_bytes(&self) -> usize {
        self.0.concurrent_bytes
    }

    /// Returns the bytes by which long-lived state can grow beside the granted and the waiting uses, or `None` if it is
    /// already too large for them.
    #[inline]
    pub(super) fn left_for_state(&self) -> Option<usize> {
        let promised = self.0.promised.load(Ordering::Relaxed);
        if promised <= self.0.concurrent_bytes {
            return Some(usize::MAX);
        }
        let max_pinned = self.0.capacity.saturating_sub(promised) + PINNED_IN_OVERHEAD_BYTES;
        max_pinned.checked_sub(self.0.pinned.load(Ordering::Relaxed))
    }

    /// Records that some long-lived state has changed its size from `old` to `new` bytes.
    pub(super) fn resize_pinned(&self, old: usize, new: usize) {
        let change = new.wrapping_sub(old);
        let pinned = self.0.pinned.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        if pinned.abs_diff(self.0.announced_pinned.load(Ordering::Relaxed)) >= PINNED_STEP_BYTES {
            self.0.announced_pinned.store(pinned, Ordering::Relaxed);
            self.wake_caches();
        }
    }

    /// Returns true if the node is *crowded*: long-lived state has more than an eighth of its memory, and more than half
    /// together with the program. Requests and responses then get less, and the shards' buffer pools keep nothing.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.pinned_bytes() > self.0.max_uncrowded_bytes
    }

    /// Makes every cache compare its size with its limit.
    pub(super) fn wake_caches(&self) {
        self.update(State::wake_caches);
    }

    /// Returns the bytes of long-lived state on all cores.
    #[inline]
    pub(super) fn pinned_bytes(&self) -> usize {
        self.0.pinned.load(Ordering::Relaxed)
    }

    /// Returns the most bytes that work on `data` can have, in addition to the permit that covers `data`, if any. The
    /// work must also fit beside the other buffers that were granted together with that one.
    #[inline]
    pub fn max_for(&self, data: &[u8]) -> usize {
        let concurrent_bytes = self.0.concurrent_bytes;
        let held = self.inspect(|state| state.holder_of(data)).map_or(0, |(_, bytes)| bytes.max(concurrent_bytes));
        self.max_bytes().saturating_sub(held)
    }

    /// Returns the bytes that are granted now.
    #[inline]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// Returns true if a claim is waiting for the current holders, or if they leave new clients almost no memory.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.used() > 0 && (self.blocks_new_clients() || self.inspect(|state| !state.waiters.is_empty()))
    }

    /// Returns true if the granted and the waiting uses leave almost no memory for the state of new clients.
    #[inline]
    pub fn blocks_new_clients(&self) -> bool {
        self.left_for_state().is_none_or(|left| left < self.0.capacity / MIN_LEFT_DIVISOR)
    }

    /// Returns true if `data` lies in a buffer to which a permit is attached.
    #[inline]
    pub fn covers(&self, data: &[u8]) -> bool {
        self.used() > 0 && self.inspect(|state| state.holder_of(data).is_some())
    }

    /// Joins the queue for `bytes`. The caller must hold no permit. More than [`Allowance::max_bytes`] is granted too,
    /// and then exceeds the node's memory.
    #[inline]
    pub fn acquire(&self, bytes: usize) -> Claim {
        self.claim(bytes, None, |_| Kind::Ordinary)
    }

    /// Like [`Allowance::acquire`], for work on `data`. The caller may hold a permit that is attached to `data`.
    #[inline]
    pub fn acquire_for(&self, data: &[u8], bytes: usize) -> Claim {
        self.claim(bytes, None, |state| state.holder_of(data).map_or(Kind::Ordinary, |(id, _)| Kind::Extension(id)))
    }

    /// Claims `bytes` of working memory for the request in `frame`. Such claims take turns only among themselves, and
    /// are granted whenever they fit beside the other uses.
    #[inline]
    pub fn acquire_working(&self, frame: &[u8], bytes: usize) -> Claim {
        self.claim(bytes, None, |state| Kind::Working(state.holder_of(frame).map(|(id, _)| id)))
    }

    /// Like [`Allowance::acquire`], but takes the queue position of an earlier claim that was cancelled.
    #[inline]
    pub fn acquire_again(&self, ticket: Option<Ticket>, bytes: usize) -> Claim {
        self.claim(bytes, ticket, |_| Kind::Ordinary)
    }

    /// Claims `bytes` ahead of the queue, to receive a batch from a partition's leader. The caller must limit the wait,
    /// and then close the connection, because the holders on two nodes can wait for each other.
    #[inline]
    pub fn acquire_to_receive(&self, bytes: usize) -> Claim {
        self.claim(bytes, None, |_| Kind::Receive)
    }

    /// Claims `bytes` ahead of the queue, to send a batch to a follower. Claims to receive a batch go first.
    #[inline]
    pub fn acquire_to_send(&self, bytes: usize) -> Claim {
        self.claim(bytes, None, |_| Kind::Send)
    }

    /// Takes `bytes` for data whose user may wait for anything, even for another permit. Returns `None` if they do not
    /// fit now. Such permits share a quarter of the node's memory, and a larger one is the only one.
    pub fn try_acquire_passive(&self, bytes: usize) -> Option<Permit> {
        let id = self.update(|state| {
            let passive = state.held_bytes(|it| it.kind == Kind::Passive);
            let has_turn = passive == 0 || passive + bytes <= self.0.concurrent_bytes;
            let fits = state.used + bytes <= self.max_bytes() || state.holders.is_empty();
            (has_turn && fits).then(|| {
                let id = state.next_id();
                state.hold(id, Kind::Passive, bytes, None, false);
                id
            })
        })?;
        Some(Permit { allowance: self.clone(), id })
    }

    /// Counts `bytes` without waiting. Use this for memory for which the caller already holds another permit.
    pub(crate) fn force(&self, bytes: usize) -> Permit {
        let id = self.update(|state| {
            let id = state.next_id();
            state.hold(id, Kind::Forced, bytes, None, false);
            id
        });
        Permit { allowance: self.clone(), id }
    }

    /// Registers a cache that shrinks when permits are granted.
    #[inline]
    pub fn watch(&self) -> CacheWatch {
        let id = self.update(|state| {
            let id = state.next_id();
            state.caches.insert(id, Cache::default());
            id
        });
        CacheWatch { allowance: self.clone(), id }
    }

    fn claim(&self, bytes: usize, ticket: Option<Ticket>, kind: impl FnOnce(&State) -> Kind) -> Claim {
        let position = self.update(|state| {
            let kind = kind(state);
            let id = state.next_id();
            let ticket = ticket.unwrap_or(Ticket(id));
            let position = QueuePosition { is_ordinary: kind == Kind::Ordinary, ticket, id };
            state.waiters.insert(position, Waiter { kind, bytes, waker: None });
            position
        });
        Claim { allowance: self.clone(), position, is_complete: false }
    }

    /// Calls `action`, which must change nothing that a waiter depends on.
    fn inspect<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        action(&mut self.0.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Calls `change`, grants the claims that fit afterwards, and wakes the tasks that can proceed.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let concurrent_bytes = self.0.concurrent_bytes;
        let (result, woken) = self.inspect(|state| {
            let result = change(state);
            while let Some(position) = state.next_to_grant(concurrent_bytes, self.max_bytes()) {
                let waiter = state.waiters.remove(&position).expect("the waiter was just found");
                state.hold(
                    position.id,
                    waiter.kind,
                    waiter.bytes,
                    waiter.waker,
                    state.used + waiter.bytes > concurrent_bytes,
                );
            }
            let confirmed = state.confirmed_grant();
            let ready = state.holders.values_mut().filter(|holder| holder.awaited_grant <= confirmed);
            state.woken.extend(ready.filter_map(|holder| holder.waker.take()));
            Gauge::ChargedBytes.resize(self.0.used.swap(state.used, Ordering::Relaxed), state.used);
            self.0.promised.store(state.promised(concurrent_bytes), Ordering::Relaxed);
            (result, std::mem::take(&mut state.woken))
        });
        woken.into_iter().for_each(Waker::wake);
        result
    }
}

/// A place in the allowance's queue, and a future that yields the [`Permit`]. Dropping it cancels the claim.
#[must_use = "a claim holds up later claims until it is awaited or dropped"]
pub struct Claim {
    allowance: Allowance,
    position: QueuePosition,
    is_complete: bool,
}

impl Claim {
    /// Returns the claim's place in the order in which permits are granted.
    #[inline]
    pub fn ticket(&self) -> Ticket {
        self.position.ticket
    }

    /// Returns true if the claim waits only for the caches to shrink, which takes a limited time.
    #[inline]
    pub fn is_granted(&self) -> bool {
        self.allowance.inspect(|state| state.holders.contains_key(&self.position.id))
    }
}

impl Future for Claim {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Permit> {
        assert!(!self.is_complete, "a claim must not be polled after it has yielded its permit");
        let position = self.position;
        let is_ready = self.allowance.inspect(|state| {
            let confirmed = state.confirmed_grant();
            let waker = match state.holders.get_mut(&position.id) {
                Some(holder) if holder.awaited_grant <= confirmed => return true,
                Some(holder) => &mut holder.waker,
                None => &mut state.waiters.get_mut(&position).expect("a claim waits until it is granted").waker,
            };
            *waker = Some(cx.waker().clone());
            false
        });
        self.is_complete = is_ready;
        if is_ready {
            Poll::Ready(Permit { allowance: self.allowance.clone(), id: position.id })
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Claim {
    #[inline]
    fn drop(&mut self) {
        if !self.is_complete {
            self.allowance.update(|state| {
                state.waiters.remove(&self.position);
                state.release(self.position.id);
            });
        }
    }
}

/// Bytes of the allowance. They are released on drop, on any core.
pub struct Permit {
    allowance: Allowance,
    id: u64,
}

/// A buffer that is freed before its permit is released.
struct CoveredBytes {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for CoveredBytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Permit {
    /// Returns `bytes` in a form that holds this permit until its last clone or slice is dropped.
    #[inline]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        let start = bytes.as_ptr().addr();
        self.cover(start..start + bytes.len());
        Bytes::from_owner(CoveredBytes { bytes, _permit: self })
    }

    /// Attaches this permit to the buffer at the addresses `buffer`, whose owner must also own the permit.
    pub(crate) fn cover(&self, buffer: Range<usize>) {
        self.allowance.inspect(|state| self.holder(state).buffer = buffer);
    }

    /// Releases all but `bytes`. Does nothing if the permit is smaller.
    #[inline]
    pub fn shrink_to(&mut self, bytes: usize) {
        self.allowance.update(|state| {
            let holder = self.holder(state);
            let freed = holder.bytes.saturating_sub(bytes);
            holder.bytes -= freed;
            state.used -= freed;
        });
    }

    fn holder<'a>(&self, state: &'a mut State) -> &'a mut Holder {
        state.holders.get_mut(&self.id).expect("a permit is listed until it is dropped")
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        self.allowance.update(|state| state.release(self.id));
    }
}

/// A shard's promise to shrink its caches after each grant. A grant that raises the total above a quarter of the node's
/// memory takes effect only when every shard has confirmed it.
pub struct CacheWatch {
    allowance: Allowance,
    id: u64,
}

impl CacheWatch {
    /// Returns the number of the latest grant.
    #[inline]
    pub fn latest_grant(&self) -> u64 {
        self.allowance.inspect(|state| state.grants)
    }

    /// Waits for a grant after the one with the number `seen`.
    pub async fn grant_after(&self, seen: u64) {
        poll_fn(|cx| {
            self.allowance.inspect(|state| {
                if state.grants > seen {
                    return Poll::Ready(());
                }
                self.cache(state).waker = Some(cx.waker().clone());
                Poll::Pending
            })
        })
        .await;
    }

    /// Reports that the caches have shrunk for all grants up to the number `grant`.
    #[inline]
    pub fn confirm(&self, grant: u64) {
        self.allowance.update(|state| self.cache(state).confirmed_grant = grant);
    }

    fn cache<'a>(&self, state: &'a mut State) -> &'a mut Cache {
        state.caches.get_mut(&self.id).expect("a cache is listed until its watch is dropped")
    }
}

impl Drop for CacheWatch {
    #[inline]
    fn drop(&mut self) {
        self.allowance.update(|state| drop(state.caches.remove(&self.id)));
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;
    use crate::memory::{Class, MemoryBudget};

    const MIB: usize = 1 << 20;

    fn allowance() -> Allowance {
        Allowance::new(256 << 20)
    }

    fn poll(claim: &mut Claim) -> Option<Permit> {
        block_on(poll_once(claim))
    }

    fn frame(allowance: &Allowance, bytes: usize) -> Bytes {
        poll(&mut allowance.acquire(bytes)).expect("the frame fits").attach(vec![0; 8].into())
    }

    #[test]
    fn claims_are_granted_in_order_and_a_large_one_runs_alone() {
        let allowance = allowance();
        let first = [frame(&allowance, 30 * MIB), frame(&allowance, 30 * MIB)];
        let [mut large, mut small] = [200 * MIB, MIB].map(|bytes| allowance.acquire(bytes));
        assert!(poll(&mut large).is_none() && poll(&mut small).is_none() && allowance.has_waiters());
        let slice = first[0].slice(1..2);
        drop(first);
        assert!(poll(&mut large).is_none(), "a slice keeps the permit of its buffer");
        drop(slice);
        let large = poll(&mut large).expect("no other holder is left");
        assert!(poll(&mut small).is_none());
        drop(large);
        assert!(poll(&mut small).is_some());
        assert_eq!(allowance.used(), 0);
    }

    #[test]
    fn working_memory_neither_waits_for_the_queue_nor_blocks_it() {
        let allowance = allowance();
        let upload = frame(&allowance, 90 * MIB);
        let mut batch = allowance.acquire(100 * MIB);
        let _working = poll(&mut allowance.acquire_working(&[], 5 * MIB)).expect("it fits beside the upload");
        drop(upload);
        assert!(poll(&mut batch).is_some(), "the request may be waiting for this batch");
    }

    #[test]
    fn working_memory_gives_way_to_a_batch_that_needs_all_memory() {
        let allowance = allowance();
        let first = poll(&mut allowance.acquire_working(&[], 5 * MIB)).expect("the allowance is unused");
        let mut batch = allowance.acquire(allowance.max_bytes());
        let mut second = allowance.acquire_working(&[], 5 * MIB);
        assert!(poll(&mut batch).is_none() && poll(&mut second).is_none());
        drop(first);
        let batch = poll(&mut batch).expect("the batch is next");
        assert!(poll(&mut second).is_none());
        drop(batch);
        assert!(poll(&mut second).is_some());
    }

    #[test]
    fn long_lived_state_lowers_the_largest_use() {
        let budget = MemoryBudget::new(256 << 20);
        let when_empty = budget.allowance().max_bytes();
        let groups = budget.try_reserve(Class::Groups, 58 * MIB);
        let _cache = budget.try_reserve(Class::TailCache, 20 * MIB);
        assert_eq!(budget.allowance().max_bytes(), when_empty - 50 * MIB);
        drop(groups);
        assert_eq!(budget.allowance().max_bytes(), when_empty);
    }

    #[test]
    fn long_lived_state_does_not_grow_into_a_granted_or_waiting_use() {
        let budget = MemoryBudget::new(256 << 20);
        let allowance = budget.allowance();
        let when_idle = budget.available(Class::Groups);
        let first = frame(&allowance, 60 * MIB);
        assert_eq!(budget.available(Class::Groups), when_idle);
        let mut claim = allowance.acquire(allowance.max_bytes() - 10 * MIB);
        assert_eq!(budget.available(Class::Groups), 10 * MIB + PINNED_IN_OVERHEAD_BYTES);
        drop(first);
        let permit = poll(&mut claim).expect("no other holder is left");
        assert!(!allowance.has_waiters());
        let _groups = budget.try_reserve(Class::Groups, budget.available(Class::Groups));
        assert_eq!(budget.available(Class::Transactions), 0);
        assert!(allowance.has_waiters(), "a slow client must lose its turn");
        let _connection = budget.try_reserve(Class::Connections, 1);
        assert!(!budget.admits_state());
        drop(permit);
        assert!(budget.admits_state() && budget.available(Class::Transactions) > 0);
    }

    #[test]
    fn extensions_overtake_the_queue_and_do_not_deadlock() {
        let allowance = allowance();
        let frames = [frame(&allowance, 30 * MIB), frame(&allowance, 30 * MIB)];
        let mut later = allowance.acquire(100 * MIB);
        let mut first = allowance.acquire_for(&frames[0][1..], allowance.max_for(&frames[0]));
        let mut second = allowance.acquire_for(&frames[1], allowance.max_for(&frames[1]));
        let first = poll(&mut first).expect("the extension fits beside both frames");
        assert!(poll(&mut second).is_none() && allowance.used() <= allowance.max_bytes());
        drop(first);
        let [finished, _waiting] = frames;
        drop(finished);
        assert!(poll(&mut second).is_some() && poll(&mut later).is_none());
    }

    #[test]
    fn a_repeated_claim_keeps_its_place_and_replication_overtakes() {
        let allowance = allowance();
        let held = frame(&allowance, 100 * MIB);
        let ticket = allowance.acquire(100 * MIB).ticket();
        let mut later = allowance.acquire(100 * MIB);
        let mut again = allowance.acquire_again(Some(ticket), 100 * MIB);
        assert!(poll(&mut allowance.acquire_to_receive(100 * MIB)).is_some());
        assert!(poll(&mut allowance.acquire_to_send(100 * MIB)).is_some());
        assert!(poll(&mut allowance.acquire_to_receive(200 * MIB)).is_none());
        drop(held);
        assert!(poll(&mut later).is_none() && poll(&mut again).is_some());
    }

    #[test]
    fn receiving_a_batch_goes_before_sending_one() {
        let allowance = allowance();
        let sent = frame(&allowance, 100 * MIB);
        let mut receive = allowance.acquire_to_receive(200 * MIB);
        let mut send = allowance.acquire_to_send(100 * MIB);
        assert!(poll(&mut receive).is_none() && poll(&mut send).is_none());
        drop(sent);
        drop(poll(&mut receive).expect("nothing else is held"));
        assert!(poll(&mut send).is_some());
    }

    #[test]
    fn passive_permits_are_limited_and_block_no_claim() {
        let allowance = allowance();
        let _held = allowance.try_acquire_passive(40 * MIB).expect("the allowance is unused");
        assert!(allowance.try_acquire_passive(40 * MIB).is_none());
        let batch = frame(&allowance, allowance.max_bytes());
        assert!(allowance.try_acquire_passive(MIB).is_none());
        drop(batch);
        assert!(allowance.try_acquire_passive(MIB).is_some());
    }

    #[test]
    fn changes_of_long_lived_state_wake_the_caches() {
        let budget = MemoryBudget::new(256 << 20);
        let watch = budget.allowance().watch();
        let mut connections = budget.empty_reservation(Class::Connections);
        let mut is_woken_by = |bytes| {
            let seen = watch.latest_grant();
            connections.force_resize(bytes);
            block_on(poll_once(watch.grant_after(seen))).is_some()
        };
        assert_eq!([MIB / 2, MIB, MIB + 1, MIB - 1, 0].map(&mut is_woken_by), [false, true, false, false, true]);
    }

    #[test]
    fn a_large_grant_waits_for_every_cache() {
        let allowance = allowance();
        let [confirming, stopping] = [allowance.watch(), allowance.watch()];
        assert!(poll(&mut allowance.acquire(MIB)).is_some());
        let mut large = allowance.acquire(100 * MIB);
        confirming.confirm(confirming.latest_grant());
        assert!(large.is_granted() && poll(&mut large).is_none());
        drop(stopping);
        assert!(poll(&mut large).is_some());
    }
}
