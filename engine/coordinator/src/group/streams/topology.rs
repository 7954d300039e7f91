//! The topology of a streams group: its subtopologies, and the topics that each reads, writes and keeps its state in.
//!
//! Invariant: in a [`Topology`], every topic has at most one reader, and all indexes of copartition groups are valid.

use std::collections::{BTreeMap, BTreeSet};

use engine_runtime::memory::heap::{block_bytes, named_bytes, shared_bytes};
use wire::protocol::data::streams_group_topology_value::{
    CopartitionGroup, StreamsGroupTopologyValue, Subtopology, TopicConfig, TopicInfo,
};
use wire::protocol::messages::streams_group_heartbeat as request;
use wire::protocol::{ErrorCode, Str};

use crate::group::GroupError;
use crate::group::membership::fail;

/// The memory of one list or string of a topology besides its contents, including its copies in a description and in a
/// request to create a topic, in bytes.
const ELEMENT_BYTES: usize = 160;

/// A valid topology. Its subtopologies are sorted by id.
#[derive(Debug, PartialEq)]
pub(crate) struct Topology {
    value: StreamsGroupTopologyValue<'static>,
    /// The index of the subtopology that reads each source topic and repartition topic.
    readers: BTreeMap<String, usize>,
}

pub(super) fn invalid<T>(reason: impl Into<String>) -> Result<T, GroupError> {
    fail(ErrorCode::StreamsInvalidTopology, reason)
}

/// Returns the topics that a subtopology reads: first the source topics, then the repartition topics.
pub(super) fn inputs_of<'t>(subtopology: &'t Subtopology<'_>) -> impl Iterator<Item = &'t str> {
    let repartition = subtopology.repartition_source_topics.iter().map(|topic| &*topic.name);
    subtopology.source_topics.iter().map(|name| &**name).chain(repartition)
}

/// Returns the topics that the broker creates for a subtopology.
pub(super) fn internal_topics_of<'t>(
    subtopology: &'t Subtopology<'static>,
) -> impl Iterator<Item = &'t TopicInfo<'static>> {
    subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics)
}

impl Topology {
    /// Validates the topology of a heartbeat.
    ///
    /// # Errors
    /// STREAMS_INVALID_TOPOLOGY, or INVALID_REQUEST for a source regex, which Kafka 4.4 does not support either.
    pub(super) fn from_request(sent: &request::Topology<'static>) -> Result<Topology, GroupError> {
        if sent.subtopologies.iter().any(|it| !it.source_topic_regex.is_empty()) {
            return fail(ErrorCode::InvalidRequest, "Regular expressions for source topics are not supported yet.");
        }
        let topic = |it: &request::TopicInfo<'static>| {
            let configs = BTreeMap::from_iter(it.topic_configs.iter().map(|config| (&config.key, &config.value)));
            let config =
                |(key, value): (&Str<'static>, &Str<'static>)| TopicConfig { key: key.clone(), value: value.clone() };
            TopicInfo {
                name: it.name.clone(),
                partitions: it.partitions,
                replication_factor: it.replication_factor,
                topic_configs: configs.into_iter().map(config).collect(),
            }
        };
        let group = |it: &request::CopartitionGroup| CopartitionGroup {
            source_topics: it.source_topics.clone(),
            source_topic_regex: Vec::new(),
            repartition_source_topics: it.repartition_source_topics.clone(),
        };
        let subtopologies = sent.subtopologies.iter().map(|it| Subtopology {
            subtopology_id: it.subtopology_id.clone(),
            source_topics: it.source_topics.clone(),
            source_topic_regex: Vec::new(),
            state_changelog_topics: it.state_changelog_topics.iter().map(topic).collect(),
            repartition_sink_topics: it.repartition_sink_topics.clone(),
            repartition_source_topics: it.repartition_source_topics.iter().map(topic).collect(),
            copartition_groups: it.copartition_groups.iter().map(group).collect(),
        });
        Topology::new(StreamsGroupTopologyValue { epoch: sent.epoch, subtopologies: subtopologies.collect() })
    }

    /// Validates the value of a record.
    pub(super) fn new(mut value: StreamsGroupTopologyValue<'static>) -> Result<Topology, GroupError> {
        value.subtopologies.sort_by(|a, b| a.subtopology_id.cmp(&b.subtopology_id));
        let mut readers = BTreeMap::new();
        let mut internal = BTreeSet::new();
        for (index, subtopology) in value.subtopologies.iter().enumerate() {
            if index > 0 && value.subtopologies[index - 1].subtopology_id == subtopology.subtopology_id {
                return invalid("Two subtopologies have the same id.");
            }
            check_subtopology(subtopology)?;
            for name in inputs_of(subtopology) {
                if readers.insert(name.to_owned(), index).is_some() {
                    return invalid(format!("Topic {name} is read more than once."));
                }
            }
            if let Some(topic) = internal_topics_of(subtopology).find(|topic| !internal.insert(&topic.name)) {
                return invalid(format!("Internal topic {} is declared more than once.", topic.name));
            }
        }
        Ok(Topology { value, readers })
    }

    pub(super) fn value(&self) -> &StreamsGroupTopologyValue<'static> {
        &self.value
    }

    pub(super) fn subtopologies(&self) -> &[Subtopology<'static>] {
        &self.value.subtopologies
    }

    /// Returns the index of the subtopology with this id.
    pub(super) fn index_of(&self, id: &str) -> Option<usize> {
        self.subtopologies().binary_search_by(|it| (*it.subtopology_id).cmp(id)).ok()
    }

    /// Returns the index of the subtopology that reads `topic`.
    pub(super) fn reader_of(&self, topic: &str) -> Option<usize> {
        self.readers.get(topic).copied()
    }

    /// Returns the topics that the application reads.
    pub(super) fn inputs(&self) -> impl Iterator<Item = &str> {
        self.readers.keys().map(String::as_str)
    }

    /// Returns the topics that must exist before the application can run.
    pub(super) fn required_topics(&self) -> impl Iterator<Item = &str> {
        let changelogs = self.subtopologies().iter().flat_map(|it| &it.state_changelog_topics);
        self.inputs().chain(changelogs.map(|topic| &*topic.name))
    }

    /// Returns the length in bytes of each string and list of numbers.
    fn element_lengths(&self) -> impl Iterator<Item = usize> {
        self.subtopologies().iter().flat_map(|it| {
            let topics = internal_topics_of(it).flat_map(|topic| {
                topic.topic_configs.iter().flat_map(|config| [&config.key, &config.value]).chain([&topic.name])
            });
            let strings = it.source_topics.iter().chain(&it.repartition_sink_topics).chain(topics);
            let groups = it.copartition_groups.iter().flat_map(|it| [&it.source_topics, &it.repartition_source_topics]);
            strings.chain([&it.subtopology_id]).map(|text| text.len()).chain(groups.map(|indexes| 2 * indexes.len()))
        })
    }

    /// Returns an upper limit on the size of the record's value, in bytes.
    pub(super) fn record_bytes(&self) -> usize {
        self.element_lengths().map(|len| len + 12).sum::<usize>() + 8 * self.subtopologies().len() + 16
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.element_lengths().map(|len| block_bytes(len) + ELEMENT_BYTES).sum::<usize>()
            + block_bytes(size_of_val(self.subtopologies()))
            + named_bytes(&self.readers, |_| 0)
            + shared_bytes(size_of::<Topology>())
    }
}

fn check_subtopology(subtopology: &Subtopology<'_>) -> Result<(), GroupError> {
    if let Some(TopicInfo { name, partitions, .. }) =
        subtopology.state_changelog_topics.iter().find(|it| it.partitions != 0)
    {
        return invalid(format!(
            "Changelog topic {name} must have an undefined partition count, but it is set to {partitions}."
        ));
    }
    if let Some(topic) = subtopology.repartition_source_topics.iter().find(|it| it.partitions < 0) {
        return invalid(format!("Repartition topic {} has a negative partition count.", topic.name));
    }
    if inputs_of(subtopology).next().is_none() {
        return invalid("A subtopology has no source topics.");
    }
    let are_below =
        |indexes: &[i16], len: usize| indexes.iter().all(|it| usize::try_from(*it).is_ok_and(|it| it < len));
    let is_valid = |group: &CopartitionGroup| {
        are_below(&group.source_topics, subtopology.source_topics.len())
            && are_below(&group.repartition_source_topics, subtopology.repartition_source_topics.len())
    };
    match subtopology.copartition_groups.iter().all(is_valid) {
        true => Ok(()),
        false => invalid("A copartition group refers to a topic that its subtopology does not read."),
    }
}
