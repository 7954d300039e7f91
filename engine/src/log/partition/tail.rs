//! The newest durable batches of a log, in the very memory from which the journal was written.
//!
//! Invariant: chunks are in offset order; those at and above the drained end are pinned, those before it
//! are a cache and may go at any time, oldest first. It knows nothing of files.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::limits::COPIED_SLICE_BYTES;
use crate::log::segment::chunk::Chunk;
use crate::record::batch::batches;

/// Recent chunks of a log.
#[derive(Debug, Default)]
pub(crate) struct Tail(VecDeque<Chunk>);

impl Tail {
    /// Adds the next chunk.
    pub(crate) fn push(&mut self, chunk: Chunk) {
        assert!(self.0.back().is_none_or(|last| last.end_offset <= chunk.base_offset), "chunks come in offset order");
        self.0.push_back(chunk);
    }

    /// A chunk was written again to a newer journal file: the older one no longer matters for it.
    pub(crate) fn moved(&mut self, copy: Chunk) {
        let at = self.0.partition_point(|chunk| chunk.base_offset < copy.base_offset);
        if let Some(chunk) = self.0.get_mut(at)
            && chunk.base_offset == copy.base_offset
        {
            assert_eq!(chunk.end_offset, copy.end_offset, "a copy holds the same records");
            *chunk = copy;
        }
    }

    /// The bytes of the chunk that ends at `end_offset`, if they lie in that memory.
    pub(crate) fn len_in(&self, memory: &Range<usize>, end_offset: i64) -> Option<usize> {
        let chunk = self.0.get(self.0.partition_point(|chunk| chunk.end_offset < end_offset))?;
        let is_there = chunk.end_offset == end_offset && memory.contains(&(chunk.bytes.as_ptr() as usize));
        is_there.then_some(chunk.bytes.len())
    }

    /// Gives the chunk that ends at `end_offset`, which is here, memory of its own; gives the address.
    pub(crate) fn copy_out(&mut self, end_offset: i64) -> usize {
        let at = self.0.partition_point(|chunk| chunk.end_offset < end_offset);
        let chunk = self.0.get_mut(at).filter(|chunk| chunk.end_offset == end_offset).expect("it is here");
        chunk.bytes = Bytes::copy_from_slice(&chunk.bytes);
        chunk.bytes.as_ptr() as usize
    }

    /// Lets go of the chunks that end at or before `offset`.
    pub(crate) fn evict_before(&mut self, offset: i64) {
        while self.0.front().is_some_and(|chunk| chunk.end_offset <= offset) {
            self.0.pop_front();
        }
    }

    /// Lets go of so many chunks; whether there are more.
    pub(crate) fn drop_first(&mut self, chunks: usize) -> bool {
        self.0.drain(..chunks.min(self.0.len()));
        !self.0.is_empty()
    }

    /// Corrects when chunks were received, by a clock that was wrong.
    pub(super) fn change_ages(&mut self, change: impl Fn(u32) -> u32) {
        self.0.iter_mut().for_each(|chunk| chunk.received_s = change(chunk.received_s));
    }

    /// Where the batch begins that lies across `offset`; the offset itself if none does.
    pub(super) fn boundary(&self, offset: i64) -> i64 {
        let chunk = self.from(offset).next().filter(|chunk| chunk.base_offset < offset);
        let across =
            chunk.and_then(|chunk| batches(&chunk.bytes).flatten().find(|batch| batch.last_offset() >= offset));
        across.map_or(offset, |batch| batch.base_offset().min(offset))
    }

    /// Lets go of what is at and above `offset`, which is a boundary.
    pub(super) fn cut(&mut self, offset: i64) {
        self.0.truncate(self.0.partition_point(|chunk| chunk.base_offset < offset));
        let Some(last) = self.0.pop_back_if(|last| last.end_offset > offset) else { return };
        let size = size_before(&last, offset);
        // In memory of its own: nobody else knows a chunk that ends there.
        let bytes = Bytes::copy_from_slice(&last.bytes[..size]);
        self.0.push_back(Chunk { end_offset: offset, bytes, ..last });
    }

    /// The first offset that is here.
    pub(crate) fn start_offset(&self) -> Option<i64> {
        self.0.front().map(|chunk| chunk.base_offset)
    }

    /// The chunks that hold `offset` or lie after it.
    pub(crate) fn from(&self, offset: i64) -> impl Iterator<Item = &Chunk> {
        let at = self.0.partition_point(|chunk| chunk.end_offset <= offset);
        self.0.range(at..)
    }

    /// Bytes of what lies at and above `offset`; `None` if that is not all here, or in more than so many chunks.
    pub(crate) fn bytes_from(&self, offset: i64, most_chunks: usize) -> Option<usize> {
        let (mut bytes, mut chunks) = (0, self.from(offset));
        for chunk in chunks.by_ref().take(most_chunks) {
            let before = if chunk.base_offset < offset { size_before(chunk, offset) } else { 0 };
            bytes += chunk.bytes.len() - before;
        }
        let is_here = bytes == 0 || self.start_offset().is_some_and(|start| start <= offset);
        (is_here && chunks.next().is_none()).then_some(bytes)
    }

    /// Whole batches from the one that holds `offset`, up to `end_offset` and `max_bytes`; if `at_least_one`,
    /// the first of them even if it is larger. `None` if `offset` lies before what is here.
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
        let mut taken = Taken::new(max_bytes, at_least_one);
        for chunk in self.from(offset) {
            // Of a chunk of several batches some may be visible already.
            let size = if chunk.end_offset > end_offset { size_before(chunk, end_offset) } else { chunk.bytes.len() };
            if size == 0 || !taken.take(&chunk.bytes.slice(..size), chunk.base_offset, offset) {
                break;
            }
        }
        Some(taken.into_chunks())
    }
}

/// Bytes of the chunk's batches that end at or before `offset`.
fn size_before(chunk: &Chunk, offset: i64) -> usize {
    let before = batches(&chunk.bytes).map_while(Result::ok).take_while(|batch| batch.last_offset() < offset);
    before.map(|batch| batch.total_size()).sum()
}

/// What a read has gathered. Small slices are copied: each would keep its whole buffer in memory until the answer is
/// written.
pub(super) struct Taken {
    chunks: Vec<Bytes>,
    /// Copies, after all chunks.
    copied: BytesMut,
    bytes: usize,
    max_bytes: usize,
    at_least_one: bool,
}

impl Taken {
    /// Nothing yet; up to `max_bytes`, but the first batch also if it is larger and `at_least_one`.
    pub(super) fn new(max_bytes: usize, at_least_one: bool) -> Taken {
        Taken { chunks: Vec::new(), copied: BytesMut::new(), bytes: 0, max_bytes, at_least_one }
    }

    /// Whether nothing was taken.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// All that was taken, in order.
    pub(super) fn into_chunks(mut self) -> Vec<Bytes> {
        self.end_copies();
        self.chunks
    }

    /// Takes the batches of `bytes` that reach `offset`, as many as fit; false when no more will.
    pub(super) fn take(&mut self, bytes: &Bytes, base_offset: i64, offset: i64) -> bool {
        let whole = base_offset >= offset && self.bytes + bytes.len() <= self.max_bytes;
        if whole {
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
        self.end_copies();
        self.chunks.push(bytes);
    }

    fn end_copies(&mut self) {
        if !self.copied.is_empty() {
            self.chunks.push(self.copied.split().freeze());
        }
    }
}
