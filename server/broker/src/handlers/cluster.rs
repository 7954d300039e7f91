//! Handlers for cluster administration: leader elections, partition reassignments, feature updates and broker
//! unregistration.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_control::controller::elections::{self, ElectionType, Reassignment};
use engine_control::controller::features::FeatureUpdate;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::image::MetadataImage;
use engine_metadata::partitions::NO_LEADER;
use engine_runtime::io::{Instant, YieldBudget};
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartitionResponse,
    ReassignableTopicResponse,
};
use wire::protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
};
use wire::protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};
use wire::protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use wire::protocol::messages::update_features::{
    UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use wire::protocol::{ApiError, ErrorCode, Str};

use super::{check_timeout, error_fields};
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::limits::{CHANGE_ELEMENT_BYTES, ELEMENT_BYTES};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::charge;

/// How often ElectLeaders checks whether a handover has ended, or the replicas have reported their logs.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest time for which an unclean election waits until the running replicas have reported their logs.
const MAX_REPORT_WAIT: Duration = Duration::from_secs(5);

/// Length in bytes to which overlong topic names in a request are truncated, to save memory. One more than the longest
/// valid name, so a truncated name stays invalid.
const TRUNCATED_NAME_BYTES: usize = 250;
/// The number of partitions that can be scanned for one unit of CPU cost, about a microsecond. A long scan reports its
/// cost to a [`YieldBudget`], which decides when to yield to other tasks.
const PARTITIONS_PER_COST: usize = 16;

/// Checks that the client may perform `operation` on the cluster resource.
pub(super) fn authorize_cluster(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
) -> Result<(), ApiError> {
    authorize(broker, context, operation, Resource::Cluster)
        .map_err(|error| ApiError::new(error, denial_message(error)))
}

/// Sends a metadata change to the controller and waits for the result. Only for changes that succeed or fail as a
/// whole.
pub(super) async fn submit_change(
    broker: &Broker,
    context: &RequestContext,
    request: ControllerRequest,
) -> Result<Result<(), ApiError>, ConnectionError> {
    match changes::submit(broker, context, request).await {
        Some(ControllerReply::Done(result)) => Ok(result),
        _ => Err(ConnectionError::Stopping),
    }
}

/// Sends the controller a request that affects `count` partitions, and returns each partition's error code and message.
/// If `request` is `Err`, sends nothing and returns that error for every partition.
async fn change_partitions(
    broker: &Broker,
    context: &RequestContext,
    count: usize,
    request: Result<ControllerRequest, ApiError>,
) -> Result<impl Iterator<Item = (i16, Option<Str<'static>>)> + use<>, ConnectionError> {
    let results = match request {
        Ok(_) if count == 0 => Vec::new(),
        Ok(request) => match changes::submit(broker, context, request).await {
            Some(ControllerReply::Partitions(results)) => results,
            _ => return Err(ConnectionError::Stopping),
        },
        Err(rejected) => vec![Err(rejected); count],
    };
    let to_fields = |rejected: ApiError| (rejected.error.code(), rejected.message.map(Str::Owned));
    Ok(results.into_iter().map(move |result| result.map_or_else(to_fields, |()| (ErrorCode::None.code(), None))))
}

/// Copies a topic name, truncating it if it is too long to be valid. This limits memory use, because the name is copied
/// for each partition.
fn truncate_name(name: &str) -> String {
    name[..name.floor_char_boundary(TRUNCATED_NAME_BYTES)].to_owned()
}

/// Handles ElectLeaders: runs preferred or unclean leader elections.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn elect_leaders(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ElectLeadersRequest<'_> = context.decode()?;
    let image = broker.image();
    // Version 0 supports only preferred elections.
    let kind = if context.version == 0 {
        Some(ElectionType::Preferred)
    } else {
        ElectionType::from_code(request.election_type)
    };
    let kind = authorize_cluster(broker, context, Operation::Alter)
        .and_then(|()| check_timeout(request.timeout_ms).map_err(ApiError::plain))
        .and_then(|()| kind.ok_or_else(|| ApiError::new(ErrorCode::InvalidRequest, "Unknown election type")));
    let topics: Vec<(Str<'_>, Vec<i32>)> = match (&request.topic_partitions, &kind) {
        (Some(topics), _) => topics.iter().map(|topic| (topic.topic.clone(), topic.partitions.clone())).collect(),
        (None, Ok(kind)) => partitions_needing_election(&image, *kind, &YieldBudget::new(broker.io())).await,
        (None, Err(_)) => Vec::new(),
    };
    if request.topic_partitions.is_none() {
        charge(broker, context, topics.iter().map(|(_, indexes)| indexes.len() * CHANGE_ELEMENT_BYTES).sum())?;
    }
    let partitions: Vec<_> =
        topics.iter().flat_map(|(name, indexes)| indexes.iter().map(|index| (truncate_name(name), *index))).collect();
    let error_code = kind.as_ref().err().map_or(ErrorCode::None, |rejected| rejected.error).code();
    let timeout = Duration::from_millis(request.timeout_ms.max(0) as u64);
    let deadline = broker.io().now() + timeout;
    if kind == Ok(ElectionType::Unclean) {
        // The other half of the timeout is left for the election.
        wait_for_log_ends(broker, &partitions, MAX_REPORT_WAIT.min(timeout / 2)).await;
    }
    let is_preferred = kind == Ok(ElectionType::Preferred);
    let (count, requested) = (partitions.len(), kind.map(|kind| ControllerRequest::ElectLeaders { kind, partitions }));
    let mut results = Vec::from_iter(change_partitions(broker, context, count, requested).await?);
    if is_preferred {
        let yield_budget = YieldBudget::new(broker.io());
        let partitions = topics.iter().flat_map(|(name, indexes)| indexes.iter().map(move |index| (name, *index)));
        for ((topic, index), (code, _)) in partitions.zip(&mut results) {
            yield_budget.spend(1).await;
            if *code == ErrorCode::None.code() {
                *code = wait_for_preferred_leader(broker, topic, index, deadline).await.code();
            }
        }
    }
    let mut results = results.into_iter();
    let topic_result = |(topic, indexes): (_, Vec<i32>)| {
        let result =
            |(partition_id, (error_code, error_message))| PartitionResult { partition_id, error_code, error_message };
        ReplicaElectionResult {
            topic,
            partition_result: indexes.into_iter().zip(results.by_ref()).map(result).collect(),
        }
    };
    let is_named = context.version == 0 || error_code == ErrorCode::RequestTimedOut.code();
    let replica_election_results =
        topics.into_iter().map(topic_result).filter(|_| error_code == 0 || is_named).collect();
    context.respond(&ElectLeadersResponse { error_code, replica_election_results, ..Default::default() })
}

/// Waits until the running replicas of the `partitions` without a leader have reported their logs, or for `max_wait`.
/// An unclean election considers only the replicas that have.
async fn wait_for_log_ends(broker: &Broker, partitions: &[(String, i32)], max_wait: Duration) {
    let deadline = broker.io().now() + max_wait;
    let yield_budget = YieldBudget::new(broker.io());
    for (topic, index) in partitions {
        yield_budget.spend(1).await;
        let misses_report = || {
            let image = broker.image();
            let state = image.topic(topic).and_then(|topic| image.partition(topic.id, *index));
            state.is_some_and(|state| state.leader == NO_LEADER && !image.has_all_log_ends(state))
        };
        while misses_report() {
            if broker.io().now() >= deadline || broker.is_stopping() {
                return;
            }
            broker.io().sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits for the end of a partition's handover, and returns the result of its preferred election. Tools check the leader
/// directly after a success.
async fn wait_for_preferred_leader(broker: &Broker, topic: &str, index: i32, deadline: Instant) -> ErrorCode {
    loop {
        match broker.image().topic(topic).and_then(|topic| topic.partitions.get(index as usize)) {
            None => return ErrorCode::UnknownTopicOrPartition,
            Some(state) if state.leader == state.replicas[0] => return ErrorCode::None,
            Some(state) if state.successor.is_none() => return ErrorCode::PreferredLeaderNotAvailable,
            Some(_) if broker.io().now() >= deadline || broker.is_stopping() => return ErrorCode::RequestTimedOut,
            Some(_) => {}
        }
        broker.io().sleep(POLL_INTERVAL).await;
    }
}

/// Returns all partitions that need an election of type `kind`, grouped by topic.
async fn partitions_needing_election<'i>(
    image: &'i MetadataImage,
    kind: ElectionType,
    yield_budget: &YieldBudget,
) -> Vec<(Str<'i>, Vec<i32>)> {
    let mut topics = Vec::new();
    for topic in image.topics.values() {
        yield_budget.spend(topic.partitions.len()).await;
        let is_needed = |index: &i32| {
            !elections::elect(image, kind, &topic.name, *index)
                .is_err_and(|rejected| rejected.error == ErrorCode::ElectionNotNeeded)
        };
        let indexes: Vec<i32> = (0..topic.partitions.len() as i32).filter(is_needed).collect();
        topics.extend((!indexes.is_empty()).then_some((Str::Borrowed(&topic.name), indexes)));
    }
    topics
}

/// Handles AlterPartitionReassignments: starts or cancels moving replicas between brokers.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter_reassignments(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AlterPartitionReassignmentsRequest<'_> = context.decode()?;
    let allow_replication_factor_change = request.allow_replication_factor_change;
    let allowed = authorize_cluster(broker, context, Operation::Alter);
    if allowed.is_err() {
        let (error_code, error_message) = error_fields(&allowed);
        return context.respond(&AlterPartitionReassignmentsResponse {
            allow_replication_factor_change,
            error_code,
            error_message,
            ..Default::default()
        });
    }
    let timeout_check = check_timeout(request.timeout_ms);
    let reassignments = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|requested| Reassignment {
            topic: truncate_name(&topic.name),
            partition: requested.partition_index,
            replicas: requested.replicas.clone(),
        })
    });
    let reassignments: Vec<Reassignment> = reassignments.collect();
    let (count, requested) = (
        reassignments.len(),
        ControllerRequest::Reassign { reassignments, may_change_factor: allow_replication_factor_change },
    );
    let mut results =
        change_partitions(broker, context, count, timeout_check.map(|()| requested).map_err(ApiError::plain)).await?;
    let responses = request.topics.iter().map(|topic| {
        let partitions =
            topic.partitions.iter().zip(results.by_ref()).map(|(requested, (error_code, error_message))| {
                ReassignablePartitionResponse { partition_index: requested.partition_index, error_code, error_message }
            });
        ReassignableTopicResponse { name: topic.name.clone(), partitions: partitions.collect() }
    });
    context.respond(&AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error_code: timeout_check.err().unwrap_or(ErrorCode::None).code(),
        error_message: None,
        responses: responses.collect(),
        ..Default::default()
    })
}

/// Handles ListPartitionReassignments: lists the reassignments in progress, according to this broker's metadata.
///
/// # Errors
/// If the request is malformed.
pub async fn list_reassignments(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ListPartitionReassignmentsRequest<'_> = context.decode()?;
    let (allowed, image, yield_budget) =
        (authorize_cluster(broker, context, Operation::Describe), broker.image(), YieldBudget::new(broker.io()));
    let mut requested: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for topic in request.topics.iter().flatten() {
        yield_budget.spend(1 + topic.partition_indexes.len()).await;
        requested.entry(&topic.name).or_default().extend(&topic.partition_indexes);
    }
    let mut topics = Vec::new();
    for topic in image.topics.values().filter(|_| allowed.is_ok()) {
        yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        let is_requested =
            |index| request.topics.is_none() || requested.get(&*topic.name).is_some_and(|all| all.contains(&index));
        let moving =
            (0..).zip(&topic.partitions).filter(|(index, state)| state.is_being_reassigned() && is_requested(*index));
        let partitions = moving.map(|(partition_index, state)| OngoingPartitionReassignment {
            partition_index,
            replicas: state.replicas.clone(),
            adding_replicas: state.adding.clone(),
            removing_replicas: state.removing.clone(),
        });
        let topic = OngoingTopicReassignment { name: Str::Borrowed(&topic.name), partitions: partitions.collect() };
        charge(broker, context, topic.partitions.len() * 2 * ELEMENT_BYTES)?;
        topics.extend(Some(topic).filter(|topic| !topic.partitions.is_empty()));
    }
    let (error_code, error_message) = error_fields(&allowed);
    context.respond(&ListPartitionReassignmentsResponse { error_code, error_message, topics, ..Default::default() })
}

/// Handles UpdateFeatures: changes the finalized feature levels.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn update_features(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: UpdateFeaturesRequest<'_> = context.decode()?;
    let result = match authorize_cluster(broker, context, Operation::Alter) {
        Ok(()) => finalize_features(broker, context, &request).await?.map_err(fail_all_features),
        rejected => rejected,
    };
    let (error_code, error_message) = error_fields(&result);
    let results = request.feature_updates.iter().map(|update| UpdatableFeatureResult {
        feature: update.feature.clone(),
        error_code,
        error_message: error_message.as_deref().map(|text| text[..text.floor_char_boundary(ELEMENT_BYTES)].into()),
    });
    let results = if context.version <= 1 { results.collect() } else { Vec::new() };
    context.respond(&UpdateFeaturesResponse {
        error_code,
        error_message: error_message.clone(),
        results,
        ..Default::default()
    })
}

fn fail_all_features(rejected: ApiError) -> ApiError {
    let because = "The update failed for all features since the following feature had an error";
    ApiError { message: rejected.message.map(|reason| format!("{because}: {reason}")), ..rejected }
}

async fn finalize_features(
    broker: &Broker,
    context: &RequestContext,
    request: &UpdateFeaturesRequest<'_>,
) -> Result<Result<(), ApiError>, ConnectionError> {
    const UPGRADE: i8 = 1;
    const SAFE_DOWNGRADE: i8 = 2;
    let updates = request.feature_updates.iter().map(|update| FeatureUpdate {
        name: update.feature.to_string(),
        level: update.max_version_level,
        upgrade_type: match context.version {
            0 if update.allow_downgrade => SAFE_DOWNGRADE,
            0 => UPGRADE,
            _ => update.upgrade_type,
        },
    });
    let requested =
        ControllerRequest::UpdateFeatures { updates: updates.collect(), validate_only: request.validate_only };
    match changes::submit(broker, context, requested).await {
        Some(ControllerReply::UpdateFeatures(result)) => Ok(result),
        _ => Err(ConnectionError::Stopping),
    }
}

/// Handles UnregisterBroker: removes the registration of a decommissioned broker.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn unregister_broker(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: UnregisterBrokerRequest = context.decode()?;
    let result = match authorize_cluster(broker, context, Operation::Alter) {
        Ok(()) => submit_change(broker, context, ControllerRequest::UnregisterBroker(request.broker_id)).await?,
        rejected => rejected,
    };
    let (error_code, error_message) = error_fields(&result);
    context.respond(&UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}
