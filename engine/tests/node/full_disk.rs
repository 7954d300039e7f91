//! Tests that a full disk rejects only produce requests, and that retention frees space.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::node::coordinators::{call, ensure_topic};
use engine::node::{BypassPolicy, NodeConfig};
use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_metadata::Settings;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use engine_storage::shard::message::{PartitionId, ProducePart};
use wire::protocol::ErrorCode;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::record::BatchBuilder;

use crate::node::broker::{Broker, send_batches};
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 3;

fn start(world: Rc<World>, node: engine_runtime::io::sim::NodeId, shards: usize, journal_bytes: u64) -> Broker {
    start_with(world, node, shards, journal_bytes, 64 << 20)
}

fn start_with(
    world: Rc<World>,
    node: engine_runtime::io::sim::NodeId,
    shards: usize,
    journal_bytes: u64,
    memory_bytes: u64,
) -> Broker {
    let settings = [("log.retention.check.interval.ms".to_owned(), "1000".to_owned())].into();
    let settings = Settings::new(1, settings).expect("valid settings");
    let config = NodeConfig { journal_bytes, memory_bytes, settings, ..TestNode::config(shards) };
    Broker::start(world, node, config, PARTITIONS, &[("segment.ms", "1000")])
}

impl Broker {
    /// Appends a 10 kB record with a timestamp of `number` seconds.
    fn append_at(&self, partition: i32, number: i64) -> ErrorCode {
        let mut batch = BatchBuilder::new();
        batch.append(number * 1000, None, Some(&[1; 10_000]), &[]);
        self.append_one(self.id(partition), &batch)
    }
}

/// Fills the disk and checks that appends fail until retention deletes segments.
fn check_retention_frees_space(is_restarted: bool, producers: i64) {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let mut broker = start_with(world.clone(), node, 1, 1 << 20, 256 << 20);
    for (id, sequence) in (0..producers).flat_map(|id| (0..5).map(move |sequence| (id, sequence))) {
        let mut batch = BatchBuilder::new().producer(id, 0, sequence);
        batch.append(0, None, Some(&[1; 100]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    }
    let mut number = 0;
    while number < 150 {
        assert_eq!(broker.append_at((number % 3) as i32, number), ErrorCode::None);
        number += 1;
    }
    world.fill_disk(node, 0);
    while broker.append_at((number % 3) as i32, number) == ErrorCode::None {
        number += 1;
        assert!(number < 1000, "a full disk must reject appends");
    }
    if is_restarted {
        drop(broker);
        world.crash(node, CrashKind::Kill);
        broker = start_with(world.clone(), node, 1, 1 << 20, 256 << 20);
    }
    world.run_for(Duration::from_secs(10));
    assert_ne!(broker.append_at(0, number), ErrorCode::None, "appends must fail until space is freed");
    broker.set_topic_config("retention.bytes", "100000");
    world.run_for(Duration::from_secs(30));
    for partition in 0..PARTITIONS {
        assert_eq!(broker.append_at(partition, number), ErrorCode::None, "appends must resume once space is free");
    }
}

#[test]
fn retention_frees_space_on_full_disk() {
    check_retention_frees_space(false, 0);
}

#[test]
fn retention_frees_space_after_restart_on_full_disk() {
    check_retention_frees_space(true, 0);
}

/// A checkpoint stores about 200 bytes per producer, in two copies.
#[test]
#[ignore = "long"]
fn retention_frees_space_with_large_checkpoints() {
    for is_restarted in [false, true] {
        check_retention_frees_space(is_restarted, 14_000);
    }
}

/// One core must rewrite the undrained records of sixteen cores, which exceed its own reserved space.
#[test]
fn a_broker_with_a_full_disk_starts_with_fewer_cores() {
    const PARTITIONS: i32 = 160;
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |shards| {
        let config = NodeConfig { journal_bytes: 256 << 20, memory_bytes: 512 << 20, ..TestNode::config(shards) };
        Broker::start(world.clone(), node, config, PARTITIONS, &[])
    };
    let broker = start(16);
    for partition in 0..PARTITIONS {
        let mut batch = BatchBuilder::new();
        batch.append(0, None, Some(&[1; 400_000]), &[]);
        assert_eq!(broker.append_one(broker.id(partition), &batch), ErrorCode::None);
    }
    world.fill_disk(node, 0);
    drop(broker);
    world.crash(node, CrashKind::Kill);
    let broker = start(1);
    assert!((0..PARTITIONS).all(|partition| broker.offset_at(partition, -1, false).offset == 1));
}

/// The startup reserve covers neither the journals of added cores nor a batch that is larger than the journal.
#[test]
fn start_beyond_the_reserve_names_the_remedy_and_loses_nothing() {
    for (shards, bytes) in [(1, 12 << 20), (32, 10_000)] {
        let world = Rc::new(World::new(1, Faults::none()));
        let node = world.add_node();
        let config = |shards| NodeConfig { journal_bytes: 1 << 20, ..TestNode::config(shards) };
        let broker = Broker::start(world.clone(), node, config(1), 1, &[("max.message.bytes", "100000000")]);
        let mut batch = BatchBuilder::new();
        batch.append(0, None, Some(&vec![1; bytes]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
        drop(broker);
        world.crash(node, CrashKind::Kill);
        let error = (0..2).find_map(|_| {
            world.fill_disk(node, 0);
            let started = TestNode::start(&world, node, config(shards), async |_| {});
            let has_ended = || started.core().is_some() || started.error.borrow().is_some();
            assert!(world.run_until(Duration::from_mins(1), has_ended), "the startup must not hang");
            world.crash(node, CrashKind::Kill);
            started.error.take()
        });
        assert!(error.as_ref().is_some_and(|error| error.contains("free some disk space")), "{error:?}");
        world.fill_disk(node, (bytes + shards * (8 << 20)) as u64);
        let broker = Broker::start(world.clone(), node, config(shards), 1, &[]);
        assert_eq!(broker.offset_at(0, -1, false).offset, 1);
    }
}

/// Returns the bytes that each core has reserved for the next startup.
fn reserves(world: &World, node: engine_runtime::io::sim::NodeId) -> Vec<u64> {
    let files = world.files(node);
    files.into_iter().filter(|(path, _)| path.ends_with("reserve")).map(|(_, len)| len).collect()
}

/// Each interrupted startup begins a journal for the added core. Those files must not accumulate.
#[test]
fn interrupted_startups_do_not_accumulate_files() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let mut broker = start(world.clone(), node, 1, 8 << 20);
    for partition in 0..PARTITIONS {
        assert_eq!(broker.append_at(partition, 0), ErrorCode::None);
    }
    drop(broker);
    world.crash(node, CrashKind::Kill);
    let files =
        || world.files(node).into_iter().map(|(path, _)| path).filter(|path| path.starts_with("/data/@journal/1"));
    let heads = || {
        files()
            .filter_map(|path| world.file_content(node, &path))
            .map(|bytes| bytes[..bytes.len().min(100)].to_vec())
            .collect::<Vec<_>>()
    };
    for _ in 0..10 {
        let before = heads();
        let config = NodeConfig { journal_bytes: 8 << 20, ..TestNode::config(2) };
        let _node = TestNode::start(&world, node, config, async |_| {});
        while before == heads() {
            world.run_for(Duration::from_micros(10));
        }
        world.crash(node, CrashKind::Kill);
    }
    assert!(files().count() < 6, "{:?}", files().collect::<Vec<_>>());
    broker = start(world.clone(), node, 2, 8 << 20);
    assert!((0..PARTITIONS).all(|partition| broker.offset_at(partition, -1, false).offset == 1));
}

#[test]
#[ignore = "long"]
fn startup_reserve_is_restored_on_full_disk() {
    for seed in 0..20 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let mut broker = start(world.clone(), node, 2, 8 << 20);
        let whole = reserves(&world, node);
        assert_eq!(whole.len(), 2);
        world.fill_disk(node, 1 << 20);
        let mut number = 0;
        while broker.append_at((number % 3) as i32, number) == ErrorCode::None {
            number += 1;
            assert!(number < 1000, "a full disk must reject appends");
        }
        for start_number in 0..3 {
            drop(broker);
            world.crash(node, CrashKind::Kill);
            broker = start(world.clone(), node, 2, 8 << 20);
            // Since the disk filled, a journal may have grown by one file and a checkpoint by a few blocks.
            let shortfall = whole.iter().zip(reserves(&world, node)).map(|(whole, left)| whole - left).max();
            assert!(shortfall < Some(3 << 19), "seed {seed}, start {start_number}: {shortfall:?}");
        }
    }
}

impl Broker {
    /// Commits an offset of the topic for a group without members.
    fn commit(&self, group: &str, offset: i64) -> ErrorCode {
        let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: group.to_owned().into(),
            generation_id_or_member_epoch: -1,
            topics: vec![OffsetCommitRequestTopic {
                name: "t".into(),
                partitions: vec![partition],
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = engine_coordinator::Request::Group(GroupRequest::Commit { request, version: 9 });
        let group = group.to_owned();
        let reply = self.block_on(|core| async move { call(&core, CoordinatorKind::Group, &group, request).await });
        match reply.expect("a running node replies") {
            engine_coordinator::Reply::Group(GroupReply::Commit(response)) => {
                ErrorCode::from_code(response.topics[0].partitions[0].error_code).expect("a known error")
            }
            engine_coordinator::Reply::Rejected(error) => error,
            other => panic!("unexpected reply: {other:?}"),
        }
    }
}

#[test]
#[ignore = "long"]
fn groups_go_on_committing_on_a_full_disk() {
    for seed in 0..6 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        world.set_disk_capacity(node, 200 << 20);
        let start = || {
            let broker = start_with(world.clone(), node, 2, 32 << 20, 64 << 20);
            let made = broker.block_on(|core| async move { ensure_topic(&core, CoordinatorKind::Group).await });
            assert!(matches!(made, Ok(Ok(()))), "the internal topic is there");
            broker
        };
        let mut broker = start();
        assert_eq!(broker.commit("group 0", 0), ErrorCode::None);
        let mut large = BatchBuilder::new();
        large.append(0, None, Some(&[1; 400_000]), &[]);
        let ids = [0, 1, 2].map(|partition| broker.id(partition));
        let accepted = (0..1000).take_while(|at| broker.append_one(ids[at % 3], &large) == ErrorCode::None).count();
        assert!((100..1000).contains(&accepted), "{accepted} batches fill the disk");
        for start_number in 0..4 {
            for number in 0..5000 {
                let result = broker.commit(&format!("group {}", number % 20), number);
                assert_eq!(result, ErrorCode::None, "seed {seed}, start {start_number}, commit {number}");
            }
            drop(broker);
            world.crash(node, CrashKind::Kill);
            broker = start();
            broker.world.run_for(Duration::from_secs(1));
        }
    }
}

/// Another program takes all free space, and producers write until they are rejected. The journals then have to be
/// reused many times.
#[test]
#[ignore = "long"]
fn groups_go_on_committing_after_another_program_fills_the_disk() {
    for (seed, journal_bypass) in [(0, BypassPolicy::AUTO), (1, BypassPolicy::Off), (2, BypassPolicy::AUTO)] {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let start = || {
            let config = NodeConfig { journal_bytes: 8 << 20, journal_bypass, ..TestNode::config(2) };
            let broker = Broker::start(world.clone(), node, config, PARTITIONS, &[]);
            let made = broker.block_on(|core| async move { ensure_topic(&core, CoordinatorKind::Group).await });
            assert!(matches!(made, Ok(Ok(()))), "the internal topic is there");
            world.run_for(Duration::from_secs(1));
            broker
        };
        let mut broker = start();
        let normal_reserves = reserves(&world, node);
        let mut accepted = 0;
        for number in 0.. {
            if number == 60 * seed as i64 {
                world.fill_disk(node, 0);
            }
            match broker.append_at((number % 3) as i32, 0) {
                ErrorCode::None => accepted += 1,
                _ => break,
            }
        }
        for start_number in 0..2 {
            for number in 0..2500 {
                // A client retries the commits that arrive before the space is released.
                let began = world.now();
                while broker.commit(&format!("group {}", number % 20), number) != ErrorCode::None {
                    let waited = world.now().since(began);
                    assert!(waited < Duration::from_secs(10), "seed {seed}, start {start_number}, commit {number}");
                    world.run_for(Duration::from_millis(100));
                }
            }
            assert_ne!(broker.append_at(0, 0), ErrorCode::None, "producers must not get the released space");
            drop(broker);
            world.crash(node, CrashKind::PowerLoss);
            if start_number == 1 {
                // The reduced reserve alone must be enough for a start.
                world.fill_disk(node, 0);
            }
            broker = start();
            assert!(
                (0..PARTITIONS).map(|partition| broker.offset_at(partition, -1, false).offset).sum::<i64>() >= accepted
            );
        }
        world.set_disk_capacity(node, 1 << 40);
        world.run_for(Duration::from_secs(5));
        assert_eq!(broker.append_at(0, 0), ErrorCode::None);
        assert_eq!(reserves(&world, node), normal_reserves);
    }
}

#[test]
fn producers_lose_their_quota_when_another_program_takes_the_space() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    world.set_disk_capacity(node, 100 << 30);
    let broker = start(world.clone(), node, 2, 8 << 20);
    assert_eq!(broker.append_at(0, 0), ErrorCode::None);
    // This is less than the journals may still need.
    world.fill_disk(node, 2 << 20);
    world.run_for(Duration::from_millis(1100));
    assert_eq!(broker.append_at(0, 0), ErrorCode::KafkaStorageError);
}

const DISKS: [&str; 2] = ["/one", "/two"];

/// Starts a two-core broker with a data directory on each of two disks.
fn start_on_two_disks(world: &Rc<World>, node: engine_runtime::io::sim::NodeId) -> Broker {
    let data_dirs = DISKS.map(Into::into).to_vec();
    let config = NodeConfig { data_dirs, journal_bytes: 32 << 20, ..TestNode::config(2) };
    let broker = Broker::start(world.clone(), node, config, 8, &[]);
    let made = broker.block_on(|core| async move { ensure_topic(&core, CoordinatorKind::Group).await });
    assert!(matches!(made, Ok(Ok(()))), "the internal topic is there");
    broker
}

impl Broker {
    /// The topic's partitions on each of the disks.
    fn by_disk(&self) -> [Vec<PartitionId>; 2] {
        let mut ids = [Vec::new(), Vec::new()];
        for shard in 0..self.core.shards() {
            let sizes = self.logs_of(shard);
            let of_topic = sizes.iter().filter(|size| size.id.topic_id == self.id(0).topic_id);
            of_topic.for_each(|size| ids[size.data_dir].push(size.id));
        }
        ids
    }

    fn append_large(&self, id: PartitionId) -> ErrorCode {
        let mut large = BatchBuilder::new();
        large.append(0, None, Some(&[1; 400_000]), &[]);
        self.append_one(id, &large)
    }

    fn free_bytes_on(&self, disk: &'static str) -> u64 {
        let space = self.block_on(|core| async move { core.io().disk_space(Path::new(disk)).await });
        space.expect("no faults").bytes_available
    }
}

#[test]
#[ignore = "long"]
fn producers_leave_headroom_on_each_disk() {
    for seed in 0..4 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let disk_bytes = 300 << 20;
        DISKS.iter().for_each(|disk| world.mount_disk(node, Path::new(disk), disk_bytes));
        let mut broker = start_on_two_disks(&world, node);
        let [others, ids] = broker.by_disk();
        assert_eq!((others.len(), ids.len()), (4, 4), "partitions must be spread evenly");
        let accepted = (0..).take_while(|at| broker.append_large(ids[at % 4]) == ErrorCode::None).count();
        assert!((200..750).contains(&accepted), "{accepted} batches fill a disk");
        let left = broker.free_bytes_on(DISKS[1]);
        assert!(left > disk_bytes / 100, "only {left} bytes remain for the broker's own writes");
        for round in 0..3 {
            for at in 0..20 {
                assert_eq!(
                    broker.append_large(others[at % 4]),
                    ErrorCode::None,
                    "the other disk must still accept appends"
                );
            }
            for number in 0..2000 {
                assert_eq!(
                    broker.commit(&format!("group {}", number % 20), number),
                    ErrorCode::None,
                    "in round {round}"
                );
            }
            drop(broker);
            world.crash(node, CrashKind::Kill);
            broker = start_on_two_disks(&world, node);
            world.run_for(Duration::from_secs(1));
        }
    }
}

/// Partitions on the full disk must not block checkpoints, or the journal would fill up.
#[test]
#[ignore = "long"]
fn externally_filled_disk_blocks_only_its_partitions() {
    for seed in 0..4 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        DISKS.iter().for_each(|disk| world.mount_disk(node, Path::new(disk), 1 << 40));
        let broker = start_on_two_disks(&world, node);
        let [others, ids] = broker.by_disk();
        // Use partitions of core 0, whose journal is on the disk that stays writable.
        let is_free = |id: &&PartitionId| broker.core.shard_of(**id) == 0;
        let (others, ids): (Vec<_>, Vec<_>) =
            (others.iter().filter(is_free).collect(), ids.iter().filter(is_free).collect());
        // Create segments whose indexes no checkpoint has written yet.
        (0..4).for_each(|at| assert_eq!(broker.append_large(*ids[at % ids.len()]), ErrorCode::None));
        world.run_for(Duration::from_secs(1));
        world.fill_disk_at(node, Path::new(DISKS[1]), 0);
        let accepted = (0..200).take_while(|at| broker.append_large(*ids[at % ids.len()]) == ErrorCode::None).count();
        assert!(accepted < 200, "the disk is full");
        // Write many times the journal's capacity.
        for number in 0..400 {
            let result = broker.append_large(*others[number % others.len()]);
            assert_eq!(result, ErrorCode::None, "seed {seed}, batch {number}");
        }
        world.fill_disk_at(node, Path::new(DISKS[1]), 1 << 30);
        world.run_for(Duration::from_secs(10));
        assert_eq!(broker.append_large(*ids[0]), ErrorCode::None, "appends must resume once space is free");
    }
}

/// Appends waiting on a full disk must not block appends to another disk until they time out.
#[test]
fn backpressure_on_one_disk_does_not_delay_another() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    DISKS.iter().for_each(|disk| world.mount_disk(node, Path::new(disk), 300 << 20));
    let broker = start_on_two_disks(&world, node);
    let [others, ids] = broker.by_disk();
    while broker.append_large(ids[0]) == ErrorCode::None {}
    let of_core = |ids: &[PartitionId]| {
        *ids.iter().find(|id| broker.core.shard_of(**id) == 0).expect("core 0 has a partition on each disk")
    };
    let (other, full) = (of_core(&others), of_core(&ids));
    let began = world.now();
    for _ in 0..20 {
        let mut large = BatchBuilder::new();
        large.append(0, None, Some(&[1; 400_000]), &[]);
        let parts = vec![ProducePart { id: full, records: large.finish().into(), guard: None }];
        let produce = broker.produce_request(-1, parts);
        broker.block_on(move |core| async move { drop(send_batches(&core, produce, &Notify::default())) });
        assert_eq!(broker.append_large(other), ErrorCode::None);
    }
    let took = world.now().since(began);
    assert!(took < Duration::from_secs(3), "{took:?}");
}
