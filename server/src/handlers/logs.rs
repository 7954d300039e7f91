//! Handlers for DeleteRecords, DescribeLogDirs and AlterReplicaLogDirs.
//!
//! Kafka's log directories correspond to the data directories, identified by absolute path.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;

use engine::io::Pace;
use engine::metadata::is_internal;
use engine::protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use engine::protocol::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
};
use engine::protocol::messages::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
    DescribeLogDirsTopic,
};
use engine::protocol::{ErrorCode, Str};
use engine::shard::message::{DeleteRecords, DeletedRecords, LogCopy, LogSize, PartitionId, Reply, Request};

use super::flush_deadline;
use super::route::{self, Fan, results};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::limits;
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource};
use crate::security::changes;

/// First DescribeLogDirs version with a top-level error code.
const TELLS_ERROR: i16 = 3;

/// Handles DeleteRecords: advances the log start offset of each partition.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete_records(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DeleteRecordsRequest<'_> = call.decode()?;
    let image = broker.image();
    let mut fan = Fan::new(broker);
    let mut results = Vec::new();
    let pace = Pace::new(broker.io());
    for topic in &request.topics {
        let topic_error = authorize(broker, call, Operation::Delete, Resource::Topic(&topic.name)).and_then(|()| {
            let is_internal = is_internal(&topic.name);
            if is_internal { Err(ErrorCode::InvalidTopicException) } else { Ok(()) }
        });
        for asked in &topic.partitions {
            pace.spend(1).await;
            let found = topic_error.and_then(|()| route::find(broker, &image, &topic.name, asked.partition_index));
            if let Ok(id) = found {
                fan.add(id, results.len(), (id, asked.offset));
            }
            results.push(DeletedRecords::refused(found.err().unwrap_or(ErrorCode::None)));
        }
    }
    let now = broker.io().now();
    let deadline = flush_deadline(now, request.timeout_ms).min(now + limits::LONGEST_DELETE);
    let delete = |parts| Request::DeleteRecords(DeleteRecords { deadline, parts });
    fan.ask(delete, results!(DeleteRecords)).await?.for_each(|(place, deleted)| results[place] = deleted);
    let asked = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    let asked = asked.map(|(topic, it)| {
        fmt::from_fn(move |f| write!(f, "{}-{} before {}", topic.name, it.partition_index, it.offset))
    });
    changes::note(broker, call, asked.zip(results.iter().map(|deleted| deleted.error.code())));
    let mut results = results.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions =
            topic.partitions.iter().zip(results.by_ref()).map(|(asked, deleted)| DeleteRecordsPartitionResult {
                partition_index: asked.partition_index,
                low_watermark: deleted.low_watermark,
                error_code: deleted.error.code(),
            });
        DeleteRecordsTopicResult { name: topic.name.clone(), partitions: partitions.collect() }
    });
    call.answer(&DeleteRecordsResponse { topics: topics.collect(), ..Default::default() })
}

/// Handles DescribeLogDirs: returns the partition sizes and free space of each data directory.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe_dirs(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeLogDirsRequest<'_> = call.decode()?;
    if let Err(error) = authorize(broker, call, Operation::Describe, Resource::Cluster) {
        let error_code = if call.version >= TELLS_ERROR { error.code() } else { 0 };
        return call.answer(&DescribeLogDirsResponse { error_code, ..Default::default() });
    }
    let wanted = request.topics.as_ref().map(|topics| {
        let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(|partition| (&*topic.topic, *partition)));
        all.collect::<BTreeSet<_>>()
    });
    let sizes: Vec<_> = (0..broker.core.shards()).map(|shard| broker.core.request(shard, Request::LogSizes)).collect();
    let (image, paths) = (broker.image(), log_dirs(broker));
    let mut by_dir: Vec<BTreeMap<&str, Vec<DescribeLogDirsPartition>>> = vec![BTreeMap::new(); paths.len()];
    let pace = Pace::new(broker.io());
    for sizes in sizes {
        let Some(Reply::LogSizes(sizes)) = sizes.await else { return Err(HangUp::Stopping) };
        for LogSize { id, bytes, offset_lag, data_dir, copy } in sizes {
            pace.spend(1).await;
            let Some(topic) = image.topics.get(&id.topic_id) else { continue };
            let is_wanted = |wanted: &BTreeSet<_>| wanted.contains(&(topic.name.as_str(), id.partition));
            if wanted.as_ref().is_none_or(is_wanted) {
                let mut show = |dir: usize, partition| by_dir[dir].entry(&topic.name).or_default().push(partition);
                show(data_dir, described(id, bytes, offset_lag));
                if let Some(LogCopy { data_dir, bytes, offset_lag }) = copy {
                    show(
                        data_dir,
                        DescribeLogDirsPartition { is_future_key: true, ..described(id, bytes, offset_lag) },
                    );
                }
            }
        }
    }
    let mut results = Vec::with_capacity(paths.len());
    for (number, (path, by_topic)) in paths.iter().zip(by_dir).enumerate() {
        let topics = by_topic.into_iter().map(|(name, mut partitions)| {
            partitions.sort_by_key(|partition| partition.partition_index);
            DescribeLogDirsTopic { name: Str::Borrowed(name), partitions }
        });
        let topics = topics.collect();
        let (total_bytes, usable_bytes) = room(broker, number).await;
        let log_dir = Str::Borrowed(path.as_str());
        results.push(DescribeLogDirsResult { log_dir, topics, total_bytes, usable_bytes, ..Default::default() });
    }
    call.answer(&DescribeLogDirsResponse { results, ..Default::default() })
}

fn described(id: PartitionId, size: u64, offset_lag: i64) -> DescribeLogDirsPartition {
    DescribeLogDirsPartition {
        partition_index: id.partition,
        partition_size: i64::try_from(size).unwrap_or(i64::MAX),
        offset_lag,
        is_future_key: false,
    }
}

/// Returns the total and available bytes of a data directory's filesystem, or -1 for both if the query fails.
async fn room(broker: &Broker, data_dir: usize) -> (i64, i64) {
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    match broker.io().disk_space(&broker.config.node.data_dirs[data_dir]).await {
        Ok(space) => (bytes(space.bytes), bytes(space.bytes_available)),
        Err(error) => {
            tracing::warn!(%error, "cannot query free disk space; DescribeLogDirs reports it as unknown");
            (-1, -1)
        }
    }
}

fn log_dirs(broker: &Broker) -> Vec<String> {
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone()).display().to_string();
    broker.config.node.data_dirs.iter().map(absolute).collect()
}

/// Handles AlterReplicaLogDirs: starts moving replicas to other data directories in the background. DescribeLogDirs
/// reports the progress.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter_replica_dirs(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: AlterReplicaLogDirsRequest<'_> = call.decode()?;
    let allowed = authorize(broker, call, Operation::Alter, Resource::Cluster);
    let (image, paths) = (broker.image(), log_dirs(broker));
    let mut fan = Fan::new(broker);
    let (mut asked, mut results) = (Vec::new(), Vec::new());
    let pace = Pace::new(broker.io());
    for dir in &request.dirs {
        let known =
            allowed.and_then(|()| paths.iter().position(|path| *dir.path == **path).ok_or(ErrorCode::LogDirNotFound));
        for topic in &dir.topics {
            for partition in &topic.partitions {
                pace.spend(1).await;
                let found = known.and_then(|to| {
                    let id = route::find_anywhere(&image, &topic.name, *partition)?;
                    let state = image.partition(id.topic_id, id.partition).expect("the partition was just found in this metadata image");
                    state.replicas.contains(&broker.node_id()).then_some((id, to)).ok_or(ErrorCode::ReplicaNotAvailable)
                });
                if let Ok((id, to)) = found {
                    fan.add(id, results.len(), (id, to));
                }
                asked.push((&*topic.name, *partition));
                results.push(found.err().unwrap_or(ErrorCode::None));
            }
        }
    }
    fan.ask(Request::MoveLogs, results!(MoveLogs)).await?.for_each(|(place, moved)| results[place] = moved);
    changes::note(
        broker,
        call,
        asked
            .iter()
            .zip(&results)
            .map(|((topic, index), error)| (fmt::from_fn(move |f| write!(f, "{topic}-{index}")), error.code())),
    );
    let mut topics: BTreeMap<&str, Vec<AlterReplicaLogDirPartitionResult>> = BTreeMap::new();
    for ((topic, partition_index), error) in asked.into_iter().zip(results) {
        let result = AlterReplicaLogDirPartitionResult { partition_index, error_code: error.code() };
        topics.entry(topic).or_default().push(result);
    }
    let results = topics.into_iter().map(|(topic_name, partitions)| AlterReplicaLogDirTopicResult {
        topic_name: Str::Borrowed(topic_name),
        partitions,
    });
    call.answer(&AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() })
}
