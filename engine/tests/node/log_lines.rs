//! Tests that the node logs each event once, however many shards or ranges it affects, and names the topic.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_runtime::io::sim::{Faults, NodeId, World};
use engine_storage::shard::message::Read;
use testkit::CapturedLog;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const SHARDS: usize = 8;
const PARTITIONS: i32 = 16;

/// Starts the node and lets its first scrub finish.
fn start(world: &Rc<World>, node: NodeId) -> Broker {
    let config = NodeConfig { journal_bytes: 32 << 20, memory_bytes: 512 << 20, ..TestNode::config(SHARDS) };
    let broker = Broker::start(world.clone(), node, config, PARTITIONS, &[]);
    world.run_for(Duration::from_secs(10));
    broker
}

fn new_node() -> (Rc<World>, NodeId) {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    (world, node)
}

fn append(broker: &Broker, partition: i32) -> ErrorCode {
    let mut batch = BatchBuilder::new();
    batch.append(broker.core.io().wall_clock_ms(), None, Some(&[1; 30_000]), &[]);
    broker.append_one(broker.id(partition), &batch)
}

/// Asserts that no message is repeated by half of the shards or more. Numbers in the lines are ignored.
fn assert_no_line_per_shard(log: &CapturedLog) {
    let mut counts = BTreeMap::<String, usize>::new();
    for line in log.text().lines() {
        *counts.entry(line.replace(char::is_numeric, "")).or_default() += 1;
    }
    assert!(counts.values().all(|count| *count < SHARDS / 2), "{counts:#?}");
}

#[test]
fn start_scrub_and_stop_are_logged_once() {
    let (log, (world, node)) = (CapturedLog::start(), new_node());
    let broker = start(&world, node);
    log.assert_lines(0, &["scrub"]);
    (0..PARTITIONS).for_each(|partition| assert_eq!(append(&broker, partition), ErrorCode::None));
    broker.stop();
    start(&world, node).stop();
    log.assert_lines(1, &["finished scrubbing"]);
    assert_no_line_per_shard(&log);
}

#[test]
fn a_full_disk_is_not_logged_per_shard() {
    let (log, (world, node)) = (CapturedLog::start(), new_node());
    let broker = start(&world, node);
    (0..PARTITIONS).for_each(|partition| assert_eq!(append(&broker, partition), ErrorCode::None));
    world.fill_disk(node, 0);
    for partition in 0..PARTITIONS {
        assert!((0..1_000).any(|_| append(&broker, partition) != ErrorCode::None), "a full disk must reject appends");
    }
    world.run_for(Duration::from_secs(30));
    world.set_disk_capacity(node, 1 << 40);
    world.run_for(Duration::from_secs(30));
    let text = log.text();
    assert!(text.contains("the disk is full") && text.contains("disk space is available again"), "{text}");
    assert_no_line_per_shard(&log);
}

#[test]
fn corruption_is_logged_once_with_the_topic_name() {
    let (log, (world, node)) = (CapturedLog::start(), new_node());
    let broker = start(&world, node);
    (0..20).for_each(|_| assert_eq!(append(&broker, 0), ErrorCode::None));
    broker.stop();
    let mut paths = world.files(node).into_iter().map(|(path, _)| path);
    let path = paths
        .find(|path| path.starts_with("/data/t-0") && path.extension().is_some_and(|extension| extension == "log"))
        .expect("the partition has a segment");
    let mut bytes = world.file_content(node, &path).expect("the segment exists");
    (1_000..500_000).step_by(30_000).for_each(|at| bytes[at] ^= 1);
    world.put_file(node, &path, &bytes);

    let broker = start(&world, node);
    for offset in 0..10 {
        let parts = vec![broker.read_from(0, offset)];
        let read = Read { parts, max_bytes: 1 << 20, read_committed: false, min_one_batch: true };
        assert_eq!(broker.read_parts(read)[0].error, ErrorCode::CorruptMessage);
    }
    log.assert_lines(1, &["found corrupt records", "partition=t-0"]);
    log.assert_lines(1, &["cannot be repaired because the partition has no other replica", "partition=t-0"]);
    log.assert_lines(2, &["ERROR"]);
    log.assert_lines(0, &[&broker.id(0).topic_id.to_string()]);
}

#[test]
fn single_node_reports_a_hung_disk() {
    let (log, (world, node)) = (CapturedLog::start(), new_node());
    let broker = start(&world, node);
    world.hang_disks(node, Duration::from_secs(20));
    assert_eq!(append(&broker, 0), ErrorCode::None);
    world.run_for(Duration::from_secs(10));
    log.assert_lines(1, &["the disk has completed no write", "/data"]);
    log.assert_lines(1, &["the disk completes writes again"]);
}
