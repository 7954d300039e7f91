//! Chooses the slot of each new replica, and with it the shard `slot % shards` that stores the replica.
//!
//! Handlers only decide on brokers. [`assign`] then completes their records, so no handler can forget a slot. Preferred
//! leaders and followers are spread separately:
//!
//! - The replicas of a new topic that have one role on one broker get consecutive slots. Those are even for every
//!   number of shards. The first goes to the shard with the fewest replicas of that role.
//! - A replica that is added later goes to the shard with the fewest replicas of its topic and role, and among those to
//!   the one with the fewest replicas of its role.
//! - A follower stays in the *class* of its partition's other replicas, if their brokers have as many shards as its
//! own.   A class has at most four shards. A shard therefore has links to at most four shards of another broker, and
//! the   links of a cluster grow with the number of shards instead of its square.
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

/// The most shards of a broker that are in one class.
const SHARDS_PER_CLASS: usize = 4;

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
            None => TopicSpread { sequences: Some(BTreeMap::new()), counts: BTreeMap::new() },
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
                let shards = shards_of(image, broker);
                let class = class_of(image, state, shards).filter(|_| role == Role::Follower);
                let slot = spread.take_slot(&totals, broker, shards, role, class);
                totals.add_replica(broker, slot, role);
                state.slots.push((broker, slot));
            }
        }
    }
}

fn shards_of(image: &MetadataImage, broker: i32) -> usize {
    image.brokers.get(&broker).map_or(1, |broker| broker.counted_shards())
}

/// Returns the number of classes on a broker. The class of a shard is its index modulo that number.
fn classes(shards: usize) -> usize {
    shards.div_ceil(SHARDS_PER_CLASS)
}

/// Returns the class of the partition's first replica that has a slot on a broker with `shards` shards. Returns `None`
/// if there is no such replica, or only one class.
fn class_of(image: &MetadataImage, state: &PartitionState, shards: usize) -> Option<usize> {
    let mut comparable = state.roles().filter(|(broker, _)| classes(shards) > 1 && shards_of(image, *broker) == shards);
    comparable.find_map(|(broker, _)| Some(state.slot(broker)? as usize % shards % classes(shards)))
}

/// The slots that one topic has so far, by broker id and role.
struct TopicSpread {
    /// The next slot of each sequence, if the topic is new.
    sequences: Option<BTreeMap<(i32, Role), u32>>,
    /// The number of the topic's replicas on each shard.
    counts: BTreeMap<(i32, Role), Vec<u32>>,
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
        TopicSpread { sequences: None, counts }
    }

    /// Returns the slot for one more replica of the topic on `broker`, which has `shards` shards.
    fn take_slot(&mut self, totals: &ShardCounts, broker: i32, shards: usize, role: Role, class: Option<usize>) -> u32 {
        let counts = self.counts.entry((broker, role)).or_insert_with(|| vec![0; shards]);
        let emptiest = || emptiest_slot(shards, role, class, |shard| counts[shard], |it| totals.get(broker, it, role));
        let slot = match self.sequences.as_mut().filter(|_| class.is_none()) {
            Some(sequences) => {
                let next = sequences.entry((broker, role)).or_insert_with(emptiest);
                std::mem::replace(next, next.wrapping_add(1))
            }
            None => emptiest(),
        };
        counts[slot as usize % shards] += 1;
        slot
    }
}

/// Returns a slot on the shard of `class` with the lowest count `of_topic`, and among those the lowest `total`.
///
/// Followers begin at the middle shard, so that a few partitions do not share shards while others stay empty. Each
/// replica that a shard already has raises the slot by `shards`. The slots of successive small topics are thus
/// consecutive too, and they spread over any cores that the broker gets later.
fn emptiest_slot(
    shards: usize,
    role: Role,
    class: Option<usize>,
    of_topic: impl Fn(usize) -> u32,
    total: impl Fn(usize) -> u32,
) -> u32 {
    let first = if role == Role::Follower { shards / 2 } else { 0 };
    let rank = |slot: &usize| (of_topic(slot % shards), total(slot % shards));
    let is_in_class = |slot: &usize| class.is_none_or(|class| slot % shards % classes(shards) == class);
    let slot = (first..first + shards).filter(is_in_class).min_by_key(rank).expect("a class has a shard");
    u32::try_from(slot + shards * total(slot % shards) as usize).unwrap_or(slot as u32)
}
