//! The state that all threads of a run share. Each load thread has its own counters, so the threads do not contend.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use engine_runtime::io::{Instant, Io};

use super::{Plan, lock};
use crate::failure::Failure;
use crate::histogram::Latencies;
use crate::result::{Compression, Failures, Gap, Metric};

/// Indexed by [`Metric`].
pub(super) type Histograms = [Latencies; 3];

/// Cumulative counts of acknowledged or consumed data.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub(crate) records: u64,
    /// The size of the record values, before compression.
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    /// When the latest record was counted.
    pub(crate) last: Instant,
}

impl Totals {
    pub(crate) fn add(&mut self, other: Totals) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.requests += other.requests;
        if other.records > 0 {
            self.last = self.last.max(other.last);
        }
    }
}

/// The statistics of one load thread.
#[derive(Default)]
pub(super) struct Counters {
    pub(crate) produced: Totals,
    pub(crate) consumed: Totals,
    pub(crate) compression: Option<Compression>,
    /// The samples since the monitor last collected them.
    pub(crate) recent: Histograms,
    /// The samples since the last full second that were due at or after `measured_from`.
    pub(crate) measured: Histograms,
    pub(crate) measured_from: Instant,
}

impl Counters {
    /// Records `count` samples of the time from `due` to `now`.
    pub(crate) fn sample(&mut self, metric: Metric, due: Instant, now: Instant, count: u64) {
        let ns = now.0.saturating_sub(due.0);
        self.recent[metric as usize].record(ns, count);
        if due >= self.measured_from {
            self.measured[metric as usize].record(ns, count);
        }
    }
}

/// The latest state of one producer.
#[derive(Default)]
pub(super) struct Gauge {
    /// The age of the oldest record that is due but unsent.
    pub(crate) lag_ns: AtomicU64,
    /// The same, including the records in flight if requests grow with the backlog and could thus hide it.
    pub(crate) backlog_ns: AtomicU64,
    pub(crate) in_flight: AtomicU64,
    /// The records that are due but not acknowledged, including discarded ones.
    pub(crate) unacknowledged: AtomicU64,
}

/// A condition that stays true once it is set.
#[derive(Default)]
pub(super) struct Flag(AtomicBool);

impl Flag {
    /// Returns true if this call changed the flag.
    pub(crate) fn set(&self) -> bool {
        !self.0.swap(true, SeqCst)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(SeqCst)
    }
}

/// The number of clients that have yet to reach some point.
pub(super) struct Countdown(AtomicUsize);

impl Countdown {
    pub(crate) fn count_down(&self) {
        self.0.fetch_sub(1, SeqCst);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.0.load(SeqCst) == 0
    }
}

pub(super) struct Shared {
    pub(crate) plan: Plan,
    pub(crate) counters: Vec<Mutex<Counters>>,
    pub(crate) gauges: Vec<Gauge>,
    /// The producers that have no producer id yet, and those that are not connected to their leaders. The clients take
    /// these steps together, and the consumers connect last. The producers' connections thus reach a broker one after the
    /// other, and a broker that assigns connections to its cores in turn spreads them evenly.
    pub(crate) initializing_producers: Countdown,
    pub(crate) connecting_producers: Countdown,
    /// The clients that are not ready to start.
    pub(crate) connecting: Countdown,
    pub(crate) producers: Countdown,
    pub(crate) consumers: Countdown,
    pub(crate) start: OnceLock<Instant>,
    pub(crate) start_consumers: Flag,
    /// Producers discard their unsent records, and wait only for those in flight.
    pub(crate) stop_producers: Flag,
    pub(crate) stop_consumers: Flag,
    pub(crate) interrupted: Flag,
    pub(crate) aborted: Flag,
    /// The load threads exit, even if clients still wait for a broker.
    pub(crate) exit: Flag,
    pub(crate) retried_batches: AtomicU64,
    pub(crate) transactions: AtomicU64,
    /// The sum of all throttle times, and the end of the latest one.
    throttled_ns: AtomicU64,
    throttled_until_ns: AtomicU64,
    /// The latest time at which a client waited for a new leader.
    pub(crate) last_failover_ns: AtomicU64,
    /// The offset after the last acknowledged record, by topic and partition. Complete once the producers are done.
    pub(crate) acknowledged: Mutex<BTreeMap<String, BTreeMap<i32, i64>>>,
    pub(crate) gaps: Mutex<Vec<Gap>>,
    pub(crate) failures: Mutex<Failures>,
}

impl Shared {
    pub(crate) fn new(plan: Plan) -> Shared {
        Shared {
            counters: plan.cpus.iter().map(|_| Mutex::default()).collect(),
            gauges: plan.producers.iter().map(|_| Gauge::default()).collect(),
            initializing_producers: Countdown(plan.producers.len().into()),
            connecting_producers: Countdown(plan.producers.len().into()),
            connecting: Countdown((plan.producers.len() + plan.consumers.len()).into()),
            producers: Countdown(plan.producers.len().into()),
            consumers: Countdown(plan.consumers.len().into()),
            start: OnceLock::new(),
            start_consumers: Flag((plan.backlog_bytes == 0).into()),
            stop_producers: Flag::default(),
            stop_consumers: Flag::default(),
            interrupted: Flag::default(),
            aborted: Flag::default(),
            exit: Flag::default(),
            retried_batches: 0.into(),
            transactions: 0.into(),
            throttled_ns: 0.into(),
            throttled_until_ns: 0.into(),
            last_failover_ns: 0.into(),
            acknowledged: Mutex::default(),
            gaps: Mutex::default(),
            failures: Mutex::default(),
            plan,
        }
    }

    /// Waits until `countdown` is done or the run is stopped.
    pub(crate) async fn wait_for(&self, io: &Io, countdown: &Countdown) {
        while !countdown.is_done() && !self.stop_producers.is_set() {
            io.sleep_aligned(Duration::from_millis(10)).await;
        }
    }

    /// Waits until all clients start together, and returns that time.
    pub(crate) async fn started(&self, io: &Io) -> Instant {
        loop {
            if let Some(&start) = self.start.get() {
                io.sleep_until(start).await;
                return start;
            }
            io.sleep_aligned(Duration::from_millis(10)).await;
        }
    }

    /// Returns the time after which no more records are due.
    pub(crate) fn end(&self, start: Instant) -> Instant {
        start + self.plan.warmup + self.plan.duration
    }

    /// Locks the counters of the calling thread.
    pub(crate) fn counters(&self, io: &Io) -> MutexGuard<'_, Counters> {
        lock(&self.counters[io.core()])
    }

    /// Returns the produced and the consumed totals of all threads.
    pub(crate) fn totals(&self) -> (Totals, Totals) {
        let (mut produced, mut consumed) = <(Totals, Totals)>::default();
        for counters in self.counters.iter().map(lock) {
            produced.add(counters.produced);
            consumed.add(counters.consumed);
        }
        (produced, consumed)
    }

    /// Returns the sizes of the compressed batches of all threads.
    pub(crate) fn compression(&self) -> Option<Compression> {
        let mut sum = None;
        for part in self.counters.iter().filter_map(|counters| lock(counters).compression) {
            Compression::add(&mut sum, part.uncompressed_bytes, part.compressed_bytes);
        }
        sum
    }

    /// Returns how far the slowest producer is behind its schedule.
    pub(crate) fn lag_ms(&self) -> f64 {
        self.max_ms(|gauge| &gauge.lag_ns)
    }

    /// Returns the highest value of a gauge in nanoseconds over all producers, in milliseconds.
    pub(crate) fn max_ms(&self, field: fn(&Gauge) -> &AtomicU64) -> f64 {
        self.gauges.iter().map(|gauge| field(gauge).load(Relaxed)).max().unwrap_or(0) as f64 / 1e6
    }

    /// Records a failure and lets the run continue.
    pub(crate) fn fail(&self, failure: Failure) {
        lock(&self.failures).add(failure);
    }

    /// Fails and stops the run. Keeps only the first reason, because the other clients usually fail in the same way.
    pub(crate) fn abort(&self, reason: Failure) {
        if self.aborted.set() {
            self.fail(reason);
        }
        self.stop_producers.set();
        self.stop_consumers.set();
    }

    /// Records a period in which a partition had records to write but got no acknowledgement.
    pub(crate) fn add_gap(&self, from: Instant, to: Instant, cause: &str) {
        let Some(&start) = self.start.get() else { return };
        let seconds = |time: Instant| time.since(start).as_secs_f64();
        Gap { from_s: seconds(from), to_s: seconds(to), cause: cause.to_owned() }.add_to(&mut lock(&self.gaps));
    }

    /// Records the throttle time of a response, for a connection that was already throttled `until` some time. Returns
    /// the time until which the broker may now ignore that connection, at most the cluster's timeout from now.
    pub(crate) fn add_throttle(&self, until: Instant, now: Instant, throttle_ms: i32) -> Instant {
        if throttle_ms <= 0 {
            return until;
        }
        let end = until.max(now + Duration::from_millis(throttle_ms as u64).min(self.plan.cluster.timeout));
        self.throttled_ns.fetch_add(end.since(until.max(now)).as_nanos() as u64, Relaxed);
        self.throttled_until_ns.fetch_max(end.0, Relaxed);
        end
    }

    pub(crate) fn throttled_until(&self) -> Instant {
        Instant(self.throttled_until_ns.load(Relaxed))
    }

    pub(crate) fn throttled_s(&self) -> f64 {
        self.throttled_ns.load(Relaxed) as f64 / 1e9
    }
}
