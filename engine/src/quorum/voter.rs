//! One voter's Raft: the crate `raft` decides, and this has its log written and its messages sent, in the order that it asks for.
//!
//! The invariant: no vote and no acknowledgement leaves before it is durable. Knows neither connections nor what entries mean.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, StateRole};

use super::raft_log::{RaftLog, quorum_id};
use crate::io::{Instant, Io};
use crate::link::field::{Encoder, Field};

const TICK: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
/// An election begins after so many ticks without a leader, or up to twice as many.
const ELECTION_TICKS: usize = 12;
const MESSAGE_BYTES: u64 = 1 << 20;
/// When the leader is known to be dead the others campaign by their rank, so far apart; and once more after that.
const RANK_PAUSE: Duration = Duration::from_millis(40);
const CAMPAIGN_AGAIN: Duration = Duration::from_millis(100);

/// All that voters send each other, by its number in a frame.
const TYPES: [MessageType; 8] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

/// By hand, so that no protobuf is parsed from a socket.
impl Field for Message {
    fn put(&self, out: &mut Encoder) {
        let number = TYPES.iter().position(|known| *known == self.get_msg_type());
        (number.expect("snapshots, reads and transfers are not asked for") as u8, self.reject).put(out);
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
    /// Each voter's node, by its id in Raft.
    nodes: BTreeMap<u64, i32>,
    next_tick: Instant,
    /// Drawn from the `Io`: the crate's own chance would make no seed the same twice.
    election_ticks: usize,
    /// When it campaigns without waiting for that, the first one last.
    campaigns: Vec<Instant>,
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
        let node = RawNode::new(&config, log, &logger).expect("the config is valid");
        // One that is alone has nobody to wait for.
        let campaigns = if nodes.len() == 1 { vec![io.now()] } else { Vec::new() };
        Voter { io: io.clone(), node, nodes, next_tick: io.now() + TICK, election_ticks: ELECTION_TICKS, campaigns }
    }

    /// Its log, for notes that are not Raft's.
    pub(super) fn log(&mut self) -> &mut RaftLog {
        self.node.mut_store()
    }

    /// The term in which it leads, once it has applied all that any leader before has committed.
    pub(super) fn active_term(&self) -> Option<u64> {
        let raft = &self.node.raft;
        (raft.state == StateRole::Leader && (raft.apply_to_current_term() || planted!(DecidesBeforeOwnEntry)))
            .then_some(raft.term)
    }

    /// Lets its time pass. After a pause that is one tick: it has not listened meanwhile.
    pub(super) fn tick(&mut self) {
        let now = self.io.now();
        if self.campaigns.pop_if(|at| *at <= now).is_some() && self.node.raft.leader_id == INVALID_ID {
            self.node.campaign().expect("a voter may campaign");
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

    /// Takes a message of that node. One from a directory that is no voter, or for another of this node, counts for nothing.
    ///
    /// # Errors
    /// If it shows that this log has lost entries which it had acknowledged.
    pub(super) fn step(&mut self, from: i32, message: Message) -> io::Result<()> {
        let raft = &self.node.raft;
        if self.nodes.get(&message.from) != Some(&from) || message.to != raft.id {
            return Ok(());
        }
        let last_index = raft.raft_log.last_index();
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= raft.term
            && message.commit > last_index
        {
            return Err(io::Error::other(format!(
                "this voter had acknowledged entry {}, and its log ends at {last_index}: the data directory is an older copy; \
                 start with the one that it had",
                message.commit
            )));
        }
        self.node.step(message).expect("it is a voter's, and not local");
        Ok(())
    }

    /// That node's process is dead. If it led, nobody waits for it any more.
    pub(super) fn on_dead(&mut self, dead: i32) {
        let raft = &mut self.node.raft;
        if self.nodes.get(&raft.leader_id) == Some(&dead) {
            raft.become_follower(raft.term, INVALID_ID);
            let rank = self.nodes.range(..=raft.id).filter(|(_, node)| **node != dead).count() as u32;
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
    ///
    /// # Errors
    /// The disk has failed.
    pub(super) async fn advance(&mut self, send: impl Fn(i32, Message)) -> io::Result<Vec<Entry>> {
        let nodes = &self.nodes;
        let send = |messages: Vec<Message>| messages.into_iter().for_each(|message| send(nodes[&message.to], message));
        let mut committed = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            // A leader's: others write while it does.
            send(ready.take_messages());
            if planted!(AcknowledgesEntryEarly) {
                send(ready.take_persisted_messages());
            }
            if ready.must_sync() {
                let state = self.node.raft.hard_state();
                self.node.mut_store().keep_of_raft(&state, ready.entries()).await?;
            }
            send(ready.take_persisted_messages());
            committed.extend(ready.take_committed_entries());
            let mut rest = self.node.advance(ready);
            send(rest.take_messages());
            committed.extend(rest.take_committed_entries());
            self.node.advance_apply();
        }
        Ok(committed)
    }
}
