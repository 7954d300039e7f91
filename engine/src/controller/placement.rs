//! Replica placement for new partitions.
//!
//! Automatic placement is round-robin from a random start, so that leaders and replicas spread evenly. It puts each
//! partition's replicas in as many racks as possible and ignores broker load. Manual assignments are only validated.

use std::collections::BTreeMap;

use super::Context;
use super::request::NewTopic;
use super::topics::MAX_PARTITIONS_PER_REQUEST;
use crate::coordinator::CoordinatorKind;
use crate::metadata::{MetadataImage, Settings};
use crate::protocol::{ApiError, ErrorCode};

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
    place(context, partitions, usize::try_from(replication_factor).expect("the replication factor is positive"))
}

/// Assigns replicas to `partitions` new partitions. Fenced brokers are used only if there are too few others, and never
/// as leaders.
pub(super) fn place(
    context: &mut Context<'_>,
    partitions: usize,
    replication_factor: usize,
) -> Result<Vec<Vec<i32>>, ApiError> {
    let (fenced, unfenced): (Vec<i32>, Vec<i32>) = context.brokers.iter().partition(|id| context.image.is_fenced(**id));
    if unfenced.is_empty() {
        let reason = format!(
            "Unable to replicate the partition {replication_factor} time(s): All brokers are currently fenced."
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
    }
    let start = (context.random)() as usize % context.brokers.len();
    let unfenced = interleave_racks(context.image, &unfenced);
    let replicas = |position| {
        let mut replicas = stripe(context.image, &unfenced, position, replication_factor);
        replicas.extend(rotated(&fenced, position).take(replication_factor - replicas.len()));
        replicas
    };
    Ok((start..start + partitions).map(replicas).collect())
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

/// Picks up to `count` of `brokers` as the replicas of one new partition, leader first.
///
/// `position` is the partition's index in a round-robin over `brokers`, and selects the leader. Partitions with the
/// same leader get different followers in turn, so that a failed broker's load spreads over all others.
fn stripe(image: &MetadataImage, brokers: &[i32], position: usize, count: usize) -> Vec<i32> {
    let mut others: Vec<i32> = rotated(brokers, position).collect();
    let mut replicas = vec![others.remove(0)];
    let shift = (position / brokers.len()).checked_rem(others.len()).unwrap_or(0);
    others.rotate_left(shift);
    while replicas.len() < count && !others.is_empty() {
        let rack = |id: &i32| &image.brokers[id].rack;
        let in_its_rack = |at: &usize| replicas.iter().filter(|replica| rack(replica) == rack(&others[*at])).count();
        let next = (0..others.len()).min_by_key(in_its_rack).expect("replica placement ran out of candidate brokers");
        replicas.push(others.remove(next));
    }
    replicas
}

/// Iterates over all `brokers`, starting at index `first` and wrapping around.
pub(super) fn rotated(brokers: &[i32], first: usize) -> impl Iterator<Item = i32> {
    (first..first + brokers.len()).map(|n| brokers[n % brokers.len()])
}

/// Returns the replication factor of an internal topic: the configured value, capped at the number of brokers.
pub(crate) fn internal_replication_factor(image: &MetadataImage, settings: &Settings, kind: CoordinatorKind) -> usize {
    let name = match kind {
        CoordinatorKind::Group => "offsets.topic.replication.factor",
        CoordinatorKind::Transaction => "transaction.state.log.replication.factor",
        CoordinatorKind::Share => "share.coordinator.state.topic.replication.factor",
    };
    (image.broker_values(settings).number(name) as usize).min(image.brokers.len()).max(1)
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
