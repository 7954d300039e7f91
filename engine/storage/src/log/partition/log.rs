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

mod commit;
mod compaction;
mod startup;
mod truncate;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
pub(crate) use commit::UnsavedWatermarks;
use commit::UntrackedMarkers;
use engine_coordinator::fetching::watch::WatchList;
use engine_replication::offsets::StoredWatermark;
use engine_replication::offsets::compaction_bounds::Bounds;
use engine_replication::offsets::leader_epochs::LeaderEpochs;
pub(in crate::log) use truncate::RetainedPrefix;
use wire::record::TimestampType;
use wire::record::batch::{BatchView, batches, set_base_offset, set_leader_epoch, set_max_timestamp_and_type};

use super::activity::{Activities, Activity};
use super::config::LogConfig;
use super::corrupt_ranges::CorruptRanges;
use super::direct::Bypass;
use super::directory::DirOwnership;
use super::remote::RemoteRange;
use super::segments::Segments;
use super::space::DiskAccount;
use super::tail::Tail;
use super::undrained::{Undrained, UndrainedTotal};
use crate::log::PartitionId;
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::producers::cache::ProducerMemory;
use crate::log::producers::state::{CompletedTransaction, ProducerStates};
use crate::log::recovery::append_times::{AppendTimeIndex, TimeSpan};
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{ActiveSegment, Segment, SegmentName, SegmentWrite};

/// A log shared by the tasks of one core. A borrow must never be held across an await.
pub(crate) type SharedLog = Rc<RefCell<Log>>;

/// A partition's log on the core that owns it.
pub struct Log {
    /// The partition that this log stores.
    pub id: PartitionId,
    /// `<topic>-<partition>`, for log and error messages.
    pub name: Rc<str>,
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
    /// The end of the committed records (the high watermark), as the next checkpoint will save it. After a restart, it
    /// holds the last saved value until replication updates it.
    committed: StoredWatermark,
    /// `None` for an unreplicated log.
    unsaved_watermarks: Option<UnsavedWatermarks>,
    untracked_markers: UntrackedMarkers,
    /// The batches that are not flushed yet, so that a leader can send them to followers without
    /// waiting for the flush. `None` unless the log has followers.
    pub(super) unflushed: Option<Tail>,
    pub(super) drained_end_offset: i64,
    pub(super) tail: Tail,
    /// Counts the bytes that are durable in the journal but not yet in a segment.
    undrained: Undrained,
    received_bytes: u64,
    /// The number of times this log's entries in the write-ahead journal were copied forward, from an old journal file
    /// to a newer one. Copying frees the old file for reuse.
    ///
    /// Reset when the log receives data or writes to a segment.
    forward_copies: u32,
    pub(super) segments: Segments,
    pub(super) producers: ProducerStates,
    /// Transactions whose marker has been appended but is not committed yet, in marker order.
    ending: VecDeque<CompletedTransaction>,
    /// Aborted transactions whose marker has not been written to a segment yet, in marker order.
    pub(super) aborted: VecDeque<AbortedTransaction>,
    epochs: LeaderEpochs,
    /// When the records were appended. After a truncation, it covers offsets beyond the log end until the next append.
    pub(super) append_times: AppendTimeIndex,
    pub(in crate::log) corrupt_ranges: CorruptRanges,
    suspended: bool,
    /// True if the log's segment files cannot be written, so new appends are rejected. See [`Log::is_broken`].
    broken: bool,
    /// True if the log has changed since its state was last captured for a checkpoint.
    pub(super) dirty: bool,
    /// The background operations, such as compaction or segment writes, that are running on this log.
    pub(crate) activities: Activities,
    /// The offsets that record how far log compaction has progressed.
    pub(super) bounds: Bounds,
    /// The number of truncations started, and the number that are durable.
    truncations: (u32, u32),
    /// The number of corrupt parts of segments repaired since startup.
    repairs: u32,
    /// True if files were created or renamed since the directory was last synced.
    pub(super) directory_dirty: bool,
    /// Whether the directory at the log's path has been verified to belong to this partition.
    pub(super) dir_ownership: DirOwnership,
    /// The core's work lists that this log is in.
    pub(crate) lists: ListMembership,
    /// The log's part in the core's disk accounting.
    pub(crate) disk_account: DiskAccount,
    /// True once the topic has been deleted. Nothing more is written for the log.
    pub(super) deleted: bool,
    /// The appends that are not durable yet, and the writes that go directly to the segment.
    pub(crate) bypass: Bypass,
    /// The subscriptions to mark when the offsets that readers see change.
    pub(crate) watchers: WatchList,
    /// The offsets of the remote tier. Boxed to keep other logs small.
    pub(super) remote: Option<Box<RemoteRange>>,
    /// True if the next drain must end by sealing the active segment, so that it can be uploaded.
    pub(in crate::log) is_roll_requested: bool,
    /// The records below this offset are uploaded regardless of the copy lag, because a replica is short of disk space.
    pub(in crate::log) expedited_end: i64,
}

/// Names one of the lists in which each CPU core keeps its dirty logs, meaning those with pending background work.
/// Each log has a flag per list, so checking whether it is listed needs no search.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DirtyList {
    /// The logs that the background storage task checks in every round, for example for batches to write to segments.
    Housekeeping,
    /// The logs whose state the next checkpoint may have to save.
    Checkpoint,
    /// The logs that have changed since they were last sampled for the metrics.
    Sample,
    /// The logs whose undrained batches wait for the log's place in the drain cycle.
    Aging,
    /// The logs that wait for a paced drain.
    DrainDue,
    /// The logs in the [`UnsavedWatermarks`].
    Watermark,
}

/// One flag for each [`DirtyList`], which is set while the log is in that list.
#[derive(Default)]
pub(crate) struct ListMembership([bool; 6]);

impl ListMembership {
    pub(crate) fn contains(&self, list: DirtyList) -> bool {
        self.0[list as usize]
    }

    /// Sets the flag of `list`. Returns true if it was not set yet; the caller must then add the log to the list.
    pub(crate) fn join(&mut self, list: DirtyList) -> bool {
        !std::mem::replace(&mut self.0[list as usize], true)
    }

    /// Clears the flag of `list`, from which the caller has removed the log.
    pub(crate) fn leave(&mut self, list: DirtyList) {
        self.0[list as usize] = false;
    }
}

/// Maximum number of chunks that `received_before` visits when it counts the bytes from a given offset to the log end.
/// A chunk is a run of consecutive batches held in memory.
///
/// The limit bounds the cost when the offset is far behind, as when an open transaction holds back a consumer.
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

impl Log {
    /// Restores a log from its checkpointed state, with its files in `dir`. Recovered journal entries are then applied
    /// with `Log::replay`.
    pub fn restore(record: LogCheckpoint, topic: &str, dir: PathBuf, config: LogConfig) -> Log {
        let end = record.drained_end_offset.max(record.corrupt_ranges.last().map_or(0, |range| range.1));
        let dir_ownership = if record.segments.is_empty() { DirOwnership::None } else { DirOwnership::Unchecked };
        let mut producers = ProducerStates::restore(record.producers);
        if planted!(ForgetProducerState) {
            producers = ProducerStates::default();
        }
        let mut append_times = record.append_times;
        if append_times.is_empty() {
            // Without an index, any stored record may be a marker.
            append_times.markers_end = end;
        }
        Log {
            untracked_markers: UntrackedMarkers::below(append_times.markers_end.min(end)),
            append_times: AppendTimeIndex::new(append_times),
            id: record.id,
            name: format!("{topic}-{}", record.id.partition).into(),
            dir: dir.into(),
            config,
            owner_epoch: record.owner_epoch,
            log_start_offset: record.log_start_offset,
            pending_start_offset: record.log_start_offset,
            log_end_offset: end,
            durable_end_offset: end,
            high_watermark: i64::MAX,
            committed: record.committed,
            unsaved_watermarks: None,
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
            corrupt_ranges: CorruptRanges(record.corrupt_ranges),
            suspended: record.suspended,
            broken: false,
            dirty: false,
            activities: Activities::default(),
            bounds: record.bounds.after_restart(),
            truncations: (record.truncations, record.truncations),
            repairs: 0,
            directory_dirty: false,
            dir_ownership,
            lists: ListMembership::default(),
            disk_account: DiskAccount::default(),
            deleted: false,
            bypass: Bypass::default(),
            watchers: WatchList::default(),
            remote: None,
            is_roll_requested: false,
            expedited_end: 0,
        }
    }

    /// Asserts that the log's three end offsets are in order: end of the records in segments <= end of the durable
    /// records <= log end offset.
    fn check_ends(&self) {
        let (drained, durable, end) = (self.drained_end_offset, self.durable_end_offset, self.log_end_offset);
        assert!(
            drained <= durable && durable <= end,
            "{}: expected end of segments {drained} <= end of durable records {durable} <= log end {end}",
            self.name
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

    /// Returns the producer state as of the log end offset.
    pub(crate) fn producers(&mut self) -> &mut ProducerStates {
        &mut self.producers
    }

    /// Updates producer and transaction state for a batch appended at `base_offset`.
    fn update_producer_state(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        // A mirror also appends fillers, and batches that its source has compacted.
        if batch.attributes().is_control() || batch.record_count() <= batch.last_offset_delta() {
            self.append_times.record_marker(base_offset + i64::from(batch.last_offset_delta()));
        }
        compaction::end_decided_transactions(self, base_offset);
        if base_offset < self.bounds.holes {
            self.producers.note_possible_start(batch.producer_id(), base_offset, self.bounds.decided);
        }
        if let Some(ended) = self.producers.apply(batch, base_offset) {
            self.ending.push_back(ended);
            self.aborted.extend(ended.aborted);
        }
    }

    /// Records that the batches ending at `end_offset` were lost, by marking the outcome of all open transactions as
    /// unknown.
    ///
    /// The lost batches may have included commit or abort markers. A producer's next marker could then belong to a
    /// later transaction, so it must not be applied to the one that is open now.
    fn record_lost_batches(&mut self, end_offset: i64) {
        if planted!(LostMarkerForgotten) {
            return;
        }
        let open = self.producers.first_open_offset();
        self.aborted.extend(open.map(|first_offset| AbortedTransaction::unknown(first_offset, end_offset)));
    }

    /// Returns the memory budget for producer state, which this log shares with the other logs on its CPU core.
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

    pub(super) fn active_segment(&self) -> &ActiveSegment {
        self.segments.active.as_ref().expect("the active segment must be open while it is written")
    }

    /// The active segment, if it is open and has this name.
    pub(in crate::log) fn active_segment_named(&mut self, name: SegmentName) -> Option<&mut ActiveSegment> {
        self.segments.active.as_deref_mut().filter(|active| active.segment.name() == name)
    }

    /// Returns true if every removal of a segment from this log has been saved in a durable checkpoint. Only then may
    /// the removed segments' files be deleted. Always true for a deleted log.
    pub(crate) fn are_removals_checkpointed(&self) -> bool {
        self.segments.are_removals_checkpointed() || self.deleted
    }

    /// Returns true if segment `name` is still part of the log.
    pub(in crate::log) fn has_segment(&self, name: SegmentName) -> bool {
        self.segments.has(name)
    }

    /// Returns true if the log still needs segment `name`: the segment is part of the log, and the log is not deleted.
    /// If such a segment's files are missing, data has been lost.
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
            self.activities.is_running(Activity::Move) && !self.has_open_segment(),
            "{}: a log must be locked and have no open segment when its directory changes",
            self.name
        );
        (self.dir, self.dir_ownership, self.directory_dirty) = (dir, DirOwnership::Verified, false);
    }

    /// Returns true if the log's segments cannot be written. Batches not yet in a segment then stay in the journal, and
    /// new appends are rejected.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Sets whether the log is broken, meaning that its last segment write failed because of a fault in its own files.
    /// Returns true if the value changed.
    pub(crate) fn set_broken(&mut self, broken: bool) -> bool {
        self.undrained.set_broken(broken);
        if planted!(UnwritablePartitionHoldsMemory) {
            self.undrained.set_broken(false);
        }
        std::mem::replace(&mut self.broken, broken) != broken
    }

    /// Returns true if produce requests are rejected until an operator accepts possible data loss.
    pub fn is_suspended(&self) -> bool {
        self.suspended
    }

    /// Returns how often the log's existing data has been modified, as (truncations, repairs of corrupt data). A caller
    /// that copies the segments can compare the counts before and after, to learn whether its copy may be stale.
    pub(in crate::log) fn rewrites(&self) -> (u32, u32) {
        (self.truncation_count(), self.repairs)
    }

    /// Counts one repair of corrupt data in a segment.
    ///
    /// A repair makes earlier copies of the segment stale. A task that is moving the log to another directory sees the
    /// new count and copies the segments again.
    pub(in crate::log) fn on_repaired(&mut self) {
        self.repairs += 1;
    }

    /// The effective topic configuration.
    pub(crate) fn config(&self) -> &LogConfig {
        &self.config
    }

    /// Applies updated topic settings.
    pub(crate) fn configure(&mut self, config: LogConfig) {
        self.config = config;
    }

    /// Returns the offset below which all records have been drained, that is, copied from the write-ahead journal to
    /// segment files.
    pub(crate) fn drained_end_offset(&self) -> i64 {
        self.drained_end_offset
    }

    /// Returns true if the log has changes that recovery needs and that no checkpoint has captured yet.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.dirty
    }

    /// Returns true if the log's state has changed in any way since it was last captured for a checkpoint.
    ///
    /// This includes the expiry of idle producers. That change is not urgent to save, because they would expire again
    /// after a restart.
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty || self.producers.has_removals()
    }

    /// Returns true if the active segment's files are open for writing.
    pub(crate) fn has_open_segment(&self) -> bool {
        self.segments.active.is_some()
    }

    /// Marks this log as deleted, because its topic was deleted. Nothing more is written for it.
    pub(crate) fn mark_deleted(&mut self) {
        self.deleted = true;
    }

    /// Frees part of a deleted log's memory: up to `chunks` chunks, each a run of consecutive batches. Returns true if
    /// more chunks remain.
    ///
    /// After the last chunk, it also closes the log's files and removes the log from memory accounting. This does not
    /// wait for other references to the log to be dropped.
    pub(crate) fn drop_chunks(&mut self, chunks: usize) -> bool {
        assert!(
            self.deleted && !self.activities.is_draining(),
            "{}: in-memory batches may be dropped only from a deleted log with no segment write in progress",
            self.name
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

    /// Iterates over the chunks (runs of consecutive batches) that are durable in the write-ahead journal but not yet
    /// fully copied to a segment, oldest first.
    pub(in crate::log) fn undrained_chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.tail.from(self.drained_end_offset)
    }

    /// Like [`Log::undrained_chunks`], without the chunks that lie entirely below `offset`.
    pub(in crate::log) fn undrained_chunks_from(&self, offset: i64) -> impl Iterator<Item = &Chunk> {
        self.tail.from(self.drained_end_offset.max(offset))
    }

    /// Returns true if some producer's transaction has ended, but its marker has not been copied from the write-ahead
    /// journal to a segment yet.
    ///
    /// The producer's state cannot be evicted from memory until then. Producers that have opened another transaction
    /// are ignored.
    pub(crate) fn has_undrained_markers(&self) -> bool {
        self.producers.has_undrained_markers()
    }

    /// Returns the size in bytes of the batches that are durable in the write-ahead journal but not yet copied
    /// (drained) to a segment.
    pub(crate) fn undrained_bytes(&self) -> usize {
        self.undrained.bytes()
    }

    /// Returns the log's size in bytes: its segments plus the batches that are so far only in the journal.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.size).sum::<u64>() + self.undrained_bytes() as u64
    }

    /// Returns how many bytes of records the log received before `offset`, counting those that became durable since it
    /// was opened. A waiting fetch subtracts two such counts to learn how much new data it can read.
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

    /// Makes future appends bypass the write-ahead journal and go directly to the segment. Returns true if the caller
    /// must start a [`super::direct::DirectWriter`].
    ///
    /// Does nothing until the log has a durable record, so that the journal mentions the partition before its directory
    /// exists. If crash recovery found an unknown partition directory, it would conclude that the journal and
    /// checkpoint had been lost.
    pub(crate) fn start_bypass(&mut self) -> bool {
        let starts =
            !self.bypass.is_active() && self.durable_end_offset > 0 && !self.activities.is_running(Activity::Move);
        if starts {
            self.bypass.queue = Some(Box::default());
        }
        starts
    }

    /// Notifies the log that a checkpoint has become durable. The checkpoint holds the log's state as of the last time
    /// its segments were flushed.
    pub(crate) fn on_checkpoint(&mut self) {
        self.segments.on_checkpoint();
        self.bypass.on_checkpoint();
    }

    /// Appends a validated batch to the log, and returns the offsets assigned to it.
    ///
    /// The batch normally goes to the write-ahead journal, and the caller must first check that the journal has space.
    /// While the log is bypassing the journal, the batch is queued for a direct write to the segment instead.
    pub(crate) fn append(&mut self, journal: &Journal, batch: &BatchView<'_>, leader_epoch: i32) -> Appended {
        self.append_with(journal, batch, leader_epoch, 0, None)
    }

    /// Like [`Log::append`], for a batch whose retention began at `received_s`, in seconds since the Unix epoch. Zero
    /// stands for the current time. `timestamp` is a timestamp type and a maximum timestamp to set in the stored copy.
    pub(crate) fn append_with(
        &mut self,
        journal: &Journal,
        batch: &BatchView<'_>,
        leader_epoch: i32,
        received_s: u32,
        timestamp: Option<(TimestampType, i64)>,
    ) -> Appended {
        let base_offset = self.log_end_offset;
        let end_offset = base_offset + i64::from(batch.last_offset_delta()) + 1;
        assert!(end_offset > base_offset, "a batch must span at least one offset");
        self.epochs.assign(leader_epoch, base_offset);
        self.append_times.truncate(base_offset);
        let complete = |bytes: &mut [u8]| {
            if let Some((timestamp_type, max_timestamp)) = timestamp {
                set_max_timestamp_and_type(bytes, timestamp_type, max_timestamp);
            }
            set_base_offset(bytes, base_offset);
            set_leader_epoch(bytes, leader_epoch);
        };
        let size = batch.bytes().len();
        if self.bypass.is_active() {
            let written = self.segments.last().map_or(0, |segment| segment.size);
            let position = written + (self.undrained.bytes() + self.bypass.backlog) as u64;
            complete(self.bypass.push(journal.arena(), position, base_offset..end_offset, batch.bytes(), received_s));
            self.update_bypass_bytes();
        } else {
            let entry = self.entry(EntryKind::Append, base_offset, end_offset, received_s);
            journal.append(entry, batch.bytes(), complete);
        }
        let share =
            || self.bypass.queue.as_mut().map_or_else(|| journal.share_last(size), |queue| queue.share_last(size));
        let stored = (timestamp.is_some() || self.unflushed.is_some()).then(share);
        let rewritten = timestamp.and(stored.as_deref()).and_then(|stored| BatchView::parse(stored).ok());
        self.update_producer_state(rewritten.as_ref().unwrap_or(batch), base_offset);
        if let Some((unflushed, bytes)) = self.unflushed.as_mut().zip(stored) {
            unflushed.push(Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s: 0 });
        }
        self.bypass.on_appended(size);
        self.log_end_offset = end_offset;
        self.check_ends();
        Appended { base_offset, end_offset }
    }

    /// Advances the log start offset by writing an entry to the write-ahead journal. The caller must first check that
    /// the journal has space.
    ///
    /// The new offset takes effect only once the entry is durable, so clients never see it move back after a crash.
    ///
    /// # Panics
    /// If `log_start_offset` is beyond the end of the committed records.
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
        let mut has_advanced = log_start_offset > self.log_start_offset;
        if planted!(LostMarkOfLogStart) {
            has_advanced = false;
        }
        if has_advanced {
            self.watchers.mark_all();
        }
        self.log_start_offset = self.log_start_offset.max(log_start_offset);
        assert!(
            self.log_start_offset <= self.durable_end_offset,
            "the log start offset must not pass the end of the durable records"
        );
        // A follower may evict before its metadata shows the upload.
        let kept_from = if self.is_tiered() { self.remote().start } else { i64::MAX };
        self.epochs.truncate_from_start(kept_from.min(self.log_start_offset));
        self.append_times.forget_before(kept_from.min(self.log_start_offset));
        // Keep corrupt ranges above the drained end, because they record which offsets have been assigned.
        let (start, drained) = (self.log_start_offset, self.drained_end_offset);
        self.corrupt_ranges.0.retain(|range| range.1 > start || range.1 > drained);
        self.dirty = true;
    }

    /// Drops the segments that lie entirely below the log start offset. Returns their total size in bytes, or `None` if
    /// there were none.
    pub(crate) fn drop_old_segments(&mut self) -> Option<u64> {
        if !self.activities.is_draining() {
            self.skip_draining_deleted();
        }
        let removed_bytes = self.segments.remove_first(self.old_segments());
        self.dirty |= removed_bytes.is_some();
        self.disk_account.on_dropped(removed_bytes.unwrap_or(0));
        removed_bytes
    }

    /// Adjusts the ages that time-based retention sees, to correct for a wrong clock.
    ///
    /// Each segment and in-memory batch ages from the time at which the broker received it. `change` maps each such
    /// time, in seconds, to its new value.
    pub(in crate::log) fn change_ages(&mut self, change: impl Fn(u32) -> u32) {
        self.dirty |= self.segments.map_receive_times(&change) | self.append_times.map_times(&change);
        self.tail.map_receive_times(change);
    }

    /// Returns the number of segments that lie entirely below the log start offset.
    fn old_segments(&self) -> usize {
        self.segments.count_below_start(self.log_start_offset, self.drained_end_offset, self.activities.is_draining())
    }

    /// Skips copying (draining) records from the write-ahead journal to a segment, if all of them are deleted. A record
    /// is deleted if it is below the log start offset. The caller must ensure that no other task is writing the
    /// segments.
    ///
    /// If any record is still live, nothing is skipped. As in Kafka, the deleted records can then still determine the
    /// largest timestamp.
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
        self.undrained.on_drained(bytes);
        self.bypass.on_state_changed();
        self.forward_copies = 0;
        self.aborted.retain(|aborted| aborted.last_offset >= end);
        self.drained_end_offset = end;
        self.dirty = true;
        self.check_ends();
    }

    /// Returns true if the background storage task must keep checking this log, which it must in any of these cases:
    ///
    /// - Batches are waiting to be written to a segment.
    /// - A segment write that bypasses the journal is in progress.
    /// - Segments are waiting to be deleted.
    /// - The segments cannot be written.
    /// - A compaction or truncation is running.
    pub(crate) fn needs_housekeeping(&self) -> bool {
        let has_undrained = self.undrained.bytes() > 0 || self.is_roll_requested;
        let is_changing =
            self.activities.is_running(Activity::Compact) || self.activities.is_truncating() || self.bypass.is_active();
        !self.deleted && (has_undrained || self.broken || is_changing || self.old_segments() > 0)
    }

    /// Returns true if this log still has background work pending, and so must stay in the work list `list`.
    ///
    /// Otherwise marks the log as no longer listed, and the caller must remove it from the list.
    pub(crate) fn retain_in_list(&mut self, list: DirtyList) -> bool {
        let has_work = match list {
            DirtyList::Housekeeping => self.needs_housekeeping(),
            // Closing a segment writes its pending index entries, and changes the log's state if that fails.
            DirtyList::Checkpoint => {
                let has_pending_ranges =
                    self.segments.active.as_ref().is_some_and(|active| active.pending_ranges() > 0);
                !self.deleted && (self.is_dirty() || self.needs_housekeeping() || has_pending_ranges)
            }
            DirtyList::Sample | DirtyList::Aging | DirtyList::DrainDue | DirtyList::Watermark => false,
        };
        self.lists.0[list as usize] = has_work;
        has_work
    }

    pub(super) fn entry(&self, kind: EntryKind, base_offset: i64, end_offset: i64, received_s: u32) -> Entry {
        let (id, owner_epoch, truncations) = (self.id, self.owner_epoch, self.truncations.0);
        Entry { kind, id, owner_epoch, base_offset, end_offset, received_s, truncations, length: 0, crc: 0 }
    }

    /// Copies the batches in `chunk` from an old file of the write-ahead journal to the journal's end. The old file can
    /// then be reused, even though the batches are not in a segment yet.
    pub(crate) fn copy_forward(&mut self, journal: &Journal, chunk: &Chunk) {
        self.forward_copies += 1;
        let entry = self.entry(EntryKind::Append, chunk.base_offset, chunk.end_offset, chunk.received_s);
        match self.broken {
            true => journal.append_copy(entry, &chunk.bytes),
            false => journal.append(entry, &chunk.bytes, |_| {}),
        }
    }

    /// Returns the number of times this log's entries in the write-ahead journal were copied forward, from an old
    /// journal file to a newer one. Copying frees the old file for reuse.
    ///
    /// The count restarts when the log receives data or writes to a segment.
    pub(crate) fn forward_copies(&self) -> u32 {
        self.forward_copies
    }

    /// Makes this log's undrained bytes count towards `total` until the log is dropped. Undrained bytes are those not
    /// yet written to a segment, and `total` sums them over all logs on this CPU core.
    pub(crate) fn count_undrained_in(&mut self, total: &UndrainedTotal) {
        self.undrained.count_in(total, self.broken);
    }

    /// Returns the batches that are not yet in a segment and are stored only in journal files before `file_sequence`.
    pub(crate) fn chunks_before_file(&self, file_sequence: u64) -> Vec<Chunk> {
        let undrained = self.undrained_chunks();
        undrained.filter(|chunk| chunk.file_sequence < file_sequence).cloned().collect()
    }

    /// Updates this log after one of its entries has become durable in the write-ahead journal. `file_sequence`
    /// identifies the journal file that holds the entry.
    ///
    /// Returns the entry's record batches, if it has any. Returns empty bytes if a later truncation or reset of the log
    /// has made the entry obsolete.
    pub(crate) fn on_durable(&mut self, entry: &Entry, bytes: Bytes, file_sequence: u64) -> Bytes {
        match entry.kind {
            // The log has been reset since this entry was appended.
            EntryKind::LogStart if entry.owner_epoch < self.owner_epoch => return Bytes::new(),
            EntryKind::LogStart => {
                self.apply_start_offset(entry.base_offset);
                return Bytes::new();
            }
            EntryKind::Truncate => {
                assert!(entry.truncations > self.truncations.1, "{}: truncation counts must increase", self.name);
                self.truncations.1 = entry.truncations;
                return Bytes::new();
            }
            // A copy-forward that was in flight during a truncation. The log already has whatever part of it survived.
            EntryKind::Append | EntryKind::Extent if entry.truncations < self.truncations.0 => return Bytes::new(),
            EntryKind::Append | EntryKind::Extent => {}
        }
        let chunk = match entry.kind {
            EntryKind::Extent => self.bypass.open_queue().take_durable(entry, file_sequence),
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
                self.name
            );
            self.bypass.backlog -= bytes.len();
            self.undrained.add(bytes.len());
            self.received_bytes += bytes.len() as u64;
            self.forward_copies = 0;
            let (first_s, last_s) = (entry.received_s, entry.received_s);
            self.append_times.record(TimeSpan { offset: entry.base_offset, first_s, last_s }, entry.end_offset);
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
        self.bypass.backlog += bytes.len();
        self.on_durable(entry, bytes, 1);
    }

    /// Updates the log's offsets, indexes and producer state after the batches in `chunks` have been written to the
    /// active segment. `are_extents` is true if they bypassed the journal.
    pub(super) fn on_drained(&mut self, chunks: &[Chunk], write: SegmentWrite, are_extents: bool) {
        let end_offset = chunks.last().expect("a segment write must contain at least one batch").end_offset;
        let aborted = self.advance_drained_end(chunks.iter().map(|chunk| &chunk.bytes[..]), end_offset);
        let bytes = chunks.iter().map(|chunk| chunk.bytes.len()).sum();
        if are_extents {
            self.undrained.sub(bytes);
        } else {
            self.undrained.on_drained(bytes);
            self.bypass.on_state_changed();
        }
        self.forward_copies = 0;
        let active = self.segments.active.as_mut().expect("the active segment is still open after a write");
        active.appended(chunks, write);
        if !aborted.is_empty() {
            active.add_aborted(&aborted);
            self.directory_dirty = true;
        }
        let segment = active.segment.clone();
        let index_bytes = active.index_bytes();
        self.segments.slot.iter_mut().for_each(|slot| slot.set_index_bytes(index_bytes));
        self.segments.set_last(segment);
    }

    /// Moves the drained end and its producer state over `runs` of batches, to `end_offset`. Returns the transactions
    /// that these batches abort.
    pub(super) fn advance_drained_end<'a>(
        &mut self,
        runs: impl Iterator<Item = &'a [u8]>,
        end_offset: i64,
    ) -> Vec<AbortedTransaction> {
        for batch in runs.flat_map(batches) {
            let batch = batch.expect("a journal entry holds whole batches");
            self.producers.apply_drained(&batch, batch.base_offset());
        }
        assert!(end_offset > self.drained_end_offset, "a segment write must advance the end offset of the segments");
        self.drained_end_offset = end_offset;
        self.check_ends();
        self.dirty = true;
        let count = self.aborted.iter().take_while(|entry| entry.last_offset < end_offset).count();
        self.aborted.drain(..count).collect()
    }

    /// Notes that the record at `offset` is corrupt on disk, so that no further batch joins its checksum range.
    pub(in crate::log) fn on_corruption(&mut self, offset: i64) {
        if let Some(active) = &mut self.segments.active {
            let open = active.segment.open_range;
            active.has_corrupt_end |= open.is_some_and(|range| (range.base_offset..range.end_offset).contains(&offset));
        }
    }

    /// Stops appending to the last segment because its file has failed.
    pub(super) fn abandon_segment(&mut self, reason: &io::Error) {
        self.segments.abandon_last(&self.name, reason);
        self.dirty = true;
    }

    /// Builds the record of this log's state that a checkpoint saves. It includes every producer's state if
    /// `all_producers` is true, and otherwise only what changed since the last call.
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
            corrupt_ranges: self.corrupt_ranges.0.clone(),
            suspended: self.suspended,
            committed: StoredWatermark {
                high_watermark: self.committed.high_watermark.min(self.durable_end_offset),
                ..self.committed
            },
            bounds: self.bounds,
            truncations: self.truncations.0,
            append_times: self.append_times.times().clone(),
        };
        record.append_times.truncate(self.log_end_offset);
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

    /// Returns the size in bytes of an in-memory run of batches, if it pins a buffer, that is, keeps it from being
    /// freed. `end_offset` is where the run ends, and `memory` is the buffer's address range.
    ///
    /// Returns `None` in either of these cases:
    ///
    /// - The batches are not in that buffer.
    /// - They are already in a segment, so they can simply be evicted.
    pub(super) fn pinned_in(&self, memory: &Range<usize>, end_offset: i64) -> Option<usize> {
        self.tail.len_in(memory, end_offset).filter(|_| end_offset > self.drained_end_offset)
    }

    /// Updates the counter of bytes that are queued to bypass the write-ahead journal and go directly to a segment.
    /// Call this whenever the log's queue of such batches changes.
    pub(super) fn update_bypass_bytes(&mut self) {
        self.undrained.set_direct(self.bypass.queued_bytes());
    }

    /// Evicts the batches below `offset` from memory, except those not yet written to a segment.
    pub(crate) fn evict_before(&mut self, offset: i64) {
        self.tail.evict_before(offset.min(self.drained_end_offset));
    }
}
