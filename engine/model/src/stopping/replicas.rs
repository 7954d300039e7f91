//! The brokers' steps in the stopping model.

use super::bug::*;
use super::controller::begin_fault;
use super::state::{Acks, Answer, Batch, Broker, Leadership, Metadata, Phase, State};
use super::{Action, Cfg};
use crate::brokers::{contains, members, require, spend};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BrokerAction {
    ApplyImage,
    Append(Acks),
    /// The leader gets an answer from the given follower, which has copied up to that many batches.
    Replicate(u8, u8),
    Propose(u8),
    /// The leader receives the notice of the given broker. A follower receives it with [`BrokerAction::Advance`].
    ReceiveNotice(u8),
    SendResponses,
    /// With `true`, the announcement commits at once.
    BeginStop(bool),
    /// Enters the next [`Phase`] of the stop.
    Advance,
    Crash,
}

impl Cfg {
    pub(super) fn broker_actions(&self, s: &State, out: &mut Vec<Action>) {
        use BrokerAction::*;
        for id in members(s.running()) {
            let mut add = |is_allowed: bool, action| out.extend(is_allowed.then_some(Action::Broker(id, action)));
            // A follower's image matters only if it decides about the follower's notices or answers.
            let may_lead = s.broker(id).leadership.is_some() || s.metadata.leader == Some(id);
            add(may_lead || self.checks_image || self.has(ONLY_IN_ISR | UNLESS_REMOVED), ApplyImage);
            add(true, Advance);
            add(self.has_slow_responses, SendResponses);
            // Broker 2 mirrors broker 1 until either has stopped.
            let is_mirror =
                id == 2 && self.isr == 0b111 && s.broker(1).phase == Phase::Running && self.budget.restarts == 0;
            [false, true].into_iter().for_each(|it| add(s.budget.stops > 0 && !is_mirror, BeginStop(it)));
            add(s.budget.faults > 0, Crash);
            let Some(leadership) = s.broker(id).leadership else { continue };
            self.acks.iter().for_each(|acks| add(s.budget.batches > 0, Append(*acks)));
            for follower in members(self.replicas & !(1 << id)) {
                add(true, Replicate(follower, 1));
                add(!contains(leadership.isr, follower), Replicate(follower, 0));
                add(true, Propose(follower));
                add(true, ReceiveNotice(follower));
            }
        }
    }

    pub(super) fn step_broker(&self, s: &mut State, id: u8, action: BrokerAction) -> Option<()> {
        use BrokerAction::*;
        require(s.is_running(id))?;
        match action {
            ApplyImage => self.apply_image(s, id),
            Append(acks) => self.append(s, id, acks)?,
            Replicate(follower, count) => self.replicate(s, id, follower, count)?,
            Propose(follower) => self.propose(s, id, follower)?,
            ReceiveNotice(sender) => self.receive_notice(s, id, sender)?,
            SendResponses => s.batches_of(id, Answer::Unsent).for_each(|batch| batch.answer = Answer::Acknowledged),
            BeginStop(is_announced) => {
                require(s.broker(id).phase == Phase::Running)?;
                spend(&mut s.budget.stops);
                s.metadata.announced |= u8::from(is_announced) << id;
                let broker = &mut s.brokers[id as usize];
                broker.phase = if broker.leadership.is_some() { Phase::Draining } else { Phase::GivingNotice };
            }
            Advance => self.advance(s, id)?,
            Crash => {
                begin_fault(s);
                exit(s, id);
            }
        }
        self.answer_batches(s, id);
        Some(())
    }

    /// G1.
    pub(super) fn is_short(&self, leadership: &Leadership, noticed: u8) -> bool {
        let stopping = leadership.announced | if self.has(IGNORE_NOTICE) { 0 } else { noticed };
        if self.has(COUNT_SINGLY) && stopping != 0 {
            return members(stopping).any(|id| self.is_below_min(leadership.isr & !(1 << id)));
        }
        self.is_below_min(leadership.isr & !stopping)
    }

    /// G2 and G6.
    fn accepts(&self, broker: &Broker, acks: Acks) -> bool {
        let Some(leadership) = &broker.leadership else { return false };
        let is_closed = broker.phase >= Phase::Draining
            || leadership.has_handed_over
            || leadership.maximal_isr() & broker.finally_noticed != 0 && !self.has(APPEND_AFTER_FINAL);
        let may_have_lost_flag =
            leadership.proposed != 0 && leadership.maximal_isr() & broker.noticed != 0 && !self.has(STALE_FLAG);
        let is_allowed_if_short = match acks {
            Acks::One => leadership.has_stale_elr && !may_have_lost_flag || self.has(NO_FLAG),
            Acks::All => self.has(APPEND_ALL) && !self.is_below_min(leadership.isr),
        };
        !is_closed && (!self.is_short(leadership, broker.noticed) || is_allowed_if_short)
    }

    fn append(&self, s: &mut State, id: u8, acks: Acks) -> Option<()> {
        let index = s.batches.iter().position(Option::is_none)?;
        let broker = &mut s.brokers[id as usize];
        require(self.accepts(broker, acks))?;
        let leadership = broker.leadership.as_mut()?;
        spend(&mut s.budget.batches);
        s.batches[index] = Some(Batch {
            acks,
            leader: id,
            offset: broker.end,
            answer: Answer::Waiting,
            is_sole_copy: self.budget.faults > 0 && leadership.maximal_isr() == 1 << id && self.min_isr > 1,
            is_excused: false,
        });
        broker.log[broker.end as usize] = index as u8;
        broker.end += 1;
        leadership.durable_ends[id as usize] = broker.end;
        Some(())
    }

    /// Advances the HW (R7), and answers the waiting batches. Below the minimum, those with `acks=all` fail.
    fn answer_batches(&self, s: &mut State, id: u8) {
        let Broker { leadership: Some(leadership), noticed, .. } = &mut s.brokers[id as usize] else { return };
        let is_below_min = self.is_below_min(leadership.isr);
        let flushed_end = members(leadership.maximal_isr()).map(|it| leadership.durable_ends[it as usize]).min();
        let committed_end = if is_below_min { 0 } else { flushed_end.unwrap_or(0) };
        leadership.min_end_to_join = leadership.min_end_to_join.max(committed_end);
        if !self.has(IGNORE_NOTICE) {
            leadership.announced &= !*noticed;
        }
        for batch in s.batches_of(id, Answer::Waiting) {
            if batch.acks == Acks::One || batch.offset < committed_end {
                batch.answer = if self.has_slow_responses { Answer::Unsent } else { Answer::Acknowledged };
            } else if is_below_min {
                batch.answer = Answer::Failed;
            }
        }
    }

    /// Truncates the follower's log where it diverges (R4 to R6), and copies up to `count` batches. A leader
    /// that has missed the follower's notice gets it now (G8).
    fn replicate(&self, s: &mut State, leader_id: u8, id: u8, count: u8) -> Option<()> {
        let leader = *s.broker(leader_id);
        let follower = *s.broker(id);
        let mut leadership = leader.leadership?;
        require(s.is_running(id) && !contains(leadership.restarted, id))?;
        if leader.epoch < follower.epoch {
            step_down(s, leader_id);
            return Some(());
        }
        require(
            !self.checks_image || follower.phase < Phase::GivingNotice || follower.isr_epoch == Some(leader.epoch),
        )?;
        step_down(s, id);
        let matched = leader.records().iter().zip(follower.records()).take_while(|(a, b)| a == b).count();
        let end = leader.end.min(matched as u8 + count);
        let mut log = leader.log;
        log[end as usize..].fill(0);
        s.brokers[id as usize] = Broker { log, end, epoch: leader.epoch, ..*s.broker(id) };
        leadership.answered |= 1 << id & !leadership.isr;
        leadership.durable_ends[id as usize] = end;
        s.brokers[leader_id as usize].leadership = Some(leadership);
        if follower.phase >= Phase::Fencing && !follower.skips_notices && !self.checks_image && !self.has(NOTICE_ONCE) {
            s.brokers[leader_id as usize].noticed |= 1 << id;
        }
        Some(())
    }

    /// Replication R10, and G9.
    fn propose(&self, s: &mut State, id: u8, follower: u8) -> Option<()> {
        let Broker { phase, end, noticed, .. } = *s.broker(id);
        let leadership = s.brokers[id as usize].leadership.as_mut().filter(|it| !it.has_handed_over)?;
        require(contains(leadership.answered & !s.metadata.fenced, follower))?;
        require(!contains(noticed, follower) || self.has(JOIN_AFTER_NOTICE))?;
        require(leadership.maximal_isr() & noticed == 0 || self.has(JOIN_BESIDE_NOTICE))?;
        let has_whole_log = leadership.have_flushed(1 << follower, end);
        require(
            phase == Phase::Running
                || self.has(JOIN_BEHIND) && !has_whole_log
                || self.has(JOIN_STOPPING) && has_whole_log,
        )?;
        require(leadership.have_flushed(1 << follower, leadership.min_end_to_join))?;
        leadership.proposed |= 1 << follower;
        Some(())
    }

    /// G5 and G6, on a leader.
    fn receive_notice(&self, s: &mut State, id: u8, sender: u8) -> Option<()> {
        let Broker { phase, skips_notices, .. } = *s.broker(sender);
        let leader = &mut s.brokers[id as usize];
        let leadership = leader.leadership.as_mut()?;
        require(!skips_notices && !contains(leadership.restarted, sender))?;
        if phase == Phase::GivingFinalNotice {
            leader.noticed |= 1 << sender;
            leader.finally_noticed |= 1 << sender;
            return Some(());
        }
        require(phase == Phase::GivingNotice && !contains(leader.noticed, sender))?;
        leader.noticed |= 1 << sender;
        if self.is_short(leadership, leader.noticed) && !self.has(CONFIRM_AT_ONCE) {
            leadership.targets[sender as usize] = leader.end;
        }
        Some(())
    }

    /// Succeeds if every other running replica confirms the notice that `sender` is giving (G5, G6, G8).
    fn confirm_notice(&self, s: &mut State, sender: u8) -> Option<()> {
        let is_final = s.broker(sender).phase == Phase::GivingFinalNotice;
        let running = s.running();
        let recipients = if s.broker(sender).skips_notices { 0 } else { running & !(1 << sender) };
        for id in members(recipients) {
            let broker = &mut s.brokers[id as usize];
            match &mut broker.leadership {
                None if self.has(if is_final { FINAL_TO_LEADER } else { NOTICE_TO_LEADER }) => {}
                None => {
                    broker.noticed |= 1 << sender;
                    broker.finally_noticed |= u8::from(is_final) << sender;
                }
                Some(leadership) if contains(leadership.restarted, sender) => {}
                Some(leadership) if is_final => {
                    require(contains(broker.finally_noticed, sender))?;
                    require(leadership.have_flushed(leadership.maximal_isr() & 1 << sender, broker.end))?;
                }
                Some(leadership) => {
                    let awaited = match self.bugs {
                        AWAIT_SENDER => 1 << sender,
                        AWAIT_EXITED => leadership.maximal_isr(),
                        _ => leadership.maximal_isr() & running & !leadership.restarted,
                    };
                    let target = std::mem::take(&mut leadership.targets[sender as usize]);
                    require(contains(broker.noticed, sender) && leadership.have_flushed(awaited, target))?;
                }
            }
        }
        Some(())
    }

    fn advance(&self, s: &mut State, id: u8) -> Option<()> {
        let broker = *s.broker(id);
        let next = match broker.phase {
            Phase::Running | Phase::Down => return None,
            Phase::Draining => {
                let is_drained = |it: Leadership| {
                    it.have_flushed((it.maximal_isr() | it.elr) & s.running() & !it.restarted, broker.end)
                };
                require(broker.leadership.is_none_or(is_drained))?;
                Phase::GivingNotice
            }
            Phase::GivingNotice => {
                self.confirm_notice(s, id)?;
                Phase::Fencing
            }
            Phase::Fencing => Phase::GivingFinalNotice,
            Phase::GivingFinalNotice => {
                if !self.has(NO_FINAL) {
                    self.confirm_notice(s, id)?;
                }
                require(!s.has_batch(id, Answer::Unsent) || self.has(DROP_RESPONSES))?;
                exit(s, id);
                Phase::Down
            }
        };
        s.brokers[id as usize].phase = next;
        Some(())
    }

    /// Notes whether the image of broker `id` shows it in the ISR, in the runs that depend on that.
    pub(super) fn note_membership(&self, metadata: &Metadata, id: u8, broker: &mut Broker) {
        let is_member = contains(metadata.isr, id);
        broker.isr_epoch = (is_member && self.checks_image).then_some(metadata.leader_epoch);
        broker.skips_notices =
            !is_member && (self.has(ONLY_IN_ISR) || self.has(UNLESS_REMOVED) && contains(metadata.fenced, id));
    }

    pub(super) fn apply_image(&self, s: &mut State, id: u8) {
        let metadata = s.metadata;
        let is_leader = metadata.leader == Some(id);
        if !is_leader || metadata.leader_epoch > s.broker(id).epoch {
            step_down(s, id);
        }
        let broker = &mut s.brokers[id as usize];
        broker.epoch = metadata.leader_epoch;
        self.note_membership(&metadata, id, broker);
        if !is_leader {
            return;
        }
        let mut old = broker.leadership.unwrap_or(Leadership { min_end_to_join: broker.end, ..Leadership::default() });
        // Replication R8: a follower's answers count only for its incarnation.
        for restarted in members(old.restarted) {
            old.durable_ends[restarted as usize] = 0;
            old.targets[restarted as usize] = 0;
        }
        old.durable_ends[id as usize] = broker.end;
        broker.forget(old.restarted);
        broker.leadership = Some(Leadership {
            is_current: true,
            isr: metadata.isr,
            elr: metadata.elr,
            has_stale_elr: metadata.has_stale_elr,
            announced: metadata.announced & !(1 << id),
            // A proposal counts until the next partition epoch (R9), and names the incarnation.
            proposed: if old.is_current { old.proposed & !old.restarted } else { 0 },
            restarted: 0,
            answered: old.answered & !old.restarted & !metadata.isr,
            ..old
        });
    }
}

fn step_down(s: &mut State, id: u8) {
    let broker = &mut s.brokers[id as usize];
    if let Some(leadership) = broker.leadership.take() {
        broker.forget(leadership.restarted);
    }
    s.batches_of(id, Answer::Waiting).for_each(|batch| batch.answer = Answer::Failed);
}

fn exit(s: &mut State, id: u8) {
    step_down(s, id);
    s.batches_of(id, Answer::Unsent).for_each(|batch| batch.answer = Answer::Failed);
    let broker = &mut s.brokers[id as usize];
    *broker = Broker { phase: Phase::Down, log: broker.log, end: broker.end, ..Broker::default() };
}
