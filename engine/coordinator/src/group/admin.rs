//! Admin requests that describe, list and delete groups.

use std::collections::BTreeSet;

use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_describe::DescribedGroup as DescribedConsumerGroup;
use wire::protocol::messages::delete_groups::DeletableGroupResult;
use wire::protocol::messages::describe_groups::DescribedGroup;
use wire::protocol::messages::list_groups::ListedGroup;

use super::{Group, GroupContext, GroupCoordinator, GroupReply, GroupRequest};
use crate::{Context, Step, Ticket};

impl GroupCoordinator {
    pub(super) fn describe(&self, id: &str) -> DescribedGroup<'static> {
        match self.groups.get(id) {
            Some(Group::Classic(group)) => group.describe(),
            other => DescribedGroup {
                error_code: ErrorCode::GroupIdNotFound.code(),
                error_message: Some(not_found_message(id, other.is_some(), "classic").into()),
                group_id: id.to_owned().into(),
                group_state: "Dead".into(),
                ..Default::default()
            },
        }
    }

    pub(super) fn describe_consumer(&self, id: &str, context: &Context<'_>) -> DescribedConsumerGroup<'static> {
        match self.groups.get(id) {
            _ if id.is_empty() => {
                DescribedConsumerGroup { error_code: ErrorCode::InvalidGroupId.code(), ..Default::default() }
            }
            Some(Group::Consumer(group)) => group.describe(&self.config, context.topics),
            other => DescribedConsumerGroup {
                error_code: ErrorCode::GroupIdNotFound.code(),
                error_message: Some(not_found_message(id, other.is_some(), "consumer").into()),
                group_id: id.to_owned().into(),
                ..Default::default()
            },
        }
    }

    pub(super) fn list(&self, states: &BTreeSet<String>, types: &BTreeSet<String>) -> Vec<ListedGroup<'static>> {
        let is_wanted =
            |wanted: &BTreeSet<String>, name: &str| wanted.is_empty() || wanted.contains(&name.to_ascii_lowercase());
        let listed = self.groups.iter().map(|(id, group)| {
            let (protocol_type, state, group_type) = match_group!(
                group,
                group => (group.protocol_type().unwrap_or_default(), group.state().name(), "classic"),
                group => (group.type_name(), group.state(), group.type_name())
            );
            ListedGroup {
                group_id: id.clone().into(),
                protocol_type: protocol_type.to_owned().into(),
                group_state: state.into(),
                group_type: group_type.into(),
            }
        });
        listed.filter(|group| is_wanted(states, &group.group_state) && is_wanted(types, &group.group_type)).collect()
    }

    /// Deletes the groups in `ids` that follow those for which `results` has an entry. If the step fills up, the
    /// request continues in a further step.
    pub(super) fn delete(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        ticket: Ticket,
        ids: Vec<String>,
        mut results: Vec<DeletableGroupResult<'static>>,
    ) {
        while let Some(id) = ids.get(results.len()) {
            let error = match self.groups.get(id) {
                None => ErrorCode::GroupIdNotFound,
                Some(group) if !group.is_empty() => ErrorCode::NonEmptyGroup,
                Some(_) => {
                    self.offsets.remove_group(id, step);
                    self.delete_if_empty(context, step, id);
                    if self.groups.contains_key(id) {
                        step.continuation = Some(GroupRequest::ContinueDelete { ids, results });
                        return;
                    }
                    ErrorCode::None
                }
            };
            let group_id = id.clone().into();
            results.push(DeletableGroupResult { group_id, error_code: error.code(), ..Default::default() });
        }
        step.reply(ticket, GroupReply::Delete(results));
    }

    /// Deletes a group that has no members, with its baselines. The group stays if the step fills up first.
    pub(super) fn delete_if_empty(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
        if !self.groups.get(id).is_some_and(Group::is_empty) {
            return;
        }
        self.baselines.remove_if(id, step, |_| true);
        match self.groups.get_mut(id) {
            _ if step.is_full() => return,
            None => return,
            Some(group) => group.write_tombstones(&mut GroupContext { context, config: &self.config, step }),
        }
        self.remove_group(id);
    }
}

pub(super) fn not_found_message(id: &str, has_other_type: bool, kind: &str) -> String {
    if has_other_type { format!("Group {id} is not a {kind} group.") } else { format!("Group {id} not found.") }
}
