//! A producer connection, which sends requests on schedule and verifies every acknowledgement.
//!
//! Latency is measured from a request's scheduled time, even if it was sent late. The connection checks that responses
//! arrive in request order, and that offsets have no gaps on partitions where it is the only writer.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use engine::io::local::Notify;
use engine::io::{Class, Instant, Io, Stream};
use engine::protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use engine::protocol::{ApiKey, request_frame};

use crate::client::{Assignment, CLIENT_ID, Connection, FrameReader, Topic, decode, error_name};
use crate::config::{Acks, ProduceArgs};
use crate::payload::{self, Stamp, Template};
use crate::run::{Run, Sample};
use crate::schedule::{Random, Schedule};

/// Maximum number of buffers in one socket write. Requests that are ready at the same time are combined into one write
/// until it reaches this limit or `WRITE_BYTES`.
const WRITE_CHUNKS: usize = 60;
const WRITE_BYTES: usize = 256 << 10;
/// The longest that a producer sleeps at a time while waiting to send its next request. The limit lets it notice
/// promptly that the load test was stopped.
const MAX_SLEEP: Duration = Duration::from_millis(100);
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The `timeout_ms` field of each Produce request.
const REQUEST_TIMEOUT_MS: i32 = 30_000;

/// The parameters of one producer connection of a load test.
pub(crate) struct Job {
    pub(crate) run: Arc<Run>,
    pub(crate) args: Arc<ProduceArgs>,
    pub(crate) topic: Arc<Topic>,
    pub(crate) assignment: Assignment,
    /// Index of this connection, in `0..connections`.
    pub(crate) index: usize,
    pub(crate) connections: usize,
}

impl Job {
    /// Returns the maximum number of Produce requests that this connection sends. The total set by `--records` is
    /// divided evenly among the connections. Without that option, returns `u64::MAX`.
    fn max_requests(&self) -> u64 {
        let Some(records) = self.args.common.records else { return u64::MAX };
        let requests = records.div_ceil(self.args.records_in_request() as u64);
        let (connections, index) = (self.connections as u64, self.index as u64);
        requests / connections + u64::from(index < requests % connections)
    }
}

/// A Produce request that awaits its acknowledgement.
struct InFlightRequest {
    correlation_id: i32,
    due_ns: u64,
    sent_ns: u64,
    /// The batches in the request, each with the position of its partition in the connection's `partitions` list. They
    /// are kept so that their buffers can be reused once the request is acknowledged.
    parts: Vec<(usize, Template)>,
}

/// A producer connection's progress in writing to one partition.
struct Partition {
    index: i32,
    /// Sequence number of the next record, starting at 0.
    sequence: u64,
    /// Expected base offset of the next batch; `None` before the first acknowledgement.
    next_offset: Option<i64>,
}

struct State {
    in_flight: VecDeque<InFlightRequest>,
    free: Vec<Template>,
    partitions: Vec<Partition>,
    /// Whether the connection has closed or failed.
    closed: bool,
}

struct Producer {
    io: Io,
    job: Job,
    stream: Stream,
    version: i16,
    /// The id that this connection writes into each record value, so that consumers can tell which connection produced
    /// the record.
    producer: u64,
    /// Producer id and epoch, if idempotent.
    idempotent: Option<(i64, i16)>,
    prototype: Template,
    state: RefCell<State>,
    notify: Notify,
}

/// Runs one producer connection to completion. An error stops the whole load test and marks it as failed.
pub(crate) async fn produce(io: Io, job: Job) {
    let (run, index) = (job.run.clone(), job.index);
    if let Err(error) = Producer::connect_and_run(io, job).await {
        run.fail(|| format!("connection {index}: {error:#}"));
        run.stop();
    }
    run.connection_done(index);
}

impl Producer {
    async fn connect_and_run(io: Io, job: Job) -> Result<()> {
        let (led, requested) = (job.assignment.partitions.len(), job.args.partitions_per_request);
        ensure!(
            led >= requested,
            "only {led} partitions are assigned to this connection, but --partitions-per-request is {requested}; \
             lower that option, or use fewer --connections"
        );
        let mut connection = Connection::open(&io, job.assignment.address).await?;
        let version = connection.versions.highest(ApiKey::Produce)?;
        let idempotent = match job.args.idempotent {
            true => Some(connection.init_producer_id(&io).await?),
            false => None,
        };
        let producer = Rc::new(Producer::new(io, job, connection.stream, version, idempotent));
        let Some(start) = producer.job.run.start(&producer.io).await else { return Ok(()) };
        producer.clone().spawn_reader(connection.reader);
        producer.clone().spawn_watchdog();
        let sent = producer.send_until(producer.job.run.end(start), start).await;
        if sent.is_ok() {
            producer.notify.wait_until(|| producer.state(|s| (s.closed || s.in_flight.is_empty()).then_some(()))).await;
        }
        producer.state(|s| s.closed = true);
        producer.stream.shutdown();
        sent
    }

    fn new(io: Io, job: Job, stream: Stream, version: i16, idempotent: Option<(i64, i16)>) -> Producer {
        let args = &job.args;
        let mut random = Random::new(args.common.seed, (1 << 32) + job.index as u64);
        let (records, bytes) = (args.records_per_batch(), args.record_bytes);
        let prototype = Template::new(records, bytes, args.keys, args.payload, args.compression, &mut random);
        let partition = |&index: &i32| Partition { index, sequence: 0, next_offset: None };
        let state = State {
            in_flight: VecDeque::new(),
            free: Vec::new(),
            partitions: job.assignment.partitions.iter().map(partition).collect(),
            closed: false,
        };
        // Not derived from the seed, because runs with the same seed may write to the same topic.
        let producer = payload::producer_id(payload::local_clock_id(), io.random_u64());
        let (state, notify) = (RefCell::new(state), Notify::default());
        Producer { io, job, stream, version, producer, idempotent, prototype, state, notify }
    }

    fn state<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        action(&mut self.state.borrow_mut())
    }

    fn schedule(&self, start: Instant) -> Option<Schedule> {
        let args = &self.job.args;
        let requests_per_s = args.rate? / args.records_in_request() as f64 / self.job.connections as f64;
        let connection = (self.job.index, self.job.connections);
        Some(Schedule::new(args.arrival, requests_per_s, args.burst, start.0, connection, args.common.seed))
    }

    async fn send_until(&self, end: Instant, start: Instant) -> Result<()> {
        let mut schedule = self.schedule(start);
        let mut remaining = self.job.max_requests();
        let mut outgoing = Outgoing::default();
        let mut next_partition = 0;
        let mut correlation_id = 1000;
        while remaining > 0 && !self.job.run.is_stopped() {
            let now = self.io.now();
            let due = schedule.as_ref().map_or(now, |schedule| Instant(schedule.due()));
            if due >= end {
                break;
            }
            let (in_flight, closed) = self.state(|s| (s.in_flight.len(), s.closed));
            if closed {
                break;
            }
            self.job.run.set_next_due(self.job.index, schedule.as_ref().map(|_| due.0));
            let has_capacity = in_flight < self.job.args.in_flight;
            if !has_capacity || due > now {
                self.wait(&mut outgoing, has_capacity.then_some(due)).await?;
                continue;
            }
            correlation_id += 1;
            self.prepare(correlation_id, due, now, &mut next_partition, &mut outgoing)?;
            remaining -= 1;
            if let Some(schedule) = &mut schedule {
                schedule.advance();
            }
            if outgoing.is_full() {
                self.flush(&mut outgoing).await?;
            }
        }
        self.flush(&mut outgoing).await
    }

    /// Writes the requests buffered in `outgoing` to the socket. If none are buffered, waits for a chance to send the
    /// next request instead:
    /// - If `due` is given, it sleeps until that time at the latest.
    /// - Otherwise it waits until the number of in-flight requests is below the limit.
    async fn wait(&self, outgoing: &mut Outgoing, due: Option<Instant>) -> Result<()> {
        if !outgoing.chunks.is_empty() {
            return self.flush(outgoing).await;
        }
        match due {
            Some(due) => self.io.sleep_until(due.min(self.io.now() + MAX_SLEEP)).await,
            None => {
                let limit = self.job.args.in_flight;
                let has_capacity = || self.state(|s| (s.closed || s.in_flight.len() < limit).then_some(()));
                self.notify.wait_until(has_capacity).await;
            }
        }
        Ok(())
    }

    /// Builds one Produce request and adds it to the send buffer `outgoing`. The request reuses prebuilt record
    /// batches, with new sequence numbers and times filled in.
    fn prepare(
        &self,
        correlation_id: i32,
        due: Instant,
        now: Instant,
        next: &mut usize,
        outgoing: &mut Outgoing,
    ) -> Result<()> {
        let args = &self.job.args;
        let wall_clock_ms = self.io.wall_clock_ms();
        let mut parts = Vec::with_capacity(args.partitions_per_request);
        let mut partition_data = engine::protocol::InlineVec::with_capacity(args.partitions_per_request);
        self.state(|state| {
            for _ in 0..args.partitions_per_request {
                let slot = *next;
                *next = (slot + 1) % state.partitions.len();
                let mut template = state.free.pop().unwrap_or_else(|| self.prototype.copy());
                let partition = &mut state.partitions[slot];
                let sequence = partition.sequence;
                let base_sequence = (sequence & i32::MAX as u64) as i32;
                let batch = template.stamp(&Stamp {
                    producer: self.producer,
                    partition: partition.index,
                    sequence,
                    due_ns: due.0,
                    wall_clock_ms,
                    idempotent: self.idempotent.map(|(id, epoch)| (id, epoch, base_sequence)),
                });
                partition.sequence += args.records_per_batch() as u64;
                partition_data.push(PartitionProduceData { index: partition.index, records: Some(batch.into()) });
                parts.push((slot, template));
            }
            state.in_flight.push_back(InFlightRequest { correlation_id, due_ns: due.0, sent_ns: now.0, parts });
            self.job.run.set_in_flight(self.job.index, state.in_flight.len());
        });
        let topic = &self.job.topic;
        let topic_data =
            [TopicProduceData { name: topic.name.as_str().into(), topic_id: topic.id, partition_data }].into();
        let request =
            ProduceRequest { acks: args.acks.0, timeout_ms: REQUEST_TIMEOUT_MS, topic_data, ..Default::default() };
        outgoing.extend(request_frame(self.version, correlation_id, Some(CLIENT_ID), &request)?);
        Ok(())
    }

    async fn flush(&self, outgoing: &mut Outgoing) -> Result<()> {
        let chunks = outgoing.take();
        if chunks.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.stream.write(chunks).await {
            // If another task closed the connection, it has already reported the reason.
            return if self.state(|s| s.closed) {
                Ok(())
            } else {
                Err(error).context("failed while writing to the broker")
            };
        }
        if self.job.args.acks == Acks(0) {
            while let Some(sent) = self.state(|s| s.in_flight.pop_front()) {
                self.complete(sent);
            }
        }
        Ok(())
    }

    fn spawn_reader(self: Rc<Self>, mut reader: FrameReader) {
        let io = self.io.clone();
        io.spawn(Class::Foreground, async move {
            if let Err(error) = self.read(&mut reader).await {
                self.abort(&format!("{error:#}"));
            }
        });
    }

    async fn read(&self, reader: &mut FrameReader) -> Result<()> {
        loop {
            let frame = reader.next().await;
            if self.state(|s| s.closed) {
                return Ok(());
            }
            let Some(frame) = frame? else {
                bail!("the broker closed the connection while loadgen was still producing")
            };
            self.acknowledge(&frame)?;
            self.notify.notify();
        }
    }

    fn acknowledge(&self, frame: &Bytes) -> Result<()> {
        let (correlation_id, response) = decode::<ProduceRequest<'static>>(frame, self.version)?;
        let sent = self.state(|s| s.in_flight.pop_front()).context("received a response with no request in flight")?;
        ensure!(
            correlation_id == sent.correlation_id,
            "the response has correlation id {correlation_id}, expected {}",
            sent.correlation_id
        );
        let mut acknowledged = 0;
        for partition in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
            let slot = self
                .slot_of(&sent, partition.index)
                .context("the response includes a partition that was not in the request")?;
            if partition.error_code != 0 {
                let message = partition.error_message.as_deref().unwrap_or_default();
                bail!(
                    "Produce failed for partition {}: {} {message}",
                    partition.index,
                    error_name(partition.error_code)
                );
            }
            self.check_offset(slot, partition.base_offset)?;
            acknowledged += 1;
        }
        ensure!(
            acknowledged == sent.parts.len(),
            "the Produce response covers {acknowledged} of {} partitions in the request",
            sent.parts.len()
        );
        self.complete(sent);
        Ok(())
    }

    fn slot_of(&self, sent: &InFlightRequest, index: i32) -> Option<usize> {
        let state = self.state.borrow();
        sent.parts.iter().map(|(slot, _)| *slot).find(|slot| state.partitions[*slot].index == index)
    }

    fn check_offset(&self, slot: usize, base_offset: i64) -> Result<()> {
        let is_exclusive = !self.job.assignment.shared && !self.job.args.shared;
        self.state(|state| {
            state.partitions[slot].check_offset(base_offset, is_exclusive, self.job.args.records_per_batch())
        })
    }

    /// Records a completed request in the statistics and makes its batch buffers available for reuse.
    fn complete(&self, sent: InFlightRequest) {
        let now = self.io.now();
        let records = self.job.args.records_in_request() as u64;
        let sample = Sample { due_ns: sent.due_ns, latency_ns: now.0.saturating_sub(sent.due_ns) };
        self.job.run.record_request(
            self.io.core(),
            now,
            records,
            records * self.job.args.record_bytes as u64,
            Some(sample),
        );
        self.state(|state| {
            state.free.extend(sent.parts.into_iter().map(|(_, template)| template));
            self.job.run.set_in_flight(self.job.index, state.in_flight.len());
        });
    }

    /// Records a fatal error, closes this connection and stops the load test.
    fn abort(&self, reason: &str) {
        self.job.run.fail(|| format!("connection {}: {reason}", self.job.index));
        self.job.run.stop();
        self.state(|s| s.closed = true);
        self.stream.shutdown();
        self.notify.notify();
    }

    /// Spawns a task that aborts the load test if the broker takes longer than `--ack-timeout` to acknowledge a Produce
    /// request.
    fn spawn_watchdog(self: Rc<Self>) {
        let io = self.io.clone();
        io.spawn(Class::Foreground, async move {
            let timeout = Duration::from_secs_f64(self.job.args.ack_timeout);
            loop {
                self.io.sleep(TIMEOUT_CHECK_INTERVAL).await;
                let (closed, oldest) = self.state(|s| (s.closed, s.in_flight.front().map(|sent| sent.sent_ns)));
                if closed {
                    return;
                }
                if oldest.is_some_and(|sent_ns| Instant(sent_ns) + timeout < self.io.now()) {
                    return self.abort(&format!(
                        "a Produce request got no acknowledgement within {} s",
                        timeout.as_secs_f64()
                    ));
                }
            }
        });
    }
}

impl Partition {
    /// Checks the base offset that the broker returned for a produced batch. The batch's offsets must not overlap those
    /// of the previous batch.
    ///
    /// `is_exclusive` means that this connection is the partition's only writer. In that case there must be no gap
    /// between the two batches either.
    fn check_offset(&mut self, base_offset: i64, is_exclusive: bool, records: usize) -> Result<()> {
        let index = self.index;
        ensure!(base_offset >= 0, "partition {index}: acknowledged at invalid offset {base_offset}");
        if let Some(expected) = self.next_offset {
            ensure!(
                base_offset >= expected,
                "partition {index}: offset {base_offset} was acknowledged before; expected at least {expected}"
            );
            ensure!(
                !is_exclusive || base_offset == expected,
                "partition {index}: acknowledged at offset {base_offset}, expected {expected} (use --shared \
                 if there are other producers)"
            );
        }
        self.next_offset = Some(base_offset + records as i64);
        Ok(())
    }
}

/// Encoded requests buffered for the next socket write.
#[derive(Default)]
struct Outgoing {
    chunks: Vec<Bytes>,
    bytes: usize,
}

impl Outgoing {
    fn extend(&mut self, frame: Vec<Bytes>) {
        self.bytes += frame.iter().map(Bytes::len).sum::<usize>();
        self.chunks.extend(frame);
    }

    fn is_full(&self) -> bool {
        self.chunks.len() >= WRITE_CHUNKS || self.bytes >= WRITE_BYTES
    }

    fn take(&mut self) -> Vec<Bytes> {
        self.bytes = 0;
        std::mem::take(&mut self.chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_offsets_have_neither_gap_nor_repetition() {
        let partition = || Partition { index: 0, sequence: 0, next_offset: None };
        let mut exclusive = partition();
        assert!(exclusive.check_offset(100, true, 10).is_ok(), "the first batch may have any offset");
        assert!(exclusive.check_offset(110, true, 10).is_ok());
        assert!(exclusive.check_offset(121, true, 10).is_err(), "a gap is rejected");
        assert!(exclusive.check_offset(110, true, 10).is_err(), "a repeated offset is rejected");
        let mut shared = partition();
        assert!(shared.check_offset(0, false, 10).is_ok());
        assert!(shared.check_offset(50, false, 10).is_ok());
        assert!(shared.check_offset(59, false, 10).is_err(), "an overlap with the previous batch is rejected");
        assert!(partition().check_offset(-1, false, 1).is_err());
    }
}
