//! Replica placement for new partitions.
//!
//! Automatic placement puts each partition's replicas in as many racks as possible. Within that rule, it spreads the
//! topic's leaders and replicas evenly over the brokers, counting the partitions that the topic already has. It ignores
//! other topics, and starts at a random broker instead. Manual assignments are only validated.

use std::collections::BTreeMap;

use engine_metadata::configs::topic_configs::{RegistryOwner, registry_owner};
use engine_metadata::cordon::CORDONED_LOG_DIRS;
use engine_metadata::image::Topic;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::ids::CoordinatorKind;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;
use super::request::NewTopic;
use super::topics::MAX_PARTITIONS_PER_REQUEST;

/// Returns the replicas of each partition of a new topic, leader first. There is at least one partition, and each has
/// at least one replica.
pub(super) fn place_new_topic(context: &mut Context<'_>, topic: &NewTopic) -> Result<Vec<Vec<i32>>, ApiError> {
    if !topic.assignments.is_empty() {
        return manual_assignment(context, topic);
    }
    let broker = context.image.broker_values(context.settings);
    let replication_factor = match i64::from(topic.replication_factor) {
        -1 => broker.number("default.replication.factor"),
        factor => factor,
    };
    let partitions = topic.requested_partitions(broker.number("num.partitions"));
    if replication_factor < 1 {
        let reason = "Replication factor must be larger than 0, or -1 to use the default value.";
        return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
    }
    if partitions < 1 {
        let reason = "Number of partitions was set to an invalid non-positive value.";
        return Err(ApiError::new(ErrorCode::InvalidPartitions, reason));
    }
    let brokers = context.brokers.len();
    if replication_factor > i64::try_from(brokers).expect("the broker count fits in an i64") {
        let reason = format!(
            "Unable to replicate the partition {replication_factor} time(s): The target replication factor of \
             {replication_factor} cannot be reached because only {brokers} broker(s) are registered."
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
    }
    // Place at most one partition beyond the limit. That is enough for the caller to reject the request.
    let partitions =
        usize::try_from(partitions).expect("the partition count is positive").min(MAX_PARTITIONS_PER_REQUEST + 1);
    place(context, &[], partitions, usize::try_from(replication_factor).expect("the replication factor is positive"))
}

/// Assigns replicas to `partitions` new partitions of a topic that has the partitions `existing`. Fenced brokers are
/// used only if there are too few others, and never as leaders. Drained and cordoned brokers are not used.
pub(super) fn place(
    context: &mut Context<'_>,
    existing: &[PartitionState],
    partitions: usize,
    replication_factor: usize,
) -> Result<Vec<Vec<i32>>, ApiError> {
    let (usable, excluded): (Vec<i32>, Vec<i32>) =
        context.brokers.iter().partition(|id| context.image.accepts_replicas(**id));
    if !excluded.is_empty() && usable.len() < replication_factor {
        let reason = format!(
            "Unable to replicate the partition {replication_factor} time(s): Only {} broker(s) accept new replicas, \
             because the brokers {excluded:?} are drained, or have all their log directories cordoned. See `corelog \
             node undrain` and {CORDONED_LOG_DIRS}.",
            usable.len()
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
    }
    let (fenced, unfenced): (Vec<i32>, Vec<i32>) = usable.iter().partition(|id| context.image.is_fenced(**id));
    if unfenced.is_empty() {
        let reason = format!(
            "Unable to replicate the partition {replication_factor} time(s): All brokers are currently fenced."
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
    }
    let start = (context.random)() as usize % context.brokers.len();
    let brokers: Vec<i32> = rotated(&interleave_racks(context.image, &unfenced), start).collect();
    let racks: Vec<_> = brokers.iter().map(|id| &context.image.brokers[id].rack).collect();
    let mut placer = Placer::new(&racks);
    let positions: BTreeMap<i32, usize> = brokers.iter().copied().zip(0..).collect();
    for state in existing {
        placer.add_existing(state.replicas.iter().map(|id| positions.get(id).copied()));
    }
    let with_ids = |(placed, index): (Vec<usize>, usize)| {
        let mut replicas: Vec<i32> = placed.into_iter().map(|position| brokers[position]).collect();
        replicas.extend(rotated(&fenced, index).take(replication_factor - replicas.len()));
        replicas
    };
    Ok(placer.place(partitions, replication_factor.min(brokers.len())).into_iter().zip(start..).map(with_ids).collect())
}

/// Orders brokers so that racks alternate: the first broker of each rack, then the second of each, and so on.
fn interleave_racks(image: &MetadataImage, brokers: &[i32]) -> Vec<i32> {
    let mut seen: BTreeMap<_, usize> = BTreeMap::new();
    let sort_key = |id: &i32| {
        let rack = &image.brokers[id].rack;
        (*seen.entry(rack).and_modify(|before| *before += 1).or_default(), rack, *id)
    };
    let mut keys: Vec<_> = brokers.iter().map(sort_key).collect();
    keys.sort_unstable();
    keys.into_iter().map(|(.., id)| id).collect()
}

/// Places the new partitions of one topic. A broker is identified by its position in a list in which racks alternate.
///
/// Placement has three steps. First, each partition gets the leader that leads the fewest partitions. Then it gets its
/// followers one by one, each from a rack with the fewest replicas of that partition, and among those brokers the one
/// with the fewest replicas of the topic. That greedy choice can leave a broker short, because the broker already has a
/// replica of the last partitions. So finally, followers move to brokers with at least two replicas fewer, as long as
/// that keeps the spread over racks.
///
/// Ties go to the next broker after the leader. That order is shifted for each further partition of the same leader, so
/// that different brokers take over its partitions when it fails.
struct Placer {
    /// For each broker, a number that identifies its rack.
    racks: Vec<usize>,
    /// For each broker, the number of the topic's partitions that prefer it as leader.
    leaders: Vec<usize>,
    /// For each broker, the number of the topic's replicas on it.
    replicas: Vec<usize>,
}

impl Placer {
    /// Creates a placer for brokers in the given `racks`. There must be at least one broker.
    fn new<R: Ord>(racks: &[R]) -> Placer {
        let numbers: BTreeMap<&R, usize> = racks.iter().zip(0..).collect();
        let racks: Vec<usize> = racks.iter().map(|rack| numbers[rack]).collect();
        Placer { leaders: vec![0; racks.len()], replicas: vec![0; racks.len()], racks }
    }

    /// Counts the replicas of an existing partition, leader first. `None` is a broker that gets no new replicas.
    fn add_existing(&mut self, replicas: impl Iterator<Item = Option<usize>>) {
        for (index, broker) in replicas.enumerate().filter_map(|(index, broker)| Some((index, broker?))) {
            self.leaders[broker] += usize::from(index == 0);
            self.replicas[broker] += 1;
        }
    }

    /// Returns the replicas of each new partition, leader first. `factor` must not exceed the number of brokers.
    fn place(&mut self, partitions: usize, factor: usize) -> Vec<Vec<usize>> {
        let mut placed: Vec<(Vec<usize>, usize)> = (0..partitions).map(|_| self.choose_leader()).collect();
        for (replicas, shift) in &mut placed {
            while replicas.len() < factor {
                let follower = self.best_follower(replicas, *shift);
                self.replicas[follower] += 1;
                replicas.push(follower);
            }
        }
        // Each move reduces the sum of the squared replica counts, so the loop ends.
        while placed.iter_mut().map(|(replicas, shift)| self.rebalance(replicas, *shift)).sum::<usize>() > 0 {}
        for (replicas, shift) in &mut placed {
            let leader = replicas[0];
            replicas[1..].sort_by_key(|follower| self.distance(leader, *follower, *shift));
        }
        placed.into_iter().map(|(replicas, _)| replicas).collect()
    }

    /// Returns a replica list with only a leader, and the number of partitions that this leader had before.
    fn choose_leader(&mut self) -> (Vec<usize>, usize) {
        let leader = (0..self.racks.len()).min_by_key(|broker| self.leaders[*broker]).expect("there is a broker");
        self.leaders[leader] += 1;
        self.replicas[leader] += 1;
        (vec![leader], self.leaders[leader] - 1)
    }

    /// Returns the best broker to add to `replicas`, which must have a leader and not contain every broker.
    fn best_follower(&self, replicas: &[usize], shift: usize) -> usize {
        let candidates = (0..self.racks.len()).filter(|broker| !replicas.contains(broker));
        let rank = |broker: &usize| {
            (self.count_in_rack(replicas, *broker), self.replicas[*broker], self.distance(replicas[0], *broker, shift))
        };
        candidates.min_by_key(rank).expect("the replication factor is at most the number of brokers")
    }

    /// Moves each follower in `replicas` for which there is a better broker. Returns the number of moves.
    fn rebalance(&mut self, replicas: &mut Vec<usize>, shift: usize) -> usize {
        let mut moves = 0;
        for _ in 1..replicas.len() {
            let current = replicas.remove(1);
            self.replicas[current] -= 1;
            let best = self.best_follower(replicas, shift);
            let follower = if self.replicas[best] < self.replicas[current] { best } else { current };
            moves += usize::from(follower != current);
            self.replicas[follower] += 1;
            replicas.push(follower);
        }
        moves
    }

    fn count_in_rack(&self, replicas: &[usize], broker: usize) -> usize {
        replicas.iter().filter(|replica| self.racks[**replica] == self.racks[broker]).count()
    }

    /// Returns the rank of `follower` among the brokers other than `leader`, starting `shift` brokers after the leader.
    fn distance(&self, leader: usize, follower: usize, shift: usize) -> usize {
        let others = self.racks.len() - 1;
        let after_leader = (follower + others - leader) % self.racks.len();
        (after_leader + others - shift % others) % others
    }
}

/// Iterates over all `brokers`, starting at index `first` and wrapping around.
pub(super) fn rotated(brokers: &[i32], first: usize) -> impl Iterator<Item = i32> {
    (first..first + brokers.len()).map(|n| brokers[n % brokers.len()])
}

/// Returns the replication factor of an internal topic: the configured value, capped at the number of brokers that
/// accept replicas.
pub fn internal_replication_factor(image: &MetadataImage, settings: &Settings, kind: CoordinatorKind) -> usize {
    let name = match kind {
        CoordinatorKind::Group => "offsets.topic.replication.factor",
        CoordinatorKind::Transaction => "transaction.state.log.replication.factor",
        CoordinatorKind::Share => "share.coordinator.state.topic.replication.factor",
    };
    let brokers = image.brokers.keys().filter(|id| image.accepts_replicas(**id)).count();
    (image.broker_values(settings).number(name) as usize).min(brokers).max(1)
}

/// Returns the number of replicas to which the controller raises `topic`, or 0 for an ordinary topic. The topic of the
/// schema registry gets as many as that of the committed offsets.
pub(crate) fn min_replication_factor(image: &MetadataImage, settings: &Settings, topic: &Topic) -> usize {
    let is_registry = registry_owner(&topic.configs) == RegistryOwner::Corelog;
    let kind = CoordinatorKind::ALL.into_iter().find(|kind| kind.topic() == topic.name);
    kind.or(is_registry.then_some(CoordinatorKind::Group))
        .map_or(0, |kind| internal_replication_factor(image, settings, kind))
}

/// Rejects a new replica on a drained or cordoned broker (KIP-1066).
pub(super) fn check_accepts_replicas(image: &MetadataImage, broker: i32) -> Result<(), ApiError> {
    if image.is_cordoned(broker) {
        let reason = format!(
            "The manual partition assignment includes broker {broker}, but all its log directories are cordoned."
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
    }
    if !image.operations.is_drained(broker) {
        return Ok(());
    }
    let reason = format!(
        "The manual partition assignment includes broker {broker}, which is drained and accepts no new replicas. See \
         `corelog node undrain`."
    );
    Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason))
}

fn manual_assignment(context: &Context<'_>, topic: &NewTopic) -> Result<Vec<Vec<i32>>, ApiError> {
    let must_be_unset = |field: &str| {
        let reason = format!("A manual partition assignment was specified, but {field} was not set to -1.");
        Err(ApiError::new(ErrorCode::InvalidRequest, reason))
    };
    if topic.replication_factor != -1 {
        return must_be_unset("replication factor");
    }
    if topic.partitions != -1 {
        return must_be_unset("numPartitions");
    }
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
    let mut assignments = topic.assignments.clone();
    assignments.sort_by_key(|(partition, _)| *partition);
    let mut replication_factor = None;
    for ((partition, replicas), expected) in assignments.iter().zip(0..) {
        if *partition < expected && *partition >= 0 {
            return invalid(format!("Found multiple manual partition assignments for partition {partition}"));
        }
        if *partition != expected {
            return invalid("partitions should be a consecutive 0-based integer sequence".to_owned());
        }
        check_assignment(context, replicas, replication_factor)?;
        replication_factor = Some(replicas.len());
    }
    Ok(assignments.into_iter().map(|(_, replicas)| replicas).collect())
}

/// Validates the manual replica assignment of one partition.
pub(super) fn check_assignment(
    context: &Context<'_>,
    replicas: &[i32],
    replication_factor: Option<usize>,
) -> Result<(), ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
    if replicas.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    for (n, broker) in replicas.iter().enumerate() {
        if !context.brokers.contains(broker) {
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, but no such broker is registered."
            ));
        }
        check_accepts_replicas(context.image, *broker)?;
        if replicas[..n].contains(broker) {
            return invalid(format!("The manual partition assignment includes the broker {broker} more than once."));
        }
    }
    if replicas.iter().all(|broker| context.image.is_fenced(*broker)) {
        return invalid("All brokers specified in the manual partition assignment are fenced.".to_owned());
    }
    match replication_factor {
        Some(factor) if factor != replicas.len() => invalid(format!(
            "The manual partition assignment includes a partition with {} replica(s), but this is not consistent \
             with previous partitions, which have {factor} replica(s).",
            replicas.len()
        )),
        _ => Ok(()),
    }
}
