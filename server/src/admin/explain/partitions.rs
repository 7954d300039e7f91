//! The rules for partitions.

use engine_control::controller::operations::api::OperationStatus;
use engine_metadata::degraded::MIN_COPIES;
use engine_metadata::is_internal;
use units::{count, duration, number, size};

use super::command::{Command, Subject};
use super::facts::{Controller, Facts, LatestOffset, NodeState, PartitionFacts};
use super::finding::{Cause, Finding};
use super::words::{about, agree, capitalized, count_is, join, millis, nodes};
use crate::admin::metadata::TopicPartition;
use crate::admin::transactions::{OpenTransaction, Owner};

/// The factor by which a finding suggests to raise a throttle.
const THROTTLE_FACTOR: u64 = 2;

/// The reason why a partition with marks needs all its electable replicas.
const RESTART_RISK: &str = "The topic is or was relaxed, so a replica that restarts can lose acknowledged records.";

/// One partition, with the facts about its cluster.
#[derive(Clone, Copy)]
pub(super) struct Partition<'f> {
    pub facts: &'f Facts,
    pub id: &'f TopicPartition,
    pub state: &'f PartitionFacts,
}

/// The reason why a replica cannot replicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Down,
    Fenced,
    DirectoryOffline,
    CannotWrite,
    /// `--max-disk` leaves no space for a new replica.
    CopyPaused,
}

/// Returns all partitions in `facts`.
pub(super) fn all(facts: &Facts) -> impl Iterator<Item = Partition<'_>> {
    facts.partitions.iter().map(move |(id, state)| Partition { facts, id, state })
}

pub(super) fn find<'f>(facts: &'f Facts, id: &TopicPartition) -> Option<Partition<'f>> {
    facts.partitions.get_key_value(id).map(|(id, state)| Partition { facts, id, state })
}

fn start_with_disks(ids: &[i32]) -> String {
    format!("start {} with {}", nodes(ids), agree(ids.len(), "its disk", "their disks"))
}

impl<'f> Partition<'f> {
    pub(super) fn diagnose(self) -> impl Iterator<Item = Finding> {
        let findings =
            [self.availability(), self.frozen(), self.reassignment(), self.too_few_replicas(), self.leadership()];
        findings.into_iter().flatten().chain(self.transactions())
    }

    /// Returns true if the partition has no leader, or one that is down.
    pub(super) fn is_offline(self) -> bool {
        self.state.leader.is_none_or(|id| self.facts.state(id) == NodeState::Down)
    }

    /// Returns the worst problem of the partition's leader and ISR.
    pub(super) fn availability(self) -> Option<Finding> {
        let Partition { facts, id, state } = self;
        let Some(leader) = state.leader else { return Some(self.without_leader()) };
        if self.is_offline() {
            let finding = Finding::new(
                Cause::LeaderDown,
                format!("{id} is offline: its leader, node {leader}, does not respond."),
            );
            return Some(self.awaiting_election(finding.of(id, &[leader])));
        }
        if self.obstacle(leader) == Some(Obstacle::CannotWrite) {
            let summary = format!("{id} refuses writes: the disk of its leader, node {leader}, is full or failing.");
            let finding = Finding::new(Cause::LeaderCannotWrite, summary).of(id, &[leader]);
            return Some(
                self.with_remedy(finding.detail("Consumers can still read, and no record is lost."), &[leader]),
            );
        }
        let down: Vec<i32> = state.isr.iter().copied().filter(|id| facts.state(*id) == NodeState::Down).collect();
        if facts.controller == Controller::Missing && !down.is_empty() {
            let summary = format!("{id} cannot acknowledge acks=all: it waits for {} in its ISR.", nodes(&down));
            let finding = Finding::new(Cause::IsrCannotShrink, summary).of(id, &down).details(self.reasons(&down));
            let finding = finding.detail("Only an active controller can shrink the ISR, and the cluster has none.");
            return Some(finding.step("restore the quorum", Command::Explain(Subject::Cluster)));
        }
        let (missing, in_sync) = (state.out_of_sync(), state.isr.len());
        if missing.is_empty() && !state.is_below_min_isr() {
            return None;
        }
        let finding = match state.min_isr.zip(state.effective_min_isr()) {
            Some((configured, min)) if in_sync < min => Finding::new(
                Cause::BelowMinIsr,
                format!(
                    "{id} refuses acks=all: {} in sync, and min.insync.replicas is {configured}.",
                    count_is(in_sync, "replica")
                ),
            ),
            _ => {
                let is_blocked = missing.iter().any(|node| self.obstacle(*node).is_some() || self.is_too_slow(*node));
                let (cause, total) = (
                    if is_blocked { Cause::UnderReplicated } else { Cause::ReplicaCatchingUp },
                    in_sync + missing.len(),
                );
                let verb = agree(in_sync, "is", "are");
                Finding::new(
                    cause,
                    format!("{id} is under-replicated: {in_sync} of its {total} replicas {verb} in sync."),
                )
            }
        };
        // A move can raise the minimum above the number of old replicas.
        let missing = if missing.is_empty() { state.adding.clone() } else { missing };
        let risk = match state.effective_min_isr() {
            _ if finding.cause == Cause::BelowMinIsr => Some(self.unreadable_records(leader)),
            _ if in_sync == 1 => Some(format!("It works, but goes offline if node {leader} fails too.")),
            Some(min) if in_sync == min => Some("It works, but refuses acks=all if one more replica fails.".to_owned()),
            _ => None,
        };
        Some(self.with_remedy(finding.of(id, &missing).details(self.reasons(&missing)).details(risk), &missing))
    }

    fn frozen(self) -> Option<Finding> {
        self.state.is_frozen.then(|| {
            Finding::new(Cause::PartitionFrozen, format!("{} refuses writes: its remote tier is frozen.", self.id))
                .of(self.id, &[])
                .detail(
                    "The remote store may have records that the metadata does not know, as after force-standalone or a \
                     restore. New records could get the same offsets.",
                )
                .step("continue with the records in the store", Command::AdoptAll)
        })
    }

    /// Returns the sentences on the records that consumers cannot read below the minimum ISR size.
    fn unreadable_records(self, leader: i32) -> String {
        const UNTIL: &str = "until enough replicas are in sync";
        match self.state.latest_offset {
            Some(LatestOffset::HighWatermark(offset)) => format!(
                "Consumers cannot read the records from offset {} on {UNTIL}. They can read the earlier ones.",
                number(offset)
            ),
            Some(LatestOffset::Unavailable) => format!(
                "Consumers cannot read the newest records, or get the latest offset, {UNTIL}. They can read the \
                 records that node {leader} knows to be committed."
            ),
            None => format!("Consumers can read the committed records, but no new ones {UNTIL}."),
        }
    }

    fn without_leader(self) -> Finding {
        let Partition { facts, id, state } = self;
        if let Some(finding) = self.awaiting_newest_log() {
            return finding;
        }
        let (blocked, running): (Vec<i32>, Vec<i32>) =
            state.replicas.iter().partition(|id| self.obstacle(**id).is_some());
        let electable = state.electable.clone().unwrap_or_else(|| blocked.clone());
        let awaited = Vec::from_iter(electable.iter().copied().filter(|id| blocked.contains(id)));
        let present = Vec::from_iter(electable.iter().copied().filter(|id| running.contains(id)));
        if !awaited.is_empty() && !present.is_empty() && present.iter().all(|id| state.marks.offsets.contains_key(id)) {
            let highest = present.iter().filter_map(|node| state.marks.offsets.get(node)).max();
            let finding = self.awaiting_replicas(&awaited).detail(RESTART_RISK).details(self.marks());
            return self.with_unclean_election(finding.details(self.log_ends()), &awaited, highest.copied());
        }
        if !present.is_empty() || blocked.is_empty() && state.electable.is_none() {
            return self.awaiting_election(
                Finding::new(Cause::NoLeader, format!("{id} is offline: it has no leader.")).of(id, &[]),
            );
        }
        let (cause, reason) = match (&state.replicas[..], running.is_empty()) {
            ([only], _) => (Cause::OnlyReplicaDown, format!("its only replica is on node {only}")),
            (all, true) => (Cause::AllReplicasDown, format!("none of its {} replicas is available", all.len())),
            _ if electable.is_empty() => {
                (Cause::LastInSyncReplicaDown, "no replica has all committed records".to_owned())
            }
            _ => {
                let verb = agree(electable.len(), "has", "have");
                (Cause::LastInSyncReplicaDown, format!("only {} {verb} all committed records", nodes(&electable)))
            }
        };
        let mut finding = Finding::new(cause, format!("{id} is offline: {reason}."))
            .of(id, &electable)
            .details(self.reasons(&blocked));
        if cause == Cause::AllReplicasDown && state.electable.is_some() && electable.len() < blocked.len() {
            let verb = agree(electable.len(), "has", "have");
            finding = finding.details(
                (!electable.is_empty()).then(|| format!("Only {} {verb} all committed records.", nodes(&electable))),
            );
        }
        finding = match electable.iter().find(|id| self.obstacle(**id) != Some(Obstacle::Down)) {
            Some(node) => finding.step(format!("repair node {node}"), Command::Explain(Subject::Node(*node))),
            None if electable.is_empty() => finding,
            None if state.marks.allows_receipts => finding
                .detail(RESTART_RISK)
                .details(self.marks())
                .step(start_with_disks(&electable), Command::WaitUntilHealthy),
            None => {
                let choices = electable.iter().map(|id| format!("node {id}")).collect::<Vec<_>>().join(" or ");
                finding.step(format!("start {choices} with its disk, and nothing is lost"), Command::WaitUntilHealthy)
            }
        };
        // Releases up to 0.3.0 and Apache Kafka elect the first running replica.
        let winner = state.marks.election.as_ref().map_or(running.first().copied(), |it| it.unclean_winner);
        finding = finding.details(self.log_ends());
        match &winner {
            Some(node) if facts.controller != Controller::Missing => {
                let log = state.logs.get(node);
                let has = log.map_or(String::new(), |log| format!(", with {} of the partition", size(log.size_bytes)));
                let at_least =
                    log.filter(|log| log.offset_lag > 0).map(|log| format!(": at least {}", number(log.offset_lag)));
                let lost = match self.end_offset(*node) {
                    Some(end) => format!("from offset {} on", number(end)),
                    None => "written since it left the ISR".to_owned(),
                };
                let finding = finding.detail(format!("Node {node} is up but out of sync{has}.")).detail(format!(
                    "An unclean election would take it, and lose every record {lost}{}.",
                    at_least.unwrap_or_default()
                ));
                match electable.iter().any(|id| self.may_return(*id)) {
                    true => finding,
                    false => finding.step(
                        "if the complete replicas are permanently lost, accept the loss",
                        Command::ElectUnclean(id.clone()),
                    ),
                }
            }
            _ if finding.next.is_empty() => finding.step("start a replica, then run this command again", None),
            _ => finding,
        }
    }

    /// Returns the finding for a partition whose election waits for the replicas `awaited`, with the step that brings
    /// them back.
    pub(super) fn awaiting_replicas(self, awaited: &[i32]) -> Finding {
        let id = self.id;
        let summary = format!("{id} is offline: it waits for {}, which may have more records.", nodes(awaited));
        let (blocked, silent): (Vec<i32>, Vec<i32>) = awaited.iter().partition(|node| self.is_blocked(**node));
        let finding = Finding::new(Cause::ReplicaAwaited, summary)
            .of(id, awaited)
            .details(self.reasons(&blocked))
            .details(silent.iter().map(|node| format!("Node {node} is running, but has not reported its log yet.")));
        match (blocked.iter().find(|id| self.obstacle(**id) != Some(Obstacle::Down)), silent.first()) {
            (Some(node), _) => finding.step(format!("repair node {node}"), Command::Explain(Subject::Node(*node))),
            (None, Some(node)) if blocked.is_empty() => {
                finding.step(format!("if this lasts, check node {node}"), Command::Explain(Subject::Node(*node)))
            }
            (None, _) => finding.step(start_with_disks(&blocked), Command::WaitUntilHealthy),
        }
    }

    /// Adds the step that ends the wait for `awaited`, if a running replica can lead, whose log ends at `end`.
    pub(super) fn with_unclean_election(self, finding: Finding, awaited: &[i32], end: Option<i64>) -> Finding {
        let may_end_by_itself = awaited.iter().any(|node| self.may_return(*node));
        let winner = self.state.marks.election.as_ref().and_then(|it| it.unclean_winner);
        let finding = finding.details(winner.map(|node| format!("An unclean election would take node {node}.")));
        match end {
            Some(end) if self.facts.controller != Controller::Missing && !may_end_by_itself => finding.step(
                format!("stop waiting, and lose any acknowledged records from offset {} on", number(end)),
                Command::ElectUnclean(self.id.clone()),
            ),
            _ => finding,
        }
    }

    /// Returns true if `node` is down, but not for long enough to count as lost.
    fn may_return(self, node: i32) -> bool {
        self.obstacle(node) == Some(Obstacle::Down) && self.facts.may_be_restarting(node)
    }

    /// Returns true if `node` cannot replicate the partition.
    pub(super) fn is_blocked(self, node: i32) -> bool {
        self.obstacle(node).is_some()
    }

    /// Returns a sentence with the partition's marks, if it has any.
    fn marks(self) -> Option<String> {
        let marks = &self.state.marks.offsets;
        let each = Vec::from_iter(marks.iter().map(|(node, end)| format!("node {node} at offset {}", number(end))));
        (!each.is_empty()).then(|| format!("The marks show where the restarted logs end: {}.", each.join("; ")))
    }

    /// Completes a finding about a partition that only needs the controller to elect a leader.
    pub(super) fn awaiting_election(self, finding: Finding) -> Finding {
        match self.facts.controller {
            Controller::Missing => finding
                .detail("Only an active controller can elect a leader, and the cluster has none.")
                .step("restore the quorum", Command::Explain(Subject::Cluster)),
            _ => finding
                .detail("The controller normally resolves this within seconds.")
                .step("wait for the election", Command::WaitUntilHealthy),
        }
    }

    fn obstacle(self, node: i32) -> Option<Obstacle> {
        match self.facts.state(node) {
            NodeState::Down => Some(Obstacle::Down),
            NodeState::Fenced => Some(Obstacle::Fenced),
            _ => {
                let facts = self.facts.nodes.get(&node)?;
                let is_offline = self.state.offline.contains(&node) && facts.dirs.iter().any(|dir| dir.is_offline);
                let is_paused =
                    facts.faults.is_copy_paused && self.state.adding.contains(&node) && !self.state.isr.contains(&node);
                is_offline
                    .then_some(Obstacle::DirectoryOffline)
                    .or(facts.faults.rejects_writes.then_some(Obstacle::CannotWrite))
                    .or(is_paused.then_some(Obstacle::CopyPaused))
            }
        }
    }

    /// Returns true if waiting does not bring `node` into the ISR: it is slow, or is degraded and can be spared.
    fn is_too_slow(self, node: i32) -> bool {
        let Partition { facts, state, .. } = self;
        let Some(slowness) = facts.slowness(node) else { return false };
        let is_staying = |id: &i32| facts.keeps_running(*id) && !facts.conditions.drained.contains(id);
        let staying = state.isr.iter().copied().filter(is_staying).count();
        let is_needed = staying < state.effective_min_isr().unwrap_or(0).max(MIN_COPIES);
        let is_awaited = state.adding.contains(&node) || state.removing.len() > state.adding.len();
        !(is_awaited || slowness.is_degraded && is_needed)
    }

    /// Returns one sentence for each of `replicas` on why it is not in sync.
    fn reasons(self, replicas: &[i32]) -> Vec<String> {
        let reason = |node: &i32| match self.obstacle(*node) {
            Some(Obstacle::Down) => match self.facts.nodes.get(node).and_then(|it| it.silent_ms) {
                Some(ms) => format!("Node {node} is down; it last reached the controller {} ago.", millis(ms)),
                None => format!("Node {node} is down."),
            },
            Some(Obstacle::Fenced) => format!("Node {node} is running, but the controller has fenced it."),
            Some(Obstacle::DirectoryOffline) => {
                format!("Node {node} keeps its replica in a directory that is offline.")
            }
            Some(Obstacle::CannotWrite) => format!("Node {node} cannot write, because its disk is full or failing."),
            Some(Obstacle::CopyPaused) => {
                format!("Node {node} has paused the copy, which would make --max-disk delete records.")
            }
            None => match self.facts.slowness(*node).map(|it| it.phrase()) {
                Some(state) if self.is_too_slow(*node) => format!("Node {node} is {state}."),
                Some(state) => format!("Node {node} is {state}. It is joining this ISR{}.", self.progress(*node)),
                None => format!("Node {node} is catching up{}.{}", self.progress(*node), self.restarts(*node)),
            },
        };
        replicas.iter().map(reason).collect()
    }

    /// Returns a sentence about the copies that `node` has begun again, after a space, or nothing.
    fn restarts(self, node: i32) -> String {
        match self.facts.nodes.get(&node).map_or(0, |it| it.faults.restarted_copies) {
            0 => String::new(),
            count => format!(
                " Restarts of its copies of compacted partitions: {count}. A copy starts again if it falls behind for \
                 longer than delete.retention.ms."
            ),
        }
    }

    /// Adds the steps that bring the first blocked one of `replicas` back, or else the step of waiting.
    fn with_remedy(self, finding: Finding, replicas: &[i32]) -> Finding {
        let down: Vec<i32> = replicas.iter().copied().filter(|id| self.obstacle(*id) == Some(Obstacle::Down)).collect();
        if let Some(node) = replicas.iter().find(|id| self.obstacle(**id).is_some_and(|it| it != Obstacle::Down)) {
            return finding.step(format!("repair node {node}"), Command::Explain(Subject::Node(*node)));
        }
        let Some(first) = down.first() else {
            if let Some(node) = replicas.iter().find(|id| self.is_too_slow(**id)) {
                return finding.step(format!("check node {node}"), Command::Explain(Subject::Node(*node)));
            }
            return self
                .with_faster_copy(finding.step("wait until it has caught up", Command::WaitUntilHealthy), replicas);
        };
        let finding = finding.step(
            format!("start {}, and wait until the replicas have caught up", nodes(&down)),
            Command::WaitUntilHealthy,
        );
        match !self.facts.may_be_restarting(*first)
            && self.facts.live_brokers().iter().any(|id| !self.state.replicas.contains(id))
        {
            true => finding
                .step(format!("if node {first} is permanently lost, move its replicas"), Command::Decommission(*first)),
            false => finding,
        }
    }

    /// Adds the step that lifts the throttle of `replicas`, if they have one.
    fn with_faster_copy(self, finding: Finding, replicas: &[i32]) -> Finding {
        match self.operation().filter(|it| it.throttle > 0 && replicas.iter().any(|id| self.state.adding.contains(id)))
        {
            Some(it) => finding.step(
                "raise the throttle",
                Command::SetOperationThrottle(it.id, THROTTLE_FACTOR.saturating_mul(it.throttle)),
            ),
            None if replicas.iter().any(|id| self.throttle(*id).is_some()) => {
                finding.step("remove the topic's throttle", Command::RemoveThrottle(self.id.topic.clone()))
            }
            None => finding,
        }
    }

    /// Returns the operation that moves this partition.
    fn operation(self) -> Option<&'f OperationStatus> {
        let moves_it = |it: &&OperationStatus| {
            it.moving.iter().any(|it| it.partition == self.id.partition && it.topic == self.id.topic)
        };
        self.facts.operations.iter().find(moves_it)
    }

    /// Returns the limit on the catching up of `node` in bytes per second.
    fn throttle(self, node: i32) -> Option<u64> {
        let of_operation = self.operation().filter(|_| self.state.adding.contains(&node)).map(|it| it.throttle);
        of_operation.filter(|rate| *rate > 0).or_else(|| self.state.logs.get(&node)?.throttle)
    }

    /// Returns the bytes that `node` has yet to copy, and by how much they fell during the observation.
    pub(super) fn backlog(self, node: i32) -> Option<(i64, Option<i64>)> {
        let (own, leader) = (self.state.logs.get(&node)?, self.state.logs.get(&self.state.leader?)?);
        let left = (leader.size_bytes - own.size_bytes).max(0);
        let earlier = leader.earlier_size_bytes.zip(own.earlier_size_bytes).map(|(leader, own)| (leader - own).max(0));
        Some((left, earlier.map(|earlier| earlier - left)))
    }

    /// Returns true if `node` has something to copy, but its log did not grow during the observation.
    fn is_stalled(self, node: i32) -> bool {
        let is_unchanged = self.state.logs.get(&node).is_some_and(|log| log.earlier_size_bytes == Some(log.size_bytes));
        is_unchanged && self.backlog(node).is_some_and(|(left, _)| left > 0)
    }

    /// Returns a clause such as `: 49,300 records (12 MiB) left, about 4 s`, or nothing if the progress is unknown.
    fn progress(self, node: i32) -> String {
        let Some((left, gained)) = self.backlog(node).filter(|(left, _)| *left > 0) else { return String::new() };
        let amount = match self.state.logs[&node].offset_lag {
            ..=0 => size(left),
            records => format!("{} ({})", count(records, "record"), size(left)),
        };
        let (observed, throttle) = (self.facts.observed, self.throttle(node));
        let measured = gained.filter(|bytes| *bytes > 0).map(|bytes| bytes as f64 / observed.as_secs_f64());
        // A throttled replica copies in bursts, so a short observation can show any rate.
        let rate = measured.into_iter().chain(throttle.map(|rate| rate.max(1) as f64)).reduce(f64::min);
        let outlook = match rate {
            _ if gained.is_some_and(|bytes| bytes < 0) => ", but producers write faster than it copies".to_owned(),
            Some(rate) => format!(", {}", about(left as f64 / rate)),
            None if self.is_stalled(node) => format!(", but it copied nothing in the last {}", duration(observed)),
            None => String::new(),
        };
        let limit = throttle.map_or(String::new(), |rate| format!(" at its throttle of {}/s", size(rate)));
        format!(": {amount} left{outlook}{limit}")
    }

    fn reassignment(self) -> Option<Finding> {
        let Partition { id, state, .. } = self;
        if !state.is_moving() {
            return None;
        }
        let route = match (state.removing.is_empty(), state.adding.is_empty()) {
            (false, false) => format!("from {} to {}", nodes(&state.removing), nodes(&state.adding)),
            (true, _) => format!("to {}", nodes(&state.adding)),
            (_, true) => format!("off {}", nodes(&state.removing)),
        };
        let pending: Vec<i32> = state.adding.iter().copied().filter(|id| !state.isr.contains(id)).collect();
        let is_throttled = pending.iter().any(|node| self.throttle(*node).is_some());
        let blocked: Vec<i32> = pending.iter().copied().filter(|node| self.obstacle(*node).is_some()).collect();
        let is_stalled = !is_throttled && pending.iter().any(|node| self.is_stalled(*node));
        let (cause, summary) = match () {
            () if self.is_offline() || is_stalled || !blocked.is_empty() => {
                (Cause::MoveStuck, format!("The move of {id} {route} is stuck."))
            }
            () if is_throttled => (Cause::MoveThrottled, format!("{id} is being moved {route}, with a throttle.")),
            () => (Cause::Moving, format!("{id} is being moved {route}.")),
        };
        let finding = Finding::new(cause, summary)
            .of(id, &blocked)
            .details(self.operation().map(|it| format!("The move is part of the {}.", it.goal)));
        let finding = match self.is_offline() {
            true => finding.detail("The partition has no leader to copy from."),
            false => finding.details(self.reasons(&pending)),
        };
        if cause != Cause::MoveStuck {
            return Some(self.with_faster_copy(finding.step("wait for the move", Command::WaitForMoves), &pending));
        }
        let finding = match blocked.first().or(pending.first()) {
            _ if self.is_offline() => finding.step("bring the partition online first", None),
            Some(node) if self.obstacle(*node) == Some(Obstacle::Down) => {
                finding.step(format!("start node {node}, and wait for the move"), Command::WaitForMoves)
            }
            Some(node) if self.obstacle(*node) == Some(Obstacle::CopyPaused) => {
                finding.step(format!("raise the --max-disk of node {node}, or free space there"), Command::WaitForMoves)
            }
            Some(node) => finding.step(format!("check node {node}"), Command::Explain(Subject::Node(*node))),
            None => finding,
        };
        Some(finding.step("cancel all running moves", Command::CancelMoves))
    }

    fn too_few_replicas(self) -> Option<Finding> {
        let Partition { facts, id, state } = self;
        let (replicas, topic) = (state.replicas.len(), id.topic.clone());
        let min = state.min_isr.filter(|min| *min > replicas && !state.is_moving() && !is_internal(&topic))?;
        let finding = Finding::new(
            Cause::TooFewReplicas,
            format!("{id} has {}, but min.insync.replicas is {min}.", count(replicas, "replica")),
        )
        .of(id, &[])
        .detail(format!(
            "Writes with acks=all are acknowledged with {replicas} {}, not {min}.",
            agree(replicas, "copy", "copies")
        ));
        // One more than the minimum lets a node stop.
        let finding = match facts.live_brokers().len().min(min + 1) {
            wanted if wanted >= min => finding.step("add replicas", Command::SetReplicas(topic.clone(), wanted)),
            _ => finding.step(format!("grow the cluster to {min} brokers or more, and add replicas"), None),
        };
        Some(finding.step("lower the setting", Command::SetMinIsr(topic, replicas)))
    }

    fn leadership(self) -> Option<Finding> {
        let Partition { facts, id, state } = self;
        let (leader, preferred) = (state.leader?, *state.replicas.first()?);
        let can_lead = state.isr.contains(&preferred)
            && self.obstacle(preferred).is_none()
            && !facts.is_drained(preferred)
            && facts.slowness(preferred).is_none();
        (leader != preferred && can_lead && !state.is_moving() && facts.controller != Controller::Missing).then(|| {
            Finding::new(
                Cause::NotPreferredLeader,
                format!("{id} is led by node {leader}, not by its preferred leader, node {preferred}."),
            )
            .of(id, &[preferred])
            .detail("This only makes the load uneven. With auto.leader.rebalance.enable, it corrects itself.")
            .step("move the leadership back now", Command::ElectPreferred(Some(id.clone())))
        })
    }

    /// Returns a finding for each transaction that hangs or has been open for long, oldest first.
    pub(super) fn transactions(self) -> Vec<Finding> {
        self.state.transactions.iter().filter_map(|open| self.transaction(open)).collect()
    }

    fn transaction(self, open: &OpenTransaction) -> Option<Finding> {
        let (id, producer) = (self.id, open.producer_id);
        let blocks = format!("{id} blocks read_committed consumers at offset {}", number(open.start_offset));
        let hidden = format!("They cannot see the last {}.", count(open.end_offset - open.start_offset, "record"));
        let finding = match &open.owner {
            Owner::Hanging => Finding::new(Cause::HangingTransaction, format!("{blocks}: a transaction hangs."))
                .detail(hidden)
                .detail(format!("Producer {producer} opened it, but no coordinator knows it, so it will never end."))
                .step(
                    "abort it, which discards the records of this transaction",
                    Command::AbortProducer(id.clone(), producer),
                ),
            Owner::Coordinator(it) => {
                let age_ms = it.age_ms.filter(|ms| u128::from(*ms) >= self.facts.long_delay().as_millis())?;
                let name = &it.transactional_id;
                let is_stuck = self.facts.is_stuck_after(age_ms);
                let cause = if is_stuck { Cause::LongTransaction } else { Cause::OpenTransaction };
                let finding =
                    Finding::new(cause, format!("{blocks}: a transaction has been open for {}.", millis(age_ms)))
                        .detail(hidden);
                match it.is_ongoing() {
                    _ if !is_stuck => finding
                        .detail(format!("It belongs to the transactional id {name}. This is normal for a producer that commits rarely."))
                        .step("wait for its commit or its timeout", None),
                    true => {
                        let left = millis((it.timeout_ms.max(0) as u64).saturating_sub(age_ms));
                        finding
                            .detail(format!("It belongs to the transactional id {name}, and times out in {left}."))
                            .step(format!("check why the producer {name} does not commit"), None)
                            .step(
                                "abort the transaction, which discards its records and fences its producer",
                                Command::AbortTransaction(name.clone()),
                            )
                    }
                    false => finding
                        .detail(format!("It belongs to the transactional id {name}, and is in the state {}.", it.state))
                        .detail(format!("Its coordinator has yet to write the markers to {}.", join(&it.partitions)))
                        .step("check that these partitions accept writes", Command::Explain(Subject::Cluster)),
                }
            }
            // Most open transactions are short, so an unknown owner is a problem only if the producer is silent.
            Owner::Unknown(reason) => {
                let silent_ms = self.facts.now_ms - open.last_timestamp_ms?;
                self.facts.is_stuck_after(silent_ms.max(0) as u64).then_some(())?;
                Finding::new(Cause::LongTransaction, format!("{blocks}: a transaction of producer {producer} is open."))
                    .detail(hidden)
                    .detail(format!(
                        "Its last record has a timestamp of {} ago, so it may hang.",
                        millis(silent_ms as u64)
                    ))
                    .detail(capitalized(reason))
                    .step("resolve that, and search again", Command::FindHanging(id.topic.clone()))
            }
        };
        Some(Finding { culprits: vec![producer], ..finding.of(id, &[]) })
    }
}
