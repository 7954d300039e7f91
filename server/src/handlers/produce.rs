//! The Produce handler: routes record batches to their shards and collects the results.
//!
//! [`start`] returns only after every batch has been sent to its shard, so a connection's batches reach their
//! partitions in request order. The shard validates the contents of a batch.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::coordinator::Producer;
use engine::io::Pace;
use engine::io::local::Receiver;
use engine::metadata::is_internal;
use engine::protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use engine::protocol::{ErrorCode, Records, Str, Uuid};
use engine::record::{BatchView, batches};
use engine::shard::message::{PartitionId, Produce, ProducePart, Produced, Reply, Request};

use super::flush_deadline;
use super::route::{self, Fan, Leaders};
use super::verification::{self, Wanted};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::limits;
use crate::quota::Kind;
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource};

/// The client id under which Kafka's own tools may write internal topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// First Produce version in which the broker adds partitions to the transaction implicitly (KIP-890).
const ADDS_PARTITIONS: i16 = 12;
/// First Produce version whose clients understand TRANSACTION_ABORTABLE.
const KNOWS_ABORTABLE: i16 = 11;
/// First Produce version whose response includes the current leader (KIP-951).
const NAMES_LEADERS: i16 = 10;

/// A Produce request that is waiting for replies from its shards.
pub struct UnderWay {
    broker: Rc<Broker>,
    call: Call,
    sent: Sent,
}

/// The per-partition results of a Produce request, and the shard replies still outstanding.
struct Sent {
    acks: i16,
    topics: Vec<TopicParts>,
    outcomes: Vec<Outcome>,
    waiting: Vec<(Receiver<Reply>, Vec<usize>)>,
}

/// A topic of the request. Its results are the next `partitions` entries of `outcomes` after those of the previous
/// topic.
struct TopicParts {
    name: Bytes,
    id: Uuid,
    partitions: usize,
}

struct Outcome {
    partition: i32,
    id: Option<PartitionId>,
    produced: Produced,
}

/// Charges the produce quota and sends the request's batches to their shards. Transactional batches are verified first,
/// and later requests on the connection cannot overtake them.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn start(broker: &Rc<Broker>, call: Call) -> Result<UnderWay, HangUp> {
    let throttle = call.quotas.record(&call.client, call.client_id(), Kind::Produce, call.size() as f64);
    call.throttle(throttle);
    let sent = {
        let mut work = pin!(send(broker, &call));
        poll_fn(|cx| call.timed(|| work.as_mut().poll(cx))).await?
    };
    Ok(UnderWay { broker: broker.clone(), call, sent })
}

/// Decodes and authorizes the request, then sends one message to each shard involved.
async fn send(broker: &Rc<Broker>, call: &Call) -> Result<Sent, HangUp> {
    let request: ProduceRequest<'_> = call.decode()?;
    let acks = request.acks;
    let (mut topics, mut outcomes, mut parts) = (Vec::new(), Vec::new(), Vec::new());
    let pace = Pace::new(broker.io());
    let checks = Checks::new(broker, call, &request, &pace).await;
    for topic in &request.topic_data {
        let (name, partitions) = (call.share(topic.name.as_bytes()), topic.partition_data.len());
        topics.push(TopicParts { name, id: topic.topic_id, partitions });
        for data in &topic.partition_data {
            pace.spend(1).await;
            let records = data.records.as_ref().map_or(&[][..], bytes_of);
            let id = checks.partition(topic, data.index);
            let error = id.err().unwrap_or(ErrorCode::None);
            if let Ok(id) = id {
                parts.push((outcomes.len(), ProducePart { id, records: call.share(records), guard: None }));
            }
            outcomes.push(Outcome { partition: data.index, id: id.ok(), produced: unappended(error) });
        }
    }
    if let Some(transactional_id) = request.transactional_id.as_deref() {
        let refused = verify(broker, transactional_id, call.version, &mut parts).await?;
        refused.into_iter().for_each(|(place, error)| outcomes[place].produced = unappended(error));
    }
    let mut fan = Fan::new(broker);
    pace.map(parts, |(place, part)| fan.add(part.id, place, part)).await;
    let now = broker.io().now();
    let deadline = flush_deadline(now, request.timeout_ms).min(now + limits::LONGEST_FLUSH_WAIT);
    let origin = (broker.io().core(), call.client.number);
    let send_group = |group: route::Group<ProducePart>| {
        let produce = Produce { acks, version: call.version, origin, deadline, parts: group.parts };
        (broker.core.request(group.shard, Request::Produce(produce)), group.places)
    };
    let waiting = fan.into_groups().into_iter().map(send_group).collect();
    Ok(Sent { acks, topics, outcomes, waiting })
}

/// Returns the slice of the request frame that holds `records`.
fn bytes_of<'a>(records: &'a Records<'_>) -> &'a [u8] {
    records.slices().next().expect("decoded records are one contiguous slice")
}

fn unappended(error: ErrorCode) -> Produced {
    Produced {
        error,
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        record_errors: Vec::new(),
        error_message: None,
    }
}

/// The authorization and validity checks applied to each batch before it is sent to its shard.
struct Checks<'b> {
    broker: &'b Broker,
    call: &'b Call,
    image: std::sync::Arc<engine::metadata::image::MetadataImage>,
    whole: Result<(), ErrorCode>,
    may_write_internal: bool,
    duplicates: BTreeSet<(Uuid, &'b str, i32)>,
}

impl<'b> Checks<'b> {
    async fn new(broker: &'b Broker, call: &'b Call, request: &'b ProduceRequest<'_>, pace: &Pace) -> Checks<'b> {
        Checks {
            broker,
            call,
            image: broker.image(),
            whole: check_whole(request, pace).await.and_then(|()| may_write_transactionally(broker, call, request)),
            may_write_internal: call.client_id() == ADMIN_CLIENT,
            duplicates: duplicates(request, pace).await,
        }
    }

    fn partition(&self, topic: &TopicProduceData<'_>, partition: i32) -> Result<PartitionId, ErrorCode> {
        self.whole?;
        if topic.topic_id.is_zero() {
            authorize(self.broker, self.call, Operation::Write, Resource::Topic(&topic.name))?;
        }
        if is_internal(&topic.name) && !self.may_write_internal {
            return Err(ErrorCode::InvalidTopicException);
        }
        let found = route::find_topic(&self.image, &topic.name, topic.topic_id)?;
        if !topic.topic_id.is_zero() {
            authorize(self.broker, self.call, Operation::Write, Resource::Topic(&found.name))?;
        }
        if is_internal(&found.name) && !self.may_write_internal {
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

/// Verifies the transactional batches in `parts`. Removes the rejected ones and returns their errors by position in the
/// request.
async fn verify(
    broker: &Broker,
    transactional_id: &str,
    version: i16,
    parts: &mut Vec<(usize, ProducePart)>,
) -> Result<BTreeMap<usize, ErrorCode>, HangUp> {
    let operation = match version {
        ADDS_PARTITIONS.. => verification::Operation::Add,
        KNOWS_ABORTABLE => verification::Operation::VerifyAbortable,
        _ => verification::Operation::Verify,
    };
    let wanted = |(place, part): (usize, &(usize, ProducePart))| {
        let batch = BatchView::parse(&part.1.records).ok().filter(|batch| batch.attributes().is_transactional())?;
        let producer = Producer { id: batch.producer_id(), epoch: batch.producer_epoch() };
        Some((place, Wanted { id: part.1.id, producer, first_sequence: batch.base_sequence() }))
    };
    let (places, wanted): (Vec<usize>, Vec<Wanted>) = parts.iter().enumerate().filter_map(wanted).unzip();
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    // All transactional batches in a request must come from the same producer.
    let mixed = wanted.iter().any(|other| other.producer != wanted[0].producer);
    let verified = match mixed {
        true => vec![Err(ErrorCode::InvalidProducerIdMapping); wanted.len()],
        false => verification::verify(broker, transactional_id, operation, &wanted).await?,
    };
    let mut refused = BTreeMap::new();
    for (place, verified) in places.into_iter().zip(verified) {
        let (of_request, part) = &mut parts[place];
        match verified {
            Ok(guard) => part.guard = guard,
            Err(error) => drop(refused.insert(*of_request, error)),
        }
    }
    parts.retain(|(of_request, _)| !refused.contains_key(of_request));
    Ok(refused)
}

fn may_write_transactionally(broker: &Broker, call: &Call, request: &ProduceRequest<'_>) -> Result<(), ErrorCode> {
    match request.transactional_id.as_deref() {
        Some(id) => authorize(broker, call, Operation::Write, Resource::TransactionalId(id)),
        None => Ok(()),
    }
}

/// Checks for errors that fail the whole request: invalid `acks`, or transactional batches without a transactional id.
async fn check_whole(request: &ProduceRequest<'_>, pace: &Pace) -> Result<(), ErrorCode> {
    if !(-1..=1).contains(&request.acks) {
        return Err(ErrorCode::InvalidRequiredAcks);
    }
    if request.transactional_id.is_some() {
        return Ok(());
    }
    for data in request.topic_data.iter().flat_map(|topic| &topic.partition_data) {
        pace.spend(1).await;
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
async fn duplicates<'r>(request: &'r ProduceRequest<'_>, pace: &Pace) -> BTreeSet<(Uuid, &'r str, i32)> {
    let one = matches!(&request.topic_data[..], [topic] if topic.partition_data.len() == 1);
    let mut seen = BTreeSet::new();
    if one {
        return seen;
    }
    let mut twice = BTreeSet::new();
    for topic in &request.topic_data {
        for data in &topic.partition_data {
            pace.spend(1).await;
            let key = (topic.topic_id, &*topic.name, data.index);
            if !seen.insert(key) {
                twice.insert(key);
            }
        }
    }
    twice
}

impl UnderWay {
    /// Returns the throttle time incurred by this request.
    pub fn throttled(&self) -> Duration {
        self.call.throttled()
    }

    /// Waits for all shards and builds the response. Cancel-safe: the future may be dropped and the method called
    /// again.
    pub async fn answer(&mut self) -> Answer {
        while let Some((receiver, places)) = self.sent.waiting.last_mut() {
            let Some(Reply::Produce(produced)) = receiver.await else { return Answer::hang_up() };
            assert_eq!(produced.len(), places.len(), "a shard returns one result per partition");
            for (place, produced) in places.iter().zip(produced) {
                self.sent.outcomes[*place].produced = produced;
            }
            self.sent.waiting.pop();
        }
        let answer = match self.sent.acks {
            0 => self.silence(),
            _ => self.call.answer(&self.response(&mut Leaders::new(&self.broker, &self.call)).await).unwrap_or_else(
                |error| {
                    tracing::error!(%error, "cannot encode a Produce response; closing the connection");
                    Answer::hang_up()
                },
            ),
        };
        // Count only after the last await, because up to there the future may be cancelled and restarted.
        let refused = &self.broker.io().stats().produce_errors;
        self.sent.outcomes.iter().for_each(|outcome| refused.note(outcome.produced.error.code()));
        self.call.count(&answer);
        // Do not hold decoding memory while waiting for response memory.
        self.call.unpacked.take();
        answer
    }

    /// Completes a request with acks=0. No response is sent, and an error is signalled by closing the connection.
    fn silence(&self) -> Answer {
        match self.sent.outcomes.iter().find(|outcome| outcome.produced.error != ErrorCode::None) {
            None => Answer { throttle: self.call.throttled(), ..Answer::nothing() },
            Some(outcome) => {
                tracing::debug!(error = outcome.produced.error.name(), "a Produce request with acks=0 failed; closing the connection");
                Answer::hang_up()
            }
        }
    }

    async fn response<'a>(&'a self, leaders: &'a mut Leaders<'_>) -> ProduceResponse<'a> {
        let pace = Pace::new(self.broker.io());
        let mut outcomes = self.sent.outcomes.iter();
        let mut responses = Vec::with_capacity(self.sent.topics.len());
        for topic in &self.sent.topics {
            let of_topic = outcomes.by_ref().take(topic.partitions);
            let partition_responses = pace.map(of_topic, |outcome| self.partition_response(outcome, leaders)).await;
            let name = std::str::from_utf8(&topic.name).expect("the topic name was validated as UTF-8 when the request was decoded");
            responses.push(TopicProduceResponse { name: Str::Borrowed(name), topic_id: topic.id, partition_responses });
        }
        ProduceResponse { responses, node_endpoints: leaders.produce_endpoints(), ..Default::default() }
    }

    fn partition_response<'a>(&self, outcome: &'a Outcome, leaders: &mut Leaders<'_>) -> PartitionProduceResponse<'a> {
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
        let moved = produced.error == ErrorCode::NotLeaderOrFollower && self.call.version >= NAMES_LEADERS;
        if let Some(id) = outcome.id.filter(|_| moved)
            && let Some((leader_id, leader_epoch)) = leaders.name(id)
        {
            response.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
        }
        response
    }
}
