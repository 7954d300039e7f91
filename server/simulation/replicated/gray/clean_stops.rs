//! Clean stops of any nodes in any order, also of the controllers and of a single node, with the timeouts of Corelog or
//! of Kafka.
//!
//! The producers use `acks=1` and `acks=all` without idempotence. The logs must have each acknowledged record exactly
//! once, and no other record. While nodes are away, a running leader must serve what was committed before.

mod scenarios;

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_metadata::partitions::NO_LEADER;
use testkit::TestRng;

#[cfg(feature = "planted")]
pub(crate) use self::scenarios::{restart_needed_follower, stop_followers_and_then_leader};
use super::planned_moves::{ALL, LEADER_ONLY};
use super::producer::{Producer, Traffic};
use super::rig::{KAFKA_TIMING, Rig, Role, Setup};
use super::{GrayFault, seconds};
use crate::replicated::outage_check::read_committed_records;
use crate::replicated::{ms, nemesis};
use crate::report::PLANNED_MOVES;
use crate::seed::Outcome;

const TRAFFIC: Traffic = Traffic { records_per_second: 60, record_bytes: 200 };
const ROUNDS_PER_SEED: u64 = 3;

const STOPS_IN_TURN: &str = "stops in turn";
const STOPS_AT_ONCE: &str = "simultaneous stops";
const STOPS_WITHOUT_QUORUM: &str = "stops without a quorum";
const STALE_ELRS: &str = "waits with a stale ELR";
const READS_BELOW_MINIMUM: &str = "reads below the minimum ISR";
/// The situations that many seeds of a cluster must reach.
pub(crate) const SITUATIONS: &[&str] =
    &[STOPS_IN_TURN, STOPS_AT_ONCE, STOPS_WITHOUT_QUORUM, STALE_ELRS, READS_BELOW_MINIMUM];
/// The situations that many seeds of a single node must reach.
pub(crate) const NODE_SITUATIONS: &[&str] = &[STOPS_IN_TURN];

impl Rig {
    /// Starts a cluster without the rig's own load.
    pub(super) fn start_idle(setup: Setup) -> Rig {
        Rig::start(Setup { partitions: 0, ..setup })
    }

    /// Creates [`LEADER_ONLY`] and [`ALL`] with the same replicas, and starts their producers.
    pub(super) fn start_light_load(&mut self, assignment: &[Vec<i32>]) {
        self.start_both_producers(assignment, [TRAFFIC; 2]);
    }

    pub(super) fn producer(&self, topic: &str) -> Rc<Producer> {
        self.producers.iter().find(|it| it.topic == topic).expect("the producer has started").clone()
    }

    /// Sends the signal to all `ids` at once, and waits for their exits.
    fn stop_together(&mut self, ids: &[i32]) {
        ids.iter().for_each(|id| self.cluster.world.stop(self.broker(*id).broker));
        let have_exited = || ids.iter().all(|id| !self.broker(*id).is_running());
        assert!(self.cluster.world.run_until(seconds(40), have_exited), "the shutdown of {ids:?} is late");
    }

    /// Starts the nodes `ids` in that order and `gap_ms` apart, and waits until every replica is in sync.
    fn start_in_turn(&mut self, ids: &[i32], gap_ms: u64) {
        for id in ids {
            self.broker(*id).start(self.setup.shards, false);
            self.cluster.world.run_for(ms(gap_ms));
        }
        let are_ready = || self.cluster.brokers().iter().all(|broker| broker.is_ready());
        assert!(self.cluster.world.run_until(seconds(60), are_ready), "the start of {ids:?} is late");
        self.wait_for("the return to all ISRs", seconds(60), |rig| {
            // The slowest disk may get its broker degraded.
            let image = rig.image();
            rig.all_partitions(|state| {
                state.leader != NO_LEADER
                    && state.replicas.iter().all(|id| state.isr.contains(id) || image.is_degraded(*id))
            })
        });
    }

    fn has_quorum(&self) -> bool {
        let voters = self.setup.voters.min(self.setup.nodes);
        2 * (1..=voters).filter(|id| self.broker(*id).is_running()).count() > voters as usize
    }

    /// Like [`Rig::finish`], but also allows no duplicate.
    pub(super) fn finish_without_duplicates(&mut self) {
        self.finish();
        for producer in &self.producers {
            assert_eq!(producer.repeated_records(), 0, "{} has repeated records", producer.topic);
        }
    }
}

pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    // The last three nodes have the replicas, so the second layout has a separate controller.
    let (nodes, voters) = *rng.pick(&[(3, 3), (4, 1)]);
    let copies = rng.between(2, 3) as usize;
    let min_isr = *rng.pick(&[None, Some("1"), Some("2"), Some("2"), Some("3")]);
    let settings = *rng.pick(&[&[], &KAFKA_TIMING[..1], KAFKA_TIMING]);
    let replicas = |first: i32| Vec::from_iter((first..first + 3).map(|step| nodes - step % 3).take(copies));
    let assignment = Vec::from_iter((0..rng.between(1, 3) as i32).map(replicas));
    run_rounds(rng, Setup { seed, voters, min_isr, settings, ..Setup::new(nodes, Role::Controller) }, &assignment)
}

pub(crate) fn run_single_node(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let assignment = vec![vec![1]; rng.between(1, 3) as usize];
    run_rounds(rng, Setup { seed, ..Setup::new(1, Role::Controller) }, &assignment)
}

fn run_rounds(mut rng: TestRng, setup: Setup, assignment: &[Vec<i32>]) -> Outcome {
    let mut rig = Rig::start_idle(Setup { shards: rng.between(1, 2) as usize, ..setup });
    rig.start_light_load(assignment);
    let timeout_ms = *rng.pick(&[2_000, 15_000]);
    rig.producers.iter().for_each(|producer| producer.timeout_ms.set(timeout_ms));
    if rng.one_in(3) {
        [LEADER_ONLY, ALL].into_iter().for_each(|topic| rig.set_durability(topic, "relaxed"));
    }
    let mut tally = BTreeMap::from([(PLANNED_MOVES, ROUNDS_PER_SEED)]);
    let mut starts = setup.nodes as u64;
    for _ in 0..ROUNDS_PER_SEED {
        rig.wait_for_delivery(seconds(30));
        for id in 1..=setup.nodes {
            // Slow flushes keep batches in flight while a node stops.
            rig.inject(GrayFault::SlowFlush(rng.between(1, 60)), id, &[]);
        }
        let mut ids = Vec::from_iter(1..=setup.nodes);
        nemesis::shuffle(&mut rng, &mut ids);
        ids.truncate(rng.between(1, setup.nodes as u64 + 1) as usize);
        stop_nodes(&mut rig, &mut rng, &ids, &mut tally);
        nemesis::shuffle(&mut rng, &mut ids);
        rig.start_in_turn(&ids, *rng.pick(&[0, 300, 4_000]));
        starts += ids.len() as u64;
    }
    rig.finish_without_duplicates();
    Outcome { starts, tally, ..rig.outcome() }
}

/// Stops the nodes `ids`, one after the other or some at once. After each stop, consumers must still be able to read.
fn stop_nodes(rig: &mut Rig, rng: &mut TestRng, ids: &[i32], tally: &mut BTreeMap<&'static str, u64>) {
    let committed = rig.producer(ALL).acknowledged_ends();
    // The followers learn the high watermark with the next append or tick.
    rig.run_for(ms(500 + rng.below(500)));
    let mut count = |situation, is_reached: bool| {
        if is_reached {
            *tally.entry(situation).or_default() += 1;
        }
    };
    for group in ids.chunks(*rng.pick(&[1, 1, 2, 4])) {
        count(if group.len() == 1 { STOPS_IN_TURN } else { STOPS_AT_ONCE }, true);
        count(STOPS_WITHOUT_QUORUM, !rig.has_quorum());
        let began = rig.now();
        rig.stop_together(group);
        // Without a quorum, a stop waits for the controller for five seconds, and then for silent brokers.
        assert!(rig.now().since(began) < seconds(12), "the stop of {group:?} took {:?}", rig.now().since(began));
        let max_gap_ms = *rng.pick(&[1, 300, 3_000]);
        rig.cluster.world.run_for(ms(rng.below(max_gap_ms)));
        if !rig.has_quorum() {
            continue;
        }
        count(STALE_ELRS, !rig.all_partitions(|state| !state.has_stale_elr || state.leader != NO_LEADER));
        let ends = committed.iter().map(|(partition, end)| (ALL, *partition, *end));
        count(READS_BELOW_MINIMUM, read_committed_records(&rig.cluster, ends) > 0);
    }
}
