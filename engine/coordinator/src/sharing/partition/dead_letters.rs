//! The records that wait for their dead letters (KIP-1191).
//!
//! If the group has a dead-letter queue, a record that is rejected or reaches the delivery limit first becomes
//! *archiving*. That state is persisted, and holds back the start offset. The leader then writes the dead letter, and
//! archives the record. A leader that loads an archiving record writes its dead letter, perhaps for a second time.

use super::{DeliveryAttempt, InFlightEntry, RecordState, SharePartition, SharePartitionConfig, Span, StateWrite};

/// Why a record has a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterCause {
    /// A member has rejected the record.
    Rejected,
    /// The last permitted delivery has failed.
    DeliveryLimit,
}

/// Consecutive records whose dead letters are due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetters {
    /// The offsets of the records.
    pub span: Span,
    /// How often each record was delivered.
    pub deliveries: i16,
    /// After a load, this is derived from the number of deliveries.
    pub cause: DeadLetterCause,
}

impl SharePartitionConfig {
    /// Returns the state of a record that will not be delivered again, and the cause of its dead letter.
    pub(super) fn ending(&self, cause: DeadLetterCause) -> (RecordState, Option<DeadLetterCause>) {
        match self.has_dead_letter_queue {
            true => (RecordState::Archiving, Some(cause)),
            false => (RecordState::Archived, None),
        }
    }
}

impl InFlightEntry {
    fn is_due(&self) -> bool {
        self.status.state == RecordState::Archiving && self.change.is_none()
    }
}

impl SharePartition {
    /// Returns true if [`SharePartition::dead_letters`] has an item.
    pub fn has_dead_letters(&self) -> bool {
        self.entries.values().any(InFlightEntry::is_due)
    }

    /// Returns the records whose dead letters are due, in offset order.
    pub fn dead_letters(&self, config: &SharePartitionConfig) -> impl Iterator<Item = DeadLetters> {
        self.entries.iter().filter(|(_, entry)| entry.is_due()).map(|(first, InFlightEntry { last, status, .. })| {
            let is_spent = status.deliveries >= config.max_deliveries;
            let likely = if is_spent { DeadLetterCause::DeliveryLimit } else { DeadLetterCause::Rejected };
            DeadLetters {
                span: Span { first: *first, last: *last },
                deliveries: status.deliveries,
                cause: status.cause.unwrap_or(likely),
            }
        })
    }

    /// Archives the archiving records in `spans`, whose dead letters are committed. Returns the change to persist. If
    /// that write fails, the records stay archived in memory.
    pub fn archive(&mut self, spans: &[Span], config: &SharePartitionConfig) -> Option<StateWrite> {
        let mut write = self.begin_write();
        for span in spans {
            for first in self.overlapping(*span) {
                let entry = &self.entries[&first];
                if entry.is_due() {
                    let part = Span { first: first.max(span.first), last: entry.last.min(span.last) };
                    self.change(part, RecordState::Archived, DeliveryAttempt::Counted, config, false, &mut write);
                }
            }
        }
        self.finish_write(write)
    }

    /// Returns the first offset that is archiving, or that a member may still reject.
    pub(super) fn first_for_dead_letter(&self, config: &SharePartitionConfig) -> Option<i64> {
        let may_need = |entry: &InFlightEntry| match entry.status.state {
            RecordState::Archiving => true,
            state => config.has_dead_letter_queue && (state == RecordState::Acquired || entry.change.is_some()),
        };
        self.entries.iter().find(|(_, entry)| may_need(entry)).map(|(first, _)| *first)
    }
}
