//! Leader elections and partition reassignments, both requested by clients and automatic.
//!
//! Error messages match Kafka's `ReplicationControlManager`.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::topic_policy::TopicRules;
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::{MetadataImage, MetadataRecord};
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::Context;
use super::brokers::{PARTITIONS_PER_COST, change_partitions};
use super::handovers::NominationLimit;
use super::operations::can_take_over;
use super::partition_change::{PartitionChange, needs_unclean_election};
use super::request::truncate_name;
use super::{placement, policy};

/// Maximum number of partitions moved to their preferred leader in one automatic rebalance.
const MAX_PREFERRED_ELECTIONS: usize = 1_000;

/// A requested reassignment of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The target replicas, preferred leader first. `None` cancels the reassignment in progress.
    pub replicas: Option<Vec<i32>>,
}

/// The type of a requested leader election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionType {
    /// Elects the first replica of the assignment.
    Preferred,
    /// Elects the unfenced replica with the newest log, even if it is out of sync, if the partition has no leader.
    Unclean,
}

impl ElectionType {
    /// Parses the wire code of Kafka's `ElectionType`.
    pub fn from_code(code: i8) -> Option<ElectionType> {
        match code {
            0 => Some(ElectionType::Preferred),
            1 => Some(ElectionType::Unclean),
            _ => None,
        }
    }
}

/// Processes the partitions of an election or reassignment request, and returns one result per item.
///
/// `decide` returns the metadata record for an item, if one is needed, and that record is added to `context`. A second
/// change to the same partition is rejected.
pub(super) async fn change_each<T>(
    context: &mut Context<'_>,
    items: &[T],
    decide: impl Fn(&MetadataImage, &T) -> Result<Option<MetadataRecord>, ApiError>,
) -> Vec<Result<(), ApiError>> {
    let (mut changed, mut results) = (BTreeSet::new(), Vec::with_capacity(items.len()));
    for item in items {
        context.yield_budget.spend(1).await;
        results.push(decide(context.image, item).and_then(|record| {
            if let Some(MetadataRecord::Partition { topic_id, partition, .. }) = &record
                && !changed.insert((*topic_id, *partition))
            {
                return Err(ApiError::new(
                    ErrorCode::InvalidRequest,
                    "The partition appears more than once in the request.",
                ));
            }
            context.records.extend(record);
            Ok(())
        }));
    }
    results
}

/// Handles an operator's reassignments, and returns one result for each. The operator's choice prevails: the partition
/// leaves the operation that is moving it, and the automatic balancer no longer moves it.
pub(super) async fn reassign_all(
    context: &mut Context<'_>,
    reassignments: &[Reassignment],
    may_change_factor: bool,
) -> Vec<Result<(), ApiError>> {
    let rules = TopicRules::of(context.image);
    let results = change_each(context, reassignments, |image, it| reassign(image, &rules, it, may_change_factor)).await;
    let (image, mut pinned) = (context.image, BTreeMap::<Uuid, Vec<i32>>::new());
    for (it, _) in reassignments.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
        context.yield_budget.spend(1).await;
        let (topic_id, partition) = (image.names[&it.topic], it.partition);
        if image.operations.moves.contains_key(&(topic_id, partition)) {
            context.records.push(MetadataRecord::Move { topic_id, partition, state: None });
        }
        if it.replicas.is_some() && !image.operations.is_pinned(topic_id, partition) {
            pinned.entry(topic_id).or_default().push(partition);
        }
    }
    pinned.into_iter().for_each(|(topic_id, partitions)| pin(context, topic_id, partitions));
    results
}

/// Records that an operator has chosen the replicas of `partitions`.
pub(super) fn pin(context: &mut Context<'_>, topic_id: Uuid, partitions: Vec<i32>) {
    context.records.push(MetadataRecord::PinPartitions { topic_id, partitions });
}

/// Moves leadership back to preferred leaders that are in sync (`auto.leader.rebalance.enable`).
pub(super) async fn rebalance(context: &mut Context<'_>) {
    elect_preferred(context, |_| true).await;
}

/// Moves leadership back to those of `brokers` that are in all of their ISRs. A broker that is still catching up gets
/// none, because the load would slow it down. Returns the brokers that still miss leaderships.
pub(super) async fn restore_leaders(context: &mut Context<'_>, brokers: &BTreeSet<i32>) -> BTreeSet<i32> {
    let mut unfinished = BTreeSet::new();
    for topic in context.image.topics.values() {
        context.yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        // A replica of a partition without a leader cannot catch up.
        for state in topic.partitions.iter().filter(|state| state.leader != NO_LEADER) {
            let staying = state.replicas.iter().filter(|id| !state.removing.contains(id));
            unfinished.extend(staying.filter(|id| brokers.contains(id) && state.is_catching_up(**id)));
        }
    }
    let postponed = elect_preferred(context, |id| brokers.contains(&id) && !unfinished.contains(&id)).await;
    unfinished.extend(postponed);
    unfinished
}

/// Elects the preferred leader of each partition where that broker is in sync and passes `is_selected`, in at most
/// [`MAX_PREFERRED_ELECTIONS`] partitions. Returns the preferred leaders of the remaining partitions.
async fn elect_preferred(context: &mut Context<'_>, is_selected: impl Fn(i32) -> bool) -> BTreeSet<i32> {
    let (image, mut left, mut postponed) = (context.image, MAX_PREFERRED_ELECTIONS, BTreeSet::new());
    let mut limit = NominationLimit::default();
    let changes = change_partitions(context, image, image.topics.values(), |_, state, change| {
        let preferred = state.replicas[0];
        if state.leader == preferred || !can_take_over(image, state, preferred) || !is_selected(preferred) {
            return None;
        }
        if state.successor == Some(preferred) {
            return None;
        }
        if left == 0 || state.successor.is_some() || !limit.admit(image, state.leader) {
            postponed.insert(preferred);
            return None;
        }
        left -= 1;
        Some(change().hand_over_to(preferred))
    });
    let changes = changes.await;
    context.records.extend(changes);
    postponed
}

/// Performs two automatic repairs on partitions:
/// - Runs an unclean election for each leaderless partition whose topic allows it, unless a clean election is
///   overdue or the partition waits for its replicas after a restore. See rule R22 in `engine/docs/replication.md`.
/// - Adds replicas to internal topics, and to the schema registry's, if they were created with too few brokers.
pub(super) async fn maintain_partitions(context: &mut Context<'_>) {
    let (image, settings) = (context.image, context.settings);
    let unfenced = context.brokers.iter().copied().filter(|id| !image.is_fenced(*id));
    let targets: Vec<i32> = unfenced.filter(|id| !image.operations.is_drained(*id)).collect();
    for topic in image.topics.values() {
        context.yield_budget.spend(1).await;
        let allows_unclean = image.allows_unclean_election(topic, settings);
        let factor = placement::min_replication_factor(image, settings, topic);
        if !allows_unclean
            && topic.partitions.iter().all(|state| state.replicas.len() >= factor && !state.is_restored())
        {
            continue;
        }
        let changes = change_partitions(context, image, [topic], |id, state, change| {
            if state.leader == NO_LEADER {
                if state.is_restored() {
                    // The broker that the contest has waited for may have been unregistered.
                    return Some(change());
                }
                let is_due = allows_unclean && needs_unclean_election(image, state);
                return is_due.then(|| change().with_unclean_leader())?;
            }
            let missing = factor.checked_sub(state.replicas.len()).filter(|_| !state.is_being_reassigned())?;
            let others = placement::rotated(&targets, id.partition as usize).filter(|id| !state.replicas.contains(id));
            let target: Vec<i32> = state.replicas.iter().copied().chain(others.take(missing)).collect();
            Some(change().reassigned_to(&target))
        });
        let changes = changes.await;
        context.records.extend(changes);
    }
}

/// Elects or nominates a new leader for a partition. Returns the metadata record for that change, or `None` if that
/// replica is the successor already.
///
/// A preferred election requires the preferred replica to be unfenced, not drained and in the ISR. An unclean election
/// picks [`MetadataImage::unclean_winner`]. See rules R16 and R22 in `engine/docs/replication.md`.
///
/// # Errors
/// ELECTION_NOT_NEEDED if the partition already has a suitable leader. Also fails if the partition is unknown or no
/// candidate is available.
pub fn elect(
    image: &MetadataImage,
    kind: ElectionType,
    topic: &str,
    partition: i32,
) -> Result<Option<MetadataRecord>, ApiError> {
    let unknown = |message: String| ApiError::new(ErrorCode::UnknownTopicOrPartition, message);
    let known = image.topic(topic).ok_or_else(|| unknown(format!("No such topic as {}", truncate_name(topic))))?;
    let state = state_of(image, topic, partition)
        .ok_or_else(|| unknown(format!("No such partition as {topic}-{partition}")))?;
    let preferred = state.replicas[0];
    let change = PartitionChange::new(image, state, image.min_insync_replicas(known));
    let change = match kind {
        ElectionType::Preferred if state.leader == preferred => Err(ErrorCode::ElectionNotNeeded),
        ElectionType::Preferred if can_take_over(image, state, preferred) => Ok(change.hand_over_to(preferred)),
        ElectionType::Preferred => Err(ErrorCode::PreferredLeaderNotAvailable),
        ElectionType::Unclean if !needs_unclean_election(image, state) => Err(ErrorCode::ElectionNotNeeded),
        ElectionType::Unclean => change.with_unclean_leader().ok_or(ErrorCode::EligibleLeadersNotAvailable),
    };
    let state = change.map_err(ApiError::plain)?.build();
    Ok(state.map(|state| MetadataRecord::Partition { topic_id: known.id, partition, state }))
}

/// Returns the record that starts or cancels a reassignment, or `None` if nothing changes.
///
/// # Errors
/// Fails if the partition is unknown, the target replicas are invalid, or the reassignment cannot be cancelled.
pub(super) fn reassign(
    image: &MetadataImage,
    rules: &TopicRules,
    reassignment: &Reassignment,
    may_change_factor: bool,
) -> Result<Option<MetadataRecord>, ApiError> {
    let Reassignment { topic, partition, replicas } = reassignment;
    let unknown = |message: String| ApiError::new(ErrorCode::UnknownTopicOrPartition, message);
    let known =
        image.topic(topic).ok_or_else(|| unknown(format!("Unable to find a topic named {}.", truncate_name(topic))))?;
    let state = state_of(image, topic, *partition)
        .ok_or_else(|| unknown(format!("Unable to find partition {topic}:{partition}.")))?;
    let change = PartitionChange::new(image, state, image.min_insync_replicas(known));
    let change = match replicas {
        None if !state.is_being_reassigned() => return Err(ApiError::plain(ErrorCode::NoReassignmentInProgress)),
        None if state.electable().all(|replica| state.adding.contains(&replica)) => {
            let reason = format!(
                "Unable to revert partition assignment for {topic}:{partition} because it would require an unclean leader election."
            );
            return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
        }
        None => change.cancel_reassignment(),
        Some(replicas) => {
            check_replicas(image, replicas)?;
            let is_new = |broker: &&i32| !state.replicas.contains(broker) || state.removing.contains(broker);
            replicas.iter().filter(is_new).try_for_each(|broker| placement::check_accepts_replicas(image, *broker))?;
            let factor = state.replicas.len() - state.removing.len();
            if !may_change_factor && replicas.len() != factor {
                let reason = format!("The replication factor is changed from {factor} to {}", replicas.len());
                return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
            }
            policy::check_replicas(image, rules, known, state, replicas.len())?;
            change.reassigned_to(replicas)
        }
    };
    Ok(change.build().map(|state| MetadataRecord::Partition { topic_id: known.id, partition: *partition, state }))
}

fn check_replicas(image: &MetadataImage, replicas: &[i32]) -> Result<(), ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
    if replicas.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    let mut sorted = replicas.to_vec();
    sorted.sort_unstable();
    if let Some(twice) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        return invalid(format!("The manual partition assignment includes the broker {} more than once.", twice[0]));
    }
    match sorted.iter().find(|id| !image.brokers.contains_key(id)) {
        Some(id) => {
            invalid(format!("The manual partition assignment includes broker {id}, but no such broker is registered."))
        }
        None => Ok(()),
    }
}

fn state_of<'i>(image: &'i MetadataImage, topic: &str, partition: i32) -> Option<&'i PartitionState> {
    image.topic(topic)?.partitions.get(usize::try_from(partition).ok()?)
}
