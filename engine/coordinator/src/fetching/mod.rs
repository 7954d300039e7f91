//! Incremental fetch sessions (KIP-227). A client lists its partitions once; later requests and responses carry only
//! changes.
//!
//! The session epoch advances with each request:
//!
//! ```text
//! none --epoch 0--> open(next 1) --epoch n--> open(next n + 1, wrapping from 2³¹ − 1 to 1)
//! open --epoch 0 or −1, last partition removed, or eviction--> none
//! ```
//!
//! Invariant: a session holds the same partitions as the client's view of it, in serving order. A partition that
//! returned records moves to the end, so that none starves under a byte limit.
//!
//! A session is a standing [`subscription`]: a fetch examines only the partitions that the request or a [`watch`] has
//! marked. The fetch holds the session's partitions from [`FetchSessions::begin`] until [`FetchSessions::finish`].
//!
//! Sessions are only an optimization: a client that loses one sends a full request. This module does not read partition
//! state. `crate::node::fetch_sessions` finds the core that holds a session.

mod partitions;
pub mod subscription;
pub mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::memory::{Class, MemoryBudget, Reservation};
use engine_runtime::stats::CoreStats;
use engine_runtime::stats::limits::Limit;
pub use partitions::{
    FetchEntry, FetchParams, FetchPartitions, FetchResultSummary, Observation, PartitionKey, PartitionOffsets,
    Placeholders, ReadMode, Requested, TopicKey,
};
use watch::Slot;
use wire::protocol::ErrorCode;

/// The session id that means "no session". It tells the client to keep sending full requests.
pub const NO_SESSION: i32 = 0;
/// The session epoch with which a Fetch request asks for a new fetch session.
pub(crate) const FIRST_EPOCH: i32 = 0;
/// The session epoch with which a Fetch request closes its fetch session or asks not to use one.
pub const LAST_EPOCH: i32 = -1;

/// The partitions that a Fetch request lists. An incremental request often has one, which needs no allocation.
pub type RequestedPartitions = smallvec::SmallVec<(PartitionKey, FetchParams), 1>;

/// The part of a Fetch request that concerns sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchSessionRequest {
    /// The session id, or `NO_SESSION`.
    pub session_id: i32,
    /// The session epoch of the request.
    pub epoch: i32,
    /// Whether topics are named by id (v13 and later).
    pub by_id: bool,
    /// The parameters that apply to all partitions.
    pub mode: ReadMode,
    /// The partitions listed in the Fetch request. A full request lists all partitions to fetch; an incremental one
    /// lists only those that were added or changed.
    pub requested: RequestedPartitions,
    /// The partitions to remove from the session.
    pub forgotten: Vec<PartitionKey>,
}

impl FetchSessionRequest {
    /// Returns true if the request lists all its partitions. Such a request closes the session that it names.
    pub fn is_full(&self) -> bool {
        self.epoch == FIRST_EPOCH || self.epoch == LAST_EPOCH
    }
}

/// A Fetch request in progress.
#[derive(Debug)]
pub struct Fetch {
    /// The partitions of the request or of its session. All partitions of a full request are marked.
    pub partitions: FetchPartitions,
    kind: Kind,
}

impl Fetch {
    /// Begins a full request. `previous` holds the partitions of an earlier full request on the same connection, if any.
    /// Those that have not changed since then need no read.
    pub fn full(request: FetchSessionRequest, mut previous: FetchPartitions) -> Fetch {
        assert!(request.is_full(), "an incremental request must begin in its session");
        // A request is charged by its own size, so it must not keep the memory of a much larger one.
        if previous.subscription.capacity() > 4 * (request.requested.len() + 4) {
            previous = FetchPartitions::default();
        }
        previous.set_mode(request.mode);
        previous.replace(request.requested);
        let kind = if request.epoch == FIRST_EPOCH { Kind::Full { by_id: request.by_id } } else { Kind::Sessionless };
        Fetch { partitions: previous, kind }
    }

    /// Returns the id of the session that an incremental request uses, or `NO_SESSION` for a full request.
    pub fn session_id(&self) -> i32 {
        match self.kind {
            Kind::Incremental { session_id, .. } => session_id,
            Kind::Sessionless | Kind::Full { .. } => NO_SESSION,
        }
    }

    /// Records the final result of a marked partition. Returns true if the response includes the partition. Must be
    /// called in the order of the response.
    pub fn record_result(&mut self, slot: Slot, result: &FetchResultSummary) -> bool {
        let is_news = self.partitions.record_result(slot, result);
        let is_incremental = matches!(self.kind, Kind::Incremental { .. });
        if is_incremental && result.bytes > 0 {
            self.partitions.subscription.move_to_end(slot);
        }
        is_news || !is_incremental
    }
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Sessionless,
    Full { by_id: bool },
    Incremental { session_id: i32, serial: u64 },
}

/// The outcome of [`FetchSessions::finish`].
#[derive(Debug)]
pub enum Finished {
    /// The client's next request continues the session with this id.
    InSession(i32),
    /// The client has no session. The partitions can serve its next full request.
    Sessionless(FetchPartitions),
}

/// An operation on a session that another core's `FetchSessions` holds. Each variant calls the method of its name.
#[derive(Debug)]
pub enum SessionCall {
    /// Asks for the memory of the session with this id.
    BytesOf(i32),
    /// Closes this principal's session with this id.
    Close(String, i32),
    /// Applies an incremental request of this principal.
    Begin(String, FetchSessionRequest),
    /// Completes an incremental request of this principal.
    Finish(String, Fetch),
}

/// The result of the [`SessionCall`] of the same name.
#[derive(Debug)]
pub enum SessionReply {
    /// The session's memory in bytes.
    BytesOf(usize),
    /// The session no longer exists.
    Closed,
    /// The partitions to read, or the error of the response.
    Begin(Result<Box<Fetch>, ErrorCode>),
    /// The session has its partitions again.
    Finished,
}

/// One core's cache of fetch sessions, limited in count and memory.
pub struct FetchSessions {
    slots: usize,
    memory: MemoryBudget,
    /// How long a fetch session is protected from eviction. When the cache is full, a new session may evict an existing
    /// one in either of these cases:
    /// - The existing session has been idle for longer than this.
    /// - The existing session is older than this and has fewer partitions than the new one.
    eviction: Duration,
    sessions: BTreeMap<i32, Session>,
    last_serial: u64,
    stats: Arc<CoreStats>,
}

struct Session {
    /// The memory reserved for the session's partitions.
    reservation: Reservation,
    /// The only principal that may use or close the session. Others could learn topic names from it.
    principal: Box<str>,
    by_id: bool,
    next_epoch: i32,
    created: Instant,
    last_used: Instant,
    /// Distinguishes the session from a later one with the same id.
    serial: u64,
    /// The number of partitions.
    size: usize,
    /// `None` while a fetch has the partitions.
    partitions: Option<FetchPartitions>,
}

impl FetchSessions {
    /// Creates a cache of up to `slots` fetch sessions (`max.incremental.fetch.session.cache.slots`). The sessions must
    /// also fit in `memory`, the core's memory budget. `eviction` is how long a session is protected from eviction.
    pub fn new(slots: usize, eviction: Duration, memory: MemoryBudget, stats: Arc<CoreStats>) -> FetchSessions {
        FetchSessions { slots, memory, eviction, sessions: BTreeMap::new(), last_serial: 0, stats }
    }

    /// Publishes the use of the cache. Idle sessions do not count, because any new session may replace them.
    pub fn sample_limits(&self, now: Instant) {
        let in_use = || self.sessions.values().filter(|session| now.since(session.last_used) <= self.eviction);
        let bytes = in_use().map(|session| session.reservation.bytes()).sum();
        self.stats.limits[Limit::FetchSessions].sample(in_use().count(), self.slots);
        self.stats.limits[Limit::FetchSessionBytes].sample(bytes, self.memory.limit(Class::FetchSessions));
    }

    /// How many sessions are open.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the bytes of memory reserved by fetch session `id`, or 0 if it does not exist.
    ///
    /// The value is also an upper bound on the bytes needed to list the session's partitions in a Fetch response, not
    /// counting records.
    pub fn bytes_of(&self, id: i32) -> usize {
        self.sessions.get(&id).map_or(0, |session| session.reservation.bytes())
    }

    /// Serves a call from another core.
    pub fn serve(&mut self, now: Instant, call: SessionCall) -> SessionReply {
        match call {
            SessionCall::BytesOf(id) => SessionReply::BytesOf(self.bytes_of(id)),
            SessionCall::Close(principal, id) => {
                self.close(&principal, id);
                SessionReply::Closed
            }
            SessionCall::Begin(principal, request) => {
                SessionReply::Begin(self.begin(now, &principal, request).map(Box::new))
            }
            SessionCall::Finish(principal, fetch) => {
                let new_id = || unreachable!("a full request opens its session on the core of its connection");
                self.finish(now, &principal, fetch, new_id);
                SessionReply::Finished
            }
        }
    }

    /// Closes session `id`, if it belongs to `principal`.
    pub fn close(&mut self, principal: &str, id: i32) {
        if self.sessions.get(&id).is_some_and(|session| *session.principal == *principal) {
            self.sessions.remove(&id);
        }
    }

    /// Applies an incremental Fetch request to its session, and lends the session's partitions to the fetch.
    ///
    /// # Errors
    /// Returns the top-level error of the response: FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH or
    /// FETCH_SESSION_TOPIC_ID_ERROR.
    pub fn begin(&mut self, now: Instant, principal: &str, request: FetchSessionRequest) -> Result<Fetch, ErrorCode> {
        let id = request.session_id;
        let own = self.sessions.get_mut(&id).filter(|session| *session.principal == *principal);
        let session = own.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.next_epoch != request.epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if session.by_id != request.by_id {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        // The previous fetch is still waiting on another connection. The client falls back to a full request.
        let Some(mut partitions) = session.partitions.take() else {
            self.sessions.remove(&id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        };
        partitions.set_mode(request.mode);
        partitions.update(request.requested, &request.forgotten);
        if !session.try_resize_reservation(partitions.bytes(), &self.memory) {
            self.stats.limits[Limit::FetchSessionBytes].count_reached(1);
            self.sessions.remove(&id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        session.next_epoch = next_epoch(session.next_epoch);
        session.last_used = now;
        session.size = partitions.subscription.len();
        if session.size == 0 {
            self.sessions.remove(&id);
            return Ok(Fetch { partitions, kind: Kind::Sessionless });
        }
        Ok(Fetch { partitions, kind: Kind::Incremental { session_id: id, serial: session.serial } })
    }

    /// Returns the partitions of `fetch` to its session, or opens a session for them. `random` generates session ids.
    pub fn finish(&mut self, now: Instant, principal: &str, fetch: Fetch, random: impl FnMut() -> u64) -> Finished {
        let Fetch { mut partitions, kind } = fetch;
        partitions.unmark_finished();
        match kind {
            Kind::Sessionless => Finished::Sessionless(partitions),
            Kind::Full { by_id } => self.open(now, principal, by_id, partitions, random),
            Kind::Incremental { session_id, serial } => {
                // The session may have been evicted while the fetch waited. The client's next request then fails with
                // FETCH_SESSION_ID_NOT_FOUND.
                if let Some(session) = self.sessions.get_mut(&session_id).filter(|session| session.serial == serial) {
                    session.partitions = Some(partitions);
                }
                Finished::InSession(session_id)
            }
        }
    }

    fn open(
        &mut self,
        now: Instant,
        principal: &str,
        by_id: bool,
        mut partitions: FetchPartitions,
        random: impl FnMut() -> u64,
    ) -> Finished {
        partitions.merge_duplicates();
        let size = partitions.subscription.len();
        if size == 0 || !self.ensure_slot(now, size) {
            return Finished::Sessionless(partitions);
        }
        let Some(reservation) = self.reserve(now, partitions.bytes()) else {
            self.stats.limits[Limit::FetchSessionBytes].count_reached(1);
            return Finished::Sessionless(partitions);
        };
        self.last_serial += 1;
        let session = Session {
            reservation,
            principal: principal.into(),
            by_id,
            next_epoch: next_epoch(FIRST_EPOCH),
            created: now,
            last_used: now,
            serial: self.last_serial,
            size,
            partitions: Some(partitions),
        };
        let id = self.free_id(random);
        self.sessions.insert(id, session);
        Finished::InSession(id)
    }

    /// Reserves memory for a new fetch session, evicting idle sessions if necessary. Returns `None` if there is still
    /// not enough.
    fn reserve(&mut self, now: Instant, bytes: usize) -> Option<Reservation> {
        if self.memory.available(Class::FetchSessions) < bytes {
            self.sessions.retain(|_, session| now.since(session.last_used) <= self.eviction);
        }
        if planted!(SessionsWithoutBound) {
            let mut reservation = self.memory.empty_reservation(Class::FetchSessions);
            reservation.force_resize(bytes);
            return Some(reservation);
        }
        let fits = self.memory.available(Class::FetchSessions) >= bytes;
        fits.then(|| self.memory.try_reserve(Class::FetchSessions, bytes)).flatten()
    }

    fn free_id(&self, mut random: impl FnMut() -> u64) -> i32 {
        loop {
            let id = (random() & 0x7fff_ffff) as i32;
            if id != NO_SESSION && !self.sessions.contains_key(&id) {
                return id;
            }
        }
    }

    /// Returns true if the cache can take a new fetch session of `size` partitions.
    ///
    /// A full cache first tries to evict one session, in this order of preference:
    /// - A session that has been idle for longer than the `eviction` period.
    /// - The smallest session older than that period, if it has fewer than `size` partitions.
    fn ensure_slot(&mut self, now: Instant, size: usize) -> bool {
        if self.sessions.len() < self.slots {
            return true;
        }
        let by_use = self.sessions.iter().min_by_key(|(id, session)| (session.last_used, **id));
        let idle = by_use.filter(|(_, session)| now.since(session.last_used) > self.eviction);
        // A cache without slots is disabled and not full.
        if idle.is_none() && self.slots > 0 {
            self.stats.limits[Limit::FetchSessions].count_reached(1);
        }
        let old = || {
            let old = self.sessions.iter().filter(|(_, session)| now.since(session.created) > self.eviction);
            old.min_by_key(|(id, session)| (session.size, **id)).filter(|(_, session)| session.size < size)
        };
        let Some(id) = idle.or_else(old).map(|(id, _)| *id) else { return false };
        self.sessions.remove(&id);
        true
    }
}

impl Session {
    /// Changes the memory reserved for the session to `bytes`. Returns false if memory is exhausted.
    fn try_resize_reservation(&mut self, bytes: usize, memory: &MemoryBudget) -> bool {
        let more = bytes.saturating_sub(self.reservation.bytes());
        if more > 0 {
            return memory.available(Class::FetchSessions) >= more && self.reservation.try_grow(more);
        }
        self.reservation.shrink_to(bytes);
        true
    }
}

fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}

#[cfg(test)]
mod tests;
