//! A consumer connection, which fetches its partitions and verifies every record.
//!
//! It checks that offsets are contiguous, and that each producer's records appear exactly once and in sequence order.
//! The next Fetch is in flight while the previous response is verified.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use engine::io::{Instant, Io};
use engine::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use engine::protocol::{ApiKey, Records, request_frame};
use engine::record::{BatchError, BatchView, Scratch, batches};

use crate::client::{Assignment, CLIENT_ID, Connection, EARLIEST, LATEST, RESPONSE_TIMEOUT, Topic, decode, error_name};
use crate::config::{ConsumeArgs, From};
use crate::payload::{self, Stamped, Unverifiable};
use crate::run::{Run, Sample};

/// Maximum decompressed size of a batch, in bytes.
const MAX_PLAIN_BYTES: usize = 256 << 20;
/// Maximum number of producers per partition whose sequence numbers the load generator's consumer tracks to verify
/// record order.
const MAX_PRODUCERS: usize = 1 << 16;

/// The parameters of one consumer connection of a load test.
pub(crate) struct Job {
    pub(crate) run: Arc<Run>,
    pub(crate) args: Arc<ConsumeArgs>,
    pub(crate) topic: Arc<Topic>,
    pub(crate) assignment: Assignment,
    /// Index of this connection among all connections of the load test.
    pub(crate) index: usize,
}

/// The way in which a consumed record's sequence number differs from the next one expected from its producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutOfOrder {
    /// The sequence number is higher than expected, so records are missing.
    Gap { expected: u64 },
    /// The sequence number is lower than expected, so the record is duplicated or reordered.
    Duplicate { expected: u64 },
}

/// Checks that the records consumed from one partition have consecutive sequence numbers for each producer.
#[derive(Debug, Default)]
struct Sequences {
    /// The next expected sequence number of each producer.
    next: BTreeMap<u64, u64>,
    /// Whether the partition is being consumed from offset 0. If so, the first record seen from each producer must have
    /// sequence number 0.
    complete: bool,
}

impl Sequences {
    fn check(&mut self, stamped: &Stamped) -> Result<(), OutOfOrder> {
        let first = if self.complete { 0 } else { stamped.sequence };
        let next = self.next.entry(stamped.producer).or_insert(first);
        let expected = *next;
        if stamped.sequence < expected {
            return Err(OutOfOrder::Duplicate { expected });
        }
        *next = stamped.sequence + 1;
        match stamped.sequence == expected {
            true => Ok(()),
            false => Err(OutOfOrder::Gap { expected }),
        }
    }
}

/// A consumer connection's progress in reading and verifying one partition.
struct Partition {
    index: i32,
    /// The offset to fetch next.
    position: i64,
    /// The offset at which to stop (exclusive); `i64::MAX` without `--until-end`.
    end: i64,
    sequences: Sequences,
}

/// One partition's records from a fetch response, not yet verified.
struct Fetched<'a> {
    slot: usize,
    /// The requested offset. Earlier records in the first batch are skipped.
    from: i64,
    records: &'a [u8],
}

struct Consumer {
    io: Io,
    job: Job,
    connection: Connection,
    version: i16,
    partitions: Vec<Partition>,
    /// Number of Fetch requests sent, which also serves as the correlation id.
    fetches: usize,
    scratch: Scratch,
    plain: Vec<u8>,
    /// An id for this machine's monotonic clock. Each record carries its send time and the id of its producer's clock.
    /// Latency is measured only if the ids match, because times from different clocks are not comparable.
    clock: u16,
}

/// Runs one consumer connection to completion. An error stops the whole load test and marks it as failed.
pub(crate) async fn consume(io: Io, job: Job) {
    let (run, index) = (job.run.clone(), job.index);
    if let Err(error) = Consumer::connect_and_run(io, job).await {
        run.fail(|| format!("connection {index}: {error:#}"));
        run.stop();
    }
    run.connection_done(index);
}

impl Consumer {
    async fn connect_and_run(io: Io, job: Job) -> Result<()> {
        let mut connection = Connection::open(&io, job.assignment.address).await?;
        let version = connection.versions.highest(ApiKey::Fetch)?;
        let partitions = find_partitions(&mut connection, &job).await?;
        let (scratch, plain) = (Scratch::new(), Vec::new());
        let clock = payload::local_clock_id();
        let mut consumer = Consumer { io, job, connection, version, partitions, fetches: 0, scratch, plain, clock };
        let Some(start) = consumer.job.run.start(&consumer.io).await else { return Ok(()) };
        let end = consumer.job.run.end(start);
        let result = consumer.consume_until(end, start).await;
        consumer.connection.stream.shutdown();
        result
    }

    async fn consume_until(&mut self, end: Instant, start: Instant) -> Result<()> {
        if self.at_end() {
            return Ok(());
        }
        self.fetch().await?;
        let mut last_progress = self.io.now();
        loop {
            let timeout =
                Duration::from_millis(u64::try_from(self.job.args.max_wait_ms).unwrap_or(0)) + RESPONSE_TIMEOUT;
            let frame = self.connection.next_frame(timeout).await?;
            let now = self.io.now();
            let (correlation_id, response) = decode::<FetchRequest<'static>>(&frame, self.version)?;
            ensure!(
                correlation_id == self.fetches as i32,
                "the response has correlation id {correlation_id}, expected {}",
                self.fetches
            );
            let fetched = self.advance_positions(&response)?;
            if !fetched.is_empty() {
                last_progress = now;
            }
            // Without --until-end, empty responses are normal: there may be nothing to read.
            if self.job.args.until_end && now.since(last_progress) > RESPONSE_TIMEOUT {
                let stuck = self.partitions.iter().find(|partition| partition.position < partition.end);
                let Partition { index, position, end, .. } =
                    stuck.context("fetching stalled although every partition has reached its end")?;
                bail!(
                    "partition {index}: the broker returns no records at offset {position}, although the end \
                     offset is {end}"
                );
            }
            let last = self.at_end() || now >= end || self.job.run.is_stopped();
            if !last {
                self.fetch().await?;
            }
            let more = self.verify_all(&fetched, now, start);
            if last || !more {
                return Ok(());
            }
        }
    }

    fn at_end(&self) -> bool {
        self.partitions.iter().all(|partition| partition.position >= partition.end)
    }

    /// Sends a Fetch request for the next records of the assigned partitions.
    ///
    /// The partition order rotates with each request. A response that reaches its size limit omits the last partitions,
    /// so a fixed order would starve them.
    async fn fetch(&mut self) -> Result<()> {
        self.fetches += 1;
        let args = &self.job.args;
        let (before, after) = self.partitions.split_at(self.fetches % self.partitions.len());
        let wanted = after.iter().chain(before).filter(|partition| partition.position < partition.end);
        let to_request = |partition: &Partition| FetchPartition {
            partition: partition.index,
            fetch_offset: partition.position,
            partition_max_bytes: args.partition_max_bytes,
            ..Default::default()
        };
        let topic = &self.job.topic;
        let topic = FetchTopic {
            topic: topic.name.as_str().into(),
            topic_id: topic.id,
            partitions: wanted.map(to_request).collect(),
        };
        let request = FetchRequest {
            max_wait_ms: args.max_wait_ms,
            min_bytes: args.min_bytes,
            max_bytes: args.max_bytes,
            topics: vec![topic],
            ..Default::default()
        };
        let chunks = request_frame(self.version, self.fetches as i32, Some(CLIENT_ID), &request)?;
        self.connection.stream.write(chunks).await.context("failed while writing to the broker")
    }

    /// Advances each partition's fetch offset past the batches in `response`, reading only the batch headers. Returns
    /// the fetched records, which still have to be verified.
    fn advance_positions<'a>(&mut self, response: &'a FetchResponse<'_>) -> Result<Vec<Fetched<'a>>> {
        ensure!(response.error_code == 0, "Fetch: {}", error_name(response.error_code));
        let mut fetched = Vec::new();
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            let index = data.partition_index;
            ensure!(data.error_code == 0, "Fetch of partition {index} failed: {}", error_name(data.error_code));
            let slot = self.partitions.iter().position(|partition| partition.index == index);
            let slot =
                slot.with_context(|| format!("the response includes partition {index}, which was not requested"))?;
            let Some(Records::Borrowed(records)) = &data.records else { continue };
            if records.is_empty() {
                continue;
            }
            let partition = &mut self.partitions[slot];
            let from = partition.position;
            partition.position = position_after(records, from).with_context(|| format!("partition {index}"))?;
            fetched.push(Fetched { slot, from, records });
        }
        Ok(fetched)
    }

    /// Verifies the records of one Fetch response. Returns false once the load test has consumed the number of records
    /// requested with `--records`.
    fn verify_all(&mut self, fetched: &[Fetched<'_>], now: Instant, start: Instant) -> bool {
        let (mut records, mut bytes) = (0, 0);
        for part in fetched {
            for batch in batches(part.records).map_while(Result::ok) {
                match self.verify(part, &batch, now, start) {
                    Ok((n, size)) => {
                        records += n;
                        bytes += size;
                    }
                    Err(error) => {
                        let index = self.partitions[part.slot].index;
                        self.job
                            .run
                            .fail(|| format!("partition {index}, batch at offset {}: {error:#}", batch.base_offset()));
                    }
                }
            }
        }
        let all = self.job.run.record_request(self.io.core(), now, records, bytes, None);
        let enough = self.job.args.common.records.is_some_and(|wanted| all >= wanted);
        if enough {
            self.job.run.stop();
        }
        !enough
    }

    /// Verifies a fetched batch's CRC and each record's checksum, partition and sequence number. Returns the record
    /// count and the total size of the record values.
    fn verify(
        &mut self,
        part: &Fetched<'_>,
        batch: &BatchView<'_>,
        now: Instant,
        start: Instant,
    ) -> Result<(u64, u64)> {
        if batch.attributes().is_control() {
            return Ok((0, 0));
        }
        ensure!(batch.crc_ok(), "the batch's CRC is wrong");
        let partition = &mut self.partitions[part.slot];
        let (mut count, mut bytes) = (0, 0);
        let mut last_due = None;
        for record in batch.records(&mut self.scratch, &mut self.plain, MAX_PLAIN_BYTES)? {
            let record = record?;
            let offset = batch.base_offset() + i64::from(record.offset_delta);
            if offset < part.from {
                continue;
            }
            let value = record.value.unwrap_or_default();
            count += 1;
            bytes += value.len() as u64;
            let stamped = match payload::read(value) {
                Ok(stamped) => stamped,
                Err(Unverifiable::Foreign) => bail!(
                    "the record at offset {offset} was not written by loadgen, so its contents cannot be verified"
                ),
                Err(Unverifiable::Corrupt) => {
                    bail!("the record at offset {offset} is corrupt: its value fails loadgen's integrity check")
                }
            };
            let written_to = stamped.partition.unwrap_or(partition.index);
            ensure!(
                written_to == partition.index,
                "the record at offset {offset} was produced to partition {written_to}"
            );
            ensure!(
                partition.sequences.next.len() < MAX_PRODUCERS,
                "cannot track more than {MAX_PRODUCERS} producers in one partition"
            );
            if let Err(violation) = partition.sequences.check(&stamped) {
                self.job.run.fail(|| describe(partition.index, offset, &stamped, violation));
            }
            // The records of a request share a due time and count as one sample. Skip records written before this run
            // or timed by another machine's clock, since their end-to-end latency is meaningless.
            let is_current = stamped.due_ns >= start.0 && payload::clock_of(stamped.producer) == self.clock;
            if last_due.replace(stamped.due_ns) != Some(stamped.due_ns) && is_current {
                let latency_ns = now.0.saturating_sub(stamped.due_ns);
                self.job.run.sample(self.io.core(), Sample { due_ns: stamped.due_ns, latency_ns });
            }
        }
        Ok((count, bytes))
    }
}

fn describe(partition: i32, offset: i64, stamped: &Stamped, violation: OutOfOrder) -> String {
    let Stamped { producer, sequence, .. } = stamped;
    let (problem, expected) = match violation {
        OutOfOrder::Gap { expected } => (format!("{} records are missing before", sequence - expected), expected),
        OutOfOrder::Duplicate { expected } => ("duplicate or out of order".into(), expected),
    };
    format!(
        "partition {partition}, offset {offset}: {problem} sequence {sequence} of producer {producer:x}, expected {expected}"
    )
}

/// Looks up the start and end offsets of the assigned partitions.
async fn find_partitions(connection: &mut Connection, job: &Job) -> Result<Vec<Partition>> {
    let indexes = &job.assignment.partitions;
    let latest = connection.list_offsets(&job.topic.name, indexes, LATEST).await?;
    let starts = match job.args.from {
        From::Latest => latest.clone(),
        From::Earliest => connection.list_offsets(&job.topic.name, indexes, EARLIEST).await?,
    };
    let partition = |((&index, position), latest): ((&i32, i64), i64)| Partition {
        index,
        position,
        end: if job.args.until_end { latest } else { i64::MAX },
        sequences: Sequences { complete: job.args.from == From::Earliest && position == 0, ..Sequences::default() },
    };
    Ok(indexes.iter().zip(starts).zip(latest).map(partition).collect())
}

/// Returns the offset after the last complete batch in `records`. The first batch must contain `position`.
///
/// # Errors
/// If offsets are skipped or repeated, or `records` holds only a partial batch.
fn position_after(records: &[u8], mut position: i64) -> Result<i64> {
    let before = position;
    for (whole, batch) in batches(records).enumerate() {
        let batch = match batch {
            Ok(batch) => batch,
            // A response may end with a partial batch.
            Err(BatchError::Truncated { need, .. }) if whole == 0 => {
                bail!("the fetch response has no whole batch; set --partition-max-bytes to {need} or more")
            }
            Err(BatchError::Truncated { .. }) => break,
            Err(error) => return Err(error.into()),
        };
        let (first, last) = (batch.base_offset(), batch.last_offset());
        let follows = if position == before { first <= position && last >= position } else { first == position };
        ensure!(follows, "received a batch with offsets {first} to {last}, expected offset {position}");
        position = last + 1;
    }
    Ok(position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::record::BatchBuilder;

    fn stamped(producer: u64, sequence: u64) -> Stamped {
        Stamped { producer, partition: None, sequence, due_ns: 0 }
    }

    #[test]
    fn gaps_and_duplicates_are_detected_per_producer() {
        let mut sequences = Sequences { complete: true, ..Sequences::default() };
        assert_eq!(sequences.check(&stamped(1, 0)), Ok(()));
        assert_eq!(sequences.check(&stamped(2, 0)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 1)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 3)), Err(OutOfOrder::Gap { expected: 2 }));
        assert_eq!(sequences.check(&stamped(1, 4)), Ok(()), "a gap is reported only once");
        assert_eq!(sequences.check(&stamped(1, 4)), Err(OutOfOrder::Duplicate { expected: 5 }));
        assert_eq!(sequences.check(&stamped(1, 2)), Err(OutOfOrder::Duplicate { expected: 5 }));
        assert_eq!(
            sequences.check(&stamped(3, 1)),
            Err(OutOfOrder::Gap { expected: 0 }),
            "the producer's first record is missing"
        );
    }

    #[test]
    fn partial_read_accepts_any_first_sequence() {
        let mut sequences = Sequences::default();
        assert_eq!(sequences.check(&stamped(1, 70)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 72)), Err(OutOfOrder::Gap { expected: 71 }));
    }

    fn batch(base_offset: i64, records: usize) -> Vec<u8> {
        let mut builder = BatchBuilder::new().base_offset(base_offset);
        for _ in 0..records {
            builder.append(0, None, Some(b"value"), &[]);
        }
        builder.finish()
    }

    #[test]
    fn positions_follow_whole_batches_without_a_gap() {
        let response = [batch(10, 5), batch(15, 2), batch(17, 9)].concat();
        assert_eq!(position_after(&response, 10).unwrap(), 26);
        assert_eq!(position_after(&response, 12).unwrap(), 26, "the position may be inside the first batch");
        assert_eq!(
            position_after(&response[..response.len() - 1], 10).unwrap(),
            17,
            "a trailing partial batch is ignored"
        );
        assert_eq!(position_after(&[], 10).unwrap(), 10);
        for (first, second) in [(9, 16), (9, 13)] {
            let violation = [batch(first, 5), batch(second, 2)].concat();
            assert!(position_after(&violation, 10).is_err(), "{second} does not follow {first} to {}", first + 4);
        }
        assert!(position_after(&batch(11, 5), 10).is_err(), "the batch starts after the position");
        assert!(position_after(&batch(3, 5), 10).is_err(), "the batch ends before the position");
        assert!(position_after(&batch(10, 5)[..70], 10).is_err(), "no whole batch");
    }
}
