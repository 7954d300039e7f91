//! Copies batches from the write-ahead journal into a log's segment files once they are durable. This is called
//! *draining*.
//!
//! Draining runs in the background and does not delay produce acknowledgements. The next checkpoint flushes the copied
//! data.
//!
//! Invariants: a log has at most one drain at a time, and batches count as drained only after their write has
//! completed. A flag for pending work, such as a directory sync, is cleared only after that work has succeeded.
//!
//! A segment that cannot be written or reopened is abandoned as it is, and the log continues in a new segment. At most
//! the contents of that one segment are lost.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use engine_runtime::io::Io;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::limits::{MAX_EARLY_ROLLS, MAX_PENDING_RANGES, MAX_PENDING_RANGES_IN_BYPASS};
use engine_runtime::stats::DiskWork;
use wire::record::batch::{BatchView, batches};
use wire::record::crc;

use super::activity::{Activity, ActivityGuard};
use super::directory::{self, DirOwnership};
use super::open_files::OpenFileSlots;
use super::{Log, SharedLog};
use crate::log::journal::device::{BackgroundWrite, Device};
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::offset_index::ENTRY_BYTES;
use crate::log::segment::{ActiveSegment, IndexWriteOutcome, Segment, SegmentSync, producer_snapshot, roll_timestamp};

/// The batches selected for one segment write.
pub(super) struct WritePlan {
    /// The record batches to write to the segment, in consecutive groups with their offset ranges.
    pub(super) chunks: Vec<Chunk>,
    pub(super) end_offset: i64,
    /// The base offset of the new segment, if the log must roll before this write.
    pub(super) roll_at: Option<i64>,
}

impl WritePlan {
    pub(super) fn bytes(&self) -> Vec<Bytes> {
        self.chunks.iter().map(|chunk| chunk.bytes.clone()).collect()
    }
}

/// How a drain shares its device with the writes that producers wait for.
pub(crate) struct Pacing<'a> {
    /// The device of the log's directory.
    pub device: &'a Device,
    /// Returns the drain's current urgency; see [`BackgroundWrite::urgency`].
    pub urgency: &'a dyn Fn() -> f64,
}

impl<'a> Pacing<'a> {
    /// Returns the pacing of a drain that another task waits for.
    pub(crate) fn urgent(device: &'a Device) -> Pacing<'a> {
        Pacing { device, urgency: &|| 1.0 }
    }
}

/// Writes the log's batches that are durable only in the journal to its segments. Later batches may remain.
///
/// If the active segment is being closed or drained, waits for that first, and lets the other drain pass the scheduler.
/// Returns immediately if another task has locked the segment files.
pub(crate) async fn drain(io: &Io, log: &SharedLog, slots: &OpenFileSlots, pacing: &Pacing<'_>) -> io::Result<()> {
    let is_free = || {
        let activities = &mut log.borrow_mut().activities;
        if activities.is_drain_running {
            activities.want_files();
        }
        (!activities.is_drain_running && !activities.is_running(Activity::Close)).then_some(())
    };
    slots.finished().wait_until(is_free).await;
    // A drain does not wait for a direct writer, so it must not make that writer release the lock either.
    if log.borrow().activities.is_draining() {
        return Ok(());
    }
    let guard = lock(log, slots).await;
    log.borrow_mut().activities.is_drain_running = true;
    let mut result = drain_locked(io, log, slots, pacing).await;
    if result.is_ok() && log.borrow().is_roll_requested {
        result = seal(io, log, slots).await;
    }
    log.borrow_mut().is_roll_requested = false;
    log.borrow_mut().activities.is_drain_running = false;
    unlock(guard, slots);
    result
}

/// Seals the active segment, unless it is empty or batches are being written to it directly.
async fn seal(io: &Io, log: &SharedLog, slots: &OpenFileSlots) -> io::Result<()> {
    open_active(io, log, slots).await?;
    let (is_due, end) = {
        let log = log.borrow();
        let has_batches = log.segments.active.as_ref().is_some_and(|active| active.segment.size > 0);
        (has_batches && !log.deleted && !log.bypass.is_active(), log.drained_end_offset)
    };
    if is_due { roll(io, log, end).await } else { Ok(()) }
}

/// Waits for exclusive use of the log's segment files, which lasts until the guard is dropped.
pub(in crate::log) async fn lock<'a>(log: &'a SharedLog, slots: &OpenFileSlots) -> ActivityGuard<'a> {
    slots.finished().wait_until(|| Log::try_begin(log, Activity::Write)).await
}

/// Releases the lock that `guard` holds on a log's segment files. Then wakes the tasks that are waiting to lock a log,
/// using the notifier in `slots`.
pub(in crate::log) fn unlock(guard: ActivityGuard<'_>, slots: &OpenFileSlots) {
    drop(guard);
    slots.finished().notify();
}

/// Writes to the log's segments all durable batches that are so far stored only in the write-ahead journal. The caller
/// must hold the lock on the log's segment files.
pub(super) async fn drain_locked(
    io: &Io,
    log: &SharedLog,
    slots: &OpenFileSlots,
    pacing: &Pacing<'_>,
) -> io::Result<()> {
    let mut has_abandoned = false;
    let mut rolls = 0;
    // Following the log end would make ever smaller writes.
    let goal = log.borrow().durable_end_offset();
    let Pacing { device, urgency } = *pacing;
    let writes = BackgroundWrite { io, device, work: DiskWork::Drain, urgency };
    loop {
        log.borrow_mut().skip_draining_deleted();
        if log.borrow().undrained_chunks().next().is_none() || log.borrow().drained_end_offset >= goal {
            return Ok(());
        }
        let max_bytes = writes.operation_bytes();
        open_active(io, log, slots).await?;
        let plan = {
            let log = log.borrow();
            let segment = log.segments.active.as_ref().map(|active| &active.segment);
            plan_write(&log, segment, log.undrained_chunks(), max_bytes, rolls < MAX_EARLY_ROLLS)
        };
        let Some(plan) = plan else { return Ok(()) };
        if let Some(base_offset) = plan.roll_at {
            roll(io, log, base_offset).await?;
            rolls += 1;
        }
        let bytes = plan.bytes();
        let write = log.borrow().active_segment().prepare_append(&bytes);
        if let Err(error) = write.run_in_background(&writes).await {
            let can_retry = DiskFault::is_file_error(&error) && !std::mem::replace(&mut has_abandoned, true);
            if !can_retry {
                return Err(error);
            }
            abandon_active(io, log, &error).await?;
            continue;
        }
        record_drain_stats(io, &bytes);
        log.borrow_mut().on_drained(&plan.chunks, write, false);
    }
}

/// Abandons the active segment after a write error. Its contents are kept, and the log continues in a new segment.
async fn abandon_active(io: &Io, log: &SharedLog, reason: &io::Error) -> io::Result<()> {
    let last = log.borrow().segments.active.as_ref().map(|active| (active.file().clone(), active.prepare_last_block()));
    let Some((file, last_block)) = last else { return Ok(()) };
    // The failed write may have made the last block unreadable, and the journal no longer has that block's data.
    if let Some(write) = last_block
        && let Err(error) = write.run().await
    {
        tracing::warn!(
            partition = %log.borrow().name,
            "a failed write may have corrupted the segment's last disk block, and restoring the block from memory also \
             failed ({error}); the records in that block may be unreadable"
        );
    }
    // Flush now, because the next checkpoint releases the journal's copy of this data.
    file.sync().await?;
    let empty = {
        let log = log.borrow();
        log.segments.last().filter(|segment| segment.size == 0).map(|segment| segment.log_path(&log.dir))
    };
    if let Some(path) = empty {
        // The next segment will have the same file name and must not reuse the bad blocks.
        let aside = directory::deleted_path(&path);
        if let Err(error) = io.rename(&path, &aside).await {
            tracing::warn!(
                path = %path.display(),
                "cannot replace an empty segment file after a write error, because renaming it failed ({error}); the \
                 partition keeps using this file, so writes may fail again. Check the device"
            );
        }
    }
    log.borrow_mut().abandon_segment(reason);
    Ok(())
}

fn record_drain_stats(io: &Io, bytes: &[Bytes]) {
    let stats = &io.stats().housekeeping;
    stats.drains.add(1);
    stats.drained_bytes.add(bytes.iter().map(Bytes::len).sum::<usize>() as u64);
}

/// Opens the log's active segment for writing, if it has one that is closed.
///
/// The segment may not have been opened since startup, or may have been closed because of the core's limit on open
/// segments. To stay within that limit, this call may close another log's segment.
pub(super) async fn open_active(io: &Io, log: &SharedLog, slots: &OpenFileSlots) -> io::Result<()> {
    if log.borrow().deleted {
        return Ok(());
    }
    slots.acquire(io, log).await?;
    directory::check_ownership(io, log).await?;
    // Writes to an unlinked file still succeed, but the data would vanish when the process exits.
    let is_removed = log.borrow().segments.active.as_ref().is_some_and(|active| !active.file().is_linked());
    if is_removed {
        log.borrow_mut()
            .abandon_segment(&io::Error::new(io::ErrorKind::NotFound, "the segment file was deleted while open"));
    }
    let (dir, segments) = {
        let log = log.borrow();
        let is_open = log.segments.active.is_some() || log.segments.last().is_none_or(|segment| segment.sealed);
        if is_open || log.deleted {
            return Ok(());
        }
        (log.dir.clone(), log.segments.to_vec())
    };
    let reopened = ActiveSegment::reopen(io, &dir, &segments).await;
    if planted!(BadFileIsDiskFailure)
        && let Err(error) = reopened
    {
        return Err(error);
    }
    let active = match reopened {
        Err(error) if DiskFault::is_file_error(&error) => {
            log.borrow_mut().abandon_segment(&error);
            return Ok(());
        }
        active => active?,
    };
    let mut log = log.borrow_mut();
    if active.has_unwritten() {
        (log.directory_dirty, log.dirty) = (true, true);
    }
    log.segments.reopened(active);
    Ok(())
}

/// Selects the batches from `chunks` for the next write to the active `segment`, up to `max_bytes` or until the log
/// must roll. Returns `None` if there is nothing to write.
pub(super) fn plan_write<'a>(
    log: &Log,
    segment: Option<&Segment>,
    chunks: impl Iterator<Item = &'a Chunk>,
    max_bytes: usize,
    may_roll_early: bool,
) -> Option<WritePlan> {
    if log.deleted {
        return None;
    }
    let mut plan = WritePlan { chunks: Vec::new(), end_offset: 0, roll_at: None };
    let (mut taken, mut size) = (0, segment.map_or(0, |segment| segment.size));
    for chunk in chunks {
        if taken > 0 && taken + chunk.bytes.len() > max_bytes {
            break;
        }
        let mut part: Option<(Range<usize>, Range<i64>)> = None;
        let (mut position, mut ends) = (0, false);
        for batch in batches(&chunk.bytes) {
            let batch = batch.expect("a journal entry holds whole batches");
            let start = position;
            position += batch.total_size();
            if batch.base_offset() < log.drained_end_offset {
                continue;
            }
            let full = match segment.filter(|_| plan.roll_at.is_none()) {
                None => plan.roll_at.is_none(),
                // Records deleted before they were drained leave an offset gap. Roll, so that the producer state is
                // snapshotted at the start of the next segment.
                Some(segment) if taken == 0 && batch.base_offset() != segment.end_offset => true,
                Some(segment) => {
                    let is_expired = size > 0 && is_expired(log, segment, roll_timestamp(&batch, chunk.received_s));
                    is_full(log, segment, size, &batch)
                        || log.segments.active.as_ref().is_some_and(|active| active.has_corrupt_end)
                        || may_roll_early && (is_expired || has_full_index(log, segment))
                }
            };
            if full && taken > 0 {
                ends = true;
                break;
            }
            if full {
                plan.roll_at = Some(batch.base_offset());
                size = 0;
            }
            size += batch.total_size() as u64;
            taken += batch.total_size();
            plan.end_offset = batch.last_offset() + 1;
            let (bytes, offsets) = part.get_or_insert((start..start, batch.base_offset()..batch.base_offset()));
            (bytes.end, offsets.end) = (position, plan.end_offset);
            if plan.roll_at.is_some() {
                // Stop here: the remaining batches must be checked against the new segment's first timestamp, which
                // this batch sets.
                ends = true;
                break;
            }
        }
        plan.chunks.extend(part.map(|(bytes, offsets)| Chunk {
            base_offset: offsets.start,
            end_offset: offsets.end,
            bytes: chunk.bytes.slice(bytes),
            ..*chunk
        }));
        if ends {
            break;
        }
    }
    (taken > 0).then_some(plan)
}

/// Returns true if the segment is older than `segment.ms` and must roll, as in Kafka's `LogSegment.shouldRoll`. Age is
/// measured with record timestamps: `now_ms` is the timestamp of the batch about to be written.
fn is_expired(log: &Log, segment: &Segment, now_ms: i64) -> bool {
    let known = segment.first_timestamp >= 0 && now_ms >= 0;
    known
        && now_ms.saturating_sub(segment.first_timestamp) > log.config.segment_ms - jitter_ms(log, segment.base_offset)
}

/// Returns true if another index entry would exceed `segment.index.bytes`.
fn has_full_index(log: &Log, segment: &Segment) -> bool {
    segment.size > 0 && (segment.ranges as usize + 1) * ENTRY_BYTES > log.config.segment_index_bytes
}

/// Returns true if `batch` would exceed `segment.bytes` or overflow a 32-bit relative offset. `size` includes the
/// batches already selected for this write.
fn is_full(log: &Log, segment: &Segment, size: u64, batch: &BatchView<'_>) -> bool {
    let too_large = size > 0 && size + batch.total_size() as u64 > log.config.segment_bytes;
    let too_far = batch.last_offset() - segment.base_offset > i64::from(i32::MAX);
    too_large || too_far
}

/// Returns the jitter subtracted from `segment.ms`, so that a topic's partitions do not all roll at once. It is
/// deterministic for a given partition and segment.
fn jitter_ms(log: &Log, base_offset: i64) -> i64 {
    let max_jitter = log.config.segment_jitter_ms.min(log.config.segment_ms);
    let share = u64::from(crc::extended(log.id.checksum(), &base_offset.to_le_bytes()));
    ((u128::from(share) * max_jitter as u128) >> 32) as i64
}

/// Seals the active segment, if any, and creates a new one at `base_offset`.
pub(super) async fn roll(io: &Io, log: &SharedLog, base_offset: i64) -> io::Result<()> {
    let (seal, mut dir, id, has_dir) = {
        let mut log = log.borrow_mut();
        let seal = log.segments.active.as_deref_mut().map(ActiveSegment::prepare_seal);
        (seal, log.dir.clone(), log.id, log.dir_ownership != DirOwnership::None)
    };
    if let Some(seal) = seal {
        match seal.run().await? {
            IndexWriteOutcome::Failed(error) => log.borrow_mut().abandon_segment(&error),
            IndexWriteOutcome::Written | IndexWriteOutcome::Deferred => log.borrow_mut().segments.seal_active(),
        }
    }
    if !has_dir {
        let mut path = dir.to_path_buf();
        let made = directory::create(io, &mut path, id).await;
        dir = path.into();
        log.borrow_mut().dir = dir.clone();
        made?;
        log.borrow_mut().dir_ownership = DirOwnership::Verified;
    }
    let segment = Segment::new(base_offset).owned_by(id);
    let mut active = match ActiveSegment::create(io, &dir, segment.clone()).await {
        // The partition directory has been removed. Recreate it for the records that are still in the journal.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            directory::create_at(io, &dir, id).await?;
            ActiveSegment::create(io, &dir, segment).await?
        }
        active => active?,
    };
    let known = log.borrow_mut().producers().at_drained_end();
    let name = log.borrow().name.clone();
    active.segment.producers = producer_snapshot::store(io, &name, known, &dir, &active.segment).await?;
    let mut log = log.borrow_mut();
    log.segments.push_active(active);
    log.directory_dirty = true;
    log.dirty = true;
    Ok(())
}

/// Syncs the partition directory if it has new files. Data in a new file does not count as durable before this.
pub(super) async fn sync_directory(io: &Io, log: &SharedLog) -> io::Result<()> {
    let directory = log.borrow().directory_dirty.then(|| log.borrow().dir.clone());
    if let Some(directory) = directory {
        sync_dir_if_exists(io, &directory).await?;
        log.borrow_mut().directory_dirty = false;
    }
    Ok(())
}

/// Flushes a log's files and returns its state, which the caller must write to the next checkpoint. Returns `None` if
/// another task has locked the segment files.
///
/// The flush covers the active segment, its indexes, and the directory if it has new files. A few offset index entries go
/// into the state instead. The state includes all producers if `all_producers` is set, otherwise only those changed since the last call.
///
/// Call [`Log::on_checkpoint`] once the checkpoint is durable.
pub(crate) async fn flush(io: &Io, log: &SharedLog, all_producers: bool) -> io::Result<Option<LogCheckpoint>> {
    let Some(guard) = Log::try_begin(log, Activity::Write) else { return Ok(None) };
    let result = flush_locked(io, log, max_pending_ranges(log)).await;
    let record = result.map(|()| capture_state(&mut log.borrow_mut(), all_producers));
    drop(guard);
    // The next checkpoint retries a write that found the disk full.
    let is_incomplete = log.borrow().segments.active.as_deref().is_some_and(ActiveSegment::has_unwritten);
    log.borrow_mut().dirty |= record.is_err() || is_incomplete;
    record.map(Some)
}

/// Does the I/O of [`flush`] in advance, unless another task has locked the segment files.
pub(crate) async fn flush_ahead(io: &Io, log: &SharedLog, slots: &OpenFileSlots) -> io::Result<()> {
    if log.borrow().activities.is_draining() {
        return Ok(());
    }
    let guard = lock(log, slots).await;
    log.borrow_mut().activities.is_drain_running = true;
    let result = flush_locked(io, log, max_pending_ranges(log)).await;
    log.borrow_mut().activities.is_drain_running = false;
    match &result {
        // A checkpoint must not repeat the flush and trust the result.
        Err(error) if DiskFault::classify(error) == DiskFault::Flush => guard.hold_permanently(),
        _ => unlock(guard, slots),
    }
    result
}

/// Returns the log's state for a checkpoint, like [`flush`], but without I/O. Returns `None` if the log needs a flush or
/// its segments are being changed.
pub(crate) fn state_if_flushed(log: &SharedLog, all_producers: bool) -> Option<LogCheckpoint> {
    let max_pending = max_pending_ranges(log);
    let mut log = log.borrow_mut();
    let is_changing = log.activities.is_draining() && !log.bypass.is_only_appending;
    (!is_changing && !has_unflushed(&log, max_pending)).then(|| capture_state(&mut log, all_producers))
}

fn max_pending_ranges(log: &SharedLog) -> usize {
    if log.borrow().bypass.is_active() { MAX_PENDING_RANGES_IN_BYPASS } else { MAX_PENDING_RANGES }
}

/// Captures the log's state for a checkpoint and clears its dirty flag. Later changes go into the following checkpoint.
fn capture_state(log: &mut Log, all_producers: bool) -> LogCheckpoint {
    log.dirty = false;
    log.bypass.on_captured();
    log.record(all_producers)
}

/// Flushes and closes the log's active segment. Used because only a limited number of segments may be open at once. No
/// segment write may be in progress.
///
/// This locks and unlocks the log, but leaves it to the caller to wake the tasks waiting for the lock. It does not
/// write a checkpoint for the flushed data.
pub(super) async fn close(io: &Io, log: &SharedLog) -> io::Result<()> {
    let _guard = Log::try_begin(log, Activity::Close).expect("a segment must not be closed while it is being written");
    close_active(io, log).await
}

/// Like [`close_active`], unless another task has locked the segment files.
pub(crate) async fn close_unless_locked(io: &Io, log: &SharedLog, slots: &OpenFileSlots) -> io::Result<()> {
    let Some(guard) = Log::try_begin(log, Activity::Write) else { return Ok(()) };
    let result = close_active(io, log).await;
    unlock(guard, slots);
    result
}

async fn trim_active(log: &SharedLog) -> io::Result<()> {
    let trim = log.borrow_mut().segments.active.as_deref_mut().and_then(ActiveSegment::prepare_trim);
    match trim {
        Some((file, size)) => file.truncate(size).await,
        None => Ok(()),
    }
}

/// Releases the active segment's preallocated space, then flushes and closes it. The caller must hold the lock on the
/// log's segment files.
pub(in crate::log) async fn close_active(io: &Io, log: &SharedLog) -> io::Result<()> {
    if !log.borrow().deleted {
        trim_active(log).await?;
    }
    if planted!(CloseWithoutFlush) {
        log.borrow_mut().segments.keep_pending_ranges();
        log.borrow_mut().segments.close();
        return Ok(());
    }
    flush_locked(io, log, 0).await?;
    let mut log = log.borrow_mut();
    log.segments.keep_pending_ranges();
    log.segments.close();
    Ok(())
}

/// Returns true if the log's files or directory have changes that are not flushed to disk yet, apart from up to
/// `max_pending` offset index entries.
fn has_unflushed(log: &Log, max_pending: usize) -> bool {
    let needs_sync = log.segments.active.as_ref().is_some_and(|active| active.needs_sync(max_pending));
    // A deleted topic's directory name may already belong to another topic.
    (needs_sync || log.directory_dirty) && !log.deleted
}

/// Flushes the active segment, its indexes, and the directory if it has new files. Up to `max_pending` offset index
/// entries may remain unwritten. The caller must hold the lock on the log's segment files.
pub(super) async fn flush_locked(io: &Io, log: &SharedLog, max_pending: usize) -> io::Result<()> {
    if !has_unflushed(&log.borrow(), max_pending) {
        return Ok(());
    }
    let (sync, directory) = {
        let mut log = log.borrow_mut();
        let makes_file = log.segments.active.as_deref().is_some_and(ActiveSegment::creates_transaction_index);
        let directory = (log.directory_dirty || makes_file).then(|| log.dir.clone());
        if planted!(DirectoryForgottenAfterFullDisk) {
            log.directory_dirty = false;
        }
        (log.segments.active.as_ref().map(|active| active.prepare_sync(max_pending)), directory)
    };
    let indexes = flush_files(io, sync.as_ref(), directory.as_deref()).await?;
    let mut log = log.borrow_mut();
    log.directory_dirty &= directory.is_none();
    if let Some((active, sync)) = log.segments.active.as_mut().zip(sync) {
        active.synced(&sync, &indexes);
    }
    if let IndexWriteOutcome::Failed(error) = indexes {
        // The batches are durable, and the checkpoint keeps their index entries.
        log.abandon_segment(&error);
    }
    Ok(())
}

async fn flush_files(io: &Io, sync: Option<&SegmentSync>, directory: Option<&Path>) -> io::Result<IndexWriteOutcome> {
    if planted!(CheckpointAheadOfFlush) {
        return Ok(IndexWriteOutcome::Written);
    }
    let indexes = match sync {
        Some(sync) => sync.run().await?,
        None => IndexWriteOutcome::Written,
    };
    match directory {
        Some(dir) => sync_dir_if_exists(io, dir).await.map(|()| indexes),
        None => Ok(indexes),
    }
}

/// Syncs a partition directory. A missing directory is logged but is not an error.
async fn sync_dir_if_exists(io: &Io, dir: &Path) -> io::Result<()> {
    match io.sync_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tracing::error!(
                dir = %dir.display(),
                "the partition directory no longer exists; the partition's segments are lost"
            );
            Ok(())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests;
