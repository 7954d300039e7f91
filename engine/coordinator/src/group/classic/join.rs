//! The join phase of a classic rebalance: collects the JoinGroup requests, then selects a leader and a protocol.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine_runtime::stats::limits::Limit;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::protocol::{ErrorCode, Str};

use super::{
    CONSUMER, ClassicGroup, ClassicGroupState, JoinDeadline, MEMBER_ID_REQUIRED_VERSION, Member,
    NEW_MEMBER_JOIN_TIMEOUT_MS, SKIP_ASSIGNMENT_VERSION, millis, protocols_of, read_subscription, rebalance_timeout,
    reject_join, reject_sync,
};
use crate::Ticket;
use crate::group::{Client, GroupContext, GroupReply};

/// The minimum time by which a rebalance extends its wait for JoinGroup requests, in milliseconds.
///
/// The wait is extended if only static members remain and none has rejoined, because then none can become group leader.
/// The extension is the group's rebalance timeout, but at least this long.
const MIN_JOIN_WAIT_MS: u64 = 1_000;

impl ClassicGroup {
    /// Handles JoinGroup from a new or existing member.
    pub(crate) fn join(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
        version: i16,
        client: Client,
    ) {
        let member_id = &*request.member_id;
        let instance_id = request.group_instance_id.as_deref();
        // A static member that restarts takes the place of its previous member id.
        if !self.accepts(self.static_member_id(instance_id).unwrap_or(member_id), cx.config.max_size) {
            cx.step.reached_limit = Some(Limit::ClassicGroupMembers);
            self.pending_joins.remove(member_id);
            return reject_join(cx, ticket, "", ErrorCode::GroupMaxSizeReached);
        }
        if !self.supports(&request.protocol_type, &request.protocols) {
            return reject_join(cx, ticket, member_id, ErrorCode::InconsistentGroupProtocol);
        }
        if !member_id.is_empty() {
            return self.rejoin(cx, ticket, request, client);
        }
        let new_id = cx.context.member_id(instance_id.unwrap_or(&client.id));
        if let Some(instance_id) = instance_id {
            match self.instances.get(instance_id).cloned() {
                Some(old_id) => self.replace_static(cx, ticket, request, version, &old_id, new_id),
                None => self.add(cx, ticket, request, new_id, client),
            }
        } else if version >= MEMBER_ID_REQUIRED_VERSION {
            let expires_at = cx.context.now_ms + millis(request.session_timeout_ms);
            self.pending_joins.insert(&new_id, expires_at);
            reject_join(cx, ticket, &new_id, ErrorCode::MemberIdRequired);
        } else {
            self.add(cx, ticket, request, new_id, client);
        }
    }

    /// Returns the member id of the static member with this instance id, if the group has one.
    pub(crate) fn static_member_id(&self, instance_id: Option<&str>) -> Option<&str> {
        self.instances.get(instance_id?).map(String::as_str)
    }

    fn accepts(&self, member_id: &str, max_size: usize) -> bool {
        match self.state {
            ClassicGroupState::Empty => true,
            ClassicGroupState::PreparingRebalance => {
                let waiting = self.members.totals().joining;
                self.members.get(member_id).is_some_and(|member| member.joining.is_some()) || waiting < max_size
            }
            ClassicGroupState::CompletingRebalance | ClassicGroupState::Stable => {
                self.members.contains_key(member_id) || self.members.len() < max_size
            }
        }
    }

    fn rejoin(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
        client: Client,
    ) {
        let member_id = &*request.member_id;
        if self.pending_joins.contains_key(member_id) && request.group_instance_id.is_none() {
            return self.add(cx, ticket, request, member_id.to_owned(), client);
        }
        if let Err(error) = self.check_member(member_id, request.group_instance_id.as_deref()) {
            return reject_join(cx, ticket, member_id, error);
        }
        let unchanged = self.members[member_id].matches(&request.protocols);
        match self.state {
            ClassicGroupState::PreparingRebalance => self.update(cx, ticket, request),
            // The member may have missed its JoinGroup response, so send it again.
            ClassicGroupState::CompletingRebalance if unchanged => {
                let members = if self.is_leader(member_id) { self.members_for_leader() } else { Vec::new() };
                cx.step.reply(ticket, GroupReply::Join(self.join_response(member_id, members)));
            }
            // A follower gets the current generation. A leader rejoins in order to trigger a rebalance.
            ClassicGroupState::Stable if unchanged && !self.is_leader(member_id) => {
                cx.step.reply(ticket, GroupReply::Join(self.join_response(member_id, Vec::new())));
            }
            ClassicGroupState::CompletingRebalance | ClassicGroupState::Stable => self.update(cx, ticket, request),
            ClassicGroupState::Empty => reject_join(cx, ticket, member_id, ErrorCode::UnknownMemberId),
        }
    }

    fn add(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
        member_id: String,
        client: Client,
    ) {
        if self.state == ClassicGroupState::PreparingRebalance && self.previous == ClassicGroupState::Empty {
            self.new_member_added = true;
        }
        if self.members.is_empty() {
            self.protocol_type = Some(request.protocol_type.to_string());
        }
        self.leader.get_or_insert_with(|| member_id.clone());
        let instance_id = request.group_instance_id.as_deref().map(str::to_owned);
        if let Some(instance_id) = &instance_id {
            self.instances.insert(instance_id.clone(), member_id.clone());
        }
        self.pending_joins.remove(&member_id);
        let member = Member {
            instance_id,
            client,
            rebalance_timeout_ms: rebalance_timeout(request),
            session_timeout_ms: request.session_timeout_ms,
            protocols: protocols_of(request),
            assignment: Bytes::new(),
            is_new: true,
            session_deadline: cx.context.now_ms + NEW_MEMBER_JOIN_TIMEOUT_MS,
            joining: Some(ticket),
            syncing: None,
        };
        self.members.insert(member_id, member);
        self.rebalance_or_complete(cx);
    }

    fn update(&mut self, cx: &mut GroupContext<'_, '_>, ticket: Ticket, request: &JoinGroupRequest<'_>) {
        self.register_join(cx, &request.member_id, ticket, request);
        self.rebalance_or_complete(cx);
    }

    /// Records that the member is waiting for a JoinGroup response, and stores the protocols and timeouts from its
    /// request. If an earlier JoinGroup of this member is still waiting, that one fails with REBALANCE_IN_PROGRESS.
    fn register_join(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        member_id: &str,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
    ) {
        let mut member = self.members.remove(member_id).expect("the caller checked that the member exists");
        member.protocols = protocols_of(request);
        member.rebalance_timeout_ms = rebalance_timeout(request);
        member.session_timeout_ms = request.session_timeout_ms;
        if let Some(earlier) = member.joining.replace(ticket) {
            reject_join(cx, earlier, member_id, ErrorCode::RebalanceInProgress);
        }
        self.members.insert(member_id.to_owned(), member);
    }

    /// Moves a restarted static member from `old_id` to `new_id`, fencing the old id.
    fn replace_static(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        ticket: Ticket,
        request: &JoinGroupRequest<'_>,
        version: i16,
        old_id: &str,
        new_id: String,
    ) {
        if self.state == ClassicGroupState::Stable && self.is_too_large_with(cx, old_id, request) {
            return reject_join(cx, ticket, &new_id, ErrorCode::UnknownServerError);
        }
        let old_leader = self.leader.clone().unwrap_or_default();
        let has_other_topics = self.changes_topics(old_id, request);
        let mut member = self.members.remove(old_id).expect("every instance id maps to an existing member");
        if let Some(waiting) = member.joining.take() {
            reject_join(cx, waiting, old_id, ErrorCode::FencedInstanceId);
        }
        if let Some(waiting) = member.syncing.take() {
            reject_sync(cx, waiting, ErrorCode::FencedInstanceId);
        }
        member.session_deadline = cx.context.now_ms + millis(request.session_timeout_ms);
        // The member learns its id from the response. Its session must not expire while it waits.
        member.is_new = false;
        let instance_id = member.instance_id.clone().expect("a static member has an instance id");
        self.instances.insert(instance_id, new_id.clone());
        if self.pending_syncs.remove(old_id) {
            self.pending_syncs.insert(new_id.clone());
        }
        if self.is_leader(old_id) {
            self.leader = Some(new_id.clone());
        }
        self.members.insert(new_id.clone(), member);
        self.register_join(cx, &new_id, ticket, request);
        if self.state != ClassicGroupState::Stable || has_other_topics || self.select_protocol() != self.protocol {
            return self.rebalance_or_complete(cx);
        }
        // The other members are unaffected, so no rebalance is needed.
        self.members.update(&new_id, |member| member.joining = None);
        self.persist(cx);
        let is_leader = self.is_leader(&new_id);
        let response = if version >= SKIP_ASSIGNMENT_VERSION {
            let members = if is_leader { self.members_for_leader() } else { Vec::new() };
            JoinGroupResponse { skip_assignment: is_leader, ..self.join_response(&new_id, members) }
        } else {
            // Report the old leader id, so that the member does not compute an assignment outside a rebalance.
            JoinGroupResponse { leader: old_leader.into(), ..self.join_response(&new_id, Vec::new()) }
        };
        cx.step.reply(ticket, GroupReply::Join(response));
    }

    /// Returns true if `request` subscribes a consumer to another set of topics than it has. The rest of a
    /// subscription, such as the owned partitions, changes with every restart.
    fn changes_topics(&self, member_id: &str, request: &JoinGroupRequest<'_>) -> bool {
        fn topics(metadata: &[u8]) -> Option<BTreeSet<Str<'_>>> {
            Some(read_subscription(metadata)?.topics.into_iter().collect())
        }
        let protocol = self.protocol.as_deref().unwrap_or_default();
        let offered = request.protocols.iter().find(|offered| *offered.name == *protocol);
        let before = self.members[member_id].metadata(protocol);
        self.protocol_type.as_deref() == Some(CONSUMER)
            && offered.is_some_and(|offered| topics(&offered.metadata) != topics(&before))
    }

    pub(super) fn rebalance_or_complete(&mut self, cx: &mut GroupContext<'_, '_>) {
        match self.state {
            ClassicGroupState::PreparingRebalance => self.complete_join_if_ready(cx),
            _ => self.prepare_rebalance(cx),
        }
    }

    pub(super) fn prepare_rebalance(&mut self, cx: &mut GroupContext<'_, '_>) {
        if self.state == ClassicGroupState::CompletingRebalance {
            self.fail_syncs(cx, ErrorCode::RebalanceInProgress);
        }
        self.sync_deadline = None;
        let is_initial = self.state == ClassicGroupState::Empty;
        self.transition(ClassicGroupState::PreparingRebalance, cx.context.wall_clock_ms);
        let (now_ms, timeout_ms) = (cx.context.now_ms, self.rebalance_timeout_ms());
        if is_initial {
            let delay_ms = cx.config.initial_rebalance_delay_ms;
            let remaining_ms = timeout_ms.saturating_sub(delay_ms);
            self.join_deadline = Some(JoinDeadline::Initial { at: now_ms + delay_ms, delay_ms, remaining_ms });
            if delay_ms == 0 {
                self.on_join_deadline(cx);
            }
            return;
        }
        if self.has_all_joined() {
            return self.complete_join(cx);
        }
        self.join_deadline = Some(JoinDeadline::Final { at: now_ms + timeout_ms });
    }

    /// Completes the JoinGroup phase of a rebalance if all members have joined. Does nothing for a new group, which
    /// always waits for the full `group.initial.rebalance.delay.ms`.
    pub(super) fn complete_join_if_ready(&mut self, cx: &mut GroupContext<'_, '_>) {
        if self.state == ClassicGroupState::PreparingRebalance
            && self.previous != ClassicGroupState::Empty
            && self.has_all_joined()
        {
            self.complete_join(cx);
        }
    }

    pub(super) fn on_join_deadline(&mut self, cx: &mut GroupContext<'_, '_>) {
        if let Some(JoinDeadline::Initial { delay_ms, remaining_ms, .. }) = self.join_deadline
            && self.new_member_added
            && remaining_ms > 0
        {
            self.new_member_added = false;
            let next_ms = cx.config.initial_rebalance_delay_ms.min(remaining_ms);
            let at = cx.context.now_ms + next_ms;
            let remaining_ms = remaining_ms.saturating_sub(delay_ms);
            self.join_deadline = Some(JoinDeadline::Initial { at, delay_ms: next_ms, remaining_ms });
            return;
        }
        self.complete_join(cx);
    }

    /// Ends the join phase and starts the next generation. Members that did not rejoin are removed, unless they are
    /// static.
    fn complete_join(&mut self, cx: &mut GroupContext<'_, '_>) {
        self.join_deadline = None;
        self.new_member_added = false;
        let absent = |(id, member): (&String, &Member)| {
            (member.joining.is_none() && member.instance_id.is_none()).then(|| id.clone())
        };
        let absent: Vec<_> = self.members.iter().filter_map(absent).collect();
        absent.iter().for_each(|id| drop(self.remove(id)));
        if !self.members.is_empty() && !self.elect_joined_leader() {
            let at = cx.context.now_ms + self.rebalance_timeout_ms().max(MIN_JOIN_WAIT_MS);
            self.join_deadline = Some(JoinDeadline::Final { at });
            return;
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.pending_syncs.clear();
        if self.members.is_empty() {
            self.protocol = None;
            self.subscribed = self.compute_subscribed();
            self.transition(ClassicGroupState::Empty, cx.context.wall_clock_ms);
            return self.persist(cx);
        }
        self.protocol = self.select_protocol();
        self.subscribed = self.compute_subscribed();
        self.transition(ClassicGroupState::CompletingRebalance, cx.context.wall_clock_ms);
        self.respond_to_joins(cx);
        self.sync_deadline = Some(cx.context.now_ms + self.rebalance_timeout_ms());
    }

    fn respond_to_joins(&mut self, cx: &mut GroupContext<'_, '_>) {
        self.pending_syncs = self.members.keys().cloned().collect();
        let mut responses = Vec::with_capacity(self.members.len());
        for (id, member) in self.members.iter() {
            if let Some(ticket) = member.joining {
                let members = if self.is_leader(id) { self.members_for_leader() } else { Vec::new() };
                responses.push((ticket, self.join_response(id, members)));
            }
        }
        self.members.update_all(|_, member| {
            member.joining = None;
            member.is_new = false;
            member.session_deadline = cx.context.now_ms + millis(member.session_timeout_ms);
        });
        responses.into_iter().for_each(|(ticket, response)| cx.step.reply(ticket, GroupReply::Join(response)));
    }

    /// Keeps the leader if it has rejoined, and otherwise elects a member that has. Returns false if no member has
    /// rejoined.
    fn elect_joined_leader(&mut self) -> bool {
        let has_joined = |id: &str| self.members.get(id).is_some_and(|member| member.joining.is_some());
        if self.leader.as_deref().is_some_and(has_joined) {
            return true;
        }
        let other = self.members.iter().find(|(_, member)| member.joining.is_some()).map(|(id, _)| id.clone());
        let found = other.is_some();
        self.leader = other.or(self.leader.take());
        found
    }

    /// Selects the protocol with the most votes. Each member votes for its most preferred protocol among those that all
    /// support.
    pub(super) fn select_protocol(&self) -> Option<String> {
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            if let Some((name, _)) = member.protocols.iter().find(|(name, _)| self.members.all_support(name)) {
                *votes.entry(name).or_default() += 1;
            }
        }
        let max_votes = votes.values().copied().max()?;
        votes.into_iter().find(|(_, count)| *count == max_votes).map(|(name, _)| name.to_owned())
    }
}
