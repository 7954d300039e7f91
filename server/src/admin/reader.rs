//! Reads the records of a topic, without a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use engine::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use engine::protocol::{ApiKey, ErrorCode};
use engine::record::control::parse_marker;
use engine::record::{BatchError, BatchView, Scratch, TimestampType, batches};

use super::client::{AdminClient, Target};
use super::clock::{now, sleep};
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource};
use super::metadata::{TopicInfo, TopicPartition};
use super::offsets::{OffsetSpec, Position};
use super::records::{Data, Header, Record, RecordFilter};
use super::routing::{Results, omitted};

/// How long a broker holds a fetch when the previous one found no records.
const IDLE_WAIT_MS: i32 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The limit for one decompressed batch.
const MAX_BATCH_BYTES: usize = 256 << 20;

#[derive(Debug)]
pub(crate) struct ReadOptions {
    /// The partitions to read. If empty, all that exist when the reader is created.
    pub partitions: Vec<i32>,
    pub from: Position,
    /// The position before which the reader finishes. `None` waits for new records forever.
    pub until: Option<Position>,
    /// Whether to omit the records of aborted and open transactions.
    pub is_read_committed: bool,
    pub filter: RecordFilter,
}

/// The result of one poll.
#[derive(Debug, Default)]
pub(crate) struct Polled {
    /// In offset order within each partition.
    pub records: Vec<Record>,
    /// The offsets that were deleted before they could be read.
    pub deleted: Vec<(TopicPartition, Range<i64>)>,
}

/// Reads partitions from their leaders, and follows leader changes.
pub(crate) struct RecordReader<'a> {
    admin: &'a AdminClient,
    topic: TopicInfo,
    options: ReadOptions,
    /// The offsets that remain to be read. A finished partition is removed.
    remaining: BTreeMap<TopicPartition, Range<i64>>,
    withheld: Vec<(TopicPartition, Range<i64>)>,
    /// The time of the first failure of each partition that has not been read successfully since.
    failing_since: BTreeMap<TopicPartition, Instant>,
    polls: usize,
    is_idle: bool,
}

/// One partition's part of a fetch response.
struct Fetched {
    batches: Vec<u8>,
    /// The first offset and the producer id of each aborted transaction that overlaps the batches.
    aborted: BTreeSet<(i64, i64)>,
}

impl Fetched {
    fn new(data: &PartitionData<'_>) -> Fetched {
        let slices: Vec<&[u8]> = data.records.iter().flat_map(|records| records.slices()).collect();
        let aborted = data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id));
        Fetched { batches: slices.concat(), aborted: aborted.collect() }
    }
}

impl<'a> RecordReader<'a> {
    /// Resolves the start and end positions. Fails if a partition has no leader, rather than omit its records.
    pub(crate) fn new(admin: &'a AdminClient, topic: &str, options: ReadOptions) -> AdminResult<RecordReader<'a>> {
        let topic = admin.topic(topic)?;
        let mut logs = admin.log_ranges(&topic, &options.partitions)?;
        let wanted_ends = options.until.map(|until| admin.resolve(&logs, until)).transpose()?;
        if options.is_read_committed {
            let stable_ends = admin.every_offset(logs.keys().cloned(), OffsetSpec::LastStable)?;
            for (key, log) in &mut logs {
                log.end = stable_ends[key].clamp(log.start, log.end);
            }
        }
        let (mut remaining, mut withheld) = (BTreeMap::new(), Vec::new());
        for (key, start) in admin.resolve(&logs, options.from)? {
            let (readable_end, wanted_end) = (logs[&key].end, wanted_ends.as_ref().map(|ends| ends[&key]));
            if let Some(wanted_end) = wanted_end.filter(|end| *end > readable_end) {
                withheld.push((key.clone(), readable_end..wanted_end));
            }
            remaining.insert(key, start..wanted_end.map_or(i64::MAX, |end| end.min(readable_end)));
        }
        remaining.retain(|_, range| !range.is_empty());
        let failing_since = BTreeMap::new();
        Ok(RecordReader { admin, topic, options, remaining, withheld, failing_since, polls: 0, is_idle: false })
    }

    /// Returns the offsets before the end position that the reader omits, because they begin with a transaction that
    /// was open when the reader was created. They may include committed records.
    pub(crate) fn withheld(&self) -> &[(TopicPartition, Range<i64>)] {
        &self.withheld
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Fetches once from every leader, and returns the records that pass the filter.
    ///
    /// The returned records occupy at most `max_bytes` plus one record. The fetched batches occupy about a quarter of
    /// that, but at least one batch per leader. A partition fails the poll once it has been unavailable for the
    /// client's timeout.
    pub(crate) fn poll(&mut self, max_bytes: usize) -> AdminResult<Polled> {
        let leaders: BTreeSet<_> = self.topic.partitions.iter().map(|it| it.leader).collect();
        let fetch_bytes = i32::try_from(max_bytes / 4 / leaders.len().max(1)).unwrap_or(i32::MAX).max(1);
        let fetched = self
            .admin
            .per_leader(self.remaining.keys().cloned(), |leader, keys| self.fetch(leader, keys, fetch_bytes))?;
        let (mut polled, mut budget, mut failures) = (Polled::default(), max_bytes.max(1), Vec::new());
        (self.polls, self.is_idle) = (self.polls + 1, true);
        for (key, result) in fetched {
            match result {
                Ok(fetched) => {
                    self.failing_since.remove(&key);
                    self.is_idle &= fetched.batches.is_empty();
                    let range = self.remaining.get_mut(&key).expect("only remaining partitions are fetched");
                    decode(fetched, key.partition, range, &self.options.filter, &mut budget, &mut polled.records)
                        .map_err(|reason| corrupt(&key, range.start, &reason))?;
                }
                Err(error) => failures.push((key, error)),
            }
        }
        self.recover(failures, &mut polled)?;
        self.remaining.retain(|_, range| !range.is_empty());
        Ok(polled)
    }

    fn fetch(
        &self,
        leader: i32,
        keys: &[TopicPartition],
        max_bytes: i32,
    ) -> AdminResult<Results<TopicPartition, Fetched>> {
        let name = self.topic.name.as_str();
        let partitions = keys.iter().map(|key| FetchPartition {
            partition: key.partition,
            fetch_offset: self.remaining[key].start,
            partition_max_bytes: max_bytes,
            ..Default::default()
        });
        let mut partitions = Vec::from_iter(partitions);
        // The first partitions can fill the response, so each takes its turn at the front.
        partitions.rotate_left(self.polls % keys.len());
        let request = FetchRequest {
            max_wait_ms: if self.is_idle { IDLE_WAIT_MS.min(self.admin.timeout_ms() / 2) } else { 0 },
            min_bytes: 1,
            max_bytes,
            isolation_level: self.options.is_read_committed.into(),
            topics: vec![FetchTopic { topic: name.into(), topic_id: self.topic.id, partitions }],
            ..Default::default()
        };
        self.admin.read(Target::Broker(leader), &request, 12..=16, |response| {
            check_error(response.error_code, None)?;
            // A broker that throttles the client responds without partitions.
            let empty = || Ok(Fetched { batches: Vec::new(), aborted: BTreeSet::new() });
            let mut results: BTreeMap<_, _> = keys.iter().map(|key| (key.clone(), empty())).collect();
            results.extend(response.responses.iter().flat_map(|topic| &topic.partitions).map(|it| {
                let checked = check_resource(ApiKey::Fetch, name, it.error_code, None);
                (TopicPartition::new(name, it.partition_index), checked.map(|()| Fetched::new(it)))
            }));
            Ok(results)
        })
    }

    /// Skips the offsets that retention has deleted, and decides whether the other failures may pass.
    fn recover(&mut self, failures: Vec<(TopicPartition, AdminError)>, polled: &mut Polled) -> AdminResult<()> {
        if failures.is_empty() {
            return Ok(());
        }
        self.admin.check_still_exists(&self.topic)?;
        let is_out_of_range = |error: &AdminError| error.code == Some(ErrorCode::OffsetOutOfRange);
        let out_of_range = failures.iter().filter(|(_, error)| is_out_of_range(error)).map(|(key, _)| key.clone());
        let mut starts = self.admin.list_offsets(out_of_range, OffsetSpec::Earliest)?;
        for (key, error) in failures {
            let range = self.remaining.get_mut(&key).ok_or_else(omitted)?;
            if let Some(start) = starts.remove(&key).and_then(Result::ok).filter(|start| start.offset > range.start) {
                polled.deleted.push((key, range.start..start.offset.min(range.end)));
                range.start = start.offset;
                continue;
            }
            let since = *self.failing_since.entry(key.clone()).or_insert_with(now);
            if !(error.may_pass() || is_out_of_range(&error)) || now() >= since + self.admin.timeout() {
                return Err(error.about(key));
            }
        }
        sleep(RETRY_DELAY);
        Ok(())
    }
}

fn corrupt(key: &TopicPartition, offset: i64, reason: &str) -> AdminError {
    AdminError::new(ErrorKind::Other, format!("The batch at offset {offset} of {key} cannot be read: {reason}"))
}

/// Appends the records of `fetched` within `range` to `records` until `budget` is spent, and advances `range`.
///
/// A producer's transactional batches are aborted from the first offset of one of its aborted transactions up to its
/// next abort marker (KIP-98). The broker lists aborted transactions only for a `read_committed` fetch.
fn decode(
    mut fetched: Fetched,
    partition: i32,
    range: &mut Range<i64>,
    filter: &RecordFilter,
    budget: &mut usize,
    records: &mut Vec<Record>,
) -> Result<(), String> {
    let (mut aborting, mut scratch, mut plain) = (BTreeSet::new(), Scratch::new(), Vec::new());
    for batch in batches(&fetched.batches) {
        let batch = match batch {
            // A broker may cut the last batch at the size limit.
            Err(BatchError::Truncated { .. }) => break,
            _ if *budget == 0 || range.is_empty() => break,
            Ok(batch) if batch.crc_ok() => batch,
            Ok(_) => return Err("its checksum is wrong".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        while fetched.aborted.first().is_some_and(|(first_offset, _)| *first_offset <= batch.last_offset()) {
            aborting.extend(fetched.aborted.pop_first().map(|(_, producer_id)| producer_id));
        }
        if batch.attributes().is_control() {
            if parse_marker(&batch).ok().flatten().is_some_and(|marker| !marker.committed) {
                aborting.remove(&batch.producer_id());
            }
        } else if !(batch.attributes().is_transactional() && aborting.contains(&batch.producer_id())) {
            for record in batch.records(&mut scratch, &mut plain, MAX_BATCH_BYTES).map_err(|error| error.to_string())? {
                let record = record.map_err(|error| error.to_string())?;
                let offset = batch.base_offset().wrapping_add(record.offset_delta.into());
                if !range.contains(&offset) {
                    continue;
                }
                if *budget == 0 {
                    return Ok(());
                }
                range.start = offset + 1;
                let record = to_owned(&batch, &record, partition, offset);
                if filter.matches(&record) {
                    *budget = budget.saturating_sub(record.memory_bytes());
                    records.push(record);
                }
            }
        }
        range.start = range.start.max(batch.last_offset().saturating_add(1));
    }
    Ok(())
}

fn to_owned(batch: &BatchView<'_>, record: &engine::record::Record<'_>, partition: i32, offset: i64) -> Record {
    let timestamp = match batch.attributes().timestamp_type() {
        TimestampType::LogAppendTime => batch.max_timestamp(),
        TimestampType::CreateTime => batch.base_timestamp().wrapping_add(record.timestamp_delta),
    };
    Record {
        partition: Some(partition),
        offset: Some(offset),
        timestamp: Some(timestamp),
        key: record.key.map(Data::from),
        value: record.value.map(Data::from),
        headers: record
            .headers()
            .map(|(key, value)| Header { key: key.into(), value: value.map(Data::from) })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use engine::record::BatchBuilder;
    use engine::record::batch::set_base_offset;
    use engine::record::control::{EndTransactionMarker, end_transaction_marker};

    use super::*;

    /// Producer 1 aborts offsets 0 and 1 and commits 5 and 6. Producer 2 commits 2 and 3.
    fn transactions() -> Fetched {
        let data = |producer_id| {
            let mut builder = BatchBuilder::new().producer(producer_id, 0, 0).transactional(true);
            (0..2).for_each(|_| builder.append(0, None, Some(b"v"), &[]));
            builder.finish()
        };
        let marker = |producer_id, committed| {
            end_transaction_marker(
                &EndTransactionMarker { committed, producer_id, producer_epoch: 0, coordinator_epoch: 0 },
                0,
            )
        };
        let log = [
            (0, data(1)),
            (2, data(2)),
            (4, marker(1, false)),
            (5, data(1)),
            (7, marker(1, true)),
            (8, marker(2, true)),
        ];
        let batches = log.map(|(offset, mut batch)| {
            set_base_offset(&mut batch, offset);
            batch
        });
        Fetched { batches: batches.concat(), aborted: BTreeSet::from([(0, 1)]) }
    }

    fn offsets(fetched: Fetched, range: &mut Range<i64>, mut budget: usize) -> Result<Vec<i64>, String> {
        let mut records = Vec::new();
        decode(fetched, 0, range, &RecordFilter::default(), &mut budget, &mut records)?;
        Ok(records.iter().filter_map(|record| record.offset).collect())
    }

    #[test]
    fn aborted_records_and_markers_are_omitted() {
        let mut range = 0..9;
        assert_eq!(offsets(transactions(), &mut range, usize::MAX).unwrap(), [2, 3, 5, 6]);
        assert!(range.is_empty());
        assert_eq!(offsets(transactions(), &mut (3..6), usize::MAX).unwrap(), [3, 5]);
    }

    #[test]
    fn a_small_budget_loses_no_record() {
        let mut range = 0..9;
        let polls: Vec<_> = (0..4).map(|_| offsets(transactions(), &mut range, 1).unwrap()).collect();
        assert_eq!(polls, [[2], [3], [5], [6]]);
    }

    #[test]
    fn a_cut_batch_is_left_for_later_and_a_corrupt_one_is_an_error() {
        let (mut cut, mut range) = (transactions(), 0..9);
        cut.batches.pop();
        assert_eq!((offsets(cut, &mut range, usize::MAX).unwrap().len(), range.start), (4, 8));
        let mut flipped = transactions();
        *flipped.batches.last_mut().unwrap() ^= 1;
        assert!(offsets(flipped, &mut (0..9), usize::MAX).is_err());
    }
}
