//! Handlers for committed offsets: OffsetCommit, OffsetFetch and OffsetDelete.
//!
//! Unknown topics and partitions are rejected here; the rest of a request goes to the group coordinator.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use engine::coordinator::Reply;
use engine::coordinator::group::{GroupReply, GroupRequest};
use engine::io::Pace;
use engine::limits::NAMED_OFFSETS_BYTES;
use engine::metadata::image::MetadataImage;
use engine::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use engine::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestTopic, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use engine::protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use engine::protocol::{ErrorCode, IntoStatic};

use super::groups::{ask_for, refused};
use super::{route, turn_to_tell};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::{allows, authorize};
use crate::security::authorizer::{Operation, Resource};
use crate::security::changes;

/// First OffsetFetch version that carries a list of groups.
const FETCH_GROUPS: i16 = 8;
/// First OffsetFetch version with a top-level error code.
const FETCH_ERROR: i16 = 2;

/// Checks that the client may read the topic and that the partition exists.
fn find(broker: &Broker, call: &Call, image: &MetadataImage, topic: &str, partition: i32) -> Result<(), ErrorCode> {
    authorize(broker, call, Operation::Read, Resource::Topic(topic))?;
    let known = image.topic(topic).and_then(|topic| route::partition_state(topic, partition));
    known.map(drop).ok_or(ErrorCode::UnknownTopicOrPartition)
}

/// Handles OffsetCommit: stores a group's offsets through its coordinator.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn commit(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: OffsetCommitRequest<'_> = call.decode()?;
    let image = broker.image();
    let pace = Pace::new(broker.io());
    let mut topics = Vec::new();
    // Check each partition only once, because ACLs can change while waiting for the coordinator.
    let mut found = Vec::new();
    for topic in &request.topics {
        let known = |asked: &OffsetCommitRequestPartition<'_>| {
            found.push(find(broker, call, &image, &topic.name, asked.partition_index));
            found.last().is_some_and(Result::is_ok).then(|| asked.clone().into_static())
        };
        let partitions: Vec<_> = pace.map(&topic.partitions, known).await.into_iter().flatten().collect();
        if !partitions.is_empty() {
            topics.push(OffsetCommitRequestTopic { name: topic.name.to_string().into(), partitions });
        }
    }
    let allowed = authorize(broker, call, Operation::Read, Resource::Group(&request.group_id));
    let reply = if topics.is_empty() && !request.topics.is_empty() {
        Reply::Refused(allowed.err().unwrap_or(ErrorCode::UnknownTopicOrPartition))
    } else {
        let asked = OffsetCommitRequest { topics, ..request.clone() }.into_static();
        let asked = GroupRequest::Commit { request: asked, version: call.version };
        ask_for(broker, call, Operation::Read, &request.group_id, asked).await?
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
        let answered = |asked: &OffsetCommitRequestPartition<'_>| {
            let found = found.next().expect("every requested partition has a lookup result");
            let error_code = match allowed.and(found) {
                Ok(()) => results.next().unwrap_or_else(|| refused(&reply)),
                Err(error) => error.code(),
            };
            OffsetCommitResponsePartition { partition_index: asked.partition_index, error_code }
        };
        let partitions = pace.map(&topic.partitions, answered).await;
        topics.push(OffsetCommitResponseTopic { name: topic.name.clone(), partitions });
    }
    call.answer(&OffsetCommitResponse { topics, ..Default::default() })
}

/// Handles OffsetFetch: returns the committed offsets of one or more groups.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn fetch(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request = call.decode::<OffsetFetchRequest<'_>>()?.into_static();
    if call.version >= FETCH_GROUPS {
        let groups = fetch_groups(broker, call, request.groups, request.require_stable).await?;
        return call.answer(&OffsetFetchResponse { groups, ..Default::default() });
    }
    let topics = request.topics.as_ref().map(|topics| {
        let topic = |topic: &engine::protocol::messages::offset_fetch::OffsetFetchRequestTopic<'static>| {
            OffsetFetchRequestTopics { name: topic.name.clone(), partition_indexes: topic.partition_indexes.clone() }
        };
        topics.iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup { group_id: request.group_id.clone(), topics, ..Default::default() };
    let mut room = NAMED_OFFSETS_BYTES;
    let mut fetched = fetch_group(broker, call, group, request.require_stable, &mut room).await?;
    if call.version < FETCH_ERROR && fetched.error_code != 0 {
        fetched.topics = refused_topics(&request, fetched.error_code).into();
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
    call.answer(&response)
}

/// Fetches the offsets of several groups. Repeated requests for all offsets of the same group share one lookup.
async fn fetch_groups(
    broker: &Broker,
    call: &Call,
    asked: Vec<OffsetFetchRequestGroup<'static>>,
    stable: bool,
) -> Result<Vec<OffsetFetchResponseGroup<'static>>, HangUp> {
    let asks_for_all = asked.iter().any(|group| group.topics.is_none());
    let _turn = if asks_for_all { Some(turn_to_tell(broker).await) } else { None };
    let pace = Pace::new(broker.io());
    let mut room = NAMED_OFFSETS_BYTES;
    let mut known: BTreeMap<_, usize> = BTreeMap::new();
    let mut fetched: Vec<OffsetFetchResponseGroup<'_>> = Vec::with_capacity(asked.len());
    for group in asked {
        pace.spend(1).await;
        let key = (group.group_id.clone(), group.member_id.clone(), group.member_epoch);
        let before = known.get(&key).filter(|_| group.topics.is_none());
        if let Some(before) = before {
            fetched.push(fetched[*before].clone());
            continue;
        }
        if group.topics.is_none() {
            known.insert(key, fetched.len());
        }
        fetched.push(fetch_group(broker, call, group, stable, &mut room).await?);
    }
    Ok(fetched)
}

/// Fetches the offsets of one group. Unauthorized topics get an error if the request names them, and are omitted if it
/// asks for all topics. Results for named topics are deducted from `remaining_bytes`.
async fn fetch_group(
    broker: &Broker,
    call: &Call,
    mut group: OffsetFetchRequestGroup<'static>,
    stable: bool,
    room: &mut usize,
) -> Result<OffsetFetchResponseGroup<'static>, HangUp> {
    let group_id = group.group_id.clone();
    let may_see = |name: &str| allows(broker, call, Operation::Describe, Resource::Topic(name));
    let are_named = group.topics.is_some();
    let mut hidden = Vec::new();
    if let Some(topics) = &mut group.topics {
        let may_name = |name: &str| authorize(broker, call, Operation::Describe, Resource::Topic(name)).is_ok();
        (*topics, hidden) = std::mem::take(topics).into_iter().partition(|topic| may_name(&topic.name));
        let refused: usize = hidden.iter().map(|topic| topic.partition_indexes.len()).sum();
        let Some(left) = room.checked_sub(refused * size_of::<OffsetFetchResponsePartitions<'_>>()) else {
            let error_code = ErrorCode::InvalidRequest.code();
            return Ok(OffsetFetchResponseGroup { group_id, error_code, ..Default::default() });
        };
        *room = left;
    }
    let asked = GroupRequest::Fetch { request: group, stable, room: if are_named { *room } else { usize::MAX } };
    let reply = ask_for(broker, call, Operation::Describe, &group_id, asked).await?;
    Ok(match reply {
        Reply::Group(GroupReply::Fetch(mut fetched, left)) => {
            if are_named {
                *room = left;
            }
            let mut topics = fetched.topics.into_vec();
            topics.retain(|topic| may_see(&topic.name));
            let error = ErrorCode::TopicAuthorizationFailed.code();
            if fetched.error_code == 0 {
                topics.extend(hidden.iter().map(|topic| refused_topic(&topic.name, &topic.partition_indexes, error)));
            }
            fetched.topics = topics.into();
            fetched
        }
        other => OffsetFetchResponseGroup { group_id, error_code: refused(&other), ..Default::default() },
    })
}

/// Applies a group-level error to every requested partition, for versions without a top-level error code.
fn refused_topics(request: &OffsetFetchRequest<'static>, error_code: i16) -> Vec<OffsetFetchResponseTopics<'static>> {
    let topics = request.topics.iter().flatten();
    topics.map(|topic| refused_topic(&topic.name, &topic.partition_indexes, error_code)).collect()
}

fn refused_topic(
    name: &engine::protocol::Str<'static>,
    partitions: &[i32],
    error_code: i16,
) -> OffsetFetchResponseTopics<'static> {
    let partition = |partition_index: &i32| OffsetFetchResponsePartitions {
        partition_index: *partition_index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some("".into()),
        error_code,
    };
    OffsetFetchResponseTopics { name: name.clone(), partitions: partitions.iter().map(partition).collect() }
}

/// Handles OffsetDelete: deletes a group's committed offsets for the given partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: OffsetDeleteRequest<'_> = call.decode()?;
    let image = broker.image();
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|asked| (&topic.name, asked)));
    // Check each partition only once, because ACLs can change while waiting for the coordinator.
    let found = Pace::new(broker.io())
        .map(partitions, |(name, asked)| find(broker, call, &image, name, asked.partition_index))
        .await;
    let mut is_known = found.iter().map(Result::is_ok);
    let known = |topic: &OffsetDeleteRequestTopic<'_>| OffsetDeleteRequestTopic {
        name: topic.name.to_string().into(),
        partitions: topic.partitions.iter().filter(|_| is_known.next() == Some(true)).cloned().collect(),
    };
    let topics = request.topics.iter().map(known).filter(|topic| !topic.partitions.is_empty()).collect();
    let asked = OffsetDeleteRequest { group_id: request.group_id.to_string().into(), topics };
    let asked = GroupRequest::DeleteOffsets(asked);
    let deleted = match ask_for(broker, call, Operation::Delete, &request.group_id, asked).await? {
        Reply::Group(GroupReply::DeleteOffsets(deleted)) => deleted,
        other => return call.answer(&OffsetDeleteResponse { error_code: refused(&other), ..Default::default() }),
    };
    let id = &request.group_id;
    let of_group = deleted.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    changes::note(
        broker,
        call,
        of_group.map(|(topic, it)| {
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
            .map(|asked| {
                let error_code = match found.next().expect("every requested partition has a lookup result") {
                    Ok(()) => results.next().expect("the coordinator returns one result per partition"),
                    Err(error) => error.code(),
                };
                OffsetDeleteResponsePartition { partition_index: asked.partition_index, error_code }
            })
            .collect(),
    });
    call.answer(&OffsetDeleteResponse { topics: topics.collect(), ..Default::default() })
}
