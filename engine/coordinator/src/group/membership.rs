//! The membership of the groups whose assignment the coordinator computes: consumer groups (KIP-848), share groups
//! (KIP-932) and streams groups (KIP-1071).
//!
//! [`Membership`] has the members, epochs, timers and assignments. A [`Protocol`] adds the state and the rules of one
//! type of group. Every change of the members or of their topics bumps the group epoch. The first heartbeat after the
//! assignment interval computes the target assignment for that epoch. Each member then converges on its target
//! independently (see [`reconcile`]), so the group never stops as a whole.
//!
//! Invariants: an exclusive partition is owned by at most one member, and counts as owned until it is revoked. Live
//! changes of members and replayed records both go through [`Membership::apply`].

mod members;
pub(crate) mod reconcile;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use engine_runtime::stats::limits::Limit;
pub(super) use members::{Commit, Sender, check_identity, fenced_instance, unknown_instance, unknown_member};
use wire::protocol::{DecodeError, ErrorCode, Uuid};

use super::config::{GroupConfig, MembershipConfig};
use super::interval::{AssignmentIntervals, AssignmentTimer};
use super::records::Change;
use super::subscriptions::{SubscribedTopics, TopicNames};
use super::{Client, Group, GroupContext, GroupError};
use crate::{Record, Topics};

/// The member epoch sent to leave the group. A static member that intends to return sends `STATIC_LEAVE_EPOCH`.
pub(super) const LEAVE_EPOCH: i32 = -1;
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;
/// Estimated size of a member record in bytes, excluding the strings from the request.
pub(super) const MEMBER_RECORD_OVERHEAD_BYTES: usize = 1_000;

/// Sets of partition indexes by [`Protocol::Key`]. No set is empty.
pub(crate) type Partitions<K> = BTreeMap<K, BTreeSet<i32>>;
/// A change of a group with protocol `P`.
pub(crate) type ChangeOf<P> = Change<<P as Protocol>::Key, <P as Protocol>::Details, <P as Protocol>::Specific>;

/// A type of group. The value is the state that only such groups have.
pub(crate) trait Protocol: Debug + Clone + Default {
    /// The group type in ListGroups, which is also its protocol type and the prefix of its group configs.
    const NAME: &'static str;
    /// The limit on the number of members.
    const MEMBER_LIMIT: Limit;
    /// The group epoch and the assignment epoch of a new group.
    const INITIAL_EPOCH: i32 = 0;

    /// The key of a set of assignable partitions, such as a topic id.
    type Key: Debug + Clone + Ord + Default;
    /// The metadata that only the members of such groups have.
    type Details: Debug + Clone + PartialEq + Default;
    /// A change of the state that only such groups have.
    type Specific: Debug + Clone + PartialEq;

    /// Returns the broker's settings for such groups, and the default assignment interval in milliseconds.
    fn settings(config: &GroupConfig, intervals: AssignmentIntervals) -> (&MembershipConfig, u64);
    /// Returns the membership of `group`, if it has this protocol.
    fn of(group: &mut Group) -> Option<&mut Membership<Self>>;
    fn into_group(membership: Membership<Self>) -> Group;

    /// Encodes a change as a log record of `group`.
    fn record(change: &ChangeOf<Self>, group: &str) -> Record;
    /// Decodes a record into its group id and change. Returns `None` if the record belongs to another type of group.
    fn read(kind: i16, key: &[u8], value: Option<&[u8]>) -> Result<Option<(String, ChangeOf<Self>)>, DecodeError>;
    fn apply(group: &mut Membership<Self>, change: Self::Specific);
    /// Returns the change that a snapshot writes before the members.
    fn snapshot(&self) -> Option<Self::Specific>;
    /// Returns the changes that delete this state.
    fn tombstones(&self) -> Vec<Self::Specific>;

    /// Frees empty maps, and returns an upper limit on the memory of this state and of all [`Protocol::Details`].
    fn measure(group: &mut Membership<Self>) -> usize;
    /// Returns the estimated size of this state and of all [`Protocol::Details`] in the log, in bytes.
    fn record_bytes(group: &Membership<Self>) -> usize;
    /// Returns the length of the text in `key`, in bytes.
    fn key_len(_key: &Self::Key) -> usize {
        0
    }

    /// Returns true if at most one member may own each partition of `key`.
    fn is_exclusive(key: &Self::Key) -> bool;
    /// Returns the key that a member must own to commit offsets in a topic.
    fn key_of_topic(&self, name: &str, id: Uuid) -> Option<Self::Key>;
    /// Returns the session timeout in milliseconds of a member that uses the classic protocol.
    fn classic_session_timeout_ms(_details: &Self::Details) -> Option<i32> {
        None
    }

    /// Hashes everything outside the group on which its assignment depends.
    fn hash(group: &Membership<Self>, cx: &GroupContext<'_, '_>) -> i64 {
        topics_hash(group.subscribed(), cx.context.topics)
    }
    /// Returns Kafka's name for the state of a group with members, unless it follows from the reconciliation.
    fn state(&self) -> Option<&'static str> {
        None
    }
    /// Returns the size in bytes of the further tombstones that removing a member can write.
    fn removal_bytes(_group: &str, _details: &Self::Details) -> usize {
        0
    }
    /// Runs after members were removed. Returns false to keep the group epoch.
    fn on_removed(_group: &mut Membership<Self>, _cx: &mut GroupContext<'_, '_>) -> bool {
        true
    }
    /// Runs when the cluster's topics or group configs have changed.
    fn on_topics_changed(_group: &mut Membership<Self>, _cx: &mut GroupContext<'_, '_>) {}
    /// Runs after log replay. Must not write records.
    fn on_loaded(_group: &mut Membership<Self>, _cx: &mut GroupContext<'_, '_>) {}
}

/// A member's progress towards its target assignment. The discriminants are the codes in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum MemberState {
    /// The member owns exactly the partitions of its target assignment, as of its current member epoch.
    #[default]
    Stable = 0,
    /// The member still has to revoke some partitions.
    UnrevokedPartitions = 1,
    /// The member is waiting for other members to revoke partitions in its target.
    UnreleasedPartitions = 2,
}

impl MemberState {
    /// Decodes a member state from its code in a log record. An unknown code becomes `UnreleasedPartitions`, because
    /// that state makes the coordinator compare the member's assignment with its target again.
    pub(super) fn from_code(code: i8) -> MemberState {
        match code {
            0 => MemberState::Stable,
            1 => MemberState::UnrevokedPartitions,
            _ => MemberState::UnreleasedPartitions,
        }
    }
}

/// A member's identity and subscription.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct MemberMetadata<D> {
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
    /// See [`Protocol::Details`].
    pub details: D,
}

impl<D: Clone> MemberMetadata<D> {
    /// Returns the metadata after a heartbeat. A heartbeat omits unchanged fields, and sends an unchanged timeout as
    /// -1.
    pub(super) fn updated<'n>(
        &self,
        client: &Client,
        [instance_id, rack_id]: [Option<&str>; 2],
        rebalance_timeout_ms: i32,
        subscribed: Option<impl Iterator<Item = &'n str>>,
    ) -> Self {
        let or_former = |text: Option<&str>, former: &Option<String>| text.or(former.as_deref()).map(str::to_owned);
        MemberMetadata {
            instance_id: or_former(instance_id, &self.instance_id),
            rack_id: or_former(rack_id, &self.rack_id),
            client: client.clone(),
            rebalance_timeout_ms: if rebalance_timeout_ms == -1 {
                self.rebalance_timeout_ms
            } else {
                rebalance_timeout_ms
            },
            subscribed: subscribed.map_or_else(|| self.subscribed.clone(), |names| Arc::new(names.collect())),
            details: self.details.clone(),
        }
    }
}

/// A member's current epoch and partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CurrentAssignment<K> {
    /// The member epoch.
    pub epoch: i32,
    /// The previous member epoch, which the client may still use if a response was lost.
    pub previous_epoch: i32,
    /// The member's progress towards its target.
    pub state: MemberState,
    /// The partitions that the member may consume.
    pub assigned: Partitions<K>,
    /// The partitions that the member still has to revoke.
    pub revoking: Partitions<K>,
    /// For each exclusive partition in `assigned` and `revoking`, the member epoch since which the member has owned it
    /// without interruption (KIP-1251). Empty if those epochs are not stored.
    pub assignment_epochs: BTreeMap<K, BTreeMap<i32, i32>>,
}

impl<K: Ord> CurrentAssignment<K> {
    /// Returns true if a partition is assigned or still has to be revoked.
    pub(super) fn owns(&self, key: &K, partition: i32) -> bool {
        reconcile::contains(&self.assigned, key, partition) || reconcile::contains(&self.revoking, key, partition)
    }

    /// Returns the member epoch since which the member is known to have owned a partition, or `None` if the member does
    /// not own it.
    fn assignment_epoch(&self, key: &K, partition: i32) -> Option<i32> {
        let stored = self.assignment_epochs.get(key).and_then(|epochs| epochs.get(&partition)).copied();
        // The epoch of a static member that has left is negative.
        self.owns(key, partition).then(|| stored.unwrap_or(self.epoch.max(self.previous_epoch)))
    }

    /// Returns the stored assignment epochs of `partitions` in their order, as a record has them.
    pub(super) fn stored_epochs(&self, key: &K, partitions: &BTreeSet<i32>) -> Option<Vec<i32>> {
        let epochs = self.assignment_epochs.get(key)?;
        partitions.iter().map(|partition| epochs.get(partition).copied()).collect()
    }

    /// Adds the assignment epochs of a record.
    pub(super) fn restore_epochs(&mut self, key: K, partitions: &[i32], epochs: Option<&Vec<i32>>) {
        if let Some(epochs) = epochs {
            self.assignment_epochs
                .entry(key)
                .or_default()
                .extend(partitions.iter().copied().zip(epochs.iter().copied()));
        }
    }
}

/// A member of a group.
#[derive(Debug, Clone, Default)]
pub(crate) struct Member<K, D> {
    /// The member's identity and subscription.
    pub metadata: MemberMetadata<D>,
    /// The member's current epoch and partitions.
    pub current: CurrentAssignment<K>,
    pub(super) session_deadline: Option<u64>,
    /// The deadline for revoking partitions or, for a classic member, for rejoining.
    pub(super) rebalance_deadline: Option<u64>,
    /// The deadline for a classic member's SyncGroup request.
    pub(super) sync_deadline: Option<u64>,
}

impl<K, D> Member<K, D> {
    fn deadline(&self) -> Option<u64> {
        [self.session_deadline, self.rebalance_deadline, self.sync_deadline].into_iter().flatten().min()
    }
}

/// A group with protocol `P`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Membership<P: Protocol> {
    pub(super) id: String,
    pub(super) epoch: i32,
    /// When this coordinator first saw the current epoch, in milliseconds since the Unix epoch. It is stored only for
    /// an empty group, whose epoch began with the removal of its last member.
    pub(super) epoch_timestamp: Option<i64>,
    /// The value of [`Protocol::hash`] in the current epoch.
    hash: i64,
    /// True if `hash` may be out of date.
    pub(super) topics_changed: bool,
    pub(super) members: BTreeMap<String, Member<P::Key, P::Details>>,
    /// Member ids by instance id.
    pub(super) instances: BTreeMap<String, String>,
    /// The topics that the members read.
    pub(super) subscribed: SubscribedTopics,
    pub(super) assignment_epoch: i32,
    assignment_timer: AssignmentTimer,
    pub(super) targets: BTreeMap<String, Partitions<P::Key>>,
    /// The member that owns each exclusive partition. All partitions of a member share one copy of its id.
    owners: BTreeMap<P::Key, BTreeMap<i32, Arc<str>>>,
    pub(super) protocol: P,
}

impl<P: Protocol> Membership<P> {
    /// Creates an empty group.
    pub(crate) fn new(id: &str) -> Self {
        let epoch = P::INITIAL_EPOCH;
        Membership { id: id.to_owned(), epoch, assignment_epoch: epoch, topics_changed: true, ..Default::default() }
    }

    /// Applies `change` to the group and queues its record to be appended to the log.
    pub(super) fn change(&mut self, cx: &mut GroupContext<'_, '_>, change: ChangeOf<P>) {
        cx.step.records.push(P::record(&change, &self.id));
        self.apply(change);
    }

    /// Begins the group epoch `epoch`, in which [`Protocol::hash`] is `hash`.
    pub(super) fn begin_epoch(&mut self, cx: &mut GroupContext<'_, '_>, epoch: i32, hash: i64) {
        self.epoch = epoch;
        self.hash = hash;
        self.epoch_timestamp = Some(cx.context.wall_clock_ms);
        cx.step.records.push(P::record(&self.epoch_change(cx.context.topics), &self.id));
    }

    /// Returns the change that restores the current group epoch.
    fn epoch_change(&self, topics: &dyn Topics) -> ChangeOf<P> {
        let empty_since = if topics.stores_empty_since() { self.empty_since() } else { None };
        Change::Group { epoch: self.epoch, hash: self.hash, empty_since }
    }

    /// Returns when the group lost its last member. Returns `None` if it has members, or if that time was not stored.
    pub(super) fn empty_since(&self) -> Option<i64> {
        if self.is_empty() { self.epoch_timestamp } else { None }
    }

    /// Lets an empty group count as empty from now, if the real time was not stored.
    pub(super) fn ensure_empty_since(&mut self, cx: &mut GroupContext<'_, '_>) {
        if self.is_empty() && self.epoch_timestamp.is_none() {
            self.begin_epoch(cx, self.epoch, self.hash);
        }
    }

    /// See [`Group::retention_start`].
    pub(super) fn retention_start(&self, commit_timestamp: i64) -> Option<i64> {
        if self.is_empty() { Some(self.empty_since()?.max(commit_timestamp)) } else { Some(commit_timestamp) }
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
        self.is_empty() && self.epoch == P::INITIAL_EPOCH
    }

    /// Returns [`Protocol::NAME`].
    pub(super) fn type_name(&self) -> &'static str {
        P::NAME
    }

    /// Returns [`Protocol::MEMBER_LIMIT`].
    pub(super) fn member_limit(&self) -> Limit {
        P::MEMBER_LIMIT
    }

    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        let is_reconciled = |current: &CurrentAssignment<P::Key>| {
            current.state == MemberState::Stable && current.epoch == self.assignment_epoch
        };
        match self.protocol.state() {
            _ if self.is_empty() => "Empty",
            Some(state) => state,
            None if self.epoch > self.assignment_epoch => "Assigning",
            None if self.members.values().all(|member| is_reconciled(&member.current)) => "Stable",
            None => "Reconciling",
        }
    }

    /// Returns when [`Membership::tick`] should next be called.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.members.values().filter_map(Member::deadline).min()
    }

    /// Returns the earliest deadline of a member, or `None` if the member is unknown.
    pub(crate) fn deadline_of(&self, member_id: &str) -> Option<u64> {
        self.members.get(member_id)?.deadline()
    }

    /// Returns true if any member reads `topic`.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        !self.is_empty() && self.subscribed.contains(topic)
    }

    /// Returns the topics that the members read, in order.
    pub(crate) fn subscribed(&self) -> impl Iterator<Item = &str> {
        self.subscribed.iter()
    }

    /// Returns true if a member owns an exclusive partition.
    pub(super) fn is_owned(&self, key: &P::Key, partition: i32) -> bool {
        self.owners.get(key).is_some_and(|owners| owners.contains_key(&partition))
    }

    /// Notifies the group that the cluster's topics or group configs have changed. The next heartbeat checks whether
    /// this affects the assignment.
    pub(crate) fn on_topics_changed(&mut self, cx: &mut GroupContext<'_, '_>) {
        self.topics_changed = true;
        P::on_topics_changed(self, cx);
    }

    /// Starts the members' session and rebalance timers after log replay.
    pub(crate) fn on_loaded(&mut self, cx: &mut GroupContext<'_, '_>) {
        for id in Vec::from_iter(self.members.keys().cloned()) {
            let member = self.extend_session(cx, &id);
            let must_revoke = member.current.state == MemberState::UnrevokedPartitions;
            let deadline = cx.context.now_ms + millis(member.metadata.rebalance_timeout_ms);
            member.rebalance_deadline = must_revoke.then_some(deadline);
        }
        P::on_loaded(self, cx);
    }

    /// Returns the group's own value of the group config whose name is [`Protocol::NAME`], a dot and `suffix`.
    pub(super) fn own_config<T: std::str::FromStr>(&self, cx: &GroupContext<'_, '_>, suffix: &str) -> Option<T> {
        cx.context.topics.group_setting(&self.id, &[P::NAME, suffix].join("."))?.trim().parse().ok()
    }

    fn settings<'c>(cx: &GroupContext<'c, '_>) -> (&'c MembershipConfig, u64) {
        P::settings(cx.config, cx.context.topics.assignment_intervals())
    }

    pub(super) fn heartbeat_interval_ms(&self, cx: &GroupContext<'_, '_>) -> i32 {
        self.own_config(cx, "heartbeat.interval.ms").unwrap_or(Self::settings(cx).0.heartbeat_interval_ms)
    }

    /// Restarts the session timer of member `id`, which must exist.
    pub(super) fn extend_session(&mut self, cx: &GroupContext<'_, '_>, id: &str) -> &mut Member<P::Key, P::Details> {
        let group_ms = self.own_config(cx, "session.timeout.ms").unwrap_or(Self::settings(cx).0.session_timeout_ms);
        let member = self.members.get_mut(id).expect("only an existing member has a session");
        let timeout_ms = P::classic_session_timeout_ms(&member.metadata.details).map_or(group_ms, millis);
        member.session_deadline = Some(cx.context.now_ms + timeout_ms);
        member
    }

    /// Bumps the group epoch if the caller has `changed` something, or if [`Protocol::hash`] has changed.
    pub(super) fn update_epoch(&mut self, cx: &mut GroupContext<'_, '_>, changed: bool) {
        self.epoch_timestamp.get_or_insert(cx.context.wall_clock_ms);
        if std::mem::take(&mut self.topics_changed) || changed {
            let hash = P::hash(self, cx);
            if changed || hash != self.hash {
                self.begin_epoch(cx, self.epoch + 1, hash);
            }
        }
    }

    /// Returns true if the target assignment belongs to an older group epoch.
    pub(super) fn needs_assignment(&self) -> bool {
        self.epoch > self.assignment_epoch
    }

    /// Returns true if the assignment interval (KIP-1263) has passed since the last target assignment.
    pub(super) fn has_interval_passed(&self, cx: &GroupContext<'_, '_>) -> bool {
        let interval_ms = self.own_config(cx, "assignment.interval.ms").unwrap_or(Self::settings(cx).1);
        self.assignment_timer.has_expired(cx.context.now_ms, interval_ms)
    }

    /// Stores the target assignment for the current group epoch. `targets` is in the order of the members.
    pub(super) fn set_targets(&mut self, cx: &mut GroupContext<'_, '_>, targets: Vec<Partitions<P::Key>>) {
        assert_eq!(targets.len(), self.len(), "an assignor must return one target for each member");
        for (id, target) in Vec::from_iter(self.members.keys().cloned()).into_iter().zip(targets) {
            if self.targets.get(&id) != Some(&target) {
                self.change(cx, Change::Target(id, target));
            }
        }
        self.change(cx, Change::TargetEpoch(self.epoch));
        self.assignment_timer.restart(cx.context.now_ms);
    }

    /// Makes `next` the current assignment of member `id`, and starts the deadline for a revocation.
    pub(super) fn advance(&mut self, cx: &mut GroupContext<'_, '_>, id: &str, next: CurrentAssignment<P::Key>) {
        let must_revoke = next.state == MemberState::UnrevokedPartitions;
        let next = self.with_epochs(cx, id, &self.members[id].current, next);
        self.change(cx, Change::Current(id.to_owned(), next));
        let member = self.members.get_mut(id).expect("the member being reconciled exists");
        if P::classic_session_timeout_ms(&member.metadata.details).is_none() {
            let deadline = cx.context.now_ms + millis(member.metadata.rebalance_timeout_ms);
            member.rebalance_deadline = must_revoke.then_some(deadline);
        }
    }

    /// Returns `next`, the successor of `before`, with its assignment epochs if a record can hold them. A partition
    /// that the member already owns keeps its epoch, and any other partition gets the member epoch of `next`.
    fn with_epochs(
        &self,
        cx: &GroupContext<'_, '_>,
        id: &str,
        before: &CurrentAssignment<P::Key>,
        next: CurrentAssignment<P::Key>,
    ) -> CurrentAssignment<P::Key> {
        // The epochs double the size of the partition lists.
        let lists_bytes = 2 * (Self::encoded_bytes(&next.assigned) + Self::encoded_bytes(&next.revoking));
        let fits = lists_bytes + self.id.len() + id.len() + MEMBER_RECORD_OVERHEAD_BYTES <= cx.context.max_record_bytes;
        let mut assignment_epochs = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (key, partitions) in
            next.assigned.iter().chain(&next.revoking).filter(|(key, _)| fits && P::is_exclusive(key))
        {
            let epoch_of = |index: &i32| (*index, before.assignment_epoch(key, *index).unwrap_or(next.epoch));
            assignment_epochs.entry(key.clone()).or_default().extend(partitions.iter().map(epoch_of));
        }
        CurrentAssignment { assignment_epochs, ..next }
    }
}

impl<P: Protocol<Key = Uuid>> Membership<P> {
    /// Returns true if the target of member `id` has a topic for which `is_wanted` is false. Such a member does not
    /// wait for the assignment interval.
    pub(super) fn has_unwanted_target(&self, topics: &dyn Topics, id: &str, is_wanted: impl Fn(&str) -> bool) -> bool {
        !self.targets.get(id).into_iter().flatten().filter_map(|(id, _)| topics.name(*id)).all(is_wanted)
    }
}

/// Fails if a member's metadata of `bytes` bytes does not fit into a record.
pub(super) fn check_record_size(bytes: usize, max_record_bytes: usize) -> Result<(), GroupError> {
    match bytes <= max_record_bytes {
        true => Ok(()),
        false => fail(
            ErrorCode::UnknownServerError,
            "The member metadata exceeds the maximum record size of the group coordinator.",
        ),
    }
}

pub(super) fn fail<T>(error: ErrorCode, reason: impl Into<String>) -> Result<T, GroupError> {
    Err(GroupError(error, reason.into()))
}

pub(super) fn millis(timeout_ms: i32) -> u64 {
    u64::try_from(timeout_ms).unwrap_or(0)
}

/// Hashes the names, ids and partition counts of the topics in `names`, in their order. The hash is stable across
/// restarts, and is 0 if none of the topics exists.
pub(super) fn topics_hash<'n>(names: impl Iterator<Item = &'n str>, topics: &dyn Topics) -> i64 {
    let existing = names.filter_map(|name| Some((name, topics.get(name)?)));
    existing.fold(0, |hash, (name, topic)| {
        [name.as_bytes(), &topic.id.0, &topic.partitions.to_be_bytes()].into_iter().fold(hash, extend_hash)
    })
}

/// Adds `bytes` and a separator to a 64-bit FNV-1a hash. The hash of nothing is 0.
pub(super) fn extend_hash(hash: i64, bytes: &[u8]) -> i64 {
    let start = if hash == 0 { 0xcbf2_9ce4_8422_2325 } else { hash as u64 };
    bytes.iter().chain(&[0xff]).fold(start, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
        as i64
}
