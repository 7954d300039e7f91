//! The coordinators' view of the cluster metadata.

use wire::protocol::Uuid;

use crate::group::interval::AssignmentIntervals;

/// The metadata that coordinators need about a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic id.
    pub id: Uuid,
    /// The number of partitions.
    pub partitions: i32,
}

/// The existing topics and the dynamic group configs.
pub trait Topics {
    /// Looks up a topic by name.
    fn get(&self, name: &str) -> Option<TopicInfo>;

    /// Returns the name of the topic with this id.
    fn name(&self, id: Uuid) -> Option<&str>;

    /// Returns the next topic name after `name` in sort order.
    fn name_after(&self, name: &str) -> Option<&str>;

    /// Returns the number of partitions of all topics.
    fn partition_count(&self) -> usize;

    /// Returns a counter that increases whenever a topic is created, is deleted or gains partitions.
    fn change_count(&self) -> u64;

    /// Returns the value with which `group` overrides Kafka's group config `name`.
    fn group_setting(&self, group: &str, name: &str) -> Option<&str>;

    /// Returns the broker's defaults for the assignment intervals.
    fn assignment_intervals(&self) -> AssignmentIntervals;

    /// Returns true if the records of consumer, share and streams groups may have the time at which the group became
    /// empty. They do from level 4.
    fn stores_empty_since(&self) -> bool;
}
