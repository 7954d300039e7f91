//! Throttles compaction to `log.cleaner.io.max.bytes.per.second` and gives producers priority.
//!
//! The device's I/O scheduler limits compaction's use of the disk, and the task scheduler its CPU time. While producers
//! are writing to the journal, compaction also pauses after each small amount of processing. This frees the CPU for the
//! kernel threads that complete journal writes.
//!
//! Compaction neither pauses nor waits for the I/O scheduler while compacted logs grow faster than it cleans them,
//! because they would fill the disk.

use std::io;
use std::time::Duration;

use engine_runtime::io::{Instant, Io, SharedRateLimiter};
use engine_runtime::stats::DiskWork;

/// How many times longer log compaction pauses than it works while producers are writing. For example, 1 ms of work is
/// followed by a 7 ms pause.
const PAUSE_TO_WORK_RATIO: u32 = 7;
/// The longest that compaction pauses at a time to give producers priority.
///
/// A pause is proportional to the duration of the preceding work. It needs a cap because that duration may include
/// waiting for a checkpoint or a stalled disk.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// Bytes of batches that compaction processes before it may pause to give producers priority: about 0.2 ms of work with
/// small records.
const STEP_BYTES: usize = 48 << 10;
/// Estimated bytes of compaction I/O that become necessary for each byte appended to a compacted log. Used to tell
/// whether compaction is falling behind.
///
/// About 4 bytes are needed at the default `min.cleanable.dirty.ratio`. This is doubled to 8 to allow for logs that
/// take several passes.
const OWED_PER_BYTE: u64 = 8;

/// The current values that decide how a compaction pass is throttled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThrottleInputs {
    /// Limit on the reads plus writes of all compaction passes of the broker, in bytes per second.
    pub max_bytes_per_second: f64,
    /// Total bytes written to this CPU core's journal (write-ahead log) so far. An increase tells compaction that
    /// producers are writing.
    pub journal_bytes: u64,
    /// Total bytes appended so far to the compacted logs on this CPU core. Appended bytes are "dirty" until compaction
    /// has processed them.
    pub dirtied_bytes: u64,
    /// True if the running compaction must stop, because the log no longer needs compacting or the broker is shutting
    /// down.
    pub is_cancelled: bool,
}

/// Rate-limits one compaction pass, and pauses it while producers use the CPU.
pub(super) struct Throttle<'a> {
    io: &'a Io,
    traffic: &'a dyn Fn() -> ThrottleInputs,
    limiter: &'a SharedRateLimiter,
    /// The previous sample of the throttle's inputs, taken after compaction's last read or write. Comparing it with a
    /// new sample shows how much producers wrote in between.
    seen: ThrottleInputs,
    /// True if compaction should pause to give producers priority. Both of these must hold:
    ///
    /// - Producers wrote during compaction's previous read or write.
    /// - Compaction is keeping up with the growth of the compacted logs.
    should_pause: bool,
    /// When compaction last resumed work after a pause or a rate-limit wait. The next pause is proportional to the time
    /// since then.
    work_began: Instant,
    /// Bytes that compaction has processed in its current step. A step is `STEP_BYTES` of record batches, after which
    /// compaction may pause to give producers priority.
    step_bytes: usize,
    /// Estimated bytes that compaction must still read and write to catch up with appends to compacted logs.
    ///
    /// Compaction normally pauses to give producers priority. It skips those pauses while this is above zero.
    owed_bytes: u64,
    /// Bytes that were read or written with a permit of the node's allowance, and that await [`Throttle::settle`].
    deferred_bytes: usize,
}

impl<'a> Throttle<'a> {
    /// Creates the throttle for one compaction pass. `traffic` returns the current rate limit and how much producers
    /// have written so far.
    pub(super) fn new(
        io: &'a Io,
        limiter: &'a SharedRateLimiter,
        traffic: &'a dyn Fn() -> ThrottleInputs,
    ) -> Throttle<'a> {
        Throttle {
            io,
            traffic,
            limiter,
            seen: traffic(),
            should_pause: false,
            work_began: io.now(),
            step_bytes: 0,
            owed_bytes: 0,
            deferred_bytes: 0,
        }
    }

    /// Records that compaction read or wrote `bytes`. Then waits as long as needed to obey the rate limit.
    ///
    /// # Errors
    /// If the compaction pass has been cancelled.
    pub(super) async fn admit(&mut self, bytes: usize) -> io::Result<()> {
        self.sample_producers(bytes as u64);
        self.enforce_rate(bytes as u64).await?;
        self.resume();
        Ok(())
    }

    /// Returns the class of compaction's next read or write.
    pub(super) fn work(&self) -> DiskWork {
        if self.owed_bytes > 0 { DiskWork::Urgent } else { DiskWork::Compaction }
    }

    /// Records that compaction has waited until now, so that the wait does not count as work.
    pub(super) fn resume(&mut self) {
        self.work_began = self.io.now();
    }

    /// Like [`Throttle::admit`], but if `holds_permit`, leaves the wait to [`Throttle::settle`]. Producers may be waiting
    /// for the permit.
    pub(super) async fn admit_or_defer(&mut self, bytes: usize, holds_permit: bool) -> io::Result<()> {
        if holds_permit {
            self.deferred_bytes += bytes;
            self.resume();
            return Ok(());
        }
        self.admit(bytes).await
    }

    /// Waits for the deferred bytes. The caller must have released its permits.
    pub(super) async fn settle(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.deferred_bytes) {
            0 => Ok(()),
            bytes => self.admit(bytes).await,
        }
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

    fn sample_producers(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.seen, (self.traffic)());
        let dirtied_bytes = self.seen.dirtied_bytes - before.dirtied_bytes;
        self.owed_bytes = (self.owed_bytes + OWED_PER_BYTE * dirtied_bytes).saturating_sub(bytes);
        self.should_pause = self.seen.journal_bytes > before.journal_bytes && self.owed_bytes == 0;
    }

    async fn pause(&mut self) {
        if self.should_pause {
            let took = self.io.now().since(self.work_began);
            self.io.sleep((took * PAUSE_TO_WORK_RATIO).min(MAX_PAUSE)).await;
            self.work_began = self.io.now();
        }
    }

    async fn enforce_rate(&self, bytes: u64) -> io::Result<()> {
        let rate = || match (self.traffic)() {
            ThrottleInputs { is_cancelled: true, .. } => SharedRateLimiter::UNLIMITED,
            ThrottleInputs { max_bytes_per_second, .. } => max_bytes_per_second,
        };
        self.limiter.acquire(self.io, bytes, rate).await;
        if (self.traffic)().is_cancelled { Err(io::Error::other("compaction was cancelled")) } else { Ok(()) }
    }
}
