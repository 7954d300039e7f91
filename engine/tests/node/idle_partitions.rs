//! Tests checkpoints with many idle partitions, whose small undrained tails are copied forward in the journal.

use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::sim::{Faults, World};
use engine_storage::shard::message::PartitionId;
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 2_000;
/// Maximum number of idle partitions drained to segments at once. Each needs its own files and flushes.
const MAX_AT_ONCE: usize = 256;

#[test]
#[ignore = "long"]
fn a_checkpoint_gives_segments_to_few_idle_partitions_at_a_time() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, TestNode::config(1), PARTITIONS, &[]);
    let append = |id: PartitionId, bytes: usize| {
        let mut batch = BatchBuilder::new();
        batch.append(0, None, Some(&vec![1; bytes]), &[]);
        assert_eq!(broker.append_one(id, &batch), ErrorCode::None);
    };
    // Together these batches exceed one commit group.
    (1..PARTITIONS).for_each(|partition| append(broker.id(partition), 2_000));
    let segments =
        || world.files(node).into_iter().filter(|(path, _)| path.extension().is_some_and(|end| end == "log")).count();
    let (mut before, mut max) = (segments(), 0);
    for _ in 0..400 {
        append(broker.id(0), 900_000);
        world.run_for(Duration::from_millis(100));
        max = max.max(segments() - before);
        before = segments();
    }
    assert!(before > MAX_AT_ONCE, "idle partitions must eventually be drained; found {before} segments");
    assert!(max <= MAX_AT_ONCE + 1, "{max} segments were created at once");
}
