//! The statistics of a node's topics, partitions and data directories.
//!
//! The request path only adds to counters of its own core: a partition counts its appends, and a [`TrafficBuffer`] counts
//! fetches and errors. Once per second, each core moves the changes into the node's [`TopicTable`], in small steps. A
//! core never blocks on the table's lock, and holds it only for one step.
//!
//! At most `metrics.max.series` topics have counters of their own. A topic gets them with its first traffic while some
//! are free, and keeps them until it is deleted. All other traffic is added to one set of shared counters.
//!
//! Invariant: every counter is monotonic, and all traffic is added to exactly one exported set of counters.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use engine_metadata::configs::broker_configs::BrokerValues;
use engine_runtime::io::Instant;
use engine_storage::shard::message::PartitionId;
use engine_storage::shard::reports::partitions::{LeaderOffsets, PartitionSample};
use wire::protocol::Uuid;

use super::ranking::RecentRate;
use super::report::Traffic;
use super::shared_table::SharedTable;
use super::summary::TopicUsage;

/// The entries of a [`TrafficBuffer`] before they are merged by topic.
const BUFFER_ENTRIES: usize = 256;
/// A `BTreeMap` needs up to this multiple of the size of its entries.
const MAP_OVERHEAD: usize = 2;

/// The dynamic broker configs that select the labelled metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetricsOptions {
    /// `metrics.max.series`.
    pub max_series: usize,
    /// `metrics.partitions.enable`.
    pub has_partitions: bool,
    /// `metrics.kafka.exporter.enable`.
    pub has_exporter_names: bool,
}

impl MetricsOptions {
    /// Reads the options from a broker's configs.
    pub fn new(values: &BrokerValues<'_>) -> MetricsOptions {
        MetricsOptions {
            max_series: usize::try_from(values.number("metrics.max.series")).unwrap_or(0),
            has_partitions: values.boolean("metrics.partitions.enable"),
            has_exporter_names: values.boolean("metrics.kafka.exporter.enable"),
        }
    }

    fn needs_partitions(self) -> bool {
        self.has_partitions || self.has_exporter_names
    }
}

/// The traffic that one core's handlers have counted since the core last published it.
pub struct TrafficBuffer {
    /// In order of arrival, so that counting needs neither a lookup nor an allocation.
    recent: RefCell<Vec<(Uuid, Traffic)>>,
    merged: RefCell<BTreeMap<Uuid, Traffic>>,
}

impl Default for TrafficBuffer {
    fn default() -> TrafficBuffer {
        TrafficBuffer { recent: RefCell::new(Vec::with_capacity(BUFFER_ENTRIES)), merged: RefCell::default() }
    }
}

impl TrafficBuffer {
    /// Counts traffic of a topic that exists in the metadata.
    pub fn add(&self, topic: Uuid, traffic: Traffic) {
        let mut recent = self.recent.borrow_mut();
        match recent.last_mut() {
            _ if traffic == Traffic::default() => {}
            Some((last, total)) if *last == topic => *total += traffic,
            _ => {
                if recent.len() == BUFFER_ENTRIES {
                    self.merge(&mut recent);
                }
                recent.push((topic, traffic));
            }
        }
    }

    fn merge(&self, recent: &mut Vec<(Uuid, Traffic)>) {
        let mut merged = self.merged.borrow_mut();
        recent.drain(..).for_each(|(topic, traffic)| *merged.entry(topic).or_default() += traffic);
    }

    pub(crate) fn take(&self) -> BTreeMap<Uuid, Traffic> {
        self.merge(&mut self.recent.borrow_mut());
        self.merged.take()
    }
}

/// A topic with at least one replica on this broker.
#[derive(Debug)]
struct TopicEntry {
    replicas: usize,
    size_bytes: u64,
    total: Traffic,
    /// The traffic since the topic got counters of its own.
    series: Option<Box<Traffic>>,
    rate: RecentRate,
    /// The rates of the produced bytes, the produced records and the consumed bytes.
    parts: [RecentRate; 3],
}

/// A partition that this broker leads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderRow {
    pub(crate) offsets: LeaderOffsets,
    pub(crate) size_bytes: u64,
}

/// The totals over all cores.
#[derive(Debug, Default)]
pub struct TopicTable {
    options: MetricsOptions,
    /// Counts how often the rows of partitions were switched on. Each time, the shards must sample all partitions.
    row_generation: u64,
    topics: BTreeMap<Uuid, TopicEntry>,
    /// The number of topics with counters of their own.
    series: usize,
    other: Traffic,
    /// The traffic of all topics, including deleted ones.
    total: Traffic,
    /// The record bytes in each data directory, by its index.
    dir_bytes: BTreeMap<usize, u64>,
    /// Empty unless the options need them.
    leaders: BTreeMap<PartitionId, LeaderRow>,
    /// For each led partition with an open transaction: the last stable offset, when it was first seen there, and the
    /// age of the transaction at that time.
    blocked: BTreeMap<PartitionId, (i64, Instant, Duration)>,
}

impl TopicTable {
    /// Applies new options. Topics beyond a lowered limit lose their counters.
    pub(crate) fn configure(&mut self, options: MetricsOptions) {
        let before = std::mem::replace(&mut self.options, options);
        self.row_generation += u64::from(options.needs_partitions() && !before.needs_partitions());
        if !options.needs_partitions() {
            self.leaders.clear();
        }
        if self.series > options.max_series {
            let with_series = self.topics.values_mut().filter(|entry| entry.series.is_some());
            with_series.skip(options.max_series).for_each(|entry| entry.series = None);
            self.series = options.max_series;
        }
    }

    pub(crate) fn apply(&mut self, sample: &PartitionSample, now: Instant) {
        let PartitionSample { id, before, offsets, produced_records, produced_bytes, .. } = *sample;
        let entry = self.topics.entry(id.topic_id).or_insert_with(|| TopicEntry {
            replicas: 0,
            size_bytes: 0,
            total: Traffic::default(),
            series: None,
            rate: RecentRate::new(now),
            parts: [RecentRate::new(now); 3],
        });
        if let Some(before) = before {
            entry.replicas -= 1;
            entry.size_bytes -= before.bytes;
            *self.dir_bytes.entry(before.data_dir).or_default() -= before.bytes;
        }
        if let Some(placement) = sample.now {
            entry.replicas += 1;
            entry.size_bytes += placement.bytes;
            *self.dir_bytes.entry(placement.data_dir).or_default() += placement.bytes;
        }
        let is_deleted = entry.replicas == 0;
        self.add(id.topic_id, Traffic { records_in: produced_records, bytes_in: produced_bytes, ..Traffic::default() });
        if is_deleted {
            self.series -= usize::from(self.topics.remove(&id.topic_id).is_some_and(|entry| entry.series.is_some()));
        }
        match offsets.zip(sample.now).filter(|_| self.options.needs_partitions()) {
            Some((offsets, placement)) => self.leaders.insert(id, LeaderRow { offsets, size_bytes: placement.bytes }),
            None => self.leaders.remove(&id),
        };
        match offsets.and_then(|offsets| Some((offsets.blocked_at?, offsets.blocked_ms))) {
            Some((offset, _)) if self.blocked.get(&id).is_some_and(|(known, ..)| *known == offset) => {}
            Some((offset, age_ms)) => _ = self.blocked.insert(id, (offset, now, Duration::from_millis(age_ms))),
            None => _ = self.blocked.remove(&id),
        }
    }

    /// Returns true if a replica of the topic has been sampled.
    pub(crate) fn contains(&self, topic: Uuid) -> bool {
        self.topics.contains_key(&topic)
    }

    /// Adds traffic to the topic's own counters, or else to the shared ones.
    pub(crate) fn add(&mut self, topic: Uuid, traffic: Traffic) {
        self.total += traffic;
        let Some(entry) = self.topics.get_mut(&topic).filter(|_| traffic != Traffic::default()) else {
            return self.other += traffic;
        };
        entry.total += traffic;
        if entry.series.is_none() && self.series < self.options.max_series {
            entry.series = Some(Box::default());
            self.series += 1;
        }
        *entry.series.as_deref_mut().unwrap_or(&mut self.other) += traffic;
    }

    pub(crate) fn row_generation(&self) -> u64 {
        self.row_generation
    }

    /// Returns the table's memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let entries = self.topics.len() * size_of::<(Uuid, TopicEntry)>()
            + self.leaders.len() * size_of::<(PartitionId, LeaderRow)>()
            + self.blocked.len() * size_of::<(PartitionId, (i64, Instant, Duration))>();
        entries * MAP_OVERHEAD + self.series * size_of::<Traffic>()
    }

    /// Returns the exported counters of at most `metrics.max.series` topics, and the shared counters. Topics without
    /// traffic fill the unused series, so that their counters are seen to start at 0.
    pub(crate) fn series(&self) -> (Vec<(Uuid, Traffic)>, Traffic) {
        let own = self.topics.iter().filter_map(|(id, entry)| Some((*id, *entry.series.as_deref()?)));
        let rest = self.topics.iter().filter(|(_, entry)| entry.series.is_none());
        (own.chain(rest.map(|(id, _)| (*id, Traffic::default()))).take(self.options.max_series).collect(), self.other)
    }

    /// Returns the traffic of all topics since the broker started.
    pub(crate) fn total(&self) -> Traffic {
        self.total
    }

    /// Returns the size and the recent traffic of a topic that has a replica on this broker.
    pub(crate) fn usage(&mut self, topic: Uuid, now: Instant) -> Option<TopicUsage> {
        let TopicEntry { size_bytes, total, rate, parts: [bytes_in, records_in, bytes_out], .. } =
            self.topics.get_mut(&topic)?;
        Some(TopicUsage {
            disk_bytes: *size_bytes,
            bytes_per_s: rate.read(now, total.bytes_in + total.bytes_out),
            bytes_in_per_s: bytes_in.read(now, total.bytes_in),
            records_in_per_s: records_in.read(now, total.records_in),
            bytes_out_per_s: bytes_out.read(now, total.bytes_out),
        })
    }

    /// Returns the record bytes of each topic.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (Uuid, u64)> {
        self.topics.iter().map(|(id, entry)| (*id, entry.size_bytes))
    }

    /// Returns the record bytes in each data directory, by its index.
    pub(crate) fn dir_bytes(&self) -> BTreeMap<usize, u64> {
        self.dir_bytes.clone()
    }

    /// Returns the led partitions in the order of their ids. Empty unless the options need them.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = (PartitionId, LeaderRow)> {
        self.leaders.iter().map(|(id, row)| (*id, *row))
    }

    /// Returns how long the oldest open transaction of each led partition has held back its last stable offset.
    pub(crate) fn open_transactions(&self, now: Instant) -> BTreeMap<PartitionId, Duration> {
        self.blocked.iter().map(|(id, (_, since, age))| (*id, *age + now.since(*since))).collect()
    }

    /// Returns up to `max` topics that follow `after`, each with its recent bytes per second, size and total traffic.
    pub(crate) fn page(&mut self, after: Option<Uuid>, max: usize, now: Instant) -> Vec<(Uuid, f64, u64, Traffic)> {
        let following = self.topics.range_mut((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let row = |(id, entry): (&Uuid, &mut TopicEntry)| {
            (*id, entry.rate.read(now, entry.total.bytes_in + entry.total.bytes_out), entry.size_bytes, entry.total)
        };
        following.take(max).map(row).collect()
    }
}

/// The node's [`TopicTable`].
pub type SharedTopicTable = SharedTable<TopicTable>;

#[cfg(test)]
mod tests {
    use engine_storage::shard::reports::partitions::Placement;

    use super::*;

    fn topic(number: u8) -> Uuid {
        Uuid([number; 16])
    }

    fn sample(number: u8, before: Option<u64>, now: Option<u64>, produced_records: u64) -> PartitionSample {
        let placement = |bytes| Placement { data_dir: 0, bytes };
        let (id, before, now) =
            (PartitionId { topic_id: topic(number), partition: 0 }, before.map(placement), now.map(placement));
        PartitionSample { id, before, now, offsets: None, produced_records, produced_bytes: 0 }
    }

    fn records_in(table: &TopicTable) -> (Vec<(u8, u64)>, u64) {
        let (own, other) = table.series();
        (own.iter().map(|(id, traffic)| (id.0[0], traffic.records_in)).collect(), other.records_in)
    }

    #[test]
    fn counters_stay_monotonic_as_topics_come_and_go() {
        let (mut table, now) = (TopicTable::default(), Instant(0));
        table.configure(MetricsOptions { max_series: 2, ..MetricsOptions::default() });
        (1..=4).for_each(|number| table.apply(&sample(number, None, Some(0), 0), now));
        assert_eq!(records_in(&table), (vec![(1, 0), (2, 0)], 0));
        [4, 3, 2].into_iter().for_each(|number| table.apply(&sample(number, Some(0), Some(100), 10), now));
        assert_eq!(records_in(&table), (vec![(3, 10), (4, 10)], 10), "idle topics must not use up the series");
        table.apply(&sample(4, Some(100), None, 0), now);
        table.apply(&sample(2, Some(100), Some(150), 5), now);
        assert_eq!(records_in(&table), (vec![(2, 5), (3, 10)], 10), "no record may count twice");
        table.configure(MetricsOptions { max_series: 1, ..MetricsOptions::default() });
        table.apply(&sample(3, Some(100), Some(100), 7), now);
        assert_eq!(records_in(&table), (vec![(2, 5)], 17));
        assert_eq!(table.dir_bytes()[&0], 250);
        [(1, 0), (2, 150), (3, 100)]
            .into_iter()
            .for_each(|(n, bytes)| table.apply(&sample(n, Some(bytes), None, 0), now));
        assert_eq!((records_in(&table), table.memory_bytes()), ((vec![], 17), 0));
    }

    #[test]
    fn transaction_age_restarts_when_the_stable_offset_moves() {
        let mut table = TopicTable::default();
        let mut age_at = |seconds: u64, blocked_at| {
            let offsets = LeaderOffsets { start: 0, committed: 9, end: 9, blocked_at, blocked_ms: 0 };
            let now = Instant(seconds * 1_000_000_000);
            let before = (seconds > 0).then_some(0);
            table.apply(&PartitionSample { offsets: Some(offsets), ..sample(1, before, Some(0), 0) }, now);
            table.open_transactions(now).into_values().next().map(|age| age.as_secs())
        };
        let ages = [age_at(0, Some(3)), age_at(5, Some(3)), age_at(6, Some(4)), age_at(7, None)];
        assert_eq!(ages, [Some(0), Some(5), Some(0), None]);
    }

    #[test]
    fn full_buffer_loses_nothing_and_does_not_grow() {
        let buffer = TrafficBuffer::default();
        (0..3000).for_each(|n| buffer.add(topic((n % 3) as u8), Traffic { bytes_out: 2, ..Traffic::default() }));
        assert_eq!(buffer.recent.borrow().capacity(), BUFFER_ENTRIES);
        assert_eq!(buffer.take().values().map(|traffic| traffic.bytes_out).collect::<Vec<_>>(), [2000; 3]);
        assert!(buffer.take().is_empty());
    }
}
