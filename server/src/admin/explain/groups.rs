//! The rules for consumer groups.
//!
//! The committed offsets of a healthy group are always somewhat behind. A partition therefore counts as *behind* only
//! if its oldest unconsumed record is older than [`Facts::long_delay`]. Two descriptions of the group, one commit
//! interval apart, show which members make progress. A member makes progress if it commits in any of its partitions,
//! because a client may work through one partition at a time. If the member keeps up with all the partitions in which
//! it commits, then a partition that is behind and does not advance is not waiting for its turn, but is stuck.
//!
//! A consumer that commits rarely looks like a stuck one for a while. A member without progress therefore gives only a
//! notice, until it has had unconsumed records and no commit for [`super::facts::Thresholds::stuck_after`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use units::{count, duration, number};

use super::command::Command;
use super::facts::{Facts, GroupFacts, Throttle};
use super::finding::{Cause, Finding, Severity};
use super::partitions;
use super::words::{about, agree, count_is, join, millis};
use crate::admin::groups::{GroupDescription, GroupKind, GroupMember, GroupPartition, LagTrend};
use crate::admin::metadata::TopicPartition;

const REBALANCE_STATES: [&str; 4] = ["PreparingRebalance", "CompletingRebalance", "Assigning", "Reconciling"];
/// A rebalance blocks the whole group, so it counts as stuck after this time at the latest.
const MAX_REBALANCE_TIME: Duration = Duration::from_mins(1);
/// The share of the retention limit from which a finding warns that unconsumed records will be deleted.
const NEAR_RETENTION: f64 = 0.8;

pub(super) fn id_of(partition: &GroupPartition) -> TopicPartition {
    TopicPartition::new(&partition.topic, partition.partition)
}

fn is_rebalancing(group: &GroupDescription) -> bool {
    REBALANCE_STATES.contains(&group.state.as_str())
}

/// Returns true if the partition has unconsumed records. Without an age, a lag of 1 may be a transaction marker.
fn has_backlog(partition: &GroupPartition) -> bool {
    partition.lag.is_some_and(|lag| partition.age_ms.map_or(lag > 1, |age| age > 0 && lag > 0))
}

fn is_old(facts: &Facts, partition: &GroupPartition) -> bool {
    has_backlog(partition) && partition.age_ms.is_none_or(|ms| u128::from(ms) >= facts.long_delay().as_millis())
}

/// Returns true if the members have never committed, although there are older records. They may have skipped those, or
/// wait for their first fetch.
fn is_starting(group: &GroupDescription) -> bool {
    !group.members.is_empty() && group.not_started > 0 && group.partitions.iter().all(|it| it.committed.is_none())
}

/// Returns true if the diagnosis of `group` needs a second description.
pub(super) fn needs_observation(facts: &Facts, group: &GroupDescription) -> bool {
    let is_suspect = |it: &GroupPartition| if group.members.is_empty() { has_backlog(it) } else { is_old(facts, it) };
    is_rebalancing(group)
        || group.not_ready_reason.is_some()
        || is_starting(group)
        || group.partitions.iter().any(is_suspect)
}

/// Returns the stable offsets after the group's position, if a finding may depend on whether they hold records.
pub(super) fn doubtful_offsets(facts: &Facts, partition: &GroupPartition) -> Option<Range<i64>> {
    let offsets = partition.lag_from?.max(partition.start?)..partition.stable_end?;
    let is_waiting = partition.stable_end < partition.end || facts.is_stuck_after(partition.idle_ms?);
    (is_waiting && is_old(facts, partition)).then_some(offsets)
}

pub(super) fn diagnose(facts: &Facts, group: &GroupFacts) -> Vec<Finding> {
    let (name, home) = (&group.name, facts.coordinator_partition(&group.name));
    let summary = format!("Group {name} cannot join or commit: its coordinator is unavailable.");
    let unavailable = Finding::new(Cause::CoordinatorUnavailable, summary);
    let home_problem = partitions::find(facts, &home).and_then(|it| it.availability());
    match (home_problem.filter(|it| it.severity == Severity::Critical), &group.current) {
        (Some(cause), _) => {
            vec![caused_by(unavailable.detail(format!("The coordinator is the leader of {home}.")), cause)]
        }
        (None, Err(reason)) => {
            vec![unavailable.detail(reason).step("wait for a new coordinator", Command::WaitUntilHealthy)]
        }
        (None, Ok(current)) => {
            let earlier = group.earlier.iter().flat_map(|it| &it.partitions).map(|it| (id_of(it), it)).collect();
            Group { facts, name, current, earlier: group.earlier.as_ref(), earlier_partitions: earlier }.diagnose()
        }
    }
}

/// Completes `effect` with the sentences and steps of the finding that causes it.
fn caused_by(effect: Finding, cause: Finding) -> Finding {
    Finding { next: cause.next, ..effect.detail(cause.summary).details(cause.details) }
}

/// Returns a phrase such as `48,210 records, the oldest from 41 s ago`.
fn backlog(partitions: &[&GroupPartition]) -> String {
    let records = count(partitions.iter().filter_map(|it| it.lag).sum::<i64>(), "record");
    let lag = match partitions.iter().filter_map(|it| it.age_ms).max() {
        Some(ms) => format!("{records}, the oldest from {} ago", millis(ms)),
        None => records,
    };
    format!("{lag}{}", not_started(partitions.iter().map(|it| it.not_started).sum()))
}

/// Returns a phrase to append to one about the lag, if older `records` are not started.
fn not_started(records: i64) -> String {
    if records == 0 { String::new() } else { format!(", with {} not started", count(records, "older record")) }
}

fn retention_risk(partitions: &[&GroupPartition]) -> Option<String> {
    let at_risk = partitions.iter().filter(|it| it.retention_ratio.is_some_and(|ratio| ratio > NEAR_RETENTION));
    Some(join(at_risk.map(|it| id_of(it))))
        .filter(|names| !names.is_empty())
        .map(|names| format!("Retention will soon delete unconsumed records of {names}."))
}

fn label(member: &GroupMember) -> String {
    format!("{}@{}", member.client_id, member.host.trim_start_matches('/'))
}

struct Group<'f> {
    facts: &'f Facts,
    name: &'f str,
    current: &'f GroupDescription,
    earlier: Option<&'f GroupDescription>,
    earlier_partitions: BTreeMap<TopicPartition, &'f GroupPartition>,
}

impl Group<'_> {
    fn diagnose(&self) -> Vec<Finding> {
        let (mut blocking, mut deleted, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for partition in &self.current.partitions {
            match self.blocker(partition) {
                Some(cause) => blocking.push(cause),
                // A single deleted offset may have been a transaction marker.
                None if partition.lag_from.zip(partition.start).is_some_and(|(at, start)| at < start - 1) => {
                    deleted.push(partition)
                }
                None if self.has_read_all_stable(partition) => {}
                None => waiting.extend(has_backlog(partition).then_some(partition)),
            }
        }
        let mut findings: Vec<Finding> =
            Finding::merge(blocking).into_iter().map(|cause| self.blocked(cause)).collect();
        findings.extend(self.offsets_deleted(&deleted));
        if let Some(reason) = &self.current.not_ready_reason {
            findings.push(self.not_ready(reason));
            return findings;
        }
        if is_rebalancing(self.current) {
            findings.push(self.rebalance(&waiting));
            return findings;
        }
        // Consumers that assign partitions themselves commit without being members.
        if self.current.members.is_empty()
            && !self.current.partitions.iter().any(|it| self.has_committed(it) == Some(true))
        {
            findings.extend(self.no_members(&waiting));
            return findings;
        }
        waiting.retain(|it| self.is_behind(it));
        findings.extend(self.throttled(&mut waiting));
        let has_owners =
            self.current.kind != GroupKind::Share && self.current.partitions.iter().any(|it| it.member.is_some());
        let advancing = self.current.partitions.iter().filter(|it| self.has_committed(it) != Some(false));
        let advancing = BTreeSet::from_iter(advancing.filter_map(|it| it.member.as_deref()));
        let (stalled, mut moving): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|it| match it.member.as_deref() {
            Some(member) => has_owners && !advancing.contains(member),
            None => has_owners && self.has_committed(it) == Some(false),
        });
        findings.extend(self.stuck_partitions(&mut moving));
        let mut by_member = BTreeMap::<_, Vec<_>>::new();
        stalled.into_iter().for_each(|it| by_member.entry(it.member.as_deref()).or_default().push(it));
        let mut silent = Vec::new();
        for (id, partitions) in by_member {
            let Some(member) = self.current.members.iter().find(|it| Some(&*it.id) == id) else {
                findings.push(self.unassigned(&partitions));
                continue;
            };
            let own = self.current.partitions.iter().filter(|it| it.member.as_deref() == id);
            match self.stuck_for(own, &partitions) {
                Some(ms) => findings.push(self.stuck_member(member, &partitions, ms)),
                None => silent.push((member, partitions)),
            }
        }
        findings.extend(self.silent_members(&silent));
        findings.extend(self.lag(&moving, !findings.is_empty()));
        findings.extend(self.idle_members().filter(|_| has_owners));
        findings
    }

    /// Removes the partitions of throttled members from `behind`, and returns the finding about them.
    fn throttled(&self, behind: &mut Vec<&GroupPartition>) -> Option<Finding> {
        let throttle_of =
            |member: &GroupMember| self.facts.throttled.get(&(member.client_id.clone(), member.host.clone()));
        let members = self.current.members.iter().filter_map(|it| Some((&*it.id, (it, throttle_of(it)?))));
        let members = BTreeMap::from_iter(members);
        let member_of = |partition: &GroupPartition| members.get(partition.member.as_deref()?).copied();
        let mut partitions = Vec::from_iter(behind.extract_if(.., |it| member_of(it).is_some()));
        if partitions.is_empty() && is_starting(self.current) {
            partitions
                .extend(self.current.partitions.iter().filter(|it| it.not_started > 0 && member_of(it).is_some()));
        }
        let affected = BTreeMap::from_iter(partitions.iter().map(|it| (it.member.as_deref(), member_of(it))));
        let (member, Throttle { share, limits }) =
            affected.values().copied().flatten().max_by(|(_, one), (_, other)| one.share.total_cmp(&other.share))?;
        let name = self.name;
        let summary = format!("Group {name} is behind, and a quota throttles {}.", count(affected.len(), "member"));
        let percent = (share * 100.0).round();
        let stopped = format!("A broker held back the requests of {} for {percent} % of the time.", label(member));
        let finding = Finding::new(Cause::GroupThrottled, summary)
            .detail(stopped)
            .details((!limits.is_empty()).then(|| format!("Each broker enforces {}.", join(limits))))
            .detail(format!("The lag is {}.", self.backlog(&partitions)))
            .details(retention_risk(&partitions));
        Some(finding.step("raise the quota; more consumers under the same quota only share it", Command::ListQuotas))
    }

    /// Removes the partitions from `behind` that do not advance although their member keeps up with its other
    /// partitions, and returns the finding about them. Consumers that are no members count as one.
    fn stuck_partitions(&self, behind: &mut Vec<&GroupPartition>) -> Option<Finding> {
        let was_behind =
            |it: &GroupPartition| self.earlier_partitions.get(&id_of(it)).is_some_and(|it| is_old(self.facts, it));
        let mut keeps_up = BTreeMap::new();
        for it in self.current.partitions.iter().filter(|it| self.has_committed(it) == Some(true)) {
            *keeps_up.entry(it.member.as_deref()).or_insert(true) &= !is_old(self.facts, it) && !was_behind(it);
        }
        let is_stuck =
            |it: &GroupPartition| self.stands_still(it) && keeps_up.get(&it.member.as_deref()) == Some(&true);
        let partitions = Vec::from_iter(behind.extract_if(.., |it| is_stuck(it)));
        let first = partitions.first()?;
        let name = self.name;
        let names = join(partitions.iter().map(|it| id_of(it)));
        let member = self.current.members.iter().find(|it| Some(&it.id) == first.member.as_ref());
        let reader = member.map_or("The group".to_owned(), |it| format!("Member {}", label(it)));
        let summary = format!("Group {name} is stuck in {names}, although it keeps up with other partitions.");
        let finding = Finding::new(Cause::PartitionStuck, summary)
            .detail(format!("The lag there is {}.", self.backlog(&partitions)))
            .detail(format!("{reader} has not committed {} in {}.", id_of(first), millis(self.still_ms(first))))
            .detail("It may have paused the partition, or retry one record. More consumers do not help.")
            .details(retention_risk(&partitions));
        Some(self.with_record_steps(finding, first, self.facts.is_stuck_after(self.still_ms(first))))
    }

    /// Returns for how long `partition` has had unconsumed records and no commit, if it had none during the
    /// observation.
    fn still_ms(&self, partition: &GroupPartition) -> u64 {
        partition.idle_ms.min(partition.age_ms).unwrap_or(0).max(self.observed_ms())
    }

    /// The start offset of a share group says nothing about the later records.
    fn stands_still(&self, partition: &GroupPartition) -> bool {
        let limit = self.facts.long_delay().min(self.facts.thresholds.stuck_after);
        self.current.kind != GroupKind::Share
            && self.has_committed(partition) == Some(false)
            && Duration::from_millis(self.still_ms(partition)) >= limit
    }

    /// Returns for how long the group has had unconsumed records in `waiting`, and neither a commit in `own` nor a
    /// change of its members. Returns `None` if that time is too short to call it stuck.
    fn stuck_for<'p>(&self, own: impl Iterator<Item = &'p GroupPartition>, waiting: &[&GroupPartition]) -> Option<u64> {
        let idle_ms = own.filter_map(|it| it.idle_ms).min().unwrap_or(0);
        let age_ms = waiting.iter().filter_map(|it| it.age_ms).max().unwrap_or(0);
        Some(idle_ms.min(age_ms).max(self.observed_ms())).filter(|ms| self.facts.is_stuck_after(*ms))
    }

    fn observed_ms(&self) -> u64 {
        self.earlier.map_or(0, |_| self.facts.observed.as_millis() as u64)
    }

    /// Returns whether the committed offset changed during the observation, or `None` without one.
    fn has_committed(&self, partition: &GroupPartition) -> Option<bool> {
        Some(self.earlier_partitions.get(&id_of(partition))?.committed != partition.committed)
    }

    /// Without an age, the lag must exceed the records that arrive within [`Facts::long_delay`].
    fn is_behind(&self, partition: &GroupPartition) -> bool {
        let Some(earlier) = self.earlier_partitions.get(&id_of(partition)) else { return false };
        let produced = partition.end.zip(earlier.end).map_or(0, |(now, then)| now - then);
        is_old(self.facts, partition)
            && has_backlog(earlier)
            && (partition.age_ms.is_some() || partition.lag > Some(2 * produced))
    }

    fn has_read_all_stable(&self, partition: &GroupPartition) -> bool {
        partition.lag_from.is_some_and(|at| self.facts.stable_positions.contains(&(id_of(partition), at)))
    }

    /// Returns the finding about the partition that keeps the group from reading it.
    fn blocker(&self, own: &GroupPartition) -> Option<Finding> {
        let partition = partitions::find(self.facts, &id_of(own))?;
        if partition.is_offline() {
            return partition.availability();
        }
        // The group may also read uncommitted records, but then it does not wait exactly there.
        let stable_end = partition.state.transactions.first()?.start_offset;
        let is_at_end = own.committed.or(own.lag_from).is_some_and(|at| (stable_end - 1..=stable_end).contains(&at));
        let is_waiting = is_at_end || self.has_read_all_stable(own);
        partition.transactions().into_iter().next().filter(|it| is_waiting && it.severity != Severity::Notice)
    }

    fn blocked(&self, cause: Finding) -> Finding {
        let (name, partitions) = (self.name, count(cause.partition_count, "partition"));
        let effect = match cause.cause {
            Cause::HangingTransaction | Cause::LongTransaction => Finding::new(
                Cause::GroupBlockedByTransaction,
                format!("Group {name} waits for an open transaction in {partitions}."),
            ),
            _ => Finding::new(Cause::GroupBlockedByPartition, format!("Group {name} cannot read {partitions}.")),
        };
        caused_by(effect, cause)
    }

    fn offsets_deleted(&self, partitions: &[&GroupPartition]) -> Option<Finding> {
        let (first, name) = (partitions.first()?, self.name);
        let missed: i64 = partitions.iter().filter_map(|it| Some(it.start? - it.lag_from?)).sum();
        let summary = format!("Group {name} has missed {}, deleted before it committed them.", count(missed, "record"));
        let id = id_of(first);
        let committed = number(first.lag_from?);
        let start = number(first.start?);
        let others = (partitions.len() > 1)
            .then(|| format!("The same applies to {}.", join(partitions[1..].iter().map(|it| id_of(it)))));
        let finding = Finding::new(Cause::OffsetsDeleted, summary)
            .detail(format!(
                "Its offset in {id} is {committed}, but retention or a trim has moved the start to {start}."
            ))
            .detail("A consumer now follows its auto.offset.reset; with latest, it also skips the remaining records.")
            .details(others);
        let stop = if self.current.members.is_empty() { "" } else { "stop the members, and " };
        let action = format!("{stop}continue at the oldest remaining record");
        Some(finding.step(action, Command::Seek(name.to_owned(), id, "earliest".to_owned())))
    }

    /// Every new application is briefly not ready, while its internal topics are created.
    fn not_ready(&self, reason: &str) -> Finding {
        let name = self.name;
        let describe = Command::DescribeGroup(name.to_owned());
        match self.earlier.is_some_and(|it| it.not_ready_reason.is_some()) {
            true => {
                Finding::new(Cause::TopologyNotReady, format!("Streams group {name} is not ready, and runs no task."))
                    .detail(reason)
                    .step("create or correct the topic; the group then starts by itself", describe)
            }
            false => Finding::new(Cause::Rebalancing, format!("Streams group {name} is waiting for its topics."))
                .detail(reason)
                .step("wait a few seconds", describe),
        }
    }

    fn rebalance(&self, waiting: &[&GroupPartition]) -> Finding {
        let (name, state) = (self.name, self.current.state.as_str());
        let waits_for = match state {
            "PreparingRebalance" => "every member to rejoin, which a member does only when it polls",
            "CompletingRebalance" => "the group's leader to send the assignment",
            "Assigning" => "the new assignment to be computed",
            _ => "members to release partitions, which a member does only when it polls",
        };
        let details = [
            format!("In the state {state}, the coordinator waits for {waits_for}."),
            format!("The members are {}.", join(BTreeSet::from_iter(self.current.members.iter().map(label)))),
        ];
        let details =
            details.into_iter().chain((!waiting.is_empty()).then(|| format!("The lag is {}.", self.backlog(waiting))));
        let describe = Command::DescribeGroup(name.to_owned());
        let idle_ms = self.current.partitions.iter().filter_map(|it| it.idle_ms).max().unwrap_or(0);
        let lasted = Duration::from_millis(idle_ms.max(self.observed_ms()));
        match self.earlier.is_some_and(is_rebalancing)
            && lasted >= self.facts.thresholds.stuck_after.min(MAX_REBALANCE_TIME)
        {
            false => Finding::new(Cause::Rebalancing, format!("Group {name} is rebalancing."))
                .details(details)
                .step("wait a few seconds", describe),
            true => {
                let summary =
                    format!("Group {name} is stuck in a rebalance: it has not settled in {}.", duration(lasted));
                Finding::new(Cause::RebalanceStuck, summary)
                    .details(details)
                    .detail("A member that does not respond is removed after its max.poll.interval.ms.")
                    .step("find the member that is blocked or keeps restarting, and fix or stop it", describe)
            }
        }
    }

    /// Like [`backlog`], but says so if the group has further partitions with an unknown lag.
    fn backlog(&self, partitions: &[&GroupPartition]) -> String {
        format!("{}{}", if self.current.error.is_some() { "at least " } else { "" }, backlog(partitions))
    }

    fn no_members(&self, waiting: &[&GroupPartition]) -> Option<Finding> {
        let name = self.name;
        let topics = join(BTreeSet::from_iter(waiting.iter().map(|it| &it.topic)));
        let lag = format!("Its lag is {}.", self.backlog(Some(waiting).filter(|it| !it.is_empty())?));
        let describe = Command::DescribeGroup(name.to_owned());
        let risk = retention_risk(waiting);
        let stuck_ms = self.stuck_for(self.current.partitions.iter(), waiting);
        if stuck_ms.is_none() && risk.is_none() {
            let finding = Finding::new(
                Cause::NoRecentCommit,
                format!("Group {name} has no members at the moment, and lags in {topics}."),
            );
            let reasons =
                "Its consumers may be restarting, or may assign their partitions themselves and commit rarely.";
            return Some(
                finding
                    .detail(lag)
                    .detail(reasons)
                    .step("if they should be running, start them, and watch the lag", describe),
            );
        }
        let finding =
            Finding::new(Cause::NoMembers, format!("Group {name} has no members, so nothing consumes {topics}."))
                .detail(lag)
                .details(risk)
                .step("start its consumers, and watch the lag fall", describe);
        Some(match stuck_ms {
            Some(_) => finding.step(
                "if the group is no longer used, delete it, which loses its offsets",
                Command::DeleteGroup(name.to_owned()),
            ),
            None => finding,
        })
    }

    /// Returns the notice about the members that made no progress, but not yet for long.
    fn silent_members(&self, silent: &[(&GroupMember, Vec<&GroupPartition>)]) -> Option<Finding> {
        let members = match silent {
            [] => return None,
            [(only, _)] => format!("Member {} of group {} has", label(only), self.name),
            _ => format!("{} of group {} have", count(silent.len(), "member"), self.name),
        };
        let partitions = Vec::from_iter(silent.iter().flat_map(|(_, partitions)| partitions).copied());
        let limit = duration(self.facts.thresholds.stuck_after);
        let finding = Finding::new(
            Cause::NoRecentCommit,
            format!("{members} not advanced in the last {}.", duration(self.facts.observed)),
        )
        .detail(format!("The lag in {} is {}.", join(partitions.iter().map(|it| id_of(it))), self.backlog(&partitions)))
        .detail(format!("This is normal for a consumer that commits rarely. It counts as stuck after {limit}."))
        .details(retention_risk(&partitions));
        Some(finding.step("watch the offsets", Command::DescribeGroup(self.name.to_owned())))
    }

    fn stuck_member(&self, member: &GroupMember, partitions: &[&GroupPartition], stuck_ms: u64) -> Finding {
        let name = self.name;
        let id = id_of(partitions[0]);
        let position = (partitions[0].committed.is_none() && partitions[0].not_started > 0).then(|| {
            let latest = number(partitions[0].lag_from.unwrap_or(0));
            format!("It has no offset in {id}. With auto.offset.reset=latest, it began at offset {latest} or later.")
        });
        let (names, observed) = (join(partitions.iter().map(|it| id_of(it))), millis(stuck_ms));
        let summary =
            format!("Member {} of group {name} is stuck: it has not committed {names} in {observed}.", label(member));
        let finding = Finding::new(Cause::MemberStuck, summary)
            .detail(format!("Its lag is {}.", self.backlog(partitions)))
            .detail("It still sends heartbeats, so it keeps its partitions. It may be blocked, or retry one record.")
            .details(position)
            .details(retention_risk(partitions));
        self.with_record_steps(finding, partitions[0], true)
    }

    /// Adds the step that shows the group's next record in `partition`, and with `may_skip` the one that skips it.
    fn with_record_steps(&self, finding: Finding, partition: &GroupPartition, may_skip: bool) -> Finding {
        let id = id_of(partition);
        // Without a commit, a member that has not skipped the older records is at the start of the log.
        let offset = partition.committed.or(partition.start).unwrap_or(0);
        let finding =
            finding.step("read the member's log, and look at its next record", Command::ReadRecord(id.clone(), offset));
        if !may_skip {
            return finding;
        }
        let next = if partition.committed.is_some() { "+1".to_owned() } else { (offset + 1).to_string() };
        finding.step(
            format!("stop the members and skip offset {}, which the group then never processes", number(offset)),
            Command::Seek(self.name.to_owned(), id, next),
        )
    }

    fn unassigned(&self, partitions: &[&GroupPartition]) -> Finding {
        let (name, names) = (self.name, join(partitions.iter().map(|it| id_of(it))));
        let topic = &partitions[0].topic;
        let offsets = if partitions[0].committed.is_some() { "offsets there" } else { "offsets in that topic" };
        let finding = Finding::new(
            Cause::UnassignedPartitions,
            format!("No member of group {name} reads {names}, although it has {offsets}."),
        )
        .detail(format!("The lag there is {}.", backlog(partitions)))
        .step("check the subscriptions of the members", Command::DescribeGroup(name.to_owned()));
        match self.stuck_for(self.current.partitions.iter().filter(|it| it.topic == *topic), partitions) {
            Some(_) => finding.step(
                format!("if the group no longer reads {topic}, delete these offsets, which loses its position there"),
                Command::DeleteGroupOffsets(name.to_owned(), topic.clone()),
            ),
            None => finding,
        }
    }

    /// Returns by how much `value` has risen in `partitions` during the observation.
    fn change<'p>(
        &self,
        partitions: impl IntoIterator<Item = &'p GroupPartition>,
        value: fn(&GroupPartition) -> Option<i64>,
    ) -> i64 {
        let change = |it| Some(value(it)? - value(self.earlier_partitions.get(&id_of(it))?)?);
        partitions.into_iter().filter_map(change).sum()
    }

    /// Returns true if records arrive in `partitions` faster than the group has consumed them between its commits. An
    /// observation that contains two commits shows a falling lag even then.
    fn is_outpaced(&self, partitions: &[&GroupPartition]) -> bool {
        let observed_ms = self.observed_ms() as f64;
        let consumed = partitions.iter().filter_map(|it| {
            let earlier = self.earlier_partitions.get(&id_of(it))?;
            let records = (it.end? - earlier.end?) - (it.lag? - earlier.lag?);
            let extra_ms = earlier.idle_ms.zip(it.idle_ms).map_or(0.0, |(then, now)| then as f64 - now as f64);
            Some(records as f64 * observed_ms / (observed_ms + extra_ms).max(1.0))
        });
        consumed.sum::<f64>() < self.change(partitions.iter().copied(), |it| it.end) as f64
    }

    /// Returns the coordinator's trend, which covers a longer time, or else the one of the observation.
    ///
    /// A lag counts as rising only if it rose during the observation, because the coordinator's trend may stem from an
    /// earlier burst. Commits come in steps, so without that trend it must have risen by half of the new records. For
    /// the same reasons, a lag that rose during the observation never counts as falling.
    fn trend(&self, partitions: &[&GroupPartition]) -> LagTrend {
        let change = |value| self.change(partitions.iter().copied(), value);
        let growth = change(|it| it.lag);
        let is_outpaced = self.is_outpaced(partitions);
        let records_per_s = growth.abs() as f64 / self.facts.observed.as_secs_f64();
        match self.current.trend {
            Some(rising @ LagTrend::Rising { .. }) if growth > 0 || is_outpaced => rising,
            Some(falling @ LagTrend::Falling { .. }) if growth <= 0 => falling,
            Some(LagTrend::Steady) => LagTrend::Steady,
            _ if growth < 0 && !is_outpaced => LagTrend::falling(
                records_per_s,
                partitions.iter().filter_map(|it| it.lag).sum(),
                self.current.not_started,
            ),
            _ if growth > 0 && growth > change(|it| it.end) / 2 => LagTrend::Rising { records_per_s },
            _ => LagTrend::Steady,
        }
    }

    /// `has_findings` is true if other findings cover the group's other partitions.
    fn lag(&self, partitions: &[&GroupPartition], has_findings: bool) -> Option<Finding> {
        let (name, worst) = (self.name, partitions.iter().max_by_key(|it| it.lag)?);
        let rate = |records_per_s: f64| format!("{} per second", count(records_per_s.ceil() as u64, "record"));
        let describe = Command::DescribeGroup(name.to_owned());
        let trend = match self.trend(partitions) {
            // The lag falls in these partitions, but rises by more in others.
            LagTrend::Falling { .. } if self.change(&self.current.partitions, |it| it.lag) > 0 => {
                if has_findings {
                    return None;
                }
                LagTrend::Steady
            }
            trend => trend,
        };
        let still = Vec::from_iter(partitions.iter().filter(|it| self.stands_still(it)).map(|it| id_of(it)));
        let still = (!still.is_empty()).then(|| {
            let names = join(still);
            format!("It does not advance in {names}. A member may be stuck there, or busy with another partition.")
        });
        let hidden = "A quota may throttle the group. Seeing that needs Describe on the cluster.";
        let finding = match trend {
            LagTrend::Rising { records_per_s } => Finding::new(
                Cause::LagRising,
                format!("Group {name} is falling behind: its lag rises by {}.", rate(records_per_s)),
            ),
            LagTrend::Falling { records_per_s, caught_up_in_ms } => {
                let rate = rate(records_per_s);
                let forecast = caught_up_in_ms.map(|ms| format!(", and is gone in {}", about(ms as f64 / 1e3)));
                Finding::new(
                    Cause::LagFalling,
                    format!("Group {name} is catching up: its lag falls by {rate}{}.", forecast.unwrap_or_default()),
                )
            }
            LagTrend::Steady => {
                Finding::new(Cause::LagSteady, format!("Group {name} is behind, and is not catching up."))
            }
        };
        let finding = finding
            .detail(format!("The lag is {}.", self.backlog(partitions)))
            .details(
                (partitions.len() > 1)
                    .then(|| format!("The largest part is in {}: {}.", id_of(worst), backlog(&[*worst]))),
            )
            .details(still)
            .details(self.facts.are_throttles_hidden.then(|| hidden.to_owned()))
            .details(retention_risk(partitions));
        let (members, total) = (self.current.members.len(), self.current.partitions.len());
        Some(match finding.cause {
            Cause::LagFalling => finding.step("wait, and watch the lag", describe),
            _ if members < total || self.current.kind == GroupKind::Share => finding.step(
                format!(
                    "add consumers or make them faster; the group has {} for {}",
                    count(members, "member"),
                    count(total, "partition")
                ),
                describe,
            ),
            _ => {
                finding.step("make the consumers faster; more members would be idle without more partitions", describe)
            }
        })
    }

    fn idle_members(&self) -> Option<Finding> {
        let (name, members, partitions) = (self.name, &self.current.members, &self.current.partitions);
        let idle: Vec<_> = members
            .iter()
            .filter(|it| it.standby_tasks.is_empty() && it.assignment.values().all(Vec::is_empty))
            .collect();
        let assigned: Vec<_> = partitions.iter().filter(|it| it.member.is_some()).collect();
        let topic = &assigned.first().filter(|_| !idle.is_empty())?.topic;
        let sizes = format!("{} for {}", count(members.len(), "member"), count(assigned.len(), "partition"));
        let finding = Finding::new(
            Cause::IdleMembers,
            format!("Group {name} has {sizes}, so {} idle.", count_is(idle.len(), "member")),
        )
        .detail(format!("Only one member reads each partition. Idle: {}.", join(idle.iter().map(|it| label(it)))))
        .step(format!("keep {} as a standby, or stop {0}", agree(idle.len(), "it", "them")), None);
        Some(match assigned.len() < members.len() {
            true => finding.step(
                "add partitions, which changes the partition of each key",
                Command::SetPartitions(topic.clone(), members.len()),
            ),
            false => finding.detail("The assignor spreads each topic separately; another one would use all members."),
        })
    }
}

/// Returns the sentence about a group without problems.
pub(super) fn describe_healthy(group: &GroupDescription) -> String {
    let (name, members) = (&group.name, count(group.members.len(), "member"));
    let waiting: Vec<_> = group.partitions.iter().filter(|it| has_backlog(it)).collect();
    match () {
        () if group.partitions.iter().all(|it| it.lag.is_none()) => {
            format!("Group {name} has {members} and no committed offsets.")
        }
        () if waiting.is_empty() => {
            format!("Group {name} is healthy: it has {members} and no lag{}.", not_started(group.not_started))
        }
        () => format!("Group {name} is healthy: it has {members} and a lag of {}.", backlog(&waiting)),
    }
}
