//! Requests that name many resources, on a broker whose ACLs are slow to evaluate. The handlers must yield between the
//! checks.

use engine_metadata::acls::{CLUSTER_NAME, Operation, PatternType, Permission, ResourceType};
use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use testkit::FindCoordinator;
use wire::protocol::messages::alter_share_group_offsets::AlterShareGroupOffsetsRequestTopic;
use wire::protocol::messages::create_acls::AclCreation;
use wire::protocol::messages::delete_records::DeleteRecordsTopic;
use wire::protocol::messages::delete_share_group_offsets::DeleteShareGroupOffsetsRequestTopic;
use wire::protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use wire::protocol::messages::metadata::MetadataRequestTopic;
use wire::protocol::messages::streams_group_heartbeat::{Subtopology, Topology};
use wire::protocol::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupHeartbeatRequest, CreateAclsRequest, DeleteGroupsRequest,
    DeleteRecordsRequest, DeleteShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, MetadataRequest,
    ShareGroupHeartbeatRequest, StreamsGroupHeartbeatRequest,
};
use wire::protocol::{ErrorCode, Request, Str};

use crate::connection::Connection;
use crate::wire::big_arrays::assert_short_poll;
use crate::wire::harness::TestBroker;

const NAMES: usize = 30_000;
/// The number of prefixed ACLs that match each name.
const PREFIXES: usize = 16;
const TOPIC_DENIED: i16 = ErrorCode::TopicAuthorizationFailed as i16;

/// Returns names of topics or groups that the client may only describe, followed by one that it may not describe.
fn names() -> impl Iterator<Item = Str<'static>> {
    let visible = (1..NAMES).map(|number| format!("{}{number}", "n".repeat(PREFIXES)).into());
    visible.chain(["secret".into()])
}

/// Sends `request` to a new broker, and checks the CPU time of its longest poll.
fn send<R: Request<'static> + 'static>(request: R, version: i16) -> R::Response<'static> {
    let configs = [("authorizer.class.name", STANDARD_AUTHORIZER), ("allow.everyone.if.no.acl.found", "true")];
    let broker = TestBroker::with_memory(1, 4 << 30, &configs);
    let describe = |kind: ResourceType, pattern: PatternType, name: &str, permission: Permission| AclCreation {
        resource_type: kind.code(),
        resource_name: name.to_owned().into(),
        resource_pattern_type: pattern.code(),
        principal: "User:*".into(),
        host: "*".into(),
        operation: Operation::Describe.code(),
        permission_type: permission.code(),
    };
    let mut creations = vec![describe(ResourceType::Cluster, PatternType::Literal, CLUSTER_NAME, Permission::Allow)];
    for kind in [ResourceType::Topic, ResourceType::Group] {
        let prefix = |length| describe(kind, PatternType::Prefixed, &"n".repeat(length), Permission::Allow);
        creations.extend((1..=PREFIXES).map(prefix));
        creations.push(describe(kind, PatternType::Literal, "secret", Permission::Deny));
    }
    broker.time_polls();
    let response = broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        let created = client.call(&CreateAclsRequest { creations }, 3).await;
        assert!(created.results.iter().all(|result| result.error_code == 0));
        client.call(&request, version).await
    });
    assert_short_poll(broker.max_poll());
    response
}

#[test]
#[ignore = "long"]
fn metadata_with_topic_creation() {
    let topics = names().map(|name| MetadataRequestTopic { name: Some(name), ..Default::default() }).collect();
    let request = MetadataRequest { topics: Some(topics), allow_auto_topic_creation: true, ..Default::default() };
    assert_eq!(send(request, 12).topics.iter().filter(|topic| topic.error_code == TOPIC_DENIED).count(), NAMES);
}

#[test]
fn find_coordinator() {
    let found = send(FindCoordinator::keys(names()).build(), 4);
    let denied = found.coordinators.iter().position(|it| it.error_code == ErrorCode::GroupAuthorizationFailed.code());
    assert_eq!(denied, Some(NAMES - 1));
}

#[test]
#[ignore = "long"]
fn delete_groups() {
    let results = send(DeleteGroupsRequest { groups_names: names().collect() }, 2).results;
    assert_eq!(results.iter().filter(|it| it.error_code == ErrorCode::GroupAuthorizationFailed.code()).count(), NAMES);
}

#[test]
fn delete_records() {
    let topics = names().map(|name| DeleteRecordsTopic { name, ..Default::default() }).collect();
    assert_eq!(send(DeleteRecordsRequest { topics, ..Default::default() }, 2).topics.len(), NAMES);
}

#[test]
fn consumer_group_heartbeat() {
    let subscribed_topic_names = Some(names().collect());
    let request = ConsumerGroupHeartbeatRequest { group_id: "g".into(), subscribed_topic_names, ..Default::default() };
    assert_eq!(send(request, 1).error_code, TOPIC_DENIED);
}

#[test]
fn share_group_heartbeat() {
    let subscribed_topic_names = Some(names().collect());
    let request = ShareGroupHeartbeatRequest { group_id: "g".into(), subscribed_topic_names, ..Default::default() };
    assert_eq!(send(request, 1).error_code, TOPIC_DENIED);
}

#[test]
fn streams_group_heartbeat() {
    let subtopologies = vec![Subtopology { source_topics: names().collect(), ..Default::default() }];
    let topology = Some(Topology { epoch: 0, subtopologies });
    let request = StreamsGroupHeartbeatRequest { group_id: "g".into(), topology, ..Default::default() };
    assert_eq!(send(request, 0).error_code, TOPIC_DENIED);
}

#[test]
fn describe_share_group_offsets() {
    let topics = names().map(|topic_name| DescribeShareGroupOffsetsRequestTopic { topic_name, ..Default::default() });
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: Some(topics.collect()) }];
    assert_eq!(send(DescribeShareGroupOffsetsRequest { groups }, 0).groups[0].topics.len(), NAMES);
}

#[test]
fn alter_share_group_offsets() {
    let topics = names().map(|topic_name| AlterShareGroupOffsetsRequestTopic { topic_name, ..Default::default() });
    let request = AlterShareGroupOffsetsRequest { group_id: "g".into(), topics: topics.collect() };
    assert_eq!(send(request, 0).responses.len(), NAMES);
}

#[test]
fn delete_share_group_offsets() {
    let topics = names().map(|topic_name| DeleteShareGroupOffsetsRequestTopic { topic_name }).collect();
    let responses = send(DeleteShareGroupOffsetsRequest { group_id: "g".into(), topics }, 0).responses;
    assert_eq!(responses.iter().filter(|topic| topic.error_code == TOPIC_DENIED).count(), NAMES);
}
