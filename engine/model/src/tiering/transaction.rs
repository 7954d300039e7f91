//! The one transaction of the tiering model: its records, each replica's view of it, and TS17.

use super::Cfg;
use super::bug::*;
use super::spec::{Records, Replica, State};

// The kinds of record. A record is the sum of its kind and its leader epoch; a record outside the transaction has none.
pub const DATA: u8 = 0x10;
pub const COMMIT: u8 = 0x20;
pub const ABORT: u8 = 0x30;
/// An abort marker that a leader writes for a committed transaction.
pub const REVOKE: u8 = 0x40;

pub fn kind_of(record: u8) -> u8 {
    record & 0xf0
}

pub fn epoch_of(record: u8) -> u8 {
    record & 0x0f
}

/// An offset, and the record there.
type Position = (u8, u8);

/// The producer state at one offset of a log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Producer {
    /// The offset of the transaction's first record, as far as this log knows.
    first: Option<u8>,
    last: Position,
    marker: Option<Position>,
}

impl Producer {
    /// Returns the state after the records of `[from, to)`.
    pub fn after(mut self, log: Records, from: u8, to: u8) -> Producer {
        for (offset, record) in (from..to).map(|offset| (offset, log[offset as usize])) {
            match kind_of(record) {
                0 => {}
                DATA => self = Producer { first: self.first.or(Some(offset)), last: (offset, record), marker: None },
                _ if self.open_since().is_some() => self.marker = Some((offset, record)),
                _ => {}
            }
        }
        self
    }

    pub fn open_since(&self) -> Option<u8> {
        self.first.filter(|_| self.marker.is_none())
    }

    /// Returns the kind of the marker, or 0 if there is none.
    pub fn outcome(&self) -> u8 {
        self.marker.map_or(0, |(_, record)| kind_of(record))
    }
}

/// The transaction as its producer and its coordinator know it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Transaction {
    pub records: Records,
    /// `COMMIT`, `ABORT`, or 0 before the decision.
    pub decision: u8,
    /// True if a leader has written a marker of its own before the decision, or a commit marker against it.
    pub has_guessed_marker: bool,
}

impl Replica {
    pub fn producer_at(&self, offset: u8) -> Producer {
        self.producer.after(self.log, self.local_start, offset)
    }

    pub fn last_stable_offset(&self) -> u8 {
        self.producer_at(self.hw).open_since().map_or(self.hw, |first| first.max(self.local_start))
    }

    /// Returns true if the log has this record, or had it before an eviction.
    fn has(&self, (offset, record): Position) -> bool {
        offset < self.end && self.log[offset as usize] == record
    }

    pub fn append(&mut self, kind: u8) {
        self.log[self.end as usize] = kind | self.epoch;
        self.end += 1;
    }
}

impl Cfg {
    /// Returns true if the producer or the coordinator may have the leader `id` append a record of this kind.
    pub fn may_write(&self, s: &State, id: u8, kind: u8) -> bool {
        let Transaction { records, decision, .. } = s.transaction;
        let leader = &s.replicas[id as usize];
        let is_acknowledged =
            records.iter().zip(s.committed).all(|(record, committed)| [0, committed].contains(record));
        let is_intact = s.metadata.unclean_epoch == 0 && is_acknowledged;
        let is_open = leader.producer_at(leader.end).open_since().is_some();
        self.has_transaction
            && leader.epoch == s.metadata.epoch
            && match kind {
                DATA => decision == 0 && is_intact,
                COMMIT => decision != ABORT && is_open && is_intact,
                _ => decision != COMMIT && is_open,
            }
    }

    /// TS17: appends the marker that a new leader has lost, if the manifest proves the transaction's outcome.
    pub fn restore_marker(&self, s: &mut State, id: u8) {
        let r = &mut s.replicas[id as usize];
        let pointer = r.image.pointer;
        let own = r.producer_at(r.end);
        let has_remote_records = pointer.has_data() && r.start < pointer.end;
        if !has_remote_records || own.open_since().is_none_or(|first| first >= pointer.end) {
            return;
        }
        let kind = match pointer.crossing {
            None if self.has(COMMIT_UNLISTED) => COMMIT,
            None => return,
            Some(entry) if entry.marker.is_some_and(|marker| r.has(marker)) => return,
            Some(entry) if entry.outcome() == COMMIT && entry.last != own.last && !self.has(COMMIT_PART) => REVOKE,
            Some(entry) => entry.outcome(),
        };
        let decision = s.transaction.decision;
        s.transaction.has_guessed_marker |= decision == 0 || kind == COMMIT && decision != COMMIT;
        r.append(kind);
    }
}

/// A `read_committed` consumer of the acting leader gets no record of the transaction, or the transaction is committed
/// and the consumer gets all its records from the log start on.
pub fn is_read_whole_or_not_at_all(cfg: &Cfg, s: &State) -> bool {
    let Some(l) = s.acting_leader().filter(|l| l.image == s.metadata) else { return true };
    let outcome = l.producer_at(l.end).outcome();
    let is_revoked = outcome == REVOKE && !cfg.has(REVOKE_LOCALLY);
    let remote = s.records_in(l.image.pointer.named & !s.listing_abort);
    let is_delivered = |offset: u8| match offset < l.local_start {
        true => kind_of(remote[offset as usize]) == DATA && !is_revoked,
        false => kind_of(l.log[offset as usize]) == DATA && outcome == COMMIT,
    };
    let offsets = || (l.start..).zip(&s.transaction.records[l.start as usize..]);
    !offsets().any(|(offset, _)| is_delivered(offset))
        || s.transaction.decision == COMMIT && offsets().all(|(offset, record)| *record == 0 || is_delivered(offset))
}
