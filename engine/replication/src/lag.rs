//! Detects lagging replicas by measuring how long each takes to store the leader's appends durably.

use std::time::Duration;

use engine_runtime::io::Instant;

use crate::ReplicationTimeouts;

/// A replica is slow if it takes this many times longer than the slowest other in-sync replica.
const SLOW_FACTOR: u32 = 8;
/// Defines which append latency is negligible: anything below [`ReplicationTimeouts::lag`] divided by this number.
///
/// A replica that is much slower than the others is normally removed from the ISR. A negligible latency never counts as
/// slow, so a healthy replica is not removed just for being in a distant rack.
const NEGLIGIBLE_LAG_DIVISOR: u32 = 100;
/// The number of consecutive slow appends after which a replica can count as lagging. An append is slow if it takes
/// much longer than on the other replicas.
///
/// A very slow replica completes few appends, so a long append counts up to 5 times: once per 10% of
/// [`ReplicationTimeouts::lag`] that it took.
const SLOW_APPENDS: u32 = 10;

/// Measures how long one replica takes to store the leader's appends, and decides whether it is lagging.
#[derive(Debug, Default)]
pub(super) struct LagTracker {
    /// The append whose latency is being measured: the offset that the replica must reach, and when timing began.
    /// `None` if no append is being timed.
    outstanding: Option<(i64, Instant)>,
    /// How long the replica took to store the most recently timed append.
    latency: Duration,
    /// The replica has all records that the leader had at this time. `None` until it first reaches a timed offset.
    complete_at: Option<Instant>,
    is_compared: bool,
    /// The replica's current streak of slow appends, as `(time of the first, time of the latest, count)`. `None` if
    /// there is no streak.
    ///
    /// An append is slow if it takes much longer than on the other replicas. A very slow one adds more than 1 to the
    /// count.
    slow: Option<(Instant, Instant, u32)>,
}

impl LagTracker {
    /// Updates the measurement of the replica's append latency. `durable_end` is the offset up to which the replica has
    /// stored the log, and `log_end` is the leader's log end offset.
    ///
    /// One measurement runs at a time. It starts when the replica is behind, and ends when the replica reaches the
    /// `log_end` noted at the start.
    pub(super) fn update(&mut self, now: Instant, durable_end: i64, log_end: i64) {
        let was_complete = self.outstanding.is_none() && self.complete_at.is_some();
        if let Some((_, since)) = self.outstanding.take_if(|(end, _)| *end <= durable_end) {
            (self.latency, self.is_compared) = (now.since(since), false);
            self.complete_at = Some(since);
        }
        if was_complete || durable_end >= log_end {
            self.complete_at = Some(now);
        }
        self.outstanding = self.outstanding.or((durable_end < log_end).then_some((log_end, now)));
    }

    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Returns for how long the timed append has been waiting for the replica.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.outstanding.map_or(Duration::ZERO, |(_, since)| now.since(since))
    }

    /// Returns true if the replica has all records that are older than `age`.
    pub(super) fn is_within(&self, now: Instant, age: Duration) -> bool {
        self.complete_at.is_some_and(|at| self.outstanding.is_none() || now.since(at) <= age)
    }

    /// Returns true if the replica has left an append unfinished for longer than `timeouts.lag`.
    pub(super) fn is_overdue(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        self.wait(now) > timeouts.lag
    }

    /// Compares this replica's latest append latency with `slowest_other`, the highest latency among the other
    /// replicas. If it is much higher, this replica's streak of slow appends grows. Otherwise the streak ends.
    ///
    /// Does nothing if no new latency has been measured since the last call.
    pub(super) fn compare(&mut self, now: Instant, slowest_other: Duration, timeouts: ReplicationTimeouts) {
        if !std::mem::replace(&mut self.is_compared, true) {
            let is_slow = self.latency > (slowest_other * SLOW_FACTOR).max(timeouts.lag / NEGLIGIBLE_LAG_DIVISOR);
            let before = self.slow.filter(|(_, last, _)| now.since(*last) <= timeouts.lag);
            let (since, _, count) = before.unwrap_or((now, now, 0));
            let weight = self.latency.div_duration_f32(timeouts.lag / SLOW_APPENDS) as u32;
            self.slow = is_slow.then_some((since, now, count.saturating_add(weight.clamp(1, SLOW_APPENDS / 2))));
        }
    }

    /// Returns true if the replica has stalled: an append has been waiting for it for more than twice `timeouts.lag`.
    pub(super) fn is_stuck(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        self.wait(now) > 2 * timeouts.lag
    }

    /// Returns true if the replica is lagging, which means either of these:
    ///
    /// - It has left an append unfinished for longer than `timeouts.lag`.
    /// - It has been much slower than the other replicas for longer than `timeouts.lag`.
    pub(super) fn is_lagging(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        let is_slow = |(since, last, count): (Instant, Instant, u32)| {
            count >= SLOW_APPENDS && last.since(since) > timeouts.lag && now.since(last) <= timeouts.lag
        };
        self.is_overdue(now, timeouts) || self.slow.is_some_and(is_slow)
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
