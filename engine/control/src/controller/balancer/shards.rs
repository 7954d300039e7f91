//! The spread of the replicas over the shards of each broker, by topic and role.
//!
//! The balancer never moves a replica for the sake of a shard. Among the moves that it needs anyway, it prefers those
//! that take from the fullest shard. A replica that the plan adds is on no shard yet, because the controller will give
//! it the emptiest one.

use std::collections::BTreeMap;

use super::shares::SparseCounts;

/// A search looks at up to this many candidates if the best so far would make a topic uneven over the shards.
pub(super) const MAX_CANDIDATES: usize = 512;

/// A set of replicas that should be even over the shards of their broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    /// `None` for the replicas of all topics.
    pub(super) topic: Option<u32>,
    pub(super) broker: u32,
    /// True for preferred leaders, false for followers.
    pub(super) is_leader: bool,
}

#[derive(Default)]
struct GroupCounts {
    by_shard: SparseCounts,
    min: i32,
    max: i32,
}

/// The number of replicas of each group on each shard.
#[derive(Default)]
pub(super) struct ShardLoads(BTreeMap<Group, GroupCounts>);

impl ShardLoads {
    /// Adds `change` to the count of `shard`, which is one of `shards`.
    pub(super) fn add(&mut self, group: Group, shard: usize, shards: usize, change: i32) {
        let counts = self.0.entry(group).or_default();
        counts.by_shard.add(shard, change);
        let has_unused_shard = counts.by_shard.values().len() < shards;
        counts.min = if has_unused_shard { 0 } else { counts.by_shard.values().min().unwrap_or(0) };
        counts.max = counts.by_shard.values().max().unwrap_or(0);
    }

    /// Returns how many replicas `shard` has fewer than the fullest shard.
    pub(super) fn below_fullest(&self, group: Group, shard: usize) -> i64 {
        self.0.get(&group).map_or(0, |counts| i64::from(counts.max) - counts.by_shard.get(shard))
    }

    /// Returns how many replicas `shard` has more than the emptiest shard.
    pub(super) fn above_emptiest(&self, group: Group, shard: usize) -> i64 {
        self.0.get(&group).map_or(0, |counts| counts.by_shard.get(shard) - i64::from(counts.min))
    }
}
