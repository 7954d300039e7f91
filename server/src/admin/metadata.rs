//! The brokers, topics and reassignments of a cluster.

use std::fmt;
use std::sync::Arc;

use engine_metadata::brokers::address;
use engine_metadata::partitions::is_under_replicated;
use serde::{Deserialize, Serialize, Serializer};
use wire::protocol::messages::describe_cluster::DescribeClusterRequest;
use wire::protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponseTopic};
use wire::protocol::{ApiKey, ErrorCode, Uuid};

use super::client::{AdminClient, METADATA_VERSIONS, Target};
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource, did_you_mean};

/// A partition of a topic. It is displayed as `topic-index`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TopicPartition {
    pub topic: String,
    pub partition: i32,
}

impl TopicPartition {
    pub(crate) fn new(topic: impl Into<String>, partition: i32) -> TopicPartition {
        TopicPartition { topic: topic.into(), partition }
    }

    /// Parses the displayed form, such as `orders-3`.
    pub(crate) fn parse(text: &str) -> Option<TopicPartition> {
        let (topic, index) = text.rsplit_once('-').filter(|(topic, _)| !topic.is_empty())?;
        Some(TopicPartition::new(topic, index.parse().ok()?)).filter(|parsed| parsed.to_string() == text)
    }

    /// Splits sorted partitions into one slice per topic, as most requests list them.
    pub(crate) fn by_topic(sorted: &[TopicPartition]) -> impl Iterator<Item = (&str, &[TopicPartition])> {
        sorted.chunk_by(|a, b| a.topic == b.topic).map(|partitions| (partitions[0].topic.as_str(), partitions))
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

/// The cluster's id and its registered brokers, sorted by id.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ClusterInfo {
    pub cluster_id: String,
    pub brokers: Vec<BrokerInfo>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct BrokerInfo {
    pub id: i32,
    /// The advertised `HOST:PORT` of the listener that the client uses.
    pub address: String,
    pub rack: Option<String>,
    /// True if the controller considers the broker down. Kafka before 4.0 omits such brokers.
    pub is_fenced: bool,
}

impl ClusterInfo {
    /// Returns the ids of the brokers that are not fenced.
    pub(crate) fn live_brokers(&self) -> Vec<i32> {
        self.brokers.iter().filter(|broker| !broker.is_fenced).map(|broker| broker.id).collect()
    }

    /// Returns one sentence for each fenced broker, for a sum that omits those.
    pub(super) fn fenced_warnings(&self) -> impl Iterator<Item = String> {
        let fenced = self.brokers.iter().filter(|broker| broker.is_fenced);
        fenced.map(|broker| format!("Broker {} is fenced, so it is left out.", broker.id))
    }
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct TopicInfo {
    pub name: String,
    #[serde(serialize_with = "as_text")]
    pub id: Uuid,
    pub is_internal: bool,
    /// Sorted by index.
    pub partitions: Vec<PartitionInfo>,
}

/// Serializes a value as the string that it displays.
pub(crate) fn as_text<S: Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Serializes a shared value as the value itself.
pub(super) fn as_value<S: Serializer, T: Serialize + ?Sized>(value: &Arc<T>, serializer: S) -> Result<S::Ok, S::Error> {
    T::serialize(value, serializer)
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PartitionInfo {
    pub partition: i32,
    pub leader: Option<i32>,
    pub leader_epoch: i32,
    /// The preferred leader comes first.
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
    pub offline_replicas: Vec<i32>,
    /// The replicas that a reassignment is adding. They count neither as replicas of the topic nor as missing.
    pub adding_replicas: Vec<i32>,
}

impl PartitionInfo {
    /// Returns true if a replica is outside the ISR, other than one that is being added.
    pub(crate) fn is_under_replicated(&self) -> bool {
        is_under_replicated(&self.replicas, &self.isr, &self.adding_replicas)
    }
}

impl TopicInfo {
    /// Returns the partition with `index`, or [`ErrorKind::NotFound`].
    pub(crate) fn partition(&self, index: i32) -> AdminResult<&PartitionInfo> {
        let found = self.partitions.binary_search_by_key(&index, |it| it.partition);
        found.map(|at| &self.partitions[at]).map_err(|_| {
            let (name, last) = (&self.name, self.partitions.len().saturating_sub(1));
            AdminError::new(ErrorKind::NotFound, format!("Topic {name} has no partition {index}; its last is {last}"))
        })
    }

    /// Returns the brokers that are in the ISR of a partition. A broker can appear several times.
    pub(super) fn in_sync_brokers(&self) -> impl Iterator<Item = i32> {
        self.partitions.iter().flat_map(|it| it.isr.iter().copied())
    }

    pub(crate) fn topic_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        self.partitions.iter().map(|it| TopicPartition::new(&self.name, it.partition))
    }

    /// Returns the partitions with `indexes`, or all if there are none.
    pub(super) fn select(&self, indexes: &[i32]) -> AdminResult<Vec<TopicPartition>> {
        if indexes.is_empty() {
            return Ok(self.topic_partitions().collect());
        }
        indexes.iter().map(|index| Ok(TopicPartition::new(&self.name, self.partition(*index)?.partition))).collect()
    }

    fn from_response(topic: MetadataResponseTopic<'_>) -> (String, AdminResult<TopicInfo>) {
        let name = topic.name.as_deref().unwrap_or_default().to_owned();
        let partitions = topic.partitions.into_iter().map(|it| PartitionInfo {
            partition: it.partition_index,
            leader: Some(it.leader_id).filter(|id| *id >= 0),
            leader_epoch: it.leader_epoch,
            replicas: it.replica_nodes,
            isr: it.isr_nodes,
            offline_replicas: it.offline_replicas,
            adding_replicas: Vec::new(),
        });
        let mut partitions = Vec::from_iter(partitions);
        partitions.sort_by_key(|it| it.partition);
        let message = match ErrorCode::from_code(topic.error_code) {
            Some(ErrorCode::UnknownTopicOrPartition) => Some(format!("Topic {name} does not exist")),
            Some(ErrorCode::InvalidTopicException) => Some(format!("\"{name}\" is not a valid topic name")),
            _ => None,
        };
        let info = TopicInfo { name: name.clone(), id: topic.topic_id, is_internal: topic.is_internal, partitions };
        let checked = check_resource(ApiKey::Metadata, &name, topic.error_code, message.as_deref());
        (name, checked.map(|()| info))
    }
}

/// A partition whose replicas are being changed.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Reassignment {
    pub topic: String,
    pub partition: i32,
    /// The current replicas, including those that are being added and removed.
    pub replicas: Vec<i32>,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
}

type Topics = std::collections::BTreeMap<String, AdminResult<TopicInfo>>;

impl AdminClient {
    /// Describes the cluster. This needs no permission and no active controller.
    pub(crate) fn cluster(&self) -> AdminResult<ClusterInfo> {
        let request = DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() };
        self.read(Target::Any, &request, 0..=2, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            response.brokers.iter().for_each(|it| self.learn_address(it.broker_id, &it.host, it.port));
            let brokers = response.brokers.iter().map(|it| BrokerInfo {
                id: it.broker_id,
                address: address(&it.host, it.port),
                rack: it.rack.as_deref().map(str::to_owned),
                is_fenced: it.is_fenced,
            });
            let mut brokers = Vec::from_iter(brokers);
            brokers.sort_by_key(|broker| broker.id);
            Ok(ClusterInfo { cluster_id: response.cluster_id.to_string(), brokers })
        })
    }

    /// Returns all topics that the client may describe, including internal ones, sorted by name.
    pub(crate) fn topics(&self) -> AdminResult<Vec<TopicInfo>> {
        Ok(self.metadata(None)?.into_values().flatten().collect())
    }

    /// Returns one topic. If it does not exist, the error suggests a similar name.
    pub(crate) fn topic(&self, name: &str) -> AdminResult<TopicInfo> {
        Ok(self.named_topics(&[name])?.remove(0))
    }

    /// Like [`AdminClient::topic`] for each of `names`, with one request.
    pub(crate) fn named_topics(&self, names: &[&str]) -> AdminResult<Vec<TopicInfo>> {
        let found = self.find_topics(names)?;
        let missing = || AdminError::from_code(ErrorCode::UnknownTopicOrPartition, None);
        let topic = |name: &&str| {
            found.get(*name).cloned().unwrap_or_else(|| Err(missing())).map_err(|error| self.suggest_topic(name, error))
        };
        names.iter().map(topic).collect()
    }

    fn suggest_topic(&self, name: &str, error: AdminError) -> AdminError {
        // A page that keeps asking for a deleted topic must not make the broker list all topics each time.
        if error.kind != ErrorKind::NotFound || self.is_for_http() {
            return error;
        }
        let topics = self.topics().unwrap_or_default();
        match did_you_mean(name, topics.iter().map(|topic| topic.name.as_str())).trim_start() {
            "" => error.and("Run `corelog topic list` to see the topics"),
            suggestion => error.and(suggestion),
        }
    }

    /// Describes the distinct `topics` again. Fails if one has been deleted, even if a new topic has its name.
    pub(super) fn current_topics(&self, topics: &[&TopicInfo]) -> AdminResult<Vec<TopicInfo>> {
        let mut found = self.find_topics(&Vec::from_iter(topics.iter().map(|topic| topic.name.as_str())))?;
        let current = |topic: &&TopicInfo| match found.remove(&topic.name) {
            Some(Ok(current)) if current.id == topic.id => Ok(current),
            Some(Err(error)) if error.kind != ErrorKind::NotFound => Err(error),
            _ => Err(AdminError::new(ErrorKind::NotFound, format!("Topic {} has been deleted", topic.name))),
        };
        topics.iter().map(current).collect()
    }

    /// Returns each of the named topics, or the reason why it cannot be described. No topic is created.
    pub(crate) fn find_topics(&self, names: &[&str]) -> AdminResult<Topics> {
        let topic = |name: &&str| MetadataRequestTopic { name: Some((*name).to_owned().into()), ..Default::default() };
        self.metadata(Some(names.iter().map(topic).collect()))
    }

    fn metadata(&self, topics: Option<Vec<MetadataRequestTopic<'_>>>) -> AdminResult<Topics> {
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        self.read(Target::Any, &request, METADATA_VERSIONS, |response| {
            response.brokers.iter().for_each(|it| self.learn_address(it.node_id, &it.host, it.port));
            // Callers keep the partitions as the keys of a map.
            let topics = response.topics.iter().map(|it| (it.name.as_deref().unwrap_or_default(), it.partitions.len()));
            self.reserve_entries(topics, size_of::<PartitionInfo>())?;
            Ok(response.topics.into_iter().map(TopicInfo::from_response).collect())
        })
    }

    /// Returns the reassignments in progress, sorted by topic and partition.
    pub(crate) fn reassignments(&self) -> AdminResult<Vec<Reassignment>> {
        let request = ListPartitionReassignmentsRequest { timeout_ms: self.timeout_ms(), topics: None };
        self.read(Target::Any, &request, 0..=0, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            let topics = response.topics.iter().map(|it| (&*it.name, it.partitions.len()));
            self.reserve_entries(topics, size_of::<Reassignment>())?;
            let mut all = Vec::new();
            for topic in response.topics {
                all.extend(topic.partitions.into_iter().map(|it| Reassignment {
                    topic: topic.name.to_string(),
                    partition: it.partition_index,
                    replicas: it.replicas,
                    adding: it.adding_replicas,
                    removing: it.removing_replicas,
                }));
            }
            all.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
            Ok(all)
        })
    }
}
