//! Tracks the memory used by groups and rejects requests that would exceed the budget.
//!
//! When memory is exhausted, existing members keep their sessions, and read-only requests and timers are still
//! processed. Invariant: a rejected request leaves the groups unchanged.

use super::share::requests::ShareGroupRequest;
use super::without_room::Reach;
use super::{Group, GroupCoordinator, GroupRequest};
use crate::coordinator::{Context, Step, Ticket};
use crate::protocol::ErrorCode;
use crate::protocol::messages::offset_commit::OffsetCommitRequest;
use crate::protocol::messages::txn_offset_commit::TxnOffsetCommitRequest;

/// Fixed allowance for the growth of a group from one request, in bytes. Covers a new member and its broker-computed
/// assignment.
const GROWTH_BYTES: usize = 64 << 10;

impl GroupRequest {
    /// Estimates by how many bytes this request can grow its group. A broker-computed assignment may add slightly more.
    fn growth(&self) -> usize {
        let named = match self {
            GroupRequest::Join { request, .. } => super::joined_bytes(request),
            GroupRequest::Sync(request) => request.assignments.iter().map(|assigned| assigned.assignment.len()).sum(),
            GroupRequest::ConsumerHeartbeat { request, .. } => super::heartbeat_bytes(request),
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                request.subscribed_topic_names.iter().flatten().map(|name| name.len() + 2).sum()
            }
            _ => 0,
        };
        GROWTH_BYTES + 4 * named
    }

    /// Returns the error for a request that exceeds the memory budget. The error is retriable unless the request could
    /// never fit in a record.
    fn refusal(&self, largest_record: usize) -> ErrorCode {
        let least = match self {
            GroupRequest::Join { request, .. } => {
                request.protocols.iter().map(|protocol| protocol.metadata.len()).min().unwrap_or_default()
            }
            _ => 0,
        };
        if least > largest_record { ErrorCode::UnknownServerError } else { ErrorCode::CoordinatorLoadInProgress }
    }
}

impl GroupCoordinator {
    /// Returns the estimated memory use of all groups and offsets, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.weight + self.offsets.memory_bytes()
    }

    /// Handles a request, or rejects it if it would exceed the memory budget.
    pub(super) fn handle_within_memory(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        request: GroupRequest,
    ) -> Step {
        if !self.knows(&request) {
            context.leave_memory_to_known();
        }
        match request.reach() {
            Reach::Nothing => self.decide(context, ticket, request),
            Reach::Group(_) if matches!(request, GroupRequest::Heartbeat(_)) => self.decide(context, ticket, request),
            Reach::Group(id) => {
                let id = id.to_owned();
                self.let_group_grow(context, ticket, &id, request)
            }
            Reach::More if self.growth_of_offsets(&request) > context.memory_left => {
                Step::refused(ticket, ErrorCode::CoordinatorLoadInProgress)
            }
            Reach::More => {
                let id = match &request {
                    GroupRequest::Commit { request, .. } => Some(request.group_id.to_string()),
                    GroupRequest::CommitInTransaction(request) => Some(request.group_id.to_string()),
                    _ => None,
                };
                let step = self.decide(context, ticket, request);
                id.into_iter().for_each(|id| self.weigh(&id));
                step
            }
        }
    }

    /// Returns true if the request may use the memory reserve: it comes from an existing member or, for an offset
    /// commit, concerns an existing group.
    fn knows(&self, request: &GroupRequest) -> bool {
        let knows_member = |group: &str, member: &str| match self.groups.get(group) {
            Some(Group::Classic(_)) => !member.is_empty(),
            Some(Group::Consumer(group)) => group.deadline_of(member).is_some(),
            Some(Group::Share(group)) => group.deadline_of(member).is_some(),
            None => false,
        };
        match request {
            GroupRequest::Join { request, .. } => knows_member(&request.group_id, &request.member_id),
            GroupRequest::ConsumerHeartbeat { request, .. } => knows_member(&request.group_id, &request.member_id),
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                knows_member(&request.group_id, &request.member_id)
            }
            GroupRequest::Commit { request, .. } => self.groups.contains_key(&*request.group_id),
            GroupRequest::CommitInTransaction(request) => self.groups.contains_key(&*request.group_id),
            _ => true,
        }
    }

    fn let_group_grow(&mut self, context: &mut Context<'_>, ticket: Ticket, id: &str, request: GroupRequest) -> Step {
        let is_near = request.growth() > context.memory_left;
        let refusal = request.refusal(context.largest_record);
        let is_heartbeat = request.is_urgent();
        let before = if is_near { self.groups.get(id).cloned() } else { None };
        let weight_before = self.weight;
        let step = self.decide(context, ticket, request);
        if !is_heartbeat || !step.records.is_empty() {
            self.weigh(id);
        }
        if !is_near || self.weight <= weight_before.saturating_add(context.memory_left) {
            return step;
        }
        // Roll back. The step's replies are discarded, so their requests remain pending.
        self.forget(id);
        if let Some(group) = before {
            self.restore(id, group);
        }
        Step::refused(ticket, refusal)
    }

    /// Returns the maximum number of bytes by which the request can grow the stored offsets.
    fn growth_of_offsets(&self, request: &GroupRequest) -> usize {
        match request {
            GroupRequest::Commit { request, .. } => self.growth_of_commit(request),
            GroupRequest::CommitInTransaction(request) => self.growth_of_commit_in_transaction(request),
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

    /// Recomputes the memory estimate of a group that was changed or removed.
    pub(super) fn weigh(&mut self, id: &str) {
        let weight = self.groups.get(id).map(|group| group.memory_bytes(id));
        let before = match weight {
            Some(weight) => self.weights.insert(id.to_owned(), weight),
            None => self.weights.remove(id),
        };
        self.weight = self.weight - before.unwrap_or(0) + weight.unwrap_or(0);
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
