//! From a client's names to partitions, and from partitions to the shards that own them.
//!
//! The invariant: parts that go to one shard keep the order in which the client named them.

use engine::metadata::image::{MetadataImage, Topic};
use engine::metadata::partitions::PartitionState;
use engine::protocol::messages::{fetch, produce, share_acknowledge, share_fetch};
use engine::protocol::{ErrorCode, Str, Uuid};
use engine::shard::message::{PartitionId, Reply, Request, owner};

use crate::broker::Broker;
use crate::call::Call;
use crate::call::HangUp;

/// The topic that a client names by id, if it gives one, or else by name.
///
/// # Errors
/// UNKNOWN_TOPIC_ID or UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_topic<'i>(image: &'i MetadataImage, name: &str, id: Uuid) -> Result<&'i Topic, ErrorCode> {
    if id.is_zero() {
        return image.topic(name).map(|topic| &**topic).ok_or(ErrorCode::UnknownTopicOrPartition);
    }
    image.topics.get(&id).map(|topic| &**topic).ok_or(ErrorCode::UnknownTopicId)
}

/// A partition's record in the metadata, if there is such a partition.
pub fn partition_state(topic: &Topic, partition: i32) -> Option<&PartitionState> {
    topic.partitions.get(usize::try_from(partition).ok()?)
}

/// A partition that this broker leads.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION, or NOT_LEADER_OR_FOLLOWER if another broker leads it.
pub fn find_partition(broker: &Broker, topic: &Topic, partition: i32) -> Result<PartitionId, ErrorCode> {
    let state = partition_state(topic, partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    match state.leader == broker.node_id() {
        true => Ok(PartitionId { topic_id: topic.id, partition }),
        false => Err(ErrorCode::NotLeaderOrFollower),
    }
}

/// A partition of the topic of that name, if this broker leads it.
///
/// # Errors
/// As [`find_topic`] and [`find_partition`].
pub fn find(broker: &Broker, image: &MetadataImage, topic: &str, partition: i32) -> Result<PartitionId, ErrorCode> {
    find_partition(broker, find_topic(image, topic, Uuid::ZERO)?, partition)
}

/// A partition of the topic, whoever leads it.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_any_partition(topic: &Topic, partition: i32) -> Result<PartitionId, ErrorCode> {
    partition_state(topic, partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(PartitionId { topic_id: topic.id, partition })
}

/// One of the topic of that name.
///
/// # Errors
/// UNKNOWN_TOPIC_OR_PARTITION.
pub fn find_anywhere(image: &MetadataImage, topic: &str, partition: i32) -> Result<PartitionId, ErrorCode> {
    find_any_partition(find_topic(image, topic, Uuid::ZERO)?, partition)
}

/// Parts of a request on their way to the shards that own their partitions.
pub struct Fan<'b, T> {
    broker: &'b Broker,
    groups: Vec<Group<T>>,
}

/// The parts of one shard.
pub struct Group<T> {
    /// The shard.
    pub shard: usize,
    /// Each part's place in the request.
    pub places: Vec<usize>,
    /// The parts.
    pub parts: Vec<T>,
}

/// Takes the results out of a shard's reply of that kind; another one is a fault of this program.
macro_rules! results {
    ($kind:ident) => {
        |reply| match reply {
            engine::shard::message::Reply::$kind(results) => results,
            other => unreachable!("not the answer to this question: {other:?}"),
        }
    };
}
pub(crate) use results;

impl<'b, T> Fan<'b, T> {
    /// For the shards of `broker`.
    pub fn new(broker: &'b Broker) -> Fan<'b, T> {
        Fan { broker, groups: Vec::new() }
    }

    /// Adds the part for `id`, which stands at `place` in the request.
    pub fn add(&mut self, id: PartitionId, place: usize, part: T) {
        let shard = owner(id, self.broker.core.shards());
        if let Some(group) = self.groups.iter_mut().find(|group| group.shard == shard) {
            group.places.push(place);
            group.parts.push(part);
            return;
        }
        self.groups.push(Group { shard, places: vec![place], parts: vec![part] });
    }

    /// The parts by shard.
    pub fn into_groups(self) -> Vec<Group<T>> {
        self.groups
    }

    /// Asks all shards at once, each for its parts; gives each part's place in the request, and its result.
    ///
    /// # Errors
    /// If the node stops.
    pub async fn ask<R>(
        self,
        request: impl Fn(Vec<T>) -> Request,
        results: impl Fn(Reply) -> Vec<R>,
    ) -> Result<impl Iterator<Item = (usize, R)>, HangUp> {
        let core = &self.broker.core;
        let groups = self.groups.into_iter();
        let asked: Vec<_> =
            groups.map(|group| (group.places, core.request(group.shard, request(group.parts)))).collect();
        let mut answered = Vec::with_capacity(asked.len());
        for (places, reply) in asked {
            let results = results(reply.await.ok_or(HangUp::Stopping)?);
            assert_eq!(results.len(), places.len(), "a shard answers each part");
            answered.push(places.into_iter().zip(results));
        }
        Ok(answered.into_iter().flatten())
    }
}

/// Who leads a partition that was asked for in vain, so that the client need not ask (KIP-951).
pub struct Leaders<'b> {
    broker: &'b Broker,
    listener: &'b str,
    named: Vec<i32>,
}

impl<'b> Leaders<'b> {
    /// None yet.
    pub fn new(broker: &'b Broker, call: &'b Call) -> Leaders<'b> {
        Leaders { broker, listener: call.listener(), named: Vec::new() }
    }

    /// The leader and its epoch, to be named in the answer.
    pub fn name(&mut self, id: PartitionId) -> Option<(i32, i32)> {
        let image = self.broker.image();
        let state = image.partition(id.topic_id, id.partition)?;
        if !self.named.contains(&state.leader) {
            self.named.push(state.leader);
        }
        Some((state.leader, state.leader_epoch))
    }

    /// Where the named brokers are, of those that are known.
    fn endpoints(&self) -> impl Iterator<Item = (i32, String, u16)> {
        let image = if self.named.is_empty() { None } else { Some(self.broker.image()) };
        self.named.iter().filter_map(move |id| {
            let endpoint = Broker::endpoint(image.as_deref()?, *id, self.listener)?;
            Some((*id, endpoint.host.clone(), endpoint.port))
        })
    }

    /// The brokers for an answer to Produce.
    pub fn produce_endpoints(&self) -> Vec<produce::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| produce::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// The brokers for an answer to ShareFetch.
    pub fn share_fetch_endpoints(&self) -> Vec<share_fetch::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| share_fetch::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// The brokers for an answer to ShareAcknowledge.
    pub fn share_acknowledge_endpoints(&self) -> Vec<share_acknowledge::NodeEndpoint<'static>> {
        let endpoint = |(node_id, host, port): (i32, _, u16)| share_acknowledge::NodeEndpoint {
            node_id,
            host: Str::Owned(host),
            port: port.into(),
            rack: None,
        };
        self.endpoints().map(endpoint).collect()
    }

    /// The brokers for an answer to Fetch.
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
