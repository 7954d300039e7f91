use super::*;
use crate::test_topics::TestTopics;
use crate::{StateMachine, TopicInfo};

const TOPIC: Uuid = Uuid([3; 16]);

fn topics() -> TestTopics {
    TestTopics::new([("t".to_owned(), TopicInfo { id: TOPIC, partitions: 2 })])
}

fn key(partition: i32) -> SharePartitionKey {
    SharePartitionKey { group: "g".into(), topic_id: TOPIC, partition }
}

struct Harness {
    machine: ShareCoordinator,
    topics: TestTopics,
    /// The records that have not been pruned. The first is at offset `start`.
    log: Vec<Record>,
    start: i64,
    now_ms: u64,
    memory_left: usize,
}

impl Harness {
    fn new(updates_per_snapshot: u32) -> Harness {
        let machine = ShareCoordinator::new(ShareConfig { updates_per_snapshot, ..ShareConfig::default() });
        let (log, memory_left) = (Vec::new(), usize::MAX);
        let mut harness = Harness { machine, topics: topics(), log, start: 0, now_ms: 1000, memory_left };
        harness.step(|machine, context| {
            machine.on_loaded(context);
            Step::default()
        });
        harness
    }

    fn step(&mut self, act: impl FnOnce(&mut ShareCoordinator, &mut Context<'_>) -> Step) -> Vec<(Ticket, Reply)> {
        let mut random = || 4;
        let (now_ms, wall_clock_ms) = (self.now_ms, self.now_ms as i64);
        let mut context = Context {
            now_ms,
            wall_clock_ms,
            clock_is_suspect: false,
            topics: &self.topics,
            has_space: true,
            max_record_bytes: 1 << 20,
            memory_left: self.memory_left,
            reserved_memory: 0,
            random: &mut random,
        };
        let step = act(&mut self.machine, &mut context);
        let end = self.start + self.log.len() as i64;
        self.machine.on_appended(end, &step.records);
        self.log.extend(step.records);
        if let Some(first) = step.first_needed_offset {
            self.log.drain(..(first - self.start) as usize);
            self.start = first;
        }
        step.replies
    }

    /// Advances the clock by `ms`, ticking the coordinator at each deadline.
    fn advance(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while let Some(next) = self.machine.next_deadline().filter(|next| *next <= end) {
            self.now_ms = next;
            assert!(self.step(ShareCoordinator::tick).is_empty());
            assert!(
                self.machine.next_deadline().is_some_and(|after| after > next),
                "a tick clears all expired deadlines"
            );
        }
        self.now_ms = end;
    }

    fn call(&mut self, partition: i32, action: ShareAction) -> ShareReply {
        let request = ShareRequest { key: key(partition), action };
        match &self.step(|machine, context| machine.handle(context, 9, request))[..] {
            [(9, Reply::Share(reply))] => reply.clone(),
            other => panic!("expected one share reply, got {other:?}"),
        }
    }

    fn done(&mut self, partition: i32, action: ShareAction) -> Result<(), ErrorCode> {
        match self.call(partition, action) {
            ShareReply::Done(result) => result.map_err(|error| error.0),
            other => panic!("{other:?}"),
        }
    }

    fn initialize(&mut self, state_epoch: i32, start_offset: i64) -> Result<(), ErrorCode> {
        self.done(0, ShareAction::Initialize { state_epoch, start_offset })
    }

    fn write(&mut self, leader_epoch: i32, start_offset: i64, first: i64, last: i64) -> Result<(), ErrorCode> {
        let batch = write_share_group_state::StateBatch {
            first_offset: first,
            last_offset: last,
            delivery_state: 2,
            delivery_count: 1,
        };
        self.done(
            0,
            ShareAction::Write { state_epoch: 1, leader_epoch, start_offset, batches: vec![batch], completed: None },
        )
    }

    fn read(&mut self, leader_epoch: i32) -> Result<ShareRead, ErrorCode> {
        match self.call(0, ShareAction::Read { leader_epoch }) {
            ShareReply::Read(result) => result.map_err(|error| error.0),
            other => panic!("{other:?}"),
        }
    }

    /// Writes a start offset with its number of completed records, and returns the number that a summary then has.
    fn report(&mut self, start_offset: i64, completed: i32) -> Option<i32> {
        let (batches, completed) = (Vec::new(), Some(completed));
        assert_eq!(
            self.done(0, ShareAction::Write { state_epoch: 1, leader_epoch: 0, start_offset, batches, completed }),
            Ok(())
        );
        assert_eq!(self.restarted().states, self.machine.states);
        match self.call(0, ShareAction::Summarize) {
            ShareReply::Summary(Ok(summary)) => summary.completed,
            other => panic!("{other:?}"),
        }
    }

    /// Returns a new coordinator built by replaying the log.
    fn restarted(&self) -> ShareCoordinator {
        let mut machine = ShareCoordinator::new(self.machine.config.clone());
        for (offset, record) in (self.start..).zip(&self.log) {
            machine
                .replay(offset, &record.key, record.value.as_deref())
                .expect("the coordinator can replay its own records");
        }
        machine
    }
}

#[test]
fn repeated_initialize_keeps_progress() {
    let mut harness = Harness::new(3);
    assert_eq!((harness.initialize(1, -1), harness.write(0, 5, 7, 8)), (Ok(()), Ok(())));
    let before = harness.read(0);
    for state_epoch in [1, 2] {
        assert_eq!((harness.initialize(state_epoch, -1), harness.read(0)), (Ok(()), before.clone()));
    }
    assert_eq!(harness.initialize(2, 0), Ok(()));
    assert_eq!(harness.read(0), Ok(ShareRead { state_epoch: 2, start_offset: 0, batches: vec![] }));
}

#[test]
fn state_lifecycle_survives_restarts() {
    let mut harness = Harness::new(3);
    assert_eq!(harness.read(0), Err(ErrorCode::InvalidRequest));
    assert_eq!(harness.write(0, 0, 0, 4), Err(ErrorCode::InvalidRequest));
    assert_eq!(harness.initialize(1, -1), Ok(()));
    assert_eq!(harness.read(0), Ok(ShareRead { state_epoch: 1, start_offset: -1, batches: vec![] }));
    for at in 0..10 {
        assert_eq!(harness.write(0, at, at * 2, at * 2), Ok(()));
        assert_eq!(harness.restarted().states, harness.machine.states, "after write {at}");
    }
    let snapshots = harness.log.iter().filter(|record| record.key[..2] == [0, 0]).count();
    assert_eq!((harness.log.len(), snapshots), (11, 3), "one initial snapshot and one after every three updates");
    let read = harness.read(0).expect("the state is readable");
    assert_eq!((read.start_offset, read.batches.len(), read.batches[0].first_offset), (9, 5, 10));
    let delete = |newest_epoch| ShareAction::Delete { newest_epoch };
    assert_eq!(harness.done(0, delete(0)), Err(ErrorCode::FencedStateEpoch), "a delete with an older epoch is fenced");
    assert_eq!(harness.done(0, delete(1)), Ok(()));
    assert_eq!(harness.done(0, delete(1)), Ok(()), "deleting a missing state succeeds");
    assert_eq!((harness.restarted().states.len(), harness.machine.memory_bytes()), (0, 0));
}

#[test]
fn reordered_write_does_not_rewind_start_offset() {
    let mut harness = Harness::new(500);
    assert_eq!((harness.initialize(1, 0), harness.write(0, 0, 0, 9)), (Ok(()), Ok(())));
    assert_eq!((harness.write(0, 10, 20, 29), harness.write(0, 0, 10, 19)), (Ok(()), Ok(())));
    let read = harness.read(1).expect("the state is readable");
    let accepted: Vec<_> = read.batches.iter().map(|batch| batch.first_offset..=batch.last_offset).collect();
    assert_eq!((read.start_offset, accepted), (10, Vec::from_iter(std::iter::once(10..=29))));
    assert_eq!(harness.restarted().states, harness.machine.states);
}

#[test]
fn reordered_writes_keep_the_latest_number_of_completed_records() {
    let mut harness = Harness::new(2);
    assert_eq!(harness.initialize(1, 0), Ok(()));
    let reports = [(0, 8), (0, 5), (8, 2), (0, 9), (-1, 7), (8, 3)];
    assert_eq!(reports.map(|(start, completed)| harness.report(start, completed)), [8, 8, 2, 2, 2, 3].map(Some));
}

#[test]
fn completed_records_are_stored_in_a_tagged_field() {
    let mut harness = Harness::new(2);
    assert_eq!(harness.initialize(1, 5), Ok(()));
    assert_eq!(harness.report(5, 8), Some(8));
    let value = harness.log.last().and_then(|record| record.value.as_ref()).expect("the update has a value");
    let value: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
    // The value ends with an empty list of batches (01), and one tagged field (01 00 04).
    assert_eq!(value, "0000 00000000 00000000 0000000000000005 01 01 00 04 00000008".replace(' ', ""));
}

#[test]
fn older_epochs_are_fenced() {
    let mut harness = Harness::new(500);
    harness.initialize(1, 0).expect("initialization succeeds");
    assert_eq!(harness.read(4).map(|read| read.start_offset), Ok(0));
    assert_eq!(harness.read(3), Err(ErrorCode::FencedLeaderEpoch));
    assert_eq!(harness.write(3, 0, 0, 1), Err(ErrorCode::FencedLeaderEpoch));
    assert_eq!(harness.write(4, 0, 0, 1), Ok(()));
    assert_eq!(harness.initialize(5, 100), Ok(()));
    assert_eq!(harness.write(4, 0, 2, 3), Err(ErrorCode::FencedStateEpoch));
    assert_eq!(harness.initialize(4, 0), Err(ErrorCode::FencedStateEpoch));
    assert_eq!(harness.read(4), Ok(ShareRead { state_epoch: 5, start_offset: 100, batches: vec![] }));
    assert_eq!(harness.restarted().states, harness.machine.states);
}

#[test]
fn unknown_partitions_are_rejected_and_deleted_topics_dropped() {
    let mut harness = Harness::new(500);
    let begin = |harness: &mut Harness, partition| {
        harness.done(partition, ShareAction::Initialize { state_epoch: 1, start_offset: 3 })
    };
    assert_eq!(begin(&mut harness, -1), Err(ErrorCode::InvalidRequest));
    assert_eq!(begin(&mut harness, 2), Err(ErrorCode::UnknownTopicOrPartition));
    assert_eq!(begin(&mut harness, 1), Ok(()));
    let summary = |harness: &mut Harness, partition| match harness.call(partition, ShareAction::Summarize) {
        ShareReply::Summary(result) => result.map(|summary| summary.start_offset).map_err(|error| error.0),
        other => panic!("{other:?}"),
    };
    assert_eq!(summary(&mut harness, 1), Ok(3));
    assert_eq!(summary(&mut harness, 0), Ok(-1));
    assert_eq!(summary(&mut harness, 2), Err(ErrorCode::UnknownTopicOrPartition));
    harness.topics = TestTopics::default();
    harness.step(ShareCoordinator::topics_changed);
    assert_eq!((harness.restarted().states.len(), harness.machine.memory_bytes()), (0, 0));
}

#[test]
fn pruning_keeps_log_short() {
    let mut harness = Harness::new(5);
    harness.done(1, ShareAction::Initialize { state_epoch: 1, start_offset: 7 }).expect("initialization succeeds");
    harness.initialize(1, 0).expect("initialization succeeds");
    for round in 0..20 {
        for at in 0..30 {
            assert_eq!(harness.write(0, 30 * round + at, 30 * round + at, 30 * round + at), Ok(()));
            assert_eq!(harness.restarted().states, harness.machine.states);
        }
        harness.advance(300_000);
        assert_eq!(harness.restarted().states, harness.machine.states, "the pruned log restores the full state");
        // The log holds only the latest round's records and the cold partition's snapshot.
        assert!(harness.log.len() <= 40, "round {round}: {} records", harness.log.len());
    }
    // Idle partitions are not snapshotted repeatedly.
    harness.advance(600_000);
    let records = harness.start + harness.log.len() as i64;
    harness.advance(6_000_000);
    assert_eq!(harness.start + harness.log.len() as i64, records);
    assert!(harness.log.len() < 4, "{} records", harness.log.len());
    let ShareReply::Summary(Ok(cold)) = harness.call(1, ShareAction::Summarize) else {
        panic!("expected a summary of the cold partition")
    };
    assert_eq!((cold.start_offset, cold.state_epoch), (7, 1));

    // The records of deleted states are all pruned, even after a restart.
    harness.topics = TestTopics::default();
    harness.step(ShareCoordinator::topics_changed);
    harness.machine = harness.restarted();
    harness.step(|machine, context| {
        machine.on_loaded(context);
        Step::default()
    });
    harness.advance(300_000);
    assert_eq!(harness.log.len(), 0);
}

#[test]
#[ignore = "long"]
fn cold_snapshots_are_incremental() {
    let mut harness = Harness::new(0);
    let states = 5;
    harness.topics = TestTopics::new([("t".to_owned(), TopicInfo { id: TOPIC, partitions: states + 1 })]);
    let batch = |at: i64| write_share_group_state::StateBatch {
        first_offset: at,
        last_offset: at,
        delivery_state: if at % 2 == 0 { 2 } else { 0 },
        delivery_count: 1,
    };
    for partition in 0..=states {
        harness
            .done(partition, ShareAction::Initialize { state_epoch: 1, start_offset: 0 })
            .expect("initialization succeeds");
        let batches = (0..30_000).map(batch).collect();
        let write = ShareAction::Write { state_epoch: 1, leader_epoch: 0, start_offset: 0, batches, completed: None };
        harness.done(partition, write).expect("the write is within the batch limit");
    }
    for _ in 0..30 {
        harness.write(0, 0, 0, 0).expect("the write succeeds");
    }
    harness.now_ms += 300_000;
    let mut rounds = 0;
    while harness.machine.next_deadline().is_some_and(|at| at <= harness.now_ms) {
        let before = harness.start + harness.log.len() as i64;
        harness.step(ShareCoordinator::tick);
        assert!(harness.start + harness.log.len() as i64 - before <= 2, "a tick snapshots at most two large states");
        harness.now_ms += 1;
        rounds += 1;
    }
    assert_eq!(rounds, 3);
    harness.advance(300_000);
    assert_eq!(harness.log.len(), states as usize + 1);
    assert_eq!(harness.restarted().states, harness.machine.states);
}

#[test]
fn batch_count_is_limited() {
    let mut harness = Harness::new(500);
    harness.initialize(1, 0).expect("initialization succeeds");
    let batch = |at: i64| write_share_group_state::StateBatch {
        first_offset: at,
        last_offset: at,
        delivery_state: if at % 2 == 0 { 2 } else { 0 },
        delivery_count: 1,
    };
    let write = |harness: &mut Harness, from: i64, count: i64| {
        let batches = (from..from + count).map(batch).collect();
        harness
            .done(0, ShareAction::Write { state_epoch: 1, leader_epoch: 0, start_offset: 0, batches, completed: None })
    };
    assert_eq!(write(&mut harness, 0, 41_000), Err(ErrorCode::InvalidRequest));
    assert_eq!(write(&mut harness, 0, 30_000), Ok(()));
    assert_eq!(write(&mut harness, 30_000, 11_000), Err(ErrorCode::InvalidRequest));
    assert_eq!(
        harness.read(0).expect("the state is readable").batches.len(),
        30_000,
        "a rejected write changes nothing"
    );
    assert_eq!(write(&mut harness, 10, 20_000), Ok(()), "rewriting existing batches stays within the limit");
}

#[test]
fn keys_use_kafka_format() {
    assert!(SharePartitionKey::is_coordinator_key(&key(3).coordinator_key()));
    for wrong in ["", "g", "g:t:0", " :AwMDAwMDAwMDAwMDAwMDAw:0", "g:AwMDAwMDAwMDAwMDAwMDAw:x", "a:b:c:d"] {
        assert!(!SharePartitionKey::is_coordinator_key(wrong), "{wrong}");
    }
    let mut machine = StateMachine::Share(Box::new(ShareCoordinator::new(ShareConfig::default())));
    machine.replay(0, None, &[0, 77], None).expect_err("an unknown record type is rejected");
}

#[test]
fn memory_exhaustion_rejects_only_growth() {
    let mut harness = Harness::new(500);
    assert_eq!(harness.initialize(1, 0), Ok(()));
    harness.memory_left = 0;
    let begin = ShareAction::Initialize { state_epoch: 1, start_offset: 0 };
    let request = ShareRequest { key: key(1), action: begin };
    let rejected = harness.step(|machine, context| machine.handle(context, 9, request));
    assert_eq!(rejected, [(9, Reply::Rejected(ErrorCode::CoordinatorLoadInProgress))]);
    assert_eq!(harness.restarted().states, harness.machine.states, "a rejected request changes nothing");
    let read = harness.read(3).expect("the state is readable");
    assert_eq!(
        (read.start_offset, harness.write(3, 7, 0, 6)),
        (0, Ok(())),
        "advancing the start offset needs no memory"
    );
}

#[test]
fn invalid_ranges_are_rejected_and_skipped_on_replay() {
    let mut harness = Harness::new(500);
    assert_eq!(harness.initialize(1, 0), Ok(()));
    for (first, last) in [(-1, 4), (5, 4), (5, i64::MAX), (i64::MIN, i64::MAX)] {
        assert_eq!(harness.write(1, 0, first, last), Err(ErrorCode::InvalidRequest));
    }
    assert_eq!(harness.write(1, 0, 5, i64::MAX - 1), Ok(()));
    assert_eq!(harness.write(1, 0, i64::MAX - 1, i64::MAX - 1), Ok(()));
    let read = harness.read(1).expect("the state is readable");
    assert_eq!(read.batches.len(), 1);
    // Replay must not trust the ranges in the log.
    let beyond = read_share_group_state::StateBatch { last_offset: i64::MAX, ..read.batches[0].clone() };
    assert_eq!(crate::sharing::partition::SharePartition::load(1, 0, &[beyond]).next_fetch_offset(), 0);
    let batch = |last| Batch { first: 5, last, state: 2, deliveries: 1 };
    harness.log.push(update_record(&key(0), 0, 1, 0, None, &[batch(i64::MAX), batch(9)]));
    let restarted = harness.restarted();
    assert_eq!(
        restarted.states.get(&key(0)).expect("the state survives the restart").batches.last().map(|last| last.last),
        Some(i64::MAX - 1)
    );
}
