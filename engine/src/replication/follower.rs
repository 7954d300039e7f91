//! A follower: takes what continues its log, and cuts that only where an append itself proves it wrong.

use super::LogView;
use super::message::{Answer, Append};
use crate::log::CompactionBounds;

/// What is to be done with an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Cut the log off at this offset. That must be durable no later than what is written there next (R2).
    Cut(i64),
    /// Empty the log, durably, and go on at this offset (R19, K4, K5).
    Empty(i64),
    /// Make these the log's bounds, durably (K5, K7).
    Inherit(CompactionBounds),
    /// Append its batches from this offset on, which is the log's end.
    Take(i64),
    /// It would cut off what is committed, from this offset on (S2): its sender has lost records unknown to the controller.
    Contradicts(i64),
    /// The log has all of it.
    Done,
    /// It is not taken; tell who has sent it.
    Answer(Answer),
}

/// A follower within one leader epoch.
#[derive(Debug)]
pub(super) struct Follower {
    /// Whose epoch it is.
    pub leader: i32,
    /// Up to here its log is known to be the leader's; `None` before an append has fitted.
    matched: Option<i64>,
    /// The last start and end that the leader was told, and in which of its rounds.
    told: Option<(i64, i64)>,
    round: u32,
    /// Whether it has judged an append of this leader.
    has_begun: bool,
}

impl Follower {
    pub(super) fn new(leader: i32) -> Follower {
        Follower { leader, matched: None, told: None, round: 0, has_begun: false }
    }

    /// Whether the two logs may have been compacted by records that an unclean election has taken from the other: then the same epochs
    /// do not mean the same values.
    pub(super) fn may_differ_in_holes(&self, append: &Append, log: LogView<'_>) -> bool {
        let (own, of_leader) = (log.bounds.holes, append.bounds.holes);
        let has_holes = if log.start == log.end { own > of_leader } else { own.max(of_leader) > log.start };
        !self.has_begun && has_holes && log.epoch_at(log.end - 1) < append.unclean_epoch
    }

    /// R5, R6.
    pub(super) fn on_append(&mut self, append: &Append, high_watermark: &mut i64, log: LogView<'_>) -> Step {
        self.has_begun = true;
        if planted!(FollowerHwUnmatched) {
            *high_watermark = append.high_watermark.min(log.durable_end).max(*high_watermark);
        }
        if planted!(TruncateToHw) && self.matched.is_none() && log.end > *high_watermark {
            self.matched = Some(0);
            return Step::Cut(*high_watermark);
        }
        // Only an unclean leader can end before what a leader has compacted.
        if append.is_empty() && self.matched.is_none() && append.from < log.bounds.holes {
            return Step::Empty(append.log_start);
        }
        if append.first_batch < append.from && log.start == log.end && log.end <= append.from {
            // A batch is taken whole, and the start moves into it afterwards.
            return if log.end == append.first_batch { take(append, log) } else { Step::Empty(append.first_batch) };
        }
        if let Some(step) = self.refuse_start(append, *high_watermark, log) {
            return step;
        }
        // One leader has written all of an epoch: where both logs have it, they have the same.
        let is_same = log.epoch_at(append.from) == append.epoch;
        let same_to = if is_same { log.end_of_epoch_at(append.from).min(append.to) } else { append.from };
        let is_wrong = match append.is_empty() {
            // The leader's log ended here. What it has appended since has its own epoch.
            true => same_to < log.end && log.epoch_at(same_to) != append.leader_epoch,
            false => same_to < append.to.min(log.end),
        };
        if is_wrong {
            assert!(log.epoch_at(same_to) < append.leader_epoch, "a leader does not contradict itself");
            if same_to < *high_watermark {
                return Step::Contradicts(same_to);
            }
            // Only an unclean leader can contradict what is compacted.
            return if same_to < log.bounds.holes { Step::Empty(append.log_start) } else { Step::Cut(same_to) };
        }
        if same_to < append.to {
            return take(append, log);
        }
        let matched = self.matched.map_or(append.to, |matched| matched.max(append.to));
        self.matched = Some(matched);
        // R17.
        *high_watermark = append.high_watermark.min(matched).max(*high_watermark);
        if append.round != self.round {
            // The leader may have missed what it was told.
            (self.round, self.told) = (append.round, None);
        }
        Step::Done
    }

    /// What is to be done unless all that the log has before the append is known to be the leader's.
    fn refuse_start(&self, append: &Append, high_watermark: i64, log: LogView<'_>) -> Option<Step> {
        let from = append.from;
        if from < log.start {
            // What it has given up was committed: only an unclean leader can end before that.
            let is_ahead = append.is_empty() && self.matched.is_none();
            return Some(if is_ahead { Step::Empty(append.log_start) } else { Step::Answer(append.mismatch(log)) });
        }
        let is_known = from <= high_watermark || Some(from) <= self.matched;
        let fits = match () {
            () if from > log.end => false,
            () if from == log.start => true,
            // The leader has forgotten the epoch before its start.
            () if from == append.log_start => is_known || (from < log.end && log.epoch_at(from) == append.epoch),
            () => {
                if planted!(MatchOffsetOnly) {
                    return None;
                }
                log.epoch_at(from - 1) == append.epoch_before
            }
        };
        // R19: all that it has is given up, or was never committed.
        (!fits).then(|| if from == append.log_start { Step::Empty(from) } else { Step::Answer(append.mismatch(log)) })
    }

    /// Whether it has neither told its leader of any record, nor is about to.
    pub(super) fn has_promised_nothing(&self) -> bool {
        self.matched.is_none()
    }

    /// From where to where it has the leader's log on stable storage, if that is news.
    pub(super) fn acknowledge(&mut self, log: LogView<'_>) -> Option<(i64, i64)> {
        let mut matched = self.matched;
        if planted!(AckUnmatched) && self.leader >= 0 {
            matched = Some(log.end);
        }
        let matched = matched?;
        let mut end = matched.min(log.durable_end);
        if planted!(AckBeforeDurable) {
            end = matched;
        }
        (self.told.replace((log.start, end)) != Some((log.start, end))).then_some((log.start, end))
    }
}

fn take(append: &Append, log: LogView<'_>) -> Step {
    match inherited(append, log) {
        None => Step::Empty(append.log_start),
        Some(bounds) if bounds != log.bounds => Step::Inherit(bounds),
        Some(_) => Step::Take(log.end),
    }
}

/// The bounds that a log has once it takes batches of the append at its end; `None` if it could keep a value whose tombstone the leader
/// has removed. Rules K4, K5 and K7 of the model `compaction`.
fn inherited(append: &Append, log: LogView<'_>) -> Option<CompactionBounds> {
    let (of_leader, end, mut own) = (append.bounds, log.end, log.bounds);
    let has_holes = end < of_leader.holes;
    let mut is_catching_up = end >= own.settled;
    let mut has_seen_removed_tombstones = of_leader.gone <= end;
    let mut can_continue_rebuild = (of_leader.gone..=of_leader.settled).contains(&own.settled);
    if planted!(RebuildAsCatchUp) {
        is_catching_up = true;
    }
    if planted!(CatchUpPastTombstones) {
        has_seen_removed_tombstones = true;
    }
    if planted!(RebuildMixed) {
        can_continue_rebuild = true;
    }
    if log.start == end {
        if has_holes || end < own.settled {
            (own.settled, own.gone) = (of_leader.settled, of_leader.gone);
        }
    } else if is_catching_up {
        has_seen_removed_tombstones.then_some(())?;
    } else if can_continue_rebuild {
        own.gone = own.gone.max(of_leader.gone);
    } else {
        (own.gone.max(of_leader.gone) <= end).then_some(())?;
        own.settled = end;
        if planted!(SettledKept) {
            own.settled = log.bounds.settled;
        }
    }
    if has_holes {
        (own.holes, own.decided) = (own.holes.max(of_leader.holes), own.decided.max(of_leader.decided));
    }
    if planted!(GoneNotInherited) {
        own.gone = log.bounds.gone;
    }
    if planted!(HolesNotInherited) {
        own.holes = log.bounds.holes;
    }
    if planted!(HolesAsSettled) {
        own.holes = log.bounds.holes.max(own.holes.min(of_leader.settled));
    }
    Some(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LeaderEpochs;

    /// What a log from 0 to `end` has once it takes from a leader with those H, Q and D.
    fn after(own: CompactionBounds, end: i64, [holes, settled, gone]: [i64; 3]) -> Option<CompactionBounds> {
        let append = Append {
            leader_epoch: 0,
            unclean_epoch: -1,
            round: 0,
            epoch_before: 0,
            epoch: 0,
            from: end,
            first_batch: end,
            to: end + 1,
            high_watermark: holes,
            log_start: 0,
            bounds: CompactionBounds { holes, settled, gone, decided: holes, clean: settled },
        };
        inherited(&append, LogView { start: 0, end, durable_end: end, epochs: &LeaderEpochs::default(), bounds: own })
    }

    /// K5. The second leader has removed nothing, and sends a value at 5 whose tombstone is at 8. The third has removed both.
    #[test]
    fn a_rebuild_that_has_gone_on_from_a_less_clean_leader_does_not_miss_a_tombstone() {
        let begun = after(CompactionBounds::default(), 0, [10, 10, 0]).expect("a blank log takes all");
        let gone_on = after(begun, 4, [0, 0, 0]).expect("nobody has removed a tombstone");
        assert_eq!(after(gone_on, 6, [10, 10, 9]), None, "it keeps a deleted value");
    }

    /// K7. In the midst of its first pass a leader has holes, and has settled nothing.
    #[test]
    fn holes_are_known_before_their_pass_is_over() {
        let own = after(CompactionBounds::default(), 2, [10, 0, 0]).expect("it catches up");
        assert_eq!(own.holes, 10, "it would show a state that never was");
    }

    #[cfg(feature = "planted")]
    #[test]
    fn planted_bugs_are_found() {
        use crate::planted::{Bug, plant};
        let cases: [(Bug, fn()); 2] = [
            (Bug::SettledKept, a_rebuild_that_has_gone_on_from_a_less_clean_leader_does_not_miss_a_tombstone),
            (Bug::HolesAsSettled, holes_are_known_before_their_pass_is_over),
        ];
        for (bug, case) in cases {
            plant(Some(bug));
            assert!(std::panic::catch_unwind(case).is_err(), "nothing sees {bug:?}");
        }
    }
}
