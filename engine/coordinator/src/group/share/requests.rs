//! The share group requests of the group coordinator, and their routing to the group.

use std::collections::BTreeSet;

use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequestTopic, AlterShareGroupOffsetsResponseTopic,
};
use wire::protocol::messages::delete_share_group_offsets::DeleteShareGroupOffsetsResponseTopic;
use wire::protocol::messages::share_group_describe::DescribedGroup;
use wire::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use wire::protocol::{ErrorCode, Uuid};

use crate::group::admin::not_found_message;
use crate::group::assignor::Assignment;
use crate::group::membership::{MEMBER_RECORD_OVERHEAD_BYTES, check_record_size};
use crate::group::share::offsets::Initialization;
use crate::group::share::offsets::StateDeletion;
use crate::group::share::{self, Share, ShareGroup};
use crate::group::{Client, Group, GroupContext, GroupCoordinator, GroupError, GroupReply, GroupRequest};
use crate::{Context, Step, Ticket};

/// A share group request to the group coordinator.
#[derive(Debug)]
pub enum ShareGroupRequest {
    /// ShareGroupHeartbeat: a member joins, leaves or keeps its session alive.
    Heartbeat {
        /// The decoded request.
        request: ShareGroupHeartbeatRequest<'static>,
        /// The client that sent the request.
        client: Client,
    },
    /// ShareGroupDescribe for these group ids. The reply keeps their order.
    Describe(Vec<String>),
    /// Tells a share group whether the share coordinators succeeded in creating its delivery state for some partitions.
    Initialized {
        /// The group id.
        group: String,
        /// The partitions whose delivery state the share coordinators were asked to create.
        partitions: Assignment,
        /// Whether the share coordinators created the partitions' delivery state.
        succeeded: bool,
    },
    /// Lists the partitions for which the share coordinators store a group's delivery state. Holds the group id.
    Partitions(String),
    /// Starts AlterShareGroupOffsets, which sets new start offsets for an empty group. Creates a missing group.
    AlterOffsets {
        /// The group id.
        group: String,
        /// The new start offsets, by topic and partition.
        topics: Vec<AlterShareGroupOffsetsRequestTopic<'static>>,
    },
    /// Starts DeleteShareGroupOffsets, which deletes an empty group's offsets for some topics.
    BeginDeleteOffsets {
        /// The group id.
        group: String,
        /// The names of the topics whose offsets are deleted.
        topics: Vec<String>,
    },
    /// Completes DeleteShareGroupOffsets. Tells the group that the share coordinators have deleted its delivery state
    /// for the given topics.
    FinishDeleteOffsets {
        /// The group id.
        group: String,
        /// The ids of the topics for which the share coordinators have deleted the group's delivery state.
        topics: BTreeSet<Uuid>,
    },
    /// Starts DeleteGroups for these group ids. The reply lists, for each group, the partitions whose delivery state
    /// the share coordinators must delete first. The list is empty for a group that is unknown or is not a share group.
    BeginDelete(Vec<String>),
}

/// The reply to a `ShareGroupRequest`.
#[derive(Debug, Clone, PartialEq)]
pub enum ShareGroupReply {
    /// The ShareGroupHeartbeat response, and any partitions whose delivery state the share coordinators must create
    /// before they can be assigned.
    Heartbeat(ShareGroupHeartbeatResponse<'static>, Option<Initialization>),
    /// One description per requested group.
    Describe(Vec<DescribedGroup<'static>>),
    /// Acknowledges an `Initialized` or `FinishDeleteOffsets` request. These requests return no data.
    Done,
    /// The partitions for which the share coordinators store the group's delivery state.
    Partitions(Assignment),
    /// The AlterShareGroupOffsets response and the group's new start offsets. The caller sends the response after the
    /// share coordinators have stored those offsets.
    AlterOffsets(Result<(Vec<AlterShareGroupOffsetsResponseTopic<'static>>, Initialization), GroupError>),
    /// The result of starting DeleteShareGroupOffsets. The first value has an error entry for each topic with no
    /// offsets to delete. The second lists the partitions whose delivery state the share coordinators must now delete.
    BeginDeleteOffsets(Result<(Vec<DeleteShareGroupOffsetsResponseTopic<'static>>, StateDeletion), GroupError>),
    /// The result of starting DeleteGroups. For each group, lists the partitions whose delivery state the share
    /// coordinators must delete first.
    BeginDelete(Vec<Result<StateDeletion, ErrorCode>>),
}

impl GroupCoordinator {
    pub(in crate::group) fn handle_share(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        ticket: Ticket,
        request: ShareGroupRequest,
    ) {
        let reply = match request {
            ShareGroupRequest::Heartbeat { request, client } => {
                let result = self.share_heartbeat(context, step, &request, &client);
                let (response, initialization) = result.unwrap_or_else(|GroupError(error, reason)| {
                    let error_code = error.code();
                    let error_message = Some(reason.into());
                    (ShareGroupHeartbeatResponse { error_code, error_message, ..Default::default() }, None)
                });
                ShareGroupReply::Heartbeat(response, initialization)
            }
            ShareGroupRequest::Describe(ids) => {
                ShareGroupReply::Describe(ids.iter().map(|id| self.describe_share(id, context)).collect())
            }
            ShareGroupRequest::Initialized { group, partitions, succeeded } => {
                self.with_share_group(context, step, &group, |group, cx| {
                    group.initialized(cx, &partitions, succeeded);
                });
                ShareGroupReply::Done
            }
            ShareGroupRequest::Partitions(group) => ShareGroupReply::Partitions(match self.groups.get(&group) {
                Some(Group::Share(group)) => group.initialized_partitions(),
                _ => Assignment::new(),
            }),
            ShareGroupRequest::AlterOffsets { group: id, topics } => {
                if !self.groups.contains_key(&id) {
                    self.groups.insert(id.clone(), Group::Share(ShareGroup::new(&id)));
                }
                let altered = self.with_share_group(context, step, &id, |group, cx| group.alter_offsets(cx, &topics));
                self.remove_if_unused(&id);
                ShareGroupReply::AlterOffsets(self.with_error_message(&id, altered))
            }
            ShareGroupRequest::BeginDeleteOffsets { group: id, topics } => {
                let started =
                    self.with_share_group(context, step, &id, |group, cx| group.begin_delete_offsets(cx, &topics));
                if matches!(started, Some(Ok(_))) {
                    self.remove_baselines(step, &id, &topics.iter().map(String::as_str).collect());
                }
                ShareGroupReply::BeginDeleteOffsets(self.with_error_message(&id, started))
            }
            ShareGroupRequest::FinishDeleteOffsets { group, topics } => {
                self.with_share_group(context, step, &group, |group, cx| group.finish_delete_offsets(cx, &topics));
                ShareGroupReply::Done
            }
            ShareGroupRequest::BeginDelete(ids) => {
                let begin = |id: &String| {
                    let started = self.with_share_group(context, step, id, |group, cx| group.begin_delete(cx));
                    started.unwrap_or(Ok(StateDeletion::default()))
                };
                ShareGroupReply::BeginDelete(ids.iter().map(begin).collect())
            }
        };
        step.reply(ticket, GroupReply::Share(reply));
    }

    /// Returns true if `request` is a ShareGroupHeartbeat that needs neither a record nor memory.
    pub(in crate::group) fn is_share_keep_alive(&self, context: &Context<'_>, request: &GroupRequest) -> bool {
        let GroupRequest::Share(ShareGroupRequest::Heartbeat { request, client }) = request else { return false };
        let Some(Group::Share(group)) = self.groups.get(&*request.group_id) else { return false };
        group.is_keep_alive(context, request, client)
    }

    fn with_share_group<T>(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        id: &str,
        act: impl FnOnce(&mut ShareGroup, &mut GroupContext<'_, '_>) -> T,
    ) -> Option<T> {
        let Some(Group::Share(group)) = self.groups.get_mut(id) else { return None };
        let result = act(group, &mut GroupContext { context, config: &self.config, step });
        self.update_memory_usage(id);
        Some(result)
    }

    /// Adds a message for the client to the error code of a failed share group operation. A `result` of `None` means
    /// that there is no share group `id`, and becomes GROUP_ID_NOT_FOUND.
    fn with_error_message<T>(&self, id: &str, result: Option<Result<T, ErrorCode>>) -> Result<T, GroupError> {
        match result {
            Some(Ok(value)) => Ok(value),
            Some(Err(error @ ErrorCode::NonEmptyGroup)) => Err(GroupError(error, "The group is not empty.".to_owned())),
            Some(Err(error)) => {
                Err(GroupError(error, "The group's partitions exceed the maximum record size.".to_owned()))
            }
            None => Err(GroupError(ErrorCode::GroupIdNotFound, self.share_group_not_found_message(id))),
        }
    }

    fn share_group_not_found_message(&self, id: &str) -> String {
        not_found_message(id, self.groups.contains_key(id), "share")
    }

    fn share_heartbeat(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &ShareGroupHeartbeatRequest<'static>,
        client: &Client,
    ) -> Result<(ShareGroupHeartbeatResponse<'static>, Option<Initialization>), GroupError> {
        let id = &*request.group_id;
        share::check_heartbeat(request)?;
        let names = request.subscribed_topic_names.iter().flatten().map(|name| name.len() + 2);
        let ids = [id, &*request.member_id, request.rack_id.as_deref().unwrap_or_default(), &*client.id].map(str::len);
        check_record_size(names.chain(ids).sum::<usize>() + MEMBER_RECORD_OVERHEAD_BYTES, context.max_record_bytes)?;
        if request.member_epoch == 0 && !self.groups.contains_key(id) {
            self.groups.insert(id.to_owned(), Group::Share(ShareGroup::new(id)));
        }
        self.with_member::<Share, _>(context, step, [id, &request.member_id], |group, cx| {
            group.heartbeat(cx, request, client)
        })
    }

    fn describe_share(&self, id: &str, context: &Context<'_>) -> DescribedGroup<'static> {
        match self.groups.get(id) {
            _ if id.is_empty() => DescribedGroup { error_code: ErrorCode::InvalidGroupId.code(), ..Default::default() },
            Some(Group::Share(group)) => group.describe(context.topics),
            _ => DescribedGroup {
                error_code: ErrorCode::GroupIdNotFound.code(),
                error_message: Some(self.share_group_not_found_message(id).into()),
                group_id: id.to_owned().into(),
                ..Default::default()
            },
        }
    }
}
