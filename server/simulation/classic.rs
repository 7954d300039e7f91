//! Members of a classic group: JoinGroup, SyncGroup, Heartbeat, LeaveGroup.

use std::collections::BTreeSet;
use std::rc::Rc;

use checker::Partition;
use engine_runtime::io::Io;
use wire::protocol::ErrorCode;
use wire::protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};

use crate::clients::error;
use crate::members::{CLASSIC, Member, MembershipEnd};
use crate::shared::{Shared, is_transient, partition_key_of};

/// Session timeout of a member.
const SESSION_MS: i32 = 1_000;
const REBALANCE_MS: i32 = 1_500;
/// API version of JoinGroup. The constants below are the versions of the other group APIs.
const JOIN: i16 = 9;
const SYNC: i16 = 5;
const HEARTBEAT: i16 = 4;
const LEAVE: i16 = 5;

/// Runs one group member after another until the workload stops.
pub(crate) async fn run_member(shared: Rc<Shared>, io: Io, number: u64) {
    let mut rng = shared.rng(0x700 + number);
    let topic = shared.topic(&io).await;
    while !shared.is_stopping() {
        let member_rng = shared.rng(0x70_0000 + shared.next_number());
        let mut member = Member::new(shared.clone(), io.clone(), member_rng, topic.clone(), CLASSIC);
        let reason = loop {
            match member.generation().await {
                Ok(()) => {}
                Err(reason) => break reason,
            }
        };
        tracing::debug!(member = member.committer.member, ?reason, "classic group member stopped");
        if rng.one_in(2) {
            member.spawn_zombie_commit(|shared| shared.groups.borrow().newest(CLASSIC));
        }
        member.connection.pause(rng.log_below(10)).await;
    }
}

impl Member {
    /// Joins, syncs and consumes for one generation. Returns an error when the membership ends.
    async fn generation(&mut self) -> Result<(), MembershipEnd> {
        let before = self.committer.generation;
        let joined = self.join().await?;
        // These positions belong to the previous generation and must not be committed in the new one.
        self.positions.clear();
        let partitions = self.sync(joined).await?;
        let Some(partitions) = partitions else { return Ok(()) };
        let shared = self.connection.shared.clone();
        let assigned: Vec<Partition> = partitions.iter().map(|index| partition_key_of(&self.topic, *index)).collect();
        let generation = self.committer.generation;
        shared.groups.borrow_mut().synced(CLASSIC, generation, &self.committer.member, &assigned);
        tracing::debug!(member = self.committer.member, generation, ?partitions, "synced");
        self.init_positions(&partitions).await?;
        if before >= 0 && before < generation && self.rng.one_in(2) {
            let newest = shared.groups.borrow().newest(CLASSIC);
            self.commit_stale(before, newest).await?;
        }
        loop {
            if shared.is_stopping() || self.rng.one_in(60) {
                self.leave().await?;
                return Err(MembershipEnd::Removed);
            }
            match self.rng.below(80) {
                0 => return Err(MembershipEnd::Removed), // without sending LeaveGroup
                1 => self.connection.pause(2 * SESSION_MS as u64).await,
                2 => return Ok(()), // rejoin, as if the subscription had changed
                _ => self.connection.pause(self.rng.between(5, 150)).await,
            }
            let newest = shared.groups.borrow().newest(CLASSIC);
            let code = if self.rng.one_in(3) { self.classic_heartbeat().await? } else { self.consume(newest).await? };
            match code {
                ErrorCode::None => {}
                ErrorCode::RebalanceInProgress => return Ok(()),
                _ => return Err(MembershipEnd::Removed),
            }
        }
    }

    /// Joins the group. Returns all member ids if this member is the leader, otherwise an empty list.
    async fn join(&mut self) -> Result<Vec<String>, MembershipEnd> {
        // Changed metadata makes the coordinator start a new generation.
        let metadata = subscription(&self.topic.name, self.rng.next());
        loop {
            if self.connection.shared.is_stopping() {
                return Err(MembershipEnd::Removed);
            }
            let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: metadata.clone().into() };
            let request = JoinGroupRequest {
                group_id: CLASSIC.into(),
                session_timeout_ms: SESSION_MS,
                rebalance_timeout_ms: REBALANCE_MS,
                member_id: self.committer.member.clone().into(),
                protocol_type: "consumer".into(),
                protocols: vec![protocol],
                ..Default::default()
            };
            let reply = self.connection.request(&request, JOIN).await?;
            let response: JoinGroupResponse<'_> = reply.message();
            match error(response.error_code) {
                ErrorCode::None => {
                    self.committer.member = response.member_id.to_string();
                    self.committer.generation = response.generation_id;
                    return Ok(response.members.iter().map(|member| member.member_id.to_string()).collect());
                }
                ErrorCode::MemberIdRequired => self.committer.member = response.member_id.to_string(),
                other if is_transient(other) || other == ErrorCode::RebalanceInProgress => {
                    self.connection.pause(20).await
                }
                _ => return Err(MembershipEnd::Removed),
            }
        }
    }

    /// Sends SyncGroup and returns the assigned partitions, or `None` if another rebalance has started.
    async fn sync(&mut self, members: Vec<String>) -> Result<Option<Vec<i32>>, MembershipEnd> {
        let share = |at: usize| {
            let own = |index: &i32| *index as usize % members.len() == at;
            assignment(&self.topic.name, (0..self.topic.partitions).filter(own))
        };
        let assigned = members.iter().enumerate().map(|(at, member)| SyncGroupRequestAssignment {
            member_id: member.clone().into(),
            assignment: share(at).into(),
        });
        let request = SyncGroupRequest {
            group_id: CLASSIC.into(),
            generation_id: self.committer.generation,
            member_id: self.committer.member.clone().into(),
            protocol_type: Some("consumer".into()),
            protocol_name: Some("range".into()),
            assignments: assigned.collect(),
            ..Default::default()
        };
        loop {
            let reply = self.connection.request(&request, SYNC).await?;
            let response: SyncGroupResponse<'_> = reply.message();
            match error(response.error_code) {
                ErrorCode::None => return Ok(Some(partitions(&response.assignment))),
                ErrorCode::RebalanceInProgress => return Ok(None),
                other if is_transient(other) => self.connection.pause(20).await,
                _ => return Err(MembershipEnd::Removed),
            }
        }
    }

    async fn classic_heartbeat(&mut self) -> Result<ErrorCode, MembershipEnd> {
        let request = HeartbeatRequest {
            group_id: CLASSIC.into(),
            generation_id: self.committer.generation,
            member_id: self.committer.member.clone().into(),
            ..Default::default()
        };
        let reply = self.connection.request(&request, HEARTBEAT).await?;
        let code = error(reply.message::<HeartbeatResponse>().error_code);
        Ok(if is_transient(code) { ErrorCode::None } else { code })
    }

    async fn leave(&mut self) -> Result<(), MembershipEnd> {
        let identity = MemberIdentity { member_id: self.committer.member.clone().into(), ..Default::default() };
        let request = LeaveGroupRequest { group_id: CLASSIC.into(), members: vec![identity], ..Default::default() };
        self.connection.request(&request, LEAVE).await?;
        Ok(())
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as i16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Encodes a version 0 ConsumerProtocolSubscription with one topic and the given user data.
fn subscription(topic: &str, user_data: u64) -> Vec<u8> {
    let mut out = vec![0, 0, 0, 0, 0, 1];
    put_string(&mut out, topic);
    out.extend_from_slice(&8i32.to_be_bytes());
    out.extend_from_slice(&user_data.to_be_bytes());
    out
}

/// A ConsumerProtocolAssignment of version 0: partitions of one topic, no user data.
fn assignment(topic: &str, partitions: impl Iterator<Item = i32>) -> Vec<u8> {
    let partitions: BTreeSet<i32> = partitions.collect();
    let mut out = vec![0, 0, 0, 0, 0, 1];
    put_string(&mut out, topic);
    out.extend_from_slice(&(partitions.len() as i32).to_be_bytes());
    partitions.iter().for_each(|index| out.extend_from_slice(&index.to_be_bytes()));
    out.extend_from_slice(&(-1i32).to_be_bytes());
    out
}

/// Decodes the partitions encoded by [`assignment`]. Empty input yields an empty list.
fn partitions(assignment: &[u8]) -> Vec<i32> {
    let Some(rest) = assignment.get(6..) else { return Vec::new() };
    let (length, rest) = rest.split_at(2);
    let rest = &rest[i16::from_be_bytes([length[0], length[1]]) as usize..];
    let int = |bytes: &[u8]| i32::from_be_bytes(bytes.try_into().expect("4 bytes"));
    let (count, rest) = rest.split_at(4);
    rest.chunks(4).take(int(count) as usize).map(int).collect()
}
