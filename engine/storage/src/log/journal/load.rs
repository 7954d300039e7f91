//! Measures a core's durable writes. The results pace group commit and the reads of backlogs.

use std::time::Duration;

use engine_runtime::io::Instant;

/// The minimum period over which the write rate is averaged.
const WINDOW: Duration = Duration::from_millis(100);

/// Recent statistics of a core's durable writes, to its journal and directly to segments.
#[derive(Default)]
pub(super) struct WriteLoad {
    window_start: Instant,
    /// The summed sizes of the writes that completed since `window_start`.
    bytes: u64,
    /// The write rate during the last complete window.
    bytes_per_second: u64,
    /// A moving average of that rate over about a second.
    pub average_rate: u64,
    /// A moving average of the duration of one journal write.
    pub write_time: Duration,
}

impl WriteLoad {
    /// Returns the recent write rate in bytes per second.
    pub(super) fn bytes_per_second(&self, now: Instant) -> u64 {
        // Only a write ends a window.
        if now.since(self.window_start) > 2 * WINDOW { 0 } else { self.bytes_per_second }
    }

    /// Records a write of `bytes` that completed at `ended`.
    pub(super) fn record(&mut self, ended: Instant, bytes: usize) {
        let window = ended.since(self.window_start);
        self.bytes += bytes as u64;
        if window >= WINDOW {
            self.bytes_per_second = (std::mem::take(&mut self.bytes) as f64 / window.as_secs_f64()) as u64;
            self.average_rate = if window > 10 * WINDOW {
                self.bytes_per_second
            } else {
                (7 * self.average_rate + self.bytes_per_second) / 8
            };
            self.window_start = ended;
        }
    }
}
