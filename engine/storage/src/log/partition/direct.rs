//! Journal bypass: a busy log writes its batches directly to its segment, and the journal stores only their location.
//!
//! The data is then copied once and written once. Crash safety depends on this order:
//!
//! 1. The log's earlier batches, which are in the journal, are written to the segment.
//! 2. The new batches are written to the segment and flushed, and so is the directory entry of a new segment.
//! 3. Their location, an [`Extent`], is appended to the journal.
//! 4. Once that entry is durable, the batches count as durable, and then as part of the segment: the write is
//!    *settled* by adding it to the segment's size and index.
//!
//! A valid journal entry therefore always points to durable data. A log has one segment write in flight, which overlaps
//! with step 4 of the previous writes. The writer holds the lock on the segment files until step 4 is complete for all
//! of them, so no other task sees a file that holds acknowledged batches beyond the segment's recorded size.
//!
//! While batches are queued here, all later appends to the log queue behind them, to preserve offset order. If they
//! cannot be written to the segment soon, they go to the journal instead.

mod queue;
mod state;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use futures_lite::future::or;

use super::activity::{Activity, ActivityGuard};
use super::drain::{self, WritePlan};
use super::open_files::OpenFileSlots;
use super::{Log, SharedLog};
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::{EXTENTS_JOURNAL_BYTES, MAX_EARLY_ROLLS};
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{ENTRY_BYTES, EntryKind, crc_of_batches};
use crate::log::segment::extent::{EXTENT_ENTRY_BYTES, Extent};
use crate::log::segment::{Segment, SegmentWrite};
pub(crate) use state::Bypass;

/// Maximum number of writes after which the writer releases the segment files and checks that they still exist.
const MAX_WRITES_PER_LOCK: usize = 64;
/// How long the writer leaves the segment files to a task that is waiting for them. That task may have a lower priority.
const HANDOFF_TIMEOUT: Duration = Duration::from_millis(2);

/// Writes the log's queued batches directly to its segments until the queue is empty, and then closes the queue. At most
/// one call runs per log.
///
/// The remaining batches go to the journal instead in any of these cases:
///
/// - `should_continue` returns false.
/// - The segment files are being deleted or moved, or the log rolls very often.
/// - An error other than a failed flush occurs.
pub(crate) async fn write_queued(
    io: &Io,
    log: &SharedLog,
    journal: &Journal,
    slots: &OpenFileSlots,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut writer = DirectWriter { io, log, journal, slots, should_continue, unsettled: VecDeque::new(), rolls: 0 };
    let result = writer.run().await;
    if !is_failed_flush(&result) {
        writer.close_queue().await;
    }
    result
}

fn is_failed_flush(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(|error| DiskFault::classify(error) == DiskFault::Flush)
}

struct DirectWriter<'a> {
    io: &'a Io,
    log: &'a SharedLog,
    journal: &'a Journal,
    slots: &'a OpenFileSlots,
    should_continue: &'a dyn Fn() -> bool,
    /// Flushed writes whose extents have been appended to the journal, but that the segment does not count yet.
    unsettled: VecDeque<(WritePlan, SegmentWrite)>,
    rolls: usize,
}

impl<'a> DirectWriter<'a> {
    async fn run(&mut self) -> io::Result<()> {
        while let Some(first) = self.next_offset() {
            // Earlier batches are in the journal and must reach the segment first.
            self.wait_until_durable(first).await;
            self.journal.wait_for_capacity(EXTENTS_JOURNAL_BYTES).await;
            let Some(guard) = self.lock().await else { break };
            let result = self.write_locked().await;
            if is_failed_flush(&result) {
                // The process will exit. Until then, no checkpoint may trust another flush of this segment.
                guard.hold_permanently();
                return result;
            }
            if let Some((last, _)) = self.unsettled.back() {
                self.wait_until_durable(last.end_offset).await;
            }
            self.settle();
            assert!(self.unsettled.is_empty(), "a segment must count all its extents before it is unlocked");
            drain::unlock(guard, self.slots);
            result?;
        }
        Ok(())
    }

    /// Returns the first offset of the next write, or `None` if there should be no further write.
    fn next_offset(&self) -> Option<i64> {
        let log = self.log.borrow();
        let may_write = !log.deleted && self.rolls < MAX_EARLY_ROLLS && (self.should_continue)();
        log.bypass.queue.as_ref().and_then(|queue| queue.first_offset()).filter(|_| may_write)
    }

    /// Locks the segment files, after any task that was waiting for them. Returns `None` if the wait could be long.
    async fn lock(&self) -> Option<ActivityGuard<'a>> {
        let (log, finished) = (self.log, self.slots.finished());
        let taken = finished.wait_until(|| (!log.borrow().activities.are_files_wanted()).then_some(()));
        or(taken, self.io.sleep(HANDOFF_TIMEOUT)).await;
        let try_lock = || {
            let is_blocked = log.borrow().activities.are_files_locked_for_long();
            if is_blocked { Some(None) } else { Log::try_begin(log, Activity::Write).map(Some) }
        };
        finished.wait_until(try_lock).await
    }

    /// Waits until the log is durable up to `offset` or has been deleted.
    async fn wait_until_durable(&self, offset: i64) {
        self.journal.wait_until(|| self.log.borrow().deleted || self.log.borrow().durable_end_offset() >= offset).await;
    }

    /// Writes queued batches until there are none, or until the segment files should be unlocked.
    async fn write_locked(&mut self) -> io::Result<()> {
        drain::drain_locked(self.io, self.log, self.slots).await?;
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
        let previous = self.unsettled.back();
        let previous_write = previous.map(|(_, write)| write);
        let (plan, image) = {
            let log = &mut *self.log.borrow_mut();
            let active = log.segments.active.as_deref();
            let partial = active.map_or(&[][..], |active| active.partial_block(previous_write));
            let image = log.bypass.queue.as_mut().and_then(|queue| queue.select(partial, self.io.wall_clock_s()));
            let segment = active.map(|active| match previous {
                Some((plan, write)) => {
                    Segment { size: write.added().end, end_offset: plan.end_offset, ..active.segment }
                }
                None => active.segment,
            });
            let selected = || log.bypass.queue.iter().flat_map(|queue| queue.writing());
            let Some(plan) = drain::plan_write(log, segment, selected(), usize::MAX, true) else { return Ok(None) };
            let is_whole = plan.roll_at.is_none() && selected().all(|chunk| chunk.end_offset <= plan.end_offset);
            (plan, image.filter(|_| is_whole))
        };
        if let Some(base_offset) = plan.roll_at {
            // Sealing truncates the file to the segment's recorded size.
            if previous.is_some() && !planted!(RollCutsUnsettledWrite) {
                return Ok(None);
            }
            drain::roll(self.io, self.log, base_offset).await?;
            self.rolls += 1;
        }
        let write = self.log.borrow().active_segment().prepare_append_after(previous_write, &plan.bytes(), image);
        let began = self.io.now();
        if planted!(ExtentBeforeSegmentFlush) {
            write.run().await?;
        } else {
            write.run_durable().await?;
        }
        self.journal.on_bypass_write(began, write.disk_bytes());
        drain::sync_directory(self.io, self.log).await?;
        // If the journal is full, the batches stay queued and are written again. Waiting here could deadlock, because the
        // checkpoint that frees journal space needs the lock on the segment files.
        let extent_bytes = plan.chunks.len() * (ENTRY_BYTES + EXTENT_ENTRY_BYTES);
        assert!(extent_bytes <= EXTENTS_JOURNAL_BYTES, "one segment write has too many extents");
        if !self.journal.has_capacity(EXTENTS_JOURNAL_BYTES) {
            return Ok(None);
        }
        self.append_extents(&plan, write.added().start);
        // A segment's first batch sets the time from which the next roll is due, so it must be settled first.
        let may_continue = (write.added().start > 0).then_some(plan.end_offset);
        self.unsettled.push_back((plan, write));
        Ok(may_continue)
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
            log.bypass.on_extent_written(u64::from(length));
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
            log.on_drained(&plan.chunks, write);
        }
    }

    /// Appends any remaining batches to the journal, in order. Later appends go through the journal too.
    async fn close_queue(&self) {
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
