//! Handlers for classic group membership and group administration: JoinGroup, SyncGroup, Heartbeat, LeaveGroup,
//! DescribeGroups, ListGroups and DeleteGroups.
//!
//! Requests are passed to the group's coordinator. This module smooths over the differences between API versions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use engine::coordinator::group::share::offsets::Forgotten;
use engine::coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine::coordinator::group::{Client, GroupReply, GroupRequest};
use engine::coordinator::{self, Kind};
use engine::io::Pace;
use engine::node;
use engine::protocol::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use engine::protocol::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use engine::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use engine::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use engine::protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity};
use engine::protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use engine::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use engine::protocol::{ErrorCode, IntoStatic, Str};

use super::turn_to_tell;
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::{allows, authorize, authorized_operations};
use crate::security::authorizer::{Operation, Resource};
use crate::security::changes;

/// First JoinGroup version whose response may have a null protocol name.
const JOIN_WITHOUT_PROTOCOL: i16 = 7;
/// First LeaveGroup version that carries a list of members.
const LEAVE_TOGETHER: i16 = 3;
/// First DescribeGroups version that returns GROUP_ID_NOT_FOUND for an unknown group.
const DESCRIBE_MISSES_GROUPS: i16 = 6;

/// Authorizes `operation` on `group`, then sends `request` to the group's coordinator. A denial is returned as an error
/// reply.
pub(super) async fn ask_for(
    broker: &Broker,
    call: &Call,
    operation: Operation,
    group: &str,
    request: GroupRequest,
) -> Result<coordinator::Reply, HangUp> {
    match authorize(broker, call, operation, Resource::Group(group)) {
        Ok(()) => ask(broker, group, request).await,
        Err(error) => Ok(error.into()),
    }
}

/// Sends `request` to the group's coordinator and waits for the reply. Does not check ACLs.
pub(super) async fn ask(broker: &Broker, group: &str, request: GroupRequest) -> Result<coordinator::Reply, HangUp> {
    Ok(node::coordinators::ask(&broker.core, Kind::Group, group, coordinator::Request::Group(request)).await?)
}

/// Returns the client id and host in the form that coordinators store for a member.
pub fn client(call: &Call) -> Client {
    Client { id: call.client_id().to_owned(), host: format!("/{}", call.client.peer.ip()) }
}

/// Handles JoinGroup. The response waits until the join phase of the rebalance completes.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn join(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: JoinGroupRequest<'_> = call.decode()?;
    let (group, member_id) = (request.group_id.to_string(), request.member_id.clone());
    let asked = GroupRequest::Join { request: request.into_static(), version: call.version, client: client(call) };
    let mut response = match ask_for(broker, call, Operation::Read, &group, asked).await? {
        coordinator::Reply::Group(GroupReply::Join(response)) => response,
        other => JoinGroupResponse { error_code: refused(&other), member_id, ..Default::default() },
    };
    if call.version < JOIN_WITHOUT_PROTOCOL {
        response.protocol_name.get_or_insert_default();
    }
    call.answer(&response)
}

/// Handles SyncGroup. The response waits until the group leader has sent the assignment.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn sync(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: SyncGroupRequest<'_> = call.decode()?;
    let group = request.group_id.to_string();
    let response =
        match ask_for(broker, call, Operation::Read, &group, GroupRequest::Sync(request.into_static())).await? {
            coordinator::Reply::Group(GroupReply::Sync(response)) => response,
            // Clients treat this error as fatal in a SyncGroup response. Make them rejoin instead, as Kafka does.
            coordinator::Reply::Refused(ErrorCode::CoordinatorLoadInProgress) => {
                SyncGroupResponse { error_code: ErrorCode::RebalanceInProgress.code(), ..Default::default() }
            }
            other => SyncGroupResponse { error_code: refused(&other), ..Default::default() },
        };
    call.answer(&response)
}

/// Handles Heartbeat: keeps the session of a classic group member alive.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: HeartbeatRequest<'_> = call.decode()?;
    let group = request.group_id.to_string();
    let asked = GroupRequest::Heartbeat(request.into_static());
    let error_code = match ask_for(broker, call, Operation::Read, &group, asked).await? {
        coordinator::Reply::Group(GroupReply::Heartbeat(error)) => error.code(),
        // Membership is unknown while the coordinator loads, so assume the member is valid.
        coordinator::Reply::Refused(ErrorCode::CoordinatorLoadInProgress) => ErrorCode::None.code(),
        other => refused(&other),
    };
    call.answer(&HeartbeatResponse { error_code, ..Default::default() })
}

/// Handles LeaveGroup: removes one or more members from a group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn leave(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let mut request: LeaveGroupRequest<'_> = call.decode()?;
    if call.version < LEAVE_TOGETHER {
        let member_id = std::mem::take(&mut request.member_id);
        request.members = vec![MemberIdentity { member_id, ..Default::default() }];
    }
    let group = request.group_id.to_string();
    let asked = GroupRequest::Leave(request.into_static());
    let mut response = match ask_for(broker, call, Operation::Read, &group, asked).await? {
        coordinator::Reply::Group(GroupReply::Leave(response)) => response,
        other => LeaveGroupResponse { error_code: refused(&other), ..Default::default() },
    };
    if call.version < LEAVE_TOGETHER
        && response.error_code == 0
        && let Some(member) = response.members.first()
    {
        response.error_code = member.error_code;
    }
    call.answer(&response)
}

/// Handles DescribeGroups: returns the state and members of classic groups.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeGroupsRequest<'_> = call.decode()?;
    let unknown =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    let finish = |group: &mut DescribedGroup<'static>| {
        if call.version < DESCRIBE_MISSES_GROUPS && group.error_code == ErrorCode::GroupIdNotFound.code() {
            group.error_code = 0;
            group.error_message = None;
        }
        if request.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations = authorized_operations(broker, call, Resource::Group(&group.group_id));
        }
    };
    let groups = describe_each_group(
        broker,
        call,
        request.groups.iter().map(|id| &**id),
        GroupRequest::Describe,
        |reply| match reply {
            GroupReply::Describe(groups) => Some(groups),
            _ => None,
        },
        unknown,
        finish,
    )
    .await?;
    call.answer(&DescribeGroupsResponse { groups, ..Default::default() })
}

/// Handles DeleteGroups: deletes groups that have no members.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DeleteGroupsRequest<'_> = call.decode()?;
    let unknown = |id: &str, error_code| DeletableGroupResult { error_code, group_id: id.to_owned().into() };
    let kept = forget_states(broker, call, &request.groups_names).await?;
    let mut results = for_each_group(
        broker,
        (call, Operation::Delete),
        request.groups_names.iter().map(|id| &**id).filter(|id| !kept.contains_key(*id)),
        GroupRequest::Delete,
        |reply| match reply {
            GroupReply::Delete(results) => Some(results),
            _ => None,
        },
        unknown,
    )
    .await?;
    results.extend(kept.iter().map(|(id, error)| unknown(id, error.code())));
    changes::note(broker, call, results.iter().map(|result| (&result.group_id, result.error_code)));
    call.answer(&DeleteGroupsResponse { results, ..Default::default() })
}

/// Variant of `for_each_group` for describe requests. Each distinct group is described and passed to `finish` once, and
/// duplicates in `ids` share the result.
pub(super) async fn describe_each_group<'k, T: Clone>(
    broker: &Broker,
    call: &Call,
    ids: impl Iterator<Item = &'k str>,
    request: impl Fn(Vec<String>) -> GroupRequest,
    results: impl Fn(GroupReply) -> Option<Vec<T>>,
    failed: impl Fn(&str, i16) -> T,
    mut finish: impl FnMut(&mut T),
) -> Result<Vec<T>, HangUp> {
    let _turn = turn_to_tell(broker).await;
    let pace = Pace::new(broker.io());
    let mut places = BTreeMap::new();
    let mut distinct = Vec::new();
    let place_of = |id: &'k str| {
        *places.entry(id).or_insert_with(|| {
            distinct.push(id);
            distinct.len() - 1
        })
    };
    let named = pace.map(ids, place_of).await;
    let asked = distinct.iter().copied();
    let told = for_each_group(broker, (call, Operation::Describe), asked, request, results, failed).await?;
    let finished = |mut one| {
        finish(&mut one);
        one
    };
    let told = pace.map(told, finished).await;
    Ok(pace.map(named, |place: usize| told[place].clone()).await)
}

/// Authorizes `operation` on each group and sends the allowed groups to their coordinators concurrently. Returns one
/// result per entry of `ids`, in order.
pub(super) async fn for_each_group<'k, T>(
    broker: &Broker,
    (call, operation): (&Call, Operation),
    ids: impl Iterator<Item = &'k str> + Clone,
    request: impl Fn(Vec<String>) -> GroupRequest,
    results: impl Fn(GroupReply) -> Option<Vec<T>>,
    failed: impl Fn(&str, i16) -> T,
) -> Result<Vec<T>, HangUp> {
    let (mut found, elsewhere) = node::coordinators::by_partition(&broker.core, Kind::Group, ids.clone());
    let mut all: Vec<Option<T>> = ids.clone().map(|_| None).collect();
    let ids: Vec<&str> = ids.collect();
    for parts in found.values_mut() {
        parts.retain(|(place, id)| match authorize(broker, call, operation, Resource::Group(id)) {
            Ok(()) => true,
            Err(error) => {
                all[*place] = Some(failed(id, error.code()));
                false
            }
        });
    }
    found.retain(|_, parts| !parts.is_empty());
    for (place, error) in elsewhere {
        let denied = authorize(broker, call, operation, Resource::Group(ids[place])).err();
        all[place] = Some(failed(ids[place], denied.unwrap_or(error).code()));
    }
    let ask = |(id, parts): (_, Vec<(usize, String)>)| {
        let (places, names): (Vec<usize>, Vec<String>) = parts.into_iter().unzip();
        let asked = node::coordinators::ask_partition(&broker.core, id, coordinator::Request::Group(request(names)));
        (asked, places)
    };
    let asked: Vec<_> = found.into_iter().map(ask).collect();
    for (asked, places) in asked {
        match asked.answer().await? {
            coordinator::Reply::Group(reply) => {
                let results = results(reply).expect("the coordinator's reply matches the request type");
                places.iter().zip(results).for_each(|(place, result)| all[*place] = Some(result));
            }
            other => places.iter().for_each(|place| all[*place] = Some(failed(ids[*place], refused(&other)))),
        }
    }
    Ok(all.into_iter().map(|result| result.expect("every group has a result or an error")).collect())
}

/// Handles ListGroups: lists the groups coordinated by this broker that the client may describe.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn list(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ListGroupsRequest<'_> = call.decode()?;
    let names = |filter: &[engine::protocol::Str<'_>]| {
        Arc::new(filter.iter().map(|name| name.to_ascii_lowercase()).collect::<BTreeSet<String>>())
    };
    let _turn = turn_to_tell(broker).await;
    let (states, types) = (names(&request.states_filter), names(&request.types_filter));
    let partitions = node::coordinators::partitions(&broker.core, Kind::Group);
    let ask = |id| {
        let asked = GroupRequest::List { states: states.clone(), types: types.clone() };
        node::coordinators::ask_partition(&broker.core, id, coordinator::Request::Group(asked))
    };
    let asked: Vec<_> = partitions.into_iter().map(ask).collect();
    let mut response = ListGroupsResponse::default();
    for asked in asked {
        match asked.answer().await? {
            coordinator::Reply::Group(GroupReply::List(groups)) => response.groups.extend(groups),
            other => response.error_code = refused(&other),
        }
    }
    if !allows(broker, call, Operation::Describe, Resource::Cluster) {
        response.groups.retain(|group| allows(broker, call, Operation::Describe, Resource::Group(&group.group_id)));
    }
    call.answer(&response)
}

/// Returns the error code from a coordinator reply that rejects a whole request. Panics on any other reply.
pub(super) fn refused(reply: &coordinator::Reply) -> i16 {
    match reply {
        coordinator::Reply::Refused(error) => error.code(),
        other => unreachable!("the coordinator's reply does not match the request type: {other:?}"),
    }
}

/// Deletes the share coordinator state of groups that are about to be deleted. Returns the groups that must be kept,
/// each with its error.
async fn forget_states(broker: &Broker, call: &Call, ids: &[Str<'_>]) -> Result<BTreeMap<String, ErrorCode>, HangUp> {
    let states = for_each_group(
        broker,
        (call, Operation::Delete),
        ids.iter().map(|id| &**id),
        |ids| GroupRequest::Share(ShareGroupRequest::BeginDelete(ids)),
        |reply| match reply {
            GroupReply::Share(ShareGroupReply::BeginDelete(states)) => Some(states),
            _ => None,
        },
        // Authorization and coordinator errors are reported later, when the group itself is deleted.
        |_, _| Ok(Forgotten::default()),
    )
    .await?;
    let mut kept = BTreeMap::new();
    for (id, deleted) in ids.iter().zip(states) {
        let failed = match deleted {
            Err(error) => Some(error),
            Ok(deleted) if deleted.partitions.is_empty() => None,
            Ok(deleted) => {
                let outcomes = node::share_groups::forget(&broker.core, id, &deleted).await?;
                let flat = deleted.partitions.iter().flat_map(|(topic, all)| all.iter().map(|index| (*topic, *index)));
                node::share_groups::load_anew(&broker.core, id, flat).await;
                outcomes.values().find_map(|outcome| outcome.err()).map(|(error, _)| error)
            }
        };
        if let Some(error) = failed {
            kept.insert(id.to_string(), error);
        }
    }
    Ok(kept)
}
