//! The batches of one log that bypass the journal and are not durable yet. This module does no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::io::buffer::BLOCK;
use crate::io::buffer::arena::{Arena, BlockId, Region};
use crate::io::local::Notify;
use crate::limits::{DIRECT_QUEUE_BYTES, EXTENT_BYTES};
use crate::log::journal::commit_group::Entry;
use crate::log::segment::chunk::{Chunk, batches_in};

/// Collects the batches for one segment write, laid out as they will be in the file.
struct AppendBuffer {
    region: Region,
    /// The bytes left free before the first batch, for the data in the file's last, partly filled disk block.
    lead: usize,
    /// The offsets and the location in `region` of each future extent.
    extents: Vec<(Range<i64>, Range<usize>)>,
    /// The latest receive time of the batches, if a leader has given one for each of them.
    received_s: Option<u32>,
}

/// A log's batches on their way to its segment. A batch moves from `waiting` through `writing` to `journaled`.
#[derive(Default)]
pub(in crate::log::partition) struct BypassQueue {
    waiting: VecDeque<AppendBuffer>,
    /// The batches that are being written, or that the last write left over. They come from one append buffer.
    writing: VecDeque<(Chunk, BlockId)>,
    /// Batches that are durable in the segment, and whose extents are on their way into the journal.
    journaled: VecDeque<(Chunk, BlockId)>,
    waiting_bytes: usize,
    bytes: usize,
    /// Notified when a batch is queued.
    pub(super) pushed: Notify,
}

impl BypassQueue {
    pub(in crate::log::partition) fn has_capacity(&self) -> bool {
        self.waiting_bytes < DIRECT_QUEUE_BYTES
    }

    /// Returns the total size of the queued batches in bytes.
    pub(in crate::log::partition) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a copy of `batch` and returns the copy. `position` is the batch's expected position in the segment file.
    /// A wrong position, as after a roll, only costs another copy. A `received_s` of 0 stands for the time of the write.
    pub(in crate::log::partition) fn push(
        &mut self,
        arena: &Arena,
        position: u64,
        offsets: Range<i64>,
        batch: &[u8],
        received_s: u32,
    ) -> &mut [u8] {
        self.waiting_bytes += batch.len();
        self.bytes += batch.len();
        self.pushed.notify();
        if self.waiting.back().is_none_or(|last| last.region.remaining() < batch.len()) {
            let lead = (position % BLOCK as u64) as usize;
            // A small rest of a block would cut the write short, and every write costs a flush.
            let mut region = arena.take((lead + batch.len()).max(arena.block_bytes() / 4));
            region.grow(lead);
            self.waiting.push_back(AppendBuffer { region, lead, extents: Vec::new(), received_s: Some(received_s) });
        }
        let buffer = self.waiting.back_mut().expect("an append buffer was just ensured");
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
        let AppendBuffer { mut region, lead, extents, received_s } = self.waiting.pop_front()?;
        let received_s = received_s.unwrap_or(now_s);
        self.waiting_bytes -= region.len() - lead;
        let is_in_place = lead == partial.len();
        if is_in_place {
            region.unshared_mut(0..lead).copy_from_slice(partial);
        }
        if planted!(DirectWriteDropsLastBlock) {
            region.unshared_mut(0..lead).fill(0);
        }
        let (block, image) = (region.block_id(), region.freeze());
        self.writing.extend(extents.into_iter().map(|(offsets, range)| {
            let (base_offset, end_offset, bytes) = (offsets.start, offsets.end, image.slice(range));
            (Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s }, block)
        }));
        is_in_place.then_some(image)
    }

    /// Records that an extent for `chunk`, the first selected batches, has been appended to the journal.
    pub(super) fn on_extent_appended(&mut self, chunk: &Chunk) {
        let (mut first, block) = self.writing.pop_front().expect("only selected batches are written");
        assert_eq!(first.base_offset, chunk.base_offset, "extents must be appended in offset order");
        self.journaled.push_back((chunk.clone(), block));
        // The write ended at the end of a segment. The remainder goes to the next segment or to the journal.
        if chunk.end_offset < first.end_offset {
            (first.base_offset, first.bytes) = (chunk.end_offset, batches_in(&first.bytes, chunk.end_offset..i64::MAX));
            self.writing.push_front((first, block));
        }
    }

    /// Removes the first selected batches, which go through the journal instead.
    pub(super) fn remove_first(&mut self) -> Chunk {
        let (chunk, _) = self.writing.pop_front().expect("batches have been selected");
        self.bytes -= chunk.bytes.len();
        chunk
    }

    /// Returns the block with the batches of the next extent that will become durable.
    pub(in crate::log::partition) fn next_durable_block(&self) -> Option<BlockId> {
        self.journaled.front().map(|(_, block)| *block)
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
