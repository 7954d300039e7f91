//! The Produce handler: routes record batches to their shards and collects the results.
//!
//! Most requests are small and outside a transaction. [`try_start`] and [`InFlightProduce::try_respond_into`] handle
//! them synchronously, so that a connection processes all the requests of one socket read in one loop, and sends their
//! responses in one buffer. [`start`] and [`InFlightProduce::response`] run the same steps for any request, and can wait
//! or yield between them.
//!
//! Either way a request has started only after the engine has every batch, so a connection's batches reach
//! their partitions in request order. The engine validates the contents of a batch.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::Producer;
use engine_metadata::image::{LocalImage, Topic};
use engine_metadata::is_internal;
use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::{Notify, poll_now};
use engine_storage::shard::message::exchange::PendingProduce;
use engine_storage::shard::message::{PartitionId, Parts, Produce, ProducePart, Produced};
use wire::protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use wire::protocol::{Decoder, ErrorCode, InlineVec, Message, Records, Str, Uuid};
use wire::record::validate::RecordError;
use wire::record::{BatchView, batches};

use super::flush_deadline;
use super::route::{self, LeaderHints};
use super::verification::{self, TransactionalAppend};
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::limits;
use crate::quota::QuotaType;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::stats::node::storage_faults;
use crate::stats::report::Traffic;
use crate::verified_partitions::VerifiedPartitions;

/// The client id under which Kafka's own tools may write internal topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// First Produce version in which the broker adds partitions to the transaction implicitly (KIP-890).
const IMPLICIT_ADD_VERSION: i16 = 12;
/// First Produce version whose response includes the current leader (KIP-951).
const LEADER_HINT_VERSION: i16 = 10;
/// The maximum number of topics and partitions in a request that is handled without yielding to other tasks.
const MAX_SYNCHRONOUS_ELEMENTS: usize = 256;

/// A Produce request that is waiting for replies from the cores that own its partitions.
pub struct InFlightProduce {
    broker: Rc<Broker>,
    context: RequestContext,
    progress: ProduceProgress,
}

/// The progress of a Produce request: its per-partition results so far, and the replies still awaited from the cores
/// that own the partitions.
#[derive(Default)]
pub struct ProduceProgress {
    acks: i16,
    topics: Parts<TopicParts>,
    outcomes: Parts<PartitionOutcome>,
    /// The results for the `outcomes` that have no error yet. `None` once they have been copied there.
    pending: Option<PendingProduce>,
}

/// One topic of a Produce request. The results of all partitions are kept in one flat list in request order, and
/// `partitions` is the number of consecutive entries that belong to this topic.
struct TopicParts {
    /// The position of the name in the request frame.
    name: Range<usize>,
    id: Uuid,
    partitions: usize,
}

struct PartitionOutcome {
    partition: i32,
    id: Option<PartitionId>,
    /// The shard to which the batch goes, if `id` is set.
    shard: usize,
    produced: Produced,
}

/// Starts a small, well-formed Produce request without a transactional id. For any other request, does nothing and
/// returns `None`. `completed` is notified when the request completes.
pub fn try_start(broker: &Broker, context: &RequestContext, completed: &Notify) -> Option<ProduceProgress> {
    context.timed(|| {
        let max_elements = MAX_SYNCHRONOUS_ELEMENTS.min(broker.limits.request_elements);
        let request =
            ProduceRequest::decode(&mut Decoder::with_max_elements(context.body(), max_elements), context.version)
                .ok()?;
        if request.transactional_id.is_some() {
            return None;
        }
        let (mut progress, mut parts) = Default::default();
        poll_now(resolve(broker, context, &request, &mut progress, &mut parts, &YieldBudget::default()))
            .expect("resolving partitions waits only to yield");
        progress.pending = Some(send(broker, context, &request, parts, &progress, &[], completed));
        Some(progress)
    })
}

/// Starts any Produce request. `completed` is notified when the request completes.
///
/// Transactional batches are first verified to belong to an ongoing transaction. Later requests on the connection
/// cannot overtake them during that check. It waits only for a transaction's first batch in a partition.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn start(
    broker: &Rc<Broker>,
    context: RequestContext,
    completed: &Notify,
) -> Result<InFlightProduce, ConnectionError> {
    let progress = {
        let mut work = pin!(async {
            let request: ProduceRequest<'_> = context.decode()?;
            let (mut progress, mut parts) = Default::default();
            resolve(broker, &context, &request, &mut progress, &mut parts, &YieldBudget::new(broker.io())).await;
            let mut errors = Vec::new();
            if let Some(transactional_id) = request.transactional_id.as_deref() {
                errors = verify(broker, &context, transactional_id, &mut parts).await?;
                progress.remove_failed(&mut parts, &mut errors);
            }
            progress.pending = Some(send(broker, &context, &request, parts, &progress, &errors, completed));
            Ok::<_, ConnectionError>(progress)
        });
        poll_fn(|cx| context.timed(|| work.as_mut().poll(cx))).await?
    };
    Ok(InFlightProduce::new(broker, context, progress))
}

/// Charges the client's quota, then authorizes and looks up the partitions of `request`. Adds each partition to
/// `progress`, and the batches of those without an error to `parts`.
async fn resolve(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest<'_>,
    progress: &mut ProduceProgress,
    parts: &mut Parts<ProducePart>,
    yield_budget: &YieldBudget,
) {
    if context.quotas.has_quotas() {
        let bytes = context.size() as f64;
        context.throttle(context.quotas.record(&context.client, context.client_id(), QuotaType::Produce, bytes));
    }
    let partitions = request.topic_data.iter().map(|topic| topic.partition_data.len()).sum();
    progress.acks = request.acks;
    progress.outcomes.reserve_exact(partitions);
    parts.reserve_exact(partitions.min(MAX_SYNCHRONOUS_ELEMENTS));
    let checks = ProduceChecks::new(broker, context, request, yield_budget).await;
    for topic in &request.topic_data {
        let (name, partitions) = (context.range_of(&topic.name), topic.partition_data.len());
        progress.topics.push(TopicParts { name, id: topic.topic_id, partitions });
        let mut found = None;
        for data in &topic.partition_data {
            yield_budget.spend(2).await;
            let found = *found.get_or_insert_with(|| checks.topic(topic));
            let routed = found.and_then(|found| checks.partition(topic, found, data.index));
            let id = routed.map(|(id, _)| id);
            let shard = routed.map_or(0, |(_, shard)| shard);
            if let Ok(id) = id {
                let records = context.share(data.records.as_ref().map_or(&[][..], bytes_of));
                parts.push(ProducePart { id, records, guard: None });
            }
            let produced = Produced::rejected(id.err().unwrap_or(ErrorCode::None));
            progress.outcomes.push(PartitionOutcome { partition: data.index, id: id.ok(), shard, produced });
        }
    }
}

/// Sends the batches of `request` to the cores that own their partitions. `errors` is empty, or has an entry for each
/// of `parts`: a retriable error that the batch must get, or `NONE`.
fn send(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest<'_>,
    parts: Parts<ProducePart>,
    progress: &ProduceProgress,
    errors: &[ErrorCode],
    completed: &Notify,
) -> PendingProduce {
    let sent_at = broker.io().coarse_now();
    let deadline = flush_deadline(sent_at, request.timeout_ms).min(sent_at + limits::MAX_FLUSH_WAIT);
    let origin = (broker.io().core(), context.client.connection_id);
    let produce = Produce { acks: request.acks, version: context.version, origin, sent_at, deadline, parts };
    let accepted = progress.outcomes.iter().filter(|outcome| outcome.produced.error == ErrorCode::None);
    let timeout_ms = u32::try_from(request.timeout_ms).unwrap_or(0);
    broker.core.produce_or_reject(produce, timeout_ms, accepted.map(|outcome| outcome.shard), errors, completed)
}

impl ProduceProgress {
    /// Returns the results of the partitions that have no error so far, in request order.
    fn accepted(&mut self) -> impl Iterator<Item = &mut Produced> {
        self.outcomes
            .iter_mut()
            .map(|outcome| &mut outcome.produced)
            .filter(|produced| produced.error == ErrorCode::None)
    }

    /// Records the permanent `errors` as results, and removes them and their `parts`. A batch with a retriable error
    /// still goes to its partition. The batches in flight after it then get a retriable error too, and not
    /// OUT_OF_ORDER_SEQUENCE_NUMBER.
    fn remove_failed(&mut self, parts: &mut Parts<ProducePart>, errors: &mut Vec<ErrorCode>) {
        let is_sent = |error: &ErrorCode| *error == ErrorCode::None || error.retriable();
        for (produced, error) in self.accepted().zip(errors.iter()).filter(|(_, error)| !is_sent(error)) {
            produced.error = *error;
        }
        let mut remaining = errors.iter();
        parts.retain(|_| remaining.next().is_some_and(is_sent));
        errors.retain(is_sent);
    }

    /// Takes over the results of the shards, unless an earlier call has done so.
    fn collect_results(&mut self) {
        let Some(pending) = self.pending.take() else { return };
        let mut results = pending.into_results().into_iter();
        self.accepted()
            .for_each(|produced| *produced = results.next().expect("every batch that was sent has a result"));
        assert!(results.next().is_none(), "every result must belong to a partition of its Produce request");
    }
}

/// Returns the slice of the request frame that holds `records`.
fn bytes_of<'a>(records: &'a Records<'_>) -> &'a [u8] {
    records.slices().next().expect("decoded records are one contiguous slice")
}

/// The authorization and validity checks applied to each batch before it is sent to the core that owns its partition.
struct ProduceChecks<'b> {
    broker: &'b Broker,
    context: &'b RequestContext,
    image: LocalImage,
    request_check: Result<(), ErrorCode>,
    duplicates: BTreeSet<(Uuid, &'b str, i32)>,
}

impl<'b> ProduceChecks<'b> {
    async fn new(
        broker: &'b Broker,
        context: &'b RequestContext,
        request: &'b ProduceRequest<'_>,
        yield_budget: &YieldBudget,
    ) -> ProduceChecks<'b> {
        ProduceChecks {
            broker,
            context,
            image: broker.image(),
            request_check: check_request(request, yield_budget)
                .await
                .and_then(|()| authorize_transactional_id(broker, context, request)),
            duplicates: duplicates(request, yield_budget).await,
        }
    }

    fn topic(&self, topic: &TopicProduceData<'_>) -> Result<&Topic, ErrorCode> {
        self.request_check?;
        if topic.topic_id.is_zero() {
            authorize(self.broker, self.context, Operation::Write, Resource::Topic(&topic.name))?;
        }
        if is_internal(&topic.name) && self.context.client_id() != ADMIN_CLIENT {
            return Err(ErrorCode::InvalidTopicException);
        }
        let found = route::find_topic(&self.image, &topic.name, topic.topic_id)?;
        if !topic.topic_id.is_zero() {
            authorize(self.broker, self.context, Operation::Write, Resource::Topic(&found.name))?;
        }
        if is_internal(&found.name) && self.context.client_id() != ADMIN_CLIENT {
            return Err(ErrorCode::InvalidTopicException);
        }
        Ok(found)
    }

    fn partition(
        &self,
        topic: &TopicProduceData<'_>,
        found: &Topic,
        partition: i32,
    ) -> Result<(PartitionId, usize), ErrorCode> {
        if self.duplicates.contains(&(topic.topic_id, &*topic.name, partition)) {
            return Err(ErrorCode::InvalidRequest);
        }
        // Leave the leadership check to the shard. A follower remembers that it rejected the batch, in case it is the
        // leader when the producer's next batch arrives.
        route::find_with_shard(self.broker, found, partition)
    }
}

/// Verifies that the transactional batches in `parts` belong to an ongoing transaction (KIP-890). Returns an error code
/// for each of `parts`.
async fn verify(
    broker: &Broker,
    context: &RequestContext,
    transactional_id: &str,
    parts: &mut [ProducePart],
) -> Result<Vec<ErrorCode>, ConnectionError> {
    let operation = match context.version {
        IMPLICIT_ADD_VERSION.. => verification::Operation::Add,
        _ => verification::Operation::Verify,
    };
    let wanted = |(position, part): (usize, &ProducePart)| {
        let batch = BatchView::parse(&part.records).ok().filter(|batch| batch.attributes().is_transactional())?;
        let producer = Producer { id: batch.producer_id(), epoch: batch.producer_epoch() };
        Some((position, TransactionalAppend { id: part.id, producer, first_sequence: batch.base_sequence() }))
    };
    let mut wanted: Vec<(usize, TransactionalAppend)> = parts.iter().enumerate().filter_map(wanted).collect();
    let mut errors = vec![ErrorCode::None; parts.len()];
    let Some(producer) = wanted.first().map(|(_, append)| append.producer) else { return Ok(errors) };
    // All transactional batches in a request must come from the same producer.
    if wanted.iter().any(|(_, other)| other.producer != producer) {
        wanted.iter().for_each(|(position, _)| errors[*position] = ErrorCode::InvalidProducerIdMapping);
        return Ok(errors);
    }
    let ends = broker.core.transaction_ends(producer.id);
    let known = context.client.verified_partitions.take().filter(|known| known.is_current(producer, ends));
    let mut known =
        known.unwrap_or_else(|| Box::new(VerifiedPartitions::new(producer, ends, &broker.connection_caches)));
    wanted.retain(|(position, append)| {
        let Some(guard) = known.guard(append.id, append.first_sequence) else { return true };
        known.insert(append.id, append.first_sequence, guard);
        parts[*position].guard = guard;
        false
    });
    if !wanted.is_empty() {
        let appends: Vec<TransactionalAppend> = wanted.iter().map(|(_, append)| *append).collect();
        let verified = verification::verify(broker, transactional_id, operation, &appends).await?;
        for ((position, append), verified) in wanted.into_iter().zip(verified) {
            match verified {
                Ok(guard) => {
                    known.insert(append.id, append.first_sequence, guard);
                    parts[position].guard = guard;
                }
                Err(error) => {
                    known.remove(append.id);
                    errors[position] = error;
                }
            }
        }
    }
    context.client.verified_partitions.set(Some(known));
    Ok(errors)
}

fn authorize_transactional_id(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest<'_>,
) -> Result<(), ErrorCode> {
    match request.transactional_id.as_deref() {
        Some(id) => authorize(broker, context, Operation::Write, Resource::TransactionalId(id)),
        None => Ok(()),
    }
}

/// Checks for errors that fail the whole request: invalid `acks`, or transactional batches without a transactional id.
async fn check_request(request: &ProduceRequest<'_>, yield_budget: &YieldBudget) -> Result<(), ErrorCode> {
    if !(-1..=1).contains(&request.acks) {
        return Err(ErrorCode::InvalidRequiredAcks);
    }
    if request.transactional_id.is_some() {
        return Ok(());
    }
    for data in request.topic_data.iter().flat_map(|topic| &topic.partition_data) {
        yield_budget.spend(1).await;
        if data.records.as_ref().is_some_and(|records| is_transactional(bytes_of(records))) {
            return Err(ErrorCode::TransactionalIdAuthorizationFailed);
        }
    }
    Ok(())
}

fn is_transactional(records: &[u8]) -> bool {
    batches(records).map_while(Result::ok).any(|batch: BatchView<'_>| batch.attributes().is_transactional())
}

/// Returns the partitions that appear more than once in the request. They are rejected because the order of their
/// batches is undefined.
async fn duplicates<'r>(request: &'r ProduceRequest<'_>, yield_budget: &YieldBudget) -> BTreeSet<(Uuid, &'r str, i32)> {
    let mut seen = BTreeSet::new();
    if are_few_and_distinct(&request.topic_data, |topic| (topic.topic_id, &*topic.name))
        && request.topic_data.iter().all(|topic| are_few_and_distinct(&topic.partition_data, |data| data.index))
    {
        return seen;
    }
    let mut twice = BTreeSet::new();
    for topic in &request.topic_data {
        for data in &topic.partition_data {
            yield_budget.spend(1).await;
            let key = (topic.topic_id, &*topic.name, data.index);
            if !seen.insert(key) {
                twice.insert(key);
            }
        }
    }
    twice
}

/// Returns true if there are so few items that comparing all pairs is cheaper than a set, and their keys all differ.
fn are_few_and_distinct<'a, T, K: PartialEq>(items: &'a [T], key: impl Fn(&'a T) -> K) -> bool {
    const MAX_ITEMS: usize = 32;
    items.len() <= MAX_ITEMS && (1..items.len()).all(|at| items[..at].iter().all(|item| key(item) != key(&items[at])))
}

impl InFlightProduce {
    /// Combines a request with the progress that [`try_start`] returned for it.
    ///
    /// An oversized frame is freed as soon as its batches are appended. If it stayed until the followers have them, two
    /// brokers could each hold the memory that the other one's batch needs.
    pub fn new(broker: &Rc<Broker>, mut context: RequestContext, mut progress: ProduceProgress) -> InFlightProduce {
        let oversized_bytes = broker.core.memory_budget().oversized_bytes();
        let name_bytes = || progress.topics.iter().map(|topic| topic.name.len()).sum::<usize>();
        if context.size() > oversized_bytes && name_bytes() <= oversized_bytes / 2 {
            context.keep_only(progress.topics.iter_mut().map(|topic| &mut topic.name));
        }
        InFlightProduce { broker: broker.clone(), context, progress }
    }

    /// Returns true once every partition has its result.
    pub fn is_complete(&self) -> bool {
        self.progress.pending.as_ref().is_none_or(PendingProduce::is_complete)
    }

    /// Returns the throttle time incurred by this request.
    pub fn throttle_time(&self) -> Duration {
        self.context.throttle_time()
    }

    /// Appends the response of a small, complete request to `buffer`, and returns whether the connection stays open.
    /// For any other request, does nothing and returns `None`.
    pub fn try_respond_into(&mut self, buffer: &mut Vec<u8>) -> Option<bool> {
        let is_small = self.progress.topics.len() + self.progress.outcomes.len() <= MAX_SYNCHRONOUS_ELEMENTS;
        if is_small && self.is_complete() { poll_now(self.respond_into(buffer, &YieldBudget::default())) } else { None }
    }

    /// Builds the response of a complete request. Cancel-safe: the future may be dropped and the method called again.
    pub async fn response(&mut self) -> Response {
        let (mut buffer, yield_budget) = (Vec::new(), YieldBudget::new(self.broker.io()));
        let stays_open = self.respond_into(&mut buffer, &yield_budget).await;
        // Do not hold decoding memory while waiting for response memory.
        self.context.release_working_memory();
        Response { close: !stays_open, throttle: self.throttle_time(), ..Response::from_frames(buffer.into()) }
    }

    /// Appends the response to `buffer`. Returns false if the connection must be closed, which is how a request with
    /// acks=0 reports an error.
    async fn respond_into(&mut self, buffer: &mut Vec<u8>, yield_budget: &YieldBudget) -> bool {
        self.progress.collect_results();
        let failed = self.progress.outcomes.iter().filter(|outcome| outcome.produced.error != ErrorCode::None);
        let stays_open = if self.progress.acks == 0 {
            let log = |error: &ErrorCode| {
                tracing::debug!(error = error.name(), "a Produce request with acks=0 failed; closing the connection")
            };
            failed.clone().map(|outcome| outcome.produced.error).next().inspect(log).is_none()
        } else {
            let encoded = self.context.respond_into(buffer, &self.build_response(yield_budget).await);
            encoded
                .inspect_err(
                    |error| tracing::error!(%error, "cannot encode a Produce response; closing the connection"),
                )
                .is_ok()
        };
        // Count only after the last await, because up to there the future may be cancelled and restarted.
        for outcome in failed {
            let error = outcome.produced.error.for_version(self.context.api_key, self.context.version);
            self.broker.io().stats().produce_errors.record(error.code());
            if let Some(id) = outcome.id {
                self.broker.traffic.add(id.topic_id, Traffic { produce_errors: 1, ..Traffic::default() });
            }
        }
        stays_open
    }

    async fn build_response(&self, yield_budget: &YieldBudget) -> ProduceResponse<'_> {
        let mut leaders = LeaderHints::new(&self.broker, &self.context);
        let storage_message = OnceCell::new();
        let mut outcomes = self.progress.outcomes.iter();
        let mut responses = InlineVec::with_capacity(self.progress.topics.len());
        for topic in &self.progress.topics {
            let mut partition_responses = InlineVec::with_capacity(topic.partitions);
            for outcome in outcomes.by_ref().take(topic.partitions) {
                yield_budget.spend(1).await;
                let mut response = self.partition_response(outcome, &mut leaders);
                if outcome.produced.error == ErrorCode::KafkaStorageError && response.error_message.is_none() {
                    response.error_message = storage_message.get_or_init(|| self.storage_message()).map(Str::Borrowed);
                }
                partition_responses.push(response);
            }
            let name = self.context.text_at(topic.name.clone());
            responses.push(TopicProduceResponse { name: Str::Borrowed(name), topic_id: topic.id, partition_responses });
        }
        ProduceResponse { responses, node_endpoints: leaders.produce_endpoints(), ..Default::default() }
    }

    /// Returns the reason why the broker rejects records, which KAFKA_STORAGE_ERROR alone does not tell.
    fn storage_message(&self) -> Option<&'static str> {
        let config = &self.broker.config;
        let faults = storage_faults(&config.shared.core_stats(), &config.node.data_dirs);
        if faults.has_disk_failure {
            Some("The broker's disk has failed.")
        } else if !faults.dirs_at_max_disk.is_empty() {
            Some("The broker's disk is full up to --max-disk.")
        } else {
            (faults.rejects_writes || !faults.full_dirs.is_empty()).then_some("The broker's disk is full.")
        }
    }

    fn partition_response<'a>(
        &self,
        outcome: &'a PartitionOutcome,
        leaders: &mut LeaderHints<'_>,
    ) -> PartitionProduceResponse<'a> {
        let produced = &outcome.produced;
        let mut response = PartitionProduceResponse {
            index: outcome.partition,
            error_code: produced.error.code(),
            base_offset: produced.base_offset,
            log_append_time_ms: produced.log_append_time_ms,
            log_start_offset: produced.log_start_offset,
            ..Default::default()
        };
        if let Some(details) = &produced.details {
            let record_error = |error: &'a RecordError| BatchIndexAndErrorMessage {
                batch_index: error.batch_index,
                batch_index_error_message: Some(Str::Borrowed(&error.message)),
            };
            response.record_errors = details.record_errors.iter().map(record_error).collect();
            response.error_message = details.message.as_deref().map(Str::Borrowed);
        }
        let moved = produced.error == ErrorCode::NotLeaderOrFollower && self.context.version >= LEADER_HINT_VERSION;
        if let Some(id) = outcome.id.filter(|_| moved)
            && let Some((leader_id, leader_epoch)) = leaders.add(id)
        {
            response.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
        }
        response
    }
}
