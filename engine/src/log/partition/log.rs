//! The in-memory state of one partition's log: offsets, producers, leader epochs, segments and recent batches.
//!
//! A batch is first made durable in the write-ahead journal, and later copied (*drained*) to a segment. A log tracks
//! these offsets, with the invariant `drained end <= durable end <= log end`:
//!
//! - *Log end*: the next offset to assign.
//! - *Durable end*: everything below is on stable storage, in the journal or a segment.
//! - *Drained end*: everything below is in a segment, and no longer needs the journal once a checkpoint records that.
//! - *Committed end*: the limit of what consumers may read. It is the durable end, capped by the high watermark.
//! - *Last stable offset*: the committed end, capped by the first offset of any transaction whose marker is not
//!   committed.
//!
//! This module makes no leadership decisions and does no I/O: [`super::drain`] writes the segments and
//! [`super::reader`] reads them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;

use super::activity::{Activities, Activity};
use super::config::LogConfig;
use super::direct::BypassQueue;
use super::directory::DirOwnership;
use super::segments::Segments;
use super::tail::Tail;
use super::undrained::{Undrained, UndrainedTotal};
use crate::log::PartitionId;
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::producers::cache::ProducerMemory;
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::{CompletedTransaction, ProducerStates};
use crate::log::recovery::compaction_bounds::Bounds;
use crate::log::recovery::leader_epochs::LeaderEpochs;
use crate::log::recovery::log_checkpoint::{LogCheckpoint, StoredWatermark};
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{ActiveSegment, Segment, SegmentName, SegmentWrite};
use crate::record::batch::{BatchView, batches, set_base_offset, set_leader_epoch};

/// A log shared by the tasks of one core. A borrow must never be held across an await.
pub(crate) type SharedLog = Rc<RefCell<Log>>;

/// A partition's log on the core that owns it.
pub struct Log {
    /// The partition that this log stores.
    pub id: PartitionId,
    /// The partition directory. Readers hold a clone, so after a move the old directory is removed only when the last
    /// clone is dropped.
    pub(super) dir: Rc<Path>,
    pub(super) config: LogConfig,
    owner_epoch: u64,
    log_start_offset: i64,
    /// The highest log start offset appended to the journal, which may not be durable yet.
    pending_start_offset: i64,
    log_end_offset: i64,
    durable_end_offset: i64,
    /// The high watermark from replication; `i64::MAX` for an unreplicated log. A record counts as committed once it is
    /// both below this offset and durable on this broker.
    high_watermark: i64,
    /// The high watermark to store in the next checkpoint. Until replication sets it, this is the value from the last
    /// checkpoint.
    committed: StoredWatermark,
    /// The offset that the high watermark must reach before the last stable offset can be computed. It is the log end
    /// offset at the last recovery or truncation.
    ///
    /// The computation needs `ending`, the list of transactions whose marker is not committed yet. Markers below this
    /// offset are missing from that list.
    untracked_markers_end: i64,
    /// Copies of the batches that are not durable yet, for sending to followers. `None` if no copies are kept.
    pub(super) unflushed: Option<Tail>,
    pub(super) drained_end_offset: i64,
    pub(super) tail: Tail,
    /// Counts the bytes that are durable in the journal but not yet in a segment.
    undrained: Undrained,
    received_bytes: u64,
    /// How many of the log's journal entries have been copied to a newer journal file, so that an old file could be
    /// reused. Reset when the log receives data or writes to a segment.
    forward_copies: u32,
    pub(super) segments: Segments,
    producers: ProducerStates,
    /// Transactions whose marker has been appended but is not committed yet, in marker order.
    ending: VecDeque<CompletedTransaction>,
    /// Aborted transactions whose marker has not been written to a segment yet, in marker order.
    pub(super) aborted: VecDeque<AbortedTransaction>,
    epochs: LeaderEpochs,
    corrupt_ranges: Vec<(i64, i64)>,
    suspended: bool,
    /// True if the segments cannot be written. See [`Log::is_broken`].
    broken: bool,
    /// True if the log has changed since its state was last captured for a checkpoint.
    pub(super) dirty: bool,
    /// The background operations, such as compaction or segment writes, that are running on this log.
    pub(super) activities: Activities,
    /// How far the log has been compacted.
    pub(super) bounds: Bounds,
    /// The number of truncations started, and the number that are durable.
    truncations: (u32, u32),
    /// The number of corrupt parts of segments repaired since startup.
    repairs: u32,
    /// True if files were created or renamed since the directory was last synced.
    pub(super) directory_dirty: bool,
    /// Whether the log has verified that it owns `dir`.
    pub(super) dir_ownership: DirOwnership,
    /// Whether the log is in each of the core's two lists of logs with pending background work, indexed by `DirtyList`.
    in_dirty_sets: [bool; 2],
    /// This log's current contribution to the core's disk usage total, in bytes.
    counted_bytes: u64,
    /// Size of the segments dropped from the log whose files may not have been removed yet, in bytes.
    unremoved_bytes: u64,
    /// True once the topic has been deleted. Nothing more is written for the log.
    pub(super) deleted: bool,
    /// The queue of large batches that are written directly to the segment instead of through the journal.
    pub(super) direct: BypassQueue,
    /// Bytes written directly to segments, bypassing the journal, since the last checkpoint. Recovery would have to
    /// read them back.
    pub(super) extent_bytes: u64,
    /// The amount to subtract from `extent_bytes` once the checkpoint in progress is durable. `extent_bytes` counts the
    /// bytes written directly to segments, bypassing the journal, that no checkpoint covers yet.
    pub(super) flushed_extent_bytes: u64,
}

/// Selects one of a core's two lists of logs with pending background work. Each log remembers which lists it is in, so
/// an append need not search them.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DirtyList {
    /// The logs that the background storage task checks in every round, for example for batches to write to segments.
    Housekeeping,
    /// The logs whose state the next checkpoint may have to save.
    Checkpoint,
}

/// Maximum number of in-memory groups of batches that `received_before` visits to count the bytes between a consumer's
/// offset and the log end.
///
/// The work needs a limit because an open transaction can hold a consumer arbitrarily far behind.
const MAX_COUNTED_CHUNKS: usize = 1000;

/// The offsets assigned to an appended batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Appended {
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// One past the offset of the batch's last record. The batch is on stable storage once the log's
    /// `durable_end_offset` reaches this.
    pub end_offset: i64,
}

/// The segment and producer state that remains when a log's segments are truncated to an offset.
pub(in crate::log) struct RetainedPrefix {
    /// The offset at which the log's segments end after the truncation.
    pub at: i64,
    /// The first segment that the truncation affects. It and all later segments are removed from the log's segment
    /// list.
    pub first_removed: SegmentName,
    /// The remaining part of the segment that the truncation cuts (`first_removed`); `None` if none of its records
    /// remain.
    pub last: Option<Segment>,
    /// The producer state as of `at`, the offset to which the segments are truncated.
    pub producers: ProducerChanges,
}

impl Log {
    /// Restores a log from its checkpointed state, with its files in `dir`. Recovered journal entries are then applied
    /// with [`Log::replay`].
    pub(crate) fn restore(record: LogCheckpoint, dir: PathBuf, config: LogConfig) -> Log {
        let end = record.drained_end_offset.max(record.corrupt_ranges.last().map_or(0, |range| range.1));
        let dir_ownership = if record.segments.is_empty() { DirOwnership::None } else { DirOwnership::Unchecked };
        let mut producers = ProducerStates::restore(record.producers);
        if planted!(ForgetProducerState) {
            producers = ProducerStates::default();
        }
        Log {
            id: record.id,
            dir: dir.into(),
            config,
            owner_epoch: record.owner_epoch,
            log_start_offset: record.log_start_offset,
            pending_start_offset: record.log_start_offset,
            log_end_offset: end,
            durable_end_offset: end,
            high_watermark: i64::MAX,
            committed: record.committed,
            untracked_markers_end: end,
            unflushed: None,
            drained_end_offset: record.drained_end_offset,
            tail: Tail::default(),
            undrained: Undrained::default(),
            received_bytes: 0,
            forward_copies: 0,
            segments: Segments::restore(record.segments),
            producers,
            ending: VecDeque::new(),
            aborted: VecDeque::new(),
            epochs: record.epochs,
            corrupt_ranges: record.corrupt_ranges,
            suspended: record.suspended,
            broken: false,
            dirty: false,
            activities: Activities::default(),
            bounds: record.bounds.after_restart(),
            truncations: (record.truncations, record.truncations),
            repairs: 0,
            directory_dirty: false,
            dir_ownership,
            in_dirty_sets: [false; 2],
            counted_bytes: 0,
            unremoved_bytes: 0,
            deleted: false,
            direct: BypassQueue::default(),
            extent_bytes: 0,
            flushed_extent_bytes: 0,
        }
    }

    /// Asserts that the segments end at or before the durable records, and that those end at or before the log end
    /// offset.
    fn check_ends(&self) {
        let (drained, durable, end) = (self.drained_end_offset, self.durable_end_offset, self.log_end_offset);
        assert!(
            drained <= durable && durable <= end,
            "{}: expected end of segments {drained} <= end of durable records {durable} <= log end {end}",
            self.id
        );
    }

    /// Returns the log's first readable offset.
    pub(crate) fn log_start_offset(&self) -> i64 {
        self.log_start_offset
    }

    /// Returns the log start offset, including an advance whose journal entry is not durable yet.
    pub(crate) fn pending_start_offset(&self) -> i64 {
        self.pending_start_offset.max(self.log_start_offset)
    }

    /// Returns the offset that the next appended record will get.
    pub(crate) fn log_end_offset(&self) -> i64 {
        self.log_end_offset
    }

    /// Returns one past the last offset on stable storage.
    pub(crate) fn durable_end_offset(&self) -> i64 {
        self.durable_end_offset
    }

    /// Returns one past the last committed offset: the high watermark, capped at the end of the records that are
    /// durable on this broker.
    pub(crate) fn committed_end(&self) -> i64 {
        self.durable_end_offset.min(self.high_watermark.max(self.log_start_offset))
    }

    /// Updates the high watermark from replication.
    pub(crate) fn set_committed(&mut self, committed: StoredWatermark) {
        self.committed = committed;
        if std::mem::replace(&mut self.high_watermark, committed.high_watermark) == i64::MAX {
            // Until now the log treated all recovered records as committed, so their markers were not tracked.
            self.untracked_markers_end = self.log_end_offset;
        }
        self.prune_ended_transactions();
    }

    /// Returns the high watermark that is persisted for this replica to resume from after a restart.
    ///
    /// Returns `NONE` if the log has lost data. Such a log will be truncated regardless of its high watermark.
    pub(crate) fn stored_watermark(&self) -> StoredWatermark {
        if self.suspended || !self.corrupt_ranges.is_empty() { StoredWatermark::NONE } else { self.committed }
    }

    fn prune_ended_transactions(&mut self) {
        while self.ending.front().is_some_and(|ended| ended.marker_offset < self.committed_end()) {
            self.ending.pop_front();
        }
    }

    /// Returns the last stable offset: the end of the committed records, capped by the first offset of any open
    /// transaction. A transaction is open until its marker is committed.
    pub(crate) fn last_stable_offset(&self) -> i64 {
        let committed_end = self.committed_end();
        let Bounds { mut holes, mut decided, .. } = self.bounds;
        if planted!(CleansBelowHoles) {
            holes = 0;
        }
        if planted!(TransactionsStayOpen) {
            decided = 0;
        }
        if committed_end < self.untracked_markers_end.max(holes) {
            return self.log_start_offset;
        }
        let ending = self.ending.iter().map(|ended| ended.first_offset);
        // Compaction K9: a transaction that began below `decided` is not open. This replica may have missed a commit
        // marker that the leader compacted away.
        let open = self.producers.first_open_offset_beyond(decided).into_iter().chain(ending).min();
        if planted!(StableOffsetAheadOfOpenTransaction) {
            return committed_end;
        }
        match open {
            Some(offset) => committed_end.min(offset.max(self.log_start_offset)),
            None => committed_end,
        }
    }

    /// Returns the producer state as of the log end offset.
    pub(crate) fn producers(&mut self) -> &mut ProducerStates {
        &mut self.producers
    }

    /// Updates producer and transaction state for a batch appended at `base_offset`.
    fn update_producer_state(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        if let Some(ended) = self.producers.apply(batch, base_offset) {
            self.ending.push_back(ended);
            self.aborted.extend(ended.aborted);
        }
    }

    /// Marks the outcome of all open transactions as unknown, after the batches ending at `end_offset` were lost.
    ///
    /// The lost batches may have held their commit or abort markers. A producer's next marker may thus belong to a
    /// later transaction, and must not decide the earlier one.
    fn record_lost_batches(&mut self, end_offset: i64) {
        if planted!(LostMarkerForgotten) {
            return;
        }
        let open = self.producers.first_open_offset();
        self.aborted.extend(open.map(|first_offset| AbortedTransaction::unknown(first_offset, end_offset)));
    }

    /// Charges this log's producer state to `memory`, which evicts producers when it is full.
    pub(crate) fn count_producers_in(&mut self, memory: &ProducerMemory) {
        self.producers.count_in(memory);
    }

    /// Returns the per-core memory that this log's producer state is charged to.
    pub(crate) fn producer_memory(&self) -> ProducerMemory {
        self.producers.memory().clone()
    }

    /// Returns the leader epoch cache for modification.
    pub(crate) fn epochs(&mut self) -> &mut LeaderEpochs {
        &mut self.epochs
    }

    /// Returns the leader epoch cache.
    pub(crate) fn leader_epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    /// Returns the log's segments, oldest first.
    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    #[cfg(test)]
    pub(in crate::log) fn segments_mut(&mut self) -> &mut [Segment] {
        self.segments.list_mut()
    }

    /// The active segment, if it is open and has this name.
    pub(in crate::log) fn active_segment_named(&mut self, name: SegmentName) -> Option<&mut ActiveSegment> {
        self.segments.active.as_deref_mut().filter(|active| active.segment.name() == name)
    }

    /// Returns one past the last tombstone or abort marker that compaction removed. Below it, aborted records and their
    /// transaction index entries may have been removed.
    pub(crate) fn tombstones_removed_below(&self) -> i64 {
        self.bounds.tombstones_removed
    }

    /// Returns true if the durable checkpoint lists no segment that the log has since dropped, or if the log is
    /// deleted.
    pub(crate) fn are_removals_checkpointed(&self) -> bool {
        self.segments.are_removals_checkpointed() || self.deleted
    }

    /// Returns true if segment `name` is still part of the log.
    pub(in crate::log) fn has_segment(&self, name: SegmentName) -> bool {
        self.segments.has(name)
    }

    /// Returns true if the files of segment `name` must exist, so that their absence means data loss.
    pub(in crate::log) fn requires_segment(&self, name: SegmentName) -> bool {
        self.has_segment(name) && !self.deleted
    }

    /// Returns the partition directory.
    pub(crate) fn dir(&self) -> &Rc<Path> {
        &self.dir
    }

    /// Whether the log's directory may exist. The directory is created with the first segment.
    pub(in crate::log) fn may_have_dir(&self) -> bool {
        // A log that has no segments now but had some earlier may still have a directory.
        self.dir_ownership != DirOwnership::None || self.drained_end_offset > 0
    }

    /// Switches the log to `dir`, which must already hold all its files durably.
    pub(in crate::log) fn set_dir(&mut self, dir: Rc<Path>) {
        assert!(
            self.is_running(Activity::Move) && !self.has_open_segment(),
            "{}: a log must be locked and have no open segment when its directory changes",
            self.id
        );
        (self.dir, self.dir_ownership, self.directory_dirty) = (dir, DirOwnership::Verified, false);
    }

    /// Returns true if the log's segments cannot be written. Batches not yet in a segment then stay in the journal, and
    /// new appends are rejected.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Records whether the last segment write failed because of a fault in this log's own files. Returns true if the
    /// value changed.
    pub(crate) fn set_broken(&mut self, broken: bool) -> bool {
        self.undrained.set_broken(broken);
        if planted!(UnwritablePartitionHoldsMemory) {
            self.undrained.set_broken(false);
        }
        std::mem::replace(&mut self.broken, broken) != broken
    }

    /// Returns true if produce requests are rejected until an operator accepts possible data loss.
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended
    }

    /// Returns the truncation count and the repair count. If either has changed, an earlier copy of the segments may be
    /// stale.
    pub(in crate::log) fn rewrites(&self) -> (u32, u32) {
        (self.truncation_count(), self.repairs)
    }

    /// Records that a corrupt part of a segment has been repaired. If the log is being moved to another log directory,
    /// the move then copies the segments again.
    pub(in crate::log) fn on_repaired(&mut self) {
        self.repairs += 1;
    }

    /// Returns the corrupt offset range `(start, end)` that contains `offset`, if any.
    pub(crate) fn corrupt_range_at(&self, offset: i64) -> Option<(i64, i64)> {
        self.corrupt_ranges.iter().copied().find(|(from, to)| (*from..*to).contains(&offset))
    }

    /// Returns the start of the first corrupt range after `offset`, or `i64::MAX` if there is none.
    pub(crate) fn next_corrupt_offset(&self, offset: i64) -> i64 {
        self.corrupt_ranges.iter().map(|range| range.0).filter(|from| *from > offset).min().unwrap_or(i64::MAX)
    }

    /// The effective topic configuration.
    pub(in crate::log) fn config(&self) -> &LogConfig {
        &self.config
    }

    /// Applies updated topic settings.
    pub(crate) fn configure(&mut self, config: LogConfig) {
        self.config = config;
    }

    /// Returns one past the last offset that is in a segment.
    pub(crate) fn drained_end_offset(&self) -> i64 {
        self.drained_end_offset
    }

    /// Returns true if the log has changes that recovery needs and that no checkpoint has captured yet.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.dirty
    }

    /// Returns true if the log has any change that no checkpoint has captured, even if it is only the expiry of idle
    /// producers.
    ///
    /// Saving an expiry is not urgent, because after a restart those producers would just expire again.
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty || self.producers.has_removals()
    }

    /// Returns true if the active segment's files are open for writing.
    pub(crate) fn has_open_segment(&self) -> bool {
        self.segments.active.is_some()
    }

    /// Returns true if a task has exclusive use of the log's segment files, for example to write or flush them.
    pub(crate) fn is_draining(&self) -> bool {
        !self.may_begin(Activity::Write)
    }

    /// Marks the topic as deleted. Nothing more is written for the log.
    pub(crate) fn mark_deleted(&mut self) {
        self.deleted = true;
    }

    /// Frees some of a deleted log's in-memory batches: up to `chunks` groups of consecutive batches. Returns true if
    /// more remain.
    ///
    /// Once none remain, closes the log's files and removes it from the core's memory counters, even if the log is
    /// still referenced.
    pub(crate) fn drop_chunks(&mut self, chunks: usize) -> bool {
        assert!(
            self.deleted && !self.is_draining(),
            "{}: in-memory batches may be dropped only from a deleted log with no segment write in progress",
            self.id
        );
        let has_more = self.tail.drop_first(chunks);
        if !has_more {
            self.undrained.sub(self.undrained.bytes());
            self.undrained.set_direct(0);
            self.segments.close();
        }
        has_more
    }

    /// Returns true if the topic has been deleted.
    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// Iterates over the groups of batches that are durable in the journal but not yet completely in a segment, oldest
    /// first.
    pub(in crate::log) fn undrained_chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.tail.from(self.drained_end_offset)
    }

    /// Returns true if some durable batches are only in the journal.
    pub(super) fn has_undrained(&self) -> bool {
        self.undrained_chunks().next().is_some()
    }

    /// Returns true if writing this log's pending transaction markers to a segment would allow some producer's state to
    /// be evicted. That state must stay in memory while the producer's marker is only in the journal.
    pub(crate) fn has_undrained_markers(&self) -> bool {
        self.producers.has_undrained_markers()
    }

    /// Returns the size of the durable batches that are only in the journal, in bytes.
    pub(crate) fn undrained_bytes(&self) -> usize {
        self.undrained.bytes()
    }

    /// Returns the log's size in bytes: its segments plus the batches that are so far only in the journal.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.size).sum::<u64>() + self.undrained_bytes() as u64
    }

    /// Returns the size of the segments that are not awaiting deletion, in bytes; 0 if the topic is deleted.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let start = self.pending_start_offset();
        let is_retained = |segment: &&Segment| !self.deleted && segment.end_offset > start;
        self.segments.iter().filter(is_retained).map(|segment| segment.size).sum()
    }

    /// Updates `total`, the bytes stored by all logs of this core, and returns the result. Subtracts this log's size as
    /// of the previous call and adds its current size.
    pub(crate) fn recount_stored_bytes(&mut self, total: u64) -> u64 {
        let bytes = self.stored_bytes();
        total - std::mem::replace(&mut self.counted_bytes, bytes) + bytes
    }

    /// Returns the size of the segments that await deletion but are still listed by the log, in bytes.
    pub(crate) fn deletable_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.size).sum::<u64>() - self.stored_bytes()
    }

    /// Returns the total bytes of records below `offset` that have become durable since the log was opened. A waiting
    /// fetch compares two such totals to learn how much new data it can read.
    ///
    /// Returns `None` if the batch at `offset` is no longer in memory, or is too far from the log end to count cheaply
    /// (`MAX_COUNTED_CHUNKS`).
    pub(crate) fn received_before(&self, offset: i64) -> Option<u64> {
        let above = self.tail.bytes_from(offset, MAX_COUNTED_CHUNKS)? as u64;
        Some(self.received_bytes.saturating_sub(above))
    }

    /// Returns the sequence number of the oldest journal file that this log still needs, because it holds batches not
    /// yet written to a segment.
    pub(crate) fn oldest_journal_file(&self) -> Option<u64> {
        let files = self.undrained_chunks().map(|chunk| chunk.file_sequence);
        if planted!(RecycledByEnd) {
            return files.max();
        }
        files.min()
    }

    /// Makes future appends go directly to the segment instead of through the journal. Returns true if the caller must
    /// start [`super::direct::write_queued`].
    ///
    /// Has no effect until the log has a durable record. Otherwise a crash could leave a partition directory that
    /// neither the journal nor the checkpoint mentions, and startup would wrongly conclude that the journal and
    /// checkpoint were lost.
    pub(crate) fn start_bypass(&mut self) -> bool {
        self.durable_end_offset > 0 && self.direct.open()
    }

    /// Returns true if the queue of large batches waiting to be written directly to the segment can accept another
    /// append. An empty queue always can.
    pub(crate) fn has_bypass_capacity(&self) -> bool {
        self.direct.has_capacity()
    }

    /// Returns the bytes written directly to segments, instead of through the journal, since the last checkpoint.
    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    /// Records that the state captured at the log's last flush is now in a durable checkpoint.
    pub(crate) fn on_checkpoint(&mut self) {
        self.segments.on_checkpoint();
        let flushed = std::mem::take(&mut self.flushed_extent_bytes);
        assert!(
            flushed <= self.extent_bytes,
            "a checkpoint must not cover more bytes of direct segment writes than the log has made"
        );
        self.extent_bytes -= flushed;
    }

    /// Assigns the next offsets to a validated batch and appends it to the journal, which must have capacity. If the
    /// log is currently writing directly to its segment, queues the batch for that instead.
    pub(crate) fn append(&mut self, journal: &Journal, batch: &BatchView<'_>, leader_epoch: i32) -> Appended {
        let base_offset = self.log_end_offset;
        let end_offset = base_offset + i64::from(batch.last_offset_delta()) + 1;
        assert!(end_offset > base_offset, "a batch must span at least one offset");
        self.epochs.assign(leader_epoch, base_offset);
        self.update_producer_state(batch, base_offset);
        let complete = |bytes: &mut [u8]| {
            set_base_offset(bytes, base_offset);
            set_leader_epoch(bytes, leader_epoch);
        };
        if let Some(unflushed) = &mut self.unflushed {
            let mut bytes = batch.bytes().to_vec();
            complete(&mut bytes);
            unflushed.push(Chunk { base_offset, end_offset, bytes: bytes.into(), file_sequence: 0, received_s: 0 });
        }
        if self.direct.is_open() {
            self.direct.push(base_offset, end_offset, batch.bytes(), complete);
            self.update_bypass_bytes();
        } else {
            let entry = self.entry(EntryKind::Append, base_offset, end_offset, 0);
            journal.append(entry, batch.bytes(), complete);
        }
        self.log_end_offset = end_offset;
        self.check_ends();
        Appended { base_offset, end_offset }
    }

    /// Appends a journal entry that advances the log start offset. The journal must have capacity. The change takes
    /// effect once the entry is durable, so a visible start offset never moves back after a crash.
    ///
    /// # Panics
    /// If `log_start_offset` is above the committed end.
    pub(crate) fn advance_start(&mut self, journal: &Journal, log_start_offset: i64) {
        assert!(
            log_start_offset <= self.committed_end(),
            "the log start offset must not pass the end of the committed records"
        );
        self.pending_start_offset = self.pending_start_offset.max(log_start_offset);
        journal.append(self.entry(EntryKind::LogStart, log_start_offset, log_start_offset, 0), &[], |_| {});
        if planted!(StartAheadOfJournal) {
            self.apply_start_offset(log_start_offset);
        }
    }

    /// Raises the in-memory log start offset to `log_start_offset`, unless it is already higher.
    pub(in crate::log) fn apply_start_offset(&mut self, log_start_offset: i64) {
        self.log_start_offset = self.log_start_offset.max(log_start_offset);
        assert!(
            self.log_start_offset <= self.durable_end_offset,
            "the log start offset must not pass the end of the durable records"
        );
        self.epochs.truncate_from_start(self.log_start_offset);
        // Keep corrupt ranges above the drained end, because they record which offsets have been assigned.
        let (start, drained) = (self.log_start_offset, self.drained_end_offset);
        self.corrupt_ranges.retain(|range| range.1 > start || range.1 > drained);
        self.dirty = true;
    }

    /// Drops the segments that lie entirely below the log start offset. Returns their total size in bytes, or `None` if
    /// there were none.
    pub(crate) fn drop_old_segments(&mut self) -> Option<u64> {
        if !self.is_draining() {
            self.skip_draining_deleted();
        }
        let removed_bytes = self.segments.remove_first(self.old_segments());
        self.dirty |= removed_bytes.is_some();
        self.unremoved_bytes += removed_bytes.unwrap_or(0);
        removed_bytes
    }

    /// Bytes of segments that the log no longer lists but whose files may still use disk space.
    pub(crate) fn unremoved_bytes(&self) -> u64 {
        self.unremoved_bytes
    }

    /// Records that the files of dropped segments have been deleted. `bytes` is the value of [`Log::unremoved_bytes`]
    /// when the deletion began.
    pub(crate) fn on_pruned(&mut self, bytes: u64) {
        // Saturating, because another task may have deleted the same files concurrently.
        self.unremoved_bytes = self.unremoved_bytes.saturating_sub(bytes);
    }

    /// Applies `change` to the time at which the broker received each segment and each in-memory batch. The times are
    /// in seconds, and retention measures age from them.
    pub(in crate::log) fn change_ages(&mut self, change: impl Fn(u32) -> u32) {
        self.dirty |= self.segments.map_receive_times(&change);
        self.tail.map_receive_times(change);
    }

    /// Sets the time at which the broker received the segment at `base_offset`, for use by retention. Needed because
    /// older checkpoint formats did not store it.
    pub(in crate::log) fn note_age(&mut self, base_offset: i64, received_s: u32) {
        self.segments.set_receive_time(base_offset, received_s);
        self.dirty = true;
    }

    /// Returns true if the topic's `cleanup.policy` includes `compact`.
    pub(crate) fn is_compacted(&self) -> bool {
        self.config.compaction.is_some()
    }

    /// Returns the offset below which compaction may have removed records.
    ///
    /// The result never exceeds the end of this log's segments. A follower learns the offset from its leader, and may
    /// not have written that far itself.
    pub(super) fn compacted_end(&self) -> i64 {
        self.bounds.decided.min(self.drained_end_offset)
    }

    /// Records that compaction is about to remove records below `end`. Call this before removing any, as specified by
    /// rule K2 in `engine/model/src/compaction.rs`.
    ///
    /// The log must not be truncated below `end` afterwards. Otherwise a key could be lost: truncation would remove its
    /// latest record while compaction removes its earlier ones.
    pub(in crate::log) fn raise_compaction_bounds(&mut self, end: i64) {
        assert!(end <= self.last_stable_offset(), "{}: compaction must not go beyond the last stable offset", self.id);
        let mut holes = self.committed_end();
        if planted!(HolesAtTheBound) {
            holes = end;
        }
        self.bounds.holes = self.bounds.holes.max(holes);
        self.bounds.decided = self.bounds.decided.max(end);
    }

    /// Records how far a finished compaction pass got. All superseded records below [`Bounds::settled`] are removed,
    /// and the next pass starts at [`Bounds::clean`].
    pub(in crate::log) fn on_compacted(&mut self, settled: i64, clean: i64) {
        self.bounds = Bounds { settled, clean, ..self.bounds };
        self.dirty = true;
    }

    /// Records that compaction has removed tombstones or abort markers, the last one just before `end_offset`.
    pub(in crate::log) fn on_tombstones_removed(&mut self, end_offset: i64) {
        self.bounds.tombstones_removed = self.bounds.tombstones_removed.max(end_offset);
        self.dirty = true;
    }

    /// Returns true if `segments` are still part of the log and the log is not deleted.
    pub(in crate::log) fn has_segments(&self, segments: &[Segment]) -> bool {
        !self.deleted && self.segments.index_of(segments).is_some()
    }

    /// Replaces the segments `old` with their compacted form `new`, which is `None` if no records remain. Returns false
    /// if `old` is no longer part of the log.
    pub(in crate::log) fn replace_segments(&mut self, old: &[Segment], new: Option<Segment>) -> bool {
        let Some(at) = self.segments.index_of(old).filter(|_| !self.deleted) else { return false };
        self.segments.replace(at, old, new);
        self.dirty = true;
        true
    }

    /// Returns the number of segments that lie entirely below the log start offset.
    fn old_segments(&self) -> usize {
        self.segments.count_below_start(self.log_start_offset, self.drained_end_offset, self.is_draining())
    }

    /// Avoids copying deleted records from the journal to a segment. If every record is below the log start offset,
    /// marks them all as already copied. No other task may be writing the segments.
    ///
    /// Does nothing if the log still has a live record. The deleted ones are then copied too because, as in Kafka, they
    /// can still determine the largest timestamp.
    pub(super) fn skip_draining_deleted(&mut self) {
        if self.log_start_offset < self.durable_end_offset {
            return;
        }
        let (from, mut end, mut bytes) = (self.drained_end_offset, self.drained_end_offset, 0);
        for chunk in self.tail.from(from).take_while(|chunk| chunk.end_offset <= self.log_start_offset) {
            for batch in batches(&chunk.bytes) {
                let batch = batch.expect("a journal entry holds whole batches");
                if batch.base_offset() >= from {
                    self.producers.apply_drained(&batch, batch.base_offset());
                    bytes += batch.total_size();
                }
            }
            end = chunk.end_offset;
        }
        if end == from {
            return;
        }
        self.undrained.sub(bytes);
        self.forward_copies = 0;
        self.aborted.retain(|aborted| aborted.last_offset >= end);
        self.drained_end_offset = end;
        self.dirty = true;
        self.check_ends();
    }

    /// Returns true if the background storage task must keep checking this log, which it must in any of these cases:
    ///
    /// - Batches are waiting to be written to a segment.
    /// - A segment write that bypasses the journal is in progress or not yet checkpointed.
    /// - Segments are waiting to be deleted.
    /// - The segments cannot be written.
    /// - A compaction or truncation is running.
    pub(crate) fn needs_housekeeping(&self) -> bool {
        let has_undrained = self.undrained.bytes() > 0 || self.extent_bytes > 0;
        let is_changing = self.is_running(Activity::Compact) || self.is_truncating() || self.direct.is_open();
        !self.deleted && (has_undrained || self.broken || is_changing || self.old_segments() > 0)
    }

    /// Returns true if the log is in `list`, one of the core's lists of logs with pending background work.
    pub(crate) fn is_listed(&self, list: DirtyList) -> bool {
        self.in_dirty_sets[list as usize]
    }

    /// Flags this log as being in `list`, one of the core's lists of logs with pending background work. Returns true if
    /// the flag was not set yet. The caller must then add the log to the list itself.
    pub(crate) fn join_list(&mut self, list: DirtyList) -> bool {
        !std::mem::replace(&mut self.in_dirty_sets[list as usize], true)
    }

    /// Returns true if this log must stay in `list`, one of the core's lists of logs with pending background work.
    /// Otherwise clears the log's membership flag, and the caller must remove it from the list.
    pub(crate) fn retain_in_list(&mut self, list: DirtyList) -> bool {
        let has_work = match list {
            DirtyList::Housekeeping => self.needs_housekeeping(),
            DirtyList::Checkpoint => !self.deleted && (self.is_dirty() || self.needs_housekeeping()),
        };
        self.in_dirty_sets[list as usize] = has_work;
        has_work
    }

    pub(super) fn entry(&self, kind: EntryKind, base_offset: i64, end_offset: i64, received_s: u32) -> Entry {
        let (id, owner_epoch, truncations) = (self.id, self.owner_epoch, self.truncations.0);
        Entry { kind, id, owner_epoch, base_offset, end_offset, received_s, truncations, length: 0, crc: 0 }
    }

    /// Appends batches that are not yet in a segment to the journal again, so that the older journal file that holds
    /// them can be reused.
    pub(crate) fn copy_forward(&mut self, journal: &Journal, chunk: &Chunk) {
        self.forward_copies += 1;
        let entry = self.entry(EntryKind::Append, chunk.base_offset, chunk.end_offset, chunk.received_s);
        match self.broken {
            true => journal.append_copy(entry, &chunk.bytes),
            false => journal.append(entry, &chunk.bytes, |_| {}),
        }
    }

    /// Returns how many of the log's journal entries have been copied to a newer journal file, so that an old file
    /// could be reused. The count is reset when the log receives data or writes to a segment.
    pub(crate) fn forward_copies(&self) -> u32 {
        self.forward_copies
    }

    /// Includes this log in `total`, the core's count of bytes not yet written to segments, until the log is dropped.
    pub(crate) fn count_undrained_in(&mut self, total: &UndrainedTotal) {
        self.undrained.count_in(total, self.broken);
    }

    /// Returns the batches that are not yet in a segment and are stored only in journal files before `file_sequence`.
    pub(crate) fn chunks_before_file(&self, file_sequence: u64) -> Vec<Chunk> {
        let undrained = self.undrained_chunks();
        undrained.filter(|chunk| chunk.file_sequence < file_sequence).cloned().collect()
    }

    /// Applies a journal entry to this log, after it has become durable in journal file `file_sequence`.
    ///
    /// Returns the entry's record batches. The result is empty if it has none, or if a later truncation or reset has
    /// made it obsolete.
    pub(crate) fn on_durable(&mut self, entry: &Entry, bytes: Bytes, file_sequence: u64) -> Bytes {
        match entry.kind {
            // The log has been reset since this entry was appended.
            EntryKind::LogStart if entry.owner_epoch < self.owner_epoch => return Bytes::new(),
            EntryKind::LogStart => {
                self.apply_start_offset(entry.base_offset);
                return Bytes::new();
            }
            EntryKind::Truncate => {
                assert!(entry.truncations > self.truncations.1, "{}: truncation counts must increase", self.id);
                self.truncations.1 = entry.truncations;
                return Bytes::new();
            }
            // A copy-forward that was in flight during a truncation. The log already has whatever part of it survived.
            EntryKind::Append | EntryKind::Extent if entry.truncations < self.truncations.0 => return Bytes::new(),
            EntryKind::Append | EntryKind::Extent => {}
        }
        let chunk = match entry.kind {
            EntryKind::Extent => self.direct.take_durable(entry, file_sequence),
            _ => {
                let Entry { base_offset, end_offset, received_s, .. } = *entry;
                Chunk { base_offset, end_offset, bytes, file_sequence, received_s }
            }
        };
        if entry.kind == EntryKind::Extent {
            self.update_bypass_bytes();
        }
        let bytes = chunk.bytes.clone();
        if entry.base_offset < self.durable_end_offset {
            self.tail.replace_with_copy(chunk);
        } else {
            assert_eq!(
                entry.base_offset, self.durable_end_offset,
                "{}: durable entries must have contiguous offsets",
                self.id
            );
            self.undrained.add(bytes.len());
            self.received_bytes += bytes.len() as u64;
            self.forward_copies = 0;
            self.tail.push(chunk);
            self.durable_end_offset = entry.end_offset;
            self.check_ends();
            self.prune_ended_transactions();
            self.unflushed.iter_mut().for_each(|unflushed| unflushed.evict_before(entry.end_offset));
        }
        bytes
    }

    /// Test helper: applies `entry` as if it had been appended and become durable in the first journal file.
    #[cfg(test)]
    pub(crate) fn append_durable(&mut self, entry: &Entry, bytes: Bytes) {
        self.log_end_offset = entry.end_offset;
        self.on_durable(entry, bytes, 1);
    }

    /// Returns true if the log is deleted, or if all appends are durable and no task is writing appends directly to the
    /// segment.
    pub(in crate::log) fn is_quiescent(&self) -> bool {
        self.deleted || (self.durable_end_offset == self.log_end_offset && !self.direct.is_open())
    }

    /// Returns the number of times the log has been truncated.
    pub(crate) fn truncation_count(&self) -> u32 {
        self.truncations.0
    }

    /// Returns true while a truncation is in progress, during which appends are not accepted.
    pub(crate) fn is_truncating(&self) -> bool {
        self.is_running(Activity::Truncate)
    }

    /// Returns true if no truncation entry is waiting to become durable.
    pub(in crate::log) fn is_truncation_durable(&self) -> bool {
        self.deleted || self.truncations.0 == self.truncations.1
    }

    /// Fails with `InvalidInput` if `at` is below the log start offset or in the compacted part of the log.
    pub(in crate::log) fn check_truncation_offset(&self, at: i64) -> io::Result<()> {
        if at < self.pending_start_offset().max(self.bounds.holes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot truncate below the log start offset or into the compacted part of the log; the log must \
                 be reset instead",
            ));
        }
        Ok(())
    }

    /// Rounds `offset` down to the start of its batch, if that batch is still in memory.
    pub(in crate::log) fn batch_boundary(&self, offset: i64) -> i64 {
        self.tail.batch_boundary(offset)
    }

    /// Records that the files of segment `name` no longer hold the bytes that a log truncation discarded. A truncation
    /// changes only the segment's metadata, and the files are shortened later.
    pub(in crate::log) fn on_excess_removed(&mut self, name: SegmentName) {
        self.segments.clear_excess(name);
        self.dirty = true;
    }

    /// Hides the log's changes from the next checkpoint. Only for a deliberate defect that tests inject to prove that
    /// they detect it.
    pub(in crate::log) fn skip_next_checkpoint(&mut self) {
        self.dirty = false;
    }

    /// Truncates the in-memory log to offset `at` and appends the truncation to the journal, which must have capacity.
    /// Returns the new log end offset.
    ///
    /// `below` is required if the truncation reaches records that are already in segments. A segment can be cut only at
    /// an index entry boundary, which may lie before `at`. `below` holds:
    ///
    /// - the log's state at that boundary;
    /// - any batches between the boundary and `at`, which are appended to the journal again.
    pub(in crate::log) fn truncate_to(
        &mut self,
        journal: &Journal,
        at: i64,
        below: Option<(RetainedPrefix, Option<Chunk>)>,
    ) -> i64 {
        assert!(
            self.is_truncating() && self.is_quiescent() && self.is_draining(),
            "{}: a log must be locked and fully durable when it is truncated",
            self.id
        );
        self.truncations.0 += 1;
        match below {
            None => {
                self.tail.truncate(at);
                journal.append(self.entry(EntryKind::Truncate, at, at, 0), &[], |_| {});
                let producers = self.producers.at_drained_end();
                self.producers.reset_to(producers);
                self.rebuild_state_to(at);
            }
            Some((below, rest)) => {
                let from = below.at;
                let end = rest.as_ref().map_or(from, |rest| rest.end_offset);
                assert!(
                    from <= end && end <= at,
                    "the re-appended batches must lie between the segments' new end and the truncation offset"
                );
                journal.append(self.entry(EntryKind::Truncate, from, end, 0), &[], |_| {});
                self.truncate_segments(below);
                if let Some(rest) = rest {
                    if planted!(RestApart) {
                        journal.write_group();
                    }
                    if !planted!(TruncationDropsWholeRange) {
                        let entry = self.entry(EntryKind::Append, rest.base_offset, end, rest.received_s);
                        journal.append(entry, &rest.bytes, |_| {});
                    }
                    self.tail.push(Chunk { file_sequence: journal.current_file_sequence(), ..rest });
                    self.rebuild_state_to(end);
                }
            }
        }
        self.log_end_offset
    }

    /// Truncates the segment list and all in-memory state to the point that `below` describes.
    pub(in crate::log) fn truncate_segments(&mut self, below: RetainedPrefix) {
        let RetainedPrefix { at, first_removed, last, producers } = below;
        self.segments.truncate_from(first_removed, last);
        self.drained_end_offset = at;
        self.tail = Tail::default();
        self.producers.reset_to(producers);
        self.rebuild_state_to(at);
    }

    /// Sets the log end offset to `end`, and rebuilds leader epoch, producer and transaction state by replaying the
    /// in-memory batches that are not yet in a segment.
    fn rebuild_state_to(&mut self, end: i64) {
        (self.log_end_offset, self.durable_end_offset) = (end, end);
        self.epochs = self.epochs.before(end.max(self.log_start_offset + 1));
        self.corrupt_ranges.retain(|range| range.0 < end);
        self.corrupt_ranges.last_mut().into_iter().for_each(|last| last.1 = last.1.min(end));
        self.aborted.clear();
        let (drained_end, mut undrained) = (self.drained_end_offset, 0);
        let chunks: Vec<Chunk> = self.tail.from(drained_end).cloned().collect();
        for batch in chunks.iter().flat_map(|chunk| batches(&chunk.bytes)) {
            let batch = batch.expect("a journal entry holds whole batches");
            if batch.base_offset() >= drained_end {
                if self.corrupt_range_at(batch.base_offset() - 1).is_some() && batch.base_offset() > drained_end {
                    self.record_lost_batches(batch.base_offset());
                }
                self.epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
                self.update_producer_state(&batch, batch.base_offset());
                undrained += batch.total_size();
            }
        }
        if self.corrupt_range_at(end - 1).is_some() && end > drained_end {
            self.record_lost_batches(end);
        }
        self.ending.clear();
        self.untracked_markers_end = end;
        self.undrained.sub(self.undrained.bytes());
        self.undrained.add(undrained);
        (self.dirty, self.forward_copies) = (true, 0);
        self.check_ends();
    }

    /// Empties the log and restarts it at offset `start`. Increments the epoch stamped on the log's journal entries, so
    /// that recovery ignores the existing entries once a checkpoint records the reset.
    pub(in crate::log) fn reset(&mut self, start: i64) {
        assert!(
            self.is_truncating() && self.is_quiescent() && self.is_draining(),
            "{}: a log must be locked and fully durable when it is reset",
            self.id
        );
        self.owner_epoch += 1;
        // The new truncation count marks copy-forwards that are still in flight as obsolete.
        self.truncations = (self.truncations.0 + 1, self.truncations.0 + 1);
        self.segments.remove_first(self.segments.len());
        (self.log_start_offset, self.pending_start_offset, self.drained_end_offset) = (start, start, start);
        (self.tail, self.epochs, self.corrupt_ranges, self.bounds) = Default::default();
        self.producers.reset_to(ProducerChanges::default());
        self.suspended = false;
        self.rebuild_state_to(start);
    }

    /// Restores batches that startup recovery found in the previous run's journal, beyond the end of the checkpointed
    /// segments.
    ///
    /// Each run has a new journal. The batches are appended to it, and count as durable once that write completes.
    pub(crate) fn replay(&mut self, journal: &Journal, entry: &Entry, bytes: &Bytes) {
        for batch in batches(bytes) {
            let batch = batch.expect("recovery returns only complete batches");
            self.forget_empty_epochs(batch.base_offset());
            self.epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
            if planted!(ForgetProducerState) {
                continue;
            }
            self.update_producer_state(&batch, batch.base_offset());
        }
        let entry = self.entry(EntryKind::Append, entry.base_offset, entry.end_offset, entry.received_s);
        assert_eq!(
            entry.base_offset, self.log_end_offset,
            "{}: recovered entries must have contiguous offsets",
            self.id
        );
        self.log_end_offset = entry.end_offset;
        journal.append(entry, bytes, |_| {});
    }

    /// Sets the epoch stamped on this log's journal entries, by which recovery tells them from the entries of earlier
    /// broker runs. It must exceed the previous epoch.
    pub(crate) fn set_owner_epoch(&mut self, owner_epoch: u64) {
        assert!(
            owner_epoch > self.owner_epoch,
            "the epoch stamped on a log's journal entries must increase at each startup"
        );
        self.owner_epoch = owner_epoch;
        self.dirty = true;
    }

    /// Marks the offsets from the log end up to `end` as lost to corruption, and advances the log end past them.
    pub(crate) fn mark_corrupt(&mut self, end: i64) {
        if end > self.log_end_offset {
            self.corrupt_ranges.push((self.log_end_offset, end));
            self.record_lost_batches(end);
            self.log_end_offset = end;
            self.durable_end_offset = end;
            self.dirty = true;
            self.check_ends();
        }
    }

    /// Stops accepting produce requests, because recovery could not verify where the log ends.
    pub(crate) fn suspend(&mut self) {
        self.suspended = true;
        self.dirty = true;
    }

    /// Resumes accepting produce requests, after an operator has accepted possible data loss. They were rejected
    /// because recovery could not verify where the log ends. Appends continue at the last known log end offset.
    pub(crate) fn accept_loss(&mut self) {
        self.suspended = false;
        self.dirty = true;
    }

    /// Updates the log's offsets, indexes and producer state after the batches in `chunks` have been written to the
    /// active segment.
    pub(super) fn on_drained(&mut self, chunks: &[Chunk], write: SegmentWrite) {
        let end_offset = chunks.last().expect("a segment write must contain at least one batch").end_offset;
        for chunk in chunks {
            for batch in batches(&chunk.bytes) {
                let batch = batch.expect("a journal entry holds whole batches");
                self.producers.apply_drained(&batch, batch.base_offset());
            }
        }
        let count = self.aborted.iter().take_while(|entry| entry.last_offset < end_offset).count();
        let aborted: Vec<AbortedTransaction> = self.aborted.drain(..count).collect();
        self.undrained.sub(chunks.iter().map(|chunk| chunk.bytes.len()).sum());
        self.forward_copies = 0;
        let active = self.segments.active.as_mut().expect("the active segment is still open after a write");
        active.appended(chunks, write);
        if !aborted.is_empty() {
            active.add_aborted(&aborted);
            self.directory_dirty = true;
        }
        let (segment, index_bytes) = (active.segment, active.index_bytes());
        self.segments.slot.iter_mut().for_each(|slot| slot.set_index_bytes(index_bytes));
        assert!(end_offset > self.drained_end_offset, "a segment write must advance the end offset of the segments");
        self.drained_end_offset = end_offset;
        self.check_ends();
        self.segments.set_last(segment);
        self.dirty = true;
    }

    /// Stops appending to the last segment because its file has failed.
    pub(super) fn abandon_segment(&mut self, reason: &io::Error) {
        self.segments.abandon_last(self.id, reason);
        self.dirty = true;
    }

    /// Returns the log's state for a checkpoint. Unless `all_producers` is set, includes only the producers changed
    /// since the last call.
    pub(super) fn record(&mut self, all_producers: bool) -> LogCheckpoint {
        let mut record = LogCheckpoint {
            id: self.id,
            owner_epoch: self.owner_epoch,
            log_start_offset: self.log_start_offset,
            drained_end_offset: self.drained_end_offset,
            segments: self.segments.record(),
            producers: self.producers.changes(all_producers),
            // Keep the epoch that covers the log start offset, even if all its records are deleted.
            epochs: self.epochs.before(self.drained_end_offset.max(self.log_start_offset + 1)),
            corrupt_ranges: self.corrupt_ranges.clone(),
            suspended: self.suspended,
            committed: StoredWatermark {
                high_watermark: self.committed.high_watermark.min(self.durable_end_offset),
                ..self.committed
            },
            bounds: self.bounds,
            truncations: self.truncations.0,
        };
        if planted!(TombstoneRemovalNotDurable) {
            record.bounds.tombstones_removed = 0;
        }
        if planted!(NoTruncationInCheckpoint) {
            record.truncations = 0;
        }
        if planted!(CheckpointBeforeTruncation) {
            record.truncations += 1;
        }
        record
    }

    /// Returns the size in bytes of the group of batches that ends at `end_offset`, if it prevents a buffer from being
    /// freed. `memory` is the buffer's address range.
    ///
    /// Returns `None` if the batches are not in that buffer, or may be evicted because they are already in a segment.
    pub(super) fn pinned_in(&self, memory: &Range<usize>, end_offset: i64) -> Option<usize> {
        self.tail.len_in(memory, end_offset).filter(|_| end_offset > self.drained_end_offset)
    }

    /// Copies the in-memory batches that end at `end_offset` out of their shared buffer, so that the buffer can be
    /// freed. Returns the copy's address.
    pub(super) fn copy_out(&mut self, end_offset: i64) -> usize {
        self.tail.copy_out(end_offset)
    }

    /// Updates the core's count of bytes waiting to be written directly to segments, after this log's queue has
    /// changed.
    pub(super) fn update_bypass_bytes(&mut self) {
        self.undrained.set_direct(self.direct.bytes());
    }

    /// Evicts the batches below `offset` from memory, except those not yet written to a segment.
    pub(crate) fn evict_before(&mut self, offset: i64) {
        self.tail.evict_before(offset.min(self.drained_end_offset));
    }
}
