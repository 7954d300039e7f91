//! Replication throttles (KIP-73): which replicas are throttled, and how much a leader may send to them.
//!
//! Each connection to a follower has a [`Credit`] for the leader's rate and one for the follower's. When a credit is
//! used up, the connection waits for more from the broker that the rate belongs to. A follower's rate therefore holds
//! for the sum of all its leaders.
//!
//! The throttle of an operation works in the same way, with limiters and credits of its own. It applies to the replicas
//! that the operation is adding, and is read from the image, so it ends with the move. `Backlog` decides which bytes
//! count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use engine_metadata::configs::list;
use engine_metadata::image::Topic;
use engine_runtime::io::SharedRateLimiter;

use crate::shard::context::ShardContext;
use crate::shard::partition::replica_state::follower_link::Throttles;

/// Returns this broker's `leader.replication.throttled.rate`, in bytes per second.
pub(super) fn leader_rate(context: &ShardContext) -> f64 {
    context.image().broker_values(&context.settings).number("leader.replication.throttled.rate") as f64
}

/// Returns the `follower.replication.throttled.rate` of `broker`, in bytes per second.
pub(super) fn follower_rate(context: &ShardContext, broker: i32) -> f64 {
    context.image().values_of(broker, &context.settings).number("follower.replication.throttled.rate") as f64
}

/// Returns the throttle of the operation that moves data, in bytes per second.
pub(super) fn move_rate(context: &ShardContext) -> f64 {
    let throttle = context.image().operations.moving_data().map_or(0, |operation| operation.progress.throttle);
    if throttle == 0 { SharedRateLimiter::UNLIMITED } else { throttle as f64 }
}

/// Waits until this node's `follower.replication.throttled.rate` allows `bytes`.
pub(in crate::shard) async fn acquire_follower_rate(context: &ShardContext, bytes: u64) {
    let rate = || follower_rate(context, context.settings.node_id);
    context.rate_limiters.follower.acquire(&context.io, bytes, rate).await;
}

/// Waits until the throttle of an operation allows this node to receive `bytes`.
pub(in crate::shard) async fn acquire_move_rate(context: &ShardContext, bytes: u64) {
    context.rate_limiters.received_moves.acquire(&context.io, bytes, || move_rate(context)).await;
}

/// The bytes that one connection may still send under one throttle.
#[derive(Default)]
pub(super) struct Credit {
    /// Negative after a batch that was larger than the credit.
    bytes: i64,
    /// False if the throttle does not apply to the next send.
    applies: bool,
}

impl Credit {
    /// Returns how many bytes the next send may have, at least 1. `bytes_per_second` is `None` if the throttle does not
    /// apply to that send.
    ///
    /// If the credit is used up, first calls `acquire` for the debt and for one burst of the rate. Returns `None` if
    /// `acquire` returns false.
    pub(super) async fn available(
        &mut self,
        bytes_per_second: Option<f64>,
        acquire: impl AsyncFnOnce(u64) -> bool,
    ) -> Option<usize> {
        let limit = bytes_per_second.filter(|rate| *rate < SharedRateLimiter::UNLIMITED);
        self.applies = limit.is_some();
        let Some(rate) = limit else { return Some(usize::MAX) };
        let burst = ((rate * SharedRateLimiter::BURST.as_secs_f64()) as i64).max(1);
        if self.bytes <= 0 {
            acquire(burst.abs_diff(self.bytes)).await.then_some(())?;
            self.bytes = burst;
        }
        // The rate may have been lowered.
        self.bytes = self.bytes.min(burst);
        Some(self.bytes as usize)
    }

    /// Deducts the send that follows a call of [`Credit::available`].
    pub(super) fn spend(&mut self, bytes: usize) {
        self.bytes -= if self.applies { bytes as i64 } else { 0 };
    }
}

/// Caches one topic's parsed `leader.replication.throttled.replicas` and `follower.replication.throttled.replicas`
/// configs, which can have thousands of entries. Keeping only the most recent topic is enough, because a topic's
/// partitions are looked up consecutively.
#[derive(Default)]
pub(super) struct ThrottledReplicas {
    topic: Weak<Topic>,
    leaders: ReplicaList,
    followers: ReplicaList,
}

impl ThrottledReplicas {
    pub(super) fn get(&mut self, topic: &Arc<Topic>, partition: i32, leader: i32, follower: i32) -> Throttles {
        if self.topic.as_ptr() != Arc::as_ptr(topic) {
            self.topic = Arc::downgrade(topic);
            self.leaders = ReplicaList::parse(&topic.configs, "leader.replication.throttled.replicas");
            self.followers = ReplicaList::parse(&topic.configs, "follower.replication.throttled.replicas");
        }
        Throttles {
            leader_side: self.leaders.contains(partition, leader),
            follower_side: self.followers.contains(partition, follower),
            is_move: false,
        }
    }
}

#[derive(Default)]
struct ReplicaList {
    has_all: bool,
    replicas: BTreeSet<(i32, i32)>,
}

impl ReplicaList {
    fn parse(configs: &BTreeMap<String, String>, name: &str) -> ReplicaList {
        let text = configs.get(name).map_or("", |text| text.trim());
        let replica = |element: &str| {
            let (partition, broker) = element.split_once(':')?;
            partition.parse().ok().zip(broker.parse().ok())
        };
        ReplicaList { has_all: text == "*", replicas: list(text).filter_map(replica).collect() }
    }

    fn contains(&self, partition: i32, broker: i32) -> bool {
        self.has_all || self.replicas.contains(&(partition, broker))
    }
}

#[cfg(test)]
mod tests {
    use wire::protocol::Uuid;

    use super::*;

    #[test]
    fn cached_lists_follow_config_changes() {
        let set = |topic: &mut Arc<Topic>, side: &str, list: &str| {
            Arc::make_mut(topic).configs.insert(format!("{side}.replication.throttled.replicas"), list.to_owned());
        };
        let mut topic = Arc::new(Topic::new("t", Uuid::ZERO));
        let mut lists = ThrottledReplicas::default();
        assert_eq!(lists.get(&topic, 4, 1, 2), Throttles::default());
        set(&mut topic, "leader", "3:2, 4:1");
        assert_eq!(lists.get(&topic, 4, 1, 2), Throttles { leader_side: true, ..Throttles::default() });
        set(&mut topic, "follower", "*");
        assert_eq!(lists.get(&topic, 3, 1, 2), Throttles { follower_side: true, ..Throttles::default() });
    }
}
