//! Remembers where the logs of a topic ended when a group first subscribed or committed to the topic.
//!
//! That offset is the partition's *baseline*. A partition without a committed offset has its lag counted from there,
//! and a share group with `share.auto.offset.reset=latest` starts there. A partition or topic that is created later has
//! the baseline 0.
//!
//! The coordinator first records only the time and the number of partitions. The driver then asks the partition leaders
//! for the offsets, before it responds to the client. An offset that it cannot get is later derived from the time.
//!
//! Invariant: the offset of a baseline is set once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use engine_runtime::memory::heap::{block_bytes, entry_bytes, node_bytes};
use wire::protocol::data::{GroupBaselineKey, GroupBaselineValue};
use wire::protocol::value::{decode_key, decode_value, encode_key};
use wire::protocol::{DecodeError, Uuid};

use super::classic::ClassicGroupState;
use super::records::{STRINGS_FIT, value};
use super::share::requests::ShareGroupRequest;
use super::{Group, GroupCoordinator, GroupRequest};
use crate::{Context, Record, Step, TopicInfo};

/// Stands for the offset of a baseline that no leader has reported yet.
const UNKNOWN_OFFSET: i64 = -1;
/// The size of the record of a topic's baselines in bytes, without the names and offsets.
const RECORD_BYTES: usize = 100;
/// The most topics that do not exist in which a group has baselines. Clients choose those names.
const MAX_ABSENT_TOPICS: usize = 64;
/// The record of each topic repeats the group id. An id up to this length may be repeated for any number of topics.
const MAX_SHORT_ID_BYTES: usize = 256;
/// The most bytes that the repetitions of a longer id may take beyond that length. The group's further topics get no
/// baselines.
const MAX_LONG_ID_TOTAL_BYTES: usize = 64 << 10;
/// No topic has a longer name.
const MAX_TOPIC_NAME_BYTES: usize = 249;

/// The end of a partition's log when a group first subscribed or committed to the topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Baseline {
    /// The partition was created later, so the baseline is offset 0.
    Added,
    /// The high watermark at that time.
    Offset(i64),
    /// Only the time is known, in milliseconds since the Unix epoch.
    Time(i64),
}

/// Offsets for the baselines of one group in one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaselineOffsets {
    /// The group's id.
    pub group: String,
    /// The topic whose partitions `offsets` lists.
    pub topic_id: Uuid,
    /// The time of the baselines. It tells them from later ones of a group that was deleted and created again.
    pub time_ms: i64,
    /// Pairs of a partition index and its offset.
    pub offsets: Vec<(i32, i64)>,
}

/// Baselines that a step has created, and whose offsets the driver should now get from the partition leaders.
#[derive(Debug)]
pub struct NewBaselines {
    /// The group's id.
    pub group: String,
    /// The topic whose partitions got the baselines.
    pub topic: TopicInfo,
    /// The time of the baselines, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

/// The baselines of one group in one topic.
#[derive(Debug, Clone)]
pub(super) struct TopicBaselines {
    /// The id that the topic had at `time_ms`, or zero if it did not exist.
    topic_id: Uuid,
    time_ms: i64,
    /// The number of partitions at `time_ms`.
    partitions: i32,
    /// By partition index. An offset may be missing or [`UNKNOWN_OFFSET`].
    offsets: Vec<i64>,
}

impl TopicBaselines {
    fn of_absent_topic(time_ms: i64) -> TopicBaselines {
        TopicBaselines { topic_id: Uuid::ZERO, time_ms, partitions: 0, offsets: Vec::new() }
    }

    /// Returns the baseline of a partition of the topic that now has the name.
    pub(super) fn get(&self, topic_id: Uuid, partition: i32) -> Baseline {
        if topic_id != self.topic_id || partition >= self.partitions {
            return Baseline::Added;
        }
        let offset = self.offsets.get(partition as usize).filter(|offset| **offset != UNKNOWN_OFFSET);
        offset.map_or(Baseline::Time(self.time_ms), |offset| Baseline::Offset(*offset))
    }

    /// Returns an upper limit of the size in the log, once all offsets are known.
    fn record_bytes(&self, group: &str, topic: &str) -> usize {
        RECORD_BYTES + group.len() + topic.len() + self.offsets_bytes()
    }

    fn offsets_bytes(&self) -> usize {
        size_of::<i64>() * self.offsets.capacity().max(self.partitions as usize)
    }

    /// Returns an upper limit of the size in memory and in the log, once all offsets are known.
    fn bytes(&self, group: &str, topic: &str) -> usize {
        let blocks = block_bytes(topic.len()) + block_bytes(self.offsets_bytes());
        (entry_bytes::<String, TopicBaselines>() + blocks).max(self.record_bytes(group, topic))
    }

    fn record(&self, group: &str, topic: &str) -> Record {
        let content = GroupBaselineValue {
            topic_id: self.topic_id,
            timestamp: self.time_ms,
            partition_count: self.partitions,
            offsets: self.offsets.clone(),
        };
        Record { value: value(&content), ..tombstone(group, topic) }
    }
}

fn tombstone(group: &str, topic: &str) -> Record {
    let key = GroupBaselineKey { group_id: group.into(), topic_name: topic.into() };
    Record { key: encode_key(&key).expect(STRINGS_FIT), value: None }
}

/// Returns the memory of a group in [`Baselines`] without its topics, in bytes.
fn group_bytes(group: &str) -> usize {
    let entry = entry_bytes::<String, BTreeMap<String, TopicBaselines>>();
    entry + node_bytes::<String, TopicBaselines>() + block_bytes(group.len())
}

/// The baselines of all groups of a coordinator, by group id and topic name.
#[derive(Debug, Default)]
pub(super) struct Baselines {
    groups: BTreeMap<String, BTreeMap<String, TopicBaselines>>,
    bytes: usize,
    record_bytes: usize,
}

impl Baselines {
    /// Returns the estimated size in the log, in bytes.
    pub(super) fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    /// Returns an upper limit on the memory use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, group: &str, topic: &str) -> Option<&TopicBaselines> {
        self.groups.get(group)?.get(topic)
    }

    /// Returns the names of the topics in which `group` has baselines.
    pub(super) fn topics(&self, group: &str) -> impl Iterator<Item = &str> {
        self.groups.get(group).into_iter().flat_map(BTreeMap::keys).map(String::as_str)
    }

    /// Returns the first id within `from` of a group that has baselines.
    pub(super) fn first_group(&self, from: Bound<&str>) -> Option<&str> {
        self.groups.range::<str, _>((from, Bound::Unbounded)).next().map(|(group, _)| group.as_str())
    }

    /// Returns the first topic within `from` in which `group` has baselines, and their record.
    pub(super) fn first_record(&self, group: &str, from: Bound<&str>) -> Option<(&str, Record)> {
        let (topic, baselines) = self.groups.get(group)?.range::<str, _>((from, Bound::Unbounded)).next()?;
        Some((topic.as_str(), baselines.record(group, topic)))
    }

    /// Sets or removes the baselines of a group in a topic, in memory only.
    fn apply(&mut self, group: &str, topic: &str, baselines: Option<TopicBaselines>) {
        self.bytes += baselines.as_ref().map_or(0, |it| it.bytes(group, topic));
        self.record_bytes += baselines.as_ref().map_or(0, |it| it.record_bytes(group, topic));
        let topics = self.groups.entry(group.to_owned()).or_default();
        if topics.is_empty() {
            self.bytes += group_bytes(group);
        }
        let before = match baselines {
            Some(baselines) => topics.insert(topic.to_owned(), baselines),
            None => topics.remove(topic),
        };
        if topics.is_empty() {
            self.groups.remove(group);
            self.bytes -= group_bytes(group);
        }
        self.record_bytes -= before.as_ref().map_or(0, |it| it.record_bytes(group, topic));
        self.bytes -= before.map_or(0, |it| it.bytes(group, topic));
    }

    fn write(&mut self, group: &str, topic: &str, baselines: TopicBaselines, step: &mut Step) {
        step.records.push(baselines.record(group, topic));
        self.apply(group, topic, Some(baselines));
    }

    /// Deletes the baselines of `group` in each topic for which `is_obsolete` returns true, until `step` is full.
    pub(super) fn remove_if(&mut self, group: &str, step: &mut Step, is_obsolete: impl Fn(&str) -> bool) {
        let obsolete = Vec::from_iter(self.topics(group).filter(|topic| is_obsolete(topic)).map(str::to_owned));
        for topic in obsolete {
            if step.is_full() {
                return;
            }
            step.records.push(tombstone(group, &topic));
            self.apply(group, &topic, None);
        }
    }

    /// Stores those of the `found` offsets that are not known yet.
    pub(super) fn set_offsets(&mut self, context: &Context<'_>, step: &mut Step, found: &BaselineOffsets) {
        let Some(topic) = context.topics.name(found.topic_id) else { return };
        let is_same = |it: &&TopicBaselines| it.topic_id == found.topic_id && it.time_ms == found.time_ms;
        let Some(mut baselines) = self.get(&found.group, topic).filter(is_same).cloned() else { return };
        // If the offsets do not fit into a record, each measurement derives them from the time.
        if baselines.record_bytes(&found.group, topic) <= context.max_record_bytes {
            baselines.offsets.reserve_exact((baselines.partitions as usize).saturating_sub(baselines.offsets.len()));
            baselines.offsets.resize(baselines.partitions as usize, UNKNOWN_OFFSET);
        }
        for (partition, offset) in &found.offsets {
            if let Some(unknown) = baselines.offsets.get_mut(*partition as usize).filter(|it| **it == UNKNOWN_OFFSET) {
                *unknown = *offset;
            }
        }
        self.write(&found.group, topic, baselines, step);
    }

    /// Applies a record of the log. A record within a transaction counts at once, whatever the outcome. Compaction may
    /// remove such a record, but the record with the offsets follows outside the transaction.
    pub(super) fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), DecodeError> {
        let key: GroupBaselineKey<'_> = decode_key(key)?;
        let value: Option<GroupBaselineValue> = value.map(decode_value).transpose()?;
        let baselines = value.map(|value| TopicBaselines {
            topic_id: value.topic_id,
            time_ms: value.timestamp,
            partitions: value.partition_count.max(0),
            offsets: value.offsets,
        });
        self.apply(&key.group_id, &key.topic_name, baselines);
        Ok(())
    }
}

impl Group {
    /// Returns the names of the topics to which the members are known to subscribe.
    fn subscribed_topics(&self) -> BTreeSet<&str> {
        match_group!(self, group => group.subscribed().collect())
    }

    /// Returns true if the group has members, and [`Group::subscribed_topics`] covers all of them.
    fn has_settled_members(&self) -> bool {
        match_group!(self, group => group.state() == ClassicGroupState::Stable, group => !group.is_empty())
    }
}

impl GroupCoordinator {
    /// Returns the id of the group whose topics `request` may change. The flag is true if the request can do so without
    /// writing a record.
    pub(super) fn group_with_changing_topics(&self, request: &GroupRequest) -> Option<(String, bool)> {
        let is_new = |group: &str, topic: &str| self.baselines.get(group, topic).is_none();
        let group: &str = match request {
            GroupRequest::Join { request, .. } => return Some((request.group_id.to_string(), true)),
            GroupRequest::Sync(request) => &request.group_id,
            GroupRequest::Leave(request) => &request.group_id,
            GroupRequest::ConsumerHeartbeat { request, .. } => &request.group_id,
            GroupRequest::StreamsHeartbeat { request, .. } => &request.group_id,
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => &request.group_id,
            GroupRequest::Share(ShareGroupRequest::AlterOffsets { group, .. }) => group,
            GroupRequest::Commit { request, .. }
                if request.topics.iter().any(|it| is_new(&request.group_id, &it.name)) =>
            {
                &request.group_id
            }
            GroupRequest::CommitInTransaction { request, .. }
                if request.topics.iter().any(|it| is_new(&request.group_id, &it.name)) =>
            {
                &request.group_id
            }
            _ => return None,
        };
        Some((group.to_owned(), false))
    }

    /// Returns the topics to which group `id` subscribes, or in which it has offsets.
    fn used_topics(&self, id: &str) -> BTreeSet<String> {
        let Some(group) = self.groups.get(id) else { return BTreeSet::new() };
        let mut topics = group.subscribed_topics();
        topics.extend(self.offsets.topics_of(id));
        if let Group::Share(group) = group {
            topics.extend(group.topics_with_state());
        }
        topics.into_iter().map(str::to_owned).collect()
    }

    /// Gives group `id` baselines in its new topics, as far as the memory and the step limit allow, and deletes
    /// those of the topics that its members have left without an offset. A stopped group keeps its baselines.
    pub(super) fn update_baselines(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
        let used = self.used_topics(id);
        if step.producer.is_none() && self.groups.get(id).is_none_or(Group::has_settled_members) {
            self.baselines.remove_if(id, step, |topic| !used.contains(topic));
        }
        let time_ms = context.wall_clock_ms;
        let mut topic_count = self.baselines.topics(id).count();
        let max_topics = MAX_LONG_ID_TOTAL_BYTES.checked_div(id.len().saturating_sub(MAX_SHORT_ID_BYTES));
        let mut absent_count = self.baselines.topics(id).filter(|name| context.topics.get(name).is_none()).count();
        // This also limits the step that stores the offsets.
        let mut step_bytes_left = context.max_step_bytes();
        for name in &used {
            if max_topics.is_some_and(|max| topic_count >= max) || self.baselines.get(id, name).is_some() {
                continue;
            }
            let topic = context.topics.get(name);
            let absent = TopicBaselines::of_absent_topic(time_ms);
            let fits_in_record = absent.record_bytes(id, name) <= context.max_record_bytes;
            let baselines = match topic {
                Some(topic) => TopicBaselines { topic_id: topic.id, partitions: topic.partitions, ..absent },
                None if absent_count < MAX_ABSENT_TOPICS && name.len() <= MAX_TOPIC_NAME_BYTES => absent,
                None => continue,
            };
            let Some(bytes_left) = step_bytes_left.checked_sub(baselines.record_bytes(id, name)) else { continue };
            let first_bytes = if topic_count == 0 { group_bytes(id) } else { 0 };
            let memory_left = context.memory_left.checked_sub(first_bytes + baselines.bytes(id, name));
            let Some(memory_left) = memory_left.filter(|_| fits_in_record) else { continue };
            context.memory_left = memory_left;
            step_bytes_left = bytes_left;
            topic_count += 1;
            absent_count += usize::from(topic.is_none());
            self.baselines.write(id, name, baselines, step);
            step.new_baselines.extend(topic.map(|topic| NewBaselines { group: id.to_owned(), topic, time_ms }));
        }
    }

    /// Updates the baselines of all groups after the coordinator has loaded, until `step` is full.
    pub(super) fn update_all_baselines(&mut self, context: &mut Context<'_>, step: &mut Step) {
        let ids = BTreeSet::from_iter(self.groups.keys().chain(self.baselines.groups.keys()).cloned());
        for id in ids {
            if step.is_full() {
                return;
            }
            self.update_baselines(context, step, &id);
        }
    }

    /// Deletes the baselines in deleted topics. A share group, and a group whose members still subscribe, remember the
    /// name: every record of a new topic with that name is younger than their subscription. Stops when `step` is full.
    pub(super) fn forget_deleted_topics(&mut self, context: &Context<'_>, step: &mut Step) {
        let is_deleted = |it: &TopicBaselines| !it.topic_id.is_zero() && context.topics.name(it.topic_id).is_none();
        let mut from = Bound::<String>::Unbounded;
        while let Some(id) = self.baselines.first_group(from.as_ref().map(String::as_str)).map(str::to_owned) {
            let deleted = self.baselines.groups[&id].iter().filter(|(_, it)| is_deleted(it));
            for topic in Vec::from_iter(deleted.map(|(name, _)| name.clone())) {
                if step.is_full() {
                    return;
                }
                let waits = |group: &Group| matches!(group, Group::Share(_)) || group.is_subscribed_to(&topic);
                if self.groups.get(&id).is_some_and(waits) {
                    self.baselines.write(&id, &topic, TopicBaselines::of_absent_topic(context.wall_clock_ms), step);
                } else {
                    step.records.push(tombstone(&id, &topic));
                    self.baselines.apply(&id, &topic, None);
                }
            }
            from = Bound::Excluded(id);
        }
    }

    /// Deletes the baselines of group `id` in `topics` after their offsets were deleted, unless it still uses a topic.
    pub(super) fn remove_baselines(&mut self, step: &mut Step, id: &str, topics: &BTreeSet<&str>) {
        let used = self.used_topics(id);
        self.baselines.remove_if(id, step, |topic| topics.contains(topic) && !used.contains(topic));
    }

    /// Deletes the baselines in topics that group `id` does not use, when an offset of the same age would expire.
    /// Returns the number of topics that it has looked at.
    pub(super) fn expire_baselines(&mut self, context: &Context<'_>, step: &mut Step, id: &str) -> usize {
        let Some(topics) = self.baselines.groups.get(id) else { return 0 };
        let used = self.used_topics(id);
        let visits = topics.len() + used.len();
        let is_old = |start_ms: i64| context.wall_clock_ms.saturating_sub(start_ms) >= self.config.retention_ms;
        let has_expired =
            |time_ms| self.groups.get(id).is_none_or(|it| it.retention_start(time_ms).is_some_and(is_old));
        let expired = topics.iter().filter(|(name, it)| !used.contains(*name) && has_expired(it.time_ms));
        let expired = BTreeSet::from_iter(expired.map(|(name, _)| name.clone()));
        self.baselines.remove_if(id, step, |topic| expired.contains(topic));
        visits
    }
}
