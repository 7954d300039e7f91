//! The controller's part in `durability=relaxed`: the flag that allows receipts (relaxed E7), and the log end offsets
//! from which a restarted broker gets its marks (E4). The module `partition_change` holds the elections.

use std::collections::BTreeMap;

use engine_metadata::configs::effective::always_flushes;
use engine_metadata::configs::topic_configs::DURABILITY;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::ids::PartitionId;

use super::{Context, ControllerRequest};

/// Allows receipts for the topics that the records of `context` set to `durability=relaxed`.
///
/// A topic that was relaxed before level 3 has no such record. It keeps the older promise, under which `acks=all` with
/// followers waits for the flush, until its `durability` is set again.
///
/// A restore and a mirror only carry the config over, and must not weaken a topic. A backup does not tell whether its
/// topic had the flag, so a restored topic never gets it. A mirror's copy gets it if the topic that it replaces had it.
pub(super) fn allow_receipts(context: &mut Context<'_>, request: &ControllerRequest) {
    let is_carried_over = matches!(request, ControllerRequest::RestoreRemote(_) | ControllerRequest::ChangeMirror(..));
    let had_flag = |name: &str| context.image.topic(name).is_some_and(|topic| topic.allows_receipts);
    let mut exempt = Vec::new();
    let mut flags = Vec::new();
    for record in &context.records {
        match record {
            MetadataRecord::Topic { id, name }
                if always_flushes(name, &BTreeMap::new()) || is_carried_over && !had_flag(name) =>
            {
                exempt.push(*id)
            }
            MetadataRecord::TopicConfig { topic_id, name, value: Some(value) }
                if name == DURABILITY && value.trim() == "relaxed" =>
            {
                let existing = context.image.topics.get(topic_id);
                let is_excluded =
                    existing.is_some_and(|topic| topic.allows_receipts || always_flushes(&topic.name, &topic.configs));
                if !is_excluded && !exempt.contains(topic_id) {
                    flags.push(MetadataRecord::AllowReceipts { topic_id: *topic_id });
                }
            }
            _ => {}
        }
    }
    context.records.extend(flags);
}

/// Returns the partitions in which the registration of `broker` must set a mark, in ascending order.
///
/// An ISR with another unfenced member does not count, because the broker leaves it before it can register. The restart
/// of one broker in a healthy cluster therefore lists nothing.
pub(crate) fn partitions_to_mark(image: &MetadataImage, broker: i32) -> impl Iterator<Item = PartitionId> {
    let stays_electable = move |state: &PartitionState| {
        let is_alone = || state.isr.iter().all(|member| *member == broker || image.is_fenced(*member));
        state.elr.contains(&broker) || state.isr.contains(&broker) && is_alone()
    };
    image.topics.values().filter(|topic| topic.allows_receipts).flat_map(move |topic| {
        let listed = (0..).zip(&topic.partitions).filter(move |(_, state)| stays_electable(state));
        listed.map(|(partition, _)| PartitionId { topic_id: topic.id, partition })
    })
}

/// Returns true if a log of the partition on `broker` may be the newest, although the broker is no replica (election N5).
pub(super) fn is_unassigned_after_restore(state: &PartitionState, broker: i32) -> bool {
    state.is_restored() && !state.replicas.contains(&broker)
}

/// Log end offsets that a broker recovered at its start, by ascending partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveredEnds {
    pub(crate) ends: Vec<(PartitionId, i64)>,
}

impl RecoveredEnds {
    /// Returns the part that the registration of `broker` needs according to `image`. A partition without a log ends at
    /// offset 0. The result also has the logs that a restore has left without an assignment.
    pub fn to_mark(&self, image: &MetadataImage, broker: i32) -> RecoveredEnds {
        let unassigned = self.ends.iter().copied().filter(|(id, _)| {
            image.partition(id.topic_id, id.partition).is_some_and(|state| is_unassigned_after_restore(state, broker))
        });
        partitions_to_mark(image, broker).map(|id| (id, self.get(id).unwrap_or(0))).chain(unassigned).collect()
    }

    pub(super) fn get(&self, id: PartitionId) -> Option<i64> {
        self.ends.binary_search_by_key(&id, |(id, _)| *id).ok().map(|index| self.ends[index].1)
    }
}

impl FromIterator<(PartitionId, i64)> for RecoveredEnds {
    fn from_iter<T: IntoIterator<Item = (PartitionId, i64)>>(ends: T) -> RecoveredEnds {
        let mut ends = Vec::from_iter(ends);
        ends.sort_unstable();
        RecoveredEnds { ends }
    }
}
