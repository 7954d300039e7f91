//! A sparse index of the times at which a log's records were appended. Consumer lag in seconds is computed from it.
//!
//! The index is a list of *spans*. A span covers consecutive offsets, and holds the first and the last second in which
//! one of them was appended. Each second with an append starts a span. When the list is full, neighbours are merged as
//! long as the result lasts at most a fourteenth of its age. The middle of a span is therefore within 3.6 % of the age
//! of each of its records, and the length of the list grows with the logarithm of the log's age.
//!
//! Invariant: the spans' offsets increase strictly, and are below the end of the index. Their times need not increase,
//! because a clock can go backwards.

use std::ops::Range;

use bytes::{Buf, BufMut};
use engine_runtime::memory::Loan;

/// A span may last for its age divided by this number.
const AGE_DIVISOR: u64 = 14;
/// The number of spans that are part of a partition's fixed memory overhead.
const FREE_SPANS: usize = 4;
/// The most spans of one log. A log that receives records in every second of ten years needs about 400.
const MAX_SPANS: usize = 512;

/// The append times of the offsets from `offset` up to the next span. Times are seconds since the Unix epoch, rounded
/// up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeSpan {
    pub offset: i64,
    pub first_s: u32,
    pub last_s: u32,
}

impl TimeSpan {
    fn seconds(self) -> u64 {
        u64::from(self.last_s - self.first_s) + 1
    }

    /// Returns the time from the middle of the span until `now_ms`, in milliseconds.
    pub(crate) fn age_ms(self, now_ms: i64) -> u64 {
        let middle_ms = (i64::from(self.first_s) + i64::from(self.last_s) - 1) * 500;
        u64::try_from(now_ms.saturating_sub(middle_ms)).unwrap_or(0)
    }

    /// Returns true if [`TimeSpan::age_ms`] is within two seconds or 5 % of the age of each record of the span.
    pub(crate) fn is_accurate(self, now_ms: i64) -> bool {
        let error_ms = self.seconds() * 500;
        error_ms <= (self.age_ms(now_ms).saturating_sub(error_ms) / 20).max(2_000)
    }
}

/// The contents of an index, as a checkpoint stores them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppendTimes {
    spans: Vec<TimeSpan>,
    /// One past the last offset of the last span.
    end: i64,
    /// No transaction marker is at or above this offset, and so no record of an aborted transaction either.
    pub markers_end: i64,
}

impl AppendTimes {
    pub(crate) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the span that covers `offset`, or `None` if the record is older than the index.
    pub(crate) fn find(&self, offset: i64) -> Option<TimeSpan> {
        Some(self.spans[self.spans.partition_point(|span| span.offset <= offset).checked_sub(1)?])
    }

    /// Returns the spans that cover any of `offsets`.
    pub(crate) fn within(&self, offsets: Range<i64>) -> &[TimeSpan] {
        let from = self.spans.partition_point(|span| span.offset <= offsets.start).saturating_sub(1);
        let to = self.spans.partition_point(|span| span.offset < offsets.end);
        &self.spans[from..to.max(from)]
    }

    /// Returns the first offset that may have been appended at or after `time_ms`, or the end of the index. Returns
    /// `None` if that offset may be older than the index.
    pub(crate) fn first_offset_since(&self, time_ms: i64) -> Option<i64> {
        let older = self.spans.iter().take_while(|span| i64::from(span.last_s) * 1000 < time_ms).count();
        (older > 0).then(|| self.spans.get(older).map_or(self.end, |span| span.offset))
    }

    /// Returns the part of the index below `offset`.
    pub(crate) fn before(&self, offset: i64) -> AppendTimes {
        let mut times = AppendTimes { markers_end: self.markers_end.min(offset), ..self.clone() };
        times.truncate(offset);
        times
    }

    /// Widens spans from a clock whose offset is unknown, so that each ends no earlier than its records did on this
    /// broker's clock. Only differences between the times are certain, and the newest record may be from just now.
    /// `date_back` returns this broker's time for an age in milliseconds.
    pub(in crate::log) fn allow_for_unknown_clock(&mut self, date_back: impl Fn(u64) -> u32) {
        // A time is rounded up.
        let newest_s = self.spans.last().map_or(0, |span| span.last_s.saturating_sub(1));
        for span in &mut self.spans {
            span.last_s = date_back(u64::from(newest_s.saturating_sub(span.last_s)) * 1000);
            span.first_s = span.first_s.min(span.last_s);
        }
    }

    /// Returns true if this can be the index of a log that ends at `end`.
    pub(in crate::log) fn is_plausible_below(&self, end: i64) -> bool {
        self.spans.len() <= MAX_SPANS
            && self.spans.first().is_none_or(|span| span.offset >= 0)
            && [self.end, self.markers_end].iter().all(|offset| (0..=end).contains(offset))
    }

    /// Forgets the offsets from `end` on.
    pub(crate) fn truncate(&mut self, end: i64) {
        if end < self.end {
            self.spans.truncate(self.spans.partition_point(|span| span.offset < end));
            self.end = end;
        }
    }

    /// Merges neighbours into spans that last at most `slack` times as long as their age at `now_s` allows.
    fn merge(&mut self, now_s: u32, slack: u64) {
        self.spans.dedup_by(|next, span| {
            let (first_s, last_s) = (span.first_s.min(next.first_s), span.last_s.max(next.last_s));
            let merged = TimeSpan { first_s, last_s, ..*span };
            let age_s = u64::from(now_s.saturating_sub(last_s)) + 1;
            let fits = merged.seconds() <= (age_s.saturating_mul(slack) / AGE_DIVISOR).max(1);
            if fits {
                *span = merged;
            }
            fits
        });
    }

    pub(in crate::log) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.end);
        out.put_i64_le(self.markers_end);
        out.put_u32_le(self.spans.len() as u32);
        for span in &self.spans {
            out.put_i64_le(span.offset);
            out.put_u32_le(span.first_s);
            out.put_u32_le(span.last_s);
        }
    }

    /// Returns `None` if the data is malformed.
    pub(in crate::log) fn decode(bytes: &mut &[u8]) -> Option<AppendTimes> {
        AppendTimes::decode_unchecked(bytes).filter(AppendTimes::is_plausible)
    }

    /// Like [`AppendTimes::decode`], but also returns an index that is not plausible.
    pub(super) fn decode_unchecked(bytes: &mut &[u8]) -> Option<AppendTimes> {
        let (end, markers_end) = (bytes.try_get_i64_le().ok()?, bytes.try_get_i64_le().ok()?);
        let count = bytes.try_get_u32_le().ok()?;
        let span = |_| {
            let offset = bytes.try_get_i64_le().ok()?;
            let (first_s, last_s) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u32_le().ok()?);
            Some(TimeSpan { offset, first_s, last_s })
        };
        let spans: Vec<TimeSpan> = (0..count).map(span).collect::<Option<_>>()?;
        Some(AppendTimes { spans, end, markers_end })
    }

    /// Returns true if the spans are in order, and none is empty.
    pub(super) fn is_plausible(&self) -> bool {
        self.spans.iter().all(|span| span.first_s <= span.last_s && span.offset < self.end)
            && self.spans.is_sorted_by(|span, next| span.offset < next.offset)
    }
}

/// A log's append times, kept within the memory that the core can spare. Without enough memory, spans become longer.
#[derive(Default)]
pub(crate) struct AppendTimeIndex {
    times: AppendTimes,
    /// `None` until the log belongs to a shard.
    memory: Option<Loan>,
}

impl AppendTimeIndex {
    pub(crate) fn new(times: AppendTimes) -> AppendTimeIndex {
        AppendTimeIndex { times, memory: None }
    }

    pub(crate) fn times(&self) -> &AppendTimes {
        &self.times
    }

    /// Charges the index to `memory` from now on.
    pub(crate) fn count_in(&mut self, memory: Loan) {
        self.memory = Some(memory);
        if !self.try_set_capacity(self.times.spans.len()) {
            self.coarsen(self.times.spans.last().map_or(0, |span| span.last_s), FREE_SPANS);
            self.try_set_capacity(FREE_SPANS);
        }
    }

    /// Records that the offsets from `span.offset` up to `end` were appended in the span's time. Offsets that the index
    /// already covers keep their times.
    pub(crate) fn record(&mut self, span: TimeSpan, end: i64) {
        assert!(span.first_s <= span.last_s, "a span of append times must not end before it begins");
        let span = TimeSpan { offset: span.offset.max(self.times.end), ..span };
        if span.offset >= end {
            return;
        }
        self.times.end = end;
        if self.times.spans.last().is_some_and(|last| last.first_s <= span.first_s && span.last_s <= last.last_s) {
            return;
        }
        if self.times.spans.len() == self.times.spans.capacity() {
            self.free_capacity(span.last_s);
        }
        self.times.spans.push(span);
    }

    /// Records a leader's `spans` for the offsets below `end`. The first span also covers any earlier offsets that the
    /// index is missing: they were new when the leader sent them, and are not durable yet.
    pub(crate) fn adopt(&mut self, spans: &[TimeSpan], end: i64) {
        for (index, span) in spans.iter().enumerate() {
            let continues = index == 0 && !self.times.is_empty();
            let offset = if continues { self.times.end } else { span.offset };
            self.record(TimeSpan { offset, ..*span }, spans.get(index + 1).map_or(end, |next| next.offset.min(end)));
        }
    }

    /// Replaces the contents with `times`, for a log that restarts at offset `start`.
    pub(crate) fn reset(&mut self, times: &AppendTimes, start: i64) {
        self.truncate(0);
        self.adopt(&times.spans, times.end.min(start));
        // Without an index, any earlier record may be a marker.
        self.times.markers_end = if times.is_empty() { start } else { times.markers_end };
    }

    pub(crate) fn record_marker(&mut self, offset: i64) {
        self.times.markers_end = self.times.markers_end.max(offset + 1);
    }

    /// Forgets the offsets from `end` on.
    pub(crate) fn truncate(&mut self, end: i64) {
        self.times.truncate(end);
    }

    /// Forgets the spans that end by `start`, and releases their memory.
    pub(crate) fn forget_before(&mut self, start: i64) {
        let spans = &mut self.times.spans;
        let covering = spans.partition_point(|span| span.offset <= start).saturating_sub(1);
        spans.drain(..if start < self.times.end { covering } else { spans.len() });
        if spans.len() < spans.capacity() / 2 {
            self.try_set_capacity(self.times.spans.len());
        }
    }

    /// Replaces each time with `change` of it. Returns true if any time changed.
    pub(crate) fn map_times(&mut self, change: impl Fn(u32) -> u32) -> bool {
        let mut is_changed = false;
        for span in &mut self.times.spans {
            let (first_s, last_s) = (change(span.first_s), change(span.last_s));
            is_changed |= (first_s, last_s) != (span.first_s, span.last_s);
            (span.first_s, span.last_s) = (first_s.min(last_s), last_s);
        }
        is_changed
    }

    /// Makes an eighth of the list free, so that the cost of merging is spread over many spans.
    #[cold]
    fn free_capacity(&mut self, now_s: u32) {
        self.times.merge(now_s, 1);
        let capacity = self.times.spans.capacity();
        let max_len = capacity.saturating_sub(capacity / 8 + 1);
        let larger = (capacity + capacity / 4 + FREE_SPANS).min(MAX_SPANS);
        let is_full = self.times.spans.len() > max_len || capacity < FREE_SPANS;
        let larger = if capacity < FREE_SPANS { FREE_SPANS } else { larger };
        if is_full && !(larger > capacity && self.try_set_capacity(larger)) {
            self.coarsen(now_s, max_len);
        }
    }

    /// Merges spans, at the cost of accuracy, until at most `max_len` spans are left.
    fn coarsen(&mut self, now_s: u32, max_len: usize) {
        let mut slack = 1;
        while self.times.spans.len() > max_len.max(1) {
            slack += slack / 2 + 1;
            self.times.merge(now_s, slack);
        }
    }

    /// Returns false if the memory is not available.
    fn try_set_capacity(&mut self, capacity: usize) -> bool {
        let bytes = capacity.saturating_sub(FREE_SPANS) * size_of::<TimeSpan>();
        let is_granted = self.memory.as_mut().is_none_or(|memory| memory.try_resize(bytes));
        if is_granted {
            let spans = &mut self.times.spans;
            spans.shrink_to(capacity);
            spans.reserve_exact(capacity - spans.len());
        }
        is_granted
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::limits::MIN_MEMORY_PER_CORE;
    use engine_runtime::memory::{Class, MemoryBudget, SpareMemory};

    use super::*;

    const START_S: u32 = 1_700_000_000;

    fn append(index: &mut AppendTimeIndex, offset: i64, second: u32) {
        index.record(TimeSpan { offset, first_s: second, last_s: second }, offset + 1);
    }

    /// Asserts that the index dates offset `n` correctly, given that it was appended in the second `seconds[n]`.
    fn assert_accurate(index: &AppendTimeIndex, seconds: &[u32]) {
        let now_ms = i64::from(seconds[seconds.len() - 1]) * 1000;
        for (offset, second) in seconds.iter().enumerate() {
            let span = index.times().find(offset as i64).expect("every offset is covered");
            assert!(span.is_accurate(now_ms), "{span:?}");
            for truth_ms in [0, 999].map(|early_ms| (now_ms - i64::from(*second) * 1000 + early_ms) as u64) {
                assert!(span.age_ms(now_ms).abs_diff(truth_ms) <= (truth_ms / 20).max(2_000), "{offset}: {span:?}");
            }
        }
    }

    #[test]
    fn a_busy_week_needs_few_spans_and_stays_accurate() {
        let (mut index, mut seconds) = (AppendTimeIndex::default(), Vec::new());
        for second in START_S..START_S + 7 * 86_400 {
            append(&mut index, seconds.len() as i64, second);
            seconds.push(second);
            if seconds.len().is_power_of_two() {
                assert_accurate(&index, &seconds);
            }
        }
        assert!(index.times.spans.capacity() <= 330, "{}", index.times.spans.capacity());
    }

    #[test]
    fn bursts_between_long_pauses_stay_accurate() {
        let (mut index, mut seconds, mut now_s) = (AppendTimeIndex::default(), Vec::new(), START_S);
        for offset in 0..3_000u32 {
            now_s += if offset % 97 == 0 { offset * offset % 50_000 } else { offset % 3 };
            append(&mut index, offset.into(), now_s);
            seconds.push(now_s);
            if offset % 50 == 0 {
                assert_accurate(&index, &seconds);
            }
        }
    }

    #[test]
    fn memory_is_charged_and_a_shortage_costs_only_accuracy() {
        for (memory_bytes, is_accurate) in [(MIN_MEMORY_PER_CORE, true), (0, false)] {
            let (budget, mut index) = (MemoryBudget::new(memory_bytes), AppendTimeIndex::default());
            index.count_in(SpareMemory::new(&budget, Class::Lag).empty_loan());
            (0..1_000).for_each(|offset| append(&mut index, offset.into(), START_S + offset));
            assert_eq!(budget.used(Class::Lag), (index.times.spans.capacity() - FREE_SPANS) * size_of::<TimeSpan>());
            let span = index.times().find(500).expect("every offset is covered");
            assert!((span.first_s..=span.last_s).contains(&(START_S + 500)));
            assert_eq!(span.is_accurate(i64::from(START_S + 1_000) * 1000), is_accurate);
            index.forget_before(1_000);
            assert_eq!((budget.used(Class::Lag), index.times.spans.capacity()), (0, 0));
        }
    }

    #[test]
    fn a_clock_that_runs_backwards_does_not_grow_the_index() {
        let mut index = AppendTimeIndex::default();
        (0..5_000).for_each(|offset| append(&mut index, offset.into(), START_S - offset));
        assert!(index.times.spans.capacity() <= MAX_SPANS);
    }

    #[test]
    fn offsets_keep_their_times_until_they_are_truncated() {
        let second_of = |index: &AppendTimeIndex, offset| index.times().find(offset).map(|span| span.first_s);
        let mut index = AppendTimeIndex::default();
        let spans = [(10, 100), (20, 200), (30, 300)].map(|(offset, s)| TimeSpan { offset, first_s: s, last_s: s });
        index.adopt(&spans, 25);
        append(&mut index, 22, 900);
        assert_eq!([9, 10, 22].map(|offset| second_of(&index, offset)), [None, Some(100), Some(200)]);
        index.truncate(15);
        append(&mut index, 15, 900);
        assert_eq!([14, 15].map(|offset| second_of(&index, offset)), [Some(100), Some(900)]);

        let mut bytes = Vec::new();
        index.times().encode(&mut bytes);
        assert_eq!(AppendTimes::decode(&mut &bytes[..]).as_ref(), Some(index.times()));
        assert_eq!(AppendTimes::decode(&mut &bytes[..bytes.len() - 1]), None);
    }
}
