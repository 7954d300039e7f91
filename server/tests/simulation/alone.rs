//! The only member of a classic group. Tests use the responses it receives to probe the state of the coordinator.

use engine::protocol::ErrorCode;
use engine::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use engine::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use engine::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use engine::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};

use crate::caller::Caller;
use crate::clients::error;

/// Session timeout, longer than any test waits.
const SESSION_MS: i32 = 600_000;

/// The only member of a group, with its current generation.
#[derive(Debug, Clone)]
pub(crate) struct Alone {
    group: String,
    member_id: String,
    generation_id: i32,
}

impl Alone {
    /// Joins and syncs an empty group, retrying until both succeed.
    pub(crate) async fn join(caller: &mut Caller, group: &str) -> Alone {
        caller.find_coordinator(0).await;
        let mut member = Alone { group: group.to_owned(), member_id: String::new(), generation_id: -1 };
        loop {
            if member.ask_to_join(caller, 10).await == Some(ErrorCode::None) && member.sync(caller).await {
                return member;
            }
            caller.pause().await;
        }
    }

    /// Makes one attempt to join with a subscription of `bytes` bytes. Returns `None` if the response is lost.
    pub(crate) async fn try_to_join(caller: &mut Caller, group: &str, bytes: usize) -> Option<ErrorCode> {
        let mut member = Alone { group: group.to_owned(), member_id: String::new(), generation_id: -1 };
        match member.ask_to_join(caller, bytes).await {
            Some(ErrorCode::MemberIdRequired) => member.ask_to_join(caller, bytes).await,
            told => told,
        }
    }

    async fn ask_to_join(&mut self, caller: &mut Caller, bytes: usize) -> Option<ErrorCode> {
        let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: vec![0; bytes].into() };
        let request = JoinGroupRequest {
            group_id: self.group.clone().into(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: 1_000,
            member_id: self.member_id.clone().into(),
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        let answer = caller.ask(&request, 9).await?;
        let response: JoinGroupResponse<'_> = answer.message();
        let told = error(response.error_code);
        self.member_id = response.member_id.to_string();
        if told == ErrorCode::UnknownMemberId {
            // Rejoin without an id, as real clients do: a coordinator that could not persist the group has dropped the
            // member.
            self.member_id.clear();
        }
        self.generation_id = response.generation_id;
        Some(told)
    }

    async fn sync(&self, caller: &mut Caller) -> bool {
        let assignment =
            SyncGroupRequestAssignment { member_id: self.member_id.clone().into(), assignment: vec![1].into() };
        let request = SyncGroupRequest {
            group_id: self.group.clone().into(),
            generation_id: self.generation_id,
            member_id: self.member_id.clone().into(),
            protocol_type: Some("consumer".into()),
            protocol_name: Some("range".into()),
            assignments: vec![assignment],
            ..Default::default()
        };
        let Some(answer) = caller.ask(&request, 5).await else { return false };
        error(answer.message::<SyncGroupResponse<'_>>().error_code) == ErrorCode::None
    }

    /// Sends a heartbeat and returns its error code, or `None` if the response is lost.
    pub(crate) async fn beat(&self, caller: &mut Caller) -> Option<ErrorCode> {
        let request = HeartbeatRequest {
            group_id: self.group.clone().into(),
            generation_id: self.generation_id,
            member_id: self.member_id.clone().into(),
            ..Default::default()
        };
        let answer = caller.ask(&request, 4).await?;
        Some(error(answer.message::<HeartbeatResponse>().error_code))
    }

    pub(crate) async fn leave(&self, caller: &mut Caller) {
        let member = MemberIdentity { member_id: self.member_id.clone().into(), ..Default::default() };
        let request =
            LeaveGroupRequest { group_id: self.group.clone().into(), members: vec![member], ..Default::default() };
        let _ = caller.ask(&request, 5).await;
    }
}
