//! The lag of the groups that a core coordinates, as last measured.

use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

/// The latest measurements of a core's groups, sorted by group id. The lock is held only to replace or clone the list.
#[derive(Debug, Default)]
pub struct GroupSamples(Mutex<Arc<[GroupSample]>>);

impl GroupSamples {
    /// Returns the latest measurements.
    pub fn load(&self) -> Arc<[GroupSample]> {
        self.0.lock().expect("the lock of the group samples is not poisoned").clone()
    }

    /// Replaces the measurements.
    pub fn store(&self, mut samples: Vec<GroupSample>) {
        samples.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        let samples = samples.into();
        // The old list is freed after the lock is released.
        let _old =
            std::mem::replace(&mut *self.0.lock().expect("the lock of the group samples is not poisoned"), samples);
    }
}

/// One measurement of a group.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupSample {
    /// The group id.
    pub id: Arc<str>,
    /// Kafka's name of the group's state, such as `Stable`.
    pub state: &'static str,
    /// The number of members.
    pub members: usize,
    /// The generation or group epoch, which every rebalance raises.
    pub epoch: i32,
    /// The topics to which the group has subscribed or committed.
    pub topics: Vec<TopicLag>,
}

/// A group's lag in the partitions of one topic.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TopicLag {
    /// The topic's name.
    pub topic: String,
    /// The sum of the offsets from the committed offset, or else from the baseline, to the high watermark.
    pub records: u64,
    /// The part of `records` in partitions with a committed offset, which is the lag that Kafka's tools show.
    pub records_after_commits: u64,
    /// The sum of the offsets below the baseline in partitions without a committed offset.
    pub not_started: u64,
    /// The greatest age of a first unconsumed record, in milliseconds.
    pub age_ms: u64,
    /// How near a first unconsumed record is to deletion by retention, at most. At 1, the record is past a limit.
    pub retention_ratio: f64,
    /// The number of partitions that are left out, because their lag could not be measured.
    pub unknown_partitions: u64,
    /// The offsets that were deleted above the committed offset, since this core began to coordinate the group.
    pub expired_records: u64,
    /// The change over the last minute or less; `None` until there are two complete measurements.
    pub change: Option<LagChange>,
}

/// How a group's lag has changed between two measurements.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagChange {
    /// The time between the measurements, in milliseconds.
    pub window_ms: u64,
    /// The offsets by which the high watermarks have advanced.
    pub produced: i64,
    /// The offsets by which the lag has grown; negative if it has fallen.
    pub growth: i64,
}
