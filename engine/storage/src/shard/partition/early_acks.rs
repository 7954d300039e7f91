//! Acknowledges the batches of a relaxed partition before they are flushed.
//!
//! With `acks=all`, a batch needs the receipts of the followers (relaxed E2). Every batch must also lie within the
//! *window*, which limits what a crash can lose. A batch outside the window waits until the flushes have moved the
//! window, so a slow disk slows the producers down. The batches of a busy partition also wait while all relaxed
//! partitions of the journal's device together exceed its budget of unflushed bytes.

use std::collections::VecDeque;
use std::time::Duration;

use engine_runtime::io::{Instant, Io};

use super::Partition;
use super::replica_state::view;
use crate::log::journal::device::Device;

/// The window is closed while an unflushed record is older than this. With a shorter time, fewer logs could collect
/// enough bytes to bypass the journal. From 250 ms, a saturated follower would get no trial.
pub(in crate::shard) const WINDOW_TIME: Duration = Duration::from_millis(200);
/// The most bytes between the flushed end of a partition and the end of an acknowledged batch.
const WINDOW_BYTES: usize = 4 << 20;
/// A partition with fewer unflushed bytes never waits for the device's budget.
const QUIET_BYTES: usize = 64 << 10;
/// A [`Span`] covers at most about one part in this many of the window. The window can close that much too early.
const SPANS_PER_WINDOW: u32 = 16;

/// Consecutive batches in the window.
#[derive(Debug, Clone, Copy)]
struct Span {
    /// The end offset of the last batch.
    end: i64,
    bytes: usize,
    /// When the first batch was appended.
    since: Instant,
}

/// The sizes and ages of a partition's batches above the high watermark.
#[derive(Debug)]
struct Window {
    /// The offset of the first span. The records below it are committed, too old, or of unknown age.
    start: i64,
    spans: VecDeque<Span>,
}

impl Window {
    /// Adds a batch that ends at the offset `end`. Forgets the spans that are too old, which bounds their number even
    /// if the high watermark stops.
    fn add(&mut self, now: Instant, end: i64, bytes: usize) {
        self.remove_while(|span| now.since(span.since) >= WINDOW_TIME);
        let has_space = |last: &&mut Span| {
            last.bytes + bytes <= WINDOW_BYTES / SPANS_PER_WINDOW as usize
                && now.since(last.since) < WINDOW_TIME / SPANS_PER_WINDOW
        };
        match self.spans.back_mut().filter(has_space) {
            Some(last) => *last = Span { end, bytes: last.bytes + bytes, ..*last },
            None => self.spans.push_back(Span { end, bytes, since: now }),
        }
    }

    fn remove_while(&mut self, is_removed: impl Fn(&Span) -> bool) {
        while let Some(span) = self.spans.pop_front_if(|span| is_removed(span)) {
            self.start = span.end;
        }
    }

    fn unflushed(&self, flushed_end: i64) -> impl Iterator<Item = &Span> {
        self.spans.range(self.spans.partition_point(|span| span.end <= flushed_end)..)
    }

    /// Returns the bytes above `flushed_end`, or 0 if they are too old. A stalled log must not use up the budget.
    fn moving_bytes(&self, now: Instant, flushed_end: i64) -> usize {
        let is_moving = |span: &&Span| flushed_end >= self.start && now.since(span.since) < WINDOW_TIME;
        self.unflushed(flushed_end).take_while(is_moving).map(|span| span.bytes).sum()
    }

    /// Returns the offset up to which batches may be acknowledged, if the records below `flushed_end` are safe.
    fn end(&self, now: Instant, flushed_end: i64) -> i64 {
        if planted!(WindowIgnored) {
            return i64::MAX;
        }
        let mut bytes = 0;
        let within = self.unflushed(flushed_end).take_while(|span| {
            bytes += span.bytes;
            flushed_end >= self.start && now.since(span.since) < WINDOW_TIME && bytes <= WINDOW_BYTES
        });
        within.fold(flushed_end, |_, span| span.end)
    }
}

/// The window of a relaxed partition's leader, and what it has acknowledged above the high watermark.
pub(super) struct EarlyAcks {
    io: Io,
    device: Device,
    window: Window,
    /// The end offset of the last batch that was acknowledged early.
    acknowledged_end: i64,
    /// The same, without the batches with `acks=1` on a partition with followers. Their producers cannot expect to read
    /// them at once.
    promised_end: i64,
    /// This partition's part of the gauge `acknowledged_not_durable`.
    counted_records: i64,
    /// This partition's part of the device's unflushed bytes.
    counted_bytes: usize,
}

impl EarlyAcks {
    pub(super) fn acknowledged_end(&self) -> i64 {
        self.acknowledged_end
    }

    fn count(&mut self, records: i64) {
        self.io.stats().acknowledged_not_durable.add(records - std::mem::replace(&mut self.counted_records, records));
    }

    fn count_bytes(&mut self, bytes: usize) {
        self.device.add_unflushed(bytes as isize - std::mem::replace(&mut self.counted_bytes, bytes) as isize);
    }
}

impl Drop for EarlyAcks {
    fn drop(&mut self) {
        self.count(0);
        self.count_bytes(0);
    }
}

impl Partition {
    /// Returns true if the partition may acknowledge batches before their flush.
    pub(in crate::shard) fn is_relaxed(&self) -> bool {
        self.log.borrow().config().is_relaxed
    }

    /// Adds the batch of `bytes` that was just appended at the offset `start`, if the partition is relaxed. Ignores the
    /// retry of a stored batch, after which the log still ends at `start`.
    #[inline]
    pub(in crate::shard) fn add_to_window(&mut self, io: &Io, device: &Device, start: i64, bytes: usize) {
        let end = self.log.borrow().log_end_offset();
        if !self.is_relaxed() || end == start {
            return;
        }
        let early_acks = self.role.early_acks.get_or_insert_with(|| {
            let window = Window { start, spans: VecDeque::new() };
            Box::new(EarlyAcks {
                io: io.clone(),
                device: device.clone(),
                window,
                acknowledged_end: 0,
                promised_end: 0,
                counted_records: 0,
                counted_bytes: 0,
            })
        });
        early_acks.window.add(io.coarse_now(), end, bytes);
    }

    /// Acknowledges the waiting batches that need no flush. Call it after a new waiter, a receipt and a flush.
    #[inline]
    pub(in crate::shard) fn acknowledge_early(&mut self) {
        let Some(early_acks) = &mut self.role.early_acks else { return };
        let log = self.log.borrow();
        let high_watermark = log.committed_end();
        early_acks.window.remove_while(|span| span.end <= high_watermark);
        if early_acks.window.spans.is_empty() && early_acks.window.start <= high_watermark {
            self.role.early_acks = None;
            return;
        }
        let now = early_acks.io.coarse_now();
        // Only the sweep of a watched partition notices that its log has stalled.
        let is_watched = self.role.waiters.is_watched();
        let bytes = if is_watched { early_acks.window.moving_bytes(now, log.durable_end_offset()) } else { 0 };
        early_acks.count_bytes(bytes);
        if log.config().is_relaxed && (bytes < QUIET_BYTES || !early_acks.device.is_over_budget()) {
            let replica = self.replicated.as_ref().map(|it| it.replica());
            let received_end = || replica.map_or(i64::MAX, |it| it.acknowledged_end(view(&log)));
            let window = &early_acks.window;
            let of_all =
                self.role.waiters.committed.succeed_early(|| window.end(now, high_watermark).min(received_end()));
            // A stopped high watermark does not stall `acks=1`, as on a flushed topic.
            let of_one = self.role.waiters.flushed.succeed_early(|| window.end(now, log.durable_end_offset()));
            let acknowledged = of_all.max(of_one);
            let promised = if replica.is_some_and(|it| it.has_followers()) { of_all } else { acknowledged };
            early_acks.acknowledged_end = early_acks.acknowledged_end.max(acknowledged.unwrap_or(0));
            early_acks.promised_end = early_acks.promised_end.max(promised.unwrap_or(0));
        }
        early_acks.count((early_acks.acknowledged_end - high_watermark).max(0));
    }

    /// Like [`CommitWaiters::expire`](super::waiters::CommitWaiters::expire), but the periodic calls also continue while
    /// the partition counts against the device's budget.
    pub(in crate::shard) fn sweep_waiters(&mut self, now: Instant) -> bool {
        self.acknowledge_early();
        if self.role.early_acks.as_ref().is_some_and(|it| it.counted_bytes > 0) {
            self.role.waiters.watch();
        }
        self.role.waiters.expire(now)
    }

    /// Returns the end offset of the acknowledged records that their producers expect to be visible, if the high
    /// watermark has yet to reach it.
    pub(in crate::shard) fn promised_end(&self) -> Option<i64> {
        self.role.early_acks.as_ref().map(|it| it.promised_end).filter(|end| *end > self.committed_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::default() + Duration::from_millis(ms)
    }

    /// Returns a window that has got a batch of one record and `bytes` in each of the first `count` milliseconds.
    fn window(count: u64, bytes: usize) -> Window {
        let mut window = Window { start: 0, spans: VecDeque::new() };
        (0..count).for_each(|ms| window.add(at(ms), ms as i64 + 1, bytes));
        window
    }

    #[test]
    fn an_old_unflushed_record_closes_the_window_until_its_flush() {
        let window = window(150, 100);
        assert_eq!(window.end(at(199), 0), 150);
        assert_eq!(window.end(at(200), 0), 0);
        assert_eq!(window.end(at(230), 20), 20);
        assert_eq!(window.end(at(230), 50), 150);
    }

    #[test]
    fn the_window_ends_at_its_size() {
        assert_eq!([0, 3, 8].map(|flushed_end| window(10, 1 << 20).end(at(10), flushed_end)), [4, 7, 10]);
        assert_eq!(window(1, WINDOW_BYTES + 1).end(at(0), 0), 0);
    }

    #[test]
    fn records_of_unknown_age_close_the_window() {
        let mut window = Window { start: 7, spans: VecDeque::new() };
        window.add(at(0), 9, 100);
        assert_eq!([6, 7].map(|flushed_end| window.end(at(0), flushed_end)), [6, 9]);
    }

    #[test]
    fn a_stopped_high_watermark_does_not_make_the_window_grow() {
        let window = window(60_000, 100);
        assert!(window.spans.len() <= SPANS_PER_WINDOW as usize + 1);
        assert_eq!([0, 59_990].map(|flushed_end| window.end(at(60_000), flushed_end)), [0, 60_000]);
    }
}
