//! Chooses the next steps of the running operations.
//!
//! The runner keeps the rest of the plan in memory, and starts its moves in waves. It plans again when it has no plan,
//! as after a failover, and when the metadata has invalidated a move. A decommission and a change of the replica count
//! end only when the image shows that their goal is reached, so a lost step or an outdated plan only delays them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::brokers::Voter;
use engine_metadata::operations::can_revert;
use engine_metadata::operations::{Goal, Operation, OperationState, Work};
use engine_metadata::partitions::NO_LEADER;
use engine_runtime::ids::PartitionId;
use engine_runtime::io::Instant;

use super::planning::{Leaderships, vote_candidates, vote_successor};
use super::status::{Note, Notes};
use super::steps::{Move, Step};
use super::{MAX_MOVES, View, automatic, can_take_over, target_of};
use crate::controller::handovers::MAX_NOMINATIONS_PER_LEADER;

/// How long an operation waits for a node that is down before it plans without the node.
pub(crate) const TARGET_TIMEOUT: Duration = Duration::from_secs(30);
/// A node receives at most this many replicas at a time.
const MAX_MOVES_PER_NODE: u64 = 64;
/// A node that is receiving `MIN_MOVES_PER_NODE` replicas gets more only while they are smaller than this in total. The
/// moves share one throttle, so more of them would only finish later, and lose more if they are reverted.
const MAX_BYTES_PER_NODE: u64 = 1 << 30;
const MIN_MOVES_PER_NODE: u64 = 4;
/// The maximum number of queued moves that one wave considers.
const MAX_CANDIDATES: usize = 4_096;
/// The period over which the rate is measured, and the shortest one that yields a rate.
const RATE_WINDOW: Duration = Duration::from_secs(30);
const MIN_RATE_WINDOW: Duration = Duration::from_secs(2);

/// Returns the shortest interval for work that is proportional to the size of the cluster: plans and load reports.
pub(crate) fn refresh_interval(image: &MetadataImage) -> Duration {
    Duration::from_millis(image.partition_count as u64 / 20).max(Duration::from_secs(1))
}

/// The soft state of the active controller's operations.
#[derive(Default)]
pub(crate) struct Runner {
    /// The plan for an operation that is about to start.
    offered: Option<(Goal, Vec<Move>)>,
    run: Option<Run>,
    /// Since when each node has been fenced.
    unusable_since: BTreeMap<i32, Instant>,
    /// The offset of the last image in which the drained nodes needed no step.
    drained_offset: Option<i64>,
    pub notes: Notes,
}

/// The soft state of the operation that moves data.
#[derive(Default)]
struct Run {
    id: u64,
    /// The moves that the image does not show yet.
    queue: VecDeque<Move>,
    /// True if the queue may not lead to the goal.
    needs_plan: bool,
    next_plan: Instant,
    /// The reason why the last attempt to plan has failed.
    refusal: Option<String>,
    /// The work left at recent times, oldest first.
    samples: VecDeque<(Instant, Work)>,
}

/// The nodes that cannot receive replicas.
struct Unusable {
    /// Those that have been down for less than [`TARGET_TIMEOUT`].
    recent: BTreeSet<i32>,
    /// The others, and the drained nodes.
    abandoned: BTreeSet<i32>,
}

impl Unusable {
    fn is_abandoned(&self, image: &MetadataImage, node: i32) -> bool {
        self.abandoned.contains(&node) || !image.brokers.contains_key(&node)
    }
}

/// The treatment of a queued move in one wave.
enum Verdict {
    Start,
    Wait(String),
    /// The image shows the move, or its topic is gone.
    Forget,
    /// The move no longer applies.
    Invalid,
}

impl Runner {
    /// Provides the moves for the next operation, if that has `goal`.
    pub(crate) fn offer(&mut self, goal: Goal, moves: Vec<Move>) {
        self.offered = Some((goal, moves));
    }

    /// Returns the steps to take now, and updates the notes. The caller takes the steps in order, and calls again with
    /// an image that shows their effect. A step may fail or get lost.
    pub(crate) async fn next_steps(&mut self, view: &View<'_>, now: Instant) -> Vec<Step> {
        let operations = &view.image.operations;
        self.notes.retain(|id, _| operations.running().any(|operation| operation.id == *id));
        let mut steps = self.drain(view).await;
        let Some(operation) = operations.moving_data() else {
            (self.run, self.unusable_since) = Default::default();
            return steps;
        };
        let unusable = self.find_unusable(view, now);
        if self.run.as_ref().is_none_or(|run| run.id != operation.id) {
            let offered = self.offered.take().filter(|(goal, _)| *goal == operation.definition.goal);
            let (needs_plan, queue) = (offered.is_none(), offered.map(|(_, moves)| moves).unwrap_or_default().into());
            self.run = Some(Run { id: operation.id, queue, needs_plan, ..Run::default() });
        }
        let (run, mut reason) = (self.run.get_or_insert_default(), None);
        steps.extend(run.next_step(view, now, operation, &unusable, &mut reason).await);
        let rate = run.measure(view, now);
        self.notes.insert(operation.id, Note { rate, reason: reason.or_else(|| run.stall(view, now)) });
        steps
    }

    fn find_unusable(&mut self, view: &View<'_>, now: Instant) -> Unusable {
        let image = view.image;
        let ids = image.brokers.keys().copied();
        let since = |id| (id, self.unusable_since.get(&id).copied().unwrap_or(now));
        self.unusable_since = ids.clone().filter(|id| image.is_fenced(*id)).map(since).collect();
        let is_overdue = |id: &i32| self.unusable_since.get(id).is_some_and(|at| now.since(*at) >= TARGET_TIMEOUT);
        let abandoned: BTreeSet<i32> = ids.filter(|id| is_overdue(id) || image.operations.is_drained(*id)).collect();
        Unusable {
            recent: self.unusable_since.keys().copied().filter(|id| !abandoned.contains(id)).collect(),
            abandoned,
        }
    }

    /// Returns the steps that take leaderships from drained nodes, and that end drains. A drained node that had to
    /// lead as a last resort thus loses that leadership again.
    async fn drain(&mut self, view: &View<'_>) -> Vec<Step> {
        let (image, mut steps) = (view.image, Vec::new());
        if self.drained_offset == Some(image.offset) {
            return steps;
        }
        let drained = image.brokers.keys().filter(|id| image.operations.is_drained(**id));
        let mut nodes: BTreeMap<i32, Leaderships> = drained.map(|id| (*id, Leaderships::default())).collect();
        if !nodes.is_empty() {
            view.for_each_partition(|_, id, state| {
                nodes.entry(state.leader).and_modify(|led| led.add(image, id, state));
            })
            .await;
        }
        let can_nominate = |(id, led): (&i32, &Leaderships)| {
            image.nominations.count(*id) < MAX_NOMINATIONS_PER_LEADER.min(led.movable as usize)
        };
        steps.extend(nodes.iter().any(can_nominate).then_some(Step::MoveLeaders));
        for operation in image.operations.running() {
            let Goal::Drain { node } = operation.definition.goal else { continue };
            let mut reason = None;
            match nodes.get(&node) {
                None => steps.push(end(
                    view,
                    operation,
                    OperationState::Failed,
                    Some(format!("Node {node} was unregistered.")),
                )),
                Some(Leaderships { blocked: (count, Some(first)), .. }) => {
                    let name = view.name(*first);
                    reason = Some(format!("{count} partition(s), such as {name}, have no other in-sync replica yet."));
                }
                Some(Leaderships { movable: 0, sole, .. }) => {
                    let outcome = format!("Node {node} still leads {sole} partition(s) that no other node can lead.");
                    steps.push(end(view, operation, OperationState::Done, (*sole > 0).then_some(outcome)));
                }
                Some(_) => {}
            }
            self.notes.insert(operation.id, Note { rate: None, reason });
        }
        self.drained_offset = steps.is_empty().then_some(image.offset);
        steps
    }
}

fn end(view: &View<'_>, operation: &Operation, state: OperationState, outcome: Option<String>) -> Step {
    Step::End { id: operation.id, state, outcome, now_ms: view.now_ms }
}

fn down_reason(node: i32) -> String {
    format!("Node {node} is down. After {} seconds, the operation plans without it.", TARGET_TIMEOUT.as_secs())
}

impl Run {
    /// Returns the next step. Sets `reason` if the operation is waiting for something.
    async fn next_step(
        &mut self,
        view: &View<'_>,
        now: Instant,
        operation: &Operation,
        unusable: &Unusable,
        reason: &mut Option<String>,
    ) -> Option<Step> {
        let (image, goal) = (view.image, &operation.definition.goal);
        let is_automatic = operation.definition.cause.is_some();
        if is_automatic && !automatic::is_enabled(image, view.settings) {
            let outcome = "The automatic balancer was switched off.".to_owned();
            return Some(end(view, operation, OperationState::Cancelled, Some(outcome)));
        }
        if image.operations.moves.is_empty() && self.queue.is_empty() {
            if let Some(leader) = image.nominations.leaders().next() {
                *reason = Some(format!("Node {leader} is handing over its leaderships."));
                return None;
            }
            match self.unfinished(view, goal).await {
                None => return finish(view, operation, unusable, reason),
                Some(waiting) => (*reason, self.needs_plan) = (waiting, true),
            }
        }
        let paused = if is_automatic { automatic::reason_to_pause(view).await } else { None };
        if self.needs_plan && paused.is_none() && now >= self.next_plan {
            self.plan(view, operation, unusable).await;
            self.next_plan = now + refresh_interval(image);
        }
        let (revert, has_completed) = check_active(view, unusable, reason);
        self.needs_plan |= !revert.is_empty();
        let start = if paused.is_none() { self.next_wave(view, operation, unusable, reason).await } else { Vec::new() };
        *reason = paused
            .map(|cause| format!("The automatic balancer is paused. {cause}"))
            .or(self.refusal.clone())
            .or(reason.take());
        // The wave is at the front of the queue.
        let rest = self.queue.iter().skip(start.len());
        let queued = Work { moves: rest.len() as u64, bytes: rest.map(|it| it.bytes).sum() };
        let has_news = has_completed || !start.is_empty() || !revert.is_empty();
        let is_recount = !self.needs_plan && queued != operation.progress.queued;
        // Without a plan, the recorded estimate is the best one.
        let mut queued = if self.needs_plan && self.queue.is_empty() { operation.progress.queued } else { queued };
        for id in &revert {
            queued.moves += 1;
            queued.bytes += image.operations.moves[&(id.topic_id, id.partition)].bytes;
        }
        (has_news || is_recount).then_some(Step::Advance { id: operation.id, start, revert, queued })
    }

    /// Returns `None` if the replicas are where `goal` needs them. Otherwise returns the reason to wait, if any.
    async fn unfinished(&self, view: &View<'_>, goal: &Goal) -> Option<Option<String>> {
        let (mut is_unfinished, mut reassigned) = (false, None);
        match goal {
            Goal::Decommission { node } => {
                view.for_each_partition(|_, id, state| {
                    is_unfinished |= state.replicas.contains(node);
                    reassigned = reassigned.or(state.removing.contains(node).then_some(id));
                })
                .await;
            }
            Goal::SetReplicas { topics, replicas } => {
                for topic in topics.iter().filter_map(|name| view.image.topic(name)) {
                    view.yield_budget.spend(topic.partitions.len()).await;
                    for (partition, state) in (0..).zip(&topic.partitions) {
                        let is_wrong = state.replicas.len() - state.adding.len() != usize::from(*replicas)
                            || state.replicas.len() - state.removing.len() != usize::from(*replicas);
                        let id = PartitionId { topic_id: topic.id, partition };
                        is_unfinished |= is_wrong;
                        reassigned = reassigned.or((is_wrong && state.is_being_reassigned()).then_some(id));
                    }
                }
            }
            Goal::Rebalance | Goal::Drain { .. } => is_unfinished = self.needs_plan,
        }
        is_unfinished.then(|| reassigned.map(|id| other_reassignment(view, id)))
    }

    async fn plan(&mut self, view: &View<'_>, operation: &Operation, unusable: &Unusable) {
        let goal = &operation.definition.goal;
        // A rebalance would leave out a node that is only restarting.
        if let Some(node) = unusable.recent.first().filter(|_| *goal == Goal::Rebalance) {
            self.refusal = Some(down_reason(*node));
            return;
        }
        match view.plan(goal, operation.definition.cause.is_some()).await {
            Ok(planned) => {
                (self.queue, self.needs_plan, self.refusal) = (planned.moves.into(), false, None);
                self.samples.clear();
            }
            Err(error) => self.refusal = error.message,
        }
    }

    /// Returns the moves to start, and leaves them at the front of the queue until the image shows them.
    async fn next_wave(
        &mut self,
        view: &View<'_>,
        operation: &Operation,
        unusable: &Unusable,
        reason: &mut Option<String>,
    ) -> Vec<Move> {
        let View { image, loads, .. } = *view;
        let (mut incoming, mut active) = (BTreeMap::<i32, Work>::new(), 0);
        let count = |incoming: &mut BTreeMap<i32, Work>, broker, bytes| {
            let work = incoming.entry(broker).or_default();
            *work = Work { moves: work.moves + 1, bytes: work.bytes + bytes };
        };
        for (&(topic_id, partition), it) in &image.operations.moves {
            let state = &image.topics[&topic_id].partitions[partition as usize];
            active += usize::from(state.is_being_reassigned());
            state.adding.iter().for_each(|broker| count(&mut incoming, *broker, it.bytes / state.adding.len() as u64));
        }
        let mut wave = Vec::new();
        for _ in 0..self.queue.len().min(MAX_CANDIDATES) {
            view.yield_budget.spend(1).await;
            let Some(mut planned) = self.queue.pop_front() else { break };
            let state = image.partition(planned.id.topic_id, planned.id.partition);
            let size = state.map_or(0, |state| loads.partition_bytes(planned.id, state));
            let has_capacity = |broker| {
                let Work { moves, bytes } = incoming.get(&broker).copied().unwrap_or_default();
                (moves < MIN_MOVES_PER_NODE || moves < MAX_MOVES_PER_NODE && bytes < MAX_BYTES_PER_NODE)
                    && loads.fits(broker, bytes + size)
            };
            match judge(view, operation, unusable, &planned) {
                // The data has grown since the plan was made.
                Verdict::Start if !planned.added().all(|broker| loads.fits(broker, size)) => self.needs_plan = true,
                Verdict::Start if active + wave.len() < MAX_MOVES && planned.added().all(has_capacity) => {
                    planned.added().for_each(|broker| count(&mut incoming, broker, size));
                    planned.bytes = size * planned.added().count() as u64;
                    wave.push(planned);
                }
                Verdict::Start => self.queue.push_back(planned),
                Verdict::Wait(cause) => {
                    reason.get_or_insert(cause);
                    self.queue.push_back(planned);
                }
                Verdict::Forget => {}
                Verdict::Invalid => self.needs_plan = true,
            }
        }
        wave.iter().rev().for_each(|planned| self.queue.push_front(planned.clone()));
        wave
    }

    /// Samples the work left, and returns the bytes per second by which it has recently decreased.
    fn measure(&mut self, view: &View<'_>, now: Instant) -> Option<u64> {
        let left = view.work_left();
        while self.samples.get(1).is_some_and(|(at, _)| now.since(*at) >= RATE_WINDOW) {
            self.samples.pop_front();
        }
        self.samples.push_back((now, left));
        let (at, before) = self.samples[0];
        let seconds = Some(now.since(at)).filter(|time| *time >= MIN_RATE_WINDOW)?.as_secs_f64();
        Some((before.bytes.saturating_sub(left.bytes) as f64 / seconds) as u64).filter(|rate| *rate > 0)
    }

    /// Returns a reason if the moves in progress have not advanced for a whole [`RATE_WINDOW`].
    fn stall(&self, view: &View<'_>, now: Instant) -> Option<String> {
        let ((at, before), (_, left)) = self.samples.front().zip(self.samples.back())?;
        let &(topic_id, partition) = view.image.operations.moves.keys().next()?;
        (now.since(*at) >= RATE_WINDOW && left.moves >= before.moves && left.bytes >= before.bytes).then(|| {
            format!(
                "The new replicas of {} and of any other moving partitions have not gained on their leaders for {} \
                 seconds. Check the replication throttles, the network and the disks.",
                view.name(PartitionId { topic_id, partition }),
                RATE_WINDOW.as_secs()
            )
        })
    }
}

/// Returns the moves in progress that cannot complete, and whether any move has completed.
fn check_active(view: &View<'_>, unusable: &Unusable, reason: &mut Option<String>) -> (BTreeSet<PartitionId>, bool) {
    let (image, mut revert, mut has_completed) = (view.image, BTreeSet::new(), false);
    // The space that the earlier moves still need on each node.
    let mut promised = BTreeMap::<i32, u64>::new();
    for &(topic_id, partition) in image.operations.moves.keys() {
        let (id, state) =
            (PartitionId { topic_id, partition }, &image.topics[&topic_id].partitions[partition as usize]);
        let mut targets = state.adding.iter().copied().filter(|broker| !state.isr.contains(broker));
        let bytes = view.loads.partition_bytes(id, state);
        let missing = |target| bytes.saturating_sub(view.loads.replica_bytes(target, id));
        let fits = |target| view.loads.fits(target, promised.get(&target).copied().unwrap_or(0) + missing(target));
        if !state.is_being_reassigned() {
            has_completed = true;
        } else if let Some(target) = targets.clone().find(|it| unusable.is_abandoned(image, *it) || !fits(*it)) {
            if can_revert(image, state) {
                revert.insert(id);
            } else {
                *reason = Some(format!("Partition {} waits for its new replica on node {target}.", view.name(id)));
            }
        } else if state.leader == NO_LEADER {
            *reason = Some(format!("Partition {} has no leader.", view.name(id)));
        } else if let Some(target) = targets.find(|target| unusable.recent.contains(target)) {
            *reason = Some(down_reason(target));
        } else if state.removing.len() > state.adding.len()
            && let Some(kept) = target_of(state).into_iter().find(|it| !state.isr.contains(it) && image.is_fenced(*it))
        {
            *reason = Some(format!("Partition {} keeps its replica on node {kept}, which is down.", view.name(id)));
        }
        for target in state.adding.iter().filter(|it| !state.isr.contains(it) && !revert.contains(&id)) {
            *promised.entry(*target).or_default() += missing(*target);
        }
    }
    (revert, has_completed)
}

fn other_reassignment(view: &View<'_>, id: PartitionId) -> String {
    format!("Another reassignment of partition {} has to finish or be cancelled first.", view.name(id))
}

fn judge(view: &View<'_>, operation: &Operation, unusable: &Unusable, planned: &Move) -> Verdict {
    let (image, id, goal) = (view.image, planned.id, &operation.definition.goal);
    if operation.definition.cause.is_some() && image.operations.is_pinned(id.topic_id, id.partition) {
        return Verdict::Invalid;
    }
    let Some(state) = image.partition(id.topic_id, id.partition) else { return Verdict::Forget };
    let target = target_of(state);
    if target == planned.to {
        let needs_election = planned.from == planned.to && state.leader != target[0] && state.leader != NO_LEADER;
        let can_elect = !state.is_being_reassigned() && can_take_over(image, state, target[0]);
        return if needs_election && can_elect { Verdict::Start } else { Verdict::Forget };
    }
    if target != planned.from || planned.added().any(|broker| unusable.is_abandoned(image, broker)) {
        return Verdict::Invalid;
    }
    let is_own = image.operations.moves.contains_key(&(id.topic_id, id.partition));
    let obstacle = if state.leader == NO_LEADER {
        Some(format!("Partition {} has no leader.", view.name(id)))
    } else if is_own || state.is_being_reassigned() && !matches!(goal, Goal::Decommission { .. }) {
        Some(other_reassignment(view, id))
    } else {
        None
    };
    match (obstacle, planned.added().find(|broker| unusable.recent.contains(broker))) {
        // A rebalance can use other partitions.
        (Some(_), _) if *goal == Goal::Rebalance => Verdict::Invalid,
        (Some(obstacle), _) => Verdict::Wait(obstacle),
        (None, Some(node)) => Verdict::Wait(down_reason(node)),
        (None, None) => Verdict::Start,
    }
}

/// Returns the next step of an operation whose replicas are all in place.
fn finish(view: &View<'_>, operation: &Operation, unusable: &Unusable, reason: &mut Option<String>) -> Option<Step> {
    let (image, id) = (view.image, operation.id);
    let outcome = match &operation.definition.goal {
        Goal::Decommission { node } => {
            let others = image.voters.keys().filter(|voter| *voter != node).count();
            let (is_voter, needs_voter) =
                (image.voters.contains_key(node), others < operation.definition.voters as usize);
            // A dead voter goes first, because it would make the majority of a larger quorum harder to reach.
            if is_voter && (!needs_voter || image.is_fenced(*node) && others > 0) {
                return Some(Step::RemoveVoter(id, *node));
            }
            if let Some(successor) = vote_successor(image, *node).filter(|_| needs_voter) {
                let directory_id = image.brokers[&successor].directories.first().copied().unwrap_or_default();
                return Some(Step::AddVoter(id, successor, Voter { directory_id, address: String::new() }));
            }
            if let Some(down) = vote_candidates(image, *node).find(|it| needs_voter && unusable.recent.contains(it)) {
                *reason = Some(down_reason(down));
                return None;
            }
            if is_voter {
                return Some(Step::RemoveVoter(id, *node));
            }
            needs_voter.then(|| format!("No node could take over the vote, so the quorum has {others} voter(s)."))
        }
        Goal::SetReplicas { topics, .. } if topics.iter().all(|name| image.topic(name).is_none()) => {
            return Some(end(view, operation, OperationState::Failed, Some("The topics were deleted.".to_owned())));
        }
        Goal::Rebalance => {
            view.down_nodes().first().map(|node| format!("Node {node} is down. Rebalance again when it is back."))
        }
        Goal::SetReplicas { .. } | Goal::Drain { .. } => None,
    };
    Some(end(view, operation, OperationState::Done, outcome))
}
