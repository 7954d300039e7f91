//! Share groups (KIP-932): ShareGroupHeartbeat and ShareGroupDescribe; and what of their deletion the share
//! coordinators see.
//!
//! There are share groups from `share.version` 1 on. A member's heartbeat may find partitions that the share
//! coordinators do not know: they are told after the answer, and the member gets the partitions with a later one.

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

/// Whether the client may be a member of that share group.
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

/// A member lives, joins or leaves.
///
/// # Errors
/// If the request cannot be read, or the node stops.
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
    // Whoever joins will need it.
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
                        tracing::debug!(group, "share partitions are begun after the next start");
                    }
                });
            }
            call.answer(&response)
        }
        Ok(other) => unreachable!("a coordinator answers what it is asked, not {other:?}"),
        Err(error) => refuse(error),
    }
}

/// Describes groups.
///
/// # Errors
/// If the request cannot be read, or the node stops.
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

/// A group whose members have topics that the client may not see is not shown.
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
