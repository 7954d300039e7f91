//! Share sessions (KIP-932), which track the share partitions that a member fetches over a connection.
//!
//! A member's first ShareFetch lists its partitions, and later ones list only changes. Each request must carry the next
//! session epoch, which detects lost and duplicate requests.
//!
//! Invariant: a session never outlives the connection that created it. Closing a session returns its partitions, so
//! that the caller can release the member's acquired records.
//!
//! This module does not access partition data, and knows connections only by id.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::limits::SHARE_SESSION_PARTITION_BYTES;
use crate::memory::heap::{entry_bytes, node_bytes};
use crate::memory::{Class, MemoryBudget, Reservation};
use crate::protocol::{ErrorCode, Uuid};
use crate::stats::CoreStats;
use crate::stats::limits::Limit;

/// The epoch of a request that opens a share session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of a request that closes a share session; compare `INITIAL_EPOCH`.
pub const FINAL_EPOCH: i32 = -1;

/// A topic id and partition index.
pub type Key = (Uuid, i32);

/// Identifies a share session by its group and member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionKey {
    /// The group id.
    pub group: String,
    /// The member id.
    pub member: String,
}

/// The session-related fields of a ShareFetch request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareSessionRequest {
    /// The group and member that own the session.
    pub key: SessionKey,
    /// The session epoch of the request.
    pub epoch: i32,
    /// The partitions to add to the session.
    pub requested: Vec<Key>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<Key>,
    /// Whether the request carries acknowledgements.
    pub acknowledges: bool,
    /// The id of the connection that the request arrived on.
    pub connection: u64,
}

/// The action to take for a ShareFetch request after checking its share session: fetch records or close the
/// session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShareFetchAction {
    /// This is the share session's last request. Process the record acknowledgements that it carries, then
    /// [close](ShareSessions::close) the session.
    Final,
    /// Fetch from these partitions, in this order.
    Fetch(Vec<Key>),
}

struct Session {
    /// The memory reserved for the session's partitions and ids.
    reservation: Reservation,
    /// The bytes of memory counted for the session without its partitions.
    id_bytes: usize,
    connection: u64,
    /// The sessions that this share group member had before it reconnected, each as a connection id and its partitions.
    /// When such an old connection closes, this is used to release the records acquired through it.
    previous: Vec<(u64, Vec<Key>)>,
    /// The epoch expected in the next request.
    epoch: i32,
    /// The session's partitions, keyed by their position in the order in which a fetch reads them.
    by_position: BTreeMap<u64, Key>,
    /// Maps each partition of the session to its position in the order in which partitions are read, and a flag. The
    /// flag is true if the next response must list the partition even if it has no records.
    positions: BTreeMap<Key, (u64, bool)>,
    next_position: u64,
}

impl Session {
    /// Adds or moves a partition to the end of the order in which fetches read the session's partitions.
    fn push(&mut self, key: Key, must_include: bool) {
        self.remove(key);
        self.by_position.insert(self.next_position, key);
        self.positions.insert(key, (self.next_position, must_include));
        self.next_position += 1;
    }

    /// Adjusts the memory reserved for the session to fit its current partitions. Returns false if memory is exhausted.
    fn try_resize_reservation(&mut self, memory: &MemoryBudget) -> bool {
        let previous: usize = self.previous.iter().map(|(_, partitions)| partitions.len()).sum();
        let bytes = self.id_bytes + (self.positions.len() + previous) * SHARE_SESSION_PARTITION_BYTES;
        let more = bytes.saturating_sub(self.reservation.bytes());
        if more > 0 {
            return memory.available(Class::ShareSessions) >= more && self.reservation.try_grow(more);
        }
        self.reservation.shrink_to(bytes);
        true
    }

    fn remove(&mut self, key: Key) {
        if let Some((position, _)) = self.positions.remove(&key) {
            self.by_position.remove(&position);
        }
    }

    fn partitions(&self) -> Vec<Key> {
        self.by_position.values().copied().collect()
    }
}

/// Memory of a session without its ids and partitions, in bytes: its entry in the cache, and the first node of its
/// maps.
const SESSION_BYTES: usize =
    entry_bytes::<SessionKey, Session>() + node_bytes::<u64, Key>() + node_bytes::<Key, (u64, bool)>();

/// Maximum number of a member's earlier connections that its share session remembers, in order to release their record
/// locks when they close.
const MAX_PREVIOUS_CONNECTIONS: usize = 4;

/// One core's cache of share sessions, limited in count and memory.
pub struct ShareSessions {
    slots: usize,
    memory: MemoryBudget,
    sessions: BTreeMap<SessionKey, Session>,
    stats: Arc<CoreStats>,
}

/// A summary of one partition's ShareFetch result, used to decide whether the response includes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareResultSummary {
    /// The topic id and partition index.
    pub key: Key,
    /// Whether the result contains records.
    pub has_records: bool,
    /// Whether the result is an error.
    pub is_error: bool,
}

impl ShareSessions {
    /// Creates a cache of up to `slots` sessions (`group.share.max.share.sessions`), also limited by the core's memory
    /// budget.
    pub fn new(slots: usize, memory: MemoryBudget, stats: Arc<CoreStats>) -> ShareSessions {
        ShareSessions { slots, memory, sessions: BTreeMap::new(), stats }
    }

    /// Publishes the use of the cache to the core's metrics.
    pub fn sample_limits(&self) {
        let (limits, class) = (&self.stats.limits, Class::ShareSessions);
        limits[Limit::ShareSessions].sample(self.sessions.len(), self.slots);
        limits[Limit::ShareSessionBytes].sample(self.memory.used(class), self.memory.limit(class));
    }

    /// Returns the bytes of memory reserved for a share session, or 0 if it does not exist.
    pub fn bytes_of(&self, key: &SessionKey) -> usize {
        self.sessions.get(key).map_or(0, |session| session.reservation.bytes())
    }

    /// Opens, continues or starts to close a session, depending on the epoch of a ShareFetch.
    ///
    /// # Errors
    /// SHARE_SESSION_NOT_FOUND, INVALID_SHARE_SESSION_EPOCH or SHARE_SESSION_LIMIT_REACHED. INVALID_REQUEST if the
    /// request that opens a session carries acknowledgements.
    pub fn begin(&mut self, request: ShareSessionRequest) -> Result<ShareFetchAction, ErrorCode> {
        match request.epoch {
            FINAL_EPOCH if self.sessions.contains_key(&request.key) => Ok(ShareFetchAction::Final),
            FINAL_EPOCH => Err(ErrorCode::ShareSessionNotFound),
            INITIAL_EPOCH => self.create(request),
            _ => self.update(request),
        }
    }

    fn create(&mut self, request: ShareSessionRequest) -> Result<ShareFetchAction, ErrorCode> {
        if request.acknowledges {
            return Err(ErrorCode::InvalidRequest);
        }
        let mut previous = self.sessions.remove(&request.key).map_or_else(Vec::new, |mut replaced| {
            let of_replaced = (replaced.connection, replaced.partitions());
            replaced.previous.push(of_replaced);
            replaced.previous
        });
        previous.drain(..previous.len().saturating_sub(MAX_PREVIOUS_CONNECTIONS));
        if self.sessions.len() >= self.slots {
            self.stats.limits[Limit::ShareSessions].count_reached(1);
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        let epoch = next_epoch(INITIAL_EPOCH);
        let mut session = Session {
            reservation: self.memory.empty_reservation(Class::ShareSessions),
            id_bytes: SESSION_BYTES + 2 * (request.key.group.len() + request.key.member.len()),
            connection: request.connection,
            previous,
            epoch,
            by_position: BTreeMap::new(),
            positions: BTreeMap::new(),
            next_position: 0,
        };
        for key in request.requested {
            if !session.positions.contains_key(&key) {
                session.push(key, false);
            }
        }
        if !session.try_resize_reservation(&self.memory) {
            // Stop tracking the previous connections. Their records are released when the locks expire.
            session.previous.clear();
            if !session.try_resize_reservation(&self.memory) {
                self.stats.limits[Limit::ShareSessionBytes].count_reached(1);
                return Err(ErrorCode::ShareSessionLimitReached);
            }
        }
        let requested = session.partitions();
        self.sessions.insert(request.key, session);
        Ok(ShareFetchAction::Fetch(requested))
    }

    fn update(&mut self, request: ShareSessionRequest) -> Result<ShareFetchAction, ErrorCode> {
        let memory = self.memory.clone();
        let session = self.advance(&request.key, request.epoch)?;
        let mut is_full = false;
        for key in request.requested {
            if session.positions.contains_key(&key) {
                continue;
            }
            session.push(key, true);
            if !session.try_resize_reservation(&memory) {
                // Keep the session and its locks, but do not add this partition. The member may request it again.
                session.remove(key);
                is_full = true;
                break;
            }
        }
        request.forgotten.into_iter().for_each(|key| session.remove(key));
        let mut requested = session.partitions();
        if is_full {
            self.stats.limits[Limit::ShareSessionBytes].count_reached(1);
        }
        if !requested.is_empty() {
            // Rotate, so that each request starts with a different partition.
            let position = usize::try_from(request.epoch).unwrap_or(0) % requested.len();
            requested.rotate_left(position);
        }
        Ok(ShareFetchAction::Fetch(requested))
    }

    fn advance(&mut self, key: &SessionKey, epoch: i32) -> Result<&mut Session, ErrorCode> {
        let session = self.sessions.get_mut(key).ok_or(ErrorCode::ShareSessionNotFound)?;
        if session.epoch != epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.epoch = next_epoch(epoch);
        Ok(session)
    }

    /// Validates and advances the session epoch for a ShareAcknowledge. With the final epoch, the caller must
    /// [close](ShareSessions::close) the session after processing the acknowledgements.
    ///
    /// # Errors
    /// SHARE_SESSION_NOT_FOUND or INVALID_SHARE_SESSION_EPOCH.
    pub fn acknowledge(&mut self, key: &SessionKey, epoch: i32) -> Result<(), ErrorCode> {
        match epoch {
            INITIAL_EPOCH => Err(ErrorCode::InvalidShareSessionEpoch),
            FINAL_EPOCH if self.sessions.contains_key(key) => Ok(()),
            FINAL_EPOCH => Err(ErrorCode::ShareSessionNotFound),
            _ => self.advance(key, epoch).map(drop),
        }
    }

    /// Updates a share session with the per-partition `results` of a ShareFetch that had session epoch `epoch`.
    /// Returns, for each result, whether to include it in the response. Partitions with nothing new to report are
    /// omitted, except in a session's first response.
    pub fn finish(&mut self, key: &SessionKey, epoch: i32, results: &[ShareResultSummary]) -> Vec<bool> {
        let session = match self.sessions.get_mut(key) {
            Some(session) if epoch != INITIAL_EPOCH => session,
            _ => return vec![true; results.len()],
        };
        let mut included = Vec::with_capacity(results.len());
        for part in results {
            let Some((_, must_include)) = session.positions.get_mut(&part.key) else {
                included.push(true);
                continue;
            };
            included.push(part.has_records || part.is_error || *must_include);
            *must_include = part.is_error;
            if part.has_records {
                session.push(part.key, part.is_error);
            }
        }
        included
    }

    /// Closes a share session and returns its partitions, or `None` if there is no such session.
    pub fn close(&mut self, key: &SessionKey) -> Option<Vec<Key>> {
        self.sessions.remove(key).map(|session| session.partitions())
    }

    /// Closes the share sessions of a connection that has ended. Returns a list of (member, connection id, partitions),
    /// for which the caller must release the acquired records. A member that has already reconnected keeps the records
    /// that it acquired on its new connection.
    pub fn disconnected(&mut self, connection: u64) -> Vec<(SessionKey, u64, Vec<Key>)> {
        let mut ended = Vec::new();
        self.sessions.retain(|key, session| {
            let is_over = session.connection == connection;
            let previous = session.previous.extract_if(.., |(previous, _)| is_over || *previous == connection);
            ended.extend(previous.map(|(previous, partitions)| (key.clone(), previous, partitions)));
            if is_over {
                ended.push((key.clone(), connection, session.partitions()));
            }
            !is_over
        });
        ended
    }
}

/// Returns the epoch that follows `epoch`. Wraps to 1, skipping the initial and final epochs.
fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MIN_MEMORY_PER_CORE;

    fn key() -> SessionKey {
        SessionKey { group: "g".to_owned(), member: "m".to_owned() }
    }

    fn partition(index: i32) -> Key {
        (Uuid([7; 16]), index)
    }

    fn request(epoch: i32, requested: &[i32], forgotten: &[i32]) -> ShareSessionRequest {
        ShareSessionRequest {
            key: key(),
            epoch,
            requested: requested.iter().copied().map(partition).collect(),
            forgotten: forgotten.iter().copied().map(partition).collect(),
            acknowledges: false,
            connection: 1,
        }
    }

    fn summary(index: i32, has_records: bool, is_error: bool) -> ShareResultSummary {
        ShareResultSummary { key: partition(index), has_records, is_error }
    }

    #[test]
    fn epochs_must_be_consecutive() {
        let mut sessions = ShareSessions::new(2, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        assert_eq!(sessions.begin(request(1, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!(sessions.begin(request(FINAL_EPOCH, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        let acknowledging = ShareSessionRequest { acknowledges: true, ..request(0, &[0], &[]) };
        assert_eq!(sessions.begin(acknowledging), Err(ErrorCode::InvalidRequest));
        assert_eq!(
            sessions.begin(request(0, &[0, 1, 0], &[])),
            Ok(ShareFetchAction::Fetch(vec![partition(0), partition(1)]))
        );
        assert_eq!(sessions.begin(request(2, &[], &[])), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.begin(request(1, &[], &[])), Ok(ShareFetchAction::Fetch(vec![partition(1), partition(0)])));
        assert_eq!(sessions.acknowledge(&key(), INITIAL_EPOCH), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 1), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 2), Ok(()));
        assert_eq!(
            sessions.begin(request(3, &[2], &[0])),
            Ok(ShareFetchAction::Fetch(vec![partition(2), partition(1)]))
        );
        assert_eq!(sessions.begin(request(FINAL_EPOCH, &[], &[])), Ok(ShareFetchAction::Final));
        assert_eq!(sessions.close(&key()), Some(vec![partition(1), partition(2)]));
        assert_eq!(sessions.acknowledge(&key(), FINAL_EPOCH), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!((next_epoch(0), next_epoch(i32::MAX)), (1, 1));
    }

    #[test]
    fn sessions_are_limited_and_close_on_disconnect() {
        let mut sessions = ShareSessions::new(1, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        sessions.begin(request(0, &[0], &[])).expect("a session slot is free");
        let other = SessionKey { group: "g".to_owned(), member: "n".to_owned() };
        let full = sessions.begin(ShareSessionRequest { key: other.clone(), ..request(0, &[0], &[]) });
        assert_eq!(full, Err(ErrorCode::ShareSessionLimitReached));
        sessions.begin(request(0, &[1], &[])).expect("a member can replace its own session");
        assert_eq!(sessions.disconnected(2), []);
        let both = [(key(), 1, vec![partition(0)]), (key(), 1, vec![partition(1)])];
        assert_eq!(sessions.disconnected(1), both);
        sessions
            .begin(ShareSessionRequest { key: other, ..request(0, &[0], &[]) })
            .expect("disconnecting freed the slot");
    }

    #[test]
    fn incremental_responses_omit_unchanged_partitions() {
        let mut sessions = ShareSessions::new(1, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        sessions.begin(request(0, &[0, 1], &[])).expect("the session opens");
        assert_eq!(sessions.finish(&key(), 0, &[summary(0, false, false)]), [true]);
        sessions.begin(request(1, &[2], &[])).expect("the session continues");
        let parts = [summary(0, false, false), summary(1, false, true), summary(2, false, false)];
        assert_eq!(sessions.finish(&key(), 1, &parts), [false, true, true]);
        // A partition is included once more after its error clears.
        let parts = [summary(0, true, false), summary(1, false, false), summary(2, false, false)];
        assert_eq!(sessions.finish(&key(), 2, &parts), [true, true, false]);
        assert_eq!(sessions.close(&key()), Some(vec![partition(1), partition(2), partition(0)]));
    }

    #[test]
    fn sessions_respect_memory_limit() {
        let memory = MemoryBudget::new(MIN_MEMORY_PER_CORE);
        let mut sessions = ShareSessions::new(1000, memory.clone(), Arc::default());
        let capacity = (memory.limit(Class::ShareSessions) / SHARE_SESSION_PARTITION_BYTES) as i32;
        let all: Vec<i32> = (0..=capacity).collect();
        assert_eq!(sessions.begin(request(0, &all, &[])), Err(ErrorCode::ShareSessionLimitReached));
        sessions.begin(request(0, &all[..10], &[])).expect("a small session fits in memory");
        let Ok(ShareFetchAction::Fetch(served)) = sessions.begin(request(1, &all, &[])) else {
            panic!("expected the session to continue")
        };
        assert!(served.len() > 10 && served.len() <= capacity as usize);
        assert!(memory.used(Class::ShareSessions) <= memory.limit(Class::ShareSessions));
        sessions.disconnected(1);
        assert_eq!(memory.used(Class::ShareSessions), 0);
    }

    #[test]
    fn reconnected_member_keeps_new_session() {
        let mut sessions = ShareSessions::new(10, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        for (connection, requested) in [(1, vec![partition(1)]), (2, vec![partition(2)])] {
            let request = ShareSessionRequest {
                key: key(),
                epoch: 0,
                requested,
                forgotten: Vec::new(),
                acknowledges: false,
                connection,
            };
            assert!(sessions.begin(request).is_ok());
        }
        assert_eq!(sessions.disconnected(1), [(key(), 1, vec![partition(1)])]);
        assert_eq!(sessions.disconnected(1), []);
        assert_eq!(sessions.disconnected(2), [(key(), 2, vec![partition(2)])]);
    }
}
