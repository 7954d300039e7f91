//! The `corelog cluster config` commands.

use clap::{Args, Subcommand};
use engine_coordinator::pattern::Pattern;
use engine_metadata::configs::topic_policy::PROTECTED_PATTERN;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::mirror::some_of;
use super::outcome::{Outcome, SUCCESS};
use super::output;
use super::topic::{config_value, deletion_warning, note_ignored_configs};
use crate::admin::cluster_configs::{ClusterConfigs, ConfigUpdate, NodeConfig};
use crate::admin::configs::{ConfigChanges, ConfigSource};
use crate::admin::{AdminClient, values};

/// The subcommands of `corelog cluster config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// List the broker configs that are set, with the source of each value
    List {
        /// Also list the configs that have their default
        #[arg(long)]
        all: bool,
        /// Show only this node
        #[arg(long, value_name = "ID")]
        node: Option<i32>,
    },
    /// Show broker configs by name
    Get {
        /// The names of the configs
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Show only this node
        #[arg(long, value_name = "ID")]
        node: Option<i32>,
    },
    /// Change broker configs without a restart. Asks first if that can delete records
    Set {
        /// The new values. Durations and sizes may have units, as in log.retention.ms=7d
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = values::config)]
        configs: Vec<(String, String)>,
        /// The nodes to change.
        #[command(flatten)]
        scope: ChangeScope,
    },
    /// Remove values that were set with this command, so that the next source applies again
    Delete {
        /// The names of the configs
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// The nodes to change.
        #[command(flatten)]
        scope: ChangeScope,
    },
}

/// The flags of a change of broker configs.
#[derive(Debug, Clone, Copy, Args)]
pub struct ChangeScope {
    /// Change only this node. Its value takes precedence over the value for all nodes
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) fn run(Family { command, client }: Family<ConfigCommand>) -> Outcome {
    match command {
        ConfigCommand::List { all, node } => {
            let mut configs = client.connect()?.cluster_configs(node)?;
            configs.configs.retain(|it| all || it.entry.source != ConfigSource::Default);
            show(&client, &configs, &[])
        }
        ConfigCommand::Get { names, node } => {
            let (mut configs, mut unset) = (client.connect()?.cluster_configs(node)?, Vec::new());
            for name in &names {
                unset.extend(configs.values_of(name)?.is_empty().then_some(name.as_str()));
            }
            configs.configs.retain(|it| names.contains(&it.name));
            show(&client, &configs, &unset)
        }
        ConfigCommand::Set { configs, scope } => {
            change(&client, &configs.into_iter().map(|(name, value)| (name, Some(value))).collect(), scope)
        }
        ConfigCommand::Delete { names, scope } => {
            change(&client, &names.into_iter().map(|name| (name, None)).collect(), scope)
        }
    }
}

fn show(client: &ClientArgs, configs: &ClusterConfigs, unset: &[&str]) -> Outcome {
    client.print(configs, |configs| {
        let row = |NodeConfig { name, entry, nodes }: &NodeConfig| {
            let value = if entry.is_sensitive { "(hidden)".to_owned() } else { output::or_dash(entry.value.as_ref()) };
            let nodes = if nodes.len() > 1 && *nodes == configs.nodes { "all".to_owned() } else { output::list(nodes) };
            let is_dynamic = if entry.is_read_only { "no" } else { "yes" };
            [name.clone(), entry.source.name().to_owned(), is_dynamic.to_owned(), nodes, value]
        };
        let head = ["NAME", "SOURCE", "DYNAMIC", "NODES", "VALUE"];
        let table = (!configs.configs.is_empty()).then(|| output::table(head, configs.configs.iter().map(row)));
        let unset = unset.iter().map(|name| format!("{name} is not set, so it has its default."));
        table.into_iter().chain(unset).collect::<Vec<_>>().join("\n")
    });
    configs.warnings.iter().for_each(|warning| output::note(warning));
    SUCCESS
}

fn change(client: &ClientArgs, changes: &ConfigChanges, ChangeScope { node, confirm }: ChangeScope) -> Outcome {
    let (admin, dry_run) = (client.connect()?, confirm.dry_run);
    let updates = admin.alter_cluster_configs(node, changes, true)?;
    note_ignored_configs(updates.iter().filter(|it| !it.is_deleted).map(|it| &it.name));
    let scope = node.map_or("all nodes".to_owned(), |id| format!("node {id}"));
    let destructive = updates.iter().filter(|it| it.may_delete_records).map(|it| {
        let understood = |value: &String| config_value(&it.name, Some(value));
        let new = it.value.as_ref().map_or("its next source".to_owned(), understood);
        let old = Vec::from_iter(it.old_values.iter().map(understood)).join(" or ");
        let old = if old.is_empty() { old } else { format!(" from {old}") };
        format!("{}{old} to {new}", it.name)
    });
    let destructive = destructive.collect::<Vec<_>>().join(", and ");
    let names = Vec::from_iter(updates.iter().filter(|it| it.may_delete_records).map(|it| it.name.as_str()));
    let max_records = if names.is_empty() { Some(0) } else { admin.max_inheriting_records(&names) };
    let warning = format!("{} Only the topics that you may describe are counted.", deletion_warning(max_records));
    if !names.is_empty() && (confirm.yes || dry_run) {
        client.say(&warning);
    }
    let question = format!("Change {destructive} for {scope}? {warning}");
    if (ConfirmArgs { yes: confirm.yes || destructive.is_empty(), ..confirm }).confirm(&question)? {
        admin.alter_cluster_configs(node, changes, false)?;
    }
    let line = |ConfigUpdate { name, is_deleted, value, overridden_on, .. }: &ConfigUpdate| {
        let verb = match (dry_run, is_deleted) {
            (false, false) => "Set",
            (false, true) => "Deleted",
            (true, false) => "Would set",
            (true, true) => "Would delete",
        };
        let value = value.as_ref().map_or(String::new(), |value| format!("={}", config_value(name, Some(value))));
        let overrides = overridden_on.iter().map(|id| {
            format!("\nNode {id} keeps its own value until `corelog cluster config delete {name} --node {id}`.")
        });
        format!("{verb} {name}{value} for {scope}.{}", String::from_iter(overrides))
    };
    let result = json!({ "node": node, "dry_run": dry_run, "changes": updates, "max_deleted_records": max_records });
    client.print(&result, |_| updates.iter().map(line).collect::<Vec<_>>().join("\n"));
    if let Some(Some(pattern)) = changes.get(PROTECTED_PATTERN) {
        describe_protection(&admin, pattern).inspect(|text| client.say(text));
    }
    SUCCESS
}

/// Says which topics `pattern` matches, because a wrong pattern would otherwise show only when a topic is deleted.
fn describe_protection(admin: &AdminClient, pattern: &str) -> Option<String> {
    let mut pattern = Pattern::compile(pattern.trim()).ok()?;
    let topics = admin.topics().ok()?;
    let names = topics.iter().map(|topic| topic.name.as_str());
    let names = Vec::from_iter(names.filter(|name| pattern.is_match(name) != Ok(false)));
    if names.is_empty() {
        let advice = "It is a regular expression for the whole name, such as orders-.*";
        return Some(format!("The pattern matches no topic that you may describe. {advice}"));
    }
    Some(format!("The pattern matches {}: {}.", units::count(names.len(), "topic"), some_of(&names, names.len())))
}
