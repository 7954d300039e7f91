//! Handlers for share group offsets (KIP-932): DescribeShareGroupOffsets, AlterShareGroupOffsets and
//! DeleteShareGroupOffsets.
//!
//! The group coordinator tracks which partitions have offsets, and the share coordinators store the offsets. A change
//! is begun at the group coordinator, applied at the share coordinators, and completed at the group coordinator. An
//! interrupted change is redone by the next request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use engine::node;
use engine::node::share_groups::SharePosition;
use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::GroupError;
use engine_coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine_coordinator::share_state::SharePartitionKey;
use engine_metadata::image::MetadataImage;
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestTopic, AlterShareGroupOffsetsResponse,
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use wire::protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponseTopic,
};
use wire::protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
};
use wire::protocol::{ErrorCode, IntoStatic, Str, Uuid};

use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::{bytes_left, charge};

/// The first version of DescribeShareGroupOffsets that reports the lag (KIP-1226).
const LAG_VERSION: i16 = 1;
/// Memory for describing the offset of one share partition, in bytes.
const PARTITION_BYTES: usize = 250;

/// Returns Kafka's default message for an error code.
fn default_message(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::UnsupportedVersion => "The version of API is not supported.",
        ErrorCode::InvalidGroupId => "The configured groupId is invalid.",
        ErrorCode::NonEmptyGroup => "The group is not empty.",
        ErrorCode::GroupIdNotFound => "The group id does not exist.",
        ErrorCode::UnknownTopicOrPartition => "This server does not host this topic-partition.",
        ErrorCode::LeaderNotAvailable | ErrorCode::NotLeaderOrFollower | ErrorCode::OffsetNotAvailable => {
            "The leader of the partition is not available."
        }
        ErrorCode::TopicAuthorizationFailed
        | ErrorCode::GroupAuthorizationFailed
        | ErrorCode::ClusterAuthorizationFailed => denial_message(error),
        _ => "The coordinator is not available.",
    }
}

/// Handles DescribeShareGroupOffsets: returns the start offset and lag of each group's share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeShareGroupOffsetsRequest<'_> = context.decode()?;
    let yield_budget = YieldBudget::new(broker.io());
    // Repeated requests for all offsets of the same group share one lookup.
    let mut known: BTreeMap<&str, usize> = BTreeMap::new();
    let mut groups: Vec<DescribeShareGroupOffsetsResponseGroup<'_>> = Vec::with_capacity(request.groups.len());
    for requested in &request.groups {
        yield_budget.spend(1).await;
        let before = known.get(&*requested.group_id).filter(|_| requested.topics.is_none());
        if let Some(before) = before {
            groups.push(groups[*before].clone());
            continue;
        }
        if requested.topics.is_none() {
            known.insert(&*requested.group_id, groups.len());
        }
        groups.push(describe_group(broker, context, &yield_budget, requested).await?);
    }
    context.respond(&DescribeShareGroupOffsetsResponse { groups, ..Default::default() })
}

async fn describe_group(
    broker: &Broker,
    context: &RequestContext,
    yield_budget: &YieldBudget,
    requested: &DescribeShareGroupOffsetsRequestGroup<'_>,
) -> Result<DescribeShareGroupOffsetsResponseGroup<'static>, ConnectionError> {
    let group = &*requested.group_id;
    let reject = |error: ErrorCode, error_message: Option<Str<'static>>| DescribeShareGroupOffsetsResponseGroup {
        group_id: group.to_owned().into(),
        error_code: error.code(),
        error_message,
        ..Default::default()
    };
    if !node::share_groups::are_enabled(&broker.core) {
        return Ok(reject(ErrorCode::UnsupportedVersion, None));
    }
    if let Err(error) = authorize(broker, context, Operation::Describe, Resource::Group(group)) {
        return Ok(reject(error, None));
    }
    let image = broker.image();
    let may_see = |name: &str| allows(broker, context, Operation::Describe, Resource::Topic(name));
    let mut wanted: Vec<(Uuid, String, Vec<i32>)> = Vec::new();
    let mut topics = Vec::new();
    let mut hidden = Vec::new();
    match &requested.topics {
        Some(requested) => {
            for topic in requested {
                yield_budget.spend(1).await;
                let known = image.topic(&topic.topic_name).map(|known| known.id);
                match known {
                    _ if !may_see(&topic.topic_name) => {
                        let error = ErrorCode::TopicAuthorizationFailed;
                        hidden.push(without_offsets(&topic.topic_name, &topic.partitions, error));
                    }
                    Some(id) => wanted.push((id, topic.topic_name.to_string(), topic.partitions.clone())),
                    None => topics.push(without_offsets(&topic.topic_name, &topic.partitions, ErrorCode::None)),
                }
            }
        }
        None => {
            match node::share_groups::call(&broker.core, group, ShareGroupRequest::Partitions(group.to_owned())).await?
            {
                Ok(ShareGroupReply::Partitions(partitions)) => {
                    for (id, partitions) in partitions {
                        yield_budget.spend(1).await;
                        let name = image.topics.get(&id).map(|topic| topic.name.clone());
                        if let Some(name) = name.filter(|name| may_see(name)) {
                            wanted.push((id, name, partitions.into_iter().collect()));
                        }
                    }
                }
                Ok(other) => unreachable!("unexpected coordinator reply to Partitions: {other:?}"),
                Err(error) => return Ok(reject(error, Some(default_message(error).into()))),
            }
        }
    }
    let bytes = wanted.iter().map(|(_, name, partitions)| 2 * name.len() + partitions.len() * PARTITION_BYTES).sum();
    if bytes > bytes_left(broker, context) {
        return Ok(reject(
            ErrorCode::InvalidRequest,
            Some("The response is too large; request fewer partitions.".into()),
        ));
    }
    charge(broker, context, bytes)?;
    topics.extend(read_offsets(broker, group, wanted, context.version >= LAG_VERSION).await?);
    topics.extend(hidden);
    let (group_id, topics) = (group.to_owned().into(), topics.into());
    Ok(DescribeShareGroupOffsetsResponseGroup { group_id, topics, ..Default::default() })
}

fn without_offsets(
    name: &str,
    partitions: &[i32],
    error: ErrorCode,
) -> DescribeShareGroupOffsetsResponseTopic<'static> {
    let partition = |index: &i32| DescribeShareGroupOffsetsResponsePartition {
        partition_index: *index,
        start_offset: -1,
        error_code: error.code(),
        error_message: error.is_error().then(|| default_message(error).into()),
        ..Default::default()
    };
    DescribeShareGroupOffsetsResponseTopic {
        topic_name: name.to_owned().into(),
        topic_id: Uuid::ZERO,
        partitions: partitions.iter().map(partition).collect(),
    }
}

async fn read_offsets(
    broker: &Broker,
    group: &str,
    wanted: Vec<(Uuid, String, Vec<i32>)>,
    wants_lag: bool,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic<'static>>, ConnectionError> {
    let group: Arc<str> = group.into();
    let key = |topic_id: Uuid, partition: i32| SharePartitionKey { group: group.clone(), topic_id, partition };
    let keys: Vec<SharePartitionKey> =
        wanted.iter().flat_map(|(id, _, partitions)| partitions.iter().map(|index| key(*id, *index))).collect();
    let mut positions = node::share_groups::describe(&broker.core, &keys, wants_lag).await?.into_iter();
    let partition = |(partition_index, position): (i32, SharePosition)| DescribeShareGroupOffsetsResponsePartition {
        partition_index,
        start_offset: position.start_offset,
        leader_epoch: position.leader_epoch,
        lag: position.lag,
        error_code: position.error.code(),
        error_message: position.error.is_error().then(|| default_message(position.error).into()),
    };
    let topic = |(topic_id, name, partitions): (Uuid, String, Vec<i32>)| DescribeShareGroupOffsetsResponseTopic {
        topic_name: name.into(),
        topic_id,
        partitions: partitions.into_iter().zip(&mut positions).map(partition).collect(),
    };
    Ok(wanted.into_iter().map(topic).collect())
}

/// Handles AlterShareGroupOffsets: sets the start offsets of an empty share group.
///
/// In Kafka 4.1.0 this request has no effect, because the broker filters out existing topics before passing it to the
/// coordinator. This handler responds as Kafka's coordinator would if it received those topics.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request = context.decode::<AlterShareGroupOffsetsRequest<'_>>()?.into_static();
    let reject = |error: ErrorCode, reason: &str| {
        let error_message = Some(reason.to_owned().into());
        context.respond(&AlterShareGroupOffsetsResponse {
            error_code: error.code(),
            error_message,
            ..Default::default()
        })
    };
    if !node::share_groups::are_enabled(&broker.core) {
        return reject(ErrorCode::UnsupportedVersion, default_message(ErrorCode::UnsupportedVersion));
    }
    let group = request.group_id.to_string();
    let may_read = || authorize(broker, context, Operation::Read, Resource::Group(&group));
    if let Err(error) = may_read() {
        return reject(error, default_message(error));
    }
    // This request can create the cluster's first share group.
    if let Err(error) = changes::ensure_internal_topic(broker, context, CoordinatorKind::Share, may_read).await? {
        return reject(error, default_message(error));
    }
    let image = broker.image();
    let mut responses = Vec::with_capacity(request.topics.len());
    let mut topics = Vec::with_capacity(request.topics.len());
    let yield_budget = YieldBudget::new(broker.io());
    for topic in request.topics {
        yield_budget.spend(1).await;
        let allowed = authorize(broker, context, Operation::Read, Resource::Topic(&topic.topic_name));
        let known = image.topic(&topic.topic_name).map(drop).ok_or(ErrorCode::UnknownTopicOrPartition);
        match allowed.and(known) {
            Ok(()) => topics.push(topic),
            Err(error) => responses.push(not_altered(&image, &topic, error)),
        }
    }
    if group.is_empty() {
        return reject(ErrorCode::InvalidGroupId, default_message(ErrorCode::InvalidGroupId));
    }
    if !topics.is_empty() {
        let requested = ShareGroupRequest::AlterOffsets { group: group.clone(), topics };
        match node::share_groups::call(&broker.core, &group, requested).await? {
            Ok(ShareGroupReply::AlterOffsets(Ok((altered, initialization)))) => {
                let outcomes = node::share_groups::reset_states(&broker.core, &group, &initialization).await?;
                node::share_groups::finish_initialization(&broker.core, &group, &outcomes).await?;
                node::share_groups::reload(&broker.core, &group, outcomes.keys().copied()).await;
                responses.extend(altered.into_iter().map(|topic| with_outcomes(topic, &outcomes)));
            }
            Ok(ShareGroupReply::AlterOffsets(Err(GroupError(error, reason)))) => return reject(error, &reason),
            Ok(other) => unreachable!("unexpected coordinator reply to AlterOffsets: {other:?}"),
            Err(error) => return reject(error, default_message(error)),
        }
    }
    let id = &request.group_id;
    let altered = responses.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    changes::audit(
        broker,
        context,
        altered.map(|(topic, it)| {
            (fmt::from_fn(move |f| write!(f, "{id}: {}-{}", topic.topic_name, it.partition_index)), it.error_code)
        }),
    );
    context.respond(&AlterShareGroupOffsetsResponse { responses, ..Default::default() })
}

fn not_altered(
    image: &MetadataImage,
    topic: &AlterShareGroupOffsetsRequestTopic<'static>,
    error: ErrorCode,
) -> AlterShareGroupOffsetsResponseTopic<'static> {
    let partition = |partition_index| AlterShareGroupOffsetsResponsePartition {
        partition_index,
        error_code: error.code(),
        error_message: Some(default_message(error).into()),
    };
    let known = image.topic(&topic.topic_name).filter(|_| error != ErrorCode::TopicAuthorizationFailed);
    AlterShareGroupOffsetsResponseTopic {
        topic_name: topic.topic_name.clone(),
        topic_id: known.map_or(Uuid::ZERO, |known| known.id),
        partitions: topic.partitions.iter().map(|requested| partition(requested.partition_index)).collect(),
    }
}

fn with_outcomes(
    mut topic: AlterShareGroupOffsetsResponseTopic<'static>,
    outcomes: &BTreeMap<(Uuid, i32), node::share_groups::Outcome>,
) -> AlterShareGroupOffsetsResponseTopic<'static> {
    for partition in &mut topic.partitions {
        if let Some(Err((error, reason))) = outcomes.get(&(topic.topic_id, partition.partition_index)) {
            partition.error_code = error.code();
            partition.error_message = Some((*reason).into());
        }
    }
    topic
}

/// Handles DeleteShareGroupOffsets: deletes an empty share group's offsets for the given topics.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DeleteShareGroupOffsetsRequest<'_> = context.decode()?;
    let reject = |error: ErrorCode, reason: &str| {
        let error_message = Some(reason.to_owned().into());
        context.respond(&DeleteShareGroupOffsetsResponse {
            error_code: error.code(),
            error_message,
            ..Default::default()
        })
    };
    if !node::share_groups::are_enabled(&broker.core) {
        return reject(ErrorCode::UnsupportedVersion, default_message(ErrorCode::UnsupportedVersion));
    }
    let group = request.group_id.to_string();
    if let Err(error) = authorize(broker, context, Operation::Delete, Resource::Group(&group)) {
        return reject(error, default_message(error));
    }
    let mut responses = Vec::with_capacity(request.topics.len());
    let mut topics = Vec::with_capacity(request.topics.len());
    let yield_budget = YieldBudget::new(broker.io());
    for topic in &request.topics {
        yield_budget.spend(1).await;
        match authorize(broker, context, Operation::Read, Resource::Topic(&topic.topic_name)) {
            Ok(()) => topics.push(topic.topic_name.to_string()),
            Err(error) => responses.push(DeleteShareGroupOffsetsResponseTopic {
                topic_name: topic.topic_name.to_string().into(),
                error_code: error.code(),
                error_message: Some(default_message(error).into()),
                ..Default::default()
            }),
        }
    }
    if topics.is_empty() {
        return context.respond(&DeleteShareGroupOffsetsResponse { responses, ..Default::default() });
    }
    if group.is_empty() {
        return reject(ErrorCode::InvalidGroupId, "The group id is invalid.");
    }
    let requested = ShareGroupRequest::BeginDeleteOffsets { group: group.clone(), topics };
    let (without, deleted) = match node::share_groups::call(&broker.core, &group, requested).await? {
        Ok(ShareGroupReply::BeginDeleteOffsets(Ok(started))) => started,
        Ok(ShareGroupReply::BeginDeleteOffsets(Err(GroupError(error, reason)))) => return reject(error, &reason),
        Ok(other) => unreachable!("unexpected coordinator reply to BeginDeleteOffsets: {other:?}"),
        Err(error) => return reject(error, default_message(error)),
    };
    let outcomes = node::share_groups::delete_states(&broker.core, &group, &deleted).await?;
    let deleted_topics: BTreeSet<Uuid> =
        outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(topic, _)| *topic).collect();
    let flat = deleted.partitions.iter().flat_map(|(topic, all)| all.iter().map(|index| (*topic, *index)));
    node::share_groups::reload(&broker.core, &group, flat).await;
    if !deleted_topics.is_empty() {
        let requested = ShareGroupRequest::FinishDeleteOffsets { group: group.clone(), topics: deleted_topics };
        if let Err(error) = node::share_groups::call(&broker.core, &group, requested).await? {
            return reject(error, default_message(error));
        }
    }
    let image = broker.image();
    responses.extend(outcomes.into_iter().map(|(topic_id, outcome)| {
        let name = image.topics.get(&topic_id).map(|topic| topic.name.clone()).unwrap_or_default();
        DeleteShareGroupOffsetsResponseTopic {
            topic_name: name.into(),
            topic_id,
            error_code: outcome.err().map_or(0, |(error, _)| error.code()),
            error_message: outcome.err().map(|(_, reason)| reason.into()),
        }
    }));
    responses.extend(without);
    let id = &request.group_id;
    changes::audit(
        broker,
        context,
        responses
            .iter()
            .map(|topic| (fmt::from_fn(move |f| write!(f, "{id}: {}", topic.topic_name)), topic.error_code)),
    );
    context.respond(&DeleteShareGroupOffsetsResponse { responses, ..Default::default() })
}
