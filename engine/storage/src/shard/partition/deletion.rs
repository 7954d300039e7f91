//! The records of a partition that DeleteRecords and `--max-disk` may delete.

use std::time::Duration;

use engine_runtime::io::Instant;
use wire::protocol::ErrorCode;

use super::Partition;
use super::replica_state::view;

/// How long a leader's reply to `Request::ReclaimSpace` is relied on.
const RECLAIM_REPLY_LIFETIME: Duration = Duration::from_secs(3);

impl Partition {
    /// Returns the lowest durable log start offset among the in-sync replicas.
    pub(crate) fn low_watermark(&self) -> i64 {
        let log = self.log.borrow();
        self.replicated.as_ref().map_or(log.log_start_offset(), |it| it.replica().low_watermark(view(&log)))
    }

    /// Returns true if `--max-disk` may delete this partition's oldest records. Internal and compact-only topics are
    /// exempt.
    pub(crate) fn allows_disk_limit_deletion(&self) -> bool {
        self.allows_delete && !self.is_internal
    }

    /// Notes that the leader will make the segments below `end` free.
    pub(in crate::shard) fn set_reclaimable_end(&mut self, end: i64, now: Instant) {
        self.reclaimable_end = Some(Box::new((end, now)));
    }

    /// Returns the disk space that will become free without the loss of a record. Until the leader has recently said
    /// otherwise, that is all of a tiered log, and the sealed segments of an internal topic.
    pub(in crate::shard) fn reclaimable_bytes(&self, now: Instant) -> u64 {
        let log = self.log.borrow();
        let reply = self.reclaimable_end.as_deref().filter(|(_, at)| now.since(*at) < RECLAIM_REPLY_LIFETIME);
        let end = reply.map_or(i64::MAX, |(end, _)| *end);
        match () {
            () if self.is_internal => log.disk_usage().sealed_bytes_below(end),
            () if !log.is_tiered() => 0,
            () if !log.tiers().may_upload() => log.disk_usage().sealed_bytes_below(log.tiers().evictable_end()),
            () if end == i64::MAX => log.disk_usage().disk_bytes(),
            () => log.disk_usage().sealed_bytes_below(end),
        }
    }

    /// Validates a DeleteRecords `offset` (−1 means the high watermark) and returns the new log start offset.
    ///
    /// # Errors
    /// `POLICY_VIOLATION` if the cleanup policy does not include `delete`, or the partition follows a source;
    /// `OFFSET_OUT_OF_RANGE` if the offset is beyond the high watermark; `NOT_LEADER_OR_FOLLOWER`.
    pub(crate) fn check_delete_offset(&self, offset: i64) -> Result<i64, ErrorCode> {
        if !self.allows_delete || self.is_mirroring() {
            return Err(ErrorCode::PolicyViolation);
        }
        let is_all = offset == -1 && self.check_offsets_available() == ErrorCode::None;
        let start = self.check_new_start(if is_all { self.high_watermark() } else { offset })?;
        // A log that is being sealed may need the space. It still has to report where its markers begin.
        let cut = self.mirror.as_ref().filter(|_| self.is_copy()).and_then(|it| it.cut(&self.log.borrow()));
        Ok(start.min(cut.unwrap_or(start)))
    }

    /// Validates `offset` as a new log start offset, ignoring the cleanup policy, and returns it.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE` if it is negative or beyond the high watermark. `NOT_LEADER_OR_FOLLOWER` if this is not
    /// the leader, or is a new leader that cannot tell yet whether the offset is committed.
    pub(crate) fn check_new_start(&self, offset: i64) -> Result<i64, ErrorCode> {
        let is_committed = (0..=self.committed_end()).contains(&offset);
        // A new leader accepts offsets already known to be committed. If full disks block its followers, its high
        // watermark may not advance until something is deleted.
        if !self.is_active_leader() || !is_committed && self.check_offsets_available() != ErrorCode::None {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        is_committed.then_some(offset).ok_or(ErrorCode::OffsetOutOfRange)
    }
}
