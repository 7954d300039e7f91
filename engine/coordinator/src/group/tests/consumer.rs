//! Tests of the consumer protocol (KIP-848) and of migration between the group protocols.

use wire::protocol::messages::consumer_group_heartbeat::RequestTopicPartitions;
use wire::protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

use super::*;
use crate::group::assignor::Assignment;
use crate::group::consumer::records::Change;
use crate::group::consumer::{ClassicMetadata, ConsumerDetails, MemberMetadata};

const T: Uuid = Uuid([1; 16]);

/// A simulated consumer that follows the coordinator's assignments.
#[derive(Debug, Clone, Default)]
struct Consumer {
    id: String,
    instance: Option<String>,
    epoch: i32,
    /// The partitions that the consumer owns.
    owned: Assignment,
    topics: Vec<String>,
    regex: Option<String>,
    assignor: Option<String>,
}

impl Consumer {
    fn new(id: &str, topics: &[&str]) -> Consumer {
        let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
        Consumer { id: id.to_owned(), topics, ..Default::default() }
    }

    fn owned_count(&self) -> usize {
        self.owned.values().map(BTreeSet::len).sum()
    }

    fn request(&self) -> ConsumerGroupHeartbeatRequest<'static> {
        let partitions = |(topic, partitions): (&Uuid, &BTreeSet<i32>)| RequestTopicPartitions {
            topic_id: *topic,
            partitions: partitions.iter().copied().collect(),
        };
        let joins = self.epoch == 0;
        ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: self.id.clone().into(),
            member_epoch: self.epoch,
            instance_id: self.instance.clone().map(Into::into),
            rebalance_timeout_ms: if joins { 60_000 } else { -1 },
            subscribed_topic_names: joins.then(|| self.topics.iter().map(|topic| topic.clone().into()).collect()),
            subscribed_topic_regex: self.regex.clone().filter(|_| joins).map(Into::into),
            server_assignor: self.assignor.clone().map(Into::into),
            topic_partitions: Some(self.owned.iter().map(partitions).collect()),
            ..Default::default()
        }
    }

    /// Adopts the epoch and assignment of a heartbeat response.
    fn apply_response(&mut self, response: &ConsumerGroupHeartbeatResponse<'_>) {
        self.epoch = response.member_epoch;
        if let Some(assignment) = &response.assignment {
            let topics = assignment.topic_partitions.iter();
            self.owned = topics.map(|topic| (topic.topic_id, topic.partitions.iter().copied().collect())).collect();
        }
    }
}

impl Harness {
    fn heartbeat_with(
        &mut self,
        request: ConsumerGroupHeartbeatRequest<'static>,
    ) -> ConsumerGroupHeartbeatResponse<'static> {
        self.heartbeat_of(request, VisibleTopics::default())
    }

    fn heartbeat_of(
        &mut self,
        request: ConsumerGroupHeartbeatRequest<'static>,
        visible: VisibleTopics,
    ) -> ConsumerGroupHeartbeatResponse<'static> {
        let client = Client { id: "c".to_owned(), host: "/h".to_owned() };
        match self.call(GroupRequest::ConsumerHeartbeat { request, client, visible, resolved_regex: None }) {
            Reply::Group(GroupReply::ConsumerHeartbeat(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    fn send_heartbeat(&mut self, consumer: &mut Consumer) -> ErrorCode {
        let response = self.heartbeat_with(consumer.request());
        if response.error_code == 0 {
            consumer.apply_response(&response);
        }
        error(response.error_code)
    }

    /// Sends heartbeats from all consumers and asserts that the group becomes stable.
    fn settle(&mut self, consumers: &mut [&mut Consumer]) {
        for _ in 0..20 {
            for consumer in consumers.iter_mut() {
                assert_eq!(self.send_heartbeat(consumer), ErrorCode::None);
            }
        }
        assert_eq!(self.listed()[0].1, "Stable");
    }

    fn described(&mut self) -> DescribedConsumerGroup<'static> {
        match self.call(GroupRequest::ConsumerDescribe(vec!["g".to_owned()])) {
            Reply::Group(GroupReply::ConsumerDescribe(mut groups)) => groups.remove(0),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn partitions_move_only_after_revocation() {
    let mut harness = Harness::new();
    let (mut a, mut b) = (Consumer::new("a", &["t"]), Consumer::new("b", &["t"]));
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    assert_eq!((a.epoch, a.owned_count()), (1, 6));
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::None);
    assert_eq!((b.epoch, b.owned_count()), (2, 0), "member a still owns all target partitions of member b");
    assert_eq!(harness.listed(), [("g".into(), "Reconciling".into(), "consumer".into())]);
    let before = a.owned.clone();
    let reply = harness.heartbeat_with(a.request());
    assert_eq!(reply.member_epoch, 1, "a member keeps its epoch until it has revoked its partitions");
    let keeps: usize = reply
        .assignment
        .as_ref()
        .expect("the response carries the new assignment")
        .topic_partitions
        .iter()
        .map(|t| t.partitions.len())
        .sum();
    assert_eq!(keeps, 3);
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::None);
    assert_eq!(b.owned_count(), 0, "member a has not revoked the partitions yet");
    // The response to member a was lost. Its assignment is unchanged, so a plain heartbeat does not resend it.
    let again = harness.heartbeat_with(ConsumerGroupHeartbeatRequest { topic_partitions: None, ..a.request() });
    assert_eq!((again.member_epoch, again.assignment), (1, None));
    a.apply_response(&reply);
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    assert_eq!(a.epoch, 2);
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::None);
    assert_eq!((a.owned_count(), b.owned_count()), (3, 3));
    assert!(a.owned[&T].is_subset(&before[&T]) && a.owned[&T].is_disjoint(&b.owned[&T]));
    assert_eq!(harness.listed()[0].1, "Stable");
    let described = harness.described();
    assert_eq!((described.group_epoch, described.assignment_epoch, &*described.assignor_name), (2, 2, "uniform"));
    assert_eq!(described.members[1].assignment.topic_partitions[0].topic_name, "t");
}

#[test]
fn restart_preserves_group_state() {
    let mut harness = Harness::new();
    let (mut a, mut b) = (Consumer::new("a", &["t"]), Consumer::new("b", &["t", "u"]));
    harness.settle(&mut [&mut a, &mut b]);
    assert_eq!(harness.commit("g", b.epoch, "b", 9), ErrorCode::None);
    let before = harness.described();
    harness.restart();
    assert_eq!(harness.described(), before);
    let (owned, epoch, records) = (a.owned.clone(), a.epoch, harness.records());
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    assert_eq!(
        (a.owned, a.epoch, harness.records()),
        (owned, epoch, records),
        "a restart changes no assignment and writes no record"
    );
    assert_eq!(harness.committed("g"), (9, ErrorCode::None));
    // Sessions restart with the coordinator and then expire.
    harness.advance(46_000);
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::UnknownMemberId);
    assert_eq!(harness.delete("g"), ErrorCode::None);
    harness.restart();
    assert!(harness.listed().is_empty());
}

impl Harness {
    /// Commits an offset for partitions of topic `t`, with and without a transaction. Returns the error of both.
    fn commit_partitions(&mut self, member: &str, epoch: i32, partitions: &[i32]) -> ErrorCode {
        let mut request = commit_request("g", epoch, member, 1);
        let plain = |&partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        request.topics[0].partitions = partitions.iter().map(plain).collect();
        let error_of = |reply| if let Reply::Rejected(error) = reply { error } else { ErrorCode::None };
        let error = error_of(self.call(GroupRequest::Commit { request, version: 9 }));
        let in_transaction =
            |&partition_index| TxnOffsetCommitRequestPartition { partition_index, ..Default::default() };
        let partitions = partitions.iter().map(in_transaction).collect();
        let request = TxnOffsetCommitRequest {
            group_id: "g".into(),
            generation_id: epoch,
            member_id: member.to_owned().into(),
            topics: vec![TxnOffsetCommitRequestTopic { name: "t".into(), topic_id: T, partitions }],
            ..Default::default()
        };
        assert_eq!(error_of(self.call(GroupRequest::CommitInTransaction { request, version: 6 })), error);
        error
    }
}

#[test]
fn older_epoch_commits_the_partitions_owned_since_that_epoch() {
    let mut harness = Harness::new();
    let (mut a, mut b) = (Consumer::new("a", &["t"]), Consumer::new("b", &["t"]));
    harness.settle(&mut [&mut a]);
    harness.settle(&mut [&mut a, &mut b]);
    let first_of = |consumer: &Consumer| *consumer.owned[&T].first().expect("the member owns a partition");
    let (kept, moved) = (first_of(&a), first_of(&b));
    assert_eq!(harness.commit_partitions("a", 1, &[kept]), ErrorCode::None);
    assert_eq!(harness.commit_partitions("a", 1, &[kept, moved]), ErrorCode::StaleMemberEpoch);
    assert_eq!(harness.commit_partitions("b", 1, &[moved]), ErrorCode::StaleMemberEpoch);
    // The partition returns. A delayed commit from its first period must not overwrite the offset of member b.
    b.epoch = -1;
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::None);
    harness.settle(&mut [&mut a]);
    assert_eq!((a.epoch, a.owned_count()), (3, 6));
    for _ in 0..2 {
        assert_eq!(harness.commit_partitions("a", 1, &[kept]), ErrorCode::None);
        assert_eq!(harness.commit_partitions("a", 2, &[moved]), ErrorCode::StaleMemberEpoch);
        assert_eq!(harness.commit_partitions("a", 3, &[moved]), ErrorCode::None);
        assert_eq!(harness.commit_partitions("a", 0, &[kept]), ErrorCode::StaleMemberEpoch);
        assert_eq!(harness.commit_partitions("a", 4, &[kept]), ErrorCode::StaleMemberEpoch);
        harness.restart();
    }
}

#[test]
fn partition_pending_revocation_keeps_its_assignment_epoch() {
    let mut harness = Harness::new();
    let (mut a, mut other) = (Consumer::new("a", &["t"]), Consumer::new("other", &["u"]));
    harness.settle(&mut [&mut a, &mut other]);
    assert_eq!(harness.send_heartbeat(&mut Consumer::new("b", &["t"])), ErrorCode::None);
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    assert_eq!((a.epoch, a.owned_count()), (2, 3), "member a has not confirmed the revocation");
    harness.restart();
    assert_eq!(harness.commit_partitions("a", 1, &[0, 1, 2, 3, 4, 5]), ErrorCode::None);
}

#[test]
fn commit_by_id_does_not_reach_a_topic_that_has_replaced_the_checked_one() {
    let mut harness = Harness::new();
    let mut request = commit_request("g", -1, "", 7);
    request.topics[0].topic_id = Uuid([9; 16]);
    let Reply::Group(GroupReply::Commit(response)) = harness.call(GroupRequest::Commit { request, version: 10 }) else {
        panic!("expected a Commit reply")
    };
    assert_eq!(error(response.topics[0].partitions[0].error_code), ErrorCode::UnknownTopicId);
    assert_eq!(harness.committed("g"), (-1, ErrorCode::None));
}

#[test]
fn changes_within_the_assignment_interval_share_one_assignment() {
    let mut harness = Harness::new();
    harness.topics.assignment_intervals.consumer_ms = 1000;
    let [mut a, mut b, mut c, mut d] = ["a", "b", "c", "d"].map(|id| Consumer::new(id, &["t"]));
    harness.settle(&mut [&mut a]);
    harness.advance(999);
    for consumer in [&mut b, &mut c] {
        assert_eq!(harness.send_heartbeat(consumer), ErrorCode::None);
        assert_eq!((consumer.epoch, consumer.owned_count()), (1, 0));
    }
    let described = harness.described();
    assert_eq!((described.group_epoch, described.assignment_epoch, &*described.group_state), (3, 1, "Assigning"));
    harness.advance(1);
    harness.settle(&mut [&mut a, &mut b, &mut c]);
    assert_eq!([&a, &b, &c].map(|consumer| (consumer.epoch, consumer.owned_count())), [(3, 2); 3]);

    let unsubscribe = ConsumerGroupHeartbeatRequest { subscribed_topic_names: Some(Vec::new()), ..c.request() };
    let assignment = harness.heartbeat_with(unsubscribe).assignment.expect("unsubscribing takes effect at once");
    assert!(assignment.topic_partitions.is_empty());

    harness.topics.set_group_settings("g", [("consumer.assignment.interval.ms".to_owned(), "0".to_owned())].into());
    assert_eq!((harness.send_heartbeat(&mut d), d.epoch), (ErrorCode::None, 5));
}

#[test]
fn wrong_member_epoch_is_fenced() {
    let mut harness = Harness::new();
    let mut a = Consumer::new("a", &["t"]);
    harness.settle(&mut [&mut a]);
    let at = |a: &Consumer, epoch| ConsumerGroupHeartbeatRequest { member_epoch: epoch, ..a.request() };
    let request = at(&a, a.epoch + 1);
    assert_eq!(error(harness.heartbeat_with(request).error_code), ErrorCode::FencedMemberEpoch);
    // The join response was lost, so the member joins again without partitions.
    let lost = Consumer::new("a", &["t"]);
    assert_eq!(error(harness.heartbeat_with(lost.request()).error_code), ErrorCode::None);
    let unknown = Consumer { epoch: 1, ..Consumer::new("who", &["t"]) };
    assert_eq!(error(harness.heartbeat_with(unknown.request()).error_code), ErrorCode::UnknownMemberId);
    assert_eq!(harness.commit("g", a.epoch + 1, "a", 1), ErrorCode::StaleMemberEpoch);
    let in_transaction = TxnOffsetCommitRequest {
        transactional_id: "x".into(),
        group_id: "g".into(),
        producer_id: 1,
        generation_id: a.epoch + 1,
        member_id: "a".into(),
        ..Default::default()
    };
    // STALE_MEMBER_EPOCH and GROUP_ID_NOT_FOUND would be fatal to a producer that uses version 5.
    for (group, version, expected) in [
        ("g", 5, ErrorCode::IllegalGeneration),
        ("g", 6, ErrorCode::StaleMemberEpoch),
        ("absent", 5, ErrorCode::IllegalGeneration),
        ("absent", 6, ErrorCode::GroupIdNotFound),
    ] {
        let request = TxnOffsetCommitRequest { group_id: group.into(), ..in_transaction.clone() };
        assert_eq!(harness.call(GroupRequest::CommitInTransaction { request, version }), Reply::Rejected(expected));
    }
    assert_eq!(harness.commit("g", -1, "", 1), ErrorCode::UnknownMemberId);
    let commit = GroupRequest::Commit { request: commit_request("g", a.epoch, "a", 1), version: 8 };
    assert_eq!(harness.call(commit), Reply::Rejected(ErrorCode::UnsupportedVersion));
}

/// Regression test: reusing the first instance id crashed the broker, and so did every later log replay.
#[test]
fn changing_instance_id_releases_old_one() {
    let mut harness = Harness::new();
    let of = |id: &str, instance: &str| Consumer { instance: Some(instance.to_owned()), ..Consumer::new(id, &["t"]) };
    assert_eq!(harness.send_heartbeat(&mut of("m", "one")), ErrorCode::None);
    let mut member = of("m", "two");
    assert_eq!(harness.send_heartbeat(&mut member), ErrorCode::None);
    let leaves = ConsumerGroupHeartbeatRequest { member_epoch: -1, ..member.request() };
    assert_eq!(error(harness.heartbeat_with(leaves).error_code), ErrorCode::None);
    for instance in ["one", "two"] {
        assert_eq!(harness.send_heartbeat(&mut of(instance, instance)), ErrorCode::None);
    }
    harness.restart();
    assert_eq!(harness.send_heartbeat(&mut of("other", "one")), ErrorCode::UnreleasedInstanceId);
}

#[test]
fn invalid_heartbeats_leave_no_state() {
    let mut harness = Harness::new();
    let good = Consumer::new("a", &["t"]).request();
    let cases = [
        (ConsumerGroupHeartbeatRequest { group_id: "".into(), ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { member_id: "".into(), ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { rebalance_timeout_ms: -1, ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { topic_partitions: None, ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { subscribed_topic_names: None, ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { member_epoch: -3, ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { member_epoch: -2, ..good.clone() }, ErrorCode::InvalidRequest),
        (ConsumerGroupHeartbeatRequest { member_epoch: 3, ..good.clone() }, ErrorCode::GroupIdNotFound),
        (
            ConsumerGroupHeartbeatRequest { server_assignor: Some("sticky".into()), ..good.clone() },
            ErrorCode::UnsupportedAssignor,
        ),
        (
            ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some("t(".into()), ..good.clone() },
            ErrorCode::InvalidRegularExpression,
        ),
        (
            ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some("t)|(u".into()), ..good },
            ErrorCode::InvalidRegularExpression,
        ),
    ];
    for (request, expected) in cases {
        assert_eq!(error(harness.heartbeat_with(request).error_code), expected);
        assert!(
            harness.listed().is_empty() && harness.records() == 0,
            "a heartbeat rejected with {expected:?} must leave no state"
        );
    }
}

#[test]
fn regex_tracks_topic_changes() {
    let mut harness = Harness::new();
    let mut a = Consumer { regex: Some("t|x.*|_+x".to_owned()), ..Consumer::new("a", &[]) };
    harness.settle(&mut [&mut a]);
    assert_eq!(a.owned_count(), 6);
    let topic = |name: &str, id: u8, partitions| (name.to_owned(), TopicInfo { id: Uuid([id; 16]), partitions });
    harness.topics = TestTopics::new([topic("t", 1, 6), topic("u", 2, 3), topic("xy", 3, 2), topic("__x", 4, 2)]);
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    harness.settle(&mut [&mut a]);
    assert_eq!(a.owned_count(), 10, "the regex also matches the internal topic");
    harness.restart();
    harness.settle(&mut [&mut a]);
    let (epoch, owned_count) = (a.epoch, a.owned_count());
    harness.topics = TestTopics::new([topic("t", 1, 6), topic("u", 2, 9)]);
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    harness.settle(&mut [&mut a]);
    assert_eq!((a.epoch, a.owned_count(), owned_count), (epoch + 1, 6, 10));
}

#[test]
fn topic_created_during_regex_lookup_is_found_later() {
    let mut harness = Harness::new();
    let mut a = Consumer { regex: Some(".*".to_owned()), ..Consumer::new("a", &[]) };
    let (request, client) = (a.request(), Client::default());
    let mut sent =
        GroupRequest::ConsumerHeartbeat { request, client, visible: VisibleTopics::default(), resolved_regex: None };
    let (mut lookup, mode) =
        harness.coordinator.regex_lookup(harness.now_ms, &sent).expect("a new regex needs a lookup");
    assert_eq!(mode, LookupMode::Blocking);
    assert!((0..3).all(|_| lookup.advance(&harness.topics)), "the lookup is still running after two topics");
    harness.topics.insert("early", TopicInfo { id: Uuid([3; 16]), partitions: 2 });
    while lookup.advance(&harness.topics) {}
    if let GroupRequest::ConsumerHeartbeat { resolved_regex, .. } = &mut sent {
        *resolved_regex = Some(Box::new(lookup.finish()));
    }
    match harness.call(sent) {
        Reply::Group(GroupReply::ConsumerHeartbeat(response)) => a.apply_response(&response),
        other => panic!("{other:?}"),
    }
    assert_eq!(a.owned_count(), 9);
    harness.settle(&mut [&mut a]);
    assert_eq!(a.owned_count(), 11);
}

#[test]
fn regex_refresh_does_not_block_heartbeats() {
    let mut harness = Harness::new();
    let mut a = Consumer { regex: Some("t|n".to_owned()), ..Consumer::new("a", &[]) };
    harness.settle(&mut [&mut a]);
    harness.topics.insert("n", TopicInfo { id: Uuid([3; 16]), partitions: 2 });
    harness.step(|coordinator, context| coordinator.topics_changed(context, None));
    let send_heartbeat = |harness: &mut Harness, a: &mut Consumer| {
        let (request, client, visible) = (a.request(), Client::default(), VisibleTopics::default());
        let sent = GroupRequest::ConsumerHeartbeat { request, client, visible, resolved_regex: None };
        let lookup = harness.coordinator.regex_lookup(harness.now_ms, &sent);
        let ticket = harness.last_ticket + 1;
        harness.last_ticket = ticket;
        harness.step(|coordinator, context| coordinator.handle(context, ticket, sent));
        match harness.reply(ticket) {
            Some(Reply::Group(GroupReply::ConsumerHeartbeat(response))) => a.apply_response(&response),
            other => panic!("{other:?}"),
        }
        lookup
    };
    let (mut lookup, mode) = send_heartbeat(&mut harness, &mut a).expect("a topic change triggers a regex refresh");
    assert_eq!((mode, a.owned_count()), (LookupMode::Background, 6));
    assert!(send_heartbeat(&mut harness, &mut a).is_none(), "no second lookup starts while one is in progress");
    while lookup.advance(&harness.topics) {}
    harness.coordinator.store_resolved_regex(lookup.finish(), usize::MAX);
    for _ in 0..3 {
        assert!(send_heartbeat(&mut harness, &mut a).is_none());
    }
    assert_eq!(a.owned_count(), 8);
}

#[test]
fn regex_matches_only_authorized_topics() {
    let mut harness = Harness::new();
    let only_u = || VisibleTopics::only(|topic| topic == "u");
    let mut a = Consumer { regex: Some(".*".to_owned()), ..Consumer::new("a", &[]) };
    let mut other = Consumer::new("b", &["u"]);
    let send_heartbeat = |harness: &mut Harness, consumer: &mut Consumer, visible| {
        let response = harness.heartbeat_of(consumer.request(), visible);
        assert_eq!(error(response.error_code), ErrorCode::None);
        consumer.apply_response(&response);
    };
    send_heartbeat(&mut harness, &mut a, only_u());
    assert_eq!(a.owned_count(), 3, "topic t is not visible to the member");

    // Visibility is checked again on topic changes and periodically, but only for a member that uses the regex, and not
    // on every heartbeat.
    send_heartbeat(&mut harness, &mut a, VisibleTopics::default());
    assert_eq!(a.owned_count(), 3);
    harness.restart();
    send_heartbeat(&mut harness, &mut a, only_u());
    send_heartbeat(&mut harness, &mut other, VisibleTopics::only(|_| false));
    harness.settle(&mut [&mut a, &mut other]);
    assert_eq!((a.epoch, a.owned_count() + other.owned_count()), (2, 3));
    let late = harness.now_ms + harness.coordinator.config.consumer.regex_refresh_ms;
    while harness.now_ms < late {
        send_heartbeat(&mut harness, &mut a, VisibleTopics::default());
        send_heartbeat(&mut harness, &mut other, VisibleTopics::only(|_| false));
        assert_eq!((a.epoch, a.owned_count() + other.owned_count()), (2, 3));
        harness.advance(30_000);
    }
    let records = harness.records();
    send_heartbeat(&mut harness, &mut other, VisibleTopics::only(|_| false));
    assert_eq!(harness.records(), records);
    harness.settle(&mut [&mut a, &mut other]);
    assert_eq!((a.epoch, a.owned_count() + other.owned_count()), (3, 9));
    harness.restart();
    for _ in 0..5 {
        send_heartbeat(&mut harness, &mut a, VisibleTopics::only(|_| false));
        send_heartbeat(&mut harness, &mut other, VisibleTopics::default());
    }
    assert_eq!((a.owned_count(), other.owned_count()), (0, 3));
}

#[test]
fn sync_tolerates_classic_member_record_without_protocols() {
    let classic = Some(ClassicMetadata { session_timeout_ms: 600_000, protocols: Vec::new() });
    let mut harness = Harness::new();
    for change in [
        Change::Member(
            "m".to_owned(),
            MemberMetadata {
                details: ConsumerDetails { classic, ..Default::default() },
                rebalance_timeout_ms: 1_000,
                ..Default::default()
            },
        ),
        Change::Group { epoch: 1, hash: 0, empty_since: None },
    ] {
        harness.log.push((None, change.record("g")));
    }
    harness.restart();
    let request = SyncGroupRequest { group_id: "g".into(), member_id: "m".into(), ..Default::default() };
    assert!(matches!(
        harness.call(GroupRequest::Sync(request)),
        Reply::Rejected(_) | Reply::Group(GroupReply::Sync(_))
    ));
}

#[test]
fn returning_static_member_keeps_assignment() {
    let mut harness = Harness::new();
    let mut a = Consumer { instance: Some("i".to_owned()), ..Consumer::new("a", &["t"]) };
    let mut b = Consumer::new("b", &["t"]);
    harness.settle(&mut [&mut a, &mut b]);
    let mut again = Consumer { instance: Some("i".to_owned()), ..Consumer::new("a2", &["t"]) };
    assert_eq!(harness.send_heartbeat(&mut again), ErrorCode::UnreleasedInstanceId);
    let left = ConsumerGroupHeartbeatRequest { member_epoch: -2, ..a.request() };
    assert_eq!(harness.heartbeat_with(left).member_epoch, -2);
    let epoch = b.epoch;
    assert_eq!(harness.send_heartbeat(&mut b), ErrorCode::None);
    assert_eq!((b.epoch, b.owned_count()), (epoch, 3), "a temporary leave does not change other assignments");
    assert_eq!(harness.send_heartbeat(&mut again), ErrorCode::None);
    assert_eq!((again.epoch, &again.owned), (epoch, &a.owned));
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::FencedInstanceId);
    harness.settle(&mut [&mut again, &mut b]);
    harness.restart();
    harness.settle(&mut [&mut again, &mut b]);
}

#[test]
fn member_that_does_not_revoke_in_time_is_removed() {
    let mut harness = Harness::new();
    let (mut a, mut b) = (Consumer::new("a", &["t"]), Consumer::new("b", &["t"]));
    harness.send_heartbeat(&mut a);
    harness.send_heartbeat(&mut b);
    let stubborn = a.request();
    harness.heartbeat_with(stubborn.clone());
    for _ in 0..14 {
        harness.advance(4_000);
        assert_eq!(error(harness.heartbeat_with(stubborn.clone()).error_code), ErrorCode::None);
        harness.send_heartbeat(&mut b);
    }
    harness.advance(5_000);
    assert_eq!(error(harness.heartbeat_with(stubborn).error_code), ErrorCode::UnknownMemberId);
    harness.settle(&mut [&mut b]);
    assert_eq!(b.owned_count(), 6);
}

const RETENTION_MS: u64 = 6_000_000;

/// Returns a coordinator whose group has just lost its member, which committed once and then outlived the retention.
fn after_an_idle_member(mut harness: Harness) -> Harness {
    harness.coordinator.config.retention_ms = RETENTION_MS as i64;
    let mut a = Consumer::new("a", &["t"]);
    harness.settle(&mut [&mut a]);
    assert_eq!(harness.commit("g", a.epoch, "a", 5), ErrorCode::None);
    for _ in 0..2 * RETENTION_MS / 30_000 {
        harness.advance(30_000);
        assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    }
    assert_eq!(harness.heartbeat_with(ConsumerGroupHeartbeatRequest { member_epoch: -1, ..a.request() }).error_code, 0);
    harness
}

/// Checks that the offset lasts for the retention, with a call of `disturb` after each sixth of that time.
fn assert_whole_retention(mut harness: Harness, disturb: impl Fn(&mut Harness)) {
    for _ in 0..5 {
        harness.advance(RETENTION_MS / 6);
        disturb(&mut harness);
        assert_eq!(harness.committed("g").0, 5);
    }
    harness.advance(RETENTION_MS / 6 + harness.coordinator.config.retention_check_interval_ms);
    assert_eq!(harness.committed("g").0, -1);
    harness.restart();
    assert!(harness.listed().is_empty());
}

#[test]
fn retention_counts_from_when_the_group_becomes_empty() {
    assert_whole_retention(after_an_idle_member(Harness::new()), |_| {});
}

#[test]
fn retention_continues_across_reloads_and_snapshots() {
    assert_whole_retention(after_an_idle_member(Harness::new()), Harness::restart);
    assert_whole_retention(after_an_idle_member(Harness::new()), |harness| {
        harness.coordinator.snapshots = SnapshotScheduler::new(SNAPSHOT_AFTER_BYTES);
        harness.coordinator.snapshots.track_record(0, SNAPSHOT_AFTER_BYTES as usize);
        harness.log.clear();
        harness.step(GroupCoordinator::tick);
        harness.restart();
    });
}

#[test]
fn below_level_4_the_retention_starts_again_after_a_reload() {
    let mut harness = Harness::new();
    harness.topics.is_below_level_4 = true;
    let mut harness = after_an_idle_member(harness);
    let old_format = Change::Group { epoch: 2, hash: 0, empty_since: None }.record("g");
    assert!(harness.log.iter().any(|(_, record)| (&record.key, &record.value) == (&old_format.key, &old_format.value)));
    harness.advance(RETENTION_MS / 2);
    harness.topics.is_below_level_4 = false;
    harness.restart();
    harness.advance(harness.coordinator.config.retention_check_interval_ms);
    assert_whole_retention(harness, Harness::restart);
}

#[test]
fn retention_continues_after_a_classic_join_that_does_not_complete() {
    let mut harness = after_an_idle_member(Harness::new());
    let request = JoinGroupRequest { group_id: "g".into(), session_timeout_ms: 10_000, ..Default::default() };
    harness.call(GroupRequest::Join { request, version: 9, client: Client::default() });
    assert_eq!(harness.listed()[0].2, "classic");
    assert_whole_retention(harness, Harness::restart);
}

/// While the disk is full, heartbeats succeed, joins are rejected and session expiry is postponed.
#[test]
fn full_disk_allows_heartbeats_and_postpones_expiry() {
    let mut harness = Harness::new();
    let (mut a, mut b) = (Consumer::new("a", &["t"]), Consumer::new("b", &["t"]));
    harness.settle(&mut [&mut a]);
    let records = harness.records();
    harness.has_space = false;
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
    let ticket = harness.send(GroupRequest::ConsumerHeartbeat {
        request: b.request(),
        client: Client::default(),
        visible: VisibleTopics::default(),
        resolved_regex: None,
    });
    assert_eq!(harness.reply(ticket), Some(Reply::Rejected(ErrorCode::CoordinatorNotAvailable)));
    assert_eq!(harness.described().members.len(), 1);
    // The member's session expires, but removing it needs a record.
    harness.now_ms += 1_000_000;
    harness.step(GroupCoordinator::tick);
    assert_eq!((harness.described().members.len(), harness.records()), (1, records));
    harness.has_space = true;
    harness.step(GroupCoordinator::tick);
    assert_eq!(harness.described().members.len(), 0);
    harness.settle(&mut [&mut b]);
    assert_eq!(b.owned_count(), 6);
}

#[test]
fn oversized_member_is_rejected() {
    let mut harness = Harness::new();
    let mut a = Consumer::new("a", &["t"]);
    harness.settle(&mut [&mut a]);
    let records = harness.records();
    harness.max_record_bytes = 4_000;
    let oversized = Consumer::new("b", &["x".repeat(200).as_str(); 20]);
    assert_eq!(error(harness.heartbeat_with(oversized.request()).error_code), ErrorCode::UnknownServerError);
    assert_eq!((harness.described().members.len(), harness.records()), (1, records));
    assert_eq!(harness.send_heartbeat(&mut a), ErrorCode::None);
}

#[test]
#[ignore = "long"]
fn partition_never_has_two_owners() {
    for seed in 0..60 {
        let mut harness = Harness::new();
        harness.bits = seed;
        let mut bits = seed.wrapping_mul(977).wrapping_add(13);
        let mut random = |below: u64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (bits >> 33) % below
        };
        let mut consumers: Vec<Consumer> = Vec::new();
        for step in 0..400 {
            let one = random(consumers.len().max(1) as u64) as usize;
            match random(20) {
                0 | 1 if consumers.len() < 6 => {
                    let topics: &[&str] = if random(3) == 0 { &["t", "u"] } else { &["t"] };
                    let mut consumer = Consumer::new(&format!("m{step}"), topics);
                    consumer.assignor = (random(4) == 0).then(|| "range".to_owned());
                    consumers.push(consumer);
                }
                2 if !consumers.is_empty() => {
                    let removed = consumers.remove(one);
                    let request = ConsumerGroupHeartbeatRequest { member_epoch: -1, ..removed.request() };
                    harness.heartbeat_with(request);
                }
                3 => harness.restart(),
                4 => harness.advance(random(3_000)),
                5 if !consumers.is_empty() => {
                    // Simulate a lost response.
                    harness.heartbeat_with(consumers[one].request());
                }
                _ if !consumers.is_empty() => {
                    let response = harness.heartbeat_with(consumers[one].request());
                    match error(response.error_code) {
                        ErrorCode::None => consumers[one].apply_response(&response),
                        // The member was fenced: it drops its partitions and rejoins with a new id.
                        ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound => {
                            let id = format!("{}-again{step}", consumers[one].id);
                            let request =
                                ConsumerGroupHeartbeatRequest { member_epoch: -1, ..consumers[one].request() };
                            harness.heartbeat_with(request);
                            consumers[one] =
                                Consumer { id, epoch: 0, owned: Assignment::new(), ..consumers[one].clone() };
                        }
                        other => panic!("seed {seed}: {other:?}"),
                    }
                }
                _ => {}
            }
            let mut seen = BTreeSet::new();
            for consumer in &consumers {
                for (topic, partitions) in &consumer.owned {
                    for partition in partitions {
                        assert!(
                            seen.insert((*topic, *partition)),
                            "seed {seed}, step {step}: partition {partition} has two owners"
                        );
                    }
                }
            }
        }
        let mut all: Vec<&mut Consumer> = consumers.iter_mut().collect();
        for _ in 0..30 {
            for consumer in &mut all {
                if harness.send_heartbeat(consumer) != ErrorCode::None {
                    consumer.id.push_str("-last");
                    consumer.epoch = 0;
                    consumer.owned.clear();
                }
            }
        }
    }
}

#[test]
fn group_config_overrides_apply() {
    let mut harness = Harness::new();
    let settings = [("consumer.heartbeat.interval.ms", "700"), ("consumer.session.timeout.ms", "2000")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    harness.topics.set_group_settings("g", settings.into());
    let a = Consumer::new("a", &["t"]);
    assert_eq!(harness.heartbeat_with(a.request()).heartbeat_interval_ms, 700);
    harness.advance(2000);
    assert_eq!(harness.listed()[0].1, "Empty");
}

mod migration {
    use super::*;

    /// Serializes a version 1 subscription to topic "t", with `partitions` as the owned partitions.
    fn subscription(partitions: &[i32]) -> Vec<u8> {
        let mut bytes = vec![0, 1, 0, 0, 0, 1, 0, 1, b't', 0xff, 0xff, 0xff, 0xff];
        bytes.extend([0, 0, 0, 1, 0, 1, b't']);
        bytes.extend((partitions.len() as i32).to_be_bytes());
        partitions.iter().for_each(|partition| bytes.extend(partition.to_be_bytes()));
        bytes
    }

    fn assignment(partitions: &[i32]) -> Vec<u8> {
        let mut bytes = vec![0, 1, 0, 0, 0, 1, 0, 1, b't'];
        bytes.extend((partitions.len() as i32).to_be_bytes());
        partitions.iter().for_each(|partition| bytes.extend(partition.to_be_bytes()));
        bytes.extend([0xff; 4]);
        bytes
    }

    fn join(member: &str, partitions: &[i32]) -> GroupRequest {
        join_as(member, partitions, None)
    }

    fn join_as(member: &str, partitions: &[i32], instance: Option<&str>) -> GroupRequest {
        let request = JoinGroupRequest {
            group_instance_id: instance.map(|instance| instance.to_owned().into()),
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 60_000,
            member_id: member.to_owned().into(),
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol {
                name: "range".into(),
                metadata: subscription(partitions).into(),
            }],
            ..Default::default()
        };
        let version = if instance.is_some() { 5 } else { 3 };
        GroupRequest::Join { request, version, client: Client::default() }
    }

    fn sync(member: &str, generation: i32, assignments: &[(&str, Vec<u8>)]) -> GroupRequest {
        let assignment = |(member, assignment): &(&str, Vec<u8>)| SyncGroupRequestAssignment {
            member_id: (*member).to_owned().into(),
            assignment: assignment.clone().into(),
        };
        GroupRequest::Sync(SyncGroupRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.to_owned().into(),
            assignments: assignments.iter().map(assignment).collect(),
            ..Default::default()
        })
    }

    fn heartbeat(member: &str, generation: i32) -> GroupRequest {
        let (group_id, member_id) = ("g".into(), member.to_owned().into());
        GroupRequest::Heartbeat(HeartbeatRequest {
            group_id,
            generation_id: generation,
            member_id,
            group_instance_id: None,
        })
    }

    fn joined(reply: Reply) -> JoinGroupResponse<'static> {
        match reply {
            Reply::Group(GroupReply::Join(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn static_member_keeps_assignment_across_upgrade() {
        let mut harness = Harness::new();
        let sent: Vec<_> = ["one", "two"].map(|instance| harness.send(join_as("", &[], Some(instance)))).into();
        harness.advance(6000);
        let classic: Vec<_> =
            sent.into_iter().map(|ticket| joined(harness.reply(ticket).expect("the join completed"))).collect();
        let ids: Vec<_> = classic.iter().map(|joined| joined.member_id.to_string()).collect();
        let shares = [(&*ids[0], assignment(&[0, 1, 2])), (&*ids[1], assignment(&[3, 4, 5]))];
        for id in &ids {
            harness.send(sync(id, 1, &shares));
        }
        // Each member restarts with the consumer protocol, without leaving first.
        let mut all = Vec::new();
        for instance in ["one", "two"] {
            let instance = Some(instance.to_owned());
            let mut new =
                Consumer { instance: instance.clone(), ..Consumer::new(&format!("new-{instance:?}"), &["t"]) };
            assert_eq!(harness.send_heartbeat(&mut new), ErrorCode::None);
            all.push(new);
        }
        let [one, two] = &mut all[..] else { panic!("expected two consumers") };
        harness.settle(&mut [one, two]);
        assert_eq!((one.owned_count(), two.owned_count()), (3, 3));
        // The instance id now belongs to the new member.
        let mut third = Consumer { instance: Some("one".to_owned()), ..Consumer::new("third", &["t"]) };
        assert_eq!(harness.send_heartbeat(&mut third), ErrorCode::UnreleasedInstanceId);
    }

    /// Partitions that the classic group had not reassigned yet must be assigned after the upgrade.
    #[test]
    fn upgrade_completes_pending_rebalance() {
        for has_grown in [false, true] {
            let mut harness = Harness::new();
            let sent = [Some("one"), Some("two"), None].map(|instance| harness.send(join_as("", &[], instance)));
            harness.advance(9000);
            let joined = sent.map(|ticket| joined(harness.reply(ticket).expect("the join completed")));
            let ids = joined.map(|joined| joined.member_id.to_string());
            let shares =
                [(&*ids[0], assignment(&[0, 1])), (&*ids[1], assignment(&[2, 3])), (&*ids[2], assignment(&[4, 5]))];
            for id in &ids {
                harness.send(sync(id, 1, &shares));
            }
            let members = vec![MemberIdentity { member_id: ids[2].clone().into(), ..Default::default() }];
            harness.call(GroupRequest::Leave(LeaveGroupRequest {
                group_id: "g".into(),
                members,
                ..Default::default()
            }));
            if has_grown {
                harness.topics.insert("t", TopicInfo { id: T, partitions: 8 });
            }
            let back = |instance: &str| Consumer {
                instance: Some(instance.to_owned()),
                ..Consumer::new(&format!("new-{instance}"), &["t"])
            };
            let (mut one, mut two) = (back("one"), back("two"));
            assert_eq!(
                (harness.send_heartbeat(&mut one), harness.send_heartbeat(&mut two)),
                (ErrorCode::None, ErrorCode::None)
            );
            harness.settle(&mut [&mut one, &mut two]);
            assert_eq!(
                one.owned_count() + two.owned_count(),
                if has_grown { 8 } else { 6 },
                "every partition is assigned"
            );
        }
    }

    #[test]
    fn online_upgrade_and_downgrade() {
        let mut harness = Harness::new();
        let first = harness.send(join("", &[]));
        harness.advance(3000);
        let classic = joined(harness.reply(first).expect("the join completed")).member_id.into_owned();
        let all = assignment(&[0, 1, 2, 3, 4, 5]);
        harness.call(sync(&classic, 1, &[(&classic, all)]));
        harness.commit("g", 1, &classic, 4);

        // A consumer-protocol member joins. The classic member stays, and revokes half of its partitions when it
        // rejoins.
        let mut new = Consumer::new("new", &["t"]);
        assert_eq!(harness.send_heartbeat(&mut new), ErrorCode::None);
        assert_eq!(harness.listed(), [("g".into(), "Reconciling".into(), "consumer".into())]);
        assert_eq!((new.epoch, new.owned_count()), (2, 0));
        assert_eq!(harness.committed("g").0, 4);
        let reply = Reply::Group(GroupReply::Heartbeat(ErrorCode::RebalanceInProgress));
        assert_eq!(harness.call(heartbeat(&classic, 1)), reply);
        let again = joined(harness.call(join(&classic, &[0, 1, 2, 3, 4, 5])));
        assert_eq!(
            (again.error_code, again.generation_id),
            (0, 1),
            "the generation stays until the partitions are revoked"
        );
        let Reply::Group(GroupReply::Sync(synced)) = harness.call(sync(&classic, 1, &[])) else { panic!("synced") };
        assert_eq!(synced.assignment, assignment(&[0, 1, 2]));
        assert_eq!(harness.call(heartbeat(&classic, 1)), reply, "the member must rejoin to confirm the revocation");
        assert_eq!(joined(harness.call(join(&classic, &[0, 1, 2]))).generation_id, 2);
        let Reply::Group(GroupReply::Sync(synced)) = harness.call(sync(&classic, 2, &[])) else { panic!("synced") };
        assert_eq!(synced.assignment, assignment(&[0, 1, 2]));
        assert_eq!(harness.call(heartbeat(&classic, 2)), Reply::Group(GroupReply::Heartbeat(ErrorCode::None)));
        assert_eq!(harness.send_heartbeat(&mut new), ErrorCode::None);
        assert_eq!(new.owned[&T], [3, 4, 5].into());
        harness.restart();
        assert_eq!(harness.call(heartbeat(&classic, 2)), Reply::Group(GroupReply::Heartbeat(ErrorCode::None)));

        // The consumer-protocol member leaves, so the group is downgraded.
        let leave = ConsumerGroupHeartbeatRequest { member_epoch: -1, ..new.request() };
        assert_eq!(harness.heartbeat_with(leave).error_code, 0);
        assert_eq!(harness.listed(), [("g".into(), "PreparingRebalance".into(), "classic".into())]);
        assert_eq!(harness.call(heartbeat(&classic, 2)), reply, "the downgrade keeps the member's generation valid");
        let last = joined(harness.call(join(&classic, &[0, 1, 2])));
        assert_eq!((last.error_code, last.generation_id, &*last.leader), (0, 3, classic.as_str()));
        harness.restart();
        assert_eq!(harness.listed()[0].2, "classic");
        assert_eq!(harness.committed("g").0, 4);
    }

    /// A consumer group has records per member, whereas a classic group must fit in one record.
    #[test]
    fn oversized_group_is_not_downgraded() {
        for (max_record_bytes, stays) in [(1 << 20, "classic"), (1_100, "consumer")] {
            let mut harness = Harness::new();
            let sent = [0, 1].map(|_| harness.send(join("", &[])));
            harness.advance(6000);
            let ids =
                sent.map(|ticket| joined(harness.reply(ticket).expect("the join completed")).member_id.to_string());
            let shares = [(&*ids[0], assignment(&[0, 1, 2])), (&*ids[1], assignment(&[3, 4, 5]))];
            for id in &ids {
                harness.send(sync(id, 1, &shares));
            }
            let mut new = Consumer::new("new", &["t"]);
            assert_eq!(harness.send_heartbeat(&mut new), ErrorCode::None);
            harness.max_record_bytes = max_record_bytes;
            let leave = ConsumerGroupHeartbeatRequest { member_epoch: -1, ..new.request() };
            assert_eq!(harness.heartbeat_with(leave).error_code, 0);
            assert_eq!(harness.listed()[0].2, stays);
            let again = harness.send(join(&ids[0], &[0, 1, 2]));
            assert_eq!(
                harness.reply(again).is_some(),
                stays == "consumer",
                "only a join to a classic group waits for the other members"
            );
        }
    }

    #[test]
    fn non_consumer_group_is_not_upgraded() {
        let mut harness = Harness::new();
        let GroupRequest::Join { mut request, version, client } = join("", &[]) else {
            panic!("expected a Join request")
        };
        request.protocol_type = "connect".into();
        let ticket = harness.send(GroupRequest::Join { request, version, client });
        harness.advance(3000);
        harness.reply(ticket).expect("the join completed");
        assert_eq!(harness.send_heartbeat(&mut Consumer::new("new", &["t"])), ErrorCode::GroupIdNotFound);
        assert_eq!(harness.listed()[0].2, "classic");
    }
}
