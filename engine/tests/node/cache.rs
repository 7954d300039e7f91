//! Tests that the shards of a node lend each other their cache.

use std::rc::Rc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::memory::{Class, MemoryBudget};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

#[test]
fn hot_partition_uses_the_cache_of_idle_shards_and_returns_it() {
    const SHARDS: usize = 8;
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let config = NodeConfig { memory_bytes: (32 << 20) * SHARDS as u64, ..TestNode::config(SHARDS) };
    let started = TestNode::start(&world, node, config, |_| async {});
    let broker = Broker { core: started.ready(&world), world: world.clone(), node };
    broker.create_topic(SHARDS as i32, &[]);
    let cores = started.cores();
    let budgets = || cores.iter().filter(|core| core.io().core() < SHARDS).map(|core| core.memory_budget());
    let whole: usize = budgets().map(MemoryBudget::bytes_for_tails).sum();
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(&vec![7; 500_000]), &[]);
    let fill = |partition| {
        let id = broker.id(partition);
        for _ in 0..whole / 500_000 {
            assert_eq!(broker.append_one(id, &batch), ErrorCode::None);
            world.run_for(Duration::from_millis(10));
        }
        world.run_for(Duration::from_secs(1));
        let mut cached: Vec<usize> =
            budgets().map(|it| it.used(Class::TailCache) + it.used(Class::Undrained)).collect();
        assert!(cached.iter().sum::<usize>() <= whole, "{cached:?} exceed {whole}");
        cached.sort_unstable_by(|a, b| b.cmp(a));
        cached
    };
    let cached = fill(0);
    assert!(cached[0] >= whole / 2, "{cached:?} of {whole}");
    let cached = fill(1);
    assert!(cached[1] >= whole / 4, "a second hot partition must get its part: {cached:?} of {whole}");
}
