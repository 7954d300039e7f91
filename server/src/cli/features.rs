//! The `corelog cluster features` commands.

use clap::{Args, Subcommand};
use engine_metadata::acls::Host;
use engine_metadata::features::CORELOG_VERSION;
use engine_runtime::version::Version;
use serde_json::json;
use wire::protocol::ErrorCode;

use super::args::{ClientArgs, ConfirmArgs};
use super::outcome::{Outcome, SUCCESS};
use super::output;
use crate::admin::acls::Acl;
use crate::admin::explain::command::Command;
use crate::admin::features::{Feature, FeatureChange};
use crate::admin::{AdminClient, AdminResult, values};

/// The arguments of `corelog cluster features`.
#[derive(Debug, Args)]
pub struct FeaturesArgs {
    #[command(subcommand)]
    command: Option<FeaturesCommand>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum FeaturesCommand {
    /// List the features with their finalized and supported levels (the default command)
    List,
    /// Raise or lower the levels of features
    Set {
        /// The new levels, such as share.version=1
        #[arg(required = true, value_name = "NAME=LEVEL", value_parser = parse_level)]
        levels: Vec<(String, i16)>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Raise every feature to the highest level that all brokers support
    Upgrade(ConfirmArgs),
}

fn parse_level(text: &str) -> Result<(String, i16), String> {
    let parsed = values::key_value(text).ok().and_then(|(name, level)| Some((name, level.parse().ok()?)));
    parsed.filter(|(_, level)| *level >= 0).ok_or("expected NAME=LEVEL, such as share.version=1".to_owned())
}

/// Prints and returns the ACLs that begin to allow access when `corelog.version` rises from level `from` to `to`.
pub(super) fn show_new_grants(client: &ClientArgs, admin: &AdminClient, from: i16, to: i16) -> AdminResult<Vec<Acl>> {
    if from >= Version::V2.level() || to < Version::V2.level() {
        return Ok(Vec::new());
    }
    let mut grants = match admin.acls() {
        Err(error) if error.code == Some(ErrorCode::SecurityDisabled) => Vec::new(),
        acls => Vec::from_iter(acls?),
    };
    grants.retain(|acl| acl.permission == "allow" && matches!(Host::parse(&acl.host), Host::Range(..)));
    if !grants.is_empty() {
        let title = "These ACLs for address ranges have had no effect, and allow access from corelog.version 2 on:";
        client.say(&format!("{title}\n{}\n", super::acl::render(&grants)));
    }
    Ok(grants)
}

/// Prints and returns the relaxed topics on which `acks=all` with followers still waits for the flush.
/// Returns `None` if they cannot be read, which does not fail an upgrade.
pub(super) fn show_partly_relaxed(client: &ClientArgs, admin: &AdminClient) -> Option<Vec<String>> {
    let all = admin.topics().and_then(|topics| admin.durabilities(&Vec::from_iter(topics.iter().map(|it| &*it.name))));
    let all = all.inspect_err(|error| output::note(&format!("The relaxed topics are unknown: {error}"))).ok()?;
    let names = Vec::from_iter(all.into_iter().filter(|(_, it)| it.is_partly_relaxed()).map(|(name, _)| name));
    if !names.is_empty() {
        let commands = names.iter().map(|name| format!("  {}\n", Command::SetRelaxed(name.clone()).line(&[])));
        client.say(&format!(
            "On these relaxed topics, acks=all with followers still waits for the flush. To relax that too,\n\
             set the config again:\n{}",
            String::from_iter(commands)
        ));
    }
    Some(names)
}

pub(super) fn run(FeaturesArgs { command, client }: FeaturesArgs) -> Outcome {
    let admin = client.connect()?;
    let list = admin.features()?;
    list.warnings.iter().for_each(|warning| output::note(warning));
    let (changes, confirm) = match command.unwrap_or(FeaturesCommand::List) {
        FeaturesCommand::Set { levels, confirm } => (list.changes_to(&levels.into_iter().collect())?, confirm),
        FeaturesCommand::Upgrade(confirm) => (list.upgrades(), confirm),
        FeaturesCommand::List => {
            let row =
                |it: &Feature| [it.name.clone(), it.level.to_string(), format!("{} to {}", it.min_level, it.max_level)];
            client.print(&list, |list| output::table(["FEATURE", "LEVEL", "SUPPORTED"], list.features.iter().map(row)));
            return SUCCESS;
        }
    };
    let new_grants = match changes.iter().find(|it| it.name == CORELOG_VERSION) {
        Some(change) => show_new_grants(&client, &admin, change.from, change.to)?,
        None => Vec::new(),
    };
    let describe = |it: &FeatureChange| format!("{} from {} to {}", it.name, it.from, it.to);
    let described = changes.iter().map(describe).collect::<Vec<_>>().join(", and ");
    let mut text = "The features already have these levels.".to_owned();
    if !changes.is_empty() {
        admin.update_features(&changes, true)?;
        text = format!("Would change {described}.");
        if confirm.confirm(&format!("Change {described}? Some levels cannot be lowered again."))? {
            admin.update_features(&changes, false)?;
            text = format!("Changed {described}.");
        }
    }
    let raises_version = changes.iter().any(|it| it.name == CORELOG_VERSION);
    let partly_relaxed = if raises_version { show_partly_relaxed(&client, &admin) } else { Some(Vec::new()) };
    let result = json!({
        "changes": changes,
        "dry_run": confirm.dry_run,
        "new_grants": new_grants,
        "partly_relaxed_topics": partly_relaxed,
    });
    client.print(&result, |_| text);
    SUCCESS
}
