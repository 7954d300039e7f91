//! Handlers for the share coordinator APIs (KIP-932): InitializeShareGroupState, ReadShareGroupState,
//! WriteShareGroupState, DeleteShareGroupState and ReadShareGroupStateSummary.
//!
//! Kafka uses these APIs between brokers. Corelog's partition leaders reach the share coordinators internally, so only
//! tools call them. They require the ClusterAction permission.

use std::rc::Rc;
use std::sync::Arc;

use engine::coordinator::share_state::{ShareAction, SharePartitionKey, ShareRefusal, ShareReply};
use engine::node;
use engine::protocol::messages::{
    delete_share_group_state as delete_api, initialize_share_group_state as initialize_api,
    read_share_group_state as read_api, read_share_group_state_summary as summary_api,
    write_share_group_state as write_api,
};
use engine::protocol::{ErrorCode, Str, Uuid};

use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource, sentence};

/// The topics of a request, each with its partitions and their arguments.
type Asked<T> = Vec<(Uuid, Vec<(i32, T)>)>;
/// The topics of a request, each with its partitions and their coordinator replies.
type Answered = Vec<(Uuid, Vec<(i32, Result<ShareReply, (ErrorCode, String)>)>)>;

/// Authorizes the client, then sends `action` to the share coordinator of each requested partition.
async fn ask_for<T>(
    broker: &Broker,
    call: &Call,
    group: &str,
    asked: &Asked<T>,
    action: impl Fn(&T) -> ShareAction,
) -> Result<Answered, HangUp> {
    // Kafka returns an empty response if the group id or a partition list is empty.
    if group.is_empty() || asked.iter().any(|(_, partitions)| partitions.is_empty()) {
        return Ok(Vec::new());
    }
    let flat: Vec<(Uuid, i32, &T)> = asked
        .iter()
        .flat_map(|(topic, partitions)| partitions.iter().map(|(partition, content)| (*topic, *partition, content)))
        .collect();
    let allowed = authorize(broker, call, Operation::ClusterAction, Resource::Cluster);
    let answers = match allowed {
        Err(error) => flat.iter().map(|_| Err(error)).collect(),
        Ok(()) => {
            let group: Arc<str> = group.into();
            let key = |(topic_id, partition, _): &(Uuid, i32, &T)| SharePartitionKey {
                group: group.clone(),
                topic_id: *topic_id,
                partition: *partition,
            };
            let keys: Vec<SharePartitionKey> = flat.iter().map(key).collect();
            node::share_groups::ask_states(&broker.core, &keys, |place| action(flat[place].2), false).await?
        }
    };
    let why = |error: ErrorCode| match error {
        ErrorCode::ClusterAuthorizationFailed => sentence(error).to_owned(),
        _ => "The share coordinator is not available.".to_owned(),
    };
    let mut answers = answers.into_iter().map(|answer| answer.map_err(|error| (error, why(error))));
    let of_topic = |(topic, partitions): &(Uuid, Vec<(i32, T)>)| {
        let answered = partitions.iter().map(|(partition, _)| *partition).zip(answers.by_ref()).collect();
        (*topic, answered)
    };
    Ok(asked.iter().map(of_topic).collect())
}

/// Converts a coordinator reply to an error code and message.
fn told(answer: Result<ShareReply, (ErrorCode, String)>) -> (i16, Option<Str<'static>>) {
    match answer {
        Ok(ShareReply::Done(Ok(()))) => (0, None),
        Ok(ShareReply::Done(Err(ShareRefusal(error, why)))) => (error.code(), Some(why.into())),
        Ok(other) => unreachable!("the share coordinator's reply does not match the request type: {other:?}"),
        Err((error, why)) => (error.code(), Some(why.into())),
    }
}

/// Handles InitializeShareGroupState: sets the state epoch and start offset of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn initialize(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    use initialize_api::{InitializeShareGroupStateResponse, InitializeStateResult, PartitionResult};
    let request: initialize_api::InitializeShareGroupStateRequest<'_> = call.decode()?;
    let asked: Asked<(i32, i64)> = request
        .topics
        .iter()
        .map(|topic| {
            let partitions = topic.partitions.iter();
            (
                topic.topic_id,
                partitions.map(|asked| (asked.partition, (asked.state_epoch, asked.start_offset))).collect(),
            )
        })
        .collect();
    let action = |(state_epoch, start_offset): &_| ShareAction::Initialize {
        state_epoch: *state_epoch,
        start_offset: *start_offset,
    };
    let answered = ask_for(broker, call, &request.group_id, &asked, action).await?;
    let result = |(partition, answer)| {
        let (error_code, error_message) = told(answer);
        PartitionResult { partition, error_code, error_message }
    };
    let results = answered.into_iter().map(|(topic_id, partitions)| InitializeStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    call.answer(&InitializeShareGroupStateResponse { results: results.collect() })
}

/// Handles ReadShareGroupState: returns the full state of share partitions, as their leader needs it.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn read(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    use read_api::{PartitionResult, ReadShareGroupStateResponse, ReadStateResult};
    let request: read_api::ReadShareGroupStateRequest<'_> = call.decode()?;
    let asked: Asked<i32> = request
        .topics
        .iter()
        .map(|topic| {
            let partitions = topic.partitions.iter();
            (topic.topic_id, partitions.map(|asked| (asked.partition, asked.leader_epoch)).collect())
        })
        .collect();
    let action = |leader_epoch: &i32| ShareAction::Read { leader_epoch: *leader_epoch };
    let answered = ask_for(broker, call, &request.group_id, &asked, action).await?;
    let result = |(partition, answer)| match answer {
        Ok(ShareReply::Read(Ok(read))) => PartitionResult {
            partition,
            state_epoch: read.state_epoch,
            start_offset: read.start_offset,
            state_batches: read.batches,
            ..Default::default()
        },
        Ok(ShareReply::Read(Err(refusal))) => {
            let (error_code, error_message) = told(Ok(ShareReply::Done(Err(refusal))));
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
        other => {
            let (error_code, error_message) = told(other);
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
    };
    let results = answered.into_iter().map(|(topic_id, partitions)| ReadStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    call.answer(&ReadShareGroupStateResponse { results: results.collect() })
}

/// Handles WriteShareGroupState: updates the start offset and state batches of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn write(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    use write_api::{PartitionResult, WriteShareGroupStateResponse, WriteStateResult};
    let request: write_api::WriteShareGroupStateRequest<'_> = call.decode()?;
    let asked: Asked<&write_api::PartitionData> = request
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions.iter().map(|asked| (asked.partition, asked)).collect()))
        .collect();
    let action = |asked: &&write_api::PartitionData| ShareAction::Write {
        state_epoch: asked.state_epoch,
        leader_epoch: asked.leader_epoch,
        start_offset: asked.start_offset,
        batches: asked.state_batches.clone(),
    };
    let answered = ask_for(broker, call, &request.group_id, &asked, action).await?;
    let result = |(partition, answer)| {
        let (error_code, error_message) = told(answer);
        PartitionResult { partition, error_code, error_message }
    };
    let results = answered.into_iter().map(|(topic_id, partitions)| WriteStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    call.answer(&WriteShareGroupStateResponse { results: results.collect() })
}

/// Handles DeleteShareGroupState: deletes the state of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    use delete_api::{DeleteShareGroupStateResponse, DeleteStateResult, PartitionResult};
    let request: delete_api::DeleteShareGroupStateRequest<'_> = call.decode()?;
    let asked: Asked<()> = request
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions.iter().map(|asked| (asked.partition, ())).collect()))
        .collect();
    let answered =
        ask_for(broker, call, &request.group_id, &asked, |()| ShareAction::Delete { newest_epoch: i32::MAX }).await?;
    let result = |(partition, answer)| {
        let (error_code, error_message) = told(answer);
        PartitionResult { partition, error_code, error_message }
    };
    let results = answered.into_iter().map(|(topic_id, partitions)| DeleteStateResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    call.answer(&DeleteShareGroupStateResponse { results: results.collect() })
}

/// Handles ReadShareGroupStateSummary: returns the start offset and epochs of share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn summarize(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    use summary_api::{PartitionResult, ReadShareGroupStateSummaryResponse, ReadStateSummaryResult};
    let request: summary_api::ReadShareGroupStateSummaryRequest<'_> = call.decode()?;
    let asked: Asked<()> = request
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions.iter().map(|asked| (asked.partition, ())).collect()))
        .collect();
    let answered = ask_for(broker, call, &request.group_id, &asked, |()| ShareAction::Summarize).await?;
    let result = |(partition, answer)| match answer {
        Ok(ShareReply::Summary(Ok(summary))) => PartitionResult {
            partition,
            state_epoch: summary.state_epoch,
            leader_epoch: summary.leader_epoch,
            start_offset: summary.start_offset,
            ..Default::default()
        },
        Ok(ShareReply::Summary(Err(refusal))) => {
            let (error_code, error_message) = told(Ok(ShareReply::Done(Err(refusal))));
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
        other => {
            let (error_code, error_message) = told(other);
            PartitionResult { partition, error_code, error_message, ..Default::default() }
        }
    };
    let results = answered.into_iter().map(|(topic_id, partitions)| ReadStateSummaryResult {
        topic_id,
        partitions: partitions.into_iter().map(result).collect(),
    });
    call.answer(&ReadShareGroupStateSummaryResponse { results: results.collect() })
}
