//! Scenarios for the rules of `engine/docs/tiered-storage.md` that random seeds rarely reach.

mod lag;
pub(crate) mod transactions;

use std::ops::Range;

use engine::node::MaxDisk;
use engine::node::remote_admin::{ManifestChoice, RemoteAdmin, RemoteRequest};
use engine_control::controller::ControllerRequest;
use engine_control::controller::remote::{PointerChange, RemoteChange};
use engine_runtime::io::sim::store::{Refusal, StoreMethod, StoreMode};
use engine_runtime::io::store::StoreErrorKind;
use engine_storage::shard::message::PartitionId;
use testkit::CapturedLog;
use wire::protocol::messages::produce::ProduceResponse;

use super::Tiering;
use crate::cluster::{Broker, Cluster};
use crate::connection::ConnectionLost;
use crate::replicated::atomic::Writer;
use crate::replicated::known::{Record, Topic};
use crate::replicated::load::{self, Clients};
use crate::replicated::nemesis::Nemesis;
use crate::replicated::scenarios::run_scenario;
use crate::replicated::scripted::{ScenarioClient, TOPIC_RESOURCE};
use crate::replicated::{ms, unsafe_recovery};
use crate::seed::Outcome;

// The special timestamps of ListOffsets.
const LOG_START: i64 = -2;
const LOCAL_START: i64 = -4;
const OUTAGE: StoreMode = StoreMode::Failing(StoreErrorKind::Unavailable);

/// Runs `test` on three idle brokers with a tiered `topic`. Broker 1 is the only controller.
fn with_idle(seed: u64, topic: Topic, test: impl FnOnce(&ScenarioClient<'_>, &Tiering, &mut Nemesis<'_>)) {
    let tiering = Tiering::new(seed);
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        tiering.attach(cluster, clients);
        clients.min_insync.set(1);
        clients.stop();
    };
    // The group members that accompany transactions need their own topic.
    let topics = if topic == Topic::Atomic { vec![topic, Topic::Kept] } else { vec![topic] };
    run_scenario(seed, 1, &topics, prepare, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (topic, 0) };
        client.set_config(TOPIC_RESOURCE, topic.name(), "local.retention.bytes", "0");
        test(&client, &tiering, nemesis);
        tiering.heal();
    });
}

fn records(values: Range<u64>) -> Vec<Record> {
    values.map(|value| (value, Some(value))).collect()
}

impl ScenarioClient<'_> {
    fn broker(&self, id: i32) -> &Broker {
        &self.cluster.brokers()[id as usize - 1]
    }

    fn offset(&self, timestamp: i64) -> i64 {
        self.retry(async move |_, router, id| load::list_offset(router, id, timestamp, 0).await)
    }

    fn wait_for_eviction(&self, end: i64) {
        self.retry(async move |_, router, id| {
            (load::list_offset(router, id, LOCAL_START, 0).await? >= end).then_some(()).ok_or(ConnectionLost)
        });
    }

    /// Kills the leader of a partition with the replicas 2 and 3, and waits for the unclean election of the other.
    fn fail_over_to(&self, id: i32) {
        self.kill(self.broker(5 - id));
        self.broker(id).start(1, false);
        self.move_to(if id == 2 { &[2, 3] } else { &[3, 2] }, 1);
    }

    /// Returns all records, as a `read_committed` consumer sees them if the topic is [`Topic::Atomic`].
    fn read(&self, round: usize) -> Vec<Record> {
        let (_, _, found) =
            self.retry(async move |clients, router, id| load::read_all(clients, router, id, round).await);
        found.into_iter().map(|(_, record)| record).collect()
    }
}

/// TS5: the controller ignores a leader that has been deposed.
pub(crate) fn change_pointer_in_old_epoch() {
    with_idle(1, Topic::Short, |client, _, _| {
        client.move_to(&[2, 3], 2);
        client.produce(records(0..5));
        let old = client.retry(async |_, router, id| router.partition(id));
        client.move_to(&[3, 2], 2);
        let id = PartitionId { topic_id: old.topic_id, partition: 0 };
        let change = RemoteChange::Pointer(id, old.epoch, PointerChange::RaiseStart(3));
        client.broker(2).on_core(async |core| core.controller(ControllerRequest::ChangeRemote(vec![change])).await);
        client.cluster.world.run_for(ms(1_000));
        assert_eq!(client.offset(LOG_START), 0, "a deposed leader has changed the pointer");
    });
}

/// TS14, TS15: a new replica copies only the local records, and still knows the producers of the others. This needs no
/// store, and survives a crash at any step.
pub(crate) fn rebuild_replica() {
    for crash_after_us in (0..8).map(|step| 250 << step) {
        with_idle(crash_after_us, Topic::Kept, |client, tiering, nemesis| {
            let (world, new) = (&client.cluster.world, client.broker(3));
            let produce = || {
                client.retry(async |_, router, id| {
                    let batch = load::batch_of(&router.io, &records(0..5), (7, 0, 0), false);
                    let reply =
                        router.request(router.partition(id)?.leader, load::produce_request(id, batch), 11).await?;
                    let response: ProduceResponse<'_> = reply.message();
                    Some(response.responses[0].partition_responses[0].base_offset)
                        .filter(|it| *it >= 0)
                        .ok_or(ConnectionLost)
                })
            };
            client.move_to(&[2], 1);
            produce();
            client.wait_for_eviction(5);
            client.produce(records(5..8));
            client.wait_for_eviction(8);
            tiering.store.set_mode(StoreMode::Hung);
            client.kill(new);
            client.request_replicas(vec![2, 3]);
            let log = CapturedLog::start();
            nemesis.start_all();
            assert!(world.run_until(ms(30_000), || log.text().contains("resumes at the new log start offset")));
            drop(log);
            world.run_for(std::time::Duration::from_micros(crash_after_us));
            client.kill(new);
            nemesis.start_all();
            client.move_to(&[3, 2], 2);
            assert_eq!(produce(), 0, "a batch was accepted twice");
            assert_eq!((client.offset(LOG_START), client.offset(LOCAL_START)), (0, 8));
            client.produce(records(8..10));
        });
    }
}

/// TS16: a replica whose log is longer than the remote tier, but has other records, continues the remote tier.
pub(crate) fn elect_diverged_replica() {
    with_idle(1, Topic::Risky, |client, tiering, nemesis| {
        client.move_to(&[2, 3], 2);
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        client.kill(client.broker(3));
        tiering.store.set_mode(OUTAGE);
        client.produce(records(100..140));
        client.fail_over_to(3);
        tiering.heal();
        client.produce(records(5..15));
        client.wait_for_eviction(15);
        client.fail_over_to(2);
        client.produce(records(15..20));
        assert_eq!(client.offset(-1), 20, "the uploaded records win");
        assert_eq!(client.read(0), records(0..20));
        nemesis.start_all();
    });
}

/// TS16: offsets that were deleted are not assigned again, although no object is left.
pub(crate) fn elect_replica_below_log_start() {
    with_idle(1, Topic::Short, |client, _, nemesis| {
        client.set_config(TOPIC_RESOURCE, "short", "unclean.leader.election.enable", "true");
        client.move_to(&[2, 3], 2);
        client.kill(client.broker(3));
        client.produce(records(0..5));
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, 5).await);
        client.fail_over_to(3);
        assert_eq!(client.offset(-1), 5, "deleted offsets would be assigned again");
        nemesis.start_all();
    });
}

/// TS17: the records of an aborted transaction are uploaded, and its marker is lost in an unclean election.
pub(crate) fn lose_abort_marker() {
    with_idle(1, Topic::Atomic, |client, _, nemesis| {
        let (cluster, clients) = (client.cluster, client.clients.clone());
        let writer = cluster.world.block_on(cluster.clients, async move |io| {
            let mut writer = Writer::new(clients.router(io, 0), Topic::Atomic, 0);
            writer.begin().await;
            writer
        });
        client.set_config(TOPIC_RESOURCE, "atomic", "unclean.leader.election.enable", "true");
        client.move_to(&[2, 3], 2);
        client.kill(client.broker(3));
        client.move_to(&[2, 3], 1);
        cluster.world.run_for(ms(5_000));
        let writer = cluster.world.block_on(cluster.clients, move |_| writer.leave_open());
        // The records' segment is sealed, and the marker's is not.
        cluster.world.run_for(ms(5_000));
        client.set_config(TOPIC_RESOURCE, "atomic", "segment.ms", "3600000");
        cluster.world.block_on(cluster.clients, move |_| writer.finish(false));
        client.wait_for_eviction(3);
        client.fail_over_to(3);
        client.retry(async |_, router, id| {
            (load::last_stable_offset(router, id).await? == 4).then_some(()).ok_or(ConnectionLost)
        });
        assert_eq!(client.read(1), []);
        nemesis.start_all();
    });
}

/// TS11: `--max-disk` rejects records rather than delete those that are not uploaded, and then evicts to make space.
pub(crate) fn fill_disk_during_outage() {
    with_idle(1, Topic::Kept, |client, tiering, nemesis| {
        let broker = client.broker(2);
        client.set_config(TOPIC_RESOURCE, "kept", "local.retention.bytes", "-2");
        client.move_to(&[2], 1);
        client.kill(broker);
        let used: u64 = client.cluster.world.files(broker.broker).iter().map(|(_, bytes)| bytes).sum();
        broker.max_disk.set(Some(MaxDisk::Bytes(used * 4 / 3)));
        broker.start(broker.shards(), false);
        client.move_to(&[2], 1);
        tiering.store.set_mode(OUTAGE);
        let batch = |number: u64| records(number * 2_000..(number + 1) * 2_000);
        let is_rejected = |number: &u64| {
            let number = *number;
            client.cluster.world.run_for(ms(1_000));
            client.retry(async move |clients, router, id| {
                router.refresh().await?;
                let bytes = load::batch_of(&router.io, &batch(number), (7, 0, number as i32 * 2_000), false);
                Ok(load::send(clients, router, id, &mut [(batch(number), bytes)].into()).await.is_err())
            })
        };
        let rejected = (0..100).find(is_rejected);
        assert_eq!(client.offset(LOCAL_START), 0, "records that were not uploaded have been deleted");
        let rejected = rejected.expect("the limit is reached");
        tiering.heal();
        for number in rejected..rejected + 20 {
            assert!((0..60).any(|_| !is_rejected(&number)), "eviction makes space");
        }
        assert!(client.offset(LOG_START) == 0 && client.offset(LOCAL_START) > 0);
        nemesis.start_all();
    });
}

/// TS12: `retention.bytes`, which is 8,000 for this topic, counts a segment once although both tiers have it.
pub(crate) fn retain_bytes_of_both_tiers() {
    with_idle(1, Topic::Short, |client, _, _| {
        client.set_config(TOPIC_RESOURCE, "short", "local.retention.bytes", "-2");
        let produce_kilobytes = |count| {
            for _ in 0..count {
                client.produce(vec![(0, Some(19)); 5]);
                client.cluster.world.run_for(ms(4_000));
            }
        };
        produce_kilobytes(7);
        assert_eq!(client.offset(LOG_START), 0, "the log is within retention.bytes");
        produce_kilobytes(7);
        assert!((20..=30).contains(&client.offset(LOG_START)), "{}", client.offset(LOG_START));
    });
}

/// TS19, TS22: an outage gives consumers only retriable errors, and a store that is slower than a fetch still serves them.
pub(crate) fn read_from_failing_then_slow_store() {
    with_idle(1, Topic::Kept, |client, tiering, _| {
        let (cluster, clients) = (client.cluster, client.clients.clone());
        client.move_to(&[2], 1);
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        tiering.store.set_mode(OUTAGE);
        let has_failed = client.retry(async |clients, router, id| {
            router.refresh().await?;
            let (until, mut has_failed) = (router.io.now() + ms(90_000), false);
            while router.io.now() < until {
                has_failed |= !load::is_served_by(clients, router, id, 2).await;
                router.back_off().await;
            }
            Ok(has_failed)
        });
        assert!(has_failed, "a lasting outage is reported");
        tiering.store.set_mode(StoreMode::Slow(ms(1_500)));
        cluster.world.block_on(cluster.clients, move |io| load::read_replica(clients, io, 2));
    });
}

/// TS3: a record that has changed in the store is not served.
pub(crate) fn corrupt_an_object() {
    with_idle(1, Topic::Kept, |client, tiering, _| {
        let flip_last_bit = || {
            tiering.store.with_objects(client.cluster.world.now(), |all| {
                for (_, bytes) in all.iter_mut().filter(|(name, _)| name.contains(".log.")) {
                    let (last, rest) = bytes.split_last().expect("a part is not empty");
                    *bytes = [rest, &[last ^ 1]].concat().into();
                }
            })
        };
        client.move_to(&[2], 1);
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        flip_last_bit();
        for _ in 0..10 {
            client.retry(async |clients, router, id| {
                load::is_served_by(clients, router, id, 2).await.then_some(()).ok_or(ConnectionLost)
            });
        }
        assert_eq!(client.clients.known.borrow().read, 0);
        flip_last_bit();
    });
}

/// TS23: switching tiering off deletes the uploaded records, and it can be switched on again.
pub(crate) fn switch_off_and_on() {
    with_idle(1, Topic::Short, |client, _, _| {
        client.move_to(&[2], 1);
        for end in [5, 10] {
            client.set_config(TOPIC_RESOURCE, "short", "remote.storage.enable", "true");
            client.produce(records(end - 5..end));
            client.wait_for_eviction(end as i64);
            assert_eq!(client.read(0), records(end - 5..end));
            client.set_config(TOPIC_RESOURCE, "short", "remote.storage.enable", "false");
            client.cluster.world.run_for(ms(1_000));
            assert_eq!(client.offset(LOG_START), end as i64, "the uploaded records are deleted");
        }
    });
}

/// TS25: after `force-standalone`, nothing is evicted until the operator has adopted the manifests.
pub(crate) fn force_standalone(seed: u64) -> Outcome {
    let tiering = Tiering::new(seed);
    let prepare = |cluster: &Cluster, clients: &Clients| {
        tiering.attach(cluster, clients);
        clients.min_insync.set(2);
    };
    run_scenario(seed, 3, &[Topic::Kept], prepare, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        client.wait_for_eviction(1);
        client.set_config(TOPIC_RESOURCE, "kept", "local.retention.bytes", "-2");
        cluster.world.run_for(ms(3_000));
        unsafe_recovery::recover(cluster, nemesis);
        nemesis.quiesce();
        let local_start = client.offset(LOCAL_START);
        // Any higher limit keeps the last segment, into which a restart may have drained all local records.
        client.set_config(TOPIC_RESOURCE, "kept", "local.retention.bytes", "0");
        cluster.world.run_for(ms(5_000));
        assert_eq!(client.offset(LOCAL_START), local_start, "a frozen partition evicts nothing");
        for partition_id in clients.partition_ids() {
            let view = ScenarioClient { partition_id, ..client }.retry(async |_, router, id| router.partition(id));
            client.broker(view.leader).on_core(async move |core| {
                let sequence = core.image().remote.pointer(view.topic_id, partition_id.1).sequence;
                let adopt = RemoteRequest::Adopt("kept".into(), partition_id.1, ManifestChoice::Newest, sequence);
                RemoteAdmin::new(&core).serve(adopt).await.expect("the manifest is adopted");
            });
        }
        client.wait_for_eviction(local_start + 1);
    })
}

/// TS12: a local segment with an old timestamp does not take newer remote records with it.
#[test]
#[ignore = "long"]
fn a_late_record_does_not_expire_the_remote_tier() {
    with_idle(1, Topic::Short, |client, _, _| {
        client.set_config(TOPIC_RESOURCE, "short", "retention.time", "record");
        client.set_config(TOPIC_RESOURCE, "short", "retention.ms", "86400000");
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        client.retry(async |clients, router, id| {
            let mut batch = wire::record::BatchBuilder::new();
            batch.append(router.io.wall_clock_ms() - 2 * 86_400_000, Some(&[0; 8]), None, &[]);
            load::send(clients, router, id, &mut [(vec![(0, None)], batch.finish().into())].into()).await
        });
        client.cluster.world.run_for(ms(10_000));
        assert_eq!(client.offset(LOG_START), 0);
    });
}

/// TS12: a restore must not bring back records that were deleted from the middle of an object.
#[test]
fn a_raised_start_is_written_to_the_manifest() {
    with_idle(1, Topic::Short, |client, tiering, _| {
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, 3).await);
        client.cluster.world.run_for(ms(3_000));
        let has_start = |bytes: &bytes::Bytes| String::from_utf8_lossy(bytes).contains(r#""start":3,"end":5"#);
        assert!(tiering.store.with_objects(client.cluster.world.now(), |all| all.values().any(has_start)));
    });
}

/// TS3: the manifest moves its oldest entries to pages, from which they are read and deleted.
#[test]
#[ignore = "long"]
fn a_long_history_is_paged() {
    with_idle(1, Topic::Short, |client, tiering, _| {
        let pages = || {
            let now = client.cluster.world.now();
            tiering.store.with_objects(now, |all| all.keys().filter(|name| name.ends_with(".page")).count())
        };
        client.set_config(TOPIC_RESOURCE, "short", "retention.bytes", "-1");
        client.move_to(&[2], 1);
        for value in 0..600 {
            client.produce(records(value..value + 1));
            client.wait_for_eviction(value as i64 + 1);
        }
        assert_eq!((pages(), client.read(0)), (1, records(0..600)));
        for (start, expected) in [(100, 1), (400, 0)] {
            client.retry(async move |clients, router, id| load::delete_before(clients, router, id, start).await);
            client.cluster.world.run_for(ms(30_000));
            assert_eq!((pages(), client.read(0)), (expected, records(start as u64..600)));
        }
    });
}

/// TS7: a restore would use the manifest, although the object may have been written below a missing mount.
#[test]
#[ignore = "long"]
fn no_manifest_names_an_object_that_was_not_read_back() {
    with_idle(1, Topic::Kept, |client, tiering, _| {
        let has = |part: &str| {
            tiering.store.with_objects(client.cluster.world.now(), |all| all.keys().any(|name| name.contains(part)))
        };
        tiering.store.set_refusal(Some(Refusal { method: Some(StoreMethod::Get), name: ".index".to_owned() }));
        client.produce(records(0..5));
        client.cluster.world.run_for(ms(10_000));
        assert!(has(".index") && !has("manifest."));
        tiering.store.set_refusal(None);
        client.wait_for_eviction(5);
    });
}

/// TS25: the log start passes the remote end while a new leader's sweep lists the manifest of an abandoned round. That
/// is no evidence of a commit that the metadata has forgotten.
#[test]
#[ignore = "long"]
fn deletion_during_a_sweep_does_not_freeze_the_partition() {
    with_idle(1, Topic::Short, |client, tiering, _| {
        for name in ["retention.ms", "retention.bytes"] {
            client.set_config(TOPIC_RESOURCE, Topic::Short.name(), name, "-1");
        }
        client.move_to(&[2, 3], 2);
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        let abandoned = format!("manifest.{:020}", 2);
        tiering.store.set_refusal(Some(Refusal { method: Some(StoreMethod::Get), name: abandoned.clone() }));
        client.produce(records(5..10));
        client.cluster.world.run_for(ms(10_000));
        assert!(
            tiering.store.with_objects(client.cluster.world.now(), |all| all.keys().any(|it| it.contains(&abandoned)))
        );
        tiering.store.set_mode(StoreMode::Slow(ms(2_000)));
        client.kill(client.broker(2));
        tiering.store.set_refusal(None);
        client.retry(async |_, router, id| (router.partition(id)?.leader == 3).then_some(()).ok_or(ConnectionLost));
        client.cluster.world.run_for(ms(3_000));
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, 8).await);
        client.cluster.world.run_for(ms(10_000));
        tiering.heal();
        client.produce(records(10..15));
        client.wait_for_eviction(15);
    });
}

#[test]
fn a_deposed_leader_cannot_change_the_pointer() {
    change_pointer_in_old_epoch();
}

#[test]
#[ignore = "long"]
fn a_rebuilt_replica_rejects_duplicates_of_evicted_batches() {
    rebuild_replica();
}

#[test]
#[ignore = "long"]
fn uploaded_records_win_over_an_unclean_leader() {
    elect_diverged_replica();
}

#[test]
#[ignore = "long"]
fn an_unclean_leader_does_not_reassign_deleted_offsets() {
    elect_replica_below_log_start();
}

#[test]
#[ignore = "long"]
fn an_unclean_leader_restores_a_lost_marker() {
    lose_abort_marker();
}

#[test]
#[ignore = "long"]
fn the_disk_limit_only_evicts() {
    fill_disk_during_outage();
}

#[test]
#[ignore = "long"]
fn retention_counts_each_byte_once() {
    retain_bytes_of_both_tiers();
}

#[test]
#[ignore = "long"]
fn consumers_outlast_a_failing_and_a_slow_store() {
    read_from_failing_then_slow_store();
}

#[test]
fn a_corrupt_object_is_not_served() {
    corrupt_an_object();
}

#[test]
#[ignore = "long"]
fn tiering_can_be_switched_off_and_on() {
    switch_off_and_on();
}
