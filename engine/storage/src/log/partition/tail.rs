//! The in-memory copy of a log's most recent durable batches, called its tail. It shares the buffers that were written
//! to the journal, the write-ahead log. This module does no I/O.
//!
//! Batches are stored in *chunks*, each a run of consecutive batches. Invariants:
//!
//! - Chunks are in offset order.
//! - A chunk stays in memory until it is written to a segment. After that it may be evicted at any time, oldest first.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use engine_runtime::limits::COPIED_SLICE_BYTES;
use wire::record::batch::batches;

use crate::log::segment::chunk::Chunk;

/// The number of chunks at the end of a tail that a lookup examines first.
const RECENT_CHUNKS: usize = 8;
/// The number of chunks for which an empty tail keeps its memory.
const MIN_CAPACITY: usize = 4;
/// The most capacity that a tail keeps for each chunk, beyond [`MIN_CAPACITY`].
const MAX_CAPACITY_PER_CHUNK: usize = 3;
/// The most memory that a tail needs for each chunk without its batches, in bytes.
pub(super) const MAX_BYTES_PER_CHUNK: usize = MAX_CAPACITY_PER_CHUNK * size_of::<Chunk>();

/// A log's most recent record batches, held in memory in offset order. Each `Chunk` is a run of consecutive batches.
#[derive(Debug, Default)]
pub(crate) struct Tail(VecDeque<Chunk>);

impl Tail {
    /// Appends `chunk`, a run of consecutive record batches, to the log's in-memory batches. Its offsets must come
    /// after all that are already held.
    pub(crate) fn push(&mut self, chunk: Chunk) {
        assert!(
            self.0.back().is_none_or(|last| last.end_offset <= chunk.base_offset),
            "a log's in-memory batches must be added in offset order"
        );
        self.0.push_back(chunk);
    }

    /// Replaces a run of in-memory batches with `copy`, which holds the same batches but refers to a newer journal
    /// file. Batches are rewritten to a newer file so that the older one can be reused.
    pub(crate) fn replace_with_copy(&mut self, copy: Chunk) {
        let at = self.0.partition_point(|chunk| chunk.base_offset < copy.base_offset);
        if let Some(chunk) = self.0.get_mut(at)
            && chunk.base_offset == copy.base_offset
        {
            assert_eq!(
                chunk.end_offset, copy.end_offset,
                "batches copied to a newer journal file must cover the same offsets as the originals"
            );
            *chunk = copy;
        }
    }

    /// Returns the size in bytes of a chunk, a run of consecutive batches, if it is stored in a given buffer.
    /// `end_offset` identifies the chunk, and `memory` is the buffer's address range. Returns `None` if the chunk does
    /// not exist or is stored elsewhere.
    pub(crate) fn len_in(&self, memory: &Range<usize>, end_offset: i64) -> Option<usize> {
        let chunk = self.0.get(self.0.partition_point(|chunk| chunk.end_offset < end_offset))?;
        let is_match = chunk.end_offset == end_offset && memory.contains(&(chunk.bytes.as_ptr() as usize));
        is_match.then_some(chunk.bytes.len())
    }

    /// Copies a run of in-memory batches into its own allocation, so that it no longer keeps a larger shared buffer
    /// alive. Returns the copy's memory address. The run is identified by its `end_offset`, and must exist.
    pub(crate) fn copy_out(&mut self, end_offset: i64) -> usize {
        let at = self.0.partition_point(|chunk| chunk.end_offset < end_offset);
        let chunk = self
            .0
            .get_mut(at)
            .filter(|chunk| chunk.end_offset == end_offset)
            .expect("the batches to copy out of a shared buffer must still be in memory");
        chunk.bytes = Bytes::copy_from_slice(&chunk.bytes);
        chunk.bytes.as_ptr() as usize
    }

    /// Evicts the record batches below `offset` from memory. Batches are stored in chunks, and only chunks that lie
    /// entirely below `offset` are evicted.
    pub(crate) fn evict_before(&mut self, offset: i64) {
        while self.0.front().is_some_and(|chunk| chunk.end_offset <= offset) {
            self.0.pop_front();
        }
        self.release_capacity();
    }

    /// Keeps the tail's memory proportional to its chunks, because only they are charged. A reallocation follows the
    /// removal of at least a third of the chunks, so its amortized cost is constant.
    fn release_capacity(&mut self) {
        if self.0.capacity() > MAX_CAPACITY_PER_CHUNK * self.0.len() + MIN_CAPACITY {
            self.0.shrink_to(self.0.len() * 3 / 2 + MIN_CAPACITY);
        }
    }

    /// Drops the oldest chunks from memory, at most `chunks` of them. A chunk is a run of consecutive record batches.
    /// Returns true if any remain.
    pub(crate) fn drop_first(&mut self, chunks: usize) -> bool {
        self.0.drain(..chunks.min(self.0.len()));
        !self.0.is_empty()
    }

    /// Applies `change` to the time at which the broker received each in-memory batch. Used to correct these times
    /// after the system clock was found to be wrong.
    pub(super) fn map_receive_times(&mut self, change: impl Fn(u32) -> u32) {
        self.0.iter_mut().for_each(|chunk| chunk.received_s = change(chunk.received_s));
    }

    /// Rounds `offset` down to the base offset of the batch that contains it. Returns `offset` if that batch is not in
    /// memory.
    pub(super) fn batch_boundary(&self, offset: i64) -> i64 {
        let chunk = self.from(offset).next().filter(|chunk| chunk.base_offset < offset);
        let across =
            chunk.and_then(|chunk| batches(&chunk.bytes).flatten().find(|batch| batch.last_offset() >= offset));
        across.map_or(offset, |batch| batch.base_offset().min(offset))
    }

    /// Removes all batches at or above `offset`, which must be a batch boundary.
    pub(super) fn truncate(&mut self, offset: i64) {
        self.0.truncate(self.0.partition_point(|chunk| chunk.base_offset < offset));
        self.release_capacity();
        let Some(last) = self.0.pop_back_if(|last| last.end_offset > offset) else { return };
        let size = size_before(&last, offset);
        // Copy the bytes, because the tail cache does not track a chunk with this new end offset.
        let bytes = Bytes::copy_from_slice(&last.bytes[..size]);
        self.0.push_back(Chunk { end_offset: offset, bytes, ..last });
    }

    /// Returns the first offset held in memory, or `None` if no batches are.
    pub(crate) fn start_offset(&self) -> Option<i64> {
        self.0.front().map(|chunk| chunk.base_offset)
    }

    /// Iterates over the in-memory chunks, skipping those that lie entirely below `offset`. A chunk is a run of
    /// consecutive record batches.
    pub(crate) fn from(&self, offset: i64) -> impl Iterator<Item = &Chunk> {
        // Most readers want the last few chunks, and a binary search of a long tail misses the CPU's cache at each step.
        let wanted = self.0.iter().rev().take(RECENT_CHUNKS).position(|chunk| chunk.end_offset <= offset);
        let search = || self.0.partition_point(|chunk| chunk.end_offset <= offset);
        self.0.range(wanted.map_or_else(search, |wanted| self.0.len() - wanted)..)
    }

    /// Returns the total size in bytes of the record batches from `offset` onwards, or `None` if some are no longer in
    /// memory.
    ///
    /// The batches are stored in chunks. To bound the work, it also returns `None` if they span more than `max_chunks`
    /// chunks.
    pub(crate) fn bytes_from(&self, offset: i64, max_chunks: usize) -> Option<usize> {
        let (mut bytes, mut chunks) = (0, self.from(offset));
        for chunk in chunks.by_ref().take(max_chunks) {
            let before = if chunk.base_offset < offset { size_before(chunk, offset) } else { 0 };
            bytes += chunk.bytes.len() - before;
        }
        let is_here = bytes == 0 || self.start_offset().is_some_and(|start| start <= offset);
        (is_here && chunks.next().is_none()).then_some(bytes)
    }

    /// Returns complete batches from memory, starting with the one that contains `offset`, up to `end_offset` and
    /// `max_bytes`. With `at_least_one`, the first batch is returned even if it is larger. Returns `None` if no batches
    /// are in memory or they start after `offset`.
    pub(crate) fn read(
        &self,
        offset: i64,
        end_offset: i64,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Option<Vec<Bytes>> {
        if self.start_offset()? > offset {
            return None;
        }
        let mut taken = BatchCollector::new(max_bytes, at_least_one);
        for chunk in self.from(offset) {
            // `end_offset` can fall inside a chunk of several batches.
            let size = if chunk.end_offset > end_offset { size_before(chunk, end_offset) } else { chunk.bytes.len() };
            if size == 0 || !taken.take(&chunk.bytes.slice(..size), chunk.base_offset, offset) {
                break;
            }
        }
        Some(taken.into_chunks())
    }
}

/// Returns the size in bytes of the chunk's batches that lie entirely below `offset`.
fn size_before(chunk: &Chunk, offset: i64) -> usize {
    let before = batches(&chunk.bytes).map_while(Result::ok).take_while(|batch| batch.last_offset() < offset);
    before.map(|batch| batch.total_size()).sum()
}

/// Collects batches for a read, up to a size limit. Small slices are copied, because each would otherwise keep its
/// whole buffer alive until the response is sent.
pub(crate) struct BatchCollector {
    chunks: Vec<Bytes>,
    /// The most recently collected small batches, copied so that they do not keep a large buffer alive. In the result
    /// they come after everything in `chunks`.
    copied: BytesMut,
    bytes: usize,
    max_bytes: usize,
    at_least_one: bool,
}

impl BatchCollector {
    /// Creates a collector for up to `max_bytes`. With `at_least_one`, the first batch is accepted even if it is
    /// larger.
    pub(crate) fn new(max_bytes: usize, at_least_one: bool) -> BatchCollector {
        BatchCollector { chunks: Vec::new(), copied: BytesMut::new(), bytes: 0, max_bytes, at_least_one }
    }

    /// Returns true if no batch has been collected.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the collected batches, in order.
    pub(crate) fn into_chunks(mut self) -> Vec<Bytes> {
        self.flush_copies();
        self.chunks
    }

    /// Adds the record batches in `bytes` to the read's result, skipping those entirely below `offset`. `base_offset`
    /// is the first offset in `bytes`. Stops and returns false when the read's size limit is reached.
    pub(crate) fn take(&mut self, bytes: &Bytes, base_offset: i64, offset: i64) -> bool {
        let fits_entirely = base_offset >= offset && self.bytes + bytes.len() <= self.max_bytes;
        if fits_entirely {
            self.add(bytes.clone());
            return true;
        }
        let (mut from, mut to) = (None, 0);
        let mut more = true;
        let mut position = 0;
        for batch in batches(bytes) {
            let Ok(batch) = batch else { break };
            let start = position;
            position += batch.total_size();
            if batch.last_offset() < offset {
                continue;
            }
            let first = self.bytes == 0 && from.is_none() && self.at_least_one;
            let taken_here = position - from.unwrap_or(start);
            if self.bytes + taken_here > self.max_bytes && !first {
                more = false;
                break;
            }
            from.get_or_insert(start);
            to = position;
        }
        if let Some(from) = from {
            self.add(bytes.slice(from..to));
        }
        more && self.bytes < self.max_bytes
    }

    fn add(&mut self, bytes: Bytes) {
        self.bytes += bytes.len();
        if bytes.len() <= COPIED_SLICE_BYTES {
            return self.copied.extend_from_slice(&bytes);
        }
        self.flush_copies();
        self.chunks.push(bytes);
    }

    fn flush_copies(&mut self) {
        if !self.copied.is_empty() {
            self.chunks.push(self.copied.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: each partition kept 64 bytes for every batch of the longest tail that it had ever had.
    #[test]
    fn memory_shrinks_with_the_number_of_chunks() {
        let mut tail = Tail::default();
        for base_offset in 0..10_000 {
            let end_offset = base_offset + 1;
            tail.push(Chunk { base_offset, end_offset, bytes: Bytes::new(), file_sequence: 0, received_s: 0 });
        }
        tail.truncate(1_000);
        for offset in 1..=1_000 {
            assert!(tail.0.capacity() <= 3 * tail.0.len() + MIN_CAPACITY);
            assert_eq!(tail.start_offset(), Some(offset - 1));
            tail.evict_before(offset);
        }
        assert_eq!(tail.0.capacity(), MIN_CAPACITY);
    }
}
