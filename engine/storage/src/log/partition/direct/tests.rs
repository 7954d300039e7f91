//! Tests of journal bypass on a simulated disk that can lose power at any moment.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::Class;
use engine_runtime::io::buffer::arena::Arena;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::limits::MIN_MEMORY_PER_CORE;
use engine_runtime::memory::MemoryBudget;
use wire::protocol::Uuid;
use wire::record::BatchBuilder;
use wire::record::batch::{BatchView, batches};

use super::queue::BypassQueue;
use super::*;
use crate::log::journal::{DiskFailure, JournalConfig, JournalStart};
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::recovery::{self, ReplayStep};
use crate::log::segment::chunk::{Chunk, batches_in};
use crate::log::{Log, PartitionId};

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
const DIR: &str = "/t-0";
/// Number of batches that bypass the journal, after a first batch that goes through it.
const BATCHES: i64 = 60;

fn batch(number: i64) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.append(1_000, None, Some(&vec![number as u8; 300 + 997 * number as usize % 9_000]), &[]);
    builder.finish()
}

/// State shared between a test and the simulated node.
#[derive(Clone, Default)]
struct Progress {
    durable: Rc<Cell<i64>>,
    drained: Rc<Cell<i64>>,
    write_failed: Rc<Cell<bool>>,
    /// The bypass writer is told to stop while the durable end offset is between this value and five above it.
    stops_at: Rc<Cell<i64>>,
}

/// Appends the first batch through the journal and all others with journal bypass.
async fn append_all(io: Io, seen: Progress) -> io::Result<()> {
    let failure = DiskFailure::default();
    let root = Path::new("/@journal/0");
    io.create_dir(Path::new("/@journal")).await?;
    io.create_dir(root).await?;
    for dir in ["/@quarantine", "/@journal"] {
        io.create_dir(Path::new(dir)).await.or_else(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Ok(()),
            _ => Err(error),
        })?;
        io.sync_dir(Path::new(dir)).await?;
    }
    io.sync_dir(Path::new("/")).await?;
    let start = JournalStart { journal: [1; 16], file_sequence: 1, last_sequence: 0, last_crc: 0 };
    let config = JournalConfig::fixed(root.to_owned(), 1 << 20);
    let journal = Journal::new(io.clone(), config, start, Vec::new(), 0, failure);
    journal.start().await?;
    let mut log = Log::restore(LogCheckpoint::new(ID), "t", DIR.into(), Default::default());
    log.set_owner_epoch(1);
    let log: SharedLog = Rc::new(RefCell::new(log));
    let (settled, group_journal, group_seen) = (log.clone(), journal.clone(), seen.clone());
    io.spawn(Class::Foreground, async move {
        loop {
            let durable = group_journal.next_durable().await;
            for (entry, bytes) in durable.group.payloads() {
                settled.borrow_mut().on_durable(entry, bytes, durable.file_sequence);
            }
            group_seen.durable.set(settled.borrow().durable_end_offset());
            group_journal.notify_applied();
        }
    });
    append(&log, &journal, 0);
    assert!(!log.borrow_mut().start_bypass(), "a log without durable entries cannot bypass the journal");
    journal.wait_until_flushed().await;
    for number in 1..=BATCHES {
        if log.borrow_mut().start_bypass() {
            let (io, log, journal, seen) = (io.clone(), log.clone(), journal.clone(), seen.clone());
            let writer_io = io.clone();
            io.spawn(Class::Foreground, async move {
                let should_continue =
                    || seen.durable.get() < seen.stops_at.get() || seen.durable.get() > seen.stops_at.get() + 5;
                let slots = OpenFileSlots::new(1, &MemoryBudget::new(MIN_MEMORY_PER_CORE), Notify::default());
                let device = Device::default();
                let mut writer = DirectWriter::new(&writer_io, &log, &journal, &slots, &device, &should_continue);
                let result = write_queued(&mut writer).await;
                writer.close_queue().await;
                seen.write_failed.set(seen.write_failed.get() || result.is_err());
                seen.drained.set(log.borrow().drained_end_offset());
            });
        }
        append(&log, &journal, number);
        io.sleep(Duration::from_micros(100)).await;
    }
    std::future::pending().await
}

/// Runs `writer` until it finishes. The checkpoints are not stored, so recovery finds all entries in the journal.
async fn write_queued(writer: &mut DirectWriter<'_>) -> io::Result<()> {
    loop {
        match writer.write_some().await? {
            WriterState::Finished => return Ok(()),
            WriterState::NeedsCheckpoint => {
                writer.flush_earlier().await?;
                drain::state_if_flushed(writer.log, true).expect("the log has been flushed");
                writer.log.borrow_mut().on_checkpoint();
            }
            WriterState::Writing | WriterState::Rolled => {}
        }
    }
}

fn append(log: &SharedLog, journal: &Journal, number: i64) {
    let bytes = batch(number);
    let view = BatchView::parse(&bytes).expect("the test batch is valid");
    log.borrow_mut().append(journal, &view, 3);
}

/// Runs recovery. Returns the recovered batches by offset, and the number of extents read.
fn recovered(world: &World, node: NodeId) -> (BTreeMap<i64, Vec<u8>>, usize) {
    world.block_on(node, |io| async move {
        let found = recovery::recover(&io, Path::new("/@journal"), Path::new("/@quarantine")).await.expect("readable");
        let (mut values, mut extents) = (BTreeMap::new(), 0);
        for piece in found.logs.get(&ID).map_or(&[][..], |log| &log.steps) {
            let bytes = match piece {
                ReplayStep::Bytes(_, bytes) => bytes.clone(),
                ReplayStep::Extent(entry, extent) => {
                    extents += 1;
                    let bytes = extent.read(&io, Path::new(DIR), "t-0").await.expect("readable");
                    batches_in(
                        &bytes.expect("an extent in the journal refers to intact batches"),
                        entry.base_offset..entry.end_offset,
                    )
                }
                ReplayStep::Truncate(at) => panic!("unexpected truncation at offset {at}"),
                ReplayStep::Corrupt(end) => panic!("corrupt up to offset {end} on a disk without faults"),
            };
            for batch in batches(&bytes).map(|batch| batch.expect("the batch is valid")) {
                values.insert(batch.base_offset(), bytes_of(&batch));
            }
        }
        (values, extents)
    })
}

/// Returns the batch's bytes as the producer sent them, without the assigned offset and leader epoch.
fn bytes_of(batch: &BatchView<'_>) -> Vec<u8> {
    let mut bytes = batch.bytes().to_vec();
    wire::record::batch::set_base_offset(&mut bytes, 0);
    wire::record::batch::set_leader_epoch(&mut bytes, -1);
    bytes
}

fn started(seed: u64) -> (World, NodeId, Progress) {
    let world = World::new(seed, Faults::none());
    let (node, seen) = (world.add_node(), Progress::default());
    seen.stops_at.set(i64::MAX / 2);
    world.start(node, 1, |io| {
        let seen = seen.clone();
        async move { append_all(io, seen).await.expect("a disk without faults") }
    });
    (world, node, seen)
}

#[test]
fn durable_batches_survive_power_loss() {
    let mut all_extents = 0;
    for seed in 0..150 {
        let (world, node, seen) = started(seed);
        seen.stops_at.set(1 + seed as i64 % BATCHES);
        assert!(world.run_until(Duration::from_secs(5), || seen.durable.get() > 0), "the first batch is durable");
        world.run_for(Duration::from_micros(seed * 100));
        let durable = seen.durable.get();
        world.crash(node, CrashKind::PowerLoss);
        let (found, extents) = recovered(&world, node);
        all_extents += extents;
        assert!(found.len() as i64 >= durable, "seed {seed}: recovered {} of {durable} durable batches", found.len());
        for (index, (offset, bytes)) in found.iter().enumerate() {
            assert_eq!(*offset, index as i64, "seed {seed}: recovered offsets are contiguous");
            assert_eq!(*bytes, batch(*offset), "seed {seed}: each recovered batch equals the appended one");
        }
    }
    assert!(all_extents > 100, "too few batches bypassed the journal: {all_extents} extents");
}

#[test]
fn bypassing_batches_are_written_once() {
    let (world, node, seen) = started(1);
    assert!(
        world.run_until(Duration::from_secs(5), || seen.durable.get() == BATCHES + 1),
        "all batches become durable"
    );
    world.run_for(Duration::from_secs(1));
    assert_eq!(seen.drained.get(), BATCHES + 1, "batches that bypass the journal are drained once durable");
    let name = format!("{DIR}/{:020}.log", 0);
    let segment = world.file_content(node, Path::new(&name)).expect("the segment exists");
    let expected: usize = (0..=BATCHES).map(|number| batch(number).len()).sum();
    assert_eq!(batches(&segment[..expected]).filter(Result::is_ok).count() as i64, BATCHES + 1);
    let written: usize = world.files(node).iter().filter(|(path, _)| path.starts_with("/@journal")).count();
    assert!(written <= 2, "bypassing batches must not use journal space: {written} files");
}

#[test]
fn corrupt_extents_are_not_returned() {
    let mut total_corrupt = 0;
    for seed in 0..10 {
        let (world, node, seen) = started(seed);
        assert!(
            world.run_until(Duration::from_secs(5), || seen.durable.get() == BATCHES + 1),
            "all batches become durable"
        );
        world.crash(node, CrashKind::Kill);
        let name = format!("{DIR}/{:020}.log", 0);
        world.flip_bit(node, Path::new(&name)).expect("the segment is not empty");
        let corrupt = world.block_on(node, count_corrupt_extents);
        assert!(corrupt <= 1, "one flipped bit corrupts at most one extent: {corrupt}");
        total_corrupt += corrupt;
    }
    // The flipped bit can also be in the first batch or after the last one, which no extent covers.
    assert!(total_corrupt >= 5, "too few corrupt extents detected: {total_corrupt}");
}

#[test]
fn unreadable_extent_counts_as_corrupt_without_failing_recovery() {
    let (world, node, seen) = started(1);
    assert!(
        world.run_until(Duration::from_secs(5), || seen.durable.get() == BATCHES + 1),
        "all batches become durable"
    );
    world.crash(node, CrashKind::Kill);
    let name = format!("{DIR}/{:020}.log", 0);
    assert!(world.make_unreadable(node, Path::new(&name), 184_320..184_832, true), "there is a segment");
    assert_eq!(world.block_on(node, count_corrupt_extents), 1);
}

async fn count_corrupt_extents(io: Io) -> usize {
    let found = recovery::recover(&io, Path::new("/@journal"), Path::new("/@quarantine")).await.expect("readable");
    let mut corrupt = 0;
    for piece in &found.logs[&ID].steps {
        if let ReplayStep::Extent(_, extent) = piece {
            corrupt += usize::from(extent.read(&io, Path::new(DIR), "t-0").await.expect("readable").is_none());
        }
    }
    corrupt
}

#[test]
fn full_disk_falls_back_to_journal() {
    let (world, node, seen) = started(3);
    assert!(world.run_until(Duration::from_secs(5), || seen.durable.get() >= 1), "the first batch is durable");
    let used = world.files(node).iter().map(|(_, len)| len.next_multiple_of(4096)).sum();
    world.set_disk_capacity(node, used);
    assert!(
        world.run_until(Duration::from_secs(5), || seen.durable.get() == BATCHES + 1),
        "all batches become durable"
    );
    assert!(seen.write_failed.get(), "the segment write failed");
    world.crash(node, CrashKind::PowerLoss);
    let (found, extents) = recovered(&world, node);
    assert_eq!((found.len() as i64, extents), (BATCHES + 1, 0), "the journal holds all batches");
}

#[test]
fn unwritable_segment_block_loses_no_batches() {
    let (world, node, seen) = started(4);
    assert!(
        world.run_until(Duration::from_secs(5), || seen.durable.get() >= 5),
        "some batches have bypassed the journal"
    );
    let name = format!("{DIR}/{:020}.log", 0);
    assert!(world.make_unreadable(node, Path::new(&name), 196_608..200_704, true), "there is a segment");
    assert!(
        world.run_until(Duration::from_secs(5), || seen.durable.get() == BATCHES + 1),
        "all batches become durable"
    );
    assert!(seen.write_failed.get(), "the segment write failed");
    world.crash(node, CrashKind::TotalPowerLoss);
    let (found, _) = recovered(&world, node);
    assert_eq!(found.into_keys().collect::<Vec<_>>(), (0..=BATCHES).collect::<Vec<_>>());
}

#[test]
fn chunk_split_at_segment_end_keeps_only_its_remainder() {
    let mut direct = BypassQueue::default();
    for number in 0..3 {
        direct.reserve(&Arena::new(u64::MAX), 0, batch(number).len(), 0);
        let copy = direct.push(number..number + 1, &batch(number), 0);
        wire::record::batch::set_base_offset(copy, number);
    }
    direct.select(&[], 1);
    assert_eq!(direct.writing().count(), 1, "small batches share an entry");
    // Only the first batch fitted into the segment; the others go to the journal.
    let first = Chunk { end_offset: 1, ..direct.writing().next().expect("batches are selected").clone() };
    direct.on_extent_appended(&first);
    let rest = direct.remove_first();
    assert_eq!((rest.base_offset, rest.end_offset), (1, 3));
    let offsets: Vec<_> = batches(&rest.bytes).map(|batch| batch.expect("the batch is valid").base_offset()).collect();
    assert_eq!(offsets, [1, 2]);
}
