//! The invariants of the tiering model.

use stateright::Property;

use super::Cfg;
use super::spec::{Action, Records, Replica, State};
use super::transaction::{epoch_of, is_read_whole_or_not_at_all};

pub fn all(cfg: &Cfg) -> Vec<Property<Cfg>> {
    let mut properties = vec![
        Property::always("committed records are kept", |_, s| committed_records_are_kept(s)),
        Property::always("only released records go", |_, s| only_released_records_go(s)),
        Property::always("named objects exist", |_, s| named_objects_exist(s)),
        Property::always("objects equal the leader's log", |_, s| objects_equal_the_leaders_log(s)),
        Property::always("both tiers read the same", |_, s| both_tiers_read_the_same(s)),
        Property::always("no needless freeze", |_, s| no_needless_freeze(s)),
        Property::always("remote offsets are never reassigned", |_, s: &State| !s.has_reassigned_offset),
        Property::always("no eviction of an only copy", |_, s: &State| !s.has_evicted_only_copy),
        Property::always("no ISR member resumes with missing records", |_, s: &State| !s.has_resumed_short_isr_member),
    ];
    if cfg.has_transaction {
        properties.push(Property::always("no marker is guessed", |_, s: &State| !s.transaction.has_guessed_marker));
        properties.push(Property::always("a transaction is read whole or not at all", is_read_whole_or_not_at_all));
    }
    if cfg.liveness {
        properties.push(Property::always("heals", heals));
    }
    properties
}

/// Returns the log start that the replica would have as a leader, after TS23 and TS12.
fn effective_start(s: &State, r: &Replica) -> usize {
    let pointer = s.metadata.pointer;
    pointer.start.max(if r.generation < pointer.generation { r.local_start } else { r.start }) as usize
}

fn isr_members(s: &State) -> impl Iterator<Item = &Replica> {
    s.replicas.iter().zip(0..).filter(|(_, id)| s.is_in_isr(*id)).map(|(r, _)| r)
}

fn remote_records(s: &State) -> Records {
    s.records_in(s.metadata.pointer.named)
}

/// Each committed record at or above an ISR member's effective log start is in a named object if the member has evicted
/// it, and otherwise on the member's disk.
fn committed_records_are_kept(s: &State) -> bool {
    let remote = remote_records(s);
    isr_members(s).all(|r| {
        (effective_start(s, r)..remote.len()).all(|offset| {
            let tier = if offset < r.local_start as usize { remote } else { r.log };
            [0, tier[offset]].contains(&s.committed[offset])
        })
    })
}

/// An ISR member's effective log start passes a committed record only if a leader's retention deleted that record, or
/// if the record was in the store when tiering was switched off.
fn only_released_records_go(s: &State) -> bool {
    let may_go =
        |offset: usize| s.committed[offset] == 0 || s.released[offset] & 1 << epoch_of(s.committed[offset]) != 0;
    isr_members(s).all(|r| (0..effective_start(s, r)).all(may_go))
}

/// Each named object has been stored and has no DELETE in flight. Only a frozen partition may have lost objects.
fn named_objects_exist(s: &State) -> bool {
    let pointer = s.metadata.pointer;
    pointer.named & s.deleted == 0 && (pointer.is_frozen || pointer.named & !s.stored == 0)
}

/// The named objects cover the pointer's range, and the acting leader's log agrees with them from its log start.
fn objects_equal_the_leaders_log(s: &State) -> bool {
    let (pointer, remote) = (s.metadata.pointer, remote_records(s));
    let agrees = |offset: u8| {
        let epoch = remote[offset as usize];
        epoch != 0 && s.acting_leader().is_none_or(|l| offset < l.start || l.log[offset as usize] == epoch)
    };
    !pointer.has_data() || (pointer.start..pointer.end).all(agrees)
}

/// On any replica, the store has the same record as the log at each evicted offset. Once the replica knows the last
/// unclean epoch, the same holds at each uploaded offset below its HW.
fn both_tiers_read_the_same(s: &State) -> bool {
    let remote = remote_records(s);
    s.replicas.iter().filter(|r| r.resume.is_none()).all(|r| {
        let is_current = r.unclean_epoch == s.metadata.unclean_epoch;
        (effective_start(s, r)..r.hw as usize).all(|offset| match offset < r.local_start as usize {
            true => remote[offset] != 0 && r.log[offset] == remote[offset],
            false => !is_current || [0, r.log[offset]].contains(&remote[offset]),
        })
    })
}

/// TS25: without a rollback of the metadata, a leader with the current image sees no sign of one.
fn no_needless_freeze(s: &State) -> bool {
    let pointer = s.metadata.pointer;
    s.written(|sequence| sequence > pointer.sequence + 1) == 0
        && s.acting_leader().is_none_or(|l| l.image != s.metadata || l.local_start <= pointer.end.max(l.start))
}

/// Once faults end, the partition gets a leader, followers and uploads catch up, and one sweep leaves only the named
/// objects. Every late PUT takes effect before that sweep. The operator switches a frozen partition off.
fn heals(cfg: &Cfg, s: &State) -> bool {
    const MAX_STEPS: usize = 64;
    let mut s = *s;
    for _ in 0..MAX_STEPS {
        if let Some(action) = next_healing_action(cfg, &s) {
            s = cfg.step(&s, action);
            continue;
        }
        s.deleted = 0;
        cfg.settle(&mut s);
        let pointer = s.metadata.pointer;
        return s.acting_leader().is_some_and(|leader| !s.metadata.is_tiered || pointer.end == leader.end)
            && s.written(|_| true) & !s.deleted == pointer.named;
    }
    false
}

fn next_healing_action(cfg: &Cfg, s: &State) -> Option<Action> {
    if s.metadata.pointer.is_frozen {
        return Some(Action::Switch);
    }
    let replicas = || (0..cfg.replicas).zip(&s.replicas);
    for (id, r) in replicas() {
        if r.image != s.metadata {
            return Some(Action::ApplyImage(id));
        } else if cfg.can_finish_resume(s, r) {
            return Some(Action::FinishResume(id));
        }
    }
    let (leader, l) = (s.metadata.leader, s.acting_leader()?);
    if let Some((follower, _)) = replicas().find(|(id, f)| *id != leader && !(f.is_matched && f.end == l.end)) {
        return Some(Action::Replicate { leader, follower, resume_offset: l.local_start });
    }
    match l.round {
        Some(round) if cfg.accepts(s, &s.rounds[round as usize]) => Some(Action::Commit { round }),
        Some(_) => Some(Action::FinishPuts(leader)),
        None => cfg.has_work(s, l, l.hw).then_some(Action::BeginRound { leader, to: l.hw }),
    }
}
