//! The `corelog topic` subcommands.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use corelog_broker::stats::summary::Durability;
use engine_control::controller::operations::api::Goal;
use engine_metadata::configs::config_docs;
use engine_metadata::configs::topic_configs::DURABILITY;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::operations::{self, MoveArgs};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{self, DRY_RUN, at_least, count, list, note, number, or_dash, size, table};
use super::records::{self, ConsumeArgs, ProduceArgs};
use super::topic_selection::{NamePatterns, TopicSelection};
use crate::admin::ErrorKind;
use crate::admin::configs::ConfigSource;
use crate::admin::explain::command::Command;
use crate::admin::offsets::Position;
use crate::admin::topics::{ConfigChange, TopicChange, TopicDescription, TopicSpec, TopicSummary, Trim};
use crate::admin::values;

/// The subcommands of `corelog topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// List the topics with their sizes
    List {
        /// The names to list.
        #[command(flatten)]
        patterns: NamePatterns,
        /// Also list the internal topics, such as __consumer_offsets
        #[arg(long)]
        internal: bool,
    },
    /// Create topics
    Create(CreateArgs),
    /// Show the durability, record count, partitions, offsets and configs of topics
    Describe {
        /// The topics.
        #[command(flatten)]
        topics: TopicSelection,
        /// Show all configs, not only those set on the topic
        #[arg(long)]
        all_configs: bool,
    },
    /// Change a topic. Asks first if the change can delete records, moves replicas, or adds partitions to a
    /// compacted topic
    Alter(AlterArgs),
    /// Delete topics with all their records
    Delete {
        /// The topics
        #[arg(required = true, value_name = "TOPIC")]
        topics: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete the oldest records of a topic
    Trim(TrimArgs),
    /// Write each line of standard input as a record
    Produce(ProduceArgs),
    /// Print the records of topics. Commits no offsets without --group. Exits with status 3 if an open
    /// transaction or a deletion keeps it from reading some offsets
    Consume(ConsumeArgs),
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The names of the new topics
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Number of partitions [default: the cluster's num.partitions]
    #[arg(long, short, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Replication factor [default: the cluster's default.replication.factor]
    #[arg(long, short, alias = "replication-factor", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(i16).range(1..))]
    replicas: Option<i16>,
    /// A topic config, such as retention.ms=7d or retention.bytes=10GiB. Can be repeated
    #[arg(long = "config", short, value_name = "KEY=VALUE", value_parser = values::config)]
    configs: Vec<(String, String)>,
    /// Succeed without a change if the topic exists
    #[arg(long)]
    if_not_exists: bool,
    /// Check that the topic can be created, but change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub struct AlterArgs {
    /// The topic
    topic: String,
    /// Raise the number of partitions. Most keys then belong to another partition
    #[arg(long, short, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Set a topic config, such as retention.ms=7d. Can be repeated
    #[arg(long = "config", short, value_name = "KEY=VALUE", value_parser = values::config)]
    configs: Vec<(String, String)>,
    /// Remove a topic config, so that the cluster's default applies. Can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Change the replication factor. Shows the plan, asks, and follows the copying; see corelog cluster moves
    #[arg(long, short, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["partitions", "configs", "unset"])]
    replicas: Option<u16>,
    #[command(flatten)]
    moves: MoveArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, Args)]
pub struct TrimArgs {
    /// The topic
    topic: String,
    /// Delete the records before this position: an offset, a time such as -7d or 2026-03-01, or latest for all
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, value_parser = values::trim_position)]
    to: Position,
    /// Trim only these partitions [default: all]
    #[arg(long = "partition", short, value_name = "INDEX,...", value_delimiter = ',')]
    partitions: Vec<i32>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) fn run(Family { command, client }: Family<TopicCommand>) -> Outcome {
    match command {
        TopicCommand::List { patterns, internal } => {
            let is_wanted = patterns.compile()?;
            let mut topics = client.connect()?.topic_summaries()?;
            topics.retain(|topic| (internal || !topic.is_internal) && is_wanted(&topic.name));
            client.print(&topics, |topics| match patterns.no_match("topic") {
                Some(text) if topics.is_empty() => text,
                _ => render_list(topics),
            });
            note_silent_brokers(topics.iter().flat_map(|topic| &topic.silent_brokers));
            if topics.iter().any(|topic| topic.is_controller_missing) {
                note("corelog: no controller responds, so the state of the topics is unknown. Run `corelog explain`.");
            }
            SUCCESS
        }
        TopicCommand::Create(args) => create(&client, args),
        TopicCommand::Describe { topics, all_configs } => describe(&client, &topics, all_configs),
        TopicCommand::Alter(args) => alter(&client, args),
        TopicCommand::Delete { topics, confirm } => delete(&client, topics, confirm),
        TopicCommand::Trim(args) => trim(&client, &args),
        TopicCommand::Produce(args) => records::produce(&client, &args),
        TopicCommand::Consume(args) => records::consume(&client, args),
    }
}

fn describe(client: &ClientArgs, selection: &TopicSelection, all_configs: bool) -> Outcome {
    let admin = client.connect()?;
    let topics = admin.describe_topics(selection.resolve(&admin)?)?;
    let render = || Vec::from_iter(topics.iter().map(|topic| render_description(topic, all_configs))).join("\n\n");
    match selection.is_list() {
        true => client.print(&topics, |_| render()),
        false => client.print(&topics[0], |_| render()),
    }
    for problem in BTreeSet::from_iter(topics.iter().flat_map(|topic| &topic.problems)) {
        note(&format!("corelog: some details are missing: {problem}"));
    }
    note_silent_brokers(topics.iter().flat_map(|topic| &topic.silent_brokers));
    SUCCESS
}

fn note_silent_brokers<'a>(brokers: impl Iterator<Item = &'a i32>) {
    for id in BTreeSet::from_iter(brokers) {
        note(&format!(
            "corelog: broker {id} does not respond, so the state of its partitions is unknown. Run `corelog explain`."
        ));
    }
}

fn render_list(topics: &[TopicSummary]) -> String {
    if topics.is_empty() {
        return "There are no topics. Create one with `corelog topic create NAME`.".to_owned();
    }
    let rows = topics.iter().map(|it| {
        let is_stale = it.is_controller_missing || !it.silent_brokers.is_empty();
        let state = match (it.leaderless, it.under_replicated) {
            (0, _) if is_stale => "unknown".to_owned(),
            (0, 0) => "ok".to_owned(),
            (0, partitions) => format!("{partitions} under-replicated"),
            (partitions, _) => format!("{} offline", at_least(partitions, is_stale)),
        };
        [it.name.clone(), number(it.partitions), it.replicas.to_string(), or_dash(it.size_bytes.map(size)), state]
    });
    table(["TOPIC", "PARTITIONS", "REPLICAS", "SIZE", "STATE"], rows)
}

fn render_description(topic: &TopicDescription, all_configs: bool) -> String {
    let broker = |id: &i32| format!("{id}{}", if topic.silent_brokers.contains(id) { "?" } else { "" });
    let partitions = topic.partitions.iter().map(|it| {
        let [start, end] = [it.start_offset, it.end_offset].map(|offset| or_dash(offset.map(number)));
        let (index, leader) = (it.info.partition.to_string(), or_dash(it.info.leader.as_ref().map(broker)));
        let isr = list(it.info.isr.iter().map(broker));
        [index, leader, list(&it.info.replicas), isr, start, end, or_dash(it.size_bytes.map(size))]
    });
    let configs = topic.configs.iter().filter(|(_, it)| all_configs || it.source == ConfigSource::Topic);
    let configs =
        configs.map(|(name, it)| [name.clone(), config_value(name, it.value.as_deref()), it.source.name().into()]);
    let configs = Vec::from_iter(configs);
    let (shape, TopicDescription { name, id, .. }) = (shape(topic.partitions.len(), topic.replicas), topic);
    let durability = topic.durability.map(|it| format!("\nDurability: {}", render_durability(name, it)));
    let records = match topic.max_records {
        None => "unknown".to_owned(),
        Some(0) => "0".to_owned(),
        Some(records) => format!("up to {}", number(records)),
    };
    let mut parts = vec![
        format!("{name}  {shape}  id {id}\nRecords: {records}{}", durability.unwrap_or_default()),
        table(["PARTITION", "LEADER", "REPLICAS", "ISR", "START", "END", "SIZE"], partitions),
    ];
    parts.extend((!configs.is_empty()).then(|| table(["CONFIG", "VALUE", "SOURCE"], configs)));
    parts.join("\n\n")
}

fn render_durability(topic: &str, durability: Durability) -> String {
    if durability.is_partly_relaxed() {
        let command = Command::SetRelaxed(topic.to_owned()).line(&[]);
        return format!(
            "relaxed. With acks=1 or without followers, crashes can lose the newest records.\n\
             acks=all with followers still waits for the flush. To relax that too,\n\
             set the config again: {command}"
        );
    }
    if durability.is_relaxed {
        return "relaxed. Records are acknowledged before the flush, so crashes can lose the newest ones.".to_owned();
    }
    let mut text = "flushed. Records are acknowledged after the flush.".to_owned();
    if durability.is_overridden {
        text += "\ndurability=relaxed has no effect with flush.messages=1, or on a topic with Corelog's own state.";
    }
    if durability.allows_receipts {
        text +=
            "\nThe topic has been relaxed, so after a stop of all replicas a partition waits for all electable ones.";
    }
    text
}

fn shape(partitions: impl std::fmt::Display, replicas: impl std::fmt::Display) -> String {
    format!("{}, {}", count(partitions, "partition"), count(replicas, "replica"))
}

/// Returns a config's value, followed by its meaning if it is a duration, a size or a rate.
pub(super) fn config_value(name: &str, value: Option<&str>) -> String {
    let meaning = value.and_then(|value| values::config_meaning(name, value));
    format!("{}{}", or_dash(value.map(output::escape)), meaning.map_or_default(|meaning| format!(" ({meaning})")))
}

/// Returns the lines of a diff for a planned change.
pub(super) fn render_change(change: &TopicChange) -> String {
    let TopicChange { name, partitions, replicas, .. } = change;
    let mut lines = match change.old_partitions {
        None if *partitions < 0 || *replicas < 0 => vec![format!("+ {name}")],
        None => vec![format!("+ {name}: {}", shape(partitions, replicas))],
        Some(old) if old == *partitions => vec![format!("~ {name}")],
        Some(old) => vec![format!("~ {name}"), format!("    partitions: {old} -> {partitions}")],
    };
    lines.extend(change.configs.iter().map(|ConfigChange { name, old, new }| {
        let origin = if old == new && name != DURABILITY { " from the default" } else { "" };
        let new = new.as_deref().map_or("the default".to_owned(), |new| config_value(name, Some(new)));
        match change.old_partitions {
            None => format!("    {name}: {new}"),
            Some(_) => format!("    {name}: {}{origin} -> {new}", config_value(name, old.as_deref())),
        }
    }));
    if change.configs.iter().any(|it| it.sets_relaxed() && it.old == it.new) {
        lines.push("    acks=all with followers will no longer wait for the flush.".to_owned());
    }
    if change.moves_compacted_keys {
        lines
            .push("    Most keys move to another partition, so compaction keeps their old values for ever.".to_owned());
    }
    lines.extend(change.may_delete_records.then(|| format!("    {}", deletion_warning(change.max_deleted_records))));
    lines.join("\n")
}

/// Returns the sentence for a change that can delete up to `max_records` existing records.
pub(super) fn deletion_warning(max_records: Option<u64>) -> String {
    format!("This can delete records: {}.", output::max_records(max_records))
}

/// Prints a note with those of the newly set configs `names` that Corelog ignores.
pub(super) fn note_ignored_configs<'a>(names: impl Iterator<Item = &'a String>) {
    let ignored = BTreeSet::from_iter(names.map(String::as_str).filter(|name| config_docs::is_ignored(name)));
    if !ignored.is_empty() {
        note(&format!(
            "These configs are accepted, but have no effect in Corelog: {}.",
            Vec::from_iter(ignored).join(", ")
        ));
    }
}

/// Like [`note_ignored_configs`], for the configs that `changes` set.
pub(super) fn note_ignored_changes(changes: &[TopicChange]) {
    let configs = changes.iter().flat_map(|change| &change.configs);
    note_ignored_configs(configs.filter(|config| config.new.is_some()).map(|config| &config.name));
}

fn create(client: &ClientArgs, args: CreateArgs) -> Outcome {
    let CreateArgs { mut names, partitions, replicas, configs, if_not_exists, dry_run } = args;
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let admin = client.connect()?;
    let create = |name: &str, dry_run: bool| {
        let configs = configs.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        match admin.create_topic(&TopicSpec { name: name.to_owned(), partitions, replicas, configs }, dry_run) {
            Err(error) if error.kind == ErrorKind::AlreadyExists && if_not_exists => Ok(None),
            Err(error) if error.kind == ErrorKind::AlreadyExists => {
                Err(error.and("Change it with `corelog topic alter`, or pass --if-not-exists"))
            }
            created => created.map(Some),
        }
    };
    // A mistake in a later name must not leave the command half done.
    for name in names.iter().skip(1).filter(|_| !dry_run) {
        create(name, true)?;
    }
    let mut changes = Vec::new();
    let mut lines: Vec<String> = Vec::new();
    for name in &names {
        let change = create(name, dry_run).inspect_err(|_| lines.iter().for_each(|line| client.say(line)))?;
        lines.push(match &change {
            None => format!("Topic {name} exists already."),
            Some(change) if dry_run => render_change(change),
            Some(change) if change.partitions < 0 || change.replicas < 0 => format!("Created topic {name}."),
            Some(change) => format!("Created topic {name} with {}.", shape(change.partitions, change.replicas)),
        });
        if !dry_run {
            let set = change.iter().flat_map(|it| &it.configs).map(|it| (&it.name, it.new.as_deref()));
            let amounts = set.filter(|(name, new)| new.and_then(|new| values::config_meaning(name, new)).is_some());
            lines.extend(amounts.map(|(name, new)| format!("    {name}: {}", config_value(name, new))));
        }
        let is_relaxed = change.iter().flat_map(|it| &it.configs).any(ConfigChange::sets_relaxed);
        if is_relaxed && !configs.iter().any(|(key, _)| key == DURABILITY) && !dry_run {
            lines.push("It has durability=relaxed, from the cluster's default.topic.durability.".to_owned());
        }
        changes.extend(change);
    }
    lines.extend((dry_run && !changes.is_empty()).then(|| DRY_RUN.to_owned()));
    note_ignored_changes(&changes);
    client.print(&json!({ "changes": changes, "dry_run": dry_run }), |_| lines.join("\n"));
    SUCCESS
}

fn alter(client: &ClientArgs, args: AlterArgs) -> Outcome {
    let AlterArgs { topic, partitions, configs, unset, replicas, moves, confirm } = args;
    if let Some(replicas) = replicas {
        return operations::run(client, &Goal::SetReplicas { topics: vec![topic], replicas }, moves, confirm);
    }
    if moves.throttle.is_some() || moves.detach {
        return Err(Failure::usage("--throttle and --detach apply only to --replicas"));
    }
    if let Some((key, _)) = configs.iter().find(|(key, _)| unset.contains(key)) {
        return Err(Failure::usage(format!("Pass {key} to either --config or --unset")));
    }
    let set = configs.into_iter().map(|(key, value)| (key, Some(value)));
    let configs = set.chain(unset.into_iter().map(|key| (key, None))).collect();
    let spec = TopicSpec { name: topic.clone(), partitions, replicas: None, configs };
    if spec.partitions.is_none() && spec.configs.is_empty() {
        return Err(Failure::usage("No change is given; see `corelog topic alter --help`"));
    }
    let admin = client.connect()?;
    let change = Some(admin.plan_topic(&spec)?).filter(|change| !change.is_empty());
    note_ignored_changes(change.as_slice());
    if let Some(change) = &change {
        client.say(&render_change(change));
        let is_harmless = !change.may_delete_records && !change.moves_compacted_keys;
        let question = if change.may_delete_records {
            format!("Change topic {topic}, which can delete {}?", output::max_records(change.max_deleted_records))
        } else {
            format!("Add partitions to the compacted topic {topic}? That cannot be undone.")
        };
        if (ConfirmArgs { yes: confirm.yes || is_harmless, ..confirm }).confirm(&question)? {
            admin.change_topic(change).map_err(|failed| Failure::unfinished(failed.is_partial, failed.error))?;
        }
    }
    client.print(&json!({ "changes": change.as_slice(), "dry_run": confirm.dry_run }), |_| match change {
        None => format!("Topic {topic} already has these settings."),
        Some(_) if confirm.dry_run => DRY_RUN.to_owned(),
        Some(_) => format!("Changed topic {topic}."),
    });
    SUCCESS
}

fn delete(client: &ClientArgs, mut names: Vec<String>, confirm: ConfirmArgs) -> Outcome {
    let admin = client.connect()?;
    names.sort();
    names.dedup();
    let topics = admin.named_topics(&Vec::from_iter(names.iter().map(String::as_str)))?;
    if let Some(topic) = topics.iter().find(|topic| topic.is_internal) {
        let name = &topic.name;
        return Err(format!(
            "Topic {name} is internal, and deleting it would lose the state of groups or transactions"
        )
        .into());
    }
    if confirm.dry_run {
        admin.check_unprotected(names.iter().map(String::as_str))?;
    }
    let records = admin.max_records(&topics);
    let total = records.iter().copied().sum::<Option<u64>>();
    let described =
        topics.iter().map(|topic| format!("{} ({})", topic.name, count(topic.partitions.len(), "partition")));
    let described = format!("{} with {}", described.collect::<Vec<_>>().join(", "), output::max_records(total));
    let warning = match topics.iter().any(|topic| topic.name == engine::node::schema_log::TOPIC) {
        true => " Without the schemas of the registry, records cannot be decoded.",
        false => "",
    };
    if confirm.confirm(&format!("Delete {described}?{warning}"))? {
        let mut failures = Vec::new();
        for ((topic, records), outcome) in topics.iter().zip(records).zip(admin.delete_topics(&topics)) {
            match outcome {
                Ok(()) => client.say(&format!("Deleted topic {} with {}.", topic.name, output::max_records(records))),
                Err(error) => failures.push((&topic.name, error)),
            }
        }
        if let Some((_, first)) = failures.first() {
            let rest = format!("Not deleted: {}", list(failures.iter().map(|(name, _)| name)));
            return Err(Failure::unfinished(failures.len() < topics.len(), first.clone().and(rest)));
        }
    }
    let result = json!({ "topics": names, "max_deleted_records": total, "dry_run": confirm.dry_run });
    client.print(&result, |_| match confirm.dry_run {
        true => format!("This would delete {described}.\n{DRY_RUN}"),
        false => String::new(),
    });
    SUCCESS
}

fn trim(client: &ClientArgs, TrimArgs { topic, to, partitions, confirm }: &TrimArgs) -> Outcome {
    let admin = client.connect()?;
    let trims = admin.plan_trim(topic, partitions, *to)?;
    if confirm.dry_run {
        admin.check_unprotected([topic.as_str()].into_iter())?;
    }
    let deleted = |it: &Trim| it.start_offset - it.old_start_offset;
    // Compaction and transaction markers leave offsets without records.
    let total = format!("up to {}", count(trims.iter().map(deleted).sum::<i64>(), "record"));
    let position = to.describe();
    if !trims.is_empty() {
        client.say(&format!("The records before {position}:"));
        let rows =
            trims.iter().map(|it| [it.partition.into(), it.old_start_offset, it.start_offset, deleted(it)].map(number));
        client.say(&table(["PARTITION", "OLD START", "NEW START", "DELETED"], rows));
        if confirm.confirm(&format!("Delete {total} of topic {topic}?"))? {
            let results = admin.trim(topic, &trims)?;
            let failures: Vec<_> = results.into_iter().filter_map(|(key, it)| Some((key, it.err()?))).collect();
            if let Some((key, first)) = failures.first() {
                let done = trims.len() - failures.len();
                let rest = list(failures.iter().map(|(key, _)| key.partition));
                let note = format!("Trimmed {done} of {}. Not trimmed: {rest}", count(trims.len(), "partition"));
                return Err(Failure::unfinished(done > 0, first.clone().about(key).and(note)));
            }
        }
    }
    let result = json!({ "topic": topic, "to": to.to_string(), "partitions": trims, "dry_run": confirm.dry_run });
    client.print(&result, |_| match () {
        () if trims.is_empty() => format!("Topic {topic} has no records before {position}."),
        () if confirm.dry_run => DRY_RUN.to_owned(),
        () => format!("Deleted {total}."),
    });
    SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_with_a_silent_broker_is_never_ok() {
        let state = |leaderless, silent: &[i32]| {
            let topic = TopicSummary {
                name: "t".to_owned(),
                is_internal: false,
                partitions: 3,
                replicas: 3,
                size_bytes: None,
                leaderless,
                under_replicated: 0,
                silent_brokers: silent.iter().copied().collect(),
                is_controller_missing: false,
            };
            render_list(&[topic]).rsplit("  ").next().map(str::to_owned).unwrap()
        };
        assert_eq!([state(0, &[]), state(0, &[1]), state(2, &[1])], ["ok", "unknown", "≥2 offline"]);
    }
}
