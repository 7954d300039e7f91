//! Tests of drains and flushes with a full disk, exhausted file descriptors, and missing, truncated or unwritable
//! files.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::OpenMode;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::limits::{MIN_MEMORY_PER_CORE, segment_descriptors};
use engine_runtime::memory::MemoryBudget;
use engine_runtime::stats::DiskWork;
use wire::protocol::Uuid;
use wire::record::BatchBuilder;

use super::*;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::partition::directory::PARTITION_METADATA;
use crate::log::partition::reader::{self, OpenSegments, ReadBounds, ReadOutcome};
use crate::log::partition::undrained::UndrainedTotal;
use crate::log::recovery::log_checkpoint::LogCheckpoint;

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
const DIR: &str = "/t-0";

/// One log on its own simulated disk.
struct Fixture {
    world: World,
    node: NodeId,
    log: SharedLog,
    next_offset: i64,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        let log = Log::restore(LogCheckpoint::new(ID), "t", DIR.into(), Default::default());
        Fixture { world, node, log: Rc::new(RefCell::new(log)), next_offset: 0 }
    }

    /// Adds `batches` single-record batches as if they had become durable in the journal.
    fn push(&mut self, batches: usize) {
        for _ in 0..batches {
            let mut batch = BatchBuilder::new();
            batch.append(1, None, Some(&[self.next_offset as u8; 40_000]), &[]);
            let mut bytes = batch.finish();
            wire::record::batch::set_base_offset(&mut bytes, self.next_offset);
            let entry = Entry {
                kind: EntryKind::Append,
                id: ID,
                owner_epoch: 0,
                base_offset: self.next_offset,
                end_offset: self.next_offset + 1,
                received_s: 0,
                truncations: 0,
                length: bytes.len() as u32,
                crc: 0,
            };
            self.log.borrow_mut().append_durable(&entry, Bytes::from(bytes));
            self.next_offset += 1;
        }
    }

    fn drain(&self) -> io::Result<()> {
        let log = self.log.clone();
        self.world.block_on(self.node, |io| async move {
            let slots = OpenFileSlots::new(1, &MemoryBudget::new(MIN_MEMORY_PER_CORE), Notify::default());
            drain(&io, &log, &slots, &Pacing::urgent(&Device::default())).await
        })
    }

    fn flush(&self) -> io::Result<LogCheckpoint> {
        let log = self.log.clone();
        let flushed = self.world.block_on(self.node, |io| async move { flush(&io, &log, true).await });
        flushed.map(|record| record.expect("no drain is in progress"))
    }

    /// Simulates a restart by restoring the log from its checkpointed state.
    fn restart(&mut self, record: &LogCheckpoint) {
        let log = Log::restore(record.clone(), "t", DIR.into(), Default::default());
        self.log = Rc::new(RefCell::new(log));
    }

    /// Reads `offset` from disk. Returns the byte that the record's value is filled with, or `None` if the record is
    /// corrupt.
    fn read(&self, offset: i64) -> io::Result<Option<u8>> {
        self.log.borrow_mut().evict_before(i64::MAX);
        let log = self.log.clone();
        let end = self.next_offset;
        let opened = OpenSegments::new(&segment_descriptors(None, 1), &MemoryBudget::new(MIN_MEMORY_PER_CORE));
        let found = self.world.block_on(self.node, |io| async move {
            reader::read(&io, &log, &opened, ReadBounds::new(offset..end, 1, DiskWork::Urgent)).await
        });
        Ok(match found? {
            ReadOutcome::Corrupt => None,
            ReadOutcome::TooLarge | ReadOutcome::AwaitsMemory => unreachable!("the read returns at least one batch"),
            ReadOutcome::Batches(chunks) => {
                let batch = BatchView::parse(&chunks[0]).expect("a whole batch");
                assert_eq!(batch.base_offset(), offset);
                chunks[0].last_chunk::<2>().map(|end| end[0])
            }
        })
    }
}

#[test]
fn deleted_log_releases_resources_while_still_referenced() {
    let (mut fixture, total) = (Fixture::new(1), UndrainedTotal::default());
    fixture.log.borrow_mut().count_undrained_in(&total);
    fixture.push(2);
    fixture.drain().expect("no faults");
    fixture.push(3);
    assert!(total.waiting() > 120_000 && fixture.log.borrow().has_open_segment());
    fixture.log.borrow_mut().mark_deleted();
    while fixture.log.borrow_mut().drop_chunks(2) {}
    assert_eq!((total.waiting(), fixture.log.borrow().has_open_segment()), (0, false));
}

#[test]
fn checkpointed_segment_is_durable_despite_earlier_failures() {
    for seed in 0..50 {
        let mut fixture = Fixture::new(seed);
        fixture.push(MAX_PENDING_RANGES + 2);
        fixture.drain().expect("the disk has space");
        // On a full disk the index write is deferred.
        let is_disk_full = seed % 2 == 0;
        if is_disk_full {
            fixture.world.set_faults(Faults { no_space: 1.0, ..Faults::none() });
        } else {
            fixture.world.set_faults(Faults { no_descriptors: 1.0, ..Faults::none() });
            let error = fixture.flush().expect_err("the directory cannot be opened");
            assert!(DiskFault::exhausted(&error).is_some());
            assert!(fixture.log.borrow().is_dirty(), "the log stays dirty after a failed flush");
            fixture.world.set_faults(Faults::none());
        }
        let record = fixture.flush().expect("space for the batches is already allocated");
        assert_eq!(record.segments[0].pending().is_empty(), !is_disk_full, "the checkpoint keeps unwritten entries");
        assert_eq!(record.drained_end_offset, MAX_PENDING_RANGES as i64 + 2);
        fixture.world.crash(fixture.node, CrashKind::PowerLoss);
        fixture.world.run_for(Duration::from_secs(1));
        let content = fixture.world.file_content(fixture.node, &record.segments[0].log_path(Path::new(DIR)));
        let size = content.map_or(0, |bytes| bytes.len() as u64);
        assert!(size >= record.segments[0].size, "seed {seed}: a checkpointed segment is missing or too short");
    }
}

/// Returns a restarted log with four records in a checkpointed segment and two more in the journal, and the segment's
/// path.
fn with_checkpointed_segment(seed: u64) -> (Fixture, std::path::PathBuf) {
    let mut fixture = Fixture::new(seed);
    fixture.push(4);
    fixture.drain().expect("no faults");
    let record = fixture.flush().expect("no faults");
    let path = record.segments[0].log_path(Path::new(DIR));
    fixture.restart(&record);
    fixture.push(2);
    (fixture, path)
}

#[test]
fn missing_segment_loses_only_its_records() {
    let (fixture, path) = with_checkpointed_segment(1);
    fixture
        .world
        .block_on(fixture.node, |io| async move { io.remove_file(&path).await })
        .expect("the segment file exists");
    fixture.drain().expect("the log goes on in a new segment");
    fixture.flush().expect("no faults");
    assert_eq!(fixture.log.borrow().drained_end_offset(), 6);
    assert!(fixture.read(1).is_err(), "the segment file was deleted");
    assert_eq!(fixture.read(4).expect("the new segment is readable"), Some(4));
    assert_eq!(fixture.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn shortened_segment_loses_only_its_missing_records() {
    let (fixture, path) = with_checkpointed_segment(2);
    let truncated = fixture.world.block_on(fixture.node, |io| async move {
        io.open(&path, OpenMode::ReadWrite).await?.truncate(2 * 40_960).await
    });
    truncated.expect("the segment file exists");
    fixture.drain().expect("the log goes on in a new segment");
    fixture.flush().expect("no faults");
    assert_eq!(fixture.read(0).expect("the remaining records are readable"), Some(0));
    assert_eq!(fixture.read(3).expect("corruption is not an I/O error"), None);
    assert_eq!(fixture.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn missing_directory_is_recreated() {
    let (fixture, path) = with_checkpointed_segment(3);
    let index = path.with_extension("index");
    let removed = fixture.world.block_on(fixture.node, |io| async move {
        io.remove_file(&path).await?;
        io.remove_file(&index).await?;
        io.remove_file(&Path::new(DIR).join(PARTITION_METADATA)).await?;
        io.remove_dir(Path::new(DIR)).await
    });
    removed.expect("the files exist");
    fixture.drain().expect("the log goes on in a new directory");
    fixture.flush().expect("no faults");
    assert_eq!(fixture.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn unwritable_segment_is_abandoned() {
    let mut abandoned = 0;
    for seed in 0..300 {
        let mut fixture = Fixture::new(seed);
        fixture.push(1);
        fixture.drain().expect("no faults");
        fixture.world.set_faults(Faults { write_error: 0.2, ..Faults::none() });
        fixture.push(3);
        let drained = fixture.drain();
        fixture.world.set_faults(Faults::none());
        if let Err(error) = &drained {
            assert!(DiskFault::is_file_error(error), "a write error affects only its file");
            fixture.drain().expect("faults are disabled again");
        }
        abandoned += usize::from(fixture.log.borrow().segments().len() > 1);
        let record = fixture.flush().expect("no faults");
        fixture.world.crash(fixture.node, CrashKind::PowerLoss);
        fixture.world.run_for(Duration::from_secs(1));
        fixture.restart(&record);
        for offset in 0..4 {
            assert_eq!(fixture.read(offset).expect("flushed"), Some(offset as u8), "seed {seed}");
        }
    }
    assert!(abandoned > 20, "too few segments were abandoned: {abandoned}");
}

#[test]
fn extents_wait_for_a_checkpoint_that_began_after_the_last_drain() {
    let mut fixture = Fixture::new(1);
    for is_drained_meanwhile in [true, false] {
        fixture.push(1);
        fixture.drain().expect("the disk has space");
        fixture.flush().expect("the disk has space");
        assert!(!fixture.log.borrow().bypass.is_checkpointed());
        if is_drained_meanwhile {
            fixture.push(1);
            fixture.drain().expect("the disk has space");
        }
        fixture.log.borrow_mut().on_checkpoint();
        assert_eq!(fixture.log.borrow().bypass.is_checkpointed(), !is_drained_meanwhile);
    }
}

#[test]
fn index_entries_from_a_checkpoint_reject_a_misdirected_write() {
    let mut fixture = Fixture::new(1);
    fixture.push(4);
    fixture.drain().expect("the disk has space");
    let record = fixture.flush().expect("the disk has space");
    fixture.world.crash(fixture.node, CrashKind::TotalPowerLoss);
    let index = fixture.world.file_content(fixture.node, &record.segments[0].index_path(Path::new(DIR)));
    assert_eq!(index, Some(Vec::new()), "a few entries cost no write to the index file");
    // Replace the first batch with a valid one that has the same offset and size.
    let path = record.segments[0].log_path(Path::new(DIR));
    let mut content = fixture.world.file_content(fixture.node, &path).expect("the segment exists");
    let mut foreign = BatchBuilder::new();
    foreign.append(1, None, Some(&[99; 40_000]), &[]);
    content[..foreign.size()].copy_from_slice(&foreign.finish());
    fixture.world.put_file(fixture.node, &path, &content);
    fixture.restart(&record);
    assert_eq!([0, 1].map(|offset| fixture.read(offset).expect("readable")), [None, Some(1)], "a foreign batch");
    // The entries reach the file together with later ones.
    fixture.push(MAX_PENDING_RANGES);
    fixture.drain().expect("the disk has space");
    let record = fixture.flush().expect("the disk has space");
    assert_eq!(record.segments[0].pending(), []);
    fixture.restart(&record);
    assert_eq!([0, 1, 18].map(|offset| fixture.read(offset).expect("readable")), [None, Some(1), Some(18)]);
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "a foreign batch")]
fn planted_loss_of_pending_index_entries_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::IndexEntriesNotCheckpointed));
    index_entries_from_a_checkpoint_reject_a_misdirected_write();
}
