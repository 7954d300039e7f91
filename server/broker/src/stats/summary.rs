//! The JSON bodies of CorelogSummary (API key 2005).
//!
//! Kafka's APIs describe every partition, which is too much for a page that refreshes every few seconds. This API
//! returns counts, single pages and recent history instead. The size of a response does not depend on the number of
//! partitions in the cluster, and a response covers only the topics and groups that the client may describe.

use std::collections::BTreeMap;

use engine_metadata::acls::UserGroups;
use engine_metadata::slow_nodes::{SlowNode, Treatment};
use serde::{Deserialize, Serialize};

use super::report::{Latencies, StorageFaults};

/// The most topics or groups in a request or a response.
pub const MAX_ROWS: usize = 500;

/// The request body. Each variant names the type of its response.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SummaryRequest {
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
    Usage {
        /// True to include the load of each core.
        with_cores: bool,
    },
    /// The [`TrafficPoint`]s of this many seconds. Needs Describe on the cluster.
    Traffic {
        /// The length of the window, which ends now.
        window_s: u32,
    },
    /// The [`LaggingGroup`]s that this broker coordinates, worst first.
    LaggingGroups {
        /// The measure of the lag.
        order: LagOrder,
        /// The most groups in the response.
        limit: usize,
    },
    /// The groups that this broker coordinates and that read a topic, as [`LaggingGroup`]s with their lag in it.
    TopicGroups {
        /// The name of the topic.
        topic: String,
        /// The most groups in the response, which has those with the highest lag.
        limit: usize,
    },
    /// The [`LagPoint`]s of a group that this broker coordinates.
    LagHistory(String),
    /// The [`Event`]s after this time, oldest first. Needs Describe on the cluster.
    Events {
        /// In milliseconds since the Unix epoch.
        after_ms: i64,
    },
    /// [`NodeConditions`]. Needs Describe on the cluster.
    Conditions,
    /// [`Durability`] by name, for those of the named topics on which the client has DescribeConfigs.
    Durability(Vec<String>),
    /// The [`Marks`] of each of these partitions, in their order.
    Marks(Vec<(String, i32)>),
    /// The indexes of the partitions whose remote tier is frozen, by topic. A broker may not know this request.
    Frozen,
    /// [`ClientIdentity`]. A broker may not know this request.
    Identity,
}

/// The identity that a broker has given to the client's connection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientIdentity {
    /// Such as `User:ada`.
    pub principal: String,
    /// The groups in the client's OAuth token, without `Group:`.
    pub groups: UserGroups,
    /// True if the broker reads the groups of OAuth tokens. Otherwise none of its clients has groups.
    pub reads_groups: bool,
}

/// When a topic acknowledges records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Durability {
    /// True if the topic acknowledges records before their flush.
    pub is_relaxed: bool,
    /// True if the topic has `durability=relaxed` without effect: it has `flush.messages=1`, or stores Corelog's state.
    pub is_overridden: bool,
    /// True if `durability=relaxed` has ever been set at level 3. Otherwise `acks=all` with followers waits for the
    /// flush even on a relaxed topic.
    pub allows_receipts: bool,
    /// Always false.
    pub needs_upgrade: bool,
    /// True if `default.topic.durability` would make the topic relaxed if it were created now.
    pub is_relaxed_by_default: bool,
}

impl Durability {
    /// Returns true for a relaxed topic on which `acks=all` with followers still waits for the flush.
    pub fn is_partly_relaxed(&self) -> bool {
        self.is_relaxed && !self.allows_receipts
    }
}

/// The state of the election of a partition without a leader. Empty for a partition that the client may not describe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Marks {
    /// True if the restart of a replica gives it a mark; see [`Durability::allows_receipts`].
    pub allows_receipts: bool,
    /// The offset at which the log of each marked replica ended after its restart, by broker id.
    pub offsets: BTreeMap<i32, i64>,
    /// `None` if the broker does not report it.
    pub election: Option<Election>,
}

/// The controller's knowledge of the logs of a partition without a leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Election {
    /// True if the replicas report their logs, which they do from level 4.
    pub compares_logs: bool,
    /// The end of each replica's log, by broker id. `None` for a replica that has not reported.
    pub log_ends: BTreeMap<i32, Option<LogEnd>>,
    /// The ISR. Kafka's APIs show it as empty if all its members are fenced.
    pub isr: Vec<i32>,
    /// The replica that an unclean election would take now.
    pub unclean_winner: Option<i32>,
    /// True if the partition has had no leader since `force-standalone`, so its logs may be newer than its metadata.
    pub is_restored: bool,
    /// True if the last leader was replaced without a handover, and the controller waits for the reports.
    pub is_forced: bool,
    /// True if the last leader may have acknowledged records with `acks=1` that are missing on the eligible leader
    /// replicas.
    pub has_stale_elr: bool,
}

/// The end of a replica's log. The newer of two logs compares as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct LogEnd {
    /// The leader epoch of the last record, or -1 if the log has had none.
    pub last_epoch: i32,
    /// The offset after the last record.
    pub end_offset: i64,
}

/// Counts of partitions. A partition counts only under its worst condition: leaderless, then under min ISR.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct PartitionCounts {
    /// All partitions.
    pub partitions: usize,
    /// The partitions without a leader.
    pub leaderless: usize,
    /// The partitions with a replica outside the ISR, other than one that is being added.
    pub under_replicated: usize,
    /// The partitions whose ISR is too small to commit records.
    pub under_min_isr: usize,
}

impl PartitionCounts {
    /// Returns true if every partition has a leader and all its replicas in sync.
    pub fn is_healthy(&self) -> bool {
        self.leaderless + self.under_replicated + self.under_min_isr == 0
    }
}

/// The counts of the topics and partitions that the client may describe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Totals {
    /// The number of topics, without the internal topics and that of the schema registry.
    pub topics: usize,
    /// The partitions of the topics that `topics` omits.
    #[serde(default)]
    pub internal_partitions: usize,
    /// The partitions of all topics.
    pub counts: PartitionCounts,
    /// By broker id.
    pub nodes: BTreeMap<i32, NodeTotals>,
    /// True if the client has Describe on the cluster.
    pub may_describe_cluster: bool,
    /// True if the broker enforces ACLs.
    pub has_authorizer: bool,
    /// The ids of the quorum's voters in the broker's metadata. Empty if the client may not describe the cluster.
    #[serde(default)]
    pub voters: Vec<i32>,
}

/// The part of the [`Totals`] that one broker has.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct NodeTotals {
    /// The partitions that the broker leads.
    pub leaders: usize,
    /// The replicas on the broker.
    pub replicas: usize,
    /// False if the client may not describe the cluster.
    pub is_drained: bool,
    /// The replicas on the broker that are outside their ISR, without those that a reassignment is adding.
    #[serde(default)]
    pub out_of_sync: usize,
}

/// One broker's view of the running brokers that an ISR cannot count on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeConditions {
    /// The offset of the responding broker's metadata.
    pub metadata_offset: i64,
    /// The brokers that are slow or degraded, by id.
    pub slow: BTreeMap<i32, Slowness>,
    /// The brokers that are drained.
    pub drained: Vec<i32>,
    /// The brokers that are about to stop.
    pub stopping: Vec<i32>,
    /// The first handovers of each leader, in the topics that the client may describe.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub handovers: Vec<Handover>,
}

/// A planned change of a partition's leader that has not completed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The broker that leads the partition.
    pub leader: i32,
    /// The broker that will lead the partition.
    pub successor: i32,
    /// The ISR members for which the leader's handovers wait. Only the leader knows them.
    pub waits_for: Vec<i32>,
    /// True if the leader may keep the partition, as in a preferred election.
    pub is_optional: bool,
    /// True if the ISR would fall below its minimum size without the members in `waits_for`.
    pub needs_awaited: bool,
}

/// The state of a broker that the controller finds slow, or that an operator has taken out of its ISRs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Slowness {
    /// `disk`, `network` or `pauses`. Null if the controller does not find the broker slow.
    pub cause: Option<String>,
    /// True if the broker stays out of every ISR that can spare it.
    pub is_degraded: bool,
    /// True if an operator has degraded the broker with `corelog node drain --leave-isr`.
    pub is_manual: bool,
    /// Always false.
    pub needs_upgrade: bool,
    /// Sentences on the evidence, and on why the broker is or is not degraded.
    pub details: Vec<String>,
    /// For how much longer the broker must work normally to count as recovered. Null without recent measurements.
    pub recovers_in_ms: Option<u64>,
}

impl From<&SlowNode> for Slowness {
    fn from(node: &SlowNode) -> Slowness {
        // Every clause begins with an ASCII letter.
        let sentence = |clause: String| format!("{}{}.", clause[..1].to_ascii_uppercase(), &clause[1..]);
        Slowness {
            cause: node.cause.map(|cause| cause.name().to_owned()),
            is_degraded: node.treatment.is_degraded(),
            is_manual: node.treatment == Treatment::LeavesIsr,
            needs_upgrade: false,
            details: node.evidence().into_iter().chain([node.treatment.clause()]).map(sentence).collect(),
            recovers_in_ms: node.verdict.as_ref().map(|it| it.recovers_in.as_millis() as u64),
        }
    }
}

impl Slowness {
    /// Returns a phrase such as `slow (disk) and degraded`.
    pub fn phrase(&self) -> String {
        match &self.cause {
            None => "drained with --leave-isr".to_owned(),
            Some(cause) if self.is_degraded => format!("slow ({cause}) and degraded"),
            Some(cause) => format!("slow ({cause}), but not degraded"),
        }
    }
}

/// The last [`Totals`] that a core has computed, and the conditions under which they hold.
#[derive(Debug)]
pub(crate) struct CachedTotals {
    pub metadata_offset: i64,
    /// The principal, the host and the groups of the client, if ACLs apply to it.
    pub subject: Option<(String, String, UserGroups)>,
    pub totals: Totals,
}

/// Selects one page of topics.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicQuery {
    /// The page starts with the first name that is greater.
    pub after: String,
    /// Text that the names must contain, in either case.
    pub contains: String,
    /// True to list only the topics with a leaderless or under-replicated partition.
    pub only_unhealthy: bool,
    /// True to list the internal topics too.
    pub with_internal: bool,
    /// The most topics on the page.
    pub limit: usize,
}

/// The response to a [`TopicQuery`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicPage {
    /// Sorted by name.
    pub topics: Vec<TopicRow>,
    /// True if a further page follows.
    pub has_more: bool,
    /// The number of topics on all pages.
    pub total: usize,
    /// True if the client has Describe on the cluster.
    pub may_describe_cluster: bool,
}

/// A topic in a list.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct TopicRow {
    /// The topic's name.
    pub name: String,
    /// True if a coordinator stores its state in the topic.
    pub is_internal: bool,
    /// The replication factor.
    pub replicas: usize,
    /// The topic's partitions.
    pub counts: PartitionCounts,
    /// Null without Describe on the cluster, or if no broker reports it.
    pub usage: Option<TopicUsage>,
}

/// The size and the traffic of a topic.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct TopicUsage {
    /// The size of all replicas on the brokers' disks.
    pub disk_bytes: u64,
    /// The recent traffic of producers and consumers together.
    pub bytes_per_s: f64,
    /// The recent traffic of producers.
    pub bytes_in_per_s: f64,
    /// The records of that traffic.
    pub records_in_per_s: f64,
    /// The recent traffic of consumers.
    pub bytes_out_per_s: f64,
}

/// The load of a broker. Rates cover the last few seconds, and durations the last minute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct NodeUsage {
    /// The release of Corelog.
    pub version: String,
    /// The kernel interface that the broker uses for I/O: `io_uring` or `epoll`.
    pub io_backend: String,
    /// When the broker started, in milliseconds since the Unix epoch.
    pub start_time_ms: i64,
    /// The traffic of the broker's clients.
    pub rates: Rates,
    /// The open client connections.
    pub connections: u64,
    /// The load of the busiest core, from 0 to 1.
    pub max_busy_share: f64,
    /// The cores that have stopped running their tasks.
    pub stalled_cores: Vec<usize>,
    /// The problems of the broker's storage.
    pub faults: StorageFaults,
    /// The latency of Produce requests.
    pub produce_latency: Latencies,
    /// The time that Produce requests spend in each stage.
    pub stages: Vec<StageTime>,
    /// The data and journal directories.
    pub dirs: Vec<DirUsage>,
    /// The shards in order, then the metadata core. Empty in a list of nodes.
    pub cores: Vec<CoreUsage>,
    /// The value in effect for each flag that affects performance, such as `--memory`.
    #[serde(default)]
    pub flags: BTreeMap<String, String>,
    /// Null if the kernel does not report it.
    #[serde(default)]
    pub memory: Option<MemoryUsage>,
}

/// The memory of a broker's process.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct MemoryUsage {
    /// The resident memory, including the cache of recent records.
    pub resident_bytes: u64,
    /// The memory budget (`--memory`).
    pub limit_bytes: u64,
}

/// The traffic of clients per second. Replication does not count.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct Rates {
    /// The size of Produce requests.
    pub bytes_in_per_s: f64,
    /// The size of Fetch and ShareFetch responses.
    pub bytes_out_per_s: f64,
    /// The produced records.
    pub records_in_per_s: f64,
    /// The fetched records.
    pub records_out_per_s: f64,
    /// The requests of all APIs.
    pub requests_per_s: f64,
}

/// The load of one core.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct CoreUsage {
    /// The core's index.
    pub core: usize,
    /// The CPU to which the core is pinned.
    pub cpu: Option<usize>,
    /// True if the core owns partitions.
    pub is_shard: bool,
    /// True if the core only serves connections. The core without either role is the metadata core.
    #[serde(default)]
    pub is_network: bool,
    /// From 0 to 1, without busy-polling. Null if the core has not measured it recently.
    pub busy_share: Option<f64>,
    /// An upper limit for the longest step of a task in the last minute.
    pub longest_task_us: u64,
    /// The replicas that the core owns.
    pub partitions: u64,
    /// The open client connections.
    pub connections: u64,
    /// The requests of all APIs.
    pub requests_per_s: f64,
    /// The size of requests.
    pub bytes_in_per_s: f64,
    /// The size of responses.
    pub bytes_out_per_s: f64,
}

/// The time that requests spend in one stage. Quantiles are the upper bounds of histogram buckets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct StageTime {
    /// `receive`, `queue`, `append`, `flush` or `respond`.
    pub stage: String,
    /// The number of measurements.
    pub samples: u64,
    /// The mean time. Null without samples.
    pub mean_us: Option<u64>,
    /// The median time. Null without samples.
    pub p50_us: Option<u64>,
    /// The 99th percentile of the time. Null without samples.
    pub p99_us: Option<u64>,
}

/// A data or journal directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct DirUsage {
    /// The directory's path on the broker.
    pub path: String,
    /// The size of the filesystem. Null for a journal directory, or if the measurement failed.
    pub capacity_bytes: Option<u64>,
    /// The free space of the filesystem. Null if the size is.
    pub free_bytes: Option<u64>,
    /// The record bytes of the replicas in this directory. Null for a journal directory.
    pub used_bytes: Option<u64>,
    /// The time to write and flush the journals in this directory. Null if there was no flush.
    pub flush_p99_us: Option<u64>,
}

/// The traffic in the interval that begins at `time_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct TrafficPoint {
    /// In milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The size of Produce requests.
    pub bytes_in_per_s: u64,
    /// The size of Fetch and ShareFetch responses.
    pub bytes_out_per_s: u64,
    /// The highest 99th percentile of the produce latency that a broker had in two seconds. Null without requests.
    pub produce_p99_us: Option<u64>,
}

/// The measure by which lags are compared.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "descriptions would turn the enum of the OpenAPI document into a `oneOf`")]
pub enum LagOrder {
    #[default]
    Records,
    Age,
}

impl LagOrder {
    /// Returns the measure of a lag of `records` records, the oldest of which has the age `age_ms`.
    pub fn measure(self, records: u64, age_ms: u64) -> u64 {
        match self {
            LagOrder::Records => records,
            LagOrder::Age => age_ms,
        }
    }
}

/// A group with its lag, as its coordinator last measured it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct LaggingGroup {
    /// The group's id.
    pub name: String,
    /// The group's state, such as `Stable`.
    pub state: String,
    /// The number of members.
    pub members: usize,
    /// In records.
    pub lag: u64,
    /// The age of the oldest unconsumed record.
    pub age_ms: u64,
    /// The partitions that `lag` and `age_ms` omit, because their lag could not be measured. A group with any is listed
    /// first.
    #[serde(default)]
    pub unknown_partitions: u64,
}

/// A group's lag at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct LagPoint {
    /// In milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// In records.
    pub lag: u64,
    /// The age of the oldest unconsumed record.
    pub age_ms: u64,
}

/// A change of the cluster, as the responding node has logged it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
pub struct Event {
    /// In milliseconds since the Unix epoch. It increases with each event.
    pub time_ms: i64,
    /// True for a failure.
    pub is_warning: bool,
    /// The text of the log line.
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<SummaryRequest>("the requests")
            .with::<Totals>("the response to totals")
            .with::<TopicPage>("the response to topics")
            .with::<BTreeMap<String, TopicUsage>>("the response to topic_usage")
            .with::<NodeUsage>("the response to usage")
            .with::<Vec<TrafficPoint>>("the response to traffic")
            .with::<Vec<LaggingGroup>>("the response to lagging_groups")
            .with::<Vec<LagPoint>>("the response to lag_history")
            .with::<Vec<Event>>("the response to events")
            .with::<NodeConditions>("the response to conditions")
            .with::<BTreeMap<String, Durability>>("the response to durability")
            .with::<Vec<Marks>>("the response to marks")
            .with::<BTreeMap<String, Vec<i32>>>("the response to frozen")
            .with::<ClientIdentity>("the response to identity")
            .check("api-summary");
    }
}
