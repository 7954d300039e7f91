//! The `corelog mirror status` command, and the descriptions that the other subcommands share with it.
//!
//! Invariant: a lag that is not known from a recent response of the source is printed as unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::mirror::api::{MirrorSettings, MirrorStatus, PartitionCounts, PartitionStatus, State, TopicStatus};
use serde::Serialize;

use super::{is_copy, some_of};
use crate::cli::args::ClientArgs;
use crate::cli::outcome::{Outcome, health, with_period};
use crate::cli::output::{count, duration, number, or_dash, size, table};

/// The age up to which a response of the source counts as recent, in milliseconds. It covers three rounds.
const RECENT_MS: u64 = 16_000;
const UNKNOWN: &str = "unknown";

/// One mirror in the output.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: MirrorStatus,
    /// `None` in the overview of all mirrors.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic_details: Option<Vec<TopicStatus>>,
}

/// Prints one mirror, or all. Returns the exit status 3 unless each is known to be complete or working.
pub(super) fn show(client: &ClientArgs, name: Option<&str>, lists_partitions: bool) -> Outcome {
    let admin = client.connect()?;
    let detailed = |name: &str| {
        admin.mirror_with_topics(name).map(|(status, topics)| Report { status, topic_details: Some(topics) })
    };
    let reports: Vec<Report> = match name {
        Some(name) => vec![detailed(name)?],
        None if lists_partitions => admin.mirrors()?.iter().map(|it| detailed(&it.name)).collect::<Result<_, _>>()?,
        None => admin.mirrors()?.into_iter().map(|status| Report { status, topic_details: None }).collect(),
    };
    let details = |report: &Report| render_details(report, lists_partitions);
    match name {
        Some(_) => client.print(&reports[0], details),
        None => client.print(&reports, |reports| match () {
            () if reports.is_empty() => "There are no mirrors. Create one with `corelog mirror create`.".to_owned(),
            () if lists_partitions => Vec::from_iter(reports.iter().map(details)).join("\n\n"),
            () => render_overview(reports),
        }),
    }
    let is_clear = |it: &MirrorStatus| {
        it.problems.is_empty() && it.partitions.stopped == 0 && it.stranded_offsets == 0 && it.uncounted == 0
    };
    health(reports.iter().all(|it| is_clear(&it.status)))
}

pub(super) fn total(PartitionCounts { writable, mirroring, promoting, sealing, stopped }: PartitionCounts) -> usize {
    writable + mirroring + promoting + sealing + stopped
}

/// Formats an age in milliseconds, without fractions of a second.
pub(super) fn age(ms: u64) -> String {
    duration(Duration::from_secs(ms / 1_000))
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Writable => "writable",
        State::Mirroring => "mirroring",
        State::Promoting => "promoting",
        State::Sealing => "sealing",
        State::Stopped => "stopped",
    }
}

/// Returns the state of the topic's most notable partition.
pub(super) fn topic_state(topic: &TopicStatus) -> &'static str {
    topic.partitions.iter().map(|partition| partition.state).max().map_or("ignored", state_name)
}

fn mirror_state(status: &MirrorStatus) -> String {
    let counts = status.partitions;
    let state = match () {
        () if counts.sealing > 0 => "sealing",
        () if status.is_finished => "finished",
        () if status.settings.is_paused => "paused",
        () if counts.promoting > 0 => "promoting",
        () if !status.problems.is_empty() => "failing",
        () => "mirroring",
    };
    match counts.stopped {
        0 => state.to_owned(),
        stopped => format!("{state}, {} stopped", count(stopped, "partition")),
    }
}

/// Returns the offsets that the source had beyond the partition's cut or end, when the source last responded.
pub(super) fn last_known_lag(partition: &PartitionStatus) -> Option<u64> {
    Some(partition.source_end?.saturating_sub(partition.cut.or(partition.end)?).max(0) as u64)
}

/// Returns the lag of a partition that copies, if the source has reported its end recently.
fn current_lag(status: &MirrorStatus, partition: &PartitionStatus) -> Option<u64> {
    let lag = last_known_lag(partition).filter(|_| partition.state != State::Stopped)?;
    let is_current = status.lag_offsets.is_some()
        || status.source_silent_ms < RECENT_MS && (lag > 0 || partition.lag_ms.is_some_and(|ms| ms < RECENT_MS));
    is_current.then_some(lag)
}

pub(super) fn or_unknown(value: Option<u64>) -> String {
    value.map_or(UNKNOWN.to_owned(), number)
}

/// Returns the cells LAG and BEHIND for some partitions. Both are `-` if none of them copies any more.
pub(super) fn lag_cells(status: &MirrorStatus, partitions: &[PartitionStatus]) -> [String; 2] {
    let copying = || partitions.iter().filter(|partition| partition.lag_ms.is_some());
    match copying().filter_map(|partition| partition.lag_ms).max() {
        Some(ms) => [or_unknown(copying().map(|partition| current_lag(status, partition)).sum()), age(ms)],
        None => ["-".to_owned(), "-".to_owned()],
    }
}

/// Returns the cells LAG and BEHIND for a whole mirror.
fn mirror_lag_cells(status: &MirrorStatus) -> [String; 2] {
    match status.lag_ms {
        _ if status.is_finished => ["-".to_owned(), "-".to_owned()],
        Some(ms) if status.lag_offsets.is_some() || ms >= 1_000 => [or_unknown(status.lag_offsets), age(ms)],
        _ => [or_unknown(status.lag_offsets), UNKNOWN.to_owned()],
    }
}

fn render_overview(reports: &[Report]) -> String {
    let row = |Report { status, .. }: &Report| {
        let [lag, behind] = mirror_lag_cells(status);
        [
            status.name.clone(),
            mirror_state(status),
            number(status.topics),
            number(total(status.partitions)),
            lag,
            behind,
            or_dash(status.settings.groups.as_ref().map(|_| number(status.groups))),
            status.source_cluster_id.clone(),
        ]
    };
    let head = ["MIRROR", "STATE", "TOPICS", "PARTITIONS", "LAG", "BEHIND", "GROUPS", "SOURCE"];
    let mut parts = vec![table(head, reports.iter().map(row))];
    for Report { status, .. } in reports {
        let notes = Vec::from_iter(notes(status).into_iter().chain(describe_ignored(status)));
        parts.extend((!notes.is_empty()).then(|| format!("{}:\n  {}", status.name, notes.join("\n  "))));
    }
    parts.join("\n\n")
}

fn render_details(Report { status, topic_details }: &Report, lists_partitions: bool) -> String {
    let mut summary = vec![
        format!(
            "{}  {}  {}, {}  source {}",
            status.name,
            mirror_state(status),
            count(status.topics, "topic"),
            count(total(status.partitions), "partition"),
            status.source_cluster_id
        ),
        describe_settings(&status.settings, &status.excluded_topics),
    ];
    if !status.is_finished {
        let [_, behind] = mirror_lag_cells(status);
        let lag = status.lag_offsets.map_or(UNKNOWN.to_owned(), |lag| count(lag, "offset"));
        summary.push(format!("Lag: {lag}. Behind the source: {behind}."));
    }
    if status.settings.groups.is_some() {
        summary.push(match status.completed_round {
            (0, 0) => "Group offsets: waiting for a complete copy.".to_owned(),
            _ => format!("Group offsets: {}, as of {} ago.", count(status.groups, "group"), age(status.offsets_age_ms)),
        });
    }
    let topics = topic_details.as_deref().unwrap_or_default();
    let own = Vec::from_iter(topics.iter().filter(|topic| topic.ignored_because.is_none()));
    let mut parts = vec![summary.join("\n")];
    if !own.is_empty() {
        parts.push(if lists_partitions { partition_table(status, &own) } else { topic_table(status, &own) });
    }
    let mut notes = notes(status);
    notes.extend(list_ignored(&status.name, topics));
    if status.is_finished && !own.iter().any(|topic| is_copy(topic)) && status.partitions.sealing == 0 {
        notes.push(format!("Once all groups have moved, run `corelog mirror delete {}`.", status.name));
    }
    parts.extend((!notes.is_empty()).then(|| notes.join("\n")));
    parts.join("\n\n")
}

fn topic_table(status: &MirrorStatus, topics: &[&TopicStatus]) -> String {
    let row = |topic: &&TopicStatus| {
        let [lag, behind] = lag_cells(status, &topic.partitions);
        [topic.name.clone(), number(topic.partitions.len()), topic_state(topic).to_owned(), lag, behind]
    };
    table(["TOPIC", "PARTITIONS", "STATE", "LAG", "BEHIND"], topics.iter().map(row))
}

fn partition_table(status: &MirrorStatus, topics: &[&TopicStatus]) -> String {
    let row = |topic: &TopicStatus, it: &PartitionStatus| {
        let [lag, behind] = lag_cells(status, std::slice::from_ref(it));
        let offset = |offset: Option<i64>| offset.map_or(UNKNOWN.to_owned(), number);
        let skipped = (it.skipped_offsets > 0).then(|| count(it.skipped_offsets, "skipped offset"));
        let stop = it.stop.as_ref().map(|stop| stop.detail.clone());
        let missing = it.is_missing.then(|| "only the source has this partition".to_owned());
        let stale_end = it.source_end.filter(|_| it.is_source_end_stale);
        let last_known = stale_end.map(|end| format!("the source's last known end is {}", number(end)));
        [
            format!("{}-{}", topic.name, it.partition),
            state_name(it.state).to_owned(),
            offset(it.end),
            offset(it.source_end.filter(|_| !it.is_source_end_stale)),
            lag,
            behind,
            or_dash(it.cut.map(number)),
            Vec::from_iter([missing, stop, it.problem.clone(), skipped, last_known].into_iter().flatten()).join("; "),
        ]
    };
    let rows = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |partition| row(topic, partition)));
    table(["PARTITION", "STATE", "END", "SOURCE END", "LAG", "BEHIND", "CUT", "NOTE"], rows)
}

/// Returns the sentences about everything that needs an operator's attention, except the ignored topics.
fn notes(status: &MirrorStatus) -> Vec<String> {
    let mut notes = describe_problems(status);
    notes.extend(describe_pause(status));
    notes.extend(status.promotion_wait.as_deref().map(describe_promotion_wait));
    if status.source_silent_ms >= RECENT_MS && !status.is_finished {
        notes.push(format!("The source has not responded for {}.", age(status.source_silent_ms)));
    }
    if status.blocking > 0 && status.offsets_age_ms >= RECENT_MS && status.settings.groups.is_some() {
        let blocking = some_of(&status.some_blocking, status.blocking);
        notes.push(format!("Newer group offsets wait for records or transactions of {blocking}."));
    }
    if status.skipped_offsets > 0 {
        notes.push(format!(
            "The source deleted {} before the mirror copied them. Raise its retention, or the mirror's --rate.",
            count(status.skipped_offsets, "offset")
        ));
    }
    if status.stranded_offsets > 0 {
        notes.push(format!(
            "The source has {} that this cluster did not get before it became writable. To save their records, \
             consume them there from the CUT that --partitions shows.",
            count(status.stranded_offsets, "stranded offset")
        ));
    }
    if status.uncounted > 0 {
        notes.push(format!(
            "The source may have stranded records in {}. They are not counted, because the source does not respond, has \
             another history, or has topics without a copy.",
            some_of(&status.some_uncounted, status.uncounted)
        ));
    }
    notes.extend(describe_groups_in_use(status));
    notes.extend(describe_share_groups(status));
    notes.extend(describe_acls(status).filter(|_| !status.is_finished));
    if status.undecided_denials > 0 {
        notes.push(format!(
            "Warning: the source denies Write to User:* on these topics: {}. A promotion or a failover needs a \
             decision on each. To decide now, run `corelog mirror alter {}` with --keep-deny or --drop-deny.",
            some_of(&status.some_undecided_denials, status.undecided_denials),
            status.name
        ));
    }
    if status.is_history_hidden && !status.is_finished {
        notes.push(
            "Warning: a restore of the source that loses no record is not detected. Allow the mirror's user Describe \
             on the source cluster."
                .to_owned(),
        );
    }
    notes
}

/// Warns of the share groups that match `--groups`.
pub(super) fn describe_share_groups(status: &MirrorStatus) -> Option<String> {
    (status.share_groups > 0).then(|| {
        format!(
            "Warning: the state of share groups is not copied: {}. Here such a group skips its waiting records, unless \
             you first set its offsets or its share.auto.offset.reset.",
            some_of(&status.some_share_groups, status.share_groups)
        )
    })
}

/// Returns the warnings about the ACLs in which this cluster differs from the source.
pub(super) fn describe_acls(status: &MirrorStatus) -> impl Iterator<Item = String> {
    let local = (status.local_acls > 0 && status.settings.copies_acls).then(|| {
        format!(
            "Warning: these ACLs allow access to copies, but the source does not have them: {}. The mirror removes only \
             the ACLs that it has added. To revoke one here, run `corelog acl delete`.",
            some_of(&status.some_local_acls, status.local_acls)
        )
    });
    let enforced = (status.enforced_denials > 0).then(|| {
        format!(
            "Warning: this cluster denies Write to User:* on these topics, as the source does: {}. If such an ACL is \
             a fence, remove it with `corelog acl delete --deny` once its topics are writable.",
            some_of(&status.some_enforced_denials, status.enforced_denials)
        )
    });
    describe_fences(status).into_iter().chain(enforced).chain(local)
}

/// Warns of the ACLs that the mirror cannot tell from a fence.
fn describe_fences(status: &MirrorStatus) -> Option<String> {
    (status.fences > 0 && status.settings.copies_acls).then(|| {
        format!(
            "Warning: the source denies Write to User:* on these topics: {}. The mirror takes such an ACL for a fence, \
             and does not copy it. To keep one, run `corelog acl set --deny --user '*' --operation write --topic TOPIC`.",
            some_of(&status.some_fences, status.fences)
        )
    })
}

pub(super) fn describe_settings(settings: &MirrorSettings, excluded_topics: &str) -> String {
    let exception = if excluded_topics.is_empty() { String::new() } else { format!(", except '{excluded_topics}'") };
    format!(
        "Topics: '{}'{exception}. Groups: {}. ACLs: {}. Rate: {}.",
        settings.topics,
        settings.groups.as_ref().map_or("none".to_owned(), |groups| format!("'{groups}'")),
        if settings.copies_acls { "copied" } else { "not copied" },
        settings.rate.map_or("no limit".to_owned(), |rate| format!("{}/s for each broker", size(rate)))
    )
}

/// Returns the sentences about the problems and the stopped partitions, with their remedies.
pub(super) fn describe_problems(status: &MirrorStatus) -> Vec<String> {
    let name = &status.name;
    let mut lines = Vec::from_iter(status.problems.iter().map(|problem| format!("Problem: {}", with_period(problem))));
    for (topic, index, stop) in &status.some_stopped {
        lines.push(format!("Partition {topic}-{index} has stopped, because {}", with_period(&stop.detail)));
    }
    let more = status.partitions.stopped.saturating_sub(status.some_stopped.len());
    lines.extend((more > 0).then(|| format!("And {}; see --partitions.", count(more, "more stopped partition"))));
    if status.partitions.stopped > 0 {
        lines.push(format!(
            "A stopped partition stays readable. Copy its topic again with `corelog mirror resync {name}`, keep its \
             records with `corelog mirror failover {name} --topics TOPIC`, or repeat the checks with `corelog mirror \
             alter {name} --resume`."
        ));
    }
    lines
}

pub(super) fn describe_pause(status: &MirrorStatus) -> Option<String> {
    (status.settings.is_paused && !status.is_finished)
        .then(|| format!("The mirror is paused. Run `corelog mirror alter {} --resume`.", status.name))
}

pub(super) fn describe_promotion_wait(clause: &str) -> String {
    format!("The promotion waits: {}", with_period(clause))
}

pub(super) fn describe_groups_in_use(status: &MirrorStatus) -> Option<String> {
    (status.groups_in_use > 0).then(|| {
        format!(
            "Left alone, because of members or commits on this cluster: {} ({}).",
            count(status.groups_in_use, "group"),
            some_of(&status.some_groups_in_use, status.groups_in_use)
        )
    })
}

pub(super) fn describe_ignored(status: &MirrorStatus) -> Option<String> {
    (status.ignored_topics > 0).then(|| {
        format!(
            "The mirror ignores {} of the source. Run `corelog mirror status {}` for the reasons.",
            count(status.ignored_topics, "matching topic"),
            status.name
        )
    })
}

/// Returns one sentence for each reason why topics are ignored.
fn list_ignored(mirror: &str, topics: &[TopicStatus]) -> Vec<String> {
    let mut by_reason = BTreeMap::<(&str, bool), Vec<&str>>::new();
    for topic in topics {
        if let Some(reason) = &topic.ignored_because {
            by_reason.entry((reason, topic.is_read_only)).or_default().push(&topic.name);
        }
    }
    let describe = |((reason, is_read_only), names): ((&str, bool), Vec<&str>)| {
        let remedy = match is_read_only {
            true => format!(" It has read.only=true, so you can use `corelog mirror attach {mirror}` or `resync`."),
            false => String::new(),
        };
        format!("Not copied: {}, because {}{remedy}", some_of(&names, names.len()), with_period(reason))
    };
    by_reason.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_source_leaves_the_lag_unknown() {
        let partitions = [PartitionStatus {
            partition: 0,
            state: State::Mirroring,
            end: Some(7),
            source_end: Some(7),
            is_source_end_stale: true,
            is_missing: false,
            lag_ms: Some(60_000),
            open_transactions: 0,
            skipped_offsets: 0,
            cut: None,
            stop: None,
            problem: None,
        }];
        let silent = MirrorStatus { source_silent_ms: 60_000, lag_ms: Some(60_000), ..MirrorStatus::default() };
        assert_eq!(lag_cells(&silent, &partitions), ["unknown", "60 s"]);
        assert_eq!(mirror_lag_cells(&silent), ["unknown", "60 s"]);
        assert_eq!(mirror_lag_cells(&MirrorStatus { lag_ms: Some(1), ..MirrorStatus::default() }), [UNKNOWN; 2]);
        assert_eq!(lag_cells(&MirrorStatus { lag_offsets: Some(0), ..MirrorStatus::default() }, &partitions)[0], "0");
    }
}
