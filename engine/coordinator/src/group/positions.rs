//! Lists the groups with their committed offsets and baselines, so that their lag can be measured.

use std::collections::BTreeSet;
use std::ops::Bound;

use engine_runtime::ids::PartitionId;
use wire::protocol::Uuid;

use super::baselines::Baseline;
use super::{Group, GroupCoordinator};
use crate::Topics;
use crate::offsets::FetchedOffset;

/// A group's state, and the partitions that it consumes.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupPositions {
    /// The group's id.
    pub id: String,
    /// Kafka's name of the group's state.
    pub state: &'static str,
    /// The number of the group's members.
    pub members: usize,
    /// The generation or group epoch.
    pub epoch: i32,
    /// True for a share group, whose offsets the share coordinators store.
    pub is_share: bool,
    /// Sorted by topic name and index.
    pub partitions: Vec<Position>,
}

/// A group's position in one partition, as far as the group coordinator knows it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Position {
    /// The partition's topic.
    pub topic_id: Uuid,
    /// The partition's index.
    pub partition: i32,
    /// `None` if the group has committed no offset here.
    pub committed: Option<i64>,
    /// The later of the last change of this offset and the last change of the group's members, in milliseconds since
    /// the Unix epoch. `None` if that is unknown, as in a share group.
    pub active_at_ms: Option<i64>,
    /// `None` if the coordinator had no memory for it.
    pub baseline: Option<Baseline>,
}

impl Position {
    /// Returns the partition.
    pub fn id(&self) -> PartitionId {
        PartitionId { topic_id: self.topic_id, partition: self.partition }
    }
}

impl GroupCoordinator {
    /// Returns the groups whose ids follow `after`, until they have `limit` partitions. A group is never split.
    pub fn positions(&self, topics: &dyn Topics, after: Option<&str>, limit: usize) -> Vec<GroupPositions> {
        let mut page = Vec::new();
        let mut size = 0;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let ids = self.groups.range::<str, _>((from, Bound::Unbounded)).map(|(id, _)| id);
        for group in ids.filter_map(|id| self.positions_of(topics, id)) {
            size += 1 + group.partitions.len();
            page.push(group);
            if size >= limit {
                break;
            }
        }
        page
    }

    /// Returns the positions of group `id` in all partitions of its topics, or `None` if there is no such group.
    pub(super) fn positions_of(&self, topics: &dyn Topics, id: &str) -> Option<GroupPositions> {
        let group = self.groups.get(id)?;
        let mut names = BTreeSet::from_iter(self.baselines.topics(id).chain(self.offsets.topics_of(id)));
        if let Group::Share(group) = group {
            names.extend(group.topics_with_state());
        }
        let is_share = matches!(group, Group::Share(_));
        let (state, members, epoch, changed_at_ms) = match_group!(
            group,
            group => (group.state().name(), group.members().len(), group.generation(), group.state_timestamp),
            group => (group.state(), group.len(), group.epoch, group.epoch_timestamp.filter(|_| !is_share))
        );
        let counts = names.iter().filter_map(|name| topics.get(name)).map(|topic| topic.partitions as usize);
        let mut partitions = Vec::with_capacity(counts.sum());
        for name in names {
            let Some(topic) = topics.get(name) else { continue };
            let baselines = self.baselines.get(id, name);
            partitions.extend((0..topic.partitions).map(|partition| {
                let committed = match self.offsets.fetch(id, name, partition, false) {
                    FetchedOffset::Committed(committed) if committed.offset >= 0 => Some(committed),
                    _ => None,
                };
                let baseline = baselines.map(|it| it.get(topic.id, partition));
                // Old commits say nothing about members that may have just joined.
                let is_known = changed_at_ms.is_some() || members == 0;
                let active_at_ms =
                    changed_at_ms.max(self.offsets.moved_at_ms(id, name, partition)).filter(|_| is_known);
                Position {
                    topic_id: topic.id,
                    partition,
                    committed: committed.map(|it| it.offset),
                    active_at_ms,
                    baseline,
                }
            }));
        }
        Some(GroupPositions { id: id.to_owned(), state, members, epoch, is_share, partitions })
    }
}
