//! Reports the progress of operations.

use std::collections::BTreeMap;

use engine_metadata::operations::{ActiveMove, Goal, Operation, OperationState, Work};
use engine_runtime::ids::PartitionId;

use super::api::{OperationList, OperationStatus, PartitionMove, Started};
use super::planning::Leaderships;
use super::{View, target_of};

/// The part of a running operation's status that only the active controller's memory holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Note {
    /// See [`OperationStatus::rate`].
    pub rate: Option<u64>,
    /// The reason why the operation is waiting.
    pub reason: Option<String>,
}

/// The notes on the running operations, by id.
pub(crate) type Notes = BTreeMap<u64, Note>;

impl View<'_> {
    /// Returns a move's bytes less those that its new replicas still miss. Records that arrive during the move thus do
    /// not count, as for the throttle.
    fn copied_bytes(&self, id: PartitionId, it: &ActiveMove) -> u64 {
        let state = &self.image.topics[&id.topic_id].partitions[id.partition as usize];
        let bytes = self.loads.partition_bytes(id, state);
        let missing = |broker: &i32| match self.loads.replica_bytes(*broker, id) {
            // The reports may be missing, as after a failover.
            0 => it.bytes / state.adding.len() as u64,
            copied => bytes.saturating_sub(copied),
        };
        it.bytes.saturating_sub(state.adding.iter().filter(|broker| !state.isr.contains(broker)).map(missing).sum())
    }

    /// Returns the moves in progress, each with its copied bytes.
    fn moving(&self) -> impl Iterator<Item = (PartitionId, &ActiveMove, u64)> {
        self.image.operations.moves.iter().map(|(&(topic_id, partition), it)| {
            let id = PartitionId { topic_id, partition };
            (id, it, self.copied_bytes(id, it))
        })
    }

    /// Returns the work that the running operation with data to move has yet to do.
    pub(crate) fn work_left(&self) -> Work {
        let queued = self.image.operations.moving_data().map(|it| it.progress.queued).unwrap_or_default();
        self.moving()
            .fold(queued, |sum, (_, it, copied)| Work { moves: sum.moves + 1, bytes: sum.bytes + it.bytes - copied })
    }

    /// Returns a sentence about the handovers of `leader` whose ISR can spare no member, if it has any. A stuck
    /// follower holds up only those, because it leaves the other ISRs (handover H10 and H11).
    fn handover_wait(&self, leader: i32) -> Option<String> {
        let mut waiting = self.image.nominations.of(leader).filter(|id| {
            let topic = &self.image.topics[&id.topic_id];
            let state = &topic.partitions[id.partition as usize];
            state.isr.len() <= state.effective_min_isr(self.image.min_insync_replicas(topic))
        });
        let name = self.name(waiting.next()?);
        Some(format!(
            "{} partition(s), such as {name}, wait until every in-sync replica has their last records, because \
             min.insync.replicas needs them all. `corelog explain node {leader}` names the replica that is behind.",
            1 + waiting.count()
        ))
    }

    /// Describes `operation`.
    pub(crate) async fn status(
        &self,
        Operation { id, definition, progress }: &Operation,
        notes: &Notes,
    ) -> OperationStatus {
        let is_running = !progress.state.is_finished();
        let Note { rate, reason } = notes.get(id).filter(|_| is_running).cloned().unwrap_or_default();
        let mut status = OperationStatus {
            id: *id,
            goal: definition.goal.clone(),
            is_automatic: definition.cause.is_some(),
            state: progress.state,
            started_ms: definition.started_ms,
            ended_ms: (!is_running).then_some(progress.ended_ms),
            throttle: progress.throttle,
            moves_done: progress.done.moves,
            moves_total: progress.done.moves + progress.queued.moves,
            bytes_done: progress.done.bytes,
            bytes_total: progress.done.bytes + progress.queued.bytes,
            rate,
            seconds_left: None,
            reason: reason.or_else(|| progress.outcome.clone()),
            moving: Vec::new(),
        };
        if is_running && status.reason.is_none() {
            status.reason = definition.goal.node().and_then(|node| self.handover_wait(node));
        }
        match definition.goal {
            _ if !is_running => {}
            Goal::Drain { node } => {
                let mut led = Leaderships::default();
                self.for_each_partition(|_, id, state| {
                    if state.leader == node {
                        led.add(self.image, id, state);
                    }
                })
                .await;
                status.moves_done = status.moves_total.saturating_sub(led.movable + led.blocked.0);
            }
            _ => {
                for (id, it, bytes_done) in self.moving() {
                    let topic = &self.image.topics[&id.topic_id];
                    let (from, to) = (it.from.clone(), target_of(&topic.partitions[id.partition as usize]));
                    let (topic, partition) = (topic.name.clone(), id.partition);
                    status.moving.push(PartitionMove { topic, partition, from, to, bytes: it.bytes, bytes_done });
                    status.moves_total += 1;
                    status.bytes_total += it.bytes;
                    status.bytes_done += bytes_done;
                }
                let bytes_left = status.bytes_total - status.bytes_done;
                status.seconds_left = rate.filter(|rate| *rate > 0).map(|rate| bytes_left.div_ceil(rate));
            }
        }
        status
    }

    /// Describes all operations in the metadata.
    pub(crate) async fn list(&self, notes: &Notes) -> OperationList {
        let mut operations = Vec::new();
        for operation in self.image.operations.all.values().rev() {
            operations.push(self.status(operation, notes).await);
        }
        OperationList { operations, other_reassignments: self.other_reassignments().await }
    }

    /// Returns the result of starting an operation whose plan is empty. Such an operation is not recorded, and has id 0.
    pub(crate) fn nothing_to_do(&self, goal: Goal) -> Started {
        let operation = OperationStatus {
            id: 0,
            goal,
            is_automatic: false,
            state: OperationState::Done,
            started_ms: self.now_ms,
            ended_ms: Some(self.now_ms),
            throttle: 0,
            moves_done: 0,
            moves_total: 0,
            bytes_done: 0,
            bytes_total: 0,
            rate: None,
            seconds_left: None,
            reason: Some("Nothing had to move.".to_owned()),
            moving: Vec::new(),
        };
        Started { is_attached: false, operation }
    }
}
