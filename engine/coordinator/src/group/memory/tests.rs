//! Tests of the group coordinator under a tight memory budget.

use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use wire::protocol::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, Subtopology, TaskOffset, Topology,
};

use super::*;
use crate::Reply;
use crate::group::tests::{Harness, commit_request};
use crate::group::{Client, GroupReply};

fn join(group: &str, member: &str, metadata: usize) -> GroupRequest {
    let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: vec![7; metadata].into() };
    let request = JoinGroupRequest {
        group_id: group.to_owned().into(),
        session_timeout_ms: 300_000,
        rebalance_timeout_ms: 300_000,
        member_id: member.to_owned().into(),
        protocol_type: "any".into(),
        protocols: vec![protocol],
        ..Default::default()
    };
    GroupRequest::Join { request, version: 2, client: Client::default() }
}

fn joined(harness: &mut Harness, group: &str, metadata: usize) -> Result<String, ErrorCode> {
    let ticket = harness.send(join(group, "", metadata));
    harness.advance(4_000);
    match harness.reply(ticket).expect("the join completes after the initial delay") {
        Reply::Group(GroupReply::Join(response)) => {
            assert_eq!(response.error_code, 0);
            Ok(response.member_id.to_string())
        }
        Reply::Rejected(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn leave(harness: &mut Harness, group: &str, member: &str) {
    let identity = MemberIdentity { member_id: member.to_owned().into(), ..Default::default() };
    let request =
        LeaveGroupRequest { group_id: group.to_owned().into(), members: vec![identity], ..Default::default() };
    harness.call(GroupRequest::Leave(request));
}

#[test]
fn joins_are_rejected_when_memory_is_exhausted() {
    let mut harness = Harness::new();
    assert_eq!(harness.memory_bytes(), 0);
    let member = joined(&mut harness, "g", 100_000).expect("the join fits in the memory budget");
    let one = harness.memory_bytes();
    assert!((200_000..300_000).contains(&one), "{one}");
    harness.memory_left = 100_000;
    assert_eq!(joined(&mut harness, "h", 100_000), Err(ErrorCode::CoordinatorLoadInProgress));
    harness.max_record_bytes = 90_000;
    assert_eq!(
        joined(&mut harness, "h", 100_000),
        Err(ErrorCode::UnknownServerError),
        "the metadata exceeds the maximum record size"
    );
    assert_eq!(harness.memory_bytes(), one, "a rejected join uses no memory");
    assert_eq!(harness.listed().len(), 1);
    let small = joined(&mut harness, "h", 100).expect("a small join fits in the memory budget");
    leave(&mut harness, "g", &member);
    leave(&mut harness, "h", &small);
    assert!(harness.memory_bytes() < 11_000, "{}", harness.memory_bytes());
}

#[test]
fn only_existing_offsets_commit_when_memory_is_exhausted() {
    let mut harness = Harness::new();
    assert_eq!(harness.commit("g", -1, "", 1), ErrorCode::None);
    let one = harness.memory_bytes();
    harness.memory_left = 0;
    assert_eq!(harness.commit("g", -1, "", 2), ErrorCode::None, "overwriting an offset needs no memory");
    assert_eq!(harness.committed("g"), (2, ErrorCode::None));
    assert_eq!(harness.commit("h", -1, "", 3), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!(harness.memory_bytes(), one);
    harness.memory_left = usize::MAX;
    assert_eq!(harness.commit("h", -1, "", 3), ErrorCode::None);
    assert!(harness.memory_bytes() > one);
    harness.restart();
    assert!(harness.memory_bytes() > one, "replayed state counts towards memory use");
    harness.call(GroupRequest::Delete(vec!["g".to_owned(), "h".to_owned()]));
    assert_eq!(harness.memory_bytes(), 0);
}

#[test]
fn memory_reserve_keeps_existing_groups_working() {
    let mut harness = Harness::new();
    joined(&mut harness, "g", 100).expect("the join fits in the memory budget");
    assert_eq!(harness.commit("offsets", -1, "", 1), ErrorCode::None);
    (harness.memory_left, harness.reserved_memory) = (200_000, 200_000);
    assert_eq!(joined(&mut harness, "h", 100), Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(harness.commit("i", -1, "", 1), ErrorCode::CoordinatorLoadInProgress);
    let mut request = commit_request("offsets", -1, "", 5);
    request.topics[0].name = "u".into();
    match harness.call(GroupRequest::Commit { request, version: 9 }) {
        Reply::Group(GroupReply::Commit(_)) => {}
        other => panic!("an existing group should be able to use the reserve: {other:?}"),
    }
}

/// Returns the heartbeat with which `member` joins a streams group, and reports `offsets` task offsets.
fn streams_join(member: &str, subtopology_id: &str, offsets: i32) -> GroupRequest {
    let id = || subtopology_id.to_owned().into();
    let subtopology = Subtopology { subtopology_id: id(), source_topics: vec!["t".into()], ..Default::default() };
    let offset = |partition| TaskOffset { subtopology_id: id(), partition, offset: 0 };
    let request = StreamsGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.to_owned().into(),
        rebalance_timeout_ms: 60_000,
        topology: Some(Topology { epoch: 0, subtopologies: vec![subtopology] }),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        task_offsets: Some((0..offsets).map(offset).collect()),
        ..Default::default()
    };
    GroupRequest::StreamsHeartbeat { request: Box::new(request), version: 1, client: Client::default() }
}

#[test]
fn the_description_of_a_streams_group_is_no_larger_than_its_charge() {
    let mut harness = Harness::new();
    let id = "s".repeat(30_000);
    for member in ["a", "b", "c"] {
        harness.call(streams_join(member, &id, 100));
    }
    let reply = harness.call(GroupRequest::StreamsDescribe(vec!["g".to_owned()]));
    let Reply::Group(GroupReply::StreamsDescribe(groups)) = reply else { panic!("{reply:?}") };
    let offsets = groups[0].members.iter().flat_map(|member| &member.task_offsets);
    let described: usize = offsets.map(|it| it.subtopology_id.len()).sum();
    assert_eq!(described, 300 * id.len());
    assert!(described <= harness.memory_bytes(), "{}", harness.memory_bytes());
}

#[test]
fn a_streams_heartbeat_never_takes_more_than_the_memory_that_is_left() {
    let id = "s".repeat(30_000);
    let mut outcomes = Vec::new();
    for memory_left in (10..26).map(|power| 1 << power) {
        let mut harness = Harness::new();
        harness.call(streams_join("a", &id, 0));
        harness.advance(10_000);
        let before = harness.memory_bytes();
        harness.memory_left = memory_left;
        let reply = harness.call(streams_join("b", &id, 100));
        assert!(harness.memory_bytes() <= before + memory_left, "{memory_left}");
        outcomes.push(matches!(reply, Reply::Rejected(_)));
    }
    outcomes.dedup();
    assert_eq!(outcomes, [true, false]);
}
