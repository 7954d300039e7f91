//! Evens out preferred leaders by reordering replicas, which moves no data.
//!
//! The brokers form a graph with an edge from a partition's preferred leader to each of its followers. Passing one
//! leadership along every edge of a path changes the counts only at its two ends. The counts are as even as the
//! placement allows when no path leads from a broker to one with at least two leaders fewer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Work;
use super::hot_leaders::LeaderTraffic;
use super::layout::{Layout, scrambled};
use super::shards::MAX_CANDIDATES;
use super::shares::{Measure, SparseCounts};

/// The leadership that passes along an edge is the best of this many.
const CANDIDATES: usize = 32;
/// The cost of a role change on a shard that is two replicas from the best one. The shards then differ by three.
const UNEVEN_COST: i64 = 4;

pub(super) struct Leaders<'a, 'c> {
    pub(super) layout: &'a mut Layout<'c>,
    /// The number of partitions that prefer each broker.
    pub(super) counts: Measure,
    /// The same for each topic.
    topics: Vec<SparseCounts>,
    /// The traffic of the partitions that prefer each broker.
    traffic: Vec<i128>,
    /// As of the start. No edge brings together two hot leaders that were apart then.
    shard_traffic: LeaderTraffic,
    /// For each leader and follower, their partitions. Every list is non-empty and starts with a partition that the
    /// leader still has. Later entries may be out of date.
    edges: Vec<BTreeMap<usize, VecDeque<usize>>>,
}

impl<'a, 'c> Leaders<'a, 'c> {
    pub(super) async fn new(layout: &'a mut Layout<'c>, work: &mut Work<impl AsyncFnMut()>) -> Leaders<'a, 'c> {
        let brokers = layout.brokers.len();
        let mut leaders = Leaders {
            counts: Measure::new(vec![0; brokers], Vec::new(), 0.0, 0.0),
            topics: layout.topics.iter().map(|_| SparseCounts::default()).collect(),
            traffic: vec![0; brokers],
            shard_traffic: LeaderTraffic::new(layout, work).await,
            edges: vec![BTreeMap::new(); brokers],
            layout,
        };
        for partition in scrambled(leaders.layout.partitions.len()) {
            work.add(8).await;
            leaders.count(partition, 1);
            leaders.add_edges(partition);
        }
        let Layout { eligible, tolerance, .. } = &*leaders.layout;
        let loads = std::mem::take(&mut leaders.counts.loads);
        let share = eligible.iter().map(|broker| loads[*broker]).sum::<i64>() as f64 / eligible.len().max(1) as f64;
        leaders.counts = Measure::new(loads, vec![share; brokers], *tolerance, 0.0);
        leaders
    }

    fn leader(&self, partition: usize) -> usize {
        self.layout.partitions[partition].replicas[0]
    }

    fn count(&mut self, partition: usize, change: i32) {
        let leader = self.leader(partition);
        self.counts.loads[leader] += i64::from(change);
        self.topics[self.layout.partitions[partition].topic].add(leader, change);
        self.traffic[leader] += i128::from(self.layout.cluster.partitions[partition].traffic) * i128::from(change);
    }

    fn add_edges(&mut self, partition: usize) {
        let (slot, leader) = (&self.layout.partitions[partition], self.leader(partition));
        if slot.is_movable && self.layout.is_eligible(leader) {
            for follower in slot.replicas[1..].iter().filter(|broker| self.layout.is_eligible(**broker)) {
                if !self.shard_traffic.would_collide(self.layout, partition, *follower) {
                    self.edges[leader].entry(*follower).or_default().push_back(partition);
                }
            }
        }
    }

    /// Whether `broker` is skewed and at one end of a path that evens out the counts.
    pub(super) async fn can_improve(&self, broker: usize, work: &mut Work<impl AsyncFnMut()>) -> bool {
        if !self.counts.is_skewed(broker) {
            return false;
        }
        if self.counts.surplus(broker) > 0.0 {
            return self.find_path(broker, |_| true, &BTreeSet::new(), work).await.is_some();
        }
        for &from in self.layout.eligible.iter().filter(|it| self.counts.loads[**it] >= self.counts.loads[broker] + 2) {
            if self.find_path(from, |to| to == broker, &BTreeSet::new(), work).await.is_some() {
                return true;
            }
        }
        false
    }

    /// If a skewed broker can be improved, makes the counts as even as possible.
    pub(super) async fn even_out(&mut self, work: &mut Work<impl AsyncFnMut()>) {
        let mut senders = self.layout.eligible.clone();
        let mut is_needed = false;
        for &broker in &senders {
            is_needed = is_needed || self.can_improve(broker, work).await;
        }
        let mut uneven_edges = BTreeSet::new();
        // If the fullest sender has no path, no later path touches the brokers that it reaches, so it is finished.
        while is_needed && let Some(from) = senders.iter().copied().max_by_key(|broker| self.counts.loads[*broker]) {
            match self.find_even_path(from, &mut uneven_edges, work).await {
                Some(path) => {
                    // Starting at the end keeps a partition from being passed on twice.
                    path.windows(2).for_each(|pair| self.pass_on(pair[1], pair[0]));
                }
                None => senders.retain(|broker| *broker != from),
            }
        }
    }

    /// Like [`Leaders::find_path`] to any broker. It avoids the edges whose best partition would make a topic uneven
    /// over the shards, unless every path needs one. `uneven_edges` collects those that have been found.
    async fn find_even_path(
        &self,
        from: usize,
        uneven_edges: &mut BTreeSet<(usize, usize)>,
        work: &mut Work<impl AsyncFnMut()>,
    ) -> Option<Vec<usize>> {
        while let Some(path) = self.find_path(from, |_| true, uneven_edges, work).await {
            work.add(path.len() * MAX_CANDIDATES).await;
            let is_uneven = |&(from, to): &(usize, usize)| {
                self.shard_costs(self.best_partition(from, to), from, to)[0] >= UNEVEN_COST
            };
            match path.windows(2).map(|pair| (pair[1], pair[0])).find(is_uneven) {
                Some(edge) => uneven_edges.insert(edge),
                None => return Some(path),
            };
        }
        work.add(MAX_CANDIDATES).await;
        self.find_path(from, |_| true, &BTreeSet::new(), work).await
    }

    /// Returns a path from `from` to a wanted broker with at least two leaders fewer, last broker first. Among the
    /// nearest such brokers it takes the one with the fewest leaders, and it prefers brokers below their share.
    async fn find_path(
        &self,
        from: usize,
        is_wanted: impl Fn(usize) -> bool,
        avoided_edges: &BTreeSet<(usize, usize)>,
        work: &mut Work<impl AsyncFnMut()>,
    ) -> Option<Vec<usize>> {
        let loads = &self.counts.loads;
        let is_end = |broker: &usize| loads[*broker] + 2 <= loads[from] && is_wanted(*broker);
        let lowest = self.layout.eligible.iter().copied().filter(is_end).map(|broker| loads[broker]).min()?;
        let mut previous = vec![None; loads.len()];
        previous[from] = Some(from);
        let (mut level, mut end) = (vec![from], None::<usize>);
        while !level.is_empty() && !end.is_some_and(|end| loads[end] == lowest || self.counts.surplus(end) < 0.0) {
            for broker in std::mem::take(&mut level) {
                work.add(1 + self.edges[broker].len()).await;
                for &follower in self.edges[broker].keys() {
                    if previous[follower].is_none() && !avoided_edges.contains(&(broker, follower)) {
                        previous[follower] = Some(broker);
                        level.push(follower);
                    }
                }
            }
            end = end.into_iter().chain(level.iter().copied().filter(is_end)).min_by_key(|broker| loads[*broker]);
        }
        Some(std::iter::successors(Some(end?), |broker| previous[*broker].filter(|_| *broker != from)).collect())
    }

    /// Returns the sum of [`Layout::role_change_cost`] for the old and the new preferred leader.
    fn shard_costs(&self, partition: usize, from: usize, to: usize) -> [i64; 2] {
        let [sender, receiver] = [from, to].map(|broker| self.layout.role_change_cost(partition, broker));
        [0, 1].map(|scope| sender[scope] + receiver[scope])
    }

    /// Returns the partition to pass along an edge. The choice spreads the topic's leaders over the brokers, then the
    /// roles over the shards of both brokers, and then the traffic.
    fn best_partition(&self, from: usize, to: usize) -> usize {
        let rank = |partition: &usize| {
            let topic = &self.topics[self.layout.partitions[*partition].topic];
            let traffic = i128::from(self.layout.cluster.partitions[*partition].traffic);
            let traffic_gap = (self.traffic[from] - self.traffic[to] - 2 * traffic).abs();
            let costs = self.shard_costs(*partition, from, to);
            (costs[0] >= UNEVEN_COST, (topic.get(to) - topic.get(from)).max(-2), costs, traffic_gap)
        };
        let best_of = |count| {
            let candidates = self.edges[from][&to].iter().copied().take(count);
            candidates.filter(|it| self.leader(*it) == from).min_by_key(rank).expect("the edge is current")
        };
        let best = best_of(CANDIDATES);
        if self.shard_costs(best, from, to)[0] <= 1 { best } else { best_of(MAX_CANDIDATES) }
    }

    /// Passes one leadership along an edge.
    fn pass_on(&mut self, from: usize, to: usize) {
        let partition = self.best_partition(from, to);
        let edge = self.edges[from].get_mut(&to).expect("the edge exists");
        edge.rotate_left(CANDIDATES.min(edge.len()));

        self.count(partition, -1);
        self.layout.prefer(partition, to);
        self.count(partition, 1);
        self.add_edges(partition);
        let partitions = &self.layout.partitions;
        for follower in &partitions[partition].replicas {
            let Some(edge) = self.edges[from].get_mut(follower) else { continue };
            while edge.front().is_some_and(|it| partitions[*it].replicas[0] != from) {
                edge.pop_front();
            }
            if edge.is_empty() {
                self.edges[from].remove(follower);
            }
        }
    }
}
