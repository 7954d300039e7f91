//! `corelog cluster` and `corelog metadata`: what an operator asks of a cluster.
//!
//! A cluster that runs is asked by Kafka's admin APIs (`crate::admin`), so that Kafka's tools can do the same. One without a quorum is helped
//! on the disk of a stopped node ([`engine::quorum::rescue`]).

use std::io::{self, BufRead};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use engine::io::Io;
use engine::node::claim_metadata;
use engine::quorum::rescue::{self, Survivor};

use super::connect::Bootstrap;
use super::status;
use crate::admin::{Admin, Quorum, QuorumNode};
use crate::cli::log::on_own_core;

/// What to do with a cluster.
#[derive(Debug, Subcommand)]
pub enum OfCluster {
    /// Show the nodes, the controller, and the partitions that are not whole
    Status {
        /// Whom to ask.
        #[command(flatten)]
        bootstrap: Bootstrap,
        /// Write one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Give a node that runs a vote in the quorum
    AddController {
        /// Which.
        #[command(flatten)]
        node: Node,
        /// Where other nodes reach it; needed for a node that is no broker
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
    },
    /// Take a node's vote away
    RemoveController(Node),
    /// Give the vote of a controller's lost disk to the blank one that it runs with now
    ReplaceDisk(Node),
    /// Make a stopped node blank again that has said in its log that its founding cannot succeed
    AbortBootstrap(Stopped),
    /// Say, before it is started, that one node's disk is an older copy (a snapshot, a backup): it gives up its vote and its seats
    MarkRestored(Stopped),
}

/// What to do with a node's metadata log.
#[derive(Debug, Subcommand)]
pub enum OfMetadata {
    /// Have a stopped controller go on as the only one, when most of them are lost for good; acknowledged changes may be lost
    ForceStandalone {
        /// Which.
        #[command(flatten)]
        node: Stopped,
        /// The cluster's id, instead of typing it when asked
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
    },
}

/// A node of a cluster that runs.
#[derive(Debug, Args)]
pub struct Node {
    /// The node's id
    id: i32,
    #[command(flatten)]
    bootstrap: Bootstrap,
}

/// A node that does not run.
#[derive(Debug, Clone, Args)]
pub struct Stopped {
    /// The node's data directory, or all of them
    #[arg(required = true, value_name = "DIR")]
    data_dirs: Vec<PathBuf>,
}

/// Does it, and says so.
///
/// # Errors
/// A sentence that says why not.
pub fn cluster(command: OfCluster) -> Result<(), String> {
    match command {
        OfCluster::Status { bootstrap, json } => status::show(&bootstrap, json),
        OfCluster::AddController { node, address } => add_controller(&node, address.as_deref()),
        OfCluster::RemoveController(node) => remove_controller(&node),
        OfCluster::ReplaceDisk(node) => replace_disk(&node),
        OfCluster::AbortBootstrap(node) => on_own_core(async move |io| {
            let (_locks, directory) = claim_metadata(&io, &node.data_dirs).await.map_err(|error| error.to_string())?;
            rescue::abandon_founding(&io, &directory).await.map_err(|error| error.to_string())?;
            println!("This node is blank again. Start it as before: the listed nodes found the cluster anew.");
            Ok(())
        }),
        OfCluster::MarkRestored(node) => on_own_core(async move |io| {
            let (_locks, directory) = claim_metadata(&io, &node.data_dirs).await.map_err(|error| error.to_string())?;
            let id = rescue::mark_restored(&io, &directory).await.map_err(|error| error.to_string())?;
            println!(
                "Start node {id} as before: it catches up. If it is a controller, then run `corelog cluster replace-disk {id}`.\n\
                 That takes a majority of voters that are not marked; without one see `corelog metadata force-standalone`."
            );
            Ok(())
        }),
    }
}

/// Likewise.
///
/// # Errors
/// A sentence that says why not.
pub fn metadata(OfMetadata::ForceStandalone { node, confirm }: OfMetadata) -> Result<(), String> {
    on_own_core(async move |io| force_standalone(&io, &node, confirm).await)
}

fn add_controller(node: &Node, address: Option<&str>) -> Result<(), String> {
    let (mut admin, id) = (node.bootstrap.connect()?, node.id);
    let quorum = admin.quorum()?;
    if quorum.voter(id).is_some() {
        return Err(format!("Node {id} has a vote already; if it has a new disk, see `corelog cluster replace-disk`"));
    }
    let hint =
        if address.is_none() { " A node that is no broker needs --address, its --cluster-advertise" } else { "" };
    admin.add_voter(running(&quorum, id)?, address).map_err(|why| format!("{why}{hint}"))?;
    tell_voters(&mut admin)
}

fn remove_controller(node: &Node) -> Result<(), String> {
    let mut admin = node.bootstrap.connect()?;
    let quorum = admin.quorum()?;
    admin.remove_voter(dispensable(&quorum, node.id)?)?;
    tell_voters(&mut admin)
}

/// The old vote goes first: it is never heard again, and would count against a majority.
fn replace_disk(node: &Node) -> Result<(), String> {
    let (mut admin, id) = (node.bootstrap.connect()?, node.id);
    let quorum = admin.quorum()?;
    let old = dispensable(&quorum, id)?;
    if old.is_heard {
        return Err(format!("Node {id} runs with the disk that has its vote"));
    }
    let new = running(&quorum, id)?;
    admin.remove_voter(old)?;
    let half_done =
        |why| format!("{why} The old disk's vote is gone; `corelog cluster add-controller {id}` does the rest");
    admin.add_voter(new, old.address.as_deref()).map_err(half_done)?;
    tell_voters(&mut admin)
}

fn running(quorum: &Quorum, id: i32) -> Result<&QuorumNode, String> {
    quorum
        .observer(id)
        .ok_or(format!("Node {id} does not follow the metadata; start it with the --controllers of this cluster"))
}

/// The voter, if a majority of the others is heard.
fn dispensable(quorum: &Quorum, id: i32) -> Result<&QuorumNode, String> {
    let voter = quorum.voter(id).ok_or(format!("Node {id} has no vote"))?;
    let others = || quorum.nodes.iter().filter(|node| node.is_voter && node.id != id);
    match 2 * others().filter(|node| node.is_heard).count() > others().count() {
        true => Ok(voter),
        false => Err(format!(
            "Without node {id} no majority of the voters would be up; add one, or start those that are down"
        )),
    }
}

fn tell_voters(admin: &mut Admin) -> Result<(), String> {
    let voters: Vec<i32> = admin.quorum()?.nodes.iter().filter(|node| node.is_voter).map(|node| node.id).collect();
    println!("The voters are {voters:?}.");
    Ok(())
}

async fn force_standalone(io: &Io, node: &Stopped, confirm: Option<String>) -> Result<(), String> {
    let (_locks, directory) = claim_metadata(io, &node.data_dirs).await.map_err(|error| error.to_string())?;
    let survivor = Survivor::open(io, &directory).await.map_err(|error| error.to_string())?;
    let (image, id) = (survivor.image(), survivor.node_id());
    println!(
        "Node {id} has the metadata of cluster {} up to offset {}: {} topic(s), {} partition(s), the voters {:?}.\n\
         Go on only if most of these voters are lost for good, and on one survivor only: that with the greatest offset.\n\
         - Changes of the metadata that have not reached this node are undone. A partition that was moved meanwhile is back on its old\n  \
           brokers, empty; its records stay in the directories of the new ones.\n\
         - A partition whose ISR has shrunk unknown to this node may lose acknowledged records.\n\
         - Every other node stops when it hears this one, and has no vote when it is started again.",
        image.cluster_id,
        image.offset,
        image.topics.size(),
        image.partition_count,
        image.voters.keys().collect::<Vec<_>>(),
    );
    let typed = confirm.unwrap_or_else(|| {
        println!("Type the cluster's id to go on:");
        io::stdin().lock().lines().next().and_then(Result::ok).unwrap_or_default()
    });
    if typed.trim() != image.cluster_id {
        return Err("That is not the cluster's id; nothing is changed".to_owned());
    }
    survivor.force_standalone(io).await.map_err(|error| error.to_string())?;
    println!(
        "Node {id} is the only voter. Start it as before, then give others a vote by `corelog cluster add-controller`."
    );
    Ok(())
}
