//! The budget for the unflushed bytes of all relaxed partitions whose journals are on one device.
//!
//! Early acknowledgements let producers fill a queue before the disk. A queue of some tens of milliseconds keeps the
//! disk busy. A longer one only delays the flushed topics, and makes the relaxed producers stop and go.
//! Test: `relaxed_producers_keep_the_queue_of_a_saturated_disk_short`.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine_runtime::io::Instant;

use super::Device;
use super::recent::RecentSum;

/// The budget is the bytes that the device takes in this time, or in this many trips.
const QUEUE_TIME: Duration = Duration::from_millis(50);
const QUEUE_TRIPS: u32 = 8;
/// The time over which the rate is measured.
const RATE_PERIOD: Duration = Duration::from_millis(500);
/// The budget for a burst on an idle device. It is the window of one partition.
const MIN_BUDGET_BYTES: usize = 4 << 20;
/// A shard tells the others when its own bytes have changed by this much.
const PUBLISH_BYTES: isize = 32 << 10;

/// Derives the budget from the appends of all shards. On a saturated device, they have the rate of the flushes.
#[derive(Default)]
pub(super) struct BudgetControl(RecentSum);

impl BudgetControl {
    /// Adds `appended_bytes`, and returns the budget. `trip` is the time of the fastest durable write.
    pub(super) fn update(&mut self, now: Instant, appended_bytes: u64, trip: Duration) -> usize {
        let recent_bytes = self.0.add(now, appended_bytes as f64, RATE_PERIOD);
        (recent_bytes * QUEUE_TIME.max(QUEUE_TRIPS * trip).div_duration_f64(RATE_PERIOD)) as usize
    }
}

/// One shard's view of the budget.
#[derive(Default)]
pub(super) struct LocalBudget {
    pub bytes: Cell<usize>,
    /// The change of this shard's unflushed bytes that the other shards do not know of.
    unpublished: Cell<isize>,
}

impl Device {
    /// Records that the unflushed bytes of a relaxed partition have changed by `change`.
    pub(crate) fn add_unflushed(&self, change: isize) {
        let unpublished = &self.0.budget.unpublished;
        unpublished.update(|bytes| bytes + change);
        if unpublished.get().abs() >= PUBLISH_BYTES {
            self.0.shared.unflushed_bytes.fetch_add(unpublished.take(), Ordering::Relaxed);
        }
    }

    /// Returns true if the relaxed partitions together have more unflushed bytes than the budget.
    pub(crate) fn is_over_budget(&self) -> bool {
        let budget = &self.0.budget;
        let unflushed = self.0.shared.unflushed_bytes.load(Ordering::Relaxed) + budget.unpublished.get();
        unflushed > budget.bytes.get().max(MIN_BUDGET_BYTES) as isize
    }
}
