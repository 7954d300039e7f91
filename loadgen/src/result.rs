//! The results of runs and sweeps. These types define the `--json` format.
//!
//! Times that end in `_s` count from the start of the warm-up. MB and GB are decimal, and count only record values.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::histogram::Summary;
use crate::host::Machine;

/// Increases when a field is removed or changes its meaning, but not when one is added.
pub(crate) const FORMAT_VERSION: u64 = 1;
/// Number of failure messages that are kept. Further failures are only counted.
const MAX_FAILURE_MESSAGES: usize = 20;

/// Returns `value / unit`, or `None` if `unit` is not positive.
pub(crate) fn per(value: f64, unit: f64) -> Option<f64> {
    (unit > 0.0).then(|| value / unit)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RunResult {
    pub(crate) format_version: u64,
    /// The version of loadgen.
    pub(crate) version: String,
    pub(crate) command_line: Vec<String>,
    #[serde(flatten)]
    pub(crate) setup: Setup,
    pub(crate) machine: Machine,
    pub(crate) load_average_after: Option<String>,
    /// True if there is no failure and no threshold is violated.
    pub(crate) ok: bool,
    pub(crate) thresholds: Vec<ThresholdResult>,
    #[serde(flatten)]
    pub(crate) measured: Measurements,
}

/// The description of a run.
#[derive(Serialize, Deserialize)]
pub(crate) struct Setup {
    /// `run`, `produce` or `consume`.
    pub(crate) command: String,
    /// The name of the workload, or of the topic.
    pub(crate) name: String,
    /// The cluster, topics and clients in words, each with a label.
    pub(crate) overview: Vec<(String, String)>,
    /// All workload keys or options, including defaults.
    pub(crate) settings: Map<String, Value>,
    pub(crate) seed: u64,
    pub(crate) partitions: usize,
    /// The definition of `latency`.
    pub(crate) latency_is: String,
    pub(crate) broker_processes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// Summaries exclude the warm-up; series and events include it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Measurements {
    pub(crate) started_unix_ms: u64,
    pub(crate) warmup_s: f64,
    pub(crate) failures: Failures,
    pub(crate) interrupted: bool,
    /// Whether a backlog kept growing. This is also one of the failures.
    pub(crate) overloaded: bool,
    /// Whether loadgen's own threads were almost always running or waiting for a CPU.
    pub(crate) loadgen_saturated: bool,
    /// `None` for a closed loop.
    pub(crate) offered_records_per_s: Option<f64>,
    /// The acknowledged records; for `consume`, the consumed records.
    #[serde(flatten)]
    pub(crate) throughput: Throughput,
    /// The sum over all subscriptions. This and `end_to_end` exist only if a run both produces and consumes.
    pub(crate) consumed: Option<Throughput>,
    /// Produce latency; for `consume`, end-to-end latency.
    pub(crate) latency: Summary,
    pub(crate) end_to_end: Option<Summary>,
    /// How late loadgen itself queued records for sending. The other latencies include this time.
    pub(crate) scheduling_delay: Option<Summary>,
    pub(crate) broker_cpu: Option<Cpu>,
    pub(crate) own_cpu: Option<Cpu>,
    pub(crate) gaps: Vec<Gap>,
    pub(crate) retried_batches: u64,
    /// Whether batches were retried without idempotence. Such duplicates are not failures.
    pub(crate) may_have_duplicates: bool,
    pub(crate) transactions: u64,
    pub(crate) catch_up: Option<CatchUp>,
    /// One row per second.
    pub(crate) series: Vec<Row>,
    /// Four rows per second. Empty for long runs, and for `produce` and `consume` without `--html`.
    pub(crate) timeline: Vec<Row>,
    #[serde(skip)]
    pub(crate) intervals: Vec<Interval>,
}

impl Measurements {
    /// Returns the most detailed time series.
    pub(crate) fn rows(&self) -> &[Row] {
        if self.timeline.is_empty() { &self.series } else { &self.timeline }
    }

    pub(crate) fn longest_gap_s(&self) -> f64 {
        self.gaps.iter().map(|gap| gap.to_s - gap.from_s).fold(0.0, f64::max)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Throughput {
    /// The time from the end of the warm-up to the last record.
    pub(crate) seconds: f64,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) records_with_warmup: u64,
    pub(crate) records_per_s: Option<f64>,
    pub(crate) mb_per_s: Option<f64>,
}

/// User and system CPU time in seconds.
#[derive(Serialize, Deserialize)]
pub(crate) struct Cpu {
    pub(crate) seconds: f64,
    /// CPU seconds per elapsed second.
    pub(crate) cores: f64,
    pub(crate) per_gb: Option<f64>,
    pub(crate) per_million_records: Option<f64>,
}

/// The statistics of one interval. A latency belongs to the interval in which it ends.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The end of the interval.
    pub(crate) second: f64,
    pub(crate) warmup: bool,
    pub(crate) records_per_s: f64,
    pub(crate) mb_per_s: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
    pub(crate) in_flight: u64,
    /// How far the slowest producer is behind its schedule.
    pub(crate) lag_ms: f64,
    pub(crate) consumed_per_s: Option<f64>,
    pub(crate) end_to_end_p99_ms: Option<f64>,
    pub(crate) broker_cores: Option<f64>,
    pub(crate) own_cores: Option<f64>,
}

/// A period in which at least one partition had records to write but got no acknowledgement.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) from_s: f64,
    pub(crate) to_s: f64,
    pub(crate) cause: String,
}

/// The period in which the consumers read their backlog.
#[derive(Serialize, Deserialize)]
pub(crate) struct CatchUp {
    pub(crate) from_s: f64,
    pub(crate) to_s: f64,
    pub(crate) bytes: u64,
}

/// One line of an HdrHistogram interval log.
pub(crate) struct Interval {
    pub(crate) tag: &'static str,
    pub(crate) start: Duration,
    pub(crate) length: Duration,
    pub(crate) max_ms: f64,
    pub(crate) histogram: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Failures {
    pub(crate) count: u64,
    /// The messages of the first few failures.
    pub(crate) first: Vec<String>,
}

impl Failures {
    pub(crate) fn add(&mut self, message: String) {
        self.count += 1;
        if self.first.len() < MAX_FAILURE_MESSAGES {
            self.first.push(message);
        }
    }
}

/// The evaluation of one `--fail-if` condition.
#[derive(Serialize, Deserialize)]
pub(crate) struct ThresholdResult {
    pub(crate) condition: String,
    /// The measured value with its unit.
    pub(crate) actual: String,
    pub(crate) violated: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SweepResult {
    pub(crate) format_version: u64,
    /// True if some rate was sustained, and no step failed for a reason other than saturation.
    pub(crate) ok: bool,
    /// Why the sweep ended.
    pub(crate) conclusion: String,
    /// In ascending order of the offered rate. Never empty.
    pub(crate) steps: Vec<Step>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) sustained: bool,
    pub(crate) run: RunResult,
}

impl SweepResult {
    /// Returns the run with the highest sustained rate.
    pub(crate) fn best(&self) -> Option<&RunResult> {
        self.steps.iter().rfind(|step| step.sustained).map(|step| &step.run)
    }
}

/// The contents of a `--json` file.
pub(crate) enum Saved {
    Run(Box<RunResult>),
    Sweep(SweepResult),
}

impl Saved {
    pub(crate) fn read(path: &Path) -> Result<Saved> {
        let json: Value = serde_json::from_str(&std::fs::read_to_string(path)?).context("invalid JSON")?;
        let version =
            json["format_version"].as_u64().context("found no format_version; expected a file from --json")?;
        ensure!(version == FORMAT_VERSION, "found format version {version}, expected {FORMAT_VERSION}");
        if json["steps"][0].is_object() {
            return Ok(Saved::Sweep(serde_json::from_value(json)?));
        }
        Ok(Saved::Run(serde_json::from_value(json)?))
    }
}
