//! Reads the records of topics. [`super::member`] adds a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog_broker::http_memory::RequestMemory;
use engine_client::quota::QuotaLimit;
use records::{BatchDecoder, DecodeError, Fetched, Record, RecordFilter};
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::protocol::{ApiKey, ErrorCode, Uuid};

use super::client::{AdminClient, Target};
use super::clock::{Backoff, now, sleep};
use super::decoding::{RecordDecoder, Undecoded, decode_and_filter};
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource};
use super::metadata::{TopicInfo, TopicPartition};
use super::offsets::{LogRanges, OffsetSpec, Position};
use super::routing::{Results, omitted};

/// How long a broker holds a fetch when the previous one found no records.
const IDLE_WAIT_MS: i32 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a quota may withhold all records, unless the client's timeout is longer. It covers several quota windows.
const MAX_THROTTLED_TIME: Duration = Duration::from_mins(1);
/// The interval at which a reader without an end looks for added partitions.
const NEW_PARTITION_INTERVAL: Duration = Duration::from_secs(3);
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
    /// The names of the topics by their ids.
    names: BTreeMap<Uuid, String>,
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
        let selected = topics.iter().map(|topic| topic.select(&options.partitions)).collect::<AdminResult<Vec<_>>>()?;
        let starts = admin.every_offset(selected.into_iter().flatten(), OffsetSpec::Earliest)?;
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
            names: topics.iter().map(|topic| (topic.id, topic.name.clone())).collect(),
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

    /// Returns the offset at which a group begins in each of `partitions`, and the number of offsets that it skips
    /// there.
    ///
    /// A partition without a `committed` offset, or with one beyond its end, begins at the position in the reader's
    /// options. A partition that is newer than the reader begins at its start instead.
    pub(super) fn group_starts(
        &self,
        partitions: &[TopicPartition],
        committed: &BTreeMap<TopicPartition, i64>,
    ) -> AdminResult<BTreeMap<TopicPartition, (i64, i64)>> {
        let mut logs = self.admin.log_ranges_of(partitions.to_vec())?;
        let mut starts = BTreeMap::new();
        logs.retain(|key, log| {
            let added_start = self.is_added(key).then_some(log.start);
            let start = committed.get(key).copied().filter(|offset| *offset <= log.end).or(added_start);
            starts.extend(start.map(|start| (key.clone(), (start, 0))));
            start.is_none()
        });
        for (key, start) in self.admin.resolve(&logs, self.options.from)? {
            let skipped = start - logs[&key].start;
            starts.insert(key, (start, skipped));
        }
        Ok(starts)
    }

    /// Begins to read `partitions` of the reader's topics at their [starts](RecordReader::group_starts), and returns
    /// those.
    pub(super) fn start(
        &mut self,
        partitions: &[TopicPartition],
        committed: &BTreeMap<TopicPartition, i64>,
    ) -> AdminResult<Vec<(TopicPartition, i64)>> {
        // A new partition can reach the group's coordinator before it reaches this client's broker.
        let mut backoff = Backoff::new(self.admin.timeout());
        while partitions.iter().any(|key| self.topics[&key.topic].info.partition(key.partition).is_err())
            && backoff.wait()
        {
            let known = TopicPartition::by_topic(partitions).map(|(name, _)| &self.topics[name].info);
            for topic in self.admin.current_topics(&Vec::from_iter(known))? {
                self.topics.entry(topic.name.clone()).and_modify(|known| known.info = topic);
            }
        }
        let starts = self.group_starts(partitions, committed)?;
        self.remaining.extend(starts.iter().map(|(key, (start, _))| (key.clone(), *start..i64::MAX)));
        Ok(starts.into_iter().map(|(key, (start, _))| (key, start)).collect())
    }

    /// Returns true if the partition is newer than the reader.
    fn is_added(&self, key: &TopicPartition) -> bool {
        key.partition >= self.topics[&key.topic].initial_partitions
    }

    /// Returns the offset below which no record of the partition is returned. A reader whose first offset was beyond
    /// the end of a partition has begun at that end.
    fn min_offset(&self, key: &TopicPartition) -> i64 {
        match (self.options.from, self.next_partition_check) {
            (Position::Offset(first), Some(_)) if !self.is_added(key) => first,
            _ => 0,
        }
    }

    /// Returns the reader's topic that has `id`.
    pub(super) fn topic_with_id(&self, id: Uuid) -> Option<&TopicInfo> {
        Some(&self.topics[self.names.get(&id)?].info)
    }

    /// Returns the id of one of the reader's topics.
    pub(super) fn id_of(&self, name: &str) -> Uuid {
        self.topics[name].info.id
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
        // This runs for each record.
        let is_measured = RequestMemory::with_current(|memory| memory.is_some());
        let reserve = |bytes| if is_measured { admin.reserve(bytes).map_err(|error| error.message) } else { Ok(()) };
        let record_decoder = self.options.decoder.as_deref();
        let is_framed = record_decoder.map(|it| |record: &wire::record::Record<'_>| it.is_framed(record));
        let mut decoder = BatchDecoder::new(&self.options.filter, max_bytes.max(1), &reserve);
        decoder.is_framed = is_framed.as_ref().map(|it| it as _);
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
                    decoder.min_offset = self.min_offset(&key);
                    let range = self.remaining.get_mut(&key).expect("only remaining partitions are fetched");
                    decoder.topic = (self.topics.len() > 1).then(|| key.topic.clone());
                    decoder.decode(fetched, key.partition, range).map_err(|error| {
                        let error = match error {
                            DecodeError::Corrupt(reason) => AdminError::new(ErrorKind::Other, reason),
                            DecodeError::Overloaded(reason) => AdminError::new(ErrorKind::Overloaded, reason),
                        };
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
        polled.deleted.retain_mut(|(key, offsets)| {
            offsets.start = offsets.start.max(self.min_offset(key));
            offsets.start < offsets.end
        });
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
                keys.iter().map(|key| (key.clone(), Ok(Fetched::empty(throttle)))).collect();
            for topic in &response.responses {
                // From version 13 on, a response has the topic's id in place of its name.
                let named = self.topics.get(&*topic.topic).map(|it| &it.info);
                let name = &named.or_else(|| self.topic_with_id(topic.topic_id)).ok_or_else(omitted)?.name;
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
        let names = BTreeSet::from_iter(failures.iter().map(|(key, _)| &key.topic));
        self.admin.current_topics(&Vec::from_iter(names.into_iter().map(|name| &self.topics[name].info)))?;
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
