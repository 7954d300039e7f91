//! The input of a diagnosis. `None` or an empty collection means that a fact is unknown or was not needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corelog_broker::stats::report::{FetchMemoryReport, ProducerMemoryReport, SecurityReport, StorageFaults};
use corelog_broker::stats::summary::{Marks, NodeConditions, PartitionCounts, Slowness};
use engine::mirror::api::{MirrorStatus, TopicStatus};
use engine_control::controller::operations::api::{BalanceReport, Goal, NodeLoad, OperationStatus};
use engine_coordinator::{CoordinatorKind, partition_of};
use serde::Serialize;

use crate::admin::groups::GroupDescription;
use crate::admin::metadata::{BrokerInfo, TopicPartition};
use crate::admin::quorum::Quorum;
use crate::admin::transactions::OpenTransaction;

/// The times from which a delay counts as a problem.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Thresholds {
    /// The usual time between two commits of a consumer. A group that is behind is observed for this long.
    pub commit_interval: Duration,
    /// The time without progress after which a consumer, a transaction or a node counts as stuck or lost.
    pub stuck_after: Duration,
}

impl Default for Thresholds {
    /// A little more than Kafka's `auto.commit.interval.ms`, and twice its `max.poll.interval.ms`.
    fn default() -> Thresholds {
        Thresholds { commit_interval: Duration::from_secs(6), stuck_after: Duration::from_mins(10) }
    }
}

#[derive(Debug, Default)]
pub(in crate::admin) struct Facts {
    pub controller: Controller,
    pub nodes: BTreeMap<i32, NodeFacts>,
    pub conditions: NodeConditions,
    /// The partitions that matter for the subject.
    pub partitions: BTreeMap<TopicPartition, PartitionFacts>,
    /// The counts of all partitions, if those were not read one by one.
    pub counts: Option<PartitionCounts>,
    /// The number of partitions of `__consumer_offsets`.
    pub group_partitions: usize,
    pub groups: Vec<GroupFacts>,
    /// Positions of groups that only transaction markers and aborted records separate from the last stable offset.
    /// Many clients never commit past those.
    pub stable_positions: BTreeSet<(TopicPartition, i64)>,
    /// The consumers that a quota has stopped for a part of [`Facts::observed`], by client id and IP address.
    pub throttled: BTreeMap<(String, String), Throttle>,
    /// True if the caller may not see whether quotas stop consumers.
    pub are_throttles_hidden: bool,
    /// The running operations.
    pub operations: Vec<OperationStatus>,
    pub balance: Option<BalanceReport>,
    /// All mirrors for the cluster. For a topic or a partition, the mirror of which it is a copy.
    pub mirrors: Vec<MirrorFacts>,
    /// The topics of `partitions` that have `read.only=true`.
    pub read_only_topics: BTreeSet<String>,
    /// The time between the earlier and the current state of replicas and groups.
    pub observed: Duration,
    pub thresholds: Thresholds,
    /// The wall-clock time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// One sentence for each kind of fact that could not be read.
    pub unknown: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::admin) enum Controller {
    Active,
    /// No controller responds, so the metadata cannot change and does not show recent failures.
    Missing,
    #[default]
    Unknown,
}

#[derive(Debug, Default)]
pub(in crate::admin) struct NodeFacts {
    /// The client address. `None` for a controller that is not a broker, and for a broker that is not registered.
    pub address: Option<String>,
    pub rack: Option<String>,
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
    /// True if the broker reports that it should vote but cannot.
    pub expects_vote: bool,
    /// Whether the broker enforces ACLs.
    pub has_authorizer: Option<bool>,
    pub listeners_without_signing_keys: Vec<String>,
    pub security: SecurityReport,
    /// The finalized level of `corelog.version`, as the broker knows it.
    pub level: Option<i16>,
    pub faults: StorageFaults,
    pub producer_memory: ProducerMemoryReport,
    pub fetch_memory: FetchMemoryReport,
    pub stalled_cores: Vec<usize>,
    /// A directory on each disk that is at its IOPS limit, and that limit.
    pub iops_limits: Vec<(String, u64)>,
    /// A directory on a disk that is saturated by writing records twice, and its bytes per second.
    pub writing_twice_limit: Option<(String, u64)>,
    pub dirs: Vec<DirFacts>,
    /// The number of replicas outside their ISR, if the partitions were not read one by one.
    pub out_of_sync: Option<usize>,
}

#[derive(Debug, Default)]
pub(in crate::admin) struct DirFacts {
    pub path: String,
    pub is_offline: bool,
    /// The free and the total bytes of the file system.
    pub space: Option<(i64, i64)>,
    /// The size of each topic's replicas in bytes. Empty if only one topic was read.
    pub topic_bytes: BTreeMap<String, i64>,
}

/// The state of a node, as all tools name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeState {
    /// The node runs and takes part in the cluster.
    Up,
    /// The cluster considers the node up, but this client cannot reach it.
    Unreachable,
    /// The node runs, but the controller considers it down.
    Fenced,
    /// Neither this client nor the controller can reach the node.
    Down,
}

impl NodeState {
    pub(crate) fn name(self) -> &'static str {
        match self {
            NodeState::Up => "up",
            NodeState::Unreachable => "unreachable",
            NodeState::Fenced => "fenced",
            NodeState::Down => "down",
        }
    }
}

impl NodeFacts {
    /// Returns true for a broker that is down, starting or stopping.
    pub(super) fn is_closed(&self) -> bool {
        self.is_fenced && !self.is_reachable
    }

    pub(in crate::admin) fn roles(&self) -> Vec<&'static str> {
        let controller = if self.has_lost_vote { "controller(lost disk)" } else { "controller" };
        self.address.iter().map(|_| "broker").chain(self.is_voter.then_some(controller)).collect()
    }
}

#[derive(Debug, Default)]
pub(in crate::admin) struct PartitionFacts {
    pub leader: Option<i32>,
    /// The preferred leader comes first.
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
    /// The replicas on a fenced broker or in an offline directory.
    pub offline: Vec<i32>,
    /// The replicas that have all committed records: the ISR and the ELR. Read only for an offline partition.
    pub electable: Option<Vec<i32>>,
    /// Read only for an offline partition.
    pub marks: Marks,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
    /// True if an operation moves the partition. The replicas that it adds do not raise the minimum ISR size.
    pub keeps_min_isr: bool,
    /// The configured `min.insync.replicas`.
    pub min_isr: Option<usize>,
    pub logs: BTreeMap<i32, LogFacts>,
    /// Read only below the minimum ISR size.
    pub latest_offset: Option<LatestOffset>,
    /// True if the remote tier waits for an adoption.
    pub is_frozen: bool,
    pub transactions: Vec<OpenTransaction>,
}

/// A leader's response to a consumer that asks for the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::admin) enum LatestOffset {
    HighWatermark(i64),
    /// The high watermark is below the start of the leader's epoch, so an earlier leader may have given a higher one.
    Unavailable,
}

/// One replica's log.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::admin) struct LogFacts {
    pub size_bytes: i64,
    /// The size [`Facts::observed`] ago.
    pub earlier_size_bytes: Option<i64>,
    /// The offset after the last record. Read only for the candidate of an unclean election.
    pub end_offset: Option<i64>,
    /// The offsets by which the replica is behind the last high watermark that it received.
    pub offset_lag: i64,
    /// The limit on the replica's catching up by Kafka's throttle configs, in bytes per second.
    pub throttle: Option<u64>,
}

#[derive(Debug)]
pub(in crate::admin) struct GroupFacts {
    pub name: String,
    /// The reason is given if the coordinator does not respond.
    pub current: Result<GroupDescription, String>,
    /// The group [`Facts::observed`] ago.
    pub earlier: Option<GroupDescription>,
}

/// The effect of a quota on a consumer.
#[derive(Debug, Clone)]
pub(in crate::admin) struct Throttle {
    /// The share of the time for which a broker has not read the consumer's requests, from 0 to 1.
    pub share: f64,
    /// Each limit that applies to the consumer's fetches, as a phrase. Empty if the caller may not see the quotas.
    pub limits: Vec<String>,
}

#[derive(Debug)]
pub(in crate::admin) struct MirrorFacts {
    pub status: MirrorStatus,
    /// The topic of the subject. `None` if the subject is the cluster.
    pub topic: Option<TopicStatus>,
}

impl PartitionFacts {
    /// Returns the smallest ISR with which the partition accepts `acks=all`. It never exceeds the number of replicas.
    pub(in crate::admin) fn effective_min_isr(&self) -> Option<usize> {
        Some(self.min_isr?.min(self.replicas.len() - if self.keeps_min_isr { self.adding.len() } else { 0 }))
    }

    pub(in crate::admin) fn is_below_min_isr(&self) -> bool {
        self.effective_min_isr().is_some_and(|min| self.isr.len() < min)
    }

    /// Returns the replicas outside the ISR, without those that a move is adding.
    pub(in crate::admin) fn out_of_sync(&self) -> Vec<i32> {
        self.replicas.iter().copied().filter(|id| !self.isr.contains(id) && !self.adding.contains(id)).collect()
    }

    pub(in crate::admin) fn is_moving(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }
}

impl Facts {
    /// Returns the time from which an unconsumed record or an open transaction counts as old. The committed offset of
    /// a healthy consumer is up to one commit interval behind.
    pub(in crate::admin) fn long_delay(&self) -> Duration {
        2 * self.thresholds.commit_interval
    }

    /// Returns true if a state that has lasted for `ms` counts as stuck.
    pub(in crate::admin) fn is_stuck_after(&self, ms: u64) -> bool {
        Duration::from_millis(ms) >= self.thresholds.stuck_after
    }

    /// Returns true if the controller has heard from a node too recently to think of it as lost.
    pub(in crate::admin) fn may_be_restarting(&self, id: i32) -> bool {
        self.nodes.get(&id).and_then(|node| node.silent_ms).is_some_and(|ms| !self.is_stuck_after(ms))
    }

    pub(in crate::admin) fn add_brokers(&mut self, brokers: Vec<BrokerInfo>) {
        for BrokerInfo { id, address, rack, is_fenced } in brokers {
            self.nodes.insert(id, NodeFacts { address: Some(address), rack, is_fenced, ..NodeFacts::default() });
        }
    }

    /// Returns the brokers that are fenced and accept no clients. Only the controller can tell whether they run.
    pub(in crate::admin) fn closed_brokers(&self) -> Vec<i32> {
        self.nodes.iter().filter(|(_, node)| node.is_closed()).map(|(id, _)| *id).collect()
    }

    /// Adds the view of the active controller.
    pub(in crate::admin) fn add_quorum(&mut self, quorum: &Quorum) {
        self.controller = Controller::Active;
        for it in &quorum.nodes {
            // An observer that has fallen silent and is no broker has left the cluster.
            if it.is_voter || it.is_responsive || self.nodes.contains_key(&it.id) {
                let node = self.nodes.entry(it.id).or_default();
                node.is_voter |= it.is_voter;
                node.is_heard |= it.is_responsive;
                node.has_lost_vote |= it.is_voter && !it.is_responsive && quorum.observer(it.id).is_some();
                node.silent_ms = node.silent_ms.into_iter().chain(it.silent_ms).min();
            }
        }
    }

    pub(in crate::admin) fn state(&self, id: i32) -> NodeState {
        let Some(node) = self.nodes.get(&id) else { return NodeState::Down };
        match (node.is_fenced, node.is_reachable) {
            _ if node.address.is_none() && node.is_heard => NodeState::Up,
            _ if node.address.is_none() => NodeState::Down,
            (false, true) => NodeState::Up,
            (true, true) => NodeState::Fenced,
            (true, false) if node.is_heard => NodeState::Fenced,
            (false, false) if node.is_heard || self.controller == Controller::Unknown => NodeState::Unreachable,
            (_, false) => NodeState::Down,
        }
    }

    /// Returns true if the leaders and ISRs in the metadata may not show a failure: no controller is active, or a broker
    /// has fallen silent and is not fenced yet.
    pub(in crate::admin) fn is_metadata_stale(&self) -> bool {
        let is_silent = |it: &NodeFacts| it.address.is_some() && !it.is_fenced && !it.is_reachable && !it.is_heard;
        self.controller == Controller::Missing || self.nodes.values().any(is_silent)
    }

    pub(in crate::admin) fn is_up(&self, id: i32) -> bool {
        self.state(id) == NodeState::Up
    }

    /// Returns the state of a slow or degraded node. The metadata keeps that state for a node that has stopped, where
    /// it no longer matters.
    pub(in crate::admin) fn slowness(&self, id: i32) -> Option<&Slowness> {
        let has_stopped = || self.state(id) == NodeState::Down && self.nodes.get(&id).is_none_or(|it| it.is_fenced);
        self.conditions.slow.get(&id).filter(|it| it.recovers_in_ms.is_some() || !has_stopped())
    }

    pub(in crate::admin) fn is_degraded(&self, id: i32) -> bool {
        self.slowness(id).is_some_and(|it| it.is_degraded)
    }

    /// Returns true if node `id` is up, and has not announced its shutdown.
    pub(in crate::admin) fn keeps_running(&self, id: i32) -> bool {
        self.is_up(id) && !self.conditions.stopping.contains(&id)
    }

    /// Returns the ids of the brokers that are up.
    pub(in crate::admin) fn live_brokers(&self) -> Vec<i32> {
        self.nodes.iter().filter(|(id, node)| node.address.is_some() && self.is_up(**id)).map(|(id, _)| *id).collect()
    }

    pub(in crate::admin) fn load(&self, id: i32) -> Option<&NodeLoad> {
        self.balance.as_ref()?.nodes.iter().find(|it| it.node == id)
    }

    pub(in crate::admin) fn is_drained(&self, id: i32) -> bool {
        self.load(id).is_some_and(|it| it.is_drained)
    }

    pub(in crate::admin) fn decommission_of(&self, id: i32) -> Option<&OperationStatus> {
        self.operations.iter().find(|it| it.goal == Goal::Decommission { node: id })
    }

    /// Returns the partition of `__consumer_offsets` whose leader coordinates `group`.
    pub(in crate::admin) fn coordinator_partition(&self, group: &str) -> TopicPartition {
        TopicPartition::new(CoordinatorKind::Group.topic(), partition_of(group, self.group_partitions))
    }
}
