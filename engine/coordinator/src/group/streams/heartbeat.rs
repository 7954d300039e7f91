//! Handles StreamsGroupHeartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::limits::MAX_ID_BYTES;
use wire::protocol::ErrorCode;
use wire::protocol::messages::streams_group_heartbeat::{
    self as message, EndpointToPartitions, ResponseEndpoint, ResponseTaskIds, StreamsGroupHeartbeatRequest,
    StreamsGroupHeartbeatResponse, TopicPartition,
};

use super::assignor::{self, Thread, Work};
use super::plan::{self, InternalTopic, Status};
use super::records::{Change, StreamsChange};
use super::topology::{Topology, inputs_of, invalid};
use super::{
    MAX_CLIENT_TAGS, Member, MemberMetadata, ROLES, Role, Streams, StreamsGroup, TaskOffset, TaskSet, Tasks,
    collect_tasks, list_tasks,
};
use crate::group::classic::ClassicGroupState;
use crate::group::membership::{
    MEMBER_RECORD_OVERHEAD_BYTES, MemberState, check_identity, check_record_size, fail, reconcile, unknown_member,
};
use crate::group::records::assignment;
use crate::group::{Client, Group, GroupContext, GroupCoordinator, GroupError};
use crate::{Context, Step, Topics};

/// The first version of StreamsGroupHeartbeat whose clients know [`Status::MissingClientTags`].
const CLIENT_TAG_STATUS_VERSION: i16 = 1;

type Request = StreamsGroupHeartbeatRequest<'static>;

/// The result of a StreamsGroupHeartbeat.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct StreamsHeartbeatReply {
    /// The response.
    pub response: StreamsGroupHeartbeatResponse<'static>,
    /// The topics that the caller should create on behalf of the member.
    pub missing_topics: Vec<InternalTopic>,
    /// The approximate size of the endpoints in the response, in bytes.
    pub(crate) endpoint_bytes: usize,
}

impl From<GroupError> for StreamsHeartbeatReply {
    fn from(GroupError(error, reason): GroupError) -> StreamsHeartbeatReply {
        let error_message = Some(reason).filter(|reason| !reason.is_empty()).map(Into::into);
        let response = StreamsGroupHeartbeatResponse { error_code: error.code(), error_message, ..Default::default() };
        StreamsHeartbeatReply { response, ..Default::default() }
    }
}

impl GroupCoordinator {
    /// Handles a heartbeat. A joining member creates the group, or converts a classic group without members, whose
    /// offsets the streams group keeps.
    pub(in crate::group) fn streams_heartbeat(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        request: &Request,
        (client, version): (&Client, i16),
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        let id = &*request.group_id;
        let topology = check_heartbeat(request, client, context.max_record_bytes)?;
        if request.member_epoch == 0 {
            let is_new = match self.groups.get(id) {
                Some(Group::Classic(group)) if group.state() == ClassicGroupState::Empty => {
                    step.records.push(group.tombstone());
                    true
                }
                other => other.is_none(),
            };
            self.groups.extend(is_new.then(|| (id.to_owned(), Group::Streams(StreamsGroup::new(id)))));
        }
        self.with_member::<Streams, _>(context, step, [id, &request.member_id], |group, cx| {
            group.heartbeat(cx, request, topology, (client, version))
        })
    }
}

/// Validates the fields that do not depend on group state, and returns the topology of a joining member.
fn check_heartbeat(
    request: &Request,
    client: &Client,
    max_record_bytes: usize,
) -> Result<Option<Topology>, GroupError> {
    let optional_ids = [request.instance_id.as_deref(), request.rack_id.as_deref()];
    check_identity([&request.group_id, &request.member_id], optional_ids, request.member_epoch)?;
    let joins = request.member_epoch == 0;
    let lists = [&request.active_tasks, &request.standby_tasks, &request.warmup_tasks];
    let tags = request.client_tags.as_deref().unwrap_or_default();
    let reason = match lists.iter().position(|list| list.as_ref().is_none_or(|list| !list.is_empty())) {
        _ if joins && request.rebalance_timeout_ms == -1 => {
            "RebalanceTimeoutMs must be provided in first request.".into()
        }
        Some(index) if joins => {
            format!("{}Tasks must be empty when (re-)joining.", ["Active", "Standby", "Warmup"][index])
        }
        _ if joins && request.topology.is_none() => "Topology must be non-null when (re-)joining.".into(),
        _ if !joins && request.topology.is_some() => "Topology can only be provided when (re-)joining.".into(),
        _ if lists.iter().any(|list| list.is_some() != lists[0].is_some()) => {
            "If one task-type is non-null, all must be non-null.".into()
        }
        _ if tags.len() > MAX_CLIENT_TAGS => format!("A member can have at most {MAX_CLIENT_TAGS} client tags."),
        _ if tags.iter().any(|tag| tag.key.len() + tag.value.len() > MAX_ID_BYTES) => {
            format!("A client tag can have at most {MAX_ID_BYTES} bytes.")
        }
        _ => String::new(),
    };
    if !reason.is_empty() {
        return fail(ErrorCode::InvalidRequest, reason);
    }
    // The member's record also has the six ids of limited length, which earlier heartbeats may have set.
    let tag_bytes: usize = tags.iter().map(|tag| tag.key.len() + tag.value.len() + 8).sum();
    check_record_size(tag_bytes + client.id.len() + 6 * MAX_ID_BYTES + MEMBER_RECORD_OVERHEAD_BYTES, max_record_bytes)?;
    let Some(topology) = request.topology.as_ref().map(Topology::from_request).transpose()? else { return Ok(None) };
    if topology.record_bytes() + request.group_id.len() + MEMBER_RECORD_OVERHEAD_BYTES > max_record_bytes {
        return invalid("The topology exceeds the maximum record size of the group coordinator.");
    }
    plan::check_feasible(&topology, max_record_bytes)?;
    Ok(Some(topology))
}

fn updated(before: &MemberMetadata, request: &Request, client: &Client) -> MemberMetadata {
    let ids = [request.instance_id.as_deref(), request.rack_id.as_deref()];
    let mut after = before.updated(client, ids, request.rebalance_timeout_ms, None::<std::iter::Empty<_>>);
    let details = &mut after.details;
    if let Some(topology) = &request.topology {
        details.topology_epoch = topology.epoch;
    }
    if let Some(id) = &request.process_id {
        details.process_id = id.to_string();
    }
    if request.member_epoch == 0 || request.user_endpoint.is_some() {
        details.endpoint = request.user_endpoint.as_ref().map(|it| (it.host.to_string(), it.port));
    }
    if let Some(tags) = &request.client_tags {
        details.tags = tags.iter().map(|tag| (tag.key.to_string(), tag.value.to_string())).collect();
    }
    after
}

impl StreamsGroup {
    /// Returns true if the heartbeat only extends the session of a member that has reached its target.
    pub(in crate::group) fn is_keep_alive(&self, request: &Request, client: &Client) -> bool {
        let Some(Member { metadata, current, .. }) = self.members.get(&*request.member_id) else { return false };
        request.member_epoch > 0
            && !request.shutdown_application
            && request.task_offsets.is_none()
            && request.task_end_offsets.is_none()
            && !self.topics_changed
            && current.state == MemberState::Stable
            && current.epoch == self.epoch
            && updated(metadata, request, client) == *metadata
    }

    /// # Errors
    /// Returns the Kafka error code and message. The group is unchanged.
    fn heartbeat(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        request: &Request,
        topology: Option<Topology>,
        (client, version): (&Client, i16),
    ) -> Result<StreamsHeartbeatReply, GroupError> {
        let id = &*request.member_id;
        let ids = (id, request.instance_id.as_deref());
        if request.member_epoch < 0 {
            self.leave(cx, ids, request.member_epoch)?;
            self.note_shutdown(request);
            let response = StreamsGroupHeartbeatResponse {
                member_id: id.to_owned().into(),
                member_epoch: request.member_epoch,
                status: Some(Vec::new()),
                ..Default::default()
            };
            return Ok(StreamsHeartbeatReply { response, ..Default::default() });
        }
        let owned: Option<Tasks> = match (&request.active_tasks, &request.standby_tasks, &request.warmup_tasks) {
            (Some(active), Some(standby), Some(warmup)) => Some(collect_tasks!([active, standby, warmup])),
            _ => None,
        };
        let sender = self.admit(cx, ids, request.member_epoch, owned.as_ref())?;
        let topology = self.adopt_topology(cx, id, topology)?;
        if self.topics_changed {
            self.refresh_plan(cx);
        }
        owned.iter().flatten().try_for_each(|(set, partitions)| self.check_tasks(&topology, set, partitions))?;

        if self.is_empty() {
            let delay_ms = self.own_config(cx, "initial.rebalance.delay.ms");
            self.protocol.delayed_until_ms =
                cx.context.now_ms + delay_ms.unwrap_or(cx.config.streams.initial_rebalance_delay_ms);
        }
        let known = self.members.get(sender.known_id(id));
        let is_new = known.is_none();
        let before = known.cloned().unwrap_or_default();
        let after = updated(&before.metadata, request, client);
        let [old, new] = [&before.metadata.details, &after.details];
        let affects_assignment = is_new || old.process_id != new.process_id || old.tags != new.tags;
        let has_new_endpoint = old.endpoint != new.endpoint;
        self.store_member(cx, id, &sender, after);
        self.store_offsets(&topology, request, sender.known_id(id));
        self.note_shutdown(request);
        self.update_epoch(cx, affects_assignment);
        let delay = self.assign_when_due(cx, &topology);
        self.reconcile_tasks(cx, id, owned.as_ref());
        let member = self.extend_session(cx, id);
        let has_new_tasks = member.current.assigned != before.current.assigned;
        // After a lost response, the member reports its tasks, and its epoch may be the same.
        let is_uninformed =
            request.member_epoch != before.current.epoch || owned.is_some_and(|it| it != member.current.assigned);
        if has_new_endpoint || has_new_tasks && member.metadata.details.endpoint.is_some() {
            self.protocol.endpoint_epoch = self.protocol.endpoint_epoch.wrapping_add(1);
        }
        let mut reply = self.reply(cx, request, &topology, has_new_tasks || is_uninformed);
        reply.response.status = Some(self.statuses(cx, id, &topology, delay, version));
        Ok(reply)
    }

    /// Returns the group's topology, after it has stored the one that a member has `sent` if the group has no members.
    /// Kafka 4.4 keeps the first topology until the group is deleted, and with it the group's offsets.
    fn adopt_topology(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        member_id: &str,
        sent: Option<Topology>,
    ) -> Result<Arc<Topology>, GroupError> {
        match (&self.protocol.topology, sent) {
            (None, None) => unknown_member(member_id, &self.id),
            (Some(own), None) => Ok(own.clone()),
            (Some(own), Some(sent)) if **own == sent || sent.value().epoch < own.value().epoch => Ok(own.clone()),
            (Some(_), Some(_)) if !self.is_empty() => fail(
                ErrorCode::InvalidRequest,
                "Topology updates are not supported yet. Stop all instances of the application before you change it.",
            ),
            (_, Some(sent)) => {
                let topology = Arc::new(sent);
                self.change(cx, Change::Specific(StreamsChange(Some(topology.clone()))));
                self.topics_changed = true;
                Ok(topology)
            }
        }
    }

    /// Checks that the tasks which a member reports exist, if the group is ready.
    fn check_tasks(
        &self,
        topology: &Topology,
        set: &TaskSet,
        partitions: &std::collections::BTreeSet<i32>,
    ) -> Result<(), GroupError> {
        if self.protocol.plan.problem.is_some() {
            return Ok(());
        }
        let name = &set.subtopology[..set.subtopology.floor_char_boundary(MAX_ID_BYTES)];
        let Some(index) = topology.index_of(&set.subtopology) else {
            return fail(ErrorCode::InvalidRequest, format!("Subtopology {name} does not exist in the topology."));
        };
        // A task that a member still holds may have ceased to exist with a recreated topic.
        let tasks = self.protocol.plan.subtopologies[index].0;
        let is_held = |partition: i32| self.members.values().any(|member| member.current.owns(set, partition));
        match partitions.iter().find(|partition| !(0..tasks).contains(partition) && !is_held(**partition)) {
            None => Ok(()),
            Some(task) => fail(
                ErrorCode::InvalidRequest,
                format!("Task {task} for subtopology {name} is invalid. Number of tasks for this subtopology: {tasks}"),
            ),
        }
    }

    fn note_shutdown(&mut self, request: &Request) {
        if request.shutdown_application && !self.is_empty() {
            self.protocol.shutdown_by.get_or_insert_with(|| request.member_id.to_string());
        }
    }

    /// Keeps the task offsets of a heartbeat. `known_id` is the id that its sender had before.
    fn store_offsets(&mut self, topology: &Topology, request: &Request, known_id: &str) {
        let sent = [&request.task_offsets, &request.task_end_offsets];
        if sent.iter().all(|list| list.is_none()) && known_id == request.member_id {
            return;
        }
        let mut lists = self.protocol.offsets.remove(known_id).unwrap_or_default();
        for (list, sent) in lists.iter_mut().zip(sent) {
            let Some(sent) = sent else { continue };
            let known = sent.iter().filter_map(|it| {
                let subtopology = topology.index_of(&it.subtopology_id)?;
                Some(TaskOffset { subtopology, partition: it.partition, offset: it.offset })
            });
            *list = known.collect();
            list.sort_unstable();
            list.dedup_by_key(|it| (it.subtopology, it.partition));
            list.shrink_to_fit();
        }
        self.protocol.offsets.insert(request.member_id.to_string(), lists);
    }

    /// Computes the target assignment if one is needed. Returns the name of the config that delays it instead.
    fn assign_when_due(&mut self, cx: &mut GroupContext<'_, '_>, topology: &Topology) -> Option<&'static str> {
        if !self.needs_assignment() {
            return None;
        }
        if cx.context.now_ms < self.protocol.delayed_until_ms {
            return Some("initial rebalance delay");
        }
        if !self.has_interval_passed(cx) {
            return Some("assignment interval");
        }
        let plan = &self.protocol.plan;
        let planned = topology.subtopologies().iter().zip(&plan.subtopologies).filter(|_| plan.problem.is_none());
        let work = Vec::from_iter(planned.map(|(it, (tasks, _))| Work {
            id: (*it.subtopology_id).into(),
            tasks: *tasks,
            has_state: !it.state_changelog_topics.is_empty(),
        }));
        let tags = self.rack_aware_tags(cx);
        let threads = self.members.iter().map(|(id, Member { metadata, .. })| Thread {
            process_id: &metadata.details.process_id,
            tags: tags.iter().map(|tag| metadata.details.tags.get(tag).map(String::as_str)).collect(),
            target: self.targets.get(id),
            offsets: self.protocol.offsets.get(id).map_or(&[], |[offsets, _]| offsets),
        });
        let targets = assignor::assign(&Vec::from_iter(threads), &work, self.standby_replicas(cx));
        self.set_targets(cx, targets);
        None
    }

    /// Moves a member towards its target. A task that only changes its role stays open, so that the member keeps its
    /// state: a standby remains until the active task replaces it, and a revoked active task becomes a standby at once.
    fn reconcile_tasks(&mut self, cx: &mut GroupContext<'_, '_>, id: &str, owned: Option<&Tasks>) {
        let Member { metadata, current, .. } = &self.members[id];
        if current.state == MemberState::Stable && current.epoch == self.assignment_epoch {
            return;
        }
        let target = self.targets.get(id).cloned().unwrap_or_default();
        let mut wanted = target.clone();
        for (set, partition) in common_tasks(&current.assigned, Role::Standby, &target, Role::Active) {
            wanted.entry(set).or_default().insert(partition);
        }
        let mut in_process = Tasks::new();
        let is_sibling = |other: &Member| other.metadata.details.process_id == metadata.details.process_id;
        for (_, sibling) in self.members.iter().filter(|(other_id, other)| *other_id != id && is_sibling(other)) {
            for (set, partitions) in sibling.current.assigned.iter().chain(&sibling.current.revoking) {
                in_process.entry(set.with_role(Role::Active)).or_default().extend(partitions);
            }
        }
        let is_free = |set: &TaskSet, partition: i32| {
            if planted!(AssignBeforeRevoke) {
                return true;
            }
            !self.is_owned(set, partition) && !reconcile::contains(&in_process, &set.with_role(Role::Active), partition)
        };
        let Some(mut next) = reconcile::next(current, self.assignment_epoch, &wanted, owned, is_free) else { return };
        for (set, partition) in common_tasks(&next.assigned, Role::Standby, &next.assigned, Role::Active) {
            next.assigned.entry(set).or_default().remove(&partition);
        }
        for (set, partition) in common_tasks(&target, Role::Standby, &next.revoking, Role::Active) {
            next.assigned.entry(set).or_default().insert(partition);
        }
        next.assigned.retain(|_, partitions| !partitions.is_empty());
        self.advance(cx, id, next);
    }

    fn reply(
        &self,
        cx: &GroupContext<'_, '_>,
        request: &Request,
        topology: &Topology,
        has_new_tasks: bool,
    ) -> StreamsHeartbeatReply {
        let current = &self.members[&*request.member_id].current;
        let sends_tasks = has_new_tasks || request.member_epoch == 0;
        let [active_tasks, standby_tasks, warmup_tasks] =
            ROLES.map(|role| sends_tasks.then(|| list_tasks!(current.assigned, role, ResponseTaskIds)));
        let endpoints = (request.endpoint_information_epoch != self.protocol.endpoint_epoch)
            .then(|| self.endpoints(topology, cx.context.topics));
        let listed =
            endpoints.iter().flatten().flat_map(|it| it.active_partitions.iter().chain(&it.standby_partitions));
        let endpoint_bytes = listed.map(|it| it.topic.len() + 4 * it.partitions.len()).sum();
        let config = &cx.config.streams;
        let lag: i64 = self.own_config(cx, "acceptable.recovery.lag").unwrap_or(config.acceptable_recovery_lag);
        let response = StreamsGroupHeartbeatResponse {
            member_id: request.member_id.clone(),
            member_epoch: current.epoch,
            heartbeat_interval_ms: self.heartbeat_interval_ms(cx),
            task_offset_interval_ms: self
                .own_config(cx, "task.offset.interval.ms")
                .unwrap_or(config.task_offset_interval_ms),
            acceptable_recovery_lag: lag,
            active_tasks,
            standby_tasks,
            warmup_tasks,
            endpoint_information_epoch: self.protocol.endpoint_epoch,
            partitions_by_user_endpoint: endpoints,
            ..Default::default()
        };
        let plan = &self.protocol.plan;
        let missing = plan.problem.iter().flat_map(|_| plan.missing_topics(topology, cx.context.topics));
        StreamsHeartbeatReply { response, missing_topics: missing.collect(), endpoint_bytes }
    }

    /// Lists the input partitions of the tasks of each member with an endpoint, for interactive queries.
    fn endpoints(&self, topology: &Topology, topics: &dyn Topics) -> Vec<EndpointToPartitions<'static>> {
        // The inputs of each subtopology with their partition counts, largest first.
        let mut inputs = BTreeMap::new();
        for it in topology.subtopologies().iter().filter(|_| self.protocol.plan.problem.is_none()) {
            let mut existing =
                Vec::from_iter(inputs_of(it).filter_map(|name| Some((topics.get(name)?.partitions, name))));
            existing.sort_by_key(|(count, _)| -count);
            inputs.insert(&*it.subtopology_id, existing);
        }
        let partitions = |tasks: &Tasks, role: Role| {
            let mut listed = Vec::new();
            for (set, indexes) in tasks.iter().filter(|(set, _)| set.role == role) {
                let lists = inputs.get(&*set.subtopology).into_iter().flatten().map(|(count, name)| TopicPartition {
                    topic: (*name).to_owned().into(),
                    partitions: indexes.range(..count).copied().collect(),
                });
                listed.extend(lists.take_while(|it| !it.partitions.is_empty()));
            }
            listed
        };
        let endpoints = self.members.values().filter_map(|Member { metadata, current, .. }| {
            let (host, port) = metadata.details.endpoint.clone()?;
            Some(EndpointToPartitions {
                user_endpoint: ResponseEndpoint { host: host.into(), port },
                active_partitions: partitions(&current.assigned, Role::Active),
                standby_partitions: partitions(&current.assigned, Role::Standby),
            })
        });
        endpoints.collect()
    }

    fn statuses(
        &self,
        cx: &GroupContext<'_, '_>,
        id: &str,
        topology: &Topology,
        delay: Option<&str>,
        version: i16,
    ) -> Vec<message::Status<'static>> {
        let details = &self.members[id].metadata.details;
        let epoch = topology.value().epoch;
        let mut tags = self.rack_aware_tags(cx);
        tags.retain(|tag| version >= CLIENT_TAG_STATUS_VERSION && !details.tags.contains_key(tag));
        let all = [
            (details.topology_epoch < epoch).then(|| {
                let own = details.topology_epoch;
                (
                    Status::StaleTopology,
                    format!("The member's topology epoch {own} is behind the group's topology epoch {epoch}."),
                )
            }),
            delay.map(|name| (Status::AssignmentDelayed, format!("Assignment delayed due to the configured {name}."))),
            self.protocol.plan.problem.clone(),
            self.protocol.shutdown_by.as_ref().map(|member| {
                let detail = format!("Member {member} has failed, and has asked the whole application to shut down.");
                (Status::ShutdownApplication, detail)
            }),
            (!tags.is_empty()).then(|| {
                (Status::MissingClientTags, format!("Set client.tag.NAME for these tags: {}.", tags.join(", ")))
            }),
        ];
        let status = |(status, detail): (Status, String)| message::Status {
            status_code: status as i8,
            status_detail: detail.into(),
        };
        all.into_iter().flatten().map(status).collect()
    }
}

/// Returns the tasks that `some` has in `role`, and that `others` has in `other_role`.
fn common_tasks(some: &Tasks, role: Role, others: &Tasks, other_role: Role) -> Vec<(TaskSet, i32)> {
    let mut common = Vec::new();
    for (set, partitions) in some.iter().filter(|(set, _)| set.role == role) {
        let shared = others.get(&set.with_role(other_role)).into_iter().flat_map(|it| it.intersection(partitions));
        common.extend(shared.map(|partition| (set.clone(), *partition)));
    }
    common
}
