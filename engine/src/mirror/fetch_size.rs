//! Adapts the size of a shard's fetches to the link to the source (M8).
//!
//! Every core of every broker has its own connections, so a narrow link gives each only a small share. A response
//! should still arrive within a few seconds: it holds memory meanwhile, and delays the rounds on the same link.

use std::cell::Cell;
use std::time::Duration;

/// The least bytes that a Fetch asks for. The source sends at least one batch anyway.
pub(super) const MIN_FETCH_BYTES: usize = 16 << 10;
const INITIAL_FETCH_BYTES: usize = 256 << 10;
/// The time in which a response should arrive. The size stays unchanged between half and twice this time.
const TARGET_TRANSFER_TIME: Duration = Duration::from_secs(2);

pub(super) struct FetchSize(Cell<usize>);

impl Default for FetchSize {
    fn default() -> FetchSize {
        FetchSize(Cell::new(INITIAL_FETCH_BYTES))
    }
}

impl FetchSize {
    /// Returns the bytes to ask for.
    pub(super) fn bytes(&self) -> usize {
        self.0.get()
    }

    /// Notes that a response of `bytes` has taken `transfer_time` to arrive.
    pub(super) fn on_response(&self, bytes: usize, transfer_time: Duration) {
        if transfer_time > 2 * TARGET_TRANSFER_TIME {
            let fitting = bytes as f64 * TARGET_TRANSFER_TIME.div_duration_f64(transfer_time);
            self.0.update(|size| size.min(fitting as usize).max(MIN_FETCH_BYTES));
        } else if transfer_time < TARGET_TRANSFER_TIME / 2 {
            self.0.update(|size| size.max(2 * bytes));
        }
    }

    /// Notes that a Fetch has had no complete response.
    pub(super) fn on_failure(&self) {
        self.0.set(MIN_FETCH_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fetches ten times over a link of `bytes_per_second`, and returns the time of the last response in seconds.
    fn settle(size: &FetchSize, bytes_per_second: f64) -> f64 {
        let fetch = |_| {
            let seconds = size.bytes() as f64 / bytes_per_second;
            size.on_response(size.bytes(), Duration::from_secs_f64(seconds));
            seconds
        };
        (0..10).map(fetch).fold(0.0, |_, last| last)
    }

    #[test]
    fn the_size_follows_the_link_and_recovers() {
        let size = FetchSize::default();
        for bytes_per_second in [4e6, 2e4, 4e6] {
            assert!((1.0..=4.0).contains(&settle(&size, bytes_per_second)), "{bytes_per_second}");
        }
        size.on_failure();
        assert_eq!(size.bytes(), MIN_FETCH_BYTES);
        assert!(settle(&size, 4e6) >= 1.0);
    }
}
