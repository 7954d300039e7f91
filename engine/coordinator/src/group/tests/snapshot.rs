//! Tests that the log left after a snapshot restores the full state, however requests interleave with the snapshot's
//! chunks.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::protocol::messages::txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};

use super::*;
use crate::offsets::FetchedOffset;

const GROUPS: u64 = 6;
const PARTITIONS: i32 = 4;
const PRODUCERS: u64 = 3;

/// A record or transaction marker in the simulated log.
#[derive(Debug, Clone)]
enum Entry {
    Record(Option<Producer>, Record),
    Marker(i64, bool),
}

/// A coordinator with a log whose prefix is deleted as soon as the coordinator allows.
struct World {
    coordinator: GroupCoordinator,
    log: BTreeMap<i64, Entry>,
    /// Every entry ever appended, including deleted ones.
    all: BTreeMap<i64, Entry>,
    topics: TestTopics,
    now_ms: u64,
    bits: u64,
    end: i64,
    prune_count: u64,
}

fn replayed(log: &BTreeMap<i64, Entry>) -> GroupCoordinator {
    let mut coordinator = GroupCoordinator::new(GroupConfig::default(), 600);
    for (offset, entry) in log {
        match entry {
            Entry::Record(producer, record) => coordinator
                .replay(*offset, *producer, &record.key, record.value.as_deref())
                .expect("the coordinator can replay its own records"),
            Entry::Marker(producer_id, committed) => coordinator.on_transaction_ended(*producer_id, *committed),
        }
    }
    coordinator
}

impl World {
    fn random(&mut self, below: u64) -> u64 {
        self.bits = self.bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.bits >> 33) % below
    }

    fn step(&mut self, act: impl FnOnce(&mut GroupCoordinator, &mut Context<'_>) -> Step) {
        let bits = &mut self.bits;
        let mut random = || {
            *bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *bits
        };
        let wall_clock_ms = self.now_ms as i64 + 1_700_000_000_000;
        let mut context = Context {
            now_ms: self.now_ms,
            wall_clock_ms,
            clock_is_suspect: false,
            topics: &self.topics,
            has_space: true,
            max_record_bytes: 1 << 20,
            memory_left: usize::MAX,
            reserved_memory: 0,
            random: &mut random,
        };
        let step = act(&mut self.coordinator, &mut context);
        self.coordinator.on_appended(self.end, &step.records);
        for record in step.records {
            self.append(Entry::Record(step.producer, record));
        }
        if let Some(first) = step.first_needed_offset {
            self.log = self.log.split_off(&first);
            self.prune_count += 1;
        }
    }

    fn append(&mut self, entry: Entry) {
        self.all.insert(self.end, entry.clone());
        self.log.insert(self.end, entry);
        self.end += 1;
    }

    fn end_transaction(&mut self, producer: i64, committed: bool) {
        self.coordinator.on_transaction_ended(producer, committed);
        self.append(Entry::Marker(producer, committed));
    }

    fn act(&mut self) {
        let group = format!("g{}", self.random(GROUPS));
        let (partition, offset) = (self.random(PARTITIONS as u64) as i32, self.end);
        match self.random(10) {
            0..3 => self.commit(&group, partition, offset, None),
            3..6 => {
                let producer = self.random(PRODUCERS) as i64;
                self.commit(&group, partition, offset, Some(producer));
            }
            6 => {
                let (producer, committed) = (self.random(PRODUCERS) as i64, self.random(3) > 0);
                self.end_transaction(producer, committed);
            }
            7 if self.random(3) == 0 => self.send(GroupRequest::Delete(vec![group])),
            7 => self.heartbeat(&group),
            _ => {
                self.now_ms += 1 + 2_000 * u64::from(self.random(4) == 0);
                self.step(GroupCoordinator::tick);
            }
        }
    }

    fn send(&mut self, request: GroupRequest) {
        self.step(|coordinator, context| coordinator.handle(context, 1, request));
    }

    fn heartbeat(&mut self, group: &str) {
        let member_id = format!("m{}", self.random(4));
        let request = ConsumerGroupHeartbeatRequest {
            group_id: group.to_owned().into(),
            member_id: member_id.into(),
            member_epoch: if self.random(2) == 0 { -1 } else { 0 },
            rebalance_timeout_ms: 300_000,
            subscribed_topic_names: Some(vec!["t".into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        let (client, visible) = (Client::default(), VisibleTopics::default());
        self.send(GroupRequest::ConsumerHeartbeat { request, client, visible, resolved_regex: None });
    }

    fn commit(&mut self, group: &str, partition: i32, offset: i64, producer: Option<i64>) {
        let Some(producer_id) = producer else {
            let mut request = commit_request(group, -1, "", offset);
            request.topics[0].partitions[0].partition_index = partition;
            return self.send(GroupRequest::Commit { request, version: 9 });
        };
        let requested = TxnOffsetCommitRequestPartition {
            partition_index: partition,
            committed_offset: offset,
            ..Default::default()
        };
        let request = TxnOffsetCommitRequest {
            group_id: group.to_owned().into(),
            producer_id,
            generation_id: -1,
            topics: vec![TxnOffsetCommitRequestTopic {
                name: "t".into(),
                partitions: vec![requested],
                ..Default::default()
            }],
            ..Default::default()
        };
        self.send(GroupRequest::CommitInTransaction { request, version: 5 });
    }

    /// Asserts that replaying the pruned log gives the same state as replaying the full log, whether open transactions
    /// commit or abort, and that this equals the live state.
    fn check(&mut self) {
        for committed in [true, false] {
            let [left, all] = [&self.log, &self.all].map(|log| {
                let mut coordinator = replayed(log);
                (0..PRODUCERS as i64).for_each(|producer| coordinator.on_transaction_ended(producer, committed));
                coordinator
            });
            assert_eq!(self.state(left), self.state(all));
        }
        (0..PRODUCERS as i64).for_each(|producer| self.end_transaction(producer, true));
        let left = replayed(&self.log);
        let left = self.state(left);
        let coordinator = std::mem::replace(&mut self.coordinator, replayed(&self.log));
        assert_eq!(left, self.state(coordinator));
    }

    /// Returns the coordinator's state as snapshot records, for comparison.
    fn state(&self, mut coordinator: GroupCoordinator) -> BTreeMap<Bytes, Option<Bytes>> {
        let mut random = || 4;
        let mut context = Context {
            now_ms: 0,
            wall_clock_ms: 0,
            clock_is_suspect: false,
            topics: &self.topics,
            has_space: true,
            max_record_bytes: 1 << 20,
            memory_left: usize::MAX,
            reserved_memory: 0,
            random: &mut random,
        };
        coordinator.on_loaded(&mut context);
        coordinator.snapshots = SnapshotScheduler::new(1 << 20);
        coordinator.snapshots.track_record(0, 1 << 30);
        let mut step = Step::default();
        while step.first_needed_offset.is_none() {
            coordinator.continue_snapshot(&context, &mut step);
        }
        step.records.into_iter().map(|record| (record.key, record.value)).collect()
    }
}

#[test]
#[ignore = "long"]
fn pruned_log_restores_full_state() {
    for seed in 0..40 {
        let topics = TestTopics::new([("t".to_owned(), TopicInfo { id: Uuid([1; 16]), partitions: PARTITIONS })]);
        let (log, all) = (BTreeMap::new(), BTreeMap::new());
        let coordinator = replayed(&log);
        let mut world = World { coordinator, log, all, topics, now_ms: 1, bits: seed, end: 0, prune_count: 0 };
        for round in 0..12_000 {
            world.act();
            if round % 300 == 299 {
                world.check();
                if round >= 2_999 && world.prune_count > 5 {
                    break;
                }
            }
        }
        assert!(world.prune_count > 5, "several snapshots completed");
    }
}

#[test]
fn snapshot_preserves_pending_transactional_offset() {
    let topics = TestTopics::new([("t".to_owned(), TopicInfo { id: Uuid([1; 16]), partitions: PARTITIONS })]);
    let (log, all) = (BTreeMap::new(), BTreeMap::new());
    let coordinator = replayed(&log);
    let mut world = World { coordinator, log, all, topics, now_ms: 1, bits: 1, end: 0, prune_count: 0 };
    world.commit("g1", 0, 4, None);
    world.commit("g1", 0, 7, Some(1));
    let run_snapshots = |world: &mut World| {
        for _ in 0..20 {
            world.commit("g2", 0, 5, None);
            world.now_ms += 1_000;
            world.step(GroupCoordinator::tick);
        }
    };
    run_snapshots(&mut world);
    assert_eq!((world.prune_count, world.log.len()), (0, world.all.len()), "the open transaction prevents log pruning");
    world.end_transaction(1, true);
    run_snapshots(&mut world);
    assert!(world.prune_count > 0);
    let reloaded = replayed(&world.log);
    assert!(matches!(reloaded.offsets.fetch("g1", "t", 0, true), FetchedOffset::Committed(kept) if kept.offset == 7));
}
