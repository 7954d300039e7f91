//! Measures a core's durable writes. The results pace group commit and decide when batches bypass the journal.

use std::time::Duration;

use crate::io::Instant;

/// The minimum period over which the number of writes in flight is averaged.
const WINDOW: Duration = Duration::from_millis(100);

/// Recent statistics of a core's durable writes, to its journal and directly to segments.
#[derive(Default)]
pub(super) struct WriteLoad {
    window_start: Instant,
    /// The summed durations of the writes that completed since `window_start`.
    busy: Duration,
    /// The summed sizes of the same writes.
    bytes: u64,
    /// The average number of writes in flight during the last complete window, in hundredths.
    pub percent: u32,
    /// The write rate during the last complete window.
    bytes_per_second: u64,
    /// A moving average of the duration of one write.
    pub write_time: Duration,
}

impl WriteLoad {
    /// Returns the recent write rate in bytes per second.
    pub(super) fn bytes_per_second(&self, now: Instant) -> u64 {
        // Only a write ends a window.
        if now.since(self.window_start) > 2 * WINDOW { 0 } else { self.bytes_per_second }
    }

    /// Records a write that was in flight from `began` to `ended`.
    pub(super) fn record(&mut self, began: Instant, ended: Instant, bytes: usize) {
        let (duration, window) = (ended.since(began), ended.since(self.window_start));
        self.write_time = (7 * self.write_time + duration) / 8;
        self.busy += duration;
        self.bytes += bytes as u64;
        if window >= WINDOW {
            self.percent = u32::try_from(100 * self.busy.as_micros() / window.as_micros()).unwrap_or(u32::MAX);
            self.bytes_per_second = (std::mem::take(&mut self.bytes) as f64 / window.as_secs_f64()) as u64;
            (self.window_start, self.busy) = (ended, Duration::ZERO);
        }
    }
}
