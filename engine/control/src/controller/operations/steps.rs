//! Turns the steps of an operation into metadata records.
//!
//! A step may come from an outdated plan or from a deposed controller, and may be repeated. Each step is therefore
//! checked against the current image, and has no effect where it no longer applies.
//!
//! Invariants: replicas change only through ordinary reassignments, which remove a replica only after the new ones are
//! in sync. A move is reverted only if the partition does not depend on its new replicas.
//! Only a drained node has [`BrokerCondition::LeavesIsr`]: the entry that ends the drain also ends the condition.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::brokers::Voter;
use engine_metadata::degraded::BrokerCondition;
use engine_metadata::handovers::Demotion;
use engine_metadata::operations::can_revert;
use engine_metadata::operations::{ActiveMove, Definition, Goal, NodeMode, Operation, OperationState, Progress, Work};
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::ids::PartitionId;
use engine_runtime::stats::ForcedElectionReason;
use wire::protocol::ApiError;

use super::checks::{self, invalid};
use super::{MAX_MOVES, can_take_over, target_of};
use crate::controller::brokers::{PARTITIONS_PER_COST, change_partitions};
use crate::controller::handovers::NominationLimit;
use crate::controller::partition_change::{PartitionChange, has_pending_removal};
use crate::controller::{Context, voters};

/// A planned change of one partition's replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The partition to change.
    pub id: PartitionId,
    /// The replicas that the plan assumes. The move is skipped if the partition has others.
    pub from: Vec<i32>,
    /// The new replicas, preferred leader first.
    pub to: Vec<i32>,
    /// The bytes to copy, summed over the new replicas.
    pub bytes: u64,
}

impl Move {
    /// Returns the brokers that get a replica.
    pub fn added(&self) -> impl Iterator<Item = i32> {
        self.to.iter().copied().filter(|broker| !self.from.contains(broker))
    }
}

/// One durable step of an operation. Only the active controller itself requests steps. Times are in milliseconds since
/// the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Records a new operation, unless an operation with this goal is running.
    Start {
        /// The purpose of the operation.
        goal: Goal,
        /// The automatic balancer's reason, or `None` for an operator's request.
        cause: Option<String>,
        /// See [`Progress::throttle`].
        throttle: u64,
        /// The size of the plan.
        queued: Work,
        /// The current time.
        now_ms: i64,
    },
    /// Counts the completed moves, and then starts and reverts others.
    Advance {
        /// The id of the operation.
        id: u64,
        /// The moves to start.
        start: Vec<Move>,
        /// The moves to revert, because they cannot complete.
        revert: BTreeSet<PartitionId>,
        /// The rest of the plan.
        queued: Work,
    },
    /// Moves leaderships from drained nodes to in-sync replicas on other nodes.
    MoveLeaders,
    /// Adds a voter in place of the node that the operation with this id decommissions.
    AddVoter(u64, i32, Voter),
    /// Removes the vote of the node that the operation with this id decommissions.
    RemoveVoter(u64, i32),
    /// Ends an operation, and reverts its moves in progress.
    End {
        /// The id of the operation.
        id: u64,
        /// The result. It must not be `Running`.
        state: OperationState,
        /// See [`Progress::outcome`].
        outcome: Option<String>,
        /// The current time.
        now_ms: i64,
    },
    /// Sets the throttle of the operation with this id.
    SetThrottle(u64, u64),
    /// Ends the drain of a node, or lets a decommissioned node register again. The second field is the current time.
    Undrain(i32, i64),
    /// Degrades a drained node until its drain ends.
    LeaveIsr(i32),
}

impl Step {
    /// Returns the id of the running operation that the step belongs to.
    pub(crate) fn operation(&self) -> Option<u64> {
        match self {
            Step::Advance { id, .. }
            | Step::AddVoter(id, ..)
            | Step::RemoveVoter(id, _)
            | Step::End { id, .. }
            | Step::SetThrottle(id, _) => Some(*id),
            Step::Start { .. } | Step::MoveLeaders | Step::Undrain(..) | Step::LeaveIsr(_) => None,
        }
    }
}

/// Adds the records of `step` to `context`. Adds none if it fails.
pub(in crate::controller) async fn apply(context: &mut Context<'_>, step: &Step) -> Result<(), ApiError> {
    let image = context.image;
    match step {
        Step::Start { goal, cause, throttle, queued, now_ms } => {
            // An operator's rebalance replaces an automatic one.
            if image.operations.running_with(goal).is_some_and(|it| it.definition.cause.is_none() || cause.is_some()) {
                return Ok(());
            }
            checks::check_start(image, goal, cause.is_some())?;
            let id = image.operations.next_id();
            if let Some(automatic) = image.operations.moving_data().filter(|_| goal.moves_data()) {
                let outcome = Some(format!("Operation {id}, the {goal}, has replaced it."));
                record_end(context, automatic, OperationState::Cancelled, outcome, *now_ms);
            }
            let is_voter = matches!(goal, Goal::Decommission { node } if image.voters.contains_key(node));
            let voters = if is_voter { image.voters.len() as u32 } else { 0 };
            let definition = Definition { goal: goal.clone(), cause: cause.clone(), started_ms: *now_ms, voters };
            let progress = Progress { throttle: *throttle, queued: *queued, ..Progress::default() };
            context.records.push(MetadataRecord::Operation { id, definition });
            context.records.push(MetadataRecord::OperationProgress { id, progress });
        }
        Step::Advance { id, start, revert, queued } => advance(context, running(image, *id)?, start, revert, *queued),
        Step::MoveLeaders => move_leaders(context, &BTreeSet::new()).await,
        Step::AddVoter(id, successor, voter) => {
            let (operation, node) = decommission(image, *id)?;
            if image.voters.keys().filter(|voter| **voter != node).count() < operation.definition.voters as usize {
                voters::add(context, *successor, voter)?;
                set_progress(context, operation, Progress { has_changed_voters: true, ..operation.progress.clone() });
            }
        }
        Step::RemoveVoter(id, _) => {
            let (operation, node) = decommission(image, *id)?;
            if let Some(voter) = image.voters.get(&node) {
                voters::remove(context, node, voter.directory_id)?;
                set_progress(context, operation, Progress { has_changed_voters: true, ..operation.progress.clone() });
            }
        }
        Step::End { id, state, outcome, now_ms } => {
            end(context, running(image, *id)?, *state, outcome.clone(), *now_ms).await?;
        }
        Step::SetThrottle(id, throttle) => {
            let operation = running(image, *id)?;
            set_progress(context, operation, Progress { throttle: *throttle, ..operation.progress.clone() });
        }
        Step::Undrain(node, now_ms) => undrain(context, *node, *now_ms)?,
        Step::LeaveIsr(node) => {
            checks::check_leave_isr(image, *node)?;
            let condition = Some(BrokerCondition::LeavesIsr);
            context.records.push(MetadataRecord::BrokerCondition { id: *node, condition });
        }
    }
    Ok(())
}

fn running(image: &MetadataImage, id: u64) -> Result<&Operation, ApiError> {
    image.operations.running().find(|operation| operation.id == id).ok_or_else(|| checks::not_running(id))
}

/// Returns the running decommission `id` and its node.
fn decommission(image: &MetadataImage, id: u64) -> Result<(&Operation, i32), ApiError> {
    let operation = running(image, id)?;
    match operation.definition.goal {
        Goal::Decommission { node } => Ok((operation, node)),
        _ => Err(invalid(format!("Operation {id} is not a decommission."))),
    }
}

fn set_progress(context: &mut Context<'_>, operation: &Operation, progress: Progress) {
    let is_new = progress != operation.progress;
    context.records.extend(is_new.then_some(MetadataRecord::OperationProgress { id: operation.id, progress }));
}

fn advance(
    context: &mut Context<'_>,
    operation: &Operation,
    start: &[Move],
    revert: &BTreeSet<PartitionId>,
    queued: Work,
) {
    let image = context.image;
    if !operation.definition.goal.moves_data() {
        return;
    }
    let mut progress = Progress { queued, ..operation.progress.clone() };
    let mut active = 0;
    for (&(topic_id, partition), it) in &image.operations.moves {
        let id = PartitionId { topic_id, partition };
        let has_ended = settle(context, id, it, &mut progress.done) || revert.contains(&id) && undo(context, id, it);
        active += usize::from(!has_ended);
    }
    let mut seen = BTreeSet::new();
    let is_allowed = |id: PartitionId| {
        operation.definition.cause.is_none() || !image.operations.is_pinned(id.topic_id, id.partition)
    };
    for planned in start.iter().filter(|it| seen.insert(it.id) && is_allowed(it.id)) {
        match (active < MAX_MOVES).then(|| begin(context, planned)).flatten() {
            Some(Begun::Copying) => active += 1,
            Some(Begun::Complete) => progress.done.moves += 1,
            None => {}
        }
    }
    set_progress(context, operation, progress);
}

/// Returns a partition's state and a builder for its next state. `state` replaces the state in the image.
fn change_of<'i>(image: &'i MetadataImage, id: PartitionId, state: &'i PartitionState) -> PartitionChange<'i> {
    PartitionChange::new(image, state, image.min_insync_replicas(&image.topics[&id.topic_id]))
}

fn state_of_move(image: &MetadataImage, id: PartitionId) -> &PartitionState {
    image.partition(id.topic_id, id.partition).expect("the image removes a move together with its topic")
}

fn push_state(context: &mut Context<'_>, id: PartitionId, state: Option<PartitionState>) {
    let PartitionId { topic_id, partition } = id;
    context.records.extend(state.map(|state| MetadataRecord::Partition { topic_id, partition, state }));
}

fn push_move(context: &mut Context<'_>, PartitionId { topic_id, partition }: PartitionId, state: Option<ActiveMove>) {
    context.records.push(MetadataRecord::Move { topic_id, partition, state });
}

/// If the reassignment of a move has completed, elects the preferred leader, adds the move to `done` and returns true.
fn settle(context: &mut Context<'_>, id: PartitionId, it: &ActiveMove, done: &mut Work) -> bool {
    let (image, state) = (context.image, state_of_move(context.image, id));
    if state.is_being_reassigned() {
        return false;
    }
    if can_take_over(image, state, state.replicas[0]) {
        push_state(context, id, change_of(image, id, state).hand_over_to(state.replicas[0]).build());
    }
    push_move(context, id, None);
    *done = Work { moves: done.moves + 1, bytes: done.bytes.saturating_add(it.bytes) };
    true
}

/// Reverts a move if that is safe, and returns whether it was.
fn undo(context: &mut Context<'_>, id: PartitionId, it: &ActiveMove) -> bool {
    let (image, state) = (context.image, state_of_move(context.image, id));
    let is_safe = can_revert(image, state);
    if is_safe {
        push_state(context, id, change_of(image, id, state).cancel_reassignment().ordered_like(&it.from).build());
        push_move(context, id, None);
    }
    is_safe
}

/// Reverts the move of a partition if a rebalance has started it and that is safe. Returns whether it was reverted.
pub(in crate::controller) fn revert_balancing_move(context: &mut Context<'_>, id: PartitionId) -> bool {
    let operations = &context.image.operations;
    let Some(it) = operations.moves.get(&(id.topic_id, id.partition)) else { return false };
    let state = state_of_move(context.image, id);
    operations.running_with(&Goal::Rebalance).is_some()
        && state.removing.contains(&state.leader)
        && undo(context, id, it)
}

enum Begun {
    Copying,
    /// The move only reordered or removed replicas.
    Complete,
}

/// Starts a move. Returns `None` if it no longer applies.
///
/// A reassignment that an operator has started is replaced. Only a decommission plans such a move.
fn begin(context: &mut Context<'_>, planned: &Move) -> Option<Begun> {
    let (image, id) = (context.image, planned.id);
    let current = image.partition(id.topic_id, id.partition)?;
    let is_usable = |broker| !image.is_fenced(broker) && image.accepts_replicas(broker);
    let is_distinct = !planned.to.is_empty() && BTreeSet::from_iter(&planned.to).len() == planned.to.len();
    let is_current =
        target_of(current) == planned.from && !image.operations.moves.contains_key(&(id.topic_id, id.partition));
    if !is_distinct || !is_current || current.leader == NO_LEADER || !planned.added().all(is_usable) {
        return None;
    }
    let mut reverted = None;
    if current.is_being_reassigned() && can_revert(image, current) {
        reverted = change_of(image, id, current).cancel_reassignment().build();
        push_state(context, id, reverted.clone());
    }
    let before = reverted.as_ref().unwrap_or(current);
    let mut change = change_of(image, id, before).reassigned_to(&planned.to).keeping_min_isr();
    // Otherwise the leadership moves once, when the new replicas are in sync.
    if planned.added().next().is_none() && can_take_over(image, before, planned.to[0]) {
        change = change.hand_over_to(planned.to[0]);
    }
    let after = change.build();
    let is_copying = after.as_ref().unwrap_or(before).is_being_reassigned();
    push_state(context, id, after);
    if is_copying {
        push_move(context, id, Some(ActiveMove { from: before.replicas.clone(), bytes: planned.bytes }));
    }
    Some(if is_copying { Begun::Copying } else { Begun::Complete })
}

/// Spreads leaderships over the brokers. Holds the number of partitions that each broker leads or is about to lead.
pub(in crate::controller) struct Successors(BTreeMap<i32, usize>);

impl Successors {
    pub(in crate::controller) async fn count(context: &Context<'_>) -> Successors {
        let mut leaders = BTreeMap::new();
        for topic in context.image.topics.values() {
            context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
            topic.partitions.iter().for_each(|it| *leaders.entry(it.successor.unwrap_or(it.leader)).or_default() += 1);
        }
        Successors(leaders)
    }

    /// Chooses the ISR member that relieves a leader with `demotion`, among those that pass `is_allowed`.
    pub(in crate::controller) fn choose(
        &mut self,
        image: &MetadataImage,
        state: &PartitionState,
        demotion: Demotion,
        is_allowed: impl Fn(i32) -> bool,
    ) -> Option<i32> {
        let is_candidate = |replica: &i32| is_allowed(*replica) && image.can_relieve(state, demotion, *replica);
        // The periodic election of preferred leaders would move any other choice again.
        let rank = |it: &i32| (image.demotion(*it), *it != state.replicas[0], self.0.get(it).copied().unwrap_or(0));
        let successor = state.replicas.iter().copied().filter(is_candidate).min_by_key(rank)?;
        *self.0.entry(successor).or_default() += 1;
        Some(successor)
    }
}

/// Starts a handover for the partitions that a demoted node leads, to the in-sync replica with the fewest leaderships.
///
/// The brokers in `cut_off` cannot complete a handover, so their elections are forced. They may have removed their
/// healthy followers, so their successor can also come from the ELR (replication R27).
pub(in crate::controller) async fn move_leaders(context: &mut Context<'_>, cut_off: &BTreeSet<i32>) {
    let image = context.image;
    let mut successors = Successors::count(context).await;
    let mut limit = NominationLimit::default();
    let is_connected = |broker: i32| !cut_off.contains(&broker);
    let changes = change_partitions(context, image, image.topics.values(), |_, state, change| {
        let demotion = image.demotion(state.leader);
        if is_connected(state.leader) {
            let is_due = demotion > Demotion::None && state.successor.is_none() && image.is_handover_due(state);
            if !is_due || !limit.admit(image, state.leader) {
                return None;
            }
            return Some(change().hand_over_to(successors.choose(image, state, demotion, is_connected)?));
        }
        if let Some(member) = successors.choose(image, state, demotion.max(Demotion::Degraded), is_connected) {
            return Some(change().force_election(member, is_connected));
        }
        let may_use_elr = !image.is_fenced(state.leader) && !has_pending_removal(image, state);
        let is_eligible =
            |it: &i32| may_use_elr && is_connected(*it) && !image.is_fenced(*it) && !image.is_demoted(*it);
        let member = state.elr.iter().copied().filter(|it| state.can_lead_from_elr(*it)).find(is_eligible)?;
        Some(change().force_election(member, is_connected))
    });
    let changes = changes.await;
    context.add_elections(changes, ForcedElectionReason::CutOff, |before| !is_connected(before.leader));
}

async fn end(
    context: &mut Context<'_>,
    operation: &Operation,
    state: OperationState,
    outcome: Option<String>,
    now_ms: i64,
) -> Result<(), ApiError> {
    let (image, goal) = (context.image, &operation.definition.goal);
    match (state, goal) {
        (OperationState::Running, _) => return Err(invalid("An operation cannot end as running.".to_owned())),
        (OperationState::Cancelled, _) if operation.progress.has_changed_voters => {
            return Err(invalid(format!(
                "The {goal} has moved all replicas and changed the voters, so it can no longer be cancelled. Let it \
                 finish."
            )));
        }
        (OperationState::Done, Goal::Drain { node }) => {
            let record = MetadataRecord::NodeMode { id: *node, mode: Some(NodeMode::Drained) };
            context.records.extend(image.brokers.contains_key(node).then_some(record));
        }
        (OperationState::Done, Goal::Decommission { node }) => {
            let mut is_needed = image.voters.contains_key(node);
            for topic in image.topics.values() {
                context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                is_needed |= topic.partitions.iter().any(|state| state.replicas.contains(node));
            }
            if is_needed {
                return Err(invalid(format!("Node {node} still has a replica or a vote.")));
            }
            // A broker without replicas is in no ISR, so it need not be fenced first.
            let is_registered = image.brokers.contains_key(node);
            context.records.extend(is_registered.then_some(MetadataRecord::UnregisterBroker { id: *node }));
            context.records.push(MetadataRecord::NodeMode { id: *node, mode: Some(NodeMode::Decommissioned) });
        }
        (_, Goal::Drain { node } | Goal::Decommission { node }) => {
            let mut others = image.operations.running().filter(|other| other.id != operation.id);
            let stays_drained = image.operations.modes.contains_key(node)
                || others.any(|other| other.definition.goal.node() == Some(*node));
            if !stays_drained {
                readmit_to_isrs(context, *node);
            }
        }
        _ => {}
    }
    record_end(context, operation, state, outcome, now_ms);
    Ok(())
}

/// Ends an operation and all its moves. A move that cannot be reverted continues as an ordinary reassignment.
fn record_end(
    context: &mut Context<'_>,
    operation: &Operation,
    state: OperationState,
    mut outcome: Option<String>,
    now_ms: i64,
) {
    let (image, mut progress, mut continuing) = (context.image, operation.progress.clone(), 0);
    for (&(topic_id, partition), it) in image.operations.moves.iter().filter(|_| operation.definition.goal.moves_data())
    {
        let id = PartitionId { topic_id, partition };
        if !settle(context, id, it, &mut progress.done) {
            progress.queued = Work { moves: progress.queued.moves + 1, bytes: progress.queued.bytes + it.bytes };
            if !undo(context, id, it) {
                push_move(context, id, None);
                continuing += 1;
            }
        }
    }
    if continuing > 0 {
        let note = format!(
            "{continuing} reassignment(s) continue, because a new replica stands in for an old one that is not in sync."
        );
        outcome = Some(outcome.map_or(note.clone(), |outcome| format!("{outcome} {note}")));
    }
    if state == OperationState::Done {
        if !operation.definition.goal.moves_data() {
            progress.done = progress.queued;
        }
        progress.queued = Work::default();
    }
    set_progress(context, operation, Progress { state, outcome, ended_ms: now_ms, ..progress });
}

/// Ends the effect of [`Step::LeaveIsr`]. Any other condition of `node` stays.
fn readmit_to_isrs(context: &mut Context<'_>, node: i32) {
    if context.image.conditions.get(&node) == Some(&BrokerCondition::LeavesIsr) {
        context.records.push(MetadataRecord::BrokerCondition { id: node, condition: None });
    }
}

fn undrain(context: &mut Context<'_>, node: i32, now_ms: i64) -> Result<(), ApiError> {
    let image = context.image;
    if let Some(operation) = image.operations.running_with(&Goal::Decommission { node }) {
        return Err(checks::conflict(operation));
    }
    if let Some(drain) = image.operations.running_with(&Goal::Drain { node }) {
        record_end(context, drain, OperationState::Cancelled, Some("The node was undrained.".to_owned()), now_ms);
    }
    if image.operations.modes.contains_key(&node) {
        context.records.push(MetadataRecord::NodeMode { id: node, mode: None });
    }
    readmit_to_isrs(context, node);
    if context.records.is_empty() && !image.brokers.contains_key(&node) {
        return Err(checks::unknown_node(image, node));
    }
    Ok(())
}
