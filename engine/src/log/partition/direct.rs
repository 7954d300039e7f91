//! Journal bypass: large batches are written directly to their segment, and the journal stores only their location.
//!
//! Large data is then written once instead of twice. Crash safety depends on this order:
//!
//! 1. The log's earlier batches, which are in the journal, are written to the segment.
//! 2. The new batches are written to the segment and flushed.
//! 3. Their location, an [`Extent`], is appended to the journal.
//!
//! A valid journal entry therefore always points to durable data. The batches count as durable and as part of the
//! segment once that entry is durable. While batches are queued here, all later appends to the log queue behind them,
//! whatever their size, to preserve offset order.
//!
//! Recovery reads the batches back from the segment and replays them like any other entry. A background task triggers
//! checkpoints to limit how much it must read.
//!
//! If the disk is full, the queued batches are written to the journal instead.

use std::collections::VecDeque;
use std::io;

use super::open_files::OpenFileSlots;
use super::{Log, SharedLog, drain};
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::{DIRECT_QUEUE_BYTES, EXTENT_BYTES, EXTENTS_JOURNAL_BYTES, SEGMENT_WRITE_BYTES};
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{Entry, EntryKind, crc_of_batches};
use crate::log::segment::chunk::{Chunk, batches_in};
use crate::log::segment::extent::Extent;

/// Consecutive batches waiting to be written directly to the segment. One journal entry will record their location.
struct QueuedBatches {
    base_offset: i64,
    end_offset: i64,
    bytes: Vec<u8>,
}

/// A log's batches that are being written directly to the segment instead of through the journal, and are not durable
/// yet.
#[derive(Default)]
pub(super) struct BypassQueue {
    /// True while a task is writing this queue directly to the segment. All appends to the log are then queued here, to
    /// preserve offset order.
    is_open: bool,
    waiting: VecDeque<QueuedBatches>,
    waiting_bytes: usize,
    /// The batches that are being written directly to the segment now, or whose write will be retried.
    writing: VecDeque<Chunk>,
    /// Batches already written to the segment, waiting for the journal entries that record their location to become
    /// durable.
    journaled: VecDeque<Chunk>,
}

impl BypassQueue {
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Opens the queue, so that the log's future appends bypass the journal and are written directly to the segment.
    ///
    /// Returns true if the queue was closed before. The caller must then start the task that writes the queued batches.
    pub(super) fn open(&mut self) -> bool {
        !std::mem::replace(&mut self.is_open, true)
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.waiting_bytes < DIRECT_QUEUE_BYTES
    }

    /// Queues a copy of `batch` and applies `patch` to the copy. Small batches are merged, so that one journal entry
    /// records the location of several.
    pub(super) fn push(&mut self, base_offset: i64, end_offset: i64, batch: &[u8], patch: impl FnOnce(&mut [u8])) {
        self.waiting_bytes += batch.len();
        let shares = self.waiting.back().is_some_and(|last| last.bytes.len() + batch.len() <= EXTENT_BYTES);
        if !shares {
            let bytes = Vec::with_capacity(batch.len());
            self.waiting.push_back(QueuedBatches { base_offset, end_offset, bytes });
        }
        let last =
            self.waiting.back_mut().expect("the segment write queue must have an entry for the batch being added");
        let start = last.bytes.len();
        last.bytes.extend_from_slice(batch);
        last.end_offset = end_offset;
        patch(&mut last.bytes[start..]);
    }

    /// Returns the total size in bytes of the batches in this queue, whether they are waiting, being written, or
    /// written but not yet durable.
    pub(super) fn bytes(&self) -> usize {
        let chunks = self.writing.iter().chain(&self.journaled);
        self.waiting_bytes + chunks.map(|chunk| chunk.bytes.len()).sum::<usize>()
    }

    fn first_offset(&self) -> Option<i64> {
        let writing = self.writing.front().map(|chunk| chunk.base_offset);
        writing.or(self.waiting.front().map(|waiting| waiting.base_offset))
    }

    /// Selects the batches for the next segment write, by moving them from `waiting` to `writing` until the write size
    /// limit is reached. Stamps them with `received_s` as the time the broker received them.
    fn take_waiting(&mut self, received_s: u32) {
        let mut bytes: usize = self.writing.iter().map(|chunk| chunk.bytes.len()).sum();
        while bytes < SEGMENT_WRITE_BYTES {
            let Some(QueuedBatches { base_offset, end_offset, bytes: next }) = self.waiting.pop_front() else { break };
            self.waiting_bytes -= next.len();
            bytes += next.len();
            let bytes = next.into();
            self.writing.push_back(Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s });
        }
    }

    /// Marks the batches below `end_offset` as written, by removing them from the `writing` queue. Call this in either
    /// of these cases:
    ///
    /// - They were written directly to the segment, and their location was appended to the journal.
    /// - The batches themselves were appended to the journal instead.
    fn mark_written(&mut self, end_offset: i64) {
        while self.writing.front().is_some_and(|chunk| chunk.end_offset <= end_offset) {
            self.writing.pop_front();
        }
        // A chunk was split at the end of a segment. The remainder goes to the next segment or to the journal.
        if let Some(split) = self.writing.front_mut().filter(|chunk| chunk.base_offset < end_offset) {
            split.bytes = batches_in(&split.bytes, end_offset..i64::MAX);
            split.base_offset = end_offset;
        }
    }

    /// Removes and returns the batches that the journal entry `entry` refers to. They were written directly to the
    /// segment, and the entry holds only their location.
    ///
    /// Called when the entry has become durable in journal file `file_sequence`.
    pub(super) fn take_durable(&mut self, entry: &Entry, file_sequence: u64) -> Chunk {
        let chunk = self
            .journaled
            .pop_front()
            .expect("a journal entry for a direct segment write must have matching queued batches");
        assert_eq!(
            (chunk.base_offset, chunk.end_offset),
            (entry.base_offset, entry.end_offset),
            "batches written directly to a segment must become durable in append order"
        );
        Chunk { file_sequence, received_s: entry.received_s, ..chunk }
    }
}

/// Writes the log's queue of large batches directly to its segments, bypassing the journal, until the queue is empty.
///
/// The remaining batches go to the journal instead in either of these cases:
///
/// - `should_continue` returns false.
/// - An error other than a failed flush occurs.
///
/// At most one call runs per log. Its writes never overlap with another write or flush of the log's segments.
pub(crate) async fn write_queued(
    io: &Io,
    log: &SharedLog,
    journal: &Journal,
    slots: &OpenFileSlots,
    should_continue: impl Fn() -> bool,
) -> io::Result<()> {
    loop {
        if !should_continue() {
            fall_back_to_journal(log, journal).await;
            return Ok(());
        }
        let first = log.borrow().direct.first_offset().filter(|_| !log.borrow().deleted);
        let Some(first) = first else {
            close_queue(&mut log.borrow_mut());
            return Ok(());
        };
        // Earlier batches are in the journal and must reach the segment first.
        wait_until_durable(log, journal, first).await;
        journal.wait_for_capacity(EXTENTS_JOURNAL_BYTES).await;
        let guard = drain::lock(log, slots).await;
        let result = write_some(io, log, journal, slots).await;
        drain::unlock(guard, slots);
        if let Err(error) = result {
            // A failed flush is fatal for the log. Falling back could trigger a checkpoint, which would wrongly trust
            // the next flush.
            if DiskFault::classify(&error) != DiskFault::Flush {
                fall_back_to_journal(log, journal).await;
            }
            return Err(error);
        }
    }
}

/// Clears the queue of batches for direct segment writes, so that future appends go through the journal again.
fn close_queue(log: &mut Log) {
    log.direct = BypassQueue::default();
    log.update_bypass_bytes();
}

/// Waits until the log is durable up to `offset` or has been deleted.
async fn wait_until_durable(log: &SharedLog, journal: &Journal, offset: i64) {
    let reached = || {
        let log = log.borrow();
        log.deleted || log.durable_end_offset() >= offset
    };
    journal.wait_until(reached).await;
}

/// Writes some of the log's queued batches directly to its segment, then records their location in the write-ahead
/// journal.
///
/// If the journal is full by then, the batches stay queued and the caller must retry. Waiting for space could deadlock:
/// the log is locked here, and the checkpoint that frees journal space needs that lock.
async fn write_some(io: &Io, log: &SharedLog, journal: &Journal, slots: &OpenFileSlots) -> io::Result<()> {
    drain::drain_locked(io, log, slots).await?;
    drain::open_active(io, log, slots).await?;
    let piece = {
        log.borrow_mut().direct.take_waiting(io.wall_clock_s());
        let log = log.borrow();
        drain::plan_write(&log, log.direct.writing.iter(), true)
    };
    let Some(mut piece) = piece else { return Ok(()) };
    piece.chunks.iter_mut().for_each(|chunk| chunk.received_s = io.wall_clock_s());
    if let Some(base_offset) = piece.roll_at {
        drain::roll(io, log, base_offset).await?;
    }
    let bytes = piece.bytes();
    let write = log
        .borrow()
        .segments
        .active
        .as_ref()
        .expect("the active segment is open before a write")
        .prepare_append(&bytes);
    if planted!(ExtentBeforeSegmentFlush) {
        write.run().await?;
    } else {
        write.run_durable().await?;
    }
    drain::sync_directory(io, log).await?;
    if !journal.has_capacity(EXTENTS_JOURNAL_BYTES) {
        return Ok(());
    }
    append_extents(&mut log.borrow_mut(), journal, &piece.chunks);
    wait_until_durable(log, journal, piece.end_offset).await;
    let mut log = log.borrow_mut();
    if !log.deleted {
        log.on_drained(&piece.chunks, write);
    }
    Ok(())
}

/// Appends one extent to the journal for each of `chunks`. An extent records the file position, length and CRC of
/// batches that were written directly to the active segment, bypassing the journal.
fn append_extents(log: &mut Log, journal: &Journal, chunks: &[Chunk]) {
    let segment = log.segments.active.as_ref().expect("the active segment is still open after a write").segment;
    let mut position = segment.size;
    for chunk in chunks {
        let length = chunk.bytes.len() as u32;
        let extent = Extent { segment: segment.base_offset, position, length, crc: crc_of_batches(&chunk.bytes) };
        position += u64::from(length);
        let entry = log.entry(EntryKind::Extent, chunk.base_offset, chunk.end_offset, 0);
        journal.append(entry, &extent.encode(), |_| {});
        log.extent_bytes += u64::from(length);
        log.direct.journaled.push_back(chunk.clone());
        log.direct.mark_written(chunk.end_offset);
    }
}

/// Gives up writing the log's queued batches directly to its segment, and appends them to the journal instead, in
/// order. Later appends go through the journal too.
async fn fall_back_to_journal(log: &SharedLog, journal: &Journal) {
    loop {
        let chunk = {
            let mut log = log.borrow_mut();
            log.direct.take_waiting(0);
            let next = log.direct.writing.front().cloned().filter(|_| !log.deleted);
            let Some(next) = next else {
                close_queue(&mut log);
                return;
            };
            next
        };
        journal.wait_for_capacity(chunk.bytes.len()).await;
        let mut log = log.borrow_mut();
        log.direct.mark_written(chunk.end_offset);
        log.update_bypass_bytes();
        log.copy_forward(journal, &chunk);
    }
}

#[cfg(test)]
mod tests;
