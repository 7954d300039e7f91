//! The messages that nodes exchange to run the metadata quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::Instant;
use engine_runtime::link::connection::TrafficClass;
use engine_runtime::link::field::{fields, variants};
use engine_runtime::link::peers::PeerMessage;
use raft::eraftpb::MessageType;
use wire::protocol::Uuid;

use super::bootstrap::{BootstrapRecord, Hello};
use super::voter::RaftMessage;
use crate::controller::brokers::Registration;
use crate::controller::operations::load::LoadReport;
use crate::controller::sessions::Heartbeat;
use crate::controller::slow_brokers::Verdict;
use crate::controller::slow_brokers::report::HealthReport;
use crate::controller::{ControllerReply, ControllerRequest};

/// A quorum message. Except for `Hello` and `Welcome`, messages from another cluster are ignored.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Message {
    /// A node's introduction, used to form or join a cluster. It is sent to the nodes listed in `--controllers`. The
    /// senders are those nodes themselves, and any node that has no cluster yet.
    Hello(Hello),
    /// Tells the receiver which running cluster to join. Sent to a new node that is not an initial voter, or to a node
    /// that missed a disaster recovery. The fields are:
    ///
    /// - The cluster's id and initial voters.
    /// - The ids of the cluster's past disaster recoveries, one per run of the `force-standalone` command.
    Welcome(BootstrapRecord, Vec<u32>),
    /// A Raft message between voters.
    ///
    /// The `u64` reminds the receiver of the highest log index that it has reported as durable, in
    /// [`NodeHeartbeat::stored`]. If its log is now shorter, it knows that its disk was restored from an older copy.
    Raft(RaftMessage, u64),
    /// A heartbeat, sent by every node to each voter.
    NodeHeartbeat(NodeHeartbeat),
    /// A heartbeat from the active controller.
    ControllerHeartbeat(ControllerHeartbeat),
    /// A broker's request to register with the controller. The `u64` repeats the nonce from the controller's latest
    /// heartbeat, which proves that the request is recent.
    Register(Box<Registration>, u64),
    /// Tells a broker that its registration was rejected, and why. Normally sent by the active controller. If the
    /// broker is misconfigured with the same node id as that controller, another voter sends it instead.
    NotRegistered(String),
    /// Committed entries for a non-voter: the index of the first, then each entry's term and data.
    Entries(u64, Vec<(u64, Bytes)>),
    /// One chunk of a metadata snapshot, for a node that needs log entries that the controller no longer has.
    Snapshot(SnapshotPart),
    /// A request forwarded to the active controller.
    Request(ForwardedRequest),
    /// The controller's reply to a forwarded request: `(request number, metadata offset that the reply reflects,
    /// reply)`.
    Reply(u64, i64, ControllerReply),
    /// Tells a node with outdated metadata who the current voters are, so that it can find the active controller. Holds
    /// the sender's metadata offset, and the voters' addresses by node id.
    Voters(i64, BTreeMap<i32, String>),
    /// Asks a broker for a load report. The number identifies the request.
    RequestLoad(u64),
    /// A broker's load report, with the number of the request.
    Load(u64, LoadReport),
    /// A node's measurements, sent to each voter about once a second.
    Health(HealthReport),
    /// The active controller's answer to [`Message::Health`].
    Verdict(Verdict),
}
variants!(Message {
    1 => Hello(hello),
    2 => Welcome(bootstrap, cluster_epochs),
    3 => Raft(message, stored),
    4 => NodeHeartbeat(node_heartbeat),
    5 => ControllerHeartbeat(heartbeat),
    6 => Register(registration, echo),
    7 => NotRegistered(reason),
    8 => Entries(first, entries),
    9 => Snapshot(part),
    10 => Request(request),
    11 => Reply(number, offset, reply),
    12 => Voters(offset, addresses),
    13 => RequestLoad(number),
    14 => Load(number, report),
    15 => Health(report),
    16 => Verdict(verdict),
});

impl Message {
    /// Returns a log index that the sender knows to be committed, if the message shows that the sender is a voter.
    pub(super) fn committed_at_voter(&self) -> Option<u64> {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote};
        match self {
            // Only the sender's own log counts. A removed voter can campaign after a restart, and by then know the
            // receiver's newest index from a heartbeat.
            Message::Raft(RaftMessage(message), _) => {
                let requests = [MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote];
                requests.contains(&message.get_msg_type()).then_some(message.commit)
            }
            Message::NodeHeartbeat(heartbeat) if heartbeat.has_vote => heartbeat.applied.try_into().ok(),
            Message::Entries(first, entries) => first.saturating_add(entries.len() as u64).checked_sub(1),
            Message::Snapshot(part) => Some(part.index),
            _ => None,
        }
    }
}

impl PeerMessage for Message {
    fn class(&self) -> TrafficClass {
        match self {
            // Empty appends too: Raft would reject one that overtook an earlier append, and then resend the entries.
            Message::Raft(RaftMessage(message), _) if message.get_msg_type() == MessageType::MsgAppend => {
                TrafficClass::Log
            }
            Message::Entries(..) | Message::Snapshot(_) => TrafficClass::Log,
            Message::Request(forwarded) => request_class(&forwarded.request),
            Message::Reply(_, _, ControllerReply::AlterPartitions(_) | ControllerReply::AllocateProducerIds(_)) => {
                TrafficClass::Log
            }
            // A registration or a load report can list every partition of the broker.
            Message::Reply(..) | Message::Register(..) | Message::Load(..) => TrafficClass::Admin,
            Message::Hello(_)
            | Message::Welcome(..)
            | Message::Raft(..)
            | Message::NodeHeartbeat(_)
            | Message::ControllerHeartbeat(_)
            | Message::NotRegistered(_)
            | Message::RequestLoad(_)
            | Message::Health(_)
            | Message::Verdict(_)
            | Message::Voters(..) => TrafficClass::Control,
        }
    }
}

/// Returns the class of a forwarded request and of its reply. Producers wait for ISR changes and producer ids, whose
/// size is limited.
pub(super) fn request_class(request: &ControllerRequest) -> TrafficClass {
    match request {
        ControllerRequest::AlterPartitions(_)
        | ControllerRequest::ReportLogEnds(_)
        | ControllerRequest::AllocateProducerIds { .. } => TrafficClass::Log,
        _ => TrafficClass::Admin,
    }
}

/// A node's periodic report to the voters of its liveness and metadata progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeHeartbeat {
    /// When the heartbeat was sent, on the sender's clock.
    pub sent: Instant,
    /// The id of the data directory that holds the node's metadata log.
    pub directory_id: Uuid,
    /// The `directory.id` in the `meta.properties` beside that log, by which Kafka's tools name the directory.
    pub directory_alias: Option<Uuid>,
    /// True if the node's latest metadata lists it as a voter. Raft replicates only to voters, so the controller sends
    /// entries to other nodes separately.
    pub has_vote: bool,
    /// The Raft index up to which the sender has stored committed entries on its own disk. Its log is never truncated
    /// below this index.
    pub stored: u64,
    /// The metadata log offset up to which the sender has applied records to its in-memory metadata.
    pub applied: i64,
    /// The metadata log offset up to which the sender has published changes, that is, made them visible to its Kafka
    /// clients.
    pub published: i64,
    /// The heartbeat sender's progress in downloading a metadata snapshot:
    /// `(snapshot's log index, parts received so far)`. `None` if it is not downloading one.
    pub receiving: Option<(u64, u32)>,
    /// The broker heartbeat, if the node has a registered broker.
    pub heartbeat: Option<Heartbeat>,
}
fields!(NodeHeartbeat {
    sent,
    directory_id,
    directory_alias,
    has_vote,
    stored,
    applied,
    published,
    receiving,
    heartbeat
});

/// A message by which the active controller announces itself and responds to node heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ControllerHeartbeat {
    /// The Raft term in which the sender is the active controller.
    pub term: u64,
    /// The metadata log offset up to which records are committed and have been applied by the controller.
    pub committed: i64,
    /// A value chosen by the controller, which brokers send back in their own heartbeats. This proves to the controller
    /// that a broker was still alive after the value was issued.
    pub nonce: u64,
    /// Renews the receiving broker's lease, the period during which it counts as alive. `Some` only when the controller
    /// is answering a heartbeat from an unfenced broker.
    pub lease: Option<Lease>,
}
fields!(ControllerHeartbeat { term, committed, nonce, lease });

/// A lease renewal, which the controller sends in response to a broker's heartbeat. The broker counts as alive until
/// its lease expires. It computes the expiry time from these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// When the broker sent the heartbeat that the controller is responding to, on the broker's clock.
    pub sent: Instant,
    /// Time since a majority of voters last confirmed the controller's leadership. Another controller may have taken
    /// over in that time. The broker therefore shortens its lease, the period in which it assumes that it is not
    /// fenced, by this amount.
    pub unconfirmed: Duration,
}
fields!(Lease { sent, unconfirmed });

/// One chunk of the records of a metadata snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotPart {
    /// Index of the last log entry that the snapshot covers. `term` is that entry's term.
    pub index: u64,
    pub term: u64,
    /// Zero-based index of this part, out of `count`.
    pub number: u32,
    pub count: u32,
    pub records: Bytes,
}
fields!(SnapshotPart { index, term, number, count, records });

/// A request forwarded to the controller. It may be delivered more than once.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ForwardedRequest {
    /// Sequence number of the request within the sending process, for deduplication.
    pub number: u64,
    /// The sequence number of the sender's oldest unanswered request. The controller caches replies in order to answer
    /// retries, and can drop those for earlier requests.
    pub oldest: u64,
    pub request: ControllerRequest,
}
fields!(ForwardedRequest { number, oldest, request });
