//! The `corelog cluster status` command. It reports as much as it can, even without an active controller or with
//! unreachable brokers.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use engine::metadata::brokers::address;
use engine::protocol::messages::describe_cluster::DescribeClusterRequest;
use engine::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use engine::protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use engine::protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use engine::protocol::messages::metadata::MetadataRequest;
use serde::Serialize;

use super::connect::ConnectArgs;
use crate::admin::credentials::Credentials;
use crate::admin::{Admin, Quorum, check_error};

/// Maximum number of unhealthy partitions listed in the table.
const MAX_LISTED_PARTITIONS: usize = 20;
/// The exit status for a cluster that responds but is not healthy.
pub(super) const UNHEALTHY: u8 = 3;
/// The role of a voter that runs on a new disk, which has no vote.
const LOST_DISK: &str = "controller(lost disk)";
/// The config resource type code for topics.
const TOPIC: i8 = 2;

#[derive(Default, Serialize)]
struct Status {
    healthy: bool,
    /// The reasons why the cluster is not healthy.
    problems: Vec<String>,
    cluster_id: String,
    /// The finalized level of `corelog.version`.
    version: Option<i16>,
    controller: Option<i32>,
    controller_epoch: Option<i32>,
    metadata_offset: Option<i64>,
    nodes: Vec<Node>,
    partitions: usize,
    under_replicated: usize,
    under_min_isr: usize,
    leaderless: usize,
    unhealthy_partitions: Vec<Partition>,
    reassignments: Vec<Reassignment>,
}

/// A partition that is being reassigned.
#[derive(Serialize)]
struct Reassignment {
    topic: String,
    partition: i32,
    leader: Option<i32>,
    adding: Vec<i32>,
    removing: Vec<i32>,
    /// The size of the replicas that are being added, as far as their brokers respond.
    copied_bytes: i64,
    /// The size that those replicas will have together.
    total_bytes: i64,
}

#[derive(Default, Serialize)]
struct Node {
    id: i32,
    roles: Vec<&'static str>,
    state: &'static str,
    address: Option<String>,
    rack: Option<String>,
    leads: usize,
    replicas: usize,
    /// Replication lag in offsets, summed over the node's replicas. Each replica's lag is measured against the high
    /// watermark that it last received from its leader.
    replica_lag: Option<i64>,
    /// Number of committed metadata entries that the node has not applied.
    metadata_lag: Option<i64>,
    /// The highest level of `corelog.version` that the broker supports.
    max_version: Option<i16>,
    /// True if the active controller has just heard from the node.
    #[serde(skip)]
    is_responsive: bool,
    /// The size in bytes of each replica, by topic and partition.
    #[serde(skip)]
    sizes: BTreeMap<(String, i32), i64>,
}

#[derive(Serialize)]
struct Partition {
    topic: String,
    partition: i32,
    leader: Option<i32>,
    leader_epoch: i32,
    replicas: Vec<i32>,
    isr: Vec<i32>,
}

type Nodes = BTreeMap<i32, Node>;

/// Prints the status. Returns success if the cluster is healthy, and otherwise the exit status 3.
pub(super) fn show(bootstrap: &ConnectArgs, json: bool) -> Result<ExitCode, String> {
    let (mut admin, mut status, mut nodes) = (bootstrap.connect()?, Status::default(), Nodes::new());
    status.version = admin.versions()?.map(|versions| versions.finalized);
    status.add_brokers(&mut admin, &mut nodes)?;
    match admin.quorum() {
        Ok(quorum) => {
            status.add_quorum(&quorum, &mut nodes);
            status.add_reassignments(&mut admin)?;
        }
        Err(reason) => {
            eprintln!("corelog: cannot describe the controller quorum, so this status may be stale: {reason}")
        }
    }
    status.add_partitions(&mut admin, &mut nodes)?;
    status.count_under_min_isr(&mut admin)?;
    let credentials = bootstrap.credentials()?;
    nodes.values_mut().filter(|node| node.state == "up").for_each(|node| node.query(&credentials));
    status.add_progress(&nodes);
    status.nodes = nodes.into_values().collect();
    status.problems = status.find_problems();
    status.healthy = status.problems.is_empty();
    let text =
        if json { serde_json::to_string(&status).expect("the status is serializable as JSON") } else { status.table() };
    // Ignore write errors, such as a closed pipe.
    writeln!(io::stdout(), "{text}").ok();
    Ok(if status.healthy { ExitCode::SUCCESS } else { ExitCode::from(UNHEALTHY) })
}

impl Node {
    /// Adds the details that only the broker itself knows. They stay unknown if a request fails.
    ///
    /// Without an active controller, the metadata lists a dead broker as unfenced. A broker that neither this command
    /// nor the controller can reach is therefore reported as unreachable.
    fn query(&mut self, credentials: &Credentials) {
        let Some(address) = self.address.clone() else { return };
        let connected = Admin::connect(&[address], credentials).and_then(|mut admin| Ok((admin.versions()?, admin)));
        let Ok((versions, mut admin)) = connected else {
            self.state = if self.is_responsive { self.state } else { "unreachable" };
            return;
        };
        self.max_version = versions.map(|versions| versions.max);
        let lag = admin.send(&DescribeLogDirsRequest { topics: None }, 4, |response| {
            check_error(response.error_code, None)?;
            let mut lag = 0;
            for topic in response.results.iter().flat_map(|dir| &dir.topics) {
                for replica in topic.partitions.iter().filter(|replica| !replica.is_future_key) {
                    self.sizes.insert((topic.name.to_string(), replica.partition_index), replica.partition_size);
                    lag += replica.offset_lag;
                }
            }
            Ok(lag)
        });
        self.replica_lag = lag.ok();
    }
}

impl Status {
    fn add_brokers(&mut self, admin: &mut Admin, nodes: &mut Nodes) -> Result<(), String> {
        admin.send(&DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() }, 2, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            self.cluster_id = response.cluster_id.to_string();
            for broker in response.brokers {
                let node = Node {
                    id: broker.broker_id,
                    roles: vec!["broker"],
                    state: if broker.is_fenced { "fenced" } else { "up" },
                    address: Some(address(&broker.host, broker.port)),
                    rack: broker.rack.map(|rack| rack.to_string()),
                    ..Node::default()
                };
                nodes.insert(node.id, node);
            }
            Ok(())
        })
    }

    fn add_reassignments(&mut self, admin: &mut Admin) -> Result<(), String> {
        admin.send(&ListPartitionReassignmentsRequest::default(), 0, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            for topic in response.topics {
                self.reassignments.extend(topic.partitions.into_iter().map(|it| Reassignment {
                    topic: topic.name.to_string(),
                    partition: it.partition_index,
                    leader: None,
                    adding: it.adding_replicas,
                    removing: it.removing_replicas,
                    copied_bytes: 0,
                    total_bytes: 0,
                }));
            }
            self.reassignments.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
            Ok(())
        })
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

    fn find_problems(&self) -> Vec<String> {
        let no_controller = self.controller.is_none().then(|| "no controller is reachable".to_owned());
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

    fn add_partitions(&mut self, admin: &mut Admin, nodes: &mut Nodes) -> Result<(), String> {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        admin.send(&request, 12, |response| {
            for topic in response.topics {
                for it in topic.partitions {
                    self.partitions += 1;
                    nodes.entry(it.leader_id).and_modify(|node| node.leads += 1);
                    for replica in &it.replica_nodes {
                        nodes.entry(*replica).and_modify(|node| node.replicas += 1);
                    }
                    let (name, leader) =
                        (topic.name.as_deref().unwrap_or_default(), Some(it.leader_id).filter(|id| *id >= 0));
                    let moving = self
                        .reassignments
                        .binary_search_by(|other| (&*other.topic, other.partition).cmp(&(name, it.partition_index)));
                    moving.into_iter().for_each(|at| self.reassignments[at].leader = leader);
                    let adding = moving.map_or(&[][..], |at| &self.reassignments[at].adding);
                    // As in the brokers' metrics, a replica that is still being added is not missing.
                    let is_under_replicated =
                        it.replica_nodes.iter().any(|id| !it.isr_nodes.contains(id) && !adding.contains(id));
                    self.under_replicated += usize::from(is_under_replicated);
                    self.leaderless += usize::from(leader.is_none());
                    self.unhealthy_partitions.extend((is_under_replicated || leader.is_none()).then(|| Partition {
                        topic: name.to_owned(),
                        partition: it.partition_index,
                        leader,
                        leader_epoch: it.leader_epoch,
                        replicas: it.replica_nodes,
                        isr: it.isr_nodes,
                    }));
                }
            }
            // Leaderless partitions first, then those with the smallest ISR.
            self.unhealthy_partitions
                .sort_by_key(|it| (it.leader.is_some(), it.isr.len(), it.topic.clone(), it.partition));
            Ok(())
        })
    }

    fn count_under_min_isr(&mut self, admin: &mut Admin) -> Result<(), String> {
        let mut min_isr: BTreeMap<&str, usize> =
            self.unhealthy_partitions.iter().map(|it| (it.topic.as_str(), 1)).collect();
        let resource = |topic: &&str| DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.to_string().into(),
            configuration_keys: Some(vec!["min.insync.replicas".into()]),
        };
        let request =
            DescribeConfigsRequest { resources: min_isr.keys().map(resource).collect(), ..Default::default() };
        admin.send(&request, 4, |response| {
            for result in response.results {
                let value = result.configs.first().and_then(|config| config.value.as_deref()?.parse().ok());
                min_isr
                    .get_mut(&*result.resource_name)
                    .into_iter()
                    .zip(value)
                    .for_each(|(min_isr, value)| *min_isr = value);
            }
            Ok(())
        })?;
        let is_under = |it: &&Partition| it.isr.len() < min_isr[it.topic.as_str()].min(it.replicas.len());
        self.under_min_isr = self.unhealthy_partitions.iter().filter(is_under).count();
        Ok(())
    }

    fn add_quorum(&mut self, quorum: &Quorum, nodes: &mut Nodes) {
        (self.controller, self.controller_epoch) = (Some(quorum.leader), Some(quorum.term));
        self.metadata_offset = Some(quorum.end_offset - 1);
        for it in quorum.nodes.iter().filter(|it| it.is_voter || it.is_responsive) {
            let state = if it.is_responsive { "up" } else { "unresponsive" };
            let node = nodes.entry(it.id).or_insert_with(|| Node { id: it.id, state, ..Node::default() });
            let is_replaced = !it.is_responsive && quorum.observer(it.id).is_some();
            node.roles.extend(it.is_voter.then_some(if is_replaced { LOST_DISK } else { "controller" }));
            if it.is_responsive {
                node.state = if node.address.is_none() { state } else { node.state };
                (node.is_responsive, node.metadata_lag) = (true, Some((quorum.end_offset - it.end_offset).max(0)));
            }
        }
    }

    fn table(&self) -> String {
        let controller = match (self.controller, self.controller_epoch, self.metadata_offset) {
            (Some(id), Some(epoch), Some(offset)) => {
                format!("controller {id} in epoch {epoch}, metadata at offset {offset}")
            }
            _ => "no controller is reachable".to_owned(),
        };
        let head = ["NODE", "ROLES", "STATE", "ADDRESS", "RACK", "LEADS", "REPLICAS", "REPLICA LAG", "METADATA LAG"];
        let row = |it: &Node| {
            let (roles, state) = (it.roles.join(","), it.state.to_owned());
            let [leads, replicas] = [it.leads, it.replicas].map(|count| count.to_string());
            let (id, address, rack) = (it.id.to_string(), cell(&it.address), cell(&it.rack));
            [id, roles, state, address, rack, leads, replicas, cell(&it.replica_lag), cell(&it.metadata_lag)]
        };
        let Status { cluster_id, partitions, under_replicated, under_min_isr, leaderless, .. } = self;
        let mut parts = vec![
            format!("Cluster {cluster_id}: {controller}{}", self.version_line()),
            columns(head, self.nodes.iter().map(row)),
            format!(
                "Partitions: {partitions}; under-replicated {under_replicated}, under min ISR {under_min_isr}, leaderless {leaderless}"
            ),
        ];
        if !self.unhealthy_partitions.is_empty() {
            let row = |it: &Partition| {
                let (name, epoch) = (format!("{}-{}", it.topic, it.partition), it.leader_epoch.to_string());
                [name, cell(&it.leader), epoch, format!("{:?}", it.replicas), format!("{:?}", it.isr)]
            };
            parts.push(columns(
                ["PARTITION", "LEADER", "EPOCH", "REPLICAS", "ISR"],
                self.unhealthy_partitions.iter().take(MAX_LISTED_PARTITIONS).map(row),
            ));
        }
        if self.unhealthy_partitions.len() > MAX_LISTED_PARTITIONS {
            parts.push(format!(
                "And {} more unhealthy partitions; use --json to list them all.",
                self.unhealthy_partitions.len() - MAX_LISTED_PARTITIONS
            ));
        }
        parts.extend(self.reassignment_line());
        parts.push(if self.healthy {
            "The cluster is healthy.".to_owned()
        } else {
            format!("The cluster is NOT healthy: {}.", self.problems.join("; "))
        });
        parts.join("\n\n")
    }

    /// Describes the finalized version and the progress of an upgrade, on a new line.
    fn version_line(&self) -> String {
        let Some(version) = self.version else { return String::new() };
        let brokers = || self.nodes.iter().filter(|node| node.address.is_some());
        let newest = brokers().filter_map(|node| node.max_version).max().unwrap_or(version);
        let behind: Vec<i32> = brokers().filter(|node| node.max_version != Some(newest)).map(|node| node.id).collect();
        match behind.is_empty() {
            _ if newest <= version => format!("\ncorelog.version {version}"),
            true => format!("\ncorelog.version {version}; all brokers support {newest}, see `corelog cluster upgrade`"),
            false => format!("\ncorelog.version {version}; brokers {behind:?} are down or do not support {newest} yet"),
        }
    }

    fn reassignment_line(&self) -> Option<String> {
        let sum = |bytes: fn(&Reassignment) -> i64| self.reassignments.iter().map(bytes).sum::<i64>() as f64;
        let (copied, total) = (sum(|it| it.copied_bytes), sum(|it| it.total_bytes));
        let (count, mib) = (self.reassignments.len(), f64::from(1 << 20));
        (count > 0).then(|| {
            format!("Reassignments in progress: {count}; copied {:.1} of {:.1} MiB", copied / mib, total / mib)
        })
    }
}

fn cell(value: &Option<impl ToString>) -> String {
    value.as_ref().map_or("-".to_owned(), ToString::to_string)
}

pub(super) fn columns<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
