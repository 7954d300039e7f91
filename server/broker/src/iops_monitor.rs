//! Detects that a disk limits the broker by its number of writes per second.
//!
//! A disk is at that limit if, for several seconds, its durable writes are small, wait much longer than on the idle
//! disk, and complete at a nearly constant rate. A stall has no such rate. A saturated shard also delays its writes, so
//! there is no verdict while one is. The times come from the metrics of each shard's estimate of the device.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use engine_runtime::io::{Instant, WarningThrottle};
use engine_runtime::limits::advised_journal_iops;
use engine_runtime::stats::CoreStats;
use engine_storage::log::journal::device::estimate::{MIN_LONG_TRANSFER_BYTES, QUEUED_SLOWDOWN};

/// The number of consecutive samples that must show the limit.
const SAMPLES: usize = 3;
/// The least time that the writes spend in the queue, on average.
const MIN_WAIT_NS: u64 = 1_000_000;
/// The least number of writes in flight, on average.
const MIN_QUEUE_DEPTH: f64 = 3.0;
/// The highest rate among the samples is at most this multiple of the lowest.
const MAX_SPREAD: f64 = 1.2;
/// The share of busy time from which a shard counts as saturated.
const SATURATED: f64 = 0.7;
/// How long a limit stays in the reports after the last sample that has shown it.
const REPORT_TIME: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Returns an imperative clause with the remedy for a disk with a limit of `iops`.
pub fn iops_remedy(iops: u64) -> String {
    let flag = format!("--journal-iops {}", advised_journal_iops(iops));
    format!("restart the node with the flags that `corelog tune {flag}` prints, or give the disk more IOPS")
}

/// Totals of the durable writes to one disk.
#[derive(Debug, Default, Clone, Copy)]
struct Writes {
    count: u64,
    bytes: u64,
    duration_ns: u64,
    unloaded_ns: u64,
}

/// The verdict on one disk. This type does no I/O.
#[derive(Default)]
struct DiskHistory {
    totals: Writes,
    /// The rates of the latest samples, as long as each of them has had a queue of small writes.
    rates: VecDeque<f64>,
    limit: Option<(u64, Instant)>,
}

impl DiskHistory {
    /// Adds the `totals` after another `seconds`. Returns the limit in writes per second, if the disk is at it.
    fn add(&mut self, now: Instant, seconds: f64, totals: Writes, has_saturated_shard: bool) -> Option<u64> {
        let before = std::mem::replace(&mut self.totals, totals);
        let count = totals.count - before.count;
        let duration_ns = totals.duration_ns - before.duration_ns;
        let unloaded_ns = totals.unloaded_ns - before.unloaded_ns;
        let has_queue = totals.bytes - before.bytes < count * MIN_LONG_TRANSFER_BYTES as u64
            && duration_ns as f64 >= QUEUED_SLOWDOWN * unloaded_ns as f64
            && duration_ns >= unloaded_ns + count * MIN_WAIT_NS
            && duration_ns as f64 / 1e9 >= MIN_QUEUE_DEPTH * seconds;
        match has_queue && !has_saturated_shard {
            true => self.rates.push_back(count as f64 / seconds),
            false => self.rates.clear(),
        }
        if self.rates.len() == SAMPLES {
            let lowest = self.rates.iter().copied().fold(f64::INFINITY, f64::min);
            if self.rates.iter().all(|rate| *rate <= MAX_SPREAD * lowest) {
                self.limit = Some(((self.rates.iter().sum::<f64>() / SAMPLES as f64) as u64, now));
            }
            self.rates.pop_front();
        }
        self.limit.filter(|(_, at)| now.since(*at) < REPORT_TIME).map(|(iops, _)| iops)
    }
}

/// Watches the disks of a node. It runs on core 0.
pub(crate) struct IopsMonitor {
    /// By filesystem id.
    disks: BTreeMap<u64, DiskHistory>,
    /// The CPU time of each shard at the last check, in nanoseconds.
    busy_ns: Vec<u64>,
    checked_at: Instant,
    warnings: WarningThrottle,
}

impl Default for IopsMonitor {
    fn default() -> IopsMonitor {
        IopsMonitor {
            disks: BTreeMap::new(),
            busy_ns: Vec::new(),
            checked_at: Instant::default(),
            warnings: WarningThrottle::new(WARNING_INTERVAL),
        }
    }
}

impl IopsMonitor {
    /// Samples the statistics of `shards`, stores each disk's limit in them, and logs it. Call it once per second.
    /// Returns true if a shard is saturated.
    pub(crate) fn check(&mut self, now: Instant, shards: &[Arc<CoreStats>]) -> bool {
        let seconds = now.since(std::mem::replace(&mut self.checked_at, now)).as_secs_f64();
        let before = std::mem::replace(&mut self.busy_ns, shards.iter().map(|shard| shard.busy_ns.get()).collect());
        let is_saturated = |(from, to): (&u64, &u64)| to.saturating_sub(*from) as f64 / 1e9 >= SATURATED * seconds;
        let has_saturated_shard = before.iter().zip(&self.busy_ns).any(is_saturated);
        let mut disks = BTreeMap::new();
        for (filesystem, disk) in shards.iter().flat_map(|shard| shard.dirs.disks()) {
            let (totals, _) = disks.entry(filesystem).or_insert_with(|| (Writes::default(), disk.clone()));
            totals.count += disk.durable_writes.get();
            totals.bytes += disk.durable_bytes.get();
            totals.duration_ns += disk.durable_ns.get();
            totals.unloaded_ns += disk.unloaded_ns.get();
        }
        for (filesystem, (totals, stats)) in disks {
            let limit = self.disks.entry(filesystem).or_default().add(now, seconds, totals, has_saturated_shard);
            stats.iops_limit.set(limit.unwrap_or(0) as i64);
            if let Some(iops) = limit.filter(|_| self.warnings.admit(now).is_some()) {
                tracing::warn!(
                    dir = %stats.dir.display(),
                    writes_per_second = iops,
                    shards = shards.len(),
                    "the disk is at its IOPS limit, so produce requests wait in its queue; {}",
                    iops_remedy(iops)
                );
            }
        }
        has_saturated_shard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each second. A second has a number of writes, their size, and their duration in
    /// milliseconds. The idle disk takes 1 ms.
    fn verdicts(seconds: &[(u64, u64, u64)], has_saturated_shard: bool) -> Vec<Option<u64>> {
        let mut history = DiskHistory::default();
        let mut totals = Writes::default();
        let add = |(second, (count, bytes, ms)): (u64, &(u64, u64, u64))| {
            totals.count += count;
            totals.bytes += count * bytes;
            totals.duration_ns += count * ms * 1_000_000;
            totals.unloaded_ns += count * 1_000_000;
            history.add(Instant(second * 1_000_000_000), 1.0, totals, has_saturated_shard)
        };
        (1..).zip(seconds).map(add).collect()
    }

    #[test]
    fn a_steady_queue_of_small_writes_is_a_limit_until_it_ends() {
        let found = verdicts(&[[(3_000, 4_096, 10); 4], [(1_000, 4_096, 1); 4], [(0, 0, 0); 4]].concat(), false);
        assert_eq!(found, [&[None; 2][..], &[Some(3_000); 6], &[None; 4]].concat());
        assert_eq!([2_990, 16_100, 95].map(advised_journal_iops), [1_500, 8_100, 47]);
    }

    #[test]
    fn other_causes_of_slow_writes_are_no_limit() {
        let is_named = |seconds: &[_], is_saturated| verdicts(seconds, is_saturated).iter().any(Option::is_some);
        assert!(!is_named(&[(3_000, 4_096, 10); 6], true), "a saturated shard");
        assert!(!is_named(&[(500, 262_144, 30); 6], false), "the bandwidth");
        assert!(!is_named(&[(30_000, 4_096, 1); 6], false), "parallel writes without a queue");
        assert!(
            !is_named(&[(3_000, 4_096, 5), (40, 4_096, 900), (2_000, 4_096, 9), (3_000, 4_096, 1)], false),
            "a stall"
        );
    }
}
