//! Summarizes which parts of the cluster metadata an update changes, so that code reacting to the update needs to
//! examine only those parts.

use std::collections::BTreeSet;

use super::configs::resource_configs::ResourceKind;
use super::image::MetadataImage;
use super::records::MetadataRecord;
use crate::protocol::Uuid;

/// The parts of the cluster metadata that changed between two versions (images).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataDelta {
    /// The ids of the topics that were created, changed or deleted.
    pub topics: BTreeSet<Uuid>,
    /// Whether broker configs changed, which may change the effective configs of topics.
    pub has_broker_configs: bool,
    /// Whether any broker's registration, fenced status or drain may have changed. Partition leaders must be told of
    /// this even if no partition changed.
    pub has_brokers: bool,
    /// The ids of the groups whose configs changed.
    pub groups: BTreeSet<String>,
    /// The topic id and index of each partition whose remote pointer changed.
    pub pointers: BTreeSet<(Uuid, i32)>,
}

impl MetadataDelta {
    /// Merges a later delta into this one.
    pub(crate) fn merge(&mut self, later: &MetadataDelta) {
        let MetadataDelta { topics, has_broker_configs, has_brokers, groups, pointers } = later;
        self.pointers.extend(pointers);
        self.topics.extend(topics);
        self.has_broker_configs |= has_broker_configs;
        self.has_brokers |= has_brokers;
        self.groups.extend(groups.iter().cloned());
    }

    /// Marks as changed everything that may differ between two versions of the metadata. Used when a node loads a
    /// snapshot and so never sees the individual records in between.
    pub(crate) fn add_image_diff(&mut self, before: &MetadataImage, after: &MetadataImage) {
        for (one, other) in [(before, after), (after, before)] {
            self.topics
                .extend(one.topics.iter().filter(|(id, topic)| other.topics.get(id) != Some(topic)).map(|(id, _)| *id));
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
    pub(crate) fn add_record(&mut self, record: &MetadataRecord) {
        match record {
            MetadataRecord::Topic { id, .. } | MetadataRecord::RemoveTopic { id } => {
                self.topics.insert(*id);
            }
            MetadataRecord::Partition { topic_id, .. }
            | MetadataRecord::Move { topic_id, .. }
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
            | MetadataRecord::NodeMode { .. } => self.has_brokers = true,
            MetadataRecord::OperationProgress { progress, .. } => self.has_brokers |= progress.state.is_finished(),
            MetadataRecord::ResourceConfig { kind: ResourceKind::Group, resource, .. } => {
                self.groups.insert(resource.clone());
            }
            // Shards derive no state from these records; they read the image on demand.
            MetadataRecord::Cluster { .. }
            | MetadataRecord::ChosenClusterId { .. }
            | MetadataRecord::Voter { .. }
            | MetadataRecord::NodeInfo { .. }
            | MetadataRecord::ProducerIds { .. }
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
            | MetadataRecord::ResourceConfig { kind: ResourceKind::ClientMetrics, .. } => {}
        }
    }
}
