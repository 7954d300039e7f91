//! The status of a cluster. It reports as much as it can, even without an active controller or with unreachable
//! brokers.

use corelog_broker::stats::summary::Slowness;
use engine_control::controller::operations::api::OperationStatus;
use serde::Serialize;

use super::client::{AdminClient, Target};
use super::error::{AdminError, AdminResult};
use super::explain::facts::{Controller, Facts, NodeState};
use super::explain::finding::Explanation;
use super::explain::gather::Assessment;
use super::metadata::TopicInfo;
use super::quorum::Quorum;
use super::routing::in_parallel;

#[derive(Debug, Serialize)]
pub(crate) struct ClusterStatus {
    /// The same as for `cluster health`. It is false if that cannot tell.
    pub healthy: bool,
    #[serde(skip)]
    pub explanation: Explanation,
    /// The reason why the health is unknown, although no problem is visible.
    #[serde(skip)]
    pub missing: Option<AdminError>,
    /// The reasons why the cluster is not healthy.
    pub problems: Vec<String>,
    pub cluster_id: String,
    /// The finalized level of `corelog.version`.
    pub version: Option<i16>,
    pub controller: Option<i32>,
    /// The reason why the quorum could not be described. The status may then be stale.
    pub controller_error: Option<AdminError>,
    pub controller_epoch: Option<i32>,
    pub metadata_offset: Option<i64>,
    pub nodes: Vec<NodeStatus>,
    /// True if no controller is active, or if a silent broker is not fenced yet. The leaders and ISRs may then not show
    /// a failure, and the counts of unhealthy partitions may be too low.
    pub is_metadata_stale: bool,
    pub partitions: usize,
    pub under_replicated: usize,
    pub under_min_isr: usize,
    pub leaderless: usize,
    pub unhealthy_partitions: Vec<UnhealthyPartition>,
    pub reassignments: Vec<ReassignmentProgress>,
    /// The running drains, decommissions and other operations, without their lists of moves.
    pub operations: Vec<OperationStatus>,
    /// Sentences on uneven load, ending with the remedy. They do not affect `healthy`.
    pub advice: Vec<String>,
}

/// A partition that is being reassigned.
#[derive(Debug, Serialize)]
pub(crate) struct ReassignmentProgress {
    pub topic: String,
    pub partition: i32,
    pub leader: Option<i32>,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
    /// The size of the replicas that are being added, as far as their brokers respond.
    pub copied_bytes: i64,
    /// The size that those replicas will have together.
    pub total_bytes: i64,
    /// True if both sizes are lower limits, because the leader has not reported its size.
    pub is_partial: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct NodeStatus {
    pub id: i32,
    pub roles: Vec<&'static str>,
    pub state: NodeState,
    /// True if the node is drained or is being decommissioned.
    pub is_drained: bool,
    /// `None` unless the node is slow or degraded.
    pub slowness: Option<Slowness>,
    pub address: Option<String>,
    pub rack: Option<String>,
    pub leads: usize,
    pub replicas: usize,
    /// The size of the node's replicas on its own disks. `None` if the node has not reported all of its directories.
    pub size_bytes: Option<i64>,
    /// Replication lag in offsets, summed over the node's replicas. Each replica's lag is measured against the high
    /// watermark that it last received from its leader. `None` while the metadata is stale, because that leader may be
    /// down.
    pub replica_lag: Option<i64>,
    /// Number of committed metadata entries that the node has not applied.
    pub metadata_lag: Option<i64>,
    /// The highest level of `corelog.version` that the broker supports.
    pub max_version: Option<i16>,
}

#[derive(Debug, Serialize)]
pub(crate) struct UnhealthyPartition {
    pub topic: String,
    pub partition: i32,
    pub leader: Option<i32>,
    pub leader_epoch: i32,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
}

impl AdminClient {
    pub(crate) fn cluster_status(&self) -> AdminResult<ClusterStatus> {
        let Assessment { explanation, mut facts, cluster_id, quorum, topics, essential_error } = self.assess()?;
        if facts.controller == Controller::Missing {
            for id in self.totals().map(|totals| totals.voters).unwrap_or_default() {
                facts.nodes.entry(id).and_modify(|node| node.is_voter = true);
            }
        }
        let missing = essential_error.filter(|_| explanation.healthy);
        let known = quorum.as_ref().ok();
        let partitions = || facts.partitions.values();
        let mut status = ClusterStatus {
            healthy: explanation.healthy && missing.is_none(),
            problems: explanation.problems(),
            explanation,
            missing,
            cluster_id,
            version: self.versions(Target::Any)?.map(|versions| versions.finalized),
            controller: known.map(|it| it.leader),
            controller_epoch: known.map(|it| it.term),
            metadata_offset: known.map(|it| it.end_offset - 1),
            nodes: self.node_statuses(&facts, known),
            is_metadata_stale: facts.is_metadata_stale(),
            partitions: facts.partitions.len(),
            under_replicated: partitions().filter(|it| !it.out_of_sync().is_empty()).count(),
            under_min_isr: partitions().filter(|it| it.is_below_min_isr()).count(),
            leaderless: partitions().filter(|it| it.leader.is_none()).count(),
            unhealthy_partitions: unhealthy_partitions(&facts, topics),
            reassignments: reassignments(&facts),
            operations: Vec::new(),
            advice: Vec::new(),
            controller_error: quorum.err(),
        };
        if status.controller.is_some() {
            status.add_operations(self);
        }
        Ok(status)
    }

    fn node_statuses(&self, facts: &Facts, quorum: Option<&Quorum>) -> Vec<NodeStatus> {
        let reachable = facts.nodes.iter().filter(|(_, node)| node.is_reachable).map(|(id, _)| *id);
        let versions = in_parallel(reachable, |id| self.versions(Target::Broker(*id)).ok().flatten());
        let is_stale = facts.is_metadata_stale();
        let statuses = facts.nodes.iter().map(|(&id, node)| {
            let lags = facts.partitions.values().filter_map(|it| it.logs.get(&id)).map(|log| log.offset_lag);
            let metadata_lag = quorum.and_then(|quorum| {
                let own = quorum.nodes.iter().find(|it| it.id == id && it.is_responsive)?;
                Some((quorum.end_offset - own.end_offset).max(0))
            });
            NodeStatus {
                id,
                roles: node.roles(),
                state: facts.state(id),
                is_drained: false,
                slowness: facts.slowness(id).cloned(),
                address: node.address.clone(),
                rack: node.rack.clone(),
                leads: facts.partitions.values().filter(|it| it.leader == Some(id)).count(),
                replicas: facts.partitions.values().filter(|it| it.replicas.contains(&id)).count(),
                size_bytes: (!node.dirs.is_empty() && node.dirs.iter().all(|dir| !dir.is_offline))
                    .then(|| node.dirs.iter().flat_map(|dir| dir.topic_bytes.values()).sum()),
                replica_lag: (!is_stale && !node.dirs.is_empty()).then(|| lags.sum()),
                metadata_lag,
                max_version: versions.get(&id).copied().flatten().map(|versions| versions.max),
            }
        });
        statuses.collect()
    }
}

/// Returns the leaderless partitions, and then the under-replicated ones with the smallest ISR.
fn unhealthy_partitions(facts: &Facts, topics: Vec<TopicInfo>) -> Vec<UnhealthyPartition> {
    let mut unhealthy = Vec::new();
    for topic in &topics {
        for (id, it) in topic.topic_partitions().zip(&topic.partitions) {
            if it.leader.is_none() || facts.partitions.get(&id).is_some_and(|state| !state.out_of_sync().is_empty()) {
                unhealthy.push(UnhealthyPartition {
                    topic: id.topic,
                    partition: it.partition,
                    leader: it.leader,
                    leader_epoch: it.leader_epoch,
                    replicas: it.replicas.clone(),
                    isr: it.isr.clone(),
                });
            }
        }
    }
    unhealthy.sort_by_key(|it| (it.leader.is_some(), it.isr.len()));
    unhealthy
}

fn reassignments(facts: &Facts) -> Vec<ReassignmentProgress> {
    let moving = facts.partitions.iter().filter(|(_, state)| state.is_moving());
    let progress = moving.map(|(id, state)| {
        let size = |node: &i32| state.logs.get(node).map_or(0, |log| log.size_bytes);
        let full = state.leader.as_ref().map_or(0, size);
        ReassignmentProgress {
            topic: id.topic.clone(),
            partition: id.partition,
            leader: state.leader,
            adding: state.adding.clone(),
            removing: state.removing.clone(),
            copied_bytes: state.adding.iter().map(|node| size(node).min(full)).sum(),
            total_bytes: full * state.adding.len() as i64,
            is_partial: state.leader.is_none_or(|leader| !state.logs.contains_key(&leader)),
        }
    });
    progress.collect()
}

impl ClusterStatus {
    /// Adds what only a Corelog controller knows. It stays unknown if a request fails.
    fn add_operations(&mut self, admin: &AdminClient) {
        let Ok(report) = admin.balance() else { return };
        for node in &mut self.nodes {
            node.is_drained = report.nodes.iter().any(|load| load.node == node.id && load.is_drained);
        }
        if !report.running.is_empty() {
            let running =
                admin.operations().unwrap_or_default().operations.into_iter().filter(|it| !it.state.is_finished());
            self.operations = running.map(|it| OperationStatus { moving: Vec::new(), ..it }).collect();
        }
        if report.is_skewed && !self.operations.iter().any(|it| it.goal.moves_data()) {
            self.advice = report.findings;
            self.advice.extend(report.paused.clone());
            self.advice.push(
                match report.is_automatic && report.paused.is_none() {
                    true => {
                        "The automatic balancer will even out the load. To start now, run `corelog cluster rebalance`."
                    }
                    false => "To even out the load, run `corelog cluster rebalance`.",
                }
                .to_owned(),
            );
        }
    }
}
