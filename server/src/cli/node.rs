//! The `corelog node` subcommands.

use clap::Subcommand;
use engine_control::controller::operations::api::Goal;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::explain::{self, OkToStopArgs};
use super::operations::{self, MoveArgs};
use super::outcome::{Outcome, SUCCESS};
use super::output::DRY_RUN;

/// The subcommands of `corelog node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Check whether nodes can stop without making anything unavailable
    ///
    /// Exits with status 3 and the reasons if a partition would go offline or fall below min.insync.replicas, or if the
    /// controller quorum would lose its majority
    OkToStop(OkToStopArgs),
    /// Move all leaderships off a node, and place no new replicas on it
    ///
    /// The node keeps its replicas, and stays drained across restarts until you undrain it. No data is copied
    Drain {
        /// The node's id
        #[arg(value_parser = clap::value_parser!(i32).range(0..))]
        id: i32,
        /// Return as soon as the operation has started
        #[arg(long)]
        detach: bool,
        /// Also leave every ISR that keeps min.insync.replicas and two members, so that producers do not wait for this
        /// node. Those partitions have one copy fewer until you undrain it
        #[arg(long)]
        leave_isr: bool,
        /// How to confirm the plan.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Let a drained node lead partitions and receive replicas again
    ///
    /// For a decommissioned node, allows its id to be used again
    Undrain {
        /// The node's id
        #[arg(value_parser = clap::value_parser!(i32).range(0..))]
        id: i32,
        /// Show the effect, but change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove a node permanently: move its replicas and its quorum vote to other nodes, and unregister it
    ///
    /// The node may be running or dead. A running node exits at the end. The operation continues without this command;
    /// see corelog cluster moves
    Decommission {
        /// The node's id
        #[arg(value_parser = clap::value_parser!(i32).range(0..))]
        id: i32,
        /// How to run the operation.
        #[command(flatten)]
        moves: MoveArgs,
        /// How to confirm the plan.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Forget a node that is permanently down, so that it no longer blocks an upgrade
    ///
    /// Its replicas stay assigned to it until you decommission it, and its quorum vote until you remove that. The
    /// cluster refuses if the node has the only complete copy of a partition. A node that starts again registers again
    Unregister {
        /// The node's id
        #[arg(value_parser = clap::value_parser!(i32).range(0..))]
        id: i32,
        /// How to confirm the change.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) fn run(Family { command, client }: Family<NodeCommand>) -> Outcome {
    match command {
        NodeCommand::OkToStop(args) => explain::ok_to_stop(&client, args),
        NodeCommand::Drain { id, detach, leave_isr, confirm } => {
            operations::run(&client, &Goal::Drain { node: id }, MoveArgs { throttle: None, detach, leave_isr }, confirm)
        }
        NodeCommand::Undrain { id, dry_run } => undrain(&client, id, dry_run),
        NodeCommand::Decommission { id, moves, confirm } => {
            operations::run(&client, &Goal::Decommission { node: id }, moves, confirm)
        }
        NodeCommand::Unregister { id, confirm } => unregister(&client, id, confirm),
    }
}

fn unregister(client: &ClientArgs, id: i32, confirm: ConfirmArgs) -> Outcome {
    let admin = client.connect()?;
    if admin.cluster()?.brokers.iter().all(|broker| broker.id != id) {
        return Err(format!("Node {id} is not registered; run `corelog cluster status`").into());
    }
    if confirm.confirm(&format!("Unregister node {id}? Its replicas can then no longer be elected."))? {
        admin.unregister_broker(id)?;
    }
    client.print(&json!({ "node": id, "dry_run": confirm.dry_run }), |_| match confirm.dry_run {
        true => format!("Node {id} would be unregistered.\n{DRY_RUN}"),
        false => {
            format!("Unregistered node {id}. If it has replicas, move them with `corelog node decommission {id}`.")
        }
    });
    SUCCESS
}

fn undrain(client: &ClientArgs, id: i32, dry_run: bool) -> Outcome {
    let admin = client.connect()?;
    let report = admin.balance()?;
    let (node, was_removed) = (report.nodes.iter().find(|it| it.node == id), report.decommissioned.contains(&id));
    let is_changed = match node {
        _ if !dry_run => admin.undrain(id)?,
        Some(node) => node.is_drained,
        None if was_removed => true,
        None => return Err(format!("Node {id} is not in this cluster; run `corelog cluster status`").into()),
    };
    client.print(&json!({ "node": id, "changed": is_changed, "dry_run": dry_run }), |_| match () {
        () if !is_changed => format!("Node {id} is not drained."),
        () if dry_run => format!("Node {id} would be undrained.\n{DRY_RUN}"),
        () if was_removed => format!("The id {id} can be used again. Start the node with empty data directories."),
        () => format!("Node {id} is undrained. Its leaderships return as soon as its replicas are in sync."),
    });
    SUCCESS
}
