//! The metadata image: the state of the cluster at one offset of the metadata log.
//!
//! An image is exactly the result of applying the records in order. A published image is immutable. Its successor
//! shares all unchanged data, so the cost of an update is proportional to the change. Each core holds the latest image
//! that it has applied. This module does no I/O.

mod apply;
mod changes;
mod sizes;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

pub use apply::ApplyError;
use engine_runtime::ids::PartitionId;
use wire::protocol::Uuid;

use crate::Map;
use crate::acls::Acls;
use crate::brokers::{Broker, NodeInfo, Voter};
use crate::configs::broker_configs::{BrokerValues, Settings};
use crate::configs::resource_configs::ResourceKind;
use crate::degraded::BrokerCondition;
use crate::deleted_names::DeletedNames;
use crate::handovers::Nominations;
use crate::mirrors::Mirrors;
use crate::operations::Operations;
use crate::partitions::PartitionState;
use crate::quotas::Quotas;
use crate::remote::RemoteMetadata;
use crate::schema_ids::SchemaIds;
use crate::scram::{Credentials, Secret};
use crate::slots::ShardCounts;
use crate::tokens::Tokens;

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
    /// The defaults of topic configs among the static configs of each node, by node id. The topic rules need them,
    /// because settings differ between nodes and between starts. Without an entry, a node's defaults are unknown.
    pub static_defaults: Map<i32, BTreeMap<String, String>>,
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
            static_defaults: Map::default(),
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

    /// Returns the configs set for a group or a client metrics subscription.
    #[inline]
    pub fn resource_config(&self, kind: ResourceKind, name: &str) -> Option<&BTreeMap<String, String>> {
        self.resource_configs.get(&(kind, name.to_owned()))
    }

    /// Returns the effective configs of the local broker, whose static settings are `settings`.
    pub fn broker_values<'a>(&'a self, settings: &'a Settings) -> BrokerValues<'a> {
        self.values_of(settings.node_id, settings)
    }

    /// Returns the effective configs of `broker`, assuming that it has the static `settings`.
    pub fn values_of<'a>(&'a self, broker: i32, settings: &'a Settings) -> BrokerValues<'a> {
        BrokerValues::new(settings, self.broker_configs.get(&broker), &self.cluster_configs)
    }

    /// Returns the broker configs from which topics inherit on any `node`. `settings` are those of the local node.
    pub fn values_on<'a>(&'a self, node: i32, settings: &'a Settings) -> BrokerValues<'a> {
        let values = self.values_of(node, settings);
        if node == settings.node_id { values } else { values.with_static(self.static_defaults.get(&node)) }
    }
}

impl Topic {
    /// Creates a topic without partitions or configs.
    pub fn new(name: &str, id: Uuid) -> Topic {
        Topic { name: name.to_owned(), id, partitions: Vec::new(), configs: BTreeMap::new(), allows_receipts: false }
    }
}

/// Returns the key used to detect topic names that collide in metrics: the name with '.' replaced by '_', and the name
/// itself. Returns `None` for a name with neither character, which cannot collide.
fn metric_name(name: &str) -> Option<(String, String)> {
    name.contains(['.', '_']).then(|| (name.replace('.', "_"), name.to_owned()))
}

#[cfg(test)]
mod tests {
    use engine_runtime::link::field::Field;

    use engine_runtime::version::Version;

    use super::*;
    use crate::records::MetadataRecord;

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
