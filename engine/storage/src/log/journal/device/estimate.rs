//! Estimates how long a write to a device takes. This module does no I/O.
//!
//! Everything that adapts to the speed of a disk reads this `Estimate`: the journal's flush rule, parking, the
//! window, the bypass and, through the metrics, the warning about an IOPS limit. Only the detection of hung disks is
//! separate.
//!
//! The *unloaded time* of a durable write is its time on a device that has nothing else to do. A write's *slowdown* is
//! its duration divided by that time. A device with spare capacity has a slowdown near 1, however slow it is and
//! however many writes it serves in parallel.
//!
//! The unloaded time falls at once with every faster write. A device can also become slower, such as a volume whose
//! type is changed. Slow writes alone do not show that, because a queue at an IOPS limit can last for hours. The
//! unloaded time therefore rises only after a period in which the device was mostly idle, and yet every write seemed to
//! queue.
//! Tests: `every_shard_learns_that_a_disk_has_become_slower_and_that_it_has_recovered` and
//! `a_lasting_queue_does_not_raise_the_unloaded_time`.

use std::time::Duration;

use engine_runtime::io::Instant;

use super::DurableWrite;

/// The slowdown from which a write has spent most of its time in the device's queue.
pub const QUEUED_SLOWDOWN: f64 = 2.0;
/// The slowdown from which a device is *congested*. A device that shares its time evenly reaches it at two thirds of
/// its bandwidth.
pub const CONGESTED_SLOWDOWN: f64 = 3.0;
/// The size from which the transfer is a notable part of the time of a write. Bandwidth limits such writes, and IOPS
/// limit smaller ones.
pub const MIN_LONG_TRANSFER_BYTES: usize = 32 << 10;
/// On a fast device, a shorter time may be due to the CPU alone.
/// Test: `small_batches_share_writes_and_large_ones_do_not_wait`.
const MIN_CONGESTED_WRITE_TIME: Duration = Duration::from_millis(2);
/// The shortest period after which an unloaded time can rise.
const PERIOD: Duration = Duration::from_secs(10);
/// The fewest writes without concurrent background work that such a period needs.
const MIN_UNDISTURBED_WRITES: u64 = 16;
/// The most durable writes that may be in flight on average in such a period.
const MAX_WRITES_IN_FLIGHT: f64 = 0.5;

/// Returns true if small direct writes may gain on a device with this bandwidth and this time of a durable write. That
/// needs trips that take no longer than the transfer of a few small batches.
/// Test: `small_batches_bypass_the_journal_only_where_the_disk_has_the_iops`.
pub fn has_iops_to_spare(bytes_per_second: f64, trip: Duration) -> bool {
    bytes_per_second * trip.as_secs_f64() <= f64::from(80 << 10)
}

/// The lowest time of any of some writes, and the lowest time per byte, in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unloaded {
    pub per_write: f64,
    pub per_byte: f64,
}

impl Default for Unloaded {
    fn default() -> Unloaded {
        Unloaded { per_write: f64::INFINITY, per_byte: f64::INFINITY }
    }
}

impl Unloaded {
    pub(super) fn min(self, other: Unloaded) -> Unloaded {
        Unloaded { per_write: self.per_write.min(other.per_write), per_byte: self.per_byte.min(other.per_byte) }
    }

    /// Returns the unloaded time of a write of `bytes`, in seconds.
    pub(super) fn seconds(self, bytes: usize) -> f64 {
        let transfer = self.per_byte * bytes as f64;
        // Both times include one trip. Before the first large write, their sum is twice the time of a small one.
        if bytes < MIN_LONG_TRANSFER_BYTES { self.per_write.max(transfer) } else { self.per_write + transfer }
    }
}

/// One shard's estimate of one kind of write to a device.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Estimate {
    /// From the writes of all shards.
    pub(super) unloaded: Unloaded,
    /// A moving average of the duration of this shard's writes. `None` before the first.
    pub write_time: Option<Duration>,
    /// The start and the end of this shard's write that has completed last.
    pub last_write: Option<(Instant, Instant)>,
}

impl Estimate {
    /// Adds a write of this shard that was in flight from `began` to `ended`.
    pub(super) fn add(&mut self, began: Instant, ended: Instant) {
        let duration = ended.since(began);
        self.write_time = Some(self.write_time.map_or(duration, |average| (7 * average + duration) / 8));
        self.last_write = Some((began, ended));
    }

    /// Returns true if the recent writes take much longer than a small write on the idle device.
    pub(crate) fn is_congested(&self) -> bool {
        self.write_time.is_some_and(|time| {
            time >= MIN_CONGESTED_WRITE_TIME && time.as_secs_f64() >= CONGESTED_SLOWDOWN * self.unloaded.per_write
        })
    }
}

/// A summary of some durable writes. The arrays are indexed by [`DurableWrite`].
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Observations {
    fastest: [Unloaded; 2],
    undisturbed_writes: [u64; 2],
    has_fast_write: [bool; 2],
    busy_seconds: f64,
}

impl Observations {
    /// Adds a write that has taken the times in `measured`.
    pub(super) fn add(&mut self, kind: DurableWrite, measured: Unloaded, slowdown: f64, is_undisturbed: bool) {
        let kind = kind as usize;
        self.fastest[kind] = self.fastest[kind].min(measured);
        self.undisturbed_writes[kind] += u64::from(is_undisturbed);
        self.has_fast_write[kind] |= slowdown < QUEUED_SLOWDOWN;
        self.busy_seconds += measured.per_write;
    }
}

/// Derives the unloaded times of a device from the writes of all shards.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    estimates: [Unloaded; 2],
    period_start: Instant,
    period: Observations,
}

impl Estimator {
    /// Adds the writes of one shard, and returns the unloaded times for each kind of write.
    pub(super) fn update(&mut self, now: Instant, new: Observations) -> [Unloaded; 2] {
        let period = &mut self.period;
        period.busy_seconds += new.busy_seconds;
        for (kind, estimate) in self.estimates.iter_mut().enumerate() {
            *estimate = estimate.min(new.fastest[kind]);
            period.fastest[kind] = period.fastest[kind].min(new.fastest[kind]);
            period.undisturbed_writes[kind] += new.undisturbed_writes[kind];
            period.has_fast_write[kind] |= new.has_fast_write[kind];
        }
        let has_enough_writes = period.undisturbed_writes.map(|writes| writes >= MIN_UNDISTURBED_WRITES);
        let elapsed = now.since(self.period_start);
        if elapsed >= PERIOD && has_enough_writes.contains(&true) {
            let was_mostly_idle = period.busy_seconds <= MAX_WRITES_IN_FLIGHT * elapsed.as_secs_f64();
            for (kind, estimate) in self.estimates.iter_mut().enumerate() {
                if was_mostly_idle && has_enough_writes[kind] && !period.has_fast_write[kind] {
                    *estimate = period.fastest[kind];
                }
            }
            *period = Observations::default();
            self.period_start = now;
        }
        self.estimates
    }
}
