//! Handlers for share group membership (KIP-932): ShareGroupHeartbeat and ShareGroupDescribe.
//!
//! Share groups require `share.version` 1 or higher. A heartbeat may discover partitions that have no share state yet.
//! They are initialized in the background and assigned by a later heartbeat.

use std::rc::Rc;

use engine::coordinator::Kind;
use engine::coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine::coordinator::group::{GroupReply, GroupRequest};
use engine::io::Class;
use engine::node;
use engine::protocol::messages::share_group_describe::{
    DescribedGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use engine::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use engine::protocol::{ErrorCode, IntoStatic, Str};

use super::groups::{client, describe_each_group};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::limits;
use crate::security::access::{allows, authorize, authorized_operations};
use crate::security::authorizer::{Operation, Resource};

/// Checks that share groups are enabled, that the client may read `group`, and that the group id is not too long.
pub(super) fn admit(broker: &Broker, call: &Call, group: &str) -> Result<(), ErrorCode> {
    if !node::share_groups::are_enabled(&broker.core) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    authorize(broker, call, Operation::Read, Resource::Group(group))?;
    if group.len() > limits::SHARE_GROUP_ID_BYTES {
        return Err(ErrorCode::InvalidGroupId);
    }
    Ok(())
}

/// Handles ShareGroupHeartbeat, with which a member joins, stays in or leaves a share group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request = call.decode::<ShareGroupHeartbeatRequest<'_>>()?.into_static();
    let refuse =
        |error: ErrorCode| call.answer(&ShareGroupHeartbeatResponse { error_code: error.code(), ..Default::default() });
    let group = request.group_id.to_string();
    if let Err(error) = admit(broker, call, &group) {
        return refuse(error);
    }
    let may_see = |name: &Str<'_>| authorize(broker, call, Operation::Describe, Resource::Topic(name));
    if let Some(error) = request.subscribed_topic_names.iter().flatten().map(may_see).find_map(Result::err) {
        return refuse(error);
    }
    // Any member will need the share state topic, so create it now.
    if let Err(error) = node::coordinators::make_topic(&broker.core, Kind::Share).await? {
        return refuse(error);
    }
    let asked = ShareGroupRequest::Heartbeat { request, client: client(call) };
    match node::share_groups::ask(&broker.core, &group, asked).await? {
        Ok(ShareGroupReply::Heartbeat(response, initialization)) => {
            if let Some(initialization) = initialization {
                let of_task = broker.clone();
                broker.io().spawn(Class::Foreground, async move {
                    if node::share_groups::initialize(&of_task.core, &group, &initialization).await.is_err() {
                        tracing::debug!(group, "shutdown interrupted the initialization of share partitions; it is retried after \
                             the restart");
                    }
                });
            }
            call.answer(&response)
        }
        Ok(other) => unreachable!("unexpected coordinator reply to a share group heartbeat: {other:?}"),
        Err(error) => refuse(error),
    }
}

/// Handles ShareGroupDescribe: returns the state and members of each share group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ShareGroupDescribeRequest<'_> = call.decode()?;
    let unknown =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    if !node::share_groups::are_enabled(&broker.core) {
        let groups = request.group_ids.iter().map(|id| unknown(id, ErrorCode::UnsupportedVersion.code())).collect();
        return call.answer(&ShareGroupDescribeResponse { groups, ..Default::default() });
    }
    let finish = |group: &mut DescribedGroup<'static>| {
        if group.error_code != 0 {
            return;
        }
        if request.include_authorized_operations {
            group.authorized_operations = authorized_operations(broker, call, Resource::Group(&group.group_id));
        }
        hide_topics(broker, call, group);
    };
    let groups = describe_each_group(
        broker,
        call,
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
    call.answer(&ShareGroupDescribeResponse { groups, ..Default::default() })
}

/// Replaces a group's description with TOPIC_AUTHORIZATION_FAILED if its assignments include a topic that the client
/// may not describe.
fn hide_topics(broker: &Broker, call: &Call, group: &mut DescribedGroup<'static>) {
    let may_see = |name: &str| allows(broker, call, Operation::Describe, Resource::Topic(name));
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
