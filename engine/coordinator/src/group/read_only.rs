//! Handles group requests while the coordinator cannot append to its log, because the disk is full or writes lag far
//! behind.
//!
//! Members keep their sessions and read-only requests are served. A request that would write a record is rejected, and
//! a timeout that would write one is postponed. Invariant: a rejected request leaves the groups unchanged.

use wire::protocol::ErrorCode;

use super::share::requests::ShareGroupRequest;
use super::{Group, GroupCoordinator, GroupRequest};
use crate::{Context, Step, Ticket};

/// How much of the group coordinator's state a request may modify. Used to decide whether the request can run when
/// memory or disk space is short.
pub(super) enum WriteScope<'r> {
    ReadOnly,
    /// The request may modify only the group with this id. It does not change committed offsets.
    Group(&'r str),
    /// The request needs full write access to the group coordinator. This applies in any of these cases:
    ///
    /// - It may modify committed offsets.
    /// - It may modify several groups.
    /// - It always writes to the coordinator's log.
    Unrestricted,
}

impl GroupRequest {
    pub(super) fn write_scope(&self) -> WriteScope<'_> {
        match self {
            GroupRequest::Fetch { .. }
            | GroupRequest::Describe(_)
            | GroupRequest::List { .. }
            | GroupRequest::Positions(_)
            | GroupRequest::Measure(_)
            | GroupRequest::ConsumerDescribe(_)
            | GroupRequest::StreamsDescribe(_)
            | GroupRequest::Share(ShareGroupRequest::Describe(_) | ShareGroupRequest::Partitions(_)) => {
                WriteScope::ReadOnly
            }
            GroupRequest::Join { request, .. } => WriteScope::Group(&request.group_id),
            GroupRequest::Sync(request) => WriteScope::Group(&request.group_id),
            GroupRequest::Heartbeat(request) => WriteScope::Group(&request.group_id),
            GroupRequest::Leave(request) => WriteScope::Group(&request.group_id),
            GroupRequest::ConsumerHeartbeat { request, .. } => WriteScope::Group(&request.group_id),
            GroupRequest::StreamsHeartbeat { request, .. } => WriteScope::Group(&request.group_id),
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => WriteScope::Group(&request.group_id),
            GroupRequest::Share(ShareGroupRequest::AlterOffsets { group, .. }) => WriteScope::Group(group),
            GroupRequest::Commit { .. }
            | GroupRequest::RestoreOffsets(_)
            | GroupRequest::MirrorOffsets(_)
            | GroupRequest::CommitInTransaction { .. }
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::Delete(_)
            | GroupRequest::ContinueDelete { .. }
            | GroupRequest::SetBaselines(_)
            | GroupRequest::Share(_) => WriteScope::Unrestricted,
        }
    }

    /// Returns true if the request may be handled immediately even while writes to the coordinator's log are backed up.
    /// This holds for heartbeats and read-only requests, which normally write no records.
    pub(crate) fn bypasses_backpressure(&self) -> bool {
        let is_heartbeat = matches!(
            self,
            GroupRequest::Heartbeat(_)
                | GroupRequest::ConsumerHeartbeat { .. }
                | GroupRequest::StreamsHeartbeat { .. }
                | GroupRequest::Share(ShareGroupRequest::Heartbeat { .. })
        );
        is_heartbeat || matches!(self.write_scope(), WriteScope::ReadOnly)
    }
}

impl GroupCoordinator {
    /// Handles a request while the log cannot accept appends. Rejects it with COORDINATOR_NOT_AVAILABLE if it would
    /// have to write a record.
    pub(super) fn handle_read_only(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        request: GroupRequest,
    ) -> Step {
        let step = match request.write_scope() {
            WriteScope::ReadOnly => return self.dispatch(context, ticket, request),
            // A classic heartbeat never writes a record.
            WriteScope::Group(_) if matches!(request, GroupRequest::Heartbeat(_)) => {
                return self.dispatch(context, ticket, request);
            }
            WriteScope::Group(_) if self.is_share_keep_alive(context, &request) => {
                return self.dispatch(context, ticket, request);
            }
            WriteScope::Group(id) => {
                let id = id.to_owned();
                self.try_without_records(context, &id, |groups, context| {
                    groups.handle_within_memory(context, ticket, request)
                })
            }
            WriteScope::Unrestricted => None,
        };
        step.unwrap_or_else(|| Step::rejected(ticket, ErrorCode::CoordinatorNotAvailable))
    }

    /// Runs `act` on group `id`, and keeps its effects only if it writes no log records. Otherwise restores the group's
    /// previous state and returns `None`. Used while the coordinator cannot append to its log.
    pub(super) fn try_without_records(
        &mut self,
        context: &mut Context<'_>,
        id: &str,
        act: impl FnOnce(&mut GroupCoordinator, &mut Context<'_>) -> Step,
    ) -> Option<Step> {
        let before = self.groups.get(id).cloned();
        let step = act(self, context);
        if step.records.is_empty() {
            return Some(step);
        }
        // Roll back. The step's replies are discarded, so their requests remain pending.
        self.remove_group(id);
        if let Some(group) = before {
            self.restore(id, group);
        }
        None
    }

    pub(super) fn restore(&mut self, id: &str, group: Group) {
        let deadline = group.deadline();
        self.groups.insert(id.to_owned(), group);
        self.schedule(id, deadline);
        self.update_memory_usage(id);
    }
}
