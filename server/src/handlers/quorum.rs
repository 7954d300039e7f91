//! Handlers for the metadata quorum: DescribeQuorum, AddRaftVoter and RemoveRaftVoter. A single-node broker reports
//! itself as the only voter.

use std::rc::Rc;

use engine::controller::voters::{NodeState, QuorumState};
use engine::controller::{ControllerReply, ControllerRequest};
use engine::metadata::MetadataImage;
use engine::metadata::brokers::{CLUSTER_LISTENER, Endpoint, Voter, address};
use engine::protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use engine::protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, ReplicaState, ResponsePartitionData,
    ResponseTopicData,
};
use engine::protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use engine::protocol::{ErrorCode, Refusal, Str, Uuid};

use super::cluster::{have_done, may};
use super::outcome;
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::config::host_and_port;
use crate::security::authorizer::Operation;

/// The topic name by which DescribeQuorum refers to the metadata log.
pub const METADATA_TOPIC: &str = "__cluster_metadata";

/// Maximum length of a host name in bytes (RFC 1035).
const MOST_HOST_BYTES: usize = 255;

/// Handles DescribeQuorum: returns the leader, voters and observers, with their replication progress.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeQuorumRequest<'_> = call.decode()?;
    let state = match may(broker, call, Operation::Describe) {
        Ok(()) => match broker.core.controller(ControllerRequest::DescribeQuorum).await {
            Some(ControllerReply::DescribeQuorum(state)) => state.map(|state| state.unwrap_or_else(|| alone(broker))),
            _ => return Err(HangUp::Stopping),
        },
        Err(refused) => Err(refused),
    };
    let Ok(state) = state else {
        let refused = state.map(drop);
        let (error_code, error_message) = outcome(&refused);
        return call.answer(&DescribeQuorumResponse { error_code, error_message, ..Default::default() });
    };
    let topics = request.topics.iter().map(|topic| ResponseTopicData {
        topic_name: topic.topic_name.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|asked| quorum_of(&state, &topic.topic_name, asked.partition_index))
            .collect(),
    });
    let (image, voters) = (broker.image(), state.nodes.iter().filter(|node| node.is_voter));
    call.answer(&DescribeQuorumResponse {
        error_message: None,
        topics: topics.collect(),
        nodes: voters.map(|voter| Node { node_id: voter.id, listeners: listeners_of(&image, voter.id) }).collect(),
        ..Default::default()
    })
}

fn alone(broker: &Broker) -> QuorumState {
    let (id, applied, now_ms) = (broker.node_id(), broker.image().offset, broker.io().wall_clock_ms());
    let voter =
        NodeState { id, directory_id: Uuid::ZERO, is_voter: true, applied, heard_ms: now_ms, caught_up_ms: now_ms };
    QuorumState { leader: id, term: 1, committed: applied, nodes: vec![voter] }
}

fn listeners_of(image: &MetadataImage, id: i32) -> Vec<Listener<'static>> {
    let of_voter = image.voters.get(&id).and_then(|voter| host_and_port(&voter.address));
    let of_voter = of_voter.map(|(host, port)| Endpoint { listener: CLUSTER_LISTENER.to_owned(), host, port });
    let listener =
        |Endpoint { listener, host, port }| Listener { name: Str::Owned(listener), host: Str::Owned(host), port };
    of_voter.or_else(|| image.brokers.get(&id)?.endpoints.first().cloned()).into_iter().map(listener).collect()
}

fn quorum_of(state: &QuorumState, topic: &str, partition_index: i32) -> ResponsePartitionData<'static> {
    if topic != METADATA_TOPIC || partition_index != 0 {
        let error_code = ErrorCode::UnknownTopicOrPartition.code();
        return ResponsePartitionData { partition_index, error_code, error_message: None, ..Default::default() };
    }
    let replica = |node: &NodeState| ReplicaState {
        replica_id: node.id,
        replica_directory_id: node.directory_id,
        log_end_offset: if node.heard_ms < 0 { -1 } else { node.applied + 1 },
        last_fetch_timestamp: node.heard_ms,
        last_caught_up_timestamp: node.caught_up_ms,
    };
    let those = |is_voter| state.nodes.iter().filter(|node| node.is_voter == is_voter).map(replica).collect();
    ResponsePartitionData {
        partition_index,
        error_message: None,
        leader_id: state.leader,
        leader_epoch: i32::try_from(state.term).unwrap_or(i32::MAX),
        high_watermark: state.committed + 1,
        current_voters: those(true),
        observers: those(false),
        ..Default::default()
    }
}

/// Handles AddRaftVoter: promotes a node that already replicates the metadata log to voter.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn add_voter(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: AddRaftVoterRequest<'_> = call.decode()?;
    let listener = request.listeners.first().filter(|listener| listener.host.len() <= MOST_HOST_BYTES);
    let address = listener.map(|it| address(&it.host, it.port));
    let voter = Voter { directory_id: request.voter_directory_id, address: address.unwrap_or_default() };
    let result = match may_change(broker, call, request.cluster_id.as_deref()) {
        Ok(()) => have_done(broker, call, ControllerRequest::AddVoter(request.voter_id, voter)).await?,
        refused => refused,
    };
    let (error_code, error_message) = outcome(&result);
    call.answer(&AddRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Handles RemoveRaftVoter: removes a voter from the quorum.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn remove_voter(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: RemoveRaftVoterRequest<'_> = call.decode()?;
    let result = match may_change(broker, call, request.cluster_id.as_deref()) {
        Ok(()) => {
            have_done(broker, call, ControllerRequest::RemoveVoter(request.voter_id, request.voter_directory_id))
                .await?
        }
        refused => refused,
    };
    let (error_code, error_message) = outcome(&result);
    call.answer(&RemoveRaftVoterResponse { error_code, error_message, ..Default::default() })
}

fn may_change(broker: &Broker, call: &Call, cluster_id: Option<&str>) -> Result<(), Refusal> {
    may(broker, call, Operation::Alter)?;
    let image = broker.image();
    match cluster_id.filter(|id| *id != image.cluster_id) {
        Some(id) => {
            let why = format!("The given id \"{id}\" doesn't match the cluster id \"{}\"", image.cluster_id);
            Err(Refusal::new(ErrorCode::InconsistentClusterId, why))
        }
        None => Ok(()),
    }
}
