//! Tests of the paced freeing of disk space.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use engine::node::{MaxDisk, NodeConfig};
use engine_metadata::Settings;
use engine_runtime::io::OpenMode;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use engine_storage::shard::message::Read;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const STEP: u64 = 1024;
/// The shortest pause between two steps at normal speed.
const PAUSE: Duration = Duration::from_millis(5);
const SEGMENT: &str = "/data/t-0/00000000000000000000.log";

fn config(shards: usize) -> NodeConfig {
    let soon = ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.into(), "100".into()));
    let settings = Settings::new(1, soon.into()).expect("valid settings");
    NodeConfig { deletion_step_bytes: STEP, journal_bytes: 4 << 20, settings, ..TestNode::config(shards) }
}

/// Starts a broker whose partitions each have `segments` segments of 60 kB.
fn filled(seed: u64, config: NodeConfig, partitions: i32, segments: i64) -> Broker {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, config.clone(), partitions, &[("segment.ms", "1000")]);
    for number in 0..segments {
        let mut batch = BatchBuilder::new();
        batch.append(broker.core.io().wall_clock_ms(), Some(b"key"), Some(&[number as u8; 60_000]), &[]);
        (0..partitions).for_each(|index| assert_eq!(broker.append_one(broker.id(index), &batch), ErrorCode::None));
        world.run_for(Duration::from_secs(2));
    }
    broker.stop();
    let broker = Broker::start(world, node, config, partitions, &[]);
    broker.world.run_for(Duration::from_millis(100));
    broker
}

fn trash(broker: &Broker) -> Vec<(PathBuf, u64)> {
    let mut files = broker.world.files(broker.node);
    files.retain(|(path, _)| path.to_string_lossy().contains("@trash-"));
    files
}

fn trash_bytes(broker: &Broker) -> u64 {
    trash(broker).iter().map(|(_, len)| len).sum()
}

fn wait_for_trash(broker: &Broker) {
    assert!(broker.world.run_until(Duration::from_secs(600), || trash_bytes(broker) > 50_000), "nothing was deleted");
    broker.world.run_for(Duration::from_millis(50));
}

/// Waits until the trash is empty. Returns the most bytes that were freed within one [`PAUSE`].
fn fastest_freeing(broker: &Broker) -> u64 {
    let mut max = 0;
    for _ in 0..4000 {
        let before = trash_bytes(broker);
        if before == 0 {
            return max;
        }
        broker.world.run_for(PAUSE);
        max = max.max(before.saturating_sub(trash_bytes(broker)));
    }
    panic!("the trash was not emptied: {:?}", trash(broker));
}

#[test]
fn shards_and_directories_of_one_disk_share_the_pace() {
    let broker = filled(1, NodeConfig { data_dirs: vec!["/data".into(), "/more".into()], ..config(8) }, 16, 1);
    let metric = || {
        broker.core.publish_stats();
        broker.core.io().stats().housekeeping.pending_deletion_bytes.get() as u64
    };
    broker.delete_topic();
    wait_for_trash(&broker);
    assert!(metric() > 16 * 60_000 && metric() == trash_bytes(&broker), "{}", metric());
    assert_eq!(fastest_freeing(&broker), STEP);
    assert_eq!(metric(), 0);
}

#[test]
fn topic_with_open_segments_is_paced() {
    let broker = filled(1, config(1), 1, 2);
    let mut batch = BatchBuilder::new();
    batch.append(0, Some(b"key"), Some(&[0; 60_000]), &[]);
    (0..12).for_each(|_| assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None));
    assert_readable(&broker, 0);
    broker.world.run_for(Duration::from_secs(1));
    broker.delete_topic();
    wait_for_trash(&broker);
    assert!(fastest_freeing(&broker) <= 2 * STEP);
}

#[test]
fn retention_and_compaction_are_paced() {
    for (name, value) in [("retention.bytes", "1"), ("cleanup.policy", "compact")] {
        let broker = filled(1, config(1), 1, 4);
        broker.set_topic_config(name, value);
        wait_for_trash(&broker);
        assert_eq!(fastest_freeing(&broker), STEP, "{name}");
    }
}

fn assert_readable(broker: &Broker, offset: i64) {
    let parts = vec![broker.read_from(0, offset)];
    let part = broker.read_parts(Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts }).remove(0);
    assert_eq!((part.error, part.records.is_empty()), (ErrorCode::None, false), "at {offset}");
}

#[test]
fn moved_log_is_paced() {
    let broker = filled(1, NodeConfig { data_dirs: vec!["/data".into(), "/more".into()], ..config(1) }, 1, 2);
    broker.move_log(broker.id(0), 1);
    wait_for_trash(&broker);
    assert_eq!(fastest_freeing(&broker), STEP);
    (0..2).for_each(|offset| assert_readable(&broker, offset));
}

#[test]
fn backlog_raises_the_pace() {
    let broker = filled(1, NodeConfig { deletion_step_bytes: 32, ..config(1) }, 1, 4);
    broker.delete_topic();
    wait_for_trash(&broker);
    assert!((8 * 32..32 * 32).contains(&fastest_freeing(&broker)));
}

#[test]
fn needed_space_is_freed_at_once() {
    // The second disk is not nearly full, but is above its limit.
    for (max_disk, spare) in [(None, 0), (Some(MaxDisk::Percent(10)), 20 << 20)] {
        let broker = filled(1, NodeConfig { max_disk, ..config(1) }, 1, 4);
        broker.delete_topic();
        wait_for_trash(&broker);
        broker.world.fill_disk(broker.node, spare);
        assert!(fastest_freeing(&broker) > 4 * 60_000);
    }
}

#[test]
fn open_file_is_never_shortened() {
    for is_closed in [true, false] {
        let broker = filled(1, config(1), 1, 1);
        let open = broker.block_on(|core| async move { core.io().open(Path::new(SEGMENT), OpenMode::Read).await });
        let file = open.expect("the segment exists");
        broker.delete_topic();
        broker.world.run_for(Duration::from_secs(if is_closed { 5 } else { 40 }));
        assert!(broker.block_on(|_| async move { file.len().await }).expect("no faults") > 60_000);
        assert_eq!(fastest_freeing(&broker), if is_closed { STEP } else { 0 });
    }
}

#[test]
fn hard_link_keeps_its_content() {
    for is_late in [false, true] {
        let broker = filled(1, config(1), 1, 1);
        let (world, node, backup) = (&broker.world, broker.node, Path::new("/backup"));
        let content = world.file_content(node, Path::new(SEGMENT)).expect("the segment exists");
        if is_late {
            broker.delete_topic();
            wait_for_trash(&broker);
            world.hard_link(node, &trash(&broker)[0].0, backup).expect("the file exists");
        } else {
            world.hard_link(node, Path::new(SEGMENT), backup).expect("the file exists");
            broker.delete_topic();
        }
        world.run_for(Duration::from_secs(5));
        assert!(world.file_content(node, backup) == Some(content) && trash(&broker).is_empty());
    }
}

#[test]
#[ignore = "long"]
fn crash_leaves_no_shortened_segment_and_startup_empties_the_trash() {
    let mut with_leftovers = 0;
    for operations in 0..40 {
        let broker = filled(operations, config(1), 1, 4);
        let (world, node) = (broker.world.clone(), broker.node);
        broker.set_topic_config("retention.bytes", "100000");
        assert!(world.run_until(Duration::from_secs(600), || trash_bytes(&broker) > 0));
        let until = world.disk_operations(node) + operations;
        world.run_until(Duration::from_secs(5), || world.disk_operations(node) >= until);
        world.crash(node, [CrashKind::PowerLoss, CrashKind::TotalPowerLoss][operations as usize % 2]);
        for (path, len) in world.files(node) {
            assert!(len > 60_000 || path.extension().is_none_or(|extension| extension != "log"), "{path:?}");
        }
        with_leftovers += usize::from(trash(&broker).iter().any(|(_, len)| (10_000..60_000).contains(len)));
        let broker = Broker::start(world, node, config(1), 1, &[]);
        (broker.offset_at(0, -2, false).offset..4).for_each(|offset| assert_readable(&broker, offset));
        fastest_freeing(&broker);
    }
    assert!(with_leftovers > 5, "only {with_leftovers} crashes interrupted the shortening of a file");
}
