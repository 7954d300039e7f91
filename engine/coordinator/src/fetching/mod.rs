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
//! Sessions are only an optimization: a client that loses one sends a full request. This module does not read partition
//! state; it remembers the offsets last sent to each client. `crate::node::fetch_sessions` finds the core that holds
//! a session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::io::Instant;
use crate::limits::FETCH_SESSION_PARTITION_BYTES;
use crate::memory::{Class, MemoryBudget, Reservation};
use crate::protocol::{ErrorCode, Uuid};
use crate::stats::CoreStats;
use crate::stats::limits::Limit;

/// The session id that means "no session". It tells the client to keep sending full requests.
pub const NO_SESSION: i32 = 0;
/// The session epoch with which a Fetch request asks for a new fetch session.
pub(crate) const FIRST_EPOCH: i32 = 0;
/// The session epoch with which a Fetch request closes its fetch session or asks not to use one.
pub const LAST_EPOCH: i32 = -1;

/// Identifies a topic by name (up to Fetch v12) or by id (from v13). A session never mixes the two.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicKey {
    /// The topic name.
    Name(Arc<str>),
    /// The topic id.
    Id(Uuid),
}

/// A partition as identified in a Fetch request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionKey {
    /// The topic's name or id.
    pub topic: TopicKey,
    /// The partition's index.
    pub partition: i32,
}

impl PartitionKey {
    /// Returns the estimated bytes of memory that this partition takes in a fetch session.
    ///
    /// The estimate includes the whole topic name. A topic's partitions share one copy of the name, but a single
    /// partition is enough to keep it allocated.
    fn bytes(&self) -> usize {
        let name = match &self.topic {
            TopicKey::Name(name) => name.len(),
            TopicKey::Id(_) => 0,
        };
        FETCH_SESSION_PARTITION_BYTES + name
    }
}

/// A client's fetch parameters for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchParams {
    /// The offset to fetch from.
    pub offset: i64,
    /// Maximum bytes to return for this partition.
    pub max_bytes: i32,
    /// The current leader epoch known to the client, or −1.
    pub current_leader_epoch: i32,
    /// The leader epoch of the last record that the client fetched, or −1.
    pub last_fetched_epoch: i32,
}

/// The part of a Fetch request that concerns sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchSessionRequest {
    /// The session id, or `NO_SESSION`.
    pub session_id: i32,
    /// The session epoch of the request.
    pub epoch: i32,
    /// Whether topics are named by id (v13 and later).
    pub by_id: bool,
    /// The partitions listed in the Fetch request. A full request lists all partitions to fetch; an incremental one
    /// lists only those that were added or changed.
    pub requested: Vec<(PartitionKey, FetchParams)>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<PartitionKey>,
}

impl FetchSessionRequest {
    /// Returns true if the request lists all its partitions. Such a request closes the session that it names.
    pub fn is_full(&self) -> bool {
        self.epoch == FIRST_EPOCH || self.epoch == LAST_EPOCH
    }
}

/// A Fetch request in progress, with the full list of partitions to read. For an incremental request, that list comes
/// from its fetch session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    /// All partitions to read, in the order in which they fill the response.
    pub requested: Vec<(PartitionKey, FetchParams)>,
    kind: Kind,
}

impl Fetch {
    /// Returns the id of the session that an incremental request uses, or `NO_SESSION` for a full request.
    pub fn session_id(&self) -> i32 {
        match self.kind {
            Kind::Incremental { session_id } => session_id,
            Kind::Sessionless | Kind::Full { .. } => NO_SESSION,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Sessionless,
    Full { by_id: bool },
    Incremental { session_id: i32 },
}

/// A summary of one partition's fetch result, used to decide whether an incremental response includes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchResultSummary {
    /// The partition's error.
    pub error: ErrorCode,
    /// The partition's high watermark.
    pub high_watermark: i64,
    /// The partition's log start offset.
    pub log_start_offset: i64,
    /// The size of the records returned for the partition, in bytes.
    pub bytes: usize,
    /// Whether an incremental Fetch response must include the partition even if it has no new records or offsets. True
    /// when there is a diverging epoch or a preferred read replica to report.
    pub must_include: bool,
}

/// The session id and the set of partitions to put in a Fetch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchSessionResponse {
    /// The session id for the client's next request, or `NO_SESSION`.
    pub session_id: i32,
    /// For each entry of [`Fetch::requested`], whether the response includes that partition.
    pub included: Vec<bool>,
}

/// An operation on a session that another core's `FetchSessions` holds. Each variant calls the method of its name.
#[derive(Debug)]
pub enum SessionCall {
    /// Asks for the memory of the session with this id.
    BytesOf(i32),
    /// Applies the request of this principal.
    Begin(String, FetchSessionRequest),
    /// Completes an incremental request of this principal with its results.
    Finish(String, Fetch, Vec<FetchResultSummary>),
}

/// The result of the [`SessionCall`] of the same name.
#[derive(Debug)]
pub enum SessionReply {
    /// The session's memory in bytes.
    BytesOf(usize),
    /// The partitions to read, or the error of the response.
    Begin(Result<Fetch, ErrorCode>),
    /// The partitions to include in the response.
    Finish(FetchSessionResponse),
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
    /// The session's partitions, keyed by their position in the order in which a fetch reads them.
    by_position: BTreeMap<u64, (PartitionKey, CachedPartition)>,
    positions: BTreeMap<PartitionKey, u64>,
    next_position: u64,
}

#[derive(Clone, Copy)]
struct CachedPartition {
    requested: FetchParams,
    sent_high_watermark: i64,
    sent_log_start_offset: i64,
}

impl FetchSessions {
    /// Creates a cache of up to `slots` fetch sessions (`max.incremental.fetch.session.cache.slots`). The sessions must
    /// also fit in `memory`, the core's memory budget. `eviction` is how long a session is protected from eviction.
    pub fn new(slots: usize, eviction: Duration, memory: MemoryBudget, stats: Arc<CoreStats>) -> FetchSessions {
        FetchSessions { slots, memory, eviction, sessions: BTreeMap::new(), stats }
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
            SessionCall::Begin(principal, request) => SessionReply::Begin(self.begin(now, &principal, request)),
            SessionCall::Finish(principal, fetch, results) => {
                let new_id = || unreachable!("a full request opens its session on the core of its connection");
                SessionReply::Finish(self.finish(now, &principal, &fetch, &results, new_id))
            }
        }
    }

    /// Applies a Fetch request to its session and returns the partitions to read.
    ///
    /// # Errors
    /// Returns the top-level error of the response: FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH or
    /// FETCH_SESSION_TOPIC_ID_ERROR.
    pub fn begin(&mut self, now: Instant, principal: &str, request: FetchSessionRequest) -> Result<Fetch, ErrorCode> {
        let id = request.session_id;
        let own = self.sessions.get_mut(&id).filter(|session| *session.principal == *principal);
        if request.is_full() {
            if own.is_some() {
                self.sessions.remove(&id);
            }
            let full = request.epoch == FIRST_EPOCH;
            let kind = if full { Kind::Full { by_id: request.by_id } } else { Kind::Sessionless };
            return Ok(Fetch { requested: request.requested, kind });
        }
        let session = own.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.next_epoch != request.epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if session.by_id != request.by_id {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        let changes = !request.requested.is_empty() || !request.forgotten.is_empty();
        session.apply_request(request.requested, &request.forgotten);
        if changes && !session.try_resize_reservation(&self.memory) {
            // Drop the session. The client falls back to full requests.
            self.stats.limits[Limit::FetchSessionBytes].count_reached(1);
            self.sessions.remove(&id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        session.next_epoch = next_epoch(session.next_epoch);
        session.last_used = now;
        if session.by_position.is_empty() {
            self.sessions.remove(&id);
            return Ok(Fetch { requested: Vec::new(), kind: Kind::Sessionless });
        }
        let requested = session.by_position.values().map(|(key, cached)| (key.clone(), cached.requested)).collect();
        Ok(Fetch { requested, kind: Kind::Incremental { session_id: id } })
    }

    /// Creates or updates the fetch session after the partitions have been read, and decides which of them the response
    /// includes. `results` has one entry per partition of `fetch`. `random` generates session ids.
    ///
    /// # Panics
    /// If `results` does not have one entry per partition.
    pub fn finish(
        &mut self,
        now: Instant,
        principal: &str,
        fetch: &Fetch,
        results: &[FetchResultSummary],
        random: impl FnMut() -> u64,
    ) -> FetchSessionResponse {
        assert_eq!(fetch.requested.len(), results.len(), "a fetch has one result per partition");
        match fetch.kind {
            Kind::Sessionless => FetchSessionResponse { session_id: NO_SESSION, included: vec![true; results.len()] },
            Kind::Full { by_id } => {
                let session_id = self.open(now, principal, by_id, fetch, results, random);
                FetchSessionResponse { session_id, included: vec![true; results.len()] }
            }
            Kind::Incremental { session_id } => {
                let update = |session: &mut Session| session.select_changed(&fetch.requested, results);
                // The session may have been evicted while the fetch waited. The response then includes all partitions,
                // and the client's next request fails with FETCH_SESSION_ID_NOT_FOUND.
                let included = self.sessions.get_mut(&session_id).map(update);
                FetchSessionResponse { session_id, included: included.unwrap_or_else(|| vec![true; results.len()]) }
            }
        }
    }

    fn open(
        &mut self,
        now: Instant,
        principal: &str,
        by_id: bool,
        fetch: &Fetch,
        results: &[FetchResultSummary],
        random: impl FnMut() -> u64,
    ) -> i32 {
        if fetch.requested.is_empty() || !self.ensure_slot(now, fetch.requested.len()) {
            return NO_SESSION;
        }
        let bytes = fetch.requested.iter().map(|(key, _)| key.bytes()).sum();
        let Some(reservation) = self.reserve(now, bytes) else {
            self.stats.limits[Limit::FetchSessionBytes].count_reached(1);
            return NO_SESSION;
        };
        let mut session = Session::new(now, principal.into(), by_id, reservation);
        for ((key, requested), results) in fetch.requested.iter().zip(results) {
            session.add(key.clone(), CachedPartition::from_result(*requested, results));
        }
        let id = self.free_id(random);
        self.sessions.insert(id, session);
        id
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
            old.min_by_key(|(id, session)| (session.by_position.len(), **id))
                .filter(|(_, session)| session.by_position.len() < size)
        };
        let Some(id) = idle.or_else(old).map(|(id, _)| *id) else { return false };
        self.sessions.remove(&id);
        true
    }
}

impl Session {
    fn new(now: Instant, principal: Box<str>, by_id: bool, reservation: Reservation) -> Session {
        let (by_position, positions) = (BTreeMap::new(), BTreeMap::new());
        Session {
            reservation,
            principal,
            by_id,
            next_epoch: next_epoch(FIRST_EPOCH),
            created: now,
            last_used: now,
            by_position,
            positions,
            next_position: 0,
        }
    }

    fn add(&mut self, key: PartitionKey, cached: CachedPartition) {
        if let Some(position) = self.positions.get(&key) {
            self.by_position.insert(*position, (key, cached));
            return;
        }
        self.positions.insert(key.clone(), self.next_position);
        self.by_position.insert(self.next_position, (key, cached));
        self.next_position += 1;
    }

    /// Adjusts the memory reserved for the session to fit its current partitions. Returns false if memory is exhausted.
    fn try_resize_reservation(&mut self, memory: &MemoryBudget) -> bool {
        let bytes: usize = self.positions.keys().map(PartitionKey::bytes).sum();
        let more = bytes.saturating_sub(self.reservation.bytes());
        if more > 0 {
            return memory.available(Class::FetchSessions) >= more && self.reservation.try_grow(more);
        }
        self.reservation.shrink_to(bytes);
        true
    }

    fn remove(&mut self, key: &PartitionKey) -> Option<CachedPartition> {
        let position = self.positions.remove(key)?;
        self.by_position.remove(&position).map(|(_, cached)| cached)
    }

    fn apply_request(&mut self, requested: Vec<(PartitionKey, FetchParams)>, forgotten: &[PartitionKey]) {
        for (key, requested) in requested {
            let known = self.positions.get(&key).and_then(|position| self.by_position.get_mut(position));
            match known {
                Some((_, cached)) => cached.requested = requested,
                None => {
                    self.add(key, CachedPartition { requested, sent_high_watermark: -1, sent_log_start_offset: -1 })
                }
            }
        }
        for key in forgotten {
            self.remove(key);
        }
    }

    /// Returns, for each partition, whether the incremental Fetch response must include it.
    ///
    /// Also moves partitions that returned records to the end of the session's read order, so that they cannot starve
    /// the others.
    fn select_changed(
        &mut self,
        requested: &[(PartitionKey, FetchParams)],
        results: &[FetchResultSummary],
    ) -> Vec<bool> {
        let mut included = Vec::with_capacity(results.len());
        for ((key, _), results) in requested.iter().zip(results) {
            let cached = self
                .positions
                .get(key)
                .and_then(|position| self.by_position.get_mut(position))
                .map(|(_, cached)| cached);
            included.push(cached.is_none_or(|cached| cached.update(results)));
            if results.bytes > 0
                && let Some(cached) = self.remove(key)
            {
                self.add(key.clone(), cached);
            }
        }
        included
    }
}

impl CachedPartition {
    fn from_result(requested: FetchParams, result: &FetchResultSummary) -> CachedPartition {
        let mut cached = CachedPartition { requested, sent_high_watermark: -1, sent_log_start_offset: -1 };
        cached.update(result);
        cached
    }

    /// Remembers the high watermark and log start offset being sent to the client. Returns true if the incremental
    /// response must include the partition.
    fn update(&mut self, result: &FetchResultSummary) -> bool {
        let moved =
            self.sent_high_watermark != result.high_watermark || self.sent_log_start_offset != result.log_start_offset;
        let failed = result.error != ErrorCode::None;
        self.sent_log_start_offset = result.log_start_offset;
        // After an error, include the partition once more when the error clears.
        self.sent_high_watermark = if failed { -1 } else { result.high_watermark };
        moved || failed || result.bytes > 0 || result.must_include
    }
}

fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}

#[cfg(test)]
mod tests;
