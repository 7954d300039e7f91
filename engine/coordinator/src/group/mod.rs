//! The group coordinator: the groups and committed offsets of one `__consumer_offsets` partition.
//!
//! This module validates requests and routes them to their group. `classic` implements the protocol with client-side
//! assignment, [`consumer`] the protocol with broker-side assignment (KIP-848), [`share`] share groups (KIP-932),
//! and [`streams`] streams groups (KIP-1071). The last three share `membership`. A group exists as long as it has
//! members, offsets or a record in the log.
//!
//! Invariant: after each request, the group has a timer at or before its next deadline.

/// Evaluates `$all` with `$name` bound to the contents of any [`Group`], or else `$classic` for a classic group and
/// `$other` for the types that share `Membership`.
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
mod conversion;
pub mod interval;
mod membership;
mod memory;
mod messages;
pub mod mirrored;
mod offset_requests;
pub mod positions;
mod read_only;
mod records;
mod replay;
mod routing;
pub mod share;
mod sizes;
mod snapshot;
pub mod streams;
mod subscriptions;
mod timers;

use std::collections::{BTreeMap, BTreeSet};

use baselines::Baselines;
use classic::ClassicGroup;
use config::GroupConfig;
use consumer::ConsumerGroup;
use engine_runtime::memory::heap::release_if_empty;
pub use messages::{Client, GroupError, GroupReply, GroupRequest, VisibleTopics};
use share::ShareGroup;
use sizes::{GroupSize, GroupSizes};
use snapshot::SnapshotCursor;
use streams::StreamsGroup;
use wire::protocol::Uuid;

use super::offsets::Offsets;
use super::snapshots::SnapshotScheduler;
use super::{Context, Step};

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
