//! Journal bypass: a busy log writes its batches directly to its segment, and the journal stores only their location.
//!
//! The data is then copied once and written once. Crash safety depends on this order:
//!
//! 1. The log's earlier batches, which are in the journal, are written to the segment, flushed and checkpointed.
//! 2. The new batches are written to the segment and flushed, and so is the directory entry of a new segment.
//! 3. Their location, an [`Extent`], is appended to the journal.
//! 4. Once that entry is durable, the batches count as durable, and then as part of the segment: the write is
//!    *settled* by adding it to the segment's size and index.
//!
//! A valid journal entry therefore always points to durable data, which continues the checkpointed segments. A log has one segment write in flight, which overlaps
//! with step 4 of the previous writes. The writer holds the lock on the segment files until step 4 is complete for all
//! of them, so no other task sees a file that holds acknowledged batches beyond the segment's recorded size.
//!
//! While batches are queued here, all later appends to the log queue behind them, to preserve offset order. If they
//! cannot be written to the segment soon, they go to the journal instead.

mod queue;
pub(crate) mod replay;
mod state;

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::time::Duration;

use engine_runtime::io::Io;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::limits::{
    CHECKSUM_RANGE_BYTES, EXTENTS_JOURNAL_BYTES, MAX_EARLY_ROLLS, MAX_PENDING_RANGES, MAX_PENDING_RANGES_IN_BYPASS,
    SEGMENT_WRITE_BYTES,
};
use futures_lite::future::{or, zip};
pub(crate) use queue::QueueLevel;
pub(crate) use state::Bypass;

use super::activity::{Activity, ActivityGuard};
use super::drain::{self, Pacing, WritePlan};
use super::open_files::OpenFileSlots;
use super::{Log, SharedLog};
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{ENTRY_BYTES, EntryKind, crc_of_batches};
use crate::log::journal::device::{Device, DurableWrite};
use crate::log::segment::extent::{EXTENT_ENTRY_BYTES, Extent};
use crate::log::segment::{IndexWriteOutcome, Segment, SegmentWrite};

/// Maximum number of writes after which the writer releases the segment files and checks that they still exist.
const MAX_WRITES_PER_LOCK: usize = 64;
/// The number of small writes that share one write of the index.
const WRITES_PER_INDEX_WRITE: usize = 64;
/// How long the writer leaves the segment files to a task that is waiting for them. That task may have a lower priority.
const HANDOFF_TIMEOUT: Duration = Duration::from_millis(2);
/// The size from which a write starts at once, however many others are in flight.
const LARGE_WRITE_BYTES: usize = 512 << 10;
/// How long a small write counts against the limit on such writes. Stalled logs could otherwise keep all permits.
const MAX_PERMIT_TIME: Duration = Duration::from_millis(500);
/// How long the writer waits while the segment files are being deleted or moved.
const LONG_LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of [`DirectWriter::write_some`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriterState {
    /// More writes may follow.
    Writing,
    /// Like `Writing`, and the log has a new segment.
    Rolled,
    /// No extent may be written before [`DirectWriter::flush_earlier`] and then a checkpoint of the log.
    NeedsCheckpoint,
    /// The queue is empty, or its batches must go to the journal.
    Finished,
}

/// Returns true if `result` is a failed flush, after which the writer must not be used or closed.
pub(crate) fn is_failed_flush<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| DiskFault::classify(error) == DiskFault::Flush)
}

/// Writes a log's queued batches directly to its segments. A log has at most one writer, from
/// [`Log::start_bypass`] until [`DirectWriter::close_queue`].
pub(crate) struct DirectWriter<'a> {
    io: &'a Io,
    log: &'a SharedLog,
    journal: &'a Journal,
    slots: &'a OpenFileSlots,
    /// The device of the log's directory.
    device: &'a Device,
    should_continue: &'a dyn Fn() -> bool,
    /// Flushed writes whose extents have been appended to the journal, but that the segment does not count yet.
    unsettled: VecDeque<(WritePlan, SegmentWrite)>,
    /// The number of rolls in a row that left a small segment.
    early_rolls: usize,
}

impl<'a> DirectWriter<'a> {
    /// Creates the writer of `log`. It finishes as soon as `should_continue` returns false.
    pub(crate) fn new(
        io: &'a Io,
        log: &'a SharedLog,
        journal: &'a Journal,
        slots: &'a OpenFileSlots,
        device: &'a Device,
        should_continue: &'a dyn Fn() -> bool,
    ) -> DirectWriter<'a> {
        DirectWriter { io, log, journal, slots, device, should_continue, unsettled: VecDeque::new(), early_rolls: 0 }
    }

    /// Locks the segment files and writes queued batches until the files should be released.
    ///
    /// The writer finishes with batches in the queue if the files are being deleted or moved for a long time, or if the
    /// log rolls very often.
    ///
    /// # Errors
    /// If a write fails. Its batches stay queued.
    pub(crate) async fn write_some(&mut self) -> io::Result<WriterState> {
        let Some(first) = self.next_offset() else { return Ok(WriterState::Finished) };
        // Earlier batches are in the journal and must reach the segment first.
        self.wait_until_durable(first).await;
        if !self.is_ready() {
            return Ok(WriterState::NeedsCheckpoint);
        }
        self.journal.wait_for_capacity(EXTENTS_JOURNAL_BYTES).await;
        let Some(guard) = self.lock().await else { return Ok(WriterState::Finished) };
        assert!(self.is_ready(), "a log must not be drained or truncated while its batches bypass the journal");
        let before = self.log.borrow().segments.last().map(Segment::name);
        let result = self.write_locked().await;
        self.log.borrow_mut().bypass.is_only_appending &= result.is_ok();
        if is_failed_flush(&result) {
            // The process will exit. Until then, no checkpoint may trust another flush of this segment.
            guard.hold_permanently();
            return result.map(|()| WriterState::Finished);
        }
        if let Some((last, _)) = self.unsettled.back() {
            self.wait_until_durable(last.end_offset).await;
        }
        self.settle();
        assert!(self.unsettled.is_empty(), "a segment must count all its extents before it is unlocked");
        self.log.borrow_mut().bypass.is_only_appending = false;
        drain::unlock(guard, self.slots);
        let has_rolled = self.log.borrow().segments.last().map(Segment::name) != before;
        result.map(|()| if has_rolled { WriterState::Rolled } else { WriterState::Writing })
    }

    /// Returns true if the last durable checkpoint and the extents since then describe all of the log's batches.
    pub(crate) fn is_ready(&self) -> bool {
        let log = self.log.borrow();
        let mut is_checkpointed = log.bypass.is_checkpointed();
        if planted!(ExtentBeforeCheckpoint) {
            is_checkpointed = true;
        }
        log.deleted || is_checkpointed && log.undrained_chunks().next().is_none()
    }

    /// Drains and flushes the batches that took the journal, and marks the log for the next checkpoint. Returns false if
    /// the segment files could not be locked.
    ///
    /// # Errors
    /// If a write or a flush fails.
    pub(crate) async fn flush_earlier(&self) -> io::Result<bool> {
        let Some(guard) = self.lock().await else { return Ok(false) };
        let mut result = drain::drain_locked(self.io, self.log, self.slots, &Pacing::urgent(self.device)).await;
        if result.is_ok() {
            result = drain::flush_locked(self.io, self.log, MAX_PENDING_RANGES_IN_BYPASS).await;
        }
        if is_failed_flush(&result) {
            guard.hold_permanently();
        } else {
            drain::unlock(guard, self.slots);
        }
        self.log.borrow_mut().dirty = true;
        result.map(|()| true)
    }

    /// Returns the first offset of the next write, or `None` if there should be no further write.
    fn next_offset(&self) -> Option<i64> {
        let log = self.log.borrow();
        let may_write = !log.deleted && self.early_rolls < MAX_EARLY_ROLLS && (self.should_continue)();
        log.bypass.queue.as_ref().and_then(|queue| queue.first_offset()).filter(|_| may_write)
    }

    /// Locks the segment files, after any task that was waiting for them. Returns `None` if the wait is long.
    async fn lock(&self) -> Option<ActivityGuard<'a>> {
        let (log, finished) = (self.log, self.slots.finished());
        let taken = finished.wait_until(|| (!log.borrow().activities.are_files_wanted()).then_some(()));
        self.io.timeout(HANDOFF_TIMEOUT, taken).await;
        let mut locked = pin!(finished.wait_until(|| Log::try_begin(log, Activity::Write)));
        loop {
            let guard = self.io.timeout(LONG_LOCK_TIMEOUT, locked.as_mut()).await;
            if guard.is_some() || log.borrow().activities.are_files_locked_for_long() {
                return guard;
            }
        }
    }

    /// Waits until the log is durable up to `offset` or has been deleted.
    async fn wait_until_durable(&self, offset: i64) {
        self.journal.wait_until(|| self.log.borrow().deleted || self.log.borrow().durable_end_offset() >= offset).await;
    }

    /// Writes queued batches until there are none, or until the segment files should be unlocked.
    async fn write_locked(&mut self) -> io::Result<()> {
        drain::open_active(self.io, self.log, self.slots).await?;
        let pushed = self.log.borrow_mut().bypass.open_queue().pushed.clone();
        for _ in 0..MAX_WRITES_PER_LOCK {
            let Some(end_offset) = self.write_next().await? else { break };
            or(pushed.wait_until(|| self.next_offset().map(drop)), self.wait_until_durable(end_offset)).await;
            self.settle();
            // Appends may be waiting for space in the queue or for memory.
            self.slots.finished().notify();
            if self.next_offset().is_none() || self.log.borrow().activities.are_files_wanted() {
                break;
            }
        }
        Ok(())
    }

    /// Writes the oldest queued batches and appends their extents to the journal. Returns their end offset if another
    /// write may follow before this one is settled.
    async fn write_next(&mut self) -> io::Result<Option<i64>> {
        let is_small = self.log.borrow_mut().bypass.open_queue().waiting_bytes() < LARGE_WRITE_BYTES;
        let permit = if is_small { Some(self.device.admit_small_write().await) } else { None };
        let previous = self.unsettled.back();
        let previous_write = previous.map(|(_, write)| write);
        let (plan, image) = {
            let log = &mut *self.log.borrow_mut();
            let active = log.segments.active.as_deref();
            let partial = active.map_or(&[][..], |active| active.partial_block(previous_write));
            let image = log.bypass.queue.as_mut().and_then(|queue| queue.select(partial, self.io.wall_clock_s()));
            let segment = active.map(|active| match previous {
                Some((plan, write)) => {
                    Segment { size: write.added().end, end_offset: plan.end_offset, ..active.segment.clone() }
                }
                None => active.segment.clone(),
            });
            let selected = || log.bypass.queue.iter().flat_map(|queue| queue.writing());
            let Some(plan) = drain::plan_write(log, segment.as_ref(), selected(), usize::MAX, true) else {
                return Ok(None);
            };
            let is_whole = plan.roll_at.is_none() && selected().all(|chunk| chunk.end_offset <= plan.end_offset);
            (plan, image.filter(|_| is_whole))
        };
        if let Some(base_offset) = plan.roll_at {
            let mut has_unsettled_write = previous.is_some();
            if planted!(RollCutsUnsettledWrite) {
                has_unsettled_write = false;
            }
            // Sealing truncates the file to the segment's recorded size.
            if has_unsettled_write {
                return Ok(None);
            }
            self.log.borrow_mut().bypass.is_only_appending = false;
            let is_early = self.log.borrow().segments.last().is_none_or(|last| last.size < SEGMENT_WRITE_BYTES as u64);
            self.early_rolls = if is_early { self.early_rolls + 1 } else { 0 };
            drain::roll(self.io, self.log, base_offset).await?;
        }
        self.log.borrow_mut().bypass.is_only_appending = true;
        let write = self.log.borrow().active_segment().prepare_append_after(previous_write, &plan.bytes(), image);
        let run = async {
            let began = self.io.now();
            let on_written = |()| {
                self.device.on_durable_write(DurableWrite::Segment, began, self.io.now(), write.disk_bytes());
                self.journal.on_bypass_write(write.disk_bytes());
            };
            if planted!(ExtentBeforeSegmentFlush) {
                return write.run().await.map(on_written);
            }
            write.run_durable().await.map(on_written)
        };
        let hold_permit = async {
            self.io.sleep(MAX_PERMIT_TIME).await;
            drop(permit);
            std::future::pending().await
        };
        let (written, indexed) = or(zip(run, self.write_index()), hold_permit).await;
        if is_failed_flush(&indexed) {
            return indexed.map(|()| None);
        }
        written.and(indexed)?;
        self.log.borrow_mut().bypass.on_written(write.disk_bytes());
        drain::sync_directory(self.io, self.log).await?;
        // If the journal is full, the batches stay queued and are written again. Waiting here could deadlock, because the
        // checkpoint that frees journal space needs the lock on the segment files.
        let extent_bytes = plan.chunks.len() * (ENTRY_BYTES + EXTENT_ENTRY_BYTES);
        assert!(extent_bytes <= EXTENTS_JOURNAL_BYTES, "one segment write has too many extents");
        if !self.journal.has_capacity_soon(EXTENTS_JOURNAL_BYTES).await {
            return Ok(None);
        }
        self.append_extents(&plan, write.added().start);
        // A segment's first batch sets the time from which the next roll is due, so it must be settled first.
        let may_continue = (write.added().start > 0).then_some(plan.end_offset);
        self.unsettled.push_back((plan, write));
        Ok(may_continue)
    }

    /// Writes the pending index entries before there are too many for a checkpoint. If the index file is bad, a later
    /// flush that has the segment files to itself abandons the segment.
    async fn write_index(&self) -> io::Result<()> {
        // Every checkpoint repeats the pending entries, so a log with small writes keeps fewer.
        let entries = WRITES_PER_INDEX_WRITE * self.log.borrow().bypass.average_write() / CHECKSUM_RANGE_BYTES;
        let max_pending = entries.clamp(MAX_PENDING_RANGES, MAX_PENDING_RANGES_IN_BYPASS / 2);
        let sync = self.log.borrow().active_segment().prepare_index_sync(max_pending);
        let Some(sync) = sync else { return Ok(()) };
        if matches!(sync.run().await?, IndexWriteOutcome::Written)
            && let Some(active) = self.log.borrow_mut().segments.active.as_mut()
        {
            active.synced(&sync, &IndexWriteOutcome::Written);
        }
        Ok(())
    }

    /// Appends one extent to the journal for each chunk of `plan`, which was written to the active segment at `position`.
    fn append_extents(&self, plan: &WritePlan, mut position: u64) {
        let mut log = self.log.borrow_mut();
        let segment = log.active_segment().segment.base_offset;
        for chunk in &plan.chunks {
            let length = chunk.bytes.len() as u32;
            let extent = Extent { segment, position, length, crc: crc_of_batches(&chunk.bytes) };
            position += u64::from(length);
            let entry = log.entry(EntryKind::Extent, chunk.base_offset, chunk.end_offset, chunk.received_s);
            self.journal.append(entry, &extent.encode(), |_| {});
            log.bypass.open_queue().on_extent_appended(chunk);
        }
    }

    /// Adds the writes whose extents are durable to the segment's size, index and producer state.
    fn settle(&mut self) {
        let mut log = self.log.borrow_mut();
        if log.deleted {
            self.unsettled.clear();
        }
        let durable_end = log.durable_end_offset();
        while let Some((plan, write)) = self.unsettled.pop_front_if(|(plan, _)| plan.end_offset <= durable_end) {
            log.on_drained(&plan.chunks, write, true);
        }
    }

    /// Appends any remaining batches to the journal, in order. Later appends go through the journal too.
    pub(crate) async fn close_queue(&self) {
        loop {
            let len = {
                let mut log = self.log.borrow_mut();
                log.bypass.open_queue().select(&[], 0);
                let len = log.bypass.open_queue().writing().next().map(|chunk| chunk.bytes.len());
                let Some(len) = len.filter(|_| !log.deleted) else {
                    log.bypass.queue = None;
                    return log.update_bypass_bytes();
                };
                len
            };
            self.journal.wait_for_capacity(len).await;
            let mut log = self.log.borrow_mut();
            let chunk = log.bypass.open_queue().remove_first();
            log.update_bypass_bytes();
            log.copy_forward(self.journal, &chunk);
        }
    }
}

#[cfg(test)]
mod tests;
