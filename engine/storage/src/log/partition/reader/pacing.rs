//! Slows the readers of a backlog while producers keep the disk busy.
//!
//! A bound on the bytes in flight does not protect producers by itself: back-to-back reads still take half of a disk's
//! bandwidth, and a follower's disk must write all that is read. Each sequential read is therefore followed by a pause
//! that is a multiple of the time that a read takes. The multiple grows with the share of the disk's
//! bandwidth that the core's writes take, so light writes or a fast disk slow the reader little or not at all.
//!
//! Readers that share a disk read still cost the CPU time of sending it. A second schedule therefore gives every
//! sequential read a turn, whether or not it uses the disk. Equal turns also keep the readers of one backlog together.
//!
//! Invariant: a reader pauses only while it advances at least [`MIN_SPEED`] times as fast as its log grows. Pacing
//! thus cannot keep a reader from catching up.

use std::cell::Cell;
use std::time::Duration;

use engine_runtime::io::Instant;

/// The speed below which a reader is not paced, as a multiple of the growth of its log.
const MIN_SPEED: i64 = 2;
/// The pause grows by the time of one read for each such share of the read bandwidth that the writes take.
const WRITE_SHARE_PER_STEP: f64 = 0.02;
const MAX_STEPS: u32 = 10;
/// The time assumed for sending one MiB of records.
const SEND_TIME_PER_MIB: Duration = Duration::from_micros(500);
/// The longest delay of one read.
const MAX_DELAY: Duration = Duration::from_millis(200);
/// The longest wait for a turn to send. Many more readers than disk reads can be waiting.
const MAX_SEND_DELAY: Duration = Duration::from_millis(800);

/// Schedules one core's sequential reads from one data directory.
#[derive(Default)]
pub(super) struct ReadPacer {
    /// A moving average of the duration of a read.
    read_time: Cell<Duration>,
    /// A moving average of the size of a read.
    read_bytes: Cell<usize>,
    next_start: Cell<Instant>,
    next_send: Cell<Instant>,
}

impl ReadPacer {
    pub(super) fn record(&self, bytes: usize, read_time: Duration) {
        self.read_bytes.update(|average| (7 * average + bytes) / 8);
        self.read_time.update(|average| (7 * average + read_time.min(MAX_DELAY)) / 8);
    }

    /// Schedules a read, and returns how long it must wait. `write_rate` is in bytes per second.
    pub(super) fn delay(&self, now: Instant, write_rate: u64) -> Duration {
        self.schedule(&self.next_start, now, MAX_DELAY, self.read_time.get(), write_rate)
    }

    /// Like [`ReadPacer::delay`], for sending up to `max_bytes` from the disk or from the read cache.
    pub(super) fn send_delay(&self, now: Instant, max_bytes: usize, write_rate: u64) -> Duration {
        let mib = max_bytes.min(self.read_bytes.get()) as f64 / f64::from(1 << 20);
        self.schedule(&self.next_send, now, MAX_SEND_DELAY, SEND_TIME_PER_MIB.mul_f64(mib), write_rate)
    }

    fn schedule(
        &self,
        next: &Cell<Instant>,
        now: Instant,
        max_delay: Duration,
        time: Duration,
        write_rate: u64,
    ) -> Duration {
        let delay = next.get().since(now).min(max_delay);
        let write_share = write_rate as f64 * self.read_time.get().as_secs_f64() / self.read_bytes.get().max(1) as f64;
        let steps = ((write_share / WRITE_SHARE_PER_STEP) as u32).min(MAX_STEPS);
        next.set(now + delay + time * steps);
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
    fn readers_of_cached_pieces_take_turns_only_while_producers_are_busy() {
        for (write_rate, pause_ms) in [(0, 0), (300 << 20, 5)] {
            let pacer = ReadPacer::default();
            (0..200).for_each(|_| pacer.record(1 << 20, Duration::from_millis(1)));
            let delays = [(); 3].map(|()| pacer.send_delay(Instant::default(), 1 << 20, write_rate));
            assert_eq!(delays.map(|delay| (delay.as_secs_f64() * 1e3).round() as u64), [0, pause_ms, 2 * pause_ms]);
        }
    }

    #[test]
    fn readers_yield_to_writes_but_still_catch_up() {
        assert_eq!(records_read(10 << 20, 0), 1_000_000, "light writes must not slow the reader");
        assert!((100_000..102_000).contains(&records_read(300 << 20, 0)));
        assert!((590_000..800_000).contains(&records_read(300 << 20, 30)), "the log grew by 300,000 records");
    }
}
