//! The ISR replication protocol, as a state machine for one replica of one partition.
//!
//! A [`Replica`] is fed metadata, peer messages and the offsets of its log. It decides what to send, append or
//! truncate, and what is committed. The `leader` pushes batches, a `follower` accepts or rejects them, and
//! [`lease`] decides whether a leader may keep serving without a controller. The crate does no I/O and reads no clock.
//! It must not know the log's files, the shard or the links.
//!
//! Invariant: the records below the high watermark are on stable storage on every electable replica (ISR or ELR
//! member). They are never truncated, except after an unclean election.
//!
//! Rules cited as R and S come from the `replication` model, K from the `compaction` model and E from the
//! `relaxed` model; see engine/docs/replication.md. Log start offsets above 0 (R19) are not modelled.

#[macro_use(planted)]
extern crate engine_runtime;

mod catch_up;
mod follower;
mod joining;
mod lag;
mod leader;
pub mod lease;
pub mod message;
pub mod offsets;
pub mod window;

use std::ops::Range;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::elections::LogEnd;
use engine_metadata::partitions::{IsrChange, NO_EPOCH, NO_LEADER, PartitionState};
use engine_runtime::io::Instant;
use follower::Follower;
pub use follower::Step;
use leader::Leader;
use lease::LeaderLease;
use message::{Append, AppendResponse, StopStep};
use wire::protocol::Uuid;

pub use crate::offsets::StoredWatermark;
use crate::offsets::{CompactionBounds, LeaderEpochs};

/// Caps the exponential backoff between a leader's attempts to resign leadership because of a slow or full disk: the
/// delay doubles at most this many times.
const MAX_HANDOVER_BACKOFF_SHIFT: u32 = 6;

/// The current offsets and leader epochs of a replica's log.
#[derive(Debug, Clone, Copy)]
pub struct LogView<'a> {
    /// The log start offset.
    pub start: i64,
    /// The log end offset, exclusive.
    pub end: i64,
    /// The end of the log's durable prefix: every record below this offset is on stable storage (rule R2 in
    /// `engine/docs/replication.md`).
    pub durable_end: i64,
    /// The leader epoch in which each offset was written.
    pub epochs: &'a LeaderEpochs,
    /// The offsets up to which the log has been compacted.
    pub bounds: CompactionBounds,
}

impl LogView<'_> {
    /// Returns the end by which an election compares this log with others. A log whose records have all been deleted
    /// keeps its last epoch.
    pub fn log_end(&self) -> LogEnd {
        LogEnd { epoch: self.epochs.epoch_of((self.end - 1).max(self.start)).unwrap_or(NO_EPOCH), offset: self.end }
    }

    /// Returns the leader epoch in which `offset` was written, or [`NO_EPOCH`] if it is not in the log.
    fn epoch_at(&self, offset: i64) -> i32 {
        self.epochs.epoch_of(offset).filter(|_| offset < self.end).unwrap_or(NO_EPOCH)
    }

    /// Returns the end offset of the epoch that contains `offset`, or `offset` itself if it is not in the log.
    fn end_of_epoch_at(&self, offset: i64) -> i64 {
        self.epochs.end_of(self.epoch_at(offset), self.end).1.max(offset)
    }
}

/// A partition's metadata, all taken from the same image.
#[derive(Clone, Copy)]
pub struct Metadata<'a> {
    /// The metadata image.
    pub image: &'a MetadataImage,
    /// The partition's state in `image`.
    pub state: &'a PartitionState,
    /// The topic's effective `min.insync.replicas`.
    pub min_insync_replicas: Option<usize>,
    /// The topic's effective `unclean.leader.election.enable`.
    pub allows_unclean_election: bool,
    /// True if the topic is relaxed and allows receipts (relaxed E7).
    pub uses_receipts: bool,
}

/// Identifies one run of a broker process, from its startup to its exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrokerIncarnation {
    /// The broker's id.
    pub broker: i32,
    /// A random id generated at each startup.
    pub incarnation: Uuid,
}

/// The reason why a follower outside the ISR misses old records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// The follower has been away, and gains on its leader.
    Returning,
    /// A reassignment is adding the follower, or it does not gain.
    Other,
}

/// How a leader treats the batches of producers that expect an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMode {
    /// Batches are appended, and acknowledged as their `acks` demand.
    Normal,
    /// Batches wait, because the leader is handing over (handover H3).
    Paused,
    /// `acks=1` counts as `acks=all`, because an abandoned handover may still complete (handover H8).
    CommitFirst,
    /// Batches wait for a change of the metadata: the flag of a stale ELR, or the removal of a follower that has stopped.
    /// Without the controller's lease, they are rejected (stopping G2 and G6).
    AwaitsController,
    /// Batches are rejected before the append, because the ISR could not commit them (stopping G2).
    Rejected,
}

/// The offsets below which records survive a clean election. Unlike the high watermark, they also advance while the ISR
/// is below its minimum size.
#[derive(Debug, Clone, Copy)]
pub struct ReplicatedEnds {
    /// The lowest durable end of the electable replicas that the leader can reach.
    pub running: i64,
    /// The lowest known durable end of all electable replicas.
    pub all: i64,
}

/// The timeouts that a partition leader applies to replication.
#[derive(Debug, Clone, Copy)]
pub struct ReplicationTimeouts {
    /// How long a replica may lag (`replica.lag.time.max.ms`). A replica is too slow in either of these cases:
    ///
    /// - It takes longer than this to store appended records.
    /// - It stays far slower than the other replicas for this long.
    ///
    /// A follower that is too slow is removed from the ISR. A leader that is too slow resigns leadership.
    pub lag: Duration,
    /// How long a partition leader waits before it retries a rejected or unanswered request. It also waits this long
    /// before adding a follower that was just removed back to the ISR.
    pub retry: Duration,
}

impl Default for ReplicationTimeouts {
    fn default() -> ReplicationTimeouts {
        ReplicationTimeouts { lag: Duration::from_secs(5), retry: Duration::from_secs(1) }
    }
}

/// The replication state machine of one partition on one broker.
///
/// After a restart, the replica is neither leader nor follower until the metadata shows the broker's new registration
/// (rule R4 in `engine/docs/replication.md`). From then on, it updates its role whenever it learns of a newer leader
/// epoch, from the metadata or from batches that a leader pushes to it.
///
/// A leader also steps down if a follower reports a newer epoch. It then waits to learn who the new leader is.
#[derive(Debug)]
pub struct Replica {
    own: BrokerIncarnation,
    /// The highest leader epoch that this replica knows.
    epoch: i32,
    committed: StoredWatermark,
    role: Role,
    /// The leader epoch in the latest applied metadata image.
    applied_epoch: i32,
    /// True if the latest metadata lists this replica neither in the ISR nor among the eligible leader replicas (ELR).
    is_unelectable: bool,
    /// True if the latest metadata lists this replica in the ISR.
    is_in_isr: bool,
    /// True from [`Replica::on_shutdown`] on.
    is_stopping: bool,
    /// Broker ids of the partition's former leaders that this replica still has to tell that they were replaced.
    deposed: Vec<i32>,
    /// The number of times that this replica has asked to resign leadership because of a slow or failing disk. Used
    /// for backoff between such requests. Reset when it appends records as leader.
    handovers: u32,
    /// The number of times that this replica has asked to resign as an isolated leader, since it last saw the
    /// partition commit.
    isolated_handovers: u8,
    /// True while the disk that this replica needs completes no writes.
    is_disk_hung: bool,
    /// The notices of the other replicas that are stopping. They may still be in the ISR when this replica next leads.
    stop_notices: Vec<(BrokerIncarnation, StopStep)>,
}

#[derive(Debug)]
enum Role {
    Unregistered,
    Follower(Follower),
    Leader(Box<Leader>),
}

impl Replica {
    /// Creates a replica from its recovered log and checkpointed high watermark. It is neither leader nor follower
    /// until it applies new metadata (rule R12 in `engine/docs/replication.md`).
    pub fn new(own: BrokerIncarnation, checkpointed: StoredWatermark, log: LogView<'_>) -> Replica {
        assert_eq!(log.durable_end, log.end, "a recovered log must be fully durable before it is replicated");
        let committed =
            StoredWatermark { high_watermark: checkpointed.high_watermark.clamp(log.start, log.end), ..checkpointed };
        Replica {
            own,
            epoch: log.epoch_at(log.end - 1),
            committed,
            role: Role::Unregistered,
            applied_epoch: NO_EPOCH,
            is_unelectable: false,
            is_in_isr: false,
            is_stopping: false,
            deposed: Vec::new(),
            handovers: 0,
            isolated_handovers: 0,
            is_disk_hung: false,
            stop_notices: Vec::new(),
        }
    }

    /// Applies a new metadata image, updating the replica's role, leader epoch and ISR atomically (rule R11 in
    /// `engine/docs/replication.md`). Images must come in order, but some may be skipped.
    pub fn apply(&mut self, now: Instant, metadata: Metadata<'_>, log: LogView<'_>) {
        let Metadata { image, state, .. } = metadata;
        let mut is_registered = image.incarnation(self.own.broker) == Some(self.own.incarnation);
        if planted!(StaleRegistrationLeads) {
            is_registered = true;
        }
        if !is_registered {
            // The image predates this incarnation's registration, or another incarnation has replaced it.
            self.role = Role::Unregistered;
            return;
        }
        self.observe_unclean_epoch(state.unclean_epoch, log);
        let has_min_isr = state.isr.len() >= state.effective_min_isr(metadata.min_insync_replicas);
        if has_min_isr && self.committed.high_watermark == log.end {
            self.isolated_handovers = 0;
        }
        self.is_in_isr = state.isr.contains(&self.own.broker);
        let is_first = matches!(self.role, Role::Unregistered);
        (self.applied_epoch, self.is_unelectable) =
            (state.leader_epoch, state.electable().all(|broker| broker != self.own.broker));
        assert!(
            !is_first || state.leader_epoch >= self.epoch,
            "the log must not contain a leader epoch newer than the broker's registration"
        );
        if is_first || state.leader_epoch > self.epoch {
            self.begin_epoch(state.leader_epoch, state.leader);
            if state.leader == self.own.broker {
                self.role = Role::Leader(Box::new(Leader::new(self.own, state.leader_epoch, log.end)));
            }
        }
        self.stop_notices.retain(|(it, _)| image.incarnation(it.broker) == Some(it.incarnation));
        if let Role::Leader(leader) = &mut self.role {
            leader.apply(now, metadata, log);
            if self.is_stopping {
                leader.on_shutdown();
            }
            for (from, step) in &self.stop_notices {
                leader.note_stop(*from, *step);
            }
            self.advance_high_watermark(log);
        }
    }

    fn begin_epoch(&mut self, epoch: i32, leader: i32) {
        if let Some(old) = self.leader().filter(|old| ![leader, self.own.broker].contains(old)) {
            self.deposed.retain(|known| *known != old);
            self.deposed.push(old);
        }
        (self.epoch, self.role) = (epoch, Role::Follower(Follower::new(leader)));
    }

    /// Resets the high watermark to the log start offset if there has been a new unclean leader election.
    /// `unclean_epoch` is the leader epoch of the latest such election.
    ///
    /// The reset is needed because the elected leader may be missing committed records (rule R22 in
    /// `engine/docs/replication.md`).
    fn observe_unclean_epoch(&mut self, unclean_epoch: i32, log: LogView<'_>) {
        if unclean_epoch > self.committed.unclean_epoch {
            let mut high_watermark = log.start;
            if planted!(HwKeptAcrossUnclean) {
                high_watermark = self.committed.high_watermark;
            }
            self.committed = StoredWatermark { high_watermark, unclean_epoch };
        }
    }

    /// Sets whether the disk that this replica needs has stopped completing writes, even if none of them is for this
    /// partition. While it has, a leader hands over to an in-sync follower if there is one, and a follower reports a
    /// storage error. The follower thereby leaves the ISR, so leadership cannot return to it.
    pub fn set_disk_hung(&mut self, is_hung: bool) {
        self.is_disk_hung = is_hung;
    }

    /// Returns the value last passed to [`Replica::set_disk_hung`].
    pub fn is_disk_hung(&self) -> bool {
        self.is_disk_hung
    }

    /// Returns the highest leader epoch that this replica knows. A leader writes it into the batches that it appends
    /// (rule R1 in `engine/docs/replication.md`).
    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Returns the broker id of the current epoch's leader, or `None` if there is none or it is unknown.
    pub fn leader(&self) -> Option<i32> {
        match &self.role {
            Role::Unregistered => None,
            Role::Follower(follower) => Some(follower.leader).filter(|leader| *leader != NO_LEADER),
            Role::Leader(_) => Some(self.own.broker),
        }
    }

    /// Returns the high watermark, the offset below which records are committed. An acks=all produce completes when it
    /// passes the produced records (rule R7 in `engine/docs/replication.md`).
    ///
    /// An unclean election resets the high watermark, so the result also holds the leader epoch of the latest such
    /// election.
    pub fn committed(&self) -> StoredWatermark {
        self.committed
    }

    /// Returns the offset up to which consumers may read. Returns `None`, meaning `OFFSET_NOT_AVAILABLE`, in either of
    /// these cases:
    ///
    /// - The replica is neither leader nor follower yet.
    /// - It is a new leader whose high watermark has not reached its epoch's start offset. Consumers could otherwise
    ///   see the high watermark move backwards (rule R17 in `engine/docs/replication.md`).
    pub fn visible_end(&self, log: LogView<'_>) -> Option<i64> {
        let high_watermark = self.committed.high_watermark;
        match &self.role {
            Role::Unregistered => None,
            Role::Follower(_) => Some(high_watermark.min(log.durable_end)),
            Role::Leader(leader) => {
                if planted!(NewLeaderExposes) {
                    return Some(high_watermark);
                }
                Some(high_watermark).filter(|end| *end >= leader.epoch_start)
            }
        }
    }
}

/// Leader operations. They have no effect on a replica that is not the leader.
impl Replica {
    /// Returns true if this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.as_leader().is_some()
    }

    /// Returns true if this replica is the leader and may accept produce requests. One of these must hold:
    ///
    /// - The broker's lease, its heartbeat session with the controller, has not expired.
    /// - The leader is still in contact with every replica that could be elected in its place.
    pub fn accepts_produce(&self, now: Instant, lease: &LeaderLease) -> bool {
        self.as_leader().is_some_and(|leader| leader.may_serve(now, lease))
    }

    /// Returns true if this is the leader and the ISR is large enough to commit. Otherwise acks=all is rejected with
    /// `NOT_ENOUGH_REPLICAS`.
    pub fn has_enough_replicas(&self) -> bool {
        self.as_leader().is_some_and(Leader::has_enough_replicas)
    }

    /// Returns the *acknowledged end*: the offset up to which a relaxed topic may acknowledge `acks=all` before the
    /// records are committed (relaxed E2). It can be below the high watermark.
    #[inline]
    pub fn acknowledged_end(&self, log: LogView<'_>) -> i64 {
        self.as_leader().map_or(0, |leader| leader.acknowledged_end(log))
    }

    /// Returns true if this is the leader, and the partition has other replicas.
    #[inline]
    pub fn has_followers(&self) -> bool {
        self.as_leader().is_some_and(Leader::has_followers)
    }

    /// Returns the brokers that must store a record before it is committed: the ISR, including the leader, plus
    /// followers whose addition to the ISR is pending.
    pub fn maximal_isr(&self) -> impl Iterator<Item = i32> {
        self.as_leader().into_iter().flat_map(Leader::maximal_isr)
    }

    /// Returns the low watermark: the lowest durable log start offset among the replicas that could become leader.
    /// Those are the current and proposed ISR members, and the eligible leader replicas (ELR).
    ///
    /// Records deleted below it cannot reappear after an election (rule R19 in `engine/docs/replication.md`).
    pub fn low_watermark(&self, log: LogView<'_>) -> i64 {
        self.as_leader().map_or(0, |leader| leader.low_watermark(log))
    }

    /// Returns by how many offsets the durable log of `follower` lags behind this leader's log end. If the follower has
    /// not responded in this leader epoch, only this epoch's records are counted, so the real lag may be higher.
    pub fn lag_of(&self, follower: i32, log: LogView<'_>) -> i64 {
        self.as_leader().map_or(0, |leader| log.end - leader.durable_end_of(follower).unwrap_or(leader.epoch_start))
    }

    /// Returns the lowest end offset of the followers that are outside the ISR and gain on this leader. They would have
    /// to start again if compaction removed a tombstone or a marker from that offset on (compaction K11).
    pub fn lowest_gaining_end(&self, now: Instant) -> Option<i64> {
        self.as_leader()?.lowest_gaining_end(now)
    }

    /// Returns the brokers, which may include this one, for which a commit has waited for more than a negligible time.
    pub fn delaying_brokers(&self, now: Instant) -> impl Iterator<Item = i32> {
        self.as_leader().into_iter().flat_map(move |leader| leader.delaying_brokers(now))
    }

    /// Returns the kind of backlog to which `offsets` belong, or `None` if they are recent for `follower`.
    pub fn backlog_of(&self, now: Instant, follower: i32, offsets: &Range<i64>) -> Option<Backlog> {
        let is_committed = !offsets.is_empty() && offsets.start < self.committed.high_watermark;
        self.as_leader().filter(|_| is_committed)?.backlog_of(now, follower)
    }

    /// Notes which brokers are receiving a backlog. Their followers join only an ISR that needs them.
    pub fn set_copying_backlogs(&mut self, is_copying: impl Fn(i32) -> bool) {
        if let Role::Leader(leader) = &mut self.role {
            leader.set_copying_backlogs(is_copying);
        }
    }

    /// Tells a leader which followers' links have no connection. A handover does not wait long for such a follower.
    pub fn set_links_down(&mut self, is_down: impl Fn(i32) -> bool) {
        if let Role::Leader(leader) = &mut self.role {
            leader.set_links_down(is_down);
        }
    }

    /// Has the log's compaction bounds sent to every follower, even if it needs no records.
    pub fn announce_bounds(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.announce();
        }
    }

    /// Returns true if this leader must be polled on a periodic timer tick, because it has data to send to followers or
    /// may need to change the ISR.
    pub fn needs_tick(&self, log: LogView<'_>) -> bool {
        self.as_leader().is_some_and(|leader| {
            leader.needs_tick(self.committed.high_watermark, log) || self.is_disk_hung && leader.has_follower_in_isr()
        })
    }

    /// Handles an advance of the local durable end offset, which may advance the high watermark.
    pub fn on_durable(&mut self, now: Instant, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_durable(now, log);
        }
        self.advance_high_watermark(log);
    }

    /// Records that the leader rejected a produce request because its own disk is full or failing. If that continues,
    /// it resigns leadership.
    pub fn on_storage_error(&mut self, now: Instant, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_storage_error(now, log);
        }
    }

    /// Returns the offsets that this leader should push to `follower` next, or `None` if nothing is due. They all lie
    /// within one leader epoch. For an empty range, send just the log end offset and high watermark, without batches.
    pub fn to_send(&self, now: Instant, follower: i32, log: LogView<'_>) -> Option<Range<i64>> {
        self.as_leader()?.to_send(now, follower, self.committed.high_watermark, log)
    }

    /// Builds the message with which this leader pushes the records at `offsets` to `follower`, and marks them as sent.
    /// `offsets` must be the range just returned by [`Replica::to_send`], or a prefix of it that ends at a batch
    /// boundary.
    ///
    /// # Panics
    /// If `offsets` is not such a range.
    pub fn send(&mut self, follower: i32, offsets: Range<i64>, log: LogView<'_>) -> Append {
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader can send appends") };
        leader.send(follower, offsets, self.committed, log)
    }

    /// Handles a lost connection to `follower`. Messages in either direction may have been dropped, so the leader
    /// checks again how far the follower's log reaches.
    pub fn on_link_broken(&mut self, follower: i32, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.probe_again(follower, log);
        }
    }

    /// Pauses sending to `follower` until `until`.
    pub fn pause_follower(&mut self, follower: i32, until: Instant) {
        if let Role::Leader(leader) = &mut self.role {
            leader.pause_follower(follower, until);
        }
    }

    /// Returns true if `follower` was not ready, so that its next acknowledgement may end the pause in sending.
    pub fn resumes_on_progress(&self, follower: i32) -> bool {
        self.as_leader().is_some_and(|leader| leader.resumes_on_progress(follower))
    }

    /// Handles a follower's response to an append.
    pub fn on_response(
        &mut self,
        now: Instant,
        from: BrokerIncarnation,
        response: &AppendResponse,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        match response {
            // Step down but keep the epoch: this broker may lead the newer one too, and may only learn that from
            // metadata.
            AppendResponse::Fenced(epoch) if *epoch > self.epoch => {
                self.role = Role::Follower(Follower::new(NO_LEADER))
            }
            _ => leader.on_response(now, from, response, log, timeouts),
        }
        self.advance_high_watermark(log);
    }

    /// Returns true if this leader cannot commit because it cannot reach its followers. If that lasts for
    /// [`ReplicationTimeouts::lag`], the next [`Replica::isr_change`] asks for a successor (rule R24 in
    /// `engine/docs/replication.md`). The delay doubles with each request, because all replicas may be isolated.
    pub fn check_isolation(&mut self, now: Instant, lease: &LeaderLease, timeouts: ReplicationTimeouts) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let delay = timeouts.lag * (1 << u32::from(self.isolated_handovers).min(MAX_HANDOVER_BACKOFF_SHIFT));
        if leader.request_handover_if_isolated(now, lease, delay, timeouts) {
            self.isolated_handovers = self.isolated_handovers.saturating_add(1);
        }
        leader.is_isolated()
    }

    /// Returns the ISR change to send to the controller now, if any. Call it after follower responses, and several
    /// times per [`ReplicationTimeouts::retry`] while a follower lags or a request is outstanding.
    pub fn isr_change(&mut self, now: Instant, log: LogView<'_>, timeouts: ReplicationTimeouts) -> Option<IsrChange> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.update_all_lag(now, log, timeouts);
        // Back off exponentially. If all disks are full, leadership would otherwise rotate forever.
        let backoff = timeouts.lag * ((1 << self.handovers.min(MAX_HANDOVER_BACKOFF_SHIFT)) - 1);
        leader.no_handover_until.get_or_insert(now + backoff);
        if leader.request_handover(now, self.is_disk_hung, log, timeouts) {
            self.handovers = if log.end > leader.epoch_start { 1 } else { self.handovers + 1 };
            leader.no_handover_until = Some(now + timeouts.lag);
        }
        let change = leader.isr_change(now, self.committed.high_watermark, log, timeouts);
        self.advance_high_watermark(log);
        change
    }

    /// Returns true if this leader has a successor, and so needs calls of [`Replica::advance_handover`].
    #[inline]
    pub fn has_handover(&self) -> bool {
        self.as_leader().is_some_and(Leader::has_handover)
    }

    /// Pauses or resumes the producers for a handover, and returns a request to send to the controller now, if any.
    /// Call it after every change of this replica or its log, and at each tick.
    pub fn advance_handover(
        &mut self,
        now: Instant,
        lease: &LeaderLease,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) -> Option<IsrChange> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.advance_handover(now, lease, log, timeouts)
    }

    /// Returns the present treatment of produced batches with `acks`, which is 1 or -1.
    #[inline]
    pub fn write_mode(&self, acks: i16) -> WriteMode {
        self.as_leader().map_or(WriteMode::Normal, |leader| leader.write_mode(acks))
    }

    /// Returns true if this is a leader for whose next change batches may be waiting.
    #[inline]
    pub fn is_pausing(&self) -> bool {
        self.as_leader().is_some_and(Leader::is_pausing)
    }

    /// Returns true if this is a leader whose records with `acks=1` need the flag of a stale ELR, which is not set.
    #[inline]
    pub fn needs_flag(&self) -> bool {
        self.as_leader().is_some_and(Leader::needs_flag)
    }

    /// Notes that records with `acks=1` depend on the flag of a stale ELR (stopping G2). Returns a request to send to the
    /// controller now, if any. [`Replica::isr_change`] repeats it until the flag is set or no longer needed.
    pub fn request_flag(&mut self, now: Instant, timeouts: ReplicationTimeouts) -> Option<IsrChange> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.request_flag(now, timeouts)
    }

    /// Handles the notice of a stopping replica. Returns true if this is the leader, and the replica may take `step`
    /// (stopping G5 and G6). The replica repeats the notice until then.
    pub fn on_stop_notice(
        &mut self,
        now: Instant,
        lease: &LeaderLease,
        from: BrokerIncarnation,
        step: StopStep,
        log: LogView<'_>,
    ) -> bool {
        if !self.stop_notices.contains(&(from, step)) {
            self.stop_notices.push((from, step));
        }
        let Role::Leader(leader) = &mut self.role else { return false };
        leader.on_stop_notice(now, lease, from, step, log)
    }

    /// Notes that this broker has stopped its producers, and is about to send its notices.
    pub fn on_shutdown(&mut self) {
        self.is_stopping = true;
        if let Role::Leader(leader) = &mut self.role {
            leader.on_shutdown();
        }
    }

    /// Returns true if this leader's handover waits for `follower` to flush records.
    pub fn handover_awaits(&self, now: Instant, follower: i32) -> bool {
        self.as_leader().is_some_and(|leader| leader.has_handover() && leader.is_awaited(now, follower))
    }

    /// Returns how far the electable replicas have flushed, or `None` on a follower.
    pub fn replicated_ends(&self, now: Instant, lease: &LeaderLease, log: LogView<'_>) -> Option<ReplicatedEnds> {
        Some(self.as_leader()?.replicated_ends(now, lease, log))
    }

    /// Withdraws an ISR change that this leader proposed and the controller rejected. Accepted changes arrive through
    /// the metadata instead (rule R9 in `engine/docs/replication.md`).
    pub fn on_isr_change_rejected(&mut self, rejected: &IsrChange) {
        if let Role::Leader(leader) = &mut self.role {
            leader.withdraw(rejected);
        }
    }

    fn as_leader(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    fn advance_high_watermark(&mut self, log: LogView<'_>) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.advance_acknowledged_end(log);
        // Compaction K7: the holes offset was a high watermark once, here or on the replica that it was copied from.
        let compacted_end = log.bounds.holes.min(log.durable_end);
        self.committed.high_watermark = self.committed.high_watermark.max(compacted_end);
        if let Some(end) = leader.committable_end(log)
            && end > self.committed.high_watermark
        {
            self.committed.high_watermark = end;
            self.isolated_handovers = 0;
        }
    }
}

/// Follower operations.
impl Replica {
    /// Returns the next action that this follower must take for batches pushed by `leader`, such as truncating or
    /// appending. Perform it and call again with the same `append` until no action remains. If an action fails, respond
    /// with [`Append::rejected`].
    pub fn on_append(&mut self, leader: i32, append: &Append, log: LogView<'_>) -> Step {
        let mut is_unregistered = matches!(self.role, Role::Unregistered);
        if planted!(UnregisteredFollows) {
            is_unregistered = false;
        }
        if is_unregistered {
            return Step::Respond(append.rejected(message::AppendError::NotReady));
        }
        let mut is_stale = append.leader_epoch < self.epoch;
        if planted!(ZombieAppend) {
            is_stale = false;
        }
        // Handover H9: the sender has yet to apply its own newer epoch. A fence would make it fail its waiting batches.
        if is_stale && self.leader() == Some(leader) {
            return Step::Respond(append.rejected(message::AppendError::NotReady));
        }
        if is_stale {
            return Step::Respond(AppendResponse::Fenced(self.epoch));
        }
        if append.leader_epoch > self.epoch || matches!(self.role, Role::Unregistered) {
            self.begin_epoch(append.leader_epoch, leader);
        }
        let mut unclean_epoch = append.unclean_epoch;
        if planted!(UncleanNotInAppend) {
            unclean_epoch = self.committed.unclean_epoch;
        }
        self.observe_unclean_epoch(unclean_epoch, log);
        let Role::Follower(follower) = &mut self.role else {
            unreachable!(
                "a leader received batches from a second leader of the same epoch (model rule: replication S8)"
            )
        };
        assert_eq!(
            follower.leader, leader,
            "two brokers claim to lead a partition in the same leader epoch (model rule: replication S8)"
        );
        if self.is_disk_hung {
            return Step::Respond(append.rejected(message::AppendError::Storage));
        }
        // Stopping G8: a leader that has missed this broker's notice must not add it to the ISR.
        if self.is_stopping && (!self.is_in_isr || self.applied_epoch < self.epoch) {
            return Step::Respond(append.rejected(message::AppendError::NotReady));
        }
        let mut may_differ = follower.may_differ_in_holes(append, log);
        if planted!(HolesKeptAcrossUnclean) {
            may_differ = false;
        }
        if may_differ || follower.may_start_too_high(append, log) {
            // R22 and compaction K10: after an unclean election, a replica that is not electable restarts with an empty log. An
            // electable one has done so already. Only an image of this epoch tells which applies.
            if self.applied_epoch < self.epoch {
                return Step::Respond(append.rejected(message::AppendError::NotReady));
            } else if self.is_unelectable {
                return Step::Empty(append.log_start);
            }
        }
        follower.on_append(append, &mut self.committed.high_watermark, log)
    }

    /// Call this directly after [`Step::Append`], if the log has no space for the rest of `append`. The whole log matches
    /// the leader's, so the effect is that of an append that ends with the log's last batch (replication R3: an append
    /// may be resent from any batch boundary).
    pub fn on_partial_append(&mut self, append: &Append, log: LogView<'_>) {
        if let Role::Follower(follower) = &mut self.role
            && log.start < log.end
        {
            follower.on_matched(append, log.end, &mut self.committed.high_watermark);
        }
    }

    /// Returns true if this replica follows a known leader and could be elected in its place. To be electable, it must
    /// be in the ISR or among the eligible leader replicas (ELR) in the latest metadata.
    pub fn is_electable_follower(&self) -> bool {
        !self.is_leader() && self.leader().is_some() && !self.is_unelectable
    }

    /// Returns true if this follower's log can be discarded safely. Both of these must hold:
    ///
    /// - The replica is in neither the ISR nor the ELR (eligible leader replicas).
    /// - It has acknowledged nothing to the current leader, so that leader cannot be about to add it to the ISR.
    pub fn may_discard_log(&self) -> bool {
        self.is_unknown_to_leaders() && self.applied_epoch == self.epoch
    }

    /// Returns true if no leader knows this follower to hold any records, so that none relies on its log. Both of these
    /// must hold:
    ///
    /// - The latest metadata lists the replica in neither the ISR nor the ELR (eligible leader replicas).
    /// - It has acknowledged nothing in the current leader epoch.
    pub fn is_unknown_to_leaders(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.has_matched_nothing()) && self.is_unelectable
    }

    /// Resets this replica's high watermark and replication progress after all records in its local log were discarded.
    /// Must not be called on a leader.
    pub fn on_emptied(&mut self, log: LogView<'_>) {
        self.committed.high_watermark = log.start;
        match &mut self.role {
            Role::Follower(follower) => *follower = Follower::new(follower.leader),
            Role::Unregistered => {}
            Role::Leader(_) => unreachable!("a leader's log must never be emptied"),
        }
    }

    /// Returns the leader's broker id and a message that tells it which offsets this follower has stored durably,
    /// or that its disk hangs. Returns `None` if there is nothing new to report. Call it after appends and after flushes.
    pub fn acknowledge(&mut self, log: LogView<'_>) -> Option<(i32, AppendResponse)> {
        let Role::Follower(follower) = &mut self.role else { return None };
        if self.is_disk_hung {
            let rejection = AppendResponse::Rejected((self.epoch, follower.retract()?), message::AppendError::Storage);
            return Some((follower.leader, rejection));
        }
        Some((follower.leader, follower.acknowledge(self.epoch, log)?))
    }

    /// Removes and returns the pending `Fenced` messages, each with its destination broker id. They tell the
    /// partition's former leaders that a newer leader epoch exists.
    ///
    /// Send them before the next keep-alive to those brokers. A leader that cannot reach the controller keeps serving
    /// as long as its followers send keep-alives.
    pub fn fences(&mut self) -> impl Iterator<Item = (i32, AppendResponse)> {
        let epoch = self.epoch;
        self.deposed.drain(..).map(move |leader| (leader, AppendResponse::Fenced(epoch)))
    }
}
