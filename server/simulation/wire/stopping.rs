//! Tests of a graceful stop: every stored batch gets its response, and no client can delay the stop for long.

use std::time::Duration;

use engine_runtime::io::local::{Receiver, oneshot};
use engine_runtime::io::{Class, Io};
use testkit::{CapturedLog, Fetch, FindCoordinator, Produce};
use wire::protocol::ApiKey;
use wire::protocol::messages::fetch::FetchResponse;
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::produce::{ProduceRequest, ProduceResponse};
use wire::record::BatchBuilder;

use crate::connection::{Connection, ConnectionLost};
use crate::wire::harness::TestBroker;

const PARTITIONS: i32 = 4;

fn produce(partition: i32, acks: i16, bytes: usize) -> ProduceRequest<'static> {
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(&vec![0; bytes]), &[]);
    Produce::topic("t").batch(partition, batch.finish()).acks(acks).build()
}

fn start(seed: u64, network_cores: usize) -> TestBroker {
    let broker = TestBroker::new(seed, &[("group.initial.rebalance.delay.ms", "30000")]);
    broker.restart_with_network_cores(network_cores);
    broker.run_client(|io, address| async move {
        Connection::connect(&io, address, "admin").await.create_topic("t", PARTITIONS).await;
    });
    broker
}

/// Keeps `window` requests in flight, and returns the number of acknowledged batches once the connection has ended.
fn spawn_producer(io: &Io, mut client: Connection, partition: i32, window: usize) -> Receiver<i64> {
    let (sender, receiver) = oneshot();
    io.spawn(Class::Foreground, async move {
        let request = produce(partition, if partition % 2 == 0 { -1 } else { 1 }, 100);
        let mut acknowledged = 0;
        let mut answered_at = client.now();
        let _: Result<(), ConnectionLost> = async {
            for _ in 1..window {
                client.send(&request, 12).await?;
            }
            loop {
                let frame = client.request(&request, 12).await?;
                let response: ProduceResponse<'_> = frame.message();
                acknowledged += i64::from(response.responses[0].partition_responses[0].error_code == 0);
                answered_at = client.now();
            }
        }
        .await;
        let gap = client.now().since(answered_at);
        assert!(gap >= Duration::from_millis(50), "the stream ended only {gap:?} after the last response");
        sender.send(acknowledged);
    });
    receiver
}

fn assert_stored_batches_are_acknowledged(seed: u64, network_cores: usize, disk_stall: Duration) {
    let broker = start(seed, network_cores);
    let producers = broker.run_client(|io, address| async move {
        let mut producers = Vec::new();
        for (partition, window) in (0..PARTITIONS).zip([1, 5, 5, 40]) {
            producers.push(spawn_producer(&io, Connection::connect(&io, address, "producer").await, partition, window));
        }
        producers
    });
    broker.run_for(Duration::from_millis(20));
    broker.hang_disks(disk_stall);
    broker.restart();
    broker.run_client(move |io, address| async move {
        let mut client = Connection::connect(&io, address, "consumer").await;
        for (partition, producer) in (0..).zip(producers) {
            let fetched = client.call(&Fetch::topic("t").partition(partition, 0).build(), 12).await;
            let stored = fetched.responses[0].partitions[0].high_watermark;
            assert!(stored > 0, "the producer has started before the stop");
            assert_eq!(producer.await, Some(stored), "seed {seed}, partition {partition}");
        }
    });
}

#[test]
fn a_stop_acknowledges_every_stored_batch() {
    for (seed, network_cores) in [(1, 0), (2, 0), (3, 1), (4, 2)] {
        assert_stored_batches_are_acknowledged(seed, network_cores, Duration::ZERO);
    }
}

#[test]
fn a_stop_acknowledges_the_batches_that_wait_for_a_slow_disk() {
    for (seed, network_cores) in [(1, 0), (2, 2)] {
        assert_stored_batches_are_acknowledged(seed, network_cores, Duration::from_secs(3));
    }
}

/// Requests the stop, and returns the time until the node may exit.
fn time_stop(broker: &TestBroker) -> Duration {
    let log = CapturedLog::start();
    broker.stop_until(|| log.text().contains("the node shut down cleanly"))
}

#[test]
fn a_stop_ends_waiting_fetches_and_joins() {
    for network_cores in [0, 2] {
        let broker = start(1, network_cores);
        let (consumers, mut member) = broker.run_client(|io, address| async move {
            let mut consumers = Vec::new();
            for partition in 0..PARTITIONS {
                let mut consumer = Connection::connect(&io, address, "consumer").await;
                let fetch = Fetch::topic("t").partition(partition, 0).wait_for(1, 30_000).build();
                consumer.send(&fetch, 12).await.expect("the connection is open");
                consumers.push(consumer);
            }
            let mut member = Connection::connect(&io, address, "member").await;
            member.call(&FindCoordinator::key("g").build(), 3).await;
            io.sleep(Duration::from_secs(1)).await;
            let join = JoinGroupRequest {
                group_id: "g".into(),
                session_timeout_ms: 10_000,
                rebalance_timeout_ms: 60_000,
                protocol_type: "other".into(),
                protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: vec![1].into() }],
                ..Default::default()
            };
            member.send(&join, 3).await.expect("the connection is open");
            io.sleep(Duration::from_millis(100)).await;
            (consumers, member)
        });
        // None of the clients closes its end.
        let took = time_stop(&broker);
        assert!(took < Duration::from_millis(300), "the stop took {took:?}");
        broker.run_client(|_, _| async move {
            for mut consumer in consumers {
                let frame = consumer.receive(ApiKey::Fetch, 12).await.expect("the fetch has a response");
                assert_eq!(frame.message::<FetchResponse<'_>>().responses[0].partitions[0].error_code, 0);
                assert!(consumer.receive_frame().await.is_err(), "the broker has closed the connection");
            }
            assert!(member.receive_frame().await.is_err(), "the member must look for its coordinator again");
        });
    }
}

#[test]
fn a_client_that_reads_nothing_delays_a_stop_by_less_than_a_second() {
    let broker = start(1, 0);
    let _client = broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "consumer").await;
        client.call(&produce(0, -1, 900_000), 12).await;
        for _ in 0..20 {
            client.send(&Fetch::topic("t").partition(0, 0).build(), 12).await.expect("the connection is open");
        }
        io.sleep(Duration::from_millis(100)).await;
        client
    });
    let took = time_stop(&broker);
    assert!(took < Duration::from_millis(800), "the stop took {took:?}");
}
