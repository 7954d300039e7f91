//! The states and actions of the handover model.

use std::fmt;

use super::Cfg;
use super::bug::*;
use crate::brokers::{BROKERS, contains, members, require, set_of, spend};

/// Includes the batch with which a liveness property probes the leader.
const MAX_BATCHES: usize = 4;

/// How many more times each kind of action may happen.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Budget {
    pub batches: u8,
    pub moves: u8,
    pub failovers: u8,
    /// Shrinks of the ISR, and fencings of followers.
    pub shrinks: u8,
    /// Reassignments that remove a follower.
    pub removals: u8,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum MoveKind {
    /// A preferred election or a balancing move.
    Optional,
    /// A drain, a shutdown or a degradation.
    Required,
    /// A reassignment that removes the leader.
    Removal,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Acks {
    /// Stands for every append that is never parked (H4).
    Zero,
    One,
    All,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Answer {
    Waiting,
    Acknowledged,
    Failed,
}

/// A client batch that a leader has appended.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub struct Batch {
    pub acks: Acks,
    pub leader: u8,
    offset: u8,
    pub answer: Answer,
    /// True if the leader appended the batch after its request, and has not learnt that the request failed (H8).
    follows_request: bool,
    /// True if the leader also had no lease at the append.
    pub follows_withdrawal: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Metadata {
    pub leader: u8,
    pub leader_epoch: u8,
    replicas: u8,
    pub isr: u8,
    pub fenced: u8,
    pub pending_move: Option<MoveKind>,
    pub successor: Option<u8>,
}

/// The state of a replica that leads in its own view.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Leadership {
    /// True while the applied partition epoch is the newest. Only the controller's checks depend on this flag.
    is_current: bool,
    isr: u8,
    successor: Option<u8>,
    pub proposed: u8,
    on_trial: u8,
    /// The leader's own durable end, and the ends that its followers have acknowledged in this leader epoch.
    durable_ends: [u8; 3],
    /// The greater of the HW and the epoch start (R10).
    min_end_to_join: u8,
    has_lease: bool,
    target: Option<u8>,
    /// True if the leader has resumed its producers, because an awaited member makes no progress (H11).
    has_resumed: bool,
    /// True if the leader has requested the election in the applied partition epoch.
    has_requested: bool,
}

impl Leadership {
    /// Returns the replicas that the HW waits for (R7, R28).
    pub fn awaited(&self) -> u8 {
        self.isr | self.proposed | self.on_trial
    }

    /// Returns the awaited replicas that miss the target. Without a clock, any of them may count as making no progress.
    pub fn behind(&self) -> u8 {
        self.awaited() & set_of(|id| Some(self.durable_ends[id as usize]) < self.target)
    }

    fn min_durable_end(&self, set: u8) -> u8 {
        members(set).map(|id| self.durable_ends[id as usize]).min().unwrap_or(0)
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Replica {
    /// Indices into [`State::batches`]. Entries from `end` on are 0.
    log: [u8; MAX_BATCHES],
    end: u8,
    /// The newest leader epoch that the replica knows, from metadata or an append.
    pub epoch: u8,
    leader_of_epoch: u8,
    pub leadership: Option<Leadership>,
}

impl Replica {
    pub fn records(&self) -> &[u8] {
        &self.log[..self.end as usize]
    }
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    pub metadata: Metadata,
    /// True if the active controller runs a timer for the nomination (H7).
    has_timer: bool,
    pub replicas: [Replica; 3],
    /// In the order of their appends. An append that needs no answer leaves its entry empty.
    pub batches: [Option<Batch>; MAX_BATCHES],
    pub batch_count: u8,
    /// The brokers that a forced election has deposed.
    pub forced_out: u8,
    budget: Budget,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Controller(ControllerAction),
    /// A step of a broker that leads in its own view.
    Leader(u8, LeaderAction),
    ApplyImage(u8),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ControllerAction {
    /// Begins a move to the given successor. Replaces any pending move.
    BeginMove(MoveKind, u8),
    NominateAgain(u8),
    CommitElection,
    /// Commits a report (H7), a withdrawal (H8) or a cancellation (H11).
    CommitSameIsr,
    /// Commits the removal of a follower after the lag timeout.
    CommitShrink(u8),
    /// Commits the removal of an awaited member without progress (H10).
    CommitStalledRemoval(u8),
    CommitExpansion(u8),
    FenceFollower(u8),
    RemoveFollower(u8),
    /// The leader is silent or cut off, or its shutdown has reached the deadline.
    TimeOut,
    /// The timer expires, although the leader runs and reaches the controller.
    TimeOutInContact,
    /// Elects the given ISR member without the leader's cooperation. The old leader stays in the ISR until fenced.
    FailOver(u8),
    ChangeController,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LeaderAction {
    Append(Acks),
    Flush,
    Replicate(u8),
    BeginTrial(u8),
    EndTrials,
    Propose(u8),
    RequestElection,
    Resume,
    PauseAgain,
    LoseLease,
    RegainLease,
}

impl State {
    pub fn replica(&self, id: u8) -> &Replica {
        &self.replicas[id as usize]
    }

    fn waiting_batches(&mut self, leader: u8) -> impl Iterator<Item = &mut Batch> {
        self.batches.iter_mut().flatten().filter(move |it| it.leader == leader && it.answer == Answer::Waiting)
    }
}

impl Cfg {
    fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    pub(super) fn init(&self) -> State {
        let metadata = Metadata { replicas: 0b111, isr: self.isr, ..Metadata::default() };
        let mut s = State { metadata, budget: self.budget, ..State::default() };
        s.replicas[0].leadership =
            Some(Leadership { is_current: true, isr: self.isr, has_lease: true, ..Leadership::default() });
        s
    }

    /// Lists the actions within the run's limits. [`Cfg::step`] checks their preconditions.
    pub(super) fn candidates(&self, s: &State, out: &mut Vec<Action>) {
        use {ControllerAction::*, LeaderAction::*};
        out.extend(BROKERS.map(Action::ApplyImage));
        out.extend(
            [CommitElection, CommitSameIsr, TimeOut, TimeOutInContact, ChangeController].map(Action::Controller),
        );
        for id in members(s.metadata.replicas & !(1 << s.metadata.leader)) {
            let mut add = |is_allowed: bool, action| out.extend(is_allowed.then_some(Action::Controller(action)));
            self.move_kinds.iter().for_each(|kind| add(s.budget.moves > 0, BeginMove(*kind, id)));
            add(true, NominateAgain(id));
            add(self.has_joins, CommitExpansion(id));
            add(s.budget.shrinks > 0, CommitShrink(id));
            add(self.has_stalls, CommitStalledRemoval(id));
            add(s.budget.shrinks > 0, FenceFollower(id));
            add(s.budget.removals > 0, RemoveFollower(id));
            add(s.budget.failovers > 0, FailOver(id));
        }
        for id in BROKERS.into_iter().filter(|id| s.replica(*id).leadership.is_some()) {
            let mut add = |is_allowed: bool, action| out.extend(is_allowed.then_some(Action::Leader(id, action)));
            self.acks.iter().for_each(|acks| add(s.budget.batches > 0, Append(*acks)));
            add(true, Flush);
            add(true, RequestElection);
            add(self.has_stalls, Resume);
            add(self.has_stalls, PauseAgain);
            add(self.has_joins, EndTrials);
            add(self.has_lease_expiry, LoseLease);
            add(self.has_lease_expiry, RegainLease);
            for follower in members(!(1 << id)) {
                add(true, Replicate(follower));
                add(self.has_joins, BeginTrial(follower));
                add(self.has_joins, Propose(follower));
            }
        }
    }

    /// Returns `None` if the action is disabled or changes nothing.
    pub(super) fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        match action {
            Action::Controller(action) => self.step_controller(&mut s, action)?,
            Action::Leader(id, action) => self.step_leader(&mut s, id, action)?,
            Action::ApplyImage(id) => self.apply_image(&mut s, id)?,
        }
        if let Action::Leader(id, _) | Action::ApplyImage(id) = action {
            self.update_target(&mut s.replicas[id as usize]);
            self.acknowledge_batches(&mut s, id);
        }
        (s != *before).then_some(s)
    }

    fn step_controller(&self, s: &mut State, action: ControllerAction) -> Option<()> {
        use ControllerAction::*;
        let before = s.metadata;
        let is_isr_follower = |id| id != before.leader && contains(before.isr, id);
        // Replication R9: only a request with the current epochs commits.
        let requester = s.replica(before.leader).leadership.filter(|it| it.is_current);
        match action {
            BeginMove(kind, successor) => {
                require(is_isr_follower(successor))?;
                spend(&mut s.budget.moves);
                s.metadata.pending_move = Some(kind);
                nominate(s, successor);
                if self.has(if kind == MoveKind::Removal { REMOVE_DIRECTLY } else { ELECT_DIRECTLY }) {
                    self.elect(&mut s.metadata, successor);
                }
            }
            NominateAgain(successor) => {
                require(before.pending_move.is_some() && before.successor.is_none() && is_isr_follower(successor))?;
                nominate(s, successor);
            }
            CommitElection => {
                let successor = requester.filter(|it| it.has_requested)?.successor?;
                require(is_isr_follower(successor))?;
                self.elect(&mut s.metadata, successor);
            }
            CommitSameIsr => {
                require(requester.is_some_and(|it| it.successor.is_some() || it.proposed != 0))?;
                if before.pending_move == Some(MoveKind::Optional) && !self.has(NO_CANCEL) {
                    end_nomination(&mut s.metadata);
                }
            }
            CommitShrink(id) => {
                require(is_isr_follower(id) && requester.is_some())?;
                spend(&mut s.budget.shrinks);
                s.metadata.isr &= !(1 << id);
            }
            CommitStalledRemoval(id) => {
                require(before.pending_move? != MoveKind::Optional && !self.has(NO_SHRINK))?;
                require(is_isr_follower(id) && contains(requester?.behind(), id))?;
                require(before.isr.count_ones() > self.min_isr || self.has(SHRINK_BELOW_MIN))?;
                s.metadata.isr &= !(1 << id);
            }
            CommitExpansion(id) => {
                require(contains(requester?.proposed & before.replicas & !before.fenced, id))?;
                s.metadata.isr |= 1 << id;
            }
            FenceFollower(id) => {
                require(is_isr_follower(id))?;
                spend(&mut s.budget.shrinks);
                s.metadata.fenced |= 1 << id;
                s.metadata.isr &= !(1 << id);
            }
            RemoveFollower(id) => {
                spend(&mut s.budget.removals);
                remove_replica(&mut s.metadata, id);
                s.metadata.leader_epoch += 1;
            }
            TimeOut => {
                let successor = before.successor.filter(|id| s.has_timer && is_isr_follower(*id))?;
                match before.pending_move? {
                    MoveKind::Optional => end_nomination(&mut s.metadata),
                    MoveKind::Required | MoveKind::Removal => self.force_election(s, successor),
                }
            }
            TimeOutInContact => {
                let successor = before.successor.filter(|id| is_isr_follower(*id))?;
                require(before.pending_move? != MoveKind::Optional && !self.is_reporting(&requester?))?;
                self.elect(&mut s.metadata, successor);
            }
            FailOver(id) => {
                require(is_isr_follower(id))?;
                spend(&mut s.budget.failovers);
                self.force_election(s, id);
            }
            ChangeController => {
                s.has_timer = before.successor.is_some() && !self.has(NO_NEW_TIMER);
                return Some(());
            }
        }
        if s.metadata.successor.is_some_and(|id| !contains(s.metadata.isr, id)) && !self.has(KEEP_DEAD_SUCCESSOR) {
            end_nomination(&mut s.metadata);
        }
        s.has_timer &= s.metadata.successor.is_some();
        // Every change bumps the partition epoch.
        s.replicas.iter_mut().flat_map(|it| &mut it.leadership).for_each(|it| it.is_current = false);
        Some(())
    }

    /// H7: true if a leader in a required handover sends requests more often than the timer expires.
    fn is_reporting(&self, leadership: &Leadership) -> bool {
        !(leadership.behind() != 0 && self.has(REPORT_ONLY_PROGRESS)
            || leadership.has_resumed && self.has(RESUME_SILENTLY))
    }

    fn force_election(&self, s: &mut State, successor: u8) {
        s.forced_out |= 1 << s.metadata.leader;
        self.elect(&mut s.metadata, successor);
    }

    fn elect(&self, metadata: &mut Metadata, successor: u8) {
        if metadata.pending_move.take() == Some(MoveKind::Removal) {
            remove_replica(metadata, metadata.leader);
        }
        metadata.leader = successor;
        metadata.leader_epoch += 1;
        if !self.has(KEEP_AFTER_ELECTION) {
            metadata.successor = None;
        }
    }

    fn step_leader(&self, s: &mut State, id: u8, action: LeaderAction) -> Option<()> {
        use LeaderAction::*;
        let replica = &mut s.replicas[id as usize];
        let leadership = replica.leadership.as_mut()?;
        match action {
            Append(acks) => {
                require(acks == Acks::Zero || !self.is_handing_over(leadership) || self.has(NO_PARKING))?;
                spend(&mut s.budget.batches);
                s.batches[s.batch_count as usize] = (acks != Acks::Zero).then_some(Batch {
                    acks,
                    leader: id,
                    offset: replica.end,
                    answer: Answer::Waiting,
                    follows_request: leadership.has_requested,
                    follows_withdrawal: leadership.has_requested && !leadership.has_lease,
                });
                replica.log[replica.end as usize] = s.batch_count;
                replica.end += 1;
                s.batch_count += 1;
            }
            Flush => {
                require(leadership.durable_ends[id as usize] < replica.end)?;
                leadership.durable_ends[id as usize] += 1;
            }
            Replicate(follower) => self.replicate(s, id, follower)?,
            BeginTrial(follower) => {
                require(!contains(leadership.awaited(), follower))?;
                leadership.on_trial |= 1 << follower;
            }
            EndTrials => leadership.on_trial = 0,
            Propose(follower) => {
                require(!contains(leadership.isr, follower))?;
                require(leadership.durable_ends[follower as usize] >= leadership.min_end_to_join)?;
                leadership.proposed |= 1 << follower;
                leadership.on_trial &= !(1 << follower);
            }
            RequestElection => {
                require(self.is_handing_over(leadership) && self.is_target_flushed(id, leadership)?)?;
                leadership.has_requested = true;
            }
            Resume => {
                require(leadership.behind() & !(1 << id) != 0 && !self.has(NEVER_RESUME_STALLED))?;
                require(!leadership.has_requested || self.has(RESUME_AFTER_REQUEST))?;
                leadership.has_resumed = true;
            }
            PauseAgain => leadership.has_resumed &= self.has(NEVER_PAUSE_AGAIN),
            LoseLease => leadership.has_lease = false,
            RegainLease => leadership.has_lease = true,
        }
        Some(())
    }

    /// H3, H8 and H11: true while the leader parks client batches.
    fn is_handing_over(&self, leadership: &Leadership) -> bool {
        leadership.successor.is_some() && !leadership.has_resumed && (leadership.has_lease || self.has(NEVER_RESUME))
    }

    /// The condition of H5. Returns `None` outside a handover.
    fn is_target_flushed(&self, id: u8, leadership: &Leadership) -> Option<bool> {
        let target = if self.has(OMIT_TAIL) { leadership.durable_ends[id as usize] } else { leadership.target? };
        let omitted = match self.bugs {
            OMIT_THIRD => !(1 << id | 1 << leadership.successor?),
            OMIT_LEADER => 1 << id,
            OMIT_PROPOSED => leadership.proposed,
            OMIT_TRIAL => leadership.on_trial,
            _ => 0,
        };
        Some(leadership.min_durable_end(leadership.awaited() & !omitted) >= target)
    }

    fn update_target(&self, replica: &mut Replica) {
        let Some(leadership) = &mut replica.leadership else { return };
        if self.is_handing_over(leadership) {
            leadership.target.get_or_insert(replica.end);
        } else if leadership.successor.is_none() {
            leadership.target = None;
            leadership.has_resumed = false;
        } else if !self.has(if leadership.has_resumed { RESUME_KEEPS_TARGET } else { OLD_TARGET }) {
            leadership.target = None;
        }
    }

    /// Advances the HW and answers the waiting batches. Like the engine, this compares only offsets.
    fn acknowledge_batches(&self, s: &mut State, id: u8) {
        let replica = &mut s.replicas[id as usize];
        let Some(leadership) = &mut replica.leadership else { return };
        let committed_end = leadership.min_durable_end(leadership.awaited());
        let local_end = if self.acks_before_flush { replica.end } else { leadership.durable_ends[id as usize] };
        let ignores_request = self.has(ACK_AT_ONCE) || self.has(ACK_WITH_LEASE) && leadership.has_lease;
        if self.has_joins {
            leadership.min_end_to_join = leadership.min_end_to_join.max(committed_end);
        }
        for batch in s.waiting_batches(id) {
            let needs_commit = batch.acks == Acks::All || batch.follows_request && !ignores_request;
            if batch.offset < if needs_commit { committed_end } else { local_end } {
                batch.answer = Answer::Acknowledged;
                batch.follows_request = false;
                batch.follows_withdrawal = false;
            }
        }
    }

    /// Truncates the follower's log where it diverges, and copies at most one batch (R4 to R6).
    fn replicate(&self, s: &mut State, leader_id: u8, follower_id: u8) -> Option<()> {
        let leader = *s.replica(leader_id);
        let follower = *s.replica(follower_id);
        if leader.epoch < follower.epoch {
            // H9: `NotReady` changes nothing, and `Fenced` deposes the sender.
            require(follower.leader_of_epoch != leader_id || self.has(FENCE_SAME_LEADER))?;
            self.step_down(s, leader_id);
            return Some(());
        }
        self.step_down(s, follower_id);
        let matched = leader.records().iter().zip(follower.records()).take_while(|(a, b)| a == b).count();
        let end = leader.end.min(matched as u8 + 1);
        let mut log = leader.log;
        log[end as usize..].fill(0);
        s.replicas[follower_id as usize] = Replica { log, end, leadership: None, ..leader };
        s.replicas[leader_id as usize].leadership.as_mut()?.durable_ends[follower_id as usize] = end;
        Some(())
    }

    fn step_down(&self, s: &mut State, id: u8) {
        if s.replicas[id as usize].leadership.take().is_some() && !self.has(WAIT_AS_FOLLOWER) {
            s.waiting_batches(id).for_each(|batch| batch.answer = Answer::Failed);
        }
    }

    fn apply_image(&self, s: &mut State, id: u8) -> Option<()> {
        let metadata = s.metadata;
        let is_new_epoch = metadata.leader_epoch > s.replica(id).epoch;
        require(is_new_epoch || !s.replica(id).leadership?.is_current)?;
        if metadata.leader != id || is_new_epoch && self.has(FAIL_WAITING) {
            self.step_down(s, id);
        }
        let replica = &mut s.replicas[id as usize];
        replica.epoch = metadata.leader_epoch;
        replica.leader_of_epoch = metadata.leader;
        if metadata.leader == id {
            replica.leadership = Some(Leadership {
                is_current: true,
                isr: metadata.isr,
                successor: metadata.successor,
                proposed: 0,
                has_requested: false,
                ..if is_new_epoch { self.begin_epoch(id, replica) } else { replica.leadership? }
            });
            for batch in s.waiting_batches(id) {
                batch.follows_request = false;
                batch.follows_withdrawal = false;
            }
        }
        Some(())
    }

    /// Replication R11: a new leader epoch resets the followers' acknowledged ends.
    fn begin_epoch(&self, id: u8, replica: &Replica) -> Leadership {
        let old = replica.leadership;
        let mut durable_ends = old.filter(|_| self.has(KEEP_ACKED_ENDS)).map_or([0; 3], |it| it.durable_ends);
        durable_ends[id as usize] = old.map_or(replica.end, |it| it.durable_ends[id as usize]);
        Leadership {
            durable_ends,
            min_end_to_join: if self.has_joins { replica.end } else { 0 },
            has_lease: old.is_none_or(|it| it.has_lease),
            ..Leadership::default()
        }
    }
}

fn nominate(s: &mut State, successor: u8) {
    s.metadata.successor = Some(successor);
    s.has_timer = true;
}

/// An optional move ends with its nomination. Any other move stays pending.
fn end_nomination(metadata: &mut Metadata) {
    metadata.successor = None;
    metadata.pending_move.take_if(|kind| *kind == MoveKind::Optional);
}

fn remove_replica(metadata: &mut Metadata, id: u8) {
    metadata.replicas &= !(1 << id);
    metadata.isr &= !(1 << id);
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metadata { leader, leader_epoch, isr, successor, .. } = self.metadata;
        write!(f, "e{leader_epoch} leader {leader} isr {isr:03b} successor {successor:?}")?;
        for (id, replica) in self.replicas.iter().enumerate() {
            write!(f, " | {id}: e{} {:?}", replica.epoch, replica.records())?;
            if let Some(Leadership { durable_ends, target, .. }) = replica.leadership {
                write!(f, " leads, durable {durable_ends:?} target {target:?}")?;
            }
        }
        self.batches.iter().flatten().try_for_each(|batch| write!(f, " | acks={:?} {:?}", batch.acks, batch.answer))
    }
}
