//! Tracks the memory used by groups and rejects requests that would exceed the budget.
//!
//! When memory is exhausted, existing members keep their sessions, and read-only requests and timers are still
//! processed. Invariant: a rejected request leaves the groups unchanged.

use super::read_only::WriteScope;
use super::share::requests::ShareGroupRequest;
use super::{Group, GroupCoordinator, GroupRequest};
use crate::coordinator::{Context, Step, Ticket};
use crate::protocol::ErrorCode;
use crate::protocol::messages::offset_commit::OffsetCommitRequest;
use crate::protocol::messages::txn_offset_commit::TxnOffsetCommitRequest;
use crate::stats::limits::Limit;

/// The fixed part of the estimate of how much memory a request can add to a group, in bytes. It covers one new member
/// and its broker-computed assignment. The data in the request is counted on top.
const GROWTH_BYTES: usize = 64 << 10;

impl GroupRequest {
    /// Estimates how many bytes this request can add to the memory use of the group that it addresses. The actual
    /// increase may be slightly higher if the broker computes a new assignment.
    fn growth(&self) -> usize {
        let request_bytes = match self {
            GroupRequest::Join { request, .. } => super::join_record_bytes(request),
            GroupRequest::Sync(request) => request.assignments.iter().map(|assigned| assigned.assignment.len()).sum(),
            GroupRequest::ConsumerHeartbeat { request, .. } => super::heartbeat_record_bytes(request),
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                request.subscribed_topic_names.iter().flatten().map(|name| name.len() + 2).sum()
            }
            _ => 0,
        };
        GROWTH_BYTES + 4 * request_bytes
    }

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
    /// Returns the estimated memory use of all groups, offsets and baselines, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.total_group_bytes + self.offsets.memory_bytes() + self.baselines.bytes()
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
            WriteScope::Unrestricted if self.growth_of_offsets(&request) > context.memory_left => {
                Step::rejected(ticket, ErrorCode::CoordinatorLoadInProgress)
            }
            WriteScope::Unrestricted => {
                let id = match &request {
                    GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                        Some(request.group_id.to_string())
                    }
                    GroupRequest::CommitInTransaction { request, .. } => Some(request.group_id.to_string()),
                    _ => None,
                };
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
        let is_member = |group: &str, member: &str, instance: Option<&str>| match self.groups.get(group) {
            Some(Group::Classic(group)) => !member.is_empty() || group.static_member_id(instance).is_some(),
            Some(Group::Consumer(group)) => group.has_member(member, instance),
            Some(Group::Share(group)) => group.deadline_of(member).is_some(),
            None => false,
        };
        match request {
            GroupRequest::Join { request, .. } => {
                is_member(&request.group_id, &request.member_id, request.group_instance_id.as_deref())
            }
            GroupRequest::ConsumerHeartbeat { request, .. } => {
                is_member(&request.group_id, &request.member_id, request.instance_id.as_deref())
            }
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                is_member(&request.group_id, &request.member_id, None)
            }
            GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                self.groups.contains_key(&*request.group_id)
            }
            GroupRequest::CommitInTransaction { request, .. } => self.groups.contains_key(&*request.group_id),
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
        let may_exceed = request.growth() > context.memory_left;
        let memory_error = request.memory_error(context.max_record_bytes);
        let is_heartbeat = request.bypasses_backpressure();
        let before = if may_exceed { self.groups.get(id).cloned() } else { None };
        let bytes_before = self.total_group_bytes;
        let step = self.dispatch(context, ticket, request);
        if !is_heartbeat || !step.records.is_empty() {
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

    /// Returns the maximum bytes of extra memory needed to store the offsets that the request commits. Returns 0 if it
    /// is not an offset commit.
    fn growth_of_offsets(&self, request: &GroupRequest) -> usize {
        match request {
            GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                self.growth_of_commit(request)
            }
            GroupRequest::CommitInTransaction { request, .. } => self.growth_of_commit_in_transaction(request),
            _ => 0,
        }
    }

    fn growth_of_commit(&self, request: &OffsetCommitRequest<'_>) -> usize {
        let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |part| (topic, part)));
        let growth = partitions.map(|(topic, part)| {
            let metadata = part.committed_metadata.as_ref().map_or(0, |metadata| metadata.len());
            self.offsets.growth(&request.group_id, &topic.name, part.partition_index, metadata, false)
        });
        growth.sum()
    }

    fn growth_of_commit_in_transaction(&self, request: &TxnOffsetCommitRequest<'_>) -> usize {
        let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |part| (topic, part)));
        let growth = partitions.map(|(topic, part)| {
            let metadata = part.committed_metadata.as_ref().map_or(0, |metadata| metadata.len());
            self.offsets.growth(&request.group_id, &topic.name, part.partition_index, metadata, true)
        });
        growth.sum()
    }

    /// Recomputes the memory estimate and the size of a group that was changed or removed.
    pub(super) fn update_memory_usage(&mut self, id: &str) {
        let usage = self.groups.get(id).map(|group| (group.memory_bytes(id), group.size()));
        let before = match usage {
            Some(usage) => self.group_usage.insert(id.to_owned(), usage),
            None => self.group_usage.remove(id),
        };
        let ((bytes_before, size_before), (bytes, size)) = (before.unwrap_or_default(), usage.unwrap_or_default());
        self.total_group_bytes = self.total_group_bytes - bytes_before + bytes;
        self.sizes.update(id, size_before, size);
    }

    /// Returns the number of members and the id of the largest group to which `limit` applies.
    pub(crate) fn largest_group(&self, limit: Limit) -> Option<(usize, &str)> {
        self.sizes.largest(limit)
    }
}

impl Group {
    /// Returns the group's estimated memory use, in bytes.
    fn memory_bytes(&self, id: &str) -> usize {
        let bytes = match self {
            Group::Classic(group) => group.memory_bytes(),
            // The record size already includes the group id and a fixed overhead per member.
            Group::Consumer(group) => 2 * group.size_bytes() as usize,
            Group::Share(group) => 2 * group.size_bytes() as usize,
        };
        GROUP_BYTES + 4 * id.len() + bytes
    }
}

/// Estimated memory use of an empty group, in bytes.
const GROUP_BYTES: usize = 600;

#[cfg(test)]
mod tests;
