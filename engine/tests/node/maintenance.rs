//! Tests how retention and compaction affect producers on the same core.

use std::rc::Rc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_metadata::Settings;
use engine_runtime::io::sim::{Faults, World};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

/// A value size in bytes such that two values fill a 1 MiB segment.
const LARGE: usize = 500_000;

/// A broker of one shard, whose topic has two partitions.
fn started(topic: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let settings = [("log.retention.check.interval.ms".to_owned(), "1000".to_owned())];
    let config = NodeConfig { settings: Settings::new(1, settings.into()).expect("valid"), ..TestNode::config(1) };
    Broker::start(world, node, config, 2, topic)
}

/// Appends a value of `bytes` bytes and returns the latency.
fn append(broker: &Broker, partition: i32, bytes: usize) -> Duration {
    let (io, mut batch) = (broker.core.io(), BatchBuilder::new());
    batch.append(io.wall_clock_ms(), Some(b"key"), Some(&vec![7; bytes]), &[]);
    let began = io.now();
    assert_eq!(broker.append_one(broker.id(partition), &batch), ErrorCode::None);
    io.now().since(began)
}

#[test]
fn producers_go_on_while_many_segments_are_removed() {
    let broker = started(&[("segment.bytes", "1048576")]);
    for _ in 0..200 {
        append(&broker, 0, LARGE);
    }
    // Deleting one segment takes 50 ms, so deleting all takes five seconds.
    broker.world.set_removal_time(broker.node, 50);
    broker.delete_records(0, -1);
    let max = (0..200).map(|_| append(&broker, 1, LARGE)).max().expect("the range is not empty");
    assert!(max < Duration::from_millis(200), "a producer has waited for {max:?}");
    broker.world.run_for(Duration::from_secs(10));
    let files = broker.world.files(broker.node);
    let left = files.iter().filter(|(path, _)| path.to_string_lossy().contains("/t-0/0"));
    assert_eq!(left.count(), 0, "all segments must eventually be deleted");
}

/// Returns the duration of the first compaction pass while a producer writes values of `value_bytes`. `None` means no
/// producer.
fn compaction_time(value_bytes: Option<usize>) -> Duration {
    let broker = started(&[("cleanup.policy", "compact"), ("segment.bytes", "33554432")]);
    for _ in 0..70 {
        append(&broker, 0, LARGE);
    }
    let (world, io) = (&broker.world, broker.core.io());
    // The pass starts after `log.cleaner.backoff.ms` and is the only disk activity at that time.
    world.run_for(Duration::from_secs(14));
    let operations = world.disk_operations(broker.node);
    assert!(world.run_until(Duration::from_secs(5), || world.disk_operations(broker.node) > operations + 10));
    let began = io.now();
    while io.stats().housekeeping.compacted_bytes.get() == 0 {
        match value_bytes {
            Some(bytes) => drop(append(&broker, 1, bytes)),
            None => world.run_for(Duration::from_micros(100)),
        }
        assert!(io.now().since(began) < Duration::from_millis(200), "the compaction pass timed out");
    }
    io.now().since(began)
}

#[test]
fn compaction_gives_way_to_producers_unless_it_would_fall_behind_them() {
    let [idle, light_load, heavy_load] = [None, Some(10), Some(LARGE)].map(compaction_time);
    assert!(light_load > 3 * idle, "compaction took {light_load:?} under light load and {idle:?} when idle");
    assert!(heavy_load < 2 * idle, "compaction took {heavy_load:?} under heavy load and {idle:?} when idle");
}
