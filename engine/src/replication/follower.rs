//! A follower: takes what continues its log, and cuts that only where an append itself proves it wrong.

use super::LogView;
use super::message::{Answer, Append};

/// What is to be done with an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Cut the log off at this offset. That must be durable no later than what is written there next (R2).
    Cut(i64),
    /// Append its batches from this offset on, which is the log's end.
    Take(i64),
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
    /// The last end that the leader was told, and in which of its rounds.
    told: Option<i64>,
    round: u32,
}

impl Follower {
    pub(super) fn new(leader: i32) -> Follower {
        Follower { leader, matched: None, told: None, round: 0 }
    }

    /// R5, R6.
    pub(super) fn on_append(&mut self, append: &Append, high_watermark: &mut i64, log: LogView<'_>) -> Step {
        if planted!(FollowerHwUnmatched) {
            *high_watermark = append.high_watermark.min(log.durable_end).max(*high_watermark);
        }
        if planted!(TruncateToHw) && self.matched.is_none() && log.end > *high_watermark {
            self.matched = Some(0);
            return Step::Cut(*high_watermark);
        }
        let fits = log.epoch_at(append.from - 1) == append.epoch_before || planted!(MatchOffsetOnly);
        if append.from > log.end || !fits {
            return Step::Answer(append.mismatch(log.end, log.epochs.before(log.end)));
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
            assert!(same_to >= *high_watermark, "S2: no cut at {same_to}, below the high watermark {high_watermark}");
            return Step::Cut(same_to);
        }
        if same_to < append.to {
            return Step::Take(same_to);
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

    /// Up to where it has the leader's log on stable storage, if that is news.
    pub(super) fn acknowledge(&mut self, log: LogView<'_>) -> Option<i64> {
        let matched = if planted!(AckUnmatched) && self.leader >= 0 { log.end } else { self.matched? };
        let end = if planted!(AckBeforeDurable) { matched } else { matched.min(log.durable_end) };
        (self.told.replace(end) != Some(end)).then_some(end)
    }
}
