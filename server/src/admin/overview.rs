//! The health of a cluster from [summaries](super::summary), cheap enough to be read every few seconds.

use std::time::Duration;

use corelog_broker::stats::summary::{NodeUsage, PartitionCounts, Slowness};
use serde::Serialize;
use units::count;

use super::client::AdminClient;
use super::error::{AdminResult, ErrorKind};
use super::explain::command::Subject;
use super::explain::diagnosis::diagnose;
use super::explain::facts::{Controller, Facts, NodeState};
use super::routing::in_parallel;

/// The time for which the overview waits for the controller and for each broker. It matters most when they are down.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a cluster. The counts cover the topics that the caller may describe.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Overview {
    pub cluster_id: String,
    pub healthy: bool,
    /// The health in one sentence.
    pub summary: String,
    /// One sentence for each problem of a node or of the quorum.
    pub problems: Vec<String>,
    /// False if the caller has no Describe on the cluster. The controller and the load are then unknown.
    pub may_describe_cluster: bool,
    /// True if the responding node enforces ACLs.
    pub has_authorizer: bool,
    /// The id of the active controller.
    pub controller: Option<i32>,
    /// Without the internal topics and that of the schema registry.
    pub topics: usize,
    /// The partitions of the topics that `topics` omits. `counts` includes them.
    pub internal_partitions: usize,
    pub counts: PartitionCounts,
    /// True if no controller is active, or if a silent broker is not fenced yet. The leaders and ISRs may then not show
    /// a failure, and the counts of unhealthy partitions may be too low.
    pub is_metadata_stale: bool,
    /// Sorted by id.
    pub nodes: Vec<NodeOverview>,
    /// One sentence for each fact that could not be read.
    pub warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeOverview {
    pub id: i32,
    /// `broker`, `controller` or both.
    pub roles: Vec<&'static str>,
    /// Without an active controller, a dedicated controller counts as `down` even if it runs.
    pub state: NodeState,
    /// True if the node is drained or is being decommissioned.
    pub is_drained: bool,
    /// Null unless the node is slow or degraded, and the caller has Describe on the cluster.
    pub slowness: Option<Slowness>,
    /// The advertised address of the caller's listener.
    pub address: Option<String>,
    pub rack: Option<String>,
    /// The number of partitions that the node leads.
    pub leaders: usize,
    pub replicas: usize,
    /// The number of the node's replicas that are outside their ISR. Their partitions have one copy fewer.
    pub out_of_sync_replicas: usize,
    /// Null unless the node is a broker that has responded.
    pub usage: Option<NodeUsage>,
}

impl AdminClient {
    /// Reads the overview. It has the cores of the node `with_cores_of` only.
    pub(crate) fn overview(&self, with_cores_of: Option<i32>) -> AdminResult<Overview> {
        let cluster = self.cluster()?;
        let totals = self.totals()?;
        let is_allowed = totals.may_describe_cluster;
        let hurried = self.with_timeout(NODE_TIMEOUT);
        let mut facts = Facts { counts: Some(totals.counts), ..Facts::default() };
        facts.add_brokers(cluster.brokers);
        facts.nodes.values_mut().for_each(|node| node.is_reachable = !node.is_fenced);
        if !is_allowed {
            for id in hurried.silent_brokers(facts.live_brokers()) {
                facts.nodes.entry(id).or_default().is_reachable = false;
            }
        }
        let brokers = facts.nodes.keys().copied().filter(|_| is_allowed);
        let mut usages = in_parallel(brokers, |id| hurried.node_usage(*id, with_cores_of == Some(*id)));
        for (id, usage) in &usages {
            let node = facts.nodes.get_mut(id).expect("the id comes from the map");
            node.out_of_sync = totals.nodes.get(id).map(|it| it.out_of_sync);
            match usage {
                Ok(usage) => {
                    node.is_reachable = true;
                    node.faults = usage.faults.clone();
                    node.stalled_cores = usage.stalled_cores.clone();
                }
                Err(error) if node.is_fenced || matches!(error.kind, ErrorKind::Unreachable | ErrorKind::Timeout) => {
                    node.is_reachable = false;
                }
                Err(error) => facts.unknown.push(format!("The load of node {id} is unknown: {error}")),
            }
        }
        if usages.len() > 1 {
            let responsive = usages.iter().filter(|(_, usage)| usage.is_ok()).map(|(id, _)| *id);
            facts.conditions = self.conditions(responsive.collect()).map(|(_, view)| view).unwrap_or_default();
        }
        let mut controller = None;
        match is_allowed.then(|| hurried.quorum_confirming(&facts.closed_brokers())) {
            None => {}
            Some(Ok(quorum)) => {
                facts.add_quorum(&quorum);
                controller = Some(quorum.leader);
            }
            Some(Err(error)) if error.kind == ErrorKind::Overloaded => return Err(error),
            Some(Err(_)) => facts.controller = Controller::Missing,
        }
        let explanation = diagnose(&facts, &Subject::Cluster);
        let problems = explanation.problems();
        let summary = match problems.first() {
            None if explanation.healthy && !is_allowed => format!(
                "No problem is visible in {} and the {} that you may describe.",
                count(facts.nodes.len(), "node"),
                count(totals.counts.partitions, "partition")
            ),
            // Otherwise the summary itself names the worst problem.
            Some(worst) if controller.is_some() && facts.nodes.keys().all(|id| facts.is_up(*id)) => {
                format!("{} {worst}", explanation.summary)
            }
            _ => explanation.summary,
        };
        if facts.controller == Controller::Missing {
            // Only the active controller can tell whether a dedicated controller runs, so the diagnosis omits them.
            for id in &totals.voters {
                facts.nodes.entry(*id).or_default().is_voter = true;
            }
        }
        let nodes = facts.nodes.iter().map(|(&id, node)| {
            let own = totals.nodes.get(&id).copied().unwrap_or_default();
            NodeOverview {
                id,
                roles: node.roles(),
                state: facts.state(id),
                is_drained: own.is_drained,
                slowness: facts.slowness(id).cloned(),
                address: node.address.clone(),
                rack: node.rack.clone(),
                leaders: own.leaders,
                replicas: own.replicas,
                out_of_sync_replicas: own.out_of_sync,
                usage: usages.remove(&id).and_then(Result::ok),
            }
        });
        Ok(Overview {
            cluster_id: cluster.cluster_id,
            healthy: explanation.healthy,
            summary,
            problems,
            may_describe_cluster: is_allowed,
            has_authorizer: totals.has_authorizer,
            controller,
            topics: totals.topics,
            internal_partitions: totals.internal_partitions,
            counts: totals.counts,
            is_metadata_stale: facts.is_metadata_stale(),
            nodes: nodes.collect(),
            warnings: facts.unknown,
        })
    }
}
