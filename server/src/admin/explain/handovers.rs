//! The rule for handovers that have not completed.

use corelog_broker::stats::summary::Handover;
use engine_control::controller::handovers::HANDOVER_TIMEOUT;

use super::command::{Command, Subject};
use super::facts::Facts;
use super::finding::{Cause, Finding};
use super::words::nodes;
use crate::admin::metadata::TopicPartition;

/// Returns the findings for the handovers that concern `subject`.
pub(super) fn diagnose(facts: &Facts, subject: &Subject) -> Vec<Finding> {
    Finding::merge(facts.conditions.handovers.iter().filter_map(|handover| {
        let id = TopicPartition { topic: handover.topic.clone(), partition: handover.partition };
        (*subject == Subject::Cluster || facts.partitions.contains_key(&id)).then(|| describe(&id, handover))
    }))
}

fn describe(id: &TopicPartition, handover: &Handover) -> Finding {
    let Handover { leader, successor, ref waits_for, .. } = *handover;
    let awaited = match waits_for.is_empty() {
        true => format!("node {leader} to flush its records and request the election"),
        false => format!("{} to copy the last records", nodes(waits_for)),
    };
    let summary = format!("The handover of {id} from node {leader} to node {successor} waits for {awaited}.");
    // If several followers lag, the leader's own link is the likely cause.
    let slowest = if let [follower] = waits_for[..] { follower } else { leader };
    Finding::new(Cause::HandoverWaiting, summary)
        .of(id, &[&[leader, successor], waits_for.as_slice()].concat())
        .details(outlook(handover))
        .step(format!("if this lasts, check node {slowest}"), Command::Explain(Subject::Node(slowest)))
}

/// Returns the sentences on the handover's effect on producers, and on how it ends if it makes no progress.
fn outlook(handover: &Handover) -> Vec<String> {
    let Handover { leader, ref waits_for, is_optional, needs_awaited, .. } = *handover;
    if waits_for.is_empty() {
        let timeout = HANDOVER_TIMEOUT.as_secs();
        let end = if is_optional { "cancels the move" } else { "forces the election" };
        return vec![format!(
            "Producers wait meanwhile. If node {leader} is silent for {timeout} seconds, the controller {end}."
        )];
    }
    if is_optional {
        return vec!["Producers wait meanwhile. The move is cancelled if a follower makes no progress.".to_owned()];
    }
    if !needs_awaited {
        return vec!["Producers wait meanwhile. A follower that makes no progress leaves the ISR.".to_owned()];
    }
    vec![
        format!("Without {}, the ISR would fall below min.insync.replicas.", nodes(waits_for)),
        format!("Node {leader} accepts records again while a follower is stuck, but acks=all waits for that follower."),
        "The handover continues once that follower makes progress, or replica.lag.time.max.ms removes it from the ISR."
            .to_owned(),
    ]
}
