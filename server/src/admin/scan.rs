//! Reads the records of a topic a page at a time, within a limited time and size.
//!
//! A page has the earliest records over all partitions. The scan reads all partitions together, and keeps the best
//! records that it has seen. Once a record is displaced, no later record of its partition can belong to the page, so
//! the scan stops reading that partition and the next page resumes there. Timestamps need not increase within a
//! partition, so a record is ranked by the greatest timestamp up to it.
//!
//! A cursor holds a range for each partition. To keep it small, a scan takes [`MAX_PARTITIONS`] partitions at a time.
//!
//! Invariant: the pages of a scan contain each matching record exactly once, and in offset order within its partition.

mod cursor;
mod newest;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use records::Record;

use self::cursor::MAX_PARTITIONS;
pub(crate) use self::cursor::ScanCursor;
use super::client::AdminClient;
use super::clock::{now, sleep};
use super::decoding::{RecordDecoder, Undecoded, decode_page};
use super::error::AdminResult;
use super::metadata::TopicPartition;
use super::reader::{Polled, ReadOptions, RecordReader};

/// A page ends after this time, even if it is empty.
const PAGE_TIME: Duration = Duration::from_millis(600);
/// A page has at most this many bytes of records, or one record.
const PAGE_BYTES: usize = 1 << 20;
/// The memory for the records of one poll. The brokers send a quarter of that.
const POLL_BYTES: usize = 1 << 20;
const UNORDERED: &str =
    "Not all partitions were read in time, so some records are on a later page than their timestamps suggest.";

/// The limits of a page that the caller chooses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageLimits {
    pub records: usize,
    /// The rate at which a scan with a filter reads from the brokers. It must be positive.
    pub search_bytes_per_s: f64,
}

/// One page of a scan.
#[derive(Debug, Default)]
pub(crate) struct ScanPage {
    pub records: Vec<Record>,
    /// `None` after the last page.
    pub cursor: Option<ScanCursor>,
    /// The offsets that this page has covered, whether their records matched or not.
    pub scanned: u64,
    /// The offsets that remain in the partitions that the scan has begun.
    pub remaining: u64,
    /// One sentence for each kind of offsets that were left out.
    pub warnings: Vec<String>,
}

/// The records with the smallest ranks, within a limit on their number and size.
struct Selection {
    limit: usize,
    bytes: usize,
    records: BTreeMap<(i64, i32, i64), Record>,
}

impl Selection {
    fn new(limit: usize) -> Selection {
        Selection { limit: limit.max(1), bytes: 0, records: BTreeMap::new() }
    }

    /// Adds a record, and passes each one that no longer fits to `on_displaced`.
    fn add(&mut self, rank: (i64, i32, i64), record: Record, mut on_displaced: impl FnMut(Record)) {
        self.bytes += record.memory_bytes();
        self.records.insert(rank, record);
        while self.records.len() > self.limit || self.bytes > PAGE_BYTES && self.records.len() > 1 {
            let (_, last) = self.records.pop_last().expect("the selection is not empty");
            self.bytes -= last.memory_bytes();
            on_displaced(last);
        }
    }
}

/// Merges the records of several partitions into one page.
struct Merge {
    selection: Selection,
    /// The greatest timestamp in each partition so far.
    times: BTreeMap<i32, i64>,
    /// The first displaced offset of each partition that has one.
    stops: BTreeMap<i32, i64>,
}

/// Returns the timestamp, partition and offset of a record that was read.
fn position_of(record: &Record) -> (i64, i32, i64) {
    (record.timestamp.unwrap_or(-1), record.partition.unwrap_or(0), record.offset.unwrap_or(0))
}

impl Merge {
    fn new(limit: usize) -> Merge {
        Merge { selection: Selection::new(limit), times: BTreeMap::new(), stops: BTreeMap::new() }
    }

    fn add(&mut self, record: Record) {
        let (timestamp, partition, offset) = position_of(&record);
        if self.stops.contains_key(&partition) {
            return;
        }
        let time = self.times.entry(partition).or_insert(timestamp);
        *time = timestamp.max(*time);
        self.selection.add((*time, partition, offset), record, |displaced| {
            let (_, partition, offset) = position_of(&displaced);
            self.stops.insert(partition, offset);
        });
    }
}

/// Limits the duration of a page and the rate of a search, and collects the page's warnings.
struct Pacer {
    started: Instant,
    /// `None` unless the scan is a search.
    bytes_per_s: Option<f64>,
    fetched_bytes: usize,
    undecoded: Undecoded,
    warnings: Vec<String>,
}

impl Pacer {
    fn new(options: &ReadOptions, limits: PageLimits) -> Pacer {
        let bytes_per_s = (!options.filter.is_empty()).then_some(limits.search_bytes_per_s);
        Pacer { started: now(), bytes_per_s, fetched_bytes: 0, undecoded: Undecoded::default(), warnings: Vec::new() }
    }

    /// Notes the records that an open transaction hides from `reader`.
    fn note_withheld(&mut self, reader: &RecordReader<'_>) {
        self.warnings.extend(reader.withheld().first().map(|(key, range)| {
            format!("A transaction is open in {key}, so the offsets from {} on are left out.", range.start)
        }));
    }

    /// Accounts for a poll. Returns false if the page's time is over.
    fn has_time_after(&mut self, polled: &Polled) -> bool {
        self.warnings.extend(polled.deleted.iter().map(|(key, range)| {
            format!("The offsets {} to {} of {key} were deleted before they were read.", range.start, range.end - 1)
        }));
        self.undecoded.add(&polled.undecoded);
        self.fetched_bytes += polled.fetched_bytes;
        if let Some(bytes_per_s) = self.bytes_per_s {
            let due = self.started + Duration::from_secs_f64(self.fetched_bytes as f64 / bytes_per_s);
            sleep(due.saturating_duration_since(now()));
        }
        now() < self.started + PAGE_TIME
    }

    fn into_warnings(mut self) -> Vec<String> {
        self.warnings.extend(self.undecoded.warning());
        self.warnings
    }
}

fn offsets_in(ranges: impl Iterator<Item = Range<i64>>) -> u64 {
    ranges.fold(0, |sum, range| sum.saturating_add(range.end.abs_diff(range.start)))
}

impl AdminClient {
    /// Returns the first page of records, or the page at `cursor`. All pages need the same `options`,
    /// which must have an end position.
    pub(crate) fn scan(
        &self,
        topic: &str,
        mut options: ReadOptions,
        cursor: Option<ScanCursor>,
        limits: PageLimits,
    ) -> AdminResult<ScanPage> {
        let mut pacer = Pacer::new(&options, limits);
        let decoder = options.defer_decoding();
        let (mut reader, next_partition) = match cursor {
            Some(cursor) if !cursor.ranges.is_empty() => (cursor.resume(self, topic, options)?, cursor.next_partition),
            _ => {
                let (topic, first) = (self.topic(topic)?, cursor.and_then(|it| it.next_partition).unwrap_or(i32::MIN));
                if options.partitions.is_empty() {
                    options.partitions = topic.partitions.iter().map(|it| it.partition).collect();
                }
                options.partitions.sort_unstable();
                options.partitions.dedup();
                options.partitions.retain(|partition| *partition >= first);
                if options.partitions.is_empty() {
                    return Ok(ScanPage::default());
                }
                let next_partition = options.partitions.get(MAX_PARTITIONS).copied();
                options.partitions.truncate(MAX_PARTITIONS);
                pacer.warnings.extend(next_partition.map(|next| {
                    format!("The records of the partitions from {next} on follow all records of the lower partitions.")
                }));
                (RecordReader::of_topics(self, vec![topic], options)?, next_partition)
            }
        };
        pacer.note_withheld(&reader);
        let before = BTreeMap::from_iter(reader.remaining().map(|(key, range)| (key.partition, range)));
        let mut merge = Merge::new(limits.records);
        while !reader.is_finished() {
            let polled = reader.poll(POLL_BYTES)?;
            let has_time = pacer.has_time_after(&polled);
            polled.records.into_iter().for_each(|record| merge.add(record));
            merge.stops.keys().for_each(|partition| reader.stop(&TopicPartition::new(topic, *partition)));
            if !has_time {
                break;
            }
        }
        let mut records = Vec::from_iter(merge.selection.records.into_values());
        // A search continues on later pages as a rule.
        if !reader.is_finished() && before.len() > 1 && !records.is_empty() && pacer.bytes_per_s.is_none() {
            pacer.warnings.push(UNORDERED.to_owned());
        }
        for displaced in self.decode_page(decoder.as_deref(), &mut records)?.iter().rev() {
            let (_, partition, offset) = position_of(displaced);
            merge.stops.insert(partition, offset);
            reader.stop(&TopicPartition::new(topic, partition));
        }
        let mut cursor = ScanCursor::of(&reader);
        cursor.next_partition = next_partition;
        cursor.ranges.extend(merge.stops.iter().map(|(partition, start)| (*partition, *start..before[partition].end)));
        let remaining = offsets_in(cursor.ranges.iter().map(|(_, range)| range.clone()));
        Ok(ScanPage {
            records,
            cursor: Some(cursor).filter(|it| !it.ranges.is_empty() || it.next_partition.is_some()),
            scanned: offsets_in(before.into_values()).saturating_sub(remaining),
            remaining,
            warnings: pacer.into_warnings(),
        })
    }

    /// Decodes the records of a page. Removes and returns the last ones if they no longer fit.
    fn decode_page(&self, decoder: Option<&dyn RecordDecoder>, records: &mut Vec<Record>) -> AdminResult<Vec<Record>> {
        decoder
            .map_or(Ok(Vec::new()), |decoder| decode_page(decoder, records, PAGE_BYTES, &|bytes| self.reserve(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use records::Data;

    pub(super) fn record(partition: usize, offset: usize, timestamp: i64, bytes: usize) -> Record {
        let (partition, offset, timestamp) = (Some(partition as i32), Some(offset as i64), Some(timestamp));
        Record { partition, offset, timestamp, value: Some(Data(vec![0; bytes])), ..Record::default() }
    }

    /// Pages through `logs` as a scan does, and returns the position of each record in the order of the pages.
    fn paged(logs: &[Vec<Record>], limit: usize) -> Vec<(i64, i32, i64)> {
        let (mut starts, mut all) = (Vec::from_iter(logs.iter().map(|_| 0)), Vec::new());
        while logs.iter().zip(&starts).any(|(log, start)| *start < log.len()) {
            let mut merge = Merge::new(limit);
            logs.iter().zip(&starts).flat_map(|(log, start)| &log[*start..]).for_each(|it| merge.add(it.clone()));
            starts = (0..)
                .zip(logs)
                .map(|(index, log)| merge.stops.get(&index).map_or(log.len(), |it| *it as usize))
                .collect();
            all.extend(merge.selection.records.values().map(position_of));
        }
        all
    }

    #[test]
    fn pages_are_merged_by_time() {
        let logs =
            [0, 1, 2].map(|index| Vec::from_iter((0..20).map(|at| record(index, at, (at * 3 + index) as i64, 1))));
        assert!(paged(&logs, 7).iter().map(|(timestamp, ..)| *timestamp).eq(0..60));
    }

    #[test]
    fn disordered_times_and_large_records_lose_and_repeat_nothing() {
        let log =
            |index| (0..30).map(move |at| record(index, at, (at * 37 + index * 11) as i64 % 23, at % 7 * 200_000));
        let all = paged(&[0, 1, 2].map(|index| Vec::from_iter(log(index))), 5);
        for partition in 0..3 {
            assert!(all.iter().filter(|it| it.1 == partition).map(|it| it.2).eq(0..30));
        }
    }
}
