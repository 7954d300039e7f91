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
        .detail(format!(
            "Producers wait meanwhile. After {} seconds without progress, the controller forces or cancels the move.",
            HANDOVER_TIMEOUT.as_secs()
        ))
        .step(format!("if this lasts, check node {slowest}"), Command::Explain(Subject::Node(slowest)))
}
