//! Presents the metadata image to the coordinators.
//!
//! All shards share the image. A copy of the topics and group configs on each shard would multiply their memory by the
//! number of cores.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use engine_coordinator::group::interval::AssignmentIntervals;
use engine_coordinator::{TopicInfo, Topics};
use engine_metadata::configs::resource_configs::ResourceKind;
use engine_metadata::{MetadataDelta, MetadataImage, Settings, features};
use engine_runtime::version::Version;
use wire::protocol::Uuid;

/// The latest image of which a shard's coordinators have been notified.
#[derive(Default)]
pub(super) struct ImageTopics {
    image: Arc<MetadataImage>,
    change_count: u64,
    assignment_intervals: AssignmentIntervals,
}

impl ImageTopics {
    /// Returns the view of `image`, which differs from this view's image by `delta`.
    pub(super) fn next(&self, image: &Arc<MetadataImage>, delta: &MetadataDelta, settings: &Settings) -> ImageTopics {
        let values = image.broker_values(settings);
        ImageTopics {
            image: image.clone(),
            change_count: self.change_count + delta.topics.len() as u64,
            assignment_intervals: AssignmentIntervals {
                consumer_ms: values.number("group.consumer.assignment.interval.ms") as u64,
                share_ms: values.number("group.share.assignment.interval.ms") as u64,
                streams_ms: values.number("group.streams.assignment.interval.ms") as u64,
            },
        }
    }
}

impl Topics for ImageTopics {
    fn get(&self, name: &str) -> Option<TopicInfo> {
        let topic = self.image.topic(name)?;
        let partitions = i32::try_from(topic.partitions.len()).expect("a topic's partition count must fit in an i32");
        Some(TopicInfo { id: topic.id, partitions })
    }

    fn name(&self, id: Uuid) -> Option<&str> {
        self.image.topics.get(&id).map(|topic| topic.name.as_str())
    }

    fn name_after(&self, name: &str) -> Option<&str> {
        self.image.names.range::<str, _>((Excluded(name), Unbounded)).next().map(|(name, _)| name.as_str())
    }

    fn partition_count(&self) -> usize {
        self.image.partition_count
    }

    fn change_count(&self) -> u64 {
        self.change_count
    }

    fn group_setting(&self, group: &str, name: &str) -> Option<&str> {
        self.image.resource_config(ResourceKind::Group, group)?.get(name).map(String::as_str)
    }

    fn assignment_intervals(&self) -> AssignmentIntervals {
        self.assignment_intervals
    }

    fn stores_empty_since(&self) -> bool {
        features::version(&self.image) >= Version::V4
    }
}
