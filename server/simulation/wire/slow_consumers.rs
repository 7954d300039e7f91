//! Tests with 200 consumers that read a backlog over one slow link, or have stopped reading. Prompt consumers must still
//! get their records within one second of virtual time.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::{Class, Io};
use futures_lite::future;
use testkit::{Fetch, Produce};
use wire::protocol::ApiKey;
use wire::protocol::messages::fetch::{FetchRequest, FetchResponse};
use wire::record::BatchBuilder;

use crate::connection::Connection;
use crate::wire::harness::TestBroker;

const CONSUMERS: usize = 200;
const LINK_BYTES_PER_SECOND: u64 = 2_500_000;
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// The Java client's default `request.timeout.ms`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SMALL_BATCH: usize = 16_000;
const LARGE_BATCH: usize = 1_000_000;

async fn produce(client: &mut Connection, topic: &str, value_bytes: usize) -> i64 {
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(&vec![7; value_bytes]), &[]);
    let response = client.call(&Produce::topic(topic).batch(0, batch.finish()).timeout_ms(30_000).build(), 12).await;
    let result = &response.responses[0].partition_responses[0];
    assert_eq!(result.error_code, 0);
    result.base_offset
}

/// Builds a fetch with the clients' default sizes and wait.
fn fetch(topic: &str, offset: i64) -> FetchRequest<'_> {
    Fetch::topic(topic).partition(0, offset).partition_max_bytes(1 << 20).wait_for(1, 500).max_bytes(50 << 20).build()
}

fn record_bytes(response: &FetchResponse<'_>) -> usize {
    response.responses[0].partitions[0].records.as_ref().map_or(0, |records| records.len())
}

/// Starts a broker with 128 MiB, a backlog of 3 MB in batches of `batch_bytes`, and the empty topic `prompt`.
fn broker_with_backlog(batch_bytes: usize) -> TestBroker {
    let broker = TestBroker::with_memory(1, 128 << 20, &[]);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "producer").await;
        client.create_topic("backlog", 1).await;
        client.create_topic("prompt", 1).await;
        for _ in 0..3_000_000 / batch_bytes {
            produce(&mut client, "backlog", batch_bytes).await;
        }
    });
    broker
}

/// The totals of all slow consumers.
#[derive(Default)]
struct Progress {
    bytes: Cell<u64>,
    /// The consumers that have received records.
    served: Cell<usize>,
}

/// Reads the start of the backlog again and again, and panics if a request fails.
async fn consume(io: Io, mut client: Connection, progress: Rc<Progress>) {
    let mut is_served = false;
    loop {
        let response = io.timeout(REQUEST_TIMEOUT, client.request(&fetch("backlog", 0), 12)).await;
        let response = response.expect("the request does not time out").expect("the consumer stays connected");
        let bytes = record_bytes(&response.message());
        progress.bytes.update(|sum| sum + bytes as u64);
        if bytes > 0 && !std::mem::replace(&mut is_served, true) {
            progress.served.update(|served| served + 1);
        }
    }
}

fn start_slow_consumers(broker: &TestBroker, count: usize) -> Rc<Progress> {
    let progress = Rc::new(Progress::default());
    broker.start_behind_slow_link(LINK_BYTES_PER_SECOND, |io, address| {
        let progress = progress.clone();
        async move {
            for _ in 0..count {
                let client = Connection::connect(&io, address, "slow").await;
                io.spawn(Class::Foreground, consume(io.clone(), client, progress.clone()));
            }
            future::pending().await
        }
    });
    progress
}

/// Opens connections that send `pipelined` fetches of the backlog, and read nothing.
fn stall_consumers(broker: &TestBroker, count: usize, pipelined: usize) -> Vec<Connection> {
    broker.run_client(|io, address| async move {
        let mut clients = Vec::new();
        for _ in 0..count {
            let mut client = Connection::connect(&io, address, "stalled").await;
            for _ in 0..pipelined {
                let request = FetchRequest { max_wait_ms: 60_000, ..fetch("backlog", 0) };
                client.send(&request, 12).await.expect("the connection is open");
            }
            clients.push(client);
        }
        clients
    })
}

async fn assert_fetched(io: &Io, client: &mut Connection, topic: &str, offset: i64) -> usize {
    let began = io.now();
    loop {
        let bytes = record_bytes(&client.call(&fetch(topic, offset), 12).await);
        assert!(io.now().since(began) < MAX_LATENCY, "a prompt consumer waits for offset {offset} of {topic}");
        if bytes > 0 {
            return bytes;
        }
    }
}

/// Checks a new consumer with a small record, and then with a large one for which it has been waiting.
async fn assert_prompt_consumer_is_served(io: &Io, address: SocketAddr) {
    let mut client = Connection::connect(io, address, "prompt").await;
    for value_bytes in [100, LARGE_BATCH] {
        let offset = produce(&mut client, "prompt", value_bytes).await;
        assert_fetched(io, &mut client, "prompt", offset).await;
    }
}

/// Checks prompt consumers on both cores, for about `seconds`.
fn assert_prompt_consumers_are_served(broker: &TestBroker, seconds: u64) {
    broker.run_client(|io, address| async move {
        for _ in 0..seconds / 2 {
            io.sleep(Duration::from_secs(2)).await;
            assert_prompt_consumer_is_served(&io, address).await;
        }
    });
}

fn assert_link_is_filled(progress: &Progress, seconds: u64) {
    let share = progress.bytes.get() as f64 / (seconds * LINK_BYTES_PER_SECOND) as f64;
    assert!(share >= 0.8, "the slow consumers got {share:.2} of their link");
}

#[test]
fn slow_consumers_fill_their_link_and_do_not_delay_prompt_ones() {
    for batch_bytes in [SMALL_BATCH, LARGE_BATCH] {
        let broker = broker_with_backlog(batch_bytes);
        let progress = start_slow_consumers(&broker, CONSUMERS);
        assert_prompt_consumers_are_served(&broker, 20);
        assert!(broker.metric(|core| core.connections.starved_consumers.get() as u64) > 0);
        assert!(broker.metric(|core| core.connections.fetches_without_memory.get()) > 0);
        // The link needs 80 seconds to give one large batch to each consumer. Half of the turns follow the queue.
        broker.run_for(Duration::from_secs(140));
        assert_link_is_filled(&progress, 160);
        assert_eq!(progress.served.get(), CONSUMERS, "every consumer has had its turn");
    }
}

#[test]
fn stalled_consumers_do_not_delay_prompt_ones() {
    for (batch_bytes, pipelined) in [(SMALL_BATCH, 1), (LARGE_BATCH, 1), (SMALL_BATCH, 3), (LARGE_BATCH, 3)] {
        let broker = broker_with_backlog(batch_bytes);
        let _stalled = stall_consumers(&broker, CONSUMERS, pipelined);
        assert_prompt_consumers_are_served(&broker, 10);
        assert!(broker.metric(|core| core.connections.blocked_consumers.get() as u64) > 0);
    }
}

#[test]
fn stalled_consumers_leave_a_backlog_to_prompt_and_slow_ones() {
    let broker = broker_with_backlog(SMALL_BATCH);
    let _stalled = stall_consumers(&broker, CONSUMERS / 2, 1);
    let progress = start_slow_consumers(&broker, CONSUMERS / 2);
    broker.run_for(Duration::from_secs(20));
    assert_link_is_filled(&progress, 20);
    broker.run_client(|io, address| async move {
        let mut client = Connection::connect(&io, address, "prompt").await;
        for _ in 0..2 {
            assert_fetched(&io, &mut client, "backlog", 0).await;
        }
        assert!(assert_fetched(&io, &mut client, "backlog", 0).await > LARGE_BATCH, "it has shown its speed");
    });
}

/// These consumers fill the memory for prompt clients too.
#[test]
fn consumers_that_stop_after_a_prompt_start_do_not_delay_small_records() {
    broker_with_backlog(LARGE_BATCH).run_client(|io, address| async move {
        let mut stalled = Vec::new();
        for _ in 0..30 {
            let mut client = Connection::connect(&io, address, "stops").await;
            client.call(&fetch("backlog", 0), 12).await;
            client.send(&fetch("backlog", 1), 12).await.expect("the connection is open");
            stalled.push(client);
        }
        for _ in 0..2 {
            let mut client = Connection::connect(&io, address, "prompt").await;
            let offset = produce(&mut client, "prompt", 100).await;
            assert_fetched(&io, &mut client, "prompt", offset).await;
        }
        stalled[0].receive(ApiKey::Fetch, 12).await.expect("a consumer may pause");
    });
}
