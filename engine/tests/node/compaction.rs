//! Checks compacted logs, across crashes, against a list of all records ever appended.
//!
//! For a `read_committed` reader that starts at any offset:
//!
//! - Every record read was appended at that offset.
//! - Each key ends with its latest value, or with none after a tombstone.
//! - A missing record was superseded, aborted or an expired tombstone.
//! - Each producer's last batch remains, possibly empty, so that producer state can be rebuilt.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine::node::{BypassPolicy, NodeConfig};
use engine_metadata::Settings;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::{ProducePart, Read, Verification, VerificationGuard};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, BatchFilter, Codec};

use crate::node::broker::Broker;
use crate::node::committed::each_committed;
use crate::node::test_node::TestNode;
use crate::rng::Rng;

const PARTITIONS: i32 = 4;
/// The topic's `delete.retention.ms`: how long tombstones must stay visible.
const DELETE_RETENTION_MS: i64 = 1_500;
const TOPIC: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("segment.ms", "100"),
    ("min.cleanable.dirty.ratio", "0.2"),
    ("delete.retention.ms", "1500"),
];

#[derive(Debug, Clone, PartialEq)]
struct Appended {
    key: u8,
    /// `None` is a tombstone.
    value: Option<Vec<u8>>,
    at_ms: i64,
    is_aborted: bool,
}

impl Appended {
    fn new(key: u8, value_bytes: Option<usize>) -> Appended {
        Appended { key, value: value_bytes.map(|bytes| vec![key; bytes]), at_ms: 0, is_aborted: false }
    }

    fn aborted(self) -> Appended {
        Appended { is_aborted: true, ..self }
    }
}

type Log = BTreeMap<i64, Appended>;

/// The log is so small that only compaction causes a segment to be written.
#[test]
fn a_small_log_is_compacted_too() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings =
        ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.to_owned(), "1000".into()));
    let config =
        NodeConfig { settings: Settings::new(1, settings.into()).expect("valid settings"), ..TestNode::config(1) };
    let topic = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "3000"), ("delete.retention.ms", "1000")];
    let broker = Broker::start(world.clone(), node, config, 1, &topic);
    for number in 0..100_u8 {
        let mut batch = BatchBuilder::new();
        let value = [number];
        batch.append(broker.core.io().wall_clock_ms(), Some(&[number % 10]), (number < 90).then_some(&value[..]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    }
    for number in 0..60 {
        let mut batch = BatchBuilder::new();
        batch.append(broker.core.io().wall_clock_ms(), Some(b"other"), Some(&[number]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
        world.run_for(Duration::from_secs(1));
    }
    let first = broker.read_parts(Read {
        read_committed: false,
        max_bytes: 1 << 20,
        min_one_batch: true,
        parts: vec![broker.read_from(0, 0)],
    });
    let records = first[0].records.iter().flat_map(|bytes| wire::record::batches(bytes)).flatten();
    let left = records.filter(|batch| batch.base_offset() < 100).map(|batch| batch.record_count()).sum::<i32>();
    assert_eq!(left, 0, "compaction must remove all records of deleted keys");
}

#[test]
fn tombstones_with_unlimited_retention_stay_unchanged_until_it_is_lowered() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings =
        ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.to_owned(), "1000".into()));
    let config =
        NodeConfig { settings: Settings::new(1, settings.into()).expect("valid settings"), ..TestNode::config(1) };
    let topic = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "3000")];
    let broker = Broker::start(world.clone(), node, config, 1, &topic);
    let append = |key: &[u8], value: Option<&[u8]>| {
        let mut batch = BatchBuilder::new();
        batch.append(broker.core.io().wall_clock_ms(), Some(key), value, &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    };
    append(b"deleted", Some(b"1"));
    append(b"deleted", None);
    for (retention, expected) in [("9223372036854775807", vec![(1, None)]), ("1000", Vec::new())] {
        broker.set_topic_config("delete.retention.ms", retention);
        for _ in 0..60 {
            append(b"other", Some(b"1"));
            world.run_for(Duration::from_secs(1));
        }
        let parts = vec![broker.read_from(0, 0)];
        let read = broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts });
        let all = read[0].records.iter().flat_map(|bytes| wire::record::batches(bytes)).flatten();
        let left = all.filter(|batch| batch.base_offset() < 2 && batch.record_count() > 0);
        assert_eq!(Vec::from_iter(left.map(|batch| (batch.base_offset(), batch.delete_horizon_ms()))), expected);
    }
}

/// Compaction removes the last records before an open transaction: the end of a segment, or whole segments.
#[test]
fn read_committed_consumer_reaches_the_last_stable_offset() {
    for segment_bytes in ["1073741824", "1048576"] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let settings =
            ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.to_owned(), "100".into()));
        let config =
            NodeConfig { settings: Settings::new(1, settings.into()).expect("valid settings"), ..TestNode::config(1) };
        let broker =
            Broker::start(world.clone(), node, config, 1, &[TOPIC, &[("segment.bytes", segment_bytes)]].concat());
        broker.set_topic_config("min.cleanable.dirty.ratio", "0");
        let append = |mut batch: BatchBuilder, key: &[u8], value: Option<&[u8]>, guard| {
            batch.append(broker.core.io().wall_clock_ms(), Some(key), value, &[]);
            let part = ProducePart { id: broker.id(0), records: batch.finish().into(), guard };
            assert_eq!(broker.append(-1, vec![part])[0].error, ErrorCode::None);
            world.run_for(Duration::from_millis(500));
        };
        let large = vec![1; 600_000];
        append(BatchBuilder::new(), b"a", Some(&large), None);
        append(BatchBuilder::new(), b"b", Some(&large), None);
        append(BatchBuilder::new(), b"b", None, None);
        let Verification::NeedsCoordinator(guard) = broker.verify(0, (7, 0), 0) else { panic!("nothing is open yet") };
        append(BatchBuilder::new().producer(7, 0, 0).transactional(true), b"c", Some(b"1"), Some(guard));
        (0..10).for_each(|key| append(BatchBuilder::new(), &[key], Some(b"1"), None));
        assert_eq!(broker.offset_at(0, -1, true).offset, 3);
        for min_one_batch in [true, false] {
            let (mut position, mut records) = (0, 0);
            for _ in 0..3 {
                let parts = vec![broker.read_from(0, position)];
                let part =
                    &broker.read_parts(Read { read_committed: true, max_bytes: 1 << 20, min_one_batch, parts })[0];
                position = each_committed(part, position, |batch| {
                    assert!(batch.crc_ok() && batch.partition_leader_epoch() == 0);
                    records += batch.record_count();
                });
            }
            assert_eq!((position, records), (3, 1), "segment.bytes={segment_bytes}");
        }
    }
}

struct Workload {
    world: Rc<World>,
    node: NodeId,
    seed: u64,
    rng: Rng,
    logs: BTreeMap<i32, Log>,
    /// Next sequence number by partition and producer id.
    sequences: BTreeMap<(i32, i64), i32>,
    /// Epoch of each transactional producer, by partition and producer id.
    epochs: BTreeMap<(i32, i64), i16>,
}

impl Workload {
    fn new(world: &Rc<World>, node: NodeId, seed: u64) -> Workload {
        let (logs, sequences, epochs) = Default::default();
        Workload { world: world.clone(), node, seed, rng: Rng::new(seed), logs, sequences, epochs }
    }

    /// Appends one record to partition 0. The producer 10 is transactional.
    fn append_one(&mut self, broker: &Broker, (id, epoch, sequence): (i64, i16, i32), record: Appended) {
        let guard = (id == 10).then(|| broker.verify(0, (id, epoch), sequence)).and_then(|verified| match verified {
            Verification::NeedsCoordinator(guard) => Some(guard),
            Verification::Open => None,
        });
        let at_ms = broker.core.io().wall_clock_ms();
        let mut batch = BatchBuilder::new().producer(id, epoch, sequence).transactional(id == 10);
        batch.append(at_ms, Some(&[record.key]), record.value.as_deref(), &[]);
        let part = ProducePart { id: broker.id(0), records: batch.finish().into(), guard };
        let result = broker.append(-1, vec![part]).remove(0);
        assert_eq!(result.error, ErrorCode::None);
        self.logs.entry(0).or_default().insert(result.base_offset, Appended { at_ms, ..record });
    }

    fn start(&self, run: u64) -> Broker {
        let settings = [("log.retention.check.interval.ms", "100"), ("log.cleaner.backoff.ms", "50")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let config = NodeConfig {
            settings: Settings::new(1, settings.into()).expect("valid settings"),
            journal_bypass: [BypassPolicy::Off, BypassPolicy::MinBatch(400)][(self.seed % 2) as usize],
            ..TestNode::config([1, 3, 2][((self.seed + run) % 3) as usize])
        };
        // Small segments stay apart, so that a pass for tombstones skips some.
        let segment_bytes = ["-1", "3000", "1500"][(self.seed / 2 % 3) as usize];
        let topic = [TOPIC, &[("internal.segment.bytes", segment_bytes)]].concat();
        Broker::start(self.world.clone(), self.node, config, PARTITIONS, &topic)
    }

    fn append(&mut self, broker: &Broker) {
        let partition = self.rng.below(PARTITIONS as u64) as i32;
        let producer = (partition, self.rng.below(4) as i64);
        let sequence = self.sequences.get(&producer).copied().unwrap_or(0);
        let batch = BatchBuilder::new().producer(producer.1, 0, sequence);
        let records = self.append_batch(broker, partition, batch, None, false);
        self.sequences.insert(producer, sequence + records);
    }

    /// Runs a transaction of up to three batches, interleaved with other appends.
    fn transact(&mut self, broker: &Broker) {
        let partition = self.rng.below(PARTITIONS as u64) as i32;
        let (id, is_aborted) = (10 + self.rng.below(2) as i64, self.rng.below(2) == 0);
        let epoch = self.epochs.get(&(partition, id)).copied().unwrap_or(0);
        let mut sequence = 0;
        for _ in 0..self.rng.below(4) {
            let guard = match broker.verify(partition, (id, epoch), sequence) {
                Verification::NeedsCoordinator(guard) => Some(guard),
                Verification::Open => None,
            };
            let batch = BatchBuilder::new().producer(id, epoch, sequence).transactional(true);
            sequence += self.append_batch(broker, partition, batch, guard, is_aborted);
            self.append(broker);
        }
        self.epochs.insert((partition, id), epoch + 1);
        assert_eq!(broker.write_marker(partition, (id, epoch + 1), !is_aborted), ErrorCode::None);
    }

    /// Appends a batch of random records and returns their count.
    fn append_batch(
        &mut self,
        broker: &Broker,
        partition: i32,
        batch: BatchBuilder,
        guard: Option<VerificationGuard>,
        is_aborted: bool,
    ) -> i32 {
        let mut batch = batch.codec(Codec::ALL[self.rng.below(5) as usize]);
        let now_ms = broker.core.io().wall_clock_ms();
        let records: Vec<Appended> = (0..1 + self.rng.below(20))
            .map(|_| {
                let value = vec![self.rng.below(256) as u8; 1 + self.rng.below(40) as usize];
                let value = (self.rng.below(6) > 0).then_some(value);
                Appended { key: self.rng.below(24) as u8, value, at_ms: now_ms, is_aborted }
            })
            .collect();
        records.iter().for_each(|record| batch.append(now_ms, Some(&[record.key]), record.value.as_deref(), &[]));
        let part = ProducePart { id: broker.id(partition), records: batch.finish().into(), guard };
        let result = broker.append(-1, vec![part]).remove(0);
        assert_eq!(result.error, ErrorCode::None);
        let (log, count) = (self.logs.entry(partition).or_default(), records.len() as i32);
        log.extend(records.into_iter().enumerate().map(|(index, record)| (result.base_offset + index as i64, record)));
        count
    }

    /// Reads all committed records from offset `from` onwards.
    fn read(&self, broker: &Broker, partition: i32, from: i64) -> Log {
        let (mut found, mut offset, mut unpacked) = (Log::new(), from, BatchFilter::default());
        let mut last_sequences = BTreeMap::new();
        loop {
            let parts = vec![broker.read_from(partition, offset)];
            let read = Read { read_committed: true, max_bytes: 700, min_one_batch: true, parts };
            let part = broker.read_parts(read).remove(0);
            assert_eq!(part.error, ErrorCode::None, "{partition} at {offset}");
            if part.records.iter().all(|records| records.is_empty()) {
                let end = part.high_watermark;
                assert!(
                    offset == end || self.may_all_be_missing(partition, offset..end),
                    "partition {partition}: the reader is stuck at offset {offset}"
                );
                let of_partition = self.sequences.range((partition, 0)..(partition + 1, 0));
                for ((_, producer), next) in of_partition.filter(|_| from == 0) {
                    assert_eq!(last_sequences.get(producer), Some(&(next - 1)), "{partition}: producer {producer}");
                }
                return found;
            }
            let from = offset;
            offset = each_committed(&part, from, |batch| {
                assert!(batch.crc_ok() && batch.last_offset() >= from, "{partition}: a batch before {from}");
                last_sequences.insert(batch.producer_id(), batch.last_sequence());
                let visit = |record: &wire::record::Record<'_>, at: i64| {
                    let (key, value) = (record.key.expect("a key")[0], record.value.map(<[u8]>::to_vec));
                    if at >= from {
                        let at_ms = self.logs[&partition][&at].at_ms;
                        found.insert(at, Appended { key, value, at_ms, is_aborted: false });
                    }
                };
                futures_lite::future::block_on(unpacked.for_each(batch, 1 << 20, &async |_| {}, visit))
                    .expect("readable");
            });
        }
    }

    /// Returns true if compaction may remove every record in `offsets`.
    fn may_all_be_missing(&self, partition: i32, offsets: std::ops::Range<i64>) -> bool {
        let log = &self.logs[&partition];
        log.range(offsets).all(|(offset, record)| self.may_be_missing(log, *offset, record, i64::MAX))
    }

    fn may_be_missing(&self, log: &Log, offset: i64, record: &Appended, now_ms: i64) -> bool {
        let is_superseded = log.range(offset + 1..).any(|(_, later)| later.key == record.key && !later.is_aborted);
        let is_expired = record.value.is_none() && now_ms.saturating_sub(record.at_ms) >= DELETE_RETENTION_MS;
        is_superseded || is_expired || record.is_aborted
    }

    /// Reads and validates a partition. Returns the number of appended records that the read did not return.
    fn check(&mut self, broker: &Broker, partition: i32) -> usize {
        let Some(end) = self.logs.get(&partition).and_then(|log| log.last_key_value()).map(|(last, _)| last + 1) else {
            return 0;
        };
        let from = if self.rng.below(2) == 0 { 0 } else { self.rng.below(end as u64) as i64 };
        let found = self.read(broker, partition, from);
        let (log, now_ms) = (&self.logs[&partition], broker.core.io().wall_clock_ms());
        let (mut latest, mut expected) = (BTreeMap::new(), BTreeMap::new());
        for (offset, record) in log.range(from..) {
            if !record.is_aborted {
                expected.insert(record.key, record.value.clone());
            }
            match found.get(offset) {
                Some(there) => assert_eq!(there, record, "seed {}: {partition} at {offset}", self.seed),
                None => assert!(
                    self.may_be_missing(log, *offset, record, now_ms),
                    "seed {}: partition {partition} is missing offset {offset}, {record:?}",
                    self.seed
                ),
            }
        }
        found.values().for_each(|record| drop(latest.insert(record.key, record.value.clone())));
        latest.retain(|_, value| value.is_some());
        expected.retain(|_, value| value.is_some());
        assert_eq!(latest, expected, "seed {}: {partition} from {from}", self.seed);
        log.range(from..).count() - found.len()
    }
}

/// Runs one seed. Returns the number of records appended and the total missing from reads.
fn run_seed(seed: u64) -> (usize, usize) {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    let mut workload = Workload::new(&world, node, seed);
    let mut missing = 0;
    for run in 0..5 {
        let broker = workload.start(run);
        for _ in 0..60 {
            match workload.rng.below(9) {
                0..6 => workload.append(&broker),
                8 => workload.transact(&broker),
                6 => world.run_for(Duration::from_millis(workload.rng.below(150))),
                _ => {
                    let partition = workload.rng.below(PARTITIONS as u64) as i32;
                    missing += workload.check(&broker, partition);
                }
            }
        }
        match workload.rng.below(3) {
            0 => broker.stop(),
            1 => world.crash(node, CrashKind::PowerLoss),
            _ => world.crash(node, CrashKind::Kill),
        }
    }
    let broker = workload.start(5);
    world.run_for(Duration::from_secs(4));
    missing += (0..PARTITIONS).map(|partition| workload.check(&broker, partition)).sum::<usize>();
    (workload.logs.values().map(Log::len).sum(), missing)
}

/// Runs one seed in which keys are rarely overwritten. Each round has a burst, a trickle and a pause, so that segments
/// have different delete horizons, and most passes skip some. The log is read between those passes.
fn run_quiet_seed(seed: u64) {
    let world = Rc::new(World::new(seed, Faults::none()));
    // With this number, a segment has 3,000 bytes.
    let mut workload = Workload { rng: Rng::new(seed), ..Workload::new(&world, world.add_node(), 2) };
    let broker = workload.start(0);
    broker.set_topic_config("delete.retention.ms", "8000");
    let mut epoch = 0;
    let mut transact = |workload: &mut Workload, record: Option<Appended>| {
        let commits = record.as_ref().is_some_and(|record| !record.is_aborted);
        record.into_iter().for_each(|record| workload.append_one(&broker, (10, epoch, 0), record));
        epoch += 1;
        assert_eq!(broker.write_marker(0, (10, epoch), commits), ErrorCode::None);
    };
    for _ in 0..4 {
        // The cleaner begins only when the trickle has rolled the last segment of the burst.
        for (min_dirty_ratio, value_bytes, steps) in [("1", 1_600, 3), ("1", 1, 1), ("0", 1, 3)] {
            broker.set_topic_config("min.cleanable.dirty.ratio", min_dirty_ratio);
            for _ in 0..steps + workload.rng.below(2) {
                let key = workload.rng.below(256) as u8;
                let record = Appended::new(key, Some(value_bytes));
                // In a trickle, most steps add nothing that gets a delete horizon.
                match workload.rng.below(if value_bytes > 1 { 4 } else { 12 }) {
                    0 => transact(&mut workload, Some(record.clone().aborted())),
                    1..3 => workload.append_one(&broker, (-1, -1, -1), Appended::new(!key, None)),
                    3..6 => transact(&mut workload, None),
                    _ => {}
                }
                transact(&mut workload, Some(record));
                world.run_for(Duration::from_millis(1_000 + workload.rng.below(500)));
            }
        }
        for _ in 0..20 {
            world.run_for(Duration::from_millis(500));
            workload.check(&broker, 0);
        }
    }
}

#[test]
#[ignore = "long"]
fn quiet_logs_hide_no_record_between_passes() {
    (0..30).for_each(run_quiet_seed);
}

/// A producer deletes a key in a transaction after compaction has processed its earlier aborted transaction.
#[test]
fn commit_after_compacted_abort_takes_effect() {
    let world = Rc::new(World::new(1, Faults::none()));
    // With this seed, large batches bypass the journal.
    let mut workload = Workload::new(&world, world.add_node(), 1);
    let broker = workload.start(0);
    let mut append = |producer, record| {
        workload.append_one(&broker, producer, record);
        // Wait, so that the next append rolls the segment and makes it eligible for compaction.
        world.run_for(Duration::from_millis(400));
    };
    append((1, 0, 0), Appended::new(1, Some(500)));
    append((10, 0, 0), Appended::new(2, Some(500)).aborted());
    assert_eq!(broker.write_marker(0, (10, 1), false), ErrorCode::None);
    (1..3).for_each(|sequence| append((1, 0, sequence), Appended::new(3, Some(500))));
    append((10, 1, 0), Appended::new(1, None));
    assert_eq!(broker.write_marker(0, (10, 2), true), ErrorCode::None);
    (3..12).for_each(|sequence| append((1, 0, sequence), Appended::new(3, Some(500))));
    let missing = workload.check(&broker, 0);
    assert!(missing > 3, "compaction removed only {missing} records");
}

/// A pass for the tombstones of the first and the third segment skips the second, which has an aborted and a committed
/// transaction. The third also has an abort marker of the same producer without records.
#[test]
fn an_abort_without_records_takes_no_entry_of_a_skipped_segment() {
    let world = Rc::new(World::new(1, Faults::none()));
    // With this seed, a segment has 3,000 bytes.
    let mut workload = Workload::new(&world, world.add_node(), 2);
    let broker = workload.start(0);
    broker.set_topic_config("delete.retention.ms", "8000");
    // A small log is drained about once per second, and each of the two markers needs a pass of its own.
    let pause = || world.run_for(Duration::from_millis(1_200));
    let append = |workload: &mut Workload, record| workload.append_one(&broker, (-1, -1, -1), record);
    broker.set_topic_config("min.cleanable.dirty.ratio", "1");
    append(&mut workload, Appended::new(1, Some(2_000)));
    append(&mut workload, Appended::new(2, None));
    pause();
    workload.append_one(&broker, (10, 0, 0), Appended::new(3, Some(1)).aborted());
    assert_eq!(broker.write_marker(0, (10, 1), false), ErrorCode::None);
    workload.append_one(&broker, (10, 1, 0), Appended::new(4, Some(2_000)));
    assert_eq!(broker.write_marker(0, (10, 2), true), ErrorCode::None);
    pause();
    append(&mut workload, Appended::new(5, Some(1_500)));
    append(&mut workload, Appended::new(6, None));
    pause();
    append(&mut workload, Appended::new(7, Some(1)));
    pause();
    broker.set_topic_config("min.cleanable.dirty.ratio", "0");
    for step in 0..15 {
        pause();
        if step == 3 {
            assert_eq!(broker.write_marker(0, (10, 3), false), ErrorCode::None);
        } else if step < 5 {
            append(&mut workload, Appended::new(7, Some(1)));
        }
        let found = workload.read(&broker, 0, 0);
        assert!(found.values().any(|record| record.key == 4), "a committed record is hidden in step {step}");
    }
}

/// Compaction skips a batch that is too large to decompress in memory. Later tombstones must be kept until that batch
/// is compacted, or its deleted keys would reappear.
#[test]
fn deleted_key_in_oversized_batch_does_not_reappear() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |memory_bytes| {
        let settings = [("log.cleaner.backoff.ms", "50"), ("log.retention.check.interval.ms", "100")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let settings = Settings::new(1, settings.into()).expect("valid settings");
        // Large batches bypass the journal.
        let config =
            NodeConfig { memory_bytes, settings, journal_bypass: BypassPolicy::MinBatch(400), ..TestNode::config(1) };
        Broker::start(world.clone(), node, config, 1, TOPIC)
    };
    let append = |broker: &Broker, records: &[(u8, Option<&[u8]>)]| {
        let now_ms = broker.core.io().wall_clock_ms();
        let is_large = records.len() > 1;
        let mut batch = BatchBuilder::new().codec(if is_large { Codec::Gzip } else { Codec::None });
        records.iter().for_each(|(key, value)| batch.append(now_ms, Some(&[*key]), *value, &[]));
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
        world.run_for(Duration::from_millis(400));
    };
    let fill = |broker: &Broker| (0..10).for_each(|_| append(broker, &[(3, Some(&[3; 500]))]));
    let broker = start(64 << 20);
    append(&broker, &[(1, Some(b"deleted")), (2, Some(&vec![0; 12 << 20]))]);
    fill(&broker);
    append(&broker, &[(1, None)]);
    fill(&broker);
    broker.stop();
    let broker = start(1 << 30);
    (0..3).for_each(|_| fill(&broker));
    let (mut latest, mut offset, mut unpacked) = (BTreeMap::new(), 0, BatchFilter::default());
    while offset < broker.offset_at(0, -1, false).offset {
        let parts = vec![broker.read_from(0, offset)];
        let read = Read { read_committed: true, max_bytes: 1 << 20, min_one_batch: true, parts };
        let part = broker.read_parts(read).remove(0);
        assert_eq!(part.error, ErrorCode::None);
        offset = each_committed(&part, offset, |batch| {
            let visit = |record: &wire::record::Record<'_>, _| {
                latest.insert(record.key.expect("a key")[0], record.value.map(<[u8]>::len));
            };
            futures_lite::future::block_on(unpacked.for_each(batch, 64 << 20, &async |_| {}, visit)).expect("readable");
        });
    }
    assert_eq!(latest.get(&1).copied().flatten(), None, "a deleted key reappeared");
    assert_eq!((latest[&2], latest[&3]), (Some(12 << 20), Some(500)));
}

/// Starts a broker whose offset map holds about 900 keys.
fn start_with_small_offset_map(topic: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings = [
        ("log.cleaner.backoff.ms", "1000"),
        ("log.retention.check.interval.ms", "1000"),
        ("log.cleaner.dedupe.buffer.size", "25000"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let settings = Settings::new(1, settings.into()).expect("valid settings");
    let config = NodeConfig { settings, journal_bypass: BypassPolicy::MinBatch(400), ..TestNode::config(1) };
    Broker::start(world, node, config, 1, topic)
}

/// Appends one batch with a record for each of `keys`.
fn append_keys(broker: &Broker, keys: impl Iterator<Item = u32>, value: Option<&[u8]>) {
    let mut batch = BatchBuilder::new();
    keys.for_each(|key| batch.append(broker.core.io().wall_clock_ms(), Some(&key.to_be_bytes()), value, &[]));
    assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
}

/// Keeps the log rolling for 30 seconds, and returns those of `offsets` that still have a record.
fn offsets_after_compaction(broker: &Broker, offsets: std::ops::Range<i64>) -> Vec<i64> {
    for _ in 0..30 {
        broker.world.run_for(Duration::from_secs(1));
        append_keys(broker, [u32::MAX].into_iter(), Some(&[0; 500]));
    }
    let mut left = Vec::new();
    let mut next = offsets.start;
    while next < offsets.end {
        let parts = vec![broker.read_from(0, next)];
        let read = Read { read_committed: true, max_bytes: 1 << 20, min_one_batch: true, parts };
        let part = broker.read_parts(read).remove(0);
        assert_eq!(part.error, ErrorCode::None);
        next = each_committed(&part, next, |batch| {
            let visit = |_: &wire::record::Record<'_>, offset| left.push(offset);
            futures_lite::future::block_on(BatchFilter::default().for_each(batch, 64 << 20, &async |_| {}, visit))
                .expect("readable");
        });
    }
    left.retain(|offset| offsets.contains(offset));
    left
}

#[test]
fn a_batch_with_more_keys_than_the_offset_map_holds_is_compacted() {
    let broker = start_with_small_offset_map(TOPIC);
    append_keys(&broker, (0..3_000).chain(0..3_000), Some(b"value"));
    append_keys(&broker, 0..2_990, None);
    let left = offsets_after_compaction(&broker, 0..8_990);
    assert!(left.iter().copied().eq(5_990..6_000), "{} records are left", left.len());
}

#[test]
fn only_corruption_above_the_log_start_blocks_compaction() {
    for (start, first_left) in [(1, 8), (8, 19)] {
        let broker = start_with_small_offset_map(&[("segment.ms", "5000")]);
        (0..20).for_each(|_| append_keys(&broker, 0..1, Some(&[7; 40_000])));
        assert_eq!(offsets_after_compaction(&broker, 0..20).len(), 20);
        let segment = std::path::Path::new("/data/t-0/00000000000000000000.log");
        assert!(broker.world.make_unreadable(broker.node, segment, 180_224..184_320, false));
        broker.delete_records(0, start);
        broker.set_topic_config("cleanup.policy", "compact");
        assert_eq!(offsets_after_compaction(&broker, 8..20), Vec::from_iter(first_left..20));
    }
}

/// Retention deletes segments faster than a compaction pass can read the log.
#[test]
fn compaction_with_retention_leaks_no_files() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings = [
        ("log.retention.check.interval.ms", "500"),
        ("log.cleaner.backoff.ms", "50"),
        ("log.cleaner.io.max.bytes.per.second", "100000"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let config = NodeConfig { settings: Settings::new(1, settings.into()).expect("valid"), ..TestNode::config(1) };
    let topic = [
        ("cleanup.policy", "compact,delete"),
        ("segment.ms", "100"),
        ("min.cleanable.dirty.ratio", "0.2"),
        ("retention.bytes", "500000"),
    ];
    let broker = Broker::start(world.clone(), node, config, 1, &topic);
    // The usage rises and falls with each pass, whereas a leak would never fall.
    let mut bytes = u64::MAX;
    for second in 0..140u32 {
        let now_ms = broker.core.io().wall_clock_ms();
        let mut batch = BatchBuilder::new();
        (0..10).for_each(|key: u8| batch.append(now_ms, Some(&[key, second as u8]), Some(&[key; 4_000]), &[]));
        let part = ProducePart { id: broker.id(0), records: batch.finish().into(), guard: None };
        assert_eq!(broker.append(-1, vec![part]).remove(0).error, ErrorCode::None);
        world.run_for(Duration::from_secs(1));
        let files = world.files(node);
        let of_batches = files.iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "log"));
        if second >= 90 {
            bytes = bytes.min(of_batches.map(|(_, len)| len).sum());
        }
    }
    assert!(bytes < 1_500_000, "{bytes} bytes are on disk, but retention.bytes is 500000");
}

#[test]
#[ignore = "long"]
fn compacted_logs_have_the_latest_value_of_each_key() {
    let seeds = testkit::selected_seeds(50);
    let all = seeds.clone().map(run_seed).fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    println!("{} records over the seeds {seeds:?}, {} missing from reads", all.0, all.1);
    assert!(all.1 > all.0 / 2, "compaction removed too few records");
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::{Bug, plant};
    for bug in [
        Bug::TombstoneBeforeItsHorizon,
        Bug::CompactedBeforeFlush,
        Bug::LastOfProducerDropped,
        Bug::OlderGenerationSurvives,
        Bug::AbortOutlivesMarker,
    ] {
        plant(Some(bug));
        let failing = (0..20).filter(|seed| std::panic::catch_unwind(|| run_seed(*seed)).is_err());
        let found = failing.take(engine_runtime::planted::max_detections()).count()
            + usize::from(std::panic::catch_unwind(commit_after_compacted_abort_takes_effect).is_err());
        plant(None);
        println!("{bug:?}: {found} of 20");
        assert!(found > 0, "{bug:?} goes unnoticed");
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_misplaced_abort_entry_is_found() {
    use engine_runtime::planted::{Bug, plant};
    plant(Some(Bug::AbortEntryMisplaced));
    let scenario = std::panic::catch_unwind(an_abort_without_records_takes_no_entry_of_a_skipped_segment);
    let seed = (0..500).find(|seed| std::panic::catch_unwind(|| run_quiet_seed(*seed)).is_err());
    plant(None);
    println!("AbortEntryMisplaced: seed {}", seed.expect("the random workload finds a misplaced entry"));
    assert!(scenario.is_err(), "the scenario passes with the bug");
}
