//! Large appends past the journal: a log's big batches go straight to its segment, and the journal holds where.
//!
//! So big data is written once. The order is what a crash tests: what the log has above its drained end is drained,
//! then the batches are written to the segment with their flush, and only then an [`Extent`] of them enters a group of
//! the journal: one that is in a whole group is always durable. They count as durable, and as drained, when that group
//! is. While batches wait here, every later one of the log waits for them, whatever its size: its offsets come later
//! and its place in the segment does too. Recovery reads an extent's bytes from the segment and takes them over like
//! any other entry's; how many that may be is bounded by checkpoints (see `shard::storage::housekeeping`).
//!
//! A full disk is no failure: then what waits goes to the journal as bytes.

use std::collections::VecDeque;
use std::io;

use super::open_files::Places;
use super::{Log, SharedLog, drain};
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::{DIRECT_QUEUE_BYTES, EXTENT_BYTES, EXTENTS_ROOM, SEGMENT_WRITE_BYTES};
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{Entry, EntryKind, crc_of_batches};
use crate::log::segment::chunk::{Chunk, batches_in};
use crate::log::segment::extent::Extent;

/// Batches that wait for their segment, as one journal entry will name them.
struct Waiting {
    base_offset: i64,
    end_offset: i64,
    bytes: Vec<u8>,
}

/// What of a log is on its way past the journal.
#[derive(Default)]
pub(super) struct Direct {
    /// Whether a writer is at work: all that is appended waits for it.
    is_open: bool,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// Of the write under way, or of one that is tried again.
    writing: VecDeque<Chunk>,
    /// In the segment; their extents are in the journal and not yet durable there.
    named: VecDeque<Chunk>,
}

impl Direct {
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    /// From now on appends wait here for a writer; whether there was none.
    pub(super) fn open(&mut self) -> bool {
        !std::mem::replace(&mut self.is_open, true)
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting_bytes < DIRECT_QUEUE_BYTES
    }

    /// Takes a copy of a batch, which `patch` completes. Small ones share an entry.
    pub(super) fn push(&mut self, base_offset: i64, end_offset: i64, batch: &[u8], patch: impl FnOnce(&mut [u8])) {
        self.waiting_bytes += batch.len();
        let shares = self.waiting.back().is_some_and(|last| last.bytes.len() + batch.len() <= EXTENT_BYTES);
        if !shares {
            let bytes = Vec::with_capacity(batch.len());
            self.waiting.push_back(Waiting { base_offset, end_offset, bytes });
        }
        let last = self.waiting.back_mut().expect("one was just there");
        let start = last.bytes.len();
        last.bytes.extend_from_slice(batch);
        last.end_offset = end_offset;
        patch(&mut last.bytes[start..]);
    }

    /// What it holds in memory, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let chunks = self.writing.iter().chain(&self.named);
        self.waiting_bytes + chunks.map(|chunk| chunk.bytes.len()).sum::<usize>()
    }

    fn first_offset(&self) -> Option<i64> {
        let writing = self.writing.front().map(|chunk| chunk.base_offset);
        writing.or(self.waiting.front().map(|waiting| waiting.base_offset))
    }

    /// Gives the next write so much to take from as it may be large; it was received by then.
    fn take_waiting(&mut self, received_s: u32) {
        let mut bytes: usize = self.writing.iter().map(|chunk| chunk.bytes.len()).sum();
        while bytes < SEGMENT_WRITE_BYTES {
            let Some(Waiting { base_offset, end_offset, bytes: next }) = self.waiting.pop_front() else { break };
            self.waiting_bytes -= next.len();
            bytes += next.len();
            let bytes = next.into();
            self.writing.push_back(Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s });
        }
    }

    /// The batches that end at or before this offset are in the segment and in the journal's hands.
    fn written(&mut self, end_offset: i64) {
        while self.writing.front().is_some_and(|chunk| chunk.end_offset <= end_offset) {
            self.writing.pop_front();
        }
        // The rest of one that a segment's end has cut in two is for the next segment, or for the journal.
        if let Some(cut) = self.writing.front_mut().filter(|chunk| chunk.base_offset < end_offset) {
            cut.bytes = batches_in(&cut.bytes, end_offset..i64::MAX);
            cut.base_offset = end_offset;
        }
    }

    /// The batches of an extent that is durable in this journal file.
    pub(super) fn durable(&mut self, entry: &Entry, file_sequence: u64) -> Chunk {
        let chunk = self.named.pop_front().expect("only this start's own extents become durable");
        assert_eq!((chunk.base_offset, chunk.end_offset), (entry.base_offset, entry.end_offset), "in their order");
        Chunk { file_sequence, received_s: entry.received_s, ..chunk }
    }
}

/// Writes what waits, until nothing does. With an error, or when it must not go on, nothing waits either: the journal has
/// it, unless a flush has failed. There is one writer of a log at a time, and none while the log is drained or flushed.
pub(crate) async fn write_waiting(
    io: &Io,
    log: &SharedLog,
    journal: &Journal,
    places: &Places,
    may_go_on: impl Fn() -> bool,
) -> io::Result<()> {
    loop {
        if !may_go_on() {
            give_to_journal(log, journal).await;
            return Ok(());
        }
        let first = log.borrow().direct.first_offset().filter(|_| !log.borrow().deleted);
        let Some(first) = first else {
            end(&mut log.borrow_mut());
            return Ok(());
        };
        // What comes before is in the journal's hands, and gets its place in the segment first.
        is_durable(log, journal, first).await;
        journal.room(EXTENTS_ROOM).await;
        let guard = drain::begin(log, places).await;
        let result = write_some(io, log, journal, places).await;
        drain::end(guard, places);
        if let Err(error) = result {
            // A failed flush ends the log. A checkpoint that made room for what waits would believe the next one.
            if DiskFault::of(&error) != DiskFault::Flush {
                give_to_journal(log, journal).await;
            }
            return Err(error);
        }
    }
}

/// Nothing waits any more.
fn end(log: &mut Log) {
    log.direct = Direct::default();
    log.count_direct();
}

/// Completes when the log is durable up to `offset`, or gone.
async fn is_durable(log: &SharedLog, journal: &Journal, offset: i64) {
    let reached = || {
        let log = log.borrow();
        log.deleted || log.durable_end_offset() >= offset
    };
    journal.when_dealt_with(reached).await;
}

/// One write to the segment, and its extents. Nothing has happened, to be tried again, if meanwhile the journal has lost
/// its room for them: to wait for it here would keep the checkpoint from making some.
async fn write_some(io: &Io, log: &SharedLog, journal: &Journal, places: &Places) -> io::Result<()> {
    drain::drain_pieces(io, log, places).await?;
    drain::open_active(io, log, places).await?;
    let piece = {
        log.borrow_mut().direct.take_waiting(io.wall_clock_s());
        let log = log.borrow();
        drain::next_piece(&log, log.direct.writing.iter(), true)
    };
    let Some(mut piece) = piece else { return Ok(()) };
    piece.chunks.iter_mut().for_each(|chunk| chunk.received_s = io.wall_clock_s());
    if let Some(base_offset) = piece.rolls {
        drain::roll(io, log, base_offset).await?;
    }
    let bytes = piece.bytes();
    let write = log.borrow().segments.active.as_ref().expect("a piece has its segment").prepare_append(&bytes);
    if planted!(ExtentBeforeSegmentFlush) {
        write.run().await?;
    } else {
        write.run_durable().await?;
    }
    drain::sync_directory(io, log).await?;
    if !journal.has_room(EXTENTS_ROOM) {
        return Ok(());
    }
    name_extents(&mut log.borrow_mut(), journal, &piece.chunks);
    is_durable(log, journal, piece.end_offset).await;
    let mut log = log.borrow_mut();
    if !log.deleted {
        log.on_drained(&piece.chunks, write);
    }
    Ok(())
}

/// Puts into the journal where these batches are.
fn name_extents(log: &mut Log, journal: &Journal, chunks: &[Chunk]) {
    let segment = log.segments.active.as_ref().expect("they were just written to it").segment;
    let mut position = segment.size;
    for chunk in chunks {
        let length = chunk.bytes.len() as u32;
        let extent = Extent { segment: segment.base_offset, position, length, crc: crc_of_batches(&chunk.bytes) };
        position += u64::from(length);
        let entry = log.entry(EntryKind::Extent, chunk.base_offset, chunk.end_offset, 0);
        journal.append(entry, &extent.encode(), |_| {});
        log.extent_bytes += u64::from(length);
        log.direct.named.push_back(chunk.clone());
        log.direct.written(chunk.end_offset);
    }
}

/// What waits goes to the journal as bytes, in its order.
async fn give_to_journal(log: &SharedLog, journal: &Journal) {
    loop {
        let chunk = {
            let mut log = log.borrow_mut();
            log.direct.take_waiting(0);
            let next = log.direct.writing.front().cloned().filter(|_| !log.deleted);
            let Some(next) = next else {
                end(&mut log);
                return;
            };
            next
        };
        journal.room(chunk.bytes.len()).await;
        let mut log = log.borrow_mut();
        log.direct.written(chunk.end_offset);
        log.count_direct();
        log.copy_forward(journal, &chunk);
    }
}

#[cfg(test)]
mod tests;
