//! The steps that a process adds to a sweep if others share it (`--split`).
//!
//! Before each step, the processes confirm that all continue. After it, each merges the results of all. They thus choose
//! the same next rate, and every process reports the whole sweep.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use engine_runtime::io::linux::wall_clock_ms;
use serde_json::Value;

use super::merge::merge;
use super::run::Runner;
use crate::cli::SweepArgs;
use crate::load::team::{Departure, Team};
use crate::load::{interruptible, with_client};
use crate::report;
use crate::result::RunResult;
use crate::workload::Workload;

/// Opens the topic of the processes that have the same `--prefix` and `--start-at`. The caller must end with [`leave`].
pub(super) fn open(runner: &Runner<'_>, args: &SweepArgs, workload: &Workload) -> Result<Option<Arc<Team>>> {
    let Some(start_ms) = args.run.start_at else { return Ok(None) };
    let topic = format!("{}-sweep-{start_ms}", args.run.prefix);
    let replication_factor = runner.topic_settings(workload).replication_factor;
    let size = runner.processes();
    let team =
        with_client(runner.cluster(), async move |client| Team::open(client, topic, replication_factor, size).await)?;
    Ok(Some(Arc::new(team)))
}

/// Waits for the other processes and for `--start-at`. Fails if their options would lead to other decisions.
pub(super) fn join(runner: &Runner<'_>, args: &SweepArgs, workload: &Workload) -> Result<()> {
    let (Some(team), Some(start_ms)) = (runner.team.clone(), args.run.start_at) else { return Ok(()) };
    let mut terms = runner.describe(workload).settings;
    let conditions = args.run.reports.fail_if.iter().map(|threshold| threshold.0.text.as_str());
    terms.insert("--fail-if".into(), conditions.collect());
    terms.remove("producerRate");
    terms.insert("--rate".into(), (workload.producer_rate * runner.processes() as f64).into());
    terms.insert("--factor".into(), args.factor.into());
    terms.insert("--max-rate".into(), args.max_rate.into());
    terms.insert("--precise".into(), args.precise.into());
    terms.retain(|key, _| !["name", "description", "payloadFile", "seed"].contains(&key.as_str()));
    report::note("waiting for the other processes and for --start-at");
    let until_start = move || Duration::from_millis(start_ms.saturating_sub(wall_clock_ms() as u64));
    with_client(runner.cluster(), async move |client| {
        let wait = async {
            let timeout = until_start() + client.cluster.timeout;
            for other in team.exchange_within(client, terms.clone().into(), timeout).await? {
                if let Some((key, own)) = terms.iter().find(|(key, own)| other[key] != **own) {
                    bail!("another process has {} as {key}, and this one {own}; give all the same options", other[key]);
                }
            }
            client.io.sleep(until_start()).await;
            Ok(())
        };
        interruptible(client, wait).await
    })
}

/// Waits until all processes are going to run the next step.
pub(super) fn begin_step(runner: &Runner<'_>) -> Result<()> {
    exchange(runner, Value::Null).map(drop)
}

/// Returns the result of the whole step, of which `own` is this process's part.
pub(super) fn merge_step(runner: &Runner<'_>, own: &RunResult, rate: f64) -> Result<RunResult> {
    let mut parts: Vec<RunResult> = Vec::new();
    for value in exchange(runner, serde_json::to_value(own)?)? {
        let mut part: RunResult = serde_json::from_value(value).context("another process has another release")?;
        // The processes start a step together, whatever their clocks say.
        part.measured.started_unix_ms = own.measured.started_unix_ms;
        part.thresholds.clear();
        parts.push(part);
    }
    let mut merged = merge(parts)?;
    // The merge's line has the rate of one step, but the report describes the whole sweep.
    merged.setup.overview.clone_from(&own.setup.overview);
    merged.measured.offered_records_per_s = Some(rate);
    Ok(merged)
}

/// Ends the sweep of the other processes, if it has not ended yet.
pub(super) fn leave(runner: &Runner<'_>, departure: Departure) {
    let Some(team) = runner.team.clone() else { return };
    if let Err(error) = with_client(runner.cluster(), async move |client| team.leave(client, departure).await) {
        report::note(&format!("loadgen: {error:#}"));
    }
}

fn exchange(runner: &Runner<'_>, value: Value) -> Result<Vec<Value>> {
    let Some(team) = runner.team.clone() else { return Ok(Vec::new()) };
    with_client(runner.cluster(), async move |client| interruptible(client, team.exchange(client, value)).await)
}
