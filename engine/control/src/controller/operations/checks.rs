//! The conditions for starting an operation that depend on the metadata alone.

use engine_metadata::MetadataImage;
use engine_metadata::configs::topic_policy::TopicRules;
use engine_metadata::operations::{Goal, Operation};
use wire::protocol::{ApiError, ErrorCode};

use super::api::MAX_TOPICS;
use crate::controller::policy;
use crate::controller::request::truncate_name;

pub(super) fn invalid(reason: String) -> ApiError {
    ApiError::new(ErrorCode::InvalidRequest, reason)
}

pub(super) fn conflict(running: &Operation) -> ApiError {
    let reason = format!(
        "Operation {}, the {}, is still running. Wait for it with `corelog cluster moves`, or cancel it with `corelog \
         cluster moves --cancel`.",
        running.id, running.definition.goal
    );
    ApiError::new(ErrorCode::ReassignmentInProgress, reason)
}

pub(super) fn unknown_node(image: &MetadataImage, node: i32) -> ApiError {
    let reason = match image.voters.contains_key(&node) {
        true => format!("Node {node} is a controller without a broker. See `corelog cluster remove-controller`."),
        false => format!("There is no node {node}. The brokers are {:?}.", image.brokers.keys()),
    };
    ApiError::new(ErrorCode::BrokerIdNotRegistered, reason)
}

pub(crate) fn not_running(id: u64) -> ApiError {
    let reason = format!("Operation {id} is not running. `corelog cluster moves` lists the operations.");
    ApiError::new(ErrorCode::NoReassignmentInProgress, reason)
}

/// Checks that an operation with `goal` may start. The running operation with the same goal is no conflict, and neither
/// is an automatic one unless the new one `is_automatic` too.
pub(super) fn check_start(image: &MetadataImage, goal: &Goal, is_automatic: bool) -> Result<(), ApiError> {
    match goal {
        Goal::Drain { node } | Goal::Decommission { node } => check_node(image, *node, goal)?,
        Goal::Rebalance => {}
        Goal::SetReplicas { topics, replicas } => {
            check_topics(image, topics)?;
            let rules = TopicRules::of(image);
            for topic in topics.iter().filter_map(|name| image.topic(name)) {
                let largest = topic.partitions.iter().max_by_key(|state| state.replication_factor());
                largest
                    .map_or(Ok(()), |it| policy::check_replicas(image, &rules, topic, it, usize::from(*replicas)))?;
            }
        }
    }
    let is_conflict = |running: &&Operation| {
        let is_replaced = running.definition.cause.is_some() && !is_automatic;
        let overlaps = goal.moves_data() || running.definition.goal.node() == goal.node();
        running.definition.goal != *goal && overlaps && !is_replaced
    };
    image.operations.moving_data().filter(is_conflict).map_or(Ok(()), |running| Err(conflict(running)))
}

/// Checks that an operator may take `node` out of its ISRs.
pub(super) fn check_leave_isr(image: &MetadataImage, node: i32) -> Result<(), ApiError> {
    if !image.brokers.contains_key(&node) {
        return Err(unknown_node(image, node));
    }
    if !image.operations.is_drained(node) {
        return Err(invalid(format!("Node {node} is not drained. Run `corelog node drain {node} --leave-isr`.")));
    }
    Ok(())
}

fn check_node(image: &MetadataImage, node: i32, goal: &Goal) -> Result<(), ApiError> {
    if image.operations.is_decommissioned(node) {
        return Err(ApiError::new(ErrorCode::BrokerIdNotRegistered, format!("Node {node} has been decommissioned.")));
    }
    // UnregisterBroker leaves a broker's replicas assigned to it.
    let has_replicas =
        || image.topics.values().flat_map(|topic| &topic.partitions).any(|it| it.replicas.contains(&node));
    if !(image.brokers.contains_key(&node) || goal.moves_data() && has_replicas()) {
        return Err(unknown_node(image, node));
    }
    if image.brokers.keys().all(|other| *other == node || image.operations.is_drained(*other)) {
        return Err(invalid(match image.brokers.len() {
            1 => format!("Node {node} is the only broker, so no other can take over its partitions. Add a node first."),
            _ => format!("Every broker other than node {node} is drained. Run `corelog node undrain` for one first."),
        }));
    }
    Ok(())
}

fn check_topics(image: &MetadataImage, topics: &[String]) -> Result<(), ApiError> {
    if !(1..=MAX_TOPICS).contains(&topics.len()) {
        return Err(invalid(format!("The request names {} topics, but must name 1 to {MAX_TOPICS}.", topics.len())));
    }
    match topics.iter().find(|name| image.topic(name).is_none()) {
        Some(name) => {
            let reason = format!("There is no topic {:?}. `corelog topic list` lists the topics.", truncate_name(name));
            Err(ApiError::new(ErrorCode::UnknownTopicOrPartition, reason))
        }
        None => Ok(()),
    }
}
