//! Tests the default journal bypass under a continuous load: its budgets for disk writes and copies, and that it neither
//! loses records nor starves other work on the same log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::io::Class;
use engine::io::buffer::copied_bytes;
use engine::io::local::Notify;
use engine::io::sim::{CrashKind, Faults, NodeId, World};
use engine::node::{BypassPolicy, NodeConfig};
use engine::protocol::ErrorCode;
use engine::record::{BatchBuilder, BatchView, batches};
use engine::shard::message::{Produce, ProducePart, Read};

use crate::node::broker::{Broker, send_batches};
use crate::node::test_node::TestNode;

const LARGE: usize = 64_000;
/// The default policy without its warm-up: a shard measures its load over 100 ms, in which a simulated disk takes
/// hundreds of megabytes.
const LOADED: BypassPolicy = BypassPolicy::UnderLoad { min_backlog_bytes: 128 << 10, min_load_percent: 0 };

fn start(world: Rc<World>, node: NodeId, policy: BypassPolicy, partitions: i32, configs: &[(&str, &str)]) -> Broker {
    let config = NodeConfig { journal_bypass: policy, memory_bytes: 256 << 20, ..TestNode::config(1) };
    Broker::start(world, node, config, partitions, configs)
}

fn new_broker(seed: u64, policy: BypassPolicy, partitions: i32, configs: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(seed, Faults::none()));
    let node = world.add_node();
    start(world, node, policy, partitions, configs)
}

/// Producers that each keep one batch in flight until the first error.
#[derive(Default)]
struct Load {
    /// The CRC of each acknowledged batch, by partition and offset.
    acknowledged: RefCell<BTreeMap<(i32, i64), u32>>,
    bytes: Cell<u64>,
}

impl Load {
    fn start(broker: &Broker, partitions: i32, producers: usize, value_bytes: usize) -> Rc<Load> {
        let load = Rc::new(Load::default());
        for producer in 0..producers {
            let mut batch = BatchBuilder::new();
            batch.append(0, None, Some(&vec![producer as u8 + 1; value_bytes + producer]), &[]);
            let (records, id) = (Bytes::from(batch.finish()), broker.id(producer as i32 % partitions));
            let crc = BatchView::parse(&records).expect("the batch is valid").crc();
            let (core, load) = (broker.core.clone(), load.clone());
            broker.core.io().spawn(Class::Foreground, async move {
                loop {
                    let parts = [ProducePart { id, records: records.clone(), guard: None }].into();
                    let sent_at = core.io().now();
                    let deadline = sent_at + Duration::from_secs(30);
                    let produce =
                        Produce { acks: -1, version: 12, origin: (0, producer as u64), sent_at, deadline, parts };
                    let results = send_batches(&core, produce, &Notify::default()).results().await;
                    if results[0].error != ErrorCode::None {
                        return;
                    }
                    load.acknowledged.borrow_mut().insert((id.partition, results[0].base_offset), crc);
                    load.bytes.set(load.bytes.get() + records.len() as u64);
                    core.io().sleep(Duration::from_micros(core.io().random_u64() % 300)).await;
                }
            });
        }
        load
    }

    /// Runs until `bytes` more are acknowledged. Returns the bytes written to disk and the bytes copied, per byte.
    fn run(&self, broker: &Broker, bytes: u64) -> (f64, f64) {
        let counts = || {
            let stats = broker.core.io().stats();
            let written = stats.journal.written_bytes.get() + stats.housekeeping.drained_bytes.get();
            (self.bytes.get(), written + bypassed(broker), copied_bytes())
        };
        let before = counts();
        assert!(
            broker.world.run_until(Duration::from_secs(20), || self.bytes.get() >= before.0 + bytes),
            "no progress"
        );
        let after = counts();
        let per_byte = |count: u64| count as f64 / (after.0 - before.0) as f64;
        (per_byte(after.1 - before.1), per_byte(after.2 - before.2))
    }

    fn assert_stored_after_crash(&self, broker: Broker, kind: CrashKind) {
        assert!(bypassed(&broker) > 0, "the load must bypass the journal");
        let Broker { world, node, core } = broker;
        drop(core);
        world.crash(node, kind);
        let broker = start(world, node, LOADED, 1, &[]);
        let mut stored = BTreeMap::new();
        for (&(partition, offset), crc) in self.acknowledged.borrow().iter() {
            if !stored.contains_key(&(partition, offset)) {
                let parts = vec![broker.read_from(partition, offset)];
                let read =
                    broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts });
                let intact =
                    read[0].records.iter().flat_map(|chunk| batches(chunk)).flatten().filter(BatchView::crc_ok);
                stored.extend(intact.map(|batch| ((partition, batch.base_offset()), batch.crc())));
            }
            assert_eq!(stored.get(&(partition, offset)), Some(crc), "partition {partition}, offset {offset}");
        }
    }
}

fn bypassed(broker: &Broker) -> u64 {
    broker.core.io().stats().journal.bypassed_bytes.get()
}

#[test]
fn large_batches_under_load_are_written_once_and_copied_once() {
    let broker = new_broker(1, BypassPolicy::AUTO, 3, &[]);
    let load = Load::start(&broker, 3, 40, LARGE);
    assert!(
        broker.world.run_until(Duration::from_millis(300), || bypassed(&broker) > 16 << 20),
        "no bypass under load"
    );
    let (written, copied) = load.run(&broker, 100 << 20);
    assert!(written <= 1.1 && copied <= 1.15, "{written} bytes written and {copied} copied per byte");
}

#[test]
fn partitions_with_little_backlog_are_written_twice_and_copied_twice() {
    let broker = new_broker(1, LOADED, 10, &[]);
    let (written, copied) = Load::start(&broker, 10, 40, 16_000).run(&broker, 60 << 20);
    assert_eq!(bypassed(&broker), 0);
    assert!(written <= 2.3 && copied <= 2.3, "{written} bytes written and {copied} copied per byte");
}

#[test]
fn large_batches_at_a_low_rate_take_the_journal() {
    let broker = new_broker(1, BypassPolicy::AUTO, 1, &[]);
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(&[1; 400_000]), &[]);
    for _ in 0..40 {
        assert_eq!(broker.append_one(broker.id(0), &batch), ErrorCode::None);
        broker.world.run_for(Duration::from_millis(50));
    }
    assert_eq!(bypassed(&broker), 0);
}

#[test]
fn retention_deletes_segments_of_a_log_that_is_written_continuously() {
    let broker = new_broker(1, LOADED, 1, &[("segment.bytes", "8000000"), ("retention.bytes", "8000000")]);
    let (written, _) = Load::start(&broker, 1, 16, LARGE).run(&broker, 160 << 20);
    let files = broker.world.files(broker.node);
    let stored: u64 = files.iter().filter(|(path, _)| path.starts_with("/data/t-0")).map(|(_, len)| len).sum();
    assert!(stored < 70 << 20 && written < 1.5, "{stored} bytes are stored, and {written} were written per byte");
}

#[test]
fn acknowledged_batches_survive_power_loss_across_rolls() {
    for seed in 0..8 {
        let broker = new_broker(seed, LOADED, 2, &[("segment.bytes", "2000000")]);
        let load = Load::start(&broker, 2, 20, LARGE);
        load.run(&broker, (6 + 3 * seed) << 20);
        load.assert_stored_after_crash(broker, CrashKind::PowerLoss);
    }
}

#[test]
fn broker_restarts_on_a_full_disk_with_extents_that_no_checkpoint_covers() {
    let broker = new_broker(1, LOADED, 2, &[]);
    let load = Load::start(&broker, 2, 20, LARGE);
    load.run(&broker, 15 << 20);
    broker.world.fill_disk(broker.node, 0);
    broker.world.run_for(Duration::from_secs(5));
    load.assert_stored_after_crash(broker, CrashKind::Kill);
}

#[cfg(feature = "planted")]
#[test]
fn planted_bypass_bugs_are_found() {
    use engine::planted::Bug;
    let bugs = [Bug::DirectWriteDropsLastBlock, Bug::RollCutsUnsettledWrite];
    crate::node::assert_found(&bugs.map(|bug| (bug, acknowledged_batches_survive_power_loss_across_rolls as fn())));
}

#[test]
fn journal_iops_limits_small_writes() {
    let writes = |iops| {
        let world = Rc::new(World::new(1, Faults::none()));
        let config = NodeConfig { journal_iops: std::num::NonZeroU32::new(iops), ..TestNode::config(1) };
        let broker = Broker::start(world.clone(), world.add_node(), config, 1, &[]);
        Load::start(&broker, 1, 4, 100);
        world.run_for(Duration::from_millis(500));
        broker.core.io().stats().journal.commit_groups.get()
    };
    assert!(writes(0) > 200);
    assert!((40..=51).contains(&writes(100)));
}
