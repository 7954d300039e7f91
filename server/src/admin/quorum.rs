//! The metadata quorum and the feature level `corelog.version`.

use std::time::Duration;

use corelog_broker::addresses::host_and_port;
use corelog_broker::handlers::quorum::METADATA_TOPIC;
use corelog_broker::stats::summary::{NodeConditions, SummaryRequest};
use engine_metadata::brokers::address;
use engine_metadata::features::CORELOG_VERSION;
use serde::Serialize;
use wire::protocol::ApiKey;
use wire::protocol::Uuid;
use wire::protocol::messages::add_raft_voter::{AddRaftVoterRequest, Listener};
use wire::protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, ReplicaState, RequestPartitionData, RequestTopicData,
};
use wire::protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use wire::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use super::client::{AdminClient, Target};
use super::clock::Backoff;
use super::error::{AdminError, AdminResult, ErrorKind, check_error};
use super::metadata::as_text;
use super::routing::omitted;

/// A node is reported as down if the active controller has not heard from it for this many milliseconds, according to
/// the timestamps in the DescribeQuorum response.
const UNRESPONSIVE_AFTER_MS: i64 = 2_000;
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);

/// The state of the metadata quorum, as reported by the active controller.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Quorum {
    pub leader: i32,
    pub term: i32,
    /// The high watermark of the metadata log: one past the last committed offset.
    pub end_offset: i64,
    pub nodes: Vec<QuorumNode>,
}

/// A member of the metadata quorum, either a voter or a non-voting observer. Its node id and directory id together
/// identify it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct QuorumNode {
    pub id: i32,
    #[serde(serialize_with = "as_text")]
    pub directory_id: Uuid,
    pub is_voter: bool,
    pub is_responsive: bool,
    /// The time since the active controller last heard from the node. `None` if it never has.
    pub silent_ms: Option<u64>,
    /// One past the last metadata offset that the node has applied.
    pub end_offset: i64,
    /// The address at which other nodes reach this node. It is reported only for voters of the metadata quorum, so it
    /// is `None` for observers.
    pub address: Option<String>,
}

impl Quorum {
    pub(crate) fn voter(&self, id: i32) -> Option<&QuorumNode> {
        self.nodes.iter().find(|node| node.id == id && node.is_voter)
    }

    /// Returns node `id` if it is a non-voting member of the metadata quorum and is responsive.
    ///
    /// A node whose disk was replaced may be listed twice, under its old and its new directory id. The old entry is
    /// unresponsive, so it is never returned.
    pub(crate) fn observer(&self, id: i32) -> Option<&QuorumNode> {
        self.nodes.iter().find(|node| node.id == id && !node.is_voter && node.is_responsive)
    }

    fn from_response(response: &DescribeQuorumResponse<'_>) -> AdminResult<Quorum> {
        check_error(response.error_code, response.error_message.as_deref())?;
        let state = response.topics.iter().flat_map(|topic| &topic.partitions).next().ok_or_else(omitted)?;
        check_error(state.error_code, state.error_message.as_deref())?;
        let now_ms = state.current_voters.iter().map(|it| it.last_fetch_timestamp).max().unwrap_or(0);
        let address = |id| {
            let listener = response.nodes.iter().find(|node| node.node_id == id)?.listeners.first()?;
            Some(address(&listener.host, listener.port))
        };
        let node = |it: &ReplicaState, is_voter| QuorumNode {
            id: it.replica_id,
            directory_id: it.replica_directory_id,
            is_voter,
            is_responsive: it.last_fetch_timestamp >= 0 && now_ms - it.last_fetch_timestamp < UNRESPONSIVE_AFTER_MS,
            silent_ms: (it.last_fetch_timestamp >= 0).then(|| (now_ms - it.last_fetch_timestamp).max(0) as u64),
            end_offset: it.log_end_offset,
            address: address(it.replica_id),
        };
        let voters = state.current_voters.iter().map(|it| node(it, true));
        let nodes = voters.chain(state.observers.iter().map(|it| node(it, false))).collect();
        Ok(Quorum { leader: state.leader_id, term: state.leader_epoch, end_offset: state.high_watermark, nodes })
    }
}

impl AdminClient {
    /// Describes the metadata quorum. This needs an active controller.
    pub(crate) fn quorum(&self) -> AdminResult<Quorum> {
        let partitions = vec![RequestPartitionData { partition_index: 0 }];
        let topics = vec![RequestTopicData { topic_name: METADATA_TOPIC.into(), partitions }];
        self.read(Target::Any, &DescribeQuorumRequest { topics }, 1..=2, |response| Quorum::from_response(&response))
    }

    /// Waits until the broker that answers this client's reads has every change that the controller has committed. A
    /// broker that is cut off would otherwise describe an old state.
    ///
    /// Without Describe on the cluster, nothing is checked. With Apache Kafka, only the controller's presence is.
    pub(crate) fn await_current_metadata(&self) -> AdminResult<()> {
        let wait = || {
            let committed = self.quorum()?.end_offset - 1;
            let mut backoff = Backoff::new(self.timeout());
            loop {
                let view: NodeConditions =
                    self.read_json(Target::Any, ApiKey::CorelogSummary, &SummaryRequest::Conditions)?;
                if view.metadata_offset >= committed {
                    return Ok(());
                }
                if !backoff.wait() {
                    return Err(AdminError::new(ErrorKind::Timeout, "The broker lags behind the controller"));
                }
            }
        };
        match wait() {
            Err(error) if matches!(error.kind, ErrorKind::Denied | ErrorKind::Unsupported) => Ok(()),
            result => result.map_err(|error| error.and("The broker's view of the cluster may be outdated")),
        }
    }

    /// Like [`AdminClient::quorum`], but a node of `doubtful` is responsive only if it reaches the controller during the
    /// call. This tells a node that is starting from one that has just stopped, and takes up to two seconds.
    pub(crate) fn quorum_confirming(&self, doubtful: &[i32]) -> AdminResult<Quorum> {
        let mut quorum = self.quorum()?;
        for waited_ms in (0..UNRESPONSIVE_AFTER_MS as u64).step_by(CONFIRM_INTERVAL.as_millis() as usize) {
            let is_unconfirmed = |it: &QuorumNode| it.is_responsive && it.silent_ms.is_some_and(|ms| ms >= waited_ms);
            if !quorum.nodes.iter().filter(|it| doubtful.contains(&it.id)).any(is_unconfirmed) {
                break;
            }
            super::clock::sleep(CONFIRM_INTERVAL);
            quorum = self.quorum()?;
        }
        Ok(quorum)
    }

    /// Sends UpdateFeatures to finalize `corelog.version` at `level`, or only to check that the controller would.
    pub(crate) fn finalize_version(&self, level: i16, validate_only: bool) -> AdminResult<()> {
        let update =
            FeatureUpdateKey { feature: CORELOG_VERSION.into(), max_version_level: level, ..Default::default() };
        let timeout_ms = self.timeout_ms();
        let request = UpdateFeaturesRequest { timeout_ms, feature_updates: vec![update], validate_only };
        self.change_idempotent(Target::Any, &request, 2..=2, |response| {
            check_error(response.error_code, response.error_message.as_deref())
        })
    }

    /// Sends AddRaftVoter. Without `address`, the controller uses the address from the node's broker registration.
    pub(crate) fn add_voter(&self, node: &QuorumNode, address: Option<&str>) -> AdminResult<()> {
        let parse = |address| {
            host_and_port(address).ok_or(AdminError::invalid(format!("The address {address} is not HOST:PORT")))
        };
        let listener = |(host, port): (String, u16)| Listener { name: "CONTROLLER".into(), host: host.into(), port };
        let request = AddRaftVoterRequest {
            cluster_id: None,
            timeout_ms: self.timeout_ms(),
            voter_id: node.id,
            voter_directory_id: node.directory_id,
            listeners: address.map(parse).transpose()?.into_iter().map(listener).collect(),
            ..Default::default()
        };
        self.change(Target::Any, &request, 0..=0, |response| {
            check_error(response.error_code, response.error_message.as_deref())
        })
    }

    pub(crate) fn remove_voter(&self, node: &QuorumNode) -> AdminResult<()> {
        let request =
            RemoveRaftVoterRequest { cluster_id: None, voter_id: node.id, voter_directory_id: node.directory_id };
        self.change(Target::Any, &request, 0..=0, |response| {
            check_error(response.error_code, response.error_message.as_deref())
        })
    }
}
