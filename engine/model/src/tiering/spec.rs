//! The state and the transitions of the tiering model.

use std::fmt;

use super::transaction::{ABORT, COMMIT, DATA, Producer, REVOKE, Transaction, epoch_of, kind_of};
use super::{Cfg, bug::*};

/// Includes one marker that a leader writes by itself.
const MAX_RECORDS: usize = 5;
const MAX_REPLICAS: usize = 3;
/// Includes two rounds for healing.
const MAX_ROUNDS: usize = 5;

/// The leader epoch and the kind of the record at each offset; 0 if there is no record or its epoch is unknown.
pub type Records = [u8; MAX_RECORDS];

/// Returns the records of `[from, to)`.
fn slice(records: Records, from: u8, to: u8) -> Records {
    std::array::from_fn(|offset| if (from..to).contains(&(offset as u8)) { records[offset] } else { 0 })
}

/// A set of objects. Bit n is the data object of round n, and bit n + 8 is its manifest.
pub type Objects = u16;
const DATA_OBJECTS: Objects = 0xff;

fn data_of(round: u8) -> Objects {
    1 << round
}

fn manifest_of(round: u8) -> Objects {
    1 << (round + 8)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Pointer {
    pub sequence: u8,
    pub generation: u8,
    pub is_frozen: bool,
    /// The manifest and the data objects that it lists.
    pub named: Objects,
    pub start: u8,
    pub end: u8,
    /// The leader epoch at `end - 1`, if the pointer names data objects.
    pub last_epoch: u8,
    /// The producer state at `end`, from the last index.
    pub producer: Producer,
    /// The manifest's entry for a transaction that is open at `end`: the uploader's producer state after the marker.
    pub crossing: Option<Producer>,
}

impl Pointer {
    pub fn has_data(&self) -> bool {
        self.named & DATA_OBJECTS != 0
    }
}

/// One version of the partition's metadata, without the ISR.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Image {
    pub leader: u8,
    pub epoch: u8,
    pub unclean_epoch: u8,
    pub is_tiered: bool,
    pub pointer: Pointer,
}

/// An upload round. Its index is its nonce.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Round {
    /// S in the names of the round's objects.
    pub sequence: u8,
    /// The objects for which a PUT was sent.
    pub written: Objects,
    records: Records,
    /// The leader epoch and the pointer of the commit request.
    epoch: u8,
    pointer: Pointer,
    /// The objects that the previous pointer names and this one does not.
    dropped: Objects,
    pub is_requested: bool,
}

/// The log state that a replica is loading in order to resume.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Resume {
    offset: u8,
    start: u8,
    generation: u8,
    epochs: Records,
    producer: Producer,
    /// The leader that supplies the state, or `None` for the store.
    source: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Replica {
    pub image: Image,
    /// The newest leader epoch and unclean epoch, from an image or an append.
    pub epoch: u8,
    pub unclean_epoch: u8,
    /// Covers `[start, end)`. Only `[local_start, end)` is on disk.
    pub log: Records,
    /// The producer state at `local_start`.
    pub producer: Producer,
    pub start: u8,
    pub local_start: u8,
    pub end: u8,
    pub hw: u8,
    pub generation: u8,
    pub is_leading: bool,
    /// The ISR as this replica last knew it, if its image makes it the leader.
    isr: u8,
    /// True if the log is known to be a prefix of the log of the leader of `epoch`.
    pub is_matched: bool,
    /// True from a new unclean epoch until the replica matches a leader, resets its log or leads.
    is_start_suspect: bool,
    pub round: Option<u8>,
    pub resume: Option<Resume>,
}

impl Replica {
    fn advance_start(&mut self, start: u8) {
        self.producer = if start > self.end { Producer::default() } else { self.producer_at(start) };
        self.start = self.start.max(start);
        self.local_start = self.local_start.max(start);
        self.hw = self.hw.max(start);
        self.end = self.end.max(start);
        self.log = slice(self.log, self.start, self.end);
    }

    /// Replaces the log by an empty one at `offset`.
    fn reset(&mut self, start: u8, offset: u8, epochs: Records, producer: Producer) {
        self.producer = producer;
        (self.start, self.local_start, self.hw, self.end) = (start, offset, offset, offset);
        self.log = slice(epochs, start, offset);
        self.is_start_suspect = false;
    }

    /// TS23: a greater generation means that the objects of the evicted records are gone.
    fn learn_generation(&mut self, generation: u8) {
        if generation > self.generation {
            self.generation = generation;
            self.advance_start(self.local_start);
        }
    }

    /// Adopts newer epochs, as in replication R4 and R22.
    fn learn(&mut self, epoch: u8, unclean_epoch: u8) {
        if epoch > self.epoch {
            (self.epoch, self.is_leading, self.is_matched) = (epoch, false, false);
            (self.round, self.resume, self.isr) = (None, None, 0);
        }
        if unclean_epoch > self.unclean_epoch {
            (self.unclean_epoch, self.hw, self.is_start_suspect) = (unclean_epoch, self.local_start, true);
        }
    }
}

/// The number of times that each limited action may still happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Budget {
    pub rounds: u8,
    /// Clean and unclean elections together.
    pub elections: u8,
    pub unclean: u8,
    pub shrinks: u8,
    pub retentions: u8,
    /// Each switch off or on counts once.
    pub switches: u8,
    pub wipes: u8,
    pub freezes: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    pub metadata: Image,
    pub isr: u8,
    pub replicas: [Replica; MAX_REPLICAS],
    pub rounds: [Round; MAX_ROUNDS],
    pub round_count: u8,
    /// The objects whose PUT has finished, unless the store has lost them.
    pub stored: Objects,
    /// The objects for which a DELETE was sent.
    pub deleted: Objects,
    /// The data objects whose index lists the transaction as aborted.
    pub listing_abort: Objects,
    pub transaction: Transaction,
    pub budget: Budget,
    // The remaining fields serve only the properties.
    /// The records that were committed since the last unclean election.
    pub committed: Records,
    /// For each offset, a bit for the epoch of each record that retention or switching off has allowed to go.
    pub released: [u8; MAX_RECORDS],
    pub has_reassigned_offset: bool,
    pub has_evicted_only_copy: bool,
    pub has_resumed_short_isr_member: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Produce(u8),
    /// The transaction's producer or coordinator has the leader append a record.
    Write {
        leader: u8,
        kind: u8,
    },
    /// One append. If the follower has to resume, it does so at `resume_offset`.
    Replicate {
        leader: u8,
        follower: u8,
        resume_offset: u8,
    },
    FinishResume(u8),
    ApplyImage(u8),
    BeginRound {
        leader: u8,
        to: u8,
    },
    FinishPuts(u8),
    AbandonRound(u8),
    Commit {
        round: u8,
    },
    Evict(u8),
    Retain(u8),
    FillDisk(u8),
    Elect(u8),
    ElectUnclean(u8),
    Shrink(u8),
    Expand(u8),
    Wipe(u8),
    Switch,
    /// The store loses all objects, and the partition is frozen.
    Freeze,
}

impl State {
    pub fn is_in_isr(&self, id: u8) -> bool {
        self.isr & 1 << id != 0
    }

    /// Returns the records in those data objects that are among `objects`.
    pub fn records_in(&self, objects: Objects) -> Records {
        let mut records = Records::default();
        for round in (0..self.round_count).filter(|&round| objects & data_of(round) != 0) {
            for (record, uploaded) in records.iter_mut().zip(self.rounds[round as usize].records) {
                *record = uploaded.max(*record);
            }
        }
        records
    }

    /// Returns the objects that were written with an S that satisfies `predicate`.
    pub fn written(&self, predicate: impl Fn(u8) -> bool) -> Objects {
        self.rounds.iter().filter(|round| predicate(round.sequence)).fold(0, |all, round| all | round.written)
    }

    /// Returns the leader of the current epoch, if it has begun to lead.
    pub fn acting_leader(&self) -> Option<&Replica> {
        Some(&self.replicas[self.metadata.leader as usize]).filter(|r| r.is_leading && r.epoch == self.metadata.epoch)
    }

    fn release(&mut self, records: Records) {
        for (released, epoch) in self.released.iter_mut().zip(records).filter(|(_, epoch)| *epoch != 0) {
            *released |= 1 << epoch_of(epoch);
        }
    }
}

impl Cfg {
    pub fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    pub fn init(&self) -> State {
        assert!((self.records as usize) < MAX_RECORDS && self.budget.rounds as usize + 2 <= MAX_ROUNDS);
        let metadata = Image { epoch: 1, is_tiered: true, ..Image::default() };
        let mut s = State { metadata, isr: self.isr, budget: self.budget, ..State::default() };
        for id in 0..self.replicas {
            s.replicas[id as usize] = Replica { image: metadata, epoch: 1, is_matched: id != 0, ..Replica::default() };
        }
        self.settle(&mut s);
        self.prefix.iter().fold(s, |s, action| {
            let mut enabled = Vec::new();
            self.enabled(&s, &mut enabled);
            assert!(enabled.contains(action), "{}: {action:?} is not enabled", self.name);
            self.step(&s, *action)
        })
    }

    pub fn enabled(&self, s: &State, out: &mut Vec<Action>) {
        let mut add = |is_enabled: bool, action| out.extend(is_enabled.then_some(action));
        let budget = s.budget;
        for id in 0..self.replicas {
            let r = &s.replicas[id as usize];
            add(r.image != s.metadata, Action::ApplyImage(id));
            add(self.can_finish_resume(s, r), Action::FinishResume(id));
            add(self.can_evict(s, r), Action::Evict(id));
            add(self.has(FULL_DISK_MOVES_START) && !r.is_leading && r.local_start < r.hw, Action::FillDisk(id));
            add(budget.elections > 0 && s.is_in_isr(id), Action::Elect(id));
            add(budget.elections > 0 && budget.unclean > 0 && !s.is_in_isr(id), Action::ElectUnclean(id));
            if id != s.metadata.leader {
                add(budget.wipes > 0, Action::Wipe(id));
                if let Some(leader) = s.acting_leader() {
                    add(budget.shrinks > 0 && s.is_in_isr(id), Action::Shrink(id));
                    let has_caught_up = r.is_matched && r.epoch == leader.epoch && r.end == leader.end;
                    add(has_caught_up && !s.is_in_isr(id), Action::Expand(id));
                }
            }
            if !r.is_leading {
                continue;
            }
            add(r.end < self.records, Action::Produce(id));
            for kind in [DATA, COMMIT, ABORT] {
                add(r.end < self.records && self.may_write(s, id, kind), Action::Write { leader: id, kind });
            }
            add(budget.retentions > 0 && r.start < r.hw, Action::Retain(id));
            for follower in (0..self.replicas).filter(|&follower| follower != id) {
                for resume_offset in r.local_start..=r.image.pointer.end.clamp(r.local_start, r.end) {
                    add(true, Action::Replicate { leader: id, follower, resume_offset });
                }
            }
            if let Some(round) = r.round {
                let is_putting = s.stored & manifest_of(round) == 0;
                add(is_putting, Action::FinishPuts(id));
                add(is_putting || self.has(DELETE_ON_TIMEOUT), Action::AbandonRound(id));
            } else if budget.rounds > 0 {
                let stable_end = r.last_stable_offset().max(r.image.pointer.end);
                for to in 0..=if self.has(UPLOAD_UNSTABLE) { r.end } else { stable_end } {
                    add(self.has_work(s, r, to), Action::BeginRound { leader: id, to });
                }
            }
        }
        for round in 0..s.round_count {
            add(self.accepts(s, &s.rounds[round as usize]), Action::Commit { round });
        }
        add(budget.switches > 0, Action::Switch);
        add(budget.freezes > 0 && s.metadata.pointer.has_data(), Action::Freeze);
    }

    /// Returns true if the leader has a reason for a round that sets the remote end to `to`.
    pub fn has_work(&self, s: &State, leader: &Replica, to: u8) -> bool {
        let pointer = leader.image.pointer;
        let from = pointer.end.max(leader.start);
        let has_orphans = !self.has(NO_EMPTY_COMMIT) && s.written(|sequence| sequence == pointer.sequence + 1) != 0;
        let needs_commit = has_orphans || leader.start > pointer.start;
        leader.image.is_tiered && !pointer.is_frozen && (to > from || to == from && needs_commit)
    }

    /// TS5: returns true if the controller would accept the round's commit request.
    pub fn accepts(&self, s: &State, round: &Round) -> bool {
        let current = s.metadata.pointer;
        round.is_requested
            && (round.epoch == s.metadata.epoch || self.has(NO_EPOCH_CHECK))
            && s.metadata.is_tiered
            && !current.is_frozen
            && round.sequence == current.sequence + 1
            && round.pointer.start >= current.start
            && round.pointer.end >= current.end
    }

    pub fn can_finish_resume(&self, s: &State, r: &Replica) -> bool {
        // Objects with a DELETE in flight may still be readable.
        r.resume.is_some_and(|resume| resume.source.is_some() || r.image.pointer.named & !s.stored == 0)
    }

    /// TS10: returns true if the replica may evict its first local record.
    fn can_evict(&self, s: &State, r: &Replica) -> bool {
        let pointer = match r.round {
            Some(round) if self.has(EVICT_ON_PUT) && s.stored & manifest_of(round) != 0 => {
                s.rounds[round as usize].pointer
            }
            _ => r.image.pointer,
        };
        r.local_start < pointer.end.min(if self.has(EVICT_ABOVE_HW) { r.end } else { r.hw })
            && r.image.is_tiered
            && r.resume.is_none()
            && pointer.generation == r.generation
            && (!pointer.is_frozen || self.has(EVICT_FROZEN))
    }

    pub fn step(&self, before: &State, action: Action) -> State {
        let mut s = *before;
        match action {
            Action::Produce(id) => {
                let r = &mut s.replicas[id as usize];
                s.has_reassigned_offset |= r.epoch == s.metadata.epoch && r.end < s.metadata.pointer.end;
                r.append(0);
            }
            Action::Write { leader, kind } => {
                let r = &mut s.replicas[leader as usize];
                match kind {
                    DATA => s.transaction.records[r.end as usize] = DATA | r.epoch,
                    _ => s.transaction.decision = kind,
                }
                r.append(kind);
            }
            Action::Replicate { leader, follower, resume_offset } => {
                self.replicate(&mut s, leader, follower, resume_offset)
            }
            Action::FinishResume(id) => self.finish_resume(&mut s, id),
            Action::ApplyImage(id) => self.apply_image(&mut s, id),
            Action::BeginRound { leader, to } => self.begin_round(&mut s, leader, to),
            Action::FinishPuts(id) => {
                let round = &mut s.rounds[s.replicas[id as usize].round.unwrap() as usize];
                s.stored |= round.written;
                round.is_requested = true;
                if self.has(DELETE_EARLY) {
                    s.deleted |= round.dropped;
                }
            }
            Action::AbandonRound(id) => {
                let round = s.rounds[s.replicas[id as usize].round.take().unwrap() as usize];
                if self.has(DELETE_ON_TIMEOUT) && round.is_requested {
                    s.deleted |= round.written;
                }
            }
            Action::Commit { round } => s.metadata.pointer = s.rounds[round as usize].pointer,
            Action::Evict(id) => {
                let r = &mut s.replicas[id as usize];
                // A replica that has not yet applied the freeze cannot know that the objects are lost.
                let is_stored = before.records_in(s.stored)[r.local_start as usize] != 0;
                s.has_evicted_only_copy |= r.image.pointer.is_frozen && !is_stored;
                r.producer = r.producer_at(r.local_start + 1);
                r.local_start += 1;
                r.hw = r.hw.max(r.local_start);
            }
            Action::Retain(id) => {
                let r = before.replicas[id as usize];
                s.budget.retentions -= 1;
                s.release(slice(r.log, r.start, r.start + 1));
                s.replicas[id as usize].advance_start(r.start + 1);
            }
            Action::FillDisk(id) => s.replicas[id as usize].advance_start(before.replicas[id as usize].local_start + 1),
            Action::Elect(id) | Action::ElectUnclean(id) => {
                s.budget.elections -= 1;
                (s.metadata.leader, s.metadata.epoch) = (id, s.metadata.epoch + 1);
                if action == Action::ElectUnclean(id) {
                    s.budget.unclean -= 1;
                    (s.isr, s.metadata.unclean_epoch, s.committed) = (1 << id, s.metadata.epoch, Records::default());
                }
            }
            Action::Shrink(id) => {
                s.budget.shrinks -= 1;
                s.isr &= !(1 << id);
            }
            Action::Expand(id) => s.isr |= 1 << id,
            Action::Wipe(id) => {
                s.budget.wipes -= 1;
                s.isr &= !(1 << id);
                s.replicas[id as usize] = Replica { generation: s.metadata.pointer.generation, ..Replica::default() };
                self.apply_image(&mut s, id);
            }
            Action::Switch => self.switch(&mut s),
            Action::Freeze => {
                s.budget.freezes -= 1;
                (s.stored, s.metadata.pointer.is_frozen) = (0, true);
            }
        }
        self.settle(&mut s);
        s
    }

    /// TS23: switches tiering off if it is on, and on if it is off.
    fn switch(&self, s: &mut State) {
        s.budget.switches = s.budget.switches.saturating_sub(1);
        s.metadata.is_tiered ^= true;
        if !s.metadata.is_tiered {
            let old = s.metadata.pointer;
            s.release(s.records_in(old.named));
            s.metadata.pointer = Pointer {
                sequence: old.sequence + 1,
                generation: old.generation + 1,
                start: old.start,
                end: if self.has(OFF_KEEPS_END) { old.end } else { old.start },
                ..Pointer::default()
            };
        }
    }

    fn apply_image(&self, s: &mut State, id: u8) {
        let (r, image) = (&mut s.replicas[id as usize], s.metadata);
        if let Some(nonce) = r.round.take_if(|nonce| image.pointer.sequence >= s.rounds[*nonce as usize].sequence)
            && (image.pointer.named & manifest_of(nonce) != 0 || self.has(SUCCESS_BY_SEQUENCE))
            && !image.pointer.is_frozen
        {
            s.deleted |= s.rounds[nonce as usize].dropped;
        }
        if image.pointer.generation > r.image.pointer.generation && !self.has(RESUME_OUTLIVES_OFF) {
            r.resume.take_if(|resume| resume.source.is_none());
        }
        r.image = image;
        r.learn(image.epoch, image.unclean_epoch);
    }

    /// TS7, TS8 and TS12: sends the PUTs of a round that moves the remote end to `to` and commits the log start.
    fn begin_round(&self, s: &mut State, id: u8, to: u8) {
        let (r, nonce) = (s.replicas[id as usize], s.round_count);
        let old = r.image.pointer;
        let from = old.end.max(r.start);
        let written = manifest_of(nonce) | if to > from { data_of(nonce) } else { 0 };
        let kept = (0..nonce)
            .filter(|&round| s.rounds[round as usize].records[r.start as usize..].iter().any(|&epoch| epoch != 0))
            .fold(0, |kept, round| kept | old.named & data_of(round));
        let mut pointer = Pointer { sequence: old.sequence + 1, named: kept | written, start: r.start, end: to, ..old };
        pointer.last_epoch = if pointer.has_data() { epoch_of(r.log[to as usize - 1]) } else { 0 };
        if to > from {
            let ended = r.producer_at(r.end);
            pointer.producer = r.producer_at(to);
            pointer.crossing = pointer.producer.open_since().map(|_| ended);
            let has_data = r.log[from as usize..to as usize].iter().any(|record| kind_of(*record) == DATA);
            if has_data && (ended.outcome() == ABORT || ended.outcome() == REVOKE && self.has(INDEX_REVOKED)) {
                s.listing_abort |= data_of(nonce);
            }
        }
        s.rounds[nonce as usize] = Round {
            sequence: pointer.sequence,
            written,
            records: slice(r.log, from.max(r.local_start), to),
            epoch: r.epoch,
            pointer,
            dropped: old.named & !kept,
            is_requested: self.has(COMMIT_EARLY),
        };
        s.replicas[id as usize].round = Some(nonce);
        s.round_count += 1;
        s.budget.rounds = s.budget.rounds.saturating_sub(1);
    }

    /// TS15: the follower matches its log with the leader's and copies one record, or else resets its log.
    fn replicate(&self, s: &mut State, leader: u8, follower: u8, resume_offset: u8) {
        let (l, is_in_isr) = (s.replicas[leader as usize], s.is_in_isr(follower));
        let f = &mut s.replicas[follower as usize];
        if l.epoch < f.epoch {
            return;
        }
        f.learn(l.epoch, l.unclean_epoch);
        if f.resume.is_some() {
            return;
        }
        if !self.has(GENERATION_BY_IMAGE) {
            f.learn_generation(l.generation);
        }
        let from = l.local_start.max(f.local_start);
        let is_same = |offset: u8| offset < f.end.min(l.end) && f.log[offset as usize] == l.log[offset as usize];
        let fits = from <= f.end.min(l.end) && (from <= f.hw || f.is_matched || is_same(from));
        let distrusts_start = f.is_start_suspect && !self.has(UNCLEAN_KEEPS_START);
        let hides_records = distrusts_start && f.start > l.start;
        let skips_ahead = f.local_start == f.end && f.end < resume_offset && resume_offset > l.start;
        if fits && !hides_records && !skips_ahead {
            let common = (from..).find(|&offset| !is_same(offset)).unwrap();
            f.end = l.end.min(common + 1);
            f.log = slice(f.log, f.start, common);
            if common < f.end {
                f.log[common as usize] = l.log[common as usize];
            }
            (f.is_matched, f.is_start_suspect) = (true, false);
            f.hw = f.hw.max(l.hw.min(f.end));
            f.advance_start(l.start.min(f.hw));
        } else if resume_offset > l.start {
            s.has_resumed_short_isr_member |= is_in_isr && l.epoch >= s.metadata.unclean_epoch && f.end < resume_offset;
            f.is_matched = false;
            f.resume = Some(Resume {
                offset: resume_offset,
                start: if distrusts_start { l.start } else { f.start.clamp(l.start, resume_offset) },
                generation: l.generation,
                epochs: slice(l.log, l.start, resume_offset),
                producer: l.producer_at(resume_offset),
                source: Some(leader),
            });
            if self.has(RESET_EARLY) {
                f.reset(l.start, resume_offset, Records::default(), Producer::default());
            }
        } else {
            // Replication R19: an empty log at the leader's log start needs no leader epochs.
            let producer = if self.forgets_producer { Producer::default() } else { l.producer };
            f.reset(l.start, l.start, Records::default(), producer);
        }
    }

    /// TS14: replaces the log once the log state is loaded.
    fn finish_resume(&self, s: &mut State, id: u8) {
        let mut resume = s.replicas[id as usize].resume.take().unwrap();
        if let Some(source) = resume.source.filter(|_| self.has(RESUME_MIXED)) {
            let source = &s.replicas[source as usize];
            (resume.start, resume.generation) = (source.start.clamp(resume.start, resume.offset), source.generation);
        }
        let r = &mut s.replicas[id as usize];
        r.reset(resume.start, resume.offset, resume.epochs, resume.producer);
        r.generation = resume.generation.max(if self.has(RESUME_KEEPS_GENERATION) { r.generation } else { 0 });
    }

    /// TS12 and TS16: makes an elected replica lead, or begins its resume from the store, or leaves it offline.
    fn try_to_lead(&self, s: &mut State, id: u8) {
        let mut r = s.replicas[id as usize];
        let pointer = r.image.pointer;
        let is_checked = match self.has(CHECK_WITHOUT_OBJECTS) {
            true => r.start < pointer.end,
            false => pointer.has_data() && r.start.max(pointer.start) < pointer.end,
        };
        if !self.has(NO_FLOOR) && (pointer.has_data() || !is_checked) {
            r.advance_start(pointer.start);
        }
        let is_short = is_checked && r.end < pointer.end;
        let differs =
            is_checked && epoch_of(r.log[pointer.end as usize - 1]) != pointer.last_epoch && !self.has(LEAD_BY_OFFSET);
        let is_unclean = match self.has(UNCLEAN_THIS_EPOCH) {
            true => r.unclean_epoch == r.epoch,
            false => r.unclean_epoch > pointer.last_epoch,
        };
        if !is_short && !differs {
            (r.is_leading, r.is_start_suspect) = (true, false);
        } else if pointer.has_data() && (is_short || is_unclean) {
            r.resume = Some(Resume {
                offset: pointer.end,
                start: r.start,
                generation: pointer.generation,
                epochs: s.records_in(pointer.named),
                producer: pointer.producer,
                source: None,
            });
        }
        s.replicas[id as usize] = r;
        if r.is_leading {
            self.restore_marker(s, id);
        }
    }

    /// Takes the steps that follow an action without delay.
    pub fn settle(&self, s: &mut State) {
        for id in 0..self.replicas {
            let r = &mut s.replicas[id as usize];
            r.learn_generation(r.image.pointer.generation);
            if r.image.leader != id || r.image.epoch != r.epoch {
                continue;
            }
            if r.epoch == s.metadata.epoch {
                r.isr = s.isr;
            }
            if !r.is_leading {
                self.try_to_lead(s, id);
            }
            if s.replicas[id as usize].is_leading {
                self.advance_hw(s, id);
                self.sweep(s, id);
            }
        }
        // Forget the requests that can have no further effect, so that equivalent states merge.
        for nonce in 0..s.round_count {
            let round = &mut s.rounds[nonce as usize];
            let is_running = s.replicas.iter().any(|r| r.round == Some(nonce));
            let is_current = round.epoch == s.metadata.epoch || self.has(NO_EPOCH_CHECK);
            if !(is_running || round.is_requested && is_current && round.sequence > s.metadata.pointer.sequence) {
                *round = Round {
                    sequence: round.sequence,
                    written: round.written,
                    records: round.records,
                    ..Round::default()
                };
            }
        }
    }

    fn advance_hw(&self, s: &mut State, id: u8) {
        let l = s.replicas[id as usize];
        let followers = (0..self.replicas).filter(|&other| other != id && l.isr & 1 << other != 0);
        let acknowledged = |f: &Replica| if f.is_matched && f.epoch == l.epoch { f.end } else { 0 };
        let hw = followers.map(|f| acknowledged(&s.replicas[f as usize])).fold(l.end, u8::min).max(l.hw);
        s.replicas[id as usize].hw = hw;
        if l.epoch >= s.metadata.unclean_epoch {
            for (committed, epoch) in s.committed.iter_mut().zip(slice(l.log, l.start, hw)).filter(|(c, _)| **c == 0) {
                *committed = epoch;
            }
        }
    }

    /// TS13: sends a DELETE for each object that the leader's image proves to be unused.
    fn sweep(&self, s: &mut State, id: u8) {
        let r = &s.replicas[id as usize];
        let pointer = r.image.pointer;
        if r.round.is_none() && !pointer.is_frozen {
            let max_sequence = pointer.sequence + self.has(SWEEP_NEXT) as u8;
            s.deleted |= s.written(|sequence| sequence <= max_sequence) & !pointer.named;
        }
    }
}

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Pointer { sequence, generation, named, start, end, .. } = self.pointer;
        write!(f, "e{} u{} leader {} ", self.epoch, self.unclean_epoch, self.leader)?;
        write!(f, "S{sequence} g{generation} {start}..{end} names {named:#x}")?;
        f.write_str(if self.is_tiered { "" } else { " off" })?;
        f.write_str(if self.pointer.is_frozen { " frozen" } else { "" })
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} isr {:03b} committed {:?}", self.metadata, self.isr, self.committed)?;
        write!(f, " stored {:#x} deleted {:#x}", self.stored, self.deleted)?;
        for (id, r) in self.replicas.iter().enumerate().filter(|(_, r)| r.epoch > 0) {
            write!(f, " | {id}: e{} g{} {:x?} ", r.epoch, r.generation, &r.log[..r.end as usize])?;
            write!(f, "start {} local {} hw {}", r.start, r.local_start, r.hw)?;
            f.write_str(if r.is_leading { " leading" } else { "" })?;
            f.write_str(if r.resume.is_some() { " resuming" } else { "" })?;
            if r.image != self.metadata {
                write!(f, " ({})", r.image)?;
            }
        }
        Ok(())
    }
}
