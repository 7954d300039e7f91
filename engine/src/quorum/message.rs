//! What the metadata cores of nodes send each other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::founding::{Founding, Hello};
use crate::controller::brokers::Registration;
use crate::controller::sessions::Heartbeat;
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::Instant;
use crate::link::field::{fields, variants};
use crate::protocol::Uuid;

/// The body of a frame. All but a hello and a welcome count only within one cluster.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Message {
    /// To listed controllers, from each other and from blank nodes.
    Hello(Hello),
    /// To a blank node that has no part in the founding of a cluster that runs; and to a node of an older cluster epoch. With all of
    /// these epochs but the first.
    Welcome(Founding, Vec<u32>),
    /// Between voters. With the greatest [`Beat::stored`] that the sender has had from the receiver's directory.
    Raft(raft::eraftpb::Message, u64),
    /// From every node to each voter.
    Beat(Beat),
    /// From the active controller.
    Word(Word),
    /// From a broker to the active controller, with its nonce.
    Register(Box<Registration>, u64),
    /// Why a broker is not registered: from the active controller, or from another voter to who has the controller's id.
    NotRegistered(String),
    /// From the active controller to who has no vote: committed entries from that index on, each with its term.
    Entries(u64, Vec<(u64, Bytes)>),
    /// From the active controller to who is behind the entries that it has.
    Snapshot(SnapshotPart),
    /// To the active controller.
    Ask(Ask),
    /// Its reply to the request of that number, which holds of the image with that offset.
    Reply(u64, i64, ControllerReply),
    /// To a node that is behind: the voters as of that offset, with their addresses.
    Voters(i64, BTreeMap<i32, String>),
}
variants!(Message {
    1 => Hello(hello),
    2 => Welcome(founding, cluster_epochs),
    3 => Raft(message, stored),
    4 => Beat(beat),
    5 => Word(word),
    6 => Register(registration, echo),
    7 => NotRegistered(why),
    8 => Entries(first, entries),
    9 => Snapshot(part),
    10 => Ask(ask),
    11 => Reply(number, offset, reply),
    12 => Voters(offset, addresses),
});

/// A node lives, and has come so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Beat {
    /// When it left.
    pub sent: Instant,
    /// The data directory with the node's metadata log.
    pub directory_id: Uuid,
    /// Whether its newest image names it as a voter: else Raft may not reach it.
    pub has_vote: bool,
    /// The last entry that it knows to be committed, of those in its own log: it never has fewer again.
    pub stored: u64,
    /// The offset of its newest image.
    pub applied: i64,
    /// That of the one which its clients see.
    pub shown: i64,
    /// The index of the snapshot that it is receiving, and how many parts it has.
    pub receiving: Option<(u64, u32)>,
    /// Its broker's, if it has one.
    pub heartbeat: Option<Heartbeat>,
}
fields!(Beat { sent, directory_id, has_vote, stored, applied, shown, receiving, heartbeat });

/// The sender is the active controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Word {
    /// In this term.
    pub term: u64,
    /// The offset of its image.
    pub committed: i64,
    /// What brokers are to echo.
    pub nonce: u64,
    /// To a broker that is not fenced.
    pub lease: Option<Lease>,
}
fields!(Word { term, committed, nonce, lease });

/// What a broker counts its lease from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// When the heartbeat left that is answered.
    pub sent: Instant,
    /// For how long the controller had not heard from a majority then.
    pub unconfirmed: Duration,
}
fields!(Lease { sent, unconfirmed });

/// Some of the records that make an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotPart {
    /// The image's last entry, and the term of that.
    pub index: u64,
    pub term: u64,
    /// Which part it is, of how many.
    pub number: u32,
    pub count: u32,
    pub records: Bytes,
}
fields!(SnapshotPart { index, term, number, count, records });

/// A request, which may come more than once.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Ask {
    /// Grows with each request of a process.
    pub number: u64,
    /// That process waits for none below.
    pub oldest: u64,
    pub request: ControllerRequest,
}
fields!(Ask { number, oldest, request });
