//! The internal topics under long-running applications: lag monitors that read `__consumer_offsets`, and producers that
//! use a new transactional id for every transaction.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use engine::node::MaxDisk;
use engine_coordinator::partition_of;
use engine_runtime::io::{Class, Io, local};
use testkit::{Fetch, FindCoordinator};
use wire::protocol::ErrorCode;
use wire::protocol::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::end_txn::EndTxnRequest;
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::list_transactions::ListTransactionsRequest;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::record::batches;

use crate::connection::Connection;
use crate::wire::harness::TestBroker;
use crate::wire::limits::random_id;

const OFFSETS: &str = "__consumer_offsets";
/// With this name, the log becomes large enough for a snapshot at about 11,650 committed offsets.
const GROUP: &str = "billing";
/// The partitions in each offset commit.
const PARTITIONS: i32 = 200;
/// Long enough for a coordinator to load or to write a snapshot.
const SETTLE: Duration = Duration::from_secs(10);

/// Starts a broker, and creates the internal topic for the FindCoordinator `key_type`.
fn started(memory_bytes: u64, configs: &[(&str, &str)], key_type: i8) -> TestBroker {
    let broker = TestBroker::with_memory(1, memory_bytes, configs);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "setup").await;
        client.create_topic("t", PARTITIONS).await;
        let request = FindCoordinator::keys([GROUP]).key_type(key_type).build();
        assert_eq!(client.call(&request, 4).await.coordinators[0].error_code, 0);
    });
    broker.run_for(SETTLE);
    broker
}

/// Commits each of `offsets` for the first `partitions` partitions.
fn commit(broker: &TestBroker, offsets: Range<i64>, partitions: i32) {
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "consumer").await;
        for committed_offset in offsets {
            let partition = |partition_index| OffsetCommitRequestPartition {
                partition_index,
                committed_offset,
                ..Default::default()
            };
            let partitions = (0..partitions).map(partition).collect();
            let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
            let request = OffsetCommitRequest { group_id: GROUP.into(), topics, ..Default::default() };
            assert_eq!(client.call(&request, 8).await.topics[0].partitions[0].error_code, 0);
        }
    });
}

/// Fetches from the group's partition of `__consumer_offsets`. Returns the offsets of the batches, or the error code.
fn read(broker: &TestBroker, fetch_offset: i64, isolation_level: i8) -> Result<Range<i64>, i16> {
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "monitor").await;
        let partition = partition_of(GROUP, 50);
        let request = Fetch::topic(OFFSETS)
            .partition(partition, fetch_offset)
            .max_bytes(1 << 20)
            .isolation_level(isolation_level)
            .build();
        let response = client.call(&request, 12).await;
        let found = &response.responses[0].partitions[0];
        if found.error_code != 0 {
            return Err(found.error_code);
        }
        // Sarama refuses to start below the earliest offset that ListOffsets reports.
        let earliest = ListOffsetsPartition { partition_index: partition, timestamp: -2, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: OFFSETS.into(), partitions: vec![earliest] }];
        let listed = client.call(&ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 7).await;
        assert_eq!((found.log_start_offset, listed.topics[0].partitions[0].offset), (0, 0));
        let bytes: Vec<u8> = found.records.iter().flat_map(|records| records.slices()).flatten().copied().collect();
        let offsets: Vec<_> = batches(&bytes).flatten().map(|it| it.base_offset()..it.last_offset() + 1).collect();
        Ok(offsets.first().zip(offsets.last()).map_or(0..0, |(first, last)| first.start..last.end))
    })
}

#[test]
fn reader_a_minute_behind_sees_every_commit() {
    let broker = started(256 << 20, &[], 0);
    commit(&broker, 0..59, PARTITIONS);
    broker.run_for(Duration::from_secs(61));
    // Two records after the first commit hold the group's baselines.
    assert_eq!(read(&broker, 11_602, 0).map(|found| found.start), Ok(11_602));
    assert_eq!(read(&broker, 0, 0).map(|found| found.start), Ok(0));

    broker.run_for(Duration::from_secs(61));
    for (offset, isolation_level) in [(0, 0), (11_600, 0), (11_799, 1)] {
        assert_eq!(read(&broker, offset, isolation_level), Ok(11_802..12_003), "only the snapshot remains");
    }
    for invalid in [-1, 12_004] {
        assert_eq!(read(&broker, invalid, 0), Err(ErrorCode::OffsetOutOfRange.code()));
    }
}

#[test]
fn reader_reaches_the_end_of_a_log_without_live_keys() {
    let broker = started(256 << 20, &[("internal.topic.min.retention.ms", "0")], 0);
    // The tombstones of the deleted topic make the log large enough for a snapshot, which is empty.
    commit(&broker, 0..58, PARTITIONS);
    broker.run_client(|io, address| async move {
        let request = DeleteTopicsRequest { topic_names: vec!["t".into()], timeout_ms: 1000, ..Default::default() };
        Connection::connect(&io, address, "admin").await.call(&request, 5).await;
    });
    broker.run_for(SETTLE);
    assert_eq!(read(&broker, 5, 0), Ok(11_802..11_803), "an empty batch moves the reader to the end offset");
}

#[test]
#[ignore = "long"]
fn coordinator_loads_from_its_latest_snapshot_and_then_deletes_older_records() {
    let broker = started(256 << 20, &[], 0);
    commit(&broker, 0..500, PARTITIONS);
    broker.lose_power();
    broker.run_for(SETTLE);
    assert_eq!(read(&broker, 0, 0).map(|found| found.start), Ok(0));
    let loaded = broker.metric(|core| core.housekeeping.coordinator_loaded_bytes.get());
    assert!((1..1 << 20).contains(&loaded), "loaded {loaded} bytes of a log of over 4 MB");
    let committed = broker.run_client(|io, address| async move {
        let groups = vec![OffsetFetchRequestGroup { group_id: GROUP.into(), topics: None, ..Default::default() }];
        let request = OffsetFetchRequest { groups, ..Default::default() };
        let response = Connection::connect(&io, address, "consumer").await.call(&request, 8).await;
        response.groups[0].topics[0].partitions.iter().map(|it| it.committed_offset).collect::<Vec<_>>()
    });
    assert_eq!(committed, [499; PARTITIONS as usize]);

    broker.run_for(Duration::from_secs(120));
    assert!(read(&broker, 0, 0).is_ok_and(|found| found.start > 80_000));
}

#[test]
#[ignore = "long"]
fn obsolete_records_take_only_a_share_of_the_disk_limit() {
    const MAX_DISK: u64 = 512 << 20;
    let broker = started(256 << 20, &[("offsets.topic.segment.bytes", "1048576")], 0);
    broker.restart_with(256 << 20, Some(MaxDisk::Bytes(MAX_DISK)));
    broker.run_for(SETTLE);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "consumer").await;
        let committed_metadata = Some("x".repeat(4_000).into());
        let partitions = vec![OffsetCommitRequestPartition { committed_metadata, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest { group_id: GROUP.into(), topics, ..Default::default() };
        for _ in 0..8_000 {
            assert_eq!(client.call(&request, 8).await.topics[0].partitions[0].error_code, 0);
        }
    });
    broker.run_for(SETTLE);
    // The limit on one of two shards is 16 MiB, or about 4,100 of these records.
    let first = read(&broker, 0, 0).expect("the offset was once valid").start;
    assert!((3_000..5_000).contains(&first), "{first}");
}

#[test]
#[ignore = "long"]
fn existing_producer_continues_after_a_load_beyond_the_memory_limit() {
    let broker = started(256 << 20, &[("transaction.state.log.num.partitions", "1")], 1);
    let (producer_id, producer_epoch) = broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "flink").await;
        for _ in 0..4_000 {
            let transactional_id = Some(random_id(&io, 2_048).into());
            let request =
                InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
            assert_eq!(client.call(&request, 4).await.error_code, 0);
        }
        init(&mut client, 0).await
    });
    // This has the same effect as taking over the coordinators of a failed broker.
    broker.restart_with(64 << 20, None);
    broker.run_for(SETTLE);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "flink").await;
        let transactional_id = Some("new".into());
        let new = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
        assert_eq!(client.call(&new, 4).await.error_code, ErrorCode::CoordinatorLoadInProgress.code());
        client.call(&FindCoordinator::keys([GROUP]).build(), 4).await;
        let (transactional_id, group_id) = (flink_id(0).into(), GROUP.into());
        let add = AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id };
        assert_eq!(client.call(&add, 3).await.error_code, 0);
    });
}

/// The transactional id that Flink's sink uses for a subtask and checkpoint.
fn flink_id(number: usize) -> String {
    format!("sink-{}-{}", number % 8, number / 8)
}

/// Returns the producer id and epoch for `flink_id(number)`.
async fn init(client: &mut Connection, number: usize) -> (i64, i16) {
    let transactional_id = Some(flink_id(number).into());
    let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
    let response = client.call(&request, 4).await;
    assert_eq!(response.error_code, 0, "transactional id number {number}");
    (response.producer_id, response.producer_epoch)
}

/// Initializes `count` ids over many connections, so that they share flushes. Returns their producers in order.
async fn init_all(io: Io, address: SocketAddr, count: usize) -> Vec<(i64, i16)> {
    let per_connection = count.div_ceil(128);
    let mut results = Vec::new();
    for first in (0..count).step_by(per_connection) {
        let (mut client, (sender, result)) = (Connection::connect(&io, address, "flink").await, local::oneshot());
        io.spawn(Class::Foreground, async move {
            let mut producers = Vec::new();
            for number in first..count.min(first + per_connection) {
                producers.push(init(&mut client, number).await);
            }
            sender.send(producers);
        });
        results.push(result);
    }
    let mut producers = Vec::new();
    for result in results {
        producers.extend(result.await.expect("the connection's task finishes"));
    }
    producers
}

#[test]
#[ignore = "long"]
fn a_week_of_flink_transactional_ids_fits_and_still_fences() {
    const IDS: usize = 483_840;
    let broker = started(512 << 20, &[], 1);
    let producers = broker.run_client(|io, address| init_all(io, address, IDS));
    broker.lose_power();
    broker.run_for(SETTLE);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "flink").await;
        let listed = client.call(&ListTransactionsRequest::default(), 1).await.transaction_states;
        assert_eq!(listed.len(), IDS);
        for state in listed {
            let parts: Vec<usize> = state.transactional_id.split('-').filter_map(|part| part.parse().ok()).collect();
            assert_eq!(state.producer_id, producers[parts[0] + 8 * parts[1]].0);
        }
        for (number, (producer_id, producer_epoch)) in producers.into_iter().enumerate().step_by(997) {
            assert_eq!(init(&mut client, number).await, (producer_id, producer_epoch + 1));
            let transactional_id = flink_id(number).into();
            let end = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed: true };
            assert_eq!(client.call(&end, 3).await.error_code, ErrorCode::ProducerFenced.code());
        }
    });
}
