//! Tests of `--max-disk`: the oldest records across all partitions are deleted first, and produce requests are rejected
//! while nothing can be deleted.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::node::{MaxDisk, NodeConfig};
use engine_control::controller::{ConfigChange, ConfigResource, ControllerRequest, NewTopic, TopicName};
use engine_metadata::Settings;
use engine_metadata::configs::topic_policy::PROTECTED_PATTERN;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::limits::CHECKPOINT_RESERVE_BYTES;
use engine_storage::shard::message::PartitionId;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const JOURNAL_BYTES: u64 = 1 << 20;
const LIMIT: u64 = 22 << 20;
/// The two journals with their startup reserves, and the preallocated metadata log.
const FIXED_BYTES: u64 = 2 * JOURNAL_BYTES + 2 * (CHECKPOINT_RESERVE_BYTES + (1 << 20)) + (4 << 20);
const MAX_RECORD_BYTES: u64 = LIMIT - FIXED_BYTES;
const VALUE_BYTES: usize = 30_000;

fn config(limit: u64) -> NodeConfig {
    let settings =
        ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.to_owned(), "500".into()));
    let settings = Settings::new(1, settings.into()).expect("valid settings");
    NodeConfig { journal_bytes: JOURNAL_BYTES, max_disk: Some(MaxDisk::Bytes(limit)), settings, ..TestNode::config(2) }
}

fn broker_with(topic: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    Broker::start(world, node, config(LIMIT), 4, topic)
}

fn broker() -> Broker {
    broker_with(&[("segment.ms", "1000")])
}

impl Broker {
    /// Appends a 30 kB record with a timestamp of `number` seconds.
    fn append_keyed(&self, id: PartitionId, number: i64) -> ErrorCode {
        self.append_value(id, number, &[1; VALUE_BYTES])
    }

    fn append_value(&self, id: PartitionId, number: i64, value: &[u8]) -> ErrorCode {
        let mut batch = BatchBuilder::new();
        batch.append(number * 1000, Some(number.to_string().as_bytes()), Some(value), &[]);
        self.append_one(id, &batch)
    }

    /// Returns the size of all files of the node.
    fn disk_usage(&self) -> u64 {
        self.world.files(self.node).iter().map(|(_, len)| *len).sum()
    }

    fn log_sizes(&self) -> u64 {
        (0..self.core.shards()).flat_map(|shard| self.logs_of(shard)).map(|size| size.bytes).sum()
    }
}

#[test]
fn oldest_records_are_deleted_first() {
    let broker = broker();
    // Lower-numbered partitions get the older records.
    for number in 0..400 {
        let partition = (number / 100) as i32;
        assert_eq!(broker.append_keyed(broker.id(partition), number), ErrorCode::None, "at {number}");
        broker.world.run_for(Duration::from_millis(200));
    }
    broker.world.run_for(Duration::from_secs(30));
    let (used, low_water) = (broker.disk_usage(), LIMIT / 100 * 90);
    assert!(used <= low_water, "{used} bytes are in use");
    assert!(broker.log_sizes() > MAX_RECORD_BYTES / 5, "too much was deleted: {} bytes remain", broker.log_sizes());
    let starts: Vec<i64> = (0..4).map(|partition| broker.offset_at(partition, -2, false).offset).collect();
    assert!(starts[0] >= 90 && starts[1] >= 90, "the oldest records must be deleted: {starts:?}");
    assert!(starts[3] == 0 || starts[2] >= 90, "the newest records must be kept: {starts:?}");
}

#[test]
fn a_topic_without_a_retention_limit_loses_no_records() {
    let for_ever = i64::MAX.to_string();
    for (default_ms, topic) in [("604800000", Some("-1")), ("604800000", Some(for_ever.as_str())), ("-1", None)] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let settings = Settings::new(1, [("log.retention.ms".to_owned(), default_ms.into())].into()).expect("valid");
        let mut configs = vec![("segment.ms", "1000")];
        configs.extend(topic.map(|ms| ("retention.ms", ms)));
        let broker = Broker::start(world, node, NodeConfig { settings, ..config(LIMIT) }, 1, &configs);
        let rejected = (0..400).find(|number| broker.append_keyed(broker.id(0), *number) != ErrorCode::None);
        assert_eq!(broker.offset_at(0, -2, false).offset, 0, "with {configs:?}");
        assert!(rejected.is_some() && broker.disk_usage() <= LIMIT);

        broker.set_topic_config("retention.bytes", "1000000000");
        broker.world.run_for(Duration::from_secs(10));
        assert!(broker.offset_at(0, -2, false).offset > 0, "any limit allows the deletion");
        assert_eq!(broker.append_keyed(broker.id(0), 400), ErrorCode::None);
    }
}

#[test]
fn a_protected_topic_loses_no_records() {
    let broker = broker();
    let protect = |pattern: &str| {
        let change = ConfigChange { name: PROTECTED_PATTERN.into(), operation: 0, value: Some(pattern.into()) };
        let resources = vec![(ConfigResource::Broker(String::new()), vec![change])];
        broker.control(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false });
    };
    protect("t");
    let rejected = (0..400).find(|number| {
        broker.world.run_for(Duration::from_millis(200));
        broker.append_keyed(broker.id(0), *number) != ErrorCode::None
    });
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
    assert!(rejected.is_some() && broker.disk_usage() <= LIMIT);

    protect("other");
    broker.world.run_for(Duration::from_secs(10));
    assert!(broker.offset_at(0, -2, false).offset > 0, "only the rule has kept the records");
    assert_eq!(broker.append_keyed(broker.id(0), 400), ErrorCode::None);
}

/// A producer that outpaces segment deletion must wait for it.
#[test]
fn disk_limit_is_never_exceeded() {
    // Small segments have large indexes, and large segments preallocate.
    for topic in [("segment.ms", "1000"), ("segment.ms", "12000")] {
        let broker = broker_with(&[topic]);
        let (mut max, mut min) = (0, u64::MAX);
        for round in 0..100 {
            for partition in 0..4 {
                assert_eq!(broker.append_keyed(broker.id(partition), round), ErrorCode::None, "in round {round}");
                max = max.max(broker.disk_usage());
            }
            if round > 50 {
                min = min.min(broker.log_sizes());
            }
            if round % 20 == 0 {
                broker.world.run_for(Duration::from_secs(6));
            }
        }
        assert!(max <= LIMIT, "{topic:?}: {max} bytes were used");
        assert!(min > MAX_RECORD_BYTES / 5, "{topic:?}: too much was deleted: {min} bytes remained");
    }
}

#[test]
fn compaction_stays_within_the_limit() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let topic = [("cleanup.policy", "compact"), ("segment.ms", "20000"), ("min.cleanable.dirty.ratio", "0.01")];
    let broker = Broker::start(world.clone(), node, config(LIMIT), 1, &topic);
    let mut accepted = 0;
    while broker.append_keyed(broker.id(0), accepted) == ErrorCode::None {
        accepted += 1;
        for _ in 0..200 {
            world.run_for(Duration::from_millis(1));
            assert!(broker.disk_usage() <= LIMIT, "{} bytes after {accepted} batches", broker.disk_usage());
        }
    }
    assert!(accepted > 60, "only {accepted} batches were accepted");
}

#[test]
fn files_of_other_programs_count() {
    let broker = broker();
    (0..70).for_each(|number| assert_eq!(broker.append_keyed(broker.id(0), number), ErrorCode::None));
    broker.world.run_for(Duration::from_secs(10));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
    broker.world.put_file(broker.node, Path::new("/data/@quarantine/old"), &vec![0; 5 << 19]);
    broker.world.run_for(Duration::from_secs(10));
    assert!(broker.offset_at(0, -2, false).offset > 0 && broker.disk_usage() <= LIMIT / 100 * 90);
}

#[test]
fn a_file_that_exceeds_the_limit_by_itself_deletes_no_records() {
    let broker = broker();
    (0..70).for_each(|number| assert_eq!(broker.append_keyed(broker.id(0), number), ErrorCode::None));
    broker.world.put_file(broker.node, Path::new("/data/@quarantine/old"), &vec![0; LIMIT as usize]);
    broker.world.run_for(Duration::from_secs(20));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
    assert_ne!(broker.append_keyed(broker.id(0), 70), ErrorCode::None);
}

#[test]
fn batch_that_exceeds_the_space_below_the_limit_is_logged() {
    let log = testkit::CapturedLog::start();
    let broker = broker_with(&[]);
    let accepts_beside = |file_bytes: usize| {
        broker.world.put_file(broker.node, Path::new("/data/@quarantine/old"), &vec![0; file_bytes]);
        broker.world.run_for(Duration::from_secs(10));
        broker.append_value(broker.id(0), 0, b"small") == ErrorCode::None
    };
    let mut sizes = (MAX_RECORD_BYTES as usize / 4 * 3..LIMIT as usize).step_by(100_000);
    let full = sizes.find(|bytes| !accepts_beside(*bytes)).expect("the limit is enforced");
    assert!(accepts_beside(full - 200_000));
    assert_ne!(broker.append_value(broker.id(0), 0, &vec![1; 600_000]), ErrorCode::None);
    log.assert_lines(1, &["waiting for space below --max-disk"]);
}

/// Counting the startup reserves against such a limit would delete every record of an existing node.
#[test]
fn limit_below_the_fixed_part_stops_only_a_new_node() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    for _ in 0..2 {
        let refused = TestNode::start(&world, node, config(FIXED_BYTES / 2), |_| async {});
        world.run_for(Duration::from_secs(10));
        assert!(refused.core().is_none(), "the limit cannot hold the journals and their reserves");
        world.crash(node, CrashKind::Kill);
    }
    let broker = Broker::start(world.clone(), node, config(LIMIT), 1, &[("segment.ms", "1000")]);
    (0..20).for_each(|number| assert_eq!(broker.append_keyed(broker.id(0), number), ErrorCode::None));
    broker.stop();
    let broker = Broker::start(world.clone(), node, config(FIXED_BYTES / 2), 1, &[]);
    world.run_for(Duration::from_secs(10));
    assert_eq!(broker.append_keyed(broker.id(0), 20), ErrorCode::None);
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
}

/// Other programs also use space on the disk.
#[test]
#[ignore = "long"]
fn full_disk_below_limit_deletes_only_for_new_records() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let config =
        NodeConfig { journal_bytes: JOURNAL_BYTES, max_disk: Some(MaxDisk::Bytes(1 << 40)), ..TestNode::config(2) };
    let broker = Broker::start(world.clone(), node, config, 4, &[("segment.ms", "1000")]);
    let put = |numbers: std::ops::Range<i64>| {
        for number in numbers {
            let id = broker.id((number % 4) as i32);
            assert_eq!(broker.append_value(id, number, &[1; 10_000]), ErrorCode::None, "at {number}");
            world.run_for(Duration::from_millis(100));
        }
    };
    put(0..200);
    world.fill_disk(node, 0);
    world.run_for(Duration::from_secs(60));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0, "records must be kept while no producer needs space");
    world.fill_disk(node, 4_000_000);
    world.run_for(Duration::from_secs(2));
    put(200..1200);
    assert!(broker.offset_at(0, -2, false).offset > 0, "the oldest records must be deleted");
}

#[test]
fn produce_is_rejected_while_nothing_can_be_deleted() {
    let broker = broker();
    let configs = vec![("cleanup.policy".to_owned(), Some("compact".to_owned()))];
    let topic = NewTopic { name: "kept".into(), partitions: 1, replication_factor: 1, configs, ..NewTopic::default() };
    broker.control(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
    let topic_id = broker.core.image().topic("kept").expect("the topic exists").id;
    let kept = PartitionId { topic_id, partition: 0 };
    let mut accepted = 0;
    while broker.append_keyed(kept, accepted) == ErrorCode::None {
        accepted += 1;
        broker.world.run_for(Duration::from_millis(100));
        assert!(accepted < 400, "the disk limit must be enforced");
    }
    // The log counts again for the output of its compaction, and preallocates.
    assert!(accepted >= 60, "only {accepted} batches were accepted");
    assert_ne!(broker.append_keyed(broker.id(0), 0), ErrorCode::None, "appends to other topics must be rejected too");
    broker.control(ControllerRequest::DeleteTopics(vec![TopicName {
        name: Some("kept".into()),
        ..TopicName::default()
    }]));
    broker.world.run_for(Duration::from_secs(5));
    assert_eq!(broker.append_keyed(broker.id(0), 0), ErrorCode::None, "appends must resume once space is free");
}

/// Starts a broker with `config`, appends `records` records to one partition, and kills the broker.
fn fill_and_kill(world: &Rc<World>, node: NodeId, config: NodeConfig, records: i64) {
    let broker = Broker::start(world.clone(), node, config, 1, &[("segment.ms", "10000")]);
    // The first scan of the other files takes a moment.
    world.run_for(Duration::from_secs(3));
    for number in 0..records {
        assert_eq!(broker.append_keyed(broker.id(0), number), ErrorCode::None, "at {number}");
    }
    world.run_for(Duration::from_secs(10));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0, "the records are within the limit");
    drop(broker);
    world.crash(node, CrashKind::Kill);
}

#[test]
fn a_journal_does_not_grow_at_the_cost_of_records() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let small = NodeConfig { shards: 1, journal_bytes: 512 << 10, ..config(64 << 20) };
    let growing = NodeConfig { journal_bytes: 8 << 20, initial_journal_bytes: Some(512 << 10), ..small.clone() };
    fill_and_kill(&world, node, small, 200);
    world.put_file(node, &growing.data_dirs[0].join("other"), &vec![0; 30 << 20]);
    fill_and_kill(&world, node, growing, 50);
}

/// The file stands for that of a very large batch, which a scan finds just before the broker removes it.
#[test]
fn a_temporary_journal_file_deletes_no_records() {
    let broker = broker();
    (0..40).for_each(|number| assert_eq!(broker.append_keyed(broker.id(0), number), ErrorCode::None));
    broker.world.put_file(broker.node, Path::new("/data/@journal/0/99999999.journal"), &vec![1; 8 << 20]);
    broker.world.run_for(Duration::from_secs(10));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
}
