//! Use and capacity of the limits on state that clients accumulate.
//!
//! The code that enforces a limit only updates its own core's [`LimitStats`]: it samples the use about once a second,
//! and counts each time the limit takes effect. It never logs. A [`LimitSummary`] combines the cores, for the metrics
//! and for the one task per node that logs warnings.

use std::ops::Index;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{CoreStats, Counter, Gauge};

/// Maximum length in bytes of the name that is kept with a sample. Clients choose group ids of up to 2 KiB.
const MAX_NAME_BYTES: usize = 255;

/// A limit on state that clients accumulate. It applies to each shard unless its description names another scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// Memory for groups, their members, committed offsets and the state of share partitions.
    GroupBytes,
    /// Members of one classic group (`group.max.size`).
    ClassicGroupMembers,
    /// Members of one consumer group (`group.consumer.max.size`).
    ConsumerGroupMembers,
    /// Members of one share group (`group.share.max.size`).
    ShareGroupMembers,
    /// Members of one streams group (`group.streams.max.size`).
    StreamsGroupMembers,
    /// Memory for transactional ids and the partition lists of their transactions.
    TransactionalIdBytes,
    /// Memory for the state that partitions keep about idempotent and transactional producers.
    ProducerBytes,
    /// Pairs of a producer and a partition with an unfinished transaction.
    OpenTransactions,
    /// Fetch sessions in use (`max.incremental.fetch.session.cache.slots`).
    FetchSessions,
    /// Memory for the partitions of the fetch sessions in use.
    FetchSessionBytes,
    /// Share sessions (`group.share.max.share.sessions`).
    ShareSessions,
    /// Memory for the partitions of share sessions.
    ShareSessionBytes,
    /// In-flight offset ranges of one share partition.
    SharePartitionRanges,
    /// Pairs of a client and a quota whose usage the node tracks.
    QuotaClients,
    /// Client connections of the node or of one listener (`max.connections`).
    Connections,
    /// Connections from one address (`max.connections.per.ip`).
    ConnectionsPerIp,
    /// Partitions of the cluster.
    Partitions,
    /// Memory for the cluster's configs, ACLs, quotas, credentials and delegation tokens.
    SettingBytes,
}

impl Limit {
    /// All limits, in discriminant order.
    pub const ALL: [Limit; 18] = [
        Limit::GroupBytes,
        Limit::ClassicGroupMembers,
        Limit::ConsumerGroupMembers,
        Limit::ShareGroupMembers,
        Limit::StreamsGroupMembers,
        Limit::TransactionalIdBytes,
        Limit::ProducerBytes,
        Limit::OpenTransactions,
        Limit::FetchSessions,
        Limit::FetchSessionBytes,
        Limit::ShareSessions,
        Limit::ShareSessionBytes,
        Limit::SharePartitionRanges,
        Limit::QuotaClients,
        Limit::Connections,
        Limit::ConnectionsPerIp,
        Limit::Partitions,
        Limit::SettingBytes,
    ];

    /// Returns the limit's name in metrics and log lines. It ends in `_bytes` if the limit is measured in bytes.
    pub fn name(self) -> &'static str {
        match self {
            Limit::GroupBytes => "group_bytes",
            Limit::ClassicGroupMembers => "classic_group_members",
            Limit::ConsumerGroupMembers => "consumer_group_members",
            Limit::ShareGroupMembers => "share_group_members",
            Limit::StreamsGroupMembers => "streams_group_members",
            Limit::TransactionalIdBytes => "transactional_id_bytes",
            Limit::ProducerBytes => "producer_bytes",
            Limit::OpenTransactions => "open_transactions",
            Limit::FetchSessions => "fetch_sessions",
            Limit::FetchSessionBytes => "fetch_session_bytes",
            Limit::ShareSessions => "share_sessions",
            Limit::ShareSessionBytes => "share_session_bytes",
            Limit::SharePartitionRanges => "share_partition_ranges",
            Limit::QuotaClients => "quota_clients",
            Limit::Connections => "connections",
            Limit::ConnectionsPerIp => "connections_per_ip",
            Limit::Partitions => "partitions",
            Limit::SettingBytes => "setting_bytes",
        }
    }
}

/// A sample of a limit, in the limit's unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The amount in use. It exceeds `capacity` if existing clients use a reserve, or if the limit was lowered.
    pub used: usize,
    /// The amount from which the limit affects new clients. 0 if the limit does not apply on this core.
    pub capacity: usize,
}

impl Usage {
    /// Returns the used fraction of the capacity, or 0 if there is no capacity.
    pub fn ratio(self) -> f64 {
        if self.capacity == 0 { 0.0 } else { self.used as f64 / self.capacity as f64 }
    }
}

/// One core's metrics of one limit. Only that core may update them.
#[derive(Debug, Default)]
pub struct LimitStats {
    used: Gauge,
    capacity: Gauge,
    reached: Counter,
    largest: Mutex<String>,
}

impl LimitStats {
    /// Publishes the current use and capacity.
    pub fn sample(&self, used: usize, capacity: usize) {
        let clamp = |value| i64::try_from(value).unwrap_or(i64::MAX);
        self.used.set(clamp(used));
        self.capacity.set(clamp(capacity));
    }

    /// Publishes a limit that applies to each of many things, such as groups. `largest` is the use and the name of the
    /// largest one, or `None` if there is none. For a limit on their sum, the use is that sum.
    pub fn sample_largest(&self, largest: Option<(usize, &str)>, capacity: usize) {
        let (used, name) = largest.unwrap_or_default();
        self.sample(used, capacity);
        name[..name.floor_char_boundary(MAX_NAME_BYTES)].clone_into(&mut self.largest());
    }

    /// Counts that the limit has rejected a request or has evicted state early, `times` times.
    pub fn count_reached(&self, times: u64) {
        self.reached.add(times);
    }

    fn usage(&self) -> Usage {
        Usage { used: self.used.get() as usize, capacity: self.capacity.get() as usize }
    }

    fn largest(&self) -> MutexGuard<'_, String> {
        self.largest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One core's metrics of all limits, indexed by [`Limit`].
#[derive(Debug, Default)]
pub struct LimitTable([LimitStats; Limit::ALL.len()]);

impl Index<Limit> for LimitTable {
    type Output = LimitStats;

    fn index(&self, limit: Limit) -> &LimitStats {
        &self.0[limit as usize]
    }
}

/// The state of one limit on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitSummary {
    /// The sample of the fullest core. A sum would hide one full shard among many empty ones.
    pub usage: Usage,
    /// The index of the fullest core.
    pub core: usize,
    /// The name of the group or address that `usage` describes, or of the core's partition with the most producers.
    /// Empty for other limits.
    pub largest: String,
    /// How often the limit has taken effect, on all cores together.
    pub reached: u64,
}

impl LimitSummary {
    /// Combines the metrics of `cores`, which are given in the order of their indexes.
    pub fn new(limit: Limit, cores: &[impl AsRef<CoreStats>]) -> LimitSummary {
        let of_cores = || cores.iter().map(|core| &core.as_ref().limits[limit]);
        let samples = of_cores().enumerate().map(|(core, stats)| (stats.usage(), core, stats));
        let fullest = samples
            .filter(|(usage, ..)| usage.capacity > 0)
            .reduce(|fullest, next| if next.0.ratio() > fullest.0.ratio() { next } else { fullest });
        let (usage, core, largest) =
            fullest.map(|(usage, core, stats)| (usage, core, stats.largest().clone())).unwrap_or_default();
        LimitSummary { usage, core, largest, reached: of_cores().map(|stats| stats.reached.get()).sum() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn limits_are_listed_in_discriminant_order() {
        assert!(Limit::ALL.iter().enumerate().all(|(index, limit)| *limit as usize == index));
    }

    #[test]
    fn the_summary_shows_the_fullest_core_and_sums_the_counts() {
        let (limit, cores) = (Limit::ShareGroupMembers, [(); 4].map(|()| Arc::new(CoreStats::default())));
        cores[1].limits[limit].sample_largest(None, 100);
        assert_eq!(LimitSummary::new(limit, &cores).usage, Usage { used: 0, capacity: 100 });
        cores[1].limits[limit].sample_largest(Some((50, "large")), 100);
        cores[2].limits[limit].sample_largest(Some((9, &"é".repeat(200))), 10);
        cores.iter().for_each(|core| core.limits[limit].count_reached(2));
        let expected =
            LimitSummary { usage: Usage { used: 9, capacity: 10 }, core: 2, largest: "é".repeat(127), reached: 8 };
        assert_eq!(LimitSummary::new(limit, &cores), expected);
    }
}
