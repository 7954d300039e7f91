//! Changes the voters of the metadata quorum: one voter at a time, on an operator's request or with
//! [`AUTO_REPLACE_DISK`].
//!
//! Error codes match Kafka's `AddVoterHandler` and `RemoveVoterHandler`.

use engine_metadata::MetadataRecord;
use engine_metadata::brokers::Voter;
use engine_metadata::operations::Goal;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::Context;

/// The static config that lets the active controller restore the vote of a node whose disk was replaced.
pub const AUTO_REPLACE_DISK: &str = "controller.auto.replace.disk";
/// The static config with which a new controller makes itself a voter. As in Kafka, it implies [`AUTO_REPLACE_DISK`].
pub const AUTO_JOIN: &str = "controller.quorum.auto.join.enable";

/// The state of the metadata quorum as seen by its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumState {
    /// The node id of the quorum leader.
    pub leader: i32,
    /// The leader's Raft term.
    pub term: u64,
    /// The offset of the last committed entry.
    pub committed: i64,
    /// The replication progress of the voters and observers.
    pub nodes: Vec<NodeState>,
}

/// One node's progress in replicating the metadata log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeState {
    /// The node id.
    pub id: i32,
    /// The id of the data directory that holds the node's metadata log.
    pub directory_id: Uuid,
    /// True for a voter, false for an observer.
    pub is_voter: bool,
    /// The offset of the last entry that the node applied, or −1 if unknown.
    pub applied: i64,
    /// When the leader last heard from the node, in milliseconds since the Unix epoch; −1 if never.
    pub last_contact_ms: i64,
    /// When the node last had all committed entries, in milliseconds since the Unix epoch; −1 if never.
    pub caught_up_ms: i64,
}

pub(super) fn add(context: &mut Context<'_>, id: i32, voter: &Voter) -> Result<(), ApiError> {
    let voters = &context.image.voters;
    if voters.contains_key(&id) || voters.is_empty() && id == context.settings.node_id {
        let reason = format!("The voter id {id} is already part of the set of voters.");
        return Err(ApiError::new(ErrorCode::DuplicateVoter, reason));
    }
    if voters.is_empty() {
        let reason = "This broker runs in single-node mode. Restart it with --controllers before adding voters.";
        return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    }
    let operations = &context.image.operations;
    if operations.is_decommissioned(id) || operations.running_with(&Goal::Decommission { node: id }).is_some() {
        let reason = format!("Node {id} cannot become a voter, because it is being or has been decommissioned.");
        return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    }
    // Default to the cluster address in the broker's registration.
    let registered_address = || context.image.brokers.get(&id)?.cluster_address();
    let address = Some(voter.address.clone()).filter(|address| !address.is_empty()).or_else(registered_address);
    let voter = &Voter { address: address.unwrap_or_default(), ..voter.clone() };
    if voter.address.is_empty() || voter.directory_id.is_zero() {
        return Err(ApiError::new(ErrorCode::InvalidRequest, "A voter needs an endpoint and a directory id."));
    }
    context.records.push(MetadataRecord::Voter { id, voter: Some(voter.clone()) });
    Ok(())
}

/// Removes a voter on an operator's request. The controller stays registered, because Kafka's tools send
/// UnregisterController next.
pub(super) fn retire(context: &mut Context<'_>, id: i32, directory_id: Uuid) -> Result<(), ApiError> {
    remove(context, id, directory_id)?;
    context.records.push(MetadataRecord::RemovedController { id, is_registered: true });
    Ok(())
}

/// Unregisters a controller that is no longer a voter (KIP-1312). A voter is refused, because a feature upgrade must
/// take its supported levels into account.
pub(super) fn unregister(context: &mut Context<'_>, id: i32) -> Result<(), ApiError> {
    let image = context.image;
    let (error, reason) = if id == context.settings.node_id {
        (ErrorCode::InvalidRequest, "Controller cannot unregister itself while it is active.".to_owned())
    } else if image.voters.contains_key(&id) {
        (ErrorCode::InvalidRequest, format!("Controller {id} is still a voter. Remove it from the quorum first."))
    } else if !image.removed_controllers.contains(&id) {
        (ErrorCode::ControllerIdNotRegistered, format!("Controller ID {id} is not currently registered."))
    } else {
        context.records.push(MetadataRecord::RemovedController { id, is_registered: false });
        return Ok(());
    };
    Err(ApiError::new(error, reason))
}

pub(super) fn remove(context: &mut Context<'_>, id: i32, directory_id: Uuid) -> Result<(), ApiError> {
    let voters = &context.image.voters;
    // The last voter cannot be removed either. Kafka uses the same error for that.
    if voters.len() < 2 || voters.get(&id).is_none_or(|voter| voter.directory_id != directory_id) {
        let ids: Vec<i32> =
            if voters.is_empty() { vec![context.settings.node_id] } else { voters.keys().copied().collect() };
        let reason = format!("Cannot remove voter {id} from the set of voters {ids:?}.");
        return Err(ApiError::new(ErrorCode::VoterNotFound, reason));
    }
    context.records.push(MetadataRecord::Voter { id, voter: None });
    Ok(())
}

/// Takes one step towards making `voter` the voter `id`. Raft allows only one change at a time. The removal of the old
/// directory comes first, because that voter will never respond again and would make a majority harder to reach.
pub(super) fn restore(context: &mut Context<'_>, id: i32, voter: &Voter) -> Result<(), ApiError> {
    match context.image.voters.get(&id).map(|current| current.directory_id) {
        Some(current) if current == voter.directory_id => Ok(()),
        Some(previous) => remove(context, id, previous),
        None => add(context, id, voter),
    }
}
