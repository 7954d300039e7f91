//! Slows the readers of a backlog while producers keep the disk busy.
//!
//! A bound on the bytes in flight does not protect producers by itself: back-to-back reads still take half of a disk's
//! bandwidth, and a follower's disk must write all that is read. Each sequential read is therefore followed by a pause
//! that is a multiple of the time that a read takes. The multiple grows with the share of the disk's
//! bandwidth that the core's writes take, so light writes or a fast disk slow the reader little or not at all.
//!
//! Invariant: a reader pauses only while it advances at least [`MIN_SPEED`] times as fast as its log grows. Pacing
//! thus cannot keep a reader from catching up.

use std::cell::Cell;
use std::time::Duration;

use crate::io::Instant;

/// The speed below which a reader is not paced, as a multiple of the growth of its log.
const MIN_SPEED: i64 = 2;
/// The pause grows by the time of one read for each such share of the read bandwidth that the writes take.
const WRITE_SHARE_PER_STEP: f64 = 0.02;
const MAX_STEPS: u32 = 10;
/// The longest delay of one read.
const MAX_DELAY: Duration = Duration::from_millis(200);

/// Schedules one core's sequential reads from one data directory.
#[derive(Default)]
pub(super) struct ReadPacer {
    /// A moving average of the duration of a read.
    read_time: Cell<Duration>,
    /// A moving average of the size of a read.
    read_bytes: Cell<usize>,
    next_start: Cell<Instant>,
}

impl ReadPacer {
    pub(super) fn record(&self, bytes: usize, read_time: Duration) {
        self.read_bytes.update(|average| (7 * average + bytes) / 8);
        self.read_time.update(|average| (7 * average + read_time.min(MAX_DELAY)) / 8);
    }

    /// Schedules a read, and returns how long it must wait. `write_rate` is in bytes per second.
    pub(super) fn delay(&self, now: Instant, write_rate: u64) -> Duration {
        let delay = self.next_start.get().since(now).min(MAX_DELAY);
        let write_share = write_rate as f64 * self.read_time.get().as_secs_f64() / self.read_bytes.get().max(1) as f64;
        let steps = ((write_share / WRITE_SHARE_PER_STEP) as u32).min(MAX_STEPS);
        self.next_start.set(now + delay + self.read_time.get() * steps);
        delay
    }
}

/// Compares a sequential reader's progress with the growth of its log.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    /// The end of the log at the reader's last read.
    log_end: i64,
    /// The offset that the reader would have reached at the minimum speed.
    due_offset: i64,
}

impl Progress {
    pub(super) fn new(offset: i64, log_end: i64) -> Progress {
        Progress { log_end, due_offset: offset }
    }

    /// Records a read at `offset`. Returns true if the reader is fast enough to pause.
    pub(super) fn may_pause(&mut self, offset: i64, log_end: i64) -> bool {
        let due_offset = self.due_offset.saturating_add((log_end - self.log_end).max(0).saturating_mul(MIN_SPEED));
        *self = Progress::new(due_offset.max(offset), log_end);
        due_offset <= offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the records that a reader gets in 10 s, if a read of 100 records and 1 MiB takes 1 ms.
    fn records_read(write_rate: u64, appended_per_ms: i64) -> i64 {
        let (pacer, mut progress, read_time) = (ReadPacer::default(), Progress::new(0, 0), Duration::from_millis(1));
        let (mut elapsed, mut offset) = (Duration::ZERO, 0);
        while elapsed.as_secs() < 10 {
            if progress.may_pause(offset, elapsed.as_millis() as i64 * appended_per_ms) {
                elapsed += pacer.delay(Instant::default() + elapsed, write_rate);
            }
            pacer.record(1 << 20, read_time);
            elapsed += read_time;
            offset += 100;
        }
        offset
    }

    #[test]
    fn readers_yield_to_writes_but_still_catch_up() {
        assert_eq!(records_read(10 << 20, 0), 1_000_000, "light writes must not slow the reader");
        assert!((100_000..102_000).contains(&records_read(300 << 20, 0)));
        assert!((590_000..800_000).contains(&records_read(300 << 20, 30)), "the log grew by 300,000 records");
    }
}
