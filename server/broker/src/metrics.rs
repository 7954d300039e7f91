//! Names the metrics and renders them in the Prometheus text format, version 0.0.4.
//!
//! Invariant: each metric family appears once, with its HELP and TYPE lines before its samples.
//! `server/docs/metrics.md` is generated from this output.
//!
//! Invariant: an unknown value has no sample. A node that is cut off from the quorum, for example, does not know how
//! many partitions are offline, although its last metadata has none.

mod groups;
mod mirrors;
mod process;
mod resources;
mod slow_brokers;
mod topics;

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use engine::mirror::MirrorMetrics;
use engine_metadata::configs::broker_configs::Settings;
use engine_metadata::image::MetadataImage;
use engine_runtime::io::store::StoreErrorKind;
use engine_runtime::io::{Instant, linux};
use engine_runtime::memory::Class;
use engine_runtime::stats::limits::{Limit, LimitSummary};
use engine_runtime::stats::{
    ApiStats, BOUNDS_US, BUCKETS, CoreStats, Counter, ForcedElectionReason, Gauge, Histogram, PeerStats, RemoteTask,
};
use wire::protocol::ErrorCode;

pub use self::process::ProcFiles;
use self::process::ProcessStats;
pub(crate) use self::process::resident_bytes;
use crate::apis;
use crate::broker::BrokerConfig;
use crate::health::is_ready;
use crate::stats::topics::MetricsOptions;

/// Selects one counter from an API's statistics.
type ApiCounterOf = fn(&ApiStats) -> &Counter;
type LimitValueOf = fn(&LimitSummary) -> Option<u64>;
type CounterOf = fn(&CoreStats) -> &Counter;
type HistogramOf = fn(&CoreStats) -> &Histogram;

/// The HTTP content type of the Prometheus text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The label value of the series that combines everything beyond `metrics.max.series`. No topic can have this name.
const OTHER: &str = "(other)";

/// Node-wide values that do not belong to any one core.
struct Node {
    is_ready: bool,
    memory_limit_bytes: u64,
    shards: usize,
    /// The CPU of each core that is pinned.
    cpus: Vec<Option<usize>>,
    now: Instant,
    start_time_ms: i64,
    is_clustered: bool,
    data_dirs: Vec<PathBuf>,
    /// The expiry of each TLS listener's certificate, in seconds since the Unix epoch.
    certificates: BTreeMap<String, i64>,
    /// The number of usable OAuth signing keys of each listener that has a JWKS.
    signing_keys: BTreeMap<String, usize>,
    settings: Arc<Settings>,
    /// The cluster metadata. Empty while the node starts.
    image: Arc<MetadataImage>,
    /// False while `image` can be out of date, because this node of a cluster does not follow an active controller.
    has_current_metadata: bool,
    options: MetricsOptions,
    topics: topics::TopicSnapshot,
    mirrors: Vec<MirrorMetrics>,
}

impl Node {
    /// Returns `value`, which comes from the cluster metadata, unless that can be out of date.
    fn if_current<T>(&self, value: T) -> Option<T> {
        self.has_current_metadata.then_some(value)
    }
}

/// Returns the page `/metrics`. This takes long on a large node, so it must not run on a core.
pub fn page(config: &BrokerConfig, process: &ProcFiles) -> String {
    let shared = &config.shared;
    let settings = &config.node.settings;
    let now = linux::now();
    let cores = shared.core_stats();
    let is_clustered = config.node.cluster.is_some();
    let has_current_metadata =
        !is_clustered || cores.iter().any(|core| core.replication.has_current_metadata.get() > 0);
    let (image, certificates) = (shared.image(), config.security.all_tls());
    let topics = topics::TopicSnapshot::new(&shared.topics.lock(), now);
    let node = Node {
        is_ready: is_ready(&config.shared),
        memory_limit_bytes: config.node.memory_bytes,
        shards: config.node.shards,
        cpus: shared.cpus(),
        now,
        start_time_ms: shared.start_time_ms.get().copied().unwrap_or_else(linux::wall_clock_ms),
        is_clustered,
        data_dirs: config.node.data_dirs.clone(),
        certificates: certificates.filter_map(|tls| Some((tls.listener().to_owned(), tls.expiry_s()?))).collect(),
        signing_keys: config.security.signing_key_counts().map(|(name, keys)| (name.to_owned(), keys)).collect(),
        settings: settings.clone(),
        options: MetricsOptions::new(&image.broker_values(settings)),
        image,
        has_current_metadata,
        topics,
        mirrors: shared.mirrors.metrics(),
    };
    render(&cores, &node, &process.stats())
}

/// Renders all metrics. Per-core values are summed, unless the metric has a `core` label.
fn render(cores: &[Arc<CoreStats>], node: &Node, process: &ProcessStats) -> String {
    let mut text = Renderer { out: String::with_capacity(32 << 10), cores };
    text.requests();
    text.produce();
    text.journal();
    text.leadership(node);
    text.replication(node);
    slow_brokers::render(&mut text, node);
    text.connections();
    text.limits();
    text.zero_copy();
    text.remote();
    mirrors::render(&mut text, &node.mirrors);
    groups::render(&mut text, node);
    text.node(node);
    resources::render(&mut text, node);
    topics::render(&mut text, node);
    text.process(process);
    text.out
}

/// Returns example `/metrics` output with at least one sample of every metric. The values do not depend on the machine.
#[cfg(any(test, feature = "docs"))]
pub fn example() -> String {
    let core = Arc::new(CoreStats::default());
    let api = core.api(wire::protocol::ApiKey::Produce.code());
    [&api.requests, &api.request_bytes, &api.response_bytes].into_iter().for_each(|counter| counter.add(1));
    core.produce_errors.record(ErrorCode::NotEnoughReplicas.code());
    core.replication.peer(1);
    Limit::ALL.into_iter().for_each(|limit| core.limits[limit].sample(0, 1));
    core.groups.store(vec![groups::example("g", 0)]);
    let process = ProcessStats {
        cpu_seconds: Some(0.0),
        resident_bytes: Some(0),
        open_descriptors: Some(0),
        max_descriptors: Some(0),
        threads: Some(0),
    };
    let node = example_node(&core);
    render(&[core], &node, &process)
}

/// Returns a node that leads the only partition of one topic, and has the optional metrics of partitions.
#[cfg(any(test, feature = "docs"))]
fn example_node(core: &CoreStats) -> Node {
    use engine_metadata::image::Topic;
    use engine_metadata::partitions::PartitionState;
    use engine_storage::shard::message::PartitionId;
    use engine_storage::shard::reports::partitions::{LeaderOffsets, PartitionSample, Placement};
    use wire::protocol::Uuid;

    let (id, now, mut image) =
        (PartitionId { topic_id: Uuid([1; 16]), partition: 0 }, Instant(0), MetadataImage::default());
    let partitions = vec![PartitionState::new(vec![0], vec![0])];
    let topic = Topic { partitions, ..Topic::new("t", id.topic_id) };
    image.names.insert_mut(topic.name.clone(), id.topic_id);
    image.topics.insert_mut(id.topic_id, Arc::new(topic));
    let options = MetricsOptions { max_series: 1, has_partitions: true, has_exporter_names: false };
    let mut table = crate::stats::topics::TopicTable::default();
    table.configure(options);
    let sample = PartitionSample {
        id,
        before: None,
        now: Some(Placement { data_dir: 0, bytes: 0 }),
        offsets: Some(LeaderOffsets { start: 0, committed: 0, end: 0, blocked_at: None, blocked_ms: 0 }),
        produced_records: 0,
        produced_bytes: 0,
    };
    table.apply(&sample, now);
    core.dirs.journal.get_or_init(|| "data".into());
    core.dirs.disk(0, "data".as_ref());
    core.dirs.set_space(0, Some(engine_runtime::stats::DirSpace { capacity: 0, free: 0 }));
    Node {
        is_ready: true,
        memory_limit_bytes: 0,
        shards: 1,
        cpus: vec![Some(0)],
        now,
        start_time_ms: 0,
        is_clustered: false,
        data_dirs: vec!["data".into()],
        certificates: [("SSL".to_owned(), 0)].into(),
        signing_keys: [("SASL_SSL".to_owned(), 0)].into(),
        settings: Arc::default(),
        image: Arc::new(image),
        has_current_metadata: true,
        options,
        topics: topics::TopicSnapshot::new(&table, now),
        mirrors: vec![mirrors::example()],
    }
}

struct Renderer<'a> {
    out: String,
    cores: &'a [Arc<CoreStats>],
}

/// Methods that each render the metrics of one area, such as requests or replication.
impl Renderer<'_> {
    fn requests(&mut self) {
        let per_api: [(_, _, ApiCounterOf); 3] = [
            ("corelog_requests_total", "Requests received with a valid header, by API.", |api| &api.requests),
            ("corelog_request_bytes_total", "Request bytes received, by API.", |api| &api.request_bytes),
            ("corelog_response_bytes_total", "Response bytes produced, by API.", |api| &api.response_bytes),
        ];
        for (name, help, select) in per_api {
            self.family(name, "counter", help);
            for api in apis::served() {
                let total = self.sum(|core| select(core.api(api.code())));
                self.sample_if_nonzero(name, "api", api.name(), total);
            }
        }
        let help = "Seconds from reading a request header until the response is ready. Fetch includes ShareFetch \
                    and the wait for new records.";
        self.histograms(
            "corelog_request_seconds",
            help,
            "api",
            &[
                ("Produce", |core| &core.requests.produce),
                ("Fetch", |core| &core.requests.fetch),
                ("other", |core| &core.requests.other),
            ],
        );
        let help = "Seconds spent in each stage of request handling. The flush stage has one sample per journal \
                    commit group.";
        self.histograms(
            "corelog_stage_seconds",
            help,
            "stage",
            &[
                ("receive", |core| &core.stages.receive),
                ("queue", |core| &core.stages.queue),
                ("append", |core| &core.stages.append),
                ("flush", |core| &core.stages.flush),
                ("respond", |core| &core.stages.respond),
            ],
        );
        let help = "Requests that made the broker close the connection without a response, by reason.";
        self.counters(
            "corelog_requests_rejected_total",
            help,
            "reason",
            &[
                ("size", |core| &core.rejections.size),
                ("malformed", |core| &core.rejections.malformed),
                ("unsupported", |core| &core.rejections.unsupported),
                ("slow", |core| &core.rejections.slow),
                ("no_response", |core| &core.rejections.no_response),
            ],
        );
    }

    fn produce(&mut self) {
        let name = "corelog_produce_rejected_total";
        self.family(name, "counter", "Produced batches that were rejected, by the error returned to the producer.");
        for error in ErrorCode::ALL.iter().filter(|error| error.code() != 0) {
            let total = self.cores.iter().map(|core| core.produce_errors.get(error.code())).sum();
            self.sample_if_nonzero(name, "error", error.name(), total);
        }
        let help = "Records that were acknowledged before their flush, and are still above the high watermark. Always 0 \
                    unless a topic has durability=relaxed.";
        self.gauge("corelog_acknowledged_not_durable_records", help, |core| &core.acknowledged_not_durable);
        self.gauge("corelog_partitions", "Partition replicas on this broker.", |core| &core.partitions);
        let help = "Requests waiting for records to become durable, for new records or for other group members.";
        self.gauge("corelog_waiting_requests", help, |core| &core.waiting);
    }

    fn journal(&mut self) {
        let help = "Record batch bytes appended to the journal.";
        self.counter("corelog_journal_appended_bytes_total", help, |core| &core.journal.appended_bytes);
        let help = "Bytes written to the journal, including commit group headers and padding.";
        self.counter("corelog_journal_written_bytes_total", help, |core| &core.journal.written_bytes);
        let help = "Bytes written directly to segments instead of to the journal, including padding.";
        self.counter("corelog_journal_bypassed_bytes_total", help, |core| &core.journal.bypassed_bytes);
        let help = "Durable writes directly to segments instead of to the journal.";
        self.counter("corelog_journal_bypass_writes_total", help, |core| &core.journal.bypass_writes);
        self.counter(
            "corelog_journal_commit_groups_total",
            "Commit groups (journal writes) flushed to disk.",
            |core| &core.journal.commit_groups,
        );
        let help = "Journal files in use. Normally at most eight per shard.";
        self.gauge("corelog_journal_files", help, |core| &core.journal.files);
        self.family("corelog_journal_flush_seconds", "histogram", "Seconds to write and flush one commit group.");
        self.histogram("corelog_journal_flush_seconds", "", |core| &core.journal.flush);
        let help = "Bytes evicted from the tail cache to stay within its memory limit.";
        self.counter("corelog_evicted_bytes_total", help, |core| &core.housekeeping.evicted_bytes);
        let help = "Segment bytes read from the disk for consumers and followers.";
        self.counter("corelog_disk_read_bytes_total", help, |core| &core.reads.disk_bytes);
        let help = "Segment bytes that consumers and followers found in the cache of recent disk reads.";
        self.counter("corelog_read_cache_hit_bytes_total", help, |core| &core.reads.cached_bytes);
        let help = "Segment bytes deleted by retention or DeleteRecords.";
        self.counter("corelog_deleted_bytes_total", help, |core| &core.housekeeping.deleted_bytes);
        let help = "Bytes of deleted files whose disk space is still being freed.";
        self.gauge("corelog_pending_deletion_bytes", help, |core| &core.housekeeping.pending_deletion_bytes);
        let help = "Segment bytes processed by compaction.";
        self.counter("corelog_compacted_bytes_total", help, |core| &core.housekeeping.compacted_bytes);
        let help = "Segment bytes that compaction processed and kept.";
        self.counter("corelog_compaction_retained_bytes_total", help, |core| {
            &core.housekeeping.compaction_retained_bytes
        });
        let help = "Partitions that cannot be compacted. The server log gives the reason.";
        self.gauge("corelog_uncleanable_partitions", help, |core| &core.housekeeping.uncleanable);
        let help = "Times that a follower began its copy again, because its leader had removed a tombstone before it.";
        self.counter("corelog_replica_restarts_total", help, |core| &core.housekeeping.restarted_copies);
        let help = "Bytes of internal topics that coordinators have replayed after a start or a leader change.";
        self.counter("corelog_coordinator_loaded_bytes_total", help, |core| {
            &core.housekeeping.coordinator_loaded_bytes
        });
        let help = "Dead letters that the share partitions led by this broker have committed.";
        self.counter("corelog_dead_letters_total", help, |core| &core.dead_letters.written);
        let help =
            "Share partitions led by this broker that have been unable to write their dead letters for 15 seconds.";
        self.gauge("corelog_dead_letter_stalled_partitions", help, |core| &core.dead_letters.stalled_partitions);
        let help = "Stored bytes read by the background scrub, which checks for corruption.";
        self.counter("corelog_scrubbed_bytes_total", help, |core| &core.housekeeping.scrubbed_bytes);
        let help = "Offset ranges found corrupt on disk. The server log lists them.";
        self.gauge("corelog_corrupt_ranges", help, |core| &core.housekeeping.corrupt_ranges);
        let help = "Flushes of segment files and their offset indexes, without the writes that bypass the journal.";
        self.counter("corelog_segment_flushes_total", help, |core| &core.housekeeping.segment_flushes);
        self.counter("corelog_drains_total", "Writes of journaled records to segment files (drains).", |core| {
            &core.housekeeping.drains
        });
        self.counter("corelog_drained_bytes_total", "Bytes written to segment files by drains.", |core| {
            &core.housekeeping.drained_bytes
        });
        let help = "Seconds to complete a checkpoint, including the segment flushes before it.";
        self.family("corelog_checkpoint_seconds", "histogram", help);
        self.histogram("corelog_checkpoint_seconds", "", |core| &core.housekeeping.checkpoints);
    }

    fn leadership(&mut self, node: &Node) {
        let mut led = 0_usize;
        let mut at_min_isr = 0_usize;
        for topic in node.image.topics.values() {
            let min_isr = node.image.min_insync_replicas(topic);
            for state in topic.partitions.iter().filter(|state| state.leader == node.settings.node_id) {
                led += 1;
                at_min_isr += usize::from(state.isr.len() == state.effective_min_isr(min_isr));
            }
        }
        let help = "1 if this node follows the active controller's metadata or is a single node, otherwise 0.";
        self.one("corelog_metadata_current", "gauge", help, u8::from(node.has_current_metadata));
        self.metadata_value(
            node,
            "corelog_cluster_partitions",
            "Partitions in the cluster.",
            node.image.partition_count,
        );
        self.metadata_value(node, "corelog_leader_partitions", "Partitions led by this broker.", led);
        let help = "Partitions led by this broker whose ISR has exactly min.insync.replicas members.";
        self.metadata_value(node, "corelog_at_min_isr_partitions", help, at_min_isr);
        let help = "Unclean leader elections while this node was the active controller. Each may have lost records.";
        self.counter("corelog_unclean_elections_total", help, |core| &core.replication.unclean_elections);
        let help = "Elections that replaced a running leader without a complete handover, while this node was the \
                    active controller. Each may have lost records with acks=1.";
        self.family("corelog_forced_elections_total", "counter", help);
        for reason in ForcedElectionReason::ALL {
            let total = self.sum(|core| &core.replication.forced_elections[reason as usize]);
            self.sample("corelog_forced_elections_total", &label("reason", reason.name()), total);
        }
    }

    fn replication(&mut self, node: &Node) {
        let help = "Partitions led by this broker that have a replica outside the ISR.";
        self.metadata_gauge(node, "corelog_under_replicated_partitions", help, |core| {
            &core.replication.under_replicated
        });
        let help =
            "Partitions led by this broker whose ISR is smaller than min.insync.replicas. They cannot commit records.";
        self.metadata_gauge(node, "corelog_under_min_isr_partitions", help, |core| &core.replication.under_min_isr);
        let help = "Partitions in the cluster that have no leader.";
        self.metadata_gauge(node, "corelog_offline_partitions", help, |core| &core.replication.offline);
        let help = "Replicas on this broker that have yet to join their ISR, except those being added.";
        self.metadata_gauge(node, "corelog_out_of_sync_replicas", help, |core| &core.replication.out_of_sync_replicas);
        let help = "Partitions that a decommission, a rebalance or a change of the replica count is moving. Only the \
                    active controller reports this.";
        self.metadata_gauge(node, "corelog_moving_partitions", help, |core| &core.replication.moving_partitions);
        let help = "Partitions that the running operation is moving or has yet to move. Only the active controller \
                    reports this.";
        self.metadata_gauge(node, "corelog_moves_remaining", help, |core| &core.replication.moves_left);
        let help = "Bytes that the running operation has yet to copy. Only the active controller reports this.";
        self.metadata_gauge(node, "corelog_move_remaining_bytes", help, |core| &core.replication.move_bytes_left);
        let help = "1 if this node should vote in the controller quorum but cannot, as after a disk replacement, \
                    otherwise 0.";
        self.gauge("corelog_vote_missing", help, |core| &core.replication.is_vote_missing);
        let help = "The cluster's finalized level of the feature corelog.version.";
        self.gauge("corelog_finalized_version", help, |core| &core.replication.finalized_version);
        let help = "Registered brokers that are fenced.";
        self.metadata_gauge(node, "corelog_fenced_brokers", help, |core| &core.replication.fenced_brokers);
        let help = "Brokers that turned out to be alive after their ports refused connections, for example behind a \
                    firewall. Detecting their failure takes a full session timeout.";
        self.metadata_gauge(node, "corelog_connection_refused_brokers", help, |core| {
            &core.replication.connection_refused_brokers
        });
        let help = "1 if this node is the active controller of a cluster, otherwise 0.";
        self.gauge("corelog_active_controller", help, |core| &core.replication.is_controller);
        let help = "Offset of the latest metadata log entry visible to clients of this node.";
        self.gauge("corelog_metadata_offset", help, |core| &core.replication.metadata_offset);
        let help = "Committed metadata log entries not yet visible to clients of this node. Absent if unknown.";
        self.family("corelog_metadata_lag_entries", "gauge", help);
        // Without a controller, the node does not learn of further entries.
        let lag = self.total(|core| &core.replication.metadata_lag);
        if lag > 0 || node.has_current_metadata {
            self.sample("corelog_metadata_lag_entries", "", lag);
        }
        let help = "Requests queued at the active controller.";
        self.gauge("corelog_controller_queued_requests", help, |core| &core.replication.controller_queue);
        let help = "Seconds from proposing a metadata log entry until the active controller has applied it.";
        self.family("corelog_controller_commit_seconds", "histogram", help);
        self.histogram("corelog_controller_commit_seconds", "", |core| &core.replication.controller_commits);
        let help = "Times this broker became the leader of a partition.";
        self.counter("corelog_leader_changes_total", help, |core| &core.replication.leader_changes);
        let help = "Followers removed from the ISR of partitions led by this broker.";
        self.counter("corelog_isr_shrinks_total", help, |core| &core.replication.isr_shrinks);
        let help = "Followers added to the ISR of partitions led by this broker.";
        self.counter("corelog_isr_expands_total", help, |core| &core.replication.isr_expands);
        let help = "Record batch bytes sent to followers, by broker id.";
        self.by_peer("corelog_replication_sent_bytes_total", "counter", help, |peer| peer.sent_bytes.get().into());
        let help = "Record batch bytes received from leaders, by broker id.";
        self.by_peer("corelog_replication_received_bytes_total", "counter", help, |peer| {
            peer.received_bytes.get().into()
        });
        let help = "Records in partitions led by this broker that a follower has not yet flushed, by broker id.";
        self.by_peer("corelog_replication_lag_records", "gauge", help, |peer| peer.lag.get().into());
        let help = "Corrupt checksum ranges repaired from another replica.";
        self.counter("corelog_repaired_ranges_total", help, |core| &core.replication.repaired_ranges);
    }

    fn remote(&mut self) {
        let help = "Seconds per request to the remote store, whatever its outcome, by operation.";
        self.histograms(
            "corelog_remote_request_seconds",
            help,
            "operation",
            &[
                ("put", |core| &core.remote.put.time),
                ("get", |core| &core.remote.get.time),
                ("list", |core| &core.remote.list.time),
                ("delete", |core| &core.remote.delete.time),
            ],
        );
        self.counters(
            "corelog_remote_transferred_bytes_total",
            "Bytes written to and read from the remote store, by operation.",
            "operation",
            &[("put", |core| &core.remote.put.bytes), ("get", |core| &core.remote.get.bytes)],
        );
        let name = "corelog_remote_errors_total";
        self.family(name, "counter", "Failed requests to the remote store, by cause.");
        for kind in StoreErrorKind::ALL {
            let cause = match kind {
                StoreErrorKind::NotFound => "not_found",
                StoreErrorKind::Corrupt => "corrupt",
                StoreErrorKind::Denied => "denied",
                StoreErrorKind::Unavailable => "unavailable",
                StoreErrorKind::WrongStore => "wrong_store",
            };
            self.sample(name, &label("cause", cause), self.sum(|core| &core.remote.errors[kind as usize]));
        }
        let help = "Record bytes in the remote store, of the partitions led by this broker.";
        self.gauge("corelog_remote_bytes", help, |core| &core.remote.bytes);
        let help = "Bytes of sealed segments that wait for their upload, in the partitions led by this broker.";
        self.gauge("corelog_remote_upload_lag_bytes", help, |core| &core.remote.lag_bytes);
        let help = "Seconds since the oldest segment that waits for its upload received its last record.";
        let lag = self.cores.iter().map(|core| core.remote.lag_seconds.get()).max().unwrap_or(0);
        self.one("corelog_remote_upload_lag_seconds", "gauge", help, lag);
        let help = "Tiered partitions led by this broker that are frozen, or whose last upload or deletion failed.";
        self.gauge("corelog_remote_stalled_partitions", help, |core| &core.remote.stalled_partitions);
        let name = "corelog_remote_task_failing";
        self.family(
            name,
            "gauge",
            "1 while reads of evicted records, purges of deleted topics or backups keep failing.",
        );
        for (task, text) in [(RemoteTask::Read, "read"), (RemoteTask::Purge, "purge"), (RemoteTask::Backup, "backup")] {
            let is_failing = self.cores.iter().any(|core| core.remote.is_failing(task));
            self.sample(name, &label("task", text), u8::from(is_failing));
        }
    }

    fn limits(&mut self) {
        let families: [(_, _, _, LimitValueOf); 3] = [
            (
                "corelog_limit_used",
                "gauge",
                "Use of each resource limit by the fullest shard or group, in bytes if the label ends in _bytes.",
                |summary| (summary.usage.capacity > 0).then_some(summary.usage.used as u64),
            ),
            (
                "corelog_limit_capacity",
                "gauge",
                "Value of corelog_limit_used from which the limit affects new clients. Both are absent for a limit \
                 that this node does not measure.",
                |summary| (summary.usage.capacity > 0).then_some(summary.usage.capacity as u64),
            ),
            (
                "corelog_limit_reached_total",
                "counter",
                "Times that each resource limit rejected or delayed a client, or evicted its state early.",
                |summary| Some(summary.reached),
            ),
        ];
        let summaries = Limit::ALL.map(|limit| (limit, LimitSummary::new(limit, self.cores)));
        for (name, kind, help, select) in families {
            self.family(name, kind, help);
            for (limit, value) in summaries.iter().filter_map(|(limit, summary)| Some((limit, select(summary)?))) {
                self.sample(name, &label("limit", limit.name()), value);
            }
        }
    }

    fn zero_copy(&mut self) {
        let help = "Bytes sent with --zero-copy-send, including those that the kernel copied anyway.";
        self.counter("corelog_zero_copy_sent_bytes_total", help, |core| &core.zero_copy.sent_bytes);
        let help = "Bytes of zero-copy sends that the kernel copied anyway. The connection then uses normal sends.";
        self.counter("corelog_zero_copy_copied_bytes_total", help, |core| &core.zero_copy.copied_bytes);
        let help = "Zero-copy sends replaced by normal sends because of a memory limit or missing kernel support.";
        self.counter("corelog_zero_copy_fallbacks_total", help, |core| &core.zero_copy.fallbacks);
    }

    fn connections(&mut self) {
        self.gauge("corelog_connections", "Open client connections.", |core| &core.connections.open);
        let help = "Client connections accepted.";
        self.counter("corelog_connections_accepted_total", help, |core| &core.connections.accepted);
        let help = "Client connections rejected, by reason.";
        self.counters(
            "corelog_connections_rejected_total",
            help,
            "reason",
            &[
                ("rate", |core| &core.connections.rejected.rate),
                ("resources", |core| &core.connections.rejected.resources),
                ("address", |core| &core.connections.rejected.address),
                ("authentication", |core| &core.connections.rejected.authentication),
                ("slow", |core| &core.connections.rejected.slow),
            ],
        );
        let name = "corelog_memory_used_bytes";
        self.family(name, "gauge", "Bytes of the memory budget in use, by class.");
        for (index, class) in Class::ALL.iter().enumerate() {
            let bytes: i64 = self.cores.iter().map(|core| core.memory[index].get()).sum();
            self.sample(name, &label("class", class_name(*class)), bytes);
        }
    }

    fn node(&mut self, node: &Node) {
        let help = "1 if this node is ready, as reported by /ready, otherwise 0.";
        self.one("corelog_ready", "gauge", help, u8::from(node.is_ready));
        self.one(
            "corelog_memory_limit_bytes",
            "gauge",
            "Memory budget of this node in bytes (--memory).",
            node.memory_limit_bytes,
        );
        let scrubbed = self.cores.iter().map(|core| core.housekeeping.scrubbed_s.get()).filter(|time| *time > 0);
        let last = if scrubbed.clone().count() < node.shards { None } else { scrubbed.min() };
        let help = "Unix time in seconds of the last complete scrub. 0 until every shard has completed one.";
        self.one("corelog_last_scrub_timestamp_seconds", "gauge", help, last.unwrap_or(0));
        self.family("corelog_build_info", "gauge", "Always 1. The label gives the Corelog version.");
        self.sample("corelog_build_info", &label("version", env!("CARGO_PKG_VERSION")), 1);
        let name = "corelog_io_backend_info";
        self.family(name, "gauge", "Always 1. The label gives the kernel interface in use (--io): io_uring or epoll.");
        if let Some(core) = self.cores.first() {
            self.sample(name, &label("backend", core.io_backend()), 1);
        }
    }

    fn process(&mut self, process: &ProcessStats) {
        let cpu = process.cpu_seconds;
        self.one_if_known(
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time of this process in seconds.",
            cpu,
        );
        let resident = process.resident_bytes;
        self.one_if_known(
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory of this process in bytes.",
            resident,
        );
        self.one_if_known("process_open_fds", "gauge", "Open file descriptors.", process.open_descriptors);
        self.one_if_known(
            "process_max_fds",
            "gauge",
            "Maximum number of open file descriptors.",
            process.max_descriptors,
        );
        self.one_if_known("process_threads", "gauge", "Threads in this process.", process.threads);
    }
}

/// Helpers that write the text format.
impl Renderer<'_> {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        self.line(format_args!("{name}{labels} {value}"));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.out, "{line}").expect("writing to a String cannot fail");
    }

    fn sum(&self, select: impl Fn(&CoreStats) -> &Counter) -> u64 {
        self.cores.iter().map(|core| select(core).get()).sum()
    }

    fn total(&self, select: fn(&CoreStats) -> &Gauge) -> i64 {
        self.cores.iter().map(|core| select(core).get()).sum()
    }

    /// Writes the Prometheus line `name{key="value"} total`, unless `total` is zero. This keeps the output short for
    /// labels with many values that never occur.
    fn sample_if_nonzero(&mut self, name: &str, key: &str, value: &str, total: u64) {
        if total > 0 {
            self.sample(name, &label(key, value), total);
        }
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, "", value);
    }

    fn one_if_known(&mut self, name: &str, kind: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.one(name, kind, help, value);
        }
    }

    fn counter(&mut self, name: &str, help: &str, select: fn(&CoreStats) -> &Counter) {
        let total = self.sum(select);
        self.one(name, "counter", help, total);
    }

    fn gauge(&mut self, name: &str, help: &str, select: fn(&CoreStats) -> &Gauge) {
        self.one(name, "gauge", help, self.total(select));
    }

    /// Writes a gauge whose value comes from the cluster metadata. It has no sample while that can be out of date.
    fn metadata_value(&mut self, node: &Node, name: &str, help: &str, value: impl Display) {
        self.metadata_family(name, help);
        node.if_current(value).into_iter().for_each(|value| self.sample(name, "", value));
    }

    fn metadata_gauge(&mut self, node: &Node, name: &str, help: &str, select: fn(&CoreStats) -> &Gauge) {
        self.metadata_value(node, name, help, self.total(select));
    }

    fn metadata_family(&mut self, name: &str, help: &str) {
        self.family(name, "gauge", &format!("{help} Needs current metadata."));
    }

    fn by_peer(&mut self, name: &str, kind: &str, help: &str, select: fn(&PeerStats) -> i128) {
        self.family(name, kind, help);
        let mut totals: BTreeMap<i32, i128> = BTreeMap::new();
        for (broker, peer) in self.cores.iter().flat_map(|core| core.replication.peers()) {
            *totals.entry(broker).or_default() += select(&peer);
        }
        totals.into_iter().for_each(|(broker, total)| self.sample(name, &label("peer", &broker.to_string()), total));
    }

    fn counters(&mut self, name: &str, help: &str, key: &str, values: &[(&str, CounterOf)]) {
        self.family(name, "counter", help);
        for (value, select) in values {
            let total = self.sum(select);
            self.sample(name, &label(key, value), total);
        }
    }

    fn histograms(&mut self, name: &str, help: &str, key: &str, values: &[(&str, HistogramOf)]) {
        self.family(name, "histogram", help);
        for (value, select) in values {
            self.histogram(name, &format!("{key}=\"{value}\""), *select);
        }
    }

    /// Writes a histogram in Prometheus format, summed over all cores. `label` is empty or one `key="value"` pair.
    ///
    /// `_count` is computed from the buckets, so it equals the `+Inf` bucket even while cores keep recording.
    fn histogram(&mut self, name: &str, label: &str, select: fn(&CoreStats) -> &Histogram) {
        let (mut counts, mut sum) = ([0; BUCKETS + 1], Duration::ZERO);
        for histogram in self.cores.iter().map(|core| select(core)) {
            counts.iter_mut().zip(histogram.counts()).for_each(|(all, own)| *all += own);
            sum += histogram.sum();
        }
        self.buckets(name, label, &counts, sum.as_secs_f64());
    }

    /// Writes a histogram from the non-cumulative `counts` of its buckets.
    fn buckets(&mut self, name: &str, label: &str, counts: &[u64], sum_seconds: f64) {
        let comma = if label.is_empty() { "" } else { "," };
        let mut count = 0;
        for (bucket, bucket_count) in counts.iter().enumerate() {
            count += bucket_count;
            let bound = match BOUNDS_US.get(bucket) {
                Some(us) => (*us as f64 / 1e6).to_string(),
                None => "+Inf".to_owned(),
            };
            self.line(format_args!("{name}_bucket{{{label}{comma}le=\"{bound}\"}} {count}"));
        }
        let labels = if label.is_empty() { String::new() } else { format!("{{{label}}}") };
        self.line(format_args!("{name}_sum{labels} {sum_seconds}"));
        self.line(format_args!("{name}_count{labels} {count}"));
    }
}

fn label(key: &str, value: &str) -> String {
    labels(&[(key, value)])
}

/// Formats a label set. The values may be any text.
fn labels(pairs: &[(&str, &str)]) -> String {
    let mut text = String::from("{");
    for (index, (key, value)) in pairs.iter().enumerate() {
        text.extend([if index > 0 { "," } else { "" }, key, "=\""]);
        for c in value.chars() {
            match c {
                '\\' | '"' => text.extend(['\\', c]),
                '\n' => text.push_str("\\n"),
                _ => text.push(c),
            }
        }
        text.push('"');
    }
    text + "}"
}

fn class_name(class: Class) -> &'static str {
    match class {
        Class::RequestsSmall => "requests_small",
        Class::Requests => "requests",
        Class::RequestsLarge => "requests_large",
        Class::ResponsesSmall => "responses_small",
        Class::Responses => "responses",
        Class::ResponsesSlow => "responses_slow",
        Class::Undrained => "undrained",
        Class::TailCache => "tail_cache",
        Class::Partitions => "partitions",
        Class::Compaction => "compaction",
        Class::ResponsesWaiting => "responses_waiting",
        Class::OpenSegments => "open_segments",
        Class::Connections => "connections",
        Class::Producers => "producers",
        Class::FetchSessions => "fetch_sessions",
        Class::ShareSessions => "share_sessions",
        Class::Purgatory => "purgatory",
        Class::Groups => "groups",
        Class::Transactions => "transactions",
        Class::Indexes => "indexes",
        Class::DiskReads => "disk_reads",
        Class::ZeroCopy => "zero_copy",
        Class::Remote => "remote",
        Class::Mirror => "mirror",
        Class::Lag => "lag",
        Class::ConnectionCaches => "connection_caches",
        Class::Http => "http",
        Class::DecodedRequests => "decoded_requests",
        Class::RequestProcessing => "request_processing",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn outdated_metadata_gives_no_samples() {
        let cores = [Arc::new(CoreStats::default())];
        let mut node = example_node(&cores[0]);
        node.options.has_exporter_names = true;
        let names = |node: &Node| {
            let page = render(&cores, node, &ProcessStats::default());
            let samples = page.lines().filter(|line| !line.starts_with('#'));
            BTreeSet::from_iter(samples.filter_map(|line| line.split(['{', ' ']).next()).map(str::to_owned))
        };
        let current = names(&node);
        node.has_current_metadata = false;
        let expected = [
            "corelog_at_min_isr_partitions",
            "corelog_broker_degraded",
            "corelog_broker_slow",
            "corelog_cluster_partitions",
            "corelog_connection_refused_brokers",
            "corelog_fenced_brokers",
            "corelog_leader_partitions",
            "corelog_metadata_lag_entries",
            "corelog_move_remaining_bytes",
            "corelog_moves_remaining",
            "corelog_moving_partitions",
            "corelog_non_preferred_leaders",
            "corelog_offline_partitions",
            "corelog_out_of_sync_replicas",
            "corelog_partition_in_sync_replicas",
            "corelog_under_min_isr_partitions",
            "corelog_under_replicated_partitions",
            "kafka_brokers",
            "kafka_topic_partition_in_sync_replica",
            "kafka_topic_partition_leader",
            "kafka_topic_partition_leader_is_preferred",
            "kafka_topic_partition_replicas",
            "kafka_topic_partition_under_replicated_partition",
            "kafka_topic_partitions",
        ];
        assert_eq!(Vec::from_iter(current.difference(&names(&node))), expected);
    }

    #[test]
    fn a_limit_that_is_not_measured_has_no_use_or_capacity() {
        let cores = [Arc::new(CoreStats::default())];
        cores[0].limits[Limit::Connections].sample(0, 9);
        let mut text = Renderer { out: String::new(), cores: &cores };
        text.limits();
        let gauges = text.out.lines().filter(|line| !line.starts_with('#') && !line.contains("_total"));
        let expected =
            [r#"corelog_limit_used{limit="connections"} 0"#, r#"corelog_limit_capacity{limit="connections"} 9"#];
        assert_eq!(Vec::from_iter(gauges), expected);
    }

    #[test]
    fn label_values_cannot_end_the_label_or_the_line() {
        assert_eq!(labels(&[("a", "x\"} 1\n\\"), ("b", "")]), r#"{a="x\"} 1\n\\",b=""}"#);
    }
}
