//! The follower's side of partition replication. The leader pushes batches in append requests, and the follower accepts
//! those that continue its log. It truncates its log only where a request proves that the two logs diverge.

use crate::LogView;
use crate::message::{Append, AppendResponse};
use crate::offsets::CompactionBounds;

/// The next action that a follower must take to process batches pushed by its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Truncate the follower's log at this offset. The truncation must be durable before the follower appends or
    /// acknowledges anything else.
    ///
    /// The replication model in `engine/model` calls this rule R2.
    Truncate(i64),
    /// Durably empty the follower's log and restart replication at this offset. This is the only way to catch up in
    /// either of these cases:
    ///
    /// - The leader has deleted the records that the follower needs next.
    /// - The leader has compacted away tombstones that the follower has not seen.
    ///
    /// The models in `engine/model` specify this as replication rule R19 and compaction rules K4 and K5.
    Empty(i64),
    /// Adopt the leader's compaction progress, given by these offsets. The follower must persist them before it appends
    /// batches that the leader has already compacted.
    ///
    /// The compaction model in `engine/model` specifies this as rules K5 and K7.
    Inherit(CompactionBounds),
    /// Append the leader's batches to the local log, starting at this offset, which is the local log end offset.
    Append(i64),
    /// The leader's log contradicts this follower's committed records, starting at this offset. This means that the
    /// leader has lost records without the controller knowing.
    ///
    /// The follower must never truncate committed records. The replication model in `engine/model` calls this invariant
    /// S2.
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
    /// The offset up to which this follower's log is known to match the leader's. `None` until an append request from
    /// the leader has confirmed a match.
    matched: Option<i64>,
    /// The log start offset, the durable end and the received end that this follower last reported to the leader.
    ///
    /// `None` before the first acknowledgement. It is also cleared when the leader restarts replication, so that the
    /// follower acknowledges again.
    acknowledged: Option<(i64, i64, i64)>,
    /// True if the last matching append asked for a receipt.
    sends_receipts: bool,
    round: u32,
    /// True once this follower has processed its first append request from the current leader.
    has_begun: bool,
}

impl Follower {
    pub(super) fn new(leader: i32) -> Follower {
        Follower { leader, matched: None, acknowledged: None, sends_receipts: false, round: 0, has_begun: false }
    }

    /// Returns true if this log and the leader's may have different holes, which are the offset gaps left by
    /// compaction. Comparing leader epochs cannot detect such a difference.
    ///
    /// It can arise from an unclean election. One replica may have compacted a record away in favour of a newer one,
    /// which the election then discarded.
    pub(super) fn may_differ_in_holes(&self, append: &Append, log: LogView<'_>) -> bool {
        let (own, leader) = (log.bounds.holes, append.bounds.holes);
        let has_holes = if log.start == log.end { own > leader } else { own.max(leader) > log.start };
        !self.has_begun && has_holes && log.epoch_at(log.end - 1) < append.unclean_epoch
    }

    /// Returns true if this log may have deleted offsets that an uncleanly elected leader has assigned again. Keeping its
    /// log start offset would hide those records once this replica leads.
    pub(super) fn may_start_too_high(&self, append: &Append, log: LogView<'_>) -> bool {
        !self.has_begun && log.start > append.log_start && log.epoch_at(log.end - 1) < append.unclean_epoch
    }

    /// Handles an append request, in which the leader pushes batches to this follower. Returns the action to take.
    ///
    /// The batches are accepted only if the record before them has the same leader epoch in both logs. The follower's
    /// log is truncated only where it provably diverges. The replication model in `engine/model` calls these rules R5
    /// and R6.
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
        self.on_matched(append, append.to, high_watermark);
        Step::Done
    }

    /// Records that `append` has proved this log equal to the leader's up to the offset `end`.
    pub(super) fn on_matched(&mut self, append: &Append, end: i64, high_watermark: &mut i64) {
        let matched = self.matched.map_or(end, |matched| matched.max(end));
        self.matched = Some(matched);
        self.sends_receipts = append.wants_receipt;
        // Replication R17: adopt the leader's high watermark only as far as the logs match.
        *high_watermark = append.high_watermark.min(matched).max(*high_watermark);
        if append.round != self.round {
            // A new round: acknowledge again, because the leader may have missed the last acknowledgement.
            (self.round, self.acknowledged) = (append.round, None);
        }
    }

    /// Checks that the follower's log matches the leader's up to the offset where the leader's `append` request starts.
    /// Returns `None` if it does, and otherwise the action that the follower must take.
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

    /// Returns true if this follower has not yet found any offset at which its log matches the current leader's. Until
    /// it does, it acknowledges no records to that leader.
    pub(super) fn has_matched_nothing(&self) -> bool {
        self.matched.is_none()
    }

    /// Returns the acknowledgement for the leader of `epoch`. It covers the records that are durable here and known to
    /// match the leader's log. A receipt also covers the matching records that are not durable yet.
    ///
    /// Returns `None` if nothing has matched yet, or if the same offsets were already acknowledged.
    pub(super) fn acknowledge(&mut self, epoch: i32, log: LogView<'_>) -> Option<AppendResponse> {
        let mut matched = self.matched;
        if planted!(AckUnmatched) && self.leader >= 0 {
            matched = Some(log.end);
        }
        let matched = matched?;
        let mut end = matched.min(log.durable_end);
        if planted!(AckBeforeDurable) {
            end = matched;
        }
        let received_end = if self.sends_receipts { matched } else { end };
        let offsets = Some((log.start, end, received_end));
        (std::mem::replace(&mut self.acknowledged, offsets) != offsets).then_some(match received_end > end {
            true => AppendResponse::Receipt(epoch, log.start, end, received_end),
            false => AppendResponse::Durable(epoch, log.start, end),
        })
    }

    /// Forgets the last acknowledgement, so that the next one is sent even if it is the same. Returns the round in which
    /// the leader counts on this follower, or `None` if nothing has been acknowledged since the last call.
    pub(super) fn retract(&mut self) -> Option<u32> {
        self.acknowledged.take().map(|_| self.round)
    }
}

fn accept(append: &Append, log: LogView<'_>) -> Step {
    match inherited_bounds(append, log) {
        None => Step::Empty(append.log_start),
        Some(bounds) if bounds != log.bounds => Step::Inherit(bounds),
        Some(_) => Step::Append(log.end),
    }
}

/// Returns the compaction progress that a follower inherits from its leader, whose batches may already be compacted.
/// The follower must persist it before appending them.
///
/// Returns `None` if the follower must start over with an empty log, because it may hold a value whose tombstone the
/// leader has already removed.
///
/// The compaction model in `engine/model` specifies this as rules K4, K5 and K7.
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
    use crate::offsets::LeaderEpochs;

    /// Returns the compaction offsets of a log spanning `0..end` after an append from a leader with the given offsets
    /// (H, Q and D in the compaction model).
    fn after(own: CompactionBounds, end: i64, [holes, settled, removed]: [i64; 3]) -> Option<CompactionBounds> {
        let append = Append {
            age_ms: 0,
            append_ages: Vec::new(),
            is_backlog: false,
            wants_receipt: false,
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
        use engine_runtime::planted::{Bug, plant};
        let cases: [(Bug, fn()); 3] = [
            (Bug::RebuildMixed, rebuild_across_leaders_does_not_miss_a_tombstone),
            (Bug::SettledKept, rebuild_across_leaders_does_not_miss_a_tombstone),
            (Bug::HolesAsSettled, holes_are_inherited_during_a_compaction_pass),
        ];
        for (bug, case) in cases {
            plant(Some(bug));
            assert!(std::panic::catch_unwind(case).is_err(), "planted bug {bug:?} was not detected");
        }
    }
}
