//! Compares one mirrored partition with its source, without I/O. The caller reads the [`Digests`] that a [`Comparison`]
//! asks for.
//!
//! The *common end* is the lowest of both ends and the cut, and is fixed by the first read of each side. The *common
//! start* is the higher of both log starts, and rises if either side deletes records meanwhile.
//!
//! Without compaction, both sides must have the same batches between the two. With compaction, the sides remove
//! records at different times, so only the latest record of each key must be the same, and a tombstone equals an absent
//! key. A key with a record at or beyond the common end is ignored, because that record may have replaced the earlier
//! ones on one side. Each side is therefore read up to the end that it had when the reading passed the common end.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use engine::mirror::api::Digests;
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Copy = 0,
    Source = 1,
}

/// The result for one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Verdict {
    /// The offsets from the common start to the common end. The comparison of batches ends at the first difference.
    pub(super) compared: Range<i64>,
    /// The lowest offset at which the sides differ.
    pub(super) first_difference: Option<i64>,
    /// Offsets with records that the source has and the copy has deleted.
    pub(super) deleted_from_copy: Option<Range<i64>>,
    /// The number of the source's offsets beyond the common end.
    pub(super) later_offsets: u64,
}

/// The reading of one side.
#[derive(Default)]
struct Reader {
    /// The end in the first response. `None` before it.
    first_end: Option<i64>,
    /// The highest log start seen.
    start: i64,
    /// The offset up to which the side has been read.
    position: i64,
    /// The end in the last response that began below the common end. Compaction has used no later record.
    last_end: i64,
    /// The batches that have not been compared yet.
    batches: VecDeque<(i64, i64, u32)>,
}

/// The latest record of one key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Latest {
    offset: i64,
    /// The hash of the value, or `None` for a tombstone.
    value: Option<u64>,
}

pub(super) struct Comparison {
    is_compacted: bool,
    /// The common end, as far as it is known.
    end: i64,
    /// By [`Side`].
    readers: [Reader; 2],
    /// The latest record on each side, by the hash of the key.
    keys: BTreeMap<u64, [Option<Latest>; 2]>,
    first_difference: Option<i64>,
    /// Set once the source's start has been read again at the end.
    has_rechecked_start: bool,
    deleted_from_copy: Option<Range<i64>>,
}

impl Comparison {
    /// `cut` is the offset from which a writable partition has its own records.
    pub(super) fn new(is_compacted: bool, cut: Option<i64>) -> Comparison {
        Comparison {
            is_compacted,
            end: cut.unwrap_or(i64::MAX),
            readers: Default::default(),
            keys: BTreeMap::new(),
            first_difference: None,
            has_rechecked_start: false,
            deleted_from_copy: None,
        }
    }

    fn reader(&self, side: Side) -> &Reader {
        &self.readers[side as usize]
    }

    fn start(&self) -> i64 {
        self.reader(Side::Copy).start.max(self.reader(Side::Source).start)
    }

    /// Returns the offset below which both sides have been read.
    pub(super) fn position(&self) -> i64 {
        self.reader(Side::Copy).position.min(self.reader(Side::Source).position).max(self.start()).min(self.end)
    }

    /// Returns the side and the offset to read next, or `None` if the comparison is complete.
    pub(super) fn next_read(&self) -> Option<(Side, i64)> {
        // The copy's start follows the source's. If it is higher, only a later read of the source shows a deletion.
        let needs_recheck =
            !self.has_rechecked_start && self.reader(Side::Source).start < self.reader(Side::Copy).start.min(self.end);
        self.next_comparing_read().or(needs_recheck.then_some((Side::Source, 0)))
    }

    fn next_comparing_read(&self) -> Option<(Side, i64)> {
        let sides = [Side::Copy, Side::Source];
        if let Some(side) = sides.into_iter().find(|side| self.reader(*side).first_end.is_none()) {
            return Some((side, 0));
        }
        if self.first_difference.is_some() || self.start() >= self.end {
            return None;
        }
        let goal = |side: Side| if self.is_compacted { self.reader(side).last_end.max(self.end) } else { self.end };
        let reads = sides.map(|side| (side, self.reader(side).position.max(self.start())));
        reads.into_iter().filter(|(side, offset)| *offset < goal(*side)).min_by_key(|(_, offset)| *offset)
    }

    /// Takes the response to the read that [`Comparison::next_read`] has returned.
    pub(super) fn add(&mut self, digests: Digests) {
        let Some((side, offset)) = self.next_comparing_read() else { return self.recheck_start(&digests) };
        let reader = &mut self.readers[side as usize];
        if reader.first_end.is_none() || offset < self.end {
            reader.last_end = digests.end;
        }
        self.end = self.end.min(*reader.first_end.get_or_insert(digests.end));
        reader.start = reader.start.max(digests.start);
        reader.position = reader.position.max(digests.next_offset);
        reader.batches.extend(digests.batches);
        for (offset, key, value) in digests.records {
            self.keys.entry(key).or_default()[side as usize] = Some(Latest { offset, value });
        }
        if self.readers.iter().all(|reader| reader.first_end.is_some()) {
            self.first_difference = self.compare_batches();
        }
        // A log can end with offsets that no read passes. Records beyond the common end only excuse differences.
        if offset >= self.end && digests.next_offset <= offset && self.first_different_key().is_none() {
            self.readers[side as usize].last_end = offset;
        }
    }

    /// Removes the batches that both sides have. Returns the offset of the first batch that only one side has.
    fn compare_batches(&mut self) -> Option<i64> {
        let start = self.start();
        let end = self.end;
        for reader in &mut self.readers {
            reader.batches.retain(|(base, batch_end, _)| *batch_end > start && *base < end);
        }
        let [copy, source] = &mut self.readers;
        while !copy.batches.is_empty() && copy.batches.front() == source.batches.front() {
            copy.batches.pop_front();
            source.batches.pop_front();
        }
        let unmatched = |one: &Reader, other: &Reader| {
            let offset = one.batches.front()?.0.max(start);
            (offset < other.position.min(end)).then_some(offset)
        };
        unmatched(copy, source).into_iter().chain(unmatched(source, copy)).min()
    }

    /// Takes the beginning of the source's log. Offsets without a record are not missing from the copy.
    fn recheck_start(&mut self, digests: &Digests) {
        self.has_rechecked_start = true;
        let deleted = digests.start..self.reader(Side::Copy).start.min(self.end);
        let first = digests.batches.first().map(|batch| batch.0).or(digests.records.first().map(|record| record.0));
        let has_records = first.unwrap_or(digests.next_offset) < deleted.end;
        self.deleted_from_copy = Some(deleted).filter(|deleted| has_records && !deleted.is_empty());
    }

    /// Returns the lowest offset at which the latest records of a key differ, as far as the sides have been read.
    fn first_different_key(&self) -> Option<i64> {
        let compared = self.start().min(self.end)..self.end;
        let difference = |sides: &[Option<Latest>; 2]| {
            if sides.iter().flatten().any(|latest| latest.offset >= compared.end) {
                return None;
            }
            let present = sides.map(|latest| latest.filter(|it| it.offset >= compared.start));
            let [copy, source] = present.map(|latest| latest.filter(|it| it.value.is_some()));
            // The later record is the one that the other side is missing.
            present.iter().flatten().map(|latest| latest.offset).max().filter(|_| copy != source)
        };
        self.keys.values().filter_map(difference).min()
    }

    /// Returns the result, once [`Comparison::next_read`] has returned `None`.
    pub(super) fn finish(self) -> Verdict {
        let compared = self.start().min(self.end)..self.end;
        let first_difference = self.first_difference.or(self.first_different_key());
        let source_end = self.reader(Side::Source).first_end.unwrap_or(0);
        Verdict {
            first_difference,
            deleted_from_copy: self.deleted_from_copy,
            later_offsets: source_end.saturating_sub(compared.end).max(0) as u64,
            compared,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log in which each record is one batch. A record is an offset, a key and a value.
    #[derive(Clone)]
    struct Log {
        start: i64,
        end: i64,
        records: Vec<(i64, u64, Option<u64>)>,
    }

    impl Log {
        fn new(end: i64, records: &[(i64, u64, Option<u64>)]) -> Log {
            Log { start: 0, end, records: records.to_vec() }
        }

        /// Returns a log with a different key at each offset.
        fn of(offsets: Range<i64>) -> Log {
            let records = offsets.clone().map(|offset| (offset, offset as u64, Some(1))).collect();
            Log { start: offsets.start, end: offsets.end, records }
        }

        fn read(&self, offset: i64, max_records: usize, is_compacted: bool) -> Digests {
            assert!(offset <= self.end, "a broker rejects a read beyond the end");
            let mut rest = self.records.iter().copied().filter(|record| record.0 >= offset.max(self.start));
            let records = Vec::from_iter(rest.by_ref().take(max_records));
            let next_offset = rest.next().map_or(self.end, |record| record.0);
            let digests = Digests { start: self.start, end: self.end, next_offset, ..Digests::default() };
            let batches = records.iter().map(|(at, _, value)| (*at, at + 1, value.unwrap_or(0) as u32)).collect();
            if is_compacted { Digests { records, ..digests } } else { Digests { batches, ..digests } }
        }
    }

    /// Runs a comparison. `change` gets the number of each read and both logs, before that read.
    fn run(mut comparison: Comparison, mut logs: [Log; 2], change: impl Fn(usize, &mut [Log; 2])) -> Verdict {
        for number in 0..100 {
            let Some((side, offset)) = comparison.next_read() else { return comparison.finish() };
            change(number, &mut logs);
            // The pages of the sides end at different offsets.
            comparison.add(logs[side as usize].read(offset, 2 + side as usize, comparison.is_compacted));
        }
        panic!("the comparison does not end");
    }

    fn compare(is_compacted: bool, copy: Log, source: Log) -> Verdict {
        run(Comparison::new(is_compacted, None), [copy, source], |_, _| ())
    }

    fn equal(compared: Range<i64>, later_offsets: u64) -> Verdict {
        Verdict { compared, first_difference: None, deleted_from_copy: None, later_offsets }
    }

    #[test]
    fn only_the_common_range_is_compared() {
        for is_compacted in [false, true] {
            assert_eq!(compare(is_compacted, Log::of(0..0), Log::of(0..0)), equal(0..0, 0));
            assert_eq!(compare(is_compacted, Log::of(0..10), Log::of(3..14)), equal(3..10, 4));
            assert_eq!(compare(is_compacted, Log::of(0..2), Log::of(5..9)), equal(2..2, 7));
            let mut promoted = Log::of(0..10);
            promoted.records[8].2 = Some(2);
            let verdict = run(Comparison::new(is_compacted, Some(8)), [promoted, Log::of(0..9)], |_, _| ());
            assert_eq!(verdict, equal(0..8, 1));
        }
    }

    #[test]
    fn a_changed_missing_or_additional_record_is_found_at_every_offset() {
        for (is_compacted, index) in [false, true].into_iter().flat_map(|it| (0..10).map(move |index| (it, index))) {
            let mut changed = Log::of(0..10);
            changed.records[index].2 = Some(2);
            let mut thinned = Log::of(0..10);
            thinned.records.remove(index);
            for log in [changed, thinned] {
                assert_eq!(compare(is_compacted, log.clone(), Log::of(0..10)).first_difference, Some(index as i64));
                assert_eq!(compare(is_compacted, Log::of(0..10), log).first_difference, Some(index as i64));
            }
        }
    }

    #[test]
    fn logs_may_grow_and_lose_their_start_meanwhile() {
        for (is_compacted, moment) in [false, true].into_iter().flat_map(|it| (1..6).map(move |moment| (it, moment))) {
            let change = |number: usize, logs: &mut [Log; 2]| {
                if number == moment {
                    *logs = [Log::of(12..40), Log::of(12..40)];
                }
            };
            let verdict = run(Comparison::new(is_compacted, None), [Log::of(0..20), Log::of(0..20)], change);
            assert_eq!((verdict.compared, verdict.first_difference, verdict.deleted_from_copy), (12..20, None, None));
        }
    }

    #[test]
    fn records_that_only_the_copy_has_deleted_are_reported() {
        for is_compacted in [false, true] {
            let verdict = compare(is_compacted, Log::of(6..10), Log::of(2..10));
            assert_eq!(verdict, Verdict { deleted_from_copy: Some(2..6), ..equal(6..10, 0) });
            let with_gap = Log { start: 2, ..Log::of(6..10) };
            assert_eq!(compare(is_compacted, Log::of(6..10), with_gap), equal(6..10, 0));
        }
    }

    #[test]
    fn compaction_on_one_side_is_no_difference() {
        let whole = Log::new(5, &[(0, 1, Some(1)), (1, 2, Some(1)), (2, 1, Some(2)), (3, 2, None), (4, 3, Some(1))]);
        let compacted = Log::new(5, &[(2, 1, Some(2)), (4, 3, Some(1))]);
        assert_eq!(compare(true, whole.clone(), compacted.clone()), equal(0..5, 0));
        assert_eq!(compare(true, compacted, whole), equal(0..5, 0));
    }

    #[test]
    fn unreadable_offsets_beyond_the_common_end_matter_only_after_a_difference() {
        for (value, next_read) in [(1, None), (2, Some((Side::Source, 1)))] {
            let mut comparison = Comparison::new(true, None);
            let empty = Digests { end: 2, next_offset: 1, ..Digests::default() };
            comparison.add(Log::of(0..1).read(0, 1, true));
            comparison.add(Digests { records: vec![(0, 0, Some(value))], ..empty.clone() });
            assert_eq!(comparison.next_read(), Some((Side::Source, 1)));
            comparison.add(empty);
            assert_eq!(comparison.next_read(), next_read);
        }
    }

    #[test]
    fn a_missed_tombstone_is_a_difference() {
        let copy = Log::new(3, &[(0, 1, Some(1)), (2, 2, Some(1))]);
        assert_eq!(compare(true, copy.clone(), Log::new(3, &[(2, 2, Some(1))])).first_difference, Some(0));
        assert_eq!(compare(true, copy, Log::new(3, &[(1, 1, None), (2, 2, Some(1))])).first_difference, Some(1));
    }

    #[test]
    fn a_key_that_is_replaced_during_the_comparison_is_ignored() {
        let replace = |number: usize, [_, source]: &mut [Log; 2]| {
            if number == 2 {
                *source = Log::of(0..30);
                source.records[29].1 = 8;
                source.records.remove(8);
            }
        };
        assert_eq!(run(Comparison::new(true, None), [Log::of(0..10), Log::of(0..10)], replace), equal(0..10, 0));
    }
}
