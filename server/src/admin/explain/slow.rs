//! The rules for slow and degraded nodes.

use corelog_broker::stats::summary::Slowness;
use units::count;

use super::command::Command;
use super::facts::{Facts, NodeState};
use super::finding::{Cause, Finding};
use super::words::{about, agree};

/// Returns the finding that node `id` is slow or degraded. Its counts cover the partitions in `facts`.
pub(super) fn diagnose(facts: &Facts, id: i32) -> Option<Finding> {
    let slowness = facts.slowness(id)?;
    let counted = || facts.partitions.values().filter(|it| it.out_of_sync().contains(&id)).count();
    let effect = match facts.nodes.get(&id)?.out_of_sync.unwrap_or_else(counted) {
        0 => String::new(),
        outside => format!(": {} {} one copy fewer", count(outside, "partition"), agree(outside, "has", "have")),
    };
    let inside = facts.partitions.values().filter(|it| it.isr.contains(&id)).count();
    let waits = format!("It is in the ISR of {}, where acks=all waits for it.", count(inside, "partition"));
    let is_silent = facts.state(id) == NodeState::Unreachable;
    let recovery = slowness.recovers_in_ms.map(|ms| about(ms as f64 / 1e3));
    let cause = if slowness.cause.is_some() { Cause::NodeSlow } else { Cause::NodeLeftIsr };
    let finding = Finding::new(cause, format!("Node {id} is {}{effect}.", slowness.phrase()))
        .details(slowness.details.iter().cloned())
        .details((inside > 0).then_some(waits))
        .details(is_silent.then(|| "It has not responded to this client in time.".to_owned()))
        .details(recovery.map(|time| format!("It counts as recovered once it has worked normally for {time} more.")));
    Some(with_remedies(finding, id, slowness))
}

/// Returns the findings of [`diagnose`] for the nodes with a replica of the partitions in `facts`.
pub(super) fn of_replicas(facts: &Facts) -> Vec<Finding> {
    let has_replica = |id: &i32| facts.partitions.values().any(|it| it.replicas.contains(id));
    facts.conditions.slow.keys().copied().filter(has_replica).filter_map(|id| diagnose(facts, id)).collect()
}

fn with_remedies(finding: Finding, id: i32, slowness: &Slowness) -> Finding {
    let repair = match slowness.cause.as_deref() {
        None => format!("finish the maintenance of node {id}"),
        Some("disk") => format!("check the disks of node {id} for errors, throttling and other users"),
        Some("network") => format!("check the links of node {id} for packet loss, a wrong MTU and a bandwidth limit"),
        Some(_) => format!("check the host of node {id} for CPU throttling, swapping and stolen CPU time"),
    };
    if slowness.is_manual {
        return finding.step(format!("{repair}, and then let it rejoin"), Command::Undrain(id));
    }
    let finding = finding.step(repair, None);
    if slowness.is_degraded {
        finding.step("after a repair, restart the node to let it rejoin at once", Command::WaitUntilOkToStop(vec![id]))
    } else {
        finding.step("take it out of the ISRs that can spare it", Command::LeaveIsr(id))
    }
}
