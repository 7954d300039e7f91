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

use crate::accounts::{Accounts, Class, Reservation};
use crate::limits::SHARE_SESSION_PARTITION_BYTES;
use crate::protocol::{ErrorCode, Uuid};

/// The epoch of a request that opens a share session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of a request that closes a share session; compare [`INITIAL_EPOCH`].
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
pub struct Opening {
    /// The group and member that own the session.
    pub key: SessionKey,
    /// The session epoch of the request.
    pub epoch: i32,
    /// The partitions to add to the session.
    pub wanted: Vec<Key>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<Key>,
    /// Whether the request carries acknowledgements.
    pub acknowledges: bool,
    /// The id of the connection that the request arrived on.
    pub connection: u64,
}

/// The action that a ShareFetch requires, according to its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Begun {
    /// Process the acknowledgements, then [close](ShareSessions::close) the session.
    Final,
    /// Fetch from these partitions, in this order.
    Fetch(Vec<Key>),
}

struct Session {
    /// The memory reserved for the session's partitions and ids.
    held: Reservation,
    /// The bytes charged for the group id and member id.
    names: usize,
    connection: u64,
    /// The connections and partitions of the member's replaced sessions. Their records are released when those
    /// connections close.
    before: Vec<(u64, Vec<Key>)>,
    /// The epoch expected in the next request.
    epoch: i32,
    /// The partitions by serving position, lowest first.
    turns: BTreeMap<u64, Key>,
    /// Each partition's serving position, and whether the next response must include the partition.
    places: BTreeMap<Key, (u64, bool)>,
    next_turn: u64,
}

impl Session {
    /// Adds or moves a partition to the end of the serving order.
    fn push(&mut self, key: Key, must_name: bool) {
        self.remove(key);
        self.turns.insert(self.next_turn, key);
        self.places.insert(key, (self.next_turn, must_name));
        self.next_turn += 1;
    }

    /// Resizes the reservation to the session's current partitions. Returns false if memory is exhausted.
    fn has_memory(&mut self, accounts: &Accounts) -> bool {
        let before: usize = self.before.iter().map(|(_, partitions)| partitions.len()).sum();
        let bytes = self.names + (self.places.len() + before) * SHARE_SESSION_PARTITION_BYTES;
        let more = bytes.saturating_sub(self.held.bytes());
        if more > 0 {
            return accounts.left(Class::ShareSessions) >= more && self.held.try_grow(more);
        }
        self.held.shrink_to(bytes);
        true
    }

    fn remove(&mut self, key: Key) {
        if let Some((turn, _)) = self.places.remove(&key) {
            self.turns.remove(&turn);
        }
    }

    fn partitions(&self) -> Vec<Key> {
        self.turns.values().copied().collect()
    }
}

/// Maximum number of a member's previous connections that a session tracks until they close.
const CONNECTIONS_KEPT: usize = 4;

/// One core's cache of share sessions, limited in count and memory.
pub struct ShareSessions {
    slots: usize,
    accounts: Accounts,
    sessions: BTreeMap<SessionKey, Session>,
}

/// A summary of one partition's ShareFetch result, used to decide whether the response includes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shown {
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
    pub fn new(slots: usize, accounts: Accounts) -> ShareSessions {
        ShareSessions { slots, accounts, sessions: BTreeMap::new() }
    }

    /// Returns the bytes reserved by a session, or 0 if it does not exist.
    pub fn bytes_of(&self, key: &SessionKey) -> usize {
        self.sessions.get(key).map_or(0, |session| session.held.bytes())
    }

    /// Opens, continues or starts to close a session, depending on the epoch of a ShareFetch.
    ///
    /// # Errors
    /// SHARE_SESSION_NOT_FOUND, INVALID_SHARE_SESSION_EPOCH or SHARE_SESSION_LIMIT_REACHED. INVALID_REQUEST if the
    /// request that opens a session carries acknowledgements.
    pub fn begin(&mut self, opening: Opening) -> Result<Begun, ErrorCode> {
        match opening.epoch {
            FINAL_EPOCH if self.sessions.contains_key(&opening.key) => Ok(Begun::Final),
            FINAL_EPOCH => Err(ErrorCode::ShareSessionNotFound),
            INITIAL_EPOCH => self.create(opening),
            _ => self.go_on(opening),
        }
    }

    fn create(&mut self, opening: Opening) -> Result<Begun, ErrorCode> {
        if opening.acknowledges {
            return Err(ErrorCode::InvalidRequest);
        }
        let mut before = self.sessions.remove(&opening.key).map_or_else(Vec::new, |mut replaced| {
            let of_replaced = (replaced.connection, replaced.partitions());
            replaced.before.push(of_replaced);
            replaced.before
        });
        before.drain(..before.len().saturating_sub(CONNECTIONS_KEPT));
        if self.sessions.len() >= self.slots {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        let epoch = next_epoch(INITIAL_EPOCH);
        let mut session = Session {
            held: self.accounts.nothing(Class::ShareSessions),
            names: 2 * (opening.key.group.len() + opening.key.member.len()),
            connection: opening.connection,
            before,
            epoch,
            turns: BTreeMap::new(),
            places: BTreeMap::new(),
            next_turn: 0,
        };
        for key in opening.wanted {
            if !session.places.contains_key(&key) {
                session.push(key, false);
            }
        }
        if !session.has_memory(&self.accounts) {
            // Stop tracking the previous connections. Their records are released when the locks expire.
            session.before.clear();
            if !session.has_memory(&self.accounts) {
                return Err(ErrorCode::ShareSessionLimitReached);
            }
        }
        let wanted = session.partitions();
        self.sessions.insert(opening.key, session);
        Ok(Begun::Fetch(wanted))
    }

    fn go_on(&mut self, opening: Opening) -> Result<Begun, ErrorCode> {
        let accounts = self.accounts.clone();
        let session = self.advance(&opening.key, opening.epoch)?;
        for key in opening.wanted {
            if session.places.contains_key(&key) {
                continue;
            }
            session.push(key, true);
            if !session.has_memory(&accounts) {
                // Keep the session and its locks, but do not add this partition. The member may request it again.
                session.remove(key);
                break;
            }
        }
        opening.forgotten.into_iter().for_each(|key| session.remove(key));
        let mut wanted = session.partitions();
        if !wanted.is_empty() {
            // Rotate, so that each request starts with a different partition.
            let turn = usize::try_from(opening.epoch).unwrap_or(0) % wanted.len();
            wanted.rotate_left(turn);
        }
        Ok(Begun::Fetch(wanted))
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

    /// Updates the session with the results of a fetch at `epoch`. Returns, per result, whether the response includes
    /// it.
    pub fn told(&mut self, key: &SessionKey, epoch: i32, shown: &[Shown]) -> Vec<bool> {
        let session = match self.sessions.get_mut(key) {
            Some(session) if epoch != INITIAL_EPOCH => session,
            _ => return vec![true; shown.len()],
        };
        let mut included = Vec::with_capacity(shown.len());
        for part in shown {
            let Some((_, must_name)) = session.places.get_mut(&part.key) else {
                included.push(true);
                continue;
            };
            included.push(part.has_records || part.is_error || *must_name);
            *must_name = part.is_error;
            if part.has_records {
                session.push(part.key, part.is_error);
            }
        }
        included
    }

    /// Closes a session and returns its partitions.
    pub fn close(&mut self, key: &SessionKey) -> Option<Vec<Key>> {
        self.sessions.remove(key).map(|session| session.partitions())
    }

    /// Closes the sessions of a connection. Returns the (member, connection, partitions) whose acquired records must be
    /// released. A member that has reconnected loses only the records acquired on the closed connection.
    pub fn disconnected(&mut self, connection: u64) -> Vec<(SessionKey, u64, Vec<Key>)> {
        let mut ended = Vec::new();
        self.sessions.retain(|key, session| {
            let is_over = session.connection == connection;
            let before = session.before.extract_if(.., |(before, _)| is_over || *before == connection);
            ended.extend(before.map(|(before, partitions)| (key.clone(), before, partitions)));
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
    use crate::limits::LEAST_MEMORY_PER_CORE;

    fn key() -> SessionKey {
        SessionKey { group: "g".to_owned(), member: "m".to_owned() }
    }

    fn partition(index: i32) -> Key {
        (Uuid([7; 16]), index)
    }

    fn opening(epoch: i32, wanted: &[i32], forgotten: &[i32]) -> Opening {
        Opening {
            key: key(),
            epoch,
            wanted: wanted.iter().copied().map(partition).collect(),
            forgotten: forgotten.iter().copied().map(partition).collect(),
            acknowledges: false,
            connection: 1,
        }
    }

    fn shown(index: i32, has_records: bool, is_error: bool) -> Shown {
        Shown { key: partition(index), has_records, is_error }
    }

    #[test]
    fn epochs_count_up_and_anything_else_is_refused() {
        let mut sessions = ShareSessions::new(2, Accounts::new(LEAST_MEMORY_PER_CORE));
        assert_eq!(sessions.begin(opening(1, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!(sessions.begin(opening(FINAL_EPOCH, &[], &[])), Err(ErrorCode::ShareSessionNotFound));
        let acknowledging = Opening { acknowledges: true, ..opening(0, &[0], &[]) };
        assert_eq!(sessions.begin(acknowledging), Err(ErrorCode::InvalidRequest));
        assert_eq!(sessions.begin(opening(0, &[0, 1, 0], &[])), Ok(Begun::Fetch(vec![partition(0), partition(1)])));
        assert_eq!(sessions.begin(opening(2, &[], &[])), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.begin(opening(1, &[], &[])), Ok(Begun::Fetch(vec![partition(1), partition(0)])));
        assert_eq!(sessions.acknowledge(&key(), INITIAL_EPOCH), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 1), Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessions.acknowledge(&key(), 2), Ok(()));
        assert_eq!(sessions.begin(opening(3, &[2], &[0])), Ok(Begun::Fetch(vec![partition(2), partition(1)])));
        assert_eq!(sessions.begin(opening(FINAL_EPOCH, &[], &[])), Ok(Begun::Final));
        assert_eq!(sessions.close(&key()), Some(vec![partition(1), partition(2)]));
        assert_eq!(sessions.acknowledge(&key(), FINAL_EPOCH), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!((next_epoch(0), next_epoch(i32::MAX)), (1, 1));
    }

    #[test]
    fn sessions_are_bounded_and_end_with_their_connection() {
        let mut sessions = ShareSessions::new(1, Accounts::new(LEAST_MEMORY_PER_CORE));
        sessions.begin(opening(0, &[0], &[])).expect("a session slot is free");
        let other = SessionKey { group: "g".to_owned(), member: "n".to_owned() };
        let full = sessions.begin(Opening { key: other.clone(), ..opening(0, &[0], &[]) });
        assert_eq!(full, Err(ErrorCode::ShareSessionLimitReached));
        sessions.begin(opening(0, &[1], &[])).expect("a member can replace its own session");
        assert_eq!(sessions.disconnected(2), []);
        let both = [(key(), 1, vec![partition(0)]), (key(), 1, vec![partition(1)])];
        assert_eq!(sessions.disconnected(1), both);
        sessions.begin(Opening { key: other, ..opening(0, &[0], &[]) }).expect("disconnecting freed the slot");
    }

    #[test]
    fn later_answers_name_only_what_is_new() {
        let mut sessions = ShareSessions::new(1, Accounts::new(LEAST_MEMORY_PER_CORE));
        sessions.begin(opening(0, &[0, 1], &[])).expect("the session opens");
        assert_eq!(sessions.told(&key(), 0, &[shown(0, false, false)]), [true]);
        sessions.begin(opening(1, &[2], &[])).expect("the session continues");
        let parts = [shown(0, false, false), shown(1, false, true), shown(2, false, false)];
        assert_eq!(sessions.told(&key(), 1, &parts), [false, true, true]);
        // A partition is included once more after its error clears.
        let parts = [shown(0, true, false), shown(1, false, false), shown(2, false, false)];
        assert_eq!(sessions.told(&key(), 2, &parts), [true, true, false]);
        assert_eq!(sessions.close(&key()), Some(vec![partition(1), partition(2), partition(0)]));
    }

    #[test]
    fn sessions_keep_to_their_memory() {
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let mut sessions = ShareSessions::new(1000, accounts.clone());
        let most = (accounts.limit(Class::ShareSessions) / SHARE_SESSION_PARTITION_BYTES) as i32;
        let all: Vec<i32> = (0..=most).collect();
        assert_eq!(sessions.begin(opening(0, &all, &[])), Err(ErrorCode::ShareSessionLimitReached));
        sessions.begin(opening(0, &all[..10], &[])).expect("a small session fits in memory");
        let Ok(Begun::Fetch(served)) = sessions.begin(opening(1, &all, &[])) else { panic!("expected the session to continue") };
        assert!(served.len() > 10 && served.len() <= most as usize);
        assert!(accounts.used(Class::ShareSessions) <= accounts.limit(Class::ShareSessions));
        sessions.disconnected(1);
        assert_eq!(accounts.used(Class::ShareSessions), 0);
    }

    #[test]
    fn a_member_that_is_back_keeps_what_it_gets_by_its_new_connection() {
        let mut sessions = ShareSessions::new(10, Accounts::new(LEAST_MEMORY_PER_CORE));
        for (connection, wanted) in [(1, vec![partition(1)]), (2, vec![partition(2)])] {
            let opening =
                Opening { key: key(), epoch: 0, wanted, forgotten: Vec::new(), acknowledges: false, connection };
            assert!(sessions.begin(opening).is_ok());
        }
        assert_eq!(sessions.disconnected(1), [(key(), 1, vec![partition(1)])]);
        assert_eq!(sessions.disconnected(1), []);
        assert_eq!(sessions.disconnected(2), [(key(), 2, vec![partition(2)])]);
    }
}
