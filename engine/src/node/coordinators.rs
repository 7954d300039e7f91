//! Locates group, transaction and share coordinators, and sends requests to them.
//!
//! The coordinator for a key is the leader of the internal topic partition that the key hashes to. Each internal topic
//! is created when its coordinator is first looked up.

use std::collections::BTreeMap;

use engine_control::controller::placement::internal_replication_factor;
use engine_control::controller::{ControllerReply, ControllerRequest, NewTopic};
use engine_coordinator::{CoordinatorKind, partition_of};
use engine_metadata::image::{MetadataImage, Topic};
use engine_runtime::io::local::Receiver;
use engine_storage::shard::Shard;
use engine_storage::shard::message::{PartitionId, Reply, Request};
use wire::protocol::ErrorCode;

use super::Core;

/// The error returned when a coordinator request gets no reply because the node is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node is stopping and cannot complete this group or transaction request")]
pub struct Stopping;

/// Returns the partition's id if this broker is its leader.
fn partition_if_leader(core: &Core, topic: &Topic, partition: i32) -> Option<PartitionId> {
    let state = topic.partitions.get(usize::try_from(partition).ok()?)?;
    (state.leader == core.config().node_id).then_some(PartitionId { topic_id: topic.id, partition })
}

/// Creates the internal topic for coordinators of this `kind`, such as `__consumer_offsets`, if it does not exist. The
/// inner error is the code to return to the client. The outer error means that the node is shutting down.
pub async fn ensure_topic(core: &Core, kind: CoordinatorKind) -> Result<Result<(), ErrorCode>, Stopping> {
    let image = core.image();
    if image.topic(kind.topic()).is_some() {
        return Ok(Ok(()));
    }
    let values = image.broker_values(&core.config().settings);
    let (partitions, segment_bytes, compression) = match kind {
        CoordinatorKind::Group => ("offsets.topic.num.partitions", "offsets.topic.segment.bytes", "producer"),
        CoordinatorKind::Transaction => {
            ("transaction.state.log.num.partitions", "transaction.state.log.segment.bytes", "uncompressed")
        }
        CoordinatorKind::Share => {
            ("share.coordinator.state.topic.num.partitions", "share.coordinator.state.topic.segment.bytes", "producer")
        }
    };
    let setting = |name: &str, value: String| (name.to_owned(), Some(value));
    // The share state topic must not be compacted: a share partition's updates are incremental and have the same key.
    let (cleanup, more) = match kind {
        CoordinatorKind::Group => ("compact", None),
        // An unclean election could lose a producer epoch, which would then be issued twice.
        CoordinatorKind::Transaction => {
            ("compact", Some(setting("unclean.leader.election.enable", "false".to_owned())))
        }
        CoordinatorKind::Share => ("delete", Some(setting("retention.ms", "-1".to_owned()))),
    };
    let topic = NewTopic {
        name: kind.topic().to_owned(),
        partitions: i32::try_from(values.number(partitions)).unwrap_or(i32::MAX),
        replication_factor: internal_replication_factor(&image, &core.config().settings, kind) as i16,
        assignments: Vec::new(),
        configs: [
            setting("cleanup.policy", cleanup.to_owned()),
            setting("compression.type", compression.to_owned()),
            setting("segment.bytes", values.number(segment_bytes).to_string()),
        ]
        .into_iter()
        .chain(more)
        .collect(),
    };
    let request = ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false };
    let Some(ControllerReply::CreateTopics(created)) = core.controller(request).await else {
        return Err(Stopping);
    };
    let rejection = created.into_iter().find_map(|created| created.result.err());
    Ok(match rejection {
        Some(rejection) if rejection.error != ErrorCode::TopicAlreadyExists => {
            tracing::error!(
                topic = kind.topic(),
                error = rejection.error.name(),
                "failed to create an internal topic; requests to the coordinators that store their state in this \
                 topic fail with COORDINATOR_NOT_AVAILABLE until the topic is created"
            );
            Err(ErrorCode::CoordinatorNotAvailable)
        }
        _ => Ok(()),
    })
}

/// Returns the partition of the coordinator's internal topic that `key`, such as a group id, hashes to. This broker
/// need not be its leader. Returns `None` if the topic does not exist.
pub fn partition_for_key(image: &MetadataImage, kind: CoordinatorKind, key: &str) -> Option<PartitionId> {
    let topic = image.topic(kind.topic())?;
    Some(PartitionId { topic_id: topic.id, partition: partition_of(key, topic.partitions.len()) })
}

/// Returns the id of the broker that is the coordinator for `key`, or `None` if there is none.
pub fn leader(image: &MetadataImage, kind: CoordinatorKind, key: &str) -> Option<i32> {
    let id = partition_for_key(image, kind, key)?;
    let state = image.partition(id.topic_id, id.partition)?;
    (state.leader >= 0).then_some(state.leader)
}

/// Returns the partition of the coordinator's internal topic that `key`, such as a group id, hashes to.
///
/// # Errors
/// `NOT_COORDINATOR` if this broker does not lead that partition.
pub fn partition(core: &Core, kind: CoordinatorKind, key: &str) -> Result<PartitionId, ErrorCode> {
    let image = core.image();
    let topic = image.topic(kind.topic()).ok_or(ErrorCode::NotCoordinator)?;
    let index = partition_of(key, topic.partitions.len());
    partition_if_leader(core, topic, index).ok_or(ErrorCode::NotCoordinator)
}

/// Returns the partitions that this broker leads in the internal topic for coordinators of this `kind`, such as
/// `__consumer_offsets`.
pub fn partitions(core: &Core, kind: CoordinatorKind) -> Vec<PartitionId> {
    let image = core.image();
    let Some(topic) = image.topic(kind.topic()) else { return Vec::new() };
    let all = 0..topic.partitions.len() as i32;
    all.filter_map(|index| partition_if_leader(core, topic, index)).collect()
}

/// A request's coordinator keys, such as group ids, grouped by the internal topic partition that they hash to. Each key
/// is paired with its index in the request.
type KeysByPartition = BTreeMap<PartitionId, Vec<(usize, String)>>;

/// Groups coordinator `keys`, such as group ids, by the internal topic partition that they hash to. Keys for which this
/// broker is not the coordinator are returned separately, as their index in `keys` and an error code.
pub fn by_partition<'k>(
    core: &Core,
    kind: CoordinatorKind,
    keys: impl Iterator<Item = &'k str>,
) -> (KeysByPartition, Vec<(usize, ErrorCode)>) {
    let (mut found, mut elsewhere) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for (index, key) in keys.enumerate() {
        match partition(core, kind, key) {
            Ok(id) => found.entry(id).or_default().push((index, key.to_owned())),
            Err(error) => elsewhere.push((index, error)),
        }
    }
    (found, elsewhere)
}

/// A handle for awaiting the reply to a coordinator request that has been sent.
pub struct PendingReply(Receiver<Reply>);

impl PendingReply {
    /// Waits for the coordinator's reply.
    ///
    /// # Errors
    /// If the node shuts down first.
    pub async fn wait(self) -> Result<engine_coordinator::Reply, Stopping> {
        match self.0.await {
            Some(Reply::Coordinate(reply)) => Ok(reply),
            _ => Err(Stopping),
        }
    }
}

/// Sends a request to the local coordinator that owns the internal topic partition `id`. The request is sent
/// immediately, not when the reply is awaited.
pub fn send_to_partition(core: &Core, id: PartitionId, request: engine_coordinator::Request) -> PendingReply {
    PendingReply(core.request(core.shard_of(id), Request::Coordinate(id, request)))
}

/// Like [`send_to_partition`], for a request whose reply waits for other clients. Returns when the coordinator has
/// handled and freed the request. Until then, the caller must keep the request's memory reserved.
pub async fn submit(core: &Core, id: PartitionId, request: engine_coordinator::Request) -> PendingReply {
    let submit = async move |shard: &Shard, reply| shard.coordinators.submit(id, request, reply).await;
    PendingReply(core.submit(core.shard_of(id), submit).await)
}

/// Sends a request to this broker's coordinator for `key` and waits for the reply, which is `NOT_COORDINATOR` if the
/// coordinator is elsewhere.
///
/// # Errors
/// If the node shuts down first.
pub async fn call(
    core: &Core,
    kind: CoordinatorKind,
    key: &str,
    request: engine_coordinator::Request,
) -> Result<engine_coordinator::Reply, Stopping> {
    match partition(core, kind, key) {
        Ok(id) => send_to_partition(core, id, request).wait().await,
        Err(error) => Ok(error.into()),
    }
}

/// Sends an inter-broker request to the coordinator for `key`, on this or another broker. The request is sent before
/// this function returns, not when the future is polled.
pub fn call_any_broker(
    core: &Core,
    kind: CoordinatorKind,
    key: &str,
    request: engine_coordinator::Request,
) -> impl Future<Output = engine_coordinator::Reply> + use<> {
    let receiver =
        partition_for_key(&core.image(), kind, key).map(|id| core.send_to_leader(id, Request::Coordinate(id, request)));
    async move {
        let Some(receiver) = receiver else { return ErrorCode::NotCoordinator.into() };
        match receiver.await {
            Some(Reply::Coordinate(reply)) => reply,
            _ => ErrorCode::CoordinatorNotAvailable.into(),
        }
    }
}
