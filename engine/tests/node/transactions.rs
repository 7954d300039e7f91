//! Tests `read_committed` visibility in one partition across crashes.
//!
//! A reference model tracks every transaction and its outcome. After each restart, the test reads the partition like
//! Kafka's consumer, filtering by the list of aborted transactions. A power loss exercises journal replay; a clean stop
//! exercises segments and their transaction indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::node::{BypassPolicy, NodeConfig};
use engine_metadata::Settings;
use engine_runtime::io::Io;
use engine_runtime::io::local::poll_now;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::{
    EndTransactionMarker, MarkerPart, ProducePart, Read, ReadFrom, ReadPart, Reply, Request, Verification,
    VerificationGuard,
};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::committed::consume_committed;
use crate::node::test_node::TestNode;

/// A broker with one partition of small segments.
fn start(world: Rc<World>, node: NodeId) -> Broker {
    Broker::start(world, node, TestNode::config(1), 1, &[("segment.bytes", "1048576")])
}

/// Like [`start`], but with compaction. Keys are unique, so only aborted records and obsolete markers are removed.
fn start_compacted(world: Rc<World>, node: NodeId) -> Broker {
    let settings = [("log.retention.check.interval.ms", "100"), ("log.cleaner.backoff.ms", "50")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let settings = Settings::new(1, settings.into()).expect("valid settings");
    let topic = [
        ("segment.bytes", "1048576"),
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0.1"),
        ("delete.retention.ms", "100"),
    ];
    Broker::start(world, node, NodeConfig { settings, ..TestNode::config(1) }, 1, &topic)
}

impl Broker {
    fn produce(&self, producer: &Producer, value: &str, guard: Option<VerificationGuard>) -> (ErrorCode, i64) {
        let mut batch = BatchBuilder::new()
            .producer(producer.id, producer.epoch, producer.sequence)
            .transactional(producer.transactional);
        let key = value.split('-').next().map(str::as_bytes);
        batch.append(0, key, Some(value.as_bytes()), &[]);
        let part = ProducePart { id: self.id(0), records: batch.finish().into(), guard };
        let results = self.append(-1, vec![part]);
        (results[0].error, results[0].base_offset)
    }

    fn read(&self, offset: i64, read_committed: bool) -> ReadPart {
        let part = self.try_read(offset, read_committed);
        assert_eq!(part.error, ErrorCode::None, "at {offset}");
        part
    }

    fn try_read(&self, offset: i64, read_committed: bool) -> ReadPart {
        let from = ReadFrom { max_bytes: 90_000, ..self.read_from(0, offset) };
        self.read_parts(Read { read_committed, max_bytes: 90_000, min_one_batch: true, parts: vec![from] }).remove(0)
    }

    fn latest(&self, read_committed: bool) -> i64 {
        self.offset_at(0, -1, read_committed).offset
    }

    /// Returns the values that a `read_committed` consumer sees, by offset.
    fn consume_committed(&self) -> BTreeMap<i64, String> {
        let mut values = BTreeMap::new();
        let mut offset = 0;
        loop {
            let part = self.read(offset, true);
            let before = offset;
            offset = consume_committed(&part, offset, &mut values);
            if offset == before {
                assert_eq!(offset, part.last_stable_offset, "the read must reach the last stable offset");
                return values;
            }
        }
    }
}

#[derive(Clone)]
struct Producer {
    id: i64,
    epoch: i16,
    sequence: i32,
    transactional: bool,
    /// The values of the open transaction, by offset.
    open: BTreeMap<i64, String>,
}

/// The expected state of the partition.
struct Model {
    producers: Vec<Producer>,
    committed: BTreeMap<i64, String>,
    end: i64,
    written: u64,
    rng: u64,
}

impl Model {
    fn new(seed: u64) -> Model {
        let producer = |id| Producer { id, epoch: 0, sequence: 0, transactional: id != 5, open: BTreeMap::new() };
        Model { producers: (1..=5).map(producer).collect(), committed: BTreeMap::new(), end: 0, written: 0, rng: seed }
    }

    fn draw(&mut self, bound: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 33) % bound
    }

    fn last_stable_offset(&self) -> i64 {
        let first = |producer: &Producer| producer.open.first_key_value().map(|(offset, _)| *offset);
        self.producers.iter().filter_map(first).min().unwrap_or(self.end)
    }

    fn step(&mut self, broker: &Broker) {
        let at = self.draw(self.producers.len() as u64) as usize;
        let ends = self.producers[at].transactional && self.draw(4) == 0;
        if ends { self.end_transaction(broker, at) } else { self.produce(broker, at) }
    }

    fn produce(&mut self, broker: &Broker, at: usize) {
        let size = if self.draw(3) == 0 { 40_000 } else { 20 };
        let value = format!("{}-{}", self.written, "x".repeat(size));
        self.written += 1;
        let producer = self.producers[at].clone();
        let guard =
            match producer.transactional.then(|| broker.verify(0, (producer.id, producer.epoch), producer.sequence)) {
                Some(Verification::NeedsCoordinator(guard)) => {
                    assert!(producer.open.is_empty(), "an open transaction must not need verification");
                    assert_eq!(broker.produce(&producer, &value, None).0, ErrorCode::InvalidTxnState);
                    Some(guard)
                }
                Some(Verification::Open) => {
                    assert!(!producer.open.is_empty(), "only an open transaction needs no guard");
                    None
                }
                None => None,
            };
        assert_eq!(broker.produce(&producer, &value, guard), (ErrorCode::None, self.end));
        match producer.transactional {
            true => self.producers[at].open.insert(self.end, value),
            false => self.committed.insert(self.end, value),
        };
        self.producers[at].sequence += 1;
        self.end += 1;
    }

    fn end_transaction(&mut self, broker: &Broker, at: usize) {
        let committed = self.draw(2) == 0;
        self.finish_transaction(broker, at, committed);
    }

    fn finish_transaction(&mut self, broker: &Broker, at: usize, committed: bool) {
        let producer = &mut self.producers[at];
        if !producer.open.is_empty() {
            let previous = broker.write_marker(0, (producer.id, producer.epoch), committed);
            assert_eq!(previous, ErrorCode::InvalidProducerEpoch, "a marker of the previous epoch");
        }
        producer.epoch += 1;
        producer.sequence = 0;
        assert_eq!(broker.write_marker(0, (producer.id, producer.epoch), committed), ErrorCode::None);
        let open = std::mem::take(&mut producer.open);
        if committed {
            self.committed.extend(open);
        }
        self.end += 1;
    }

    fn check(&self, broker: &Broker) {
        let stable = self.last_stable_offset();
        assert_eq!(broker.latest(true), stable);
        assert_eq!(broker.latest(false), self.end);
        let mut expected = self.committed.clone();
        expected.retain(|offset, _| *offset < stable);
        let found = broker.consume_committed();
        assert!(found == expected, "committed offsets {:?}, visible offsets {:?}", expected.keys(), found.keys());
    }
}

fn run_seed(seed: u64) {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    let mut model = Model::new(seed);
    for run in 0..4 {
        let broker =
            if seed.is_multiple_of(2) { start(world.clone(), node) } else { start_compacted(world.clone(), node) };
        model.check(&broker);
        for _ in 0..120 {
            model.step(&broker);
        }
        model.check(&broker);
        world.run_for(Duration::from_secs(seed % 2));
        model.check(&broker);
        if run % 2 == 0 {
            world.crash(node, CrashKind::PowerLoss);
        } else {
            broker.stop();
        }
        world.run_for(Duration::from_secs(40));
    }
    let is_rewritten = |path: &std::path::Path| path.with_extension("").extension().is_some();
    let compacted =
        world.files(node).iter().filter(|(path, _)| path.starts_with("/data/t-0") && is_rewritten(path)).count();
    assert_eq!(compacted > 0, seed % 2 == 1, "seed {seed}: {compacted} files were rewritten");
}

#[test]
fn only_committed_records_are_visible_across_crashes() {
    testkit::selected_seeds(4).for_each(run_seed);
}

#[test]
fn transactions_in_extents_survive_repeated_crashes() {
    for seed in 0..2 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let mut model = Model::new(seed);
        let config = NodeConfig { journal_bypass: BypassPolicy::MinBatch(1), ..TestNode::config(1) };
        // Every second run only recovers, and so tests the checkpoint that the startup before it wrote.
        for steps in [150, 0, 150, 0, 20] {
            let broker = Broker::start(world.clone(), node, config.clone(), 1, &[("segment.bytes", "1048576")]);
            model.check(&broker);
            (0..steps).for_each(|_| model.step(&broker));
            world.crash(node, CrashKind::PowerLoss);
        }
    }
}

#[test]
fn lost_abort_marker_does_not_let_the_next_commit_decide() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let config = NodeConfig { journal_bypass: BypassPolicy::MinBatch(1), ..TestNode::config(1) };
    let broker = Broker::start(world.clone(), node, config.clone(), 1, &[]);
    let mut model = Model::new(1);
    for committed in [false, true] {
        model.produce(&broker, 0);
        model.finish_transaction(&broker, 0, committed);
    }
    world.crash(node, CrashKind::Kill);
    // The marker's timestamp has rolled the segment.
    let path = std::path::Path::new("/data/t-0/00000000000000000001.log");
    let mut content = world.file_content(node, path).expect("the segment exists");
    content[30] ^= 1;
    world.put_file(node, path, &content);
    for _ in 0..2 {
        let broker = Broker::start(world.clone(), node, config.clone(), 1, &[]);
        assert_eq!(broker.try_read(0, true).error, ErrorCode::CorruptMessage, "the outcome is unknown");
        assert_eq!([0, 2].map(|offset| broker.try_read(offset, false).error), [ErrorCode::None; 2]);
        world.crash(node, CrashKind::PowerLoss);
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_in_the_recovery_of_extents_are_found() {
    use engine_runtime::planted::Bug;
    crate::node::assert_found(&[(Bug::LostMarkerForgotten, lost_abort_marker_does_not_let_the_next_commit_decide)]);
    let bugs = [Bug::ExtentProducersNotCheckpointed, Bug::ExtentAbortsForgotten];
    crate::node::assert_found(&bugs.map(|bug| (bug, transactions_in_extents_survive_repeated_crashes as fn())));
}

/// Returns the contents of all files whose path ends with `ending`.
fn files(world: &World, node: NodeId, ending: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let all = world.files(node).into_iter().map(|(path, _)| path);
    let wanted = all.filter(|path| path.to_string_lossy().ends_with(ending));
    wanted.map(|path| (path.clone(), world.file_content(node, &path).expect("the file exists"))).collect()
}

/// Writes several segments and stops the broker cleanly.
fn fill(broker: Broker, model: &mut Model) {
    for _ in 0..300 {
        model.step(&broker);
    }
    broker.stop();
}

/// Deletes files of a stopped node.
fn remove(world: &World, node: NodeId, paths: Vec<PathBuf>) {
    world.start(node, 1, |io: Io| {
        let paths = paths.clone();
        async move {
            for path in &paths {
                io.remove_file(path).await.expect("the file exists");
                io.sync_dir(path.parent().expect("a directory")).await.expect("the directory exists");
            }
            std::future::pending::<()>().await
        }
    });
    world.run_for(Duration::from_secs(1));
    world.crash(node, CrashKind::Kill);
}

/// The segment takes several reads of the cleaner, and its new index several writes. One transaction spans them all.
#[test]
fn compaction_handles_a_large_transaction_index_in_parts() {
    const ABORTS: i16 = 4_200;
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings =
        ["log.retention.check.interval.ms", "log.cleaner.backoff.ms"].map(|name| (name.into(), "500".into()));
    let config = NodeConfig { settings: Settings::new(1, settings.into()).expect("valid"), ..TestNode::config(1) };
    let broker = Broker::start(world.clone(), node, config, 1, &[("segment.ms", "9000000000000")]);
    let produce = |id, epoch, sequence, value: &str| {
        let guard = match broker.verify(0, (id, epoch), sequence) {
            Verification::NeedsCoordinator(guard) => Some(guard),
            _ => None,
        };
        let producer = Producer { id, epoch, sequence, transactional: true, open: BTreeMap::new() };
        assert_eq!(broker.produce(&producer, value, guard).0, ErrorCode::None);
    };
    produce(1, 0, 0, "key-committed");
    assert_eq!(broker.write_marker(0, (1, 1), true), ErrorCode::None);
    produce(2, 0, 0, "key-first");
    let padding = format!("key-{}", "x".repeat(500));
    for epoch in 0..ABORTS {
        produce(3, epoch, 0, &padding);
        assert_eq!(broker.write_marker(0, (3, epoch + 1), false), ErrorCode::None);
    }
    produce(2, 0, 1, "key-last");
    assert_eq!(broker.write_marker(0, (2, 1), false), ErrorCode::None);
    let committed = BTreeMap::from([(0, "key-committed".to_owned())]);
    assert_eq!(broker.consume_committed(), committed);
    let original = "/t-0/00000000000000000000.txnindex";
    let compacted = "/t-0/00000000000000000000.1.txnindex";
    // The first batch has the transactions written to their segment, and the second one starts a new segment.
    for key in [b"a", b"b"] {
        let mut batch = BatchBuilder::new();
        batch.append(0, Some(key), Some(&[0; 600_000]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
        world.run_for(Duration::from_secs(5));
        broker.set_topic_config("segment.bytes", "1048576");
    }
    let before = files(&world, node, original).into_values().next().expect("the first segment has an index");
    assert_eq!(before.len(), (ABORTS as usize + 1) * 34);
    broker.set_topic_config("cleanup.policy", "compact");
    world.run_for(Duration::from_secs(10));
    assert!(files(&world, node, compacted).into_values().eq([before]), "the markers stay until their horizon");
    let records = broker.read(0, false).records;
    let batches = records.iter().flat_map(|bytes| wire::record::batches(bytes)).flatten();
    let with_records = batches.filter(|batch| !batch.attributes().is_control() && batch.record_count() > 0);
    assert_eq!(Vec::from_iter(with_records.map(|batch| batch.base_offset())), [0]);
    assert_eq!(broker.consume_committed().first_key_value(), committed.first_key_value());
    assert_eq!(broker.consume_committed().len(), 3);
}

#[test]
fn lost_transaction_index_is_rebuilt_identically() {
    for seed in 0..4 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let mut model = Model::new(seed);
        fill(start(world.clone(), node), &mut model);
        let before = files(&world, node, ".txnindex");
        assert!(before.len() > 2, "seed {seed}: several segments have aborted transactions");
        match seed % 2 {
            0 => remove(&world, node, before.keys().cloned().collect()),
            _ => before.keys().for_each(|path| drop((0..400).map(|_| world.flip_bit(node, path)).collect::<Vec<_>>())),
        }
        let corrupted = files(&world, node, ".txnindex");
        assert!(before.iter().all(|(path, content)| corrupted.get(path) != Some(content)));

        let broker = start(world.clone(), node);
        model.check(&broker);
        let sealed = before.keys().rev().skip(1);
        for path in sealed {
            assert!(world.file_content(node, path).as_ref() == before.get(path), "seed {seed}: {}", path.display());
        }
        // The active segment's index is rewritten by later appends.
        fill(broker, &mut model);
        let after = files(&world, node, ".txnindex");
        let (path, content) = before.last_key_value().expect("there are several indexes");
        let entries = content.iter().rposition(|byte| *byte != 0).expect("the index has entries");
        assert!(after[path][..=entries] == content[..=entries], "seed {seed}");
        model.check(&start(world, node));
    }
}

#[test]
#[ignore = "long"]
fn corruption_never_exposes_aborted_records() {
    for seed in 0..100 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let mut model = Model::new(seed);
        fill(start(world.clone(), node), &mut model);
        let logs: Vec<PathBuf> =
            files(&world, node, ".log").into_keys().filter(|path| path.to_string_lossy().contains("/t-0/")).collect();
        world.flip_bit(node, &logs[1]).expect("the segment is not empty");
        let indexes = files(&world, node, ".txnindex").into_keys().collect();
        remove(&world, node, indexes);

        let broker = start(world, node);
        let (mut visible, mut rejected, mut offset) = (BTreeMap::new(), BTreeSet::new(), 0);
        while offset < model.last_stable_offset() {
            let part = broker.try_read(offset, true);
            match part.error {
                ErrorCode::None => offset = consume_committed(&part, offset, &mut visible),
                error => {
                    assert_eq!(error, ErrorCode::CorruptMessage);
                    rejected.insert(offset);
                    offset += 1;
                }
            }
        }
        assert!(!rejected.is_empty(), "seed {seed}: the corruption must be detected");
        let last_rejected = *rejected.last().expect("at least one read failed");
        for (offset, value) in &visible {
            assert_eq!(model.committed.get(offset), Some(value), "seed {seed}: {offset} was not committed");
        }
        let missing = |(offset, _): &(&i64, &String)| !visible.contains_key(offset) && !rejected.contains(offset);
        let lost = model.committed.range(..model.last_stable_offset()).find(missing);
        assert_eq!(lost, None, "seed {seed}: a committed record was skipped without an error");
        assert!(
            visible.keys().any(|offset| *offset > last_rejected),
            "seed {seed}: records after the corruption must be readable"
        );
    }
}

#[test]
fn a_reader_of_committed_records_waits_for_the_marker() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = start(world, node);
    let mut model = Model::new(1);
    model.produce(&broker, 0);
    let watching = broker.watch(0, 0, true);
    let mut wait = std::pin::pin!(watching.marks.wait(1));
    assert!(poll_now(&mut wait).is_none());
    model.produce(&broker, 0);
    assert!(watching.is_marked(), "the high watermark has advanced");
    assert!(poll_now(&mut wait).is_none(), "an open transaction must not wake the reader");
    model.end_transaction(&broker, 0);
    assert!(poll_now(&mut wait).is_some(), "the marker must wake the reader");
}

/// Half of the producer state memory is for transactions that cannot be evicted. That includes ended transactions whose
/// markers are only in the journal.
#[test]
fn ended_transactions_release_memory_on_idle_broker() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    // With the shortest retry window, only the open transactions limit new producers.
    let settings = [("producer.id.expiration.min.ms".to_owned(), "1".to_owned())];
    let config =
        NodeConfig { settings: Settings::new(1, settings.into()).expect("valid settings"), ..TestNode::config(1) };
    let broker = Broker::start(world.clone(), node, config, 1, &[("segment.bytes", "1048576")]);
    let open = |id: i64| {
        let producer = Producer { id, epoch: 0, sequence: 0, transactional: true, open: BTreeMap::new() };
        let Verification::NeedsCoordinator(guard) = broker.verify(0, (id, 0), 0) else {
            panic!("the producer must have no open transaction")
        };
        broker.produce(&producer, &format!("k-{:0200}", id), Some(guard)).0
    };
    let count =
        (0..100_000).find(|id| open(*id) != ErrorCode::None).expect("the number of open transactions is limited");
    assert!(count > 1000, "{count}");
    // Drain the records to a segment while their transactions are open.
    let other = Producer { id: -1, epoch: -1, sequence: -1, transactional: false, open: BTreeMap::new() };
    assert_eq!(broker.produce(&other, &format!("k-{}", "x".repeat(600_000)), None).0, ErrorCode::None);
    world.run_for(Duration::from_secs(5));
    // End all transactions at once. This writes too little to trigger a checkpoint by size.
    let marker = |producer_id| MarkerPart {
        id: broker.id(0),
        marker: EndTransactionMarker { committed: true, producer_id, producer_epoch: 1, coordinator_epoch: 0 },
        bumped: true,
    };
    let Reply::WriteMarkers(ended) = broker.request(Request::WriteMarkers((0..count).map(marker).collect())) else {
        panic!("unexpected reply type")
    };
    assert!(ended.iter().all(|error| *error == ErrorCode::None));
    world.run_for(Duration::from_secs(30));
    assert_eq!(open(200_000), ErrorCode::None, "the {count} ended transactions must release their memory");
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::{Bug, plant};
    for bug in [
        Bug::MarkerOfPreviousEpochAccepted,
        Bug::StableOffsetAheadOfOpenTransaction,
        Bug::ForgetProducerState,
        Bug::MarkerBeforeItsData,
    ] {
        let found = (0..4).filter(|seed| {
            plant(Some(bug));
            let result = std::panic::catch_unwind(|| run_seed(*seed));
            plant(None);
            result.is_err()
        });
        let found = found.count();
        println!("{bug:?} found by {found} of 4 seeds");
        assert!(found > 0, "{bug:?} goes unnoticed");
    }
}
