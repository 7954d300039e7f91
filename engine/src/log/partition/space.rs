//! A log's disk space as `--max-disk` counts it, and the means to free that space early.

use super::Log;
use crate::io::buffer::BLOCK;
use crate::log::segment::max_preallocated_bytes;

/// Returns an upper limit on the space that `--max-disk` counts for a log of `bytes` beyond its records: the
/// preallocation of its active segment, and the output of its compaction.
pub(crate) fn max_overhead_bytes(bytes: u64, segment_bytes: u64, is_compacted: bool) -> u64 {
    let segment = bytes.min(segment_bytes);
    let compaction = if is_compacted { segment } else { 0 };
    if bytes == 0 { 0 } else { BLOCK as u64 + max_preallocated_bytes(segment) + compaction }
}

impl Log {
    /// Returns the space that `--max-disk` counts for this log, without the output of compaction.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.allocated_bytes() + self.undrained_bytes() as u64
    }

    /// Returns the size of the appended batches that [`Log::disk_bytes`] does not count yet.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        (self.backlog + self.direct.as_ref().map_or(0, |queue| queue.bytes())) as u64
    }

    /// Returns the size of the sealed segments that advancing the log start offset to `end` would free.
    pub(crate) fn sealed_bytes_below(&self, end: i64) -> u64 {
        self.retained_segments().filter(|it| it.sealed && it.end_offset <= end).map(|it| it.size).sum()
    }

    /// Returns the end offset of the last sealed segment, or the log start offset if there is none.
    pub(crate) fn sealed_end(&self) -> i64 {
        let last = self.segments().iter().rfind(|segment| segment.sealed && segment.size > 0);
        last.map_or(0, |segment| segment.end_offset).max(self.pending_start_offset())
    }

    /// Asks the next drain to seal the active segment. Returns false if there is nothing to seal.
    pub(crate) fn request_roll(&mut self) -> bool {
        self.is_roll_requested |= self.durable_end_offset() > self.sealed_end() && !self.is_broken();
        self.is_roll_requested
    }

    /// Returns true if the log is tiered, and its uploads are neither disabled nor frozen.
    pub(crate) fn may_upload(&self) -> bool {
        self.config().tiering.is_some_and(|tiering| !tiering.is_copy_disabled) && !self.remote().is_frozen
    }

    /// Makes the segments with records below `end` due for upload, whatever the topic's copy lag.
    pub(crate) fn expedite_upload(&mut self, end: i64) {
        self.expedited_end = self.expedited_end.max(end).min(self.log_end_offset());
    }

    /// Returns the end of the records that a replica is waiting to evict, if they are not uploaded yet.
    pub(crate) fn expedited_end(&self) -> Option<i64> {
        Some(self.expedited_end.min(self.log_end_offset()))
            .filter(|end| *end > self.upload_start() && self.may_upload())
    }
}
