//! Reads a log, from the recent batches in memory or from a segment. Segments are read in whole *checksum ranges*:
//! consecutive batches that share one CRC in the index.
//!
//! Invariant: bytes from disk are returned only if the checksum of their range vouches for them; see
//! `segment::salvage`. A batch's own CRC does not identify its partition, so a misdirected write could leave a
//! valid, plausible batch of another partition.

mod aborted;
mod checksums;
mod corruption;
mod disk_read;
mod in_flight;
mod open_segments;
mod oversized;
mod read_ahead;
mod read_cache;
#[cfg(test)]
mod sequential_tests;
mod time_search;

use std::io;
use std::ops::Range;

use bytes::Bytes;
use disk_read::{SegmentRead, plan_read};
use engine_runtime::io::Io;
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;

use super::{Log, SharedLog};

pub(crate) use aborted::{UnknownOutcomes, aborted_transactions};
pub(crate) use corruption::end_of_corruption;
pub use corruption::find_corrupt_parts;
pub(in crate::log) use corruption::find_corrupt_parts_with;
pub(in crate::log) use disk_read::plan;
pub(crate) use open_segments::OpenSegments;
pub(crate) use oversized::{WaitPolicy, find_record};
pub(crate) use read_ahead::read_sequentially;
pub(crate) use time_search::{TimedOffset, find_by_time, first_in_batch, greatest_in_batch, greatest_timestamp};

/// The batches that a read asks for; see [`read`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadBounds {
    /// The first batch contains this offset, which must be within the log.
    pub offset: i64,
    /// The last batch ends at or before this offset.
    pub end_offset: i64,
    pub max_bytes: usize,
    /// If true, the first batch is returned even if it exceeds `max_bytes`.
    pub at_least_one: bool,
    pub wait_policy: WaitPolicy,
    /// The class of the disk reads in the device's scheduler. A [`DiskWork::Urgent`] read bypasses the [`read_cache`],
    /// because it must not wait for another reader's turn in the scheduler.
    pub work: DiskWork,
}

impl ReadBounds {
    /// Returns the bounds of a reader that takes at least one batch, and that can wait for an oversized one.
    #[inline]
    pub(crate) fn new(offsets: Range<i64>, max_bytes: usize, work: DiskWork) -> ReadBounds {
        let Range { start: offset, end: end_offset } = offsets;
        ReadBounds { offset, end_offset, max_bytes, at_least_one: true, wait_policy: WaitPolicy::Unlimited, work }
    }
}

/// The result of reading a log.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    /// Complete batches; empty if there are none below the requested end offset.
    Batches(Vec<Bytes>),
    /// Records exist, but the first batch exceeds `max_bytes`.
    TooLarge,
    /// The first batch is oversized, and a read with [`WaitPolicy::Brief`] has not received the memory for it.
    AwaitsMemory,
    /// The record at the requested offset is corrupt.
    Corrupt,
}

impl ReadOutcome {
    /// Builds a read's result from `chunks`, the batches that fit within the read's size limit.
    ///
    /// Returns `TooLarge` if `chunks` is empty, unless `at_least_one` is set. That flag exempts the first batch from
    /// the size limit.
    fn from_chunks(chunks: Vec<Bytes>, at_least_one: bool) -> ReadOutcome {
        if chunks.is_empty() && !at_least_one { ReadOutcome::TooLarge } else { ReadOutcome::Batches(chunks) }
    }
}

/// Returns true if a [`read`] at `offset` would be served from memory.
pub(crate) fn is_in_memory(log: &Log, offset: i64) -> bool {
    offset >= log.compacted_end() && log.tail.start_offset().is_some_and(|start| start <= offset)
}

/// Reads the complete batches within `bounds`.
pub(crate) async fn read(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
) -> io::Result<ReadOutcome> {
    let ReadBounds { mut offset, end_offset, max_bytes, at_least_one, wait_policy, work } = bounds;
    if offset >= end_offset {
        return Ok(ReadOutcome::Batches(Vec::new()));
    }
    if max_bytes == 0 && !at_least_one {
        return Ok(ReadOutcome::TooLarge);
    }
    let mut needed_bytes = None;
    while offset < end_offset {
        // Wait here, where the read holds none of the core's permits for disk reads.
        let mut granted = None;
        if let Some(bytes) = needed_bytes.take() {
            let position = (log.borrow().id, offset);
            let permit = opened.0.oversized_reads.acquire(io, opened.memory(), position, bytes, wait_policy).await;
            let Some(permit) = permit else { return Ok(ReadOutcome::AwaitsMemory) };
            granted = Some((permit, bytes));
            // The caller reports the deletion. The next segment must not be read in place of the deleted one.
            if offset < log.borrow().log_start_offset() {
                return Err(io::ErrorKind::NotFound.into());
            }
        }
        let visible_end = {
            let log = log.borrow();
            if log.corrupt_ranges.at(offset).is_some() {
                return Ok(ReadOutcome::Corrupt);
            }
            // Stop before a corrupt range, so that the next read reports it. A gap in the response would look like
            // compaction.
            let visible_end = end_offset.min(log.corrupt_ranges.next_after(offset));
            // The tail may still hold records that compaction removed: deleted values, or aborted ones that no index
            // lists any more.
            let tail = (offset >= log.compacted_end()).then_some(&log.tail);
            if let Some(chunks) = tail.and_then(|tail| tail.read(offset, visible_end, max_bytes, at_least_one)) {
                return Ok(ReadOutcome::from_chunks(chunks, at_least_one));
            }
            visible_end
        };
        let limits = opened.disk_of(&log.borrow().dir);
        let _disk_permit = limits.of(work).reads.acquire(1).await;
        // Take the permit first, because a planned read holds an open file.
        let _permit = opened.permit_for(io, log).await?;
        let disk = plan_read(&log.borrow(), offset, DISK_READ_BYTES)
            .filter(|disk| disk.segment.size > 0 || offset >= log.borrow().compacted_end());
        let Some(disk) = disk else {
            if planted!(ReadEndsAtRemovedSegment) {
                break;
            }
            // Compaction may have removed the last segment entirely. The log then continues in the tail until a new
            // segment has batches.
            let log = log.borrow();
            if !(log.log_start_offset()..log.compacted_end()).contains(&offset) {
                break;
            }
            offset = log.compacted_end();
            continue;
        };
        let name = disk.segment.name();
        match disk.run(io, opened, ReadBounds { offset, end_offset: visible_end, ..bounds }, granted).await {
            // The segment was replaced by compaction or deleted by retention.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !log.borrow().has_segment(name) => {
                if offset < log.borrow().log_start_offset() {
                    return Err(error);
                }
            }
            Ok(SegmentRead::Gap(end)) => offset = end,
            Ok(SegmentRead::NeedsPermit(bytes)) => needed_bytes = Some(bytes),
            Ok(SegmentRead::Found(ReadOutcome::Corrupt)) => {
                log.borrow_mut().on_corruption(offset);
                return Ok(ReadOutcome::Corrupt);
            }
            Ok(SegmentRead::Found(found)) => return Ok(found),
            Err(error) => return Err(error),
        }
    }
    Ok(ReadOutcome::Batches(Vec::new()))
}
