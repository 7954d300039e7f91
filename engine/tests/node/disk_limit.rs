//! Tests of `--max-disk`: the oldest records across all partitions are deleted first, and produce requests are rejected
//! while nothing can be deleted.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::controller::{ControllerRequest, NewTopic, TopicName};
use engine::io::sim::{Faults, World};
use engine::node::{MaxDisk, NodeConfig};
use engine::protocol::ErrorCode;
use engine::record::BatchBuilder;
use engine::shard::message::{PartitionId, Reply, Request, owner};

use crate::broker::Broker;
use crate::test_node::TestNode;

const JOURNAL_BYTES: u64 = 1 << 20;
const MAX_RECORD_BYTES: u64 = 1_000_000;

fn broker() -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let max_disk = Some(MaxDisk::Bytes(JOURNAL_BYTES + MAX_RECORD_BYTES));
    let config = NodeConfig { journal_bytes: JOURNAL_BYTES, max_disk, ..TestNode::config(2) };
    Broker::start(world, node, config, 4, &[("segment.ms", "1000")])
}

impl Broker {
    /// Appends a 10 kB record with a timestamp of `number` seconds.
    fn append_keyed(&self, id: PartitionId, number: i64) -> ErrorCode {
        let mut batch = BatchBuilder::new();
        batch.append(number * 1000, Some(number.to_string().as_bytes()), Some(&[1; 10_000]), &[]);
        self.append_one(id, &batch)
    }

    fn log_sizes(&self) -> u64 {
        (0..self.core.shards())
            .map(|shard| {
                let sizes = self.block_on(move |core| async move { core.request(shard, Request::LogSizes).await });
                let Some(Reply::LogSizes(sizes)) = sizes else { panic!("unexpected reply type") };
                sizes.iter().map(|size| size.bytes).sum::<u64>()
            })
            .sum()
    }
}

#[test]
fn oldest_records_are_deleted_first() {
    let broker = broker();
    // Lower-numbered partitions get the older records.
    for number in 0..400 {
        let partition = (number / 100) as i32;
        assert_eq!(broker.append_keyed(broker.id(partition), number), ErrorCode::None, "at {number}");
        broker.world.run_for(Duration::from_millis(200));
    }
    broker.world.run_for(Duration::from_secs(30));
    let size = broker.log_sizes();
    let low_water = (JOURNAL_BYTES + MAX_RECORD_BYTES) / 100 * 90 - JOURNAL_BYTES;
    assert!(size <= low_water + 50_000, "{size} bytes are left");
    assert!(size > low_water / 2, "too much was deleted: {size} bytes remain");
    let starts: Vec<i64> = (0..4).map(|partition| broker.offset_at(partition, -2, false).offset).collect();
    assert!(starts[0] >= 90 && starts[1] >= 90, "the oldest records must be deleted: {starts:?}");
    assert!(starts[3] == 0 || starts[2] >= 90, "the newest records must be kept: {starts:?}");
}

/// A producer that outpaces segment deletion must wait for it.
#[test]
fn disk_limit_is_never_exceeded() {
    let broker = broker();
    let bytes = |world: &World| -> u64 {
        let is_log = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
        world.files(broker.node).iter().filter(|(path, _)| is_log(path)).map(|(_, len)| *len).sum()
    };
    let ids: Vec<PartitionId> = (0..4).map(|partition| broker.id(partition)).collect();
    let (mut max, mut min) = (0, u64::MAX);
    for round in 0..60 {
        for id in &ids {
            assert_eq!(broker.append_keyed(*id, round), ErrorCode::None, "in round {round}");
            max = max.max(bytes(&broker.world));
        }
        if round > 30 {
            min = min.min(bytes(&broker.world));
        }
        if round % 20 == 0 {
            broker.world.run_for(Duration::from_secs(2));
        }
    }
    assert!(max <= MAX_RECORD_BYTES, "{max} bytes were kept");
    assert!(max > MAX_RECORD_BYTES / 2, "peak usage of {max} bytes is far below the limit");
    assert!(min > MAX_RECORD_BYTES / 3, "too much was deleted: {min} bytes remained");
}

/// Other programs also use space on the disk.
#[test]
fn full_disk_below_limit_deletes_only_for_new_records() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    let config =
        NodeConfig { journal_bytes: JOURNAL_BYTES, max_disk: Some(MaxDisk::Bytes(1 << 40)), ..TestNode::config(2) };
    let broker = Broker::start(world.clone(), node, config, 4, &[("segment.ms", "1000")]);
    let put = |numbers: std::ops::Range<i64>| {
        for number in numbers {
            assert_eq!(broker.append_keyed(broker.id((number % 4) as i32), number), ErrorCode::None, "at {number}");
            world.run_for(Duration::from_millis(100));
        }
    };
    put(0..200);
    world.fill_disk(node, 0);
    world.run_for(Duration::from_secs(60));
    assert_eq!(broker.offset_at(0, -2, false).offset, 0, "records must be kept while no producer needs space");
    world.fill_disk(node, 4_000_000);
    put(200..1200);
    assert!(broker.offset_at(0, -2, false).offset > 0, "the oldest records must be deleted");
}

#[test]
fn produce_is_rejected_while_nothing_can_be_deleted() {
    let broker = broker();
    let configs = vec![("cleanup.policy".to_owned(), Some("compact".to_owned()))];
    let topic = NewTopic { name: "kept".into(), partitions: 1, replication_factor: 1, configs, ..NewTopic::default() };
    broker.control(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
    let topic_id = broker.core.image().topic("kept").expect("the topic exists").id;
    let kept = PartitionId { topic_id, partition: 0 };
    let mut accepted = 0;
    while broker.append_keyed(kept, accepted) == ErrorCode::None {
        accepted += 1;
        broker.world.run_for(Duration::from_millis(100));
        assert!(accepted < 400, "the disk limit must be enforced");
    }
    assert!(accepted >= 90, "only {accepted} batches were accepted");
    assert_ne!(broker.append_keyed(broker.id(0), 0), ErrorCode::None, "appends to other topics must be rejected too");
    assert!(broker.core.shards() > owner(kept, broker.core.shards()));
    broker.control(ControllerRequest::DeleteTopics(vec![TopicName {
        name: Some("kept".into()),
        ..TopicName::default()
    }]));
    broker.world.run_for(Duration::from_secs(5));
    assert_eq!(broker.append_keyed(broker.id(0), 0), ErrorCode::None, "appends must resume once space is free");
}
