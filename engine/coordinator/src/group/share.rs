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

use engine_runtime::stats::limits::Limit;
use offsets::{Initialization, StatePartitions};
use records::{Change, ShareChange};
use wire::protocol::messages::share_group_describe::{
    Assignment as DescribedAssignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use wire::protocol::messages::share_group_heartbeat::{
    Assignment as HeartbeatAssignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    TopicPartitions as HeartbeatPartitions,
};
use wire::protocol::{ErrorCode, Uuid};

use super::assignor::Assignment;
use super::config::{GroupConfig, MembershipConfig};
use super::interval::AssignmentIntervals;
use super::membership::{self, Membership, Protocol, fail};
use super::records::{impl_conversions, list_partitions};
use super::{Client, Group, GroupContext, GroupError};
use crate::{Context, Topics};

/// The membership and assignments of a share group.
pub(crate) type ShareGroup = Membership<Share>;
type MemberMetadata = membership::MemberMetadata<()>;
type CurrentAssignment = membership::CurrentAssignment<Uuid>;

/// The share protocol.
#[derive(Debug, Clone, Default)]
pub(crate) struct Share {
    /// The partitions for which the share coordinator stores this group's delivery state. `None` if the group has never
    /// recorded any.
    partitions: Option<StatePartitions>,
    /// The inputs for which a heartbeat last found nothing to initialize or to assign. While they stay the same,
    /// heartbeats skip that search, which visits every member and partition. A change of `partitions` clears it.
    settled_for: Option<AssignmentInputs>,
}

/// Identifies the members, subscriptions and topics that decide which partitions a group initializes and assigns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AssignmentInputs {
    group_epoch: i32,
    topic_changes: u64,
    max_record_bytes: usize,
}

impl Protocol for Share {
    const NAME: &'static str = "share";
    const MEMBER_LIMIT: Limit = Limit::ShareGroupMembers;

    type Key = Uuid;
    type Details = ();
    type Specific = ShareChange;

    impl_conversions!(Share);

    fn settings(config: &GroupConfig, intervals: AssignmentIntervals) -> (&MembershipConfig, u64) {
        (&config.share, intervals.share_ms)
    }

    fn apply(group: &mut ShareGroup, change: ShareChange) {
        group.protocol.settled_for = None;
        group.protocol.partitions = match change {
            ShareChange::Partitions(partitions) => Some(partitions),
            ShareChange::PartitionsTombstone => None,
        };
    }

    fn snapshot(&self) -> Option<ShareChange> {
        self.partitions.clone().map(ShareChange::Partitions)
    }

    fn tombstones(&self) -> Vec<ShareChange> {
        vec![ShareChange::PartitionsTombstone]
    }

    fn measure(group: &mut ShareGroup) -> usize {
        group.protocol.partitions.as_mut().map_or(0, StatePartitions::measure)
    }

    fn record_bytes(group: &ShareGroup) -> usize {
        group.protocol.partitions.as_ref().map_or(0, StatePartitions::record_bytes)
    }

    fn is_exclusive(_: &Uuid) -> bool {
        false
    }

    /// A share group commits no offsets.
    fn key_of_topic(&self, _: &str, _: Uuid) -> Option<Uuid> {
        None
    }

    fn state(&self) -> Option<&'static str> {
        Some("Stable")
    }

    /// Stops tracking the partitions of deleted topics immediately, unless the step is full.
    fn on_topics_changed(group: &mut ShareGroup, cx: &mut GroupContext<'_, '_>) {
        let known = group.protocol.partitions.as_ref().filter(|_| !cx.step.is_full());
        if let Some(left) = known.and_then(|it| it.without_missing(cx.context.topics)) {
            group.change(cx, Change::Specific(ShareChange::Partitions(left)));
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
        let id = &*request.member_id;
        let epoch = request.member_epoch;
        let mut response = ShareGroupHeartbeatResponse {
            member_id: Some(id.to_owned().into()),
            member_epoch: epoch,
            ..Default::default()
        };
        if epoch < 0 {
            return self.leave(cx, (id, None), epoch).map(|()| (response, None));
        }
        let sender = self.admit(cx, (id, None), epoch, Some(&Assignment::new()))?;
        let is_new = !self.members.contains_key(id);
        let before = self.members.get(id).cloned().unwrap_or_default();
        let subscribed = request.subscribed_topic_names.as_ref().map(|names| names.iter().map(|name| &**name));
        let after = before.metadata.updated(client, [None, request.rack_id.as_deref()], -1, subscribed);
        let subscription_changed = is_new || after.subscribed != before.metadata.subscribed;
        if subscription_changed {
            let all: usize = self.members.values().map(|member| member.metadata.subscribed.len()).sum();
            let subscriptions = all - before.metadata.subscribed.len() + after.subscribed.len();
            self.subscribed.check_limits(&[&*after.subscribed], subscriptions)?;
        }
        let awaits = !is_new && !self.is_settled(cx.context) && self.awaits_assignment(cx.context.topics);
        let was_assigned = !awaits && !self.needs_assignment();
        let inputs = self.assignment_inputs(cx.context);
        let may_assign = self.has_interval_passed(cx)
            || self.has_unwanted_target(cx.context.topics, id, |name| after.subscribed.contains(name));
        self.store_member(cx, id, &sender, after);
        // An assignment that is waiting for the interval to pass needs no further epoch.
        let is_delayed = self.needs_assignment() && !may_assign;
        self.update_epoch(cx, subscription_changed || awaits && !is_delayed);
        if self.needs_assignment() && may_assign {
            self.assign(cx);
        }
        self.adopt_target(cx, id);
        response.heartbeat_interval_ms = self.heartbeat_interval_ms(cx);
        let current = &self.extend_session(cx, id).current;
        response.member_epoch = current.epoch;
        response.assignment = (request.subscribed_topic_names.is_some() || current.assigned != before.current.assigned)
            .then(|| HeartbeatAssignment { topic_partitions: list_partitions!(current.assigned, HeartbeatPartitions) });
        if self.is_settled(cx.context) {
            return Ok((response, None));
        }
        let initialization = self.initialize_new(cx);
        // An initialization is retried after a time, without any change of the inputs.
        if was_assigned && self.protocol.partitions.as_ref().is_none_or(|known| known.initializing.is_empty()) {
            self.protocol.settled_for = Some(inputs);
        }
        Ok((response, initialization))
    }

    fn assignment_inputs(&self, context: &Context<'_>) -> AssignmentInputs {
        let topic_changes = context.topics.change_count();
        AssignmentInputs { group_epoch: self.epoch, topic_changes, max_record_bytes: context.max_record_bytes }
    }

    fn is_settled(&self, context: &Context<'_>) -> bool {
        self.protocol.settled_for == Some(self.assignment_inputs(context))
    }

    /// Returns true if the heartbeat writes no record, and at most extends the session of its member.
    pub(in crate::group) fn is_keep_alive(
        &self,
        context: &Context<'_>,
        request: &ShareGroupHeartbeatRequest<'_>,
        client: &Client,
    ) -> bool {
        let Some(member) = self.members.get(&*request.member_id) else { return false };
        request.member_epoch > 0
            && request.subscribed_topic_names.is_none()
            && request.rack_id.as_deref().is_none_or(|rack| member.metadata.rack_id.as_deref() == Some(rack))
            && member.metadata.client == *client
            && member.current.epoch == self.epoch
            && !self.topics_changed
            && self.is_settled(context)
    }

    /// Returns true if the target assignment is out of date, because its partitions differ from the assignable ones. A
    /// partition is assignable if a member subscribes to its topic and the share coordinator has created its delivery
    /// state.
    fn awaits_assignment(&self, topics: &dyn Topics) -> bool {
        let Some(known) = &self.protocol.partitions else { return false };
        let mut assigned = Assignment::new();
        for (topic, partitions) in self.targets.values().flatten() {
            assigned.entry(*topic).or_default().extend(partitions);
        }
        known.assignable(&self.subscribed, topics) != assigned
    }

    fn assign(&mut self, cx: &mut GroupContext<'_, '_>) {
        let topics = cx.context.topics;
        let assignable =
            self.protocol.partitions.as_ref().map(|it| it.assignable(&self.subscribed, topics)).unwrap_or_default();
        let subscribers = self.members.iter().map(|(id, member)| {
            (id.as_str(), member.metadata.subscribed.iter().filter_map(|name| Some(topics.get(name)?.id)))
        });
        let targets = assignor::assign(subscribers, &assignable, &self.targets);
        self.set_targets(cx, targets.into_values().collect());
    }

    fn adopt_target(&mut self, cx: &mut GroupContext<'_, '_>, id: &str) {
        let previous_epoch = self.members[id].current.epoch;
        if previous_epoch != self.assignment_epoch {
            let assigned = self.targets.get(id).cloned().unwrap_or_default();
            let next =
                CurrentAssignment { epoch: self.assignment_epoch, previous_epoch, assigned, ..Default::default() };
            self.advance(cx, id, next);
        }
    }

    /// Builds the group's entry in a ShareGroupDescribe response.
    pub(crate) fn describe(&self, topics: &dyn Topics) -> DescribedGroup<'static> {
        let member = |(id, member): (&String, &membership::Member<Uuid, ()>)| DescribedMember {
            member_id: id.clone().into(),
            rack_id: member.metadata.rack_id.clone().map(Into::into),
            member_epoch: member.current.epoch,
            client_id: member.metadata.client.id.clone().into(),
            client_host: member.metadata.client.host.clone().into(),
            subscribed_topic_names: member.metadata.subscribed.iter().map(|name| name.to_owned().into()).collect(),
            assignment: DescribedAssignment {
                topic_partitions: list_partitions!(member.current.assigned, TopicPartitions, topics),
            },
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
    let optional_ids = [None, request.rack_id.as_deref()];
    membership::check_identity([&request.group_id, &request.member_id], optional_ids, request.member_epoch)?;
    match request.member_epoch == 0 && request.subscribed_topic_names.as_ref().is_none_or(Vec::is_empty) {
        true => fail(ErrorCode::InvalidRequest, "SubscribedTopicNames must be set in first request."),
        false => Ok(()),
    }
}
