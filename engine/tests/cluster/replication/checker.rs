//! Checks the invariants of the `replication` model. Assertion messages use the model's numbering.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::MetadataImage;
use engine_metadata::partitions::PartitionState;
use engine_replication::Replica;

use super::broker::Broker;
use super::disk::Log;
use super::partitions;

/// The records committed in a partition since an unclean election: each record's digest and the leader epoch that first
/// committed it.
#[derive(Default)]
struct Committed(Vec<(u64, i32)>);

impl Committed {
    /// Returns true if `log` starts with the first `count` committed records.
    fn is_prefix_of(&self, log: &Log, count: usize) -> bool {
        count == 0 || self.0.get(count - 1).is_some_and(|(digest, _)| log.digest(count) == Some(*digest))
    }

    fn before(&self, epoch: i32) -> usize {
        self.0.iter().rposition(|(_, committed_in)| *committed_in < epoch).map_or(0, |last| last + 1)
    }
}

#[derive(Default)]
pub(super) struct Checker {
    /// Committed records by partition and epoch of the last unclean election.
    committed: BTreeMap<(usize, i32), Committed>,
    /// The digest of a log up to a record, by partition, the record's epoch and its offset.
    written: BTreeMap<(usize, i32, i64), u64>,
    /// The leader's id by partition and leader epoch.
    leaders: BTreeMap<(usize, i32), i32>,
    /// Partitions changed since the last check. `seen_offset` is the image offset at that check.
    changed: BTreeSet<usize>,
    seen_offset: i64,
}

impl Checker {
    /// Returns the total number of committed records.
    pub(super) fn acknowledged(&self) -> usize {
        self.committed.values().map(|committed| committed.0.len()).sum()
    }

    pub(super) fn on_append(&mut self, partition: usize, epoch: i32, offset: i64, digest: u64) {
        let first = *self.written.entry((partition, epoch, offset)).or_insert(digest);
        assert_eq!(first, digest, "S5: logs of partition {partition} have epoch {epoch} at {offset}, and differ");
    }

    /// Checks S2: committed records are never truncated. Records committed in a later epoch are exempt, because a
    /// replica outside the ISR and ELR may still follow a deposed leader.
    pub(super) fn on_truncate(&mut self, partition: usize, replica: &Replica, log: &Log, at: usize) {
        let committed = self.committed.entry((partition, replica.committed().unclean_epoch)).or_default();
        let is_wrong = committed.is_prefix_of(log, at + 1) && committed.0[at].1 <= replica.epoch();
        assert!(!is_wrong, "S2: partition {partition} was truncated at committed offset {at}");
        self.changed.insert(partition);
    }

    /// Checks a replica's invariants after it has handled an event.
    pub(super) fn on_event(&mut self, partition: usize, broker: i32, replica: &Replica, log: &Log) {
        self.changed.insert(partition);
        let (epoch, known) = (replica.epoch(), replica.committed());
        let committed = self.committed.entry((partition, known.unclean_epoch)).or_default();
        let visible = replica.visible_end(log.view()).map(|end| end as usize);
        if replica.leader() == Some(broker) {
            assert_eq!(
                *self.leaders.entry((partition, epoch)).or_insert(broker),
                broker,
                "S8: two leaders in one epoch"
            );
            let (had, has) = (committed.0.len(), known.high_watermark as usize);
            assert!(
                committed.is_prefix_of(log, had.min(has)),
                "S1: partition {partition} has two committed records at one offset"
            );
            committed.0.extend(log.records[had.min(has)..has].iter().map(|(_, digest)| (*digest, epoch)));
            let inherited = committed.before(epoch);
            assert!(
                committed.is_prefix_of(log, inherited),
                "S3: leader {broker} of partition {partition} is missing committed records"
            );
            assert!(
                visible.is_none_or(|end| end >= inherited),
                "S7: the visible end offset of partition {partition} moved backwards"
            );
        }
        assert!(
            committed.is_prefix_of(log, visible.unwrap_or(0)),
            "S6: broker {broker} exposes uncommitted records of partition {partition}"
        );
    }

    /// Checks the invariants that relate the brokers to the latest metadata image.
    pub(super) fn check(&mut self, image: &MetadataImage, brokers: &[Broker]) {
        let is_new = std::mem::replace(&mut self.seen_offset, image.offset) != image.offset;
        let changed = std::mem::take(&mut self.changed);
        if is_new || !changed.is_empty() {
            let states = partitions(image).enumerate().filter(|(partition, _)| is_new || changed.contains(partition));
            states.for_each(|(partition, (_, state))| self.check_partition(partition, state, image, brokers));
        }
    }

    fn check_partition(&mut self, partition: usize, state: &PartitionState, image: &MetadataImage, brokers: &[Broker]) {
        let committed = self.committed.entry((partition, state.unclean_epoch)).or_default();
        for broker in brokers {
            let (id, log, all) = (broker.id, &broker.disk.logs[partition], committed.0.len());
            if state.electable().any(|electable| electable == id) && broker.has_own_disk(image) {
                let has_all = log.durable >= all && committed.is_prefix_of(log, all);
                assert!(has_all, "S4: broker {id} is missing committed records of partition {partition}: {state:?}");
            }
            let commits = |it: &&Replica| it.epoch() == state.leader_epoch && it.has_enough_replicas();
            if let Some(leader) = broker.replica(partition).filter(commits) {
                let waits_for_all =
                    state.electable().all(|electable| leader.maximal_isr().any(|awaited| awaited == electable));
                assert!(
                    waits_for_all,
                    "S9: leader {id} does not wait for all electable replicas of partition {partition}: {state:?}"
                );
            }
        }
    }
}
