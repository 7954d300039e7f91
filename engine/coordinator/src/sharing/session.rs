//! Share sessions (KIP-932), which track the share partitions that a member fetches over a connection.
//!
//! A member's first ShareFetch lists its partitions, and later ones list only changes. Each request must carry the next
//! session epoch, which detects lost and duplicate requests.
//!
//! Invariant: a session never outlives the connection that created it. Closing a session returns its partitions, so
//! that the caller can release the member's acquired records.
//!
//! A ShareFetch borrows the session's [`ShareSubscription`], and examines only its marked partitions.
//!
//! This module does not access partition data, and knows connections only by id.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::limits::SHARE_SESSION_PARTITION_BYTES;
use engine_runtime::memory::heap::{entry_bytes, node_bytes};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};
use engine_runtime::stats::CoreStats;
use engine_runtime::stats::limits::Limit;
use wire::protocol::{ErrorCode, Uuid};

use crate::fetching::subscription::Subscription;
use crate::fetching::watch::Watch;

/// The epoch of a request that opens a share session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of a request that closes a share session; compare `INITIAL_EPOCH`.
pub const FINAL_EPOCH: i32 = -1;

/// A topic id and partition index.
pub type Key = (Uuid, i32);

/// A member's partitions. One is observed while it has nothing to acquire, with the watches that report a change.
pub type ShareSubscription = Subscription<Key, (), ShareWatches>;

/// The watches of a share partition and of its log.
#[derive(Debug)]
pub struct ShareWatches {
    /// True if there is nothing to acquire or to report until one of the watches reports a change.
    pub is_at_end: bool,
    /// The watches.
    pub watches: [Option<Watch>; 2],
}

/// A ShareFetch in progress, with the partitions of its session.
#[derive(Debug, Default)]
pub struct ShareFetch {
    /// The partitions. Those that the request lists are marked.
    pub subscription: ShareSubscription,
    /// Identifies the request among those of the core; 0 if the fetch has no session.
    serial: u64,
}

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
#[derive(Debug)]
pub enum ShareFetchAction {
    /// This is the share session's last request. Process the record acknowledgements that it carries, then
    /// [close](ShareSessions::close) the session.
    Final,
    /// Fetch from these partitions.
    Fetch(ShareFetch),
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
    /// The session's partitions. The flag is true if the next response must list the partition even if it has no records.
    partitions: BTreeMap<Key, bool>,
    /// The same partitions with their marks. `None` while a fetch has them, and after a fetch has failed.
    subscription: Option<ShareSubscription>,
    /// The serial of the latest fetch.
    serial: u64,
}

impl Session {
    /// Adjusts the memory reserved for the session to fit its current partitions. Returns false if memory is exhausted.
    fn try_resize_reservation(&mut self, memory: &MemoryBudget) -> bool {
        let previous: usize = self.previous.iter().map(|(_, partitions)| partitions.len()).sum();
        let bytes = self.id_bytes + (self.partitions.len() + previous) * SHARE_SESSION_PARTITION_BYTES;
        let more = bytes.saturating_sub(self.reservation.bytes());
        if more > 0 {
            return memory.available(Class::ShareSessions) >= more && self.reservation.try_grow(more);
        }
        self.reservation.shrink_to(bytes);
        true
    }

    fn partitions(&self) -> Vec<Key> {
        self.partitions.keys().copied().collect()
    }
}

/// Memory of a session without its ids and partitions, in bytes: its entry in the cache, and the first node of its
/// maps.
const SESSION_BYTES: usize = entry_bytes::<SessionKey, Session>() + 3 * node_bytes::<Key, u32>();

/// Maximum number of a member's earlier connections that its share session remembers, in order to release their record
/// locks when they close.
const MAX_PREVIOUS_CONNECTIONS: usize = 4;

/// One core's cache of share sessions, limited in count and memory.
pub struct ShareSessions {
    slots: usize,
    memory: MemoryBudget,
    sessions: BTreeMap<SessionKey, Session>,
    last_serial: u64,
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
        ShareSessions { slots, memory, sessions: BTreeMap::new(), last_serial: 0, stats }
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
        self.last_serial += 1;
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
            partitions: request.requested.iter().map(|key| (*key, false)).collect(),
            subscription: None,
            serial: self.last_serial,
        };
        if !session.try_resize_reservation(&self.memory) {
            // Stop tracking the previous connections. Their records are released when the locks expire.
            session.previous.clear();
            if !session.try_resize_reservation(&self.memory) {
                self.stats.limits[Limit::ShareSessionBytes].count_reached(1);
                return Err(ErrorCode::ShareSessionLimitReached);
            }
        }
        self.sessions.insert(request.key, session);
        Ok(ShareFetchAction::Fetch(ShareFetch { subscription: subscribe(request.requested), serial: self.last_serial }))
    }

    fn update(&mut self, request: ShareSessionRequest) -> Result<ShareFetchAction, ErrorCode> {
        let memory = self.memory.clone();
        let serial = self.last_serial;
        let session = self.advance(&request.key, request.epoch)?;
        session.serial = serial;
        let mut subscription = session.subscription.take().unwrap_or_else(|| subscribe(session.partitions()));
        let mut is_full = false;
        for key in request.requested {
            if let Some(slot) = subscription.slot_of(&key) {
                subscription.mark(slot);
            } else if !is_full {
                session.partitions.insert(key, true);
                is_full = !session.try_resize_reservation(&memory);
                match is_full {
                    // Keep the session and its locks, but do not add this partition. The member may request it again.
                    true => _ = session.partitions.remove(&key),
                    false => _ = subscription.insert(key, ()),
                }
            }
        }
        request.forgotten.iter().for_each(|key| _ = session.partitions.remove(key));
        subscription.remove(&request.forgotten.iter().filter_map(|key| subscription.slot_of(key)).collect::<Vec<_>>());
        if subscription.vacant_bytes() > 0 {
            subscription = subscribe(session.partitions());
        }
        if is_full {
            self.stats.limits[Limit::ShareSessionBytes].count_reached(1);
        }
        Ok(ShareFetchAction::Fetch(ShareFetch { subscription, serial }))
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
    ///
    /// The session takes the partitions of `fetch` back, unless a later request has begun meanwhile.
    pub fn finish(
        &mut self,
        key: &SessionKey,
        epoch: i32,
        fetch: ShareFetch,
        results: &[ShareResultSummary],
    ) -> Vec<bool> {
        let Some(session) = self.sessions.get_mut(key) else { return vec![true; results.len()] };
        let ShareFetch { mut subscription, serial } = fetch;
        let mut included = Vec::with_capacity(results.len());
        for part in results {
            let Some(must_include) = session.partitions.get_mut(&part.key).filter(|_| epoch != INITIAL_EPOCH) else {
                included.push(true);
                continue;
            };
            included.push(part.has_records || part.is_error || *must_include);
            *must_include = part.is_error;
            if let Some(slot) = subscription.slot_of(&part.key).filter(|_| part.has_records) {
                subscription.move_to_end(slot);
            }
        }
        if session.serial == serial {
            subscription.retain_marked(|entry| {
                entry.observation.as_ref().is_some_and(|it| !it.is_at_end) || session.partitions[&entry.key]
            });
            session.subscription = Some(subscription);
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

/// Returns a subscription in which each of `keys` is marked once, in the order of their first appearance.
fn subscribe(keys: Vec<Key>) -> ShareSubscription {
    let mut subscription = ShareSubscription::default();
    for key in keys {
        if subscription.slot_of(&key).is_none() {
            subscription.insert(key, ());
        }
    }
    subscription
}

/// Returns the epoch that follows `epoch`. Wraps to 1, skipping the initial and final epochs.
fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}

#[cfg(test)]
mod tests {
    use engine_runtime::limits::MIN_MEMORY_PER_CORE;

    use super::*;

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

    /// Begins a fetch, and returns the indexes of its marked partitions in order. `None` for the final request.
    fn begin(sessions: &mut ShareSessions, request: ShareSessionRequest) -> Result<Option<Vec<i32>>, ErrorCode> {
        let ShareFetchAction::Fetch(fetch) = sessions.begin(request)? else { return Ok(None) };
        Ok(Some(marked(&fetch)))
    }

    fn marked(ShareFetch { subscription, .. }: &ShareFetch) -> Vec<i32> {
        let mut slots = subscription.marked().to_vec();
        slots.sort_by_key(|slot| subscription[*slot].position());
        slots.into_iter().map(|slot| subscription[slot].key.1).collect()
    }

    fn fetch(sessions: &mut ShareSessions, request: ShareSessionRequest) -> ShareFetch {
        let Ok(ShareFetchAction::Fetch(fetch)) = sessions.begin(request) else { panic!("expected a fetch") };
        fetch
    }

    #[test]
    fn epochs_must_be_consecutive() {
        let mut sessions = ShareSessions::new(2, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        assert_eq!(begin(&mut sessions, request(1, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!(begin(&mut sessions, request(FINAL_EPOCH, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        let acknowledging = ShareSessionRequest { acknowledges: true, ..request(0, &[0], &[]) };
        assert_eq!(begin(&mut sessions, acknowledging), Err(ErrorCode::InvalidRequest));
        assert_eq!(begin(&mut sessions, request(0, &[0, 1, 0], &[])), Ok(Some(vec![0, 1])));
        assert_eq!(begin(&mut sessions, request(2, &[], &[])), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(begin(&mut sessions, request(1, &[], &[])), Ok(Some(vec![0, 1])));
        assert_eq!(sessions.acknowledge(&key(), INITIAL_EPOCH), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 1), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 2), Ok(()));
        assert_eq!(begin(&mut sessions, request(3, &[2], &[0])), Ok(Some(vec![1, 2])));
        assert_eq!(begin(&mut sessions, request(FINAL_EPOCH, &[], &[])), Ok(None));
        assert_eq!(sessions.close(&key()), Some(vec![partition(1), partition(2)]));
        assert_eq!(sessions.acknowledge(&key(), FINAL_EPOCH), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!((next_epoch(0), next_epoch(i32::MAX)), (1, 1));
    }

    #[test]
    fn sessions_are_limited_and_close_on_disconnect() {
        let mut sessions = ShareSessions::new(1, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        sessions.begin(request(0, &[0], &[])).expect("a session slot is free");
        let other = SessionKey { group: "g".to_owned(), member: "n".to_owned() };
        let full = begin(&mut sessions, ShareSessionRequest { key: other.clone(), ..request(0, &[0], &[]) });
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
        let first = fetch(&mut sessions, request(0, &[0, 1], &[]));
        assert_eq!(sessions.finish(&key(), 0, first, &[summary(0, false, false)]), [true]);
        let second = fetch(&mut sessions, request(1, &[2], &[]));
        let parts = [summary(0, false, false), summary(1, false, true), summary(2, false, false)];
        assert_eq!(sessions.finish(&key(), 1, second, &parts), [false, true, true]);
        // A partition is included once more after its error clears.
        let third = fetch(&mut sessions, request(2, &[], &[]));
        let parts = [summary(0, true, false), summary(1, false, false), summary(2, false, false)];
        assert_eq!(sessions.finish(&key(), 2, third, &parts), [true, true, false]);
        assert_eq!(begin(&mut sessions, request(3, &[], &[])), Ok(Some(vec![1, 2, 0])), "records move it to the end");
    }

    #[test]
    fn partitions_at_their_end_are_not_examined() {
        let mut sessions = ShareSessions::new(1, MemoryBudget::new(MIN_MEMORY_PER_CORE), Arc::default());
        let mut first = fetch(&mut sessions, request(0, &[0, 1, 2], &[]));
        for (slot, is_at_end) in [(0, true), (1, false), (2, true)] {
            first.subscription[slot].observation = Some(ShareWatches { is_at_end, watches: [None, None] });
        }
        sessions.finish(&key(), 0, first, &[]);
        let second = fetch(&mut sessions, request(1, &[2], &[]));
        assert_eq!(marked(&second), [1, 2]);
        // A request on another connection overtakes the second one, whose partitions are then outdated.
        let third = fetch(&mut sessions, request(2, &[], &[1]));
        sessions.finish(&key(), 2, third, &[]);
        sessions.finish(&key(), 1, second, &[]);
        assert_eq!(begin(&mut sessions, request(3, &[], &[])), Ok(Some(vec![0, 2])));
    }

    #[test]
    fn sessions_respect_memory_limit() {
        let memory = MemoryBudget::new(MIN_MEMORY_PER_CORE);
        let mut sessions = ShareSessions::new(1000, memory.clone(), Arc::default());
        let capacity = (memory.limit(Class::ShareSessions) / SHARE_SESSION_PARTITION_BYTES) as i32;
        let all: Vec<i32> = (0..=capacity).collect();
        assert_eq!(begin(&mut sessions, request(0, &all, &[])), Err(ErrorCode::ShareSessionLimitReached));
        sessions.begin(request(0, &all[..10], &[])).expect("a small session fits in memory");
        let served = fetch(&mut sessions, request(1, &all, &[])).subscription;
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
