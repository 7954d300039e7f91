//! Applies a record to an image.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::ids::PartitionId;
use thiserror::Error;
use wire::protocol::Uuid;

use super::{MetadataImage, Topic, metric_name};
use crate::configs::resource_configs::{self, ResourceKind};
use crate::configs::{broker_configs, dynamic_configs, topic_configs};
use crate::degraded::BrokerCondition;
use crate::operations::NodeMode;
use crate::partitions::PartitionState;
use crate::records::MetadataRecord;
use crate::scram::{ScramCredential, ScramMechanism};
use crate::{deleted_names, quotas, replace};

/// The maximum number of recently deleted topic ids kept in the metadata. After a crash, a broker uses them to
/// recognize directories that it had not finished removing. The limit must therefore exceed the number of topics
/// deleted at one time.
const MAX_DELETED_TOPIC_IDS: usize = 10_000;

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
            MetadataRecord::StaticDefaults { id, configs } => {
                // A later release may accept values that this one cannot parse.
                let mut configs = configs.clone();
                configs.retain(|name, value| {
                    broker_configs::check_dynamic(&[(name.clone(), value.clone())].into()).is_ok()
                });
                self.static_defaults.insert_mut(*id, configs);
            }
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
            self.static_defaults.remove_mut(&id);
        }
    }

    /// Returns true if [`MetadataImage::deleted`] is certain to list every topic ever deleted. That holds until the
    /// list reaches its size limit, after which old ids are dropped.
    #[inline]
    pub fn knows_all_deletions(&self) -> bool {
        self.deleted.len() < MAX_DELETED_TOPIC_IDS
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

    pub(super) fn set_broker_config(
        &mut self,
        broker: Option<i32>,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), ApplyError> {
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
