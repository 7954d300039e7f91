//! Rolling procedures under load. As an orchestrator would, each one waits only until a node reports that it is in sync.

use std::rc::Rc;

use engine_runtime::io::sim::{CrashKind, Faults};
use engine_runtime::stats::{Gauge, ReplicationStats};
use testkit::TestRng;

use super::known::Topic;
use super::load::Clients;
use super::ms;
use super::scenarios::run_scenario;
use crate::cluster::{Broker, Cluster};

const AUTOMATIC: (&str, &str) = ("controller.auto.replace.disk", "true");
/// Kafka's default, which leaves the return of leaders to the mechanism under test.
const RARE_REBALANCE: (&str, &str) = ("leader.imbalance.check.interval.seconds", "300");

/// Runs `test` on three controllers under load, each with `settings` and `data_dirs` data directories.
fn with_cluster(seed: u64, data_dirs: usize, settings: &[(&str, &str)], test: impl FnOnce(&Cluster, &Rc<Clients>)) {
    let prepare = |cluster: &Cluster, clients: &Clients| {
        clients.min_insync.set(2);
        for broker in cluster.brokers() {
            broker.set_options(crate::cluster::BrokerOptions { data_dirs, ..broker.options() });
            settings.iter().for_each(|(name, value)| broker.set_setting(name, Some(value)));
        }
    };
    run_scenario(seed, 3, &[Topic::Kept, Topic::Short], prepare, |cluster, clients, _| {
        cluster.brokers().iter().for_each(await_in_sync);
        test(cluster, clients);
    });
}

fn gauge(broker: &Broker, gauge: fn(&ReplicationStats) -> &Gauge) -> i64 {
    broker.stats().iter().map(|core| gauge(&core.replication).get()).sum()
}

fn is_in_sync(broker: &Broker) -> bool {
    broker.is_running() && broker.is_ready() && gauge(broker, |stats| &stats.is_in_sync) == 1
}

fn await_in_sync(broker: &Broker) {
    let is_reached = broker.world.run_until(ms(30_000), || is_in_sync(broker));
    assert!(is_reached, "broker {} is not in sync: {:?}", broker.node_id, broker.take_failures());
}

/// Returns the number of partitions that prefer `broker` as their leader but have another one.
fn displaced_leaders(cluster: &Cluster, clients: &Rc<Clients>, broker: &Broker) -> usize {
    let (clients, id) = (clients.clone(), broker.node_id);
    cluster.world.block_on(cluster.clients, move |io| async move {
        let mut router = clients.router(io, 0);
        router.refresh_from(id).await.expect("the broker is running");
        router.metadata.values().filter(|it| it.replicas[0] == id && it.leader != id).count()
    })
}

/// Restarts `broker` and returns the seconds from its being in sync until it has its leaderships back.
fn seconds_until_leaders_return(cluster: &Cluster, clients: &Rc<Clients>, broker: &Broker) -> u64 {
    cluster.world.run_for(ms(3_000));
    broker.start(2, false);
    await_in_sync(broker);
    let has_leaders = |_: &u64| {
        let is_done = displaced_leaders(cluster, clients, broker) == 0;
        cluster.world.run_for(ms(1_000));
        is_done
    };
    (0..120).find(has_leaders).expect("the leaders return within two minutes")
}

#[test]
#[ignore = "long"]
fn preferred_leaders_return_soon_after_each_restart() {
    with_cluster(1, 1, &[RARE_REBALANCE], |cluster, clients| {
        let restart = |broker: &Broker| {
            cluster.world.stop(broker.broker);
            seconds_until_leaders_return(cluster, clients, broker)
        };
        let seconds: Vec<u64> = cluster.brokers().iter().map(restart).collect();
        assert!(seconds.iter().all(|it| *it < 30) && seconds.iter().any(|it| *it > 0), "{seconds:?}");
    });
}

#[test]
#[ignore = "long"]
fn a_broker_that_keeps_failing_waits_longer_for_its_leaders() {
    with_cluster(1, 1, &[RARE_REBALANCE], |cluster, clients| {
        clients.stop();
        // Keep the active controller, so that its history of the broker is complete.
        let is_candidate = |broker: &&Broker| {
            gauge(broker, |stats| &stats.is_controller) == 0
                && broker.stats().iter().any(|core| core.replication.leader_changes.get() > 0)
        };
        let broker = cluster.brokers().iter().find(is_candidate).expect("another broker leads a partition");
        let crash = |_| {
            cluster.world.crash(broker.broker, CrashKind::Kill);
            seconds_until_leaders_return(cluster, clients, broker)
        };
        let seconds: Vec<u64> = (0..3).map(crash).collect();
        assert!(seconds[0] < 15 && seconds[1] > 15 && seconds[2] > 30, "{seconds:?}");
    });
}

#[test]
#[ignore = "long"]
fn disks_are_replaced_in_turn_and_the_old_disks_come_back() {
    for seed in 0..3 {
        with_cluster(seed, 1, &[AUTOMATIC], |cluster, _| {
            for change_disk in [Broker::lose_disk, Broker::restore_lost_disk] {
                for broker in cluster.brokers() {
                    cluster.world.crash(broker.broker, CrashKind::Kill);
                    change_disk(broker);
                    broker.start(1 + seed as usize, false);
                    await_in_sync(broker);
                }
            }
        });
    }
}

#[test]
#[ignore = "long"]
fn a_voter_with_an_empty_disk_is_not_in_sync_without_the_setting() {
    with_cluster(1, 1, &[], |cluster, _| {
        let broker = &cluster.brokers()[1];
        cluster.world.crash(broker.broker, CrashKind::Kill);
        broker.lose_disk();
        broker.start(2, false);
        assert!(!cluster.world.run_until(ms(20_000), || is_in_sync(broker)));
        let state = [gauge(broker, |stats| &stats.out_of_sync_replicas), gauge(broker, |stats| &stats.is_vote_missing)];
        assert!(broker.is_ready() && state == [0, 1], "only the vote is missing: {state:?}");
    });
}

#[test]
#[ignore = "long"]
fn an_emptied_data_directory_is_copied_again_even_if_startup_is_interrupted() {
    for seed in 0..6 {
        with_cluster(seed, 2, &[AUTOMATIC], |cluster, _| {
            let mut rng = TestRng::new(seed, 1);
            for broker in cluster.brokers() {
                cluster.world.crash(broker.broker, CrashKind::Kill);
                broker.empty_data_dir(rng.below(2) as usize);
                for _ in 0..rng.below(4) {
                    cluster.world.set_faults(Faults { slow_disk: 0.2, ..Faults::none() });
                    broker.start(rng.between(1, 3) as usize, false);
                    cluster.world.run_for(ms(rng.below(600)));
                    assert_eq!(broker.take_failures(), [""; 0], "seed {seed}");
                    cluster.world.crash(broker.broker, *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
                }
                cluster.world.set_faults(Faults::none());
                broker.start(rng.between(1, 3) as usize, false);
                await_in_sync(broker);
                assert_eq!(broker.find_misplaced_log(), None, "seed {seed}");
            }
        });
    }
}
