//! Reads the records of topics. [`super::member`] adds a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine_client::quota::QuotaLimit;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::protocol::{ApiKey, ErrorCode};
use wire::record::control::parse_marker;
use wire::record::{BatchError, BatchView, CompressionError, Scratch, TimestampType, batches};

use super::client::{AdminClient, Target};
use super::clock::{Backoff, now, sleep};
use super::decoding::{RecordDecoder, Undecoded, decode_and_filter};
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource};
use super::metadata::{TopicInfo, TopicPartition};
use super::offsets::{LogRanges, OffsetSpec, Position};
use super::records::{Data, Header, Record, RecordFilter};
use super::routing::{Results, omitted};

/// How long a broker holds a fetch when the previous one found no records.
const IDLE_WAIT_MS: i32 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a quota may withhold all records, unless the client's timeout is longer. It covers several quota windows.
const MAX_THROTTLED_TIME: Duration = Duration::from_mins(1);
/// The interval at which a reader without an end looks for added partitions.
const NEW_PARTITION_INTERVAL: Duration = Duration::from_secs(3);
/// The limit for one decompressed batch.
const MAX_BATCH_BYTES: usize = 256 << 20;
/// The first limit for decompression. It doubles while a batch does not fit, so that memory is reserved as needed.
const MIN_PLAIN_BYTES: usize = 128 << 10;
/// The memory for decompression, as a multiple of its limit: a growing buffer, and the window of the codec.
const DECOMPRESSION_FACTOR: usize = 3;
/// The smallest part of a fetch that each partition may fill.
const MIN_PARTITION_BYTES: i32 = 128 << 10;

#[derive(Debug)]
pub(crate) struct ReadOptions {
    /// The partitions to read in each topic. If empty, all that exist now, and without `until` also those that are added later.
    pub partitions: Vec<i32>,
    pub from: Position,
    /// The position before which the reader finishes. `None` waits for new records forever.
    pub until: Option<Position>,
    /// Whether to omit the records of aborted and open transactions.
    pub is_read_committed: bool,
    pub filter: RecordFilter,
    /// If set, the filter applies to the decoded forms of the records.
    pub decoder: Option<Arc<dyn RecordDecoder>>,
}

impl ReadOptions {
    /// Takes the decoder out unless the filter needs it, so that the caller can decode only the records that it keeps.
    pub(crate) fn defer_decoding(&mut self) -> Option<Arc<dyn RecordDecoder>> {
        self.decoder.take_if(|_| !self.filter.reads_content())
    }
}

/// The result of one poll.
#[derive(Debug, Default)]
pub(crate) struct Polled {
    /// In offset order within each partition. They name their topic only if the reader has several.
    pub records: Vec<Record>,
    /// The offsets that were deleted before they could be read.
    pub deleted: Vec<(TopicPartition, Range<i64>)>,
    /// The size of the fetched batches.
    pub fetched_bytes: usize,
    pub undecoded: Undecoded,
}

/// Reads partitions from their leaders, and follows leader changes.
pub(crate) struct RecordReader<'a> {
    admin: &'a AdminClient,
    /// By name. There is at least one.
    topics: BTreeMap<String, ReadTopic>,
    options: ReadOptions,
    /// The offsets that remain to be read. A finished partition is removed.
    remaining: BTreeMap<TopicPartition, Range<i64>>,
    withheld: Vec<(TopicPartition, Range<i64>)>,
    cut_short: Vec<(TopicPartition, i64)>,
    /// The offset up to which each partition could be read at its last fetch.
    readable_ends: BTreeMap<TopicPartition, i64>,
    /// The time of the first failure of each partition that has not been read successfully since.
    failing_since: BTreeMap<TopicPartition, Instant>,
    /// `None` if the caller assigns the partitions.
    next_partition_check: Option<Instant>,
    /// One limit serves all leaders, because each poll waits for all of them.
    quota_limit: QuotaLimit,
    /// Since when every poll has been throttled and without records.
    throttled_since: Option<Instant>,
    polls: usize,
    is_idle: bool,
}

struct ReadTopic {
    info: TopicInfo,
    /// The partition count when the reader was created. Later partitions are read from their start.
    initial_partitions: i32,
}

/// One partition's part of a fetch response.
#[derive(Default)]
struct Fetched {
    batches: Vec<u8>,
    /// The first offset and the producer id of each aborted transaction that overlaps the batches.
    aborted: BTreeSet<(i64, i64)>,
    readable_end: i64,
    /// The throttle time of the whole response.
    throttle: Duration,
}

impl Fetched {
    fn new(data: &PartitionData<'_>, is_read_committed: bool, throttle: Duration) -> Fetched {
        let slices: Vec<&[u8]> = data.records.iter().flat_map(|records| records.slices()).collect();
        let aborted = data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id));
        let readable_end = if is_read_committed { data.last_stable_offset } else { data.high_watermark };
        Fetched { batches: slices.concat(), aborted: aborted.collect(), readable_end, throttle }
    }
}

impl<'a> RecordReader<'a> {
    /// Resolves the start and end positions. Fails if a partition has no leader, rather than omit its records.
    pub(crate) fn new(admin: &'a AdminClient, topic: &str, options: ReadOptions) -> AdminResult<RecordReader<'a>> {
        RecordReader::of_topics(admin, vec![admin.topic(topic)?], options)
    }

    /// Like [`RecordReader::new`], for one or more topics that have been described.
    pub(crate) fn of_topics(
        admin: &'a AdminClient,
        topics: Vec<TopicInfo>,
        options: ReadOptions,
    ) -> AdminResult<RecordReader<'a>> {
        let mut starts = BTreeMap::new();
        for topic in &topics {
            starts.append(&mut admin.log_starts(topic, &options.partitions)?);
        }
        let known_ends = admin.known_ends(&starts)?;
        let others = || starts.keys().filter(|key| !known_ends.contains_key(key)).cloned();
        let mut ends = admin.every_offset(others(), OffsetSpec::Latest)?;
        ends.extend(known_ends.iter().map(|(key, it)| (key.clone(), it.high_watermark)));
        let mut logs =
            LogRanges::from_iter(starts.iter().map(|(key, start)| (key.clone(), *start..ends[key].max(*start))));
        // An offset below the log start is kept, so that the first poll reports the deleted offsets.
        let keep_deleted = |position, offset: i64| match position {
            Position::Offset(wanted) => offset.min(wanted),
            _ => offset,
        };
        let mut wanted_ends = options.until.map(|until| admin.resolve(&logs, until)).transpose()?;
        for (until, ends) in options.until.iter().zip(&mut wanted_ends) {
            ends.values_mut().for_each(|end| *end = keep_deleted(*until, *end));
        }
        if options.is_read_committed {
            let mut stable_ends = admin.every_offset(others(), OffsetSpec::LastStable)?;
            stable_ends.extend(known_ends.iter().map(|(key, it)| (key.clone(), it.last_stable_offset)));
            for (key, log) in &mut logs {
                log.end = stable_ends[key].clamp(log.start, log.end);
            }
        }
        let (mut remaining, mut withheld) = (BTreeMap::new(), Vec::new());
        for (key, start) in admin.resolve(&logs, options.from)? {
            let start = keep_deleted(options.from, start);
            let (readable_end, wanted_end) = (logs[&key].end, wanted_ends.as_ref().map(|ends| ends[&key]));
            if let Some(wanted_end) = wanted_end.filter(|end| *end > readable_end) {
                withheld.push((key.clone(), readable_end..wanted_end));
            }
            remaining.insert(key, start..wanted_end.map_or(i64::MAX, |end| end.min(readable_end)));
        }
        remaining.retain(|_, range| !range.is_empty());
        let is_wanted = |key: &TopicPartition| wanted_ends.as_ref().is_some_and(|wanted| wanted[key] >= ends[key]);
        let cut_short = known_ends.keys().filter(|key| is_wanted(key)).map(|key| (key.clone(), ends[key])).collect();
        Ok(RecordReader { withheld, cut_short, ..RecordReader::of_ranges(admin, topics, options, remaining) })
    }

    /// Creates a reader of the given offsets of each partition. The partitions and positions in `options` are ignored.
    pub(crate) fn resume(
        admin: &'a AdminClient,
        topic: TopicInfo,
        options: ReadOptions,
        ranges: impl Iterator<Item = (i32, Range<i64>)>,
    ) -> AdminResult<RecordReader<'a>> {
        let mut remaining = BTreeMap::new();
        for (index, range) in ranges.filter(|(_, range)| !range.is_empty()) {
            remaining.insert(TopicPartition::new(&topic.name, topic.partition(index)?.partition), range);
        }
        Ok(RecordReader::of_ranges(admin, vec![topic], options, remaining))
    }

    /// Creates a reader without an end, which reads only the partitions that are [started](RecordReader::start).
    pub(super) fn unassigned(admin: &'a AdminClient, topics: Vec<TopicInfo>, options: ReadOptions) -> RecordReader<'a> {
        RecordReader { next_partition_check: None, ..RecordReader::of_ranges(admin, topics, options, BTreeMap::new()) }
    }

    fn of_ranges(
        admin: &'a AdminClient,
        topics: Vec<TopicInfo>,
        options: ReadOptions,
        remaining: BTreeMap<TopicPartition, Range<i64>>,
    ) -> RecordReader<'a> {
        assert!(!topics.is_empty(), "a reader has a topic");
        let entry =
            |info: TopicInfo| (info.name.clone(), ReadTopic { initial_partitions: info.partitions.len() as i32, info });
        RecordReader {
            admin,
            topics: topics.into_iter().map(entry).collect(),
            options,
            remaining,
            withheld: Vec::new(),
            cut_short: Vec::new(),
            readable_ends: BTreeMap::new(),
            failing_since: BTreeMap::new(),
            next_partition_check: Some(now()),
            quota_limit: QuotaLimit::default(),
            throttled_since: None,
            polls: 0,
            is_idle: false,
        }
    }

    /// Begins to read `partitions` of one of the reader's topics at their `committed` offsets, and returns the first
    /// offset of each. A partition without such an offset, or with one beyond its end, begins at the position in the
    /// reader's options.
    pub(super) fn start(
        &mut self,
        name: &str,
        partitions: &[i32],
        committed: &BTreeMap<TopicPartition, i64>,
    ) -> AdminResult<Vec<(TopicPartition, i64)>> {
        let topic = &mut self.topics.get_mut(name).expect("the reader has the topic").info;
        // A new partition can reach the group's coordinator before it reaches this client's broker.
        let mut backoff = Backoff::new(self.admin.timeout());
        while partitions.iter().any(|index| topic.partition(*index).is_err()) && backoff.wait() {
            self.admin.check_still_exists(topic)?;
            *topic = self.admin.topic(name)?;
        }
        let logs = self.admin.log_ranges(topic, partitions)?;
        let mut starts = Vec::new();
        for (key, default) in self.admin.resolve(&logs, self.options.from)? {
            let start = committed.get(&key).copied().filter(|offset| *offset <= logs[&key].end).unwrap_or(default);
            self.remaining.insert(key.clone(), start..i64::MAX);
            starts.push((key, start));
        }
        Ok(starts)
    }

    /// Returns the topics, sorted by name.
    pub(super) fn topics(&self) -> impl Iterator<Item = &TopicInfo> {
        self.topics.values().map(|topic| &topic.info)
    }

    /// Returns the first topic, for a caller that reads only one.
    pub(crate) fn topic(&self) -> &TopicInfo {
        self.topics().next().expect("a reader has a topic")
    }

    /// Returns the partition of a record that this reader has returned.
    pub(super) fn partition_of(&self, record: &Record) -> TopicPartition {
        let topic = record.topic.as_ref().unwrap_or(&self.topic().name);
        TopicPartition::new(topic, record.partition.expect("a record that was read has a partition"))
    }

    /// Returns the offsets that remain to be read in each partition that is not finished.
    pub(crate) fn remaining(&self) -> impl Iterator<Item = (&TopicPartition, Range<i64>)> {
        self.remaining.iter().map(|(key, range)| (key, range.clone()))
    }

    /// Makes a reader that follows all partitions begin with those that it does not know yet, at their first offset.
    fn follow_new_partitions(&mut self) {
        if !self.options.partitions.is_empty()
            || self.options.until.is_some()
            || self.next_partition_check.is_none_or(|at| now() < at)
        {
            return;
        }
        self.next_partition_check = Some(now() + NEW_PARTITION_INTERVAL);
        // The fetch reports a deleted topic, a missing permission or a cluster that does not respond.
        let found = self.admin.find_topics(&Vec::from_iter(self.topics.keys().map(String::as_str)));
        for topic in found.unwrap_or_default().into_values().flatten() {
            if let Some(known) = self.topics.get_mut(&topic.name).filter(|known| known.info.id == topic.id) {
                topic.topic_partitions().for_each(|key| _ = self.remaining.entry(key).or_insert(0..i64::MAX));
                known.info = topic;
            }
        }
    }

    /// Stops reading a partition.
    pub(crate) fn stop(&mut self, partition: &TopicPartition) {
        self.remaining.remove(partition);
    }

    /// Reads the offsets `range` of a partition next, in place of those that remain. `range` must not be empty.
    pub(crate) fn seek(&mut self, partition: TopicPartition, range: Range<i64>) {
        self.remaining.insert(partition, range);
    }

    /// Returns the number of offsets that were readable at the last poll and have not been read.
    pub(crate) fn backlog(&self) -> u64 {
        let unread = self.remaining.iter().filter_map(|(key, range)| Some(range.start..*self.readable_ends.get(key)?));
        unread.filter(|range| !range.is_empty()).map(|range| range.end.abs_diff(range.start)).sum()
    }

    /// Skips to the end of each partition that was more than `max_lag` offsets ahead at the last poll. Returns the number
    /// of skipped offsets.
    pub(crate) fn skip_backlog(&mut self, max_lag: i64) -> u64 {
        let mut skipped = 0;
        for (key, range) in &mut self.remaining {
            if let Some(end) = self.readable_ends.get(key).filter(|end| end.saturating_sub(range.start) > max_lag) {
                skipped += end.abs_diff(std::mem::replace(&mut range.start, *end));
            }
        }
        skipped
    }

    /// Returns the offsets before the end position that the reader omits, because they begin with a transaction that
    /// was open when the reader was created. They may include committed records.
    pub(crate) fn withheld(&self) -> &[(TopicPartition, Range<i64>)] {
        &self.withheld
    }

    /// Returns the partitions that may have committed records after the end at which the reader stops, each with that
    /// end. Their leader is new, and cannot tell until a replica returns.
    pub(crate) fn cut_short(&self) -> &[(TopicPartition, i64)] {
        &self.cut_short
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Fetches once from every leader, and returns the records that pass the filter.
    ///
    /// The returned records occupy at most `max_bytes` plus one record. The fetched batches occupy about a quarter of
    /// that, but at least one batch per leader. A partition fails the poll once it has been unavailable for the
    /// client's timeout. Decoded forms may occupy about `max_bytes` more.
    pub(crate) fn poll(&mut self, max_bytes: usize) -> AdminResult<Polled> {
        self.follow_new_partitions();
        let leaders: BTreeSet<_> = self.topics().flat_map(|topic| &topic.partitions).map(|it| it.leader).collect();
        let fetch_bytes = i32::try_from(max_bytes / 4 / leaders.len().max(1)).unwrap_or(i32::MAX).max(1);
        let fetched = self
            .admin
            .per_leader(self.remaining.keys().cloned(), |leader, keys| self.fetch(leader, keys, fetch_bytes))?;
        let (mut polled, mut failures, admin) = (Polled::default(), Vec::new(), self.admin);
        let reserve = |bytes| admin.reserve(bytes);
        let mut decoder = BatchDecoder::new(&self.options.filter, max_bytes.max(1), &reserve);
        decoder.record_decoder = self.options.decoder.as_deref();
        (self.polls, self.is_idle) = (self.polls + 1, true);
        let mut throttle = Duration::ZERO;
        for (key, result) in fetched {
            match result {
                Ok(fetched) => {
                    self.failing_since.remove(&key);
                    throttle = throttle.max(fetched.throttle);
                    self.is_idle &= fetched.batches.is_empty();
                    polled.fetched_bytes += fetched.batches.len();
                    self.readable_ends.insert(key.clone(), fetched.readable_end);
                    let range = self.remaining.get_mut(&key).expect("only remaining partitions are fetched");
                    decoder.topic = (self.topics.len() > 1).then(|| key.topic.clone());
                    decoder.decode(fetched, key.partition, range).map_err(|error| {
                        error.about(format_args!("The batch at offset {} of {key} cannot be read", range.start))
                    })?;
                }
                Err(error) => failures.push((key, error)),
            }
        }
        polled.records = decoder.records;
        if decoder.has_framed_records {
            self.decode_records(&mut polled, max_bytes)?;
        }
        self.follow_quota(fetch_bytes as usize, polled.fetched_bytes, throttle)?;
        self.recover(failures, &mut polled)?;
        // A reader whose first offset was beyond the end of a partition has begun at that end.
        if let (Position::Offset(first), Some(_)) = (self.options.from, self.next_partition_check) {
            let first_of = |key: &TopicPartition| match key.partition < self.topics[&key.topic].initial_partitions {
                true => first,
                false => 0,
            };
            polled.records.retain(|record| record.offset >= Some(first_of(&self.partition_of(record))));
            polled.deleted.retain_mut(|(key, offsets)| {
                offsets.start = offsets.start.max(first_of(key));
                offsets.start < offsets.end
            });
        }
        self.remaining.retain(|_, range| !range.is_empty());
        Ok(polled)
    }

    /// Adapts the next fetches to a poll that has `received` bytes, and could have had `max_bytes` without a quota.
    fn follow_quota(&mut self, max_bytes: usize, received: usize, throttle: Duration) -> AdminResult<()> {
        self.quota_limit.on_response(max_bytes.min(self.quota_limit.bytes()), received, throttle);
        if throttle.is_zero() || received > 0 {
            self.throttled_since = None;
            return Ok(());
        }
        if now() >= *self.throttled_since.get_or_insert_with(now) + self.admin.timeout().max(MAX_THROTTLED_TIME) {
            let message = "A quota keeps withholding all records. Raise this client's consumer_byte_rate, so that the \
                           largest batch fits into ten seconds of it";
            return Err(AdminError::new(ErrorKind::Other, message));
        }
        sleep(RETRY_DELAY);
        Ok(())
    }

    /// Decodes and filters the polled records. Those beyond the limits of decoding are left for the next poll.
    fn decode_records(&mut self, polled: &mut Polled, max_bytes: usize) -> AdminResult<()> {
        let Some(decoder) = self.options.decoder.as_deref() else { return Ok(()) };
        let reserve = |bytes| self.admin.reserve(bytes);
        let records = std::mem::take(&mut polled.records);
        let filtered = decode_and_filter(decoder, &self.options.filter, records, max_bytes, &reserve)?;
        for record in &filtered.rest {
            let key = self.partition_of(record);
            if let Some((range, offset)) = self.remaining.get_mut(&key).zip(record.offset) {
                range.start = range.start.min(offset);
            }
        }
        polled.records = filtered.matching;
        polled.undecoded = filtered.undecoded;
        Ok(())
    }

    fn fetch(
        &self,
        leader: i32,
        keys: &[TopicPartition],
        max_bytes: i32,
    ) -> AdminResult<Results<TopicPartition, Fetched>> {
        let partition = |key: &TopicPartition| FetchPartition {
            partition: key.partition,
            fetch_offset: self.remaining[key].start,
            partition_max_bytes: (max_bytes / keys.len() as i32).max(MIN_PARTITION_BYTES),
            ..Default::default()
        };
        let mut topics = Vec::from_iter(TopicPartition::by_topic(keys).map(|(name, keys)| FetchTopic {
            topic: name.into(),
            topic_id: self.topics[name].info.id,
            partitions: keys.iter().map(partition).collect(),
        }));
        // The first partitions can fill the response, so each takes its turn at the front.
        let topic_count = topics.len();
        topics.rotate_left(self.polls % topic_count);
        for FetchTopic { partitions, .. } in &mut topics {
            let turn = self.polls / topic_count % partitions.len();
            partitions.rotate_left(turn);
        }
        let request = FetchRequest {
            max_wait_ms: if self.is_idle { IDLE_WAIT_MS.min(self.admin.timeout_ms() / 2) } else { 0 },
            min_bytes: 1,
            max_bytes: self.quota_limit.bytes().min(max_bytes as usize) as i32,
            isolation_level: self.options.is_read_committed.into(),
            topics,
            ..Default::default()
        };
        self.admin.read(Target::Broker(leader), &request, 12..=16, |response| {
            check_error(response.error_code, None)?;
            let throttle = Duration::from_millis(response.throttle_time_ms.max(0) as u64);
            // A broker that throttles the client responds without partitions.
            let mut results: BTreeMap<_, _> =
                keys.iter().map(|key| (key.clone(), Ok(Fetched { throttle, ..Fetched::default() }))).collect();
            for topic in &response.responses {
                // From version 13 on, a response has the topic's id in place of its name.
                let is_named = |it: &&TopicInfo| it.name == *topic.topic || it.id == topic.topic_id;
                let name = &self.topics().find(is_named).ok_or_else(omitted)?.name;
                results.extend(topic.partitions.iter().map(|it| {
                    let checked = check_resource(ApiKey::Fetch, name, it.error_code, None);
                    let fetched = checked.map(|()| Fetched::new(it, self.options.is_read_committed, throttle));
                    (TopicPartition::new(name, it.partition_index), fetched)
                }));
            }
            Ok(results)
        })
    }

    /// Skips the offsets that retention has deleted, and decides whether the other failures may pass.
    fn recover(&mut self, failures: Vec<(TopicPartition, AdminError)>, polled: &mut Polled) -> AdminResult<()> {
        if failures.is_empty() {
            return Ok(());
        }
        for name in BTreeSet::from_iter(failures.iter().map(|(key, _)| &key.topic)) {
            self.admin.check_still_exists(&self.topics[name].info)?;
        }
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

fn corrupt(reason: impl ToString) -> AdminError {
    AdminError::new(ErrorKind::Other, reason.to_string())
}

/// Collects the matching records of one poll.
struct BatchDecoder<'a> {
    filter: &'a RecordFilter,
    /// If set, the records that name a schema are also collected if only their decoded form can match.
    record_decoder: Option<&'a dyn RecordDecoder>,
    has_framed_records: bool,
    /// The value of [`Record::topic`] for the next records.
    topic: Option<String>,
    /// The bytes that may still be collected.
    budget: usize,
    reserve: &'a dyn Fn(usize) -> AdminResult<()>,
    /// The size of a decompressed batch for which memory is reserved.
    plain_limit: usize,
    records: Vec<Record>,
}

impl<'a> BatchDecoder<'a> {
    fn new(filter: &'a RecordFilter, budget: usize, reserve: &'a dyn Fn(usize) -> AdminResult<()>) -> BatchDecoder<'a> {
        BatchDecoder {
            filter,
            record_decoder: None,
            has_framed_records: false,
            topic: None,
            budget,
            reserve,
            plain_limit: 0,
            records: Vec::new(),
        }
    }

    /// Collects the records of `fetched` within `range` until the budget is spent, and advances `range`.
    ///
    /// A producer's transactional batches are aborted from the first offset of one of its aborted transactions up to its
    /// next abort marker (KIP-98). The broker lists aborted transactions only for a `read_committed` fetch.
    fn decode(&mut self, mut fetched: Fetched, partition: i32, range: &mut Range<i64>) -> AdminResult<()> {
        let (mut aborting, mut scratch, mut plain) = (BTreeSet::new(), Scratch::new(), Vec::new());
        for batch in batches(&fetched.batches) {
            let batch = match batch {
                // A broker may cut the last batch at the size limit.
                Err(BatchError::Truncated { .. }) => break,
                _ if self.budget == 0 || range.is_empty() => break,
                Ok(batch) if batch.crc_ok() => batch,
                Ok(_) => return Err(corrupt("its checksum is wrong")),
                Err(error) => return Err(corrupt(error)),
            };
            while fetched.aborted.first().is_some_and(|(first_offset, _)| *first_offset <= batch.last_offset()) {
                aborting.extend(fetched.aborted.pop_first().map(|(_, producer_id)| producer_id));
            }
            if batch.attributes().is_control() {
                if parse_marker(&batch).ok().flatten().is_some_and(|marker| !marker.committed) {
                    aborting.remove(&batch.producer_id());
                }
            } else if !(batch.attributes().is_transactional() && aborting.contains(&batch.producer_id())) {
                let records = loop {
                    match batch.records(&mut scratch, &mut plain, self.plain_limit) {
                        Err(CompressionError::TooLarge(_)) if self.plain_limit < MAX_BATCH_BYTES => {
                            self.raise_limit()?
                        }
                        records => break records.map_err(corrupt)?,
                    }
                };
                for record in records {
                    let record = record.map_err(corrupt)?;
                    let offset = batch.base_offset().wrapping_add(record.offset_delta.into());
                    if !range.contains(&offset) {
                        continue;
                    }
                    if self.budget == 0 {
                        return Ok(());
                    }
                    let is_framed = self.record_decoder.is_some_and(|decoder| decoder.is_framed(&record));
                    if is_framed && self.filter.matches_headers(&record) || self.filter.matches(&record) {
                        self.has_framed_records |= is_framed;
                        let bytes = owned_bytes(&record) + self.topic.as_ref().map_or(0, String::len);
                        (self.reserve)(bytes)?;
                        self.budget = self.budget.saturating_sub(bytes);
                        let topic = self.topic.clone();
                        self.records.push(Record { topic, ..to_owned(&batch, &record, partition, offset) });
                    }
                    range.start = offset + 1;
                }
            }
            range.start = range.start.max(batch.last_offset().saturating_add(1));
        }
        Ok(())
    }

    fn raise_limit(&mut self) -> AdminResult<()> {
        let more = self.plain_limit.max(MIN_PLAIN_BYTES);
        (self.reserve)(more * DECOMPRESSION_FACTOR)?;
        self.plain_limit += more;
        Ok(())
    }
}

/// Returns [`Record::memory_bytes`] for the copy of `record`.
fn owned_bytes(record: &wire::record::Record<'_>) -> usize {
    let length = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
    let headers = record.headers().map(|(name, value)| size_of::<Header>() + name.len() + length(value));
    size_of::<Record>() + length(record.key) + length(record.value) + headers.sum::<usize>()
}

fn to_owned(batch: &BatchView<'_>, record: &wire::record::Record<'_>, partition: i32, offset: i64) -> Record {
    let timestamp = match batch.attributes().timestamp_type() {
        TimestampType::LogAppendTime => batch.max_timestamp(),
        TimestampType::CreateTime => batch.base_timestamp().wrapping_add(record.timestamp_delta),
    };
    // Spare capacity would exceed the reservation of `owned_bytes`.
    let mut headers = Vec::with_capacity(record.headers().count());
    headers.extend(record.headers().map(|(key, value)| Header { key: key.into(), value: value.map(Data::from) }));
    Record {
        partition: Some(partition),
        offset: Some(offset),
        timestamp: Some(timestamp),
        key: record.key.map(Data::from),
        value: record.value.map(Data::from),
        headers,
        ..Record::default()
    }
}

#[cfg(test)]
mod tests {
    use wire::record::batch::set_base_offset;
    use wire::record::control::{EndTransactionMarker, end_transaction_marker};
    use wire::record::{BatchBuilder, Codec};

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
        Fetched { batches: batches.concat(), aborted: BTreeSet::from([(0, 1)]), readable_end: 9, ..Fetched::default() }
    }

    fn offsets(fetched: Fetched, range: &mut Range<i64>, budget: usize) -> AdminResult<Vec<i64>> {
        let filter = RecordFilter::default();
        let mut decoder = BatchDecoder::new(&filter, budget, &|_| Ok(()));
        decoder.decode(fetched, 0, range)?;
        Ok(decoder.records.iter().filter_map(|record| record.offset).collect())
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
    fn the_headers_of_a_record_fit_into_its_reservation() {
        let mut builder = BatchBuilder::new();
        builder.append(0, None, None, &vec![(&b""[..], None); 1_025]);
        let filter = RecordFilter::default();
        let reserved = std::cell::Cell::new(0);
        let reserve = |bytes| {
            reserved.set(bytes);
            Ok(())
        };
        let mut decoder = BatchDecoder::new(&filter, 1, &reserve);
        decoder.decode(Fetched { batches: builder.finish(), ..Fetched::default() }, 0, &mut (0..1)).unwrap();
        assert!(decoder.records[0].headers.capacity() * size_of::<Header>() <= reserved.get());
    }

    #[test]
    fn a_compressed_batch_expands_only_into_reserved_memory() {
        for codec in Codec::ALL.into_iter().filter(|codec| *codec != Codec::None) {
            let mut builder = BatchBuilder::new().codec(codec);
            builder.append(0, None, Some(&vec![0; 1 << 20]), &[]);
            let (batches, filter) = (builder.finish(), RecordFilter::default());
            let decode_within = |limit: usize| {
                let left = std::cell::Cell::new(limit);
                let reserve = |bytes| left.get().checked_sub(bytes).map(|rest| left.set(rest)).ok_or_else(omitted);
                let fetched = Fetched { batches: batches.clone(), ..Fetched::default() };
                BatchDecoder::new(&filter, 1, &reserve).decode(fetched, 0, &mut (0..1))
            };
            assert_eq!((decode_within(4 << 20), decode_within(8 << 20)), (Err(omitted()), Ok(())), "{codec:?}");
        }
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
