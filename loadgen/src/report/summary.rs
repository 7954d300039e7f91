//! The sentences and tables that the terminal and the HTML reports have in common.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use units::{count, decimal_size, optional, percent, significant, whole};

use crate::histogram::Summary;
use crate::result::{
    ClusterLoad, Cpu, Durability, Limit, Measurements, Resource, RunResult, SweepResult, Throughput, per,
};

/// A report lists this many of the longest gaps, and counts the others.
const MAX_LISTED_GAPS: usize = 5;
/// A scheduling delay below this many milliseconds causes no warning.
const NEGLIGIBLE_DELAY_MS: f64 = 1.0;
/// The settings that a comparison ignores, because they mean nothing or the environment has their effective value.
const UNCOMPARED_SETTINGS: [&str; 4] = ["description", "replicationFactor", "replication_factor", "cores"];

/// Lines of text, each with a label.
pub(crate) type Facts = Vec<(String, String)>;
/// Results, each with a label.
pub(crate) type Labelled<'a, T> = [(String, &'a T)];

#[derive(Serialize)]
pub(crate) struct Table {
    pub(crate) header: Vec<String>,
    pub(crate) rows: Vec<Vec<String>>,
}

pub(super) fn row(label: &str, cells: impl IntoIterator<Item = String>) -> Vec<String> {
    [label.to_owned()].into_iter().chain(cells).collect()
}

/// Returns the latencies that have samples, with their names. The main latency is first.
pub(super) fn latencies(run: &RunResult) -> Vec<(&'static str, &Summary)> {
    let (measured, main) = (&run.measured, if run.setup.command == "consume" { "end-to-end" } else { "produce" });
    let all = [
        (main, Some(&measured.latency)),
        ("end-to-end", measured.end_to_end.as_ref()),
        ("own delay", measured.scheduling_delay.as_ref()),
    ];
    all.into_iter()
        .filter_map(|(name, summary)| Some((name, summary.filter(|summary| summary.histogram.len() > 0)?)))
        .collect()
}

pub(super) fn latency_named<'a>(run: &'a RunResult, name: &str) -> Option<&'a Summary> {
    latencies(run).into_iter().find(|(known, _)| *known == name).map(|(_, summary)| summary)
}

pub(super) fn latency_table(run: &RunResult) -> Table {
    let cells = |summary: &Summary| summary.values().map(optional).into_iter().chain([whole(summary.n as f64)]);
    Table {
        header: row("latency, ms", Summary::NAMES.into_iter().chain(["samples"]).map(String::from)),
        rows: latencies(run).into_iter().map(|(name, summary)| row(name, cells(summary))).collect(),
    }
}

/// Returns the throughput, CPU time and events of a run.
pub(super) fn facts(run: &RunResult) -> Facts {
    let (measured, total) = (&run.measured, &run.measured.throughput);
    let rates = |of: &Throughput| {
        let [records, mb, requests] =
            [of.records_per_s, of.mb_per_s, per(of.requests as f64, of.seconds)].map(optional);
        format!("{records} records/s, {mb} MB/s, {requests} requests/s")
    };
    // Scripts parse the cost per GB.
    let cpu = |cpu: &Cpu| {
        let [gb, million] = [cpu.per_gb, cpu.per_million_records].map(|cost| optional(cost).replace(',', ""));
        format!("{:.2} cores, {gb} CPU-s/GB, {million} CPU-s per million records", cpu.cores)
    };
    let volume = format!(
        "{}, {} in {} s",
        count(total.records as usize, "record"),
        decimal_size(total.bytes),
        significant(total.seconds)
    );
    let mut facts = vec![("measured", volume)];
    match &measured.delivered {
        Some(delivered) => {
            let [records, mb] = [delivered.records_per_s, delivered.mb_per_s].map(optional);
            let subscriptions = run.setup.settings.get("subscriptionsPerTopic").and_then(Value::as_u64);
            let each =
                subscriptions.filter(|count| *count > 1).map(|count| format!(" to each of {count} subscriptions"));
            facts.push(("throughput", format!("{records} records/s, {mb} MB/s delivered{}", each.unwrap_or_default())));
            facts.push(("produced", rates(total)));
        }
        None => facts.push(("throughput", rates(total))),
    }
    if let Some(lag_s) = measured.consumer_lag_s {
        let held =
            measured.producers_held.map(|share| format!("; the producers waited {} of the time", percent(share)));
        facts.push(("lag", format!("{} s at the end{}", significant(lag_s), held.unwrap_or_default())));
    }
    if measured.throttled_s > 0.0 {
        facts.push(("throttled", format!("{} s by quotas, over all connections", significant(measured.throttled_s))));
    }
    facts.extend(measured.compression.map(|it| {
        let [before, after] = [it.uncompressed_bytes, it.compressed_bytes].map(decimal_size);
        ("compression", format!("ratio {}; {before} of batches became {after}", significant(it.ratio)))
    }));
    facts.extend(measured.broker_cpu.iter().map(|broker| ("broker CPU", cpu(broker))));
    facts.extend(measured.own_cpu.iter().map(|own| ("own CPU", cpu(own))));
    facts.extend(measured.cluster.iter().flat_map(cluster_facts));
    if measured.transactions > 0 {
        facts.push(("committed", count(measured.transactions as usize, "transaction")));
    }
    if let Some(catch_up) = &measured.catch_up {
        let seconds = catch_up.to_s - catch_up.from_s;
        let rate = optional(per(catch_up.bytes as f64 / 1e6, seconds));
        facts
            .push(("catch-up", format!("{} in {} s, {rate} MB/s", decimal_size(catch_up.bytes), significant(seconds))));
    }
    let mut longest = Vec::from_iter(&measured.gaps);
    longest.sort_by(|a, b| b.seconds().total_cmp(&a.seconds()));
    for gap in longest.into_iter().take(MAX_LISTED_GAPS) {
        facts.push((
            "gap",
            format!("{} s, starting at {:.1} s ({})", significant(gap.seconds()), gap.from_s, gap.cause),
        ));
    }
    if measured.gaps.len() > MAX_LISTED_GAPS {
        facts.push((
            "gaps",
            format!("{} in all, the longest {} s", measured.gaps.len(), significant(measured.longest_gap_s())),
        ));
    }
    if measured.retried_batches > 0 {
        facts.push(("retries", whole(measured.retried_batches as f64)));
    }
    for threshold in run.thresholds.iter().filter(|threshold| !threshold.violated) {
        facts.push(("threshold", format!("--fail-if '{}' passed with {}", threshold.condition, threshold.actual)));
    }
    facts.into_iter().map(|(label, text)| (label.to_owned(), text)).chain(durability(run)).collect()
}

/// Returns the durability of the run's topics, if it is known.
pub(super) fn durability(run: &RunResult) -> Option<(String, String)> {
    let durability = run.setup.durability?;
    let meaning = match durability {
        Durability::Flushed => "records are acknowledged after the flush",
        Durability::Relaxed | Durability::Unflushed => "records are acknowledged before the flush",
        Durability::PartlyRelaxed => "acks=all still waits for the flush",
    };
    Some(("durability".to_owned(), format!("{}: {meaning}", durability.name())))
}

fn cluster_facts(cluster: &ClusterLoad) -> Vec<(&'static str, String)> {
    let shards = cluster.shards().count();
    let mean = cluster.shards().map(|core| core.busy).sum::<f64>() / shards as f64;
    let shards = cluster.shards().max_by(|a, b| a.busy.total_cmp(&b.busy)).map(|busiest| match shards {
        1 => format!("{} busy", percent(mean)),
        _ => format!("{} busy on average; at most {} ({})", percent(mean), percent(busiest.busy), busiest.name()),
    });
    let disks = cluster.disks.iter().max_by(|a, b| a.busy.total_cmp(&b.busy)).map(|disk| {
        let load = format!(
            "{} busy, {} MB/s, {} ms per write",
            percent(disk.busy),
            significant(disk.mb_per_s),
            significant(disk.write_ms)
        );
        if cluster.disks.len() == 1 { load } else { format!("at most {load} ({})", disk.name()) }
    });
    [("shards", shards), ("disk", disks)].into_iter().filter_map(|(label, text)| Some((label, text?))).collect()
}

/// Returns the verdict on the limit, its evidence, and the next thing to try.
pub(super) fn limit(limit: &Limit) -> Facts {
    let label = if limit.failure.is_some() { "cause" } else { "limited by" };
    let facts = [(label, limit.name()), ("evidence", &limit.evidence), ("next", &limit.next)];
    facts.map(|(label, text)| (label.to_owned(), text.to_owned())).into()
}

/// Returns the reasons to distrust the numbers.
pub(super) fn warnings(run: &RunResult) -> Vec<String> {
    let measured = &run.measured;
    let mut warnings = if measured.failures.count == 0 { run.caveats.clone() } else { Vec::new() };
    if measured.unacknowledged_records > 0 {
        let records = count(measured.unacknowledged_records as usize, "record");
        warnings.push(format!("{records} remained unacknowledged, and the latencies omit such records"));
    }
    if measured.is_unbounded() && measured.consumers_behind {
        warnings.push("the consumers fell ever further behind, so no pipeline can sustain the produced rate".into());
    }
    let end_s = measured.warmup_s + measured.throughput.seconds;
    if measured.catch_up.as_ref().is_some_and(|catch_up| catch_up.to_s > end_s) {
        warnings.push(
            "the consumers caught up only after the producers had stopped, so the catch-up rate is too high".into(),
        );
    }
    for (id, cause) in measured.cluster.iter().flat_map(|cluster| &cluster.slow_brokers) {
        warnings.push(format!("the controller named broker {id} as slow ({cause}); see `corelog explain`"));
    }
    let delay = measured.scheduling_delay.as_ref().and_then(|delay| delay.p99_ms).unwrap_or(0.0);
    if measured.overloaded {
        return warnings;
    }
    if measured.loadgen_saturated {
        warnings.push("loadgen was short of CPU, so the cluster may be faster; give loadgen more CPUs".into());
    } else if delay > NEGLIGIBLE_DELAY_MS && measured.latency.p99_ms.is_some_and(|p99| delay * 2.0 > p99) {
        warnings.push("loadgen's own delay is over half of the p99 latency; see --cores".into());
    }
    warnings
}

/// Returns the reasons why a run failed.
pub(super) fn problems(run: &RunResult) -> Vec<String> {
    let violated = run.thresholds.iter().filter(|threshold| threshold.violated);
    let violated =
        violated.map(|threshold| format!("--fail-if '{}': measured {}", threshold.condition, threshold.actual));
    run.measured.failures.first.iter().cloned().chain(violated).collect()
}

pub(super) fn status(ok: bool) -> &'static str {
    if ok { "OK" } else { "FAILED" }
}

/// Says how much of the data was verified.
pub(super) fn verdict(run: &RunResult) -> String {
    let (measured, records) = (&run.measured, run.measured.throughput.records_with_warmup);
    let all = count(records as usize, "record");
    let text = match &measured.consumed {
        _ if measured.failures.count > 0 => count(measured.failures.count as usize, "failure"),
        _ if !run.ok => "a --fail-if condition was met".into(),
        Some(consumed) if measured.interrupted => {
            format!("{all} written, {} read back and verified", whole(consumed.records_with_warmup as f64))
        }
        Some(_) if measured.may_have_duplicates => {
            format!("{all} verified; retries without idempotence may have duplicated some")
        }
        Some(_) => format!("{all} verified; none lost, duplicated, reordered or corrupt"),
        None if run.setup.command == "consume" => format!("{all} verified"),
        None => format!("{all} written and not read back"),
    };
    if measured.interrupted { format!("interrupted; {text}") } else { text }
}

pub(crate) fn sweep_verdict(sweep: &SweepResult) -> String {
    sweep.best().map_or("No rate was sustained.".into(), |run| {
        let Measurements { offered_records_per_s, latency, .. } = &run.measured;
        let [rate, mb, p99] = [*offered_records_per_s, run.measured.headline().mb_per_s, latency.p99_ms].map(optional);
        format!("Sustained {rate} records/s ({mb} MB/s) with a p99 of {p99} ms.")
    })
}

pub(super) fn sweep_table(sweep: &SweepResult) -> Table {
    let header = ["offered/s", "reached/s", "MB/s", "p50 ms", "p99 ms", "e2e p99", "own CPU", "sustained"];
    let rows = sweep.steps.iter().map(|step| {
        let Measurements { offered_records_per_s, latency, end_to_end, own_cpu, .. } = &step.run.measured;
        let throughput = step.run.measured.headline();
        let (end_to_end, cores) =
            (end_to_end.as_ref().and_then(|summary| summary.p99_ms), own_cpu.as_ref().map(|cpu| cpu.cores));
        let values = [
            *offered_records_per_s,
            throughput.records_per_s,
            throughput.mb_per_s,
            latency.p50_ms,
            latency.p99_ms,
            end_to_end,
            cores,
        ];
        let sustained = match step.sustained {
            true => "yes",
            false if step.is_saturated() && step.run.measured.throttled_s > 0.0 => "throttled",
            false if step.is_saturated() && step.run.limit.resource == Resource::OfferedRate => "missed goal",
            false if step.is_saturated() => "no",
            false => "interrupted",
        };
        values.map(optional).into_iter().chain([sustained.into()]).collect()
    });
    Table { header: header.map(String::from).into(), rows: rows.collect() }
}

/// Returns the facts about the cluster, the brokers' flags and the settings in which the runs differ.
pub(crate) fn differences(runs: &Labelled<'_, RunResult>) -> Table {
    let facts_of = |run: &RunResult| -> Facts {
        let machine = run.machine.cpus.map(|cpus| format!("{cpus} × {}", run.machine.cpu.as_deref().unwrap_or("CPU")));
        let settings = run.setup.settings.iter().filter(|(key, _)| !UNCOMPARED_SETTINGS.contains(&key.as_str()));
        let settings = settings.filter_map(|(key, value)| Some((key.clone(), setting(value)?)));
        let machine = machine.map(|text| ("loadgen's machine".to_owned(), text));
        run.setup.environment.iter().cloned().chain(machine).chain(settings).collect()
    };
    let all = Vec::from_iter(runs.iter().map(|(_, run)| facts_of(run)));
    let mut seen = BTreeSet::new();
    let labels = all.iter().flatten().map(|(label, _)| label).filter(|label| seen.insert(*label));
    let cell =
        |facts: &Facts, label: &String| facts.iter().find(|it| it.0 == *label).map_or("-".into(), |it| it.1.clone());
    let rows = labels.map(|label| row(label, all.iter().map(|facts| cell(facts, label))));
    let rows = rows.filter(|row| row[1..].iter().any(|cell| *cell != row[1]));
    let flags = BTreeSet::from_iter(runs.iter().flat_map(|(_, run)| run.setup.broker_flags.keys()));
    let flag_rows = flags.into_iter().filter_map(|flag| {
        let values = Vec::from_iter(runs.iter().map(|(_, run)| run.setup.broker_flags.get(flag)));
        let differs = BTreeSet::from_iter(values.iter().flatten()).len() > 1;
        differs.then(|| row(flag, values.iter().map(|value| value.map_or("unknown", String::as_str).to_owned())))
    });
    Table {
        header: row("differences", runs.iter().map(|(label, _)| label.clone())),
        rows: flag_rows.chain(rows).collect(),
    }
}

/// Formats the value of a setting. Returns `None` if it is unset.
pub(super) fn setting(value: &Value) -> Option<String> {
    let text = value.as_str().map_or_else(|| value.to_string().trim_end_matches(".0").replace('"', ""), str::to_owned);
    (!["", "null", "{}", "[]"].contains(&text.as_str())).then_some(text)
}
