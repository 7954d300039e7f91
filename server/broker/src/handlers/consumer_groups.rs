//! Handlers for the consumer group protocol (KIP-848): ConsumerGroupHeartbeat and ConsumerGroupDescribe.

use std::rc::Rc;

use engine_coordinator::Reply;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_metadata::features;
use wire::protocol::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::{ErrorCode, IntoStatic, Shared};

use super::groups::{GroupDescription, authorize_and_send, client, describe_each_group, rejection_code};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, authorize_subscription, authorized_operations, visible_topics};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};

/// Last ConsumerGroupHeartbeat version in which the broker may generate the member id.
const LAST_GENERATED_MEMBER_ID_VERSION: i16 = 0;

/// Returns true if both the broker config and the `group.version` feature enable the consumer group protocol.
fn are_enabled(broker: &Broker) -> bool {
    broker.limits.consumer_groups && features::level(&broker.image(), features::GROUP_VERSION) > 0
}

/// Handles ConsumerGroupHeartbeat, with which a member joins, stays in or leaves a group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let mut request = context.decode::<ConsumerGroupHeartbeatRequest<'_>>()?.into_static();
    if !are_enabled(broker) {
        let error_code = ErrorCode::UnsupportedVersion.code();
        return context.respond(&ConsumerGroupHeartbeatResponse { error_code, ..Default::default() });
    }
    if context.version <= LAST_GENERATED_MEMBER_ID_VERSION && request.member_epoch == 0 && request.member_id.is_empty()
    {
        request.member_id = random_id(broker).into();
    }
    let group = request.group_id.to_string();
    let hidden = authorize_subscription(broker, context, request.subscribed_topic_names.iter().flatten()).await.err();
    let may_read = authorize(broker, context, Operation::Read, Resource::Group(&group));
    if let Some(error) = hidden.filter(|_| may_read.is_ok()) {
        let error_code = error.code();
        return context.respond(&ConsumerGroupHeartbeatResponse { error_code, ..Default::default() });
    }
    let visible = visible_topics(broker, context);
    let group_request =
        GroupRequest::ConsumerHeartbeat { request, client: client(context), visible, resolved_regex: None };
    let response = match authorize_and_send(broker, context, Operation::Read, &group, group_request).await? {
        Reply::Group(GroupReply::ConsumerHeartbeat(response)) => response,
        other => ConsumerGroupHeartbeatResponse { error_code: rejection_code(&other), ..Default::default() },
    };
    context.respond(&response)
}

/// Returns a random UUID in Kafka's string format.
fn random_id(broker: &Broker) -> String {
    let bits = u128::from(broker.io().random_u64()) << 64 | u128::from(broker.io().random_u64());
    wire::protocol::Uuid(bits.to_be_bytes()).to_string()
}

impl GroupDescription for DescribedGroup<'_> {}

/// Handles ConsumerGroupDescribe: returns the state and members of each group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ConsumerGroupDescribeRequest<'_> = context.decode()?;
    let unknown =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    if !are_enabled(broker) {
        let groups = request.group_ids.iter().map(|id| unknown(id, ErrorCode::UnsupportedVersion.code())).collect();
        return context.respond(&ConsumerGroupDescribeResponse { groups, ..Default::default() });
    }
    let finish = |group: &mut DescribedGroup<'static>| {
        if group.error_code != 0 {
            return;
        }
        if request.include_authorized_operations {
            group.authorized_operations = authorized_operations(broker, context, Resource::Group(&group.group_id));
        }
        hide_topics(broker, context, group);
    };
    let groups = describe_each_group(
        broker,
        context,
        request.group_ids.iter().map(|id| &**id),
        GroupRequest::ConsumerDescribe,
        |reply| match reply {
            GroupReply::ConsumerDescribe(groups) => Some(groups),
            _ => None,
        },
        unknown,
        finish,
    )
    .await?;
    context.respond(&ConsumerGroupDescribeResponse { groups, ..Default::default() })
}

/// Replaces a group's members with TOPIC_AUTHORIZATION_FAILED if their assignments include a topic that the client may
/// not describe (KIP-848).
fn hide_topics(broker: &Broker, context: &RequestContext, group: &mut DescribedGroup<'static>) {
    let may_see = |name: &str| allows(broker, context, Operation::Describe, Resource::Topic(name));
    let shows_all = group.members.iter().all(|member| {
        let assignments = [&member.assignment, &member.target_assignment];
        assignments.iter().all(|topics| topics.topic_partitions.iter().all(|topic| may_see(&topic.topic_name)))
    });
    if !shows_all {
        group.error_code = ErrorCode::TopicAuthorizationFailed.code();
        group.error_message =
            Some("The group has described topic(s) that the client is not authorized to describe.".into());
        group.members = Shared::default();
    }
}
