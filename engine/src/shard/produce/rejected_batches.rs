//! Preserves producer ordering after a batch is rejected with a retriable error (out of space, or not the leader).
//!
//! As in Kafka, a log accepts any sequence number from a producer it does not know. If the first of several in-flight
//! batches hits a full disk and the second finds space, the second would be appended and the retry of the first could
//! never fill the gap. This module remembers which sequence must be appended first. The state need not survive a
//! restart: the connection is lost too, so the producer resends from its first batch.
//!
//! The batches in flight after the rejected one also get a retriable error. Given Kafka's
//! `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka would bump its epoch and resend every unacknowledged batch, including
//! ones already stored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::limits::PRODUCER_NOTE_BYTES;
use crate::log::producers::cache::{Place, ProducerMemory, Remembers};
use crate::log::producers::state::Incoming;
use crate::protocol::ErrorCode;
use crate::record::batch::NO_SEQUENCE;

/// Maximum number of batches after a rejected one that get a retriable error. Further ones are reported as out of
/// order, because the log may really have lost their predecessors.
const IN_FLIGHT_BEHIND: u8 = 4;

/// Tracks, per producer, the first batch that a partition rejected with a retriable error, so that later batches cannot
/// overtake its retry.
pub(crate) struct Refusals {
    refused: Rc<RefCell<Refused>>,
    memory: ProducerMemory,
}

/// Maps a producer id to its epoch, the lowest rejected sequence, the number of later batches seen since, and its slot
/// in the producer state memory.
#[derive(Default)]
struct Refused(BTreeMap<i64, (i16, i32, u8, Place)>);

impl Remembers for RefCell<Refused> {
    fn forget(&self, producer_id: i64) -> (Place, usize) {
        let (.., place) = self.borrow_mut().0.remove(&producer_id).expect("an evicted producer must have a rejection entry");
        (place, PRODUCER_NOTE_BYTES)
    }
}

impl Refusals {
    /// Creates an empty tracker. Entries are charged to `memory` and may be evicted when it is full.
    pub(crate) fn new(memory: ProducerMemory) -> Refusals {
        Refusals { refused: Rc::default(), memory }
    }

    /// Records a rejected batch that the producer will resend.
    pub(crate) fn note(&mut self, producer_id: i64, epoch: i16, first_sequence: i32) {
        if producer_id < 0 || first_sequence == NO_SEQUENCE {
            return;
        }
        let known = self.refused.borrow().0.get(&producer_id).copied();
        let sequence = match known {
            Some((known, sequence, ..)) if known == epoch => sequence.min(first_sequence),
            _ => first_sequence,
        };
        let place = match known {
            Some((.., place)) => {
                self.memory.used(place, false, PRODUCER_NOTE_BYTES, PRODUCER_NOTE_BYTES);
                place
            }
            None => self.memory.enter(&self.refused, producer_id, false, PRODUCER_NOTE_BYTES),
        };
        self.refused.borrow_mut().0.insert(producer_id, (epoch, sequence, 0, place));
        self.memory.keep_to_bound();
    }

    /// Returns the error for `batch` if it would overtake a rejected batch of the same producer, otherwise `None`.
    pub(crate) fn hold_back(&mut self, batch: &Incoming) -> Option<ErrorCode> {
        let mut refused = self.refused.borrow_mut();
        let (epoch, sequence, behind, _) = refused.0.get_mut(&batch.producer_id)?;
        if *epoch != batch.epoch || batch.first_sequence <= *sequence {
            return None;
        }
        *behind = behind.saturating_add(1);
        // Clients retry on `NOT_ENOUGH_REPLICAS` and know that the batch was not stored.
        Some(if *behind <= IN_FLIGHT_BEHIND {
            ErrorCode::NotEnoughReplicas
        } else {
            ErrorCode::OutOfOrderSequenceNumber
        })
    }

    /// Clears the producer's entry after one of its batches was accepted.
    pub(crate) fn settled(&mut self, producer_id: i64) {
        if let Some((.., place)) = self.refused.borrow_mut().0.remove(&producer_id) {
            self.memory.leave(place, PRODUCER_NOTE_BYTES);
        }
    }
}

impl Drop for Refusals {
    fn drop(&mut self) {
        self.refused.borrow().0.values().for_each(|(.., place)| self.memory.leave(*place, PRODUCER_NOTE_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_overtakes_what_was_refused() {
        let batch = |producer_id, epoch, first_sequence| Incoming {
            producer_id,
            epoch,
            first_sequence,
            last_sequence: first_sequence,
            transactional: false,
        };
        let mut refusals = Refusals::new(ProducerMemory::default());
        refusals.note(7, 0, 3);
        refusals.note(7, 0, 5);
        refusals.note(-1, -1, NO_SEQUENCE);
        for _ in 0..IN_FLIGHT_BEHIND {
            assert_eq!(refusals.hold_back(&batch(7, 0, 5)), Some(ErrorCode::NotEnoughReplicas));
        }
        assert_eq!(refusals.hold_back(&batch(7, 0, 5)), Some(ErrorCode::OutOfOrderSequenceNumber));
        assert!(refusals.hold_back(&batch(7, 0, 3)).is_none(), "the retry of the rejected batch must be accepted");
        assert!(refusals.hold_back(&batch(7, 1, 5)).is_none(), "a new producer epoch must not be held back");
        assert!(refusals.hold_back(&batch(8, 0, 5)).is_none());
        refusals.settled(7);
        assert!(refusals.hold_back(&batch(7, 0, 5)).is_none());
    }
}
