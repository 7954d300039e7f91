//! How fast a pass goes: within `log.cleaner.io.max.bytes.per.second`, and out of the way of producers.
//!
//! A core's shares divide its time, but not its disk. So a pass rests after each piece during which the journal was written. The
//! rest grows with the time that the piece took, and thus with the disk's queue. Nor do shares hold for the kernel's threads that
//! end the journal's writes on the same processor: the next piece is gone through in steps, with a rest after each. A pass does not rest while records come to
//! compacted logs faster than it works them off, for these logs would fill the disk.

use std::io;
use std::time::Duration;

use crate::io::{Instant, Io, RateLimiter};

/// How often it is looked whether the rate has been changed.
const RATE_IS_READ_EVERY: Duration = Duration::from_secs(1);
/// A rest is so many times as long as the piece before it: beside producers a pass has an eighth of the time.
const REST_PER_WORK: u32 = 7;
/// The longest rest: a piece may have waited for a checkpoint, or for a disk that stalled.
const LONGEST_REST: Duration = Duration::from_millis(100);
/// Bytes of batches in a step: of small records some 0.2 ms of work.
const STEP_BYTES: usize = 48 << 10;
/// Bytes that a pass owes for each byte that comes to a compacted log. At the default dirty ratio it reads and writes four;
/// twice that leaves room for logs that take several passes.
const OWED_PER_BYTE: u64 = 8;

/// What a pass has to heed, as it is now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Traffic {
    /// How fast a pass may read and write together, in bytes per second.
    pub most_bytes_per_second: f64,
    /// What the core's journal has written so far, in bytes.
    pub journal_bytes: u64,
    /// What has come to the core's compacted logs so far, in bytes.
    pub dirtied_bytes: u64,
    /// Whether the pass is to end: its log calls it off, or its shard stops.
    pub is_called_off: bool,
}

/// See the module.
pub(super) struct Throttle<'a> {
    io: &'a Io,
    traffic: &'a dyn Fn() -> Traffic,
    /// Counts the bytes read and written since the configured rate last changed.
    limiter: RateLimiter,
    /// The configured rate when `limiter` was started; 0 before the first transfer.
    bytes_per_second: f64,
    /// The traffic at the end of the last piece.
    seen: Traffic,
    /// Whether producers needed the disk during the last piece, and may have it.
    gives_way: bool,
    /// When the last rest or wait ended.
    work_began: Instant,
    /// What was gone through since the last step.
    step_bytes: usize,
    /// What is to be read or written before the next rest.
    owed_bytes: u64,
}

impl<'a> Throttle<'a> {
    /// The first piece begins now.
    pub(super) fn new(io: &'a Io, traffic: &'a dyn Fn() -> Traffic) -> Throttle<'a> {
        Throttle {
            io,
            traffic,
            limiter: RateLimiter::new(io.now()),
            bytes_per_second: 0.0,
            seen: traffic(),
            gives_way: false,
            work_began: io.now(),
            step_bytes: 0,
            owed_bytes: 0,
        }
    }

    /// Counts a piece of so many bytes, and waits until the next may begin.
    ///
    /// # Errors
    /// If the pass is called off.
    pub(super) async fn admit(&mut self, bytes: usize) -> io::Result<()> {
        self.give_way(bytes as u64).await;
        self.keep_to_rate(bytes as u64).await?;
        self.work_began = self.io.now();
        Ok(())
    }

    /// Counts a batch of a piece that is gone through.
    pub(super) async fn step(&mut self, bytes: usize) {
        self.step_bytes += bytes;
        if self.step_bytes >= STEP_BYTES {
            self.step_bytes = 0;
            self.rest().await;
        }
    }

    async fn give_way(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.seen, (self.traffic)());
        let dirtied_bytes = self.seen.dirtied_bytes - before.dirtied_bytes;
        self.owed_bytes = (self.owed_bytes + OWED_PER_BYTE * dirtied_bytes).saturating_sub(bytes);
        self.gives_way = self.seen.journal_bytes > before.journal_bytes && self.owed_bytes == 0;
        self.rest().await;
    }

    async fn rest(&mut self) {
        if self.gives_way {
            let took = self.io.now().since(self.work_began);
            self.io.sleep((took * REST_PER_WORK).min(LONGEST_REST)).await;
            self.work_began = self.io.now();
        }
    }

    async fn keep_to_rate(&mut self, mut bytes: u64) -> io::Result<()> {
        loop {
            let traffic = (self.traffic)();
            if traffic.is_called_off {
                return Err(io::Error::other("the pass is called off"));
            }
            let (now, rate) = (self.io.now(), traffic.most_bytes_per_second.max(1.0));
            if rate != self.bytes_per_second {
                (self.limiter, self.bytes_per_second) = (RateLimiter::new(now), rate);
            }
            self.limiter.record(std::mem::take(&mut bytes));
            let until = self.limiter.ready_at(rate);
            if now >= until {
                return Ok(());
            }
            self.io.sleep_until(until.min(now + RATE_IS_READ_EVERY)).await;
        }
    }
}
