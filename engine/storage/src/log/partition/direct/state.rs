//! One log's state for the journal bypass. This module does no I/O.

use std::ops::Range;

use engine_runtime::io::Instant;
use engine_runtime::io::buffer::arena::{Arena, BlockId};

use super::queue::{BypassQueue, QueueLevel};
use crate::log::journal::device::recent::RecentSum;

/// How much a checkpoint knows of the changes to a log's segments that extents do not describe: drains and truncations.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Coverage {
    #[default]
    Missing,
    /// The checkpoint in progress has all of them.
    Captured,
    Durable,
}

/// Tracks a log's appends that are not durable yet, and whether it may write extents: runs of batches that go directly
/// to a segment.
#[derive(Default)]
pub(crate) struct Bypass {
    /// The batches that are being written directly to the segment; `None` while appends go through the journal.
    pub(in crate::log::partition) queue: Option<Box<BypassQueue>>,
    /// The size in bytes of the batches that have been appended but are not durable yet.
    pub(in crate::log::partition) backlog: usize,
    /// A moving average of `backlog` over the recent appends.
    average_backlog: usize,
    /// The bytes that a relaxed log has recently appended.
    pub(crate) recent: RecentSum,
    /// A moving average of the size of the direct writes, in bytes.
    average_write: usize,
    /// New batches should bypass the journal until this time.
    pub(crate) wanted_until: Instant,
    coverage: Coverage,
    /// True while a writer holds the segment files but only appends durably. A checkpoint then needs no lock.
    pub(in crate::log::partition) is_only_appending: bool,
}

impl Bypass {
    /// Returns true while appends bypass the journal.
    pub(crate) fn is_active(&self) -> bool {
        self.queue.is_some()
    }

    /// Queues a batch; see [`BypassQueue::reserve`] and [`BypassQueue::push`].
    pub(in crate::log::partition) fn push(
        &mut self,
        arena: &Arena,
        position: u64,
        offsets: Range<i64>,
        batch: &[u8],
        received_s: u32,
    ) -> &mut [u8] {
        let expected_bytes = if self.average_write > 0 { 2 * self.average_write } else { self.average_backlog };
        let queue = self.open_queue();
        queue.reserve(arena, position, batch.len(), expected_bytes);
        queue.push(offsets, batch, received_s)
    }

    pub(in crate::log::partition) fn open_queue(&mut self) -> &mut BypassQueue {
        self.queue.as_mut().expect("the bypass queue must stay open until its writer has finished")
    }

    pub(in crate::log::partition) fn queued_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.bytes())
    }

    /// Returns how congested the queue is, if `max_bytes` may wait in it.
    pub(crate) fn level(&self, max_bytes: usize, now: Instant) -> QueueLevel {
        self.queue.as_ref().map_or(QueueLevel::Low, |queue| queue.level(max_bytes, now))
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

    /// Returns the average size of the recent direct writes, or 0 before the first.
    pub(in crate::log::partition) fn average_write(&self) -> usize {
        self.average_write
    }

    /// Records a direct write of `bytes`.
    pub(in crate::log::partition) fn on_written(&mut self, bytes: usize) {
        self.average_write = if self.average_write == 0 { bytes } else { (3 * self.average_write + bytes) / 4 };
    }

    /// Returns true if recovery could extend the last durable checkpoint over an extent at the drained end.
    pub(crate) fn is_checkpointed(&self) -> bool {
        self.coverage == Coverage::Durable
    }

    /// Records a drain or a truncation. No extent may follow until a checkpoint covers it.
    pub(in crate::log::partition) fn on_state_changed(&mut self) {
        self.coverage = Coverage::Missing;
    }

    /// Records that the checkpoint in progress has the log's current state.
    pub(in crate::log::partition) fn on_captured(&mut self) {
        if self.coverage == Coverage::Missing {
            self.coverage = Coverage::Captured;
        }
    }

    /// Records that the checkpoint in progress has become durable.
    pub(in crate::log::partition) fn on_checkpoint(&mut self) {
        if self.coverage == Coverage::Captured {
            self.coverage = Coverage::Durable;
        }
    }
}
