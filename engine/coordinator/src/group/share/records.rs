//! The log records of a share group. Every change to the group's persistent state is one record.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::protocol::data::share_group_current_member_assignment_value::{
    ShareGroupCurrentMemberAssignmentValue, TopicPartitions as AssignedPartitions,
};
use wire::protocol::data::share_group_member_metadata_value::ShareGroupMemberMetadataValue;
use wire::protocol::data::share_group_state_partition_metadata_value::{
    ShareGroupStatePartitionMetadataValue, TopicInfo, TopicPartitionsInfo,
};
use wire::protocol::data::share_group_target_assignment_member_value::{
    ShareGroupTargetAssignmentMemberValue, TopicPartition,
};
use wire::protocol::data::{
    ShareGroupCurrentMemberAssignmentKey, ShareGroupMemberMetadataKey, ShareGroupMetadataKey, ShareGroupMetadataValue,
    ShareGroupStatePartitionMetadataKey, ShareGroupTargetAssignmentMemberKey, ShareGroupTargetAssignmentMetadataKey,
    ShareGroupTargetAssignmentMetadataValue,
};
use wire::protocol::value::{decode_key, decode_value, encode_key};
use wire::protocol::{DecodeError, RecordData, Uuid};

use super::offsets::{StatePartitions, TopicPartitions};
use super::{CurrentAssignment, MemberMetadata};
use crate::Record;
use crate::group::Client;
use crate::group::records::{
    self, STRINGS_FIT, assignment, impl_change_codec, impl_partition_targets, list_partitions, value,
};

/// A state change of a share group, stored as one record.
pub(crate) type Change = records::Change<Uuid, (), ShareChange>;

impl_partition_targets!(ShareGroupTargetAssignmentMemberValue, TopicPartition);
impl_change_codec! {
    group: (ShareGroupMetadataKey, ShareGroupMetadataValue),
    member: (ShareGroupMemberMetadataKey, metadata_value, metadata_of),
    target_epoch: (ShareGroupTargetAssignmentMetadataKey, ShareGroupTargetAssignmentMetadataValue),
    target: (ShareGroupTargetAssignmentMemberKey, target_value, target_of),
    current: (ShareGroupCurrentMemberAssignmentKey, current_value, current_of),
    specific: ShareChange,
}

/// A persisted change of group state that only share groups have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ShareChange {
    /// Sets the group's list of partitions for which the share coordinator stores delivery state.
    Partitions(StatePartitions),
    /// Deletes the group's list of partitions for which the share coordinator stores delivery state.
    PartitionsTombstone,
}

impl ShareChange {
    fn record(&self, group: &str) -> Record {
        let key = encode_key(&ShareGroupStatePartitionMetadataKey { group_id: group.into() }).expect(STRINGS_FIT);
        let value = match self {
            ShareChange::Partitions(partitions) => value(&partitions_value(partitions)),
            ShareChange::PartitionsTombstone => None,
        };
        Record { key, value }
    }

    fn read(record_type: i16, key: &[u8], value: Option<&[u8]>) -> Result<Option<(String, ShareChange)>, DecodeError> {
        if record_type != ShareGroupStatePartitionMetadataKey::RECORD_TYPE {
            return Ok(None);
        }
        let key: ShareGroupStatePartitionMetadataKey<'_> = decode_key(key)?;
        let change = match value {
            Some(value) => ShareChange::Partitions(partitions_of(&decode_value(value)?)),
            None => ShareChange::PartitionsTombstone,
        };
        Ok(Some((key.group_id.into_owned(), change)))
    }
}

fn metadata_value(metadata: &MemberMetadata) -> ShareGroupMemberMetadataValue<'_> {
    ShareGroupMemberMetadataValue {
        rack_id: metadata.rack_id.as_deref().map(Into::into),
        client_id: metadata.client.id.as_str().into(),
        client_host: metadata.client.host.as_str().into(),
        subscribed_topic_names: metadata.subscribed.iter().map(Into::into).collect(),
    }
}

fn metadata_of(value: &ShareGroupMemberMetadataValue<'_>) -> MemberMetadata {
    MemberMetadata {
        rack_id: value.rack_id.as_deref().map(str::to_owned),
        client: Client { id: value.client_id.to_string(), host: value.client_host.to_string() },
        subscribed: Arc::new(value.subscribed_topic_names.iter().map(|topic| &**topic).collect()),
        ..Default::default()
    }
}

fn current_value(current: &CurrentAssignment) -> ShareGroupCurrentMemberAssignmentValue {
    ShareGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        // As in Kafka, share group members are always in the stable state.
        state: 0,
        assigned_partitions: list_partitions!(current.assigned, AssignedPartitions),
    }
}

fn current_of(value: ShareGroupCurrentMemberAssignmentValue) -> CurrentAssignment {
    let partitions = value.assigned_partitions.into_iter();
    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        assigned: assignment(partitions.map(|topic| (topic.topic_id, topic.partitions))),
        ..Default::default()
    }
}

fn partitions_value(known: &StatePartitions) -> ShareGroupStatePartitionMetadataValue<'_> {
    fn topics(known: &BTreeMap<Uuid, TopicPartitions>) -> Vec<TopicPartitionsInfo<'_>> {
        let topic = known.iter().map(|(topic_id, known)| TopicPartitionsInfo {
            topic_id: *topic_id,
            topic_name: known.name.as_str().into(),
            partitions: known.partitions.iter().copied().collect(),
        });
        topic.collect()
    }
    let deleting = known.deleting.iter();
    ShareGroupStatePartitionMetadataValue {
        initializing_topics: topics(&known.initializing),
        initialized_topics: topics(&known.initialized),
        deleting_topics: deleting
            .map(|(topic_id, name)| TopicInfo { topic_id: *topic_id, topic_name: name.as_str().into() })
            .collect(),
    }
}

fn partitions_of(value: &ShareGroupStatePartitionMetadataValue<'_>) -> StatePartitions {
    let topics = |topics: &[TopicPartitionsInfo<'_>]| {
        let topic = |topic: &TopicPartitionsInfo<'_>| {
            let partitions = topic.partitions.iter().copied().collect();
            (topic.topic_id, TopicPartitions { name: topic.topic_name.to_string(), partitions, since_ms: None })
        };
        topics.iter().map(topic).collect()
    };
    let deleting = value.deleting_topics.iter();
    StatePartitions {
        initializing: topics(&value.initializing_topics),
        initialized: topics(&value.initialized_topics),
        deleting: deleting.map(|topic| (topic.topic_id, topic.topic_name.to_string())).collect(),
    }
}
