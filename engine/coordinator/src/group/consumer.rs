//! A consumer group (KIP-848), in which the coordinator computes the assignment and delivers it in heartbeat responses.
//!
//! `Membership` has the members and epochs. This module adds subscriptions by regex and the assignors, and
//! `migration` lets classic members take part in the group.

mod limits;
pub(crate) mod migration;
pub(crate) mod records;
pub mod regexes;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine_runtime::stats::limits::Limit;
use records::{Change, ConsumerChange};
use regexes::{RegexEntry, ResolvedRegex, check_regex};
use wire::protocol::messages::consumer_group_describe::{
    Assignment as DescribedAssignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use wire::protocol::messages::consumer_group_heartbeat::{
    Assignment as HeartbeatAssignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
    ResponseTopicPartitions,
};
use wire::protocol::{ErrorCode, Uuid};

use super::assignor::{Assignment, Assignor, Subscriber, Subscribers};
use super::config::{GroupConfig, MembershipConfig};
use super::interval::AssignmentIntervals;
use super::membership::{self, MEMBER_RECORD_OVERHEAD_BYTES, Membership, Protocol, Sender, fail, reconcile};
use super::records::{assignment, impl_conversions, list_partitions, member_keys_bytes};
use super::subscriptions::TopicNames;
use super::{Client, Group, GroupContext, GroupError};
use crate::Topics;

/// A group that uses the consumer protocol.
pub(crate) type ConsumerGroup = Membership<Consumer>;
pub(crate) type MemberMetadata = membership::MemberMetadata<ConsumerDetails>;
type Member = membership::Member<Uuid, ConsumerDetails>;
type CurrentAssignment = membership::CurrentAssignment<Uuid>;

/// The metadata that only the members of consumer groups have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ConsumerDetails {
    /// The subscription regex, if any.
    pub regex: Option<String>,
    /// The name of the member's preferred broker-side assignor.
    pub assignor: Option<String>,
    /// The JoinGroup parameters, if the member uses the classic protocol.
    pub classic: Option<ClassicMetadata>,
}

/// The JoinGroup parameters of a classic member of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ClassicMetadata {
    /// How long the member may go without a heartbeat, in milliseconds.
    pub session_timeout_ms: i32,
    /// The supported protocols, each with the member's metadata.
    pub protocols: Vec<(String, Bytes)>,
}

/// The consumer protocol.
#[derive(Debug, Clone, Default)]
pub(crate) struct Consumer {
    /// Maps each regex that a member subscribes with to the topics that match it.
    regexes: BTreeMap<String, RegexEntry>,
}

impl Protocol for Consumer {
    const NAME: &'static str = "consumer";
    const MEMBER_LIMIT: Limit = Limit::ConsumerGroupMembers;

    type Key = Uuid;
    type Details = ConsumerDetails;
    type Specific = ConsumerChange;

    impl_conversions!(Consumer);

    fn settings(config: &GroupConfig, intervals: AssignmentIntervals) -> (&MembershipConfig, u64) {
        (&config.consumer.membership, intervals.consumer_ms)
    }

    fn apply(group: &mut ConsumerGroup, change: ConsumerChange) {
        let regexes = &mut group.protocol.regexes;
        let (before, after) = match change {
            ConsumerChange::Regex(regex, topics, _) => (regexes.insert(regex, RegexEntry::new(topics.clone())), topics),
            ConsumerChange::RegexTombstone(regex) => (regexes.remove(&regex), Default::default()),
        };
        group.subscribed.replace(&before.map(|entry| entry.topics).unwrap_or_default(), &after);
    }

    /// The regexes can fill many steps, so a snapshot reads them one by one with `first_regex_record`.
    fn snapshot(&self) -> Option<ConsumerChange> {
        None
    }

    fn tombstones(&self) -> Vec<ConsumerChange> {
        self.regexes.keys().cloned().map(ConsumerChange::RegexTombstone).collect()
    }

    fn measure(group: &mut ConsumerGroup) -> usize {
        group.measure_details()
    }

    fn record_bytes(group: &ConsumerGroup) -> usize {
        let members = group.members.values().map(|member| {
            let ConsumerDetails { regex, classic, .. } = &member.metadata.details;
            let protocols = classic.iter().flat_map(|classic| &classic.protocols);
            regex.as_ref().map_or(0, String::len) + protocols.map(|(name, it)| name.len() + it.len()).sum::<usize>()
        });
        members.chain(group.protocol.regexes.iter().map(|(regex, it)| regex.len() + it.topics.record_bytes())).sum()
    }

    fn is_exclusive(_: &Uuid) -> bool {
        true
    }

    fn key_of_topic(&self, _: &str, id: Uuid) -> Option<Uuid> {
        Some(id)
    }

    fn classic_session_timeout_ms(details: &ConsumerDetails) -> Option<i32> {
        details.classic.as_ref().map(|classic| classic.session_timeout_ms)
    }

    fn removal_bytes(group: &str, details: &ConsumerDetails) -> usize {
        details.regex.as_ref().map_or(0, |regex| member_keys_bytes(group, regex) / 3)
    }

    /// A group that is about to be converted to the classic protocol keeps its epoch. The conversion uses the epoch as
    /// the generation id, and members would drop their partitions if it changed unexpectedly.
    fn on_removed(group: &mut ConsumerGroup, cx: &mut GroupContext<'_, '_>) -> bool {
        group.drop_unused_regexes(cx);
        !group.can_downgrade(cx)
    }

    fn on_topics_changed(group: &mut ConsumerGroup, _: &mut GroupContext<'_, '_>) {
        group.protocol.regexes.values_mut().for_each(RegexEntry::expire);
    }
}

impl ConsumerGroup {
    /// Returns a member's subscription regex, if any.
    pub(crate) fn regex_of(&self, member_id: &str) -> Option<&str> {
        self.members.get(member_id)?.metadata.details.regex.as_deref()
    }

    /// Returns the subscribers of each topic, whether by name or by regex. Identical subscriptions are expanded only
    /// once.
    fn subscribers(&self) -> Subscribers<'_> {
        let mut by_subscription: BTreeMap<(&TopicNames, Option<&str>), Vec<usize>> = BTreeMap::new();
        for (index, Member { metadata, .. }) in self.members.values().enumerate() {
            by_subscription.entry((&metadata.subscribed, metadata.details.regex.as_deref())).or_default().push(index);
        }
        let mut subscribers = Subscribers::new();
        for ((named, regex), indexes) in by_subscription {
            let matched = self.matched_by(regex).into_iter().flat_map(|topics| topics.iter());
            for topic in named.iter().chain(matched.filter(|topic| !named.contains(topic))) {
                subscribers.entry(topic).or_default().extend(&indexes);
            }
        }
        subscribers.values_mut().for_each(|indexes| indexes.sort_unstable());
        subscribers
    }

    /// Returns the topics that are known to match `regex`.
    fn matched_by(&self, regex: Option<&str>) -> Option<&TopicNames> {
        Some(&*self.protocol.regexes.get(regex?)?.topics)
    }
}

/// The state that a member reports, such as its subscription and owned partitions, in a ConsumerGroupHeartbeat or
/// classic JoinGroup request.
struct MemberUpdate<'r> {
    member_id: &'r str,
    /// Computes the member's new metadata from its previous metadata.
    update: &'r dyn Fn(&MemberMetadata) -> MemberMetadata,
    /// The partitions that the member reports owning, if the request lists them.
    owned: Option<&'r Assignment>,
    /// The topics that match the member's subscription regex, if they were looked up for this request. Always `None`
    /// for a member that uses the classic protocol.
    resolved_regex: Option<&'r ResolvedRegex>,
}

/// Methods that handle ConsumerGroupHeartbeat requests.
impl ConsumerGroup {
    /// Handles ConsumerGroupHeartbeat: updates the member's session and subscription, and returns its epoch and
    /// assignment.
    ///
    /// # Errors
    /// Returns the Kafka error code and message. The group is unchanged.
    pub(crate) fn heartbeat(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &ConsumerGroupHeartbeatRequest<'_>,
        client: &Client,
        resolved_regex: Option<&ResolvedRegex>,
    ) -> Result<ConsumerGroupHeartbeatResponse<'static>, GroupError> {
        let member_id = &*request.member_id;
        let instance_id = request.instance_id.as_deref();
        let epoch = request.member_epoch;
        let mut response = ConsumerGroupHeartbeatResponse {
            member_id: Some(member_id.to_owned().into()),
            member_epoch: epoch,
            ..Default::default()
        };
        if epoch < 0 {
            return self.leave(cx, (member_id, instance_id), epoch).map(|()| response);
        }
        let owned = request
            .topic_partitions
            .as_ref()
            .map(|topics| assignment(topics.iter().map(|topic| (topic.topic_id, topic.partitions.clone()))));
        check_regex(resolved_regex, cx.context.max_record_bytes)?;
        let sender = self.admit(cx, (member_id, instance_id), epoch, owned.as_ref())?;
        let update = |before: &MemberMetadata| updated(before, request, client);
        let member_update = MemberUpdate { member_id, update: &update, owned: owned.as_ref(), resolved_regex };
        let before = self.members.get(member_id).map(|member| member.current.assigned.clone()).unwrap_or_default();
        self.update_member(cx, &member_update, &sender)?;
        response.heartbeat_interval_ms = self.heartbeat_interval_ms(cx);
        let current = &self.extend_session(cx, member_id).current;
        let is_full_request = request.rebalance_timeout_ms != -1
            && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
            && request.topic_partitions.is_some();
        response.member_epoch = current.epoch;
        response.assignment = (epoch == 0 || is_full_request || current.assigned != before).then(|| {
            HeartbeatAssignment { topic_partitions: list_partitions!(current.assigned, ResponseTopicPartitions) }
        });
        Ok(response)
    }

    /// Runs the steps common to all heartbeats: updates the member's metadata, bumps the group epoch if subscriptions
    /// or topics changed, computes the target assignment for a new epoch, and reconciles the member.
    ///
    /// # Errors
    /// If the group's subscriptions would exceed their limits. The group is unchanged.
    fn update_member(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        member_update: &MemberUpdate<'_>,
        sender: &Sender,
    ) -> Result<(), GroupError> {
        let id = member_update.member_id;
        let before = self.members.get(sender.known_id(id)).map(|member| member.metadata.clone());
        let is_new = before.is_none();
        let before = before.unwrap_or_default();
        let after = (member_update.update)(&before);
        if after.subscribed != before.subscribed || after.details.regex != before.details.regex {
            let resolved = member_update.resolved_regex.and_then(ResolvedRegex::topics);
            self.check_subscription(sender.known_id(id), &after, resolved)?;
        }
        let mut changed = is_new || self.epoch == 0 || after.subscribed != before.subscribed;
        let regex = after.details.regex.clone();
        self.store_member(cx, id, sender, after);
        changed |=
            self.update_regex(cx, before.details.regex.as_deref(), regex.as_deref(), member_update.resolved_regex);
        self.update_epoch(cx, changed);
        if self.needs_assignment() && self.may_assign(cx, id) {
            self.assign(cx);
        }
        self.reconcile(cx, id, member_update.owned);
        Ok(())
    }

    /// Returns true if the request of member `id` may compute a target assignment now (KIP-1263). Two kinds of member
    /// do not wait for the assignment interval:
    /// - A classic member, which would repeat JoinGroup without a pause until it gets the group epoch.
    /// - A member whose target has a topic to which it no longer subscribes.
    fn may_assign(&self, cx: &GroupContext<'_, '_>, id: &str) -> bool {
        let metadata = &self.members[id].metadata;
        let matched = self.matched_by(metadata.details.regex.as_deref());
        let is_wanted = |name: &str| metadata.subscribed.contains(name) || matched.is_some_and(|it| it.contains(name));
        self.has_interval_passed(cx)
            || metadata.details.classic.is_some()
            || self.has_unwanted_target(cx.context.topics, id, is_wanted)
    }

    /// Moves a member's assignment towards its target, by revoking partitions or by adding ones that no other member
    /// owns. `owned` holds the partitions that the member reports owning, if its request lists them.
    fn reconcile(&mut self, cx: &mut GroupContext<'_, '_>, id: &str, owned: Option<&Assignment>) {
        let none = Assignment::new();
        let target = self.targets.get(id).unwrap_or(&none);
        let is_free = |topic: &Uuid, partition: i32| {
            if planted!(AssignBeforeRevoke) {
                return true;
            }
            !self.is_owned(topic, partition)
        };
        if let Some(next) = reconcile::next(&self.members[id].current, self.assignment_epoch, target, owned, is_free) {
            self.advance(cx, id, next);
        }
    }

    /// Returns the enabled assignor that most members prefer. Ties go to the one configured first.
    fn assignor(&self, config: &GroupConfig) -> Assignor {
        let allowed = &config.consumer.assignors;
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for name in self.members.values().filter_map(|member| member.metadata.details.assignor.as_deref()) {
            *votes.entry(name).or_default() += 1;
        }
        let by_votes = allowed.iter().rev().max_by_key(|assignor| votes.get(assignor.name()).copied().unwrap_or(0));
        by_votes.copied().unwrap_or(Assignor::Uniform)
    }

    /// Computes the target assignment for the current group epoch.
    fn assign(&mut self, cx: &mut GroupContext<'_, '_>) {
        let members = self.members.iter().map(|(id, member)| Subscriber {
            id,
            instance_id: member.metadata.instance_id.as_deref(),
            target: self.targets.get(id),
        });
        let members: Vec<Subscriber<'_>> = members.collect();
        let targets = self.assignor(cx.config).assign(&members, self.subscribers(), cx.context.topics);
        self.set_targets(cx, targets);
    }

    /// Builds the group's entry in a ConsumerGroupDescribe response.
    pub(crate) fn describe(&self, config: &GroupConfig, topics: &dyn Topics) -> DescribedGroup<'static> {
        let described = |assignment: &Assignment| DescribedAssignment {
            topic_partitions: list_partitions!(assignment, TopicPartitions, topics),
        };
        let none = Assignment::new();
        let member = |(id, member): (&String, &Member)| DescribedMember {
            member_id: id.clone().into(),
            instance_id: member.metadata.instance_id.clone().map(Into::into),
            rack_id: member.metadata.rack_id.clone().map(Into::into),
            member_epoch: member.current.epoch,
            client_id: member.metadata.client.id.clone().into(),
            client_host: member.metadata.client.host.clone().into(),
            subscribed_topic_names: member.metadata.subscribed.iter().map(|name| name.to_owned().into()).collect(),
            subscribed_topic_regex: Some(member.metadata.details.regex.clone().unwrap_or_default().into()),
            assignment: described(&member.current.assigned),
            target_assignment: described(self.targets.get(id).unwrap_or(&none)),
            member_type: i8::from(member.metadata.details.classic.is_none()),
        };
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state().into(),
            group_epoch: self.epoch,
            assignment_epoch: self.assignment_epoch,
            assignor_name: self.assignor(config).name().into(),
            // The order is unspecified. Reverse order usually matches Kafka's output.
            members: self.members.iter().rev().map(member).collect(),
            ..Default::default()
        }
    }
}

fn updated(before: &MemberMetadata, request: &ConsumerGroupHeartbeatRequest<'_>, client: &Client) -> MemberMetadata {
    let ids = [request.instance_id.as_deref(), request.rack_id.as_deref()];
    let subscribed = request.subscribed_topic_names.as_ref().map(|names| names.iter().map(|name| &**name));
    let mut after = before.updated(client, ids, request.rebalance_timeout_ms, subscribed);
    after.details.classic = None;
    if let Some(assignor) = request.server_assignor.as_deref() {
        after.details.assignor = Some(assignor.to_owned());
    }
    if let Some(regex) = request.subscribed_topic_regex.as_deref() {
        after.details.regex = (!regex.is_empty()).then(|| regex.to_owned());
    }
    after
}

/// Estimates the size in bytes of the member record written for this heartbeat.
pub(super) fn heartbeat_record_bytes(request: &ConsumerGroupHeartbeatRequest<'_>, client: &Client) -> usize {
    let names = request.subscribed_topic_names.iter().flatten().map(|name| name.len() + 2);
    let texts = [&request.instance_id, &request.rack_id, &request.subscribed_topic_regex, &request.server_assignor];
    let texts = texts.into_iter().flatten().map(|text| text.len());
    names.chain(texts).sum::<usize>()
        + request.group_id.len()
        + request.member_id.len()
        + client.id.len()
        + MEMBER_RECORD_OVERHEAD_BYTES
}

/// Validates the fields of a ConsumerGroupHeartbeat request that do not depend on group state.
pub(super) fn check_heartbeat(
    config: &GroupConfig,
    request: &ConsumerGroupHeartbeatRequest<'_>,
) -> Result<(), GroupError> {
    let optional_ids = [request.instance_id.as_deref(), request.rack_id.as_deref()];
    membership::check_identity([&request.group_id, &request.member_id], optional_ids, request.member_epoch)?;
    let invalid = |reason: &str| fail(ErrorCode::InvalidRequest, reason);
    match request.member_epoch {
        0 if request.rebalance_timeout_ms == -1 => {
            return invalid("RebalanceTimeoutMs must be provided in first request.");
        }
        0 if request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) => {
            return invalid("TopicPartitions must be empty when (re-)joining.");
        }
        0 if request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() => {
            return invalid("Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining.");
        }
        _ => {}
    }
    match request.server_assignor.as_deref() {
        Some(name) if !config.consumer.assignors.iter().any(|assignor| assignor.name() == name) => {
            let names: BTreeSet<&str> = config.consumer.assignors.iter().map(|assignor| assignor.name()).collect();
            let names: Vec<&str> = names.into_iter().collect();
            let reason = format!("ServerAssignor {name} is not supported. Supported assignors: {}.", names.join(", "));
            fail(ErrorCode::UnsupportedAssignor, reason)
        }
        _ => Ok(()),
    }
}
