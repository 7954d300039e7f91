//! Time- and size-based retention: computes the log start offset that a topic's settings require.
//!
//! Follows Kafka's rules (`UnifiedLog.deleteOldSegments`): whole segments are deleted, oldest first, while they are too
//! old or the log would still reach its size limit without them. Batches that are so far only in the write-ahead
//! journal count as one final segment.
//!
//! By default, age is measured from the time the broker received a record, so a record with a future timestamp does not
//! live forever. The record's timestamp is used if it is later but not in the future, because the broker's clock may
//! have been behind. A segment's receive time never counts as earlier than its predecessor's.
//!
//! A follower that copies records late dates them back by the age that its leader reports, so the receive time is that
//! of the first leader on every replica.
//!
//! Invariant: only durable records are deleted. This module deletes nothing itself; the caller writes the new start
//! offset to the journal.

use std::ops::Range;

use wire::record::batch::batches;

use crate::log::partition::Log;
use crate::log::partition::config::Retention;
use crate::log::segment::Segment;

/// A part of a log that retention deletes as a whole: one segment, or all batches not yet written to a segment.
pub struct RetentionUnit {
    /// The size of the batches.
    pub bytes: u64,
    /// When the newest record was received, in milliseconds since the Unix epoch.
    pub received_ms: i64,
    /// The largest record timestamp, in milliseconds.
    pub max_timestamp: i64,
    /// One past the last offset.
    pub end_offset: i64,
}

impl RetentionUnit {
    /// Returns the age of the newest record at `now_ms`, in milliseconds. `by_record_time` selects whether age is
    /// primarily measured from the record's timestamp, or from when the broker received it.
    fn age_ms(&self, now_ms: i64, by_record_time: bool) -> i64 {
        let newest_ms = match by_record_time {
            true if self.max_timestamp >= 0 => self.max_timestamp,
            false if self.max_timestamp <= now_ms => self.received_ms.max(self.max_timestamp),
            _ => self.received_ms,
        };
        now_ms.saturating_sub(newest_ms)
    }
}

impl Retention {
    /// Returns true if the limits allow deleting `oldest`, the first part of a log of `log_bytes`. If `now_ms` is
    /// `None`, only the size limit applies.
    pub fn allows_deleting(self, oldest: &RetentionUnit, log_bytes: u64, now_ms: Option<i64>) -> bool {
        let is_old = self.ms >= 0 && now_ms.is_some_and(|now_ms| oldest.age_ms(now_ms, self.by_record_time) > self.ms);
        is_old || u64::try_from(self.bytes).is_ok_and(|bytes| log_bytes.saturating_sub(oldest.bytes) >= bytes)
    }
}

/// Returns the offset to which this replica may advance its local start by itself, if that is higher. A tiered log
/// only evicts uploaded segments, and follows the deletions that its leader has committed (TS10, TS12).
pub(crate) fn next_local_start(log: &mut Log, now_ms: Option<i64>) -> Option<i64> {
    let own = match log.config().tiering {
        Some(tiering) => start_offset_for(log, tiering.local_retention, log.tiers().evictable_end(), now_ms),
        None => retention_start_offset(log, now_ms),
    };
    let replaced_end = log.remote().replaced_end.min(log.tiers().evictable_end());
    own.max(as_later_start(log, log.remote().start.max(replaced_end)))
}

/// Returns the segments that are due for upload at `now_ms`, newest first. They are sealed, and the newest has passed
/// the topic's copy lag or is expedited. Only an expedited segment may reach beyond `Tiers::uploadable_end`, where its
/// object must end (TS8).
pub(crate) fn uploadable_segments(log: &Log, now_ms: i64) -> impl Iterator<Item = &Segment> {
    let copy_lag = log.config().tiering.filter(|tiering| !tiering.is_copy_disabled).map(|it| it.copy_lag);
    let (start, end) = (log.tiers().upload_start(), if copy_lag.is_some() { log.tiers().uploadable_end() } else { 0 });
    let mut bytes = log.undrained_bytes() as u64;
    let waiting = log.segments().iter().rev().take_while(move |it| copy_lag.is_some() && it.end_offset > start);
    waiting.skip_while(move |segment| {
        bytes += segment.size;
        let Segment { size, max_timestamp, end_offset, received_s, .. } = **segment;
        let unit = RetentionUnit { bytes: size, received_ms: i64::from(received_s) * 1000, max_timestamp, end_offset };
        let is_expedited = segment.base_offset < log.expedited_end;
        let has_passed = |lag: Retention| is_expedited || lag.allows_deleting(&unit, bytes, Some(now_ms));
        // A full follower may have to evict the first part of the segment before the rest can be committed.
        let is_part_needed = segment.base_offset.max(start) < end.min(log.expedited_end);
        !(segment.sealed && (end_offset <= end || is_part_needed) && copy_lag.is_some_and(has_passed))
    })
}

/// Returns the new log start offset that retention requires, or `None` if nothing is due for deletion. If `now_ms`
/// is `None`, only the size limit applies.
pub(crate) fn retention_start_offset(log: &mut Log, now_ms: Option<i64>) -> Option<i64> {
    start_offset_for(log, log.config().retention, i64::MAX, now_ms)
}

/// Like [`retention_start_offset`], for the limits `retention` and only for segments that end by `max_start`.
fn start_offset_for(log: &mut Log, retention: Retention, max_start: i64, now_ms: Option<i64>) -> Option<i64> {
    if (retention.ms < 0 && retention.bytes < 0) || log.durable_end_offset() == log.log_start_offset() {
        return None;
    }
    now_ms.into_iter().for_each(|now_ms| clamp_receive_times(log, now_ms));
    let is_deletable =
        |part: &RetentionUnit, left: u64| part.end_offset <= max_start && retention.allows_deleting(part, left, now_ms);
    let (mut left, mut start, mut newest_ms) = (log.size_bytes(), log.log_start_offset(), 0);
    for segment in log.segments().iter() {
        let received_ms = match segment.received_s {
            // The receive time is unknown.
            0 => i64::MAX,
            received_s => i64::from(received_s) * 1000,
        };
        newest_ms = received_ms.max(newest_ms);
        let (bytes, max_timestamp, end_offset) = (segment.size, segment.max_timestamp, segment.end_offset);
        let part = RetentionUnit { bytes, received_ms: newest_ms, max_timestamp, end_offset };
        if segment.size > 0 && !is_deletable(&part, left) {
            return as_later_start(log, start);
        }
        left -= part.bytes;
        // An empty segment only marks where the log continues, and must not advance the start offset.
        start = if segment.size > 0 { start.max(part.end_offset) } else { start };
    }
    if let Some(part) = undrained_part(log, newest_ms).filter(|part| is_deletable(part, left)) {
        start = part.end_offset;
    }
    as_later_start(log, start)
}

/// Returns how old the durable records in `offsets` are at least at `now_ms`, in milliseconds, or 0 if that is
/// unknown. A record counts as no older than its segment, so a follower that continues from this age does not
/// expire the record before this log would.
pub(crate) fn min_age_ms(log: &Log, offsets: Range<i64>, now_ms: i64) -> u64 {
    let first = log.segments().partition_point(|segment| segment.end_offset <= offsets.start);
    let segments = log.segments()[first..].iter().filter(|segment| segment.size > 0);
    let segments = segments.map(|segment| (segment.end_offset, segment.received_s, segment.max_timestamp));
    let chunks = log.undrained_chunks_from(offsets.start).map(|chunk| {
        let max_timestamp = batches(&chunk.bytes).flatten().map(|batch| batch.max_timestamp()).max();
        (chunk.end_offset, chunk.received_s, max_timestamp.unwrap_or(-1))
    });
    let mut age_ms = i64::MAX;
    for (end_offset, received_s, max_timestamp) in segments.chain(chunks) {
        let received_ms = if received_s == 0 { now_ms } else { i64::from(received_s) * 1000 };
        let part = RetentionUnit { bytes: 0, received_ms, max_timestamp, end_offset };
        age_ms = age_ms.min(part.age_ms(now_ms, false));
        if end_offset >= offsets.end || age_ms <= 0 {
            return u64::try_from(age_ms).unwrap_or(0);
        }
    }
    0
}

/// Returns the proposed log start offset `start`, capped at the end of the committed records. Returns `None` if
/// that would not advance the log start offset.
fn as_later_start(log: &Log, start: i64) -> Option<i64> {
    Some(start.min(log.committed_end())).filter(|start| *start > log.log_start_offset())
}

/// Returns true if batches have waited too long to be drained, that is, copied from the write-ahead journal to a
/// segment. The oldest waiting batch must be older than `segment.ms`, and one of these must apply:
///
/// - The topic is compacted. Compaction works only on segments.
/// - That batch is past its retention time. Until it is in a segment, it cannot be deleted separately from newer
///   batches.
pub(crate) fn is_drain_overdue(log: &Log, now_s: u32) -> bool {
    let Some(oldest) = log.undrained_chunks().next() else { return false };
    let age_ms = i64::from(now_s.saturating_sub(oldest.received_s)) * 1000;
    let is_overdue = (0..age_ms).contains(&log.config().retention.ms) && log.pending_start_offset() < oldest.end_offset;
    age_ms > log.config().segment_ms && (log.is_compacted() || is_overdue) && !log.is_broken() && !log.is_deleted()
}

/// Summarizes the undrained batches, those not yet written to a segment, so that retention can treat them as the
/// log's last segment. Returns `None` if there are none.
///
/// `newest_ms` is the latest receive time of the real segments. The result never counts as older than that.
fn undrained_part(log: &Log, newest_ms: i64) -> Option<RetentionUnit> {
    let chunks = || log.undrained_chunks();
    let received_ms = chunks().map(|chunk| i64::from(chunk.received_s) * 1000).max()?;
    let batches = chunks().flat_map(|chunk| batches(&chunk.bytes)).flatten();
    let max_timestamp = batches.map(|batch| batch.max_timestamp()).max()?;
    let (bytes, end_offset) = (log.undrained_bytes() as u64, log.durable_end_offset());
    Some(RetentionUnit { bytes, received_ms: received_ms.max(newest_ms), max_timestamp, end_offset })
}

/// Lowers any receive time that lies in the future to `now_ms`, because it came from a wrong clock. Retention
/// measures the age of records from the time the broker received them.
fn clamp_receive_times(log: &mut Log, now_ms: i64) {
    let now_s = engine_runtime::io::ceil_seconds(now_ms);
    log.change_ages(|received_s| received_s.min(now_s));
}

impl Log {
    /// Asks the next drain to seal the active segment of a tiered log if its records are due for upload, because the
    /// newest is older than the local retention or the oldest is older than `segment.ms` (TS9). Returns true if so.
    pub(crate) fn request_roll_if_old(&mut self, now_ms: i64) -> bool {
        let Some(tiering) = self.config().tiering.filter(|tiering| !tiering.is_copy_disabled) else { return false };
        let active = self.segments().last().filter(|segment| !segment.sealed && segment.size > 0);
        let age_ms = |received_s: u32| now_ms - i64::from(received_s) * 1000;
        let newest = self.undrained_chunks().last().map(|chunk| chunk.received_s).or(active.map(|it| it.received_s));
        let oldest = active.map(|it| (now_ms - it.first_timestamp).max(age_ms(it.received_s)));
        let oldest = oldest.or(self.undrained_chunks().next().map(|chunk| age_ms(chunk.received_s)));
        let is_idle = newest.is_some_and(|received_s| (0..age_ms(received_s)).contains(&tiering.local_retention.ms));
        // Old record timestamps alone would seal a busy log at every check.
        let is_old = oldest > Some(self.config().segment_ms) && newest.is_some_and(|received_s| age_ms(received_s) > 0);
        self.is_roll_requested |= (is_idle || is_old) && !self.is_broken();
        self.is_roll_requested
    }

    /// Corrects the records' stored receive times after the wall clock turned out to be `by_s` seconds behind.
    /// Otherwise retention would delete the records too early.
    ///
    /// Adds `by_s` to every receive time at or after `since_s`, the clock's first wrong reading.
    pub(crate) fn correct_receive_times(&mut self, since_s: u32, by_s: u32) {
        self.change_ages(|received_s| received_s.saturating_add(if received_s >= since_s { by_s } else { 0 }));
    }
}

#[cfg(test)]
mod tests {
    use wire::protocol::Uuid;

    use super::*;
    use crate::log::PartitionId;
    use crate::log::partition::config::{LogConfig, TieringConfig};
    use crate::log::recovery::log_checkpoint::LogCheckpoint;

    const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };

    /// Builds a log with one segment of ten records and 100 bytes for each receive time (in seconds). The last is
    /// unsealed.
    fn log(received: &[u32], retention: Retention) -> Log {
        let segment = |(index, received_s): (usize, &u32)| {
            let base_offset = index as i64 * 10;
            let (end_offset, sealed) = (base_offset + 10, index + 1 < received.len());
            let max_timestamp = 5_000;
            Segment {
                size: 100,
                end_offset,
                received_s: *received_s,
                max_timestamp,
                sealed,
                ..Segment::new(base_offset)
            }
        };
        let segments: Vec<_> = received.iter().enumerate().map(segment).collect();
        let drained_end_offset = segments.len() as i64 * 10;
        let record = LogCheckpoint { segments, drained_end_offset, ..LogCheckpoint::new(ID) };
        Log::restore(record, "t", "/t-0".into(), LogConfig { retention, ..LogConfig::default() })
    }

    #[test]
    fn deletes_segments_by_age() {
        let rules = Retention { ms: 10_000, ..Retention::UNLIMITED };
        let mut log = log(&[10, 20, 30], rules);
        assert_eq!(retention_start_offset(&mut log, None), None, "nothing expires without a current time");
        assert_eq!(retention_start_offset(&mut log, Some(30_000)), Some(10));
        assert_eq!(retention_start_offset(&mut log, Some(30_001)), Some(20));
        assert_eq!(retention_start_offset(&mut log, Some(40_001)), Some(30), "the unsealed segment expires too");
        log.configure(LogConfig { retention: Retention { by_record_time: true, ..rules }, ..LogConfig::default() });
        assert_eq!(
            retention_start_offset(&mut log, Some(15_001)),
            Some(30),
            "all record timestamps are past retention"
        );
        log.configure(LogConfig { retention: Retention::UNLIMITED, ..LogConfig::default() });
        assert_eq!(retention_start_offset(&mut log, Some(i64::MAX)), None);
    }

    #[test]
    fn replicated_records_have_the_age_of_their_newest_segment() {
        let mut log = log(&[10, 20, 0, 30], Retention::UNLIMITED);
        let ages = [0..10, 5..11, 10..20, 15..25, 30..40, 30..41].map(|offsets| min_age_ms(&log, offsets, 100_000));
        assert_eq!(ages, [90_000, 80_000, 80_000, 0, 70_000, 0]);
        assert_eq!(min_age_ms(&log, 30..40, 25_000), 0, "the receive time is in the future");
        log.segments_mut()[0].max_timestamp = 60_000;
        assert_eq!(min_age_ms(&log, 0..5, 100_000), 40_000, "a later timestamp overrides the receive time");
    }

    #[test]
    fn deletes_segments_by_size() {
        for (bytes, start) in
            [(0, Some(30)), (1, Some(20)), (100, Some(20)), (101, Some(10)), (200, Some(10)), (201, None)]
        {
            let mut log = log(&[10, 20, 30], Retention { bytes, ..Retention::UNLIMITED });
            assert_eq!(retention_start_offset(&mut log, None), start, "retention.bytes={bytes} on a log of 300 bytes");
        }
    }

    #[test]
    fn upload_waits_for_either_copy_lag() {
        for (ms, bytes, now_ms, end) in [
            (-1, 0, 0, 30),
            (10_000, -1, 20_000, 0),
            (10_000, -1, 20_001, 10),
            (10_000, -1, 99_000, 30),
            (-1, 200, 99_000, 20),
            (-1, 201, 99_000, 10),
            (10_000, 300, 30_001, 20),
            (-1, -1, 99_000, 0),
        ] {
            let mut log = log(&[10, 20, 30, 40], Retention::UNLIMITED);
            let copy_lag = Retention { ms, bytes, by_record_time: false };
            let tiering = TieringConfig { local_retention: Retention::UNLIMITED, copy_lag, is_copy_disabled: false };
            log.configure(LogConfig { tiering: Some(tiering), ..LogConfig::default() });
            let due: Vec<i64> = uploadable_segments(&log, now_ms).map(|segment| segment.end_offset).collect();
            assert_eq!(
                due,
                Vec::from_iter([30, 20, 10].into_iter().filter(|it| *it <= end)),
                "{copy_lag:?} at {now_ms}"
            );
        }
    }

    #[test]
    fn future_receive_time_is_clamped_to_now() {
        let mut log = log(&[4_000_000_000, 20], Retention { ms: 10_000, ..Retention::UNLIMITED });
        assert_eq!(retention_start_offset(&mut log, Some(30_000)), None);
        assert!(log.is_dirty(), "the clamped time must be checkpointed");
        assert_eq!(retention_start_offset(&mut log, Some(40_001)), Some(20));
    }

    #[test]
    fn clock_correction_does_not_expire_recent_segments() {
        let mut log = log(&[900, 1_000, 100, 110], Retention { ms: 10_000, ..Retention::UNLIMITED });
        // The clock has been 900 seconds behind since it read 100. The first two segments predate that.
        assert_eq!(retention_start_offset(&mut log, Some(110_000)), None);
        log.correct_receive_times(100, 900);
        assert_eq!(retention_start_offset(&mut log, Some(1_010_000)), None);
        assert_eq!(retention_start_offset(&mut log, Some(1_020_001)), Some(40));
    }

    /// After a restart, the broker no longer knows that the clock was behind when the later segments were received.
    #[test]
    fn segment_is_never_older_than_its_predecessor() {
        let mut log = log(&[1_000, 100, 110], Retention { ms: 10_000, ..Retention::UNLIMITED });
        assert_eq!(retention_start_offset(&mut log, Some(1_010_000)), None);
        assert_eq!(retention_start_offset(&mut log, Some(1_010_001)), Some(30));
    }

    #[test]
    fn later_record_timestamp_overrides_receive_time() {
        let mut log = log(&[10], Retention { ms: 10_000, ..Retention::UNLIMITED });
        log.segments_mut()[0].max_timestamp = 1_000_000;
        assert_eq!(retention_start_offset(&mut log, Some(1_010_000)), None);
        assert_eq!(retention_start_offset(&mut log, Some(1_010_001)), Some(10));
        // A future timestamp is ignored.
        log.segments_mut()[0].max_timestamp = i64::MAX;
        assert_eq!(retention_start_offset(&mut log, Some(20_000)), None);
        assert_eq!(retention_start_offset(&mut log, Some(20_001)), Some(10));
    }

    /// Regression test: a full disk rejected a segment's first batch, and retention then deleted the lost offsets
    /// before that segment.
    #[test]
    fn empty_segment_does_not_advance_start() {
        let mut log = log(&[20], Retention { ms: 10_000, ..Retention::UNLIMITED });
        log.segments_mut()[0] = Segment::new(4);
        assert_eq!(retention_start_offset(&mut log, None), None);
        assert_eq!(retention_start_offset(&mut log, Some(1_000_000)), None);
    }

    #[test]
    fn segment_of_unknown_age_is_kept() {
        let mut log = log(&[0, 20], Retention { ms: 10_000, ..Retention::UNLIMITED });
        assert_eq!(retention_start_offset(&mut log, Some(1_000_000)), None);
    }

    #[test]
    fn dropping_all_segments_keeps_end_offset() {
        let mut log = log(&[10, 20], Retention { bytes: 0, ..Retention::UNLIMITED });
        assert_eq!((log.drop_old_segments(), log.needs_housekeeping()), (None, false));
        log.apply_start_offset(20);
        assert!(log.needs_housekeeping());
        assert_eq!(log.drop_old_segments(), Some(200));
        assert!(log.segments().is_empty() && !log.needs_housekeeping());
        assert_eq!(
            (log.log_start_offset(), log.log_end_offset(), retention_start_offset(&mut log, None)),
            (20, 20, None)
        );
    }
}
