//! A sum that forgets. This module does no I/O.

use std::time::Duration;

use engine_runtime::io::Instant;

/// An estimate of the amounts that were added in the last period. All calls must give the same period.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct RecentSum {
    at: Instant,
    sum: f64,
}

impl RecentSum {
    pub(crate) fn get(&self, now: Instant, period: Duration) -> f64 {
        self.sum * period.saturating_sub(now.since(self.at)).div_duration_f64(period)
    }

    /// Adds `amount`, and returns the new sum.
    pub(crate) fn add(&mut self, now: Instant, amount: f64, period: Duration) -> f64 {
        *self = RecentSum { at: now.max(self.at), sum: self.get(now, period) + amount };
        self.sum
    }
}
