//! The health of a cluster from [summaries](super::summary), cheap enough to be read every few seconds.

use std::time::Duration;

use corelog_broker::stats::summary::{NodeUsage, PartitionCounts};
use serde::Serialize;

use super::client::AdminClient;
use super::error::{AdminResult, ErrorKind};
use super::routing::in_parallel;
use super::status::{ClusterStatus, Nodes, brokers_of};
use super::units::count;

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
    /// The reasons why the cluster is not healthy, as clauses.
    pub problems: Vec<String>,
    /// False if the caller has no Describe on the cluster. The controller and the load are then unknown.
    pub may_describe_cluster: bool,
    /// True if the responding node enforces ACLs.
    pub has_authorizer: bool,
    /// The id of the active controller.
    pub controller: Option<i32>,
    pub topics: usize,
    pub counts: PartitionCounts,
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
    /// `up`, `fenced`, `unresponsive` (for the controller) or `unreachable` (for the responding node).
    pub state: &'static str,
    /// True if the node is drained or is being decommissioned.
    pub is_drained: bool,
    /// The advertised address of the caller's listener.
    pub address: Option<String>,
    pub rack: Option<String>,
    /// The number of partitions that the node leads.
    pub leaders: usize,
    pub replicas: usize,
    /// Null unless the node is a broker that has responded.
    pub usage: Option<NodeUsage>,
}

impl AdminClient {
    /// Reads the overview. It has the cores of the node `with_cores_of` only.
    pub(crate) fn overview(&self, with_cores_of: Option<i32>) -> AdminResult<Overview> {
        let (cluster, totals) = (self.cluster()?, self.totals()?);
        let (is_allowed, hurried) = (totals.may_describe_cluster, self.with_timeout(NODE_TIMEOUT));
        let (mut status, mut nodes, mut warnings): (_, Nodes, _) =
            (ClusterStatus::default(), brokers_of(cluster.brokers), Vec::new());
        if is_allowed {
            match hurried.quorum() {
                Ok(quorum) => status.add_quorum(&quorum, &mut nodes),
                Err(error) if error.kind == ErrorKind::Overloaded => return Err(error),
                Err(error) => status.controller_error = Some(error),
            }
        }
        let brokers = nodes.values().filter(|node| is_allowed && node.state == "up" && node.address.is_some());
        let mut usages =
            in_parallel(brokers.map(|node| node.id), |id| hurried.node_usage(*id, with_cores_of == Some(*id)));
        let mut failures = Vec::new();
        for (id, usage) in &usages {
            let node = nodes.get_mut(id).expect("the id comes from the map");
            match usage {
                Ok(usage) => {
                    failures.extend(usage.rejects_writes.then(|| format!("node {id} cannot write to its disks")));
                    failures
                        .extend(usage.stalled_cores.iter().map(|core| format!("core {core} of node {id} is stalled")));
                }
                Err(error)
                    if matches!(error.kind, ErrorKind::Unreachable | ErrorKind::Timeout) && !node.is_responsive =>
                {
                    node.state = "unreachable";
                }
                Err(error) => warnings.push(format!("The load of node {id} is unknown: {error}")),
            }
        }
        let PartitionCounts { partitions, leaderless, under_replicated, under_min_isr } = totals.counts;
        let nodes = nodes.into_values().collect();
        let status = ClusterStatus { nodes, leaderless, under_replicated, under_min_isr, ..status };
        let problems = [status.find_problems(), failures].concat();
        let (node_count, partitions) = (count(status.nodes.len(), "node"), count(partitions, "partition"));
        let summary = match &problems[..] {
            [] if is_allowed => format!("The cluster is healthy, with {node_count} and {partitions}."),
            [] => format!("No problem is visible in {node_count} and the {partitions} that you may describe."),
            [only] => format!("The cluster needs attention: {only}."),
            [first @ .., last] if first.len() < 3 => {
                format!("The cluster needs attention: {} and {last}.", first.join(", "))
            }
            _ => format!(
                "The cluster needs attention: {}, and {} more problems.",
                problems[..2].join(", "),
                problems.len() - 2
            ),
        };
        let nodes = status.nodes.into_iter().map(|node| {
            let own = totals.nodes.get(&node.id).copied().unwrap_or_default();
            NodeOverview {
                id: node.id,
                roles: node.roles,
                state: node.state,
                is_drained: own.is_drained,
                address: node.address,
                rack: node.rack,
                leaders: own.leaders,
                replicas: own.replicas,
                usage: usages.remove(&node.id).and_then(Result::ok),
            }
        });
        Ok(Overview {
            cluster_id: cluster.cluster_id,
            healthy: problems.is_empty(),
            summary,
            problems,
            may_describe_cluster: is_allowed,
            has_authorizer: totals.has_authorizer,
            controller: status.controller,
            topics: totals.topics,
            counts: totals.counts,
            nodes: nodes.collect(),
            warnings,
        })
    }
}
