//! Handlers for the share coordinator APIs (KIP-932): InitializeShareGroupState, ReadShareGroupState,
//! WriteShareGroupState, DeleteShareGroupState and ReadShareGroupStateSummary.
//!
//! Kafka uses these APIs between brokers. Corelog's partition leaders reach the share coordinators internally, so only
//! tools call them. They require the ClusterAction permission.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine::node;
use engine_coordinator::share_state::{
    ShareAction, SharePartitionKey, ShareReply, ShareStateError, completed_from_field,
};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::{
    delete_share_group_state as delete_api, initialize_share_group_state as initialize_api,
    read_share_group_state as read_api, read_share_group_state_summary as summary_api,
    write_share_group_state as write_api,
};
use wire::protocol::{ErrorCode, Str, Uuid};

use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};

/// The partitions in a request to the share coordinator, grouped by topic id. Each is a partition index with the
/// request's data `T` for that partition.
type RequestedPartitions<T> = Vec<(Uuid, Vec<(i32, T)>)>;
/// The share coordinator's reply or error for each partition of a request, grouped by topic id.
type PartitionReplies = Vec<(Uuid, Vec<(i32, Result<ShareReply, (ErrorCode, String)>)>)>;

/// Authorizes the client, then sends `action` to the share coordinator of each requested partition. Of several
/// elements for one partition, all but the last get INVALID_REQUEST, because each can read or write a whole state.
async fn authorize_and_send<T>(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    requested: &RequestedPartitions<T>,
    action: impl Fn(&T) -> ShareAction,
) -> Result<PartitionReplies, ConnectionError> {
    // Kafka returns an empty response if the group id or a partition list is empty.
    if group.is_empty() || requested.iter().any(|(_, partitions)| partitions.is_empty()) {
        return Ok(Vec::new());
    }
    let flat: Vec<(Uuid, i32, &T)> = requested
        .iter()
        .flat_map(|(topic, partitions)| partitions.iter().map(|(partition, content)| (*topic, *partition, content)))
        .collect();
    let allowed = authorize(broker, context, Operation::ClusterAction, Resource::Cluster);
    let responses = match allowed {
        Err(error) => flat.iter().map(|_| Err(error)).collect(),
        Ok(()) => {
            let group: Arc<str> = group.into();
            let key = |(topic_id, partition, _): &(Uuid, i32, &T)| SharePartitionKey {
                group: group.clone(),
                topic_id: *topic_id,
                partition: *partition,
            };
            let mut last = BTreeMap::new();
            let note = |(at, (topic, partition, _)): (usize, &(Uuid, i32, &T))| last.insert((*topic, *partition), at);
            YieldBudget::new(broker.io()).map(flat.iter().enumerate(), note).await;
            let positions = Vec::from_iter(last.into_values());
            let keys = Vec::from_iter(positions.iter().map(|position| key(&flat[*position])));
            let action = |index: usize| action(flat[positions[index]].2);
            let replies = node::share_groups::call_share_coordinators(&broker.core, &keys, action, false).await?;
            let mut responses = vec![Err(ErrorCode::InvalidRequest); flat.len()];
            positions.iter().zip(replies).for_each(|(position, reply)| responses[*position] = reply);
            responses
        }
    };
    let reason = |error: ErrorCode| match error {
        ErrorCode::ClusterAuthorizationFailed => denial_message(error).to_owned(),
        ErrorCode::InvalidRequest => "The request repeats this partition.".to_owned(),
        ErrorCode::InvalidGroupId => "The group id is too long.".to_owned(),
        _ => "The share coordinator is not available.".to_owned(),
    };
    let mut responses = responses.into_iter().map(|reply| reply.map_err(|error| (error, reason(error))));
    let topic_replies = |(topic, partitions): &(Uuid, Vec<(i32, T)>)| {
        let replies = partitions.iter().map(|(partition, _)| *partition).zip(responses.by_ref()).collect();
        (*topic, replies)
    };
    Ok(requested.iter().map(topic_replies).collect())
}

/// Converts a share coordinator's reply to the error code and error message fields of a response.
fn reply_error(reply: Result<ShareReply, (ErrorCode, String)>) -> (i16, Option<Str<'static>>) {
    match reply {
        Ok(ShareReply::Done(Ok(()))) => (0, None),
        Ok(ShareReply::Done(Err(ShareStateError(error, reason)))) => (error.code(), Some(reason.into())),
        Ok(other) => unreachable!("the share coordinator's reply does not match the request type: {other:?}"),
        Err((error, reason)) => (error.code(), Some(reason.into())),
    }
}

/// Handles InitializeShareGroupState: sets the state epoch and start offset of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn initialize(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    use initialize_api::{InitializeShareGroupStateResponse, InitializeStateResult, PartitionResult};
    let request: initialize_api::InitializeShareGroupStateRequest<'_> = context.decode()?;
    let requested: RequestedPartitions<(i32, i64)> = request
        .topics
        .iter()
        .map(|topic| {
            let partitions = topic.partitions.iter();
            (
                topic.topic_id,
                partitions
                    .map(|requested| (requested.partition, (requested.state_epoch, requested.start_offset)))
                    .collect(),
            )
        })
        .collect();
    let action = |(state_epoch, start_offset): &_| ShareAction::Initialize {
        state_epoch: *state_epoch,
        start_offset: *start_offset,
    };
    let replies = authorize_and_send(broker, context, &request.group_id, &requested, action).await?;
    let result = |(partition, reply)| {
        let (error_code, error_message) = reply_error(reply);
        PartitionResult { partition, error_code, error_message }
    };
    let results = replies.into_iter().map(|(topic_id, partitions)| InitializeStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    context.respond(&InitializeShareGroupStateResponse { results: results.collect() })
}

/// Handles ReadShareGroupState: returns the full state of share partitions, as their leader needs it.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn read(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    use read_api::{PartitionResult, ReadShareGroupStateResponse, ReadStateResult};
    let request: read_api::ReadShareGroupStateRequest<'_> = context.decode()?;
    let requested: RequestedPartitions<i32> = request
        .topics
        .iter()
        .map(|topic| {
            let partitions = topic.partitions.iter();
            (topic.topic_id, partitions.map(|requested| (requested.partition, requested.leader_epoch)).collect())
        })
        .collect();
    let action = |leader_epoch: &i32| ShareAction::Read { leader_epoch: *leader_epoch };
    let replies = authorize_and_send(broker, context, &request.group_id, &requested, action).await?;
    let result = |(partition, reply)| match reply {
        Ok(ShareReply::Read(Ok(read))) => PartitionResult {
            partition,
            state_epoch: read.state_epoch,
            start_offset: read.start_offset,
            state_batches: read.batches,
            ..Default::default()
        },
        Ok(ShareReply::Read(Err(api_error))) => {
            let (error_code, error_message) = reply_error(Ok(ShareReply::Done(Err(api_error))));
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
        other => {
            let (error_code, error_message) = reply_error(other);
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
    };
    let results = replies.into_iter().map(|(topic_id, partitions)| ReadStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    context.respond(&ReadShareGroupStateResponse { results: results.collect() })
}

/// Handles WriteShareGroupState: updates the start offset and state batches of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn write(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    use write_api::{PartitionResult, WriteShareGroupStateResponse, WriteStateResult};
    let request: write_api::WriteShareGroupStateRequest<'_> = context.decode()?;
    let requested: RequestedPartitions<&write_api::PartitionData> = request
        .topics
        .iter()
        .map(|topic| {
            (topic.topic_id, topic.partitions.iter().map(|requested| (requested.partition, requested)).collect())
        })
        .collect();
    let action = |requested: &&write_api::PartitionData| ShareAction::Write {
        state_epoch: requested.state_epoch,
        leader_epoch: requested.leader_epoch,
        start_offset: requested.start_offset,
        batches: requested.state_batches.clone(),
        completed: completed_from_field(requested.delivery_complete_count),
    };
    let replies = authorize_and_send(broker, context, &request.group_id, &requested, action).await?;
    let result = |(partition, reply)| {
        let (error_code, error_message) = reply_error(reply);
        PartitionResult { partition, error_code, error_message }
    };
    let results = replies.into_iter().map(|(topic_id, partitions)| WriteStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    context.respond(&WriteShareGroupStateResponse { results: results.collect() })
}

/// Handles DeleteShareGroupState: deletes the state of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    use delete_api::{DeleteShareGroupStateResponse, DeleteStateResult, PartitionResult};
    let request: delete_api::DeleteShareGroupStateRequest<'_> = context.decode()?;
    let requested: RequestedPartitions<()> = request
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions.iter().map(|requested| (requested.partition, ())).collect()))
        .collect();
    let replies = authorize_and_send(broker, context, &request.group_id, &requested, |()| ShareAction::Delete {
        newest_epoch: i32::MAX,
    })
    .await?;
    let result = |(partition, reply)| {
        let (error_code, error_message) = reply_error(reply);
        PartitionResult { partition, error_code, error_message }
    };
    let results = replies.into_iter().map(|(topic_id, partitions)| DeleteStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    context.respond(&DeleteShareGroupStateResponse { results: results.collect() })
}

/// Handles ReadShareGroupStateSummary: returns the epochs and progress of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn summarize(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    use summary_api::{PartitionResult, ReadShareGroupStateSummaryResponse, ReadStateSummaryResult};
    let request: summary_api::ReadShareGroupStateSummaryRequest<'_> = context.decode()?;
    let requested: RequestedPartitions<()> = request
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions.iter().map(|requested| (requested.partition, ())).collect()))
        .collect();
    let replies =
        authorize_and_send(broker, context, &request.group_id, &requested, |()| ShareAction::Summarize).await?;
    let result = |(partition, reply)| match reply {
        Ok(ShareReply::Summary(Ok(summary))) => PartitionResult {
            partition,
            state_epoch: summary.state_epoch,
            leader_epoch: summary.leader_epoch,
            start_offset: summary.start_offset,
            delivery_complete_count: summary.completed.unwrap_or(-1),
            ..Default::default()
        },
        Ok(ShareReply::Summary(Err(api_error))) => {
            let (error_code, error_message) = reply_error(Ok(ShareReply::Done(Err(api_error))));
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
        other => {
            let (error_code, error_message) = reply_error(other);
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
    };
    let results = replies.into_iter().map(|(topic_id, partitions)| ReadStateSummaryResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    context.respond(&ReadShareGroupStateSummaryResponse { results: results.collect() })
}
