//! Handlers for transactions: AddPartitionsToTxn, AddOffsetsToTxn, EndTxn, TxnOffsetCommit and the related admin APIs.
//!
//! This module rejects unknown topics and smooths over the differences between API versions. The coordinator or the
//! partitions decide the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use engine::node;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::pattern::Pattern;
use engine_coordinator::transaction::state::{Partitions, State};
use engine_coordinator::transaction::{TransactionReply, TransactionRequest};
use engine_coordinator::{CoordinatorKind, Producer};
use engine_metadata::image::MetadataImage;
use engine_metadata::is_internal;
use engine_runtime::io::{Class, TimedYieldBudget, YieldBudget};
use engine_runtime::limits::PATTERN_TIME;
use engine_storage::shard::Shard;
use engine_storage::shard::message::{ActiveProducer, EndTransactionMarker, MarkerPart, Reply, Request};
use wire::protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use wire::protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnResult,
    AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
};
use wire::protocol::messages::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicResponse,
};
use wire::protocol::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData, TransactionState,
};
use wire::protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::protocol::messages::list_transactions::{self, ListTransactionsRequest, ListTransactionsResponse};
use wire::protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use wire::protocol::messages::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult, WriteTxnMarkersRequest,
    WriteTxnMarkersResponse,
};
use wire::protocol::{ErrorCode, IntoStatic, Shared, Str};

use super::route::{self, FanOut};
use super::verification::{self, TransactionalAppend};
use super::{producer_ids, response_permit};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// First AddPartitionsToTxn version that is sent by brokers and carries several transactions.
const ADD_BATCHED_VERSION: i16 = 4;
/// First EndTxn version in which every transaction bumps the producer epoch.
const END_EPOCH_BUMP_VERSION: i16 = 5;
/// First AddPartitionsToTxn version in which every transaction bumps the producer epoch.
const ADD_EPOCH_BUMP_VERSION: i16 = 5;
/// First TxnOffsetCommit version in which the broker adds the group to the transaction implicitly.
const COMMIT_IMPLICIT_ADD_VERSION: i16 = 5;
/// First TxnOffsetCommit version that identifies topics by id (KIP-1319).
const COMMIT_TOPIC_ID_VERSION: i16 = 6;
/// First `transaction.version` in which a marker has a higher producer epoch than its transaction (KIP-1228).
const EPOCH_BUMP_TRANSACTION_VERSION: i8 = 2;
/// The last usable producer epoch. Ending a transaction at this epoch may require a new producer id.
const LAST_EPOCH: i16 = engine_coordinator::transaction::state::LAST_EPOCH;

fn exists(image: &MetadataImage, topic: &str, partition: i32) -> bool {
    image.topic(topic).is_some_and(|topic| route::partition_state(topic, partition).is_some())
}

/// Checks that the client may perform `operation` on the topic and that the partition exists.
fn check_partition(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    image: &MetadataImage,
    (topic, partition): (&str, i32),
) -> Result<(), ErrorCode> {
    authorize(broker, context, operation, Resource::Topic(topic))?;
    if exists(image, topic, partition) { Ok(()) } else { Err(ErrorCode::UnknownTopicOrPartition) }
}

/// Checks that the client has Write permission on the transactional id.
fn authorize_transactional_id(broker: &Broker, context: &RequestContext, id: &str) -> Result<(), ErrorCode> {
    authorize(broker, context, Operation::Write, Resource::TransactionalId(id))
}

/// Handles AddPartitionsToTxn: adds partitions to transactions, or only verifies that they were added.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn add_partitions(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AddPartitionsToTxnRequest<'_> = context.decode()?;
    if context.version < ADD_BATCHED_VERSION {
        let producer = Producer { id: request.v3_and_below_producer_id, epoch: request.v3_and_below_producer_epoch };
        let add = AddParams {
            id: &request.v3_and_below_transactional_id,
            producer,
            verify_only: false,
            bumps_epoch: false,
            from_client: true,
        };
        let results_by_topic_v3_and_below =
            add_to_transaction(broker, context, &add, &request.v3_and_below_topics).await?;
        return context.respond(&AddPartitionsToTxnResponse { results_by_topic_v3_and_below, ..Default::default() });
    }
    if let Err(error) = authorize(broker, context, Operation::ClusterAction, Resource::Cluster) {
        return context.respond(&AddPartitionsToTxnResponse { error_code: error.code(), ..Default::default() });
    }
    let mut results_by_transaction = Vec::with_capacity(request.transactions.len());
    for requested in &request.transactions {
        let producer = Producer { id: requested.producer_id, epoch: requested.producer_epoch };
        let bumps_epoch = context.version >= ADD_EPOCH_BUMP_VERSION;
        let add = AddParams {
            id: &requested.transactional_id,
            producer,
            verify_only: requested.verify_only,
            bumps_epoch,
            from_client: false,
        };
        results_by_transaction.push(AddPartitionsToTxnResult {
            transactional_id: requested.transactional_id.clone(),
            topic_results: add_to_transaction(broker, context, &add, &requested.topics).await?,
        });
    }
    context.respond(&AddPartitionsToTxnResponse { results_by_transaction, ..Default::default() })
}

struct AddParams<'a> {
    id: &'a str,
    producer: Producer,
    verify_only: bool,
    bumps_epoch: bool,
    /// True if the request comes from a producer rather than from another broker.
    from_client: bool,
}

/// Adds partitions to one transaction, all or none. If any is unknown or unauthorized, the others get
/// OPERATION_NOT_ATTEMPTED.
async fn add_to_transaction<'t>(
    broker: &Broker,
    context: &RequestContext,
    add: &AddParams<'_>,
    topics: &[AddPartitionsToTxnTopic<'t>],
) -> Result<Vec<AddPartitionsToTxnTopicResult<'t>>, ConnectionError> {
    let image = broker.image();
    let named = || topics.iter().flat_map(|topic| topic.partitions.iter().map(move |index| (&*topic.name, *index)));
    let reject = |topic: &str, index| match () {
        // The offsets topic can only be added through AddOffsetsToTxn.
        () if add.from_client && is_internal(topic) => Some(ErrorCode::TopicAuthorizationFailed),
        () if add.from_client => {
            let is_closed = || image.topic(topic).is_some_and(|topic| image.rejects_producers(topic, index));
            let error = check_partition(broker, context, Operation::Write, &image, (topic, index)).err();
            error.or_else(|| is_closed().then_some(ErrorCode::PolicyViolation))
        }
        () if !exists(&image, topic, index) => Some(ErrorCode::UnknownTopicOrPartition),
        () => None,
    };
    let allowed = if add.from_client { authorize_transactional_id(broker, context, add.id) } else { Ok(()) };
    let (mut overall_error, mut partition_errors) = (ErrorCode::None, Vec::new());
    let yield_budget = YieldBudget::new(broker.io());
    if let Err(error) = allowed {
        overall_error = error;
    } else if add.id.is_empty() {
        overall_error = ErrorCode::InvalidRequest;
    } else {
        partition_errors = yield_budget.map(named(), |(topic, index)| reject(topic, index)).await;
    }
    if partition_errors.iter().any(Option::is_some) {
        overall_error = ErrorCode::OperationNotAttempted;
    } else if overall_error == ErrorCode::None {
        let mut partitions = Partitions::new();
        for (topic, index) in named() {
            yield_budget.spend(1).await;
            partitions.entry(topic.to_owned()).or_default().insert(index);
        }
        let request = TransactionRequest::AddPartitions {
            transactional_id: add.id.to_owned(),
            producer: add.producer,
            partitions,
            bumps_epoch: add.bumps_epoch,
            verify_only: add.verify_only,
        };
        match verification::send_to_coordinator(broker, add.id, request).await? {
            Ok(TransactionReply::Partitions(results)) => {
                let found: BTreeMap<(&str, i32), ErrorCode> =
                    results.iter().map(|(topic, index, error)| ((topic.as_str(), *index), *error)).collect();
                partition_errors = yield_budget.map(named(), |named| found.get(&named).copied()).await;
            }
            Ok(other) => unreachable!("unexpected coordinator reply to AddPartitions: {other:?}"),
            Err(error) => overall_error = error,
        }
    }
    let mut partition_errors = partition_errors.into_iter();
    let mut result = || partition_errors.next().flatten().unwrap_or(overall_error).code();
    let topic_result = |topic: &AddPartitionsToTxnTopic<'t>| AddPartitionsToTxnTopicResult {
        name: topic.name.clone(),
        results_by_partition: topic
            .partitions
            .iter()
            .map(|index| AddPartitionsToTxnPartitionResult { partition_index: *index, partition_error_code: result() })
            .collect(),
    };
    Ok(topics.iter().map(topic_result).collect())
}

/// Handles AddOffsetsToTxn: adds the group's partition of the offsets topic to a transaction.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn add_offsets(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AddOffsetsToTxnRequest<'_> = context.decode()?;
    let allowed = authorize_transactional_id(broker, context, &request.transactional_id)
        .and_then(|()| authorize(broker, context, Operation::Read, Resource::Group(&request.group_id)));
    let error = match allowed {
        Ok(()) => add_group(broker, context, &request).await?,
        Err(error) => error,
    };
    context.respond(&AddOffsetsToTxnResponse { error_code: error.code(), ..Default::default() })
}

async fn add_group(
    broker: &Rc<Broker>,
    context: &RequestContext,
    request: &AddOffsetsToTxnRequest<'_>,
) -> Result<ErrorCode, ConnectionError> {
    if request.transactional_id.is_empty() {
        return Ok(ErrorCode::InvalidRequest);
    }
    let authorize_again = || {
        authorize_transactional_id(broker, context, &request.transactional_id)?;
        authorize(broker, context, Operation::Read, Resource::Group(&request.group_id))
    };
    if let Err(error) = changes::ensure_internal_topic(broker, context, CoordinatorKind::Group, authorize_again).await?
    {
        return Ok(error);
    }
    // The group's coordinator may be on any broker.
    let Some(id) = node::coordinators::partition_for_key(&broker.image(), CoordinatorKind::Group, &request.group_id)
    else {
        return Ok(ErrorCode::CoordinatorNotAvailable);
    };
    let partitions = [(CoordinatorKind::Group.topic().to_owned(), [id.partition].into())].into();
    let add = TransactionRequest::AddPartitions {
        transactional_id: request.transactional_id.to_string(),
        producer: Producer { id: request.producer_id, epoch: request.producer_epoch },
        partitions,
        bumps_epoch: false,
        verify_only: false,
    };
    Ok(verification::send_to_coordinator(broker, &request.transactional_id, add)
        .await?
        .err()
        .unwrap_or(ErrorCode::None))
}

/// Handles EndTxn: commits or aborts a transaction.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn end(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: EndTxnRequest<'_> = context.decode()?;
    let ended = match authorize_transactional_id(broker, context, &request.transactional_id) {
        Err(error) => Err(error),
        Ok(()) if request.transactional_id.is_empty() => Err(ErrorCode::InvalidRequest),
        Ok(()) => end_one(broker, &request, context.version >= END_EPOCH_BUMP_VERSION).await?,
    };
    context.respond(&match ended {
        Ok(producer) if context.version >= END_EPOCH_BUMP_VERSION => {
            EndTxnResponse { producer_id: producer.id, producer_epoch: producer.epoch, ..Default::default() }
        }
        Ok(_) => EndTxnResponse::default(),
        Err(error) => EndTxnResponse { error_code: error.code(), ..Default::default() },
    })
}

async fn end_one(
    broker: &Broker,
    request: &EndTxnRequest<'_>,
    bumps_epoch: bool,
) -> Result<Result<Producer, ErrorCode>, ConnectionError> {
    let spare_id = match bumps_epoch && request.producer_epoch >= LAST_EPOCH {
        true => match producer_ids::next_id(broker).await {
            Ok(id) => id,
            Err(error) => return Ok(Err(error)),
        },
        false => -1,
    };
    let end = TransactionRequest::End {
        transactional_id: request.transactional_id.to_string(),
        producer: Producer { id: request.producer_id, epoch: request.producer_epoch },
        committed: request.committed,
        bumps_epoch,
        spare_id,
    };
    Ok(match verification::send_to_coordinator(broker, &request.transactional_id, end).await? {
        Ok(TransactionReply::Producer(producer)) => Ok(producer),
        Ok(other) => unreachable!("unexpected coordinator reply to EndTxn: {other:?}"),
        Err(error) => Err(error),
    })
}

/// Handles TxnOffsetCommit: commits a group's offsets as part of a transaction.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn commit_offsets(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: TxnOffsetCommitRequest<'_> = context.decode()?;
    let image = broker.image();
    let by_id = context.version >= COMMIT_TOPIC_ID_VERSION;
    let allowed = authorize_transactional_id(broker, context, &request.transactional_id)
        .and_then(|()| authorize(broker, context, Operation::Read, Resource::Group(&request.group_id)));
    let yield_budget = YieldBudget::new(broker.io());
    let mut topics = Vec::new();
    // Check each partition only once, because ACLs can change while waiting for the coordinator.
    let mut found = Vec::new();
    for topic in &request.topics {
        let name = route::topic_name(&image, by_id, &topic.name, topic.topic_id);
        let known = |requested: &TxnOffsetCommitRequestPartition<'_>| {
            let index = requested.partition_index;
            found.push(name.and_then(|name| check_partition(broker, context, Operation::Read, &image, (name, index))));
            found.last().is_some_and(Result::is_ok).then(|| requested.clone().into_static())
        };
        let partitions: Vec<_> = yield_budget.map(&topic.partitions, known).await.into_iter().flatten().collect();
        if let Ok(name) = name
            && !partitions.is_empty()
        {
            topics.push(TxnOffsetCommitRequestTopic {
                name: name.to_owned().into(),
                topic_id: topic.topic_id,
                partitions,
            });
        }
    }
    let committed = match allowed {
        Err(error) => Err(error),
        Ok(()) if topics.is_empty() => Err(ErrorCode::UnknownTopicOrPartition),
        Ok(()) => {
            let requested = TxnOffsetCommitRequest { topics, ..request.clone() }.into_static();
            commit_in_transaction(broker, context.version, requested).await?
        }
    };
    let mut results = committed.as_ref().ok().into_iter().flat_map(|response| {
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code)
    });
    let rejected = committed.as_ref().err().copied().unwrap_or(ErrorCode::UnknownServerError).code();
    let mut found = found.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let partition_response = |requested: &TxnOffsetCommitRequestPartition<'_>| TxnOffsetCommitResponsePartition {
            partition_index: requested.partition_index,
            error_code: match allowed.and(found.next().expect("every requested partition has a lookup result")) {
                Ok(()) => results.next().unwrap_or(rejected),
                Err(error) => error.code(),
            },
        };
        let partitions = yield_budget.map(&topic.partitions, partition_response).await;
        topics.push(TxnOffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions });
    }
    context.respond(&TxnOffsetCommitResponse { topics, ..Default::default() })
}

/// Verifies that the group's offsets partition is part of the transaction, then passes the commit to the group
/// coordinator.
async fn commit_in_transaction(
    broker: &Broker,
    version: i16,
    request: TxnOffsetCommitRequest<'static>,
) -> Result<Result<TxnOffsetCommitResponse<'static>, ErrorCode>, ConnectionError> {
    let id = match node::coordinators::partition(&broker.core, CoordinatorKind::Group, &request.group_id) {
        Ok(id) => id,
        Err(error) => return Ok(Err(error)),
    };
    let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let operation = match version {
        COMMIT_IMPLICIT_ADD_VERSION.. => verification::Operation::Add,
        _ => verification::Operation::Verify,
    };
    let wanted = TransactionalAppend { id, producer, first_sequence: -1 };
    let verified = verification::verify(broker, &request.transactional_id, operation, &[wanted]).await?;
    let guard = match verified[0] {
        Ok(guard) => guard,
        // These errors are about the transaction coordinator and the partition, but the client has called the group's
        // coordinator. Return errors that make it look that up again.
        Err(ErrorCode::NotCoordinator | ErrorCode::CoordinatorLoadInProgress | ErrorCode::NotEnoughReplicas) => {
            return Ok(Err(ErrorCode::CoordinatorNotAvailable));
        }
        Err(ErrorCode::NotLeaderOrFollower) => return Ok(Err(ErrorCode::NotCoordinator)),
        Err(error) => return Ok(Err(error)),
    };
    let request = engine_coordinator::Request::Group(GroupRequest::CommitInTransaction { request, version });
    let request = Request::CoordinateInTransaction(id, request, producer, guard);
    let reply = broker.core.request(broker.core.shard_of(id), request).await;
    Ok(match reply {
        Some(Reply::Coordinate(engine_coordinator::Reply::Group(GroupReply::CommitInTransaction(response)))) => {
            Ok(response)
        }
        Some(Reply::Coordinate(engine_coordinator::Reply::Rejected(error))) => Err(error),
        Some(other) => unreachable!("unexpected shard reply to TxnOffsetCommit: {other:?}"),
        None => return Err(ConnectionError::Stopping),
    })
}

/// Handles WriteTxnMarkers, which operators use to end a hanging transaction.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn write_markers(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: WriteTxnMarkersRequest<'_> = context.decode()?;
    let image = broker.image();
    let allowed = match allows(broker, context, Operation::ClusterAction, Resource::Cluster) {
        true => Ok(()),
        false => authorize(broker, context, Operation::Alter, Resource::Cluster),
    };
    let (mut fan_out, mut results) = (FanOut::new(broker), Vec::new());
    let yield_budget = YieldBudget::new(broker.io());
    for requested in &request.markers {
        let marker = EndTransactionMarker {
            committed: requested.transaction_result,
            producer_id: requested.producer_id,
            producer_epoch: requested.producer_epoch,
            coordinator_epoch: requested.coordinator_epoch,
        };
        let bumped = requested.transaction_version >= EPOCH_BUMP_TRANSACTION_VERSION;
        for topic in &requested.topics {
            for index in &topic.partition_indexes {
                yield_budget.spend(1).await;
                let found = allowed.and_then(|()| route::find_anywhere(&image, &topic.name, *index));
                if let Ok(id) = found {
                    fan_out.add(id, results.len(), MarkerPart { id, marker, bumped });
                }
                results.push(found.err().unwrap_or(ErrorCode::None));
            }
        }
    }
    let written = fan_out.call(Class::Foreground, async |shard, parts| shard.write_markers(&parts).await);
    written.await?.for_each(|(position, error)| results[position] = error);
    let topics =
        request.markers.iter().flat_map(|marker| marker.topics.iter().map(move |topic| (marker.producer_id, topic)));
    let requested = topics.flat_map(|(id, topic)| {
        topic
            .partition_indexes
            .iter()
            .map(move |index| fmt::from_fn(move |f| write!(f, "producer {id} in {}-{index}", topic.name)))
    });
    changes::audit(broker, context, requested.zip(results.iter().map(|error| error.code())));
    let mut results = results.into_iter();
    let markers = request.markers.iter().map(|marker| WritableTxnMarkerResult {
        producer_id: marker.producer_id,
        topics: marker
            .topics
            .iter()
            .map(|topic| WritableTxnMarkerTopicResult {
                name: topic.name.clone(),
                partitions: topic
                    .partition_indexes
                    .iter()
                    .zip(results.by_ref())
                    .map(|(index, error)| WritableTxnMarkerPartitionResult {
                        partition_index: *index,
                        error_code: error.code(),
                    })
                    .collect(),
            })
            .collect(),
    });
    context.respond(&WriteTxnMarkersResponse { markers: markers.collect() })
}

/// Handles DescribeProducers: returns the active producers of each partition.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe_producers(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeProducersRequest<'_> = context.decode()?;
    let image = broker.image();
    let _permit = response_permit(broker).await;
    let yield_budget = YieldBudget::new(broker.io());
    // Query each distinct partition only once.
    let (mut fan_out, mut requested, mut named) = (FanOut::new(broker), BTreeMap::new(), Vec::new());
    for topic in &request.topics {
        for index in &topic.partition_indexes {
            yield_budget.spend(1).await;
            let found = authorize(broker, context, Operation::Read, Resource::Topic(&topic.name))
                .and_then(|()| route::find_anywhere(&image, &topic.name, *index));
            named.push(found.map(|id| {
                let next = requested.len();
                *requested.entry(id).or_insert_with(|| {
                    fan_out.add(id, next, id);
                    next
                })
            }));
        }
    }
    let mut described = vec![Ok(Shared::default()); requested.len()];
    for (position, found) in fan_out.call_each(Shard::describe_producers).await? {
        yield_budget.spend(1).await;
        described[position] = found.map(|active| active.into_iter().map(producer_state).collect::<Shared<_>>());
    }
    let mut named = named.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let partition = |(index, position): (&i32, Result<usize, ErrorCode>)| {
            let result = position.and_then(|position| described[position].clone());
            PartitionResponse {
                partition_index: *index,
                error_code: result.as_ref().err().copied().unwrap_or(ErrorCode::None).code(),
                active_producers: result.unwrap_or_default(),
                ..Default::default()
            }
        };
        let partitions = yield_budget.map(topic.partition_indexes.iter().zip(named.by_ref()), partition).await;
        topics.push(TopicResponse { name: topic.name.clone(), partitions });
    }
    drop(described);
    context.respond(&DescribeProducersResponse { topics, ..Default::default() })
}

fn producer_state(active: ActiveProducer) -> ProducerState {
    ProducerState {
        producer_id: active.producer_id,
        producer_epoch: active.epoch.into(),
        last_sequence: active.last_sequence,
        last_timestamp: active.last_timestamp,
        coordinator_epoch: active.coordinator_epoch,
        current_txn_start_offset: active.open_since,
    }
}

/// Handles DescribeTransactions: returns the state of each transactional id.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeTransactionsRequest<'_> = context.decode()?;
    let yield_budget = YieldBudget::new(broker.io());
    let mut described = BTreeMap::new();
    for id in &request.transactional_ids {
        yield_budget.spend(1).await;
        if described.contains_key(&**id) {
            continue;
        }
        let mut state = match authorize(broker, context, Operation::Describe, Resource::TransactionalId(id)) {
            Ok(()) => describe_one(broker, id).await?,
            Err(error) => {
                TransactionState { error_code: error.code(), transactional_id: id.clone(), ..Default::default() }
            }
        };
        let mut topics = state.topics.into_vec();
        topics.retain(|topic| allows(broker, context, Operation::Describe, Resource::Topic(&topic.topic)));
        let sizes = topics.iter().map(|it| size_of_val(it) + it.topic.len() + size_of_val(&it.partitions[..]));
        charge(broker, context, 2 * sizes.sum::<usize>())?;
        state.topics = topics.into();
        described.insert(&**id, state);
    }
    let transaction_states = yield_budget.map(&request.transactional_ids, |id| described[&**id].clone()).await;
    drop(described);
    context.respond(&DescribeTransactionsResponse { transaction_states, ..Default::default() })
}

async fn describe_one<'i>(broker: &Broker, id: &Str<'i>) -> Result<TransactionState<'i>, ConnectionError> {
    let described = match id.is_empty() {
        true => Err(ErrorCode::InvalidRequest),
        false => {
            let describe = TransactionRequest::Describe { transactional_id: id.to_string() };
            verification::send_to_coordinator(broker, id, describe).await?
        }
    };
    Ok(match described {
        Ok(TransactionReply::Described(found)) => TransactionState {
            error_code: ErrorCode::None.code(),
            transactional_id: id.clone(),
            transaction_state: Str::Borrowed(found.state.name()),
            transaction_timeout_ms: found.timeout_ms,
            transaction_start_time_ms: found.started_ms,
            producer_id: found.producer.id,
            producer_epoch: found.producer.epoch,
            topics: found
                .partitions
                .into_iter()
                .map(|(topic, indexes)| TopicData { topic: topic.into(), partitions: indexes.into_iter().collect() })
                .collect(),
        },
        Ok(other) => unreachable!("unexpected coordinator reply to DescribeTransactions: {other:?}"),
        Err(error) => TransactionState { error_code: error.code(), transactional_id: id.clone(), ..Default::default() },
    })
}

/// Memory for one entry of a ListTransactions response while it is built, in bytes, besides two copies of its id.
const LISTED_TRANSACTION_BYTES: usize = 100;
/// A ListTransactions response may use the node's memory divided by this number. Idle ids are stored in far less memory
/// than their listing needs.
const LISTING_MEMORY_DIVISOR: u64 = 4;

/// The number of transactional ids that a pattern must be able to match within [`PATTERN_TIME`].
const IDS_PER_PATTERN_TIME: usize = 100_000;

/// Handles ListTransactions: lists the transactional ids coordinated by this broker that match the filters.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn list(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ListTransactionsRequest<'_> = context.decode()?;
    let (mut states, mut unknown_state_filters) = (BTreeSet::new(), Vec::new());
    for name in &request.state_filters {
        match State::from_name(name) {
            Some(state) => drop(states.insert(state)),
            None => unknown_state_filters.push(name.clone()),
        }
    }
    if states.is_empty() && !request.state_filters.is_empty() {
        return context.respond(&ListTransactionsResponse { unknown_state_filters, ..Default::default() });
    }
    let reject = |error: ErrorCode| {
        context.respond(&ListTransactionsResponse { error_code: error.code(), ..Default::default() })
    };
    // Take the permit first, because the compiled pattern may use megabytes.
    let _permit = response_permit(broker).await;
    let mut yield_budget = TimedYieldBudget::new(broker.io(), PATTERN_TIME);
    let compiled = pattern(request.transactional_id_pattern.as_deref());
    // After an expensive compilation this pauses with the permit, which leaves most of the core to other requests.
    yield_budget.next().await;
    let mut pattern = match compiled {
        Ok(pattern) => pattern,
        Err(error) => return reject(error),
    };
    charge(broker, context, pattern.as_ref().map_or(0, Pattern::memory_bytes))?;
    let (states, producer_ids) = (Arc::new(states), Arc::new(request.producer_id_filters.iter().copied().collect()));
    let (mut transaction_states, mut bytes, mut matched) = (Vec::new(), 0, 0);
    let partitions = node::coordinators::partitions(&broker.core, CoordinatorKind::Transaction);
    let mut pages: Vec<_> = partitions.into_iter().rev().map(|partition| (partition, None)).collect();
    while let Some((partition, after)) = pages.pop() {
        let list = engine_coordinator::Request::Transaction(TransactionRequest::List {
            states: states.clone(),
            producer_ids: Arc::clone(&producer_ids),
            older_than_ms: request.duration_filter,
            after,
        });
        let listed = match node::coordinators::send_to_partition(&broker.core, partition, list).wait().await? {
            engine_coordinator::Reply::Transaction(TransactionReply::Listed { transactions, resume_after }) => {
                pages.extend(resume_after.map(|after| (partition, Some(after))));
                transactions
            }
            engine_coordinator::Reply::Rejected(error) => return reject(error),
            other => unreachable!("unexpected coordinator reply to ListTransactions: {other:?}"),
        };
        // The time that a pattern may take grows with the number of ids.
        matched += listed.len();
        if matched > IDS_PER_PATTERN_TIME {
            (matched, yield_budget) = (0, TimedYieldBudget::new(broker.io(), PATTERN_TIME));
        }
        yield_budget.restart_timer();
        let charged = bytes;
        for (id, producer, state) in listed {
            let may_see = allows(broker, context, Operation::Describe, Resource::TransactionalId(&id));
            let is_listed = pattern.as_mut().filter(|_| may_see).map_or(Ok(may_see), |pattern| pattern.is_match(&id));
            if is_listed == Ok(true) {
                bytes += LISTED_TRANSACTION_BYTES + 2 * id.len();
                transaction_states.push(list_transactions::TransactionState {
                    transactional_id: id.into(),
                    producer_id: producer.id,
                    transaction_state: Str::Borrowed(state.name()),
                });
            }
            if !yield_budget.next().await && pattern.is_some() || is_listed.is_err() {
                return reject(ErrorCode::InvalidRegularExpression);
            }
        }
        if bytes as u64 > broker.config.node.memory_bytes / LISTING_MEMORY_DIVISOR {
            tracing::warn!(
                listed = transaction_states.len(),
                "rejected a ListTransactions request with POLICY_VIOLATION, because the response needs more than a \
                 quarter of --memory; filter the request by state, producer id or pattern"
            );
            return reject(ErrorCode::PolicyViolation);
        }
        charge(broker, context, bytes - charged)?;
    }
    context.respond(&ListTransactionsResponse { unknown_state_filters, transaction_states, ..Default::default() })
}

/// Compiles the regular expression that filters transactional ids. Returns `None` if it is absent or empty.
fn pattern(text: Option<&str>) -> Result<Option<Pattern>, ErrorCode> {
    let compile = |text| Pattern::compile(text).map_err(|_| ErrorCode::InvalidRegularExpression);
    text.filter(|text| !text.is_empty()).map(compile).transpose()
}
