//! A share group (KIP-932), whose members consume the same partitions cooperatively.
//!
//! It works like a [consumer group](super::consumer) without revocation: a partition may be assigned to several
//! members, so a member reaches its target assignment immediately.
//!
//! The share coordinator stores each partition's delivery state, and must create that state before the partition is
//! assigned. A partition is *initializing* until the caller reports through `ShareGroup::initialized` that the state
//! exists. It is *initialized* afterwards.
//!
//! Invariant: target assignments contain only initialized partitions. All group state except deadlines is built from
//! the log records defined in the `records` module.

pub(crate) mod assignor;
pub mod offsets;
pub(crate) mod records;
pub mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assignor::Assignment;
use super::consumer::GroupError;
use super::interval::AssignmentTimer;
use super::memory::assignment_memory;
use super::records::member_keys_bytes;
use super::subscriptions::{SUBSCRIPTION_BYTES, SubscribedTopics, TopicNames};
use super::{Client, GroupContext};
use crate::coordinator::Topics;
use crate::memory::heap::{named_bytes, optional_bytes, release_if_empty};
use crate::protocol::messages::share_group_describe::{
    Assignment as DescribedAssignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use crate::protocol::messages::share_group_heartbeat::{
    Assignment as HeartbeatAssignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    TopicPartitions as HeartbeatPartitions,
};
use crate::protocol::{ErrorCode, Uuid};
use crate::stats::limits::Limit;
use offsets::{Initialization, StatePartitions};
use records::{Change, ShareChange};

/// The member epoch sent to leave the group.
const LEAVE_EPOCH: i32 = -1;

/// A member of a share group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Member {
    /// The member's identity and subscription.
    pub metadata: MemberMetadata,
    /// The member's current epoch and partitions.
    pub current: CurrentAssignment,
    session_deadline: Option<u64>,
}

/// A share group member's identity and subscription.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct MemberMetadata {
    /// The rack of the client.
    pub rack_id: Option<String>,
    /// The member's client id and host.
    pub client: Client,
    /// The names of the subscribed topics.
    pub subscribed: Arc<TopicNames>,
}

/// A share group member's current epoch and partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CurrentAssignment {
    /// The member epoch.
    pub epoch: i32,
    /// The previous member epoch, which the client may still use if a response was lost.
    pub previous_epoch: i32,
    /// The partitions that the member may consume.
    pub assigned: Assignment,
}

/// The membership and assignments of a share group (KIP-932).
#[derive(Debug, Clone, Default)]
pub(crate) struct ShareGroup {
    id: String,
    epoch: i32,
    hash: i64,
    members: BTreeMap<String, Member>,
    subscribed: SubscribedTopics,
    assignment_epoch: i32,
    assignment_timer: AssignmentTimer,
    targets: BTreeMap<String, Assignment>,
    /// The partitions for which the share coordinator stores this group's delivery state. `None` if the group has never
    /// recorded any.
    partitions: Option<StatePartitions>,
    topics_changed: bool,
}

impl ShareGroup {
    /// Creates an empty group.
    pub(crate) fn new(id: &str) -> ShareGroup {
        ShareGroup { id: id.to_owned(), topics_changed: true, ..Default::default() }
    }

    fn change(&mut self, cx: &mut GroupContext<'_, '_>, change: Change) {
        cx.step.records.push(change.record(&self.id));
        self.apply(change);
    }

    /// Returns the group epoch.
    pub(crate) fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Returns true if the group has no members.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns true if the group has never had members.
    pub(crate) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.epoch == 0
    }

    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        if self.members.is_empty() { "Empty" } else { "Stable" }
    }

    /// Returns when [`ShareGroup::tick`] should next be called.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.members.values().filter_map(|member| member.session_deadline).min()
    }

    /// Returns when a member's session expires.
    pub(crate) fn deadline_of(&self, member_id: &str) -> Option<u64> {
        self.members.get(member_id)?.session_deadline
    }

    /// Returns true if any member subscribes to `topic`.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.subscribed.contains(topic)
    }

    /// Starts the members' session timers after log replay.
    pub(crate) fn on_loaded(&mut self, cx: &mut GroupContext<'_, '_>) {
        let deadline = cx.context.now_ms + self.session_timeout_ms(cx);
        for member in self.members.values_mut() {
            member.session_deadline = Some(deadline);
        }
    }

    fn session_timeout_ms(&self, cx: &GroupContext<'_, '_>) -> u64 {
        let own = cx.context.topics.numeric_group_config(&self.id, "share.session.timeout.ms");
        own.unwrap_or(cx.config.share.session_timeout_ms)
    }

    /// Returns the union of the members' subscriptions, in order.
    pub(crate) fn subscribed(&self) -> impl Iterator<Item = &str> {
        self.subscribed.iter()
    }

    /// Frees the group's empty maps, and returns an upper limit on its memory use in bytes, excluding the group id.
    pub(super) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.members);
        release_if_empty(&mut self.targets);
        let member_bytes = |Member { metadata, current, .. }: &Member| {
            optional_bytes(&metadata.rack_id)
                + metadata.client.memory_bytes()
                + metadata.subscribed.memory_bytes()
                + metadata.subscribed.len() * SUBSCRIPTION_BYTES
                + assignment_memory(&current.assigned)
        };
        named_bytes(&self.members, member_bytes)
            + self.members.keys().map(|id| member_keys_bytes(&self.id, id)).sum::<usize>()
            + self.subscribed.memory_bytes()
            + named_bytes(&self.targets, assignment_memory)
            + self.partitions.as_mut().map_or(0, StatePartitions::measure)
    }

    fn compute_hash(&self, topics: &Topics) -> i64 {
        super::consumer::topics_hash(self.subscribed(), topics)
    }

    /// Notifies the group that the cluster's topics have changed. The group stops tracking the partitions of deleted
    /// topics immediately, unless the step is full. Other changes take effect with the next heartbeat.
    pub(crate) fn topics_changed(&mut self, cx: &mut GroupContext<'_, '_>) {
        self.topics_changed = true;
        let topics = cx.context.topics;
        if let Some(left) =
            self.partitions.as_ref().filter(|_| !cx.step.is_full()).and_then(|it| it.without_missing(topics))
        {
            self.change(cx, Change::Specific(ShareChange::Partitions(left)));
        }
    }
}

/// Methods that handle ShareGroupHeartbeat requests.
impl ShareGroup {
    /// Handles ShareGroupHeartbeat. Returns the response, and any partitions whose delivery state the share coordinator
    /// must create before they can be assigned.
    ///
    /// # Errors
    /// Returns the Kafka error code and message. The group is unchanged.
    pub(crate) fn heartbeat(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &ShareGroupHeartbeatRequest<'_>,
        client: &Client,
    ) -> Result<(ShareGroupHeartbeatResponse<'static>, Option<Initialization>), GroupError> {
        let (id, epoch) = (&*request.member_id, request.member_epoch);
        if epoch == LEAVE_EPOCH {
            return self.leave(cx, id).map(|response| (response, None));
        }
        self.check(cx, id, epoch)?;
        let is_new = !self.members.contains_key(id);
        let before = self.members.get(id).cloned().unwrap_or_default();
        let after = updated(&before.metadata, request, client);
        let subscription_changed = is_new || after.subscribed != before.metadata.subscribed;
        if subscription_changed {
            let all: usize = self.members.values().map(|member| member.metadata.subscribed.len()).sum();
            let subscriptions = all - before.metadata.subscribed.len() + after.subscribed.len();
            self.subscribed.check_limits(&[&*after.subscribed], subscriptions)?;
        }
        let awaits = !is_new && self.awaits_assignment(cx.context.topics);
        if is_new || after != before.metadata {
            self.change(cx, Change::Member(id.to_owned(), after));
        }
        let may_assign = self.may_assign(cx, id);
        // An assignment that is waiting for the interval to pass needs no further epoch.
        let is_delayed = self.epoch > self.assignment_epoch && !may_assign;
        self.update_epoch(cx, subscription_changed || awaits && !is_delayed);
        if self.epoch > self.assignment_epoch && may_assign {
            self.assign(cx);
        }
        self.reconcile(cx, id);
        let deadline = cx.context.now_ms + self.session_timeout_ms(cx);
        let interval_ms = cx.context.topics.numeric_group_config(&self.id, "share.heartbeat.interval.ms");
        let member = self.members.get_mut(id).expect("the member exists after its update");
        member.session_deadline = Some(deadline);
        let send_assignment = epoch == 0
            || request.subscribed_topic_names.is_some()
            || member.current.assigned != before.current.assigned;
        let response = ShareGroupHeartbeatResponse {
            member_id: Some(id.to_owned().into()),
            member_epoch: member.current.epoch,
            heartbeat_interval_ms: interval_ms.unwrap_or(cx.config.share.heartbeat_interval_ms),
            assignment: send_assignment.then(|| heartbeat_assignment(&member.current.assigned)),
            ..Default::default()
        };
        Ok((response, self.initialize_new(cx)))
    }

    /// Returns the number of members.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    fn check(&self, cx: &mut GroupContext<'_, '_>, id: &str, epoch: i32) -> Result<(), GroupError> {
        let max_size = cx.config.share.max_size;
        let Some(member) = self.members.get(id) else {
            if self.members.len() >= max_size {
                cx.step.reached_limit = Some(Limit::ShareGroupMembers);
                let reason = format!("The share group has reached its maximum capacity of {max_size} members.");
                return Err(GroupError(ErrorCode::GroupMaxSizeReached, reason));
            }
            return match epoch {
                0 => Ok(()),
                _ => Err(unknown_member(id, &self.id)),
            };
        };
        let CurrentAssignment { epoch: own, previous_epoch: previous, .. } = member.current;
        let fenced = |reason: String| Err(GroupError(ErrorCode::FencedMemberEpoch, reason));
        if epoch > own {
            return fenced(format!(
                "The share group member has a greater member epoch ({epoch}) than the one known by the group \
                 coordinator ({own}). The member must abandon all its partitions and rejoin."
            ));
        }
        if epoch < own && epoch != previous {
            return fenced(format!(
                "The share group member has a smaller member epoch ({epoch}) than the one known by the group \
                 coordinator ({own}), and it does not match the previous member epoch ({previous}). The member \
                 must abandon all its partitions and rejoin."
            ));
        }
        Ok(())
    }

    /// Returns true if the target assignment is out of date, because its partitions differ from the assignable ones. A
    /// partition is assignable if a member subscribes to its topic and the share coordinator has created its delivery
    /// state.
    fn awaits_assignment(&self, topics: &Topics) -> bool {
        let Some(known) = &self.partitions else { return false };
        let mut assigned = Assignment::new();
        for (topic, partitions) in self.targets.values().flatten() {
            assigned.entry(*topic).or_default().extend(partitions);
        }
        known.assignable(&self.subscribed, topics) != assigned
    }

    /// Bumps the group epoch if the metadata of the subscribed topics has changed, or if the caller forces it with
    /// `changed`.
    fn update_epoch(&mut self, cx: &mut GroupContext<'_, '_>, changed: bool) {
        if changed || self.topics_changed {
            self.topics_changed = false;
            let hash = self.compute_hash(cx.context.topics);
            if changed || hash != self.hash {
                self.change(cx, Change::Group { epoch: self.epoch + 1, hash });
            }
        }
    }

    /// Returns true if the heartbeat of member `id` may compute a target assignment now (KIP-1263). A member does not
    /// wait for the assignment interval if its target has a topic to which it no longer subscribes.
    fn may_assign(&self, cx: &GroupContext<'_, '_>, id: &str) -> bool {
        let topics = cx.context.topics;
        let own_ms = topics.numeric_group_config(&self.id, "share.assignment.interval.ms");
        let is_unwanted = |name: &str| !self.members[id].metadata.subscribed.contains(name);
        self.assignment_timer.has_expired(cx.context.now_ms, own_ms.unwrap_or(topics.assignment_intervals.share_ms))
            || self.targets.get(id).into_iter().flatten().filter_map(|(id, _)| topics.name(*id)).any(is_unwanted)
    }

    fn assign(&mut self, cx: &mut GroupContext<'_, '_>) {
        let topics = cx.context.topics;
        let assignable = self.partitions.as_ref().map(|it| it.assignable(&self.subscribed, topics)).unwrap_or_default();
        let subscribers = self.members.iter().map(|(id, member)| {
            (id.as_str(), member.metadata.subscribed.iter().filter_map(|name| Some(topics.get(name)?.id)))
        });
        let targets = assignor::assign(subscribers, &assignable, &self.targets);
        for (id, target) in targets {
            if self.targets.get(&id) != Some(&target) {
                self.change(cx, Change::Target(id, target));
            }
        }
        self.change(cx, Change::TargetEpoch(self.epoch));
        self.assignment_timer.restart(cx.context.now_ms);
    }

    fn reconcile(&mut self, cx: &mut GroupContext<'_, '_>, id: &str) {
        let current = &self.members[id].current;
        if current.epoch == self.assignment_epoch {
            return;
        }
        let next = CurrentAssignment {
            epoch: self.assignment_epoch,
            previous_epoch: current.epoch,
            assigned: self.targets.get(id).cloned().unwrap_or_default(),
        };
        self.change(cx, Change::Current(id.to_owned(), next));
    }

    fn leave(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        id: &str,
    ) -> Result<ShareGroupHeartbeatResponse<'static>, GroupError> {
        if !self.members.contains_key(id) {
            return Err(unknown_member(id, &self.id));
        }
        self.remove(cx, id);
        self.update_epoch(cx, true);
        let member_id = Some(id.to_owned().into());
        Ok(ShareGroupHeartbeatResponse { member_id, member_epoch: LEAVE_EPOCH, ..Default::default() })
    }

    fn remove(&mut self, cx: &mut GroupContext<'_, '_>, id: &str) {
        self.change(cx, Change::CurrentTombstone(id.to_owned()));
        self.change(cx, Change::TargetTombstone(id.to_owned()));
        self.change(cx, Change::MemberTombstone(id.to_owned()));
    }

    /// Removes members whose session has expired, until the step is full.
    pub(crate) fn tick(&mut self, cx: &mut GroupContext<'_, '_>) {
        let now_ms = cx.context.now_ms;
        let is_expired = |member: &Member| member.session_deadline.is_some_and(|deadline| deadline <= now_ms);
        let expired: Vec<String> =
            self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone()).collect();
        let members = self.members.len();
        for id in expired {
            if cx.step.is_full() {
                break;
            }
            tracing::info!(group = self.id, member = id, "session timed out; removing the member from the share group");
            self.remove(cx, &id);
        }
        if self.members.len() < members {
            self.update_epoch(cx, true);
        }
    }

    /// Writes the tombstones that delete an empty group.
    pub(crate) fn write_tombstones(&mut self, cx: &mut GroupContext<'_, '_>) {
        for id in self.targets.keys().cloned().collect::<Vec<_>>() {
            self.change(cx, Change::TargetTombstone(id));
        }
        self.change(cx, Change::TargetEpochTombstone);
        self.change(cx, Change::Specific(ShareChange::PartitionsTombstone));
        self.change(cx, Change::GroupTombstone);
    }

    /// Builds the group's entry in a ShareGroupDescribe response.
    pub(crate) fn describe(&self, topics: &Topics) -> DescribedGroup<'static> {
        let described = |assignment: &Assignment| {
            let topic = |(id, partitions): (&Uuid, &BTreeSet<i32>)| {
                let topic_name = topics.name(*id)?.to_owned().into();
                Some(TopicPartitions { topic_id: *id, topic_name, partitions: partitions.iter().copied().collect() })
            };
            DescribedAssignment { topic_partitions: assignment.iter().filter_map(topic).collect() }
        };
        let member = |(id, member): (&String, &Member)| DescribedMember {
            member_id: id.clone().into(),
            rack_id: member.metadata.rack_id.clone().map(Into::into),
            member_epoch: member.current.epoch,
            client_id: member.metadata.client.id.clone().into(),
            client_host: member.metadata.client.host.clone().into(),
            subscribed_topic_names: member.metadata.subscribed.iter().map(|name| name.to_owned().into()).collect(),
            assignment: described(&member.current.assigned),
        };
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state().into(),
            group_epoch: self.epoch,
            assignment_epoch: self.assignment_epoch,
            assignor_name: assignor::NAME.into(),
            members: self.members.iter().map(member).collect(),
            ..Default::default()
        }
    }
}

/// Validates the fields of a ShareGroupHeartbeat request that do not depend on group state.
///
/// # Errors
/// INVALID_REQUEST, with the reason.
pub(crate) fn check_heartbeat(request: &ShareGroupHeartbeatRequest<'_>) -> Result<(), GroupError> {
    let invalid = |reason: &str| Err(GroupError(ErrorCode::InvalidRequest, reason.to_owned()));
    if request.member_id.trim().is_empty() {
        return invalid("MemberId can't be empty.");
    }
    if request.group_id.trim().is_empty() {
        return invalid("GroupId can't be empty.");
    }
    if request.rack_id.as_deref().is_some_and(|rack| rack.trim().is_empty()) {
        return invalid("RackId can't be empty.");
    }
    match request.member_epoch {
        0 if request.subscribed_topic_names.as_ref().is_none_or(Vec::is_empty) => {
            invalid("SubscribedTopicNames must be set in first request.")
        }
        LEAVE_EPOCH.. => Ok(()),
        _ => invalid("MemberEpoch is invalid."),
    }
}

fn updated(before: &MemberMetadata, request: &ShareGroupHeartbeatRequest<'_>, client: &Client) -> MemberMetadata {
    let rack_id = request.rack_id.as_deref().map(str::to_owned).or_else(|| before.rack_id.clone());
    let subscribed = match &request.subscribed_topic_names {
        Some(names) => Arc::new(names.iter().map(|name| &**name).collect()),
        None => before.subscribed.clone(),
    };
    MemberMetadata { rack_id, client: client.clone(), subscribed }
}

fn unknown_member(member_id: &str, group: &str) -> GroupError {
    GroupError(ErrorCode::UnknownMemberId, format!("Member {member_id} is not a member of group {group}."))
}

fn heartbeat_assignment(assigned: &Assignment) -> HeartbeatAssignment {
    let topic = |(topic_id, partitions): (&Uuid, &BTreeSet<i32>)| HeartbeatPartitions {
        topic_id: *topic_id,
        partitions: partitions.iter().copied().collect(),
    };
    HeartbeatAssignment { topic_partitions: assigned.iter().map(topic).collect() }
}

impl ShareGroup {
    /// Applies a change to the in-memory state.
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Group { epoch, hash } => (self.epoch, self.hash) = (epoch, hash),
            // The coordinator removes the group itself.
            Change::GroupTombstone => {}
            Change::Member(id, metadata) => {
                let member = self.members.entry(id).or_default();
                self.subscribed.replace(&member.metadata.subscribed, &metadata.subscribed);
                member.metadata = metadata;
            }
            Change::MemberTombstone(id) => {
                let Some(member) = self.members.remove(&id) else { return };
                self.subscribed.replace(&member.metadata.subscribed, &TopicNames::default());
            }
            Change::TargetEpoch(epoch) => self.assignment_epoch = epoch,
            Change::TargetEpochTombstone => self.assignment_epoch = 0,
            Change::Target(id, target) => drop(self.targets.insert(id, target)),
            Change::TargetTombstone(id) => drop(self.targets.remove(&id)),
            Change::Current(id, current) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.current = current;
                }
            }
            Change::CurrentTombstone(id) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.current = CurrentAssignment::default();
                }
            }
            Change::Specific(ShareChange::Partitions(partitions)) => self.partitions = Some(partitions),
            Change::Specific(ShareChange::PartitionsTombstone) => self.partitions = None,
        }
    }
}
