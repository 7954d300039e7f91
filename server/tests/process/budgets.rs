//! Checks what the data path costs in allocations, clock reads, messages, copies and checksums.
//!
//! These counts depend on how many requests a broker finds waiting. So that they do not depend on the machine's speed,
//! the broker is suspended while the clients fill their pipelines.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use testkit::{CreateTopics, FindCoordinator};
use wire::protocol::Str;
use wire::protocol::messages::fetch::{FetchPartition, FetchTopic};
use wire::protocol::messages::incremental_alter_configs::{AlterConfigsResource, AlterableConfig};
use wire::protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitRequestTopic};
use wire::protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};
use wire::protocol::messages::{
    CorelogLagRequest, DeleteTopicsRequest, FetchRequest, FetchResponse, IncrementalAlterConfigsRequest,
    ProduceResponse,
};
use wire::protocol::{ApiKey, Decoder, ErrorCode, Message, ResponseHeader};
use wire::record::BatchBuilder;

use crate::broker::{Broker, Folder, await_some};
use crate::client::{Client, TOPIC, produce_request};
use crate::cluster::Cluster;
use crate::metrics::{get, http_address};

const VERSION: i16 = 12;

/// Returns the values of the page `/costs`.
pub(crate) fn read_costs(address: SocketAddr) -> BTreeMap<String, i64> {
    let page = get(address, "/costs").1;
    let entries = page.lines().filter_map(|line| line.split_once(' '));
    entries.map(|(name, value)| (name.to_owned(), value.parse().expect("a cost is a number"))).collect()
}

/// Runs `work` and returns the growth of each count of `wire::costs`, summed over the brokers that wrote `logs`, and
/// divided by `units`.
pub(crate) fn measure(logs: &[String], units: usize, work: impl FnOnce()) -> BTreeMap<String, f64> {
    let mut costs = BTreeMap::new();
    let mut add = |sign: f64| {
        for log in logs {
            for (name, count) in read_costs(http_address(log)) {
                *costs.entry(name).or_default() += sign * count as f64 / units as f64;
            }
        }
    };
    add(-1.0);
    work();
    add(1.0);
    costs
}

fn start(folder: &Folder) -> Broker {
    start_with(folder, 2, "512MiB", "128MiB")
}

fn start_with(folder: &Folder, shards: usize, memory: &str, journal: &str) -> Broker {
    let cores = vec![engine_runtime::io::linux::inherited_cpus()[0].to_string(); shards].join(",");
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.args(["--cores", &cores, "--memory", memory]);
    command.args((!journal.is_empty()).then_some(["--journal", journal]).iter().flatten());
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir"]).arg(folder.data());
    Broker::spawn(folder, &mut command).expect("the broker starts")
}

#[test]
#[ignore = "long"]
fn small_requests_stay_within_their_budgets() {
    const CONNECTIONS: usize = 63;
    const DEPTH: usize = 5;
    const ROUNDS: usize = 20;
    let folder = Folder::new("budgets-small");
    let broker = start(&folder);
    let mut clients = [(); CONNECTIONS].map(|()| Client::connect(broker.address).expect("the broker is listening"));
    assert_eq!(clients[0].create_partitioned_topic(2).expect("the broker responds"), 0);
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(&[7; 100]), &[]);
    let mut request = produce_request(batch.finish());
    let mut round = |round: usize| {
        broker.signal("-STOP");
        for (number, client) in clients.iter_mut().enumerate() {
            // Half of the requests go to the other core.
            request.topic_data[0].partition_data[0].index = ((round + number / 2) % 2) as i32;
            let frames = [(); DEPTH].map(|()| client.frame(&request, VERSION)).concat();
            client.send(&frames).expect("the socket has space");
        }
        broker.signal("-CONT");
        for client in &mut clients {
            for _ in 0..DEPTH {
                let frame = client.receive().expect("the broker responds").expect("the connection stays open");
                let mut decoder = Decoder::new(&frame);
                ResponseHeader::decode(&mut decoder, ApiKey::Produce, VERSION).expect("a header");
                let response = ProduceResponse::decode(&mut decoder, VERSION).expect("a response");
                assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
            }
        }
    };
    (0..5).for_each(&mut round);
    // Periodic work adds to the counts when the machine is slow, so the cheapest of several periods is compared.
    let periods =
        [(); 5].map(|()| measure(&[broker.log()], ROUNDS * CONNECTIONS * DEPTH, || (0..ROUNDS).for_each(&mut round)));
    for (name, budget) in [("Allocations", 1.0), ("ClockReads", 1.0), ("Messages", 0.1)] {
        let cost = periods.iter().map(|costs| costs[name]).fold(f64::INFINITY, f64::min);
        assert!(cost > 0.0 && cost <= budget, "{name}: {cost:.2} per request, with a budget of {budget}");
    }
}

#[test]
#[ignore = "long"]
fn delivered_batch_stays_within_its_budgets() {
    check_delivery(32, "2GiB", &[("Allocations", [21.0, 46.0]), ("Messages", [4.0, 4.0])]);
}

/// Idle shards read the clock for their timers, so this count needs a broker with few shards.
#[test]
#[ignore = "long"]
fn delivered_batch_stays_within_its_budget_of_clock_reads() {
    check_delivery(2, "512MiB", &[("ClockReads", [30.0, 30.0])]);
}

/// A consumer follows 960 partitions, and waits for each batch. The costs of producing are deducted. Each cost has one
/// budget for fetches with a session, and one for fetches without.
fn check_delivery(shards: usize, memory: &str, budgets: &[(&str, [f64; 2])]) {
    const PARTITIONS: i32 = 960;
    const BATCHES: usize = 64;
    let folder = Folder::new(&format!("budgets-fetch-{shards}"));
    let broker = start_with(&folder, shards, memory, "");
    let [mut producer, mut consumer] = [(); 2].map(|()| Client::connect(broker.address).expect("the broker listens"));
    assert_eq!(producer.create_partitioned_topic(PARTITIONS).expect("the broker responds"), 0);
    let mut ends = vec![0; PARTITIONS as usize];
    let mut produce = |ends: &mut [i64]| {
        producer.partition = (producer.partition + 1) % BATCHES as i32;
        assert_eq!(producer.produce(b"value").expect("the broker responds").0, 0);
        ends[producer.partition as usize] += 1;
        producer.partition
    };
    // Periodic work sends four messages per shard and second, and on a slow machine it falls into every pass over the
    // partitions. Each batch is therefore measured alone, and each partition counts with its cheapest batch.
    let logs = [broker.log()];
    let cheapest = |round: &mut dyn FnMut()| {
        let passes = [(); 5].map(|()| [(); BATCHES].map(|()| measure(&logs, 1, &mut *round)));
        move |name: &str| {
            let cost_of = |batch: usize| passes.iter().map(|pass| pass[batch][name]).fold(f64::INFINITY, f64::min);
            (0..BATCHES).map(cost_of).sum::<f64>() / BATCHES as f64
        }
    };
    let producing = cheapest(&mut || _ = produce(&mut ends));

    let listing = |ends: &[i64], partitions: std::ops::Range<i32>| {
        let partition = |partition: i32| FetchPartition {
            partition,
            fetch_offset: ends[partition as usize],
            partition_max_bytes: 1 << 20,
            ..Default::default()
        };
        vec![FetchTopic { topic: TOPIC.into(), partitions: partitions.map(partition).collect(), ..Default::default() }]
    };
    for has_session in [true, false] {
        let topics = listing(&ends, 0..PARTITIONS);
        let session_epoch = if has_session { 0 } else { -1 };
        let mut request =
            FetchRequest { session_epoch, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() };
        let session_id = |response: FetchResponse<'_>| response.session_id;
        request.session_id = consumer.request(&request, VERSION, session_id).expect("the broker responds");
        request.max_wait_ms = 20_000;
        let delivering = cheapest(&mut || {
            request.session_epoch += i32::from(has_session);
            let frame = consumer.frame(&request, VERSION);
            consumer.send(&frame).expect("the socket has space");
            let partition = produce(&mut ends);
            let frame = consumer.receive().expect("the broker responds").expect("the connection stays open");
            assert!(frame.windows(5).any(|bytes| bytes == b"value"), "the response must have the record");
            request.topics = listing(&ends, if has_session { partition..partition + 1 } else { 0..PARTITIONS });
        });
        for (name, [with_session, without_session]) in budgets {
            let budget = *if has_session { with_session } else { without_session };
            let cost = delivering(name) - producing(name);
            println!("session {has_session}, {name}: {cost:.2}");
            assert!(cost > 0.0 && cost <= budget, "{name}: {cost:.2} per delivered batch, with a budget of {budget}");
        }
    }
}

#[test]
fn large_batches_are_checksummed_once() {
    let folder = Folder::new("budgets-large");
    let broker = start(&folder);
    // One connection is on the core that owns the partition, and one on the other core.
    let mut clients = [(); 2].map(|()| Client::connect(broker.address).expect("the broker is listening"));
    assert_eq!(clients[0].create_topic().expect("the broker responds"), 0);
    for client in &mut clients {
        let passes = large_batch_costs(&[broker.log()], client)["ChecksummedBytes"];
        assert!((1.0..1.1).contains(&passes), "{passes:.2} CRC passes per byte");
    }
}

/// Produces batches of 64 kB, enough for most to reach a segment, and returns the costs per byte.
pub(crate) fn large_batch_costs(logs: &[String], client: &mut Client) -> BTreeMap<String, f64> {
    let (batches, value) = (200, vec![7; 64_000]);
    measure(logs, batches * value.len(), || {
        (0..batches).for_each(|_| assert_eq!(client.produce(&value).expect("the broker responds").0, 0));
    })
}

/// Regression test: the controller kept its last reply to each broker, whatever the size, and outside the budget.
#[test]
fn controller_keeps_one_very_large_reply_and_charges_it() {
    const REPLY_BYTES: i64 = 6_000_000;
    let mut cluster = Cluster::new(97, &[0]);
    (0..3).for_each(|number| cluster.start(number, &["--memory", "512MiB"]));
    (0..3).for_each(|number| cluster.await_ready(number));
    let allocated_bytes = || read_costs(http_address(&cluster.log(0)))["AllocatedBytes"];
    let charged_bytes = || read_costs(http_address(&cluster.log(0)))["ChargedBytes"];
    let before = allocated_bytes();
    let charged_before = charged_bytes();
    let topic_names = (0..REPLY_BYTES / 30_000).map(|number| format!("{number:x>30000}").into()).collect();
    let request = DeleteTopicsRequest { topic_names, timeout_ms: 60_000, ..Default::default() };
    for number in 0..3 {
        let mut client = Client::connect(cluster.client_address(number)).expect("the broker is listening");
        let error = client.request(&request, 5, |response| response.responses[0].error_code);
        assert_eq!(error.expect("the broker responds"), ErrorCode::UnknownTopicOrPartition.code());
    }
    // The wait is short, because the periodic requests of the brokers release all replies after a minute.
    let is_released = (0..100).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        allocated_bytes() - before < REPLY_BYTES * 3 / 2
    });
    assert!(is_released, "the controller holds {} more bytes than before", allocated_bytes() - before);
    await_some("the charge for the reply", || (charged_bytes() - charged_before > REPLY_BYTES / 10 * 9).then_some(()));
}

/// Returns the memory that is allocated but not charged, now and at its peak since the previous call.
fn uncharged_bytes(broker: &Broker) -> (i64, i64) {
    let costs = read_costs(http_address(&broker.log()));
    (costs["AllocatedBytes"] - costs["ChargedBytes"], costs["MaxUnchargedBytes"])
}

/// Regression test: a JoinGroup request gave up its memory while it was still in the coordinator's queue, so clients
/// that disconnected could fill that queue without a limit.
#[test]
fn join_requests_are_charged_until_the_coordinator_has_them() {
    let folder = Folder::new("budgets-join");
    let broker = start_with(&folder, 8, "512MiB", "64MiB");
    let topics = (0..15_000).flat_map(|number| format!("\0\x7f{number:x>127}").into_bytes());
    let subscription = [0, 0].into_iter().chain(15_000_i32.to_be_bytes()).chain(topics).chain([0xff; 4]);
    let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: Vec::from_iter(subscription).into() };
    let mut request = JoinGroupRequest {
        group_id: "group".into(),
        session_timeout_ms: 60_000,
        protocol_type: "consumer".into(),
        protocols: vec![protocol],
        ..Default::default()
    };
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let frame = client.frame(&request, 2);
    client.request(&FindCoordinator::keys(["group"]).build(), 4, |_| ()).expect("the broker responds");
    request.member_id = "unknown".into();
    let mut await_coordinator = || {
        let mut join = || client.request(&request, 2, |response| response.error_code).expect("the broker responds");
        await_some("the coordinator", || (join() == ErrorCode::UnknownMemberId.code()).then_some(()));
    };
    await_coordinator();
    let (before, _) = uncharged_bytes(&broker);
    let send_and_disconnect = || {
        let mut client = Client::connect(broker.address).expect("the broker is listening");
        client.send(&frame).expect("the broker reads the request");
        std::thread::sleep(std::time::Duration::from_millis(20));
    };
    std::thread::scope(|scope| (0..32).for_each(|_| _ = scope.spawn(|| (0..3).for_each(|_| send_and_disconnect()))));
    await_coordinator();
    let excess = uncharged_bytes(&broker).1 - before;
    // A coordinator builds one step before it charges the result.
    assert!(excess < 20 << 20, "{excess} bytes were not charged");
}

/// Regression test: a report had no charge, although it holds each requested group's position in every partition.
#[test]
fn lag_reports_are_charged() {
    let folder = Folder::new("budgets-lag");
    let broker = start(&folder);
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_partitioned_topic(2_000).expect("the broker responds"), 0);
    client.request(&FindCoordinator::keys(["group"]).build(), 4, |_| ()).expect("the broker responds");
    let topics = vec![OffsetCommitRequestTopic {
        name: TOPIC.into(),
        partitions: vec![Default::default()],
        ..Default::default()
    }];
    let commit = OffsetCommitRequest { group_id: "group".into(), topics, ..Default::default() };
    await_some("the commit", || {
        let error = client.request(&commit, 8, |response| response.topics[0].partitions[0].error_code);
        (error.expect("the broker responds") == 0).then_some(())
    });
    let (before, _) = uncharged_bytes(&broker);
    let body = serde_json::json!({ "groups": vec!["group"; 100] }).to_string().into_bytes().into();
    let request = CorelogLagRequest { body };
    let request_report = || {
        let mut client = Client::connect(broker.address).expect("the broker is listening");
        let body_bytes = client.request(&request, 0, |response| response.body.len());
        assert!(body_bytes.expect("the broker responds") > 500_000, "the report must be full");
    };
    std::thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(request_report)));
    let excess = uncharged_bytes(&broker).1 - before;
    assert!(excess < 4 << 20, "{excess} bytes were not charged");
}

/// Regression test: each tiny batch in the cache needed up to twice the bookkeeping that was charged for it.
#[test]
fn tiny_batches_in_the_cache_are_charged() {
    let folder = Folder::new("budgets-tiny");
    let broker = start_with(&folder, 1, "512MiB", "128MiB");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    assert_eq!(client.produce(b"first").expect("the broker responds").0, 0);
    let (before, _) = uncharged_bytes(&broker);
    // Markers are the smallest batches. The last request makes the log's queue of chunks double its capacity.
    let topics = vec![WritableTxnMarkerTopic { name: TOPIC.into(), partition_indexes: vec![0; 1 << 13] }];
    let marker = WritableTxnMarker { producer_id: 5, transaction_result: true, topics, ..Default::default() };
    let request = WriteTxnMarkersRequest { markers: vec![marker] };
    for _ in 0..8 {
        let error = client.request(&request, 1, |response| response.markers[0].topics[0].partitions[0].error_code);
        assert_eq!(error.expect("the broker responds"), 0);
    }
    let excess = uncharged_bytes(&broker).0 - before;
    assert!(excess < 1 << 20, "{excess} bytes are not charged");
}

/// Regression test: each shard with a coordinator had its own copy of all topic names and group configs.
#[test]
fn shards_share_topic_names_and_group_configs() {
    let folder = Folder::new("budgets-names");
    let broker = start_with(&folder, 32, "2GiB", "");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let find = FindCoordinator::key("group").build();
    await_some("a coordinator", || client.request(&find, 3, |it| it.error_code == 0).ok()?.then_some(()));
    let uncharged_bytes = || {
        let costs = read_costs(http_address(&broker.log()));
        costs["AllocatedBytes"] - costs["ChargedBytes"]
    };
    let before = uncharged_bytes();
    let names = (0..1_000).map(|number| Str::from(format!("{number:x>240}")));
    let create = CreateTopics::topics(names.clone(), 1).timeout_ms(60_000).build();
    let created = client.request(&create, 4, |response| response.topics.iter().all(|it| it.error_code == 0));
    assert!(created.expect("the broker responds"));
    let config =
        AlterableConfig { name: "share.auto.offset.reset".into(), config_operation: 0, value: Some("earliest".into()) };
    let group =
        |resource_name| AlterConfigsResource { resource_type: 32, resource_name, configs: vec![config.clone()] };
    let alter = IncrementalAlterConfigsRequest { resources: names.map(group).collect(), validate_only: false };
    let altered = client.request(&alter, 1, |response| response.responses.iter().all(|it| it.error_code == 0));
    assert!(altered.expect("the broker responds"));
    await_some("the release of uncharged memory", || (uncharged_bytes() - before < 8 << 20).then_some(()));
}
