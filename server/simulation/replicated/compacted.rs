//! Scenarios in which replicas of a compacted log could diverge. They follow the rules of the `compaction` model.
//!
//! Each key is written only a few times, so that no later value hides a difference. Replication is throttled, so that
//! faults can hit during catch-up.

use testkit::TestRng;

use super::atomic::Writer;
use super::known::Topic;
use super::scenarios::with_three_idle;
use super::scripted::{BROKER_RESOURCE, ScenarioClient, TOPIC_RESOURCE};
use super::{load, ms};
use crate::seed::Outcome;

const KEY: u64 = 0;

/// Writes other keys for a few seconds, so that segments are sealed and compacted and tombstones expire.
fn write_other_keys(client: &ScenarioClient<'_>, first_key: u64) {
    for key in (first_key..).step_by(3).take(40) {
        client.produce((key..key + 3).map(|key| (key, Some(key))).collect());
        client.cluster.world.run_for(ms(150));
    }
}

/// Runs one seed in which replicas are reassigned, take turns as leader and compact at different rates. Brokers 2 and 3
/// may crash.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    with_three_idle(seed, Topic::Keyed, |cluster, clients, nemesis| {
        let (client, mut rng) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) }, TestRng::new(seed, 1));
        client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "*");
        client.set_config(
            BROKER_RESOURCE,
            "",
            "leader.replication.throttled.rate",
            rng.pick::<&str>(&["4000", "12000"]),
        );
        client.set_config(TOPIC_RESOURCE, "keyed", "delete.retention.ms", rng.pick::<&str>(&["0", "200", "2000"]));
        for broker in ["1", "2", "3"] {
            client.set_config(
                BROKER_RESOURCE,
                broker,
                "log.cleaner.backoff.ms",
                rng.pick::<&str>(&["100", "100", "2000", "9000"]),
            );
        }
        let mut first_key = 0;
        for value in 0..120 {
            match rng.below(8) {
                0..=2 => {
                    let mut replicas = vec![1, 2, 3];
                    replicas.rotate_left(rng.below(3) as usize);
                    replicas.swap(1, rng.between(1, 2) as usize);
                    replicas.truncate(if rng.one_in(4) { 2 } else { 3 });
                    client.request_replicas(replicas);
                }
                3 if cluster.brokers().iter().all(|it| it.is_running()) => {
                    client.kill(rng.pick(&cluster.brokers()[1..]));
                    nemesis.crashes += 1;
                }
                3 | 4 => nemesis.start_all(),
                // The stopped broker may be the only electable replica.
                _ if !client.has_leader() => nemesis.start_all(),
                _ => {
                    let mut record = |_| (first_key + rng.below(24), (!rng.one_in(3)).then_some(value));
                    client.produce((0..6).map(&mut record).collect());
                    first_key += 2;
                }
            }
            cluster.world.run_for(ms(rng.between(50, 600)));
        }
        nemesis.start_all();
        client.request_replicas(vec![1, 2, 3]);
    })
}

/// Compaction K7: a follower that lost its high watermark in a crash serves nothing from a log with compaction gaps.
pub(crate) fn read_follower_after_crash() {
    with_three_idle(1, Topic::Keyed, |cluster, clients, _| {
        let (client, brokers) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) }, cluster.brokers());
        client.move_to(&[3, 1], 2);
        client.produce(vec![(KEY, Some(1)), (KEY, Some(2))]);
        write_other_keys(&client, 100);
        // Keep the crashed follower electable, in the ELR.
        client.set_config(TOPIC_RESOURCE, "keyed", "min.insync.replicas", "2");
        // Otherwise the follower writes the old records to a segment at once, and checkpoints its high watermark.
        client.set_config(TOPIC_RESOURCE, "keyed", "segment.ms", "3600000");
        client.move_to(&[3, 2], 2);
        client.kill(&brokers[1]);
        cluster.world.block_link(brokers[2].broker, brokers[1].broker);
        brokers[1].start(1, false);
        cluster.world.run_for(ms(3_000));
        client.retry(async |clients, router, partition_id| {
            router.refresh_from(2).await?;
            assert!(
                !load::is_served_by(clients, router, partition_id, 2).await,
                "the follower serves a state that never existed"
            );
            Ok(())
        });
    });
}

/// Compaction K9: a transaction must end on a replica that has its records, even if the leader has compacted the marker
/// away.
pub(crate) fn miss_a_commit_marker() {
    with_missed_marker(|client, start_all| {
        start_all();
        client.move_to(&[3, 1, 2], 3);
        assert_transaction_has_ended(client);
    });
}

/// Stops broker 3 between a transaction's records and their marker, which the leader then removes. `then` gets a
/// function that starts the broker again.
fn with_missed_marker(then: fn(&ScenarioClient<'_>, &mut dyn FnMut())) {
    with_three_idle(1, Topic::Keyed, |cluster, clients, nemesis| {
        let (client, world) = (ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) }, &cluster.world);
        client.set_config(BROKER_RESOURCE, "", "producer.id.expiration.ms", "1000");
        client.move_to(&[1, 2], 2);
        let writer = open_transaction(&client);
        write_other_keys(&client, 2_000);
        world.block_on(cluster.clients, move |_| writer.finish(true));
        write_other_keys(&client, 3_000);
        // The new replica stops between the records and their marker.
        client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "*");
        client.set_config(BROKER_RESOURCE, "1", "leader.replication.throttled.rate", "200");
        client.move_to(&[1, 2, 3], 2);
        world.run_for(ms(10_000));
        client.kill(&cluster.brokers()[2]);
        client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "");
        client.produce(vec![(KEY, Some(1))]);
        [100, 1_000].into_iter().for_each(|first_key| write_other_keys(&client, first_key));
        then(&client, &mut || nemesis.start_all());
    });
}

/// Compaction K11: the copy takes several times `delete.retention.ms`, while tombstones keep expiring.
#[test]
#[ignore = "long"]
fn new_replica_finishes_its_copy_while_tombstones_expire() {
    with_three_idle(1, Topic::Keyed, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) };
        client.set_config(TOPIC_RESOURCE, "keyed", "delete.retention.ms", "200");
        client.move_to(&[1, 2], 2);
        [100, 1_000, 2_000].into_iter().for_each(|first_key| write_other_keys(&client, first_key));
        client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "*");
        client.set_config(BROKER_RESOURCE, "1", "leader.replication.throttled.rate", "2000");
        client.request_replicas(vec![1, 2, 3]);
        let is_in_sync = (0..120).any(|step| {
            client.produce(vec![(10_000 + step, None)]);
            cluster.world.run_for(ms(500));
            client.retry(async |_, router, id| router.refresh().await.and_then(|()| router.partition(id))).isr.len()
                == 3
        });
        let restarts: u64 = cluster.brokers()[2].stats().iter().map(|it| it.housekeeping.restarted_copies.get()).sum();
        assert!(is_in_sync && restarts == 0, "the copy has started again {restarts} times");
    });
}

/// Compaction K9: the producer's next transaction begins before the replica knows that it has missed the marker.
#[test]
#[ignore = "long"]
fn next_transaction_does_not_move_the_stable_offset_before_a_missed_marker() {
    with_missed_marker(|client, start_all| lead_during_next_transaction(client, start_all));
}

/// The replica restarts several times during a slow copy, and so also after the next transaction's first batch.
#[test]
#[ignore = "long"]
fn restart_during_the_copy_does_not_move_the_stable_offset_before_a_missed_marker() {
    with_missed_marker(|client, start_all| {
        lead_during_next_transaction(client, &mut || {
            let world = &client.cluster.world;
            let broker = &client.cluster.brokers()[2];
            client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "*");
            client.set_config(BROKER_RESOURCE, "1", "leader.replication.throttled.rate", "6000");
            for _ in 0..12 {
                start_all();
                world.run_for(ms(2_000));
                world.stop(broker.broker);
                assert!(world.run_until(ms(30_000), || !broker.is_running()));
            }
            client.set_config(TOPIC_RESOURCE, "keyed", "leader.replication.throttled.replicas", "");
            start_all();
        });
    });
}

/// Opens the producer's next transaction, calls `copy` to start broker 3, and makes that broker the leader.
fn lead_during_next_transaction(client: &ScenarioClient<'_>, copy: &mut dyn FnMut()) {
    client.set_config(TOPIC_RESOURCE, "keyed", "min.compaction.lag.ms", "600000");
    write_other_keys(client, 5_000);
    let end = client.clients.known.borrow().end(client.partition_id);
    let writer = open_transaction(client);
    write_other_keys(client, 4_000);
    // The leader's next pass extends the compacted range beyond the open transaction's first record.
    client.set_config(TOPIC_RESOURCE, "keyed", "min.compaction.lag.ms", "0");
    client.cluster.world.run_for(ms(3_000));
    client.set_config(BROKER_RESOURCE, "3", "log.cleaner.backoff.ms", "600000");
    copy();
    client.move_to(&[3, 1, 2], 3);
    let stable = client.retry(async |_, router, id| load::last_stable_offset(router, id).await);
    assert_eq!(stable, end, "the last stable offset has gone back");
    client.cluster.world.block_on(client.cluster.clients, move |_| writer.finish(false));
    client.produce(vec![(KEY, Some(2))]);
}

fn open_transaction(client: &ScenarioClient<'_>) -> Writer {
    let clients = client.clients.clone();
    let open = move |io| {
        let mut writer = Writer::new(clients.router(io, 0), Topic::Keyed, 0);
        writer.timeout_ms = 120_000;
        writer.leave_open()
    };
    client.cluster.world.block_on(client.cluster.clients, open)
}

/// Checks that no transaction holds back the last stable offset, also while the same producer has a later one open.
fn assert_transaction_has_ended(client: &ScenarioClient<'_>) {
    let stable = || client.retry(async |_, router, partition_id| load::last_stable_offset(router, partition_id).await);
    let end = client.clients.known.borrow().end(client.partition_id);
    assert_eq!(stable(), end, "a transaction is open");
    let writer = open_transaction(client);
    assert_eq!(stable(), end, "the producer's next transaction has moved the last stable offset back");
    client.cluster.world.block_on(client.cluster.clients, move |_| writer.finish(false));
    client.produce(vec![(KEY, Some(2))]);
}

/// Compaction keeps a producer's last batch without its records, and removes the marker after it.
#[test]
#[ignore = "long"]
fn emptied_batch_opens_no_transaction_on_a_new_replica() {
    with_three_idle(1, Topic::Keyed, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) };
        client.move_to(&[1, 2], 2);
        let writer = open_transaction(&client);
        cluster.world.block_on(cluster.clients, move |_| writer.commit_in_same_epoch());
        client.produce(vec![(KEY, Some(1))]);
        [100, 1_000].into_iter().for_each(|first_key| write_other_keys(&client, first_key));
        client.move_to(&[3, 1, 2], 3);
        assert_transaction_has_ended(&client);
    });
}

/// Compaction K3: a leader that never had the aborted records still counts the removal of their marker.
#[test]
#[ignore = "long"]
fn aborted_records_stay_hidden_if_a_new_replica_removes_their_marker() {
    with_three_idle(1, Topic::Keyed, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) };
        client.set_config(TOPIC_RESOURCE, "keyed", "delete.retention.ms", "15000");
        client.move_to(&[1, 3], 2);
        client.produce(vec![(KEY, Some(1))]);
        let writer = open_transaction(&client);
        client.kill(&cluster.brokers()[2]);
        cluster.world.run_for(ms(3_000));
        cluster.world.block_on(cluster.clients, move |_| writer.finish(false));
        write_other_keys(&client, 100);
        client.move_to(&[2, 1, 3], 2);
        [1_000, 2_000, 3_000].into_iter().for_each(|first_key| write_other_keys(&client, first_key));
        nemesis.start_all();
        client.move_to(&[3, 1, 2], 3);
        write_other_keys(&client, 4_000);
        let (_, _, records) = client.retry(async |clients, router, id| load::read_all(clients, router, id, 2).await);
        let values = records.iter().filter(|(_, (key, _))| *key == KEY).map(|(_, (_, value))| *value);
        assert_eq!(Vec::from_iter(values), [Some(1)], "an aborted record has replaced a committed one");
    });
}

/// Compaction K5: a replica that never saw a tombstone must know, even after a crash, that tombstones were removed.
/// Otherwise a follower that missed them would keep the deleted values once this replica leads.
pub(crate) fn elect_replica_of_compacted_log() {
    with_three_idle(1, Topic::Keyed, |cluster, clients, nemesis| {
        let (client, brokers) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Keyed, 0) }, cluster.brokers());
        client.move_to(&[1, 3], 2);
        client.produce(vec![(KEY, Some(1))]);
        client.kill(&brokers[2]);
        client.produce(vec![(KEY, None)]);
        // A compaction pass of broker 2 would make its bounds durable before the kill.
        client.set_config(BROKER_RESOURCE, "2", "log.cleaner.backoff.ms", "20000");
        write_other_keys(&client, 100);
        client.move_to(&[1, 2, 3], 2);
        client.kill(&brokers[1]);
        brokers[1].start(1, false);
        client.move_to(&[2, 1, 3], 2);
        nemesis.start_all();
        client.move_to(&[2, 1, 3], 3);
    });
}

/// Compaction K10: a replica is elected uncleanly during catch-up. It has neither a compacted-away value nor the later
/// value that replaced it, while another replica still has the old value.
pub(crate) fn elect_partial_replica() {
    with_three_idle(1, Topic::Risky, |cluster, clients, nemesis| {
        let (client, brokers) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Risky, 0) }, cluster.brokers());
        client.move_to(&[2, 3], 2);
        // This record survives compaction, and its timestamp makes the new replica roll its first segment.
        client.produce(vec![(KEY + 1, Some(1))]);
        client.produce(vec![(KEY, Some(1))]);
        client.kill(&brokers[2]);
        write_other_keys(&client, 100);
        client.produce(vec![(KEY, Some(2))]);
        write_other_keys(&client, 1_000);
        client.set_config(TOPIC_RESOURCE, "risky", "leader.replication.throttled.replicas", "*");
        client.set_config(BROKER_RESOURCE, "2", "leader.replication.throttled.rate", "200");
        client.move_to(&[2, 3, 1], 1);
        cluster.world.run_for(ms(20_000));
        let compacted: u64 = brokers[0].stats().iter().map(|it| it.housekeeping.compacted_bytes.get()).sum();
        assert_eq!(compacted, 0, "compaction K2: a partial replica is not compacted");
        client.kill(&brokers[1]);
        client.move_to(&[1, 3, 2], 1);
        client.set_config(TOPIC_RESOURCE, "risky", "leader.replication.throttled.replicas", "");
        nemesis.start_all();
    });
}

#[test]
fn replica_elected_after_crash_does_not_resurrect_deleted_keys() {
    elect_replica_of_compacted_log();
}

#[test]
#[ignore = "long"]
fn replicas_converge_after_partial_replica_is_elected() {
    elect_partial_replica();
}

#[test]
#[ignore = "long"]
fn follower_serves_nothing_until_known_complete() {
    read_follower_after_crash();
}

#[test]
#[ignore = "long"]
fn transaction_ends_even_if_marker_is_compacted_away() {
    miss_a_commit_marker();
}
