//! Tests batches that need the node's allowance.

use std::rc::Rc;
use std::time::Duration;

use engine::node::{BypassPolicy, NodeConfig};
use engine_metadata::Settings;
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{Faults, World};
use engine_storage::shard::message::{Produce, ProducePart, Read, ReadPart};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, Codec, TimestampType, batches};

use crate::node::broker::{Broker, send_batches};
use crate::node::test_node::TestNode;

const MIB: usize = 1 << 20;

fn start(journal_bypass: BypassPolicy, configs: &[(&str, &str)]) -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let configs = [configs, &[("max.message.bytes", "100000000")]].concat();
    // Compaction begins only after retention has checked the clock.
    let settings = [("log.retention.check.interval.ms".to_owned(), "1000".to_owned())].into();
    let settings = Settings::new(1, settings).expect("the setting is valid");
    Broker::start(world, node, NodeConfig { journal_bypass, settings, ..TestNode::config(1) }, 2, &configs)
}

fn batch(codec: Codec, key: &[u8], value_bytes: usize) -> BatchBuilder {
    let mut batch = BatchBuilder::new().codec(codec);
    batch.append(1, Some(key), Some(&[1, 2, 3].repeat(value_bytes / 3)), &[]);
    batch
}

fn read(broker: &Broker, offset: i64) -> ReadPart {
    let parts = vec![broker.read_from(0, offset)];
    broker.read_parts(Read { read_committed: false, max_bytes: MIB, min_one_batch: true, parts }).remove(0)
}

#[test]
fn oversized_batch_gets_its_append_time_and_releases_its_memory() {
    for bypass in [BypassPolicy::Off, BypassPolicy::MinBatch(1)] {
        let broker = start(bypass, &[("message.timestamp.type", "LogAppendTime")]);
        for bytes in [100, 3 * MIB, 100] {
            assert_eq!(broker.append_one(broker.id(0), &batch(Codec::None, b"k", bytes)), ErrorCode::None);
        }
        let allowance = broker.core.memory_budget().allowance();
        assert!(broker.world.run_until(Duration::from_secs(1), || allowance.used() == 0));
        let part = read(&broker, 1);
        let stored = batches(&part.records[0]).flatten().next().expect("a batch");
        assert!(stored.crc_ok() && stored.max_timestamp() > 1 && allowance.covers(stored.bytes()));
        assert_eq!(stored.attributes().timestamp_type(), TimestampType::LogAppendTime);
        let other = allowance.acquire(allowance.max_bytes());
        drop(part);
        assert!(read(&broker, 1).awaits_memory);
        drop(other);
        assert_eq!(read(&broker, 1).records.len(), 1);
    }
}

#[test]
fn waiting_batch_does_not_block_the_holder_of_the_allowance() {
    let broker = start(BypassPolicy::Off, &[]);
    let allowance = broker.core.memory_budget().allowance();
    let permit = broker.block_on(|_| allowance.acquire(allowance.max_bytes() / 2));
    let produce = |partition, records| Produce {
        origin: (0, partition as u64),
        ..broker.produce_request(-1, vec![ProducePart { id: broker.id(partition), records, guard: None }])
    };
    let bytes = bytes::Bytes::from(batch(Codec::None, b"k", 3 * MIB).finish());
    let waiting = produce(0, bytes.to_vec().into());
    let holding = produce(1, permit.attach(bytes));
    let errors = broker.block_on(|core| async move {
        let notify = Notify::default();
        let [waiting, holding] = [waiting, holding].map(|produce| send_batches(&core, produce, &notify));
        [holding.results().await[0].error, waiting.results().await[0].error]
    });
    assert_eq!(errors, [ErrorCode::None; 2]);
}

#[test]
fn compaction_waits_for_the_allowance_to_unpack_a_large_batch() {
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0.01")];
    let broker = start(BypassPolicy::Off, &configs);
    let allowance = broker.core.memory_budget().allowance();
    let other = allowance.acquire(allowance.max_bytes());
    assert_eq!(broker.append_one(broker.id(0), &batch(Codec::Zstd, b"k", 3 * MIB)), ErrorCode::None);
    // The last batch is large enough to start a drain.
    for (timestamp, key, bytes) in [(1_000, b"k", 1), (2_000, b"l", MIB / 2)] {
        let mut later = BatchBuilder::new();
        later.append(timestamp, Some(key), Some(&vec![0; bytes]), &[]);
        assert_eq!(broker.append_one(broker.id(0), &later), ErrorCode::None);
    }
    assert!(broker.world.run_until(Duration::from_mins(1), || allowance.has_waiters()));
    drop(other);
    broker.world.run_for(Duration::from_mins(1));
    assert_eq!(batches(&read(&broker, 0).records[0]).flatten().next().map(|batch| batch.base_offset()), Some(1));
    assert_eq!(allowance.used(), 0);
}
