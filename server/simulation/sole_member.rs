//! The only member of a classic group. Tests use the responses it receives to probe the state of the coordinator.

use wire::protocol::ErrorCode;
use wire::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};

use crate::clients::error;
use crate::scripted_client::ScriptedClient;

/// Session timeout, longer than any test waits.
const SESSION_MS: i32 = 600_000;

/// The only member of a group, with its current generation.
#[derive(Debug, Clone)]
pub(crate) struct SoleMember {
    group: String,
    member_id: String,
    generation_id: i32,
}

impl SoleMember {
    /// Joins and syncs an empty group, retrying until both succeed.
    pub(crate) async fn join(client: &mut ScriptedClient, group: &str) -> SoleMember {
        client.find_coordinator(0).await;
        let mut member = SoleMember { group: group.to_owned(), member_id: String::new(), generation_id: -1 };
        loop {
            if member.send_join(client, 10).await == Some(ErrorCode::None) && member.sync(client).await {
                return member;
            }
            client.pause().await;
        }
    }

    /// Makes one attempt to join with a subscription of `bytes` bytes. Returns `None` if the response is lost.
    pub(crate) async fn try_to_join(client: &mut ScriptedClient, group: &str, bytes: usize) -> Option<ErrorCode> {
        let mut member = SoleMember { group: group.to_owned(), member_id: String::new(), generation_id: -1 };
        match member.send_join(client, bytes).await {
            Some(ErrorCode::MemberIdRequired) => member.send_join(client, bytes).await,
            code => code,
        }
    }

    async fn send_join(&mut self, client: &mut ScriptedClient, bytes: usize) -> Option<ErrorCode> {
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
        let reply = client.request(&request, 9).await?;
        let response: JoinGroupResponse<'_> = reply.message();
        let code = error(response.error_code);
        self.member_id = response.member_id.to_string();
        if code == ErrorCode::UnknownMemberId {
            // Rejoin without an id, as real clients do: a coordinator that could not persist the group has dropped the
            // member.
            self.member_id.clear();
        }
        self.generation_id = response.generation_id;
        Some(code)
    }

    async fn sync(&self, client: &mut ScriptedClient) -> bool {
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
        let Some(reply) = client.request(&request, 5).await else { return false };
        error(reply.message::<SyncGroupResponse<'_>>().error_code) == ErrorCode::None
    }

    /// Sends a heartbeat and returns its error code, or `None` if the response is lost.
    pub(crate) async fn heartbeat(&self, client: &mut ScriptedClient) -> Option<ErrorCode> {
        let request = HeartbeatRequest {
            group_id: self.group.clone().into(),
            generation_id: self.generation_id,
            member_id: self.member_id.clone().into(),
            ..Default::default()
        };
        let reply = client.request(&request, 4).await?;
        Some(error(reply.message::<HeartbeatResponse>().error_code))
    }

    pub(crate) async fn leave(&self, client: &mut ScriptedClient) {
        let member = MemberIdentity { member_id: self.member_id.clone().into(), ..Default::default() };
        let request =
            LeaveGroupRequest { group_id: self.group.clone().into(), members: vec![member], ..Default::default() };
        let _ = client.request(&request, 5).await;
    }
}
