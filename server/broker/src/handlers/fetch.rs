//! The Fetch handler.
//!
//! The fetch session ([`fetch_sessions`]) determines the partitions, and each shard reads those it owns. If the result
//! is smaller than `min_bytes`, the handler waits for the shards to report new records and reads again.
//!
//! Invariant: a response contains only whole batches, lists partitions in request order, and stays within the client's
//! byte limit. The first batch of the response is returned even if it exceeds the limit (KIP-74).

use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use engine::controller::topics::MAX_NAME_BYTES;
use engine::fetching::{
    self as fetch_session, FetchParams, FetchResultSummary, FetchSessionRequest, PartitionKey, TopicKey,
};
use engine::io::local::Receiver;
use engine::io::{Instant, YieldBudget};
use engine::metadata::image::MetadataImage;
use engine::node::{LongPoll, fetch_sessions};
use engine::protocol::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
    PartitionData,
};
use engine::protocol::{ErrorCode, Records, Str, Uuid};
use engine::record::batches;
use engine::shard::message::{Await, PartitionId, Read, ReadFrom, ReadPart, ReadPositions, Reply, Request};

use super::records::{RecordMemory, prepare_remote_reads};
use super::route::{self, FanOut, LeaderHints, ShardParts};
use crate::broker::Broker;
use crate::client::Client;
use crate::handlers::access::{acls_may_have_changed, authorize, reauthorize};
use crate::limits;
use crate::quota::QuotaType;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::stats::report::Traffic;
use crate::stats::topics::TrafficBuffer;

/// First Fetch version with fetch sessions (KIP-227).
const SESSIONS_VERSION: i16 = 7;
/// First Fetch version that may read from followers (KIP-392).
const FOLLOWER_FETCH_VERSION: i16 = 11;
/// First Fetch version that identifies topics by id.
const TOPIC_ID_VERSION: i16 = 13;
/// First Fetch version in which the replica id is a tagged field (KIP-903).
const TAGGED_REPLICA_ID_VERSION: i16 = 15;
/// First Fetch version whose response includes the endpoints of the current leaders (KIP-951).
const LEADER_HINT_VERSION: i16 = 16;

/// Handles Fetch: reads the partitions, waiting up to `max_wait_ms` for `min_bytes` of records.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn reply(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: FetchRequest<'_> = context.decode()?;
    let now = broker.io().now();
    let principal = context.client.principal().clone();
    let opened = fetch_sessions::begin(&broker.core, &principal, session_request(&request, context)).await;
    let fetch = match opened {
        Ok(fetch) => fetch,
        Err(error) => return context.respond(&FetchResponse { error_code: error.code(), ..Default::default() }),
    };
    let image = broker.image();
    let mut in_flight = InFlightFetch::new(broker, context, &request, &fetch).await;
    let until = context.client.fetch_deadline(now, request.max_wait_ms);
    // A waiting fetch is charged for its frame and partitions only, so free the decoded request.
    drop(request);
    prepare_remote_reads(broker, context, in_flight.parts.len(), in_flight.uploaded_positions(&image)).await;
    in_flight.read_all().await?;
    // As in Kafka, a fetch with nothing to return waits for the remote store even if its own wait is shorter.
    let until =
        match in_flight.available_bytes() == 0 && in_flight.parts.iter().any(|it| it.result.loading_offset.is_some()) {
            true => {
                let wait_ms = image.broker_values(&broker.config.node.settings).number("remote.fetch.max.wait.ms");
                until.max(now + Duration::from_millis(wait_ms as u64))
            }
            false => until,
        };
    in_flight.wait_until(context, until).await?;
    in_flight.drop_revoked(context, &image);
    in_flight.trim_to_max_bytes();
    let (throttle, may_send) = charge_quota(context, in_flight.bytes());
    context.throttle(throttle);
    if !may_send {
        in_flight.release_records();
    }
    context.client.is_consumer.update(|is| is || in_flight.bytes() > 0);

    let summaries: Vec<FetchResultSummary> = in_flight.parts.iter().map(PartitionFetch::summary).collect();
    let session_result =
        fetch_sessions::finish(&broker.core, &principal, &fetch, summaries).await.ok_or(ConnectionError::Stopping)?;
    in_flight.parts.iter().for_each(|part| part.count(&broker.traffic));
    let mut leaders = LeaderHints::new(broker, context);
    let responses = in_flight.responses(&fetch, &session_result.included, context.version, &mut leaders);
    let response = FetchResponse {
        session_id: session_result.session_id,
        responses,
        node_endpoints: leaders.fetch_endpoints(),
        ..Default::default()
    };
    let reply = context.respond(&response)?;
    Ok(Response { reservation: Some(in_flight.memory.into_reservation()), ..reply })
}

/// Returns the bytes of memory used by the request's fetch session, or 0 if it has none. Reads the session id without
/// decoding the whole Fetch request.
pub async fn session_bytes(broker: &Broker, context: &RequestContext) -> usize {
    // The session id follows replica_id (older versions only), max_wait_ms, min_bytes, max_bytes and isolation_level.
    let before = if context.version < TAGGED_REPLICA_ID_VERSION { 17 } else { 13 };
    let id = context.body().get(before..).and_then(<[u8]>::first_chunk).filter(|_| context.version >= SESSIONS_VERSION);
    let Some(id) = id else { return 0 };
    fetch_sessions::bytes_of(&broker.core, i32::from_be_bytes(*id)).await
}

/// Charges `bytes` to the client's fetch quota. Returns the throttle time and whether the records may be sent now.
/// Withheld records are not charged; the client fetches them again later.
fn charge_quota(context: &RequestContext, bytes: usize) -> (Duration, bool) {
    let (client, client_id) = (&context.client, context.client_id());
    let Some(max) = context.quotas.max_fetch_bytes(client, client_id) else { return (Duration::ZERO, true) };
    let before = context.quotas.record(client, client_id, QuotaType::Fetch, 0.0);
    if !before.is_zero() {
        return (before, bytes == 0);
    }
    let throttle = context.quotas.record(client, client_id, QuotaType::Fetch, bytes as f64);
    // Let through a batch that exceeds the quota of all windows together, or it could never be fetched.
    if throttle.is_zero() || bytes > max {
        return (throttle, true);
    }
    context.quotas.unrecord(client, client_id, QuotaType::Fetch, bytes as f64);
    (throttle, false)
}

fn session_request(request: &FetchRequest<'_>, context: &RequestContext) -> FetchSessionRequest {
    let by_id = context.version >= TOPIC_ID_VERSION;
    let key = |name: &str, id: Uuid| if by_id { TopicKey::Id(id) } else { TopicKey::Name(name.into()) };
    let mut wanted = Vec::new();
    for topic in &request.topics {
        let topic_key = key(&topic.topic, topic.topic_id);
        wanted.extend(topic.partitions.iter().map(|requested| {
            let want = FetchParams {
                offset: requested.fetch_offset,
                max_bytes: requested.partition_max_bytes,
                current_leader_epoch: requested.current_leader_epoch,
                last_fetched_epoch: requested.last_fetched_epoch,
            };
            (PartitionKey { topic: topic_key.clone(), partition: requested.partition }, want)
        }));
    }
    let mut forgotten = Vec::new();
    for topic in &request.forgotten_topics_data {
        let topic_key = key(&topic.topic, topic.topic_id);
        forgotten.extend(
            topic.partitions.iter().map(|partition| PartitionKey { topic: topic_key.clone(), partition: *partition }),
        );
    }
    // Use no session if a topic name is too long to be valid, because a session would repeat it in every response.
    let is_sane = request.topics.iter().all(|topic| topic.topic.len() <= MAX_NAME_BYTES);
    let epoch = if is_sane { request.session_epoch } else { fetch_session::LAST_EPOCH };
    FetchSessionRequest { session_id: request.session_id, epoch, by_id, requested: wanted, forgotten }
}

/// The state of one partition in a fetch.
struct PartitionFetch {
    id: Result<PartitionId, ErrorCode>,
    result: ReadPart,
    /// Size in bytes of the records returned by the last read. Kept for the `min_bytes` check even when a waiting fetch
    /// drops the records to free memory.
    available_bytes: usize,
    /// An in-sync follower in the client's rack, if the client should be redirected to one.
    rack_follower: Option<i32>,
}

impl PartitionFetch {
    fn bytes(&self) -> usize {
        self.result.records.iter().map(Bytes::len).sum()
    }

    /// Returns true if a size limit stopped the read before the end of the available records, so waiting would not
    /// return more.
    fn is_truncated(&self, read_committed: bool) -> bool {
        if self.result.exceeds_limit {
            return true;
        }
        let end = if read_committed { self.result.last_stable_offset } else { self.result.high_watermark };
        let last = self.result.records.last().and_then(|chunk| batches(chunk).map_while(Result::ok).last());
        last.is_some_and(|batch| batch.last_offset() + 1 < end)
    }

    /// Returns the follower to report as the preferred read replica. It is in sync, so it has all committed records.
    ///
    /// Returns `None` in any of these cases:
    /// - No follower was selected for the client's rack.
    /// - Reading the partition failed.
    /// - The read found a diverging epoch.
    fn preferred_replica(&self) -> Option<i32> {
        self.rack_follower.filter(|_| self.result.error == ErrorCode::None && self.result.diverging_epoch.is_none())
    }

    /// Returns true if this partition's result must be sent without waiting for records. That is the case if it reports
    /// a diverging epoch or a preferred read replica.
    fn is_urgent(&self) -> bool {
        self.result.diverging_epoch.is_some() || self.preferred_replica().is_some()
    }

    /// Counts the final result in the metrics of its topic.
    fn count(&self, buffer: &TrafficBuffer) {
        let Ok(id) = self.id else { return };
        let mut traffic = Traffic { fetch_errors: (self.result.error != ErrorCode::None).into(), ..Traffic::default() };
        for batch in self.result.records.iter().flat_map(|chunk| batches(chunk).map_while(Result::ok)) {
            traffic.bytes_out += batch.total_size() as u64;
            traffic.records_out += if batch.attributes().is_control() { 0 } else { batch.record_count().max(0) as u64 };
        }
        buffer.add(id.topic_id, traffic);
    }

    fn summary(&self) -> FetchResultSummary {
        FetchResultSummary {
            error: self.result.error,
            high_watermark: self.result.high_watermark,
            log_start_offset: self.result.log_start_offset,
            bytes: self.bytes(),
            must_include: self.is_urgent(),
        }
    }
}

/// A Fetch request in progress: the results read so far, and the long polls for new records on the cores that own the
/// partitions.
struct InFlightFetch<'a> {
    broker: &'a Broker,
    client: Rc<Client>,
    read_committed: bool,
    min_bytes: usize,
    max_bytes: usize,
    parts: Vec<PartitionFetch>,
    groups: Vec<ShardParts<ReadFrom>>,
    /// The long polls that wait for new records, one entry per core that owns some of the fetched partitions. `None` if
    /// no poll is pending on that core. In the same order as `groups`, which lists each core's partitions.
    waits: Vec<Option<LongPoll>>,
    /// Memory reserved for the records that were read.
    memory: RecordMemory,
}

impl<'a> InFlightFetch<'a> {
    async fn new(
        broker: &'a Broker,
        context: &RequestContext,
        request: &FetchRequest<'_>,
        fetch: &fetch_session::Fetch,
    ) -> InFlightFetch<'a> {
        let image = broker.image();
        let rack = Some(&*request.rack_id).filter(|rack| broker.limits.reads_by_rack && !rack.is_empty());
        let mut fan_out = FanOut::new(broker);
        let mut parts = Vec::with_capacity(fetch.requested.len());
        let yield_budget = YieldBudget::new(broker.io());
        for (key, wanted) in &fetch.requested {
            yield_budget.spend(1).await;
            let found = find(broker, context, &image, key);
            if let Ok((id, shard)) = found {
                fan_out.add_to(shard, parts.len(), read_from(id, wanted, context.version));
            }
            let id = found.map(|(id, _)| id);
            // A follower may have evicted the records that are in the remote tier, and only the leader reads that.
            let is_local = |id: &PartitionId| wanted.offset >= image.remote.pointer(id.topic_id, id.partition).end;
            let rack_follower = id
                .ok()
                .zip(rack)
                .filter(|(id, _)| is_local(id))
                .and_then(|(id, rack)| follower_in_rack(rack, broker, &image, id));
            parts.push(PartitionFetch {
                id,
                result: failed(id.err().unwrap_or(ErrorCode::None)),
                available_bytes: 0,
                rack_follower,
            });
        }
        if rack.is_some() {
            cancel_repeated_redirect(context, fetch, &mut parts);
        }
        let groups = fan_out.into_groups();
        let max_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(broker.limits.fetch_bytes);
        // A response larger than the quota of all windows together could never be sent.
        let max = context.quotas.max_fetch_bytes(&context.client, context.client_id()).unwrap_or(usize::MAX);
        let max_bytes = max_bytes.min(max);
        let min_bytes = usize::try_from(request.min_bytes).unwrap_or(0).min(max_bytes);
        let waits = groups.iter().map(|_| None).collect();
        InFlightFetch {
            broker,
            client: context.client.clone(),
            read_committed: request.isolation_level == 1,
            min_bytes,
            max_bytes,
            parts,
            groups,
            waits,
            memory: RecordMemory::new(broker.core.memory_budget()),
        }
    }

    /// Returns by shard the fetch offsets that have been uploaded, and so may have been evicted.
    fn uploaded_positions(&self, image: &MetadataImage) -> Vec<(usize, ReadPositions)> {
        let of_shard = |group: &ShardParts<ReadFrom>| {
            let is_uploaded = |it: &&ReadFrom| it.offset < image.remote.pointer(it.id.topic_id, it.id.partition).end;
            let offsets: Vec<_> = group.parts.iter().filter(is_uploaded).map(|it| (it.id, it.offset)).collect();
            (!offsets.is_empty()).then_some((group.shard, ReadPositions::Offsets(offsets)))
        };
        self.groups.iter().filter_map(of_shard).collect()
    }

    /// Reads all partitions of the fetch. Reads again while the only records to return are an oversized batch that
    /// waits for memory. A shard waits only briefly, because it cannot tell whether the fetch holds the memory itself.
    async fn read_all(&mut self) -> Result<(), ConnectionError> {
        let deadline = self.broker.io().coarse_now() + limits::OVERSIZED_FETCH_WAIT;
        loop {
            self.read(0..self.groups.len()).await?;
            let awaits_memory = self.parts.iter().any(|part| part.result.awaits_memory) && self.bytes() == 0;
            if !awaits_memory || self.client.is_closing() || self.broker.io().now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Reads the fetched partitions, sending one concurrent request to each CPU core that owns some of them.
    /// `self.groups` lists the partitions grouped by core, and `groups` selects which of its entries to read.
    ///
    /// Memory for the records is reserved once, and divided among the cores in proportion to the bytes requested from
    /// each. With separate reservations, one core could repeatedly get no memory and never return records.
    async fn read(&mut self, groups: Range<usize>) -> Result<(), ConnectionError> {
        let requested = |group: &ShardParts<ReadFrom>| {
            let requested = group.parts.iter().map(|part| part.max_bytes).fold(0, usize::saturating_add);
            requested.min(self.max_bytes)
        };
        let wanted: Vec<usize> = self.groups[groups.clone()].iter().map(requested).collect();
        let all: usize = wanted.iter().sum();
        let memory = self.memory.try_reserve(all.min(self.max_bytes));
        let first_whole = memory.is_some();
        let share = |wanted: usize| match memory.unwrap_or(0) {
            memory if memory >= all => wanted,
            memory => (wanted as u128 * memory as u128 / all as u128) as usize,
        };
        let send = |(group, wanted): (&ShardParts<ReadFrom>, usize)| {
            let (read_committed, max_bytes, parts) = (self.read_committed, share(wanted), group.parts.clone());
            let read = Read { read_committed, max_bytes, min_one_batch: first_whole, parts };
            self.broker.core.request(group.shard, Request::Read(read))
        };
        let replies: Vec<Receiver<Reply>> = self.groups[groups.clone()].iter().zip(wanted).map(send).collect();
        for (group, reply) in groups.zip(replies) {
            self.store_results(group, reply.await)?;
        }
        self.settle_memory();
        Ok(())
    }

    fn store_results(&mut self, group: usize, reply: Option<Reply>) -> Result<(), ConnectionError> {
        let Some(Reply::Read(results)) = reply else { return Err(ConnectionError::Stopping) };
        let positions = &self.groups[group].positions;
        assert_eq!(results.len(), positions.len(), "a shard returns one result per partition");
        for (position, result) in positions.iter().zip(results) {
            let part = &mut self.parts[*position];
            part.result = result;
            if part.rack_follower.is_some() {
                (part.result.records, part.result.aborted_transactions) = (Vec::new(), Vec::new());
            }
            part.available_bytes = part.bytes();
        }
        Ok(())
    }

    /// Adjusts the memory reserved for this fetch to the size of the records actually read. If they need more memory
    /// than is free, drops the records of the last partitions in the response.
    fn settle_memory(&mut self) {
        if self.memory.settle(self.bytes()) {
            return;
        }
        let sizes: Vec<usize> = self.parts.iter().map(PartitionFetch::bytes).collect();
        let kept = self.memory.settle_prefix(&sizes);
        for part in &mut self.parts[kept..] {
            part.result.exceeds_limit |= part.available_bytes > 0;
            (part.result.records, part.available_bytes) = (Vec::new(), 0);
        }
    }

    fn bytes(&self) -> usize {
        self.parts.iter().map(PartitionFetch::bytes).sum()
    }

    fn available_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.available_bytes).sum()
    }

    /// Returns true if the fetch can complete without further waiting.
    fn is_satisfied(&self) -> bool {
        // As in Kafka, an unknown partition does not end the wait, because the client would retry immediately.
        let has_error = |part: &PartitionFetch| part.id.is_ok() && part.result.error != ErrorCode::None;
        let has_remote_records = |part: &PartitionFetch| part.result.is_remote && part.available_bytes > 0;
        let urgent = |part: &PartitionFetch| has_error(part) || part.is_urgent() || has_remote_records(part);
        let is_truncated = |part: &PartitionFetch| part.is_truncated(self.read_committed);
        self.groups.is_empty()
            || self.parts.iter().any(urgent)
            || self.available_bytes() >= self.min_bytes
            || (self.available_bytes() > 0 && self.parts.iter().any(is_truncated))
    }

    /// Re-reads partitions as records arrive, until the fetch is satisfied, `deadline` passes or the client
    /// disconnects.
    ///
    /// Records already read are dropped during the wait. Otherwise waiting fetches could hold all the memory and starve
    /// those that could complete. A disconnect cancels the wait but never a read in progress, because the read would
    /// still use memory after its reservation was released.
    async fn wait_until(&mut self, context: &RequestContext, deadline: Instant) -> Result<(), ConnectionError> {
        let (io, client) = (self.broker.io(), &context.client);
        while !client.is_closing() && !self.is_satisfied() && io.now() < deadline {
            let wait_deadline = context.wait_deadline(self.broker.core.memory_budget(), self.parts.len(), deadline);
            if self.memory.has_shortfall() {
                let (Ok(until) | Err(until)) = wait_deadline;
                if client.unless_closing(self.memory.wait(io.sleep_until(until))).await != Some(true) {
                    break;
                }
                self.read_all().await?;
                continue;
            }
            if let Err(soon) = wait_deadline {
                if client.unless_closing(io.sleep_until(soon)).await.is_none() {
                    break;
                }
                return self.read_all().await;
            }
            self.release_records();
            self.register_waits(deadline);
            let Some(group) = client.unless_closing(self.wait_for_records()).await.transpose()? else { break };
            if self.min_bytes > 1 {
                // Other shards may also have new records, though too few to end their own waits.
                self.waits.iter_mut().for_each(|waits| *waits = None);
                self.read_all().await?;
                continue;
            }
            self.read(group..group + 1).await?;
        }
        // Cancel the remaining waits.
        self.waits.iter_mut().for_each(|waits| *waits = None);
        if client.is_closing() {
            self.release_records();
        } else if self.bytes() < self.available_bytes() {
            self.read_all().await?;
            let soon = io.sleep_until(io.now() + limits::WAIT_WITHOUT_MEMORY);
            if self.memory.has_shortfall() && client.unless_closing(self.memory.wait(soon)).await == Some(true) {
                self.read_all().await?;
            }
        }
        Ok(())
    }

    /// Asks each core that owns some of the fetched partitions to reply when new records arrive.
    ///
    /// The bytes still needed to reach `min_bytes` are divided evenly among these cores. A core replies once it has
    /// that many new bytes, or at `deadline`.
    fn register_waits(&mut self, deadline: Instant) {
        let missing = self.min_bytes.saturating_sub(self.available_bytes()).max(1);
        let min_bytes = missing.div_ceil(self.groups.len()) as u64;
        for (group, waits) in self.groups.iter().zip(&mut self.waits) {
            if waits.is_some() {
                continue;
            }
            let known_end = |position: &usize| {
                let PartitionFetch { id, result, .. } = &self.parts[*position];
                let end = if self.read_committed { result.last_stable_offset } else { result.high_watermark };
                (
                    id.expect("only partitions that were found in the metadata are sent to a shard"),
                    result.loading_offset.unwrap_or(end),
                )
            };
            let parts = group.positions.iter().map(known_end).collect();
            let request = Await { deadline, min_bytes, read_committed: self.read_committed, parts };
            *waits = Some(self.broker.core.wait(group.shard, Request::Await(request)));
        }
    }

    /// Waits until one of the cores that own the fetched partitions reports new records or a timeout. Returns that
    /// core's index in `groups`, which lists each core's partitions.
    async fn wait_for_records(&mut self) -> Result<usize, ConnectionError> {
        let waits = &mut self.waits;
        let (group, reply) = poll_fn(|cx| {
            for (group, waits) in waits.iter_mut().enumerate() {
                let Some(receiver) = waits else { continue };
                if let Poll::Ready(reply) = Future::poll(Pin::new(receiver), cx) {
                    return Poll::Ready((group, reply));
                }
            }
            Poll::Pending
        })
        .await;
        self.waits[group] = None;
        reply.map(|_| group).ok_or(ConnectionError::Stopping)
    }

    /// Fails the partitions whose read permission was revoked since the metadata image `before`, that is, while the
    /// fetch waited.
    fn drop_revoked(&mut self, context: &RequestContext, before: &MetadataImage) {
        if !acls_may_have_changed(self.broker, before) {
            return;
        }
        for part in &mut self.parts {
            let Some(topic) = part.id.ok().and_then(|id| before.topics.get(&id.topic_id)) else { continue };
            if let Err(error) = reauthorize(self.broker, context, before, Operation::Read, Resource::Topic(&topic.name))
            {
                *part =
                    PartitionFetch { id: Err(error), result: failed(error), available_bytes: 0, rack_follower: None };
            }
        }
    }

    /// Drops record batches until the response fits the request's `max_bytes`.
    ///
    /// The response can be too large because each core reads its own partitions independently. Each may also return its
    /// first batch regardless of size.
    fn trim_to_max_bytes(&mut self) {
        let mut remaining = self.max_bytes;
        let mut first = true;
        for part in &mut self.parts {
            let had_records = !part.result.records.is_empty();
            let taken = keep_whole_batches(&mut part.result.records, remaining, first);
            remaining = remaining.saturating_sub(taken);
            first &= !had_records;
        }
        self.settle_memory();
    }

    /// Drops all records read so far and releases their memory.
    fn release_records(&mut self) {
        self.parts.iter_mut().for_each(|part| part.result.records = Vec::new());
        self.memory.settle(0);
    }

    fn responses<'r>(
        &mut self,
        fetch: &'r fetch_session::Fetch,
        included: &[bool],
        version: i16,
        leaders: &mut LeaderHints<'_>,
    ) -> Vec<FetchableTopicResponse<'r>> {
        let mut topics: Vec<FetchableTopicResponse<'r>> = Vec::new();
        let mut last = None;
        for ((key, _), (part, included)) in
            fetch.requested.iter().map(|(key, wanted)| (key, wanted)).zip(self.parts.iter_mut().zip(included))
        {
            if !included {
                continue;
            }
            if last != Some(&key.topic) {
                topics.push(topic_response(&key.topic));
                last = Some(&key.topic);
            }
            let data = partition_data(key.partition, part, self.read_committed, version, leaders);
            topics.last_mut().expect("a topic entry was pushed above").partitions.push(data);
        }
        topics
    }
}

fn find(
    broker: &Broker,
    context: &RequestContext,
    image: &MetadataImage,
    key: &PartitionKey,
) -> Result<(PartitionId, usize), ErrorCode> {
    let may_read = |name: &str| authorize(broker, context, Operation::Read, Resource::Topic(name));
    let topic = match &key.topic {
        TopicKey::Name(name) => may_read(name).and_then(|()| route::find_topic(image, name, Uuid::ZERO))?,
        TopicKey::Id(id) => {
            let topic = image.topics.get(id).ok_or(ErrorCode::UnknownTopicId)?;
            may_read(&topic.name).map(|()| topic)?
        }
    };
    route::find_with_shard(broker, topic, key.partition)
}

/// Returns an in-sync follower in `rack` if this broker is the leader and is in a different rack (Kafka's
/// `RackAwareReplicaSelector`).
fn follower_in_rack(rack: &str, broker: &Broker, image: &MetadataImage, id: PartitionId) -> Option<i32> {
    let is_in_rack = |id: &i32| image.brokers.get(id).is_some_and(|it| it.rack.as_deref() == Some(rack));
    let state = image.partition(id.topic_id, id.partition)?;
    let is_far = state.leader == broker.node_id() && !is_in_rack(&state.leader);
    state.isr.iter().copied().find(|id| is_far && is_in_rack(id) && !image.is_fenced(*id))
}

/// Makes the leader serve a fetch itself instead of redirecting the client to preferred read replicas a second time.
///
/// This applies if the client requests exactly the offsets for which it was last redirected. That suggests that it
/// could not read from those replicas.
fn cancel_repeated_redirect(context: &RequestContext, fetch: &fetch_session::Fetch, parts: &mut [PartitionFetch]) {
    let checksum = |(part, (_, wanted)): (&PartitionFetch, &(PartitionKey, FetchParams))| {
        let id = part.rack_follower.and(part.id.ok())?;
        Some(crc32c::crc32c(&[&id.topic_id.0[..], &id.partition.to_le_bytes(), &wanted.offset.to_le_bytes()].concat()))
    };
    let sum = parts.iter().zip(&fetch.requested).filter_map(checksum).reduce(u32::wrapping_add);
    if sum.is_some_and(|sum| context.client.last_redirect.replace(sum) == sum) {
        parts.iter_mut().for_each(|part| part.rack_follower = None);
    }
}

fn read_from(id: PartitionId, wanted: &FetchParams, version: i16) -> ReadFrom {
    ReadFrom {
        id,
        allow_follower: version >= FOLLOWER_FETCH_VERSION,
        current_leader_epoch: wanted.current_leader_epoch,
        last_fetched_epoch: wanted.last_fetched_epoch,
        offset: wanted.offset,
        max_bytes: usize::try_from(wanted.max_bytes).unwrap_or(0),
    }
}

fn failed(error: ErrorCode) -> ReadPart {
    ReadPart::rejected(error)
}

fn topic_response(key: &TopicKey) -> FetchableTopicResponse<'_> {
    match key {
        TopicKey::Name(name) => FetchableTopicResponse { topic: Str::Borrowed(name), ..Default::default() },
        TopicKey::Id(id) => FetchableTopicResponse { topic_id: *id, ..Default::default() },
    }
}

fn partition_data(
    partition_index: i32,
    part: &mut PartitionFetch,
    read_committed: bool,
    version: i16,
    leaders: &mut LeaderHints<'_>,
) -> PartitionData<'static> {
    let (preferred_read_replica, result) = (part.preferred_replica().unwrap_or(-1), &mut part.result);
    let aborted = |(producer_id, first_offset): &(i64, i64)| AbortedTransaction {
        producer_id: *producer_id,
        first_offset: *first_offset,
    };
    // Kafka returns null for read_uncommitted fetches, but an empty list for an unknown partition.
    let lists_aborted = read_committed || part.id.is_err();
    let mut data = PartitionData {
        partition_index,
        error_code: result.error.code(),
        high_watermark: result.high_watermark,
        last_stable_offset: result.last_stable_offset,
        log_start_offset: result.log_start_offset,
        preferred_read_replica,
        aborted_transactions: lists_aborted.then(|| result.aborted_transactions.iter().map(aborted).collect()),
        records: Some(Records::Chunks(std::mem::take(&mut result.records))),
        ..Default::default()
    };
    if let Some((epoch, end_offset)) = result.diverging_epoch {
        data.diverging_epoch = EpochEndOffset { epoch, end_offset };
    }
    let moved = matches!(result.error, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch);
    if let Ok(id) = part.id
        && moved
        && version >= LEADER_HINT_VERSION
        && let Some((leader_id, leader_epoch)) = leaders.add(id)
    {
        data.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
    }
    data
}

/// Truncates `records` to whole batches totalling at most `limit` bytes. With `keep_first`, the first batch is kept
/// even if it is larger. Returns the bytes kept.
fn keep_whole_batches(records: &mut Vec<Bytes>, limit: usize, keep_first: bool) -> usize {
    let mut kept = 0;
    let mut whole = 0;
    for chunk in records.iter_mut() {
        if kept + chunk.len() <= limit {
            kept += chunk.len();
            whole += 1;
            continue;
        }
        let mut end = 0;
        for batch in batches(chunk).map_while(Result::ok) {
            let goes_first = keep_first && kept + end == 0;
            if kept + end + batch.total_size() > limit && !goes_first {
                break;
            }
            end += batch.total_size();
        }
        chunk.truncate(end);
        kept += end;
        whole += usize::from(end > 0);
        break;
    }
    records.truncate(whole);
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::record::BatchBuilder;

    fn batch(value_bytes: usize) -> Bytes {
        let mut builder = BatchBuilder::new();
        builder.append(0, None, Some(&vec![7; value_bytes]), &[]);
        builder.finish().into()
    }

    #[test]
    fn batches_are_kept_whole() {
        let (small, large) = (batch(10), batch(1000));
        let chunk: Bytes = [&small[..], &small[..], &large[..]].concat().into();
        let truncate = |limit, first| {
            let mut records = vec![chunk.clone(), large.clone()];
            let kept = keep_whole_batches(&mut records, limit, first);
            assert_eq!(records.iter().map(Bytes::len).sum::<usize>(), kept);
            kept
        };
        let both = chunk.len() + large.len();
        assert_eq!(truncate(both, false), both);
        assert_eq!(truncate(both - 1, false), chunk.len());
        assert_eq!(truncate(2 * small.len() + 5, false), 2 * small.len());
        assert_eq!(truncate(small.len(), false), small.len());
        assert_eq!(truncate(1, false), 0);
        assert_eq!(truncate(1, true), small.len());
    }
}
