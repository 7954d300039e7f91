//! Detects lagging replicas by measuring how long each takes to store the leader's appends durably.

use std::time::Duration;

use super::Patience;
use crate::io::Instant;

/// A replica is slow if it takes this many times longer than the slowest other in-sync replica.
const SLOW_FACTOR: u32 = 8;
/// A latency below [`ReplicationTimeouts::lag`] divided by this is never slow, so that a more distant rack is not
/// penalized.
const NEGLIGIBLE: u32 = 100;
/// Consecutive slow appends needed to count as lagging. An append counts once for each such fraction of
/// [`ReplicationTimeouts::lag`] that it takes, up to half the total, because a slower replica yields fewer samples.
const SLOW_APPENDS: u32 = 10;

/// Measures how long one replica takes to store the leader's appends, and decides whether it is lagging.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    /// The measurement in progress: a leader log end offset that the replica has not reached, and when the wait began.
    owed: Option<(i64, Instant)>,
    /// The result of the last completed measurement.
    took: Duration,
    is_judged: bool,
    /// The current streak of slow appends: its start, the time of the latest one, and their weighted count.
    slow: Option<(Instant, Instant, u32)>,
}

impl Lateness {
    /// Completes the current measurement if `durable_end` has reached its target, and starts a new one if the replica
    /// is behind `log_end`.
    pub(super) fn note(&mut self, now: Instant, durable_end: i64, log_end: i64) {
        if let Some((_, since)) = self.owed.take_if(|(end, _)| *end <= durable_end) {
            (self.took, self.is_judged) = (now.since(since), false);
        }
        self.owed = self.owed.or((durable_end < log_end).then_some((log_end, now)));
    }

    pub(super) fn took(&self) -> Duration {
        self.took
    }

    /// Compares the latest measurement, once, with the latency of the slowest other replica, and extends or ends the
    /// slow streak.
    pub(super) fn compare(&mut self, now: Instant, of_others: Duration, patience: Patience) {
        if !std::mem::replace(&mut self.is_judged, true) {
            let is_slow = self.took > (of_others * SLOW_FACTOR).max(patience.lag / NEGLIGIBLE);
            let before = self.slow.filter(|(_, last, _)| now.since(*last) <= patience.lag);
            let (since, _, count) = before.unwrap_or((now, now, 0));
            let weight = self.took.div_duration_f32(patience.lag / SLOW_APPENDS) as u32;
            self.slow = is_slow.then_some((since, now, count.saturating_add(weight.clamp(1, SLOW_APPENDS / 2))));
        }
    }

    /// Returns true if an append has been outstanding for twice the lag timeout, so the replica is stalled rather than
    /// slow.
    pub(super) fn is_stuck(&self, now: Instant, patience: Patience) -> bool {
        self.owed.is_some_and(|(_, since)| now.since(since) > 2 * patience.lag)
    }

    /// Returns true if an append has been outstanding for longer than the lag timeout, or the replica has been slow for
    /// that long.
    pub(super) fn is_late(&self, now: Instant, patience: Patience) -> bool {
        let is_slow = |(since, last, count): (Instant, Instant, u32)| {
            count >= SLOW_APPENDS && last.since(since) > patience.lag && now.since(last) <= patience.lag
        };
        self.owed.is_some_and(|(_, since)| now.since(since) > patience.lag) || self.slow.is_some_and(is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tracker and the time after nine seconds of appends with the given latencies in milliseconds.
    fn after(own_ms: u64, others_ms: u64) -> (Lateness, Instant) {
        let (mut lateness, mut now) = (Lateness::default(), Instant::default());
        for end in 0..(9_000 / own_ms) as i64 {
            lateness.note(now, end, end + 1);
            lateness.compare(now, Duration::from_millis(others_ms), Patience::default());
            now = now + Duration::from_millis(own_ms);
        }
        lateness.note(now, i64::MAX, 0);
        (lateness, now)
    }

    #[test]
    fn late_is_who_takes_far_longer_than_the_others_for_long() {
        for (own_ms, others_ms, is_late) in
            [(100, 5, true), (100, 20, false), (40, 1, false), (1_000, 5, true), (4_500, 5, false)]
        {
            let (lateness, now) = after(own_ms, others_ms);
            assert_eq!(lateness.is_late(now, Patience::default()), is_late, "own latency {own_ms} ms, others {others_ms} ms");
        }
    }

    #[test]
    fn one_fast_append_ends_that_and_so_does_silence() {
        let ((mut lateness, now), patience) = (after(100, 5), Patience::default());
        assert!(!lateness.is_late(now + 2 * patience.lag, patience));
        lateness.note(now, 0, 1);
        lateness.note(now, 1, 1);
        lateness.compare(now, Duration::from_millis(5), patience);
        assert!(!lateness.is_late(now, patience));
    }
}
