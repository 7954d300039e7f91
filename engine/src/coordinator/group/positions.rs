//! Lists the groups with their committed offsets, a page at a time, so that their lag can be measured.

use std::ops::Bound;

use super::{Group, GroupCoordinator};
use crate::coordinator::Topics;
use crate::protocol::Uuid;

/// A group's state, and the partitions that it consumes.
#[derive(Debug)]
pub(crate) struct GroupPositions {
    pub id: String,
    /// Kafka's name of the group's state.
    pub state: &'static str,
    pub members: usize,
    /// The generation or group epoch.
    pub epoch: i32,
    /// The topic id, the partition and the committed offset. The offset is `None` for a share group, because the share
    /// coordinators store it.
    pub partitions: Vec<(Uuid, i32, Option<i64>)>,
}

impl GroupCoordinator {
    /// Returns the groups whose ids follow `after`, until they have `limit` partitions. A group is never split.
    pub(crate) fn positions(&self, topics: &Topics, after: Option<&str>, limit: usize) -> Vec<GroupPositions> {
        let (mut page, mut size) = (Vec::new(), 0);
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        for (id, group) in self.groups.range::<str, _>((from, Bound::Unbounded)) {
            let mut partitions = Vec::new();
            for (topic, offsets) in self.offsets.committed(id) {
                let Some(topic) = topics.get(topic) else { continue };
                let offsets = offsets.filter(|(_, offset)| *offset >= 0);
                partitions.extend(offsets.map(|(partition, offset)| (topic.id, partition, Some(offset))));
            }
            let (state, members, epoch) = match group {
                Group::Classic(group) => (group.state().name(), group.members().len(), group.generation()),
                Group::Consumer(group) => (group.state(), group.len(), group.epoch()),
                Group::Share(group) => {
                    for (topic, indexes) in group.initialized_partitions() {
                        partitions.extend(indexes.into_iter().map(|partition| (topic, partition, None)));
                    }
                    (group.state(), group.len(), group.epoch())
                }
            };
            size += 1 + partitions.len();
            page.push(GroupPositions { id: id.clone(), state, members, epoch, partitions });
            if size >= limit {
                break;
            }
        }
        page
    }
}
