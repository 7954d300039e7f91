//! The Produce handler: routes record batches to their shards and collects the results.
//!
//! [`start`] returns only after every batch has been sent to its shard, so a connection's batches reach their
//! partitions in request order. The shard validates the contents of a batch.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use engine::coordinator::Producer;
use engine::io::YieldBudget;
use engine::io::local::Receiver;
use engine::metadata::image::LocalImage;
use engine::metadata::is_internal;
use engine::protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use engine::protocol::{ErrorCode, Records, Str, Uuid};
use engine::record::{BatchView, batches};
use engine::shard::message::{PartitionId, Parts, Produce, ProducePart, Produced, Reply, Request, owner};

use super::flush_deadline;
use super::route::{self, LeaderHints};
use super::verification::{self, TransactionalAppend};
use crate::broker::Broker;
use crate::limits;
use crate::quota::QuotaType;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource};

/// The client id under which Kafka's own tools may write internal topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// First Produce version in which the broker adds partitions to the transaction implicitly (KIP-890).
const IMPLICIT_ADD_VERSION: i16 = 12;
/// First Produce version whose clients understand TRANSACTION_ABORTABLE.
const ABORTABLE_ERROR_VERSION: i16 = 11;
/// First Produce version whose response includes the current leader (KIP-951).
const LEADER_HINT_VERSION: i16 = 10;

/// A Produce request that is waiting for replies from the cores that own its partitions.
pub struct InFlightProduce {
    broker: Rc<Broker>,
    context: RequestContext,
    progress: ProduceProgress,
}

/// The progress of a Produce request: its per-partition results so far, and the replies still awaited from the cores
/// that own the partitions.
#[derive(Default)]
struct ProduceProgress {
    acks: i16,
    topics: Parts<TopicParts>,
    outcomes: Parts<PartitionOutcome>,
    /// Each awaited reply, with the positions in `outcomes` that its results belong to.
    waiting: Parts<(Receiver<Reply>, Parts<usize>)>,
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
    produced: Produced,
}

/// Starts a Produce request: charges the client's quota and sends each batch to the core that owns its partition.
///
/// Transactional batches are first verified to belong to an ongoing transaction. Later requests on the connection
/// cannot overtake them during that check.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn start(broker: &Rc<Broker>, context: RequestContext) -> Result<Box<InFlightProduce>, ConnectionError> {
    let mut in_flight =
        Box::new(InFlightProduce { broker: broker.clone(), context, progress: ProduceProgress::default() });
    let InFlightProduce { context, progress, .. } = &mut *in_flight;
    if context.quotas.has_quotas() {
        let bytes = context.size() as f64;
        context.throttle(context.quotas.record(&context.client, context.client_id(), QuotaType::Produce, bytes));
    }
    {
        let mut work = pin!(send(broker, context, progress));
        poll_fn(|cx| context.timed(|| work.as_mut().poll(cx))).await?;
    }
    Ok(in_flight)
}

/// Decodes and authorizes a Produce request, then sends its batches to the cores that own their partitions, in one
/// request per core.
async fn send(
    broker: &Rc<Broker>,
    context: &RequestContext,
    progress: &mut ProduceProgress,
) -> Result<(), ConnectionError> {
    let request: ProduceRequest<'_> = context.decode()?;
    let ProduceProgress { acks, topics, outcomes, waiting } = progress;
    *acks = request.acks;
    let partitions = request.topic_data.iter().map(|topic| topic.partition_data.len()).sum();
    outcomes.reserve_exact(partitions);
    let mut parts = Parts::new();
    let yield_budget = YieldBudget::new(broker.io());
    let checks = ProduceChecks::new(broker, context, &request, &yield_budget).await;
    for topic in &request.topic_data {
        let (name, partitions) = (context.range_of(&topic.name), topic.partition_data.len());
        topics.push(TopicParts { name, id: topic.topic_id, partitions });
        for data in &topic.partition_data {
            yield_budget.spend(1).await;
            let records = data.records.as_ref().map_or(&[][..], bytes_of);
            let id = checks.partition(topic, data.index);
            let error = id.err().unwrap_or(ErrorCode::None);
            if let Ok(id) = id {
                parts.push((outcomes.len(), ProducePart { id, records: context.share(records), guard: None }));
            }
            outcomes.push(PartitionOutcome { partition: data.index, id: id.ok(), produced: error_result(error) });
        }
    }
    if let Some(transactional_id) = request.transactional_id.as_deref() {
        let rejected = Box::pin(verify(broker, transactional_id, context.version, &mut parts)).await?;
        rejected.into_iter().for_each(|(position, error)| outcomes[position].produced = error_result(error));
    }
    let mut groups: Parts<(usize, Parts<usize>, Parts<ProducePart>)> = Parts::new();
    for (position, part) in parts {
        yield_budget.spend(1).await;
        let shard = owner(part.id, broker.core.shards());
        match groups.iter_mut().find(|(other, ..)| *other == shard) {
            Some((_, positions, parts)) => {
                positions.push(position);
                parts.push(part);
            }
            None => groups.push((shard, [position].into(), [part].into())),
        }
    }
    let now = broker.io().now();
    let deadline = flush_deadline(now, request.timeout_ms).min(now + limits::MAX_FLUSH_WAIT);
    let origin = (broker.io().core(), context.client.connection_id);
    for (shard, positions, parts) in groups {
        let produce = Produce { acks: *acks, version: context.version, origin, sent_at: now, deadline, parts };
        waiting.push((broker.core.request(shard, Request::Produce(produce)), positions));
    }
    Ok(())
}

/// Returns the slice of the request frame that holds `records`.
fn bytes_of<'a>(records: &'a Records<'_>) -> &'a [u8] {
    records.slices().next().expect("decoded records are one contiguous slice")
}

fn error_result(error: ErrorCode) -> Produced {
    Produced {
        error,
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        record_errors: Vec::new(),
        error_message: None,
    }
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

    fn partition(&self, topic: &TopicProduceData<'_>, partition: i32) -> Result<PartitionId, ErrorCode> {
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
        if self.duplicates.contains(&(topic.topic_id, &*topic.name, partition)) {
            return Err(ErrorCode::InvalidRequest);
        }
        // Leave the leadership check to the shard. A follower remembers that it rejected the batch, in case it is the
        // leader when the producer's next batch arrives.
        route::find_any_partition(found, partition)
    }
}

/// Verifies that the transactional batches in `parts` belong to an ongoing transaction (KIP-890). Removes the rejected
/// batches and returns their errors by position in the request.
async fn verify(
    broker: &Broker,
    transactional_id: &str,
    version: i16,
    parts: &mut Parts<(usize, ProducePart)>,
) -> Result<BTreeMap<usize, ErrorCode>, ConnectionError> {
    let operation = match version {
        IMPLICIT_ADD_VERSION.. => verification::Operation::Add,
        ABORTABLE_ERROR_VERSION => verification::Operation::VerifyAbortable,
        _ => verification::Operation::Verify,
    };
    let wanted = |(position, part): (usize, &(usize, ProducePart))| {
        let batch = BatchView::parse(&part.1.records).ok().filter(|batch| batch.attributes().is_transactional())?;
        let producer = Producer { id: batch.producer_id(), epoch: batch.producer_epoch() };
        Some((position, TransactionalAppend { id: part.1.id, producer, first_sequence: batch.base_sequence() }))
    };
    let (positions, wanted): (Vec<usize>, Vec<TransactionalAppend>) =
        parts.iter().enumerate().filter_map(wanted).unzip();
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    // All transactional batches in a request must come from the same producer.
    let mixed = wanted.iter().any(|other| other.producer != wanted[0].producer);
    let verified = match mixed {
        true => vec![Err(ErrorCode::InvalidProducerIdMapping); wanted.len()],
        false => verification::verify(broker, transactional_id, operation, &wanted).await?,
    };
    let mut rejected = BTreeMap::new();
    for (position, verified) in positions.into_iter().zip(verified) {
        let (request_index, part) = &mut parts[position];
        match verified {
            Ok(guard) => part.guard = guard,
            Err(error) => drop(rejected.insert(*request_index, error)),
        }
    }
    parts.retain(|(request_index, _)| !rejected.contains_key(request_index));
    Ok(rejected)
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
    /// Returns the throttle time incurred by this request.
    pub fn throttle_time(&self) -> Duration {
        self.context.throttle_time()
    }

    /// Waits for all shards and builds the response. Cancel-safe: the future may be dropped and the method called
    /// again.
    pub async fn response(&mut self) -> Response {
        while let Some((receiver, positions)) = self.progress.waiting.last_mut() {
            let Some(Reply::Produce(produced)) = receiver.await else { return Response::close_connection() };
            assert_eq!(produced.len(), positions.len(), "a shard returns one result per partition");
            for (position, produced) in positions.iter().zip(produced) {
                self.progress.outcomes[*position].produced = produced;
            }
            self.progress.waiting.pop();
        }
        let response = match self.progress.acks {
            0 => self.complete_without_acks(),
            _ => self
                .context
                .respond(&self.build_response(&mut LeaderHints::new(&self.broker, &self.context)).await)
                .unwrap_or_else(|error| {
                    tracing::error!(%error, "cannot encode a Produce response; closing the connection");
                    Response::close_connection()
                }),
        };
        // Count only after the last await, because up to there the future may be cancelled and restarted.
        let rejected = &self.broker.io().stats().produce_errors;
        self.progress.outcomes.iter().for_each(|outcome| rejected.record(outcome.produced.error.code()));
        self.context.record_response(&response);
        // Do not hold decoding memory while waiting for response memory.
        self.context.decode_memory.take();
        response
    }

    /// Completes a request with acks=0. No response is sent, and an error is signalled by closing the connection.
    fn complete_without_acks(&self) -> Response {
        match self.progress.outcomes.iter().find(|outcome| outcome.produced.error != ErrorCode::None) {
            None => Response { throttle: self.context.throttle_time(), ..Response::empty() },
            Some(outcome) => {
                tracing::debug!(
                    error = outcome.produced.error.name(),
                    "a Produce request with acks=0 failed; closing the connection"
                );
                Response::close_connection()
            }
        }
    }

    async fn build_response<'a>(&'a self, leaders: &'a mut LeaderHints<'_>) -> ProduceResponse<'a> {
        let yield_budget = YieldBudget::new(self.broker.io());
        let mut outcomes = self.progress.outcomes.iter();
        let mut responses = Vec::with_capacity(self.progress.topics.len());
        for topic in &self.progress.topics {
            let topic_outcomes = outcomes.by_ref().take(topic.partitions);
            let partition_responses =
                yield_budget.map(topic_outcomes, |outcome| self.partition_response(outcome, leaders)).await;
            let name = self.context.text_at(topic.name.clone());
            responses.push(TopicProduceResponse { name: Str::Borrowed(name), topic_id: topic.id, partition_responses });
        }
        ProduceResponse { responses, node_endpoints: leaders.produce_endpoints(), ..Default::default() }
    }

    fn partition_response<'a>(
        &self,
        outcome: &'a PartitionOutcome,
        leaders: &mut LeaderHints<'_>,
    ) -> PartitionProduceResponse<'a> {
        let produced = &outcome.produced;
        let record_error = |(batch_index, message): &'a (i32, Option<String>)| BatchIndexAndErrorMessage {
            batch_index: *batch_index,
            batch_index_error_message: message.as_deref().map(Str::Borrowed),
        };
        let mut response = PartitionProduceResponse {
            index: outcome.partition,
            error_code: produced.error.code(),
            base_offset: produced.base_offset,
            log_append_time_ms: produced.log_append_time_ms,
            log_start_offset: produced.log_start_offset,
            record_errors: produced.record_errors.iter().map(record_error).collect(),
            error_message: produced.error_message.as_deref().map(Str::Borrowed),
            ..Default::default()
        };
        let moved = produced.error == ErrorCode::NotLeaderOrFollower && self.context.version >= LEADER_HINT_VERSION;
        if let Some(id) = outcome.id.filter(|_| moved)
            && let Some((leader_id, leader_epoch)) = leaders.add(id)
        {
            response.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
        }
        response
    }
}
