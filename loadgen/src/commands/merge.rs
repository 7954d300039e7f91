//! `loadgen merge`: adds the results of processes that ran at the same time.
//!
//! Counts and histograms are added, so the percentiles are exact. The rates are the added counts over the time from the
//! first start of a measurement to the last end. In the time series, a latency is the highest of the processes. All
//! processes saw the same brokers, so the brokers' load is that of the first result that has it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use units::{percent, significant};

use super::Status;
use crate::cli::MergeArgs;
use crate::histogram::{Latencies, Summary};
use crate::limit;
use crate::report::{self, terminal};
use crate::result::{Compression, Cpu, Gap, Interval, Measurements, Row, RunResult, Saved, Throughput, per};

/// The measurements should overlap for this share of their whole time.
const MIN_OVERLAP: f64 = 0.9;

pub(crate) fn run(args: &MergeArgs) -> Result<Status> {
    super::check_paths(&args.reports, &args.results)?;
    let mut runs: Vec<RunResult> = Vec::new();
    let mut ids = BTreeSet::new();
    for path in &args.results {
        let name = path.display();
        let Saved::Run(run) = Saved::read(path).with_context(|| format!("cannot read the result {name}"))? else {
            bail!("{name} is a sweep; the processes of a sweep with --split merge their steps themselves");
        };
        ensure!(run.ids.iter().all(|id| ids.insert(id.clone())), "{name} repeats a run of an earlier file");
        if let Some(first) = runs.first() {
            let [expected, found] = [first, &run].map(|run| &run.setup.latency_is);
            ensure!(expected == found, "{name} measured another latency than the first file: {found}");
            ensure!(first.rate_is() == run.rate_is(), "{name} counts {}, unlike the first file", run.rate_is());
        }
        ensure!(
            args.reports.hlog.is_none() || !run.measured.intervals.is_empty() || run.measured.has_failed(),
            "{name} has no intervals for --hlog; save it with --start-at or --hlog"
        );
        runs.push(*run);
    }
    let mut merged = merge(runs)?;
    let conditions = &args.reports.fail_if;
    match merged.incompleteness() {
        Some(reason) => merged.record(conditions.iter().map(|it| it.unevaluated(&reason)).collect()),
        None => merged.check(conditions),
    }
    report::print(&terminal::setup(&merged.setup));
    super::publish(&merged, &args.reports)
}

/// Returns the time of a run's measurement, in seconds since the Unix epoch.
fn period(measured: &Measurements) -> Range<f64> {
    let start = measured.started_unix_ms as f64 / 1e3 + measured.warmup_s;
    start..start + measured.throughput.seconds
}

pub(super) fn merge(mut runs: Vec<RunResult>) -> Result<RunResult> {
    let periods = || runs.iter().map(|run| period(&run.measured));
    let whole = periods().reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).context("there are no results")?;
    let common = periods().fold(whole.clone(), |a, b| a.start.max(b.start)..a.end.min(b.end));
    ensure!(
        common.start < common.end,
        "the runs did not overlap in time: one ended {} s before another began to measure. Start them with the same \
         --start-at, on machines with synchronized clocks",
        significant(common.start - common.end)
    );
    let seconds = whole.end - whole.start;
    let overlap = (common.end - common.start) / seconds;
    // All times of the result count from the earliest start.
    runs.sort_by_key(|run| run.measured.started_unix_ms);
    let intervals = add_intervals(&mut runs)?;
    let mut merged = runs.remove(0);
    merged.measured.intervals = intervals;
    for run in runs {
        merged.ids.extend(run.ids);
        merged.ok &= run.ok;
        merged.thresholds.extend(run.thresholds);
        merged.setup.partitions += run.setup.partitions;
        add(&mut merged.measured, run.measured);
    }
    let measured = &mut merged.measured;
    measured.warmup_s = whole.start - measured.started_unix_ms as f64 / 1e3;
    let late_s = measured.consumed.as_ref().map_or(0.0, |it| (it.seconds - measured.throughput.seconds).max(0.0));
    set_duration(&mut measured.throughput, seconds);
    measured.delivered.iter_mut().for_each(|delivered| set_duration(delivered, seconds));
    measured.consumed.iter_mut().for_each(|consumed| set_duration(consumed, seconds + late_s));
    for cpu in measured.broker_cpu.iter_mut().chain(&mut measured.own_cpu) {
        *cpu = Cpu::new(cpu.seconds, cpu.cores, &measured.throughput);
    }
    merged.limit = limit::of_run(measured, &merged.setup);
    merged.caveats = limit::too_short(measured).into_iter().collect();
    merged.caveats.extend(limit::missing_replicas(measured));
    merged.caveats.extend(limit::idle_shards(measured).filter(|_| measured.offered_records_per_s.is_none()));
    let processes = merged.ids.len();
    let parts = merged.setup.settings.get("split").and_then(|parts| parts.as_u64());
    let mut missing = Vec::new();
    if overlap < MIN_OVERLAP {
        missing.push(format!("the runs overlapped for only {} of their time; see --start-at", percent(overlap)));
    }
    if let Some(parts) = parts.filter(|parts| *parts != processes as u64) {
        missing.push(format!("the workload was split into {parts} parts, but {processes} results were merged"));
    }
    merged.missing_load = missing.last().cloned();
    merged.caveats.extend(missing);
    let rate =
        measured.offered_records_per_s.map(|rate| format!(" and {} records/s", significant(rate))).unwrap_or_default();
    let note = format!(
        "{processes} processes with {} partitions{rate} in all; the other lines describe one",
        merged.setup.partitions
    );
    merged.setup.overview.retain(|(label, _)| label != "merged");
    merged.setup.overview.insert(0, ("merged".into(), note));
    merged.setup.environment.retain(|(label, _)| label != "processes");
    merged.setup.environment.push(("processes".into(), merged.ids.len().to_string()));
    Ok(merged)
}

fn set_duration(throughput: &mut Throughput, seconds: f64) {
    throughput.seconds = seconds;
    throughput.records_per_s = per(throughput.records as f64, seconds);
    throughput.mb_per_s = per(throughput.bytes as f64 / 1e6, seconds);
}

fn add_counts(sum: &mut Throughput, more: &Throughput) {
    sum.seconds = sum.seconds.max(more.seconds);
    sum.records = sum.records.saturating_add(more.records);
    sum.bytes = sum.bytes.saturating_add(more.bytes);
    sum.requests = sum.requests.saturating_add(more.requests);
    sum.records_with_warmup = sum.records_with_warmup.saturating_add(more.records_with_warmup);
}

fn add_latencies(sum: &mut Summary, mut more: Summary) {
    let mut histogram = std::mem::take(&mut sum.histogram);
    histogram.drain_from(&mut more.histogram);
    *sum = histogram.into_summary();
}

/// Adds `more`, which did not start before `sum`.
fn add(sum: &mut Measurements, more: Measurements) {
    let shift_s = (more.started_unix_ms - sum.started_unix_ms) as f64 / 1e3;
    add_counts(&mut sum.throughput, &more.throughput);
    more.consumed.iter().for_each(|consumed| add_counts(sum.consumed.get_or_insert_default(), consumed));
    more.delivered.iter().for_each(|delivered| add_counts(sum.delivered.get_or_insert_default(), delivered));
    sum.consumer_lag_s = combine(sum.consumer_lag_s, more.consumer_lag_s, f64::max);
    sum.producers_held = combine(sum.producers_held, more.producers_held, f64::max);
    sum.linger_s = sum.linger_s.max(more.linger_s);
    sum.under_replicated_partitions =
        combine(sum.under_replicated_partitions, more.under_replicated_partitions, usize::saturating_add);
    sum.delivery_delay_s = sum.delivery_delay_s.max(more.delivery_delay_s);
    sum.throttled_s += more.throttled_s;
    add_latencies(&mut sum.latency, more.latency);
    more.end_to_end.into_iter().for_each(|it| add_latencies(sum.end_to_end.get_or_insert_default(), it));
    more.scheduling_delay.into_iter().for_each(|it| add_latencies(sum.scheduling_delay.get_or_insert_default(), it));
    let unlisted = more.failures.count.saturating_sub(more.failures.first.len() as u64);
    more.failures.first.into_iter().for_each(|message| sum.failures.add_message(message));
    sum.failures.cause = sum.failures.cause.take().or(more.failures.cause);
    sum.failures.count = sum.failures.count.saturating_add(unlisted);
    // The overload of several processes is one failure.
    sum.failures.count = sum.failures.count.saturating_sub(u64::from(sum.overloaded && more.overloaded));
    sum.interrupted |= more.interrupted;
    sum.overloaded |= more.overloaded;
    sum.consumers_behind |= more.consumers_behind;
    sum.loadgen_saturated |= more.loadgen_saturated;
    if more.loadgen_busy > sum.loadgen_busy {
        sum.loadgen_busy = more.loadgen_busy;
        sum.loadgen_waiting = more.loadgen_waiting;
    }
    if sum.full_disks.is_empty() {
        sum.full_disks = more.full_disks;
    }
    if let Some(part) = more.compression {
        Compression::add(&mut sum.compression, part.uncompressed_bytes, part.compressed_bytes);
    }
    sum.may_have_duplicates |= more.may_have_duplicates;
    sum.retried_batches = sum.retried_batches.saturating_add(more.retried_batches);
    sum.unacknowledged_records = sum.unacknowledged_records.saturating_add(more.unacknowledged_records);
    sum.transactions = sum.transactions.saturating_add(more.transactions);
    sum.offered_records_per_s = sum.offered_records_per_s.zip(more.offered_records_per_s).map(|(a, b)| a + b);
    if let (Some(own), Some(more)) = (&mut sum.own_cpu, more.own_cpu) {
        own.seconds += more.seconds;
        own.cores += more.cores;
    }
    sum.broker_cpu = sum.broker_cpu.take().or(more.broker_cpu);
    sum.cluster = sum.cluster.take().or(more.cluster);
    sum.link = sum.link.take().into_iter().chain(more.link).max_by(|a, b| a.share().total_cmp(&b.share()));
    for gap in more.gaps {
        Gap { from_s: gap.from_s + shift_s, to_s: gap.to_s + shift_s, ..gap }.add_to(&mut sum.gaps);
    }
    sum.series = add_rows(std::mem::take(&mut sum.series), more.series, shift_s);
    sum.timeline.clear();
}

fn combine<T>(a: Option<T>, b: Option<T>, with: fn(T, T) -> T) -> Option<T> {
    a.into_iter().chain(b).reduce(with)
}

/// Takes the intervals of `runs`, of which the first is the earliest, and adds those that begin in the same second.
/// Returns none unless every run has some.
fn add_intervals(runs: &mut [RunResult]) -> Result<Vec<Interval>> {
    if runs.iter().any(|run| run.measured.intervals.is_empty()) {
        return Ok(Vec::new());
    }
    let first_ms = runs[0].measured.started_unix_ms;
    let mut by_second = BTreeMap::<_, Vec<_>>::new();
    for RunResult { measured, .. } in runs {
        let shift_s = (measured.started_unix_ms - first_ms) as f64 / 1e3;
        for interval in std::mem::take(&mut measured.intervals) {
            by_second.entry(((interval.start_s + shift_s).round() as u64, interval.metric)).or_default().push(interval);
        }
    }
    let mut intervals = Vec::new();
    for ((second, metric), parts) in by_second {
        let mut sum = Latencies::default();
        for part in &parts {
            sum.drain_from(&mut Latencies::decode(&part.histogram).context("an interval has a corrupt histogram")?);
        }
        let length_s = parts.iter().map(|part| part.length_s).fold(0.0, f64::max);
        intervals.extend(Interval::new(metric, second as f64, length_s, &sum));
    }
    Ok(intervals)
}

/// Adds the rows that end in the same second.
fn add_rows(first: Vec<Row>, second: Vec<Row>, shift_s: f64) -> Vec<Row> {
    let mut rows = BTreeMap::from_iter(first.into_iter().map(|row| (row.second.round() as u64, row)));
    for more in second.into_iter().map(|row| Row { second: row.second + shift_s, ..row }) {
        let Some(row) = rows.get_mut(&(more.second.round() as u64)) else {
            rows.insert(more.second.round() as u64, more);
            continue;
        };
        row.records_per_s += more.records_per_s;
        row.mb_per_s += more.mb_per_s;
        row.in_flight = row.in_flight.saturating_add(more.in_flight);
        row.lag_ms = row.lag_ms.max(more.lag_ms);
        row.p50_ms = combine(row.p50_ms, more.p50_ms, f64::max);
        row.p99_ms = combine(row.p99_ms, more.p99_ms, f64::max);
        row.max_ms = combine(row.max_ms, more.max_ms, f64::max);
        row.end_to_end_p99_ms = combine(row.end_to_end_p99_ms, more.end_to_end_p99_ms, f64::max);
        row.consumed_per_s = combine(row.consumed_per_s, more.consumed_per_s, |a, b| a + b);
        row.delivered_per_s = combine(row.delivered_per_s, more.delivered_per_s, |a, b| a + b);
        row.consumer_lag_ms = combine(row.consumer_lag_ms, more.consumer_lag_ms, f64::max);
        row.own_cores = combine(row.own_cores, more.own_cores, |a, b| a + b);
        row.broker_cores = row.broker_cores.or(more.broker_cores);
    }
    rows.into_values().collect()
}
