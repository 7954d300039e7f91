//! Members of classic groups that do only what a test tells them to. Their sessions outlast the test.

use wire::protocol::ErrorCode;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};

use crate::broker::await_some;
use crate::client::Client;
use crate::staging::Stage;

const TIMEOUT_MS: i32 = 1_800_000;
/// The last version in which a member gets its id with the first request.
const JOIN_VERSION: i16 = 3;

/// The leader of a group, which has partition 0 of one topic.
pub(crate) struct Member {
    stage: Stage,
    group: &'static str,
    topic: &'static str,
    id: String,
    generation: i32,
}

/// Commits an offset for a group without members.
pub(super) fn commit_offset(stage: Stage, group: &'static str, topic: &'static str, offset: i64) {
    stage.await_coordinator(0, group);
    Member { stage, group, topic, id: String::new(), generation: -1 }.commit(offset);
}

impl Member {
    pub(crate) fn join(stage: Stage, group: &'static str, topic: &'static str) -> Member {
        stage.await_coordinator(0, group);
        Member { stage, group, topic, id: String::new(), generation: -1 }.rejoin()
    }

    /// Encodes version 0 of a subscription, or of an assignment with `partitions`.
    fn consumer_protocol(&self, partitions: &[u8]) -> Vec<u8> {
        let (header, no_user_data) = ([0, 0, 0, 0, 0, 1, 0, self.topic.len() as u8], [0xff; 4]);
        [&header[..], self.topic.as_bytes(), partitions, &no_user_data].concat()
    }

    fn join_request(&self, id: &str) -> JoinGroupRequest<'static> {
        JoinGroupRequest {
            group_id: self.group.into(),
            session_timeout_ms: TIMEOUT_MS,
            rebalance_timeout_ms: TIMEOUT_MS,
            member_id: id.to_owned().into(),
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol {
                name: "range".into(),
                metadata: self.consumer_protocol(&[]).into(),
            }],
            ..Default::default()
        }
    }

    fn rejoin(&self) -> Member {
        let (id, generation) = self.stage.succeed(&self.join_request(&self.id), JOIN_VERSION, |it| {
            (it.error_code, (it.member_id.to_string(), it.generation_id))
        });
        let assignment = self.consumer_protocol(&[0, 0, 0, 1, 0, 0, 0, 0]).into();
        let request = SyncGroupRequest {
            group_id: self.group.into(),
            generation_id: generation,
            member_id: id.clone().into(),
            assignments: vec![SyncGroupRequestAssignment { member_id: id.clone().into(), assignment }],
            ..Default::default()
        };
        self.stage.succeed(&request, 3, |response| (response.error_code, ()));
        Member { id, generation, ..*self }
    }

    /// Lets a second member join, and returns its connection once the group waits for this member.
    pub(super) fn begin_rebalance(&self) -> Client {
        let mut other = self.stage.client();
        let frame = other.frame(&self.join_request(""), JOIN_VERSION);
        other.send(&frame).expect("the broker reads");
        let (group_id, member_id) = (self.group.into(), self.id.as_str().into());
        let heartbeat = HeartbeatRequest { group_id, generation_id: self.generation, member_id, ..Default::default() };
        await_some("the rebalance", || {
            let code = self.stage.client().request(&heartbeat, 3, |response| response.error_code).ok()?;
            (code == ErrorCode::RebalanceInProgress.code()).then_some(())
        });
        other
    }

    /// Adds a second member that gets no partition, and returns its connection.
    pub(super) fn add_idle_member(self) -> Client {
        let other = self.begin_rebalance();
        self.rejoin();
        other
    }

    pub(crate) fn commit(&self, committed_offset: i64) {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: self.group.into(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.as_str().into(),
            topics: vec![OffsetCommitRequestTopic { name: self.topic.into(), partitions, ..Default::default() }],
            ..Default::default()
        };
        self.stage.succeed(&request, 8, |response| (response.topics[0].partitions[0].error_code, ()));
    }
}
