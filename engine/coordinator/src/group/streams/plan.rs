//! Derives the tasks of a topology, and the partition counts of its internal topics, from the cluster's topics.
//!
//! A subtopology has as many tasks as its largest input has partitions, and so have its changelog topics. A repartition
//! topic without a fixed count gets the largest input of the subtopologies that write it. Those inputs may be
//! repartition topics themselves, so the counts are passed on from the largest to the smallest, which visits each
//! subtopology once. Finally, the repartition topics of a copartition group take the count of the group's other topics.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use engine_runtime::memory::heap::block_bytes;
use wire::protocol::data::streams_group_topology_value::{CopartitionGroup, Subtopology};

use super::topology::{Topology, inputs_of, internal_topics_of, invalid};
use crate::Topics;
use crate::group::GroupError;

/// The most bytes that all tasks may take in records, if each is listed alone. That allows about 30,000 tasks.
const MAX_TASK_BYTES: usize = 512 << 10;
/// The size of one task in a record besides its subtopology id, in bytes.
const TASK_BYTES: usize = 16;
/// The most bytes that the input partitions may take in a list of the members' endpoints, if each is listed alone.
const MAX_INPUT_BYTES: usize = 8 << 20;
/// The memory of one input partition in such a list besides the name of its topic, in bytes.
const INPUT_BYTES: usize = 80;
/// The number of topics that a status names.
const MAX_NAMED_TOPICS: usize = 3;

/// A condition of a streams group that heartbeat responses report. The discriminants are Kafka's codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The member runs an older topology than the group.
    StaleTopology = 0,
    /// A source topic does not exist.
    MissingSourceTopics = 1,
    /// The partition counts of some topics do not fit the topology.
    IncorrectlyPartitionedTopics = 2,
    /// A repartition topic or changelog topic does not exist yet.
    MissingInternalTopics = 3,
    /// A member has asked all members to shut down.
    ShutdownApplication = 4,
    /// The next assignment waits for a delay to pass.
    AssignmentDelayed = 5,
    /// The member has no value for a tag of `streams.rack.aware.assignment.tags`.
    MissingClientTags = 6,
}

/// An internal topic that a streams group needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InternalTopic {
    /// The topic's name.
    pub name: String,
    /// The number of partitions. At least 1.
    pub partitions: i32,
    /// The replication factor, or -1 for the broker's default.
    pub replication_factor: i16,
    /// The topic configs.
    pub configs: Vec<(String, String)>,
}

type Problem = (Status, String);

/// The result for one topology and one state of the cluster's topics.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The reason why the group is not ready.
    pub problem: Option<Problem>,
    /// For each subtopology, its number of tasks and the partition counts of its internal topics. Empty if the problem
    /// prevents their computation.
    pub subtopologies: Vec<(i32, Vec<i32>)>,
}

/// The partition counts of the topics that a topology reads.
type Counts<'t> = BTreeMap<&'t str, i32>;

impl Plan {
    pub(super) fn new(topology: &Topology, topics: &dyn Topics, max_record_bytes: usize) -> Plan {
        let existing = |name: &str| topics.get(name).map(|topic| topic.partitions);
        let subtopologies = match count_partitions(topology, &existing, max_record_bytes) {
            Ok(subtopologies) => subtopologies,
            Err(problem) => return Plan { problem: Some(problem), subtopologies: Vec::new() },
        };
        let mut plan = Plan { problem: None, subtopologies };
        let missing = BTreeSet::from_iter(plan.missing_topics(topology, topics).map(|topic| topic.name));
        if !missing.is_empty() {
            let detail = format!("Internal topics are missing: {}", summarize(missing.iter().map(String::as_str)));
            plan.problem = Some((Status::MissingInternalTopics, detail));
        }
        plan
    }

    /// Returns the internal topics that have yet to be created.
    pub(super) fn missing_topics(
        &self,
        topology: &Topology,
        topics: &dyn Topics,
    ) -> impl Iterator<Item = InternalTopic> {
        let subtopologies = topology.subtopologies().iter().zip(&self.subtopologies);
        let all = subtopologies.flat_map(|(subtopology, (_, counts))| internal_topics_of(subtopology).zip(counts));
        all.filter(|(topic, _)| topics.get(&topic.name).is_none()).map(|(topic, partitions)| InternalTopic {
            name: topic.name.to_string(),
            partitions: *partitions,
            replication_factor: if topic.replication_factor == 0 { -1 } else { topic.replication_factor },
            configs: topic.topic_configs.iter().map(|it| (it.key.to_string(), it.value.to_string())).collect(),
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let counts = self.subtopologies.iter().map(|(_, counts)| block_bytes(4 * counts.capacity()));
        block_bytes(self.subtopologies.capacity() * size_of::<(i32, Vec<i32>)>())
            + counts.sum::<usize>()
            + self.problem.as_ref().map_or(0, |(_, detail)| block_bytes(detail.capacity()))
    }
}

/// Checks that a topology has a plan if each of its source topics has one partition.
///
/// # Errors
/// STREAMS_INVALID_TOPOLOGY.
pub(super) fn check_feasible(topology: &Topology, max_record_bytes: usize) -> Result<(), GroupError> {
    let counts = derive_counts(topology, |_| 1);
    if let Some(name) = topology.inputs().find(|name| !counts.contains_key(name)) {
        return invalid(format!(
            "The number of partitions of repartition topic {name} cannot be derived, because no source topic leads to it."
        ));
    }
    check_size(topology, &counts, max_record_bytes).or_else(|(_, detail)| invalid(detail))
}

fn count_partitions(
    topology: &Topology,
    existing: &impl Fn(&str) -> Option<i32>,
    max_record_bytes: usize,
) -> Result<Vec<(i32, Vec<i32>)>, Problem> {
    let sources = topology.subtopologies().iter().flat_map(|it| &it.source_topics).map(|name| &**name);
    let missing = BTreeSet::from_iter(sources.filter(|name| existing(name).is_none()));
    if !missing.is_empty() {
        let detail = format!("Source topics {} are missing.", summarize(missing.into_iter()));
        return Err((Status::MissingSourceTopics, detail));
    }
    let mut counts = derive_counts(topology, |name| existing(name).unwrap_or(1));
    // Only a topology from another writer's record can have an input without a count.
    topology.inputs().for_each(|name| _ = counts.entry(name).or_insert(1));
    for subtopology in topology.subtopologies() {
        subtopology.copartition_groups.iter().try_for_each(|group| copartition(subtopology, group, &mut counts))?;
    }
    check_size(topology, &counts, max_record_bytes)?;
    let plan_one = |subtopology| {
        let tasks = task_count(subtopology, &counts);
        let expected = internal_topics_of(subtopology).enumerate().map(|(index, topic)| {
            let is_changelog = index >= subtopology.repartition_source_topics.len();
            let expected = if is_changelog { tasks } else { counts[&*topic.name] };
            match existing(&topic.name).filter(|found| *found != expected) {
                None => Ok(expected),
                Some(found) => wrongly_partitioned(format!(
                    "Existing topic {} has different number of partitions: expected {expected}, found {found}",
                    topic.name
                )),
            }
        });
        Ok((tasks, expected.collect::<Result<_, _>>()?))
    };
    topology.subtopologies().iter().map(plan_one).collect()
}

/// Returns the partition counts before copartitioning. A repartition topic that no source topic leads to has none.
fn derive_counts(topology: &Topology, of_source: impl Fn(&str) -> i32) -> Counts<'_> {
    let mut counts = Counts::new();
    let mut pending = BinaryHeap::new();
    for (index, subtopology) in topology.subtopologies().iter().enumerate() {
        let sources = subtopology.source_topics.iter().map(|name| (&**name, of_source(name)));
        let fixed = subtopology.repartition_source_topics.iter().map(|it| (&*it.name, it.partitions));
        for (name, count) in sources.chain(fixed).filter(|(_, count)| *count > 0) {
            counts.insert(name, count);
            pending.push((count, index));
        }
    }
    let mut is_visited = vec![false; topology.subtopologies().len()];
    while let Some((count, index)) = pending.pop() {
        if std::mem::replace(&mut is_visited[index], true) {
            continue;
        }
        for name in &topology.subtopologies()[index].repartition_sink_topics {
            if let Some(reader) = topology.reader_of(name).filter(|_| !counts.contains_key(&**name)) {
                counts.insert(name, count);
                pending.push((count, reader));
            }
        }
    }
    counts
}

/// Gives the flexible repartition topics of a copartition group the count of its other topics, or else their largest.
fn copartition<'t>(
    subtopology: &'t Subtopology<'_>,
    group: &CopartitionGroup,
    counts: &mut Counts<'t>,
) -> Result<(), Problem> {
    let sources = group.source_topics.iter().map(|index| &*subtopology.source_topics[*index as usize]);
    let repartition =
        || group.repartition_source_topics.iter().map(|it| &subtopology.repartition_source_topics[*it as usize]);
    let fixed = sources.chain(repartition().filter(|it| it.partitions != 0).map(|it| &*it.name));
    let fixed = BTreeMap::from_iter(fixed.map(|name| (counts[name], name)));
    if fixed.len() > 1 {
        let examples = fixed.iter().take(MAX_NAMED_TOPICS).map(|(count, name)| format!("{name}={count}"));
        let examples = Vec::from_iter(examples).join(", ");
        return wrongly_partitioned(format!(
            "Following topics do not have the same number of partitions: [{examples}]"
        ));
    }
    let count = fixed.into_keys().next().or_else(|| repartition().map(|it| counts[&*it.name]).max());
    counts.extend(repartition().filter_map(|it| Some((&*it.name, count?))));
    Ok(())
}

fn task_count(subtopology: &Subtopology<'_>, counts: &Counts<'_>) -> i32 {
    inputs_of(subtopology).map(|name| counts[name]).max().expect("a valid subtopology has an input")
}

/// Checks that any assignment fits into records and responses. A member's record lists a task at most twice.
fn check_size(topology: &Topology, counts: &Counts<'_>, max_record_bytes: usize) -> Result<(), Problem> {
    let tasks = || topology.subtopologies().iter().map(|it| (task_count(it, counts) as usize, it.subtopology_id.len()));
    let task_bytes: usize = tasks().map(|(count, id_len)| count * (id_len + TASK_BYTES)).sum();
    let input_bytes: usize = counts.iter().map(|(name, count)| *count as usize * (name.len() + INPUT_BYTES)).sum();
    if task_bytes <= MAX_TASK_BYTES.min(max_record_bytes / 2 * 63 / 64) && input_bytes <= MAX_INPUT_BYTES {
        return Ok(());
    }
    wrongly_partitioned(format!(
        "The topology has {} tasks with {} input partitions, which is more than the group coordinator can assign.",
        tasks().map(|(count, _)| count).sum::<usize>(),
        counts.values().map(|count| *count as usize).sum::<usize>()
    ))
}

fn wrongly_partitioned<T>(detail: String) -> Result<T, Problem> {
    Err((Status::IncorrectlyPartitionedTopics, detail))
}

fn summarize<'n>(names: impl ExactSizeIterator<Item = &'n str>) -> String {
    let further = names.len().saturating_sub(MAX_NAMED_TOPICS);
    let named = Vec::from_iter(names.take(MAX_NAMED_TOPICS)).join(", ");
    if further == 0 { named } else { format!("{named} and {further} additional topics") }
}
