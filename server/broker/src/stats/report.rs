//! The JSON bodies of CorelogNodeStats (API key 2003), which reports the statistics of one broker.
//!
//! Counters are totals since the broker started, or since the connection opened. A client derives rates from two
//! reports. Unknown fields are ignored and missing ones get their defaults, so releases can be mixed.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// The most topics, and the most connections, that one report lists.
pub const MAX_REPORT_ROWS: usize = 5_000;

/// The request body.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatsRequest {
    /// The number of topics to list. Values above [`MAX_REPORT_ROWS`] are lowered.
    pub max_topics: usize,
    /// The number of connections to list. Values above [`MAX_REPORT_ROWS`] are lowered.
    pub max_clients: usize,
    /// Whether to read [`NodeStats::cpu_times`] from the kernel.
    pub with_cpu_times: bool,
}

/// The response body.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStats {
    /// The broker's id.
    pub node_id: i32,
    /// The release of Corelog.
    pub version: String,
    /// The kernel interface of the cores: `io_uring` or `epoll`.
    pub io_backend: String,
    /// The Unix time in milliseconds at which the broker began to serve. A change means that the counters were reset.
    pub start_time_ms: i64,
    /// The time of the report on the broker's monotonic clock, in milliseconds.
    pub clock_ms: u64,
    /// The shards in order, then any network cores, then the metadata core.
    pub cores: Vec<CoreReport>,
    /// The data directories in the configured order, then any separate journal directories.
    pub dirs: Vec<DirReport>,
    /// The filesystems that hold those directories.
    pub disks: Vec<DiskReport>,
    /// The topics with a replica on this broker that the caller may describe, highest recent traffic first.
    pub topics: Vec<TopicReport>,
    /// The number of further such topics.
    pub omitted_topics: usize,
    /// The latency of Produce requests.
    pub produce_latency: Latencies,
    /// The latency of Fetch and ShareFetch requests, including the wait for new records.
    pub fetch_latency: Latencies,
    /// The latency of all other requests.
    pub other_latency: Latencies,
    /// The authenticated client connections, highest recent traffic first.
    pub clients: Vec<ClientReport>,
    /// The number of further connections.
    pub omitted_clients: usize,
    /// The cores that did not answer in time. Their connections are missing.
    pub unresponsive_cores: Vec<usize>,
    /// The problems of the broker's storage.
    pub faults: StorageFaults,
    /// True if the node should vote in the controller quorum but cannot.
    pub is_vote_missing: bool,
    /// The memory for producer state on the fullest shard.
    pub producer_memory: ProducerMemoryReport,
    /// The consumers that wait for response memory, and those that hold it.
    pub fetch_memory: FetchMemoryReport,
    /// `None` unless the request asks for them and the kernel provides them.
    pub cpu_times: Option<CpuTimes>,
    /// The brokers with which this broker replicates.
    pub followers: Vec<FollowerReport>,
    /// The brokers of the cluster that the controller has found to be slow.
    pub slow_brokers: Vec<SlowBrokerReport>,
    /// The value in effect for each flag that affects performance, such as `--memory`.
    pub flags: BTreeMap<String, String>,
    /// The bytes that the broker can still store before `--max-disk` deletes records. `None` without that limit, or if
    /// they are unknown.
    pub free_bytes_below_max_disk: Option<u64>,
    /// The listeners that cannot admit token logins, because they have no usable OAuth signing key.
    pub listeners_without_signing_keys: Vec<String>,
    /// The certificates and the settings of token logins.
    pub security: SecurityReport,
}

/// The security settings that can make a working broker fail later, or differ from the other brokers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecurityReport {
    /// The Unix time in milliseconds at which the certificate of each TLS listener expires.
    pub certificate_expiries_ms: BTreeMap<String, i64>,
    /// The token claims from which the listeners read groups. `None` if no listener admits OAuth tokens.
    pub groups_claims: Option<Vec<String>>,
}

/// The kernel's account of the machine's CPU time. All times are in microseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuTimes {
    /// Equal for all processes that run on the same kernel, and thus share its CPUs.
    pub boot_id: String,
    /// The time of the measurement since the machine started. A busy broker may repeat its previous measurement.
    pub uptime_us: u64,
    /// The CPU time of all threads of the broker.
    pub process_us: u64,
    /// In the order of [`NodeStats::cores`]. Empty if the kernel has no scheduler statistics.
    pub threads: Vec<ThreadTimes>,
    /// All CPUs of the machine.
    pub cpus: Vec<CpuReport>,
    /// The limits of the broker's control group and its ancestors.
    pub quotas: Vec<CpuQuotaReport>,
}

/// The scheduler statistics of one core's thread.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThreadTimes {
    /// The time on a CPU, including busy-polling.
    pub running_us: u64,
    /// The time in which the thread had work but no CPU.
    pub waiting_us: u64,
}

/// The times of one CPU since the machine started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuReport {
    /// The number of the CPU.
    pub cpu: usize,
    /// True if a core of the broker may run on the CPU.
    pub is_used: bool,
    /// The time of all processes, without interrupts.
    pub programs_us: u64,
    /// The time without work, including waits for I/O.
    pub idle_us: u64,
    /// The time in which the CPU had work, but the hypervisor did not run it.
    pub stolen_us: u64,
}

/// The CPU limit of one control group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuQuotaReport {
    /// The limit in thousandths of a CPU.
    pub millicpus: u64,
    /// The scheduling periods in which the group had work.
    pub periods: u64,
    /// The periods in which the group used up its quota and was stopped.
    pub throttled_periods: u64,
}

/// The replication from this broker to another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FollowerReport {
    /// The follower's id.
    pub node_id: i32,
    /// The size of the batches sent to the follower.
    pub sent_bytes: u64,
    /// For each shard, the time in which a commit had waited more than 50 ms for the follower, in microseconds.
    pub waited_us: Vec<u64>,
}

/// The controller's verdict on one broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowBrokerReport {
    /// The slow broker's id.
    pub node_id: i32,
    /// `pauses`, `disk` or `network`.
    pub cause: String,
}

/// The memory that a shard uses for its recently active producers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProducerMemoryReport {
    /// The bytes in use.
    pub used_bytes: u64,
    /// The bytes at which only partitions with few producers admit new ones.
    pub capacity_bytes: u64,
    /// The partition with the most producers, such as `orders-3`. `None` if less than half of the capacity is in use,
    /// or if the caller may not describe the topic.
    pub largest_partition: Option<String>,
}

/// The consumers of a broker that compete for response memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FetchMemoryReport {
    /// The connections that have waited at least two seconds for the memory to read their records.
    pub starved_consumers: u64,
    /// The connections that have left a response with records unread for at least half a second.
    pub blocked_consumers: u64,
}

/// The problems of a broker's storage. The default is that there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StorageFaults {
    /// True if a shard rejects all produce requests, because its disks are full or have failed.
    pub rejects_writes: bool,
    /// True if a shard has stopped acknowledging records after an I/O error.
    pub has_disk_failure: bool,
    /// The data directories that reject records, because their filesystem is full.
    pub full_dirs: Vec<String>,
    /// The data directories that reject records because of `--max-disk`.
    pub dirs_at_max_disk: Vec<String>,
    /// True if `--max-disk` pauses the copying of a new replica to this broker.
    pub is_copy_paused: bool,
    /// How often the broker has begun the copy of a compacted partition again, since it started.
    pub restarted_copies: u64,
    /// The ranges of records with wrong checksums that no other replica could repair.
    pub corrupt_ranges: u64,
    /// The partitions whose uploads to the remote store fail or are frozen.
    pub stalled_uploads: u64,
    /// The share partitions whose dead letters cannot be written.
    pub stalled_dead_letters: u64,
}

/// The statistics of one core.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoreReport {
    /// The index of the core.
    pub core: usize,
    /// The CPU to which the core is pinned.
    pub cpu: Option<usize>,
    /// True if the core owns partitions.
    pub is_shard: bool,
    /// True if the core only serves connections. The core without either role is the metadata core.
    pub is_network: bool,
    /// The core's CPU time without busy-polling, in microseconds.
    pub busy_us: u64,
    /// When `busy_us` was measured, in microseconds on the broker's monotonic clock.
    pub measured_at_us: u64,
    /// An upper limit for the longest step of a task in the last minute, in microseconds.
    pub longest_task_us: u64,
    /// The replicas that the core owns.
    pub partitions: u64,
    /// The open client connections.
    pub connections: u64,
    /// The requests received from clients.
    pub requests: u64,
    /// The size of those requests.
    pub request_bytes: u64,
    /// The size of their responses.
    pub response_bytes: u64,
    /// The produced batches and shard requests that stayed on this core.
    pub routed_locally: u64,
    /// The produced batches and shard requests that went to another core.
    pub routed_remotely: u64,
    /// The size of the batches that the core has appended to its replicas, as a leader or a follower.
    pub appended_bytes: u64,
    /// The total time for which quotas have stopped the core's connections from being read, in microseconds.
    pub throttled_us: u64,
}

/// The statistics of one data or journal directory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirReport {
    /// The path as configured.
    pub path: String,
    /// The size of the filesystem. `None` for a journal directory, or if the measurement failed.
    pub capacity_bytes: Option<u64>,
    /// The space that is available to the broker. `None` if `capacity_bytes` is.
    pub free_bytes: Option<u64>,
    /// The record bytes of the replicas in this directory. `None` for a journal directory.
    pub used_bytes: Option<u64>,
    /// The time to write and flush the journals in this directory. `None` if it has no journal.
    pub flush_latency: Option<Latencies>,
}

/// The writes of all shards to one filesystem. A *durable write* is one for which producers wait.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskReport {
    /// A directory of the broker on this filesystem.
    pub path: String,
    /// The size of all writes of records, including those in the background.
    pub written_bytes: u64,
    /// The number of durable writes.
    pub durable_writes: u64,
    /// The size of the durable writes.
    pub durable_bytes: u64,
    /// The sum of the durations of the durable writes, in microseconds.
    pub durable_us: u64,
    /// The time that the same writes would take on an idle device, judged by its fastest writes, in microseconds.
    pub unloaded_us: u64,
    /// For each shard that uses the filesystem, the time in which it had a durable write in flight, in microseconds.
    pub busy_us: Vec<u64>,
    /// The durable writes per second at which the disk limits the broker. `None` unless it does so now.
    pub iops_limit: Option<u64>,
    /// The bytes per second at which the disk limits the broker, because most records go to a journal and then to a
    /// segment on it. `None` unless it does so now.
    pub writing_twice_limit: Option<u64>,
}

/// The statistics of one topic on one broker.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicReport {
    /// The topic name.
    pub name: String,
    /// The record bytes of the broker's replicas, without the remote tier.
    pub size_bytes: u64,
    /// The traffic of clients. Replication does not count.
    pub traffic: Traffic,
}

/// The traffic of clients to a topic. Bytes are those of the stored batches, so they are compressed if the batches are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// The records appended by producers. Retries that were recognized do not count.
    pub records_in: u64,
    /// The size of the batches of those records.
    pub bytes_in: u64,
    /// The records sent to consumers.
    pub records_out: u64,
    /// The size of the batches sent to consumers.
    pub bytes_out: u64,
    /// The produced batches that got an error.
    pub produce_errors: u64,
    /// The partitions of fetch responses that had an error.
    pub fetch_errors: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, more: Traffic) {
        self.records_in += more.records_in;
        self.bytes_in += more.bytes_in;
        self.records_out += more.records_out;
        self.bytes_out += more.bytes_out;
        self.produce_errors += more.produce_errors;
        self.fetch_errors += more.fetch_errors;
    }
}

/// One client connection. The client chooses its id and its software name, so treat them as untrusted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ClientReport {
    /// The core that serves the connection.
    pub core: usize,
    /// Identifies the connection within its core.
    pub connection_id: u64,
    /// `User:name`.
    pub principal: String,
    /// The client's IP address and port.
    pub address: String,
    /// The client id of the first request, possibly truncated.
    pub client_id: String,
    /// The name of the client library (KIP-511). Empty if the client has sent none.
    pub software_name: String,
    /// The version of the client library.
    pub software_version: String,
    /// The listener that accepted the connection.
    pub listener: String,
    /// The time since the connection was opened, in milliseconds.
    pub age_ms: u64,
    /// The requests received.
    pub requests: u64,
    /// The size of the requests.
    pub request_bytes: u64,
    /// The size of the responses.
    pub response_bytes: u64,
    /// The time for which quotas have stopped the connection from being read, in milliseconds.
    pub throttled_ms: u64,
}

/// A histogram of durations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Latencies {
    /// The upper bound of each bucket in microseconds, ascending.
    pub bounds_us: Vec<u64>,
    /// The samples in each bucket, not cumulative. One more entry at the end counts the longer samples.
    pub counts: Vec<u64>,
    /// The sum of all samples in microseconds.
    pub sum_us: u64,
}

impl Latencies {
    /// Returns the samples that were added after `earlier`, which must come from the same histogram.
    pub fn since(&self, earlier: &Latencies) -> Latencies {
        let counts = self.counts.iter().zip(&earlier.counts).map(|(now, then)| now.saturating_sub(*then)).collect();
        Latencies { bounds_us: self.bounds_us.clone(), counts, sum_us: self.sum_us.saturating_sub(earlier.sum_us) }
    }

    /// Returns the upper bound of the bucket that holds the quantile `share` (0 to 1), in microseconds, or `None`
    /// without samples. Samples beyond the last bound count as that bound.
    pub fn quantile_us(&self, share: f64) -> Option<u64> {
        let (rank, mut seen) = ((self.counts.iter().sum::<u64>() as f64 * share).ceil().max(1.0) as u64, 0);
        let bucket = self.counts.iter().position(|count| {
            seen += count;
            seen >= rank
        })?;
        self.bounds_us.get(bucket).or(self.bounds_us.last()).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_cover_only_the_new_samples() {
        let latencies = |counts: [u64; 3]| Latencies { bounds_us: vec![10, 20], counts: counts.into(), sum_us: 0 };
        let (earlier, now) = (latencies([1000, 0, 0]), latencies([1001, 98, 1]));
        assert_eq!(now.quantile_us(0.5), Some(10));
        assert_eq!([0.01, 0.5, 1.0].map(|share| now.since(&earlier).quantile_us(share)), [10, 20, 20].map(Some));
        assert_eq!(now.since(&now).quantile_us(0.99), None);
    }

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<NodeStatsRequest>("the request")
            .with::<NodeStats>("the response")
            .check("api-node-stats");
    }
}
