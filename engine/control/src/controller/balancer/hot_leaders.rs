//! Separates busy leaders that share a shard, by reordering replicas.
//!
//! A leader is *hot* from [`HOT_TRAFFIC`] on. Of two hot leaders on one shard, the less busy one passes its leadership
//! to a replica whose shard is *idle*: the leaders on that shard have at most a quarter of the partition's traffic. The
//! new shard then has no other reason to pass the leadership on, so the search never undoes its own work.

use std::collections::BTreeMap;

use super::Work;
use super::layout::Layout;

/// In bytes per second.
const HOT_TRAFFIC: u64 = 1 << 20;
const IDLE_DIVISOR: u64 = 4;

/// One change of a preferred leader. All fields are indices.
pub(super) struct Separation {
    pub(super) partition: usize,
    /// The hot partition that stays on the shard.
    pub(super) neighbour: usize,
    pub(super) from: usize,
    pub(super) to: usize,
}

#[derive(Default)]
struct ShardTraffic {
    total: u64,
    /// The hot partitions, the busiest first.
    hot: Vec<usize>,
}

/// The traffic of the preferred leaders, by broker and shard.
#[derive(Default)]
pub(super) struct LeaderTraffic(BTreeMap<(usize, usize), ShardTraffic>);

/// Returns the broker and the shard of a replica, or `None` if the replica is on no shard yet.
fn place(layout: &Layout<'_>, partition: usize, broker: usize) -> Option<(usize, usize)> {
    let has_one_shard = layout.cluster.brokers.get(broker)?.shards == 1;
    Some((broker, layout.shard(partition, broker).or(has_one_shard.then_some(0))?))
}

impl LeaderTraffic {
    pub(super) async fn new(layout: &Layout<'_>, work: &mut Work<impl AsyncFnMut()>) -> LeaderTraffic {
        let mut shards = LeaderTraffic::default();
        for (partition, slot) in layout.partitions.iter().enumerate() {
            work.add(1).await;
            if layout.cluster.partitions[partition].traffic > 0 {
                work.add(8).await;
                shards.add(layout, partition, slot.replicas[0]);
            }
        }
        shards
    }

    fn add(&mut self, layout: &Layout<'_>, partition: usize, broker: usize) {
        let traffic = |partition: usize| layout.cluster.partitions[partition].traffic;
        let Some(place) = place(layout, partition, broker) else { return };
        let shard = self.0.entry(place).or_default();
        shard.total = shard.total.saturating_add(traffic(partition));
        if traffic(partition) >= HOT_TRAFFIC {
            let position = shard.hot.partition_point(|other| traffic(*other) >= traffic(partition));
            shard.hot.insert(position, partition);
        }
    }

    /// Returns true if `partition` is the only hot leader on its shard, and would join another one on `follower`.
    pub(super) fn would_collide(&self, layout: &Layout<'_>, partition: usize, follower: usize) -> bool {
        let hot =
            |broker| place(layout, partition, broker).and_then(|it| self.0.get(&it)).map_or(&[][..], |it| &it.hot);
        layout.cluster.partitions[partition].traffic >= HOT_TRAFFIC
            && hot(layout.partitions[partition].replicas[0]) == [partition]
            && !hot(follower).is_empty()
    }

    /// Returns the changes that separate the hot leaders.
    pub(super) async fn separate(mut self, layout: &Layout<'_>, work: &mut Work<impl AsyncFnMut()>) -> Vec<Separation> {
        let mut separations = Vec::new();
        for source in Vec::from_iter(self.0.keys().copied()) {
            for partition in self.0[&source].hot.clone().into_iter().rev() {
                work.add(16).await;
                let slot = &layout.partitions[partition];
                let traffic = layout.cluster.partitions[partition].traffic;
                let Some(&neighbour) = self.0[&source].hot.iter().find(|other| **other != partition) else { break };
                let idle = |&broker: &usize| {
                    let shard = self.0.get(&place(layout, partition, broker)?);
                    let is_idle = shard.is_none_or(|it| it.hot.is_empty() && it.total <= traffic / IDLE_DIVISOR);
                    (is_idle && layout.is_eligible(broker)).then_some((shard.map_or(0, |it| it.total), broker))
                };
                let Some((_, to)) = slot.replicas[1..].iter().filter_map(idle).min().filter(|_| slot.is_movable) else {
                    continue;
                };
                let shard = self.0.get_mut(&source).expect("no shard is removed");
                shard.hot.retain(|other| *other != partition);
                shard.total = shard.total.saturating_sub(traffic);
                self.add(layout, partition, to);
                separations.push(Separation { partition, neighbour, from: source.0, to });
            }
        }
        separations
    }
}
