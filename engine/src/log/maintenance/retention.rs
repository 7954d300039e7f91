//! Time- and size-based retention: computes the log start offset that a topic's settings require.
//!
//! Follows Kafka's rules (`UnifiedLog.deleteOldSegments`): whole segments are deleted, oldest first, while they are too
//! old or the log would still reach its size limit without them. Undrained batches count as one final segment.
//!
//! By default, age is measured from the time of receipt, so a record with a future timestamp does not live forever. The
//! record's timestamp is used if it is later but not in the future, because the broker's clock may have been behind. A
//! segment's receive time never counts as earlier than its predecessor's.
//!
//! Invariant: only durable records are deleted. This module deletes nothing itself; the caller writes the new start
//! offset to the journal.

use std::io;

use crate::io::{Io, OpenMode};
use crate::log::partition::config::Retention;
use crate::log::partition::{Log, SharedLog, directory};
use crate::log::segment::Segment;
use crate::record::batch::batches;

/// A part of a log that retention deletes as a whole: one segment, or all undrained batches.
struct Part {
    bytes: u64,
    /// When the newest record was received, in milliseconds since the Unix epoch.
    received_ms: i64,
    /// The largest record timestamp, in milliseconds.
    max_timestamp: i64,
    end_offset: i64,
}

impl Part {
    /// Returns the age of the newest record at `now_ms`, in milliseconds.
    fn age_ms(&self, now_ms: i64, by_record_time: bool) -> i64 {
        let newest_ms = match by_record_time {
            true if self.max_timestamp >= 0 => self.max_timestamp,
            false if self.max_timestamp <= now_ms => self.received_ms.max(self.max_timestamp),
            _ => self.received_ms,
        };
        now_ms.saturating_sub(newest_ms)
    }
}

impl Log {
    /// Returns the new log start offset that retention requires, or `None` if nothing is due for deletion. If `now_ms`
    /// is `None`, only the size limit applies.
    pub(crate) fn start_to_keep(&mut self, now_ms: Option<i64>) -> Option<i64> {
        let Retention { ms, bytes, by_record_time } = self.config().retention;
        if (ms < 0 && bytes < 0) || self.durable_end_offset() == self.log_start_offset() {
            return None;
        }
        now_ms.into_iter().for_each(|now_ms| self.bound_ages(now_ms));
        let goes = |part: &Part, left: u64| {
            let is_old = ms >= 0 && now_ms.is_some_and(|now_ms| part.age_ms(now_ms, by_record_time) > ms);
            is_old || u64::try_from(bytes).is_ok_and(|bytes| left - part.bytes >= bytes)
        };
        let (mut left, mut start, mut newest_ms) = (self.size_bytes(), self.log_start_offset(), 0);
        for segment in self.segments().iter() {
            let received_ms = match segment.received_s {
                // The receive time is unknown; see [`backfill_receive_times`].
                0 => i64::MAX,
                received_s => i64::from(received_s) * 1000,
            };
            newest_ms = received_ms.max(newest_ms);
            let (bytes, max_timestamp, end_offset) = (segment.size, segment.max_timestamp, segment.end_offset);
            let part = Part { bytes, received_ms: newest_ms, max_timestamp, end_offset };
            if segment.size > 0 && !goes(&part, left) {
                return self.as_later_start(start);
            }
            left -= part.bytes;
            // An empty segment only marks where the log continues, and must not advance the start offset.
            start = if segment.size > 0 { start.max(part.end_offset) } else { start };
        }
        if let Some(part) = self.undrained_part(newest_ms).filter(|part| goes(part, left)) {
            start = part.end_offset;
        }
        self.as_later_start(start)
    }

    /// Caps `start` at the committed end, and returns it if it is above the current log start offset.
    fn as_later_start(&self, start: i64) -> Option<i64> {
        Some(start.min(self.committed_end())).filter(|start| *start > self.log_start_offset())
    }

    /// Returns true if the oldest undrained batch is older than `segment.ms` and is holding up compaction or retention.
    ///
    /// Compaction works only on segments. Retention treats all undrained batches as one unit, whose age each new record
    /// resets.
    pub(crate) fn is_late_for_segment(&self, now_s: u32) -> bool {
        let Some(oldest) = self.undrained_chunks().next() else { return false };
        let age_ms = i64::from(now_s.saturating_sub(oldest.received_s)) * 1000;
        let is_overdue = (0..age_ms).contains(&self.config().retention.ms) && self.start_to_be() < oldest.end_offset;
        age_ms > self.config().segment_ms
            && (self.is_compacted() || is_overdue)
            && !self.is_broken()
            && !self.is_deleted()
    }

    /// Returns the undrained batches as one retention unit with a receive time of at least `newest_ms`, or `None` if
    /// there are none.
    fn undrained_part(&self, newest_ms: i64) -> Option<Part> {
        let chunks = || self.undrained_chunks();
        let received_ms = chunks().map(|chunk| i64::from(chunk.received_s) * 1000).max()?;
        let batches = chunks().flat_map(|chunk| batches(&chunk.bytes)).flatten();
        let max_timestamp = batches.map(|batch| batch.max_timestamp()).max()?;
        let (bytes, end_offset) = (self.undrained_bytes() as u64, self.durable_end_offset());
        Some(Part { bytes, received_ms: received_ms.max(newest_ms), max_timestamp, end_offset })
    }

    /// Clamps receive times to `now_ms`. Later values come from a clock that was wrong.
    fn bound_ages(&mut self, now_ms: i64) {
        let now_s = crate::io::seconds(now_ms);
        self.change_ages(|received_s| received_s.min(now_s));
    }

    /// Corrects receive times after the clock was found to have been `by_s` seconds behind since it read `since_s`.
    /// Shifts all times from `since_s` onwards, including those that were clamped because they seemed to be in the
    /// future.
    pub(crate) fn correct_ages(&mut self, since_s: u32, by_s: u32) {
        self.change_ages(|received_s| received_s.saturating_add(if received_s >= since_s { by_s } else { 0 }));
    }

    fn without_age(&self) -> Vec<Segment> {
        self.segments().iter().copied().filter(|segment| segment.received_s == 0 && segment.size > 0).collect()
    }
}

/// Sets the receive time of segments from older checkpoint versions, which did not store it, to their file's
/// modification time. The log is changed only at the end, so that the caller can then queue it for the next checkpoint.
///
/// # Errors
/// If a file's modification time cannot be read.
pub(crate) async fn learn_ages(io: &Io, log: &SharedLog) -> io::Result<()> {
    let without_age = log.borrow().without_age();
    if without_age.is_empty() {
        return Ok(());
    }
    directory::check(io, log).await?;
    let dir = log.borrow().dir().to_owned();
    let (mut ages, mut result) = (Vec::new(), Ok(()));
    for segment in without_age {
        let asked = async { io.open(&segment.log_path(&dir), OpenMode::Read).await?.modified_s().await };
        match asked.await {
            Ok(received_s) => ages.push((segment.base_offset, received_s)),
            Err(error) => result = Err(error),
        }
    }
    ages.into_iter().for_each(|(base_offset, received_s)| log.borrow_mut().note_age(base_offset, received_s));
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::PartitionId;
    use crate::log::partition::config::LogConfig;
    use crate::log::recovery::log_checkpoint::LogRecord;
    use crate::protocol::Uuid;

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
        let record = LogRecord { segments, drained_end_offset, ..LogRecord::new(ID) };
        Log::restore(record, "/t-0".into(), LogConfig { retention, ..LogConfig::default() })
    }

    #[test]
    fn whole_segments_go_when_they_are_too_old() {
        let rules = Retention { ms: 10_000, ..Retention::ALL };
        let mut log = log(&[10, 20, 30], rules);
        assert_eq!(log.start_to_keep(None), None, "nothing expires without a current time");
        assert_eq!(log.start_to_keep(Some(30_000)), Some(10));
        assert_eq!(log.start_to_keep(Some(30_001)), Some(20));
        assert_eq!(log.start_to_keep(Some(40_001)), Some(30), "the unsealed segment expires too");
        log.configure(LogConfig { retention: Retention { by_record_time: true, ..rules }, ..LogConfig::default() });
        assert_eq!(log.start_to_keep(Some(15_001)), Some(30), "all record timestamps are past retention");
        log.configure(LogConfig { retention: Retention::ALL, ..LogConfig::default() });
        assert_eq!(log.start_to_keep(Some(i64::MAX)), None);
    }

    #[test]
    fn whole_segments_go_when_enough_is_left_without_them() {
        for (bytes, start) in
            [(0, Some(30)), (1, Some(20)), (100, Some(20)), (101, Some(10)), (200, Some(10)), (201, None)]
        {
            let mut log = log(&[10, 20, 30], Retention { bytes, ..Retention::ALL });
            assert_eq!(log.start_to_keep(None), start, "retention.bytes={bytes} on a log of 300 bytes");
        }
    }

    #[test]
    fn what_a_wrong_clock_has_put_into_the_future_grows_old_from_now_on() {
        let mut log = log(&[4_000_000_000, 20], Retention { ms: 10_000, ..Retention::ALL });
        assert_eq!(log.start_to_keep(Some(30_000)), None);
        assert!(log.is_dirty(), "the clamped time must be checkpointed");
        assert_eq!(log.start_to_keep(Some(40_001)), Some(20));
    }

    #[test]
    fn what_came_while_the_clock_was_behind_is_not_old_when_it_is_right_again() {
        let mut log = log(&[900, 1_000, 100, 110], Retention { ms: 10_000, ..Retention::ALL });
        // The clock has been 900 seconds behind since it read 100. The first two segments predate that.
        assert_eq!(log.start_to_keep(Some(110_000)), None);
        log.correct_ages(100, 900);
        assert_eq!(log.start_to_keep(Some(1_010_000)), None);
        assert_eq!(log.start_to_keep(Some(1_020_001)), Some(40));
    }

    /// After a restart, the broker no longer knows that the clock was behind when the later segments were received.
    #[test]
    fn nothing_is_older_than_what_came_before_it() {
        let mut log = log(&[1_000, 100, 110], Retention { ms: 10_000, ..Retention::ALL });
        assert_eq!(log.start_to_keep(Some(1_010_000)), None);
        assert_eq!(log.start_to_keep(Some(1_010_001)), Some(30));
    }

    #[test]
    fn a_start_that_knows_of_no_wrong_clock_keeps_what_says_itself_that_it_is_young() {
        let mut log = log(&[10], Retention { ms: 10_000, ..Retention::ALL });
        log.segments_mut()[0].max_timestamp = 1_000_000;
        assert_eq!(log.start_to_keep(Some(1_010_000)), None);
        assert_eq!(log.start_to_keep(Some(1_010_001)), Some(10));
        // A future timestamp is ignored.
        log.segments_mut()[0].max_timestamp = i64::MAX;
        assert_eq!(log.start_to_keep(Some(20_000)), None);
        assert_eq!(log.start_to_keep(Some(20_001)), Some(10));
    }

    /// Regression test: a full disk rejected a segment's first batch, and retention then deleted the lost offsets
    /// before that segment.
    #[test]
    fn an_empty_segment_gives_nothing_up() {
        let mut log = log(&[20], Retention { ms: 10_000, ..Retention::ALL });
        log.segments_mut()[0] = Segment::new(4);
        assert_eq!(log.start_to_keep(None), None);
        assert_eq!(log.start_to_keep(Some(1_000_000)), None);
    }

    #[test]
    fn what_nobody_knows_the_age_of_stays() {
        let mut log = log(&[0, 20], Retention { ms: 10_000, ..Retention::ALL });
        assert_eq!(log.start_to_keep(Some(1_000_000)), None);
    }

    #[test]
    fn a_log_forgets_its_last_segment_too_and_goes_on_where_it_ended() {
        let mut log = log(&[10, 20], Retention { bytes: 0, ..Retention::ALL });
        assert_eq!((log.forget_old_segments(), log.needs_housekeeping()), (None, false));
        log.start_at(20);
        assert!(log.needs_housekeeping());
        assert_eq!(log.forget_old_segments(), Some(200));
        assert!(log.segments().is_empty() && !log.needs_housekeeping());
        assert_eq!((log.log_start_offset(), log.log_end_offset(), log.start_to_keep(None)), (20, 20, None));
    }
}
