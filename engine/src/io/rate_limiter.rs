//! The byte-rate limiter for background I/O: compaction, verification of stored records, log directory moves and
//! throttled replication.

use std::time::Duration;

use super::Instant;

/// The longest delay that an [`Instant`] can represent.
const MAX_DELAY: Duration = Duration::from_nanos(u64::MAX);

/// Limits the average byte rate since a start time.
///
/// The caller records each transfer and then waits until [`RateLimiter::ready_at`]. The limiter does not sleep itself,
/// because each caller has its own reasons to stop waiting early.
///
/// The rate is an argument of each query, so a reconfigured rate applies at once to all recorded bytes. Idle time
/// earns credit for a later burst. To discard both the credit and the recorded bytes, start a new limiter.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RateLimiter {
    start: Instant,
    total_bytes: u64,
}

impl RateLimiter {
    /// A limiter that measures the rate from `start` on.
    pub(crate) fn new(start: Instant) -> RateLimiter {
        RateLimiter { start, total_bytes: 0 }
    }

    /// Counts a transfer against the limit.
    pub(crate) fn record(&mut self, bytes: u64) {
        self.total_bytes += bytes;
    }

    /// The sum of all recorded transfers.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Returns when the caller may transfer more data: the time at which its average rate since the limiter started
    /// falls to `bytes_per_second`. A `bytes_per_second` below 1 is treated as 1.
    pub(crate) fn ready_at(&self, bytes_per_second: f64) -> Instant {
        self.ready_at_capped(bytes_per_second, MAX_DELAY)
    }

    /// Returns when the caller may transfer more data, like [`RateLimiter::ready_at`], but no later than `max_delay`
    /// after the limiter started.
    pub(crate) fn ready_at_capped(&self, bytes_per_second: f64, max_delay: Duration) -> Instant {
        let delay = Duration::try_from_secs_f64(self.total_bytes as f64 / bytes_per_second.max(1.0));
        self.start + delay.unwrap_or(MAX_DELAY).min(max_delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant(5_000);

    fn limiter_with(transfers: &[u64]) -> RateLimiter {
        let mut limiter = RateLimiter::new(START);
        transfers.iter().for_each(|bytes| limiter.record(*bytes));
        limiter
    }

    #[test]
    fn the_first_transfer_does_not_wait() {
        assert_eq!(limiter_with(&[]).ready_at(1.0), START);
        assert!(RateLimiter::default().ready_at(1.0) <= START);
    }

    #[test]
    fn the_current_rate_applies_to_all_recorded_bytes() {
        let limiter = limiter_with(&[500, 1_500]);
        assert_eq!(limiter.total_bytes(), 2_000);
        assert_eq!(limiter.ready_at(1_000.0), START + Duration::from_secs(2));
        assert_eq!(limiter.ready_at(4_000.0), START + Duration::from_millis(500));
        assert_eq!(limiter.ready_at(f64::MAX), START);
    }

    #[test]
    fn an_invalid_rate_counts_as_one_byte_per_second() {
        for rate in [0.5, 0.0, -1.0, f64::NAN] {
            assert_eq!(limiter_with(&[3]).ready_at(rate), START + Duration::from_secs(3));
        }
    }

    #[test]
    fn the_cap_shortens_only_longer_delays() {
        let cap = Duration::from_secs(10);
        assert_eq!(limiter_with(&[100]).ready_at_capped(1.0, cap), START + cap);
        assert_eq!(limiter_with(&[100]).ready_at_capped(100.0, cap), START + Duration::from_secs(1));
    }

    #[test]
    fn a_huge_delay_saturates() {
        for bytes in [1 << 40, u64::MAX] {
            assert_eq!(limiter_with(&[bytes]).ready_at(1.0), Instant(u64::MAX));
        }
    }
}
