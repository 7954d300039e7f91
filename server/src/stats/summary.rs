//! The JSON bodies of CorelogSummary (API key 2005).
//!
//! Kafka's APIs describe every partition, which is too much for a page that refreshes every few seconds. This API
//! returns counts, single pages and recent history instead. The size of a response does not depend on the number of
//! partitions in the cluster, and a response covers only the topics and groups that the client may describe.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::report::Latencies;

/// The most topics or groups in a request or a response.
pub(crate) const MAX_ROWS: usize = 500;

/// The request body. Each variant names the type of its response.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SummaryRequest {
    /// [`Totals`].
    Totals,
    /// [`TopicPage`].
    Topics(TopicQuery),
    /// [`TopicUsage`] by name, for those of the named topics that have a replica here. Needs Describe on the cluster.
    TopicUsage(Vec<String>),
    /// The bytes in the remote tier by partition index, if there are any. Needs Describe on the cluster.
    RemoteBytes(String),
    /// The replicas that reassignments are adding to the named topics, by topic and partition index.
    AddingReplicas(Vec<String>),
    /// [`NodeUsage`]. Needs Describe on the cluster.
    Usage { with_cores: bool },
    /// The [`TrafficPoint`]s of this many seconds. Needs Describe on the cluster.
    Traffic { window_s: u32 },
    /// The [`LaggingGroup`]s that this broker coordinates, worst first.
    LaggingGroups { order: LagOrder, limit: usize },
    /// The [`LagPoint`]s of a group that this broker coordinates.
    LagHistory(String),
    /// The [`Event`]s after this time, oldest first. Needs Describe on the cluster.
    Events { after_ms: i64 },
}

/// Counts of partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PartitionCounts {
    pub partitions: usize,
    /// The partitions without a leader.
    pub leaderless: usize,
    /// The partitions with a replica outside the ISR, other than one that is being added.
    pub under_replicated: usize,
    /// The partitions whose ISR is too small to commit records.
    pub under_min_isr: usize,
}

impl PartitionCounts {
    pub(crate) fn is_healthy(&self) -> bool {
        self.leaderless + self.under_replicated + self.under_min_isr == 0
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub topics: usize,
    pub counts: PartitionCounts,
    /// By broker id.
    pub nodes: BTreeMap<i32, NodeTotals>,
    /// True if the client has Describe on the cluster.
    pub may_describe_cluster: bool,
    /// True if the broker enforces ACLs.
    pub has_authorizer: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct NodeTotals {
    pub leaders: usize,
    pub replicas: usize,
    /// False if the client may not describe the cluster.
    pub is_drained: bool,
}

/// The last [`Totals`] that a core has computed, and the conditions under which they hold.
#[derive(Debug)]
pub(crate) struct CachedTotals {
    pub metadata_offset: i64,
    /// The principal and the host of the client, if ACLs apply to it.
    pub subject: Option<(String, String)>,
    pub totals: Totals,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct TopicQuery {
    /// The page starts with the first name that is greater.
    pub after: String,
    /// Text that the names must contain, in either case.
    pub contains: String,
    pub only_unhealthy: bool,
    pub with_internal: bool,
    pub limit: usize,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct TopicPage {
    /// Sorted by name.
    pub topics: Vec<TopicRow>,
    pub has_more: bool,
    /// The number of topics on all pages.
    pub total: usize,
    /// True if the client has Describe on the cluster.
    pub may_describe_cluster: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TopicRow {
    pub name: String,
    pub is_internal: bool,
    /// The replication factor.
    pub replicas: usize,
    pub counts: PartitionCounts,
    /// Null without Describe on the cluster, or if no broker reports it.
    pub usage: Option<TopicUsage>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TopicUsage {
    /// The size of all replicas on the brokers' disks.
    pub disk_bytes: u64,
    /// The recent traffic of producers and consumers together.
    pub bytes_per_s: f64,
}

/// The load of a broker. Rates cover the last few seconds, and durations the last minute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeUsage {
    /// The release of Corelog.
    pub version: String,
    /// When the broker started, in milliseconds since the Unix epoch.
    pub start_time_ms: i64,
    pub rates: Rates,
    pub connections: u64,
    /// The load of the busiest core, from 0 to 1.
    pub max_busy_share: f64,
    /// The cores that have stopped running their tasks.
    pub stalled_cores: Vec<usize>,
    /// True if a shard rejects all produce requests, because its disks are full or failing.
    pub rejects_writes: bool,
    pub produce_latency: Latencies,
    pub stages: Vec<StageTime>,
    pub dirs: Vec<DirUsage>,
    /// The shards in order, then the metadata core. Empty in a list of nodes.
    pub cores: Vec<CoreUsage>,
}

/// The traffic of clients per second. Replication does not count.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Rates {
    /// The size of Produce requests.
    pub bytes_in_per_s: f64,
    /// The size of Fetch and ShareFetch responses.
    pub bytes_out_per_s: f64,
    pub records_in_per_s: f64,
    pub records_out_per_s: f64,
    pub requests_per_s: f64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CoreUsage {
    pub core: usize,
    /// The CPU to which the core is pinned.
    pub cpu: Option<usize>,
    /// False for the metadata core.
    pub is_shard: bool,
    /// From 0 to 1, without busy-polling. Null if the core has not measured it recently.
    pub busy_share: Option<f64>,
    /// An upper limit for the longest step of a task in the last minute.
    pub longest_task_us: u64,
    pub partitions: u64,
    pub connections: u64,
    pub requests_per_s: f64,
    pub bytes_in_per_s: f64,
    pub bytes_out_per_s: f64,
}

/// The time that requests spend in one stage. Quantiles are the upper bounds of histogram buckets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct StageTime {
    /// `receive`, `queue`, `append`, `flush` or `respond`.
    pub stage: String,
    pub samples: u64,
    pub mean_us: Option<u64>,
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
}

/// A data or journal directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DirUsage {
    pub path: String,
    /// The size of the filesystem. Null for a journal directory, or if the measurement failed.
    pub capacity_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    /// The record bytes of the replicas in this directory. Null for a journal directory.
    pub used_bytes: Option<u64>,
    /// The time to write and flush the journals in this directory. Null if there was no flush.
    pub flush_p99_us: Option<u64>,
}

/// The traffic in the interval that begins at `time_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TrafficPoint {
    pub time_ms: i64,
    pub bytes_in_per_s: u64,
    pub bytes_out_per_s: u64,
    /// The highest 99th percentile of the produce latency that a broker had in two seconds. Null without requests.
    pub produce_p99_us: Option<u64>,
}

/// The measure by which lags are compared.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LagOrder {
    #[default]
    Records,
    Age,
}

impl LagOrder {
    /// Returns the measure of a lag of `records` records, the oldest of which has the age `age_ms`.
    pub(crate) fn measure(self, records: u64, age_ms: u64) -> u64 {
        match self {
            LagOrder::Records => records,
            LagOrder::Age => age_ms,
        }
    }
}

/// A group that was behind when its coordinator last measured it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LaggingGroup {
    pub name: String,
    pub state: String,
    pub members: usize,
    /// In records.
    pub lag: u64,
    /// The age of the oldest unconsumed record.
    pub age_ms: u64,
}

/// A group's lag at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LagPoint {
    pub time_ms: i64,
    /// In records.
    pub lag: u64,
    /// The age of the oldest unconsumed record.
    pub age_ms: u64,
}

/// A change of the cluster, as the responding node has logged it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Event {
    /// In milliseconds since the Unix epoch. It increases with each event.
    pub time_ms: i64,
    /// True for a failure.
    pub is_warning: bool,
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine::link::golden::JsonSamples::default()
            .with::<SummaryRequest>("the requests")
            .with::<Totals>("the response to totals")
            .with::<TopicPage>("the response to topics")
            .with::<BTreeMap<String, TopicUsage>>("the response to topic_usage")
            .with::<NodeUsage>("the response to usage")
            .with::<Vec<TrafficPoint>>("the response to traffic")
            .with::<Vec<LaggingGroup>>("the response to lagging_groups")
            .with::<Vec<LagPoint>>("the response to lag_history")
            .with::<Vec<Event>>("the response to events")
            .check("api-summary");
    }
}
