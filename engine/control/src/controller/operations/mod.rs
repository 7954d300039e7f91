//! Long-running changes of the cluster: drains, decommissions, rebalances and changes of the replica count.
//!
//! The metadata holds the goal of each operation. The active controller compares the image with that goal, and takes
//! [`steps`] that consist of ordinary reassignments and elections. Plans and load reports are soft state, which a new
//! controller computes again. `engine/docs/operations.md` has the design.

pub mod api;
pub(crate) mod automatic;
pub(crate) mod checks;
pub mod load;
pub(crate) mod planning;
pub(crate) mod runner;
pub(crate) mod status;
pub mod steps;

use std::collections::BTreeSet;

use engine_metadata::image::Topic;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::ids::PartitionId;
use engine_runtime::io::YieldBudget;
use load::Loads;

use super::brokers::PARTITIONS_PER_COST;

/// The maximum number of moves in progress. It bounds the size of every step, including a cancellation.
pub(crate) const MAX_MOVES: usize = 256;

/// The inputs of the decisions about operations.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub image: &'a MetadataImage,
    pub loads: &'a Loads,
    pub settings: &'a Settings,
    /// The time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    pub yield_budget: &'a YieldBudget,
}

impl<'a> View<'a> {
    /// Calls `visit` for each partition, in the order of topic ids.
    async fn for_each_partition(&self, mut visit: impl FnMut(&'a Topic, PartitionId, &'a PartitionState)) {
        for topic in self.image.topics.values() {
            self.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
            for (partition, state) in (0..).zip(&topic.partitions) {
                visit(topic, PartitionId { topic_id: topic.id, partition }, state);
            }
        }
    }

    /// Returns a name such as `orders-3`. The topic must exist.
    fn name(&self, id: PartitionId) -> String {
        format!("{}-{}", self.image.topics[&id.topic_id].name, id.partition)
    }

    /// Returns the number of reassignments that belong to no operation.
    pub(crate) async fn other_reassignments(&self) -> u64 {
        let (moves, mut count) = (&self.image.operations.moves, 0);
        self.for_each_partition(|_, id, state| {
            count += u64::from(state.is_being_reassigned() && !moves.contains_key(&(id.topic_id, id.partition)));
        })
        .await;
        count
    }

    /// Returns the registered brokers that are fenced.
    fn down_nodes(&self) -> BTreeSet<i32> {
        self.image.brokers.keys().copied().filter(|id| self.image.is_fenced(*id)).collect()
    }

    /// Returns the brokers that the controller or an operator has degraded.
    fn degraded_nodes(&self) -> BTreeSet<i32> {
        self.image.conditions.keys().copied().filter(|id| self.image.is_degraded(*id)).collect()
    }

    /// Returns `requested`, or else the cluster's default throttle.
    pub(crate) fn throttle(&self, requested: Option<u64>) -> u64 {
        requested.unwrap_or_else(|| self.image.broker_values(self.settings).number("balancer.throttled.rate") as u64)
    }
}

/// Returns the replicas that a partition has once its reassignment, if any, is complete.
fn target_of(state: &PartitionState) -> Vec<i32> {
    state.replicas.iter().copied().filter(|replica| !state.removing.contains(replica)).collect()
}

/// Returns true if `broker` may become the leader while the partition has one: it is in the ISR, and is neither fenced
/// nor demoted.
pub(super) fn can_take_over(image: &MetadataImage, state: &PartitionState, broker: i32) -> bool {
    state.isr.contains(&broker) && !image.is_fenced(broker) && !image.is_demoted(broker)
}
