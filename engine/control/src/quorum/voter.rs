//! Drives the `raft` crate for one node: persists its log and sends its messages in the order that Raft requires. The
//! caller provides the transport.
//!
//! The voter set comes from the metadata image. Consecutive sets differ by one node, and a change is proposed only
//! after the previous one is applied, so their majorities always overlap. An image ahead of the local log is safe: a
//! majority of the previous set has the entry that created the new set, and will not vote for a candidate without it.
//!
//! Raft assumes that a disk never reverts to an earlier state. Each voter therefore remembers the others' durable
//! progress and includes it in every message. A disk restored from an older copy finds out before it casts or counts a
//! vote.
//!
//! Invariant: no vote or acknowledgement is sent before it is durable.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, Io};
use engine_runtime::link::field::{Decoder, Encoder, Field};
use engine_runtime::stats::health::NEGLIGIBLE_DELAY;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole, Storage};
use wire::protocol::Uuid;

use super::active::QuorumController;
use super::resignation::{Resignation, Uncommitted};
use super::storage::raft_log::{RaftEntry, RaftLog, RaftLogRecord, raft_id};

const TICK: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
/// Minimum election timeout, in ticks. The actual timeout is random, up to twice this.
const ELECTION_TICKS: usize = 12;
const MESSAGE_BYTES: u64 = 1 << 20;
/// When the leader is known to be dead, the other voters start elections this far apart, in id order, to avoid a split
/// vote. Each tries once more after `CAMPAIGN_RETRY_DELAY`.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(40);
const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval at which this node saves the other voters' progress to its own disk. A voter's progress is the last
/// committed Raft log index that it has reported as durable.
const PEER_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The Raft message types that voters exchange. The array index is the type's code on the wire.
const TYPES: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgSnapshot,
];

/// A Raft message with its wire encoding, which replaces the `raft` crate's protobuf encoding, so that no protobuf is
/// parsed from the network.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RaftMessage(pub Message);

impl Field for RaftMessage {
    fn put(&self, out: &mut Encoder) {
        let RaftMessage(message) = self;
        let number = TYPES.iter().position(|known| *known == message.get_msg_type());
        (
            number.expect("unexpected Raft message type: read index and leadership transfer are not used") as u8,
            message.reject,
        )
            .put(out);
        let numbers = [
            message.from,
            message.to,
            message.term,
            message.log_term,
            message.index,
            message.commit,
            message.commit_term,
            message.reject_hint,
        ];
        numbers.iter().for_each(|number| number.put(out));
        Vec::from_iter(message.entries.iter().cloned().map(RaftEntry)).put(out);
    }

    fn get(input: &mut Decoder) -> Option<RaftMessage> {
        let (number, reject): (u8, bool) = Field::get(input)?;
        let mut message = Message { msg_type: *TYPES.get(usize::from(number))?, reject, ..Message::default() };
        let Message { from, to, term, log_term, index, commit, commit_term, reject_hint, .. } = &mut message;
        for number in [from, to, term, log_term, index, commit, commit_term, reject_hint] {
            *number = u64::get(input)?;
        }
        message.entries = Vec::<RaftEntry>::get(input)?.into_iter().map(|entry| entry.0).collect();
        Some(RaftMessage(message))
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: engine_runtime::version::Version) -> Vec<RaftMessage> {
        let sample = |msg_type| Message {
            msg_type,
            reject: true,
            from: 1,
            to: 2,
            term: 3,
            log_term: 4,
            index: 5,
            commit: 6,
            commit_term: 7,
            reject_hint: 8,
            entries: RaftEntry::samples(seed, version).into_iter().map(|entry| entry.0).collect(),
            ..Message::default()
        };
        TYPES.map(sample).map(RaftMessage).into()
    }
}

/// This node's Raft instance in the metadata quorum. It also runs the election timers, and detects if a voter has lost
/// entries because its disk was restored from an older copy.
pub(super) struct Voter {
    io: Io,
    node: RawNode<RaftLog>,
    /// The Raft ids of the current voters, sorted.
    voters: Vec<u64>,
    /// Maps every Raft id seen so far to its node id.
    nodes: BTreeMap<u64, i32>,
    /// When each voter last responded to this node as the leader.
    last_response: BTreeMap<u64, Instant>,
    /// The last committed log index that each other voter has reported as durable, by Raft id. If a voter's log later
    /// ends before that index, its disk was restored from an older copy.
    ///
    /// The map is saved as [`RaftLogRecord::PeerProgress`]. The next save is no earlier than `peer_progress_due`.
    peer_progress: BTreeMap<u64, u64>,
    peer_progress_due: Instant,
    /// The cluster metadata for the snapshot that Raft is restoring, or `None` if it is not restoring one. The leader's
    /// snapshot message carries no data, so the node uses metadata that it received separately beforehand.
    restoring: Option<Arc<MetadataImage>>,
    next_tick: Instant,
    pause_detector: Rc<PauseDetector>,
    /// The current election timeout, in ticks. It is randomized through `Io`, because the `raft` crate's own random
    /// generator would make simulation tests nondeterministic.
    election_ticks: usize,
    /// Times at which to start a Raft election without waiting for the election timeout, because the leader is known to
    /// be dead. Sorted with the earliest last.
    campaigns: Vec<Instant>,
    resignation: Resignation,
}

/// Detects that this thread was paused for longer than the maximum election timeout. After such a pause, a Raft leader
/// must assume that it was replaced. Shorter pauses count for the health report.
///
/// Waiting for a slow disk does not count as a pause. The thread keeps receiving messages meanwhile, and the other
/// voters' disks may be just as slow.
struct PauseDetector {
    last: Cell<Instant>,
    was_paused: Cell<bool>,
    /// Restarts the detector's timer, which therefore wakes the thread only while Raft is not ticking.
    ticked: Notify,
}

impl PauseDetector {
    fn new(io: &Io) -> Rc<PauseDetector> {
        Rc::new(PauseDetector { last: Cell::new(io.now()), was_paused: Cell::new(false), ticked: Notify::default() })
    }

    fn spawn_timer(self: &Rc<PauseDetector>, io: &Io) {
        let ticked = self.ticked.clone();
        let task_io = io.clone();
        let weak = Rc::downgrade(self);
        io.spawn(Class::Foreground, async move {
            while weak.upgrade().inspect(|it| it.observe(&task_io, task_io.now())).is_some() {
                task_io.timeout(TICK * 3 / 2, ticked.notified_since(ticked.generation())).await;
            }
        });
    }

    fn observe(&self, io: &Io, now: Instant) {
        let gap = now.since(self.last.replace(now));
        if gap > TICK + NEGLIGIBLE_DELAY {
            io.stats().replication.paused_ns.add((gap - TICK / 2).as_nanos() as u64);
        }
        if gap > TICK * 2 * ELECTION_TICKS as u32 {
            self.was_paused.set(true);
        }
    }
}

impl Voter {
    /// Starts Raft from `log`, which must contain the bootstrap record that names the cluster's initial voters. This
    /// implements rule F4 in `engine/model/src/bootstrap.rs`.
    pub(super) fn new(io: &Io, log: RaftLog) -> Voter {
        let (identity, bootstrap) = log
            .persistent()
            .identity
            .as_ref()
            .zip(log.persistent().bootstrap.as_ref())
            .expect("the Raft log must have an identity and a bootstrap record");
        let nodes: BTreeMap<_, _> =
            bootstrap.voters.iter().map(|(node, directory)| (raft_id(*directory), *node)).collect();
        assert_eq!(
            nodes.len(),
            bootstrap.voters.len(),
            "the Raft ids derived from the voters' directory ids must be distinct"
        );
        let config = Config {
            id: raft_id(identity.directory_id),
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: 4,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let peer_progress = log.persistent().peer_progress.clone();
        let pause_detector = PauseDetector::new(io);
        if !log.persistent().is_single_node() {
            pause_detector.spawn_timer(io);
        }
        let node = RawNode::new(&config, log, &logger).expect("the Raft config must be valid");
        Voter {
            io: io.clone(),
            node,
            voters: nodes.keys().copied().collect(),
            nodes,
            last_response: BTreeMap::new(),
            peer_progress,
            peer_progress_due: io.now(),
            restoring: None,
            next_tick: io.now() + TICK,
            pause_detector,
            election_ticks: ELECTION_TICKS,
            campaigns: Vec::new(),
            resignation: Resignation::default(),
        }
    }

    /// Sets Raft's voters to those in the metadata `image`. If the image has none yet, as in a new cluster, Raft
    /// keeps the initial voters of the bootstrap record.
    pub(super) fn sync_voters(&mut self, image: &MetadataImage) {
        if image.voters.is_empty() {
            return;
        }
        let desired: BTreeMap<u64, i32> =
            image.voters.iter().map(|(node, voter)| (raft_id(voter.directory_id), *node)).collect();
        let added = desired.keys().filter(|id| !self.voters.contains(id)).map(|id| (ConfChangeType::AddNode, *id));
        let removed =
            self.voters.iter().filter(|id| !desired.contains_key(id)).map(|id| (ConfChangeType::RemoveNode, *id));
        for (change_type, node_id) in added.chain(removed) {
            let change = ConfChange { change_type, node_id, ..ConfChange::default() };
            self.node
                .apply_conf_change(&change)
                .expect("a Raft configuration change must affect one voter and leave at least one");
        }
        self.voters = desired.keys().copied().collect();
        self.nodes.extend(desired);
        if !self.has_vote() && self.node.raft.state != StateRole::Follower {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
    }

    /// Returns true if this node is a voter.
    pub(super) fn has_vote(&self) -> bool {
        self.voters.contains(&self.node.raft.id)
    }

    /// Returns true if this node is the only voter.
    pub(super) fn is_sole(&self) -> bool {
        self.voters == [self.node.raft.id]
    }

    /// Returns true if this node is the Raft leader and its committed log includes every change in the metadata
    /// `image`.
    pub(super) fn leads_with(&self, image: &MetadataImage) -> bool {
        let Some(last) = self.node.store().last_index().ok() else { return false };
        self.node.raft.state == StateRole::Leader && image.offset <= self.node.raft.raft_log.committed.min(last) as i64
    }

    /// Returns how long this node's leadership has gone unconfirmed: the time since it last heard from a majority of
    /// the voters.
    pub(super) fn unconfirmed(&self) -> Duration {
        let now = self.io.now();
        let last = |id: &u64| {
            if *id == self.node.raft.id { now } else { self.last_response.get(id).copied().unwrap_or_default() }
        };
        let mut elapsed: Vec<Duration> = self.voters.iter().map(|id| now.since(last(id))).collect();
        elapsed.sort_unstable();
        elapsed[self.voters.len() / 2]
    }

    /// Compacts the Raft log if it has grown by `bytes`, by replacing the applied entries with a snapshot of the
    /// cluster metadata.
    pub(super) async fn compact_if_grown(&mut self, active: &QuorumController, bytes: u64) -> io::Result<()> {
        let is_due =
            self.node.store().has_grown_by(bytes) && self.node.raft.raft_log.applied as i64 == active.image().offset;
        if is_due { self.log().compact(active.image(), active.applied_term(), bytes).await } else { Ok(()) }
    }

    /// Returns this node's on-disk Raft log. Callers use it to persist node-local state, which is stored in the same
    /// log as the Raft entries.
    pub(super) fn log(&mut self) -> &mut RaftLog {
        self.node.mut_store()
    }

    /// Returns the current term if this node is the leader and has applied everything committed in earlier terms.
    pub(super) fn active_term(&self) -> Option<u64> {
        let raft = &self.node.raft;
        if planted!(DecidesBeforeOwnEntry) && raft.state == StateRole::Leader {
            return Some(raft.term);
        }
        (raft.state == StateRole::Leader && raft.apply_to_current_term()).then_some(raft.term)
    }

    /// Advances Raft's timers. However long the process was paused, only one tick passes: no messages were read in that
    /// time, so silence does not mean that a peer has failed.
    pub(super) fn tick(&mut self) {
        let now = self.io.now();
        // A sole voter need not wait for the election timeout.
        let is_due = self.campaigns.pop_if(|at| *at <= now).is_some() || self.voters.len() == 1;
        if is_due && self.has_vote() && self.node.raft.leader_id == INVALID_ID {
            self.node.campaign().expect("a voter must be able to start an election");
        }
        // Step down after a long pause: the others have held an election, and stale responses buffered in sockets would
        // look like a current majority.
        self.pause_detector.observe(&self.io, now);
        if self.pause_detector.was_paused.take() && self.voters.len() > 1 && self.node.raft.state == StateRole::Leader {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
        if now >= self.next_tick {
            self.next_tick = if now.since(self.next_tick) < TICK { self.next_tick + TICK } else { now + TICK };
            if self.node.raft.election_elapsed == 0 {
                self.election_ticks = ELECTION_TICKS + (self.io.random_u64() % ELECTION_TICKS as u64) as usize;
            }
            self.node.raft.set_randomized_election_timeout(self.election_ticks);
            self.node.tick();
            self.pause_detector.ticked.notify();
        }
    }

    /// Resigns the leadership if appends no longer reach the other voters, or if this node has a `handicap` and the
    /// others can do without it. `failed_connections` counts the failures of the connections for appends.
    pub(super) fn resign_if_unfit(&mut self, handicap: Option<&str>, failed_connections: u64, lease: Duration) {
        let now = self.io.now();
        let raft = &mut self.node.raft;
        self.resignation.has_handicap = handicap.is_some();
        if raft.leader_id != INVALID_ID {
            self.resignation.on_leader_seen(now);
        }
        let may_resign = raft.state == StateRole::Leader && self.voters.len() > 1;
        let state = Uncommitted { commit_index: raft.raft_log.committed, failed_connections };
        let state = (may_resign && raft.raft_log.last_index() > state.commit_index).then_some(state);
        let responds = |id: &&u64| self.last_response.get(id).is_some_and(|at| now.since(*at) < lease);
        let has_successors = || 2 * self.voters.iter().filter(responds).count() > self.voters.len();
        if self.resignation.is_stuck(now, state, 2 * lease) {
            tracing::warn!(
                "the other voters receive this controller's heartbeats, but not its metadata changes, so it resigns; \
                 check the MTU and the packet loss between the nodes"
            );
        } else if let Some(handicap) = handicap
            && may_resign
            && self.resignation.is_due_to_handicap(now)
            && has_successors()
        {
            tracing::warn!("this node resigns as the active controller, because {handicap}");
        } else {
            return;
        }
        raft.become_follower(raft.term, INVALID_ID);
        self.resignation.on_resigned(now);
    }

    /// Returns when [`Voter::tick`] next has work to do.
    pub(super) fn next_deadline(&self) -> Instant {
        self.campaigns.last().map_or(self.next_tick, |at| self.next_tick.min(*at))
    }

    /// Returns the highest Raft log index that is both stored on this node's disk and committed. Call it after
    /// [`Voter::advance`], which makes pending entries durable.
    pub(super) fn stored(&self) -> u64 {
        self.node.raft.raft_log.committed.min(self.node.store().persistent().last_index())
    }

    /// Records another voter's report that it has durably stored the committed Raft log up to index `stored`.
    /// `directory_id` identifies that voter, and the index comes from its [`Voter::stored`].
    ///
    /// If its log later ends before that index, its disk was restored from an older copy.
    pub(super) fn on_stored(&mut self, directory_id: Uuid, stored: u64) {
        let id = raft_id(directory_id);
        if id != self.node.raft.id && stored > self.peer_progress.get(&id).copied().unwrap_or(0) {
            self.peer_progress.insert(id, stored);
        }
    }

    /// Periodically persists how far each other voter has stored the log. A disk restored from an older copy can then
    /// be detected even after all voters have lost power.
    ///
    /// # Errors
    /// If the disk has failed.
    pub(super) async fn persist_peer_progress(&mut self) -> io::Result<()> {
        if self.io.now() < self.peer_progress_due
            || !self.has_vote()
            || self.node.store().persistent().peer_progress == self.peer_progress
        {
            return Ok(());
        }
        self.peer_progress_due = self.io.now() + PEER_PROGRESS_INTERVAL;
        let record = RaftLogRecord::PeerProgress(self.peer_progress.clone());
        self.log().append(vec![record]).await
    }

    /// Returns the index of a Raft entry that this node once acknowledged but has lost, or `None` if there is no sign
    /// of one. Such a loss means that its disk was restored from an older copy.
    ///
    /// An entry is lost if the local log ends before either of these:
    ///
    /// - `stored`, the index that this node earlier reported as durable to the sender of `message`;
    /// - the commit index in `message`, if it is a leader's heartbeat.
    pub(super) fn lost_entry(&self, message: &Message, mut stored: u64) -> Option<u64> {
        if planted!(OlderDiskVotes) {
            stored = 0;
        }
        let raft = &self.node.raft;
        let is_from_leader = message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term;
        let acknowledged = if is_from_leader { stored.max(message.commit) } else { stored };
        (message.to == raft.id && acknowledged > raft.raft_log.last_index()).then_some(acknowledged)
    }

    /// Passes a message from node `from` to Raft. The caller must first check with `lost_entry` that the local disk was
    /// not restored from an older copy.
    ///
    /// A node gets a new Raft id when its disk is replaced. Messages addressed to another id of this node are ignored.
    pub(super) fn step(&mut self, from: i32, mut message: Message, active: &QuorumController) {
        let raft = &self.node.raft;
        // Accept an unknown Raft id: the sender may have become a voter in an entry that this node does not have yet.
        if *self.nodes.entry(message.from).or_insert(from) != from || message.to != raft.id || message.term == 0 {
            return;
        }
        match message.get_msg_type() {
            MessageType::MsgSnapshot => {
                let (image, term) = (active.image(), active.applied_term());
                let is_busy = self.restoring.as_ref().is_some_and(|restoring| restoring.offset != image.offset);
                // Raft ignores a snapshot whose configuration does not include the receiver.
                if image.offset < message.index as i64 || term > message.term || is_busy || !self.has_vote() {
                    return;
                }
                let metadata = message.mut_snapshot().mut_metadata();
                (metadata.index, metadata.term) = (image.offset as u64, term);
                metadata.mut_conf_state().voters = self.voters.clone();
                self.restoring = Some(image.clone());
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.term == raft.term => {
                // After a pause, the response may have been buffered since the missed tick, so date it no later than
                // that.
                self.last_response.insert(message.from, self.io.now().min(self.next_tick));
            }
            _ => {}
        }
        match self.node.step(message) {
            // `StepPeerNotFound` means that the sender is no longer a voter.
            Ok(()) | Err(raft::Error::StepPeerNotFound) => {}
            Err(error) => unreachable!("the Raft library unexpectedly rejected a message from another voter: {error}"),
        }
    }

    /// Handles the exit of node `dead`'s process. If it was the leader, schedules an election without waiting for the
    /// timeout.
    pub(super) fn on_dead(&mut self, dead: i32) {
        let raft = &mut self.node.raft;
        if self.nodes.get(&raft.leader_id) == Some(&dead) {
            raft.become_follower(raft.term, INVALID_ID);
            let rank = self.voters.iter().filter(|id| **id <= raft.id && self.nodes[*id] != dead).count() as u32;
            let first = self.io.now() + CAMPAIGN_STAGGER * rank;
            self.campaigns = vec![first + CAMPAIGN_RETRY_DELAY, first];
        }
    }

    /// Proposes a Raft entry and returns its log index. The proposal has succeeded if that index is applied while this
    /// node still leads in the same term.
    ///
    /// # Errors
    /// If a single node has no disk space for the entry, which is then not proposed. The leader of a cluster waits for
    /// space instead, so that another voter takes over.
    pub(super) async fn propose(&mut self, data: Vec<u8>) -> io::Result<u64> {
        assert!(self.active_term().is_some(), "only the active controller may propose entries");
        if self.log().persistent().is_single_node() {
            self.log().reserve_entry(data.len()).await?;
        }
        self.node.propose(Vec::new(), data).expect("a Raft leader must accept proposals");
        Ok(self.node.raft.raft_log.last_index())
    }

    /// Does Raft's pending work: persists new entries and sends outgoing messages. Returns the newly committed entries,
    /// which the caller must apply before any other call.
    ///
    /// `send` is called with the destination node, the message, and the last log index that the destination reported as
    /// durable. That index lets the destination detect that it has lost entries.
    ///
    /// # Errors
    /// If the disk has failed.
    pub(super) async fn advance(&mut self, send: impl Fn(i32, Message, u64)) -> io::Result<Vec<Entry>> {
        let (nodes, peer_progress) = (&self.nodes, &self.peer_progress);
        let mut behind = Vec::new();
        let may_campaign = self.resignation.may_campaign(self.io.now());
        let mut send = |mut messages: Vec<Message>| {
            messages.retain(|message| may_campaign || message.get_msg_type() != MessageType::MsgRequestPreVote);
            for mut message in messages {
                if message.has_snapshot() {
                    message.index = message.take_snapshot().get_metadata().index;
                    behind.push(message.to);
                }
                let stored = peer_progress.get(&message.to).copied().unwrap_or(0);
                send(nodes[&message.to], message, stored);
            }
        };
        let restoring = self.restoring.take();
        let mut committed = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            // A leader's messages may be sent before persisting, so that followers write in parallel.
            send(ready.take_messages());
            if planted!(AcknowledgesEntryEarly) {
                send(ready.take_persisted_messages());
            }
            let state = self.node.raft.hard_state();
            if !ready.snapshot().is_empty() {
                let image = restoring.as_ref().expect("a Raft snapshot must have a local image to restore from");
                self.node.mut_store().restore(&state, image, ready.snapshot().get_metadata().term).await?;
            }
            if ready.must_sync() {
                self.node.mut_store().persist_raft_state(&state, ready.entries()).await?;
            }
            assert!(self.node.store().is_vote_durable(&state), "term and vote must be durable before a voter responds");
            send(ready.take_persisted_messages());
            committed.extend(ready.take_committed_entries());
            let mut rest = self.node.advance(ready);
            send(rest.take_messages());
            committed.extend(rest.take_committed_entries());
            self.node.advance_apply();
        }
        // Report the snapshot as sent, so that Raft repeats the message until that voter's image has caught up.
        behind.into_iter().for_each(|id| self.node.report_snapshot(id, SnapshotStatus::Finish));
        Ok(committed)
    }
}
