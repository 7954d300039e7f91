//! Computes the age of a record and its distance from deletion, for consumer lag. Does no I/O.

use std::ops::Range;

use engine_runtime::memory::Loan;

use super::Log;
use crate::log::producers::cache::ProducerMemory;
use crate::log::recovery::append_times::{AppendTimes, TimeSpan};

/// The time since a record was appended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecordAge {
    pub ms: u64,
    /// True if the error may exceed both two seconds and 5 %.
    pub is_estimate: bool,
}

/// Returns the age at `now_ms` of the durable record at `offset`. A record that is older than the index of append
/// times gets a lower bound: the age of the next record with a known time.
pub(crate) fn record_age(log: &Log, offset: i64, now_ms: i64) -> RecordAge {
    let times = log.append_times.times();
    if let Some(span) = times.find(offset) {
        return RecordAge { ms: span.age_ms(now_ms), is_estimate: !span.is_accurate(now_ms) };
    }
    let segments = &log.segments()[log.segments().partition_point(|segment| segment.end_offset <= offset)..];
    let of_segment = segments.iter().map(|segment| segment.received_s).find(|received_s| *received_s > 0);
    let of_index = times.within(offset..i64::MAX).first().map(|span| span.first_s);
    let later_ms = of_segment.into_iter().chain(of_index).min().map_or(now_ms, |second| i64::from(second) * 1000);
    RecordAge { ms: u64::try_from(now_ms - later_ms).unwrap_or(0), is_estimate: true }
}

/// Returns the latest time, on this broker's clock, at which the record at `offset` may have been appended. The unit is
/// seconds since the Unix epoch. A record that is older than the index of append times gets the time of a later one.
pub(crate) fn latest_append_s(log: &Log, offset: i64) -> Option<u32> {
    log.append_times.times().within(offset..i64::MAX).first().map(|span| span.last_s)
}

/// Returns the first offset that may have been appended at or after `time_ms`, or the high watermark.
pub(crate) fn first_offset_since(log: &Log, time_ms: i64) -> i64 {
    let found = log.append_times.times().first_offset_since(time_ms);
    found.unwrap_or_else(|| log.earliest_offset()).min(log.committed_end())
}

/// Returns the offset from which every offset holds a record, and not a marker, a gap or an aborted record.
pub(crate) fn plain_records_start(log: &Log) -> i64 {
    log.append_times.times().markers_end.max(log.bounds.holes)
}

/// Returns how near the record at `offset`, which is `age_ms` old, is to deletion by `retention.ms` or
/// `retention.bytes`. At 1, the record is past a limit. The size limit of a tiered topic is ignored.
pub(crate) fn retention_ratio(log: &Log, offset: i64, age_ms: u64) -> f64 {
    let retention = log.config.retention;
    let ratio = |used: u64, limit: i64| if limit < 0 { 0.0 } else { used as f64 / limit.max(1) as f64 };
    let by_time = ratio(age_ms, retention.ms);
    if retention.bytes < 0 || log.is_tiered() || offset >= log.drained_end_offset {
        return by_time;
    }
    // A segment is deleted when the later ones reach the limit.
    let later = log.segments().iter().rev().take_while(|segment| segment.base_offset > offset);
    let later_bytes = later.map(|segment| segment.size).sum::<u64>() + log.undrained_bytes() as u64;
    by_time.max(ratio(later_bytes, retention.bytes))
}

impl Log {
    /// Charges the index of append times to `lag`, and the producer state to `producers`. A restart forgets the order in
    /// which the producers were used, so the append times tell which of them have been idle at `now_ms`.
    pub(crate) fn count_memory_in(&mut self, lag: Loan, producers: &ProducerMemory, now_ms: i64) {
        let since_ms = now_ms.saturating_sub(producers.retry_window().as_millis() as i64).max(0);
        let recent_offset = self.append_times.times().first_offset_since(since_ms).unwrap_or(0);
        self.producers().count_in(producers, recent_offset);
        self.append_times.count_in(lag);
    }

    /// Returns the append times of the records below `offset`.
    pub(in crate::log) fn append_times_before(&self, offset: i64) -> AppendTimes {
        self.append_times.times().before(offset)
    }

    /// Returns the append times that a follower needs with `offsets`. A follower that starts at the first local record
    /// also gets the times of the remote tier.
    pub(crate) fn append_times_for_follower(&self, offsets: Range<i64>) -> &[TimeSpan] {
        let start = if offsets.start <= self.log_start_offset() { 0 } else { offsets.start };
        self.append_times.times().within(start..offsets.end)
    }

    /// Takes over the leader's append times for the batches that have just been appended with the receive time
    /// `received_s`. Returns true if the journal's entries would date them wrongly, so that a checkpoint is needed.
    pub(crate) fn adopt_append_times(&mut self, spans: &[TimeSpan], received_s: u32) -> bool {
        self.append_times.adopt(spans, self.log_end_offset());
        spans.first().is_some_and(|span| span.first_s.saturating_add(1) < received_s)
    }

    /// Makes the next checkpoint include this log. The caller must add the log to the list of dirty logs.
    pub(crate) fn mark_changed(&mut self) {
        self.dirty = true;
    }
}
