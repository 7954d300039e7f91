//! Decides whether the batches of busy logs may bypass the journals on one device. This module does no I/O.
//!
//! The bypass halves the bytes written, but an acknowledgement then needs several trips to the device. It helps only if
//! bandwidth is the limit, and must prove that each time:
//!
//! 1. A *trial* begins after a second of congestion with large writes, at a rate near the best that the device has
//!    sustained. Slow writes at a low rate are a stall or an IOPS limit, and the bypass would make both worse.
//! 2. The trial passes once a second has had more appended bytes than the journal could sustain. Otherwise it fails
//!    after two seconds, and the delay until the next trial doubles.
//! 3. A stall that ends during the trial also looks like a gain. The bypass therefore ends after a few seconds, unless
//!    the device has never shown the bandwidth to write the present load twice, or the gain holds under congestion.
//!
//! On a device with IOPS to spare, a trial also admits logs with small backlogs. Such a trial costs more, because every
//! log must first be drained and flushed. After it has failed, the next trials are for large backlogs only.
//!
//! Each rule names a test that fails without it, in this file or in `engine/tests/node`.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::time::Duration;

use engine_runtime::io::Instant;

use super::estimate::{CONGESTED_SLOWDOWN, MIN_LONG_TRANSFER_BYTES, has_iops_to_spare};

/// The shortest period over which the writes are summed.
const PERIOD: Duration = Duration::from_millis(100);
/// The time over which rates and congestion are judged, in seconds.
const RECENT_SECONDS: f64 = 1.0;
/// The share of the recent time that must be congested. Completions come in bursts, so single periods vary.
/// Test: `a_stall_or_an_iops_limit_begins_no_trial`.
const MIN_CONGESTED_SHARE: f64 = 0.7;
/// The share of the best rate from which congestion counts as a shortage of bandwidth.
/// Test: `a_stall_or_an_iops_limit_begins_no_trial`, which also covers the size of the writes.
const MIN_RATE_SHARE: f64 = 0.5;
/// The time in which the best rate halves, in seconds. A cloud volume can lose its burst credit.
/// Test: `a_disk_that_has_lost_bandwidth_gets_a_trial_again`.
const BEST_RATE_HALF_LIFE_SECONDS: f64 = 120.0;
/// The time constant of [`BypassControl::needed_rate`], in seconds.
/// Test: `a_short_dip_in_the_load_does_not_end_the_bypass`.
const NEEDED_RATE_SECONDS: f64 = 3.0;
const TRIAL_TIME: Duration = Duration::from_secs(2);
/// The longest trial, while the drains of earlier batches still take much of the bandwidth.
/// Test: `a_trial_passes_although_the_drains_have_fallen_behind`.
const MAX_TRIAL_TIME: Duration = Duration::from_secs(6);
/// How long the bypass lasts after a trial has passed. Test: `the_bypass_lasts_while_the_load_needs_it`.
const PROVEN_TIME: Duration = Duration::from_secs(3);
/// How long the bypass lasts after the last further evidence.
const RENEWAL_TIME: Duration = Duration::from_secs(1);
/// The longest that the bypass lasts without congestion. Test: `the_bypass_lasts_while_the_load_needs_it`.
const MAX_UNCONGESTED_TIME: Duration = Duration::from_secs(60);
/// The delay after the first failed trial, and the most times that it doubles.
/// Test: `failed_trials_become_rare_and_are_forgotten`, which also covers the next constant.
const MIN_BACKOFF: Duration = Duration::from_secs(4);
const MAX_DOUBLINGS: u32 = 5;
/// The delay after the first failed trial with small backlogs. It doubles as often.
/// Test: `failed_trials_with_small_backlogs_are_rarer`.
const MIN_SMALL_BACKOFF: Duration = Duration::from_secs(30);
/// The durable writes in flight from which such a trial begins. A busy CPU alone can delay fewer writes.
const MIN_DEEP_QUEUE: f64 = 5.0;
/// The time without congestion after which failed trials are forgotten.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(8);

/// Sums over the appends and the writes of some time.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    pub appended_bytes: u64,
    pub bypassed_bytes: u64,
    /// Bytes of the writes that no producer waits for.
    pub background_bytes: u64,
    /// How often an append has waited for the drains, which keeps the queue of the device short.
    pub held_appends: u64,
    durable_writes: u64,
    durable_bytes: u64,
    /// The durations of the durable writes, and their unloaded times.
    busy_seconds: f64,
    unloaded_seconds: f64,
    /// The length of the closed periods among these sums, and of the congested ones.
    seconds: f64,
    congested_seconds: f64,
    /// The length of the congested periods with held appends, or with [`MIN_DEEP_QUEUE`] writes in flight.
    overloaded_seconds: f64,
}

impl Totals {
    pub(super) fn add_durable_write(&mut self, bytes: usize, seconds: f64, unloaded_seconds: f64) {
        self.durable_writes += 1;
        self.durable_bytes += bytes as u64;
        self.busy_seconds += seconds;
        self.unloaded_seconds += unloaded_seconds;
    }

    fn plus(self, other: &Totals) -> Totals {
        Totals {
            appended_bytes: self.appended_bytes + other.appended_bytes,
            bypassed_bytes: self.bypassed_bytes + other.bypassed_bytes,
            background_bytes: self.background_bytes + other.background_bytes,
            held_appends: self.held_appends + other.held_appends,
            overloaded_seconds: self.overloaded_seconds + other.overloaded_seconds,
            durable_writes: self.durable_writes + other.durable_writes,
            durable_bytes: self.durable_bytes + other.durable_bytes,
            busy_seconds: self.busy_seconds + other.busy_seconds,
            unloaded_seconds: self.unloaded_seconds + other.unloaded_seconds,
            seconds: self.seconds + other.seconds,
            congested_seconds: self.congested_seconds + other.congested_seconds,
        }
    }

    fn write_rate(&self) -> f64 {
        (self.durable_bytes + self.background_bytes) as f64 / self.seconds
    }

    fn append_rate(&self) -> f64 {
        self.appended_bytes as f64 / self.seconds
    }

    fn is_congested(&self) -> bool {
        self.congested_seconds >= MIN_CONGESTED_SHARE * self.seconds
    }
}

/// `journal_rate` is the bytes per second that the journal could sustain in the second before the trial.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
enum Phase {
    #[default]
    Journal,
    Trial {
        began: Instant,
        journal_rate: f64,
    },
    Bypass {
        until: Instant,
        journal_rate: f64,
    },
}

#[derive(Debug, Default)]
pub(super) struct BypassControl {
    phase: Phase,
    period_start: Instant,
    period: Totals,
    /// The latest periods, as far as they are needed to cover [`RECENT_SECONDS`]. None is from before the last trial.
    recent: VecDeque<Totals>,
    congested_at: Instant,
    /// The highest rate of all writes over a second, in bytes per second.
    best_rate: f64,
    /// A moving average of the rate that the writes would have without the bypass.
    needed_rate: f64,
    failed_trials: u32,
    next_trial_at: Instant,
    /// The time of the fastest durable write, once it is known.
    pub trip: Option<Duration>,
    /// True if the last trial has admitted logs with small backlogs.
    admits_small_backlogs: bool,
    failed_small_trials: u32,
    next_small_trial_at: Instant,
}

impl BypassControl {
    pub(super) fn add(&mut self, totals: Totals) {
        self.period = self.period.plus(&totals);
    }

    pub(super) fn on_background_write(&mut self, bytes: usize) {
        self.period.background_bytes += bytes as u64;
    }

    /// Returns true if batches may bypass the journal. `scale` multiplies the thresholds for a trial, and is 1 except
    /// in tests.
    pub(super) fn decide(&mut self, now: Instant, scale: f64) -> bool {
        if now.since(self.period_start) >= PERIOD {
            self.close_period(now, scale);
            let recent = self.recent.iter().fold(Totals::default(), Totals::plus);
            if recent.seconds >= scale * RECENT_SECONDS {
                self.best_rate = self.best_rate.max(recent.write_rate());
                let phase = self.next_phase(now, &recent, scale);
                if discriminant(&phase) != discriminant(&self.phase) {
                    tracing::debug!(
                        ?phase,
                        ?recent,
                        self.best_rate,
                        self.needed_rate,
                        "the journal bypass has a new phase"
                    );
                }
                self.phase = phase;
            }
        }
        self.phase != Phase::Journal
    }

    /// Returns true if logs with small backlogs may bypass the journal now.
    pub(super) fn admits_small_backlogs(&self) -> bool {
        self.admits_small_backlogs && self.phase != Phase::Journal
    }

    fn close_period(&mut self, now: Instant, scale: f64) {
        let seconds = now.since(std::mem::replace(&mut self.period_start, now)).as_secs_f64();
        let mut period = Totals { seconds, ..std::mem::take(&mut self.period) };
        if now.since(self.congested_at) >= BACKOFF_RESET_TIME {
            self.failed_trials = 0;
            self.next_trial_at = now;
        }
        // A congested device also has a durable write in flight on average.
        // Test: `rare_slow_writes_begin_no_trial`.
        let has_queue = period.busy_seconds >= scale * seconds.max(CONGESTED_SLOWDOWN * period.unloaded_seconds);
        // Test: `appends_that_wait_for_drains_begin_a_trial`.
        if has_queue || period.held_appends > 0 {
            period.congested_seconds = seconds;
            if period.held_appends > 0 || period.busy_seconds >= MIN_DEEP_QUEUE * seconds {
                period.overloaded_seconds = seconds;
            }
            self.congested_at = now;
        }
        self.best_rate *= 0.5f64.powf(seconds / BEST_RATE_HALF_LIFE_SECONDS);
        let needed_rate = period.write_rate() + period.bypassed_bytes as f64 / seconds;
        self.needed_rate += (needed_rate - self.needed_rate) * (seconds / NEEDED_RATE_SECONDS).min(1.0);
        self.recent.push_back(period);
        while self.recent.iter().skip(1).map(|period| period.seconds).sum::<f64>() >= RECENT_SECONDS {
            self.recent.pop_front();
        }
    }

    fn next_phase(&mut self, now: Instant, recent: &Totals, scale: f64) -> Phase {
        match self.phase {
            Phase::Journal => {
                let min_write_bytes = scale * scale * MIN_LONG_TRANSFER_BYTES as f64;
                let has_large_writes = recent.durable_bytes as f64 >= min_write_bytes * recent.durable_writes as f64;
                let is_near_best = recent.write_rate() >= scale * MIN_RATE_SHARE * self.best_rate;
                if !(recent.is_congested() && has_large_writes && is_near_best && now >= self.next_trial_at) {
                    return Phase::Journal;
                }
                self.recent.clear();
                self.admits_small_backlogs = now >= self.next_small_trial_at
                    && recent.overloaded_seconds >= recent.seconds / 2.0
                    && self.trip.is_some_and(|trip| has_iops_to_spare(self.best_rate, trip));
                // The appends exceed half of the writes for as long as the drains fall behind.
                // Test: `a_trial_passes_although_the_drains_have_fallen_behind`.
                Phase::Trial { began: now, journal_rate: recent.append_rate().min(recent.write_rate() / 2.0) }
            }
            Phase::Trial { began, journal_rate } => {
                let is_better = recent.append_rate() >= 1.05 * journal_rate;
                // Many small logs need seconds to enter the bypass, and the rate shows nothing until they have.
                // Test: `small_batches_bypass_the_journal_only_where_the_disk_has_the_iops`.
                let (drain_weight, min_bypassed_bytes) =
                    if self.admits_small_backlogs { (8, recent.appended_bytes / 2) } else { (2, 0) };
                let is_draining = drain_weight * recent.background_bytes >= recent.durable_bytes;
                if is_better && recent.bypassed_bytes > min_bypassed_bytes {
                    self.failed_trials = 0;
                    self.failed_small_trials *= u32::from(!self.admits_small_backlogs);
                    return Phase::Bypass { until: now + PROVEN_TIME, journal_rate };
                }
                if now.since(began) < if is_draining { MAX_TRIAL_TIME } else { TRIAL_TIME } {
                    return self.phase;
                }
                // A trial in which no log was busy enough has shown nothing.
                // Test: `a_trial_without_a_busy_log_delays_no_other`.
                if recent.bypassed_bytes > 0 {
                    self.next_trial_at = now + MIN_BACKOFF * (1 << self.failed_trials.min(MAX_DOUBLINGS));
                    self.failed_trials += 1;
                    if self.admits_small_backlogs {
                        let doublings = self.failed_small_trials.min(MAX_DOUBLINGS);
                        self.next_small_trial_at = now + MIN_SMALL_BACKOFF * (1 << doublings);
                        self.failed_small_trials += 1;
                    }
                }
                self.recent.clear();
                Phase::Journal
            }
            Phase::Bypass { until, journal_rate } => {
                // Test: `a_steady_load_that_needs_the_bypass_stays_in_it`.
                let exceeds_device =
                    self.needed_rate >= 1.1 * self.best_rate && now.since(self.congested_at) < MAX_UNCONGESTED_TIME;
                // The best rate can stem from a burst. Test: `a_gain_under_congestion_keeps_the_bypass`.
                let has_gain = recent.is_congested() && recent.append_rate() >= 1.1 * journal_rate;
                if exceeds_device || has_gain {
                    return Phase::Bypass { until: until.max(now + RENEWAL_TIME), journal_rate };
                }
                if now < until {
                    return self.phase;
                }
                self.recent.clear();
                Phase::Journal
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The behaviour of the device on one path: the appended megabytes per second, and the slowdown.
    type Path = (u64, f64);

    #[derive(Default)]
    struct Disk {
        control: BypassControl,
        now: Instant,
        is_bypassing: bool,
        /// The durable writes would take this share of the time on the idle disk.
        unloaded_share: f64,
        has_busy_log: bool,
        held_appends: u64,
    }

    impl Disk {
        /// Returns a disk that has sustained 100 MB/s.
        fn new() -> Disk {
            let mut disk = Disk { unloaded_share: 1.0, has_busy_log: true, ..Disk::default() };
            assert_eq!(disk.run(2, 1 << 20, (50, 1.0), (50, 1.0)), 0.0);
            disk
        }

        /// Runs for `seconds` with durable writes of `write_bytes`, and returns the seconds in the bypass.
        fn run(&mut self, seconds: u32, write_bytes: u64, journal: Path, bypass: Path) -> f64 {
            let mut periods = 0;
            for _ in 0..10 * seconds {
                let is_direct = self.is_bypassing && self.has_busy_log;
                let (rate, slowdown) = if is_direct { bypass } else { journal };
                let bytes = rate * 100_000;
                self.control.add(Totals {
                    appended_bytes: bytes,
                    bypassed_bytes: if is_direct { bytes } else { 0 },
                    background_bytes: if is_direct { 0 } else { bytes },
                    held_appends: self.held_appends,
                    durable_writes: bytes.div_ceil(write_bytes),
                    durable_bytes: bytes,
                    busy_seconds: 0.1 * self.unloaded_share * slowdown,
                    unloaded_seconds: 0.1 * self.unloaded_share,
                    ..Totals::default()
                });
                self.now = self.now + PERIOD;
                self.is_bypassing = self.control.decide(self.now, 1.0);
                periods += u32::from(self.is_bypassing);
            }
            f64::from(periods) / 10.0
        }
    }

    #[test]
    fn a_stall_or_an_iops_limit_begins_no_trial() {
        assert_eq!(Disk::new().run(30, 1 << 20, (5, 10.0), (5, 10.0)), 0.0);
        assert_eq!(Disk::new().run(30, 8 << 10, (50, 10.0), (50, 10.0)), 0.0);
    }

    #[test]
    fn the_bypass_lasts_while_the_load_needs_it() {
        let mut disk = Disk::new();
        assert!(disk.run(50, 1 << 20, (50, 10.0), (70, 1.0)) >= 49.0);
        assert!(disk.run(20, 1 << 20, (50, 10.0), (70, 1.0)) < 19.5, "the journal is tried again");
        assert!(disk.run(200, 1 << 20, (50, 10.0), (100, 5.0)) >= 200.0);
        assert!(disk.run(20, 1 << 20, (30, 1.0), (30, 1.0)) <= 5.0);
    }

    #[test]
    fn rare_slow_writes_begin_no_trial() {
        let mut disk = Disk { unloaded_share: 0.05, ..Disk::new() };
        assert_eq!(disk.run(30, 1 << 20, (50, 10.0), (50, 10.0)), 0.0);
    }

    #[test]
    fn appends_that_wait_for_drains_begin_a_trial() {
        let mut disk = Disk { held_appends: 1, ..Disk::new() };
        disk.control.trip = Some(Duration::from_micros(100));
        assert!(disk.run(5, 1 << 20, (50, 1.0), (80, 1.0)) >= 4.0 && disk.control.admits_small_backlogs());
    }

    #[test]
    fn a_disk_that_has_lost_bandwidth_gets_a_trial_again() {
        assert!(Disk::new().run(300, 1 << 20, (10, 10.0), (20, 10.0)) >= 100.0);
    }

    #[test]
    fn a_short_dip_in_the_load_does_not_end_the_bypass() {
        let mut disk = Disk::new();
        disk.run(20, 1 << 20, (50, 10.0), (70, 1.0));
        assert_eq!(disk.run(3, 1 << 20, (40, 1.0), (40, 1.0)), 3.0);
    }

    #[test]
    fn a_gain_under_congestion_keeps_the_bypass() {
        assert!(Disk::new().run(30, 1 << 20, (30, 10.0), (40, 5.0)) >= 29.0);
    }

    #[test]
    fn a_trial_without_a_busy_log_delays_no_other() {
        let mut disk = Disk { has_busy_log: false, ..Disk::new() };
        disk.run(100, 1 << 20, (50, 10.0), (100, 5.0));
        disk.has_busy_log = true;
        assert!(disk.run(10, 1 << 20, (50, 10.0), (100, 5.0)) >= 9.0);
    }

    #[test]
    fn failed_trials_become_rare_and_are_forgotten() {
        let mut disk = Disk::new();
        assert!((6.0..=9.0).contains(&disk.run(30, 1 << 20, (50, 10.0), (20, 10.0))));
        assert!(disk.run(300, 1 << 20, (50, 10.0), (20, 10.0)) <= 9.0);
        disk.run(10, 1 << 20, (20, 1.0), (20, 1.0));
        assert!(disk.run(10, 1 << 20, (50, 10.0), (100, 5.0)) >= 9.0);
    }

    #[test]
    fn failed_trials_with_small_backlogs_are_rarer() {
        for (trip_us, depth, expected_trials) in [(100, 10.0, 3), (1_000, 10.0, 0), (100, 4.0, 0)] {
            let mut disk = Disk::new();
            disk.control.trip = Some(Duration::from_micros(trip_us));
            assert!(disk.run(200, 1 << 20, (50, depth), (20, depth)) >= 11.0);
            assert_eq!(disk.control.failed_small_trials, expected_trials);
        }
    }

    #[test]
    fn a_stall_that_ends_during_a_trial_is_no_lasting_proof() {
        let mut disk = Disk::new();
        assert!(disk.run(1, 1 << 20, (30, 10.0), (30, 10.0)) > 0.0);
        assert!(disk.run(60, 1 << 20, (50, 1.0), (50, 2.0)) <= 5.0);
    }
}
