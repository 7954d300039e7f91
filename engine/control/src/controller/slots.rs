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
//!   own. A class has at most four shards. A shard therefore has links to at most four shards of another broker, and
//!   the links of a cluster grow with the number of shards instead of its square.
//! - The leader's slot thus decides the class of the followers. Among its equally good slots, a leader takes the one
//!   whose class is emptiest on their brokers. Placement repeats with a period, so slots in the order of the partitions
//!   could give one class most of a broker's followers.
//!
//! Invariant: a broker's slot for a partition never changes. The broker keeps a log for the partition until the topic
//! is deleted, and a second log on another shard would lose against the first at the next recovery.

use std::collections::BTreeMap;

use engine_metadata::partitions::PartitionState;
use engine_metadata::slots::{Role, ShardCounts};
use engine_metadata::{MetadataImage, MetadataRecord};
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
            None => TopicSpread::of_new_topic(changed.values().map(|state| &**state)),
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
                let slot = spread.take_slot(image, &totals, state, broker, role);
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

/// The consecutive slots for the replicas of a new topic that have one role on one broker.
///
/// They are handed out in rounds of one slot per shard, in any order within a round.
#[derive(Default)]
struct Sequence {
    /// The free slots of the current round.
    round: Vec<u32>,
    /// The first slot of the next round. `None` before the first round.
    next: Option<u32>,
    /// The replicas that later rounds must cover.
    remaining: usize,
}

impl Sequence {
    /// Returns the earliest free slot of the round with the lowest `cost`. The sequence begins at `first`.
    fn take(&mut self, shards: usize, first: impl FnOnce() -> u32, cost: impl Fn(u32) -> u32) -> u32 {
        if self.round.is_empty() {
            let start = self.next.unwrap_or_else(first);
            let len = self.remaining.min(shards);
            self.round.extend((0..len as u32).map(|step| start.wrapping_add(step)));
            self.next = Some(start.wrapping_add(len as u32));
            self.remaining -= len;
        }
        let best = (0..self.round.len()).min_by_key(|index| cost(self.round[*index]));
        self.round.remove(best.expect("a sequence has a slot for each replica"))
    }
}

/// The slots that one topic has so far, by broker id and role.
struct TopicSpread {
    /// Empty unless the topic is new.
    sequences: BTreeMap<(i32, Role), Sequence>,
    /// The number of the topic's replicas on each shard.
    counts: BTreeMap<(i32, Role), Vec<u32>>,
}

impl TopicSpread {
    fn of_new_topic<'a>(partitions: impl Iterator<Item = &'a PartitionState>) -> TopicSpread {
        let mut sequences: BTreeMap<(i32, Role), Sequence> = BTreeMap::new();
        partitions.flat_map(PartitionState::roles).for_each(|key| sequences.entry(key).or_default().remaining += 1);
        TopicSpread { sequences, counts: BTreeMap::new() }
    }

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
        TopicSpread { sequences: BTreeMap::new(), counts }
    }

    /// Returns a value for each class that is in proportion to the topic's followers per shard of that class, summed
    /// over those brokers of the partition's followers that have `shards` shards.
    fn follower_loads(&self, state: &PartitionState, shards: usize) -> Vec<u32> {
        /// A multiple of every size of a class.
        const SCALE: u32 = 12;
        let classes = classes(shards);
        let mut loads = vec![0; classes];
        let followers = state.roles().filter(|(_, role)| *role == Role::Follower);
        for counts in followers.filter_map(|key| self.counts.get(&key)).filter(|counts| counts.len() == shards) {
            for (class, load) in loads.iter_mut().enumerate() {
                let members = counts[class..].iter().step_by(classes);
                *load += SCALE / members.len() as u32 * members.sum::<u32>();
            }
        }
        loads
    }

    /// Returns the slot for the replica of the partition `state` on `broker`.
    fn take_slot(
        &mut self,
        image: &MetadataImage,
        totals: &ShardCounts,
        state: &PartitionState,
        broker: i32,
        role: Role,
    ) -> u32 {
        let shards = shards_of(image, broker);
        let class = class_of(image, state, shards).filter(|_| role == Role::Follower);
        let loads = (role != Role::Follower && classes(shards) > 1).then(|| self.follower_loads(state, shards));
        let cost = |shard: usize| loads.as_ref().map_or(0, |loads| loads[shard % loads.len()]);
        let counts = self.counts.entry((broker, role)).or_insert_with(|| vec![0; shards]);
        let of_topic = |shard: usize| counts[shard];
        let total = |shard: usize| totals.get(broker, shard, role);
        let slot = match self.sequences.get_mut(&(broker, role)).filter(|_| class.is_none()) {
            Some(sequence) => {
                let first = || emptiest_slot(shards, role, None, of_topic, total, |_| 0);
                sequence.take(shards, first, |slot| cost(slot as usize % shards))
            }
            None => emptiest_slot(shards, role, class, of_topic, total, cost),
        };
        counts[slot as usize % shards] += 1;
        slot
    }
}

/// Returns a slot on the shard of `class` with the lowest count `of_topic`, and among those the lowest `total`.
/// The lowest `cost` decides a tie.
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
    cost: impl Fn(usize) -> u32,
) -> u32 {
    let first = if role == Role::Follower { shards / 2 } else { 0 };
    let rank = |slot: &usize| (of_topic(slot % shards), total(slot % shards), cost(slot % shards));
    let is_in_class = |slot: &usize| class.is_none_or(|class| slot % shards % classes(shards) == class);
    let slot = (first..first + shards).filter(is_in_class).min_by_key(rank).expect("a class has a shard");
    u32::try_from(slot + shards * total(slot % shards) as usize).unwrap_or(slot as u32)
}
