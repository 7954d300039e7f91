//! Estimates the time of a durable write on a device that has nothing else to do. This module does no I/O.
//!
//! The estimate falls at once with every faster write. A device can also become slower, such as a volume whose type is
//! changed. Slow writes alone do not show that, because a queue at an IOPS limit can last for hours. The estimate
//! therefore rises only after a period in which the device was mostly idle, and yet every write was slow.

use std::time::Duration;

use engine_runtime::io::Instant;

use super::DurableWrite;

/// The shortest period after which an estimate can rise.
const PERIOD: Duration = Duration::from_secs(10);
/// The fewest writes without concurrent background work that such a period needs.
const MIN_UNDISTURBED_WRITES: u64 = 16;
/// The most durable writes that may be in flight on average in such a period.
const MAX_WRITES_IN_FLIGHT: f64 = 0.5;
/// The slowdown from which a write counts as slow.
const MIN_SLOWDOWN: f64 = 2.0;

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
        self.has_fast_write[kind] |= slowdown < MIN_SLOWDOWN;
        self.busy_seconds += measured.per_write;
    }
}

#[derive(Debug, Default)]
pub(super) struct Estimator {
    estimates: [Unloaded; 2],
    period_start: Instant,
    period: Observations,
}

impl Estimator {
    /// Adds the writes of one shard, and returns the estimate for each kind of write.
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
