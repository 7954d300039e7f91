//! Handlers for committed offsets: OffsetCommit, OffsetFetch and OffsetDelete.
//!
//! Unknown topics and partitions are rejected here; the rest of a request goes to the group coordinator. For a request
//! that identifies topics by id, the coordinator receives both the id and the name to which the ACLs were applied.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use engine::node::coordinators;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::{CoordinatorKind, Reply, Request};
use engine_metadata::image::MetadataImage;
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use wire::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestTopic, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use wire::protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
    OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use wire::protocol::{ErrorCode, IntoStatic};

use super::groups::{authorize_and_send, rejection_code};
use super::route;
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::handlers::changes;
use crate::limits::SMALL_RESPONSE;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::{bytes_left, charge, ensure, reserved_bytes_left};

/// First OffsetFetch version that carries a list of groups.
const BATCHED_FETCH_VERSION: i16 = 8;
/// First OffsetFetch version with a top-level error code.
const TOP_LEVEL_ERROR_VERSION: i16 = 2;
/// First OffsetCommit and OffsetFetch version that identifies topics by id (KIP-848).
const TOPIC_ID_VERSION: i16 = 10;
/// The factor by which the memory for a group's offsets grows when it has turned out to be too small.
const RESERVATION_GROWTH_FACTOR: usize = 4;

/// Checks that the client may read the topic and that the partition exists.
fn check_partition(
    broker: &Broker,
    context: &RequestContext,
    image: &MetadataImage,
    topic: &str,
    partition: i32,
) -> Result<(), ErrorCode> {
    authorize(broker, context, Operation::Read, Resource::Topic(topic))?;
    let known = image.topic(topic).and_then(|topic| route::partition_state(topic, partition));
    known.map(drop).ok_or(ErrorCode::UnknownTopicOrPartition)
}

/// Handles OffsetCommit: stores a group's offsets through its coordinator.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn commit(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: OffsetCommitRequest<'_> = context.decode()?;
    let image = broker.image();
    let yield_budget = YieldBudget::new(broker.io());
    let mut topics = Vec::new();
    // Check each partition only once, because ACLs can change while waiting for the coordinator.
    let mut found = Vec::new();
    for topic in &request.topics {
        let name = route::topic_name(&image, context.version >= TOPIC_ID_VERSION, &topic.name, topic.topic_id);
        let known = |requested: &OffsetCommitRequestPartition<'_>| {
            found.push(name.and_then(|name| check_partition(broker, context, &image, name, requested.partition_index)));
            found.last().is_some_and(Result::is_ok).then(|| requested.clone().into_static())
        };
        let partitions: Vec<_> = yield_budget.map(&topic.partitions, known).await.into_iter().flatten().collect();
        if let Ok(name) = name
            && !partitions.is_empty()
        {
            topics.push(OffsetCommitRequestTopic {
                name: name.to_owned().into(),
                topic_id: topic.topic_id,
                partitions,
            });
        }
    }
    let allowed = authorize(broker, context, Operation::Read, Resource::Group(&request.group_id));
    let reply = if topics.is_empty() && !request.topics.is_empty() {
        Reply::Rejected(allowed.err().unwrap_or(ErrorCode::UnknownTopicOrPartition))
    } else {
        match allowed.and_then(|()| coordinators::partition(&broker.core, CoordinatorKind::Group, &request.group_id)) {
            Ok(id) => {
                let requested = OffsetCommitRequest { topics, ..request.clone() }.into_static();
                let requested = GroupRequest::Commit { request: requested, version: context.version };
                let pending = coordinators::send_to_partition(&broker.core, id, Request::Group(requested));
                // The coordinator keeps the order of arrival, so the connection's next commit may start.
                context.turn.take();
                pending.wait().await?
            }
            Err(error) => error.into(),
        }
    };
    let mut results = match &reply {
        Reply::Group(GroupReply::Commit(response)) => {
            response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).collect()
        }
        _ => Vec::new(),
    }
    .into_iter();
    let mut found = found.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let partition_response = |requested: &OffsetCommitRequestPartition<'_>| {
            let found = found.next().expect("every requested partition has a lookup result");
            let error_code = match allowed.and(found) {
                Ok(()) => results.next().unwrap_or_else(|| rejection_code(&reply)),
                Err(error) => error.code(),
            };
            OffsetCommitResponsePartition { partition_index: requested.partition_index, error_code }
        };
        let partitions = yield_budget.map(&topic.partitions, partition_response).await;
        topics.push(OffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions });
    }
    context.respond(&OffsetCommitResponse { topics, ..Default::default() })
}

/// Handles OffsetFetch: returns the committed offsets of one or more groups.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn fetch(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request = context.decode::<OffsetFetchRequest<'_>>()?.into_static();
    if context.version >= BATCHED_FETCH_VERSION {
        let groups = fetch_groups(broker, context, request.groups, request.require_stable).await?;
        return context.respond(&OffsetFetchResponse { groups, ..Default::default() });
    }
    let convert = |topic: OffsetFetchRequestTopic<'static>| OffsetFetchRequestTopics {
        name: topic.name,
        partition_indexes: topic.partition_indexes,
        ..Default::default()
    };
    let topics: Option<Vec<_>> = request.topics.map(|topics| topics.into_iter().map(convert).collect());
    let group = OffsetFetchRequestGroup { group_id: request.group_id, topics: topics.clone(), ..Default::default() };
    let mut fetched = fetch_group(broker, context, group, request.require_stable).await?;
    if context.version < TOP_LEVEL_ERROR_VERSION && fetched.error_code != 0 {
        let error_code = fetched.error_code;
        fetched.topics = topics.into_iter().flatten().map(|topic| failed_topic(topic, error_code)).collect();
    }
    let topics = fetched.topics.into_vec().into_iter().map(|topic| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic
            .partitions
            .into_iter()
            .map(|partition| OffsetFetchResponsePartition {
                partition_index: partition.partition_index,
                committed_offset: partition.committed_offset,
                committed_leader_epoch: partition.committed_leader_epoch,
                metadata: partition.metadata,
                error_code: partition.error_code,
            })
            .collect(),
    });
    let response =
        OffsetFetchResponse { topics: topics.collect(), error_code: fetched.error_code, ..Default::default() };
    context.respond(&response)
}

/// Fetches the offsets of several groups. Repeated requests for all offsets of the same group share one lookup.
async fn fetch_groups(
    broker: &Broker,
    context: &RequestContext,
    requested: Vec<OffsetFetchRequestGroup<'static>>,
    stable: bool,
) -> Result<Vec<OffsetFetchResponseGroup<'static>>, ConnectionError> {
    let yield_budget = YieldBudget::new(broker.io());
    let mut known: BTreeMap<_, usize> = BTreeMap::new();
    let mut fetched: Vec<OffsetFetchResponseGroup<'_>> = Vec::with_capacity(requested.len());
    for group in requested {
        yield_budget.spend(1).await;
        let key = (group.group_id.clone(), group.member_id.clone(), group.member_epoch);
        let before = known.get(&key).filter(|_| group.topics.is_none());
        if let Some(before) = before {
            fetched.push(fetched[*before].clone());
            continue;
        }
        if group.topics.is_none() {
            known.insert(key, fetched.len());
        }
        fetched.push(fetch_group(broker, context, group, stable).await?);
    }
    Ok(fetched)
}

/// Fetches the committed offsets of one group. Unauthorized topics and unknown topic ids get an error if the request
/// lists them, and are omitted if it asks for all topics.
///
/// A group whose offsets exceed the working memory gets INVALID_REQUEST.
async fn fetch_group(
    broker: &Broker,
    context: &RequestContext,
    mut group: OffsetFetchRequestGroup<'static>,
    stable: bool,
) -> Result<OffsetFetchResponseGroup<'static>, ConnectionError> {
    let group_id = group.group_id.clone();
    let may_see = |name: &str| allows(broker, context, Operation::Describe, Resource::Topic(name));
    let by_id = context.version >= TOPIC_ID_VERSION;
    let mut rejected = Vec::new();
    if let Some(topics) = &mut group.topics {
        let (image, yield_budget) = (broker.image(), YieldBudget::new(broker.io()));
        for mut topic in std::mem::take(topics) {
            yield_budget.spend(1).await;
            let name = route::topic_name(&image, by_id, &topic.name, topic.topic_id)
                .and_then(|name| authorize(broker, context, Operation::Describe, Resource::Topic(name)).map(|()| name));
            let bytes = match name {
                // A name can be much longer than the id in the request.
                Ok(name) => usize::from(by_id) * name.len(),
                Err(_) => topic.partition_indexes.len() * size_of::<OffsetFetchResponsePartitions<'_>>(),
            };
            if bytes > bytes_left(broker, context) {
                let error_code = ErrorCode::InvalidRequest.code();
                return Ok(OffsetFetchResponseGroup { group_id, error_code, ..Default::default() });
            }
            charge(broker, context, bytes)?;
            match name.map(str::to_owned) {
                Ok(name) => {
                    topic.name = name.into();
                    topics.push(topic);
                }
                Err(error) => rejected.push((topic, error)),
            }
        }
    }
    // The size of the result is unknown. If it exceeds the memory that is reserved, reserve more and ask again.
    ensure(broker, context, SMALL_RESPONSE.min(bytes_left(broker, context)))?;
    let (reply, max_bytes) = loop {
        let max_bytes = reserved_bytes_left(context).min(bytes_left(broker, context));
        let requested = GroupRequest::Fetch { request: group.clone(), stable, max_bytes };
        let reply = authorize_and_send(broker, context, Operation::Describe, &group_id, requested).await?;
        if reply != Reply::Rejected(ErrorCode::InvalidRequest) {
            break (reply, max_bytes);
        }
        if max_bytes == bytes_left(broker, context) {
            // Otherwise each further group could make its coordinator build that much in vain.
            charge(broker, context, max_bytes)?;
            break (reply, max_bytes);
        }
        ensure(broker, context, (RESERVATION_GROWTH_FACTOR * max_bytes).min(bytes_left(broker, context)))?;
    };
    Ok(match reply {
        Reply::Group(GroupReply::Fetch(mut fetched, left)) => {
            charge(broker, context, max_bytes - left)?;
            let mut topics = fetched.topics.into_vec();
            topics.retain(|topic| may_see(&topic.name) && !(by_id && topic.topic_id.is_zero()));
            if fetched.error_code == 0 {
                topics.extend(rejected.into_iter().map(|(topic, error)| failed_topic(topic, error.code())));
            }
            fetched.topics = topics.into();
            fetched
        }
        other => OffsetFetchResponseGroup { group_id, error_code: rejection_code(&other), ..Default::default() },
    })
}

/// Returns the response entry that gives `error_code` for every requested partition of `topic`.
fn failed_topic(topic: OffsetFetchRequestTopics<'static>, error_code: i16) -> OffsetFetchResponseTopics<'static> {
    let partition = |partition_index: &i32| OffsetFetchResponsePartitions {
        partition_index: *partition_index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some("".into()),
        error_code,
    };
    let partitions = topic.partition_indexes.iter().map(partition).collect();
    OffsetFetchResponseTopics { name: topic.name, topic_id: topic.topic_id, partitions }
}

/// Handles OffsetDelete: deletes a group's committed offsets for the given partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: OffsetDeleteRequest<'_> = context.decode()?;
    let image = broker.image();
    let partitions =
        request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|requested| (&topic.name, requested)));
    // Check each partition only once, because ACLs can change while waiting for the coordinator.
    let found = YieldBudget::new(broker.io())
        .map(partitions, |(name, requested)| check_partition(broker, context, &image, name, requested.partition_index))
        .await;
    let mut is_known = found.iter().map(Result::is_ok);
    let known = |topic: &OffsetDeleteRequestTopic<'_>| OffsetDeleteRequestTopic {
        name: topic.name.to_string().into(),
        partitions: topic.partitions.iter().filter(|_| is_known.next() == Some(true)).cloned().collect(),
    };
    let topics = request.topics.iter().map(known).filter(|topic| !topic.partitions.is_empty()).collect();
    let requested = OffsetDeleteRequest { group_id: request.group_id.to_string().into(), topics };
    let requested = GroupRequest::DeleteOffsets(requested);
    let deleted = match authorize_and_send(broker, context, Operation::Delete, &request.group_id, requested).await? {
        Reply::Group(GroupReply::DeleteOffsets(deleted)) => deleted,
        other => {
            return context.respond(&OffsetDeleteResponse { error_code: rejection_code(&other), ..Default::default() });
        }
    };
    let id = &request.group_id;
    let deleted_partitions = deleted.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    changes::audit(
        broker,
        context,
        deleted_partitions.map(|(topic, it)| {
            (fmt::from_fn(move |f| write!(f, "{id}: {}-{}", topic.name, it.partition_index)), it.error_code)
        }),
    );
    let mut results = deleted.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
    let mut found = found.iter();
    let topics = request.topics.iter().map(|topic| OffsetDeleteResponseTopic {
        name: topic.name.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|requested| {
                let error_code = match found.next().expect("every requested partition has a lookup result") {
                    Ok(()) => results.next().expect("the coordinator returns one result per partition"),
                    Err(error) => error.code(),
                };
                OffsetDeleteResponsePartition { partition_index: requested.partition_index, error_code }
            })
            .collect(),
    });
    context.respond(&OffsetDeleteResponse { topics: topics.collect(), ..Default::default() })
}
