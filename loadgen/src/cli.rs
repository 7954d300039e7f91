//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use credentials::target::ClusterFlags;
use serde::Serialize;

use crate::comparison::gate::Gate;
use crate::load::schedule::Arrival;
use crate::security::SecurityArgs;
use crate::thresholds::Threshold;
use crate::values::{IndexList, parse_positive_seconds, parse_rate, parse_seconds, parse_size, parse_time};
use crate::workload::{Acks, Compression, Payload};

const EXAMPLES: &str = "Examples:
  loadgen run --html report.html                 Ten seconds against 127.0.0.1:9092, with a report
  loadgen run fan-out -b broker:9092 -d 1m       A built-in workload; see `loadgen list`
  loadgen run --rate 50k --fail-if 'p99>10ms'    A latency gate
  loadgen sweep --html sweep.html                Latency against throughput, up to saturation
  loadgen sweep --fail-if 'p99>10ms'             The highest rate below a latency
  loadgen run --rounds 6 --json a.json           Six runs, which show the noise
  loadgen compare a.json b.json --html ab.html   Runs that were saved with --json
  loadgen compare a b --fail-if 'p99>+10%'       A gate for regressions
  loadgen merge a.json b.json --html sum.html    Runs that began at the same --start-at

Exit status: 0 passed, 1 failed, 2 invalid options, 3 a --fail-if condition was met, 130 interrupted.";

/// Measure the throughput and latency of any Kafka-compatible cluster, and verify every record.
#[derive(Debug, Parser)]
#[command(name = "loadgen", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Kernel interface for network I/O. auto uses io_uring where it is available, and epoll elsewhere
    #[arg(long, global = true, value_name = "BACKEND", default_value = "auto", help_heading = "CPUs")]
    #[arg(value_parser = ["auto", "uring", "epoll"])]
    pub(crate) io: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a workload: create topics, produce, consume, verify, report and clean up
    Run(RunArgs),
    /// Raise a workload's rate until saturation, and plot latency against throughput
    ///
    /// --rate is the first rate. --duration (2s) and --warmup (500ms) apply to each step, and --max-bytes to all steps
    /// together. A step that meets a --fail-if condition counts as saturated. A step that is not sustained is
    /// repeated once.
    ///
    /// For several machines, start the same command on each with --split and --start-at. All report the whole sweep.
    Sweep(SweepArgs),
    /// Compare runs or sweeps that were saved with --json
    ///
    /// Results with --rounds get an interval for each ratio, and are called better, worse or not distinguishable.
    /// Latency is compared only at equal offered rates.
    ///
    /// A machine's speed drifts, so it is best to let the setups take turns: save single runs as a/1.json, b/1.json,
    /// a/2.json and so on, and compare the directories a and b. `corelog tune --measure` does this for broker flags.
    Compare(CompareArgs),
    /// Report on the plans of `corelog tune --measure`
    #[command(hide = true)]
    Rank(RankArgs),
    /// Add the results of runs that took place at the same time, such as on several machines
    Merge(MergeArgs),
    /// List the built-in workloads, or print one as a workload file
    List {
        /// The workload to print
        name: Option<String>,
    },
    /// Only write records, to a topic that is kept
    Produce(ProduceArgs),
    /// Only read and verify records that loadgen wrote
    Consume(ConsumeArgs),
}

#[derive(Debug, Clone, Args, Serialize)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectionArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) cluster: ClusterFlags,
    /// Fail the run if an acknowledgement, a new leader or a missing record takes longer than this
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_positive_seconds)]
    #[serde(rename = "ack_timeout")]
    pub(crate) timeout: f64,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) security: SecurityArgs,
}

#[derive(Debug, Clone, Args, Serialize)]
#[command(next_help_heading = "CPUs")]
pub(crate) struct CpuArgs {
    /// CPUs to run on, such as 0,2-3, with one thread pinned to each [default: one unpinned thread; with
    /// autoSize, one thread per shard on the CPUs that the broker does not use]
    #[arg(long, value_name = "LIST")]
    pub(crate) cores: Option<IndexList>,
    /// How long an idle thread busy-polls before sleeping. Improves timing precision at the cost of CPU time
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0)]
    pub(crate) spin_us: u64,
    /// Report the CPU time of these local processes. `run` and `sweep` find brokers on loopback addresses themselves
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    pub(crate) broker_pid: Vec<u32>,
}

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Reports")]
pub(crate) struct ReportArgs {
    /// Write a self-contained page with charts
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the complete result, which `loadgen compare` reads
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write the distribution of the produce latency in HdrHistogram text format, in milliseconds
    #[arg(long, value_name = "FILE")]
    pub(crate) hgrm: Option<PathBuf>,
    /// Like --hgrm, for the end-to-end latency
    #[arg(long, value_name = "FILE")]
    pub(crate) hgrm_e2e: Option<PathBuf>,
    /// Write an HdrHistogram interval log with each second's latencies, without the warm-up
    #[arg(long, value_name = "FILE")]
    pub(crate) hlog: Option<PathBuf>,
    /// Exit with status 3 on a condition such as 'p99>10ms', 'e2e.p99.9>50ms', 'delay.max>5ms', 'rate<50k',
    /// 'throughput<100MB' or 'gap>5s'. May be repeated
    #[arg(long, value_name = "CONDITION")]
    pub(crate) fail_if: Vec<Threshold>,
    /// Do not show progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RunArgs {
    /// A built-in workload, or a workload file in the format of the OpenMessaging benchmark [default: simple; for a
    /// sweep, max-rate]
    #[arg(value_name = "NAME|FILE")]
    pub(crate) workload: Option<String>,
    /// Records per second of all producers, such as 50k. 0 sends as fast as the broker acknowledges
    #[arg(short, long, value_name = "RECORDS/S", value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// How long to measure, such as 30s or 5m. Also limits the workload's warm-up to a quarter of this time
    #[arg(short, long, value_name = "TIME", value_parser = parse_positive_seconds)]
    pub(crate) duration: Option<f64>,
    /// How long to run before measuring
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub(crate) warmup: Option<f64>,
    /// Repeat the measurement on new topics, so that `loadgen compare` knows its noise. 6 is a good start. --max-bytes
    /// and --fail-if apply to each round
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with_all = ["start_at", "keep_topics"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// With autoSize, fit the partitions and clients to this many shards per broker, so that different pinnings get the
    /// same workload [default: the brokers' number]
    #[arg(long, value_name = "N")]
    pub(crate) fit_shards: Option<usize>,
    /// Limit the volume by the free disk space even without autoSize, for `corelog tune --measure`
    #[arg(long, hide = true)]
    pub(crate) fit_volume: bool,
    /// Start at this time, together with other processes; see `loadgen merge`. In UTC, such as 2027-01-31T12:00:00Z, or
    /// in seconds since the Unix epoch. At most eight minutes from now
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) start_at: Option<u64>,
    /// Run one of N equal parts of the workload: its rate, partitions, clients and volume are divided by N. Start N
    /// such processes, and merge their results. The processes of a sweep merge each step themselves
    #[arg(long, value_name = "N", requires = "start_at", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) split: Option<u16>,
    /// Stop after this volume of record values, before replication [default: with autoSize, a quarter of the
    /// free disk space; for another built-in workload, 2GB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<u64>)]
    pub(crate) max_bytes: Option<u64>,
    /// Do not refuse or shorten a run whose records may not fit on the brokers' disks
    #[arg(long)]
    pub(crate) ignore_free_space: bool,
    /// Change a key of the workload, such as messageSize=4KiB or acks=1; see `loadgen list simple`. May be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_assignment)]
    pub(crate) set: Vec<(String, String)>,
    /// Replication factor of the topics [default: 3, or the number of brokers if there are fewer]
    #[arg(long, value_name = "N")]
    pub(crate) replication_factor: Option<i16>,
    /// Topic config, such as flush.messages=1. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    pub(crate) topic_config: Vec<(String, String)>,
    /// Start of the names of the run's topics, groups and transactional ids. A random suffix follows
    #[arg(long, value_name = "TEXT", default_value = "loadgen")]
    pub(crate) prefix: String,
    /// Do not delete the run's topics
    #[arg(long)]
    pub(crate) keep_topics: bool,
    #[command(flatten)]
    pub(crate) reports: ReportArgs,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(flatten)]
    pub(crate) cpus: CpuArgs,
}

/// The default of `--factor`.
pub(crate) const SWEEP_FACTOR: f64 = 2.0;

#[derive(Debug, Clone, Args)]
pub(crate) struct SweepArgs {
    /// The highest rate to try
    #[arg(long, value_name = "RECORDS/S", value_parser = parse_rate)]
    pub(crate) max_rate: Option<f64>,
    /// Multiply the rate by this factor in each step
    #[arg(long, default_value_t = SWEEP_FACTOR)]
    pub(crate) factor: f64,
    /// Bisect four times instead of twice. --rounds implies this
    #[arg(long)]
    pub(crate) precise: bool,
    #[command(flatten)]
    pub(crate) run: RunArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CompareArgs {
    /// Result files, or directories with one file per round. The first is the baseline, and the names label the results
    #[arg(value_name = "FILE|DIR", required = true)]
    pub(crate) results: Vec<PathBuf>,
    /// Write a self-contained page that overlays the results
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the ratios, the judgements and the outcomes of --fail-if
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Exit with status 3 on a change from the baseline that the rounds confirm, such as 'p99>+10%', 'rate<-5%' or
    /// 'cpu>+5%', or if a round meets a condition of `run`, such as 'p99>10ms'. A condition that cannot be evaluated is
    /// met. May be repeated
    #[arg(long, value_name = "CONDITION")]
    pub(crate) fail_if: Vec<Gate>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RankArgs {
    pub(crate) session: PathBuf,
    #[arg(long)]
    pub(crate) html: PathBuf,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct MergeArgs {
    /// Result files of runs, saved with --json
    #[arg(value_name = "FILE", required = true, num_args = 2..)]
    pub(crate) results: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) reports: ReportArgs,
}

// Options shared by `produce` and `consume`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Common {
    /// Topic to write to or read from
    #[arg(long)]
    pub(crate) topic: String,
    /// Partitions to use, such as 0-5,7 [default: all]
    #[arg(long, value_name = "LIST")]
    pub(crate) partitions: Option<IndexList>,
    /// Total number of TCP connections. Each broker's partitions are divided among the connections to that broker
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub(crate) connections: usize,
    /// How long to measure, such as 30s or 5m
    #[arg(short, long, value_name = "TIME", value_parser = parse_positive_seconds)]
    pub(crate) duration: Option<f64>,
    /// How long to run before measuring
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_seconds)]
    pub(crate) warmup: f64,
    /// Start at this time, together with other processes; see `loadgen merge`. In UTC, such as 2027-01-31T12:00:00Z, or
    /// in seconds since the Unix epoch. At most eight minutes from now
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[serde(skip)]
    pub(crate) start_at: Option<u64>,
    /// Stop after this many records, including warm-up. When producing, the count is rounded up to whole requests
    #[arg(long, value_name = "N", value_parser = parse_size::<u64>)]
    pub(crate) records: Option<u64>,
    /// Random seed for arrival times and payloads. The same seed gives the same schedule and payload bytes
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Reconnect and follow leader changes, as `run` does, instead of failing at the first error
    #[arg(long)]
    pub(crate) retry: bool,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) reports: ReportArgs,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) connection: ConnectionArgs,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) cpus: CpuArgs,
}

#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct ProduceArgs {
    /// Create the topic with N partitions if it does not exist
    #[arg(long, value_name = "N")]
    pub(crate) create: Option<i32>,
    /// Replication factor for --create; -1 uses the broker's default
    #[arg(long, value_name = "N", default_value_t = -1, requires = "create", allow_negative_numbers = true)]
    pub(crate) replication_factor: i16,
    /// Topic config for --create, such as flush.messages=1. May be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "create")]
    pub(crate) topic_config: Vec<String>,
    /// Size of each record value. The minimum is 32, because loadgen stores 32 bytes of verification data in each value
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>, default_value_t = 1024)]
    pub(crate) record_bytes: usize,
    /// Number of records per batch
    #[arg(long, value_name = "N", conflicts_with_all = ["batch_bytes", "records_per_request"])]
    pub(crate) batch_records: Option<usize>,
    /// Target size of each record batch. A batch always holds at least one record [default: 65536]
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>, conflicts_with = "records_per_request")]
    pub(crate) batch_bytes: Option<usize>,
    /// Number of records per Produce request, divided evenly among its batches. An alternative to --batch-records
    #[arg(long, value_name = "N")]
    pub(crate) records_per_request: Option<usize>,
    /// Number of partitions in each Produce request, with one batch per partition
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) partitions_per_request: usize,
    /// Maximum number of unacknowledged requests per connection
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub(crate) in_flight: usize,
    /// Required acknowledgements: all, 1 or 0. With 0, the broker sends no responses, so loadgen cannot check that the
    /// records were written
    #[arg(long, default_value = "all")]
    pub(crate) acks: Acks,
    /// Send this many records per second in total, regardless of how fast the broker responds (open loop). Latency is
    /// measured from each request's scheduled time, even if it is sent late. Without --rate, each connection sends as
    /// fast as --in-flight allows, and latency is measured from the send
    #[arg(short, long, value_name = "RECORDS/S", value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// How Produce requests are spaced over time to reach the record rate set by --rate
    #[arg(long, value_enum, default_value_t = Arrival::Uniform, requires = "rate")]
    pub(crate) arrival: Arrival,
    /// Number of Produce requests sent together in each burst, with --arrival burst
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub(crate) burst: u32,
    /// Compression codec
    #[arg(long, value_enum, default_value_t = Compression::None)]
    pub(crate) compression: Compression,
    /// Record contents
    #[arg(long, value_enum, default_value_t = Payload::Random)]
    pub(crate) payload: Payload,
    /// Give each record a key, chosen at random from N distinct keys. Compacted topics require keys. If compaction
    /// removes records, a later `loadgen consume` run reports them as missing
    #[arg(long, value_name = "N")]
    pub(crate) keys: Option<u64>,
    /// Begin each value with a zero byte and this schema id, for a topic that validates schema ids. The rest of the
    /// value does not follow the schema
    #[arg(long, value_name = "ID")]
    pub(crate) schema_id: Option<u32>,
    /// Use an idempotent producer on each connection
    #[arg(long)]
    pub(crate) idempotent: bool,
    /// Allow other producers to write to the same partitions. loadgen then checks only that the offsets of its records
    /// increase, not that they are consecutive
    #[arg(long)]
    pub(crate) shared: bool,
    /// Do not refuse or shorten a run whose records may not fit on the brokers' disks
    #[arg(long)]
    #[serde(skip)]
    pub(crate) ignore_free_space: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct ConsumeArgs {
    /// Position in each partition at which the consumer starts reading
    #[arg(long, value_enum, default_value_t = From::Earliest)]
    pub(crate) from: From,
    /// Stop consuming at the end offsets that the partitions had when loadgen started
    #[arg(long)]
    pub(crate) until_end: bool,
    /// Maximum size of a fetch response
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<i32>, default_value_t = 50 << 20)]
    pub(crate) max_bytes: i32,
    /// Maximum data per partition in a fetch response
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<i32>, default_value_t = 1 << 20)]
    pub(crate) partition_max_bytes: i32,
    /// Minimum amount of data that the broker waits for before responding to a fetch
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<i32>, default_value_t = 1)]
    pub(crate) min_bytes: i32,
    /// Maximum time that the broker delays a fetch response while waiting for --min-bytes of data
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 500)]
    pub(crate) max_wait_ms: i32,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum From {
    /// Start at the oldest available record
    Earliest,
    /// Read only records written after the run starts
    Latest,
}

/// Splits `NAME=VALUE`.
pub(crate) fn parse_assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("expected NAME=VALUE, found {text:?}"))?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_consistent() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }
}
