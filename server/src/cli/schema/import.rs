//! `corelog schema import`: copies another registry, the source, into this one, the target.
//!
//! The command reads all of the source, compares it with the target, and makes the changes that are missing. A second
//! comparison verifies them. It keeps no state, so another run continues an interrupted one.
//!
//! Invariant: the source is used only through a [`Reader`], and gets only the credentials of the `--from` flags.

mod changes;
mod plan;
mod source;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use self::changes::Writer;
use self::plan::{Plan, Step};
use self::source::Snapshot;
use super::api::Reader;
use super::unusable::{self, Unusable};
use crate::cli::args::{ClientArgs, ConfirmArgs};
use crate::cli::interrupt::Interrupt;
use crate::cli::outcome::{Failure, Outcome, health};
use crate::cli::output::{DRY_RUN, count, listing, note};
use crate::registry::client::{RegistryClient, RegistryLogin};

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// URL of the registry to copy. It is only read
    #[arg(long, value_name = "URL")]
    from: String,
    /// User name or API key for that registry
    #[arg(long, value_name = "NAME", requires = "from_password_file")]
    from_user: Option<String>,
    /// File with the password of --from-user
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
    /// PEM file with the CA of that registry's certificate [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The result of the command. In a dry run or after a conflict, the numbers of changes are the planned ones.
#[derive(Default, Serialize)]
struct Report {
    source: String,
    subjects: usize,
    versions: usize,
    copied_versions: usize,
    deleted_versions: usize,
    changed_configs: usize,
    verified_ids: usize,
    /// The ids and versions that name another schema in the target.
    conflicts: Vec<String>,
    /// The items that could not be copied, with the reasons.
    problems: Vec<String>,
    /// The schemas that are copied although Corelog cannot parse them.
    unusable: Vec<Unusable>,
    dry_run: bool,
}

impl Report {
    fn add(&mut self, step: &Step<'_>) {
        match step {
            Step::Register(_) => self.copied_versions += 1,
            Step::Delete(_) => self.deleted_versions += 1,
            Step::Configure(..) => self.changed_configs += 1,
            Step::EndImportMode(_) => {}
        }
    }

    fn render(&self) -> String {
        let versions = count(self.copied_versions, "version");
        let deleted = count(self.deleted_versions, "version");
        let configs = count(self.changed_configs, "config");
        let problems = listing("Not copied", &self.problems) + &unusable::render(&self.unusable);
        if !self.conflicts.is_empty() {
            return listing("Conflicts", &self.conflicts).trim_start().to_owned();
        }
        if self.dry_run {
            return format!(
                "This would copy {versions}, soft-delete {deleted} and set {configs}.{problems}\n{DRY_RUN}"
            );
        }
        let ids = count(self.verified_ids, "schema id");
        format!("Copied {versions}, soft-deleted {deleted} and set {configs}. Verified {ids}.{problems}")
    }
}

pub(super) fn run(client: &ClientArgs, target: &RegistryClient, args: &ImportArgs, interrupt: Interrupt) -> Outcome {
    let login = RegistryLogin {
        user: args.from_user.as_deref(),
        password_file: args.from_password_file.as_deref(),
        ca: args.from_ca.as_deref(),
    };
    let source = RegistryClient::external(&args.from, login, client.timeout)?;
    if source.url() == target.url() {
        return Err(Failure::usage(format!("--from names {}, which is the registry to copy to", source.url())));
    }
    let stopped = |has_changed: bool, reason: String| {
        let effect = if has_changed { "Run the command again to continue" } else { "Nothing was changed" };
        let message = format!("{}. {effect}", reason.trim_end_matches('.'));
        if interrupt.is_requested() { Failure::interrupted(message) } else { Failure::unfinished(has_changed, message) }
    };
    let snapshot = Snapshot::read(Reader::new(&source, client.timeout), interrupt);
    let snapshot = snapshot.map_err(|error| stopped(false, format!("Cannot read the source: {error}")))?;
    client.say(&snapshot.describe(source.url()));
    let unusable = snapshot.unusable(interrupt);
    let unusable = unusable.map_err(|error| stopped(false, format!("Cannot check the schemas: {error}")))?;
    let compare = || Plan::new(&snapshot, target, client.timeout, interrupt);
    let plan = compare().map_err(|error| stopped(false, format!("Cannot compare the registries: {error}")))?;
    let mut report = Report {
        source: source.url().to_owned(),
        subjects: snapshot.subjects.len(),
        versions: snapshot.versions.len(),
        conflicts: plan.conflicts,
        problems: [snapshot.problems.clone(), plan.problems].concat(),
        unusable,
        dry_run: args.confirm.dry_run,
        ..Report::default()
    };
    if report.conflicts.is_empty() && !plan.replaced_levels.is_empty() {
        client.say(listing("Compatibility levels to replace", &plan.replaced_levels).trim_start());
        let levels = count(plan.replaced_levels.len(), "compatibility level");
        args.confirm.confirm(&format!("Import, and replace {levels} that this registry has set?"))?;
    }
    if report.dry_run || !report.conflicts.is_empty() {
        plan.steps.iter().for_each(|step| report.add(step));
        let configs = plan.steps.iter().filter(|step| matches!(step, Step::Configure(..))).map(Step::to_string);
        if report.conflicts.is_empty() {
            client.say(listing("Configs to set", &Vec::from_iter(configs)).trim_start());
        }
    } else {
        let mut writer = Writer::new(target, client.timeout, interrupt);
        let refused = writer.apply(&plan.steps, |step| report.add(step));
        let refused = refused.map_err(|reason| {
            if !report.problems.is_empty() {
                note(listing("Not copied", &report.problems).trim_start());
            }
            stopped(writer.has_changed(), reason)
        })?;
        let rest = compare().map_err(|error| stopped(true, format!("Cannot verify the copy: {error}")))?;
        report.verified_ids = rest.verified_ids;
        let known = BTreeSet::from_iter(refused.iter().map(|(step, _)| step.clone()));
        let missing = rest.steps.iter().map(Step::to_string).filter(|step| !known.contains(step));
        let missing = missing.map(|step| (step, "the registry does not show the change afterwards".to_owned()));
        report.problems.extend(refused.into_iter().chain(missing).map(|(step, reason)| format!("{step}: {reason}")));
        report.problems.extend(rest.conflicts);
    }
    client.print(&report, Report::render);
    if !report.conflicts.is_empty() {
        let remedy = "Import into an empty registry, or first delete the conflicting versions with --permanent";
        return Err(format!(
            "The registries have {}; nothing was changed. {remedy}",
            count(report.conflicts.len(), "conflict")
        )
        .into());
    }
    health(report.problems.is_empty() && report.unusable.is_empty())
}
