//! Parses and validates the command line of `loadgen produce` and `loadgen consume`.
//!
//! Invariant: after [`Cli::validate`], every number is in range and no two options conflict.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};
use engine::record::Codec;
use engine::record::batch::HEADER_SIZE;
use serde::Serialize;

use crate::payload::{self, Filler};

/// Maximum number of connections in a load test.
const MAX_CONNECTIONS: usize = 10_000;
/// Maximum number of in-flight requests per connection.
const MAX_IN_FLIGHT: usize = 10_000;
/// Maximum in-flight requests for an idempotent producer. Brokers remember only this many batches for deduplication.
const MAX_IDEMPOTENT_IN_FLIGHT: usize = 5;
/// Maximum size of a record or batch in bytes. Brokers normally have a much lower limit (`message.max.bytes`).
const MAX_BATCH_BYTES: usize = 64 << 20;
/// Maximum duration of a load test, in seconds.
const MAX_SECONDS: f64 = 30.0 * 86_400.0;

const EXAMPLES: &str = "Examples:
  Maximum throughput with 1 KiB records in 64 KiB batches over 4 connections, for 10 s after 2 s of warm-up:
    loadgen produce --bootstrap localhost:9092 --topic t --create 6 --duration 10 --warmup 2

  Latency at a fixed rate (open loop), with 50,000 records/s arriving at random and 10 records per request:
    loadgen produce --bootstrap localhost:9092 --topic t --rate 50000 --arrival poisson --batch-records 10

  Read and verify all existing records, then stop:
    loadgen consume --bootstrap localhost:9092 --topic t --from earliest --until-end

  Also measure the broker's CPU time per GB, and write a report and a histogram:
    loadgen produce ... --broker-pid 4242 --json run.json --hgrm run.hgrm

loadgen prints FAILED and exits with status 1 if an acknowledgement or record is wrong, if a sequence has a gap, or if
the broker does not keep up with --rate. To also detect records missing at the end of a partition, consume with
--until-end --records N, where N is the number of acknowledged records.";

/// Load generator for any Kafka broker.
///
/// Each record carries its producer, sequence number, scheduled send time and a checksum. loadgen verifies every
/// acknowledgement and every record it reads, and reports throughput and latency.
#[derive(Debug, Parser)]
#[command(name = "loadgen", version, after_help = EXAMPLES, after_long_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write records: at a fixed rate (open loop, --rate), or as fast as the broker acknowledges
    Produce(ProduceArgs),
    /// Read and verify records written by `loadgen produce`
    Consume(ConsumeArgs),
}

/// Options shared by `produce` and `consume`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Common {
    /// Address of any broker in the cluster
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) bootstrap: String,
    /// Connect with TLS, trusting the CA certificates in this PEM file. Broker certificates must be valid for the
    /// --bootstrap host
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_ca: Option<std::path::PathBuf>,
    /// Topic to write to or read from
    #[arg(long)]
    pub(crate) topic: String,
    /// Partitions to use, such as 0-5,7 [default: all]
    #[arg(long, value_name = "LIST")]
    pub(crate) partitions: Option<IndexList>,
    /// Total number of TCP connections. Each broker's partitions are divided among the connections to that broker
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub(crate) connections: usize,
    /// CPUs to run on, such as 0,2-3, with one thread pinned to each [default: one unpinned thread]
    #[arg(long, value_name = "LIST")]
    pub(crate) cores: Option<IndexList>,
    /// How long an idle thread busy-polls before sleeping. Improves timing precision at the cost of CPU time
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0)]
    pub(crate) spin_us: u64,
    /// How long to produce or consume while measuring, excluding warm-up
    #[arg(long, value_name = "SECONDS")]
    pub(crate) duration: Option<f64>,
    /// Warm-up time: how long to produce or consume before the measurement starts
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0)]
    pub(crate) warmup: f64,
    /// Stop after this many records, including warm-up. When producing, the count is rounded up to whole requests
    #[arg(long, value_name = "N")]
    pub(crate) records: Option<u64>,
    /// Random seed for arrival times and payloads. The same seed gives the same schedule and payload bytes
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Process id of a broker on this machine. loadgen reports the CPU time that this broker uses per GB and per
    /// million records
    #[arg(long, value_name = "PID")]
    pub(crate) broker_pid: Option<u32>,
    /// Write a JSON report with the command, machine details, summary and per-second results
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write the latency distribution in HdrHistogram text format, in milliseconds
    #[arg(long, value_name = "FILE")]
    pub(crate) hgrm: Option<PathBuf>,
    /// Do not print a progress line every second
    #[arg(long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct ProduceArgs {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: Common,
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
    #[arg(long, value_name = "BYTES", default_value_t = 1024)]
    pub(crate) record_bytes: usize,
    /// Number of records per batch
    #[arg(long, value_name = "N", conflicts_with_all = ["batch_bytes", "records_per_request"])]
    pub(crate) batch_records: Option<usize>,
    /// Target size of each record batch. A batch always holds at least one record [default: 65536]
    #[arg(long, value_name = "BYTES", conflicts_with = "records_per_request")]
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
    #[arg(long, value_name = "RECORDS/S")]
    pub(crate) rate: Option<f64>,
    /// How Produce requests are spaced over time to reach the record rate set by --rate
    #[arg(long, value_enum, default_value_t = Arrival::Uniform, requires = "rate")]
    pub(crate) arrival: Arrival,
    /// Number of Produce requests sent together in each burst, with --arrival burst
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub(crate) burst: u32,
    /// Compression codec: none, gzip, snappy, lz4 or zstd
    #[arg(long, default_value = "none", value_parser = parse_codec)]
    #[serde(serialize_with = "codec_name")]
    pub(crate) compression: Codec,
    /// Record contents: random is incompressible, text compresses about 3:1, and zeros compresses almost completely
    #[arg(long, value_enum, default_value_t = Filler::Random)]
    pub(crate) payload: Filler,
    /// Give each record a key, chosen at random from N distinct keys. Compacted topics require keys. If compaction
    /// removes records, a later `loadgen consume` run reports them as missing
    #[arg(long, value_name = "N")]
    pub(crate) keys: Option<u64>,
    /// Use an idempotent producer on each connection
    #[arg(long)]
    pub(crate) idempotent: bool,
    /// Allow other producers to write to the same partitions. loadgen then checks only that the offsets of its records
    /// increase, not that they are consecutive
    #[arg(long)]
    pub(crate) shared: bool,
    /// Fail the run if an acknowledgement of a Produce request takes longer than this timeout
    #[arg(long, value_name = "SECONDS", default_value_t = 30.0)]
    pub(crate) ack_timeout: f64,
}

#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: Common,
    /// Position in each partition at which the consumer starts reading
    #[arg(long, value_enum, default_value_t = From::Earliest)]
    pub(crate) from: From,
    /// Stop consuming at the end offsets that the partitions had when loadgen started
    #[arg(long)]
    pub(crate) until_end: bool,
    /// Maximum size of a fetch response
    #[arg(long, value_name = "BYTES", default_value_t = 4 << 20)]
    pub(crate) max_bytes: i32,
    /// Maximum data per partition in a fetch response
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20)]
    pub(crate) partition_max_bytes: i32,
    /// Minimum amount of data that the broker waits for before responding to a fetch
    #[arg(long, value_name = "BYTES", default_value_t = 1)]
    pub(crate) min_bytes: i32,
    /// Maximum time that the broker delays a fetch response while waiting for --min-bytes of data
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 500)]
    pub(crate) max_wait_ms: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Arrival {
    /// Evenly spaced requests
    Uniform,
    /// Independent, random request times
    Poisson,
    /// Bursts of --burst requests, separated by pauses
    Burst,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum From {
    /// Start at the oldest available record
    Earliest,
    /// Read only records written after the run starts
    Latest,
}

/// `acks` of a Produce request: -1, 0 or 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Acks(pub(crate) i16);

impl FromStr for Acks {
    type Err = String;

    fn from_str(text: &str) -> Result<Acks, String> {
        match text {
            "all" | "-1" => Ok(Acks(-1)),
            "1" => Ok(Acks(1)),
            "0" => Ok(Acks(0)),
            _ => Err("expected all, 1 or 0 as the acks value".into()),
        }
    }
}

fn parse_codec(text: &str) -> Result<Codec, String> {
    let known = || Codec::ALL.map(Codec::name).join(", ");
    Codec::ALL.into_iter().find(|codec| codec.name() == text).ok_or_else(|| format!("choose one of {}", known()))
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn codec_name<S: serde::Serializer>(codec: &Codec, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(codec.name())
}

/// A sorted, deduplicated list of indexes, parsed from numbers and ranges such as `0-5,7`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct IndexList(pub(crate) Vec<usize>);

impl FromStr for IndexList {
    type Err = String;

    fn from_str(text: &str) -> Result<IndexList, String> {
        let number = |text: &str| text.trim().parse::<usize>().map_err(|_| format!("{text:?} is not a number"));
        let mut indexes = Vec::new();
        for part in text.split(',') {
            let (first, last) = match part.split_once('-') {
                Some((first, last)) => (number(first)?, number(last)?),
                None => (number(part)?, number(part)?),
            };
            if first > last || last - first > 1 << 20 {
                return Err(format!(
                    "invalid range {part:?}; expected FIRST-LAST, such as 0-5, with LAST between FIRST and FIRST + \
                     1048576"
                ));
            }
            indexes.extend(first..=last);
        }
        indexes.sort_unstable();
        indexes.dedup();
        Ok(IndexList(indexes))
    }
}

impl Cli {
    /// Checks the value ranges and option combinations that clap cannot.
    pub(crate) fn validate(&self) -> Result<()> {
        match &self.command {
            Command::Produce(args) => args.validate(),
            Command::Consume(args) => args.validate(),
        }
    }
}

impl Common {
    fn validate(&self) -> Result<()> {
        ensure!(
            (1..=MAX_CONNECTIONS).contains(&self.connections),
            "--connections must be between 1 and {MAX_CONNECTIONS}"
        );
        ensure!((0.0..=MAX_SECONDS).contains(&self.warmup), "--warmup must be between 0 and {MAX_SECONDS} seconds");
        if let Some(duration) = self.duration {
            ensure!(
                duration > 0.0 && duration <= MAX_SECONDS,
                "--duration must be above 0 and at most {MAX_SECONDS} seconds"
            );
        }
        ensure!(self.records != Some(0), "--records must be at least 1");
        Ok(())
    }

    /// Resolves the address of the bootstrap broker.
    pub(crate) fn bootstrap_address(&self) -> Result<SocketAddr> {
        resolve(&self.bootstrap)
    }

    /// Returns how long the load test measures after its warm-up. This is `--duration`, or the longest allowed duration
    /// if that option is not set.
    pub(crate) fn measured(&self) -> Duration {
        Duration::from_secs_f64(self.duration.unwrap_or(MAX_SECONDS))
    }

    /// Returns the warm-up duration.
    pub(crate) fn warmup(&self) -> Duration {
        Duration::from_secs_f64(self.warmup)
    }
}

/// Resolves `HOST:PORT` to one address, preferring IPv4.
pub(crate) fn resolve(name: &str) -> Result<SocketAddr> {
    let mut addresses: Vec<_> = name
        .to_socket_addrs()
        .with_context(|| format!("cannot resolve broker address {name:?} (expected HOST:PORT)"))?
        .collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses.first().copied().with_context(|| format!("broker address {name:?} resolves to no address"))
}

impl ProduceArgs {
    fn validate(&self) -> Result<()> {
        self.common.validate()?;
        if self.common.duration.is_none() && self.common.records.is_none() {
            bail!("specify when to stop: --duration or --records");
        }
        ensure!(self.record_bytes >= payload::STAMP_BYTES, "--record-bytes must be at least {}", payload::STAMP_BYTES);
        ensure!(self.record_bytes <= MAX_BATCH_BYTES, "--record-bytes must be at most {MAX_BATCH_BYTES}");
        ensure!(self.partitions_per_request >= 1, "--partitions-per-request must be at least 1");
        ensure!((1..=MAX_IN_FLIGHT).contains(&self.in_flight), "--in-flight must be between 1 and {MAX_IN_FLIGHT}");
        ensure!(self.burst >= 1, "--burst must be at least 1");
        ensure!(self.keys != Some(0), "--keys must be at least 1");
        ensure!(self.rate.is_none_or(|rate| rate > 0.0 && rate.is_finite()), "--rate must be above 0");
        ensure!(self.create.is_none_or(|partitions| partitions > 0), "--create needs a partition count of at least 1");
        ensure!(
            self.ack_timeout > 0.0 && self.ack_timeout <= MAX_SECONDS,
            "--ack-timeout must be above 0 and at most 30 days"
        );
        if let Some(records) = self.records_per_request {
            let even = records >= 1 && records.is_multiple_of(self.partitions_per_request);
            ensure!(even, "--records-per-request must be a positive multiple of --partitions-per-request");
        }
        if self.idempotent {
            ensure!(
                self.in_flight <= MAX_IDEMPOTENT_IN_FLIGHT,
                "with --idempotent, --in-flight must be at most {MAX_IDEMPOTENT_IN_FLIGHT}"
            );
            ensure!(self.acks == Acks(-1), "--idempotent needs --acks all");
        }
        for config in &self.topic_config {
            ensure!(config.contains('='), "--topic-config {config:?} is not NAME=VALUE");
        }
        let records = self.records_per_batch();
        ensure!(records >= 1, "a batch must hold at least one record");
        ensure!(
            records.saturating_mul(self.record_bytes) <= MAX_BATCH_BYTES,
            "a batch must not exceed {MAX_BATCH_BYTES} bytes"
        );
        Ok(())
    }

    /// Returns the number of records per batch, from whichever batch size option is set.
    pub(crate) fn records_per_batch(&self) -> usize {
        if let Some(records) = self.batch_records {
            return records;
        }
        if let Some(records) = self.records_per_request {
            return records / self.partitions_per_request;
        }
        let bytes = self.batch_bytes.unwrap_or(64 << 10);
        let key_bytes = self.keys.map_or(0, |_| payload::KEY_BYTES);
        payload::records_that_fit(bytes.saturating_sub(HEADER_SIZE), key_bytes, self.record_bytes).max(1)
    }

    /// Returns the number of records per request, across all its batches.
    pub(crate) fn records_in_request(&self) -> usize {
        self.records_per_batch() * self.partitions_per_request
    }
}

impl ConsumeArgs {
    fn validate(&self) -> Result<()> {
        self.common.validate()?;
        let endless = self.common.duration.is_none() && self.common.records.is_none() && !self.until_end;
        ensure!(!endless, "specify when to stop: --duration, --records or --until-end");
        ensure!(
            self.max_bytes > 0 && self.partition_max_bytes > 0,
            "--max-bytes and --partition-max-bytes must be above 0"
        );
        ensure!(self.min_bytes >= 0 && self.max_wait_ms >= 0, "--min-bytes and --max-wait-ms must not be negative");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn produce(options: &str) -> Result<ProduceArgs> {
        let words = "loadgen produce --bootstrap 127.0.0.1:9092 --topic t".split(' ').chain(options.split_whitespace());
        let cli = Cli::try_parse_from(words)?;
        cli.validate()?;
        match cli.command {
            Command::Produce(args) => Ok(args),
            Command::Consume(_) => unreachable!("the command line uses the produce subcommand"),
        }
    }

    #[test]
    fn lists_are_numbers_and_ranges() {
        assert_eq!("7,0-2,1".parse(), Ok(IndexList(vec![0, 1, 2, 7])));
        for wrong in ["", "3-1", "a", "1,", "-2"] {
            assert!(wrong.parse::<IndexList>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn batch_size_follows_the_options() {
        assert_eq!(produce("--duration 1 --batch-records 3").unwrap().records_per_batch(), 3);
        let args = produce("--duration 1 --records-per-request 6 --partitions-per-request 2").unwrap();
        assert_eq!((args.records_per_batch(), args.records_in_request()), (3, 6));
        let args = produce("--duration 1 --record-bytes 1024 --batch-bytes 65536").unwrap();
        assert_eq!(args.records_per_batch(), 63, "64 KiB hold 63 records of 1 KiB with their framing");
    }

    #[test]
    fn invalid_options_are_rejected() {
        for wrong in [
            "",
            "--duration 0",
            "--records 0",
            "--duration 1 --batch-records 2 --batch-bytes 100",
            "--duration 1 --records-per-request 3 --partitions-per-request 2",
            "--duration 1 --idempotent --in-flight 6",
            "--duration 1 --idempotent --acks 1",
            "--duration 1 --record-bytes 31",
            "--duration 1 --keys 0",
            "--duration 1 --arrival poisson",
            "--duration 1 --acks 2",
        ] {
            assert!(produce(wrong).is_err(), "{wrong:?}");
        }
    }
}
