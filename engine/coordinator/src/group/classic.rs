//! A group that uses the classic protocol: members join, the leader computes the assignment, and all members sync and
//! then send heartbeats.
//!
//! State transitions (Kafka's `ClassicGroupState`):
//!
//! ```text
//! Empty               ──first join──────────────────▶ PreparingRebalance
//! PreparingRebalance  ──all joined, or timeout──────▶ CompletingRebalance
//! PreparingRebalance  ──no members left─────────────▶ Empty
//! CompletingRebalance ──leader syncs────────────────▶ Stable
//! CompletingRebalance ──join, leave, member timeout─▶ PreparingRebalance
//! Stable              ──join, leave, member timeout─▶ PreparingRebalance
//! ```
//!
//! Invariants:
//! - A member has at most one pending JoinGroup and one pending SyncGroup.
//! - A generation's assignment is in the log before any member receives it.
//! - The log holds the last completed generation.
//!
//! Assignments and member metadata are opaque bytes, except that a consumer's subscribed topics are parsed.

mod join;
mod members;
mod memory;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use engine_runtime::limits::MAX_GROUP_TOPICS;
use wire::protocol::data::group_metadata_value::{GroupMetadataValue, MemberMetadata};
use wire::protocol::data::{ConsumerProtocolSubscription, GroupMetadataKey};
use wire::protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse, JoinGroupResponseMember,
};
use wire::protocol::messages::leave_group::{MemberIdentity, MemberResponse};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::protocol::value::{decode_value, encode_key, encode_value};
use wire::protocol::{DecodeError, Decoder, ErrorCode, Message, Str};

use self::members::{Members, PendingJoins};
use super::membership::millis;
use super::subscriptions::TopicNames;
use super::{Client, GroupContext, GroupReply};
use crate::{Record, Ticket};

/// The protocol type of consumers, the only type whose member metadata the coordinator parses.
pub(crate) const CONSUMER: &str = "consumer";
/// The `GroupMetadataValue` version to write. It has no tagged fields.
const VALUE_VERSION: i16 = 3;
/// First JoinGroup version in which a new member gets MEMBER_ID_REQUIRED and must rejoin with its new id.
pub(super) const MEMBER_ID_REQUIRED_VERSION: i16 = 4;
/// First JoinGroup version whose response can tell the group leader not to compute an assignment. This is used when the
/// leader is a static member that rejoins after a restart.
const SKIP_ASSIGNMENT_VERSION: i16 = 9;
/// How long a new member's JoinGroup may stay pending before the member is removed. New members send no heartbeats yet.
const NEW_MEMBER_JOIN_TIMEOUT_MS: u64 = 5 * 60 * 1000;
/// The most names that the coordinator parses in the subscriptions of all members. A group record of the default
/// maximum size cannot hold more.
const MAX_PARSED_NAMES: usize = 1 << 19;
/// The most array elements that the coordinator parses in one member's subscription or assignment.
pub(super) const MAX_EMBEDDED_ELEMENTS: usize = 1 << 18;

/// The rebalance state of a classic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClassicGroupState {
    /// The group has no members, but may have committed offsets.
    Empty,
    /// The group is waiting for members to join.
    PreparingRebalance,
    /// Members wait for the leader's assignment.
    CompletingRebalance,
    /// Members have their assignments.
    Stable,
}

impl ClassicGroupState {
    /// Returns Kafka's name for the state.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ClassicGroupState::Empty => "Empty",
            ClassicGroupState::PreparingRebalance => "PreparingRebalance",
            ClassicGroupState::CompletingRebalance => "CompletingRebalance",
            ClassicGroupState::Stable => "Stable",
        }
    }
}

/// A member of a classic group.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    /// The group instance id of a static member.
    pub instance_id: Option<String>,
    /// The member's client id and host.
    pub client: Client,
    /// How long the member may take to rejoin during a rebalance, in milliseconds.
    pub rebalance_timeout_ms: i32,
    /// How long the member may go without a heartbeat, in milliseconds.
    pub session_timeout_ms: i32,
    /// The supported protocols in order of preference, each with the member's metadata.
    pub protocols: Vec<(String, Bytes)>,
    /// The serialized assignment that the leader gave this member.
    pub assignment: Bytes,
    is_new: bool,
    session_deadline: u64,
    joining: Option<Ticket>,
    syncing: Option<Ticket>,
}

impl Member {
    /// Restores an existing member, with a session that starts at `now_ms`.
    pub(crate) fn restored(
        instance_id: Option<String>,
        client: Client,
        (rebalance_timeout_ms, session_timeout_ms): (i32, i32),
        protocols: Vec<(String, Bytes)>,
        assignment: Bytes,
        now_ms: u64,
    ) -> Member {
        Member {
            instance_id,
            client,
            rebalance_timeout_ms,
            session_timeout_ms,
            protocols,
            assignment,
            is_new: false,
            session_deadline: now_ms.saturating_add(millis(session_timeout_ms)),
            joining: None,
            syncing: None,
        }
    }

    fn metadata(&self, protocol: &str) -> Bytes {
        self.protocols.iter().find(|(name, _)| name == protocol).map_or(Bytes::new(), |(_, metadata)| metadata.clone())
    }

    /// Returns when the member's session expires, or `None` if it cannot expire at present.
    ///
    /// A session does not expire while the member waits for a JoinGroup or SyncGroup response, unless the member is
    /// joining for the first time.
    fn deadline(&self) -> Option<u64> {
        let waits = self.joining.is_some() || self.syncing.is_some();
        (self.is_new || !waits).then_some(self.session_deadline)
    }

    fn matches(&self, protocols: &[JoinGroupRequestProtocol<'_>]) -> bool {
        let same = |(own, other): (&(String, Bytes), &JoinGroupRequestProtocol<'_>)| {
            own.0 == *other.name && own.1[..] == *other.metadata
        };
        self.protocols.len() == protocols.len() && self.protocols.iter().zip(protocols).all(same)
    }
}

/// The time at which the join phase ends, even if some members have not joined.
#[derive(Debug, Clone, Copy)]
enum JoinDeadline {
    /// The first rebalance of a new group waits until time `at` for more members to join. `delay_ms` is the length of
    /// this wait. If members join meanwhile, the wait is extended, by up to `remaining_ms` in total.
    Initial { at: u64, delay_ms: u64, remaining_ms: u64 },
    /// The group stops waiting for JoinGroup requests at time `at`, when the members' rebalance timeout expires.
    Final { at: u64 },
}

impl JoinDeadline {
    fn at(self) -> u64 {
        match self {
            JoinDeadline::Initial { at, .. } | JoinDeadline::Final { at } => at,
        }
    }
}

/// A group that uses the classic JoinGroup/SyncGroup protocol.
#[derive(Debug, Clone)]
pub(crate) struct ClassicGroup {
    id: String,
    state: ClassicGroupState,
    previous: ClassicGroupState,
    pub(super) state_timestamp: Option<i64>,
    generation: i32,
    protocol_type: Option<String>,
    protocol: Option<String>,
    leader: Option<String>,
    members: Members,
    /// Member ids by instance id.
    instances: BTreeMap<String, String>,
    pending_joins: PendingJoins,
    pending_syncs: BTreeSet<String>,
    join_deadline: Option<JoinDeadline>,
    sync_deadline: Option<u64>,
    new_member_added: bool,
    /// The topics that the members subscribe to, or `None` if unknown.
    subscribed: Option<Arc<TopicNames>>,
    /// The encoded group metadata that was last written to `__consumer_offsets`, or `None` if the group was never
    /// persisted. It describes the last completed generation.
    recorded: Option<Bytes>,
}

/// The result of validating a member's request against the group's state.
type Validation = Result<(), ErrorCode>;

impl ClassicGroup {
    /// Creates an empty group.
    pub(crate) fn new(id: &str) -> ClassicGroup {
        ClassicGroup {
            id: id.to_owned(),
            state: ClassicGroupState::Empty,
            previous: ClassicGroupState::Empty,
            state_timestamp: None,
            generation: 0,
            protocol_type: None,
            protocol: None,
            leader: None,
            members: Members::default(),
            instances: BTreeMap::new(),
            pending_joins: PendingJoins::default(),
            pending_syncs: BTreeSet::new(),
            join_deadline: None,
            sync_deadline: None,
            new_member_added: false,
            subscribed: None,
            recorded: None,
        }
    }

    /// Restores a group from the value of its log record. Member sessions start in [`ClassicGroup::on_loaded`].
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub(crate) fn from_record(id: &str, recorded: &[u8]) -> Result<ClassicGroup, DecodeError> {
        let value: GroupMetadataValue<'_> = decode_value(recorded)?;
        let mut group = ClassicGroup::new(id);
        group.recorded = Some(Bytes::copy_from_slice(recorded));
        group.state = if value.members.is_empty() { ClassicGroupState::Empty } else { ClassicGroupState::Stable };
        group.previous = group.state;
        group.state_timestamp = (value.current_state_timestamp >= 0).then_some(value.current_state_timestamp);
        group.generation = value.generation;
        group.protocol_type = (!value.protocol_type.is_empty()).then(|| value.protocol_type.to_string());
        group.protocol = value.protocol.as_deref().map(str::to_owned);
        group.leader = value.leader.as_deref().map(str::to_owned);
        let protocol = group.protocol.clone().unwrap_or_default();
        for member in &value.members {
            let instance_id = member.group_instance_id.as_deref().map(str::to_owned);
            let rebalance_timeout_ms =
                if member.rebalance_timeout >= 0 { member.rebalance_timeout } else { member.session_timeout };
            let restored = Member::restored(
                instance_id,
                Client { id: member.client_id.to_string(), host: member.client_host.to_string() },
                (rebalance_timeout_ms, member.session_timeout),
                vec![(protocol.clone(), Bytes::copy_from_slice(&member.subscription))],
                Bytes::copy_from_slice(&member.assignment),
                u64::MAX,
            );
            group.members.insert(member.member_id.to_string(), restored);
        }
        // Build the index from the deduplicated members: a record from another writer may list a member twice.
        let instances = group.members.iter().filter_map(|(id, member)| Some((member.instance_id.clone()?, id.clone())));
        group.instances = instances.collect();
        group.subscribed = group.compute_subscribed();
        Ok(group)
    }

    /// Creates a stable group from the members of a consumer group that is being downgraded.
    pub(crate) fn from_members(
        id: &str,
        generation: i32,
        members: BTreeMap<String, Member>,
        wall_clock_ms: i64,
    ) -> ClassicGroup {
        let mut group = ClassicGroup::new(id);
        let instance = |(id, member): (&String, &Member)| Some((member.instance_id.clone()?, id.clone()));
        group.instances = members.iter().filter_map(instance).collect();
        group.leader = members.keys().next().cloned();
        members.into_iter().for_each(|(id, member)| group.members.insert(id, member));
        group.generation = generation;
        group.protocol_type = Some(CONSUMER.to_owned());
        group.protocol = group.select_protocol();
        group.subscribed = group.compute_subscribed();
        (group.state, group.state_timestamp) = (ClassicGroupState::Stable, Some(wall_clock_ms));
        group
    }

    /// Finishes converting a KIP-848 consumer group into this classic group. Persists the group, and starts a rebalance
    /// unless `is_stable` is set.
    pub(crate) fn complete_downgrade(mut self, cx: &mut GroupContext<'_, '_>, is_stable: bool) -> ClassicGroup {
        self.persist(cx);
        if !is_stable {
            self.prepare_rebalance(cx);
        }
        self
    }

    /// Persists a new group that replaces an empty group of another type, so that the retention of its offsets
    /// continues.
    pub(super) fn store_empty_since(&mut self, cx: &mut GroupContext<'_, '_>, empty_since: i64) {
        self.state_timestamp = Some(empty_since);
        self.persist(cx);
    }

    /// Returns the group id.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the current generation id.
    pub(crate) fn generation(&self) -> i32 {
        self.generation
    }

    /// Returns the members, keyed by member id.
    pub(crate) fn members(&self) -> &BTreeMap<String, Member> {
        &self.members
    }

    /// Fails all pending JoinGroup and SyncGroup requests with `error`.
    pub(crate) fn fail_waiting(&mut self, cx: &mut GroupContext<'_, '_>, error: ErrorCode) {
        self.members.update_all(|id, member| {
            if let Some(ticket) = member.joining.take() {
                reject_join(cx, ticket, id, error);
            }
            if let Some(ticket) = member.syncing.take() {
                reject_sync(cx, ticket, error);
            }
        });
    }

    /// Starts the members' session timers after log replay.
    pub(crate) fn on_loaded(&mut self, now_ms: u64) {
        self.members.update_all(|_, member| member.session_deadline = now_ms + millis(member.session_timeout_ms));
    }

    /// Returns the group's rebalance state.
    pub(crate) fn state(&self) -> ClassicGroupState {
        self.state
    }

    /// Returns the protocol type, such as "consumer" or "connect". `None` for a group that only stores offsets.
    pub(crate) fn protocol_type(&self) -> Option<&str> {
        self.protocol_type.as_deref()
    }

    /// Returns true if the group has never had members and no client is in the process of joining. Such a group has no
    /// state worth keeping apart from its committed offsets.
    pub(crate) fn is_unused(&self) -> bool {
        self.state == ClassicGroupState::Empty
            && self.generation == 0
            && self.recorded.is_none()
            && self.protocol_type.is_none()
            && self.pending_joins.is_empty()
    }

    /// Returns when [`ClassicGroup::tick`] should next be called. That may be earlier than necessary.
    pub(crate) fn deadline(&self) -> Option<u64> {
        let phases = self.join_deadline.map(JoinDeadline::at).into_iter().chain(self.sync_deadline);
        phases.chain(self.members.next_deadline()).chain(self.pending_joins.next_deadline()).min()
    }

    fn is_leader(&self, member_id: &str) -> bool {
        self.leader.as_deref() == Some(member_id)
    }

    fn transition(&mut self, to: ClassicGroupState, wall_clock_ms: i64) {
        let from = match to {
            ClassicGroupState::PreparingRebalance => {
                &[ClassicGroupState::Empty, ClassicGroupState::CompletingRebalance, ClassicGroupState::Stable][..]
            }
            ClassicGroupState::Empty | ClassicGroupState::CompletingRebalance => {
                &[ClassicGroupState::PreparingRebalance]
            }
            ClassicGroupState::Stable => &[ClassicGroupState::CompletingRebalance],
        };
        assert!(
            from.contains(&self.state),
            "group {}: invalid state transition from {:?} to {to:?}",
            self.id,
            self.state
        );
        self.previous = self.state;
        self.state = to;
        self.state_timestamp = Some(wall_clock_ms);
    }

    /// Checks that the member exists and that it owns `instance_id`, if one is given.
    fn check_member(&self, member_id: &str, instance_id: Option<&str>) -> Validation {
        if let Some(instance_id) = instance_id {
            match self.instances.get(instance_id) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(current) if current != member_id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member_id) { Ok(()) } else { Err(ErrorCode::UnknownMemberId) }
    }

    /// Returns true if a joining member has the group's protocol type and shares a protocol with all current members.
    fn supports(&self, protocol_type: &str, protocols: &[JoinGroupRequestProtocol<'_>]) -> bool {
        if self.state == ClassicGroupState::Empty {
            return !protocol_type.is_empty() && !protocols.is_empty();
        }
        self.protocol_type.as_deref() == Some(protocol_type)
            && protocols.iter().any(|protocol| self.members.all_support(&protocol.name))
    }

    fn rebalance_timeout_ms(&self) -> u64 {
        self.members.values().map(|member| millis(member.rebalance_timeout_ms)).max().unwrap_or(0)
    }

    fn has_all_joined(&self) -> bool {
        self.pending_joins.is_empty() && self.members.totals().joining == self.members.len()
    }

    /// Returns the member list, with metadata, for the leader's JoinGroup response.
    fn members_for_leader(&self) -> Vec<JoinGroupResponseMember<'static>> {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        let member = |(id, member): (&String, &Member)| JoinGroupResponseMember {
            member_id: id.clone().into(),
            group_instance_id: member.instance_id.clone().map(Into::into),
            metadata: member.metadata(protocol).to_vec().into(),
        };
        self.members.iter().map(member).collect()
    }

    /// Builds a successful JoinGroup response for the current generation.
    fn join_response(
        &self,
        member_id: &str,
        members: Vec<JoinGroupResponseMember<'static>>,
    ) -> JoinGroupResponse<'static> {
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: self.protocol_type.clone().map(Into::into),
            protocol_name: self.protocol.clone().map(Into::into),
            leader: self.leader.clone().unwrap_or_default().into(),
            member_id: member_id.to_owned().into(),
            members,
            ..Default::default()
        }
    }
}

/// Handlers for SyncGroup, Heartbeat and LeaveGroup requests.
impl ClassicGroup {
    /// Handles SyncGroup, which returns a member's assignment. The leader's request supplies the assignments of all
    /// members.
    pub(crate) fn sync(&mut self, cx: &mut GroupContext<'_, '_>, ticket: Ticket, request: &SyncGroupRequest<'_>) {
        let member_id = &*request.member_id;
        let differs = |requested: &Option<Str<'_>>, own: &Option<String>| {
            requested.is_some() && requested.as_deref() != own.as_deref()
        };
        let checked = self.check_member(member_id, request.group_instance_id.as_deref()).and_then(|()| {
            if request.generation_id != self.generation {
                return Err(ErrorCode::IllegalGeneration);
            }
            if differs(&request.protocol_type, &self.protocol_type) || differs(&request.protocol_name, &self.protocol) {
                return Err(ErrorCode::InconsistentGroupProtocol);
            }
            Ok(())
        });
        if let Err(error) = checked {
            return reject_sync(cx, ticket, error);
        }
        match self.state {
            ClassicGroupState::Empty => reject_sync(cx, ticket, ErrorCode::UnknownMemberId),
            ClassicGroupState::PreparingRebalance => reject_sync(cx, ticket, ErrorCode::RebalanceInProgress),
            ClassicGroupState::Stable => {
                self.pending_syncs.remove(member_id);
                self.members.extend_session(cx.context.now_ms, member_id);
                cx.step.reply(ticket, GroupReply::Sync(self.sync_response(member_id)));
            }
            ClassicGroupState::CompletingRebalance => {
                self.pending_syncs.remove(member_id);
                if let Some(earlier) = self.members.update(member_id, |member| member.syncing.replace(ticket)) {
                    reject_sync(cx, earlier, ErrorCode::RebalanceInProgress);
                }
                if self.is_leader(member_id) {
                    self.assign(cx, request);
                }
            }
        }
    }

    /// Stores the leader's assignments, completes the generation and responds to the pending SyncGroup requests.
    fn assign(&mut self, cx: &mut GroupContext<'_, '_>, request: &SyncGroupRequest<'_>) {
        let by_member: BTreeMap<&str, &[u8]> =
            request.assignments.iter().map(|assigned| (&*assigned.member_id, &*assigned.assignment)).collect();
        let mut waiting = Vec::new();
        self.members.update_all(|id, member| {
            member.assignment = by_member.get(id).map_or(Bytes::new(), |bytes| Bytes::copy_from_slice(bytes));
            if let Some(ticket) = member.syncing.take() {
                member.session_deadline = cx.context.now_ms + millis(member.session_timeout_ms);
                waiting.push((ticket, id.to_owned()));
            }
        });
        if self.is_too_large(cx) {
            waiting.into_iter().for_each(|(ticket, _)| reject_sync(cx, ticket, ErrorCode::UnknownServerError));
            self.fail_syncs(cx, ErrorCode::UnknownServerError);
            return self.prepare_rebalance(cx);
        }
        self.transition(ClassicGroupState::Stable, cx.context.wall_clock_ms);
        self.persist(cx);
        for (ticket, id) in waiting {
            cx.step.reply(ticket, GroupReply::Sync(self.sync_response(&id)));
        }
    }

    fn sync_response(&self, member_id: &str) -> SyncGroupResponse<'static> {
        SyncGroupResponse {
            protocol_type: self.protocol_type.clone().map(Into::into),
            protocol_name: self.protocol.clone().map(Into::into),
            assignment: self.members[member_id].assignment.to_vec().into(),
            ..Default::default()
        }
    }

    fn fail_syncs(&mut self, cx: &mut GroupContext<'_, '_>, error: ErrorCode) {
        self.members.update_all(|_, member| {
            member.assignment = Bytes::new();
            if let Some(ticket) = member.syncing.take() {
                member.session_deadline = cx.context.now_ms + millis(member.session_timeout_ms);
                reject_sync(cx, ticket, error);
            }
        });
    }

    /// Handles Heartbeat: extends the member's session and returns the error code of the response.
    pub(crate) fn heartbeat(&mut self, now_ms: u64, request: &HeartbeatRequest<'_>) -> ErrorCode {
        let member_id = &*request.member_id;
        if let Err(error) = self.check_member(member_id, request.group_instance_id.as_deref()) {
            return error;
        }
        if request.generation_id != self.generation {
            return ErrorCode::IllegalGeneration;
        }
        self.members.extend_session(now_ms, member_id);
        match self.state {
            ClassicGroupState::Empty => ErrorCode::UnknownMemberId,
            ClassicGroupState::PreparingRebalance => ErrorCode::RebalanceInProgress,
            ClassicGroupState::CompletingRebalance | ClassicGroupState::Stable => ErrorCode::None,
        }
    }

    /// Handles LeaveGroup. Members are identified by member id or by group instance id.
    pub(crate) fn leave(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        leaving: &[MemberIdentity<'_>],
    ) -> Vec<MemberResponse<'static>> {
        let mut any = false;
        let mut responses = Vec::with_capacity(leaving.len());
        for identity in leaving {
            let error = self.leave_one(cx, identity);
            any |= error == ErrorCode::None;
            responses.push(MemberResponse {
                member_id: identity.member_id.to_string().into(),
                group_instance_id: identity.group_instance_id.as_deref().map(|id| id.to_owned().into()),
                error_code: error.code(),
            });
        }
        if any {
            self.on_member_removed(cx);
        }
        responses
    }

    fn leave_one(&mut self, cx: &mut GroupContext<'_, '_>, identity: &MemberIdentity<'_>) -> ErrorCode {
        let instance_id = identity.group_instance_id.as_deref();
        if identity.member_id.is_empty() {
            let Some(member_id) = instance_id.and_then(|id| self.instances.get(id)).cloned() else {
                return ErrorCode::UnknownMemberId;
            };
            self.remove_and_fail_requests(cx, &member_id);
            return ErrorCode::None;
        }
        if self.pending_joins.remove(&identity.member_id) {
            return ErrorCode::None;
        }
        match self.check_member(&identity.member_id, instance_id) {
            Ok(()) => {
                self.remove_and_fail_requests(cx, &identity.member_id);
                ErrorCode::None
            }
            Err(error) => error,
        }
    }

    /// Removes a member and fails its pending requests with UNKNOWN_MEMBER_ID.
    fn remove_and_fail_requests(&mut self, cx: &mut GroupContext<'_, '_>, member_id: &str) {
        let Some(member) = self.remove(member_id) else { return };
        if let Some(ticket) = member.joining {
            reject_join(cx, ticket, "", ErrorCode::UnknownMemberId);
        }
        if let Some(ticket) = member.syncing {
            reject_sync(cx, ticket, ErrorCode::UnknownMemberId);
        }
    }

    fn remove(&mut self, member_id: &str) -> Option<Member> {
        let member = self.members.remove(member_id)?;
        self.pending_syncs.remove(member_id);
        if let Some(instance_id) = &member.instance_id {
            self.instances.remove(instance_id);
        }
        if self.is_leader(member_id) {
            self.leader = self.members.keys().next().cloned();
        }
        Some(member)
    }

    /// Rebalances the group after a member was removed. If a rebalance is already collecting JoinGroup requests,
    /// completes that phase provided that all remaining members have joined.
    fn on_member_removed(&mut self, cx: &mut GroupContext<'_, '_>) {
        match self.state {
            ClassicGroupState::Empty => {}
            ClassicGroupState::PreparingRebalance => self.complete_join_if_ready(cx),
            ClassicGroupState::CompletingRebalance | ClassicGroupState::Stable => self.prepare_rebalance(cx),
        }
    }

    /// Handles the group's timeouts that have expired:
    /// - the sessions of members;
    /// - the wait for clients to rejoin after MEMBER_ID_REQUIRED;
    /// - the wait for JoinGroup or SyncGroup requests during a rebalance.
    pub(crate) fn tick(&mut self, cx: &mut GroupContext<'_, '_>) {
        let now_ms = cx.context.now_ms;
        let pending = self.pending_joins.len();
        self.pending_joins.expire(now_ms);
        let is_expired = |member: &Member| member.deadline().is_some_and(|deadline| deadline <= now_ms);
        let expired: Vec<_> =
            self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone()).collect();
        for member_id in &expired {
            tracing::info!(
                group = self.id,
                member = member_id,
                "session timed out; removing the member from the group"
            );
            self.remove_and_fail_requests(cx, member_id);
        }
        if !expired.is_empty() || self.pending_joins.len() < pending {
            self.on_expiration(cx, !expired.is_empty());
        }
        if self.join_deadline.is_some_and(|deadline| deadline.at() <= now_ms) {
            self.on_join_deadline(cx);
        }
        if self.sync_deadline.is_some_and(|deadline| deadline <= now_ms) {
            self.on_sync_deadline(cx);
        }
        self.members.refresh_deadline();
    }

    /// Starts or advances a rebalance after clients have timed out.
    ///
    /// `members_expired` is true if members were removed, which requires a rebalance. It is false if the only timeouts
    /// were of clients that got MEMBER_ID_REQUIRED and never rejoined. No rebalance starts then, but one that was
    /// waiting for those clients may proceed.
    fn on_expiration(&mut self, cx: &mut GroupContext<'_, '_>, members_expired: bool) {
        if members_expired {
            self.on_member_removed(cx);
        } else {
            self.complete_join_if_ready(cx);
        }
    }

    /// Removes members that joined but did not send SyncGroup in time, and starts a new rebalance.
    fn on_sync_deadline(&mut self, cx: &mut GroupContext<'_, '_>) {
        self.sync_deadline = None;
        let unsynced = std::mem::take(&mut self.pending_syncs);
        if unsynced.is_empty()
            || !matches!(self.state, ClassicGroupState::CompletingRebalance | ClassicGroupState::Stable)
        {
            return;
        }
        unsynced.iter().for_each(|member_id| self.remove_and_fail_requests(cx, member_id));
        self.prepare_rebalance(cx);
    }
}

/// Methods that validate offset commits and deletions, and decide when committed offsets may expire.
impl ClassicGroup {
    /// Validates an offset commit. It must come from a member of the current generation. A commit without member
    /// information is accepted if the group is empty or the commit is transactional.
    ///
    /// # Errors
    /// Returns the Kafka error code for the response.
    pub(crate) fn check_commit(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
        is_transactional: bool,
    ) -> Validation {
        if generation < 0 && self.state == ClassicGroupState::Empty {
            return Ok(());
        }
        if generation >= 0 || !member_id.is_empty() || instance_id.is_some() {
            self.check_member(member_id, instance_id)?;
            let mut is_fenced = generation != self.generation;
            if planted!(FencedGenerationCommits) {
                is_fenced = false;
            }
            if is_fenced {
                return Err(ErrorCode::IllegalGeneration);
            }
        } else if !is_transactional && self.state != ClassicGroupState::Empty {
            return Err(ErrorCode::UnknownMemberId);
        }
        // The member knows the new generation but has not received its assignment yet.
        if !is_transactional && self.state == ClassicGroupState::CompletingRebalance {
            return Err(ErrorCode::RebalanceInProgress);
        }
        Ok(())
    }

    /// Treats an offset commit as a heartbeat of the member.
    pub(crate) fn on_commit(&mut self, now_ms: u64, member_id: &str) {
        if matches!(self.state, ClassicGroupState::Stable | ClassicGroupState::PreparingRebalance) {
            self.members.extend_session(now_ms, member_id);
        }
    }

    /// Checks whether OffsetDelete is allowed for this group.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members that are not consumers, whose subscriptions are unknown.
    pub(crate) fn check_offset_delete(&self) -> Validation {
        match self.state {
            ClassicGroupState::Empty => Ok(()),
            _ if self.protocol_type.as_deref() == Some(CONSUMER) => Ok(()),
            _ => Err(ErrorCode::NonEmptyGroup),
        }
    }

    /// Returns true if a member subscribes to `topic`, or if the consumers' subscriptions are unknown.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        match &self.subscribed {
            Some(topics) => topics.contains(topic),
            None => self.protocol_type.as_deref() == Some(CONSUMER),
        }
    }

    /// See [`Group::retention_start`](super::Group::retention_start).
    pub(crate) fn retention_start(&self, commit_timestamp: i64) -> Option<i64> {
        match (&self.protocol_type, self.state) {
            (None, _) | (_, ClassicGroupState::Empty) => self.state_timestamp.max(Some(commit_timestamp)),
            (Some(kind), ClassicGroupState::Stable) if kind == CONSUMER && self.subscribed.is_some() => {
                Some(commit_timestamp)
            }
            _ => None,
        }
    }

    /// Returns the topics to which the members of the current generation are known to subscribe.
    pub(crate) fn subscribed(&self) -> impl Iterator<Item = &str> {
        self.subscribed.iter().flat_map(|topics| topics.iter())
    }

    fn compute_subscribed(&self) -> Option<Arc<TopicNames>> {
        if self.protocol_type.as_deref() != Some(CONSUMER) {
            return None;
        }
        if self.members.is_empty() {
            return Some(Arc::default());
        }
        let protocol = self.protocol.as_deref()?;
        let metadata = Vec::from_iter(self.members.values().map(|member| member.metadata(protocol)));
        subscribed_topics(metadata.iter()).map(Arc::new)
    }
}

/// Methods that describe the group for DescribeGroups and persist it in `__consumer_offsets`.
impl ClassicGroup {
    /// Builds the group's entry in a DescribeGroups response.
    pub(crate) fn describe(&self) -> DescribedGroup<'static> {
        let is_stable = self.state == ClassicGroupState::Stable;
        let protocol = self.protocol.as_deref().filter(|_| is_stable).unwrap_or_default();
        let member = |(id, member): (&String, &Member)| DescribedGroupMember {
            member_id: id.clone().into(),
            group_instance_id: member.instance_id.clone().map(Into::into),
            client_id: member.client.id.clone().into(),
            client_host: member.client.host.clone().into(),
            member_metadata: if is_stable { member.metadata(protocol).to_vec().into() } else { Vec::new().into() },
            member_assignment: if is_stable { member.assignment.to_vec().into() } else { Vec::new().into() },
        };
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state.name().into(),
            protocol_type: self.protocol_type.clone().unwrap_or_default().into(),
            protocol_data: protocol.to_owned().into(),
            members: self.members.iter().map(member).collect(),
            ..Default::default()
        }
    }

    /// Returns true if the group's metadata is too large to persist. A classic group and all its members must fit in a
    /// single `__consumer_offsets` record.
    fn is_too_large(&self, cx: &GroupContext<'_, '_>) -> bool {
        self.record_bytes() > cx.context.max_record_bytes
    }

    /// Returns true if the group would grow too large to persist if `member` rejoined with `request`. A classic group
    /// and all its members must fit in a single `__consumer_offsets` record.
    pub(super) fn is_too_large_with(
        &self,
        cx: &GroupContext<'_, '_>,
        member: &str,
        request: &JoinGroupRequest<'_>,
    ) -> bool {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        let offered = request.protocols.iter().find(|offered| *offered.name == *protocol);
        let before = self.members[member].metadata(protocol).len();
        let after = self.record_bytes() - before + offered.map_or(0, |offered| offered.metadata.len());
        after > cx.context.max_record_bytes.max(self.record_bytes())
    }

    /// Returns an upper estimate of the size of the group's record, in bytes.
    fn record_bytes(&self) -> usize {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        let members = self.members.iter().map(|(id, member)| {
            let metadata = member.protocols.iter().find(|(name, _)| name == protocol);
            let instance_id = member.instance_id.as_deref();
            member_bytes(id, instance_id, &member.client)
                + metadata.map_or(0, |(_, metadata)| metadata.len())
                + member.assignment.len()
        });
        let names = [&self.protocol_type, &self.protocol, &self.leader].into_iter().flatten().map(String::len);
        members.chain(names).sum::<usize>() + self.id.len() + GROUP_RECORD_OVERHEAD_BYTES
    }

    fn persist(&mut self, cx: &mut GroupContext<'_, '_>) {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        let member = |(id, member): (&String, &Member)| MemberMetadata {
            member_id: id.clone().into(),
            group_instance_id: member.instance_id.clone().map(Into::into),
            client_id: member.client.id.clone().into(),
            client_host: member.client.host.clone().into(),
            rebalance_timeout: member.rebalance_timeout_ms,
            session_timeout: member.session_timeout_ms,
            subscription: member.metadata(protocol).to_vec().into(),
            assignment: member.assignment.to_vec().into(),
        };
        let value = GroupMetadataValue {
            protocol_type: self.protocol_type.clone().unwrap_or_default().into(),
            generation: self.generation,
            protocol: self.protocol.as_deref().map(Into::into),
            leader: self.leader.as_deref().map(Into::into),
            current_state_timestamp: self.state_timestamp.unwrap_or(-1),
            members: self.members.iter().map(member).collect(),
        };
        let value =
            encode_value(&value, VALUE_VERSION).expect("group strings came from requests, so they fit in a record");
        self.recorded = Some(value);
        cx.step.records.extend(self.record());
    }

    /// Returns the group's latest log record, or `None` if it was never persisted.
    pub(crate) fn record(&self) -> Option<Record> {
        let value = self.recorded.clone()?;
        Some(Record { key: group_key(&self.id), value: Some(value) })
    }

    /// Returns the tombstone that deletes the group.
    pub(crate) fn tombstone(&self) -> Record {
        Record { key: group_key(&self.id), value: None }
    }
}

/// Returns the protocols that all `members` support. With no members, returns `None`, which allows any protocol.
pub(super) fn common_protocols<'m>(members: impl Iterator<Item = &'m [(String, Bytes)]>) -> Option<BTreeSet<&'m str>> {
    let names = members.map(|protocols| protocols.iter().map(|(name, _)| name.as_str()).collect::<BTreeSet<&str>>());
    names.reduce(|mut common, other| {
        common.retain(|name| other.contains(name));
        common
    })
}

/// Returns true if every member of the group supports the protocol `name`. `common` is the result of
/// [`common_protocols`]. It is `None` for a group without members, which allows any protocol.
pub(super) fn allows_protocol(common: &Option<BTreeSet<&str>>, name: &str) -> bool {
    common.as_ref().is_none_or(|common| common.contains(name))
}

/// Estimated size in bytes of a group's log record without its members and names.
pub(super) const GROUP_RECORD_OVERHEAD_BYTES: usize = 1_000;

/// Returns the maximum bytes that a member takes in the group record, excluding its subscription and assignment.
pub(super) fn member_bytes(id: &str, instance_id: Option<&str>, client: &Client) -> usize {
    id.len() + instance_id.map_or(0, str::len) + client.id.len() + client.host.len() + 40
}

fn group_key(group: &str) -> Bytes {
    encode_key(&GroupMetadataKey { group: group.into() })
        .expect("the group id came from a request, so it fits in a record key")
}

/// Returns the topics in serialized consumer subscriptions, or `None` if one is malformed or they have too many topics.
pub(super) fn subscribed_topics<'m>(subscriptions: impl Iterator<Item = &'m Bytes>) -> Option<TopicNames> {
    let mut names = Vec::new();
    for metadata in subscriptions {
        names.extend(read_subscription(metadata)?.topics);
        if names.len() > MAX_PARSED_NAMES {
            return None;
        }
    }
    Some(names.iter().map(|name| &**name).collect::<TopicNames>()).filter(|topics| topics.len() <= MAX_GROUP_TOPICS)
}

/// Decodes a consumer subscription, ignoring fields added by newer versions. Returns `None` if it is malformed.
pub(crate) fn read_subscription(metadata: &[u8]) -> Option<ConsumerProtocolSubscription<'_>> {
    let mut decoder = Decoder::with_max_elements(metadata, MAX_EMBEDDED_ELEMENTS);
    let newest = *ConsumerProtocolSubscription::VERSIONS.end();
    let version = decoder.i16().ok().filter(|version| *version >= 0)?;
    ConsumerProtocolSubscription::decode(&mut decoder, version.min(newest)).ok()
}

fn reject_join(cx: &mut GroupContext<'_, '_>, ticket: Ticket, member_id: &str, error: ErrorCode) {
    let member_id = member_id.to_owned().into();
    let response = JoinGroupResponse { error_code: error.code(), member_id, ..Default::default() };
    cx.step.reply(ticket, GroupReply::Join(response));
}

fn reject_sync(cx: &mut GroupContext<'_, '_>, ticket: Ticket, error: ErrorCode) {
    let response = SyncGroupResponse { error_code: error.code(), ..Default::default() };
    cx.step.reply(ticket, GroupReply::Sync(response));
}

pub(super) fn protocols_of(request: &JoinGroupRequest<'_>) -> Vec<(String, Bytes)> {
    let protocols = request.protocols.iter();
    protocols.map(|protocol| (protocol.name.to_string(), Bytes::copy_from_slice(&protocol.metadata))).collect()
}

/// Returns the request's rebalance timeout. JoinGroup v0 has none and uses the session timeout.
pub(super) fn rebalance_timeout(request: &JoinGroupRequest<'_>) -> i32 {
    if request.rebalance_timeout_ms >= 0 { request.rebalance_timeout_ms } else { request.session_timeout_ms }
}
