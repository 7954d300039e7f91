//! A producer's connection to one leader, with one task that sends requests and one that handles responses.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use bytes::Bytes;
use engine_client::Broker;
use engine_client::connection::{CLIENT_ID, Connection, decode};
use engine_client::error::{check_with_message, is_retriable, retriable, within};
use engine_client::transaction::MAX_TRANSACTIONAL_PRODUCE_VERSION;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, Stream};
use wire::protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::protocol::{ApiKey, ErrorCode, InlineVec, request_frame};
use wire::record::Codec;

use super::queues::{Batch, Outage};
use super::{Batching, Producer, UNRESPONSIVE_AFTER};
use crate::failure::{Cause, Failure};
use crate::load::payload::Stamp;
use crate::load::shared::{Shared, Totals};
use crate::result::{Compression, Metric};

/// Maximum number of buffers in one socket write. Requests that are ready at the same time are combined into one write
/// until it reaches this limit or `WRITE_BYTES`.
const WRITE_CHUNKS: usize = 60;
const WRITE_BYTES: usize = 256 << 10;
/// With [`Batching::Linger`], a request of this size gets no further batch. Kafka's `max.request.size` is the same.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The `timeout_ms` field of each Produce request.
const REQUEST_TIMEOUT_MS: i32 = 30_000;
/// The shortest wait that is reported as a gap: without an error, and after an error.
pub(in crate::load) const MIN_STALL: Duration = Duration::from_millis(500);
const MIN_OUTAGE: Duration = Duration::from_millis(20);

struct InFlight {
    correlation_id: i32,
    sent: Instant,
    batches: Vec<Batch>,
}

/// The state of a link's SASL session.
#[derive(Clone, Copy)]
enum Login {
    /// Holds the time at which to log in again.
    Valid(Option<Instant>),
    /// The handshake is in flight behind the Produce requests. The receiving task completes the login.
    Renewing { correlation_id: i32, sent: Instant },
}

pub(super) struct Link {
    pub(crate) broker: Broker,
    stream: OnceCell<Stream>,
    /// The address of the connection, and the time at which the broker's name last led to it.
    resolved: Cell<Option<(SocketAddr, Instant)>>,
    /// The slots of the partitions that have a batch to send.
    ready: RefCell<VecDeque<usize>>,
    in_flight: RefCell<VecDeque<InFlight>>,
    /// The time of the latest response, or of the link's creation.
    last_response: Cell<Instant>,
    /// The time until which the broker reads no request, because of a quota (KIP-219).
    throttled_until: Cell<Instant>,
    login: Cell<Login>,
    is_closed: Cell<bool>,
    /// Wakes the sending task.
    notify: Notify,
}

impl Link {
    /// Creates a link, which connects in the background.
    pub(crate) fn spawn(producer: &Rc<Producer>, broker: &Broker) -> Rc<Link> {
        let io = &producer.client.io;
        let (stream, resolved, ready, in_flight, is_closed, notify) = Default::default();
        let last_response = io.now().into();
        let link = Rc::new(Link {
            broker: broker.clone(),
            stream,
            resolved,
            ready,
            in_flight,
            last_response,
            throttled_until: Cell::default(),
            login: Login::Valid(None).into(),
            is_closed,
            notify,
        });
        let (sender, producer) = (link.clone(), producer.clone());
        io.spawn(Class::Foreground, async move {
            // The caller still borrows the producer's queues.
            producer.client.io.yield_now().await;
            if let Err(error) = sender.connect_and_send(&producer).await {
                sender.fail(&producer, error);
            }
        });
        link
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.stream.get().is_some()
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.borrow().len()
    }

    /// Returns how long the link has waited for its connection or its oldest request, since the end of any throttle.
    pub(crate) fn waiting_for(&self, now: Instant) -> Duration {
        let idle = if self.is_connected() { now } else { self.last_response.get() };
        now.since(self.oldest_request().unwrap_or(idle).max(self.throttled_until.get()))
    }

    /// Returns the time at which the oldest unanswered request was sent.
    fn oldest_request(&self) -> Option<Instant> {
        match (self.in_flight.borrow().front(), self.login.get()) {
            (Some(&InFlight { sent, .. }), _) | (None, Login::Renewing { sent, .. }) => Some(sent),
            (None, Login::Valid(_)) => None,
        }
    }

    /// Records the wait for the oldest request as a gap, if it is long enough.
    pub(crate) fn report_stall(&self, shared: &Shared, now: Instant) {
        if let Some(sent) = self.oldest_request() {
            self.report_wait(shared, sent, now);
        }
    }

    fn report_wait(&self, shared: &Shared, sent: Instant, now: Instant) {
        let since = self.last_response.get().max(sent).max(self.throttled_until.get());
        if now.since(since) >= MIN_STALL {
            shared.add_gap(since, now, &format!("{}: no response", self.broker));
        }
    }

    /// Fails a silent link if the broker's name has moved. A host that vanishes does not close its connections.
    pub(crate) async fn check_address(&self, producer: &Producer) {
        let io = &producer.client.io;
        let now = io.now();
        let Some((address, checked)) = self.resolved.get() else { return };
        if self.waiting_for(now).min(now.since(checked.max(self.last_response.get()))) > UNRESPONSIVE_AFTER {
            self.resolved.set(Some((address, now)));
            let current = within(io, UNRESPONSIVE_AFTER, self.broker.resolve(io)).await;
            if current.is_ok_and(|current| !current.contains(&address)) {
                self.fail(producer, retriable("the broker has a new address"));
            }
        }
    }

    /// Returns the due time of the first record in flight.
    pub(crate) fn oldest_due(&self) -> Option<Instant> {
        Some(self.in_flight.borrow().front()?.batches[0].due[0])
    }

    pub(crate) fn push_ready(&self, slot: usize) {
        let mut ready = self.ready.borrow_mut();
        if ready.is_empty() {
            self.notify.notify();
        }
        ready.push_back(slot);
    }

    pub(crate) fn remove_ready(&self, slot: usize) {
        self.ready.borrow_mut().retain(|&other| other != slot);
    }

    /// Ends both tasks.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.ready.borrow_mut().clear();
        self.stream.get().into_iter().for_each(Stream::shutdown);
        self.notify.notify();
    }

    /// Closes the link, and either returns its batches for a retry or fails the producer.
    pub(crate) fn fail(&self, producer: &Producer, error: Error) {
        if self.is_closed.get() {
            return;
        }
        self.close();
        producer.links.borrow_mut().retain(|link| !link.is_closed.get());
        if !producer.job.settings.retries || !is_retriable(&error) {
            producer.error.borrow_mut().get_or_insert(error);
            return;
        }
        producer.last_error.replace(Some(Failure::of(&self.broker, &error)));
        let outage = self.outage(self.oldest_request().unwrap_or(producer.client.io.now()), &error);
        let (requests, mut queues) = (self.in_flight.take(), producer.queues.borrow_mut());
        for batch in requests.into_iter().flat_map(|request| request.batches) {
            producer.shared.retried_batches.fetch_add(1, Relaxed);
            queues.retry(batch, &outage);
        }
        queues.detach_all(self, &outage);
    }

    /// A throttle time is no part of an outage. The broker closes a connection whose session expires during one.
    fn outage(&self, since: Instant, error: &Error) -> Outage {
        let since = since.max(self.throttled_until.get());
        Outage { since, cause: format!("{}: {}", self.broker, error.root_cause()).into() }
    }

    async fn connect_and_send(self: &Rc<Self>, producer: &Rc<Producer>) -> Result<()> {
        let (io, settings) = (&producer.client.io, &producer.job.settings);
        let connection = producer.client.connect(&self.broker).await?;
        self.resolved.set(Some((connection.address, io.now())));
        let max_version = producer.transactional_id.as_ref().map_or(i16::MAX, |_| MAX_TRANSACTIONAL_PRODUCE_VERSION);
        let version = connection.versions.highest(ApiKey::Produce)?.min(max_version);
        let stream = self.stream.get_or_init(|| connection.stream.clone());
        let mut correlation_id = connection.correlation_id;
        let versions = connection.versions.clone();
        self.login.set(Login::Valid(connection.login_due));
        io.spawn(Class::Foreground, self.clone().receive(producer.clone(), connection, version));
        let can_send = || {
            let has_space = self.in_flight() < settings.max_in_flight && matches!(self.login.get(), Login::Valid(_));
            has_space && !self.ready.borrow().is_empty()
        };
        while !self.is_closed.get() {
            self.notify.wait_until(|| (can_send() || self.is_closed.get()).then_some(())).await;
            if let Login::Valid(Some(due)) = self.login.get()
                && io.now() >= due
                && let Some(credentials) = &producer.client.cluster.security.credentials
            {
                correlation_id = correlation_id.wrapping_add(1);
                self.login.set(Login::Renewing { correlation_id, sent: io.now() });
                let version = versions.highest(ApiKey::SaslHandshake)?;
                let frame = request_frame(version, correlation_id, Some(CLIENT_ID), &credentials.handshake())?;
                stream.write(frame).await.context("failed while writing to the broker")?;
                continue;
            }
            let (mut chunks, mut bytes) = (Vec::new(), 0);
            while can_send() && chunks.len() < WRITE_CHUNKS && bytes < WRITE_BYTES {
                correlation_id = correlation_id.wrapping_add(1);
                let frame = self.next_request(producer, version, correlation_id)?;
                bytes += frame.iter().map(Bytes::len).sum::<usize>();
                chunks.extend(frame);
            }
            if !chunks.is_empty() {
                stream.write(chunks).await.context("failed while writing to the broker")?;
            }
            if settings.acks == 0 {
                for request in self.in_flight.take() {
                    self.complete(producer, request, |_, _| Ok(None))?;
                }
                io.yield_now().await;
            }
        }
        Ok(())
    }

    /// Encodes a request with one batch from each of the next ready partitions. Returns no chunks if none has a batch.
    fn next_request(&self, producer: &Producer, version: i16, correlation_id: i32) -> Result<Vec<Bytes>> {
        let (io, settings, topic) = (&producer.client.io, &producer.job.settings, &producer.job.topic);
        let (now, wall_clock_ms, ready) = (io.now(), io.wall_clock_ms(), self.ready.borrow().len());
        let (max_batches, max_bytes) = match settings.batching {
            Batching::Fixed { partitions } => (partitions.min(ready), usize::MAX),
            Batching::Linger { .. } => (ready, MAX_REQUEST_BYTES),
        };
        let (mut batches, mut partition_data) =
            (Vec::with_capacity(max_batches), InlineVec::with_capacity(max_batches));
        let (mut queues, mut bytes) = (producer.queues.borrow_mut(), 0);
        for _ in 0..max_batches {
            let slot = self.ready.borrow_mut().pop_front().expect("at least max_batches partitions are ready");
            let Some(mut batch) = queues.take_batch(slot, now) else { continue };
            let stamp = Stamp {
                producer: batch.writer,
                partition: batch.partition,
                sequence: batch.sequence,
                records: batch.records,
                due: &batch.due,
                wall_clock_ms,
                idempotent: producer.id.map(|id| (id.id, id.epoch, (batch.sequence & i32::MAX as u64) as i32)),
                is_transactional: producer.transactional_id.is_some(),
            };
            let records = producer.template.stamp(&mut batch.buffer, &stamp);
            bytes += records.len();
            if settings.format.codec != Codec::None {
                let sum = &mut producer.shared.counters(io).compression;
                Compression::add(sum, producer.template.batch_bytes(batch.records) as u64, records.len() as u64);
            }
            partition_data.push(PartitionProduceData { index: batch.partition, records: Some(records.into()) });
            batches.push(batch);
            if bytes >= max_bytes {
                break;
            }
        }
        if batches.is_empty() {
            return Ok(Vec::new());
        }
        self.in_flight.borrow_mut().push_back(InFlight { correlation_id, sent: now, batches });
        let request = ProduceRequest {
            transactional_id: producer.transactional_id.as_deref().map(Into::into),
            acks: settings.acks,
            timeout_ms: REQUEST_TIMEOUT_MS,
            topic_data: [TopicProduceData { name: topic.name.as_str().into(), topic_id: topic.id, partition_data }]
                .into(),
        };
        Ok(request_frame(version, correlation_id, Some(CLIENT_ID), &request)?)
    }

    async fn receive(self: Rc<Self>, producer: Rc<Producer>, mut connection: Connection, version: i16) {
        while !self.is_closed.get() {
            match self.receive_one(&producer, &mut connection, version).await {
                Ok(()) if self.ready.borrow().is_empty() => {}
                Ok(()) => self.notify.notify(),
                Err(error) => self.fail(&producer, error),
            }
        }
    }

    async fn receive_one(&self, producer: &Producer, connection: &mut Connection, version: i16) -> Result<()> {
        let frame = connection.reader.next().await?;
        let (Login::Renewing { correlation_id, .. }, 0) = (self.login.get(), self.in_flight()) else {
            return self.handle_response(producer, &frame, version);
        };
        connection.correlation_id = correlation_id;
        Box::pin(connection.finish_login(&frame)).await?;
        self.login.set(Login::Valid(connection.login_due));
        Ok(())
    }

    fn handle_response(&self, producer: &Producer, frame: &[u8], version: i16) -> Result<()> {
        let request =
            self.in_flight.borrow_mut().pop_front().context("received a response with no request in flight")?;
        let response = decode::<ProduceRequest<'_>>(frame, version, request.correlation_id)?;
        let results = response.responses.first().map_or(&[][..], |topic| &topic.partition_responses);
        let (returned, sent) = (results.len(), request.batches.len());
        ensure!(returned == sent, "the Produce response covers {returned} of {sent} partitions in the request");
        self.complete(producer, request, |position, partition| {
            // Start at the batch's own position, because most brokers keep the order of the request.
            let result = results[position..].iter().chain(results).find(|result| result.index == partition);
            let result = result.context("the response does not include the partition")?;
            if result.error_code == i16::from(ErrorCode::DuplicateSequenceNumber) && producer.job.settings.retries {
                return Ok(None);
            }
            check_with_message(result.error_code, result.error_message.as_deref())?;
            Ok(Some(result.base_offset))
        })?;
        let now = self.last_response.get();
        self.throttled_until.update(|until| producer.shared.add_throttle(until, now, response.throttle_time_ms));
        Ok(())
    }

    /// Records the outcome of a request. `base_offset` returns the result for a batch's position and partition.
    fn complete(
        &self,
        producer: &Producer,
        request: InFlight,
        base_offset: impl Fn(usize, i32) -> Result<Option<i64>>,
    ) -> Result<()> {
        let (io, shared, settings) = (&producer.client.io, &producer.shared, &producer.job.settings);
        let now = io.now();
        self.report_wait(shared, request.sent, now);
        self.last_response.set(now);
        let (mut queues, mut counters) = (producer.queues.borrow_mut(), shared.counters(io));
        let (mut records, mut first_due) = (0, now);
        for (position, batch) in request.batches.into_iter().enumerate() {
            let offset = match base_offset(position, batch.partition) {
                Ok(offset) if !queues.follows_failure(&batch) => offset,
                Err(error) if !(queues.follows_failure(&batch) || settings.retries && is_retriable(&error)) => {
                    return Err(error.context(format!("Produce failed for partition {}", batch.partition)));
                }
                result => {
                    // The errors of later batches, such as OUT_OF_ORDER_SEQUENCE_NUMBER, only follow from the first.
                    if let Some(error) = result.as_ref().err().filter(|_| !queues.follows_failure(&batch)) {
                        producer.last_error.replace(Some(Failure::of(&self.broker, error)));
                    }
                    let error = result.err().unwrap_or_else(|| Error::msg("an earlier batch failed"));
                    shared.retried_batches.fetch_add(1, Relaxed);
                    queues.retry(batch, &self.outage(request.sent, &error));
                    continue;
                }
            };
            records += batch.records as u64;
            first_due = first_due.min(batch.due[0]);
            if let Batching::Linger { .. } = settings.batching {
                for same in batch.due.chunk_by(Instant::eq) {
                    counters.sample(Metric::Produce, same[0], now, same.len() as u64);
                }
            }
            let wrong_offset = |error: Error| Cause::WrongRecords.with(format!("{error:#}"));
            if let Some(outage) = queues.acknowledge(batch, offset).map_err(wrong_offset)?
                && let since = outage.since.max(self.throttled_until.get())
                && now.since(since) >= MIN_OUTAGE
            {
                shared.add_gap(since, now, &outage.cause);
            }
        }
        if records > 0 && matches!(settings.batching, Batching::Fixed { .. }) {
            counters.sample(Metric::Produce, first_due, now, 1);
        }
        let bytes = records * settings.format.value_bytes as u64;
        counters.produced.add(Totals { records, bytes, requests: 1, last: now });
        producer.add_to_backlog(records);
        if queues.is_settled() {
            producer.settled.notify();
        }
        Ok(())
    }
}
