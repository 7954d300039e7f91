//! Throttles compaction to `log.cleaner.io.max.bytes.per.second` and gives producers priority.
//!
//! The task scheduler limits compaction's CPU time, but two kinds of contention remain:
//!
//! - Disk bandwidth. Compaction pauses after each read or write during which producers wrote to the journal. The pause
//!   is proportional to the time that the I/O took, and so grows with the disk queue.
//! - The kernel threads that complete journal writes on the same CPU. To let them run, compaction then processes its
//!   next batches in small portions, with a pause after each.
//!
//! Compaction does not pause while compacted logs grow faster than it cleans them, because they would fill the disk.

use std::io;
use std::time::Duration;

use crate::io::{Instant, Io, RateLimiter};

/// How often a throttled pass checks whether the rate limit has changed.
const RATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Ratio of pause time to the preceding work time. While producers are writing, compaction gets one eighth of the time.
const PAUSE_TO_WORK_RATIO: u32 = 7;
/// The longest that compaction pauses at a time to give producers priority.
///
/// A pause is proportional to the duration of the preceding work. It needs a cap because that duration may include
/// waiting for a checkpoint or a stalled disk.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// Bytes of batches that compaction processes before it may pause to give producers priority: about 0.2 ms of work with
/// small records.
const STEP_BYTES: usize = 48 << 10;
/// Bytes of I/O that compaction must do to keep up with one byte appended to a compacted log. At the default dirty
/// ratio, it reads and writes about four bytes per new byte. The value is twice that, to allow for logs that take
/// several passes.
const OWED_PER_BYTE: u64 = 8;

/// The current values that decide how a compaction pass is throttled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThrottleInputs {
    /// Limit on compaction reads plus writes, in bytes per second.
    pub max_bytes_per_second: f64,
    /// Total bytes written to the core's journal so far.
    pub journal_bytes: u64,
    /// Total bytes appended to the core's compacted logs so far.
    pub dirtied_bytes: u64,
    /// True if the pass must stop, because the log no longer needs it or the shard is shutting down.
    pub is_cancelled: bool,
}

/// Rate-limits one compaction pass, and pauses it while producers use the disk.
pub(super) struct Throttle<'a> {
    io: &'a Io,
    traffic: &'a dyn Fn() -> ThrottleInputs,
    /// Counts the bytes read and written since the configured rate last changed.
    limiter: RateLimiter,
    /// The compaction I/O rate that `limiter` enforces, kept to detect a configuration change. 0 before the first read
    /// or write.
    bytes_per_second: f64,
    /// The rate limit and write counters as sampled after compaction's previous read or write.
    seen: ThrottleInputs,
    /// True if compaction should pause to give producers priority. Both of these must hold:
    ///
    /// - Producers wrote during compaction's previous read or write.
    /// - Compaction is keeping up with the growth of the compacted logs.
    should_pause: bool,
    /// When compaction last resumed work after a pause or a rate-limit wait. The next pause is proportional to the time
    /// since then.
    work_began: Instant,
    /// Bytes of batches compacted since the last opportunity to pause, which comes every `STEP_BYTES`.
    step_bytes: usize,
    /// Compaction's backlog in bytes of I/O. It grows with appends to compacted logs, and shrinks as compaction reads
    /// and writes. Compaction pauses for producers only while this is zero.
    owed_bytes: u64,
}

impl<'a> Throttle<'a> {
    /// Creates a throttle and starts measuring compaction's work time, which determines the length of its pauses.
    pub(super) fn new(io: &'a Io, traffic: &'a dyn Fn() -> ThrottleInputs) -> Throttle<'a> {
        Throttle {
            io,
            traffic,
            limiter: RateLimiter::new(io.now()),
            bytes_per_second: 0.0,
            seen: traffic(),
            should_pause: false,
            work_began: io.now(),
            step_bytes: 0,
            owed_bytes: 0,
        }
    }

    /// Records that compaction read or wrote `bytes`. Then waits as long as needed to obey the rate limit and give
    /// producers priority.
    ///
    /// # Errors
    /// If the compaction pass has been cancelled.
    pub(super) async fn admit(&mut self, bytes: usize) -> io::Result<()> {
        self.yield_to_producers(bytes as u64).await;
        self.enforce_rate(bytes as u64).await?;
        self.work_began = self.io.now();
        Ok(())
    }

    /// Records that compaction processed a batch of `bytes`. After every `STEP_BYTES`, it may pause so that it does not
    /// delay producers that are writing.
    pub(super) async fn step(&mut self, bytes: usize) {
        self.step_bytes += bytes;
        if self.step_bytes >= STEP_BYTES {
            self.step_bytes = 0;
            self.pause().await;
        }
    }

    async fn yield_to_producers(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.seen, (self.traffic)());
        let dirtied_bytes = self.seen.dirtied_bytes - before.dirtied_bytes;
        self.owed_bytes = (self.owed_bytes + OWED_PER_BYTE * dirtied_bytes).saturating_sub(bytes);
        self.should_pause = self.seen.journal_bytes > before.journal_bytes && self.owed_bytes == 0;
        self.pause().await;
    }

    async fn pause(&mut self) {
        if self.should_pause {
            let took = self.io.now().since(self.work_began);
            self.io.sleep((took * PAUSE_TO_WORK_RATIO).min(MAX_PAUSE)).await;
            self.work_began = self.io.now();
        }
    }

    async fn enforce_rate(&mut self, mut bytes: u64) -> io::Result<()> {
        loop {
            let traffic = (self.traffic)();
            if traffic.is_cancelled {
                return Err(io::Error::other("compaction was cancelled"));
            }
            let (now, rate) = (self.io.now(), traffic.max_bytes_per_second.max(1.0));
            if rate != self.bytes_per_second {
                (self.limiter, self.bytes_per_second) = (RateLimiter::new(now), rate);
            }
            self.limiter.record(std::mem::take(&mut bytes));
            let until = self.limiter.ready_at(rate);
            if now >= until {
                return Ok(());
            }
            self.io.sleep_until(until.min(now + RATE_POLL_INTERVAL)).await;
        }
    }
}
