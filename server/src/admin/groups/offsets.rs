//! Reads, writes and deletes the committed offsets of groups, and the start offsets of share groups.

use std::collections::{BTreeMap, BTreeSet};

use credentials::shell;
use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::delete_groups::DeleteGroupsRequest;
use wire::protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::protocol::{ApiKey, ErrorCode};

use super::seek::OffsetChange;
use super::{GroupDescription, GroupKind, GroupPartition, PARTITION_BYTES};
use crate::admin::routing::omitted;
use crate::admin::{
    AdminClient, AdminError, AdminResult, CoordinatorType, ErrorKind, Results, Target, TopicPartition, check_error,
    check_resource,
};

/// The most offsets in one commit. A commit must fit into one record batch of the coordinator's log.
pub(crate) const MAX_COMMITTED: usize = 1_000;

pub(super) type Positions = Results<String, BTreeMap<TopicPartition, GroupPartition>>;

impl GroupDescription {
    /// Fails if the group has members, which would overwrite new offsets or keep the group alive.
    pub(crate) fn check_stopped(&self) -> AdminResult<()> {
        let Some(member) = self.members.first() else { return Ok(()) };
        let others = match self.members.len() - 1 {
            0 => String::new(),
            others => format!(" and {others} more"),
        };
        Err(still_running(&self.name, &format!(" ({}@{}{others})", member.client_id, member.host)))
    }

    /// Returns the partitions of `topic` in which the group has an offset or a baseline, or [`ErrorKind::NotFound`].
    pub(crate) fn positioned_in(&self, topic: &str) -> AdminResult<Vec<i32>> {
        let positioned =
            self.partitions.iter().filter(|it| it.topic == topic && it.committed.or(it.lag_from).is_some());
        let partitions: Vec<i32> = positioned.map(|it| it.partition).collect();
        if partitions.is_empty() {
            let name = &self.name;
            let operand = shell::last_operand(name);
            let message =
                format!("Group {name} has no offsets in topic {topic}; run `corelog group describe {operand}`");
            return Err(AdminError::new(ErrorKind::NotFound, message));
        }
        Ok(partitions)
    }
}

fn still_running(group: &str, members: &str) -> AdminError {
    let message = format!(
        "Group {group} has running consumers{members}. Stop them and try again. A consumer that was killed, or that \
         has a group.instance.id, stays in the group until its session times out"
    );
    AdminError::new(ErrorKind::Conflict, message)
}

/// Converts the topic and error code of each partition in the response to storing offsets. They fail independently.
fn check_stored<'t>(api: ApiKey, group: &str, codes: impl Iterator<Item = (&'t str, i16)>) -> AdminResult<()> {
    let (stored, failed): (Vec<_>, Vec<_>) = codes.partition(|(_, code)| *code == ErrorCode::None.code());
    let result = failed.first().map_or(Ok(()), |(topic, code)| check_change(api, group, Some(topic), *code));
    result.map_err(|error| if stored.is_empty() { error } else { partly_stored(error) })
}

fn partly_stored(error: AdminError) -> AdminError {
    match error.may_have_changed {
        true => error,
        false => {
            AdminError { may_have_changed: true, ..error.and("The offsets of some other partitions were changed") }
        }
    }
}

/// Converts an error code in the response to a change of `group`. `topic` is set if the code is that of one topic.
fn check_change(api: ApiKey, group: &str, topic: Option<&str>, code: i16) -> AdminResult<()> {
    use ErrorCode as E;
    match ErrorCode::from_code(code) {
        Some(
            E::UnknownMemberId
            | E::RebalanceInProgress
            | E::StaleMemberEpoch
            | E::NonEmptyGroup
            | E::GroupSubscribedToTopic,
        ) => Err(still_running(group, "")),
        Some(E::GroupIdNotFound) => check_error(code, Some(&format!("Group {group} does not exist"))),
        // Deleting offsets needs Delete on the group, but Read on the topic.
        Some(E::TopicAuthorizationFailed) => check_resource(ApiKey::Fetch, topic.unwrap_or("NAME"), code, None),
        _ => check_resource(api, group, code, None),
    }
}

fn coordinator(group: &str) -> Target<'_> {
    Target::Coordinator(CoordinatorType::Group, group)
}

impl AdminClient {
    /// Fills in the partitions of `groups`, which `broker` coordinates.
    pub(super) fn add_offsets(&self, broker: i32, groups: &mut Results<String, GroupDescription>) -> AdminResult<()> {
        let names = |is_share: bool| {
            let of_kind = groups.values().flatten().filter(|it| (it.kind == GroupKind::Share) == is_share);
            Vec::from_iter(of_kind.map(|it| it.name.as_str()))
        };
        let mut positions = self.committed_offsets(broker, &names(false))?;
        positions.append(&mut self.share_offsets(broker, &names(true))?);
        self.add_positions(groups, positions)
    }

    /// Gives each of `groups` its `positions`, and the other partitions of its members.
    pub(super) fn add_positions(
        &self,
        groups: &mut Results<String, GroupDescription>,
        mut positions: Positions,
    ) -> AdminResult<()> {
        self.check_assignments(groups, &positions)?;
        for (name, result) in groups {
            let Ok(group) = result else { continue };
            match positions.remove(name).unwrap_or_else(|| Err(omitted())) {
                Ok(positions) => {
                    let assigned = group.members.iter().flat_map(|member| &member.assignment);
                    // Several members may have the same partition.
                    let added =
                        assigned.flat_map(|(topic, indexes)| indexes.iter().map(move |it| (topic.as_str(), *it)));
                    self.reserve(added.clone().count() * 2 * size_of::<(&str, i32)>())?;
                    let added = BTreeSet::from_iter(added).into_iter().map(|(topic, _)| (topic, 1));
                    self.reserve_entries(added, 3 * PARTITION_BYTES)?;
                    group.set_partitions(positions);
                }
                Err(error) => *result = Err(error),
            }
        }
        Ok(())
    }

    fn committed_offsets(&self, broker: i32, names: &[&str]) -> AdminResult<Positions> {
        if names.is_empty() {
            return Ok(Positions::new());
        }
        let groups = names.iter().map(|name| OffsetFetchRequestGroup {
            group_id: (*name).into(),
            topics: None,
            ..Default::default()
        });
        let request = OffsetFetchRequest { groups: groups.collect(), ..Default::default() };
        self.read(Target::Broker(broker), &request, 8..=9, |response| {
            let mut all = Positions::new();
            for group in &response.groups {
                let mut positions = BTreeMap::new();
                for topic in group.topics.iter() {
                    let metadata_bytes = topic.partitions.iter().flat_map(|it| &it.metadata).map(|it| it.len());
                    let entry_bytes = topic.partitions.len() * (topic.name.len() + 2 * PARTITION_BYTES);
                    self.reserve(entry_bytes + metadata_bytes.sum::<usize>())?;
                    for it in topic.partitions.iter().filter(|it| it.error_code == 0 && it.committed_offset >= 0) {
                        let metadata = it.metadata.as_deref().unwrap_or_default().to_owned();
                        let position =
                            GroupPartition { committed: Some(it.committed_offset), metadata, ..Default::default() };
                        positions.insert(TopicPartition::new(&*topic.name, it.partition_index), position);
                    }
                }
                let checked = check_resource(ApiKey::OffsetFetch, &group.group_id, group.error_code, None);
                all.insert(group.group_id.to_string(), checked.map(|()| positions));
            }
            Ok(all)
        })
    }

    fn share_offsets(&self, broker: i32, names: &[&str]) -> AdminResult<Positions> {
        if names.is_empty() {
            return Ok(Positions::new());
        }
        let groups =
            names.iter().map(|name| DescribeShareGroupOffsetsRequestGroup { group_id: (*name).into(), topics: None });
        self.read(
            Target::Broker(broker),
            &DescribeShareGroupOffsetsRequest { groups: groups.collect() },
            0..=1,
            |response| {
                let mut all = Positions::new();
                for group in &response.groups {
                    let mut positions = BTreeMap::new();
                    for topic in group.topics.iter() {
                        self.reserve_entries([(&*topic.topic_name, topic.partitions.len())], 2 * PARTITION_BYTES)?;
                        for it in &topic.partitions {
                            let position = GroupPartition {
                                committed: Some(it.start_offset).filter(|offset| *offset >= 0),
                                lag: Some(it.lag).filter(|lag| *lag >= 0),
                                error: check_error(it.error_code, None).err().map(|error| error.message),
                                ..Default::default()
                            };
                            positions.insert(TopicPartition::new(&*topic.topic_name, it.partition_index), position);
                        }
                    }
                    let checked =
                        check_resource(ApiKey::DescribeShareGroupOffsets, &group.group_id, group.error_code, None);
                    all.insert(group.group_id.to_string(), checked.map(|()| positions));
                }
                Ok(all)
            },
        )
    }

    /// Stores the new offsets of `changes`, which are sorted. A failure can leave some of them stored.
    pub(super) fn store_offsets(&self, group: &str, kind: GroupKind, changes: &[OffsetChange]) -> AdminResult<()> {
        for (index, changes) in changes.chunks(MAX_COMMITTED).enumerate() {
            let by_topic = changes.chunk_by(|one, next| one.topic == next.topic).collect();
            let stored = match kind {
                GroupKind::Share => self.alter_share_offsets(group, by_topic),
                GroupKind::Classic | GroupKind::Consumer | GroupKind::Streams => self.commit_offsets(group, by_topic),
            };
            stored.map_err(|error| if index > 0 { partly_stored(error) } else { error })?;
        }
        Ok(())
    }

    fn commit_offsets(&self, group: &str, by_topic: Vec<&[OffsetChange]>) -> AdminResult<()> {
        let topics = by_topic.into_iter().map(|changes| {
            let partitions = changes.iter().map(|it| OffsetCommitRequestPartition {
                partition_index: it.partition,
                committed_offset: it.new,
                committed_metadata: Some(it.metadata.as_str().into()),
                ..Default::default()
            });
            let name = changes[0].topic.as_str().into();
            OffsetCommitRequestTopic { name, partitions: partitions.collect(), ..Default::default() }
        });
        let request = OffsetCommitRequest { group_id: group.into(), topics: topics.collect(), ..Default::default() };
        self.change_idempotent(coordinator(group), &request, 2..=9, |response| {
            let codes = response
                .topics
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|it| (&*topic.name, it.error_code)));
            check_stored(ApiKey::OffsetCommit, group, codes)
        })
    }

    fn alter_share_offsets(&self, group: &str, by_topic: Vec<&[OffsetChange]>) -> AdminResult<()> {
        let partition = |it: &OffsetChange| AlterShareGroupOffsetsRequestPartition {
            partition_index: it.partition,
            start_offset: it.new,
        };
        let topics = by_topic.into_iter().map(|changes| AlterShareGroupOffsetsRequestTopic {
            topic_name: changes[0].topic.as_str().into(),
            partitions: changes.iter().map(partition).collect(),
        });
        let request = AlterShareGroupOffsetsRequest { group_id: group.into(), topics: topics.collect() };
        self.change_idempotent(coordinator(group), &request, 0..=0, |response| {
            let api = ApiKey::AlterShareGroupOffsets;
            // Older versions of Kafka do not create a missing group.
            if response.error_code == ErrorCode::GroupIdNotFound.code() {
                let message = format!(
                    "Share group {group} does not exist, and the broker creates it only for a member. Start and stop \
                     one of its consumers first"
                );
                return Err(AdminError::new(ErrorKind::NotFound, message));
            }
            check_change(api, group, None, response.error_code)?;
            let codes = response
                .responses
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|it| (&*topic.topic_name, it.error_code)));
            check_stored(api, group, codes)
        })
    }

    /// Deletes a group without members, and all its offsets.
    pub(crate) fn delete_group(&self, group: &str) -> AdminResult<()> {
        self.change(coordinator(group), &DeleteGroupsRequest { groups_names: vec![group.into()] }, 0..=2, |response| {
            check_change(ApiKey::DeleteGroups, group, None, response.results.first().ok_or_else(omitted)?.error_code)
        })
    }

    /// Deletes a group's offsets in `topic`. No member may subscribe to the topic, and a share group must have none.
    pub(crate) fn delete_group_offsets(&self, group: &GroupDescription, topic: &str) -> AdminResult<()> {
        let name = group.name.as_str();
        let partitions = group.positioned_in(topic)?;
        let check = |topic, code| check_change(ApiKey::OffsetDelete, name, topic, code);
        if group.kind == GroupKind::Share {
            let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: topic.into() }];
            let request = DeleteShareGroupOffsetsRequest { group_id: name.into(), topics };
            return self.change(coordinator(name), &request, 0..=0, |response| {
                check(None, response.error_code)?;
                response.responses.iter().try_for_each(|it| check(Some(topic), it.error_code))
            });
        }
        let partitions = partitions.into_iter().map(|partition_index| OffsetDeleteRequestPartition { partition_index });
        let topics = vec![OffsetDeleteRequestTopic { name: topic.into(), partitions: partitions.collect() }];
        let request = OffsetDeleteRequest { group_id: name.into(), topics };
        self.change_idempotent(coordinator(name), &request, 0..=0, |response| {
            check(None, response.error_code)?;
            response.topics.iter().flat_map(|it| &it.partitions).try_for_each(|it| check(Some(topic), it.error_code))
        })
    }
}
