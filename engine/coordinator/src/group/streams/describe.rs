//! Handles StreamsGroupDescribe.

use wire::protocol::ErrorCode;
use wire::protocol::data::streams_group_topology_value::TopicInfo;
use wire::protocol::messages::streams_group_describe::{self as message, DescribedGroup, KeyValue, TaskIds};

use super::topology::Topology;
use super::{Member, ROLES, StreamsGroup, TaskOffset, Tasks, assignor, list_tasks};
use crate::group::admin::not_found_message;
use crate::group::{Group, GroupCoordinator};

impl GroupCoordinator {
    pub(in crate::group) fn describe_streams(&self, id: &str) -> DescribedGroup<'static> {
        match self.groups.get(id) {
            _ if id.is_empty() => DescribedGroup { error_code: ErrorCode::InvalidGroupId.code(), ..Default::default() },
            Some(Group::Streams(group)) => group.describe(),
            other => DescribedGroup {
                error_code: ErrorCode::GroupIdNotFound.code(),
                error_message: Some(not_found_message(id, other.is_some(), "streams").into()),
                group_id: id.to_owned().into(),
                ..Default::default()
            },
        }
    }
}

impl StreamsGroup {
    fn describe(&self) -> DescribedGroup<'static> {
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state().into(),
            group_epoch: self.epoch,
            assignment_epoch: self.assignment_epoch,
            topology: self.protocol.topology.as_ref().map(|topology| self.describe_topology(topology)),
            members: self.members.iter().map(|(id, member)| self.describe_member(id, member)).collect(),
            assignor_name: Some(assignor::NAME.into()),
            ..Default::default()
        }
    }

    /// The internal topics have their planned partition counts as far as those are known.
    fn describe_topology(&self, topology: &Topology) -> message::Topology<'static> {
        let subtopologies = topology.subtopologies().iter().enumerate().map(|(index, it)| {
            let mut counts = self.protocol.plan.subtopologies.get(index).into_iter().flat_map(|(_, counts)| counts);
            let mut topic = |it: &TopicInfo<'static>| message::TopicInfo {
                name: it.name.clone(),
                partitions: counts.next().copied().unwrap_or(it.partitions),
                replication_factor: it.replication_factor,
                topic_configs: it.topic_configs.iter().map(|it| key_value(&it.key, &it.value)).collect(),
            };
            message::Subtopology {
                subtopology_id: it.subtopology_id.clone(),
                source_topics: it.source_topics.clone(),
                repartition_sink_topics: it.repartition_sink_topics.clone(),
                repartition_source_topics: it.repartition_source_topics.iter().map(&mut topic).collect(),
                state_changelog_topics: it.state_changelog_topics.iter().map(&mut topic).collect(),
            }
        });
        message::Topology { epoch: topology.value().epoch, subtopologies: Some(subtopologies.collect()) }
    }

    fn describe_member(&self, id: &str, Member { metadata, current, .. }: &Member) -> message::Member<'static> {
        let assignment = |tasks: &Tasks| {
            let [active_tasks, standby_tasks, warmup_tasks] = ROLES.map(|role| list_tasks!(tasks, role, TaskIds));
            message::Assignment { active_tasks, standby_tasks, warmup_tasks }
        };
        let offset = |it: &TaskOffset| {
            let subtopology_id =
                self.protocol.topology.as_ref()?.subtopologies()[it.subtopology].subtopology_id.clone();
            Some(message::TaskOffset { subtopology_id, partition: it.partition, offset: it.offset })
        };
        let reported = self.protocol.offsets.get(id);
        let [task_offsets, task_end_offsets] =
            [0, 1].map(|list| reported.into_iter().flat_map(|lists| &lists[list]).filter_map(offset).collect());
        let details = &metadata.details;
        message::Member {
            member_id: id.to_owned().into(),
            member_epoch: current.epoch,
            instance_id: metadata.instance_id.clone().map(Into::into),
            rack_id: metadata.rack_id.clone().map(Into::into),
            client_id: metadata.client.id.clone().into(),
            client_host: metadata.client.host.clone().into(),
            topology_epoch: details.topology_epoch,
            process_id: details.process_id.clone().into(),
            user_endpoint: details.endpoint.clone().map(|(host, port)| message::Endpoint { host: host.into(), port }),
            client_tags: details.tags.iter().map(|(key, value)| key_value(key, value)).collect(),
            task_offsets,
            task_end_offsets,
            assignment: assignment(&current.assigned),
            target_assignment: self.targets.get(id).map(assignment).unwrap_or_default(),
            is_classic: false,
        }
    }
}

fn key_value(key: &str, value: &str) -> KeyValue<'static> {
    KeyValue { key: key.to_owned().into(), value: value.to_owned().into() }
}
