//! Requests that combine long strings with long lists, or stored state with repeated elements.

use wire::protocol::data::consumer_protocol_assignment::TopicPartition;
use wire::protocol::data::{ConsumerProtocolAssignment, ConsumerProtocolSubscription};
use wire::protocol::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::protocol::messages::txn_offset_commit::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
use wire::protocol::value::encode_value;

use super::*;

/// The partitions of the topic `wide`. Their offset records take 6 MB with [`long_id`].
const PARTITIONS: i32 = 3_000;
/// An incremental step ends with the first record, or the first member's records, beyond 1 MiB.
const MAX_INCREMENT_BYTES: usize = 1_100_000;

fn long_id() -> String {
    "g".repeat(2_000)
}

fn with_wide_topic() -> Harness {
    let mut harness = Harness::new();
    harness.topics.insert("wide", TopicInfo { id: Uuid([3; 16]), partitions: PARTITIONS });
    harness
}

/// Commits each element's position as the offset of its partition of `wide`. Returns the first element's error.
fn commit(harness: &mut Harness, partitions: impl Iterator<Item = i32>, in_transaction: bool) -> ErrorCode {
    let elements = (0..).zip(partitions);
    let group_id = long_id().into();
    let request = if in_transaction {
        let partitions = elements.map(|(committed_offset, partition_index)| TxnOffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        });
        let topic =
            TxnOffsetCommitRequestTopic { name: "wide".into(), partitions: partitions.collect(), ..Default::default() };
        let request = TxnOffsetCommitRequest { group_id, topics: vec![topic], ..Default::default() };
        GroupRequest::CommitInTransaction { request, version: 3 }
    } else {
        let partitions = elements.map(|(committed_offset, partition_index)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        });
        let topic =
            OffsetCommitRequestTopic { name: "wide".into(), partitions: partitions.collect(), ..Default::default() };
        let request = OffsetCommitRequest { group_id, topics: vec![topic], ..Default::default() };
        GroupRequest::Commit { request, version: 9 }
    };
    match harness.call(request) {
        Reply::Group(GroupReply::Commit(response)) => error(response.topics[0].partitions[0].error_code),
        Reply::Group(GroupReply::CommitInTransaction(response)) => error(response.topics[0].partitions[0].error_code),
        Reply::Rejected(error) => error,
        other => panic!("{other:?}"),
    }
}

fn heartbeat(harness: &mut Harness, group: &str, member: &str, topics: &[String], regex: &str) -> ErrorCode {
    let request = ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned().into(),
        member_id: member.to_owned().into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(topics.iter().map(|topic| topic.clone().into()).collect()),
        subscribed_topic_regex: Some(regex.to_owned().into()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let visible = VisibleTopics::default();
    match harness.call(GroupRequest::ConsumerHeartbeat {
        request,
        client: Client::default(),
        visible,
        resolved_regex: None,
    }) {
        Reply::Group(GroupReply::ConsumerHeartbeat(response)) => error(response.error_code),
        Reply::Rejected(error) => error,
        other => panic!("{other:?}"),
    }
}

/// Sends the first JoinGroup of a classic consumer that subscribes to `t`.
fn join(harness: &mut Harness, group: &str) -> Ticket {
    let subscription = ConsumerProtocolSubscription { topics: vec!["t".into()], ..Default::default() };
    let metadata = encode_value(&subscription, 0).expect("it fits").to_vec().into();
    let request = JoinGroupRequest {
        group_id: group.to_owned().into(),
        session_timeout_ms: 300_000,
        rebalance_timeout_ms: 300_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata }],
        ..Default::default()
    };
    harness.send(GroupRequest::Join { request, version: 3, client: Client::default() })
}

#[test]
fn a_commit_stores_only_the_last_element_for_a_partition() {
    for in_transaction in [false, true] {
        let mut harness = with_wide_topic();
        assert_eq!(commit(&mut harness, std::iter::repeat_n(0, 15_000), in_transaction), ErrorCode::None);
        assert_eq!(harness.records(), 2, "one offset and one baseline");
        harness.coordinator.on_transaction_ended(0, true);
        let positions = harness.coordinator.positions_of(&harness.topics, &long_id()).expect("the group exists");
        assert_eq!(positions.partitions[0].committed, Some(14_999));
    }
}

#[test]
fn a_commit_beyond_the_step_limit_stores_nothing() {
    for in_transaction in [false, true] {
        let mut harness = with_wide_topic();
        assert_eq!(commit(&mut harness, 0..PARTITIONS, in_transaction), ErrorCode::InvalidCommitOffsetSize);
        assert_eq!((harness.records(), harness.memory_bytes()), (0, 0));
    }
}

/// Asserts that `delete` removes the offsets of all partitions of `wide` in small steps.
fn assert_incremental(delete: impl FnOnce(&mut Harness)) {
    let mut harness = with_wide_topic();
    for first in (0..PARTITIONS).step_by(100) {
        assert_eq!(commit(&mut harness, first..first + 100, false), ErrorCode::None);
    }
    delete(&mut harness);
    assert!(harness.largest_step_bytes < MAX_INCREMENT_BYTES, "{}", harness.largest_step_bytes);
    assert!(!harness.coordinator.offsets.has_any(&long_id()));
    harness.restart();
    assert_eq!(harness.memory_bytes(), 0);
}

#[test]
fn a_group_is_deleted_in_small_steps() {
    assert_incremental(|harness| {
        let Reply::Group(GroupReply::Delete(results)) = harness.call(GroupRequest::Delete(vec![long_id(), "x".into()]))
        else {
            panic!("the deletion is answered")
        };
        let errors = Vec::from_iter(results.iter().map(|result| error(result.error_code)));
        assert_eq!(errors, [ErrorCode::None, ErrorCode::GroupIdNotFound]);
    });
}

#[test]
fn offsets_are_deleted_in_small_steps() {
    assert_incremental(|harness| {
        let partitions = (0..PARTITIONS).map(|partition_index| OffsetDeleteRequestPartition { partition_index });
        let topics = vec![OffsetDeleteRequestTopic { name: "wide".into(), partitions: partitions.collect() }];
        let reply =
            harness.call(GroupRequest::DeleteOffsets(OffsetDeleteRequest { group_id: long_id().into(), topics }));
        assert!(matches!(reply, Reply::Group(GroupReply::DeleteOffsets(_))), "{reply:?}");
    });
}

#[test]
fn offsets_expire_in_small_steps() {
    assert_incremental(|harness| {
        harness.coordinator.config.retention_ms = 1;
        harness.advance(700_000);
    });
}

#[test]
fn the_offsets_of_a_deleted_topic_are_removed_in_small_steps() {
    assert_incremental(|harness| {
        harness.topics.remove(Uuid([3; 16]));
        harness.topics_changed(Some(&[("wide".to_owned(), Uuid([3; 16]))]));
    });
}

#[test]
fn sessions_expire_in_small_steps() {
    let mut harness = Harness::new();
    harness.topics.assignment_intervals.consumer_ms = 60_000;
    for member in 0..400 {
        assert_eq!(heartbeat(&mut harness, &long_id(), &member.to_string(), &[], ""), ErrorCode::None);
    }
    harness.advance(46_000);
    assert_eq!(harness.listed()[0].1, "Empty");
    assert!(harness.largest_step_bytes < MAX_INCREMENT_BYTES, "{}", harness.largest_step_bytes);
}

#[test]
fn an_upgrade_keeps_only_partitions_that_exist() {
    let mut harness = Harness::new();
    let ticket = join(&mut harness, "g");
    harness.advance(4_000);
    let Some(Reply::Group(GroupReply::Join(joined))) = harness.reply(ticket) else { panic!("the member joins") };
    let assigned_partitions = vec![TopicPartition { topic: "t".into(), partitions: (-5..30_000).collect() }];
    let assignment = encode_value(&ConsumerProtocolAssignment { assigned_partitions, user_data: None }, 0);
    let assignment = assignment.expect("it fits").to_vec().into();
    harness.call(GroupRequest::Sync(SyncGroupRequest {
        group_id: "g".into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![SyncGroupRequestAssignment { member_id: joined.member_id.clone(), assignment }],
        ..Default::default()
    }));
    assert_eq!(heartbeat(&mut harness, "g", "new", &[], ""), ErrorCode::None);
    harness.restart();
    let described = harness.call(GroupRequest::ConsumerDescribe(vec!["g".to_owned()]));
    let Reply::Group(GroupReply::ConsumerDescribe(groups)) = described else { panic!("the group is described") };
    let member = groups[0].members.iter().find(|it| it.member_id == joined.member_id).expect("the member stays");
    assert!(member.assignment.topic_partitions[0].partitions == [0, 1, 2, 3, 4, 5]);
}

#[test]
fn an_upgrade_beyond_the_step_limit_is_refused() {
    let mut harness = Harness::new();
    for _ in 0..800 {
        join(&mut harness, &long_id());
    }
    let records = harness.records();
    assert_eq!(heartbeat(&mut harness, &long_id(), "new", &[], ""), ErrorCode::GroupIdNotFound);
    assert_eq!((harness.records(), &*harness.listed()[0].2), (records, "classic"));
}

#[test]
fn the_member_id_and_the_assignment_are_charged() {
    let mut harness = with_wide_topic();
    assert_eq!(heartbeat(&mut harness, "g", &long_id(), &[], ""), ErrorCode::None);
    let without_partitions = harness.memory_bytes();
    assert!(without_partitions > 2 * long_id().len(), "{without_partitions}");
    assert_eq!(heartbeat(&mut harness, "h", "m", &["wide".to_owned()], ""), ErrorCode::None);
    harness.restart();
    // Each partition is in the target, in the assignment, in its epochs, in the index of owners and in the baselines.
    let per_partition = (harness.memory_bytes() - without_partitions) / PARTITIONS as usize;
    assert!((60..200).contains(&per_partition), "{per_partition}");
}

#[test]
fn an_assignment_that_exceeds_the_memory_is_rolled_back() {
    let mut harness = with_wide_topic();
    harness.memory_left = 70_000;
    assert_eq!(heartbeat(&mut harness, "g", "m", &[], "wide"), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!((harness.records(), harness.memory_bytes()), (0, 0));
}

#[test]
fn joins_need_memory_while_the_disk_is_full() {
    let mut harness = Harness::new();
    harness.has_space = false;
    join(&mut harness, "g");
    assert!(harness.memory_bytes() > 0);
    harness.memory_left = 0;
    let ticket = join(&mut harness, "h");
    assert_eq!(harness.reply(ticket), Some(Reply::Rejected(ErrorCode::CoordinatorLoadInProgress)));
}

#[test]
fn the_topics_of_a_group_are_limited() {
    let mut harness = Harness::new();
    let topics = Vec::from_iter((0..140_000).map(|number| format!("{number:05x}")));
    assert_eq!(heartbeat(&mut harness, "g", "m", &topics, ""), ErrorCode::GroupMaxSizeReached);
    let request = ShareGroupHeartbeatRequest {
        group_id: "s".into(),
        member_id: "m".into(),
        subscribed_topic_names: Some(topics.into_iter().map(Into::into).collect()),
        ..Default::default()
    };
    harness.call(GroupRequest::Share(ShareGroupRequest::Heartbeat { request, client: Client::default() }));
    assert_eq!((harness.records(), harness.memory_bytes()), (0, 0));
}

#[test]
fn a_regex_whose_topics_exceed_a_record_is_refused() {
    let mut harness = Harness::new();
    harness.max_record_bytes = 10_000;
    for number in 10..110 {
        harness.topics.insert(&format!("{number:0249}"), TopicInfo { id: Uuid([number; 16]), partitions: 1 });
    }
    assert_eq!(heartbeat(&mut harness, "g", "m", &[], ".*"), ErrorCode::InvalidRegularExpression);
    assert_eq!(harness.records(), 0);
}

#[test]
fn offsets_are_restored_in_small_steps() {
    let mut harness = with_wide_topic();
    let partition = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    let partitions = (0..PARTITIONS).map(partition).collect();
    let topics = vec![OffsetCommitRequestTopic { name: "wide".into(), partitions, ..Default::default() }];
    let request = OffsetCommitRequest { group_id: long_id().into(), topics, ..Default::default() };
    assert!(matches!(harness.call(GroupRequest::RestoreOffsets(request)), Reply::Group(GroupReply::Commit(_))));
    assert_eq!(harness.records(), PARTITIONS as usize);
    assert!(harness.largest_step_bytes < MAX_INCREMENT_BYTES, "{}", harness.largest_step_bytes);
}
