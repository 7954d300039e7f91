//! Drains, decommissions, rebalances and changes of the replica count, from the request to the last step.

mod handovers;

use std::rc::Rc;
use std::time::Duration;

use engine_metadata::brokers::FenceReason;
use engine_metadata::degraded::{BrokerCondition, SlowCause};
use engine_metadata::operations::{Goal, MAX_FINISHED, OperationState, Work};
use engine_metadata::partitions::IsrChange;
use engine_runtime::ids::PartitionId;
use engine_runtime::io::Instant;

use super::*;
use crate::controller::brokers::{Fencing, Registration, SuspectLogs};
use crate::controller::elections::{ElectionType, Reassignment};
use crate::controller::operations::api::{OperationStatus, Plan};
use crate::controller::operations::automatic::{AutomaticBalancer, CHECK_INTERVAL};
use crate::controller::operations::load::{LoadReport, Loads};
use crate::controller::operations::runner::{Runner, TARGET_TIMEOUT};
use crate::controller::operations::steps::Step;
use crate::controller::operations::{MAX_MOVES, View};

const GIB: u64 = 1 << 30;
const SECOND: Duration = Duration::from_secs(1);

/// A controller with its runner, and brokers whose replicas catch up on demand.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    runner: Runner,
    balancer: AutomaticBalancer,
    now: Instant,
    /// The size of every partition.
    pub(super) partition_bytes: u64,
    /// The free space of every broker, of 1,000 GiB.
    free_bytes: u64,
}

impl Fixture {
    /// Brokers 1 to `brokers`, of which up to three are voters, and the topic `t`.
    pub(super) fn new(brokers: i32, partitions: i32, factor: i16) -> Fixture {
        let mut cluster = Cluster::new(&[]);
        let bootstrap = cluster.controller.bootstrap_records(|| Uuid([77; 16]), None);
        cluster.controller.apply(&bootstrap, 0).unwrap();
        let (runner, balancer, now) = Default::default();
        let mut fixture = Fixture { cluster, runner, balancer, now, partition_bytes: GIB, free_bytes: 900 * GIB };
        for id in 1..=brokers {
            fixture.add_broker(id);
        }
        for id in 1..=brokers.min(3) {
            let voter = Some(Voter { directory_id: Uuid([id as u8; 16]), address: format!("n{id}:1") });
            fixture.apply(MetadataRecord::Voter { id, voter });
        }
        fixture.cluster.create_one(topic("t", partitions, factor)).unwrap();
        fixture
    }

    fn apply(&mut self, record: MetadataRecord) {
        let offset = self.image().offset + 1;
        self.cluster.controller.apply(&[record], offset).unwrap();
    }

    fn add_broker(&mut self, id: i32) {
        let listener = engine_metadata::brokers::CLUSTER_LISTENER.to_owned();
        let endpoints = vec![engine_metadata::brokers::Endpoint { listener, host: format!("n{id}"), port: 1 }];
        let directories = vec![Uuid([id as u8; 16])];
        self.apply(MetadataRecord::RegisterBroker(Broker {
            id,
            shards: 1,
            endpoints,
            directories,
            ..Broker::default()
        }));
    }

    fn image(&self) -> Arc<MetadataImage> {
        self.cluster.controller.image().clone()
    }

    pub(super) fn states(&self) -> Vec<PartitionState> {
        self.cluster.topic("t").partitions.clone()
    }

    fn assignment(&self) -> Vec<Vec<i32>> {
        self.states().into_iter().map(|state| state.replicas).collect()
    }

    pub(super) fn replicas_on(&self, broker: i32) -> usize {
        self.assignment().iter().filter(|replicas| replicas.contains(&broker)).count()
    }

    fn led_by(&self, broker: i32) -> usize {
        self.states().iter().filter(|state| state.leader == broker).count()
    }

    fn with_view<T>(&mut self, act: impl AsyncFnOnce(&View<'_>, &mut Runner, &mut AutomaticBalancer) -> T) -> T {
        let image = self.image();
        let report = |broker: &i32| {
            let sizes = image.topics.values().flat_map(|topic| {
                let held = (0..).zip(&topic.partitions).filter(|(_, state)| state.isr.contains(broker));
                held.map(|(partition, _)| (PartitionId { topic_id: topic.id, partition }, self.partition_bytes))
            });
            (*broker, Rc::new(LoadReport::new(Some((1_000 * GIB, self.free_bytes)), sizes.collect())))
        };
        let loads = Loads(image.brokers.keys().filter(|id| !image.is_fenced(**id)).map(report).collect());
        let (settings, now_ms) = (self.cluster.controller.settings(), (self.now.0 / 1_000_000) as i64);
        let view = View { image: &image, loads: &loads, settings, now_ms, yield_budget: &YieldBudget::default() };
        block_on(act(&view, &mut self.runner, &mut self.balancer))
    }

    fn step(&mut self, step: Step) -> Result<(), ApiError> {
        let reply = self.cluster.handle(ControllerRequest::Operate(step));
        let (image, mut again) = (self.image(), Cluster::new(&[]).controller.with_empty_image());
        again.apply(&image.to_records(), image.offset).unwrap();
        assert_eq!(again.image().operations, image.operations, "a snapshot restores the operations");
        assert!(image.operations.moves.size() <= MAX_MOVES);
        match reply {
            ControllerReply::Done(result) => result,
            other => panic!("expected a Done reply: {other:?}"),
        }
    }

    fn preview(&mut self, goal: Goal) -> Result<Plan, ApiError> {
        self.with_view(async |view, _, _| view.preview(&goal, None).await)
    }

    /// Returns the id of the new operation.
    pub(super) fn start(&mut self, goal: Goal) -> u64 {
        let queued = self.with_view(async |view, _, _| view.plan_new(&goal).await).map(|it| it.work()).unwrap();
        self.step(Step::Start { goal: goal.clone(), cause: None, throttle: 0, queued, now_ms: 0 }).unwrap();
        self.image().operations.running_with(&goal).unwrap().id
    }

    fn cancel(&mut self, id: u64) -> Result<(), ApiError> {
        self.step(Step::End { id, state: OperationState::Cancelled, outcome: None, now_ms: 0 })
    }

    fn status(&mut self, id: u64) -> OperationStatus {
        self.with_view(async |view, runner, _| view.status(&view.image.operations.all[&id], &runner.notes).await)
    }

    fn tick(&mut self, time: Duration) {
        self.now = self.now + time;
        let now = self.now;
        for step in self.with_view(async |view, runner, _| runner.next_steps(view, now).await) {
            self.step(step).unwrap();
        }
    }

    /// Adds the replicas on the unfenced brokers that pass `is_ready` to their ISRs.
    pub(super) fn catch_up(&mut self, is_ready: impl Fn(i32) -> bool) {
        let (image, mut changes) = (self.image(), Vec::new());
        for topic in image.topics.values() {
            for (partition, state) in (0..).zip(&topic.partitions) {
                let belongs = |id: &&i32| state.isr.contains(id) || is_ready(**id) && !image.is_fenced(**id);
                let isr: Vec<_> = state.replicas.iter().filter(belongs).map(|id| (*id, Uuid::ZERO)).collect();
                let PartitionState { leader, leader_epoch, partition_epoch, .. } = *state;
                let id = PartitionId { topic_id: topic.id, partition };
                changes.extend(
                    (isr.len() > state.isr.len()).then_some((
                        id,
                        IsrChange { leader, leader_epoch, partition_epoch, isr, flags_stale_elr: false },
                    )),
                );
            }
        }
        self.cluster.handle(ControllerRequest::AlterPartitions(changes));
    }

    /// Runs until operation `id` has ended, and returns its status.
    pub(super) fn finish(&mut self, id: u64) -> OperationStatus {
        for _ in 0..200 {
            self.tick(SECOND);
            self.catch_up(|_| true);
            if self.image().operations.all[&id].progress.state.is_finished() {
                assert!(self.image().operations.moves.is_empty(), "the throttle ends with the operation");
                return self.status(id);
            }
        }
        panic!("the operation does not end: {:?}", self.status(id));
    }

    fn fence(&mut self, id: i32) {
        let image = self.image();
        let alive = image.brokers.keys().copied().filter(|other| *other != id && !image.is_fenced(*other)).collect();
        let fencing = Fencing { brokers: [(id, FenceReason::Unresponsive)].into(), witnesses: [(id, alive)].into() };
        self.cluster.handle(ControllerRequest::FenceBrokers(fencing));
    }

    pub(super) fn reassign(&mut self, partition: i32, replicas: Option<Vec<i32>>) -> Result<(), ApiError> {
        let reassignments = vec![Reassignment { topic: "t".to_owned(), partition, replicas }];
        match self.cluster.handle(ControllerRequest::Reassign { reassignments, may_change_factor: true }) {
            ControllerReply::Partitions(mut results) => results.remove(0),
            other => panic!("expected a Partitions reply: {other:?}"),
        }
    }

    /// Lets the automatic balancer check once, and returns the id of the rebalance that it starts.
    fn check_balance(&mut self) -> Option<u64> {
        self.now = self.now + CHECK_INTERVAL;
        let (step, moves) = self.with_view(async |view, _, balancer| balancer.check(view).await)?;
        self.runner.offer(Goal::Rebalance, moves);
        self.step(step).unwrap();
        self.image().operations.moving_data().map(|operation| operation.id)
    }

    fn degrade(&mut self, id: i32) {
        self.apply(MetadataRecord::BrokerCondition { id, condition: Some(BrokerCondition::Slow(SlowCause::Disk)) });
    }

    fn set_automatic(&mut self, value: &str) {
        self.cluster.alter(broker(""), &[("auto.balancer.enable", SET, Some(value))]).unwrap();
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, ApiError>, error: ErrorCode, text: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.error == error && refusal.message.as_ref().is_some_and(|it| it.contains(text)), "{refusal:?}");
}

fn set_replicas(topic: &str, replicas: u16) -> Goal {
    Goal::SetReplicas { topics: vec![topic.to_owned()], replicas }
}

#[test]
fn a_drained_node_leads_only_as_a_last_resort() {
    let mut it = Fixture::new(3, 6, 3);
    assert_eq!(it.preview(Goal::Drain { node: 1 }).unwrap().leader_changes, 2);
    let id = it.start(Goal::Drain { node: 1 });
    assert_eq!((it.finish(id).moves_done, it.led_by(1), it.led_by(2)), (2, 0, 3));
    it.cluster.handle(ControllerRequest::RebalanceLeaders);
    let partitions = (0..6).map(|index| ("t".to_owned(), index)).collect();
    it.cluster.handle(ControllerRequest::ElectLeaders { kind: ElectionType::Preferred, partitions });
    it.fence(2);
    assert_eq!(it.led_by(3), 6);
    it.fence(3);
    assert_eq!(it.led_by(1), 6);
    it.cluster.handle(ControllerRequest::UnfenceBrokers([2].into()));
    it.catch_up(|_| true);
    it.tick(SECOND);
    assert_eq!(it.led_by(2), 6);
    it.step(Step::Undrain(1, 0)).unwrap();
    it.cluster.handle(ControllerRequest::RebalanceLeaders);
    assert_eq!(it.led_by(1), 2);
}

#[test]
fn a_drain_waits_for_an_in_sync_replica_and_keeps_sole_replicas() {
    let mut it = Fixture::new(2, 2, 2);
    it.cluster.create_one(topic("sole", 2, 1)).unwrap();
    it.fence(2);
    let id = it.start(Goal::Drain { node: 1 });
    it.tick(SECOND);
    assert!(it.status(id).reason.unwrap().contains("no other in-sync replica"));
    it.cluster.handle(ControllerRequest::UnfenceBrokers([2].into()));
    assert!(it.finish(id).reason.unwrap().contains("still leads 1 partition"));
    assert_refused(it.preview(Goal::Drain { node: 2 }), ErrorCode::InvalidRequest, "undrain");
}

#[test]
fn a_drain_ends_although_the_only_other_replica_is_degraded() {
    let mut it = Fixture::new(2, 2, 2);
    it.degrade(2);
    let warnings = it.preview(Goal::Drain { node: 1 }).unwrap().warnings.concat();
    assert!(warnings.contains("Node 2 is degraded") && !warnings.contains("The drain waits"), "{warnings}");
    let id = it.start(Goal::Drain { node: 1 });
    assert_eq!((it.finish(id).state, it.led_by(2)), (OperationState::Done, 2));
}

#[test]
fn operations_end_although_a_preferred_leader_is_degraded() {
    for goal in [Goal::Rebalance, Goal::Decommission { node: 1 }] {
        let mut it = Fixture::new(3, 12, 3);
        it.add_broker(4);
        it.degrade(4);
        let id = it.start(goal);
        assert_eq!((it.finish(id).state, it.led_by(4)), (OperationState::Done, 0));
        assert!(it.replicas_on(4) > 0);
    }
}

#[test]
fn the_automatic_balancer_pauses_while_a_broker_is_degraded() {
    let mut it = Fixture::new(3, 12, 3);
    it.add_broker(4);
    it.set_automatic("true");
    it.degrade(2);
    assert_eq!((0..5).find_map(|_| it.check_balance()), None);
    it.apply(MetadataRecord::BrokerCondition { id: 2, condition: None });
    assert!((0..5).any(|_| it.check_balance().is_some()));
}

#[test]
fn a_node_leaves_its_isrs_only_while_it_is_drained() {
    let mut it = Fixture::new(4, 4, 3);
    let drain = it.start(Goal::Drain { node: 1 });
    it.step(Step::LeaveIsr(1)).unwrap();
    let decommission = it.start(Goal::Decommission { node: 1 });
    it.cancel(drain).unwrap();
    assert!(it.image().is_degraded(1), "the decommission still drains the node");
    it.cancel(decommission).unwrap();
    assert_refused(it.step(Step::LeaveIsr(1)), ErrorCode::InvalidRequest, "not drained");
    assert!(!it.image().is_degraded(1));

    let drain = it.start(Goal::Drain { node: 1 });
    it.step(Step::LeaveIsr(1)).unwrap();
    it.finish(drain);
    let repeated = it.start(Goal::Drain { node: 1 });
    it.cancel(repeated).unwrap();
    assert!(it.image().is_degraded(1), "the finished drain lasts");
    it.step(Step::Undrain(1, 0)).unwrap();
    assert!(!it.image().is_degraded(1));

    it.degrade(1);
    it.step(Step::Undrain(1, 0)).unwrap();
    assert!(it.image().is_degraded(1), "an undrain leaves the controller's verdict alone");
}

#[test]
fn a_drained_node_gets_no_new_replicas() {
    let mut it = Fixture::new(3, 1, 1);
    let node = (1..=3).find(|id| it.replicas_on(*id) == 0).unwrap();
    it.start(Goal::Drain { node });
    it.cluster.create_one(topic("new", 12, 2)).unwrap();
    assert!(it.cluster.topic("new").partitions.iter().all(|state| !state.replicas.contains(&node)));
    assert_refused(it.cluster.create_one(topic("wide", 1, 3)), ErrorCode::InvalidReplicationFactor, "drained");
    let error = ErrorCode::InvalidReplicaAssignment;
    assert_refused(it.cluster.create_one(with_assignments(&[(0, &[node])])), error, "drained");
    assert_refused(it.reassign(0, Some(vec![node])), error, "drained");
}

#[test]
fn a_decommission_survives_failovers_and_passes_the_vote_on() {
    for is_dead in [false, true] {
        let mut it = Fixture::new(4, 24, 3);
        if is_dead {
            it.fence(2);
        }
        let plan = it.preview(Goal::Decommission { node: 2 }).unwrap();
        assert_eq!((plan.move_count, plan.bytes, plan.vote_goes_to), (18, 18 * GIB, Some(4)));
        let id = it.start(Goal::Decommission { node: 2 });
        for _ in 0..3 {
            it.runner = Runner::default();
            it.tick(SECOND);
            assert!(it.states().iter().all(|state| state.isr.len() >= 3 - usize::from(is_dead)));
            it.catch_up(|broker| broker == 1);
        }
        let status = it.finish(id);
        assert_eq!((status.state, status.moves_done, status.bytes_done), (OperationState::Done, 18, 18 * GIB));
        assert_eq!((status.moves_total, it.replicas_on(2)), (18, 0));
        assert!(it.image().voters.keys().eq(&[1, 3, 4]) && it.image().brokers.keys().eq(&[1, 3, 4]));

        let registration = Registration {
            broker: Broker { id: 2, ..Broker::default() },
            directories: BTreeMap::new(),
            suspect_logs: SuspectLogs::default(),
            recovered_ends: Default::default(),
            is_disk_replaced: false,
        };
        let register = |it: &mut Fixture| match it.cluster.handle(ControllerRequest::JoinCluster(registration.clone()))
        {
            ControllerReply::JoinCluster(result) => result,
            other => panic!("expected a JoinCluster reply: {other:?}"),
        };
        assert_refused(register(&mut it), ErrorCode::InvalidRegistration, "decommissioned");
        it.step(Step::Undrain(2, 0)).unwrap();
        register(&mut it).unwrap();
    }
}

#[test]
fn an_operation_that_cannot_fit_is_refused() {
    let decommission = |node| Goal::Decommission { node };
    assert_refused(Fixture::new(3, 3, 3).preview(decommission(1)), ErrorCode::InvalidReplicationFactor, "needs 3 node");
    assert_refused(Fixture::new(1, 1, 1).preview(decommission(1)), ErrorCode::InvalidRequest, "only broker");
    let mut it = Fixture::new(3, 3, 1);
    assert_refused(it.preview(decommission(9)), ErrorCode::BrokerIdNotRegistered, "[1, 2, 3]");
    assert_refused(it.preview(set_replicas("u", 2)), ErrorCode::UnknownTopicOrPartition, "no topic");
    assert_refused(it.preview(set_replicas("t", 4)), ErrorCode::InvalidReplicationFactor, "needs 4 node");
    it.free_bytes = 2 * GIB;
    assert_refused(it.preview(decommission(1)), ErrorCode::PolicyViolation, "does not fit");
    it.free_bytes = 900 * GIB;
    let node = it.assignment()[2][0];
    it.fence(node);
    assert_refused(it.preview(decommission(node)), ErrorCode::PolicyViolation, "only complete copy of partition t-2");
}

#[test]
fn a_cancelled_decommission_restores_the_moving_partitions_and_the_node() {
    let mut it = Fixture::new(4, 24, 3);
    let before = it.assignment();
    let id = it.start(Goal::Decommission { node: 2 });
    it.tick(SECOND);
    assert!(!it.status(id).moving.is_empty() && it.assignment() != before);
    assert_refused(it.preview(Goal::Rebalance), ErrorCode::ReassignmentInProgress, "decommission of node 2");
    assert_refused(it.step(Step::Undrain(2, 0)), ErrorCode::ReassignmentInProgress, "--cancel");
    assert_eq!(it.start(Goal::Decommission { node: 2 }), id, "the second start attaches");
    it.cancel(id).unwrap();
    assert_eq!(it.assignment(), before);
    assert!(!it.image().operations.is_drained(2) && it.image().operations.moves.is_empty());
    let late = Step::Advance { id, start: Vec::new(), revert: BTreeSet::new(), queued: Work::default() };
    assert_refused(it.step(late), ErrorCode::NoReassignmentInProgress, "not running");
}

#[test]
fn a_decommission_cannot_be_cancelled_once_the_voters_have_changed() {
    let mut it = Fixture::new(4, 4, 2);
    let id = it.start(Goal::Decommission { node: 1 });
    let early = Step::End { id, state: OperationState::Done, outcome: None, now_ms: 0 };
    assert_refused(it.step(early), ErrorCode::InvalidRequest, "still has a replica");
    while it.image().voters.len() == 3 {
        it.tick(SECOND);
        it.catch_up(|_| true);
    }
    assert_refused(it.cancel(id), ErrorCode::InvalidRequest, "no longer be cancelled");
    assert_eq!(it.finish(id).state, OperationState::Done);
}

#[test]
fn a_cancellation_keeps_a_new_replica_that_the_partition_depends_on() {
    let mut it = Fixture::new(3, 1, 1);
    let old = it.assignment()[0][0];
    let new = old % 3 + 1;
    let id = it.start(set_replicas("t", 3));
    it.tick(SECOND);
    it.catch_up(|broker| broker == new);
    it.fence(old);
    it.cancel(id).unwrap();
    assert_eq!(it.led_by(new), 1);
    assert!(it.status(id).reason.unwrap().contains("1 reassignment(s) continue"));
}

#[test]
fn moves_to_a_dead_target_wait_and_then_go_elsewhere() {
    let mut it = Fixture::new(5, 20, 2);
    let id = it.start(Goal::Decommission { node: 1 });
    it.tick(SECOND);
    let target = it.states().iter().find_map(|state| state.adding.first().copied()).unwrap();
    let before = it.states().iter().filter(|state| state.isr.contains(&target)).count();
    it.fence(target);
    it.tick(SECOND);
    it.tick(TARGET_TIMEOUT - SECOND);
    assert!(it.status(id).reason.unwrap().contains(&format!("Node {target} is down")));
    assert!(it.replicas_on(target) > before);
    assert_eq!(it.finish(id).state, OperationState::Done);
    assert_eq!((it.replicas_on(1), it.replicas_on(target)), (0, before));
}

#[test]
fn moves_are_reverted_before_they_fill_a_disk() {
    let mut it = Fixture::new(2, 20, 1);
    let id = it.start(set_replicas("t", 2));
    it.tick(SECOND);
    assert!(!it.status(id).moving.is_empty());
    it.free_bytes = GIB;
    it.tick(SECOND);
    assert!(it.status(id).moving.is_empty());
    assert_eq!(it.status(id).moves_total, 20, "reverted moves remain to be done");
    it.tick(SECOND);
    assert!(it.status(id).reason.unwrap().contains("does not fit"));
    it.free_bytes = 900 * GIB;
    assert_eq!(it.finish(id).moves_done, 20);
}

#[test]
fn the_minimum_isr_size_rises_only_when_the_new_replicas_are_in_sync() {
    let mut it = Fixture::new(3, 1, 1);
    it.cluster.alter(named("t"), &[("min.insync.replicas", SET, Some("2"))]).unwrap();
    let id = it.start(set_replicas("t", 3));
    it.tick(SECOND);
    assert_eq!((it.states()[0].replicas.len(), it.states()[0].effective_min_isr(Some(2))), (3, 1));
    it.finish(id);
    assert_eq!((it.states()[0].keeps_min_isr, it.states()[0].effective_min_isr(Some(2))), (false, 2));
}

#[test]
fn an_operation_continues_after_deletions_and_other_reassignments() {
    let mut it = Fixture::new(5, 10, 2);
    it.cluster.create_one(topic("deleted", 10, 2)).unwrap();
    // This reassignment to the leaving node could never complete.
    let stuck = it.assignment().iter().position(|replicas| !replicas.contains(&1)).unwrap();
    it.reassign(stuck as i32, Some(vec![it.assignment()[stuck][0], 1])).unwrap();
    it.fence(1);
    let id = it.start(Goal::Decommission { node: 1 });
    it.tick(SECOND);
    it.cluster
        .handle(ControllerRequest::DeleteTopics(vec![TopicName { name: Some("deleted".into()), id: Uuid::ZERO }]));
    it.tick(SECOND);
    let moving = it.status(id).moving[0].partition;
    it.reassign(moving, None).unwrap();
    assert!(it.status(id).moving.iter().all(|other| other.partition != moving));
    assert_eq!(it.finish(id).state, OperationState::Done);
    assert!(it.assignment().iter().all(|replicas| replicas.len() == 2 && !replicas.contains(&1)));
}

#[test]
fn the_replica_count_changes_in_bounded_waves() {
    let mut it = Fixture::new(8, 600, 1);
    it.partition_bytes = 0;
    for replicas in [3, 2] {
        let id = it.start(set_replicas("t", replicas));
        assert_eq!(it.finish(id).moves_done, 600);
        assert!(
            it.states()
                .iter()
                .all(|state| state.isr.len() == usize::from(replicas) && state.replicas.len() == state.isr.len())
        );
    }
}

#[test]
fn a_rebalance_fills_a_new_node_as_its_plan_says() {
    let mut it = Fixture::new(3, 24, 3);
    it.add_broker(4);
    let report = it.with_view(async |view, _, _| view.balance().await);
    assert!(report.is_skewed && report.findings.iter().any(|finding| finding.starts_with("Node 4 is empty")));
    let plan = it.preview(Goal::Rebalance).unwrap();
    let id = it.start(Goal::Rebalance);
    it.tick(SECOND);
    it.catch_up(|_| true);
    it.tick(2 * SECOND);
    let status = it.status(id);
    assert!(status.seconds_left.is_some() && (1..status.bytes_total).contains(&status.bytes_done), "{status:?}");
    assert_eq!(it.finish(id).bytes_done, plan.bytes);
    for node in plan.nodes {
        assert_eq!((it.replicas_on(node.node) as u64, it.led_by(node.node) as u64), (node.replicas.1, node.leaders.1));
        assert_eq!((node.replicas.1, node.leaders.1), (18, 6));
    }
    assert!(!it.with_view(async |view, _, _| view.balance().await).is_skewed);
}

#[test]
fn a_move_without_progress_says_so() {
    let mut it = Fixture::new(2, 1, 1);
    let id = it.start(set_replicas("t", 2));
    (0..10).for_each(|_| it.tick(SECOND));
    assert_eq!(it.status(id).reason, None);
    (0..25).for_each(|_| it.tick(SECOND));
    assert!(it.status(id).reason.unwrap().contains("have not gained"));
}

#[test]
fn the_automatic_balancer_waits_for_calm_and_spares_explicit_assignments() {
    let mut it = Fixture::new(3, 24, 3);
    it.cluster.create_one(with_assignments(&[(0, &[1, 2]), (1, &[1, 2])])).unwrap();
    let before = it.assignment();
    (0..6).for_each(|index| it.reassign(index, Some(before[index as usize].clone())).unwrap());
    it.add_broker(4);
    let never_starts = |it: &mut Fixture| (0..5).all(|_| it.check_balance().is_none());
    assert!(never_starts(&mut it), "it is off by default");
    it.set_automatic("true");
    it.fence(3);
    assert!(never_starts(&mut it), "a node is down");
    it.cluster.handle(ControllerRequest::UnfenceBrokers([3].into()));
    it.catch_up(|_| true);
    it.reassign(0, Some(vec![4, 1, 2])).unwrap();
    assert!(never_starts(&mut it), "another reassignment is running");
    it.reassign(0, None).unwrap();
    let pinned = it.assignment()[..6].to_vec();

    assert_eq!([it.check_balance(), it.check_balance()], [None, None]);
    let id = it.check_balance().unwrap();
    assert!(it.image().operations.all[&id].definition.cause.as_ref().unwrap().contains("Node "));
    it.fence(3);
    it.tick(SECOND);
    assert!(it.image().operations.moves.is_empty() && it.status(id).reason.unwrap().contains("paused"));
    it.cluster.handle(ControllerRequest::UnfenceBrokers([3].into()));
    assert_eq!(it.finish(id).state, OperationState::Done);
    assert!(it.replicas_on(4) >= 15);
    assert_eq!(it.assignment()[..6], pinned);
    assert!(it.cluster.topic("assigned").partitions.iter().all(|state| state.replicas == [1, 2]));
    assert!((0..100).all(|_| it.check_balance().is_none()), "it stops when the cluster is balanced");
}

#[test]
fn an_automatic_rebalance_yields_to_the_operator() {
    for is_replaced in [true, false] {
        let mut it = Fixture::new(3, 24, 2);
        let before = it.assignment();
        it.add_broker(4);
        it.set_automatic("true");
        let automatic = (0..3).find_map(|_| it.check_balance()).unwrap();
        it.tick(SECOND);
        assert!(it.replicas_on(4) > 0);
        if is_replaced {
            it.start(set_replicas("t", 3));
        } else {
            it.set_automatic("false");
            it.tick(SECOND);
        }
        assert_eq!((it.status(automatic).state, it.replicas_on(4)), (OperationState::Cancelled, 0));
        let sets = |lists: Vec<Vec<i32>>| Vec::from_iter(lists.into_iter().map(BTreeSet::from_iter));
        assert_eq!(sets(it.assignment()), sets(before));
    }
}

#[test]
fn internal_topics_grow_onto_nodes_that_are_not_drained() {
    let mut it = Fixture::new(1, 1, 1);
    it.cluster.create_one(topic("__consumer_offsets", 4, 1)).unwrap();
    (2..=3).for_each(|id| it.add_broker(id));
    it.start(Goal::Drain { node: 3 });
    let mut factor_after_maintenance = |undrain: Option<i32>| {
        undrain.into_iter().for_each(|node| it.step(Step::Undrain(node, 0)).unwrap());
        it.cluster.handle(ControllerRequest::MaintainPartitions);
        it.catch_up(|_| true);
        BTreeSet::from_iter(it.cluster.topic("__consumer_offsets").partitions.iter().map(|state| state.isr.len()))
    };
    assert_eq!([factor_after_maintenance(None), factor_after_maintenance(Some(3))], [[2].into(), [3].into()]);
    assert_refused(it.preview(set_replicas("__consumer_offsets", 2)), ErrorCode::InvalidReplicationFactor, "keeps 3");
    assert_refused(it.preview(Goal::Decommission { node: 3 }), ErrorCode::InvalidReplicationFactor, "node drain 3");
}

#[test]
fn the_history_is_bounded_and_keeps_running_operations() {
    let mut it = Fixture::new(3, 1, 1);
    let first = it.start(set_replicas("t", 2));
    for _ in 0..2 * MAX_FINISHED {
        it.start(Goal::Drain { node: 3 });
        it.step(Step::Undrain(3, 0)).unwrap();
    }
    assert_eq!(it.finish(first).state, OperationState::Done);
    assert_eq!(it.image().operations.all.len(), MAX_FINISHED);
}
