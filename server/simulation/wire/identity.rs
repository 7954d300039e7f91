//! Requests that identify their target by id: the node in ApiVersions, topics in offset requests, and fetch sessions.

use std::time::Duration;

use testkit::FindCoordinator;
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::messages::create_acls::CreateAclsRequest;
use wire::protocol::messages::describe_cluster::DescribeClusterRequest;
use wire::protocol::messages::fetch::FetchRequest;
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic};
use wire::protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};
use wire::protocol::{ErrorCode as E, Uuid};

use crate::connection::Connection;
use crate::wire::admin::{ALLOW_IF_NO_ACL, acl, appended, fetch};
use crate::wire::harness::TestBroker;

#[test]
fn api_versions_detects_a_misrouted_connection() {
    TestBroker::new(1, &[]).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        let cluster = client.call(&DescribeClusterRequest::default(), 0).await.cluster_id;
        for (cluster_id, node_id, error) in [
            (None, -1, E::None),
            (Some(&*cluster), 1, E::None),
            (Some(&*cluster), 2, E::RebootstrapRequired),
            (Some("other"), 1, E::RebootstrapRequired),
            (Some(&*cluster), -1, E::InvalidRequest),
            (None, 1, E::InvalidRequest),
        ] {
            let request = ApiVersionsRequest {
                client_software_name: "test".into(),
                client_software_version: "1".into(),
                cluster_id: cluster_id.map(Into::into),
                node_id,
            };
            let response = client.call(&request, 5).await;
            assert_eq!((response.error_code, response.api_keys.is_empty()), (error.code(), error != E::None));
        }
    });
}

/// Commits offset 7 for partition 0 of each topic, and returns the error codes.
async fn commit(client: &mut Connection, ids: &[Uuid]) -> Vec<i16> {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
    let topic = |&topic_id| OffsetCommitRequestTopic { topic_id, partitions: partitions.clone(), ..Default::default() };
    let request =
        OffsetCommitRequest { group_id: "g".into(), topics: ids.iter().map(topic).collect(), ..Default::default() };
    let response = client.call(&request, 10).await;
    assert!(response.topics.iter().map(|topic| &topic.topic_id).eq(ids));
    response.topics.iter().map(|topic| topic.partitions[0].error_code).collect()
}

/// Returns the id, error code and offset for partition 0 of each topic, or of all topics.
async fn committed(client: &mut Connection, ids: Option<&[Uuid]>) -> Vec<(Uuid, i16, i64)> {
    let topic = |&topic_id| OffsetFetchRequestTopics { topic_id, partition_indexes: vec![0], ..Default::default() };
    let topics = ids.map(|ids| ids.iter().map(topic).collect());
    let groups = vec![OffsetFetchRequestGroup { group_id: "g".into(), topics, ..Default::default() }];
    let response = client.call(&OffsetFetchRequest { groups, ..Default::default() }, 10).await;
    let topics = response.groups[0].topics.iter();
    topics.map(|topic| (topic.topic_id, topic.partitions[0].error_code, topic.partitions[0].committed_offset)).collect()
}

#[test]
fn offsets_by_topic_id_obey_the_acls_of_the_name() {
    TestBroker::new(1, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        let (free, secret) = (client.create_topic("free", 1).await, client.create_topic("secret", 1).await);
        for (key_type, key) in [(0, "g"), (1, "x")] {
            let find = FindCoordinator::keys([key]).key_type(key_type).build();
            client.call(&find, 4).await;
        }
        io.sleep(Duration::from_secs(1)).await;
        assert_eq!(commit(&mut client, &[free, secret]).await, [0, 0]);
        assert_eq!(committed(&mut client, None).await, [(free, 0, 7), (secret, 0, 7)]);

        client.call(&CreateAclsRequest { creations: vec![acl(2, "secret", "User:alice", 2, 3)] }, 3).await;
        let ids = [free, secret, Uuid([9; 16]), Uuid::ZERO];
        let errors = [E::None, E::TopicAuthorizationFailed, E::UnknownTopicId, E::UnknownTopicId].map(E::code);
        assert_eq!(commit(&mut client, &ids).await, errors);
        let expected = [0, 1, 2, 3].map(|at| (ids[at], errors[at], if at == 0 { 7 } else { -1 }));
        assert_eq!(committed(&mut client, Some(&ids)).await, expected);
        assert_eq!(committed(&mut client, None).await, [(free, 0, 7)]);

        let init = InitProducerIdRequest {
            transactional_id: Some("x".into()),
            transaction_timeout_ms: 60_000,
            producer_id: -1,
            producer_epoch: -1,
        };
        let producer = client.call(&init, 4).await;
        let topic = |topic_id| TxnOffsetCommitRequestTopic {
            topic_id,
            partitions: vec![Default::default()],
            ..Default::default()
        };
        let request = TxnOffsetCommitRequest {
            transactional_id: "x".into(),
            group_id: "g".into(),
            producer_id: producer.producer_id,
            producer_epoch: producer.producer_epoch,
            topics: ids.map(topic).into(),
            ..Default::default()
        };
        let response = client.call(&request, 6).await;
        let results = response.topics.iter().map(|topic| (topic.topic_id, topic.partitions[0].error_code));
        assert!(results.eq(ids.into_iter().zip(errors)), "{response:?}");

        // The transaction is open in the offsets topic. In transaction version 2, its marker needs a higher epoch.
        let partition_indexes = vec![engine_coordinator::partition_of("g", 50)];
        for (transaction_version, error) in [(2, E::InvalidProducerEpoch), (1, E::None)] {
            let name = "__consumer_offsets".into();
            let marker = WritableTxnMarker {
                producer_id: producer.producer_id,
                producer_epoch: producer.producer_epoch,
                topics: vec![WritableTxnMarkerTopic { name, partition_indexes: partition_indexes.clone() }],
                transaction_version,
                ..Default::default()
            };
            let response = client.call(&WriteTxnMarkersRequest { markers: vec![marker] }, 2).await;
            assert_eq!(response.markers[0].topics[0].partitions[0].error_code, error.code());
        }
    });
}

/// Connections are assigned to the two cores round-robin, and each request here uses a new one.
#[test]
fn fetch_session_continues_on_any_core() {
    TestBroker::new(1, &ALLOW_IF_NO_ACL).run_client(|io, address| async move {
        let mut admin = Connection::connect(&io, address, "admin").await;
        admin.create_topic("t", 1).await;
        let send = async |request: FetchRequest<'static>| {
            Connection::connect(&io, address, "test").await.call(&request, 12).await
        };
        let next =
            |session_id, session_epoch| FetchRequest { session_id, session_epoch, topics: Vec::new(), ..fetch("t", 0) };
        let full = |session_id| FetchRequest { session_id, session_epoch: 0, ..fetch("t", 0) };
        let id = send(full(0)).await.session_id;
        for epoch in 1..=4 {
            let response = send(next(id, epoch)).await;
            assert_eq!((response.error_code, response.session_id, response.responses.len()), (0, id, 0), "{epoch}");
        }
        assert_eq!(appended(&mut admin, "t", 1).await, (0, 0));
        for epoch in 5..=6 {
            assert_eq!(send(next(id, epoch)).await.responses[0].partitions[0].high_watermark, 1);
        }
        admin.call(&CreateAclsRequest { creations: vec![acl(2, "t", "User:alice", 2, 3)] }, 3).await;
        for epoch in 7..=8 {
            let response = send(next(id, epoch)).await;
            assert_eq!(response.responses[0].partitions[0].error_code, E::TopicAuthorizationFailed.code());
        }
        // A full request on the other core closes the session.
        let new_id = send(full(id)).await.session_id;
        assert_ne!(new_id % 2, id % 2);
        for _ in 0..2 {
            assert_eq!(send(next(id, 9)).await.error_code, E::FetchSessionIdNotFound.code());
        }
    });
}
