//! An upper limit on the memory that one heartbeat can add to a streams group.

use wire::protocol::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, Subtopology};

use super::topology::inputs_of;
use super::{MAX_STANDBY_REPLICAS, StreamsGroup};
use crate::Topics;
use crate::group::memory::PARTITION_GROWTH_BYTES;

/// The most memory of one string, list or task offset of a request, in bytes, besides the copies of its contents.
const ELEMENT_GROWTH_BYTES: usize = 1_024;
/// The most copies that a group keeps of a topic name, or of a subtopology id for each task.
const MAX_COPIES: usize = 4;

/// Returns the most bytes that `request` can add for its topology, its task offsets and a new assignment.
pub(in crate::group) fn max_growth(
    group: Option<&StreamsGroup>,
    request: &StreamsGroupHeartbeatRequest<'_>,
    topics: &dyn Topics,
) -> usize {
    let offsets = request.task_offsets.iter().chain(&request.task_end_offsets).flatten();
    let offset_bytes: usize = offsets.map(|it| element_bytes(it.subtopology_id.len())).sum();
    let sent = request.topology.iter().flat_map(|it| &it.subtopologies).map(|it| {
        let repartition = it.repartition_source_topics.iter().map(|topic| &topic.name);
        let inputs = it.source_topics.iter().chain(repartition).map(|name| &**name);
        topology_bytes(it) + task_bytes(&it.subtopology_id, inputs, topics)
    });
    let stored = group.and_then(|it| it.protocol.topology.as_ref()).into_iter().flat_map(|it| it.subtopologies());
    let stored = stored.map(|it| ELEMENT_GROWTH_BYTES + task_bytes(&it.subtopology_id, inputs_of(it), topics));
    offset_bytes + sent.sum::<usize>() + stored.sum::<usize>()
}

fn element_bytes(len: usize) -> usize {
    ELEMENT_GROWTH_BYTES + MAX_COPIES * len
}

fn topology_bytes(it: &Subtopology<'_>) -> usize {
    let internal = it.repartition_source_topics.iter().chain(&it.state_changelog_topics).flat_map(|topic| {
        topic.topic_configs.iter().flat_map(|config| [&config.key, &config.value]).chain([&topic.name])
    });
    let strings = it.source_topics.iter().chain(&it.repartition_sink_topics).chain(internal);
    let lists = it.copartition_groups.iter().map(|it| it.source_topics.len() + it.repartition_source_topics.len());
    strings.chain([&it.subtopology_id]).map(|text| text.len()).chain(lists).map(element_bytes).sum()
}

/// A group assigns tasks only while all its inputs exist, so a subtopology has at most as many as its largest input has
/// partitions.
fn task_bytes<'t>(id: &str, inputs: impl Iterator<Item = &'t str>, topics: &dyn Topics) -> usize {
    let tasks = inputs.filter_map(|name| topics.get(name)).map(|topic| topic.partitions as usize).max().unwrap_or(0);
    tasks * (1 + MAX_STANDBY_REPLICAS) * (PARTITION_GROWTH_BYTES + MAX_COPIES * id.len())
}
