//! Events after a node has been degraded: its return, a relapse, the death of another node and a rolling restart.

use engine_runtime::io::sim::CrashKind;

use super::GrayFault::{DiskStalls, Downlink, Loss, NoLinkTo, Pauses, SlowFlush, Uplink, WrongMtu};
use super::producer::Traffic;
use super::rig::{Rig, Role, Setup};
use super::{GrayFault, check_cases, seconds};

const STALLS: GrayFault = DiskStalls(2_000, 4_000);
const PAUSES: GrayFault = Pauses(1_000, 2_000);

fn wait_until_degraded(rig: &mut Rig) {
    rig.wait_for("the degradation", seconds(60), |rig| rig.image().is_degraded(rig.sick) && rig.is_in_no_isr(rig.sick));
}

/// Starts three nodes, of which one is degraded for `fault`.
fn start_degraded(fault: GrayFault) -> Rig {
    let mut rig = Rig::start(Setup::new(3, Role::Leader));
    rig.begin_fault(fault);
    wait_until_degraded(&mut rig);
    rig
}

/// The backlog is so small that the minute counts from the end of the fault.
fn check_return((role, fault): (Role, GrayFault), notes: &mut Vec<String>) {
    let mut rig = Rig::start(Setup::new(3, role).sized_for(fault));
    rig.begin_fault(fault);
    let sickness = rig.run_for(seconds(22));
    notes.push(rig.describe(sickness.start));
    assert!(rig.is_in_no_isr(rig.sick), "the node has not left its ISRs");
    rig.end_faults();
    let absence =
        rig.wait_for("the return", seconds(60), |rig| rig.is_in_all_isrs(rig.sick) && rig.verdicts().is_empty());
    notes.push(format!("back after {absence:.1?}"));
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_node_returns_within_a_minute() {
    check_cases("return", [(Role::Leader, STALLS), (Role::Follower, Loss(15))], check_return);
}

#[test]
#[ignore = "nightly"]
fn manual_a_node_returns_within_a_minute_of_other_faults() {
    let cases = [
        (Role::Controller, SlowFlush(200)),
        (Role::Controller, WrongMtu),
        (Role::Leader, PAUSES),
        (Role::Leader, Uplink(125)),
        (Role::Follower, Downlink(125)),
    ];
    check_cases("return", cases, check_return);
}

#[test]
#[ignore = "long"]
fn turning_the_setting_off_ends_a_degradation() {
    let mut rig = start_degraded(STALLS);
    rig.end_faults();
    rig.turn_setting_off();
    rig.wait_for_return(rig.sick, seconds(10));
    rig.finish();
}

/// When an intermittent fault is active.
#[derive(Debug, Clone, Copy)]
enum Schedule {
    /// While the node is in an ISR, which gives the most returns.
    WhileInSync,
    /// For 30 s of every two minutes.
    Periodic,
}

fn check_relapses((fault, schedule): (GrayFault, Schedule), notes: &mut Vec<String>) {
    let traffic = Traffic { records_per_second: 3, record_bytes: 100 };
    let mut rig = Rig::start(Setup { traffic, ..Setup::new(3, Role::Follower) });
    let mut is_active = false;
    let mut returns = Vec::new();
    for second in 0..3_600_u64 {
        let is_due = match schedule {
            Schedule::WhileInSync => !rig.is_in_no_isr(rig.sick),
            Schedule::Periodic => second % 120 < 30,
        };
        if is_due && !is_active {
            rig.begin_fault(fault);
        } else if is_active && !is_due {
            rig.end_faults();
        }
        is_active = is_due;
        rig.run_for(seconds(1));
        returns.resize(rig.seen.returns, second);
        assert!(returns.len() <= 7, "too many returns, in the seconds {returns:?}");
    }
    notes.push(format!("returns in the seconds {returns:?}"));
    rig.finish();
    assert!(!returns.is_empty(), "the node has never left, or never returned");
}

#[test]
#[ignore = "nightly"]
fn manual_an_intermittent_fault_causes_at_most_seven_returns_in_an_hour() {
    check_cases("hour", [(STALLS, Schedule::WhileInSync), (PAUSES, Schedule::Periodic)], check_relapses);
}

/// A healthy node with `role` loses power permanently. The fault of the degraded node continues.
fn check_second_failure((fault, role): (GrayFault, Role), notes: &mut Vec<String>) {
    let mut rig = start_degraded(fault);
    rig.run_for(seconds(3));
    let has_role = |id: &i32| (rig.controller() == Some(*id)) == (role == Role::Controller);
    let dead = rig.peers_of(rig.sick).into_iter().find(has_role).expect("a healthy node has the role");
    rig.cluster.world.crash(rig.broker(dead).broker, CrashKind::TotalPowerLoss);
    rig.run_for(seconds(1));
    let outage = seconds(1) + rig.wait_for_delivery(seconds(60));
    notes.push(format!("writes resume after {outage:.1?}"));
    rig.finish();
    // The election, the fencing and the new ISR each need the sick voter. The verdict would last at least 30 s.
    assert!(outage < seconds(20), "the outage is too long");
}

#[test]
#[ignore = "long"]
fn a_degraded_node_replaces_a_dead_one() {
    check_cases("death", [(STALLS, Role::Leader), (SlowFlush(200), Role::Controller)], check_second_failure);
}

#[test]
#[ignore = "nightly"]
fn manual_a_node_with_other_faults_replaces_a_dead_one() {
    let cases = [
        (STALLS, Role::Controller),
        (SlowFlush(500), Role::Leader),
        (PAUSES, Role::Leader),
        (PAUSES, Role::Controller),
        (Loss(15), Role::Leader),
    ];
    check_cases("death", cases, check_second_failure);
}

/// Restarts each node while the sick one is outside the ISRs. The operator waits only for the restarted node.
fn check_rolling_restart(fault: GrayFault, notes: &mut Vec<String>) {
    let mut rig = start_degraded(fault);
    for id in rig.peers_of(rig.sick).into_iter().chain([rig.sick]) {
        wait_until_degraded(&mut rig);
        let shutdown = rig.stop(id);
        notes.push(format!("node {id} stopped in {shutdown:.1?}"));
        let downtime = rig.run_for(seconds(2));
        rig.start_broker(id);
        if id != rig.sick {
            rig.wait_for_return(id, seconds(30));
        }
        let smallest = rig.seen.isr_sizes.first();
        assert!(smallest == Some(&2), "an ISR fell below its minimum: {}", rig.describe(downtime.start));
    }
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_rolling_restart_keeps_the_minimum() {
    check_cases("rolling", [STALLS], check_rolling_restart);
}

#[test]
#[ignore = "nightly"]
fn manual_a_rolling_restart_keeps_the_minimum_under_other_faults() {
    check_cases("rolling", [SlowFlush(200), PAUSES, Loss(10)], check_rolling_restart);
}

#[test]
#[ignore = "long"]
fn a_shutdown_waits_for_a_degraded_node_that_is_fenced() {
    let mut rig = start_degraded(STALLS);
    rig.end_faults();
    let peers = rig.peers_of(rig.sick);
    peers.iter().for_each(|peer| rig.inject(NoLinkTo, rig.sick, &[*peer]));
    rig.wait_for("the fencing", seconds(15), |rig| rig.image().is_fenced(rig.sick));
    rig.run_for(seconds(1));
    let stopping = peers[0];
    rig.cluster.world.stop(rig.broker(stopping).broker);
    let wait = rig.run_for(seconds(2));
    rig.end_faults();
    rig.wait_for("the shutdown", seconds(60), |rig| !rig.broker(stopping).is_running());
    assert_eq!(rig.seen.isr_sizes.first(), Some(&2), "{}", rig.describe(wait.start));
    rig.start_broker(stopping);
    rig.finish();
}
