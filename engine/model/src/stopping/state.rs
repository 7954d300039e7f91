//! The states of the stopping model.

use std::fmt;

use super::Cfg;
use crate::brokers::{contains, members, set_of};

/// Includes the batch with which a liveness property probes the leader.
const MAX_BATCHES: usize = 3;

/// How many more times each kind of action may happen.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Budget {
    pub batches: u8,
    pub stops: u8,
    pub restarts: u8,
    /// Handovers of a leader that is not stopping.
    pub moves: u8,
    /// Crashes, lost disks, unclean elections, and leaders that cannot write.
    pub faults: u8,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Acks {
    One,
    All,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Answer {
    Waiting,
    /// The response reports success, but has not left the node.
    Unsent,
    Acknowledged,
    /// The producer got an error or no response.
    Failed,
}

/// A producer's batch that a leader has appended.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub struct Batch {
    pub acks: Acks,
    pub leader: u8,
    pub offset: u8,
    pub answer: Answer,
    /// True if the leader appended the batch as the only member of an ISR below its minimum, and no follower has
    /// joined.
    pub is_sole_copy: bool,
    /// True if a fault has happened that may lose the batch.
    pub is_excused: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Metadata {
    pub leader: Option<u8>,
    pub leader_epoch: u8,
    pub isr: u8,
    pub elr: u8,
    pub has_stale_elr: bool,
    pub fenced: u8,
    /// The brokers with the condition `Stopping`.
    pub announced: u8,
}

impl Metadata {
    /// Replication R23.
    pub fn has_pending_removal(&self) -> bool {
        self.isr & self.fenced != 0 && self.isr & !self.fenced != 0
    }
}

/// The steps of a stop, in their order.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, PartialOrd)]
pub enum Phase {
    #[default]
    Running,
    /// A leader has stopped its producers, and waits for its running followers.
    Draining,
    GivingNotice,
    Fencing,
    GivingFinalNotice,
    Down,
}

/// The state of a replica that leads in its own view.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Leadership {
    /// True while the applied partition epoch is the newest. Only the controller's checks depend on this flag.
    pub is_current: bool,
    pub isr: u8,
    pub elr: u8,
    pub has_stale_elr: bool,
    /// The followers whose announcement the image shows.
    pub announced: u8,
    /// The brokers that have restarted since the image. The leader has no link to their new incarnation.
    pub restarted: u8,
    pub proposed: u8,
    /// The followers outside the ISR that have answered the leader.
    pub answered: u8,
    /// For each notice, the offset that the maximal ISR must flush before the confirmation.
    pub targets: [u8; 3],
    pub durable_ends: [u8; 3],
    /// The greater of the HW and the epoch start (R10).
    pub min_end_to_join: u8,
    /// True if the leader has paused its producers and requested the election of a successor.
    pub has_handed_over: bool,
}

impl Leadership {
    pub fn maximal_isr(&self) -> u8 {
        self.isr | self.proposed
    }

    pub fn have_flushed(&self, set: u8, end: u8) -> bool {
        members(set).all(|id| self.durable_ends[id as usize] >= end)
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Broker {
    pub phase: Phase,
    /// Indices into [`State::batches`]. Entries from `end` on are 0.
    pub log: [u8; MAX_BATCHES],
    pub end: u8,
    /// The newest leader epoch that the broker knows, from metadata or an append.
    pub epoch: u8,
    pub leadership: Option<Leadership>,
    /// The brokers whose notice this process remembers (G8).
    pub noticed: u8,
    pub finally_noticed: u8,
    /// True if the broker's image makes it skip its notices, which only planted bugs do.
    pub skips_notices: bool,
    /// The leader epoch of the broker's image, if that shows the broker in the ISR. See `Cfg::checks_image`.
    pub isr_epoch: Option<u8>,
}

impl Broker {
    /// Forgets the notices of the `restarted` brokers, which count only for their earlier incarnations.
    pub fn forget(&mut self, restarted: u8) {
        self.noticed &= !restarted;
        self.finally_noticed &= !restarted;
    }

    pub fn records(&self) -> &[u8] {
        &self.log[..self.end as usize]
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    pub metadata: Metadata,
    pub brokers: [Broker; 3],
    /// In the order of their appends.
    pub batches: [Option<Batch>; MAX_BATCHES],
    pub has_had_fault: bool,
    pub budget: Budget,
}

impl State {
    pub fn new(cfg: &Cfg) -> State {
        let elr = if cfg.is_below_min(cfg.isr) { cfg.replicas & !cfg.isr & !cfg.down } else { 0 };
        let metadata = Metadata { leader: Some(0), isr: cfg.isr, elr, fenced: cfg.down, ..Metadata::default() };
        let mut s = State { metadata, budget: cfg.budget, ..State::default() };
        s.brokers[0].leadership = Some(Leadership { is_current: true, isr: cfg.isr, elr, ..Leadership::default() });
        members(!cfg.replicas | cfg.down).for_each(|id| s.brokers[id as usize].phase = Phase::Down);
        members(s.running()).for_each(|id| cfg.note_membership(&metadata, id, &mut s.brokers[id as usize]));
        s
    }

    pub fn broker(&self, id: u8) -> &Broker {
        &self.brokers[id as usize]
    }

    /// Returns false if no continuation can violate an invariant: no batch can be appended, and every batch has been
    /// acknowledged and is on every replica.
    pub fn can_still_fail(&self, cfg: &Cfg) -> bool {
        let has_producers = self.budget.restarts > 0 || self.brokers.iter().any(|it| it.phase == Phase::Running);
        let is_safe = |index: u8| members(cfg.replicas).all(|id| self.broker(id).records().contains(&index));
        let mut batches = (0..).zip(self.batches.iter().flatten());
        self.budget.batches > 0 && has_producers
            || self.budget.faults > 0
            || batches.any(|(index, batch)| batch.answer != Answer::Acknowledged || !is_safe(index))
    }

    pub fn running(&self) -> u8 {
        set_of(|id| self.broker(id).phase != Phase::Down)
    }

    pub fn is_running(&self, id: u8) -> bool {
        contains(self.running(), id)
    }

    pub fn leaderships(&mut self) -> impl Iterator<Item = &mut Leadership> {
        self.brokers.iter_mut().flat_map(|it| &mut it.leadership)
    }

    pub fn has_batch(&self, leader: u8, answer: Answer) -> bool {
        self.batches.iter().flatten().any(|it| it.leader == leader && it.answer == answer)
    }

    pub fn batches_of(&mut self, leader: u8, answer: Answer) -> impl Iterator<Item = &mut Batch> {
        self.batches.iter_mut().flatten().filter(move |it| it.leader == leader && it.answer == answer)
    }

    pub fn excuse(&mut self, may_be_lost: impl Fn(&Batch) -> bool) {
        self.batches.iter_mut().flatten().for_each(|batch| batch.is_excused |= may_be_lost(batch));
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metadata { leader, leader_epoch, isr, elr, has_stale_elr, fenced, .. } = self.metadata;
        write!(f, "e{leader_epoch} {leader:?} isr {isr:03b} elr {elr:03b} flag {has_stale_elr} fenced {fenced:03b}")?;
        for (id, broker) in self.brokers.iter().enumerate() {
            write!(f, " | {id}: {:?} e{} {:?}", broker.phase, broker.epoch, broker.records())?;
            if let Some(Leadership { isr, proposed, .. }) = broker.leadership {
                write!(f, " leads isr {isr:03b} proposed {proposed:03b} noticed {:03b}", broker.noticed)?;
            }
        }
        self.batches.iter().flatten().try_for_each(|batch| write!(f, " | acks={:?} {:?}", batch.acks, batch.answer))
    }
}
