//! Who votes in the quorum: one voter comes or goes at a time, and only when an operator says so.
//!
//! The errors are those of Kafka's `AddVoterHandler` and `RemoveVoterHandler`.

use super::Context;
use crate::metadata::MetadataRecord;
use crate::metadata::brokers::Voter;
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// The quorum as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumState {
    /// The node that leads it.
    pub leader: i32,
    /// Its term.
    pub term: u64,
    /// The offset of the last entry that is committed.
    pub committed: i64,
    /// Voters, and others that follow the metadata.
    pub nodes: Vec<NodeState>,
}

/// How far a node has followed the metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeState {
    /// Its id.
    pub id: i32,
    /// That of the data directory with its metadata log.
    pub directory_id: Uuid,
    /// Whether it has a vote.
    pub is_voter: bool,
    /// The offset of the last entry that it has applied; −1 if nobody knows.
    pub applied: i64,
    /// When it was last heard, in milliseconds since 1970; −1 for never.
    pub heard_ms: i64,
    /// When it last had all that was committed, likewise.
    pub caught_up_ms: i64,
}

pub(super) fn add(context: &mut Context<'_>, id: i32, voter: &Voter) -> Result<(), Refusal> {
    let voters = &context.image.voters;
    if voters.contains_key(&id) || voters.is_empty() && id == context.settings.node_id {
        let why = format!("The voter id {id} is already part of the set of voters.");
        return Err(Refusal::new(ErrorCode::DuplicateVoter, why));
    }
    if voters.is_empty() {
        let why = "This broker is alone; start it with --controllers, so that others can reach it.";
        return Err(Refusal::new(ErrorCode::InvalidRequest, why));
    }
    // A broker has said where other nodes reach it.
    let of_broker = || context.image.brokers.get(&id)?.cluster_address();
    let address = Some(voter.address.clone()).filter(|address| !address.is_empty()).or_else(of_broker);
    let voter = &Voter { address: address.unwrap_or_default(), ..voter.clone() };
    if voter.address.is_empty() || voter.directory_id.is_zero() {
        return Err(Refusal::new(ErrorCode::InvalidRequest, "A voter needs an endpoint and a directory id."));
    }
    context.records.push(MetadataRecord::Voter { id, voter: Some(voter.clone()) });
    Ok(())
}

pub(super) fn remove(context: &mut Context<'_>, id: i32, directory_id: Uuid) -> Result<(), Refusal> {
    let voters = &context.image.voters;
    // The last voter is not removed either, and Kafka says so with the same error.
    if voters.len() < 2 || voters.get(&id).is_none_or(|voter| voter.directory_id != directory_id) {
        let ids: Vec<i32> =
            if voters.is_empty() { vec![context.settings.node_id] } else { voters.keys().copied().collect() };
        let why = format!("Cannot remove voter {id} from the set of voters {ids:?}.");
        return Err(Refusal::new(ErrorCode::VoterNotFound, why));
    }
    context.records.push(MetadataRecord::Voter { id, voter: None });
    Ok(())
}
