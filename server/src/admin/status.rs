//! The status of a cluster. It reports as much as it can, even without an active controller or with unreachable
//! brokers.

use std::collections::{BTreeMap, BTreeSet};

use engine::controller::operations::api::OperationStatus;
use serde::Serialize;

use super::client::{AdminClient, Target};
use super::error::{AdminError, AdminResult};
use super::metadata::{BrokerInfo, TopicInfo};
use super::quorum::Quorum;
use super::routing::in_parallel;

/// The role of a voter that runs on a new disk, which has no vote.
const LOST_DISK: &str = "controller(lost disk)";
const MIN_ISR: &str = "min.insync.replicas";

#[derive(Debug, Default, Serialize)]
pub(crate) struct ClusterStatus {
    pub healthy: bool,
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
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct NodeStatus {
    pub id: i32,
    pub roles: Vec<&'static str>,
    /// `up`, `fenced`, `unresponsive` (for the controller) or `unreachable` (for this client).
    pub state: &'static str,
    /// True if the node is drained or is being decommissioned.
    pub is_drained: bool,
    pub address: Option<String>,
    pub rack: Option<String>,
    pub leads: usize,
    pub replicas: usize,
    /// Replication lag in offsets, summed over the node's replicas. Each replica's lag is measured against the high
    /// watermark that it last received from its leader.
    pub replica_lag: Option<i64>,
    /// Number of committed metadata entries that the node has not applied.
    pub metadata_lag: Option<i64>,
    /// The highest level of `corelog.version` that the broker supports.
    pub max_version: Option<i16>,
    /// True if the active controller has just heard from the node.
    #[serde(skip)]
    pub is_responsive: bool,
    /// The size in bytes of each replica, by topic and partition.
    #[serde(skip)]
    pub sizes: BTreeMap<(String, i32), i64>,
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

pub(super) type Nodes = BTreeMap<i32, NodeStatus>;

/// Returns the status of each broker, as far as the description of the cluster gives it.
pub(super) fn brokers_of(brokers: Vec<BrokerInfo>) -> Nodes {
    let node = |broker: BrokerInfo| NodeStatus {
        id: broker.id,
        roles: vec!["broker"],
        state: if broker.is_fenced { "fenced" } else { "up" },
        address: Some(broker.address),
        rack: broker.rack,
        ..NodeStatus::default()
    };
    brokers.into_iter().map(|broker| (broker.id, node(broker))).collect()
}

impl AdminClient {
    pub(crate) fn cluster_status(&self) -> AdminResult<ClusterStatus> {
        let cluster = self.cluster()?;
        let version = self.versions(Target::Any)?.map(|versions| versions.finalized);
        let mut status = ClusterStatus { cluster_id: cluster.cluster_id, version, ..ClusterStatus::default() };
        let mut nodes = brokers_of(cluster.brokers);
        match self.quorum() {
            Ok(quorum) => {
                status.add_quorum(&quorum, &mut nodes);
                status.add_reassignments(self)?;
                status.add_operations(self, &mut nodes);
            }
            Err(error) => status.controller_error = Some(error),
        }
        status.add_partitions(self.topics()?, &mut nodes);
        status.count_under_min_isr(self)?;
        self.query_brokers(&mut nodes);
        status.add_progress(&nodes);
        status.nodes = nodes.into_values().collect();
        status.problems = status.find_problems();
        status.healthy = status.problems.is_empty();
        Ok(status)
    }

    /// Adds the details that only each broker itself knows. They stay unknown if a request fails.
    ///
    /// Without an active controller, the metadata lists a dead broker as unfenced. A broker that neither this client
    /// nor the controller can reach is therefore reported as unreachable.
    fn query_brokers(&self, nodes: &mut Nodes) {
        let brokers = nodes.values().filter(|node| node.state == "up" && node.address.is_some()).map(|node| node.id);
        let query =
            |id: &i32| self.versions(Target::Broker(*id)).map(|versions| (versions, self.log_dirs_of(*id, None)));
        for (id, response) in in_parallel(brokers, query) {
            let node = nodes.get_mut(&id).expect("the id comes from the map");
            let Ok((versions, dirs)) = response else {
                node.state = if node.is_responsive { node.state } else { "unreachable" };
                continue;
            };
            node.max_version = versions.map(|versions| versions.max);
            let Ok(dirs) = dirs else { continue };
            let replicas: Vec<_> = dirs.into_iter().flat_map(|dir| dir.replicas).filter(|it| !it.is_future).collect();
            node.replica_lag = Some(replicas.iter().map(|it| it.offset_lag).sum());
            node.sizes = replicas.into_iter().map(|it| ((it.topic, it.partition), it.size_bytes)).collect();
        }
    }
}

impl ClusterStatus {
    fn add_reassignments(&mut self, admin: &AdminClient) -> AdminResult<()> {
        self.reassignments.extend(admin.reassignments()?.into_iter().map(|it| ReassignmentProgress {
            topic: it.topic,
            partition: it.partition,
            leader: None,
            adding: it.adding,
            removing: it.removing,
            copied_bytes: 0,
            total_bytes: 0,
        }));
        Ok(())
    }

    /// Adds what only a Corelog controller knows. It stays unknown if a request fails.
    fn add_operations(&mut self, admin: &AdminClient, nodes: &mut Nodes) {
        let Ok(report) = admin.balance() else { return };
        for load in &report.nodes {
            nodes.entry(load.node).and_modify(|node| node.is_drained = load.is_drained);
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

    fn add_progress(&mut self, nodes: &Nodes) {
        for it in &mut self.reassignments {
            let key = (it.topic.clone(), it.partition);
            let size = |id: &i32| nodes.get(id).and_then(|node| node.sizes.get(&key)).copied().unwrap_or(0);
            let full = it.leader.as_ref().map_or(0, size);
            it.total_bytes = full * it.adding.len() as i64;
            it.copied_bytes = it.adding.iter().map(|id| size(id).min(full)).sum();
        }
    }

    pub(super) fn find_problems(&self) -> Vec<String> {
        let no_controller = self.controller_error.is_some().then(|| "no controller is reachable".to_owned());
        let nodes = self.nodes.iter().filter_map(|node| match node.state {
            "up" if node.roles.contains(&LOST_DISK) => {
                Some(format!("node {0} has no vote; run `corelog cluster replace-disk {0}`", node.id))
            }
            "up" => None,
            state => Some(format!("node {} is {state}", node.id)),
        });
        let counts = [
            (self.leaderless, "leaderless"),
            (self.under_min_isr, "under min ISR"),
            (self.under_replicated, "under-replicated"),
        ];
        let partitions = counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, condition)| match count {
            1 => format!("1 partition is {condition}"),
            _ => format!("{count} partitions are {condition}"),
        });
        no_controller.into_iter().chain(nodes).chain(partitions).collect()
    }

    fn add_partitions(&mut self, topics: Vec<TopicInfo>, nodes: &mut Nodes) {
        for TopicInfo { name, partitions, .. } in topics {
            for it in partitions {
                self.partitions += 1;
                if let Some(leader) = it.leader {
                    nodes.entry(leader).and_modify(|node| node.leads += 1);
                }
                for replica in &it.replicas {
                    nodes.entry(*replica).and_modify(|node| node.replicas += 1);
                }
                let moving = self
                    .reassignments
                    .binary_search_by(|other| (&other.topic, other.partition).cmp(&(&name, it.partition)));
                moving.into_iter().for_each(|at| self.reassignments[at].leader = it.leader);
                let adding = moving.map_or(&[][..], |at| &self.reassignments[at].adding);
                // As in the brokers' metrics, a replica that is still being added is not missing.
                let is_under_replicated =
                    engine::metadata::partitions::is_under_replicated(&it.replicas, &it.isr, adding);
                self.under_replicated += usize::from(is_under_replicated);
                self.leaderless += usize::from(it.leader.is_none());
                if is_under_replicated || it.leader.is_none() {
                    self.unhealthy_partitions.push(UnhealthyPartition {
                        topic: name.clone(),
                        partition: it.partition,
                        leader: it.leader,
                        leader_epoch: it.leader_epoch,
                        replicas: it.replicas,
                        isr: it.isr,
                    });
                }
            }
        }
        // Leaderless partitions first, then those with the smallest ISR. The sort is stable.
        self.unhealthy_partitions.sort_by_key(|it| (it.leader.is_some(), it.isr.len()));
    }

    fn count_under_min_isr(&mut self, admin: &AdminClient) -> AdminResult<()> {
        let topics: BTreeSet<&str> = self.unhealthy_partitions.iter().map(|it| it.topic.as_str()).collect();
        let configs = admin.topic_configs(&Vec::from_iter(topics), Some(&[MIN_ISR]))?;
        let min_isr =
            |topic: &str| configs.get(topic)?.as_ref().ok()?.get(MIN_ISR)?.value.as_ref()?.parse::<usize>().ok();
        let is_under = |it: &&UnhealthyPartition| it.isr.len() < min_isr(&it.topic).unwrap_or(1).min(it.replicas.len());
        self.under_min_isr = self.unhealthy_partitions.iter().filter(is_under).count();
        Ok(())
    }

    pub(super) fn add_quorum(&mut self, quorum: &Quorum, nodes: &mut Nodes) {
        (self.controller, self.controller_epoch) = (Some(quorum.leader), Some(quorum.term));
        self.metadata_offset = Some(quorum.end_offset - 1);
        for it in quorum.nodes.iter().filter(|it| it.is_voter || it.is_responsive) {
            let state = if it.is_responsive { "up" } else { "unresponsive" };
            let node = nodes.entry(it.id).or_insert_with(|| NodeStatus { id: it.id, state, ..NodeStatus::default() });
            let is_replaced = !it.is_responsive && quorum.observer(it.id).is_some();
            node.roles.extend(it.is_voter.then_some(if is_replaced { LOST_DISK } else { "controller" }));
            if it.is_responsive {
                node.state = if node.address.is_none() { state } else { node.state };
                (node.is_responsive, node.metadata_lag) = (true, Some((quorum.end_offset - it.end_offset).max(0)));
            }
        }
    }
}
