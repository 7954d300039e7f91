//! Handlers for DeleteRecords, DescribeLogDirs and AlterReplicaLogDirs.
//!
//! Kafka's log directories correspond to the data directories, identified by absolute path.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;

use engine_metadata::is_internal;
use engine_runtime::io::{Class, YieldBudget};
use engine_storage::shard::message::{DeleteRecords, DeletedRecords, LogCopy, LogSize, PartitionId};
use wire::protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use wire::protocol::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
};
use wire::protocol::messages::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
    DescribeLogDirsTopic,
};
use wire::protocol::{ErrorCode, Str};

use super::flush_deadline;
use super::route::{self, FanOut};
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::limits;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// First DescribeLogDirs version with a top-level error code.
const TOP_LEVEL_ERROR_VERSION: i16 = 3;

/// Handles DeleteRecords: advances the log start offset of each partition.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete_records(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DeleteRecordsRequest<'_> = context.decode()?;
    let image = broker.image();
    let mut fan_out = FanOut::new(broker);
    let mut results = Vec::new();
    let yield_budget = YieldBudget::new(broker.io());
    for topic in &request.topics {
        yield_budget.spend(1).await;
        let topic_error = authorize(broker, context, Operation::Delete, Resource::Topic(&topic.name)).and_then(|()| {
            let is_internal = is_internal(&topic.name);
            if is_internal { Err(ErrorCode::InvalidTopicException) } else { Ok(()) }
        });
        for requested in &topic.partitions {
            yield_budget.spend(1).await;
            let found = topic_error.and_then(|()| route::find(broker, &image, &topic.name, requested.partition_index));
            if let Ok(id) = found {
                fan_out.add(id, results.len(), (id, requested.offset));
            }
            results.push(DeletedRecords::rejected(found.err().unwrap_or(ErrorCode::None)));
        }
    }
    let now = broker.io().now();
    let deadline = flush_deadline(now, request.timeout_ms).min(now + context.limit_wait(limits::MAX_DELETE_WAIT));
    let deleted = fan_out.call(Class::Foreground, async move |shard, parts| {
        shard.deleter.delete_records(DeleteRecords { deadline, parts }).await
    });
    deleted.await?.for_each(|(position, deleted)| results[position] = deleted);
    let requested = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    let requested = requested.map(|(topic, it)| {
        fmt::from_fn(move |f| write!(f, "{}-{} before {}", topic.name, it.partition_index, it.offset))
    });
    changes::audit(broker, context, requested.zip(results.iter().map(|deleted| deleted.error.code())));
    let mut results = results.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions =
            topic.partitions.iter().zip(results.by_ref()).map(|(requested, deleted)| DeleteRecordsPartitionResult {
                partition_index: requested.partition_index,
                low_watermark: deleted.low_watermark,
                error_code: deleted.error.code(),
            });
        DeleteRecordsTopicResult { name: topic.name.clone(), partitions: partitions.collect() }
    });
    context.respond(&DeleteRecordsResponse { topics: topics.collect(), ..Default::default() })
}

/// Handles DescribeLogDirs: returns the partition sizes and free space of each data directory.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe_dirs(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeLogDirsRequest<'_> = context.decode()?;
    if let Err(error) = authorize(broker, context, Operation::Describe, Resource::Cluster) {
        let error_code = if context.version >= TOP_LEVEL_ERROR_VERSION { error.code() } else { 0 };
        return context.respond(&DescribeLogDirsResponse { error_code, ..Default::default() });
    }
    let yield_budget = YieldBudget::new(broker.io());
    let mut wanted: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for topic in request.topics.iter().flatten() {
        yield_budget.spend(1).await;
        let partitions = wanted.entry(&topic.topic).or_default();
        yield_budget.map(&topic.partitions, |partition| _ = partitions.insert(*partition)).await;
    }
    // The shards report all their logs. A topic with one partition needs the most memory for each.
    charge(broker, context, broker.image().partition_count * 2 * limits::ELEMENT_BYTES)?;
    let measure = |shard| broker.core.call_shard(shard, Class::Foreground, async |shard| shard.moves.log_sizes().await);
    let sizes: Vec<_> = (0..broker.core.shards()).map(measure).collect();
    let (image, paths) = (broker.image(), log_dirs(broker));
    let mut by_dir: Vec<BTreeMap<&str, Vec<DescribeLogDirsPartition>>> = vec![BTreeMap::new(); paths.len()];
    for sizes in sizes {
        let sizes = sizes.await.ok_or(ConnectionError::Stopping)?;
        for LogSize { id, bytes, offset_lag, data_dir, copy, .. } in sizes {
            yield_budget.spend(1).await;
            let Some(topic) = image.topics.get(&id.topic_id) else { continue };
            if request.topics.is_none() || wanted.get(&*topic.name).is_some_and(|all| all.contains(&id.partition)) {
                let mut add = |dir: usize, partition| by_dir[dir].entry(&topic.name).or_default().push(partition);
                add(data_dir, describe_partition(id, bytes, offset_lag));
                if let Some(LogCopy { data_dir, bytes, offset_lag }) = copy {
                    add(
                        data_dir,
                        DescribeLogDirsPartition { is_future_key: true, ..describe_partition(id, bytes, offset_lag) },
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
        let (total_bytes, usable_bytes) = disk_space(broker, number).await;
        let log_dir = Str::Borrowed(path.as_str());
        let is_cordoned = image.is_dir_cordoned(broker.settings().node_id, number);
        results.push(DescribeLogDirsResult {
            log_dir,
            topics,
            total_bytes,
            usable_bytes,
            is_cordoned,
            ..Default::default()
        });
    }
    context.respond(&DescribeLogDirsResponse { results, ..Default::default() })
}

fn describe_partition(id: PartitionId, size: u64, offset_lag: i64) -> DescribeLogDirsPartition {
    DescribeLogDirsPartition {
        partition_index: id.partition,
        partition_size: i64::try_from(size).unwrap_or(i64::MAX),
        offset_lag,
        is_future_key: false,
    }
}

/// Returns the total and available bytes of a data directory's filesystem, or -1 for both if the query fails.
async fn disk_space(broker: &Broker, data_dir: usize) -> (i64, i64) {
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    match broker.io().disk_space(&broker.config.node.data_dirs[data_dir]).await {
        Ok(space) => (bytes(space.bytes), bytes(space.bytes_available)),
        Err(error) => {
            tracing::warn!(%error, "cannot query free disk space; DescribeLogDirs reports the free space as unknown");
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
pub async fn alter_replica_dirs(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AlterReplicaLogDirsRequest<'_> = context.decode()?;
    let allowed = authorize(broker, context, Operation::Alter, Resource::Cluster);
    let (image, paths) = (broker.image(), log_dirs(broker));
    let mut fan_out = FanOut::new(broker);
    let (mut requested, mut results) = (Vec::new(), Vec::new());
    let yield_budget = YieldBudget::new(broker.io());
    for dir in &request.dirs {
        let known =
            allowed.and_then(|()| paths.iter().position(|path| *dir.path == **path).ok_or(ErrorCode::LogDirNotFound));
        for topic in &dir.topics {
            for partition in &topic.partitions {
                yield_budget.spend(1).await;
                let found = known.and_then(|to| {
                    let id = route::find_anywhere(&image, &topic.name, *partition)?;
                    let state = image
                        .partition(id.topic_id, id.partition)
                        .expect("the partition was just found in this metadata image");
                    state.replicas.contains(&broker.node_id()).then_some((id, to)).ok_or(ErrorCode::ReplicaNotAvailable)
                });
                if let Ok((id, to)) = found {
                    fan_out.add(id, results.len(), (id, to));
                }
                requested.push((&*topic.name, *partition));
                results.push(found.err().unwrap_or(ErrorCode::None));
            }
        }
    }
    let moved = fan_out.call(Class::Background, async |shard, parts| shard.moves.move_logs(parts).await);
    moved.await?.for_each(|(position, moved)| results[position] = moved);
    changes::audit(
        broker,
        context,
        requested
            .iter()
            .zip(&results)
            .map(|((topic, index), error)| (fmt::from_fn(move |f| write!(f, "{topic}-{index}")), error.code())),
    );
    let mut topics: BTreeMap<&str, Vec<AlterReplicaLogDirPartitionResult>> = BTreeMap::new();
    for ((topic, partition_index), error) in requested.into_iter().zip(results) {
        yield_budget.spend(1).await;
        let result = AlterReplicaLogDirPartitionResult { partition_index, error_code: error.code() };
        topics.entry(topic).or_default().push(result);
    }
    let results = topics.into_iter().map(|(topic_name, partitions)| AlterReplicaLogDirTopicResult {
        topic_name: Str::Borrowed(topic_name),
        partitions,
    });
    context.respond(&AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() })
}
