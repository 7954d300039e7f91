//! Tests of the classic group protocol.

use std::time::Duration;

use engine_runtime::io::sim::{Faults, World};
use wire::protocol::data::GroupMetadataKey;
use wire::protocol::data::group_metadata_value::{GroupMetadataValue, MemberMetadata};
use wire::protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use wire::protocol::value::{encode_key, encode_value};

use super::*;

/// A serialized version 0 consumer subscription to topic "t".
const SUBSCRIPTION: &[u8] = &[0, 0, 0, 0, 0, 1, 0, 1, b't', 0xff, 0xff, 0xff, 0xff];

fn join_request(member: &str, instance: Option<&str>) -> JoinGroupRequest<'static> {
    let protocol = |name: &'static str| JoinGroupRequestProtocol { name: name.into(), metadata: SUBSCRIPTION.into() };
    JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        member_id: member.to_owned().into(),
        group_instance_id: instance.map(|id| id.to_owned().into()),
        protocol_type: "consumer".into(),
        protocols: vec![protocol("range"), protocol("roundrobin")],
        reason: None,
    }
}

fn client() -> Client {
    Client { id: "c".to_owned(), host: "/h".to_owned() }
}

impl Harness {
    fn join(&mut self, member: &str, instance: Option<&str>) -> Ticket {
        self.join_with(join_request(member, instance), 9)
    }

    fn join_with(&mut self, request: JoinGroupRequest<'static>, version: i16) -> Ticket {
        self.send(GroupRequest::Join { request, version, client: client() })
    }

    fn joined(&mut self, ticket: Ticket) -> JoinGroupResponse<'static> {
        match self.reply(ticket) {
            Some(Reply::Group(GroupReply::Join(response))) => response,
            other => panic!("{other:?}"),
        }
    }

    /// Obtains a new member id through a join that fails with MEMBER_ID_REQUIRED.
    fn id(&mut self) -> String {
        let ticket = self.join("", None);
        let response = self.joined(ticket);
        assert_eq!(error(response.error_code), ErrorCode::MemberIdRequired);
        assert!(response.member_id.starts_with("c-"), "{}", response.member_id);
        response.member_id.into_owned()
    }

    fn sync(&mut self, generation: i32, member: &str, assignments: &[(&str, &[u8])]) -> Ticket {
        let assignment = |(member, assignment): &(&str, &[u8])| SyncGroupRequestAssignment {
            member_id: (*member).to_owned().into(),
            assignment: assignment.to_vec().into(),
        };
        self.send(GroupRequest::Sync(SyncGroupRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.to_owned().into(),
            protocol_type: Some("consumer".into()),
            protocol_name: Some("range".into()),
            assignments: assignments.iter().map(assignment).collect(),
            ..Default::default()
        }))
    }

    fn synced(&mut self, ticket: Ticket) -> (ErrorCode, Vec<u8>) {
        match self.reply(ticket) {
            Some(Reply::Group(GroupReply::Sync(response))) => {
                (error(response.error_code), response.assignment.into_owned())
            }
            other => panic!("{other:?}"),
        }
    }

    fn heartbeat(&mut self, generation: i32, member: &str) -> ErrorCode {
        let request = HeartbeatRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.to_owned().into(),
            group_instance_id: None,
        };
        match self.call(GroupRequest::Heartbeat(request)) {
            Reply::Group(GroupReply::Heartbeat(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    fn leave(&mut self, member: &str, instance: Option<&str>) -> ErrorCode {
        let identity = MemberIdentity {
            member_id: member.to_owned().into(),
            group_instance_id: instance.map(|id| id.to_owned().into()),
            reason: None,
        };
        let request = LeaveGroupRequest { group_id: "g".into(), members: vec![identity], ..Default::default() };
        match self.call(GroupRequest::Leave(request)) {
            Reply::Group(GroupReply::Leave(response)) => error(response.members[0].error_code),
            other => panic!("{other:?}"),
        }
    }

    /// Forms a stable group at generation 1. Returns the member ids of its leader and its follower.
    fn stable_pair(&mut self) -> (String, String) {
        let (a, b) = (self.id(), self.id());
        let (first, second) = (self.join(&a, None), self.join(&b, None));
        assert!(self.reply(first).is_none(), "a new group waits for the initial rebalance delay");
        self.advance(3000 + 3000);
        let (first, second) = (self.joined(first), self.joined(second));
        assert_eq!((first.generation_id, second.generation_id), (1, 1));
        assert_eq!((&*first.leader, first.members.len()), (a.as_str(), 2));
        assert_eq!((&*second.leader, second.members.len()), (a.as_str(), 0));
        let waiting = self.sync(1, &b, &[]);
        assert!(self.reply(waiting).is_none(), "a follower waits for the leader");
        let leader = self.sync(1, &a, &[(&a, b"A"), (&b, b"B")]);
        assert_eq!(self.synced(leader), (ErrorCode::None, b"A".to_vec()));
        assert_eq!(self.synced(waiting), (ErrorCode::None, b"B".to_vec()));
        (a, b)
    }
}

#[test]
fn zero_rebalance_timeout_does_not_busy_loop() {
    let mut harness = Harness::new();
    let request = JoinGroupRequest {
        rebalance_timeout_ms: 0,
        session_timeout_ms: 1_800_000,
        ..join_request("", Some("patient"))
    };
    let (first, second) = (harness.join_with(request, 9), harness.join("", Some("other")));
    harness.advance(6000);
    let (a, b) = (harness.joined(first), harness.joined(second));
    let (a, b) = (a.member_id.into_owned(), b.member_id.into_owned());
    for member in [&a, &b] {
        harness.sync(1, member, &[(&a, b"A"), (&b, b"B")]);
    }
    // The other member's session expires. The harness asserts that no tick leaves an expired deadline.
    harness.advance(60_000);
    let again = harness.join(&a, Some("patient"));
    harness.advance(2_000);
    assert_eq!(harness.joined(again).generation_id, 2);
}

#[test]
fn group_with_duplicate_member_record_can_be_joined() {
    let member = |instance: &'static str| MemberMetadata {
        member_id: "m".into(),
        group_instance_id: Some(instance.into()),
        session_timeout: 600_000,
        rebalance_timeout: 1_000,
        subscription: SUBSCRIPTION.into(),
        ..Default::default()
    };
    let value = GroupMetadataValue {
        protocol_type: "consumer".into(),
        generation: 1,
        protocol: Some("range".into()),
        leader: Some("m".into()),
        members: vec![member("one"), member("two")],
        ..Default::default()
    };
    let key = encode_key(&GroupMetadataKey { group: "g".into() }).expect("the group key encodes");
    let value = encode_value(&value, 3).expect("the group value encodes");
    let mut harness = Harness::new();
    harness.log.push((None, Record { key, value: Some(value) }));
    harness.restart();
    for instance in ["one", "one", "two", "one", "two", "two"] {
        let ticket = harness.join("", Some(instance));
        harness.advance(3_000);
        // The first member to join may still be waiting for the other.
        let joined = harness.reply(ticket);
        assert!(!matches!(joined, Some(Reply::Rejected(_))), "{joined:?}");
    }
}

#[test]
fn two_members_join_sync_and_heartbeat() {
    let mut harness = Harness::new();
    let (a, b) = harness.stable_pair();
    for _ in 0..20 {
        harness.advance(5000);
        assert_eq!((harness.heartbeat(1, &a), harness.heartbeat(1, &b)), (ErrorCode::None, ErrorCode::None));
    }
    assert_eq!(harness.heartbeat(0, &a), ErrorCode::IllegalGeneration);
    assert_eq!(harness.heartbeat(1, "who"), ErrorCode::UnknownMemberId);
    let Reply::Group(GroupReply::Describe(groups)) =
        harness.call(GroupRequest::Describe(vec!["g".into(), "no".into()]))
    else {
        panic!("expected a Describe reply")
    };
    assert_eq!((&*groups[0].group_state, &*groups[0].protocol_data, groups[0].members.len()), ("Stable", "range", 2));
    assert_eq!(groups[0].members[0].member_metadata, SUBSCRIPTION);
    assert_eq!((error(groups[1].error_code), &*groups[1].group_state), (ErrorCode::GroupIdNotFound, "Dead"));
}

#[test]
fn leave_and_timeout_start_new_generation() {
    let mut harness = Harness::new();
    let (a, b) = harness.stable_pair();
    assert_eq!(harness.leave(&b, None), ErrorCode::None);
    assert_eq!(harness.leave(&b, None), ErrorCode::UnknownMemberId);
    assert_eq!(harness.heartbeat(1, &a), ErrorCode::RebalanceInProgress);
    let late = harness.sync(1, &a, &[]);
    assert_eq!(harness.synced(late).0, ErrorCode::RebalanceInProgress);
    let again = harness.join(&a, None);
    assert_eq!(harness.joined(again).generation_id, 2, "the rebalance completes once the remaining member rejoins");
    // The member neither syncs nor heartbeats, so the group is empty after the rebalance timeout.
    harness.advance(60_000);
    assert_eq!(harness.heartbeat(2, &a), ErrorCode::UnknownMemberId);
    assert_eq!(harness.listed(), [("g".into(), "Empty".into(), "classic".into())]);
    assert_eq!(harness.delete("g"), ErrorCode::None);
    assert_eq!(harness.delete("g"), ErrorCode::GroupIdNotFound);
    harness.restart();
    assert!(harness.listed().is_empty());
}

#[test]
fn rebalance_removes_members_that_do_not_rejoin() {
    let mut harness = Harness::new();
    let (a, b) = harness.stable_pair();
    let again = harness.join(&a, None);
    assert!(harness.reply(again).is_none(), "the join waits for member b");
    harness.advance(9_000);
    assert_eq!(harness.heartbeat(1, &b), ErrorCode::RebalanceInProgress);
    harness.advance(9_000);
    assert!(harness.reply(again).is_none(), "the join still waits because member b sent a heartbeat");
    harness.advance(60_000);
    let response = harness.joined(again);
    assert_eq!((response.generation_id, response.members.len()), (2, 1));
    let stale = harness.join(&b, None);
    assert_eq!(error(harness.joined(stale).error_code), ErrorCode::UnknownMemberId);
}

#[test]
fn restart_restores_last_completed_generation() {
    let mut harness = Harness::new();
    let (a, b) = harness.stable_pair();
    assert_eq!(harness.commit("g", 1, &a, 42), ErrorCode::None);
    harness.restart();
    assert_eq!((harness.heartbeat(1, &a), harness.heartbeat(1, &b)), (ErrorCode::None, ErrorCode::None));
    let again = harness.sync(1, &b, &[]);
    assert_eq!(harness.synced(again), (ErrorCode::None, b"B".to_vec()));
    assert_eq!(harness.committed("g"), (42, ErrorCode::None));
    // Sessions restart with the coordinator and then expire.
    harness.advance(10_000);
    assert_eq!(harness.heartbeat(1, &a), ErrorCode::UnknownMemberId);
}

#[test]
fn static_member_rejoins_without_rebalance() {
    let mut harness = Harness::new();
    let first = harness.join("", Some("i"));
    harness.advance(3000);
    let first = harness.joined(first);
    let old = first.member_id.into_owned();
    assert!(old.starts_with("i-"), "{old}");
    let synced = harness.sync(1, &old, &[(&old, b"A")]);
    assert_eq!(harness.synced(synced).1, b"A");
    let records = harness.records();
    let back = harness.join("", Some("i"));
    let back = harness.joined(back);
    assert_eq!((back.generation_id, back.skip_assignment, back.members.len()), (1, true, 1));
    assert_eq!(harness.records(), records + 1, "the new member id is persisted before the response");
    let new = back.member_id.into_owned();
    assert_ne!(new, old);
    let mut fenced = join_request(&old, Some("i"));
    fenced.protocols.truncate(1);
    let fenced = harness.join_with(fenced, 9);
    assert_eq!(error(harness.joined(fenced).error_code), ErrorCode::FencedInstanceId);
    assert_eq!(harness.heartbeat(1, &new), ErrorCode::None);
    let synced = harness.sync(1, &new, &[]);
    assert_eq!(harness.synced(synced), (ErrorCode::None, b"A".to_vec()));
    harness.restart();
    assert_eq!(harness.heartbeat(1, &new), ErrorCode::None);
    assert_eq!(harness.leave("", Some("i")), ErrorCode::None);
    assert_eq!(harness.listed()[0].1, "Empty");
}

#[test]
fn static_member_with_other_topics_causes_a_rebalance() {
    const T_AND_U: &[u8] = &[0, 0, 0, 0, 0, 2, 0, 1, b't', 0, 1, b'u', 0xff, 0xff, 0xff, 0xff];
    const U_AND_T_WITH_USER_DATA: &[u8] = &[0, 0, 0, 0, 0, 2, 0, 1, b'u', 0, 1, b't', 0, 0, 0, 1, 7];
    let mut harness = Harness::new();
    let mut restart = |subscription: &'static [u8]| {
        harness.restart();
        let mut request = join_request("", Some("i"));
        request.protocols.iter_mut().for_each(|protocol| protocol.metadata = subscription.into());
        let ticket = harness.join_with(request, 9);
        harness.advance(3000);
        let joined = harness.joined(ticket);
        assert_eq!(*joined.members[0].metadata, *subscription);
        let synced = harness.sync(joined.generation_id, &joined.member_id, &[(&joined.member_id, b"A")]);
        assert_eq!(harness.synced(synced).0, ErrorCode::None);
        (joined.generation_id, joined.skip_assignment)
    };
    assert_eq!(restart(SUBSCRIPTION), (1, false));
    assert_eq!(restart(T_AND_U), (2, false), "the member has added a topic");
    assert_eq!(restart(U_AND_T_WITH_USER_DATA), (2, true), "the topics are the same");
    assert_eq!(restart(SUBSCRIPTION), (3, false), "the member has dropped a topic");
}

#[test]
fn a_commit_for_an_empty_group_gets_the_whole_retention() {
    let mut harness = Harness::with(GroupConfig { retention_ms: 3_000_000, ..GroupConfig::default() });
    let (a, b) = harness.stable_pair();
    harness.commit("g", 1, &a, 5);
    assert_eq!([harness.leave(&a, None), harness.leave(&b, None)], [ErrorCode::None; 2]);
    harness.advance(2_000_000);
    assert_eq!(harness.commit("g", -1, "", 6), ErrorCode::None);
    harness.advance(2_900_000);
    assert_eq!(harness.committed("g").0, 6);
    harness.advance(700_000);
    assert_eq!(harness.committed("g").0, -1);
}

/// A member cannot heartbeat while its join is pending, so its session must not expire.
#[test]
fn replaced_static_member_does_not_expire_while_joining() {
    let mut harness = Harness::new();
    let slow = harness.join("", Some("slow"));
    harness.advance(3000);
    let slow = harness.joined(slow).member_id.into_owned();
    let synced = harness.sync(1, &slow, &[(&slow, b"A")]);
    assert_eq!(harness.synced(synced).0, ErrorCode::None);
    let first = harness.join("", Some("i"));
    let second = harness.join("", Some("i"));
    assert_eq!(error(harness.joined(first).error_code), ErrorCode::FencedInstanceId);
    let request = join_request("", None);
    assert!(request.session_timeout_ms < request.rebalance_timeout_ms);
    for _ in 0..3 {
        harness.advance(request.session_timeout_ms as u64 / 2);
        harness.heartbeat(1, &slow);
    }
    assert_eq!(harness.reply(second), None);
    harness.join(&slow, Some("slow"));
    assert_eq!(error(harness.joined(second).error_code), ErrorCode::None);
}

#[test]
fn invalid_joins_leave_group_unchanged() {
    let mut harness = Harness::with(GroupConfig { max_size: 2, ..GroupConfig::default() });
    let cases: [(JoinGroupRequest<'static>, ErrorCode); 5] = [
        (JoinGroupRequest { group_id: "".into(), ..join_request("", None) }, ErrorCode::InvalidGroupId),
        (JoinGroupRequest { session_timeout_ms: 5999, ..join_request("", None) }, ErrorCode::InvalidSessionTimeout),
        (join_request("who", None), ErrorCode::UnknownMemberId),
        (JoinGroupRequest { protocols: Vec::new(), ..join_request("", None) }, ErrorCode::InconsistentGroupProtocol),
        (JoinGroupRequest { protocol_type: "".into(), ..join_request("", None) }, ErrorCode::InconsistentGroupProtocol),
    ];
    for (request, expected) in cases {
        let ticket = harness.join_with(request, 9);
        assert_eq!(error(harness.joined(ticket).error_code), expected);
        assert!(harness.listed().is_empty(), "a join rejected with {expected:?} must not create a group");
    }
    harness.stable_pair();
    let records = harness.records();
    let connect = JoinGroupRequest { protocol_type: "connect".into(), ..join_request("", None) };
    let ticket = harness.join_with(connect, 9);
    // The group size is checked before the protocol type.
    assert_eq!(error(harness.joined(ticket).error_code), ErrorCode::GroupMaxSizeReached);
    assert_eq!((harness.records(), &*harness.listed()[0].1), (records, "Stable"));
}

#[test]
fn unused_pending_member_id_expires() {
    let mut harness = Harness::new();
    let id = harness.id();
    assert_eq!(harness.listed().len(), 1);
    harness.advance(10_000);
    assert!(harness.listed().is_empty());
    let late = harness.join(&id, None);
    assert_eq!(error(harness.joined(late).error_code), ErrorCode::UnknownMemberId);
}

#[test]
fn commits_are_fenced_by_generation() {
    let mut harness = Harness::new();
    assert_eq!(harness.commit("g", 3, "m", 1), ErrorCode::GroupIdNotFound);
    let request = GroupRequest::Commit { request: commit_request("g", 3, "m", 1), version: 8 };
    assert_eq!(harness.call(request), Reply::Rejected(ErrorCode::IllegalGeneration));
    assert_eq!(harness.commit("g", -1, "", 7), ErrorCode::None, "an empty group accepts commits from non-members");
    let (a, b) = harness.stable_pair();
    assert_eq!(harness.committed("g"), (7, ErrorCode::None));
    assert_eq!(harness.commit("g", -1, "", 8), ErrorCode::UnknownMemberId);
    assert_eq!(harness.commit("g", 0, &a, 8), ErrorCode::IllegalGeneration);
    assert_eq!(harness.commit("g", 1, "who", 8), ErrorCode::UnknownMemberId);
    let _waiting = harness.join(&a, None);
    assert_eq!(harness.commit("g", 1, &b, 9), ErrorCode::None, "a member may commit while others join");
    let _waiting = harness.join(&b, None);
    assert_eq!(harness.commit("g", 2, &b, 10), ErrorCode::RebalanceInProgress);
    assert_eq!(harness.committed("g"), (9, ErrorCode::None));
}

#[test]
fn a_group_with_members_gets_only_the_saved_offsets_that_it_does_not_have() {
    let mut harness = Harness::new();
    harness.stable_pair();
    for offset in [5, 6] {
        harness.call(GroupRequest::RestoreOffsets(commit_request("g", -1, "", offset)));
        assert_eq!(harness.committed("g"), (5, ErrorCode::None));
    }
}

#[test]
fn metadata_limit_counts_utf16_units() {
    let mut harness = Harness::new();
    // A character outside the Basic Multilingual Plane takes two UTF-16 code units.
    for (character, max_len) in [("m", 4096), ("é", 4096), ("語", 4096), ("😀", 2048)] {
        for (length, error_code) in [(max_len, ErrorCode::None), (max_len + 1, ErrorCode::OffsetMetadataTooLarge)] {
            let metadata = character.repeat(length);
            let mut request = commit_request("h", -1, "", 1);
            request.topics[0].partitions[0].committed_metadata = Some(metadata.clone().into());
            let Reply::Group(GroupReply::Commit(response)) = harness.call(GroupRequest::Commit { request, version: 9 })
            else {
                panic!("expected a Commit reply")
            };
            assert_eq!(
                error(response.topics[0].partitions[0].error_code),
                error_code,
                "metadata of {length} times {character}"
            );

            let partition = TxnOffsetCommitRequestPartition {
                committed_offset: 1,
                committed_metadata: Some(metadata.into()),
                ..Default::default()
            };
            let topic =
                TxnOffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
            let request = TxnOffsetCommitRequest {
                transactional_id: "x".into(),
                group_id: "h".into(),
                producer_id: 1,
                topics: vec![topic],
                ..Default::default()
            };
            let Reply::Group(GroupReply::CommitInTransaction(response)) =
                harness.call(GroupRequest::CommitInTransaction { request, version: 5 })
            else {
                panic!("expected a CommitInTransaction reply")
            };
            assert_eq!(
                error(response.topics[0].partitions[0].error_code),
                error_code,
                "metadata of {length} times {character}"
            );
        }
    }
}

#[test]
fn offset_delete_rejects_subscribed_topics() {
    let mut harness = Harness::new();
    let request = |group: &str| {
        let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
        let topics = vec![OffsetDeleteRequestTopic { name: "t".into(), partitions }];
        GroupRequest::DeleteOffsets(OffsetDeleteRequest { group_id: group.to_owned().into(), topics })
    };
    let deleted = |reply| match reply {
        Reply::Group(GroupReply::DeleteOffsets(response)) => error(response.topics[0].partitions[0].error_code),
        Reply::Rejected(error) => error,
        other => panic!("{other:?}"),
    };
    assert_eq!(deleted(harness.call(request("g"))), ErrorCode::GroupIdNotFound);
    let (a, _) = harness.stable_pair();
    harness.commit("g", 1, &a, 5);
    assert_eq!(deleted(harness.call(request("g"))), ErrorCode::GroupSubscribedToTopic);
    assert_eq!(harness.committed("g").0, 5);
    harness.commit("h", -1, "", 5);
    assert_eq!(deleted(harness.call(request("h"))), ErrorCode::None);
    assert_eq!(harness.committed("h").0, -1);
    assert_eq!(harness.delete("g"), ErrorCode::NonEmptyGroup);
}

#[test]
fn offsets_of_empty_groups_expire() {
    let config = GroupConfig { retention_ms: 1_000_000, ..GroupConfig::default() };
    let mut harness = Harness::with(config);
    let (a, b) = harness.stable_pair();
    harness.commit("g", 1, &a, 5);
    harness.commit("simple", -1, "", 6);
    for _ in 0..400 {
        harness.advance(5000);
        harness.heartbeat(1, &a);
        harness.heartbeat(1, &b);
    }
    assert_eq!(
        (harness.committed("g").0, harness.committed("simple").0),
        (5, -1),
        "only offsets of subscribed topics are retained"
    );
    assert_eq!(harness.listed().len(), 1, "a group without members is deleted with its last offset");
    harness.advance(2_000_000);
    assert_eq!(harness.committed("g").0, -1);
    harness.restart();
    assert!(harness.listed().is_empty());
}

#[test]
fn topic_deletion_removes_offsets() {
    let mut harness = Harness::new();
    harness.commit("g", -1, "", 5);
    harness.topics = TestTopics::default();
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    assert_eq!(harness.committed("g").0, -1);
    harness.restart();
    assert_eq!(harness.committed("g").0, -1);
}

#[test]
fn topic_recreation_removes_offsets() {
    let mut harness = Harness::new();
    harness.commit("g", -1, "", 5);
    let deleted = |harness: &mut Harness, id: u8| {
        let deleted = [("t".to_owned(), Uuid([id; 16]))];
        harness.step(|coordinator, context| coordinator.topics_changed(context, Some(&deleted)));
    };
    deleted(&mut harness, 9);
    assert_eq!(harness.committed("g").0, 5, "deleting an earlier topic of the same name keeps the offset");
    deleted(&mut harness, 1);
    assert_eq!(harness.committed("g").0, -1);
    // After a restart an offset's topic id is unknown, so any deletion of that name removes it.
    harness.commit("g", -1, "", 6);
    harness.restart();
    deleted(&mut harness, 1);
    assert_eq!(harness.committed("g").0, -1);
    harness.commit("g", -1, "", 7);
    harness.topics.insert("t", TopicInfo { id: Uuid([8; 16]), partitions: 6 });
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    assert_eq!(harness.committed("g").0, -1);
    harness.topics = TestTopics::default();
    assert_eq!(harness.commit("g", -1, "", 8), ErrorCode::UnknownTopicOrPartition);
}

#[test]
fn offsets_do_not_expire_after_clock_jump() {
    let mut harness = Harness::with(GroupConfig { retention_ms: 1_000_000, ..GroupConfig::default() });
    harness.commit("g", -1, "", 5);
    harness.clock_is_suspect = true;
    harness.advance(5_000_000);
    assert_eq!(harness.committed("g").0, 5);
    harness.clock_is_suspect = false;
    harness.advance(1_000_000);
    assert_eq!(harness.committed("g").0, -1);
}

/// Regression test: the generated member id did not fit in the group's record, which crashed the broker.
#[test]
fn max_length_instance_id_yields_valid_member_id() {
    let mut harness = Harness::new();
    let name = "é".repeat(16_383);
    let joined = harness.join("", Some(&name));
    harness.advance(6_000);
    let id = harness.joined(joined).member_id.into_owned();
    assert!(id.len() <= 512 && id.starts_with("é"));
    let synced = harness.sync(1, &id, &[(&id, b"A")]);
    assert_eq!(harness.synced(synced).0, ErrorCode::None);
    harness.restart();
    assert_eq!(harness.listed().len(), 1);
}

#[test]
fn oversized_group_record_fails_sync_and_rebalances() {
    let mut harness = Harness::new();
    let (leader, follower) = harness.stable_pair();
    let records = harness.records();
    harness.max_record_bytes = 4_000;
    let rejoin = |member: &str, len: usize| {
        let mut request = join_request(member, None);
        request.protocols[0].metadata = vec![0; len].into();
        request
    };
    let first = harness.join_with(rejoin(&leader, 5_000), 9);
    let second = harness.join(&follower, None);
    let generation = harness.joined(first).generation_id;
    harness.joined(second);
    let (second, first) =
        (harness.sync(generation, &follower, &[]), harness.sync(generation, &leader, &[(&leader, b"a")]));
    assert_eq!(harness.synced(first).0, ErrorCode::UnknownServerError);
    assert_eq!(harness.synced(second).0, ErrorCode::UnknownServerError);
    assert_eq!(harness.records(), records, "no record is written for an oversized group");
    // The members rejoin with smaller metadata.
    let (first, second) = (harness.join_with(rejoin(&leader, 500), 9), harness.join(&follower, None));
    let generation = harness.joined(first).generation_id;
    harness.joined(second);
    let first = harness.sync(generation, &leader, &[(&leader, b"a")]);
    assert_eq!(harness.synced(first), (ErrorCode::None, b"a".to_vec()));
    assert_eq!(harness.records(), records + 1);
}

#[test]
fn full_disk_allows_heartbeats_and_rejects_writes() {
    let mut harness = Harness::new();
    let (leader, follower) = harness.stable_pair();
    assert_eq!(harness.commit("g", 1, &leader, 7), ErrorCode::None);
    let records = harness.records();
    harness.has_space = false;
    harness.advance(5_000);
    assert_eq!(harness.heartbeat(1, &leader), ErrorCode::None);
    assert_eq!(harness.committed("g"), (7, ErrorCode::None));
    assert_eq!(harness.commit("g", 1, &leader, 8), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(harness.commit("other", -1, "", 8), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(harness.listed().len(), 1, "a rejected commit must not create a group");
    // A rebalance needs no record until its leader syncs.
    assert_eq!(harness.leave(&follower, None), ErrorCode::None);
    assert_eq!(harness.heartbeat(1, &leader), ErrorCode::RebalanceInProgress);
    let joined = harness.join(&leader, None);
    let generation = harness.joined(joined).generation_id;
    let request = harness.sync(generation, &leader, &[(&leader, b"x")]);
    assert_eq!(harness.reply(request), Some(Reply::Rejected(ErrorCode::CoordinatorNotAvailable)));
    assert_eq!(harness.records(), records);
    harness.has_space = true;
    let request = harness.sync(generation, &leader, &[(&leader, b"x")]);
    assert_eq!(harness.synced(request), (ErrorCode::None, b"x".to_vec()));
    assert_eq!(harness.commit("g", generation, &leader, 8), ErrorCode::None);
    harness.restart();
    assert_eq!(harness.committed("g"), (8, ErrorCode::None));
}

#[test]
fn offset_fetch_response_size_is_limited() {
    let mut harness = Harness::new();
    assert_eq!(harness.commit("g", -1, "", 7), ErrorCode::None);
    assert_eq!(harness.fetch_repeated("g", 100_000), ErrorCode::None);
    assert_eq!(harness.fetch_repeated("g", 2_000_000), ErrorCode::InvalidRequest);
}

#[test]
fn a_joining_member_needs_a_protocol_that_all_current_members_support() {
    let mut harness = Harness::new();
    let join = |harness: &mut Harness, member: &str, names: &[&'static str]| {
        let protocol =
            |name: &&'static str| JoinGroupRequestProtocol { name: (*name).into(), metadata: SUBSCRIPTION.into() };
        let request =
            JoinGroupRequest { protocols: names.iter().map(protocol).collect(), ..join_request(member, None) };
        let ticket = harness.join_with(request, 9);
        harness.reply(ticket).is_none()
    };
    let [a, b, c] = [(); 3].map(|()| harness.id());
    assert!(join(&mut harness, &a, &["x", "x", "y", "z"]) && join(&mut harness, &b, &["y", "z"]));
    assert!(!join(&mut harness, &c, &["x"]), "a protocol that one member lists twice counts once");
    assert!(join(&mut harness, &b, &["x", "y"]));
    assert!(!join(&mut harness, &c, &["z"]));
    assert_eq!(harness.leave(&b, None), ErrorCode::None);
    assert!(join(&mut harness, &c, &["z"]));
}

/// Returns the CPU time in which `members` members form a group, and then rebalance once.
fn cpu_time_of_two_rebalances(members: usize) -> Duration {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.time_polls(node);
    world.block_on(node, move |_| async move {
        let mut harness = Harness { checks_totals: false, ..Harness::new() };
        let ids = Vec::from_iter((0..members).map(|_| harness.id()));
        for generation in 1..=2 {
            let joins = Vec::from_iter(ids.iter().map(|id| harness.join(id, None)));
            harness.advance(6_000);
            assert!(joins.into_iter().all(|ticket| harness.joined(ticket).generation_id == generation));
            // The leader is the first member, and syncs last.
            let syncs = Vec::from_iter(ids.iter().rev().map(|id| harness.sync(generation, id, &[])));
            assert!(syncs.into_iter().all(|ticket| harness.synced(ticket).0 == ErrorCode::None));
            assert!(ids.iter().all(|id| harness.heartbeat(generation, id) == ErrorCode::None));
        }
    });
    world.max_poll_time()
}

#[test]
fn the_cost_of_a_rebalance_is_not_quadratic() {
    let times = [500, 1_000, 2_000].map(cpu_time_of_two_rebalances);
    println!("CPU time for 500, 1,000 and 2,000 members: {times:?}");
    assert!(times[2] < 9 * times[0], "linear growth gives a factor of 4, and quadratic growth 16: {times:?}");
}
