//! Follower logic: accepts appends that continue the local log, and truncates only where an append itself proves that
//! the logs diverge.

use super::LogView;
use super::message::{Append, AppendResponse};
use crate::log::CompactionBounds;

/// The next action that a follower must take to process batches pushed by its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Truncate the log at this offset. The truncation must be durable no later than the records appended after it
    /// (rule R2 of the replication model).
    Truncate(i64),
    /// Durably empty the log and restart replication at this offset. The follower cannot catch up otherwise in these
    /// cases:
    ///
    /// - The leader has deleted the next records (rule R19 of the replication model).
    /// - The leader has compacted away tombstones that the follower has not seen (rules K4 and K5 of the compaction
    ///   model).
    Empty(i64),
    /// Persist these offsets, which record how far the leader has compacted its log, before appending its compacted
    /// batches (rules K5 and K7 of the compaction model).
    Inherit(CompactionBounds),
    /// Append the leader's batches to the local log, starting at this offset, which is the local log end offset.
    Append(i64),
    /// The leader's log conflicts with this follower's committed records, starting at this offset. The leader must have
    /// lost records without the controller knowing. Committed records must never be truncated (invariant S2 of the
    /// replication model).
    Contradicts(i64),
    /// Nothing is left to do: the local log contains all the batches that the leader sent.
    Done,
    /// Do not append the leader's batches, and send it this response instead.
    Respond(AppendResponse),
}

/// A follower's state within one leader epoch.
#[derive(Debug)]
pub(super) struct Follower {
    /// Broker id of this epoch's leader, or `NO_LEADER`.
    pub leader: i32,
    /// The log is known to match the leader's up to this offset. `None` until an append has matched.
    matched: Option<i64>,
    /// The start and end of the offset range last reported to the leader as durable. Reset to `None` when the leader
    /// restarts replication to this follower, so that the report is sent again.
    acknowledged: Option<(i64, i64)>,
    round: u32,
    /// True once the follower has compared an append request from the current leader with its own log.
    has_begun: bool,
}

impl Follower {
    pub(super) fn new(leader: i32) -> Follower {
        Follower { leader, matched: None, acknowledged: None, round: 0, has_begun: false }
    }

    /// Returns true if this log may differ from the leader's in a way that comparing leader epochs cannot detect.
    ///
    /// That can happen to a compacted log after an unclean election. One replica may have compacted a record away in
    /// favour of a newer one, which the election then discarded.
    pub(super) fn may_differ_in_holes(&self, append: &Append, log: LogView<'_>) -> bool {
        let (own, leader) = (log.bounds.holes, append.bounds.holes);
        let has_holes = if log.start == log.end { own > leader } else { own.max(leader) > log.start };
        !self.has_begun && has_holes && log.epoch_at(log.end - 1) < append.unclean_epoch
    }

    /// Compares the leader's append with the local log and returns the action to take. Batches are accepted only if the
    /// preceding record has the same leader epoch in both logs. The log is truncated only where it provably diverges
    /// (rules R5 and R6 of the replication model).
    pub(super) fn on_append(&mut self, append: &Append, high_watermark: &mut i64, log: LogView<'_>) -> Step {
        self.has_begun = true;
        if planted!(FollowerHwUnmatched) {
            *high_watermark = append.high_watermark.min(log.durable_end).max(*high_watermark);
        }
        if planted!(TruncateToHw) && self.matched.is_none() && log.end > *high_watermark {
            self.matched = Some(0);
            return Step::Truncate(*high_watermark);
        }
        // Only an uncleanly elected leader's log can end inside the compacted range.
        if append.is_empty() && self.matched.is_none() && append.from < log.bounds.holes {
            return Step::Empty(append.log_start);
        }
        if append.first_batch < append.from && log.start == log.end && log.end <= append.from {
            // The leader's log starts inside a batch. Take the whole batch; the start offset is advanced afterwards.
            return if log.end == append.first_batch { accept(append, log) } else { Step::Empty(append.first_batch) };
        }
        if let Some(step) = self.check_prefix(append, *high_watermark, log) {
            return step;
        }
        // An epoch has a single writer, so both logs agree wherever they have the same epoch.
        let is_same = log.epoch_at(append.from) == append.epoch;
        let same_to = if is_same { log.end_of_epoch_at(append.from).min(append.to) } else { append.from };
        let diverges = match append.is_empty() {
            // The leader's log ended here, and anything it appended since has its own epoch.
            true => same_to < log.end && log.epoch_at(same_to) != append.leader_epoch,
            false => same_to < append.to.min(log.end),
        };
        if diverges {
            assert!(
                log.epoch_at(same_to) < append.leader_epoch,
                "records written in the current leader's epoch must never diverge from its log"
            );
            if same_to < *high_watermark {
                return Step::Contradicts(same_to);
            }
            // Only an uncleanly elected leader can diverge inside the compacted range.
            return if same_to < log.bounds.holes { Step::Empty(append.log_start) } else { Step::Truncate(same_to) };
        }
        if same_to < append.to {
            return accept(append, log);
        }
        let matched = self.matched.map_or(append.to, |matched| matched.max(append.to));
        self.matched = Some(matched);
        // Replication R17: adopt the leader's high watermark only as far as the logs match.
        *high_watermark = append.high_watermark.min(matched).max(*high_watermark);
        if append.round != self.round {
            // A new round: acknowledge again, because the leader may have missed the last acknowledgement.
            (self.round, self.acknowledged) = (append.round, None);
        }
        Step::Done
    }

    /// Checks that the log matches the leader's up to the append's first offset. Returns `None` if so, otherwise the
    /// action to take.
    fn check_prefix(&self, append: &Append, high_watermark: i64, log: LogView<'_>) -> Option<Step> {
        let from = append.from;
        if from < log.start {
            // Deleted records were committed, so only an uncleanly elected leader's log can end before them.
            let is_ahead = append.is_empty() && self.matched.is_none();
            return Some(if is_ahead { Step::Empty(append.log_start) } else { Step::Respond(append.mismatch(log)) });
        }
        let is_known = from <= high_watermark || Some(from) <= self.matched;
        let fits = match () {
            () if from > log.end => false,
            () if from == log.start => true,
            // The leader no longer knows the epoch before its log start offset.
            () if from == append.log_start => is_known || (from < log.end && log.epoch_at(from) == append.epoch),
            () => {
                if planted!(MatchOffsetOnly) {
                    return None;
                }
                log.epoch_at(from - 1) == append.epoch_before
            }
        };
        // Replication R19: restart at the leader's log start. Every local record was then deleted by the leader or
        // never committed.
        (!fits).then(|| if from == append.log_start { Step::Empty(from) } else { Step::Respond(append.mismatch(log)) })
    }

    /// Returns true if this follower has not yet found any offset at which its log matches the current leader's. In
    /// that state, it has sent that leader no acknowledgement and has none pending.
    pub(super) fn has_matched_nothing(&self) -> bool {
        self.matched.is_none()
    }

    /// Returns the (start, end) offsets that are durable and match the leader, if they changed since the last
    /// acknowledgement.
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
        (self.acknowledged.replace((log.start, end)) != Some((log.start, end))).then_some((log.start, end))
    }
}

fn accept(append: &Append, log: LogView<'_>) -> Step {
    match inherited_bounds(append, log) {
        None => Step::Empty(append.log_start),
        Some(bounds) if bounds != log.bounds => Step::Inherit(bounds),
        Some(_) => Step::Append(log.end),
    }
}

/// Returns the compaction progress that a follower must persist before it appends the leader's batches. The leader may
/// already have compacted them, so its progress carries over.
///
/// Returns `None` if the follower must start over with an empty log. It could otherwise keep a value whose tombstone
/// the leader has removed (rules K4, K5 and K7 of the compaction model).
fn inherited_bounds(append: &Append, log: LogView<'_>) -> Option<CompactionBounds> {
    let (leader, end, mut own) = (append.bounds, log.end, log.bounds);
    let has_holes = end < leader.holes;
    let mut is_catching_up = end >= own.settled;
    let mut has_seen_removed_tombstones = leader.tombstones_removed <= end;
    let mut can_continue_rebuild = (leader.tombstones_removed..=leader.settled).contains(&own.settled);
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
            (own.settled, own.tombstones_removed) = (leader.settled, leader.tombstones_removed);
        }
    } else if is_catching_up {
        has_seen_removed_tombstones.then_some(())?;
    } else if can_continue_rebuild {
        own.tombstones_removed = own.tombstones_removed.max(leader.tombstones_removed);
    } else {
        (own.tombstones_removed.max(leader.tombstones_removed) <= end).then_some(())?;
        own.settled = end;
        if planted!(SettledKept) {
            own.settled = log.bounds.settled;
        }
    }
    if has_holes {
        (own.holes, own.decided) = (own.holes.max(leader.holes), own.decided.max(leader.decided));
    }
    if planted!(TombstoneRemovalNotInherited) {
        own.tombstones_removed = log.bounds.tombstones_removed;
    }
    if planted!(HolesNotInherited) {
        own.holes = log.bounds.holes;
    }
    if planted!(HolesAsSettled) {
        own.holes = log.bounds.holes.max(own.holes.min(leader.settled));
    }
    Some(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LeaderEpochs;

    /// Returns the compaction offsets of a log spanning `0..end` after an append from a leader with the given offsets
    /// (H, Q and D in the compaction model).
    fn after(own: CompactionBounds, end: i64, [holes, settled, removed]: [i64; 3]) -> Option<CompactionBounds> {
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
            bounds: CompactionBounds { holes, settled, tombstones_removed: removed, decided: holes, clean: settled },
        };
        inherited_bounds(
            &append,
            LogView { start: 0, end, durable_end: end, epochs: &LeaderEpochs::default(), bounds: own },
        )
    }

    /// Compaction K5 (rebuild). The second leader has removed nothing, and sends a value at 5 whose tombstone is at 8.
    /// The third leader has removed both.
    #[test]
    fn rebuild_across_leaders_does_not_miss_a_tombstone() {
        let begun = after(CompactionBounds::default(), 0, [10, 10, 0]).expect("an empty log must accept any leader");
        let continued = after(begun, 4, [0, 0, 0]).expect("the rebuild must continue while no tombstone was removed");
        assert_eq!(after(continued, 6, [10, 10, 9]), None, "the log must be reset, or it would keep a deleted value");
    }

    /// Compaction K7 (inheriting holes). During its first compaction pass, a leader already has holes but no fully
    /// compacted range.
    #[test]
    fn holes_are_inherited_during_a_compaction_pass() {
        let own = after(CompactionBounds::default(), 2, [10, 0, 0]).expect("the follower must be able to catch up");
        assert_eq!(
            own.holes, 10,
            "the follower must inherit the holes offset, or it could serve a state that never existed"
        );
    }

    #[cfg(feature = "planted")]
    #[test]
    fn planted_bugs_are_found() {
        use crate::planted::{Bug, plant};
        let cases: [(Bug, fn()); 2] = [
            (Bug::SettledKept, rebuild_across_leaders_does_not_miss_a_tombstone),
            (Bug::HolesAsSettled, holes_are_inherited_during_a_compaction_pass),
        ];
        for (bug, case) in cases {
            plant(Some(bug));
            assert!(std::panic::catch_unwind(case).is_err(), "planted bug {bug:?} was not detected");
        }
    }
}
