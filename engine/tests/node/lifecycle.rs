//! Checks many partitions against a reference model under appends, reads, retention, compaction, DeleteRecords,
//! truncation, log directory moves and crashes.
//!
//! The model records each batch's send time and size, so it knows which batches retention must keep. The invariants
//! are:
//!
//! - A log holds the batches that were sent, in order.
//! - An observed log start offset never decreases.
//! - Once the node is idle, expired batches and their files are deleted.
//! - Producers continue their sequences and retries are deduplicated. Truncation rolls producer state back to the new
//!   log end.
//! - A record missing from a compacted log was superseded by one still in the model, or is an expired tombstone.
//!   Deleted keys never reappear.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::node::{BypassPolicy, Core, NodeConfig};
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_metadata::Settings;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use engine_runtime::io::{Class, Io};
use engine_storage::shard::message::{PartitionId, Produce, ProducePart, Read, ReadFrom, ReadPart};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, BatchView, Records, batches};

use crate::node::broker::{delete_records, move_log, send_batches, truncate};
use crate::node::test_node::TestNode;
use crate::rng::Rng;

const PARTITIONS: i32 = 50;
/// Number of clients. Each partition is used by exactly one client.
const CLIENTS: i32 = 10;
/// Default number of seeds. Each seed crashes the node eight times.
const SEEDS: u64 = 20;
/// The number of seeds from which a run must have a million operations. The nightly run has that many.
const NIGHTLY_SEEDS: u64 = 130;

/// The topic's `delete.retention.ms`: how long tombstones must stay visible.
const DELETE_RETENTION_MS: i64 = 300;

/// A record's key, and its value's checksum unless it is a tombstone.
type Keyed = (u16, Option<u32>);

/// The records of a batch that have keys, by offset.
fn keyed<'a>(batch: &BatchView<'a>) -> impl Iterator<Item = (i64, Keyed)> + use<'a> {
    let base_offset = batch.base_offset();
    Records::new(batch.records_section(), batch.record_count()).map_while(move |record| {
        let record = record.expect("whole records");
        let key = u16::from_be_bytes(record.key?.try_into().expect("a key that was sent"));
        Some((base_offset + i64::from(record.offset_delta), (key, record.value.map(crc32c::crc32c))))
    })
}

/// A batch that was sent.
#[derive(Debug, Clone, PartialEq)]
struct SentBatch {
    end_offset: i64,
    crc: u32,
    bytes: u64,
    sent_ms: i64,
    producer_id: i64,
    records: i32,
    keyed: Vec<Keyed>,
}

/// A request that got no response and may or may not have taken effect.
#[derive(Debug, Clone, PartialEq)]
enum InDoubt {
    Append(SentBatch, Bytes),
    Truncate(i64),
}

/// A producer's batch, kept for retries and sequence tracking.
#[derive(Debug, Clone)]
struct Produced {
    base_offset: i64,
    end_offset: i64,
    next_sequence: i32,
    bytes: Bytes,
}

/// The expected contents of a partition.
#[derive(Default)]
struct Partition {
    /// Batches by base offset.
    batches: BTreeMap<i64, SentBatch>,
    in_doubt: Option<InDoubt>,
    /// Each producer's batches, oldest first.
    producers: BTreeMap<i64, Vec<Produced>>,
    end_offset: i64,
    /// Offset below which records may have been deleted, by DeleteRecords or by retention before a truncation.
    deletable_below: i64,
    /// The highest log start offset observed.
    start: i64,
}

/// The topic's cleanup settings. A negative `ms` or `bytes` means no limit.
#[derive(Clone, Copy)]
struct CleanupRules {
    ms: i64,
    bytes: i64,
    compacts: bool,
}

impl Partition {
    /// Returns the highest log start offset allowed at `now_ms`.
    fn latest_start(&self, rules: CleanupRules, now_ms: i64) -> i64 {
        let (mut bytes, mut start) = (0, self.end_offset);
        for (base_offset, batch) in self.batches.iter().rev() {
            bytes += batch.bytes;
            let is_old = rules.ms >= 0 && now_ms - batch.sent_ms > rules.ms;
            let exceeds_size = u64::try_from(rules.bytes).is_ok_and(|max| bytes > max);
            if is_old || exceeds_size {
                break;
            }
            start = *base_offset;
        }
        start.max(self.deletable_below)
    }

    /// Validates and records an observed log start offset.
    fn observe_start(&mut self, start: i64, rules: CleanupRules, now_ms: i64) {
        assert!(start >= self.start, "the log start offset moved back from {} to {start}", self.start);
        let latest = self.latest_start(rules, now_ms);
        assert!(start <= latest, "the log starts at {start}, but records from {latest} onwards must be retained");
        self.start = start;
        self.batches =
            self.batches.split_off(&self.batches.range(..=start).next_back().map_or(start, |(base, _)| *base));
    }

    /// Uses the observed log end offset to decide whether the in-doubt request took effect.
    fn resolve_in_doubt(&mut self, end_offset: i64, rules: CleanupRules, now_ms: i64) {
        match self.in_doubt.take() {
            Some(InDoubt::Append(sent, bytes)) if end_offset > self.end_offset => self.append(sent, bytes),
            Some(InDoubt::Truncate(at)) if end_offset < self.end_offset => self.truncate(at, rules, now_ms),
            _ => {}
        }
        assert_eq!(self.end_offset, end_offset, "the log end offset must match the model");
    }

    fn append(&mut self, sent: SentBatch, bytes: Bytes) {
        let base_offset = self.end_offset;
        self.end_offset += sent.end_offset;
        let end_offset = self.end_offset;
        let next_sequence = self.next_sequence(sent.producer_id) + sent.records;
        let produced = Produced { base_offset, end_offset, next_sequence, bytes };
        self.producers.entry(sent.producer_id).or_default().push(produced);
        self.batches.insert(base_offset, SentBatch { end_offset, ..sent });
    }

    fn next_sequence(&self, producer_id: i64) -> i32 {
        let last = self.producers.get(&producer_id).and_then(|batches| batches.last());
        last.map_or(0, |last| last.next_sequence)
    }

    /// The records with keys from an offset on, and when each was sent.
    fn keyed_from(&self, from: i64) -> impl Iterator<Item = (i64, Keyed, i64)> {
        let batches = self.batches.iter().filter(move |(_, sent)| sent.end_offset > from);
        let all = batches.flat_map(|(base, sent)| (*base..).zip(&sent.keyed).map(|(at, one)| (at, *one, sent.sent_ms)));
        all.filter(move |(offset, ..)| *offset >= from)
    }

    /// Validates a read of a compacted log at `from`. Returns the records and the next offset to read.
    fn check_compacted(&self, from: i64, bytes: &[u8], now_ms: i64) -> (BTreeMap<i64, Keyed>, i64) {
        let (mut found, mut next) = (BTreeMap::new(), self.end_offset);
        for batch in batches(bytes).map(|batch| batch.expect("whole batches")) {
            next = self.batches.get(&batch.base_offset()).expect("a batch that was sent").end_offset;
            assert!(batch.crc_ok() && batch.last_offset() + 1 == next && next > from);
            found.extend(keyed(&batch).filter(|(offset, _)| *offset >= from));
        }
        let latest: BTreeMap<u16, i64> = self.keyed_from(from).map(|(offset, (key, _), _)| (key, offset)).collect();
        for (offset, (key, value), sent_ms) in self.keyed_from(from).take_while(|(offset, ..)| *offset < next) {
            let is_removable = latest[&key] > offset || (value.is_none() && now_ms - sent_ms >= DELETE_RETENTION_MS);
            let there = found.get(&offset);
            assert!(there.map_or(is_removable, |there| *there == (key, value)), "{offset} has {there:?} for key {key}");
        }
        (found, next)
    }

    /// Truncates the model to `at`, which must be a batch boundary.
    fn truncate(&mut self, at: i64, rules: CleanupRules, now_ms: i64) {
        // Records that retention could delete before the truncation may stay deleted.
        self.deletable_below = self.latest_start(rules, now_ms).min(at);
        drop(self.batches.split_off(&at));
        self.producers.values_mut().for_each(|batches| batches.retain(|batch| batch.end_offset <= at));
        self.end_offset = at;
    }
}

/// Test state that persists across node restarts.
struct Workload {
    has_faults: bool,
    rules: CleanupRules,
    partitions: RefCell<BTreeMap<i32, Partition>>,
    operations: Cell<u64>,
}

/// A client that works on its own partitions until the node's next crash.
struct Client {
    io: Io,
    core: Core,
    workload: Rc<Workload>,
    rng: Rng,
    data_dirs: u64,
}

impl Client {
    fn id(&self, partition: i32) -> Option<PartitionId> {
        Some(PartitionId { topic_id: self.core.image().topic("t")?.id, partition })
    }

    /// Runs random operations until the node stops or an operation fails.
    async fn run(mut self, number: i32) {
        let own: Vec<i32> = (0..PARTITIONS).filter(|partition| partition % CLIENTS == number).collect();
        for partition in &own {
            if self.find_end(*partition).await.is_none() {
                return;
            }
        }
        loop {
            let partition = own[self.rng.below(own.len() as u64) as usize];
            let done = match self.rng.below(24) {
                0..10 => self.append(partition).await,
                10..18 => self.read(partition).await,
                18 => self.delete_records(partition).await,
                19 | 20 => self.truncate(partition).await,
                // Producer state may be lost if disk faults prevent it from being written.
                21 if !self.workload.has_faults => self.send_again(partition).await,
                22 => self.move_log(partition).await,
                _ => {
                    let pause = self.rng.below(200);
                    self.io.sleep(Duration::from_millis(pause)).await;
                    Some(())
                }
            };
            if done.is_none() {
                return;
            }
            self.workload.operations.set(self.workload.operations.get() + 1);
        }
    }

    async fn find_end(&mut self, partition: i32) -> Option<()> {
        let part = self.read_at(partition, i64::MAX).await?;
        assert_eq!(part.error, ErrorCode::OffsetOutOfRange);
        let start = self.workload.partitions.borrow().get(&partition).map_or(0, |known| known.start);
        let mut offset = start;
        // The log start offset may have advanced. Only a successful read reports it.
        let part = loop {
            let part = self.read_at(partition, offset).await?;
            match part.error {
                ErrorCode::OffsetOutOfRange => offset = self.next_offset(partition, offset)?,
                ErrorCode::None => break part,
                error => panic!("{partition} at {offset}: {error:?}"),
            }
        };
        let mut partitions = self.workload.partitions.borrow_mut();
        let known = partitions.get_mut(&partition)?;
        let (rules, now_ms) = (self.workload.rules, self.io.wall_clock_ms());
        known.resolve_in_doubt(part.high_watermark, rules, now_ms);
        known.observe_start(part.log_start_offset, rules, now_ms);
        Some(())
    }

    /// Returns the next candidate for the log start offset: the end of the batch that contains `offset`.
    fn next_offset(&self, partition: i32, offset: i64) -> Option<i64> {
        let partitions = self.workload.partitions.borrow();
        let known = partitions.get(&partition)?;
        let next = known.batches.range(offset + 1..).next().map(|(base, _)| *base);
        let next = next.unwrap_or(if offset < known.end_offset { known.end_offset } else { offset + 1 });
        assert!(next <= known.end_offset + 1_000, "no readable offset was found");
        Some(next)
    }

    async fn append(&mut self, partition: i32) -> Option<()> {
        let id = self.id(partition)?;
        let records = if self.rng.below(10) == 0 { 1 + self.rng.below(500) } else { 1 + self.rng.below(5) };
        // Client clocks may be wrong.
        let clock = match self.rng.below(20) {
            0 => self.io.wall_clock_ms() + 3_000_000,
            1 => 7,
            _ => self.io.wall_clock_ms(),
        };
        let producer_id = self.rng.below(3) as i64;
        let sequence = self.workload.partitions.borrow().get(&partition)?.next_sequence(producer_id);
        let mut batch = BatchBuilder::new().producer(producer_id, 0, sequence);
        for _ in 0..records {
            let value = vec![self.rng.below(256) as u8; self.rng.below(60) as usize];
            if self.workload.rules.compacts {
                // Large batches together have more keys than one compaction pass can track.
                let key = (self.rng.below(8 * records) as u16).to_be_bytes();
                batch.append(clock, Some(&key), (self.rng.below(6) > 0).then_some(&value[..]), &[]);
            } else {
                batch.append(clock, None, Some(&value), &[]);
            }
        }
        let bytes = Bytes::from(batch.finish());
        let view = batches(&bytes).next()?.ok()?;
        let (crc, end_offset) = (view.crc(), i64::from(view.last_offset_delta()) + 1);
        let (size, sent_ms) = (bytes.len() as u64, self.io.wall_clock_ms());
        let keyed = keyed(&view).map(|(_, keyed)| keyed).collect();
        let sent = SentBatch { end_offset, crc, bytes: size, sent_ms, producer_id, records: records as i32, keyed };
        self.workload.partitions.borrow_mut().get_mut(&partition)?.in_doubt =
            Some(InDoubt::Append(sent, bytes.clone()));
        let base_offset = self.produce(id, bytes).await?;
        let mut partitions = self.workload.partitions.borrow_mut();
        let known = partitions.get_mut(&partition)?;
        assert_eq!(base_offset, known.end_offset, "partition {partition}: offsets must be contiguous");
        let Some(InDoubt::Append(sent, bytes)) = known.in_doubt.take() else {
            panic!("the append was recorded as in doubt")
        };
        known.append(sent, bytes);
        Some(())
    }

    /// Produces a batch. Returns its base offset, or `None` if the outcome is unknown.
    async fn produce(&self, id: PartitionId, records: Bytes) -> Option<i64> {
        let deadline = self.io.now() + Duration::from_secs(30);
        let parts = vec![ProducePart { id, records, guard: None }];
        let request = Produce {
            acks: -1,
            version: 12,
            origin: (0, 0),
            sent_at: Default::default(),
            deadline,
            parts: parts.into(),
        };
        let results = send_batches(&self.core, request, &Notify::default()).results().await;
        assert_ne!(
            results[0].error,
            ErrorCode::OutOfOrderSequenceNumber,
            "{id:?}: the next sequence number must be accepted"
        );
        (results[0].error == ErrorCode::None).then_some(results[0].base_offset)
    }

    /// Sends a producer's last batch once more.
    async fn send_again(&mut self, partition: i32) -> Option<()> {
        let id = self.id(partition)?;
        let producer_id = self.rng.below(3) as i64;
        let last = {
            let partitions = self.workload.partitions.borrow();
            partitions.get(&partition)?.producers.get(&producer_id).and_then(|batches| batches.last().cloned())
        };
        let Some(last) = last else { return Some(()) };
        let base_offset = self.produce(id, last.bytes).await?;
        assert_eq!(
            base_offset, last.base_offset,
            "partition {partition}: the retry of producer {producer_id} must be deduplicated"
        );
        Some(())
    }

    /// Truncates the log at a random offset, as if it had diverged from a new leader.
    async fn truncate(&mut self, partition: i32) -> Option<()> {
        let id = self.id(partition)?;
        let (wanted, at) = {
            let mut partitions = self.workload.partitions.borrow_mut();
            let known = partitions.get_mut(&partition)?;
            // Most truncations remove only a few batches.
            let max = if self.rng.below(3) == 0 { known.batches.len() as u64 } else { 4 };
            let back = self.rng.below(max + 1) as usize;
            let Some((base, batch)) = known.batches.iter().rev().nth(back) else { return Some(()) };
            let (base, end_offset) = (*base, batch.end_offset);
            let wanted = if self.rng.below(2) == 0 { base } else { end_offset - 1 };
            known.in_doubt = Some(InDoubt::Truncate(base));
            (wanted, base)
        };
        let end = truncate(&self.core, id, wanted).await?;
        let mut partitions = self.workload.partitions.borrow_mut();
        let known = partitions.get_mut(&partition)?;
        match end {
            Ok(end) => {
                assert_eq!(end, at, "partition {partition}: truncation at {wanted}");
                known.truncate(at, self.workload.rules, self.io.wall_clock_ms());
            }
            // The offset is below the log start offset or in a compacted range.
            Err(ErrorCode::OffsetOutOfRange) => {}
            Err(_) => return None,
        }
        known.in_doubt = None;
        Some(())
    }

    /// Moves the log to a random data directory, possibly its current one.
    async fn move_log(&mut self, partition: i32) -> Option<()> {
        let id = self.id(partition)?;
        let to = self.rng.below(self.data_dirs) as usize;
        let moved = move_log(&self.core, id, to).await?;
        assert!(self.workload.has_faults || moved == ErrorCode::None, "{partition}: {moved:?}");
        Some(())
    }

    async fn read_at(&self, partition: i32, offset: i64) -> Option<ReadPart> {
        let id = self.id(partition)?;
        let from = ReadFrom::new(id, offset, 1 << 20);
        let read = Read { read_committed: false, max_bytes: 4_000, min_one_batch: true, parts: vec![from] };
        Some(self.core.read(self.core.shard_of(id), read).await?.remove(0))
    }

    /// Reads at a random offset and validates the result.
    async fn read(&mut self, partition: i32) -> Option<()> {
        let (start, end) = {
            let partitions = self.workload.partitions.borrow();
            let known = partitions.get(&partition)?;
            (known.start, known.end_offset)
        };
        let offset = start + self.rng.below((end - start) as u64 + 1) as i64;
        let part = self.read_at(partition, offset).await?;
        let (now_ms, rules) = (self.io.wall_clock_ms(), self.workload.rules);
        let mut partitions = self.workload.partitions.borrow_mut();
        let known = partitions.get_mut(&partition)?;
        match part.error {
            ErrorCode::None => known.observe_start(part.log_start_offset, rules, now_ms),
            // The error only shows that the log starts after this offset.
            ErrorCode::OffsetOutOfRange => {
                known.observe_start(offset + 1, rules, now_ms);
                return Some(());
            }
            // An injected disk fault.
            error => {
                println!("{partition} at {offset}: {error:?}");
                return None;
            }
        }
        let records = part.records.concat();
        if rules.compacts {
            known.check_compacted(offset, &records, now_ms);
            return Some(());
        }
        assert_eq!(
            records.is_empty(),
            offset == end,
            "partition {partition}: a read at {offset} must be empty only at the log end {end}"
        );
        let mut next = offset;
        for batch in batches(&records) {
            let batch = batch.expect("whole batches");
            let sent = known.batches.get(&batch.base_offset()).expect("a batch that was sent");
            assert!(batch.crc_ok() && batch.crc() == sent.crc && batch.last_offset() + 1 == sent.end_offset);
            assert!(
                (batch.base_offset()..sent.end_offset).contains(&next),
                "partition {partition}: gap at offset {next}"
            );
            next = sent.end_offset;
        }
        Some(())
    }

    /// Reads an idle compacted log and checks each key's final value. Returns the number of records that compaction
    /// removed.
    async fn read_table(&self, partition: i32) -> usize {
        let known = self.workload.partitions.borrow_mut().remove(&partition).expect("every partition has a model");
        let (mut found, mut offset) = (Vec::new(), known.start);
        while offset < known.end_offset {
            let part = self.read_at(partition, offset).await.expect("a running node replies");
            assert_eq!(part.error, ErrorCode::None);
            let (records, next) = known.check_compacted(offset, &part.records.concat(), self.io.wall_clock_ms());
            found.extend(records.into_values());
            offset = next;
        }
        let sent: Vec<Keyed> = known.keyed_from(known.start).map(|(_, keyed, _)| keyed).collect();
        let table = |records: &[Keyed]| {
            let mut table: BTreeMap<_, _> = records.iter().copied().collect();
            table.retain(|_, value| value.is_some());
            table
        };
        assert!(table(&found) == table(&sent), "{partition}: a deleted key has come back");
        sent.len() - found.len()
    }

    async fn delete_records(&mut self, partition: i32) -> Option<()> {
        let id = self.id(partition)?;
        let offset = {
            let mut partitions = self.workload.partitions.borrow_mut();
            let known = partitions.get_mut(&partition)?;
            let offset = known.start + self.rng.below((known.end_offset - known.start) as u64 + 1) as i64;
            known.deletable_below = known.deletable_below.max(offset);
            offset
        };
        let deleted = delete_records(&self.core, id, offset).await?;
        if deleted.error != ErrorCode::None {
            return None;
        }
        assert!(deleted.low_watermark >= offset);
        let now_ms = self.io.wall_clock_ms();
        let mut partitions = self.workload.partitions.borrow_mut();
        partitions.get_mut(&partition)?.observe_start(deleted.low_watermark, self.workload.rules, now_ms);
        Some(())
    }
}

/// Returns one to three data directories, rotated at each restart. The first run may use fewer.
fn data_dirs(seed: u64, run: u64) -> Vec<PathBuf> {
    let mut dirs: Vec<PathBuf> = ["/data", "/data2", "/data3"].map(PathBuf::from).to_vec();
    dirs.truncate(if run == 0 && seed.is_multiple_of(5) { 1 } else { 1 + (seed / 2 % 3) as usize });
    let count = dirs.len();
    dirs.rotate_left(run as usize % count);
    dirs
}

fn config(seed: u64, run: u64) -> NodeConfig {
    let settings = [
        ("log.retention.check.interval.ms", "100"),
        ("log.cleaner.backoff.ms", "100"),
        ("log.cleaner.dedupe.buffer.size", "24576"),
    ];
    let settings = BTreeMap::from(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    NodeConfig {
        data_dirs: data_dirs(seed, run),
        settings: Settings::new(1, settings).expect("valid settings"),
        journal_bypass: [BypassPolicy::Off, BypassPolicy::MinBatch(400), BypassPolicy::MinBatch(1)]
            [(seed % 3) as usize],
        journal_bytes: [8 * (64 << 10), 1 << 20, 64 << 20][((seed + run) % 3) as usize],
        initial_journal_bytes: (seed % 2 == 1).then_some(0),
        ..TestNode::config([1, 3, 2][((seed + run) % 3) as usize])
    }
}

/// Runs one seed with `runs` crashes. Returns the number of completed client operations.
fn run_seed(seed: u64, runs: u64) -> u64 {
    let compacts = seed % 7 < 2;
    let (ms, bytes) =
        [(2_000, -1), (-1, 6_000), (3_000, 20_000), (-1, -1)][if compacts { 3 } else { seed % 4 } as usize];
    let rules = CleanupRules { ms, bytes, compacts };
    let mut faults = if seed.is_multiple_of(2) { Faults::none() } else { Faults::swarm(seed, false) };
    // The model uses the node's wall clock, so it must not jump.
    faults.clock_jump = 0.0;
    let world = World::new(seed, faults);
    let node = world.add_node();
    let has_faults = !seed.is_multiple_of(2);
    let workload = Rc::new(Workload { has_faults, rules, partitions: RefCell::default(), operations: Cell::new(0) });
    for partition in 0..PARTITIONS {
        workload.partitions.borrow_mut().insert(partition, Partition::default());
    }
    let start = |run: u64, with_clients: bool| {
        let workload = workload.clone();
        TestNode::start(&world, node, config(seed, run), move |core| {
            let workload = workload.clone();
            async move {
                create_topic(&core, workload.rules).await;
                for number in (0..CLIENTS).filter(|_| with_clients) {
                    let (io, core, workload) = (core.io().clone(), core.clone(), workload.clone());
                    let rng = Rng::new(seed.wrapping_mul(1_000_000).wrapping_add(run * 1_000 + number as u64));
                    let data_dirs = data_dirs(seed, run).len() as u64;
                    let client = Client { io: io.clone(), core, workload, rng, data_dirs };
                    io.spawn(Class::Foreground, client.run(number));
                }
            }
        })
    };
    for run in 0..runs {
        let running = start(run, true);
        world.run_for(Duration::from_millis(200 + (seed * 31 + run * 977) % 2_500));
        drop(running);
        world.crash(node, if (seed + run).is_multiple_of(2) { CrashKind::PowerLoss } else { CrashKind::Kill });
        world.run_for(Duration::from_millis(run * 331 % 1_000));
    }
    world.set_faults(Faults::none());
    world.run_for(Duration::from_secs(40));
    let last = start(runs, false);
    let core = last.ready(&world);
    // Wait until all records have expired, allowing for timestamp rounding.
    world.run_for(Duration::from_secs(6));
    let client = Client { io: core.io().clone(), core, workload: workload.clone(), rng: Rng::new(seed), data_dirs: 1 };
    world.block_on(node, |_| async move {
        let (mut client, mut missing) = (client, 0);
        for partition in 0..PARTITIONS {
            client.find_end(partition).await.expect("a running node replies");
            for _ in 0..4 {
                client.read(partition).await.expect("a disk that works");
            }
            missing += if rules.compacts { client.read_table(partition).await } else { 0 };
        }
        assert!(missing > 0 || !rules.compacts || has_faults, "seed {seed}: compaction removed nothing");
    });
    let mut dirs = BTreeMap::new();
    for (path, _) in world.files(node) {
        let dir = path.parent().expect("a file is in a directory");
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        assert!(!name.starts_with("@moving-"), "seed {seed}: an unfinished move left {}", path.display());
        if name.starts_with("t-") {
            let first_dir = dirs.entry(name).or_insert_with(|| dir.to_owned());
            assert_eq!(first_dir, dir, "seed {seed}: a log has one directory");
        }
    }
    for (partition, known) in &*workload.partitions.borrow() {
        let left: u64 = known.batches.values().map(|batch| batch.bytes).sum();
        if rules.ms >= 0 {
            assert_eq!(
                known.start, known.end_offset,
                "seed {seed}, partition {partition}: all records must have expired"
            );
        }
        // Segments are rolled by time, and a batch has at most 40 kB.
        assert!(
            rules.bytes < 0 || left <= rules.bytes as u64 + 400_000,
            "seed {seed}, {partition}: {left} bytes are left"
        );
    }
    if rules.ms >= 0 {
        let is_segment = |path: &std::path::Path| path.extension().is_some_and(|extension| extension == "log");
        let left = world.files(node).into_iter().filter(|(path, _)| is_segment(path)).count();
        assert_eq!(left, 0, "seed {seed}: expired segment files must be deleted");
    }
    workload.operations.get()
}

async fn create_topic(core: &Core, rules: CleanupRules) {
    let config = |name: &str, value: String| (name.to_owned(), Some(value));
    let configs = vec![
        config("retention.ms", rules.ms.max(-1).to_string()),
        config("retention.bytes", rules.bytes.to_string()),
        config("cleanup.policy", if rules.compacts { "compact,delete" } else { "delete" }.to_owned()),
        config("delete.retention.ms", DELETE_RETENTION_MS.to_string()),
        config("min.cleanable.dirty.ratio", "0.1".to_owned()),
        config("segment.ms", "100".to_owned()),
        config("segment.jitter.ms", "50".to_owned()),
        config("message.timestamp.after.max.ms", i64::MAX.to_string()),
    ];
    let topic =
        NewTopic { name: "t".into(), partitions: PARTITIONS, replication_factor: 1, configs, ..NewTopic::default() };
    core.controller(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }).await;
}

/// Returns the seeds in `0..seeds` that detect `bug`.
#[cfg(feature = "planted")]
fn found(bug: engine_runtime::planted::Bug, seeds: u64) -> Vec<u64> {
    engine_runtime::planted::plant(Some(bug));
    let sees = |seed: &u64| std::panic::catch_unwind(|| run_seed(*seed, 8)).is_err();
    let found = (0..seeds).filter(sees).take(engine_runtime::planted::max_detections()).collect();
    engine_runtime::planted::plant(None);
    found
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::Bug;
    let seeds = 200;
    let only = std::env::var("BUG").ok();
    let bugs = [
        Bug::StartAheadOfJournal,
        Bug::IndexOffByOneBatch,
        Bug::TruncationForgottenByReplay,
        Bug::TruncationDropsWholeRange,
        Bug::TruncationKeepsProducers,
        Bug::NoTruncationInCheckpoint,
        Bug::OlderTruncationDropped,
        Bug::CheckpointTruncationEnough,
        Bug::AppendKeepsTruncationCount,
        Bug::NoTruncationAtRecovery,
        Bug::CheckpointBeforeTruncation,
        Bug::RecycledByEnd,
        Bug::TakenOverWithoutCopy,
        Bug::MoveForgetsTheLatest,
        Bug::MovedBeforeFlush,
    ];
    for bug in bugs.into_iter().filter(|bug| only.as_ref().is_none_or(|only| *only == format!("{bug:?}"))) {
        let found = found(bug, seeds);
        println!("{bug:?}: {} of {seeds}, {found:?}", found.len());
        assert!(!found.is_empty());
    }
}

#[test]
#[ignore = "long"]
fn logs_match_reference_model() {
    let selected = testkit::selected_seeds(SEEDS);
    let seeds = selected.end - selected.start;
    let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let run_one =
        |seed| std::panic::catch_unwind(|| run_seed(seed, 8)).unwrap_or_else(|_| panic!("seed {seed} failed"));
    let run_worker = |worker: usize| selected.clone().skip(worker).step_by(workers).map(run_one).sum();
    let operations: u64 = std::thread::scope(|scope| {
        let running: Vec<_> = (0..workers).map(|worker| scope.spawn(move || -> u64 { run_worker(worker) })).collect();
        running.into_iter().map(|worker| worker.join().expect("all of the worker's seeds pass")).sum()
    });
    println!("{operations} operations over {seeds} seeds");
    assert!(operations > if seeds < NIGHTLY_SEEDS { 1_000 * seeds } else { 1_000_000 });
}
