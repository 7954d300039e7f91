//! The offsets and records of a partition that a reader may see.

use wire::protocol::ErrorCode;

use super::Partition;
use super::replica_state::{Replicated, view};
use crate::log::Log;
use crate::shard::message::{EpochEndResult, ListedOffset, ReadFrom, ReadPart};

impl Partition {
    /// Returns the largest leader epoch not above `epoch` and its end offset, in a log that ends at `end`.
    fn end_of_epoch(&self, log: &Log, epoch: i32, end: i64) -> (i32, i64) {
        let of_mirror = self.mirror.as_ref().and_then(|mirror| mirror.epoch_end(log, epoch));
        of_mirror.map_or_else(|| log.leader_epochs().end_of(epoch, end), |end| (epoch, end))
    }

    /// Checks that this replica may report its high watermark as the latest offset, and returns `NONE` if so.
    ///
    /// Returns `OFFSET_NOT_AVAILABLE` while a new leader's high watermark may still be below the previous leader's.
    /// Clients reset their positions if the latest offset decreases (replication R17). The error can last for as long
    /// as the ISR is below its minimum size, so no read of committed records may depend on this check.
    pub(crate) fn check_offsets_available(&self) -> ErrorCode {
        let is_behind = |it: &Replicated| it.replica().visible_end(view(&self.log.borrow())).is_none();
        if self.replicated.as_deref().is_some_and(is_behind) { ErrorCode::OffsetNotAvailable } else { ErrorCode::None }
    }

    /// Returns the end offset (exclusive) of the records that are durable on every in-sync replica.
    pub(crate) fn committed_end(&self) -> i64 {
        self.log.borrow().committed_end()
    }

    /// Returns the high watermark: the end offset (exclusive) of the records visible to consumers.
    ///
    /// A replica shows no local record until it knows that the records which replaced its compacted ones are committed
    /// (compaction K7). A consumer could otherwise miss a key altogether.
    pub(crate) fn high_watermark(&self) -> i64 {
        let log = self.log.borrow();
        if planted!(HighWatermarkIsLogEnd) {
            return log.log_end_offset();
        }
        if planted!(FetchReadsAcknowledged)
            && let Some(early_acks) = &self.role.early_acks
        {
            return early_acks.acknowledged_end().max(log.committed_end());
        }
        let high_watermark = log.committed_end();
        assert!(high_watermark <= log.log_end_offset(), "the high watermark must not exceed the log end offset");
        if planted!(ServesBelowHoles) {
            return high_watermark;
        }
        let is_below_holes = self.replicated.is_some() && high_watermark < log.bounds().holes;
        if is_below_holes { log.log_start_offset() } else { high_watermark }
    }

    /// Returns the last stable offset if `read_committed`, otherwise the high watermark.
    pub(crate) fn visible_end(&self, read_committed: bool) -> i64 {
        if read_committed { self.log.borrow().last_stable_offset() } else { self.high_watermark() }
    }

    /// Returns the log start offset that readers see.
    ///
    /// To readers, an internal topic is a compacted topic. Its coordinator has appended all live keys again before it
    /// deletes records, so the deleted offsets are a gap that a read skips, and the log still starts at 0.
    fn visible_start(&self, log: &Log) -> i64 {
        if self.is_internal { 0 } else { log.earliest_offset() }
    }

    /// Checks that this replica may serve a client's read, and returns `NONE` if so. `epoch` is the leader epoch known
    /// to the client (KIP-320). One that is older or newer than this replica's is an error, on a follower as well as on
    /// the leader.
    pub(in crate::shard) fn check_reader(&self, epoch: i32, allow_follower: bool) -> ErrorCode {
        let own = self.replicated.as_ref().map_or(self.role.epoch, |it| it.replica().epoch());
        let readable_epoch = if allow_follower { self.epoch_if_readable() } else { self.epoch_if_leader() };
        match epoch {
            _ if !self.is_assigned() => ErrorCode::NotLeaderOrFollower,
            epoch if epoch != -1 && epoch < own => ErrorCode::FencedLeaderEpoch,
            epoch if epoch > own => ErrorCode::UnknownLeaderEpoch,
            _ if readable_epoch.is_none() => ErrorCode::NotLeaderOrFollower,
            _ => ErrorCode::None,
        }
    }

    /// Validates a read with Kafka's checks, in Kafka's order. Returns a result that has the partition's offsets or an
    /// error, but no records yet. An offset between the high watermark and the log end is valid, and has no records.
    pub(crate) fn prepare_read(&self, from: &ReadFrom) -> ReadPart {
        let ReadFrom { current_leader_epoch, last_fetched_epoch, offset, allow_follower, .. } = *from;
        let high_watermark = self.high_watermark();
        // A leader that may have been replaced can still serve committed records, but must not claim that there are no
        // more.
        let isolation_error = if offset >= high_watermark && !self.can_report_end() {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::None
        };
        let errors = [self.check_reader(current_leader_epoch, allow_follower), isolation_error];
        if let Some(error) = errors.into_iter().find(|error| *error != ErrorCode::None) {
            return ReadPart::rejected(error);
        }
        let log = self.log.borrow();
        let last_stable_offset = log.last_stable_offset().min(high_watermark);
        let frame = ReadPart {
            high_watermark,
            last_stable_offset,
            // The local start follows a deletion in the metadata only a little later.
            log_start_offset: self.visible_start(&log).min(last_stable_offset.max(log.log_start_offset())),
            ..ReadPart::rejected(ErrorCode::None)
        };
        let (start, stable) = (frame.log_start_offset, frame.last_stable_offset);
        assert!(start <= stable && stable <= high_watermark, "{}: {start}, {stable}, {high_watermark}", self.name);
        if last_fetched_epoch >= 0 {
            let end = log.log_end_offset();
            let (epoch, epoch_end) = self.end_of_epoch(&log, last_fetched_epoch, end);
            if epoch < 0 {
                return ReadPart::rejected(ErrorCode::OffsetOutOfRange);
            }
            if epoch < last_fetched_epoch || epoch_end < offset {
                return ReadPart { diverging_epoch: Some((epoch, epoch_end)), ..frame };
            }
        }
        if offset > log.log_end_offset() && self.has_no_cut() {
            return ReadPart { is_ahead_of_mirror: true, ..ReadPart::rejected(ErrorCode::OffsetNotAvailable) };
        }
        if offset > log.log_end_offset() || offset < self.visible_start(&log) {
            return ReadPart::rejected(ErrorCode::OffsetOutOfRange);
        }
        frame
    }

    /// Returns the largest leader epoch not above `leader_epoch`, and its end offset.
    pub(crate) fn epoch_end(&self, current_leader_epoch: i32, leader_epoch: i32) -> EpochEndResult {
        let error = match self.check_reader(current_leader_epoch, false) {
            // The cut can change until the partition is writable.
            ErrorCode::None if self.is_copy() && !self.is_mirroring() => ErrorCode::OffsetNotAvailable,
            error => error,
        };
        if error != ErrorCode::None {
            return EpochEndResult { error, leader_epoch: -1, end_offset: -1 };
        }
        // A new leader's committed end may be below offsets that the reader has already consumed, and the promotion of
        // a mirror must wait for every acknowledged record.
        let log = self.log.borrow();
        let (leader_epoch, end_offset) = self.end_of_epoch(&log, leader_epoch, self.role.acknowledged_end(&log));
        EpochEndResult { error, leader_epoch, end_offset }
    }

    /// Resolves a special ListOffsets timestamp: −1 latest visible, −2 earliest, −4 earliest local, −5 latest tiered,
    /// −6 earliest pending upload (KIP-1023). Returns `None` for any value that needs a search of the log.
    pub(crate) fn special_offset(&self, timestamp: i64, read_committed: bool) -> Option<ListedOffset> {
        let log = self.log.borrow();
        let offset = match timestamp {
            -1 => self.visible_end(read_committed),
            -2 => self.visible_start(&log),
            -4 if self.is_internal => self.visible_start(&log),
            -4 => log.earliest_offset().max(log.log_start_offset()),
            -5 if log.tiers().has_remote_records() => log.remote().end - 1,
            -6 if log.is_tiered() => log.earliest_offset().max(log.remote().end),
            -5 | -6 => -1,
            _ => return None,
        };
        let leader_epoch = match timestamp {
            -5 | -6 if offset < 0 => -1,
            -5 => log.remote().end_epoch,
            -1 => self.epoch_if_readable().unwrap_or(-1),
            _ => log.leader_epochs().epoch_of(offset).unwrap_or(-1),
        };
        Some(ListedOffset { error: ErrorCode::None, timestamp: -1, offset, leader_epoch })
    }
}
