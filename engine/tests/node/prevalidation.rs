//! Tests the validation of produced batches on a core that does not own their partition.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::node::{Core, NodeConfig};
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::io::{Class, TIME_SLICE};
use engine_runtime::memory::Class as Memory;
use engine_storage::shard::message::{Produce, ProducePart, Produced, Read};
use wire::protocol::ErrorCode;
use wire::record::batch::HEADER_SIZE;
use wire::record::{BatchBuilder, Codec, TimestampType, batches};

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const MIB: usize = 1 << 20;
/// A value that takes many time slices to decompress.
const SLOW_BYTES: usize = 8 * MIB;
const OK: ErrorCode = ErrorCode::None;

/// A node with one partition.
struct Node {
    broker: Broker,
    owner: Core,
    others: Vec<Core>,
}

/// Receives the results of one connection's requests.
type Results = Rc<RefCell<Option<Vec<Produced>>>>;

impl Node {
    fn start(seed: u64, shards: usize, configs: &[(&str, &str)]) -> Node {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let config = NodeConfig { memory_bytes: (64 * MIB * shards) as u64, ..TestNode::config(shards) };
        let started = TestNode::start(&world, node, config, |_| async {});
        let broker = Broker { core: started.ready(&world), world, node };
        broker.create_topic(1, configs);
        let is_owner = |core: &Core| {
            core.publish_stats();
            core.io().stats().partitions.get() == 1
        };
        let (mut owners, others): (Vec<_>, Vec<_>) = started.cores().into_iter().partition(is_owner);
        Node { broker, owner: owners.pop().expect("one shard has the partition"), others }
    }

    /// Sends one request for each batch, all at once on one connection of `core`. A batch with an error is one whose
    /// transaction could not be verified.
    fn send(&self, core: &Core, connection: u64, requests: Vec<(Bytes, ErrorCode)>) -> Results {
        let request = |(records, error)| {
            let parts = vec![ProducePart { id: self.broker.id(0), records, guard: None }];
            (Produce { origin: (core.io().core(), connection), ..self.broker.produce_request(-1, parts) }, error)
        };
        let requests: Vec<_> = requests.into_iter().map(request).collect();
        let results = Results::default();
        let slot = results.clone();
        let sender = core.clone();
        core.io().spawn(Class::Foreground, async move {
            let start = |(produce, error): (Produce, _)| {
                let shard = sender.shard_of(produce.parts[0].id);
                sender.produce_or_reject(produce, u32::MAX, std::iter::repeat(shard), &[error], &Notify::default())
            };
            let mut all = Vec::new();
            for pending in requests.into_iter().map(start).collect::<Vec<_>>() {
                all.extend(pending.results().await);
            }
            slot.replace(Some(all));
        });
        results
    }

    fn wait(&self, results: &Results) -> Vec<Produced> {
        assert!(self.broker.world.run_until(Duration::from_mins(1), || results.borrow().is_some()));
        results.take().expect("the results have arrived")
    }

    /// Waits for `results`, and returns their errors and base offsets.
    fn offsets(&self, results: &Results) -> Vec<(ErrorCode, i64)> {
        self.wait(results).iter().map(|result| (result.error, result.base_offset)).collect()
    }

    fn produce(&self, core: &Core, records: Bytes) -> Produced {
        self.wait(&self.send(core, 0, vec![(records, OK)])).remove(0)
    }
}

/// Builds a batch of one record without a key. With a `sequence`, the batch is idempotent.
fn batch(codec: Codec, value_bytes: usize, sequence: Option<i32>) -> Bytes {
    let mut batch = BatchBuilder::new().codec(codec);
    if let Some(sequence) = sequence {
        batch = batch.producer(7, 0, sequence);
    }
    batch.append(1, None, Some(&vec![b'v'; value_bytes]), &[]);
    batch.finish().into()
}

fn decompressed(core: &Core) -> u64 {
    core.io().stats().decompressed_bytes.get()
}

#[test]
fn connections_share_the_decompression_of_a_hot_partition() {
    const BATCHES: usize = 10;
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        for value_bytes in [100, 60_000, 2 * MIB] {
            let node = Node::start(1, 4, &[]);
            let cores: Vec<_> = node.others.iter().chain([&node.owner]).collect();
            let requests = vec![(batch(codec, value_bytes, None), OK); BATCHES];
            let sent: Vec<_> = cores.iter().map(|core| node.send(core, 0, requests.clone())).collect();
            assert!(sent.iter().flat_map(|results| node.wait(results)).all(|result| result.error == OK));

            let counts: Vec<_> = cores.iter().map(|core| decompressed(core)).collect();
            let total = 4 * BATCHES * (batch(Codec::None, value_bytes, None).len() - HEADER_SIZE);
            assert_eq!(counts.iter().sum::<u64>(), total as u64, "{codec:?}: each batch is decompressed once");
            assert!(counts.iter().all(|count| count * 100 <= total as u64 * 40), "{codec:?}: {counts:?}");
        }
    }
}

#[test]
fn slow_batch_is_overtaken_only_by_other_connections() {
    for seed in 0..10 {
        let is_idempotent = seed % 2 == 0;
        let node = Node::start(seed, 2, &[]);
        let shapes = [(Codec::Zstd, SLOW_BYTES), (Codec::None, 10), (Codec::Lz4, 10), (Codec::None, 20_000)];
        let request = |((codec, bytes), sequence)| (batch(codec, bytes, is_idempotent.then_some(sequence)), OK);
        let ordered = node.send(&node.others[0], 1, shapes.into_iter().cycle().zip(0..8).map(request).collect());
        let other = node.send(&node.others[0], 2, vec![(batch(Codec::Lz4, 10, None), OK)]);
        assert_eq!(node.offsets(&other), [(OK, 0)], "seed {seed}");
        assert_eq!(node.offsets(&ordered), (1..=8).map(|offset| (OK, offset)).collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(decompressed(&node.owner), 0);
        let turn = node.broker.world.max_poll_cost();
        assert!(turn <= 2 * TIME_SLICE, "seed {seed}: a core was held for {turn}");
    }
}

/// If the rejection reached the partition before the slow batch, appending that batch would make the partition forget
/// the rejection. The third batch would then get OUT_OF_ORDER_SEQUENCE_NUMBER.
#[test]
fn retriable_rejection_keeps_its_place_behind_a_slow_batch() {
    const UNVERIFIED: ErrorCode = ErrorCode::ConcurrentTransactions;
    for seed in 0..12 {
        let is_idempotent = seed % 2 == 0;
        let node = Node::start(seed, 2, &[]);
        let core = if seed % 3 == 0 { &node.owner } else { &node.others[0] };
        let small = |sequence| batch(Codec::None, 10, is_idempotent.then_some(sequence));
        let slow = batch(Codec::Zstd, SLOW_BYTES, is_idempotent.then_some(0));
        let results = node.offsets(&node.send(core, 1, vec![(slow, OK), (small(1), UNVERIFIED), (small(2), OK)]));
        let third = if is_idempotent { (ErrorCode::NotEnoughReplicas, -1) } else { (OK, 1) };
        assert_eq!(results, [(OK, 0), (UNVERIFIED, -1), third], "seed {seed}");
        if is_idempotent {
            assert_eq!(node.offsets(&node.send(core, 1, vec![(small(1), OK), (small(2), OK)])), [(OK, 1), (OK, 2)]);
        }
    }
}

/// Both slow paths of a core need its one slow validation, and neither may block the other.
#[test]
fn slow_batches_for_this_shard_and_for_another_take_turns() {
    let slow = batch(Codec::Lz4, 2 * MIB, None);
    for seed in 0..10 {
        let world = Rc::new(World::new(seed, Faults::none()));
        let node = world.add_node();
        let broker = Broker::start(world, node, TestNode::config(2), 2, &[]);
        let request = |number: u64| {
            let parts = (0..2).map(|index| ProducePart { id: broker.id(index), records: slow.clone(), guard: None });
            Produce { origin: (0, number % 3), ..broker.produce_request(-1, parts.collect()) }
        };
        let requests: Vec<_> = (0..9).map(request).collect();
        let results = broker.block_on(|core| async move {
            let start = |produce| super::broker::send_batches(&core, produce, &Notify::default());
            let mut all = Vec::new();
            for pending in requests.into_iter().map(start).collect::<Vec<_>>() {
                all.extend(pending.results().await);
            }
            all
        });
        assert!(results.iter().all(|result| result.error == OK), "seed {seed}: {results:?}");
        // Every sixth result belongs to the same connection and partition.
        assert!((6..results.len()).all(|at| results[at - 6].base_offset < results[at].base_offset), "seed {seed}");
    }
}

#[test]
fn owner_validates_again_only_if_its_rules_differ() {
    // The batch has no key, which a compacted topic rejects.
    for (policy, (name, value), is_repeated, error) in [
        ("delete", ("cleanup.policy", "compact"), true, ErrorCode::InvalidRecord),
        ("compact", ("cleanup.policy", "delete"), true, OK),
        ("delete", ("retention.ms", "-1"), false, OK),
        ("compact", ("retention.ms", "-1"), false, ErrorCode::InvalidRecord),
    ] {
        let node = Node::start(1, 2, &[("cleanup.policy", policy), ("max.message.bytes", "10000000")]);
        let receiver = &node.others[0];
        // An oversized batch waits for the allowance on the owner, and keeps the validated batch waiting behind it.
        let allowance = receiver.memory_budget().allowance();
        let permit = node.broker.block_on(|_| allowance.acquire(allowance.max_bytes()));
        let compressed = batch(Codec::Lz4, 1_000, None);
        let results = node.send(receiver, 1, vec![(batch(Codec::None, 3 * MIB, None), OK), (compressed.clone(), OK)]);
        node.broker.world.run_for(Duration::from_secs(1));
        let once = decompressed(receiver);
        assert!(once > 1_000 && decompressed(&node.owner) == 0 && results.borrow().is_none());

        node.broker.set_topic_config(name, value);
        drop(permit);
        assert_eq!(node.wait(&results)[1].error, error, "{policy}, then {name}={value}");
        let by_owner = if is_repeated { once } else { 0 };
        assert_eq!(decompressed(&node.owner), by_owner);

        assert_eq!(node.produce(receiver, compressed).error, error);
        assert_eq!(
            [decompressed(receiver), decompressed(&node.owner)],
            [2 * once, by_owner],
            "both have the new rules"
        );
    }
}

#[test]
fn invalid_batch_gets_the_same_response_on_every_core() {
    let node = Node::start(1, 2, &[("cleanup.policy", "compact"), ("max.message.bytes", "50000")]);
    let damaged = |records: Bytes| {
        let mut bytes = records.to_vec();
        bytes[HEADER_SIZE + 1] ^= 1;
        Bytes::from(bytes)
    };
    for (records, error) in [
        (damaged(batch(Codec::None, 20_000, None)), ErrorCode::CorruptMessage),
        (damaged(batch(Codec::Gzip, 20_000, None)), ErrorCode::CorruptMessage),
        (batch(Codec::None, 60_000, None), ErrorCode::MessageTooLarge),
        (batch(Codec::None, 20_000, None).slice(..10_000), ErrorCode::InvalidRecord),
        (batch(Codec::Snappy, 10, None), ErrorCode::InvalidRecord),
        (batch(Codec::Zstd, SLOW_BYTES, None), ErrorCode::InvalidRecord),
    ] {
        let result = node.produce(&node.others[0], records.clone());
        assert_eq!(result.error, error);
        assert_eq!(result, node.produce(&node.owner, records));
    }
}

#[test]
fn recompressed_batch_is_charged_to_its_request_and_stamped_by_the_owner() {
    let node = Node::start(1, 2, &[("compression.type", "uncompressed"), ("message.timestamp.type", "LogAppendTime")]);
    let receiver = &node.others[0];
    let budget = receiver.memory_budget();
    let records = batch(Codec::Zstd, 100_000, None);
    let results = node.send(receiver, 1, vec![(records.clone(), OK)]);
    assert!(node.broker.world.run_until(Duration::from_secs(1), || budget.used(Memory::Requests) > 100_000));
    let append_time_ms = node.wait(&results)[0].log_append_time_ms;
    assert_eq!((budget.used(Memory::Requests), decompressed(&node.owner)), (0, 0));

    let parts = vec![node.broker.read_from(0, 0)];
    let read = node.broker.read_parts(Read { read_committed: false, max_bytes: MIB, min_one_batch: true, parts });
    let stored = batches(&read[0].records[0]).flatten().next().expect("a batch");
    assert!(stored.crc_ok() && append_time_ms > 1 && stored.max_timestamp() == append_time_ms);
    assert_eq!(stored.attributes().codec(), Some(Codec::None));
    assert_eq!(stored.attributes().timestamp_type(), TimestampType::LogAppendTime);

    let _all = budget.try_reserve(Memory::Requests, budget.limit(Memory::Requests)).expect("the memory is unused");
    assert_eq!(node.produce(receiver, records).error, OK);
    assert!(decompressed(&node.owner) > 100_000, "without memory on the receiving core, the owner recompresses");
}

#[test]
fn record_errors_take_little_more_memory_than_their_request() {
    let node = Node::start(1, 2, &[("cleanup.policy", "compact")]);
    for codec in [Codec::None, Codec::Gzip] {
        let mut without_keys = BatchBuilder::new().codec(codec);
        (0..100).for_each(|_| without_keys.append(0, None, None, &[]));
        let part = ProducePart { id: node.broker.id(0), records: without_keys.finish().into(), guard: None };
        let request_bytes = 200 * part.records.len();
        let parts = (0..200).map(|_| ProducePart { records: part.records.clone(), guard: None, id: part.id }).collect();
        let results = node.broker.append(-1, parts);
        assert!(results.iter().all(|result| result.error == ErrorCode::InvalidRecord));
        let errors = || results.iter().flat_map(|result| &result.details).flat_map(|details| &details.record_errors);
        let bytes: usize = errors().map(|error| error.message.len()).sum();
        assert!(errors().count() >= 10 && bytes <= request_bytes + 4096, "{bytes} bytes for {request_bytes}");
    }
}
