//! Turns an image back into records, for snapshots and backups.

use std::collections::BTreeMap;

use engine_runtime::version::Version;

use super::{MetadataImage, Topic};
use crate::brokers::Broker;
use crate::operations::Operations;
use crate::records::MetadataRecord;
use crate::remote::RemoteMetadata;
use crate::schema_ids::SchemaIds;
use crate::scram::{ScramCredential, ScramMechanism};

impl MetadataImage {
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
            static_defaults,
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
        records.extend(
            static_defaults
                .iter()
                .map(|(&id, configs)| MetadataRecord::StaticDefaults { id, configs: configs.clone() }),
        );
        for (broker, values) in broker_configs {
            records.extend(broker_records(Some(*broker), values));
        }
        records.extend(broker_records(None, cluster_configs));
        records.extend(deleted.iter().map(|id| MetadataRecord::RemoveTopic { id: *id }));
        if crate::features::version(self) >= Version::V4 {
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
}

impl Topic {
    pub(super) fn to_records(&self) -> Vec<MetadataRecord> {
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
