//! The log of cluster events. Every node logs the changes that it sees in the metadata, so the log of any surviving node
//! explains a failure.
//!
//! Events come from comparing consecutive metadata images. Changes of brokers, voters, features, operations and topics
//! are logged at once. Changes of leaders and ISRs are counted, and [`EventLog::log_partition_changes`] logs one summary
//! for all of them. The number of lines therefore does not grow with the number of partitions, except that a broker
//! logs each election that it wins with a mark. The latest events also stay in memory, for the HTTP API.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use engine_metadata::brokers::{Broker, FenceReason};
use engine_metadata::features::{self, CORELOG_VERSION};
use engine_metadata::image::Topic;
use engine_metadata::operations::{Goal, Operation, OperationState, Progress};
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::slow_nodes::{SlowNode, Treatment};
use engine_metadata::{MetadataDelta, MetadataImage};
use engine_runtime::io::{Io, YieldBudget};
use engine_runtime::stats::events::ClusterEvent;

use super::health::ClusterTotals;

/// Maximum number of topics or partitions that one line names.
const MAX_NAMES: usize = 3;
/// The number of scanned partitions that count as one unit of a [`YieldBudget`].
pub(super) const PARTITIONS_PER_COST: usize = 16;

/// Logs an event with the given fields, and keeps it in memory. `$topics` are the topics that the message names.
macro_rules! event {
    ($io:expr, $level:ident, [$($fields:tt)*], $($format:tt)+) => {
        event!($io, $level, Vec::new(), [$($fields)*], $($format)+)
    };
    ($io:expr, $level:ident, $topics:expr, [$($fields:tt)*], $($format:tt)+) => {{
        let message = format!($($format)+);
        tracing::event!(tracing::Level::$level, $($fields)* "{message}");
        let (time_ms, is_warning) = ($io.wall_clock_ms(), tracing::Level::$level == tracing::Level::WARN);
        $io.stats().events.push(ClusterEvent { time_ms, is_warning, message, topics: $topics });
    }};
}

/// Logs the changes between metadata images.
pub(super) struct EventLog {
    io: Io,
    node_id: i32,
    /// True if the previous run of this broker has flushed every record.
    has_stopped_cleanly: bool,
    /// The changes since the last summary.
    partitions: RefCell<PartitionChanges>,
    /// The slow and degraded brokers that have been logged.
    slow_nodes: RefCell<Vec<SlowNode>>,
}

/// A count of topics or partitions, with the names of the first few.
#[derive(Default)]
struct Names {
    count: usize,
    first: Vec<String>,
    /// The topics of `first`.
    topics: Vec<String>,
}

impl Names {
    fn add(&mut self, topic: &str, name: impl fmt::Display) {
        self.count += 1;
        if self.first.len() < MAX_NAMES {
            self.first.push(name.to_string());
            self.topics.push(topic.to_owned());
        }
    }

    /// Returns a phrase such as `5 partitions (a-0, a-1, a-2, ...)`, or `None` if the count is zero.
    fn phrase(&self, noun: &str) -> Option<String> {
        let (plural, more) =
            (if self.count == 1 { "" } else { "s" }, if self.count > MAX_NAMES { ", ..." } else { "" });
        (self.count > 0).then(|| format!("{} {noun}{plural} ({}{more})", self.count, self.first.join(", ")))
    }
}

/// A change of one broker's membership in an ISR.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IsrEvent {
    LeftFenced,
    LeftDegraded,
    LeftLagging,
    Joined,
}

#[derive(Default)]
struct PartitionChanges {
    /// By the id of the new leader.
    elected: BTreeMap<i32, Names>,
    leaderless: Names,
    /// By broker id.
    isr: BTreeMap<(IsrEvent, i32), Names>,
}

/// The changes of topics between two images.
#[derive(Default)]
struct TopicChanges {
    created: Names,
    deleted: Names,
    grown: Names,
    reconfigured: Names,
    reassignments_started: Names,
    reassignments_ended: Names,
    elected_uncleanly: Names,
    elected_by_mark: Names,
}

impl EventLog {
    pub(super) fn new(io: &Io, node_id: i32, has_stopped_cleanly: bool) -> EventLog {
        EventLog {
            io: io.clone(),
            node_id,
            has_stopped_cleanly,
            partitions: RefCell::default(),
            slow_nodes: RefCell::default(),
        }
    }

    /// Logs or counts the changes from `before` to `after`, which `delta` lists. Returns the number of unclean
    /// elections among them.
    pub(super) async fn record(
        &self,
        before: &MetadataImage,
        after: &MetadataImage,
        delta: &MetadataDelta,
        yield_budget: &YieldBudget,
    ) -> usize {
        let io = &self.io;
        // A single node registers itself at every start, and has no other nodes.
        if delta.has_brokers && !after.is_single_node() {
            log_brokers(io, before, after, yield_budget).await;
        }
        log_voters(io, before, after);
        log_features(io, before, after);
        log_operations(io, before, after);
        let mut topics = TopicChanges::default();
        for id in &delta.topics {
            let (old, new) = (before.topics.get(id), after.topics.get(id));
            yield_budget.spend(1 + new.map_or(0, |topic| topic.partitions.len()) / PARTITIONS_PER_COST).await;
            match (old, new) {
                (Some(old), Some(new)) => self.compare(old, new, after, &mut topics),
                (None, Some(new)) => topics.created.add(&new.name, &new.name),
                (Some(old), None) => topics.deleted.add(&old.name, &old.name),
                (None, None) => {}
            }
        }
        topics.log(io);
        topics.elected_uncleanly.count
    }

    fn compare(&self, old: &Topic, new: &Topic, image: &MetadataImage, topics: &mut TopicChanges) {
        if new.partitions.len() > old.partitions.len() {
            topics.grown.add(&new.name, &new.name);
        }
        if new.configs != old.configs {
            topics.reconfigured.add(&new.name, &new.name);
        }
        let mut partitions = self.partitions.borrow_mut();
        for (index, (old, state)) in old.partitions.iter().zip(&new.partitions).enumerate() {
            if old.partition_epoch != state.partition_epoch {
                let name = format_args!("{}-{index}", new.name);
                topics.add_partition(&new.name, name, old, state);
                partitions.add(&new.name, name, old, state, image);
                // Only the broker of a single replica can tell whether its restart may have lost records.
                let has_crashed = state.leader == self.node_id && !self.has_stopped_cleanly;
                if let Some(offset) = old.mark(state.leader)
                    && (old.replicas.len() > 1 || has_crashed)
                {
                    // The metadata records an election by mark as clean, even if it has not waited for a replica.
                    let has_reported = |replica| old.log_ends.iter().any(|it| it.broker == replica);
                    let is_awaited =
                        |replica| image.is_fenced(replica) && !(old.has_stale_elr && has_reported(replica));
                    match old.electable().any(is_awaited) {
                        true => {
                            topics.elected_uncleanly.add(&new.name, format_args!("{name} by broker {}", state.leader))
                        }
                        false => topics.elected_by_mark.add(&new.name, name),
                    }
                    if state.leader == self.node_id {
                        log_election_by_mark(name, offset, old);
                    }
                }
            }
        }
    }

    /// Logs the brokers that were named, were degraded or have recovered since the last call.
    pub(super) fn log_slow_nodes(&self, image: &MetadataImage, nodes: Vec<SlowNode>) {
        let before = self.slow_nodes.take();
        for old in before.iter().filter(|old| !image.is_fenced(old.id)) {
            if let Some(text) = describe_recovery(old, nodes.iter().find(|new| new.id == old.id)) {
                event!(self.io, INFO, [], "{text}");
            }
        }
        for new in &nodes {
            if let Some(text) = describe_slowness(before.iter().find(|old| old.id == new.id), new) {
                event!(self.io, WARN, [], "{text}");
            }
        }
        self.slow_nodes.replace(nodes);
    }

    /// Logs one line for all changes of leaders and ISRs since the last call, with the cluster's resulting `totals`.
    pub(super) fn log_partition_changes(&self, totals: ClusterTotals) {
        let PartitionChanges { elected, leaderless, isr } = self.partitions.take();
        let is_failure = leaderless.count > 0 || isr.keys().any(|(event, _)| *event != IsrEvent::Joined);
        let named = isr.values().chain(elected.values()).chain([&leaderless]).flat_map(|names| &names.topics);
        let topics = Vec::from_iter(BTreeSet::from_iter(named).into_iter().cloned());
        let isr = isr.iter().filter_map(|((event, id), names)| {
            let names = names.phrase("partition")?;
            Some(match event {
                IsrEvent::LeftFenced => format!("broker {id} left the ISR of {names} because it was fenced"),
                IsrEvent::LeftDegraded => {
                    format!("broker {id} left the ISR of {names} because it is degraded, which leaves one copy fewer")
                }
                IsrEvent::LeftLagging => format!("broker {id} left the ISR of {names} because it lagged"),
                IsrEvent::Joined => format!("broker {id} joined the ISR of {names}"),
            })
        });
        let elected = elected
            .iter()
            .filter_map(|(id, names)| Some(format!("broker {id} now leads {}", names.phrase("partition")?)));
        let leaderless = leaderless.phrase("partition").map(|names| format!("no replica can lead {names}"));
        let text = leaderless.into_iter().chain(isr).chain(elected).collect::<Vec<_>>().join("; ");
        let ClusterTotals { under_replicated, under_min_isr, leaderless } = totals;
        if is_failure {
            event!(self.io, WARN, topics, [under_replicated, under_min_isr, leaderless,], "{text}");
        } else if !text.is_empty() {
            event!(self.io, INFO, topics, [under_replicated, under_min_isr, leaderless,], "{text}");
        }
    }
}

impl PartitionChanges {
    fn add(
        &mut self,
        topic: &str,
        name: fmt::Arguments<'_>,
        old: &PartitionState,
        new: &PartitionState,
        image: &MetadataImage,
    ) {
        match new.leader {
            leader if leader == old.leader => {}
            NO_LEADER => self.leaderless.add(topic, name),
            leader => self.elected.entry(leader).or_default().add(topic, name),
        }
        // The log of reassignments covers the replicas that were removed.
        for &id in old.isr.iter().filter(|id| !new.isr.contains(id) && new.replicas.contains(id)) {
            let event = match () {
                () if image.is_fenced(id) => IsrEvent::LeftFenced,
                () if image.is_degraded(id) => IsrEvent::LeftDegraded,
                () => IsrEvent::LeftLagging,
            };
            self.isr.entry((event, id)).or_default().add(topic, name);
        }
        for &id in new.isr.iter().filter(|id| !old.isr.contains(id)) {
            self.isr.entry((IsrEvent::Joined, id)).or_default().add(topic, name);
        }
    }
}

impl TopicChanges {
    fn add_partition(&mut self, topic: &str, name: fmt::Arguments<'_>, old: &PartitionState, new: &PartitionState) {
        let is_target_new = (&old.adding, &old.removing) != (&new.adding, &new.removing);
        if new.is_being_reassigned() && is_target_new {
            self.reassignments_started.add(topic, name);
        } else if !new.is_being_reassigned() && (is_target_new || old.replicas != new.replicas) {
            self.reassignments_ended.add(topic, format_args!("{name} on {:?}", new.replicas));
        }
        // The election of a stale ELR member is recorded as clean, but loses the last leader's records with `acks=1`.
        let skips_last_leader = old.has_stale_elr
            && new.leader_epoch == old.leader_epoch + 1
            && old.leader == NO_LEADER
            && !old.isr.is_empty()
            && old.elr.contains(&new.leader)
            && old.mark(new.leader).is_none();
        if new.unclean_epoch != old.unclean_epoch || skips_last_leader {
            self.elected_uncleanly.add(topic, format_args!("{name} by broker {}", new.leader));
        }
    }

    fn log(&self, io: &Io) {
        for (event, names, noun) in [
            ("deleted", &self.deleted, "topic"),
            ("created", &self.created, "topic"),
            ("added partitions to", &self.grown, "topic"),
            ("changed the configuration of", &self.reconfigured, "topic"),
            ("started the reassignment of", &self.reassignments_started, "partition"),
            ("ended the reassignment of", &self.reassignments_ended, "partition"),
        ] {
            if let Some(phrase) = names.phrase(noun) {
                event!(io, INFO, names.topics.clone(), [], "{event} {phrase}");
            }
        }
        if let Some(names) = self.elected_uncleanly.phrase("partition") {
            let topics = self.elected_uncleanly.topics.clone();
            event!(
                io,
                WARN,
                topics,
                [],
                "unclean leader election in {names}; records that only other replicas had are lost"
            );
        }
        if let Some(names) = self.elected_by_mark.phrase("partition") {
            event!(
                io,
                WARN,
                self.elected_by_mark.topics.clone(),
                [],
                "a restarted replica now leads {names}; their topics are or were relaxed, so unless the brokers stopped cleanly, the \
                 last acknowledged records may be lost. The log of each new leader has the offsets"
            );
        }
    }
}

/// Logs that this broker has won the election of a partition with the mark `offset`. `before` is the previous state.
fn log_election_by_mark(partition: fmt::Arguments<'_>, offset: i64, before: &PartitionState) {
    let describe =
        |broker: i32| before.mark(broker).map_or(format!("{broker}:absent"), |end| format!("{broker}:{end}"));
    tracing::warn!(
        %partition,
        offset,
        marks = %Vec::from_iter(before.electable().map(describe)).join(","),
        "possible loss: this broker leads a relaxed partition with the log that it recovered at its start. If the \
         replicas crashed, acknowledged records from this offset on may be lost; no consumer has read them"
    );
}

/// Returns a warning if the cause or the treatment of a slow broker is new, or if the verdict has brought the first
/// evidence. Later measurements are no event.
fn describe_slowness(old: Option<&SlowNode>, new: &SlowNode) -> Option<String> {
    // At a recovery, the metadata can change before the verdict.
    let is_same_treatment = |old: &SlowNode| old.treatment == new.treatment || new.treatment == Treatment::Pending;
    let is_same_cause = |old: &SlowNode| old.cause == new.cause || new.cause.is_none();
    let adds_evidence = |old: &SlowNode| old.verdict.is_none() && !new.evidence().is_empty();
    if old.is_some_and(|old| is_same_treatment(old) && is_same_cause(old) && !adds_evidence(old)) {
        return None;
    }
    let id = new.id;
    let state = new.cause.map_or("degraded".to_owned(), |cause| format!("slow ({})", cause.name()));
    let mut clauses = new.evidence();
    clauses.push(new.treatment.clause());
    Some(format!("broker {id} is {state}: {}; see `corelog explain node {id}`", clauses.join("; ")))
}

/// Returns a message if a broker is no longer slow, or no longer degraded.
fn describe_recovery(old: &SlowNode, new: Option<&SlowNode>) -> Option<String> {
    let has_recovered = old.cause.is_some() && new.is_none_or(|new| new.cause.is_none());
    let rejoins = old.treatment.is_degraded() && new.is_none_or(|new| !new.treatment.is_degraded());
    let event = match (has_recovered, rejoins) {
        (true, true) => "has recovered: it is no longer degraded, and rejoins its ISRs",
        (true, false) => "has recovered: the controller no longer finds it slow",
        (false, true) => "is no longer degraded, and rejoins its ISRs",
        (false, false) => return None,
    };
    Some(format!("broker {} {event}", old.id))
}

async fn log_brokers(io: &Io, before: &MetadataImage, after: &MetadataImage, yield_budget: &YieldBudget) {
    for id in before.brokers.keys().filter(|id| !after.brokers.contains_key(id)) {
        event!(io, INFO, [], "broker {id} was unregistered and has left the cluster");
    }
    for (&id, new) in &after.brokers {
        let old = before.brokers.get(&id);
        let is_new_process = old.is_none_or(|old| old.incarnation != new.incarnation);
        // Images can be skipped, so a broker may have been fenced and have registered again in one step.
        let fence = new.status.fence.filter(|_| !is_new_process).or(is_new_process.then_some(FenceReason::Restarted));
        if let Some(reason) = fence.filter(|_| !before.is_fenced(id)) {
            log_fenced(io, id, reason, before, yield_budget).await;
        }
        if is_new_process {
            log_registered(io, old.map(|old| &**old), new);
        }
        if !after.is_fenced(id) && (is_new_process || before.is_fenced(id)) {
            event!(io, INFO, [], "broker {id} is unfenced and can lead partitions");
        }
    }
}

/// Logs that broker `id` was fenced, with the number of partitions that it led and stored in `before`.
async fn log_fenced(io: &Io, id: i32, reason: FenceReason, before: &MetadataImage, yield_budget: &YieldBudget) {
    let (mut leaders, mut replicas) = (0, 0);
    for topic in before.topics.values() {
        yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        leaders += topic.partitions.iter().filter(|state| state.leader == id).count();
        replicas += topic.partitions.iter().filter(|state| state.replicas.contains(&id)).count();
    }
    let cause = match reason {
        FenceReason::Stopping => {
            return event!(io, INFO, [leaders, replicas,], "broker {id} is fenced: it is shutting down");
        }
        FenceReason::Unresponsive => {
            "it sent no heartbeat within broker.session.timeout.ms; check its host and network"
        }
        FenceReason::ConnectionRefused => "its port refuses connections, so its process has exited",
        FenceReason::Starting | FenceReason::Restarted => "its process has restarted",
    };
    event!(io, WARN, [leaders, replicas,], "broker {id} is fenced: {cause}");
}

fn log_registered(io: &Io, old: Option<&Broker>, new: &Broker) {
    let (id, address) = (new.id, new.cluster_address().unwrap_or_default());
    match old {
        None => event!(io, INFO, [address, shards = new.shards,], "broker {id} joined the cluster"),
        Some(old) if old.directories.iter().all(|directory| new.directories.contains(directory)) => {
            event!(io, INFO, [address, shards = new.shards,], "broker {id} registered again after a restart");
        }
        Some(_) => event!(
            io,
            WARN,
            [address, shards = new.shards,],
            "broker {id} registered again with a different disk; it copies all of its replicas from their leaders"
        ),
    }
}

fn log_voters(io: &Io, before: &MetadataImage, after: &MetadataImage) {
    let directory = |image: &MetadataImage, id| image.voters.get(id).map(|voter| voter.directory_id);
    let voters = after.voters.keys();
    for id in before.voters.keys().chain(voters.clone().filter(|id| !before.voters.contains_key(id))) {
        let event = match (directory(before, id), directory(after, id)) {
            (old, new) if old == new => continue,
            (None, _) => "became a voter of",
            (_, None) => "is no longer a voter of",
            _ => "votes with a new disk in",
        };
        event!(io, INFO, [?voters,], "node {id} {event} the controller quorum");
    }
}

fn log_operations(io: &Io, before: &MetadataImage, after: &MetadataImage) {
    for Operation { id, definition, progress } in after.operations.all.values() {
        let (old, goal) = (before.operations.all.get(id).map(|old| &old.progress), &definition.goal);
        let topics = || match goal {
            Goal::SetReplicas { topics, .. } if topics.len() == 1 => topics.clone(),
            _ => Vec::new(),
        };
        let Progress { state, throttle, done, queued, outcome, .. } = progress;
        match (old, &definition.cause) {
            (None, None) => {
                event!(io, INFO, topics(), [id, moves = queued.moves, bytes = queued.bytes,], "started the {goal}")
            }
            (None, Some(cause)) => event!(
                io,
                INFO,
                topics(),
                [id, moves = queued.moves, bytes = queued.bytes,],
                "the automatic balancer started a {goal}: {cause}"
            ),
            (Some(old), _) if old.throttle != *throttle => {
                event!(io, INFO, topics(), [id, throttle,], "changed the throttle of the {goal}")
            }
            (Some(_), _) => {}
        }
        let (moves, bytes) = (done.moves, done.bytes);
        let outcome = outcome.as_ref().map(|outcome| format!(": {outcome}")).unwrap_or_default();
        match state {
            _ if old.is_some_and(|old| old.state == *state) => {}
            OperationState::Running => {}
            OperationState::Done => event!(io, INFO, topics(), [id, moves, bytes,], "finished the {goal}{outcome}"),
            OperationState::Cancelled => {
                event!(io, INFO, topics(), [id, moves, bytes,], "cancelled the {goal}{outcome}")
            }
            OperationState::Failed => event!(io, WARN, topics(), [id, moves, bytes,], "the {goal} failed{outcome}"),
        }
    }
    for id in before.operations.modes.keys().filter(|id| !after.operations.modes.contains_key(id)) {
        if before.operations.is_decommissioned(*id) || after.brokers.contains_key(id) {
            event!(io, INFO, [], "node {id} was undrained and can lead partitions and receive replicas");
        }
    }
}

fn log_features(io: &Io, before: &MetadataImage, after: &MetadataImage) {
    for (name, level) in after.features.iter().filter(|(name, level)| before.features.get(*name) != Some(level)) {
        let old =
            if name == CORELOG_VERSION { features::version(before).level() } else { features::level(before, name) };
        if old != *level {
            event!(io, INFO, [], "the feature {name} changed from level {old} to level {level}");
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::stats::health::{SlowBroker, SlowCause};

    use super::*;

    #[test]
    fn each_change_of_a_slow_broker_is_logged_once() {
        let node = |treatment| SlowNode { id: 2, cause: Some(SlowCause::Disk), verdict: None, treatment };
        let named = node(Treatment::Pending);
        let degraded = node(Treatment::Degraded);
        assert!(describe_slowness(None, &named).unwrap().starts_with("broker 2 is slow (disk): it is not degraded"));
        assert!(describe_slowness(Some(&named), &degraded).unwrap().contains("it is degraded"));
        assert_eq!(describe_slowness(Some(&degraded), &degraded), None);
        let verdict = SlowBroker {
            id: 2,
            cause: SlowCause::Disk,
            delay_percent: 40,
            peers: Vec::new(),
            fencings: 0,
            recovers_in: std::time::Duration::ZERO,
        };
        let measured = SlowNode { verdict: Some(verdict), ..node(Treatment::Degraded) };
        assert!(describe_slowness(Some(&degraded), &measured).unwrap().contains("40 %"));
        assert_eq!(describe_slowness(Some(&measured), &measured), None);
        assert_eq!(describe_recovery(&degraded, Some(&degraded)), None);
        assert_eq!(describe_slowness(Some(&degraded), &named), None);
        assert!(describe_recovery(&degraded, Some(&named)).unwrap().starts_with("broker 2 is no longer degraded"));
        assert!(describe_recovery(&named, None).unwrap().starts_with("broker 2 has recovered"));
    }
}
