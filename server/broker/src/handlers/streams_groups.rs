//! Handlers for streams groups (KIP-1071): StreamsGroupHeartbeat and StreamsGroupDescribe.
//!
//! The coordinator says which internal topics are missing. The heartbeat's handler creates them with the ACLs and the
//! quota of its client, and reports a failure in the response's status.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_control::controller::topics::check_name;
use engine_control::controller::{ControllerReply, ControllerRequest, NewTopic};
use engine_coordinator::Reply;
use engine_coordinator::group::streams::{InternalTopic, Status, StreamsHeartbeatReply};
use engine_coordinator::group::{GroupError, GroupReply, GroupRequest};
use engine_metadata::{features, is_internal};
use wire::protocol::ErrorCode;
use wire::protocol::IntoStatic;
use wire::protocol::messages::streams_group_describe::{
    DescribedGroup, StreamsGroupDescribeRequest, StreamsGroupDescribeResponse,
};
use wire::protocol::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, Topology};

use super::groups::{GroupDescription, authorize_and_send, client, describe_each_group, rejection_code};
use super::topics::{MutationQuota, creation_bytes};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, authorize_subscription, authorized_operations};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// The number of topics that an error message names.
const MAX_NAMED_TOPICS: usize = 3;
/// The length to which an error message cuts a name or a reason, in bytes.
const MAX_QUOTED_BYTES: usize = 300;

/// Returns true if both the broker config and the `streams.version` feature enable streams groups.
fn are_enabled(broker: &Broker) -> bool {
    broker.limits.streams_groups && features::level(&broker.image(), features::STREAMS_VERSION) > 0
}

/// Lists the names of all topics of a generated type named `Subtopology`.
macro_rules! topics_of {
    ($subtopology:expr) => {{
        let internal = $subtopology.repartition_source_topics.iter().chain(&$subtopology.state_changelog_topics);
        let named = $subtopology.source_topics.iter().chain(&$subtopology.repartition_sink_topics);
        named.chain(internal.map(|topic| &topic.name)).map(|name| &**name)
    }};
}

/// Joins the first few of `items`, or returns `None` if there are none.
fn some_of(items: impl Iterator<Item = impl AsRef<str>>, separator: &str) -> Option<String> {
    let cut = |text: &str| text[..text.floor_char_boundary(MAX_QUOTED_BYTES)].to_owned();
    let first = Vec::from_iter(items.take(MAX_NAMED_TOPICS).map(|item| cut(item.as_ref())));
    (!first.is_empty()).then(|| first.join(separator))
}

/// Checks that a topology names only valid topics that the client may describe.
async fn check_topics(broker: &Broker, context: &RequestContext, topology: &Topology<'_>) -> Result<(), GroupError> {
    let names = BTreeSet::from_iter(topology.subtopologies.iter().flat_map(|it| topics_of!(it)));
    let invalid = |reason| Err(GroupError(ErrorCode::StreamsInvalidTopology, reason));
    if let Some(names) = some_of(names.iter().filter(|name| is_internal(name)), ",") {
        return invalid(format!("Use of Kafka internal topics {names} in a Kafka Streams topology is prohibited."));
    }
    if let Some(names) = some_of(names.iter().filter(|name| check_name(name).is_err()), ",") {
        return invalid(format!("Topic names {names} are not valid topic names."));
    }
    authorize_subscription(broker, context, names).await.map_err(|error| GroupError(error, String::new()))
}

/// Handles StreamsGroupHeartbeat, with which a member joins, stays in or leaves a group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request = Box::new(context.decode::<StreamsGroupHeartbeatRequest<'_>>()?.into_static());
    let reject = |error: GroupError| context.respond(&StreamsHeartbeatReply::from(error).response);
    if !are_enabled(broker) {
        return reject(GroupError(ErrorCode::UnsupportedVersion, String::new()));
    }
    let group = request.group_id.to_string();
    if let Some(topology) = &request.topology
        && allows(broker, context, Operation::Read, Resource::Group(&group))
        && let Err(error) = check_topics(broker, context, topology).await
    {
        return reject(error);
    }
    let request = GroupRequest::StreamsHeartbeat { request, version: context.version, client: client(context) };
    let mut reply = match authorize_and_send(broker, context, Operation::Read, &group, request).await? {
        Reply::Group(GroupReply::StreamsHeartbeat(reply)) => reply,
        other => {
            let error = ErrorCode::from_code(rejection_code(&other)).unwrap_or(ErrorCode::UnknownServerError);
            return reject(GroupError(error, String::new()));
        }
    };
    if !reply.missing_topics.is_empty() {
        let failures = create_topics(broker, context, std::mem::take(&mut reply.missing_topics)).await?;
        let mut statuses = reply.response.status.iter_mut().flatten();
        if let Some(status) = statuses.find(|it| it.status_code == Status::MissingInternalTopics as i8) {
            status.status_detail.to_mut().push_str(&failures);
        }
    }
    context.respond(&reply.response)
}

/// Creates as many of the `missing` topics as fit into one request. Returns the failures as clauses for the status.
async fn create_topics(
    broker: &Broker,
    context: &RequestContext,
    missing: Vec<InternalTopic>,
) -> Result<String, ConnectionError> {
    changes::sync_acls(broker, context).await;
    let may_create_all = allows(broker, context, Operation::Create, Resource::Cluster);
    let (allowed, denied): (Vec<_>, Vec<_>) = missing.into_iter().partition(|topic| {
        may_create_all || authorize(broker, context, Operation::Create, Resource::Topic(&topic.name)).is_ok()
    });
    let mut failures = some_of(denied.iter().map(|topic| &topic.name), ", ")
        .map_or(String::new(), |names| format!("; Unauthorized to CREATE on topics {names}."));
    let mut partitions = 0;
    let fitting = Vec::from_iter(allowed.into_iter().take_while(|topic| {
        let is_first = partitions == 0;
        partitions += topic.partitions as usize;
        is_first || partitions <= MAX_PARTITIONS_PER_REQUEST
    }));
    charge(broker, context, creation_bytes(partitions))?;
    let quota = MutationQuota { context, strict: true };
    let admitted = fitting.into_iter().take_while(|topic| quota.try_charge(topic.partitions as usize));
    let topics =
        Vec::from_iter(admitted.map(|InternalTopic { name, partitions, replication_factor, configs }| NewTopic {
            name,
            partitions,
            replication_factor,
            configs: configs.into_iter().map(|(name, value)| (name, Some(value))).collect(),
            ..Default::default()
        }));
    if topics.is_empty() {
        return Ok(failures);
    }
    let sizes =
        std::collections::BTreeMap::from_iter(topics.iter().map(|it| (it.name.clone(), it.partitions as usize)));
    let request = ControllerRequest::CreateTopics { topics, validate_only: false };
    let Some(ControllerReply::CreateTopics(created)) = changes::submit(broker, context, request).await else {
        return Err(ConnectionError::Stopping);
    };
    let rejected = || created.iter().filter_map(|topic| Some((&topic.name, topic.result.as_ref().err()?)));
    quota.settle(rejected().filter_map(|(name, _)| sizes.get(name).copied()));
    // Another member may have been faster.
    let reasons = rejected().filter(|(_, it)| it.error != ErrorCode::TopicAlreadyExists);
    let reasons = reasons.map(|(name, it)| format!("{name} ({})", it.message.as_deref().unwrap_or(it.error.name())));
    failures.extend(some_of(reasons, ", ").map(|reasons| format!("; Creation failed: {reasons}.")));
    Ok(failures)
}

impl GroupDescription for DescribedGroup<'_> {
    /// Each clone has its own members and topology.
    fn clone_bytes(group_bytes: usize) -> usize {
        2 * group_bytes
    }
}

/// Handles StreamsGroupDescribe: returns the state, topology and members of each group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: StreamsGroupDescribeRequest<'_> = context.decode()?;
    let failed =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    if !are_enabled(broker) {
        let groups = request.group_ids.iter().map(|id| failed(id, ErrorCode::UnsupportedVersion.code())).collect();
        return context.respond(&StreamsGroupDescribeResponse { groups, ..Default::default() });
    }
    let finish = |group: &mut DescribedGroup<'static>| {
        let subtopologies = group.topology.iter().flat_map(|it| it.subtopologies.iter().flatten());
        let may_see = |name| allows(broker, context, Operation::Describe, Resource::Topic(name));
        if !subtopologies.flat_map(|it| topics_of!(it)).all(may_see) {
            *group = failed(&group.group_id, ErrorCode::TopicAuthorizationFailed.code());
            group.error_message =
                Some("The described group uses topics that the client is not authorized to describe.".into());
        } else if group.error_code == 0 && request.include_authorized_operations {
            group.authorized_operations = authorized_operations(broker, context, Resource::Group(&group.group_id));
        }
    };
    let groups = describe_each_group(
        broker,
        context,
        request.group_ids.iter().map(|id| &**id),
        GroupRequest::StreamsDescribe,
        |reply| match reply {
            GroupReply::StreamsDescribe(groups) => Some(groups),
            _ => None,
        },
        failed,
        finish,
    )
    .await?;
    context.respond(&StreamsGroupDescribeResponse { groups, ..Default::default() })
}
