//! Tests of read size limits, leader epoch checks and timestamp lookups, from memory and from segments.

use std::rc::Rc;

use engine_runtime::io::sim::{Faults, World};
use engine_storage::shard::message::{ProducePart, Read, ReadFrom};
use wire::protocol::ErrorCode;
use wire::record::batches;

use crate::node::appends::batch;
use crate::node::broker::Broker;
use crate::node::test_node::TestNode;

const BATCHES: i64 = 5;

/// Reads `parts` and returns the number of batches for each.
fn read(broker: &Broker, max_bytes: usize, first_whole: bool, parts: Vec<ReadFrom>) -> Vec<usize> {
    let parts = broker.read_parts(Read { read_committed: false, max_bytes, min_one_batch: first_whole, parts });
    let count = |records: Vec<bytes::Bytes>| {
        let records = records.concat();
        let all = batches(&records);
        all.inspect(|batch| assert!(batch.is_ok(), "reads must return complete batches")).count()
    };
    parts.into_iter().map(|part| count(part.records)).collect()
}

fn check_reads(broker: &Broker) {
    let size = batch(0, &[0; 1000]).len();
    let all = |partition| broker.read_from(partition, 0);
    assert_eq!(read(broker, 1 << 20, true, vec![all(0), all(1)]), [5, 5]);
    assert_eq!(read(broker, 1, true, vec![all(0), all(1)]), [1, 0], "only the first batch may exceed the size limit");
    assert_eq!(read(broker, 1, false, vec![all(0), all(1)]), [0, 0]);
    assert_eq!(read(broker, 7 * size, true, vec![all(1), all(0)]), [5, 2], "all partitions share the size limit");
    let little = ReadFrom { max_bytes: 2 * size, ..all(0) };
    assert_eq!(read(broker, 1 << 20, true, vec![little, broker.read_from(1, 3)]), [2, 2]);
    assert_eq!(
        read(broker, 1 << 20, true, vec![broker.read_from(0, BATCHES), all(1)]),
        [0, 5],
        "an empty partition must not affect the next one"
    );
    let limited = |partition, max_bytes| ReadFrom { max_bytes, ..all(partition) };
    assert_eq!(read(broker, 5 * size, true, vec![limited(0, 2 * size), limited(1, 3 * size)]), [2, 3]);
    assert_eq!(read(broker, 1 << 20, true, vec![limited(0, 1), limited(1, 1)]), [1, 0]);
    assert_eq!(
        read(broker, 3 * size + 1, true, vec![limited(0, 1), limited(1, 3 * size)]),
        [1, 2],
        "an oversized first batch leaves less for the next partition"
    );

    let error = |from: ReadFrom| {
        let parts = vec![from];
        broker.read_parts(Read { read_committed: false, max_bytes: 1, min_one_batch: true, parts }).remove(0)
    };
    assert_eq!(error(broker.read_from(0, BATCHES + 1)).error, ErrorCode::OffsetOutOfRange);
    assert_eq!(error(ReadFrom { current_leader_epoch: 3, ..all(0) }).error, ErrorCode::UnknownLeaderEpoch);
    let ahead = error(ReadFrom { last_fetched_epoch: 0, ..broker.read_from(0, BATCHES + 1) });
    assert_eq!((ahead.error, ahead.diverging_epoch), (ErrorCode::None, Some((0, BATCHES))));

    let at = |timestamp| {
        let listed = broker.offset_at(0, timestamp, false);
        assert_eq!(listed.error, ErrorCode::None);
        (listed.offset, listed.timestamp)
    };
    assert_eq!((at(0), at(20), at(21)), ((0, 10), (1, 20), (2, 30)));
    assert_eq!((at(51), at(-1), at(-2), at(-3)), ((-1, -1), (BATCHES, -1), (0, -1), (BATCHES - 1, 50)));
}

#[test]
fn reads_respect_limits_in_memory_and_on_disk() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, TestNode::config(1), 2, &[]);
    for number in 1..=BATCHES {
        let part =
            |partition| ProducePart { id: broker.id(partition), records: batch(number * 10, &[0; 1000]), guard: None };
        broker.append(-1, vec![part(0), part(1)]);
    }
    check_reads(&broker);
    broker.stop();
    check_reads(&Broker::start(world, node, TestNode::config(1), 2, &[]));
}

/// Starts a node with `batches` batches per partition, all in segments. Also returns a closure that counts its disk
/// operations.
fn drained(partitions: i32, batches: i64) -> (Broker, impl Fn() -> u64) {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let broker = Broker::start(world.clone(), node, TestNode::config(1), partitions, &[]);
    for number in 0..batches {
        let part =
            |partition| ProducePart { id: broker.id(partition), records: batch(number * 10, &[0; 100]), guard: None };
        broker.append(-1, (0..partitions).map(part).collect());
    }
    broker.stop();
    let broker = Broker::start(world.clone(), node, TestNode::config(1), partitions, &[]);
    (broker, move || world.disk_operations(node))
}

#[test]
fn a_search_by_time_reads_no_part_of_the_log_twice() {
    let (broker, operations) = drained(1, 300);
    let before = operations();
    assert_eq!(broker.offset_at(0, 2990, false).offset, 299);
    let operation_count = operations() - before;
    assert!(operation_count < 50, "{operation_count} disk operations");
}

#[test]
fn full_response_skips_further_disk_reads() {
    let (broker, operations) = drained(60, 1);
    let before = operations();
    let parts = (0..60).map(|partition| broker.read_from(partition, 0)).collect();
    let found = read(&broker, batch(0, &[0; 100]).len() * 3 / 2, true, parts);
    assert_eq!(found.iter().sum::<usize>(), 1);
    let operation_count = operations() - before;
    assert!(operation_count < 100, "{operation_count} disk operations");
}

#[test]
fn partitions_on_disk_are_read_concurrently() {
    // Each measurement has its own broker, so that no read finds a cache.
    let [together, separately] = [8, 1].map(|per_fetch| {
        let (broker, _) = drained(32, 3);
        // The writes of the startup count as producers, for whom the I/O scheduler begins with a small window.
        broker.world.run_for(std::time::Duration::from_secs(2));
        let parts = (0..32).map(|partition| ReadFrom { max_bytes: 1_000, ..broker.read_from(partition, 0) });
        let began = broker.world.now();
        for parts in Vec::from_iter(parts).chunks(per_fetch) {
            assert_eq!(read(&broker, 8_000, true, parts.to_vec()), vec![3; per_fetch]);
        }
        broker.world.now().since(began)
    });
    assert!(2 * together < separately, "{together:?} together, {separately:?} separately");
}
