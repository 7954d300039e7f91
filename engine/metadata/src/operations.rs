//! The durable state of cluster operations: drains, decommissions, rebalances and changes of the replica count.
//!
//! The log holds the goal of an operation and the moves in progress, but never the whole plan. The state therefore stays
//! small however many partitions have to move. `engine/docs/operations.md` has the design.
//!
//! Invariants: at most one unfinished operation moves data, and every move belongs to that operation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use engine_runtime::link::field::{fields, variants};
use serde::{Deserialize, Serialize};
use wire::protocol::Uuid;

use crate::Map;
use crate::image::MetadataImage;
use crate::partitions::PartitionState;

/// The number of finished operations that the metadata keeps.
pub const MAX_FINISHED: usize = 16;

/// The purpose of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// Moves all leaderships away from a node, and bars new replicas from it (KIP-1066).
    Drain {
        /// The node id.
        node: i32,
    },
    /// Moves all replicas and the vote away from a node, and unregisters it.
    Decommission {
        /// The node id.
        node: i32,
    },
    /// Evens out the bytes and the leaders of the nodes.
    Rebalance,
    /// Changes the replication factor of topics.
    SetReplicas {
        /// The names of the topics.
        topics: Vec<String>,
        /// The new number of replicas of each partition.
        replicas: u16,
    },
}
variants!(Goal {
    1 => Drain { node },
    2 => Decommission { node },
    3 => Rebalance,
    4 => SetReplicas { topics, replicas },
});

impl Goal {
    /// Returns false for a drain, which moves only leaderships.
    pub fn moves_data(&self) -> bool {
        !matches!(self, Goal::Drain { .. })
    }

    /// Sorts the topics and removes duplicates, so that equal goals compare as equal.
    pub fn normalized(mut self) -> Goal {
        if let Goal::SetReplicas { topics, .. } = &mut self {
            topics.sort_unstable();
            topics.dedup();
        }
        self
    }

    /// Returns the node that is drained or decommissioned.
    pub fn node(&self) -> Option<i32> {
        match self {
            Goal::Drain { node } | Goal::Decommission { node } => Some(*node),
            Goal::Rebalance | Goal::SetReplicas { .. } => None,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::Drain { node } => write!(out, "drain of node {node}"),
            Goal::Decommission { node } => write!(out, "decommission of node {node}"),
            Goal::Rebalance => write!(out, "rebalance"),
            Goal::SetReplicas { topics, replicas } => {
                let plural = if *replicas == 1 { "" } else { "s" };
                match &topics[..] {
                    [topic] => write!(out, "change of topic {topic} to {replicas} replica{plural}"),
                    _ => write!(out, "change of {} topics to {replicas} replica{plural}", topics.len()),
                }
            }
        }
    }
}

/// The stage of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// The operation is working or waiting.
    #[default]
    Running,
    /// The operation has reached its goal.
    Done,
    /// The operation was cancelled. Its finished moves remain, and the others were reverted.
    Cancelled,
    /// The goal can no longer be reached, for example because the node was unregistered.
    Failed,
}
variants!(OperationState { 0 => Running, 1 => Done, 2 => Cancelled, 3 => Failed });

impl OperationState {
    /// Returns true if the operation has ended.
    pub fn is_finished(self) -> bool {
        self != OperationState::Running
    }
}

/// The part of an operation that never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// The purpose of the operation.
    pub goal: Goal,
    /// The reason why the automatic balancer started the operation, or `None` if an operator did.
    pub cause: Option<String>,
    /// When the operation started, in milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// For the decommission of a voter, the number of voters at the start. Otherwise 0.
    pub voters: u32,
}
fields!(Definition { goal, cause, started_ms, voters });

/// An amount of work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// The number of partitions. A drain counts leaderships.
    pub moves: u64,
    /// The bytes to copy.
    pub bytes: u64,
}
fields!(Work { moves, bytes });

/// The part of an operation that changes while it runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Whether the operation is running, and otherwise how it ended.
    pub state: OperationState,
    /// The bytes per second that each broker may send, and receive, for the moves. 0 means no limit.
    pub throttle: u64,
    /// The finished moves.
    pub done: Work,
    /// The planned moves that have not started.
    pub queued: Work,
    /// True once a decommission has changed the voters. It can then no longer be cancelled.
    pub has_changed_voters: bool,
    /// When the operation ended, in milliseconds since the Unix epoch. 0 while it runs.
    pub ended_ms: i64,
    /// A sentence on how the operation ended.
    pub outcome: Option<String>,
}
fields!(Progress { state, throttle, done, queued, has_changed_voters, ended_ms, outcome });

/// A running or finished operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The id, which is greater than that of every earlier operation.
    pub id: u64,
    /// The goal and the origin.
    pub definition: Arc<Definition>,
    /// The state and the counters.
    pub progress: Progress,
}

/// Marks a partition's reassignment as the work of an operation. The target is in the partition's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveMove {
    /// The replicas before the move, in the order that a cancellation restores.
    pub from: Vec<i32>,
    /// The bytes to copy, as estimated at the start.
    pub bytes: u64,
}
fields!(ActiveMove { from, bytes });

/// The lasting effect of a finished operation on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeMode {
    /// The node gets no new replicas, and leads a partition only if no other replica can.
    Drained,
    /// The node id may not register.
    Decommissioned,
}
variants!(NodeMode { 1 => Drained, 2 => Decommissioned });

/// The cluster's operations, and the marks that they and operators have left on nodes and partitions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Operations {
    /// The running operations and the last [`MAX_FINISHED`] finished ones, by id.
    pub all: Arc<BTreeMap<u64, Operation>>,
    /// The moves in progress, by topic id and partition index. A move stays here briefly after it has completed.
    pub moves: Map<(Uuid, i32), ActiveMove>,
    /// The drained and the decommissioned nodes, by id.
    pub modes: Arc<BTreeMap<i32, NodeMode>>,
    /// The indexes of the partitions whose replicas an operator has chosen, by topic id.
    pub pinned: Map<Uuid, Arc<BTreeSet<i32>>>,
    /// The nodes that a running drain or decommission is emptying. Derived from `all`.
    emptying: Vec<i32>,
}

impl Operations {
    /// Returns the unfinished operations, oldest first.
    pub fn running(&self) -> impl Iterator<Item = &Operation> {
        self.all.values().filter(|operation| !operation.progress.state.is_finished())
    }

    /// Returns the unfinished operation with this goal.
    pub fn running_with(&self, goal: &Goal) -> Option<&Operation> {
        self.running().find(|operation| operation.definition.goal == *goal)
    }

    /// Returns the unfinished operation that moves data.
    pub fn moving_data(&self) -> Option<&Operation> {
        self.running().find(|operation| operation.definition.goal.moves_data())
    }

    /// Returns true if `node` is drained, or is being drained or decommissioned.
    pub fn is_drained(&self, node: i32) -> bool {
        self.emptying.contains(&node) || self.modes.get(&node) == Some(&NodeMode::Drained)
    }

    /// Returns true if `node` has been decommissioned.
    pub fn is_decommissioned(&self, node: i32) -> bool {
        self.modes.get(&node) == Some(&NodeMode::Decommissioned)
    }

    /// Returns true if an operator has chosen the partition's replicas.
    pub fn is_pinned(&self, topic_id: Uuid, partition: i32) -> bool {
        self.pinned.get(&topic_id).is_some_and(|partitions| partitions.contains(&partition))
    }

    /// Returns the id for the next operation.
    pub fn next_id(&self) -> u64 {
        self.all.keys().next_back().map_or(1, |last| last + 1)
    }

    pub(super) fn add(&mut self, id: u64, definition: &Definition) {
        let operation = Operation { id, definition: Arc::new(definition.clone()), progress: Progress::default() };
        Arc::make_mut(&mut self.all).insert(id, operation);
        self.update_emptying();
    }

    /// Returns false if there is no such operation.
    pub(super) fn set_progress(&mut self, id: u64, progress: &Progress) -> bool {
        let all = Arc::make_mut(&mut self.all);
        let Some(operation) = all.get_mut(&id) else { return false };
        operation.progress = progress.clone();
        // An operation that has just ended stays even if it is the oldest, because a client is waiting for its result.
        let others = all.values().filter(|other| other.id != id && other.progress.state.is_finished());
        let others: Vec<u64> = others.map(|other| other.id).collect();
        if progress.state.is_finished() && others.len() >= MAX_FINISHED {
            all.remove(&others[0]);
        }
        self.update_emptying();
        true
    }

    fn update_emptying(&mut self) {
        self.emptying = self.running().filter_map(|operation| operation.definition.goal.node()).collect();
    }

    pub(super) fn set_mode(&mut self, node: i32, mode: Option<NodeMode>) {
        match mode {
            Some(mode) => Arc::make_mut(&mut self.modes).insert(node, mode),
            None => Arc::make_mut(&mut self.modes).remove(&node),
        };
    }

    pub(super) fn pin(&mut self, topic_id: Uuid, partitions: &[i32]) {
        match self.pinned.get_mut(&topic_id) {
            Some(pinned) => Arc::make_mut(pinned).extend(partitions),
            None => self.pinned.insert_mut(topic_id, Arc::new(partitions.iter().copied().collect())),
        }
    }

    pub(super) fn remove_topic(&mut self, topic_id: Uuid) {
        self.pinned.remove_mut(&topic_id);
        let moves: Vec<_> = self.moves.range((topic_id, 0)..=(topic_id, i32::MAX)).map(|(key, _)| *key).collect();
        for key in moves {
            self.moves.remove_mut(&key);
        }
    }
}

/// Returns true if the partition does not depend on the replicas that are being added: none of them can be elected, or
/// all other replicas are in sync.
pub fn can_revert(image: &MetadataImage, state: &PartitionState) -> bool {
    let mut old = state.replicas.iter().filter(|replica| !state.adding.contains(replica));
    old.all(|replica| state.isr.contains(replica) && !image.is_fenced(*replica))
        || state.electable().all(|replica| !state.adding.contains(&replica))
}
