//! A consumer group (KIP-848), in which the coordinator computes the assignment and delivers it in heartbeat responses.
//!
//! Every change of membership, subscriptions or subscribed topics bumps the group epoch. The first heartbeat after
//! the assignment interval computes the target assignment for that epoch. Each member then converges on its target
//! independently (`reconcile`), so the group never stops as a whole.
//!
//! Invariant: a partition is owned by at most one member at a time. A partition pending revocation still counts as
//! owned.
//!
//! All state except deadlines is built from `records`. `migration` lets classic members take part in the group.

mod limits;
pub(crate) mod migration;
pub(crate) mod reconcile;
pub(crate) mod records;
pub mod regexes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::assignor::{Assignor, Subscriber, Subscribers};
use super::config::GroupConfig;
use super::interval::AssignmentTimer;
use super::records::{assignment, assignment_bytes};
use super::subscriptions::{SubscribedTopics, TopicNames};
use super::{Client, GroupContext};
use crate::coordinator::Topics;
use crate::limits::INCREMENTAL_STEP_BYTES;
use crate::protocol::messages::consumer_group_describe::{
    Assignment as DescribedAssignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use crate::protocol::messages::consumer_group_heartbeat::{
    Assignment as HeartbeatAssignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
    ResponseTopicPartitions,
};
use crate::protocol::{ErrorCode, Uuid};
use crate::stats::limits::Limit;
use records::{Change, ConsumerChange};
use regexes::{RegexEntry, ResolvedRegex, check_regex};

pub use super::assignor::Assignment;

/// The member epoch sent to leave the group. A static member that intends to return sends `STATIC_LEAVE_EPOCH`.
const LEAVE_EPOCH: i32 = -1;
const STATIC_LEAVE_EPOCH: i32 = -2;

/// A member's progress towards its target assignment; see [`reconcile`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum MemberState {
    /// The member owns exactly the partitions of its target assignment, as of its current member epoch.
    #[default]
    Stable,
    /// The member still has to revoke some partitions.
    UnrevokedPartitions,
    /// The member is waiting for other members to revoke partitions in its target.
    UnreleasedPartitions,
}

impl MemberState {
    fn code(self) -> i8 {
        match self {
            MemberState::Stable => 0,
            MemberState::UnrevokedPartitions => 1,
            MemberState::UnreleasedPartitions => 2,
        }
    }

    /// Decodes a member state from its code in a log record. An unknown code becomes `UnreleasedPartitions`, because
    /// that state makes the coordinator compare the member's assignment with its target again.
    fn from_code(code: i8) -> MemberState {
        match code {
            0 => MemberState::Stable,
            1 => MemberState::UnrevokedPartitions,
            _ => MemberState::UnreleasedPartitions,
        }
    }
}

/// A member's identity and subscription.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct MemberMetadata {
    /// The group instance id of a static member.
    pub instance_id: Option<String>,
    /// The rack of the client.
    pub rack_id: Option<String>,
    /// The member's client id and host.
    pub client: Client,
    /// How long the member may take to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: i32,
    /// The topics subscribed to by name.
    pub subscribed: Arc<TopicNames>,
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

/// A member's current epoch and partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CurrentAssignment {
    /// The member epoch.
    pub epoch: i32,
    /// The previous member epoch, which the client may still use if a response was lost.
    pub previous_epoch: i32,
    /// Whether the member has reached its target assignment, must still revoke partitions, or is waiting for other
    /// members to revoke theirs.
    pub state: MemberState,
    /// The partitions that the member may consume.
    pub assigned: Assignment,
    /// The partitions that the member still has to revoke.
    pub revoking: Assignment,
    /// For each partition in `assigned` and `revoking`, the member epoch since which the member has owned it without
    /// interruption (KIP-1251). Empty if those epochs are not stored.
    pub assignment_epochs: AssignmentEpochs,
}

/// An epoch for each partition, by topic id and partition index.
pub(crate) type AssignmentEpochs = BTreeMap<Uuid, BTreeMap<i32, i32>>;

impl CurrentAssignment {
    /// Returns the member epoch since which the member is known to have owned a partition, or `None` if the member does
    /// not own it.
    fn assignment_epoch(&self, topic: Uuid, partition: i32) -> Option<i32> {
        let contains = |assignment: &Assignment| assignment.get(&topic).is_some_and(|it| it.contains(&partition));
        let stored = self.assignment_epochs.get(&topic).and_then(|epochs| epochs.get(&partition)).copied();
        // The epoch of a static member that has left is negative.
        (contains(&self.assigned) || contains(&self.revoking))
            .then(|| stored.unwrap_or(self.epoch.max(self.previous_epoch)))
    }

    /// Returns `next`, the successor of this assignment, with its assignment epochs. A partition that the member
    /// already owns keeps its epoch, and any other partition gets the member epoch of `next`.
    fn followed_by(&self, next: CurrentAssignment) -> CurrentAssignment {
        let mut assignment_epochs = AssignmentEpochs::new();
        for (topic, partitions) in next.assigned.iter().chain(&next.revoking) {
            let epoch_of =
                |partition: &i32| (*partition, self.assignment_epoch(*topic, *partition).unwrap_or(next.epoch));
            assignment_epochs.entry(*topic).or_default().extend(partitions.iter().map(epoch_of));
        }
        CurrentAssignment { assignment_epochs, ..next }
    }
}

/// A member of a consumer group.
#[derive(Debug, Clone, Default)]
pub(crate) struct Member {
    /// The member's identity and subscription.
    pub metadata: MemberMetadata,
    /// The member's current epoch and partitions.
    pub current: CurrentAssignment,
    session_deadline: Option<u64>,
    /// The deadline for revoking partitions or, for a classic member, for rejoining.
    rebalance_deadline: Option<u64>,
    /// The deadline for a classic member's SyncGroup request.
    sync_deadline: Option<u64>,
}

impl Member {
    fn deadline(&self) -> Option<u64> {
        [self.session_deadline, self.rebalance_deadline, self.sync_deadline].into_iter().flatten().min()
    }
}

/// The error code and message with which a group request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupError(pub ErrorCode, pub String);

/// The error message for a member whose metadata does not fit in a record.
pub(super) const MEMBER_TOO_LARGE_MESSAGE: &str =
    "The member metadata exceeds the maximum record size of the group coordinator.";
/// Estimated size of a member record in bytes, excluding the strings from the request.
pub(super) const MEMBER_RECORD_OVERHEAD_BYTES: usize = 1_000;

fn fail<T>(error: ErrorCode, reason: impl Into<String>) -> Result<T, GroupError> {
    Err(GroupError(error, reason.into()))
}

/// A group that uses the consumer protocol (KIP-848).
#[derive(Debug, Clone, Default)]
pub(crate) struct ConsumerGroup {
    id: String,
    epoch: i32,
    /// When this coordinator first saw the current epoch, in milliseconds since the Unix epoch. It is not stored.
    pub(super) epoch_timestamp: Option<i64>,
    hash: i64,
    members: BTreeMap<String, Member>,
    /// The topics to which members subscribe by name or by regex.
    subscribed: SubscribedTopics,
    /// Member ids by instance id.
    instances: BTreeMap<String, String>,
    assignment_epoch: i32,
    assignment_timer: AssignmentTimer,
    targets: BTreeMap<String, Assignment>,
    /// The member that owns each partition, including partitions pending revocation. All partitions of a member
    /// share one copy of its id.
    owners: BTreeMap<Uuid, BTreeMap<i32, Arc<str>>>,
    /// Maps each regex that a member subscribes with to the topics that match it.
    regexes: BTreeMap<String, RegexEntry>,
    /// Whether the cluster's topics have changed since the group last computed `hash`, the hash of its subscribed
    /// topics' metadata.
    topics_changed: bool,
}

impl ConsumerGroup {
    /// Creates an empty group.
    pub(crate) fn new(id: &str) -> ConsumerGroup {
        ConsumerGroup { id: id.to_owned(), topics_changed: true, ..Default::default() }
    }

    /// Applies `change` to the group and queues its record to be appended to the log.
    fn change(&mut self, cx: &mut GroupContext<'_, '_>, change: Change) {
        if let Change::Group { .. } = change {
            self.epoch_timestamp = Some(cx.context.wall_clock_ms);
        }
        cx.step.records.push(change.record(&self.id));
        self.apply(change);
    }

    /// Changes a member's current assignment from `before` to `next`. The assignment epochs are derived from `before`,
    /// if the record size limit allows storing them.
    fn change_assignment(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        id: &str,
        before: &CurrentAssignment,
        next: CurrentAssignment,
    ) {
        // The epochs double the size of the partition lists.
        let lists_bytes = 2 * (assignment_bytes(&next.assigned) + assignment_bytes(&next.revoking));
        let fits = lists_bytes + self.id.len() + id.len() + MEMBER_RECORD_OVERHEAD_BYTES <= cx.context.max_record_bytes;
        let next = match fits {
            true => before.followed_by(next),
            false => CurrentAssignment { assignment_epochs: AssignmentEpochs::new(), ..next },
        };
        self.change(cx, Change::Current(id.to_owned(), next));
    }

    /// Returns the group epoch.
    pub(crate) fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Returns true if the group has no members.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the number of members.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns true if the group has never had members.
    pub(crate) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.epoch == 0
    }

    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        let is_reconciled = |member: &Member| {
            member.current.state == MemberState::Stable && member.current.epoch == self.assignment_epoch
        };
        if self.members.is_empty() {
            "Empty"
        } else if self.epoch > self.assignment_epoch {
            "Assigning"
        } else if self.members.values().all(is_reconciled) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns when [`ConsumerGroup::tick`] should next be called.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.members.values().filter_map(Member::deadline).min()
    }

    /// Returns when the member next times out: the earliest of its session, rebalance and SyncGroup deadlines. Returns
    /// `None` if the member is unknown or has no deadline.
    pub(crate) fn deadline_of(&self, member_id: &str) -> Option<u64> {
        self.members.get(member_id)?.deadline()
    }

    /// Notifies the group that the cluster's topics have changed. The next heartbeat checks whether this affects the
    /// group's subscriptions.
    pub(crate) fn topics_changed(&mut self) {
        self.topics_changed = true;
        self.regexes.values_mut().for_each(RegexEntry::expire);
    }

    /// Starts the members' session and rebalance timers after log replay.
    pub(crate) fn on_loaded(&mut self, cx: &mut GroupContext<'_, '_>) {
        let (now_ms, group_timeout_ms) = (cx.context.now_ms, self.session_timeout_ms(cx));
        for member in self.members.values_mut() {
            member.session_deadline = Some(now_ms + session_timeout_ms(&member.metadata, group_timeout_ms));
            let must_revoke = member.current.state == MemberState::UnrevokedPartitions;
            member.rebalance_deadline = must_revoke.then(|| now_ms + millis(member.metadata.rebalance_timeout_ms));
        }
    }

    /// Returns the session timeout of consumer-protocol members: the group's override, or else the broker default.
    fn session_timeout_ms(&self, cx: &GroupContext<'_, '_>) -> u64 {
        let own = cx.context.topics.numeric_group_config(&self.id, "consumer.session.timeout.ms");
        own.unwrap_or(cx.config.consumer.session_timeout_ms)
    }

    /// Returns a member's subscription regex, if any.
    pub(crate) fn regex_of(&self, member_id: &str) -> Option<&str> {
        self.members.get(member_id)?.metadata.regex.as_deref()
    }

    /// Returns the subscribers of each topic, whether by name or by regex. Identical subscriptions are expanded only
    /// once.
    fn subscribers(&self) -> Subscribers<'_> {
        let mut by_subscription: BTreeMap<(&TopicNames, Option<&str>), Vec<usize>> = BTreeMap::new();
        for (index, Member { metadata, .. }) in self.members.values().enumerate() {
            by_subscription.entry((&metadata.subscribed, metadata.regex.as_deref())).or_default().push(index);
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
        Some(&*self.regexes.get(regex?)?.topics)
    }

    /// Returns true if any member subscribes to `topic`, by name or by regex.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.subscribed.contains(topic)
    }

    /// Returns the topics to which members subscribe by name or regex.
    pub(crate) fn subscribed(&self) -> impl Iterator<Item = &str> {
        self.subscribed.iter()
    }

    fn compute_hash(&self, topics: &Topics) -> i64 {
        topics_hash(self.subscribed(), topics)
    }
}

/// Hashes the names, ids and partition counts of the topics in `names`, which must be sorted. The hash is stable across
/// restarts, and is 0 if none of the topics exists.
pub(super) fn topics_hash<'n>(names: impl Iterator<Item = &'n str>, topics: &Topics) -> i64 {
    let mut hash = Fnv::default();
    let mut any = false;
    for name in names {
        let Some(topic) = topics.get(name) else { continue };
        any = true;
        hash.add(name.as_bytes());
        hash.add(&topic.id.0);
        hash.add(&topic.partitions.to_be_bytes());
    }
    if any { hash.0 as i64 } else { 0 }
}

/// A 64-bit FNV-1a hasher, whose output is stable across restarts.
struct Fnv(u64);

impl Default for Fnv {
    fn default() -> Fnv {
        Fnv(0xcbf2_9ce4_8422_2325)
    }
}

impl Fnv {
    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes.iter().copied().chain([0xff]) {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// The state that a member reports, such as its subscription and owned partitions, in a ConsumerGroupHeartbeat or
/// classic JoinGroup request.
struct MemberUpdate<'r> {
    member_id: &'r str,
    instance_id: Option<&'r str>,
    /// Computes the member's new metadata from its previous metadata.
    update: &'r dyn Fn(&MemberMetadata) -> MemberMetadata,
    /// The partitions that the member reports owning, if the request lists them.
    owned: Option<&'r Assignment>,
    /// The topics that match the member's subscription regex, if they were looked up for this request. Always `None`
    /// for a member that uses the classic protocol.
    resolved_regex: Option<&'r ResolvedRegex>,
}

/// Whether the sender of a request is an existing group member, a new member or a returning static member.
enum Membership {
    /// The sender of the request is already a member of the group.
    Existing,
    /// The sender of the request is joining the group as a new member.
    New,
    /// A returning static member, with its previous member id.
    ReturningStatic(String),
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
        let (member_id, epoch) = (&*request.member_id, request.member_epoch);
        if epoch == LEAVE_EPOCH || epoch == STATIC_LEAVE_EPOCH {
            return self.leave(cx, request);
        }
        self.check_size(cx, member_id, request.instance_id.as_deref())?;
        let owned = request
            .topic_partitions
            .as_ref()
            .map(|topics| assignment(topics.iter().map(|topic| (topic.topic_id, topic.partitions.clone()))));
        check_regex(resolved_regex, cx.context.max_record_bytes)?;
        let instance_id = request.instance_id.as_deref();
        let membership = self.membership(member_id, instance_id, epoch, owned.as_ref())?;
        let update = |before: &MemberMetadata| updated(before, request, client);
        let member_update =
            MemberUpdate { member_id, instance_id, update: &update, owned: owned.as_ref(), resolved_regex };
        let before = self.members.get(member_id).map(|member| member.current.assigned.clone()).unwrap_or_default();
        self.update_member(cx, &member_update, membership)?;
        let group_timeout_ms = self.session_timeout_ms(cx);
        let interval_ms = cx.context.topics.numeric_group_config(&self.id, "consumer.heartbeat.interval.ms");
        let member = self.members.get_mut(member_id).expect("the member exists after its update");
        member.session_deadline = Some(cx.context.now_ms + session_timeout_ms(&member.metadata, group_timeout_ms));
        let is_full_request = request.rebalance_timeout_ms != -1
            && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
            && request.topic_partitions.is_some();
        let send_assignment = epoch == 0 || is_full_request || member.current.assigned != before;
        Ok(ConsumerGroupHeartbeatResponse {
            member_id: Some(member_id.to_owned().into()),
            member_epoch: member.current.epoch,
            heartbeat_interval_ms: interval_ms.unwrap_or(cx.config.consumer.heartbeat_interval_ms),
            assignment: send_assignment.then(|| heartbeat_assignment(&member.current.assigned)),
            ..Default::default()
        })
    }

    /// Returns true if the group has a member with this member id or instance id.
    pub(crate) fn has_member(&self, member_id: &str, instance_id: Option<&str>) -> bool {
        self.members.contains_key(member_id) || instance_id.is_some_and(|id| self.instances.contains_key(id))
    }

    /// Rejects a new member if the group is full. A static member that restarts takes the place of its previous member
    /// id, so it is not new.
    fn check_size(
        &self,
        cx: &mut GroupContext<'_, '_>,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), GroupError> {
        if self.members.len() < cx.config.consumer.max_size || self.has_member(member_id, instance_id) {
            return Ok(());
        }
        cx.step.reached_limit = Some(Limit::ConsumerGroupMembers);
        fail(ErrorCode::GroupMaxSizeReached, "The consumer group has reached its maximum capacity.")
    }

    fn membership(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        epoch: i32,
        owned: Option<&Assignment>,
    ) -> Result<Membership, GroupError> {
        let joins = epoch == 0;
        let Some(instance_id) = instance_id else {
            return match self.members.get(member_id) {
                Some(member) => check_epoch(&member.current, epoch, owned).map(|()| Membership::Existing),
                None if joins => Ok(Membership::New),
                None => unknown_member(member_id, &self.id),
            };
        };
        let Some(known_id) = self.instances.get(instance_id) else {
            return match joins {
                true => Ok(Membership::New),
                false => unknown_instance(instance_id),
            };
        };
        let Member { metadata, current: known, .. } = &self.members[known_id];
        // A static classic member does not announce that it leaves before it returns with a new id.
        if joins && (known.epoch == STATIC_LEAVE_EPOCH || metadata.classic.is_some()) {
            return Ok(Membership::ReturningStatic(known_id.clone()));
        }
        if known_id == member_id {
            return check_epoch(known, epoch, owned).map(|()| Membership::Existing);
        }
        match joins {
            true => fail(
                ErrorCode::UnreleasedInstanceId,
                format!(
                    "Static member {member_id} with instance id {instance_id} cannot join the group because the \
                     instance id is owned by {known_id}."
                ),
            ),
            false => fenced_instance(member_id, instance_id, known_id),
        }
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
        membership: Membership,
    ) -> Result<(), GroupError> {
        let id = member_update.member_id;
        let former = match &membership {
            Membership::ReturningStatic(former) => former.as_str(),
            Membership::Existing | Membership::New => id,
        };
        let before = self.members.get(former).map(|member| member.metadata.clone());
        let is_new = before.is_none();
        let before = before.unwrap_or_default();
        let mut after = (member_update.update)(&before);
        after.instance_id = member_update.instance_id.map(str::to_owned).or(after.instance_id);
        if after.subscribed != before.subscribed || after.regex != before.regex {
            let resolved = member_update.resolved_regex.and_then(ResolvedRegex::topics);
            self.check_subscription(former, &after, resolved)?;
        }
        if matches!(membership, Membership::ReturningStatic(_)) {
            self.replace(cx, former, id);
        }
        let mut changed = is_new || self.epoch == 0 || after.subscribed != before.subscribed;
        if is_new || after != before {
            self.change(cx, Change::Member(id.to_owned(), after.clone()));
        }
        changed |= self.update_regex(cx, before.regex.as_deref(), after.regex.as_deref(), member_update.resolved_regex);
        self.epoch_timestamp.get_or_insert(cx.context.wall_clock_ms);
        if changed || self.topics_changed {
            self.topics_changed = false;
            let hash = self.compute_hash(cx.context.topics);
            if changed || hash != self.hash {
                self.change(cx, Change::Group { epoch: self.epoch + 1, hash });
            }
        }
        if self.epoch > self.assignment_epoch && self.may_assign(cx, id) {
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
        let (topics, metadata) = (cx.context.topics, &self.members[id].metadata);
        let own_ms = topics.numeric_group_config(&self.id, "consumer.assignment.interval.ms");
        let matched = metadata.regex.as_ref().and_then(|regex| self.regexes.get(regex));
        let is_unwanted =
            |name: &str| !metadata.subscribed.contains(name) && matched.is_none_or(|it| !it.topics.contains(name));
        self.assignment_timer.has_expired(cx.context.now_ms, own_ms.unwrap_or(topics.assignment_intervals.consumer_ms))
            || metadata.classic.is_some()
            || self.targets.get(id).into_iter().flatten().filter_map(|(id, _)| topics.name(*id)).any(is_unwanted)
    }

    /// Moves a member's assignment towards its target, by revoking partitions or by adding ones that no other member
    /// owns. `owned` holds the partitions that the member reports owning, if its request lists them.
    fn reconcile(&mut self, cx: &mut GroupContext<'_, '_>, id: &str, owned: Option<&Assignment>) {
        let none = Assignment::new();
        let target = self.targets.get(id).unwrap_or(&none);
        let owners = &self.owners;
        let is_free = |topic: Uuid, partition: i32| {
            if planted!(AssignBeforeRevoke) {
                return true;
            }
            owners.get(&topic).is_none_or(|owners| !owners.contains_key(&partition))
        };
        let current = &self.members[id].current;
        let Some(next) = reconcile::next(current, self.assignment_epoch, target, owned, is_free) else { return };
        let must_revoke = next.state == MemberState::UnrevokedPartitions;
        let before = current.clone();
        self.change_assignment(cx, id, &before, next);
        let member = self.members.get_mut(id).expect("the member being reconciled exists");
        if member.metadata.classic.is_none() {
            let timeout_ms = millis(member.metadata.rebalance_timeout_ms);
            member.rebalance_deadline = must_revoke.then(|| cx.context.now_ms + timeout_ms);
        }
    }

    /// Transfers a returning static member's state from member id `former` to `id`, without affecting other members.
    fn replace(&mut self, cx: &mut GroupContext<'_, '_>, former: &str, id: &str) {
        let Member { metadata, current, .. } = self.members[former].clone();
        let target = self.targets.get(former).cloned();
        if former != id {
            self.change(cx, Change::CurrentTombstone(former.to_owned()));
            self.change(cx, Change::TargetTombstone(former.to_owned()));
            self.change(cx, Change::MemberTombstone(former.to_owned()));
            self.change(cx, Change::Member(id.to_owned(), metadata));
            if let Some(target) = target {
                self.change(cx, Change::Target(id.to_owned(), target));
            }
        }
        let next = CurrentAssignment { assigned: current.assigned.clone(), ..Default::default() };
        self.change_assignment(cx, id, &current, next);
    }

    /// Returns the enabled assignor that most members prefer. Ties go to the one configured first.
    fn assignor(&self, config: &GroupConfig) -> Assignor {
        let allowed = &config.consumer.assignors;
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for name in self.members.values().filter_map(|member| member.metadata.assignor.as_deref()) {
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
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for (id, target) in ids.into_iter().zip(targets) {
            if self.targets.get(&id) != Some(&target) {
                self.change(cx, Change::Target(id, target));
            }
        }
        self.change(cx, Change::TargetEpoch(self.epoch));
        self.assignment_timer.restart(cx.context.now_ms);
    }
}

/// Methods that remove members, validate offset requests and answer ConsumerGroupDescribe.
impl ConsumerGroup {
    fn leave(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &ConsumerGroupHeartbeatRequest<'_>,
    ) -> Result<ConsumerGroupHeartbeatResponse<'static>, GroupError> {
        let member_id = &*request.member_id;
        match request.instance_id.as_deref() {
            None if self.members.contains_key(member_id) => self.remove(cx, &[member_id]),
            None => return unknown_member(member_id, &self.id),
            Some(instance_id) => {
                let Some(known_id) = self.instances.get(instance_id).cloned() else {
                    return unknown_instance(instance_id);
                };
                if known_id != member_id {
                    return fenced_instance(member_id, instance_id, &known_id);
                }
                match request.member_epoch {
                    STATIC_LEAVE_EPOCH => self.leave_temporarily(cx, member_id),
                    _ => self.remove(cx, &[member_id]),
                }
            }
        }
        Ok(ConsumerGroupHeartbeatResponse {
            member_id: Some(member_id.to_owned().into()),
            member_epoch: request.member_epoch,
            ..Default::default()
        })
    }

    /// Marks a static member as temporarily absent. It keeps its partitions until its session expires.
    fn leave_temporarily(&mut self, cx: &mut GroupContext<'_, '_>, id: &str) {
        let current = self.members[id].current.clone();
        let next = CurrentAssignment {
            epoch: STATIC_LEAVE_EPOCH,
            previous_epoch: current.epoch,
            revoking: Assignment::new(),
            ..current.clone()
        };
        self.change_assignment(cx, id, &current, next);
        self.members.get_mut(id).expect("the leaving member exists").rebalance_deadline = None;
    }

    /// Removes the members `ids`, which must exist, and bumps the group epoch once.
    ///
    /// Exception: the epoch stays the same if the group is about to be converted to the classic protocol. The
    /// conversion uses the epoch as the generation id, and members would drop their partitions if it changed
    /// unexpectedly.
    fn remove(&mut self, cx: &mut GroupContext<'_, '_>, ids: &[&str]) {
        if ids.is_empty() {
            return;
        }
        for id in ids {
            self.change(cx, Change::CurrentTombstone((*id).to_owned()));
            self.change(cx, Change::TargetTombstone((*id).to_owned()));
            self.change(cx, Change::MemberTombstone((*id).to_owned()));
        }
        self.drop_unused_regexes(cx);
        // The downgraded group must keep the epoch that its members know. A different generation would make them drop
        // all their partitions.
        if self.can_downgrade(cx) {
            return;
        }
        let hash = self.compute_hash(cx.context.topics);
        self.change(cx, Change::Group { epoch: self.epoch + 1, hash });
    }

    /// Removes members whose session, rebalance or sync deadline has passed. Returns true if any were removed.
    /// Members that do not fit into the step stay until the next call.
    pub(crate) fn tick(&mut self, cx: &mut GroupContext<'_, '_>) -> bool {
        let now_ms = cx.context.now_ms;
        let is_expired = |member: &Member| member.deadline().is_some_and(|deadline| deadline <= now_ms);
        let expired = self.members.iter().filter(|(_, member)| is_expired(member));
        let mut bytes = cx.step.size_bytes();
        let fitting = expired.take_while(|(id, member)| {
            let fits = bytes < INCREMENTAL_STEP_BYTES;
            bytes += self.removal_bytes(id, member);
            fits
        });
        let expired = Vec::from_iter(fitting.map(|(id, _)| id.clone()));
        for id in &expired {
            tracing::info!(
                group = self.id,
                member = id,
                "session or rebalance timed out; removing the member from the consumer group"
            );
        }
        self.remove(cx, &Vec::from_iter(expired.iter().map(String::as_str)));
        !expired.is_empty()
    }

    /// Writes the tombstones that delete an empty group.
    pub(crate) fn write_tombstones(&mut self, cx: &mut GroupContext<'_, '_>) {
        for regex in self.regexes.keys().cloned().collect::<Vec<_>>() {
            self.change(cx, Change::Specific(ConsumerChange::RegexTombstone(regex)));
        }
        for id in self.targets.keys().cloned().collect::<Vec<_>>() {
            self.change(cx, Change::TargetTombstone(id));
        }
        self.change(cx, Change::TargetEpochTombstone);
        self.change(cx, Change::GroupTombstone);
    }

    /// Validates an offset commit for `partitions`. It must come from a member. An older epoch than the member's
    /// current one is accepted if the member has owned all of those partitions since that epoch, because no other
    /// member can have committed for them in between (KIP-1251). A commit without member information is accepted if the
    /// group is empty or the commit is transactional.
    ///
    /// # Errors
    /// Returns the Kafka error code for the response.
    pub(crate) fn check_commit(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        epoch: i32,
        transactional: bool,
        supports_epochs: bool,
        mut partitions: impl Iterator<Item = (Uuid, i32)>,
    ) -> Result<(), ErrorCode> {
        if epoch < 0 && self.members.is_empty() {
            return Ok(());
        }
        if transactional && epoch == -1 && member_id.is_empty() && instance_id.is_none() {
            return Ok(());
        }
        let member = self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?;
        let is_classic = member.metadata.classic.is_some();
        if !transactional && !is_classic && !supports_epochs {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let current = &member.current;
        let was_owned = |(topic, index)| current.assignment_epoch(topic, index).is_some_and(|since| since <= epoch);
        match (epoch == current.epoch || epoch < current.epoch && partitions.all(was_owned), is_classic) {
            (true, _) => Ok(()),
            (false, true) => Err(ErrorCode::IllegalGeneration),
            (false, false) => Err(ErrorCode::StaleMemberEpoch),
        }
    }

    /// Validates an offset fetch. It must come from a member at its current epoch, or carry no member id and epoch.
    ///
    /// # Errors
    /// Returns the Kafka error code for the response.
    pub(crate) fn check_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = self.members.get(member_id.unwrap_or_default()).ok_or(ErrorCode::UnknownMemberId)?;
        match (epoch == member.current.epoch, member.metadata.classic.is_some()) {
            (true, _) => Ok(()),
            (false, true) => Err(ErrorCode::IllegalGeneration),
            (false, false) => Err(ErrorCode::StaleMemberEpoch),
        }
    }

    /// Builds the group's entry in a ConsumerGroupDescribe response.
    pub(crate) fn describe(&self, config: &GroupConfig, topics: &Topics) -> DescribedGroup<'static> {
        let described = |assignment: &Assignment| {
            let topic = |(id, partitions): (&Uuid, &BTreeSet<i32>)| {
                let topic_name = topics.name(*id)?.to_owned().into();
                Some(TopicPartitions { topic_id: *id, topic_name, partitions: partitions.iter().copied().collect() })
            };
            DescribedAssignment { topic_partitions: assignment.iter().filter_map(topic).collect() }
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
            subscribed_topic_regex: Some(member.metadata.regex.clone().unwrap_or_default().into()),
            assignment: described(&member.current.assigned),
            target_assignment: described(self.targets.get(id).unwrap_or(&none)),
            member_type: i8::from(member.metadata.classic.is_none()),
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
    let mut after = MemberMetadata { client: client.clone(), classic: None, ..before.clone() };
    if let Some(rack) = request.rack_id.as_deref() {
        after.rack_id = Some(rack.to_owned());
    }
    if request.rebalance_timeout_ms != -1 {
        after.rebalance_timeout_ms = request.rebalance_timeout_ms;
    }
    if let Some(assignor) = request.server_assignor.as_deref() {
        after.assignor = Some(assignor.to_owned());
    }
    if let Some(topics) = &request.subscribed_topic_names {
        after.subscribed = Arc::new(topics.iter().map(|topic| &**topic).collect());
    }
    if let Some(regex) = request.subscribed_topic_regex.as_deref() {
        after.regex = (!regex.is_empty()).then(|| regex.to_owned());
    }
    after
}

/// Checks that a heartbeat carries the member's current epoch.
///
/// The member may have missed the response that announced this epoch. Its previous epoch is therefore accepted too,
/// provided that all partitions it reports in `owned` are still assigned to it.
fn check_epoch(current: &CurrentAssignment, epoch: i32, owned: Option<&Assignment>) -> Result<(), GroupError> {
    let own = current.epoch;
    if epoch > own {
        return fail(
            ErrorCode::FencedMemberEpoch,
            format!(
                "The consumer group member has a greater member epoch ({epoch}) than the one known by the group \
                 coordinator ({own}). The member must abandon all its partitions and rejoin."
            ),
        );
    }
    let missed_response =
        epoch == current.previous_epoch && owned.is_some_and(|owned| reconcile::is_subset(owned, &current.assigned));
    if epoch < own && !missed_response {
        return fail(
            ErrorCode::FencedMemberEpoch,
            format!(
                "The consumer group member has a smaller member epoch ({epoch}) than the one known by the group \
                 coordinator ({own}). The member must abandon all its partitions and rejoin."
            ),
        );
    }
    Ok(())
}

fn unknown_member<T>(member_id: &str, group: &str) -> Result<T, GroupError> {
    fail(ErrorCode::UnknownMemberId, format!("Member {member_id} is not a member of group {group}."))
}

fn unknown_instance<T>(instance_id: &str) -> Result<T, GroupError> {
    fail(ErrorCode::UnknownMemberId, format!("Instance id {instance_id} is unknown."))
}

fn fenced_instance<T>(member_id: &str, instance_id: &str, known_id: &str) -> Result<T, GroupError> {
    let reason = format!("Static member {member_id} with instance id {instance_id} was fenced by member {known_id}.");
    fail(ErrorCode::FencedInstanceId, reason)
}

fn heartbeat_assignment(assigned: &Assignment) -> HeartbeatAssignment {
    let topic = |(topic_id, partitions): (&Uuid, &BTreeSet<i32>)| ResponseTopicPartitions {
        topic_id: *topic_id,
        partitions: partitions.iter().copied().collect(),
    };
    HeartbeatAssignment { topic_partitions: assigned.iter().map(topic).collect() }
}

/// Returns a member's session timeout: the one a classic member requested, or else `group_timeout_ms`.
fn session_timeout_ms(metadata: &MemberMetadata, group_timeout_ms: u64) -> u64 {
    metadata.classic.as_ref().map_or(group_timeout_ms, |classic| millis(classic.session_timeout_ms))
}

fn millis(timeout_ms: i32) -> u64 {
    u64::try_from(timeout_ms).unwrap_or(0)
}
