//! What records change of an image, so that whoever follows images looks at that alone.

use std::collections::BTreeSet;

use super::configs::resource_configs::ResourceKind;
use super::image::MetadataImage;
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
    /// Adds a later one.
    pub(crate) fn add(&mut self, later: &MetadataDelta) {
        let MetadataDelta { topics, has_broker_configs, has_brokers, groups } = later;
        self.topics.extend(topics);
        self.has_broker_configs |= has_broker_configs;
        self.has_brokers |= has_brokers;
        self.groups.extend(groups.iter().cloned());
    }

    /// Adds all that may differ between two images, where a snapshot stands for the records between them.
    pub(crate) fn note_jump(&mut self, before: &MetadataImage, after: &MetadataImage) {
        for (one, other) in [(before, after), (after, before)] {
            self.topics
                .extend(one.topics.iter().filter(|(id, topic)| other.topics.get(id) != Some(topic)).map(|(id, _)| *id));
            let configs =
                one.resource_configs.iter().filter(|(key, values)| other.resource_configs.get(key) != Some(values));
            let of_groups = configs.filter(|((kind, _), _)| *kind == ResourceKind::Group);
            self.groups.extend(of_groups.map(|((_, group), _)| group.clone()));
        }
        (self.has_broker_configs, self.has_brokers) = (true, true);
    }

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
            MetadataRecord::RegisterBroker(_)
            | MetadataRecord::BrokerStanding { .. }
            | MetadataRecord::UnregisterBroker { .. } => self.has_brokers = true,
            MetadataRecord::ResourceConfig { kind: ResourceKind::Group, resource, .. } => {
                self.groups.insert(resource.clone());
            }
            // No core derives anything from these that it would have to change: it looks them up in the image when it needs them.
            MetadataRecord::Cluster { .. }
            | MetadataRecord::Voter { .. }
            | MetadataRecord::Profile { .. }
            | MetadataRecord::ProducerIds { .. }
            | MetadataRecord::Acl { .. }
            | MetadataRecord::ClientQuota { .. }
            | MetadataRecord::ScramCredential { .. }
            | MetadataRecord::ScramSecret(_)
            | MetadataRecord::DelegationToken { .. }
            | MetadataRecord::Feature { .. }
            | MetadataRecord::ResourceConfig { kind: ResourceKind::ClientMetrics, .. } => {}
        }
    }
}
