//! Tests of the results, the disk reads and the memory of searches in closed segments.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use engine_runtime::io::sim::{Faults, NodeId, World};
use engine_runtime::limits::segment_descriptors;
use engine_runtime::memory::{Class, MemoryBudget};
use wire::protocol::Uuid;

use super::*;
use crate::log::PartitionId;
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::segment::transaction_index::appender::IndexAppender;
use crate::log::segment::transaction_index::pages::PAGE_ENTRIES;

/// The end of the first segment, which has no abort marker.
const FIRST_END: i64 = 1_000;

struct Fixture {
    world: World,
    node: NodeId,
    memory: MemoryBudget,
    opened: OpenSegments,
}

/// Returns transactions of one record each, which follow the first segment.
fn short_transactions(count: i64) -> Vec<AbortedTransaction> {
    let entry = |first_offset| AbortedTransaction {
        producer_id: 1,
        first_offset,
        last_offset: first_offset + 1,
        last_stable_offset: first_offset + 2,
    };
    (0..count).map(|number| entry(FIRST_END + 2 * number)).collect()
}

impl Fixture {
    fn new() -> Fixture {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        world.start(node, 1, |_| std::future::pending());
        let memory = MemoryBudget::new(64 << 20);
        Fixture { world, node, opened: OpenSegments::new(&segment_descriptors(None, 1), &memory), memory }
    }

    /// Returns a log with a further segment for each of `indexes`. Only the transaction indexes exist on disk.
    fn log(&self, partition: i32, indexes: &[&[AbortedTransaction]]) -> SharedLog {
        let indexes = Vec::from_iter(indexes.iter().map(|entries| entries.to_vec()));
        self.world.block_on(self.node, move |io| async move {
            let dir = PathBuf::from(format!("/t-{partition}"));
            io.create_dir(&dir).await.expect("no faults");
            let mut segments = vec![Segment { end_offset: FIRST_END, size: 1, sealed: true, ..Segment::new(0) }];
            for entries in indexes {
                let base_offset = segments[segments.len() - 1].end_offset;
                let end_offset = entries[entries.len() - 1].last_offset + 1;
                let mut segment = Segment { end_offset, size: 1, sealed: true, ..Segment::new(base_offset) };
                let mut index = IndexAppender::default();
                for entry in entries {
                    index.push(entry);
                    index.write_if_full(&io, &dir, &mut segment).await.expect("no faults");
                }
                index.finish(&io, &dir, &mut segment).await.expect("no faults");
                segments.push(segment);
            }
            let id = PartitionId { topic_id: Uuid([7; 16]), partition };
            let drained_end_offset = segments[segments.len() - 1].end_offset;
            let record = LogCheckpoint { segments, drained_end_offset, ..LogCheckpoint::new(id) };
            Rc::new(RefCell::new(Log::restore(record, "t", dir, Default::default())))
        })
    }

    fn search(&self, log: &SharedLog, offsets: Range<i64>) -> io::Result<Vec<AbortedTransaction>> {
        let log = log.clone();
        let opened = self.opened.clone();
        self.world.block_on(self.node, move |io| async move {
            aborted_transactions(&io, &log, &opened, offsets.start, offsets.end).await
        })
    }

    fn disk_operations_of(&self, log: &SharedLog, offsets: Range<i64>) -> u64 {
        let before = self.world.disk_operations(self.node);
        self.search(log, offsets).expect("the index is intact");
        self.world.disk_operations(self.node) - before
    }
}

#[test]
fn a_search_finds_exactly_the_overlapping_transactions() {
    let mut entries = short_transactions(20_000);
    // Long transactions begin in earlier pages and segments.
    for (number, first_offset) in [(3_000, 500), (9_500, 8_001), (19_999, 30_001)] {
        entries[number] = AbortedTransaction { producer_id: number as i64, first_offset, ..entries[number] };
        for earlier in entries[..number].iter_mut().filter(|earlier| earlier.last_offset >= first_offset) {
            earlier.last_stable_offset = earlier.last_stable_offset.min(first_offset);
        }
    }
    let fixture = Fixture::new();
    let log = fixture.log(0, &[&entries[..8_192], &entries[8_192..8_200], &entries[8_200..]]);
    let page_ends = (0..40).map(|page| FIRST_END + 2 * page * PAGE_ENTRIES as i64);
    for start in (0..41_000).step_by(997).chain(page_ends.flat_map(|end| end - 2..=end)) {
        for end in [start + 1, start + 2, start + 3_000] {
            let expected = entries.iter().filter(|it| it.first_offset < end && it.last_offset >= start);
            let found = fixture.search(&log, start..end).expect("the index is intact");
            assert!(found.iter().eq(expected), "{start}..{end}");
        }
    }
}

#[test]
fn the_work_of_a_search_does_not_grow_with_the_index() {
    let work = |count: i64| {
        let fixture = Fixture::new();
        let log = fixture.log(0, &[&short_transactions(count)]);
        fixture.disk_operations_of(&log, 0..10);
        let middle = FIRST_END + count..FIRST_END + count + 10;
        let operations = [0..10, middle.clone(), middle].map(|offsets| fixture.disk_operations_of(&log, offsets));
        (operations, fixture.opened.0.aborted.pages.borrow().len())
    };
    let ([before_aborts, first, repeated], pages) = work(100_000);
    assert_eq!((before_aborts, repeated, pages), (0, 0, 1));
    assert_eq!(work(10_000), ([0, first, 0], 1));
}

#[test]
fn the_cache_is_charged_and_bounded() {
    let fixture = Fixture::new();
    let entries = short_transactions(2_000);
    let logs = Vec::from_iter((0..100).map(|partition| fixture.log(partition, &[&entries])));
    let limit = fixture.memory.limit(Class::Indexes);
    for log in &logs {
        assert_eq!(fixture.search(log, 0..i64::MAX).expect("the index is intact"), entries);
        assert!(fixture.memory.used(Class::Indexes) <= limit / 2);
    }
    assert!(fixture.memory.used(Class::Indexes) > limit / 8);
    assert_eq!(fixture.disk_operations_of(&logs[0], 0..10), 0, "pages evict no summary");
    logs.iter().for_each(|log| fixture.opened.invalidate(log.borrow().id));
    assert_eq!(fixture.memory.used(Class::Indexes), 0);
}

#[test]
fn a_page_that_changes_after_the_summary_is_not_trusted() {
    let fixture = Fixture::new();
    let log = fixture.log(0, &[&short_transactions(100)]);
    assert_eq!(fixture.search(&log, 0..10).expect("the index is intact"), []);
    let path = log.borrow().segments[1].transaction_index_path(Path::new("/t-0"));
    fixture.world.flip_bit(fixture.node, &path).expect("the index is not empty");
    let error = fixture.search(&log, FIRST_END..FIRST_END + 10).expect_err("no batches exist for a rebuild");
    assert!(error.get_ref().is_some_and(|inner| inner.is::<UnknownOutcomes>()), "{error}");
}
