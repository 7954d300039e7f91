//! Looks up the offsets of partitions.

mod ages;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use units::time;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::{ApiKey, ErrorCode};

use super::client::{AdminClient, Target};
use super::clock::{Backoff, wall_clock_ms};
use super::error::{AdminError, AdminResult, check_resource};
use super::metadata::{TopicInfo, TopicPartition};
use super::routing::Results;

/// The `replica_id` with which ListOffsets asks as a consumer, and as a tool that may also ask followers.
const CONSUMER_ID: i32 = -1;
const DEBUGGING_REPLICA_ID: i32 = -2;
/// How long a reader waits for a new leader to report the latest offset. That takes one commit, or else a whole outage.
const NEW_LEADER_WAIT: Duration = Duration::from_secs(2);

/// An offset is taken for a Unix time if that time is at most this far from now.
const YEAR_MS: u64 = 366 * 86_400_000;

/// The offset to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OffsetSpec {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// The last stable offset, at which a `read_committed` consumer stops.
    LastStable,
    /// The first record with at least this timestamp, in milliseconds since the Unix epoch.
    Timestamp(i64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct ListedOffset {
    /// The offset, or -1 if no record is as late as an [`OffsetSpec::Timestamp`].
    pub offset: i64,
    /// The record's timestamp for an [`OffsetSpec::Timestamp`], otherwise -1.
    pub timestamp: i64,
    pub leader_epoch: i32,
}

/// A position in each partition of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    Earliest,
    Latest,
    Offset(i64),
    /// This many offsets before the end.
    BeforeEnd(i64),
    /// The first record with at least this timestamp, in milliseconds since the Unix epoch, or else the end.
    Time(i64),
}

/// Writes the form that the parser reads back. A time is absolute.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Position::Earliest => f.write_str("earliest"),
            Position::Latest => f.write_str("latest"),
            Position::Offset(offset) => offset.fmt(f),
            Position::BeforeEnd(count) => write!(f, "-{count}"),
            Position::Time(ms) => f.write_str(&time::format(ms)),
        }
    }
}

impl Position {
    /// Returns the position as it was understood, such as `offset 1,200` or `2026-03-01T12:00:00Z (7 d ago)`.
    pub(crate) fn describe(self) -> String {
        match self {
            Position::Earliest => "the start".to_owned(),
            Position::Latest => "the end".to_owned(),
            Position::Offset(offset) => format!("offset {}", units::number(offset)),
            Position::BeforeEnd(count) => format!("{} before the end", units::count(count, "offset")),
            Position::Time(ms) => {
                let now_ms = wall_clock_ms();
                let distance = units::duration(Duration::from_secs(ms.abs_diff(now_ms) / 1_000));
                if ms > now_ms { format!("{self} (in {distance})") } else { format!("{self} ({distance} ago)") }
            }
        }
    }
}

/// Refuses an offset that is beyond all `ends`, and that is a recent Unix time in any unit from seconds to nanoseconds.
pub(super) fn check_not_a_time(offset: i64, mut ends: impl Iterator<Item = i64>) -> AdminResult<()> {
    let now_ms = wall_clock_ms();
    let as_time = [offset.saturating_mul(1_000), offset, offset / 1_000, offset / 1_000_000];
    let as_time = as_time.into_iter().find(|ms| ms.abs_diff(now_ms) <= YEAR_MS);
    match as_time {
        Some(ms) if ends.all(|end| offset > end) => Err(AdminError::invalid(format!(
            "Offset {offset} is beyond the end of the log, and looks like a Unix time. For that time, write {} or @{ms}",
            time::format(ms)
        ))),
        _ => Ok(()),
    }
}

/// The start and end offsets of partitions.
pub(super) type LogRanges = BTreeMap<TopicPartition, Range<i64>>;

/// The offsets that a leader serves although it cannot report the latest offset. Committed records may follow them.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownEnds {
    pub high_watermark: i64,
    pub last_stable_offset: i64,
}

impl AdminClient {
    /// Returns the known ends of those partitions in `starts` whose new leader is below the minimum ISR size. `starts`
    /// has the log start offsets.
    pub(super) fn known_ends(
        &self,
        starts: &BTreeMap<TopicPartition, i64>,
    ) -> AdminResult<BTreeMap<TopicPartition, KnownEnds>> {
        let mut pending = Vec::from_iter(starts.keys().cloned());
        let mut backoff = Backoff::new(NEW_LEADER_WAIT.min(self.timeout()));
        loop {
            let mut latest = self.list_offsets(pending, OffsetSpec::Latest)?;
            latest.retain(|_, it| it.as_ref().is_err_and(|error| error.code == Some(ErrorCode::OffsetNotAvailable)));
            pending = latest.into_keys().collect();
            if pending.is_empty() {
                return Ok(BTreeMap::new());
            }
            if !backoff.wait() {
                break;
            }
        }
        let fetched = self.per_leader(pending, |leader, partitions| {
            let partition = |it: &TopicPartition| FetchPartition {
                partition: it.partition,
                fetch_offset: starts[it],
                ..Default::default()
            };
            let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| FetchTopic {
                topic: name.into(),
                partitions: partitions.iter().map(partition).collect(),
                ..Default::default()
            });
            let request = FetchRequest { max_bytes: 1, topics: topics.collect(), ..Default::default() };
            self.read(Target::Broker(leader), &request, 12..=12, |response| {
                let mut results = Results::new();
                for topic in &response.responses {
                    for it in &topic.partitions {
                        let ends =
                            KnownEnds { high_watermark: it.high_watermark, last_stable_offset: it.last_stable_offset };
                        let checked = check_resource(ApiKey::Fetch, &topic.topic, it.error_code, None);
                        results.insert(TopicPartition::new(&*topic.topic, it.partition_index), checked.map(|()| ends));
                    }
                }
                Ok(results)
            })
        })?;
        Ok(fetched.into_iter().filter_map(|(key, ends)| Some((key, ends.ok()?))).collect())
    }

    /// Returns the offsets from the log start to the high watermark of `partitions`, or else of all partitions.
    pub(super) fn log_ranges(&self, topic: &TopicInfo, partitions: &[i32]) -> AdminResult<LogRanges> {
        self.log_ranges_of(topic.select(partitions)?)
    }

    /// Like [`AdminClient::log_ranges`], for partitions of any topics.
    pub(super) fn log_ranges_of(&self, partitions: Vec<TopicPartition>) -> AdminResult<LogRanges> {
        let starts = self.every_offset(partitions.into_iter(), OffsetSpec::Earliest)?;
        let ends = self.every_offset(starts.keys().cloned(), OffsetSpec::Latest)?;
        Ok(starts.into_iter().zip(ends.into_values()).map(|((key, start), end)| (key, start..end.max(start))).collect())
    }

    /// Returns the offset of `position` in each partition, moved into the partition's range if it is outside.
    pub(super) fn resolve(&self, logs: &LogRanges, position: Position) -> AdminResult<BTreeMap<TopicPartition, i64>> {
        if let Position::Offset(offset) = position
            && !logs.is_empty()
        {
            check_not_a_time(offset, logs.values().map(|log| log.end))?;
        }
        let by_time = match position {
            Position::Time(ms) => self.every_offset(logs.keys().cloned(), OffsetSpec::Timestamp(ms))?,
            _ => BTreeMap::new(),
        };
        let offsets = logs.iter().map(|(key, log)| {
            let offset = match position {
                Position::Earliest => log.start,
                Position::Latest => log.end,
                Position::Offset(offset) => offset,
                Position::BeforeEnd(count) => log.end.saturating_sub(count),
                Position::Time(_) => Some(by_time[key]).filter(|offset| *offset >= 0).unwrap_or(log.end),
            };
            (key.clone(), offset.clamp(log.start, log.end))
        });
        Ok(offsets.collect())
    }

    /// Like [`AdminClient::list_offsets`], but needs every partition, and so waits for elections until the timeout.
    /// A broker limits the time that it spends on one request, so the rest is requested again while there is progress.
    pub(super) fn every_offset(
        &self,
        partitions: impl Iterator<Item = TopicPartition>,
        spec: OffsetSpec,
    ) -> AdminResult<BTreeMap<TopicPartition, i64>> {
        let (mut pending, mut offsets) = (Vec::from_iter(partitions), BTreeMap::new());
        let mut backoff = Backoff::new(self.timeout());
        loop {
            let mut failure = None;
            let mut timeout = None;
            let known = offsets.len();
            for (key, result) in self.list_offsets(std::mem::take(&mut pending), spec)? {
                match result {
                    Ok(listed) => offsets.extend([(key, listed.offset)]),
                    Err(error) if error.code == Some(ErrorCode::RequestTimedOut) => {
                        timeout.get_or_insert_with(|| error.about(&key));
                        pending.push(key);
                    }
                    Err(error) if !error.is_transient() => return Err(error.about(key)),
                    Err(error) => {
                        failure.get_or_insert_with(|| error.about(&key));
                        pending.push(key);
                    }
                }
            }
            match timeout {
                Some(_) if offsets.len() > known => continue,
                Some(error) if matches!(spec, OffsetSpec::Timestamp(_)) => {
                    return Err(error.and("If the topic is tiered, run `corelog remote status` and raise --timeout"));
                }
                Some(error) => return Err(error),
                None => {}
            }
            match failure {
                Some(_) if backoff.wait() => {}
                Some(error) => return Err(error),
                None => return Ok(offsets),
            }
        }
    }

    /// Looks up one offset of each partition, with one request per leader. A partition without a reachable leader gets
    /// an error and does not affect the others.
    pub(crate) fn list_offsets(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
        spec: OffsetSpec,
    ) -> AdminResult<Results<TopicPartition, ListedOffset>> {
        self.per_leader(partitions, |leader, partitions| self.ask_offsets(leader, partitions, spec, CONSUMER_ID))
    }

    /// Looks up the log end offsets of replicas on `broker`, which need not lead them.
    pub(super) fn replica_ends(
        &self,
        broker: i32,
        partitions: &[TopicPartition],
    ) -> AdminResult<Results<TopicPartition, ListedOffset>> {
        self.ask_offsets(broker, partitions, OffsetSpec::Latest, DEBUGGING_REPLICA_ID)
    }

    /// Asks `broker` once for the high watermarks of `partitions`, which it leads.
    pub(super) fn latest_offsets(
        &self,
        broker: i32,
        partitions: &[TopicPartition],
    ) -> AdminResult<Results<TopicPartition, ListedOffset>> {
        self.ask_offsets(broker, partitions, OffsetSpec::Latest, CONSUMER_ID)
    }

    fn ask_offsets(
        &self,
        broker: i32,
        partitions: &[TopicPartition],
        spec: OffsetSpec,
        replica_id: i32,
    ) -> AdminResult<Results<TopicPartition, ListedOffset>> {
        let (timestamp, isolation_level) = match spec {
            OffsetSpec::Earliest => (-2, 0),
            OffsetSpec::Latest => (-1, 0),
            OffsetSpec::LastStable => (-1, 1),
            // Negative timestamps have special meanings.
            OffsetSpec::Timestamp(ms) => (ms.max(0), 0),
        };
        let partition = |it: &TopicPartition| ListOffsetsPartition {
            partition_index: it.partition,
            timestamp,
            ..Default::default()
        };
        let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| ListOffsetsTopic {
            name: name.into(),
            partitions: partitions.iter().map(partition).collect(),
        });
        let request =
            ListOffsetsRequest { replica_id, isolation_level, topics: topics.collect(), timeout_ms: self.timeout_ms() };
        self.read(Target::Broker(broker), &request, 4..=10, |response| {
            let mut results = Results::new();
            for topic in &response.topics {
                for it in &topic.partitions {
                    let listed =
                        ListedOffset { offset: it.offset, timestamp: it.timestamp, leader_epoch: it.leader_epoch };
                    let checked = check_resource(ApiKey::ListOffsets, &topic.name, it.error_code, None);
                    results.insert(TopicPartition::new(&*topic.name, it.partition_index), checked.map(|()| listed));
                }
            }
            Ok(results)
        })
    }
}
