//! Tests of the group coordinator under a tight memory budget.

use super::*;
use crate::coordinator::Reply;
use crate::coordinator::group::tests::{Bench, commit_request};
use crate::coordinator::group::{Client, GroupReply};
use crate::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use crate::protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};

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

fn joined(bench: &mut Bench, group: &str, metadata: usize) -> Result<String, ErrorCode> {
    let ticket = bench.send(join(group, "", metadata));
    bench.pass(4_000);
    match bench.reply(ticket).expect("the join completes after the initial delay") {
        Reply::Group(GroupReply::Join(response)) => {
            assert_eq!(response.error_code, 0);
            Ok(response.member_id.to_string())
        }
        Reply::Refused(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn leave(bench: &mut Bench, group: &str, member: &str) {
    let identity = MemberIdentity { member_id: member.to_owned().into(), ..Default::default() };
    let request =
        LeaveGroupRequest { group_id: group.to_owned().into(), members: vec![identity], ..Default::default() };
    bench.ask(GroupRequest::Leave(request));
}

#[test]
fn members_are_counted_with_what_they_name_and_refused_when_the_memory_is_spent() {
    let mut bench = Bench::new();
    assert_eq!(bench.memory_bytes(), 0);
    let member = joined(&mut bench, "g", 100_000).expect("the join fits in the memory budget");
    let one = bench.memory_bytes();
    assert!((200_000..300_000).contains(&one), "{one}");
    bench.memory_left = 100_000;
    assert_eq!(joined(&mut bench, "h", 100_000), Err(ErrorCode::CoordinatorLoadInProgress));
    bench.largest_record = 90_000;
    assert_eq!(joined(&mut bench, "h", 100_000), Err(ErrorCode::UnknownServerError), "the metadata exceeds the maximum record size");
    assert_eq!(bench.memory_bytes(), one, "a rejected join uses no memory");
    assert_eq!(bench.listed().len(), 1);
    let small = joined(&mut bench, "h", 100).expect("a small join fits in the memory budget");
    leave(&mut bench, "g", &member);
    leave(&mut bench, "h", &small);
    assert!(bench.memory_bytes() < 10_000, "{}", bench.memory_bytes());
}

#[test]
fn offsets_are_counted_and_only_known_ones_are_committed_when_the_memory_is_spent() {
    let mut bench = Bench::new();
    assert_eq!(bench.commit("g", -1, "", 1), ErrorCode::None);
    let one = bench.memory_bytes();
    bench.memory_left = 0;
    assert_eq!(bench.commit("g", -1, "", 2), ErrorCode::None, "overwriting an offset needs no memory");
    assert_eq!(bench.committed("g"), (2, ErrorCode::None));
    assert_eq!(bench.commit("h", -1, "", 3), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!(bench.memory_bytes(), one);
    bench.memory_left = usize::MAX;
    assert_eq!(bench.commit("h", -1, "", 3), ErrorCode::None);
    assert!(bench.memory_bytes() > one);
    bench.restart();
    assert!(bench.memory_bytes() > one, "replayed state counts towards memory use");
    bench.ask(GroupRequest::Delete(vec!["g".to_owned(), "h".to_owned()]));
    assert_eq!(bench.memory_bytes(), 0);
}

#[test]
fn however_many_groups_come_those_that_are_known_go_on() {
    let mut bench = Bench::new();
    joined(&mut bench, "g", 100).expect("the join fits in the memory budget");
    assert_eq!(bench.commit("offsets", -1, "", 1), ErrorCode::None);
    (bench.memory_left, bench.kept_for_known) = (200_000, 200_000);
    assert_eq!(joined(&mut bench, "h", 100), Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(bench.commit("i", -1, "", 1), ErrorCode::CoordinatorLoadInProgress);
    let mut request = commit_request("offsets", -1, "", 5);
    request.topics[0].name = "u".into();
    match bench.ask(GroupRequest::Commit { request, version: 9 }) {
        Reply::Group(GroupReply::Commit(_)) => {}
        other => panic!("an existing group should be able to use the reserve: {other:?}"),
    }
}
