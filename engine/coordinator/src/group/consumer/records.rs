//! The log records of a consumer group. Every change to the group's persistent state is one record.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use wire::protocol::data::consumer_group_current_member_assignment_value::{
    ConsumerGroupCurrentMemberAssignmentValue, TopicPartitions,
};
use wire::protocol::data::consumer_group_member_metadata_value::{
    ClassicMemberMetadata, ClassicProtocol, ConsumerGroupMemberMetadataValue,
};
use wire::protocol::data::consumer_group_regular_expression_value::ConsumerGroupRegularExpressionValue;
use wire::protocol::data::consumer_group_target_assignment_member_value::{
    ConsumerGroupTargetAssignmentMemberValue, TopicPartition,
};
use wire::protocol::data::{
    ConsumerGroupCurrentMemberAssignmentKey, ConsumerGroupMemberMetadataKey, ConsumerGroupMetadataKey,
    ConsumerGroupMetadataValue, ConsumerGroupRegularExpressionKey, ConsumerGroupTargetAssignmentMemberKey,
    ConsumerGroupTargetAssignmentMetadataKey, ConsumerGroupTargetAssignmentMetadataValue,
};
use wire::protocol::value::{decode_key, decode_value, encode_key};
use wire::protocol::{DecodeError, RecordData, Uuid};

use super::{Assignment, ClassicMetadata, ConsumerDetails, ConsumerGroup, CurrentAssignment, MemberMetadata};
use crate::Record;
use crate::group::Client;
use crate::group::membership::MemberState;
use crate::group::records::{self, STRINGS_FIT, assignment, impl_change_codec, impl_partition_targets, value};
use crate::group::subscriptions::TopicNames;

/// A state change of a consumer group, stored as one record.
pub(crate) type Change = records::Change<Uuid, ConsumerDetails, ConsumerChange>;

impl_partition_targets!(ConsumerGroupTargetAssignmentMemberValue, TopicPartition);
impl_change_codec! {
    group: (ConsumerGroupMetadataKey, ConsumerGroupMetadataValue),
    member: (ConsumerGroupMemberMetadataKey, metadata_value, metadata_of),
    target_epoch: (ConsumerGroupTargetAssignmentMetadataKey, ConsumerGroupTargetAssignmentMetadataValue),
    target: (ConsumerGroupTargetAssignmentMemberKey, target_value, target_of),
    current: (ConsumerGroupCurrentMemberAssignmentKey, current_value, current_of),
    specific: ConsumerChange,
}

/// A persisted change of group state that only consumer groups have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConsumerChange {
    /// Stores which topics match a subscription regex. Holds the regex, the topic names, and the time of matching in
    /// milliseconds since the Unix epoch.
    Regex(String, Arc<TopicNames>, i64),
    /// Deletes the stored topic list of a subscription regex that no member uses any more.
    RegexTombstone(String),
}

fn regex_key(group: &str, regex: &str) -> Bytes {
    let key = ConsumerGroupRegularExpressionKey { group_id: group.into(), regular_expression: regex.into() };
    encode_key(&key).expect(STRINGS_FIT)
}

impl ConsumerChange {
    fn record(&self, group: &str) -> Record {
        let (key, value) = match self {
            ConsumerChange::Regex(regex, topics, timestamp) => {
                let content = ConsumerGroupRegularExpressionValue {
                    topics: topics.iter().map(Into::into).collect(),
                    version: 0,
                    timestamp: *timestamp,
                };
                (regex_key(group, regex), value(&content))
            }
            ConsumerChange::RegexTombstone(regex) => (regex_key(group, regex), None),
        };
        Record { key, value }
    }

    fn read(
        record_type: i16,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<(String, ConsumerChange)>, DecodeError> {
        if record_type != ConsumerGroupRegularExpressionKey::RECORD_TYPE {
            return Ok(None);
        }
        let key: ConsumerGroupRegularExpressionKey<'_> = decode_key(key)?;
        let regex = key.regular_expression.into_owned();
        let change = match value {
            Some(value) => {
                let value: ConsumerGroupRegularExpressionValue<'_> = decode_value(value)?;
                let topics = Arc::new(value.topics.iter().map(|topic| &**topic).collect());
                ConsumerChange::Regex(regex, topics, value.timestamp)
            }
            None => ConsumerChange::RegexTombstone(regex),
        };
        Ok(Some((key.group_id.into_owned(), change)))
    }
}

fn metadata_value(metadata: &MemberMetadata) -> ConsumerGroupMemberMetadataValue<'_> {
    let classic = metadata.details.classic.as_ref().map(|classic| ClassicMemberMetadata {
        session_timeout_ms: classic.session_timeout_ms,
        supported_protocols: classic
            .protocols
            .iter()
            .map(|(name, metadata)| ClassicProtocol { name: name.as_str().into(), metadata: (&metadata[..]).into() })
            .collect(),
    });
    ConsumerGroupMemberMetadataValue {
        instance_id: metadata.instance_id.as_deref().map(Into::into),
        rack_id: metadata.rack_id.as_deref().map(Into::into),
        client_id: metadata.client.id.as_str().into(),
        client_host: metadata.client.host.as_str().into(),
        subscribed_topic_names: metadata.subscribed.iter().map(Into::into).collect(),
        subscribed_topic_regex: metadata.details.regex.as_deref().map(Into::into),
        rebalance_timeout_ms: metadata.rebalance_timeout_ms,
        server_assignor: metadata.details.assignor.as_deref().map(Into::into),
        classic_member_metadata: classic,
    }
}

fn metadata_of(value: &ConsumerGroupMemberMetadataValue<'_>) -> MemberMetadata {
    // A classic member always has protocols, but a record from another writer may list none.
    let classic = value.classic_member_metadata.as_ref().filter(|classic| !classic.supported_protocols.is_empty());
    let classic = classic.map(|classic| ClassicMetadata {
        session_timeout_ms: classic.session_timeout_ms,
        protocols: classic
            .supported_protocols
            .iter()
            .map(|protocol| (protocol.name.to_string(), Bytes::copy_from_slice(&protocol.metadata)))
            .collect(),
    });
    MemberMetadata {
        instance_id: value.instance_id.as_deref().map(str::to_owned),
        rack_id: value.rack_id.as_deref().map(str::to_owned),
        client: Client { id: value.client_id.to_string(), host: value.client_host.to_string() },
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        subscribed: Arc::new(value.subscribed_topic_names.iter().map(|topic| &**topic).collect()),
        details: ConsumerDetails {
            regex: value.subscribed_topic_regex.as_deref().filter(|regex| !regex.is_empty()).map(str::to_owned),
            assignor: value.server_assignor.as_deref().map(str::to_owned),
            classic,
        },
    }
}

fn current_value(current: &CurrentAssignment) -> ConsumerGroupCurrentMemberAssignmentValue {
    let partitions = |assignment: &Assignment| {
        let topic = |(topic_id, partitions): (&Uuid, &BTreeSet<i32>)| TopicPartitions {
            topic_id: *topic_id,
            partitions: partitions.iter().copied().collect(),
            assignment_epochs: current.stored_epochs(topic_id, partitions),
        };
        assignment.iter().map(topic).collect()
    };
    ConsumerGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        state: current.state as i8,
        assigned_partitions: partitions(&current.assigned),
        partitions_pending_revocation: partitions(&current.revoking),
    }
}

fn current_of(value: ConsumerGroupCurrentMemberAssignmentValue) -> CurrentAssignment {
    let mut epochs = CurrentAssignment::default();
    for topic in value.assigned_partitions.iter().chain(&value.partitions_pending_revocation) {
        epochs.restore_epochs(topic.topic_id, &topic.partitions, topic.assignment_epochs.as_ref());
    }
    let partitions =
        |topics: Vec<TopicPartitions>| assignment(topics.into_iter().map(|topic| (topic.topic_id, topic.partitions)));
    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: MemberState::from_code(value.state),
        assigned: partitions(value.assigned_partitions),
        revoking: partitions(value.partitions_pending_revocation),
        ..epochs
    }
}

impl ConsumerGroup {
    /// Returns the group's first regex within `from`, and the record of the topics that match it.
    pub(crate) fn first_regex_record(&self, from: Bound<&str>, now_ms: i64) -> Option<(&str, Record)> {
        let (regex, entry) = self.protocol.regexes.range::<str, _>((from, Bound::Unbounded)).next()?;
        Some((regex.as_str(), ConsumerChange::Regex(regex.clone(), entry.topics.clone(), now_ms).record(&self.id)))
    }
}
