//! Tests that every handler enforces ACLs for every resource type.

use std::time::Duration;

use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use testkit::FindCoordinator;
use wire::protocol::ErrorCode as E;
use wire::protocol::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use wire::protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::protocol::messages::create_acls::CreateAclsRequest;
use wire::protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use wire::protocol::messages::delete_groups::DeleteGroupsRequest;
use wire::protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::protocol::messages::describe_groups::DescribeGroupsRequest;
use wire::protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use wire::protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, RequestCursor, TopicRequest,
};
use wire::protocol::messages::describe_transactions::DescribeTransactionsRequest;
use wire::protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use wire::protocol::messages::end_txn::EndTxnRequest;
use wire::protocol::messages::heartbeat::HeartbeatRequest;
use wire::protocol::messages::incremental_alter_configs::{AlterConfigsResource, IncrementalAlterConfigsRequest};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::join_group::JoinGroupRequest;
use wire::protocol::messages::leave_group::LeaveGroupRequest;
use wire::protocol::messages::list_config_resources::ListConfigResourcesRequest;
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_delete::OffsetDeleteRequest;
use wire::protocol::messages::offset_fetch::OffsetFetchRequest;
use wire::protocol::messages::sync_group::SyncGroupRequest;

use super::{ALLOW_IF_NO_ACL, acl, any_acl, appended, deleted, earliest, feature, fetched, quota, topic};
use crate::connection::Connection;
use crate::wire::harness::TestBroker;

#[test]
fn acls_are_obeyed_by_every_handler() {
    TestBroker::new(5, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        for name in ["secret", "readable", "free"] {
            client.call(&topic(name, 1), 7).await;
            assert_eq!(appended(&mut client, name, 1).await.0, 0);
        }
        let creations = vec![
            acl(2, "secret", "User:alice", 2, 3),
            acl(2, "readable", "User:ANONYMOUS", 3, 3),
            acl(2, "unborn", "User:alice", 2, 3),
            acl(4, "kafka-cluster", "User:alice", 2, 3),
        ];
        let created = client.call(&CreateAclsRequest { creations }, 3).await;
        assert!(created.results.iter().all(|result| result.error_code == 0));

        let denied = E::TopicAuthorizationFailed.code();
        assert_eq!(appended(&mut client, "free", 1).await.0, 0);
        assert_eq!(fetched(&mut client, "readable", 0).await, 0);
        assert_eq!(appended(&mut client, "readable", 1).await.0, denied);
        assert_eq!(appended(&mut client, "secret", 1).await.0, denied);
        assert_eq!(fetched(&mut client, "secret", 0).await, denied);
        assert_eq!(deleted(&mut client, "secret", 0).await.0, denied);
        assert_eq!(client.call(&earliest("secret"), 7).await.topics[0].partitions[0].error_code, denied);
        let grow = CreatePartitionsTopic { name: "readable".into(), count: 2, assignments: None };
        let grow = CreatePartitionsRequest { topics: vec![grow], ..Default::default() };
        assert_eq!(client.call(&grow, 3).await.results[0].error_code, denied);
        let remove = DeleteTopicState { name: Some("secret".into()), ..Default::default() };
        let remove = DeleteTopicsRequest { topics: vec![remove], ..Default::default() };
        assert_eq!(client.call(&remove, 6).await.responses[0].error_code, denied);
        assert_eq!(client.call(&topic("unborn", 1), 7).await.topics[0].error_code, denied);
        let resource =
            DescribeConfigsResource { resource_type: 2, resource_name: "secret".into(), configuration_keys: None };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        assert_eq!(client.call(&request, 4).await.results[0].error_code, denied);
        let resource = AlterConfigsResource { resource_type: 2, resource_name: "secret".into(), configs: Vec::new() };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        assert_eq!(client.call(&request, 1).await.responses[0].error_code, denied);

        // Requested by name, the topic is denied and its id is withheld. A listing of all topics omits it.
        let by_name = MetadataRequestTopic { name: Some("secret".into()), ..Default::default() };
        let by_name = MetadataRequest { topics: Some(vec![by_name]), ..Default::default() };
        let observed = client.call(&by_name, 12).await;
        assert_eq!((observed.topics[0].error_code, observed.topics[0].topic_id.is_zero()), (denied, true));
        let all = MetadataRequest { topics: None, ..Default::default() };
        let all = client.call(&all, 12).await;
        let names: Vec<_> =
            all.topics.iter().map(|topic| topic.name.as_deref().expect("the topic has a name")).collect();
        assert_eq!(names, ["free", "readable"]);
        let page = DescribeTopicPartitionsRequest { response_partition_limit: 10, ..Default::default() };
        let paged = client.call(&page, 0).await;
        assert_eq!(paged.topics.len(), 2);
        let readable = paged
            .topics
            .iter()
            .find(|topic| topic.name.as_deref() == Some("readable"))
            .expect("the readable topic is listed");
        assert_eq!(readable.topic_authorized_operations, 1 << 3 | 1 << 8, "Read implies Describe");
        let topics = vec![TopicRequest { name: "readable".into() }];
        let cursor = Some(RequestCursor { topic_name: "other".into(), partition_index: 0 });
        let paged = client.call(&DescribeTopicPartitionsRequest { topics, cursor, ..page }, 0).await;
        assert_eq!(
            paged.topics[0].error_code,
            E::InvalidRequest.code(),
            "the cursor's topic is not among the requested topics"
        );

        let cluster_denied = E::ClusterAuthorizationFailed.code();
        let created = client.call(&CreateAclsRequest { creations: vec![acl(2, "x", "User:x", 2, 3)] }, 3).await;
        assert_eq!(created.results[0].error_code, cluster_denied);
        assert_eq!(client.call(&any_acl(), 3).await.error_code, cluster_denied);
        let loggers = AlterConfigsResource { resource_type: 8, resource_name: "1".into(), configs: Vec::new() };
        let request = IncrementalAlterConfigsRequest { resources: vec![loggers], validate_only: false };
        assert_eq!(client.call(&request, 1).await.responses[0].error_code, cluster_denied);
        assert_eq!(client.call(&DescribeLogDirsRequest { topics: None }, 4).await.error_code, cluster_denied);
        assert_eq!(
            client.call(&quota("user", None, "request_percentage", 1.0), 1).await.entries[0].error_code,
            cluster_denied
        );
        assert_eq!(
            client.call(&DescribeUserScramCredentialsRequest { users: None }, 0).await.error_code,
            cluster_denied
        );
        assert_eq!(client.call(&feature("metadata.version", 27, 1), 2).await.error_code, cluster_denied);
        assert_eq!(client.call(&ListConfigResourcesRequest::default(), 1).await.error_code, cluster_denied);
        let id =
            InitProducerIdRequest { transactional_id: None, producer_id: -1, producer_epoch: -1, ..Default::default() };
        assert_eq!(client.call(&id, 4).await.error_code, 0, "allowed because topics without an ACL may be writable");
    });
}

#[test]
fn acls_of_groups_and_transactional_ids_are_obeyed() {
    TestBroker::new(11, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        client.call(&topic("secret", 1), 7).await;
        let creations = vec![
            acl(2, "secret", "User:alice", 2, 3),
            acl(3, "hers", "User:alice", 2, 3),
            acl(5, "hers", "User:alice", 2, 3),
            acl(4, "kafka-cluster", "User:alice", 2, 3),
        ];
        client.call(&CreateAclsRequest { creations }, 3).await;
        let (group, transaction) = (E::GroupAuthorizationFailed.code(), E::TransactionalIdAuthorizationFailed.code());

        for (key_type, error) in [(0, group), (1, transaction)] {
            let find = FindCoordinator::keys(["hers", "mine"]).key_type(key_type).build();
            let found = client.call(&find, 4).await.coordinators;
            assert_eq!((found[0].error_code, found[1].error_code), (error, 0));
        }
        let join = JoinGroupRequest {
            group_id: "hers".into(),
            session_timeout_ms: 10_000,
            protocol_type: "consumer".into(),
            ..Default::default()
        };
        assert_eq!(client.call(&join, 5).await.error_code, group);
        let sync = SyncGroupRequest { group_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&sync, 3).await.error_code, group);
        let heartbeat = HeartbeatRequest { group_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&heartbeat, 3).await.error_code, group);
        let leave = LeaveGroupRequest { group_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&leave, 3).await.error_code, group);
        let consumer_heartbeat = ConsumerGroupHeartbeatRequest { group_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&consumer_heartbeat, 1).await.error_code, group);
        let subscribe = ConsumerGroupHeartbeatRequest {
            group_id: "mine".into(),
            subscribed_topic_names: Some(vec!["secret".into()]),
            ..Default::default()
        };
        assert_eq!(client.call(&subscribe, 1).await.error_code, E::TopicAuthorizationFailed.code());
        let describe = DescribeGroupsRequest { groups: vec!["hers".into()], ..Default::default() };
        assert_eq!(client.call(&describe, 5).await.groups[0].error_code, group);
        let remove = DeleteGroupsRequest { groups_names: vec!["hers".into()] };
        assert_eq!(client.call(&remove, 2).await.results[0].error_code, group);
        let fetch = OffsetFetchRequest { group_id: "hers".into(), topics: None, ..Default::default() };
        assert_eq!(client.call(&fetch, 7).await.error_code, group);
        let forget = OffsetDeleteRequest { group_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&forget, 0).await.error_code, group);
        for (id, error) in [("hers", group), ("mine", E::TopicAuthorizationFailed.code())] {
            let partition = OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() };
            let topic =
                OffsetCommitRequestTopic { name: "secret".into(), partitions: vec![partition], ..Default::default() };
            let commit = OffsetCommitRequest { group_id: id.into(), topics: vec![topic], ..Default::default() };
            assert_eq!(client.call(&commit, 7).await.topics[0].partitions[0].error_code, error, "{id}");
        }

        let init = InitProducerIdRequest {
            transactional_id: Some("hers".into()),
            transaction_timeout_ms: 1000,
            producer_id: -1,
            producer_epoch: -1,
        };
        assert_eq!(client.call(&init, 4).await.error_code, transaction);
        let end = EndTxnRequest { transactional_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&end, 3).await.error_code, transaction);
        let add = AddOffsetsToTxnRequest { transactional_id: "hers".into(), ..Default::default() };
        assert_eq!(client.call(&add, 3).await.error_code, transaction);
        let topics = vec![AddPartitionsToTxnTopic { name: "secret".into(), partitions: vec![0] }];
        let add = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: "hers".into(),
            v3_and_below_topics: topics,
            ..Default::default()
        };
        let added = client.call(&add, 3).await;
        let result = &added.results_by_topic_v3_and_below[0].results_by_partition[0];
        assert_eq!(result.partition_error_code, transaction);
        let batched = AddPartitionsToTxnRequest::default();
        assert_eq!(client.call(&batched, 5).await.error_code, E::ClusterAuthorizationFailed.code());
        let describe = DescribeTransactionsRequest { transactional_ids: vec!["hers".into()] };
        assert_eq!(client.call(&describe, 0).await.transaction_states[0].error_code, transaction);
    });
}

#[test]
fn regex_subscription_excludes_unauthorized_topics() {
    TestBroker::new(12, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        for name in ["free", "secret"] {
            client.call(&topic(name, 1), 7).await;
        }
        // Read implies Describe, but only for alice.
        client.call(&CreateAclsRequest { creations: vec![acl(2, "secret", "User:alice", 3, 3)] }, 3).await;
        let find = FindCoordinator::keys(["g"]).build();
        client.call(&find, 4).await;
        let mut consumer_heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "m".into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_regex: Some("free|secret".into()),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        let mut joined = client.call(&consumer_heartbeat, 1).await;
        while joined.error_code == E::CoordinatorLoadInProgress.code() {
            io.sleep(Duration::from_millis(50)).await;
            joined = client.call(&consumer_heartbeat, 1).await;
        }
        let topics = joined.assignment.expect("the join response has an assignment").topic_partitions;
        assert_eq!((joined.error_code, topics.len()), (0, 1));

        // Newly authorized topics are assigned when the regex is next resolved.
        let all = DeleteAclsFilter {
            resource_type_filter: 1,
            resource_name_filter: None,
            pattern_type_filter: 1,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
        };
        client.call(&DeleteAclsRequest { filters: vec![all] }, 3).await;
        (
            consumer_heartbeat.subscribed_topic_regex,
            consumer_heartbeat.topic_partitions,
            consumer_heartbeat.rebalance_timeout_ms,
        ) = (None, None, -1);
        let began = io.now();
        let assigned = loop {
            consumer_heartbeat.member_epoch = joined.member_epoch;
            joined = client.call(&consumer_heartbeat, 1).await;
            assert_eq!(joined.error_code, 0);
            if let Some(assigned) = joined.assignment.take() {
                break assigned;
            }
            io.sleep(Duration::from_secs(20)).await;
        };
        assert_eq!(assigned.topic_partitions.len(), 2);
        let took = io.now().since(began);
        assert!(took >= Duration::from_secs(580) && took <= Duration::from_secs(640), "{took:?}");
    });
}

#[test]
fn only_super_users_are_allowed_without_acls() {
    let strict = ("authorizer.class.name", STANDARD_AUTHORIZER);
    TestBroker::new(6, &[strict]).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        assert_eq!(client.call(&topic("t", 1), 7).await.topics[0].error_code, E::TopicAuthorizationFailed.code());
        assert!(client.call(&MetadataRequest { topics: None, ..Default::default() }, 12).await.topics.is_empty());
    });
    TestBroker::new(7, &[strict, ("super.users", "User:admin;User:ANONYMOUS")]).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "c").await;
        let denial = acl(2, "t", "User:*", 2, 2);
        assert_eq!(client.call(&CreateAclsRequest { creations: vec![denial] }, 3).await.results[0].error_code, 0);
        assert_eq!(client.call(&topic("t", 1), 7).await.topics[0].error_code, 0);
        assert_eq!(appended(&mut client, "t", 1).await.0, 0);
    });
}
