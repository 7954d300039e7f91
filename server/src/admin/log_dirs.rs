//! The data directories of brokers, and the sizes of the replicas in them.

use serde::Serialize;
use wire::protocol::messages::describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest};

use super::client::{AdminClient, Target};
use super::error::{AdminError, AdminResult, check_error};
use super::metadata::TopicInfo;
use super::routing::{Results, in_parallel};

#[derive(Debug, Clone, Serialize)]
pub(crate) struct LogDir {
    pub path: String,
    /// The reason why the directory is offline.
    pub error: Option<AdminError>,
    /// The capacity of the directory's file system.
    pub total_bytes: Option<i64>,
    /// The free space of the directory's file system.
    pub usable_bytes: Option<i64>,
    pub replicas: Vec<ReplicaInfo>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct ReplicaInfo {
    pub topic: String,
    pub partition: i32,
    /// The local size, without the records that are only in tiered storage.
    pub size_bytes: i64,
    /// The number of offsets by which the replica is behind the high watermark that it last received.
    pub offset_lag: i64,
    /// True for the copy that a move between the broker's directories is creating.
    pub is_future: bool,
}

impl AdminClient {
    /// Describes the directories of each broker, with the replicas of `topics` or else of all topics.
    pub(crate) fn log_dirs(
        &self,
        brokers: impl IntoIterator<Item = i32>,
        topics: Option<&[TopicInfo]>,
    ) -> Results<i32, Vec<LogDir>> {
        in_parallel(brokers, |broker| self.log_dirs_of(*broker, topics))
    }

    pub(super) fn log_dirs_of(&self, broker: i32, topics: Option<&[TopicInfo]>) -> AdminResult<Vec<LogDir>> {
        let requested = |topic: &TopicInfo| {
            let partitions = topic.partitions.iter().map(|it| it.partition).collect();
            DescribableLogDirTopic { topic: topic.name.clone().into(), partitions }
        };
        let topics = topics.map(|topics| topics.iter().map(requested).collect());
        self.read(Target::Broker(broker), &DescribeLogDirsRequest { topics }, 1..=4, |response| {
            check_error(response.error_code, None)?;
            let topics = response.results.iter().flat_map(|dir| &dir.topics);
            self.reserve_entries(topics.map(|it| (&*it.name, it.partitions.len())), 2 * size_of::<ReplicaInfo>())?;
            let dirs = response.results.iter().map(|dir| {
                let replicas = dir.topics.iter().flat_map(|topic| {
                    topic.partitions.iter().map(|it| ReplicaInfo {
                        topic: topic.name.to_string(),
                        partition: it.partition_index,
                        size_bytes: it.partition_size,
                        offset_lag: it.offset_lag,
                        is_future: it.is_future_key,
                    })
                });
                LogDir {
                    path: dir.log_dir.to_string(),
                    error: check_error(dir.error_code, None).err(),
                    total_bytes: Some(dir.total_bytes).filter(|bytes| *bytes >= 0),
                    usable_bytes: Some(dir.usable_bytes).filter(|bytes| *bytes >= 0),
                    replicas: replicas.collect(),
                }
            });
            Ok(dirs.collect())
        })
    }
}
