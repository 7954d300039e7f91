//! Membership in a consumer group, with the classic protocol and round-robin assignment.

use anyhow::{Context, Result};
use wire::protocol::data::consumer_protocol_assignment::{ConsumerProtocolAssignment, TopicPartition};
use wire::protocol::data::consumer_protocol_subscription::ConsumerProtocolSubscription;
use wire::protocol::messages::delete_groups::DeleteGroupsRequest;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::leave_group::LeaveGroupRequest;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::protocol::{Blob, Decoder, Encoder, ErrorCode, IntoStatic, Message};

use super::Client;
use super::coordinator::{Coordinator, KeyType};
use super::error::{check, code_of};
use super::metadata::Topic;

const PROTOCOL_TYPE: &str = "consumer";
const ASSIGNOR: &str = "roundrobin";
const SESSION_TIMEOUT_MS: i32 = 30_000;
const REBALANCE_TIMEOUT_MS: i32 = 9_000;

/// The result of a rebalance for one member.
pub struct Assignment {
    /// The indexes of the member's partitions.
    pub partitions: Vec<i32>,
    /// The size of the group, which its leader sends as the assignment's user data.
    pub members: usize,
}

/// A member of a consumer group with the classic protocol, subscribed to one topic.
pub struct Member<'a> {
    coordinator: Coordinator<'a>,
    group: &'a str,
    topic: &'a Topic,
    /// Empty until the coordinator assigns an id.
    id: String,
    generation: i32,
}

impl<'a> Member<'a> {
    /// Creates a member that has not joined its group yet.
    pub fn new(client: &'a Client, group: &'a str, topic: &'a Topic) -> Self {
        let coordinator = Coordinator::new(client, KeyType::Group, group);
        Member { coordinator, group, topic, id: String::new(), generation: -1 }
    }

    /// Joins or rejoins the group, and waits for the end of the rebalance.
    pub async fn join(&mut self) -> Result<Assignment> {
        loop {
            let result = self.rebalance().await;
            if let Some(assignment) = self.unless_rebalancing(result)? {
                return Ok(assignment);
            }
        }
    }

    /// Converts the errors after which a member must rejoin to `None`.
    fn unless_rebalancing<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result.as_ref().err().and_then(code_of) {
            Some(ErrorCode::UnknownMemberId) => self.id.clear(),
            Some(ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration | ErrorCode::MemberIdRequired) => {}
            _ => return result.map(Some),
        }
        Ok(None)
    }

    async fn rebalance(&mut self) -> Result<Assignment> {
        let topics = vec![self.topic.name.as_str().into()];
        let metadata = encode(&ConsumerProtocolSubscription { topics, ..Default::default() })?;
        let request = JoinGroupRequest {
            group_id: self.group.into(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone().into(),
            protocol_type: PROTOCOL_TYPE.into(),
            protocols: vec![JoinGroupRequestProtocol { name: ASSIGNOR.into(), metadata }],
            ..Default::default()
        };
        let joined = self.coordinator.call(&request, |response| {
            if response.error_code != i16::from(ErrorCode::MemberIdRequired) {
                check(response.error_code)?;
            }
            Ok(response.into_static())
        });
        let joined = joined.await?;
        (self.id, self.generation) = (joined.member_id.to_string(), joined.generation_id);
        check(joined.error_code)?;
        self.sync(joined.members.iter().map(|member| &*member.member_id).collect()).await
    }

    /// Fetches this member's assignment. `members` is empty unless this member leads the group.
    async fn sync(&mut self, mut members: Vec<&str>) -> Result<Assignment> {
        members.sort_unstable();
        let mut assignments = Vec::new();
        for (index, &member) in members.iter().enumerate() {
            let partitions = self.topic.partitions().into_iter().skip(index).step_by(members.len()).collect();
            let assignment = encode(&ConsumerProtocolAssignment {
                assigned_partitions: vec![TopicPartition { topic: self.topic.name.as_str().into(), partitions }],
                user_data: Some((members.len() as u32).to_be_bytes().to_vec().into()),
            })?;
            assignments.push(SyncGroupRequestAssignment { member_id: member.into(), assignment });
        }
        let request = SyncGroupRequest {
            group_id: self.group.into(),
            generation_id: self.generation,
            member_id: self.id.as_str().into(),
            protocol_type: Some(PROTOCOL_TYPE.into()),
            protocol_name: Some(ASSIGNOR.into()),
            assignments,
            ..Default::default()
        };
        let synced = self.coordinator.call(&request, |response| {
            check(response.error_code)?;
            let mut d = Decoder::new(&response.assignment);
            let version = d.i16()?;
            let assignment = ConsumerProtocolAssignment::decode(&mut d, version)?;
            let members = assignment.user_data.as_deref().and_then(<[u8]>::first_chunk);
            Ok(Assignment {
                members: u32::from_be_bytes(*members.context("the group's leader is not loadgen")?) as usize,
                partitions: assignment.assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect(),
            })
        });
        synced.await
    }

    /// Sends a heartbeat. Returns false if the member must rejoin.
    pub async fn heartbeat(&mut self) -> Result<bool> {
        let (group_id, member_id) = (self.group.into(), self.id.clone().into());
        let request = HeartbeatRequest { group_id, generation_id: self.generation, member_id, ..Default::default() };
        let result = self.coordinator.call(&request, |response| check(response.error_code)).await;
        Ok(self.unless_rebalancing(result)?.is_some())
    }

    /// Commits an offset for each partition. Returns false if the member must rejoin.
    pub async fn commit(&mut self, offsets: &[(i32, i64)]) -> Result<bool> {
        let convert = |&(partition_index, committed_offset)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        };
        let partitions = offsets.iter().map(convert).collect();
        let request = OffsetCommitRequest {
            group_id: self.group.into(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone().into(),
            topics: vec![OffsetCommitRequestTopic {
                name: self.topic.name.clone().into(),
                topic_id: self.topic.id,
                partitions,
            }],
            ..Default::default()
        };
        let committed = self.coordinator.call(&request, |response| {
            response.topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|p| check(p.error_code))
        });
        let result = committed.await;
        Ok(self.unless_rebalancing(result)?.is_some())
    }

    /// Leaves the group, and deletes it if this was its last member. Ignores errors, because unused groups expire.
    pub async fn leave(mut self) {
        let request =
            LeaveGroupRequest { group_id: self.group.into(), member_id: self.id.into(), ..Default::default() };
        if self.coordinator.call(&request, |response| check(response.error_code)).await.is_ok() {
            let request = DeleteGroupsRequest { groups_names: vec![self.group.into()] };
            let _ = self.coordinator.call(&request, |_| Ok(())).await;
        }
    }
}

/// Encodes a subscription or an assignment in version 0, after its version number.
fn encode<'a>(message: &impl Message<'a>) -> Result<Blob<'static>> {
    let mut e = Encoder::new();
    e.i16(0);
    message.encode(&mut e, 0);
    Ok(e.finish_contiguous()?.to_vec().into())
}
