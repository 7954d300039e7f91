//! Tests that old request versions get only error codes that their clients know.

use testkit::Produce;
use wire::protocol::ErrorCode;
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::record::BatchBuilder;

use crate::connection::Connection;
use crate::wire::harness::TestBroker;

#[test]
fn a_full_disk_is_a_change_of_leader_for_the_oldest_producers() {
    let broker = TestBroker::new(1, &[]);
    let mut client = broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        client.create_topic("t", 1).await;
        client
    });
    broker.fill_disks();
    broker.run_client(|_, _| async move {
        let mut batch = BatchBuilder::new();
        batch.append(-1, None, Some(&vec![0; 500_000]), &[]);
        let request = Produce::topic("t").batch(0, batch.finish()).build();
        let mut produce =
            async |version| client.call(&request, version).await.responses[0].partition_responses[0].error_code;
        while produce(4).await == 0 {}
        assert_eq!(produce(4).await, ErrorCode::KafkaStorageError.code());
        assert_eq!(produce(3).await, ErrorCode::NotLeaderOrFollower.code());
    });
}

#[test]
fn disabled_topic_deletion_is_an_invalid_request_before_version_3() {
    TestBroker::new(1, &[("delete.topic.enable", "false")]).run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        client.create_topic("t", 1).await;
        let request = DeleteTopicsRequest { topic_names: vec!["t".into()], timeout_ms: 1_000, ..Default::default() };
        for (version, expected) in [(3, ErrorCode::TopicDeletionDisabled), (2, ErrorCode::InvalidRequest)] {
            assert_eq!(client.call(&request, version).await.responses[0].error_code, expected.code());
        }
    });
}
