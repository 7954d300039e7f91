//! The controller's steps in the stopping model.

use super::bug::*;
use super::state::{Acks, Answer, Broker, Metadata, Phase, State};
use super::{Action, Cfg};
use crate::brokers::{contains, members, require, spend};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ControllerAction {
    Announce(u8),
    /// Fences a broker that has asked for it, or is down.
    Fence(u8),
    /// Removes the fenced members from the ISR after the echo of the given member (R23).
    Settle(u8),
    /// Commits the leader's request for the flag. With `true`, a parked batch is the reason.
    CommitFlag(bool),
    CommitExpansion(u8),
    /// Commits the leader's withdrawal of its proposals (R9).
    CommitWithdrawal,
    HandOver(u8),
    /// Replaces a leader that cannot write by an ELR member (R24).
    Relieve(u8),
    ElectUncleanly(u8),
    Restart(u8),
    RestartWithoutDisk(u8),
}

impl Cfg {
    pub(super) fn controller_actions(&self, s: &State, out: &mut Vec<Action>) {
        use ControllerAction::*;
        let mut add = |is_allowed: bool, action| out.extend(is_allowed.then_some(Action::Controller(action)));
        add(s.budget.batches + s.budget.faults > 0, CommitFlag(true));
        add(true, CommitFlag(false));
        add(true, CommitWithdrawal);
        for id in members(self.replicas) {
            [Fence, Settle, CommitExpansion].iter().for_each(|action| add(true, action(id)));
            add(self.has_late_announcements, Announce(id));
            add(
                s.budget.moves > 0 || s.metadata.leader.is_some_and(|it| contains(s.metadata.announced, it)),
                HandOver(id),
            );
            add(s.budget.restarts > 0, Restart(id));
            add(s.budget.restarts > 0 && s.budget.faults > 0, RestartWithoutDisk(id));
            add(s.budget.faults > 0, Relieve(id));
            add(s.budget.faults > 0, ElectUncleanly(id));
        }
    }

    pub(super) fn step_controller(&self, s: &mut State, action: ControllerAction) -> Option<()> {
        use ControllerAction::*;
        let before = s.metadata;
        let unfenced = self.replicas & !before.fenced;
        // Replication R9 and R23: only a request with the current epochs commits, and none during a pending removal.
        let requester = before.leader.filter(|_| before.isr & before.fenced == 0).and_then(|leader| {
            s.broker(leader).leadership.filter(|it| it.is_current).map(|leadership| (leader, leadership))
        });
        match action {
            Announce(id) => {
                require(s.broker(id).phase != Phase::Running && s.is_running(id))?;
                s.metadata.announced |= 1 << id;
                return Some(());
            }
            Fence(id) => {
                require(s.broker(id).phase >= Phase::Fencing)?;
                s.metadata.fenced |= 1 << id;
                if before.isr & !s.metadata.fenced != 0 || before.leader.is_none() {
                    return Some(());
                }
                set_leader(&mut s.metadata, None);
            }
            Settle(witness) => {
                require(before.has_pending_removal() && contains(before.isr & unfenced & s.running(), witness))?;
                self.set_isr(&mut s.metadata, before.isr & unfenced);
                if before.leader.is_none_or(|leader| contains(before.fenced, leader)) {
                    set_leader(&mut s.metadata, Some(witness));
                }
            }
            CommitFlag(has_parked_batch) => {
                let (leader, leadership) = requester?;
                require(!before.has_stale_elr && self.is_short(&leadership, s.broker(leader).noticed))?;
                require(!has_parked_batch || s.broker(leader).phase == Phase::Running)?;
                require(has_parked_batch || self.has_uncommitted_acks(s, leader) && !self.has(NO_LATE_FLAG))?;
                s.metadata.has_stale_elr = true;
                self.set_isr(&mut s.metadata, before.isr);
            }
            CommitExpansion(id) => {
                let (_, leadership) = requester?;
                require(contains(leadership.proposed & !leadership.restarted & unfenced, id))?;
                self.set_isr(&mut s.metadata, before.isr | 1 << id);
                s.excuse(|batch| batch.is_sole_copy && self.budget.faults > 0);
            }
            CommitWithdrawal => require(requester?.1.proposed & (before.fenced | requester?.1.restarted) != 0)?,
            HandOver(successor) => {
                let (leader, leadership) = requester?;
                require(successor != leader && contains(before.isr & !before.announced, successor))?;
                require(leadership.have_flushed(leadership.maximal_isr(), s.broker(leader).end))?;
                if !contains(before.announced, leader) {
                    spend(&mut s.budget.moves);
                }
                s.brokers[leader as usize].leadership.as_mut()?.has_handed_over = true;
                set_leader(&mut s.metadata, Some(successor));
            }
            Relieve(successor) => {
                let (leader, _) = requester?;
                require(contains(before.elr & unfenced, successor))?;
                require(!before.has_stale_elr || self.has(SUCCEED_STALE))?;
                begin_fault(s);
                s.brokers[leader as usize].leadership.as_mut()?.has_handed_over = true;
                self.elect_alone(&mut s.metadata, successor);
            }
            ElectUncleanly(winner) => {
                let eligible = before.elr & unfenced;
                require(before.leader.is_none() && contains(unfenced, winner))?;
                require(eligible == 0 || contains(eligible, winner) || self.has(UNCLEAN_ANY))?;
                begin_fault(s);
                s.excuse(|batch| batch.acks == Acks::One || eligible == 0);
                if !contains(eligible, winner) {
                    s.metadata.isr = 0;
                    s.metadata.elr = 0;
                }
                self.elect_alone(&mut s.metadata, winner);
            }
            Restart(id) | RestartWithoutDisk(id) => {
                require(!s.is_running(id) && contains(before.fenced, id) && !before.has_pending_removal())?;
                if action == RestartWithoutDisk(id) {
                    self.lose_disk(s, id);
                }
                self.register(s, id);
            }
        }
        self.elect_cleanly(&mut s.metadata);
        let has_restarted = matches!(action, Restart(_) | RestartWithoutDisk(_));
        if !has_restarted || partition_of(s.metadata) != partition_of(before) {
            s.leaderships().for_each(|it| it.is_current = false);
        }
        if let Restart(id) | RestartWithoutDisk(id) = action {
            self.apply_image(s, id);
        }
        Some(())
    }

    fn has_uncommitted_acks(&self, s: &State, leader: u8) -> bool {
        let committed_end = s.broker(leader).leadership.map_or(0, |it| it.min_end_to_join);
        let mut batches = s.batches.iter().flatten();
        batches.any(|it| it.leader == leader && it.answer == Answer::Acknowledged && it.offset >= committed_end)
    }

    fn register(&self, s: &mut State, id: u8) {
        spend(&mut s.budget.restarts);
        s.metadata.fenced &= !(1 << id);
        s.metadata.announced &= !(1 << id);
        for broker in &mut s.brokers {
            match &mut broker.leadership {
                Some(leadership) => leadership.restarted |= 1 << id,
                None => broker.forget(1 << id),
            }
        }
        s.brokers[id as usize].phase = Phase::Running;
    }

    /// Replication R14, and the last clause of G3.
    fn lose_disk(&self, s: &mut State, id: u8) {
        begin_fault(s);
        s.excuse(|batch| batch.acks == Acks::One);
        s.brokers[id as usize] = Broker::default();
        s.metadata.isr &= !(1 << id);
        s.metadata.elr &= !(1 << id);
        s.metadata.has_stale_elr &= s.metadata.isr != 0 || self.has(KEEP_FLAG);
    }

    /// Replication R15, and G3.
    fn set_isr(&self, metadata: &mut Metadata, isr: u8) {
        metadata.elr = if self.is_below_min(isr) { (metadata.isr | metadata.elr) & !isr } else { 0 };
        metadata.isr = isr;
        let staying = if self.has(CLEAR_EARLY) { isr } else { isr & !metadata.announced };
        metadata.has_stale_elr &= self.is_below_min(staying);
    }

    /// Returns the replicas that may win a clean election once they are unfenced (R16, G4).
    pub(super) fn cleanly_electable(&self, metadata: &Metadata) -> u8 {
        if metadata.has_stale_elr && !self.has(ELECT_STALE) { metadata.isr } else { metadata.isr | metadata.elr }
    }

    fn elect_cleanly(&self, metadata: &mut Metadata) {
        let candidates = self.cleanly_electable(metadata) & !metadata.fenced;
        let winner = members(candidates).min_by_key(|id| !contains(metadata.isr, *id));
        if let (None, Some(winner)) = (metadata.leader, winner) {
            self.elect_alone(metadata, winner);
        }
    }

    fn elect_alone(&self, metadata: &mut Metadata, winner: u8) {
        self.set_isr(metadata, 1 << winner);
        set_leader(metadata, Some(winner));
    }
}

pub fn begin_fault(s: &mut State) {
    spend(&mut s.budget.faults);
    s.has_had_fault = true;
}

fn set_leader(metadata: &mut Metadata, leader: Option<u8>) {
    metadata.leader = leader;
    metadata.leader_epoch += 1;
}

/// Returns the fields of the partition's record.
fn partition_of(metadata: Metadata) -> Metadata {
    Metadata { fenced: 0, announced: 0, ..metadata }
}
