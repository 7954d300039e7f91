//! Tests that batches with a large decompressed size delay only later requests of the same connection, and are
//! processed in short time slices.

use std::time::Duration;

use bytes::Bytes;
use engine::node::Core;
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_runtime::io::TIME_SLICE;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{Faults, World};
use engine_storage::shard::message::{Origin, PartitionId, Produce, ProducePart};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, Codec};

use crate::node::broker::send_batches;
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 8;

fn batch(codec: Codec, value: &[u8]) -> Bytes {
    let mut batch = BatchBuilder::new().codec(codec);
    batch.append(0, None, Some(value), &[]);
    batch.finish().into()
}

/// Sends batches immediately. The returned future yields each batch's error code and base offset.
fn send(core: &Core, origin: Origin, parts: Vec<(i32, Bytes)>) -> impl Future<Output = Vec<(ErrorCode, i64)>> + use<> {
    let topic_id = core.image().topic("t").expect("the topic exists").id;
    let part = |(partition, records)| ProducePart { id: PartitionId { topic_id, partition }, records, guard: None };
    let parts = parts.into_iter().map(part).collect();
    let deadline = core.io().now() + Duration::from_secs(30);
    let reply = send_batches(
        core,
        Produce { acks: -1, version: 12, origin, sent_at: Default::default(), deadline, parts },
        &Notify::default(),
    );
    async move {
        let results = reply.results().await;
        results.iter().map(|result| (result.error, result.base_offset)).collect()
    }
}

async fn check_ordering(core: Core) {
    let configs = [("compression.type".to_owned(), Some("producer".to_owned()))].into_iter().collect();
    let topic =
        NewTopic { name: "t".into(), partitions: PARTITIONS, replication_factor: 1, configs, ..NewTopic::default() };
    core.controller(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }).await;

    let (bomb, small) = (batch(Codec::Zstd, &vec![0; 32 << 20]), batch(Codec::Zstd, b"small"));
    let (hostile, peaceful) = ((0, 1), (0, 2));
    let bombs = send(&core, hostile, (0..PARTITIONS).map(|partition| (partition, bomb.clone())).collect());
    let after = send(&core, hostile, vec![(0, small.clone()), (7, batch(Codec::None, b"plain"))]);
    let others = send(&core, peaceful, vec![(0, small.clone()), (7, small.clone())]);
    let none = ErrorCode::None;
    assert_eq!(others.await, [(none, 0), (none, 0)], "another connection overtakes");
    let bombs = bombs.await;
    assert!(bombs.iter().all(|(error, _)| *error == none), "the large batches must be accepted: {bombs:?}");
    assert_eq!((bombs[0].1, bombs[7].1, bombs[3].1), (1, 1, 0));
    assert_eq!(after.await, [(none, 2), (none, 2)], "requests of one connection must stay in order");

    // The slow path is empty again, so this request does not wait.
    assert_eq!(send(&core, hostile, vec![(0, small)]).await, [(none, 3)]);
}

#[test]
#[ignore = "long"]
fn slow_decompression_delays_only_its_own_connection() {
    for seed in 0..20 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        let core = TestNode::start(&world, node, TestNode::config(1), |_| async {}).ready(&world);
        world.block_on(node, |_| check_ordering(core));
        let turn = world.max_poll_cost();
        assert!(turn > TIME_SLICE / 2 && turn <= 2 * TIME_SLICE, "seed {seed}: a core was held for {turn}");
    }
}
