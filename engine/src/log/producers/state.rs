//! What a partition remembers of its producers: the last five batches of each, and its open transaction.
//!
//! Kafka's rules (ProducerAppendInfo, ProducerStateEntry): the same batch again is answered as its original,
//! a gap or an older duplicate is out of order, an older epoch is fenced, an unknown producer is accepted. A
//! transaction opens with its first batch and ends with a marker. Unlike with Kafka, no batch repeats one of a transaction that has
//! ended. Unlike Kafka's snapshot, which keeps the
//! last batch alone, all five survive a restart. What is known follows from the batches in the log alone, and what is
//! forgotten is for [`super::cache`] to say. Each producer is known as of the log end, and, as long as that
//! differs, as of the drained end, which is what a checkpoint needs. Invariant: a producer is not forgotten as long as a
//! replay from the drained end could need it to tell which records were aborted.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use super::aborted::AbortedTransaction;
use super::cache::{Place, ProducerMemory, Remembers};
pub(crate) use super::changes::ProducerBatch;
use super::changes::{Producer, ProducerChanges};
use crate::limits::{PRODUCER_BYTES, PRODUCER_COPY_BYTES};
use crate::protocol::ErrorCode;
use crate::record::batch::{BatchView, NO_SEQUENCE};
use crate::record::control::{EndTransactionMarker, parse_marker};

/// A batch with a producer id (≥ 0) that asks to be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Incoming {
    /// The producer.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The sequence of the first record; −1 if a coordinator writes for the producer, which has no numbering.
    pub first_sequence: i32,
    /// That of the last record.
    pub last_sequence: i32,
    /// Whether it belongs to a transaction.
    pub transactional: bool,
}

/// What to do with a batch of an idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// It is the next one.
    Append,
    /// It is in the log already, as this batch.
    Duplicate(ProducerBatch),
    /// It is refused with this error.
    Reject(ErrorCode),
}

/// A transaction that a marker has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ended {
    /// The offset of its first record.
    pub first_offset: i64,
    /// The offset of its marker.
    pub marker_offset: i64,
    /// Its entry in the transaction index, if it was aborted.
    pub aborted: Option<AbortedTransaction>,
}

/// A producer as DescribeProducers tells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveProducer {
    /// Its id.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The sequence of its last record, −1 for none.
    pub last_sequence: i32,
    /// The timestamp of its last batch or marker, in milliseconds.
    pub last_timestamp: i64,
    /// The coordinator's epoch in the last marker, −1 for none.
    pub coordinator_epoch: i32,
    /// Where its open transaction begins, −1 for none.
    pub open_since: i64,
}

/// The producers of a partition.
#[derive(Default)]
pub(crate) struct ProducerStates {
    states: Rc<RefCell<States>>,
    memory: ProducerMemory,
}

/// What is known of them.
#[derive(Default)]
struct States {
    slots: BTreeMap<i64, Slot>,
    /// Who has a transaction open, by its first offset. Follows from `slots`.
    open: BTreeMap<i64, i64>,
    /// Who has been forgotten and is in the checkpoint.
    forgotten: Vec<i64>,
}

impl Remembers for RefCell<States> {
    fn forget(&self, producer_id: i64) -> (Place, usize) {
        self.borrow_mut().forget(producer_id)
    }
}

struct Slot {
    /// As of the log end.
    newest: Arc<Producer>,
    /// As of the drained end: the same, once all that it has appended is in a segment. `None` if nothing is.
    drained: Option<Arc<Producer>>,
    /// The marker that aborted its last transaction, as long as that is in no segment.
    aborted_at: Option<i64>,
    saved: Saved,
    place: Place,
}

/// Whether the checkpoint has a producer as of the drained end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Saved {
    Never,
    Outdated,
    Current,
}

impl Slot {
    /// Whether it must not be forgotten: neither as of the log end nor as the checkpoint has it, from which a replay
    /// goes on to the transaction's marker. Of a transaction that is in no segment yet the next drain may bring the records
    /// there, and not the marker.
    fn is_pinned(&self) -> bool {
        let is_open = |producer: &Arc<Producer>| producer.open_since.is_some();
        is_open(&self.newest) || self.drained.as_ref().is_some_and(is_open) || self.aborted_at.is_some()
    }

    fn bytes(&self) -> usize {
        let is_apart = self.drained.as_ref().is_some_and(|drained| !Arc::ptr_eq(drained, &self.newest));
        PRODUCER_BYTES + if is_apart { PRODUCER_COPY_BYTES } else { 0 }
    }
}

impl States {
    /// Forgets a producer, which has no transaction open; gives its place and the bytes that it took.
    fn forget(&mut self, producer_id: i64) -> (Place, usize) {
        let slot = self.slots.remove(&producer_id).expect("who is forgotten was known");
        assert!(!slot.is_pinned(), "a producer with an open transaction is not forgotten");
        if slot.saved != Saved::Never {
            self.forgotten.push(producer_id);
        }
        (slot.place, slot.bytes())
    }

    fn newest(&self, producer_id: i64) -> Option<&Producer> {
        self.slots.get(&producer_id).map(|slot| &*slot.newest)
    }

    fn note_batch(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        let slot = self.slots.get_mut(&batch.producer_id()).expect("it has a slot");
        let producer = Arc::make_mut(&mut slot.newest);
        let was_open = producer.open_since.is_some();
        producer.note_batch(batch, base_offset);
        if !was_open && let Some(offset) = producer.open_since {
            self.open.insert(offset, batch.producer_id());
        }
    }

    fn note_marker(&mut self, marker: &EndTransactionMarker, offset: i64, timestamp: i64) -> Option<Ended> {
        let slot = self.slots.get_mut(&marker.producer_id).expect("it has a slot");
        let first_offset = Arc::make_mut(&mut slot.newest).note_marker(marker, offset, timestamp)?;
        self.open.remove(&first_offset);
        let last_stable_offset = self.first_open_offset().unwrap_or(offset + 1);
        let producer_id = marker.producer_id;
        if !marker.committed {
            self.slots.get_mut(&producer_id).expect("it has a slot").aborted_at = Some(offset);
        }
        let entry = AbortedTransaction { producer_id, first_offset, last_offset: offset, last_stable_offset };
        Some(Ended { first_offset, marker_offset: offset, aborted: (!marker.committed).then_some(entry) })
    }

    fn first_open_offset(&self) -> Option<i64> {
        self.open.first_key_value().map(|(offset, _)| *offset)
    }
}

fn next_sequence(last: i32) -> i32 {
    if last == i32::MAX { 0 } else { last + 1 }
}

impl ProducerStates {
    /// Those that a checkpoint and its later frames say.
    pub(in crate::log) fn restore(saved: ProducerChanges) -> ProducerStates {
        let states = ProducerStates::default();
        for (id, producer) in saved.into_known() {
            states.enter(id, &producer, Some(producer.clone()));
        }
        states
    }

    /// They are as they were at an earlier end of the log: these, and no others.
    pub(in crate::log) fn go_back(&mut self, known: ProducerChanges) {
        if planted!(CutKeepsProducers) {
            return;
        }
        let slots = std::mem::take(&mut self.states.borrow_mut().slots);
        for (id, slot) in slots {
            self.memory.leave(slot.place, slot.bytes());
            if slot.saved != Saved::Never {
                self.states.borrow_mut().forgotten.push(id);
            }
        }
        self.states.borrow_mut().open.clear();
        for (id, producer) in known.into_known() {
            self.enter(id, &producer, Some(producer.clone()));
        }
        self.memory.keep_to_bound();
    }

    /// All that are known as of the drained end.
    pub(in crate::log) fn at_drained_end(&self) -> ProducerChanges {
        let mut known = ProducerChanges::default();
        for (id, slot) in &self.states.borrow().slots {
            slot.drained.iter().for_each(|drained| known.add(*id, drained.clone()));
        }
        known
    }

    /// All that are known as of the log end.
    pub(in crate::log) fn at_log_end(&self) -> ProducerChanges {
        let mut known = ProducerChanges::default();
        self.states.borrow().slots.iter().for_each(|(id, slot)| known.add(*id, slot.newest.clone()));
        known
    }

    /// From now on they are remembered in `memory`, as long as there is room.
    pub(in crate::log) fn count_in(&mut self, memory: &ProducerMemory) {
        for slot in self.states.borrow().slots.values() {
            self.memory.leave(slot.place, slot.bytes());
        }
        self.memory = memory.clone();
        for (id, slot) in &mut self.states.borrow_mut().slots {
            slot.place = memory.enter(&self.states, *id, slot.is_pinned(), slot.bytes());
        }
        memory.keep_to_bound();
    }

    /// What its partition remembers of producers besides is remembered there too.
    pub(crate) fn memory(&self) -> &ProducerMemory {
        &self.memory
    }

    fn enter(&self, id: i64, newest: &Arc<Producer>, drained: Option<Arc<Producer>>) {
        let mut states = self.states.borrow_mut();
        if let Some(offset) = newest.open_since {
            states.open.insert(offset, id);
        }
        let saved = if drained.is_some() { Saved::Outdated } else { Saved::Never };
        let mut slot = Slot { newest: newest.clone(), drained, aborted_at: None, saved, place: Place::default() };
        slot.place = self.memory.enter(&self.states, id, slot.is_pinned(), slot.bytes());
        states.slots.insert(id, slot);
    }

    /// Judges a batch before it is appended.
    pub(crate) fn check(&self, batch: &Incoming) -> SequenceCheck {
        let states = self.states.borrow();
        let Some(producer) = states.newest(batch.producer_id) else { return SequenceCheck::Append };
        if batch.epoch < producer.epoch {
            return SequenceCheck::Reject(ErrorCode::InvalidProducerEpoch);
        }
        let numbered = batch.first_sequence != NO_SEQUENCE;
        let same = |known: &&ProducerBatch| {
            known.first_sequence == batch.first_sequence && known.last_sequence == batch.last_sequence
        };
        if let Some(original) =
            producer.batches().iter().find(same).filter(|_| numbered && batch.epoch == producer.epoch)
        {
            // librdkafka numbers anew what it has given up at an abort, also if that was stored: these are other records.
            let has_ended = batch.transactional && producer.open_since.is_none_or(|open| original.base_offset < open);
            if planted!(RepeatsEndedTransaction) {
                return SequenceCheck::Duplicate(*original);
            }
            return match has_ended {
                true => SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber),
                false => SequenceCheck::Duplicate(*original),
            };
        }
        let last = producer.batches().last().filter(|_| batch.epoch == producer.epoch);
        // A producer that is known, but not in this epoch, begins at 0.
        if numbered && batch.first_sequence != last.map_or(0, |last| next_sequence(last.last_sequence)) {
            return SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber);
        }
        if producer.open_since.is_some() && !batch.transactional {
            return SequenceCheck::Reject(ErrorCode::InvalidTxnState);
        }
        SequenceCheck::Append
    }

    /// Judges a marker before it is appended. If `bumped`, the coordinator raised the epoch for it (KIP-890):
    /// one that is no newer than the open transaction's data belongs to an earlier transaction.
    ///
    /// # Errors
    /// INVALID_PRODUCER_EPOCH or TRANSACTION_COORDINATOR_FENCED.
    pub(crate) fn check_marker(&self, marker: &EndTransactionMarker, bumped: bool) -> Result<(), ErrorCode> {
        let states = self.states.borrow();
        let Some(producer) = states.newest(marker.producer_id) else { return Ok(()) };
        let late = bumped && producer.open_since.is_some() && marker.producer_epoch == producer.epoch;
        let mut is_fenced = marker.producer_epoch < producer.epoch || late;
        if planted!(MarkerOfPreviousEpochAccepted) {
            is_fenced = false;
        }
        if is_fenced {
            return Err(ErrorCode::InvalidProducerEpoch);
        }
        if marker.coordinator_epoch < producer.coordinator_epoch {
            return Err(ErrorCode::TransactionCoordinatorFenced);
        }
        Ok(())
    }

    /// Whether the producer has a transaction open in this epoch.
    pub(crate) fn has_open_transaction(&self, producer_id: i64, epoch: i16) -> bool {
        let states = self.states.borrow();
        states.newest(producer_id).is_some_and(|producer| producer.open_since.is_some() && producer.epoch == epoch)
    }

    /// Whether somebody is remembered only because the end of his transaction is in no segment yet.
    pub(in crate::log) fn holds_ended(&self) -> bool {
        self.states.borrow().slots.values().any(|slot| slot.is_pinned() && slot.newest.open_since.is_none())
    }

    /// Whether anything is known of the producer.
    pub(crate) fn knows(&self, producer_id: i64) -> bool {
        self.states.borrow().slots.contains_key(&producer_id)
    }

    /// Whether so many producers of the core cannot be forgotten that no other is to open its first transaction here.
    pub(crate) fn is_full_of_transactions(&self) -> bool {
        self.memory.is_full_of_pinned()
    }

    /// The first offset of the transaction that was opened first, of those that are open.
    pub(crate) fn first_open_offset(&self) -> Option<i64> {
        self.states.borrow().first_open_offset()
    }

    /// The same, of those that have a batch at or above `offset`.
    pub(in crate::log) fn first_open_offset_beyond(&self, offset: i64) -> Option<i64> {
        let states = self.states.borrow();
        let reaches = |(first, id): &(&i64, &i64)| **first >= offset || states.slots[*id].newest.last_offset >= offset;
        states.open.iter().find(reaches).map(|(first, _)| *first)
    }

    /// Remembers a batch that stands at `base_offset`; one without a producer id leaves no trace. Gives the
    /// transaction that it ends, if it is a marker of one that is open.
    pub(crate) fn note(&mut self, batch: &BatchView<'_>, base_offset: i64) -> Option<Ended> {
        let Said { producer_id, epoch, marker } = Said::by(batch)?;
        if !self.knows(producer_id) {
            self.enter(producer_id, &Arc::new(Producer::new(epoch)), None);
        }
        let ended = self.with_slot(producer_id, |states| match marker {
            Some(marker) => states.note_marker(&marker, base_offset, batch.max_timestamp()),
            None => {
                states.note_batch(batch, base_offset);
                None
            }
        });
        self.memory.keep_to_bound();
        ended
    }

    /// A batch that has been noted is in a segment. Of who has been forgotten meanwhile nothing is remembered.
    pub(in crate::log) fn note_drained(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        let Some(Said { producer_id, epoch, marker }) = Said::by(batch) else { return };
        if !self.knows(producer_id) {
            return;
        }
        self.with_slot(producer_id, |states| {
            let slot = states.slots.get_mut(&producer_id).expect("it is known");
            slot.aborted_at = slot.aborted_at.filter(|marker| *marker > base_offset);
            if slot.saved == Saved::Current {
                slot.saved = Saved::Outdated;
            }
            let drained = slot.drained.get_or_insert_with(|| Arc::new(Producer::new(epoch)));
            let producer = Arc::make_mut(drained);
            match marker {
                Some(marker) => drop(producer.note_marker(&marker, base_offset, batch.max_timestamp())),
                None => producer.note_batch(batch, base_offset),
            }
            if producer.last_offset == slot.newest.last_offset {
                slot.drained = Some(slot.newest.clone());
            }
        });
        self.memory.keep_to_bound();
    }

    /// Does `act`, which uses that producer, and counts what it comes to.
    fn with_slot<T>(&self, producer_id: i64, act: impl FnOnce(&mut States) -> T) -> T {
        let mut states = self.states.borrow_mut();
        let before = states.slots.get(&producer_id).map_or(0, Slot::bytes);
        let result = act(&mut states);
        let slot = &states.slots[&producer_id];
        self.memory.used(slot.place, slot.is_pinned(), before, slot.bytes());
        result
    }

    /// Forgets the producer, if it is known and has no transaction open.
    pub(in crate::log) fn forget_unless_open(&mut self, producer_id: i64) {
        let mut states = self.states.borrow_mut();
        if states.slots.get(&producer_id).is_some_and(|slot| !slot.is_pinned()) {
            let (place, bytes) = states.forget(producer_id);
            self.memory.leave(place, bytes);
        }
    }

    /// What has changed as of the drained end since this was last asked, or all that is known. It must get into the
    /// checkpoint, or the next one must ask for all.
    pub(in crate::log) fn changes(&mut self, whole: bool) -> ProducerChanges {
        let states = &mut *self.states.borrow_mut();
        let forgotten = std::mem::take(&mut states.forgotten);
        let mut changes = ProducerChanges::new(whole, if whole { Vec::new() } else { forgotten });
        for (id, slot) in &mut states.slots {
            if let Some(drained) = slot.drained.as_ref().filter(|_| whole || slot.saved != Saved::Current) {
                if planted!(CheckpointLeavesOutProducer) && !whole && slot.saved == Saved::Outdated {
                    slot.saved = Saved::Current;
                    continue;
                }
                let mut said = drained;
                if planted!(SnapshotHoldsCutOffBatch) {
                    said = &slot.newest;
                }
                changes.add(*id, said.clone());
                slot.saved = Saved::Current;
            }
        }
        changes
    }

    /// Whether the checkpoint names somebody who has been forgotten.
    pub(in crate::log) fn has_forgotten(&self) -> bool {
        !self.states.borrow().forgotten.is_empty()
    }

    /// How many producers are remembered.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.states.borrow().slots.len()
    }

    /// Whether the batch is the last of a producer that is known: replicas learn of its sequence or epoch from it.
    pub(in crate::log) fn is_last(&self, batch: &BatchView<'_>) -> bool {
        let states = self.states.borrow();
        let Some(producer) = states.newest(batch.producer_id()) else { return false };
        match producer.batches().last() {
            Some(last) => last.last_offset == batch.last_offset(),
            None => producer.last_offset == batch.last_offset(),
        }
    }

    /// All of them, by id.
    pub(crate) fn active(&self) -> Vec<ActiveProducer> {
        self.states.borrow().slots.iter().map(|(id, slot)| slot.newest.told(*id)).collect()
    }
}

impl Drop for ProducerStates {
    fn drop(&mut self) {
        self.states.borrow().slots.values().for_each(|slot| self.memory.leave(slot.place, slot.bytes()));
    }
}

/// Of whom a batch says something.
struct Said {
    producer_id: i64,
    epoch: i16,
    marker: Option<EndTransactionMarker>,
}

impl Said {
    /// `None` if it says nothing of producers, as control records of other types do not.
    fn by(batch: &BatchView<'_>) -> Option<Said> {
        let (producer_id, epoch) = (batch.producer_id(), batch.producer_epoch());
        let is_control = batch.attributes().is_control();
        match is_control.then(|| parse_marker(batch).ok().flatten()) {
            _ if producer_id < 0 => None,
            None => Some(Said { producer_id, epoch, marker: None }),
            Some(marker) => marker.map(|marker| Said {
                producer_id: marker.producer_id,
                epoch: marker.producer_epoch,
                marker: Some(marker),
            }),
        }
    }
}

#[cfg(test)]
mod tests;
