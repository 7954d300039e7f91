//! The state and the actions of the mirroring model.

use super::Cfg;
use super::bug::*;
use super::source::{Content, List, Record, Source};

/// The first local leader epoch (M22). No source epoch reaches it.
const EPOCH_GAP: u8 = 8;

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub enum Kind {
    Mirrored(Record),
    /// Covers a gap below the given record, or below the start of an empty source.
    Filler(Option<Record>),
    Abort,
    #[default]
    Reset,
    /// A batch of a local producer.
    Local,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Batch {
    pub kind: Kind,
    /// The local leader epoch.
    pub epoch: u8,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Position {
    version: u8,
    epoch: u8,
    first_offset: u8,
    previous_epoch: u8,
}

impl Position {
    pub fn epoch_at(&self, offset: u8) -> u8 {
        if offset >= self.first_offset { self.epoch } else { self.previous_epoch }
    }
}

/// The report of M18.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub struct Seal {
    pub cut: u8,
    reset_offset: u8,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Metadata {
    pub leader: u8,
    pub epoch: u8,
    pub position: Position,
    /// Set from the start of sealing.
    pub promotion_epoch: Option<u8>,
    /// Set once the partition is writable.
    pub seal: Option<Seal>,
    pub is_stopped: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Replica {
    pub log: List<Batch>,
    pub start: u8,
    pub image: Metadata,
    /// The source's leader epoch at the last M10 check of this local leader epoch.
    checked_in: Option<u8>,
    /// The position that this leader has requested and that its image does not have yet.
    requested: Option<Position>,
    /// The start of the source that this leader has tried. Only `START_ONCE` sets it.
    tried_start: u8,
}

impl Replica {
    /// Returns the start of the first epoch at or above the promotion epoch.
    pub fn cut(&self) -> u8 {
        let is_below = |batch: &&Batch| self.image.promotion_epoch.is_none_or(|epoch| batch.epoch < epoch);
        self.log.iter().take_while(is_below).count() as u8
    }

    pub fn records(&self) -> impl Iterator<Item = (u8, Record)> {
        (0..).zip(self.log.iter()).filter_map(|(offset, batch)| match batch.kind {
            Kind::Mirrored(record) => Some((offset, record)),
            _ => None,
        })
    }

    fn append(&mut self, kind: Kind) {
        self.log.push(Batch { kind, epoch: self.image.epoch });
    }
}

/// The numbers of events that may still happen.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct Budget {
    pub source_writes: u8,
    pub source_clean: u8,
    pub source_unclean: u8,
    pub retentions: u8,
    pub compactions: u8,
    pub recreations: u8,
    pub elections: u8,
    /// Removals of the follower from the ISR. Its election is then unclean.
    pub shrinks: u8,
    pub local_writes: u8,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    pub source: Source,
    pub metadata: Metadata,
    pub replicas: [Replica; 2],
    pub is_follower_out: bool,
    /// The last position that the controller accepted before the current one. A copy of its request may arrive again.
    delayed: Option<Position>,
    budget: Budget,
    pub is_promoted: bool,
    pub had_unclean_election: bool,
    /// The lowest cut that a consumer could have been told.
    pub min_answered_cut: Option<u8>,
    pub has_covered_record: bool,
    pub has_missed_marker: bool,
    pub has_stopped_needlessly: bool,
}

impl State {
    pub fn leader(&self) -> &Replica {
        &self.replicas[self.metadata.leader as usize]
    }

    /// Returns the offset below which a leader knows its log to be committed.
    pub fn committed_end(&self, id: u8) -> u8 {
        let leader = &self.replicas[id as usize];
        let follower = &self.replicas[1 - id as usize];
        if self.is_follower_out && leader.image.epoch == self.metadata.epoch {
            return leader.log.end();
        }
        if follower.image.epoch == leader.image.epoch { common_end(leader, follower) } else { 0 }
    }

    /// Returns true if the follower, in the leader's epoch, meets `condition`, or is outside the ISR.
    fn follower_confirms(&self, id: u8, condition: impl Fn(&Replica) -> bool) -> bool {
        let epoch = self.replicas[id as usize].image.epoch;
        let follower = &self.replicas[1 - id as usize];
        self.is_follower_out && epoch == self.metadata.epoch || follower.image.epoch == epoch && condition(follower)
    }
}

fn common_end(a: &Replica, b: &Replica) -> u8 {
    a.log.iter().zip(b.log.iter()).take_while(|(a, b)| a.epoch == b.epoch).count() as u8
}

/// Returns true if `log` leaves the mirrored transaction open.
pub fn is_open(log: &[Batch]) -> bool {
    log.iter().fold(false, |is_open, batch| match batch.kind {
        Kind::Mirrored(record) if record.content != Content::Data => record.content == Content::Transactional,
        Kind::Abort | Kind::Reset => false,
        _ => is_open,
    })
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn spend(count: &mut u8) -> Option<()> {
    *count = count.checked_sub(1)?;
    Some(())
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Source(SourceAction),
    /// The image of this replica catches up.
    Learn(u8),
    Elect(u8),
    Shrink,
    Failover,
    RepeatPosition,
    /// An action of a replica that leads according to its own image.
    Leader(u8, LeaderAction),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SourceAction {
    Write(Content),
    Commit,
    ElectClean { end: u8, hw: u8 },
    ElectUnclean { end: u8, is_deposed_leader: bool },
    Retain(u8),
    Compact(u8),
    Recreate,
    Fence,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LeaderAction {
    Replicate,
    ReplicateStart,
    Check,
    FollowStart,
    Fetch,
    /// The controller receives the requested position.
    RecordPosition,
    Promote,
    Seal,
    Report,
    Produce,
    /// The append that a planted bug adds.
    WrongAppend,
}

/// The actions of a leader that need no client and no operator.
pub const PROGRESS: [LeaderAction; 8] = {
    use LeaderAction::*;
    [Check, Fetch, RecordPosition, Seal, Replicate, FollowStart, ReplicateStart, Report]
};

impl Cfg {
    pub(super) fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    pub(super) fn init(&self) -> State {
        let metadata = Metadata { epoch: if self.has(NO_EPOCH_GAP) { 0 } else { EPOCH_GAP }, ..Metadata::default() };
        let replica = Replica { image: metadata, ..Replica::default() };
        let empty = State { metadata, replicas: [replica; 2], budget: self.budget, ..State::default() };
        self.prefix.iter().fold(empty, |s, action| self.step(&s, *action).expect("each action of a prefix is enabled"))
    }

    /// Lists the actions that may be enabled. `step` has the exact conditions.
    pub(super) fn candidates(&self, s: &State, out: &mut Vec<Action>) {
        use SourceAction::*;
        let mut add = |action| out.push(Action::Source(action));
        add(Commit);
        if s.metadata.promotion_epoch.is_none() {
            [Write(Content::Data), Recreate, Fence].into_iter().for_each(&mut add);
            if self.has_transaction {
                [Write(Content::Transactional), Write(Content::Marker)].into_iter().for_each(&mut add);
            }
            for end in 0..=s.source.log.end().max(s.source.deposed_log.end()) {
                [Retain(end), Compact(end)].into_iter().for_each(&mut add);
                if s.budget.source_unclean > 0 {
                    add(ElectUnclean { end, is_deposed_leader: false });
                    add(ElectUnclean { end, is_deposed_leader: true });
                }
                if s.budget.source_clean > 0 {
                    (0..=end).for_each(|hw| add(ElectClean { end, hw }));
                }
            }
        }
        out.extend([Action::Shrink, Action::Failover, Action::RepeatPosition]);
        for id in 0..2 {
            out.extend([Action::Learn(id), Action::Elect(id)]);
            if s.replicas[id as usize].image.leader == id {
                let others = [LeaderAction::Promote, LeaderAction::Produce, LeaderAction::WrongAppend];
                out.extend(PROGRESS.into_iter().chain(others).map(|action| Action::Leader(id, action)));
            }
        }
    }

    /// Returns the next state, or `None` if the action is disabled or changes nothing.
    pub(super) fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        match action {
            Action::Source(action) => self.step_source(&mut s, action)?,
            Action::Learn(id) => {
                let r = &mut s.replicas[id as usize];
                require(r.image != s.metadata)?;
                if r.image.epoch != s.metadata.epoch {
                    *r = Replica { log: r.log, start: r.start, ..Replica::default() };
                }
                r.image = s.metadata;
                r.requested = r.requested.filter(|position| position.version > s.metadata.position.version);
            }
            Action::Elect(id) => {
                spend(&mut s.budget.elections)?;
                if s.is_follower_out && id != s.metadata.leader {
                    require(s.metadata.promotion_epoch.is_some())?;
                    s.had_unclean_election = true;
                }
                s.metadata.leader = id;
                s.metadata.epoch += 1;
                s.delayed = None;
            }
            Action::Shrink => {
                spend(&mut s.budget.shrinks)?;
                s.is_follower_out = true;
            }
            Action::Failover => {
                require(self.has_failover)?;
                begin_sealing(&mut s)?;
            }
            Action::RepeatPosition => {
                let position = s.delayed?;
                self.accept_position(&mut s, position)?;
            }
            Action::Leader(id, action) => self.step_leader(&mut s, id, action)?,
        }
        for id in 0..2 {
            if let Some(cut) = self.answered_cut(&s, id) {
                s.min_answered_cut = Some(s.min_answered_cut.map_or(cut, |lowest| lowest.min(cut)));
            }
        }
        (s != *before).then_some(s)
    }

    fn step_source(&self, s: &mut State, action: SourceAction) -> Option<()> {
        let source = &mut s.source;
        match action {
            SourceAction::Write(content) => {
                spend(&mut s.budget.source_writes)?;
                require(match content {
                    Content::Data => !source.is_fenced,
                    Content::Transactional => {
                        !source.is_fenced && source.log.iter().all(|record| record.content != Content::Marker)
                    }
                    Content::Marker => source.is_open_at(source.log.end()),
                })?;
                source.write(content);
                if !self.has_lagging_hw {
                    source.commit();
                }
            }
            SourceAction::Commit => source.commit(),
            SourceAction::ElectClean { end, hw } => {
                spend(&mut s.budget.source_clean)?;
                require((source.committed_end..=source.log.end()).contains(&end))?;
                require(hw == source.hw || self.has_lagging_hw && (source.start..source.hw).contains(&hw))?;
                source.log.truncate(end);
                source.hw = hw;
                source.epoch += 1;
            }
            SourceAction::ElectUnclean { end, is_deposed_leader } => {
                spend(&mut s.budget.source_unclean)?;
                let mut log = if is_deposed_leader { source.deposed_log } else { source.log };
                require(end <= log.end())?;
                log.truncate(end);
                source.deposed_log = if s.budget.source_unclean > 0 { source.log } else { List::default() };
                source.log = log;
                source.compacted = 0;
                source.start = source.start.min(end);
                source.epoch += 1;
                source.commit();
            }
            SourceAction::Retain(start) => {
                spend(&mut s.budget.retentions)?;
                require(source.start < start && start <= source.hw)?;
                source.start = start;
                source.max_start = source.max_start.max(start);
            }
            SourceAction::Compact(offset) => {
                spend(&mut s.budget.compactions)?;
                require(offset + 1 < source.hw && !source.has_removed(offset))?;
                require(source.log.at(offset).content != Content::Marker)?;
                source.compacted |= 1 << offset;
            }
            SourceAction::Recreate => {
                spend(&mut s.budget.recreations)?;
                *source = Source { topic_id: 1, max_start: source.max_start, ..Source::default() };
                s.replicas.iter_mut().for_each(|r| r.checked_in = None);
            }
            SourceAction::Fence => {
                require(self.has_promotion)?;
                source.is_fenced = true;
            }
        }
        Some(())
    }

    fn step_leader(&self, s: &mut State, id: u8, action: LeaderAction) -> Option<()> {
        let committed_end = s.committed_end(id);
        let source = &s.source;
        let [r, follower] = s.replicas.get_disjoint_mut([id as usize, 1 - id as usize]).ok()?;
        require(r.image.leader == id)?;
        let is_mirroring = r.image.promotion_epoch.is_none() && !r.image.is_stopped;
        let is_checked = is_mirroring && r.checked_in.is_some_and(|epoch| epoch == source.epoch || self.has(NO_CHECK));
        let is_current = r.image.epoch == s.metadata.epoch;
        match action {
            LeaderAction::Replicate => {
                require(follower.image.epoch == r.image.epoch)?;
                let end = common_end(r, follower);
                follower.log.truncate(end);
                follower.start = follower.start.min(end);
                if end < r.log.end() {
                    follower.log.push(*r.log.at(end));
                }
            }
            LeaderAction::ReplicateStart => {
                require(follower.image.epoch == r.image.epoch)?;
                follower.start = follower.start.max(r.start.min(common_end(r, follower)));
            }
            LeaderAction::Check => {
                require(is_mirroring && !is_checked)?;
                if self.passes_check(source, r) {
                    r.checked_in = Some(source.epoch);
                } else {
                    require(is_current)?;
                    let may_differ = s.budget.source_unclean < self.budget.source_unclean;
                    s.has_stopped_needlessly |= source.topic_id == 0 && (!may_differ || is_prefix_of_source(source, r));
                    s.metadata.is_stopped = true;
                }
            }
            LeaderAction::FollowStart => {
                require(is_checked)?;
                if self.has(START_ONCE) {
                    require(r.tried_start != source.start)?;
                    r.tried_start = source.start;
                }
                let start = if self.has(START_AT_RESUME) { r.log.end() } else { source.start };
                r.start = r.start.max(start.min(committed_end));
            }
            LeaderAction::Fetch => {
                require(is_checked && r.requested.is_none())?;
                self.fetch(s, id)?;
            }
            LeaderAction::RecordPosition => {
                require(is_current || self.has(POSITION_ANY_EPOCH))?;
                let position = r.requested?;
                self.accept_position(s, position)?;
            }
            LeaderAction::Promote => {
                require(is_checked || is_mirroring && self.has(PROMOTE_UNCHECKED))?;
                require(source.is_fenced && !source.is_open_at(source.log.end()) && !s.metadata.is_stopped)?;
                let source_end = if self.has(OLD_WATERMARK) { source.hw } else { source.log.end() };
                require(committed_end == source_end && r.start <= source.start)?;
                begin_sealing(s)?;
                s.is_promoted = true;
            }
            LeaderAction::Seal => {
                require(self.must_seal(r))?;
                if is_open(&r.log) && !self.has(NO_ABORT) {
                    r.append(Kind::Abort);
                }
                r.append(Kind::Reset);
            }
            LeaderAction::Report => {
                let reset_offset = self.reset_offset(r)?;
                require(is_current && (reset_offset < committed_end || self.has(WRITABLE_EARLY)))?;
                require(s.metadata.seal.is_none() || s.had_unclean_election && !self.has(REPORT_ONCE))?;
                s.metadata.seal = Some(Seal { cut: r.cut(), reset_offset });
            }
            LeaderAction::Produce => {
                require(r.image.seal.is_some() && !self.must_seal(r))?;
                spend(&mut s.budget.local_writes)?;
                r.append(Kind::Local);
            }
            LeaderAction::WrongAppend => {
                require(is_checked && r.log.end() < source.hw)?;
                if self.has(STALE_APPEND) {
                    r.append(r.log.last()?.kind);
                } else if self.has(LOCAL_MARKER) {
                    r.append(Kind::Abort);
                } else {
                    require(self.has(EMPTY_IS_GAP))?;
                    s.has_covered_record |= !source.has_removed(r.log.end());
                    r.append(Kind::Filler(None));
                }
            }
        }
        Some(())
    }

    /// M10 and M11.
    fn passes_check(&self, source: &Source, r: &Replica) -> bool {
        let end = r.log.end();
        if source.topic_id != 0 && !self.has(TOPIC_BY_NAME) {
            return false;
        }
        if end <= source.start {
            return true;
        }
        let epoch = r.image.position.epoch_at(end - 1);
        let reaches_end = source
            .epoch_end(epoch)
            .is_some_and(|(found, epoch_end)| (found == epoch || self.has(LOWER_EPOCH)) && epoch_end >= end);
        reaches_end
            && match r.log.at(end - 1).kind {
                Kind::Mirrored(record) => source.has_removed(end - 1) || *source.log.at(end - 1) == record,
                _ => true,
            }
    }

    /// Handles one response: requests a position (M9), or appends a skip (M7), fillers (M4) and a batch.
    fn fetch(&self, s: &mut State, id: u8) -> Option<()> {
        let source = s.source;
        let mut r = s.replicas[id as usize];
        let end = r.log.end();
        let record = source.fetch(end);
        let is_skip = source.start > end;
        require(record.is_some() || is_skip && source.start == source.log.end() && !self.has(SKIP_NEEDS_BATCH))?;
        let epoch = record.map_or(source.epoch, |record| record.epoch);
        let base_offset = record.map_or(source.start, |record| record.offset);
        let position = r.image.position;
        let last_epoch = position.epoch_at(end.saturating_sub(1));
        if is_skip || source.start == end && epoch != last_epoch && !self.has(KEEP_UNCHECKED) {
            let is_deleted = |replica: &Replica| replica.start >= end;
            require(is_deleted(&r) && (self.has(SKIP_LOCAL_DELETE) || s.follower_confirms(id, is_deleted)))?;
        }
        if epoch > position.epoch || epoch < position.epoch && !self.has(POSITION_ONLY_RISES) {
            let is_settled = s.follower_confirms(id, |follower| follower.log == r.log);
            require(is_settled || self.has(POSITION_UNSETTLED) && s.committed_end(id) == end)?;
            s.replicas[id as usize].requested = Some(Position {
                version: position.version + 1,
                epoch,
                first_offset: if self.has(POSITION_AT_BATCH) { base_offset } else { end },
                previous_epoch: if self.has(PREVIOUS_FROM_POSITION) { position.epoch } else { last_epoch },
            });
            return Some(());
        }
        let reset_offset = if self.has(SKIP_RESET_LAST) { base_offset.saturating_sub(1) } else { end };
        for offset in end..base_offset {
            let is_reset = is_skip && offset == reset_offset && !self.has(SKIP_NO_RESET);
            s.has_covered_record |= !source.has_removed(offset);
            r.append(if is_reset { Kind::Reset } else { Kind::Filler(record) });
        }
        if is_skip && self.has(SKIP_DELETES_FILLERS) {
            r.start = base_offset;
        }
        if let Some(record) = record {
            let is_one_history = r.records().all(|(_, earlier)| earlier.precedes(&record));
            s.has_missed_marker |= is_one_history && is_open(&r.log) && !source.is_open_at(base_offset);
            r.append(Kind::Mirrored(record));
        }
        s.replicas[id as usize] = r;
        Some(())
    }

    fn accept_position(&self, s: &mut State, position: Position) -> Option<()> {
        let old = s.metadata.position;
        require(position.version == old.version + 1 || self.has(POSITION_NO_VERSION) && position != old)?;
        s.metadata.position = position;
        // With versions, the controller rejects every repeated request, so the state need not hold one.
        s.delayed =
            Some(old).filter(|old| self.has(POSITION_NO_VERSION) && (1..position.version).contains(&old.version));
        Some(())
    }

    /// Returns the offset of the reset marker with which the log was sealed.
    fn reset_offset(&self, r: &Replica) -> Option<u8> {
        r.image.promotion_epoch?;
        let from = if self.has(ANY_RESET) { 0 } else { r.cut() };
        (from..r.log.end()).find(|offset| r.log.at(*offset).kind == Kind::Reset)
    }

    /// M17.
    fn must_seal(&self, r: &Replica) -> bool {
        let is_unsealed = r.image.promotion_epoch.is_some() && self.reset_offset(r).is_none();
        let Some(seal) = r.image.seal else { return is_unsealed };
        let is_short = r.log.end() <= seal.reset_offset;
        let is_new_leader = r.log.last().is_none_or(|batch| batch.epoch < r.image.epoch);
        if self.has(TRUST_LONG) {
            return is_unsealed && is_short;
        }
        is_unsealed || self.has(RESEAL_SHORT) && is_short && is_new_leader
    }

    /// Returns the cut if this replica leads and tells it to consumers (M23).
    pub(super) fn answered_cut(&self, s: &State, id: u8) -> Option<u8> {
        let r = &s.replicas[id as usize];
        require(r.image.leader == id && r.image.promotion_epoch.is_some())?;
        require(self.has(EARLY_CUT) || self.reset_offset(r)? < s.committed_end(id))?;
        Some(r.cut())
    }
}

fn begin_sealing(s: &mut State) -> Option<()> {
    require(s.metadata.promotion_epoch.is_none())?;
    s.metadata.epoch += 1;
    s.metadata.promotion_epoch = Some(s.metadata.epoch);
    s.delayed = None;
    Some(())
}

/// Returns true if the source's present history has every record that the log holds or that proved one of its gaps.
/// Returns false after a skip, because the skipped records are unknown.
fn is_prefix_of_source(source: &Source, r: &Replica) -> bool {
    r.log.iter().all(|batch| match batch.kind {
        Kind::Mirrored(record) | Kind::Filler(Some(record)) => source.log.get(record.offset as usize) == Some(&record),
        _ => false,
    })
}
