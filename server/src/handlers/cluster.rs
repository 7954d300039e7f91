//! Handlers for cluster administration: leader elections, partition reassignments, feature updates and broker
//! unregistration.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::controller::elections::{self, ElectionType, Reassignment};
use engine::controller::features::FeatureUpdate;
use engine::controller::{ControllerReply, ControllerRequest};
use engine::io::Pace;
use engine::metadata::image::MetadataImage;
use engine::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartitionResponse,
    ReassignableTopicResponse,
};
use engine::protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
};
use engine::protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};
use engine::protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use engine::protocol::messages::update_features::{
    UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use engine::protocol::{ErrorCode, Refusal, Str};

use super::{in_time, outcome};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource, sentence};
use crate::security::changes;

/// Length to which topic names are truncated. One more than the longest valid name, so a truncated name stays invalid.
const MOST_NAME_BYTES: usize = 250;
/// Partitions scanned per unit of [`Pace`] cost.
const PARTITIONS_PER_COST: usize = 16;

/// Checks that the client may perform `operation` on the cluster resource.
pub(super) fn may(broker: &Broker, call: &Call, operation: Operation) -> Result<(), Refusal> {
    authorize(broker, call, operation, Resource::Cluster).map_err(|error| Refusal::new(error, sentence(error)))
}

/// Submits a controller request that has a single overall result.
pub(super) async fn have_done(
    broker: &Broker,
    call: &Call,
    request: ControllerRequest,
) -> Result<Result<(), Refusal>, HangUp> {
    match changes::ask(broker, call, request).await {
        Some(ControllerReply::Done(result)) => Ok(result),
        _ => Err(HangUp::Stopping),
    }
}

/// Submits a change of `count` partitions to the controller and returns each partition's error code and message. If
/// `request` is an error, all partitions get that error.
async fn change_partitions(
    broker: &Broker,
    call: &Call,
    count: usize,
    request: Result<ControllerRequest, Refusal>,
) -> Result<impl Iterator<Item = (i16, Option<Str<'static>>)> + use<>, HangUp> {
    let results = match request {
        Ok(_) if count == 0 => Vec::new(),
        Ok(request) => match changes::ask(broker, call, request).await {
            Some(ControllerReply::Partitions(results)) => results,
            _ => return Err(HangUp::Stopping),
        },
        Err(refused) => vec![Err(refused); count],
    };
    let told = |refused: Refusal| (refused.error.code(), refused.message.map(Str::Owned));
    Ok(results.into_iter().map(move |result| result.map_or_else(told, |()| (ErrorCode::None.code(), None))))
}

/// Copies a topic name, truncating it if it is too long to be valid. This limits memory use, because the name is copied
/// for each partition.
fn bounded(name: &str) -> String {
    name[..name.floor_char_boundary(MOST_NAME_BYTES)].to_owned()
}

/// Handles ElectLeaders: runs preferred or unclean leader elections.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn elect_leaders(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ElectLeadersRequest<'_> = call.decode()?;
    let image = broker.image();
    // Version 0 supports only preferred elections.
    let kind =
        if call.version == 0 { Some(ElectionType::Preferred) } else { ElectionType::from_code(request.election_type) };
    let kind = may(broker, call, Operation::Alter)
        .and_then(|()| in_time(request.timeout_ms).map_err(Refusal::plain))
        .and_then(|()| kind.ok_or_else(|| Refusal::new(ErrorCode::InvalidRequest, "Unknown election type")));
    let topics: Vec<(Str<'_>, Vec<i32>)> = match (&request.topic_partitions, &kind) {
        (Some(topics), _) => topics.iter().map(|topic| (topic.topic.clone(), topic.partitions.clone())).collect(),
        (None, Ok(kind)) => in_need(&image, *kind, &Pace::new(broker.io())).await,
        (None, Err(_)) => Vec::new(),
    };
    let partitions: Vec<_> =
        topics.iter().flat_map(|(name, indexes)| indexes.iter().map(|index| (bounded(name), *index))).collect();
    let error_code = kind.as_ref().err().map_or(ErrorCode::None, |refused| refused.error).code();
    let (count, asked) = (partitions.len(), kind.map(|kind| ControllerRequest::ElectLeaders { kind, partitions }));
    let mut results = change_partitions(broker, call, count, asked).await?;
    let of_topic = |(topic, indexes): (_, Vec<i32>)| {
        let result =
            |(partition_id, (error_code, error_message))| PartitionResult { partition_id, error_code, error_message };
        ReplicaElectionResult {
            topic,
            partition_result: indexes.into_iter().zip(results.by_ref()).map(result).collect(),
        }
    };
    let is_named = call.version == 0 || error_code == ErrorCode::RequestTimedOut.code();
    let replica_election_results = topics.into_iter().map(of_topic).filter(|_| error_code == 0 || is_named).collect();
    call.answer(&ElectLeadersResponse { error_code, replica_election_results, ..Default::default() })
}

/// Returns all partitions that need an election of type `kind`, grouped by topic.
async fn in_need<'i>(image: &'i MetadataImage, kind: ElectionType, pace: &Pace) -> Vec<(Str<'i>, Vec<i32>)> {
    let mut topics = Vec::new();
    for topic in image.topics.values() {
        pace.spend(topic.partitions.len()).await;
        let is_needed = |index: &i32| {
            !elections::elect(image, kind, &topic.name, *index)
                .is_err_and(|refused| refused.error == ErrorCode::ElectionNotNeeded)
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
pub async fn alter_reassignments(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: AlterPartitionReassignmentsRequest<'_> = call.decode()?;
    let allow_replication_factor_change = request.allow_replication_factor_change;
    let allowed = may(broker, call, Operation::Alter);
    if allowed.is_err() {
        let (error_code, error_message) = outcome(&allowed);
        return call.answer(&AlterPartitionReassignmentsResponse {
            allow_replication_factor_change,
            error_code,
            error_message,
            ..Default::default()
        });
    }
    let in_time = in_time(request.timeout_ms);
    let wishes = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|asked| Reassignment {
            topic: bounded(&topic.name),
            partition: asked.partition_index,
            replicas: asked.replicas.clone(),
        })
    });
    let wishes: Vec<Reassignment> = wishes.collect();
    let (count, asked) =
        (wishes.len(), ControllerRequest::Reassign { wishes, may_change_factor: allow_replication_factor_change });
    let mut results = change_partitions(broker, call, count, in_time.map(|()| asked).map_err(Refusal::plain)).await?;
    let responses = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(results.by_ref()).map(|(asked, (error_code, error_message))| {
            ReassignablePartitionResponse { partition_index: asked.partition_index, error_code, error_message }
        });
        ReassignableTopicResponse { name: topic.name.clone(), partitions: partitions.collect() }
    });
    call.answer(&AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error_code: in_time.err().unwrap_or(ErrorCode::None).code(),
        error_message: None,
        responses: responses.collect(),
        ..Default::default()
    })
}

/// Handles ListPartitionReassignments: lists the reassignments in progress, according to this broker's metadata.
///
/// # Errors
/// If the request is malformed.
pub async fn list_reassignments(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ListPartitionReassignmentsRequest<'_> = call.decode()?;
    let (allowed, image, pace) = (may(broker, call, Operation::Describe), broker.image(), Pace::new(broker.io()));
    let mut asked: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for topic in request.topics.iter().flatten() {
        pace.spend(1 + topic.partition_indexes.len()).await;
        asked.entry(&topic.name).or_default().extend(&topic.partition_indexes);
    }
    let mut topics = Vec::new();
    for topic in image.topics.values().filter(|_| allowed.is_ok()) {
        pace.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        let is_asked =
            |index| request.topics.is_none() || asked.get(&*topic.name).is_some_and(|all| all.contains(&index));
        let moving =
            (0..).zip(&topic.partitions).filter(|(index, state)| state.is_being_reassigned() && is_asked(*index));
        let partitions = moving.map(|(partition_index, state)| OngoingPartitionReassignment {
            partition_index,
            replicas: state.replicas.clone(),
            adding_replicas: state.adding.clone(),
            removing_replicas: state.removing.clone(),
        });
        let topic = OngoingTopicReassignment { name: Str::Borrowed(&topic.name), partitions: partitions.collect() };
        topics.extend(Some(topic).filter(|topic| !topic.partitions.is_empty()));
    }
    let (error_code, error_message) = outcome(&allowed);
    call.answer(&ListPartitionReassignmentsResponse { error_code, error_message, topics, ..Default::default() })
}

/// Handles UpdateFeatures: changes the finalized feature levels.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn update_features(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: UpdateFeaturesRequest<'_> = call.decode()?;
    let result = match may(broker, call, Operation::Alter) {
        Ok(()) => finalise(broker, call, &request).await?.map_err(of_all_features),
        refused => refused,
    };
    let (error_code, error_message) = outcome(&result);
    let results = request.feature_updates.iter().map(|update| UpdatableFeatureResult {
        feature: update.feature.clone(),
        error_code,
        error_message: error_message.clone(),
    });
    let results = if call.version <= 1 { results.collect() } else { Vec::new() };
    call.answer(&UpdateFeaturesResponse {
        error_code,
        error_message: error_message.clone(),
        results,
        ..Default::default()
    })
}

fn of_all_features(refused: Refusal) -> Refusal {
    let because = "The update failed for all features since the following feature had an error";
    Refusal { message: refused.message.map(|why| format!("{because}: {why}")), ..refused }
}

async fn finalise(
    broker: &Broker,
    call: &Call,
    request: &UpdateFeaturesRequest<'_>,
) -> Result<Result<(), Refusal>, HangUp> {
    const UPGRADE: i8 = 1;
    const SAFE_DOWNGRADE: i8 = 2;
    let updates = request.feature_updates.iter().map(|update| FeatureUpdate {
        name: update.feature.to_string(),
        level: update.max_version_level,
        upgrade_type: match call.version {
            0 if update.allow_downgrade => SAFE_DOWNGRADE,
            0 => UPGRADE,
            _ => update.upgrade_type,
        },
    });
    let asked = ControllerRequest::UpdateFeatures { updates: updates.collect(), validate_only: request.validate_only };
    match changes::ask(broker, call, asked).await {
        Some(ControllerReply::UpdateFeatures(result)) => Ok(result),
        _ => Err(HangUp::Stopping),
    }
}

/// Handles UnregisterBroker: removes the registration of a decommissioned broker.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn unregister_broker(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: UnregisterBrokerRequest = call.decode()?;
    let result = match may(broker, call, Operation::Alter) {
        Ok(()) => have_done(broker, call, ControllerRequest::UnregisterBroker(request.broker_id)).await?,
        refused => refused,
    };
    let (error_code, error_message) = outcome(&result);
    call.answer(&UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}
