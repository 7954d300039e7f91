//! Chooses the slot of each new replica, and with it the shard `slot % shards` that stores the replica.
//!
//! Handlers only decide on brokers. [`assign`] then completes their records, so no handler can forget a slot. Preferred
//! leaders and followers are spread separately:
//!
//! - The replicas of a new topic that have one role on one broker get consecutive slots. Those are even for every
//!   number of shards. The first goes to the shard with the fewest replicas of that role.
//! - A replica that is added later goes to the shard with the fewest replicas of its topic and role, and among those to
//!   the one with the fewest replicas of its role.
//!
//! Invariant: a broker's slot for a partition never changes. The broker keeps a log for the partition until the topic
//! is deleted, and a second log on another shard would lose against the first at the next recovery.

use std::collections::BTreeMap;

use engine_metadata::metadata::partitions::PartitionState;
use engine_metadata::metadata::slots::{Role, ShardCounts};
use engine_metadata::metadata::{MetadataImage, MetadataRecord};
use wire::protocol::Uuid;

use super::Context;
use super::brokers::PARTITIONS_PER_COST;

/// Gives a slot to every replica in the records of `context` that has none.
pub(super) async fn assign(context: &mut Context<'_>) {
    let misses_slot = |record: &MetadataRecord| match record {
        MetadataRecord::Partition { state, .. } => state.replicas.iter().any(|broker| state.slot(*broker).is_none()),
        _ => false,
    };
    if !context.records.iter().any(misses_slot) {
        return;
    }
    let image = context.image;
    // Of several records for one partition, only the last has an effect.
    let mut topics: BTreeMap<Uuid, BTreeMap<i32, &mut PartitionState>> = BTreeMap::new();
    for record in &mut context.records {
        if let MetadataRecord::Partition { topic_id, partition, state } = record {
            topics.entry(*topic_id).or_default().insert(*partition, state);
        }
    }
    // The replicas that this request removes, or gives another role, no longer count on their shards.
    let mut totals = image.shard_counts.clone();
    for (topic_id, changed) in &topics {
        context.yield_budget.spend(1 + changed.len() / PARTITIONS_PER_COST).await;
        changed.iter().for_each(|(index, state)| totals.replace(image.partition(*topic_id, *index), Some(state)));
    }
    for (topic_id, changed) in topics {
        let mut spread = match image.topics.get(&topic_id) {
            None => TopicSpread::New(BTreeMap::new()),
            Some(topic) => {
                context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                let unchanged = (0..).zip(&topic.partitions).filter(|(index, _)| !changed.contains_key(index));
                TopicSpread::of(image, unchanged.map(|(_, state)| state).chain(changed.values().map(|state| &**state)))
            }
        };
        for state in changed.into_values() {
            context.yield_budget.spend(1).await;
            let missing: Vec<_> = state.roles().filter(|(broker, _)| state.slot(*broker).is_none()).collect();
            for (broker, role) in missing {
                let slot = spread.take_slot(&totals, broker, shards_of(image, broker), role);
                totals.add_replica(broker, slot, role);
                state.slots.push((broker, slot));
            }
        }
    }
}

fn shards_of(image: &MetadataImage, broker: i32) -> usize {
    image.brokers.get(&broker).map_or(1, |broker| broker.counted_shards())
}

/// The slots that one topic has so far, by broker id and role.
enum TopicSpread {
    /// The next slot of each sequence.
    New(BTreeMap<(i32, Role), u32>),
    /// The number of the topic's replicas on each shard.
    Existing(BTreeMap<(i32, Role), Vec<u32>>),
}

impl TopicSpread {
    fn of<'a>(image: &MetadataImage, partitions: impl Iterator<Item = &'a PartitionState>) -> TopicSpread {
        let mut counts: BTreeMap<(i32, Role), Vec<u32>> = BTreeMap::new();
        for state in partitions {
            for (broker, role) in state.roles() {
                let Some(slot) = state.slot(broker) else { continue };
                let counts = counts.entry((broker, role)).or_insert_with(|| vec![0; shards_of(image, broker)]);
                let shard = slot as usize % counts.len();
                counts[shard] += 1;
            }
        }
        TopicSpread::Existing(counts)
    }

    /// Returns the slot for one more replica of the topic on `broker`, which has `shards` shards.
    fn take_slot(&mut self, totals: &ShardCounts, broker: i32, shards: usize, role: Role) -> u32 {
        let total = |shard| totals.get(broker, shard, role);
        match self {
            TopicSpread::New(next) => {
                let next = next.entry((broker, role)).or_insert_with(|| emptiest_slot(shards, role, |_| 0, total));
                std::mem::replace(next, next.wrapping_add(1))
            }
            TopicSpread::Existing(counts) => {
                let counts = counts.entry((broker, role)).or_insert_with(|| vec![0; shards]);
                let slot = emptiest_slot(shards, role, |shard| counts[shard], total);
                counts[slot as usize % shards] += 1;
                slot
            }
        }
    }
}

/// Returns a slot on the shard with the lowest count `of_topic`, and among those the lowest `total`.
///
/// Followers begin at the middle shard, so that a few partitions do not share shards while others stay empty. Each
/// replica that a shard already has raises the slot by `shards`. The slots of successive small topics are thus
/// consecutive too, and they spread over any cores that the broker gets later.
fn emptiest_slot(shards: usize, role: Role, of_topic: impl Fn(usize) -> u32, total: impl Fn(usize) -> u32) -> u32 {
    let first = if role == Role::Follower { shards / 2 } else { 0 };
    let rank = |slot: &usize| (of_topic(slot % shards), total(slot % shards));
    let slot = (first..first + shards).min_by_key(rank).expect("a broker has a shard");
    u32::try_from(slot + shards * total(slot % shards) as usize).unwrap_or(slot as u32)
}
