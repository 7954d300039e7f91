//! Predicts whether nodes can be stopped without making anything unavailable.
//!
//! Only a node that is known to be up counts as a survivor. The prediction is about the present, and reserves nothing:
//! two callers can each be told that their node may stop.

use units::count;

use super::command::{Command, Subject};
use super::facts::{Facts, NodeState};
use super::finding::{Cause, Explanation, Finding};
use super::nodes::{can_vote, no_quorum};
use super::partitions::{self, Partition};
use super::words::{agree, capitalized, nodes};

/// Returns the reasons against stopping all of `ids` together. The result is healthy if there are none.
pub(super) fn check(facts: &Facts, ids: &[i32]) -> Explanation {
    let mut findings = Vec::from_iter(no_quorum(facts));
    if findings.is_empty() {
        findings.extend(quorum_loss(facts, ids));
        findings.extend(Finding::merge(partitions::all(facts).filter_map(|it| partition_loss(it, ids))));
    }
    let subject = if let [id] = ids { Subject::Node(*id) } else { Subject::Cluster };
    let (names, together) = (capitalized(&nodes(ids)), agree(ids.len(), "", " together"));
    Explanation::new(subject, findings, &facts.unknown, |problems| match problems {
        0 => format!("{names} can be stopped{together}."),
        _ => format!("{names} cannot be stopped{together} safely."),
    })
}

fn quorum_loss(facts: &Facts, ids: &[i32]) -> Option<Finding> {
    let voters: Vec<i32> = facts.nodes.iter().filter(|(_, node)| node.is_voter).map(|(id, _)| *id).collect();
    let (stopping, others): (Vec<i32>, Vec<i32>) = voters.iter().partition(|id| ids.contains(id));
    let is_working = |id: &i32| {
        can_vote(facts, *id) && facts.state(*id) != NodeState::Unreachable && !facts.conditions.stopping.contains(id)
    };
    let (working, broken): (Vec<i32>, Vec<i32>) = others.iter().partition(|id| is_working(id));
    if 2 * working.len() > voters.len() || !stopping.iter().any(|id| can_vote(facts, *id)) {
        return None;
    }
    let summary = format!(
        "The controller quorum would lose its majority: {} of {} would remain.",
        working.len(),
        count(voters.len(), "voter")
    );
    let finding = Finding::new(Cause::WouldLoseQuorum, summary);
    Some(match broken.first() {
        Some(node) if 2 * others.len() > voters.len() => finding
            .detail(format!("{} cannot vote now.", capitalized(&nodes(&broken))))
            .step(format!("repair node {node} first"), Command::Explain(Subject::Node(*node))),
        _ if stopping.len() > 1 => finding.step("stop fewer voters at a time", None),
        _ => finding
            .step("grow the quorum to three voters with corelog cluster add-controller, or accept the outage", None),
    })
}

fn partition_loss(Partition { facts, id, state }: Partition<'_>, ids: &[i32]) -> Option<Finding> {
    let is_stopping = |node: &i32| ids.contains(node) && facts.state(*node) != NodeState::Down;
    if let Some(marked) = state.marks.offsets.keys().copied().find(is_stopping) {
        let summary = format!("{id} would stay offline: its election needs the restarted replica on node {marked}.");
        let finding = Finding::new(Cause::WouldGoOffline, summary).of(id, &[marked]);
        return Some(finding.step("bring the partition back first", Command::Explain(Subject::Partition(id.clone()))));
    }
    let remaining = state.isr.iter().filter(|node| !ids.contains(node) && facts.keeps_running(**node)).count();
    let min = state.effective_min_isr().unwrap_or(1);
    if remaining >= min || !state.isr.iter().any(is_stopping) {
        return None;
    }
    let finding = match remaining {
        0 => Finding::new(Cause::WouldGoOffline, format!("{id} would go offline: no other replica is in sync.")),
        _ => Finding::new(
            Cause::WouldFallBelowMinIsr,
            format!(
                "{id} would refuse acks=all: {} would stay in sync, and it needs {min}.",
                count(remaining, "replica")
            ),
        ),
    };
    let others = || state.replicas.iter().copied().filter(|node| !ids.contains(node));
    let missing: Vec<i32> = others().filter(|node| !state.isr.contains(node) || !facts.keeps_running(*node)).collect();
    let is_running = |node: &i32| matches!(facts.state(*node), NodeState::Up | NodeState::Unreachable);
    let is_slow = |node: &i32| facts.slowness(*node).is_some() && !state.isr.contains(node);
    if let Some(slow) = missing.iter().copied().find(is_slow)
        && others().count() >= min
        && missing.iter().all(is_running)
    {
        return Some(with_slow_replica(finding.of(id, &missing), facts, slow, ids));
    }
    Some(match () {
        () if others().count() >= min => {
            let down: Vec<i32> = missing.iter().copied().filter(|node| facts.state(*node) == NodeState::Down).collect();
            let start = if down.is_empty() { String::new() } else { format!("start {}, and ", nodes(&down)) };
            finding
                .of(id, &missing)
                .detail(format!("{} {} not in sync.", capitalized(&nodes(&missing)), agree(missing.len(), "is", "are")))
                .step(
                    format!("{start}wait until the replicas have caught up"),
                    Command::WaitUntilOkToStop(ids.to_vec()),
                )
        }
        () if state.replicas.len() - state.adding.len() > min => {
            finding.of(id, &[]).step("stop fewer nodes at a time", None)
        }
        () => {
            let wanted = state.min_isr.unwrap_or(1).max(2) + 1;
            let finding = finding.of(id, &[]).detail(format!(
                "It has only {}, so waiting does not help.",
                count(state.replicas.len() - state.adding.len(), "replica")
            ));
            match facts.nodes.values().filter(|it| it.address.is_some()).count() >= wanted {
                true => finding
                    .step("add replicas while all brokers are up", Command::SetReplicas(id.topic.clone(), wanted)),
                false => finding
                    .step(format!("grow the cluster to {wanted} brokers and add replicas, or accept the outage"), None),
            }
        }
    })
}

/// Completes a finding about a partition that needs its replica on the slow or degraded node `slow` before `ids` stop.
fn with_slow_replica(finding: Finding, facts: &Facts, slow: i32, ids: &[i32]) -> Finding {
    let slowness = facts.slowness(slow);
    let finding = finding.details(slowness.map(|it| format!("Node {slow} is not in sync: it is {}.", it.phrase())));
    let is_undrained = |id: &i32| {
        facts.nodes.get(id).is_some_and(|it| it.address.is_some() && !it.is_fenced)
            && !facts.conditions.drained.contains(id)
    };
    let finding = match ids.iter().copied().find(is_undrained) {
        _ if !facts.is_degraded(slow) => {
            return finding.step(format!("repair node {slow} first"), Command::Explain(Subject::Node(slow)));
        }
        Some(node) => finding
            .step(format!("drain node {node}, so that node {slow} rejoins, and check again"), Command::Drain(node)),
        None => finding.step(format!("wait until node {slow} has rejoined"), Command::WaitUntilOkToStop(ids.to_vec())),
    };
    match slowness.is_some_and(|it| it.is_manual) {
        true => finding.step(format!("end the drain of node {slow}"), Command::Undrain(slow)),
        false => finding.step(
            format!("restart node {slow} first, which ends its degraded state"),
            Command::WaitUntilOkToStop(vec![slow]),
        ),
    }
}
