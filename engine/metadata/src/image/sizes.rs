//! Estimates the memory that each record adds to an image.

use super::MetadataImage;
use crate::acls::AclBinding;
use crate::records::MetadataRecord;
use crate::tokens::DelegationToken;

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

impl MetadataImage {
    /// Returns the part of `setting_bytes` that the configs of the topic `name` use.
    #[inline]
    pub fn config_bytes_of(&self, name: &str) -> usize {
        self.names.get(name).map_or(0, |id| self.bytes_of(&MetadataRecord::RemoveTopic { id: *id }))
    }

    /// Estimates the memory, in bytes, of the existing entries that `record` would replace or remove. Only configs,
    /// ACLs, client quotas and credentials are counted.
    pub(super) fn bytes_of(&self, record: &MetadataRecord) -> usize {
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
            | MetadataRecord::StaticDefaults { .. }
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
}
