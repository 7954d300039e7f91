//! Handlers for share group membership (KIP-932): ShareGroupHeartbeat and ShareGroupDescribe.
//!
//! Share groups require `share.version` 1 or higher. A heartbeat may discover partitions that have no share state yet.
//! They are initialized in the background and assigned by a later heartbeat.

use std::rc::Rc;

use engine::node;
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::ids::check_group_id;
use engine_metadata::dead_letters::{self, DeadLetterQueue};
use engine_runtime::io::Class;
use wire::protocol::messages::share_group_describe::{
    DescribedGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use wire::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use wire::protocol::{ErrorCode, IntoStatic};

use super::groups::{GroupDescription, client, describe_each_group};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, authorize_subscription, authorized_operations};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};

/// Checks that share groups are enabled, that the client may read `group`, and that the group id is not too long.
pub(super) fn admit(broker: &Broker, context: &RequestContext, group: &str) -> Result<(), ErrorCode> {
    if !node::share_groups::are_enabled(&broker.core) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    authorize(broker, context, Operation::Read, Resource::Group(group))?;
    check_group_id(group)
}

/// Handles ShareGroupHeartbeat, with which a member joins, stays in or leaves a share group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request = context.decode::<ShareGroupHeartbeatRequest<'_>>()?.into_static();
    let reject = |error: ErrorCode| {
        context.respond(&ShareGroupHeartbeatResponse { error_code: error.code(), ..Default::default() })
    };
    let group = request.group_id.to_string();
    if let Err(error) = admit(broker, context, &group) {
        return reject(error);
    }
    if let Err(error) = authorize_subscription(broker, context, request.subscribed_topic_names.iter().flatten()).await {
        return reject(error);
    }
    // Any member will need the share state topic, so create it now.
    let admit_again = || admit(broker, context, &group);
    if let Err(error) = changes::ensure_internal_topic(broker, context, CoordinatorKind::Share, admit_again).await? {
        return reject(error);
    }
    create_dead_letter_queue(broker, context, &group).await;
    let group_request = ShareGroupRequest::Heartbeat { request, client: client(context) };
    match node::share_groups::call(&broker.core, &group, group_request).await? {
        Ok(ShareGroupReply::Heartbeat(response, initialization)) => {
            if let Some(initialization) = initialization {
                let task_broker = broker.clone();
                broker.io().spawn(Class::Foreground, async move {
                    if node::share_groups::initialize(&task_broker.core, &group, &initialization).await.is_err() {
                        tracing::debug!(
                            group,
                            "shutdown interrupted the initialization of share partitions; the initialization is \
                             retried after the restart"
                        );
                    }
                });
            }
            context.respond(&response)
        }
        Ok(other) => unreachable!("unexpected coordinator reply to a share group heartbeat: {other:?}"),
        Err(error) => reject(error),
    }
}

/// Creates the group's dead-letter queue, if it is missing and the broker's configs allow that. After a failure, the
/// share partitions report the missing topic.
async fn create_dead_letter_queue(broker: &Broker, context: &RequestContext, group: &str) {
    let image = broker.image();
    let queue = DeadLetterQueue::of(&image, group);
    let Some(queue) = queue.filter(|it| it.needs_creation(&image, &image.broker_values(broker.settings()))) else {
        return;
    };
    changes::sync_acls(broker, context).await;
    if admit(broker, context, group).is_err() {
        return;
    }
    let topic = NewTopic {
        name: queue.name.to_owned(),
        partitions: -1,
        replication_factor: -1,
        configs: vec![(dead_letters::GROUP_ENABLE.to_owned(), Some("true".to_owned()))],
        ..Default::default()
    };
    changes::submit(broker, context, ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false })
        .await;
}

impl GroupDescription for DescribedGroup<'_> {}

/// Handles ShareGroupDescribe: returns the state and members of each share group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ShareGroupDescribeRequest<'_> = context.decode()?;
    let unknown =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    if !node::share_groups::are_enabled(&broker.core) {
        let groups = request.group_ids.iter().map(|id| unknown(id, ErrorCode::UnsupportedVersion.code())).collect();
        return context.respond(&ShareGroupDescribeResponse { groups, ..Default::default() });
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
        |ids| GroupRequest::Share(ShareGroupRequest::Describe(ids)),
        |reply| match reply {
            GroupReply::Share(ShareGroupReply::Describe(groups)) => Some(groups),
            _ => None,
        },
        unknown,
        finish,
    )
    .await?;
    context.respond(&ShareGroupDescribeResponse { groups, ..Default::default() })
}

/// Replaces a group's description with TOPIC_AUTHORIZATION_FAILED if its assignments include a topic that the client
/// may not describe.
fn hide_topics(broker: &Broker, context: &RequestContext, group: &mut DescribedGroup<'static>) {
    let may_see = |name: &str| allows(broker, context, Operation::Describe, Resource::Topic(name));
    let mut topics = group.members.iter().flat_map(|member| &member.assignment.topic_partitions);
    if !topics.all(|topic| may_see(&topic.topic_name)) {
        *group = DescribedGroup {
            group_id: group.group_id.clone(),
            error_code: ErrorCode::TopicAuthorizationFailed.code(),
            error_message: Some(
                "The group has described topic(s) that the client is not authorized to describe.".into(),
            ),
            ..Default::default()
        };
    }
}
