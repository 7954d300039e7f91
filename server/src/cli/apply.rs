//! `corelog apply`, which brings topics, ACLs and quotas to the state that TOML files describe.

pub(super) mod files;
mod plan;
pub(super) mod scope;
pub(super) mod tables;

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use self::files::State;
use self::plan::{Plan, Pruning};
use self::scope::{Scope, Selector};
use super::acl::warn_of_unread_groups;
use super::args::{ClientArgs, ConfirmArgs};
use super::outcome::{Failure, Outcome, SUCCESS, health};
use super::output::{DRY_RUN, note};
use super::topic::{deletion_warning, note_ignored_changes};

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// TOML files with a table for each topic, ACL and quota, directories of such files, or - for standard input
    #[arg(long = "file", short, value_name = "FILE", required = true, num_args = 1..)]
    files: Vec<PathBuf>,
    /// Change nothing, and exit with status 3 if the cluster differs from the files. A config that was set by hand
    /// counts, and so does everything in --scope that the files omit
    #[arg(long)]
    check: bool,
    /// Remove the ACLs and quotas in --scope that the files omit
    #[arg(long, requires = "scope")]
    prune: bool,
    /// Also remove the configs of the listed topics, and the limits of the listed quotas, that the files do not set
    #[arg(long)]
    prune_configs: bool,
    /// The part of the cluster for which the files are complete: all, topics[=PREFIX], acls[=PREFIX], quotas[=PREFIX]
    /// or principal=NAME. Can be repeated
    #[arg(long, value_name = "SCOPE", value_parser = Selector::parse)]
    scope: Vec<Selector>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// The result for `--json`.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    plan: &'a Plan,
    dry_run: bool,
}

pub(super) fn run(ApplyArgs { files, check, prune, prune_configs, scope, confirm, client }: ApplyArgs) -> Outcome {
    if !scope.is_empty() && !check && !prune {
        return Err(Failure::usage("--scope needs --check or --prune. It does not limit what the files change"));
    }
    let wanted = files::read(&files)?;
    warn_of_unused_selectors(&scope, &wanted);
    let admin = client.connect()?;
    let pruning = Pruning { configs: prune_configs || check, scope: Scope(&scope) };
    let mut plan = Plan::new(&admin, &wanted, pruning).map_err(|error| error.and("Nothing was changed"))?;
    plan.warnings.iter().for_each(|warning| note(&format!("Warning: {warning}")));
    warn_of_unread_groups(&admin, &plan.acls.added);
    if !check {
        plan.validate(&admin, &wanted)?;
    }
    if plan.has_drift() {
        client.say(&plan.render());
    }
    if check {
        let verdict = if plan.has_drift() { "differs from" } else { "matches" };
        if plan.topics.iter().flat_map(|it| &it.configs).any(|it| it.new.is_none()) {
            note("Only --prune-configs removes a config that the files omit.");
        }
        client.print(&Report { plan: &plan, dry_run: true }, |_| format!("The cluster {verdict} the files."));
        return health(!plan.has_drift());
    }
    note_ignored_changes(&plan.topics);
    let mut question = format!("Apply the changes to {}?", plan.amounts());
    if plan.topics.iter().any(|change| change.may_delete_records) {
        let total = plan.topics.iter().map(|change| change.max_deleted_records).sum();
        question = format!("{question} {}", deletion_warning(total));
    }
    if plan.has_changes() && confirm.confirm(&question)? {
        plan.execute(&admin)?;
    }
    client.print(&Report { plan: &plan, dry_run: confirm.dry_run }, |_| match () {
        () if !plan.has_changes() => "There is nothing to change.".to_owned(),
        () if confirm.dry_run => DRY_RUN.to_owned(),
        () => format!("Applied the changes to {}.", plan.amounts()),
    });
    SUCCESS
}

/// A mistyped scope would hide all drift, and the wrong files would prune all of the scope.
fn warn_of_unused_selectors(selectors: &[Selector], wanted: &State) {
    for selector in selectors {
        let scope = Scope(std::slice::from_ref(selector));
        let is_used = wanted.topics.iter().any(|spec| scope.has_topic(&spec.name))
            || wanted.acls.iter().any(|acl| scope.has_acl(acl))
            || wanted.quotas.iter().any(|quota| scope.has_quota(&quota.entity));
        if !is_used {
            note(&format!("Warning: the files have nothing in the scope {selector}."));
        }
    }
}
