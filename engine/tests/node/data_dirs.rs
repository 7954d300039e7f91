//! Tests of multiple data directories: partition placement, moves and disk removal.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_control::controller::{ConfigChange, ConfigResource, ControllerReply, ControllerRequest, NewTopic};
use engine_metadata::Settings;
use engine_metadata::cordon::CORDONED_LOG_DIRS;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::{PartitionId, Read};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 6;

fn config(dirs: &[&str], retired_dirs: usize) -> NodeConfig {
    NodeConfig { data_dirs: dirs.iter().map(PathBuf::from).collect(), retired_dirs, ..TestNode::config(2) }
}

fn append_to_all(broker: &Broker, numbers: std::ops::Range<i64>) {
    for number in numbers {
        for partition in 0..PARTITIONS {
            let mut batch = BatchBuilder::new();
            batch.append(number, None, Some(&[number as u8; 20_000]), &[]);
            assert_eq!(broker.append_one(broker.id(partition), &batch), ErrorCode::None);
        }
    }
}

fn assert_all_readable(broker: &Broker, end: i64) {
    for partition in 0..PARTITIONS {
        assert_eq!(broker.offset_at(partition, -1, false).offset, end);
        for offset in 0..end {
            let parts = vec![broker.read_from(partition, offset)];
            let read = Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts };
            let part = broker.read_parts(read).remove(0);
            assert_eq!((part.error, part.records.is_empty()), (ErrorCode::None, false), "{partition} at {offset}");
        }
    }
}

/// Counts the partitions with segments in `dir`, excluding those pending deletion.
fn partitions_in(world: &World, node: NodeId, dir: &str) -> usize {
    let is_log = |path: &PathBuf| path.starts_with(dir) && path.extension().is_some_and(|extension| extension == "log");
    let mut found: Vec<PathBuf> = world.files(node).into_iter().map(|(path, _)| path).filter(is_log).collect();
    found.iter_mut().for_each(|path| assert!(path.pop()));
    found.dedup();
    found.iter().filter(|dir| !dir.to_string_lossy().contains("@doomed-")).count()
}

#[test]
fn disk_is_retired_and_removed() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |dirs: &[&str], retired| Broker::start(world.clone(), node, config(dirs, retired), PARTITIONS, &[]);
    let broker = start(&["/one", "/two"], 0);
    append_to_all(&broker, 0..5);
    broker.stop();
    assert_eq!(
        ["/one", "/two"].map(|dir| partitions_in(&world, node, dir)),
        [3, 3],
        "partitions must be spread evenly"
    );

    let with_one_dir = TestNode::start(&world, node, config(&["/one"], 0), |_| async {});
    world.run_for(Duration::from_secs(60));
    assert!(with_one_dir.core().is_none(), "the node must not start with a data directory missing");
    world.crash(node, CrashKind::Kill);

    let broker = start(&["/one", "/two"], 1);
    append_to_all(&broker, 5..10);
    world.run_for(Duration::from_secs(10));
    assert_all_readable(&broker, 10);
    append_to_all(&broker, 10..12);
    drop(broker);
    world.crash(node, CrashKind::PowerLoss);
    assert_eq!(partitions_in(&world, node, "/two"), 0, "the retired directory must hold no partitions");

    let broker = start(&["/one"], 0);
    assert_all_readable(&broker, 12);
}

/// After an interrupted startup, the new journals may hold none or only part of the retired disk's journal.
#[test]
#[ignore = "long"]
fn disk_cannot_be_removed_after_interrupted_journal_recovery() {
    let mut rejected = 0;
    for (crash_after, shards) in (0..60).flat_map(|step| [(step * 4, 2), (step * 4, 3)]) {
        let world = Rc::new(World::new(crash_after, Faults::none()));
        let node = world.add_node();
        let config = |dirs, retired, shards| NodeConfig { shards, journal_bytes: 2 << 20, ..config(dirs, retired) };
        let broker = Broker::start(world.clone(), node, config(&["/one", "/old", "/two"], 0, 2), PARTITIONS, &[]);
        append_to_all(&broker, 0..1);
        world.crash(node, CrashKind::Kill);
        let until = world.disk_operations(node) + 60 + crash_after;
        TestNode::start(&world, node, config(&["/one", "/two", "/old"], 1, shards), |_| async {});
        world.run_until(Duration::from_secs(1), || world.disk_operations(node) >= until);
        world.crash(node, CrashKind::Kill);
        let without = TestNode::start(&world, node, config(&["/one", "/two"], 0, shards), |_| async {});
        world.run_until(Duration::from_secs(5), || without.core().is_some());
        match without.core() {
            Some(core) => assert_all_readable(&Broker { world, node, core }, 1),
            None => rejected += 1,
        }
    }
    assert!(rejected > 10, "{rejected}");
}

#[test]
fn adding_a_disk_is_crash_safe() {
    for crash_after in (20..120).step_by(2) {
        let world = Rc::new(World::new(crash_after, Faults::none()));
        let node = world.add_node();
        let config = |dirs| NodeConfig { journal_bytes: 2 << 20, ..config(dirs, 0) };
        let broker = Broker::start(world.clone(), node, config(&["/one", "/two"]), PARTITIONS, &[]);
        append_to_all(&broker, 0..1);
        broker.stop();
        let (all, until) = (config(&["/one", "/two", "/new"]), world.disk_operations(node) + crash_after);
        TestNode::start(&world, node, all.clone(), |_| async {});
        world.run_until(Duration::from_secs(1), || world.disk_operations(node) >= until);
        world.crash(node, CrashKind::Kill);
        assert_all_readable(&Broker::start(world, node, all, PARTITIONS, &[]), 1);
    }
}

#[test]
fn missing_journal_disk_is_detected_despite_stale_retired_disk() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let config = |dirs, shards| NodeConfig { shards, ..config(dirs, 0) };
    Broker::start(
        world.clone(),
        node,
        NodeConfig { retired_dirs: 1, ..config(&["/one", "/spare"], 1) },
        PARTITIONS,
        &[],
    )
    .stop();
    append_to_all(&Broker::start(world.clone(), node, config(&["/one", "/two"], 2), PARTITIONS, &[]), 0..1);
    world.crash(node, CrashKind::Kill);
    let without = TestNode::start(&world, node, config(&["/one", "/spare"], 2), |_| async {});
    assert!(!world.run_until(Duration::from_secs(10), || without.core().is_some()));
}

/// The stale partitions on the returning disk would be mistaken for newer than their replacements.
#[test]
fn stale_disk_is_rejected_after_its_loss_was_accepted() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |dirs: &[&str], accept_loss| {
        let config = NodeConfig { accept_loss, ..config(dirs, 0) };
        let started = TestNode::start(&world, node, config, |_| async {});
        world.run_until(Duration::from_secs(10), || started.core().is_some());
        started.core().map(|core| Broker { world: world.clone(), node, core })
    };
    let broker = start(&["/one", "/two"], false).expect("a new broker");
    broker.create_topic(PARTITIONS, &[]);
    append_to_all(&broker, 0..5);
    broker.stop();
    let broker = start(&["/one"], true).expect("the loss is accepted");
    // Partitions of the missing disk were recreated empty.
    let ends: Vec<i64> = (0..PARTITIONS).map(|partition| broker.offset_at(partition, -1, false).offset).collect();
    assert_eq!(ends.iter().filter(|end| **end == 5).count(), 3, "{ends:?}");
    append_to_all(&broker, 5..7);
    broker.stop();
    for accept_loss in [false, true] {
        assert!(start(&["/one", "/two"], accept_loss).is_none());
        world.crash(node, CrashKind::Kill);
    }
    let broker = start(&["/one", "/three"], false).expect("nothing is missing");
    for (partition, end) in (0..).zip(ends) {
        assert_eq!(broker.offset_at(partition, -1, false).offset, end + 2);
    }
}

#[test]
fn the_disk_with_the_metadata_log_is_not_emptied() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[]).stop();
    let start = || {
        let started = TestNode::start(&world, node, config(&["/two", "/one"], 1), |_| async {});
        world.run_for(Duration::from_secs(10));
        let is_ready = started.core().is_some();
        world.crash(node, CrashKind::Kill);
        is_ready
    };
    assert!(!start());
    world.block_on(node, |io| async move {
        io.rename(Path::new("/one/@metadata"), Path::new("/two/@metadata")).await.expect("no faults");
    });
    world.crash(node, CrashKind::Kill);
    assert!(start(), "the node must start once the metadata log has been moved manually");
}

#[test]
fn a_cordoned_directory_gets_no_replica() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings =
        Settings::new(1, [(CORDONED_LOG_DIRS.to_owned(), "/one/".to_owned())].into()).expect("valid settings");
    let broker =
        Broker::start(world.clone(), node, NodeConfig { settings, ..config(&["/one", "/two"], 0) }, PARTITIONS, &[]);
    append_to_all(&broker, 0..1);
    let id = broker.id(0);
    let move_to_first = || broker.move_log(id, 0);
    let cordon = |list: &str| {
        let change = ConfigChange { name: CORDONED_LOG_DIRS.into(), operation: 0, value: Some(list.into()) };
        let resources = vec![(ConfigResource::Broker("1".into()), vec![change])];
        let reply = broker.control(ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false });
        matches!(reply, ControllerReply::AlterConfigs(results) if results[0].1.is_ok())
    };
    assert_eq!(move_to_first(), ErrorCode::InvalidReplicaAssignment);
    assert!(!cordon("/three") && cordon("/one, /two"));
    let topic = NewTopic { name: "new".into(), partitions: 1, replication_factor: 1, ..NewTopic::default() };
    let reply = broker.control(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
    assert!(format!("{reply:?}").contains("InvalidReplicationFactor"), "{reply:?}");
    assert!(cordon("/two"));
    assert_eq!(move_to_first(), ErrorCode::None);
    world.run_for(Duration::from_secs(5));
    broker.stop();
    assert_eq!(["/one", "/two"].map(|dir| partitions_in(&world, node, dir)), [1, PARTITIONS as usize - 1]);
}

#[test]
fn move_is_rejected_without_space_on_target() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, config(&["/one", "/two"], 0), 1, &[]);
    let id = broker.id(0);
    for _ in 0..20 {
        let mut batch = BatchBuilder::new();
        batch.append(1, None, Some(&[1; 500_000]), &[]);
        assert_eq!(broker.append_one(id, &batch), ErrorCode::None);
    }
    world.run_for(Duration::from_secs(5));
    world.fill_disk(node, 5_000_000);
    for to in 0..2 {
        let moved = broker.move_log(id, to);
        let is_there = partitions_in(&world, node, ["/one", "/two"][to]) == 1;
        assert_eq!(moved, if is_there { ErrorCode::None } else { ErrorCode::KafkaStorageError });
    }
    world.run_for(Duration::from_secs(5));
    assert!(world.files(node).iter().all(|(path, _)| !path.to_string_lossy().contains("@moving-")));
}

#[test]
fn partition_moves_and_reports_its_directory() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, config(&["/one", "/two", "/old"], 1), PARTITIONS, &[]);
    append_to_all(&broker, 0..5);
    let move_to = |id: PartitionId, to| broker.move_log(id, to);
    let assignments = || {
        let sizes = (0..2).flat_map(|shard| broker.logs_of(shard));
        let mut assignments = vec![usize::MAX; PARTITIONS as usize];
        sizes.filter(|size| size.id.topic_id == broker.id(0).topic_id).for_each(|size| {
            assert_eq!(size.copy, None, "{:?}", size.id);
            assert!(size.bytes >= 100_000);
            assignments[size.id.partition as usize] = size.data_dir;
        });
        assignments
    };
    for partition in 0..PARTITIONS {
        assert_eq!(move_to(broker.id(partition), partition as usize % 2), ErrorCode::None);
    }
    assert_eq!(move_to(broker.id(0), 2), ErrorCode::LogDirNotFound, "a retired directory must not accept partitions");
    let unknown = PartitionId { partition: PARTITIONS, ..broker.id(0) };
    assert_eq!(move_to(unknown, 0), ErrorCode::ReplicaNotAvailable);
    world.run_for(Duration::from_secs(10));
    assert_eq!(assignments(), [0, 1, 0, 1, 0, 1]);
    assert_all_readable(&broker, 5);
}

/// Data must not count as durable after a failed flush, including the flush that seals a segment for a move.
#[test]
#[ignore = "long"]
fn a_move_that_meets_an_error_loses_nothing() {
    for nth in 0..40 {
        let world = Rc::new(World::new(nth, Faults::none()));
        let node = world.add_node();
        let start = || Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[]);
        let broker = start();
        // Append enough that some data is in the segment but not flushed.
        append_to_all(&broker, 0..40);
        let id = broker.id(0);
        let to = usize::from(partitions_in(&world, node, "/two/t-0") == 0);
        let now = world.disk_operations(node);
        world.fail_operations(node, now + nth..now + nth + 1, 5);
        broker.move_log(id, to);
        world.run_for(Duration::from_secs(3));
        world.fail_operations(node, 0..0, 0);
        broker.stop();
        assert_all_readable(&start(), 40);
    }
}

/// Otherwise one lost file would make it impossible to empty its disk.
#[test]
fn partition_with_lost_segment_can_move() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, config(&["/one", "/two"], 0), 1, &[("segment.ms", "1000")]);
    let id = broker.id(0);
    for number in 0..5 {
        let mut batch = BatchBuilder::new();
        batch.append(number * 10_000, None, Some(&[1; 600_000]), &[]);
        assert_eq!(broker.append_one(id, &batch), ErrorCode::None);
        world.run_for(Duration::from_secs(1));
    }
    let from = usize::from(partitions_in(&world, node, "/two") == 1);
    let [old, new] = [from, 1 - from].map(|number| ["/one", "/two"][number]);
    world.lose_file(node, &Path::new(old).join("t-0/00000000000000000002.log")).expect("a segment");
    assert_eq!(broker.move_log(id, 1 - from), ErrorCode::None);
    world.run_for(Duration::from_secs(10));
    assert_eq!([old, new].map(|dir| partitions_in(&world, node, dir)), [0, 1]);
    broker.stop();
    let broker = Broker::start(world.clone(), node, config(&["/one", "/two"], 0), 1, &[]);
    let errors: Vec<ErrorCode> = (0..5)
        .map(|offset| {
            let parts = vec![broker.read_from(0, offset)];
            broker.read_parts(Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts })[0].error
        })
        .collect();
    let lost = |offset| if offset == 2 { ErrorCode::CorruptMessage } else { ErrorCode::None };
    assert_eq!(errors, (0..5).map(lost).collect::<Vec<_>>());
}

/// Such a directory can be left over from a topic deletion or restored by an operator.
#[test]
fn directory_with_old_topic_id_is_ignored() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = || Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[]);
    let broker = start();
    append_to_all(&broker, 0..5);
    broker.stop();
    let is_on_one = world.files(node).iter().any(|(path, _)| path.starts_with("/one/t-0"));
    let namesake = Path::new(if is_on_one { "/two/t-0" } else { "/one/t-0" });
    let segment = namesake.join("00000000000000000000.log");
    world.put_file(
        node,
        &namesake.join("partition.metadata"),
        b"version: 0\ntopic_id: XB3yobTybOnxAAAAAAAAAA\nmoves: 2",
    );
    world.put_file(node, &segment, b"other records");
    assert_all_readable(&start(), 5);
    assert!(world.file_content(node, &segment).is_some(), "the earlier topic's segment must be kept");
}

#[test]
fn leftover_move_source_is_ignored() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |retired| Broker::start(world.clone(), node, config(&["/one", "/two"], retired), PARTITIONS, &[]);
    let broker = start(0);
    append_to_all(&broker, 0..5);
    broker.stop();
    let paths = world.files(node).into_iter().filter(|(path, _)| path.to_string_lossy().starts_with("/two/t-"));
    let left: Vec<_> =
        paths.map(|(path, _)| (world.file_content(node, &path).expect("the file exists"), path)).collect();
    let broker = start(1);
    world.run_for(Duration::from_secs(10));
    append_to_all(&broker, 5..10);
    broker.stop();
    left.iter().for_each(|(content, path)| world.put_file(node, path, content));
    assert_all_readable(&start(0), 10);
}

/// A startup that did not find a partition's directory may have created a second one on another disk.
#[test]
fn duplicate_directory_with_unique_segment_is_kept() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = || Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[("segment.ms", "1")]);
    let broker = start();
    append_to_all(&broker, 0..9);
    broker.stop();
    let [here, there] = if partitions_in(&world, node, "/one/t-0") == 1 { ["/one", "/two"] } else { ["/two", "/one"] };
    let path = |dir: &str, name: &str| Path::new(dir).join("t-0").join(name);
    let first = "00000000000000000000.log";
    for name in ["partition.metadata", first] {
        world.put_file(
            node,
            &path(there, name),
            &world.file_content(node, &path(here, name)).expect("the file exists"),
        );
    }
    world.lose_file(node, &path(here, first)).expect("the file exists");
    let broker = start();
    world.run_for(Duration::from_secs(10));
    assert!(world.file_content(node, &path(there, first)).is_some());
    assert_eq!((partitions_in(&world, node, here), broker.offset_at(0, -1, false).offset), (3, 9));
}

#[test]
fn manual_backup_is_neither_loaded_nor_deleted() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = || Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[]);
    let broker = start();
    append_to_all(&broker, 0..5);
    broker.stop();
    let originals =
        world.files(node).into_iter().filter(|(path, _)| path.parent().is_some_and(|dir| dir.ends_with("t-0")));
    let mut copies = Vec::new();
    for (path, _) in originals {
        let content = world.file_content(node, &path).expect("the file exists");
        let [by_name, by_date] = ["/one/backup-0", "/one/t-0.backup-20261225"]
            .map(|dir| Path::new(dir).join(path.file_name().expect("a name")));
        [&by_name, &by_date].into_iter().for_each(|copy| world.put_file(node, copy, &content));
        copies.extend([by_name, by_date]);
    }
    let broker = start();
    assert_all_readable(&broker, 5);
    broker.delete_topic();
    broker.stop();
    start();
    assert!(copies.iter().all(|path| world.file_content(node, path).is_some()));
}

#[test]
fn manual_backup_in_another_data_directory_is_not_taken_for_the_source_of_a_move() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = || Broker::start(world.clone(), node, config(&["/one", "/two"], 0), PARTITIONS, &[("segment.ms", "1")]);
    let broker = start();
    append_to_all(&broker, 0..9);
    broker.stop();
    let [here, there] = if partitions_in(&world, node, "/one/t-0") == 1 { ["/one", "/two"] } else { ["/two", "/one"] };
    let path = |dir: &str, name: &str| Path::new(dir).join("t-0").join(name);
    let names = ["partition.metadata", "00000000000000000000.log"];
    for name in names {
        let content = world.file_content(node, &path(here, name)).expect("the file exists");
        world.put_file(node, &path(there, name), &content);
    }
    assert_all_readable(&start(), 9);
    assert!(names.iter().all(|name| world.file_content(node, &path(there, name)).is_some()));
}

#[test]
fn concurrent_moves_do_not_overfill_target() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |dirs: &[&str]| Broker::start(world.clone(), node, config(dirs, 0), 2, &[]);
    let broker = start(&["/one"]);
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(&[1; 1_000_000]), &[]);
    (0..120).for_each(|number| assert_eq!(broker.append_one(broker.id(number % 2), &batch), ErrorCode::None));
    broker.stop();
    world.mount_disk(node, Path::new("/two"), 1 << 30);
    let broker = start(&["/one", "/two"]);
    world.fill_disk_at(node, Path::new("/two"), 90_000_000);
    // The files of an abandoned move are in the trash, whose space is freed as soon as it is needed.
    let is_trash = |path: &PathBuf| path.to_string_lossy().starts_with("/two/@trash-");
    let is_copy = |path: &PathBuf| path.starts_with("/two") && !path.starts_with("/two/@journal") && !is_trash(path);
    let used = || world.files(node).iter().filter(|(path, _)| is_copy(path)).map(|(_, len)| len).sum::<u64>();
    let (before, mut max) = (used(), 0);
    for id in [0, 1].map(|partition| broker.id(partition)) {
        assert_eq!(broker.move_log(id, 1), ErrorCode::None);
    }
    world.run_until(Duration::from_secs(10), || {
        max = max.max(used().saturating_sub(before));
        false
    });
    assert!((50_000_000..80_000_000).contains(&max), "the moves used {max} bytes");
    assert_eq!([0, 1].map(|partition| broker.offset_at(partition, -1, false).offset), [60, 60]);
}

/// Delays the removal of a moved partition's directory, and returns true if the directory stays. With `is_claimed`,
/// another topic takes the directory meanwhile.
fn old_directory_outlasts_a_shortage(is_claimed: bool) -> bool {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |dirs: &[&str]| Broker::start(world.clone(), node, config(dirs, 0), PARTITIONS, &[]);
    let broker = start(&["/one"]);
    append_to_all(&broker, 0..1);
    broker.stop();
    let broker = start(&["/one", "/two"]);
    let old_dir = Path::new("/one/t-0");
    let has_old_dir = || world.files(node).iter().any(|(path, _)| path.starts_with(old_dir));
    world.fail_path_changes(node, old_dir, Some(libc::EMFILE));
    let id = broker.id(0);
    broker.move_log(id, 1);
    world.run_for(Duration::from_secs(10));
    assert!(partitions_in(&world, node, "/two") == 1 && has_old_dir(), "the shortage must hold up only the removal");
    if is_claimed {
        world.put_file(node, &old_dir.join("partition.metadata"), b"version: 0\ntopic_id: eHh4eHh4eHh4eHh4eHh4eA\n");
        world.run_for(Duration::from_secs(1));
    }
    world.fail_path_changes(node, old_dir, None);
    world.run_for(Duration::from_secs(10));
    assert_all_readable(&broker, 1);
    has_old_dir()
}

#[test]
fn move_removes_its_old_directory_after_a_descriptor_shortage() {
    assert!(!old_directory_outlasts_a_shortage(false), "the old directory is left behind");
}

#[test]
fn move_keeps_an_old_directory_that_another_topic_has_claimed() {
    assert!(old_directory_outlasts_a_shortage(true), "the directory of another topic is deleted");
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "the old directory is left behind")]
fn planted_removal_without_a_retry_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::OldDirectoryRemovalNotRetried));
    move_removes_its_old_directory_after_a_descriptor_shortage();
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let case = leftover_move_source_is_ignored;
    crate::node::assert_found(&[(engine_runtime::planted::Bug::OlderDirectoryWins, case)]);
}
