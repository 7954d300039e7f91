//! Decides when a Raft leader resigns although it has a majority, and when it may campaign again.
//!
//! Raft's own check counts heartbeats, which also pass a path that drops every append. A leader that has resigned may
//! have the longest log, so that no other voter can win. It therefore only lets the others campaign *first*.

use std::time::Duration;

use engine_runtime::io::Instant;

/// For how long an unfit voter lets the others campaign. This exceeds the longest election timeout.
const MIN_CAMPAIGN_DELAY: Duration = Duration::from_secs(2);
const MAX_CAMPAIGN_DELAY: Duration = Duration::from_secs(8);
/// For how long a resignation counts. A leader with a handicap resigns at most once in this time.
const RESIGNATION_PERIOD: Duration = Duration::from_mins(1);

/// The state of a leader that has uncommitted entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uncommitted {
    pub commit_index: u64,
    /// The number of connections for appends that have failed since the process started.
    pub failed_connections: u64,
}

#[derive(Debug, Default)]
pub(super) struct Resignation {
    /// True if another voter would be a better controller, for example because this node's broker is degraded.
    pub has_handicap: bool,
    /// Since when the commit index has not advanced, and the state then.
    waiting: Option<(Instant, Uncommitted)>,
    /// The last resignation, and the delay of campaigns after it.
    last: Option<(Instant, Duration)>,
    leader_seen_at: Instant,
}

impl Resignation {
    /// Returns true if nothing has committed for `timeout`, and a connection has failed in that time. Neither a slow
    /// flush nor a long transfer makes a connection fail.
    pub(super) fn is_stuck(&mut self, now: Instant, state: Option<Uncommitted>, timeout: Duration) -> bool {
        let before = self.waiting.take();
        let Some(state) = state else { return false };
        let (since, first) = before.filter(|(_, it)| it.commit_index == state.commit_index).unwrap_or((now, state));
        self.waiting = Some((since, first));
        now.since(since) >= timeout && state.failed_connections > first.failed_connections
    }

    pub(super) fn is_due_to_handicap(&self, now: Instant) -> bool {
        self.has_handicap && self.recent_delay(now).is_none()
    }

    fn recent_delay(&self, now: Instant) -> Option<Duration> {
        self.last.filter(|(at, _)| now.since(*at) < RESIGNATION_PERIOD).map(|(_, delay)| delay)
    }

    pub(super) fn on_resigned(&mut self, now: Instant) {
        let delay = self.recent_delay(now).map_or(MIN_CAMPAIGN_DELAY, |delay| (2 * delay).min(MAX_CAMPAIGN_DELAY));
        self.last = Some((now, delay));
    }

    pub(super) fn on_leader_seen(&mut self, now: Instant) {
        self.leader_seen_at = now;
    }

    pub(super) fn may_campaign(&self, now: Instant) -> bool {
        let delay = self.recent_delay(now).or(self.has_handicap.then_some(MIN_CAMPAIGN_DELAY));
        delay.is_none_or(|delay| now.since(self.leader_seen_at) >= delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Instant {
        Instant::default() + Duration::from_secs(second)
    }

    #[test]
    fn only_a_leader_without_commits_whose_connections_fail_is_stuck() {
        for (commits, failures, stuck_at) in [(0, 1, Some(4)), (0, 0, None), (1, 1, None)] {
            let mut resignation = Resignation::default();
            let is_stuck = |second: &u64| {
                let state = Uncommitted { commit_index: second / 3 * commits, failed_connections: second * failures };
                resignation.is_stuck(at(*second), Some(state), Duration::from_secs(4))
            };
            assert_eq!((0..60).find(is_stuck), stuck_at);
        }
    }

    #[test]
    fn a_voter_campaigns_again_after_a_limited_delay() {
        let mut resignation = Resignation::default();
        let delays = [0, 20, 40, 60, 200].map(|second| {
            resignation.on_leader_seen(at(second));
            resignation.on_resigned(at(second));
            (0..60).find(|delay| resignation.may_campaign(at(second + delay)))
        });
        assert_eq!(delays, [2, 4, 8, 8, 2].map(Some));
    }
}
