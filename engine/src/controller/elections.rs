//! Leader elections and reassignments that clients ask for.
//!
//! A reassignment is only checked: one to the one broker that there is so far is complete at once. Messages have the words of
//! Kafka's `ReplicationControlManager`.

use super::request::shown;
use super::seats::Change;
use crate::metadata::partitions::{NO_LEADER, PartitionState};
use crate::metadata::{MetadataImage, MetadataRecord};
use crate::protocol::{ErrorCode, Refusal};

/// Which replica shall lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionType {
    /// The first replica.
    Preferred,
    /// Any, also one that is not in sync, if there is no leader.
    Unclean,
}

impl ElectionType {
    /// That of a code (`ElectionType`).
    pub fn from_code(code: i8) -> Option<ElectionType> {
        match code {
            0 => Some(ElectionType::Preferred),
            1 => Some(ElectionType::Unclean),
            _ => None,
        }
    }
}

/// The record by which another replica leads a partition (rules R16 and R22 of the model `replication`).
///
/// # Errors
/// ELECTION_NOT_NEEDED if it leads already; or why no other can.
pub fn elect(
    image: &MetadataImage,
    kind: ElectionType,
    topic: &str,
    partition: i32,
) -> Result<MetadataRecord, Refusal> {
    let unknown = |what: String| Refusal::new(ErrorCode::UnknownTopicOrPartition, what);
    let known = image.topic(topic).ok_or_else(|| unknown(format!("No such topic as {}", shown(topic))))?;
    let state = state_of(image, topic, partition)
        .ok_or_else(|| unknown(format!("No such partition as {topic}-{partition}")))?;
    let (preferred, unfenced) = (state.replicas[0], state.replicas.iter().find(|replica| !image.is_fenced(**replica)));
    let change = Change::of(image, state, image.min_insync_replicas(known));
    let change = match kind {
        ElectionType::Preferred if state.leader == preferred => Err(ErrorCode::ElectionNotNeeded),
        ElectionType::Preferred if unfenced == Some(&preferred) && state.isr.contains(&preferred) => {
            Ok(change.led_by(preferred))
        }
        ElectionType::Preferred => Err(ErrorCode::PreferredLeaderNotAvailable),
        // Whoever has a seat and is not fenced has been elected already.
        ElectionType::Unclean if state.leader != NO_LEADER => Err(ErrorCode::ElectionNotNeeded),
        ElectionType::Unclean => {
            unfenced.map(|replica| change.led_uncleanly_by(*replica)).ok_or(ErrorCode::EligibleLeadersNotAvailable)
        }
    };
    let state = change.map_err(Refusal::plain)?.conclude().expect("it has another leader");
    Ok(MetadataRecord::Partition { topic_id: known.id, partition, state })
}

/// Moves a partition to `replicas`, or with `None` takes a move back. `brokers` are those that there are.
///
/// # Errors
/// Why not.
pub fn reassign(
    image: &MetadataImage,
    brokers: &[i32],
    topic: &str,
    partition: i32,
    replicas: Option<&[i32]>,
    may_change_factor: bool,
) -> Result<(), Refusal> {
    let unknown = |what: String| Refusal::new(ErrorCode::UnknownTopicOrPartition, what);
    if image.topic(topic).is_none() {
        return Err(unknown(format!("Unable to find a topic named {}.", shown(topic))));
    }
    let state = state_of(image, topic, partition)
        .ok_or_else(|| unknown(format!("Unable to find partition {topic}:{partition}.")))?;
    let Some(replicas) = replicas else { return Err(Refusal::plain(ErrorCode::NoReassignmentInProgress)) };
    check_replicas(brokers, replicas)?;
    if !may_change_factor && replicas.len() != state.replicas.len() {
        let why = format!("The replication factor is changed from {} to {}", state.replicas.len(), replicas.len());
        return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, why));
    }
    Ok(())
}

fn check_replicas(brokers: &[i32], replicas: &[i32]) -> Result<(), Refusal> {
    let invalid = |why: String| Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, why));
    if replicas.is_empty() {
        return invalid("The manual partition assignment includes an empty replica list.".to_owned());
    }
    let mut sorted = replicas.to_vec();
    sorted.sort_unstable();
    if let Some(twice) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        return invalid(format!("The manual partition assignment includes the broker {} more than once.", twice[0]));
    }
    match sorted.iter().find(|id| !brokers.contains(id)) {
        Some(id) => {
            invalid(format!("The manual partition assignment includes broker {id}, but no such broker is registered."))
        }
        None => Ok(()),
    }
}

fn state_of<'i>(image: &'i MetadataImage, topic: &str, partition: i32) -> Option<&'i PartitionState> {
    image.topic(topic)?.partitions.get(usize::try_from(partition).ok()?)
}
