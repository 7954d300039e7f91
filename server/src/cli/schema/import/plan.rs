//! Compares the source of an import with the target.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde_json::{Map, Value};

use super::source::{COPIED_CONFIGS, Snapshot, Version, check_interrupt};
use crate::cli::interrupt::Interrupt;
use crate::cli::output::{or_dash, progress};
use crate::cli::schema::api::{Reader, RegistryResult, Schema, optional, subject_path};
use crate::registry::client::{Method, RegistryClient, RegistryError};

pub(super) const IMPORT_MODE: &str = "IMPORT";

/// One change of the target.
pub(super) enum Step<'a> {
    Register(&'a Version),
    /// A soft deletion.
    Delete(&'a Version),
    /// Sets the configs of a subject, or the global ones.
    Configure(Option<&'a str>, &'a Map<String, Value>),
    /// Removes the mode IMPORT, in which a killed import has left a subject.
    EndImportMode(&'a str),
}

impl<'a> Step<'a> {
    pub(super) fn subject(&self) -> Option<&'a str> {
        match *self {
            Step::Register(version) | Step::Delete(version) => Some(&version.subject),
            Step::Configure(subject, _) => subject,
            Step::EndImportMode(subject) => Some(subject),
        }
    }
}

impl fmt::Display for Step<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Register(version) => version.fmt(f),
            Step::Delete(version) => write!(f, "the deletion of {version}"),
            Step::Configure(Some(subject), config) => {
                write!(f, "the config {} of subject {subject}", Value::from((*config).clone()))
            }
            Step::Configure(None, config) => write!(f, "the global config {}", Value::from((*config).clone())),
            Step::EndImportMode(subject) => write!(f, "the mode of subject {subject}"),
        }
    }
}

/// The differences between the source and the target.
#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The changes that give the target the content of the source, in an order in which it accepts them.
    pub steps: Vec<Step<'a>>,
    /// The ids and versions that name another schema in the target.
    pub conflicts: Vec<String>,
    /// The other differences that no step removes.
    pub problems: Vec<String>,
    /// The compatibility levels that were set in the target, and that a step changes.
    pub replaced_levels: Vec<String>,
    /// The number of the source's ids that name the same schema in the target.
    pub verified_ids: usize,
}

/// Returns true if the registry has rejected the content of a request, so that other requests can still succeed.
pub(super) fn is_refusal(error: &RegistryError) -> bool {
    matches!(error.status, Some(400 | 404 | 409 | 413 | 414 | 422))
}

/// Turns a refusal, such as that of a name that the target cannot have, into the default value.
fn unless_refused<T: Default>(result: RegistryResult<T>) -> RegistryResult<T> {
    result.or_else(|error| if is_refusal(&error) { Ok(T::default()) } else { Err(error) })
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        source: &'a Snapshot,
        target: &RegistryClient,
        timeout: Duration,
        interrupt: Interrupt,
    ) -> RegistryResult<Plan<'a>> {
        let reader = Reader::new(target, timeout);
        let mut plan = Plan::default();
        let bar = progress("Comparing", (source.subjects.len() + source.versions.len()) as u64, "{percent}%");
        let existing = reader.subjects("", true)?;
        let mut versions_here = BTreeMap::new();
        for subject in bar.wrap_iter(source.subjects.iter()) {
            check_interrupt(interrupt)?;
            if existing.binary_search(subject).is_ok() {
                versions_here.insert(subject, optional(reader.versions(subject))?.unwrap_or_default());
            }
            if unless_refused(reader.mode(Some(subject)))?.is_some_and(|mode| mode == IMPORT_MODE) {
                plan.steps.push(Step::EndImportMode(subject));
            }
        }
        let mut verified = BTreeSet::new();
        let mut deletions = Vec::new();
        for version in bar.wrap_iter(source.versions.iter()) {
            check_interrupt(interrupt)?;
            let is_deleted_here = versions_here.get(&version.subject).and_then(|it| it.get(&version.number)).copied();
            let by_id = optional(reader.get::<Schema>(&format!("/schemas/ids/{}", version.id)))?;
            match &by_id {
                Some(found) if is_same(target, reader, version, found)? => drop(verified.insert(version.id)),
                Some(_) => plan.conflicts.push(format!("{version}: this id names another schema here")),
                None => {}
            }
            match is_deleted_here {
                None => plan.steps.push(Step::Register(version)),
                Some(is_deleted_here) => {
                    let id = reader.version(&version.subject, version.number, true)?.id;
                    if id != Some(version.id) {
                        plan.conflicts.push(format!("{version}: this version has the id {} here", or_dash(id)));
                    } else if by_id.is_none() {
                        plan.conflicts.push(format!("{version}: this version exists here, but its id is not found"));
                    } else if is_deleted_here && !version.is_deleted {
                        plan.problems.push(format!("{version}: it is soft-deleted only here, and stays so"));
                    }
                }
            }
            if version.is_deleted && is_deleted_here != Some(true) {
                deletions.push(Step::Delete(version));
            }
        }
        // A version can be deleted only after the versions that refer to it.
        plan.steps.extend(deletions.into_iter().rev());
        // Configs come last, because the deletion of a subject's last version can remove them.
        for (subject, config) in source.configs.iter().filter(|(_, config)| !config.is_empty()) {
            check_interrupt(interrupt)?;
            let here = unless_refused(reader.config(subject.as_deref()))?;
            let is_default = |value: &Value| subject.is_none() && *value == Value::Bool(false);
            if config.iter().any(|(name, value)| here.get(name).map_or(!is_default(value), |it| it != value)) {
                plan.steps.push(Step::Configure(subject.as_deref(), config));
                let own = if subject.is_some() { here } else { reader.get("/config?withoutDefaults=true")? };
                plan.replaced_levels.extend(replaced_level(subject.as_deref(), &own, config));
            }
        }
        bar.finish_and_clear();
        plan.verified_ids = verified.len();
        Ok(plan)
    }
}

/// Describes the change of the compatibility level from the config `old` to `new`, if both have one and they differ.
fn replaced_level(subject: Option<&str>, old: &Map<String, Value>, new: &Map<String, Value>) -> Option<String> {
    let [old, new] = [old, new].map(|config| config.get(COPIED_CONFIGS[0]).and_then(Value::as_str));
    let (old, new) = old.zip(new).filter(|(old, new)| old != new)?;
    let scope = subject.map_or("the global level".to_owned(), |subject| format!("subject {subject}"));
    Some(format!("{scope}: {old} -> {new}"))
}

/// Returns true if `found`, which has the id of `version` in the target, is the schema of `version`.
///
/// Each registry formats the texts in its own way. If they differ, the target looks the source's text up in a subject
/// that has the id.
fn is_same(target: &RegistryClient, reader: Reader<'_>, version: &Version, found: &Schema) -> RegistryResult<bool> {
    let body = version.schema.body();
    if body == found.body() {
        return Ok(true);
    }
    let subjects =
        unless_refused(reader.list::<String>(&format!("/schemas/ids/{}/subjects?deleted=true", version.id)))?;
    let Some(subject) = subjects.iter().find(|it| **it == version.subject).or(subjects.first()) else {
        return Ok(false);
    };
    let path = format!("{}?deleted=true", subject_path(subject));
    let matched = unless_refused(target.request(Method::POST, &path, Some(&body)))?;
    // An import can give one schema several ids.
    let has_equal_content = serde_json::from_value(matched.clone()).is_ok_and(|it: Schema| it.body() == found.body());
    Ok(matched["id"] == version.id || has_equal_content)
}
