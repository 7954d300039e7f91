//! Detects that a disk limits the broker because records are written to it twice: to a journal and to a segment.
//!
//! That is so if, for several seconds, the durable writes are large and queue, and the journals and the drains each have
//! a good part of the bytes. A saturated shard also delays its writes, so there is no verdict while one is.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::io::Instant;
use engine_runtime::stats::{CoreStats, DiskWork};
use engine_storage::log::journal::device::estimate::{CONGESTED_SLOWDOWN, MIN_LONG_TRANSFER_BYTES};

/// The number of consecutive samples that must show the limit, or its end.
const SAMPLES: u32 = 3;
/// The least number of durable writes in flight, on average.
const MIN_QUEUE_DEPTH: f64 = 2.0;
/// The journals and the drains each have at least one part in this many of the written bytes.
const MIN_PART: u64 = 4;

/// Totals of the writes to one disk.
#[derive(Debug, Default, Clone, Copy)]
struct Writes {
    bytes: u64,
    journal_bytes: u64,
    drained_bytes: u64,
    durable: u64,
    durable_bytes: u64,
    duration_ns: u64,
    unloaded_ns: u64,
}

/// The verdict on one disk. This type does no I/O.
#[derive(Default)]
struct DiskHistory {
    totals: Writes,
    /// The consecutive samples that contradict `limit`.
    contradictions: u32,
    limit: Option<u64>,
}

impl DiskHistory {
    /// Adds the `totals` after another `seconds`. Returns the bytes written per second, if the disk is at the limit.
    fn add(&mut self, seconds: f64, totals: Writes, has_saturated_shard: bool) -> Option<u64> {
        let before = std::mem::replace(&mut self.totals, totals);
        let added = |field: fn(Writes) -> u64| field(totals) - field(before);
        let bytes = added(|it| it.bytes);
        let duration_ns = added(|it| it.duration_ns) as f64;
        let is_limited = !has_saturated_shard
            && duration_ns
                >= (CONGESTED_SLOWDOWN * added(|it| it.unloaded_ns) as f64).max(MIN_QUEUE_DEPTH * seconds * 1e9)
            && added(|it| it.durable_bytes) >= added(|it| it.durable) * MIN_LONG_TRANSFER_BYTES as u64
            && MIN_PART * added(|it| it.journal_bytes).min(added(|it| it.drained_bytes)) >= bytes;
        self.contradictions = if is_limited == self.limit.is_some() { 0 } else { self.contradictions + 1 };
        if self.contradictions == SAMPLES || is_limited && self.limit.is_some() {
            self.contradictions = 0;
            self.limit = is_limited.then_some((bytes as f64 / seconds) as u64);
        }
        self.limit
    }
}

/// Watches the disks of a node. It runs on core 0.
#[derive(Default)]
pub(crate) struct BandwidthMonitor {
    /// By filesystem id.
    disks: BTreeMap<u64, DiskHistory>,
    checked_at: Instant,
}

impl BandwidthMonitor {
    /// Samples the statistics of `shards`, and stores each disk's verdict in them. Call it once per second.
    pub(crate) fn check(&mut self, now: Instant, shards: &[Arc<CoreStats>], has_saturated_shard: bool) {
        let seconds = now.since(std::mem::replace(&mut self.checked_at, now)).as_secs_f64();
        let mut disks = BTreeMap::new();
        for (filesystem, disk) in shards.iter().flat_map(|shard| shard.dirs.disks()) {
            let (totals, _) = disks.entry(filesystem).or_insert_with(|| (Writes::default(), disk.clone()));
            totals.bytes += disk.written_bytes.get();
            totals.journal_bytes += disk.journal_bytes.get();
            totals.drained_bytes += disk.work[DiskWork::Drain as usize].bytes.get();
            totals.durable += disk.durable_writes.get();
            totals.durable_bytes += disk.durable_bytes.get();
            totals.duration_ns += disk.durable_ns.get();
            totals.unloaded_ns += disk.unloaded_ns.get();
        }
        for (filesystem, (totals, stats)) in disks {
            let limit = self.disks.entry(filesystem).or_default().add(seconds, totals, has_saturated_shard);
            stats.writing_twice_limit.set(limit.unwrap_or(0) as i64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Megabytes for the journal, for drains and past the journal, and the milliseconds of a durable write.
    type Second = (u64, u64, u64, u64);

    /// Returns the verdict after each second. A durable write has 100 kB, and takes 2 ms on the idle disk.
    fn verdicts(seconds: &[Second], has_saturated_shard: bool) -> Vec<Option<u64>> {
        let mut history = DiskHistory::default();
        let mut totals = Writes::default();
        let add = |(journal, drained, bypassed, ms): &Second| {
            let writes = 10 * (journal + bypassed);
            totals.bytes += (journal + drained + bypassed) * 1_000_000;
            totals.journal_bytes += journal * 1_000_000;
            totals.drained_bytes += drained * 1_000_000;
            totals.durable += writes;
            totals.durable_bytes += writes * 100_000;
            totals.duration_ns += writes * ms * 1_000_000;
            totals.unloaded_ns += writes * 2_000_000;
            history.add(1.0, totals, has_saturated_shard)
        };
        seconds.iter().map(add).collect()
    }

    #[test]
    fn a_queue_of_journal_writes_beside_drains_is_a_limit_until_it_ends() {
        let found = verdicts(&[[(60, 60, 0, 20); 4], [(0, 0, 0, 0); 4]].concat(), false);
        assert_eq!(found, [&[None; 2][..], &[Some(120_000_000); 4], &[None; 2]].concat());
    }

    #[test]
    fn other_limits_are_not_named() {
        let is_named = |second, is_saturated| verdicts(&[second; 6], is_saturated).iter().any(Option::is_some);
        assert!(!is_named((60, 60, 0, 20), true), "a saturated shard");
        assert!(!is_named((30, 30, 0, 3), false), "spare bandwidth");
        assert!(!is_named((5, 5, 110, 20), false), "the bypass");
        assert!(!is_named((120, 0, 0, 20), false), "a journal volume");
        assert!(!is_named((0, 60, 60, 20), false), "the data disk beside a journal volume");
    }
}
