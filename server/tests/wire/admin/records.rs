//! Tests that DeleteRecords is durable and frees disk space.

use std::time::Duration;

use engine::protocol::messages::create_topics::CreatableTopicConfig;
use engine::protocol::{ErrorCode as E, Records};
use engine::record::BatchBuilder;

use super::{appended, deleted, earliest, fetched, first_offset, produce, topic};
use crate::bench::{Bench, Client};

#[test]
fn deleted_records_stay_deleted_over_a_loss_of_power() {
    for seed in 0..5 {
        let bench = Bench::new(seed, &[]);
        bench.ask(|io, address| async move {
            let mut client = Client::connect(&io, address, "c").await;
            client.ask(&topic("t", 1), 7).await;
            for offset in 0..10 {
                assert_eq!(appended(&mut client, "t", 10).await, (0, offset));
            }
            assert_eq!(deleted(&mut client, "t", 11).await, (E::OffsetOutOfRange.code(), -1));
            assert_eq!(deleted(&mut client, "t", -2).await, (E::OffsetOutOfRange.code(), -1));
            assert_eq!(deleted(&mut client, "t", 4).await, (0, 4));
            assert_eq!(deleted(&mut client, "t", 3).await, (0, 4), "the log start offset never decreases");
            assert_eq!(deleted(&mut client, "absent", 3).await, (E::UnknownTopicOrPartition.code(), -1));
            assert_eq!(fetched(&mut client, "t", 3).await, E::OffsetOutOfRange.code());
        });
        bench.lose_power();
        bench.ask(|io, address| async move {
            let mut client = Client::connect(&io, address, "c").await;
            assert_eq!(first_offset(&mut client, "t").await, 4);
            assert_eq!(fetched(&mut client, "t", 3).await, E::OffsetOutOfRange.code());
            assert_eq!(fetched(&mut client, "t", 4).await, 0);
            assert_eq!(deleted(&mut client, "t", -1).await, (0, 10));
        });
        bench.lose_power();
        bench.ask(|io, address| async move {
            let mut client = Client::connect(&io, address, "c").await;
            assert_eq!(first_offset(&mut client, "t").await, 10);
            assert_eq!(appended(&mut client, "t", 10).await, (0, 10), "the log end offset is preserved");
        });
    }
}

#[test]
fn whole_segments_before_the_start_give_back_their_room() {
    let bench = Bench::new(10, &[]);
    bench.ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let mut request = topic("t", 1);
        let size = CreatableTopicConfig { name: "segment.bytes".into(), value: Some("1048576".into()) };
        request.topics[0].configs.push(size);
        client.ask(&request, 7).await;
        for offset in 0..4 {
            assert_eq!(appended(&mut client, "t", 900_000).await, (0, offset));
        }
        // Wait for housekeeping to drain the batches to segments.
        io.sleep(Duration::from_secs(5)).await;
    });
    assert_eq!(bench.files(".log"), 4);
    bench.ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        assert_eq!(deleted(&mut client, "t", 3).await, (0, 3));
        io.sleep(Duration::from_secs(5)).await;
        assert_eq!(fetched(&mut client, "t", 3).await, 0);
    });
    assert_eq!(bench.files(".log"), 1, "only the segment that holds offset 3 is left");
    bench.lose_power();
    bench.run_for(Duration::from_secs(2));
    bench.ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        assert_eq!(first_offset(&mut client, "t").await, 3);
        assert_eq!(fetched(&mut client, "t", 3).await, 0);
        assert_eq!(appended(&mut client, "t", 1).await, (0, 4));
    });
}

#[test]
fn the_newest_record_by_its_time_is_told_also_when_it_is_deleted() {
    // As in Kafka 4.1.0, the max-timestamp lookup returns a deleted record for as long as its segment exists.
    let bench = Bench::new(11, &[]);
    for life in 0..2 {
        bench.ask(move |io, address| async move {
            let mut client = Client::connect(&io, address, "c").await;
            if life == 0 {
                client.ask(&topic("t", 1), 7).await;
                for timestamp in [4000, 1000, 3000, 2000] {
                    let mut batch = BatchBuilder::new();
                    batch.append(timestamp, None, Some(b"v"), &[]);
                    let mut request = produce("t", 1);
                    let records = Some(Records::Chunks(vec![batch.finish().into()]));
                    request.topic_data[0].partition_data[0].records = records;
                    let response = client.ask(&request, 12).await;
                    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
                }
            }
            let mut newest = earliest("t");
            newest.topics[0].partitions[0].timestamp = -3;
            let mut told = Vec::new();
            for before in [0, 1] {
                assert_eq!(deleted(&mut client, "t", before).await.0, 0);
                let response = client.ask(&newest, 7).await;
                let partition = &response.topics[0].partitions[0];
                told.push((partition.offset, partition.timestamp));
            }
            assert_eq!(told, [(0, 4000); 2]);
        });
        // After a restart the records are in a segment.
        bench.restart();
    }
}

#[test]
fn what_is_compacted_is_not_deleted() {
    Bench::new(1, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let mut request = topic("t", 1);
        let policy = CreatableTopicConfig { name: "cleanup.policy".into(), value: Some("compact".into()) };
        request.topics[0].configs.push(policy);
        client.ask(&request, 7).await;
        assert_eq!(deleted(&mut client, "t", 0).await, (E::PolicyViolation.code(), -1));
        assert_eq!(deleted(&mut client, "__consumer_offsets", 0).await, (E::InvalidTopicException.code(), -1));
    });
}
