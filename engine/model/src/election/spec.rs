//! The states and actions of the election model.

use std::fmt;

use super::Cfg;
use super::bug::*;
use crate::brokers::{BROKERS, contains, members, require, set_of, spend};

const MAX_RECORDS: usize = 3;

/// How many more times each kind of action may happen.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Budget {
    pub appends: u8,
    pub shrinks: u8,
    pub fencings: u8,
    /// Unfencings, with or without a restart.
    pub returns: u8,
    pub forced_elections: u8,
}

/// The last epoch and the end offset of a log. The derived order is that of N2.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u8, u8);

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Log {
    /// Entries from `end` on are 0.
    epochs: [u8; MAX_RECORDS],
    end: u8,
}

impl Log {
    fn records(&self) -> &[u8] {
        &self.epochs[..self.end as usize]
    }

    fn position(&self) -> Position {
        Position(self.records().last().copied().unwrap_or(0), self.end)
    }

    fn common_end(&self, other: &Log) -> u8 {
        self.records().iter().zip(other.records()).take_while(|(a, b)| a == b).count() as u8
    }

    fn prefix(mut self, end: u8) -> Log {
        self.end = self.end.min(end);
        self.epochs[self.end as usize..].fill(0);
        self
    }

    pub fn includes(&self, other: &Log) -> bool {
        self.common_end(other) == other.end
    }
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
struct Report {
    position: Position,
    leader_epoch: u8,
    /// False once the broker has registered again.
    has_current_incarnation: bool,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Contest {
    Forced { deposed: u8 },
    Restore,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Metadata {
    pub leader: Option<u8>,
    leader_epoch: u8,
    isr: u8,
    elr: u8,
    pub fenced: u8,
    pub contest: Option<Contest>,
    reports: [Option<Report>; 3],
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Replica {
    pub log: Log,
    /// The newest leader epoch that the replica has adopted.
    epoch: u8,
    /// The ISR, if the replica leads in its own view.
    isr: Option<u8>,
    report_in_flight: Option<Report>,
    /// The log in the node's backup.
    copy: Option<Log>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    pub metadata: Metadata,
    pub replicas: [Replica; 3],
    /// The parts of one backup's metadata that a restore keeps.
    copied_metadata: Option<Metadata>,
    is_restored: bool,
    pub committed: Log,
    /// The leader epoch in which each record was committed.
    commit_epochs: Log,
    /// The leader epoch of the last election that was allowed to lose committed records.
    unclean_epoch: u8,
    pub has_passed_over_newer_log: bool,
    pub has_passed_over_committed_record: bool,
    budget: Budget,
}

/// The reason for which the controller stops waiting for reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WaitEnd {
    AllReported,
    Timeout,
    /// The operator has requested an unclean election, and that has reached its timeout.
    Operator,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Append(u8),
    /// The leader, and the follower.
    Replicate(u8, u8),
    /// Also sends a report, if the image shows no leader.
    ApplyImage(u8),
    StoreReport(u8),
    Shrink(u8),
    Expand(u8),
    /// The fenced broker, and the replica that a failover prefers.
    Fence(u8, u8),
    Unfence(u8),
    /// With `true`, the broker loses its last record, which is uncommitted.
    Restart(u8, bool),
    Force,
    /// Elects the given replica, if the rules allow it to win.
    Elect(u8, WaitEnd),
    /// Takes a node's backup. With `true`, the restore will use its metadata.
    Copy(u8, bool),
    Restore,
}

impl Cfg {
    fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    pub(super) fn init(&self) -> State {
        let metadata = Metadata { leader: Some(0), isr: self.isr, ..Metadata::default() };
        let mut s = State { metadata, budget: self.budget, ..State::default() };
        s.replicas[0].isr = Some(self.isr);
        s
    }

    /// Lists the actions within the run's limits. [`Cfg::step`] checks their preconditions.
    pub(super) fn candidates(&self, s: &State, out: &mut Vec<Action>) {
        use Action::*;
        let mut add = |is_allowed: bool, action| out.extend(is_allowed.then_some(action));
        add(s.budget.forced_elections > 0, Force);
        add(self.has_restore, Restore);
        for id in BROKERS {
            add(s.budget.appends > 0, Append(id));
            add(true, ApplyImage(id));
            add(true, StoreReport(id));
            add(s.budget.shrinks > 0, Shrink(id));
            add(self.has_joins, Expand(id));
            add(s.budget.returns > 0, Unfence(id));
            for other in members(!(1 << id)) {
                add(true, Replicate(id, other));
                add(s.budget.fencings > 0, Fence(id, other));
            }
            for choice in [false, true] {
                add(s.budget.returns > 0, Restart(id, choice));
                add(self.has_restore, Copy(id, choice));
            }
            add(true, Elect(id, WaitEnd::AllReported));
            add(true, Elect(id, WaitEnd::Timeout));
            add(self.has_restore, Elect(id, WaitEnd::Operator));
        }
    }

    /// Returns `None` if the action is disabled or changes nothing.
    pub(super) fn step(&self, before: &State, action: Action) -> Option<State> {
        use Action::*;
        let mut s = *before;
        let metadata = before.metadata;
        match action {
            Append(id) => {
                let replica = &mut s.replicas[id as usize];
                replica.isr?;
                spend(&mut s.budget.appends);
                replica.log.epochs[replica.log.end as usize] = replica.epoch;
                replica.log.end += 1;
            }
            Replicate(leader, id) => {
                let leader = s.replicas[leader as usize];
                let is_absent = s.is_restored && contains(metadata.fenced, id);
                let follower = &mut s.replicas[id as usize];
                require(leader.isr.is_some() && leader.epoch >= follower.epoch && !is_absent)?;
                follower.log = leader.log.prefix(leader.log.common_end(&follower.log) + 1);
                follower.epoch = leader.epoch;
                follower.isr = None;
            }
            ApplyImage(id) => self.apply_image(&mut s, id)?,
            StoreReport(id) => {
                let report = s.replicas[id as usize].report_in_flight.take()?;
                if metadata.leader.is_none() && (report.leader_epoch == metadata.leader_epoch || self.has(ANY_EPOCH)) {
                    s.metadata.reports[id as usize] = Some(report);
                }
            }
            Shrink(id) => {
                require(metadata.leader? != id && contains(metadata.isr, id))?;
                spend(&mut s.budget.shrinks);
                self.set_isr(&mut s.metadata, metadata.isr & !(1 << id));
            }
            Expand(id) => {
                let leader = s.replicas[metadata.leader? as usize];
                let follower = s.replicas[id as usize];
                require(!contains(metadata.fenced, id) && follower.log == leader.log)?;
                require(leader.epoch == metadata.leader_epoch && follower.epoch == leader.epoch)?;
                self.set_isr(&mut s.metadata, metadata.isr | 1 << id);
            }
            Fence(id, preferred) => {
                require(!contains(metadata.fenced, id))?;
                spend(&mut s.budget.fencings);
                s.metadata.fenced |= 1 << id;
                if metadata.leader == Some(id) {
                    s.metadata.leader = None;
                    s.metadata.leader_epoch += 1;
                }
                self.fail_over(&mut s, preferred);
            }
            Unfence(id) | Restart(id, _) => {
                require(contains(metadata.fenced, id) && !(s.is_restored && action == Unfence(id)))?;
                spend(&mut s.budget.returns);
                s.metadata.fenced &= !(1 << id);
                if let Restart(_, loses_record) = action {
                    restart(&mut s, id, loses_record)?;
                }
                self.fail_over(&mut s, id);
            }
            Force => {
                let deposed = metadata.leader?;
                let candidates = self.contestants(&metadata, deposed);
                let first = members(candidates).next()?;
                spend(&mut s.budget.forced_elections);
                s.metadata.leader = None;
                s.metadata.leader_epoch += 1;
                s.metadata.contest = Some(Contest::Forced { deposed });
                if candidates == 1 << first || self.has(FORCE_DIRECTLY) {
                    self.elect(&mut s, first, candidates);
                }
            }
            Elect(winner, wait_end) => self.decide(&mut s, winner, wait_end)?,
            Copy(id, has_metadata) => {
                let replica = &mut s.replicas[id as usize];
                require(!s.is_restored && replica.copy.is_none() && !(has_metadata && s.copied_metadata.is_some()))?;
                replica.copy = Some(replica.log);
                if has_metadata {
                    s.copied_metadata = Some(self.restored(&metadata));
                }
            }
            Restore => {
                s.metadata = Metadata { leader_epoch: RESTORED_EPOCH, ..s.copied_metadata.take()? };
                for replica in &mut s.replicas {
                    *replica = Replica { log: replica.copy?, ..Replica::default() };
                }
                s.is_restored = true;
                s.budget = self.budget_after_restore;
            }
        }
        self.commit(&mut s);
        (s != *before).then_some(s)
    }

    /// N1.
    fn apply_image(&self, s: &mut State, id: u8) -> Option<()> {
        let Metadata { leader, leader_epoch, isr, fenced, .. } = s.metadata;
        require(!(s.is_restored && contains(fenced, id)))?;
        let is_report_due = leader.is_none() && !contains(self.reported(&s.metadata), id);
        let replica = &mut s.replicas[id as usize];
        if is_report_due {
            let position = replica.log.position();
            replica.report_in_flight = Some(Report { position, leader_epoch, has_current_incarnation: true });
        }
        if leader.is_some() || !self.has(NOT_FROZEN) {
            replica.epoch = leader_epoch;
            replica.isr = (leader == Some(id)).then_some(isr);
        }
        Some(())
    }

    /// Replication R7, also for a deposed leader.
    fn commit(&self, s: &mut State) {
        for leader in &mut s.replicas {
            if leader.isr.is_some() && leader.epoch == s.metadata.leader_epoch {
                leader.isr = Some(s.metadata.isr);
            }
        }
        for leader in s.replicas.into_iter().filter(|it| it.epoch >= s.unclean_epoch) {
            let Some(isr) = leader.isr.filter(|isr| isr.count_ones() >= self.min_isr) else { continue };
            let acknowledged = |it: Replica| if it.epoch == leader.epoch { it.log.common_end(&leader.log) } else { 0 };
            let end = members(isr).map(|id| acknowledged(s.replicas[id as usize])).min().unwrap_or(0);
            if end > s.committed.end {
                s.commit_epochs.epochs[s.committed.end as usize..end as usize].fill(leader.epoch);
                s.commit_epochs.end = end;
                s.committed = leader.log.prefix(end);
            }
        }
    }

    /// Replication R15.
    fn set_isr(&self, metadata: &mut Metadata, isr: u8) {
        metadata.elr = if isr.count_ones() < self.min_isr { (metadata.isr | metadata.elr) & !isr } else { 0 };
        metadata.isr = isr;
    }

    /// Returns the replicas that a clean election may choose (R16, G4).
    fn clean_winners(&self, metadata: &Metadata) -> u8 {
        (metadata.isr | if self.has_stale_elr { 0 } else { metadata.elr }) & !metadata.fenced
    }

    /// Returns the candidates of a forced election (N4).
    fn contestants(&self, metadata: &Metadata, deposed: u8) -> u8 {
        let admitted = if self.has(FORCE_ANY) { 0b111 & !metadata.fenced } else { self.clean_winners(metadata) };
        admitted & !(1 << deposed)
    }

    fn reported(&self, metadata: &Metadata) -> u8 {
        set_of(|id| {
            metadata.reports[id as usize].is_some_and(|it| it.has_current_incarnation || self.has(ANY_INCARNATION))
        })
    }

    /// Removes the fenced members from the ISR (R13), and holds a clean election outside a contest.
    fn fail_over(&self, s: &mut State, preferred: u8) {
        let Metadata { leader, isr, fenced, contest, .. } = s.metadata;
        if isr & !fenced != 0 {
            self.set_isr(&mut s.metadata, isr & !fenced);
        }
        let candidates = self.clean_winners(&s.metadata);
        let winner = members(candidates).min_by_key(|id| (!contains(isr, *id), *id != preferred));
        match (winner, contest) {
            (Some(winner), None) if leader.is_none() => self.elect(s, winner, 0),
            (Some(winner), Some(Contest::Forced { deposed })) if self.has(FAILOVER_IN_CONTEST) => {
                self.elect(s, winner, candidates & !(1 << deposed));
            }
            _ => {}
        }
    }

    /// N3 to N5.
    fn decide(&self, s: &mut State, winner: u8, wait_end: WaitEnd) -> Option<()> {
        let metadata = s.metadata;
        let unfenced = 0b111 & !metadata.fenced;
        let reported = self.reported(&metadata);
        let clean_winners = self.clean_winners(&metadata);
        require(metadata.leader.is_none() && contains(unfenced, winner))?;
        // The candidates, and the replicas that may win if no candidate has reported.
        let (candidates, fallback) = match metadata.contest {
            Some(Contest::Forced { deposed }) if clean_winners != 0 => {
                (self.contestants(&metadata, deposed), if self.has(NO_FALLBACK) { 0 } else { clean_winners })
            }
            Some(Contest::Restore) if wait_end != WaitEnd::Operator => {
                require(wait_end == WaitEnd::AllReported)?;
                (0b111, 0)
            }
            _ => {
                require(self.has_unclean_elections || s.is_restored)?;
                let elr = metadata.elr & unfenced & if self.has(SKIP_SILENT_ELR) { reported } else { 0b111 };
                (if elr == 0 { unfenced } else { elr }, elr)
            }
        };
        let awaited = if self.has(RESTORE_UNFENCED) { candidates & unfenced } else { candidates };
        require(wait_end != WaitEnd::AllReported || awaited & !reported == 0 || self.has(NO_WAIT))?;
        let ranked = awaited & reported & if self.has(SKIP_FENCED) { unfenced } else { 0b111 };
        let rank = |id: u8| {
            let Position(epoch, end) = metadata.reports[id as usize]?.position;
            Some(Position(if self.has(LONGEST) { 0 } else { epoch }, end))
        };
        let is_newest = contains(ranked, winner) && members(ranked).all(|id| rank(id) <= rank(winner));
        require(is_newest || ranked == 0 && contains(fallback, winner))?;
        self.elect(s, winner, if wait_end == WaitEnd::AllReported { candidates } else { candidates & reported });
        Some(())
    }

    /// Makes `winner` the leader, and compares its log with the logs of the `rivals`, whatever they have reported.
    fn elect(&self, s: &mut State, winner: u8, rivals: u8) {
        let log = s.replicas[winner as usize].log;
        let rivals = if s.is_restored && self.has(KEEP_ISR) { 0b111 } else { rivals };
        for rival in members(rivals).map(|id| s.replicas[id as usize].log) {
            let Position(last_epoch, _) = rival.position();
            s.has_passed_over_newer_log |= rival.position() > log.position();
            s.has_passed_over_committed_record |= (log.common_end(&s.committed)..rival.common_end(&s.committed))
                .any(|offset| s.commit_epochs.epochs[offset as usize] <= last_epoch || self.has(NEWEST_HAS_ALL));
        }
        let Metadata { isr, elr, fenced, .. } = s.metadata;
        s.metadata.leader = Some(winner);
        s.metadata.leader_epoch += 1;
        s.metadata.contest = None;
        if !self.has(KEEP_REPORTS) {
            s.metadata.reports = [None; 3];
        }
        if (isr | elr) & !fenced == 0 {
            s.unclean_epoch = s.metadata.leader_epoch;
            s.committed = s.committed.prefix(s.committed.common_end(&log));
            s.commit_epochs = s.commit_epochs.prefix(s.committed.end);
        }
        if !contains(isr | elr, winner) {
            s.metadata.isr = 1 << winner;
            s.metadata.elr = 0;
        } else if !contains(isr, winner) {
            self.set_isr(&mut s.metadata, 1 << winner);
        }
    }

    /// N5.
    fn restored(&self, metadata: &Metadata) -> Metadata {
        Metadata {
            isr: if self.has(KEEP_ISR) { metadata.isr } else { 0 },
            fenced: 0b111,
            contest: (!self.has(KEEP_ISR)).then_some(Contest::Restore),
            reports: if self.has(RESTORE_REPORTS) { metadata.reports } else { [None; 3] },
            ..Metadata::default()
        }
    }
}

/// Above every leader epoch before a restore.
const RESTORED_EPOCH: u8 = 100;

fn restart(s: &mut State, id: u8, loses_record: bool) -> Option<()> {
    let replica = &mut s.replicas[id as usize];
    if loses_record {
        require(replica.log.end > replica.log.common_end(&s.committed) && !s.is_restored)?;
        replica.log = replica.log.prefix(replica.log.end - 1);
    }
    // Replication R4: the process takes no role before it has applied its registration.
    replica.epoch = s.metadata.leader_epoch;
    replica.isr = None;
    for report in [&mut replica.report_in_flight, &mut s.metadata.reports[id as usize]].into_iter().flatten() {
        report.has_current_incarnation = false;
    }
    Some(())
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metadata { leader, leader_epoch, isr, elr, fenced, contest, .. } = self.metadata;
        write!(f, "e{leader_epoch} {leader:?} isr {isr:03b} elr {elr:03b} fenced {fenced:03b} contest {contest:?}")?;
        for (id, (replica, report)) in self.replicas.iter().zip(self.metadata.reports).enumerate() {
            write!(f, " | {id}: e{} {:?} {:?}", replica.epoch, replica.log.records(), report.map(|it| it.position))?;
        }
        write!(f, " | committed {:?}", self.committed.records())
    }
}
