//! Requests to a shard and their replies, and the arguments and results of calls of its services.
//!
//! All types are `Send`, because a request travels to the core that owns its partitions and the reply travels back. One
//! request carries all partitions of a client request that one core owns; each is called a part. Topic names have
//! already been resolved to topic ids.

pub(super) mod apply_queue;
pub mod exchange;
pub mod reply;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_coordinator::fetching::Observation;
use engine_coordinator::fetching::Placeholders;
use engine_coordinator::fetching::watch::{Marks, Slot, Watch};
pub use engine_coordinator::sharing::partition::{Acknowledgement, AcquireMode, Acquired, RENEW, Span};
use engine_metadata::{MetadataDelta, MetadataImage};
pub use engine_replication::message::StopStep;
use engine_runtime::io::Instant;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use wire::protocol::ErrorCode;
pub use wire::record::control::EndTransactionMarker;
use wire::record::validate::RecordError;

pub use crate::log::PartitionId;
pub use crate::log::producers::state::ActiveProducer;

/// The time within which a batch that a broker has built must be committed.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// A list with an entry for each partition of a request. A single entry needs no allocation.
pub type Parts<T> = SmallVec<T, 1>;

/// A request to one shard. Most can come from another shard or another broker. An operation that only the node or the
/// server starts usually needs no variant: it is a call of a service, through `Core::call_shard`.
#[derive(Debug)]
pub enum Request {
    /// Reads the records that are visible now, and marks each partition's slot at the partition's next change.
    Fetch(Read, Watcher),
    /// Looks up offsets by timestamp, or by a special value such as earliest or latest.
    ListOffsets(Vec<ListOffset>),
    /// Measures the lag of a consumer at each origin. This broker must lead the partitions.
    Lag(Vec<(PartitionId, LagOrigin)>),
    /// Reports how far these mirrored partitions have got. This broker must lead them. The second list is empty, or
    /// has for each the offset up to which the stored group offsets allow its log start to advance (mirroring M6).
    MirrorProgress(Vec<PartitionId>, Vec<i64>),
    /// Reads the batches that another replica needs to repair a corrupt range.
    CopyRange(RepairRange),
    /// Returns the leader epochs and producer state before an offset, for a follower that resumes there.
    LogState(LogStateRequest),
    /// From a leader: waits until this broker's `follower.replication.throttled.rate` allows that many more bytes.
    AcquireFollowerRate(u64),
    /// From a leader: waits until the throttle of the running operation lets this broker receive that many more bytes.
    /// The reply is [`Reply::AcquireFollowerRate`].
    AcquireMoveRate(u64),
    /// Writes transaction markers. Completes when they are on stable storage.
    WriteMarkers(Vec<MarkerPart>),
    /// Appends a batch that a broker has built. Completes when all in-sync replicas have it on stable storage.
    Append(PartitionId, Bytes),
    /// Passes a request to the coordinator of the given internal topic partition.
    Coordinate(PartitionId, engine_coordinator::Request),
    /// Passes a request to the coordinator of the given internal topic partition, as part of a producer's transaction.
    /// The records that the coordinator writes belong to that transaction.
    ///
    /// The verification guard (KIP-890) is required if they are the transaction's first records in that partition.
    CoordinateInTransaction(
        PartitionId,
        engine_coordinator::Request,
        engine_coordinator::Producer,
        Option<VerificationGuard>,
    ),
    /// Drops the cached state of these share partitions, because their persisted state was changed elsewhere.
    ShareInvalidate(SharePartitionIds),
    /// Asks the leader to make the disk space of these logs free without losing a record, for a replica that is near
    /// `--max-disk`.
    ReclaimSpace(Vec<ReclaimPart>),
    /// Tells a broker that another replica of its partitions is stopping. Any shard accepts it.
    FollowerStops(StopNotice),
    /// Manages disk space: asks the shard to report its usage or delete old segments, or allows it to append more
    /// bytes.
    Disk(DiskRequest),
    /// Updates the shard's partitions to match this metadata image. Completes when it has been applied.
    Apply(Arc<MetadataImage>, Arc<MetadataDelta>),
    /// Shuts the shard down: writes all records to their segments, so that the next startup need not replay the
    /// journal.
    Stop,
}

/// A shard's reply. Each variant corresponds to the `Request` variant of the same name.
#[derive(Debug)]
pub enum Reply {
    /// One result and one observation per partition, in request order. A partition that this shard does not have gets
    /// no observation.
    Fetch(Vec<ReadPart>, Parts<Option<Observation>>),
    /// One result per partition, in request order.
    ListOffsets(Vec<ListedOffset>),
    /// One result per offset, in request order.
    Lag(Vec<Result<PartitionLag, ErrorCode>>),
    /// One result per partition, in request order. `None` if this broker cannot report as the leader.
    MirrorProgress(Vec<Option<MirrorProgress>>),
    /// This replica's copy of the batches that another replica requested to repair its corrupt log. May be incomplete
    /// or empty.
    ///
    /// `None` if the replica is not ready to serve its copy.
    CopyRange(Option<Vec<Bytes>>),
    /// The encoded log state, and the present on the clock of its append times, in milliseconds since the Unix epoch.
    /// `None` if this replica is not the leader in that epoch or no longer has the offset.
    LogState(Option<(Bytes, i64)>),
    /// The leader may send the requested bytes.
    AcquireFollowerRate,
    /// One error code per marker, in request order; `NONE` on success.
    WriteMarkers(Vec<ErrorCode>),
    /// `NONE` if the batch is committed.
    Append(ErrorCode),
    /// The coordinator's response.
    Coordinate(engine_coordinator::Reply),
    /// The share partitions were dropped and will be reloaded on next use.
    ShareInvalidate,
    /// For each partition, the offset below which its replicas will be able to free their segments. `None` if this
    /// broker is not the leader.
    ReclaimSpace(Vec<Option<i64>>),
    /// The partitions of the notice for which the follower may not take its step yet.
    FollowerStops(Vec<PartitionId>),
    /// The shard's answer to a request about disk space, such as how much it uses or how much it freed by deleting
    /// segments. See [`DiskReply`].
    Disk(DiskReply),
    /// The shard has applied the metadata image.
    Apply,
    /// The shard has stopped. True if the shutdown was clean, so that the next startup need not replay the journal.
    Stop(bool),
}

/// A partition's size and location, as reported by DescribeLogDirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSize {
    /// The partition described.
    pub id: PartitionId,
    /// Size of the log, in bytes.
    pub bytes: u64,
    /// The recent rate of the batches that this replica has taken from producers, in bytes per second.
    pub produce_rate: u64,
    /// On a follower, the number of offsets by which it trails the high watermark last reported by the leader.
    pub offset_lag: i64,
    /// Index of the partition's data directory.
    pub data_dir: usize,
    /// Progress of the copy, if the partition is being moved to another data directory.
    pub copy: Option<LogCopy>,
}

/// The partial copy of a partition in the data directory it is moving to (Kafka's future replica).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogCopy {
    /// Index of the destination data directory.
    pub data_dir: usize,
    /// Bytes copied so far.
    pub bytes: u64,
    /// Number of offsets not copied yet.
    pub offset_lag: i64,
}

/// Identifies a client connection as (core index, connection id).
pub type Origin = (usize, u64);

/// A request to append batches, to partitions of any shards.
#[derive(Debug)]
pub struct Produce {
    /// The producer's `acks`: 0 completes on append, 1 when the batch is on the leader's stable storage, and −1 when it
    /// is on stable storage on every ISR member.
    pub acks: i16,
    /// The Produce request's version; some checks depend on it.
    pub version: i16,
    /// The sending connection. Batches with the same origin are appended to a partition in order.
    pub origin: Origin,
    /// When the connection's core sent the request to the shard. Used only for metrics.
    pub sent_at: Instant,
    /// When the request fails with `REQUEST_TIMED_OUT`. The batches may still end up in the log.
    pub deadline: Instant,
    /// The batches, one for each partition.
    pub parts: Parts<ProducePart>,
}

/// The batch for one partition of a produce request.
#[derive(Debug)]
pub struct ProducePart {
    /// The destination partition.
    pub id: PartitionId,
    /// The unvalidated `records` field of the request. A well-formed one holds exactly one v2 batch.
    pub records: Bytes,
    /// Proof that the transaction coordinator has confirmed the producer's transaction (KIP-890), obtained with
    /// `Shard::verify_transaction`. Required for a transaction's first batch in the partition; may be `None` for
    /// other batches.
    pub guard: Option<VerificationGuard>,
}

/// The condition of an append to the topic of the schema registry (schema registry G9).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEnd {
    /// The current leader epoch.
    pub leader_epoch: i32,
    /// The log end offset.
    pub offset: i64,
}

/// A token that allows one batch to open a transaction in a partition (KIP-890). It becomes invalid if the
/// transaction's commit or abort marker is written first, so a delayed batch cannot reopen the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard(pub u64);

/// A request to check whether a producer may append a transactional batch to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifyTransaction {
    /// The destination partition.
    pub id: PartitionId,
    /// The producer id of the batch.
    pub producer_id: i64,
    /// The producer epoch of the batch.
    pub epoch: i16,
    /// The sequence number of the batch's first record.
    pub first_sequence: i32,
    /// True if the producer epoch is bumped for every transaction (transaction version 2).
    pub bumps_epoch: bool,
}

/// The result of checking a producer's transaction in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// The transaction is already open in the partition, so the batch may be appended.
    Open,
    /// The producer's transaction is not open in the partition yet, so the transaction coordinator must confirm it
    /// first. The batch must then be submitted with this verification guard (KIP-890).
    NeedsCoordinator(VerificationGuard),
}

/// A commit or abort marker to write to one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MarkerPart {
    /// The destination partition.
    pub id: PartitionId,
    /// The marker to append.
    pub marker: EndTransactionMarker,
    /// True if the transaction coordinator incremented the producer epoch when it ended the transaction. The marker's
    /// epoch must then be higher than that of the partition's open transaction, or the marker is rejected as stale.
    pub bumped: bool,
}

/// The result of producing a batch to one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Produced {
    /// `NONE` if the batch is in the log. A duplicate gets the same result as the original batch.
    pub error: ErrorCode,
    /// The offset of the batch's first record, or −1.
    pub base_offset: i64,
    /// The log append time in milliseconds, or −1 if the topic uses `CreateTime`.
    pub log_append_time_ms: i64,
    /// The log start offset, or −1.
    pub log_start_offset: i64,
    /// The reasons why validation rejected the batch. Boxed, because results are copied often and rarely have any.
    pub details: Option<Box<RejectionDetails>>,
}

/// The explanation of a failed batch validation (KIP-467).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionDetails {
    /// The invalid records.
    pub record_errors: Vec<RecordError>,
    /// An error message for the batch as a whole.
    pub message: Option<String>,
}

impl Produced {
    /// Returns the result for a batch that was rejected with `error`.
    #[inline]
    pub fn rejected(error: ErrorCode) -> Produced {
        Produced { error, base_offset: -1, log_append_time_ms: -1, log_start_offset: -1, details: None }
    }
}

/// A request to read the currently visible records from partitions of one shard.
#[derive(Debug)]
pub struct Read {
    /// Whether to stop at the last stable offset and to list aborted transactions.
    pub read_committed: bool,
    /// Maximum bytes to return for all partitions together.
    pub max_bytes: usize,
    /// If true, the first batch found is returned even if it exceeds the size limits (KIP-74).
    pub min_one_batch: bool,
    /// The partitions to read, in the order requested by the client.
    pub parts: Vec<ReadFrom>,
}

/// The read position and limits for one partition.
#[derive(Debug, Clone)]
pub struct ReadFrom {
    /// The partition to read.
    pub id: PartitionId,
    /// The current leader epoch known to the client, or −1 to skip the check.
    pub current_leader_epoch: i32,
    /// The leader epoch of the client's last fetched record, or −1. Used to detect log divergence (KIP-595).
    pub last_fetched_epoch: i32,
    /// The first offset to read.
    pub offset: i64,
    /// Maximum bytes to return for this partition.
    pub max_bytes: usize,
    /// True if a follower may serve the read (KIP-392).
    pub allow_follower: bool,
    /// How the reader gets the offsets that have no record for it.
    pub placeholders: Placeholders,
}

impl ReadFrom {
    /// Creates a leader-only read with no epoch checks.
    pub fn new(id: PartitionId, offset: i64, max_bytes: usize) -> ReadFrom {
        ReadFrom {
            id,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            offset,
            max_bytes,
            allow_follower: false,
            placeholders: Placeholders::Stored,
        }
    }
}

/// A range of batches that a replica requests from another replica because its own copy is corrupt. The batches are
/// consecutive and are covered by one stored CRC.
#[derive(Debug, Clone, Copy)]
pub struct RepairRange {
    /// The partition that contains the range.
    pub id: PartitionId,
    /// The first offset of the range.
    pub base_offset: i64,
    /// The end offset of the range, exclusive.
    pub end_offset: i64,
    /// Maximum bytes to return. The first batch is returned even if it is larger.
    pub bytes: u32,
}

/// The result of reading one partition.
#[derive(Debug, Clone)]
pub struct ReadPart {
    /// The error code of the read; `NONE` on success. Possible errors are `OFFSET_OUT_OF_RANGE`, `CORRUPT_MESSAGE`,
    /// `FENCED_LEADER_EPOCH`, `UNKNOWN_LEADER_EPOCH`, `NOT_LEADER_OR_FOLLOWER`, `KAFKA_STORAGE_ERROR` and
    /// `UNKNOWN_TOPIC_OR_PARTITION`.
    pub error: ErrorCode,
    /// One past the last visible offset; −1 with an error.
    pub high_watermark: i64,
    /// The last stable offset, below which no record belongs to an open transaction; −1 if the read failed.
    pub last_stable_offset: i64,
    /// The log start offset; −1 with an error.
    pub log_start_offset: i64,
    /// The (epoch, end offset) at which the client's log diverges from the leader's, if it does.
    pub diverging_epoch: Option<(i32, i64)>,
    /// The (producer id, first offset) of each aborted transaction that overlaps the records. Only filled for
    /// `read_committed`.
    pub aborted_transactions: Vec<(i64, i64)>,
    /// Complete batches in offset order. The buffers are shared with the log, not copied.
    pub records: Vec<Bytes>,
    /// True if records are available but not even the first batch fits within the size limit.
    pub exceeds_limit: bool,
    /// True if the first batch is oversized and still waits for the node's allowance. Reading again continues the wait.
    pub awaits_memory: bool,
    /// The requested offset, if its records are being loaded from the remote tier. `Fetcher::wait_for_loads`
    /// waits for them.
    pub loading_offset: Option<i64>,
    /// True if the records come from the remote tier. A fetch returns them without waiting for more, because they may
    /// leave the cache meanwhile.
    pub is_remote: bool,
    /// True if a mirror has yet to copy the requested offset. A fetch waits in spite of the error (mirroring M23).
    pub is_ahead_of_mirror: bool,
}

/// The state of a mirrored partition on its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorProgress {
    /// The log start offset, over both tiers.
    pub start: i64,
    /// The last stable offset.
    pub stable_end: i64,
    /// The high watermark.
    pub committed_end: i64,
    /// The log end offset.
    pub end: i64,
    /// The number of open transactions.
    pub open_transactions: u32,
    /// The source's high watermark in its last response.
    pub source_end: Option<i64>,
    /// The source's leader epoch in which the logs were last found to agree (mirroring M10).
    pub checked_epoch: Option<i32>,
    /// True if the leader no longer copies. Its own markers may then have raised the offsets.
    pub is_sealed: bool,
    /// The time since the log last had all records of the source, in milliseconds. `None` if this leader never had.
    pub behind_ms: Option<u64>,
    /// The reason why the partition makes no progress, as a clause.
    pub problem: Option<String>,
    /// True if the copy cannot continue before its log start has followed the source's (mirroring M6).
    pub needs_deletion: bool,
}
engine_runtime::link::field::fields!(MirrorProgress {
    start,
    stable_end,
    committed_end,
    end,
    open_transactions,
    source_end,
    checked_epoch,
    is_sealed,
    behind_ms,
    problem,
    #[since(V4)]
    needs_deletion
});

/// A follower's request for the log state at an offset.
#[derive(Debug, Clone, Copy)]
pub struct LogStateRequest {
    /// The partition.
    pub id: PartitionId,
    /// The epoch in which the receiver must be the leader.
    pub leader_epoch: i32,
    /// The offset at which the follower resumes.
    pub offset: i64,
}

impl ReadPart {
    /// Returns a result with `error` and no records.
    pub fn rejected(error: ErrorCode) -> ReadPart {
        ReadPart {
            error,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            diverging_epoch: None,
            aborted_transactions: Vec::new(),
            records: Vec::new(),
            exceeds_limit: false,
            awaits_memory: false,
            loading_offset: None,
            is_remote: false,
            is_ahead_of_mirror: false,
        }
    }
}

/// The subscription on whose behalf a request reads.
#[derive(Debug)]
pub struct Watcher {
    /// Receives the changes.
    pub marks: Marks,
    /// The slot of each partition of the request, in request order.
    pub slots: Parts<Slot>,
}

/// One partition of a ListOffsets request.
#[derive(Debug, Clone)]
pub struct ListOffset {
    /// The partition to query.
    pub id: PartitionId,
    /// The current leader epoch known to the client, or −1 to skip the check.
    pub current_leader_epoch: i32,
    /// A time in milliseconds, or −1 latest, −2 earliest, −3 greatest timestamp, −4 earliest local,
    /// −5 latest tiered.
    pub timestamp: i64,
    /// Whether "latest" is the last stable offset.
    pub read_committed: bool,
    /// True if a follower may serve the request.
    pub allow_follower: bool,
}

/// The ListOffsets result for one partition. All values are −1 if no record matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedOffset {
    /// The error code; `NONE` on success.
    pub error: ErrorCode,
    /// The record's timestamp, or −1 for queries such as earliest and latest.
    pub timestamp: i64,
    /// The offset found, or −1.
    pub offset: i64,
    /// The leader epoch of the record found, or −1 if unknown.
    pub leader_epoch: i32,
}

impl ListedOffset {
    /// Returns a result with no offset. `error` is `NONE` if simply no record matched.
    #[inline]
    pub fn unknown(error: ErrorCode) -> ListedOffset {
        ListedOffset { error, timestamp: -1, offset: -1, leader_epoch: -1 }
    }
}

/// The most origins in one [`Request::Lag`].
pub const MAX_LAG_OFFSETS: usize = 2_000;

/// The place in a log from which a lag is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LagOrigin {
    /// An offset, which may lie outside the log.
    Offset(i64),
    /// The first offset that may have been appended within this many milliseconds before now.
    Age(u64),
}

/// How far a consumer at some offset is behind the end of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct PartitionLag {
    /// The consumer's offset.
    pub offset: i64,
    /// The log start offset.
    pub start: i64,
    /// The last stable offset.
    pub stable_end: i64,
    /// The high watermark.
    pub end: i64,
    /// The time since the first unconsumed record was appended, in milliseconds; 0 only if there is no such record.
    pub age_ms: u64,
    /// True if the error of `age_ms` may exceed both two seconds and 5 %.
    pub is_estimate: bool,
    /// How near that record is to deletion: the greater of its age over `retention.ms`, and the size of the later
    /// segments over `retention.bytes`. 0 without a limit or a record.
    pub retention_ratio: f64,
}

/// One partition of an OffsetForLeaderEpoch request.
#[derive(Debug, Clone)]
pub struct EpochEnd {
    /// The partition to query.
    pub id: PartitionId,
    /// The current leader epoch known to the client, or −1 to skip the check.
    pub current_leader_epoch: i32,
    /// The leader epoch whose end offset is requested.
    pub leader_epoch: i32,
}

/// The OffsetForLeaderEpoch result: the largest epoch not above the requested one, and its end offset. Both are −1 if
/// there is no such epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EpochEndResult {
    /// The error code; `NONE` on success.
    pub error: ErrorCode,
    /// The largest leader epoch not above the requested one, or −1.
    pub leader_epoch: i32,
    /// The end offset (exclusive) of the leader epoch that was found, or −1 if none was.
    pub end_offset: i64,
}

/// A request to delete the records before an offset in partitions of one shard.
#[derive(Debug)]
pub struct DeleteRecords {
    /// When the request fails with `REQUEST_TIMED_OUT`. The records may still be deleted.
    pub deadline: Instant,
    /// Each partition with its new log start offset; −1 means the high watermark.
    pub parts: Vec<(PartitionId, i64)>,
}

/// The DeleteRecords result for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletedRecords {
    /// The error code; `NONE` on success.
    pub error: ErrorCode,
    /// The new log start offset; −1 with an error.
    pub low_watermark: i64,
}

impl DeletedRecords {
    /// Returns the result for a deletion that failed with `error`.
    #[inline]
    pub fn rejected(error: ErrorCode) -> DeletedRecords {
        DeletedRecords { error, low_watermark: -1 }
    }
}

/// The contents of [`Request::FollowerStops`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopNotice {
    /// The id of the stopping broker.
    pub broker: i32,
    /// The stopping process.
    pub incarnation: wire::protocol::Uuid,
    /// The step that the broker takes once the notice is confirmed.
    pub step: StopStep,
    /// The partitions of which both brokers have a replica.
    pub partitions: Vec<PartitionId>,
}

/// One replica's part of [`Request::ReclaimSpace`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReclaimPart {
    /// The partition.
    pub id: PartitionId,
    /// The end offset of the segments that the replica wants to free.
    pub end: i64,
    /// The replica's log end offset.
    pub log_end: i64,
}

/// The disk space that a broker has for new replicas.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaSpace {
    /// The capacity and the free space in bytes, within `--max-disk`. `None` if a disk could not be measured.
    pub disk: Option<(u64, u64)>,
    /// The free space of the emptiest disk in bytes, if the broker has several.
    pub max_replica_bytes: Option<u64>,
    /// True if producers need the space that the replicas of unfinished reassignments take.
    pub must_revert_copies: bool,
}

/// The place outside the cluster's disks that has the records of a partition too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redundancy {
    /// The remote store, once they are uploaded.
    Tiered,
    /// The source of a mirror.
    Mirrored,
    /// The cluster may have the only copy.
    None,
}

/// Messages with which shard 0 manages the disk usage of all shards. Data directories are identified by index.
#[derive(Debug)]
pub enum DiskRequest {
    /// Asks the shard to report its disk usage.
    ///
    /// Each shard is allotted a share of the free disk space. This request also takes back half of the unused share, so
    /// that it can go to shards that need it.
    Usage {
        /// True if the shard must also find the space that is no reason to delete records. It then visits every log.
        is_detailed: bool,
    },
    /// Asks shard 0 for the space that the broker has for new replicas.
    ReplicaSpace {
        /// True if the disks must be measured again first.
        is_fresh: bool,
    },
    /// Asks the shard to evict uploaded segments from these data directories, until this many bytes are freed.
    Evict(Vec<usize>, u64),
    /// Grants the receiving shard more disk space, with one entry per data directory. Free space is divided among the
    /// shards, and each may append only as many bytes as it has been granted.
    Grant(Vec<QuotaGrant>),
    /// Asks shard 0, which divides the free disk space among all shards, for a larger share (quota). The sending shard
    /// has used up its share and has a batch waiting to be appended.
    QuotaNeeded,
    /// Asks for the age of the shard's oldest deletable segment in these data directories.
    Oldest(Vec<usize>, Redundancy),
    /// Asks the shard to delete its oldest segments.
    DeleteOldest {
        /// Indexes of the data directories in which to delete the oldest segments.
        data_dirs: Vec<usize>,
        /// Selects the partitions.
        redundancy: Redundancy,
        /// Cutoff time for deleting segments, in seconds since the Unix epoch. A segment that received records after
        /// this time is kept.
        newest_s: u32,
        /// How many bytes of disk space to free by deleting the oldest segments.
        bytes: u64,
    },
}

/// A shard's reply to a `DiskRequest`.
#[derive(Debug)]
pub enum DiskReply {
    /// The shard's disk usage.
    Usage {
        /// The disk space of the shard's records in bytes, including preallocation and the next compaction output.
        record_bytes: u64,
        /// The size of the shard's journal once all its files exist, in bytes.
        journal_bytes: u64,
        /// The normal size of the shard's startup reserve, in bytes.
        reserve_bytes: u64,
        /// Usage details for each data directory, by index.
        data_dirs: Vec<DirUsage>,
    },
    /// When the oldest deletable segment received its last record, in seconds since the Unix epoch. `None` if no
    /// segment is deletable.
    Oldest(Option<u32>),
    /// The space for new replicas.
    ReplicaSpace(ReplicaSpace),
    /// The number of bytes released by deleting or evicting segments.
    Deleted(u64),
    /// The request was handled and has no result, or the shard is shutting down.
    Done,
}

/// One shard's usage of one data directory, in bytes.
#[derive(Debug, Default, Clone, Copy)]
pub struct DirUsage {
    /// Bytes of deleted segments whose files have not been removed yet.
    pub pending_deletion: u64,
    /// Bytes that will be written even if no more records arrive: records not yet copied from the journal to segments,
    /// and journal files not created yet.
    pub pending_writes: u64,
    /// This shard's remaining share of the data directory's free disk space, in bytes. Producers' appends use it up.
    pub quota: u64,
    /// The disk space that the shard is asking for: the size in bytes of its largest waiting batch. Each shard is
    /// allotted a share of the free space, and a batch waits if it does not fit into that share.
    pub requested: u64,
    /// The size of the largest batch for which the copy of a new replica has paused, or 0.
    pub paused_copy_batch: u64,
    /// The space of the replicas that a reassignment may still take away, or has taken away. 0 unless detailed.
    pub copy_bytes: u64,
    /// The space of other logs that will become free without the loss of a record. 0 unless detailed.
    pub reclaimable_bytes: u64,
    /// The remaining space of the partitions that follow the source of a mirror. Only a detailed usage has it.
    pub mirrored_bytes: u64,
    /// The size of the unfinished copy of a partition that is moving here from another data directory.
    pub staged_bytes: u64,
}

impl DirUsage {
    /// Returns how many bytes must be added to the shard's share of the free disk space so that its largest waiting
    /// batch fits.
    pub(super) fn shortfall(&self) -> u64 {
        self.requested.saturating_sub(self.quota)
    }
}

/// A grant of more disk space to one shard in one data directory. Free space is divided among the shards, and each may
/// append only as many bytes as it has been granted (its quota).
#[derive(Debug, Default, Clone, Copy)]
pub struct QuotaGrant {
    /// Bytes of disk space granted to the shard for producers' appends, on top of what it has left from earlier grants.
    pub extra_bytes: u64,
    /// True if the shard must release the rest of its earlier grants, because that space is no longer free.
    pub revokes: bool,
    /// The bytes that the broker may still write before it reaches a `--max-disk` size.
    pub below_max_disk: u64,
    /// The bytes that all shards together may still add to new replicas in this directory. `None` without a limit.
    pub copy_space: Option<u64>,
    /// The shard's part of `copy_space` until the next grant.
    pub copy_quota: u64,
    /// Set while the directory is short of space: the bytes of active segments that the shard may leave unsealed.
    pub reclaim_slack: Option<u64>,
    /// True if the disk has no free space and none is about to be freed.
    pub is_full: bool,
    /// Total free space of the directory's disk in bytes, or `None` if it could not be measured.
    pub free_bytes: Option<u64>,
}

/// A set of share partitions that belong to one share group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharePartitionIds {
    /// The share group id.
    pub group: String,
    /// The topic partitions.
    pub ids: Vec<PartitionId>,
}

/// A request to acquire records for a share group member (KIP-932).
#[derive(Debug)]
pub struct ShareAcquire {
    /// The share group id.
    pub group: String,
    /// The id of the acquiring member.
    pub member: String,
    /// The partitions to acquire from, in the order in which they are served.
    pub ids: Vec<PartitionId>,
    /// Maximum bytes for all partitions together. The first batch found is returned even if it is larger.
    pub max_bytes: usize,
    /// Minimum bytes of records that must be available. With fewer, the share group member acquires nothing.
    pub min_bytes: usize,
    /// Maximum records for all partitions together.
    pub max_records: i64,
    /// Whether `max_records` may be exceeded to finish a batch.
    pub mode: AcquireMode,
    /// Preferred maximum number of records in each offset range that the share group member acquires.
    pub batch_size: i64,
    /// Id of the member's connection, unique within the broker.
    pub connection: u64,
}

/// The result of acquiring records from one share partition.
#[derive(Debug)]
pub enum ShareAcquired {
    /// No records can be acquired now: the share partition is loading, or too many records are in flight.
    Nothing,
    /// Nothing was acquired, because the available records amount to less than the request's `min_bytes`. Holds the
    /// start and end offsets of those records.
    TooFew(i64, i64),
    /// The records that the share consumer acquired. Empty if other consumers in its share group acquired them first or
    /// the end of the log was reached.
    Records {
        /// The complete batches that contain the acquired records, in offset order. The buffers are shared with the
        /// log.
        records: Vec<Bytes>,
        /// The offset ranges within `records` that the member acquired.
        acquired: Vec<Acquired>,
    },
    /// The share partition cannot be read, for the given reason.
    Rejected(ErrorCode),
}

/// The state of a share partition after an acquisition.
#[derive(Debug, Default)]
pub struct ShareObservation {
    /// True if there is nothing to acquire or to report until one of the watches reports a change.
    pub is_at_end: bool,
    /// The next offset to acquire, if it is being loaded from the remote tier. `Fetcher::wait_for_loads` waits for it.
    pub loading_offset: Option<i64>,
    /// The watches of the share partition and of its log.
    pub watches: [Option<Watch>; 2],
}

/// A request to apply a share group member's acknowledgements.
#[derive(Debug)]
pub struct ShareAcknowledge {
    /// The share group id.
    pub group: String,
    /// The id of the acknowledging member.
    pub member: String,
    /// Id of the member's connection, unique within the broker.
    pub connection: u64,
    /// The acknowledgements for each partition, in offset order.
    pub parts: Vec<(PartitionId, Vec<Acknowledgement>)>,
}

/// The Kafka error code and message returned to a share consumer whose record acknowledgements are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareRejection(pub ErrorCode, pub &'static str);

/// The state of a tiered partition on its leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct TierStatus {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The log start offset, over both tiers.
    pub log_start_offset: i64,
    /// The first offset on the leader's disk.
    pub local_start_offset: i64,
    /// One past the last uploaded offset.
    pub remote_end_offset: i64,
    /// The number of offsets above the remote tier, which a restore would lose.
    pub local_only_records: u64,
    /// The size of the segments on the leader's disk.
    pub local_bytes: u64,
    /// The size of the records in the store.
    pub remote_bytes: u64,
    /// The size of the sealed segments that are due for upload.
    pub lag_bytes: u64,
    /// Set while a replica needs an upload to stay within `--max-disk`. It says why the upload has not finished.
    pub space_wait: Option<String>,
    /// The size of the records above the remote tier.
    pub local_only_bytes: u64,
    /// True if the partition was restored, and waits for `corelog remote resume-retention`.
    pub is_retention_paused: bool,
    /// True if the partition waits for `corelog remote adopt`.
    pub is_frozen: bool,
    /// The reason why uploads or deletions do not succeed, if they do not.
    pub stall_reason: Option<String>,
}

/// The effect that adopting a manifest has on the leader's log.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdoptionEffect {
    /// The log continues the manifest.
    None,
    /// The log, which has these offsets, is shorter than the manifest or differs from it, and is emptied (TS16).
    DiscardsLog(Range<i64>),
    /// The log is kept, but these offsets will be read from the store. Equal leader epochs do not prove equal records
    /// there, because a cluster that has lost metadata assigns its epochs again.
    Overlaps(Range<i64>),
    /// These offsets lie between the manifest and the log, so the manifest's records cannot be served.
    LeavesGap(Range<i64>),
}
