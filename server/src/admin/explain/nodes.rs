//! The rules for nodes and for the controller quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog_broker::iops_monitor::iops_remedy;
use engine_runtime::limits::WRITING_TWICE_REMEDY;
use units::{count, number, size};

use super::command::{Command, Subject};
use super::facts::{Controller, DirFacts, Facts, NodeFacts, NodeState};
use super::finding::{Cause, Finding};
use super::partitions::{self, Partition};
use super::words::{about, agree, capitalized, count_is, join, millis, nodes};
use super::{security, slow};
use crate::admin::metadata::TopicPartition;

/// A disk is nearly full if less than this percentage is free.
const NEARLY_FULL_PERCENT: i64 = 10;

/// The use of the memory for producers that is reported. A single partition refuses new producers from 94 % on.
const MANY_PRODUCERS_PERCENT: u64 = 90;

/// The unhealthy partitions among some, each counted under its worst condition.
#[derive(Default)]
pub(super) struct Impact<'f> {
    offline: Vec<&'f TopicPartition>,
    below_min_isr: Vec<&'f TopicPartition>,
    under_replicated: Vec<&'f TopicPartition>,
}

impl<'f> Impact<'f> {
    pub(super) fn of(partitions: impl Iterator<Item = Partition<'f>>) -> Impact<'f> {
        let mut impact = Impact::default();
        for it in partitions {
            match () {
                () if it.is_offline() => impact.offline.push(it.id),
                () if it.state.is_below_min_isr() => impact.below_min_isr.push(it.id),
                () if !it.state.out_of_sync().is_empty() => impact.under_replicated.push(it.id),
                () => {}
            }
        }
        impact
    }

    /// Returns clauses such as `2 partitions are offline`.
    pub(super) fn clauses(&self) -> Vec<String> {
        clauses([&self.offline, &self.below_min_isr, &self.under_replicated].map(Vec::len))
    }

    /// Returns sentences that name the partitions which fail requests.
    fn details(&self) -> Vec<String> {
        let named = [("Offline", &self.offline), ("Refusing acks=all", &self.below_min_isr)];
        named
            .into_iter()
            .filter(|(_, ids)| !ids.is_empty())
            .map(|(label, ids)| format!("{label}: {}.", join(ids)))
            .collect()
    }
}

/// Returns clauses for the numbers of offline partitions, of those below min ISR, and of under-replicated ones.
pub(super) fn clauses(counts: [usize; 3]) -> Vec<String> {
    let conditions =
        counts.into_iter().zip(["offline", "below min ISR", "under-replicated"]).filter(|(amount, _)| *amount > 0);
    conditions.map(|(amount, condition)| format!("{} {condition}", count_is(amount, "partition"))).collect()
}

/// Returns a sentence with the topics that hold the space in those `dirs` that have one of the `paths`.
fn largest_topics(dirs: &[DirFacts], paths: &[&String]) -> Option<String> {
    let mut sums = BTreeMap::<&str, i64>::new();
    for (topic, bytes) in dirs.iter().filter(|dir| paths.contains(&&dir.path)).flat_map(|dir| &dir.topic_bytes) {
        *sums.entry(topic).or_default() += bytes;
    }
    let mut topics = Vec::from_iter(sums.into_iter().filter(|(_, bytes)| *bytes > 0));
    topics.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let named = join(topics.iter().map(|(topic, bytes)| format!("{topic} ({})", size(*bytes))));
    (!topics.is_empty()).then(|| format!("The space of the topics is held by {named}."))
}

pub(super) fn no_quorum(facts: &Facts) -> Option<Finding> {
    (facts.controller == Controller::Missing).then(|| {
        let down: Vec<i32> = facts.nodes.keys().copied().filter(|id| facts.state(*id) == NodeState::Down).collect();
        let finding = Finding::new(Cause::NoQuorum, "The cluster has no active controller: no majority of the voters is in contact.".to_owned());
        let finding = match down.len() {
            0 => finding
                .detail("All brokers respond to this client, so dedicated controllers are down or the nodes cannot reach each other.")
                .step("start the controllers, and check the network between their --controllers addresses", Command::WaitUntilHealthy),
            amount => finding
                .detail(format!("{} {} not respond.", capitalized(&nodes(&down)), agree(amount, "does", "do")))
                .step(format!("start {}, and any dedicated controller that is down", nodes(&down)), Command::WaitUntilHealthy),
        };
        finding
            .detail("No leader can be elected, and no ISR, topic or config can change.")
            .step("if a majority of the voters is permanently lost, follow \"Lost quorum\" in the recovery guide", None)
    })
}

/// Returns the findings about node `id`. `facts` has at least the partitions with a replica on it.
pub(super) fn diagnose(facts: &Facts, id: i32) -> Vec<Finding> {
    let Some(state) = facts.nodes.get(&id) else { return vec![unknown(facts, id)] };
    let own = partitions::all(facts).filter(|it| it.state.replicas.contains(&id)).collect();
    let node = Node { facts, id, state, partitions: own };
    let findings = [
        node.liveness(),
        slow::diagnose(facts, id),
        node.vote(),
        node.missing_voter(),
        node.stalled_cores(),
        node.catching_up(),
        node.drain(),
        node.corruption(),
        node.uploads(),
        node.iops_limit(),
        node.writing_twice(),
        dead_letters(facts, id),
        producers(facts, id),
        starved_consumers(facts, id),
    ];
    findings.into_iter().flatten().chain(security::diagnose(facts, id, state)).chain(node.disks()).collect()
}

/// Returns the finding that share partitions on node `id` cannot write their dead letters.
pub(super) fn dead_letters(facts: &Facts, id: i32) -> Option<Finding> {
    let partitions = Some(facts.nodes.get(&id)?.faults.stalled_dead_letters).filter(|partitions| *partitions > 0)?;
    let summary = format!("Node {id} cannot write the dead letters of {}.", count(partitions, "share partition"));
    let finding = Finding::new(Cause::DeadLettersStalled, summary)
        .detail(
            "No record is lost, but a share group stops reading a partition once its failed records fill the window.",
        )
        .step("find the group and the reason in the node's log under \"dead-letter queue\"", None)
        .step(
            "check that the queue exists, has errors.deadletterqueue.group.enable=true, and accepts writes",
            Command::ListTopics,
        );
    Some(finding)
}

/// Returns the finding that node `id` refuses new producers, or is about to.
pub(super) fn producers(facts: &Facts, id: i32) -> Option<Finding> {
    let memory = &facts.nodes.get(&id)?.producer_memory;
    let percent = memory.used_bytes.saturating_mul(100).checked_div(memory.capacity_bytes)?;
    (percent >= MANY_PRODUCERS_PERCENT).then(|| {
        let culprit =
            memory.largest_partition.as_ref().map_or(String::new(), |name| format!(", and {name} has the most"));
        let summary = format!("A shard of node {id} has too many producers{culprit}.");
        Finding::new(Cause::TooManyProducers, summary)
            .detail(format!("They use {percent} % of its memory for producers."))
            .detail("Near the limit, the partitions with the most producers refuse new ones with NOT_ENOUGH_REPLICAS.")
            .step("find the application that keeps creating producers, and make it reuse them", None)
            .step("lower producer.id.expiration.min.ms, or increase --memory", None)
    })
}

/// Returns the findings of [`producers`] that name a topic of the partitions in `facts`.
pub(super) fn producers_of_topics(facts: &Facts) -> impl Iterator<Item = Finding> {
    facts.nodes.iter().filter_map(|(id, node)| {
        let (topic, _) = node.producer_memory.largest_partition.as_ref()?.rsplit_once('-')?;
        producers(facts, *id).filter(|_| facts.partitions.keys().any(|it| it.topic == topic))
    })
}

/// Returns the finding that consumers of node `id` get no memory for their records.
pub(super) fn starved_consumers(facts: &Facts, id: i32) -> Option<Finding> {
    let memory = &facts.nodes.get(&id)?.fetch_memory;
    (memory.starved_consumers > 0).then(|| {
        let starved = count_is(memory.starved_consumers as usize, "consumer");
        let blocked = count_is(memory.blocked_consumers as usize, "consumer");
        Finding::new(Cause::ConsumersStarved, format!("{starved} waiting for response memory on node {id}."))
            .detail(format!("{blocked} slow to read a response, which holds that memory."))
            .detail("Slow and new consumers take turns, and their fetches return no records in between.")
            .step("find the consumers that have stopped polling, or that read over a slow link", None)
            .step("increase --memory, so that more of them are served at once", None)
    })
}

/// Returns the findings of [`starved_consumers`] for the leaders of the partitions in `facts`.
pub(super) fn starved_consumers_of_leaders(facts: &Facts) -> impl Iterator<Item = Finding> {
    let is_leader = |id: &&i32| facts.partitions.values().any(|it| it.leader == Some(**id));
    facts.nodes.keys().filter(is_leader).filter_map(|id| starved_consumers(facts, *id))
}

fn unknown(facts: &Facts, id: i32) -> Finding {
    if facts.balance.as_ref().is_some_and(|it| it.decommissioned.contains(&id)) {
        return Finding::new(
            Cause::NodeDecommissioned,
            format!("Node {id} was decommissioned, and is no longer in this cluster."),
        )
        .step("to use the id again for a node with empty data directories, release it", Command::Undrain(id));
    }
    let known: Vec<i32> = facts.nodes.keys().copied().collect();
    Finding::new(Cause::UnknownNode, format!("Node {id} is not in this cluster."))
        .detail(format!("The cluster has {}.", nodes(&known)))
        .detail("A node joins by itself once it reaches the nodes in its --controllers.")
        .step(format!("if node {id} is running, check its --node-id, its --controllers and its log"), Command::Status)
}

/// Returns the finding that the load of the cluster is uneven, in the words of the balancer.
pub(super) fn cluster_skew(facts: &Facts) -> Option<Finding> {
    let balance = facts.balance.as_ref().filter(|it| it.is_skewed && it.running.is_empty())?;
    let finding = Finding::new(Cause::Skewed, "The load is spread unevenly over the nodes.".to_owned());
    Some(with_rebalance(facts, finding.details(balance.findings.iter().cloned())))
}

/// Returns the finding that node `id` has too much or too little load, in the words of the balancer.
pub(super) fn skew(facts: &Facts, id: i32) -> Option<Finding> {
    let balance = facts.balance.as_ref().filter(|it| it.running.is_empty())?;
    let sentence = balance.findings.iter().find(|it| it.starts_with(&format!("Node {id} ")))?;
    let finding = match facts.load(id)?.replicas {
        0 => {
            let others = count(balance.nodes.iter().map(|it| it.replicas).sum::<u64>(), "replica");
            Finding::new(Cause::NodeEmpty, format!("Node {id} is empty, while the other nodes store {others}."))
        }
        _ => Finding::new(Cause::Skewed, format!("Node {id} has more or less than its share of the load."))
            .detail(sentence),
    };
    Some(with_rebalance(facts, finding))
}

fn with_rebalance(facts: &Facts, finding: Finding) -> Finding {
    let balancer = facts.balance.as_ref().filter(|it| it.is_automatic).map(|it| match &it.paused {
        Some(reason) => format!("The automatic balancer is paused: {}.", reason.trim_end_matches('.')),
        None => "The automatic balancer will correct this.".to_owned(),
    });
    finding
        .detail(
            balancer.unwrap_or_else(|| "No data moves unless you ask for it or set auto.balancer.enable.".to_owned()),
        )
        .step("review and start a rebalance", Command::Rebalance)
}

struct Node<'f> {
    facts: &'f Facts,
    id: i32,
    state: &'f NodeFacts,
    /// The partitions with a replica on the node.
    partitions: Vec<Partition<'f>>,
}

impl Node<'_> {
    fn liveness(&self) -> Option<Finding> {
        let Node { facts, id, state, .. } = *self;
        let impact = Impact::of(self.partitions.iter().copied());
        let effect =
            Some(join(impact.clauses())).filter(|it| !it.is_empty()).map_or(String::new(), |it| format!(": {it}"));
        let address = state.address.as_deref().unwrap_or_default();
        let silence = state.silent_ms.map(|ms| format!("It last reached the controller {} ago.", millis(ms)));
        match facts.state(id) {
            NodeState::Up => None,
            NodeState::Unreachable if facts.slowness(id).is_some_and(|it| it.cause.is_some()) => None,
            NodeState::Unreachable => Some(
                Finding::new(Cause::NodeUnreachable, format!("Node {id} does not respond at {address}."))
                    .detail("The cluster considers it up, so clients are sent to that address.")
                    .step("check the node's --advertise address, and the network and TLS settings from here", None),
            ),
            NodeState::Fenced => Some(
                Finding::new(
                    Cause::NodeFenced,
                    format!("Node {id} is running, but the controller has fenced it{effect}."),
                )
                .details(silence.filter(|_| !state.is_heard))
                .detail("It is starting or stopping, its disk hangs, or it cannot reach the controller.")
                .details(impact.details())
                .step(
                    "read the node's log, and check its disk and its connection to the controllers",
                    Command::WaitUntilHealthy,
                ),
            ),
            NodeState::Down => {
                let finding = Finding::new(Cause::NodeDown, format!("Node {id} is down{effect}."))
                    .details(silence)
                    .details(impact.details())
                    .details(self.quorum_risk());
                Some(self.with_restart(finding, !impact.offline.is_empty()))
            }
        }
    }

    fn with_restart(&self, finding: Finding, has_offline_partitions: bool) -> Finding {
        let Node { facts, id, .. } = *self;
        if facts.decommission_of(id).is_some() && !has_offline_partitions {
            return finding.step("wait for its decommission", Command::WaitForMoves);
        }
        let finding =
            finding.step(format!("start node {id}, and wait until it has caught up"), Command::WaitUntilHealthy);
        let max_replicas = self.partitions.iter().map(|it| it.state.replicas.len() - it.state.adding.len()).max();
        match self.partitions.iter().find(|it| it.is_offline()) {
            _ if facts.controller == Controller::Missing || facts.may_be_restarting(id) => finding,
            Some(offline) => finding.step(
                "if it is permanently lost, decide on each offline partition",
                Command::Explain(Subject::Partition(offline.id.clone())),
            ),
            None if max_replicas.unwrap_or(0) <= facts.live_brokers().len() => {
                finding.step("if it is permanently lost, remove it from the cluster", Command::Decommission(id))
            }
            None => finding.step("if its disk is lost, start it with an empty one; it copies its replicas again", None),
        }
    }

    /// Returns a sentence if this node's vote is missing and the quorum cannot lose another.
    fn quorum_risk(&self) -> Option<String> {
        let voters = || self.facts.nodes.iter().filter(|(_, node)| node.is_voter);
        let (all, working) = (voters().count(), voters().filter(|(id, _)| can_vote(self.facts, **id)).count());
        (self.state.is_voter && 2 * working.saturating_sub(1) <= all).then(|| {
            format!(
                "Only {working} of the {all} voters {}, so one more failure stops the controller quorum.",
                agree(working, "works", "work")
            )
        })
    }

    fn vote(&self) -> Option<Finding> {
        let id = self.id;
        self.state.has_lost_vote.then(|| {
            Finding::new(
                Cause::VoteLost,
                format!("Node {id} has no vote in the controller quorum, because its disk was replaced."),
            )
            .detail("A vote belongs to a disk, since an empty disk has forgotten what the node acknowledged.")
            .details(self.quorum_risk())
            .step("give the vote to the new disk", Command::ReplaceDisk(id))
        })
    }

    fn missing_voter(&self) -> Option<Finding> {
        let Node { facts, id, state, .. } = *self;
        // Clients cannot ask a dedicated controller, but a node that is no broker has no other purpose than to vote.
        let is_dedicated = state.is_heard && state.address.is_none() && self.partitions.is_empty();
        let is_missing =
            facts.controller == Controller::Active && !state.is_voter && (state.expects_vote || is_dedicated);
        is_missing.then(|| {
            let (summary, otherwise) = match is_dedicated {
                true => ("is running, but is neither a voter nor a registered broker", "read its log, or stop it"),
                false => {
                    ("should vote in the controller quorum, but is not a voter", "remove it from its --controllers")
                }
            };
            Finding::new(Cause::VoteLost, format!("Node {id} {summary}."))
                .detail("The replacement of its disk may have been interrupted after the old vote was removed.")
                .step("make it a voter", Command::AddController(id))
                .step(format!("if it is not meant to vote, {otherwise}"), None)
        })
    }

    fn stalled_cores(&self) -> Option<Finding> {
        let (id, cores) = (self.id, &self.state.stalled_cores);
        (!cores.is_empty()).then(|| {
            let subject = format!("{} {}", agree(cores.len(), "Core", "Cores"), join(cores));
            Finding::new(
                Cause::CoreStalled,
                format!("{subject} of node {id} {} not respond.", agree(cores.len(), "does", "do")),
            )
            .detail("Requests for the partitions and connections of a stalled core wait.")
            .step(
                "check the node's CPU quota and its log; if the stall lasts, restart the node",
                Command::WaitUntilOkToStop(vec![id]),
            )
        })
    }

    fn catching_up(&self) -> Option<Finding> {
        let Node { facts, id, .. } = *self;
        let behind: Vec<_> =
            self.partitions.iter().filter(|it| !it.is_offline() && it.state.out_of_sync().contains(&id)).collect();
        if behind.is_empty()
            || !matches!(facts.state(id), NodeState::Up | NodeState::Unreachable)
            || self.state.faults.rejects_writes
            || facts.slowness(id).is_some()
        {
            return None;
        }
        let summary = format!("Node {id} is catching up: {} out of sync.", count_is(behind.len(), "replica"));
        let backlogs = || behind.iter().filter_map(|it| it.backlog(id));
        let (left, gained): (i64, i64) = (backlogs().map(|it| it.0).sum(), backlogs().filter_map(|it| it.1).sum());
        let throttle = behind.iter().find_map(|it| Some((it.id, it.state.logs.get(&id)?.throttle?)));
        let outlook = match throttle {
            Some((_, rate)) => format!(", with a throttle of {}/s", size(rate)),
            None if gained > 0 => {
                format!(", which takes {}", about(left as f64 / gained as f64 * facts.observed.as_secs_f64()))
            }
            None if backlogs().any(|it| it.1.is_some()) => ", and that amount is not falling".to_owned(),
            None => String::new(),
        };
        let finding = Finding::new(Cause::NodeCatchingUp, summary)
            .details((left > 0).then(|| format!("It has {} left to copy{outlook}.", size(left))))
            .detail(format!("Out of sync: {}.", join(behind.iter().map(|it| it.id))))
            .step("wait, and stop no other node until then", Command::WaitUntilHealthy);
        Some(match throttle {
            Some((partition, _)) => {
                finding.step("remove the throttle", Command::RemoveThrottle(partition.topic.clone()))
            }
            None => finding,
        })
    }

    fn drain(&self) -> Option<Finding> {
        let Node { facts, id, .. } = *self;
        if let Some(it) = facts.decommission_of(id) {
            let time =
                it.seconds_left.map_or(String::new(), |seconds| format!(", with {} to go", about(seconds as f64)));
            let (done, total) = (number(it.moves_done), count(it.moves_total, "move"));
            let finding = Finding::new(Cause::NodeDecommissioning, format!("Node {id} is being decommissioned."))
                .detail(format!(
                    "It has finished {done} of {total} and copied {} of {}{time}.",
                    size(it.bytes_done),
                    size(it.bytes_total)
                ))
                .details(it.reason.clone())
                .step("wait for the operation", Command::WaitForMoves);
            return Some(finding.step("keep the node", Command::CancelMoves));
        }
        (facts.is_drained(id) && facts.slowness(id).is_none_or(|it| !it.is_manual)).then(|| {
            let led: Vec<_> = self.partitions.iter().filter(|it| it.state.leader == Some(id)).map(|it| it.id).collect();
            Finding::new(
                Cause::NodeDrained,
                format!("Node {id} is drained: it transfers its leaderships and gets no new replicas."),
            )
            .details(
                (!led.is_empty())
                    .then(|| format!("It still leads {}, where no other replica has taken over.", join(&led))),
            )
            .step("when its maintenance is over, put it back to work", Command::Undrain(id))
        })
    }

    fn disks(&self) -> Vec<Finding> {
        let (id, dirs) = (self.id, &self.state.dirs);
        let free_space = "delete topics or records, shorten the retention, or enlarge the disk";
        let offline = dirs.iter().filter(|dir| dir.is_offline).map(|dir| {
            Finding::new(Cause::DirectoryOffline, format!("The directory {} of node {id} is offline.", dir.path))
                .detail("The broker has stopped using it after an I/O error, so its replicas are unavailable.")
                .step(
                    "read the node's log, repair or replace the disk, and restart the node",
                    Command::WaitUntilOkToStop(vec![id]),
                )
        });
        let faults = &self.state.faults;
        let space = |dir: &DirFacts| {
            dir.space.map(|(free, total)| format!("{} has {} free of {}.", dir.path, size(free), size(total)))
        };
        let full = dirs.iter().filter(|dir| faults.full_dirs.contains(&dir.path)).filter_map(space);
        let is_short =
            |dir: &&DirFacts| dir.space.is_some_and(|(free, total)| free < total / 100 * NEARLY_FULL_PERCENT);
        let nearly_full = Vec::from_iter(dirs.iter().filter(is_short).filter_map(space));
        let rejecting = Vec::from_iter(faults.full_dirs.iter().chain(&faults.dirs_at_max_disk));
        let (cause, effect) = match faults.rejects_writes {
            true => (Cause::DiskFull, format!("Node {id} refuses all writes")),
            false => {
                (Cause::DirectoryFull, format!("Node {id} refuses writes to the partitions in {}", join(&rejecting)))
            }
        };
        let finding = match () {
            () if faults.has_disk_failure => Some(
                Finding::new(
                    Cause::DiskFailed,
                    format!("Node {id} refuses all writes, because a write to its disk has failed."),
                )
                .step("read the node's log, repair or replace the disk, and restart the node", None),
            ),
            () if faults.full_dirs.is_empty() && !rejecting.is_empty() => Some(
                Finding::new(cause, format!("{effect}, because it has reached --max-disk."))
                    .details(largest_topics(dirs, &rejecting))
                    .detail("It has no old segments left that it may delete. Other files in its directories count too.")
                    .detail("It deletes nothing from a topic that is protected, only compacted, or without retention.")
                    .detail("A mirror's copy keeps its records if it is stopped or paused, or its source is damaged.")
                    .step("raise --max-disk, or remove other files, topics or records", Command::ListTopics),
            ),
            () if faults.rejects_writes || !rejecting.is_empty() => Some(
                Finding::new(cause, format!("{effect}, because its disk is full."))
                    .details(full)
                    .details(largest_topics(dirs, &rejecting))
                    .details(rejecting.is_empty().then(|| "The full disk is that of its journal.".to_owned()))
                    .step(free_space, Command::ListTopics),
            ),
            () => (!nearly_full.is_empty()).then(|| {
                Finding::new(Cause::DiskNearlyFull, format!("A disk of node {id} is nearly full."))
                    .details(nearly_full)
                    .step(free_space, Command::ListTopics)
            }),
        };
        offline.chain(finding).collect()
    }

    fn iops_limit(&self) -> Option<Finding> {
        let (dir, iops) = self.state.iops_limits.first()?;
        let summary = format!("A disk of node {} is at its IOPS limit, so producers wait longer.", self.id);
        let finding = Finding::new(Cause::DiskAtIopsLimit, summary)
            .detail(format!("The disk of {dir} completes {} small durable writes per second.", number(*iops)))
            .detail("A request costs one write on each shard that it reaches, so fewer shards need fewer writes.")
            .step(iops_remedy(*iops), None);
        Some(finding)
    }

    fn writing_twice(&self) -> Option<Finding> {
        let (dir, rate) = self.state.writing_twice_limit.as_ref()?;
        let summary = format!("A disk of node {} is saturated, and producers get about half of it.", self.id);
        let finding = Finding::new(Cause::DiskWritesTwice, summary)
            .detail(format!("The disk of {dir} writes {}/s.", units::decimal_size(*rate)))
            .detail("Small batches for many partitions are written twice: to a journal, and then to a segment.")
            .step(WRITING_TWICE_REMEDY, None);
        Some(finding)
    }

    fn corruption(&self) -> Option<Finding> {
        let ranges = self.state.faults.corrupt_ranges;
        (ranges > 0).then(|| {
            Finding::new(
                Cause::CorruptRecords,
                format!("Node {} has {} of corrupt records.", self.id, count(ranges, "range")),
            )
            .detail(
                "Their checksums are wrong, and no running replica could repair them. Fetches of these offsets fail.",
            )
            .step("start any stopped broker that has a replica, because it may have the records", None)
            .step(
                "find the partitions and offsets in the node's log under \"corrupt records\", and check its disk",
                None,
            )
        })
    }

    fn uploads(&self) -> Option<Finding> {
        let partitions = self.state.faults.stalled_uploads;
        (partitions > 0).then(|| {
            let summary =
                format!("Node {} cannot upload {} to the remote store.", self.id, count(partitions, "partition"));
            Finding::new(Cause::UploadsStalled, summary)
                .detail("Their records stay on the local disks, which fill up in the meantime.")
                .step(
                    "read the reason: a failing store, a frozen partition or corrupt local records",
                    Command::RemoteStatus,
                )
        })
    }
}

/// Returns true if node `id` is a voter that takes part in the quorum.
pub(super) fn can_vote(facts: &Facts, id: i32) -> bool {
    facts.nodes.get(&id).is_some_and(|it| it.is_voter && it.is_heard && !it.has_lost_vote && !it.is_closed())
}
