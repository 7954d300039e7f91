//! The results of runs and sweeps. These types define the `--json` format.
//!
//! Times that end in `_s` count from the start of the warm-up. MB and GB are decimal, and count only record values.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use credentials::files::TextFormat;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::failure::{Cause, Failure};
use crate::histogram::{Latencies, Summary};
use crate::host::Machine;

/// Increases when a field is removed or changes its meaning, but not when one is added.
pub(crate) const FORMAT_VERSION: u64 = 2;
/// Number of failure messages that are kept. Further failures are only counted.
const MAX_FAILURE_MESSAGES: usize = 20;
/// A run must reach this share of its offered rate to keep up.
const SUSTAINED_SHARE: f64 = 0.95;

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
    /// A random name for the run. A merged result has those of all its runs.
    pub(crate) ids: Vec<String>,
    #[serde(flatten)]
    pub(crate) setup: Setup,
    pub(crate) machine: Machine,
    pub(crate) load_average_after: Option<String>,
    /// True if there is no failure and no threshold is violated.
    pub(crate) ok: bool,
    pub(crate) thresholds: Vec<ThresholdResult>,
    /// The reasons why the result is unfit for a comparison.
    pub(crate) caveats: Vec<String>,
    /// The caveat of a merged result from which a process is missing, for all or a part of its time.
    pub(crate) missing_load: Option<String>,
    pub(crate) limit: Limit,
    #[serde(flatten)]
    pub(crate) measured: Measurements,
}

/// The description of a run.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// `run`, `produce` or `consume`.
    pub(crate) command: String,
    /// The name of the workload, or of the topic.
    pub(crate) name: String,
    /// The cluster, topics and clients in words, each with a label.
    pub(crate) overview: Vec<(String, String)>,
    /// The facts about the cluster and the load threads that a comparison checks for differences, each with a label.
    pub(crate) environment: Vec<(String, String)>,
    /// The value in effect for each tuning flag of the brokers, such as `--memory`. Empty for other brokers than
    /// Corelog, without Describe on the cluster, and in results that were saved up to release 0.2.0.
    #[serde(default)]
    pub(crate) broker_flags: BTreeMap<String, String>,
    /// All workload keys or options, including defaults.
    pub(crate) settings: Map<String, Value>,
    pub(crate) seed: u64,
    pub(crate) partitions: usize,
    /// That of the first topic. `None` without producers, or if the broker does not tell.
    #[serde(default)]
    pub(crate) durability: Option<Durability>,
    /// Whether `durability=relaxed` would let the producers continue before the flush, which they now wait for.
    #[serde(default)]
    pub(crate) can_be_relaxed: bool,
    /// The definition of `latency`.
    pub(crate) latency_is: String,
    pub(crate) broker_processes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// When a topic acknowledges records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Durability {
    /// Corelog's default, or Kafka with `flush.messages=1`.
    Flushed,
    /// Corelog with `durability=relaxed`.
    Relaxed,
    /// The same with followers, if the config was not set at level 3.
    PartlyRelaxed,
    /// Kafka's default.
    Unflushed,
}

impl Durability {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Durability::Flushed => "flushed",
            Durability::Relaxed => "relaxed",
            Durability::PartlyRelaxed => "partly relaxed",
            Durability::Unflushed => "not flushed",
        }
    }
}

/// Summaries exclude the warm-up; series and events include it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Measurements {
    pub(crate) started_unix_ms: u64,
    pub(crate) warmup_s: f64,
    pub(crate) failures: Failures,
    /// A sentence about each broker that rejected records because it had no space.
    #[serde(default)]
    pub(crate) full_disks: Vec<String>,
    pub(crate) interrupted: bool,
    /// Whether a backlog kept growing. This is also one of the failures.
    pub(crate) overloaded: bool,
    /// Whether the consumers were the limit: they fell behind, or held the producers back.
    pub(crate) consumers_behind: bool,
    /// The value of [`Row::consumer_lag_ms`] at the end of the load.
    pub(crate) consumer_lag_s: Option<f64>,
    /// The produce latency that the workload asks for.
    #[serde(default)]
    pub(crate) linger_s: f64,
    /// The lag that the workload asks for, with transactions or with a minimum for fetches.
    #[serde(default)]
    pub(crate) delivery_delay_s: f64,
    /// The share of the time in which producers waited for their consumers. `None` if nothing bounds the backlog.
    pub(crate) producers_held: Option<f64>,
    /// The time for which the brokers' quotas told connections to wait, summed over the connections and the whole run.
    #[serde(default)]
    pub(crate) throttled_s: f64,
    /// The share of the time in which loadgen's own threads ran or waited for a CPU.
    pub(crate) loadgen_busy: f64,
    /// The part of `loadgen_busy` in which the threads waited for a CPU.
    #[serde(default)]
    pub(crate) loadgen_waiting: f64,
    /// Whether loadgen's own threads were almost always running or waiting for a CPU.
    pub(crate) loadgen_saturated: bool,
    /// `None` for a closed loop.
    pub(crate) offered_records_per_s: Option<f64>,
    /// The acknowledged records; for `consume`, the consumed records.
    #[serde(flatten)]
    pub(crate) throughput: Throughput,
    /// The records that each subscription received on average, in the seconds of `throughput`, and at most as many.
    /// This, `consumed` and `end_to_end` exist only if a run both produces and consumes. Results up to release 0.3.0 do
    /// not have this field.
    pub(crate) delivered: Option<Throughput>,
    /// The sum over all subscriptions, which includes the time after the producers had stopped.
    pub(crate) consumed: Option<Throughput>,
    /// `None` unless producers have compressed batches.
    pub(crate) compression: Option<Compression>,
    /// Produce latency; for `consume`, end-to-end latency.
    pub(crate) latency: Summary,
    pub(crate) end_to_end: Option<Summary>,
    /// How late loadgen itself queued records for sending. The other latencies include this time.
    pub(crate) scheduling_delay: Option<Summary>,
    pub(crate) broker_cpu: Option<Cpu>,
    pub(crate) own_cpu: Option<Cpu>,
    /// `None` unless the brokers report statistics, as Corelog does.
    pub(crate) cluster: Option<ClusterLoad>,
    /// The fullest network link of loadgen's machine. `None` for local brokers, or if no link has a known speed.
    pub(crate) link: Option<LinkLoad>,
    pub(crate) gaps: Vec<Gap>,
    /// The producers' partitions that had a replica outside the ISR at the end. `None` without replication, after a
    /// failure, and if the cluster did not tell.
    pub(crate) under_replicated_partitions: Option<usize>,
    /// The records that were due but never acknowledged. No latency includes them.
    #[serde(default)]
    pub(crate) unacknowledged_records: u64,
    pub(crate) retried_batches: u64,
    /// Whether batches were retried without idempotence. Such duplicates are not failures.
    pub(crate) may_have_duplicates: bool,
    pub(crate) transactions: u64,
    pub(crate) catch_up: Option<CatchUp>,
    /// The lowest end offset of a partition as a share of the mean. `None` if the run was too small to tell.
    #[serde(skip)]
    pub(crate) least_partition_share: Option<f64>,
    /// One row per second.
    pub(crate) series: Vec<Row>,
    /// Four rows per second. Empty for long runs, and for `produce` and `consume` without `--html`.
    pub(crate) timeline: Vec<Row>,
    /// Each second's histograms, without the warm-up. Only with `--hlog` or `--start-at`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) intervals: Vec<Interval>,
}

impl Measurements {
    /// Returns the most detailed time series.
    pub(crate) fn rows(&self) -> &[Row] {
        if self.timeline.is_empty() { &self.series } else { &self.timeline }
    }

    /// Returns the rate that a run is judged by: the delivered records, or those of its only side.
    pub(crate) fn headline(&self) -> &Throughput {
        self.delivered.as_ref().unwrap_or(&self.throughput)
    }

    /// Returns true for a closed loop whose producers do not wait for their consumers.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.delivered.is_some() && self.offered_records_per_s.is_none() && self.producers_held.is_none()
    }

    /// Returns true if an open loop sustained its rate.
    pub(crate) fn keeps_up(&self) -> bool {
        !self.overloaded && self.producers_keep_up() && self.consumers_keep_up()
    }

    pub(crate) fn producers_keep_up(&self) -> bool {
        self.sustains(&self.throughput, &self.latency, self.linger_s)
    }

    pub(crate) fn consumers_keep_up(&self) -> bool {
        let measured = self.delivered.as_ref().zip(self.end_to_end.as_ref());
        measured.is_none_or(|(rate, latency)| self.sustains(rate, latency, self.linger_s + self.delivery_delay_s))
    }

    /// Returns true if clearly fewer records were delivered than produced.
    pub(crate) fn delivers_less(&self) -> bool {
        let min_rate = self.throughput.records_per_s.map(|rate| rate * SUSTAINED_SHARE.midpoint(1.0));
        self.headline().records_per_s < min_rate
    }

    /// A short stall at the very end lowers a rate too, and so does the `delay_s` that the workload asks for. Unlike
    /// saturation, they leave the latency of most records low.
    fn sustains(&self, reached: &Throughput, latency: &Summary, delay_s: f64) -> bool {
        let max_ms = (reached.seconds * (1.0 - SUSTAINED_SHARE) + delay_s) * 1e3;
        let has_rate = reached.records_per_s >= self.offered_records_per_s.map(|rate| rate * SUSTAINED_SHARE);
        has_rate || self.gaps.is_empty() && latency.p90_ms.or(latency.max_ms).is_some_and(|ms| ms < max_ms)
    }

    /// Returns the mean number of connections that a quota held back. With `acks=0`, only a broker's statistics tell.
    pub(crate) fn throttled_connections(&self) -> f64 {
        let told = per(self.throttled_s, self.warmup_s + self.throughput.seconds).unwrap_or(0.0);
        told.max(self.cluster.as_ref().map_or(0.0, |cluster| cluster.throttled_connections))
    }

    /// Returns true if the run has a failure other than a rate that was too high.
    pub(crate) fn has_failed(&self) -> bool {
        self.failures.count > u64::from(self.overloaded)
    }

    pub(crate) fn longest_gap_s(&self) -> f64 {
        self.gaps.iter().map(Gap::seconds).fold(0.0, f64::max)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Throughput {
    /// The time from the end of the warm-up to the end of the load, or to the last record if that is later.
    pub(crate) seconds: f64,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) records_with_warmup: u64,
    pub(crate) records_per_s: Option<f64>,
    pub(crate) mb_per_s: Option<f64>,
}

/// The sizes of all batches that the producers sent, with their headers and including the warm-up.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Compression {
    pub(crate) uncompressed_bytes: u64,
    pub(crate) compressed_bytes: u64,
    /// The first size divided by the second.
    pub(crate) ratio: f64,
}

impl Compression {
    /// Adds batches to `sum`. `compressed_bytes` must be above zero.
    pub(crate) fn add(sum: &mut Option<Compression>, mut uncompressed_bytes: u64, mut compressed_bytes: u64) {
        if let Some(earlier) = sum {
            uncompressed_bytes = uncompressed_bytes.saturating_add(earlier.uncompressed_bytes);
            compressed_bytes = compressed_bytes.saturating_add(earlier.compressed_bytes);
        }
        let ratio = uncompressed_bytes as f64 / compressed_bytes as f64;
        *sum = Some(Compression { uncompressed_bytes, compressed_bytes, ratio });
    }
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

impl Cpu {
    /// Adds the costs per volume of `throughput`.
    pub(crate) fn new(seconds: f64, cores: f64, throughput: &Throughput) -> Cpu {
        let per_gb = per(seconds, throughput.bytes as f64 / 1e9);
        Cpu { seconds, cores, per_gb, per_million_records: per(seconds, throughput.records as f64 / 1e6) }
    }
}

/// The load of the brokers, from their own statistics. A field named `busy` is a share of the time, from 0 to 1.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ClusterLoad {
    pub(crate) cores: Vec<CoreLoad>,
    pub(crate) disks: Vec<DiskLoad>,
    /// The period of one element of `busy_percent`. These series begin with the warm-up.
    pub(crate) column_s: f64,
    /// The mean time of a Produce request inside a broker.
    pub(crate) produce_ms: Option<f64>,
    /// The time of a small request to the most distant broker, before the run.
    pub(crate) round_trip_ms: f64,
    /// The mean number of connections that a quota held back.
    pub(crate) throttled_connections: f64,
    /// Whether the load threads could run on the CPUs of shards.
    pub(crate) shares_cpus: bool,
    #[serde(default)]
    pub(crate) cpu_quotas: Vec<CpuQuotaLoad>,
    /// The id of each follower, and the share of the time in which commits had waited more than 50 ms for it. Empty
    /// unless the producers use acks=all.
    #[serde(default)]
    pub(crate) commit_waits: Vec<(i32, f64)>,
    /// The id of each broker that the controller has named as slow, and the cause.
    #[serde(default)]
    pub(crate) slow_brokers: Vec<(i32, String)>,
}

/// The CPU limit of a broker's container or service.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CpuQuotaLoad {
    pub(crate) broker: i32,
    pub(crate) cpus: f64,
    /// The share of the scheduling periods in which the kernel stopped the broker.
    pub(crate) throttled: f64,
}

/// The time for which a core's CPU was not available to the brokers or to loadgen.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LostTime {
    pub(crate) share: f64,
    /// A series like `busy_percent`.
    pub(crate) percent: Vec<Option<u8>>,
}

impl ClusterLoad {
    pub(crate) fn shards(&self) -> impl Iterator<Item = &CoreLoad> {
        self.cores.iter().filter(|core| core.shard.is_some())
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CoreLoad {
    pub(crate) broker: i32,
    pub(crate) host: IpAddr,
    /// Identifies the machine, which may have several addresses.
    pub(crate) boot_id: Option<String>,
    /// The core's index, if it is a shard.
    pub(crate) shard: Option<usize>,
    /// The core's index, if it is a network core.
    pub(crate) network_core: Option<usize>,
    pub(crate) cpu: Option<usize>,
    /// Without busy-polling.
    pub(crate) busy: f64,
    /// The load of the whole CPU, with other processes and the kernel.
    pub(crate) cpu_busy: Option<f64>,
    /// The share of the time in which the core had work but waited for its CPU.
    pub(crate) waiting: Option<f64>,
    pub(crate) other_programs: Option<LostTime>,
    /// By the hypervisor.
    pub(crate) stolen: Option<LostTime>,
    /// The requests of the core's connections.
    pub(crate) received_mb_per_s: f64,
    /// The batches of the core's replicas.
    pub(crate) appended_mb_per_s: f64,
    pub(crate) busy_percent: Vec<Option<u8>>,
}

impl CoreLoad {
    /// Returns true for a shard or a network core.
    pub(crate) fn serves_clients(&self) -> bool {
        self.shard.or(self.network_core).is_some()
    }

    pub(crate) fn name(&self) -> String {
        let role = match (self.shard, self.network_core) {
            (Some(shard), _) => format!("shard {shard}"),
            (None, Some(core)) => format!("network core {core}"),
            (None, None) => "metadata".to_owned(),
        };
        let cpu = self.cpu.map(|cpu| format!(" on CPU {cpu}")).unwrap_or_default();
        format!("broker {} {role}{cpu}", self.broker)
    }
}

/// One filesystem of a broker. The fields about writes are means over those for which producers wait.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DiskLoad {
    pub(crate) broker: i32,
    pub(crate) path: String,
    /// With at least one such write in flight. A disk that serves writes in parallel may still take more.
    pub(crate) busy: f64,
    /// All writes of records, including those in the background.
    pub(crate) mb_per_s: f64,
    pub(crate) writes_in_flight: f64,
    pub(crate) write_ms: f64,
    pub(crate) write_bytes: f64,
    /// The time of the writes, divided by their time on an idle disk.
    pub(crate) slowdown: f64,
    /// The writes per second, if the broker has found the disk at its IOPS limit.
    pub(crate) iops_limit: Option<f64>,
    /// True if the broker has found the disk saturated by writing records twice.
    #[serde(default)]
    pub(crate) writes_twice: bool,
    pub(crate) busy_percent: Vec<Option<u8>>,
}

impl DiskLoad {
    pub(crate) fn name(&self) -> String {
        format!("broker {} disk {}", self.broker, self.path)
    }
}

/// The traffic of a network interface in its busier direction.
#[derive(Serialize, Deserialize)]
pub(crate) struct LinkLoad {
    pub(crate) interface: String,
    pub(crate) mb_per_s: f64,
    pub(crate) max_mb_per_s: f64,
}

impl LinkLoad {
    pub(crate) fn share(&self) -> f64 {
        self.mb_per_s / self.max_mb_per_s
    }
}

/// The verdict on what limited a run.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Limit {
    /// `Unknown` if the run has a `failure`.
    pub(crate) resource: Resource,
    /// Why the run failed, unless only its rate was too high.
    pub(crate) failure: Option<Cause>,
    pub(crate) evidence: String,
    /// The next thing to try.
    pub(crate) next: String,
}

impl Limit {
    /// Returns the cause of the failure, or else the resource.
    pub(crate) fn name(&self) -> &'static str {
        self.failure.map_or(self.resource.name(), Cause::name)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Resource {
    Disk,
    AllCores,
    OneCore,
    Network,
    InFlight,
    Loadgen,
    Quota,
    OtherPrograms,
    StolenTime,
    CpuQuota,
    SlowReplica,
    Consumers,
    /// A `--fail-if` condition has ended a sweep.
    Goal,
    OfferedRate,
    Unknown,
}

impl Resource {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Resource::Disk => "the disk",
            Resource::AllCores => "all cores",
            Resource::OneCore => "one core",
            Resource::Network => "the network",
            Resource::InFlight => "the requests in flight",
            Resource::Loadgen => "loadgen itself",
            Resource::Quota => "a client quota",
            Resource::OtherPrograms => "other programs",
            Resource::StolenTime => "stolen time",
            Resource::CpuQuota => "a CPU quota",
            Resource::SlowReplica => "a slow replica",
            Resource::Consumers => "the consumers",
            Resource::Goal => "the goal of --fail-if",
            Resource::OfferedRate => "the offered rate",
            Resource::Unknown => "unknown",
        }
    }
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
    /// The sum over all subscriptions.
    pub(crate) consumed_per_s: Option<f64>,
    /// The mean of the subscriptions.
    pub(crate) delivered_per_s: Option<f64>,
    /// How long ago the producers had written as many records as each subscription has now read.
    pub(crate) consumer_lag_ms: Option<f64>,
    pub(crate) end_to_end_p99_ms: Option<f64>,
    pub(crate) broker_cores: Option<f64>,
    pub(crate) own_cores: Option<f64>,
}

/// A period in which one partition had records to write but got no acknowledgement.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) from_s: f64,
    pub(crate) to_s: f64,
    pub(crate) cause: String,
}

impl Gap {
    pub(crate) fn seconds(&self) -> f64 {
        self.to_s - self.from_s
    }

    /// Adds this gap to `gaps`, which are ordered by their end.
    ///
    /// Many partitions report one event, each with slightly different times. If two gaps overlap for more than half of
    /// the shorter one, only the longer one stays. Gaps are never joined, because no record has waited for both.
    pub(crate) fn add_to(self, gaps: &mut Vec<Gap>) {
        let is_same_event = |other: &Gap| {
            let overlap = self.to_s.min(other.to_s) - self.from_s.max(other.from_s);
            overlap * 2.0 > self.seconds().min(other.seconds())
        };
        let mut recent = gaps.split_off(gaps.partition_point(|other| other.to_s <= self.from_s));
        if !recent.iter().any(|other| is_same_event(other) && other.seconds() >= self.seconds()) {
            recent.retain(|other| !is_same_event(other));
            recent.insert(recent.partition_point(|other| other.to_s <= self.to_s), self);
        }
        gaps.extend(recent);
    }
}

/// The period in which the consumers read their backlog.
#[derive(Serialize, Deserialize)]
pub(crate) struct CatchUp {
    pub(crate) from_s: f64,
    pub(crate) to_s: f64,
    pub(crate) bytes: u64,
}

/// The latencies that a run measures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Metric {
    Produce,
    EndToEnd,
    SchedulingDelay,
}

impl Metric {
    pub(crate) const ALL: [Metric; 3] = [Metric::Produce, Metric::EndToEnd, Metric::SchedulingDelay];

    pub(crate) fn name(self) -> &'static str {
        ["produce", "end-to-end", "scheduling-delay"][self as usize]
    }
}

/// One line of an HdrHistogram interval log.
#[derive(Serialize, Deserialize)]
pub(crate) struct Interval {
    pub(crate) metric: Metric,
    pub(crate) start_s: f64,
    pub(crate) length_s: f64,
    pub(crate) max_ms: f64,
    /// From [`Latencies::encode`], which takes a hundredth of the memory.
    pub(crate) histogram: String,
}

impl Interval {
    /// Returns `None` if there are no samples.
    pub(crate) fn new(metric: Metric, start_s: f64, length_s: f64, latencies: &Latencies) -> Option<Interval> {
        let max_ms = latencies.percentile_ms(100.0)?;
        Some(Interval { metric, start_s, length_s, max_ms, histogram: latencies.encode() })
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Failures {
    pub(crate) count: u64,
    /// The messages of the first few failures.
    pub(crate) first: Vec<String>,
    /// The cause of the first failure that is not an overload, and its message.
    pub(crate) cause: Option<(Cause, String)>,
}

impl Failures {
    pub(crate) fn add(&mut self, Failure { cause, message }: Failure) {
        self.cause.get_or_insert_with(|| (cause, message.clone()));
        self.add_message(message);
    }

    /// Adds an overload, or a failure whose cause is recorded already.
    pub(crate) fn add_message(&mut self, message: String) {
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
    /// The condition's limit and the measured value, if they are latencies.
    pub(crate) limit_ms: Option<f64>,
    pub(crate) actual_ms: Option<f64>,
}

impl RunResult {
    /// Returns the first `--fail-if` condition that was met.
    pub(crate) fn violated(&self) -> Option<&ThresholdResult> {
        self.thresholds.iter().find(|threshold| threshold.violated)
    }

    /// Returns the reason why the run did not measure its whole load. Such a run can pass no condition.
    pub(crate) fn incompleteness(&self) -> Option<String> {
        if self.measured.interrupted { Some("the run was interrupted".into()) } else { self.missing_load.clone() }
    }

    /// Returns the latency that the field `latency` holds.
    pub(crate) fn main_metric(&self) -> Metric {
        if self.setup.command == "consume" { Metric::EndToEnd } else { Metric::Produce }
    }

    /// Says what [`Measurements::headline`] counts.
    pub(crate) fn rate_is(&self) -> &'static str {
        match (&self.measured.delivered, &self.measured.consumed) {
            _ if self.setup.command == "consume" => "consumed records",
            (Some(_), _) => "delivered records",
            (None, Some(_)) => "acknowledged records, however far its consumers were behind",
            (None, None) => "acknowledged records, without consumers",
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SweepResult {
    pub(crate) format_version: u64,
    /// True if some rate was sustained, and no step failed for a reason other than saturation.
    pub(crate) ok: bool,
    /// Why the sweep ended.
    pub(crate) conclusion: String,
    /// True if a signal, or another process of a split sweep, has ended the sweep early.
    #[serde(default)]
    pub(crate) interrupted: bool,
    /// The reasons why the highest sustained rate is unfit for a comparison.
    pub(crate) caveats: Vec<String>,
    /// That of the lowest rate that was not sustained, or else of the highest rate.
    pub(crate) limit: Limit,
    /// In ascending order of the offered rate. Never empty.
    pub(crate) steps: Vec<Step>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) sustained: bool,
    pub(crate) run: RunResult,
}

impl Step {
    /// Returns the offered records per second.
    pub(crate) fn offered(&self) -> f64 {
        self.run.measured.offered_records_per_s.unwrap_or(0.0)
    }

    /// Returns true if the step ran to its end, and was not sustained.
    pub(crate) fn is_saturated(&self) -> bool {
        !self.sustained && !self.run.measured.interrupted
    }
}

impl SweepResult {
    /// Returns the run with the highest sustained rate.
    pub(crate) fn best(&self) -> Option<&RunResult> {
        self.steps.iter().rfind(|step| step.sustained).map(|step| &step.run)
    }
}

/// The contents of a `--json` file. With `--rounds`, the file has `format_version`, `ok`, and these in a list `rounds`.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Saved {
    Run(Box<RunResult>),
    Sweep(SweepResult),
}

/// A result has several rows for every second, so that of a long run is large.
const RESULT_FILE: TextFormat = TextFormat::utf8(512);

impl Saved {
    pub(crate) fn read(path: &Path) -> Result<Saved> {
        let mut rounds = Saved::read_rounds(path)?;
        ensure!(rounds.len() == 1, "found {} rounds, expected a result without --rounds", rounds.len());
        Ok(rounds.remove(0))
    }

    pub(crate) fn read_rounds(path: &Path) -> Result<Vec<Saved>> {
        let text = RESULT_FILE.read(path).map_err(anyhow::Error::msg)?;
        let mut json: Value = serde_json::from_str(&text).context("invalid JSON")?;
        match json.get_mut("rounds").map(Value::take) {
            Some(Value::Array(rounds)) => rounds.into_iter().map(Saved::parse).collect(),
            _ => Ok(vec![Saved::parse(json)?]),
        }
    }

    fn parse(json: Value) -> Result<Saved> {
        let version =
            json["format_version"].as_u64().context("found no format_version; expected a file from --json")?;
        ensure!(version == FORMAT_VERSION, "found format version {version}, expected {FORMAT_VERSION}");
        if json["steps"][0].is_object() {
            return Ok(Saved::Sweep(serde_json::from_value(json)?));
        }
        Ok(Saved::Run(serde_json::from_value(json)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(periods: &[(f64, f64)]) -> Vec<(f64, f64)> {
        let mut gaps = Vec::new();
        periods.iter().for_each(|&(from_s, to_s)| Gap { from_s, to_s, cause: String::new() }.add_to(&mut gaps));
        gaps.iter().map(|gap| (gap.from_s, gap.to_s)).collect()
    }

    #[test]
    fn a_low_median_hides_no_slow_partition_and_a_small_shortfall_blames_no_consumer() {
        let rate = |rate| Throughput { seconds: 2.0, records_per_s: Some(rate), ..Throughput::default() };
        let run = |produced, delivered, p90_ms| {
            let latency = || Summary { p50_ms: Some(1.0), p90_ms: Some(p90_ms), ..Summary::default() };
            Measurements {
                offered_records_per_s: Some(100.0),
                throughput: rate(produced),
                delivered: Some(rate(delivered)),
                latency: latency(),
                end_to_end: Some(latency()),
                ..Measurements::default()
            }
        };
        assert_eq!([5.0, 900.0].map(|p90_ms| run(100.0, 70.0, p90_ms).keeps_up()), [true, false]);
        let gaps = vec![Gap { from_s: 1.9, to_s: 5.0, cause: String::new() }];
        assert!(!Measurements { gaps, ..run(41.0, 41.0, 5.0) }.keeps_up());
        assert!(Measurements { linger_s: 0.4, ..run(90.0, 90.0, 380.0) }.keeps_up());
        assert_eq!([94.0, 70.0].map(|delivered| run(95.5, delivered, 900.0).delivers_less()), [false, true]);
    }

    #[test]
    fn gaps_of_one_event_count_once_and_others_are_not_joined() {
        assert_eq!(listed(&[(1.0, 1.5), (1.0, 2.0), (1.1, 2.05), (1.0, 3.0), (2.5, 3.1)]), [(1.0, 3.0)]);
        let in_turn = [(0.0, 1.2), (1.0, 2.2), (2.0, 3.2)];
        assert_eq!(listed(&in_turn), in_turn);
        assert_eq!(listed(&[(5.0, 6.0), (0.0, 1.0)]), [(0.0, 1.0), (5.0, 6.0)]);
    }
}
