//! One fault on one node. From 20 s after its start, the node is named, and the p90 of each producer is at most twice
//! the healthy one plus 10 ms.

use std::fmt;
use std::time::Duration;

use engine_runtime::io::sim::CrashKind;
use engine_runtime::stats::health::SlowCause;
use testkit::TestRng;

use super::GrayFault::{
    DiskStalls, Distance, Downlink, FrozenDisk, FullDisk, Loss, NoLinkFrom, NoLinkTo, Pauses, SlowFlush, Uplink,
    WrongMtu,
};
use super::rig::{FOLLOWED, Policy, ROLES, Rig, Role, Setup};
use super::{GrayFault, check_cases, seconds};
use crate::replicated::ms;
use crate::seed::Outcome;

/// The time from the start of a fault until the cluster must have dealt with it.
const REACTION_TIME: Duration = Duration::from_secs(20);
/// The length of a period whose p90 is judged.
const WINDOW: Duration = Duration::from_secs(16);

/// The faults that have been measured on real nodes, and the narrow link that affects a follower.
const FAULTS: [GrayFault; 11] = [
    SlowFlush(200),
    DiskStalls(2_000, 4_000),
    Pauses(1_000, 2_000),
    Loss(15),
    Uplink(125),
    Downlink(125),
    WrongMtu,
    NoLinkTo,
    NoLinkFrom,
    FrozenDisk(37_000),
    FullDisk,
];

/// Other periods and intensities.
const VARIANTS: [GrayFault; 13] = [
    SlowFlush(80),
    SlowFlush(800),
    DiskStalls(200, 1_000),
    DiskStalls(1_000, 7_000),
    DiskStalls(4_000, 8_000),
    Pauses(200, 500),
    Pauses(1_000, 5_000),
    Pauses(3_000, 6_000),
    Loss(5),
    Loss(30),
    Uplink(40),
    Uplink(500),
    Downlink(500),
];

#[derive(Clone, Copy)]
struct Case {
    setup: Setup,
    fault: GrayFault,
    /// The number of consecutive windows, each of which must meet the limit.
    windows: usize,
}

impl fmt::Debug for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Setup { nodes, role, policy, partitions, .. } = self.setup;
        write!(out, "nodes={nodes} {role:?} {:?} {policy:?} partitions={partitions}", self.fault)
    }
}

impl Case {
    fn new(nodes: i32, role: Role, fault: GrayFault) -> Case {
        Case { setup: Setup::new(nodes, role).sized_for(fault), fault, windows: 1 }
    }

    fn with_policy(self, policy: Policy) -> Case {
        Case { setup: Setup { policy, ..self.setup }, ..self }
    }

    fn with_partitions(self, partitions: i32) -> Case {
        Case { setup: Setup { partitions, shards: 2, ..self.setup }, ..self }
    }

    /// Returns true if the cluster blames the sick broker now, for the right cause. If only the link to `other_end`
    /// is faulty, the cluster may blame either end.
    fn is_blamed(&self, rig: &Rig, other_end: Option<i32>) -> bool {
        let cause = match self.fault {
            // A follower sends only acknowledgements, so this fault delays nothing.
            Uplink(_) if self.setup.role == Role::Follower => return true,
            // The broker reports these faults itself, as storage errors.
            FrozenDisk(_) | FullDisk => return rig.is_in_no_isr(rig.sick),
            SlowFlush(_) | DiskStalls(..) => SlowCause::Disk,
            Pauses(..) => SlowCause::Pauses,
            Loss(_) | Uplink(_) | Downlink(_) | Distance(_) | WrongMtu | NoLinkTo | NoLinkFrom => SlowCause::Network,
        };
        let image = rig.image();
        let is_fenced = image.is_fenced(rig.sick) || other_end.is_some_and(|id| image.is_fenced(id));
        let mut verdicts = rig.verdicts();
        verdicts.retain(|it| it.id == rig.sick || (Some(it.id) == other_end && it.peers.contains(&rig.sick)));
        is_fenced || verdicts.iter().any(|it| it.cause == cause)
    }

    /// Starts the fault and leaves it active. Returns the expectations that the cluster has missed.
    fn judge(&self, rig: &mut Rig, notes: &mut Vec<String>) -> Vec<&'static str> {
        let before = rig.run_for(seconds(3));
        // The fault must not delay the last healthy records.
        rig.run_for(ms(100));
        let healthy = rig.worst_latency(90, &before);
        let began = rig.now();
        let other_end = rig.begin_fault(self.fault);
        let reaction = rig.run_for(REACTION_TIME);
        let is_blamed = self.is_blamed(rig, other_end);
        let windows = Vec::from_iter((0..self.windows).map(|_| rig.run_for(WINDOW)));
        rig.run_for(ms(500));
        let p90 = windows.iter().map(|window| rig.worst_latency(90, window)).max().expect("a case has a window");
        let early = rig.worst_latency(90, &reaction);
        notes.push(format!("healthy p90 {healthy:.1?}, p90 {p90:.1?}, in the first 20s {early:.1?}"));
        notes.push(rig.describe(began));

        let seen = &rig.seen;
        let is_fast = p90 <= 2 * healthy + ms(10);
        let is_suspect = |id: &i32| *id == rig.sick || Some(*id) == other_end;
        let mut expectations = vec![
            (healthy < ms(20), "the healthy cluster is slow"),
            (is_blamed, "the node is not named for its fault after 20 s"),
            (seen.named.keys().chain(seen.degraded.keys()).all(is_suspect), "a healthy node was named"),
        ];
        match self.setup.policy {
            Policy::Usual => expectations.push((is_fast, "the p90 is too high")),
            Policy::TwoReplicas | Policy::MinimumOfThree => {
                let has_all_copies = seen.isr_sizes.len() == 1 && rig.is_in_all_isrs(rig.sick);
                // Several losses in a row can end the broker's lease.
                let is_excused = matches!(self.fault, Loss(_)) && seen.fenced.contains_key(&rig.sick);
                expectations.push((has_all_copies || is_excused, "a copy was given up"));
            }
            Policy::SettingOff => {
                expectations.push((seen.degraded.is_empty(), "a node was degraded"));
                // The rules for progress always apply. The other cases show that the measurement notices a fault.
                expectations.push(match self.fault {
                    WrongMtu => (is_fast, "the p90 is too high"),
                    _ => (!is_fast, "the fault has no effect"),
                });
            }
        }
        expectations.into_iter().filter(|(is_met, _)| !*is_met).map(|(_, problem)| problem).collect()
    }
}

fn check_latency(case: Case, notes: &mut Vec<String>) {
    let mut rig = Rig::start(case.setup);
    let problems = case.judge(&mut rig, notes);
    rig.finish();
    assert!(problems.is_empty(), "{}", problems.join(", "));
}

/// Runs one seed: a random fault on a random cluster, and then a power loss of any broker while the fault lasts.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let nodes: i32 = *rng.pick(&[3, 3, 3, 4, 5, 6]);
    let role = *rng.pick(&ROLES);
    let mut case = Case::new(nodes, role, GrayFault::choose(&mut rng));
    case.setup.seed = seed;
    case.setup.shards = rng.between(1, 3) as usize;
    case.setup.partitions = nodes * *rng.pick::<i32>(&[1, 2, 10]);
    case.setup.has_racks = rng.one_in(3);
    let mut rig = Rig::start(case.setup);
    rig.run_for(ms(rng.below(1_000)));
    let mut notes = Vec::new();
    let problems = case.judge(&mut rig, &mut notes);
    assert!(problems.is_empty(), "{case:?}: {}; {}", problems.join(", "), notes.join("; "));

    let crashed = rng.between(1, nodes as u64) as i32;
    rig.cluster.world.crash(rig.broker(crashed).broker, CrashKind::PowerLoss);
    rig.run_for(ms(rng.between(500, 6_000)));
    rig.end_faults();
    rig.start_broker(crashed);
    rig.finish();
    Outcome { crashes: 1, starts: nodes as u64 + 1, ..rig.outcome() }
}

fn in_every_role(nodes: i32, faults: &[GrayFault]) -> Vec<Case> {
    faults.iter().flat_map(|fault| ROLES.map(|role| Case::new(nodes, role, *fault))).collect()
}

#[test]
#[ignore = "long"]
fn a_sick_node_is_named_and_delays_no_producer() {
    let cases = [
        Case::new(3, Role::Follower, SlowFlush(200)).with_partitions(60),
        Case::new(3, Role::Controller, DiskStalls(2_000, 4_000)),
        Case::new(6, Role::Leader, Pauses(1_000, 2_000)),
        Case::new(3, Role::Follower, Loss(15)),
        Case::new(3, Role::Leader, Uplink(125)),
        Case::new(3, Role::Leader, WrongMtu),
        Case::new(3, Role::Controller, WrongMtu).with_partitions(200),
    ];
    check_cases("sample", cases, check_latency);
}

#[test]
#[ignore = "long"]
fn a_sick_node_is_only_named_if_it_may_not_leave() {
    let policies = [Policy::TwoReplicas, Policy::MinimumOfThree, Policy::SettingOff];
    let case = Case::new(3, Role::Leader, DiskStalls(2_000, 4_000));
    check_cases("policy", policies.map(|policy| case.with_policy(policy)), check_latency);
}

#[test]
#[ignore = "nightly"]
fn manual_each_fault_in_each_role_of_three_nodes() {
    check_cases("matrix", in_every_role(3, &FAULTS), check_latency);
}

#[test]
#[ignore = "nightly"]
fn manual_each_fault_in_each_role_of_six_nodes() {
    check_cases("matrix", in_every_role(6, &FAULTS), check_latency);
}

#[test]
#[ignore = "nightly"]
fn manual_other_periods_and_intensities() {
    let cases = VARIANTS.into_iter().enumerate().flat_map(|(index, fault)| {
        [Case::new(3, ROLES[index % 3], fault), Case::new(6, ROLES[(index + 1) % 3], fault)]
    });
    check_cases("variant", cases, check_latency);
}

#[test]
#[ignore = "nightly"]
fn manual_many_quiet_partitions() {
    let cases = in_every_role(3, &[SlowFlush(200), WrongMtu]);
    check_cases("quiet", cases.into_iter().map(|case| case.with_partitions(400)), check_latency);
}

/// No commit waits for a degraded node, which must not make it look healthy.
#[test]
#[ignore = "nightly"]
fn manual_a_node_stays_outside_while_its_fault_lasts() {
    let faults = [DiskStalls(2_000, 4_000), Pauses(1_000, 2_000), Loss(15), WrongMtu];
    let cases = faults.map(|fault| Case { windows: 5, ..Case::new(3, Role::Leader, fault) });
    check_cases("lasting", cases, check_latency);
}

#[test]
#[ignore = "nightly"]
fn manual_other_faults_of_a_node_that_may_not_leave() {
    let mut cases = Vec::new();
    for policy in [Policy::TwoReplicas, Policy::MinimumOfThree] {
        cases.push(Case::new(3, Role::Follower, SlowFlush(200)).with_policy(policy));
        cases.push(Case::new(3, Role::Controller, Pauses(1_000, 2_000)).with_policy(policy));
        cases.push(Case::new(6, Role::Leader, Loss(15)).with_policy(policy));
    }
    for role in [Role::Leader, Role::Controller] {
        cases.push(Case::new(3, role, WrongMtu).with_policy(Policy::SettingOff).with_partitions(200));
    }
    check_cases("policy", cases, check_latency);
}

/// Pauses the controller. Within five seconds, the other leaders must have acknowledged the first second's records.
fn check_controller_pause(trial: u64, notes: &mut Vec<String>) {
    let setup = Setup::new(3, Role::Controller);
    let mut rig = Rig::start(Setup { seed: 100 * setup.seed + trial, ..setup });
    rig.run_for(ms(53 * trial));
    rig.cluster.world.pause(rig.broker(rig.sick).broker, seconds(8));
    let first_second = rig.run_for(seconds(1));
    rig.wait_for("a write", seconds(30), |rig| {
        rig.producers.iter().any(|it| it.topic == FOLLOWED && it.has_delivered_until(first_second.end))
    });
    let outage = rig.now().since(first_second.start);
    notes.push(format!("writes succeed after {outage:.1?}"));
    rig.finish();
    assert!(outage <= seconds(5), "the outage is too long");
}

#[test]
fn writes_resume_soon_after_the_controller_pauses() {
    check_cases("controller-pause", [0], check_controller_pause);
}

#[test]
#[ignore = "long"]
fn writes_resume_in_twenty_of_twenty_pauses_of_the_controller() {
    check_cases("controller-pause", 1..=20, check_controller_pause);
}
