//! Tests that journals start small, grow with load and batch size, and still allow a restart on a full disk.

use std::rc::Rc;
use std::time::Duration;

use engine::node::{MaxDisk, NodeConfig};
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::limits::JOURNAL_FILES;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const INITIAL_FILE: u64 = 256 << 10;
const MAX_FILE: u64 = 4 << 20;
const PARTITIONS: i32 = 16;

fn new_world(seed: u64) -> (Rc<World>, NodeId) {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    (world, node)
}

fn config() -> NodeConfig {
    let files = JOURNAL_FILES as u64;
    let (journal_bytes, initial_journal_bytes) = (files * MAX_FILE, Some(files * INITIAL_FILE));
    NodeConfig { journal_bytes, initial_journal_bytes, ..TestNode::config(1) }
}

fn start(world: &Rc<World>, node: NodeId) -> Broker {
    Broker::start(world.clone(), node, config(), PARTITIONS, &[])
}

fn append(broker: &Broker, number: i32, bytes: usize) -> ErrorCode {
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(&vec![1; bytes]), &[]);
    broker.append_one(broker.id(number % PARTITIONS), &batch)
}

fn largest_file(world: &World, node: NodeId) -> u64 {
    let files = world.files(node).into_iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "journal"));
    files.map(|(_, len)| len).max().expect("a journal has files")
}

#[test]
fn journal_grows_only_under_load_and_keeps_its_size() {
    let (world, node) = new_world(1);
    let broker = start(&world, node);
    for number in 0..60 {
        assert_eq!(append(&broker, number, 20_000), ErrorCode::None);
        world.run_for(Duration::from_secs(3));
    }
    assert_eq!(largest_file(&world, node), INITIAL_FILE, "a low write rate needs no larger files");
    (0..400).for_each(|number| assert_eq!(append(&broker, number, 50_000), ErrorCode::None));
    assert_eq!(largest_file(&world, node), MAX_FILE);
    drop(broker);
    world.crash(node, CrashKind::Kill);
    let _broker = start(&world, node);
    assert_eq!(largest_file(&world, node), MAX_FILE);
}

#[test]
fn journal_grows_for_a_batch_that_exceeds_its_files() {
    let (world, node) = new_world(1);
    assert_eq!(append(&start(&world, node), 0, 900_000), ErrorCode::None);
    assert_eq!(largest_file(&world, node), 2 << 20);
}

#[test]
fn journal_leaves_a_small_disk_to_records() {
    let (world, node) = new_world(1);
    world.set_disk_capacity(node, 50 << 20);
    let broker = start(&world, node);
    (0..400).for_each(|number| assert_eq!(append(&broker, number, 50_000), ErrorCode::None));
    assert_eq!(largest_file(&world, node), INITIAL_FILE);
}

#[test]
fn large_batches_are_accepted_if_the_journal_may_not_grow() {
    let (world, node) = new_world(1);
    world.set_disk_capacity(node, 60 << 20);
    for run in 1..=2 {
        let broker = start(&world, node);
        (0..8).for_each(|number| assert_eq!(append(&broker, 0, [900_000, 100][number % 2]), ErrorCode::None));
        assert_eq!(broker.offset_at(0, -1, false).offset, 8 * run);
        assert!(largest_file(&world, node) < 2 << 20, "the journal must not grow on a small disk");
        drop(broker);
        world.crash(node, CrashKind::Kill);
    }
}

#[test]
fn max_disk_counts_and_limits_the_current_size_of_the_journal() {
    let (world, node) = new_world(1);
    let config = NodeConfig { max_disk: Some(MaxDisk::Bytes(63 << 20)), ..config() };
    let broker = Broker::start(world.clone(), node, config, PARTITIONS, &[]);
    (0..400).for_each(|number| assert_eq!(append(&broker, number, 50_000), ErrorCode::None));
    assert_eq!(largest_file(&world, node), INITIAL_FILE);
}

#[test]
fn broker_restarts_if_the_disk_fills_at_any_stage_of_growth() {
    for batches_before in (0..60).step_by(3) {
        let (world, node) = new_world(batches_before as u64);
        let broker = start(&world, node);
        (0..batches_before).for_each(|number| assert_eq!(append(&broker, number, 100_000), ErrorCode::None));
        world.fill_disk(node, 0);
        let acknowledged = (batches_before..1000).find(|number| append(&broker, *number, 100_000) != ErrorCode::None);
        let acknowledged = acknowledged.expect("a full disk rejects appends");
        drop(broker);
        world.crash(node, CrashKind::Kill);
        let broker = start(&world, node);
        let stored: i64 = (0..PARTITIONS).map(|partition| broker.offset_at(partition, -1, false).offset).sum();
        assert!(stored >= i64::from(acknowledged), "{stored} of {acknowledged} batches are left");
    }
}
