//! Detects lagging replicas by measuring how long each takes to store the leader's appends durably.

use std::time::Duration;

use super::ReplicationTimeouts;
use crate::io::Instant;

/// A replica is slow if it takes this many times longer than the slowest other in-sync replica.
const SLOW_FACTOR: u32 = 8;
/// A replica never counts as slow while its latency is below [`ReplicationTimeouts::lag`] divided by this number. This
/// keeps a healthy replica in a more distant rack in the ISR.
const NEGLIGIBLE_LAG_DIVISOR: u32 = 100;
/// The number of consecutive slow appends after which a replica can count as lagging.
///
/// A long append counts several times, because a very slow replica completes few of them. Its weight is its duration in
/// tenths of [`ReplicationTimeouts::lag`], from 1 to 5.
const SLOW_APPENDS: u32 = 10;

/// Measures how long one replica takes to store the leader's appends, and decides whether it is lagging.
#[derive(Debug, Default)]
pub(super) struct LagTracker {
    /// The append whose latency is being measured: the offset that the replica must reach, and when timing began.
    /// `None` if no append is being timed.
    outstanding: Option<(i64, Instant)>,
    /// How long the replica took to store the most recently timed append.
    latency: Duration,
    is_compared: bool,
    /// The current run of appends that this replica stored much more slowly than the others, if any:
    /// `(time of the first, time of the latest, count)`. A very slow append counts several times.
    slow: Option<(Instant, Instant, u32)>,
}

impl LagTracker {
    /// Times how long the replica takes to reach the leader's log end. Stops the running timer once `durable_end`
    /// reaches the offset being waited for, and starts a new one if the replica is behind `log_end`.
    pub(super) fn update(&mut self, now: Instant, durable_end: i64, log_end: i64) {
        if let Some((_, since)) = self.outstanding.take_if(|(end, _)| *end <= durable_end) {
            (self.latency, self.is_compared) = (now.since(since), false);
        }
        self.outstanding = self.outstanding.or((durable_end < log_end).then_some((log_end, now)));
    }

    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Updates this replica's count of consecutive slow appends. Its latest append is slow if it took much longer than
    /// `slowest_other`, the latency of the slowest other replica. Does nothing if that append was already compared.
    pub(super) fn compare(&mut self, now: Instant, slowest_other: Duration, timeouts: ReplicationTimeouts) {
        if !std::mem::replace(&mut self.is_compared, true) {
            let is_slow = self.latency > (slowest_other * SLOW_FACTOR).max(timeouts.lag / NEGLIGIBLE_LAG_DIVISOR);
            let before = self.slow.filter(|(_, last, _)| now.since(*last) <= timeouts.lag);
            let (since, _, count) = before.unwrap_or((now, now, 0));
            let weight = self.latency.div_duration_f32(timeouts.lag / SLOW_APPENDS) as u32;
            self.slow = is_slow.then_some((since, now, count.saturating_add(weight.clamp(1, SLOW_APPENDS / 2))));
        }
    }

    /// Returns true if an append has been outstanding for twice the lag timeout, so the replica is stalled rather than
    /// slow.
    pub(super) fn is_stuck(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        self.outstanding.is_some_and(|(_, since)| now.since(since) > 2 * timeouts.lag)
    }

    /// Returns true if the replica is lagging, which means either of these:
    ///
    /// - It has left an append unfinished for longer than `timeouts.lag`.
    /// - It has been much slower than the other replicas for longer than `timeouts.lag`.
    pub(super) fn is_lagging(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        let is_slow = |(since, last, count): (Instant, Instant, u32)| {
            count >= SLOW_APPENDS && last.since(since) > timeouts.lag && now.since(last) <= timeouts.lag
        };
        self.outstanding.is_some_and(|(_, since)| now.since(since) > timeouts.lag) || self.slow.is_some_and(is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tracker and the time after nine seconds of appends with the given latencies in milliseconds.
    fn after(own_ms: u64, others_ms: u64) -> (LagTracker, Instant) {
        let (mut tracker, mut now) = (LagTracker::default(), Instant::default());
        for end in 0..(9_000 / own_ms) as i64 {
            tracker.update(now, end, end + 1);
            tracker.compare(now, Duration::from_millis(others_ms), ReplicationTimeouts::default());
            now = now + Duration::from_millis(own_ms);
        }
        tracker.update(now, i64::MAX, 0);
        (tracker, now)
    }

    #[test]
    fn persistently_much_slower_replica_is_lagging() {
        for (own_ms, others_ms, is_lagging) in
            [(100, 5, true), (100, 20, false), (40, 1, false), (1_000, 5, true), (4_500, 5, false)]
        {
            let (tracker, now) = after(own_ms, others_ms);
            assert_eq!(
                tracker.is_lagging(now, ReplicationTimeouts::default()),
                is_lagging,
                "own latency {own_ms} ms, others {others_ms} ms"
            );
        }
    }

    #[test]
    fn fast_append_or_idle_period_ends_slow_streak() {
        let ((mut tracker, now), timeouts) = (after(100, 5), ReplicationTimeouts::default());
        assert!(!tracker.is_lagging(now + 2 * timeouts.lag, timeouts));
        tracker.update(now, 0, 1);
        tracker.update(now, 1, 1);
        tracker.compare(now, Duration::from_millis(5), timeouts);
        assert!(!tracker.is_lagging(now, timeouts));
    }
}
