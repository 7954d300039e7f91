//! Replication: what one replica of a partition decides, by the rules of the model `replication`.
//!
//! A [`Replica`] is told what the metadata says, what its peers send, and where its log ends; it says what is to be sent,
//! appended or cut off, and what is committed. The leader pushes ([`leader`]), a follower takes or refuses ([`follower`]), and
//! [`contacts`] says whether a leader may go on without a controller. Knows no files, clocks or connections.
//!
//! The invariant: below the high watermark a log holds what every seat has on stable storage, and is never cut, unless an unclean
//! election has voided that first.
//!
//! A follower of a compacted log goes by the rules of the model `compaction`. No model has a log that begins above 0 (R19).

pub mod contacts;
mod follower;
mod lateness;
mod leader;
pub mod message;

use std::ops::Range;
use std::time::Duration;

use crate::io::Instant;
pub use crate::log::Committed;
use crate::log::{CompactionBounds, LeaderEpochs};
use crate::metadata::MetadataImage;
use crate::metadata::partitions::{IsrChange, NO_EPOCH, NO_LEADER, PartitionState};
use crate::protocol::Uuid;
use contacts::Contacts;
use follower::Follower;
pub use follower::Step;
use leader::Leader;
use message::{Answer, Append};

/// The time for which a leader stays although it cannot store is doubled so often.
const LONGEST_STAY: u32 = 6;

/// A replica's log, as it is now.
#[derive(Debug, Clone, Copy)]
pub struct LogView<'a> {
    /// Its first offset.
    pub start: i64,
    /// One past its last offset.
    pub end: i64,
    /// All below is on stable storage (R2).
    pub durable_end: i64,
    /// Which epoch wrote what.
    pub epochs: &'a LeaderEpochs,
    /// How far it is compacted.
    pub bounds: CompactionBounds,
}

impl LogView<'_> {
    /// The epoch that wrote the offset; [`NO_EPOCH`] if the log does not have it.
    fn epoch_at(&self, offset: i64) -> i32 {
        self.epochs.epoch_of(offset).filter(|_| offset < self.end).unwrap_or(NO_EPOCH)
    }

    /// Where the epoch ends that wrote the offset; the offset itself if the log does not have it.
    fn end_of_epoch_at(&self, offset: i64) -> i64 {
        self.epochs.end_of(self.epoch_at(offset), self.end).1.max(offset)
    }
}

/// What one image says of a partition.
#[derive(Clone, Copy)]
pub struct Metadata<'a> {
    /// The image.
    pub image: &'a MetadataImage,
    /// The partition in it.
    pub state: &'a PartitionState,
    /// Its topic's `min.insync.replicas` in it.
    pub min_insync_replicas: Option<usize>,
    /// And its `unclean.leader.election.enable`.
    pub allows_unclean_election: bool,
}

/// A process: a broker between a start and its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// The broker's id.
    pub broker: i32,
    /// Another one at each start.
    pub incarnation: Uuid,
}

/// How long a leader waits.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// A follower that takes longer for what the leader has is asked out of the ISR, and so is one that is far slower than the
    /// others for as long. A leader that is such asks for a successor.
    pub lag: Duration,
    /// Before it tries again what was refused or not answered, and before it asks back whom it has asked out.
    pub retry: Duration,
}

impl Default for Patience {
    fn default() -> Patience {
        Patience { lag: Duration::from_secs(5), retry: Duration::from_secs(1) }
    }
}

/// One partition on one broker.
///
/// It has no role until it is given metadata with its own registration (R4). From then on each newer leader epoch makes it leader
/// or follower, be it learnt from metadata or from an append. A leader that is told of a newer one follows nobody until then.
#[derive(Debug)]
pub struct Replica {
    own: Process,
    /// The newest leader epoch that it knows.
    epoch: i32,
    committed: Committed,
    role: Role,
    /// The leader epoch of the newest image.
    applied_epoch: i32,
    /// Whether that gives it no seat.
    is_seatless: bool,
    /// Those that it has followed and that may not know that this is over.
    deposed: Vec<i32>,
    /// How often it has asked for a successor since it last led and appended something.
    handovers: u32,
}

#[derive(Debug)]
enum Role {
    Unregistered,
    Follower(Follower),
    Leader(Box<Leader>),
}

impl Replica {
    /// As a start finds it (R12).
    pub fn new(own: Process, checkpointed: Committed, log: LogView<'_>) -> Replica {
        assert_eq!(log.durable_end, log.end, "what a start has found is flushed before it is believed");
        let committed =
            Committed { high_watermark: checkpointed.high_watermark.clamp(log.start, log.end), ..checkpointed };
        Replica {
            own,
            epoch: log.epoch_at(log.end - 1),
            committed,
            role: Role::Unregistered,
            applied_epoch: NO_EPOCH,
            is_seatless: false,
            deposed: Vec::new(),
            handovers: 0,
        }
    }

    /// Takes all that an image says at once (R11). Images come in their order, and some may be left out.
    pub fn apply(&mut self, now: Instant, metadata: Metadata<'_>, log: LogView<'_>) {
        let Metadata { image, state, .. } = metadata;
        let mut is_registered = image.incarnation(self.own.broker) == Some(self.own.incarnation);
        if planted!(StaleRegistrationLeads) {
            is_registered = true;
        }
        if !is_registered {
            // Either it is older than this process, or another one has taken its place.
            self.role = Role::Unregistered;
            return;
        }
        self.pass_unclean(state.unclean_epoch, log);
        let is_first = matches!(self.role, Role::Unregistered);
        (self.applied_epoch, self.is_seatless) =
            (state.leader_epoch, state.seats().all(|seat| seat != self.own.broker));
        assert!(!is_first || state.leader_epoch >= self.epoch, "a log has no epoch from after its registration");
        if is_first || state.leader_epoch > self.epoch {
            self.begin_epoch(state.leader_epoch, state.leader);
            if state.leader == self.own.broker {
                self.role = Role::Leader(Box::new(Leader::new(self.own, state.leader_epoch, log.end)));
            }
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.apply(now, metadata, log);
            self.advance(log);
        }
    }

    fn begin_epoch(&mut self, epoch: i32, leader: i32) {
        if let Some(old) = self.leader().filter(|old| ![leader, self.own.broker].contains(old)) {
            self.deposed.retain(|known| *known != old);
            self.deposed.push(old);
        }
        (self.epoch, self.role) = (epoch, Role::Follower(Follower::new(leader)));
    }

    /// R22: what was committed before an unclean election says nothing of the logs after it.
    fn pass_unclean(&mut self, unclean_epoch: i32, log: LogView<'_>) {
        if unclean_epoch > self.committed.unclean_epoch {
            let mut high_watermark = log.start;
            if planted!(HwKeptAcrossUnclean) {
                high_watermark = self.committed.high_watermark;
            }
            self.committed = Committed { high_watermark, unclean_epoch };
        }
    }

    /// The newest leader epoch that it knows: a leader appends in it (R1).
    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Who leads in that epoch, if anybody does.
    pub fn leader(&self) -> Option<i32> {
        match &self.role {
            Role::Unregistered => None,
            Role::Follower(follower) => Some(follower.leader).filter(|leader| *leader != NO_LEADER),
            Role::Leader(_) => Some(self.own.broker),
        }
    }

    /// What it knows to be committed: who waits for all replicas is answered when this has passed its records (R7).
    pub fn committed(&self) -> Committed {
        self.committed
    }

    /// One past the last offset that readers may be shown (R17). `None` without a role, and of a leader that may still be behind what
    /// the one before it has shown: OFFSET_NOT_AVAILABLE.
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

/// The leader's side. A replica that does not lead does nothing here.
impl Replica {
    /// Whether it is the leader.
    pub fn leads(&self) -> bool {
        self.leading().is_some()
    }

    /// Whether it leads, and knows that nobody else can have been elected, or cannot be told so by anybody.
    pub fn takes_produce(&self, now: Instant, contacts: &Contacts) -> bool {
        self.leading().is_some_and(|leader| leader.may_serve(now, contacts))
    }

    /// Whether there are enough in the ISR to commit anything; if not, acks=all is refused with NOT_ENOUGH_REPLICAS.
    pub fn has_enough_replicas(&self) -> bool {
        self.leading().is_some_and(Leader::has_enough_replicas)
    }

    /// Those without whom nothing is committed.
    pub fn awaited(&self) -> impl Iterator<Item = i32> {
        self.leading().into_iter().flat_map(Leader::awaited)
    }

    /// Where the log begins on all of these, and on the ELR (R19).
    pub fn start_on_all(&self, log: LogView<'_>) -> i64 {
        self.leading().map_or(0, |leader| leader.start_on_all(log))
    }

    /// How many records a follower lacks on stable storage; of one that has not answered in this epoch, at least.
    pub fn lag_of(&self, follower: i32, log: LogView<'_>) -> i64 {
        self.leading().map_or(0, |leader| log.end - leader.durable_end_of(follower).unwrap_or(leader.epoch_start))
    }

    /// Whether anything is to be sent or asked if only time passes.
    pub fn is_restless(&self, log: LogView<'_>) -> bool {
        self.leading().is_some_and(|leader| leader.is_restless(self.committed.high_watermark, log))
    }

    /// Its own durable end has moved.
    pub fn on_durable(&mut self, now: Instant, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_durable(now, log);
        }
        self.advance(log);
    }

    /// It has had to refuse a producer because of its own disk.
    pub fn on_hindered(&mut self, now: Instant, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_hindered(now, log);
        }
    }

    /// The offsets that are to go to a follower next, all of one epoch. They are none if it is only to be told where the log ends, and
    /// what is committed.
    pub fn to_send(&self, now: Instant, follower: i32, log: LogView<'_>) -> Option<Range<i64>> {
        self.leading()?.to_send(now, follower, self.committed.high_watermark, log)
    }

    /// The append of what [`Replica::to_send`] has just said, or of as many of its batches as end at `offsets.end`.
    ///
    /// # Panics
    /// If it has not said so.
    pub fn send(&mut self, follower: i32, offsets: Range<i64>, log: LogView<'_>) -> Append {
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader has something to send") };
        leader.send(follower, offsets, self.committed, log)
    }

    /// What was under way to a follower, or from it, may be lost.
    pub fn on_link_broken(&mut self, follower: i32, log: LogView<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.probe_again(follower, log);
        }
    }

    /// Nothing is to be sent to a follower before `until`.
    pub fn rest(&mut self, follower: i32, until: Instant) {
        if let Role::Leader(leader) = &mut self.role {
            leader.rest(follower, until);
        }
    }

    /// Takes what a follower says.
    pub fn on_answer(&mut self, now: Instant, from: Process, answer: &Answer, log: LogView<'_>, patience: Patience) {
        let Role::Leader(leader) = &mut self.role else { return };
        match answer {
            // The epoch stays: the newer one may be its own again, which it takes up only from metadata.
            Answer::Fenced(epoch) if *epoch > self.epoch => self.role = Role::Follower(Follower::new(NO_LEADER)),
            _ => leader.on_answer(now, from, answer, log, patience),
        }
        self.advance(log);
    }

    /// What is to be asked of the controller now. To be called when followers have answered, and some times within
    /// [`Patience::retry`] while any is behind or a request is open.
    pub fn isr_change(&mut self, now: Instant, log: LogView<'_>, patience: Patience) -> Option<IsrChange> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.judge_lateness(now, log, patience);
        // Where all disks are full, leaders would take turns for ever.
        let stay = patience.lag * ((1 << self.handovers.min(LONGEST_STAY)) - 1);
        leader.stays_until.get_or_insert(now + stay);
        if leader.ask_for_successor(now, log, patience) {
            self.handovers = if log.end > leader.epoch_start { 1 } else { self.handovers + 1 };
            leader.stays_until = Some(now + patience.lag);
        }
        let change = leader.isr_change(now, self.committed.high_watermark, log, patience);
        self.advance(log);
        change
    }

    /// The controller has refused that. If it agrees, only the metadata tells (R9).
    pub fn on_isr_change_refused(&mut self, refused: &IsrChange) {
        if let Role::Leader(leader) = &mut self.role {
            leader.withdraw(refused);
        }
    }

    fn leading(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    fn advance(&mut self, log: LogView<'_>) {
        if let Some(end) = self.leading().and_then(|leader| leader.durable_on_all(log)) {
            self.committed.high_watermark = self.committed.high_watermark.max(end);
        }
    }
}

/// The follower's side.
impl Replica {
    /// What is to be done with an append from `leader`. After a change of the log it is to be called again with the same one, until
    /// it is done. Who cannot make the change answers [`Append::refused`].
    pub fn on_append(&mut self, leader: i32, append: &Append, log: LogView<'_>) -> Step {
        let mut is_unregistered = matches!(self.role, Role::Unregistered);
        if planted!(UnregisteredFollows) {
            is_unregistered = false;
        }
        if is_unregistered {
            return Step::Answer(append.refused(message::Hindrance::NotReady));
        }
        let mut is_stale = append.leader_epoch < self.epoch;
        if planted!(ZombieAppend) {
            is_stale = false;
        }
        if is_stale {
            return Step::Answer(Answer::Fenced(self.epoch));
        }
        if append.leader_epoch > self.epoch || matches!(self.role, Role::Unregistered) {
            self.begin_epoch(append.leader_epoch, leader);
        }
        if !planted!(UncleanNotInAppend) {
            self.pass_unclean(append.unclean_epoch, log);
        }
        let Role::Follower(follower) = &mut self.role else { unreachable!("S8: an epoch has one leader") };
        assert_eq!(follower.leader, leader, "S8: an epoch has one leader");
        let mut may_differ = follower.may_differ_in_holes(append, log);
        if planted!(HolesKeptAcrossUnclean) {
            may_differ = false;
        }
        if may_differ {
            // K10. A seat has been through that since, which only an image of this epoch can tell.
            if self.applied_epoch < self.epoch {
                return Step::Answer(append.refused(message::Hindrance::NotReady));
            } else if self.is_seatless {
                return Step::Empty(append.log_start);
            }
        }
        follower.on_append(append, &mut self.committed.high_watermark, log)
    }

    /// Whether it follows a leader, and the newest image has it in the ISR or ELR.
    pub fn follows_with_seat(&self) -> bool {
        !self.leads() && self.leader().is_some() && !self.is_seatless
    }

    /// Whether it has no seat, and none can be on its way: then it may give up what it has. A leader only asks for who has answered in
    /// its epoch.
    pub fn may_give_up_log(&self) -> bool {
        self.is_unknown_to_leaders() && self.applied_epoch == self.epoch
    }

    /// Whether the newest image gives it no seat, and it has promised nothing in the newest epoch.
    pub fn is_unknown_to_leaders(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.has_promised_nothing()) && self.is_seatless
    }

    /// Its log was emptied.
    pub fn on_emptied(&mut self, log: LogView<'_>) {
        self.committed.high_watermark = log.start;
        match &mut self.role {
            Role::Follower(follower) => *follower = Follower::new(follower.leader),
            Role::Unregistered => {}
            Role::Leader(_) => unreachable!("a leader keeps its log"),
        }
    }

    /// What its leader has not been told yet of its durable end. To be called after appends, and when that end has moved.
    pub fn acknowledge(&mut self, log: LogView<'_>) -> Option<(i32, Answer)> {
        let Role::Follower(follower) = &mut self.role else { return None };
        let (start, end) = follower.acknowledge(log)?;
        Some((follower.leader, Answer::Durable(self.epoch, start, end)))
    }

    /// What former leaders are to be told before this broker's next keep-alive, by which they would go on without a controller.
    pub fn fences(&mut self) -> impl Iterator<Item = (i32, Answer)> {
        let epoch = self.epoch;
        self.deposed.drain(..).map(move |leader| (leader, Answer::Fenced(epoch)))
    }
}
