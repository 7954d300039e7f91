//! Request handling while no records can be appended, because the disk is full or writes lag far behind.
//!
//! Members keep their sessions and read-only requests are served. A request that needs a record is rejected, and a
//! timer that needs one is postponed. Invariant: a rejected request leaves the groups unchanged.

use super::share::requests::ShareGroupRequest;
use super::{Group, GroupCoordinator, GroupRequest};
use crate::coordinator::{Context, Step, Ticket};
use crate::protocol::ErrorCode;

/// The state that a request may modify.
pub(super) enum Reach<'r> {
    Nothing,
    /// Only this group, and no offsets.
    Group(&'r str),
    /// Offsets or several groups; also used for requests that always write a record.
    More,
}

impl GroupRequest {
    pub(super) fn reach(&self) -> Reach<'_> {
        match self {
            GroupRequest::Fetch { .. }
            | GroupRequest::Describe(_)
            | GroupRequest::List { .. }
            | GroupRequest::ConsumerDescribe(_)
            | GroupRequest::Share(ShareGroupRequest::Describe(_) | ShareGroupRequest::Partitions(_)) => Reach::Nothing,
            GroupRequest::Join { request, .. } => Reach::Group(&request.group_id),
            GroupRequest::Sync(request) => Reach::Group(&request.group_id),
            GroupRequest::Heartbeat(request) => Reach::Group(&request.group_id),
            GroupRequest::Leave(request) => Reach::Group(&request.group_id),
            GroupRequest::ConsumerHeartbeat { request, .. } => Reach::Group(&request.group_id),
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => Reach::Group(&request.group_id),
            GroupRequest::Commit { .. }
            | GroupRequest::CommitInTransaction(_)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::Delete(_)
            | GroupRequest::Share(_) => Reach::More,
        }
    }

    /// Returns true if the request normally writes no records, and so need not wait until the log accepts appends.
    pub(crate) fn is_urgent(&self) -> bool {
        let is_heartbeat = matches!(
            self,
            GroupRequest::Heartbeat(_)
                | GroupRequest::ConsumerHeartbeat { .. }
                | GroupRequest::Share(ShareGroupRequest::Heartbeat { .. })
        );
        is_heartbeat || matches!(self.reach(), Reach::Nothing)
    }
}

impl GroupCoordinator {
    /// Handles a request without writing. Rejects it with COORDINATOR_NOT_AVAILABLE if it needs a record.
    pub(super) fn handle_without_room(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        request: GroupRequest,
    ) -> Step {
        let step = match request.reach() {
            Reach::Nothing => return self.decide(context, ticket, request),
            Reach::Group(id) => {
                let id = id.to_owned();
                self.attempt(context, &id, |groups, context| groups.decide(context, ticket, request))
            }
            Reach::More => None,
        };
        step.unwrap_or_else(|| Step::refused(ticket, ErrorCode::CoordinatorNotAvailable))
    }

    /// Runs `act` on group `id`. If that produces records, rolls the group back and returns `None`.
    pub(super) fn attempt(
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
        self.forget(id);
        if let Some(group) = before {
            self.restore(id, group);
        }
        None
    }

    pub(super) fn restore(&mut self, id: &str, group: Group) {
        let deadline = group.deadline();
        self.groups.insert(id.to_owned(), group);
        self.schedule(id, deadline);
        self.weigh(id);
    }
}
