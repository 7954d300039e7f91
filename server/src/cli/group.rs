//! `corelog group`: shows the lag of groups, and changes their offsets.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use units::time::Zone;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::outcome::{Outcome, SUCCESS, health};
use super::output::{self, at_least, count, escape, number, or_dash, table};
use super::topic_selection::NamePatterns;
use crate::admin::groups::seek::{OffsetPlan, SeekTarget, TopicSelection};
use crate::admin::groups::{GroupDescription, GroupKind, GroupList, GroupMember, LagTrend};
use crate::admin::values;
use crate::admin::{AdminClient, clock};

/// The subcommands of `corelog group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List the groups with their lag
    ///
    /// LAG is the number of offsets that a group has yet to commit. AGE is the time since the broker appended the
    /// oldest of those records; only Corelog reports it. In a partition without a commit, LAG counts the records that
    /// arrived after the group first subscribed or committed to the topic, and NOT STARTED counts the older ones. The
    /// exit status is 3 if a group or a lag is missing
    List(NamePatterns),
    /// Show a group's lag and member in each partition
    ///
    /// The exit status is 3 if the lag of a partition is unknown
    Describe {
        /// The group id
        group: String,
        /// List the members and their partitions too
        #[arg(long)]
        members: bool,
        /// Measure twice, this far apart, to find the trend. Corelog knows the trend without it
        #[arg(long, value_name = "DURATION", value_parser = values::duration)]
        sample: Option<Duration>,
    },
    /// Move the offsets of a stopped group, to skip records or to read them again
    Seek {
        /// The group id
        group: String,
        /// earliest, latest, a time such as -15m or 2026-03-01T12:00:00Z, a shift such as +100 or -100, or an offset.
        /// A time selects by record timestamp
        #[arg(long, value_name = "POSITION", allow_hyphen_values = true, value_parser = parse_target)]
        to: Position,
        /// A topic, or some of its partitions as in orders:0,1; may be repeated [default: all of the group]
        #[arg(long = "topic", value_name = "TOPIC[:PARTITIONS]", value_parser = parse_selection)]
        topics: Vec<Selection>,
        /// The confirmation flags.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Copy a group's offsets to a new or stopped group
    Copy {
        /// The group to copy from; it may be running
        #[arg(value_name = "GROUP")]
        from: String,
        /// The group to copy to
        #[arg(value_name = "NEW_GROUP")]
        to: String,
        /// A topic, or some of its partitions as in orders:0,1; may be repeated [default: all with an offset]
        #[arg(long = "topic", value_name = "TOPIC[:PARTITIONS]", value_parser = parse_selection)]
        topics: Vec<Selection>,
        /// The confirmation flags.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a stopped group, or its offsets in one topic
    Delete {
        /// The group id
        group: String,
        /// Delete only the offsets in this topic, to which no member may subscribe
        #[arg(long)]
        topic: Option<String>,
        /// The confirmation flags.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The value of `--to`.
#[derive(Debug, Clone, Copy)]
pub struct Position(SeekTarget);

/// A value of `--topic`.
#[derive(Debug, Clone)]
pub struct Selection(TopicSelection);

fn parse_target(text: &str) -> Result<Position, String> {
    values::seek_target(text, &Zone::UTC).map(Position)
}

fn parse_selection(text: &str) -> Result<Selection, String> {
    let (topic, list) = text.split_once(':').map_or((text, None), |(topic, list)| (topic, Some(list)));
    let partitions =
        list.into_iter().flat_map(|list| list.split(',')).map(|index| index.trim().parse().ok().filter(|it| *it >= 0));
    let partitions = partitions.collect::<Option<_>>().filter(|_| !topic.is_empty());
    let partitions = partitions.ok_or("expected a topic, or a topic with partitions such as orders:0,1")?;
    Ok(Selection(TopicSelection { topic: topic.trim().to_owned(), partitions }))
}

pub(super) fn run(Family { command, client }: Family<GroupCommand>) -> Outcome {
    let admin = client.connect()?;
    let selected = |topics: Vec<Selection>| Vec::from_iter(topics.into_iter().map(|it| it.0));
    match command {
        GroupCommand::List(patterns) => list(&admin, &client, &patterns),
        GroupCommand::Describe { group, members, sample } => describe(&admin, &client, &group, members, sample),
        GroupCommand::Seek { group, to, topics, confirm } => {
            apply(&admin, &client, &admin.plan_seek(&group, to.0, &selected(topics))?, confirm)
        }
        GroupCommand::Copy { from, to, topics, confirm } => {
            let plan = admin.plan_copy(&from, &to, &selected(topics))?;
            // A copy that overwrites no offset destroys nothing.
            let yes = confirm.yes || plan.changes.iter().all(|it| it.old.is_none());
            apply(&admin, &client, &plan, ConfirmArgs { yes, ..confirm })
        }
        GroupCommand::Delete { group, topic, confirm } => delete(&admin, &client, &group, topic.as_deref(), confirm),
    }
}

fn list(admin: &AdminClient, client: &ClientArgs, patterns: &NamePatterns) -> Outcome {
    let is_wanted = patterns.compile()?;
    let (mut names, warnings) = admin.find_group_names()?;
    names.retain(|name| is_wanted(name));
    let list = admin.summarize_groups(&names, warnings)?;
    client.print(&list, |list| match patterns.no_match("group") {
        Some(text) if list.groups.is_empty() && list.warnings.is_empty() => text,
        _ => render_list(list),
    });
    let mut incomplete = list.groups.iter().filter_map(|group| Some((&group.name, group.error.as_ref()?)));
    let incomplete = incomplete.next().map(|(name, error)| match incomplete.count() {
        0 => format!("Group {name}: {error}"),
        others => format!("Group {name}: {error} The lag of {} is also incomplete.", count(others, "other group")),
    });
    list.warnings.iter().chain(&incomplete).for_each(|warning| output::note(&escape(warning)));
    health(list.warnings.is_empty() && incomplete.is_none())
}

fn render_list(list: &GroupList) -> String {
    if list.groups.is_empty() {
        return if list.warnings.is_empty() { "No groups." } else { "The groups are unknown." }.to_owned();
    }
    let has_ages = list.groups.iter().any(|group| group.age_ms.is_some());
    let has_not_started = list.groups.iter().any(|group| group.not_started > 0);
    let rows = list.groups.iter().map(|it| {
        let kind = kind_name(it.kind).to_owned();
        let measured = |text: String| at_least(text, it.error.is_some());
        let lag = measured(or_dash(it.lag.map(number)));
        let topics = match it.topics.len() {
            0..=3 => output::list(&it.topics),
            all => format!("{} and {} more", output::list(&it.topics[..2]), number(all - 2)),
        };
        let age = has_ages.then(|| measured(age(it.age_ms, it.is_age_estimate)));
        let not_started = has_not_started.then(|| measured(number(it.not_started)));
        let first = [it.name.clone(), kind, it.state.clone(), number(it.members), lag];
        first.into_iter().chain(not_started).chain(age).chain([topics])
    });
    let optional = has_not_started.then_some("NOT STARTED").into_iter().chain(has_ages.then_some("AGE"));
    table(["GROUP", "TYPE", "STATE", "MEMBERS", "LAG"].into_iter().chain(optional).chain(["TOPICS"]), rows)
}

fn describe(admin: &AdminClient, client: &ClientArgs, name: &str, members: bool, sample: Option<Duration>) -> Outcome {
    let mut group = admin.describe_group(name)?;
    if let Some(pause) = sample {
        let began = clock::now();
        clock::sleep(pause);
        let before = std::mem::replace(&mut group, admin.describe_group(name)?);
        group.trend = LagTrend::between(&before, &group, clock::now() - began);
    }
    client.print(&group, |group| {
        let members = (members && !group.members.is_empty()).then(|| format!("\n\n{}", render_members(group)));
        format!("{}{}{}", headline(group), render_partitions(group), members.unwrap_or_default())
    });
    group.error.iter().for_each(|error| output::note(&escape(error)));
    health(group.error.is_none())
}

fn headline(group: &GroupDescription) -> String {
    let mut lag = vec![match group.lag {
        None | Some(0) if group.error.is_some() => "lag unknown".to_owned(),
        Some(lag) => format!("lag {}{}", if group.error.is_some() { "at least " } else { "" }, count(lag, "record")),
        None => "no offsets".to_owned(),
    }];
    let oldest = group.age_ms.filter(|_| group.lag > Some(0)).map(|ms| age(Some(ms), group.is_age_estimate()));
    lag.extend(oldest.map(|text| at_least(text, group.error.is_some())));
    lag.extend(group.trend.map(|trend| match trend {
        LagTrend::Steady => "steady".to_owned(),
        LagTrend::Rising { records_per_s: rate } if rate < 1.0 => {
            format!("rising by {} a minute", count((rate * 60.0).ceil() as u64, "record"))
        }
        LagTrend::Rising { records_per_s: rate } => {
            format!("rising by {} a second", count(rate.round() as u64, "record"))
        }
        LagTrend::Falling { caught_up_in_ms: Some(ms), .. } => {
            format!("falling: caught up in about {}", age(Some(ms.max(1_000)), false))
        }
        LagTrend::Falling { caught_up_in_ms: None, .. } => "falling".to_owned(),
    }));
    lag.extend((group.not_started > 0).then(|| format!("{} not started", count(group.not_started, "older record"))));
    let line = format!("{}  {}  {}  {}", group.name, group.state, count(group.members.len(), "member"), lag.join(", "));
    group.not_ready_reason.iter().fold(escape(&line), |line, reason| format!("{line}\n{}", escape(reason)))
}

/// Returns the table of partitions, and a note on deleted records. Each begins with a line break.
fn render_partitions(group: &GroupDescription) -> String {
    if group.partitions.is_empty() {
        return String::new();
    }
    let mut owners: BTreeMap<(&str, i32), Vec<&GroupMember>> = BTreeMap::new();
    for member in &group.members {
        for (topic, partitions) in &member.assignment {
            partitions.iter().for_each(|index| owners.entry((topic, *index)).or_default().push(member));
        }
    }
    let has_ages = group.partitions.iter().any(|it| it.start.is_some());
    let rows = group.partitions.iter().map(|it| {
        let member = match owners.get(&(it.topic.as_str(), it.partition)).map(Vec::as_slice) {
            Some([member]) => format!("{}@{}", member.client_id, member.host),
            several => or_dash(several.map(|members| count(members.len(), "member"))),
        };
        let [committed, end, lag] = [it.committed, it.end, it.lag].map(|offset| or_dash(offset.map(number)));
        let offsets = [committed, end, at_least(lag, it.error.is_some())];
        let age = has_ages.then(|| age(it.age_ms, it.is_age_estimate));
        let not_started = (group.not_started > 0).then(|| at_least(number(it.not_started), it.error.is_some()));
        let first = [it.topic.clone(), it.partition.to_string()];
        first.into_iter().chain(offsets).chain(not_started).chain(age).chain([member])
    });
    let committed = if group.kind == GroupKind::Share { "START" } else { "COMMITTED" };
    let optional = (group.not_started > 0).then_some("NOT STARTED").into_iter().chain(has_ages.then_some("AGE"));
    let head = ["TOPIC", "PART", committed, "END", "LAG"].into_iter().chain(optional).chain(["MEMBER"]);
    let deleted: i64 = group.partitions.iter().filter_map(|it| Some((it.start? - it.lag_from?).max(0))).sum();
    let note = match deleted {
        0 => String::new(),
        _ => format!("\nThe lag includes {} that the broker has already deleted.", count(deleted, "offset")),
    };
    format!("\n{}{note}", table(head, rows))
}

fn render_members(group: &GroupDescription) -> String {
    let has_standbys = group.members.iter().any(|it| !it.standby_tasks.is_empty());
    let rows = group.members.iter().map(|it| {
        let topics = it.assignment.iter().map(|(topic, partitions)| format!("{topic}:{}", output::list(partitions)));
        let assignment = or_dash(topics.reduce(|all, topic| format!("{all} {topic}")));
        let standbys = has_standbys.then(|| or_dash(Some(it.standby_tasks.join(",")).filter(|it| !it.is_empty())));
        let cells =
            [it.client_id.clone(), it.host.clone(), or_dash(it.instance_id.as_ref()), it.id.to_string(), assignment];
        cells.into_iter().chain(standbys)
    });
    let head = ["CLIENT", "HOST", "INSTANCE", "MEMBER ID", "PARTITIONS"];
    table(head.into_iter().chain(has_standbys.then_some("STANDBY TASKS")), rows)
}

/// Returns an age in whole seconds or larger units. An estimate begins with `~`.
fn age(ms: Option<u64>, is_estimate: bool) -> String {
    let text = ms.map(|ms| output::duration(Duration::from_secs(ms.saturating_add(500) / 1000)));
    format!("{}{}", if is_estimate { "~" } else { "" }, or_dash(text))
}

fn kind_name(kind: GroupKind) -> &'static str {
    match kind {
        GroupKind::Classic => "classic",
        GroupKind::Consumer => "consumer",
        GroupKind::Share => "share",
        GroupKind::Streams => "streams",
    }
}

/// Shows `plan`, asks, and stores its offsets.
fn apply(admin: &AdminClient, client: &ClientArgs, plan: &OffsetPlan, confirm: ConfirmArgs) -> Outcome {
    let rows = plan.changes.iter().map(|it| {
        let effect = match it.old.map(|old| it.new - old) {
            None => "new offset".to_owned(),
            Some(0) => "none".to_owned(),
            Some(by @ 1..) => format!("skips {}", number(by)),
            Some(by) => format!("reads {} again", number(-by)),
        };
        let limit = if it.new == it.end { " (the log ends here)" } else { " (the log starts here)" };
        let effect = format!("{effect}{}", if it.is_clamped { limit } else { "" });
        let (old, lag) = (or_dash(it.old.map(number)), number(it.end - it.new));
        [it.topic.clone(), it.partition.to_string(), old, number(it.new), lag, effect]
    });
    plan.to.iter().for_each(|to| client.say(&format!("The new position is {}.", to.description)));
    client.say(&table(["TOPIC", "PART", "OLD", "NEW", "NEW LAG", "EFFECT"], rows));
    let (group, offsets) = (escape(&plan.group), count(plan.changes.len(), "offset"));
    match &plan.conflict {
        Some(conflict) if confirm.dry_run => output::note(&escape(&conflict.message)),
        Some(conflict) => return Err(conflict.clone().into()),
        None => {}
    }
    let question = match plan.creates_group {
        true => format!("Group {group} does not exist. Create it with {offsets}?"),
        false => format!("Change {offsets} of group {group}?"),
    };
    let is_applied = confirm.confirm(&question)?;
    if is_applied {
        admin.apply_offsets(plan)?;
    }
    let result = json!({ "group": plan.group, "to": plan.to, "changes": plan.changes, "dry_run": !is_applied });
    client.print(&result, |_| match (is_applied, plan.creates_group) {
        (false, _) => "Dry run: nothing was changed.".to_owned(),
        (true, true) => format!("Created group {group} with {offsets}."),
        (true, false) => format!("Changed {offsets} of group {group}."),
    });
    SUCCESS
}

fn delete(admin: &AdminClient, client: &ClientArgs, name: &str, topic: Option<&str>, confirm: ConfirmArgs) -> Outcome {
    let group = if topic.is_some() { admin.measured_group(name)? } else { admin.existing_group(name)? };
    let offsets = match topic {
        Some(topic) => group.positioned_in(topic)?.len(),
        None => group.check_stopped().map(|()| group.partitions.iter().filter(|it| it.committed.is_some()).count())?,
    };
    let subject = escape(&match topic {
        Some(topic) => format!("{} of group {name} in topic {topic}", count(offsets, "offset")),
        None => format!("group {name} with {}", count(offsets, "offset")),
    });
    let is_applied = confirm.confirm(&format!("Delete {subject}? Its consumers then start at auto.offset.reset."))?;
    match topic {
        _ if !is_applied => {}
        Some(topic) => admin.delete_group_offsets(&group, topic)?,
        None => admin.delete_group(name)?,
    }
    let result = json!({ "group": name, "topic": topic, "offsets": offsets, "dry_run": !is_applied });
    client.print(&result, |_| format!("{} {subject}.", if is_applied { "Deleted" } else { "Would delete" }));
    SUCCESS
}
