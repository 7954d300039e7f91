//! Tests with more logs than open-file slots, on a simulated disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::io::{Class, OpenMode};
use engine_runtime::limits::{MIN_MEMORY_PER_CORE, segment_descriptors};
use engine_runtime::memory::MemoryBudget;
use engine_runtime::stats::DiskWork;
use wire::protocol::Uuid;
use wire::record::BatchBuilder;
use wire::record::batch::set_base_offset;

use super::*;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::partition::reader::{self, OpenSegments, ReadBounds, ReadOutcome};
use crate::log::recovery::log_checkpoint::LogCheckpoint;

const LOGS: i32 = 12;
const SLOTS: usize = 3;
const ROUNDS: i64 = 4;

fn id(partition: i32) -> PartitionId {
    PartitionId { topic_id: Uuid([7; 16]), partition }
}

fn dir(partition: i32) -> PathBuf {
    format!("/t-{partition}").into()
}

fn restored(record: LogCheckpoint) -> SharedLog {
    let dir = dir(record.id.partition);
    Rc::new(RefCell::new(Log::restore(record, "t", dir, Default::default())))
}

/// Adds a batch at `offset` as if it had become durable in the journal.
fn push(log: &SharedLog, offset: i64) {
    let mut batch = BatchBuilder::new();
    batch.append(1, None, Some(&[offset as u8; 9_000]), &[]);
    let mut bytes = batch.finish();
    set_base_offset(&mut bytes, offset);
    let id = log.borrow().id;
    let (kind, length) = (EntryKind::Append, bytes.len() as u32);
    let entry = Entry {
        kind,
        id,
        owner_epoch: 0,
        base_offset: offset,
        end_offset: offset + 1,
        received_s: 0,
        truncations: 0,
        length,
        crc: 0,
    };
    log.borrow_mut().append_durable(&entry, Bytes::from(bytes));
}

/// Drains all logs concurrently and returns the first error, if any.
async fn drain_all(io: Io, logs: Vec<SharedLog>, slots: OpenFileSlots) -> io::Result<()> {
    let ended = Rc::new(RefCell::new(Vec::new()));
    for log in &logs {
        let (io_task, log, slots, ended) = (io.clone(), log.clone(), slots.clone(), ended.clone());
        io.spawn(Class::Background, async move {
            let result = drain::drain(&io_task, &log, &slots, &drain::Pacing::urgent(&Default::default())).await;
            ended.borrow_mut().push(result);
        });
    }
    while ended.borrow().len() < logs.len() {
        io.sleep(Duration::from_millis(1)).await;
        assert!(slots.occupied() <= SLOTS, "open segments must not exceed the slot count");
    }
    ended.take().into_iter().collect()
}

async fn flush_all(io: Io, logs: Vec<SharedLog>) -> io::Result<Vec<LogCheckpoint>> {
    let mut records = Vec::new();
    for log in &logs {
        records.push(drain::flush(&io, log, true).await?.expect("no drain is in progress"));
    }
    Ok(records)
}

async fn read(io: Io, log: SharedLog, offset: i64) -> io::Result<ReadOutcome> {
    let opened = OpenSegments::new(&segment_descriptors(None, 1), &MemoryBudget::new(MIN_MEMORY_PER_CORE));
    reader::read(&io, &log, &opened, ReadBounds::new(offset..offset + 1, 1, DiskWork::Urgent)).await
}

fn is_readable(world: &World, node: NodeId, log: &SharedLog, offset: i64) -> bool {
    let log = log.clone();
    let found = world.block_on(node, |io| read(io, log, offset));
    matches!(found, Ok(ReadOutcome::Batches(chunks)) if chunks.len() == 1)
}

#[test]
fn checkpointed_data_is_durable_with_more_logs_than_slots() {
    for seed in 0..20 {
        let world = World::new(seed, Faults { slow_disk: 0.1, ..Faults::none() });
        let node = world.add_node();
        let slots = OpenFileSlots::new(SLOTS, &MemoryBudget::new(MIN_MEMORY_PER_CORE), Notify::default());
        let logs: Vec<_> = (0..LOGS).map(|partition| restored(LogCheckpoint::new(id(partition)))).collect();
        for round in 0..ROUNDS {
            logs.iter().for_each(|log| push(log, round));
            let drained = world.block_on(node, |io| drain_all(io, logs.clone(), slots.clone()));
            drained.expect("no faults");
        }
        // Two files per slot, plus one file or directory that a drain opens briefly.
        let peak = world.max_open_files(node);
        assert!(peak <= 3 * SLOTS, "seed {seed}: {peak} files were open");
        let records = world.block_on(node, |io| flush_all(io, logs.clone())).expect("no faults");
        world.crash(node, CrashKind::TotalPowerLoss);
        world.run_for(Duration::from_secs(1));
        for record in records {
            let log = restored(record);
            for offset in 0..ROUNDS {
                assert!(
                    is_readable(&world, node, &log, offset),
                    "seed {seed}: offset {} of {} is missing",
                    offset,
                    log.borrow().name
                );
            }
        }
    }
}

#[test]
fn losing_a_closed_segment_affects_only_its_log() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let slots = OpenFileSlots::new(1, &MemoryBudget::new(MIN_MEMORY_PER_CORE), Notify::default());
    let logs: Vec<_> = (0..2).map(|partition| restored(LogCheckpoint::new(id(partition)))).collect();
    logs.iter().for_each(|log| push(log, 0));
    for log in &logs {
        let (log, slots) = (log.clone(), slots.clone());
        world
            .block_on(node, |io| async move {
                drain::drain(&io, &log, &slots, &drain::Pacing::urgent(&Default::default())).await
            })
            .expect("no faults");
    }
    // The second log now holds the only slot.
    assert!(logs[0].borrow().segments.active.is_none() && logs[1].borrow().segments.active.is_some());
    let path = logs[0].borrow().segments()[0].log_path(&dir(0));
    world
        .block_on(node, |io| async move { io.open(&path, OpenMode::ReadWrite).await?.truncate(0).await })
        .expect("the file can be truncated");
    logs.iter().for_each(|log| push(log, 1));
    world.block_on(node, |io| drain_all(io, logs.clone(), slots.clone())).expect("both logs can be drained");
    logs.iter().for_each(|log| log.borrow_mut().evict_before(i64::MAX));
    assert!(!is_readable(&world, node, &logs[0], 0), "the record's file was truncated");
    assert!(is_readable(&world, node, &logs[0], 1), "the log continues in a new segment");
    assert!(is_readable(&world, node, &logs[1], 0) && is_readable(&world, node, &logs[1], 1));
    assert!(world.file_content(node, Path::new("/t-0/00000000000000000001.log")).is_some());
}
