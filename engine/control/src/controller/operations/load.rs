//! Load reports: the replica sizes and the disk space that brokers report to the active controller.
//!
//! The controller requests reports only while it needs them, and never writes them to the metadata log.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_metadata::MetadataImage;
use engine_metadata::partitions::PartitionState;
use engine_runtime::ids::PartitionId;
use engine_runtime::limits::disk_full_threshold;

/// The maximum number of replicas in one report, which limits the report to 7 MB.
const MAX_REPORTED_REPLICAS: usize = 250_000;
/// The maximum number of produce rates in one report.
const MAX_REPORTED_RATES: usize = 10_000;

/// One broker's report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The capacity and the free space of the data directories, in bytes. `None` if they could not be measured.
    pub disk: Option<(u64, u64)>,
    /// The free space of the emptiest disk in bytes, if the broker has several. A replica must fit on one disk.
    pub max_replica_bytes: Option<u64>,
    /// The size of each replica in bytes, sorted by partition. Empty replicas are omitted.
    pub sizes: Vec<(PartitionId, u64)>,
    /// True if the broker's `--max-disk` also counts the preallocation and the compaction output of a replica.
    pub counts_overhead: bool,
    /// The recent produce rates of the busiest leaders in bytes per second, sorted by partition.
    pub rates: Vec<(PartitionId, u64)>,
}

impl LoadReport {
    /// Creates a report. If there are too many replicas, the smallest are omitted.
    pub fn new(disk: Option<(u64, u64)>, sizes: Vec<(PartitionId, u64)>) -> LoadReport {
        LoadReport { disk, sizes: largest(sizes, MAX_REPORTED_REPLICAS), ..LoadReport::default() }
    }

    /// Adds the produce rates. If there are too many, the lowest are omitted.
    pub fn with_rates(self, rates: Vec<(PartitionId, u64)>) -> LoadReport {
        LoadReport { rates: largest(rates, MAX_REPORTED_RATES), ..self }
    }
}

/// Returns the `count` entries with the largest values above 0, sorted by partition.
fn largest(mut entries: Vec<(PartitionId, u64)>, count: usize) -> Vec<(PartitionId, u64)> {
    entries.retain(|(_, value)| *value > 0);
    if entries.len() > count {
        entries.select_nth_unstable_by_key(count, |(_, value)| std::cmp::Reverse(*value));
        entries.truncate(count);
    }
    entries.sort_unstable();
    entries
}

fn value_of(entries: &[(PartitionId, u64)], id: PartitionId) -> u64 {
    entries.binary_search_by_key(&id, |(other, _)| *other).map_or(0, |index| entries[index].1)
}

/// The latest report of each broker, by id. A clone shares the reports.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loads(pub BTreeMap<i32, Rc<LoadReport>>);

impl Loads {
    /// Returns the size of the partition's replica on `broker`, or 0 if it is unknown.
    pub(super) fn replica_bytes(&self, broker: i32, id: PartitionId) -> u64 {
        self.0.get(&broker).map_or(0, |report| value_of(&report.sizes, id))
    }

    /// Returns the partition's produce rate in bytes per second. For a while, a former leader still reports it.
    pub(super) fn produce_rate(&self, id: PartitionId, state: &PartitionState) -> u64 {
        let reports = state.replicas.iter().filter_map(|broker| self.0.get(broker));
        reports.map(|report| value_of(&report.rates, id)).fold(0, u64::saturating_add)
    }

    /// Returns the bytes that a new replica has to copy: the size of the leader's replica, or else of the largest.
    pub(super) fn partition_bytes(&self, id: PartitionId, state: &PartitionState) -> u64 {
        match self.0.contains_key(&state.leader) {
            true => self.replica_bytes(state.leader, id),
            false => state.replicas.iter().map(|broker| self.replica_bytes(*broker, id)).max().unwrap_or(0),
        }
    }

    /// Returns the capacity and the free space of `broker`, in bytes.
    pub(super) fn disk(&self, broker: i32) -> Option<(u64, u64)> {
        self.0.get(&broker)?.disk
    }

    /// Returns true unless `bytes` more would bring `broker` close to rejecting writes or deleting old records.
    pub(super) fn fits(&self, broker: i32, bytes: u64) -> bool {
        let has_space = |(capacity, free): (u64, u64)| free.saturating_sub(2 * disk_full_threshold(capacity)) >= bytes;
        self.disk(broker).is_none_or(has_space)
    }

    /// Returns an unfenced broker that has not reported.
    pub(crate) fn missing(&self, image: &MetadataImage) -> Option<i32> {
        image.brokers.keys().copied().find(|id| !image.is_fenced(*id) && !self.0.contains_key(id))
    }
}
