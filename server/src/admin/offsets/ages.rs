//! Checks that a position which was found by time has older records before it.
//!
//! A lookup by time passes over records without a timestamp, as if they were old. A command that deletes or skips the
//! records before a time must not take an unknown age for an old one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use records::{BatchDecoder, DecodeError, Fetched, RecordFilter};
use wire::protocol::ApiKey;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};

use super::{LogRanges, OffsetSpec};
use crate::admin::client::{AdminClient, Target};
use crate::admin::clock::Backoff;
use crate::admin::error::{AdminError, AdminResult, ErrorKind, check_resource};
use crate::admin::metadata::TopicPartition;
use crate::admin::routing::Results;

/// The bytes that one fetch reads from a partition, and from all partitions. Its first batch may be larger.
const PARTITION_BYTES: i32 = 64 << 10;
const FETCH_BYTES: i32 = 4 << 20;
const FETCH_WAIT_MS: i32 = 200;
/// The factor by which a search moves further back after it has found no record.
const STEP_FACTOR: i64 = 4;

/// The result of reading shortly before a position.
enum Found {
    /// The response had no batch, for example because other partitions have filled it.
    Nothing,
    /// Transaction markers, or a gap that compaction has left.
    NoRecord,
    Timestamp(i64),
}

fn unknown_age(key: &TopicPartition, end: i64) -> AdminError {
    AdminError::invalid(format!(
        "Partition {key} has records without a timestamp before offset {end}, so their age is unknown. Give an offset \
         instead of a time"
    ))
}

impl AdminClient {
    /// Fails unless the last record in each range of `older` has a timestamp. Earlier records arrived before that one.
    pub(in crate::admin) fn check_ages(&self, older: LogRanges) -> AdminResult<()> {
        self.read_ages(older).map_err(|error| match error.kind {
            ErrorKind::Timeout => error.and("A quota on consuming can also delay this check. An offset needs none"),
            _ => error,
        })
    }

    fn read_ages(&self, mut older: LogRanges) -> AdminResult<()> {
        older.retain(|_, range| !range.is_empty());
        let mut offsets = BTreeMap::from_iter(older.iter().map(|(key, range)| (key.clone(), range.end - 1)));
        let mut backoff = Backoff::new(self.timeout());
        while !offsets.is_empty() {
            let mut has_progress = false;
            for (key, found) in self.read_before(&older, &offsets)? {
                let range = &older[&key];
                match found {
                    Err(error) if error.kind == ErrorKind::Denied => return self.check_for_any_timestamp(&older),
                    Err(error) if !error.is_transient() => return Err(error.about(key)),
                    Err(_) | Ok(Found::Nothing) => continue,
                    Ok(Found::Timestamp(..0)) => return Err(unknown_age(&key, range.end)),
                    Ok(Found::NoRecord) if offsets[&key] > range.start => {
                        let step = (range.end - offsets[&key]).saturating_mul(STEP_FACTOR);
                        offsets.insert(key, range.end.saturating_sub(step).max(range.start));
                    }
                    Ok(Found::NoRecord | Found::Timestamp(_)) => _ = offsets.remove(&key),
                }
                has_progress = true;
            }
            if has_progress {
                backoff = Backoff::new(self.timeout());
            } else if !backoff.wait() {
                let message = "Cannot read the age of the records before that time. Nothing was changed";
                return Err(AdminError::new(ErrorKind::Unavailable, message));
            }
        }
        Ok(())
    }

    /// The weaker check for a client that may not read: each range must have some record with a timestamp.
    fn check_for_any_timestamp(&self, older: &LogRanges) -> AdminResult<()> {
        let first_dated = self.every_offset(older.keys().cloned(), OffsetSpec::Timestamp(0))?;
        let undated = older.iter().find(|(key, range)| !range.contains(&first_dated[*key]));
        undated.map_or(Ok(()), |(key, range)| Err(unknown_age(key, range.end)))
    }

    /// Returns the timestamp of the last record of `fetched` within `range`.
    fn last_timestamp(&self, fetched: Fetched, mut range: Range<i64>) -> AdminResult<Found> {
        if fetched.batches.is_empty() {
            return Ok(Found::Nothing);
        }
        let filter = RecordFilter::default();
        let reserve = |bytes| self.reserve(bytes).map_err(|error| error.message);
        let mut decoder = BatchDecoder::new(&filter, usize::MAX, &reserve);
        let start = range.start;
        decoder.decode(fetched, 0, &mut range).map_err(
            |(DecodeError::Corrupt(it) | DecodeError::Overloaded(it))| {
                AdminError::invalid(format!("Cannot read the age of the records from offset {start} on: {it}"))
            },
        )?;
        if range.start == start && !range.is_empty() {
            // The response has only the start of a batch.
            return Ok(Found::Nothing);
        }
        Ok(decoder.records.last().and_then(|it| it.timestamp).map_or(Found::NoRecord, Found::Timestamp))
    }

    fn read_before(
        &self,
        older: &LogRanges,
        offsets: &BTreeMap<TopicPartition, i64>,
    ) -> AdminResult<Results<TopicPartition, Found>> {
        self.per_leader(offsets.keys().cloned(), |leader, partitions| {
            let partition = |it: &TopicPartition| FetchPartition {
                partition: it.partition,
                fetch_offset: offsets[it],
                partition_max_bytes: PARTITION_BYTES,
                ..Default::default()
            };
            let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| FetchTopic {
                topic: name.into(),
                partitions: partitions.iter().map(partition).collect(),
                ..Default::default()
            });
            let request = FetchRequest {
                max_wait_ms: FETCH_WAIT_MS,
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                topics: topics.collect(),
                ..Default::default()
            };
            self.read(Target::Broker(leader), &request, 12..=12, |response| {
                // A broker that throttles the client responds without partitions.
                let mut results = Results::from_iter(partitions.iter().map(|key| (key.clone(), Ok(Found::Nothing))));
                for topic in &response.responses {
                    for it in &topic.partitions {
                        let key = TopicPartition::new(&*topic.topic, it.partition_index);
                        let Some(result) = results.get_mut(&key) else { continue };
                        let fetched = Fetched::new(it, false, Duration::ZERO);
                        let checked = check_resource(ApiKey::Fetch, &topic.topic, it.error_code, None);
                        *result = checked.and_then(|()| self.last_timestamp(fetched, offsets[&key]..older[&key].end));
                    }
                }
                Ok(results)
            })
        })
    }
}
