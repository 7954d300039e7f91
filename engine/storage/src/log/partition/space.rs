//! A log's disk space as `--max-disk` counts it, and the means to free that space early.

use engine_runtime::io::buffer::BLOCK;
use engine_runtime::limits::max_preallocated_bytes;

use super::Log;
use crate::log::segment::Segment;

/// The amounts of disk space that a log has reported to its core, or has yet to free.
#[derive(Default)]
pub(crate) struct DiskAccount {
    /// The log's current contribution to the core's disk usage, in bytes.
    counted_bytes: u64,
    unremoved_bytes: u64,
    /// The number of the log's segments whose metadata counts against the core's memory budget.
    pub(crate) charged_segments: usize,
}

impl DiskAccount {
    /// Changes the log's contribution to `bytes`, and returns the adjusted `total` of all logs on this core.
    pub(crate) fn recount(&mut self, total: u64, bytes: u64) -> u64 {
        total - std::mem::replace(&mut self.counted_bytes, bytes) + bytes
    }

    /// Returns the size in bytes of the segments that were dropped from the log, but whose files may still exist.
    pub(crate) fn unremoved_bytes(&self) -> u64 {
        self.unremoved_bytes
    }

    pub(super) fn on_dropped(&mut self, bytes: u64) {
        self.unremoved_bytes += bytes;
    }

    /// Records that the files of dropped segments have been deleted. `bytes` is the value that
    /// [`DiskAccount::unremoved_bytes`] had when the deletion began.
    pub(crate) fn on_pruned(&mut self, bytes: u64) {
        // Saturating, because another task may have deleted the same files concurrently.
        self.unremoved_bytes = self.unremoved_bytes.saturating_sub(bytes);
    }
}

/// Computes the disk space of a log from its segments.
#[derive(Clone, Copy)]
pub(crate) struct DiskUsage<'a> {
    log: &'a Log,
}

impl<'a> DiskUsage<'a> {
    /// Returns the space that `--max-disk` counts for this log, without the output of compaction.
    pub(crate) fn disk_bytes(self) -> u64 {
        self.allocated_bytes() + self.log.undrained_bytes() as u64
    }

    /// Returns the bytes stored in the log's segments, excluding segments that are due for deletion. Returns 0 if the
    /// topic is deleted.
    pub(crate) fn stored_bytes(self) -> u64 {
        self.retained_segments().map(|segment| segment.size).sum()
    }

    /// Returns the number of segments, plus one for each 2³¹ offsets that are only in the journal, because a segment
    /// spans no more than that. Returns 0 if the topic is deleted.
    pub(crate) fn expected_segments(self) -> usize {
        let undrained_offsets = (self.log.log_end_offset() - self.log.drained_end_offset).max(0);
        if self.log.deleted { 0 } else { self.log.segments.len() + (undrained_offsets >> 31) as usize }
    }

    fn retained_segments(self) -> impl Iterator<Item = &'a Segment> {
        let start = self.log.pending_start_offset();
        self.log.segments.iter().filter(move |segment| !self.log.deleted && segment.end_offset > start)
    }

    /// Returns an upper limit on the disk space of [`Self::stored_bytes`]: whole blocks, and the space that the active
    /// segment may preallocate, also for the batches that it has yet to receive from the journal.
    pub(crate) fn allocated_bytes(self) -> u64 {
        let (mut total, mut active) = (0, if self.log.deleted { 0 } else { self.log.undrained_bytes() as u64 });
        for segment in self.retained_segments() {
            total += segment.size.next_multiple_of(BLOCK as u64);
            active += if segment.sealed { 0 } else { segment.size };
        }
        total + if active > 0 { max_preallocated_bytes(active.min(self.log.config.segment_bytes)) } else { 0 }
    }

    /// Returns the most bytes that compaction writes for this log before it deletes the segments that they replace.
    pub(crate) fn max_compaction_bytes(self) -> u64 {
        if self.log.is_compacted() && !self.log.deleted {
            self.log.size_bytes().min(self.log.config.segment_bytes)
        } else {
            0
        }
    }

    /// Returns the size in bytes of the log's segments that are due for deletion. They lie entirely below the log start
    /// offset, or their topic is deleted.
    pub(crate) fn deletable_bytes(self) -> u64 {
        self.log.segments.iter().map(|segment| segment.size).sum::<u64>() - self.stored_bytes()
    }

    /// Returns the size of the sealed segments that advancing the log start offset to `end` would free.
    pub(crate) fn sealed_bytes_below(self, end: i64) -> u64 {
        self.retained_segments().filter(|it| it.sealed && it.end_offset <= end).map(|it| it.size).sum()
    }

    /// Returns the end offset of the last sealed segment, or the log start offset if there is none.
    pub(crate) fn sealed_end(self) -> i64 {
        let last = self.log.segments().iter().rfind(|segment| segment.sealed && segment.size > 0);
        last.map_or(0, |segment| segment.end_offset).max(self.log.pending_start_offset())
    }
}

impl Log {
    /// Returns the log's current disk space.
    pub(crate) fn disk_usage(&self) -> DiskUsage<'_> {
        DiskUsage { log: self }
    }

    /// Asks the next drain to seal the active segment. Returns false if there is nothing to seal.
    pub(crate) fn request_roll(&mut self) -> bool {
        self.is_roll_requested |= self.durable_end_offset() > self.disk_usage().sealed_end() && !self.is_broken();
        self.is_roll_requested
    }

    /// Makes the segments with records below `end` due for upload, whatever the topic's copy lag.
    pub(crate) fn expedite_upload(&mut self, end: i64) {
        self.expedited_end = self.expedited_end.max(end).min(self.log_end_offset());
    }
}
