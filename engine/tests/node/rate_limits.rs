//! Tests that a broker's rate limits hold for all its shards together, however the work is spread over them.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::node::NodeConfig;
use engine_metadata::Settings;
use engine_runtime::io::sim::store::SimStore;
use engine_runtime::io::sim::{Faults, World};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const SHARDS: usize = 4;
/// The limit under test, in bytes per second.
const RATE: u64 = 200_000;
const BATCHES: i32 = 40;
const VALUE_BYTES: usize = 100_000;

/// Starts a broker with the limit `name`, and appends the same amount of data to any number of `partitions`.
fn filled(name: &str, partitions: i32, config: NodeConfig, topic: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let mut settings = config.settings.static_configs.clone();
    settings.insert(name.to_owned(), RATE.to_string());
    settings.insert("log.retention.check.interval.ms".to_owned(), "100".to_owned());
    let config = NodeConfig { settings: Settings::new(1, settings).expect("valid settings"), ..config };
    let topic = [&[("segment.ms", "100")], topic].concat();
    let broker = Broker::start(world.clone(), node, config.clone(), partitions, &topic);
    for number in 0..BATCHES {
        let mut batch = BatchBuilder::new();
        batch.append(i64::from(number) * 1000, Some(&number.to_be_bytes()), Some(&[1; VALUE_BYTES]), &[]);
        assert_eq!(broker.append_one(broker.id(number % partitions), &batch), ErrorCode::None);
    }
    // A clean stop puts every batch into a segment.
    broker.stop();
    Broker::start(world, node, config, partitions, &topic)
}

fn with_settings(settings: &[(&str, &str)]) -> NodeConfig {
    let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    NodeConfig { settings: Settings::new(1, settings).expect("valid settings"), ..TestNode::config(SHARDS) }
}

/// Checks that `bytes` grows at about the limit during ten seconds.
fn assert_rate(broker: &Broker, bytes: impl Fn() -> u64) {
    broker.world.run_for(Duration::from_secs(2));
    let before = bytes();
    broker.world.run_for(Duration::from_secs(10));
    let rate = (bytes() - before) / 10;
    assert!((RATE * 3 / 4..RATE * 5 / 4).contains(&rate), "{rate} bytes per second, with a limit of {RATE}");
}

/// Returns the total size of the segment files whose path contains `text`.
fn segment_bytes(broker: &Broker, text: &str) -> u64 {
    let files = broker.world.files(broker.node).into_iter().map(|(path, len)| (path.display().to_string(), len));
    files.filter(|(path, _)| path.contains(text) && path.ends_with(".log")).map(|(_, len)| len).sum()
}

#[test]
fn compaction_runs_at_the_brokers_limit() {
    for partitions in [1, 4] {
        let config = with_settings(&[("log.cleaner.backoff.ms", "100")]);
        let broker = filled("log.cleaner.io.max.bytes.per.second", partitions, config, &[]);
        broker.set_topic_config("retention.ms", "-1");
        broker.set_topic_config("cleanup.policy", "compact");
        // Compaction reads each sealed segment twice: for its keys, and to rewrite it.
        let sealed_bytes = (BATCHES - partitions) as u64 * VALUE_BYTES as u64;
        let (began, expected) = (broker.world.now(), 2.0 * sealed_bytes as f64 / RATE as f64);
        let is_compacted = || segment_bytes(&broker, ".1.log") >= sealed_bytes;
        while !is_compacted() && broker.world.now().since(began).as_secs_f64() < 2.0 * expected {
            broker.world.run_for(Duration::from_secs(1));
        }
        let took = broker.world.now().since(began).as_secs_f64();
        assert!((0.8..1.6).contains(&(took / expected)), "{partitions} partitions took {took} s and not {expected} s");
    }
}

#[test]
fn log_directory_moves_run_at_the_brokers_limit() {
    for partitions in [1, 4] {
        let config = NodeConfig { data_dirs: vec!["/one".into(), "/two".into()], ..TestNode::config(SHARDS) };
        let name = "replica.alter.log.dirs.io.max.bytes.per.second";
        let broker = filled(name, partitions, config, &[("retention.ms", "-1")]);
        broker.world.run_for(Duration::from_secs(2));
        let began = broker.world.now();
        for partition in 0..partitions {
            let (id, to) =
                (broker.id(partition), usize::from(segment_bytes(&broker, &format!("/one/t-{partition}/")) > 0));
            assert_eq!(broker.move_log(id, to), ErrorCode::None);
        }
        let expected = f64::from(BATCHES) * VALUE_BYTES as f64 / RATE as f64;
        loop {
            broker.world.run_for(Duration::from_secs(1));
            if segment_bytes(&broker, "@moving-") == 0 {
                break;
            }
        }
        let took = broker.world.now().since(began).as_secs_f64();
        assert!((0.7..1.25).contains(&(took / expected)), "{partitions} partitions took {took} s and not {expected} s");
    }
}

#[test]
fn uploads_run_at_the_brokers_limit() {
    for partitions in [1, 4] {
        let store = SimStore::default();
        let settings = [("remote.log.storage.system.enable", "true"), ("remote.log.manager.task.interval.ms", "100")];
        let config = NodeConfig { remote_store: Some(Arc::new(store.clone())), ..with_settings(&settings) };
        let topic = [("remote.storage.enable", "true"), ("retention.ms", "-1")];
        let broker = filled("remote.log.manager.copy.max.bytes.per.second", partitions, config, &topic);
        let stored =
            || store.with_objects(broker.world.now(), |all| all.values().map(|bytes| bytes.len() as u64).sum());
        assert_rate(&broker, stored);
    }
}
