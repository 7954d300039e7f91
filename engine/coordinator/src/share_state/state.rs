//! The durable state of a share partition and its encoding as log records.

use std::collections::BTreeMap;

use wire::protocol::data::share_snapshot_value::{self, ShareSnapshotValue};
use wire::protocol::data::share_update_value::{self, ShareUpdateValue};
use wire::protocol::data::{ShareSnapshotKey, ShareUpdateKey};
use wire::protocol::messages::{read_share_group_state, write_share_group_state};
use wire::protocol::value::{encode_key, encode_value};

use super::{SharePartitionKey, UNKNOWN, completed_from_field};
use crate::Record;

/// A range of offsets with the same delivery state and delivery count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    /// The first offset of the range.
    pub first: i64,
    /// The last offset of the range, inclusive.
    pub last: i64,
    /// The share group's delivery state for these records, such as available or acknowledged, as a `RecordState` code.
    pub state: i8,
    /// How many times the records have been delivered.
    pub deliveries: i16,
}

impl Batch {
    /// Returns true if the offsets form a non-empty range that can exist in a log.
    pub(crate) fn is_valid_range(&self) -> bool {
        0 <= self.first && self.first <= self.last && self.last < i64::MAX
    }

    fn state_and_count(&self) -> (i8, i16) {
        (self.state, self.deliveries)
    }
}

impl From<&write_share_group_state::StateBatch> for Batch {
    fn from(batch: &write_share_group_state::StateBatch) -> Batch {
        Batch {
            first: batch.first_offset,
            last: batch.last_offset,
            state: batch.delivery_state,
            deliveries: batch.delivery_count,
        }
    }
}

impl From<&Batch> for read_share_group_state::StateBatch {
    fn from(batch: &Batch) -> read_share_group_state::StateBatch {
        read_share_group_state::StateBatch {
            first_offset: batch.first,
            last_offset: batch.last,
            delivery_state: batch.state,
            delivery_count: batch.deliveries,
        }
    }
}

/// Combines two lists of offset ranges with their delivery states. Where ranges overlap, `new` overrides `known`, and
/// later ranges override earlier ones. Merges adjacent ranges of equal state and count, and drops offsets below
/// `start_offset` (−1 keeps all).
pub(crate) fn combine(known: &[Batch], new: &[Batch], start_offset: i64) -> Vec<Batch> {
    let mut all: BTreeMap<i64, Batch> = BTreeMap::new();
    for batch in known.iter().chain(new).filter(|batch| batch.is_valid_range()) {
        let floor = all.range(..batch.first).next_back().filter(|(_, old)| old.last >= batch.first);
        let from = floor.map_or(batch.first, |(first, _)| *first);
        let overlapped: Vec<Batch> = all.range(from..=batch.last).map(|(_, old)| *old).collect();
        for old in overlapped {
            all.remove(&old.first);
            if old.first < batch.first {
                all.insert(old.first, Batch { last: batch.first - 1, ..old });
            }
            if old.last > batch.last {
                all.insert(batch.last + 1, Batch { first: batch.last + 1, ..old });
            }
        }
        all.insert(batch.first, *batch);
    }
    let mut combined: Vec<Batch> = Vec::with_capacity(all.len());
    for mut batch in all.into_values().filter(|batch| batch.last >= start_offset) {
        batch.first = batch.first.max(start_offset);
        match combined.last_mut() {
            Some(last) if last.last + 1 == batch.first && last.state_and_count() == batch.state_and_count() => {
                last.last = batch.last
            }
            _ => combined.push(batch),
        }
    }
    combined.shrink_to_fit();
    combined
}

/// The durable state of one share partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ShareState {
    /// The sequence number of this share partition's latest snapshot record. It increases with each snapshot.
    pub snapshot_epoch: i32,
    /// The epoch given when the share partition was last initialized or reset. Requests with an older epoch are
    /// rejected.
    pub state_epoch: i32,
    /// The leader epoch of the partition leader that last updated this state.
    pub leader_epoch: i32,
    /// The share partition's start offset. It is −1 if not yet set, in which case the partition leader chooses it.
    pub start_offset: i64,
    /// The number of offsets from the start offset on whose delivery is complete, if known.
    pub completed: Option<i32>,
    /// When the share partition's latest snapshot was created, in milliseconds since the Unix epoch.
    ///
    /// A snapshot is sometimes appended to the log again, so that older records can be deleted. That does not change
    /// this time.
    pub created_ms: i64,
    /// When a snapshot record of this share partition was last written to the log, in milliseconds since the Unix
    /// epoch.
    pub written_ms: i64,
    /// The share partition's offset ranges from its start offset on, each with its delivery state and delivery count.
    pub batches: Vec<Batch>,
    /// The number of incremental update records written for this share partition since its last full snapshot record.
    pub updates: u32,
}

impl ShareState {
    /// Merges the delivery states in `batches` into the share partition's state, and sets its leader epoch, start
    /// offset and number of completed records. A `leader_epoch` or `start_offset` of −1 leaves that field unchanged.
    pub(crate) fn apply(&mut self, leader_epoch: i32, start_offset: i64, completed: Option<i32>, batches: &[Batch]) {
        self.completed = completed;
        if leader_epoch != UNKNOWN {
            self.leader_epoch = leader_epoch;
        }
        if start_offset != i64::from(UNKNOWN) {
            self.start_offset = start_offset;
        }
        self.batches = combine(&self.batches, batches, self.start_offset);
    }

    /// Applies an update record from the log.
    pub(crate) fn apply_update_record(&mut self, value: ShareUpdateValue) {
        let batch = |batch: &share_update_value::StateBatch| Batch {
            first: batch.first_offset,
            last: batch.last_offset,
            state: batch.delivery_state,
            deliveries: batch.delivery_count,
        };
        let batches: Vec<Batch> = value.state_batches.iter().map(batch).collect();
        self.apply(
            value.leader_epoch,
            value.start_offset,
            completed_from_field(value.delivery_complete_count),
            &batches,
        );
        self.updates += 1;
    }

    /// Builds the state from a snapshot record.
    pub(crate) fn from_snapshot(value: ShareSnapshotValue) -> ShareState {
        let batch = |batch: &share_snapshot_value::StateBatch| Batch {
            first: batch.first_offset,
            last: batch.last_offset,
            state: batch.delivery_state,
            deliveries: batch.delivery_count,
        };
        ShareState {
            snapshot_epoch: value.snapshot_epoch,
            state_epoch: value.state_epoch,
            leader_epoch: value.leader_epoch,
            start_offset: value.start_offset,
            completed: completed_from_field(value.delivery_complete_count),
            created_ms: value.create_timestamp,
            written_ms: value.write_timestamp,
            batches: value.state_batches.iter().map(batch).collect(),
            updates: 0,
        }
    }
}

/// The panic message used if a share state record cannot be encoded. Encoding fails only if the group id is too long
/// for its length field. That cannot happen, because the id comes from a request, which has the same length limit.
const STRINGS_FIT: &str = "the group id came from a request, so it fits in a record";

fn snapshot_key(key: &SharePartitionKey) -> bytes::Bytes {
    let key = ShareSnapshotKey { group_id: (&*key.group).into(), topic_id: key.topic_id, partition: key.partition };
    encode_key(&key).expect(STRINGS_FIT)
}

/// Encodes the full state as a snapshot record.
pub(crate) fn snapshot_record(key: &SharePartitionKey, state: &ShareState) -> Record {
    let batch = |batch: &Batch| share_snapshot_value::StateBatch {
        first_offset: batch.first,
        last_offset: batch.last,
        delivery_state: batch.state,
        delivery_count: batch.deliveries,
    };
    let value = ShareSnapshotValue {
        snapshot_epoch: state.snapshot_epoch,
        state_epoch: state.state_epoch,
        leader_epoch: state.leader_epoch,
        start_offset: state.start_offset,
        delivery_complete_count: state.completed.unwrap_or(UNKNOWN),
        create_timestamp: state.created_ms,
        write_timestamp: state.written_ms,
        state_batches: state.batches.iter().map(batch).collect(),
    };
    Record { key: snapshot_key(key), value: Some(encode_value(&value, 0).expect(STRINGS_FIT)) }
}

/// Encodes a change to a share partition's state as a `ShareUpdate` record for the share coordinator's log.
pub(crate) fn update_record(
    key: &SharePartitionKey,
    snapshot_epoch: i32,
    leader_epoch: i32,
    start_offset: i64,
    completed: Option<i32>,
    batches: &[Batch],
) -> Record {
    let batch = |batch: &Batch| share_update_value::StateBatch {
        first_offset: batch.first,
        last_offset: batch.last,
        delivery_state: batch.state,
        delivery_count: batch.deliveries,
    };
    let state_batches = batches.iter().map(batch).collect();
    let delivery_complete_count = completed.unwrap_or(UNKNOWN);
    let value = ShareUpdateValue { snapshot_epoch, leader_epoch, start_offset, delivery_complete_count, state_batches };
    let key = ShareUpdateKey { group_id: (&*key.group).into(), topic_id: key.topic_id, partition: key.partition };
    Record { key: encode_key(&key).expect(STRINGS_FIT), value: Some(encode_value(&value, 0).expect(STRINGS_FIT)) }
}

/// Returns the tombstone that deletes a share partition's state.
pub(crate) fn tombstone(key: &SharePartitionKey) -> Record {
    Record { key: snapshot_key(key), value: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first: i64, last: i64, state: i8, deliveries: i16) -> Batch {
        Batch { first, last, state, deliveries }
    }

    #[test]
    fn combine_overrides_merges_and_trims() {
        let known = [batch(0, 9, 0, 1), batch(20, 29, 2, 1)];
        assert_eq!(
            combine(&known, &[batch(5, 24, 4, 3)], -1),
            [batch(0, 4, 0, 1), batch(5, 24, 4, 3), batch(25, 29, 2, 1)]
        );
        assert_eq!(combine(&known, &[batch(10, 19, 2, 1)], 5), [batch(5, 9, 0, 1), batch(10, 29, 2, 1)]);
        assert_eq!(combine(&known, &[batch(3, 3, 0, 2)], 0).len(), 4);
        assert_eq!(combine(&known, &[], 30), []);
        assert_eq!(combine(&[], &[batch(1, 1, 2, 1), batch(2, 2, 2, 1), batch(1, 2, 2, 1)], -1), [batch(1, 2, 2, 1)]);
        assert_eq!(combine(&[], &[batch(5, 4, 2, 1)], -1), [], "an empty range is dropped");
    }

    #[test]
    fn combine_matches_per_offset_model() {
        let mut bits = 3u64;
        let mut random = |below: i64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((bits >> 33) % below as u64) as i64
        };
        for _ in 0..300 {
            let (mut known, mut per_offset) = (Vec::new(), BTreeMap::new());
            let mut start = -1;
            for _ in 0..20 {
                let mut draw = || {
                    let first = random(40);
                    batch(first, first + random(8), random(3) as i8, random(2) as i16)
                };
                let new = [draw(), draw()];
                start = start.max(random(60) - 30);
                known = combine(&known, &new, start);
                for one in &new {
                    per_offset.extend((one.first..=one.last).map(|at| (at, one.state_and_count())));
                }
                per_offset.retain(|at, _| *at >= start);
                let flat: BTreeMap<i64, (i8, i16)> =
                    known.iter().flat_map(|one| (one.first..=one.last).map(|at| (at, one.state_and_count()))).collect();
                assert_eq!(flat, per_offset);
                let touch = |pair: &[Batch]| {
                    pair[0].last + 1 == pair[1].first && pair[0].state_and_count() == pair[1].state_and_count()
                };
                assert!(known.windows(2).all(|pair| pair[0].last < pair[1].first && !touch(pair)));
            }
        }
    }
}
