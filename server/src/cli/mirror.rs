//! The `corelog mirror` subcommands. The brokers do the work and contact the source, so the tool holds no state.

mod comparison;
mod denials;
mod replace;
mod status;
mod takeover;
mod verify;

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use engine::mirror::api::{Created, MirrorSettings, MirrorStatus, State, TopicStatus};
use engine_coordinator::pattern::Pattern;
use serde_json::json;

use self::denials::{Decisions, DenialArgs};
use self::replace::Replacement;
use super::args::{ClientArgs, ConfirmArgs, Family, parse_timeout};
use super::operations::Progress;
use super::outcome::{Failure, Outcome, SUCCESS, health, with_period};
use super::output::{DRY_RUN, count, duration, max_records, note, number, table};
use crate::admin::clock::now;
use crate::admin::values;

/// The most topics that a plan lists.
const MAX_LISTED: usize = 20;
/// The time limit of each request of a command whose `--timeout` limits the whole wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The subcommands of `corelog mirror`.
#[derive(Debug, Subcommand)]
pub enum MirrorCommand {
    /// Start to copy topics from another cluster, the source, with their offsets
    ///
    /// Every broker needs the file NAME.properties in its --mirror-dir, with the source's bootstrap.servers and its TLS
    /// and SASL settings. The copies reject producers until a promote or a failover
    Create(CreateArgs),
    /// Show the state, the lag and the problems of mirrors
    ///
    /// The exit status is 3 if a mirror has a problem or a stopped partition, or if the source has records beyond a
    /// cut, or cannot be asked for them
    Status {
        /// The mirror to show with its topics [default: all, without their topics]
        #[arg(value_name = "MIRROR")]
        name: Option<String>,
        /// List each partition
        #[arg(long)]
        partitions: bool,
    },
    /// Change the settings of a mirror, or pause or resume it
    Alter(AlterArgs),
    /// Wait until the mirror has all records and group offsets that the source has now
    ///
    /// To move a consumer group, stop it, run this command, and start the group on this cluster. The exit status is 3
    /// if a topic has stopped or has no copy
    Sync {
        /// The mirror
        #[arg(value_name = "MIRROR")]
        name: String,
        /// Time limit of the whole wait
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_timeout)]
        timeout: Duration,
    },
    /// Compare the copies with the source
    ///
    /// Compares the checksum of each batch, and in a compacted topic the latest value of each key. The brokers read all
    /// records on both clusters. The exit status is 3 if a partition differs, has stopped or cannot be compared
    Verify(Selection),
    /// Make the copies writable once they have all records of the source
    ///
    /// First make the source reject producers: deny Write to User:* there, or set read.only=true on the topics of a
    /// Corelog source. The promotion continues if this command ends. If the mirror copies ACLs, each one that denies
    /// Write to User:* on a topic or a prefix needs --keep-deny or --drop-deny
    Promote(takeover::PromoteArgs),
    /// Make the copies writable at once, without the source. Records that were not copied are lost
    ///
    /// If the mirror copies ACLs, each one that denies Write to User:* on a topic or a prefix needs --keep-deny or
    /// --drop-deny. With --dry-run, the exit status is 3 if such a decision is missing, or if a topic or a partition of
    /// the source has no copy
    Failover {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        denials: DenialArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete topics on this cluster, and copy them again from the source
    Resync {
        /// The mirror
        #[arg(value_name = "MIRROR")]
        name: String,
        /// Regular expression for the whole names of copies, or of topics with read.only=true [default: the topics with
        /// stopped partitions]
        #[arg(long, value_name = "REGEX")]
        topics: Option<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Make read-only topics follow a source that was promoted from them, without copying their records again
    ///
    /// This is the first step of a return to this cluster. The source must be a Corelog cluster
    Attach {
        /// The mirror
        #[arg(value_name = "MIRROR")]
        name: String,
        /// Regular expression for the whole names of the topics [default: the topics with read.only=true that the
        /// mirror ignores]
        #[arg(long, value_name = "REGEX")]
        topics: Option<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a mirror. Its writable topics stay
    Delete {
        /// The mirror
        #[arg(value_name = "MIRROR")]
        name: String,
        /// Also delete the topics that are still copies, with all their records. Without this flag, there must be none
        #[arg(long)]
        delete_topics: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The name of the new mirror
    name: String,
    /// Regular expression for the whole names of the topics to copy, such as '.*' or 'orders|billing-.*'
    #[arg(long, value_name = "REGEX")]
    topics: String,
    /// Regular expression for the whole names of the topics to leave out, although they match --topics
    #[arg(long, value_name = "REGEX")]
    exclude_topics: Option<String>,
    /// Regular expression for the whole ids of the groups whose offsets to copy [default: none]
    #[arg(long, value_name = "REGEX")]
    groups: Option<String>,
    /// Copy the ACLs of topics, groups and transactional ids
    #[arg(long)]
    acls: bool,
    /// Limit on the copying of each broker, such as 200MiB/s [default: none]
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    rate: Option<u64>,
    /// Count the source's topics, and try to read its configs, groups and ACLs, but change nothing. The exit status is
    /// 3 if a step fails
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").args(["keep_deny", "drop_deny"]).required(true).multiple(true)))]
pub struct AlterArgs {
    /// The mirror
    #[arg(value_name = "MIRROR")]
    name: String,
    /// Regular expression for the whole names of the topics to add. The mirror keeps the topics that it has
    #[arg(long, value_name = "REGEX", group = "change")]
    topics: Option<String>,
    /// Regular expression for the whole names of the topics not to add. Group offsets no longer wait for such a topic
    /// if it has stopped or has no copy
    #[arg(long, value_name = "REGEX", group = "change")]
    exclude_topics: Option<String>,
    /// Remove --exclude-topics
    #[arg(long, group = "change", conflicts_with = "exclude_topics")]
    no_exclude_topics: bool,
    /// Regular expression for the whole ids of the groups whose offsets to copy
    #[arg(long, value_name = "REGEX", group = "change")]
    groups: Option<String>,
    /// Stop copying group offsets
    #[arg(long, group = "change", conflicts_with = "groups")]
    no_groups: bool,
    /// Copy the ACLs of topics, groups and transactional ids
    #[arg(long, group = "change")]
    acls: bool,
    /// Stop copying ACLs
    #[arg(long, group = "change", conflicts_with = "acls")]
    no_acls: bool,
    /// Limit on the copying of each broker, such as 200MiB/s
    #[arg(long, value_name = "RATE", value_parser = values::rate, group = "change")]
    rate: Option<u64>,
    /// Remove the limit on the copying
    #[arg(long, group = "change", conflicts_with = "rate")]
    no_rate: bool,
    /// Stop copying records until --resume
    #[arg(long, group = "change")]
    pause: bool,
    /// Copy records again. Stopped partitions repeat their checks
    #[arg(long, group = "change", conflicts_with = "pause")]
    resume: bool,
    #[command(flatten)]
    denials: DenialArgs,
    /// Accept the state of a source whose metadata has returned to an older state, as after a restore. Its old ACLs,
    /// configs and group offsets then replace the copied ones
    #[arg(long, group = "change")]
    accept_source: bool,
    /// Show the new settings, but change nothing
    #[arg(long)]
    dry_run: bool,
}

/// A mirror, or some of its topics.
#[derive(Debug, Args)]
pub struct Selection {
    /// The mirror
    #[arg(value_name = "MIRROR")]
    name: String,
    /// Regular expression for the whole names of some of the mirror's topics [default: the whole mirror]
    #[arg(long, value_name = "REGEX")]
    topics: Option<String>,
}

impl Selection {
    /// Returns the selected ones of the mirror's `topics`, without the ignored ones. Fails if there is none.
    fn apply(&self, mut topics: Vec<TopicStatus>) -> Result<Vec<TopicStatus>, Failure> {
        topics.retain(|topic| topic.ignored_because.is_none());
        match &self.topics {
            Some(pattern) => matching(&self.name, topics, pattern),
            None if topics.is_empty() => {
                Err(format!("The mirror {0} has no topics. Run `corelog mirror status {0}`", self.name).into())
            }
            None => Ok(topics),
        }
    }

    /// Returns the names of the `selected` topics for a request, or `None` for the whole mirror.
    fn names(&self, selected: &[TopicStatus]) -> Option<Vec<String>> {
        self.topics.as_ref().map(|_| selected.iter().map(|topic| topic.name.clone()).collect())
    }
}

/// Returns the `topics` whose whole names match, in the dialect of the brokers. Fails if there is none.
fn matching(mirror: &str, mut topics: Vec<TopicStatus>, pattern: &str) -> Result<Vec<TopicStatus>, Failure> {
    let mut compiled = Pattern::compile(pattern).map_err(|reason| {
        Failure::usage(format!("--topics is not a valid regular expression: {reason}. To select all, use '.*'"))
    })?;
    topics.retain(|topic| compiled.is_match(&topic.name) == Ok(true));
    if topics.is_empty() {
        let remedy = format!("It must match a whole name. Run `corelog mirror status {mirror}` to see the topics");
        return Err(format!("--topics matches no topic of the mirror {mirror}. {remedy}").into());
    }
    Ok(topics)
}

fn has_state(topic: &TopicStatus, state: State) -> bool {
    topic.partitions.iter().any(|partition| partition.state == state)
}

/// Returns true if the topic is a copy whose promotion or failover has not taken effect.
fn is_copy(topic: &TopicStatus) -> bool {
    [State::Mirroring, State::Promoting, State::Stopped].into_iter().any(|state| has_state(topic, state))
}

/// Lists some of `total` names, such as `a, b and 3 more`.
pub(super) fn some_of(names: &[impl AsRef<str>], total: usize) -> String {
    const MAX_NAMES: usize = 5;
    let listed = Vec::from_iter(names.iter().take(MAX_NAMES).map(AsRef::as_ref));
    match total.saturating_sub(listed.len()) {
        0 => listed.join(", "),
        more => format!("{} and {} more", listed.join(", "), number(more)),
    }
}

/// Returns a table of the first [`MAX_LISTED`] rows, and counts the others.
fn short_table<const N: usize>(head: [&str; N], rows: impl ExactSizeIterator<Item = [String; N]>) -> String {
    match rows.len().saturating_sub(MAX_LISTED) {
        0 => table(head, rows),
        more => format!("{}\nAnd {} more; --json lists them all.", table(head, rows.take(MAX_LISTED)), number(more)),
    }
}

pub(super) fn run(Family { command, client }: Family<MirrorCommand>) -> Outcome {
    match command {
        MirrorCommand::Create(args) => create(&client, args),
        MirrorCommand::Status { name, partitions } => status::show(&client, name.as_deref(), partitions),
        MirrorCommand::Alter(args) => alter(&client, args),
        MirrorCommand::Sync { name, timeout } => sync(&client, &name, timeout),
        MirrorCommand::Verify(selection) => verify::run(&client, &selection),
        MirrorCommand::Promote(args) => takeover::promote(&client, &args),
        MirrorCommand::Failover { selection, denials, confirm } => {
            takeover::fail_over(&client, &selection, &denials, confirm)
        }
        MirrorCommand::Resync { name, topics, confirm } => {
            Replacement::Resync.run(&client, &name, topics.as_deref(), confirm)
        }
        MirrorCommand::Attach { name, topics, confirm } => {
            Replacement::Attach.run(&client, &name, topics.as_deref(), confirm)
        }
        MirrorCommand::Delete { name, delete_topics, confirm } => delete(&client, &name, delete_topics, confirm),
    }
}

fn create(client: &ClientArgs, args: CreateArgs) -> Outcome {
    let CreateArgs { name, topics, exclude_topics, groups, acls, rate, dry_run } = args;
    let excluded = exclude_topics.unwrap_or_default();
    let settings = MirrorSettings { topics, groups, copies_acls: acls, rate, is_paused: false };
    let admin = client.connect()?;
    if dry_run && admin.mirrors()?.iter().any(|mirror| mirror.name == name) {
        return Err(format!("The mirror {name} exists. Change it with `corelog mirror alter`").into());
    }
    let found = admin.create_mirror(&name, &settings, &excluded, dry_run)?;
    let Created {
        source_cluster_id,
        topics,
        partitions,
        conflicts,
        conflicting_topics,
        problems,
        some_range_grants,
        some_tiered_topics,
    } = &found;
    if dry_run && *source_cluster_id == admin.cluster()?.cluster_id {
        let remedy = format!("Check bootstrap.servers in {name}.properties");
        return Err(format!("The source has the id of this cluster, {source_cluster_id}. {remedy}").into());
    }
    if *topics == 0 {
        note(
            "Warning: no topic of the source matches --topics. The expression must match a whole name, and the \
             mirror's user needs Read and DescribeConfigs on the topics.",
        );
    }
    if *conflicts > 0 {
        note(&format!(
            "Warning: the mirror ignores {} that this cluster has too: {}. Delete the topics here, add them to \
             --exclude-topics, or set read.only=true on them and use `corelog mirror attach` or `resync`. Until then, no \
             group offsets are copied.",
            count(conflicts, "topic"),
            some_of(conflicting_topics, *conflicts)
        ));
    }
    if !some_range_grants.is_empty() {
        note(&format!(
            "Warning: ACLs for address ranges allow access here, even if the source ignores them, as Kafka before 4.4 \
             and corelog.version 1 do. Delete them on the source unless you want that: {}.",
            some_range_grants.join("; ")
        ));
    }
    if !some_tiered_topics.is_empty() {
        note(&format!(
            "Warning: the source has tiered topics, such as {}. The mirror copies their whole history, which can be \
             far larger than the source's disks. Provide the space, or set remote.storage.enable=true on the copies. \
             Compacted topics cannot be tiered here.",
            some_of(some_tiered_topics, 0)
        ));
    }
    problems.iter().for_each(|problem| note(&format!("Problem: {}", with_period(problem))));
    let report =
        json!({ "dry_run": dry_run, "name": name, "settings": settings, "excluded_topics": excluded, "source": found });
    client.print(&report, |_| {
        let ending = match dry_run {
            true => DRY_RUN.to_owned(),
            false => format!("Created mirror {name}. Follow it with `corelog mirror status {name}`."),
        };
        format!(
            "The source, cluster {source_cluster_id}, has {} with {}.\n{}\n{ending}",
            count(topics, "matching topic"),
            count(partitions, "partition"),
            status::describe_settings(&settings, &excluded)
        )
    });
    health(!dry_run || problems.is_empty())
}

fn alter(client: &ClientArgs, args: AlterArgs) -> Outcome {
    let name = &args.name;
    let admin = client.connect()?;
    let status = admin.mirror(name)?;
    let before = &status.settings;
    let after = MirrorSettings {
        topics: args.topics.unwrap_or_else(|| before.topics.clone()),
        groups: args.groups.or_else(|| before.groups.clone()).filter(|_| !args.no_groups),
        copies_acls: (before.copies_acls || args.acls) && !args.no_acls,
        rate: args.rate.or(before.rate).filter(|_| !args.no_rate),
        is_paused: (before.is_paused || args.pause) && !args.resume,
    };
    let new_excluded = args.exclude_topics.or(args.no_exclude_topics.then(String::new));
    let excluded = new_excluded.as_ref().unwrap_or(&status.excluded_topics);
    for (flag, pattern) in
        [("--topics", Some(&after.topics)), ("--exclude-topics", Some(excluded)), ("--groups", after.groups.as_ref())]
    {
        if let Some(Err(reason)) = pattern.map(|pattern| Pattern::compile(pattern)) {
            return Err(Failure::usage(format!("{flag} is not a valid regular expression: {reason}")));
        }
    }
    let decisions = args.denials.decisions()?;
    if !args.dry_run {
        args.denials.submit(&admin, name)?;
        if args.accept_source {
            admin.accept_mirror_source(name)?;
        }
        admin.alter_mirror(name, before, &after, new_excluded.as_deref(), args.resume)?;
    }
    client.print(
        &json!({ "dry_run": args.dry_run, "name": name, "settings": after, "excluded_topics": excluded }),
        |_| {
            let mut lines = vec![status::describe_settings(&after, excluded)];
            if !status.excluded_topics.is_empty() && *excluded != status.excluded_topics {
                lines.push(format!("This replaces the earlier --exclude-topics '{}'.", status.excluded_topics));
            }
            if after.is_paused {
                lines.push(
                    "The mirror is paused. The source's retention can delete records that are not copied.".into(),
                );
            }
            if args.resume && status.partitions.stopped > 0 {
                lines.push(format!(
                    "The checks of {} are repeated.",
                    count(status.partitions.stopped, "stopped partition")
                ));
            }
            if args.accept_source {
                lines.push(
                    "The source's ACLs, configs and group offsets replace the copied ones, even if older.".into(),
                );
            }
            lines.extend(decisions.render().map(|table| format!("\n{table}\n")));
            lines.push(if args.dry_run { DRY_RUN.to_owned() } else { format!("Changed mirror {name}.") });
            lines.join("\n")
        },
    );
    SUCCESS
}

/// Waits for a round that has begun after this command (mirroring M14: a round's offsets follow its records).
fn sync(client: &ClientArgs, name: &str, timeout: Duration) -> Outcome {
    let deadline = now() + timeout;
    let admin = client.connect()?.with_timeout(REQUEST_TIMEOUT);
    let first = admin.mirror(name)?;
    let mut progress = Progress::with_hint("Ctrl-C ends the wait, and the mirror continues.".to_owned());
    let mut status = first.clone();
    // The first status may be older than this command, and so miss a round that has begun. Any later status is newer,
    // and differs from the first at least in its ages.
    let mut last_earlier_round = None;
    while last_earlier_round.is_none_or(|round| status.completed_round <= round) {
        let obstacles = obstacles(&status);
        // The obstacle is current if a round has begun and ended since this command began.
        let is_current = last_earlier_round.is_some_and(|(term, number)| status.round > (term, number + 1));
        if let Some(clause) = status.obstacle.as_ref().filter(|_| is_current) {
            let failure = format!("The mirror {name} cannot catch up: {}", with_period(clause));
            let others = obstacles.iter().flat_map(|it| it.lines()).filter(|line| !line.contains(clause.as_str()));
            return Err(Failure::unfinished(true, failure).with_details(others));
        }
        if now() >= deadline {
            let failure = format!(
                "The mirror {name} has not caught up within {}: {}. Run the command again, or raise --timeout.",
                duration(timeout),
                describe_wait(&status)
            );
            return Err(Failure::from(failure).with_details(obstacles.unwrap_or_default().lines()));
        }
        let total = status::total(status.partitions).max(1);
        // No partition blocks before the round has read the source, but none is done either.
        let done = if status.blocking == 0 { 0 } else { total.saturating_sub(status.blocking) };
        let amounts = (done as u64, total as u64);
        progress.show_and_wait(amounts, &describe_wait(&status), obstacles.as_ref());
        status = admin.mirror(name)?;
        if status != first {
            last_earlier_round.get_or_insert(status.round.max(first.round));
        }
    }
    drop(progress);
    client.print(&status, |status| {
        let groups = match status.settings.groups {
            Some(_) => {
                let copied = count(status.groups.saturating_sub(status.groups_in_use), "group");
                format!("It has copied the offsets of {copied}.")
            }
            None => format!("It copies no group offsets; see `corelog mirror alter {name} --groups`."),
        };
        let summary = match status.is_finished {
            true => format!("The topics of mirror {name} are writable, so it copies no more records. {groups}"),
            false => format!("The mirror {name} has the records that the source had when this command began. {groups}"),
        };
        let notes = [status::describe_groups_in_use(status), status::describe_share_groups(status), obstacles(status)];
        Vec::from_iter([summary].into_iter().chain(notes.into_iter().flatten())).join("\n")
    });
    SUCCESS
}

fn describe_wait(status: &MirrorStatus) -> String {
    match status.blocking {
        0 => "waiting for the source's next offsets".to_owned(),
        blocking => format!("waiting for records or transactions of {}", some_of(&status.some_blocking, blocking)),
    }
}

/// Returns one line for each cause that keeps a mirror from catching up, or `None` if there is none.
fn obstacles(status: &MirrorStatus) -> Option<String> {
    let lines = Vec::from_iter(status::describe_pause(status).into_iter().chain(status::describe_problems(status)));
    (!lines.is_empty()).then(|| lines.join("\n"))
}

fn delete(client: &ClientArgs, name: &str, deletes_topics: bool, confirm: ConfirmArgs) -> Outcome {
    let admin = client.connect()?;
    let (mirror, mut copies) = admin.mirror_with_topics(name)?;
    let remedy = format!("The copied permissions stay, so first run `corelog mirror alter {name}` with");
    Decisions::default().with_held(&admin, &mirror, None)?.check_complete(&remedy)?;
    copies.retain(is_copy);
    let names = Vec::from_iter(copies.iter().map(|topic| topic.name.as_str()));
    let mut proceeds = !confirm.dry_run;
    if !copies.is_empty() {
        if !deletes_topics {
            return Err(format!(
                "The mirror {name} still copies {}. Keep its topics with `corelog mirror promote` or `failover`, or \
                 add --delete-topics",
                some_of(&names, names.len())
            )
            .into());
        }
        let offsets = |topic: &TopicStatus| -> Option<u64> {
            topic.partitions.iter().map(|partition| Some(partition.end?.max(0) as u64)).sum()
        };
        let row = |it: &TopicStatus| {
            [it.name.clone(), number(it.partitions.len()), status::topic_state(it).to_owned(), max_records(offsets(it))]
        };
        client.say(&short_table(["TOPIC", "PARTITIONS", "STATE", "DELETES"], copies.iter().map(row)));
        if copies.iter().any(|topic| has_state(topic, State::Stopped)) || mirror.is_source_damaged {
            client.say("Warning: a stopped partition may have records that the source no longer has.");
        } else if mirror.lag_offsets.is_none() {
            client.say("Warning: the source has not confirmed that it still has these records.");
        }
        let records = max_records(copies.iter().map(offsets).sum());
        proceeds =
            confirm.confirm(&format!("Delete mirror {name} and {} with {records}?", count(names.len(), "topic")))?;
    }
    if proceeds {
        // Without a plan, a topic that the mirror has added meanwhile must not be deleted unasked.
        admin.delete_mirror(name, deletes_topics && (confirm.yes || !copies.is_empty()))?;
    }
    client.print(&json!({ "dry_run": !proceeds, "name": name, "deleted_topics": names }), |_| match names.len() {
        _ if !proceeds => DRY_RUN.to_owned(),
        0 => format!("Deleted mirror {name}. Its topics stay."),
        deleted => format!("Deleted mirror {name} and {}.", count(deleted, "topic")),
    });
    SUCCESS
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn parse(words: &str) -> Option<MirrorCommand> {
        match Cli::try_parse_from(["corelog", "mirror"].into_iter().chain(words.split(' '))).ok()?.command? {
            Command::Mirror(family) => Some(family.command),
            _ => None,
        }
    }

    #[test]
    fn sync_has_its_own_default_timeout() {
        for (words, seconds) in [("sync m", 600), ("sync m --timeout 5s", 5), ("--timeout 7s sync m", 7)] {
            let Some(MirrorCommand::Sync { timeout, .. }) = parse(words) else { panic!("{words}") };
            assert_eq!(timeout.as_secs(), seconds, "{words}");
        }
    }

    #[test]
    fn contradictory_flags_are_rejected() {
        assert!(parse("alter m --pause --no-rate --groups g").is_some());
        assert!(parse("alter m --keep-deny a,b* --drop-deny c").is_some());
        assert!(parse("failover m --drop-deny *").is_none(), "* is no shorthand for all denials");
        for words in ["alter m", "alter m --dry-run", "alter m --pause --resume", "promote m --cancel --topics t"] {
            assert!(parse(words).is_none(), "{words}");
        }
    }
}
