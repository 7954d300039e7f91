//! The log records of a consumer group. Every change to the group's persistent state is one record.
//!
//! Invariant: live changes and replayed records both go through [`ConsumerGroup::apply`].

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::regexes::RegexEntry;
use super::{
    Assignment, AssignmentEpochs, ClassicMetadata, ConsumerGroup, CurrentAssignment, Member, MemberMetadata,
    MemberState,
};
use crate::coordinator::group::Client;
use crate::coordinator::group::records::{
    self, MEMBER_BYTES, STRINGS_FIT, assignment, assignment_bytes, impl_change_codec, snapshot_members, value,
};
use crate::coordinator::group::subscriptions::TopicNames;
use crate::coordinator::snapshots::SnapshotChunk;
use crate::coordinator::{Record, Step};
use crate::protocol::data::consumer_group_current_member_assignment_value::{
    ConsumerGroupCurrentMemberAssignmentValue, TopicPartitions,
};
use crate::protocol::data::consumer_group_member_metadata_value::{
    ClassicMemberMetadata, ClassicProtocol, ConsumerGroupMemberMetadataValue,
};
use crate::protocol::data::consumer_group_regular_expression_value::ConsumerGroupRegularExpressionValue;
use crate::protocol::data::consumer_group_target_assignment_member_value::{
    ConsumerGroupTargetAssignmentMemberValue, TopicPartition,
};
use crate::protocol::data::{
    ConsumerGroupCurrentMemberAssignmentKey, ConsumerGroupMemberMetadataKey, ConsumerGroupMetadataKey,
    ConsumerGroupMetadataValue, ConsumerGroupRegularExpressionKey, ConsumerGroupTargetAssignmentMemberKey,
    ConsumerGroupTargetAssignmentMetadataKey, ConsumerGroupTargetAssignmentMetadataValue,
};
use crate::protocol::value::{decode_key, decode_value, encode_key};
use crate::protocol::{DecodeError, RecordData, Uuid};

/// A state change of a consumer group, stored as one record.
pub(crate) type Change = records::Change<MemberMetadata, CurrentAssignment, ConsumerChange>;

impl_change_codec! {
    group: (ConsumerGroupMetadataKey, ConsumerGroupMetadataValue),
    member: (ConsumerGroupMemberMetadataKey, metadata_value, metadata_of),
    target_epoch: (ConsumerGroupTargetAssignmentMetadataKey, ConsumerGroupTargetAssignmentMetadataValue),
    target: (ConsumerGroupTargetAssignmentMemberKey, ConsumerGroupTargetAssignmentMemberValue, TopicPartition),
    current: (ConsumerGroupCurrentMemberAssignmentKey, current_value, current_of),
    specific: ConsumerChange,
}

/// A persisted change of group state that exists for consumer groups but not for share groups.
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
    let classic = metadata.classic.as_ref().map(|classic| ClassicMemberMetadata {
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
        subscribed_topic_regex: metadata.regex.as_deref().map(Into::into),
        rebalance_timeout_ms: metadata.rebalance_timeout_ms,
        server_assignor: metadata.assignor.as_deref().map(Into::into),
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
        regex: value.subscribed_topic_regex.as_deref().filter(|regex| !regex.is_empty()).map(str::to_owned),
        assignor: value.server_assignor.as_deref().map(str::to_owned),
        classic,
    }
}

fn current_value(current: &CurrentAssignment) -> ConsumerGroupCurrentMemberAssignmentValue {
    let partitions = |assignment: &Assignment| {
        let topic = |(topic_id, partitions): (&Uuid, &BTreeSet<i32>)| TopicPartitions {
            topic_id: *topic_id,
            partitions: partitions.iter().copied().collect(),
            assignment_epochs: current
                .assignment_epochs
                .get(topic_id)
                .and_then(|epochs| partitions.iter().map(|partition| epochs.get(partition).copied()).collect()),
        };
        assignment.iter().map(topic).collect()
    };
    ConsumerGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        state: current.state.code(),
        assigned_partitions: partitions(&current.assigned),
        partitions_pending_revocation: partitions(&current.revoking),
    }
}

fn current_of(value: ConsumerGroupCurrentMemberAssignmentValue) -> CurrentAssignment {
    let mut assignment_epochs = AssignmentEpochs::new();
    for topic in value.assigned_partitions.iter().chain(&value.partitions_pending_revocation) {
        if let Some(epochs) = &topic.assignment_epochs {
            let epochs = topic.partitions.iter().copied().zip(epochs.iter().copied());
            assignment_epochs.entry(topic.topic_id).or_default().extend(epochs);
        }
    }
    let partitions =
        |topics: Vec<TopicPartitions>| assignment(topics.into_iter().map(|topic| (topic.topic_id, topic.partitions)));
    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: MemberState::from_code(value.state),
        assigned: partitions(value.assigned_partitions),
        revoking: partitions(value.partitions_pending_revocation),
        assignment_epochs,
    }
}

impl ConsumerGroup {
    /// Applies a change to the in-memory state.
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Group { epoch, hash } => (self.epoch, self.hash) = (epoch, hash),
            // The coordinator removes the group itself.
            Change::GroupTombstone => {}
            Change::Member(id, metadata) => {
                // A member may return with a different instance id, which releases the former one.
                let former = self.members.get(&id).and_then(|member| member.metadata.instance_id.clone());
                if let Some(former) = former.filter(|former| self.instances.get(former) == Some(&id)) {
                    self.instances.remove(&former);
                }
                if let Some(instance) = &metadata.instance_id {
                    self.instances.insert(instance.clone(), id.clone());
                }
                let member = self.members.entry(id).or_default();
                self.subscribed.replace(&member.metadata.subscribed, &metadata.subscribed);
                member.metadata = metadata;
            }
            Change::MemberTombstone(id) => {
                self.set_current_assignment(&id, CurrentAssignment::default());
                let Some(Member { metadata, .. }) = self.members.remove(&id) else { return };
                self.subscribed.replace(&metadata.subscribed, &TopicNames::default());
                if let Some(instance) = metadata.instance_id
                    && self.instances.get(&instance) == Some(&id)
                {
                    self.instances.remove(&instance);
                }
            }
            Change::TargetEpoch(epoch) => self.assignment_epoch = epoch,
            Change::TargetEpochTombstone => self.assignment_epoch = 0,
            Change::Target(id, target) => drop(self.targets.insert(id, target)),
            Change::TargetTombstone(id) => drop(self.targets.remove(&id)),
            Change::Current(id, current) => self.set_current_assignment(&id, current),
            Change::CurrentTombstone(id) => self.set_current_assignment(&id, CurrentAssignment::default()),
            Change::Specific(ConsumerChange::Regex(regex, topics, _)) => {
                let before = self.regexes.insert(regex, RegexEntry::new(topics.clone()));
                self.subscribed.replace(&before.map(|entry| entry.topics).unwrap_or_default(), &topics);
            }
            Change::Specific(ConsumerChange::RegexTombstone(regex)) => {
                let before = self.regexes.remove(&regex).map(|entry| entry.topics).unwrap_or_default();
                self.subscribed.replace(&before, &TopicNames::default());
            }
        }
    }

    /// Returns the group's first regex within `from`, and the record of the topics that match it.
    pub(in crate::coordinator) fn first_regex_record(&self, from: Bound<&str>, now_ms: i64) -> Option<(&str, Record)> {
        let (regex, entry) = self.regexes.range::<str, _>((from, Bound::Unbounded)).next()?;
        Some((regex.as_str(), ConsumerChange::Regex(regex.clone(), entry.topics.clone(), now_ms).record(&self.id)))
    }

    /// Writes the group's state except its regexes to the log again, so that its older records can be deleted. The
    /// records are queued in `step`: first the group-level ones, then the members in id order.
    ///
    /// A large group takes several calls, because `chunk` limits how much one call writes. Returns the id of the last
    /// member written, to be passed as `after` in the next call. Returns `None` when the group is complete.
    pub(in crate::coordinator) fn write_snapshot(
        &self,
        after: Option<&str>,
        chunk: &mut SnapshotChunk,
        step: &mut Step,
    ) -> Option<String> {
        let mut push = |chunk: &mut SnapshotChunk, change: Change| chunk.push(step, change.record(&self.id));
        if after.is_none() {
            push(chunk, Change::Group { epoch: self.epoch, hash: self.hash });
            push(chunk, Change::TargetEpoch(self.assignment_epoch));
        }
        let member_state = |member: &Member| (member.metadata.clone(), member.current.clone());
        snapshot_members(&self.members, &self.targets, after, chunk, member_state, push)
    }

    /// Returns the estimated size of the group's records, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        let text = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        let members = self.members.values().map(|member| {
            let MemberMetadata { instance_id, rack_id, client, subscribed, regex, classic, .. } = &member.metadata;
            let protocols = classic.iter().flat_map(|classic| &classic.protocols);
            text(instance_id)
                + text(rack_id)
                + text(regex)
                + client.id.len()
                + client.host.len()
                + subscribed.record_bytes()
                + protocols.map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
                + assignment_bytes(&member.current.assigned)
                + assignment_bytes(&member.current.revoking)
                + member.current.assignment_epochs.values().map(|epochs| 8 * epochs.len()).sum::<usize>()
                + 3 * (self.id.len() + MEMBER_BYTES)
        });
        let expressions = self.regexes.iter().map(|(regex, expression)| regex.len() + expression.topics.record_bytes());
        (members.chain(expressions).chain(self.targets.values().map(assignment_bytes)).sum::<usize>() + MEMBER_BYTES)
            as u64
    }

    /// Replaces a member's current assignment and updates the index of partition owners.
    fn set_current_assignment(&mut self, id: &str, current: CurrentAssignment) {
        let Some(member) = self.members.get_mut(id) else { return };
        let before = std::mem::replace(&mut member.current, current);
        for (topic, partitions) in before.assigned.iter().chain(&before.revoking) {
            let Some(owners) = self.owners.get_mut(topic) else { continue };
            for partition in partitions {
                if owners.get(partition).is_some_and(|owner| **owner == *id) {
                    owners.remove(partition);
                }
            }
            if owners.is_empty() {
                self.owners.remove(topic);
            }
        }
        let shared = Arc::<str>::from(id);
        let owner = || {
            if planted!(CopiesMemberIdPerPartition) {
                return Arc::from(id);
            }
            shared.clone()
        };
        for (topic, partitions) in member.current.assigned.iter().chain(&member.current.revoking) {
            let owners = self.owners.entry(*topic).or_default();
            owners.extend(partitions.iter().map(|partition| (*partition, owner())));
        }
    }
}
