//! Reads the records of a topic backwards, a page at a time.
//!
//! A log can only be read forwards. A page therefore reads a *window* at the end of each partition, and then ever
//! larger windows before it, until one of the partition's records no longer fits the page. Aborted and compacted
//! offsets only make it take more windows.
//!
//! Invariant: a page has the last records of each partition's remaining offsets. For that, a record is ranked by the
//! greatest timestamp in its window up to it, but never above a record of a later window.

use std::collections::BTreeMap;
use std::ops::Range;

use records::Record;

use super::{
    MAX_PARTITIONS, POLL_BYTES, Pacer, PageLimits, ScanCursor, ScanPage, Selection, UNORDERED, offsets_in, position_of,
};
use crate::admin::client::AdminClient;
use crate::admin::clock::now;
use crate::admin::error::{AdminError, AdminResult, ErrorKind};
use crate::admin::metadata::TopicPartition;
use crate::admin::offsets::Position;
use crate::admin::reader::{ReadOptions, RecordReader};

/// The offsets in a page's first window. One fetch finishes it, however large the records are.
const MIN_WINDOW: i64 = 1;
const MAX_WINDOW: i64 = 1 << 16;
const WINDOW_GROWTH: i64 = 4;

/// The progress of a page in one partition.
struct Partition {
    /// The offsets that are left for later windows and pages.
    remaining: Range<i64>,
    /// The offset after the last record that did not fit the page.
    displaced_end: Option<i64>,
    /// The rank of the latest record of the current window.
    time: Option<i64>,
    /// The lowest rank so far.
    min_time: i64,
    /// The lowest rank in the finished windows.
    ceiling: i64,
}

impl Partition {
    fn new(remaining: Range<i64>) -> Partition {
        Partition { remaining, displaced_end: None, time: None, min_time: i64::MAX, ceiling: i64::MAX }
    }

    /// Returns the last `size` offsets that remain, unless the page needs no more records of this partition.
    fn window(&self, size: i64) -> Option<Range<i64>> {
        let Range { start, end } = self.remaining;
        (start < end && self.displaced_end.is_none()).then(|| start.max(end - size)..end)
    }

    fn finish_window(&mut self, start: i64) {
        self.remaining.end = start;
        self.ceiling = self.min_time;
        self.time = None;
    }

    /// Returns the offsets of the later pages.
    fn rest(&self) -> Range<i64> {
        self.remaining.start..self.remaining.end.max(self.displaced_end.unwrap_or(0))
    }
}

/// Merges the windows of several partitions into one page.
struct Merge {
    selection: Selection,
    partitions: BTreeMap<i32, Partition>,
}

impl Merge {
    fn new(limit: usize, ranges: &[(i32, Range<i64>)]) -> Merge {
        let partitions = ranges.iter().map(|(index, range)| (*index, Partition::new(range.clone())));
        Merge { selection: Selection::new(limit), partitions: partitions.collect() }
    }

    fn partition(&mut self, index: i32) -> &mut Partition {
        self.partitions.get_mut(&index).expect("only the partitions of the page are read")
    }

    fn windows(&self, size: i64) -> BTreeMap<i32, Range<i64>> {
        self.partitions.iter().filter_map(|(index, it)| Some((*index, it.window(size)?))).collect()
    }

    /// Adds the next record of a window.
    fn add(&mut self, record: Record) {
        let (timestamp, index, offset) = position_of(&record);
        let partition = self.partition(index);
        if partition.displaced_end > Some(offset) {
            return;
        }
        let time = partition.time.map_or(timestamp, |time| time.max(timestamp)).min(partition.ceiling);
        partition.time = Some(time);
        partition.min_time = partition.min_time.min(time);
        let rank = (time.saturating_neg(), index, offset.saturating_neg());
        self.selection.add(rank, record, |displaced| displace(&mut self.partitions, &displaced));
    }
}

/// Leaves `record`, and the records before it in its partition, to later pages.
fn displace(partitions: &mut BTreeMap<i32, Partition>, record: &Record) {
    let (_, index, offset) = position_of(record);
    partitions.entry(index).and_modify(|it| it.displaced_end = it.displaced_end.max(Some(offset + 1)));
}

impl AdminClient {
    /// Returns the page with the newest records, or the older ones at `cursor`, newest first. The positions in
    /// `options` are ignored.
    pub(crate) fn newest_records(
        &self,
        topic: &str,
        mut options: ReadOptions,
        cursor: Option<ScanCursor>,
        limits: PageLimits,
    ) -> AdminResult<ScanPage> {
        let decoder = options.defer_decoding();
        let mut pacer = Pacer::new(&options, limits);
        let options = ReadOptions { from: Position::Earliest, until: Some(Position::Latest), ..options };
        let mut reader = match cursor {
            Some(cursor) => cursor.resume(self, topic, options)?,
            None => RecordReader::new(self, topic, options)?,
        };
        pacer.note_withheld(&reader);
        let mut cursor = ScanCursor::of(&reader);
        let before = offsets_in(cursor.ranges.iter().map(|(_, range)| range.clone()));
        self.reserve_entries([("", cursor.ranges.len())], 4 * size_of::<Partition>())?;
        let mut merge = Merge::new(limits.records, &cursor.ranges);
        let is_complete = self.read_windows(&mut reader, &mut merge, &mut pacer)?;

        let Merge { selection, mut partitions } = merge;
        let mut records = Vec::from_iter(selection.records.into_values());
        // The records of an unfinished window are not the last ones of their partition.
        records.retain(|record| {
            let (_, index, offset) = position_of(record);
            offset >= partitions[&index].remaining.end
        });
        for displaced in self.decode_page(decoder.as_deref(), &mut records)? {
            displace(&mut partitions, &displaced);
        }
        if !is_complete && partitions.len() > 1 && !records.is_empty() {
            pacer.warnings.push(UNORDERED.to_owned());
        }
        cursor.ranges =
            partitions.iter().map(|(index, it)| (*index, it.rest())).filter(|(_, rest)| !rest.is_empty()).collect();
        let remaining = offsets_in(cursor.ranges.iter().map(|(_, range)| range.clone()));
        if !cursor.fits() {
            pacer.warnings.push(format!("To read older records, select at most {MAX_PARTITIONS} partitions."));
        }
        Ok(ScanPage {
            records,
            cursor: Some(cursor).filter(|it| !it.ranges.is_empty() && it.fits()),
            scanned: before.saturating_sub(remaining),
            remaining,
            warnings: pacer.into_warnings(),
        })
    }

    /// Reads windows until `merge` has the newest records. Returns false if the page's time ends before that. A page
    /// finishes at least one window, so that the next page begins further back.
    fn read_windows(&self, reader: &mut RecordReader<'_>, merge: &mut Merge, pacer: &mut Pacer) -> AdminResult<bool> {
        let topic = reader.topic().name.clone();
        let mut size = MIN_WINDOW;
        let mut has_progress = false;
        let mut has_time = true;
        loop {
            let mut windows = merge.windows(size);
            if windows.is_empty() {
                return Ok(true);
            }
            for (index, window) in &windows {
                reader.seek(TopicPartition::new(&topic, *index), window.clone());
            }
            while !windows.is_empty() {
                if !has_time && has_progress {
                    return Ok(false);
                }
                if now() >= pacer.started + self.timeout() {
                    let message = format!("The last records of topic {topic} could not be read in time");
                    return Err(AdminError::new(ErrorKind::Timeout, message));
                }
                let polled = reader.poll(POLL_BYTES)?;
                has_time = pacer.has_time_after(&polled);
                for (key, deleted) in &polled.deleted {
                    merge.partition(key.partition).remaining.start = deleted.end;
                }
                polled.records.into_iter().for_each(|record| merge.add(record));
                let unfinished = Vec::from_iter(reader.remaining().map(|(key, _)| key.partition));
                for (index, window) in windows.extract_if(.., |index, _| unfinished.binary_search(index).is_err()) {
                    merge.partition(index).finish_window(window.start);
                    has_progress = true;
                }
            }
            size = MAX_WINDOW.min(size * WINDOW_GROWTH);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::record;
    use super::*;

    /// Pages backwards through `logs`, and returns the position of each record in the order of the pages.
    fn paged(logs: &[Vec<Record>], limit: usize) -> Vec<(i64, i32, i64)> {
        let mut ranges = Vec::from_iter((0..).zip(logs).map(|(index, log)| (index, 0..log.len() as i64)));
        let mut all = Vec::new();
        while ranges.iter().any(|(_, range)| !range.is_empty()) {
            let mut merge = Merge::new(limit, &ranges);
            for size in [1, 4, 16, 64] {
                for (index, window) in merge.windows(size) {
                    window.clone().for_each(|offset| merge.add(logs[index as usize][offset as usize].clone()));
                    merge.partition(index).finish_window(window.start);
                }
            }
            ranges = merge.partitions.iter().map(|(index, it)| (*index, it.rest())).collect();
            all.extend(merge.selection.records.values().map(position_of));
        }
        all
    }

    #[test]
    fn pages_are_merged_by_time() {
        let logs =
            [0, 1, 2].map(|index| Vec::from_iter((0..20).map(|at| record(index, at, (at * 3 + index) as i64, 1))));
        assert!(paged(&logs, 7).iter().map(|(timestamp, ..)| *timestamp).eq((0..60).rev()));
    }

    #[test]
    fn disordered_times_and_large_records_lose_and_repeat_nothing() {
        let log =
            |index| (0..30).map(move |at| record(index, at, (at * 37 + index * 11) as i64 % 23, at % 7 * 200_000));
        for limit in [1, 5, 50] {
            let all = paged(&[0, 1, 2].map(|index| Vec::from_iter(log(index))), limit);
            for partition in 0..3 {
                assert!(all.iter().filter(|it| it.1 == partition).map(|it| it.2).eq((0..30).rev()));
            }
        }
    }
}
