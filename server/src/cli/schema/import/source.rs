//! Reads everything that an import copies. The source is not trusted: it may be inconsistent, cyclic or endless.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemas::{Referenced, Source};
use serde_json::{Map, Value};

use crate::cli::interrupt::Interrupt;
use crate::cli::output::{count, progress, size};
use crate::cli::schema::api::{Reader, RegistryResult, Schema, is_unset, optional};
use crate::cli::schema::unusable::Unusable;
use crate::registry::workers::{WorkerError, Workers};

/// The limits of a snapshot, which is held in memory.
const MAX_VERSIONS: usize = 1_000_000;
const MAX_BYTES: usize = 1 << 30;
/// The longest name of a subject that is copied, in bytes. Each version repeats the name.
const MAX_SUBJECT_BYTES: usize = 4_096;
/// The beginning of the name of a subject in a context.
const CONTEXT_PREFIX: &str = ":.";
/// The configs that are copied, by their names in a response.
pub(super) const COPIED_CONFIGS: [&str; 2] = ["compatibilityLevel", "normalize"];

/// A version of a subject in the source.
pub(super) struct Version {
    pub subject: String,
    pub number: i32,
    pub id: i32,
    pub is_deleted: bool,
    pub schema: Schema,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {} of subject {} (id {})", self.number, self.subject, self.id)
    }
}

/// The content of the source.
#[derive(Default)]
pub(super) struct Snapshot {
    pub subjects: Vec<String>,
    /// Each version comes after the versions that it refers to.
    pub versions: Vec<Version>,
    /// The [`COPIED_CONFIGS`] that are set, globally and by subject.
    pub configs: BTreeMap<Option<String>, Map<String, Value>>,
    /// The source's items that are missing from the snapshot, with the reasons.
    pub problems: Vec<String>,
    bytes: usize,
    listed_versions: usize,
}

/// Fails once a signal has arrived.
pub(super) fn check_interrupt(interrupt: Interrupt) -> Result<(), String> {
    if interrupt.is_requested() { Err("interrupted by a signal".to_owned()) } else { Ok(()) }
}

impl Snapshot {
    pub(super) fn read(source: Reader<'_>, interrupt: Interrupt) -> RegistryResult<Snapshot> {
        let mut snapshot = Snapshot::default();
        let names = source.subjects("", true)?;
        // Older registries have no contexts, and others have them but list only the default context's subjects.
        let mut contexts: BTreeSet<String> = match source.list("/contexts") {
            Err(error) if error.status.is_some_and(|status| status < 500 || status == 501) => BTreeSet::new(),
            contexts => contexts?,
        };
        snapshot.read_config(source, None)?;
        let bar = progress("Reading the source", names.len() as u64, "{pos}/{len} subjects");
        for name in bar.wrap_iter(names.into_iter()) {
            check_interrupt(interrupt)?;
            if let Some(rest) = name.strip_prefix(CONTEXT_PREFIX) {
                contexts.insert(format!(".{}", rest.split(':').next().unwrap_or_default()));
            } else if ["", ".", ".."].contains(&name.as_str()) || name.len() > MAX_SUBJECT_BYTES {
                snapshot.add_problem(format!("subject \"{name:.100}\": a URL cannot contain this name"))?;
            } else {
                snapshot.read_subject(source, name, interrupt)?;
            }
        }
        bar.finish_and_clear();
        for context in contexts.iter().filter(|context| *context != ".") {
            snapshot.add_problem(format!("context {context}: Corelog has no contexts"))?;
        }
        snapshot.sort_by_references();
        Ok(snapshot)
    }

    fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += bytes;
        if self.bytes > MAX_BYTES || self.listed_versions > MAX_VERSIONS {
            return Err(format!("it has more than {} or {}", count(MAX_VERSIONS, "version"), size(MAX_BYTES)));
        }
        Ok(())
    }

    fn add_problem(&mut self, problem: String) -> Result<(), String> {
        self.charge(problem.len())?;
        self.problems.push(problem);
        Ok(())
    }

    fn read_subject(&mut self, source: Reader<'_>, subject: String, interrupt: Interrupt) -> RegistryResult<()> {
        let Some(versions) = optional(source.versions(&subject))? else {
            return Ok(self.add_problem(format!("subject {subject}: the source lists it, but does not find it"))?);
        };
        self.listed_versions += versions.len();
        self.charge(subject.len())?;
        for (number, is_deleted) in versions {
            check_interrupt(interrupt)?;
            let schema = optional(source.version(&subject, number, true))?;
            let Some((id, schema)) = schema.and_then(|it| Some((it.id?, it))).filter(|(id, _)| *id >= 0 && number > 0)
            else {
                self.add_problem(format!("version {number} of subject {subject}: the source has no valid id for it"))?;
                continue;
            };
            let has_rules = schema.rule_set.as_ref().is_some_and(|rules| !is_unset(rules));
            let schema = Schema { subject: None, rule_set: None, ..schema };
            let version = Version { subject: subject.clone(), number, id, is_deleted, schema };
            if has_rules {
                // Clients encrypt fields by the rules, so a copy without them would expose those fields.
                self.add_problem(format!("{version}: it has a rule set, and Corelog has no rule sets"))?;
            } else {
                self.charge(subject.len() + version.schema.body().to_string().len())?;
                self.versions.push(version);
            }
        }
        self.read_config(source, Some(&subject))?;
        self.subjects.push(subject);
        Ok(())
    }

    fn read_config(&mut self, source: Reader<'_>, subject: Option<&str>) -> RegistryResult<()> {
        let scope = subject.map_or("the global config".to_owned(), |it| format!("the config of subject {it}"));
        let config = match source.config(subject) {
            Err(error) if error.status == Some(403) => return Ok(self.add_problem(format!("{scope}: {error}"))?),
            config => config?,
        };
        let mut copied = Map::new();
        for (name, value) in config {
            if COPIED_CONFIGS.contains(&name.as_str()) && (value.is_string() || value.is_boolean()) {
                self.charge(value.to_string().len())?;
                copied.insert(name, value);
            } else if !is_unset(&value) && name != "compatibility" {
                self.add_problem(format!("{name} in {scope}: Corelog does not have this setting"))?;
            }
        }
        self.configs.insert(subject.map(str::to_owned), copied);
        Ok(())
    }

    /// Moves each version behind its references, and otherwise keeps the order. Removes the versions that need a
    /// missing version or are in a cycle.
    fn sort_by_references(&mut self) {
        let mut referrers = BTreeMap::<(&str, i32), Vec<usize>>::new();
        let mut waiting_for = Vec::from_iter(self.versions.iter().map(|it| it.schema.references().len()));
        for (index, version) in self.versions.iter().enumerate() {
            for reference in version.schema.references() {
                referrers.entry((&reference.subject, reference.version)).or_default().push(index);
            }
        }
        let mut ready = BTreeSet::from_iter((0..waiting_for.len()).filter(|index| waiting_for[*index] == 0));
        let mut order = Vec::new();
        while let Some(index) = ready.pop_first() {
            order.push(index);
            let Version { subject, number, .. } = &self.versions[index];
            for referrer in referrers.remove(&(subject, *number)).unwrap_or_default() {
                waiting_for[referrer] -= 1;
                ready.extend((waiting_for[referrer] == 0).then_some(referrer));
            }
        }
        let mut unsorted = Vec::from_iter(self.versions.drain(..).map(Some));
        self.versions.extend(order.into_iter().filter_map(|index| unsorted[index].take()));
        let reason = "it refers to a version that is missing or cannot be copied, or to itself";
        self.problems.extend(unsorted.into_iter().flatten().map(|version| format!("{version}: {reason}")));
    }

    /// Parses each schema, and returns those that fail.
    pub(super) fn unusable(&self, interrupt: Interrupt) -> Result<Vec<Unusable>, String> {
        let keys = self.versions.iter().map(|it| (it.subject.as_str(), it.number));
        let positions = BTreeMap::from_iter(keys.zip(0..));
        let by_id = BTreeMap::from_iter(self.versions.iter().map(|it| (it.id, it)));
        let workers = Workers::new(None);
        let bar = progress("Checking", by_id.len() as u64, "{pos}/{len} schemas");
        let mut found = Vec::new();
        for (id, version) in bar.wrap_iter(by_id.into_iter()) {
            check_interrupt(interrupt)?;
            // The target refuses any other type, which is reported then.
            let Ok(format) = serde_json::from_value(version.schema.format().into()) else { continue };
            match self.with_references(version, &positions).and_then(|source| workers.analyze(format, &source)) {
                Ok(_) => {}
                Err(WorkerError::Unavailable(reason)) => return Err(reason),
                Err(error) => {
                    let reason = format!("{:.500}", error.to_string());
                    found.push(Unusable { id, subject: version.subject.clone(), version: version.number, reason });
                }
            }
        }
        bar.finish_and_clear();
        Ok(found)
    }

    /// `positions` has the index of each version, and therefore of each reference.
    fn with_references(
        &self,
        version: &Version,
        positions: &BTreeMap<(&str, i32), usize>,
    ) -> Result<Source, WorkerError> {
        let mut needed = BTreeMap::new();
        let mut bytes = version.schema.schema.len();
        let mut pending = Vec::from_iter(version.schema.references());
        while let Some(reference) = pending.pop() {
            let position = positions[&(reference.subject.as_str(), reference.version)];
            let schema = &self.versions[position].schema;
            if needed.insert((position, &reference.name), &schema.schema).is_none() {
                bytes += reference.name.len() + schema.schema.len();
                pending.extend(schema.references());
            }
            if needed.len() > registry::MAX_REFERENCES || bytes > registry::MAX_SOURCE_BYTES {
                return Err(WorkerError::Invalid("its references are too many or too large".to_owned()));
            }
        }
        let references =
            needed.into_iter().map(|((_, name), text)| Referenced { name: name.clone(), text: text.clone() });
        Ok(Source { text: version.schema.schema.clone(), references: references.collect() })
    }

    pub(super) fn describe(&self, url: &str) -> String {
        let ids = || self.versions.iter().map(|version| version.id);
        let range = ids().min().zip(ids().max()).map(|(min, max)| format!(", and ids from {min} to {max}"));
        let subjects = count(self.subjects.len(), "subject");
        let versions = count(self.versions.len(), "version");
        format!("The source, {url}, has {subjects} with {versions}{}.", range.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::schema::api::Reference;

    #[test]
    fn references_come_first_and_cycles_are_reported() {
        let version = |(subject, references): (&str, &str)| {
            let reference = |name: char| Reference { name: name.into(), subject: name.into(), version: 1 };
            let schema = Schema { references: Some(references.chars().map(reference).collect()), ..Schema::default() };
            Version { subject: subject.to_owned(), number: 1, id: 1, is_deleted: false, schema }
        };
        let versions =
            [("a", "cbb"), ("b", "c"), ("c", ""), ("d", "e"), ("e", "d"), ("f", "x"), ("g", "fc"), ("h", "")];
        let mut snapshot = Snapshot { versions: versions.map(version).into(), ..Snapshot::default() };
        snapshot.sort_by_references();
        assert_eq!(String::from_iter(snapshot.versions.iter().map(|it| it.subject.as_str())), "cbah");
        assert_eq!(snapshot.problems.len(), 4);
    }
}
