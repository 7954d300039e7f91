//! The batches of one log that bypass the journal and are not durable yet. This module does no I/O.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use engine_runtime::io::Instant;
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::buffer::arena::{Arena, BlockId, BlockPin, Region};
use engine_runtime::io::local::Notify;
use engine_runtime::limits::{DIRECT_QUEUE_STALL_TIME, EXTENT_BYTES};

use crate::log::journal::commit_group::Entry;
use crate::log::segment::chunk::{Chunk, batches_in};

/// Collects the batches for one segment write, laid out as they will be in the file.
struct AppendBuffer {
    region: Region,
    pin: BlockPin,
    /// The bytes left free before the first batch, for the data in the file's last, partly filled disk block.
    lead: usize,
    /// The offsets and the location in `region` of each future extent.
    extents: Vec<(Range<i64>, Range<usize>)>,
    /// The latest receive time of the batches, if a leader has given one for each of them.
    received_s: Option<u32>,
}

/// How congested a log's queue for direct writes is. From `Full` on, the log is *blocked* and takes no further batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueLevel {
    /// The queue is below half of its limit, or the log does not bypass the journal.
    Low,
    High,
    Full,
    /// No batch has left the queue for [`DIRECT_QUEUE_STALL_TIME`], however few it has.
    Stalled,
}

/// A log's batches on their way to its segment. A batch moves from `waiting` through `writing` to `journaled`.
#[derive(Default)]
pub(in crate::log::partition) struct BypassQueue {
    waiting: VecDeque<AppendBuffer>,
    /// The batches that are being written, or that the last write left over. They come from one append buffer.
    writing: VecDeque<(Chunk, Rc<BlockPin>)>,
    /// Batches that are durable in the segment, and whose extents are on their way into the journal.
    journaled: VecDeque<(Chunk, Rc<BlockPin>)>,
    waiting_bytes: usize,
    bytes: usize,
    /// When [`BypassQueue::level`] first found unwritten batches after the last write.
    unwritten_since: Cell<Option<Instant>>,
    /// Notified when a batch is queued.
    pub(super) pushed: Notify,
}

impl BypassQueue {
    /// Compares the waiting batches with `max_bytes`. A stall is timed from the first call that sees it.
    pub(super) fn level(&self, max_bytes: usize, now: Instant) -> QueueLevel {
        if self.first_offset().is_none() {
            return QueueLevel::Low;
        }
        let since = self.unwritten_since.get().unwrap_or(now);
        self.unwritten_since.set(Some(since));
        match self.waiting_bytes {
            _ if now.since(since) >= DIRECT_QUEUE_STALL_TIME => QueueLevel::Stalled,
            bytes if bytes >= max_bytes => QueueLevel::Full,
            bytes if bytes >= max_bytes / 2 => QueueLevel::High,
            _ => QueueLevel::Low,
        }
    }

    /// Returns the size in bytes of the batches that no write has selected yet.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Returns the total size of the queued batches in bytes.
    pub(in crate::log::partition) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Makes space for a batch of `len` bytes. A new append buffer is sized for a write of `expected_bytes`.
    ///
    /// `position` is the batch's expected position in the segment file. A wrong position, as after a roll, only costs
    /// another copy.
    pub(super) fn reserve(&mut self, arena: &Arena, position: u64, len: usize, expected_bytes: usize) {
        // Every write costs a flush, so a full buffer below this size moves to a larger region.
        let large_bytes = arena.block_bytes() / 4;
        let take = |needed: usize, wanted: usize| arena.take_at_most(needed.max(wanted.min(large_bytes)), wanted);
        match self.waiting.back_mut() {
            Some(last) if last.region.remaining() >= len => {}
            Some(last) if last.region.len() + len <= large_bytes => {
                let needed = last.region.len() + len;
                let mut region = take(needed, 2 * needed);
                region.append(&last.region);
                last.pin = region.pin();
                last.region = region;
            }
            last => {
                let lead = (position % BLOCK as u64) as usize;
                let mut region = take(lead + len, if last.is_some() { arena.block_bytes() } else { expected_bytes });
                region.grow(lead);
                let pin = region.pin();
                self.waiting.push_back(AppendBuffer { region, pin, lead, extents: Vec::new(), received_s: Some(0) });
            }
        }
    }

    /// Queues a copy of `batch`, for which space has been reserved, and returns the copy. A `received_s` of 0 stands for
    /// the time of the write.
    pub(super) fn push(&mut self, offsets: Range<i64>, batch: &[u8], received_s: u32) -> &mut [u8] {
        self.waiting_bytes += batch.len();
        self.bytes += batch.len();
        self.pushed.notify();
        let buffer = self.waiting.back_mut().expect("space has been reserved");
        buffer.received_s = buffer.received_s.filter(|_| received_s > 0).map(|latest| latest.max(received_s));
        let AppendBuffer { region, extents, .. } = buffer;
        let bytes = region.len()..region.len() + batch.len();
        match extents.last_mut().filter(|(_, last)| bytes.end - last.start <= EXTENT_BYTES) {
            Some((last_offsets, last_bytes)) => (last_offsets.end, last_bytes.end) = (offsets.end, bytes.end),
            None => extents.push((offsets, bytes)),
        }
        region.append(batch)
    }

    /// Returns the batch of `len` bytes that was just pushed, without copying it.
    pub(in crate::log::partition) fn share_last(&mut self, len: usize) -> Bytes {
        let region = &mut self.waiting.back_mut().expect("a batch was just pushed").region;
        region.share(region.len() - len..region.len())
    }

    /// Returns the offset of the first batch that has yet to be written.
    pub(super) fn first_offset(&self) -> Option<i64> {
        let writing = self.writing().next().map(|chunk| chunk.base_offset);
        writing.or_else(|| self.waiting.front().map(|buffer| buffer.extents[0].0.start))
    }

    pub(super) fn writing(&self) -> impl Iterator<Item = &Chunk> {
        self.writing.iter().map(|(chunk, _)| chunk)
    }

    /// Selects the oldest append buffer for writing, unless batches of the previous one are left. Its batches are stamped
    /// as received at `now_s`, unless they have their own receive time.
    ///
    /// `partial` is the data in the segment's last, partly filled disk block. If the buffer was laid out for that length,
    /// returns the disk blocks that append all selected batches.
    pub(super) fn select(&mut self, partial: &[u8], now_s: u32) -> Option<Bytes> {
        if !self.writing.is_empty() {
            return None;
        }
        let AppendBuffer { mut region, pin, lead, extents, received_s } = self.waiting.pop_front()?;
        let received_s = received_s.unwrap_or(now_s);
        self.waiting_bytes -= region.len() - lead;
        let is_in_place = lead == partial.len();
        if is_in_place {
            region.unshared_mut(0..lead).copy_from_slice(partial);
        }
        if planted!(DirectWriteDropsLastBlock) {
            region.unshared_mut(0..lead).fill(0);
        }
        let pin = Rc::new(pin);
        let image = region.freeze();
        self.writing.extend(extents.into_iter().map(|(offsets, range)| {
            let (base_offset, end_offset, bytes) = (offsets.start, offsets.end, image.slice(range));
            (Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s }, pin.clone())
        }));
        is_in_place.then_some(image)
    }

    /// Records that an extent for `chunk`, the first selected batches, has been appended to the journal.
    pub(super) fn on_extent_appended(&mut self, chunk: &Chunk) {
        let (mut first, pin) = self.writing.pop_front().expect("only selected batches are written");
        assert_eq!(first.base_offset, chunk.base_offset, "extents must be appended in offset order");
        self.journaled.push_back((chunk.clone(), pin.clone()));
        self.unwritten_since.set(None);
        // The write ended at the end of a segment. The remainder goes to the next segment or to the journal.
        if chunk.end_offset < first.end_offset {
            (first.base_offset, first.bytes) = (chunk.end_offset, batches_in(&first.bytes, chunk.end_offset..i64::MAX));
            self.writing.push_front((first, pin));
        }
    }

    /// Removes the first selected batches, which go through the journal instead.
    pub(super) fn remove_first(&mut self) -> Chunk {
        let (chunk, _) = self.writing.pop_front().expect("batches have been selected");
        self.unwritten_since.set(None);
        self.bytes -= chunk.bytes.len();
        chunk
    }

    /// Returns the block with the batches of the next extent that will become durable.
    pub(in crate::log::partition) fn next_durable_block(&self) -> Option<BlockId> {
        self.journaled.front().map(|(_, pin)| pin.block_id())
    }

    /// Removes and returns the batches of the extent `entry`, which has become durable in journal file `file_sequence`.
    pub(in crate::log::partition) fn take_durable(&mut self, entry: &Entry, file_sequence: u64) -> Chunk {
        let (chunk, _) =
            self.journaled.pop_front().expect("an extent in the journal must have matching queued batches");
        assert_eq!(
            (chunk.base_offset, chunk.end_offset),
            (entry.base_offset, entry.end_offset),
            "batches written directly to a segment must become durable in append order"
        );
        self.bytes -= chunk.bytes.len();
        Chunk { file_sequence, received_s: entry.received_s, ..chunk }
    }
}
