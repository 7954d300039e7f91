//! Tells whether a follower outside the ISR gains on its leader (compaction K11).

use std::time::Duration;

use engine_runtime::io::Instant;

/// How long a follower counts as gaining after its lag has reached a new minimum.
const GAIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The progress of one copy, from the follower's acknowledgements.
#[derive(Debug, Default)]
pub(super) struct CatchUp(Option<Progress>);

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// The end offset of the last acknowledgement, and when the follower reached it.
    end: i64,
    reached_at: Instant,
    /// The lowest lag in offsets, and when the follower reached it.
    min_lag: i64,
    gained_at: Instant,
}

impl CatchUp {
    /// Notes that the follower has the records below `end`, while the leader has those below `log_end`.
    pub(super) fn on_acknowledged(&mut self, now: Instant, end: i64, log_end: i64) {
        let lag = log_end - end;
        // A copy begins again if the follower has emptied its log, or continues after a stall.
        let continues = |it: &Progress| end == it.end || end > it.end && now.since(it.reached_at) < GAIN_TIMEOUT;
        self.0 = Some(match self.0.filter(continues) {
            Some(before) if end == before.end => before,
            Some(before) if lag >= before.min_lag => Progress { end, reached_at: now, ..before },
            _ => Progress { end, reached_at: now, min_lag: lag, gained_at: now },
        });
    }

    /// Returns true if the follower gains, or has yet to acknowledge anything.
    pub(super) fn may_finish(&self, now: Instant) -> bool {
        self.0.is_none() || self.end_if_gaining(now).is_some()
    }

    /// Returns the follower's end offset if it gains.
    pub(super) fn end_if_gaining(&self, now: Instant) -> Option<i64> {
        self.0.filter(|it| now.since(it.gained_at) < GAIN_TIMEOUT).map(|it| it.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Instant {
        Instant::default() + Duration::from_secs(seconds as u64)
    }

    #[test]
    fn only_a_shrinking_lag_counts_as_a_gain() {
        for (produced_per_second, gains) in [(9, true), (10, false), (11, false)] {
            let mut catch_up = CatchUp::default();
            (0..=200).for_each(|s| catch_up.on_acknowledged(at(s), 10 * s, 1_000 + produced_per_second * s));
            assert_eq!(catch_up.end_if_gaining(at(200)), gains.then_some(2_000));
        }
    }

    #[test]
    fn a_copy_gains_again_after_a_stall_or_a_restart() {
        let mut catch_up = CatchUp::default();
        catch_up.on_acknowledged(at(0), 500, 600);
        catch_up.on_acknowledged(at(100), 500, 9_000);
        assert_eq!(catch_up.end_if_gaining(at(100)), None);
        catch_up.on_acknowledged(at(101), 510, 9_000);
        assert_eq!(catch_up.end_if_gaining(at(150)), Some(510));
        catch_up.on_acknowledged(at(155), 0, 9_000);
        assert_eq!(catch_up.end_if_gaining(at(200)), Some(0));
    }
}
