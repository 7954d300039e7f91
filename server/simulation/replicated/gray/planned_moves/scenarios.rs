//! One test for each way to replace a running leader, and for each way in which a handover can fail.

use std::time::Duration;

use engine_metadata::operations::Goal;
use engine_runtime::io::sim::{CrashKind, DiskProfile};
use engine_runtime::io::{Class, Instant};
use engine_runtime::stats::ForcedElectionReason;
use testkit::{CapturedLog, TestRng};

use super::super::rig::{Policy, Rig, Role, Setup};
use super::super::{GrayFault, seconds};
use super::{ALL, LEADER_ONLY, NARROW_UPLINK};
use crate::replicated::{Router, addresses, load, ms};

/// Starts three nodes without the rig's own load. Both topics get the first `copies` of the returned brokers as their
/// replicas. The first is the sick broker, and the last is the active controller.
fn start_with(setup: Setup, copies: usize) -> (Rig, [i32; 3]) {
    let mut rig = Rig::start(Setup { partitions: 0, ..setup });
    let controller = rig.controller().expect("a controller is active");
    let brokers = [rig.sick, 6 - rig.sick - controller, controller];
    rig.start_moving_load(&[brokers[..copies].to_vec()]);
    (rig, brokers)
}

fn start(copies: usize) -> (Rig, [i32; 3]) {
    start_with(Setup::new(3, Role::Leader), copies)
}

/// Starts a cluster whose followers are about two seconds behind their leader.
fn start_lagging() -> (Rig, [i32; 3]) {
    let (mut rig, brokers) = start(3);
    rig.begin_fault(NARROW_UPLINK);
    rig.run_for(seconds(3));
    (rig, brokers)
}

/// Returns a setup in which nothing but the timeouts of a handover reacts to a lagging follower.
fn patient_setup() -> Setup {
    Setup { policy: Policy::SettingOff, max_lag_ms: Some("600000"), ..Setup::new(3, Role::Leader) }
}

/// Starts a cluster in which the only follower receives nothing, and the minimum ISR needs that follower.
fn start_stuck() -> (Rig, [i32; 3]) {
    let (mut rig, brokers) = start_with(Setup { min_isr: Some("2"), ..patient_setup() }, 2);
    rig.inject(GrayFault::NoLinkTo, brokers[0], &[brokers[1]]);
    // The link closes meanwhile, and the controller stops treating the brokers as returning ones.
    rig.run_for(seconds(7));
    (rig, brokers)
}

fn wait_until_replaced(rig: &mut Rig, leader: i32, limit: Duration) -> Duration {
    rig.wait_for("the change of leader", limit, |rig| rig.all_partitions(|state| state.leader != leader))
}

fn finish_after_replacement(mut rig: Rig, leader: i32) {
    wait_until_replaced(&mut rig, leader, seconds(90));
    rig.run_for(seconds(1));
    rig.finish_exactly_once();
}

fn start_drain(rig: &mut Rig, node: i32) {
    rig.start_operation(Goal::Drain { node });
    rig.wait_for("the nomination", seconds(2), Rig::has_handovers);
}

pub(crate) fn remove_slow_follower() {
    let (mut rig, [leader, slow, third]) = start(3);
    rig.cluster.world.pause(rig.broker(slow).broker, ms(1_500));
    rig.run_for(ms(200));
    rig.reassign(0, Some(&[leader, third]));
    for other in [slow, third, slow] {
        rig.wait_until_settled();
        // The followers learn of each new epoch before the leader does.
        rig.inject(GrayFault::Distance(100), leader, &[third]);
        rig.reassign(0, Some(&[leader, other]));
    }
    rig.finish_exactly_once();
    assert_eq!((rig.state(ALL).leader, rig.state(ALL).leader_epoch), (leader, 4));
}

#[test]
fn the_removal_of_a_follower_fails_no_batch() {
    remove_slow_follower();
}

pub(crate) fn drain_leader_with_narrow_uplink() {
    let (rig, [leader, ..]) = start_lagging();
    rig.start_operation(Goal::Drain { node: leader });
    finish_after_replacement(rig, leader);
}

#[test]
fn a_drain_waits_for_the_followers() {
    drain_leader_with_narrow_uplink();
}

#[test]
#[ignore = "long"]
fn a_degradation_waits_for_the_followers() {
    let (mut rig, [leader, ..]) = start_lagging();
    // The followers catch up in 15 to 18 seconds. A producer with a shorter timeout would send its batch twice.
    rig.producers.iter().for_each(|producer| producer.timeout_ms.set(30_000));
    rig.wait_for("the degradation", seconds(60), |rig| rig.image().is_degraded(leader));
    finish_after_replacement(rig, leader);
}

#[test]
#[ignore = "long"]
fn a_preferred_election_returns_with_the_new_leader() {
    let (rig, [leader, second, third]) = start_lagging();
    rig.reassign(0, Some(&[second, leader, third]));
    rig.elect_preferred();
    assert_eq!(rig.state(LEADER_ONLY).leader, second);
    finish_after_replacement(rig, leader);
}

#[test]
#[ignore = "long"]
fn a_reassignment_removes_the_leader_only_after_its_handover() {
    let (rig, [leader, second, third]) = start_lagging();
    rig.reassign(0, Some(&[second, third]));
    finish_after_replacement(rig, leader);
}

#[test]
#[ignore = "long"]
fn a_cancelled_reassignment_removes_the_leader_only_after_its_handover() {
    let (mut rig, [original, stopped, added]) = start(1);
    rig.stop(stopped);
    rig.reassign(0, Some(&[added, stopped, original]));
    rig.wait_for_return(added, seconds(10));
    rig.elect_preferred();
    assert_eq!(rig.state(LEADER_ONLY).leader, added);
    rig.inject(GrayFault::Uplink(70), added, &[original]);
    rig.run_for(seconds(2));
    rig.reassign(0, None);
    wait_until_replaced(&mut rig, added, seconds(10));
    assert_eq!(rig.state(LEADER_ONLY).replicas, [original]);
    finish_after_replacement(rig, added);
}

#[test]
#[ignore = "long"]
fn a_shutdown_waits_for_the_followers() {
    let (mut rig, [leader, ..]) = start_lagging();
    rig.stop(leader);
    finish_after_replacement(rig, leader);
}

#[test]
#[ignore = "long"]
fn a_leader_with_a_slow_disk_hands_over() {
    let (rig, [leader, ..]) = start_with(Setup { policy: Policy::SettingOff, ..Setup::new(3, Role::Leader) }, 3);
    rig.begin_fault(GrayFault::SlowFlush(300));
    finish_after_replacement(rig, leader);
}

#[test]
#[ignore = "long"]
fn a_handover_that_makes_progress_outlasts_the_timeout() {
    let (mut rig, [leader, ..]) = start_with(patient_setup(), 2);
    rig.begin_fault(GrayFault::Uplink(70));
    rig.run_for(seconds(20));
    start_drain(&mut rig, leader);
    let duration = wait_until_replaced(&mut rig, leader, seconds(90));
    assert!(duration > seconds(16), "the handover took only {duration:?}");
    assert_eq!(rig.forced_elections(ForcedElectionReason::NoProgress), 0);
    rig.finish();
}

#[test]
fn a_healthy_handover_takes_less_than_50_ms_on_a_cloud_disk() {
    let (mut rig, mut brokers) = start(3);
    for broker in rig.cluster.brokers() {
        rig.cluster.world.set_disk_profile(broker.broker, DiskProfile::CLOUD);
    }
    for _ in 0..6 {
        brokers.rotate_left(1);
        rig.reassign(0, Some(&brokers));
        let io = rig.cluster.world.io(rig.cluster.clients, 0);
        let mut router = Router::new(io.clone(), addresses(&rig.cluster), TestRng::new(io.random_u64(), 0));
        io.spawn(Class::Foreground, async move { _ = load::elect_preferred(&mut router).await });
        let began = rig.now();
        let leads = |topic| {
            let image = rig.broker(brokers[0]).image().expect("the successor runs");
            image.topic(topic).expect("the topic exists").partitions[0].leader == brokers[0]
        };
        assert!(rig.cluster.world.run_until(ms(50), || leads(LEADER_ONLY) && leads(ALL)), "the handover is late");
        println!("the successor leads {:?} after the request", rig.now().since(began));
        rig.run_for(ms(300));
    }
    rig.finish_exactly_once();
}

#[test]
#[ignore = "long"]
fn a_leader_whose_disk_hangs_in_a_handover_is_replaced() {
    let log = CapturedLog::start();
    for max_lag_ms in [None, Some("600000")] {
        let (mut rig, [leader, ..]) = start_with(Setup { max_lag_ms, voters: 1, ..Setup::new(3, Role::Leader) }, 3);
        rig.begin_fault(GrayFault::FrozenDisk(25_000));
        rig.run_for(ms(300));
        start_drain(&mut rig, leader);
        wait_until_replaced(&mut rig, leader, seconds(19));
        rig.run_for(seconds(25));
        // With the default lag time, the leader requests a successor before the controller's timeout.
        assert_eq!(rig.forced_elections(ForcedElectionReason::NoProgress), max_lag_ms.map_or(0, |_| 2));
        rig.finish();
    }
    log.assert_lines(1, &["WARN", "forced the election", "partitions=2", "no_progress"]);
}

#[test]
#[ignore = "long"]
fn a_deposed_leader_reports_its_loss() {
    let log = CapturedLog::start();
    let (mut rig, [leader, successor, _]) = start_stuck();
    start_drain(&mut rig, leader);
    rig.run_for(seconds(1));
    let waiting = |id| rig.broker(leader).stats()[0].replication.peer(id).waiting_handovers.get();
    assert_eq!(waiting(successor), 2);
    rig.cluster.world.pause(rig.broker(leader).broker, seconds(5));
    wait_until_replaced(&mut rig, leader, seconds(5));
    rig.end_faults();
    rig.run_for(seconds(12));
    let lost = format!("records={} ", rig.producer(LEADER_ONLY).overwritten_records());
    log.assert_lines(1, &["WARN", "acknowledged as the leader", LEADER_ONLY, &lost]);
    log.assert_lines(0, &["acknowledged as the leader", ALL]);
}

#[test]
#[ignore = "long"]
fn a_shutdown_reports_its_loss_at_the_deadline() {
    let log = CapturedLog::start();
    let (mut rig, [leader, ..]) = start_with(patient_setup(), 2);
    rig.begin_fault(GrayFault::Uplink(70));
    rig.run_for(seconds(70));
    assert!(rig.stop(leader) < seconds(70));
    assert!(rig.forced_elections(ForcedElectionReason::Shutdown) > 0);
    log.assert_lines(1, &["WARN", "stopping before every electable replica", "records="]);
}

#[test]
#[ignore = "long"]
fn a_preferred_election_without_progress_is_cancelled() {
    let (mut rig, [leader, second, _]) = start_stuck();
    rig.reassign(0, Some(&[second, leader]));
    rig.elect_preferred();
    assert!(!rig.has_handovers());
    assert_eq!(rig.state(LEADER_ONLY).leader, leader);
    wait_for_writes(&mut rig, seconds(1));
    rig.finish();
}

/// Waits until the producer with `acks=1` has delivered the records that are due now.
fn wait_for_writes(rig: &mut Rig, limit: Duration) {
    let now: Instant = rig.now();
    rig.wait_for("the next write", limit, |rig| rig.producer(LEADER_ONLY).has_delivered_until(now));
}

#[test]
#[ignore = "long"]
fn writes_resume_after_the_death_of_the_successor() {
    let (mut rig, [leader, successor, _]) = start_stuck();
    start_drain(&mut rig, leader);
    rig.run_for(seconds(1));
    rig.cluster.world.crash(rig.broker(successor).broker, CrashKind::PowerLoss);
    wait_for_writes(&mut rig, seconds(5));
    assert_eq!(rig.state(LEADER_ONLY).leader, leader);
    rig.end_faults();
    rig.start_broker(successor);
    wait_until_replaced(&mut rig, leader, seconds(90));
    // The crash has failed the batch with `acks=all` that was waiting for the successor.
    rig.finish();
    assert_eq!(rig.producer(LEADER_ONLY).repeated_records(), 0);
}

#[test]
#[ignore = "long"]
fn writes_resume_without_a_quorum() {
    let mut rig = Rig::start(Setup { partitions: 0, ..Setup::new(5, Role::Leader) });
    rig.start_moving_load(&[vec![5, 4]]);
    rig.inject(GrayFault::Uplink(60), 5, &[4]);
    rig.run_for(seconds(2));
    start_drain(&mut rig, 5);
    rig.run_for(ms(200));
    (1..=3).for_each(|voter| rig.cluster.world.crash(rig.broker(voter).broker, CrashKind::Kill));
    rig.end_faults();
    rig.run_for(ms(500));
    wait_for_writes(&mut rig, seconds(5));
    assert_eq!(rig.state(LEADER_ONLY).successor, Some(4));
    // The first request for the election may still be on its way when the followers lag again.
    rig.inject(GrayFault::Uplink(60), 5, &[4]);
    rig.run_for(seconds(1));
    (1..=3).for_each(|voter| rig.broker(voter).start(1, false));
    wait_until_replaced(&mut rig, 5, seconds(30));
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_new_controller_continues_a_handover() {
    let (mut rig, [leader, _, controller]) = start(2);
    rig.begin_fault(GrayFault::Uplink(50));
    rig.run_for(seconds(3));
    start_drain(&mut rig, leader);
    rig.cluster.world.crash(rig.broker(controller).broker, CrashKind::Kill);
    wait_until_replaced(&mut rig, leader, seconds(30));
    rig.finish();
}

#[test]
#[ignore = "long"]
fn the_shutdown_of_a_whole_cluster_loses_nothing() {
    let (mut rig, [leader, second, third]) = start_lagging();
    rig.cluster.brokers().iter().for_each(|broker| rig.cluster.world.stop(broker.broker));
    assert!(rig.cluster.world.run_until(seconds(30), || rig.cluster.brokers().iter().all(|it| !it.is_running())));
    rig.end_faults();
    for id in [second, third] {
        rig.broker(id).start(1, false);
    }
    rig.cluster.world.run_for(seconds(8));
    rig.start_broker(leader);
    rig.finish();
}

/// Starts a cluster in which the second broker needs about a minute to catch up, but is still in the ISR.
fn start_with_distant_follower(setup: Setup) -> (Rig, [i32; 3]) {
    let (mut rig, brokers) = start_with(setup, 3);
    rig.run_for(seconds(6));
    rig.inject(GrayFault::Uplink(20), brokers[0], &[brokers[1]]);
    rig.run_for(seconds(3));
    (rig, brokers)
}

#[test]
#[ignore = "long"]
fn a_preferred_election_does_not_wait_long_for_a_slow_follower() {
    let (mut rig, [leader, slow, third]) = start_with_distant_follower(patient_setup());
    rig.run_for(seconds(10));
    rig.reassign(0, Some(&[slow, leader, third]));
    rig.elect_preferred();
    wait_for_writes(&mut rig, seconds(12));
    assert_eq!(rig.state(LEADER_ONLY).leader, leader);
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_healthy_follower_replaces_a_slow_successor() {
    let (mut rig, [leader, slow, third]) = start_with_distant_follower(Setup::new(3, Role::Leader));
    rig.reassign(0, Some(&[slow, leader, third]));
    assert!(rig.stop(leader) < seconds(12));
    assert_eq!(rig.state(LEADER_ONLY).leader, third);
    rig.finish();
}

#[test]
#[ignore = "long"]
fn the_last_broker_acknowledges_nothing_once_it_is_stopping() {
    let log = CapturedLog::start();
    let (mut rig, [last, second, third]) = start(3);
    rig.stop(second);
    rig.stop(third);
    let signalled_at = rig.run_for(ms(100)).end;
    rig.cluster.world.stop(rig.broker(last).broker);
    assert!(rig.cluster.world.run_until(seconds(30), || !rig.broker(last).is_running()));
    assert!(!rig.producer(LEADER_ONLY).has_delivered_until(signalled_at + ms(200)));
    // The partition waits for this broker, so no record is at risk.
    log.assert_lines(0, &["stopping before every electable replica"]);
}

/// Producers that resumed between two nominations would add their backlog to the second handover.
#[test]
#[ignore = "long"]
fn producers_stay_paused_while_a_slow_successor_is_replaced() {
    let (mut rig, [leader, slow, third]) = start_with_distant_follower(Setup::new(3, Role::Leader));
    rig.reassign(0, Some(&[slow, leader, third]));
    start_drain(&mut rig, leader);
    assert_eq!(rig.state(LEADER_ONLY).successor, Some(slow));
    assert!(rig.cluster.world.run_until(seconds(12), || rig.state(LEADER_ONLY).successor.is_none()));
    assert_eq!(rig.state(LEADER_ONLY).leader, third, "the nomination has ended before the election");
    rig.finish();
}

#[test]
fn a_drain_and_a_shutdown_lose_no_relaxed_record() {
    let (mut rig, [leader, ..]) = start(3);
    [LEADER_ONLY, ALL].into_iter().for_each(|topic| rig.set_durability(topic, "relaxed"));
    (1..=3).for_each(|id| rig.inject(GrayFault::SlowFlush(80), id, &rig.peers_of(id)));
    rig.begin_fault(NARROW_UPLINK);
    rig.run_for(seconds(1));
    rig.start_operation(Goal::Drain { node: leader });
    wait_until_replaced(&mut rig, leader, seconds(30));
    let successor = rig.state(ALL).leader;
    rig.stop(successor);
    rig.start_broker(successor);
    rig.finish_exactly_once();
}
