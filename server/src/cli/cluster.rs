//! The `corelog cluster` and `corelog metadata` subcommands.
//!
//! Commands for a running cluster use Kafka's admin APIs (`crate::admin`), so Kafka's tools can do the same. Recovery
//! commands work offline on the disk of a stopped node ([`engine_control::quorum::unsafe_recovery`]).

use std::io::{self, BufRead};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use engine::node::claim_metadata;
use engine_control::controller::operations::api::Goal;
use engine_control::quorum::unsafe_recovery::{self, Survivor};
use engine_runtime::io::Io;
use engine_runtime::version::Version;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::cluster_config::{self, ConfigCommand};
use super::elect::{self, ElectArgs};
use super::explain::{self, HealthArgs};
use super::features::{self, FeaturesArgs};
use super::operations::{self, MoveArgs, MovesArgs};
use super::outcome::{Outcome, SUCCESS};
use super::status;
use crate::admin::quorum::{Quorum, QuorumNode};
use crate::admin::{AdminClient, Target, Versions};
use crate::cli::log::run_with_io;

/// The subcommands of `corelog cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes, the active controller, and any under-replicated or leaderless partitions. Exits with status 3 if
    /// the cluster is not healthy
    Status {
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Even out the bytes, replicas and leaders of the nodes, copying as little as possible
    ///
    /// Respects racks and disk space. The operation continues without this command; see corelog cluster moves
    Rebalance {
        /// How to run the operation.
        #[command(flatten)]
        moves: MoveArgs,
        /// How to confirm the plan.
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show, await, throttle or cancel rebalances, decommissions, drains and other reassignments
    Moves {
        /// The operations, and the action on them.
        #[command(flatten)]
        args: MovesArgs,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Say in one sentence whether all nodes and partitions work. Exits with status 3 if not
    Health(HealthArgs),
    /// Show and change broker configs, for all nodes or for one
    Config(Family<ConfigCommand>),
    /// Show and change the feature levels
    Features(FeaturesArgs),
    /// Give partitions their preferred leader, or bring offline partitions back with --unclean
    Elect(ElectArgs),
    /// Finish a rolling upgrade: enable the formats of the new release by raising the feature level corelog.version.
    /// Afterwards, no node can be rolled back to a release without that level. --dry-run checks that every node
    /// supports the level. The command asks for a confirmation if stored ACLs would begin to allow access. It lists
    /// the relaxed topics on which acks=all with followers still waits for the flush
    Upgrade {
        /// The new level [default: the highest that the broker or this command supports]
        #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(i16).range(1..))]
        to: Option<i16>,
        /// Whether to ask first.
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Add a running node to the controller quorum as a voter
    AddController {
        /// Inter-node address (--cluster-advertise) of the node to add as a voter. Required if that node is not a
        /// broker
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// The node to add.
        #[command(flatten)]
        node: RunningNode,
    },
    /// Remove a voter from the controller quorum
    RemoveController(RunningNode),
    /// Restore a controller's quorum vote after its disk was replaced. Start the node on the empty disk first
    ReplaceDisk(RunningNode),
    /// Reset a stopped node after a failed attempt to form a new cluster. Use only if the node's log says that the
    /// bootstrap cannot succeed
    AbortBootstrap(StoppedNode),
    /// Mark a stopped node as restored from a snapshot or backup, before starting it. The node loses its quorum vote
    /// (see replace-disk) and leaves every ISR until it has caught up
    MarkRestored(StoppedNode),
}

/// The subcommands of `corelog metadata`.
#[derive(Debug, Subcommand)]
pub enum MetadataCommand {
    /// Make a stopped controller the only voter after a majority of the controllers is permanently lost. Acknowledged
    /// changes may be lost
    ForceStandalone {
        /// The surviving controller.
        #[command(flatten)]
        node: StoppedNode,
        /// The cluster id. Passing it confirms this unsafe recovery without the interactive prompt
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
    },
}

/// Arguments that identify a node of a running cluster.
#[derive(Debug, Args)]
pub struct RunningNode {
    /// The node's id
    id: i32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments that identify a stopped node.
#[derive(Debug, Clone, Args)]
pub struct StoppedNode {
    /// The stopped node's data directory. If the node has several, list them all
    #[arg(required = true, value_name = "DIR")]
    data_dirs: Vec<PathBuf>,
}

/// Runs a `corelog cluster` subcommand and prints its result.
///
/// # Errors
/// A message for the operator that explains the failure.
pub(super) fn cluster(command: ClusterCommand) -> Outcome {
    let result = match command {
        ClusterCommand::Status { client } => return status::show(&client),
        ClusterCommand::Rebalance { moves, confirm, client } => {
            return operations::run(&client, &Goal::Rebalance, moves, confirm);
        }
        ClusterCommand::Moves { args, client } => return operations::moves(&client, &args),
        ClusterCommand::Health(args) => return explain::cluster_health(args),
        ClusterCommand::Config(family) => return cluster_config::run(family),
        ClusterCommand::Features(args) => return features::run(args),
        ClusterCommand::Elect(args) => return elect::run(args),
        ClusterCommand::Upgrade { client, to, confirm } => return upgrade(&client, to, confirm),
        ClusterCommand::AddController { node, address } => add_controller(&node, address.as_deref()),
        ClusterCommand::RemoveController(node) => remove_controller(&node),
        ClusterCommand::ReplaceDisk(node) => replace_disk(&node),
        ClusterCommand::AbortBootstrap(node) => run_with_io(async move |io| {
            let (_locks, directory) = claim_metadata(&io, &node.data_dirs).await.map_err(|error| error.to_string())?;
            unsafe_recovery::abort_bootstrap(&io, &directory).await.map_err(|error| error.to_string())?;
            println!(
                "This node has been reset. Start it with the same options; the nodes in --controllers will \
                 bootstrap the cluster again."
            );
            Ok(())
        }),
        ClusterCommand::MarkRestored(node) => run_with_io(async move |io| {
            let (_locks, directory) = claim_metadata(&io, &node.data_dirs).await.map_err(|error| error.to_string())?;
            let id = unsafe_recovery::mark_restored(&io, &directory).await.map_err(|error| error.to_string())?;
            println!(
                "Start node {id} with the same options, and it will catch up. If it is a controller, then \
                 run `corelog cluster replace-disk {id}`.\nThis requires a majority of voters that are not \
                 marked as restored; otherwise see `corelog metadata force-standalone`."
            );
            Ok(())
        }),
    };
    result?;
    SUCCESS
}

/// Runs a `corelog metadata` subcommand and prints its result.
///
/// # Errors
/// A message for the operator that explains the failure.
pub fn metadata(MetadataCommand::ForceStandalone { node, confirm }: MetadataCommand) -> Result<(), String> {
    run_with_io(async move |io| force_standalone(&io, &node, confirm).await)
}

fn upgrade(client: &ClientArgs, to: Option<i16>, confirm: ConfirmArgs) -> Outcome {
    let dry_run = confirm.dry_run;
    let admin = client.connect()?;
    let Versions { finalized, max } = admin
        .versions(Target::Any)?
        .ok_or("The broker does not know the feature corelog.version, so it is not a Corelog broker")?;
    // This binary may be newer than the broker. The controller then names the nodes that are too old.
    let level = to.unwrap_or(max.max(Version::LATEST.level()));
    let new_grants = features::show_new_grants(client, &admin, finalized, level)?;
    if !new_grants.is_empty() {
        confirm.confirm("Upgrade the cluster, and allow this access?")?;
    }
    admin.finalize_version(level, dry_run)?;
    let partly_relaxed = features::show_partly_relaxed(client, &admin);
    client.print(
        &json!({
            "from": finalized,
            "to": level,
            "dry_run": dry_run,
            "new_grants": new_grants,
            "partly_relaxed_topics": partly_relaxed,
        }),
        |_| match () {
            () if level == finalized => format!("The cluster is already at corelog.version {level}."),
            () if dry_run => format!("The cluster can be upgraded from corelog.version {finalized} to {level}."),
            () => format!("Upgraded the cluster from corelog.version {finalized} to {level}."),
        },
    );
    SUCCESS
}

fn add_controller(node: &RunningNode, address: Option<&str>) -> Result<(), String> {
    let (admin, id) = (node.client.connect()?, node.id);
    let quorum = admin.quorum()?;
    if quorum.voter(id).is_some() {
        return Err(format!(
            "Node {id} is already a voter; if its disk was replaced, use `corelog cluster replace-disk`"
        ));
    }
    let hint = if address.is_none() {
        " If the node is not a broker, pass its --cluster-advertise address as --address"
    } else {
        ""
    };
    admin.add_voter(running_observer(&quorum, id)?, address).map_err(|reason| format!("{reason}{hint}"))?;
    print_voters(&node.client, &admin)
}

fn remove_controller(node: &RunningNode) -> Result<(), String> {
    let admin = node.client.connect()?;
    let quorum = admin.quorum()?;
    admin.remove_voter(removable_voter(&quorum, node.id)?)?;
    print_voters(&node.client, &admin)
}

/// Makes a controller a voter in the metadata quorum again after its disk was replaced.
///
/// A voter's identity is tied to its disk, so this removes the old voter and adds a new one. The removal comes first,
/// because the old voter will never respond again and would make a majority harder to reach.
fn replace_disk(node: &RunningNode) -> Result<(), String> {
    let (admin, id) = (node.client.connect()?, node.id);
    let quorum = admin.quorum()?;
    let old = removable_voter(&quorum, id)?;
    if old.is_responsive {
        return Err(format!(
            "Node {id} is already a working voter with its current disk, so there is nothing to replace. Use this \
             command after restarting the node on a new disk"
        ));
    }
    let new = running_observer(&quorum, id)?;
    admin.remove_voter(old)?;
    let half_done = |reason| {
        format!("{reason} The old disk's vote has been removed; run `corelog cluster add-controller {id}` to finish")
    };
    admin.add_voter(new, old.address.as_deref()).map_err(half_done)?;
    print_voters(&node.client, &admin)
}

fn running_observer(quorum: &Quorum, id: i32) -> Result<&QuorumNode, String> {
    quorum.observer(id).ok_or(format!(
        "Node {id} is not replicating the cluster metadata; start that node with this cluster's --controllers"
    ))
}

/// Returns voter `id` if it can safely be removed from the metadata quorum. That requires a majority of the other
/// voters to be up.
fn removable_voter(quorum: &Quorum, id: i32) -> Result<&QuorumNode, String> {
    let voter = quorum.voter(id).ok_or(format!("Node {id} is not a voter"))?;
    let others = || quorum.nodes.iter().filter(|node| node.is_voter && node.id != id);
    match 2 * others().filter(|node| node.is_responsive).count() > others().count() {
        true => Ok(voter),
        false => Err(format!(
            "Removing node {id} would leave no majority of the voters running; first add a voter, or start \
             those that are down"
        )),
    }
}

fn print_voters(client: &ClientArgs, admin: &AdminClient) -> Result<(), String> {
    let voters: Vec<i32> = admin.quorum()?.nodes.iter().filter(|node| node.is_voter).map(|node| node.id).collect();
    client.print(&json!({ "voters": voters }), |_| format!("The voters are {voters:?}."));
    Ok(())
}

async fn force_standalone(io: &Io, node: &StoppedNode, confirm: Option<String>) -> Result<(), String> {
    let (_locks, directory) = claim_metadata(io, &node.data_dirs).await.map_err(|error| error.to_string())?;
    let survivor = Survivor::open(io, &directory).await.map_err(|error| error.to_string())?;
    let (image, id) = (survivor.image(), survivor.node_id());
    let (elections, remedy) = if image.compares_logs() {
        (
            "Each partition stays offline until all its replicas have reported their logs; the newest log then leads.",
            "\nA partition gets a leader once all its replicas run. If a node never returns, run `corelog cluster \
             elect --unclean`.",
        )
    } else {
        ("A partition may lose acknowledged records if its ISR shrank without this node's knowledge.", "")
    };
    println!(
        "Node {id} has the metadata of cluster {} up to offset {}: {} topic(s), {} partition(s), voters \
         {:?}.\nContinue only if a majority of these voters is permanently lost, and only on the one \
         survivor with the highest offset.\n- Metadata changes that did not reach this node are lost. A \
         partition that was reassigned since then returns to its old\n  brokers, and can be empty there; its records then remain \
         in the data directories of the new brokers.\n- {elections}\n- Every other node stops when it makes \
         contact with this one, and is not a voter after its restart.",
        image.cluster_id,
        image.offset,
        image.topics.size(),
        image.partition_count,
        image.voters.keys().collect::<Vec<_>>(),
    );
    let typed = confirm.unwrap_or_else(|| {
        println!("Type the cluster id to continue:");
        io::stdin().lock().lines().next().and_then(Result::ok).unwrap_or_default()
    });
    if typed.trim() != image.cluster_id {
        return Err(format!(
            "You confirmed with the cluster id \"{}\", but this node belongs to cluster {}; nothing was changed. Run \
             the command again with the right id",
            typed.trim(),
            image.cluster_id
        ));
    }
    survivor.force_standalone(io).await.map_err(|error| error.to_string())?;
    println!(
        "Node {id} is now the only voter. Start it with the same options, then add more voters with `corelog \
         cluster add-controller`.{remedy}"
    );
    Ok(())
}
