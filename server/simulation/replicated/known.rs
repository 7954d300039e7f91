//! Records the responses that clients received and checks that they are consistent. An inconsistency panics
//! immediately.

use std::collections::BTreeMap;

/// The test topics, each with a different guarantee.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// Keeps every record exactly once, in producer order.
    Kept,
    /// Compacted: keeps the last record of each key that was not deleted.
    Keyed,
    /// Keeps every record from the log start offset on.
    Short,
    /// Transactional: each transaction is fully visible or not at all.
    Atomic,
    /// Allows unclean elections: guarantees only that all replicas converge.
    Risky,
}

impl Topic {
    pub(super) fn name(self) -> &'static str {
        ["kept", "keyed", "short", "atomic", "risky"][self as usize]
    }
}

pub(super) type TopicPartition = (Topic, i32);

/// (key, value), with `None` for a tombstone. A value has the producer number in its high 32 bits and a counter in the
/// low bits.
pub(super) type Record = (u64, Option<u64>);

#[derive(Default)]
pub(super) struct ClientHistory {
    records: BTreeMap<TopicPartition, BTreeMap<i64, Record>>,
    /// The highest end offset observed or acknowledged in each leader epoch.
    ends: BTreeMap<TopicPartition, BTreeMap<i32, i64>>,
    /// The highest high watermark that the leader of each epoch has reported in a fetch.
    leader_ends: BTreeMap<(TopicPartition, i32), i64>,
    /// The highest log start offset that DeleteRecords has returned.
    pub starts: BTreeMap<TopicPartition, i64>,
    /// Whether each transaction committed, by number; `None` if its producer does not know.
    pub transactions: BTreeMap<u64, Option<bool>>,
    pub acknowledged: u64,
    /// Number of acknowledged records that were part of transactions.
    pub in_transactions: u64,
    /// Number of [`Topic::Risky`] records seen at an offset that previously held another record.
    pub overwritten: u64,
    /// The last value per key of each `Risky` partition, taken from the first replica in the final check.
    final_values: BTreeMap<TopicPartition, BTreeMap<u64, Option<u64>>>,
    pub read: u64,
}

impl ClientHistory {
    /// Checks replication S1 and S6: the record at an acknowledged or fetched offset never changes.
    pub(super) fn observe_record(&mut self, partition_id: TopicPartition, offset: i64, record: Record) {
        let known = *self.records.entry(partition_id).or_default().entry(offset).or_insert(record);
        if partition_id.0 == Topic::Risky {
            return self.overwritten += u64::from(known != record);
        }
        assert_eq!(known, record, "{partition_id:?} has had two records at {offset}");
    }

    /// Returns the end offset that the log is guaranteed to reach.
    pub(super) fn end(&self, partition_id: TopicPartition) -> i64 {
        let records = self.records.get(&partition_id).filter(|_| partition_id.0 != Topic::Risky);
        records.and_then(BTreeMap::last_key_value).map_or(0, |(offset, _)| offset + 1)
    }

    /// Returns the lowest latest offset that a leader of `epoch` may report (replication S7: it never goes back).
    pub(super) fn min_end(&self, partition_id: TopicPartition, epoch: i32) -> i64 {
        self.ends.get(&partition_id).and_then(|ends| ends.range(..=epoch).map(|(_, end)| *end).max()).unwrap_or(0)
    }

    pub(super) fn observe_end(&mut self, partition_id: TopicPartition, epoch: i32, min: i64, end: i64) {
        assert!(
            end >= min || partition_id.0 == Topic::Risky,
            "{partition_id:?} reports end offset {end} in epoch {epoch}, after reporting {min}"
        );
        let known = self.ends.entry(partition_id).or_default().entry(epoch).or_default();
        *known = end.max(*known);
    }

    /// Returns the lowest high watermark that the leader of `epoch` may report in a fetch.
    pub(super) fn leader_end(&self, partition_id: TopicPartition, epoch: i32) -> i64 {
        self.leader_ends.get(&(partition_id, epoch)).copied().unwrap_or(0)
    }

    pub(super) fn observe_leader_end(&mut self, partition_id: TopicPartition, epoch: i32, min: i64, end: i64) {
        self.observe_end(partition_id, epoch, min, end);
        let known = self.leader_ends.entry((partition_id, epoch)).or_default();
        *known = end.max(*known);
    }

    /// Checks a replica's full contents after faults have stopped (replication S4: ISR and ELR members have every
    /// committed record).
    pub(super) fn check_replica(
        &mut self,
        partition_id: TopicPartition,
        replica: i32,
        start: i64,
        found: &[(i64, Record)],
    ) {
        let description = format!("{partition_id:?} on broker {replica}");
        if partition_id.0 == Topic::Risky {
            let last = last_values(found.iter().map(|(_, record)| record));
            return assert_eq!(
                *self.final_values.entry(partition_id).or_insert_with(|| last.clone()),
                last,
                "{description}"
            );
        }
        found.iter().for_each(|(offset, record)| self.observe_record(partition_id, *offset, *record));
        let known = self.records.entry(partition_id).or_default();
        assert!(
            start >= self.starts.get(&partition_id).copied().unwrap_or(0),
            "{description} serves deleted records again, from offset {start}"
        );
        assert!(start == 0 || partition_id.0 == Topic::Short, "{description} begins at {start}");
        if partition_id.0 == Topic::Keyed {
            return assert_eq!(
                last_values(found.iter().map(|(_, record)| record)),
                last_values(known.values()),
                "{description}"
            );
        }
        let lost = known.range(start..).find(|(offset, _)| found.binary_search_by_key(*offset, |(at, _)| *at).is_err());
        assert_eq!(lost, None, "{description} has lost a record");
        if partition_id.0 == Topic::Kept {
            let mut next = BTreeMap::new();
            for (offset, value) in found.iter().filter_map(|(offset, (_, value))| Some((offset, (*value)?))) {
                let next = next.entry(value >> 32).or_insert(value >> 32 << 32);
                assert_eq!(std::mem::replace(next, value + 1), value, "{description} is out of order at {offset}");
            }
        }
    }
}

/// Returns the last value of each key, omitting deleted keys.
fn last_values<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<u64, Option<u64>> {
    let mut last: BTreeMap<_, _> = records.copied().collect();
    last.retain(|_, value| value.is_some());
    last
}
