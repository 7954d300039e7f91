//! Scenarios in which a log could end up on two shards of a broker, or on none.

use engine_metadata::partitions::PartitionState;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use testkit::TestRng;

use super::known::Topic;
use super::load::Clients;
use super::nemesis::Nemesis;
use super::scenarios::{with_three_idle, with_three_seeded};
use super::scripted::ScenarioClient;
use super::unsafe_recovery::force_standalone;
use super::{addresses, broker_options, cluster_of, ms, sweep};
use crate::cluster::Broker;

fn restart(broker: &Broker, shards: usize) {
    broker.world.crash(broker.broker, CrashKind::PowerLoss);
    broker.start(shards, false);
    assert!(broker.world.run_until(ms(30_000), || broker.is_ready()));
}

/// Returns the state of the first partition of [`Topic::Kept`], as `broker` knows it.
fn state_on(broker: &Broker) -> PartitionState {
    let image = broker.image().expect("the broker is running");
    image.topic(Topic::Kept.name()).expect("the topic exists").partitions[0].clone()
}

#[test]
#[ignore = "long"]
fn brokers_restart_with_other_core_counts() {
    with_three_seeded(1, 3, &[Topic::Kept], |cluster, clients, nemesis| {
        let end = || clients.known.borrow().end((Topic::Kept, 0));
        for counts in [[4, 1, 3], [2, 4, 4], [3, 2, 1]] {
            cluster.brokers().iter().zip(counts).for_each(|(broker, shards)| restart(broker, shards));
            let before = end();
            assert!(cluster.world.run_until(ms(30_000), || end() > before + 20), "{}", nemesis.describe_state());
        }
    });
}

#[test]
#[ignore = "long"]
fn a_replica_moves_away_and_back() {
    move_away_and_back();
}

/// Broker 2 leaves a partition and returns twice. It then has the only copy of the latest records when it restarts.
pub(crate) fn move_away_and_back() {
    with_three_idle(1, Topic::Kept, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        let broker = &cluster.brokers()[1];
        let mut values = 0..;
        let mut produce = || client.produce(values.by_ref().take(3).map(|value| (value, Some(value))).collect());
        for shards_while_away in [None, Some(4)] {
            // The restart raises the log's owner epoch above that of a new log.
            restart(broker, 3);
            client.move_to(&[2, 1], 2);
            produce();
            client.move_to(&[1, 3], 2);
            produce();
            shards_while_away.into_iter().for_each(|shards| restart(broker, shards));
            client.move_to(&[2], 1);
            produce();
            restart(broker, 2);
            produce();
        }
        client.move_to(&[1, 2, 3], 3);
    });
}

/// The survivor of `force-standalone` has missed the reassignment that gave another broker its log and its slot.
#[test]
#[ignore = "long"]
fn a_log_without_a_slot_becomes_a_replica_again() {
    crate::init_logging();
    let mut rng = TestRng::new(1, 0);
    let cluster = &cluster_of(World::new(1, Faults::none()), (0..3).map(|_| broker_options(&mut rng)).collect());
    cluster.form_cluster(3);
    let clients = &Clients::new(1, addresses(cluster), &[Topic::Kept], (1, 1), &mut rng);
    clients.runs_admin.set(false);
    clients.min_insync.set(1);
    clients.stop();
    let mut nemesis = Nemesis::new(cluster, clients, rng);
    nemesis.shards = Some(3);
    nemesis.begin();
    cluster.world.run_for(ms(5_000));
    let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
    client.produce(vec![(0, Some(0))]);
    let brokers = cluster.brokers();
    let leader = state_on(&brokers[0]).leader;
    let others: Vec<&Broker> = brokers.iter().filter(|broker| broker.node_id != leader).collect();
    let [survivor, added] = others[..] else { panic!("there are three brokers") };

    client.kill(survivor);
    client.move_to(vec![leader, added.node_id].leak(), 2);
    client.produce(vec![(1, Some(1))]);
    brokers.iter().filter(|broker| broker.is_running()).for_each(|broker| client.kill(broker));
    force_standalone(survivor);
    // The other brokers exit once, when they learn of the recovery.
    for _ in 0..3 {
        for broker in brokers.iter().filter(|broker| !broker.is_running()) {
            assert!(broker.take_failures().iter().all(|reason| reason.contains("force-standalone was run")));
            broker.start(3, false);
        }
        cluster.world.run_for(ms(5_000));
    }
    let state = state_on(added);
    assert!(state.replicas == [leader] && state.slot(added.node_id).is_some(), "{state:?}");

    client.move_to(vec![added.node_id].leak(), 1);
    client.produce(vec![(2, Some(2))]);
    restart(added, 2);
    nemesis.quiesce();
    sweep(cluster, clients);
}
