//! The input of a diagnosis. `None` or an empty collection means that a fact is unknown or was not needed.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::controller::operations::api::{BalanceReport, Goal, NodeLoad, OperationStatus};
use engine::coordinator::{CoordinatorKind, partition_of};

use crate::admin::groups::GroupDescription;
use crate::admin::metadata::TopicPartition;
use crate::admin::transactions::OpenTransaction;

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub controller: Controller,
    pub nodes: BTreeMap<i32, NodeFacts>,
    /// The partitions that matter for the subject.
    pub partitions: BTreeMap<TopicPartition, PartitionFacts>,
    /// The number of partitions of `__consumer_offsets`.
    pub group_partitions: usize,
    pub groups: Vec<GroupFacts>,
    /// The running operations.
    pub operations: Vec<OperationStatus>,
    pub balance: Option<BalanceReport>,
    /// The time between the earlier and the current state of replicas and groups.
    pub observed: Duration,
    /// The longest time between two commits of a healthy consumer.
    pub commit_interval: Duration,
    /// The wall-clock time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// One sentence for each kind of fact that could not be read.
    pub unknown: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Controller {
    Active,
    /// No controller responds, so the metadata cannot change and does not show recent failures.
    Missing,
    #[default]
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct NodeFacts {
    /// The client address. `None` for a controller that is not a broker, and for a broker that is not registered.
    pub address: Option<String>,
    pub is_fenced: bool,
    /// True if the node responds to this client.
    pub is_reachable: bool,
    /// True if the active controller has just heard from the node.
    pub is_heard: bool,
    /// The time since the active controller last heard from the node.
    pub silent_ms: Option<u64>,
    pub is_voter: bool,
    /// True for a voter that runs on a new disk, which has no vote.
    pub has_lost_vote: bool,
    /// True if the broker rejects all produce requests, because its disks are full or failing.
    pub rejects_writes: bool,
    pub stalled_cores: Vec<usize>,
    pub dirs: Vec<DirFacts>,
}

#[derive(Debug, Default)]
pub(super) struct DirFacts {
    pub path: String,
    pub is_offline: bool,
    /// The free and the total bytes of the file system.
    pub space: Option<(i64, i64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    Up,
    /// The cluster considers the node up, but this client cannot reach it.
    Unreachable,
    /// The node runs, but the controller considers it down.
    Fenced,
    Down,
}

#[derive(Debug, Default)]
pub(super) struct PartitionFacts {
    pub leader: Option<i32>,
    /// The preferred leader comes first.
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
    /// The replicas on a fenced broker or in an offline directory.
    pub offline: Vec<i32>,
    /// The replicas that have all committed records: the ISR and the ELR. Read only for an offline partition.
    pub electable: Option<Vec<i32>>,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
    /// True if an operation moves the partition. The replicas that it adds do not raise the minimum ISR size.
    pub keeps_min_isr: bool,
    /// The configured `min.insync.replicas`.
    pub min_isr: Option<usize>,
    pub logs: BTreeMap<i32, LogFacts>,
    pub transactions: Vec<OpenTransaction>,
}

/// One replica's log.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogFacts {
    pub size_bytes: i64,
    /// The size [`Facts::observed`] ago.
    pub earlier_size_bytes: Option<i64>,
    /// The offsets by which the replica is behind the last high watermark that it received.
    pub offset_lag: i64,
    /// The limit on the replica's catching up by Kafka's throttle configs, in bytes per second.
    pub throttle: Option<u64>,
}

#[derive(Debug)]
pub(super) struct GroupFacts {
    pub name: String,
    /// The reason is given if the coordinator does not respond.
    pub current: Result<GroupDescription, String>,
    /// The group [`Facts::observed`] ago.
    pub earlier: Option<GroupDescription>,
}

impl PartitionFacts {
    /// Returns the smallest ISR with which the partition accepts `acks=all`. It never exceeds the number of replicas.
    pub(super) fn effective_min_isr(&self) -> Option<usize> {
        Some(self.min_isr?.min(self.replicas.len() - if self.keeps_min_isr { self.adding.len() } else { 0 }))
    }

    pub(super) fn is_below_min_isr(&self) -> bool {
        self.effective_min_isr().is_some_and(|min| self.isr.len() < min)
    }

    /// Returns the replicas outside the ISR, without those that a move is adding.
    pub(super) fn out_of_sync(&self) -> Vec<i32> {
        self.replicas.iter().copied().filter(|id| !self.isr.contains(id) && !self.adding.contains(id)).collect()
    }

    pub(super) fn is_moving(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }
}

impl Facts {
    /// Returns the time from which an unconsumed record or an open transaction counts as old. The committed offset of
    /// a healthy consumer is up to one commit interval behind.
    pub(super) fn long_delay(&self) -> Duration {
        2 * self.commit_interval
    }

    pub(super) fn state(&self, id: i32) -> NodeState {
        let Some(node) = self.nodes.get(&id) else { return NodeState::Down };
        match (node.is_fenced, node.is_reachable) {
            _ if node.address.is_none() && node.is_heard => NodeState::Up,
            _ if node.address.is_none() => NodeState::Down,
            (false, true) => NodeState::Up,
            (true, true) => NodeState::Fenced,
            (false, false) if node.is_heard || self.controller == Controller::Unknown => NodeState::Unreachable,
            (_, false) => NodeState::Down,
        }
    }

    pub(super) fn is_up(&self, id: i32) -> bool {
        self.state(id) == NodeState::Up
    }

    /// Returns the ids of the brokers that are up.
    pub(super) fn live_brokers(&self) -> Vec<i32> {
        self.nodes.iter().filter(|(id, node)| node.address.is_some() && self.is_up(**id)).map(|(id, _)| *id).collect()
    }

    pub(super) fn load(&self, id: i32) -> Option<&NodeLoad> {
        self.balance.as_ref()?.nodes.iter().find(|it| it.node == id)
    }

    pub(super) fn is_drained(&self, id: i32) -> bool {
        self.load(id).is_some_and(|it| it.is_drained)
    }

    pub(super) fn decommission_of(&self, id: i32) -> Option<&OperationStatus> {
        self.operations.iter().find(|it| it.goal == Goal::Decommission { node: id })
    }

    /// Returns the partition of `__consumer_offsets` whose leader coordinates `group`.
    pub(super) fn coordinator_partition(&self, group: &str) -> TopicPartition {
        TopicPartition::new(CoordinatorKind::Group.topic(), partition_of(group, self.group_partitions))
    }
}
