//! The invariants and liveness properties of the handover model.
//!
//! A liveness property injects one lasting fault into a state, runs the remaining processes in a fixed fair order until
//! nothing changes, and then writes a batch. Only a hung leader may need the timeout of H7.

use stateright::Property;

use super::Cfg;
use super::spec::Action::{ApplyImage, Controller, Leader};
use super::spec::ControllerAction::*;
use super::spec::LeaderAction::*;
use super::spec::{Acks, Action, Answer, Batch, MoveKind, State};
use crate::brokers::{BROKERS, contains, members};

pub fn all(cfg: &Cfg) -> Vec<Property<Cfg>> {
    let mut properties = vec![
        Property::always("acks=all is never lost", |_, s| acks_all_is_never_lost(s)),
        Property::always("acks=1 is lost only by force", |_, s| acks_one_is_lost_only_by_force(s)),
        Property::always("no failed batch survives", |_, s| no_failed_batch_survives(s)),
    ];
    if cfg.budget.shrinks + cfg.budget.removals == 0 && !cfg.move_kinds.contains(&MoveKind::Removal) {
        properties.push(Property::always("a move keeps the minimum ISR size", |cfg: &Cfg, s: &State| {
            s.metadata.isr.count_ones() >= cfg.min_isr
        }));
    }
    if cfg.liveness {
        properties.extend([
            Property::always("a move completes", move_completes),
            Property::always("writes resume beside a stuck follower", writes_resume_beside_stuck_follower),
            Property::always("writes resume after a dead successor", writes_resume_after_dead_successor),
            Property::always("writes resume without a quorum", writes_resume_without_quorum),
            Property::always("a hung leader is replaced", hung_leader_is_replaced),
        ]);
    }
    properties
}

fn batches_with(s: &State, answer: Answer) -> impl Iterator<Item = (u8, Batch)> {
    (0..).zip(s.batches).filter_map(move |(index, batch)| Some((index, batch.filter(|it| it.answer == answer)?)))
}

/// Every ISR member has every batch that was acknowledged with `acks=all`, whatever the faults.
fn acks_all_is_never_lost(s: &State) -> bool {
    batches_with(s, Answer::Acknowledged)
        .filter(|(_, batch)| batch.acks == Acks::All)
        .all(|(index, _)| members(s.metadata.isr).all(|id| s.replica(id).records().contains(&index)))
}

/// The elected leader has every batch that was acknowledged with `acks=1`, unless a forced election has deposed the
/// broker that acknowledged the batch. The batch thus also survives a successor that dies right after its election.
fn acks_one_is_lost_only_by_force(s: &State) -> bool {
    batches_with(s, Answer::Acknowledged)
        .filter(|(_, batch)| batch.acks == Acks::One && !contains(s.forced_out, batch.leader))
        .all(|(index, _)| s.replica(s.metadata.leader).records().contains(&index))
}

/// The elected leader has no batch that got an error, so a retry writes no duplicate. Two faults are exempt: a forced
/// election has deposed the batch's leader, or that leader lost its lease and appended the batch after its request.
fn no_failed_batch_survives(s: &State) -> bool {
    batches_with(s, Answer::Failed)
        .filter(|(_, batch)| !contains(s.forced_out, batch.leader) && !batch.follows_withdrawal)
        .all(|(index, _)| !s.replica(s.metadata.leader).records().contains(&index))
}

fn move_completes(cfg: &Cfg, s: &State) -> bool {
    Recovery::new(cfg, s, 0).completes_move()
}

/// The follower still sends heartbeats, and the lag timeout never fires. The move ends too, unless it is required and
/// the ISR cannot spare the follower. A successor that is elected nevertheless is the subject of the next property.
fn writes_resume_beside_stuck_follower(cfg: &Cfg, s: &State) -> bool {
    let followers = if s.metadata.successor.is_some() { s.metadata.isr & !(1 << s.metadata.leader) } else { 0 };
    members(followers).all(|stuck| {
        let mut recovery = Recovery { has_lag_timeout: false, ..Recovery::new(cfg, s, 1 << stuck) };
        recovery.settle();
        let metadata = recovery.state.metadata;
        let may_wait = metadata.pending_move != Some(MoveKind::Optional) && metadata.isr.count_ones() <= cfg.min_isr;
        metadata.leader == stuck || (metadata.pending_move.is_none() || may_wait) && recovery.accepts_write(Acks::One)
    })
}

/// The controller may fence the successor first, or elect it first if the leader has sent its request.
fn writes_resume_after_dead_successor(cfg: &Cfg, s: &State) -> bool {
    let Some(successor) = s.metadata.successor else { return true };
    // A reassignment may leave the successor as the only ISR member. Its death then takes the partition offline.
    let elected = cfg.step(s, Controller(CommitElection)).filter(|it| it.metadata.isr != 1 << successor);
    std::iter::once(*s).chain(elected).all(|s| {
        let mut recovery = Recovery::new(cfg, &s, 1 << successor);
        for id in BROKERS {
            if recovery.state.metadata.leader == successor {
                recovery.attempt(Controller(FailOver(id)));
            }
        }
        recovery.attempt(Controller(FenceFollower(successor)));
        recovery.completes_move()
    })
}

/// The brokers stay alive. They get no more metadata, unless some of them know a newer leader epoch than the others:
/// like any election, a handover needs its record to reach the new leader.
fn writes_resume_without_quorum(cfg: &Cfg, s: &State) -> bool {
    let mut recovery = Recovery { cfg, state: *s, running: 0b111, has_quorum: false, has_lag_timeout: false };
    if s.replicas.iter().any(|it| it.epoch != s.replica(0).epoch) {
        BROKERS.into_iter().for_each(|id| recovery.attempt(ApplyImage(id)));
    }
    recovery.settle();
    recovery.accepts_write(Acks::One)
}

/// The leader still sends heartbeats, so the controller does not fence it. An optional move is cancelled instead.
fn hung_leader_is_replaced(cfg: &Cfg, s: &State) -> bool {
    let hung = 1 << s.metadata.leader;
    let Some(kind) = s.metadata.pending_move.filter(|_| s.metadata.isr != hung) else { return true };
    let mut recovery = Recovery::new(cfg, s, hung);
    BROKERS.into_iter().for_each(|id| recovery.attempt(Controller(NominateAgain(id))));
    recovery.attempt(Controller(TimeOut));
    if kind == MoveKind::Optional { recovery.state.metadata.successor.is_none() } else { recovery.completes_move() }
}

/// A deterministic continuation of a state, without new faults or moves.
struct Recovery<'a> {
    cfg: &'a Cfg,
    state: State,
    /// The brokers that take steps.
    running: u8,
    has_quorum: bool,
    has_lag_timeout: bool,
}

impl<'a> Recovery<'a> {
    fn new(cfg: &'a Cfg, s: &State, stopped: u8) -> Self {
        Recovery { cfg, state: *s, running: !(stopped | s.metadata.fenced), has_quorum: true, has_lag_timeout: true }
    }

    fn attempt(&mut self, action: Action) {
        if let Some(next) = self.cfg.step(&self.state, action) {
            self.state = next;
        }
    }

    /// Runs all processes until the state stops changing.
    fn settle(&mut self) {
        loop {
            let before = self.state;
            for id in members(self.running) {
                if self.has_quorum {
                    self.attempt(Controller(NominateAgain(id)));
                    self.attempt(ApplyImage(id));
                }
                self.run_leader(id);
            }
            if self.state == before {
                return;
            }
        }
    }

    fn run_leader(&mut self, id: u8) {
        let Some(leadership) = self.state.replica(id).leadership else { return };
        self.attempt(Leader(id, if self.has_quorum { RegainLease } else { LoseLease }));
        self.replicate(id);
        self.attempt(Leader(id, PauseAgain));
        for stopped in members(leadership.awaited() & !self.running) {
            self.handle_stopped_follower(id, stopped);
        }
        if self.has_quorum {
            self.attempt(Leader(id, RequestElection));
            self.attempt(Controller(CommitElection));
        }
    }

    /// Removes the follower by the first rule that allows it, or else resumes the producers (H10, H11).
    fn handle_stopped_follower(&mut self, leader: u8, stopped: u8) {
        self.attempt(Leader(leader, EndTrials));
        if self.has_lag_timeout {
            self.attempt(Controller(CommitShrink(stopped)));
        }
        self.attempt(Controller(CommitStalledRemoval(stopped)));
        let Some(leadership) = self.state.replica(leader).leadership else { return };
        let is_stalled = contains(leadership.behind() & self.state.metadata.isr, stopped);
        if is_stalled {
            self.attempt(Leader(leader, Resume));
        }
        if is_stalled || contains(leadership.proposed, stopped) {
            self.attempt(Controller(CommitSameIsr));
        }
    }

    fn replicate(&mut self, leader: u8) {
        self.attempt(Leader(leader, Flush));
        members(self.running & !(1 << leader)).for_each(|id| self.attempt(Leader(leader, Replicate(id))));
    }

    /// Returns true if writes resume, and the move ends or has no possible successor.
    fn completes_move(mut self) -> bool {
        self.settle();
        let metadata = self.state.metadata;
        (metadata.pending_move.is_none() || metadata.isr == 1 << metadata.leader) && self.accepts_write(Acks::All)
    }

    fn accepts_write(mut self, acks: Acks) -> bool {
        let Some(leader) = members(self.running).find(|id| self.state.replica(*id).leadership.is_some()) else {
            return false;
        };
        let index = self.state.batch_count as usize;
        self.attempt(Leader(leader, Append(acks)));
        self.replicate(leader);
        self.state.batches[index].is_some_and(|batch| batch.answer == Answer::Acknowledged)
    }
}
