use std::collections::BTreeMap;

use super::*;
use crate::Record;
use crate::test_topics::TestTopics;

const ID: &str = "app-1";
/// Large enough that tests do not normally trigger a snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 1 << 20;

/// A transaction coordinator with an in-memory log and a manual clock.
struct World {
    machine: TransactionCoordinator,
    log: Vec<Record>,
    markers: Vec<Markers>,
    now_ms: u64,
    next_id: i64,
    /// The log start offset.
    start: i64,
    has_space: bool,
    memory_left: usize,
    reserved_memory: usize,
}

impl World {
    fn new() -> World {
        let machine = TransactionCoordinator::new(TransactionConfig::default(), SNAPSHOT_AFTER_BYTES);
        World {
            machine,
            log: Vec::new(),
            markers: Vec::new(),
            now_ms: 1_000,
            next_id: 100,
            start: 0,
            has_space: true,
            memory_left: usize::MAX,
            reserved_memory: 0,
        }
    }

    fn with<T>(&mut self, act: impl FnOnce(&mut TransactionCoordinator, &mut Context<'_>) -> T) -> T {
        let topics = TestTopics::default();
        let mut random = || 4;
        let wall_clock_ms = 1_700_000_000_000 + self.now_ms as i64;
        act(
            &mut self.machine,
            &mut Context {
                now_ms: self.now_ms,
                wall_clock_ms,
                clock_is_suspect: false,
                topics: &topics,
                has_space: self.has_space,
                max_record_bytes: 1 << 14,
                memory_left: self.memory_left,
                reserved_memory: self.reserved_memory,
                random: &mut random,
            },
        )
    }

    fn apply_step(&mut self, step: Step) -> Option<Reply> {
        self.machine.on_appended(self.log.len() as i64, &step.records);
        self.log.extend(step.records);
        self.start = step.first_needed_offset.unwrap_or(self.start);
        self.markers.extend(step.markers);
        step.replies.into_iter().next().map(|(_, reply)| reply)
    }

    fn call(&mut self, request: TransactionRequest) -> Result<TransactionReply, ErrorCode> {
        let step = self.with(|machine, context| machine.handle(context, 1, request));
        match self.apply_step(step).expect("every request gets an immediate reply") {
            Reply::Transaction(reply) => Ok(reply),
            Reply::Rejected(error) => Err(error),
            other => panic!("expected a transaction reply: {other:?}"),
        }
    }

    fn producer(&mut self, request: TransactionRequest) -> Result<(i64, i16), ErrorCode> {
        self.call(request).map(|reply| match reply {
            TransactionReply::Producer(producer) => (producer.id, producer.epoch),
            other => panic!("expected a Producer reply: {other:?}"),
        })
    }

    fn init(&mut self, expected: Option<(i64, i16)>) -> Result<(i64, i16), ErrorCode> {
        self.next_id += 1;
        let expected = expected.map(|(id, epoch)| Producer { id, epoch });
        let spare_id = self.next_id;
        self.producer(TransactionRequest::InitProducerId {
            transactional_id: ID.into(),
            timeout_ms: 60_000,
            expected,
            spare_id,
        })
    }

    fn add(
        &mut self,
        (id, epoch): (i64, i16),
        bumps_epoch: bool,
        verify_only: bool,
        index: i32,
    ) -> Result<(), ErrorCode> {
        let partitions = [("t".to_owned(), [index].into())].into();
        let producer = Producer { id, epoch };
        let transactional_id = ID.into();
        let request =
            TransactionRequest::AddPartitions { transactional_id, producer, partitions, bumps_epoch, verify_only };
        match self.call(request)? {
            TransactionReply::Partitions(results) if results[0].2 == ErrorCode::None => Ok(()),
            TransactionReply::Partitions(results) => Err(results[0].2),
            other => panic!("expected a Partitions reply: {other:?}"),
        }
    }

    fn end(&mut self, (id, epoch): (i64, i16), bumps_epoch: bool, committed: bool) -> Result<(i64, i16), ErrorCode> {
        self.next_id += 1;
        let (producer, spare_id) = (Producer { id, epoch }, self.next_id);
        self.producer(TransactionRequest::End {
            transactional_id: ID.into(),
            producer,
            committed,
            bumps_epoch,
            spare_id,
        })
    }

    /// Reports the pending markers as durable and returns them.
    fn complete(&mut self) -> Markers {
        assert_eq!(self.markers.len(), 1, "exactly one set of markers is pending");
        let markers = self.markers.remove(0);
        let step = self.with(|machine, context| machine.on_markers_written(context, &markers));
        assert!(self.apply_step(step).is_none());
        markers
    }

    fn tick(&mut self) {
        let step = self.with(|machine, context| machine.tick(context));
        assert!(self.apply_step(step).is_none());
    }

    fn restart(&mut self) {
        self.machine = TransactionCoordinator::new(TransactionConfig::default(), SNAPSHOT_AFTER_BYTES);
        for (offset, record) in (self.start..).zip(&self.log[self.start as usize..]) {
            self.machine
                .replay(offset, &record.key, record.value.as_deref())
                .expect("the coordinator's records decode");
        }
        self.markers.clear();
        self.with(|machine, context| machine.on_loaded(context));
    }

    fn state(&self) -> State {
        self.machine.existing(ID).state
    }

    fn ids(&self) -> BTreeMap<String, Transaction> {
        self.machine.ids.iter_after(None).map(|(id, state)| (id.into_owned(), state.into_owned())).collect()
    }

    fn set_epoch(&mut self, epoch: i16) {
        let mut transaction = self.machine.existing(ID);
        transaction.producer.epoch = epoch;
        self.machine.replace(ID, Some(transaction));
    }
}

impl World {
    /// Returns a coordinator whose producer has an open transaction at `LAST_EPOCH`, and that producer.
    fn at_last_epoch() -> (World, (i64, i16)) {
        let mut world = World::new();
        let (id, _) = world.init(None).expect("the first InitProducerId succeeds");
        world.set_epoch(LAST_EPOCH);
        world.add((id, LAST_EPOCH), true, false, 0).expect("the current producer is accepted");
        (world, (id, LAST_EPOCH))
    }

    /// Lets the open transaction time out and completes the abort.
    fn time_out(&mut self) {
        self.now_ms = self.machine.next_deadline().expect("the open transaction has a deadline");
        self.tick();
        self.complete();
    }

    /// Runs one line of the golden script. Returns lines for the response, the new records and the requested markers.
    fn script(&mut self, line: &str) -> Vec<String> {
        let (records, markers) = (self.log.len(), self.markers.len());
        let words: Vec<&str> = line.split(' ').collect();
        let producer = |word: &str| {
            let (id, epoch) = word.split_once('/').expect("a producer is written as id/epoch");
            (id.parse().expect("the producer id is a number"), epoch.parse().expect("the epoch is a number"))
        };
        let named = |(id, epoch): (i64, i16)| format!("producer {id}/{epoch}");
        let response = match words[..] {
            ["init"] => Some(self.init(None).map(named)),
            ["init", before] => Some(self.init(Some(producer(before))).map(named)),
            ["add", of, version, partition] => {
                let index = partition.parse().expect("the partition is a number");
                Some(self.add(producer(of), version == "v2", false, index).map(|()| "ok".to_owned()))
            }
            ["end", of, version, how] => Some(self.end(producer(of), version == "v2", how == "commit").map(named)),
            ["written"] => {
                self.complete();
                None
            }
            ["pass", ms] => {
                self.now_ms += ms.parse::<u64>().expect("the duration is a number");
                self.tick();
                None
            }
            ["restart"] => {
                self.restart();
                self.tick();
                None
            }
            _ => panic!("unknown command: {line}"),
        };
        let response = response.into_iter().map(|response| response.unwrap_or_else(|error| error.name().to_owned()));
        let record = |record: &Record| match &record.value {
            None => "record: forgotten".to_owned(),
            Some(value) => {
                let Transaction { state, producer, last_epoch: _, next_id, partitions, .. } =
                    Transaction::decode(value).expect("the coordinator's records decode");
                let next = if next_id < 0 { String::new() } else { format!(", then producer {next_id}") };
                format!("record: {} {}/{}{next} {partitions:?}", state.name(), producer.id, producer.epoch)
            }
        };
        let decided = |Markers { producer, committed, partitions, .. }: &Markers| {
            let outcome = if *committed { "commit" } else { "abort" };
            format!("markers: {outcome} {}/{} {partitions:?}", producer.id, producer.epoch)
        };
        let kept = markers.min(self.markers.len());
        let records = self.log[records..].iter().map(record);
        let lines = response.chain(records).chain(self.markers[kept..].iter().map(decided));
        std::iter::once(format!("{line}:")).chain(lines.map(|line| format!("  {line}"))).collect()
    }
}

#[test]
fn transitions_match_golden_file() {
    let mut world = World::new();
    engine_runtime::golden::check(include_str!("golden.txt"), |line| {
        if line == "another id" {
            world = World::new();
            return Vec::new();
        }
        world.script(line)
    });
}

#[test]
fn v1_transaction_keeps_epoch() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    assert_eq!(producer, (101, 0));
    assert_eq!(world.end(producer, false, true), Err(ErrorCode::InvalidTxnState), "no transaction is open");
    assert_eq!(
        world.add(producer, false, true, 0),
        Err(ErrorCode::TransactionAbortable),
        "the partition was not added yet"
    );
    assert_eq!(world.add(producer, false, false, 0), Ok(()));
    assert_eq!(world.add(producer, false, true, 0), Ok(()));
    let records = world.log.len();
    assert_eq!(world.add(producer, false, false, 0), Ok(()));
    assert_eq!(world.log.len(), records, "adding a partition again writes no record");
    assert_eq!(world.end(producer, false, true), Ok(producer));
    assert_eq!(world.end(producer, false, true), Err(ErrorCode::ConcurrentTransactions));
    assert_eq!(world.add(producer, false, false, 1), Err(ErrorCode::ConcurrentTransactions));
    let markers = world.complete();
    assert!(markers.committed && !markers.bumped && markers.producer.epoch == 0);
    assert_eq!(world.end(producer, false, true), Ok(producer), "a retry returns the same result");
    assert_eq!(world.end(producer, false, false), Err(ErrorCode::InvalidTxnState));
    assert_eq!(world.add(producer, false, false, 1), Ok(()));
}

#[test]
fn duplicate_markers_do_not_complete_next_transaction() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    world.add(producer, false, false, 0).expect("no commit or abort is in progress");
    world.end(producer, false, true).expect("the open transaction can end");
    assert!(world.machine.needs_markers(&world.markers[0]));
    let first = world.complete();
    assert!(!world.machine.needs_markers(&first));
    // With transaction version 1, the next transaction has the same producer id and epoch.
    world.add(producer, false, false, 1).expect("no commit or abort is in progress");
    world.end(producer, false, true).expect("the open transaction can end");
    assert!(!world.machine.needs_markers(&first));
    let step = world.with(|machine, context| machine.on_markers_written(context, &first));
    assert!(step.records.is_empty());
    assert_eq!(world.state(), State::PrepareCommit, "stale markers must not complete the second transaction");
    world.complete();
    assert_eq!(world.state(), State::CompleteCommit);
}

#[test]
fn v2_transaction_bumps_epoch() {
    let mut world = World::new();
    let first = world.init(None).expect("the first InitProducerId succeeds");
    assert_eq!(world.add(first, true, false, 0), Ok(()));
    let second = world.end(first, true, true).expect("the open transaction can end");
    assert_eq!(second, (101, 1));
    assert_eq!(
        world.end(first, true, true),
        Err(ErrorCode::ConcurrentTransactions),
        "a retry must wait for the markers"
    );
    assert_eq!(
        world.add(second, true, false, 0),
        Err(ErrorCode::ConcurrentTransactions),
        "a new transaction must wait for the markers"
    );
    for committed in [true, false] {
        assert_eq!(
            world.end(second, true, committed),
            Err(ErrorCode::ConcurrentTransactions),
            "the next epoch must wait for the markers"
        );
    }
    assert_eq!(world.complete().producer, Producer { id: 101, epoch: 1 });
    assert_eq!(world.end(first, true, true), Ok(second), "a retry returns the same result");
    assert_eq!(world.end(first, true, false), Err(ErrorCode::InvalidTxnState));
    assert_eq!(world.end(second, true, true), Err(ErrorCode::InvalidTxnState), "no transaction is open");
    assert_eq!(world.end(second, true, false), Ok((101, 2)), "an abort without a transaction bumps the epoch");
    assert_eq!(world.state(), State::CompleteAbort);
    assert_eq!(world.add(second, true, false, 0), Err(ErrorCode::ProducerFenced));
}

#[test]
fn new_producer_fences_previous_one() {
    for bumps_epoch in [false, true] {
        let mut world = World::new();
        let old = world.init(None).expect("the first InitProducerId succeeds");
        world.add(old, bumps_epoch, false, 0).expect("the current producer is accepted");
        assert_eq!(world.init(None), Err(ErrorCode::ConcurrentTransactions), "the open transaction is aborted first");
        assert_eq!(world.init(None), Err(ErrorCode::ConcurrentTransactions));
        for committed in [true, false] {
            let busy = if bumps_epoch { ErrorCode::ConcurrentTransactions } else { ErrorCode::ProducerFenced };
            assert_eq!(world.end(old, bumps_epoch, committed), Err(busy));
        }
        let markers = world.complete();
        assert!(!markers.committed && markers.producer.epoch > old.1);
        let rejected = if bumps_epoch { ErrorCode::InvalidTxnState } else { ErrorCode::ProducerFenced };
        assert_eq!(world.end(old, bumps_epoch, true), Err(rejected));
        let new = world.init(None).expect("InitProducerId succeeds without an open transaction");
        assert!(new.1 > markers.producer.epoch);
        for committed in [true, false] {
            assert_eq!(world.end(old, bumps_epoch, committed), Err(ErrorCode::ProducerFenced));
        }
        assert_eq!(world.add(old, bumps_epoch, false, 0), Err(ErrorCode::ProducerFenced));
        assert_eq!(world.init(Some(old)), Err(ErrorCode::ProducerFenced));
    }
}

/// An older client's EndTxn leaves the epoch unchanged, so the fenced producer's EndTxn could be mistaken for a retry.
#[test]
fn fenced_producer_cannot_obtain_successor_epoch() {
    let mut world = World::new();
    let first = world.init(None).expect("the first InitProducerId succeeds");
    world.add(first, true, false, 0).expect("the current producer is accepted");
    let old = world.end(first, true, true).expect("the commit succeeds");
    world.complete();
    let new = world.init(None).expect("InitProducerId succeeds without an open transaction");
    assert_eq!(new, (old.0, old.1 + 1));
    world.add(new, false, false, 0).expect("the current producer is accepted");
    assert_eq!(world.end(new, false, false), Ok(new));
    world.complete();
    assert_eq!(world.end(old, true, false), Err(ErrorCode::ProducerFenced));
}

#[test]
fn max_epoch_cannot_add_partitions() {
    let mut world = World::new();
    let mut producer = world.init(None).expect("the first InitProducerId succeeds");
    while producer.1 < i16::MAX - 1 {
        producer = world.end(producer, true, false).expect("an abort without a transaction bumps the epoch");
    }
    world.add(producer, true, false, 0).expect("the current producer is accepted");
    world.now_ms += 100_000;
    world.tick();
    let markers = world.complete();
    assert_eq!(markers.producer.epoch, i16::MAX);
    assert_eq!(world.add((producer.0, i16::MAX), true, false, 0), Err(ErrorCode::ProducerFenced));
}

#[test]
fn timed_out_transaction_is_aborted() {
    let mut world = World::new();
    let old = world.init(None).expect("the first InitProducerId succeeds");
    world.add(old, true, false, 0).expect("the current producer is accepted");
    let due = world.machine.next_deadline().expect("the open transaction has a deadline");
    assert_eq!(due, world.now_ms + 60_000);
    world.now_ms = due - 1;
    world.tick();
    assert_eq!(world.state(), State::Ongoing);
    world.now_ms = due;
    world.tick();
    assert_eq!(world.state(), State::PrepareAbort);
    assert_eq!(world.end(old, true, true), Err(ErrorCode::ConcurrentTransactions));
    world.complete();
    assert_eq!(world.end(old, true, true), Err(ErrorCode::InvalidTxnState), "a timed-out transaction cannot commit");
    assert_eq!(world.add(old, true, false, 0), Err(ErrorCode::ProducerFenced), "the old epoch is fenced");
    let next = world.end(old, true, false).expect("a timed-out transaction can be aborted");
    assert_eq!(next, (old.0, old.1 + 1));
    assert_eq!(world.add(next, true, false, 0), Ok(()), "a timed-out producer continues with the new epoch");
}

#[test]
fn timeout_at_last_epoch_rotates_producer_id() {
    let (mut world, last) = World::at_last_epoch();
    world.time_out();
    assert_eq!(world.init(Some(last)), Err(ErrorCode::ProducerFenced), "the fencing epoch is never given to a client");
    assert!(world.init(None).is_ok_and(|(next, epoch)| next != last.0 && epoch == 0));
}

/// The expected results are those of Apache Kafka 4.1 for the same requests.
#[test]
fn timed_out_producer_reinitializes_unless_replaced() {
    for has_successor in [false, true] {
        let mut world = World::new();
        let old = world.init(None).expect("the first InitProducerId succeeds");
        world.add(old, true, false, 0).expect("the current producer is accepted");
        world.time_out();
        if has_successor {
            assert_eq!(world.init(None), Ok((old.0, old.1 + 2)));
            assert_eq!(world.init(Some(old)), Err(ErrorCode::ProducerFenced));
            continue;
        }
        let next = (old.0, old.1 + 1);
        assert_eq!(world.init(Some(old)), Ok(next));
        assert_eq!(world.init(Some(old)), Ok(next), "a retry returns the same epoch");
        assert_eq!(world.state(), State::Empty);
        assert_eq!(world.add(next, true, false, 0), Ok(()));
    }
}

#[test]
fn prepared_transaction_completes_after_restart() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    world.add(producer, true, false, 0).expect("the current producer is accepted");
    let before = world.ids();
    world.restart();
    assert_eq!(world.ids(), before);
    assert_eq!(world.machine.deadlines.len(), 1, "the timeout survives a restart");
    let next = world.end(producer, true, true).expect("the open transaction can end");
    let sent = world.markers.clone();
    world.restart();
    assert_eq!(world.machine.next_deadline(), Some(0));
    world.tick();
    assert_eq!(world.markers, sent);
    world.complete();
    assert_eq!((world.state(), world.end(producer, true, true)), (State::CompleteCommit, Ok(next)));
    world.restart();
    assert_eq!((world.state(), world.end(producer, true, true)), (State::CompleteCommit, Ok(next)));
}

#[test]
fn epoch_exhaustion_rotates_producer_id() {
    let (mut world, last) = World::at_last_epoch();
    let (next, epoch) = world.end(last, true, true).expect("the open transaction can end");
    assert!(next != last.0 && epoch == 0);
    assert_eq!(world.end(last, true, true), Err(ErrorCode::ConcurrentTransactions));
    assert_eq!(world.add((next, 0), true, false, 0), Err(ErrorCode::ConcurrentTransactions));
    assert_eq!(world.complete().producer, Producer { id: last.0, epoch: i16::MAX });
    assert_eq!(world.end(last, true, true), Ok((next, 0)), "a retry returns the same result");
    world.set_epoch(LAST_EPOCH);
    assert!(world.init(None).is_ok_and(|(rotated, epoch)| rotated != next && epoch == 0));
}

#[test]
fn init_producer_id_retry_is_idempotent() {
    let mut world = World::new();
    let first = world.init(None).expect("the first InitProducerId succeeds");
    let second = world.init(Some(first)).expect("the current producer is accepted");
    assert_eq!(second.1, first.1 + 1);
    assert_eq!(world.init(Some(first)), Ok(second));
    let third = world.init(None).expect("a new producer can initialize");
    assert_eq!(world.init(Some(first)), Err(ErrorCode::ProducerFenced));
    assert_eq!(world.init(Some((999, 0))), Err(ErrorCode::ProducerFenced));
    assert_eq!(third.1, second.1 + 1);
}

#[test]
fn unknown_ids_wrong_producers_and_bad_timeouts_change_nothing() {
    let mut world = World::new();
    assert_eq!(world.add((1, 0), true, false, 0), Err(ErrorCode::InvalidProducerIdMapping));
    assert_eq!(world.end((1, 0), true, true), Err(ErrorCode::InvalidProducerIdMapping));
    for timeout_ms in [-1, 0, 900_001] {
        let request =
            TransactionRequest::InitProducerId { transactional_id: ID.into(), timeout_ms, expected: None, spare_id: 5 };
        assert_eq!(world.call(request), Err(ErrorCode::InvalidTransactionTimeout));
    }
    assert!(world.log.is_empty());
    let (id, epoch) = world.init(None).expect("the first InitProducerId succeeds");
    let records = world.log.len();
    assert_eq!(world.add((id + 1, epoch), true, false, 0), Err(ErrorCode::InvalidProducerIdMapping));
    assert_eq!(world.add((id, epoch + 1), true, false, 0), Err(ErrorCode::ProducerFenced));
    assert_eq!(world.log.len(), records);
}

#[test]
fn idle_transactional_ids_expire() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    world.now_ms += 604_800_000 - 3_600_000;
    world.tick();
    assert_eq!(world.ids().len(), 1);
    world.now_ms = world.machine.next_deadline().expect("the expiration scan is scheduled");
    world.tick();
    assert!(world.machine.ids.is_empty());
    assert_eq!(world.end(producer, true, false), Err(ErrorCode::InvalidProducerIdMapping));
    world.restart();
    assert!(world.machine.ids.is_empty());
}

#[test]
#[ignore = "long"]
fn expiry_takes_small_steps_and_keeps_younger_ids() {
    let mut world = World::new();
    for parity in 0..2 {
        for number in (parity..12_000).step_by(2) {
            let (transactional_id, timeout_ms) = (format!("sink-{number}"), 60_000);
            let init =
                TransactionRequest::InitProducerId { transactional_id, timeout_ms, expected: None, spare_id: number };
            world.producer(init).expect("the id is new");
        }
        world.now_ms += 604_800_000 / 2;
    }
    while world.machine.next_deadline() < Some(world.now_ms + 1_000) {
        let before = world.log.len();
        world.now_ms += 1;
        world.tick();
        assert!(world.log.len() - before < 3_000, "one step writes a limited number of records");
    }
    world.restart();
    assert_eq!(world.ids().len(), 6_000);
    assert!(world.ids().values().all(|transaction| transaction.producer.id % 2 == 1));
}

#[test]
fn snapshot_advances_log_start() {
    let mut world = World::new();
    world.machine = TransactionCoordinator::new(TransactionConfig::default(), 2_000);
    let mut last = (0, 0);
    for round in 0..500 {
        last = world.init(None).expect("InitProducerId succeeds without an open transaction");
        if round % 7 == 0 {
            world.add(last, true, false, 0).expect("the current producer is accepted");
            world.end(last, true, round % 2 == 0).expect("the open transaction can end");
            world.complete();
        }
        let other = TransactionRequest::InitProducerId {
            transactional_id: format!("other-{}", round % 40),
            timeout_ms: 60_000,
            expected: None,
            spare_id: 10_000 + round,
        };
        world.producer(other).expect("InitProducerId succeeds without an open transaction");
        world.now_ms += 2;
        world.tick();
    }
    assert!(world.log.len() as i64 - world.start < 300, "snapshots keep the log short");
    let before = world.ids();
    world.restart();
    let kept = |ids: &BTreeMap<String, Transaction>| -> Vec<_> {
        ids.iter().map(|(id, known)| (id.clone(), known.producer, known.state)).collect()
    };
    assert_eq!(kept(&world.ids()), kept(&before));
    assert_eq!(world.init(None).map(|next| next.1), Ok(last.1 + 1));
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    world.add(producer, true, false, 0).expect("the current producer is accepted");
    let before = world.ids();
    let deadline = world.machine.next_deadline();
    world.has_space = false;
    assert_eq!(world.init(None), Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(world.add(producer, true, false, 1), Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(world.end(producer, true, true), Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(world.add(producer, true, true, 0), Ok(()), "verification needs no disk space");
    world.now_ms += 100_000;
    world.tick();
    assert!(world.markers.is_empty());
    assert_eq!((&world.ids(), world.machine.deadlines.len()), (&before, 1));
    assert_eq!(world.machine.next_deadline(), deadline);
    world.has_space = true;
    world.tick();
    assert_eq!(world.state(), State::PrepareAbort, "the postponed timeout is processed");
}

#[test]
fn oversized_transaction_is_rejected() {
    let mut world = World::new();
    let producer = world.init(None).expect("the first InitProducerId succeeds");
    let request = |partitions: i32| TransactionRequest::AddPartitions {
        transactional_id: ID.into(),
        producer: Producer { id: producer.0, epoch: producer.1 },
        partitions: [("t".to_owned(), (0..partitions).collect())].into(),
        bumps_epoch: true,
        verify_only: false,
    };
    let before = world.ids();
    assert_eq!(world.call(request(5_000)), Err(ErrorCode::UnknownServerError));
    assert_eq!(world.ids(), before);
    assert!(world.call(request(3_000)).is_ok());
}

#[test]
fn new_ids_are_rejected_when_memory_is_exhausted() {
    let mut world = World::new();
    let empty = world.machine.memory_bytes();
    let producer = world.init(None).expect("the request fits in the memory budget");
    let one = world.machine.memory_bytes();
    assert!(one > empty);
    world.memory_left = 0;
    assert_eq!(world.add(producer, true, false, 0), Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(world.init(None), Ok((producer.0, producer.1 + 1)), "an existing transactional id needs no more memory");
    let other_init = TransactionRequest::InitProducerId {
        transactional_id: "another".into(),
        timeout_ms: 60_000,
        expected: None,
        spare_id: 1_000,
    };
    let records = world.log.len();
    assert_eq!(world.producer(other_init.clone()), Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!((world.machine.memory_bytes(), world.log.len()), (one, records), "a rejected request changes nothing");
    world.memory_left = usize::MAX;
    let producer = (producer.0, producer.1 + 1);
    world.add(producer, true, false, 0).expect("the request fits in the memory budget");
    assert!(world.machine.memory_bytes() > one);
    world.memory_left = 0;
    world.end(producer, true, true).expect("EndTxn needs no memory");
    world.memory_left = usize::MAX;
    world.producer(other_init).expect("the request fits in the memory budget");
}

#[test]
fn memory_reserve_keeps_existing_ids_working() {
    let mut world = World::new();
    let producer = world.init(None).expect("the request fits in the memory budget");
    (world.memory_left, world.reserved_memory) = (100_000, 100_000);
    let other_init = TransactionRequest::InitProducerId {
        transactional_id: "another".into(),
        timeout_ms: 60_000,
        expected: None,
        spare_id: 1_000,
    };
    assert_eq!(world.producer(other_init), Err(ErrorCode::CoordinatorLoadInProgress));
    world.add(producer, true, false, 0).expect("an existing transactional id can use the reserve");
}

#[test]
fn epochs_are_not_reused_after_log_corruption() {
    let mut world = World::new();
    let (id, _) = world.init(None).expect("the first InitProducerId succeeds");
    let known = world.log.clone();
    assert_eq!(world.init(None), Ok((id, 1)));
    let replay = |world: &mut World, records: &[Record]| {
        for record in records {
            world.machine.replay(0, &record.key, record.value.as_deref()).expect("the coordinator's records decode");
        }
    };
    for has_later_record in [false, true] {
        let mut later = World { next_id: 200, ..World::new() };
        replay(&mut later, &known);
        later.machine.replay_loss();
        replay(&mut later, if has_later_record { &world.log[known.len()..] } else { &[] });
        assert_eq!(later.init(None), Ok(if has_later_record { (id, 2) } else { (201, 0) }));
    }
}

#[test]
fn producer_id_stays_suspect_after_a_snapshot_and_a_restart() {
    let mut world = World::new();
    world.init(None).expect("the first InitProducerId succeeds");
    let mut damaged = TransactionCoordinator::new(TransactionConfig::default(), 1_000);
    for offset in 0..1_000 {
        damaged.replay(offset, &world.log[0].key, world.log[0].value.as_deref()).expect("the record decodes");
    }
    damaged.replay_loss();
    let mut snapshot = Step::default();
    damaged.continue_snapshot(0, &mut snapshot);
    let record = snapshot.records.first().expect("the log has grown enough for a snapshot");
    let mut restarted = World { next_id: 200, ..World::new() };
    restarted.machine.replay(0, &record.key, record.value.as_deref()).expect("the record decodes");
    assert_eq!(restarted.init(None), Ok((201, 0)));
    assert_eq!(restarted.init(None), Ok((201, 1)), "the new producer id is trusted");
}
