//! Counts the replicas on each shard of each broker, so that the controller can choose slots without a scan.
//!
//! A replica's *slot* is a number in its partition's state. The replica is on the shard `slot % shards` of its broker.
//!
//! Invariant: the counts depend only on the partitions and on the brokers' shard counts, not on the order of the
//! records. A snapshot therefore need not contain them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::brokers::Broker;
use crate::partitions::PartitionState;

/// The most shards of one broker that placement tells apart. It bounds the memory that a registration can cause.
const MAX_COUNTED_SHARDS: u32 = 4_096;

/// The part that a replica has in its partition's assignment. Each role is spread over the shards on its own, because
/// a leader does much more work than a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The first replica.
    PreferredLeader,
    /// Any other replica.
    Follower,
}

impl PartitionState {
    /// Returns the broker id and role of each replica, without those that a reassignment is removing.
    pub fn roles(&self) -> impl Iterator<Item = (i32, Role)> {
        let roles = std::iter::once(Role::PreferredLeader).chain(std::iter::repeat(Role::Follower));
        self.replicas.iter().copied().filter(|broker| !self.removing.contains(broker)).zip(roles)
    }
}

impl Broker {
    /// Returns the number of shards over which placement spreads the broker's replicas; at least 1.
    pub fn counted_shards(&self) -> usize {
        self.shards.clamp(1, MAX_COUNTED_SHARDS) as usize
    }
}

/// The replicas on each shard of each registered broker, by role. A copy shares the brokers that it does not change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardCounts(BTreeMap<i32, Arc<Vec<[u32; 2]>>>);

impl ShardCounts {
    /// Returns the number of replicas with `role` on a shard of `broker`, or 0 if there is no such shard.
    pub fn get(&self, broker: i32, shard: usize, role: Role) -> u32 {
        self.0.get(&broker).and_then(|shards| shards.get(shard)).map_or(0, |counts| counts[role as usize])
    }

    /// Counts one more replica.
    pub fn add_replica(&mut self, broker: i32, slot: u32, role: Role) {
        self.change_replica(broker, slot, role, 1);
    }

    /// Counts the replicas of `after` instead of those of `before`. `None` is a partition that does not exist.
    pub fn replace(&mut self, before: Option<&PartitionState>, after: Option<&PartitionState>) {
        // Most records change only the leader or the ISR.
        if before
            .zip(after)
            .is_some_and(|(before, after)| before.slots == after.slots && before.roles().eq(after.roles()))
        {
            return;
        }
        for (state, change) in [(before, -1), (after, 1)] {
            let Some(state) = state else { continue };
            for (broker, role) in state.roles() {
                if let Some(slot) = state.slot(broker) {
                    self.change_replica(broker, slot, role, change);
                }
            }
        }
    }

    /// Starts to count the replicas of `broker`. Reads all `partitions` if the broker is new or has another number of
    /// shards than before.
    pub(super) fn register<'a>(&mut self, broker: &Broker, partitions: impl Iterator<Item = &'a PartitionState>) {
        let shards = broker.counted_shards();
        if self.0.get(&broker.id).is_some_and(|known| known.len() == shards) {
            return;
        }
        let mut counts = vec![[0; 2]; shards];
        for state in partitions {
            let role = state.roles().find(|(id, _)| *id == broker.id);
            if let Some((slot, (_, role))) = state.slot(broker.id).zip(role) {
                counts[slot as usize % shards][role as usize] += 1;
            }
        }
        self.0.insert(broker.id, Arc::new(counts));
    }

    pub(super) fn unregister(&mut self, broker: i32) {
        self.0.remove(&broker);
    }

    fn change_replica(&mut self, broker: i32, slot: u32, role: Role, change: i32) {
        let Some(shards) = self.0.get_mut(&broker).map(Arc::make_mut) else { return };
        let shard = slot as usize % shards.len();
        let count = &mut shards[shard][role as usize];
        // Only a malformed record, which lists a broker twice, can take a count below 0.
        *count = count.saturating_add_signed(change);
    }
}
