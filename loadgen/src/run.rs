//! The state that all connections of a load test share: the start time, counters and failures. Also contains the task
//! that prints progress and measures the test.
//!
//! Invariant: the result is the difference between two snapshots of the same counters, clock and CPU times. They are
//! taken at the start and end of the measurement.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::io::{Instant, Io};
use serde::Serialize;

use crate::histogram::{Latencies, milliseconds};
use crate::report::ProcessTime;

/// Number of failure messages that are kept. Further failures are only counted.
const FAILURES_KEPT: usize = 20;
/// How long after the last connection is ready the load test starts. The delay lets every core learn the start time in
/// advance.
const START_DELAY: Duration = Duration::from_millis(20);
/// How often the measuring task checks the progress of the load test.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const SECOND_NS: u64 = 1_000_000_000;

/// The load test's throughput and latency statistics for the connections on one core.
struct Counters {
    totals: Totals,
    /// Latencies recorded since the last per-second progress report.
    second: Latencies,
    /// The latencies that count toward the load test's result: those of requests scheduled to be sent after the
    /// warm-up.
    measured: Latencies,
}

/// Cumulative record, byte and request counts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Totals {
    /// Number of records that the broker acknowledged in a produce test, or that were read and verified in a consume
    /// test.
    pub(crate) records: u64,
    /// Total size of the record values, in bytes.
    pub(crate) bytes: u64,
    /// Number of completed requests.
    pub(crate) requests: u64,
    /// When the most recent request that produced or fetched any records completed, in nanoseconds.
    last_ns: u64,
}

/// The next scheduled send time and in-flight request count of one load test connection. The task that reports progress
/// reads them every second.
struct Gauge {
    /// When the connection's next request is scheduled to be sent, in nanoseconds. `u64::MAX` if there is no next
    /// request or the load test has no fixed request rate.
    next_due_ns: AtomicU64,
    in_flight: AtomicU64,
}

/// The durations of a load test's warm-up and measurement phases.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Phases {
    pub(crate) warmup: Duration,
    pub(crate) measured: Duration,
}

/// The state of one load test, shared by all cores.
pub(crate) struct Run {
    phases: Phases,
    gauges: Vec<Gauge>,
    cores: Vec<Mutex<Counters>>,
    ready: AtomicUsize,
    done: AtomicUsize,
    /// The time at which all connections start the load test, in nanoseconds. Zero until all of them are ready.
    start_ns: AtomicU64,
    stop: AtomicBool,
    records: AtomicU64,
    failures: Mutex<Failures>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Failures {
    /// Total number of failures during the load test.
    pub(crate) count: u64,
    /// The messages of the load test's first few failures. Later failures are only counted.
    pub(crate) first: Vec<String>,
}

/// The statistics of one second of a load test.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Row {
    /// The end of the one-second interval that these statistics cover, in seconds since the load test started.
    pub(crate) second: f64,
    pub(crate) warmup: bool,
    pub(crate) records_per_s: f64,
    pub(crate) mb_per_s: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
    pub(crate) in_flight: u64,
    /// How far the slowest connection is behind its schedule for sending requests, in milliseconds.
    pub(crate) lag_ms: f64,
}

/// The measured results of a load test.
pub(crate) struct Outcome {
    /// Record, byte and request counts of the load test, excluding its warm-up.
    pub(crate) totals: Totals,
    pub(crate) seconds: f64,
    /// Whether the load test lasted beyond its warm-up. If not, nothing was measured.
    pub(crate) is_measured: bool,
    /// Record, byte and request counts of the whole load test, including its warm-up.
    pub(crate) all: Totals,
    pub(crate) latencies: Latencies,
    pub(crate) rows: Vec<Row>,
    /// CPU seconds that the broker used during the load test, excluding warm-up; `None` if unknown. `own_cpu_s` is the
    /// same measurement for loadgen itself.
    pub(crate) broker_cpu_s: Option<f64>,
    pub(crate) own_cpu_s: Option<f64>,
}

/// Locks `mutex`, ignoring poisoning, since a panic ends the process anyway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Run {
    /// Creates the shared state of a load test with `connections` connections on `cores` cores.
    pub(crate) fn new(phases: Phases, connections: usize, cores: usize) -> Run {
        let gauge = |_| Gauge { next_due_ns: AtomicU64::new(u64::MAX), in_flight: AtomicU64::new(0) };
        let counters = |_| {
            let (second, measured) = (Latencies::new(), Latencies::new());
            Mutex::new(Counters { totals: Totals::default(), second, measured })
        };
        Run {
            phases,
            gauges: (0..connections).map(gauge).collect(),
            cores: (0..cores).map(counters).collect(),
            ready: AtomicUsize::new(0),
            done: AtomicUsize::new(0),
            start_ns: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            records: AtomicU64::new(0),
            failures: Mutex::default(),
        }
    }

    /// Marks the calling connection as ready and waits for the load test to start. All connections start together.
    ///
    /// Returns the start time, or `None` if the test was stopped before it started.
    pub(crate) async fn start(&self, io: &Io) -> Option<Instant> {
        self.ready.fetch_add(1, Relaxed);
        loop {
            let start = Instant(self.start_ns.load(Relaxed));
            if self.is_stopped() {
                return None;
            }
            if start.0 > 0 {
                io.sleep_until(start).await;
                return Some(start);
            }
            io.sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the time at which a load test that began at `start` stops sending requests.
    pub(crate) fn end(&self, start: Instant) -> Instant {
        start + self.phases.warmup + self.phases.measured
    }

    /// Records that a connection has finished its part of the load test.
    pub(crate) fn connection_done(&self, connection: usize) {
        self.set_next_due(connection, None);
        self.done.fetch_add(1, Relaxed);
    }

    /// Tells all connections to stop the load test.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Relaxed);
    }

    /// Returns true once the load test has been told to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(Relaxed)
    }

    /// Records a failure without stopping the load test.
    pub(crate) fn fail(&self, failure: impl FnOnce() -> String) {
        let mut failures = lock(&self.failures);
        failures.count += 1;
        if failures.first.len() < FAILURES_KEPT {
            failures.first.push(failure());
        }
    }

    /// Returns the failures that the load test has recorded so far.
    pub(crate) fn failures(&self) -> Failures {
        lock(&self.failures).clone()
    }

    /// Records when a connection's next request is scheduled to be sent, or `None` if none is scheduled. The progress
    /// report uses this to show how far sending is behind schedule.
    pub(crate) fn set_next_due(&self, connection: usize, due_ns: Option<u64>) {
        self.gauges[connection].next_due_ns.store(due_ns.unwrap_or(u64::MAX), Relaxed);
    }

    /// Records a connection's number of in-flight requests, for the load test's progress report.
    pub(crate) fn set_in_flight(&self, connection: usize, requests: usize) {
        self.gauges[connection].in_flight.store(requests as u64, Relaxed);
    }

    /// Adds a completed request to the load test statistics of `core`. Returns the number of records produced or
    /// consumed so far on all cores.
    pub(crate) fn record_request(
        &self,
        core: usize,
        now: Instant,
        records: u64,
        bytes: u64,
        latency: Option<Sample>,
    ) -> u64 {
        let measured_from = self.start_ns.load(Relaxed).saturating_add(self.phases.warmup.as_nanos() as u64);
        let mut counters = lock(&self.cores[core]);
        counters.totals.records += records;
        counters.totals.bytes += bytes;
        counters.totals.requests += 1;
        if records > 0 {
            counters.totals.last_ns = now.0;
        }
        if let Some(sample) = latency {
            counters.add(sample, measured_from);
        }
        drop(counters);
        self.records.fetch_add(records, Relaxed) + records
    }

    /// Adds a latency sample to the load test statistics of `core`, without increasing the request count.
    pub(crate) fn sample(&self, core: usize, sample: Sample) {
        let measured_from = self.start_ns.load(Relaxed).saturating_add(self.phases.warmup.as_nanos() as u64);
        lock(&self.cores[core]).add(sample, measured_from);
    }

    fn totals(&self) -> Totals {
        let mut sum = Totals::default();
        for core in &self.cores {
            let totals = lock(core).totals;
            sum.records += totals.records;
            sum.bytes += totals.bytes;
            sum.requests += totals.requests;
            sum.last_ns = sum.last_ns.max(totals.last_ns);
        }
        sum
    }

    fn latencies(&self, select: impl Fn(&mut Counters) -> &mut Latencies) -> Latencies {
        let mut sum = Latencies::new();
        for core in &self.cores {
            sum.drain_from(select(&mut lock(core)));
        }
        sum
    }

    fn lag_ns(&self, now: Instant) -> u64 {
        let lag = |gauge: &Gauge| now.0.saturating_sub(gauge.next_due_ns.load(Relaxed));
        self.gauges.iter().map(lag).max().unwrap_or(0)
    }

    fn requests_in_flight(&self) -> u64 {
        self.gauges.iter().map(|gauge| gauge.in_flight.load(Relaxed)).sum()
    }
}

/// One latency measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    /// The request's scheduled send time, in nanoseconds.
    pub(crate) due_ns: u64,
    pub(crate) latency_ns: u64,
}

impl Counters {
    fn add(&mut self, sample: Sample, measured_from: u64) {
        self.second.record(sample.latency_ns);
        if sample.due_ns >= measured_from {
            self.measured.record(sample.latency_ns);
        }
    }
}

/// A load test's record, byte and request counts at one instant, together with the CPU times of the broker and of
/// loadgen.
struct Snapshot {
    at: Instant,
    totals: Totals,
    broker: Option<ProcessTime>,
    own: Option<ProcessTime>,
}

/// The task that starts a load test and measures it. It runs on the first core.
pub(crate) struct Watcher<'a> {
    pub(crate) io: &'a Io,
    pub(crate) run: &'a Run,
    pub(crate) broker_pid: Option<u32>,
    /// Whether to print a progress line every second.
    pub(crate) prints: bool,
}

impl Watcher<'_> {
    /// Starts the load test once all connections are ready, and returns its results once all have finished.
    pub(crate) async fn watch(&self) -> Outcome {
        let connections = self.run.gauges.len();
        while self.run.ready.load(Relaxed) < connections && !self.run.is_stopped() {
            self.io.sleep(Duration::from_millis(1)).await;
        }
        let start = self.io.now() + START_DELAY;
        let mut from = Snapshot { at: start, ..self.snapshot() };
        self.run.start_ns.store(start.0, Relaxed);
        let measured_from = start + self.run.phases.warmup;
        let mut warm = self.run.phases.warmup.is_zero();
        let mut rows = Vec::new();
        let (mut row_from, mut row_totals) = (start, Totals::default());
        while self.run.done.load(Relaxed) < connections {
            self.io.sleep(POLL_INTERVAL).await;
            let now = self.io.now();
            if !warm && now >= measured_from {
                from = self.snapshot();
                warm = true;
            }
            if now >= row_from + Duration::from_secs(1) {
                let row = self.row(start, row_from, now, &mut row_totals, now < measured_from);
                rows.push(row);
                row_from.0 += (now.0 - row_from.0) / SECOND_NS * SECOND_NS;
            }
        }
        self.outcome(&from, rows, warm)
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot {
            at: self.io.now(),
            totals: self.run.totals(),
            broker: self.broker_pid.and_then(ProcessTime::of),
            own: ProcessTime::of(std::process::id()),
        }
    }

    fn row(&self, start: Instant, from: Instant, now: Instant, before: &mut Totals, warmup: bool) -> Row {
        let totals = self.run.totals();
        let seconds = now.since(from).as_secs_f64();
        let latencies = self.run.latencies(|counters| &mut counters.second);
        let ms = |percentile| latencies.percentile(percentile).map(|ns| ns as f64 / 1e6);
        let row = Row {
            second: now.since(start).as_secs_f64(),
            warmup,
            records_per_s: (totals.records - before.records) as f64 / seconds,
            mb_per_s: (totals.bytes - before.bytes) as f64 / seconds / 1e6,
            p50_ms: ms(50.0),
            p99_ms: ms(99.0),
            max_ms: ms(100.0),
            in_flight: self.run.requests_in_flight(),
            lag_ms: self.run.lag_ns(now) as f64 / 1e6,
        };
        *before = totals;
        if self.prints {
            print_row(&row);
        }
        row
    }

    fn outcome(&self, from: &Snapshot, rows: Vec<Row>, is_measured: bool) -> Outcome {
        let to = self.snapshot();
        let spent = |from: Option<ProcessTime>, to: Option<ProcessTime>| Some(to?.seconds_since(from?));
        let seconds = Instant(to.totals.last_ns).since(from.at).as_secs_f64();
        let totals = Totals {
            records: to.totals.records - from.totals.records,
            bytes: to.totals.bytes - from.totals.bytes,
            requests: to.totals.requests - from.totals.requests,
            ..to.totals
        };
        Outcome {
            totals,
            seconds,
            is_measured,
            all: to.totals,
            latencies: self.run.latencies(|counters| &mut counters.measured),
            rows,
            broker_cpu_s: spent(from.broker, to.broker),
            own_cpu_s: spent(from.own, to.own),
        }
    }
}

fn print_row(row: &Row) {
    eprintln!(
        "{:6.0} s{} {:11.0} records/s {:8.1} MB/s  p50 {:>9} ms  p99 {:>9} ms  in flight {}{}",
        row.second,
        if row.warmup { " (warm-up)" } else { "" },
        row.records_per_s,
        row.mb_per_s,
        milliseconds(row.p50_ms),
        milliseconds(row.p99_ms),
        row.in_flight,
        if row.lag_ms >= 1.0 { format!("  behind {:.0} ms", row.lag_ms) } else { String::new() },
    );
}

/// Returns true if the broker does not keep up with the load requested by `--rate`. Both of these must hold:
/// - At the end of the load test, sending is well behind schedule.
/// - That delay has grown since the middle of the measurement.
///
/// Growth is measured in milliseconds, not as a ratio, because delay accumulated during warm-up would make the ratio
/// look small.
pub(crate) fn backlog_grows(rows: &[Row]) -> bool {
    const LAG_TOLERANCE_MS: f64 = 250.0;
    let measured: Vec<&Row> = rows.iter().filter(|row| !row.warmup).collect();
    let Some(last) = measured.last() else { return false };
    let middle = measured[measured.len() / 2];
    // With fewer than three rows, the middle row is the last one, so growth cannot be measured.
    last.lag_ms > LAG_TOLERANCE_MS && (measured.len() < 3 || last.lag_ms - middle.lag_ms > LAG_TOLERANCE_MS / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(lags: &[f64]) -> Vec<Row> {
        let row = |lag_ms: &f64| Row {
            second: 0.0,
            warmup: *lag_ms < 0.0,
            records_per_s: 0.0,
            mb_per_s: 0.0,
            p50_ms: None,
            p99_ms: None,
            max_ms: None,
            in_flight: 0,
            lag_ms: lag_ms.abs(),
        };
        lags.iter().map(row).collect()
    }

    #[test]
    fn growing_backlog_is_distinguished_from_a_stall() {
        assert!(backlog_grows(&rows(&[100.0, 200.0, 300.0, 400.0, 500.0])));
        assert!(backlog_grows(&rows(&[-5000.0, 0.0, 0.0, 900.0])));
        assert!(backlog_grows(&rows(&[1000.0])), "a short run that is a second behind");
        assert!(backlog_grows(&rows(&[-2000.0, 2200.0, 2400.0, 2600.0, 2800.0])), "the backlog began during warm-up");
        assert!(!backlog_grows(&rows(&[900.0, 910.0, 905.0, 915.0, 910.0])), "a constant lag is not growth");
        assert!(!backlog_grows(&rows(&[0.0, 3000.0, 2000.0, 1000.0, 0.0])), "the run recovered from the stall");
        assert!(!backlog_grows(&rows(&[0.0, 0.0, 0.0, 200.0])), "a small lag is tolerated");
        assert!(!backlog_grows(&rows(&[-9000.0])) && !backlog_grows(&[]));
    }
}
