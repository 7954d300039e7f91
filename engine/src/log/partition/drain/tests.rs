//! Tests of drains and flushes with a full disk, exhausted file descriptors, and missing, truncated or unwritable
//! files.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::accounts::Accounts;
use crate::io::OpenMode;
use crate::io::local::Bell;
use crate::io::sim::{CrashKind, Faults, NodeId, World};
use crate::limits::{LEAST_MEMORY_PER_CORE, segment_descriptors};
use crate::log::PartitionId;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::partition::directory::PARTITION_METADATA;
use crate::log::partition::reader::{self, Found, OpenSegments};
use crate::log::partition::undrained::UndrainedTotal;
use crate::log::recovery::log_checkpoint::LogRecord;
use crate::protocol::Uuid;
use crate::record::BatchBuilder;

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
const DIR: &str = "/t-0";

/// One log on its own simulated disk.
struct Bench {
    world: World,
    node: NodeId,
    log: SharedLog,
    next_offset: i64,
}

impl Bench {
    fn new(seed: u64) -> Bench {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        let log = Log::restore(LogRecord::new(ID), DIR.into(), Default::default());
        Bench { world, node, log: Rc::new(RefCell::new(log)), next_offset: 0 }
    }

    /// Adds `batches` single-record batches as if they had become durable in the journal.
    fn push(&mut self, batches: usize) {
        for _ in 0..batches {
            let mut batch = BatchBuilder::new();
            batch.append(1, None, Some(&[self.next_offset as u8; 40_000]), &[]);
            let mut bytes = batch.finish();
            crate::record::batch::set_base_offset(&mut bytes, self.next_offset);
            let entry = Entry {
                kind: EntryKind::Append,
                id: ID,
                ownership: 0,
                base_offset: self.next_offset,
                end_offset: self.next_offset + 1,
                received_s: 0,
                cut: 0,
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
            drain(&io, &log, &Places::new(1, &Accounts::new(LEAST_MEMORY_PER_CORE), Bell::default())).await
        })
    }

    fn flush(&self) -> io::Result<LogRecord> {
        let log = self.log.clone();
        let flushed = self.world.block_on(self.node, |io| async move { flush(&io, &log, true).await });
        flushed.map(|record| record.expect("no drain is in progress"))
    }

    /// Simulates a restart by restoring the log from its checkpointed state.
    fn restart(&mut self, record: &LogRecord) {
        let log = Log::restore(record.clone(), DIR.into(), Default::default());
        self.log = Rc::new(RefCell::new(log));
    }

    /// Reads `offset` from disk. Returns the byte that the record's value is filled with, or `None` if the record is
    /// corrupt.
    fn read(&self, offset: i64) -> io::Result<Option<u8>> {
        self.log.borrow_mut().evict_before(i64::MAX);
        let log = self.log.clone();
        let end = self.next_offset;
        let opened = OpenSegments::new(&segment_descriptors(None, 1), &Accounts::new(LEAST_MEMORY_PER_CORE));
        let found = self
            .world
            .block_on(self.node, |io| async move { reader::read(&io, &log, &opened, offset, end, 1, true).await });
        Ok(match found? {
            Found::Damaged => None,
            Found::TooLarge => unreachable!("the read returns at least one batch"),
            Found::Batches(chunks) => {
                let batch = BatchView::parse(&chunks[0]).expect("a whole batch");
                assert_eq!(batch.base_offset(), offset);
                chunks[0].last_chunk::<2>().map(|end| end[0])
            }
        })
    }
}

#[test]
fn a_deleted_log_takes_nothing_of_its_core_though_somebody_has_hold_of_it() {
    let (mut bench, total) = (Bench::new(1), UndrainedTotal::default());
    bench.log.borrow_mut().count_undrained_in(&total);
    bench.push(2);
    bench.drain().expect("no faults");
    bench.push(3);
    assert!(total.waiting() > 120_000 && bench.log.borrow().has_open_segment());
    bench.log.borrow_mut().mark_deleted();
    while bench.log.borrow_mut().drop_chunks(2) {}
    assert_eq!((total.waiting(), bench.log.borrow().has_open_segment()), (0, false));
}

#[test]
fn a_new_segments_name_is_durable_when_a_record_says_so_whatever_was_refused_before() {
    for seed in 0..50 {
        let mut bench = Bench::new(seed);
        bench.push(4);
        bench.drain().expect("the disk has space");
        // On a full disk the index write is deferred.
        let lacks_room = seed % 2 == 0;
        if lacks_room {
            bench.world.set_faults(Faults { no_space: 1.0, ..Faults::none() });
        } else {
            bench.world.set_faults(Faults { no_descriptors: 1.0, ..Faults::none() });
            let refused = bench.flush().expect_err("the directory cannot be opened");
            assert!(DiskFault::lack(&refused).is_some());
            assert!(bench.log.borrow().is_dirty(), "the log stays dirty after a failed flush");
            bench.world.set_faults(Faults::none());
        }
        let record = bench.flush().expect("space for the batches is already allocated");
        assert_eq!(bench.log.borrow().is_dirty(), lacks_room, "the next flush writes the index");
        assert_eq!(record.drained_end_offset, 4);
        bench.world.crash(bench.node, CrashKind::PowerLoss);
        bench.world.run_for(Duration::from_secs(1));
        let content = bench.world.file_content(bench.node, &record.segments[0].log_path(Path::new(DIR)));
        let size = content.map_or(0, |bytes| bytes.len() as u64);
        assert!(size >= record.segments[0].size, "seed {seed}: a checkpointed segment is missing or too short");
    }
}

/// Returns a restarted log with four records in a checkpointed segment and two more in the journal, and the segment's
/// path.
fn with_a_known_segment(seed: u64) -> (Bench, std::path::PathBuf) {
    let mut bench = Bench::new(seed);
    bench.push(4);
    bench.drain().expect("no faults");
    let record = bench.flush().expect("no faults");
    let path = record.segments[0].log_path(Path::new(DIR));
    bench.restart(&record);
    bench.push(2);
    (bench, path)
}

#[test]
fn a_segment_that_is_gone_costs_what_it_held_and_the_log_goes_on() {
    let (bench, path) = with_a_known_segment(1);
    bench.world.block_on(bench.node, |io| async move { io.remove_file(&path).await }).expect("the segment file exists");
    bench.drain().expect("the log goes on in a new segment");
    bench.flush().expect("no faults");
    assert_eq!(bench.log.borrow().drained_end_offset(), 6);
    assert!(bench.read(1).is_err(), "the segment file was deleted");
    assert_eq!(bench.read(4).expect("the new segment is readable"), Some(4));
    assert_eq!(bench.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn a_segment_that_was_shortened_costs_what_it_lacks() {
    let (bench, path) = with_a_known_segment(2);
    let cut = bench.world.block_on(bench.node, |io| async move {
        io.open(&path, OpenMode::ReadWrite).await?.truncate(2 * 40_960).await
    });
    cut.expect("the segment file exists");
    bench.drain().expect("the log goes on in a new segment");
    bench.flush().expect("no faults");
    assert_eq!(bench.read(0).expect("the remaining records are readable"), Some(0));
    assert_eq!(bench.read(3).expect("corruption is not an I/O error"), None);
    assert_eq!(bench.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn a_directory_that_is_gone_is_made_anew() {
    let (bench, path) = with_a_known_segment(3);
    let index = path.with_extension("index");
    let gone = bench.world.block_on(bench.node, |io| async move {
        io.remove_file(&path).await?;
        io.remove_file(&index).await?;
        io.remove_file(&Path::new(DIR).join(PARTITION_METADATA)).await?;
        io.remove_dir(Path::new(DIR)).await
    });
    gone.expect("the files exist");
    bench.drain().expect("the log goes on in a new directory");
    bench.flush().expect("no faults");
    assert_eq!(bench.read(5).expect("the new segment is readable"), Some(5));
}

#[test]
fn a_segment_that_takes_no_writes_is_left_and_another_begun() {
    let mut left = 0;
    for seed in 0..300 {
        let mut bench = Bench::new(seed);
        bench.push(1);
        bench.drain().expect("no faults");
        bench.world.set_faults(Faults { write_error: 0.2, ..Faults::none() });
        bench.push(3);
        let drained = bench.drain();
        bench.world.set_faults(Faults::none());
        if let Err(error) = &drained {
            assert!(DiskFault::is_of_file(error), "a write error affects only its file");
            bench.drain().expect("faults are disabled again");
        }
        left += usize::from(bench.log.borrow().segments().len() > 1);
        let record = bench.flush().expect("no faults");
        bench.world.crash(bench.node, CrashKind::PowerLoss);
        bench.world.run_for(Duration::from_secs(1));
        bench.restart(&record);
        for offset in 0..4 {
            assert_eq!(bench.read(offset).expect("flushed"), Some(offset as u8), "seed {seed}");
        }
    }
    assert!(left > 20, "too few segments were abandoned: {left}");
}

#[test]
fn what_went_past_the_journal_counts_until_a_checkpoint_is_durable() {
    let mut bench = Bench::new(1);
    bench.push(1);
    bench.drain().expect("the disk has space");
    bench.log.borrow_mut().extent_bytes = 40_000;
    bench.flush().expect("the disk has space");
    // No checkpoint was written after the flush, so recovery would still read all extents.
    assert_eq!(bench.log.borrow().extent_bytes(), 40_000);
    bench.log.borrow_mut().extent_bytes += 1_000;
    bench.flush().expect("the disk has space");
    bench.log.borrow_mut().extent_bytes += 500;
    bench.log.borrow_mut().on_checkpoint();
    assert_eq!(bench.log.borrow().extent_bytes(), 500, "extents written after the flush count until the next checkpoint");
}
