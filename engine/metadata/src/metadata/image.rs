//! The metadata image: the state of the cluster at one offset of the metadata log.
//!
//! An image is exactly the result of applying the records in order. A published image is immutable. Its successor
//! shares all unchanged data, so the cost of an update is proportional to the change. Each core holds the latest image
//! that it has applied. This module does no I/O.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use engine_runtime::ids::PartitionId;
use engine_runtime::version::Version;
use thiserror::Error;
use wire::protocol::Uuid;

use super::acls::{AclBinding, Acls};
use super::brokers::{Broker, NodeInfo, Voter};
use super::configs::broker_configs::{self, BrokerValues, Settings};
use super::configs::resource_configs::{self, ResourceKind};
use super::configs::{dynamic_configs, topic_configs};
use super::degraded::BrokerCondition;
use super::deleted_names::{self, DeletedNames};
use super::delta::MetadataDelta;
use super::handovers::Nominations;
use super::mirrors::Mirrors;
use super::operations::{NodeMode, Operations};
use super::partitions::PartitionState;
use super::quotas::{self, Quotas};
use super::records::MetadataRecord;
use super::remote::RemoteMetadata;
use super::schema_ids::SchemaIds;
use super::scram::{Credentials, ScramCredential, ScramMechanism, Secret};
use super::slots::ShardCounts;
use super::tokens::{DelegationToken, Tokens};
use super::{Map, replace};

/// The maximum number of recently deleted topic ids kept in the metadata. After a crash, a broker uses them to
/// recognize directories that it had not finished removing. The limit must therefore exceed the number of topics
/// deleted at one time.
const MAX_DELETED_TOPIC_IDS: usize = 10_000;

/// Estimated memory overhead of one stored config, ACL, quota or credential, in bytes, excluding its names and value.
/// This is an average. For example, a topic's first config costs more than later ones, because it allocates the map
/// that holds them.
const SETTING_BYTES: usize = 500;

impl AclBinding {
    /// Returns the bytes with which this ACL counts towards [`MetadataImage::setting_bytes`].
    #[inline]
    pub fn bytes(&self) -> usize {
        SETTING_BYTES + self.resource.name.len() + self.rule.principal.len() + self.rule.host.len()
    }
}

/// The cluster's metadata at one offset of the metadata log.
#[derive(Debug, Clone, PartialEq)]
pub struct MetadataImage {
    /// The offset of the last metadata record applied, or −1 if none.
    pub offset: i64,
    /// The cluster's id, as clients see it: the one that the operator has chosen, or else `instance_id`.
    pub cluster_id: String,
    /// The random id that bootstrap has created. Unlike a chosen cluster id, it is never reused for a rebuilt cluster,
    /// so it identifies the owner of data directories and of the remote store.
    pub instance_id: String,
    /// Topics by id.
    pub topics: Map<Uuid, Arc<Topic>>,
    /// The total number of partitions of all topics.
    pub partition_count: usize,
    /// The total length of all topic names, in bytes.
    pub name_bytes: usize,
    /// The ids of recently deleted topics.
    ///
    /// A broker consults this list when it finds a log directory whose topic is not in the metadata. A listed topic was
    /// deleted on purpose. Any other may have been lost from the metadata log.
    pub deleted: Arc<VecDeque<Uuid>>,
    /// The names of those topics, as far as they are known.
    pub deleted_names: DeletedNames,
    /// Topic ids by topic name.
    pub names: Map<String, Uuid>,
    /// An index for finding topic names that collide in metrics, where '.' and '_' are equivalent. It lists each topic
    /// whose name contains either character. The key is the name with '.' replaced by '_', followed by the actual name.
    metric_names: Map<(String, String), ()>,
    /// The brokers by id.
    pub brokers: BTreeMap<i32, Arc<Broker>>,
    /// The number of replicas on each shard of each broker.
    pub shard_counts: ShardCounts,
    /// The partitions whose leaders are handing over.
    pub nominations: Nominations,
    /// The quorum voters by node id. Empty in single-node mode.
    pub voters: BTreeMap<i32, Voter>,
    /// The former voters that UnregisterController still accepts. They have no other effect on the cluster.
    pub removed_controllers: BTreeSet<i32>,
    /// The latest information from each controller and broker, such as its supported features, by node id.
    pub node_infos: Map<i32, NodeInfo>,
    /// Dynamic broker configs of the cluster as a whole (the default resource, named "").
    pub cluster_configs: BTreeMap<String, String>,
    /// Per-broker dynamic configs, by broker id.
    pub broker_configs: BTreeMap<i32, BTreeMap<String, String>>,
    /// The first producer id that has not been allocated.
    pub next_producer_id: i64,
    /// The schema ids that the cluster may have used.
    pub schema_ids: SchemaIds,
    /// All ACLs of the cluster.
    pub acls: Acls,
    /// The client quotas, by entity.
    pub quotas: Quotas,
    /// Users' SCRAM credentials.
    pub scram: Credentials,
    /// The secret from which fake SCRAM salts for unknown users are derived, so that a login attempt does not reveal
    /// whether a user exists. Empty until a broker enables SCRAM.
    pub scram_secret: Secret,
    /// Delegation tokens by id, including expired ones that have not been deleted yet.
    pub tokens: Tokens,
    /// The state of tiered storage.
    pub remote: RemoteMetadata,
    /// Drains, decommissions and rebalances, and their marks on nodes and partitions.
    pub operations: Operations,
    /// The brokers that are degraded or about to stop, by id.
    pub conditions: BTreeMap<i32, BrokerCondition>,
    /// The mirrors, and the topics that they copy or have copied.
    pub mirrors: Mirrors,
    /// The feature levels set by UpdateFeatures. [`super::features::level`] supplies defaults for the others.
    pub features: BTreeMap<String, i16>,
    /// The configs of groups and client metrics subscriptions, by resource type and name.
    pub resource_configs: Map<(ResourceKind, String), BTreeMap<String, String>>,
    /// Estimated memory use of all configs, ACLs, quotas and credentials, in bytes.
    pub setting_bytes: usize,
}

impl Default for MetadataImage {
    /// Returns the empty image, with no records applied.
    fn default() -> MetadataImage {
        MetadataImage {
            offset: -1,
            cluster_id: String::new(),
            instance_id: String::new(),
            topics: Map::default(),
            partition_count: 0,
            name_bytes: 0,
            deleted: Arc::default(),
            deleted_names: DeletedNames::default(),
            names: Map::default(),
            metric_names: Map::default(),
            brokers: BTreeMap::new(),
            shard_counts: ShardCounts::default(),
            nominations: Nominations::default(),
            voters: BTreeMap::new(),
            removed_controllers: BTreeSet::new(),
            node_infos: Map::default(),
            cluster_configs: BTreeMap::new(),
            broker_configs: BTreeMap::new(),
            next_producer_id: 0,
            schema_ids: SchemaIds::default(),
            acls: Acls::default(),
            quotas: Quotas::default(),
            scram: Credentials::default(),
            scram_secret: Secret::default(),
            tokens: Tokens::default(),
            remote: RemoteMetadata::default(),
            operations: Operations::default(),
            conditions: BTreeMap::new(),
            mirrors: Mirrors::default(),
            features: BTreeMap::new(),
            resource_configs: Map::default(),
            setting_bytes: 0,
        }
    }
}

/// The metadata of one topic.
#[derive(Debug, Clone, PartialEq)]
pub struct Topic {
    /// The topic name.
    pub name: String,
    /// The topic id, which never changes.
    pub id: Uuid,
    /// The state of each partition, by index.
    pub partitions: Vec<PartitionState>,
    /// The topic's config overrides.
    pub configs: BTreeMap<String, String>,
    /// True once `durability=relaxed` has been set at level 3 or later. Only then may a leader acknowledge `acks=all`
    /// on its followers' receipts. It stays true after a switch back, because a restarted replica needs a mark for as
    /// long as such a record may be unflushed (relaxed E7).
    pub allows_receipts: bool,
}

/// One core's handle to an image. A clone leaves alone the atomic reference count that all cores share.
#[derive(Debug, Clone, Default)]
#[allow(clippy::redundant_allocation, reason = "the outer reference count belongs to one core")]
pub struct LocalImage(Rc<Arc<MetadataImage>>);

impl From<Arc<MetadataImage>> for LocalImage {
    fn from(image: Arc<MetadataImage>) -> LocalImage {
        LocalImage(Rc::new(image))
    }
}

impl LocalImage {
    /// Returns a handle that another thread can use.
    #[inline]
    pub fn share(&self) -> Arc<MetadataImage> {
        Arc::clone(&self.0)
    }
}

impl Deref for LocalImage {
    type Target = MetadataImage;

    #[inline]
    fn deref(&self) -> &MetadataImage {
        &self.0
    }
}

impl MetadataImage {
    /// Looks up a topic by name.
    #[inline]
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topics.get(self.names.get(name)?)
    }

    /// Returns true if the partition exists.
    #[inline]
    pub fn has_partition(&self, topic_id: Uuid, partition: i32) -> bool {
        self.topics.get(&topic_id).is_some_and(|topic| (partition as usize) < topic.partitions.len())
    }

    /// Returns true if the broker is fenced or not registered. Such a broker cannot be elected or join an ISR.
    #[inline]
    pub fn is_fenced(&self, broker: i32) -> bool {
        self.brokers.get(&broker).is_none_or(|broker| broker.status.fence.is_some())
    }

    /// Returns true if this is the metadata of a single node, which has no inter-node address and so lists no voter.
    #[inline]
    pub fn is_single_node(&self) -> bool {
        self.voters.is_empty()
    }

    /// Returns the id of the broker's registered process, which changes on every restart, or `None` if the broker is
    /// not registered.
    #[inline]
    pub fn incarnation(&self, broker: i32) -> Option<Uuid> {
        self.brokers.get(&broker).map(|broker| broker.incarnation)
    }

    /// Returns a topic's effective `unclean.leader.election.enable` on a node with these `settings`.
    #[inline]
    pub fn allows_unclean_election(&self, topic: &Topic, settings: &Settings) -> bool {
        const NAME: &str = "unclean.leader.election.enable";
        let own = topic.configs.get(NAME).map(|value| value.trim().eq_ignore_ascii_case("true"));
        own.unwrap_or_else(|| self.broker_values(settings).boolean(NAME))
    }

    /// Returns a partition's state, or `None` if it does not exist.
    #[inline]
    pub fn partition(&self, topic_id: Uuid, partition: i32) -> Option<&PartitionState> {
        self.topics.get(&topic_id)?.partitions.get(usize::try_from(partition).ok()?)
    }

    /// Like [`PartitionState::shard_on`], for a partition that may not exist.
    #[inline]
    pub fn shard_on(&self, id: PartitionId, broker: i32, shards: usize) -> usize {
        self.partition(id.topic_id, id.partition).map_or(0, |state| state.shard_on(broker, shards))
    }

    /// Returns an existing topic whose name collides with `name` in metrics, where '.' and '_' are equivalent.
    #[inline]
    pub fn colliding_topic(&self, name: &str) -> Option<&str> {
        let (flat, _) = metric_name(name)?;
        let from = (flat, String::new());
        let ((found, colliding_topic), ()) = self.metric_names.range(&from..).next()?;
        (*found == from.0).then_some(colliding_topic)
    }
}

/// An inconsistency between a metadata record and the image. A correct controller never writes such a record.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ApplyError {
    /// The record refers to a broker that is not registered.
    #[error("metadata record refers to unregistered broker {0}")]
    NoBroker(i32),
    /// The record refers to a topic that does not exist.
    #[error("metadata record refers to unknown topic id {0}")]
    NoTopic(Uuid),
    /// The record refers to an operation that does not exist.
    #[error("metadata record refers to unknown operation {0}")]
    NoOperation(u64),
    /// The record creates a topic whose name or id is already in use.
    #[error("metadata record creates topic '{name}' with id {id}, but the name or id is already in use")]
    TopicExists {
        /// The topic name in the record.
        name: String,
        /// The topic id in the record.
        id: Uuid,
    },
    /// The record's partition index is out of range: it is neither an existing partition of the topic nor the next one
    /// to be added.
    #[error("metadata record refers to partition {topic}-{partition}, which is out of range")]
    NoPartition {
        /// The topic's name.
        topic: String,
        /// The partition index in the record.
        partition: i32,
    },
    /// The metadata record has an invalid value for a config that can delete records. Other invalid configs fall back
    /// to their default, but here the default could delete data that should be kept.
    #[error("metadata record has an invalid config: {0}")]
    InvalidConfig(String),
}

impl MetadataImage {
    /// Applies one record. The caller updates `offset`.
    ///
    /// # Errors
    /// Fails if the record is inconsistent with the image, which must then be discarded.
    pub fn apply(&mut self, record: &MetadataRecord) -> Result<(), ApplyError> {
        let before = self.bytes_of(record);
        self.change(record)?;
        self.setting_bytes = self.setting_bytes - before + self.bytes_of(record);
        Ok(())
    }

    /// Returns the part of `setting_bytes` that the configs of the topic `name` use.
    #[inline]
    pub fn config_bytes_of(&self, name: &str) -> usize {
        self.names.get(name).map_or(0, |id| self.bytes_of(&MetadataRecord::RemoveTopic { id: *id }))
    }

    /// Estimates the memory, in bytes, of the existing entries that `record` would replace or remove. Only configs,
    /// ACLs, client quotas and credentials are counted.
    fn bytes_of(&self, record: &MetadataRecord) -> usize {
        let bytes =
            |name: &str, value: Option<&String>| value.map_or(0, |value| SETTING_BYTES + name.len() + value.len());
        match record {
            MetadataRecord::RemoveTopic { id } => {
                let configs = self.topics.get(id).into_iter().flat_map(|topic| &topic.configs);
                configs.map(|(name, value)| bytes(name, Some(value))).sum()
            }
            MetadataRecord::TopicConfig { topic_id, name, .. } => {
                bytes(name, self.topics.get(topic_id).and_then(|topic| topic.configs.get(name)))
            }
            MetadataRecord::BrokerConfig { broker: None, name, .. } => bytes(name, self.cluster_configs.get(name)),
            MetadataRecord::BrokerConfig { broker: Some(id), name, .. } => {
                bytes(name, self.broker_configs.get(id).and_then(|configs| configs.get(name)))
            }
            MetadataRecord::ResourceConfig { kind, resource, name, .. } => {
                let value = self.resource_config(*kind, resource).and_then(|configs| configs.get(name));
                value.map_or(0, |value| resource.len() + bytes(name, Some(value)))
            }
            MetadataRecord::Acl { binding, .. } if self.acls.contains(binding) => binding.bytes(),
            MetadataRecord::ClientQuota { entity, key, .. } => {
                let is_set = self.quotas.get(entity).is_some_and(|values| values.contains_key(key));
                let names = entity.values().flatten().map(String::len).sum::<usize>();
                if is_set { SETTING_BYTES + names + key.len() } else { 0 }
            }
            MetadataRecord::ScramCredential { user, mechanism, .. } => {
                let is_set = self.scram.get(user).is_some_and(|credentials| credentials.contains_key(mechanism));
                if is_set { SETTING_BYTES + user.len() } else { 0 }
            }
            MetadataRecord::DelegationToken { id, .. } => self.tokens.get(id).map_or(0, DelegationToken::bytes),
            MetadataRecord::MirroredAcl { binding, .. } if self.mirrors.acls.contains_key(binding) => binding.bytes(),
            MetadataRecord::MirrorDenial { mirror, denial, .. } => {
                self.mirrors.denial(mirror, denial).map_or(0, |_| denial.binding().bytes())
            }
            MetadataRecord::Acl { .. }
            | MetadataRecord::MirroredAcl { .. }
            | MetadataRecord::MirrorHistory { .. }
            | MetadataRecord::Mirror { .. }
            | MetadataRecord::MirroredTopic { .. }
            | MetadataRecord::MirrorPosition { .. }
            | MetadataRecord::MirrorSeal { .. }
            | MetadataRecord::MirrorExclusion { .. }
            | MetadataRecord::MirrorExcludePattern { .. }
            | MetadataRecord::ScramSecret(_)
            | MetadataRecord::Cluster { .. }
            | MetadataRecord::ChosenClusterId { .. }
            | MetadataRecord::Topic { .. }
            | MetadataRecord::DeletedName { .. }
            | MetadataRecord::Partition { .. }
            | MetadataRecord::Nomination { .. }
            | MetadataRecord::Marks { .. }
            | MetadataRecord::Election { .. }
            | MetadataRecord::AllowReceipts { .. }
            | MetadataRecord::ProducerIds { .. }
            | MetadataRecord::SchemaIds(_)
            | MetadataRecord::Feature { .. }
            | MetadataRecord::BrokerStatus { .. }
            | MetadataRecord::UnregisterBroker { .. }
            | MetadataRecord::Voter { .. }
            | MetadataRecord::NodeInfo { .. }
            | MetadataRecord::RemotePointer { .. }
            | MetadataRecord::RemoteOwner { .. }
            | MetadataRecord::RemotePurge { .. }
            | MetadataRecord::RemovedController { .. }
            | MetadataRecord::Operation { .. }
            | MetadataRecord::OperationProgress { .. }
            | MetadataRecord::Move { .. }
            | MetadataRecord::NodeMode { .. }
            | MetadataRecord::BrokerCondition { .. }
            | MetadataRecord::PinPartitions { .. }
            | MetadataRecord::RegisterBroker(_) => 0,
        }
    }

    fn change(&mut self, record: &MetadataRecord) -> Result<(), ApplyError> {
        match record {
            MetadataRecord::Cluster { id } => (self.instance_id, self.cluster_id) = (id.clone(), id.clone()),
            MetadataRecord::ChosenClusterId { id } => self.cluster_id.clone_from(id),
            MetadataRecord::Topic { id, name } => self.add_topic(*id, name)?,
            MetadataRecord::Partition { topic_id, partition, state } => {
                self.set_partition(*topic_id, *partition, state)?;
            }
            MetadataRecord::Nomination { id, successor } => {
                let before = self.partition(id.topic_id, id.partition).ok_or(ApplyError::NoTopic(id.topic_id))?;
                let state = PartitionState { successor: Some(*successor), ..before.clone() };
                self.set_partition(id.topic_id, id.partition, &state)?;
            }
            MetadataRecord::Marks { id, marks } => {
                let before = self.partition(id.topic_id, id.partition).ok_or(ApplyError::NoTopic(id.topic_id))?;
                let state = PartitionState { marks: marks.clone(), ..before.clone() };
                self.set_partition(id.topic_id, id.partition, &state)?;
            }
            MetadataRecord::Election { id, has_stale_elr, contest, log_ends } => {
                let before = self.partition(id.topic_id, id.partition).ok_or(ApplyError::NoTopic(id.topic_id))?;
                let state = PartitionState {
                    has_stale_elr: *has_stale_elr,
                    contest: contest.clone(),
                    log_ends: log_ends.clone(),
                    ..before.clone()
                };
                self.set_partition(id.topic_id, id.partition, &state)?;
            }
            MetadataRecord::AllowReceipts { topic_id } => {
                let topic = self.topics.get_mut(topic_id).ok_or(ApplyError::NoTopic(*topic_id))?;
                Arc::make_mut(topic).allows_receipts = true;
            }
            MetadataRecord::RemoveTopic { id } => {
                // The topic may be unknown: for a deleted topic, a snapshot contains only this record.
                if let Some(topic) = self.topics.get(id).cloned() {
                    self.partition_count -= topic.partitions.len();
                    for (partition, state) in (0..).zip(&topic.partitions) {
                        self.shard_counts.replace(Some(state), None);
                        self.nominations.replace(PartitionId { topic_id: *id, partition }, Some(state), None);
                    }
                    self.name_bytes -= topic.name.len();
                    self.topics.remove_mut(id);
                    for partition in self.remote.partitions_of(*id).collect::<Vec<_>>() {
                        self.remote.pointers.remove_mut(&(*id, partition));
                    }
                    self.operations.remove_topic(*id);
                    self.mirrors.remove_topic(*id);
                    self.names.remove_mut(&topic.name);
                    self.deleted_names.insert(*id, deleted_names::checksum_of(&topic.name));
                    metric_name(&topic.name).map(|name| self.metric_names.remove_mut(&name));
                }
                assert_eq!(
                    self.names.size(),
                    self.topics.size(),
                    "the topic name index must have exactly one entry per topic"
                );
                let deleted = Arc::make_mut(&mut self.deleted);
                deleted.push_back(*id);
                let forgotten = deleted.drain(..deleted.len().saturating_sub(MAX_DELETED_TOPIC_IDS));
                forgotten.for_each(|id| self.deleted_names.remove(id));
            }
            MetadataRecord::DeletedName { id, checksum } => self.deleted_names.insert(*id, *checksum),
            MetadataRecord::TopicConfig { topic_id, name, value } => {
                self.set_topic_config(*topic_id, name, value.as_deref())?;
            }
            MetadataRecord::BrokerConfig { broker, name, value } => {
                self.set_broker_config(*broker, name, value.as_deref())?;
            }
            MetadataRecord::RemotePointer { topic_id, partition, pointer } => {
                self.partition(*topic_id, *partition).ok_or(ApplyError::NoTopic(*topic_id))?;
                self.remote.pointers.insert_mut((*topic_id, *partition), *pointer);
            }
            MetadataRecord::RemoteOwner { marker } => self.remote.owner = Some(marker.clone()),
            MetadataRecord::RemotePurge { topic_id, is_done: false } => self.remote.purges.insert_mut(*topic_id, ()),
            MetadataRecord::RemotePurge { topic_id, is_done: true } => drop(self.remote.purges.remove_mut(topic_id)),
            MetadataRecord::ProducerIds { next } => self.next_producer_id = *next,
            MetadataRecord::SchemaIds(ids) => self.schema_ids = *ids,
            MetadataRecord::RegisterBroker(broker) => {
                self.shard_counts.register(broker, self.topics.values().flat_map(|topic| &topic.partitions));
                self.brokers.insert(broker.id, Arc::new(broker.clone()));
                self.conditions.retain(|id, condition| *id != broker.id || *condition == BrokerCondition::LeavesIsr);
            }
            MetadataRecord::BrokerStatus { id, status } => {
                Arc::make_mut(self.brokers.get_mut(id).ok_or(ApplyError::NoBroker(*id))?).status = *status;
            }
            MetadataRecord::UnregisterBroker { id } => {
                self.brokers.remove(id).ok_or(ApplyError::NoBroker(*id))?;
                self.shard_counts.unregister(*id);
                self.conditions.remove(id);
                self.prune_node_info(*id);
                if self.operations.modes.get(id) == Some(&NodeMode::Drained) {
                    self.operations.set_mode(*id, None);
                }
            }
            MetadataRecord::BrokerCondition { id, condition } => {
                self.brokers.get(id).ok_or(ApplyError::NoBroker(*id))?;
                self.conditions.remove(id);
                self.conditions.extend(condition.map(|condition| (*id, condition)));
            }
            MetadataRecord::Operation { id, definition } => self.operations.add(*id, definition),
            MetadataRecord::OperationProgress { id, progress } => {
                self.operations.set_progress(*id, progress).then_some(()).ok_or(ApplyError::NoOperation(*id))?;
            }
            MetadataRecord::Move { topic_id, partition, state: Some(state) } => {
                self.partition(*topic_id, *partition).ok_or(ApplyError::NoTopic(*topic_id))?;
                self.operations.moves.insert_mut((*topic_id, *partition), state.clone());
            }
            MetadataRecord::Move { topic_id, partition, state: None } => {
                self.operations.moves.remove_mut(&(*topic_id, *partition));
            }
            MetadataRecord::NodeMode { id, mode } => self.operations.set_mode(*id, *mode),
            MetadataRecord::PinPartitions { topic_id, partitions } => {
                self.topics.get(topic_id).ok_or(ApplyError::NoTopic(*topic_id))?;
                self.operations.pin(*topic_id, partitions);
            }
            MetadataRecord::Mirror { name, mirror } => self.mirrors.set_mirror(name, mirror.as_deref()),
            MetadataRecord::MirroredTopic { topic_id, topic } => {
                self.topics.get(topic_id).ok_or(ApplyError::NoTopic(*topic_id))?;
                self.mirrors.topics.insert_mut(*topic_id, topic.clone());
            }
            MetadataRecord::MirrorPosition { id, position } => {
                self.check_partition(*id)?;
                self.mirrors.positions.insert_mut(*id, (**position).clone());
            }
            MetadataRecord::MirrorSeal { id, seal: Some(seal) } => {
                self.check_partition(*id)?;
                self.mirrors.seals.insert_mut(*id, *seal);
            }
            MetadataRecord::MirrorSeal { id, seal: None } => drop(self.mirrors.seals.remove_mut(id)),
            MetadataRecord::MirrorExclusion { topic, mirror } => self.mirrors.set_exclusion(topic, mirror.as_deref()),
            MetadataRecord::MirrorExcludePattern { name, pattern } => self.mirrors.set_exclude_pattern(name, pattern),
            MetadataRecord::MirrorDenial { mirror, denial, held } => self.mirrors.set_denial(mirror, denial, *held),
            MetadataRecord::MirrorHistory { mirror, history } => self.mirrors.set_history(mirror, *history),
            MetadataRecord::MirroredAcl { binding, mirror: Some(name) } => {
                self.mirrors.acls.insert_mut(binding.clone(), name.clone());
            }
            MetadataRecord::MirroredAcl { binding, mirror: None } => drop(self.mirrors.acls.remove_mut(binding)),
            MetadataRecord::Voter { id, voter: Some(voter) } => {
                self.voters.insert(*id, voter.clone());
                self.removed_controllers.remove(id);
            }
            MetadataRecord::RemovedController { id, is_registered: true } => drop(self.removed_controllers.insert(*id)),
            MetadataRecord::RemovedController { id, is_registered: false } => drop(self.removed_controllers.remove(id)),
            MetadataRecord::Voter { id, voter: None } => {
                self.voters.remove(id);
                self.prune_node_info(*id);
            }
            MetadataRecord::NodeInfo { id, node_info } => self.node_infos.insert_mut(*id, node_info.clone()),
            MetadataRecord::Acl { binding, removed: false } => self.acls.insert(binding),
            MetadataRecord::Acl { binding, removed: true } => self.acls.remove(binding),
            MetadataRecord::ClientQuota { entity, key, value } => {
                quotas::set(&mut self.quotas, entity, key, *value);
            }
            MetadataRecord::ScramCredential { user, mechanism, credential } => {
                self.set_credential(user, *mechanism, credential.as_ref());
            }
            MetadataRecord::ScramSecret(secret) => self.scram_secret = secret.clone(),
            MetadataRecord::DelegationToken { id, token: Some(token) } => {
                self.tokens.insert_mut(id.clone(), (**token).clone())
            }
            MetadataRecord::DelegationToken { id, token: None } => drop(self.tokens.remove_mut(id)),
            MetadataRecord::Feature { name, level } => drop(self.features.insert(name.clone(), *level)),
            MetadataRecord::ResourceConfig { kind, resource, name, value } => {
                self.set_resource_config(*kind, resource, name, value.as_deref())?;
            }
        }
        Ok(())
    }

    /// Forgets the information that node `id` reported about itself if it is no longer a voter or a broker. Otherwise
    /// its list of supported feature levels would keep blocking feature upgrades.
    fn prune_node_info(&mut self, id: i32) {
        if !self.voters.contains_key(&id) && !self.brokers.contains_key(&id) {
            self.node_infos.remove_mut(&id);
        }
    }

    /// Returns true if [`MetadataImage::deleted`] is certain to list every topic ever deleted. That holds until the
    /// list reaches its size limit, after which old ids are dropped.
    #[inline]
    pub fn knows_all_deletions(&self) -> bool {
        self.deleted.len() < MAX_DELETED_TOPIC_IDS
    }

    /// Returns the records of the ACLs, quotas, and cluster-wide and group configs.
    pub fn portable_settings(&self) -> Vec<MetadataRecord> {
        // A restore brings back no mirror that could ask for a decision, and its copies are writable.
        let mut acls = self.acls.clone();
        let undecided = self.mirrors.all.keys().flat_map(|mirror| self.undecided_denials(mirror));
        undecided.for_each(|denial| acls.insert(&denial.binding()));
        let mut records = MetadataImage {
            acls,
            quotas: self.quotas.clone(),
            cluster_configs: self.cluster_configs.clone(),
            resource_configs: self.resource_configs.clone(),
            ..MetadataImage::default()
        }
        .to_records();
        records.retain(|record| !matches!(record, MetadataRecord::ProducerIds { .. }));
        records
    }

    /// Returns records that rebuild this image from an empty one.
    pub fn to_records(&self) -> Vec<MetadataRecord> {
        // Destructure exhaustively, so that a new field cannot be overlooked.
        let MetadataImage {
            offset: _,
            cluster_id,
            instance_id,
            topics,
            partition_count: _,
            name_bytes: _,
            deleted,
            deleted_names,
            names: _,
            metric_names: _,
            brokers,
            shard_counts: _,
            nominations: _,
            voters,
            removed_controllers,
            node_infos,
            cluster_configs,
            broker_configs,
            next_producer_id,
            schema_ids,
            acls,
            quotas,
            scram,
            scram_secret,
            tokens,
            remote: RemoteMetadata { pointers, owner, purges },
            operations,
            conditions,
            mirrors,
            features,
            resource_configs,
            setting_bytes: _,
        } = self;
        let mut records = Vec::new();
        if !instance_id.is_empty() {
            records.push(MetadataRecord::Cluster { id: instance_id.clone() });
        }
        // Features come early, so that an older build sees the version before any record that it cannot decode.
        let feature = |(name, level): (&String, &i16)| MetadataRecord::Feature { name: name.clone(), level: *level };
        records.extend(features.iter().map(feature));
        records.extend((cluster_id != instance_id).then(|| MetadataRecord::ChosenClusterId { id: cluster_id.clone() }));
        records.extend(brokers.values().map(|broker| MetadataRecord::RegisterBroker(Broker::clone(broker))));
        records.extend(voters.iter().map(|(id, voter)| MetadataRecord::Voter { id: *id, voter: Some(voter.clone()) }));
        records.extend(
            removed_controllers.iter().map(|&id| MetadataRecord::RemovedController { id, is_registered: true }),
        );
        records.extend(
            node_infos.iter().map(|(id, node_info)| MetadataRecord::NodeInfo { id: *id, node_info: node_info.clone() }),
        );
        for (broker, values) in broker_configs {
            records.extend(broker_records(Some(*broker), values));
        }
        records.extend(broker_records(None, cluster_configs));
        records.extend(deleted.iter().map(|id| MetadataRecord::RemoveTopic { id: *id }));
        if super::features::version(self) >= Version::V4 {
            records.extend(deleted_names.to_records());
        }
        for topic in topics.values() {
            records.extend(topic.to_records());
        }
        records.extend(pointers.iter().map(|(&(topic_id, partition), &pointer)| MetadataRecord::RemotePointer {
            topic_id,
            partition,
            pointer,
        }));
        records.extend(owner.clone().map(|marker| MetadataRecord::RemoteOwner { marker }));
        records.extend(purges.keys().map(|&topic_id| MetadataRecord::RemotePurge { topic_id, is_done: false }));
        records.extend(operation_records(operations));
        records.extend(conditions.iter().map(|(&id, &it)| MetadataRecord::BrokerCondition { id, condition: Some(it) }));
        records.extend(mirrors.to_records());
        records.push(MetadataRecord::ProducerIds { next: *next_producer_id });
        records.extend((*schema_ids != SchemaIds::default()).then_some(MetadataRecord::SchemaIds(*schema_ids)));
        records.extend(acls.iter().map(|binding| MetadataRecord::Acl { binding, removed: false }));
        for (entity, values) in quotas {
            let quota = |(key, value): (&String, &f64)| MetadataRecord::ClientQuota {
                entity: entity.clone(),
                key: key.clone(),
                value: Some(*value),
            };
            records.extend(values.iter().map(quota));
        }
        for (user, credentials) in scram {
            let credential = |(mechanism, credential): (&ScramMechanism, &ScramCredential)| {
                let credential = Some(credential.clone());
                MetadataRecord::ScramCredential { user: user.clone(), mechanism: *mechanism, credential }
            };
            records.extend(credentials.iter().map(credential));
        }
        records.extend((!scram_secret.0.is_empty()).then(|| MetadataRecord::ScramSecret(scram_secret.clone())));
        records.extend(
            tokens.iter().map(|(id, token)| MetadataRecord::DelegationToken {
                id: id.clone(),
                token: Some(token.clone().into()),
            }),
        );
        for ((kind, resource), values) in resource_configs {
            let config = |(name, value): (&String, &String)| MetadataRecord::ResourceConfig {
                kind: *kind,
                resource: resource.clone(),
                name: name.clone(),
                value: Some(value.clone()),
            };
            records.extend(values.iter().map(config));
        }
        records
    }

    fn set_credential(&mut self, user: &str, mechanism: ScramMechanism, credential: Option<&ScramCredential>) {
        let mut credentials = self.scram.get(user).cloned().unwrap_or_default();
        match credential {
            Some(credential) => drop(credentials.insert(mechanism, credential.clone())),
            None => drop(credentials.remove(&mechanism)),
        }
        replace(&mut self.scram, user.to_owned(), credentials);
    }

    fn set_resource_config(
        &mut self,
        kind: ResourceKind,
        resource: &str,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), ApplyError> {
        let value = validated(name, value, |value| resource_configs::check_one(kind, name, value))?;
        let key = (kind, resource.to_owned());
        let mut configs = self.resource_configs.get(&key).cloned().unwrap_or_default();
        set(&mut configs, name, value);
        replace(&mut self.resource_configs, key, configs);
        Ok(())
    }

    /// Returns the configs set for a group or a client metrics subscription.
    #[inline]
    pub fn resource_config(&self, kind: ResourceKind, name: &str) -> Option<&BTreeMap<String, String>> {
        self.resource_configs.get(&(kind, name.to_owned()))
    }

    fn add_topic(&mut self, id: Uuid, name: &str) -> Result<(), ApplyError> {
        if self.topics.contains_key(&id) || self.names.contains_key(name) {
            return Err(ApplyError::TopicExists { name: name.to_owned(), id });
        }
        let topic = Topic::new(name, id);
        self.topics.insert_mut(id, Arc::new(topic));
        self.name_bytes += name.len();
        self.names.insert_mut(name.to_owned(), id);
        assert_eq!(self.names.size(), self.topics.size(), "the topic name index must have exactly one entry per topic");
        if let Some(name) = metric_name(name) {
            self.metric_names.insert_mut(name, ());
        }
        Ok(())
    }

    fn set_partition(&mut self, id: Uuid, partition: i32, state: &PartitionState) -> Result<(), ApplyError> {
        let topic = Arc::make_mut(self.topics.get_mut(&id).ok_or(ApplyError::NoTopic(id))?);
        let index = usize::try_from(partition)
            .map_err(|_| ApplyError::NoPartition { topic: topic.name.to_string(), partition })?;
        self.shard_counts.replace(topic.partitions.get(index), Some(state));
        self.nominations.replace(PartitionId { topic_id: id, partition }, topic.partitions.get(index), Some(state));
        match index.cmp(&topic.partitions.len()) {
            Ordering::Less => topic.partitions[index] = state.clone(),
            Ordering::Equal => {
                topic.partitions.push(state.clone());
                self.partition_count += 1;
            }
            Ordering::Greater => return Err(ApplyError::NoPartition { topic: topic.name.to_string(), partition }),
        }
        Ok(())
    }

    fn set_topic_config(&mut self, id: Uuid, name: &str, value: Option<&str>) -> Result<(), ApplyError> {
        // Validate the config on its own, because interdependent configs arrive in separate records.
        let setting = |value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let value = validated(name, value, |value| topic_configs::check_each(&setting(value)))?;
        let topic = Arc::make_mut(self.topics.get_mut(&id).ok_or(ApplyError::NoTopic(id))?);
        set(&mut topic.configs, name, value);
        Ok(())
    }

    fn set_broker_config(&mut self, broker: Option<i32>, name: &str, value: Option<&str>) -> Result<(), ApplyError> {
        // Dynamic values override a node's own settings, among which are its authorizer and its super users.
        if !dynamic_configs::is_settable(name, broker) {
            tracing::warn!(config = name, "ignoring a config in the metadata log that cannot be set dynamically");
            return Ok(());
        }
        let setting = |value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let value = validated(name, value, |value| broker_configs::check_dynamic(&setting(value)))?;
        match broker {
            None => set(&mut self.cluster_configs, name, value),
            Some(id) => {
                let configs = self.broker_configs.entry(id).or_default();
                set(configs, name, value);
                if configs.is_empty() {
                    self.broker_configs.remove(&id);
                }
            }
        }
        Ok(())
    }

    /// Returns the effective configs of the local broker, whose static settings are `settings`.
    pub fn broker_values<'a>(&'a self, settings: &'a Settings) -> BrokerValues<'a> {
        self.values_of(settings.node_id, settings)
    }

    /// Returns the effective configs of `broker`, assuming that it has the static `settings`.
    pub fn values_of<'a>(&'a self, broker: i32, settings: &'a Settings) -> BrokerValues<'a> {
        BrokerValues::new(settings, self.broker_configs.get(&broker), &self.cluster_configs)
    }
}

impl MetadataDelta {
    /// Marks as changed everything that may differ between two versions of the metadata. Used when a node loads a
    /// snapshot and so never sees the individual records in between.
    pub fn add_image_diff(&mut self, before: &MetadataImage, after: &MetadataImage) {
        for (one, other) in [(before, after), (after, before)] {
            self.topics
                .extend(one.topics.iter().filter(|(id, topic)| other.topics.get(id) != Some(topic)).map(|(id, _)| *id));
            self.topics.extend(one.mirrors.changed_topics(&other.mirrors));
            let configs =
                one.resource_configs.iter().filter(|(key, values)| other.resource_configs.get(key) != Some(values));
            let of_groups = configs.filter(|((kind, _), _)| *kind == ResourceKind::Group);
            self.groups.extend(of_groups.map(|((_, group), _)| group.clone()));
        }
        let pointers =
            after.remote.pointers.iter().filter(|(key, pointer)| before.remote.pointers.get(key) != Some(pointer));
        self.pointers.extend(pointers.map(|(key, _)| *key));
        (self.has_broker_configs, self.has_brokers) = (true, true);
    }

    /// Marks the part of the metadata that `record` modifies as changed.
    pub fn add_record(&mut self, record: &MetadataRecord) {
        match record {
            MetadataRecord::Topic { id, .. } | MetadataRecord::RemoveTopic { id } => {
                self.topics.insert(*id);
            }
            MetadataRecord::Partition { topic_id, .. }
            | MetadataRecord::Nomination { id: PartitionId { topic_id, .. }, .. }
            | MetadataRecord::Marks { id: PartitionId { topic_id, .. }, .. }
            | MetadataRecord::Election { id: PartitionId { topic_id, .. }, .. }
            | MetadataRecord::AllowReceipts { topic_id }
            | MetadataRecord::Move { topic_id, .. }
            | MetadataRecord::MirroredTopic { topic_id, .. }
            | MetadataRecord::MirrorSeal { id: PartitionId { topic_id, .. }, .. }
            | MetadataRecord::TopicConfig { topic_id, .. } => {
                self.topics.insert(*topic_id);
            }
            MetadataRecord::RemotePointer { topic_id, partition, .. } => {
                self.pointers.insert((*topic_id, *partition));
            }
            MetadataRecord::BrokerConfig { .. } => self.has_broker_configs = true,
            MetadataRecord::RegisterBroker(_)
            | MetadataRecord::BrokerStatus { .. }
            | MetadataRecord::UnregisterBroker { .. }
            | MetadataRecord::Operation { .. }
            | MetadataRecord::BrokerCondition { .. }
            | MetadataRecord::NodeMode { .. } => self.has_brokers = true,
            MetadataRecord::OperationProgress { progress, .. } => self.has_brokers |= progress.state.is_finished(),
            MetadataRecord::ResourceConfig { kind: ResourceKind::Group, resource, .. } => {
                self.groups.insert(resource.clone());
            }
            // Shards derive no state from these records; they read the image on demand.
            MetadataRecord::Cluster { .. }
            | MetadataRecord::ChosenClusterId { .. }
            | MetadataRecord::DeletedName { .. }
            | MetadataRecord::Voter { .. }
            | MetadataRecord::NodeInfo { .. }
            | MetadataRecord::ProducerIds { .. }
            | MetadataRecord::SchemaIds(_)
            | MetadataRecord::Acl { .. }
            | MetadataRecord::ClientQuota { .. }
            | MetadataRecord::ScramCredential { .. }
            | MetadataRecord::ScramSecret(_)
            | MetadataRecord::DelegationToken { .. }
            | MetadataRecord::Feature { .. }
            | MetadataRecord::RemoteOwner { .. }
            | MetadataRecord::RemotePurge { .. }
            | MetadataRecord::RemovedController { .. }
            | MetadataRecord::PinPartitions { .. }
            | MetadataRecord::Mirror { .. }
            | MetadataRecord::MirrorPosition { .. }
            | MetadataRecord::MirroredAcl { .. }
            | MetadataRecord::MirrorExclusion { .. }
            | MetadataRecord::MirrorExcludePattern { .. }
            | MetadataRecord::MirrorDenial { .. }
            | MetadataRecord::MirrorHistory { .. }
            | MetadataRecord::ResourceConfig { kind: ResourceKind::ClientMetrics, .. } => {}
        }
    }
}

impl Topic {
    /// Creates a topic without partitions or configs.
    pub fn new(name: &str, id: Uuid) -> Topic {
        Topic { name: name.to_owned(), id, partitions: Vec::new(), configs: BTreeMap::new(), allows_receipts: false }
    }

    fn to_records(&self) -> Vec<MetadataRecord> {
        let Topic { name, id, partitions, configs, allows_receipts } = self;
        let mut records = vec![MetadataRecord::Topic { id: *id, name: name.clone() }];
        for (partition, state) in (0..).zip(partitions) {
            records.push(MetadataRecord::Partition { topic_id: *id, partition, state: state.clone() });
        }
        for (name, value) in configs {
            let (name, value) = (name.clone(), Some(value.clone()));
            records.push(MetadataRecord::TopicConfig { topic_id: *id, name, value });
        }
        records.extend(allows_receipts.then_some(MetadataRecord::AllowReceipts { topic_id: *id }));
        records
    }
}

/// Returns the key used to detect topic names that collide in metrics: the name with '.' replaced by '_', and the name
/// itself. Returns `None` for a name with neither character, which cannot collide.
fn metric_name(name: &str) -> Option<(String, String)> {
    name.contains(['.', '_']).then(|| (name.replace('.', "_"), name.to_owned()))
}

fn operation_records(operations: &Operations) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for (&id, operation) in operations.all.iter() {
        records.push(MetadataRecord::Operation { id, definition: (*operation.definition).clone() });
        records.push(MetadataRecord::OperationProgress { id, progress: operation.progress.clone() });
    }
    for (&(topic_id, partition), state) in &operations.moves {
        records.push(MetadataRecord::Move { topic_id, partition, state: Some(state.clone()) });
    }
    records.extend(operations.modes.iter().map(|(&id, &mode)| MetadataRecord::NodeMode { id, mode: Some(mode) }));
    for (&topic_id, partitions) in &operations.pinned {
        records.push(MetadataRecord::PinPartitions { topic_id, partitions: partitions.iter().copied().collect() });
    }
    records
}

fn broker_records(broker: Option<i32>, values: &BTreeMap<String, String>) -> impl Iterator<Item = MetadataRecord> {
    values.iter().map(move |(name, value)| {
        let (name, value) = (name.clone(), Some(value.clone()));
        MetadataRecord::BrokerConfig { broker, name, value }
    })
}

/// Validates a config value from the metadata log with `check`, and returns the value to apply.
///
/// An invalid value, such as one written by another Corelog version, yields `None`, so the default applies. For a
/// config that can delete records, it yields an error instead.
fn validated<'v>(
    name: &str,
    value: Option<&'v str>,
    check: impl FnOnce(&str) -> Result<(), String>,
) -> Result<Option<&'v str>, ApplyError> {
    match value.map_or(Ok(()), check) {
        Ok(()) => Ok(value),
        Err(reason) if topic_configs::can_delete_records(name) => Err(ApplyError::InvalidConfig(reason)),
        Err(reason) => {
            tracing::warn!(
                "ignoring invalid config {name}='{}' in the metadata log: {reason}",
                value.unwrap_or_default()
            );
            Ok(None)
        }
    }
}

fn set(values: &mut BTreeMap<String, String>, name: &str, value: Option<&str>) {
    match value {
        Some(value) => values.insert(name.to_owned(), value.to_owned()),
        None => values.remove(name),
    };
}

#[cfg(test)]
mod tests {
    use engine_runtime::link::field::Field;

    use super::*;

    /// A new kind of record takes part without a change. The first field of every sample has the value 3.
    #[test]
    fn every_record_survives_a_snapshot_and_the_deletion_of_its_topic() {
        let id = Uuid([3; 16]);
        let partition = |partition| MetadataRecord::Partition {
            topic_id: id,
            partition,
            state: PartitionState { slots: vec![(3, partition as u32)], ..PartitionState::new(vec![3], vec![3]) },
        };
        let mut records = vec![
            MetadataRecord::RegisterBroker(Broker { id: 3, ..Broker::default() }),
            MetadataRecord::Topic { id, name: "t".to_owned() },
            MetadataRecord::TopicConfig { topic_id: id, name: "retention.ms".to_owned(), value: Some("5".to_owned()) },
        ];
        records.extend((0..10).map(partition));
        let mut samples = MetadataRecord::samples(0, Version::LATEST);
        samples.retain(|it| !matches!(it, MetadataRecord::Topic { .. } | MetadataRecord::RemoveTopic { .. }));
        samples.sort_by_key(|it| matches!(it, MetadataRecord::UnregisterBroker { .. }));
        for sample in &mut samples {
            if let MetadataRecord::MirrorPosition { id: at, .. }
            | MetadataRecord::MirrorSeal { id: at, .. }
            | MetadataRecord::Marks { id: at, .. }
            | MetadataRecord::Election { id: at, .. }
            | MetadataRecord::Nomination { id: at, .. } = sample
            {
                *at = PartitionId { topic_id: id, partition: 3 };
            }
        }
        let check_snapshot = |image: &MetadataImage, last: &MetadataRecord| {
            let mut rebuilt = MetadataImage::default();
            assert_eq!(image.to_records().iter().try_for_each(|it| rebuilt.apply(it)), Ok(()), "after {last:?}");
            assert_eq!(&rebuilt, image, "after {last:?}");
        };
        let mut image = MetadataImage::default();
        for record in records.iter().chain(&samples) {
            assert_eq!(image.apply(record), Ok(()), "{record:?}");
            check_snapshot(&image, record);
            let mut without_topic = image.clone();
            assert_eq!(without_topic.apply(&MetadataRecord::RemoveTopic { id }), Ok(()));
            check_snapshot(&without_topic, record);
        }
    }

    #[test]
    fn only_dynamic_broker_configs_are_taken_from_the_metadata() {
        let mut image = MetadataImage::default();
        for (broker, name, value) in [
            (None, "super.users", "User:eve"),
            (Some(1), "authorizer.class.name", ""),
            (None, "socket.request.max.bytes", "1"),
            (None, "listener.name.ssl.ssl.truststore.certificates", "x"),
            (None, "log.retention.ms", "5"),
        ] {
            let record = MetadataRecord::BrokerConfig { broker, name: name.into(), value: Some(value.into()) };
            assert_eq!(image.apply(&record), Ok(()));
        }
        assert_eq!(Vec::from_iter(image.cluster_configs.keys()), ["log.retention.ms"]);
        assert!(image.broker_configs.is_empty());
    }

    #[test]
    fn invalid_configs_are_ignored_unless_they_can_delete_records() {
        let mut image = MetadataImage::default();
        let id = Uuid([1; 16]);
        image.apply(&MetadataRecord::Topic { id, name: "t".to_owned() }).expect("the topic record applies");
        let mut set = |name: &str, value: &str| {
            let (name, value) = (name.to_owned(), Some(value.to_owned()));
            image.apply(&MetadataRecord::TopicConfig { topic_id: id, name, value })
        };
        assert_eq!(set("compression.type", "gzip"), Ok(()));
        assert_eq!(set("compression.type", "of a later version"), Ok(()));
        assert_eq!(set("of.a.later.version", "1"), Ok(()));
        for name in [
            "cleanup.policy",
            "delete.retention.ms",
            "local.retention.bytes",
            "local.retention.ms",
            "min.compaction.lag.ms",
            "remote.storage.enable",
            "retention.bytes",
            "retention.ms",
            "retention.of.a.later.version",
            "retention.time",
            "unclean.leader.election.enable",
        ] {
            assert!(matches!(set(name, "for ever"), Err(ApplyError::InvalidConfig(_))), "{name}");
        }
        assert_eq!(image.topics.get(&id).expect("the topic exists").configs, BTreeMap::new());

        let mut set_default = |name| image.set_broker_config(None, name, Some("for ever"));
        assert_eq!(set_default("log.segment.bytes"), Ok(()));
        for name in ["log.retention.ms", "log.cleaner.min.compaction.lag.ms", "internal.topic.min.retention.ms"] {
            assert!(matches!(set_default(name), Err(ApplyError::InvalidConfig(_))), "{name}");
        }
    }
}
