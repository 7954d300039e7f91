//! Tracks for which partitions the share coordinator stores a share group's delivery state.
//!
//! To create or delete that state, the group first records its intent. The caller then contacts the share coordinators,
//! and finally the group records the result. Each partition is marked as initializing, initialized or being deleted, so
//! that an interrupted operation can be retried.

use std::collections::{BTreeMap, BTreeSet};

use engine_runtime::memory::heap::{block_bytes, map_bytes, release_if_empty, tree_bytes};
use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequestTopic, AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use wire::protocol::messages::delete_share_group_offsets::DeleteShareGroupOffsetsResponseTopic;
use wire::protocol::{ErrorCode, Uuid};

use super::records::{Change, ShareChange};
use super::{GroupContext, ShareGroup};
use crate::Topics;
use crate::group::assignor::Assignment;
use crate::group::membership::MEMBER_RECORD_OVERHEAD_BYTES;
use crate::group::subscriptions::SubscribedTopics;

/// How long a share group waits for the share coordinator to create a partition's delivery state before it asks again,
/// in milliseconds. As in Kafka, this is twice `offsets.commit.timeout.ms`.
const INITIALIZE_RETRY_MS: u64 = 10_000;
/// Memory of the task that initializes share partitions, in bytes per partition. The task runs in the background, so
/// the group is charged for it.
const INITIALIZATION_BYTES: usize = 400;
/// Kafka's error message for an unknown topic or partition.
const NOT_HOSTED: &str = "This server does not host this topic-partition.";

/// A topic and some of its partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TopicPartitions {
    /// The topic name.
    pub name: String,
    /// The partition indexes.
    pub partitions: BTreeSet<i32>,
    /// Monotonic time at which the share coordinator was asked to create the delivery state of these partitions. Used
    /// to decide when to ask again.
    ///
    /// It is not persisted. After log replay it is `None`, which allows an immediate retry.
    pub since_ms: Option<u64>,
}

/// Tracks for which partitions the share coordinator stores a share group's delivery state. Partitions are grouped by
/// whether that state is being created, exists or is being deleted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct StatePartitions {
    /// Partitions whose delivery state the share coordinator was asked to create, with no confirmation yet.
    pub initializing: BTreeMap<Uuid, TopicPartitions>,
    /// Partitions whose delivery state the share coordinator has created for this share group.
    pub initialized: BTreeMap<Uuid, TopicPartitions>,
    /// Ids and names of the topics for which the share coordinator is deleting this share group's delivery state.
    pub deleting: BTreeMap<Uuid, String>,
}

/// A request for the share coordinator to initialize a share group's delivery state for some partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Initialization {
    /// The epoch to store with the partitions' new delivery state. The share coordinator uses it to reject outdated
    /// requests.
    pub state_epoch: i32,
    /// The offset at which the share group starts consuming, by topic id and partition. It is −1 if the offset has
    /// yet to be chosen.
    pub partitions: BTreeMap<Uuid, BTreeMap<i32, i64>>,
}

impl Initialization {
    /// Returns the topic id and index of each partition, with its start offset.
    pub fn start_offsets(&self) -> impl Iterator<Item = ((Uuid, i32), i64)> {
        self.partitions.iter().flat_map(|(topic, all)| all.iter().map(|(index, start)| ((*topic, *index), *start)))
    }
}

/// A request for the share coordinator to delete a share group's delivery state for some partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StateDeletion {
    /// The share group's epoch when the deletion started. The share coordinator does not delete delivery state with a
    /// higher epoch. This protects state that is created again for members who join in the meantime.
    pub epoch: i32,
    /// The partitions whose delivery state the share coordinator must delete.
    pub partitions: Assignment,
}

/// Returns the size of a topic's entry in the record of [`StatePartitions`], in bytes.
fn topic_record_bytes(name: &str, partitions: usize) -> usize {
    24 + name.len() + 4 * partitions
}

impl StatePartitions {
    fn topics(&self) -> impl Iterator<Item = &TopicPartitions> {
        self.initializing.values().chain(self.initialized.values())
    }

    /// Returns the size of the partition lists in their record, in bytes.
    pub(super) fn record_bytes(&self) -> usize {
        let deleting = self.deleting.values().map(|name| topic_record_bytes(name, 0));
        self.topics().map(|topic| topic_record_bytes(&topic.name, topic.partitions.len())).chain(deleting).sum()
    }

    /// Frees the empty maps, and returns an upper limit on the memory use in bytes.
    pub(super) fn measure(&mut self) -> usize {
        release_if_empty(&mut self.initializing);
        release_if_empty(&mut self.initialized);
        release_if_empty(&mut self.deleting);
        let topics = self.topics().map(|it| block_bytes(it.name.len()) + tree_bytes::<i32, ()>(it.partitions.len()));
        let deleting = self.deleting.values().map(|name| block_bytes(name.len()));
        let tasks = self.initializing.values().map(|topic| topic.partitions.len() * INITIALIZATION_BYTES);
        let nodes = map_bytes(&self.initializing) + map_bytes(&self.initialized) + map_bytes(&self.deleting);
        nodes + topics.chain(deleting).chain(tasks).sum::<usize>()
    }

    /// Returns the partitions of the topics in `names` that may be assigned to share group members. A partition may be
    /// assigned once the share coordinator has created its delivery state.
    pub(super) fn assignable(&self, names: &SubscribedTopics, topics: &dyn Topics) -> Assignment {
        let wanted = self.initialized.iter().filter_map(|(id, known)| {
            let name = topics.name(*id)?;
            (names.contains(name) && !known.partitions.is_empty()).then(|| (*id, known.partitions.clone()))
        });
        wanted.collect()
    }

    /// Returns a copy of these partition lists without the topics that no longer exist in `topics`. Returns `None` if
    /// there is nothing to remove.
    pub(crate) fn without_missing(&self, topics: &dyn Topics) -> Option<StatePartitions> {
        let exists = |id: &Uuid| topics.name(*id).is_some();
        if self.initializing.keys().chain(self.initialized.keys()).chain(self.deleting.keys()).all(exists) {
            return None;
        }
        let mut left = self.clone();
        left.initializing.retain(|id, _| exists(id));
        left.initialized.retain(|id, _| exists(id));
        left.deleting.retain(|id, _| exists(id));
        Some(left)
    }

    fn mark_initializing(&mut self, topic: Uuid, name: &str, partitions: &BTreeSet<i32>, now_ms: u64) {
        let entry = self.initializing.entry(topic).or_default();
        entry.name = name.to_owned();
        entry.partitions.extend(partitions);
        entry.since_ms = Some(now_ms);
        self.deleting.remove(&topic);
    }
}

fn remove(from: &mut BTreeMap<Uuid, TopicPartitions>, topic: Uuid, partitions: &BTreeSet<i32>) {
    if let Some(known) = from.get_mut(&topic) {
        known.partitions.retain(|partition| !partitions.contains(partition));
        if known.partitions.is_empty() {
            from.remove(&topic);
        }
    }
}

/// Methods that start and track the creation of the group's per-partition delivery state in the share coordinator.
impl ShareGroup {
    /// Returns the subscribed partitions whose delivery state the share coordinator still has to create, and marks them
    /// as initializing. Returns `None` if there are none. Skips topics that do not fit into the group's record.
    pub(super) fn initialize_new(&mut self, cx: &mut GroupContext<'_, '_>) -> Option<Initialization> {
        let now_ms = cx.context.now_ms;
        let mut after = self.protocol.partitions.clone().unwrap_or_default();
        let mut partitions: BTreeMap<Uuid, BTreeMap<i32, i64>> = BTreeMap::new();
        let mut bytes_left = self.max_partitions_bytes(cx).saturating_sub(after.record_bytes());
        for name in self.subscribed() {
            let Some(topic) = cx.context.topics.get(name) else { continue };
            let is_in_progress =
                |known: &&TopicPartitions| known.since_ms.is_some_and(|since| now_ms < since + INITIALIZE_RETRY_MS);
            let initialized = after.initialized.get(&topic.id).map(|known| &known.partitions);
            let initializing = after.initializing.get(&topic.id).filter(is_in_progress).map(|known| &known.partitions);
            let is_known = |partition: &i32| {
                initialized.is_some_and(|known| known.contains(partition))
                    || initializing.is_some_and(|known| known.contains(partition))
            };
            let new: BTreeSet<i32> = (0..topic.partitions).filter(|partition| !is_known(partition)).collect();
            let is_retry = after.initializing.get(&topic.id).is_some_and(|known| new.is_subset(&known.partitions));
            let bytes = if is_retry { 0 } else { topic_record_bytes(name, new.len()) };
            if !new.is_empty() && bytes <= bytes_left {
                bytes_left -= bytes;
                partitions.insert(topic.id, new.iter().map(|partition| (*partition, -1)).collect());
                after.mark_initializing(topic.id, name, &new, now_ms);
            }
        }
        if partitions.is_empty() {
            return None;
        }
        self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        Some(Initialization { state_epoch: self.epoch, partitions })
    }

    /// Returns the most bytes that the partition lists may take in their record.
    fn max_partitions_bytes(&self, cx: &GroupContext<'_, '_>) -> usize {
        cx.context.max_record_bytes.saturating_sub(self.id.len() + MEMBER_RECORD_OVERHEAD_BYTES)
    }

    /// Records whether the share coordinator succeeded in creating the delivery state of `partitions`. After a failure,
    /// a later heartbeat triggers another attempt.
    pub(crate) fn initialized(&mut self, cx: &mut GroupContext<'_, '_>, partitions: &Assignment, succeeded: bool) {
        let Some(mut after) = self.protocol.partitions.clone() else { return };
        for (topic, partitions) in partitions {
            let Some(name) = cx.context.topics.name(*topic) else { continue };
            // Partitions whose initialization was cancelled in the meantime stay uninitialized.
            let started = after.initializing.get(topic).map(|known| known.partitions.clone()).unwrap_or_default();
            remove(&mut after.initializing, *topic, partitions);
            if succeeded {
                let known = after.initialized.entry(*topic).or_default();
                known.name = name.to_owned();
                known.partitions.extend(partitions.intersection(&started));
                if known.partitions.is_empty() {
                    after.initialized.remove(topic);
                }
            }
        }
        if Some(&after) != self.protocol.partitions.as_ref() {
            self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        }
    }

    /// Returns the partitions for which the share coordinator has created this group's delivery state.
    pub(crate) fn initialized_partitions(&self) -> Assignment {
        let known = self.protocol.partitions.iter().flat_map(|known| &known.initialized);
        known.map(|(topic, known)| (*topic, known.partitions.clone())).collect()
    }

    /// Returns the names of the topics in which the group has delivery state, or is getting it.
    pub(crate) fn topics_with_state(&self) -> impl Iterator<Item = &str> {
        let known =
            self.protocol.partitions.iter().flat_map(|it| it.initialized.values().chain(it.initializing.values()));
        known.map(|topic| topic.name.as_str())
    }

    /// Starts handling AlterShareGroupOffsets. Returns the response, and the new start offsets that the share
    /// coordinator must store before that response is sent.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members, and UNKNOWN_SERVER_ERROR if its partitions do not fit into a record.
    pub(crate) fn alter_offsets(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        topics: &[AlterShareGroupOffsetsRequestTopic<'static>],
    ) -> Result<(Vec<AlterShareGroupOffsetsResponseTopic<'static>>, Initialization), ErrorCode> {
        if !self.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let now_ms = cx.context.now_ms;
        let mut after = self.protocol.partitions.clone().unwrap_or_default();
        let mut partitions: BTreeMap<Uuid, BTreeMap<i32, i64>> = BTreeMap::new();
        let mut responses = Vec::with_capacity(topics.len());
        for requested in topics {
            let topic = cx.context.topics.get(&requested.topic_name);
            let mut response = AlterShareGroupOffsetsResponseTopic {
                topic_name: requested.topic_name.clone(),
                topic_id: topic.map_or(Uuid::ZERO, |topic| topic.id),
                partitions: Vec::with_capacity(requested.partitions.len()),
            };
            let mut started = BTreeSet::new();
            for partition in &requested.partitions {
                let index = partition.partition_index;
                let found = topic.filter(|topic| (0..topic.partitions).contains(&index));
                if let Some(topic) = found {
                    partitions.entry(topic.id).or_default().insert(index, partition.start_offset);
                    started.insert(index);
                }
                let error = if found.is_some() { ErrorCode::None } else { ErrorCode::UnknownTopicOrPartition };
                response.partitions.push(AlterShareGroupOffsetsResponsePartition {
                    partition_index: index,
                    error_code: error.code(),
                    error_message: found.is_none().then(|| NOT_HOSTED.into()),
                });
            }
            if let Some(topic) = topic.filter(|_| !started.is_empty()) {
                after.mark_initializing(topic.id, &requested.topic_name, &started, now_ms);
            }
            responses.push(response);
        }
        if after.record_bytes() > self.max_partitions_bytes(cx) {
            return Err(ErrorCode::UnknownServerError);
        }
        if !partitions.is_empty() {
            // The coordinator removes an empty group that still has its initial epoch.
            if self.is_unused() {
                self.update_epoch(cx, true);
            }
            self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        }
        Ok((responses, Initialization { state_epoch: self.epoch, partitions }))
    }
}

/// Methods that start and track the deletion of the group's per-partition delivery state from the share coordinator.
impl ShareGroup {
    /// Starts handling DeleteShareGroupOffsets. Returns two values:
    /// - an error entry for each requested topic that has no offsets to delete;
    /// - the partitions whose delivery state the share coordinator must now delete.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members.
    pub(crate) fn begin_delete_offsets(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        topics: &[String],
    ) -> Result<(Vec<DeleteShareGroupOffsetsResponseTopic<'static>>, StateDeletion), ErrorCode> {
        if !self.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let Some(mut after) = self.protocol.partitions.clone() else {
            return Ok((Vec::new(), StateDeletion::default()));
        };
        let mut rejected = Vec::new();
        let mut to_delete = Assignment::new();
        let mut reject = |name: &str, reason: &'static str| {
            rejected.push(DeleteShareGroupOffsetsResponseTopic {
                topic_name: name.to_owned().into(),
                error_code: ErrorCode::UnknownTopicOrPartition.code(),
                error_message: Some(reason.into()),
                ..Default::default()
            });
        };
        for name in topics {
            let Some(topic) = cx.context.topics.get(name) else {
                reject(name, NOT_HOSTED);
                continue;
            };
            if let Some(known) = after.initialized.remove(&topic.id) {
                to_delete.insert(topic.id, known.partitions);
                after.deleting.insert(topic.id, name.clone());
            } else if after.deleting.contains_key(&topic.id) {
                to_delete.entry(topic.id).or_insert_with(|| (0..topic.partitions).collect());
            } else {
                reject(name, "There is no offset information to delete.");
            }
        }
        if !to_delete.is_empty() {
            self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        }
        Ok((rejected, StateDeletion { epoch: self.epoch, partitions: to_delete }))
    }

    /// Completes DeleteShareGroupOffsets by recording that the share coordinator has deleted the group's delivery state
    /// for `topics`.
    pub(crate) fn finish_delete_offsets(&mut self, cx: &mut GroupContext<'_, '_>, topics: &BTreeSet<Uuid>) {
        let Some(mut after) = self.protocol.partitions.clone() else { return };
        after.deleting.retain(|id, _| !topics.contains(id));
        if Some(&after) != self.protocol.partitions.as_ref() {
            self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        }
    }

    /// Starts deleting the share group. Returns the partitions whose delivery state the share coordinator must delete
    /// before the group itself can be removed.
    ///
    /// # Errors
    /// NON_EMPTY_GROUP if the group has members.
    pub(crate) fn begin_delete(&mut self, cx: &mut GroupContext<'_, '_>) -> Result<StateDeletion, ErrorCode> {
        if !self.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let Some(before) = self.protocol.partitions.clone() else { return Ok(StateDeletion::default()) };
        let mut to_delete = Assignment::new();
        for (topic, known) in before.initialized.iter().chain(&before.initializing) {
            to_delete.entry(*topic).or_default().extend(&known.partitions);
        }
        for (topic, name) in &before.deleting {
            if let Some(known) = cx.context.topics.get(name).filter(|known| known.id == *topic) {
                to_delete.entry(*topic).or_default().extend(0..known.partitions);
            }
        }
        let name = |topic: &Uuid| cx.context.topics.name(*topic).map(str::to_owned);
        let deleting = to_delete.keys().filter_map(|topic| Some((*topic, name(topic)?))).collect();
        to_delete.retain(|topic, _| cx.context.topics.name(*topic).is_some());
        let after = StatePartitions { deleting, ..Default::default() };
        if after != before {
            self.change(cx, Change::Specific(ShareChange::Partitions(after)));
        }
        Ok(StateDeletion { epoch: self.epoch, partitions: to_delete })
    }
}
