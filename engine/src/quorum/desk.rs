//! Tracks the other nodes through their heartbeats, and sends them metadata and replies on behalf of the active
//! controller.
//!
//! Non-voters receive committed entries, one message per heartbeat. Any node that is behind the retained entries, voter
//! or not, receives a snapshot. A reply is held briefly until every broker has published the corresponding image, so
//! that the client can go to any broker next. None of this state is persisted.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::active::{Active, Asker};
use super::message::{Ask, Beat, Message, SnapshotPart};
use super::snapshot_batches;
use super::storage::raft_log::RaftLog;
use crate::controller::voters::{NodeState, QuorumState};
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::{Instant, Io};
use crate::link::frame::Sender;
use crate::metadata::MetadataImage;
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// A peer incarnation is dropped after this long without a heartbeat. At most `MAX_PEERS` are tracked.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);
const MOST_VISITORS: usize = 4096;
/// Maximum time that a reply is held while waiting for brokers to publish its metadata.
const HELD_AT_MOST: Duration = Duration::from_millis(500);
/// Maximum size of the entries in one message, in bytes.
const WINDOW_BYTES: u64 = 4 << 20;
/// The cached snapshot is dropped after being unused for this long.
const SNAPSHOT_KEPT: Duration = Duration::from_secs(10);
/// A voter counts as alive if its last heartbeat is more recent than this.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// A node can be added as a voter only if it was fully caught up within this many milliseconds.
const CAUGHT_UP_WITHIN_MS: i64 = 5_000;

/// Tracks each node's metadata progress, deduplicates its requests, and decides which metadata and replies to send to
/// it.
pub(super) struct Desk {
    io: Io,
    /// The known peers, by incarnation id.
    visitors: BTreeMap<Uuid, Visitor>,
    held: VecDeque<Held>,
    snapshot: Option<Snapshot>,
}

struct Visitor {
    sender: Sender,
    beat: Beat,
    heard: Instant,
    heard_ms: i64,
    caught_up_ms: i64,
    /// True if no metadata has been sent to the peer since its last heartbeat.
    is_hungry: bool,
    /// The lowest request number that the peer still waits for; see [`ForwardedRequest::oldest`].
    oldest: u64,
    /// The peer's requests in this term by number, each with its reply once sent. Used for deduplication.
    requests: BTreeMap<u64, Option<Message>>,
}

struct Held {
    to: Asker,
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

impl Desk {
    pub(super) fn new(io: &Io) -> Desk {
        Desk { io: io.clone(), visitors: BTreeMap::new(), held: VecDeque::new(), snapshot: None }
    }

    pub(super) fn on_beat(&mut self, sender: Sender, beat: Beat, image: &MetadataImage) {
        let (heard, heard_ms) = (self.io.now(), self.io.wall_clock_ms());
        if !self.visitors.contains_key(&sender.incarnation) {
            self.visitors.retain(|_, it| heard.since(it.heard) < FORGOTTEN_AFTER);
            if self.visitors.len() >= MOST_VISITORS {
                return;
            }
        }
        let (oldest, requests) = Default::default();
        let new = Visitor { sender, beat, heard, heard_ms, caught_up_ms: -1, is_hungry: true, oldest, requests };
        let it = self.visitors.entry(sender.incarnation).or_insert(new);
        (it.beat, it.heard, it.heard_ms, it.is_hungry) = (beat, heard, heard_ms, true);
        if beat.applied >= image.offset {
            it.caught_up_ms = heard_ms;
        }
    }

    /// Returns all peer incarnations that sent a heartbeat recently.
    pub(super) fn senders(&self) -> impl Iterator<Item = Sender> {
        self.visitors.values().map(|it| it.sender)
    }

    /// Returns the incarnation of `node_id` that sent the most recent heartbeat.
    pub(super) fn last_of(&self, node_id: i32) -> Option<Sender> {
        self.newest(node_id).map(|it| it.sender)
    }

    fn newest(&self, node_id: i32) -> Option<&Visitor> {
        self.visitors.values().filter(|it| it.sender.node_id == node_id).max_by_key(|it| it.heard)
    }

    /// Forgets requests that have no reply yet, since a term change may have dropped them. Their retries are then
    /// handled as new.
    pub(super) fn on_new_term(&mut self) {
        self.visitors.values_mut().for_each(|it| it.requests.retain(|_, reply| reply.is_some()));
    }

    /// Queues a request for the controller unless it is a duplicate. For a duplicate, returns the cached reply if there
    /// is one.
    pub(super) fn on_ask(&mut self, from: Sender, ask: Ask, active: &mut Active) -> Option<Message> {
        let it = self.visitors.get_mut(&from.incarnation)?;
        it.oldest = it.oldest.max(ask.oldest);
        it.requests = it.requests.split_off(&it.oldest);
        if planted!(AskedTwice) {
            it.requests.remove(&ask.number);
        }
        if ask.number < it.oldest || it.requests.contains_key(&ask.number) {
            return it.requests.get(&ask.number)?.clone();
        }
        it.requests.insert(ask.number, None);
        match self.check(&ask.request, active.image()) {
            Ok(()) => active.ask((from, ask.number), ask.request),
            Err(why) => self.hold((from, ask.number), -1, ask.request.refused(&why)),
        }
        None
    }

    /// Rejects voter changes that could leave the quorum without a live majority: adding a node that has not caught up,
    /// or removing one while too few others are alive.
    fn check(&self, request: &ControllerRequest, image: &MetadataImage) -> Result<(), Refusal> {
        if let ControllerRequest::RemoveVoter(id, _) = request {
            let left: Vec<Uuid> =
                image.voters.iter().filter(|(other, _)| *other != id).map(|(_, it)| it.directory_id).collect();
            let is_heard = |it: &Visitor| self.io.now().since(it.heard) < HEARD_WITHIN;
            let heard = left
                .iter()
                .filter(|id| self.visitors.values().any(|it| it.beat.directory_id == **id && is_heard(it)))
                .count();
            let why = format!("Removing node {id} would leave the quorum without a majority of live voters.");
            return (left.is_empty() || 2 * heard > left.len())
                .then_some(())
                .ok_or(Refusal::new(ErrorCode::RequestTimedOut, why));
        }
        let ControllerRequest::AddVoter(id, voter) = request else { return Ok(()) };
        let why = match self.newest(*id) {
            _ if image.voters.contains_key(id) => return Ok(()),
            Some(it) if it.beat.directory_id != voter.directory_id => {
                format!("Node {id} has directory id {}, not {}.", it.beat.directory_id, voter.directory_id)
            }
            Some(it) if self.io.wall_clock_ms() - it.caught_up_ms < CAUGHT_UP_WITHIN_MS => return Ok(()),
            _ => format!("Node {id} is not replicating the metadata log, or has not caught up yet."),
        };
        Err(Refusal::new(ErrorCode::RequestTimedOut, why))
    }

    /// Queues a reply that is based on the image at `offset`. If clients depend on that image, the reply waits until
    /// all brokers have published it.
    pub(super) fn hold(&mut self, to: Asker, offset: i64, reply: ControllerReply) {
        let is_for_clients = !matches!(
            reply,
            ControllerReply::AlterPartitions(_)
                | ControllerReply::AllocateProducerIds(_)
                | ControllerReply::DescribeQuorum(_)
        );
        let until = self.io.now() + if is_for_clients { HELD_AT_MOST } else { Duration::ZERO };
        self.held.push_back(Held { to, offset, reply, until });
    }

    /// Takes the replies whose image all unfenced brokers have published, or whose hold time has expired.
    pub(super) fn release(&mut self, image: &MetadataImage) -> Vec<(Sender, Message)> {
        if self.held.is_empty() {
            return Vec::new();
        }
        let unfenced = image.brokers.values().filter(|broker| broker.standing.fence.is_none());
        let shown = unfenced.map(|broker| self.visitors.get(&broker.incarnation).map_or(-1, |it| it.beat.shown)).min();
        let (now, shown) = (self.io.now(), shown.unwrap_or(i64::MAX));
        let (due, held) = self.held.drain(..).partition(|held| held.offset <= shown || held.until <= now);
        self.held = held;
        let note = |Held { to: (sender, number), offset, reply, .. }| {
            let message = Message::Reply(number, offset, reply);
            if let Some(it) = self.visitors.get_mut(&sender.incarnation) {
                it.requests.insert(number, Some(message.clone()));
            }
            (sender, message)
        };
        VecDeque::into_iter(due).map(note).collect()
    }

    /// Returns the entries or snapshot parts to send to lagging peers. The Raft leader calls this even before it is the
    /// active controller, because it may need a lagging voter to get there.
    pub(super) fn feed(&mut self, active: &Active, log: &RaftLog) -> Vec<(Sender, Message)> {
        let (now, image, mut messages) = (self.io.now(), active.image(), Vec::new());
        self.snapshot.take_if(|it| it.index < log.base_index() || now.since(it.used) > SNAPSHOT_KEPT);
        for it in self.visitors.values_mut().filter(|it| it.is_hungry && it.beat.applied < image.offset) {
            let next = it.beat.applied.max(0) as u64 + 1;
            let voter = image.voters.get(&it.sender.node_id);
            let message = if next <= log.base_index() {
                let snapshot = self.snapshot.get_or_insert_with(|| Snapshot::of(active));
                snapshot.used = now;
                Message::Snapshot(snapshot.part_after(it.beat.receiving))
            } else if !it.beat.has_vote || voter.is_none_or(|voter| voter.directory_id != it.beat.directory_id) {
                let entries = log.entries_within(next..image.offset as u64 + 1, WINDOW_BYTES);
                Message::Entries(next, entries.into_iter().map(|entry| (entry.term, entry.data)).collect())
            } else {
                continue;
            };
            it.is_hungry = false;
            messages.push((it.sender, message));
        }
        messages
    }

    /// Builds the DescribeQuorum result, as seen by the active controller `leader` in `term`.
    pub(super) fn describe(&self, image: &MetadataImage, leader: i32, term: u64) -> QuorumState {
        let state = |id, directory_id, is_voter| {
            let of_directory = self.visitors.values().filter(|it| it.beat.directory_id == directory_id);
            let (applied, heard_ms, caught_up_ms) = match of_directory.max_by_key(|it| it.heard) {
                _ if is_voter && id == leader => (image.offset, self.io.wall_clock_ms(), self.io.wall_clock_ms()),
                Some(it) => (it.beat.applied, it.heard_ms, it.caught_up_ms),
                None => (-1, -1, -1),
            };
            NodeState { id, directory_id, is_voter, applied, heard_ms, caught_up_ms }
        };
        let mut nodes: Vec<NodeState> = image.voters.iter().map(|(id, it)| state(*id, it.directory_id, true)).collect();
        for it in self.visitors.values() {
            if nodes.iter().all(|known| known.directory_id != it.beat.directory_id) {
                nodes.push(state(it.sender.node_id, it.beat.directory_id, false));
            }
        }
        nodes.sort_by_key(|node| node.id);
        QuorumState { leader, term, committed: image.offset, nodes }
    }
}

impl Snapshot {
    fn of(active: &Active) -> Snapshot {
        let parts = snapshot_batches(active.image()).into_iter().map(|(_, records)| records).collect();
        Snapshot { index: active.image().offset as u64, term: active.applied_term(), parts, used: Instant::default() }
    }

    fn part_after(&self, received: Option<(u64, u32)>) -> SnapshotPart {
        let (index, term, count) = (self.index, self.term, self.parts.len() as u32);
        let number = received.filter(|(of, number)| *of == index && *number < count).map_or(0, |(_, number)| number);
        SnapshotPart { index, term, number, count, records: self.parts[number as usize].clone() }
    }
}
