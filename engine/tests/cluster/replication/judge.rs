//! The invariants of the model `replication`, by their numbers there.

use std::collections::{BTreeMap, BTreeSet};

use engine::metadata::MetadataImage;
use engine::metadata::partitions::PartitionState;
use engine::replication::Replica;

use super::broker::Broker;
use super::disk::Log;
use super::partitions;

/// What leaders have committed of a partition since one unclean election: each record's digest, and the epoch that did it first.
#[derive(Default)]
struct Committed(Vec<(u64, i32)>);

impl Committed {
    /// Whether the log begins with the first so many.
    fn begins(&self, log: &Log, count: usize) -> bool {
        count == 0 || self.0.get(count - 1).is_some_and(|(digest, _)| log.digest(count) == Some(*digest))
    }

    fn before(&self, epoch: i32) -> usize {
        self.0.iter().rposition(|(_, committed_in)| *committed_in < epoch).map_or(0, |last| last + 1)
    }
}

#[derive(Default)]
pub(super) struct Judge {
    /// By partition and unclean epoch.
    committed: BTreeMap<(usize, i32), Committed>,
    /// The digest of a log up to a record, by partition, the record's epoch and its offset.
    written: BTreeMap<(usize, i32, i64), u64>,
    /// By partition and epoch.
    leaders: BTreeMap<(usize, i32), i32>,
    /// Partitions to which something has happened since the last look, and the image then.
    changed: BTreeSet<usize>,
    seen_offset: i64,
}

impl Judge {
    /// Records that were committed, in all.
    pub(super) fn acknowledged(&self) -> usize {
        self.committed.values().map(|committed| committed.0.len()).sum()
    }

    pub(super) fn on_append(&mut self, partition: usize, epoch: i32, offset: i64, digest: u64) {
        let first = *self.written.entry((partition, epoch, offset)).or_insert(digest);
        assert_eq!(first, digest, "S5: logs of partition {partition} have epoch {epoch} at {offset}, and differ");
    }

    /// One without a seat may follow a deposed leader for a while, and cut what was committed without it.
    pub(super) fn on_cut(&mut self, partition: usize, replica: &Replica, log: &Log, at: usize) {
        let committed = self.committed.entry((partition, replica.committed().unclean_epoch)).or_default();
        let is_wrong = committed.begins(log, at + 1) && committed.0[at].1 <= replica.epoch();
        assert!(!is_wrong, "S2: partition {partition} is cut at {at}, which is committed");
        self.changed.insert(partition);
    }

    /// A replica has been told something.
    pub(super) fn on_event(&mut self, partition: usize, broker: i32, replica: &Replica, log: &Log) {
        self.changed.insert(partition);
        let (epoch, known) = (replica.epoch(), replica.committed());
        let committed = self.committed.entry((partition, known.unclean_epoch)).or_default();
        let visible = replica.visible_end(log.view()).map(|end| end as usize);
        if replica.leader() == Some(broker) {
            assert_eq!(*self.leaders.entry((partition, epoch)).or_insert(broker), broker, "S8: two leaders");
            let (had, has) = (committed.0.len(), known.high_watermark as usize);
            assert!(
                committed.begins(log, had.min(has)),
                "S1: partition {partition} has two committed records at one offset"
            );
            committed.0.extend(log.records[had.min(has)..has].iter().map(|(_, digest)| (*digest, epoch)));
            let inherited = committed.before(epoch);
            assert!(
                committed.begins(log, inherited),
                "S3: leader {broker} of partition {partition} lacks what is committed"
            );
            assert!(
                visible.is_none_or(|end| end >= inherited),
                "S7: the end that partition {partition} shows goes back"
            );
        }
        assert!(
            committed.begins(log, visible.unwrap_or(0)),
            "S6: {broker} shows of partition {partition} what is not committed"
        );
    }

    /// What has to hold between the brokers and the newest image.
    pub(super) fn look(&mut self, image: &MetadataImage, brokers: &[Broker]) {
        let is_new = std::mem::replace(&mut self.seen_offset, image.offset) != image.offset;
        let changed = std::mem::take(&mut self.changed);
        if is_new || !changed.is_empty() {
            let states = partitions(image).enumerate().filter(|(partition, _)| is_new || changed.contains(partition));
            states.for_each(|(partition, (_, state))| self.look_at(partition, state, image, brokers));
        }
    }

    fn look_at(&mut self, partition: usize, state: &PartitionState, image: &MetadataImage, brokers: &[Broker]) {
        let committed = self.committed.entry((partition, state.unclean_epoch)).or_default();
        for broker in brokers {
            let (id, log, all) = (broker.id, &broker.disk.logs[partition], committed.0.len());
            if state.seats().any(|seat| seat == id) && broker.has_own_disk(image) {
                let has_all = log.durable >= all && committed.begins(log, all);
                assert!(has_all, "S4: {id} lacks what is committed of partition {partition}: {state:?}");
            }
            let commits = |it: &&Replica| it.epoch() == state.leader_epoch && it.has_enough_replicas();
            if let Some(leader) = broker.replica(partition).filter(commits) {
                let waits_for_all = state.seats().all(|seat| leader.awaited().any(|awaited| awaited == seat));
                assert!(waits_for_all, "S9: {id} does not wait for all seats of partition {partition}: {state:?}");
            }
        }
    }
}
