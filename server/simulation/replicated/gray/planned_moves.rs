//! Planned moves under load: elections, reassignments, drains, restarts, rebalances, decommissions and degradations.
//!
//! The producers use `acks=1` and `acks=all` without idempotence, so every ambiguous response becomes a duplicate.
//! Unless a test forces an election, the logs must have each acknowledged record exactly once, and no other record.

mod clients;
mod scenarios;

use std::collections::BTreeMap;

use engine_control::controller::operations::api::OperationsRequest;
use engine_metadata::operations::Goal;
use engine_metadata::partitions::PartitionState;
use engine_runtime::stats::ForcedElectionReason;
use testkit::TestRng;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};

#[cfg(feature = "planted")]
pub(crate) use self::scenarios::{drain_leader_with_narrow_uplink, remove_slow_follower};
use super::producer::{Producer, Traffic};
use super::rig::{Rig, Role, Setup};
use super::{GrayFault, seconds};
use crate::replicated::{load, ms, operations};
use crate::report::PLANNED_MOVES;
use crate::seed::Outcome;

/// The topic of the producer with `acks=1`.
pub(super) const LEADER_ONLY: &str = "acks-1";
/// The topic of the producer with `acks=all`, beside those of the rig.
pub(super) const ALL: &str = "acks-all";
/// 100 kB/s, as much as [`NARROW_UPLINK`] can carry to 1.25 followers.
const TRAFFIC: Traffic = Traffic { records_per_second: 50, record_bytes: 2_000 };
const NARROW_UPLINK: GrayFault = GrayFault::Uplink(125);
const MOVES_PER_SEED: u64 = 10;

impl Rig {
    /// Creates [`LEADER_ONLY`] and [`ALL`] with the same replicas, and starts their producers.
    fn start_moving_load(&mut self, assignment: &[Vec<i32>]) {
        self.start_both_producers(assignment, [TRAFFIC, Traffic { record_bytes: 20, ..TRAFFIC }]);
    }

    /// Like [`Rig::start_moving_load`], with the given traffic for `acks=1` and for `acks=all`.
    pub(super) fn start_both_producers(&mut self, assignment: &[Vec<i32>], [leader_only, all]: [Traffic; 2]) {
        for (topic, acks, traffic) in [(LEADER_ONLY, 1, leader_only), (ALL, -1, all)] {
            self.create_topic(topic, assignment);
            self.producers.push(Producer::start(&self.cluster, topic, assignment.len(), traffic, acks));
        }
        self.run_for(ms(500));
    }

    pub(super) fn state(&self, topic: &str) -> PartitionState {
        self.image().topic(topic).expect("the topic exists").partitions[0].clone()
    }

    /// Reassigns a partition of both topics. `None` cancels the reassignment.
    pub(super) fn reassign(&self, partition_index: i32, replicas: Option<&[i32]>) {
        let partitions = vec![ReassignablePartition { partition_index, replicas: replicas.map(<[i32]>::to_vec) }];
        let topic = |name: &'static str| ReassignableTopic { name: name.into(), partitions: partitions.clone() };
        let topics = [LEADER_ONLY, ALL].map(topic).into();
        let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
        self.retry("reassign", async move |router| router.request_any(request.clone(), 1).await.map(drop));
    }

    pub(super) fn elect_preferred(&self) {
        self.retry("elect the preferred leaders", async |router| {
            router.timeout_ms = 10_000;
            load::elect_preferred(router).await
        });
    }

    fn operate(&self, request: OperationsRequest) {
        self.retry("send an operation", async move |router| operations::attempt(router, request.clone()).await);
    }

    pub(super) fn start_operation(&self, goal: Goal) {
        self.operate(OperationsRequest::Start { goal, throttle: None });
    }

    fn has_handovers(&self) -> bool {
        self.image().nominations.leaders().next().is_some()
    }

    fn wait_until_settled(&mut self) {
        self.wait_for("the end of all moves", seconds(120), |rig| {
            rig.image().operations.running().next().is_none()
                && rig.all_partitions(|state| !state.is_being_reassigned() && state.successor.is_none())
        });
    }

    pub(super) fn forced_elections(&self, reason: ForcedElectionReason) -> u64 {
        let cores = self.cluster.brokers().iter().flat_map(|broker| broker.stats());
        cores.map(|core| core.replication.forced_elections[reason as usize].get()).sum()
    }

    /// Like [`Rig::finish`], but also allows no duplicate and no forced election.
    pub(super) fn finish_exactly_once(&mut self) {
        self.end_faults();
        self.wait_until_settled();
        self.finish_without_duplicates();
        assert_eq!(ForcedElectionReason::ALL.map(|reason| self.forced_elections(reason)), [0; 3], "forced elections");
    }
}

fn choose_replicas(rng: &mut TestRng, nodes: i32) -> Vec<i32> {
    let mut brokers = Vec::from_iter(1..=nodes);
    Vec::from_iter((0..*rng.pick(&[1, 2, 2, 3, 3])).map(|_| brokers.remove(rng.below(brokers.len() as u64) as usize)))
}

/// Makes random planned moves. Before most of them, one node gets a slow disk or a narrow link for a few seconds, which
/// is too short for a request to time out. No process crashes, and no link breaks.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let nodes = rng.between(3, 4) as i32;
    let mut rig = Rig::start(Setup { seed, shards: rng.between(1, 2) as usize, ..Setup::new(nodes, Role::Leader) });
    let partitions = rng.between(1, 3);
    rig.start_moving_load(&Vec::from_iter((0..partitions).map(|first| rig.peers_of(first as i32)[..2].to_vec())));
    if rng.one_in(2) {
        [LEADER_ONLY, ALL].into_iter().for_each(|topic| rig.set_durability(topic, "relaxed"));
    }
    let mut tally = BTreeMap::from([(PLANNED_MOVES, MOVES_PER_SEED)]);
    for _ in 0..MOVES_PER_SEED {
        let node = rng.between(1, nodes as u64) as i32;
        let slow = if rng.one_in(2) { node } else { rng.between(1, nodes as u64) as i32 };
        let fault = match rng.below(4) {
            0 => GrayFault::SlowFlush(rng.between(20, 150)),
            1 => GrayFault::Uplink(rng.between(150, 400)),
            2 => GrayFault::Downlink(rng.between(150, 400)),
            _ => GrayFault::Distance(rng.between(1, 60)),
        };
        rig.inject(fault, slow, &rig.peers_of(slow));
        rig.run_for(ms(rng.below(1_500)));
        let partition = rng.below(partitions) as i32;
        *tally.entry(make_move(&mut rig, &mut rng, node, partition)).or_default() += 1;
        rig.run_for(ms(rng.below(1_000)));
        rig.end_faults();
    }
    if nodes > 3 {
        rig.wait_until_settled();
        rig.start_operation(Goal::Decommission { node: nodes });
        rig.wait_until_settled();
        if !rig.image().brokers.contains_key(&nodes) {
            rig.wait_for("the exit", seconds(30), |rig| !rig.broker(nodes).is_running());
            let exits = rig.broker(nodes).take_failures();
            assert!(exits.iter().all(|reason| reason.contains("decommissioned")), "{exits:?}");
            tally.insert("decommissions", 1);
        }
    }
    rig.finish_exactly_once();
    let starts = nodes as u64 + tally.get("restarts").unwrap_or(&0);
    Outcome { starts, tally, ..rig.outcome() }
}

/// Starts a move that concerns `node` or `partition`, and returns the name of its kind.
fn make_move(rig: &mut Rig, rng: &mut TestRng, node: i32, partition: i32) -> &'static str {
    match rng.below(8) {
        0..=2 => {
            rig.reassign(partition, Some(&choose_replicas(rng, rig.setup.nodes)));
            if rng.one_in(4) {
                rig.run_for(ms(rng.below(300)));
                rig.reassign(partition, None);
            }
            "reassignments"
        }
        3 => {
            rig.elect_preferred();
            "elections"
        }
        4 => {
            rig.start_operation(Goal::Drain { node });
            rig.run_for(ms(rng.below(2_000)));
            rig.operate(OperationsRequest::Undrain { node });
            "drains"
        }
        5 => {
            rig.start_operation(Goal::Rebalance);
            "rebalances"
        }
        _ => {
            rig.stop(node);
            rig.end_faults();
            rig.start_broker(node);
            // As in a rolling restart, the next step waits for the broker.
            rig.wait_for_return(node, seconds(60));
            "restarts"
        }
    }
}
