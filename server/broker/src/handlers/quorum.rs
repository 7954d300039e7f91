//! Handlers for the metadata quorum: DescribeQuorum, AddRaftVoter, RemoveRaftVoter and UnregisterController. A
//! single-node broker reports itself as the only voter.

use std::rc::Rc;

use engine_control::controller::voters::{NodeState, QuorumState};
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::MetadataImage;
use engine_metadata::brokers::{CLUSTER_LISTENER, Endpoint, Voter, address};
use wire::protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use wire::protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, ReplicaState, ResponsePartitionData,
    ResponseTopicData,
};
use wire::protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use wire::protocol::messages::unregister_controller::{UnregisterControllerRequest, UnregisterControllerResponse};
use wire::protocol::{ApiError, ErrorCode, Str, Uuid};

use super::cluster::{authorize_cluster, submit_change};
use super::error_fields;
use crate::addresses::host_and_port;
use crate::broker::Broker;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::Operation;
use crate::working_memory::charge;

/// The topic name by which DescribeQuorum refers to the metadata log.
pub const METADATA_TOPIC: &str = "__cluster_metadata";

/// Maximum length of a host name in bytes (RFC 1035).
const MAX_HOST_BYTES: usize = 255;

/// Handles DescribeQuorum: returns the leader, voters and observers, with their replication progress.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeQuorumRequest<'_> = context.decode()?;
    let state = match authorize_cluster(broker, context, Operation::Describe) {
        Ok(()) => match broker.core.controller(ControllerRequest::DescribeQuorum).await {
            Some(ControllerReply::DescribeQuorum(Ok(Some(state)))) => Ok(state),
            Some(ControllerReply::DescribeQuorum(Ok(None))) => {
                let (term, _) = broker.core.term_start().await.ok_or(ConnectionError::Stopping)?;
                Ok(single_node_state(broker, term))
            }
            Some(ControllerReply::DescribeQuorum(Err(error))) => Err(error),
            _ => return Err(ConnectionError::Stopping),
        },
        Err(rejected) => Err(rejected),
    };
    let Ok(state) = state else {
        let rejected = state.map(drop);
        let (error_code, error_message) = error_fields(&rejected);
        return context.respond(&DescribeQuorumResponse { error_code, error_message, ..Default::default() });
    };
    let partitions: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    charge(broker, context, partitions * state.nodes.len() * 3 * size_of::<ReplicaState>())?;
    let topics = request.topics.iter().map(|topic| ResponseTopicData {
        topic_name: topic.topic_name.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|requested| quorum_of(&state, &topic.topic_name, requested.partition_index))
            .collect(),
    });
    let (image, voters) = (broker.image(), state.nodes.iter().filter(|node| node.is_voter));
    context.respond(&DescribeQuorumResponse {
        error_message: None,
        topics: topics.collect(),
        nodes: voters.map(|voter| Node { node_id: voter.id, listeners: listeners_of(&image, voter.id) }).collect(),
        ..Default::default()
    })
}

fn single_node_state(broker: &Broker, term: u64) -> QuorumState {
    let (id, applied, now_ms) = (broker.node_id(), broker.image().offset, broker.io().wall_clock_ms());
    let voter = NodeState {
        id,
        directory_id: Uuid::ZERO,
        is_voter: true,
        applied,
        last_contact_ms: now_ms,
        caught_up_ms: now_ms,
    };
    QuorumState { leader: id, term, committed: applied, nodes: vec![voter] }
}

fn listeners_of(image: &MetadataImage, id: i32) -> Vec<Listener<'static>> {
    let voter_endpoint = image.voters.get(&id).and_then(|voter| host_and_port(&voter.address));
    let voter_endpoint =
        voter_endpoint.map(|(host, port)| Endpoint { listener: CLUSTER_LISTENER.to_owned(), host, port });
    let listener =
        |Endpoint { listener, host, port }| Listener { name: Str::Owned(listener), host: Str::Owned(host), port };
    voter_endpoint.or_else(|| image.brokers.get(&id)?.endpoints.first().cloned()).into_iter().map(listener).collect()
}

fn quorum_of(state: &QuorumState, topic: &str, partition_index: i32) -> ResponsePartitionData<'static> {
    if topic != METADATA_TOPIC || partition_index != 0 {
        let error_code = ErrorCode::UnknownTopicOrPartition.code();
        return ResponsePartitionData { partition_index, error_code, error_message: None, ..Default::default() };
    }
    let replica = |node: &NodeState| ReplicaState {
        replica_id: node.id,
        replica_directory_id: node.directory_id,
        log_end_offset: if node.last_contact_ms < 0 { -1 } else { node.applied + 1 },
        last_fetch_timestamp: node.last_contact_ms,
        last_caught_up_timestamp: node.caught_up_ms,
    };
    let replicas = |is_voter| state.nodes.iter().filter(|node| node.is_voter == is_voter).map(replica).collect();
    ResponsePartitionData {
        partition_index,
        error_message: None,
        leader_id: state.leader,
        leader_epoch: i32::try_from(state.term).unwrap_or(i32::MAX),
        high_watermark: state.committed + 1,
        current_voters: replicas(true),
        observers: replicas(false),
        ..Default::default()
    }
}

/// Handles AddRaftVoter: promotes a node that already replicates the metadata log to voter. The response always
/// follows the commit, even if `AckWhenCommitted` allows an earlier one.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn add_voter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AddRaftVoterRequest<'_> = context.decode()?;
    let listener = request.listeners.first().filter(|listener| listener.host.len() <= MAX_HOST_BYTES);
    let address = listener.map(|it| address(&it.host, it.port));
    let voter = Voter { directory_id: request.voter_directory_id, address: address.unwrap_or_default() };
    let result = match check_voter_change(broker, context, request.cluster_id.as_deref()) {
        Ok(()) => submit_change(broker, context, ControllerRequest::AddVoter(request.voter_id, voter)).await?,
        rejected => rejected,
    };
    let (error_code, error_message) = error_fields(&result);
    context.respond(&AddRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Handles RemoveRaftVoter: removes a voter from the quorum.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn remove_voter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: RemoveRaftVoterRequest<'_> = context.decode()?;
    let result = match check_voter_change(broker, context, request.cluster_id.as_deref()) {
        Ok(()) => {
            submit_change(broker, context, ControllerRequest::RemoveVoter(request.voter_id, request.voter_directory_id))
                .await?
        }
        rejected => rejected,
    };
    let (error_code, error_message) = error_fields(&result);
    context.respond(&RemoveRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Handles UnregisterController: forgets a controller that was removed from the quorum (KIP-1312).
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn unregister_controller(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: UnregisterControllerRequest = context.decode()?;
    let result = match authorize_cluster(broker, context, Operation::Alter) {
        Ok(()) => {
            submit_change(broker, context, ControllerRequest::UnregisterController(request.controller_id)).await?
        }
        rejected => rejected,
    };
    let (error_code, error_message) = error_fields(&result);
    context.respond(&UnregisterControllerResponse { error_code, error_message, ..Default::default() })
}

fn check_voter_change(broker: &Broker, context: &RequestContext, cluster_id: Option<&str>) -> Result<(), ApiError> {
    authorize_cluster(broker, context, Operation::Alter)?;
    let image = broker.image();
    match cluster_id.filter(|id| *id != image.cluster_id) {
        Some(id) => {
            let reason = format!("The given id \"{id}\" doesn't match the cluster id \"{}\"", image.cluster_id);
            Err(ApiError::new(ErrorCode::InconsistentClusterId, reason))
        }
        None => Ok(()),
    }
}
