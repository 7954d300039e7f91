//! Tests that a produce request under backpressure times out at its own deadline, regardless of the requests queued
//! before it.

use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{Faults, World};
use engine_storage::shard::message::{Produce, ProducePart};
use wire::protocol::ErrorCode;

use crate::node::appends::batch;
use crate::node::broker::{Broker, send_batches};
use crate::node::test_node::TestNode;

#[test]
fn each_request_times_out_at_its_own_deadline() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, TestNode::config(1), 1, &[]);
    // Each disk operation now takes seconds, so memory and the journal soon fill up.
    world.set_faults(Faults { stall: 1.0, ..Faults::none() });
    let id = broker.id(0);
    let records = batch(0, &[0; 1_000_000]);
    let results = broker.block_on(|core| async move {
        let io = core.io().clone();
        let (began, mut waiting) = (io.now(), Vec::new());
        for number in 0..100 {
            let timeout = Duration::from_millis(if number % 10 == 0 { 20_000 } else { 500 });
            let parts = vec![ProducePart { id, records: records.clone(), guard: None }];
            let produce = Produce {
                acks: -1,
                version: 12,
                origin: (0, number),
                sent_at: Default::default(),
                deadline: began + timeout,
                parts: parts.into(),
            };
            waiting.push((timeout, send_batches(&core, produce, &Notify::default())));
        }
        let mut results = Vec::new();
        // Await the short timeouts first, so that the long ones do not distort their measured time.
        waiting.sort_by_key(|(timeout, _)| *timeout);
        for (timeout, response) in waiting {
            let response = response.results().await;
            results.push((timeout, io.now().since(began), response[0].error));
        }
        results
    });
    let late = results.iter().filter(|(timeout, took, _)| *took > *timeout + Duration::from_millis(100));
    assert_eq!(late.collect::<Vec<_>>(), Vec::<&(Duration, Duration, ErrorCode)>::new());
    let rejected = results.iter().filter(|(.., error)| *error == ErrorCode::RequestTimedOut).count();
    assert!(rejected >= 90, "only {rejected} requests timed out on the stalled disk");

    world.set_faults(Faults::none());
    let part = ProducePart { id: broker.id(0), records: batch(0, b"then"), guard: None };
    assert_eq!(broker.append(-1, vec![part])[0].error, ErrorCode::None, "appends must resume once the disk recovers");
}
