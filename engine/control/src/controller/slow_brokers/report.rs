//! The health reports of one broker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use engine_runtime::io::Instant;

/// For how long a report counts.
pub(super) const WINDOW: Duration = Duration::from_secs(20);
/// The maximum number of peers in [`HealthReport::waits`]. A report must fit into one small packet.
pub(crate) const MAX_LISTED_PEERS: usize = 4;
/// A persistent delay has at least this total in the window.
const MIN_TOTAL_DELAY: Duration = Duration::from_secs(1);
/// The delays within this time are one incident. Half of [`MIN_TOTAL_DELAY`] must lie outside the worst.
const INCIDENT: Duration = Duration::from_secs(6);
/// Bounds the reports that arrive at once, after a connection was stuck.
const MAX_REPORTS: usize = 64;

/// A broker's measurements since its previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// The time that the report covers.
    pub interval: Duration,
    /// The time in which the process was paused.
    pub paused: Duration,
    /// The time in which a durable write was overdue.
    pub overdue: Duration,
    /// The number of durable writes.
    pub writes: u64,
    /// The sum of their durations.
    pub write_time: Duration,
    /// The sum of the squares of their durations, in square microseconds.
    pub write_squares: u64,
    /// The bytes of all writes, including those in the background.
    pub written_bytes: u64,
    /// The bytes that the broker has replicated as a leader.
    pub sent_bytes: u64,
    /// The bytes that the broker has replicated as a follower.
    pub received_bytes: u64,
    /// The time in which commits waited for this broker itself, summed over its shards.
    pub own_wait: Duration,
    /// The same for the followers with the longest waits, by broker id.
    pub waits: BTreeMap<i32, Duration>,
    /// The time in which a probe was overdue, for each broker that was probed.
    pub probe_delays: BTreeMap<i32, Duration>,
    /// True if a leader on the broker could not commit, because it could not reach its followers.
    pub has_isolated_leaders: bool,
}

impl HealthReport {
    /// Returns the part of `waits` that a report lists.
    pub fn longest_waits(mut waits: Vec<(i32, Duration)>) -> BTreeMap<i32, Duration> {
        waits.sort_by_key(|(_, wait)| Reverse(*wait));
        waits.into_iter().take(MAX_LISTED_PEERS).filter(|(_, wait)| !wait.is_zero()).collect()
    }
}

/// The sum of one kind of delay over the window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Delay {
    /// True if the delay is long, and more than a single incident.
    pub is_persistent: bool,
    pub total: Duration,
    /// The arrival of the last report that had any.
    pub last_at: Instant,
}

/// The reports of the window with their times of arrival, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reports(VecDeque<(Instant, HealthReport)>);

impl Reports {
    pub(super) fn add(&mut self, now: Instant, report: HealthReport) {
        if self.0.len() == MAX_REPORTS {
            self.0.pop_front();
        }
        self.0.push_back((now, report));
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|(at, _)| now.since(*at) < WINDOW);
    }

    /// Removes the measurements of broker `id`, which say nothing about its next process.
    pub(super) fn forget_peer(&mut self, id: i32) {
        for (_, report) in &mut self.0 {
            report.waits.remove(&id);
            report.probe_delays.remove(&id);
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &HealthReport> {
        self.0.iter().map(|(_, report)| report)
    }

    pub(super) fn total(&self, of: impl Fn(&HealthReport) -> Duration) -> Duration {
        self.iter().map(of).sum()
    }

    /// Returns the mean of a count per second, or 0 without reports.
    pub(super) fn rate(&self, of: fn(&HealthReport) -> u64) -> f64 {
        self.iter().map(|it| of(it) as f64).sum::<f64>() / self.total(|it| it.interval).as_secs_f64().max(1.0)
    }

    /// Returns the mean duration of a durable write in microseconds, weighted by that duration. A few stalls among many
    /// fast writes thus count as much as they do for a producer.
    pub(super) fn write_latency(&self) -> f64 {
        let squares: f64 = self.iter().map(|it| it.write_squares as f64).sum();
        squares / self.total(|it| it.write_time).as_micros().max(1) as f64
    }

    pub(super) fn delay(&self, of: &dyn Fn(&HealthReport) -> Duration) -> Delay {
        let delays = Vec::from_iter(self.0.iter().map(|(at, it)| (*at, of(it))).filter(|(_, it)| !it.is_zero()));
        let incident_from = |first: usize| -> Duration {
            delays[first..].iter().take_while(|(at, _)| at.since(delays[first].0) < INCIDENT).map(|it| it.1).sum()
        };
        let worst = (0..delays.len()).map(incident_from).max().unwrap_or_default();
        let total: Duration = delays.iter().map(|it| it.1).sum();
        Delay {
            is_persistent: total >= MIN_TOTAL_DELAY && total - worst >= MIN_TOTAL_DELAY / 2,
            total,
            last_at: delays.last().map_or(Instant::default(), |it| it.0),
        }
    }
}
