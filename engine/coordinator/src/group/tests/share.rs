//! Tests of share groups: epochs, partition initialization, offsets and log replay.

use wire::protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

use super::*;
use crate::group::assignor::Assignment;
use crate::group::config::MembershipConfig;
use crate::group::share::offsets::Initialization;

const T: Uuid = Uuid([1; 16]);
const U: Uuid = Uuid([2; 16]);

impl Harness {
    fn share(&mut self, request: ShareGroupRequest) -> ShareGroupReply {
        match self.call(GroupRequest::Share(request)) {
            Reply::Group(GroupReply::Share(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn share_heartbeat(
        &mut self,
        member: &str,
        epoch: i32,
        topics: &[&str],
    ) -> (ShareGroupHeartbeatResponse<'static>, Option<Initialization>) {
        let names = topics.iter().map(|topic| (*topic).to_owned().into()).collect();
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: member.to_owned().into(),
            member_epoch: epoch,
            rack_id: None,
            subscribed_topic_names: (!topics.is_empty()).then_some(names),
        };
        match self.share(ShareGroupRequest::Heartbeat { request, client: Client::default() }) {
            ShareGroupReply::Heartbeat(response, initialization) => (response, initialization),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a heartbeat. Returns the member epoch and, if the response has an assignment, its partition count.
    fn share_epoch(&mut self, member: &str, epoch: i32, topics: &[&str]) -> (i32, Option<usize>) {
        let (response, _) = self.share_heartbeat(member, epoch, topics);
        assert_eq!(error(response.error_code), ErrorCode::None, "{:?}", response.error_message);
        let partitions = response
            .assignment
            .map(|assignment| assignment.topic_partitions.iter().map(|topic| topic.partitions.len()).sum());
        (response.member_epoch, partitions)
    }

    fn share_heartbeat_error(&mut self, member: &str, epoch: i32, topics: &[&str]) -> ErrorCode {
        let records = self.records();
        let (response, initialization) = self.share_heartbeat(member, epoch, topics);
        assert_eq!((self.records(), initialization), (records, None), "a rejected heartbeat changes nothing");
        error(response.error_code)
    }

    /// Reports the result of `initialization` to the group coordinator.
    fn initialized(&mut self, initialization: &Initialization, succeeded: bool) {
        let partitions = initialization.partitions.iter();
        let partitions = partitions.map(|(topic, partitions)| (*topic, partitions.keys().copied().collect())).collect();
        let request = ShareGroupRequest::Initialized { group: "g".to_owned(), partitions, succeeded };
        assert_eq!(self.share(request), ShareGroupReply::Done);
    }

    fn initialized_partitions(&mut self) -> Assignment {
        match self.share(ShareGroupRequest::Partitions("g".to_owned())) {
            ShareGroupReply::Partitions(partitions) => partitions,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn only_initialized_partitions_are_assigned() {
    let mut harness = Harness::new();
    let (joined, initialization) = harness.share_heartbeat("a", 0, &["t"]);
    assert_eq!((error(joined.error_code), joined.member_epoch), (ErrorCode::None, 1));
    assert!(joined.assignment.expect("a join response has an assignment").topic_partitions.is_empty());
    let initialization = initialization.expect("the first join initializes the partitions");
    assert_eq!((initialization.state_epoch, initialization.partitions[&T].len()), (1, 6));
    assert!(initialization.partitions[&T].values().all(|start| *start == -1));
    assert_eq!(harness.share_heartbeat("a", 1, &[]).1, None, "an initialization in progress is not repeated");
    harness.initialized(&initialization, true);
    assert_eq!(harness.share_epoch("a", 1, &[]), (2, Some(6)));
    assert_eq!(harness.share_epoch("a", 2, &[]), (2, None), "an unchanged assignment is not resent");
    assert_eq!(
        harness.share_epoch("a", 1, &[]),
        (2, None),
        "the previous epoch is accepted in case a response was lost"
    );
    assert_eq!(harness.share_epoch("b", 0, &["t"]).0, 3);
    harness.restart();
    let (epoch, partitions) = harness.share_epoch("a", 2, &[]);
    assert_eq!(epoch, 3);
    assert!(partitions.is_some_and(|partitions| partitions < 6), "member b took over some partitions");
    assert_eq!(harness.listed(), [("g".to_owned(), "Stable".to_owned(), "share".to_owned())]);
    harness.advance(45_001);
    assert_eq!(harness.listed(), [("g".to_owned(), "Empty".to_owned(), "share".to_owned())]);
}

#[test]
fn an_idle_heartbeat_neither_searches_nor_copies_the_group() {
    let mut harness = Harness::new();
    let initialization = harness.share_heartbeat("a", 0, &["t"]).1.expect("the first join initializes the partitions");
    harness.initialized(&initialization, true);
    let joined = (0..50).map(|number| harness.share_epoch(&format!("member-{number}"), 0, &["t"]).0).last();
    let epoch = harness.share_epoch("a", 1, &[]).0;
    assert!(Some(epoch) >= joined);
    harness.share_epoch("a", epoch, &[]);
    let is_keep_alive = |harness: &mut Harness| {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "a".into(),
            member_epoch: epoch,
            ..Default::default()
        };
        let request = GroupRequest::Share(ShareGroupRequest::Heartbeat { request, client: Client::default() });
        let mut result = false;
        harness.step(|coordinator, context| {
            result = coordinator.is_share_keep_alive(context, &request);
            Step::default()
        });
        result
    };
    let records = harness.records();
    for (has_space, memory_left) in [(true, 0), (false, 0), (true, usize::MAX)] {
        harness.has_space = has_space;
        harness.memory_left = memory_left;
        assert!(is_keep_alive(&mut harness), "only other requests copy the group for a rollback");
        harness.topics.lookups.set(0);
        assert_eq!(harness.share_epoch("a", epoch, &[]), (epoch, None));
        assert!(harness.topics.lookups.get() <= 1, "only the member's own topic is looked up");
    }
    assert_eq!(harness.records(), records);

    harness.topics.insert("t", TopicInfo { id: T, partitions: 7 });
    assert!(!is_keep_alive(&mut harness));
    let added = harness.share_heartbeat("a", epoch, &[]).1.expect("the added partition is initialized");
    harness.initialized(&added, true);
    assert_eq!(harness.share_epoch("a", epoch, &[]).0, epoch + 1, "the added partition is assigned");
    harness.share_epoch("a", epoch + 1, &[]);
    assert!(harness.share_heartbeat("a", epoch + 1, &["u"]).1.is_some(), "a new subscription is initialized");
}

#[test]
fn assignment_waits_for_the_interval() {
    let mut harness = Harness::new();
    harness.topics.assignment_intervals.share_ms = 1000;
    let initialization = harness.share_heartbeat("a", 0, &["t"]).1.expect("the first join initializes the partitions");
    harness.initialized(&initialization, true);
    for _ in 0..3 {
        harness.advance(333);
        assert_eq!(harness.share_epoch("a", 1, &[]), (1, None));
    }
    assert_eq!(harness.share_epoch("b", 0, &["t"]), (1, Some(0)));
    harness.advance(1);
    let (epoch, partitions) = harness.share_epoch("a", 1, &[]);
    assert_eq!((epoch, partitions), (4, Some(3)), "heartbeats that wait do not raise the epoch");
    assert_eq!(harness.share_epoch("a", 4, &["u"]), (5, Some(0)), "unsubscribing takes effect at once");
    harness.topics.set_group_settings("g", [("share.assignment.interval.ms".to_owned(), "0".to_owned())].into());
    assert_eq!(harness.share_epoch("c", 0, &["t"]), (6, Some(3)));
}

#[test]
fn invalid_epochs_and_members_are_rejected() {
    let mut harness = Harness::with(GroupConfig {
        share: MembershipConfig { max_size: 1, ..GroupConfig::default().share },
        ..GroupConfig::default()
    });
    assert_eq!(harness.share_heartbeat_error("a", 0, &[]), ErrorCode::InvalidRequest);
    assert_eq!(harness.share_heartbeat_error("", 0, &["t"]), ErrorCode::InvalidRequest);
    assert_eq!(harness.share_heartbeat_error("a", -2, &["t"]), ErrorCode::InvalidRequest);
    assert_eq!(harness.share_heartbeat_error("a", 1, &[]), ErrorCode::GroupIdNotFound);
    assert_eq!(harness.share_heartbeat_error("a", -1, &[]), ErrorCode::GroupIdNotFound);
    assert!(harness.listed().is_empty(), "rejected heartbeats create no group");
    harness.share_heartbeat("a", 0, &["t"]);
    assert_eq!(harness.share_heartbeat_error("a", 2, &[]), ErrorCode::FencedMemberEpoch);
    assert_eq!(harness.share_heartbeat_error("b", 1, &[]), ErrorCode::GroupMaxSizeReached);
    assert_eq!(harness.share_heartbeat_error("b", -1, &[]), ErrorCode::UnknownMemberId);
    assert_eq!(harness.commit("g", -1, "", 4), ErrorCode::GroupIdNotFound);
    assert_eq!(harness.delete("g"), ErrorCode::NonEmptyGroup);
    let (left, _) = harness.share_heartbeat("a", -1, &[]);
    assert_eq!((left.error_code, left.member_epoch), (0, -1));
    assert_eq!(harness.delete("g"), ErrorCode::None);
    harness.restart();
    assert!(harness.listed().is_empty());
    // A share member cannot join a group of another type.
    assert_eq!(harness.commit("g", -1, "", 4), ErrorCode::None);
    assert_eq!(harness.share_heartbeat_error("a", 0, &["t"]), ErrorCode::GroupIdNotFound);
}

#[test]
fn failed_initialization_is_retried() {
    let mut harness = Harness::new();
    let first = harness.share_heartbeat("a", 0, &["t", "u"]).1.expect("the first join initializes the partitions");
    harness.initialized(&first, false);
    let second = harness.share_heartbeat("a", 1, &[]).1.expect("a failed initialization is retried");
    assert_eq!(first.partitions, second.partitions);
    // If no result is reported, the initialization is retried after a timeout and after a restart.
    assert_eq!(harness.share_heartbeat("a", 1, &[]).1, None);
    harness.advance(10_000);
    let third = harness.share_heartbeat("a", 1, &[]).1.expect("the initialization is retried after the timeout");
    harness.restart();
    let fourth = harness.share_heartbeat("a", 1, &[]).1.expect("the initialization is retried after a restart");
    assert_eq!(third.partitions, fourth.partitions);
    harness.initialized(&fourth, true);
    assert_eq!(harness.initialized_partitions().keys().copied().collect::<Vec<_>>(), [T, U]);
    // Deleting a topic removes its initialized partitions.
    harness.topics = TestTopics::new([("t".to_owned(), TopicInfo { id: T, partitions: 7 })]);
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    assert_eq!(harness.initialized_partitions().keys().copied().collect::<Vec<_>>(), [T]);
    let (_, more) = harness.share_heartbeat("a", 1, &[]);
    assert_eq!(more.expect("the added partition is initialized").partitions, [(T, [(6, -1)].into())].into());
}

#[test]
fn altering_offsets_creates_missing_group() {
    let mut harness = Harness::new();
    let alter = |partition_index| {
        let partition = AlterShareGroupOffsetsRequestPartition { partition_index, start_offset: 5 };
        let topic = AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions: vec![partition] };
        ShareGroupRequest::AlterOffsets { group: "g".to_owned(), topics: vec![topic] }
    };
    harness.share(alter(99));
    assert!(harness.listed().is_empty(), "an unknown partition creates no group");
    let ShareGroupReply::AlterOffsets(Ok((_, altered))) = harness.share(alter(0)) else {
        panic!("expected a successful AlterOffsets reply")
    };
    assert_eq!(altered.partitions[&T][&0], 5);
    harness.initialized(&altered, true);
    harness.restart();
    assert_eq!(harness.share_heartbeat_error("a", -1, &[]), ErrorCode::UnknownMemberId);
    let others = harness.share_heartbeat("a", 0, &["t"]).1.expect("the first join initializes the other partitions");
    assert!(!others.partitions[&T].contains_key(&0), "the altered partition keeps its start offset");
}

#[test]
fn altering_and_deleting_offsets_requires_empty_group() {
    let mut harness = Harness::new();
    let initialization = harness.share_heartbeat("a", 0, &["t"]).1.expect("the first join initializes the partitions");
    harness.initialized(&initialization, true);
    let alter = |partition_index, start_offset| {
        let partition = AlterShareGroupOffsetsRequestPartition { partition_index, start_offset };
        let topic = AlterShareGroupOffsetsRequestTopic { topic_name: "t".into(), partitions: vec![partition] };
        ShareGroupRequest::AlterOffsets { group: "g".to_owned(), topics: vec![topic] }
    };
    let delete = |topics: &[&str]| ShareGroupRequest::BeginDeleteOffsets {
        group: "g".to_owned(),
        topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
    };
    let failure = |reply: ShareGroupReply| match reply {
        ShareGroupReply::AlterOffsets(Err(GroupError(error, _))) => error,
        ShareGroupReply::BeginDeleteOffsets(Err(GroupError(error, _))) => error,
        other => panic!("{other:?}"),
    };
    let reply = harness.share(alter(0, 5));
    assert_eq!(failure(reply), ErrorCode::NonEmptyGroup);
    let reply = harness.share(delete(&["t"]));
    assert_eq!(failure(reply), ErrorCode::NonEmptyGroup);
    harness.share_heartbeat("a", -1, &[]);
    let ShareGroupReply::AlterOffsets(Ok((responses, altered))) = harness.share(alter(0, 5)) else {
        panic!("expected a successful AlterOffsets reply")
    };
    assert_eq!((responses[0].partitions[0].error_code, altered.partitions[&T][&0]), (0, 5));
    assert!(altered.state_epoch > initialization.state_epoch, "altering offsets uses a newer state epoch");
    harness.initialized(&altered, true);
    assert_eq!(harness.initialized_partitions()[&T].len(), 6);
    let ShareGroupReply::BeginDeleteOffsets(Ok((rejected, to_delete))) = harness.share(delete(&["t", "u", "none"]))
    else {
        panic!("expected a successful BeginDeleteOffsets reply")
    };
    assert_eq!((rejected.len(), to_delete.partitions[&T].len()), (2, 6));
    assert!(harness.initialized_partitions().is_empty());
    harness.restart();
    // Repeating the request resumes the interrupted deletion.
    let ShareGroupReply::BeginDeleteOffsets(Ok((_, again))) = harness.share(delete(&["t"])) else { panic!("again") };
    assert_eq!(again.partitions[&T].len(), 6);
    let finish = ShareGroupRequest::FinishDeleteOffsets { group: "g".to_owned(), topics: [T].into() };
    assert_eq!(harness.share(finish), ShareGroupReply::Done);
    let ShareGroupReply::BeginDeleteOffsets(Ok((rejected, to_delete))) = harness.share(delete(&["t"])) else {
        panic!("expected a successful BeginDeleteOffsets reply")
    };
    assert_eq!((rejected.len(), to_delete.partitions.len()), (1, 0));
    let begin = harness.share(ShareGroupRequest::BeginDelete(vec!["g".to_owned(), "none".to_owned()]));
    let ShareGroupReply::BeginDelete(started) = begin else { panic!("expected a BeginDelete reply") };
    assert!(started.len() == 2 && started.iter().flatten().all(|to_delete| to_delete.partitions.is_empty()));
    assert_eq!(harness.delete("g"), ErrorCode::None);
}
