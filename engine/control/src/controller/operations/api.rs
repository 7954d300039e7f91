//! The requests and responses of the CorelogOperations API (key 2001). Both travel as JSON.
//!
//! Sizes are in bytes, rates in bytes per second, and times in milliseconds since the Unix epoch. Every list has a
//! bounded length, so a response stays small however many partitions the cluster has.

use serde::{Deserialize, Serialize};

pub use engine_metadata::operations::{Goal, OperationState};

/// The maximum number of moves that a [`Plan`] or an [`OperationStatus`] lists.
pub const MAX_LISTED_MOVES: usize = 1_000;
/// The maximum number of topics whose replica count one operation changes.
pub const MAX_TOPICS: usize = 1_000;
/// The maximum size of a request's JSON.
pub const MAX_REQUEST_BYTES: usize = 512 << 10;

/// Encodes a request or a response.
pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the types of this API have no maps or floats, so they always serialize")
}

/// A request to the active controller. Each variant names the type of its response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationsRequest {
    /// Lists the running operations and the last finished ones: [`OperationList`].
    List,
    /// Describes the load of each node, and whether a rebalance would help: [`BalanceReport`].
    Balance,
    /// Plans an operation and changes nothing: [`Plan`]. Fails in the same cases as `Start`.
    Plan {
        /// The purpose of the operation.
        goal: Goal,
        /// The rate at which each node sends and receives moving replicas. `None` selects the cluster's default.
        throttle: Option<u64>,
    },
    /// Starts an operation, or attaches to the running one with the same goal: [`Started`].
    Start {
        /// The purpose of the operation.
        goal: Goal,
        /// As in `Plan`. When attaching, a value replaces the throttle of the running operation.
        throttle: Option<u64>,
    },
    /// Cancels an operation: [`OperationStatus`]. Repeating the request is harmless.
    Cancel {
        /// The id of the operation.
        id: u64,
    },
    /// Changes the throttle of a running operation: [`OperationStatus`].
    SetThrottle {
        /// The id of the operation.
        id: u64,
        /// The new rate, or 0 for no limit.
        throttle: u64,
    },
    /// Lets a drained node lead and receive replicas again: `bool`, false if the node was not drained. For a
    /// decommissioned node, allows its id to register again.
    Undrain {
        /// The node id.
        node: i32,
    },
    /// Takes a drained node out of every ISR that can spare it, until the drain ends: `null`.
    LeaveIsr {
        /// The node id.
        node: i32,
    },
}

impl OperationsRequest {
    /// Returns a description for the audit log, or `None` if the request changes nothing.
    pub fn change(&self) -> Option<String> {
        match self {
            OperationsRequest::List | OperationsRequest::Balance | OperationsRequest::Plan { .. } => None,
            OperationsRequest::Start { goal, .. } => Some(format!("start the {goal}")),
            OperationsRequest::Cancel { id } => Some(format!("cancel operation {id}")),
            OperationsRequest::SetThrottle { id, throttle } => {
                Some(format!("set the throttle of operation {id} to {throttle} bytes per second"))
            }
            OperationsRequest::Undrain { node } => Some(format!("undrain node {node}")),
            OperationsRequest::LeaveIsr { node } => Some(format!("take node {node} out of its ISRs")),
        }
    }
}

/// The changes that an operation would make if it started now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The number of partitions whose set of replicas changes.
    pub move_count: u64,
    /// The number of replicas to copy.
    pub replica_count: u64,
    /// The total size of the replicas to copy.
    pub bytes: u64,
    /// The number of partitions that only get another leader.
    pub leader_changes: u64,
    /// The first [`MAX_LISTED_MOVES`] moves.
    pub moves: Vec<PartitionMove>,
    /// The effect on each registered node.
    pub nodes: Vec<NodeChange>,
    /// The rate at which each node sends and receives moving replicas, or 0 for no limit.
    pub throttle: u64,
    /// The time that the busiest node needs at the throttle. `None` without a throttle.
    pub estimated_seconds: Option<u64>,
    /// True if a decommission removes a voter of the metadata quorum.
    pub removes_vote: bool,
    /// The node that becomes a voter in place of the decommissioned one.
    pub vote_goes_to: Option<i32>,
    /// Sentences that the operator should read before starting.
    pub warnings: Vec<String>,
    /// The id of the running operation with this goal, to which `Start` would attach. The plan covers its remainder.
    pub running: Option<u64>,
}

/// A change of one partition's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMove {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The replicas before the move.
    pub from: Vec<i32>,
    /// The replicas after the move, preferred leader first.
    pub to: Vec<i32>,
    /// The bytes to copy, summed over the new replicas.
    pub bytes: u64,
    /// The part of `bytes` that has been copied.
    pub bytes_done: u64,
}

/// The effect of a plan on one node. Each pair is the value before and after.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeChange {
    /// The node id.
    pub node: i32,
    /// The number of replicas on the node.
    pub replicas: (u64, u64),
    /// The number of partitions that the node leads.
    pub leaders: (u64, u64),
    /// The total size of the node's replicas.
    pub bytes: (u64, u64),
    /// The bytes that the node receives.
    pub incoming_bytes: u64,
}

/// The result of `Start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// True if the operation was already running.
    pub is_attached: bool,
    /// The operation. One that has nothing to do is already finished, and has the id 0.
    pub operation: OperationStatus,
}

/// The cluster's operations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationList {
    /// The running operations and the last finished ones, newest first.
    pub operations: Vec<OperationStatus>,
    /// The number of partitions with a reassignment that belongs to no operation.
    pub other_reassignments: u64,
}

/// The progress of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStatus {
    /// The id, which increases with each operation of the cluster.
    pub id: u64,
    /// The purpose of the operation.
    pub goal: Goal,
    /// True if the automatic balancer started the operation.
    pub is_automatic: bool,
    /// Whether the operation is running, and otherwise how it ended.
    pub state: OperationState,
    /// When the operation started.
    pub started_ms: i64,
    /// When the operation ended.
    pub ended_ms: Option<i64>,
    /// The rate at which each node sends and receives moving replicas, or 0 for no limit.
    pub throttle: u64,
    /// The number of finished moves. A drain counts leaderships.
    pub moves_done: u64,
    /// The number of finished and remaining moves. It changes if the operation has to plan again.
    pub moves_total: u64,
    /// The bytes copied, including those of unfinished moves.
    pub bytes_done: u64,
    /// The bytes copied and still to copy. A move counts with the size that its partition had at its start.
    pub bytes_total: u64,
    /// The rate at which the remaining bytes have recently decreased. `None` until that is known.
    pub rate: Option<u64>,
    /// The estimated time until all bytes are copied.
    pub seconds_left: Option<u64>,
    /// A sentence on why a running operation is waiting, or on how a finished one ended.
    pub reason: Option<String>,
    /// The moves in progress, at most [`MAX_LISTED_MOVES`].
    pub moving: Vec<PartitionMove>,
}

/// The distribution of replicas over the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalanceReport {
    /// The registered brokers, by id.
    pub nodes: Vec<NodeLoad>,
    /// The ids of decommissioned nodes, which cannot register again until they are undrained.
    pub decommissioned: Vec<i32>,
    /// True if the load is uneven and `corelog cluster rebalance` would improve it.
    pub is_skewed: bool,
    /// One sentence for each empty, overloaded or underloaded node. Empty unless `is_skewed`.
    pub findings: Vec<String>,
    /// True if `auto.balancer.enable` is set.
    pub is_automatic: bool,
    /// The reason why the automatic balancer is on but starts no moves.
    pub paused: Option<String>,
    /// The ids of the running operations.
    pub running: Vec<u64>,
}

/// The load of one broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The node id.
    pub node: i32,
    /// The node's `broker.rack`.
    pub rack: Option<String>,
    /// False if the node is fenced.
    pub is_alive: bool,
    /// True if the node is drained or is being decommissioned.
    pub is_drained: bool,
    /// True if the node is a voter of the metadata quorum.
    pub is_voter: bool,
    /// The number of replicas on the node.
    pub replicas: u64,
    /// The number of partitions that the node leads.
    pub leaders: u64,
    /// The total size of the node's replicas.
    pub bytes: u64,
    /// The capacity of the node's data directories. `None` if the node has not reported it.
    pub disk_bytes: Option<u64>,
    /// The free space in the node's data directories. `None` if the node has not reported it.
    pub free_bytes: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<OperationsRequest>("the requests")
            .with::<Plan>("the response to plan")
            .with::<Started>("the response to start")
            .with::<OperationList>("the response to list")
            .with::<BalanceReport>("the response to balance")
            .check("api-operations");
    }
}
