//! Cluster metadata that the coordinators' unit tests change directly.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use wire::protocol::Uuid;

use crate::group::interval::AssignmentIntervals;
use crate::{TopicInfo, Topics};

#[derive(Debug, Clone, Default)]
pub(crate) struct TestTopics {
    by_name: BTreeMap<String, TopicInfo>,
    change_count: u64,
    group_settings: BTreeMap<String, BTreeMap<String, String>>,
    pub assignment_intervals: AssignmentIntervals,
    pub is_below_level_4: bool,
    /// The number of lookups by name or id.
    pub lookups: Cell<usize>,
}

impl TestTopics {
    pub(crate) fn new(topics: impl IntoIterator<Item = (String, TopicInfo)>) -> TestTopics {
        let mut all = TestTopics::default();
        topics.into_iter().for_each(|(name, topic)| all.insert(&name, topic));
        all
    }

    /// Replaces the config overrides of `group`.
    pub(crate) fn set_group_settings(&mut self, group: &str, settings: BTreeMap<String, String>) {
        self.group_settings.insert(group.to_owned(), settings);
    }

    /// Adds a topic, replacing any topic of the same name.
    pub(crate) fn insert(&mut self, name: &str, topic: TopicInfo) {
        self.change_count += 1;
        self.by_name.insert(name.to_owned(), topic);
    }

    pub(crate) fn remove(&mut self, id: Uuid) {
        self.change_count += 1;
        self.by_name.retain(|_, topic| topic.id != id);
    }
}

impl Topics for TestTopics {
    fn get(&self, name: &str) -> Option<TopicInfo> {
        self.lookups.update(|count| count + 1);
        self.by_name.get(name).copied()
    }

    fn name(&self, id: Uuid) -> Option<&str> {
        self.lookups.update(|count| count + 1);
        self.by_name.iter().find(|(_, topic)| topic.id == id).map(|(name, _)| name.as_str())
    }

    fn name_after(&self, name: &str) -> Option<&str> {
        self.by_name.range::<str, _>((Excluded(name), Unbounded)).next().map(|(name, _)| name.as_str())
    }

    fn partition_count(&self) -> usize {
        self.by_name.values().map(|topic| topic.partitions as usize).sum()
    }

    fn change_count(&self) -> u64 {
        self.change_count
    }

    fn group_setting(&self, group: &str, name: &str) -> Option<&str> {
        self.group_settings.get(group)?.get(name).map(String::as_str)
    }

    fn assignment_intervals(&self) -> AssignmentIntervals {
        self.assignment_intervals
    }

    fn stores_empty_since(&self) -> bool {
        !self.is_below_level_4
    }
}
