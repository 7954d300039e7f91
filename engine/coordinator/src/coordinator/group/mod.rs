//! The group coordinator: the groups and committed offsets of one `__consumer_offsets` partition.
//!
//! This module validates requests and routes them to their group. `classic` implements the protocol with client-side
//! assignment, [`consumer`] the protocol with broker-side assignment (KIP-848), [`share`] share groups (KIP-932),
//! and [`streams`] streams groups (KIP-1071). The last three share `membership`. A group exists as long as it has
//! members, offsets or a record in the log.
//!
//! Invariant: after each request, the group has a timer at or before its next deadline.

/// Evaluates `$all` with `$name` bound to the contents of any [`Group`], or else `$classic` for a classic group and
/// `$other` for the types that share [`Membership`].
macro_rules! match_group {
    ($group:expr, $name:pat => $all:expr) => {
        match_group!($group, $name => $all, $name => $all)
    };
    ($group:expr, $classic_name:pat => $classic:expr, $name:pat => $other:expr) => {
        match $group {
            Group::Classic($classic_name) => $classic,
            Group::Consumer($name) => $other,
            Group::Share($name) => $other,
            Group::Streams($name) => $other,
        }
    };
}

mod admin;
pub mod assignor;
pub mod baselines;
pub(crate) mod classic;
pub mod config;
pub mod consumer;
pub mod interval;
mod membership;
mod memory;
pub mod mirrored;
mod offset_requests;
pub mod positions;
mod read_only;
mod records;
mod replay;
pub mod share;
mod sizes;
mod snapshot;
pub mod streams;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use baselines::{BaselineOffsets, Baselines};
use classic::ClassicGroup;
use config::GroupConfig;
use consumer::regexes::{LookupMode, RegexLookup, ResolvedRegex, check_regex};
use consumer::{Consumer, ConsumerGroup};
use engine_runtime::memory::heap::release_if_empty;
use membership::{MEMBER_RECORD_OVERHEAD_BYTES, Membership, Protocol, check_record_size};
use positions::GroupPositions;
use share::ShareGroup;
use share::requests::{ShareGroupReply, ShareGroupRequest};
use sizes::{GroupSize, GroupSizes};
use snapshot::SnapshotCursor;
use streams::{StreamsGroup, StreamsHeartbeatReply};
use wire::protocol::messages::consumer_group_describe::DescribedGroup as DescribedConsumerGroup;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use wire::protocol::messages::delete_groups::DeletableGroupResult;
use wire::protocol::messages::describe_groups::DescribedGroup;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberResponse};
use wire::protocol::messages::list_groups::ListedGroup;
use wire::protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use wire::protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use wire::protocol::messages::streams_group_describe::DescribedGroup as DescribedStreamsGroup;
use wire::protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use wire::protocol::{ErrorCode, Uuid};

use super::offsets::Offsets;
use super::snapshots::SnapshotScheduler;
use super::{Context, Reply, Step, Ticket};

/// The total memory of the groups whose timers one step handles, in bytes. It limits the work and the replies.
const MAX_TICK_BYTES: usize = 4 << 20;

/// The client that sent a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Client {
    /// The client id from the request header.
    pub id: String,
    /// The client's address with a leading slash, as Java formats it.
    pub host: String,
}

/// The error code and message with which a group request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupError(pub ErrorCode, pub String);

/// A predicate that returns true if the client is authorized to see the named topic.
type TopicPredicate = dyn Fn(&str) -> bool + Send + Sync;

/// The topics that a client is authorized to see. Supplied by the request handler.
#[derive(Clone, Default)]
pub struct VisibleTopics(Option<Arc<TopicPredicate>>);

impl VisibleTopics {
    /// Creates a filter that lets a client see only the topics for which `may_see` returns true. The answers of
    /// `may_see` are not cached.
    pub fn only(may_see: impl Fn(&str) -> bool + Send + Sync + 'static) -> VisibleTopics {
        VisibleTopics(Some(Arc::new(may_see)))
    }

    /// Returns true if the client is authorized to see `topic`.
    pub(crate) fn contains(&self, topic: &str) -> bool {
        self.0.as_ref().is_none_or(|may_see| may_see(topic))
    }
}

impl fmt::Debug for VisibleTopics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_none() { "Visible(all)" } else { "Visible(some)" })
    }
}

/// A request to the group coordinator: a client request, or the part of one that concerns a single group.
#[derive(Debug)]
pub enum GroupRequest {
    /// JoinGroup: a classic member joins or rejoins.
    Join {
        /// The decoded request.
        request: JoinGroupRequest<'static>,
        /// The API version of the request.
        version: i16,
        /// The client that sent the request.
        client: Client,
    },
    /// SyncGroup: a classic member requests its assignment.
    Sync(SyncGroupRequest<'static>),
    /// Heartbeat: a classic member keeps its session alive.
    Heartbeat(HeartbeatRequest<'static>),
    /// LeaveGroup, normalized to the batched form of version 3 and later.
    Leave(LeaveGroupRequest<'static>),
    /// OffsetCommit. The caller has checked that the topics exist.
    Commit {
        /// The decoded request.
        request: OffsetCommitRequest<'static>,
        /// The API version of the request.
        version: i16,
    },
    /// Commits offsets from a backup, for the partitions in which the group has none. The group may have members. The
    /// reply is that of an OffsetCommit.
    RestoreOffsets(OffsetCommitRequest<'static>),
    /// Stores offsets that a mirror has copied.
    MirrorOffsets(Box<mirrored::MirroredOffsets>),
    /// TxnOffsetCommit. The caller has checked that the transaction is open and that the topics exist.
    CommitInTransaction {
        /// The decoded request.
        request: TxnOffsetCommitRequest<'static>,
        /// The API version of the request.
        version: i16,
    },
    /// OffsetFetch for one group.
    Fetch {
        /// The group's part of the request.
        request: OffsetFetchRequestGroup<'static>,
        /// The request's `require_stable` flag: the client must wait for offsets that are pending in open transactions.
        stable: bool,
        /// Maximum size of the offsets in the response, in bytes. A larger result fails with INVALID_REQUEST.
        max_bytes: usize,
    },
    /// OffsetDelete. The caller has checked that the topics exist.
    DeleteOffsets(OffsetDeleteRequest<'static>),
    /// DescribeGroups for these classic group ids. The reply keeps their order.
    Describe(Vec<String>),
    /// ListGroups, filtered by state and type. An empty filter matches every group.
    List {
        /// The group states to include, in lower case.
        states: Arc<BTreeSet<String>>,
        /// The group types to include, in lower case.
        types: Arc<BTreeSet<String>>,
    },
    /// DeleteGroups for these group ids. The reply keeps their order.
    Delete(Vec<String>),
    /// The remainder of a `Delete` request that has filled a step.
    ContinueDelete {
        /// All group ids of the request.
        ids: Vec<String>,
        /// The results for the first groups.
        results: Vec<DeletableGroupResult<'static>>,
    },
    /// Asks how much memory a description of each of these groups can need. The reply keeps their order.
    Measure(Vec<String>),
    /// ConsumerGroupHeartbeat (KIP-848): a member joins, leaves or keeps its session alive.
    ConsumerHeartbeat {
        /// The decoded request.
        request: ConsumerGroupHeartbeatRequest<'static>,
        /// The client that sent the request.
        client: Client,
        /// The topics that the client is authorized to see.
        visible: VisibleTopics,
        /// The topics that match the member's subscription regex, if they were looked up before this heartbeat is
        /// handled. That happens only for a regex that is new to the group. Otherwise `None`.
        resolved_regex: Option<Box<ResolvedRegex>>,
    },
    /// ConsumerGroupDescribe for these group ids. The reply keeps their order.
    ConsumerDescribe(Vec<String>),
    /// A share group request.
    Share(ShareGroupRequest),
    /// StreamsGroupHeartbeat (KIP-1071). The caller has checked the names of the topology's topics.
    StreamsHeartbeat {
        /// The decoded request.
        request: Box<StreamsGroupHeartbeatRequest<'static>>,
        /// The API version of the request.
        version: i16,
        /// The client that sent the request.
        client: Client,
    },
    /// StreamsGroupDescribe for these group ids. The reply keeps their order.
    StreamsDescribe(Vec<String>),
    /// Asks for the committed offsets and baselines of the group with this id.
    Positions(String),
    /// Stores the offsets of baselines.
    SetBaselines(Vec<BaselineOffsets>),
}

/// The reply to the `GroupRequest` variant of the same name.
#[derive(Debug, Clone, PartialEq)]
pub enum GroupReply {
    /// The reply to [`GroupRequest::MirrorOffsets`].
    MirrorOffsets {
        /// True if the group has members or commits of its own, so that some offsets were left out.
        is_in_use: bool,
    },
    /// The JoinGroup response.
    Join(JoinGroupResponse<'static>),
    /// The SyncGroup response.
    Sync(SyncGroupResponse<'static>),
    /// The error code of the Heartbeat response.
    Heartbeat(ErrorCode),
    /// The LeaveGroup response.
    Leave(LeaveGroupResponse<'static>),
    /// The OffsetCommit response.
    Commit(OffsetCommitResponse<'static>),
    /// The TxnOffsetCommit response.
    CommitInTransaction(TxnOffsetCommitResponse<'static>),
    /// One group's part of the OffsetFetch response. The response has a size limit, and the `usize` is the number of
    /// bytes left for further groups.
    Fetch(OffsetFetchResponseGroup<'static>, usize),
    /// The OffsetDelete response.
    DeleteOffsets(OffsetDeleteResponse<'static>),
    /// One description per requested classic group.
    Describe(Vec<DescribedGroup<'static>>),
    /// The matching groups, sorted by group id.
    List(Vec<ListedGroup<'static>>),
    /// One deletion result per requested group.
    Delete(Vec<DeletableGroupResult<'static>>),
    /// The bytes for each requested group, or 0 if it does not exist.
    Measure(Vec<usize>),
    /// The ConsumerGroupHeartbeat response.
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse<'static>),
    /// One description per requested consumer group.
    ConsumerDescribe(Vec<DescribedConsumerGroup<'static>>),
    /// The reply to a share group request.
    Share(ShareGroupReply),
    /// The StreamsGroupHeartbeat response, and the topics to create.
    StreamsHeartbeat(Box<StreamsHeartbeatReply>),
    /// One description per requested streams group.
    StreamsDescribe(Vec<DescribedStreamsGroup<'static>>),
    /// The group's positions, or `None` if the group does not exist.
    Positions(Option<GroupPositions>),
    /// The offsets are stored.
    SetBaselines,
}

/// The inputs and the output buffer for one operation on a group.
pub(crate) struct GroupContext<'a, 'c> {
    /// Time, topic metadata and randomness.
    pub context: &'a mut Context<'c>,
    /// The group coordinator's settings.
    pub config: &'a GroupConfig,
    /// The output of the group operation: the log records to append and the replies to send.
    pub step: &'a mut Step,
}

#[derive(Debug, Clone)]
pub(crate) enum Group {
    Classic(ClassicGroup),
    Consumer(ConsumerGroup),
    Share(ShareGroup),
    Streams(StreamsGroup),
}

impl Group {
    fn deadline(&self) -> Option<u64> {
        match_group!(self, group => group.deadline())
    }

    fn is_empty(&self) -> bool {
        match_group!(self, group => group.state() == classic::ClassicGroupState::Empty, group => group.is_empty())
    }

    fn is_subscribed_to(&self, topic: &str) -> bool {
        match_group!(self, group => group.is_subscribed_to(topic))
    }

    /// Writes the tombstones that delete an empty group.
    fn write_tombstones(&mut self, cx: &mut GroupContext<'_, '_>) {
        match_group!(self, group => cx.step.records.push(group.tombstone()), group => group.write_tombstones(cx));
    }

    /// Returns the time from which `offsets.retention.minutes` is counted for an offset committed at
    /// `commit_timestamp`: the later of that time and the time at which the group became empty. Returns `None` if
    /// offsets cannot expire in the group's current state, for example while a classic group is rebalancing.
    fn retention_start(&self, commit_timestamp: i64) -> Option<i64> {
        match self {
            Group::Classic(group) => group.retention_start(commit_timestamp),
            Group::Consumer(group) => group.retention_start(commit_timestamp),
            Group::Streams(group) => group.retention_start(commit_timestamp),
            // A share group has only baselines.
            Group::Share(_) => Some(commit_timestamp),
        }
    }
}

/// The coordinator for the groups of one `__consumer_offsets` partition.
pub struct GroupCoordinator {
    config: GroupConfig,
    groups: BTreeMap<String, Group>,
    offsets: Offsets,
    baselines: Baselines,
    /// Estimated memory use of each group in bytes, excluding offsets, and the group's entry in `sizes`.
    /// `total_group_bytes` is the sum of the bytes.
    group_usage: BTreeMap<String, (usize, Option<GroupSize>)>,
    total_group_bytes: usize,
    sizes: GroupSizes,
    /// When to check each group for expired timeouts, as (time, group id). A check may be scheduled earlier than
    /// necessary, but never later.
    timers: BTreeSet<(u64, String)>,
    /// The time of each group's next timeout check, by group id. Used to find the group's entry in `timers`, which is
    /// ordered by time.
    scheduled: BTreeMap<String, u64>,
    /// The time of the next check for expired offsets.
    expire_at: Option<u64>,
    /// The id of the group with which the check in progress continues.
    expiry_cursor: Option<String>,
    snapshots: SnapshotScheduler,
    /// The group and member at which the current snapshot resumes. A snapshot writes all groups to the log again, a few
    /// at a time, so that older records can be deleted.
    snapshot_cursor: SnapshotCursor,
    commit_search: Option<mirrored::CommitSearch>,
}

impl GroupCoordinator {
    /// Creates a coordinator without groups or offsets. After its log has grown by `snapshot_after_bytes`, it writes
    /// its whole state to the log again, so that older records can be deleted.
    pub(crate) fn new(config: GroupConfig, snapshot_after_bytes: u64) -> GroupCoordinator {
        GroupCoordinator {
            commit_search: None,
            config,
            groups: BTreeMap::new(),
            offsets: Offsets::default(),
            baselines: Baselines::default(),
            group_usage: BTreeMap::new(),
            total_group_bytes: 0,
            sizes: GroupSizes::default(),
            timers: BTreeSet::new(),
            scheduled: BTreeMap::new(),
            expire_at: None,
            expiry_cursor: None,
            snapshots: SnapshotScheduler::new(snapshot_after_bytes),
            snapshot_cursor: SnapshotCursor::default(),
        }
    }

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

    fn dispatch(&mut self, context: &mut Context<'_>, ticket: Ticket, request: GroupRequest) -> Step {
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
    fn with_group<T>(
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
    fn with_member<P: Protocol, T>(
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

    /// Ensures that the group's timer fires no later than `deadline`.
    fn schedule_by(&mut self, id: &str, deadline: Option<u64>) {
        let is_earlier = |deadline: u64| self.scheduled.get(id).is_none_or(|at| deadline < *at);
        if deadline.is_some_and(is_earlier) {
            self.schedule(id, deadline);
        }
    }

    fn schedule(&mut self, id: &str, deadline: Option<u64>) {
        if let Some(at) = self.scheduled.remove(id) {
            self.timers.remove(&(at, id.to_owned()));
        }
        if let Some(deadline) = deadline {
            self.scheduled.insert(id.to_owned(), deadline);
            self.timers.insert((deadline, id.to_owned()));
        }
    }

    fn remove_group(&mut self, id: &str) {
        self.schedule(id, None);
        self.groups.remove(id);
        self.update_memory_usage(id);
        release_if_empty(&mut self.groups);
        release_if_empty(&mut self.group_usage);
    }

    /// Removes the group from memory if it has no members, no committed offsets and no records in `__consumer_offsets`.
    fn remove_if_unused(&mut self, id: &str) {
        let is_unused = self.groups.get(id).is_some_and(|group| match_group!(group, group => group.is_unused()));
        if is_unused && !self.offsets.has_any(id) {
            self.remove_group(id);
        }
    }
}

/// Handlers for the requests with which clients join, stay in and leave groups.
impl GroupCoordinator {
    fn join(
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

    /// Replaces an empty consumer group or streams group with a classic group, so that a classic member can join.
    fn convert_empty_to_classic(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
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
    fn downgrade_if_classic(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str, is_replaced: bool) {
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

    /// Creates the consumer group for a joining member, or converts the existing classic group.
    fn ensure_consumer_group(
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

    fn sync(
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

    fn heartbeat(&mut self, context: &mut Context<'_>, step: &mut Step, request: &HeartbeatRequest<'_>) -> ErrorCode {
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

    fn leave(&mut self, context: &mut Context<'_>, step: &mut Step, request: &LeaveGroupRequest<'static>) -> Reply {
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
fn join_record_bytes(request: &JoinGroupRequest<'_>) -> usize {
    // Count the metadata twice: the topic names in it are also stored separately.
    let protocols = request.protocols.iter().map(|protocol| protocol.name.len() + 2 * protocol.metadata.len() + 8);
    protocols.sum::<usize>() + request.group_id.len() + MEMBER_RECORD_OVERHEAD_BYTES
}

/// Methods that handle expired timers and react to topic changes.
impl GroupCoordinator {
    /// Processes expired group timers, and runs offset expiration and snapshots when they are due.
    pub(crate) fn tick(&mut self, context: &mut Context<'_>) -> Step {
        let mut step = Step::default();
        let now_ms = context.now_ms;
        let due = self.timers.iter().take_while(|(at, _)| *at <= now_ms).map(|(_, id)| id.clone());
        let mut bytes = 0;
        for id in Vec::from_iter(due) {
            // The remaining timers stay due. Without space, each gets its turn, because the first ones may stay due.
            if context.has_space && (step.is_full() || bytes > MAX_TICK_BYTES) {
                break;
            }
            bytes += self.group_bytes(&id);
            if context.has_space {
                self.tick_group(context, &mut step, &id);
                self.update_baselines(context, &mut step, &id);
                continue;
            }
            let ticked = self.try_without_records(context, &id, |groups, context| {
                let mut step = Step::default();
                groups.tick_group(context, &mut step, &id);
                step
            });
            step.replies.extend(ticked.into_iter().flat_map(|ticked| ticked.replies));
        }
        if !context.has_space {
            return step;
        }
        if self.expire_at.is_some_and(|at| at <= now_ms) {
            let has_more = !context.clock_is_suspect && self.continue_expiry(context, &mut step);
            self.expire_at = Some(now_ms + if has_more { 1 } else { self.config.retention_check_interval_ms });
        }
        if self.snapshots.is_due(now_ms) {
            self.continue_snapshot(context, &mut step);
        }
        step
    }

    fn tick_group(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
        let has_shrunk = self.with_group(context, step, id, |group, cx| {
            let size = group.size();
            match_group!(&mut *group, group => group.tick(cx));
            group.size() != size
        });
        if has_shrunk == Some(true) {
            self.downgrade_if_classic(context, step, id, false);
        }
        self.update_memory_usage(id);
        self.remove_if_unused(id);
    }

    /// Returns when [`GroupCoordinator::tick`] should next be called.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let timer = self.timers.first().map(|(at, _)| *at);
        timer.into_iter().chain(self.expire_at).chain(self.snapshots.next_deadline()).min()
    }

    /// Handles a change to the cluster's topics: notifies all groups, and deletes the committed offsets of deleted
    /// topics. The offsets are deleted even if a new topic already has the same name.
    ///
    /// `removed` lists the deleted topics by name and id. If it is `None`, every topic with offsets is checked against
    /// the current metadata. If the step is full, the caller must repeat the call.
    pub(crate) fn topics_changed(&mut self, context: &mut Context<'_>, removed: Option<&[(String, Uuid)]>) -> Step {
        let mut step = Step::default();
        match removed {
            Some([]) => {}
            Some(removed) => {
                let names = BTreeSet::from_iter(removed.iter().map(|(name, _)| name.as_str()));
                let ids = BTreeSet::from_iter(removed.iter().map(|(_, id)| *id));
                self.offsets.remove_topics(Some(&names), |_, id| id.is_none_or(|id| ids.contains(&id)), &mut step);
            }
            None => {
                let is_removed = |name: &str, id: Option<Uuid>| {
                    context.topics.get(name).is_none_or(|topic| id.is_some_and(|id| id != topic.id))
                };
                self.offsets.remove_topics(None, is_removed, &mut step);
            }
        }
        let mut shrunk = Vec::new();
        for (id, group) in &mut self.groups {
            let records = step.records.len();
            let mut cx = GroupContext { context, config: &self.config, step: &mut step };
            match_group!(group, _ => (), group => group.on_topics_changed(&mut cx));
            shrunk.extend((step.records.len() > records).then(|| id.clone()));
        }
        shrunk.iter().for_each(|id| self.update_memory_usage(id));
        if removed.is_none_or(|removed| !removed.is_empty()) {
            self.forget_deleted_topics(context, &mut step);
        }
        if removed.is_none() {
            self.update_all_baselines(context, &mut step);
        }
        step
    }

    /// Starts the session timers and the offset expiration timer after log replay.
    pub(crate) fn on_loaded(&mut self, context: &mut Context<'_>) {
        self.expire_at = Some(context.now_ms + self.config.retention_check_interval_ms);
        let ids: Vec<String> = self.groups.keys().cloned().collect();
        let mut step = Step::default();
        for id in ids {
            self.with_group(context, &mut step, &id, |group, cx| {
                match_group!(group, group => group.on_loaded(cx.context.now_ms), group => group.on_loaded(cx));
            });
            self.update_memory_usage(&id);
            self.remove_if_unused(&id);
        }
        assert!(
            step.records.is_empty() && step.replies.is_empty(),
            "loading groups must not produce records or replies"
        );
    }

    /// Commits or discards the producer's pending transactional offsets.
    pub(crate) fn on_transaction_ended(&mut self, producer_id: i64, committed: bool) {
        self.offsets.on_transaction_ended(producer_id, committed);
    }
}

#[cfg(test)]
mod tests;
