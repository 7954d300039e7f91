//! The goals that dictate which partitions change: evacuation and a new replication factor.
//!
//! Only the destinations are chosen. Partitions are placed in descending order of size, so that the small ones fill the
//! gaps. No other replica moves.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::layout::{Layout, MIN_RESERVE_PERCENT, RESERVE_PERCENT};
use super::leaders::Leaders;
use super::{BrokerState, Partition, Reason, Refusal, Work};

/// Replaces every replica on the broker `id`. Returns the number of partitions that become less spread over racks.
pub(super) async fn evacuate(
    layout: &mut Layout<'_>,
    id: i32,
    work: &mut Work<impl AsyncFnMut()>,
) -> Result<usize, Refusal> {
    let Some(from) = layout.brokers.iter().position(|broker| broker.id == id) else { return Ok(0) };
    let mut queue = by_size(layout, |partition| partition.replicas.contains(&id), work).await?;
    // The leaders are evened out among the partitions that change anyway.
    for (slot, partition) in layout.partitions.iter_mut().zip(&layout.cluster.partitions) {
        work.add(1).await;
        slot.is_movable = !partition.pinned && partition.replicas.contains(&id);
    }
    let mut fewer_racks = 0;
    while let Some((_, Reverse(partition))) = queue.pop() {
        work.add(2 * layout.brokers.len()).await;
        let needed = layout.partitions[partition].replicas.len();
        let position = layout.remove_replica(partition, from, Reason::Evacuation);
        let peers_in_rack = layout.in_rack(partition, from);
        let to = destination(layout, partition, needed, peers_in_rack)?;
        fewer_racks += usize::from(layout.in_rack(partition, to) > peers_in_rack);
        layout.add_replica(partition, position, to, Reason::Evacuation);
    }
    Leaders::new(layout, work).await.even_out(work).await;
    Ok(fewer_racks)
}

/// Adds or removes replicas until each partition of `topic` has `wanted`.
pub(super) async fn set_replicas(
    layout: &mut Layout<'_>,
    topic: u32,
    wanted: usize,
    work: &mut Work<impl AsyncFnMut()>,
) -> Result<(), Refusal> {
    if wanted == 0 {
        return Err(Refusal::NoReplicas);
    }
    let mut queue = by_size(layout, |it| it.topic == topic && it.replicas.len() != wanted, work).await?;
    while let Some((_, Reverse(partition))) = queue.pop() {
        for position in layout.partitions[partition].replicas.len()..wanted {
            work.add(2 * layout.brokers.len()).await;
            let to = destination(layout, partition, wanted, usize::MAX)?;
            layout.add_replica(partition, position, to, Reason::ReplicationFactor);
        }
        while layout.partitions[partition].replicas.len() > wanted {
            work.add(8).await;
            layout.remove_replica(partition, least_useful_replica(layout, partition), Reason::ReplicationFactor);
        }
    }
    Ok(())
}

/// Returns the selected partitions, largest first. Fails if one of them is offline.
async fn by_size(
    layout: &Layout<'_>,
    is_selected: impl Fn(&Partition) -> bool,
    work: &mut Work<impl AsyncFnMut()>,
) -> Result<BinaryHeap<(u64, Reverse<usize>)>, Refusal> {
    let mut queue = BinaryHeap::new();
    for (index, partition) in layout.cluster.partitions.iter().enumerate() {
        work.add(1).await;
        if is_selected(partition) {
            partition.leader.ok_or(Refusal::Offline { partition: index })?;
            queue.push((partition.bytes, Reverse(index)));
        }
    }
    Ok(queue)
}

/// Chooses the broker for a further replica of `partition`, which needs `needed` replicas in the end.
///
/// The broker's rack may have at most `max_in_rack` replicas already. That limit yields only if no broker that stays in
/// the cluster meets it.
fn destination(layout: &Layout<'_>, partition: usize, needed: usize, max_in_rack: usize) -> Result<usize, Refusal> {
    let slot = &layout.partitions[partition];
    let in_rack = |broker: &usize| layout.in_rack(partition, *broker);
    let is_new = |broker: &usize| !slot.replicas.contains(broker);
    let candidates = || layout.eligible.iter().copied().filter(is_new);
    let available = slot.replicas.len() + candidates().count();
    if available < needed {
        return Err(Refusal::TooFewBrokers { partition, needed, available });
    }
    let stays = |broker: &usize| layout.brokers[*broker].state != BrokerState::Leaving;
    let staying = (0..layout.cluster.brokers.len()).filter(is_new).filter(stays);
    let best_rack = staying.min_by_key(in_rack).expect("an eligible broker stays");
    let max_in_rack = max_in_rack.max(in_rack(&best_rack));
    let suitable = || candidates().filter(|broker| in_rack(broker) <= max_in_rack);

    let rank = |broker: &usize| {
        let is_tight = layout.replica_space(partition, *broker) > layout.space(*broker, RESERVE_PERCENT);
        let above_band = layout.bytes.loads[*broker] + slot.weight - layout.bytes.targets[*broker].high;
        let spread = layout.topic_gain(slot.topic, *broker, 1).signum();
        let measure = if slot.weight > 0 { &layout.bytes } else { &layout.replicas };
        let overshoot = if slot.weight > 0 { above_band.max(0) } else { 0 };
        (in_rack(broker), is_tight, overshoot, Reverse(spread), measure.surplus(*broker).round() as i64)
    };
    let space = |broker: &usize| layout.space(*broker, MIN_RESERVE_PERCENT);
    suitable().filter(|broker| layout.replica_space(partition, *broker) <= space(broker)).min_by_key(rank).ok_or_else(
        || {
            let id = |broker: usize| layout.brokers[broker].id;
            match suitable().max_by_key(space) {
                Some(it) => Refusal::NoSpace {
                    partition,
                    bytes: layout.replica_space(partition, it),
                    broker: id(it),
                    available: space(&it),
                },
                None => Refusal::RackUnavailable { partition, broker: id(best_rack) },
            }
        },
    )
}

/// Chooses the replica to remove: one that is down or leaving, else one in the most crowded rack. Among equals, the
/// leader stays, and a drained broker comes first. A replica on a shard that has too few stays too. The fullest broker
/// then loses its replica.
fn least_useful_replica(layout: &Layout<'_>, partition: usize) -> usize {
    let slot = &layout.partitions[partition];
    let measure = if slot.weight > 0 { &layout.bytes } else { &layout.replicas };
    let rank = |broker: &usize| {
        let state = layout.brokers[*broker].state;
        let is_follower = layout.cluster.partitions[partition].leader != Some(layout.brokers[*broker].id);
        let [below_fullest, _] = layout.below_fullest_shard(partition, *broker);
        (
            (state == BrokerState::Down, state == BrokerState::Leaving),
            layout.in_rack(partition, *broker),
            (is_follower, state == BrokerState::Drained, *broker != slot.replicas[0]),
            Reverse(below_fullest.max(1)),
            measure.surplus(*broker).round() as i64,
            Reverse(below_fullest),
        )
    };
    slot.replicas.iter().copied().max_by_key(rank).expect("a partition has a replica")
}
