//! The byte-rate limiters for background I/O: [`RateLimiter`] for one task, and [`SharedRateLimiter`] for a limit that
//! holds for all cores together.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{Instant, Io};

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
pub struct RateLimiter {
    start: Instant,
    total_bytes: u64,
}

impl RateLimiter {
    /// A limiter that measures the rate from `start` on.
    pub fn new(start: Instant) -> RateLimiter {
        RateLimiter { start, total_bytes: 0 }
    }

    /// Counts a transfer against the limit.
    pub fn record(&mut self, bytes: u64) {
        self.total_bytes += bytes;
    }

    /// The sum of all recorded transfers.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Returns when the caller may transfer more data: the time at which its average rate since the limiter started
    /// falls to `bytes_per_second`. A `bytes_per_second` below 1 is treated as 1.
    pub fn ready_at(&self, bytes_per_second: f64) -> Instant {
        let delay = Duration::try_from_secs_f64(self.total_bytes as f64 / bytes_per_second.max(1.0));
        self.start + delay.unwrap_or(MAX_DELAY).min(MAX_DELAY)
    }
}

/// Limits the combined byte rate of any number of tasks on any cores.
///
/// This is a token bucket that serves requests in arrival order. One counter sums the bytes that have been requested,
/// and another grows at the configured rate. A request is granted when the second counter reaches the value that the
/// first had after that request. A single task therefore gets the whole rate, and several tasks take turns. Idle time
/// earns credit for at most [`SharedRateLimiter::BURST`].
///
/// The lock is never held across an await, and is not taken while there is no limit.
#[derive(Default)]
pub struct SharedRateLimiter(Mutex<Bucket>);

#[derive(Default)]
struct Bucket {
    requested_bytes: f64,
    allowed_bytes: f64,
    refilled_at: Instant,
}

impl Bucket {
    fn refill(&mut self, now: Instant, bytes_per_second: f64) {
        let earned = bytes_per_second * now.since(self.refilled_at).as_secs_f64();
        let max = self.requested_bytes + bytes_per_second * SharedRateLimiter::BURST.as_secs_f64();
        (self.allowed_bytes, self.refilled_at) = (max.min(self.allowed_bytes + earned), self.refilled_at.max(now));
    }
}

/// A request that has not been granted. If it is dropped in that state, later requests do not wait for its bytes.
struct PendingRequest<'a> {
    limiter: &'a SharedRateLimiter,
    bytes: f64,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.limiter.bucket().allowed_bytes += self.bytes;
    }
}

impl SharedRateLimiter {
    /// The time for which unused rate is kept. Work that takes less time than this does not lower the average rate.
    pub const BURST: Duration = Duration::from_millis(250);
    /// Rates from this number of bytes per second on stand for no limit, like Kafka's defaults.
    pub const UNLIMITED: f64 = 1e12;
    /// The longest time until a waiting request notices that the rate has changed.
    const RATE_POLL_INTERVAL: Duration = Duration::from_millis(250);

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the limit allows `bytes`. `bytes_per_second` is called repeatedly, so a new rate also applies to
    /// this request. It ends the wait by returning [`SharedRateLimiter::UNLIMITED`]. A rate below 1 counts as 1.
    pub async fn acquire(&self, io: &Io, bytes: u64, bytes_per_second: impl Fn() -> f64) {
        let limit = || Some(bytes_per_second().max(1.0)).filter(|rate| *rate < Self::UNLIMITED);
        let Some(mut rate) = limit() else { return };
        let turn = {
            let mut bucket = self.bucket();
            bucket.refill(io.now(), rate);
            bucket.requested_bytes += bytes as f64;
            bucket.requested_bytes
        };
        let mut pending = PendingRequest { limiter: self, bytes: bytes as f64 };
        loop {
            let missing_bytes = turn - self.bucket().allowed_bytes;
            if missing_bytes <= 0.0 {
                pending.bytes = 0.0;
                return;
            }
            let delay_s = (missing_bytes / rate).clamp(0.001, Self::RATE_POLL_INTERVAL.as_secs_f64());
            io.sleep(Duration::from_secs_f64(delay_s)).await;
            let Some(current) = limit() else { return };
            rate = current;
            self.bucket().refill(io.now(), rate);
        }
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
    fn a_huge_delay_saturates() {
        for bytes in [1 << 40, u64::MAX] {
            assert_eq!(limiter_with(&[bytes]).ready_at(1.0), Instant(u64::MAX));
        }
    }
}
