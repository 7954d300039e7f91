//! Producers of whom a partition has refused a batch for now: for want of room, or as a follower.
//!
//! A log takes any sequence from a producer that it does not know, as Kafka's does. So with several batches in
//! flight, of which the first finds a full disk and the next one room again, the next would be taken before it: a
//! hole that the first one's repetition cannot fill any more. Here it is remembered which sequence must come first. A
//! restart forgets it: then the connection is gone too, and the producer begins with its first batch.
//!
//! What is in flight behind such a batch is refused for now too. Told that it is out of order, as by Kafka, librdkafka begins a new epoch
//! and sends all again that it has no answer to, also what is stored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::limits::PRODUCER_NOTE_BYTES;
use crate::log::producers::cache::{Place, ProducerMemory, Remembers};
use crate::log::producers::state::Incoming;
use crate::protocol::ErrorCode;
use crate::record::batch::NO_SEQUENCE;

/// So many batches may be in flight behind one that was refused. Further ones are out of order: the log may have lost what they follow.
const IN_FLIGHT_BEHIND: u8 = 4;

/// See the module.
pub(crate) struct Refusals {
    refused: Rc<RefCell<Refused>>,
    memory: ProducerMemory,
}

/// By producer id: the epoch, the lowest sequence that was refused, how many batches have come behind that since, and the producer's
/// place in the memory.
#[derive(Default)]
struct Refused(BTreeMap<i64, (i16, i32, u8, Place)>);

impl Remembers for RefCell<Refused> {
    fn forget(&self, producer_id: i64) -> (Place, usize) {
        let (.., place) = self.borrow_mut().0.remove(&producer_id).expect("who is forgotten was refused");
        (place, PRODUCER_NOTE_BYTES)
    }
}

impl Refusals {
    /// None, which are remembered in `memory`, as long as there is room.
    pub(crate) fn new(memory: ProducerMemory) -> Refusals {
        Refusals { refused: Rc::default(), memory }
    }

    /// A batch that its producer is going to send again was refused.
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

    /// What a batch is told that the log is not to take yet, if it would overtake one that was refused.
    pub(crate) fn hold_back(&mut self, batch: &Incoming) -> Option<ErrorCode> {
        let mut refused = self.refused.borrow_mut();
        let (epoch, sequence, behind, _) = refused.0.get_mut(&batch.producer_id)?;
        if *epoch != batch.epoch || batch.first_sequence <= *sequence {
            return None;
        }
        *behind = behind.saturating_add(1);
        // Clients send it again, and know that it is not stored.
        Some(if *behind <= IN_FLIGHT_BEHIND {
            ErrorCode::NotEnoughReplicas
        } else {
            ErrorCode::OutOfOrderSequenceNumber
        })
    }

    /// The log has taken a batch of the producer.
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
        assert!(refusals.hold_back(&batch(7, 0, 3)).is_none(), "the one that was refused itself");
        assert!(refusals.hold_back(&batch(7, 1, 5)).is_none(), "a new epoch begins anew");
        assert!(refusals.hold_back(&batch(8, 0, 5)).is_none());
        refusals.settled(7);
        assert!(refusals.hold_back(&batch(7, 0, 5)).is_none());
    }
}
