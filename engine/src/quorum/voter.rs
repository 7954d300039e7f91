//! One voter's Raft: the crate `raft` decides, and this has its log written and its messages sent, in the order that it asks for.
//!
//! The invariant: no vote and no acknowledgement leaves before it is durable. Knows no connections.
//!
//! Who votes, the image says. Every majority of a set of voters meets every majority of the next, since they differ by one node, and the
//! next change is only decided when that is applied. An image that is ahead of the log does no harm: a majority of the set before it has
//! the entry that made its set, and votes for nobody without that.
//!
//! Raft takes disks for ones that never go back. So each voter remembers how far the others have come, and tells them with each message:
//! an older copy of a disk learns that it is one before it gives a vote, or counts one.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole, Storage};

use super::active::Active;
use super::founding::Founding;
use super::storage::raft_log::{Note, RaftLog, quorum_id};
use crate::io::{Class, Instant, Io};
use crate::link::field::{Encoder, Field};
use crate::metadata::MetadataImage;
use crate::protocol::Uuid;

const TICK: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
/// An election begins after so many ticks without a leader, or up to twice as many.
const ELECTION_TICKS: usize = 12;
const MESSAGE_BYTES: u64 = 1 << 20;
/// When the leader is known to be dead the others campaign by their rank, so far apart; and once more after that.
const RANK_PAUSE: Duration = Duration::from_millis(40);
const CAMPAIGN_AGAIN: Duration = Duration::from_millis(100);
/// How far the others have come is written so often at most.
const KEEP_OTHERS_EVERY: Duration = Duration::from_secs(5);

/// All that voters send each other, by its number in a frame.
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

/// By hand, so that no protobuf is parsed from a socket.
impl Field for Message {
    fn put(&self, out: &mut Encoder) {
        let number = TYPES.iter().position(|known| *known == self.get_msg_type());
        (number.expect("reads and transfers are not asked for") as u8, self.reject).put(out);
        let numbers =
            [self.from, self.to, self.term, self.log_term, self.index, self.commit, self.commit_term, self.reject_hint];
        numbers.iter().for_each(|number| number.put(out));
        self.entries.to_vec().put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<Message> {
        let (number, reject): (u8, bool) = Field::get(bytes)?;
        let mut message = Message { msg_type: *TYPES.get(usize::from(number))?, reject, ..Message::default() };
        let Message { from, to, term, log_term, index, commit, commit_term, reject_hint, .. } = &mut message;
        for number in [from, to, term, log_term, index, commit, commit_term, reject_hint] {
            *number = u64::get(bytes)?;
        }
        message.entries = Vec::<Entry>::get(bytes)?.into();
        Some(message)
    }
}

/// See the module.
pub(super) struct Voter {
    io: Io,
    node: RawNode<RaftLog>,
    /// The ids in Raft of those that vote, in order.
    voters: Vec<u64>,
    /// The node of each id in Raft that was ever known.
    nodes: BTreeMap<u64, i32>,
    /// When each has last answered it as the leader.
    answered: BTreeMap<u64, Instant>,
    /// See [`Note::Others`]; and when that may be written next.
    others: BTreeMap<u64, u64>,
    others_due: Instant,
    /// The image that Raft takes for a snapshot.
    restoring: Option<Arc<MetadataImage>>,
    next_tick: Instant,
    wakefulness: Rc<Wakefulness>,
    /// Drawn from the `Io`: the crate's own chance would make no seed the same twice.
    election_ticks: usize,
    /// When it campaigns without waiting for that, the first one last.
    campaigns: Vec<Instant>,
}

/// Whether the core has stood still for longer than any election waits. A round that waits for its disk is no such thing: sockets are
/// read meanwhile, and the others' disks may be as slow.
struct Wakefulness {
    last: Cell<Instant>,
    has_overslept: Cell<bool>,
}

impl Wakefulness {
    fn watch(io: &Io) -> Rc<Wakefulness> {
        let wakefulness = Rc::new(Wakefulness { last: Cell::new(io.now()), has_overslept: Cell::new(false) });
        let (of_task, watched) = (io.clone(), Rc::downgrade(&wakefulness));
        io.spawn(Class::Foreground, async move {
            while watched.upgrade().inspect(|it| it.look(of_task.now())).is_some() {
                of_task.sleep(TICK * HEARTBEAT_TICKS as u32).await;
            }
        });
        wakefulness
    }

    fn look(&self, now: Instant) {
        if now.since(self.last.replace(now)) > TICK * 2 * ELECTION_TICKS as u32 {
            self.has_overslept.set(true);
        }
    }
}

impl Voter {
    /// Rule F4 of the model `founding`: the log has a founding, whose directories are the voters.
    pub(super) fn new(io: &Io, log: RaftLog) -> Voter {
        let (identity, founding) = log.kept().identity.as_ref().zip(log.kept().founding.as_ref()).expect("it has both");
        let nodes: BTreeMap<_, _> =
            founding.voters.iter().map(|(node, directory)| (quorum_id(*directory), *node)).collect();
        assert_eq!(nodes.len(), founding.voters.len(), "64 random bits do not meet");
        let config = Config {
            id: quorum_id(identity.directory_id),
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: 4,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let others = log.kept().others.clone();
        let node = RawNode::new(&config, log, &logger).expect("the config is valid");
        Voter {
            io: io.clone(),
            node,
            voters: nodes.keys().copied().collect(),
            nodes,
            answered: BTreeMap::new(),
            others,
            others_due: io.now(),
            restoring: None,
            next_tick: io.now() + TICK,
            wakefulness: Wakefulness::watch(io),
            election_ticks: ELECTION_TICKS,
            campaigns: Vec::new(),
        }
    }

    /// Has those vote that the image names; before its first entry those of the founding.
    pub(super) fn follow(&mut self, image: &MetadataImage, founding: &Founding) {
        let of_image = image.voters.iter().map(|(node, voter)| (*node, voter.directory_id));
        let of_founding =
            founding.voters.iter().filter(|_| image.voters.is_empty()).map(|(node, directory)| (*node, *directory));
        let wanted: BTreeMap<u64, i32> =
            of_image.chain(of_founding).map(|(node, directory)| (quorum_id(directory), node)).collect();
        let coming = wanted.keys().filter(|id| !self.voters.contains(id)).map(|id| (ConfChangeType::AddNode, *id));
        let going =
            self.voters.iter().filter(|id| !wanted.contains_key(id)).map(|id| (ConfChangeType::RemoveNode, *id));
        for (change_type, node_id) in coming.chain(going) {
            let change = ConfChange { change_type, node_id, ..ConfChange::default() };
            self.node.apply_conf_change(&change).expect("one voter is changed, and one is left");
        }
        self.voters = wanted.keys().copied().collect();
        self.nodes.extend(wanted);
        if !self.has_vote() && self.node.raft.state != StateRole::Follower {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
    }

    /// Whether it is among those that vote.
    pub(super) fn has_vote(&self) -> bool {
        self.voters.contains(&self.node.raft.id)
    }

    /// Whether it leads, and its log has all of that image.
    pub(super) fn leads_with(&self, image: &MetadataImage) -> bool {
        let Some(last) = self.node.store().last_index().ok() else { return false };
        self.node.raft.state == StateRole::Leader && image.offset <= self.node.raft.raft_log.committed.min(last) as i64
    }

    /// For how long it has not heard from a majority, as the leader.
    pub(super) fn unconfirmed(&self) -> Duration {
        let now = self.io.now();
        let last =
            |id: &u64| if *id == self.node.raft.id { now } else { self.answered.get(id).copied().unwrap_or_default() };
        let mut silences: Vec<Duration> = self.voters.iter().map(|id| now.since(last(id))).collect();
        silences.sort_unstable();
        silences[self.voters.len() / 2]
    }

    /// Has a snapshot take the place of the entries, when these have grown by `bytes`.
    pub(super) async fn compact_if_grown(&mut self, active: &Active, bytes: u64) -> io::Result<()> {
        let is_due =
            self.node.store().has_grown_by(bytes) && self.node.raft.raft_log.applied as i64 == active.image().offset;
        if is_due { self.log().compact(active.image(), active.applied_term(), bytes).await } else { Ok(()) }
    }

    /// Its log, for notes that are not Raft's.
    pub(super) fn log(&mut self) -> &mut RaftLog {
        self.node.mut_store()
    }

    /// The term in which it leads, once it has applied all that any leader before has committed.
    pub(super) fn active_term(&self) -> Option<u64> {
        let raft = &self.node.raft;
        if planted!(DecidesBeforeOwnEntry) && raft.state == StateRole::Leader {
            return Some(raft.term);
        }
        (raft.state == StateRole::Leader && raft.apply_to_current_term()).then_some(raft.term)
    }

    /// Lets its time pass. After a pause that is one tick: it has not listened meanwhile.
    pub(super) fn tick(&mut self) {
        let now = self.io.now();
        // One that is alone has nobody to wait for.
        let is_due = self.campaigns.pop_if(|at| *at <= now).is_some() || self.voters.len() == 1;
        if is_due && self.has_vote() && self.node.raft.leader_id == INVALID_ID {
            self.node.campaign().expect("a voter may campaign");
        }
        // The others have all campaigned meanwhile. Their answers that have waited in sockets would pass for a majority's of now.
        self.wakefulness.look(now);
        if self.wakefulness.has_overslept.take() && self.voters.len() > 1 && self.node.raft.state == StateRole::Leader {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
        if now >= self.next_tick {
            self.next_tick = if now.since(self.next_tick) < TICK { self.next_tick + TICK } else { now + TICK };
            if self.node.raft.election_elapsed == 0 {
                self.election_ticks = ELECTION_TICKS + (self.io.random_u64() % ELECTION_TICKS as u64) as usize;
            }
            self.node.raft.set_randomized_election_timeout(self.election_ticks);
            self.node.tick();
        }
    }

    /// The last committed entry of its own log. To be asked after [`Voter::advance`], when all of that is durable.
    pub(super) fn stored(&self) -> u64 {
        self.node.raft.raft_log.committed.min(self.node.store().kept().last_index())
    }

    /// The node with that directory has said its [`Voter::stored`].
    pub(super) fn on_stored(&mut self, directory_id: Uuid, stored: u64) {
        let id = quorum_id(directory_id);
        if id != self.node.raft.id && stored > self.others.get(&id).copied().unwrap_or(0) {
            self.others.insert(id, stored);
        }
    }

    /// Makes that durable now and then: all voters may lose their power together.
    ///
    /// # Errors
    /// The disk has failed.
    pub(super) async fn keep_others(&mut self) -> io::Result<()> {
        if self.io.now() < self.others_due || !self.has_vote() || self.node.store().kept().others == self.others {
            return Ok(());
        }
        self.others_due = self.io.now() + KEEP_OTHERS_EVERY;
        let note = Note::Others(self.others.clone());
        self.log().keep(vec![note]).await
    }

    /// An entry that its directory has had, if the message shows that its log lacks that: the log is an older copy. Its sender has
    /// heard that it has `stored`.
    pub(super) fn lost_entry(&self, message: &Message, mut stored: u64) -> Option<u64> {
        if planted!(OlderDiskVotes) {
            stored = 0;
        }
        let raft = &self.node.raft;
        let is_of_leader = message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term;
        let had = if is_of_leader { stored.max(message.commit) } else { stored };
        (message.to == raft.id && had > raft.raft_log.last_index()).then_some(had)
    }

    /// Takes a message of that node, which shows no lost entry. One for another directory of this node counts for nothing.
    pub(super) fn step(&mut self, from: i32, mut message: Message, active: &Active) {
        let raft = &self.node.raft;
        // It may have got its vote by an entry that this one lacks.
        if *self.nodes.entry(message.from).or_insert(from) != from || message.to != raft.id || message.term == 0 {
            return;
        }
        match message.get_msg_type() {
            MessageType::MsgSnapshot => {
                let (image, term) = (active.image(), active.applied_term());
                let is_busy = self.restoring.as_ref().is_some_and(|restoring| restoring.offset != image.offset);
                // Raft ignores one that does not name its receiver.
                if image.offset < message.index as i64 || term > message.term || is_busy || !self.has_vote() {
                    return;
                }
                let metadata = message.mut_snapshot().mut_metadata();
                (metadata.index, metadata.term) = (image.offset as u64, term);
                metadata.mut_conf_state().voters = self.voters.clone();
                self.restoring = Some(image.clone());
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.term == raft.term => {
                // After a pause it may have waited since the tick that was missed.
                self.answered.insert(message.from, self.io.now().min(self.next_tick));
            }
            _ => {}
        }
        match self.node.step(message) {
            // Its sender has no vote any more.
            Ok(()) | Err(raft::Error::StepPeerNotFound) => {}
            Err(error) => unreachable!("no message is local, and none is a proposal: {error}"),
        }
    }

    /// That node's process is dead. If it led, nobody waits for it any more.
    pub(super) fn on_dead(&mut self, dead: i32) {
        let raft = &mut self.node.raft;
        if self.nodes.get(&raft.leader_id) == Some(&dead) {
            raft.become_follower(raft.term, INVALID_ID);
            let rank = self.voters.iter().filter(|id| **id <= raft.id && self.nodes[*id] != dead).count() as u32;
            let first = self.io.now() + RANK_PAUSE * rank;
            self.campaigns = vec![first + CAMPAIGN_AGAIN, first];
        }
    }

    /// Gives the index of its entry: if that is applied while the term is active, it is this one.
    pub(super) fn propose(&mut self, data: Vec<u8>) -> u64 {
        assert!(self.active_term().is_some(), "only the active controller decides");
        self.node.propose(Vec::new(), data).expect("a leader takes proposals");
        self.node.raft.raft_log.last_index()
    }

    /// Does all that Raft has decided. Gives the entries that are committed since, which the caller applies before it asks anything.
    /// `send` is given a node, its message, and how far that is known to have come.
    ///
    /// # Errors
    /// The disk has failed.
    pub(super) async fn advance(&mut self, send: impl Fn(i32, Message, u64)) -> io::Result<Vec<Entry>> {
        let (nodes, others) = (&self.nodes, &self.others);
        let mut behind = Vec::new();
        let mut send = |messages: Vec<Message>| {
            for mut message in messages {
                if message.has_snapshot() {
                    message.index = message.take_snapshot().get_metadata().index;
                    behind.push(message.to);
                }
                let stored = others.get(&message.to).copied().unwrap_or(0);
                send(nodes[&message.to], message, stored);
            }
        };
        let restoring = self.restoring.take();
        let mut committed = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            // A leader's: others write while it does.
            send(ready.take_messages());
            if planted!(AcknowledgesEntryEarly) {
                send(ready.take_persisted_messages());
            }
            let state = self.node.raft.hard_state();
            if !ready.snapshot().is_empty() {
                let image = restoring.as_ref().expect("a snapshot is its own image");
                self.node.mut_store().restore(&state, image, ready.snapshot().get_metadata().term).await?;
            }
            if ready.must_sync() {
                self.node.mut_store().keep_of_raft(&state, ready.entries()).await?;
            }
            assert!(self.node.store().is_vote_durable(&state), "term and vote must be durable before a voter responds");
            send(ready.take_persisted_messages());
            committed.extend(ready.take_committed_entries());
            let mut rest = self.node.advance(ready);
            send(rest.take_messages());
            committed.extend(rest.take_committed_entries());
            self.node.advance_apply();
        }
        // Raft says so again until the voter has come so far.
        behind.into_iter().for_each(|id| self.node.report_snapshot(id, SnapshotStatus::Finish));
        Ok(committed)
    }
}
