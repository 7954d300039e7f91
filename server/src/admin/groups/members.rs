//! Describes the state and members of groups, whose protocols are not known in advance.

use std::collections::{BTreeMap, BTreeSet};

use engine::protocol::data::ConsumerProtocolAssignment;
use engine::protocol::messages::{ConsumerGroupDescribeRequest, DescribeGroupsRequest, ShareGroupDescribeRequest};
use engine::protocol::{ApiKey, Decoder, ErrorCode, Message, Str};

use super::{GroupDescription, GroupKind, GroupMember};
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, Results, Target, check_resource};

type Groups = Results<String, GroupDescription>;

impl AdminClient {
    /// Asks the coordinator `broker` with the API of each protocol in turn, until every group is found.
    pub(super) fn group_members(&self, broker: i32, names: &[String]) -> AdminResult<Groups> {
        let not_found = |name: &String| (name.clone(), Err(AdminError::from_code(ErrorCode::GroupIdNotFound, None)));
        let mut groups: Groups = names.iter().map(not_found).collect();
        for kind in [GroupKind::Classic, GroupKind::Consumer, GroupKind::Share] {
            let is_missing = |name: &&String| groups[*name].as_ref().is_err_and(|it| it.kind == ErrorKind::NotFound);
            let missing: Vec<Str<'_>> = names.iter().filter(is_missing).map(|name| name.as_str().into()).collect();
            let found = match kind {
                _ if missing.is_empty() => break,
                GroupKind::Classic => self.classic_groups(broker, missing),
                GroupKind::Consumer => self.consumer_groups(broker, missing),
                GroupKind::Share => self.share_groups(broker, missing),
            };
            // A broker without a protocol has no groups of it.
            let is_unsupported = |error: &AdminError| error.kind == ErrorKind::Unsupported;
            match found {
                Ok(found) => groups.extend(found.into_iter().filter(|(_, it)| !it.as_ref().is_err_and(is_unsupported))),
                Err(error) if is_unsupported(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(groups)
    }

    /// Replaces each classic group that has been assigned a topic that the client may not describe with an error.
    /// Brokers do that themselves for the other protocols, but pass a classic assignment on as opaque bytes.
    pub(super) fn deny_hidden_assignments(&self, groups: &mut Groups) -> AdminResult<()> {
        let classic = groups.values().flatten().filter(|group| group.kind == GroupKind::Classic);
        // A broker returns only the offsets of visible topics, so a topic with an offset needs no request.
        let (visible, others): (Vec<_>, Vec<_>) =
            classic.flat_map(|group| &group.partitions).partition(|it| it.committed.is_some());
        let [visible, others] =
            [visible, others].map(|all| BTreeSet::from_iter(all.iter().map(|it| it.topic.as_str())));
        let unknown = Vec::from_iter(others.difference(&visible).copied());
        if unknown.is_empty() {
            return Ok(());
        }
        let topics = self.find_topics(&unknown)?;
        let is_hidden = |topic: &String| matches!(topics.get(topic), Some(Err(it)) if it.kind == ErrorKind::Denied);
        let has_hidden = |group: &&GroupDescription| group.partitions.iter().any(|it| is_hidden(&it.topic));
        for group in Vec::from_iter(groups.values().flatten().filter(has_hidden).cloned()) {
            insert(groups, ApiKey::ConsumerGroupDescribe, group, ErrorCode::TopicAuthorizationFailed.code());
        }
        Ok(())
    }

    fn classic_groups(&self, broker: i32, groups: Vec<Str<'_>>) -> AdminResult<Groups> {
        self.read(Target::Broker(broker), &DescribeGroupsRequest { groups, ..Default::default() }, 0..=6, |response| {
            let mut groups = Groups::new();
            // Before version 6, an unknown group has this state and no error.
            for it in response.groups.iter().filter(|it| it.error_code != 0 || it.group_state != "Dead") {
                let is_consumer = it.protocol_type == "consumer";
                let members = it.members.iter().map(|member| GroupMember {
                    instance_id: member.group_instance_id.as_deref().map(str::to_owned),
                    assignment: if is_consumer { parse_assignment(&member.member_assignment) } else { BTreeMap::new() },
                    ..new_member(&member.member_id, &member.client_id, &member.client_host)
                });
                let group = GroupDescription {
                    protocol_type: it.protocol_type.to_string(),
                    members: members.collect(),
                    ..new_group(GroupKind::Classic, broker, &it.group_id, &it.group_state, &it.protocol_data)
                };
                insert(&mut groups, ApiKey::DescribeGroups, group, it.error_code);
            }
            Ok(groups)
        })
    }

    fn consumer_groups(&self, broker: i32, group_ids: Vec<Str<'_>>) -> AdminResult<Groups> {
        let request = ConsumerGroupDescribeRequest { group_ids, ..Default::default() };
        self.read(Target::Broker(broker), &request, 0..=1, |response| {
            let mut groups = Groups::new();
            for it in &response.groups {
                let members = it.members.iter().map(|member| {
                    let topics = member.assignment.topic_partitions.iter();
                    GroupMember {
                        instance_id: member.instance_id.as_deref().map(str::to_owned),
                        assignment: topics.map(|it| (it.topic_name.to_string(), it.partitions.clone())).collect(),
                        ..new_member(&member.member_id, &member.client_id, &member.client_host)
                    }
                });
                let group = new_group(GroupKind::Consumer, broker, &it.group_id, &it.group_state, &it.assignor_name);
                let group = GroupDescription { members: members.collect(), ..group };
                insert(&mut groups, ApiKey::ConsumerGroupDescribe, group, it.error_code);
            }
            Ok(groups)
        })
    }

    fn share_groups(&self, broker: i32, group_ids: Vec<Str<'_>>) -> AdminResult<Groups> {
        let request = ShareGroupDescribeRequest { group_ids, ..Default::default() };
        self.read(Target::Broker(broker), &request, 1..=1, |response| {
            let mut groups = Groups::new();
            for it in &response.groups {
                let members = it.members.iter().map(|member| {
                    let topics = member.assignment.topic_partitions.iter();
                    GroupMember {
                        assignment: topics.map(|it| (it.topic_name.to_string(), it.partitions.clone())).collect(),
                        ..new_member(&member.member_id, &member.client_id, &member.client_host)
                    }
                });
                let group = new_group(GroupKind::Share, broker, &it.group_id, &it.group_state, &it.assignor_name);
                let group = GroupDescription { members: members.collect(), ..group };
                insert(&mut groups, ApiKey::ShareGroupDescribe, group, it.error_code);
            }
            Ok(groups)
        })
    }
}

fn insert(groups: &mut Groups, api: ApiKey, mut group: GroupDescription, code: i16) {
    group.members.sort_by(|one, other| (&one.client_id, &one.id).cmp(&(&other.client_id, &other.id)));
    let checked = match code == ErrorCode::TopicAuthorizationFailed.code() {
        true => check_resource(api, "NAME", code, None).map_err(|it| it.about("A topic of the group is hidden")),
        false => check_resource(api, &group.name, code, None),
    };
    groups.insert(group.name.clone(), checked.map(|()| group));
}

fn new_group(kind: GroupKind, coordinator: i32, name: &str, state: &str, assignor: &str) -> GroupDescription {
    GroupDescription {
        name: name.to_owned(),
        kind,
        state: state.to_owned(),
        coordinator,
        protocol_type: if kind == GroupKind::Share { "share" } else { "consumer" }.to_owned(),
        assignor: assignor.to_owned(),
        members: Vec::new(),
        partitions: Vec::new(),
        lag: None,
        not_started: 0,
        age_ms: None,
        trend: None,
        error: None,
    }
}

fn new_member(id: &str, client_id: &str, host: &str) -> GroupMember {
    let (id, client_id, host) = (id.to_owned(), client_id.to_owned(), host.trim_start_matches('/').to_owned());
    GroupMember { id, instance_id: None, client_id, host, assignment: BTreeMap::new() }
}

/// Decodes the assignment that a classic group's leader has made. A malformed one counts as empty.
fn parse_assignment(bytes: &[u8]) -> BTreeMap<String, Vec<i32>> {
    let mut decoder = Decoder::new(bytes);
    // All versions begin with the fields of the first.
    let assignment = decoder.i16().and_then(|_| ConsumerProtocolAssignment::decode(&mut decoder, 0));
    let topics = assignment.into_iter().flat_map(|it| it.assigned_partitions);
    topics.map(|it| (it.topic.into_owned(), it.partitions)).collect()
}
