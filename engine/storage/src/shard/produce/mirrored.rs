//! The leader's changes to the log of a mirrored partition: copied batches, fillers, the log start, and sealing.
//!
//! Invariant: there is no await between the check of the role, the mirroring state and the log end, and the append
//! (mirroring M3). Every copied batch therefore gets the offsets that it has on the source.

use std::rc::Rc;
use std::time::Duration;

use engine_metadata::mirrors::Cut;
use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::stats::DiskWork;
use wire::protocol::ErrorCode;
use wire::record::batch::{BatchView, batches};
use wire::record::control::{EndTransactionMarker, end_transaction_marker, is_revoking_marker, reset_marker};

use super::parking::CHECK_INTERVAL;
use crate::log::CompactionBounds;
use crate::log::partition::direct::QueueLevel;
use crate::log::partition::reader::{ReadBounds, ReadOutcome};
use crate::log::partition::replication::filler;
use crate::shard::Shard;
use crate::shard::context::upcalls::ReplicaEvents;
use crate::shard::disk::max_disk::has_undamaged_source;
use crate::shard::message::{DiskRequest, Produced, Request};
use crate::shard::partition::data_dirs::CopyAdmission;
use crate::shard::partition::waiters::Waiter;
use crate::shard::partition::{CommitTarget, Partition};
use crate::shard::reports::mirrors::Leadership;

/// How long one append, deletion or commit may wait.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The most revoked transactions of one partition. Each stays in memory, and a real source has few.
const MAX_REVOKED_TRANSACTIONS: usize = 100;

/// The offsets of a mirrored log on its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MirroredLog {
    /// The log start offset, over both tiers.
    pub start: i64,
    /// The high watermark.
    pub committed_end: i64,
    /// The log end offset.
    pub end: i64,
    /// The local leader epoch of the last offset, unless that has been deleted.
    pub last_leader_epoch: Option<i32>,
    /// The first offset of the oldest transaction that is open at the log end.
    pub first_open_offset: Option<i64>,
    /// `delete.retention.ms`, if the topic is compacted.
    pub delete_retention_ms: Option<i64>,
    /// True if the leader's disk is full, or `--max-disk` needs space to be freed.
    pub is_short_of_space: bool,
    /// True if an append would fail with [`Refusal::TooManySegments`].
    pub has_too_many_segments: bool,
}

/// The reason why a mirror cannot change a log now. Each can pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The role, the state or the log end has changed.
    #[error("the local leader is changing")]
    Changed,
    /// The ISR is smaller than `min.insync.replicas`.
    #[error("too few local replicas are in sync")]
    NotEnoughReplicas,
    /// The writes to this partition's segment do not complete. Other partitions may still accept batches.
    #[error("the writes to the local log have stalled")]
    Stalled,
    /// The partition's disk is full or has failed.
    #[error("the local disk is full or cannot be written")]
    Storage,
    /// The batch would bring a cluster with topics of its own or a damaged source too close to `--max-disk` (M25).
    #[error(
        "the copy is paused, because --max-disk has no space for it; raise --max-disk, or delete topics or records"
    )]
    MaxDisk,
    /// The shard has found no space or memory in time.
    #[error("the local disk is full or too slow")]
    Busy,
    /// The shard has no memory for the state of another transaction.
    #[error("the source has more open transactions than fit into --memory")]
    TooManyTransactions,
    /// The shard has no memory for the metadata of more segments.
    #[error(
        "the copy is paused, because the partitions of its shard have more segments than fit into --memory; raise \
         --memory, or delete records of the topics with the most segments"
    )]
    TooManySegments,
}

/// The fields of a batch's header by which a mirror recognizes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSummary {
    /// The first offset.
    pub base_offset: i64,
    /// One past the last offset.
    pub end_offset: i64,
    /// False for a filler, and for a batch that compaction has emptied.
    pub has_records: bool,
    /// The CRC, unless compaction has changed the batch.
    pub original_crc: Option<u32>,
}

impl BatchSummary {
    /// Describes `batch`.
    pub fn of(batch: &BatchView<'_>) -> BatchSummary {
        let is_original = batch.record_count() > batch.last_offset_delta() && batch.delete_horizon_ms().is_none();
        BatchSummary {
            base_offset: batch.base_offset(),
            end_offset: batch.last_offset().wrapping_add(1),
            has_records: batch.record_count() > 0,
            original_crc: is_original.then(|| batch.crc()),
        }
    }
}

impl Shard {
    /// Calls `action` if this broker is the active leader in the given epoch.
    fn as_leader<T>(&self, at: Leadership, action: impl FnOnce(&mut Partition) -> T) -> Result<T, Refusal> {
        let mut partitions = self.context.partitions.borrow_mut();
        let is_led = |it: &&mut Partition| it.epoch_if_leader() == Some(at.epoch) && it.is_active_leader();
        partitions.get_mut(&at.id).filter(is_led).map(action).ok_or(Refusal::Changed)
    }

    /// The markers that seal a log are accepted on a full disk, as the markers of local transactions are.
    fn check_can_append(&self, partition: &Partition, is_mirroring: bool) -> Result<(), Refusal> {
        let log = partition.log.borrow();
        let has_space = match is_mirroring {
            true => self.health.accepts_appends() && !partition.data_dir().is_full(),
            false => self.health.accepts_internal_appends(),
        };
        match () {
            () if !partition.is_copy() || log.activities.is_truncating() => Err(Refusal::Changed),
            () if !partition.has_enough_replicas() => Err(Refusal::NotEnoughReplicas),
            () if log.is_suspended() || log.is_broken() || !has_space => Err(Refusal::Storage),
            () => Ok(()),
        }
    }

    /// Returns the offsets of a partition that follows its source.
    ///
    /// # Errors
    /// If this broker is not its leader, or it has been sealed.
    pub fn mirrored_log(&self, at: Leadership) -> Result<MirroredLog, Refusal> {
        let partitions = self.context.partitions.borrow().len();
        let describe = |partition: &mut Partition| {
            let mut log = partition.log.borrow_mut();
            let decided = log.bounds().decided;
            partition.is_mirroring().then(|| MirroredLog {
                start: log.earliest_offset(),
                committed_end: log.committed_end(),
                end: log.log_end_offset(),
                last_leader_epoch: log.leader_epochs().epoch_of(log.log_end_offset() - 1),
                first_open_offset: log.producers().first_open_offset_beyond(decided).map(|first| first.max(decided)),
                delete_retention_ms: log.config().compaction.map(|it| it.delete_retention_ms),
                is_short_of_space: partition.data_dir().is_short(),
                has_too_many_segments: !self.store.dirty_logs.segment_memory.admits_copy(&log, partitions),
            })
        };
        self.as_leader(at, describe)?.ok_or(Refusal::Changed)
    }

    /// Returns the last batch of a log, or `None` if it has been deleted, evicted or compacted, or is corrupt.
    ///
    /// # Errors
    /// If the batch cannot be read now.
    pub async fn last_mirrored_batch(&self, at: Leadership) -> Result<Option<BatchSummary>, Refusal> {
        let log = self.as_leader(at, |partition| partition.log.clone())?;
        let end = log.borrow().log_end_offset();
        if log.borrow().durable_end_offset() < end {
            return Err(Refusal::Changed);
        }
        if log.borrow().log_start_offset() >= end {
            return Ok(None);
        }
        let chunks = match self.fetcher.read_log(&log, ReadBounds::new(end - 1..end, 1, DiskWork::Read)).await {
            Ok(ReadOutcome::Batches(chunks)) => chunks,
            Ok(ReadOutcome::Corrupt) => Vec::new(),
            _ => return Err(Refusal::Storage),
        };
        let last = chunks.iter().flat_map(|chunk| batches(chunk).flatten()).last();
        Ok(last.as_ref().map(BatchSummary::of).filter(|last| last.end_offset == end))
    }

    /// Appends a batch that has been checked, if the log ends at `end`. Returns the new log end offset.
    ///
    /// # Errors
    /// If nothing was appended.
    pub async fn append_mirrored(
        self: &Rc<Shard>,
        at: Leadership,
        end: i64,
        batch: &BatchView<'_>,
    ) -> Result<i64, Refusal> {
        let size = batch.total_size();
        self.wait_for_direct_writes(at).await?;
        let mut may_pause = self.mirror_reports.has_own_topics.get() || !has_undamaged_source(&self.context, at.id);
        if planted!(MirrorDisplacesOwnRecords) {
            may_pause = false;
        }
        if may_pause {
            self.admit_below_max_disk(at, size).await?;
        }
        while !self.try_admit(at.id, size) {
            self.as_leader(at, |partition| self.check_can_append(partition, true))??;
            let waited = Box::pin(self.wait_as_leader(at.id, size, self.context.io.now() + TIMEOUT)).await;
            if let Err(error) = waited {
                self.append_failed(at.id);
                return Err(if error == ErrorCode::RequestTimedOut { Refusal::Busy } else { Refusal::Storage });
            }
            if self.context.journal.has_capacity(size) && self.has_disk_quota(at.id, size) {
                break;
            }
        }
        self.append_to_copy(at, end, batch, true)
    }

    /// Waits while the log's queue for direct writes is full, unless it is stalled. A refusal at the first full queue
    /// would make the mirror of a busy partition fetch most batches twice.
    async fn wait_for_direct_writes(&self, at: Leadership) -> Result<(), Refusal> {
        loop {
            let seen = self.store.drained.generation();
            match self.as_leader(at, |partition| self.store.tails.queue_level(&partition.log.borrow()))? {
                QueueLevel::Low | QueueLevel::High => return Ok(()),
                QueueLevel::Full => {}
                QueueLevel::Stalled => return Err(Refusal::Stalled),
            }
            self.context.io.timeout(CHECK_INTERVAL, self.store.drained.notified_since(seen)).await;
        }
    }

    /// Takes `size` bytes of the space that can be filled without causing the deletion of a record.
    async fn admit_below_max_disk(self: &Rc<Shard>, at: Leadership, size: usize) -> Result<(), Refusal> {
        let io = &self.context.io;
        let deadline = io.coarse_now() + TIMEOUT;
        loop {
            let granted = self.disk_quota.quota_granted();
            let generation = granted.generation();
            let admit =
                |it: &mut Partition| it.data_dir().admit_copy(size as u64, it.log.borrow().bypass.unflushed_bytes());
            match self.as_leader(at, admit)? {
                CopyAdmission::Allowed => return Ok(()),
                CopyAdmission::Paused => return Err(Refusal::MaxDisk),
                CopyAdmission::AfterNextGrant if io.now() >= deadline => return Err(Refusal::Busy),
                CopyAdmission::AfterNextGrant => drop(self.send_request(0, Request::Disk(DiskRequest::QuotaNeeded))),
            }
            io.timeout_at(deadline, granted.notified_since(generation)).await;
        }
    }

    /// Counts the transactions that began below `decided` as committed, although the log has no markers for them (M12).
    /// The markers of all other transactions below `decided` must be below `end`.
    ///
    /// # Errors
    /// If the log is not committed up to `end` in time.
    pub async fn decide_mirrored(&self, at: Leadership, decided: i64, end: i64) -> Result<(), Refusal> {
        assert!(decided <= end, "a transaction is decided only within the log");
        let is_committed = self.wait_for_commits(&[(at, end)], self.context.io.now() + TIMEOUT).await[0];
        let decide = |partition: &mut Partition| {
            (is_committed && partition.is_mirroring()).then_some(()).ok_or(Refusal::Changed)?;
            let mut log = partition.log.borrow_mut();
            let own = log.bounds();
            log.set_bounds(CompactionBounds { holes: own.holes.max(end), decided: own.decided.max(decided), ..own });
            self.store.dirty_logs.mark_dirty(&partition.log, &mut log);
            drop(log);
            partition.replicated.iter_mut().for_each(|it| it.replica_mut().announce_bounds());
            self.replication.iter().for_each(|replication| replication.notify_followers(partition));
            Ok(())
        };
        self.as_leader(at, decide)?
    }

    /// Covers the offsets from `end`, where the log must end, up to `target` with fillers (M4).
    ///
    /// # Errors
    /// If the log has not reached `target`.
    pub async fn fill_mirrored(self: &Rc<Shard>, at: Leadership, mut end: i64, target: i64) -> Result<(), Refusal> {
        while end < target {
            let bytes = filler(target - end);
            end = self.append_mirrored(at, end, &BatchView::parse(&bytes).expect("a filler must parse")).await?;
            if end < target {
                self.context.io.yield_now().await;
            }
        }
        assert_eq!(end, target, "fillers must end where the next batch begins");
        Ok(())
    }

    /// The caller has waited for space in the journal, and for a copied batch also on the disk.
    fn append_to_copy(
        &self,
        at: Leadership,
        end: i64,
        batch: &BatchView<'_>,
        is_mirroring: bool,
    ) -> Result<i64, Refusal> {
        let size = batch.total_size();
        let partitions = self.context.partitions.borrow().len();
        let append = |partition: &mut Partition| {
            self.check_can_append(partition, is_mirroring)?;
            let mut log = partition.log.borrow_mut();
            let mut is_stale = partition.is_mirroring() != is_mirroring || log.log_end_offset() != end;
            if planted!(MirrorAppendsAfterStaleCheck) {
                is_stale = false;
            }
            if is_stale {
                return Err(Refusal::Changed);
            }
            let attributes = batch.attributes();
            let producers = log.producers();
            let has_memory = match attributes.is_control() {
                true => !is_revoking_marker(batch) || producers.revoked_from(0).len() < MAX_REVOKED_TRANSACTIONS,
                false => {
                    !attributes.is_transactional()
                        || producers.has_open_transaction(batch.producer_id(), batch.producer_epoch())
                        || producers.admit_transaction(batch.producer_id())
                }
            };
            if !has_memory {
                return Err(Refusal::TooManyTransactions);
            }
            let segment_memory = &self.store.dirty_logs.segment_memory;
            segment_memory.update(&mut log);
            if is_mirroring && !segment_memory.admits_copy(&log, partitions) {
                return Err(Refusal::TooManySegments);
            }
            self.journal_bypass.route(&partition.log, &mut log, size);
            let appended = log.append(&self.context.journal, batch, at.epoch);
            drop(log);
            partition.sample_state.count_produced(batch.record_count(), size);
            partition.data_dir().consume_quota(if is_mirroring { size } else { 0 });
            self.records_appended(partition);
            Ok(appended.end_offset)
        };
        let appended = self.as_leader(at, append)?;
        if appended == Err(Refusal::Storage) {
            self.append_failed(at.id);
        }
        appended
    }

    /// Waits until each log is committed up to its offset, or until `deadline`. Returns for each whether it is.
    pub async fn wait_for_commits(&self, ends: &[(Leadership, i64)], deadline: Instant) -> Vec<bool> {
        if ends.is_empty() {
            return Vec::new();
        }
        let pending = self.exchange.begin(ends.len(), &Notify::default());
        for (index, &(Leadership { id, epoch }, end)) in ends.iter().enumerate() {
            let result = Produced::rejected(ErrorCode::None);
            let waiter = Waiter {
                result,
                deadline,
                reply_to: pending.address(index),
                is_relaxed: false,
                exchange: self.exchange.clone(),
            };
            match self.context.partitions.borrow_mut().get_mut(&id) {
                Some(it) => self.commit_timeouts.wait(it, CommitTarget { id, epoch, end, acks_all: true }, waiter),
                None => waiter.fail(ErrorCode::NotLeaderOrFollower),
            }
        }
        pending.results().await.iter().map(|result| result.error == ErrorCode::None).collect()
    }

    /// Begins to delete the committed records below `start` (M6). With `waits`, returns only when all in-sync replicas
    /// have deleted them.
    ///
    /// # Errors
    /// If the deletion may not have happened.
    pub async fn delete_mirrored(&self, at: Leadership, start: i64, waits: bool) -> Result<(), Refusal> {
        let new_start = |partition: &Partition| match partition.epoch_if_leader() {
            Some(epoch) if epoch == at.epoch && partition.is_mirroring() => partition.check_new_start(start),
            _ => Err(ErrorCode::NotLeaderOrFollower),
        };
        let deadline = self.context.io.now() + TIMEOUT;
        let (log, start) = self.deleter.begin_delete(at.id, deadline, new_start).await.map_err(|_| Refusal::Changed)?;
        match waits && self.deleter.wait_for_deletion(&log, start, deadline).await.error.is_error() {
            true => Err(Refusal::Changed),
            false => Ok(()),
        }
    }

    /// Aborts the open transactions of a sealed partition and appends the reset marker (M17). Returns the cut, which
    /// counts once that marker is committed, or `None` if the partition is writable.
    ///
    /// # Errors
    /// If the call must be repeated.
    pub async fn seal_mirrored(self: &Rc<Shard>, at: Leadership) -> Result<Option<Cut>, Refusal> {
        let inspect = |partition: &mut Partition| {
            let mut log = partition.log.borrow_mut();
            let cut = partition.mirror.as_ref().filter(|it| !it.is_writable).map(|it| it.cut(&log));
            let decided = log.bounds().decided;
            let mut open = log.producers().open_since(0..i64::MAX);
            // Compaction K9: this replica has missed the commit marker of a transaction below `decided`.
            open.retain(|(_, last_offset)| *last_offset >= decided);
            cut.map(|cut| (cut, log.log_end_offset(), open))
        };
        let Some((cut, mut end, open)) = self.as_leader(at, inspect)? else { return Ok(None) };
        let offset = cut.ok_or(Refusal::Changed)?;
        let now_ms = self.context.io.wall_clock_ms();
        let aborts = open.iter().map(|(producer, _)| {
            let marker = EndTransactionMarker {
                committed: false,
                producer_id: producer.producer_id,
                producer_epoch: producer.epoch,
                coordinator_epoch: producer.coordinator_epoch,
            };
            end_transaction_marker(&marker, now_ms)
        });
        for marker in aborts.chain([reset_marker(now_ms)]) {
            let deadline = self.context.io.now() + TIMEOUT;
            while !self.context.journal.has_capacity(marker.len()) {
                self.as_leader(at, |partition| self.check_can_append(partition, false))??;
                self.housekeeper
                    .wait_for_journal_space(marker.len(), deadline)
                    .await
                    .then_some(())
                    .ok_or(Refusal::Busy)?;
            }
            end = self.append_to_copy(at, end, &BatchView::parse(&marker).expect("a marker must parse"), false)?;
        }
        let aborted_transactions = open.len() as u32;
        Ok(Some(Cut { offset, reset_offset: end - 1, reset_epoch: at.epoch, aborted_transactions }))
    }
}
