//! Per-core metrics: each is written only by its own core and can be read from any thread.
//!
//! Invariant: a metric has a single writer, so an update is a plain load and store, without locks or contention. Each
//! value is read atomically, but a set of values is not a consistent snapshot. Metric names and output formats are left
//! to the exporter. A core reaches its metrics through [`crate::io::Io::stats`].

mod disk_work;
pub mod events;
pub mod groups;
pub mod health;
pub mod limits;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

pub use disk_work::{DiskWork, DiskWorkStats};
use limits::LimitTable;

use crate::memory::Class;

/// A monotonic counter with a single writer thread.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. Only the owning core may call this.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.store(self.get().wrapping_add(n), Ordering::Relaxed);
    }

    /// Returns the current total.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A metric that can go up and down, with a single writer thread.
#[derive(Debug, Default)]
pub struct Gauge(AtomicI64);

impl Gauge {
    /// Sets the value. Only the owning core may call this.
    #[inline]
    pub fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Adds `n`, which may be negative. Only the owning core may call this.
    #[inline]
    pub fn add(&self, n: i64) {
        self.set(self.get().wrapping_add(n));
    }

    /// Returns the current value, which starts at 0.
    #[inline]
    pub fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of histogram buckets with a finite upper bound. One more bucket holds all longer durations.
pub const BUCKETS: usize = 42;

/// The histogram buckets' upper bounds in microseconds, from 10 µs to 70 s. With six buckets per power of ten, a
/// quantile estimate is accurate to about a third.
pub const BOUNDS_US: [u64; BUCKETS] = bounds();

const fn bounds() -> [u64; BUCKETS] {
    let (mut bounds, mut power, mut i) = ([0; BUCKETS], 1, 0);
    while i < BUCKETS {
        let tenths = [10, 15, 20, 30, 50, 70];
        bounds[i] = power * tenths[i % tenths.len()];
        i += 1;
        if i % tenths.len() == 0 {
            power *= 10;
        }
    }
    bounds
}

/// A histogram of durations with a single writer thread.
#[derive(Debug)]
pub struct Histogram {
    counts: [Counter; BUCKETS + 1],
    sum_ns: Counter,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { counts: std::array::from_fn(|_| Counter::default()), sum_ns: Counter::default() }
    }
}

impl Histogram {
    /// Records one sample. Only the owning core may call this.
    #[inline]
    pub fn record(&self, time: Duration) {
        self.record_many(time, 1);
    }

    /// Records `count` samples of the same duration.
    #[inline]
    pub fn record_many(&self, time: Duration, count: u64) {
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|bound| bound * 1_000 < ns);
        self.counts[bucket].add(count);
        self.sum_ns.add(ns.wrapping_mul(count));
    }

    /// Returns the non-cumulative sample count of each bucket, with the overflow bucket last.
    pub fn counts(&self) -> [u64; BUCKETS + 1] {
        std::array::from_fn(|bucket| self.counts[bucket].get())
    }

    /// Returns the sum of all recorded durations.
    #[inline]
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_ns.get())
    }
}

/// The number of API keys that have counters. The highest key in Kafka 4.4 is 94.
pub(crate) const APIS: usize = 96;

/// Traffic counters for one Kafka API.
#[derive(Debug, Default)]
pub struct ApiStats {
    /// The number of requests whose header was read.
    pub requests: Counter,
    /// Total size of the requests, in bytes.
    pub request_bytes: Counter,
    /// Total size of the responses, in bytes.
    pub response_bytes: Counter,
}

/// Latency histograms for the stages of a request, in processing order.
#[derive(Debug, Default)]
pub struct Stages {
    /// Time from a request's first bytes until it is fully received, including any wait for memory. Covers only
    /// requests that did not arrive at once.
    pub receive: Histogram,
    /// Time from sending a produced batch to the core that owns the partition until processing starts.
    pub queue: Histogram,
    /// Time to validate and append a produced batch, including backpressure waits. Batches that are processed together
    /// each count with their average.
    pub append: Histogram,
    /// Time until batches are flushed to the write-ahead journal. Several batches are flushed together and give one
    /// sample, timed from when the first was added.
    pub flush: Histogram,
    /// Time to send responses: from the start of a socket write until the client's host has received all of it.
    pub respond: Histogram,
}

/// Latency from reading a request's header until its response is ready to send, by request type.
#[derive(Debug, Default)]
pub struct RequestTimes {
    /// Latency of Produce requests.
    pub produce: Histogram,
    /// Latency of Fetch and ShareFetch requests, including waits for new records.
    pub fetch: Histogram,
    /// Latency of all other requests. JoinGroup and SyncGroup include waits for other members.
    pub other: Histogram,
}

/// Counts of rejected connections, by reason.
#[derive(Debug, Default)]
pub struct ConnectionRejections {
    /// The client's address exceeded its `connection_creation_rate` quota.
    pub rate: Counter,
    /// Accepting the connection failed, usually because file descriptors ran out.
    pub resources: Counter,
    /// The client's address reached `max.connections.per.ip`.
    pub address: Counter,
    /// The TLS handshake or SASL authentication failed.
    pub authentication: Counter,
    /// Counts connections closed for being too slow to authenticate. Either they timed out, or too many other
    /// connections were waiting to authenticate.
    pub slow: Counter,
}

/// Counts how often the broker closed a client's connection instead of responding to its request, by reason.
#[derive(Debug, Default)]
pub struct RequestRejections {
    /// The request's declared size is outside the accepted range.
    pub size: Counter,
    /// The request could not be decoded.
    pub malformed: Counter,
    /// The request's API key or version is not supported.
    pub unsupported: Counter,
    /// Counts connections closed because the client sent a request or read a response too slowly. The broker does this
    /// to free the connection's buffer memory when other requests are waiting for memory.
    pub slow: Counter,
    /// Counts connections closed because the broker could not produce a response. For example, the node was shutting
    /// down, or the response could not be encoded in the request's version.
    pub no_response: Counter,
}

/// The number of error codes that have counters. Kafka 4.4's codes range from -1 to 136.
const ERROR_CODES: usize = 139;

/// Counts of rejections, by the Kafka error code returned to the client.
#[derive(Debug)]
pub struct ErrorCounts([Counter; ERROR_CODES]);

impl Default for ErrorCounts {
    fn default() -> ErrorCounts {
        ErrorCounts(std::array::from_fn(|_| Counter::default()))
    }
}

impl ErrorCounts {
    /// Counts one occurrence of the Kafka error `code`, ignoring 0 (no error). Each core has its own counters, and only
    /// that core may update them.
    #[inline]
    pub fn record(&self, code: i16) {
        if code != 0 {
            self.0[Self::index(code)].add(1);
        }
    }

    /// Returns the count for error `code`.
    #[inline]
    pub fn get(&self, code: i16) -> u64 {
        self.0[Self::index(code)].get()
    }

    fn index(code: i16) -> usize {
        usize::try_from(code + 1).unwrap_or(0).min(ERROR_CODES - 1)
    }
}

/// Metrics of zero-copy sends.
#[derive(Debug, Default)]
pub struct ZeroCopyStats {
    /// Bytes of zero-copy sends whose buffers the kernel has released.
    pub sent_bytes: Counter,
    /// The part of `sent_bytes` that the kernel copied anyway.
    pub copied_bytes: Counter,
    /// The number of writes that used a normal send because of a memory limit or missing kernel support.
    pub fallbacks: Counter,
}

/// Metrics of a core's journal, the write-ahead log that its partitions share.
#[derive(Debug, Default)]
pub struct JournalStats {
    /// Payload bytes appended to the core's write-ahead journal.
    pub appended_bytes: Counter,
    /// Total bytes written to the files of the write-ahead journal, including overhead such as headers, entry lists and
    /// padding.
    pub written_bytes: Counter,
    /// Bytes written directly to segments instead of to the journal, including padding.
    pub bypassed_bytes: Counter,
    /// The number of durable writes directly to segments.
    pub bypass_writes: Counter,
    /// Bytes of batches that startup copied into the journal.
    pub adopted_bytes: Counter,
    /// The number of non-empty commit groups that became durable. A commit group is a set of batches written and
    /// flushed to the write-ahead journal together.
    pub commit_groups: Counter,
    /// Duration of each write to the write-ahead journal, including the flush to disk.
    pub flush: Histogram,
    /// The number of files that the core's write-ahead journal is using; normally at most
    /// [`crate::limits::JOURNAL_FILES`].
    pub files: Gauge,
}

/// Metrics of the reads of segments for consumers and followers.
#[derive(Debug, Default)]
pub struct ReadStats {
    /// Bytes read from the disk, including those that were read ahead.
    pub disk_bytes: Counter,
    /// Bytes taken from the cache of recent disk reads.
    pub cached_bytes: Counter,
}

/// Metrics of background storage work: segment writes, checkpoints, retention, compaction and corruption checks.
#[derive(Debug, Default)]
pub struct HousekeepingStats {
    /// Bytes evicted from the cache of recent batches to stay within its memory limit.
    pub evicted_bytes: Counter,
    /// Bytes of segments deleted by retention or at a client's request.
    pub deleted_bytes: Counter,
    /// Bytes of deleted files whose disk space is not free yet. Shard 0 reports them for the whole node.
    pub pending_deletion_bytes: Gauge,
    /// Bytes of segments processed by compaction.
    pub compacted_bytes: Counter,
    /// Bytes that log compaction kept, out of the `compacted_bytes` that it processed.
    pub compaction_retained_bytes: Counter,
    /// The number of partitions that cannot be fully compacted, because their log compaction failed recently or is
    /// blocked.
    pub uncleanable: Gauge,
    /// How often a follower has emptied its log, because its leader had removed a tombstone that it had yet to copy.
    pub restarted_copies: Counter,
    /// Bytes of internal topics that coordinators have replayed to load their state.
    pub coordinator_loaded_bytes: Counter,
    /// Segment bytes that the background corruption check has verified.
    pub scrubbed_bytes: Counter,
    /// The number of offset ranges found to be corrupt by the background task that verifies segment files.
    pub corrupt_ranges: Gauge,
    /// When the core last finished checking all its segments for corruption, in seconds since the Unix epoch; 0 if it
    /// has not yet.
    pub scrubbed_s: Gauge,
    /// The number of drains. A drain is a background write that copies batches from the write-ahead journal to their
    /// segment file.
    pub drains: Counter,
    /// Bytes of batches drained, that is, copied from the write-ahead journal to their segment files.
    pub drained_bytes: Counter,
    /// The number of flushes of segment files and their offset indexes, without the writes that bypass the journal.
    pub segment_flushes: Counter,
    /// Duration of each completed checkpoint, including the segment flushes before it. A checkpoint records on disk
    /// what the segments hold and where replay of the write-ahead journal starts after a crash.
    pub checkpoints: Histogram,
}

/// The reason for which the controller has replaced a running leader without a complete handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ForcedElectionReason {
    /// The handover has timed out.
    NoProgress,
    /// The broker has reached the deadline of its shutdown.
    Shutdown,
    /// The broker's data reaches no follower.
    CutOff,
}

impl ForcedElectionReason {
    /// All reasons, in the order of [`ReplicationStats::forced_elections`].
    pub const ALL: [ForcedElectionReason; 3] = [Self::NoProgress, Self::Shutdown, Self::CutOff];

    /// Returns the name in metrics and log lines.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoProgress => "no_progress",
            Self::Shutdown => "shutdown",
            Self::CutOff => "cut_off",
        }
    }
}

/// Metrics of replication and of this node's view of the cluster.
#[derive(Debug, Default)]
pub struct ReplicationStats {
    /// The number of times this broker became a partition's leader.
    pub leader_changes: Counter,
    /// The number of unclean elections while this node was the active controller.
    pub unclean_elections: Counter,
    /// The number of forced elections while this node was the active controller, by [`ForcedElectionReason`].
    pub forced_elections: [Counter; ForcedElectionReason::ALL.len()],
    /// The number of followers removed from the ISR of partitions that this broker leads.
    pub isr_shrinks: Counter,
    /// The number of followers added to the ISR of partitions that this broker leads; the counterpart of
    /// [`ReplicationStats::isr_shrinks`].
    pub isr_expands: Counter,
    /// The time in which a commit had waited longer than [`health::NEGLIGIBLE_DELAY`] for this core or its disk, in
    /// nanoseconds.
    pub own_wait_ns: Counter,
    /// The number of checks in which a leader could not commit, because it could not reach its followers.
    pub isolated_checks: Counter,
    /// On the metadata core, the time in which the process was paused, in nanoseconds.
    pub paused_ns: Counter,
    /// The controller's verdict.
    pub slow_brokers: health::SlowBrokers,
    /// Per-peer metrics, by broker id.
    peers: Mutex<BTreeMap<i32, Arc<PeerStats>>>,
    /// The number of corrupt ranges in segment files that were repaired with data from another replica. A range is a
    /// run of consecutive batches covered by one checksum.
    pub repaired_ranges: Counter,
    /// The number of partitions led by this broker that have a replica outside the ISR. Replicas that a reassignment is
    /// adding are ignored.
    pub under_replicated: Gauge,
    /// The number of partitions led by this broker whose ISR is too small to commit records.
    pub under_min_isr: Gauge,
    /// The number of partitions in the cluster that have no leader.
    pub offline: Gauge,
    /// The number of this broker's replicas that have yet to join their ISR, apart from reassignments.
    pub out_of_sync_replicas: Gauge,
    /// The size in bytes of the large replies that the controller keeps for resent requests.
    pub cached_reply_bytes: Gauge,
    /// On the active controller, the number of partitions that an operation is moving or has yet to move.
    pub moves_left: Gauge,
    /// On the active controller, the number of partitions that an operation is moving.
    pub moving_partitions: Gauge,
    /// On the active controller, the bytes that an operation has yet to copy.
    pub move_bytes_left: Gauge,
    /// 1 while this node should vote in the controller quorum but cannot.
    pub is_vote_missing: Gauge,
    /// 1 while this node is in contact with the active controller, is unfenced, has all its replicas in sync, and has
    /// any vote that it should have. Always 0 in single-node mode.
    pub is_in_sync: Gauge,
    /// 1 while this node is in contact with the active controller, and has caught up with the metadata log since that
    /// contact began. Otherwise the gauges from the metadata can be out of date. Always 0 in single-node mode.
    pub has_current_metadata: Gauge,
    /// The finalized level of the feature `corelog.version`.
    pub finalized_version: Gauge,
    /// The number of fenced brokers in the cluster.
    pub fenced_brokers: Gauge,
    /// The number of brokers that refused a connection but turned out to be alive.
    ///
    /// A refused connection is normally taken as a quick sign that a broker has died. That sign is no longer trusted
    /// for these brokers, so their failure is detected more slowly, by missed heartbeats.
    pub connection_refused_brokers: Gauge,
    /// The offset in the cluster metadata log up to which changes are visible to this node's clients.
    pub metadata_offset: Gauge,
    /// 1 while this node is the active controller.
    pub is_controller: Gauge,
    /// The number of committed entries in the cluster metadata log that are not yet visible to this node's clients.
    pub metadata_lag: Gauge,
    /// The number of unfinished requests at the active controller. Each is either queued or waiting for its metadata
    /// log entry to commit.
    pub controller_queue: Gauge,
    /// Latency of metadata changes at the active controller, from proposing a metadata log entry to applying it.
    pub controller_commits: Histogram,
}

/// The requests of one kind to the remote store.
#[derive(Debug, Default)]
pub struct StoreRequestStats {
    /// The duration of each request, whatever its outcome.
    pub time: Histogram,
    /// The bytes that successful requests have transferred.
    pub bytes: Counter,
}

/// The dead letters (KIP-1191) of the share partitions that this core leads.
#[derive(Debug, Default)]
pub struct DeadLetterStats {
    /// Dead letters that are known to be committed.
    pub written: Counter,
    /// The share partitions whose dead letters keep failing.
    pub stalled_partitions: Gauge,
}

/// Tiered storage. The gauges cover the partitions that this core leads.
#[derive(Debug, Default)]
pub struct RemoteStats {
    /// Writes.
    pub put: StoreRequestStats,
    /// Reads.
    pub get: StoreRequestStats,
    /// Listings.
    pub list: StoreRequestStats,
    /// Deletions.
    pub delete: StoreRequestStats,
    /// Failed requests, by the discriminant of their `StoreErrorKind`.
    pub errors: [Counter; 5],
    /// The size of the records in the store.
    pub bytes: Gauge,
    /// The size of the sealed segments that wait for their upload.
    pub lag_bytes: Gauge,
    /// The age in seconds of the oldest of those segments, measured from its last record.
    pub lag_seconds: Gauge,
    /// The partitions that are frozen, or whose last upload or deletion failed.
    pub stalled_partitions: Gauge,
    /// The reason why each [`RemoteTask`] keeps failing, if it does.
    failures: Mutex<[Option<RemoteFailure>; 3]>,
}

/// The work on the remote store whose failure does not stall a partition.
#[derive(Debug, Clone, Copy)]
pub enum RemoteTask {
    /// Reading evicted records for consumers.
    Read,
    /// Deleting the objects of deleted topics.
    Purge,
    /// Writing backups and deleting old ones.
    Backup,
}

/// The reason why a [`RemoteTask`] keeps failing.
#[derive(Debug)]
pub enum RemoteFailure {
    /// Backups wait for the end of a restore.
    UnfinishedRestore,
    /// An error, as a clause for the operator.
    Error(String),
}

impl RemoteStats {
    fn locked_failures(&self) -> std::sync::MutexGuard<'_, [Option<RemoteFailure>; 3]> {
        self.failures.lock().expect("the lock of the remote failures is not poisoned")
    }

    /// Records why `task` keeps failing, or with `None` that it works.
    #[inline]
    pub fn set_failure(&self, task: RemoteTask, reason: Option<RemoteFailure>) {
        self.locked_failures()[task as usize] = reason;
    }

    /// Returns true if `task` keeps failing on this core.
    #[inline]
    pub fn is_failing(&self, task: RemoteTask) -> bool {
        self.locked_failures()[task as usize].is_some()
    }

    /// Returns the errors with which tasks keep failing on this core.
    #[inline]
    pub fn failures(&self) -> Vec<String> {
        let error_of = |failure: &RemoteFailure| match failure {
            RemoteFailure::UnfinishedRestore => None,
            RemoteFailure::Error(error) => Some(error.clone()),
        };
        self.locked_failures().iter().flatten().filter_map(error_of).collect()
    }
}

impl ReplicationStats {
    /// Returns the metrics for peer `broker`, creating them if necessary. Takes a lock, so callers keep the result for
    /// the lifetime of a connection.
    #[inline]
    pub fn peer(&self, broker: i32) -> Arc<PeerStats> {
        self.peers.lock().expect("the peer metrics lock is not poisoned").entry(broker).or_default().clone()
    }

    /// Returns the metrics of every peer broker that this core has dealt with, by broker id.
    #[inline]
    pub fn peers(&self) -> BTreeMap<i32, Arc<PeerStats>> {
        self.peers.lock().expect("the peer metrics lock is not poisoned").clone()
    }
}

/// Metrics of replication between one core and one peer broker.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Bytes of batches that this core, as leader, has replicated to the peer broker.
    pub sent_bytes: Counter,
    /// Bytes of batches that this core, as follower, has received from the peer broker.
    pub received_bytes: Counter,
    /// The peer broker's replication lag: the number of records that are not yet durable on it, over the partitions
    /// that this core leads.
    pub lag: Gauge,
    /// The number of partitions that this core leads, and whose handover waits for the peer broker.
    pub waiting_handovers: Gauge,
    /// The time in which a commit had waited longer than [`health::NEGLIGIBLE_DELAY`] for the peer broker, and not for
    /// this core's disk, in nanoseconds.
    pub wait_ns: Counter,
}

/// Metrics of a core's client connections.
#[derive(Debug, Default)]
pub struct ConnectionStats {
    /// The number of currently open connections.
    pub open: Gauge,
    /// The number of client connections that this core has accepted from a listening socket.
    pub accepted: Counter,
    /// Counts of rejected client connections, by reason. Each is counted on the core that took it from the listening
    /// socket.
    pub rejected: ConnectionRejections,
    /// The time for which quotas have stopped connections from being read, in nanoseconds.
    pub throttled_ns: Counter,
    /// The fetches that returned none of the available records, because they got no memory.
    pub fetches_without_memory: Counter,
    /// The connections that have waited for seconds for the memory to read their records.
    pub starved_consumers: Gauge,
    /// The connections that are slow to read a response with records.
    pub blocked_consumers: Gauge,
}

/// The space of the filesystem that holds a data directory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirSpace {
    /// The size of the filesystem.
    pub capacity: u64,
    /// The space that is available to the broker.
    pub free: u64,
}

/// Metrics of one core's operations on one filesystem. A *durable write* is one for which producers wait.
#[derive(Debug, Default)]
pub struct DiskStats {
    /// The first directory on the filesystem that the core uses.
    pub dir: PathBuf,
    /// Bytes of all writes of records, including those in the background.
    pub written_bytes: Counter,
    /// The number of durable writes.
    pub durable_writes: Counter,
    /// Bytes of the durable writes.
    pub durable_bytes: Counter,
    /// The part of those bytes that went to a journal.
    pub journal_bytes: Counter,
    /// The sum of the durations of the durable writes, in nanoseconds.
    pub durable_ns: Counter,
    /// The sum of the squares of those durations, in square microseconds. It wraps around.
    pub durable_squares: Counter,
    /// The time in which a durable write had been in flight for longer than [`health::NEGLIGIBLE_DELAY`], in
    /// nanoseconds. A period counts on only one core.
    pub overdue_ns: Counter,
    /// The time that the same writes would take on an idle device, judged by its fastest writes, in nanoseconds.
    pub unloaded_ns: Counter,
    /// The time in which at least one durable write was in flight, in nanoseconds.
    pub busy_ns: Counter,
    /// On shard 0, the bytes of background work that the device's I/O scheduler allows in flight.
    pub window_bytes: Gauge,
    /// On the first shard that uses the device, the durable writes per second at which it limits the broker, or 0.
    pub iops_limit: Gauge,
    /// On the same shard, the bytes per second at which the device limits the broker by writing records twice, or 0.
    pub writing_twice_limit: Gauge,
    /// The other operations, by [`DiskWork`].
    pub work: [DiskWorkStats; DiskWork::ALL.len()],
}

/// The reason why a data directory rejects records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FullReason {
    /// Its filesystem has no free space.
    Disk,
    /// The broker has reached `--max-disk`, and has no records left to delete.
    MaxDisk,
}

/// Metrics of the broker's directories.
#[derive(Debug, Default)]
pub struct DirStats {
    /// The data or journal directory that holds this core's journal. Unset on a core without a shard.
    pub journal: OnceLock<PathBuf>,
    /// On shard 0, 1 while `--max-disk` pauses the copying of a new replica to this broker.
    pub is_copy_paused: Gauge,
    /// On shard 0, the data directories that reject records, by index, with the reason.
    full: Mutex<BTreeMap<usize, FullReason>>,
    /// By the index of the data directory. Shard 0 measures the space for the whole node.
    spaces: Mutex<BTreeMap<usize, Option<DirSpace>>>,
    /// By the id of the filesystem.
    disks: Mutex<BTreeMap<u64, Arc<DiskStats>>>,
}

impl DirStats {
    /// Stores the data directories that reject records, by index.
    pub fn set_full(&self, dirs: BTreeMap<usize, FullReason>) {
        *self.full.lock().expect("the directory metrics lock is not poisoned") = dirs;
    }

    /// Returns the directories of the latest [`DirStats::set_full`].
    pub fn full(&self) -> BTreeMap<usize, FullReason> {
        self.full.lock().expect("the directory metrics lock is not poisoned").clone()
    }

    /// Returns the metrics of `filesystem`, which holds `dir`. Creates them if necessary.
    pub fn disk(&self, filesystem: u64, dir: &Path) -> Arc<DiskStats> {
        let new = || Arc::new(DiskStats { dir: dir.to_owned(), ..DiskStats::default() });
        self.disks
            .lock()
            .expect("the directory metrics lock is not poisoned")
            .entry(filesystem)
            .or_insert_with(new)
            .clone()
    }

    /// Returns the metrics of each filesystem that the core writes to, by its id.
    pub fn disks(&self) -> BTreeMap<u64, Arc<DiskStats>> {
        self.disks.lock().expect("the directory metrics lock is not poisoned").clone()
    }

    /// Stores the latest measurement of a data directory, which is `None` if it failed.
    #[inline]
    pub fn set_space(&self, data_dir: usize, space: Option<DirSpace>) {
        self.spaces.lock().expect("the directory metrics lock is not poisoned").insert(data_dir, space);
    }

    /// Returns the latest measurement of a data directory, if this core has one.
    #[inline]
    pub fn space(&self, data_dir: usize) -> Option<DirSpace> {
        *self.spaces.lock().expect("the directory metrics lock is not poisoned").get(&data_dir)?
    }
}

/// The work that a core passes to shards: produced batches, and other requests such as the reads of a fetch.
#[derive(Debug, Default)]
pub struct RoutingStats {
    /// Batches and requests for this core's own shard.
    pub local: Counter,
    /// Batches and requests for the shards of other cores.
    pub remote: Counter,
}

/// All metrics of one core. Aligned so that two cores never share a cache line.
#[derive(Debug)]
#[repr(align(128))]
pub struct CoreStats {
    /// The time at which the core last ran its tasks, which shows whether it has stalled. In nanoseconds on the
    /// [`crate::io::Io::now`] clock; 0 until the core first runs them.
    pub heartbeat_ns: Counter,
    /// The highest [`crate::io::Io::busy_time`] at any heartbeat, in nanoseconds.
    pub busy_ns: Counter,
    /// The highest [`crate::io::Io::take_longest_run`] of about the last minute, in nanoseconds.
    pub longest_run_ns: Gauge,
    /// 1 if the core runs without io_uring, otherwise 0. It is only for reports; see [`CoreStats::io_backend`].
    pub(crate) uses_epoll: Gauge,
    /// The share of the core's work that crosses to other cores.
    pub routing: RoutingStats,
    /// Bytes that the core has decompressed to validate produced batches.
    pub decompressed_bytes: Counter,
    /// The broker's directories.
    pub dirs: DirStats,
    /// 1 while the core is not ready to serve, otherwise 0. It is not ready in either of these cases:
    /// - Produce requests are rejected because the disk is full or has failed.
    /// - The node is only a controller and has no contact with an active controller.
    pub is_unready: Gauge,
    /// 1 while the core rejects all produce requests, because its disks are full or have failed.
    pub rejects_writes: Gauge,
    /// 1 once the core has stopped acknowledging records after an I/O error.
    pub has_disk_failure: Gauge,
    /// The number of partitions that the core owns.
    pub partitions: Gauge,
    /// Traffic counters, indexed by API key.
    pub apis: [ApiStats; APIS],
    /// Latency of each request processing stage.
    pub stages: Stages,
    /// Total request latency, by request type.
    pub requests: RequestTimes,
    /// Requests that caused their connection to be closed, by reason.
    pub rejections: RequestRejections,
    /// Rejected produce batches, by error code.
    pub produce_errors: ErrorCounts,
    /// Throughput, latency and file usage of the core's write-ahead journal.
    pub journal: JournalStats,
    /// Metrics of background storage work, such as segment writes, recovery checkpoints and cache evictions.
    pub housekeeping: HousekeepingStats,
    /// Reads of segments.
    pub reads: ReadStats,
    /// Replication and cluster state.
    pub replication: ReplicationStats,
    /// Open, accepted and rejected client connections.
    pub connections: ConnectionStats,
    /// Results of zero-copy sends. All zero unless they are enabled.
    pub zero_copy: ZeroCopyStats,
    /// Tiered storage.
    pub remote: RemoteStats,
    /// Dead-letter queues.
    pub dead_letters: DeadLetterStats,
    /// The number of requests that are waiting on this core's partitions, either for records to become durable or for
    /// new records to arrive.
    pub waiting: Gauge,
    /// The core's memory usage in bytes, broken down by what the memory is used for. The categories are in the order of
    /// [`crate::memory::Class::ALL`].
    pub memory: [Gauge; Class::ALL.len()],
    /// The number of records above the high watermark that `durability=relaxed` has acknowledged.
    pub acknowledged_not_durable: Gauge,
    /// Use and capacity of the limits on state that clients accumulate.
    pub limits: LimitTable,
    /// The groups that the core coordinates, with their lag.
    pub groups: groups::GroupSamples,
    /// The latest cluster events. Only the metadata core records any.
    pub events: events::RecentEvents,
}

impl Default for CoreStats {
    fn default() -> CoreStats {
        CoreStats {
            heartbeat_ns: Counter::default(),
            busy_ns: Counter::default(),
            longest_run_ns: Gauge::default(),
            uses_epoll: Gauge::default(),
            routing: RoutingStats::default(),
            decompressed_bytes: Counter::default(),
            dirs: DirStats::default(),
            is_unready: Gauge::default(),
            rejects_writes: Gauge::default(),
            has_disk_failure: Gauge::default(),
            partitions: Gauge::default(),
            apis: std::array::from_fn(|_| ApiStats::default()),
            stages: Stages::default(),
            requests: RequestTimes::default(),
            rejections: RequestRejections::default(),
            produce_errors: ErrorCounts::default(),
            journal: JournalStats::default(),
            housekeeping: HousekeepingStats::default(),
            reads: ReadStats::default(),
            replication: ReplicationStats::default(),
            connections: ConnectionStats::default(),
            zero_copy: ZeroCopyStats::default(),
            remote: RemoteStats::default(),
            dead_letters: DeadLetterStats::default(),
            waiting: Gauge::default(),
            memory: Default::default(),
            acknowledged_not_durable: Gauge::default(),
            limits: LimitTable::default(),
            groups: groups::GroupSamples::default(),
            events: events::RecentEvents::default(),
        }
    }
}

impl CoreStats {
    /// Returns the name of the kernel interface that the core uses: `io_uring` or `epoll`.
    pub fn io_backend(&self) -> &'static str {
        if self.uses_epoll.get() == 0 { "io_uring" } else { "epoll" }
    }

    /// Returns the counters for API `key`. Out-of-range keys share the last entry.
    #[inline]
    pub fn api(&self, key: i16) -> &ApiStats {
        &self.apis[usize::try_from(key).unwrap_or(APIS).min(APIS - 1)]
    }

    /// Updates the timestamp that shows that the core is still running its tasks. `now_ns` is read from the core's own
    /// clock. The stored time never decreases.
    #[inline]
    pub fn record_heartbeat(&self, now_ns: u64) {
        let past = now_ns.saturating_sub(self.heartbeat_ns.get());
        self.heartbeat_ns.add(past);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_grow_and_times_fall_into_their_bucket() {
        assert!(BOUNDS_US.is_sorted_by(|a, b| a < b));
        assert_eq!((BOUNDS_US[0], BOUNDS_US[6], BOUNDS_US[BUCKETS - 1]), (10, 100, 70_000_000));
        let histogram = Histogram::default();
        let times = [0, 10, 11, 15, 70_000_000, 70_000_001, u64::MAX / 2_000];
        times.iter().for_each(|us| histogram.record(Duration::from_micros(*us)));
        let counts = histogram.counts();
        assert_eq!((counts[0], counts[1], counts[BUCKETS - 1], counts[BUCKETS]), (2, 2, 1, 2));
        assert_eq!(counts.iter().sum::<u64>(), times.len() as u64);
    }

    #[test]
    fn every_error_code_has_its_own_counter() {
        let errors = ErrorCounts::default();
        wire::protocol::ErrorCode::ALL.iter().for_each(|error| errors.record(error.code()));
        for error in wire::protocol::ErrorCode::ALL {
            assert_eq!(errors.get(error.code()), u64::from(error.code() != 0), "{}", error.name());
        }
    }

    #[test]
    fn every_api_has_its_own_counters() {
        let stats = CoreStats::default();
        wire::protocol::ApiKey::ALL
            .iter()
            .filter(|api| api.is_kafka())
            .for_each(|api| stats.api(api.code()).requests.add(1));
        assert!(
            wire::protocol::ApiKey::ALL.iter().filter(|api| api.is_kafka()).all(|api| stats
                .api(api.code())
                .requests
                .get()
                == 1)
        );
        stats.api(i16::MIN).requests.add(1);
        stats.api(i16::MAX).requests.add(1);
        assert_eq!(stats.apis[APIS - 1].requests.get(), 2);
    }

    #[test]
    fn heartbeat_never_decreases() {
        let stats = CoreStats::default();
        [5, 9, 7].into_iter().for_each(|at| stats.record_heartbeat(at));
        assert_eq!(stats.heartbeat_ns.get(), 9);
    }
}
