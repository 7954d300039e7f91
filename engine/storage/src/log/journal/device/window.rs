//! Finds the bytes of background work that a device can have in flight without delaying producers much. This module
//! does no I/O.
//!
//! A durable write is *undisturbed* if no background work overlaps it. The slowdown of such writes is the *baseline*.
//! It includes every delay that is not the fault of background work: a busy CPU, a slow phase of the device, and the
//! queue of the producers' own writes. Any other write is *slow* if its slowdown is well above the baseline. After each
//! period, the window shrinks if more than a few writes were slow. Otherwise it grows, if it has held work back.
//!
//! Continuous background work leaves no undisturbed write, and the baseline would become stale. A *probe* then holds
//! all work back until one write is undisturbed, as BBR does to measure the round-trip time of an empty network.
//!
//! A second, larger window applies while there are no producers. It keeps the time of an operation moderate, for the
//! first produce request after a pause and for the metadata log. Between rare durable writes, the first window follows
//! that rule too. Otherwise a heartbeat topic or an offset commit would keep it small.
//!
//! Each rule names a test that fails without it, in this file or in `engine/tests/node`.

use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::io::buffer::round_down;
use engine_runtime::limits::SEGMENT_WRITE_BYTES;

/// The size to which an operation is cut in the smallest window. A durable write may wait for one of each class.
/// Test: `drains_delay_an_acknowledgement_by_one_small_write`.
const MIN_OPERATION_BYTES: usize = 128 << 10;
const MAX_WINDOW_BYTES: usize = 64 << 20;
/// The first size of the window without producers. Test: `a_lone_reader_gets_several_megabytes_per_trip`.
const INITIAL_IDLE_WINDOW_BYTES: usize = 8 << 20;
/// The shortest time between two changes of a window.
const PERIOD: Duration = Duration::from_millis(50);
/// The multiple of the baseline above which a write is slow. Test: `a_backlog_reader_leaves_producers_fast`.
const TOLERANCE: f64 = 2.5;
/// The window shrinks if more than one in this many writes is slow.
/// Test: `a_rare_slow_write_does_not_shrink_the_window`.
const WRITES_PER_SLOW_WRITE: u32 = 32;
/// How long producers count as active after a durable write.
const ACTIVE_TIME: Duration = Duration::from_secs(1);
/// The pause between durable writes from which the window changes as it does without producers.
/// Test: `rare_writes_leave_a_reader_most_of_the_disk`.
const PAUSE_TIME: Duration = Duration::from_millis(200);
/// Without producers, an operation is slow if it takes more than this time, and more than this many trips.
/// Test: `without_producers_operations_stay_moderately_fast`.
const IDLE_OPERATION_TIME: Duration = Duration::from_millis(10);
const IDLE_OPERATION_TRIPS: u32 = 4;
/// The time without an undisturbed write after which a probe begins.
/// Test: `the_window_fills_the_device_and_recovers_from_a_slow_phase`, which also covers the baseline.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest that a probe holds work back.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns the size to which operations are cut if `bytes` may be in flight: a multiple of the block size.
pub(super) fn operation_bytes(bytes: usize) -> usize {
    round_down((bytes / 4).clamp(MIN_OPERATION_BYTES, SEGMENT_WRITE_BYTES))
}

/// Sums over some durable writes.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Samples {
    writes: u32,
    slow_writes: u32,
    slowdowns: f64,
    undisturbed_writes: u32,
    undisturbed_slowdowns: f64,
    /// The sum of their [`average_in_flight`](super::scheduler::average_in_flight).
    pub bytes_in_flight: f64,
}

impl Samples {
    /// Adds a write. `max_slowdown` is a recent [`Window::max_slowdown`].
    pub(super) fn add(&mut self, slowdown: f64, is_undisturbed: bool, max_slowdown: f64) {
        self.writes += 1;
        self.slowdowns += slowdown;
        if is_undisturbed {
            self.undisturbed_writes += 1;
            self.undisturbed_slowdowns += slowdown;
        } else {
            self.slow_writes += u32::from(slowdown > max_slowdown);
        }
    }
}

#[derive(Debug)]
pub(super) struct Window {
    /// The size in bytes while producers are active, and while they are not.
    busy_bytes: usize,
    idle_bytes: usize,
    /// The time of the fastest durable write. The default applies to a device without a journal.
    pub trip: Duration,
    baseline: f64,
    producers_until: Instant,
    /// The time of the last undisturbed write or probe.
    measured_at: Instant,
    probe_until: Instant,
    period_start: Instant,
    samples: Samples,
    has_slow_operation: bool,
    /// True if the window has held work back in this period.
    is_limiting: bool,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            busy_bytes: MIN_OPERATION_BYTES,
            idle_bytes: INITIAL_IDLE_WINDOW_BYTES,
            trip: IDLE_OPERATION_TIME,
            baseline: 1.0,
            producers_until: Instant::default(),
            measured_at: Instant::default(),
            probe_until: Instant::default(),
            period_start: Instant::default(),
            samples: Samples::default(),
            has_slow_operation: false,
            is_limiting: false,
        }
    }
}

impl Window {
    /// Returns the bytes that may be in flight.
    pub(super) fn bytes(&self, now: Instant) -> usize {
        if now < self.producers_until { self.busy_bytes } else { self.idle_bytes }
    }

    /// Returns true if no operation should start.
    pub(super) fn is_probing(&self, now: Instant) -> bool {
        now < self.probe_until
    }

    /// Returns the slowdown above which a durable write is slow.
    pub(super) fn max_slowdown(&self) -> f64 {
        TOLERANCE * self.baseline
    }

    /// Records that an operation has to wait for the window.
    pub(super) fn on_full(&mut self) {
        self.is_limiting = true;
    }

    /// Records a background operation that has taken `duration`.
    pub(super) fn on_operation(&mut self, now: Instant, duration: Duration) {
        if now + ACTIVE_TIME < self.producers_until + PAUSE_TIME {
            return;
        }
        self.has_slow_operation |= duration > IDLE_OPERATION_TIME.max(IDLE_OPERATION_TRIPS * self.trip);
        if now.since(self.period_start) >= PERIOD.max(duration) {
            let bytes = self.end_period(now, self.bytes(now), self.has_slow_operation);
            match now < self.producers_until {
                true => self.busy_bytes = bytes,
                false => self.idle_bytes = bytes.max(SEGMENT_WRITE_BYTES),
            }
        }
    }

    /// Records `samples`, which must have at least one write.
    pub(super) fn on_durable_writes(&mut self, now: Instant, samples: Samples) {
        if now >= std::mem::replace(&mut self.producers_until, now + ACTIVE_TIME) {
            self.end_period(now, self.busy_bytes, false);
        }
        if samples.undisturbed_writes > 0 {
            self.measured_at = now;
            self.probe_until = now;
        } else if now.since(self.measured_at) >= PROBE_INTERVAL {
            self.probe_until = now + PROBE_TIMEOUT;
            self.measured_at = now;
        }
        let all = &mut self.samples;
        all.writes += samples.writes;
        all.slow_writes += samples.slow_writes;
        all.slowdowns += samples.slowdowns;
        all.undisturbed_writes += samples.undisturbed_writes;
        all.undisturbed_slowdowns += samples.undisturbed_slowdowns;
        if now.since(self.period_start) < PERIOD {
            return;
        }
        // The baseline rises slowly and falls at once, so that a stall does not open the window for long.
        // Test: `the_baseline_rises_slowly_and_falls_at_once`.
        if all.undisturbed_writes > 0 {
            let slowdown = all.undisturbed_slowdowns / f64::from(all.undisturbed_writes);
            self.baseline = slowdown.min(self.baseline + (slowdown - self.baseline) / 8.0);
        }
        self.baseline = self.baseline.min(all.slowdowns / f64::from(all.writes));
        let is_slow = all.slow_writes * WRITES_PER_SLOW_WRITE > all.writes;
        self.busy_bytes = self.end_period(now, self.busy_bytes, is_slow);
    }

    /// Starts a new period, and returns the next size of a window that has had `bytes`.
    fn end_period(&mut self, now: Instant, bytes: usize, is_slow: bool) -> usize {
        self.period_start = now;
        self.samples = Samples::default();
        self.has_slow_operation = false;
        match std::mem::take(&mut self.is_limiting) {
            _ if is_slow => (bytes / 4 * 3).max(MIN_OPERATION_BYTES),
            true => (bytes + bytes / 8).min(MAX_WINDOW_BYTES),
            false => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(10);

    /// A device that can have 1 MiB in flight without a queue, and whose background work never ends.
    #[derive(Default)]
    struct Disk {
        window: Window,
        now: Instant,
    }

    impl Disk {
        /// Runs for `seconds`, in which undisturbed writes have `slowdown`. Returns the last window in MiB.
        fn run(&mut self, seconds: u32, slowdown: f64) -> f64 {
            let mib = |disk: &Disk| disk.window.bytes(disk.now) as f64 / f64::from(1 << 20);
            for _ in 0..100 * seconds {
                self.now = self.now + STEP;
                let is_undisturbed = self.window.is_probing(self.now);
                let slowdown = if is_undisturbed { slowdown } else { slowdown.max(mib(self)) };
                let mut samples = Samples::default();
                samples.add(slowdown, is_undisturbed, self.window.max_slowdown());
                self.window.on_full();
                self.window.on_durable_writes(self.now, samples);
            }
            mib(self)
        }
    }

    #[test]
    fn the_window_fills_the_device_and_recovers_from_a_slow_phase() {
        let mut disk = Disk::default();
        assert!((1.8..3.0).contains(&disk.run(3, 1.0)));
        assert!(disk.run(1, 10.0) < 0.2);
        assert!(disk.run(60, 10.0) > 10.0, "a lasting slowdown is not the fault of background work");
        assert!((1.8..3.0).contains(&disk.run(5, 1.0)));
    }

    /// Adds a period with one write for each of `slowdowns`.
    fn add_period(disk: &mut Disk, slowdowns: &[f64], is_undisturbed: bool) {
        let mut samples = Samples::default();
        slowdowns.iter().for_each(|slowdown| samples.add(*slowdown, is_undisturbed, disk.window.max_slowdown()));
        disk.now = disk.now + PERIOD;
        disk.window.on_durable_writes(disk.now, samples);
    }

    #[test]
    fn a_rare_slow_write_does_not_shrink_the_window() {
        let mut disk = Disk::default();
        disk.run(3, 1.0);
        add_period(&mut disk, &[1.0], false);
        let before = disk.window.bytes(disk.now);
        add_period(&mut disk, &[&[1.0; 99][..], &[10.0]].concat(), false);
        assert_eq!(disk.window.bytes(disk.now), before);
    }

    #[test]
    fn the_baseline_rises_slowly_and_falls_at_once() {
        let mut disk = Disk::default();
        add_period(&mut disk, &[1.0], true);
        add_period(&mut disk, &[1.0], true);
        add_period(&mut disk, &[9.0], true);
        assert_eq!(disk.window.baseline, 2.0);
        add_period(&mut disk, &[1.0], false);
        assert_eq!(disk.window.baseline, 1.0);
    }

    #[test]
    fn without_producers_operations_stay_moderately_fast() {
        let mut disk = Disk::default();
        let mut settle = |bytes_per_second: f64| {
            for _ in 0..100 {
                let duration = Duration::from_secs_f64(disk.window.bytes(disk.now) as f64 / bytes_per_second);
                disk.now = disk.now + duration.max(PERIOD);
                disk.window.on_full();
                disk.window.on_operation(disk.now, duration);
            }
            disk.window.bytes(disk.now)
        };
        assert!((3_000_000..6_000_000).contains(&settle(125e6)));
        assert_eq!(settle(2e9), MAX_WINDOW_BYTES);
    }
}
