//! Notes in a [`MetadataDelta`] what a record or a new image changes.

use engine_runtime::ids::PartitionId;

use super::MetadataImage;
use crate::configs::resource_configs::ResourceKind;
use crate::delta::MetadataDelta;
use crate::records::MetadataRecord;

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
            | MetadataRecord::StaticDefaults { .. }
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
