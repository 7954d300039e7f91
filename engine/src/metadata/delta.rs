//! What records change of an image, so that whoever follows images looks at that alone.

use std::collections::BTreeSet;

use super::configs::resource_configs::ResourceKind;
use super::records::MetadataRecord;
use crate::protocol::Uuid;

/// What is not the same in two images.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataDelta {
    /// Topics that were made, changed or removed.
    pub topics: BTreeSet<Uuid>,
    /// Whether anything was set for brokers: topics may have other values in force.
    pub has_broker_configs: bool,
    /// Whether a broker has registered, or was fenced or unfenced. Leaders have to learn that, also if no partition has changed.
    pub has_brokers: bool,
    /// Groups of which settings were changed.
    pub groups: BTreeSet<String>,
}

impl MetadataDelta {
    /// Adds the change of one record.
    pub(crate) fn note(&mut self, record: &MetadataRecord) {
        match record {
            MetadataRecord::Topic { id, .. } | MetadataRecord::RemoveTopic { id } => {
                self.topics.insert(*id);
            }
            MetadataRecord::Partition { topic_id, .. } | MetadataRecord::TopicConfig { topic_id, .. } => {
                self.topics.insert(*topic_id);
            }
            MetadataRecord::BrokerConfig { .. } => self.has_broker_configs = true,
            MetadataRecord::RegisterBroker(_) | MetadataRecord::BrokerStanding { .. } => self.has_brokers = true,
            MetadataRecord::ResourceConfig { kind: ResourceKind::Group, resource, .. } => {
                self.groups.insert(resource.clone());
            }
            // No core derives anything from these that it would have to change: it looks them up in the image when it needs them.
            MetadataRecord::Cluster { .. }
            | MetadataRecord::ProducerIds { .. }
            | MetadataRecord::Acl { .. }
            | MetadataRecord::ClientQuota { .. }
            | MetadataRecord::ScramCredential { .. }
            | MetadataRecord::Feature { .. }
            | MetadataRecord::ResourceConfig { kind: ResourceKind::ClientMetrics, .. } => {}
        }
    }
}
