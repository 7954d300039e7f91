//! `corelog mirror promote` and `failover`, which make the copies writable.
//!
//! The brokers do the work. A signal ends only the display of its progress.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use engine::mirror::api::{MirrorStatus, PartitionStatus, State, TopicStatus};
use serde::Serialize;
use serde_json::json;

use super::denials::{Decisions, DenialArgs};
use super::status::{self, last_known_lag, or_unknown};
use super::{Selection, describe_wait, has_state, is_copy, matching, obstacles, short_table, some_of};
use crate::admin::AdminClient;
use crate::admin::clock::now;
use crate::cli::args::{ClientArgs, ConfirmArgs};
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::Progress;
use crate::cli::outcome::{Failure, Outcome, SUCCESS, health};
use crate::cli::output::{DRY_RUN, count, number, or_dash, table};

/// How long the status may take to show a promotion that has begun.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// The consequences of a failover (mirroring M20: it seals at once, without the source).
const FAILOVER_WARNINGS: &str = "\
Warning: records that were not copied are lost to this cluster.
Warning: groups continue at their last copied offsets, so they can read records again.
Warning: open transactions are aborted. A transaction can be committed in one partition and aborted in another.
Warning: the source is not told. Keep producers from writing to it, and restart them on this cluster.";

#[derive(Debug, Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    selection: Selection,
    /// Do not require that the source rejects producers. Records that reach it after the promotion are not copied
    #[arg(long)]
    unfenced: bool,
    /// Cancel the promotion of all topics that still follow the source
    #[arg(long, conflicts_with_all = ["topics", "unfenced", "no_wait", "keep_deny", "drop_deny"])]
    cancel: bool,
    /// Return as soon as the promotion has started
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    denials: DenialArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The result of a promotion or a failover.
#[derive(Serialize)]
struct Report {
    dry_run: bool,
    mirror: MirrorStatus,
    /// The selected topics, as they were last seen.
    topics: Vec<TopicStatus>,
    /// The selected topics of the source that have no copy.
    missing_topics: Vec<String>,
    /// The source's denials of Write to every user that apply to the selection.
    denials: Decisions,
}

impl Report {
    /// Reads the state before the change.
    fn read(
        admin: &AdminClient,
        selection: &Selection,
        denials: &DenialArgs,
        confirm: ConfirmArgs,
    ) -> Result<Report, Failure> {
        let (mirror, topics) = admin.mirror_with_topics(&selection.name)?;
        let ignored = Vec::from_iter(topics.iter().filter(|topic| topic.ignored_because.is_some()).cloned());
        let ignored =
            matching(&selection.name, ignored, selection.topics.as_deref().unwrap_or(".*")).unwrap_or_default();
        let missing_topics = ignored.into_iter().map(|topic| topic.name).collect();
        let topics = selection.apply(topics)?;
        let denials = denials.decisions()?.with_held(admin, &mirror, selection.names(&topics).as_deref())?;
        Ok(Report { dry_run: confirm.dry_run, mirror, topics, missing_topics, denials })
    }

    /// Asks `question`, and then submits the decisions on the denials. Returns false for a dry run.
    fn confirm(
        &self,
        admin: &AdminClient,
        denials: &DenialArgs,
        confirm: ConfirmArgs,
        question: &str,
    ) -> Result<bool, Failure> {
        if confirm.dry_run {
            return Ok(false);
        }
        self.denials.check_complete("Add")?;
        confirm.confirm(question)?;
        denials.submit(admin, &self.mirror.name).map(|()| true)
    }

    /// Returns the selected topics and partitions that only the source has.
    fn missing(&self) -> Vec<String> {
        let partitions = self.partitions().filter(|(_, it)| it.is_missing).map(|(name, _)| name);
        self.missing_topics.iter().cloned().chain(partitions).collect()
    }

    fn partitions(&self) -> impl Iterator<Item = (String, &PartitionStatus)> {
        self.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|partition| (format!("{}-{}", topic.name, partition.partition), partition))
        })
    }

    fn count_in(&self, state: State) -> usize {
        self.topics.iter().flat_map(|topic| &topic.partitions).filter(|it| it.state == state).count()
    }

    fn partition_count(&self) -> usize {
        self.topics.iter().map(|topic| topic.partitions.len()).sum()
    }

    /// Describes the selected topics, such as `2 topics with 6 partitions`.
    fn amount(&self) -> String {
        format!("{} with {}", count(self.topics.len(), "topic"), count(self.partition_count(), "partition"))
    }

    /// Returns true if the request would change nothing. For a whole mirror, it also ends the adding of topics.
    fn needs_no_request(&self, selection: &Selection) -> bool {
        self.mirror.is_finished || selection.topics.is_some() && !self.topics.iter().any(is_copy)
    }

    /// Fails if a promotion of the topics cannot end, because a partition has stopped.
    fn check_none_stopped(&self) -> Result<(), String> {
        let stopped = self.partitions().filter(|(_, partition)| partition.state == State::Stopped);
        let stopped = Vec::from_iter(stopped.map(|(name, _)| name));
        if stopped.is_empty() {
            return Ok(());
        }
        Err(format!(
            "A stopped partition cannot be promoted: {}. Run `corelog mirror status {}` for the cause and the remedies",
            some_of(&stopped, stopped.len()),
            self.mirror.name
        ))
    }

    /// Shows the progress until all selected partitions are writable. `hint` says how the work continues without the
    /// tool. `check` can end the wait with an error.
    fn follow(
        &mut self,
        admin: &AdminClient,
        selection: &Selection,
        hint: &str,
        mut check: impl FnMut(&Report) -> Result<(), String>,
    ) -> Result<(), Failure> {
        let interrupt = Interrupt::catch();
        let names = selection.names(&self.topics).map(BTreeSet::from_iter);
        let is_selected = |topic: &TopicStatus| {
            topic.ignored_because.is_none() && names.as_ref().is_none_or(|names| names.contains(&topic.name))
        };
        let mut progress = Progress::with_hint(format!("Ctrl-C ends only this display. {hint}"));
        loop {
            (self.mirror, self.topics) = admin.mirror_with_topics(&selection.name).map_err(|error| error.and(hint))?;
            self.topics.retain(is_selected);
            if self.topics.is_empty() {
                return Err("The topics have been deleted".into());
            }
            let writable = self.count_in(State::Writable);
            let total = self.partition_count();
            if writable == total {
                return Ok(());
            }
            check(self)?;
            let mut text = format!("{} of {} writable", number(writable), count(total, "partition"));
            let mut reason = obstacles(&self.mirror);
            if let Some(wait) = self.mirror.promotion_wait.as_ref().filter(|_| self.count_in(State::Promoting) > 0) {
                text.extend(self.mirror.lag_offsets.map(|lag| format!(", lag {}", number(lag))));
                text.extend((self.mirror.blocking > 0).then(|| format!(", {}", describe_wait(&self.mirror))));
                let lines = reason.into_iter().chain([status::describe_promotion_wait(wait)]);
                reason = Some(Vec::from_iter(lines).join("\n"));
            }
            progress.show_and_wait((writable as u64, total as u64), &text, reason.as_ref());
            if interrupt.is_requested() {
                return Err(Failure::interrupted(hint));
            }
        }
    }
}

pub(super) fn promote(client: &ClientArgs, args: &PromoteArgs) -> Outcome {
    let PromoteArgs { selection, denials, confirm, .. } = args;
    let name = &selection.name;
    let admin = client.connect()?;
    if args.cancel {
        return cancel(client, &admin, name, confirm.dry_run);
    }
    let mut report = Report::read(&admin, selection, denials, *confirm)?;
    if !report.needs_no_request(selection) {
        report.check_none_stopped()?;
        client.say(&render_promotion_plan(&report, args));
        if report.confirm(&admin, denials, *confirm, &format!("Promote {}?", count(report.topics.len(), "topic")))? {
            admin.promote_mirror(name, selection.names(&report.topics), !args.unfenced)?;
        }
    }
    let hint = format!(
        "The promotion continues. Follow it with `corelog mirror status {name}`, or cancel it with `corelog mirror \
         promote {name} --cancel`."
    );
    if confirm.dry_run || args.no_wait && report.count_in(State::Writable) < report.partition_count() {
        client.print(&report, |_| if confirm.dry_run { DRY_RUN.to_owned() } else { hint });
        return health(!confirm.dry_run || report.denials.are_complete());
    }
    let visible_by = now() + VISIBILITY_TIMEOUT;
    let mut is_visible = false;
    report.follow(&admin, selection, &hint, |report| {
        report.check_none_stopped().map_err(|reason| format!("{reason}. {hint}"))?;
        let is_promoting = report.count_in(State::Mirroring) == 0;
        is_visible |= is_promoting || now() >= visible_by;
        if is_promoting || !is_visible { Ok(()) } else { Err("The promotion has been cancelled".to_owned()) }
    })?;
    client.print(&report, |report| {
        format!("Promoted {}. Producers can write now; restart them on this cluster.", report.amount())
    });
    SUCCESS
}

fn render_promotion_plan(report: &Report, args: &PromoteArgs) -> String {
    let status = &report.mirror;
    let row = |topic: &TopicStatus| {
        let [lag, _] = status::lag_cells(status, &topic.partitions);
        [topic.name.clone(), number(topic.partitions.len()), status::topic_state(topic).to_owned(), lag]
    };
    let mut steps = Vec::new();
    if !args.unfenced {
        steps.push("wait until the source rejects producers, by read.only=true or an ACL that denies Write to User:*");
    }
    steps.push(match status.settings.groups {
        Some(_) => "copy the remaining records and group offsets, and wait until the source stays unchanged",
        None => "copy the remaining records, and wait until the source stays unchanged",
    });
    steps.push("stop copying records, and accept producers; this step cannot be undone");
    if args.selection.topics.is_none() {
        steps.push("add no more topics to the mirror");
    }
    let title = format!("Plan for the promotion of {} of mirror {}:", report.amount(), status.name);
    let mut parts = vec![
        steps.iter().fold(title, |text, step| format!("{text}\n  - {step}")),
        short_table(["TOPIC", "PARTITIONS", "STATE", "LAG"], report.topics.iter().map(row)),
    ];
    if args.unfenced {
        parts.push("Warning: stop all producers first. Records that reach the source later are not copied.".to_owned());
    }
    if status.settings.groups.is_none() {
        parts.push(format!(
            "Warning: no group offsets are copied. See `corelog mirror alter {} --groups`.",
            status.name
        ));
    }
    if status.skipped_offsets > 0 {
        let skipped = count(status.skipped_offsets, "offset");
        parts.push(format!("Warning: the source has deleted {skipped} before they were copied."));
    }
    parts.extend(report.denials.render());
    parts.extend(status::describe_acls(status).chain(status::describe_share_groups(status)));
    parts.extend(obstacles(status));
    parts.extend(status::describe_ignored(status).filter(|_| args.selection.topics.is_none()));
    parts.join("\n\n") + "\n"
}

fn cancel(client: &ClientArgs, admin: &AdminClient, name: &str, is_dry_run: bool) -> Outcome {
    if !is_dry_run {
        admin.cancel_mirror_promotion(name)?;
    } else if !admin.mirror_topics(name)?.iter().any(|topic| has_state(topic, State::Promoting)) {
        return Err("No topic of the mirror is waiting for its promotion".into());
    }
    client.print(&json!({ "dry_run": is_dry_run, "name": name }), |_| match is_dry_run {
        true => DRY_RUN.to_owned(),
        false => "Cancelled the promotion. The topics that were waiting for it follow the source again.".to_owned(),
    });
    SUCCESS
}

pub(super) fn fail_over(
    client: &ClientArgs,
    selection: &Selection,
    denials: &DenialArgs,
    confirm: ConfirmArgs,
) -> Outcome {
    let name = &selection.name;
    let admin = client.connect()?;
    let mut report = Report::read(&admin, selection, denials, confirm)?;
    if !report.needs_no_request(selection) {
        client.say(&render_failover_plan(&report));
        let question = format!("Fail over {}? This cannot be undone.", count(report.topics.len(), "topic"));
        if report.confirm(&admin, denials, confirm, &question)? {
            admin.fail_over_mirror(name, selection.names(&report.topics))?;
        }
    }
    if confirm.dry_run {
        client.print(&report, |_| DRY_RUN.to_owned());
        return health(report.missing().is_empty() && report.denials.are_complete());
    }
    let hint = format!("The failover continues. Follow it with `corelog mirror status {name} --partitions`.");
    report.follow(&admin, selection, &hint, |_| Ok(()))?;
    client.print(&report, |report| {
        let row = |(name, it): (String, &PartitionStatus)| {
            [name, or_dash(it.cut.map(number)), or_unknown(last_known_lag(it)), number(it.open_transactions)]
        };
        format!(
            "{}\n\nFailed over {}. Producers can write now; restart them on this cluster.\nThe records from the CUT on \
             are only on the source. If the source returns, `corelog mirror status {name}` counts them.",
            table(["PARTITION", "CUT", "LAST KNOWN LAG", "ABORTED TRANSACTIONS"], report.partitions().map(row)),
            report.amount()
        )
    });
    SUCCESS
}

fn render_failover_plan(report: &Report) -> String {
    let status = &report.mirror;
    let is_at_risk = |it: &PartitionStatus| {
        it.cut.is_none() && (last_known_lag(it) != Some(0) || it.open_transactions > 0 || it.state == State::Stopped)
    };
    let row = |(name, it): (String, &PartitionStatus)| {
        [name, or_unknown(last_known_lag(it)), or_dash(it.lag_ms.map(status::age)), number(it.open_transactions)]
    };
    let rows = Vec::from_iter(report.partitions().filter(|(_, partition)| is_at_risk(partition)).map(row));
    let mut parts = vec![format!(
        "Plan for the failover of {} of mirror {}:\n  - stop copying at once\n  - abort the open transactions, and \
         accept producers",
        report.amount(),
        status.name
    )];
    let missing = report.missing();
    if !rows.is_empty() {
        parts.push(table(["PARTITION", "LAST KNOWN LAG", "BEHIND", "OPEN TRANSACTIONS"], rows));
    } else if missing.is_empty() {
        parts.push("No partition had a lag or an open transaction when the source last responded.".to_owned());
    }
    if !missing.is_empty() {
        parts.push(format!(
            "Warning: this cluster has no copy of {}. All their records stay on the source, and are not counted.",
            some_of(&missing, missing.len())
        ));
    }
    parts.extend(report.denials.render());
    parts.extend(obstacles(status));
    let silence = status::age(status.source_silent_ms);
    let mut facts = vec![format!(
        "The source last responded at least {silence} ago. Its later records, partitions and topics are not counted."
    )];
    if status.lag_offsets.is_some() && status.problems.is_empty() {
        facts.push(format!("If the source still runs, `corelog mirror promote {}` loses nothing.", status.name));
    }
    if status.settings.groups.is_some() {
        facts.push(match status.completed_round {
            (0, 0) => "The age of the copied group offsets is unknown.".to_owned(),
            _ => format!("The copied group offsets are {} old.", status::age(status.offsets_age_ms)),
        });
    }
    facts.extend(status::describe_acls(status).chain(status::describe_share_groups(status)));
    parts.extend([facts.join("\n"), FAILOVER_WARNINGS.to_owned()]);
    parts.join("\n\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_of_a_failover_suggests_a_promotion_only_while_the_mirror_works() {
        let suggests_promotion = |problems: Vec<String>| {
            let mirror = MirrorStatus { lag_offsets: Some(0), problems, ..MirrorStatus::default() };
            let denials = Decisions::default();
            let report = Report { dry_run: true, mirror, topics: Vec::new(), missing_topics: Vec::new(), denials };
            render_failover_plan(&report).contains("mirror promote")
        };
        assert!(suggests_promotion(Vec::new()));
        assert!(!suggests_promotion(vec!["cannot connect to the source".to_owned()]));
    }
}
