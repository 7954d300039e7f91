//! Evens out bytes, topics and replicas.
//!
//! Each of the three measures has a penalty: the sum of the squared distances of the brokers from their target bands. A
//! move must lower the penalty of its measure, and must not raise that of a measure earlier in the list. The search
//! therefore ends, and never undoes its own work. A measure is worked on only if a broker is outside the wider,
//! tolerated band and has such a move. The search ends when no measure meets this condition, so a second rebalance
//! finds nothing to do.
//!
//! Only small partitions move for the sake of their topic alone. Large ones are spread by the choice among the
//! candidates of a move that is needed anyway. Preferred leaders are balanced last, because that moves no data.

use std::cmp::Reverse;

use super::hot_leaders::{LeaderTraffic, Separation};
use super::layout::{Layout, scrambled};
use super::leaders::Leaders;
use super::shards::MAX_CANDIDATES;
use super::shares::{Band, Measure};
use super::{Reason, Skew, SkewKind, Work};

/// A move is the best of this many of a broker's replicas, or else the first possible one after those.
const CANDIDATES: usize = 64;

pub(super) async fn run(layout: &mut Layout<'_>, work: &mut Work<impl AsyncFnMut()>) {
    let mut search = Search::new(layout, work).await;
    loop {
        let mut has_moved = search.even_out(Quantity::Bytes, work).await;
        for topic in 0..search.layout.topics.len() {
            has_moved |= search.spread_topic(topic, work).await;
        }
        has_moved |= search.even_out(Quantity::Replicas, work).await;
        if !has_moved {
            break;
        }
    }
    separate_hot_leaders(layout, work).await;
    Leaders::new(layout, work).await.even_out(work).await;
    separate_hot_leaders(layout, work).await;
}

async fn separate_hot_leaders(layout: &mut Layout<'_>, work: &mut Work<impl AsyncFnMut()>) {
    for Separation { partition, to, .. } in LeaderTraffic::new(layout, work).await.separate(layout, work).await {
        work.add(16).await;
        layout.prefer(partition, to);
    }
}

pub(super) async fn skew(layout: &mut Layout<'_>, work: &mut Work<impl AsyncFnMut()>) -> Vec<Skew> {
    let eligible = layout.eligible.clone();
    let mut found = vec![None; layout.brokers.len()];
    let report = |layout: &Layout<'_>, broker: usize, kind, measure: &Measure| {
        let is_empty = layout.replicas.loads[broker] == 0;
        let (kind, measure) = if is_empty { (SkewKind::Empty, &layout.replicas) } else { (kind, measure) };
        let (actual, share) = (measure.loads[broker] as u64, measure.shares[broker].round() as u64);
        Some(Skew { broker: layout.brokers[broker].id, kind, actual, share })
    };
    for Separation { partition, neighbour, from, to } in
        LeaderTraffic::new(layout, work).await.separate(layout, work).await
    {
        let partitions = [partition, neighbour];
        let [actual, share] = partitions.map(|it| layout.cluster.partitions[it].traffic);
        let kind = SkewKind::HotLeaders { partitions, successor: layout.brokers[to].id };
        found[from].get_or_insert(Skew { broker: layout.brokers[from].id, kind, actual, share });
    }
    let mut search = Search::new(layout, work).await;
    for (quantity, kind) in [(Quantity::Bytes, SkewKind::Bytes), (Quantity::Replicas, SkewKind::Replicas)] {
        for &broker in &eligible {
            if found[broker].is_none() && search.can_improve(quantity, broker, work).await {
                found[broker] = report(search.layout, broker, kind, search.measure(quantity));
            }
        }
    }
    let leaders = Leaders::new(layout, work).await;
    for &broker in &eligible {
        if found[broker].is_none() && leaders.can_improve(broker, work).await {
            found[broker] = report(leaders.layout, broker, SkewKind::Leaders, &leaders.counts);
        }
    }
    found.into_iter().flatten().collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quantity {
    Bytes,
    Replicas,
}

/// The movable replicas of one broker.
#[derive(Clone, Default)]
struct Candidates {
    /// In a scrambled order, so that neighbours are from different topics. It may list replicas that have left.
    partitions: Vec<usize>,
    /// The position at which the next search starts.
    cursor: usize,
}

struct Search<'a, 'c> {
    layout: &'a mut Layout<'c>,
    candidates: Vec<Candidates>,
}

impl<'a, 'c> Search<'a, 'c> {
    async fn new(layout: &'a mut Layout<'c>, work: &mut Work<impl AsyncFnMut()>) -> Search<'a, 'c> {
        let mut candidates = vec![Candidates::default(); layout.brokers.len()];
        for partition in scrambled(layout.partitions.len()) {
            work.add(2).await;
            let slot = &layout.partitions[partition];
            if slot.is_movable {
                slot.replicas.iter().for_each(|broker| candidates[*broker].partitions.push(partition));
            }
        }
        Search { layout, candidates }
    }

    fn measure(&self, quantity: Quantity) -> &Measure {
        match quantity {
            Quantity::Bytes => &self.layout.bytes,
            Quantity::Replicas => &self.layout.replicas,
        }
    }

    /// Whether `broker` is skewed and takes part in a possible move that lowers the penalty.
    async fn can_improve(&mut self, quantity: Quantity, broker: usize, work: &mut Work<impl AsyncFnMut()>) -> bool {
        if !self.measure(quantity).is_skewed(broker) {
            return false;
        }
        let has_surplus = self.measure(quantity).surplus(broker) > 0.0;
        for other in self.layout.eligible.clone() {
            let (from, to) = if has_surplus { (broker, other) } else { (other, broker) };
            if self.choose(quantity, from, to, work).await.is_some() {
                return true;
            }
        }
        false
    }

    /// If a skewed broker can be improved, moves replicas towards the target bands, and returns true.
    ///
    /// Each move goes to the broker that is furthest below its share, from the one that is furthest above. A pair of
    /// brokers without a possible move is not tried again in this call.
    async fn even_out(&mut self, quantity: Quantity, work: &mut Work<impl AsyncFnMut()>) -> bool {
        let mut receivers = self.layout.eligible.clone();
        let mut is_needed = false;
        for &broker in &receivers {
            is_needed = is_needed || self.can_improve(quantity, broker, work).await;
        }
        if !is_needed {
            return false;
        }
        let reason = if quantity == Quantity::Bytes { Reason::Bytes } else { Reason::Replicas };
        let mut senders = vec![receivers.clone(); self.layout.brokers.len()];
        loop {
            work.add(self.layout.eligible.len()).await;
            let measure = self.measure(quantity);
            let by_surplus = |a: &usize, b: &usize| measure.surplus(*a).total_cmp(&measure.surplus(*b));
            let Some(to) = receivers.iter().copied().min_by(by_surplus) else { return true };
            let can_send = |from: &usize| *from != to && measure.gain(*from, to, 1) > 0;
            let Some(from) = senders[to].iter().copied().filter(can_send).max_by(by_surplus) else {
                receivers.retain(|broker| *broker != to);
                continue;
            };
            match self.choose(quantity, from, to, work).await {
                Some(partition) => self.apply(partition, from, to, reason),
                None => senders[to].retain(|broker| *broker != from),
            }
        }
    }

    fn apply(&mut self, partition: usize, from: usize, to: usize, reason: Reason) {
        self.layout.move_replica(partition, from, to, reason);
        self.candidates[to].partitions.push(partition);
    }

    /// Returns a good partition to move between two brokers, or `None` if no move lowers the penalty.
    async fn choose(
        &mut self,
        quantity: Quantity,
        from: usize,
        to: usize,
        work: &mut Work<impl AsyncFnMut()>,
    ) -> Option<usize> {
        work.add(1).await;
        // The penalty is convex, so no amount has a gain if the smallest has none.
        if from == to || self.measure(quantity).gain(from, to, 1) <= 0 {
            return None;
        }
        let mut best = None;
        for examined in 0..self.candidates[from].partitions.len() {
            let is_final =
                |(_, partition)| examined >= MAX_CANDIDATES || self.layout.below_fullest_shard(partition, from)[0] == 0;
            if examined >= CANDIDATES && best.is_some_and(is_final) {
                break;
            }
            work.add(1).await;
            let candidates = &mut self.candidates[from];
            candidates.cursor = (candidates.cursor + 1) % candidates.partitions.len();
            let partition = candidates.partitions[candidates.cursor];
            let rank = match quantity {
                Quantity::Bytes => self.rank_for_bytes(partition, from, to),
                Quantity::Replicas => self.rank_for_replicas(partition, from, to),
            };
            best = best.max(rank.map(|rank| (rank, partition)));
        }
        best.map(|(_, partition)| partition)
    }

    fn is_possible(&self, partition: usize, from: usize, to: usize) -> bool {
        self.layout.partitions[partition].replicas.contains(&from) && self.layout.may_move(partition, from, to)
    }

    fn topic_gain(&self, partition: usize, from: usize, to: usize) -> i128 {
        let topic = self.layout.partitions[partition].topic;
        self.layout.topic_gain(topic, from, -1) + self.layout.topic_gain(topic, to, 1)
    }

    /// Returns a number that is positive if the move makes the topic more even between the two brokers.
    fn topic_spread(&self, partition: usize, from: usize, to: usize) -> i64 {
        let (layout, topic) = (&*self.layout, self.layout.partitions[partition].topic);
        let surplus = |broker| layout.topics[topic].replicas.get(broker) as f64 - layout.topic_share(topic, broker);
        (surplus(from) - surplus(to)).round() as i64 - 1
    }

    /// Ranks a move that evens out bytes; higher is better. Returns `None` if the move is not allowed.
    ///
    /// The best move takes neither broker past its band, spreads the topic, and takes from the fullest shard. It is
    /// large if the brokers differ more in bytes than in replicas, and small otherwise, so that both differences vanish
    /// together.
    fn rank_for_bytes(&self, partition: usize, from: usize, to: usize) -> Option<[i64; 7]> {
        let Layout { bytes, large_replicas, partitions, .. } = &*self.layout;
        let weight = partitions[partition].weight;
        let gap = |measure: &Measure| measure.surplus(from) - measure.surplus(to);
        // A partition almost as large as the gap would only reverse it, and move back after a small change in size.
        let narrows_gap = weight as f64 <= gap(bytes) * 2.0 / 3.0;
        if !narrows_gap || bytes.gain(from, to, weight) <= 0 || !self.is_possible(partition, from, to) {
            return None;
        }
        let below = bytes.tolerated[from].low - (bytes.loads[from] - weight);
        let above = bytes.loads[to] + weight - bytes.targets[to].high;
        let overshoot = below.clamp(0, weight) + above.clamp(0, weight);
        let prefers_large = gap(bytes) * large_replicas.shares[to] >= gap(large_replicas) * bytes.shares[to];
        let sign = if prefers_large { 1 } else { -1 };
        // A partition that is a large part of a share fits early or never.
        let is_urgent = prefers_large && weight as f64 >= bytes.shares[to] / 16.0;
        let spread = self.topic_spread(partition, from, to);
        let priority = if is_urgent { 2 } else { spread.signum() };
        let [in_topic, in_all] = self.layout.below_fullest_shard(partition, from);
        Some([-overshoot, priority, -in_topic, sign * i64::from(weight.ilog2()), spread, -in_all, sign * weight])
    }

    /// Ranks a move that evens out replicas. The best move copies few bytes, and takes from the fullest shard.
    fn rank_for_replicas(&self, partition: usize, from: usize, to: usize) -> Option<[i64; 7]> {
        let slot = &self.layout.partitions[partition];
        if self.layout.bytes.gain(from, to, slot.weight) < 0 || !self.is_possible(partition, from, to) {
            return None;
        }
        let spread = self.topic_gain(partition, from, to);
        let [in_topic, in_all] = self.layout.below_fullest_shard(partition, from);
        (spread >= 0).then_some([
            -slot.weight.checked_ilog2().map_or(0, i64::from),
            -in_topic,
            -slot.weight,
            spread as i64,
            self.topic_spread(partition, from, to),
            -in_all,
            -(slot.bytes as i64),
        ])
    }

    /// If a broker has too much or too little of `topic`, moves its small partitions. Returns true if one moved.
    async fn spread_topic(&mut self, topic: usize, work: &mut Work<impl AsyncFnMut()>) -> bool {
        let layout = &*self.layout;
        let is_skewed = |broker: &usize| {
            let share = layout.topic_share(topic, *broker);
            !Band::around(share, share * layout.tolerance).contains(layout.topics[topic].replicas.get(*broker))
        };
        let partitions = &layout.topics[topic].partitions;
        // A single partition is spread as well as it can be.
        if partitions.len() == 1 {
            return false;
        }
        work.add(layout.eligible.len()).await;
        if !layout.eligible.iter().any(is_skewed) {
            return false;
        }
        let mut has_moved = false;
        // Replicas move off other shards only if the fullest shards have none that can move.
        for max_below_fullest in [0, 1, i64::MAX] {
            while self.spread_once(topic, max_below_fullest, work).await {
                has_moved = true;
            }
        }
        has_moved
    }

    /// Tries to move each small partition of `topic`, from a shard that is at most `max_below_fullest` replicas below
    /// its broker's fullest. Returns true if one moved.
    async fn spread_once(&mut self, topic: usize, max_below_fullest: i64, work: &mut Work<impl AsyncFnMut()>) -> bool {
        let mut has_moved = false;
        for partition in self.layout.topics[topic].partitions.clone() {
            work.add(1).await;
            let slot = &self.layout.partitions[partition];
            if slot.weight > 0 || !slot.is_movable {
                continue;
            }
            work.add(self.layout.eligible.len()).await;
            if let Some((from, to)) = self.best_spreading_move(partition, max_below_fullest) {
                self.apply(partition, from, to, Reason::TopicSpread);
                has_moved = true;
            }
        }
        has_moved
    }

    /// Returns the move of a replica of `partition` that lowers its topic's penalty most. Replica counts break ties.
    fn best_spreading_move(&self, partition: usize, max_below_fullest: i64) -> Option<(usize, usize)> {
        let layout = &*self.layout;
        let slot = &layout.partitions[partition];
        let senders = slot.replicas.iter().filter(|broker| layout.is_eligible(**broker));
        let senders = senders.filter(|broker| layout.below_fullest_shard(partition, **broker)[0] <= max_below_fullest);
        let senders: Vec<_> = senders.map(|from| (*from, layout.topic_gain(slot.topic, *from, -1))).collect();
        let mut best = None;
        for &to in &layout.eligible {
            let receiver_gain = layout.topic_gain(slot.topic, to, 1);
            for &(from, sender_gain) in &senders {
                if sender_gain + receiver_gain > 0 && layout.may_move(partition, from, to) {
                    let gap = (layout.replicas.surplus(from) - layout.replicas.surplus(to)).round() as i64;
                    best = best.max(Some((sender_gain + receiver_gain, gap, Reverse((from, to)))));
                }
            }
        }
        best.map(|(.., Reverse(brokers))| brokers)
    }
}
