//! A consumer's membership in a classic, KIP-848 or streams group. Each group has one member at a time, which reads all
//! topics.

use std::collections::{BTreeMap, BTreeSet};

use engine_storage::shard::message::PartitionId;
use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, RequestTopicPartitions,
};
use wire::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::protocol::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse, Subtopology, TaskIds, Topology,
};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::topics::TOPICS;
use super::workload::{Target, require};
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::replicated::Router;

pub(super) const CLASSIC_GROUP: &str = "classic group";
pub(super) const CONSUMER_GROUP: &str = "consumer group";
pub(super) const STREAMS_GROUP: &str = "streams group";
/// The groups that commit offsets.
pub(super) const GROUPS: [&str; 3] = [CLASSIC_GROUP, CONSUMER_GROUP, STREAMS_GROUP];

pub(super) struct Membership {
    pub group: &'static str,
    pub member_id: String,
    /// The generation or member epoch; 0 before the member has joined.
    pub epoch: i32,
    /// The assignment in a KIP-848 or streams group. The member of a classic group takes all partitions.
    assignment: BTreeSet<PartitionId>,
    /// The active tasks in a streams group. Each topic is the source of a subtopology with the same name.
    tasks: BTreeMap<String, Vec<i32>>,
}

impl Membership {
    pub(super) fn new(group: &'static str, router: &mut Router) -> Membership {
        let member_id = if group == CLASSIC_GROUP { String::new() } else { format!("member-{}", router.rng.next()) };
        Membership { group, member_id, epoch: 0, assignment: BTreeSet::new(), tasks: BTreeMap::new() }
    }

    pub(super) fn owns(&self, id: PartitionId) -> bool {
        self.group == CLASSIC_GROUP || self.assignment.contains(&id)
    }

    /// Finds the partitions of a streams group's tasks, which name their topics, among `targets`.
    pub(super) fn resolve_tasks(&mut self, targets: &[Target]) {
        if self.group == STREAMS_GROUP {
            let has_task = |it: &&Target| self.tasks.get(&it.topic).is_some_and(|all| all.contains(&it.id.partition));
            self.assignment = targets.iter().filter(has_task).map(|target| target.id).collect();
        }
    }

    /// Joins the group or sends a heartbeat. Succeeds if the consumer is a member.
    pub(super) async fn heartbeat(&mut self, router: &mut Router) -> Result<(), ConnectionLost> {
        let code = match self.epoch {
            _ if self.group == CONSUMER_GROUP => self.reconcile(router).await?,
            _ if self.group == STREAMS_GROUP => self.reconcile_tasks(router).await?,
            0 => self.join(router).await?,
            generation_id => {
                let member_id = self.member_id.as_str().into();
                let request =
                    HeartbeatRequest { group_id: self.group.into(), generation_id, member_id, ..Default::default() };
                error(
                    router
                        .request_coordinator(self.group, &request, 4)
                        .await?
                        .message::<HeartbeatResponse>()
                        .error_code,
                )
            }
        };
        match code {
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch => *self = Membership::new(self.group, router),
            ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => self.epoch = 0,
            ErrorCode::NotCoordinator => router.forget_coordinator(),
            _ => {}
        }
        require(code == ErrorCode::None)
    }

    async fn join(&mut self, router: &mut Router) -> Result<ErrorCode, ConnectionLost> {
        let request = JoinGroupRequest {
            group_id: self.group.into(),
            session_timeout_ms: 2_500,
            rebalance_timeout_ms: 1_500,
            member_id: self.member_id.clone().into(),
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: subscription().into() }],
            ..Default::default()
        };
        let reply = router.request_coordinator(self.group, &request, 9).await?;
        let joined: JoinGroupResponse<'_> = reply.message();
        let code = error(joined.error_code);
        if matches!(code, ErrorCode::None | ErrorCode::MemberIdRequired) {
            self.member_id = joined.member_id.to_string();
        }
        if code != ErrorCode::None {
            return Ok(code);
        }
        let request = SyncGroupRequest {
            group_id: self.group.into(),
            generation_id: joined.generation_id,
            member_id: self.member_id.clone().into(),
            protocol_type: Some("consumer".into()),
            protocol_name: Some("range".into()),
            ..Default::default()
        };
        let reply = router.request_coordinator(self.group, &request, 5).await?;
        let code = error(reply.message::<SyncGroupResponse<'_>>().error_code);
        self.epoch = if code == ErrorCode::None { joined.generation_id } else { 0 };
        Ok(code)
    }

    async fn reconcile(&mut self, router: &mut Router) -> Result<ErrorCode, ConnectionLost> {
        let owned: Vec<PartitionId> = self.assignment.iter().copied().collect();
        let of_topic = |ids: &[PartitionId]| RequestTopicPartitions {
            topic_id: ids[0].topic_id,
            partitions: ids.iter().map(|id| id.partition).collect(),
        };
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.into(),
            member_id: self.member_id.clone().into(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: 6_000,
            subscribed_topic_names: Some(TOPICS.map(Into::into).into()),
            topic_partitions: Some(owned.chunk_by(|one, next| one.topic_id == next.topic_id).map(of_topic).collect()),
            ..Default::default()
        };
        let reply = router.request_coordinator(self.group, &request, 1).await?;
        let response: ConsumerGroupHeartbeatResponse<'_> = reply.message();
        if response.error_code == 0 {
            self.epoch = response.member_epoch;
        }
        if let Some(assignment) = response.assignment {
            self.assignment.clear();
            for topic in assignment.topic_partitions {
                let topic_id = topic.topic_id;
                self.assignment.extend(topic.partitions.iter().map(|&partition| PartitionId { topic_id, partition }));
            }
        }
        Ok(error(response.error_code))
    }

    async fn reconcile_tasks(&mut self, router: &mut Router) -> Result<ErrorCode, ConnectionLost> {
        let subtopology = |topic: &'static str| Subtopology {
            subtopology_id: topic.into(),
            source_topics: vec![topic.into()],
            ..Default::default()
        };
        let owned = self
            .tasks
            .iter()
            .map(|(id, partitions)| TaskIds { subtopology_id: id.clone().into(), partitions: partitions.clone() });
        let request = StreamsGroupHeartbeatRequest {
            group_id: self.group.into(),
            member_id: self.member_id.clone().into(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: 6_000,
            process_id: Some(self.member_id.clone().into()),
            topology: (self.epoch == 0).then(|| Topology { epoch: 0, subtopologies: TOPICS.map(subtopology).into() }),
            active_tasks: Some(owned.collect()),
            standby_tasks: Some(Vec::new()),
            warmup_tasks: Some(Vec::new()),
            ..Default::default()
        };
        let reply = router.request_coordinator(self.group, &request, 1).await?;
        let response: StreamsGroupHeartbeatResponse<'_> = reply.message();
        let code = error(response.error_code);
        assert_ne!(code, ErrorCode::InvalidRequest, "{:?}", response.error_message);
        if code == ErrorCode::None {
            self.epoch = response.member_epoch;
        }
        if let Some(tasks) = response.active_tasks {
            self.tasks = tasks.into_iter().map(|it| (it.subtopology_id.to_string(), it.partitions)).collect();
        }
        Ok(code)
    }
}

/// Encodes a version 0 ConsumerProtocolSubscription for all topics, without user data.
fn subscription() -> Vec<u8> {
    let mut out = vec![0, 0];
    out.extend((TOPICS.len() as i32).to_be_bytes());
    for topic in TOPICS {
        out.extend((topic.len() as i16).to_be_bytes());
        out.extend(topic.as_bytes());
    }
    out.extend((-1i32).to_be_bytes());
    out
}
