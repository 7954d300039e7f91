//! A partition on its owning core: the log, the leader state and the waiting requests.
//!
//! The log knows nothing about clients; this layer decides what they may append and see.
//!
//! Invariants:
//! - No record at or above the high watermark is visible.
//! - The high watermark never exceeds the durable end offset.
//! - A `read_committed` consumer sees no record at or above the last stable offset.

pub(super) mod catch_up;
pub mod data_dirs;
pub(super) mod early_acks;
mod leader_state;
pub(super) mod link;
pub(super) mod map;
pub(super) mod metrics;
mod mirroring;
pub mod probe;
mod rejected_batches;
pub(super) mod replica_state;
mod traffic;
mod verification;
pub(super) mod waiters;

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use data_dirs::DirAssignment;
use engine_coordinator::fetching::watch::{Marks, Slot, VisibleEnd, Watch};
use engine_metadata::metadata::configs::topic_configs::TopicConfig;
use engine_metadata::metadata::image::Topic;
use engine_metadata::metadata::is_internal;
use engine_metadata::metadata::mirrors::Seal;
use engine_replication::replication::WriteMode;
use engine_runtime::io::Instant;
use engine_runtime::limits::MAX_LOG_END_OFFSET;
use leader_state::LeaderState;
use metrics::SampleState;
use mirroring::MirrorRole;
use replica_state::{Replicated, view};
use traffic::TrafficMeter;
use waiters::{CommitWaiters, Waiter};
use wire::protocol::ErrorCode;
use wire::record::batch::{BatchView, NO_SEQUENCE};
use wire::record::control::end_transaction_marker;
use wire::record::validate::{Append, Origin, Rejected, check};
use wire::record::{Checked, Codec, Scratch, TimestampType, TopicRules, Validated};

use super::message::{
    EpochEndResult, ListedOffset, LogEnd, MarkerPart, ProducePart, Produced, ReadFrom, ReadPart, RejectionDetails,
    Verification, VerificationGuard, VerifyTransaction,
};
use crate::log::journal::Journal;
use crate::log::partition::SharedLog;
use crate::log::partition::config::{LogConfig, Retention};
use crate::log::producers::state::{IncomingBatch, SequenceCheck};
use crate::log::{Log, PartitionId};

/// How long a leader's reply to `Request::ReclaimSpace` is relied on.
const RECLAIM_REPLY_LIFETIME: Duration = Duration::from_secs(3);

/// The local replica of a partition, owned by one core.
pub(crate) struct Partition {
    /// The partition's log.
    pub log: SharedLog,
    /// `<topic>-<partition>`, for log and error messages.
    pub name: Rc<str>,
    /// Replication state. `None` in single-node mode and during startup.
    pub(super) replicated: Option<Box<Replicated>>,
    pub(super) sample_state: SampleState,
    pub(super) traffic: TrafficMeter,
    data_dir: DirAssignment,
    role: LeaderState,
    rules: TopicRules,
    /// True if `cleanup.policy` includes `delete`.
    allows_delete: bool,
    /// The leader's last reply to `Request::ReclaimSpace`, and its time. Boxed to keep other partitions small.
    reclaimable_end: Option<Box<(i64, Instant)>>,
    /// True for an internal topic, in which a coordinator stores its state.
    is_internal: bool,
    /// True while this leader has yet to restore the markers of transactions that began in the remote tier. It accepts
    /// no appends until then (TS17).
    has_lost_markers: bool,
    /// The value of `read.only`.
    is_read_only: bool,
    /// True for the topic of the schema registry, which accepts only conditional appends.
    is_registry: bool,
    /// `None` if the partition has never been mirrored.
    pub(super) mirror: Option<Box<MirrorRole>>,
}

/// The error message for a batch that would pass [`MAX_LOG_END_OFFSET`].
const NO_OFFSETS_LEFT: &str = "The partition has reached the highest offset, 2^61. Produce to another topic.";

const MIRRORED: &str = "The topic is the copy of a mirror, and not writable. See `corelog mirror status`.";
const READ_ONLY: &str = "The topic has read.only=true.";
const REGISTRY: &str = "Only the built-in schema registry writes this topic; see schema.registry.owner.";

fn policy_violation(message: &str) -> AppendOutcome {
    let details = RejectionDetails { record_errors: Vec::new(), message: Some(message.to_owned()) };
    AppendOutcome::Completed(Produced {
        details: Some(Box::new(details)),
        ..Produced::rejected(ErrorCode::PolicyViolation)
    })
}

/// The rules against which a partition's incoming batches are validated.
pub(crate) struct BatchRules {
    /// The limits derived from the topic's configs.
    pub topic: TopicRules,
    pub name: PartitionName,
}

/// Displays as `<topic>-<partition>`, for error messages.
pub(crate) enum PartitionName {
    Formatted(Rc<str>),
    /// A topic and a partition index, on a core that does not own the partition.
    InTopic(Arc<Topic>, i32),
}

impl fmt::Display for PartitionName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartitionName::Formatted(name) => out.write_str(name),
            PartitionName::InTopic(topic, partition) => write!(out, "{}-{partition}", topic.name),
        }
    }
}

/// Returns the codec of a batch, or `None` if the batch is malformed or its codec is unknown.
#[inline]
fn codec_of(part: &ProducePart) -> Option<Codec> {
    BatchView::parse(&part.records).ok().and_then(|batch| batch.attributes().codec())
}

/// Returns true if validating the batch involves decompressing it.
#[inline]
pub(super) fn is_compressed(part: &ProducePart) -> bool {
    codec_of(part).is_some_and(|codec| codec != Codec::None)
}

impl BatchRules {
    /// Builds the `Append` value that batch validation takes as input: the Produce request's version, the current time
    /// and the partition's name. Does not append anything.
    pub(crate) fn append(&self, version: i16, now_ms: i64) -> Append<'_> {
        Append { origin: Origin::Client { produce_version: version }, now_ms, partition: &self.name }
    }

    /// Returns true if validating the batch needs neither decompression nor compression, so its cost is proportional to
    /// its wire size.
    pub(crate) fn is_cheap_to_validate(&self, part: &ProducePart) -> bool {
        !self.recompresses(part) && !is_compressed(part)
    }

    /// Returns true if the topic stores its batches with another codec than that of this batch.
    pub(crate) fn recompresses(&self, part: &ProducePart) -> bool {
        self.topic.compression.is_some_and(|(target, _)| Some(target) != codec_of(part))
    }

    /// Checks a batch without yielding.
    ///
    /// # Errors
    /// The reason why the batch is invalid.
    pub(crate) fn check(
        &self,
        part: &ProducePart,
        version: i16,
        now_ms: i64,
        scratch: &mut Scratch,
    ) -> Result<Checked, Rejected> {
        check(&part.records, &self.topic, &self.append(version, now_ms), scratch)
    }
}

/// The offset up to which a partition's log must be committed before an appended batch or transaction marker is
/// acknowledged. Without acks=all, being durable on the leader is enough.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitTarget {
    /// The partition that the batch was appended to.
    pub id: PartitionId,
    /// The leader epoch in which the batch was appended. Needed because after a leader change, the same offsets may
    /// hold different records.
    pub epoch: i32,
    /// The end offset of the batch, exclusive.
    pub end: i64,
    /// True if the batch must be committed on all in-sync replicas; false if local durability is enough.
    pub acks_all: bool,
}

/// The result of trying to append a batch to a partition.
pub(crate) enum AppendOutcome {
    /// The batch is in the log but cannot be acknowledged yet. Holds its end offset, and the produce result to send
    /// once the request's `acks` are satisfied.
    Appended(i64, Produced),
    /// Nothing was appended, and this produce result can be sent immediately. The batch was either rejected or a retry
    /// of an already committed batch.
    Completed(Produced),
}

/// Derives the batch validation rules from a topic's configs.
pub(super) fn topic_rules(config: &TopicConfig) -> TopicRules {
    let level = |codec| match codec {
        Codec::Gzip => config.compression_gzip_level,
        Codec::Lz4 => config.compression_lz4_level,
        Codec::Zstd => config.compression_zstd_level,
        other => other.default_level(),
    };
    TopicRules {
        compression: config.compression.map(|codec| (codec, level(codec))),
        timestamp_type: if config.log_append_time { TimestampType::LogAppendTime } else { TimestampType::CreateTime },
        timestamp_before_max_ms: config.message_timestamp_before_max_ms,
        timestamp_after_max_ms: config.message_timestamp_after_max_ms,
        max_message_bytes: config.max_message_bytes.max(0) as usize,
        max_decompressed_record_bytes: config.max_decompressed_message_bytes.max(0) as u64,
        segment_bytes: config.segment_bytes.max(0) as usize,
        compacted: config.compact,
        validates_key_schema: config.validates_key_schema,
        validates_value_schema: config.validates_value_schema,
    }
}

impl Partition {
    /// Creates the local replica of a partition, initially not the leader.
    ///
    /// The caller must first call `Log::count_producers_in` on `log`, so that its producer state counts against the
    /// memory limit, and afterwards [`Partition::apply`].
    pub(crate) fn new(log: Log, data_dir: DirAssignment, topic: &Topic) -> Partition {
        let memory = log.producer_memory();
        Partition {
            name: log.name.clone(),
            log: Rc::new(RefCell::new(log)),
            replicated: None,
            sample_state: SampleState::default(),
            traffic: TrafficMeter::default(),
            data_dir,
            role: LeaderState::new(memory),
            rules: TopicRules::default(),
            allows_delete: true,
            reclaimable_end: None,
            is_internal: is_internal(&topic.name),
            has_lost_markers: false,
            is_read_only: false,
            is_registry: false,
            mirror: None,
        }
    }

    /// Returns the partition's data directory assignment.
    pub(crate) fn data_dir(&self) -> &DirAssignment {
        &self.data_dir
    }

    /// Updates the data directory assignment after the log has been moved.
    pub(crate) fn set_data_dir(&mut self, data_dir: DirAssignment) {
        self.data_dir = data_dir;
    }

    /// Returns the topic's `max.message.bytes`.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.rules.max_message_bytes
    }

    /// Applies the topic's effective configs, and the result of [`engine_metadata::metadata::mirrors::Mirrors::seal`].
    pub(crate) fn apply(&mut self, config: &TopicConfig, seal: Option<Option<Seal>>) {
        self.rules = topic_rules(config);
        self.is_registry = config.is_registry;
        self.allows_delete = config.delete;
        self.is_read_only = config.is_read_only;
        self.mirror = seal.map(|seal| Box::new(MirrorRole::new(seal, &self.log.borrow())));
        let mut log_config = LogConfig::new(config, self.is_internal);
        if self.has_no_cut() {
            // The log start offset follows the source's instead (mirroring M6).
            log_config.retention = Retention::UNLIMITED;
        }
        self.log.borrow_mut().configure(log_config);
    }

    /// Returns true while the partition follows the source of a mirror.
    pub(super) fn is_mirroring(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.seal.is_none())
    }

    /// Returns true while the partition is mirrored or being sealed, so that its log may still grow by copied batches.
    fn has_no_cut(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.seal.is_none_or(|seal| seal.cut.is_none()))
    }

    /// Returns true while only a mirror may append to the partition (mirroring M5).
    pub(super) fn is_copy(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| !mirror.is_writable)
    }

    /// Returns the largest leader epoch not above `epoch` and its end offset, in a log that ends at `end`.
    fn end_of_epoch(&self, log: &Log, epoch: i32, end: i64) -> (i32, i64) {
        let of_mirror = self.mirror.as_ref().and_then(|mirror| mirror.epoch_end(log, epoch));
        of_mirror.map_or_else(|| log.leader_epochs().end_of(epoch, end), |end| (epoch, end))
    }

    /// Makes this replica the leader for `epoch`.
    pub(crate) fn become_leader(&mut self, epoch: i32) {
        assert!(epoch >= self.role.epoch, "{}: the leader epoch must not decrease", self.name);
        let is_change = self.epoch_if_leader() != Some(epoch);
        let is_elected = is_change && !self.continues_in(epoch);
        (self.role.epoch, self.role.is_leader) = (epoch, true);
        let mut log = self.log.borrow_mut();
        let end = log.log_end_offset();
        log.epochs().assign(epoch, end);
        if is_elected {
            self.role.first_epoch = epoch;
            self.role.first_offset = end;
        }
        if is_elected && let Some(replicated) = &mut self.replicated {
            self.role.verifications.invalidate_all();
            self.role.rejections.on_elected(end);
            replicated.acknowledged.on_elected(end);
        }
        self.mirror.iter_mut().for_each(|mirror| **mirror = MirrorRole::new(mirror.seal, &log));
        // A mirror copies lost markers from its source again.
        self.has_lost_markers = !self.is_mirroring() && !log.tiers().open_below_remote_end().is_empty();
        if planted!(LostMarkerNotRestored) {
            self.has_lost_markers = false;
        }
        if is_change || self.has_lost_markers {
            log.watchers.mark_all();
        }
    }

    /// Makes the leader of a single node begin again, after its log has got its batches from the journal.
    pub(super) fn lead_replayed_log(&mut self) {
        let Some(epoch) = self.epoch_if_leader() else { return };
        self.role.first_offset = self.log.borrow().log_end_offset();
        self.become_leader(epoch);
    }

    /// Returns true if this replica leads the epoch directly before `epoch`, so that no other broker has led in between.
    pub(super) fn continues_in(&self, epoch: i32) -> bool {
        self.epoch_if_leader() == Some(epoch - 1)
    }

    /// Returns true if this replica has been the only leader from `epoch` on.
    pub(super) fn leads_since(&self, epoch: i32) -> bool {
        self.role.is_leader && self.role.first_epoch <= epoch
    }

    /// Returns the treatment of a produced batch. A handover does not pause `acks=0`: such a producer would not
    /// send the batch to the successor, whereas replication may still deliver it.
    #[inline]
    pub(super) fn write_mode(&self, acks: i16) -> WriteMode {
        self.replicated.as_ref().filter(|_| acks != 0).map_or(WriteMode::Normal, |it| it.write_mode(acks))
    }

    pub(super) fn has_lost_markers(&self) -> bool {
        self.has_lost_markers && self.role.is_leader
    }

    /// Lets the leader serve clients, now that its log has every marker that it had lost.
    pub(super) fn on_markers_restored(&mut self) {
        self.has_lost_markers = false;
        self.log.borrow().watchers.mark_all();
    }

    /// Ends this replica's leadership and fails waiting requests with `NOT_LEADER_OR_FOLLOWER`.
    ///
    /// Also drops all verification guards, the tokens that let a producer open a transaction (KIP-890). A follower does
    /// not invalidate guards when transactions end. If this replica kept them, it could accept a stale one after
    /// becoming leader again.
    pub(super) fn resign(&mut self) {
        if let Some(replicated) = self.replicated.as_mut().filter(|_| self.role.is_leader) {
            let log = self.log.borrow();
            replicated.acknowledged.on_resigned(log.committed_end(), self.role.acknowledged_end(&log));
        }
        self.close(ErrorCode::NotLeaderOrFollower);
        self.role.verifications.invalidate_all();
        self.role.is_leader = false;
    }

    /// Returns the leader epoch if this replica is the leader.
    pub(crate) fn epoch_if_leader(&self) -> Option<i32> {
        self.role.is_leader.then_some(self.role.epoch)
    }

    /// Returns true if this replica is the leader and can be sure that no other leader has been elected in the
    /// meantime.
    pub(crate) fn is_active_leader(&self) -> bool {
        self.role.is_leader && !self.has_lost_markers && self.replicated.as_ref().is_none_or(|it| it.is_active_leader())
    }

    /// Returns the current leader epoch, or `None` if this replica may serve reads neither as leader nor as follower.
    pub(super) fn epoch_if_readable(&self) -> Option<i32> {
        let follower = || self.replicated.as_ref().filter(|it| it.serves_follower_reads(&self.log.borrow()));
        self.epoch_if_leader().or_else(|| follower().map(|it| it.replica().epoch()))
    }

    /// Returns true if this replica may tell a consumer that it has reached the end of the log. A replica that has lost
    /// contact with the cluster must not: a new leader may have more records, and the consumer would keep polling this
    /// replica forever.
    pub(super) fn can_report_end(&self) -> bool {
        if self.role.is_leader {
            self.is_active_leader()
        } else {
            self.replicated.as_ref().is_some_and(|it| it.has_controller())
        }
    }

    /// Returns true if the ISR satisfies `min.insync.replicas`, so that records can be committed.
    pub(crate) fn has_enough_replicas(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.replica().has_enough_replicas())
    }

    /// Returns true if this broker is an assigned replica; false if the partition was reassigned away.
    pub(crate) fn is_assigned(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.is_assigned())
    }

    /// Returns the lowest durable log start offset among the in-sync replicas.
    pub(crate) fn low_watermark(&self) -> i64 {
        let log = self.log.borrow();
        self.replicated.as_ref().map_or(log.log_start_offset(), |it| it.replica().low_watermark(view(&log)))
    }

    /// Checks that this replica may report its high watermark as the latest offset, and returns `NONE` if so.
    ///
    /// Returns `OFFSET_NOT_AVAILABLE` while a new leader's high watermark may still be below the previous leader's.
    /// Clients reset their positions if the latest offset decreases (replication R17). The error can last for as long
    /// as the ISR is below its minimum size, so no read of committed records may depend on this check.
    pub(crate) fn check_offsets_available(&self) -> ErrorCode {
        let is_behind = |it: &Replicated| it.replica().visible_end(view(&self.log.borrow())).is_none();
        if self.replicated.as_deref().is_some_and(is_behind) { ErrorCode::OffsetNotAvailable } else { ErrorCode::None }
    }

    /// Returns the end offset (exclusive) of the records that are durable on every in-sync replica.
    pub(crate) fn committed_end(&self) -> i64 {
        self.log.borrow().committed_end()
    }

    /// Returns the high watermark: the end offset (exclusive) of the records visible to consumers.
    ///
    /// A replica shows no local record until it knows that the records which replaced its compacted ones are committed
    /// (compaction K7). A consumer could otherwise miss a key altogether.
    pub(crate) fn high_watermark(&self) -> i64 {
        let log = self.log.borrow();
        if planted!(HighWatermarkIsLogEnd) {
            return log.log_end_offset();
        }
        if planted!(FetchReadsAcknowledged)
            && let Some(early_acks) = &self.role.early_acks
        {
            return early_acks.acknowledged_end().max(log.committed_end());
        }
        let high_watermark = log.committed_end();
        assert!(high_watermark <= log.log_end_offset(), "the high watermark must not exceed the log end offset");
        if planted!(ServesBelowHoles) {
            return high_watermark;
        }
        let is_below_holes = self.replicated.is_some() && high_watermark < log.bounds().holes;
        if is_below_holes { log.log_start_offset() } else { high_watermark }
    }

    /// Returns the last stable offset if `read_committed`, otherwise the high watermark.
    pub(crate) fn visible_end(&self, read_committed: bool) -> i64 {
        if read_committed { self.log.borrow().last_stable_offset() } else { self.high_watermark() }
    }

    /// Returns true for an internal topic, in which a coordinator stores its state.
    pub(super) fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Returns the log start offset that readers see.
    ///
    /// To readers, an internal topic is a compacted topic. Its coordinator has appended all live keys again before it
    /// deletes records, so the deleted offsets are a gap that a read skips, and the log still starts at 0.
    fn visible_start(&self, log: &Log) -> i64 {
        if self.is_internal { 0 } else { log.earliest_offset() }
    }

    /// Returns true if `--max-disk` may delete this partition's oldest records. Internal and compact-only topics are
    /// exempt.
    pub(crate) fn allows_disk_limit_deletion(&self) -> bool {
        self.allows_delete && !self.is_internal
    }

    /// Notes that the leader will make the segments below `end` free.
    pub(super) fn set_reclaimable_end(&mut self, end: i64, now: Instant) {
        self.reclaimable_end = Some(Box::new((end, now)));
    }

    /// Returns the disk space that will become free without the loss of a record. Until the leader has recently said
    /// otherwise, that is all of a tiered log, and the sealed segments of an internal topic.
    pub(super) fn reclaimable_bytes(&self, now: Instant) -> u64 {
        let log = self.log.borrow();
        let reply = self.reclaimable_end.as_deref().filter(|(_, at)| now.since(*at) < RECLAIM_REPLY_LIFETIME);
        let end = reply.map_or(i64::MAX, |(end, _)| *end);
        match () {
            () if self.is_internal => log.disk_usage().sealed_bytes_below(end),
            () if !log.is_tiered() => 0,
            () if !log.tiers().may_upload() => log.disk_usage().sealed_bytes_below(log.tiers().evictable_end()),
            () if end == i64::MAX => log.disk_usage().disk_bytes(),
            () => log.disk_usage().sealed_bytes_below(end),
        }
    }

    /// Validates a DeleteRecords `offset` (−1 means the high watermark) and returns the new log start offset.
    ///
    /// # Errors
    /// `POLICY_VIOLATION` if the cleanup policy does not include `delete`, or the partition follows a source;
    /// `OFFSET_OUT_OF_RANGE` if the offset is beyond the high watermark; `NOT_LEADER_OR_FOLLOWER`.
    pub(crate) fn check_delete_offset(&self, offset: i64) -> Result<i64, ErrorCode> {
        if !self.allows_delete || self.is_mirroring() {
            return Err(ErrorCode::PolicyViolation);
        }
        let is_all = offset == -1 && self.check_offsets_available() == ErrorCode::None;
        let start = self.check_new_start(if is_all { self.high_watermark() } else { offset })?;
        // A log that is being sealed may need the space. It still has to report where its markers begin.
        let cut = self.mirror.as_ref().filter(|_| self.is_copy()).and_then(|it| it.cut(&self.log.borrow()));
        Ok(start.min(cut.unwrap_or(start)))
    }

    /// Validates `offset` as a new log start offset, ignoring the cleanup policy, and returns it.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE` if it is negative or beyond the high watermark. `NOT_LEADER_OR_FOLLOWER` if this is not
    /// the leader, or is a new leader that cannot tell yet whether the offset is committed.
    pub(crate) fn check_new_start(&self, offset: i64) -> Result<i64, ErrorCode> {
        let is_committed = (0..=self.committed_end()).contains(&offset);
        // A new leader accepts offsets already known to be committed. If full disks block its followers, its high
        // watermark may not advance until something is deleted.
        if !self.is_active_leader() || !is_committed && self.check_offsets_available() != ErrorCode::None {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        is_committed.then_some(offset).ok_or(ErrorCode::OffsetOutOfRange)
    }

    /// Checks that this replica may serve a client's read, and returns `NONE` if so. `epoch` is the leader epoch known
    /// to the client (KIP-320). One that is older or newer than this replica's is an error, on a follower as well as on
    /// the leader.
    pub(super) fn check_reader(&self, epoch: i32, allow_follower: bool) -> ErrorCode {
        let own = self.replicated.as_ref().map_or(self.role.epoch, |it| it.replica().epoch());
        let readable_epoch = if allow_follower { self.epoch_if_readable() } else { self.epoch_if_leader() };
        match epoch {
            _ if !self.is_assigned() => ErrorCode::NotLeaderOrFollower,
            epoch if epoch != -1 && epoch < own => ErrorCode::FencedLeaderEpoch,
            epoch if epoch > own => ErrorCode::UnknownLeaderEpoch,
            _ if readable_epoch.is_none() => ErrorCode::NotLeaderOrFollower,
            _ => ErrorCode::None,
        }
    }

    /// Returns the rules against which a produced batch is validated. Validation happens before the batch waits for
    /// disk space or memory.
    ///
    /// # Errors
    /// - `KAFKA_STORAGE_ERROR` if the log is unwritable, is on a full disk, or refuses writes because it may have lost
    ///   data or its remote tier is frozen.
    /// - `NOT_LEADER_OR_FOLLOWER` if this replica cannot be sure that it is the leader, or the log is being truncated.
    pub(crate) fn batch_rules(&self) -> Result<BatchRules, ErrorCode> {
        if !self.is_active_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let log = self.log.borrow();
        if log.is_suspended() || log.is_broken() || self.data_dir.is_full() || log.tiers().may_lose_appends() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if log.activities.is_truncating() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        Ok(BatchRules { topic: self.rules.clone(), name: PartitionName::Formatted(self.name.clone()) })
    }

    /// Remembers that a producer's batch was rejected with a retriable error. This lets the partition keep the
    /// producer's batches in order, by refusing later ones until the rejected one is retried.
    pub(crate) fn record_rejection(&mut self, part: &ProducePart) {
        if let Ok(batch) = BatchView::parse(&part.records) {
            self.role.rejections.record(batch.producer_id(), batch.producer_epoch(), batch.base_sequence());
        }
    }

    /// Converts a validation failure into a produce result.
    pub(crate) fn rejected(&self, rejection: Rejected) -> Produced {
        tracing::debug!(partition = &*self.name, "rejected invalid batch: {}", rejection.detail);
        Produced {
            error: ErrorCode::from_code(rejection.reason.code())
                .expect("a validation failure must map to a Kafka error code"),
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: if rejection.includes_log_start { self.log.borrow().earliest_offset() } else { -1 },
            details: Some(Box::new(RejectionDetails {
                record_errors: rejection.record_errors,
                message: rejection.message,
            })),
        }
    }

    /// Checks whether the producer's transaction is already open in this partition. If not, issues the verification
    /// guard (KIP-890) that the transaction's first batch must carry.
    pub(crate) fn verify_transaction(&mut self, request: &VerifyTransaction) -> Verification {
        match self.log.borrow_mut().producers().has_open_transaction(request.producer_id, request.epoch) {
            true => Verification::Open,
            false => Verification::NeedsCoordinator(self.role.verifications.begin(request)),
        }
    }

    /// Checks that a transactional batch continues an open transaction or is allowed to open one.
    fn check_transaction(
        &self,
        log: &mut Log,
        batch: &IncomingBatch,
        guard: Option<VerificationGuard>,
    ) -> Result<(), ErrorCode> {
        let producers = log.producers();
        if !batch.transactional || producers.has_open_transaction(batch.producer_id, batch.epoch) {
            return Ok(());
        }
        let known = producers.contains(batch.producer_id);
        if !producers.admit_transaction(batch.producer_id) {
            // Kafka returns this retriable error while it cannot yet verify a transaction.
            return Err(ErrorCode::NotEnoughReplicas);
        }
        self.role.verifications.check(batch.producer_id, batch.first_sequence, guard, known)
    }

    /// Checks that a coordinator may append records, such as committed offsets, as part of the producer's transaction.
    ///
    /// # Errors
    /// - `INVALID_PRODUCER_EPOCH` if `epoch` is stale.
    /// - `INVALID_TXN_STATE` if the transaction is not open in this partition and `guard` does not permit opening it.
    /// - `COORDINATOR_NOT_AVAILABLE` if there is no memory for another open transaction.
    pub(crate) fn check_coordinator_append(
        &mut self,
        producer_id: i64,
        epoch: i16,
        guard: Option<VerificationGuard>,
    ) -> Result<(), ErrorCode> {
        let (first_sequence, last_sequence) = (NO_SEQUENCE, NO_SEQUENCE);
        let incoming = IncomingBatch { producer_id, epoch, first_sequence, last_sequence, transactional: true };
        let mut log = self.log.borrow_mut();
        match log.producers().check(&incoming) {
            SequenceCheck::Reject(error) => Err(error),
            SequenceCheck::Append | SequenceCheck::Duplicate(_) => {
                self.check_transaction(&mut log, &incoming, guard).map_err(|error| match error {
                    ErrorCode::NotEnoughReplicas => ErrorCode::CoordinatorNotAvailable,
                    ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
                    error => error,
                })
            }
        }
    }

    /// Returns the epoch in which this replica is, or last was, the leader.
    pub(crate) fn leader_epoch(&self) -> i32 {
        self.role.epoch
    }

    /// Appends a transaction marker, and returns the log position that must be committed before the marker is
    /// acknowledged. The caller must have checked that it fits in the journal (write-ahead log).
    ///
    /// # Errors
    /// `INVALID_PRODUCER_EPOCH` or `TRANSACTION_COORDINATOR_FENCED` for a stale marker, or a retriable error if the
    /// partition cannot accept appends now.
    pub(crate) fn append_marker(
        &mut self,
        journal: &Journal,
        part: &MarkerPart,
        now_ms: i64,
    ) -> Result<CommitTarget, ErrorCode> {
        if !self.is_active_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let mut log = self.log.borrow_mut();
        let mut is_copy = self.is_copy();
        if planted!(MirrorWritesLocalMarker) {
            is_copy = false;
        }
        // No transaction of this cluster has records in a copy.
        if is_copy {
            return Ok(CommitTarget { id: log.id, epoch: self.role.epoch, end: 0, acks_all: true });
        }
        if log.is_suspended() || log.is_broken() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if log.activities.is_truncating() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        log.producers().check_marker(&part.marker, part.bumped)?;
        self.role.verifications.on_transaction_ended(part.marker.producer_id, part.marker.producer_epoch, part.bumped);
        let bytes = end_transaction_marker(&part.marker, now_ms);
        let view = BatchView::parse(&bytes).expect("a freshly encoded marker must parse");
        let end = log.append(journal, &view, self.role.epoch).end_offset;
        Ok(CommitTarget { id: log.id, epoch: self.role.epoch, end, acks_all: true })
    }

    /// Checks the producer's sequence number and transaction state, then appends the batch. The caller must have
    /// checked that it fits in the journal (write-ahead log).
    pub(crate) fn append(
        &mut self,
        journal: &Journal,
        batch: &Validated<'_>,
        guard: Option<VerificationGuard>,
        expected_end: Option<&LogEnd>,
    ) -> AppendOutcome {
        assert!(self.role.is_leader, "{}: only the leader may assign offsets", self.name);
        let committed_end = self.committed_end();
        let mut log = self.log.borrow_mut();
        let log_start_offset = log.earliest_offset();
        let done = |base_offset, log_append_time_ms| Produced {
            error: ErrorCode::None,
            base_offset,
            log_append_time_ms,
            log_start_offset,
            details: None,
        };
        if log.log_end_offset() + i64::from(batch.last_offset_delta) >= MAX_LOG_END_OFFSET {
            return policy_violation(NO_OFFSETS_LEFT);
        }
        if self.is_copy() {
            return policy_violation(MIRRORED);
        }
        if let Some(expected) = expected_end {
            let end = LogEnd { leader_epoch: self.role.epoch, offset: log.log_end_offset() };
            let mut is_expected = *expected == end;
            if planted!(RegistryAppendsWithoutCondition) {
                is_expected = true;
            }
            if !self.is_registry || !is_expected {
                return AppendOutcome::Completed(Produced::rejected(ErrorCode::InvalidUpdateVersion));
            }
        }
        let is_reserved = self.is_registry && expected_end.is_none();
        let refusal = self.is_read_only.then_some(READ_ONLY).or(is_reserved.then_some(REGISTRY));
        if let Some(reason) = refusal.filter(|_| batch.producer.is_none()) {
            return policy_violation(reason);
        }
        if let Some(producer) = &batch.producer {
            let incoming = IncomingBatch {
                producer_id: producer.id,
                epoch: producer.epoch,
                first_sequence: producer.base_sequence,
                last_sequence: producer.last_sequence,
                transactional: batch.is_transactional,
            };
            let rejected = |error| AppendOutcome::Completed(Produced { log_start_offset, ..Produced::rejected(error) });
            let check = log.producers().check(&incoming);
            // The retry of a stored batch still succeeds, so that its producer does not send it elsewhere too.
            if let Some(reason) = refusal.filter(|_| !matches!(check, SequenceCheck::Duplicate(_))) {
                return policy_violation(reason);
            }
            if let Err(error) = log.producers().admit(producer.id, check) {
                self.role.rejections.record(producer.id, producer.epoch, producer.base_sequence);
                return rejected(error);
            }
            match check {
                SequenceCheck::Append => {
                    if !log.producers().contains(producer.id)
                        && let Some(error) = self.role.rejections.check_unknown_producer(&incoming)
                    {
                        return rejected(error);
                    }
                    if let Err(error) = self.check_transaction(&mut log, &incoming, guard) {
                        if error.retriable() {
                            self.role.rejections.record(producer.id, producer.epoch, producer.base_sequence);
                        }
                        return rejected(error);
                    }
                    self.role.rejections.on_accepted(&incoming);
                }
                SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber) => {
                    return rejected(self.role.rejections.out_of_order_error(&incoming, log.producers()));
                }
                SequenceCheck::Reject(error) => return rejected(error),
                SequenceCheck::Duplicate(original) => {
                    // Kafka returns the original's timestamp for a duplicate, even with `CreateTime`.
                    let response = done(original.base_offset, original.timestamp);
                    if planted!(DuplicateAcknowledgedEarly) {
                        return AppendOutcome::Completed(response);
                    }
                    let is_committed = original.last_offset < committed_end;
                    return if is_committed {
                        AppendOutcome::Completed(response)
                    } else {
                        AppendOutcome::Appended(original.last_offset + 1, response)
                    };
                }
            }
        }
        let view = BatchView::parse(&batch.batch).expect("a validated batch must parse");
        let timestamp = batch.pending_timestamp_type.map(|timestamp_type| (timestamp_type, batch.max_timestamp));
        let appended = log.append_with(journal, &view, self.role.epoch, 0, timestamp);
        if let Some(producer) = &batch.producer {
            let id = log.id;
            log.producers().protect(producer.id, id);
        }
        self.sample_state.count_produced(batch.record_count, batch.batch.len());
        if batch.is_transactional {
            self.role.verifications.on_transaction_opened(view.producer_id());
        }
        AppendOutcome::Appended(appended.end_offset, done(appended.base_offset, batch.log_append_time_ms.unwrap_or(-1)))
    }

    /// Appends a batch that the broker itself created, such as coordinator records. The caller must have checked that
    /// it fits in the journal (write-ahead log).
    pub(crate) fn append_internal(&mut self, journal: &Journal, batch: &[u8]) {
        assert!(self.role.is_leader, "{}: only the leader may assign offsets", self.name);
        let view = BatchView::parse(batch).expect("a batch encoded by the broker must parse");
        if view.attributes().is_transactional() {
            self.role.verifications.on_transaction_opened(view.producer_id());
        }
        self.log.borrow_mut().append(journal, &view, self.role.epoch);
    }

    /// Completes `waiter` when this partition is committed up to `target`, or earlier if both are relaxed. The wait ends
    /// with an error if leadership is lost or too few replicas are in sync.
    pub(super) fn wait_committed(&mut self, target: CommitTarget, waiter: Waiter) {
        let CommitTarget { epoch, end, acks_all, .. } = target;
        let reached = if acks_all { self.committed_end() } else { self.log.borrow().durable_end_offset() };
        match () {
            () if !self.leads_since(epoch) => waiter.fail(ErrorCode::NotLeaderOrFollower),
            () if end <= reached => waiter.succeed(),
            () if !acks_all => self.role.waiters.flushed.insert(end, waiter),
            () if self.has_enough_replicas() => self.role.waiters.committed.insert(end, waiter),
            () => waiter.fail(ErrorCode::NotEnoughReplicasAfterAppend),
        }
        self.acknowledge_early();
    }

    pub(super) fn waiters(&mut self) -> &mut CommitWaiters {
        &mut self.role.waiters
    }

    /// Fails with `error` all batches that are waiting for the in-sync replicas.
    pub(super) fn reject_uncommitted(&mut self, error: ErrorCode) {
        self.role.waiters.committed.fail_all(error);
    }

    /// Makes the next change of this partition mark `slot`.
    pub(super) fn watch(&self, marks: &Marks, slot: Slot, read_committed: bool) -> Watch {
        self.log.borrow().watchers.add(marks, slot, read_committed, self.end_for_watchers(read_committed))
    }

    /// Returns true if a reader at the visible end gets no error and no records until a [`Partition::watch`] reports a
    /// change. Without the controller's lease, that depends on the time since each follower's last keep-alive.
    pub(super) fn reports_all_changes(&self, read_committed: bool) -> bool {
        let end = self.visible_end(read_committed);
        let log = self.log.borrow();
        !self.has_lost_markers()
            && self.replicated.as_ref().is_none_or(|it| it.has_controller())
            && end >= log.earliest_offset().max(log.log_start_offset())
    }

    fn end_for_watchers(&self, read_committed: bool) -> VisibleEnd {
        let offset = self.visible_end(read_committed);
        VisibleEnd { high_watermark: self.high_watermark(), offset, bytes: self.log.borrow().received_before(offset) }
    }

    /// Marks the watchers, and completes the produce requests that are now satisfied. Called after more of the log has
    /// become durable locally or committed on all in-sync replicas.
    pub(crate) fn on_committed(&mut self) {
        self.advance_watchers();
        self.role.waiters.committed.succeed_up_to(self.committed_end());
        self.role.waiters.flushed.succeed_up_to(self.log.borrow().durable_end_offset());
        self.acknowledge_early();
    }

    fn advance_watchers(&self) {
        if planted!(LostMarkOfHighWatermark) {
            return;
        }
        self.log.borrow().watchers.on_advance(|read_committed| self.end_for_watchers(read_committed));
    }

    /// Fails all waiting producers with `error` and marks all watchers.
    pub(crate) fn close(&mut self, error: ErrorCode) {
        self.reject_uncommitted(error);
        self.role.waiters.flushed.fail_all(error);
        self.role.early_acks = None;
        if planted!(LostMarkOfLeaderChange) {
            return;
        }
        self.log.borrow().watchers.mark_all();
    }

    /// Validates a read with Kafka's checks, in Kafka's order. Returns a result that has the partition's offsets or an
    /// error, but no records yet. An offset between the high watermark and the log end is valid, and has no records.
    pub(crate) fn prepare_read(&self, from: &ReadFrom) -> ReadPart {
        let ReadFrom { current_leader_epoch, last_fetched_epoch, offset, allow_follower, .. } = *from;
        let high_watermark = self.high_watermark();
        // A leader that may have been replaced can still serve committed records, but must not claim that there are no
        // more.
        let isolation_error = if offset >= high_watermark && !self.can_report_end() {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::None
        };
        let errors = [self.check_reader(current_leader_epoch, allow_follower), isolation_error];
        if let Some(error) = errors.into_iter().find(|error| *error != ErrorCode::None) {
            return ReadPart::rejected(error);
        }
        let log = self.log.borrow();
        let last_stable_offset = log.last_stable_offset().min(high_watermark);
        let frame = ReadPart {
            high_watermark,
            last_stable_offset,
            // The local start follows a deletion in the metadata only a little later.
            log_start_offset: self.visible_start(&log).min(last_stable_offset.max(log.log_start_offset())),
            ..ReadPart::rejected(ErrorCode::None)
        };
        let (start, stable) = (frame.log_start_offset, frame.last_stable_offset);
        assert!(start <= stable && stable <= high_watermark, "{}: {start}, {stable}, {high_watermark}", self.name);
        if last_fetched_epoch >= 0 {
            let end = log.log_end_offset();
            let (epoch, epoch_end) = self.end_of_epoch(&log, last_fetched_epoch, end);
            if epoch < 0 {
                return ReadPart::rejected(ErrorCode::OffsetOutOfRange);
            }
            if epoch < last_fetched_epoch || epoch_end < offset {
                return ReadPart { diverging_epoch: Some((epoch, epoch_end)), ..frame };
            }
        }
        if offset > log.log_end_offset() && self.has_no_cut() {
            return ReadPart { is_ahead_of_mirror: true, ..ReadPart::rejected(ErrorCode::OffsetNotAvailable) };
        }
        if offset > log.log_end_offset() || offset < self.visible_start(&log) {
            return ReadPart::rejected(ErrorCode::OffsetOutOfRange);
        }
        frame
    }

    /// Returns the largest leader epoch not above `leader_epoch`, and its end offset.
    pub(crate) fn epoch_end(&self, current_leader_epoch: i32, leader_epoch: i32) -> EpochEndResult {
        let error = match self.check_reader(current_leader_epoch, false) {
            // The cut can change until the partition is writable.
            ErrorCode::None if self.is_copy() && !self.is_mirroring() => ErrorCode::OffsetNotAvailable,
            error => error,
        };
        if error != ErrorCode::None {
            return EpochEndResult { error, leader_epoch: -1, end_offset: -1 };
        }
        // A new leader's committed end may be below offsets that the reader has already consumed, and the promotion of
        // a mirror must wait for every acknowledged record.
        let log = self.log.borrow();
        let (leader_epoch, end_offset) = self.end_of_epoch(&log, leader_epoch, self.role.acknowledged_end(&log));
        EpochEndResult { error, leader_epoch, end_offset }
    }

    /// Resolves a special ListOffsets timestamp: −1 latest visible, −2 earliest, −4 earliest local, −5 latest tiered,
    /// −6 earliest pending upload (KIP-1023). Returns `None` for any value that needs a search of the log.
    pub(crate) fn special_offset(&self, timestamp: i64, read_committed: bool) -> Option<ListedOffset> {
        let log = self.log.borrow();
        let offset = match timestamp {
            -1 => self.visible_end(read_committed),
            -2 => self.visible_start(&log),
            -4 if self.is_internal => self.visible_start(&log),
            -4 => log.earliest_offset().max(log.log_start_offset()),
            -5 if log.tiers().has_remote_records() => log.remote().end - 1,
            -6 if log.is_tiered() => log.earliest_offset().max(log.remote().end),
            -5 | -6 => -1,
            _ => return None,
        };
        let leader_epoch = match timestamp {
            -5 | -6 if offset < 0 => -1,
            -5 => log.remote().end_epoch,
            -1 => self.epoch_if_readable().unwrap_or(-1),
            _ => log.leader_epochs().epoch_of(offset).unwrap_or(-1),
        };
        Some(ListedOffset { error: ErrorCode::None, timestamp: -1, offset, leader_epoch })
    }
}
