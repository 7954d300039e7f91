//! `--max-disk` in a cluster: copies of replicas and tiered topics must not cost the records of other topics.
//!
//! Every scenario checks the log start offset of the partition [`OWN`], which has no other protection.

use std::rc::Rc;

use engine::node::MaxDisk;
use engine::node::remote_admin::{RemoteAdmin, RemoteRequest};
use engine_control::controller::operations::api::{Goal, OperationsRequest};
use engine_runtime::io::sim::store::{Refusal, SimStore, StoreMethod};
use engine_runtime::io::sim::{CrashKind, Faults, World};
use testkit::TestRng;
use wire::protocol::messages::produce::{ProduceRequest, ProduceResponse};
use wire::record::BatchBuilder;

use super::known::{Topic, TopicPartition};
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::scripted::{ScenarioClient, TOPIC_RESOURCE};
use super::{addresses, broker_options, cluster_of, ms};
use crate::cluster::{Broker, Cluster};
use crate::connection::ConnectionLost;

const OWN: TopicPartition = (Topic::Kept, 0);
/// The partition that moves or is tiered.
const OTHER: TopicPartition = (Topic::Short, 0);
const JOURNAL_BYTES: u64 = 2 << 20;
const SHARDS: u64 = 2;
/// The space for records below the low-water mark of a limited broker.
const RECORD_SPACE: u64 = 8 << 20;
/// The records, each a batch, in one MiB.
const MIB: u64 = 16;

struct Scenario<'a> {
    cluster: &'a Cluster,
    clients: &'a Rc<Clients>,
    store: SimStore,
}

/// Runs `test` on three idle brokers, of which those in `limited` have [`RECORD_SPACE`]. Broker 1 is the controller.
fn run(limited: &[i32], test: impl FnOnce(&Scenario<'_>)) {
    crate::init_logging();
    let mut rng = TestRng::new(1, 0);
    let cluster = cluster_of(World::new(1, Faults::none()), (0..3).map(|_| broker_options(&mut rng)).collect());
    cluster.form_cluster(1);
    let clients = Clients::new(1, addresses(&cluster), &[OWN.0, OTHER.0], (1, 1), &mut rng);
    clients.runs_admin.set(false);
    clients.min_insync.set(1);
    clients.stop();
    let scenario = Scenario { cluster: &cluster, clients: &clients, store: SimStore::default() };
    for broker in cluster.brokers() {
        broker.resize(JOURNAL_BYTES, 32 << 20);
        broker.remote_store.replace(Some(scenario.store.clone()));
        broker.set_setting("remote.log.storage.system.enable", Some("true"));
    }
    Nemesis::new(&cluster, &clients, rng).begin();
    cluster.world.run_for(ms(3_000));
    for broker in limited.iter().map(|id| scenario.broker(*id)) {
        cluster.world.crash(broker.broker, CrashKind::Kill);
        broker.start(SHARDS as usize, false);
        cluster.world.run_for(ms(2_000));
        cluster.world.crash(broker.broker, CrashKind::Kill);
        let mut files = cluster.world.files(broker.broker);
        files.retain(|(path, _)| path.ends_with("reserve") || path.iter().any(|part| part == "@metadata"));
        let fixed_bytes = JOURNAL_BYTES * SHARDS + files.iter().map(|(_, bytes)| bytes).sum::<u64>();
        broker.max_disk.set(Some(MaxDisk::Bytes((fixed_bytes + RECORD_SPACE) / 9 * 10)));
        broker.start(SHARDS as usize, false);
    }
    for partition in [OWN, OTHER] {
        // Without any retention limit, a topic would be safe from `--max-disk`.
        let configs = [("segment.bytes", "1048576"), ("segment.ms", "86400000"), ("retention.bytes", "1000000000000")];
        for (name, value) in configs {
            scenario.configure(partition, name, value);
        }
    }
    test(&scenario);
}

impl Scenario<'_> {
    fn client(&self, partition_id: TopicPartition) -> ScenarioClient<'_> {
        ScenarioClient { cluster: self.cluster, clients: self.clients, partition_id }
    }

    fn broker(&self, id: i32) -> &Broker {
        &self.cluster.brokers()[id as usize - 1]
    }

    fn configure(&self, partition: TopicPartition, name: &'static str, value: &'static str) {
        self.client(partition).set_config(TOPIC_RESOURCE, partition.0.name(), name, value);
    }

    fn produce(&self, partition: TopicPartition, records: u64) {
        self.produce_with_acks(partition, records, -1);
    }

    fn produce_with_acks(&self, partition: TopicPartition, records: u64, acks: i16) {
        let sent = Rc::new(std::cell::Cell::new(0));
        self.client(partition).retry(async move |_, router, id| {
            while sent.get() < records {
                let mut batch = BatchBuilder::new();
                batch.append(router.io.wall_clock_ms(), None, Some(&[7; 65_000]), &[]);
                let request = ProduceRequest { acks, ..load::produce_request(id, batch.finish().into()) };
                let reply = router.request(router.partition(id)?.leader, request, 11).await?;
                if reply.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code != 0 {
                    return Err(ConnectionLost);
                }
                sent.update(|count| count + 1);
            }
            Ok(())
        });
    }

    fn fill(&self, partition: TopicPartition, replicas: &'static [i32], records: u64) {
        self.client(partition).move_to(replicas, replicas.len());
        self.produce(partition, records);
    }

    /// Makes [`OTHER`] a tiered partition that would neither seal nor upload a segment within the scenario.
    fn tier(&self) {
        self.configure(OTHER, "segment.bytes", "1073741824");
        self.configure(OTHER, "remote.storage.enable", "true");
        self.configure(OTHER, "remote.copy.lag.ms", "86400000");
    }

    fn replicas(&self, partition: TopicPartition) -> Vec<i32> {
        self.client(partition).retry(async |_, router, id| {
            router.refresh_from(1).await?;
            Ok(router.partition(id)?.replicas)
        })
    }

    fn start_offset(&self, partition: TopicPartition) -> i64 {
        self.client(partition).retry(async |_, router, id| load::list_offset(router, id, -2, 0).await)
    }

    fn operate(&self, request: OperationsRequest) -> Result<String, String> {
        let result = self.broker(1).on_core(async move |core| core.operations(request).await);
        result.map_err(|error| error.message.unwrap_or_default())
    }

    /// Checks that its leader has all records of [`OWN`], also after a while.
    #[track_caller]
    fn assert_nothing_deleted(&self) {
        self.cluster.world.run_for(ms(5_000));
        assert_eq!(self.start_offset(OWN), 0, "--max-disk has deleted records");
    }
}

/// A plan counts the restart reserves and the other files, as the limit does.
pub(crate) fn decommission_without_space() {
    run(&[1, 2], |it| {
        it.fill(OWN, &[2, 1], 4 * MIB);
        it.fill(OTHER, &[3], 5 * MIB);
        let started = it.operate(OperationsRequest::Start { goal: Goal::Decommission { node: 3 }, throttle: None });
        assert!(started.is_err_and(|reason| reason.contains("space")));
        it.assert_nothing_deleted();
    });
}

#[test]
#[ignore = "long"]
fn a_decommission_that_does_not_fit_is_refused() {
    decommission_without_space();
}

#[test]
#[ignore = "long"]
fn a_partition_that_outgrows_its_target_deletes_nothing_there() {
    run(&[1, 2], |it| {
        it.fill(OWN, &[2, 1], 5 * MIB / 2);
        it.fill(OTHER, &[3], MIB / 2);
        let start = OperationsRequest::Start { goal: Goal::Decommission { node: 3 }, throttle: Some(50_000) };
        it.operate(start).expect("the partition fits");
        it.cluster.world.run_for(ms(1_000));
        it.produce(OTHER, 6 * MIB);
        it.cluster.world.run_for(ms(15_000));
        it.assert_nothing_deleted();
        assert_eq!(it.replicas(OTHER), [3]);
    });
}

#[test]
#[ignore = "long"]
fn a_reassignment_waits_for_space() {
    run(&[2], |it| {
        it.fill(OWN, &[2], 4 * MIB);
        it.fill(OTHER, &[3], 5 * MIB);
        it.client(OTHER).request_replicas(vec![2]);
        it.assert_nothing_deleted();
        assert_eq!(it.replicas(OTHER), [2, 3]);
        it.client(OWN).retry(async |clients, router, id| load::delete_before(clients, router, id, 64).await);
        it.client(OTHER).move_to(&[2], 1);
        assert_eq!(it.start_offset(OTHER), 0);
    });
}

#[test]
#[ignore = "long"]
fn the_target_of_a_replaced_reassignment_deletes_nothing() {
    run(&[1, 2], |it| {
        it.fill(OWN, &[2, 1], 4 * MIB);
        it.fill(OTHER, &[3], 5 * MIB);
        for target in [2, 1] {
            it.client(OTHER).request_replicas(vec![target]);
            it.assert_nothing_deleted();
            assert_eq!(it.replicas(OTHER), [target, 3]);
        }
    });
}

/// The scan of the other files needs descriptors. Without them, the space of those files must not seem free.
#[test]
#[ignore = "long"]
fn a_reassignment_stays_paused_when_descriptors_run_out() {
    run(&[2], |it| {
        let (world, target) = (&it.cluster.world, it.broker(2).broker);
        it.fill(OWN, &[2], 4 * MIB);
        it.fill(OTHER, &[3], 4 * MIB);
        it.client(OTHER).request_replicas(vec![2]);
        for _ in 0..2 {
            world.run_for(ms(4_000));
            world.fail_operations(target, 0..u64::MAX, libc::EMFILE);
            world.run_for(ms(5_000));
            world.fail_operations(target, 0..0, libc::EMFILE);
        }
        world.run_for(ms(5_000));
        it.assert_nothing_deleted();
        assert_eq!(it.replicas(OTHER), [2, 3]);
    });
}

/// After the clock is set back, a later segment seems to be the oldest. Its deletion would take all earlier ones along.
#[test]
#[ignore = "long"]
fn a_clock_that_goes_back_does_not_enlarge_a_deletion() {
    run(&[2], |it| {
        it.fill(OWN, &[2], 5 * MIB);
        it.cluster.world.jump_wall_clock(it.broker(2).broker, -600_000);
        it.produce(OWN, 7 * MIB / 2);
        it.cluster.world.run_for(ms(5_000));
        let deleted = it.start_offset(OWN) as u64;
        assert!((1..=3 * MIB).contains(&deleted), "{deleted} records are deleted");
    });
}

/// Regression test: the nemesis wiped a broker whose follower had left the ISR a moment earlier.
#[test]
#[ignore = "long"]
fn the_nemesis_keeps_the_disk_of_a_last_replica() {
    run(&[], |it| {
        let mut nemesis = Nemesis::new(it.cluster, it.clients, TestRng::new(1, 0));
        it.fill(OWN, &[3], 1);
        it.fill(OTHER, &[3, 2], 1);
        assert!(!nemesis.kill_for_disk_loss(it.broker(3)));
    });
}

#[test]
#[ignore = "long"]
fn a_paused_reassignment_is_reverted_when_producers_need_its_space() {
    run(&[2], |it| {
        it.fill(OWN, &[2], 2 * MIB);
        it.fill(OTHER, &[3], 7 * MIB);
        it.client(OTHER).request_replicas(vec![2]);
        it.cluster.world.run_for(ms(5_000));
        it.produce(OWN, 4 * MIB);
        it.assert_nothing_deleted();
        assert_eq!(it.replicas(OTHER), [3]);
    });
}

fn fill_with_tiered_records(replicas: &'static [i32]) {
    run(&[2], |it| {
        it.tier();
        it.fill(OWN, &[2], 3 * MIB);
        // A deletion that fails does not stop the uploads.
        it.store.set_refusal(Some(Refusal { method: Some(StoreMethod::Delete), name: String::new() }));
        it.fill(OTHER, replicas, 14 * MIB);
        it.assert_nothing_deleted();
        it.client(OTHER).move_to(replicas, replicas.len());
        assert_eq!(it.start_offset(OTHER), 0);
    });
}

#[test]
#[ignore = "long"]
fn a_leader_seals_uploads_and_evicts_before_it_deletes_records() {
    fill_with_tiered_records(&[2]);
}

#[test]
#[ignore = "long"]
fn a_follower_has_its_leader_upload_before_it_deletes_records() {
    fill_with_tiered_records(&[3, 2]);
}

#[test]
#[ignore = "long"]
fn a_tiered_partition_moves_to_a_broker_that_is_smaller_than_its_local_log() {
    run(&[2], |it| {
        it.tier();
        it.fill(OWN, &[2], 3 * MIB);
        it.fill(OTHER, &[3], 9 * MIB);
        it.client(OTHER).move_to(&[2], 1);
        it.assert_nothing_deleted();
        assert_eq!(it.start_offset(OTHER), 0);
    });
}

#[test]
#[ignore = "long"]
fn records_are_deleted_only_after_uploads_have_failed_for_a_while() {
    run(&[2], |it| {
        it.tier();
        it.store.set_refusal(Some(Refusal { method: Some(StoreMethod::Put), name: "topics/".to_owned() }));
        it.fill(OWN, &[2], 3 * MIB);
        it.fill(OTHER, &[2], 9 * MIB / 2);
        it.assert_nothing_deleted();
        let status = it.broker(2).on_core(async |core| RemoteAdmin::new(&core).serve(RemoteRequest::Status).await);
        assert!(String::from_utf8_lossy(&status.expect("the broker responds")).contains("--max-disk"));
        it.cluster.world.run_for(ms(40_000));
        assert!(it.start_offset(OWN) > 0, "the limit is not enforced during an outage of the store");
        assert_eq!(it.start_offset(OTHER), 0);
    });
}

/// The leader's only segment ends with records that cannot be committed until the follower has evicted its own.
#[test]
#[ignore = "long"]
fn a_full_follower_that_the_partition_needs_evicts_the_committed_records() {
    run(&[2], |it| {
        let follower = it.broker(2);
        let limit = follower.max_disk.take();
        it.client(OTHER).kill(follower);
        follower.start(SHARDS as usize, false);
        it.tier();
        it.configure(OTHER, "min.insync.replicas", "2");
        it.fill(OTHER, &[3, 2], 18 * MIB);
        it.client(OTHER).kill(follower);
        it.produce_with_acks(OTHER, 2, 1);
        follower.max_disk.set(limit);
        follower.start(SHARDS as usize, false);
        it.produce(OTHER, 1);
        assert_eq!(it.start_offset(OTHER), 0);
    });
}

/// The follower reaches its limit in the middle of an append, while it is outside the ISR.
#[test]
#[ignore = "long"]
fn a_needed_follower_catches_up_with_more_uncommitted_records_than_it_can_hold() {
    run(&[2], |it| {
        it.tier();
        it.configure(OTHER, "min.insync.replicas", "2");
        it.fill(OTHER, &[3, 2], MIB);
        it.client(OTHER).kill(it.broker(2));
        it.produce_with_acks(OTHER, 14 * MIB, 1);
        it.client(OTHER).move_to(&[3, 2], 1);
        it.broker(2).start(SHARDS as usize, false);
        it.produce(OTHER, 1);
        assert_eq!(it.start_offset(OTHER), 0);
    });
}
