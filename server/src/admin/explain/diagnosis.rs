//! Selects the rules for a subject, and sums up their findings.

use units::count;

use super::command::Subject;
use super::facts::{Controller, Facts, NodeState};
use super::finding::{Cause, Explanation, Finding, Severity};
use super::nodes::Impact;
use super::words::{capitalized, count_is, join};
use super::{groups, handovers, mirrors, nodes, partitions, slow};
use crate::admin::groups::GroupKind;

/// Explains `subject`. `facts` has exactly the partitions and groups that matter for it.
pub(in crate::admin) fn diagnose(facts: &Facts, subject: &Subject) -> Explanation {
    let of_partitions = || Finding::merge(partitions::all(facts).flat_map(|it| it.diagnose()));
    let of_groups = || facts.groups.iter().flat_map(|group| groups::diagnose(facts, group));
    let mut findings = Vec::from_iter(nodes::no_quorum(facts));
    match subject {
        Subject::Partition(_) | Subject::Topic(_) => {
            findings.extend(of_partitions().into_iter().chain(mirrors::diagnose(facts, subject)));
            findings.extend(nodes::producers_of_topics(facts));
            findings.extend(nodes::starved_consumers_of_leaders(facts));
            findings.extend(slow::of_replicas(facts));
        }
        Subject::Group(_) => {
            let is_share =
                facts.groups.iter().any(|it| it.current.as_ref().is_ok_and(|it| it.kind == GroupKind::Share));
            let of_nodes = facts.nodes.keys().filter(|_| is_share).filter_map(|id| nodes::dead_letters(facts, *id));
            findings.extend(of_groups().chain(of_nodes).chain(nodes::starved_consumers_of_leaders(facts)));
        }
        Subject::Node(id) => findings.extend(nodes::diagnose(facts, *id).into_iter().chain(nodes::skew(facts, *id))),
        Subject::Cluster => {
            let of_nodes = facts.nodes.keys().flat_map(|id| nodes::diagnose(facts, *id));
            let all = of_nodes.chain(of_partitions()).chain(of_groups()).chain(nodes::cluster_skew(facts));
            let has_quorum = findings.is_empty();
            findings.extend(all.filter(|it| !is_reported_elsewhere(it.cause, has_quorum)));
            findings.extend(mirrors::diagnose(facts, subject));
        }
    }
    findings.extend(handovers::diagnose(facts, subject));
    let has_notices = !findings.is_empty();
    let faults = || findings.iter().filter(|it| it.severity != Severity::Notice).map(|it| it.cause);
    let is_serving = faults().all(|cause| cause.is_of_clients() || cause.is_of_mirrors());
    let affected = match (faults().any(Cause::is_of_clients), faults().any(Cause::is_of_mirrors)) {
        (true, true) => "groups, transactions and mirrors",
        (false, true) => "mirrors",
        (_, false) => "groups and transactions",
    };
    let has_bad_counts = facts.counts.is_some_and(|counts| !counts.is_healthy());
    let mut unknown = facts.unknown.clone();
    // A fault usually explains why a lag is unknown.
    if faults().next().is_none() {
        let mut groups = facts.groups.iter().filter_map(|it| it.current.as_ref().ok());
        unknown.extend(groups.find_map(|it| Some(format!("Group {}: {}", it.name, it.error.as_ref()?))));
    }
    let mut explanation = Explanation::new(subject.clone(), findings, &unknown, |problems| match problems {
        _ if has_bad_counts => describe_unhealthy(facts, subject, problems),
        1.. if is_serving && *subject == Subject::Cluster => {
            format!("The nodes and partitions are healthy, but {affected} have {}.", count(problems, "problem"))
        }
        0 if !unknown.is_empty() => format!("No problem was found with {subject}, but some facts are missing."),
        0 if has_notices && *subject != Subject::Cluster => {
            format!("{} has no fault.", capitalized(&subject.to_string()))
        }
        0 => describe_healthy(facts, subject),
        _ => describe_unhealthy(facts, subject, problems),
    });
    explanation.healthy &= !has_bad_counts;
    explanation
}

/// Returns true if the explanation of a whole cluster has another finding that covers `cause`.
fn is_reported_elsewhere(cause: Cause, has_quorum: bool) -> bool {
    match cause {
        Cause::UnderReplicated | Cause::ReplicaCatchingUp | Cause::LeaderCannotWrite => true,
        Cause::CoordinatorUnavailable | Cause::GroupBlockedByPartition | Cause::GroupBlockedByTransaction => true,
        Cause::NodeDown | Cause::NoLeader | Cause::LeaderDown | Cause::IsrCannotShrink => !has_quorum,
        _ => false,
    }
}

fn describe_healthy(facts: &Facts, subject: &Subject) -> String {
    let name = capitalized(&subject.to_string());
    let partitions = facts.counts.map_or(facts.partitions.len(), |counts| counts.partitions);
    let in_sync = |amount: usize, noun: &str| format!("{} in sync", count_is(amount, noun));
    let state = match subject {
        Subject::Cluster => {
            format!("{} up, and {}", count_is(facts.nodes.len(), "node"), in_sync(partitions, "partition"))
        }
        Subject::Topic(_) => in_sync(partitions, "partition"),
        Subject::Node(id) if facts.nodes.get(id).is_some_and(|it| it.address.is_none()) => {
            "it is a controller, and is up".to_owned()
        }
        Subject::Node(id) => {
            let led = facts.partitions.values().filter(|it| it.leader == Some(*id)).count();
            format!("it leads {}, and {}", count(led, "partition"), in_sync(partitions, "replica"))
        }
        Subject::Partition(id) => {
            let state = facts.partitions.get(id).and_then(|it| Some((it.leader?, it.isr.len())));
            state.map_or(String::new(), |(leader, isr)| {
                format!("node {leader} leads it, and {}", in_sync(isr, "replica"))
            })
        }
        Subject::Group(_) => {
            let group = facts.groups.first().and_then(|it| it.current.as_ref().ok());
            return group.map_or(format!("{name} is healthy."), groups::describe_healthy);
        }
    };
    format!("{name} is healthy: {state}.")
}

fn describe_unhealthy(facts: &Facts, subject: &Subject, problems: usize) -> String {
    let (name, mut clauses) = (capitalized(&subject.to_string()), Vec::new());
    if *subject == Subject::Cluster {
        clauses.extend(nodes::no_quorum(facts).map(|_| "no controller is active".to_owned()));
        for state in [NodeState::Down, NodeState::Fenced, NodeState::Unreachable] {
            let nodes = facts.nodes.keys().filter(|id| facts.state(**id) == state).count();
            clauses.extend((nodes > 0).then(|| format!("{} {}", count_is(nodes, "node"), state.name())));
        }
        let slow = facts.nodes.keys().filter(|id| facts.slowness(**id).is_some_and(|it| it.cause.is_some())).count();
        clauses.extend((slow > 0).then(|| format!("{} slow", count_is(slow, "node"))));
        clauses.extend(match facts.counts {
            // The counts are those from before the loss of the quorum.
            Some(_) if facts.controller == Controller::Missing => {
                vec!["the state of the partitions is unknown".to_owned()]
            }
            Some(counts) => nodes::clauses([counts.leaderless, counts.under_min_isr, counts.under_replicated]),
            None => Impact::of(partitions::all(facts)).clauses(),
        });
    }
    match clauses.split_last() {
        None => format!("{name} has {}.", count(problems, "problem")),
        Some((only, [])) => format!("{name} is not healthy: {only}."),
        Some((last, others)) => format!("{name} is not healthy: {}.", join([&others.join(", "), last])),
    }
}
