//! Tests that a subscription that has ended or stopped reading leaves nothing on the shards.

use std::rc::Rc;

use engine_runtime::io::sim::{Faults, World};
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

#[test]
fn watcher_ends_with_its_subscription_or_with_the_next_change() {
    let world = Rc::new(World::new(1, Faults::none()));
    let broker = Broker::start(world.clone(), world.add_node(), TestNode::config(1), 2, &[]);
    let stopped = broker.watch(0, 0, false);
    let ended = broker.watch(1, 0, false);
    assert_eq!(broker.core.watchers(), 2);
    assert!(!ended.is_marked());
    drop(ended);
    assert_eq!(broker.core.watchers(), 1);
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(b"value"), &[]);
    broker.append_one(broker.id(0), &batch);
    assert!(stopped.is_marked(), "the mark must be set before the producer has its acknowledgement");
    assert_eq!(broker.core.watchers(), 0);
}
