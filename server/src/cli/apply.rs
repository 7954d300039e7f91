//! `corelog apply`, which brings topics to the state that a TOML file describes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;
use serde_json::json;
use toml::{Table, Value};

use super::args::{ClientArgs, ConfirmArgs, read_input};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{DRY_RUN, count, list};
use super::topic::{deletion_warning, note_ignored_changes, render_change};
use crate::admin::configs::ConfigChanges;
use crate::admin::topics::TopicSpec;
use crate::admin::values;
use crate::config::describe_toml_error;

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// TOML file with a table for each topic, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Also remove the configs of the listed topics that the file does not set
    #[arg(long)]
    prune_configs: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    topic: Vec<Topic>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Topic {
    name: String,
    partitions: Option<i32>,
    replicas: Option<i16>,
    #[serde(default)]
    config: Table,
}

pub(super) fn run(ApplyArgs { file, prune_configs, confirm, client }: ApplyArgs) -> Outcome {
    let specs =
        parse(&read_input(&file)?).map_err(|reason| format!("The file {} is invalid: {reason}", file.display()))?;
    let admin = client.connect()?;
    let mut changes = admin.plan_topics(&specs, prune_configs).map_err(|error| error.and("Nothing was changed"))?;
    changes.retain(|change| !change.is_empty());
    changes.iter().for_each(|change| client.say(&render_change(change)));
    note_ignored_changes(&changes);
    let topics = count(changes.len(), "topic");
    let mut question = format!("Apply the changes to {topics}?");
    if changes.iter().any(|change| change.may_delete_records) {
        let total = changes.iter().map(|change| change.max_deleted_records).sum();
        question = format!("{question} {}", deletion_warning(total));
    }
    if !changes.is_empty() && confirm.confirm(&question)? {
        for (done, change) in changes.iter().enumerate() {
            admin.change_topic(change).map_err(|failed| {
                let rest = list(changes[done..].iter().map(|change| &change.name));
                let remedy = format!("Applied the changes to {done} of {topics}; run the command again for {rest}");
                Failure::unfinished(done > 0 || failed.is_partial, failed.error.about(&change.name).and(remedy))
            })?;
        }
    }
    client.print(&json!({ "changes": changes, "dry_run": confirm.dry_run }), |_| match () {
        () if changes.is_empty() => "The topics already match the file.".to_owned(),
        () if confirm.dry_run => DRY_RUN.to_owned(),
        () => format!("Applied the changes to {topics}."),
    });
    SUCCESS
}

fn parse(text: &str) -> Result<Vec<TopicSpec>, String> {
    let file: File = toml::from_str(text).map_err(|error| describe_toml_error(text, &error))?;
    // A script that has failed leaves an empty file, which must not count as applied.
    if file.topic.is_empty() {
        return Err("it lists no topics; expected a table [[topic]] for each".to_owned());
    }
    let mut names = BTreeSet::new();
    let spec = |Topic { name, partitions, replicas, config }| {
        if !names.insert(name.clone()) {
            return Err(format!("the topic {name} is listed twice"));
        }
        if partitions.is_some_and(|count| count < 1) || replicas.is_some_and(|count| count < 1) {
            return Err(format!("the partitions and replicas of the topic {name} must be at least 1"));
        }
        let mut configs = ConfigChanges::new();
        add_configs("", config, &mut configs).map_err(|reason| format!("topic {name}: {reason}"))?;
        Ok(TopicSpec { name, partitions, replicas, configs })
    };
    file.topic.into_iter().map(spec).collect()
}

/// Adds the values of `table`. TOML reads an unquoted name with dots as nested tables, which this joins again.
fn add_configs(prefix: &str, table: Table, configs: &mut ConfigChanges) -> Result<(), String> {
    for (key, value) in table {
        let name = format!("{prefix}{key}");
        if let Value::Table(table) = value {
            add_configs(&format!("{name}."), table, configs)?;
            continue;
        }
        let text = text_of(&value).ok_or("expected a string, a number, a boolean or a list".to_owned());
        let text =
            text.and_then(|text| values::config_value(&name, &text)).map_err(|reason| format!("{name}: {reason}"))?;
        if configs.insert(name.clone(), Some(text)).is_some() {
            return Err(format!("{name} is set twice"));
        }
    }
    Ok(())
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(format!("{number:?}")),
        Value::Boolean(value) => Some(value.to_string()),
        Value::Array(items) => Some(items.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        Value::Datetime(_) | Value::Table(_) => None,
    }
}
