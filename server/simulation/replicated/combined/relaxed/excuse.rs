//! Decides whether a partition's new leader may be missing acknowledged records. All of these must hold:
//!
//! - The topic was relaxed while the record was produced.
//! - At least `min.insync.replicas` replicas have crashed with the record in memory and its write incomplete, or have
//!   lost their disks. The simulator reports the crashes. A normal exit is none.
//! - No replica that could have been elected has the record.
//! - The lost records fit into one window, and none was uploaded.
//!
//! The marks and the brokers' reports of a possible loss excuse nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use engine_runtime::io::Instant;

use crate::replicated::combined::history::RecordId;

/// The window that the documentation promises. The checker does not take it from the broker's code.
pub(super) const WINDOW: Duration = Duration::from_millis(200);
const WINDOW_BYTES: usize = 4 << 20;

/// The moment before a batch is first sent.
#[derive(Debug, Clone, Copy)]
pub(in crate::replicated::combined) struct Origin {
    pub(super) time: Instant,
    /// The offset of the oldest metadata that a replica of the partition was using.
    pub(super) image_offset: i64,
}

/// An acknowledged batch. The leader has appended it between `origin` and `time`.
#[derive(Debug, Clone)]
pub(super) struct Acknowledgement {
    pub records: Range<RecordId>,
    pub last_offset: i64,
    pub bytes: usize,
    pub origin: Origin,
    pub time: Instant,
}

/// A crash of a replica that had the offsets `unflushed` only in memory.
#[derive(Debug)]
pub(super) struct Crash {
    pub broker: i32,
    pub time: Instant,
    pub unflushed: Range<i64>,
}

/// The end of a replica's log, and the leader epoch of its last record.
#[derive(Debug)]
pub(super) struct ReplicaEnd {
    pub offset: i64,
    pub epoch: i32,
}

/// The state of the partition in one metadata image.
#[derive(Debug, Clone)]
pub(super) struct Metadata {
    pub leader_epoch: i32,
    pub partition_epoch: i32,
    pub replicas: Vec<i32>,
    /// The members of the ISR and the ELR.
    pub electable: Vec<i32>,
    pub marked: Vec<i32>,
    pub min_isr: usize,
    pub is_relaxed: bool,
    pub uploaded_end: i64,
}

/// The history of one partition.
#[derive(Default)]
pub(super) struct Evidence {
    /// By the offset of the image. The checker misses an image that is replaced between two observations.
    pub metadata: BTreeMap<i64, Metadata>,
    pub crashes: Vec<Crash>,
    /// By broker, the end of the log if the broker runs, and otherwise its durable end when it exited.
    pub ends: BTreeMap<i32, ReplicaEnd>,
    /// By broker, the time at which its disk was replaced.
    pub replaced_disks: BTreeMap<i32, Instant>,
}

impl Evidence {
    /// Returns the metadata under which a batch may have been acknowledged or lost. A shard that is applying an image
    /// still follows the previous one in some partitions.
    fn metadata_since(&self, origin: Origin) -> impl Iterator<Item = &Metadata> {
        let previous = self.metadata.range(..origin.image_offset).next_back();
        previous.into_iter().chain(self.metadata.range(origin.image_offset..)).map(|(_, metadata)| metadata)
    }

    pub(super) fn may_be_relaxed(&self, origin: Origin) -> bool {
        self.metadata_since(origin).any(|metadata| metadata.is_relaxed)
    }

    pub(super) fn has_followers(&self, origin: Origin) -> bool {
        self.metadata_since(origin).all(|metadata| metadata.replicas.len() > 1)
    }

    fn last_before(&self, epoch: i32) -> Option<&Metadata> {
        self.metadata.values().rfind(|metadata| metadata.leader_epoch < epoch)
    }

    /// Returns true if `broker` had a mark before its election in `epoch`.
    pub(super) fn was_marked(&self, broker: i32, epoch: i32) -> bool {
        self.last_before(epoch).is_some_and(|metadata| metadata.marked.contains(&broker))
    }

    /// Returns the brokers that were certainly electable at the election in `epoch`.
    fn candidates(&self, epoch: i32) -> Vec<i32> {
        let Some(after) = self.metadata.values().find(|it| it.leader_epoch == epoch) else { return Vec::new() };
        let before = self.last_before(epoch).filter(|before| before.partition_epoch + 1 == after.partition_epoch);
        let electable = before.into_iter().chain([after]).flat_map(|metadata| &metadata.electable);
        electable.copied().filter(|broker| after.replicas.contains(broker)).collect()
    }

    /// Checks that `leader` may begin `epoch` without the batches `lost`, which are in offset order. The error
    /// describes the violated rule.
    pub(super) fn excuse(&self, lost: &[Acknowledgement], leader: i32, epoch: i32) -> Result<(), String> {
        let Some(first) = lost.first() else { return Ok(()) };
        for batch in lost {
            self.check_durability(batch)?;
            self.check_crashes(batch)?;
            let age = batch.origin.time.since(first.time);
            if age > WINDOW {
                return Err(format!("the loss exceeds the window: {batch:?} was sent {age:?} after {first:?}"));
            }
        }
        let bytes: usize = lost.iter().map(|batch| batch.bytes).sum();
        if bytes > WINDOW_BYTES {
            return Err(format!("the loss exceeds the window: it has {bytes} bytes"));
        }
        if self.metadata_since(first.origin).any(|metadata| metadata.uploaded_end > first.last_offset) {
            return Err(format!("the remote store has {first:?}"));
        }
        let has_first = |broker: &i32| {
            self.ends.get(broker).is_some_and(|end| end.offset > first.last_offset && end.epoch < epoch)
                && !self.has_lost_disk(*broker, first)
        };
        match self.candidates(epoch).into_iter().filter(|broker| *broker != leader).find(has_first) {
            Some(broker) => Err(format!("the electable broker {broker} has {first:?}")),
            None => Ok(()),
        }
    }

    fn check_durability(&self, batch: &Acknowledgement) -> Result<(), String> {
        match self.metadata_since(batch.origin).any(|metadata| metadata.is_relaxed) {
            true => Ok(()),
            false => Err(format!("the partition had to flush {batch:?} before its acknowledgement")),
        }
    }

    fn has_lost_disk(&self, broker: i32, batch: &Acknowledgement) -> bool {
        self.replaced_disks.get(&broker).is_some_and(|time| *time >= batch.origin.time)
    }

    /// A reassignment or a config change can lower the minimum while the write is incomplete, so the lowest one counts.
    fn check_crashes(&self, batch: &Acknowledgement) -> Result<(), String> {
        let interrupts =
            |crash: &&Crash| crash.time >= batch.origin.time && crash.unflushed.contains(&batch.last_offset);
        let mut crashed = BTreeSet::from_iter(self.crashes.iter().filter(interrupts).map(|crash| crash.broker));
        let replicas = self.metadata_since(batch.origin).flat_map(|metadata| &metadata.replicas);
        crashed.extend(replicas.filter(|broker| self.has_lost_disk(**broker, batch)));
        let min_isr = self.metadata_since(batch.origin).map(|metadata| metadata.min_isr).min().unwrap_or(1);
        match crashed.len() >= min_isr {
            true => Ok(()),
            false => Err(format!("only the brokers {crashed:?} of {min_isr} have crashed before writing {batch:?}")),
        }
    }
}

mod tests {
    use super::*;

    fn at_ms(time: u64) -> Instant {
        Instant(time * 1_000_000)
    }

    fn batch(last_offset: i64, sent_ms: u64) -> Acknowledgement {
        let origin = Origin { time: at_ms(sent_ms), image_offset: 1 };
        Acknowledgement { records: 0..1, last_offset, bytes: 100, origin, time: at_ms(sent_ms + 1) }
    }

    /// Two of three replicas crash at 500 ms without the offsets 10 and 11 on disk. The third has left the ISR.
    fn two_crashes() -> Evidence {
        let before = Metadata {
            leader_epoch: 1,
            partition_epoch: 1,
            replicas: vec![1, 2, 3],
            electable: vec![1, 2],
            marked: vec![1, 2],
            min_isr: 2,
            is_relaxed: true,
            uploaded_end: 10,
        };
        let after = Metadata { leader_epoch: 2, partition_epoch: 2, electable: vec![1], ..before.clone() };
        let end = |offset| ReplicaEnd { offset, epoch: 0 };
        Evidence {
            metadata: [(1, before), (2, after)].into(),
            crashes: [1, 2].map(|broker| Crash { broker, time: at_ms(500), unflushed: 10..12 }).into(),
            ends: [(1, end(10)), (2, end(10)), (3, end(12))].into(),
            replaced_disks: BTreeMap::new(),
        }
    }

    /// Returns the violation in the loss of both offsets after `change`, or an empty text.
    fn violation(change: impl FnOnce(&mut Evidence)) -> String {
        let mut evidence = two_crashes();
        change(&mut evidence);
        evidence.excuse(&[batch(10, 100), batch(11, 300)], 1, 2).err().unwrap_or_default()
    }

    fn with_metadata(change: impl FnMut(&mut Metadata)) -> String {
        violation(|evidence| evidence.metadata.values_mut().for_each(change))
    }

    #[test]
    fn loss_needs_enough_crashes_during_the_write() {
        assert_eq!(violation(|_| ()), "");
        assert!(violation(|it| it.crashes[1].broker = 1).contains("only the brokers {1}"));
        assert!(violation(|it| it.crashes[1].time = at_ms(200)).contains("only the brokers {1}"));
        assert!(violation(|it| it.crashes[1].unflushed = 11..12).contains("only the brokers {1}"));
        let with_lost_disk = |time_ms| {
            violation(|evidence| {
                evidence.crashes.pop();
                evidence.replaced_disks.insert(2, at_ms(time_ms));
            })
        };
        assert_eq!(with_lost_disk(500), "");
        assert!(with_lost_disk(50).contains("only the brokers {1}"));
    }

    #[test]
    fn loss_needs_a_topic_that_acknowledges_early() {
        assert!(with_metadata(|it| it.is_relaxed = false).contains("had to flush"));
    }

    #[test]
    fn record_of_an_electable_replica_or_the_remote_store_is_never_lost() {
        assert!(with_metadata(|it| it.electable.push(3)).contains("the electable broker 3"));
        let kept = ReplicaEnd { offset: 11, epoch: 0 };
        assert!(violation(|it| it.ends.extend([(2, kept)])).contains("the electable broker 2"));
        assert!(with_metadata(|it| it.uploaded_end = 11).contains("the remote store"));
    }

    #[test]
    fn loss_fits_into_the_window() {
        let exceeds = |last| two_crashes().excuse(&[batch(10, 100), last], 1, 2).is_err_and(|it| it.contains("window"));
        assert!(!exceeds(batch(11, 301)));
        assert!(exceeds(batch(11, 302)));
        assert!(exceeds(Acknowledgement { bytes: WINDOW_BYTES, ..batch(11, 101) }));
    }
}
