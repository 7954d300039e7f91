//! Resolves the topics and partitions of a request and routes them to the shards that own them.
//!
//! Invariant: the partitions sent to one shard keep their request order.

use engine_metadata::image::{MetadataImage, Topic};
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::{Class, YieldBudget};
use engine_storage::shard::Shard;
use engine_storage::shard::message::{PartitionId, Parts};
use wire::protocol::messages::{fetch, produce, share_acknowledge, share_fetch};
use wire::protocol::{ErrorCode, Str, Uuid};

use crate::broker::Broker;
use crate::request::ConnectionError;
use crate::request::RequestContext;

/// Looks up a topic by `id`, or by `name` if the id is zero.
///
/// # Errors
/// UNKNOWN_TOPIC_ID or UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_topic<'i>(image: &'i MetadataImage, name: &str, id: Uuid) -> Result<&'i Topic, ErrorCode> {
    if id.is_zero() {
        return image.topic(name).map(|topic| &**topic).ok_or(ErrorCode::UnknownTopicOrPartition);
    }
    image.topics.get(&id).map(|topic| &**topic).ok_or(ErrorCode::UnknownTopicId)
}

/// Returns the name of a topic in a request: `name` itself, or the name of topic `id` if the request's version
/// identifies topics `by_id`. ACLs apply to the returned name.
///
/// # Errors
/// UNKNOWN_TOPIC_ID.
pub fn topic_name<'a>(image: &'a MetadataImage, by_id: bool, name: &'a str, id: Uuid) -> Result<&'a str, ErrorCode> {
    match by_id {
        true => image.topics.get(&id).map(|topic| topic.name.as_str()).ok_or(ErrorCode::UnknownTopicId),
        false => Ok(name),
    }
}

/// Returns a partition's metadata, or `None` if the topic has no such partition.
pub fn partition_state(topic: &Topic, partition: i32) -> Option<&PartitionState> {
    topic.partitions.get(usize::try_from(partition).ok()?)
}

/// Resolves a partition that this broker must lead.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION, or NOT_LEADER_OR_FOLLOWER if this broker is not the leader.
pub fn find_partition(broker: &Broker, topic: &Topic, partition: i32) -> Result<PartitionId, ErrorCode> {
    let state = partition_state(topic, partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    match state.leader == broker.node_id() {
        true => Ok(PartitionId { topic_id: topic.id, partition }),
        false => Err(ErrorCode::NotLeaderOrFollower),
    }
}

/// Resolves a topic name and index to a partition that this broker must lead.
///
/// # Errors
/// The errors of [`find_topic`] and [`find_partition`].
pub fn find(broker: &Broker, image: &MetadataImage, topic: &str, partition: i32) -> Result<PartitionId, ErrorCode> {
    find_partition(broker, find_topic(image, topic, Uuid::ZERO)?, partition)
}

/// Resolves a partition of `topic` without checking leadership. Also returns the shard to which its requests go.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_with_shard(broker: &Broker, topic: &Topic, partition: i32) -> Result<(PartitionId, usize), ErrorCode> {
    let state = partition_state(topic, partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok((PartitionId { topic_id: topic.id, partition }, broker.core.shard_of_state(state)))
}

/// Resolves a topic name and index to a partition without checking leadership.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_anywhere(image: &MetadataImage, topic: &str, partition: i32) -> Result<PartitionId, ErrorCode> {
    let topic = find_topic(image, topic, Uuid::ZERO)?;
    partition_state(topic, partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(PartitionId { topic_id: topic.id, partition })
}

/// Groups the per-partition entries of a request by the shard (core) that owns the partition, so that each shard gets
/// one message.
pub struct FanOut<'b, T> {
    broker: &'b Broker,
    groups: Parts<ShardParts<T>>,
}

/// The per-partition entries of a request whose partitions are owned by the same shard (core).
pub struct ShardParts<T> {
    /// Index of the shard (core) that owns these partitions.
    pub shard: usize,
    /// For each entry of `parts`, its index among all partitions of the original request.
    pub positions: Parts<usize>,
    /// The request's entry for each partition, in request order.
    pub parts: Vec<T>,
}

impl<'b, T> FanOut<'b, T> {
    /// Creates an empty `FanOut`, which groups a request's partitions by the core that owns them.
    pub fn new(broker: &'b Broker) -> FanOut<'b, T> {
        FanOut { broker, groups: Parts::new() }
    }

    /// Adds `part`, the request's entry for partition `id`, to the message for the core that owns the partition.
    /// `position` is the entry's index in the request.
    pub fn add(&mut self, id: PartitionId, position: usize, part: T) {
        self.add_to(self.broker.core.shard_of(id), position, part);
    }

    /// Like [`FanOut::add`], for a caller that knows the partition's shard.
    pub fn add_to(&mut self, shard: usize, position: usize, part: T) {
        if let Some(group) = self.groups.iter_mut().find(|group| group.shard == shard) {
            group.positions.push(position);
            group.parts.push(part);
            return;
        }
        self.groups.push(ShardParts { shard, positions: [position].into(), parts: vec![part] });
    }

    /// Returns the request's per-partition entries, grouped by the core that owns the partition.
    pub fn into_groups(self) -> Parts<ShardParts<T>> {
        self.groups
    }
}

impl<T: Send + 'static> FanOut<'_, T> {
    /// Runs `function` with its entries on each shard, concurrently and in tasks of `class`, and waits for all results.
    /// Returns `(position in the request, result)` for each entry. `function` is never cancelled.
    ///
    /// # Errors
    /// If the node is shutting down.
    pub async fn call<R: Send + 'static>(
        self,
        class: Class,
        function: impl AsyncFnOnce(&Shard, Vec<T>) -> Vec<R> + Copy + Send + 'static,
    ) -> Result<impl Iterator<Item = (usize, R)>, ConnectionError> {
        let core = &self.broker.core;
        let send = |ShardParts { shard, positions, parts }: ShardParts<T>| {
            (positions, core.call_shard(shard, class, async move |shard| function(shard, parts).await))
        };
        let pending: Vec<_> = self.groups.into_iter().map(send).collect();
        let mut completed = Vec::with_capacity(pending.len());
        for (positions, call) in pending {
            let results = call.await.ok_or(ConnectionError::Stopping)?;
            assert_eq!(results.len(), positions.len(), "a shard returns one result per partition");
            completed.push(positions.into_iter().zip(results));
        }
        Ok(completed.into_iter().flatten())
    }

    /// Like [`FanOut::call`] in the foreground, for a function that answers one entry without waiting.
    ///
    /// # Errors
    /// If the node is shutting down.
    pub async fn call_each<R: Send + 'static>(
        self,
        function: fn(&Shard, &T) -> R,
    ) -> Result<impl Iterator<Item = (usize, R)>, ConnectionError> {
        let each = async move |shard: &Shard, parts: Vec<T>| {
            YieldBudget::new(shard.io()).map(&parts, |part| function(shard, part)).await
        };
        self.call(Class::Foreground, each).await
    }
}

/// Collects the current leaders to report with leadership errors, which saves the client a Metadata request (KIP-951).
pub struct LeaderHints<'b> {
    broker: &'b Broker,
    listener: &'b str,
    leader_ids: Vec<i32>,
}

impl<'b> LeaderHints<'b> {
    /// Creates an empty list of partition leaders to report in a response (KIP-951). Their endpoints will be those of
    /// the listener that received the request.
    pub fn new(broker: &'b Broker, context: &'b RequestContext) -> LeaderHints<'b> {
        LeaderHints { broker, listener: context.listener(), leader_ids: Vec::new() }
    }

    /// Returns the partition's leader id and leader epoch, or `None` if the partition is unknown. Also adds the leader
    /// to the brokers whose endpoints the response will list.
    pub fn add(&mut self, id: PartitionId) -> Option<(i32, i32)> {
        let image = self.broker.image();
        let state = image.partition(id.topic_id, id.partition)?;
        if !self.leader_ids.contains(&state.leader) {
            self.leader_ids.push(state.leader);
        }
        Some((state.leader, state.leader_epoch))
    }

    /// Returns the id, host and port of each partition leader to report in the response. Skips leaders that are fenced
    /// or have no endpoint for the client's listener.
    fn endpoints(&self) -> impl Iterator<Item = (i32, String, u16)> {
        let image = if self.leader_ids.is_empty() { None } else { Some(self.broker.image()) };
        self.leader_ids.iter().filter_map(move |id| {
            let endpoint = Broker::endpoint(image.as_deref()?, *id, self.listener)?;
            Some((*id, endpoint.host.clone(), endpoint.port))
        })
    }

    /// Returns the `node_endpoints` field of a Produce response.
    pub fn produce_endpoints(&self) -> Vec<produce::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| produce::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// Returns the `node_endpoints` field of a ShareFetch response.
    pub fn share_fetch_endpoints(&self) -> Vec<share_fetch::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| share_fetch::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// Returns the `node_endpoints` field of a ShareAcknowledge response.
    pub fn share_acknowledge_endpoints(&self) -> Vec<share_acknowledge::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| share_acknowledge::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// Returns the `node_endpoints` field of a Fetch response.
    pub fn fetch_endpoints(&self) -> Vec<fetch::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| fetch::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }
}
