//! The properties of the mirroring model.

use stateright::Property;

use super::Cfg;
use super::bug::*;
use super::source::Content;
use super::spec::{Action, Kind, LeaderAction, PROGRESS, Replica, SourceAction, State, is_open};

pub fn all() -> Vec<Property<Cfg>> {
    vec![
        Property::always("records keep their offsets", |_, s| every_log(s, keeps_offsets)),
        Property::always("fillers cover no record", |_, s: &State| !s.has_covered_record),
        Property::always("histories are never spliced", |_, s| every_log(s, has_one_history)),
        Property::always("no needless stop", |_, s: &State| !s.has_stopped_needlessly),
        Property::always("no start above the source's", |_, s| every_log(s, |r| r.start <= s.source.max_start)),
        Property::always("no transaction stays open", |_, s: &State| !s.has_missed_marker),
        Property::always("no undecided record is exposed", |_, s| every_log(s, hides_undecided_records)),
        Property::always("local and mirrored producers are apart", |cfg, s| every_log(s, |r| is_separated(cfg, r))),
        Property::always("the cut is final", |_, s| cut_is_final(s)),
        Property::always("a promotion loses nothing", |_, s| promotion_loses_nothing(s)),
        Property::always("attached clusters agree", attached_clusters_agree),
        Property::always("consumers return to the cut only", consumers_return_to_the_cut_only),
        Property::always("copying and sealing end", copying_and_sealing_end),
    ]
}

fn every_log(s: &State, condition: impl Fn(&Replica) -> bool) -> bool {
    s.replicas.iter().all(condition)
}

/// Below the cut, a log has no local batch, and each record has its source offset. A fetch returns only records that
/// the source has committed.
fn keeps_offsets(r: &Replica) -> bool {
    r.records().all(|(offset, record)| offset == record.offset && offset < r.cut())
        && r.log[..r.cut() as usize].iter().all(|batch| !matches!(batch.kind, Kind::Abort | Kind::Local))
}

/// One log of the source had all readable records at the same time.
fn has_one_history(r: &Replica) -> bool {
    let Some((_, last)) = r.records().last() else { return true };
    r.records().all(|(offset, record)| offset < r.start || record.precedes(&last))
}

/// A reset marker forgets an open transaction without aborting it, so no record of that transaction may be readable.
fn hides_undecided_records(r: &Replica) -> bool {
    let forgets = |end: u8| r.log.at(end).kind == Kind::Reset && is_open(&r.log[..end as usize]);
    (0..r.log.end()).filter(|end| forgets(*end)).all(|end| {
        r.records()
            .all(|(offset, record)| !(r.start..end).contains(&offset) || record.content != Content::Transactional)
    })
}

/// No local batch meets mirrored producer state, and no reset marker removes a local producer's state.
fn is_separated(cfg: &Cfg, r: &Replica) -> bool {
    let mut has_mirrored_state = false;
    let mut has_local_state = false;
    r.log.iter().all(|batch| {
        match batch.kind {
            Kind::Mirrored(_) => has_mirrored_state = true,
            Kind::Local => has_local_state = true,
            Kind::Reset if has_local_state => return false,
            Kind::Reset if !cfg.has(NO_RESET) => has_mirrored_state = false,
            _ => {}
        }
        !(has_mirrored_state && has_local_state)
    })
}

/// Without an unclean election, the recorded cut is that of every later leader.
fn cut_is_final(s: &State) -> bool {
    let leader = s.leader();
    s.had_unclean_election
        || leader.image.epoch != s.metadata.epoch
        || s.metadata.seal.is_none_or(|seal| seal.cut == leader.cut())
}

/// After a fenced promotion, the leader has every record that the source has committed, also later, and still holds.
fn promotion_loses_nothing(s: &State) -> bool {
    let leader = s.leader();
    let is_copied = |offset: u8| leader.records().any(|entry| entry == (offset, *s.source.log.at(offset)));
    !s.is_promoted
        || s.had_unclean_election
        || (0..s.source.committed_end).all(|offset| s.source.has_removed(offset) || is_copied(offset))
}

/// If M21 lets the old source keep its log, the new cluster has the same record wherever both have one.
fn attached_clusters_agree(cfg: &Cfg, s: &State) -> bool {
    let Some(seal) = s.metadata.seal.filter(|_| !s.had_unclean_election) else { return true };
    let source = &s.source;
    let Some(last) = source.log.last() else { return true };
    let is_attached = source.topic_id == 0
        && (last.offset < seal.cut || cfg.has(ATTACH_BEYOND_CUT))
        && (last.epoch == s.metadata.position.epoch_at(last.offset) || cfg.has(ATTACH_BY_OFFSET));
    let leader = s.leader();
    let agrees = |offset: u8| match leader.log.get(offset as usize).map(|batch| batch.kind) {
        Some(Kind::Mirrored(record)) => record == *source.log.at(offset),
        _ => offset < seal.cut,
    };
    !is_attached || (leader.start..source.log.end()).all(|offset| source.has_removed(offset) || agrees(offset))
}

/// A consumer that has read any record of the source keeps its offset while the partition is mirroring. Later, it
/// returns to the cut if it is beyond the cut, and never to a lower offset.
fn consumers_return_to_the_cut_only(cfg: &Cfg, s: &State) -> bool {
    let leader = s.leader();
    let cut = cfg.answered_cut(s, s.metadata.leader);
    let local_end = |epoch: u8| leader.log.iter().take_while(|batch| batch.epoch <= epoch).count() as u8;
    let epoch_end = |epoch: u8| match leader.image.promotion_epoch {
        _ if cfg.has(LOCAL_LOOKUP) => Some(local_end(epoch)),
        None => Some(u8::MAX),
        Some(promotion_epoch) if epoch < promotion_epoch => cut,
        Some(_) => cut.map(|_| local_end(epoch)),
    };
    let is_answer_right = s.source.log[..s.source.committed_end as usize].iter().all(|record| {
        let next = record.offset + 1;
        epoch_end(record.epoch).is_none_or(|end| next.min(end) == next.min(cut.unwrap_or(u8::MAX)))
    });
    let was_answer_final = s.metadata.seal.zip(s.min_answered_cut).is_none_or(|(seal, lowest)| lowest == seal.cut);
    is_answer_right && (was_answer_final || s.had_unclean_election)
}

/// Without further faults, a sealing partition becomes writable with the right cut. Any other partition stops, or
/// reaches the source's start and end, so that a promotion can begin.
fn copying_and_sealing_end(cfg: &Cfg, s: &State) -> bool {
    let id = s.metadata.leader;
    let others = [Action::Source(SourceAction::Commit), Action::Learn(0), Action::Learn(1)];
    let actions = others.into_iter().chain(PROGRESS.map(|action| Action::Leader(id, action)));
    let has_ended = |s: &State| {
        let leader = s.leader();
        match s.metadata.promotion_epoch {
            _ if leader.image != s.metadata => false,
            Some(_) => {
                s.metadata.seal.is_some_and(|seal| seal.cut == leader.cut())
                    && cfg.step(s, Action::Leader(id, LeaderAction::Seal)).is_none()
            }
            None => {
                s.metadata.is_stopped || s.committed_end(id) == s.source.log.end() && leader.start >= s.source.start
            }
        }
    };
    let mut s = *s;
    for _ in 0..32 {
        for action in actions.clone() {
            if has_ended(&s) {
                return true;
            }
            if let Some(next) = cfg.step(&s, action) {
                s = next;
            }
        }
    }
    false
}
