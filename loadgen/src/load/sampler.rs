//! Turns the counters of the load threads into time series and a summary.
//!
//! Invariant: every rate is the difference between two snapshots of the same counters, clock and CPU times.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use engine_runtime::io::{Instant, Io};

use super::lock;
use super::shared::{Histograms, Shared, Totals};
use crate::host::cpu_seconds;
use crate::report::progress::Progress;
use crate::result::{Cpu, Interval, Measurements, Metric, Row, Throughput, per};

const TICK: Duration = Duration::from_millis(250);
/// Maximum length of the timeline, which has one row per tick. The report of a longer run has no timeline, only the
/// series with one row per second.
const MAX_TIMELINE_ROWS: usize = 400;
/// The measurement includes the last delivery if that makes it longer by less than this share. The records of the last
/// acknowledgements could otherwise never count as delivered.
const MAX_LAST_DELIVERY_SHARE: f64 = 0.02;

#[derive(Clone, Copy, Default)]
struct Snapshot {
    at: Instant,
    produced: Totals,
    consumed: Totals,
    broker_cpu_s: Option<f64>,
    own_cpu_s: Option<f64>,
}

/// The start and the samples of an interval that has not ended yet.
#[derive(Default)]
struct Window {
    from: Snapshot,
    latencies: Histograms,
}

pub(super) struct Sampler<'a> {
    io: &'a Io,
    shared: &'a Shared,
    progress: &'a Progress,
    start: Instant,
    /// The state at the end of the warm-up.
    measured_from: Option<Snapshot>,
    tick: Window,
    second: Window,
    /// The samples after the warm-up, until the last full second.
    measured: Histograms,
    /// The time and the consumed totals of the latest two polls.
    polled: [(Instant, Totals); 2],
    /// The same for the two polls around the latest acknowledgement, or around `load_end` if that is later.
    around_end: [(Instant, Totals); 2],
    load_end: Instant,
    /// The polls that found new acknowledgements, each with the acknowledged records. Only the latest one and those with
    /// unread records are kept.
    acknowledged: VecDeque<(Instant, u64)>,
    /// Empty histograms. Swapping them in keeps a load thread's lock short.
    spare: Histograms,
    result: Measurements,
}

impl<'a> Sampler<'a> {
    pub(crate) fn new(io: &'a Io, shared: &'a Shared, progress: &'a Progress, start: Instant) -> Self {
        let (measured_from, tick, second, measured, spare, result) = Default::default();
        let polled = [(start, Totals::default()); 2];
        let mut sampler = Sampler {
            io,
            shared,
            progress,
            start,
            measured_from,
            tick,
            second,
            measured,
            polled,
            around_end: polled,
            load_end: start,
            acknowledged: [(start, 0)].into(),
            spare,
            result,
        };
        let first = Snapshot { at: start, ..sampler.snapshot() };
        (sampler.tick.from, sampler.second.from) = (first, first);
        sampler.measured_from = shared.plan.warmup.is_zero().then_some(first);
        sampler.result.started_unix_ms = io.wall_clock_ms() as u64 + start.since(io.now()).as_millis() as u64;
        shared.counters.iter().for_each(|counters| lock(counters).measured_from = start + shared.plan.warmup);
        sampler
    }

    fn snapshot(&self) -> Snapshot {
        let ((produced, consumed), at) = (self.shared.totals(), self.io.now());
        Snapshot {
            at,
            produced,
            consumed,
            broker_cpu_s: cpu_seconds(&self.shared.plan.broker_pids),
            own_cpu_s: cpu_seconds(&[std::process::id()]),
        }
    }

    pub(crate) fn is_measuring(&self) -> bool {
        self.measured_from.is_some()
    }

    pub(crate) fn end_warmup(&mut self) {
        let snapshot = self.snapshot();
        self.measured_from = Some(snapshot);
        for mut counters in self.shared.counters.iter().map(lock) {
            counters.measured_from = counters.measured_from.min(snapshot.at);
        }
    }

    /// Notes the totals at `now`. The more often, the more exactly the delivered rate ends with the produced one.
    pub(crate) fn poll(&mut self, now: Instant, produced: Totals, consumed: Totals) {
        let before = self.polled[1];
        self.polled = [before, (now, consumed)];
        if self.acknowledged.back().is_some_and(|(_, records)| *records == produced.records) {
            return;
        }
        self.around_end = self.polled;
        let read = self.read_by_each(before.1);
        self.acknowledged.drain(..self.acknowledged.partition_point(|(_, records)| *records <= read));
        self.acknowledged.push_back((now, produced.records));
    }

    /// Makes the time until `end` count, even if the producers were idle. `end` lies between the latest two polls.
    pub(crate) fn end_load(&mut self, end: Instant) {
        self.load_end = end;
        self.around_end = self.polled;
    }

    /// Returns the records that each subscription has read on average, or the maximum if there is no subscription.
    fn read_by_each(&self, consumed: Totals) -> u64 {
        consumed.records.checked_div(self.shared.plan.fan_out()).unwrap_or(u64::MAX)
    }

    /// Returns the consumed totals at `end`, which is not before the last acknowledgement.
    fn consumed_at(&self, end: Instant) -> Totals {
        let [(before_at, before), (after_at, after)] = self.around_end;
        if end > after_at {
            return self.polled[1].1;
        }
        let share = per(end.since(before_at).as_secs_f64(), after.last.since(before_at).as_secs_f64());
        let between = |from: u64, to: u64| from + ((to - from) as f64 * share.unwrap_or(1.0).min(1.0)) as u64;
        Totals {
            records: between(before.records, after.records),
            bytes: between(before.bytes, after.bytes),
            requests: between(before.requests, after.requests),
            last: end,
        }
    }

    /// Returns how long before `at` the producers had written as many records as are `consumed`, in seconds.
    pub(crate) fn consumer_lag_s(&self, at: Instant, consumed: Totals) -> f64 {
        let read = self.read_by_each(consumed);
        let unread = self.acknowledged.get(self.acknowledged.partition_point(|(_, records)| *records <= read));
        unread.map_or(0.0, |(written, _)| at.since(*written).as_secs_f64())
    }

    /// Returns the time at which [`Sampler::tick`] is next due.
    pub(crate) fn next_tick(&self) -> Instant {
        self.start + TICK * (self.tick.from.at.since(self.start).as_nanos() / TICK.as_nanos() + 1) as u32
    }

    /// Ends the current tick, and the current second if it is over. Returns the tick's row.
    pub(crate) fn tick(&mut self) -> Row {
        let now = self.collect();
        let row = self.row(&self.tick, &now);
        self.progress.tick(&row);
        if self.result.timeline.len() <= MAX_TIMELINE_ROWS {
            self.result.timeline.push(row.clone());
        }
        self.tick.from = now;
        drain(&mut self.tick.latencies, &mut self.second.latencies);
        if now.at.since(self.start).as_secs() > self.second.from.at.since(self.start).as_secs() {
            let row = self.row(&self.second, &now);
            self.progress.second(&row);
            self.result.series.push(row);
            self.end_second(now);
        }
        row
    }

    fn collect(&mut self) -> Snapshot {
        let now = self.snapshot();
        for counters in &self.shared.counters {
            std::mem::swap(&mut lock(counters).recent, &mut self.spare);
            drain(&mut self.spare, &mut self.tick.latencies);
        }
        now
    }

    fn end_second(&mut self, now: Snapshot) {
        let from = std::mem::replace(&mut self.second.from, now).at;
        let latencies = &mut self.second.latencies;
        latencies.iter_mut().for_each(|it| it.clear());
        for counters in &self.shared.counters {
            std::mem::swap(&mut lock(counters).measured, &mut self.spare);
            drain(&mut self.spare, latencies);
        }
        if self.shared.plan.keeps_intervals {
            let [start_s, length_s] = [from.since(self.start), now.at.since(from)].map(|time| time.as_secs_f64());
            let interval = |metric| Interval::new(metric, start_s, length_s, &latencies[metric as usize]);
            self.result.intervals.extend(Metric::ALL.into_iter().filter_map(interval));
        }
        drain(latencies, &mut self.measured);
    }

    /// Returns the totals that the main fields of the result describe.
    fn primary(&self, snapshot: &Snapshot) -> Totals {
        if self.shared.plan.producers.is_empty() { snapshot.consumed } else { snapshot.produced }
    }

    fn row(&self, window: &Window, now: &Snapshot) -> Row {
        let (plan, from) = (&self.shared.plan, &window.from);
        let seconds = now.at.since(from.at).as_secs_f64();
        let rate = |from: u64, to: u64| (to - from) as f64 / seconds;
        let cores = |from: Option<f64>, to: Option<f64>| Some((to? - from?) / seconds);
        let [produce, end_to_end, _] = &window.latencies;
        let latencies = if plan.producers.is_empty() { end_to_end } else { produce };
        let has_both = !plan.subscriptions.is_empty();
        let consumed_per_s = has_both.then(|| rate(from.consumed.records, now.consumed.records));
        Row {
            second: now.at.since(self.start).as_secs_f64(),
            warmup: !self.is_measuring(),
            records_per_s: rate(self.primary(from).records, self.primary(now).records),
            mb_per_s: rate(self.primary(from).bytes, self.primary(now).bytes) / 1e6,
            p50_ms: latencies.percentile_ms(50.0),
            p99_ms: latencies.percentile_ms(99.0),
            max_ms: latencies.percentile_ms(100.0),
            in_flight: self.shared.gauges.iter().map(|gauge| gauge.in_flight.load(Relaxed)).sum(),
            lag_ms: self.shared.lag_ms(),
            consumed_per_s,
            delivered_per_s: consumed_per_s.map(|rate| rate / plan.fan_out() as f64),
            consumer_lag_ms: has_both.then(|| self.consumer_lag_s(now.at, now.consumed) * 1e3),
            end_to_end_p99_ms: has_both.then(|| end_to_end.percentile_ms(99.0)).flatten(),
            broker_cores: cores(from.broker_cpu_s, now.broker_cpu_s),
            own_cores: cores(from.own_cpu_s, now.own_cpu_s),
        }
    }

    /// Summarises the time since the warm-up. The monitor adds the events and the verdict.
    ///
    /// A rate ends with its last record, but not before the load's end, or `min_end_s` seconds after the start.
    pub(crate) fn finish(mut self, min_end_s: f64) -> Measurements {
        let to = self.collect();
        self.end_second(to);
        self.poll(to.at, to.produced, to.consumed);
        let (plan, from) = (&self.shared.plan, self.measured_from.unwrap_or(to));
        let [produce, end_to_end, delay] = std::mem::take(&mut self.measured).map(|latencies| latencies.into_summary());
        let has_both = !plan.subscriptions.is_empty();
        let (latency, end_to_end) =
            if plan.producers.is_empty() { (end_to_end, None) } else { (produce, has_both.then_some(end_to_end)) };
        let warmup_s = from.at.since(self.start).as_secs_f64();
        let mut end = to.produced.last.max(self.load_end).max(self.start + Duration::from_secs_f64(min_end_s));
        let consumer_lag_s = has_both.then(|| self.consumer_lag_s(end, self.consumed_at(end)));
        if has_both && to.consumed.last.since(end) < end.since(from.at).mul_f64(MAX_LAST_DELIVERY_SHARE) {
            end = end.max(to.consumed.last);
        }
        let min_s = end.since(from.at).as_secs_f64();
        let throughput = throughput_between(from.at, min_s, self.primary(&from), self.primary(&to));
        let consumed = self.consumed_at(end);
        let delivered = has_both.then(|| {
            // A backlog from the warm-up must not raise the rate above the produced one.
            let each = |count: fn(Totals) -> u64| count(consumed).saturating_sub(count(from.consumed)) / plan.fan_out();
            let totals = Totals {
                records: each(|it| it.records).min(throughput.records),
                bytes: each(|it| it.bytes).min(throughput.bytes),
                requests: each(|it| it.requests),
                last: from.at,
            };
            let records_with_warmup = consumed.records / plan.fan_out();
            Throughput {
                records_with_warmup,
                ..throughput_between(from.at, throughput.seconds, Totals::default(), totals)
            }
        });
        // The CPU time includes the consumers' work after the end, so it is the cost of all the produced records.
        let cpu = |before: Option<f64>, after: Option<f64>| {
            let seconds = after? - before?;
            Some(Cpu::new(seconds, per(seconds, to.at.since(from.at).as_secs_f64())?, &throughput))
        };
        if self.result.timeline.len() > MAX_TIMELINE_ROWS {
            self.result.timeline.clear();
        }
        Measurements {
            warmup_s,
            consumed: has_both.then(|| throughput_between(from.at, min_s, from.consumed, to.consumed)),
            delivered,
            consumer_lag_s,
            latency,
            end_to_end,
            scheduling_delay: (delay.n > 0).then_some(delay),
            broker_cpu: cpu(from.broker_cpu_s, to.broker_cpu_s),
            own_cpu: cpu(from.own_cpu_s, to.own_cpu_s),
            throughput,
            ..self.result
        }
    }
}

fn drain(from: &mut Histograms, into: &mut Histograms) {
    into.iter_mut().zip(from).for_each(|(into, from)| into.drain_from(from));
}

fn throughput_between(start: Instant, min_s: f64, from: Totals, to: Totals) -> Throughput {
    let seconds = to.last.since(start).as_secs_f64().max(min_s);
    let records = to.records - from.records;
    let bytes = to.bytes - from.bytes;
    Throughput {
        seconds,
        records,
        bytes,
        requests: to.requests - from.requests,
        records_with_warmup: to.records,
        records_per_s: per(records as f64, seconds),
        mb_per_s: per(bytes as f64 / 1e6, seconds),
    }
}
