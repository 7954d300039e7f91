//! Builds snapshots of a node's disk, with the records that a node started from them must serve.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use engine::node::{Core, NodeConfig};
use engine_metadata::Settings;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::{
    EndTransactionMarker, MarkerPart, PartitionId, ProducePart, Read, ReadFrom, ReadPart, Reply, Request, Verification,
    VerifyTransaction,
};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, batches};

use super::broker::{Broker, verify_transaction};
use super::committed::consume_committed;
use super::test_node::TestNode;

/// Partitions of the topic.
pub(crate) const PARTITIONS: i32 = 3;
const BATCHES: i32 = 60;
const KEYS: i32 = 25;

/// The expected contents of a partition.
#[derive(Default, Clone)]
pub(crate) struct Partition {
    /// CRC and end of each batch, by base offset.
    pub(crate) batches: BTreeMap<i64, (u32, i64)>,
    /// Values of committed records, by offset.
    pub(crate) committed: BTreeMap<i64, String>,
    pub(crate) end: i64,
}

/// The files of a stopped node and the expected contents of its partitions.
pub(crate) struct DiskSnapshot {
    pub(crate) files: BTreeMap<PathBuf, Vec<u8>>,
    /// An earlier version of the files, used to simulate stale pages.
    pub(crate) older: BTreeMap<PathBuf, Vec<u8>>,
    pub(crate) partitions: Vec<Partition>,
}

impl DiskSnapshot {
    /// Creates a simulation with one stopped node that has these files.
    pub(crate) fn restore(&self, seed: u64) -> (Rc<World>, NodeId) {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        self.files.iter().for_each(|(path, content)| world.put_file(node, path, content));
        (world, node)
    }
}

/// Returns the node configuration used to write and open snapshots.
pub(crate) fn config() -> NodeConfig {
    NodeConfig { journal_bytes: 1 << 20, ..TestNode::config(2) }
}

/// Returns the contents of all of the node's files.
pub(crate) fn files(world: &World, node: NodeId) -> BTreeMap<PathBuf, Vec<u8>> {
    let content = |path: &Path| world.file_content(node, path).expect("a file that is listed");
    world.files(node).into_iter().map(|(path, _)| (path.clone(), content(&path))).collect()
}

impl Broker {
    /// Sends a request to the shard that owns `partition`.
    fn request_on_owner(&self, partition: i32, request: Request) -> Reply {
        let shard = self.core.shard_of(self.id(partition));
        self.block_on(move |core| async move { core.request(shard, request).await.expect("a running node replies") })
    }

    /// Appends one record, in a transaction if `producer` (id and sequence) is given. Returns its offset, batch CRC and
    /// value.
    fn put(&self, partition: i32, number: i32, large: usize, producer: Option<(i64, i32)>) -> (i64, u32, String) {
        let size = if number % 3 == 0 { large } else { 300 };
        let value = format!("{partition}-{number}-{}", "x".repeat(size));
        let mut batch = BatchBuilder::new();
        let mut guard = None;
        if let Some((producer_id, sequence)) = producer {
            batch = batch.producer(producer_id, 0, sequence).transactional(true);
            let id = self.id(partition);
            let wanted = VerifyTransaction { id, producer_id, epoch: 0, first_sequence: sequence, bumps_epoch: false };
            let verified = self.call(move |core| verify_transaction(core, wanted));
            if let Ok(Verification::NeedsCoordinator(issued)) = verified {
                guard = Some(issued);
            }
        }
        batch.append(i64::from(number) * 100, Some(&[(number % KEYS) as u8]), Some(value.as_bytes()), &[]);
        let bytes = batch.finish();
        let crc = batches(&bytes).next().expect("a batch").expect("whole").crc();
        let results = self.append(-1, vec![ProducePart { id: self.id(partition), records: bytes.into(), guard }]);
        assert_eq!(results[0].error, ErrorCode::None);
        (results[0].base_offset, crc, value)
    }

    fn end_transaction(&self, partition: i32, producer_id: i64, committed: bool) {
        let marker = EndTransactionMarker { committed, producer_id, producer_epoch: 0, coordinator_epoch: 0 };
        let part = MarkerPart { id: self.id(partition), marker, bumped: false };
        let Reply::WriteMarkers(results) = self.request_on_owner(partition, Request::WriteMarkers(vec![part])) else {
            panic!("unexpected reply type")
        };
        assert_eq!(results[0], ErrorCode::None);
    }
}

/// Appends records to a partition. Partition 0 uses transactions and aborts every second one.
fn write(partition: i32, broker: &Broker, large: usize, known: &mut Partition, numbers: std::ops::Range<i32>) {
    let mut open = Vec::new();
    for number in numbers {
        let producer = (partition == 0).then_some((7, number));
        let (base_offset, crc, value) = broker.put(partition, number, large, producer);
        known.batches.insert(base_offset, (crc, base_offset + 1));
        known.end = base_offset + 1;
        open.push((base_offset, value));
        if producer.is_none() {
            known.committed.extend(open.drain(..));
        } else if open.len() == 3 {
            let is_committed = number % 2 == 0;
            broker.end_transaction(partition, 7, is_committed);
            known.end += 1;
            open.drain(..)
                .filter(|_| is_committed)
                .for_each(|(offset, value)| drop(known.committed.insert(offset, value)));
        }
    }
}

/// Writes all partitions, stops or kills the node, and returns its disk. Every third record has about `large` bytes.
pub(crate) fn write_snapshot(seed: u64, is_clean: bool, large: usize) -> DiskSnapshot {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    // The node stops before its first compaction pass; see [`compacted`].
    let topic = [("segment.ms", "1500"), ("cleanup.policy", "compact")];
    let broker = Broker::start(world.clone(), node, config(), PARTITIONS, &topic);
    let mut partitions = vec![Partition::default(); PARTITIONS as usize];
    let mut write_all = |numbers: std::ops::Range<i32>| {
        for (partition, known) in partitions.iter_mut().enumerate() {
            write(partition as i32, &broker, large, known, numbers.clone());
        }
    };
    write_all(0..BATCHES / 2);
    let older = files(&world, node);
    write_all(BATCHES / 2..BATCHES);
    // Let the journal record that its last commit group is durable.
    world.run_for(Duration::from_secs(2));
    match is_clean {
        true => broker.stop(),
        false => {
            drop(broker);
            world.crash(node, CrashKind::Kill);
        }
    }
    DiskSnapshot { files: files(&world, node), older, partitions }
}

/// Returns the disk after appending `batches` small batches per partition and killing the node. Those batches are only
/// in the journals.
pub(crate) fn with_undrained_batches(mut snapshot: DiskSnapshot, batches: i32) -> DiskSnapshot {
    let (world, node) = snapshot.restore(1);
    let broker = Broker::start(world.clone(), node, config(), PARTITIONS, &[]);
    for (partition, known) in snapshot.partitions.iter_mut().enumerate() {
        write(partition as i32, &broker, 2_000, known, BATCHES..BATCHES + batches);
    }
    world.run_for(Duration::from_millis(200));
    world.crash(node, CrashKind::Kill);
    DiskSnapshot { files: files(&world, node), older: snapshot.files, ..snapshot }
}

/// Returns the disk after compaction and a clean stop.
pub(crate) fn compacted(mut snapshot: DiskSnapshot) -> DiskSnapshot {
    let (world, node) = snapshot.restore(1);
    let soon =
        ["log.cleaner.backoff.ms", "log.retention.check.interval.ms"].map(|name| (name.to_owned(), "100".into()));
    let config = NodeConfig { settings: Settings::new(1, soon.into()).expect("valid settings"), ..config() };
    let broker = Broker::start(world.clone(), node, config, PARTITIONS, &[]);
    world.run_for(Duration::from_secs(5));
    for (partition, known) in snapshot.partitions.iter_mut().enumerate() {
        let seen = broker.block_on(|core| read_partition(core, partition as i32, known.clone()));
        known.batches.retain(|offset, _| seen.batches.contains_key(offset));
        known.committed.retain(|offset, _| seen.committed.contains_key(offset));
        // Marker timestamps keep partition 0 from rolling more segments.
        assert!(
            partition == 0 || (KEYS..BATCHES).contains(&(known.batches.len() as i32)),
            "compaction must remove some records"
        );
    }
    broker.stop();
    DiskSnapshot { files: files(&world, node), ..snapshot }
}

/// The result of reading a whole partition.
#[derive(Default)]
pub(crate) struct ObservedPartition {
    pub(crate) batches: BTreeMap<i64, u32>,
    pub(crate) lost: BTreeSet<i64>,
    /// Whether the log ends before the expected offset. The missing offsets are in `lost`.
    pub(crate) ends_early: bool,
    pub(crate) committed: BTreeMap<i64, String>,
}

async fn read(core: &Core, partition: i32, offset: i64, read_committed: bool) -> ReadPart {
    let id = PartitionId { topic_id: core.image().topic("t").expect("the topic exists").id, partition };
    let from = ReadFrom::new(id, offset, 100_000);
    let read = Read { read_committed, max_bytes: 100_000, min_one_batch: true, parts: vec![from] };
    core.read(core.shard_of(id), read).await.expect("a running node replies").remove(0)
}

/// Reads a partition up to its expected end, stepping through corrupt ranges one offset at a time.
pub(crate) async fn read_partition(core: Core, partition: i32, known: Partition) -> ObservedPartition {
    let mut seen = ObservedPartition::default();
    let mut offset = 0;
    while offset < known.end {
        let part = read(&core, partition, offset, false).await;
        match part.error {
            ErrorCode::None if !part.records.is_empty() => {
                for batch in batches(&part.records.concat()) {
                    let batch = batch.expect("whole batches");
                    assert!(batch.crc_ok());
                    seen.batches.insert(batch.base_offset(), batch.crc());
                    offset = batch.last_offset() + 1;
                }
            }
            ErrorCode::None => {
                seen.lost.extend(offset..known.end);
                (seen.ends_early, offset) = (true, known.end);
            }
            ErrorCode::CorruptMessage => {
                seen.lost.insert(offset);
                offset += 1;
            }
            error => panic!("partition {partition} at {offset}: {error:?}"),
        }
    }
    offset = 0;
    while offset < known.end {
        let part = read(&core, partition, offset, true).await;
        let before = offset;
        if part.error == ErrorCode::None {
            offset = consume_committed(&part, offset, &mut seen.committed);
        }
        offset = offset.max(before + 1);
    }
    seen
}
