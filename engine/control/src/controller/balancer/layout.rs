//! The placement that a plan is working on, with the totals that follow from it.
//!
//! Brokers and partitions are identified by their index here, not by their id.

use std::collections::BTreeMap;

use super::shards::{Group, ShardLoads};
use super::shares::{Band, Measure, SparseCounts, fractions};
use super::{BrokerState, Cluster, Disk, Goal, Load, LoadChange, Move, Options, Plan, Reason, Work};

/// A partition below this size is *small*: it counts as a replica, but its bytes are ignored.
const SMALL_BYTES: u64 = 64 << 10;
/// A partition is also small below the mean size divided by this. Moving it would hardly change any broker's bytes.
const SMALL_DIVISOR: u128 = 32;
/// Sizes are capped here, so that no sum overflows whatever a broker reports.
const MAX_PARTITION_BYTES: u64 = 1 << 44;

/// The part of a disk that a rebalance leaves free.
pub(super) const RESERVE_PERCENT: u64 = 10;
/// The part of a disk that the other goals leave free.
pub(super) const MIN_RESERVE_PERCENT: u64 = 5;

/// The steps of work for counting the replicas of one partition on their shards.
const SHARD_COUNT_STEPS: usize = 16;

pub(super) struct BrokerSlot {
    pub(super) id: i32,
    pub(super) rack: usize,
    pub(super) state: BrokerState,
    disk: Option<Disk>,
    /// The bytes that the plan copies to this broker.
    incoming: u64,
}

pub(super) struct PartitionSlot {
    /// Preferred leader first.
    pub(super) replicas: Vec<usize>,
    /// The index in `Layout::topics`.
    pub(super) topic: usize,
    pub(super) bytes: u64,
    /// The size, or 0 if the partition is small.
    pub(super) weight: i64,
    /// Whether a rebalance may change the partition.
    pub(super) is_movable: bool,
    /// The cause of the first change.
    reason: Option<Reason>,
}

/// The partitions of one topic that have the same number of replicas on eligible brokers.
#[derive(Default)]
pub(super) struct Topic {
    pub(super) partitions: Vec<usize>,
    /// That number of replicas, once the goal is reached.
    factor: usize,
    pub(super) replicas: SparseCounts,
}

pub(super) struct Layout<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) brokers: Vec<BrokerSlot>,
    /// The indices of the eligible brokers.
    pub(super) eligible: Vec<usize>,
    pub(super) partitions: Vec<PartitionSlot>,
    pub(super) topics: Vec<Topic>,
    /// The sum of the weights.
    pub(super) bytes: Measure,
    pub(super) replicas: Measure,
    /// The number of replicas that are not small.
    pub(super) large_replicas: Measure,
    shards: ShardLoads,
    /// `Options::tolerance_percent` as a fraction.
    pub(super) tolerance: f64,
    /// The size of all partitions plus 1 GiB. A small cluster on a large, shared disk needs no greater reserve.
    max_reserve: u64,
    /// The result of `fractions` for each `Topic::factor`.
    fractions: BTreeMap<usize, Vec<f64>>,
}

impl<'a> Layout<'a> {
    pub(super) async fn new(
        cluster: &'a Cluster,
        goal: Goal,
        options: Options,
        work: &mut Work<impl AsyncFnMut()>,
    ) -> Layout<'a> {
        let mut layout = Layout {
            cluster,
            brokers: Vec::new(),
            eligible: Vec::new(),
            partitions: Vec::with_capacity(cluster.partitions.len()),
            topics: Vec::new(),
            bytes: Measure::default(),
            replicas: Measure::default(),
            large_replicas: Measure::default(),
            shards: ShardLoads::default(),
            tolerance: f64::from(options.tolerance_percent) / 100.0,
            max_reserve: 0,
            fractions: BTreeMap::new(),
        };
        layout.read_cluster(goal, work).await;
        layout.measure(options, work).await;
        for partition in 0..layout.partitions.len() {
            work.add(SHARD_COUNT_STEPS).await;
            layout.count_on_shards(partition, 1);
        }
        layout
    }

    async fn read_cluster(&mut self, goal: Goal, work: &mut Work<impl AsyncFnMut()>) {
        let cluster = self.cluster;
        let mut racks = BTreeMap::new();
        let mut add_broker = |brokers: &mut Vec<BrokerSlot>, id, rack: Option<&'a str>, state, disk| {
            let rack = *racks.entry(rack).or_insert(brokers.len());
            let state = if goal == Goal::Evacuate(id) { BrokerState::Leaving } else { state };
            brokers.push(BrokerSlot { id, rack, state, disk, incoming: 0 });
            brokers.len() - 1
        };
        let mut indices = BTreeMap::new();
        for broker in &cluster.brokers {
            let index = add_broker(&mut self.brokers, broker.id, broker.rack.as_deref(), broker.state, broker.disk);
            assert!(indices.insert(broker.id, index).is_none(), "broker {} is listed twice", broker.id);
        }
        self.eligible = (0..self.brokers.len()).filter(|broker| self.is_eligible(*broker)).collect();

        let total: u128 = cluster.partitions.iter().map(|it| u128::from(it.bytes.min(MAX_PARTITION_BYTES))).sum();
        let small = SMALL_BYTES.max((total / SMALL_DIVISOR / cluster.partitions.len().max(1) as u128) as u64);
        self.max_reserve = u64::try_from(total + (1 << 30)).unwrap_or(u64::MAX);
        let mut topics = BTreeMap::new();
        for (index, partition) in cluster.partitions.iter().enumerate() {
            work.add(8).await;
            let index_of = |id: &i32| {
                *indices.entry(*id).or_insert_with(|| add_broker(&mut self.brokers, *id, None, BrokerState::Down, None))
            };
            let replicas: Vec<usize> = partition.replicas.iter().map(index_of).collect();
            assert!(!replicas.is_empty(), "a partition has a replica");
            let on_eligible = replicas.iter().filter(|broker| self.is_eligible(**broker)).count();
            let factor = match goal {
                Goal::Evacuate(id) => on_eligible + usize::from(partition.replicas.contains(&id)),
                Goal::SetReplicas { topic, replicas: wanted } if topic == partition.topic => {
                    wanted.saturating_sub(replicas.len() - on_eligible).max(on_eligible.min(wanted))
                }
                _ => on_eligible,
            };
            let topic = *topics.entry((partition.topic, factor)).or_insert_with(|| {
                self.topics.push(Topic { factor, ..Topic::default() });
                self.topics.len() - 1
            });
            self.topics[topic].partitions.push(index);
            let stays_up = |it: &usize| matches!(self.brokers[*it].state, BrokerState::Eligible | BrokerState::Drained);
            let is_movable = !partition.pinned && partition.leader.is_some() && replicas.iter().all(stays_up);
            let bytes = partition.bytes.min(MAX_PARTITION_BYTES);
            let weight = if bytes < small { 0 } else { bytes as i64 };
            self.partitions.push(PartitionSlot { replicas, topic, bytes, weight, is_movable, reason: None });
        }
    }

    /// Computes the loads and the shares.
    async fn measure(&mut self, options: Options, work: &mut Work<impl AsyncFnMut()>) {
        let count = self.brokers.len();
        let mut loads = [vec![0; count], vec![0; count], vec![0; count]];
        let mut totals: BTreeMap<usize, [i64; 3]> = BTreeMap::new();
        for partition in &self.partitions {
            work.add(4).await;
            let topic = &mut self.topics[partition.topic];
            partition.replicas.iter().for_each(|broker| topic.replicas.add(*broker, 1));
            let total = totals.entry(topic.factor).or_default();
            for (measure, amount) in [partition.weight, 1, i64::from(partition.weight > 0)].into_iter().enumerate() {
                total[measure] += amount;
                partition.replicas.iter().for_each(|broker| loads[measure][*broker] += amount);
            }
        }
        let racks: Vec<_> = (0..count).map(|it| self.is_eligible(it).then_some(self.brokers[it].rack)).collect();
        for factor in totals.keys() {
            work.add(60 * count).await;
            self.fractions.insert(*factor, fractions(&racks, *factor));
        }
        let mut measure = |measure: usize, min_margin: u64| {
            let share = |broker| totals.iter().map(|(it, sum)| sum[measure] as f64 * self.fractions[it][broker]).sum();
            let shares = (0..count).map(share).collect();
            let min_margin = min_margin.min(1 << 60) as f64;
            Measure::new(std::mem::take(&mut loads[measure]), shares, self.tolerance, min_margin)
        };
        (self.bytes, self.replicas, self.large_replicas) =
            (measure(0, options.tolerance_bytes), measure(1, 0), measure(2, 0));
    }

    pub(super) fn is_eligible(&self, broker: usize) -> bool {
        self.brokers[broker].state == BrokerState::Eligible
    }

    /// Returns the share of `broker` in the replicas of `topic`.
    pub(super) fn topic_share(&self, topic: usize, broker: usize) -> f64 {
        let topic = &self.topics[topic];
        topic.partitions.len() as f64 * self.fractions[&topic.factor][broker]
    }

    /// Returns the decrease of the topic's penalty if `broker` gains `change` replicas of `topic`.
    pub(super) fn topic_gain(&self, topic: usize, broker: usize, change: i64) -> i128 {
        let share = self.topic_share(topic, broker);
        Band::around(share, share * self.tolerance / 2.0).gain(self.topics[topic].replicas.get(broker), change)
    }

    /// Returns the number of replicas of `partition` in the rack of `broker`.
    pub(super) fn in_rack(&self, partition: usize, broker: usize) -> usize {
        let rack = self.brokers[broker].rack;
        self.partitions[partition].replicas.iter().filter(|replica| self.brokers[**replica].rack == rack).count()
    }

    /// Returns the size of the largest replica that `broker` can still take if `reserve_percent` of its disk stays free.
    pub(super) fn space(&self, broker: usize, reserve_percent: u64) -> u64 {
        let broker = &self.brokers[broker];
        let reserve = |disk: Disk| (disk.capacity / 100 * reserve_percent).min(self.max_reserve);
        let space = |disk: Disk| {
            disk.free.saturating_sub(reserve(disk) + broker.incoming).min(disk.max_replica.unwrap_or(u64::MAX))
        };
        broker.disk.map_or(u64::MAX, space)
    }

    /// Returns the space that a new replica of `partition` needs on `broker`.
    pub(super) fn replica_space(&self, partition: usize, broker: usize) -> u64 {
        let counts_overhead = self.brokers[broker].disk.is_some_and(|disk| disk.counts_overhead);
        self.partitions[partition].bytes + if counts_overhead { self.cluster.partitions[partition].overhead } else { 0 }
    }

    /// Returns the space that must be taken for `broker` to have a replica of `partition`.
    fn bytes_to_copy(&self, partition: usize, broker: usize) -> u64 {
        let has_copy = self.cluster.partitions[partition].replicas.contains(&self.brokers[broker].id);
        if has_copy { 0 } else { self.replica_space(partition, broker) }
    }

    /// Whether racks and disk space allow a rebalance to move the replica of `partition` on `from` to `to`.
    pub(super) fn may_move(&self, partition: usize, from: usize, to: usize) -> bool {
        let slot = &self.partitions[partition];
        !slot.replicas.contains(&to)
            && (self.brokers[from].rack == self.brokers[to].rack
                || self.in_rack(partition, to) < self.in_rack(partition, from))
            && self.replica_space(partition, to) <= self.space(to, RESERVE_PERCENT)
    }

    /// Moves a replica. The new replica takes the position of the old one.
    pub(super) fn move_replica(&mut self, partition: usize, from: usize, to: usize, reason: Reason) {
        let position = self.remove_replica(partition, from, reason);
        self.add_replica(partition, position, to, reason);
    }

    pub(super) fn add_replica(&mut self, partition: usize, position: usize, broker: usize, reason: Reason) {
        assert!(!self.partitions[partition].replicas.contains(&broker), "replicas are distinct");
        assert!(self.is_eligible(broker), "only eligible brokers gain replicas");
        self.change_replicas(partition, |replicas| replicas.insert(position, broker));
        self.brokers[broker].incoming += self.bytes_to_copy(partition, broker);
        self.count(partition, broker, 1, reason);
    }

    /// Returns the position that the replica had.
    pub(super) fn remove_replica(&mut self, partition: usize, broker: usize, reason: Reason) -> usize {
        let position = self.position(partition, broker);
        self.change_replicas(partition, |replicas| _ = replicas.remove(position));
        self.brokers[broker].incoming -= self.bytes_to_copy(partition, broker);
        self.count(partition, broker, -1, reason);
        position
    }

    /// Makes the replica on `broker` the preferred leader.
    pub(super) fn prefer(&mut self, partition: usize, broker: usize) {
        let position = self.position(partition, broker);
        self.change_replicas(partition, |replicas| replicas[..=position].rotate_right(1));
    }

    /// Changes the replica list, which may also change the roles of the replicas that stay.
    fn change_replicas(&mut self, partition: usize, change: impl FnOnce(&mut Vec<usize>)) {
        self.count_on_shards(partition, -1);
        change(&mut self.partitions[partition].replicas);
        self.count_on_shards(partition, 1);
    }

    fn count_on_shards(&mut self, partition: usize, change: i32) {
        for position in 0..self.partitions[partition].replicas.len() {
            let broker = self.partitions[partition].replicas[position];
            let Some(shard) = self.shard(partition, broker) else { continue };
            for group in self.groups(partition, broker, position == 0).into_iter().flatten() {
                self.shards.add(group, shard, self.cluster.brokers[broker].shards, change);
            }
        }
    }

    /// Returns the shard of the replica on `broker`, or `None` if the replica is new or the broker has only one shard.
    pub(super) fn shard(&self, partition: usize, broker: usize) -> Option<usize> {
        let broker = self.cluster.brokers.get(broker).filter(|broker| broker.shards > 1)?;
        let partition = &self.cluster.partitions[partition];
        let (_, slot) = partition.replicas.iter().zip(&partition.slots).find(|(id, _)| **id == broker.id)?;
        Some(*slot as usize % broker.shards)
    }

    /// Returns a replica's group within its topic, and among all topics. A topic with one partition needs no group.
    fn groups(&self, partition: usize, broker: usize, is_leader: bool) -> [Option<Group>; 2] {
        let topic = self.partitions[partition].topic;
        let all = Group { topic: None, broker: broker as u32, is_leader };
        [(self.topics[topic].partitions.len() > 1).then_some(Group { topic: Some(topic as u32), ..all }), Some(all)]
    }

    /// Returns how many replicas the shard of the replica on `broker` has fewer than the broker's fullest shard: those
    /// of the same topic and role, and those of the same role. A replica with 0 is the best to take away.
    pub(super) fn below_fullest_shard(&self, partition: usize, broker: usize) -> [i64; 2] {
        let Some(shard) = self.shard(partition, broker) else { return [0; 2] };
        let is_leader = self.partitions[partition].replicas[0] == broker;
        self.groups(partition, broker, is_leader).map(|it| it.map_or(0, |it| self.shards.below_fullest(it, shard)))
    }

    /// Returns how uneven the shards of `broker` become if its replica of `partition` takes the other role: within the
    /// topic, and among all topics. It is 0 if the shard is the fullest for the old role and the emptiest for the new.
    pub(super) fn role_change_cost(&self, partition: usize, broker: usize) -> [i64; 2] {
        let Some(shard) = self.shard(partition, broker) else { return [0; 2] };
        let below = self.below_fullest_shard(partition, broker);
        let groups = self.groups(partition, broker, self.partitions[partition].replicas[0] != broker);
        let above = groups.map(|it| it.map_or(0, |it| self.shards.above_emptiest(it, shard)));
        [0, 1].map(|scope| below[scope].pow(2) + above[scope].pow(2))
    }

    fn position(&self, partition: usize, broker: usize) -> usize {
        self.partitions[partition].replicas.iter().position(|it| *it == broker).expect("the broker has a replica")
    }

    fn count(&mut self, partition: usize, broker: usize, change: i32, reason: Reason) {
        let slot = &mut self.partitions[partition];
        slot.reason.get_or_insert(reason);
        self.topics[slot.topic].replicas.add(broker, change);
        self.bytes.loads[broker] += slot.weight * i64::from(change);
        self.replicas.loads[broker] += i64::from(change);
        self.large_replicas.loads[broker] += slot.weight.signum() * i64::from(change);
    }

    /// Returns the difference between the cluster and this layout. A replica that moved twice is copied once.
    pub(super) async fn into_plan(self, work: &mut Work<impl AsyncFnMut()>) -> Plan {
        let mut moves = Vec::new();
        let mut loads: BTreeMap<i32, [Load; 2]> = self.brokers.iter().map(|it| (it.id, Default::default())).collect();
        for (partition, (before, slot)) in self.cluster.partitions.iter().zip(self.partitions).enumerate() {
            work.add(8).await;
            let replicas: Vec<i32> = slot.replicas.iter().map(|broker| self.brokers[*broker].id).collect();
            for (side, ids) in [&before.replicas, &replicas].into_iter().enumerate() {
                for (position, id) in ids.iter().enumerate() {
                    let load = &mut loads.get_mut(id).expect("every broker has a load")[side];
                    load.bytes += slot.bytes;
                    load.replicas += 1;
                    load.leaders += u64::from(position == 0);
                }
            }
            let added = replicas.iter().filter(|id| !before.replicas.contains(id)).count() as u64;
            let reason = match slot.reason {
                Some(reason) if added > 0 || replicas.len() != before.replicas.len() => reason,
                _ if replicas[0] != before.replicas[0] => Reason::Leaders,
                _ => continue,
            };
            moves.push(Move { partition, replicas, bytes: added * slot.bytes, reason });
        }
        let change = |broker: i32| LoadChange { broker, before: loads[&broker][0], after: loads[&broker][1] };
        Plan { moves, loads: self.cluster.brokers.iter().map(|broker| change(broker.id)).collect(), fewer_racks: 0 }
    }
}

/// Returns `0..count` in a fixed order in which neighbours are far apart: sorted by their reversed bits.
pub(super) fn scrambled(count: usize) -> impl Iterator<Item = usize> {
    let size = count.next_power_of_two().max(2);
    (0..size).map(move |n| n.reverse_bits() >> (usize::BITS - size.ilog2())).filter(move |n| *n < count)
}
