//! Targeted tests of how retention, compaction, truncation and corruption affect one log's segments.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::inspect;
use engine::node::NodeConfig;
use engine_metadata::Settings;
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, FaultClass, Faults, NodeId, World};
use engine_storage::shard::message::{ProducePart, Read, Verification};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, Codec, batches};

use crate::node::broker::{Broker, truncate};
use crate::node::test_node::TestNode;
use crate::node::written;

type Configs<'a> = &'a [(&'a str, &'a str)];

const SMALL_SEGMENTS: (&str, &str) = ("segment.bytes", "1048576");
const COMPACT: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "1000"),
    SMALL_SEGMENTS,
];
/// Two of these values do not fit into a small segment, and one is drained at once.
static LARGE: [u8; 600_000] = [7; 600_000];
/// Throttles the cleaner so that one `LARGE` value takes more than a second.
const SLOW_CLEANER: (&str, &str) = ("log.cleaner.io.max.bytes.per.second", "500000");

/// Returns a node config whose first compaction pass runs one second after startup.
fn config(settings: Configs<'_>) -> NodeConfig {
    let soon = [("log.retention.check.interval.ms", "100"), ("log.cleaner.backoff.ms", "1000")];
    let all: BTreeMap<_, _> =
        soon.iter().chain(settings).map(|(name, value)| ((*name).into(), (*value).into())).collect();
    NodeConfig { settings: Settings::new(1, all).expect("valid settings"), ..TestNode::config(1) }
}

fn started(settings: Configs<'_>, topic: Configs<'_>) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    Broker::start(world, node, config(settings), 1, topic)
}

/// Only a listing of the directory can find the stray file, so its removal shows when the directory is listed.
#[test]
fn deleting_or_compacting_a_segment_does_not_list_the_directory() {
    let broker = started(&[], &[SMALL_SEGMENTS]);
    let append = |keys: std::ops::Range<u8>| {
        for key in keys {
            let mut batch = BatchBuilder::new();
            batch.append(broker.core.io().wall_clock_ms(), Some(&[key]), Some(&LARGE), &[]);
            assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
            broker.world.run_for(Duration::from_millis(600));
        }
    };
    let delete_to = |offset| {
        assert_eq!(broker.delete_records(0, offset).error, ErrorCode::None);
        broker.world.run_for(Duration::from_secs(2));
    };
    let exists = |name: &str| broker.world.files(broker.node).iter().any(|(path, _)| path.ends_with(name));
    append(0..24);
    delete_to(1);
    let stray = "00000000000000000000.9.index";
    broker.world.put_file(broker.node, &PathBuf::from("/data/t-0").join(stray), b"stray");
    for offset in 1..4 {
        assert!(exists(&format!("{offset:020}.log")));
        delete_to(offset + 1);
        assert!(!exists(&format!("{offset:020}.log")) && !exists(&format!("{offset:020}.index")) && exists(stray));
    }
    delete_to(18);
    broker.set_topic_config("cleanup.policy", "compact,delete");
    let is_replaced = |offset: i64| exists(&format!("{offset:020}.1.log")) && !exists(&format!("{offset:020}.log"));
    assert!(broker.world.run_until(Duration::from_secs(10), || is_replaced(19)));
    assert!(is_replaced(18) && exists(stray));
    assert!(broker.world.run_until(Duration::from_secs(10), || is_replaced(22)));
    assert!(!exists(stray), "a listing is due after as many names as the log had segments");
}

/// Stops the node, calls `meanwhile` to modify its disk, and restarts it.
fn restarted(broker: Broker, config: NodeConfig, meanwhile: impl FnOnce(&World, NodeId)) -> Broker {
    let (world, node) = (broker.world.clone(), broker.node);
    broker.stop();
    meanwhile(&world, node);
    Broker::start(world, node, config, 1, &[])
}

fn append_at(broker: &Broker, timestamp: i64, key: &[u8], value: Option<&[u8]>) {
    let mut batch = BatchBuilder::new();
    batch.append(timestamp, Some(key), value, &[]);
    assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
}

fn append(broker: &Broker, key: &[u8], value: Option<&[u8]>) {
    append_at(broker, broker.core.io().wall_clock_ms(), key, value);
}

/// Appends one large value per byte of `keys`, with that byte as its key.
fn append_large(broker: &Broker, keys: &[u8]) {
    keys.chunks(1).for_each(|key| append(broker, key, Some(&LARGE)));
}

fn wait(broker: &Broker, ms: u64) {
    broker.world.run_for(Duration::from_millis(ms));
}

/// The base offsets of all batches that a reader finds, or the error that stops it.
fn offsets(broker: &Broker) -> Result<Vec<i64>, ErrorCode> {
    let (mut found, mut offset) = (Vec::new(), broker.offset_at(0, -2, false).offset);
    loop {
        let parts = vec![broker.read_from(0, offset)];
        let part =
            broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts }).remove(0);
        if part.records.is_empty() {
            return if part.error == ErrorCode::None { Ok(found) } else { Err(part.error) };
        }
        for batch in part.records.iter().flat_map(|bytes| batches(bytes)).flatten() {
            found.push(batch.base_offset());
            offset = batch.last_offset() + 1;
        }
    }
}

/// The files with that extension, oldest segment first.
fn files(world: &World, node: NodeId, extension: &str) -> Vec<PathBuf> {
    let mut paths: Vec<_> = world.files(node).into_iter().map(|(path, _)| path).collect();
    paths.retain(|path| path.extension().is_some_and(|own| own == extension));
    paths.sort();
    paths
}

/// Flips a bit in the second segment.
fn corrupt_second_segment(world: &World, node: NodeId) {
    let path = &files(world, node, "log")[1];
    let mut content = world.file_content(node, path).expect("the file exists");
    content[1000] ^= 1;
    world.put_file(node, path, &content);
}

fn uncleanable(broker: &Broker) -> i64 {
    broker.core.io().stats().housekeeping.uncleanable.get()
}

#[test]
fn records_without_a_timestamp_are_as_old_as_their_receipt() {
    let broker = started(&[], &[("retention.time", "record"), ("retention.ms", "10000")]);
    append_at(&broker, -1, b"a", Some(&LARGE));
    wait(&broker, 8_000);
    assert_eq!(offsets(&broker), Ok(vec![0]));
    wait(&broker, 4_000);
    assert_eq!(offsets(&broker), Ok(vec![]));
}

#[test]
fn slow_appends_do_not_delay_retention() {
    let broker = started(&[], &[("retention.ms", "3000"), ("segment.ms", "1000")]);
    for _ in 0..100 {
        append(&broker, b"a", Some(b"v"));
        wait(&broker, 200);
    }
    let start = broker.offset_at(0, -2, false).offset;
    assert!((65..=85).contains(&start), "about 15 records must be retained, but the log starts at {start}");
}

#[test]
fn the_shortest_retention_keeps_nothing_and_offsets_go_on() {
    for rule in [("retention.ms", "0"), ("retention.ms", "1"), ("retention.bytes", "0")] {
        let broker = started(&[], &[rule]);
        for end in [2, 4] {
            append_large(&broker, b"ab");
            wait(&broker, 3_000);
            assert_eq!([-2, -1].map(|which| broker.offset_at(0, which, false).offset), [end, end], "{rule:?}");
            assert!(files(&broker.world, broker.node, "log").is_empty(), "{rule:?}");
        }
    }
}

#[test]
fn a_full_index_ends_its_segment() {
    let broker = started(&[], &[("segment.index.bytes", "100")]);
    append_large(&broker, b"abcdefghi");
    wait(&broker, 1_000);
    assert_eq!(files(&broker.world, broker.node, "log").len(), 3);
}

#[test]
fn neither_timestamps_nor_a_tiny_index_make_a_segment_of_each_batch() {
    for rule in [("segment.ms", "1"), ("segment.index.bytes", "4")] {
        let broker = started(&[], &[rule, ("retention.ms", "-1")]);
        (0..500).for_each(|number| append_at(&broker, number * 5, b"a", Some(b"v")));
        let broker = restarted(broker, config(&[]), |_, _| {});
        assert!((2..50).contains(&files(&broker.world, broker.node, "log").len()), "{rule:?}");
        assert_eq!(offsets(&broker), Ok((0..500).collect()));
    }
}

#[test]
fn appends_survive_external_deletion_of_active_segment() {
    let broker = started(&[], &[]);
    append_large(&broker, b"a");
    wait(&broker, 1_000);
    broker.world.lose_file(broker.node, &files(&broker.world, broker.node, "log")[0]).expect("the file exists");
    append_large(&broker, b"b");
    let broker = restarted(broker, config(&[]), |_, _| {});
    let parts = vec![broker.read_from(0, 0), broker.read_from(0, 1)];
    let read = broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts });
    assert_eq!((read[0].error, read[1].error), (ErrorCode::CorruptMessage, ErrorCode::None));
    assert!(read[1].records.concat().len() > LARGE.len());
}

#[test]
fn retention_keeps_unknown_files() {
    let broker = started(&[], &[("retention.ms", "3000")]);
    append_large(&broker, b"a");
    wait(&broker, 1_000);
    let (world, node) = (&broker.world, broker.node);
    world.put_file(node, &files(world, node, "log")[0].with_added_extension("bak"), b"a copy");
    wait(&broker, 5_000);
    assert_eq!(["log", "bak"].map(|extension| files(world, node, extension).len()), [0, 1]);
}

#[test]
fn compaction_runs_with_retention_checks_disabled() {
    let broker = started(&[("log.retention.check.interval.ms", "9223372036854775807")], &COMPACT);
    append_large(&broker, b"aab");
    wait(&broker, 400_000);
    assert_eq!(offsets(&broker), Ok(vec![1, 2]));
}

#[test]
fn young_records_are_not_compacted() {
    for has_time in [true, false] {
        let broker = started(&[], &[&COMPACT[..], &[("min.compaction.lag.ms", "10000")]].concat());
        let timestamp = if has_time { broker.core.io().wall_clock_ms() } else { -1 };
        (0..3).for_each(|_| append_at(&broker, timestamp, b"a", Some(&LARGE)));
        wait(&broker, 8_000);
        assert_eq!(offsets(&broker), Ok(vec![0, 1, 2]));
        wait(&broker, 6_000);
        assert_eq!(offsets(&broker), Ok(vec![1, 2]));
    }
}

#[test]
fn more_keys_than_there_is_memory_for_take_several_passes() {
    let broker = started(&[("log.cleaner.dedupe.buffer.size", "24576")], &COMPACT);
    for first in (0..6_000_u32).step_by(100) {
        let mut batch = BatchBuilder::new();
        (first..first + 100).for_each(|number| batch.append(1, Some(&(number % 3_000).to_be_bytes()), Some(b"v"), &[]));
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    }
    append_large(&broker, b"ab");
    wait(&broker, 5_000);
    assert_eq!(offsets(&broker), Ok((3_000..6_000).step_by(100).chain([6_000, 6_001]).collect()));
}

#[test]
fn large_keys_take_no_more_memory_than_small_ones() {
    let broker = started(&[("log.cleaner.dedupe.buffer.size", "24576")], &COMPACT);
    (0..9).for_each(|number| append(&broker, &vec![number % 4; 1_000_000], Some(b"v")));
    wait(&broker, 5_000);
    assert_eq!(offsets(&broker), Ok(vec![4, 5, 6, 7, 8]));
}

#[test]
fn small_segments_are_merged_across_empty_ones() {
    let broker = started(&[], &COMPACT);
    for number in 0..10 {
        append(&broker, &[number], Some(b"stays"));
        append_large(&broker, b"aaa");
        wait(&broker, 2_000);
    }
    let segments = files(&broker.world, broker.node, "log").len();
    assert!(segments <= 4, "ten small records and two large ones are in {segments} segments");
}

/// A truncation makes a sealed segment the last one, and compaction then removes all of its records.
#[test]
fn read_skips_fully_compacted_last_segment() {
    let broker = started(&[], &[SMALL_SEGMENTS]);
    append_large(&broker, b"a");
    append(&broker, b"a", None);
    append_large(&broker, b"b");
    wait(&broker, 1_000);
    assert_eq!(broker.truncate(0, 2), Ok(2));
    COMPACT.iter().for_each(|(name, value)| broker.set_topic_config(name, value));
    wait(&broker, 20_000);
    assert!(files(&broker.world, broker.node, "log").is_empty(), "compaction must have removed the segment");
    append(&broker, b"c", Some(b"v"));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0);
    assert_eq!(offsets(&broker), Ok(vec![2]), "the read must continue in the tail");
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "the read must continue in the tail")]
fn planted_end_of_a_read_at_a_removed_segment_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::ReadEndsAtRemovedSegment));
    read_skips_fully_compacted_last_segment();
}

/// Compaction K2: a pass records its range before it removes anything, so a later truncation cannot lose a key.
#[test]
fn truncation_during_compaction_loses_no_key() {
    let broker = started(&[SLOW_CLEANER], &COMPACT);
    append_large(&broker, b"aab");
    wait(&broker, 2_800);
    let truncated = broker.truncate(0, 1);
    wait(&broker, 20_000);
    let broker = restarted(broker, config(&[]), |_, _| {});
    let expected = if truncated.is_ok() { vec![0] } else { vec![1, 2] };
    assert_eq!(offsets(&broker), Ok(expected), "the key must keep a value");
}

/// Compaction K8: a pass never goes beyond a corrupt range.
#[test]
fn compaction_does_not_hide_corruption() {
    let broker = started(&[], &COMPACT);
    append_large(&broker, b"abac");
    let broker = restarted(broker, config(&[]), corrupt_second_segment);
    wait(&broker, 5_000);
    assert_eq!((offsets(&broker), uncleanable(&broker)), (Err(ErrorCode::CorruptMessage), 1));
}

/// Compaction K2 and K3: a tombstone stays until the value it deletes is removed. Here the tombstone is at offset 2 and
/// the value at 0.
#[test]
fn tombstones_stay_until_oversized_batch_is_compacted() {
    let broker = started(&[], &COMPACT);
    let mut batch = BatchBuilder::new().codec(Codec::Zstd);
    batch.append(broker.core.io().wall_clock_ms(), Some(b"deleted"), Some(&vec![0; 12 << 20]), &[]);
    assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
    append_large(&broker, b"a");
    append(&broker, b"deleted", None);
    append_large(&broker, b"b");
    wait(&broker, 10_000);
    assert_eq!((offsets(&broker), uncleanable(&broker)), (Ok(vec![0, 1, 2, 3]), 1));
    let broker = restarted(broker, NodeConfig { memory_bytes: 1 << 30, ..config(&[]) }, |_, _| {});
    wait(&broker, 1_500);
    assert_eq!(
        offsets(&broker),
        Ok(vec![1, 2, 3]),
        "tombstone retention must start only once the deleted value is removed"
    );
    wait(&broker, 10_000);
    assert_eq!((offsets(&broker), uncleanable(&broker)), (Ok(vec![1, 3]), 0));
}

#[test]
fn timestamp_lookup_does_not_skip_corruption() {
    let broker = started(&[], &[SMALL_SEGMENTS]);
    [100, 200, 300].into_iter().for_each(|timestamp| append_at(&broker, timestamp, b"a", Some(&LARGE)));
    let broker = restarted(broker, config(&[]), corrupt_second_segment);
    assert_eq!([50, 150, 250].map(|timestamp| broker.offset_at(0, timestamp, false).offset), [0, 1, 2]);
}

/// Three pages hold a whole number of entries, so that each of the misplaced ones passes its checksum.
#[test]
fn index_with_misplaced_page_is_rebuilt() {
    let broker = started(&[], &[("segment.bytes", "10000000")]);
    (0..310).for_each(|_| append(&broker, b"a", Some(&LARGE[..33_000])));
    let mut whole = Vec::new();
    let broker = restarted(broker, config(&[]), |world, node| {
        let path = &files(world, node, "index")[0];
        whole = world.file_content(node, path).expect("the file exists");
        let mut corrupted = whole.clone();
        corrupted.copy_within(..whole.len() - 3 * 4096, 3 * 4096);
        world.put_file(node, path, &corrupted);
    });
    assert_eq!(offsets(&broker), Ok((0..310).collect()));
    wait(&broker, 10_000);
    let (world, node) = (&broker.world, broker.node);
    assert!(
        world.file_content(node, &files(world, node, "index")[0]) == Some(whole),
        "the scrub must store the rebuilt index"
    );
}

/// Appends a record in a transaction of its own, which stays open.
fn append_in_transaction(broker: &Broker, producer_id: i64, key: &[u8]) {
    let Verification::NeedsCoordinator(guard) = broker.verify(0, (producer_id, 0), 0) else {
        panic!("the producer must have no open transaction")
    };
    let mut batch = BatchBuilder::new().producer(producer_id, 0, 0).transactional(true);
    batch.append(broker.core.io().wall_clock_ms(), Some(key), Some(b"v"), &[]);
    let part = ProducePart { id: broker.id(0), records: batch.finish().into(), guard: Some(guard) };
    assert_eq!(broker.append(-1, vec![part])[0].error, ErrorCode::None);
}

/// Compaction K2: a pass stops at the last stable offset.
#[test]
fn open_transaction_supersedes_nothing() {
    let broker = started(&[], &COMPACT);
    append(&broker, b"a", Some(b"stays"));
    append_in_transaction(&broker, 1, b"a");
    append_large(&broker, b"bcd");
    wait(&broker, 5_000);
    assert_eq!(broker.write_marker(0, (1, 1), false), ErrorCode::None);
    wait(&broker, 5_000);
    assert_eq!(offsets(&broker).map(|found| found[0]), Ok(0));
}

/// Compaction K1 to K3 and K9: the compaction bounds that other replicas rely on are correct and durable.
#[test]
fn compaction_bounds_survive_power_loss() {
    [true, false].into_iter().for_each(check_bounds_after_power_loss);
}

fn check_bounds_after_power_loss(is_last_committed: bool) {
    let broker = started(&[], &COMPACT);
    append(&broker, b"a", Some(b"v"));
    append(&broker, b"a", None);
    for (producer_id, committed) in [(1, !is_last_committed), (2, is_last_committed)] {
        append_in_transaction(&broker, producer_id, b"b");
        assert_eq!(broker.write_marker(0, (producer_id, 1), committed), ErrorCode::None);
    }
    for _ in 0..4 {
        append_large(&broker, b"bb");
        wait(&broker, 3_000);
    }
    assert!(offsets(&broker).is_ok_and(|found| found.ends_with(&[12, 13]) && !found.contains(&11)));
    broker.world.crash(broker.node, CrashKind::PowerLoss);
    let output = broker.world.block_on(broker.node, |io| async move {
        let mut output = String::new();
        let mut show = |line: inspect::ReportLine| output = line.to_string();
        inspect::partitions(&io, &["/data".into()], &mut show).await.expect("a disk that works");
        output
    });
    // The tombstone was at 1, and the markers at 3 and 5.
    assert!(output.contains("holesBelow: 14 tombstonesRemovedBelow: 6 "), "{output}");
}

#[test]
fn disabling_compaction_cancels_running_pass() {
    let broker = started(&[SLOW_CLEANER], &COMPACT);
    append_large(&broker, b"aaab");
    wait(&broker, 2_000);
    broker.set_topic_config("cleanup.policy", "delete");
    wait(&broker, 30_000);
    assert_eq!((offsets(&broker), uncleanable(&broker)), (Ok(vec![0, 1, 2, 3]), 0));
}

#[test]
fn compaction_needs_space_only_for_retained_records() {
    let broker = started(&[], &[("segment.bytes", "30000000")]);
    (0..6).for_each(|_| append_large(&broker, b"abcdefghij"));
    wait(&broker, 1_000);
    broker.world.fill_disk(broker.node, 12_000_000);
    broker.set_topic_config("cleanup.policy", "compact");
    wait(&broker, 10_000);
    assert_eq!(offsets(&broker), Ok((39..60).collect()));
}

/// Compaction removes the second segment entirely and leaves the first and third unchanged.
#[test]
fn transaction_index_is_rebuilt_across_removed_segment() {
    let broker = started(&[], &COMPACT);
    append_in_transaction(&broker, 1, b"committed");
    append_large(&broker, b"abbc");
    append_in_transaction(&broker, 2, b"aborted");
    assert_eq!([broker.write_marker(0, (2, 1), false), broker.write_marker(0, (1, 1), true)], [ErrorCode::None; 2]);
    append_large(&broker, b"d");
    wait(&broker, 1_500);
    let broker = restarted(broker, config(&[("log.cleaner.enable", "false")]), |world, node| {
        let indexes = files(world, node, "txnindex");
        assert!(!indexes.is_empty());
        indexes.iter().for_each(|path| world.lose_file(node, path).expect("the file exists"));
    });
    let parts = vec![broker.read_from(0, 0)];
    let read = broker.read_parts(Read { read_committed: true, max_bytes: 1 << 20, min_one_batch: true, parts });
    assert_eq!((read[0].error, offsets(&broker).map(|found| found.contains(&2))), (ErrorCode::None, Ok(false)));
}

#[test]
fn pass_cancelled_by_topic_deletion_is_not_a_failure() {
    let broker = started(&[SLOW_CLEANER], &COMPACT);
    append_large(&broker, b"aab");
    wait(&broker, 2_800);
    broker.delete_topic();
    wait(&broker, 10_000);
    assert_eq!(uncleanable(&broker), 0);
}

/// A truncation flushes the active segment. That flush fails while a checkpoint waits to flush the same segment.
#[test]
fn checkpoint_distrusts_flush_after_concurrent_flush_failure() {
    let has_hit_flush = (0..8).any(fail_truncation_during_checkpoint);
    assert!(has_hit_flush, "one of the truncation's first disk operations must be the flush");
}

/// Stalls the disk operation number `nth` of a truncation, starts a checkpoint, and lets the operation fail. Checks
/// that the first record survives a power loss. Returns true if the operation was a flush that has lost data.
fn fail_truncation_during_checkpoint(nth: u64) -> bool {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, config(&[]), 2, &[]);
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(b"v"), &[]);
    assert_eq!(broker.append_one(broker.id(1), &batch), ErrorCode::None);
    append_large(&broker, b"ab");
    wait(&broker, 10_000);

    let failing = world.disk_operations(node) + nth;
    world.fail_operations(node, failing..failing + 1, libc::EIO);
    let core = broker.core.clone();
    let id = broker.id(0);
    broker.core.io().spawn(Class::Foreground, async move { _ = truncate(&core, id, 1).await });
    assert!(world.run_until(Duration::from_secs(1), || world.disk_operations(node) >= failing));
    world.hang_disks(node, Duration::from_secs(2));
    assert!(world.run_until(Duration::from_secs(1), || world.disk_operations(node) > failing));
    world.hang_disks(node, Duration::ZERO);
    // A checkpoint follows the truncation of the other partition.
    _ = broker.truncate(1, 0);
    wait(&broker, 5_000);
    let has_lost_data = world.coverage().count(FaultClass::SyncErrorDropped) > 0;

    world.crash(node, CrashKind::PowerLoss);
    let broker = Broker::start(world, node, config(&[]), 2, &[]);
    assert_eq!(offsets(&broker).map(|all| all.first().copied()), Ok(Some(0)), "an acknowledged record is lost");
    has_lost_data
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "an acknowledged record is lost")]
fn planted_checkpoint_after_a_failed_flush_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::CheckpointAfterFailedFlush));
    checkpoint_distrusts_flush_after_concurrent_flush_failure();
}

/// Truncation T2: a truncation stays in effect even if its commit group is corrupt.
#[test]
fn truncation_survives_corrupt_commit_group() {
    let broker = started(&[], &[]);
    let (world, node) = (broker.world.clone(), broker.node);
    (0..3).for_each(|_| append(&broker, b"a", Some(b"v")));
    wait(&broker, 1_000);
    let path = &files(&world, node, "journal")[0];
    let before = world.file_content(node, path).expect("the file exists");
    _ = broker.truncate(0, 1);
    let checkpoints = world.files(node).into_iter().filter(|(path, _)| path.to_string_lossy().contains("checkpoint"));
    let older: Vec<_> = checkpoints.map(|(path, _)| (world.file_content(node, &path), path)).collect();
    wait(&broker, 1_000);
    world.crash(node, CrashKind::Kill);
    // Simulate a kill before the checkpoint that follows a truncation.
    older.iter().for_each(|(content, path)| world.put_file(node, path, content.as_deref().expect("the file exists")));
    let mut journal = world.file_content(node, path).expect("the file exists");
    let truncation = before
        .iter()
        .zip(&journal)
        .position(|(then, now)| then != now)
        .expect("the truncation was written to this journal file");
    journal[truncation..truncation + 512].fill(0);
    world.put_file(node, path, &journal);
    assert_eq!(offsets(&Broker::start(world, node, config(&[]), 1, &[])), Ok(vec![0]));
}

/// Truncation T4, T6 and T10: a truncation is atomic, and durable once acknowledged.
#[test]
#[ignore = "long"]
fn truncation_is_atomic_under_power_loss() {
    let mut ends = BTreeMap::new();
    for seed in 0..200 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let broker = Broker::start(world.clone(), node, small_journal(1), 1, &[]);
        // These batches share one checksum range.
        (0..3).for_each(|_| append(&broker, b"a", Some(&LARGE[..9_000])));
        append(&broker, b"a", Some(&LARGE[..50_000]));
        append(&broker, b"a", Some(&LARGE[..9_000]));
        append(&broker, b"a", Some(&LARGE[..9_000]));
        let broker = restarted(broker, small_journal(1), |_, _| {});
        let core = broker.core.clone();
        let id = broker.id(0);
        let at = 2 + seed as i64 % 2 * 3;
        let is_acknowledged = Rc::new(Cell::new(false));
        let acknowledged = is_acknowledged.clone();
        broker
            .core
            .io()
            .spawn(Class::Foreground, async move { acknowledged.set(truncate(&core, id, at).await.is_some()) });
        world.run_until(Duration::from_micros(seed * 15), || is_acknowledged.get());
        world.crash(node, CrashKind::PowerLoss);
        let found = offsets(&Broker::start(world, node, small_journal(1), 1, &[])).expect("the log has no corruption");
        let is_truncated = found.len() as u64 == 2 + seed % 2 * 3;
        assert!(is_truncated || found.len() == 6 && !is_acknowledged.get(), "seed {seed}: {found:?}");
        *ends.entry(is_truncated).or_insert(0) += 1;
    }
    assert!(
        ends.len() == 2 && ends.values().all(|count| *count >= 10),
        "power losses must occur both before and after the truncation: {ends:?}"
    );
}

fn small_journal(shards: usize) -> NodeConfig {
    NodeConfig { journal_bytes: 2 << 20, shards, ..config(&[]) }
}

/// Truncation T6: a truncation stays in effect after its journal file is recycled.
#[test]
fn truncation_survives_journal_recycling() {
    // In some schedules, a checkpoint has the truncation before the journal has.
    (1..=8).for_each(recycle_journal_after_truncation);
}

fn recycle_journal_after_truncation(seed: u64) {
    let world = Rc::new(World::new(seed, Faults::none()));
    let broker = Broker::start(world.clone(), world.add_node(), small_journal(1), 2, &[]);
    (0..3).for_each(|_| append(&broker, b"a", Some(&LARGE[..60_000])));
    let broker = restarted(broker, small_journal(1), |_, _| {});
    _ = broker.truncate(0, 1);
    let mut batch = BatchBuilder::new();
    batch.append(1, None, Some(&LARGE[..60_000]), &[]);
    (0..100).for_each(|_| assert_eq!(broker.append_one(broker.id(1), &batch), ErrorCode::None));
    world.crash(broker.node, CrashKind::Kill);
    assert_eq!(offsets(&Broker::start(world, broker.node, small_journal(1), 1, &[])), Ok(vec![0]));
}

/// Truncation T8: the newer owner epoch wins. Here startup finds an old core's journal that could not be removed.
#[test]
fn stale_journal_does_not_restore_truncated_records() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let start = |shards| Broker::start(world.clone(), node, small_journal(shards), 2, &[]);
    let mut batch = BatchBuilder::new();
    batch.append(1, None, Some(b"v"), &[]);
    let broker = start(2);
    (0..6).for_each(|number| assert_eq!(broker.append_one(broker.id(number % 2), &batch), ErrorCode::None));
    world.crash(node, CrashKind::Kill);
    let mut left = written::files(&world, node);
    left.retain(|path, _| path.starts_with("/data/@journal/1"));
    let broker = start(1);
    (0..2).for_each(|partition| _ = broker.truncate(partition, 1));
    broker.stop();
    left.iter().for_each(|(path, content)| world.put_file(node, path, content));
    let broker = start(1);
    assert_eq!([0, 1].map(|partition| broker.offset_at(partition, -1, false).offset), [1, 1]);
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::Bug;
    let of_power = truncation_is_atomic_under_power_loss;
    let of_bounds = compaction_bounds_survive_power_loss;
    crate::node::assert_found(&[
        (Bug::HolesAfterThePass, truncation_during_compaction_loses_no_key),
        (Bug::CleanOverCorruption, compaction_does_not_hide_corruption),
        (Bug::SettledEarly, tombstones_stay_until_oversized_batch_is_compacted),
        (Bug::CleanAboveStable, open_transaction_supersedes_nothing),
        (Bug::OffsetsChanged, more_keys_than_there_is_memory_for_take_several_passes),
        (Bug::TombstoneRemovalNotDurable, of_bounds),
        (Bug::AbortNotCounted, of_bounds),
        (Bug::CommitNotCounted, of_bounds),
        (Bug::HolesAtTheBound, of_bounds),
        (Bug::LostTruncationIgnored, truncation_survives_corrupt_commit_group),
        (Bug::SegmentsTruncatedEarly, of_power),
        (Bug::TruncationCountsBeforeDurable, of_power),
        (Bug::RestApart, of_power),
        (Bug::TruncationRecycledEarly, truncation_survives_journal_recycling),
        (Bug::OwnerEpochIgnored, stale_journal_does_not_restore_truncated_records),
    ]);
}

#[test]
fn lost_offset_index_is_rebuilt_once_for_the_scrub_and_once_for_reads() {
    const REBUILT: &[&str] = &["the offset index is missing or corrupt"];
    let broker = started(&[], &[]);
    append_large(&broker, &[b'a'; 60]);
    let log = testkit::CapturedLog::start();
    let broker = restarted(broker, config(&[]), |world, node| {
        world.lose_file(node, &files(world, node, "index")[0]).expect("the file exists");
    });
    wait(&broker, 20_000);
    log.assert_lines(1, &["finished scrubbing", "corrupt_ranges=0"]);
    log.assert_lines(1, REBUILT);
    assert_eq!(offsets(&broker), Ok((0..60).collect()));
    log.assert_lines(2, REBUILT);
}
