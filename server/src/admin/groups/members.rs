//! Describes the state and members of groups, whose protocols are not known in advance.
//!
//! Every text here comes from a client, and a classic assignment is whatever the group's leader has sent. Texts are
//! therefore shortened, and an assignment keeps only the partitions that exist.

use std::collections::{BTreeMap, BTreeSet};

use engine_control::controller::topics as topic_rules;
use wire::protocol::data::ConsumerProtocolAssignment;
use wire::protocol::messages::streams_group_describe::Subtopology;
use wire::protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeGroupsRequest, ShareGroupDescribeRequest, StreamsGroupDescribeRequest,
};
use wire::protocol::{ApiKey, Decoder, ErrorCode, Message, Str};

use super::offsets::Positions;
use super::{GroupDescription, GroupKind, GroupMember, PARTITION_BYTES};
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, Results, Target, TopicPartition, check_resource};

/// The longest id or name in a description, in bytes.
const MAX_TEXT_BYTES: usize = 1 << 10;
/// The most topics that one request looks up.
const MAX_TOPICS: usize = 500;
/// The most assigned partitions that a group keeps in topics that cannot be described.
const MAX_UNCHECKED_PARTITIONS: usize = 10_000;
/// The memory for decoding an assignment, as a multiple of its size. The worst case is a list of empty topics.
const ASSIGNMENT_FACTOR: usize = 32;
/// The state of a streams group whose topics are missing or do not fit its topology.
const NOT_READY: &str = "NotReady";

type Groups = Results<String, GroupDescription>;

impl AdminClient {
    /// Asks the coordinator `broker` with the API of each protocol in turn, until every group is found.
    pub(super) fn group_members(&self, broker: i32, names: &[String]) -> AdminResult<Groups> {
        let not_found = |name: &String| (name.clone(), Err(AdminError::from_code(ErrorCode::GroupIdNotFound, None)));
        let mut groups: Groups = names.iter().map(not_found).collect();
        for kind in [GroupKind::Classic, GroupKind::Consumer, GroupKind::Share, GroupKind::Streams] {
            let is_missing = |name: &&String| groups[*name].as_ref().is_err_and(|it| it.kind == ErrorKind::NotFound);
            let missing: Vec<Str<'_>> = names.iter().filter(is_missing).map(|name| name.as_str().into()).collect();
            let found = match kind {
                _ if missing.is_empty() => break,
                GroupKind::Classic => self.classic_groups(broker, missing),
                GroupKind::Consumer => self.consumer_groups(broker, missing),
                GroupKind::Share => self.share_groups(broker, missing),
                GroupKind::Streams => self.streams_groups(broker, missing),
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

    /// Removes the partitions that do not exist from the assignments of `groups`.
    ///
    /// For the HTTP API, a group that has been assigned a topic that the client may not describe becomes an error.
    /// Brokers do that themselves for the newer protocols, but pass a classic assignment on as opaque bytes.
    pub(super) fn check_assignments(&self, groups: &mut Groups, positions: &Positions) -> AdminResult<()> {
        let mut doubtful = BTreeSet::new();
        for group in groups.values().flatten() {
            let Some(Ok(positions)) = positions.get(&group.name) else { continue };
            // A broker returns only the offsets of visible partitions that exist, so these need no request.
            let has_offset = |topic: &str, index: i32| positions.contains_key(&TopicPartition::new(topic, index));
            let assigned = group.members.iter().flat_map(|member| &member.assignment);
            let unknown = assigned.filter(|(topic, indexes)| indexes.iter().any(|it| !has_offset(topic, *it)));
            doubtful.extend(unknown.map(|(topic, _)| topic.as_str()));
        }
        let mut counts = BTreeMap::new();
        for names in Vec::from_iter(doubtful).chunks(MAX_TOPICS) {
            counts.extend(self.find_topics(names)?.into_iter().map(|(name, topic)| match topic {
                Ok(topic) => (name, Ok(topic.partitions.len())),
                Err(error) if error.kind == ErrorKind::NotFound => (name, Ok(0)),
                Err(error) => (name, Err(error.kind)),
            }));
        }
        for result in groups.values_mut() {
            let Ok(group) = result else { continue };
            let mut topics = group.members.iter().flat_map(|member| member.assignment.keys());
            if self.is_for_http() && topics.any(|topic| counts.get(topic) == Some(&Err(ErrorKind::Denied))) {
                *result = Err(hidden_topic());
                continue;
            }
            let mut unchecked = MAX_UNCHECKED_PARTITIONS;
            for member in &mut group.members {
                member.assignment.retain(|topic, indexes| {
                    match counts.get(topic) {
                        None => return true,
                        Some(Ok(count)) => indexes.retain(|index| usize::try_from(*index).is_ok_and(|it| it < *count)),
                        Some(Err(_)) => {
                            indexes.truncate(unchecked);
                            unchecked -= indexes.len();
                        }
                    }
                    indexes.shrink_to_fit();
                    !indexes.is_empty()
                });
            }
        }
        Ok(())
    }

    fn classic_groups(&self, broker: i32, groups: Vec<Str<'_>>) -> AdminResult<Groups> {
        self.read(Target::Broker(broker), &DescribeGroupsRequest { groups, ..Default::default() }, 0..=6, |response| {
            let mut groups = Groups::new();
            // Before version 6, an unknown group has this state and no error.
            for it in response.groups.iter().filter(|it| it.error_code != 0 || it.group_state != "Dead") {
                let is_consumer = it.protocol_type == "consumer";
                let members = it.members.iter().map(|member| {
                    let assignment = if is_consumer { &member.member_assignment[..] } else { &[] };
                    self.reserve(assignment.len() * ASSIGNMENT_FACTOR + 4 * MAX_TEXT_BYTES)?;
                    Ok(GroupMember {
                        instance_id: member.group_instance_id.as_deref().map(shortened),
                        assignment: parse_assignment(assignment),
                        ..new_member(&member.member_id, &member.client_id, &member.client_host)
                    })
                });
                let group = GroupDescription {
                    protocol_type: shortened(&it.protocol_type),
                    members: members.collect::<AdminResult<_>>()?,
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
                        instance_id: member.instance_id.as_deref().map(shortened),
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

    /// A member's assignment is the input partitions of its active tasks.
    fn streams_groups(&self, broker: i32, group_ids: Vec<Str<'_>>) -> AdminResult<Groups> {
        let request = StreamsGroupDescribeRequest { group_ids, ..Default::default() };
        let (mut groups, not_ready) = self.read(Target::Broker(broker), &request, 0..=1, |response| {
            let mut groups = Groups::new();
            let mut not_ready = Vec::new();
            for it in &response.groups {
                let subtopologies = Vec::from_iter(it.topology.iter().flat_map(|it| it.subtopologies.iter().flatten()));
                let by_id = BTreeMap::from_iter(subtopologies.iter().map(|it| (&*it.subtopology_id, *it)));
                let members = it.members.iter().map(|member| {
                    let mut described = new_member(&member.member_id, &member.client_id, &member.client_host);
                    described.instance_id = member.instance_id.as_deref().map(shortened);
                    for tasks in &member.assignment.active_tasks {
                        let Some(subtopology) = by_id.get(&*tasks.subtopology_id) else { continue };
                        let repartition = subtopology.repartition_source_topics.iter().map(|it| &it.name);
                        for topic in subtopology.source_topics.iter().chain(repartition) {
                            self.reserve(topic.len() + tasks.partitions.len() * PARTITION_BYTES)?;
                            described.assignment.insert(topic.to_string(), tasks.partitions.clone());
                        }
                    }
                    for tasks in &member.assignment.standby_tasks {
                        let id = shortened(&tasks.subtopology_id);
                        self.reserve(tasks.partitions.len() * (id.len() + 2 * size_of::<String>()))?;
                        described.standby_tasks.extend(tasks.partitions.iter().map(|index| format!("{id}_{index}")));
                    }
                    Ok(described)
                });
                let assignor = it.assignor_name.as_deref().unwrap_or_default();
                let group = new_group(GroupKind::Streams, broker, &it.group_id, &it.group_state, assignor);
                if group.state == NOT_READY {
                    not_ready.push((group.name.clone(), required_topics(&subtopologies)));
                }
                let group = GroupDescription { members: members.collect::<AdminResult<_>>()?, ..group };
                insert(&mut groups, ApiKey::StreamsGroupDescribe, group, it.error_code);
            }
            Ok((groups, not_ready))
        })?;
        for (name, [sources, internal]) in not_ready {
            let reason = match (self.missing_topic(&sources)?, self.missing_topic(&internal)?) {
                (Some(topic), _) => format!("The source topic {topic} does not exist."),
                (_, Some(topic)) => format!(
                    "The internal topic {topic} has not been created. The application's log has the reason, such as a \
                     missing Create permission or too high a replication factor."
                ),
                _ => "The partition counts of its topics do not fit its topology, for example after partitions were \
                      added. The application's log names the topic."
                    .to_owned(),
            };
            groups.get_mut(&name).into_iter().flatten().for_each(|it| it.not_ready_reason = Some(reason.clone()));
        }
        Ok(groups)
    }

    fn missing_topic(&self, names: &[String]) -> AdminResult<Option<String>> {
        for names in names.chunks(MAX_TOPICS) {
            let mut found = self.find_topics(&Vec::from_iter(names.iter().map(String::as_str)))?.into_iter();
            if let Some((name, _)) = found.find(|(_, it)| it.as_ref().is_err_and(|it| it.kind == ErrorKind::NotFound)) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

/// Returns the source topics and the internal topics of a topology.
fn required_topics(subtopologies: &[&Subtopology<'_>]) -> [Vec<String>; 2] {
    let sources = subtopologies.iter().flat_map(|it| &it.source_topics);
    let internal =
        subtopologies.iter().flat_map(|it| it.repartition_source_topics.iter().chain(&it.state_changelog_topics));
    [sources.map(ToString::to_string).collect(), internal.map(|it| it.name.to_string()).collect()]
}

fn insert(groups: &mut Groups, api: ApiKey, mut group: GroupDescription, code: i16) {
    group.members.sort_by(|one, other| (&one.client_id, &one.id).cmp(&(&other.client_id, &other.id)));
    let checked = match code == ErrorCode::TopicAuthorizationFailed.code() {
        true => Err(hidden_topic()),
        false => check_resource(api, &group.name, code, None),
    };
    groups.insert(group.name.clone(), checked.map(|()| group));
}

fn hidden_topic() -> AdminError {
    let denied =
        check_resource(ApiKey::ConsumerGroupDescribe, "NAME", ErrorCode::TopicAuthorizationFailed.code(), None);
    denied.expect_err("the code is an error").about("A topic of the group is hidden")
}

/// Leaves out the middle of a long text. A generated member id ends with its unique part.
fn shortened(text: &str) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text.to_owned();
    }
    let head = text.floor_char_boundary(MAX_TEXT_BYTES / 2);
    let tail = text.ceil_char_boundary(text.len() - MAX_TEXT_BYTES / 4);
    format!("{}...{}", &text[..head], &text[tail..])
}

fn new_group(kind: GroupKind, coordinator: i32, name: &str, state: &str, assignor: &str) -> GroupDescription {
    GroupDescription {
        name: name.to_owned(),
        kind,
        state: state.to_owned(),
        coordinator,
        protocol_type: match kind {
            GroupKind::Classic | GroupKind::Consumer => "consumer",
            GroupKind::Share => "share",
            GroupKind::Streams => "streams",
        }
        .to_owned(),
        not_ready_reason: None,
        assignor: shortened(assignor),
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
    GroupMember {
        id: shortened(id).into(),
        instance_id: None,
        client_id: shortened(client_id),
        host: shortened(host.trim_start_matches('/')),
        assignment: BTreeMap::new(),
        standby_tasks: Vec::new(),
    }
}

/// Decodes the assignment that a classic group's leader has made. A malformed one counts as empty, and invalid
/// topic names and repeated partitions are left out.
fn parse_assignment(bytes: &[u8]) -> BTreeMap<String, Vec<i32>> {
    let mut decoder = Decoder::new(bytes);
    // All versions begin with the fields of the first.
    let assignment = decoder.i16().and_then(|_| ConsumerProtocolAssignment::decode(&mut decoder, 0));
    let topics = assignment.into_iter().flat_map(|it| it.assigned_partitions);
    let mut parsed = BTreeMap::<String, Vec<i32>>::new();
    for it in topics.filter(|it| !it.partitions.is_empty() && topic_rules::check_name(&it.topic).is_ok()) {
        parsed.entry(it.topic.into_owned()).or_default().extend(it.partitions);
    }
    for indexes in parsed.values_mut() {
        indexes.sort_unstable();
        indexes.dedup();
        indexes.shrink_to_fit();
    }
    parsed
}
