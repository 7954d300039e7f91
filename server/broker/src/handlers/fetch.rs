//! The Fetch handler.
//!
//! The partitions come from the request or its session ([`fetch_sessions`]). The handler examines only the marked ones,
//! and asks the shards to read those in which the client may not be at the end. If the result is smaller than
//! `min_bytes`, it waits for the shards to mark further partitions and reads again.
//!
//! Invariant: a response contains only whole batches, lists partitions in request order, and stays within the client's
//! byte limit. The first batch of the response is returned even if it exceeds the limit (KIP-74).

mod full_scan;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::node::fetch_sessions;
use engine_control::controller::topics::MAX_NAME_BYTES;
use engine_coordinator::fetching::subscription::Routing;
use engine_coordinator::fetching::watch::Slot;
use engine_coordinator::fetching::{
    self as fetch_session, Fetch, FetchEntry, FetchParams, FetchResultSummary, FetchSessionRequest, Finished,
    NO_SESSION, PartitionKey, PartitionOffsets, Placeholders, ReadMode, TopicKey,
};
use engine_metadata::image::{LocalImage, MetadataImage};
use engine_runtime::io::{Instant, YieldBudget};
use engine_storage::shard::message::{PartitionId, Parts, Read, ReadFrom, ReadPart, Reply, Request, Watcher};
use smallvec::SmallVec;
use wire::protocol::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
    PartitionData,
};
use wire::protocol::{ErrorCode, Records, Str, Uuid};
use wire::record::batches;

use super::records::{ReadPositions, prepare_remote_reads, wait_for_change};
use super::route::{self, FanOut, LeaderHints, ShardParts};
use crate::broker::Broker;
use crate::handlers::access::{acls_may_have_changed, authorize, reauthorize};
use crate::limits;
use crate::quota::QuotaType;
use crate::record_memory::RecordMemory;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::stats::report::Traffic;
use crate::stats::topics::TrafficBuffer;

/// Bytes of memory that a connection's remembered partitions take besides their entries.
const KEPT_PARTITIONS_BYTES: usize = 1 << 10;
/// Up to this many partitions are sorted without allocating a list of their keys.
const MAX_SORTED_IN_PLACE: usize = 8;
/// First Fetch version that may read from followers (KIP-392).
const FOLLOWER_FETCH_VERSION: i16 = 11;
/// First Fetch version that identifies topics by id.
const TOPIC_ID_VERSION: i16 = 13;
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
    let previous = || context.client.last_partitions.take().map(|kept| kept.0).unwrap_or_default();
    let opened = fetch_sessions::begin(&broker.core, &principal, session_request(&request, context), previous).await;
    let fetch = match opened {
        Ok(fetch) => fetch,
        Err(error) => return context.respond(&FetchResponse { error_code: error.code(), ..Default::default() }),
    };
    let mut in_flight = InFlightFetch::new(broker, context, &request, fetch).await;
    let until = context.client.fetch_deadline(now, request.max_wait_ms);
    // A waiting fetch is charged for its frame and partitions only, so free the decoded request.
    drop(request);
    prepare_remote_reads(broker, context, in_flight.partition_count(), in_flight.uploaded_positions()).await;
    in_flight.read_all().await?;
    // As in Kafka, a fetch with nothing to return waits for the remote store even if its own wait is shorter.
    let until =
        match in_flight.available_bytes() == 0 && in_flight.parts.iter().any(|it| it.result.loading_offset.is_some()) {
            true => {
                let values = in_flight.image.broker_values(&broker.config.node.settings);
                until.max(now + Duration::from_millis(values.number("remote.fetch.max.wait.ms") as u64))
            }
            false => until,
        };
    in_flight.wait_until(until).await?;
    if broker.io().is_simulated() {
        Box::pin(full_scan::check_offsets(broker, &in_flight.image, &in_flight.fetch.partitions)).await;
    }
    // The error's leader hint must not come from older metadata, or the client takes the hint instead of a refresh.
    if in_flight.parts.iter().any(|part| part.id.is_ok() && part.result.error != ErrorCode::None) {
        broker.core.wait_for_announced_image().await;
    }
    in_flight.drop_revoked().await;
    in_flight.trim_to_max_bytes();
    let (throttle, may_send) = charge_quota(context, in_flight.bytes());
    context.throttle(throttle);
    if !may_send {
        in_flight.release_records();
    }
    let bytes = in_flight.bytes();
    let has_backlog = has_backlog(&in_flight.parts, in_flight.mode);
    context.client.is_consumer.update(|is| is || bytes > 0);

    // An operator who looks at records in the console is not a consumer of the topic.
    if !context.client.is_gateway() {
        in_flight.parts.iter().for_each(|part| part.count(&broker.traffic));
    }
    let mut leaders = LeaderHints::new(broker, context);
    let mut topics = in_flight.take_results(&mut leaders);
    let InFlightFetch { fetch, memory, .. } = in_flight;
    let session_id = match fetch_sessions::finish(&broker.core, &principal, fetch).await {
        None => return Err(ConnectionError::Stopping),
        Some(Finished::InSession(id)) => id,
        Some(Finished::Sessionless(partitions)) => {
            let loan = broker.connection_caches.try_borrow(KEPT_PARTITIONS_BYTES + partitions.bytes());
            let loan = loan.filter(|_| !partitions.subscription.is_empty());
            context.client.last_partitions.set(loan.map(|loan| Box::new((partitions, loan))));
            NO_SESSION
        }
    };
    let responses =
        topics.iter_mut().map(|(key, partitions)| topic_response(key, std::mem::take(partitions))).collect();
    let response =
        FetchResponse { session_id, responses, node_endpoints: leaders.fetch_endpoints(), ..Default::default() };
    Ok(memory.finish(context.respond(&response)?, bytes, has_backlog, broker.io()))
}

/// Returns the bytes of memory used by the request's fetch session, or 0 if it has none.
pub async fn session_bytes(broker: &Broker, context: &RequestContext) -> usize {
    fetch_sessions::bytes_of(&broker.core, context.fetch_session_id()).await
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
    let mut wanted = fetch_session::RequestedPartitions::new();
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
    let mode = ReadMode {
        read_committed: request.isolation_level == 1,
        allow_follower: context.version >= FOLLOWER_FETCH_VERSION,
        placeholders: placeholders_for(context, request.session_epoch),
    };
    FetchSessionRequest { session_id: request.session_id, epoch, by_id, mode, requested: wanted, forgotten }
}

/// The state of one marked partition in a fetch.
struct PartitionFetch {
    slot: Slot,
    id: Result<PartitionId, ErrorCode>,
    /// The shard that owns the partition, if it was found.
    shard: usize,
    /// False until `result` is an error of the lookup, or holds the partition's offsets.
    has_result: bool,
    result: ReadPart,
    /// Size in bytes of the records returned by the last read. Kept for the `min_bytes` check even when a waiting fetch
    /// drops the records to free memory.
    available_bytes: usize,
    /// An in-sync follower in the client's rack, if the client should be redirected to one.
    rack_follower: Option<i32>,
}

impl PartitionFetch {
    fn set_result(&mut self, result: ReadPart) {
        self.result = result;
        self.has_result = true;
        if self.rack_follower.is_some() {
            (self.result.records, self.result.aborted_transactions) = (Vec::new(), Vec::new());
        }
        self.available_bytes = self.bytes();
    }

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

/// Returns true if a size limit has left records of one of `parts` unread.
fn has_backlog(parts: &[PartitionFetch], mode: ReadMode) -> bool {
    parts.iter().any(|part| part.is_truncated(mode.read_committed))
}

/// A Fetch request in progress, with the results read so far.
struct InFlightFetch<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
    fetch: Fetch,
    /// The metadata at the start of the request.
    image: LocalImage,
    mode: ReadMode,
    min_bytes: usize,
    max_bytes: usize,
    /// One element for each marked partition that has been looked up, in the order of the response. There are often
    /// two: the partition of the previous response, and the one with new records.
    parts: SmallVec<PartitionFetch, 2>,
    /// Memory reserved for the records that were read.
    memory: RecordMemory<'a>,
}

impl<'a> InFlightFetch<'a> {
    async fn new(
        broker: &'a Broker,
        context: &'a RequestContext,
        request: &FetchRequest<'_>,
        mut fetch: Fetch,
    ) -> InFlightFetch<'a> {
        let image = broker.image();
        let rack = Some(&*request.rack_id).filter(|rack| broker.limits.reads_by_rack && !rack.is_empty());
        let routing = Routing {
            image_offset: image.offset,
            connection: (broker.io().core(), context.client.connection_id),
            groups_epoch: context.client.groups_epoch(),
            rack: rack.map(|rack| crc32c::crc32c(rack.as_bytes())),
        };
        if planted!(LostMarkOfMetadata) {
            fetch.partitions.subscription.set_routing(routing);
        }
        if fetch.partitions.subscription.set_routing(routing) {
            fetch.partitions.subscription.mark_all();
        }
        fetch.partitions.subscription.receive_marks();
        if broker.io().is_simulated() {
            full_scan::check_routing(broker, context, rack, &fetch.partitions);
        }
        let max_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(broker.limits.fetch_bytes);
        // A response larger than the quota of all windows together could never be sent.
        let max = context.quotas.max_fetch_bytes(&context.client, context.client_id()).unwrap_or(usize::MAX);
        let max_bytes = max_bytes.min(max);
        let mut in_flight = InFlightFetch {
            broker,
            context,
            mode: fetch.partitions.mode(),
            fetch,
            image,
            min_bytes: usize::try_from(request.min_bytes).unwrap_or(0).min(max_bytes),
            max_bytes,
            parts: SmallVec::new(),
            memory: RecordMemory::new(broker.core.memory_budget(), &context.client.pace),
        };
        in_flight.look_up_marked().await;
        in_flight.choose_rack_followers(rack).await;
        in_flight
    }

    fn partition_count(&self) -> usize {
        self.fetch.partitions.subscription.len()
    }

    fn entry(&self, part: &PartitionFetch) -> &FetchEntry {
        &self.fetch.partitions.subscription[part.slot]
    }

    /// Adds the partitions that have been marked since the last call to `parts`, and authorizes them.
    async fn look_up_marked(&mut self) {
        let subscription = &self.fetch.partitions.subscription;
        let added = &subscription.marked()[self.parts.len()..];
        if added.is_empty() {
            return;
        }
        self.parts.reserve(added.len());
        let yield_budget = YieldBudget::new(self.broker.io());
        for slot in added {
            yield_budget.spend(1).await;
            let found = find(self.broker, self.context, &self.image, &subscription[*slot].key);
            self.parts.push(PartitionFetch {
                slot: *slot,
                id: found.map(|(id, _)| id),
                shard: found.map_or(0, |(_, shard)| shard),
                has_result: found.is_err(),
                result: ReadPart::rejected(found.err().unwrap_or(ErrorCode::None)),
                available_bytes: 0,
                rack_follower: None,
            });
        }
        let position = |part: &PartitionFetch| subscription[part.slot].position();
        if self.parts.len() <= MAX_SORTED_IN_PLACE {
            self.parts.sort_unstable_by_key(position);
        } else if !self.parts.is_sorted_by_key(position) {
            self.parts.sort_by_cached_key(position);
        }
    }

    /// Chooses a follower in the client's `rack` for each marked partition. Such a partition stays marked, so that no
    /// partition that is marked later in this fetch can have one.
    async fn choose_rack_followers(&mut self, rack: Option<&str>) {
        let yield_budget = YieldBudget::new(self.broker.io());
        for part in &mut self.parts {
            yield_budget.spend(1).await;
            let requested = &mut self.fetch.partitions.subscription[part.slot].value;
            let choose = |(id, rack)| follower_in_rack(rack, self.broker, &self.image, id, requested.params.offset);
            part.rack_follower = part.id.ok().zip(rack).and_then(choose);
            requested.has_rack_follower = part.rack_follower.is_some();
        }
        if rack.is_some() {
            self.cancel_repeated_redirect();
        }
    }

    /// Makes the leader serve a fetch itself instead of redirecting the client to preferred read replicas a second time.
    ///
    /// This applies if the client requests exactly the offsets for which it was last redirected. That suggests that it
    /// could not read from those replicas.
    fn cancel_repeated_redirect(&mut self) {
        let checksum = |part: &PartitionFetch| {
            let id = part.rack_follower.and(part.id.ok())?;
            let offset = self.entry(part).value.params.offset;
            Some(crc32c::crc32c(&[&id.topic_id.0[..], &id.partition.to_le_bytes(), &offset.to_le_bytes()].concat()))
        };
        let sum = self.parts.iter().filter_map(checksum).reduce(u32::wrapping_add);
        if sum.is_some_and(|sum| self.context.client.last_redirect.replace(sum) == sum) {
            self.parts.iter_mut().for_each(|part| part.rack_follower = None);
        }
    }

    /// Returns by shard the offsets that `select` picks, out of the partitions that were found.
    fn offsets_by_shard(
        &self,
        select: impl Fn(PartitionId, &PartitionFetch) -> Option<i64>,
    ) -> Parts<ShardParts<(PartitionId, i64)>> {
        let mut fan_out = FanOut::new(self.broker);
        for (position, part) in self.parts.iter().enumerate() {
            if let Some(selected) = part.id.ok().and_then(|id| Some((id, select(id, part)?))) {
                fan_out.add_to(part.shard, position, selected);
            }
        }
        fan_out.into_groups()
    }

    /// Returns by shard the fetch offsets that have been uploaded, and so may have been evicted.
    fn uploaded_positions(&self) -> Vec<(usize, ReadPositions)> {
        let uploaded = |id: PartitionId, part: &PartitionFetch| {
            let offset = self.entry(part).value.params.offset;
            (offset < self.image.remote.pointer(id.topic_id, id.partition).end).then_some(offset)
        };
        self.offsets_by_shard(uploaded).into_iter().map(|it| (it.shard, ReadPositions::Offsets(it.parts))).collect()
    }

    /// Reads all marked partitions. Reads again while the only records to return are an oversized batch that
    /// waits for memory. A shard waits only briefly, because it cannot tell whether the fetch holds the memory itself.
    async fn read_all(&mut self) -> Result<(), ConnectionError> {
        let deadline = self.broker.io().coarse_now() + limits::OVERSIZED_FETCH_WAIT;
        loop {
            self.fetch.partitions.subscription.receive_marks();
            self.look_up_marked().await;
            let groups = self.plan_reads();
            self.read(groups).await?;
            let awaits_memory = self.parts.iter().any(|part| part.result.awaits_memory) && self.bytes() == 0;
            if !awaits_memory || self.context.client.is_closing() || self.broker.io().now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Returns the partitions that need a read, by shard. The others get their known offsets as their result.
    fn plan_reads(&mut self) -> Parts<ShardParts<ReadFrom>> {
        let mut fan_out = FanOut::new(self.broker);
        for (position, part) in self.parts.iter_mut().enumerate() {
            let Ok(id) = part.id else { continue };
            let entry = &self.fetch.partitions.subscription[part.slot];
            match entry.offsets_if_at_end(self.mode) {
                Some(offsets) => part.set_result(at_end(offsets)),
                None => fan_out.add_to(part.shard, position, read_from(id, &entry.value.params, self.mode)),
            }
        }
        fan_out.into_groups()
    }

    /// Sends one concurrent request to each shard in `groups`, and stores the results.
    ///
    /// Memory for the records is reserved once, and divided among the cores in proportion to the bytes requested from
    /// each. With separate reservations, one core could repeatedly get no memory and never return records.
    async fn read(&mut self, groups: Parts<ShardParts<ReadFrom>>) -> Result<(), ConnectionError> {
        if groups.is_empty() {
            return Ok(());
        }
        let wanted = |parts: &[ReadFrom]| {
            parts.iter().map(|part| part.max_bytes).fold(0, usize::saturating_add).min(self.max_bytes)
        };
        let all: usize = groups.iter().map(|group| wanted(&group.parts)).sum();
        let now = self.broker.io().coarse_now();
        let limit = self.memory.reserve_read(all.min(self.max_bytes), groups.len(), now);
        let share = |wanted: usize| match limit.max_bytes {
            memory if memory >= all => wanted,
            memory => (wanted as u128 * memory as u128 / all as u128) as usize,
        };
        let send = |ShardParts { shard, positions, parts }: ShardParts<ReadFrom>| {
            let read_committed = self.mode.read_committed;
            let read =
                Read { read_committed, max_bytes: share(wanted(&parts)), min_one_batch: limit.min_one_batch, parts };
            let slots = positions.iter().map(|position| self.parts[*position].slot).collect();
            let watcher = Watcher { marks: self.fetch.partitions.subscription.marks().clone(), slots };
            (positions, self.broker.core.request(shard, Request::Fetch(read, watcher)))
        };
        for (positions, reply) in groups.into_iter().map(send).collect::<Parts<_>>() {
            let Some(Reply::Fetch(results, observations)) = reply.await else { return Err(ConnectionError::Stopping) };
            assert_eq!(results.len(), positions.len(), "a shard returns one result per partition");
            for ((position, result), observation) in positions.into_iter().zip(results).zip(observations) {
                let part = &mut self.parts[position];
                self.fetch.partitions.subscription[part.slot].observation = observation;
                part.set_result(result);
            }
        }
        if !self.memory.review_read(self.bytes(), || has_backlog(&self.parts, self.mode), now) {
            self.drop_records_from(0);
        }
        self.settle_memory();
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
        self.drop_records_from(kept);
    }

    /// Drops the records of the partitions from the position `first` on, as if the read's size limit had excluded them.
    fn drop_records_from(&mut self, first: usize) {
        for part in &mut self.parts[first..] {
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
        let has_error = |part: &PartitionFetch| {
            part.id.is_ok() && part.result.error != ErrorCode::None && !part.result.is_ahead_of_mirror
        };
        let has_remote_records = |part: &PartitionFetch| part.result.is_remote && part.available_bytes > 0;
        let urgent = |part: &PartitionFetch| has_error(part) || part.is_urgent() || has_remote_records(part);
        (self.parts.len() == self.partition_count() && self.parts.iter().all(|part| part.id.is_err()))
            || self.parts.iter().any(urgent)
            || self.available_bytes() >= self.min_bytes
            || (self.available_bytes() > 0 && has_backlog(&self.parts, self.mode))
    }

    /// Re-reads partitions as records arrive, until the fetch is satisfied, `deadline` passes or the client
    /// disconnects.
    ///
    /// Records already read are dropped during the wait. Otherwise waiting fetches could hold all the memory and starve
    /// those that could complete. A disconnect cancels the wait but never a read in progress, because the read would
    /// still use memory after its reservation was released.
    async fn wait_until(&mut self, deadline: Instant) -> Result<(), ConnectionError> {
        let (io, client) = (self.broker.io(), &self.context.client);
        let mut has_dropped_records = false;
        while !client.is_closing() && !self.is_satisfied() && io.now() < deadline {
            let budget = self.broker.core.memory_budget();
            let wait_deadline = self.context.wait_deadline(budget, self.partition_count(), deadline);
            if self.memory.has_shortfall() {
                let (Ok(until) | Err(until)) = wait_deadline;
                if client.unless_closing(io.timeout_at(until, self.memory.wait(io))).await.flatten().is_none() {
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
            has_dropped_records = self.available_bytes() > 0;
            if !has_backlog(&self.parts, self.mode) {
                client.pace.on_end_of_log();
            }
            self.release_records();
            let missing = self.min_bytes - self.available_bytes();
            let loads = self.offsets_by_shard(|_, part| part.result.loading_offset);
            let marks = self.fetch.partitions.subscription.marks();
            if client.unless_closing(wait_for_change(self.broker, marks, missing, loads, deadline)).await.is_none() {
                break;
            }
            self.read_all().await?;
        }
        if client.is_closing() {
            self.release_records();
        } else if has_dropped_records && self.memory.has_shortfall() {
            let reserved = io.timeout(limits::WAIT_WITHOUT_MEMORY, self.memory.wait(io));
            if client.unless_closing(reserved).await.flatten().is_some() {
                self.read_all().await?;
            }
        }
        Ok(())
    }

    /// Fails the partitions whose read permission was revoked while the fetch waited.
    async fn drop_revoked(&mut self) {
        if !acls_may_have_changed(self.broker, &self.image) {
            return;
        }
        self.fetch.partitions.subscription.mark_all();
        self.look_up_marked().await;
        for part in &mut self.parts {
            let Some(topic) = part.id.ok().and_then(|id| self.image.topics.get(&id.topic_id)) else { continue };
            let resource = Resource::Topic(&topic.name);
            if let Err(error) = reauthorize(self.broker, self.context, &self.image, Operation::Read, resource) {
                part.id = Err(error);
                part.rack_follower = None;
                part.set_result(ReadPart::rejected(error));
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

    /// Records the results in the subscription, and returns those that the response includes, by topic.
    fn take_results(&mut self, leaders: &mut LeaderHints<'_>) -> Parts<(TopicKey, Vec<PartitionData<'static>>)> {
        let mut topics: Parts<(TopicKey, Vec<_>)> = Parts::new();
        for part in self.parts.iter_mut().filter(|part| part.has_result) {
            if !self.fetch.record_result(part.slot, &part.summary()) {
                continue;
            }
            let key = &self.fetch.partitions.subscription[part.slot].key;
            let data = partition_data(key.partition, part, self.mode.read_committed, self.context.version, leaders);
            match topics.last_mut().filter(|(topic, _)| *topic == key.topic) {
                Some((_, partitions)) => partitions.push(data),
                None => topics.push((key.topic.clone(), vec![data])),
            }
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
fn follower_in_rack(rack: &str, broker: &Broker, image: &MetadataImage, id: PartitionId, offset: i64) -> Option<i32> {
    // A follower may have evicted the records that are in the remote tier, and only the leader reads that.
    if offset < image.remote.pointer(id.topic_id, id.partition).end {
        return None;
    }
    let is_in_rack = |id: &i32| image.brokers.get(id).is_some_and(|it| it.rack.as_deref() == Some(rack));
    let state = image.partition(id.topic_id, id.partition)?;
    let is_far = state.leader == broker.node_id() && !is_in_rack(&state.leader);
    state.isr.iter().copied().find(|id| is_far && is_in_rack(id) && !image.is_fenced(*id))
}

/// Chooses the form that the clients with this kind of request handle correctly (mirroring M17).
///
/// kafka-go and kafka-python 2.0 deliver a marker as a record, and fail on a response without records. Both use old
/// versions without a session. KafkaJS, at version 11, skips a marker but does not advance over a filler.
fn placeholders_for(context: &RequestContext, session_epoch: i32) -> Placeholders {
    match context.version {
        _ if context.client_id() == engine::mirror::CLIENT_ID => Placeholders::Stored,
        ..=10 if session_epoch == fetch_session::LAST_EPOCH => Placeholders::Omitted,
        ..=11 => Placeholders::Markers,
        _ => Placeholders::Fillers,
    }
}

fn read_from(id: PartitionId, wanted: &FetchParams, mode: ReadMode) -> ReadFrom {
    ReadFrom {
        id,
        allow_follower: mode.allow_follower,
        placeholders: mode.placeholders,
        current_leader_epoch: wanted.current_leader_epoch,
        last_fetched_epoch: wanted.last_fetched_epoch,
        offset: wanted.offset,
        max_bytes: usize::try_from(wanted.max_bytes).unwrap_or(0),
    }
}

/// Returns the result of a read at the visible end of a partition with these offsets.
fn at_end(PartitionOffsets { high_watermark, last_stable_offset, log_start_offset }: PartitionOffsets) -> ReadPart {
    ReadPart { high_watermark, last_stable_offset, log_start_offset, ..ReadPart::rejected(ErrorCode::None) }
}

fn topic_response<'k>(key: &'k TopicKey, partitions: Vec<PartitionData<'k>>) -> FetchableTopicResponse<'k> {
    match key {
        TopicKey::Name(name) => FetchableTopicResponse { topic: Str::Borrowed(name), partitions, ..Default::default() },
        TopicKey::Id(id) => FetchableTopicResponse { topic_id: *id, partitions, ..Default::default() },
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
    use wire::record::BatchBuilder;

    use super::*;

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
