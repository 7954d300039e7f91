//! Validates each request and passes it to its group, in that group's protocol.

use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberResponse};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::classic::ClassicGroup;
use super::consumer::regexes::{LookupMode, RegexLookup, ResolvedRegex};
use super::consumer::{self, Consumer};
use super::membership::{self, MEMBER_RECORD_OVERHEAD_BYTES, Membership, Protocol, check_record_size};
use super::{Client, Group, GroupContext, GroupCoordinator, GroupError, GroupReply, GroupRequest, admin};
use crate::{Context, Reply, Step, Ticket};

impl GroupCoordinator {
    /// Handles a group request, and returns the records to append and the replies to send. Rejects the request if it
    /// needs more memory or disk space than is available.
    pub(crate) fn handle(&mut self, context: &mut Context<'_>, ticket: Ticket, request: GroupRequest) -> Step {
        if !context.has_space {
            return self.handle_read_only(context, ticket, request);
        }
        let changing = self.group_with_changing_topics(&request);
        let bytes_before = self.memory_bytes();
        let mut step = self.handle_within_memory(context, ticket, request);
        if let Some((id, _)) = changing.filter(|(_, needs_no_record)| *needs_no_record || !step.records.is_empty()) {
            context.memory_left = context.memory_left.saturating_sub(self.memory_bytes().saturating_sub(bytes_before));
            self.update_baselines(context, &mut step, &id);
        }
        step
    }

    pub(super) fn dispatch(&mut self, context: &mut Context<'_>, ticket: Ticket, request: GroupRequest) -> Step {
        let mut step = Step::default();
        match request {
            GroupRequest::Join { request, version, client } => {
                self.join(context, &mut step, ticket, &request, version, client);
            }
            GroupRequest::Sync(request) => self.sync(context, &mut step, ticket, &request),
            GroupRequest::Heartbeat(request) => {
                let error = self.heartbeat(context, &mut step, &request);
                step.reply(ticket, GroupReply::Heartbeat(error));
            }
            GroupRequest::Leave(request) => {
                let reply = self.leave(context, &mut step, &request);
                step.reply(ticket, reply);
            }
            GroupRequest::Commit { request, version } => {
                let reply = self.commit(context, &mut step, &request, version);
                step.reply(ticket, reply);
            }
            GroupRequest::RestoreOffsets(request) => {
                if let Some(reply) = self.restore_offsets(context, &mut step, request) {
                    step.reply(ticket, reply);
                }
            }
            GroupRequest::MirrorOffsets(request) => {
                let reply = self.mirror_offsets(context, &mut step, &request);
                step.reply(ticket, reply);
            }
            GroupRequest::CommitInTransaction { request, version } => {
                let reply = self.commit_in_transaction(context, &mut step, &request, version);
                step.reply(ticket, reply);
            }
            GroupRequest::Fetch { request, stable, max_bytes } => {
                let reply = self.fetch(context.topics, &request, stable, max_bytes);
                step.reply(ticket, reply);
            }
            GroupRequest::DeleteOffsets(request) => match self.delete_offsets(&mut step, &request) {
                Some(reply) => step.reply(ticket, reply),
                None => step.continuation = Some(GroupRequest::DeleteOffsets(request)),
            },
            GroupRequest::Describe(ids) => {
                let groups = ids.iter().map(|id| self.describe(id)).collect();
                step.reply(ticket, GroupReply::Describe(groups));
            }
            GroupRequest::List { states, types } => {
                let listed = self.list(&states, &types);
                step.reply(ticket, GroupReply::List(listed));
            }
            GroupRequest::Delete(ids) => self.delete(context, &mut step, ticket, ids, Vec::new()),
            GroupRequest::ContinueDelete { ids, results } => self.delete(context, &mut step, ticket, ids, results),
            GroupRequest::Measure(ids) => {
                step.reply(ticket, GroupReply::Measure(ids.iter().map(|id| self.group_bytes(id)).collect()));
            }
            GroupRequest::ConsumerHeartbeat { request, client, resolved_regex, .. } => {
                let result =
                    self.consumer_heartbeat(context, &mut step, &request, (&client, resolved_regex.as_deref()));
                let response = result.unwrap_or_else(|GroupError(error, reason)| ConsumerGroupHeartbeatResponse {
                    error_code: error.code(),
                    error_message: Some(reason.into()),
                    ..Default::default()
                });
                step.reply(ticket, GroupReply::ConsumerHeartbeat(response));
            }
            GroupRequest::ConsumerDescribe(ids) => {
                let groups = ids.iter().map(|id| self.describe_consumer(id, context)).collect();
                step.reply(ticket, GroupReply::ConsumerDescribe(groups));
            }
            GroupRequest::Share(request) => self.handle_share(context, &mut step, ticket, request),
            GroupRequest::StreamsHeartbeat { request, version, client } => {
                let reply = self.streams_heartbeat(context, &mut step, &request, (&client, version));
                step.reply(ticket, GroupReply::StreamsHeartbeat(Box::new(reply.unwrap_or_else(Into::into))));
            }
            GroupRequest::StreamsDescribe(ids) => {
                step.reply(
                    ticket,
                    GroupReply::StreamsDescribe(ids.iter().map(|id| self.describe_streams(id)).collect()),
                );
            }
            GroupRequest::Positions(id) => {
                step.reply(ticket, GroupReply::Positions(self.positions_of(context.topics, &id)));
            }
            GroupRequest::SetBaselines(topics) => {
                topics.iter().for_each(|offsets| self.baselines.set_offsets(context, &mut step, offsets));
                step.reply(ticket, GroupReply::SetBaselines);
            }
        }
        step
    }

    /// Runs `act` on a group and reschedules the group's timer. Returns `None` if the group does not exist.
    pub(super) fn with_group<T>(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        id: &str,
        act: impl FnOnce(&mut Group, &mut GroupContext<'_, '_>) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(id)?;
        let result = act(group, &mut GroupContext { context, config: &self.config, step });
        let deadline = group.deadline();
        self.schedule(id, deadline);
        Some(result)
    }

    /// Runs `act`, the heartbeat of a member, on a group with protocol `P`.
    pub(super) fn with_member<P: Protocol, T>(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        [id, member_id]: [&str; 2],
        act: impl FnOnce(&mut Membership<P>, &mut GroupContext<'_, '_>) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let group = match self.groups.get_mut(id).map(P::of) {
            Some(Some(group)) => group,
            Some(None) => {
                return membership::fail(ErrorCode::GroupIdNotFound, admin::not_found_message(id, true, P::NAME));
            }
            None => {
                let (initial, rest) = P::NAME.split_at(1);
                let reason = format!("{}{rest} group {id} not found.", initial.to_uppercase());
                return membership::fail(ErrorCode::GroupIdNotFound, reason);
            }
        };
        let members = group.len();
        let result = act(group, &mut GroupContext { context, config: &self.config, step });
        let deadline = group.deadline_of(member_id);
        let has_shrunk = group.len() < members;
        self.schedule_by(id, deadline);
        if has_shrunk {
            self.downgrade_if_classic(context, step, id, false);
        }
        self.remove_if_unused(id);
        result
    }

    pub(super) fn join(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        ticket: Ticket,
        request: &JoinGroupRequest<'static>,
        version: i16,
        client: Client,
    ) {
        let id = &*request.group_id;
        let reject = |step: &mut Step, error: ErrorCode| {
            let member_id = request.member_id.clone();
            let response = JoinGroupResponse { error_code: error.code(), member_id, ..Default::default() };
            step.reply(ticket, GroupReply::Join(response));
        };
        let timeouts = self.config.min_session_timeout_ms..=self.config.max_session_timeout_ms;
        if id.is_empty() {
            return reject(step, ErrorCode::InvalidGroupId);
        }
        if !timeouts.contains(&request.session_timeout_ms) {
            return reject(step, ErrorCode::InvalidSessionTimeout);
        }
        if !self.groups.contains_key(id) {
            if !request.member_id.is_empty() {
                return reject(step, ErrorCode::UnknownMemberId);
            }
            self.groups.insert(id.to_owned(), Group::Classic(ClassicGroup::new(id)));
        }
        self.convert_empty_to_classic(context, step, id);
        let joined = self.with_group(context, step, id, |group, cx| match group {
            Group::Classic(group) => {
                group.join(cx, ticket, request, version, client);
                Ok(())
            }
            Group::Consumer(group) => {
                check_record_size(join_record_bytes(request) + client.id.len(), cx.context.max_record_bytes)?;
                group.join(cx, ticket, request, version, &client)
            }
            Group::Share(_) | Group::Streams(_) => Err(GroupError(ErrorCode::InconsistentGroupProtocol, String::new())),
        });
        if let Some(Err(GroupError(error, _))) = joined {
            let response = JoinGroupResponse { error_code: error.code(), ..Default::default() };
            step.reply(ticket, GroupReply::Join(response));
        }
        self.downgrade_if_classic(context, step, id, true);
        self.remove_if_unused(id);
    }

    /// Prepares a search for the topics that match the subscription regex of a ConsumerGroupHeartbeat. If the request
    /// has no regex, the member's current one is used.
    ///
    /// Returns the search for the caller to run, and whether the heartbeat must wait for its result. Returns `None` if
    /// no search is needed.
    pub(crate) fn regex_lookup(&mut self, now_ms: u64, request: &GroupRequest) -> Option<(RegexLookup, LookupMode)> {
        let GroupRequest::ConsumerHeartbeat { request, visible, resolved_regex: None, .. } = request else {
            return None;
        };
        if request.member_epoch < 0 {
            return None;
        }
        let group = match self.groups.get_mut(&*request.group_id) {
            Some(Group::Consumer(group)) => Some(group),
            _ => None,
        };
        let known = || group.as_ref()?.regex_of(&request.member_id);
        let regex = request.subscribed_topic_regex.as_deref().or_else(known).filter(|regex| !regex.is_empty())?;
        let regex = regex.to_owned();
        let refresh_ms = self.config.consumer.regex_refresh_ms;
        let wait =
            group.map_or(Some(LookupMode::Blocking), |group| group.begin_regex_lookup(&regex, now_ms, refresh_ms))?;
        Some((RegexLookup::new(&request.group_id, &regex, visible), wait))
    }

    /// Gives a consumer group the result of a background search for the topics that match one of its subscription
    /// regexes. A result that needs more than `memory_left` bytes counts as a failure.
    pub(crate) fn store_resolved_regex(&mut self, resolved_regex: ResolvedRegex, memory_left: usize) {
        let id = resolved_regex.group().to_owned();
        if let Some(Group::Consumer(group)) = self.groups.get_mut(&id) {
            group.store_resolved_regex(resolved_regex, memory_left);
            self.update_memory_usage(&id);
        }
    }

    /// Handles ConsumerGroupHeartbeat, upgrading a classic group of consumers to a consumer group if necessary.
    fn consumer_heartbeat(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &ConsumerGroupHeartbeatRequest<'static>,
        (client, resolved_regex): (&Client, Option<&ResolvedRegex>),
    ) -> Result<ConsumerGroupHeartbeatResponse<'static>, GroupError> {
        let id = &*request.group_id;
        consumer::check_heartbeat(&self.config, request)?;
        check_record_size(consumer::heartbeat_record_bytes(request, client), context.max_record_bytes)?;
        self.ensure_consumer_group(context, step, request, resolved_regex)?;
        self.with_member::<Consumer, _>(context, step, [id, &request.member_id], |group, cx| {
            group.heartbeat(cx, request, client, resolved_regex)
        })
    }

    pub(super) fn sync(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        ticket: Ticket,
        request: &SyncGroupRequest<'static>,
    ) {
        let synced = self.with_group(context, step, &request.group_id, |group, cx| {
            match group {
                Group::Classic(group) => group.sync(cx, ticket, request),
                Group::Consumer(group) => group.sync(cx, ticket, request),
                Group::Share(_) | Group::Streams(_) => return false,
            }
            true
        });
        if synced != Some(true) {
            let error =
                if request.group_id.is_empty() { ErrorCode::InvalidGroupId } else { ErrorCode::UnknownMemberId };
            let response = SyncGroupResponse { error_code: error.code(), ..Default::default() };
            step.reply(ticket, GroupReply::Sync(response));
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &HeartbeatRequest<'_>,
    ) -> ErrorCode {
        if request.group_id.is_empty() {
            return ErrorCode::InvalidGroupId;
        }
        match self.groups.get_mut(&*request.group_id) {
            // A heartbeat only extends the session, so the existing timer is still early enough.
            Some(Group::Classic(group)) => group.heartbeat(context.now_ms, request),
            Some(Group::Consumer(group)) => {
                let error = group.classic_heartbeat(&mut GroupContext { context, config: &self.config, step }, request);
                let deadline = group.deadline_of(&request.member_id);
                self.schedule_by(&request.group_id, deadline);
                error
            }
            Some(Group::Share(_) | Group::Streams(_)) | None => ErrorCode::UnknownMemberId,
        }
    }

    pub(super) fn leave(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &LeaveGroupRequest<'static>,
    ) -> Reply {
        if request.group_id.is_empty() {
            return Reply::Rejected(ErrorCode::InvalidGroupId);
        }
        if let Some(Group::Consumer(group)) = self.groups.get(&*request.group_id)
            && group.max_removal_bytes(request.members.len()) > context.max_step_bytes()
        {
            return Reply::Rejected(ErrorCode::UnknownServerError);
        }
        let members = self.with_group(context, step, &request.group_id, |group, cx| match group {
            Group::Classic(group) => group.leave(cx, &request.members),
            Group::Consumer(group) => group.leave_classic(cx, &request.members),
            Group::Share(_) | Group::Streams(_) => Vec::new(),
        });
        let members = members.filter(|members| !members.is_empty() || request.members.is_empty());
        let unknown = || {
            let member = request.members.iter().map(|identity| MemberResponse {
                member_id: identity.member_id.clone(),
                group_instance_id: identity.group_instance_id.clone(),
                error_code: ErrorCode::UnknownMemberId.code(),
            });
            member.collect()
        };
        let members = members.unwrap_or_else(unknown);
        self.downgrade_if_classic(context, step, &request.group_id, false);
        self.remove_if_unused(&request.group_id);
        GroupReply::Leave(LeaveGroupResponse { members, ..Default::default() }).into()
    }
}

/// Estimates the size in bytes of the log record that stores a member who joins a KIP-848 consumer group with this
/// classic JoinGroup request.
pub(super) fn join_record_bytes(request: &JoinGroupRequest<'_>) -> usize {
    // Count the metadata twice: the topic names in it are also stored separately.
    let protocols = request.protocols.iter().map(|protocol| protocol.name.len() + 2 * protocol.metadata.len() + 8);
    protocols.sum::<usize>() + request.group_id.len() + MEMBER_RECORD_OVERHEAD_BYTES
}
