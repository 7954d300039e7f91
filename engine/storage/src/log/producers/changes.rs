//! Producer state as stored in checkpoints: either all of a partition's producers or only those that changed.
//!
//! Each producer's state is reference-counted, so that the live log and a checkpoint being written can share it.
//! Sequence validation and fencing are in `super::state`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use engine_runtime::limits::BATCHES_PER_PRODUCER;
use wire::record::batch::{BatchView, NO_SEQUENCE};
use wire::record::control::EndTransactionMarker;

use super::aborted::RevokedTransaction;
use super::state::ActiveProducer;

/// A flag in the first byte of encoded [`ProducerChanges`]: they are a full snapshot.
const IS_SNAPSHOT: u8 = 1;
/// A flag in the same byte: a list of revoked transactions follows.
const HAS_REVOKED: u8 = 2;
/// A flag in the same byte: the range of the producer ids that were evicted early follows.
const HAS_EVICTED: u8 = 4;

/// The sequences and offsets of one appended batch, kept to detect duplicates.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProducerBatch {
    /// The sequence number of the first record; -1 if a coordinator wrote the batch on the producer's behalf.
    pub first_sequence: i32,
    /// The sequence number of the last record. Sequences wrap from `i32::MAX` to 0.
    pub last_sequence: i32,
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The offset of the batch's last record.
    pub last_offset: i64,
    /// The batch's largest timestamp, in milliseconds.
    pub timestamp: i64,
}

/// The state of one producer as of a given log offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Producer {
    pub(super) epoch: i16,
    /// The coordinator epoch of the last transaction marker; -1 if there was none.
    pub(super) coordinator_epoch: i32,
    /// The first offset of the producer's open transaction, if any.
    pub(super) open_since: Option<i64>,
    /// The last offset of the producer's latest batch or marker.
    pub(super) last_offset: i64,
    /// The timestamp of the producer's latest batch or marker, in milliseconds.
    pub(super) last_timestamp: i64,
    /// The latest batches of the current epoch. Empty if only a marker has been written in that epoch.
    batches: LastBatches,
}

/// A producer's latest batches, oldest first. Stored inline so that a producer needs only one allocation.
#[derive(Debug, Default, Clone)]
struct LastBatches {
    entries: [ProducerBatch; BATCHES_PER_PRODUCER],
    count: u8,
}

impl LastBatches {
    fn all(&self) -> &[ProducerBatch] {
        &self.entries[..usize::from(self.count)]
    }

    fn push(&mut self, batch: ProducerBatch) {
        if usize::from(self.count) == BATCHES_PER_PRODUCER {
            self.entries.rotate_left(1);
            self.count -= 1;
        }
        self.entries[usize::from(self.count)] = batch;
        self.count += 1;
    }
}

impl PartialEq for LastBatches {
    fn eq(&self, other: &LastBatches) -> bool {
        self.all() == other.all()
    }
}

impl Eq for LastBatches {}

impl Producer {
    pub(in crate::log) fn new(epoch: i16) -> Producer {
        Producer {
            epoch,
            coordinator_epoch: -1,
            open_since: None,
            last_offset: -1,
            last_timestamp: -1,
            batches: LastBatches::default(),
        }
    }

    /// Returns the producer's latest batches, oldest first.
    pub(super) fn batches(&self) -> &[ProducerBatch] {
        self.batches.all()
    }

    pub(super) fn apply_batch(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        self.enter_epoch(batch.producer_epoch());
        self.last_offset = base_offset + i64::from(batch.last_offset_delta());
        self.last_timestamp = batch.max_timestamp();
        self.batches.push(ProducerBatch {
            first_sequence: batch.base_sequence(),
            last_sequence: batch.last_sequence(),
            base_offset,
            last_offset: self.last_offset,
            timestamp: batch.max_timestamp(),
        });
        // Compaction keeps a producer's last batch without its records, and may have removed the marker after it.
        if batch.attributes().is_transactional() && batch.record_count() > 0 && self.open_since.is_none() {
            self.open_since = Some(base_offset);
        }
    }

    /// Applies a transaction marker. Returns the first offset of the transaction that it ends, if one was open.
    pub(super) fn apply_marker(&mut self, marker: &EndTransactionMarker, offset: i64, timestamp: i64) -> Option<i64> {
        self.enter_epoch(marker.producer_epoch);
        self.coordinator_epoch = marker.coordinator_epoch;
        self.last_offset = offset;
        self.last_timestamp = timestamp;
        self.open_since.take()
    }

    /// Returns the part of this state that stems from batches below `offset`, or `None` if there is none.
    pub(super) fn before(&self, offset: i64) -> Option<Producer> {
        if self.last_offset < offset {
            return Some(self.clone());
        }
        let mut batches = LastBatches::default();
        self.batches().iter().filter(|batch| batch.last_offset < offset).for_each(|batch| batches.push(*batch));
        let open_since = self.open_since.filter(|first| *first < offset);
        let last_offset = batches.all().last().map(|batch| batch.last_offset).max(open_since)?;
        Some(Producer { open_since, last_offset, batches, ..self.clone() })
    }

    /// Returns the producer's state as reported by DescribeProducers.
    pub(super) fn describe(&self, producer_id: i64) -> ActiveProducer {
        ActiveProducer {
            producer_id,
            epoch: self.epoch,
            last_sequence: self.batches().last().map_or(NO_SEQUENCE, |batch| batch.last_sequence),
            last_timestamp: self.last_timestamp,
            coordinator_epoch: self.coordinator_epoch,
            open_since: self.open_since.unwrap_or(-1),
        }
    }

    fn enter_epoch(&mut self, epoch: i16) {
        if self.epoch != epoch {
            self.batches = LastBatches::default();
            self.epoch = epoch;
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_i16_le(self.epoch);
        out.put_i32_le(self.coordinator_epoch);
        out.put_i64_le(self.open_since.unwrap_or(-1));
        out.put_i64_le(self.last_offset);
        out.put_i64_le(self.last_timestamp);
        out.put_u8(self.batches.count);
        for batch in self.batches() {
            out.put_i32_le(batch.first_sequence);
            out.put_i32_le(batch.last_sequence);
            out.put_i64_le(batch.base_offset);
            out.put_i64_le(batch.last_offset);
            out.put_i64_le(batch.timestamp);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Producer> {
        let epoch = bytes.try_get_i16_le().ok()?;
        let coordinator_epoch = bytes.try_get_i32_le().ok()?;
        let open_since = Some(bytes.try_get_i64_le().ok()?).filter(|offset| *offset >= 0);
        let last_offset = bytes.try_get_i64_le().ok()?;
        let last_timestamp = bytes.try_get_i64_le().ok()?;
        let mut batches = LastBatches::default();
        for _ in 0..bytes.try_get_u8().ok()? {
            batches.push(ProducerBatch {
                first_sequence: bytes.try_get_i32_le().ok()?,
                last_sequence: bytes.try_get_i32_le().ok()?,
                base_offset: bytes.try_get_i64_le().ok()?,
                last_offset: bytes.try_get_i64_le().ok()?,
                timestamp: bytes.try_get_i64_le().ok()?,
            });
        }
        Some(Producer { epoch, coordinator_epoch, open_since, last_offset, last_timestamp, batches })
    }
}

/// A partition's producer state as one checkpoint stores it: a full snapshot, or the changes since the previous
/// checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerChanges {
    /// True if `known` holds all of the partition's producers; false if it holds only those changed since the previous
    /// checkpoint.
    is_snapshot: bool,
    /// The ids of producers removed since the previous checkpoint. A producer that was removed and then added again
    /// appears both here and in the `known` map.
    removed: Vec<i64>,
    known: BTreeMap<i64, Arc<Producer>>,
    /// All revoked transactions, whether or not this is a snapshot.
    pub(in crate::log) revoked: Vec<RevokedTransaction>,
    /// The lowest and the highest id of the producers that were evicted although they may still repeat a batch.
    pub(super) evicted: Option<(i64, i64)>,
}

impl Default for ProducerChanges {
    /// Returns the state of a partition that has no producers. It is marked as a full snapshot, not as an empty list of
    /// changes.
    fn default() -> ProducerChanges {
        ProducerChanges::new(true, Vec::new())
    }
}

impl ProducerChanges {
    pub(in crate::log) fn new(is_snapshot: bool, removed: Vec<i64>) -> ProducerChanges {
        ProducerChanges { is_snapshot, removed, known: BTreeMap::new(), revoked: Vec::new(), evicted: None }
    }

    pub(super) fn add(&mut self, producer_id: i64, producer: Arc<Producer>) {
        self.known.insert(producer_id, producer);
    }

    /// Iterates over the producers as reported by DescribeProducers.
    pub fn describe(&self) -> impl Iterator<Item = ActiveProducer> {
        self.known.iter().map(|(id, producer)| producer.describe(*id))
    }

    pub(in crate::log) fn is_empty(&self) -> bool {
        self.known.is_empty() && self.revoked.is_empty()
    }

    /// Iterates over the open transactions, as the producer id and the offsets of the first and the last record.
    pub(in crate::log) fn open_transactions(&self) -> impl Iterator<Item = (i64, i64, i64)> {
        self.known.iter().filter_map(|(id, producer)| Some((*id, producer.open_since?, producer.last_offset)))
    }

    /// Ends the open transactions whose records are all below `offset`.
    pub(in crate::log) fn end_transactions_below(&mut self, offset: i64) {
        for producer in self.known.values_mut().filter(|it| it.open_since.is_some() && it.last_offset < offset) {
            Arc::make_mut(producer).open_since = None;
        }
    }

    /// Returns true if at most `max_producers` are listed, and batches below `end` can have led to this state.
    pub(in crate::log) fn is_plausible_below(&self, end: i64, max_producers: usize) -> bool {
        let is_range = |first: i64, last: i64| 0 <= first && first <= last && last < end;
        let mut open = BTreeSet::new();
        let is_plausible = |(id, producer): (&i64, &Arc<Producer>)| {
            *id >= 0
                // A marker of the highest id is a reset marker, which cannot end a transaction.
                && (*id < i64::MAX || producer.open_since.is_none())
                && (-1..end).contains(&producer.last_offset)
                && producer.open_since.is_none_or(|first| is_range(first, producer.last_offset) && open.insert(first))
                && producer.batches().iter().all(|batch| is_range(batch.base_offset, batch.last_offset))
        };
        self.known.len() + self.revoked.len() <= max_producers
            && self.known.iter().all(is_plausible)
            && self.revoked.iter().all(|it| it.producer_id >= 0 && is_range(it.first_offset, it.marker_offset))
    }

    pub(super) fn into_known(self) -> BTreeMap<i64, Arc<Producer>> {
        self.known
    }

    /// Applies the producer snapshot or changes from a `later` checkpoint.
    pub(in crate::log) fn update(&mut self, later: ProducerChanges) {
        if later.is_snapshot {
            *self = later;
            return;
        }
        later.removed.iter().for_each(|id| drop(self.known.remove(id)));
        self.known.extend(later.known);
        self.revoked = later.revoked;
        self.evicted = later.evicted;
    }

    pub(in crate::log) fn encode(&self, out: &mut Vec<u8>) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let contents = flag(self.evicted.is_some(), HAS_EVICTED) | flag(!self.revoked.is_empty(), HAS_REVOKED);
        out.put_u8(flag(self.is_snapshot, IS_SNAPSHOT) | contents);
        if let Some((min_id, max_id)) = self.evicted {
            out.put_i64_le(min_id);
            out.put_i64_le(max_id);
        }
        if !self.revoked.is_empty() {
            out.put_u32_le(self.revoked.len() as u32);
            for revoked in &self.revoked {
                out.put_i64_le(revoked.producer_id);
                out.put_i64_le(revoked.first_offset);
                out.put_i64_le(revoked.marker_offset);
            }
        }
        out.put_u32_le(self.removed.len() as u32);
        self.removed.iter().for_each(|id| out.put_i64_le(*id));
        out.put_u32_le(self.known.len() as u32);
        for (id, producer) in &self.known {
            out.put_i64_le(*id);
            producer.encode(out);
        }
    }

    /// Decodes the changes at the start of `bytes` and advances past them. Returns `None` if they are malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<ProducerChanges> {
        let flags = bytes.try_get_u8().ok()?;
        let evicted = match flags & HAS_EVICTED {
            0 => None,
            _ => Some((bytes.try_get_i64_le().ok()?, bytes.try_get_i64_le().ok()?)),
        };
        let mut revoked = Vec::new();
        for _ in 0..if flags & HAS_REVOKED == 0 { 0 } else { bytes.try_get_u32_le().ok()? } {
            revoked.push(RevokedTransaction {
                producer_id: bytes.try_get_i64_le().ok()?,
                first_offset: bytes.try_get_i64_le().ok()?,
                marker_offset: bytes.try_get_i64_le().ok()?,
            });
        }
        let removed = bytes.try_get_u32_le().ok()?;
        let removed = (0..removed).map(|_| bytes.try_get_i64_le().ok()).collect::<Option<_>>()?;
        let mut changes =
            ProducerChanges { revoked, evicted, ..ProducerChanges::new(flags & IS_SNAPSHOT != 0, removed) };
        for _ in 0..bytes.try_get_u32_le().ok()? {
            changes.known.insert(bytes.try_get_i64_le().ok()?, Arc::new(Producer::decode(bytes)?));
        }
        Some(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn producer(epoch: i16) -> Arc<Producer> {
        Arc::new(Producer::new(epoch))
    }

    fn changes(is_snapshot: bool, removed: &[i64], known: &[(i64, i16)]) -> ProducerChanges {
        let mut changes = ProducerChanges::new(is_snapshot, removed.to_vec());
        known.iter().for_each(|(id, epoch)| changes.add(*id, producer(*epoch)));
        changes
    }

    #[test]
    fn later_frames_update_state() {
        let mut state = changes(true, &[], &[(1, 0), (2, 0), (3, 0)]);
        state.update(changes(false, &[2, 3], &[(1, 5), (3, 1)]));
        assert_eq!(
            state,
            changes(true, &[], &[(1, 5), (3, 1)]),
            "a producer that was removed and added again is present"
        );
        state.update(changes(true, &[], &[(9, 0)]));
        assert_eq!(state, changes(true, &[], &[(9, 0)]));
    }

    #[test]
    fn round_trips_and_rejects_truncated_input() {
        let mut state = changes(false, &[4, 5], &[(1, 2), (7, 1)]);
        state.revoked.push(RevokedTransaction { producer_id: 7, first_offset: 2, marker_offset: 9 });
        let mut bytes = Vec::new();
        state.encode(&mut bytes);
        assert_eq!(ProducerChanges::decode(&mut &bytes[..]), Some(state));
        assert!((0..bytes.len()).all(|len| ProducerChanges::decode(&mut &bytes[..len]).is_none()));
    }

    #[test]
    fn the_encoding_matches_the_golden_file() {
        let mut batches = LastBatches::default();
        batches.push(ProducerBatch {
            first_sequence: 1,
            last_sequence: 2,
            base_offset: 3,
            last_offset: 4,
            timestamp: 5,
        });
        let producer = Producer {
            epoch: 6,
            coordinator_epoch: 7,
            open_since: Some(8),
            last_offset: 9,
            last_timestamp: 10,
            batches,
        };
        let full = ProducerChanges {
            is_snapshot: false,
            removed: vec![11],
            known: [(12, Arc::new(producer))].into(),
            revoked: vec![RevokedTransaction { producer_id: 13, first_offset: 14, marker_offset: 15 }],
            evicted: Some((16, 17)),
        };
        let encode = |state: ProducerChanges| {
            let mut bytes = Vec::new();
            state.encode(&mut bytes);
            assert_eq!(ProducerChanges::decode(&mut &bytes[..]), Some(state));
            bytes
        };
        engine_runtime::link::golden::Samples::default()
            .bytes("changes with every field", &encode(full))
            .bytes("a snapshot", &encode(ProducerChanges { evicted: Some((3, 4)), ..changes(true, &[], &[(1, 2)]) }))
            .check("producers", engine_runtime::version::Version::V1);
    }
}
