//! The first of the two steps in which a follower joins the ISR (replication R28).
//!
//! During a *trial*, the high watermark waits for the follower, which can thereby reach it. The controller knows
//! nothing of a trial, so the leader may end one at any time.

use std::time::Duration;

use engine_runtime::io::Instant;

/// The longest time for which a trial delays a commit.
pub(super) const TRIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed trial is `TRIAL_TIMEOUT`, doubled once for each failure up to this number.
const MAX_DOUBLINGS: u8 = 5;

/// The trials of one follower.
#[derive(Debug, Default)]
pub(super) struct JoinTrial {
    is_running: bool,
    failures: u8,
    /// The end of the running trial, or else the earliest start of the next.
    until: Instant,
}

impl JoinTrial {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Starts a trial, unless one is running or has failed recently.
    pub(super) fn start(&mut self, now: Instant) {
        if !self.is_running && now >= self.until {
            self.is_running = true;
            self.until = now + TRIAL_TIMEOUT;
        }
    }

    /// Ends a trial that has timed out, or whose follower may no longer join.
    pub(super) fn check(&mut self, now: Instant, may_join: bool) {
        if self.is_running && (now >= self.until || !may_join) {
            self.is_running = false;
            self.failures = (self.failures + 1).min(MAX_DOUBLINGS);
            self.until = now + TRIAL_TIMEOUT * (1 << self.failures);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_trials_become_rare() {
        let mut trial = JoinTrial::default();
        let runs_at = |second: &u64| {
            let now = Instant::default() + Duration::from_secs(*second);
            trial.check(now, true);
            trial.start(now);
            trial.is_running()
        };
        assert_eq!(Vec::from_iter((0..120).filter(runs_at)), [0, 3, 8, 17, 34, 67, 100]);
    }
}
