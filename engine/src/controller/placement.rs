//! Replica placement for new partitions.
//!
//! Automatic placement is round-robin from a random start, so that leaders and replicas spread evenly. It puts each
//! partition's replicas in as many racks as possible and ignores broker load. Manual assignments are only validated.

use std::collections::BTreeMap;

use super::Context;
use super::request::NewTopic;
use super::topics::MAX_PARTITIONS_PER_REQUEST;
use crate::coordinator::Kind;
use crate::metadata::{MetadataImage, Settings};
use crate::protocol::{ErrorCode, Refusal};

/// Returns the replicas of each partition of a new topic, leader first. There is at least one partition, and each has
/// at least one replica.
pub(super) fn of_new_topic(context: &mut Context<'_>, topic: &NewTopic) -> Result<Vec<Vec<i32>>, Refusal> {
    if !topic.assignments.is_empty() {
        return assigned(context, topic);
    }
    let broker = context.image.broker_values(context.settings);
    let replication_factor = match i64::from(topic.replication_factor) {
        -1 => broker.number("default.replication.factor"),
        factor => factor,
    };
    let partitions = topic.wanted_partitions(broker.number("num.partitions"));
    if replication_factor < 1 {
        let why = "Replication factor must be larger than 0, or -1 to use the default value.";
        return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, why));
    }
    if partitions < 1 {
        let why = "Number of partitions was set to an invalid non-positive value.";
        return Err(Refusal::new(ErrorCode::InvalidPartitions, why));
    }
    let brokers = context.brokers.len();
    if replication_factor > i64::try_from(brokers).expect("the broker count fits in an i64") {
        let why = format!(
            "Unable to replicate the partition {replication_factor} time(s): The target replication factor of \
             {replication_factor} cannot be reached because only {brokers} broker(s) are registered."
        );
        return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, why));
    }
    // Place at most one partition beyond the limit. That is enough for the caller to reject the request.
    let partitions = usize::try_from(partitions).expect("the partition count is positive").min(MAX_PARTITIONS_PER_REQUEST + 1);
    place(context, partitions, usize::try_from(replication_factor).expect("the replication factor is positive"))
}

/// Assigns replicas to `partitions` new partitions. Fenced brokers are used only if there are too few others, and never
/// as leaders.
pub(super) fn place(
    context: &mut Context<'_>,
    partitions: usize,
    replication_factor: usize,
) -> Result<Vec<Vec<i32>>, Refusal> {
    let (fenced, unfenced): (Vec<i32>, Vec<i32>) = context.brokers.iter().partition(|id| context.image.is_fenced(**id));
    if unfenced.is_empty() {
        let why = format!(
            "Unable to replicate the partition {replication_factor} time(s): All brokers are currently fenced."
        );
        return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, why));
    }
    let start = (context.random)() as usize % context.brokers.len();
    let unfenced = across_racks(context.image, &unfenced);
    let replicas = |turn| {
        let mut replicas = stripe(context.image, &unfenced, turn, replication_factor);
        replicas.extend(round(&fenced, turn).take(replication_factor - replicas.len()));
        replicas
    };
    Ok((start..start + partitions).map(replicas).collect())
}

/// Orders brokers so that racks alternate: the first broker of each rack, then the second of each, and so on.
fn across_racks(image: &MetadataImage, brokers: &[i32]) -> Vec<i32> {
    let mut seen: BTreeMap<_, usize> = BTreeMap::new();
    let place = |id: &i32| {
        let rack = &image.brokers[id].rack;
        (*seen.entry(rack).and_modify(|before| *before += 1).or_default(), rack, *id)
    };
    let mut places: Vec<_> = brokers.iter().map(place).collect();
    places.sort_unstable();
    places.into_iter().map(|(.., id)| id).collect()
}

/// Picks up to `count` replicas for the partition at `position`. Both the leader and its followers rotate, so that a
/// failed broker's load spreads over all others.
fn stripe(image: &MetadataImage, brokers: &[i32], turn: usize, count: usize) -> Vec<i32> {
    let mut others: Vec<i32> = round(brokers, turn).collect();
    let mut replicas = vec![others.remove(0)];
    let shift = (turn / brokers.len()).checked_rem(others.len()).unwrap_or(0);
    others.rotate_left(shift);
    while replicas.len() < count && !others.is_empty() {
        let rack = |id: &i32| &image.brokers[id].rack;
        let in_its_rack = |at: &usize| replicas.iter().filter(|replica| rack(replica) == rack(&others[*at])).count();
        let next = (0..others.len()).min_by_key(in_its_rack).expect("a candidate broker remains");
        replicas.push(others.remove(next));
    }
    replicas
}

/// Iterates over all `brokers`, starting at index `first` and wrapping around.
pub(super) fn round(brokers: &[i32], first: usize) -> impl Iterator<Item = i32> {
    (first..first + brokers.len()).map(|n| brokers[n % brokers.len()])
}

/// Returns the replication factor of an internal topic: the configured value, capped at the number of brokers.
pub(crate) fn internal_factor(image: &MetadataImage, settings: &Settings, kind: Kind) -> usize {
    let name = match kind {
        Kind::Group => "offsets.topic.replication.factor",
        Kind::Transaction => "transaction.state.log.replication.factor",
        Kind::Share => "share.coordinator.state.topic.replication.factor",
    };
    (image.broker_values(settings).number(name) as usize).min(image.brokers.len()).max(1)
}

fn assigned(context: &Context<'_>, topic: &NewTopic) -> Result<Vec<Vec<i32>>, Refusal> {
    let must_be_unset = |what: &str| {
        let why = format!("A manual partition assignment was specified, but {what} was not set to -1.");
        Err(Refusal::new(ErrorCode::InvalidRequest, why))
    };
    if topic.replication_factor != -1 {
        return must_be_unset("replication factor");
    }
    if topic.partitions != -1 {
        return must_be_unset("numPartitions");
    }
    let invalid = |why: String| Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, why));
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
) -> Result<(), Refusal> {
    let invalid = |why: String| Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, why));
    if replicas.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    for (n, broker) in replicas.iter().enumerate() {
        if !context.brokers.contains(broker) {
            return invalid(format!(
                "The manual partition assignment includes broker {broker}, but no such broker is registered."
            ));
        }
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
