//! Handlers for ShareFetch and ShareAcknowledge (KIP-932), with which share group members acquire and acknowledge
//! records.
//!
//! The share session ([`ShareSessions`]) determines the partitions. Records are acquired from the marked ones, shard after
//! shard, within the client's limits. If there are none, the handler waits for a shard to mark a partition. A
//! request's acknowledgements are sent before it acquires records, and are durable before it responds. A
//! ShareFetch that renews locks (KIP-1222) acquires nothing and does not wait.
//!
//! Invariant: a member's acquired records are released when its session ends, whether by a final request or by a
//! disconnect.
//!
//! [`ShareSessions`]: engine_coordinator::sharing::session::ShareSessions

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use engine::node::Call;
use engine_coordinator::fetching::subscription::Routing;
use engine_coordinator::fetching::watch::Slot;
use engine_coordinator::sharing::session::{
    FINAL_EPOCH, Key, SessionKey, ShareFetch, ShareFetchAction, ShareResultSummary, ShareSessionRequest, ShareWatches,
};
use engine_metadata::configs::resource_configs::{self, ResourceKind};
use engine_metadata::image::{LocalImage, MetadataImage};
use engine_runtime::io::{Class, Instant, YieldBudget};
use engine_storage::shard::message::{
    Acknowledgement, AcquireMode, PartitionId, Parts, RENEW, ShareAcknowledge, ShareAcquire, ShareAcquired,
    ShareObservation, SharePartitionIds, ShareRejection, Span, Watcher,
};
use wire::protocol::messages::share_acknowledge::{
    self, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeTopicResponse,
};
use wire::protocol::messages::share_fetch::{
    self, AcquiredRecords, ShareFetchRequest, ShareFetchResponse, ShareFetchableTopicResponse,
};
use wire::protocol::{Decoder, ErrorCode, Records, Str, Uuid};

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

/// Authorizes the client, validates the group and member ids, and returns the share session key.
fn session_key(
    broker: &Broker,
    context: &RequestContext,
    group: Option<&str>,
    member: Option<&str>,
) -> Result<SessionKey, ErrorCode> {
    let group = group.unwrap_or_default();
    super::share_groups::admit(broker, context, group)?;
    // Kafka fails on a missing member id, and on one in standard rather than URL-safe Base64. Accept the latter,
    // because some clients send it and would retry forever.
    let is_id = |member: &&str| member.replace('+', "-").replace('/', "_").parse::<Uuid>().is_ok();
    let member = member.filter(is_id).ok_or(ErrorCode::UnknownServerError)?;
    Ok(SessionKey { group: group.to_owned(), member: member.to_owned() })
}

/// Returns the bytes of memory used by the share session of a ShareFetch request. Decodes only the start of the
/// request, where the group and member ids identify the session.
pub fn session_bytes(broker: &Broker, context: &RequestContext) -> usize {
    let mut decoder = Decoder::new(context.body());
    let (Ok(group), Ok(member)) = (decoder.string(true), decoder.string(true)) else { return 0 };
    broker.share_sessions.borrow().bytes_of(&SessionKey { group: group.to_string(), member: member.to_string() })
}

/// Resolves a partition, checking that the client may read it and that this broker leads it.
fn find(broker: &Broker, context: &RequestContext, image: &MetadataImage, key: Key) -> Result<PartitionId, ErrorCode> {
    let topic = image.topics.get(&key.0).ok_or(ErrorCode::UnknownTopicId)?;
    authorize(broker, context, Operation::Read, Resource::Topic(&topic.name))?;
    route::find_partition(broker, topic, key.1)
}

/// Handles ShareFetch: applies the request's acknowledgements and acquires records for the member.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn fetch(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ShareFetchRequest<'_> = context.decode()?;
    let reject =
        |error: ErrorCode| context.respond(&ShareFetchResponse { error_code: error.code(), ..Default::default() });
    let session = match session_key(broker, context, request.group_id.as_deref(), request.member_id.as_deref()) {
        Ok(session) => session,
        Err(error) => return reject(error),
    };
    let mode = match check_fetch(&request) {
        Ok(mode) => mode,
        Err(reason) => {
            let (error_code, error_message) = (ErrorCode::InvalidRequest.code(), Some(reason.into()));
            return context.respond(&ShareFetchResponse { error_code, error_message, ..Default::default() });
        }
    };
    let deadline = context.client.fetch_deadline(broker.io().now(), request.max_wait_ms);
    let opened =
        broker.share_sessions.borrow_mut().begin(session_request(&request, &session, context.client.connection_id));
    let fetch = match opened {
        Ok(ShareFetchAction::Fetch(fetch)) => fetch,
        Ok(ShareFetchAction::Final) => ShareFetch::default(),
        Err(ErrorCode::ShareSessionLimitReached) => {
            // The client retries immediately, so delay the error. Keep the delay short, since a session slot may free
            // up soon.
            let until = deadline.min(broker.io().now() + limits::SHARE_SESSION_LIMIT_DELAY);
            context.client.unless_closing(broker.io().sleep_until(until)).await;
            return reject(ErrorCode::ShareSessionLimitReached);
        }
        Err(error) => return reject(error),
    };
    let acknowledging =
        start_acknowledging(broker, context, &session, &acknowledged_in_fetch(&request), request.is_renew_ack).await;
    let mut in_flight = InFlightShareFetch::new(broker, context, &request, mode, &session, fetch);
    if !request.is_renew_ack {
        in_flight.look_up_marked(context).await;
        prepare_remote_reads(broker, context, in_flight.fetch.subscription.len(), in_flight.tiered_positions()).await;
        in_flight.acquire_until(context, deadline).await?;
    }
    let acknowledged = acknowledging.results().await?;
    // Permissions may have been revoked during the wait. The acquired records return to the group when their locks are
    // released.
    if let Some(error) = in_flight.revoked(context) {
        return reject(error);
    }
    if context.client.is_closing() {
        // The session may have been closed before these records were acquired.
        let keys: Vec<Key> = in_flight.fetch.subscription.iter().map(|(_, entry)| entry.key).collect();
        release(broker, &session, Some(in_flight.connection), &keys);
    }
    if request.share_session_epoch == FINAL_EPOCH {
        close(broker, &session);
    }
    let bytes = in_flight.bytes();
    context.client.is_consumer.update(|is| is || bytes > 0);
    if context.quotas.has_quotas() {
        context.throttle(context.quotas.record(&context.client, context.client_id(), QuotaType::Fetch, bytes as f64));
    }
    in_flight.parts.iter().for_each(|part| part.count(&broker.traffic));
    let has_backlog = in_flight.parts.iter().any(|part| part.id.is_ok() && !in_flight.is_at_end(part.slot));
    let response = in_flight.response(context, &acknowledged).await;
    let response = context.respond(&response)?;
    in_flight.memory.force_settle(bytes);
    Ok(in_flight.memory.finish(response, bytes, has_backlog, broker.io()))
}

/// Validates the fields that version 2 adds, and returns the acquire mode or the message for INVALID_REQUEST.
fn check_fetch(request: &ShareFetchRequest<'_>) -> Result<AcquireMode, &'static str> {
    let limits = [request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records];
    if request.is_renew_ack && limits != [0; 4] {
        return Err("MaxWaitMs, MinBytes, MaxBytes and MaxRecords must be 0 if IsRenewAck is true.");
    }
    AcquireMode::from_code(request.share_acquire_mode)
        .ok_or("ShareAcquireMode must be 0 (batch-optimized) or 1 (record-limit).")
}

/// Returns how long the group's records stay locked after they are acquired or renewed, in milliseconds.
fn lock_ms(broker: &Broker, group: &str) -> i32 {
    let (image, none) = (broker.image(), BTreeMap::new());
    let settings = image.resource_configs.get(&(ResourceKind::Group, group.to_owned())).unwrap_or(&none);
    let values = image.broker_values(broker.settings());
    i32::try_from(resource_configs::number("share.record.lock.duration.ms", settings, &values)).unwrap_or(i32::MAX)
}

fn session_request(request: &ShareFetchRequest<'_>, session: &SessionKey, connection: u64) -> ShareSessionRequest {
    let wanted = request
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic_id, partition.partition_index)));
    let forgotten = request.forgotten_topics_data.iter();
    ShareSessionRequest {
        key: session.clone(),
        epoch: request.share_session_epoch,
        requested: wanted.collect(),
        forgotten: forgotten
            .flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic_id, *partition)))
            .collect(),
        acknowledges: acknowledged_in_fetch(request).iter().any(|(_, batches)| !batches.is_empty()),
        connection,
    }
}

/// The record acknowledgements that a share consumer sent in one request, by partition.
type RequestedAcks = Vec<(Key, Vec<Acknowledgement>)>;

fn acknowledged_in_fetch(request: &ShareFetchRequest<'_>) -> RequestedAcks {
    let batch = |batch: &share_fetch::AcknowledgementBatch| Acknowledgement {
        span: Span { first: batch.first_offset, last: batch.last_offset },
        kinds: batch.acknowledge_types.clone(),
    };
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|part| (topic.topic_id, part)));
    partitions
        .map(|(topic, part)| ((topic, part.partition_index), part.acknowledgement_batches.iter().map(batch).collect()))
        .collect()
}

/// A partition, and the result of applying a share consumer's acknowledgements to it.
type AckResult = (Key, Result<(), ShareRejection>);
/// The results of the acknowledgements for the partitions of one shard.
type ShardAckResults = Vec<Result<(), ShareRejection>>;

/// Share acknowledgements that have been sent to the cores that own their partitions and await replies.
struct PendingAcks {
    results: Vec<AckResult>,
    in_flight: Vec<(Parts<usize>, Call<ShardAckResults>)>,
}

impl PendingAcks {
    /// Waits until the share consumer's acknowledgements are durable, and returns the result for each partition.
    async fn results(mut self) -> Result<Vec<AckResult>, ConnectionError> {
        for (positions, reply) in self.in_flight {
            let results = reply.await.ok_or(ConnectionError::Stopping)?;
            for (position, result) in positions.into_iter().zip(results) {
                self.results[position].1 = result;
            }
        }
        Ok(self.results)
    }
}

/// Sends a share consumer's acknowledgements to the cores that own the partitions. Returns a handle for awaiting the
/// per-partition results.
///
/// The results are empty if the request acknowledges nothing. Otherwise they can also include requested partitions that
/// had no acknowledgements.
async fn start_acknowledging(
    broker: &Broker,
    context: &RequestContext,
    session: &SessionKey,
    requested: &RequestedAcks,
    is_renew_ack: bool,
) -> PendingAcks {
    let mut acknowledging = PendingAcks { results: Vec::new(), in_flight: Vec::new() };
    if requested.iter().all(|(_, batches)| batches.is_empty()) {
        return acknowledging;
    }
    let image = broker.image();
    let mut fan_out = FanOut::new(broker);
    let mut is_any = false;
    let yield_budget = YieldBudget::new(broker.io());
    for (key, batches) in requested {
        yield_budget.spend(1).await;
        let found = match image.topics.contains_key(&key.0) {
            true => check(batches, is_renew_ack).and_then(|()| find(broker, context, &image, *key)),
            false => Err(ErrorCode::UnknownTopicId),
        };
        let result = match found {
            Ok(id) if !batches.is_empty() => {
                is_any = true;
                fan_out.add(id, acknowledging.results.len(), (id, batches.clone()));
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(ShareRejection(error, "")),
        };
        acknowledging.results.push((*key, result));
    }
    if !is_any {
        acknowledging.results.retain(|(_, result)| result.is_err());
    }
    let (group, member) = (&session.group, &session.member);
    let connection = global_connection_id(broker, context.client.connection_id);
    for ShardParts { shard, positions, parts } in fan_out.into_groups() {
        let request = ShareAcknowledge { group: group.clone(), member: member.clone(), connection, parts };
        let call = broker
            .core
            .call_shard(shard, Class::Foreground, async move |shard| shard.shares.acknowledge_shares(request).await);
        acknowledging.in_flight.push((positions, call));
    }
    acknowledging
}

/// Checks that a share consumer's acknowledgement batches are well formed: valid offset ranges, ascending order and
/// known types. A renewal is valid only in a request that sets `IsRenewAck`. Does not look at the state of the share
/// partition.
fn check(batches: &[Acknowledgement], is_renew_ack: bool) -> Result<(), ErrorCode> {
    let mut last = -1;
    for Acknowledgement { span, kinds } in batches {
        let is_valid = span.first <= span.last
            && span.first >= last
            && !kinds.is_empty()
            && (kinds.len() == 1 || span.last.checked_sub(span.first) == Some(kinds.len() as i64 - 1))
            && kinds.iter().all(|kind| (0..RENEW).contains(kind) || (*kind == RENEW && is_renew_ack));
        if !is_valid {
            return Err(ErrorCode::InvalidRequest);
        }
        last = span.last;
    }
    Ok(())
}

/// The state of one marked partition in a share fetch.
struct PartitionFetch {
    slot: Slot,
    key: Key,
    id: Result<PartitionId, ErrorCode>,
    /// The offset that the partition waits for, if it is being loaded from the remote tier.
    loading_offset: Option<i64>,
    acquisition: Option<ShareAcquired>,
}

impl PartitionFetch {
    fn error(&self) -> ErrorCode {
        match (&self.id, &self.acquisition) {
            (Err(error), _) | (Ok(_), Some(ShareAcquired::Rejected(error))) => *error,
            _ => ErrorCode::None,
        }
    }

    fn records(&self) -> &[Bytes] {
        match &self.acquisition {
            Some(ShareAcquired::Records { records, .. }) => records,
            _ => &[],
        }
    }

    /// Counts the final result in the metrics of its topic.
    fn count(&self, buffer: &TrafficBuffer) {
        let Ok(id) = self.id else { return };
        let mut traffic = Traffic { fetch_errors: (self.error() != ErrorCode::None).into(), ..Traffic::default() };
        if let Some(ShareAcquired::Records { records, acquired }) = &self.acquisition {
            traffic.bytes_out = records.iter().map(|chunk| chunk.len() as u64).sum();
            traffic.records_out = acquired.iter().map(|run| (run.span.last - run.span.first + 1) as u64).sum();
        }
        buffer.add(id.topic_id, traffic);
    }

    /// Returns true if the partition has a read result or an error to report.
    fn has_result(&self) -> bool {
        self.id.is_err() || matches!(self.acquisition, Some(ShareAcquired::Records { .. } | ShareAcquired::Rejected(_)))
    }
}

/// A ShareFetch request in progress.
struct InFlightShareFetch<'a> {
    broker: &'a Broker,
    session: &'a SessionKey,
    fetch: ShareFetch,
    /// The metadata at the start of the request.
    image: LocalImage,
    /// The session epoch of the request.
    epoch: i32,
    /// One element for each marked partition that has been looked up, in the order of acquisition.
    parts: Vec<PartitionFetch>,
    max_bytes: usize,
    min_bytes: usize,
    max_records: i64,
    mode: AcquireMode,
    batch_size: i64,
    connection: u64,
    lock_ms: i32,
    /// Memory reserved for the acquired records.
    memory: RecordMemory<'a>,
}

impl<'a> InFlightShareFetch<'a> {
    fn new(
        broker: &'a Broker,
        context: &'a RequestContext,
        request: &ShareFetchRequest<'_>,
        mode: AcquireMode,
        session: &'a SessionKey,
        mut fetch: ShareFetch,
    ) -> InFlightShareFetch<'a> {
        let image = broker.image();
        let connection = (broker.io().core(), context.client.connection_id);
        let groups_epoch = context.client.groups_epoch();
        // The group's configs decide which records it can acquire, so the shards must look again too.
        if fetch.subscription.set_routing(Routing { image_offset: image.offset, connection, groups_epoch, rack: None })
        {
            fetch.subscription.invalidate_all();
        }
        let max = context.quotas.max_fetch_bytes(&context.client, context.client_id()).unwrap_or(usize::MAX);
        let max_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(broker.limits.fetch_bytes).min(max);
        InFlightShareFetch {
            broker,
            session,
            fetch,
            image,
            epoch: request.share_session_epoch,
            parts: Vec::new(),
            max_bytes,
            min_bytes: usize::try_from(request.min_bytes).unwrap_or(0).min(max_bytes),
            max_records: request.max_records.into(),
            mode,
            batch_size: request.batch_size.into(),
            connection: global_connection_id(broker, context.client.connection_id),
            lock_ms: lock_ms(broker, &session.group),
            memory: RecordMemory::new(broker.core.memory_budget(), &context.client.pace),
        }
    }

    /// Adds the partitions that have been marked since the last call to `parts`, and authorizes them.
    async fn look_up_marked(&mut self, context: &RequestContext) {
        self.fetch.subscription.receive_marks();
        let subscription = &self.fetch.subscription;
        let added = &subscription.marked()[self.parts.len()..];
        if added.is_empty() {
            return;
        }
        let yield_budget = YieldBudget::new(self.broker.io());
        for slot in added {
            yield_budget.spend(1).await;
            let key = subscription[*slot].key;
            let id = find(self.broker, context, &self.image, key);
            self.parts.push(PartitionFetch { slot: *slot, key, id, loading_offset: None, acquisition: None });
        }
        self.parts.sort_by_cached_key(|part| subscription[part.slot].position());
        // Rotate, so that each request starts with a different partition.
        let first = usize::try_from(self.epoch).unwrap_or(0) % self.parts.len();
        self.parts.rotate_left(first);
    }

    /// Returns by shard the values that `select` picks, out of the partitions that were found.
    fn by_shard<T>(&self, select: impl Fn(PartitionId, &PartitionFetch) -> Option<T>) -> Parts<ShardParts<T>> {
        let mut fan_out = FanOut::new(self.broker);
        for (position, part) in self.parts.iter().enumerate() {
            if let Some((id, selected)) = part.id.ok().and_then(|id| Some((id, select(id, part)?))) {
                fan_out.add(id, position, selected);
            }
        }
        fan_out.into_groups()
    }

    /// Returns by shard the marked partitions that have records in the remote tier.
    fn tiered_positions(&self) -> Vec<(usize, ReadPositions)> {
        let tiered =
            self.by_shard(|id, _| self.image.remote.pointer(id.topic_id, id.partition).has_records().then_some(id));
        tiered
            .into_iter()
            .map(|it| (it.shard, ReadPositions::ShareGroup(self.session.group.clone(), it.parts)))
            .collect()
    }

    /// Returns an authorization error if the client has lost read access to the group or a topic during the request.
    fn revoked(&self, context: &RequestContext) -> Option<ErrorCode> {
        acls_may_have_changed(self.broker, &self.image).then_some(())?;
        let topics = self.fetch.subscription.iter().filter_map(|(_, entry)| self.image.topics.get(&entry.key.0));
        let mut resources =
            topics.map(|topic| Resource::Topic(&topic.name)).chain([Resource::Group(&self.session.group)]);
        resources.find_map(|resource| reauthorize(self.broker, context, &self.image, Operation::Read, resource).err())
    }

    /// Acquires records for the share group member, waiting for them until `deadline` or until the client disconnects.
    /// An acquisition in progress is never cancelled, because the records that it locks could then not be released.
    async fn acquire_until(&mut self, context: &RequestContext, deadline: Instant) -> Result<(), ConnectionError> {
        let partitions = self.fetch.subscription.len();
        if self.parts.len() == partitions && self.parts.iter().all(|part| part.id.is_err()) {
            return Ok(());
        }
        let (io, client) = (self.broker.io(), &context.client);
        loop {
            let has_timed_out = io.now() >= deadline;
            self.acquire(context, if has_timed_out { 0 } else { self.min_bytes }).await?;
            if has_timed_out || self.max_records <= 0 || self.is_satisfied() {
                return Ok(());
            }
            let wait_deadline = context.wait_deadline(self.broker.core.memory_budget(), partitions, deadline);
            if self.memory.has_shortfall() {
                let (Ok(until) | Err(until)) = wait_deadline;
                if client.unless_closing(io.timeout_at(until, self.memory.wait(io))).await.flatten().is_none() {
                    return Ok(());
                }
                continue;
            }
            if let Err(soon) = wait_deadline {
                return match client.unless_closing(io.sleep_until(soon)).await {
                    Some(()) => self.acquire(context, 0).await,
                    None => Ok(()),
                };
            }
            let loads = self.by_shard(|id, part| Some((id, part.loading_offset?)));
            let changed = wait_for_change(self.broker, self.fetch.subscription.marks(), 1, loads, deadline);
            if client.unless_closing(changed).await.is_none() {
                return Ok(());
            }
        }
    }

    /// Acquires the currently available records for the share group member, asking the cores that own the partitions
    /// one after another.
    async fn acquire(&mut self, context: &RequestContext, min_bytes: usize) -> Result<(), ConnectionError> {
        self.look_up_marked(context).await;
        let groups = self.by_shard(|id, part| (part.acquisition.is_none() || !self.is_at_end(part.slot)).then_some(id));
        if groups.is_empty() {
            return Ok(());
        }
        // Acquire nothing without memory. The caller waits for memory and retries.
        let now = self.broker.io().coarse_now();
        let Some(mut bytes_left) = self.memory.reserve_acquisition(self.max_bytes, now) else { return Ok(()) };
        let mut records_left = self.max_records;
        for ShardParts { shard, positions, parts } in groups {
            if bytes_left == 0 && self.bytes() > 0 {
                break;
            }
            let wanted = ShareAcquire {
                group: self.session.group.clone(),
                member: self.session.member.clone(),
                ids: parts,
                max_bytes: bytes_left,
                min_bytes,
                max_records: records_left,
                mode: self.mode,
                batch_size: self.batch_size,
                connection: self.connection,
            };
            let slots = positions.iter().map(|position| self.parts[*position].slot).collect();
            let watcher = Watcher { marks: self.fetch.subscription.marks().clone(), slots };
            let call = self.broker.core.call_shard(shard, Class::Foreground, async move |shard| {
                shard.shares.acquire_and_watch(wanted, watcher).await
            });
            let results = call.await.ok_or(ConnectionError::Stopping)?;
            for (position, (acquisition, observation)) in positions.into_iter().zip(results) {
                if let ShareAcquired::Records { records, acquired } = &acquisition {
                    bytes_left = bytes_left.saturating_sub(records.iter().map(Bytes::len).sum());
                    records_left -= acquired.iter().map(|run| run.span.last - run.span.first + 1).sum::<i64>();
                }
                let ShareObservation { is_at_end, loading_offset, watches } = observation;
                let part = &mut self.parts[position];
                part.acquisition = Some(acquisition);
                part.loading_offset = loading_offset;
                self.fetch.subscription[part.slot].observation = Some(ShareWatches { is_at_end, watches });
            }
        }
        // Acquired records are locked to the member and must be delivered, even over budget.
        self.memory.force_settle(self.bytes());
        Ok(())
    }

    fn is_at_end(&self, slot: Slot) -> bool {
        self.fetch.subscription[slot].observation.as_ref().is_some_and(|it| it.is_at_end)
    }

    /// Returns true if the fetch can complete without further waiting.
    fn is_satisfied(&self) -> bool {
        let has_partitions_at_end = self.parts.len() < self.fetch.subscription.len();
        (has_partitions_at_end && self.min_bytes == 0)
            || self.parts.iter().any(|part| match &part.acquisition {
                Some(ShareAcquired::Records { acquired, .. }) => !acquired.is_empty() || self.min_bytes == 0,
                Some(ShareAcquired::Rejected(_)) => true,
                Some(ShareAcquired::Nothing | ShareAcquired::TooFew(..)) | None => false,
            })
    }

    fn bytes(&self) -> usize {
        self.parts.iter().flat_map(PartitionFetch::records).map(Bytes::len).sum()
    }

    async fn response(&mut self, context: &RequestContext, acknowledged: &[AckResult]) -> ShareFetchResponse<'a> {
        let yield_budget = YieldBudget::new(self.broker.io());
        let reported: Vec<&mut PartitionFetch> = self.parts.iter_mut().filter(|part| part.has_result()).collect();
        let summaries: Vec<ShareResultSummary> = reported
            .iter()
            .map(|part| ShareResultSummary {
                key: part.key,
                has_records: !part.records().is_empty(),
                is_error: part.error().is_error(),
            })
            .collect();
        let fetch = std::mem::take(&mut self.fetch);
        let included = self.broker.share_sessions.borrow_mut().finish(self.session, self.epoch, fetch, &summaries);
        let mut leaders = LeaderHints::new(self.broker, context);
        let mut topics = ByTopic::new();
        let mut acknowledged = UnreportedAcks::new(acknowledged);
        for (part, _) in reported.into_iter().zip(included).filter(|(_, included)| *included) {
            yield_budget.spend(1).await;
            let mut data = partition_data(part, &mut leaders);
            if let Some(result) = acknowledged.take(part.key) {
                data.acknowledge_error_code = code(result);
            }
            topics.add(part.key.0, data);
        }
        for (key, result) in acknowledged.remaining() {
            yield_budget.spend(1).await;
            let acknowledge_error_code = code(result);
            let data =
                share_fetch::PartitionData { partition_index: key.1, acknowledge_error_code, ..Default::default() };
            topics.add(key.0, data);
        }
        let response = |(topic_id, partitions)| ShareFetchableTopicResponse { topic_id, partitions };
        ShareFetchResponse {
            acquisition_lock_timeout_ms: self.lock_ms,
            responses: topics.topics.into_iter().map(response).collect(),
            node_endpoints: leaders.share_fetch_endpoints(),
            ..Default::default()
        }
    }
}

fn code(result: &Result<(), ShareRejection>) -> i16 {
    result.err().map_or(0, |ShareRejection(error, _)| error.code())
}

/// Groups the partitions of a response by topic, in order of first appearance.
struct ByTopic<T> {
    topics: Vec<(Uuid, Vec<T>)>,
    positions: BTreeMap<Uuid, usize>,
}

impl<T> ByTopic<T> {
    fn new() -> ByTopic<T> {
        ByTopic { topics: Vec::new(), positions: BTreeMap::new() }
    }

    fn add(&mut self, topic: Uuid, part: T) {
        let position = *self.positions.entry(topic).or_insert(self.topics.len());
        if position == self.topics.len() {
            self.topics.push((topic, Vec::new()));
        }
        self.topics[position].1.push(part);
    }
}

/// The per-partition results of a share consumer's acknowledgements that have yet to be added to the response, in
/// request order.
struct UnreportedAcks<'r> {
    all: Vec<Option<&'r AckResult>>,
    /// For each partition, the indexes of its acknowledgement results in `all`. Stored in reverse, so that `pop` yields
    /// the first in request order.
    positions: BTreeMap<Key, Vec<usize>>,
}

impl<'r> UnreportedAcks<'r> {
    fn new(results: &'r [AckResult]) -> UnreportedAcks<'r> {
        let mut positions: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
        for (position, (key, _)) in results.iter().enumerate().rev() {
            positions.entry(*key).or_default().push(position);
        }
        UnreportedAcks { all: results.iter().map(Some).collect(), positions }
    }

    /// Removes and returns the next share acknowledgement result to report for partition `key`, in request order.
    /// Returns `None` if none is left.
    fn take(&mut self, key: Key) -> Option<&'r Result<(), ShareRejection>> {
        let position = self.positions.get_mut(&key)?.pop()?;
        self.all[position].take().map(|(_, result)| result)
    }

    fn remaining(&self) -> impl Iterator<Item = &'r AckResult> {
        self.all.iter().flatten().copied()
    }
}

fn partition_data(part: &mut PartitionFetch, leaders: &mut LeaderHints<'_>) -> share_fetch::PartitionData<'static> {
    let error = part.error();
    let mut data =
        share_fetch::PartitionData { partition_index: part.key.1, error_code: error.code(), ..Default::default() };
    if let Some(ShareAcquired::Records { records, acquired }) = part.acquisition.take() {
        data.acquired_records = acquired
            .iter()
            .map(|run| AcquiredRecords {
                first_offset: run.span.first,
                last_offset: run.span.last,
                delivery_count: run.deliveries,
            })
            .collect();
        data.records = Records::Chunks(records);
    }
    if has_moved(error) {
        // The Java client takes the field's default of 0 for an outdated leader, and then keeps fetching from here.
        let id = PartitionId { topic_id: part.key.0, partition: part.key.1 };
        let (leader_id, leader_epoch) = leaders.add(id).unwrap_or((-1, -1));
        data.current_leader = share_fetch::LeaderIdAndEpoch { leader_id, leader_epoch };
    }
    data
}

fn has_moved(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch)
}

/// Handles ShareAcknowledge: applies acknowledgements without fetching.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn acknowledge(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ShareAcknowledgeRequest<'_> = context.decode()?;
    let epoch = request.share_session_epoch;
    let session = session_key(broker, context, request.group_id.as_deref(), request.member_id.as_deref());
    let session = session.and_then(|session| {
        broker.share_sessions.borrow_mut().acknowledge(&session, epoch)?;
        Ok(session)
    });
    let session = match session {
        Ok(session) => session,
        Err(error) => {
            return context.respond(&ShareAcknowledgeResponse { error_code: error.code(), ..Default::default() });
        }
    };
    let batch = |batch: &share_acknowledge::AcknowledgementBatch| Acknowledgement {
        span: Span { first: batch.first_offset, last: batch.last_offset },
        kinds: batch.acknowledge_types.clone(),
    };
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|part| (topic.topic_id, part)));
    let requested: RequestedAcks = partitions
        .map(|(topic, part)| ((topic, part.partition_index), part.acknowledgement_batches.iter().map(batch).collect()))
        .collect();
    let results =
        start_acknowledging(broker, context, &session, &requested, request.is_renew_ack).await.results().await?;
    if epoch == FINAL_EPOCH {
        close(broker, &session);
    }
    let mut leaders = LeaderHints::new(broker, context);
    let mut topics = ByTopic::new();
    let yield_budget = YieldBudget::new(broker.io());
    for (key, result) in results {
        yield_budget.spend(1).await;
        let mut data = share_acknowledge::PartitionData { partition_index: key.1, ..Default::default() };
        if let Err(ShareRejection(error, reason)) = result {
            data.error_code = error.code();
            data.error_message = (!reason.is_empty()).then_some(Str::Borrowed(reason));
            let id = PartitionId { topic_id: key.0, partition: key.1 };
            if has_moved(error)
                && let Some((leader_id, leader_epoch)) = leaders.add(id)
            {
                data.current_leader = share_acknowledge::LeaderIdAndEpoch { leader_id, leader_epoch };
            }
        }
        topics.add(key.0, data);
    }
    let response = |(topic_id, partitions)| ShareAcknowledgeTopicResponse { topic_id, partitions };
    let responses = topics.topics.into_iter().map(response).collect();
    let node_endpoints = leaders.share_acknowledge_endpoints();
    let acquisition_lock_timeout_ms = lock_ms(broker, &session.group);
    context.respond(&ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms,
        responses,
        node_endpoints,
        ..Default::default()
    })
}

/// Converts a per-core connection id to one that is unique across the broker.
fn global_connection_id(broker: &Broker, number: u64) -> u64 {
    number * broker.config.node.serving_cores() as u64 + broker.io().core() as u64
}

/// Closes a share session and releases the records that its member has acquired.
fn close(broker: &Broker, session: &SessionKey) {
    let ended = broker.share_sessions.borrow_mut().close(session);
    if let Some(partitions) = ended {
        release(broker, session, None, &partitions);
    }
}

/// Closes the share sessions of a closed connection and releases their records.
pub fn disconnected(broker: &Broker, connection: u64) {
    let ended = broker.share_sessions.borrow_mut().disconnected(connection);
    for (session, connection, partitions) in ended {
        release(broker, &session, Some(global_connection_id(broker, connection)), &partitions);
    }
}

/// Releases the records that a share group member has acquired in `partitions`, without waiting for the result. Other
/// members can acquire them once the release is durable.
fn release(broker: &Broker, session: &SessionKey, connection: Option<u64>, partitions: &[Key]) {
    let mut by_shard: BTreeMap<usize, Vec<PartitionId>> = BTreeMap::new();
    for (topic_id, partition) in partitions {
        let id = PartitionId { topic_id: *topic_id, partition: *partition };
        by_shard.entry(broker.core.shard_of(id)).or_default().push(id);
    }
    for (shard, ids) in by_shard {
        let shares = SharePartitionIds { group: session.group.clone(), ids };
        let member = session.member.clone();
        drop(broker.core.call_shard(shard, Class::Foreground, async move |shard| {
            shard.shares.release_shares(&member, connection, shares).await
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_are_checked_as_kafka_does() {
        let batch = |first, last, kinds: &[i8]| Acknowledgement { span: Span { first, last }, kinds: kinds.to_vec() };
        for valid in [
            vec![],
            vec![batch(0, 4, &[1])],
            vec![batch(0, 2, &[0, 1, 2]), batch(3, 3, &[3])],
            // A batch may start at the previous batch's last offset.
            vec![batch(0, 2, &[1]), batch(2, 4, &[1])],
        ] {
            assert_eq!(check(&valid, false), Ok(()), "{valid:?}");
        }
        for invalid in [
            vec![batch(4, 3, &[1])],
            vec![batch(0, 4, &[])],
            vec![batch(0, 4, &[1, 1])],
            vec![batch(0, 0, &[4])],
            vec![batch(0, 0, &[-1])],
            vec![batch(5, 9, &[1]), batch(0, 4, &[1])],
        ] {
            assert_eq!(check(&invalid, false), Err(ErrorCode::InvalidRequest), "{invalid:?}");
        }
    }

    #[test]
    fn acknowledgement_range_whose_length_overflows_is_rejected() {
        let batch = Acknowledgement { span: Span { first: -1, last: i64::MAX }, kinds: vec![1, 1] };
        assert_eq!(check(&[batch], false), Err(ErrorCode::InvalidRequest));
    }
}
