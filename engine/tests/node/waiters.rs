//! Tests that an abandoned wait for new records is cleaned up on every core involved.

use std::time::Duration;

use engine::controller::{ControllerRequest, NewTopic};
use engine::io::sim::{Faults, World};
use engine::node::Core;
use engine::shard::message::{Await, PartitionId, Request};

use crate::node::test_node::TestNode;

const SHARDS: usize = 3;
const PARTITIONS: i32 = 12;

/// Returns the numbers of waiting requests and outstanding replies across all shards.
fn outstanding(cores: &[Core]) -> (usize, usize) {
    (cores.iter().map(Core::waiting).sum(), cores.iter().map(Core::pending_replies).sum())
}

#[test]
fn an_abandoned_wait_is_forgotten_by_every_core() {
    for seed in 0..5 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        let started = TestNode::start(&world, node, TestNode::config(SHARDS), |core| async move {
            abandon_waits(&core).await;
        });
        started.ready(&world);
        world.run_for(Duration::from_secs(1));
        assert_eq!(outstanding(&started.cores()), (0, 0), "seed {seed}");
    }
}

/// Starts day-long waits on all cores, listing each partition many times, and drops them immediately or after a short
/// delay.
async fn abandon_waits(core: &Core) {
    let topic = NewTopic { name: "t".into(), partitions: PARTITIONS, replication_factor: 1, ..NewTopic::default() };
    core.controller(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }).await;
    let topic_id = core.image().topic("t").expect("the topic exists").id;
    let deadline = core.io().now() + Duration::from_secs(86_400);
    for round in 0..20 {
        let ids = (0..PARTITIONS).map(|partition| PartitionId { topic_id, partition });
        let mut waits = Vec::new();
        for shard in 0..core.shards() {
            let parts: Vec<_> = ids.clone().filter(|id| core.shard_of(*id) == shard).map(|id| (id, 0)).collect();
            let parts = parts.repeat(50);
            waits
                .push(core.wait(shard, Request::Await(Await { deadline, min_bytes: 1, read_committed: false, parts })));
        }
        core.io().sleep(Duration::from_millis(round % 3)).await;
        let settled = futures_lite::future::poll_once(&mut waits[0]).await;
        assert!(settled.is_none(), "the wait must stay pending without new records");
    }
}
