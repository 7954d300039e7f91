//! Starts the saved directories of three killed nodes at level 1, and crashes the nodes during their migration.
//! `engine/docs/formats.md` describes the fixture.

use std::collections::BTreeSet;
use std::path::Path;

use engine_control::controller::migration::SUBSTITUTE_USER;
use engine_metadata::configs::broker_configs::ABSENT_NODES;
use engine_metadata::features;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use engine_runtime::version::Version;
use testkit::{CapturedLog, Fetch, TestRng, archive, selected_seeds};
use wire::protocol::Records;
use wire::record::{Scratch, batches};

use super::{broker_options, cluster_of, ms};
use crate::cluster::{Broker, Cluster, DATA_DIR};
use crate::connection::Connection;

const FIXTURE: &[u8] = include_bytes!("../../tests/fixtures/level-1/three-nodes.tar.gz");
/// Each partition of this topic has the numbers below [`RECORDS`] as its values. Node 3 misses the second half.
const TOPIC: &str = "events";
const RECORDS: usize = 200;

/// Returns the stopped cluster.
fn saved_cluster(seed: u64) -> Cluster {
    let mut options = broker_options(&mut TestRng::new(seed, 0));
    options.memory_bytes = 32 << 20;
    let cluster = cluster_of(World::new(seed, Faults::none()), vec![options; 3]);
    cluster.form_cluster(3);
    for (path, mut contents, length) in archive::unpack(FIXTURE) {
        contents.resize(length, 0);
        for broker in cluster.brokers() {
            if let Ok(name) = path.strip_prefix(format!("{}/data", broker.node_id)) {
                cluster.world.put_file(broker.broker, &Path::new(DATA_DIR).join(name), &contents);
            }
        }
    }
    cluster
}

fn values(cluster: &Cluster, leader: i32, partition: i32) -> Vec<String> {
    let address = cluster.brokers()[leader as usize - 1].address;
    cluster.world.block_on(cluster.clients, move |io| async move {
        let mut connection = Connection::connect(&io, address, "migration").await;
        let mut values = Vec::new();
        loop {
            let request = Fetch::topic(TOPIC).partition(partition, values.len() as i64).wait_for(0, 0).build();
            let response = connection.call(&request, 12).await;
            let fetched = &response.responses[0].partitions[0];
            assert_eq!(fetched.error_code, 0);
            if values.len() as i64 == fetched.high_watermark {
                return values;
            }
            let bytes = Vec::from_iter(fetched.records.iter().flat_map(Records::slices)).concat();
            assert!(!bytes.is_empty(), "the response has no records");
            for batch in batches(&bytes) {
                let batch = batch.expect("a valid batch");
                let mut scratch = Scratch::new();
                let mut plain = Vec::new();
                for record in batch.records(&mut scratch, &mut plain, 1 << 20).expect("the batch decodes") {
                    let value = record.expect("the record decodes").value.expect("a value");
                    values.push(String::from_utf8_lossy(value).into_owned());
                }
            }
        }
    })
}

/// Waits until `brokers` are the ISR of every partition, and checks the migrated state.
fn assert_migrated(cluster: &Cluster, brokers: &[Broker]) {
    let is_in_sync = |broker: &Broker| {
        let Some(topic) = broker.image().and_then(|image| image.topic(TOPIC).cloned()) else { return false };
        broker.is_ready() && topic.partitions.iter().all(|state| state.isr.len() == brokers.len())
    };
    assert!(cluster.world.run_until(ms(60_000), || brokers.iter().all(is_in_sync)), "{:?}", cluster.take_failures());
    cluster.world.run_for(ms(2_000));
    let image = cluster.image().expect("the broker runs");
    assert_eq!(features::version(&image), Version::OLDEST_RUNNING);
    assert_eq!(Vec::from_iter(image.acls.iter().map(|acl| acl.rule.principal)), [SUBSTITUTE_USER]);
    let expected = Vec::from_iter((0..RECORDS).map(|number| number.to_string()));
    for (partition, state) in (0..).zip(&image.topic(TOPIC).expect("the topic exists").partitions) {
        assert_eq!(values(cluster, state.leader, partition), expected);
    }
}

#[test]
fn a_killed_cluster_of_level_1_is_migrated_whole_despite_further_crashes() {
    for seed in selected_seeds(4) {
        let cluster = saved_cluster(seed);
        let brokers = cluster.brokers();
        let mut rng = TestRng::new(seed, 1);
        let mut started = BTreeSet::new();
        for _ in 0..rng.between(4, 24) {
            let broker = rng.pick(brokers);
            if !broker.is_running() {
                started.insert(broker.node_id);
                broker.start(rng.between(1, 2) as usize, false);
            } else if rng.one_in(2) {
                cluster.world.crash(broker.broker, *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
            }
            let max_ms = *rng.pick(&[20, 300, 2_000]);
            cluster.world.run_for(ms(rng.below(max_ms)));
            for image in brokers.iter().filter_map(Broker::image) {
                assert!(features::can_serve(&image), "seed {seed}: a node serves below level 3");
                assert_eq!(started.len(), 3, "seed {seed}: the level has risen without a node's report");
            }
        }
        brokers.iter().filter(|broker| !broker.is_running()).for_each(|broker| broker.start(1, false));
        assert_migrated(&cluster, brokers);
    }
}

#[test]
fn the_migration_waits_for_a_missing_node_until_the_operator_names_it() {
    let log = CapturedLog::start();
    let cluster = saved_cluster(0);
    let present = &cluster.brokers()[..2];
    present.iter().for_each(|broker| broker.start(1, false));
    assert!(!cluster.world.run_until(ms(30_000), || present.iter().any(Broker::is_ready)));
    assert!(log.text().contains(&format!("--set {ABSENT_NODES}=3")), "{}", log.text());
    assert!(!log.text().contains("replacing the ACL"));

    for broker in present {
        cluster.world.crash(broker.broker, CrashKind::Kill);
        broker.set_setting(ABSENT_NODES, Some("3"));
        broker.start(1, false);
    }
    assert_migrated(&cluster, present);
    cluster.brokers()[2].start(1, false);
    assert_migrated(&cluster, cluster.brokers());
}
