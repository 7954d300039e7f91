//! Scenarios in which a new replica copies a log: the age of its records, and replication throttles.

use std::cell::Cell;
use std::rc::Rc;

use engine::node::BypassPolicy;
use engine_runtime::io::sim::CrashKind;

use super::known::Topic;
use super::scenarios::with_three_idle;
use super::scripted::{BROKER_RESOURCE, ScenarioClient, TOPIC_RESOURCE};
use super::{load, ms};
use crate::cluster::{Broker, BrokerOptions};

const SHARDS: usize = 4;

/// Produces `batches` of about 3.5 kB.
fn fill(client: &ScenarioClient<'_>, batches: usize) {
    (0..batches).for_each(|_| client.produce(vec![(0, Some(19)); 20]));
}

fn restart(broker: &Broker) {
    broker.world.crash(broker.broker, CrashKind::Kill);
    broker.start(SHARDS, false);
    assert!(broker.world.run_until(ms(20_000), || broker.is_ready()), "the broker did not start");
}

fn earliest_offset(client: &ScenarioClient<'_>) -> i64 {
    let found = Rc::new(Cell::new(0));
    let result = found.clone();
    client.retry(async move |_, router, partition_id| {
        load::list_offset(router, partition_id, -2, 0).await.map(|offset| result.set(offset))
    });
    found.get()
}

/// Moves records to broker 2 after 20 of their 30 seconds. That broker's clock is ahead by `skew_ms`, and `afterwards`
/// happens to it after the move.
fn check_retention_after_move(journal_bypass: BypassPolicy, skew_ms: i64, afterwards: impl FnOnce(&Broker)) {
    with_three_idle(1, Topic::Short, |cluster, clients, _| {
        let (client, world) = (ScenarioClient { cluster, clients, partition_id: (Topic::Short, 0) }, &cluster.world);
        let target = &cluster.brokers()[1];
        client.set_config(TOPIC_RESOURCE, "short", "retention.bytes", "-1");
        client.set_config(TOPIC_RESOURCE, "short", "retention.ms", "30000");
        // Several appends are needed before a log bypasses the journal.
        client.set_config(TOPIC_RESOURCE, "short", "leader.replication.throttled.replicas", "*");
        client.set_config(BROKER_RESOURCE, "1", "leader.replication.throttled.rate", "14000");
        client.move_to(&[1], 1);
        let produced = world.now();
        let run_until = |seconds: u64| world.run_for((produced + ms(1000 * seconds)).since(world.now()));
        fill(&client, 5);
        run_until(15);
        world.jump_wall_clock(target.broker, skew_ms);
        target.set_options(BrokerOptions { journal_bypass, ..target.options() });
        restart(target);
        run_until(20);
        client.move_to(&[2], 1);
        afterwards(target);
        run_until(29);
        assert_eq!(earliest_offset(&client), 0, "the records must be kept for retention.ms");
        run_until(35);
        assert_eq!(earliest_offset(&client), 100, "the move must not restart retention");
        client.set_config(TOPIC_RESOURCE, "short", "leader.replication.throttled.replicas", "");
    });
}

#[test]
#[ignore = "long"]
fn moved_records_keep_their_age_across_a_crash_and_skewed_clocks() {
    check_retention_after_move(BypassPolicy::Off, 50_000, restart);
    check_retention_after_move(BypassPolicy::MinBatch(1), -50_000, restart);
}

#[test]
#[ignore = "long"]
fn moved_records_keep_their_age_when_the_clock_jumps() {
    check_retention_after_move(BypassPolicy::Off, 0, |broker| broker.world.jump_wall_clock(broker.broker, 3_600_000));
}

/// Moves each partition from its leader in `leaders` to broker 3, and checks that the replicas together receive about
/// the configured rate. `side` is the side of the throttle, and `broker` the one that has the rate.
fn check_throttle(leaders: &[&'static [i32]], side: [&'static str; 2], broker: &'static str) {
    const RATE: u64 = 10_000;
    with_three_idle(1, Topic::Short, |cluster, clients, _| {
        let client = |index: usize| ScenarioClient { cluster, clients, partition_id: (Topic::Short, index as i32) };
        cluster.brokers().iter().for_each(restart);
        client(0).set_config(TOPIC_RESOURCE, "short", "retention.bytes", "-1");
        for (index, leader) in leaders.iter().enumerate() {
            client(index).move_to(leader, 1);
            fill(&client(index), 50 / leaders.len());
        }
        client(0).set_config(TOPIC_RESOURCE, "short", side[0], "*");
        client(0).set_config(BROKER_RESOURCE, broker, side[1], "10000");
        for (index, leader) in leaders.iter().enumerate() {
            client(index).request_replicas(vec![leader[0], 3]);
        }
        let received = || -> u64 {
            let peers =
                cluster.brokers()[2].stats().into_iter().flat_map(|core| core.replication.peers().into_values());
            peers.map(|peer| peer.received_bytes.get()).sum()
        };
        cluster.world.run_for(ms(2_000));
        let before = received();
        cluster.world.run_for(ms(10_000));
        let rate = (received() - before) / 10;
        assert!((RATE * 9 / 10..RATE * 11 / 10).contains(&rate), "{rate} bytes per second, with a limit of {RATE}");
    });
}

#[test]
#[ignore = "long"]
fn leader_throttle_holds_for_the_whole_broker() {
    let side = ["leader.replication.throttled.replicas", "leader.replication.throttled.rate"];
    check_throttle(&[&[1]], side, "1");
    check_throttle(&[&[1], &[1]], side, "1");
}

#[test]
#[ignore = "long"]
fn follower_throttle_holds_for_the_sum_of_its_leaders() {
    let side = ["follower.replication.throttled.replicas", "follower.replication.throttled.rate"];
    check_throttle(&[&[1]], side, "3");
    check_throttle(&[&[1], &[2]], side, "3");
}
