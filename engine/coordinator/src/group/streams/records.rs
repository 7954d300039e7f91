//! The log records of a streams group. Every change to the group's persistent state is one record.

use std::sync::Arc;

use wire::protocol::data::streams_group_current_member_assignment_value::{
    StreamsGroupCurrentMemberAssignmentValue, TaskIds,
};
use wire::protocol::data::streams_group_member_metadata_value::{Endpoint, KeyValue, StreamsGroupMemberMetadataValue};
use wire::protocol::data::streams_group_target_assignment_member_value::{
    StreamsGroupTargetAssignmentMemberValue, TaskIds as TargetTaskIds,
};
use wire::protocol::data::{
    StreamsGroupCurrentMemberAssignmentKey, StreamsGroupMemberMetadataKey, StreamsGroupMetadataKey,
    StreamsGroupMetadataValue, StreamsGroupTargetAssignmentMemberKey, StreamsGroupTargetAssignmentMetadataKey,
    StreamsGroupTargetAssignmentMetadataValue, StreamsGroupTopologyKey, StreamsGroupTopologyValue,
};
use wire::protocol::value::{decode_key, decode_value, encode_key};
use wire::protocol::{DecodeError, IntoStatic, RecordData};

use super::topology::Topology;
use super::{
    CurrentAssignment, MemberMetadata, ROLES, Role, StreamsDetails, TaskSet, Tasks, collect_tasks, list_tasks,
};
use crate::Record;
use crate::group::Client;
use crate::group::membership::MemberState;
use crate::group::records::{self, STRINGS_FIT, assignment, impl_change_codec, value};

/// A state change of a streams group, stored as one record.
pub(crate) type Change = records::Change<TaskSet, StreamsDetails, StreamsChange>;

impl_change_codec! {
    group: (StreamsGroupMetadataKey, StreamsGroupMetadataValue),
    member: (StreamsGroupMemberMetadataKey, metadata_value, metadata_of),
    target_epoch: (StreamsGroupTargetAssignmentMetadataKey, StreamsGroupTargetAssignmentMetadataValue),
    target: (StreamsGroupTargetAssignmentMemberKey, target_value, target_of),
    current: (StreamsGroupCurrentMemberAssignmentKey, current_value, current_of),
    specific: StreamsChange,
}

/// Sets the group's topology, or deletes it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StreamsChange(pub(super) Option<Arc<Topology>>);

impl StreamsChange {
    fn record(&self, group: &str) -> Record {
        let key = encode_key(&StreamsGroupTopologyKey { group_id: group.into() }).expect(STRINGS_FIT);
        Record { key, value: self.0.as_ref().and_then(|topology| value(topology.value())) }
    }

    /// A topology that this build would refuse is read as deleted, which makes the members rejoin.
    fn read(kind: i16, key: &[u8], value: Option<&[u8]>) -> Result<Option<(String, StreamsChange)>, DecodeError> {
        if kind != StreamsGroupTopologyKey::RECORD_TYPE {
            return Ok(None);
        }
        let key: StreamsGroupTopologyKey<'_> = decode_key(key)?;
        let value = value.map(decode_value::<StreamsGroupTopologyValue<'_>>).transpose()?;
        let topology = value.and_then(|value| Topology::new(value.into_static()).ok());
        Ok(Some((key.group_id.into_owned(), StreamsChange(topology.map(Arc::new)))))
    }
}

fn metadata_value(metadata: &MemberMetadata) -> StreamsGroupMemberMetadataValue<'_> {
    let StreamsDetails { topology_epoch, process_id, endpoint, tags } = &metadata.details;
    StreamsGroupMemberMetadataValue {
        instance_id: metadata.instance_id.as_deref().map(Into::into),
        rack_id: metadata.rack_id.as_deref().map(Into::into),
        client_id: metadata.client.id.as_str().into(),
        client_host: metadata.client.host.as_str().into(),
        rebalance_timeout_ms: metadata.rebalance_timeout_ms,
        topology_epoch: *topology_epoch,
        process_id: process_id.into(),
        user_endpoint: endpoint.as_ref().map(|(host, port)| Endpoint { host: host.into(), port: *port }),
        client_tags: tags.iter().map(|(key, value)| KeyValue { key: key.into(), value: value.into() }).collect(),
    }
}

fn metadata_of(value: &StreamsGroupMemberMetadataValue<'_>) -> MemberMetadata {
    MemberMetadata {
        instance_id: value.instance_id.as_deref().map(str::to_owned),
        rack_id: value.rack_id.as_deref().map(str::to_owned),
        client: Client { id: value.client_id.to_string(), host: value.client_host.to_string() },
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        subscribed: Arc::default(),
        details: StreamsDetails {
            topology_epoch: value.topology_epoch,
            process_id: value.process_id.to_string(),
            endpoint: value.user_endpoint.as_ref().map(|it| (it.host.to_string(), it.port)),
            tags: value.client_tags.iter().map(|tag| (tag.key.to_string(), tag.value.to_string())).collect(),
        },
    }
}

fn target_value(target: &Tasks) -> StreamsGroupTargetAssignmentMemberValue<'static> {
    let [active_tasks, standby_tasks, warmup_tasks] = ROLES.map(|role| list_tasks!(target, role, TargetTaskIds));
    StreamsGroupTargetAssignmentMemberValue { active_tasks, standby_tasks, warmup_tasks }
}

fn target_of(value: StreamsGroupTargetAssignmentMemberValue<'_>) -> Tasks {
    collect_tasks!([&value.active_tasks, &value.standby_tasks, &value.warmup_tasks])
}

fn current_value(current: &CurrentAssignment) -> StreamsGroupCurrentMemberAssignmentValue<'_> {
    let list = |tasks: &Tasks, role| {
        let sets = tasks.iter().filter(|(set, _)| set.role == role);
        Vec::from_iter(sets.map(|(set, partitions)| TaskIds {
            subtopology_id: set.subtopology.to_string().into(),
            partitions: partitions.iter().copied().collect(),
            assignment_epochs: current.stored_epochs(set, partitions),
        }))
    };
    StreamsGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        // The codes of streams groups begin with 1.
        state: current.state as i8 + 1,
        active_tasks: list(&current.assigned, Role::Active),
        standby_tasks: list(&current.assigned, Role::Standby),
        warmup_tasks: list(&current.assigned, Role::Warmup),
        active_tasks_pending_revocation: list(&current.revoking, Role::Active),
        standby_tasks_pending_revocation: list(&current.revoking, Role::Standby),
        warmup_tasks_pending_revocation: list(&current.revoking, Role::Warmup),
    }
}

fn current_of(value: StreamsGroupCurrentMemberAssignmentValue<'_>) -> CurrentAssignment {
    let mut current = CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: MemberState::from_code(value.state.wrapping_sub(1)),
        assigned: collect_tasks!([&value.active_tasks, &value.standby_tasks, &value.warmup_tasks]),
        revoking: collect_tasks!([
            &value.active_tasks_pending_revocation,
            &value.standby_tasks_pending_revocation,
            &value.warmup_tasks_pending_revocation,
        ]),
        ..Default::default()
    };
    for it in value.active_tasks.iter().chain(&value.active_tasks_pending_revocation) {
        let set = TaskSet { role: Role::Active, subtopology: (*it.subtopology_id).into() };
        current.restore_epochs(set, &it.partitions, it.assignment_epochs.as_ref());
    }
    current
}
