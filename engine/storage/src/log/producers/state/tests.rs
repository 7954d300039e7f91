use wire::record::BatchBuilder;
use wire::record::control::end_transaction_marker;

use super::*;

const ID: i64 = 7;

struct Partition {
    states: ProducerStates,
    end: i64,
    /// The undrained batches with their base offsets.
    undrained: Vec<(Vec<u8>, i64)>,
}

impl Partition {
    fn new() -> Partition {
        Partition { states: ProducerStates::default(), end: 0, undrained: Vec::new() }
    }

    fn try_append(&mut self, epoch: i16, sequence: i32, transactional: bool) -> SequenceCheck {
        self.try_append_of(ID, epoch, sequence, transactional)
    }

    /// Validates a batch of three records from producer `id`, and appends it if it is in sequence.
    fn try_append_of(&mut self, id: i64, epoch: i16, sequence: i32, transactional: bool) -> SequenceCheck {
        let mut batch = BatchBuilder::new().producer(id, epoch, sequence).transactional(transactional);
        (0..3).for_each(|_| batch.append(1000, None, Some(b"x"), &[]));
        let bytes = batch.finish();
        let view = BatchView::parse(&bytes).expect("the test batch is valid");
        let last_sequence = view.last_sequence();
        let wanted = IncomingBatch { producer_id: id, epoch, first_sequence: sequence, last_sequence, transactional };
        let verdict = self.states.check(&wanted);
        if verdict == SequenceCheck::Append {
            assert_eq!(self.states.apply(&view, self.end), None);
            self.undrained.push((bytes.to_vec(), self.end));
            self.end += 3;
        }
        verdict
    }

    fn try_end(
        &mut self,
        id: i64,
        epoch: i16,
        committed: bool,
        coordinator_epoch: i32,
    ) -> Result<Option<CompletedTransaction>, ErrorCode> {
        let marker = EndTransactionMarker { committed, producer_id: id, producer_epoch: epoch, coordinator_epoch };
        self.states.check_marker(&marker, false)?;
        let bytes = end_transaction_marker(&marker, 2000);
        let ended = self.states.apply(&BatchView::parse(&bytes).expect("the test batch is valid"), self.end);
        self.undrained.push((bytes.to_vec(), self.end));
        self.end += 1;
        Ok(ended)
    }

    fn drain(&mut self) {
        for (bytes, offset) in self.undrained.drain(..) {
            self.states.apply_drained(&BatchView::parse(&bytes).expect("the test batch is valid"), offset);
        }
    }
}

fn rejected(error: ErrorCode) -> SequenceCheck {
    SequenceCheck::Reject(error)
}

#[test]
fn sequences_follow_kafkas_rules() {
    let mut partition = Partition::new();
    assert_eq!(partition.try_append(3, 10, false), SequenceCheck::Append, "an unknown producer may start anywhere");
    assert_eq!(partition.try_append(3, 14, false), rejected(ErrorCode::OutOfOrderSequenceNumber));
    assert!(
        matches!(partition.try_append(3, 10, false), SequenceCheck::Duplicate(original) if original.base_offset == 0)
    );
    assert_eq!(partition.try_append(2, 13, false), rejected(ErrorCode::InvalidProducerEpoch));
    assert_eq!(partition.try_append(4, 13, false), rejected(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(partition.try_append(4, 0, false), SequenceCheck::Append);
}

#[test]
fn a_transaction_opens_with_its_first_batch_and_ends_with_its_marker() {
    let mut partition = Partition::new();
    assert_eq!(partition.try_append(0, 0, true), SequenceCheck::Append);
    assert_eq!(partition.try_append(0, 3, true), SequenceCheck::Append);
    assert_eq!(partition.states.first_open_offset(), Some(0));
    assert!(partition.states.has_open_transaction(ID, 0) && !partition.states.has_open_transaction(ID, 1));
    assert_eq!(partition.try_append(0, 6, false), rejected(ErrorCode::InvalidTxnState));
    let ended = partition.try_end(ID, 0, true, 5).expect("the marker is accepted").expect("a transaction was open");
    assert_eq!((ended.first_offset, ended.marker_offset, ended.aborted), (0, 6, None));
    assert_eq!(partition.states.first_open_offset(), None);
    assert_eq!(partition.try_append(0, 6, false), SequenceCheck::Append, "sequence numbers continue after the marker");
    assert_eq!(partition.try_end(ID, 0, true, 5), Ok(None), "a second marker ends nothing");
    assert_eq!(partition.try_end(ID, 0, true, 4), Err(ErrorCode::TransactionCoordinatorFenced));
}

#[test]
fn batch_is_not_a_duplicate_of_an_ended_transaction() {
    let mut partition = Partition::new();
    partition.try_append(0, 0, true);
    assert!(matches!(partition.try_append(0, 0, true), SequenceCheck::Duplicate(_)));
    partition.try_end(ID, 0, false, 0).expect("the marker is accepted");
    assert_eq!(partition.try_append(0, 0, true), rejected(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(partition.try_append(0, 3, true), SequenceCheck::Append);
    assert_eq!(partition.try_append(0, 0, true), rejected(ErrorCode::OutOfOrderSequenceNumber));
    assert!(matches!(partition.try_append(0, 3, true), SequenceCheck::Duplicate(_)));
}

#[test]
fn producer_is_pinned_until_abort_marker_is_drained() {
    for committed in [false, true] {
        let mut partition = Partition::new();
        partition.try_append(0, 0, true);
        partition.try_end(ID, 0, committed, 0).expect("the marker is accepted");
        partition.states.evict_unless_pinned(ID);
        // Drain only the records, then simulate a restart that replays the marker.
        let (bytes, offset) = partition.undrained.remove(0);
        partition.states.apply_drained(&BatchView::parse(&bytes).expect("the test batch is valid"), offset);
        let mut restored = ProducerStates::restore(partition.states.changes(true));
        let (marker, offset) = &partition.undrained[0];
        let ended = restored.apply(&BatchView::parse(marker).expect("the test batch is valid"), *offset);
        let is_reported = ended.and_then(|ended| ended.aborted).is_some_and(|aborted| aborted.first_offset == 0);
        assert_eq!(is_reported, !committed, "replay reports the aborted transaction for read_committed consumers");
        partition.drain();
        partition.states.evict_unless_pinned(ID);
        assert!(!partition.states.contains(ID), "the producer can be evicted once its marker is drained");
    }
}

#[test]
fn a_marker_with_the_next_epoch_fences_and_the_next_transaction_starts_at_zero() {
    let mut partition = Partition::new();
    partition.try_append(0, 0, true);
    partition.try_end(ID, 1, false, 0).expect("a newer epoch").expect("a transaction was open");
    assert_eq!(partition.try_append(0, 3, true), rejected(ErrorCode::InvalidProducerEpoch));
    assert_eq!(partition.try_append(1, 3, true), rejected(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(partition.try_append(1, 0, true), SequenceCheck::Append);
    assert_eq!(
        partition.try_end(ID, 0, false, 0),
        Err(ErrorCode::InvalidProducerEpoch),
        "a marker of the previous epoch is rejected"
    );
    let late = EndTransactionMarker { committed: true, producer_id: ID, producer_epoch: 1, coordinator_epoch: 0 };
    assert_eq!(
        partition.states.check_marker(&late, true),
        Err(ErrorCode::InvalidProducerEpoch),
        "a late marker of the previous transaction is rejected"
    );
    assert_eq!(partition.states.check_marker(&late, false), Ok(()), "transaction version 1 does not bump the epoch");
}

#[test]
fn oldest_open_transaction_limits_last_stable_offset() {
    let mut partition = Partition::new();
    partition.try_append_of(1, 0, 0, true);
    partition.try_append_of(2, 0, 0, true);
    let second = partition.try_end(2, 0, false, 0).expect("accepted").expect("a transaction was open");
    let entry = second.aborted.expect("the transaction was aborted");
    assert_eq!((entry.first_offset, entry.last_offset, entry.last_stable_offset), (3, 6, 0));
    let first = partition.try_end(1, 0, false, 0).expect("accepted").expect("a transaction was open");
    assert_eq!(first.aborted.map(|entry| entry.last_stable_offset), Some(8));
}

#[test]
fn coordinator_batches_need_no_sequence() {
    let mut partition = Partition::new();
    for _ in 0..3 {
        assert_eq!(partition.try_append(0, NO_SEQUENCE, true), SequenceCheck::Append);
    }
    assert_eq!(partition.try_append(1, NO_SEQUENCE, true), SequenceCheck::Append);
    assert_eq!(partition.try_append(0, NO_SEQUENCE, true), rejected(ErrorCode::InvalidProducerEpoch));
}

/// Encodes the partition's pending changes, applies them to `frames`, and returns their encoded size.
fn save_changes(partition: &mut Partition, frames: &mut ProducerChanges) -> usize {
    let changes = partition.states.changes(false);
    let mut bytes = Vec::new();
    changes.encode(&mut bytes);
    frames.update(ProducerChanges::decode(&mut &bytes[..]).expect("the encoded changes are valid"));
    bytes.len()
}

#[test]
fn everything_survives_a_checkpoint() {
    let mut partition = Partition::new();
    partition.try_append_of(1, 0, 0, true);
    partition.try_append_of(2, 4, 9, false);
    partition.try_end(3, 1, false, 6).expect("accepted");
    partition.drain();
    let restored = ProducerStates::restore(partition.states.changes(true));
    assert_eq!(restored.active(), partition.states.active());
    assert_eq!(restored.first_open_offset(), Some(0));
    let again = IncomingBatch { producer_id: 2, epoch: 4, first_sequence: 9, last_sequence: 11, transactional: false };
    assert!(matches!(restored.check(&again), SequenceCheck::Duplicate(original) if original.base_offset == 3));
}

#[test]
fn incremental_frames_hold_only_drained_changes() {
    let mut partition = Partition::new();
    for id in 0..100 {
        partition.try_append_of(id, 0, 0, false);
    }
    let mut frames = ProducerChanges::default();
    let nothing = save_changes(&mut partition, &mut frames);
    partition.drain();
    let all = save_changes(&mut partition, &mut frames);
    assert!(all > 100 * 50);
    assert_eq!(save_changes(&mut partition, &mut frames), nothing);
    partition.try_append_of(7, 0, 3, false);
    assert_eq!(save_changes(&mut partition, &mut frames), nothing, "an undrained batch is not checkpointed");
    partition.drain();
    partition.states.evict_unless_pinned(8);
    partition.states.evict_unless_pinned(9);
    partition.try_append_of(9, 0, 3, false);
    partition.try_append_of(100, 0, 0, false);
    partition.states.evict_unless_pinned(100);
    assert!(partition.states.has_removals());
    let few = save_changes(&mut partition, &mut frames);
    assert!(nothing < few && few < nothing + 250, "{few}");
    assert!(!partition.states.has_removals());
    partition.drain();
    save_changes(&mut partition, &mut frames);
    let restored = ProducerStates::restore(frames);
    assert_eq!(restored.active(), partition.states.active());
    assert!(!restored.contains(8) && restored.contains(9) && restored.len() == 99);
    // After a lost frame, a full snapshot is requested.
    let from_snapshot = ProducerStates::restore(partition.states.changes(true));
    assert_eq!(from_snapshot.active(), partition.states.active());
}
