//! Builds the status of a mirror, and logs its changes (M24).
//!
//! Invariant: a lag or a number of stranded offsets is reported as zero only on the evidence of a recent response of
//! the source (M27).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::configs::effective::TopicConfigResolver;
use engine_metadata::configs::topic_configs::is_read_only;
use engine_metadata::mirrors::{MirroredTopic, Phase, StopReason};
use engine_runtime::io::{Instant, YieldBudget};
use engine_runtime::memory::Loan;
use engine_storage::log::PartitionId;
use engine_storage::shard::message::MirrorProgress;
use wire::protocol::Uuid;

use super::barrier::ends_of;
use super::offsets::Waiting;
use super::survey::has_deleted_records;
use super::{Listed, Runner, copied_partitions};
use crate::mirror::Snapshot;
use crate::mirror::api::{MAX_LISTED, MirrorStatus, PartitionStatus, State, TopicStatus};
use crate::mirror::progress::{Backlogs, STALLED, partitions_of};

/// The age up to which a response of the source counts as recent. It covers three rounds.
const RECENT: Duration = Duration::from_secs(16);
/// How long a problem must last before it is logged.
const LOG_DELAY: Duration = Duration::from_secs(10);
/// The memory that the rounds and the status need for one partition, and for one topic besides its name, in bytes.
const PARTITION_BYTES: usize = 900;
const TOPIC_BYTES: usize = 300;
/// The problem of a partition that has failed over without its oldest records. A promotion waits for them instead.
const TRIMMED: &str = "this cluster has deleted old records that the source still has; if you need them, save them \
                       there before `attach` or `resync`";

/// The memory of earlier statuses.
pub(super) struct Reporter {
    /// When each partition last had all records of the source, as far as any leader has reported it.
    caught_up_at: BTreeMap<PartitionId, Instant>,
    backlogs: Backlogs,
    /// When each current problem first appeared, and whether it has been logged.
    problems: BTreeMap<String, (Instant, bool)>,
    /// The last status.
    previous: MirrorStatus,
    /// Since when the local coordinators have refused the offsets.
    store_failing_since: Option<Instant>,
    memory: Loan,
}

impl Reporter {
    pub(super) fn new(runner: &Runner) -> Reporter {
        Reporter {
            caught_up_at: BTreeMap::new(),
            backlogs: Backlogs::default(),
            problems: BTreeMap::new(),
            previous: MirrorStatus::default(),
            store_failing_since: None,
            memory: runner.mirroring.memory.empty_loan(),
        }
    }

    /// Returns `None` if the runner has ended.
    pub(super) async fn report(
        &mut self,
        runner: &Runner,
        image: &MetadataImage,
        progress: &BTreeMap<PartitionId, MirrorProgress>,
        waiting: Waiting,
    ) -> Option<Snapshot> {
        let io = runner.mirroring.io();
        let mirror = runner.mirror(image)?;
        let mut status = MirrorStatus {
            name: runner.name.clone(),
            source_cluster_id: mirror.source_cluster_id.clone(),
            settings: mirror.settings.clone(),
            excluded_topics: image.mirrors.exclude_pattern(&runner.name).to_owned(),
            lag_offsets: Some(0),
            ..MirrorStatus::default()
        };
        let configs = TopicConfigResolver::new(image.broker_values(&runner.mirroring.core.config().settings));
        let yield_budget = YieldBudget::new(io);
        let mut topics = Vec::new();
        let mut uncounted = Listed::default();
        self.caught_up_at.retain(|id, _| image.topics.contains_key(&id.topic_id));
        self.backlogs.begin_status(mirror.settings.rate);
        for (topic_id, mirrored) in image.mirrors.topics_of(&runner.name) {
            let topic = &image.topics[&topic_id];
            let mut partitions = Vec::new();
            for id in partitions_of(image, topic_id).filter(|id| image.mirrors.seal(*id).is_some()) {
                yield_budget.spend(1).await;
                let (mut partition, is_recent) = self.partition(runner, image, (id, mirrored), progress.get(&id));
                let is_copying =
                    !mirror.settings.is_paused && matches!(partition.state, State::Mirroring | State::Promoting);
                let position_version = image.mirrors.position(id).version;
                if is_copying && self.backlogs.observe(id, io.coarse_now(), &partition, position_version) {
                    partition.problem.get_or_insert_with(|| STALLED.to_owned());
                }
                add_partition(&mut status, &topic.name, &partition, is_recent);
                partitions.push(partition);
            }
            partitions.extend(missing_partitions(runner, image, (topic_id, mirrored)));
            add_source_only_records(runner, image, (topic_id, mirrored), &partitions, &mut status, &mut uncounted);
            topics.push(TopicStatus {
                name: topic.name.clone(),
                ignored_because: None,
                is_read_only: is_read_only(&topic.configs),
                is_compacted: configs.resolve(&topic.configs).compact,
                partitions,
            });
        }
        status.topics = topics.len();
        let counts = status.partitions;
        status.is_finished = mirror.is_final && counts.mirroring + counts.promoting + counts.stopped == 0;
        let owned = BTreeSet::from_iter(topics.iter().map(|topic| topic.name.clone()));
        let findings = runner.findings.borrow();
        let ignored = findings.ignored_topics.iter().filter(|(name, _)| !owned.contains(*name));
        topics.extend(ignored.map(|(name, reason)| TopicStatus {
            name: name.clone(),
            ignored_because: Some(reason.to_string()),
            is_read_only: image.topic(name).is_some_and(|topic| is_read_only(&topic.configs)),
            is_compacted: false,
            partitions: Vec::new(),
        }));
        drop(findings);
        status.ignored_topics = topics.len() - status.topics;
        if mirror.is_final {
            topics[status.topics..].iter().for_each(|topic| uncounted.add(|| topic.name.clone()));
        }
        Listed { count: status.uncounted, names: status.some_uncounted } = uncounted;
        topics.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        self.add_rounds(runner, image, &mut status, waiting);
        if status.is_finished {
            status.problems.clear();
        }
        add_partition_problems(&mut status, &topics);
        status.problems.truncate(MAX_LISTED);
        self.log(io.now(), &status);
        let bytes = |topic: &TopicStatus| TOPIC_BYTES + 4 * topic.name.len() + topic.partitions.len() * PARTITION_BYTES;
        self.memory.force_resize(topics.iter().map(bytes).sum());
        Some(Snapshot { metadata_offset: image.offset, status, topics })
    }

    /// Also returns whether the source's end is known from a recent response.
    fn partition(
        &mut self,
        runner: &Runner,
        image: &MetadataImage,
        (id, topic): (PartitionId, &MirroredTopic),
        progress: Option<&MirrorProgress>,
    ) -> (PartitionStatus, bool) {
        let io = runner.mirroring.io();
        let now = io.coarse_now();
        let position = image.mirrors.position(id);
        let cut = image.mirrors.seal(id).flatten().and_then(|seal| seal.cut);
        let state = match topic.phase {
            _ if cut.is_some() => State::Writable,
            Phase::Sealed { .. } => State::Sealing,
            _ if position.stop.is_some() => State::Stopped,
            Phase::Promoting { .. } => State::Promoting,
            Phase::Mirroring => State::Mirroring,
        };
        let of_round = runner.findings.borrow().source_ends.get(&id).copied();
        let by_leader = progress.and_then(|it| it.behind_ms).map(|ms| Instant(now.0.saturating_sub(ms * 1_000_000)));
        // Under a steady backlog, the leader never reaches the source's end, but it passes that of earlier rounds.
        let has_passed = |(end, _): &(i64, Instant)| progress.is_some_and(|it| it.committed_end >= *end);
        let by_round = of_round.filter(|it| state != State::Stopped && has_passed(it)).map(|(_, at)| at);
        let caught_up_at = by_leader.max(by_round).max(self.caught_up_at.get(&id).copied());
        self.caught_up_at.extend(caught_up_at.map(|at| (id, at)));
        let since_creation_ms = || (io.wall_clock_ms() - topic.since_ms.max(position.complete_ms)).max(1) as u64;
        let lag_ms = caught_up_at.map_or_else(since_creation_ms, |at| now.since(at).as_millis() as u64);
        let is_recent = of_round.map(|(_, at)| at).max(by_leader).is_some_and(|at| now.since(at) < RECENT);
        let is_source_end_stale = match topic.phase.is_sealed() {
            true => !of_round.is_some_and(|(_, at)| is_current(runner, topic, at)),
            false => !is_recent,
        };
        let source_start = runner.findings.borrow().source_starts.get(&id).copied();
        let copied_start = progress.zip(cut).map(|(it, cut)| it.start.min(cut.offset));
        let is_trimmed = matches!(topic.phase, Phase::Sealed { is_failover: true, .. })
            && copied_start.zip(source_start).is_some_and(|(own, source)| has_deleted_records(image, id, own, source));
        let partition = PartitionStatus {
            partition: id.partition,
            state,
            end: progress.map(|it| it.committed_end),
            source_end: progress.and_then(|it| it.source_end).max(of_round.map(|(end, _)| end)),
            is_source_end_stale,
            is_missing: false,
            lag_ms: (!topic.phase.is_sealed()).then_some(lag_ms),
            open_transactions: cut
                .map(|it| it.aborted_transactions)
                .or(progress.map(|it| it.open_transactions))
                .unwrap_or(0),
            skipped_offsets: position.skipped_offsets,
            cut: cut.map(|cut| cut.offset),
            stop: position.stop.clone().filter(|_| state == State::Stopped),
            problem: match progress {
                _ if is_trimmed => Some(TRIMMED.to_owned()),
                _ if matches!(state, State::Stopped | State::Writable) => None,
                Some(progress) => progress.problem.clone(),
                None => image
                    .partition(id.topic_id, id.partition)
                    .filter(|state| state.leader < 0)
                    .map(|_| "the partition has no local leader".to_owned()),
            },
        };
        (partition, is_recent)
    }

    fn add_rounds(&mut self, runner: &Runner, image: &MetadataImage, status: &mut MirrorStatus, waiting: Waiting) {
        let now = runner.mirroring.io().now();
        let findings = runner.findings.borrow();
        let age_ms = |at: Option<Instant>| now.since(at.unwrap_or(runner.started_at)).as_millis() as u64;
        status.source_silent_ms = age_ms(findings.responded_at);
        status.round = findings.round;
        // The rounds of earlier runners are unknown, so only the mirror's own age is an upper limit.
        let wall_clock_ms = runner.mirroring.io().wall_clock_ms();
        let mirror_age_ms = runner.mirror(image).map_or(0, |it| (wall_clock_ms - it.created_ms).max(0) as u64);
        status.offsets_age_ms =
            findings.completed.as_ref().map_or(mirror_age_ms.max(age_ms(None)), |it| age_ms(Some(it.began)));
        if let Some(completed) = findings.completed.clone() {
            status.completed_round = completed.round;
            status.groups = completed.groups;
            status.groups_in_use = completed.groups_in_use;
            status.some_groups_in_use = completed.some_groups_in_use;
        }
        Listed { count: status.fences, names: status.some_fences } = findings.fences.clone();
        Listed { count: status.local_acls, names: status.some_local_acls } = findings.local_acls.clone();
        Listed { count: status.share_groups, names: status.some_share_groups } = findings.share_groups.clone();
        status.obstacle.clone_from(&findings.obstacle);
        status.is_source_damaged = findings.is_source_damaged;
        status.problems.clone_from(&findings.problems);
        status.promotion_wait = (status.partitions.promoting > 0)
            .then(|| findings.promotion_wait.clone().unwrap_or_else(|| "the next round".to_owned()));
        // The source may have topics that no round has seen.
        let is_silent = findings.responded_at.is_none_or(|at| now.since(at) >= RECENT);
        if status.is_finished {
            status.lag_offsets = None;
        } else if is_silent || status.topics == 0 && !status.problems.is_empty() {
            status.lag_offsets = None;
            let blind_ms = if is_silent { status.source_silent_ms } else { age_ms(None) };
            status.lag_ms = status.lag_ms.max(Some(blind_ms.max(1)));
        } else {
            status.lag_ms.get_or_insert(0);
        }
        self.store_failing_since.take_if(|_| status.completed_round != self.previous.completed_round);
        match waiting {
            Waiting::Nothing => {}
            Waiting::Partitions(ids) => {
                let name = |id: &PartitionId| format!("{}-{}", image.topics[&id.topic_id].name, id.partition);
                status.blocking = ids.len();
                status.some_blocking = ids.iter().take(MAX_LISTED).map(name).collect();
            }
            // A new coordinator takes a moment to load.
            Waiting::Store(problem) => {
                let since = *self.store_failing_since.get_or_insert(now);
                status.problems.extend((now.since(since) >= LOG_DELAY).then_some(problem));
            }
        }
    }

    /// Logs each problem once, when it has lasted, and each change of the partitions' states.
    fn log(&mut self, now: Instant, status: &MirrorStatus) {
        let mirror = &*status.name;
        let had_logged = self.problems.values().any(|(_, is_logged)| *is_logged);
        self.problems.retain(|problem, _| status.problems.contains(problem));
        for problem in &status.problems {
            let (since, is_logged) = self.problems.entry(problem.clone()).or_insert((now, false));
            if now.since(*since) >= LOG_DELAY && !std::mem::replace(is_logged, true) {
                tracing::warn!(mirror, "the mirror has a problem: {problem}");
            }
        }
        if had_logged && status.problems.is_empty() && !status.is_finished {
            tracing::info!(mirror, "the mirror works again");
        }
        let previous = std::mem::replace(&mut self.previous, status.clone());
        for (topic, index, stop) in status.some_stopped.iter().filter(|it| !previous.some_stopped.contains(it)) {
            tracing::error!(
                mirror,
                partition = format!("{topic}-{index}"),
                "a mirrored partition has stopped, because {}. It stays readable. Keep its records with `corelog \
                 mirror failover`, or copy the topic again with `corelog mirror resync`",
                stop.detail
            );
        }
        // The first status of a runner has nothing to compare with.
        if !previous.name.is_empty() && status.skipped_offsets > previous.skipped_offsets {
            tracing::warn!(
                mirror,
                offsets = status.skipped_offsets - previous.skipped_offsets,
                "the source has deleted records before the mirror copied them; raise its retention or the mirror's --rate"
            );
        }
        if !previous.name.is_empty() && status.partitions.writable > previous.partitions.writable {
            tracing::info!(mirror, partitions = status.partitions.writable, "mirrored partitions are writable now");
        }
    }
}

/// Returns true if the source's answer to a request at `asked_at` is its last word: no later round has failed, and the
/// topic has not been sealed since.
fn is_current(runner: &Runner, topic: &MirroredTopic, asked_at: Instant) -> bool {
    if planted!(MirrorReportsStaleEnd) {
        return true;
    }
    let io = runner.mirroring.io();
    let age = io.coarse_now().since(asked_at);
    let is_after_sealing = match topic.phase {
        Phase::Sealed { at_ms, .. } => io.wall_clock_ms() - age.as_millis() as i64 >= at_ms,
        _ => true,
    };
    is_after_sealing && age < RECENT && asked_at >= runner.findings.borrow().ended_round_began
}

/// Returns the partitions that only the source has, as far as a round has read their ends.
fn missing_partitions(
    runner: &Runner,
    image: &MetadataImage,
    (topic_id, topic): (Uuid, &MirroredTopic),
) -> Vec<PartitionStatus> {
    let findings = runner.findings.borrow();
    let copies = copied_partitions(image, topic_id);
    let is_sealed = topic.phase.is_sealed();
    let describe = |(id, (end, at)): (&PartitionId, &(i64, Instant))| PartitionStatus {
        partition: id.partition,
        state: match topic.phase {
            Phase::Mirroring => State::Mirroring,
            Phase::Promoting { .. } => State::Promoting,
            Phase::Sealed { .. } => State::Writable,
        },
        end: Some(0),
        source_end: Some(*end),
        is_source_end_stale: !is_current(runner, topic, *at),
        is_missing: true,
        lag_ms: None,
        open_transactions: 0,
        skipped_offsets: 0,
        cut: is_sealed.then_some(0),
        stop: None,
        problem: None,
    };
    ends_of(&findings.source_ends, topic_id).filter(|(id, _)| id.partition as usize >= copies).map(describe).collect()
}

/// Accounts for the records that a topic has only on the source: those beyond its cuts, or in partitions without a
/// copy.
fn add_source_only_records(
    runner: &Runner,
    image: &MetadataImage,
    (topic_id, topic): (Uuid, &MirroredTopic),
    partitions: &[PartitionStatus],
    status: &mut MirrorStatus,
    uncounted: &mut Listed,
) {
    let findings = runner.findings.borrow();
    let on_source = findings.source_partitions.get(&topic_id).copied();
    if !topic.phase.is_sealed() {
        status.lag_offsets.take_if(|_| on_source > Some(copied_partitions(image, topic_id)));
        return;
    }
    let name = &image.topics[&topic_id].name;
    if on_source == Some(0) && findings.responded_at.is_some_and(|at| is_current(runner, topic, at)) {
        return;
    }
    if on_source > Some(partitions.len()) {
        uncounted.add(|| name.clone());
    }
    for it in partitions {
        let stranded = it.source_end.zip(it.cut).map(|(end, cut)| end.saturating_sub(cut).max(0) as u64);
        status.stranded_offsets = status.stranded_offsets.saturating_add(stranded.unwrap_or(0));
        // After a divergence, the source also has other records below the cut.
        let stop = &image.mirrors.position(PartitionId { topic_id, partition: it.partition }).stop;
        let has_diverged = stop.as_ref().is_some_and(|stop| stop.reason == StopReason::Diverged);
        if stranded.is_none() || it.is_source_end_stale || has_diverged || findings.diverged.contains(&topic_id) {
            uncounted.add(|| format!("{name}-{}", it.partition));
        }
    }
}

fn add_partition(status: &mut MirrorStatus, topic: &str, partition: &PartitionStatus, is_recent: bool) {
    let counts = &mut status.partitions;
    *match partition.state {
        State::Writable => &mut counts.writable,
        State::Mirroring => &mut counts.mirroring,
        State::Promoting => &mut counts.promoting,
        State::Sealing => &mut counts.sealing,
        State::Stopped => &mut counts.stopped,
    } += 1;
    let beyond = |local: Option<i64>| Some(partition.source_end?.saturating_sub(local?).max(0) as u64);
    status.skipped_offsets = status.skipped_offsets.saturating_add(partition.skipped_offsets);
    if partition.lag_ms.is_some() {
        let lag = beyond(partition.end).filter(|_| is_recent && partition.state != State::Stopped);
        status.lag_offsets = status.lag_offsets.zip(lag).map(|(sum, lag)| sum.saturating_add(lag));
        status.lag_ms = status.lag_ms.max(partition.lag_ms);
    }
    if let Some(stop) = partition.stop.clone().filter(|_| status.some_stopped.len() < MAX_LISTED) {
        status.some_stopped.push((topic.to_owned(), partition.partition, stop));
    }
}

/// Adds each problem of the partitions once, unless the round has reported the same.
fn add_partition_problems(status: &mut MirrorStatus, topics: &[TopicStatus]) {
    let mut first: BTreeMap<&str, (&str, i32, bool)> = BTreeMap::new();
    for topic in topics {
        for (index, problem) in topic.partitions.iter().filter_map(|it| Some((it.partition, it.problem.as_deref()?))) {
            first.entry(problem).and_modify(|entry| entry.2 = true).or_insert((&topic.name, index, false));
        }
    }
    for (problem, (topic, index, has_others)) in first.into_iter().take(MAX_LISTED) {
        if !status.problems.iter().any(|known| known.contains(problem)) {
            status.problems.push(format!("{topic}-{index}{}: {problem}", if has_others { " and others" } else { "" }));
        }
    }
}
