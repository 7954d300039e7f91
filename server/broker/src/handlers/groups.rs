//! Handlers for classic group membership and group administration: JoinGroup, SyncGroup, Heartbeat, LeaveGroup,
//! DescribeGroups, ListGroups and DeleteGroups.
//!
//! Requests are passed to the group's coordinator. This module smooths over the differences between API versions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use engine::node;
use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::share::offsets::StateDeletion;
use engine_coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine_coordinator::group::{Client, GroupReply, GroupRequest};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use wire::protocol::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use wire::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity};
use wire::protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::protocol::{ErrorCode, IntoStatic};

use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, authorized_operations};
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::{bytes_left, charge};

/// First JoinGroup version whose response may have a null protocol name.
const NULLABLE_PROTOCOL_VERSION: i16 = 7;
/// First LeaveGroup version that carries a list of members.
const BATCHED_LEAVE_VERSION: i16 = 3;
/// The most memory that a further mention of a group adds to a description, in bytes. The members are shared, so only
/// the group's id and protocol names count, each before and after encoding.
const MAX_REPEATED_GROUP_BYTES: usize = 16 << 10;

/// A group's entry in the response of a describe API.
pub(super) trait GroupDescription: Clone {
    /// Returns the most memory in bytes that a clone and its encoding need, for a group that uses `group_bytes`. The
    /// default is valid only if the protocol's schema declares every array of the entry as `shared`.
    fn clone_bytes(group_bytes: usize) -> usize {
        group_bytes.min(MAX_REPEATED_GROUP_BYTES)
    }
}

impl GroupDescription for DescribedGroup<'_> {}

/// Authorizes `operation` on `group`, then sends `request` to the group's coordinator. A denial is returned as an error
/// reply.
pub(super) async fn authorize_and_send(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    group: &str,
    request: GroupRequest,
) -> Result<engine_coordinator::Reply, ConnectionError> {
    match authorize(broker, context, operation, Resource::Group(group)) {
        Ok(()) => send_to_coordinator(broker, group, request).await,
        Err(error) => Ok(error.into()),
    }
}

/// Sends `request` to the group's coordinator and waits for the reply. Does not check ACLs.
pub(super) async fn send_to_coordinator(
    broker: &Broker,
    group: &str,
    request: GroupRequest,
) -> Result<engine_coordinator::Reply, ConnectionError> {
    Ok(node::coordinators::call(
        &broker.core,
        CoordinatorKind::Group,
        group,
        engine_coordinator::Request::Group(request),
    )
    .await?)
}

/// Like [`authorize_and_send`], for a request that waits for other members of `group`. Their requests need working
/// memory too, so this one releases its own as soon as the coordinator has handled it.
///
/// If the client disconnects, the member stays in the group until its session times out.
async fn send_and_await_members(
    broker: &Broker,
    context: &RequestContext,
    group: &str,
    request: GroupRequest,
) -> Result<engine_coordinator::Reply, ConnectionError> {
    let allowed = authorize(broker, context, Operation::Read, Resource::Group(group));
    let id = match allowed.and_then(|()| node::coordinators::partition(&broker.core, CoordinatorKind::Group, group)) {
        Ok(id) => id,
        Err(error) => return Ok(error.into()),
    };
    let reply = node::coordinators::submit(&broker.core, id, engine_coordinator::Request::Group(request)).await;
    context.release_working_memory();
    Ok(context.client.unless_closing(reply.wait()).await.ok_or(ConnectionError::Disconnected)??)
}

/// Returns the client id and host in the form that coordinators store for a member.
pub fn client(context: &RequestContext) -> Client {
    Client { id: context.client_id().to_owned(), host: format!("/{}", context.client.peer.ip()) }
}

/// Handles JoinGroup. The response waits until the join phase of the rebalance completes.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn join(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: JoinGroupRequest<'_> = context.decode()?;
    let (group, member_id) = (request.group_id.clone(), request.member_id.clone());
    let group_request =
        GroupRequest::Join { request: request.into_static(), version: context.version, client: client(context) };
    let mut response = match send_and_await_members(broker, context, &group, group_request).await? {
        engine_coordinator::Reply::Group(GroupReply::Join(response)) => response,
        other => JoinGroupResponse { error_code: rejection_code(&other), member_id, ..Default::default() },
    };
    if context.version < NULLABLE_PROTOCOL_VERSION {
        response.protocol_name.get_or_insert_default();
    }
    context.respond(&response)
}

/// Handles SyncGroup. The response waits until the group leader has sent the assignment.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn sync(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: SyncGroupRequest<'_> = context.decode()?;
    let group = request.group_id.clone();
    let response =
        match send_and_await_members(broker, context, &group, GroupRequest::Sync(request.into_static())).await? {
            engine_coordinator::Reply::Group(GroupReply::Sync(response)) => response,
            other => SyncGroupResponse { error_code: rejection_code(&other), ..Default::default() },
        };
    context.respond(&response)
}

/// Handles Heartbeat: keeps the session of a classic group member alive.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn heartbeat(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: HeartbeatRequest<'_> = context.decode()?;
    let group = request.group_id.to_string();
    let group_request = GroupRequest::Heartbeat(request.into_static());
    let error_code = match authorize_and_send(broker, context, Operation::Read, &group, group_request).await? {
        engine_coordinator::Reply::Group(GroupReply::Heartbeat(error)) => error.code(),
        other => rejection_code(&other),
    };
    context.respond(&HeartbeatResponse { error_code, ..Default::default() })
}

/// Handles LeaveGroup: removes one or more members from a group.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn leave(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let mut request: LeaveGroupRequest<'_> = context.decode()?;
    if context.version < BATCHED_LEAVE_VERSION {
        let member_id = std::mem::take(&mut request.member_id);
        request.members = vec![MemberIdentity { member_id, ..Default::default() }];
    }
    let group = request.group_id.to_string();
    let group_request = GroupRequest::Leave(request.into_static());
    let mut response = match authorize_and_send(broker, context, Operation::Read, &group, group_request).await? {
        engine_coordinator::Reply::Group(GroupReply::Leave(response)) => response,
        other => LeaveGroupResponse { error_code: rejection_code(&other), ..Default::default() },
    };
    if context.version < BATCHED_LEAVE_VERSION
        && response.error_code == 0
        && let Some(member) = response.members.first()
    {
        response.error_code = member.error_code;
    }
    context.respond(&response)
}

/// Handles DescribeGroups: returns the state and members of classic groups.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeGroupsRequest<'_> = context.decode()?;
    let unknown =
        |id: &str, error_code| DescribedGroup { error_code, group_id: id.to_owned().into(), ..Default::default() };
    let finish = |group: &mut DescribedGroup<'static>| {
        let sent = ErrorCode::from_code(group.error_code).map(|it| it.for_version(context.api_key, context.version));
        if request.include_authorized_operations && sent == Some(ErrorCode::None) {
            group.authorized_operations = authorized_operations(broker, context, Resource::Group(&group.group_id));
        }
    };
    let groups = describe_each_group(
        broker,
        context,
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
    context.respond(&DescribeGroupsResponse { groups, ..Default::default() })
}

/// Handles DeleteGroups: deletes groups that have no members.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DeleteGroupsRequest<'_> = context.decode()?;
    let unknown = |id: &str, error_code| DeletableGroupResult {
        error_code,
        group_id: id.to_owned().into(),
        ..Default::default()
    };
    // As in Kafka, a repeated id counts once.
    let mut seen = BTreeSet::new();
    let is_first = YieldBudget::new(broker.io()).map(&request.groups_names, |id| seen.insert(&**id)).await;
    let ids = Vec::from_iter(request.groups_names.iter().zip(is_first).filter_map(|(id, is)| is.then_some(&**id)));
    let kept = delete_share_states(broker, context, &ids).await?;
    let mut results = for_each_group(
        broker,
        (context, Operation::Delete),
        ids.iter().copied().filter(|id| !kept.contains_key(*id)),
        GroupRequest::Delete,
        |reply| match reply {
            GroupReply::Delete(results) => Some(results),
            _ => None,
        },
        unknown,
    )
    .await?;
    results.extend(kept.iter().map(|(id, error)| unknown(id, error.code())));
    changes::audit(broker, context, results.iter().map(|result| (&result.group_id, result.error_code)));
    context.respond(&DeleteGroupsResponse { results, ..Default::default() })
}

/// Asks the group coordinators to describe the groups in `ids`, using `for_each_group`. Returns one description per id.
///
/// `finish` post-processes each description. A group that is listed several times is described and post-processed only
/// once. The groups that exceed the working memory get COORDINATOR_LOAD_IN_PROGRESS, so that clients ask for them
/// again.
pub(super) async fn describe_each_group<'k, T: GroupDescription>(
    broker: &Broker,
    context: &RequestContext,
    ids: impl Iterator<Item = &'k str>,
    request: impl Fn(Vec<String>) -> GroupRequest,
    results: impl Fn(GroupReply) -> Option<Vec<T>>,
    failed: impl Fn(&str, i16) -> T,
    mut finish: impl FnMut(&mut T),
) -> Result<Vec<T>, ConnectionError> {
    let yield_budget = YieldBudget::new(broker.io());
    let mut positions = BTreeMap::new();
    let mut distinct = Vec::new();
    let position_of = |id: &'k str| {
        *positions.entry(id).or_insert_with(|| {
            distinct.push(id);
            distinct.len() - 1
        })
    };
    let named = yield_budget.map(ids, position_of).await;
    let sizes = measure_groups(broker, context, &distinct).await?;
    let max_bytes = bytes_left(broker, context);
    let mut bytes = 0;
    // The positions follow the order of first mention, so the groups that fit are the first `fitting` of `distinct`.
    let mut fitting = 0;
    let admit = |position: &usize| {
        let is_first = *position == fitting;
        let size = if is_first { sizes[*position] } else { T::clone_bytes(sizes[*position]) };
        let fits = *position <= fitting && (bytes == 0 || bytes + size <= max_bytes);
        if fits {
            bytes += size;
            fitting += usize::from(is_first);
        }
        fits
    };
    let fits = yield_budget.map(&named, admit).await;
    charge(broker, context, bytes)?;
    let distinct_ids = distinct[..fitting].iter().copied();
    let described =
        for_each_group(broker, (context, Operation::Describe), distinct_ids, request, results, &failed).await?;
    let finished = |mut one| {
        finish(&mut one);
        one
    };
    let described = yield_budget.map(described, finished).await;
    let entry = |(position, fits): (usize, bool)| match fits {
        true => described[position].clone(),
        false => failed(distinct[position], ErrorCode::CoordinatorLoadInProgress.code()),
    };
    Ok(yield_budget.map(named.into_iter().zip(fits), entry).await)
}

/// Returns the memory that describing each of the groups `ids` can need, in bytes. The result is 0 for a group that the
/// client may not describe, or whose coordinator does not respond.
async fn measure_groups(
    broker: &Broker,
    context: &RequestContext,
    ids: &[&str],
) -> Result<Vec<usize>, ConnectionError> {
    let yield_budget = YieldBudget::new(broker.io());
    let mut sizes = vec![0; ids.len()];
    let (found, _) = node::coordinators::by_partition(&broker.core, CoordinatorKind::Group, ids.iter().copied());
    for (partition, parts) in found {
        let (positions, names): (Vec<usize>, Vec<String>) = parts.into_iter().unzip();
        let request = engine_coordinator::Request::Group(GroupRequest::Measure(names));
        let reply = node::coordinators::send_to_partition(&broker.core, partition, request).wait().await?;
        let engine_coordinator::Reply::Group(GroupReply::Measure(measured)) = reply else { continue };
        for (position, bytes) in positions.into_iter().zip(measured).filter(|(_, bytes)| *bytes > 0) {
            yield_budget.spend(1).await;
            if allows(broker, context, Operation::Describe, Resource::Group(ids[position])) {
                sizes[position] = bytes;
            }
        }
    }
    Ok(sizes)
}

/// Authorizes `operation` on each group and sends the allowed groups to their coordinators concurrently. Returns one
/// result per entry of `ids`, in order.
pub(super) async fn for_each_group<'k, T>(
    broker: &Broker,
    (context, operation): (&RequestContext, Operation),
    ids: impl Iterator<Item = &'k str>,
    request: impl Fn(Vec<String>) -> GroupRequest,
    results: impl Fn(GroupReply) -> Option<Vec<T>>,
    failed: impl Fn(&str, i16) -> T,
) -> Result<Vec<T>, ConnectionError> {
    let ids: Vec<&str> = ids.collect();
    let denial =
        |id| authorize(broker, context, operation, Resource::Group(id)).err().map(|error| failed(id, error.code()));
    let mut all: Vec<Option<T>> = YieldBudget::new(broker.io()).map(ids.iter().copied(), denial).await;
    let (mut found, elsewhere) =
        node::coordinators::by_partition(&broker.core, CoordinatorKind::Group, ids.iter().copied());
    found.retain(|_, parts| {
        parts.retain(|(position, _)| all[*position].is_none());
        !parts.is_empty()
    });
    for (position, error) in elsewhere {
        all[position].get_or_insert_with(|| failed(ids[position], error.code()));
    }
    let send_to_coordinator = |(id, parts): (_, Vec<(usize, String)>)| {
        let (positions, names): (Vec<usize>, Vec<String>) = parts.into_iter().unzip();
        let pending =
            node::coordinators::send_to_partition(&broker.core, id, engine_coordinator::Request::Group(request(names)));
        (pending, positions)
    };
    let pending: Vec<_> = found.into_iter().map(send_to_coordinator).collect();
    for (pending, positions) in pending {
        match pending.wait().await? {
            engine_coordinator::Reply::Group(reply) => {
                let results = results(reply).expect("the coordinator's reply matches the request type");
                positions.iter().zip(results).for_each(|(position, result)| all[*position] = Some(result));
            }
            other => positions
                .iter()
                .for_each(|position| all[*position] = Some(failed(ids[*position], rejection_code(&other)))),
        }
    }
    Ok(all.into_iter().map(|result| result.expect("every group has a result or an error")).collect())
}

/// Handles ListGroups: lists the groups coordinated by this broker that the client may describe.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn list(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ListGroupsRequest<'_> = context.decode()?;
    let names = |filter: &[wire::protocol::Str<'_>]| {
        Arc::new(filter.iter().map(|name| name.to_ascii_lowercase()).collect::<BTreeSet<String>>())
    };
    let (states, types) = (names(&request.states_filter), names(&request.types_filter));
    let partitions = node::coordinators::partitions(&broker.core, CoordinatorKind::Group);
    let send_to_coordinator = |id| {
        let pending = GroupRequest::List { states: states.clone(), types: types.clone() };
        node::coordinators::send_to_partition(&broker.core, id, engine_coordinator::Request::Group(pending))
    };
    let sees_all = allows(broker, context, Operation::Describe, Resource::Cluster);
    let yield_budget = YieldBudget::new(broker.io());
    let mut response = ListGroupsResponse::default();
    // Ask one coordinator at a time, so that each reply is charged before the next one exists.
    for pending in partitions.into_iter().map(send_to_coordinator) {
        let groups = match pending.wait().await? {
            engine_coordinator::Reply::Group(GroupReply::List(groups)) => groups,
            other => {
                response.error_code = rejection_code(&other);
                continue;
            }
        };
        for group in groups {
            yield_budget.spend(1).await;
            if sees_all || allows(broker, context, Operation::Describe, Resource::Group(&group.group_id)) {
                charge(broker, context, 3 * (size_of_val(&group) + group.group_id.len() + group.protocol_type.len()))?;
                response.groups.push(group);
            }
        }
    }
    context.respond(&response)
}

/// Returns the error code from a coordinator reply that rejects a whole request. Panics on any other reply.
pub(super) fn rejection_code(reply: &engine_coordinator::Reply) -> i16 {
    match reply {
        engine_coordinator::Reply::Rejected(error) => error.code(),
        other => unreachable!("the coordinator's reply does not match the request type: {other:?}"),
    }
}

/// Deletes the state that share coordinators hold for the groups in `ids`, before the groups themselves are deleted.
///
/// Returns the groups for which this failed, each with its error. Those groups must not be deleted.
async fn delete_share_states(
    broker: &Broker,
    context: &RequestContext,
    ids: &[&str],
) -> Result<BTreeMap<String, ErrorCode>, ConnectionError> {
    let states = for_each_group(
        broker,
        (context, Operation::Delete),
        ids.iter().copied(),
        |ids| GroupRequest::Share(ShareGroupRequest::BeginDelete(ids)),
        |reply| match reply {
            GroupReply::Share(ShareGroupReply::BeginDelete(states)) => Some(states),
            _ => None,
        },
        // Authorization and coordinator errors are reported later, when the group itself is deleted.
        |_, _| Ok(StateDeletion::default()),
    )
    .await?;
    let mut kept = BTreeMap::new();
    for (id, deleted) in ids.iter().zip(states) {
        let failed = match deleted {
            Err(error) => Some(error),
            Ok(deleted) if deleted.partitions.is_empty() => None,
            Ok(deleted) => {
                let outcomes = node::share_groups::delete_states(&broker.core, id, &deleted).await?;
                let flat = deleted.partitions.iter().flat_map(|(topic, all)| all.iter().map(|index| (*topic, *index)));
                node::share_groups::reload(&broker.core, id, flat).await;
                outcomes.values().find_map(|outcome| outcome.err()).map(|(error, _)| error)
            }
        };
        if let Some(error) = failed {
            kept.insert((*id).to_owned(), error);
        }
    }
    Ok(kept)
}
