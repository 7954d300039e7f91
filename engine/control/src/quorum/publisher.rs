//! Sends metadata and replies from the active controller to the other nodes, whose heartbeats report their progress.
//!
//! - A non-voter gets committed metadata log entries, one message for each heartbeat that it sends.
//! - Any node that needs entries that the log no longer holds gets a snapshot.
//! - The reply to a change is delayed briefly until every broker serves the new metadata. The client then sees its
//!   change on any broker.
//!
//! None of this state is persisted.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use engine_metadata::MetadataImage;
use engine_metadata::brokers::Voter;
use engine_runtime::io::{Instant, Io};
use engine_runtime::link::connection::TrafficClass;
use engine_runtime::link::frame::Sender;
use engine_runtime::link::peers::PeerMessage;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::active::{QuorumController, Requester};
use super::driver::DriverInbox;
use super::large_replies::{LargeReplies, LargeReply};
use super::message::{ForwardedRequest, Message, NodeHeartbeat, SnapshotPart};
use super::snapshot_batches;
use super::storage::raft_log::RaftLog;
use crate::controller::operations::steps::Step;
use crate::controller::voters::{AUTO_REPLACE_DISK, NodeState, QuorumState};
use crate::controller::{ControllerReply, ControllerRequest};

/// How long the controller keeps its state for a peer node after the last heartbeat from it. It keeps state for at most
/// `MAX_PEERS` peers.
const PEER_EXPIRY: Duration = Duration::from_secs(120);
const MAX_PEERS: usize = 4096;
/// Maximum time that a controller reply is delayed so that all brokers can first make the change visible to their
/// clients.
const MAX_REPLY_HOLD: Duration = Duration::from_millis(500);
/// Maximum bytes of metadata log entries that the controller sends to a non-voter in one message.
const WINDOW_BYTES: u64 = 4 << 20;
/// How long the controller caches an encoded metadata snapshot after last sending part of it to a lagging node.
const SNAPSHOT_CACHE_TTL: Duration = Duration::from_secs(10);
/// A voter counts as alive if its last heartbeat is more recent than this.
const VOTER_LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// A node can be added as a voter only if it was fully caught up within this many milliseconds.
const CAUGHT_UP_WITHIN_MS: i64 = 5_000;

/// The part of the active controller that sends metadata and replies to the other nodes. It tracks how much metadata
/// each node has, and detects retried requests.
pub(super) struct Publisher {
    io: Io,
    /// The state of each node that sends heartbeats to the controller. The key is the incarnation id, which identifies
    /// one run of the node's process.
    peers: BTreeMap<Uuid, PeerState>,
    held: VecDeque<HeldReply>,
    large_replies: LargeReplies,
    snapshot: Option<Snapshot>,
}

struct PeerState {
    sender: Sender,
    node_heartbeat: NodeHeartbeat,
    last_seen: Instant,
    last_seen_ms: i64,
    caught_up_ms: i64,
    /// True if the controller may send this peer another metadata message. For flow control, it sends at most one for
    /// each heartbeat received from the peer.
    is_ready_for_metadata: bool,
    /// The sequence number of the peer's oldest request that still awaits the controller's reply. Cached replies to
    /// earlier requests can be dropped. The peer reports it in [`ForwardedRequest::oldest`].
    oldest: u64,
    /// The controller requests received from the peer in this Raft term, by sequence number, for detecting retries. The
    /// value is the reply, or `None` if that is large or has not been sent.
    requests: BTreeMap<u64, Option<Message>>,
}

struct HeldReply {
    to: Requester,
    offset: i64,
    reply: ControllerReply,
    until: Instant,
}

struct Snapshot {
    index: u64,
    term: u64,
    parts: Vec<Bytes>,
    used: Instant,
}

impl Publisher {
    pub(super) fn new(io: &Io) -> Publisher {
        Publisher {
            io: io.clone(),
            peers: BTreeMap::new(),
            held: VecDeque::new(),
            large_replies: LargeReplies::default(),
            snapshot: None,
        }
    }

    pub(super) fn on_heartbeat(&mut self, sender: Sender, node_heartbeat: NodeHeartbeat, image: &MetadataImage) {
        let (last_seen, last_seen_ms) = (self.io.now(), self.io.wall_clock_ms());
        if !self.peers.contains_key(&sender.incarnation) {
            self.peers.retain(|_, it| last_seen.since(it.last_seen) < PEER_EXPIRY);
            if self.peers.len() >= MAX_PEERS {
                return;
            }
        }
        let (oldest, requests) = Default::default();
        let new = PeerState {
            sender,
            node_heartbeat,
            last_seen,
            last_seen_ms,
            caught_up_ms: -1,
            is_ready_for_metadata: true,
            oldest,
            requests,
        };
        let it = self.peers.entry(sender.incarnation).or_insert(new);
        (it.node_heartbeat, it.last_seen, it.last_seen_ms, it.is_ready_for_metadata) =
            (node_heartbeat, last_seen, last_seen_ms, true);
        if node_heartbeat.applied >= image.offset {
            it.caught_up_ms = last_seen_ms;
        }
    }

    /// Returns the nodes that recently sent a heartbeat to this controller.
    pub(super) fn senders(&self) -> impl Iterator<Item = Sender> {
        self.peers.values().map(|it| it.sender)
    }

    /// Returns the incarnation of `node_id` that sent the most recent heartbeat.
    pub(super) fn latest_incarnation(&self, node_id: i32) -> Option<Sender> {
        self.newest(node_id).map(|it| it.sender)
    }

    fn newest(&self, node_id: i32) -> Option<&PeerState> {
        self.peers.values().filter(|it| it.sender.node_id == node_id).max_by_key(|it| it.last_seen)
    }

    /// Removes unanswered controller requests from the deduplication table when the Raft term changes. The controller
    /// may have dropped them, so their retries must be handled as new requests.
    pub(super) fn on_new_term(&mut self) {
        for (incarnation, peer) in &mut self.peers {
            peer.requests
                .retain(|number, reply| reply.is_some() || self.large_replies.get((*incarnation, *number)).is_some());
        }
    }

    /// Queues a request for the controller or for the driver of operations, unless it is a duplicate. For a duplicate,
    /// returns the cached reply if there is one, unless `has_backlog` shows that its first copy may be on its way.
    pub(super) fn on_request(
        &mut self,
        from: Sender,
        mut forwarded: ForwardedRequest,
        active: &mut QuorumController,
        driver: &DriverInbox,
        has_backlog: impl Fn(TrafficClass) -> bool,
    ) -> Option<Message> {
        let it = self.peers.get_mut(&from.incarnation)?;
        it.oldest = it.oldest.max(forwarded.oldest);
        it.requests = it.requests.split_off(&it.oldest);
        self.large_replies.confirm(from.incarnation, it.oldest);
        if planted!(RetryExecutedTwice) {
            it.requests.remove(&forwarded.number);
        }
        if forwarded.number < it.oldest || it.requests.contains_key(&forwarded.number) {
            return match it.requests.get(&forwarded.number)? {
                Some(reply) => (!has_backlog(reply.class())).then(|| reply.clone()),
                None if has_backlog(TrafficClass::Admin) => None,
                None => self.large_replies.get((from.incarnation, forwarded.number))?.decode(),
            };
        }
        it.requests.insert(forwarded.number, None);
        if let ControllerRequest::Operations(json) = forwarded.request {
            driver.submit((from, forwarded.number), &json);
            return None;
        }
        if let ControllerRequest::AddVoter(id, voter) = &mut forwarded.request
            && let Some(heartbeat) = self.newest(*id).map(|it| it.node_heartbeat)
            && heartbeat.directory_alias == Some(voter.directory_id)
        {
            voter.directory_id = heartbeat.directory_id;
        }
        match self.check_voter_change(&forwarded.request, active) {
            Ok(()) => active.enqueue((from, forwarded.number), forwarded.request),
            Err(reason) => self.hold((from, forwarded.number), -1, forwarded.request.rejected(&reason)),
        }
        None
    }

    /// Rejects voter changes that could leave the quorum without a live majority: adding a node that has not caught up,
    /// or removing one while too few others are alive.
    fn check_voter_change(&self, request: &ControllerRequest, active: &QuorumController) -> Result<(), ApiError> {
        let image = active.image();
        if let ControllerRequest::RestoreVote(id, voter) = request {
            return self
                .check_restoration(*id, voter, active)
                .map_err(|reason| ApiError::new(ErrorCode::InvalidRequest, reason));
        }
        if let ControllerRequest::RemoveVoter(id, _) | ControllerRequest::Operate(Step::RemoveVoter(_, id)) = request {
            let remaining: Vec<Uuid> =
                image.voters.iter().filter(|(other, _)| *other != id).map(|(_, it)| it.directory_id).collect();
            let alive = remaining.iter().filter_map(|id| self.alive(*id)).count();
            let reason = format!("Removing node {id} would leave the quorum without a majority of live voters.");
            return (remaining.is_empty() || 2 * alive > remaining.len())
                .then_some(())
                .ok_or(ApiError::new(ErrorCode::RequestTimedOut, reason));
        }
        let (ControllerRequest::AddVoter(id, voter) | ControllerRequest::Operate(Step::AddVoter(_, id, voter))) =
            request
        else {
            return Ok(());
        };
        let reason = match self.newest(*id) {
            _ if image.voters.contains_key(id) => return Ok(()),
            Some(it) if it.node_heartbeat.directory_id != voter.directory_id => {
                format!(
                    "Node {id} has directory id {}, not the requested directory id {}.",
                    it.node_heartbeat.directory_id, voter.directory_id
                )
            }
            Some(it) if self.is_caught_up(it) => return Ok(()),
            _ => format!("Node {id} is not replicating the metadata log, or has not caught up yet."),
        };
        Err(ApiError::new(ErrorCode::RequestTimedOut, reason))
    }

    /// Allows the next step of an automatic restoration of a vote, or returns the reason to wait.
    ///
    /// The removal of the old vote has stricter conditions than an operator's request: every other voter must be alive,
    /// caught up and storing entries. Votes are thus replaced one at a time, and never while the quorum is degraded.
    fn check_restoration(&self, id: i32, new: &Voter, active: &QuorumController) -> Result<(), String> {
        let voters = &active.image().voters;
        if !active.restores_votes() {
            return Err(format!("{AUTO_REPLACE_DISK} is not set on the active controller."));
        }
        if !self.alive(new.directory_id).is_some_and(|it| it.sender.node_id == id && self.is_caught_up(it)) {
            return Err(format!("Node {id} has not caught up with the metadata log."));
        }
        let Some(old) = voters.get(&id).filter(|old| old.directory_id != new.directory_id) else { return Ok(()) };
        if self.alive(old.directory_id).is_some() {
            return Err(format!("Another process is still voting as node {id}."));
        }
        let is_healthy = |it: &PeerState| self.is_caught_up(it) && it.node_heartbeat.stored > 0;
        let is_unhealthy =
            |(other, voter): &(&i32, &Voter)| **other != id && !self.alive(voter.directory_id).is_some_and(is_healthy);
        match voters.iter().find(is_unhealthy) {
            Some((other, _)) => Err(format!("Voter {other} is down, lags behind or has lost its disk too.")),
            None => Ok(()),
        }
    }

    /// Returns the node that runs on the directory `directory_id`, if it has just sent a heartbeat.
    fn alive(&self, directory_id: Uuid) -> Option<&PeerState> {
        let is_alive = |it: &&PeerState| self.io.now().since(it.last_seen) < VOTER_LIVENESS_TIMEOUT;
        self.peers
            .values()
            .filter(|it| it.node_heartbeat.directory_id == directory_id)
            .filter(is_alive)
            .max_by_key(|it| it.last_seen)
    }

    fn is_caught_up(&self, peer: &PeerState) -> bool {
        self.io.wall_clock_ms() - peer.caught_up_ms < CAUGHT_UP_WITHIN_MS
    }

    /// Queues a controller reply for sending. `offset` is the metadata log offset on which the reply is based.
    ///
    /// If a client requested the change, the reply is held briefly until all brokers have reached `offset`. The client
    /// then sees its change on any broker.
    pub(super) fn hold(&mut self, to: Requester, offset: i64, reply: ControllerReply) {
        let is_for_clients = !matches!(
            reply,
            ControllerReply::AlterPartitions(_)
                | ControllerReply::AllocateProducerIds(_)
                | ControllerReply::DescribeQuorum(_)
        );
        let until = self.io.now() + if is_for_clients { MAX_REPLY_HOLD } else { Duration::ZERO };
        self.held.push_back(HeldReply { to, offset, reply, until });
    }

    /// Returns true if a reply waits for [`Publisher::release`].
    pub(super) fn holds_replies(&self) -> bool {
        !self.held.is_empty()
    }

    /// Takes the delayed controller replies that can now be sent: all unfenced brokers serve the changed metadata, or
    /// the maximum delay has passed. `own` identifies this node.
    pub(super) fn release(&mut self, image: &MetadataImage, own: Sender) -> Vec<(Sender, Message)> {
        self.large_replies.expire(self.io.coarse_now());
        self.io.stats().replication.cached_reply_bytes.set(self.large_replies.bytes() as i64);
        if self.held.is_empty() {
            return Vec::new();
        }
        let unfenced = image.brokers.values().filter(|broker| broker.status.fence.is_none());
        let published = unfenced
            .map(|broker| self.peers.get(&broker.incarnation).map_or(-1, |it| it.node_heartbeat.published))
            .min();
        let (now, published) = (self.io.now(), published.unwrap_or(i64::MAX));
        let (due, held) = self.held.drain(..).partition(|held| held.offset <= published || held.until <= now);
        self.held = held;
        let cache_reply = |HeldReply { to: (sender, number), offset, reply, .. }| {
            let message = Message::Reply(number, offset, reply);
            self.cache_reply((sender, number), &message, own);
            (sender, message)
        };
        VecDeque::into_iter(due).map(cache_reply).collect()
    }

    /// Keeps a copy of `reply` for the case that the request is resent.
    fn cache_reply(&mut self, (sender, number): Requester, reply: &Message, own: Sender) {
        let Some(peer) = self.peers.get_mut(&sender.incarnation) else { return };
        match LargeReply::encode(reply) {
            // A reply to this node cannot be lost.
            Some(_) if sender.incarnation == own.incarnation => {}
            Some(large) => {
                self.large_replies.insert(self.io.coarse_now(), (sender.incarnation, number), large);
                peer.requests.insert(number, None);
            }
            None => drop(peer.requests.insert(number, Some(reply.clone()))),
        }
    }

    /// Returns the metadata log entries or snapshot chunks to send to lagging nodes.
    ///
    /// A new Raft leader calls this even before it becomes the active controller. To become active it must commit an
    /// entry, which may require a lagging voter to catch up first.
    ///
    /// A node for which `has_backlog` returns true gets nothing, because its heartbeat predates data that is still
    /// being sent.
    pub(super) fn metadata_to_send(
        &mut self,
        active: &QuorumController,
        log: &RaftLog,
        has_backlog: impl Fn(Sender) -> bool,
    ) -> Vec<(Sender, Message)> {
        let (now, image, mut messages) = (self.io.now(), active.image(), Vec::new());
        self.snapshot.take_if(|it| it.index < log.base_index() || now.since(it.used) > SNAPSHOT_CACHE_TTL);
        for it in
            self.peers.values_mut().filter(|it| it.is_ready_for_metadata && it.node_heartbeat.applied < image.offset)
        {
            if has_backlog(it.sender) {
                it.is_ready_for_metadata = false;
                continue;
            }
            let next = it.node_heartbeat.applied.max(0) as u64 + 1;
            let voter = image.voters.get(&it.sender.node_id);
            let message = if next <= log.base_index() {
                let snapshot = self.snapshot.get_or_insert_with(|| Snapshot::of(active));
                snapshot.used = now;
                Message::Snapshot(snapshot.part_after(it.node_heartbeat.receiving))
            } else if !it.node_heartbeat.has_vote
                || voter.is_none_or(|voter| voter.directory_id != it.node_heartbeat.directory_id)
            {
                let entries = log.entries_within(next..image.offset as u64 + 1, WINDOW_BYTES);
                Message::Entries(next, entries.into_iter().map(|entry| (entry.term, entry.data)).collect())
            } else {
                continue;
            };
            it.is_ready_for_metadata = false;
            messages.push((it.sender, message));
        }
        messages
    }

    /// Builds the DescribeQuorum result, as seen by the active controller `leader` in `term`.
    ///
    /// The last entry of `image` confirmed the leadership for this request, and the other nodes cannot have reported it
    /// yet. The result therefore describes the log before that entry, in which an idle cluster has no lag.
    pub(super) fn describe(&self, image: &MetadataImage, leader: i32, term: u64) -> QuorumState {
        let committed = image.offset - 1;
        let state = |id, directory_id, is_voter| {
            let of_directory = self.peers.values().filter(|it| it.node_heartbeat.directory_id == directory_id);
            let (applied, last_seen_ms, caught_up_ms) = match of_directory.max_by_key(|it| it.last_seen) {
                _ if is_voter && id == leader => (committed, self.io.wall_clock_ms(), self.io.wall_clock_ms()),
                Some(it) => (it.node_heartbeat.applied.min(committed), it.last_seen_ms, it.caught_up_ms),
                None => (-1, -1, -1),
            };
            NodeState { id, directory_id, is_voter, applied, last_contact_ms: last_seen_ms, caught_up_ms }
        };
        let mut nodes: Vec<NodeState> = image.voters.iter().map(|(id, it)| state(*id, it.directory_id, true)).collect();
        for it in self.peers.values().filter(|it| !image.operations.is_decommissioned(it.sender.node_id)) {
            if nodes.iter().all(|known| known.directory_id != it.node_heartbeat.directory_id) {
                nodes.push(state(it.sender.node_id, it.node_heartbeat.directory_id, false));
            }
        }
        nodes.sort_by_key(|node| node.id);
        QuorumState { leader, term, committed, nodes }
    }
}

impl Snapshot {
    fn of(active: &QuorumController) -> Snapshot {
        let parts = snapshot_batches(active.image());
        Snapshot { index: active.image().offset as u64, term: active.applied_term(), parts, used: Instant::default() }
    }

    fn part_after(&self, received: Option<(u64, u32)>) -> SnapshotPart {
        let (index, term, count) = (self.index, self.term, self.parts.len() as u32);
        let number = received.filter(|(of, number)| *of == index && *number < count).map_or(0, |(_, number)| number);
        SnapshotPart { index, term, number, count, records: self.parts[number as usize].clone() }
    }
}
