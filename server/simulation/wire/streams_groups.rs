//! Tests of streams groups (KIP-1071) on a simulated broker.

use std::collections::BTreeSet;
use std::time::Duration;

use engine_metadata::acls::{Operation, Permission, ResourceType};
use engine_runtime::io::Io;
use wire::protocol::ErrorCode as E;
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use wire::protocol::messages::metadata::MetadataRequest;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_fetch::OffsetFetchRequest;
use wire::protocol::messages::streams_group_describe::StreamsGroupDescribeRequest;
use wire::protocol::messages::streams_group_heartbeat::{
    Endpoint, ResponseTaskIds, StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse, Subtopology, TaskIds,
    TopicInfo, Topology,
};

use crate::connection::Connection;
use crate::wire::admin::ALLOW_IF_NO_ACL;
use crate::wire::harness::TestBroker;
use crate::wire::share_groups::find_coordinator;

const MISSING_SOURCE_TOPICS: i8 = 1;
const MISSING_INTERNAL_TOPICS: i8 = 3;

type Response = StreamsGroupHeartbeatResponse<'static>;
type Tasks = BTreeSet<(String, i32)>;

/// Returns a topology that repartitions the topic `t`, and counts in a store.
pub(super) fn word_count() -> Topology<'static> {
    let internal = |name: &'static str| vec![TopicInfo { name: name.into(), ..Default::default() }];
    let split = Subtopology {
        subtopology_id: "0".into(),
        source_topics: vec!["t".into()],
        repartition_sink_topics: vec!["g-repartition".into()],
        ..Default::default()
    };
    let count = Subtopology {
        subtopology_id: "1".into(),
        repartition_source_topics: internal("g-repartition"),
        state_changelog_topics: internal("g-changelog"),
        ..Default::default()
    };
    Topology { epoch: 0, subtopologies: vec![split, count] }
}

pub(super) fn join_request(member: &str, topology: Topology<'static>) -> StreamsGroupHeartbeatRequest<'static> {
    StreamsGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.to_owned().into(),
        rebalance_timeout_ms: 60_000,
        topology: Some(topology),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        process_id: Some(member.to_owned().into()),
        user_endpoint: Some(Endpoint { host: member.to_owned().into(), port: 80 }),
        ..Default::default()
    }
}

/// An instance of the application, which accepts and revokes tasks without delay.
#[derive(Default, Clone)]
struct Member {
    id: &'static str,
    epoch: i32,
    active: Tasks,
    standby: Tasks,
}

impl Member {
    fn new(id: &'static str) -> Member {
        Member { id, ..Default::default() }
    }

    async fn heartbeat(&mut self, client: &mut Connection) -> Response {
        let task = |(id, partition): &(String, i32)| TaskIds {
            subtopology_id: id.clone().into(),
            partitions: vec![*partition],
        };
        let request = StreamsGroupHeartbeatRequest {
            member_epoch: self.epoch,
            topology: (self.epoch == 0).then(word_count),
            active_tasks: Some(self.active.iter().map(task).collect()),
            standby_tasks: Some(self.standby.iter().map(task).collect()),
            ..join_request(self.id, word_count())
        };
        let response = client.call(&request, 1).await;
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        self.epoch = response.member_epoch;
        let flatten = |lists: &Vec<ResponseTaskIds<'_>>| {
            let tasks = lists.iter().flat_map(|it| it.partitions.iter().map(|n| (it.subtopology_id.to_string(), *n)));
            Tasks::from_iter(tasks)
        };
        self.active = response.active_tasks.as_ref().map_or(self.active.clone(), flatten);
        self.standby = response.standby_tasks.as_ref().map_or(self.standby.clone(), flatten);
        response
    }
}

/// Sends heartbeats for `seconds`, and checks that no task is ever active twice.
async fn settle(io: &Io, client: &mut Connection, members: &mut [Member], seconds: u64) {
    for _ in 0..seconds {
        for index in 0..members.len() {
            members[index].heartbeat(client).await;
            let active = Vec::from_iter(members.iter().flat_map(|member| &member.active));
            assert_eq!(BTreeSet::from_iter(&active).len(), active.len(), "{active:?}");
        }
        io.sleep(Duration::from_secs(1)).await;
    }
}

fn status(response: &Response, code: i8) -> String {
    let found = response.status.iter().flatten().find(|status| status.status_code == code);
    found.unwrap_or_else(|| panic!("no status {code} in {response:?}")).status_detail.to_string()
}

/// Returns the partition count of each topic that is not Kafka's own, ordered by name.
async fn topics(client: &mut Connection) -> Vec<(String, usize)> {
    let all = client.call(&MetadataRequest { topics: None, ..Default::default() }, 12).await.topics;
    let listed = all.iter().filter(|it| !it.is_internal);
    let counts = listed.map(|it| (it.name.as_deref().unwrap_or_default().to_owned(), it.partitions.len()));
    BTreeSet::from_iter(counts).into_iter().collect()
}

async fn connect(io: &Io, address: std::net::SocketAddr) -> Connection {
    let mut client = Connection::connect(io, address, "c").await;
    find_coordinator(&mut client).await;
    io.sleep(Duration::from_secs(1)).await;
    client
}

#[test]
fn a_group_creates_its_internal_topics_and_a_standby_takes_over_after_a_power_loss() {
    let broker = TestBroker::new(1, &[("group.streams.num.standby.replicas", "1")]);
    let mut members = broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        let mut members = [Member::new("a"), Member::new("b"), Member::new("c")];
        let response = members[0].heartbeat(&mut client).await;
        assert_eq!(status(&response, MISSING_SOURCE_TOPICS), "Source topics t are missing.");
        client.create_topic("t", 3).await;
        settle(&io, &mut client, &mut members[..1], 6).await;
        assert_eq!(members[0].active.len(), 6);
        let names = ["g-changelog", "g-repartition", "t"];
        assert_eq!(topics(&mut client).await, names.map(|name| (name.to_owned(), 3)));
        settle(&io, &mut client, &mut members, 8).await;
        assert_eq!(members.each_ref().map(|it| it.active.len()), [2; 3]);
        assert_eq!(members.iter().map(|it| it.standby.len()).sum::<usize>(), 3);
        let endpoints = members[0].heartbeat(&mut client).await.partitions_by_user_endpoint.unwrap();
        assert_eq!(Vec::from_iter(endpoints.iter().map(|it| &*it.user_endpoint.host)), ["a", "b", "c"]);
        members
    });
    broker.lose_power();
    broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        let request = StreamsGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        let group = client.call(&request, 1).await.groups.remove(0);
        assert_eq!((&*group.group_state, group.members.len()), ("Stable", 3));
        members.sort_by_key(|member| member.active.iter().filter(|task| task.0 == "1").count());
        let before = members.clone();
        settle(&io, &mut client, &mut members[..2], 60).await;
        assert_eq!(members[0].active.len() + members[1].active.len(), 6);
        for (old, new) in before.iter().zip(&members[..2]) {
            let taken = Vec::from_iter(new.active.difference(&old.active).filter(|task| task.0 == "1"));
            assert!(taken.iter().all(|task| old.standby.contains(task)), "{taken:?} were no standby tasks");
        }
    });
}

#[test]
fn a_lost_revocation_is_sent_again() {
    TestBroker::new(5, &[]).run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        client.create_topic("t", 1).await;
        let mut members = [Member::new("a")];
        settle(&io, &mut client, &mut members, 6).await;
        Member::new("b").heartbeat(&mut client).await;
        members[0].clone().heartbeat(&mut client).await;
        members[0].heartbeat(&mut client).await;
        assert_eq!(members[0].active.len(), 1);
    });
}

#[test]
fn an_invalid_topology_creates_nothing() {
    type Change = fn(&mut Vec<Subtopology<'static>>);
    let changes: [Change; 6] = [
        |all| all[0].source_topics[0] = "__consumer_offsets".into(),
        |all| all[1].state_changelog_topics[0].name = "bad name".into(),
        |all| all[1].state_changelog_topics[0].partitions = 3,
        |all| all[1].repartition_source_topics[0].partitions = i32::MAX,
        |all| all[0].repartition_sink_topics.clear(),
        |all| all[1].subtopology_id = "0".into(),
    ];
    TestBroker::new(2, &[]).run_client(move |io, address| async move {
        let mut client = connect(&io, address).await;
        client.create_topic("t", 1).await;
        for (index, change) in changes.into_iter().enumerate() {
            let mut topology = word_count();
            change(&mut topology.subtopologies);
            let response = client.call(&join_request("a", topology), 1).await;
            assert_eq!(response.error_code, E::StreamsInvalidTopology.code(), "{index}: {response:?}");
        }
        assert_eq!(topics(&mut client).await, [("t".to_owned(), 1)]);
        let request = StreamsGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        assert_eq!(client.call(&request, 1).await.groups[0].error_code, E::GroupIdNotFound.code());
    });
}

#[test]
fn internal_topics_are_created_with_the_acls_of_the_member() {
    fn rule(
        kind: ResourceType,
        name: &'static str,
        operation: Operation,
        permission: Permission,
    ) -> AclCreation<'static> {
        AclCreation {
            resource_type: kind as i8,
            resource_name: name.into(),
            resource_pattern_type: 3,
            principal: "User:*".into(),
            host: "*".into(),
            operation: operation as i8,
            permission_type: permission as i8,
        }
    }
    TestBroker::new(3, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        client.create_topic("t", 1).await;
        let creations = vec![
            rule(ResourceType::Cluster, "kafka-cluster", Operation::Alter, Permission::Allow),
            rule(ResourceType::Topic, "g-changelog", Operation::Describe, Permission::Allow),
            rule(ResourceType::Topic, "secret", Operation::All, Permission::Deny),
        ];
        let results = client.call(&CreateAclsRequest { creations }, 3).await.results;
        assert!(results.iter().all(|it| it.error_code == 0));
        let mut topology = word_count();
        topology.subtopologies[0].source_topics[0] = "secret".into();
        let response = client.call(&join_request("a", topology), 1).await;
        assert_eq!(response.error_code, E::TopicAuthorizationFailed.code());
        let response = Member::new("a").heartbeat(&mut client).await;
        assert!(status(&response, MISSING_INTERNAL_TOPICS).ends_with("Unauthorized to CREATE on topics g-changelog."));
        assert_eq!(topics(&mut client).await, ["g-repartition", "t"].map(|name| (name.to_owned(), 1)));
    });
}

#[test]
fn a_stopped_classic_application_keeps_its_offsets() {
    let broker = TestBroker::new(4, &[]);
    broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        client.create_topic("t", 1).await;
        let partitions = vec![OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        let commit = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
        assert_eq!(client.call(&commit, 8).await.topics[0].partitions[0].error_code, 0);
        Member::new("a").heartbeat(&mut client).await;
    });
    broker.lose_power();
    broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        let request = StreamsGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
        assert_eq!(client.call(&request, 1).await.groups[0].members.len(), 1);
        let request = OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() };
        assert_eq!(client.call(&request, 7).await.topics[0].partitions[0].committed_offset, 7);
    });
}

#[test]
fn retention_counts_from_when_the_group_becomes_empty() {
    async fn committed(client: &mut Connection) -> Option<i64> {
        let request = OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() };
        client.call(&request, 7).await.topics.first().map(|topic| topic.partitions[0].committed_offset)
    }
    let broker =
        TestBroker::new(1, &[("offsets.retention.minutes", "1"), ("offsets.retention.check.interval.ms", "1000")]);
    broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        client.create_topic("t", 1).await;
        let partitions = vec![OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        let commit = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
        assert_eq!(client.call(&commit, 8).await.topics[0].partitions[0].error_code, 0);
        let mut members = [Member::new("a")];
        settle(&io, &mut client, &mut members, 70).await;
        members[0].epoch = -1;
        members[0].heartbeat(&mut client).await;
        io.sleep(Duration::from_secs(30)).await;
        assert_eq!(committed(&mut client).await, Some(7));
    });
    broker.lose_power();
    broker.run_client(|io, address| async move {
        let mut client = connect(&io, address).await;
        io.sleep(Duration::from_secs(10)).await;
        assert_eq!(committed(&mut client).await, Some(7));
        io.sleep(Duration::from_secs(25)).await;
        assert_eq!(committed(&mut client).await, None);
    });
}

#[test]
fn describe_counts_every_copy_of_a_repeated_group() {
    const MEMORY_BYTES: usize = 256 << 20;
    const CLIENT_ID_BYTES: usize = 32_000;
    TestBroker::with_memory(1, MEMORY_BYTES as u64, &[]).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, &"c".repeat(CLIENT_ID_BYTES)).await;
        find_coordinator(&mut client).await;
        Member::new("a").heartbeat(&mut client).await;
        let request = StreamsGroupDescribeRequest { group_ids: vec!["g".into(); 10_000], ..Default::default() };
        let groups = client.call(&request, 0).await.groups;
        let described = groups.iter().filter(|group| group.members.len() == 1).count();
        // A request may use half of the memory, and holds each copy before and after encoding.
        let max_copies = MEMORY_BYTES / 2 / (2 * CLIENT_ID_BYTES);
        assert!((2..max_copies).contains(&described), "{described} descriptions");
        assert_eq!(groups[9_999].error_code, E::CoordinatorLoadInProgress.code());
    });
}
