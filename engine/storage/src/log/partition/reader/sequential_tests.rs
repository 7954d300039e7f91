//! Tests of read-ahead, of shared reads and of the limits per data directory.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{Faults, NodeId, World};
use engine_runtime::limits::{CHECKSUM_RANGE_BYTES, segment_descriptors};
use engine_runtime::memory::{Class, MemoryBudget};
use futures_lite::future::{block_on, poll_once};
use wire::protocol::Uuid;
use wire::record::BatchBuilder;

use super::*;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::partition::drain::{Pacing, close_unless_locked, drain};
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::recovery::log_checkpoint::LogCheckpoint;

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
const BATCHES: u8 = 10;
/// Each batch fills a checksum range.
const VALUE_BYTES: usize = CHECKSUM_RANGE_BYTES;

struct Fixture {
    world: World,
    node: NodeId,
    memory: MemoryBudget,
    opened: OpenSegments,
}

impl Fixture {
    fn new(memory_bytes: u64) -> Fixture {
        let (world, memory) = (World::new(1, Faults::none()), MemoryBudget::new(memory_bytes));
        let node = world.add_node();
        world.start(node, 1, |_| std::future::pending());
        Fixture { world, node, opened: OpenSegments::new(&segment_descriptors(None, 1), &memory), memory }
    }

    /// Writes a log to `data_dir`. Each value is filled with `first_value` plus the record's offset.
    fn log(&self, data_dir: &'static str, first_value: u8) -> SharedLog {
        self.log_of(ID.partition, data_dir, first_value)
    }

    fn log_of(&self, partition: i32, data_dir: &'static str, first_value: u8) -> SharedLog {
        let id = PartitionId { partition, ..ID };
        let dir = Path::new(data_dir).join(format!("t-{partition}"));
        let mut log = Log::restore(LogCheckpoint::new(id), "t", dir, Default::default());
        for number in 0..BATCHES {
            let mut batch = BatchBuilder::new();
            batch.append(1, None, Some(&vec![first_value + number; VALUE_BYTES]), &[]);
            let (mut bytes, base_offset) = (batch.finish(), number.into());
            wire::record::batch::set_base_offset(&mut bytes, base_offset);
            let entry = Entry {
                kind: EntryKind::Append,
                id,
                owner_epoch: 0,
                base_offset,
                end_offset: base_offset + 1,
                received_s: 0,
                truncations: 0,
                length: bytes.len() as u32,
                crc: 0,
            };
            log.append_durable(&entry, bytes.into());
        }
        let (log, slots) = (Rc::new(RefCell::new(log)), OpenFileSlots::new(1, &self.memory, Notify::default()));
        self.world.block_on(self.node, |io| async move {
            io.create_dir(Path::new(data_dir)).await.expect("no faults");
            drain(&io, &log, &slots, &Pacing::urgent(&Default::default())).await.expect("no faults");
            log.borrow_mut().evict_before(i64::MAX);
            log
        })
    }

    /// Reads `count` batches and lets any read-ahead finish. Returns the values, and whether the read used the disk.
    fn read(&self, log: &SharedLog, offset: i64, count: usize) -> (Vec<u8>, bool) {
        let (log, opened) = (log.clone(), self.opened.clone());
        let (outcome, waited) = self.world.block_on(self.node, |io| async move {
            let mut read = Box::pin(read_sequentially(&io, &log, &opened, bounds(offset, count)));
            match poll_once(&mut read).await {
                Some(outcome) => (outcome, false),
                None => (read.await, true),
            }
        });
        self.world.run_for(Duration::from_millis(100));
        let Ok(ReadOutcome::Batches(chunks)) = outcome else { panic!("{outcome:?}") };
        let bytes = chunks.concat();
        (bytes.chunks(bytes.len() / count).map(|batch| batch[VALUE_BYTES]).collect(), waited)
    }

    /// Returns a log whose batch at offset 2 has been read ahead, if memory allows.
    fn primed_log(&self) -> SharedLog {
        let log = self.log("/a", 0);
        assert_eq!(self.read(&log, 0, 1), (vec![0], true));
        assert_eq!(self.read(&log, 1, 1), (vec![1], true), "a single read starts no read-ahead");
        log
    }
}

fn bounds(offset: i64, count: usize) -> ReadBounds {
    ReadBounds {
        offset,
        end_offset: BATCHES.into(),
        max_bytes: count * (VALUE_BYTES + 200),
        at_least_one: true,
        wait_policy: super::WaitPolicy::Unlimited,
        work: DiskWork::Read,
    }
}

#[test]
fn a_sequential_reader_does_not_wait_for_the_disk() {
    let fixture = Fixture::new(64 << 20);
    let log = fixture.primed_log();
    assert_eq!(fixture.read(&log, 2, 1), (vec![2], false));
    assert_eq!(fixture.read(&log, 3, 3), (vec![3, 4, 5], true), "the disk provides the rest");
    assert_eq!(fixture.read(&log, 6, 2), (vec![6, 7], false));
    assert_eq!(fixture.read(&log, 8, 2), (vec![8, 9], false));
}

/// The last segment of a log is closed after a restart, or when the log is idle.
#[test]
fn index_of_a_closed_last_segment_is_loaded_once() {
    let fixture = Fixture::new(64 << 20);
    let log = fixture.log("/a", 0);
    let slots = OpenFileSlots::new(1, &fixture.memory, Notify::default());
    let closed = log.clone();
    fixture.world.block_on(fixture.node, |io| async move {
        close_unless_locked(&io, &closed, &slots).await.expect("no faults");
    });
    assert!(log.borrow().segments.active.is_none() && !log.borrow().segments[0].sealed);
    assert_eq!(fixture.read(&log, 0, 1), (vec![0], true));
    assert_eq!(fixture.read(&log, 0, 1), (vec![0], false));
}

#[test]
fn concurrent_readers_share_one_disk_read() {
    let fixture = Fixture::new(64 << 20);
    let (log, opened) = (fixture.log("/a", 0), fixture.opened.clone());
    let addresses = fixture.world.block_on(fixture.node, |io| async move {
        let read = || async {
            match read_sequentially(&io, &log, &opened, bounds(0, 2)).await {
                Ok(ReadOutcome::Batches(chunks)) => chunks,
                other => panic!("{other:?}"),
            }
        };
        let (first, second) = futures_lite::future::zip(read(), read()).await;
        [first, second, read().await].map(|chunks| chunks[0].as_ptr().addr())
    });
    assert_eq!(addresses, [addresses[0]; 3]);
}

#[test]
fn cancelled_read_does_not_block_the_readers_that_joined_it() {
    let fixture = Fixture::new(64 << 20);
    let log = fixture.primed_log();
    let opened = fixture.opened.clone();
    let outcome = fixture.world.block_on(fixture.node, |io| async move {
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(read_sequentially(&io, &log, &opened, bounds(7, 1))));
        assert!(poll_once(&mut first).await.is_none() && poll_once(&mut second).await.is_none());
        drop(first);
        second.await
    });
    assert!(matches!(outcome, Ok(ReadOutcome::Batches(chunks)) if chunks.len() == 1));
}

#[test]
fn oldest_piece_is_evicted_and_the_tail_keeps_its_memory() {
    let fixture = Fixture::new(32 << 20);
    let logs: Vec<_> =
        (0..).zip(["/a", "/b", "/c", "/d"]).map(|(partition, dir)| fixture.log_of(partition, dir, 0)).collect();
    let for_tails = fixture.memory.limit(Class::TailCache);
    for log in &logs {
        assert!(fixture.read(log, 0, 5).1 && !fixture.read(log, 0, 5).1);
        assert!(fixture.memory.used(Class::DiskReads) <= fixture.memory.limit(Class::DiskReads));
    }
    assert_eq!(fixture.memory.limit(Class::TailCache), for_tails);
    assert!(fixture.read(&logs[0], 0, 5).1);
}

#[test]
fn nothing_is_read_ahead_without_memory() {
    let fixture = Fixture::new(32 << 20);
    assert!(fixture.opened.0.read_cache.try_charge(fixture.memory.limit(Class::DiskReads)));
    assert_eq!(fixture.read(&fixture.primed_log(), 2, 1), (vec![2], true));
}

#[test]
fn a_piece_is_ignored_if_other_records_have_the_same_offsets_and_positions() {
    let fixture = Fixture::new(64 << 20);
    let rewritten = fixture.log("/b", 100);
    fixture.primed_log();
    assert_eq!(fixture.read(&rewritten, 2, 1), (vec![102], true));
}

#[test]
fn expiry_and_invalidation_release_a_piece() {
    for expires in [true, false] {
        let fixture = Fixture::new(64 << 20);
        fixture.primed_log();
        assert!(fixture.memory.used(Class::DiskReads) > VALUE_BYTES);
        if expires {
            fixture.world.run_for(Duration::from_secs(5))
        } else {
            fixture.opened.invalidate(ID)
        }
        assert_eq!(fixture.memory.used(Class::DiskReads), 0);
    }
}

#[test]
fn stuck_reads_do_not_block_another_data_directory() {
    let fixture = Fixture::new(64 << 20);
    let (stuck, healthy, io) = (fixture.log("/a", 0), fixture.log("/b", 100), fixture.world.io(fixture.node, 0));
    // These reads are polled only once, so they never finish.
    let start = |_| Box::pin(read_sequentially(&io, &stuck, &fixture.opened, bounds(0, BATCHES.into())));
    let mut reads: Vec<_> = (0..100).map(start).collect();
    assert!(reads.iter_mut().all(|read| block_on(poll_once(read)).is_none()));
    assert_eq!(fixture.read(&healthy, 0, 2).0, [100, 101]);
}
