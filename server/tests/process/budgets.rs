//! Checks what the data path costs in allocations, clock reads, messages, copies and checksums.
//!
//! These counts depend on how many requests a broker finds waiting. So that they do not depend on the machine's speed,
//! the broker is suspended while the clients fill their pipelines.

use std::collections::BTreeMap;
use std::process::Command;

use engine::protocol::messages::ProduceResponse;
use engine::protocol::{ApiKey, Decoder, Message, ResponseHeader};
use engine::record::BatchBuilder;

use crate::broker::{Broker, Folder};
use crate::client::{Client, produce_request};
use crate::metrics::{get, http_address};

const VERSION: i16 = 12;

/// Runs `work` and returns the growth of each count of `engine::costs`, summed over the brokers that wrote `logs`, and
/// divided by `units`.
pub(crate) fn measure(logs: &[String], units: usize, work: impl FnOnce()) -> BTreeMap<String, f64> {
    let mut costs = BTreeMap::new();
    let mut add = |sign: f64| {
        for log in logs {
            for (name, count) in get(http_address(log), "/costs").1.lines().filter_map(|line| line.split_once(' ')) {
                *costs.entry(name.to_owned()).or_default() +=
                    sign * count.parse::<f64>().expect("a count") / units as f64;
            }
        }
    };
    add(-1.0);
    work();
    add(1.0);
    println!("{costs:.3?}");
    costs
}

fn start(folder: &Folder) -> Broker {
    let cpu = engine::io::linux::inherited_cpus()[0];
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.args(["--cores", &format!("{cpu},{cpu}"), "--memory", "512MiB", "--journal", "128MiB"]);
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir"]).arg(folder.data());
    Broker::spawn(folder, &mut command).expect("the broker starts")
}

#[test]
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
