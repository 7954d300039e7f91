//! Tracks the memory used by groups and rejects requests that would exceed the budget.
//!
//! When memory is exhausted, existing members keep their sessions, and read-only requests and timers are still
//! processed. Invariant: a rejected request leaves the groups unchanged.

use bytes::Bytes;
use engine_runtime::memory::heap::{block_bytes, entry_bytes, node_bytes, shared_bytes};
use engine_runtime::stats::limits::Limit;
use wire::protocol::ErrorCode;

use super::read_only::WriteScope;
use super::share::requests::ShareGroupRequest;
use super::sizes::GroupSize;
use super::{Client, Group, GroupCoordinator, GroupRequest};
use crate::{Context, Step, Ticket};

/// The most memory that a request can add to a group besides its data and the assignment, in bytes. It covers one new
/// member with the longest client id.
const GROWTH_BYTES: usize = 256 << 10;
/// The most memory that one byte of a subscription can take in a consumer group or share group.
const SUBSCRIPTION_GROWTH_FACTOR: usize = 40;
/// The most memory that each protocol of a JoinGroup request can add to a classic group besides its data, in bytes.
const PROTOCOL_GROWTH_BYTES: usize = 256;
/// The most memory that assigning a partition can add to a group, in bytes. A member's first partition of a topic takes
/// the most.
pub(super) const PARTITION_GROWTH_BYTES: usize = 1_500;

/// Memory of a group's entries in the coordinator's maps, in bytes, without its id.
const GROUP_BYTES: usize = entry_bytes::<String, Group>()
    + entry_bytes::<String, (usize, Option<GroupSize>)>()
    + 3 * entry_bytes::<String, u64>();
/// The copies of a group's id: in the group, and in the coordinator's five maps.
const GROUP_ID_COPIES: usize = 6;
/// Memory of the first nodes of the coordinator's maps, in bytes.
const ROOT_BYTES: usize = node_bytes::<String, Group>() + 6 * node_bytes::<String, u64>();

/// Returns the memory of the protocols of a classic member, in bytes.
pub(super) fn protocols_memory(protocols: &[(String, Bytes)]) -> usize {
    let contents = protocols.iter().map(|(name, metadata)| block_bytes(name.capacity()) + shared_bytes(metadata.len()));
    block_bytes(size_of_val(protocols)) + contents.sum::<usize>()
}

impl Client {
    /// Returns the memory of the strings, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        block_bytes(self.id.capacity()) + block_bytes(self.host.capacity())
    }
}

impl GroupRequest {
    /// Returns the error code for a request rejected because the coordinator is out of memory. The error is retriable,
    /// unless the member's metadata exceeds the maximum record size, in which case no retry could succeed.
    fn memory_error(&self, max_record_bytes: usize) -> ErrorCode {
        let min_metadata_bytes = match self {
            GroupRequest::Join { request, .. } => {
                request.protocols.iter().map(|protocol| protocol.metadata.len()).min().unwrap_or_default()
            }
            _ => 0,
        };
        if min_metadata_bytes > max_record_bytes {
            ErrorCode::UnknownServerError
        } else {
            ErrorCode::CoordinatorLoadInProgress
        }
    }
}

impl GroupCoordinator {
    /// Returns an upper limit on the memory use of all groups, offsets and baselines, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let root_bytes = if self.groups.is_empty() { 0 } else { ROOT_BYTES };
        root_bytes + self.total_group_bytes + self.offsets.memory_bytes() + self.baselines.bytes()
    }

    /// Returns the memory use of group `id` without its offsets, in bytes. A description of the group needs no more.
    pub(super) fn group_bytes(&self, id: &str) -> usize {
        self.group_usage.get(id).map_or(0, |(bytes, _)| *bytes)
    }

    /// Returns the most bytes that `request` can add to the memory use of group `id`.
    fn max_growth(&self, context: &Context<'_>, id: &str, request: &GroupRequest) -> usize {
        let group = self.groups.get(id);
        let is_consumer_group = matches!(group, Some(Group::Consumer(_)));
        let subscription_bytes = match request {
            GroupRequest::Join { request, .. } if is_consumer_group => super::routing::join_record_bytes(request),
            GroupRequest::Join { request, .. } => {
                let protocols = request.protocols.iter().map(|protocol| PROTOCOL_GROWTH_BYTES + protocol.name.len());
                let protocol_bytes: usize = protocols.sum();
                return GROWTH_BYTES
                    + 2 * super::routing::join_record_bytes(request)
                    + protocol_bytes
                    + self.group_bytes(id);
            }
            GroupRequest::Sync(request) => {
                let assignments = request.assignments.iter().map(|assigned| assigned.assignment.len());
                return GROWTH_BYTES + 3 * assignments.sum::<usize>() + self.group_bytes(id);
            }
            GroupRequest::ConsumerHeartbeat { request, client, resolved_regex, .. } => {
                let own_bytes = super::consumer::heartbeat_record_bytes(request, client);
                match (group, resolved_regex) {
                    (Some(Group::Consumer(group)), None) if group.is_keep_alive(request, client) => return 0,
                    // An upgrade parses the subscriptions of all members.
                    (Some(Group::Classic(_)), _) => own_bytes + self.group_bytes(id),
                    _ => own_bytes,
                }
            }
            GroupRequest::StreamsHeartbeat { request, client, .. } => {
                let group = match group {
                    Some(Group::Streams(group)) if group.is_keep_alive(request, client) => return 0,
                    Some(Group::Streams(group)) => Some(group),
                    _ => None,
                };
                return GROWTH_BYTES
                    + super::streams::max_growth(group, request, context.topics)
                    + self.group_bytes(id);
            }
            GroupRequest::Share(_) if self.is_share_keep_alive(context, request) => return 0,
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                request.subscribed_topic_names.iter().flatten().map(|name| name.len() + 2).sum()
            }
            _ => 0,
        };
        // A downgrade adds the record of the classic group, and a regex can match every topic.
        GROWTH_BYTES
            + SUBSCRIPTION_GROWTH_FACTOR * subscription_bytes
            + PARTITION_GROWTH_BYTES * context.topics.partition_count()
            + self.group_bytes(id)
    }

    /// Handles a request, or rejects it if it would exceed the memory budget.
    pub(super) fn handle_within_memory(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        request: GroupRequest,
    ) -> Step {
        if !self.is_from_existing_client(&request) {
            context.exclude_reserved_memory();
        }
        match request.write_scope() {
            WriteScope::ReadOnly => self.dispatch(context, ticket, request),
            WriteScope::Group(_) if matches!(request, GroupRequest::Heartbeat(_)) => {
                self.dispatch(context, ticket, request)
            }
            WriteScope::Group(id) => {
                let id = id.to_owned();
                self.handle_with_rollback(context, ticket, &id, request)
            }
            // A commit checks the memory for its offsets itself, and may create a group.
            WriteScope::Unrestricted => {
                let id = match &request {
                    GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                        Some(request.group_id.to_string())
                    }
                    GroupRequest::CommitInTransaction { request, .. } => Some(request.group_id.to_string()),
                    GroupRequest::MirrorOffsets(request) => Some(request.group.clone()),
                    _ => None,
                };
                let id = id.filter(|id| !self.group_usage.contains_key(id));
                let step = self.dispatch(context, ticket, request);
                id.into_iter().for_each(|id| self.update_memory_usage(&id));
                step
            }
        }
    }

    /// Returns true if the request comes from an existing group member, or commits offsets for an existing group. A
    /// static member that restarts is an existing member.
    ///
    /// Part of the coordinator's memory is reserved for such requests, so that new clients cannot starve existing ones.
    fn is_from_existing_client(&self, request: &GroupRequest) -> bool {
        let is_member = |group: &str, member: &str, instance: Option<&str>| {
            self.groups.get(group).is_some_and(|group| {
                match_group!(
                    group,
                    group => !member.is_empty() || group.static_member_id(instance).is_some(),
                    group => group.has_member(member, instance)
                )
            })
        };
        match request {
            GroupRequest::Join { request, .. } => {
                is_member(&request.group_id, &request.member_id, request.group_instance_id.as_deref())
            }
            GroupRequest::ConsumerHeartbeat { request, .. } => {
                is_member(&request.group_id, &request.member_id, request.instance_id.as_deref())
            }
            GroupRequest::StreamsHeartbeat { request, .. } => {
                is_member(&request.group_id, &request.member_id, request.instance_id.as_deref())
            }
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                is_member(&request.group_id, &request.member_id, None)
            }
            GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                self.groups.contains_key(&*request.group_id)
            }
            GroupRequest::CommitInTransaction { request, .. } => self.groups.contains_key(&*request.group_id),
            GroupRequest::Share(ShareGroupRequest::AlterOffsets { group, .. }) => self.groups.contains_key(group),
            GroupRequest::MirrorOffsets(request) => self.groups.contains_key(&request.group),
            _ => true,
        }
    }

    fn handle_with_rollback(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        id: &str,
        request: GroupRequest,
    ) -> Step {
        let growth = self.max_growth(context, id, &request);
        let may_exceed = growth > context.memory_left;
        let memory_error = request.memory_error(context.max_record_bytes);
        // A streams group also keeps state that no record holds.
        let may_grow_without_records =
            !request.bypasses_backpressure() || growth > 0 && matches!(request, GroupRequest::StreamsHeartbeat { .. });
        let before = if may_exceed { self.groups.get(id).cloned() } else { None };
        let bytes_before = self.total_group_bytes;
        let step = self.dispatch(context, ticket, request);
        if may_grow_without_records || !step.records.is_empty() {
            self.update_memory_usage(id);
        }
        if !may_exceed || self.total_group_bytes <= bytes_before.saturating_add(context.memory_left) {
            return step;
        }
        // Roll back. The step's replies are discarded, so their requests remain pending.
        self.remove_group(id);
        if let Some(group) = before {
            self.restore(id, group);
        }
        Step::rejected(ticket, memory_error)
    }

    /// Recomputes the memory estimate and the size of a group that was changed or removed.
    pub(super) fn update_memory_usage(&mut self, id: &str) {
        let usage = self.groups.get_mut(id).map(|group| (group.measure(id), group.size()));
        let before = match usage {
            Some(usage) => self.group_usage.insert(id.to_owned(), usage),
            None => self.group_usage.remove(id),
        };
        let ((bytes_before, size_before), (bytes, size)) = (before.unwrap_or_default(), usage.unwrap_or_default());
        self.total_group_bytes = self.total_group_bytes - bytes_before + bytes;
        self.sizes.update(id, size_before, size);
    }

    /// Returns the number of members and the id of the largest group to which `limit` applies.
    pub fn largest_group(&self, limit: Limit) -> Option<(usize, &str)> {
        self.sizes.largest(limit)
    }
}

impl Group {
    /// Frees the group's empty maps, and returns an upper limit on its memory use, in bytes.
    fn measure(&mut self, id: &str) -> usize {
        let bytes = match_group!(self, group => group.measure());
        GROUP_BYTES + GROUP_ID_COPIES * block_bytes(id.len()) + bytes
    }
}

#[cfg(test)]
mod tests;
