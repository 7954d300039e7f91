//! Looks up the offsets of partitions.

use engine::protocol::ApiKey;
use engine::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use serde::Serialize;

use super::client::{AdminClient, Target};
use super::error::{AdminResult, check_resource};
use super::metadata::TopicPartition;
use super::routing::Results;

/// The offset to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OffsetSpec {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// The last stable offset, at which a `read_committed` consumer stops.
    LastStable,
    /// The first record with at least this timestamp, in milliseconds since the Unix epoch.
    Timestamp(i64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct ListedOffset {
    /// The offset, or -1 if no record is as late as an [`OffsetSpec::Timestamp`].
    pub offset: i64,
    /// The record's timestamp for an [`OffsetSpec::Timestamp`], otherwise -1.
    pub timestamp: i64,
    pub leader_epoch: i32,
}

impl AdminClient {
    /// Looks up one offset of each partition, with one request per leader. A partition without a reachable leader gets
    /// an error and does not affect the others.
    pub(crate) fn list_offsets(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
        spec: OffsetSpec,
    ) -> AdminResult<Results<TopicPartition, ListedOffset>> {
        let (timestamp, isolation_level) = match spec {
            OffsetSpec::Earliest => (-2, 0),
            OffsetSpec::Latest => (-1, 0),
            OffsetSpec::LastStable => (-1, 1),
            // Negative timestamps have special meanings.
            OffsetSpec::Timestamp(ms) => (ms.max(0), 0),
        };
        self.per_leader(partitions, |leader, partitions| {
            let partition = |it: &TopicPartition| ListOffsetsPartition {
                partition_index: it.partition,
                timestamp,
                ..Default::default()
            };
            let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| ListOffsetsTopic {
                name: name.into(),
                partitions: partitions.iter().map(partition).collect(),
            });
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level,
                topics: topics.collect(),
                timeout_ms: self.timeout_ms(),
            };
            self.read(Target::Broker(leader), &request, 4..=10, |response| {
                let mut results = Results::new();
                for topic in &response.topics {
                    for it in &topic.partitions {
                        let listed =
                            ListedOffset { offset: it.offset, timestamp: it.timestamp, leader_epoch: it.leader_epoch };
                        let checked = check_resource(ApiKey::ListOffsets, &topic.name, it.error_code, None);
                        results.insert(TopicPartition::new(&*topic.name, it.partition_index), checked.map(|()| listed));
                    }
                }
                Ok(results)
            })
        })
    }
}
