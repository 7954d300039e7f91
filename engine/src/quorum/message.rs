//! The messages that nodes exchange to run the metadata quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::bootstrap::{BootstrapRecord, Hello};
use crate::controller::brokers::Registration;
use crate::controller::sessions::Heartbeat;
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::Instant;
use crate::link::field::{fields, variants};
use crate::protocol::Uuid;

/// A quorum message. Except for `Hello` and `Welcome`, messages from another cluster are ignored.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Message {
    /// A message for forming or joining a cluster. The nodes in `--controllers` receive it from each other and from
    /// nodes that have no cluster yet.
    Hello(Hello),
    /// Tells a node which running cluster to join. Holds the cluster's id and initial voters, and one id for each past
    /// run of the `force-standalone` disaster recovery command.
    ///
    /// Sent to a new node that is not an initial voter, and to a node that missed such a recovery.
    Welcome(BootstrapRecord, Vec<u32>),
    /// A Raft message between voters, with the highest log index that the receiver has reported as durable
    /// ([`NodeHeartbeat::stored`]). A receiver with a shorter log thereby learns that its disk is an older copy.
    Raft(raft::eraftpb::Message, u64),
    /// A heartbeat, sent by every node to each voter.
    NodeHeartbeat(NodeHeartbeat),
    /// A heartbeat from the active controller.
    ControllerHeartbeat(ControllerHeartbeat),
    /// A broker's registration request, with the latest nonce from the controller as proof that the request is recent.
    Register(Box<Registration>, u64),
    /// Rejects a broker's registration, with the reason. Normally sent by the active controller. Another voter sends it
    /// if the broker wrongly uses the controller's own node id.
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
    /// The voters' addresses as of the given metadata offset, for a node that is behind.
    Voters(i64, BTreeMap<i32, String>),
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
});

/// A node's periodic report to the voters of its liveness and metadata progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeHeartbeat {
    /// When the heartbeat was sent, on the sender's clock.
    pub sent: Instant,
    /// The id of the data directory that holds the node's metadata log.
    pub directory_id: Uuid,
    /// True if the node's latest metadata lists it as a voter. Raft replicates only to voters, so the controller sends
    /// entries to other nodes separately.
    pub has_vote: bool,
    /// Index of the last committed entry in the node's own log. That log never becomes shorter than this.
    pub stored: u64,
    /// Offset of the node's latest applied image.
    pub applied: i64,
    /// Offset of the image visible to the node's clients.
    pub published: i64,
    /// The log index of the snapshot being received, and the number of parts received so far.
    pub receiving: Option<(u64, u32)>,
    /// The broker heartbeat, if the node has a registered broker.
    pub heartbeat: Option<Heartbeat>,
}
fields!(NodeHeartbeat { sent, directory_id, has_vote, stored, applied, published, receiving, heartbeat });

/// A message by which the active controller announces itself and responds to node heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ControllerHeartbeat {
    /// The Raft term in which the sender is the active controller.
    pub term: u64,
    /// Offset of the controller's current metadata image.
    pub committed: i64,
    /// A value that brokers echo in heartbeats, proving that they were alive after it was issued.
    pub nonce: u64,
    /// Extends the time during which the receiving broker counts as alive. `None` unless this message responds to a
    /// heartbeat of an unfenced broker.
    pub lease: Option<Lease>,
}
fields!(ControllerHeartbeat { term, committed, nonce, lease });

/// The controller's extension of a broker's lease: the time after a heartbeat during which the broker counts as alive.
/// The broker computes the expiry time from these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// When the broker sent the heartbeat that the controller is responding to, on the broker's clock.
    pub sent: Instant,
    /// How long the controller had gone without hearing from a majority of voters. The broker subtracts this from the
    /// time for which it may assume that it is not fenced, because another controller may have taken over meanwhile.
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
    /// The lowest request number that the sender still waits for. Cached replies below it can be dropped.
    pub oldest: u64,
    pub request: ControllerRequest,
}
fields!(ForwardedRequest { number, oldest, request });
