//! Tests that no impossible offset is written, and that one with a correct checksum affects only its partition.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_control::controller::remote::RemoteRestore;
use engine_control::controller::{ControllerReply, ControllerRequest, NewTopic};
use engine_metadata::Settings;
use engine_metadata::remote::RemotePointer;
use engine_runtime::io::sim::store::SimStore;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use engine_storage::shard::message::{PartitionId, Read};
use wire::protocol::{ErrorCode, Uuid};
use wire::record::{BatchBuilder, batches, crc};

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;
use crate::node::written::files;

const BLOCK: usize = 4096;
/// The position of the end offset in a journal entry and in a checkpointed log, counted from the partition id.
const END_OFFSET_AT: usize = 36;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn start(files: &Files, accept_loss: bool) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    files.iter().for_each(|(path, content)| world.put_file(node, path, content));
    Broker::start(world, node, NodeConfig { journal_bytes: 1 << 20, accept_loss, ..TestNode::config(1) }, 2, &[])
}

fn end(broker: Broker, is_clean: bool) -> Files {
    let world = broker.world.clone();
    let node = broker.node;
    if is_clean {
        broker.stop()
    } else {
        world.crash(node, CrashKind::Kill)
    }
    files(&world, node)
}

fn append(broker: &Broker, partition: i32) -> ErrorCode {
    let mut batch = BatchBuilder::new();
    batch.append(1, None, Some(b"value"), &[]);
    broker.append_one(broker.id(partition), &batch)
}

fn count_batches(broker: &Broker, partition: i32) -> usize {
    let mut count = 0;
    loop {
        let parts = vec![broker.read_from(partition, count as i64)];
        let read = broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts });
        match read[0].records.iter().flat_map(|chunk| batches(chunk)).count() {
            0 => return count,
            more => count += more,
        }
    }
}

fn number(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
}

/// Sets the end offset after each occurrence of `id` to 2^62.
fn spoil(frame: &mut [u8], id: PartitionId) {
    let key = [&id.topic_id.0[..], &id.partition.to_le_bytes()].concat();
    let found: Vec<usize> = (0..frame.len()).filter(|at| frame[*at..].starts_with(&key)).collect();
    found.into_iter().for_each(|at| frame[at + END_OFFSET_AT..][..8].copy_from_slice(&(1i64 << 62).to_le_bytes()));
}

/// Spoils every frame of a checkpoint file, and corrects the checksums.
fn spoil_checkpoint(path: &Path, file: &mut [u8], id: PartitionId) {
    let dir = path.parent().and_then(Path::file_name).expect("a directory").as_encoded_bytes();
    let mut at = 0;
    let mut checksum = 0u32;
    while file.get(at..).is_some_and(|rest| rest.starts_with(b"CLCP")) {
        let length = 40 + number(file, at + 24);
        let frame = &mut file[at..at + length];
        spoil(frame, id);
        frame[20..24].copy_from_slice(&checksum.to_le_bytes());
        checksum = crc::of(&[dir, &frame[..32], &frame[40..]].concat());
        frame[32..36].copy_from_slice(&checksum.to_le_bytes());
        at += length.next_multiple_of(BLOCK);
    }
}

/// Spoils every commit group of a journal file, and corrects the checksums.
fn spoil_journal(file: &mut [u8], id: PartitionId) {
    let mut checksums = BTreeMap::new();
    for at in (0..file.len()).step_by(BLOCK) {
        if file[at..].starts_with(b"CLJG") {
            let length = number(file, at + 12);
            let group = &mut file[at..at + length];
            spoil(group, id);
            if let Some(previous) = checksums.get(&number(group, 64)).copied() {
                group[64..68].copy_from_slice(&u32::to_le_bytes(previous));
            }
            let checksum = crc::of(&group[12..]);
            checksums.insert(number(group, 8), checksum);
            group[8..12].copy_from_slice(&checksum.to_le_bytes());
        }
    }
}

/// Writes three batches to each of two partitions, of which two are in segments. Lets `damage` spoil the files for
/// partition 0, and checks that only this partition goes offline, for any number of restarts.
fn check(is_clean: bool, damage: impl Fn(&Path, &mut [u8], PartitionId)) {
    let broker = start(&Files::new(), false);
    assert_eq!([0, 1, 0, 1].map(|partition| append(&broker, partition)), [ErrorCode::None; 4]);
    let broker = start(&end(broker, true), false);
    assert_eq!([0, 1].map(|partition| append(&broker, partition)), [ErrorCode::None; 2]);
    let id = broker.id(0);
    let mut files = end(broker, is_clean);
    files.iter_mut().for_each(|(path, content)| damage(path, content, id));
    let segment = Path::new("/data/t-0/00000000000000000000.log");
    let records = files[segment].clone();
    for (restart, is_clean) in [false, true, false].into_iter().enumerate() {
        let broker = start(&files, false);
        assert_eq!(count_batches(&broker, 1), 3 + restart);
        assert_eq!([0, 1].map(|partition| append(&broker, partition)), [ErrorCode::KafkaStorageError, ErrorCode::None]);
        files = end(broker, is_clean);
        assert!(files[segment] == records, "the partition's files are kept");
    }
    assert_eq!(append(&start(&files, true), 0), ErrorCode::None);
}

#[test]
fn implausible_log_in_a_checkpoint_takes_only_its_partition_offline() {
    check(true, spoil_checkpoint);
    check(false, spoil_checkpoint);
}

#[test]
fn implausible_journal_entry_takes_only_its_partition_offline() {
    check(false, |_, file, id| spoil_journal(file, id));
}

#[test]
fn restored_log_stops_at_the_highest_offset_and_stays_readable() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings = [("remote.log.storage.system.enable".to_owned(), "true".to_owned())].into();
    let config = NodeConfig {
        settings: Settings::new(1, settings).expect("the setting is valid"),
        remote_store: Some(Arc::new(SimStore::default())),
        ..TestNode::config(1)
    };
    let start = || Broker::start(world.clone(), node, config.clone(), 1, &[]);
    let restored = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
    let restore = |broker: &Broker, end: i64| {
        let configs = vec![("remote.storage.enable".to_owned(), Some("true".to_owned()))];
        let topic = NewTopic { name: "r".into(), partitions: 1, replication_factor: 1, configs, ..NewTopic::default() };
        let pointers = [(0, (RemotePointer { start: end, end, ..RemotePointer::default() }, 0))].into();
        let step = RemoteRestore::Topic { id: restored.topic_id, topic, pointers };
        broker.control(ControllerRequest::RestoreRemote(step)) == ControllerReply::Done(Ok(()))
    };
    let append_records = |broker: &Broker, count: usize| {
        let mut batch = BatchBuilder::new();
        for _ in 0..count {
            batch.append(1, None, Some(b"value"), &[]);
        }
        broker.append_one(restored, &batch)
    };
    let mut broker = start();
    let ends = [(1 << 62) - 1, (1 << 61) + 1, (1 << 61) - 2];
    assert_eq!(ends.map(|end| restore(&broker, end)), [false, false, true]);
    world.run_for(Duration::from_secs(5));
    let refused = ErrorCode::PolicyViolation;
    assert_eq!([3, 2, 1].map(|count| append_records(&broker, count)), [refused, ErrorCode::None, refused]);
    for (before, is_clean) in [false, true].into_iter().enumerate() {
        assert_eq!(append(&broker, 0), ErrorCode::None);
        end(broker, is_clean);
        broker = start();
        assert_eq!((count_batches(&broker, 0), append_records(&broker, 1)), (before + 1, refused));
    }
}
