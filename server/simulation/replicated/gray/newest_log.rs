//! Elections that can lose records take the newest log, and no setting turns a planned move into such an election.

use engine::node::claim_metadata;
use engine_control::quorum::unsafe_recovery::Survivor;
use engine_metadata::operations::Goal;
use engine_metadata::partitions::NO_LEADER;
use engine_runtime::io::sim::CrashKind;
use engine_runtime::stats::ForcedElectionReason;
use wire::protocol::messages::elect_leaders::ElectLeadersRequest;

use super::planned_moves::{ALL, LEADER_ONLY};
use super::rig::{KAFKA_TIMING, Policy, Rig, Role, Setup};
use super::{GrayFault, seconds};
use crate::cluster::DATA_DIRS;
use crate::replicated::ms;

impl Rig {
    pub(super) fn elect_unclean(&self) {
        let request = ElectLeadersRequest { election_type: 1, topic_partitions: None, timeout_ms: 10_000 };
        self.retry("run an unclean election", async move |router| {
            router.timeout_ms = 15_000;
            router.request_any(request.clone(), 2).await.map(drop)
        });
    }
}

/// Starts three nodes with Kafka's lag and session times, and cuts the link between the leader and the first follower two seconds
/// before the return. Returns the leader, that follower, and the follower that has every record.
fn start_with_cut_link(min_isr: Option<&'static str>) -> (Rig, [i32; 3]) {
    let settings = KAFKA_TIMING;
    let mut rig =
        Rig::start_idle(Setup { settings, min_isr, policy: Policy::SettingOff, ..Setup::new(3, Role::Leader) });
    let controller = rig.controller().expect("a controller is active");
    let brokers = [rig.sick, 6 - rig.sick - controller, controller];
    rig.start_light_load(&[brokers.to_vec()]);
    rig.run_for(seconds(6));
    rig.inject(GrayFault::NoLinkTo, brokers[0], &[brokers[1]]);
    rig.inject(GrayFault::NoLinkFrom, brokers[0], &[brokers[1]]);
    rig.run_for(seconds(2));
    (rig, brokers)
}

#[test]
fn a_drain_removes_a_stuck_successor_and_loses_nothing() {
    let (mut rig, [leader, _, complete]) = start_with_cut_link(None);
    rig.start_operation(Goal::Drain { node: leader });
    rig.wait_for("the handover", seconds(5), |rig| rig.all_partitions(|state| state.leader == complete));
    rig.run_for(seconds(1));
    rig.finish_exactly_once();
}

#[test]
#[ignore = "long"]
fn a_drain_waits_for_a_stuck_follower_that_the_minimum_needs() {
    let (mut rig, [leader, ..]) = start_with_cut_link(Some("3"));
    rig.start_operation(Goal::Drain { node: leader });
    rig.run_for(seconds(4));
    let period = rig.run_for(seconds(20));
    rig.run_for(ms(100));
    assert_eq!(rig.state(LEADER_ONLY).leader, leader);
    assert!(rig.producer(LEADER_ONLY).latency(100, &period) < ms(100), "the producers are paused");
    rig.end_faults();
    rig.wait_for("the handover", seconds(10), |rig| rig.all_partitions(|state| state.leader != leader));
    assert_eq!(rig.forced_elections(ForcedElectionReason::NoProgress), 0);
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_preferred_election_beside_a_stuck_follower_barely_pauses_the_producers() {
    let (mut rig, [leader, stuck, complete]) = start_with_cut_link(None);
    rig.reassign(0, Some(&[complete, leader, stuck]));
    let began = rig.now();
    rig.elect_preferred();
    assert!(rig.now().since(began) < seconds(2), "the election was not cancelled");
    let period = began..rig.run_for(seconds(2)).end;
    rig.run_for(ms(100));
    assert!(rig.producer(LEADER_ONLY).latency(100, &period) < ms(1_200), "the producers are paused");
    rig.finish();
}

/// A stop reaches its deadline while the first follower, which is also the nominee, is far behind the second.
pub(crate) fn force_election_beside_lagging_nominee() {
    let mut rig = Rig::start_idle(Setup {
        voters: 1,
        settings: &[("replica.lag.time.max.ms", "600000")],
        policy: Policy::SettingOff,
        ..Setup::new(4, Role::Controller)
    });
    rig.start_light_load(&[vec![2, 3, 4]]);
    // The nominee receives a fraction of the records, so it neither stalls nor catches up before the stop's deadline.
    rig.inject(GrayFault::Uplink(3), 2, &[3]);
    rig.run_for(seconds(20));
    rig.stop(2);
    rig.wait_for("the election", seconds(3), |rig| rig.all_partitions(|state| ![NO_LEADER, 2].contains(&state.leader)));
    assert_eq!(rig.state(LEADER_ONLY).leader, 4, "an older log has won");
    assert!(rig.forced_elections(ForcedElectionReason::Shutdown) > 0);
    rig.end_faults();
    rig.start_broker(2);
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_forced_election_takes_the_newest_log() {
    force_election_beside_lagging_nominee();
}

pub(crate) fn elect_unclean_among_two() {
    let setup = Setup { voters: 1, min_isr: Some("1"), ..Setup::new(4, Role::Controller) };
    let mut rig = Rig::start_idle(setup);
    rig.start_light_load(&[vec![2, 3, 4]]);
    for id in [3, 4, 2] {
        rig.stop(id);
        rig.run_for(ms(500));
    }
    rig.start_broker(3);
    rig.start_broker(4);
    assert_eq!(rig.state(ALL).leader, NO_LEADER);
    rig.elect_unclean();
    assert_eq!([ALL, LEADER_ONLY].map(|topic| rig.state(topic).leader), [4, 4], "an older log has won");
}

#[test]
fn an_unclean_election_takes_the_newest_log() {
    elect_unclean_among_two();
}

/// Copies the nodes in `order` with more records after each copy, and restores all copies. Only the nodes in `started`
/// are started. The producers have stopped before the last copy.
fn restore_copies(order: [i32; 3], started: &[i32]) -> Rig {
    let mut rig = Rig::start_idle(Setup::new(3, Role::Controller));
    rig.start_light_load(&[vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]]);
    for id in order {
        rig.run_for(ms(500));
        if id == order[2] {
            rig.producers.iter().for_each(|producer| producer.stop());
            rig.run_for(seconds(1));
        }
        rig.stop(id);
        rig.broker(id).copy_disk();
        rig.start_broker(id);
        rig.wait_for_return(id, seconds(10));
    }
    restore(&mut rig, started);
    rig
}

/// Replaces each disk by its copy, and follows "All nodes" in the guide to recovery for the nodes in `started`.
fn restore(rig: &mut Rig, started: &[i32]) {
    let world = rig.cluster.world.clone();
    let with_survivor = |id: i32, is_chosen: bool| {
        let node = rig.broker(id).broker;
        world.start(node, 1, |_| std::future::pending::<()>());
        let offset = world.block_on(node, move |io| async move {
            let (_locks, directory) = claim_metadata(&io, &[DATA_DIRS[2].into()]).await.expect("the broker is stopped");
            let survivor = Survivor::open(&io, &directory).await.expect("the broker is a voter");
            let offset = survivor.image().offset;
            if is_chosen {
                survivor.force_standalone(&io).await.expect("the disk is healthy");
            }
            offset
        });
        world.crash(node, CrashKind::PowerLoss);
        offset
    };
    for broker in rig.cluster.brokers() {
        world.crash(broker.broker, CrashKind::PowerLoss);
        broker.restore_disk_copy();
    }
    let newest = (1..=3).max_by_key(|id| with_survivor(*id, false)).expect("there are three copies");
    with_survivor(newest, true);
    rig.broker(newest).start(1, false);
    assert!(world.run_until(seconds(10), || rig.broker(newest).is_ready()));
    for _ in 0..3 {
        for broker in started.iter().map(|id| rig.broker(*id)).filter(|broker| !broker.is_running()) {
            let failures = broker.take_failures();
            assert!(failures.iter().all(|reason| reason.contains("force-standalone was run")), "{failures:?}");
            broker.start(1, false);
        }
        world.run_for(seconds(3));
    }
}

#[test]
#[ignore = "long"]
fn copies_of_different_ages_are_restored_in_every_order() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let mut rig = restore_copies(order, &[1, 2, 3]);
        assert!(rig.all_partitions(|state| state.isr.len() == 3), "{order:?}");
        rig.finish();
    }
}

#[test]
#[ignore = "long"]
fn a_restore_waits_for_every_replica_until_the_operator_ends_the_wait() {
    let mut rig = restore_copies([1, 2, 3], &[2, 3]);
    rig.run_for(seconds(20));
    assert!(rig.all_partitions(|state| state.leader == NO_LEADER && state.is_restored()));
    rig.elect_unclean();
    assert!(rig.all_partitions(|state| state.leader == 3));
    rig.wait_for_return(2, seconds(10));
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_restore_finds_a_log_that_was_reassigned_between_the_copies() {
    let mut rig = Rig::start_idle(Setup::new(3, Role::Controller));
    rig.start_light_load(&[vec![2]]);
    rig.producers.iter().for_each(|producer| producer.stop());
    rig.wait_for_delivery(seconds(5));
    for id in 1..=3 {
        if id == 3 {
            rig.reassign(0, Some(&[1]));
            rig.wait_for("the move", seconds(10), |rig| rig.all_partitions(|state| state.replicas == [1]));
        }
        rig.stop(id);
        rig.broker(id).copy_disk();
        rig.start_broker(id);
    }
    restore(&mut rig, &[1, 2, 3]);
    rig.wait_for("the second move", seconds(10), |rig| rig.all_partitions(|state| state.replicas == [1]));
    rig.finish();
}
