//! The `corelog cluster status` command. It reports as much as it can, even without an active controller or with
//! unreachable brokers.

use std::collections::BTreeMap;
use std::io::{self, Write};

use engine::metadata::brokers::address;
use engine::protocol::messages::describe_cluster::DescribeClusterRequest;
use engine::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use engine::protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use engine::protocol::messages::metadata::MetadataRequest;
use serde::Serialize;

use super::connect::ConnectArgs;
use crate::admin::{Admin, Quorum, check_error};

/// Maximum number of unhealthy partitions listed in the table.
const MAX_LISTED_PARTITIONS: usize = 20;
/// The config resource type code for topics.
const TOPIC: i8 = 2;

#[derive(Default, Serialize)]
struct Status {
    cluster_id: String,
    controller: Option<i32>,
    controller_epoch: Option<i32>,
    metadata_offset: Option<i64>,
    nodes: Vec<Node>,
    partitions: usize,
    under_replicated: usize,
    under_min_isr: usize,
    leaderless: usize,
    unhealthy_partitions: Vec<Partition>,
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

pub(super) fn show(bootstrap: &ConnectArgs, json: bool) -> Result<(), String> {
    let (mut admin, mut status, mut nodes) = (bootstrap.connect()?, Status::default(), Nodes::new());
    status.add_brokers(&mut admin, &mut nodes)?;
    status.add_partitions(&mut admin, &mut nodes)?;
    status.count_under_min_isr(&mut admin)?;
    match admin.quorum() {
        Ok(quorum) => status.add_quorum(&quorum, &mut nodes),
        Err(reason) => {
            eprintln!("corelog: cannot describe the controller quorum, so this status may be stale: {reason}")
        }
    }
    for node in nodes.values_mut().filter(|node| node.state == "up") {
        node.replica_lag = node.address.clone().and_then(|address| replica_lag(address, bootstrap).ok());
    }
    status.nodes = nodes.into_values().collect();
    let text =
        if json { serde_json::to_string(&status).expect("the status is serializable as JSON") } else { status.table() };
    // Ignore write errors, such as a closed pipe.
    writeln!(io::stdout(), "{text}").ok();
    Ok(())
}

fn replica_lag(address: String, bootstrap: &ConnectArgs) -> Result<i64, String> {
    Admin::connect(&[address], &bootstrap.credentials()?)?.send(
        &DescribeLogDirsRequest { topics: None },
        4,
        |response| {
            check_error(response.error_code, None)?;
            let replicas = response.results.iter().flat_map(|dir| &dir.topics).flat_map(|topic| &topic.partitions);
            Ok(replicas.filter(|replica| !replica.is_future_key).map(|replica| replica.offset_lag).sum())
        },
    )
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
                    let (is_under_replicated, leader) =
                        (it.isr_nodes.len() < it.replica_nodes.len(), Some(it.leader_id).filter(|id| *id >= 0));
                    self.under_replicated += usize::from(is_under_replicated);
                    self.leaderless += usize::from(leader.is_none());
                    self.unhealthy_partitions.extend((is_under_replicated || leader.is_none()).then(|| Partition {
                        topic: topic.name.as_deref().unwrap_or_default().to_owned(),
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
            node.roles.extend(it.is_voter.then_some(if is_replaced { "controller(lost disk)" } else { "controller" }));
            node.metadata_lag = it.is_responsive.then(|| (quorum.end_offset - it.end_offset).max(0));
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
            format!("Cluster {cluster_id}: {controller}"),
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
        parts.join("\n\n")
    }
}

fn cell(value: &Option<impl ToString>) -> String {
    value.as_ref().map_or("-".to_owned(), ToString::to_string)
}

fn columns<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
