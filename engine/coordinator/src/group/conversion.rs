//! Converts a group between the classic protocol and the consumer protocol.

use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

use super::classic::{self, ClassicGroup};
use super::consumer::ConsumerGroup;
use super::consumer::regexes::{ResolvedRegex, check_regex};
use super::{Group, GroupContext, GroupCoordinator, GroupError};
use crate::{Context, Step};

impl GroupCoordinator {
    /// Replaces an empty consumer group or streams group with a classic group, so that a classic member can join.
    pub(super) fn convert_empty_to_classic(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
        if let Some(group @ (Group::Consumer(_) | Group::Streams(_))) = self.groups.get_mut(id)
            && group.is_empty()
        {
            let mut cx = GroupContext { context, config: &self.config, step };
            let empty_since = group.retention_start(0).unwrap_or(cx.context.wall_clock_ms);
            group.write_tombstones(&mut cx);
            let mut classic = ClassicGroup::new(id);
            // The join may fail, or its client may never return with its member id.
            if self.offsets.has_any(id) {
                classic.store_empty_since(&mut cx, empty_since);
            }
            self.groups.insert(id.to_owned(), Group::Classic(classic));
        }
    }

    /// Converts a KIP-848 consumer group to a classic group if all remaining members use the classic protocol.
    ///
    /// `is_replaced` means that a classic member has just replaced the last KIP-848 member and inherited its
    /// assignment. The rebalance that normally follows the conversion can then be skipped.
    pub(super) fn downgrade_if_classic(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        id: &str,
        is_replaced: bool,
    ) {
        let mut cx = GroupContext { context, config: &self.config, step };
        match self.groups.remove(id) {
            Some(Group::Consumer(group)) if group.can_downgrade(&cx) => {
                let group = group.into_classic(&mut cx, is_replaced);
                let deadline = group.deadline();
                self.groups.insert(id.to_owned(), Group::Classic(group));
                self.schedule(id, deadline);
            }
            Some(group) => drop(self.groups.insert(id.to_owned(), group)),
            None => {}
        }
    }

    /// Creates the consumer group for a joining member, or converts the existing classic group.
    pub(super) fn ensure_consumer_group(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &ConsumerGroupHeartbeatRequest<'static>,
        resolved_regex: Option<&ResolvedRegex>,
    ) -> Result<(), GroupError> {
        let id = &*request.group_id;
        let mut cx = GroupContext { context, config: &self.config, step };
        let group = match self.groups.get_mut(id) {
            Some(Group::Consumer(_) | Group::Share(_) | Group::Streams(_)) => return Ok(()),
            // A running member of the source's group has followed its address. Only this error makes it join again.
            Some(Group::Classic(_)) if request.member_epoch > 0 && self.offsets.is_mirrored(id) => {
                return Err(GroupError(ErrorCode::UnknownMemberId, format!("The group {id} has moved here.")));
            }
            _ if request.member_epoch != 0 => {
                return Err(GroupError(ErrorCode::GroupIdNotFound, format!("Consumer group {id} not found.")));
            }
            other => {
                // Validate the regex first, so that a rejected heartbeat does not convert the group.
                check_regex(resolved_regex, cx.context.max_record_bytes)?;
                match other {
                    Some(Group::Classic(group)) if group.state() == classic::ClassicGroupState::Empty => {
                        cx.step.records.push(group.tombstone());
                        ConsumerGroup::new(id)
                    }
                    Some(Group::Classic(group)) => ConsumerGroup::from_classic(&mut cx, group)?,
                    _ => ConsumerGroup::new(id),
                }
            }
        };
        let deadline = group.deadline();
        self.groups.insert(id.to_owned(), Group::Consumer(group));
        self.schedule(id, deadline);
        Ok(())
    }
}
