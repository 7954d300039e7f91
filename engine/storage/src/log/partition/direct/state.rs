//! One log's state for the journal bypass. This module does no I/O.

use super::queue::BypassQueue;
use crate::io::buffer::arena::BlockId;

/// Tracks a log's appends that are not durable yet, and its extents: the runs of batches that were written directly to
/// a segment.
#[derive(Default)]
pub(crate) struct Bypass {
    /// The batches that are being written directly to the segment; `None` while appends go through the journal.
    pub(in crate::log::partition) queue: Option<Box<BypassQueue>>,
    /// The size in bytes of the batches that have been appended but are not durable yet.
    pub(in crate::log::partition) backlog: usize,
    /// A moving average of `backlog` over the recent appends.
    average_backlog: usize,
    /// The size in bytes of the extents that no durable checkpoint covers.
    extent_bytes: u64,
    /// The part of `extent_bytes` that the checkpoint in progress covers.
    flushed_extent_bytes: u64,
}

impl Bypass {
    /// Returns true while appends bypass the journal.
    pub(in crate::log) fn is_active(&self) -> bool {
        self.queue.is_some()
    }

    pub(in crate::log::partition) fn open_queue(&mut self) -> &mut BypassQueue {
        self.queue.as_mut().expect("the bypass queue must stay open until its writer has finished")
    }

    pub(in crate::log::partition) fn queued_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.bytes())
    }

    /// Returns true if the queue can accept another append. An empty queue always can.
    pub(crate) fn has_capacity(&self) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.has_capacity())
    }

    /// Returns the memory block with the batches of the next extent that will become durable.
    pub(crate) fn next_extent_block(&self) -> Option<BlockId> {
        self.queue.as_ref()?.next_durable_block()
    }

    /// Counts an appended batch of `bytes`, whether or not it bypasses the journal.
    pub(in crate::log::partition) fn on_appended(&mut self, bytes: usize) {
        self.backlog += bytes;
        self.average_backlog = (15 * self.average_backlog + self.backlog) / 16;
    }

    /// Returns how many bytes were waiting to become durable after each of the recent appends, on average.
    pub(crate) fn average_backlog(&self) -> usize {
        self.average_backlog
    }

    /// Returns the size of the appended batches that the log's disk usage does not count yet.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        (self.backlog + self.queued_bytes()) as u64
    }

    /// Returns the size in bytes of the extents written since the last checkpoint. Crash recovery would have to read
    /// these bytes back.
    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    pub(in crate::log::partition) fn on_extent_written(&mut self, bytes: u64) {
        self.extent_bytes += bytes;
    }

    /// Records that the checkpoint in progress covers all extents so far.
    pub(in crate::log::partition) fn on_flushed(&mut self) {
        self.flushed_extent_bytes = self.extent_bytes;
    }

    /// Records that the checkpoint in progress has become durable.
    pub(in crate::log::partition) fn on_checkpoint(&mut self) {
        let flushed = std::mem::take(&mut self.flushed_extent_bytes);
        assert!(
            flushed <= self.extent_bytes,
            "a checkpoint must not cover more bytes of direct segment writes than the log has made"
        );
        self.extent_bytes -= flushed;
    }
}
