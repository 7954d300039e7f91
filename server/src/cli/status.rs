//! The `corelog cluster status` command.

use super::args::ClientArgs;
use super::explain::verdict;
use super::operations::progress_text;
use super::outcome::{Outcome, health};
use super::output::{at_least, note, or_dash, table};
use crate::admin::ErrorKind;
use crate::admin::explain::facts::NodeState;
use crate::admin::status::{ClusterStatus, NodeStatus, ReassignmentProgress, UnhealthyPartition};

/// Maximum number of unhealthy partitions listed in the table.
const MAX_LISTED_PARTITIONS: usize = 20;

/// Prints the status. Returns success if the cluster is healthy, and otherwise the exit status 3.
pub(super) fn show(client: &ClientArgs) -> Outcome {
    let status = client.connect()?.cluster_status()?;
    if let Some(error) = &status.controller_error {
        note(&format!("corelog: cannot describe the controller quorum, so this status may be stale: {error}"));
    }
    client.print(&status, |it| format!("{}\n\n{}", render(it), verdict(&it.explanation, client.cluster.given())));
    status.missing.map_or(health(status.healthy), |error| Err(error.into()))
}

fn render(status: &ClusterStatus) -> String {
    let controller = match (status.controller, status.controller_epoch, status.metadata_offset) {
        (Some(id), Some(epoch), Some(offset)) => {
            format!("controller {id} in epoch {epoch}, metadata at offset {offset}")
        }
        _ if status.controller_error.as_ref().is_some_and(|error| error.kind == ErrorKind::Denied) => {
            "the controller is hidden, because it needs Describe on the cluster".to_owned()
        }
        _ => "no controller is reachable".to_owned(),
    };
    let head =
        ["NODE", "ROLES", "STATE", "ADDRESS", "RACK", "LEADS", "REPLICAS", "REPLICA LAG", "METADATA LAG", "SIZE"];
    let row = |it: &NodeStatus| {
        let roles = it.roles.join(",");
        let slowness = it.slowness.as_ref().map_or("", |it| if it.is_degraded { ",degraded" } else { ",slow" });
        let state = format!("{}{}{slowness}", it.state.name(), if it.is_drained { ",drained" } else { "" });
        let leads = or_dash((it.state == NodeState::Up || !status.is_metadata_stale).then_some(it.leads));
        let replicas = it.replicas.to_string();
        let (id, address, rack) = (it.id.to_string(), or_dash(it.address.as_ref()), or_dash(it.rack.as_ref()));
        [
            id,
            roles,
            state,
            address,
            rack,
            leads,
            replicas,
            or_dash(it.replica_lag.as_ref()),
            or_dash(it.metadata_lag.as_ref()),
            or_dash(it.size_bytes.map(units::size)),
        ]
    };
    let ClusterStatus { cluster_id, partitions, .. } = status;
    let [under_replicated, under_min_isr, leaderless] =
        [status.under_replicated, status.under_min_isr, status.leaderless]
            .map(|count| at_least(count, status.is_metadata_stale));
    let mut parts = vec![
        format!("Cluster {cluster_id}: {controller}{}", version_line(status)),
        table(head, status.nodes.iter().map(row)),
        format!(
            "Partitions: {partitions}; under-replicated {under_replicated}, below min ISR {under_min_isr}, offline {leaderless}"
        ),
    ];
    if !status.unhealthy_partitions.is_empty() {
        let row = |it: &UnhealthyPartition| {
            let (name, epoch) = (format!("{}-{}", it.topic, it.partition), it.leader_epoch.to_string());
            [name, or_dash(it.leader.as_ref()), epoch, format!("{:?}", it.replicas), format!("{:?}", it.isr)]
        };
        parts.push(table(
            ["PARTITION", "LEADER", "EPOCH", "REPLICAS", "ISR"],
            status.unhealthy_partitions.iter().take(MAX_LISTED_PARTITIONS).map(row),
        ));
    }
    if status.unhealthy_partitions.len() > MAX_LISTED_PARTITIONS {
        parts.push(format!(
            "And {} more unhealthy partitions; use --json to list them all.",
            status.unhealthy_partitions.len() - MAX_LISTED_PARTITIONS
        ));
    }
    parts.extend(status.operations.iter().map(|it| {
        let reason = it.reason.as_ref().map_or(String::new(), |reason| format!(" {reason}"));
        format!("Operation {}, the {}: {}.{reason}", it.id, it.goal, progress_text(it))
    }));
    parts.extend(reassignment_line(status).filter(|_| !status.operations.iter().any(|it| it.goal.moves_data())));
    parts.extend((!status.advice.is_empty()).then(|| status.advice.join("\n")));
    parts.join("\n\n")
}

/// Describes the finalized version and the progress of an upgrade, on a new line.
fn version_line(status: &ClusterStatus) -> String {
    let Some(version) = status.version else { return String::new() };
    let brokers = || status.nodes.iter().filter(|node| node.address.is_some());
    let newest = brokers().filter_map(|node| node.max_version).max().unwrap_or(version);
    let behind: Vec<i32> = brokers().filter(|node| node.max_version != Some(newest)).map(|node| node.id).collect();
    match behind.is_empty() {
        _ if newest <= version => format!("\ncorelog.version {version}"),
        true => format!(
            "\ncorelog.version {version}; all brokers support {newest}, see `corelog cluster upgrade --to {newest}`"
        ),
        false => format!("\ncorelog.version {version}; brokers {behind:?} are down or do not support {newest} yet"),
    }
}

fn reassignment_line(status: &ClusterStatus) -> Option<String> {
    let sum = |bytes: fn(&ReassignmentProgress) -> i64| status.reassignments.iter().map(bytes).sum::<i64>() as f64;
    let (copied, total) = (sum(|it| it.copied_bytes), sum(|it| it.total_bytes));
    let (count, mib) = (status.reassignments.len(), f64::from(1 << 20));
    let progress = match status.reassignments.iter().any(|it| it.is_partial) {
        true => "the copied size is unknown".to_owned(),
        false => format!("copied {:.1} of {:.1} MiB", copied / mib, total / mib),
    };
    (count > 0).then(|| format!("Reassignments in progress: {count}; {progress}"))
}
