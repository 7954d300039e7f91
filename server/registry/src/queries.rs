//! Answers the requests that change nothing. Every list has only the subjects that the caller may read (G15).

use engine::node::schema_log::Writer;
use engine_metadata::acls::Operation;
use schemas::Format;
use serde_json::json;

use crate::candidate::Candidate;
use crate::error::{self, Error};
use crate::follower::View;
use crate::records::{Fields, Setting, Version};
use crate::reply::{Body, Entry, Reply};
use crate::request::{Parameters, Part, Query, QueryKind, Selector, Submitted};
use crate::schema::{Metadata, Name, SchemaKey};
use crate::session::{Closure, Scope, Session};
use crate::state::State;

/// The memory for each version that a list may have.
const LIST_ENTRY_BYTES: usize = 2 * size_of::<Entry>();
/// The most unusable schemas in one response.
const MAX_UNUSABLE: usize = 50;

/// Returns the version that `selector` names.
pub(crate) fn select<'s>(
    state: &'s State,
    subject: &str,
    selector: Selector,
    with_deleted: bool,
) -> Result<(i32, &'s Version), Error> {
    let latest = state.versions(subject, with_deleted).next_back().ok_or_else(|| Error::subject_not_found(subject))?;
    let Selector::Number(number) = selector else { return Ok(latest) };
    let found = state.version(subject, number).filter(|version| with_deleted || !version.is_deleted);
    Ok((number, found.ok_or_else(|| Error::version_not_found(number))?))
}

/// Returns a setting as a response shows it. Without a value, that is the default.
pub(crate) fn with_default(setting: Setting, fields: Option<&Fields>) -> Fields {
    let (name, default) = match setting {
        Setting::Config => ("compatibilityLevel", "BACKWARD"),
        Setting::Mode => ("mode", "READWRITE"),
    };
    let mut fields = fields.cloned().unwrap_or_default();
    if !fields.0.contains_key(name) {
        fields.set(name, default);
    }
    fields
}

fn entry(state: &State, subject: &Name, (number, version): (i32, &Version)) -> Entry {
    Entry {
        version: Some((subject.clone(), number)),
        id: Some(version.id),
        has_guid: true,
        is_deleted: version.is_deleted,
        schema: Some(state.schema_of(version).clone()),
        ..Entry::default()
    }
}

/// Returns true if the parameters `deleted` and `deletedOnly` select something that is or is not deleted.
fn is_listed(parameters: &Parameters, is_deleted: bool) -> bool {
    if parameters.is_set("deletedOnly") { is_deleted } else { !is_deleted || parameters.is_set("deleted") }
}

impl Session<'_> {
    /// Answers `query` from `view`, which must come from [`crate::view_for`].
    ///
    /// # Errors
    /// The error of the REST API.
    pub fn answer(&self, view: &View, query: &Query) -> Result<Reply, Error> {
        let state = &view.state;
        let parameters = &query.parameters;
        let with_deleted = parameters.is_set("deleted");
        if matches!(query.kind, QueryKind::Subjects | QueryKind::Schemas) {
            self.parsers.reserve(state.version_count() * LIST_ENTRY_BYTES)?;
        }
        let body = match &query.kind {
            QueryKind::Constant(value) => Body::Value(value.clone()),
            QueryKind::ClusterId => {
                let clusters =
                    json!({ "kafka-cluster": self.cluster_id, "schema-registry-cluster": "schema-registry" });
                Body::Value(json!({ "scope": { "path": [], "clusters": clusters } }))
            }
            QueryKind::Status => self.status(view),
            QueryKind::Unusable => self.unusable(state, parameters)?,
            QueryKind::Subjects => {
                let is_deleted = |subject: &Name| state.versions(subject, false).next_back().is_none();
                let subjects = self.subjects(state, parameters).filter(|it| is_listed(parameters, is_deleted(it)));
                Body::Names(parameters.page(subjects.cloned()))
            }
            QueryKind::Schemas => {
                let is_latest_only = parameters.is_set("latestOnly");
                let entries = self.subjects(state, parameters).flat_map(|subject| {
                    let first = state.versions(subject, with_deleted).next_back().filter(|_| is_latest_only);
                    let first = first.map_or(0, |(number, _)| number);
                    let versions = state.versions(subject, with_deleted).filter(move |(number, _)| *number >= first);
                    versions.map(move |version| entry(state, subject, version))
                });
                Body::Entries(parameters.page(entries))
            }
            QueryKind::Schema(key, part) => self.schema(state, *key, *part, parameters)?,
            QueryKind::Versions(subject) => {
                self.require(Operation::Describe, Some(subject))?;
                let versions = || state.versions(subject, true).filter(|it| is_listed(parameters, it.1.is_deleted));
                versions().next().ok_or_else(|| Error::subject_not_found(subject))?;
                Body::Numbers(parameters.page(versions().map(|(number, _)| number)))
            }
            QueryKind::Version(subject, selector, Part::ReferencedBy) => {
                self.require(Operation::Describe, Some(subject))?;
                let (number, _) = select(state, subject, *selector, true)?;
                let is_used = |id: &i32| self.users(state, *id, false).next().is_some();
                Body::Numbers(parameters.page(state.referrers_of(subject, number).filter(is_used)))
            }
            QueryKind::Version(subject, selector, part) => {
                let number = if let Selector::Number(number) = selector { Some(*number) } else { None };
                self.require_version(state, subject, number)?;
                // Clients resolve references with this request, also after a forced deletion (G5).
                let is_referenced = |number| state.referring_versions(subject, number, false).next().is_some();
                let found = select(state, subject, *selector, with_deleted || number.is_some_and(is_referenced))?;
                self.single(state, entry(state, subject, found), *part, parameters)?
            }
            QueryKind::ByMetadata(subject) => {
                self.require(Operation::Describe, Some(subject))?;
                let has_properties = |(_, version): &(i32, &Version)| {
                    let metadata = state.schema_of(version).metadata.as_deref().and_then(Metadata::parse);
                    let properties = metadata.and_then(|it| it.properties).unwrap_or_default();
                    let mut wanted = parameters.all("key").zip(parameters.all("value"));
                    wanted.all(|(name, value)| properties.get(name).is_some_and(|it| it == value))
                };
                select(state, subject, Selector::Latest, with_deleted)?;
                let found = state.versions(subject, with_deleted).rfind(has_properties);
                let found = found.ok_or_else(|| Error::schema_not_found(None))?;
                self.single(state, entry(state, subject, found), Part::All, parameters)?
            }
            QueryKind::Lookup(subject, submitted) => {
                self.require(Operation::Describe, Some(subject))?;
                let candidate = Candidate::new(self, state, subject, &submitted.schema, parameters)?;
                let found = candidate.find_version(with_deleted)?;
                select(state, subject, Selector::Latest, with_deleted)?;
                let found = candidate.accept(found.ok_or_else(|| Error::schema_not_found(None))?);
                self.single(state, entry(state, subject, found), Part::All, parameters)?
            }
            QueryKind::Check(subject, selector, submitted) => {
                self.check(state, subject, *selector, submitted, parameters)?
            }
            QueryKind::Setting(setting, subject) => self.setting(state, *setting, subject.as_deref(), parameters)?,
        };
        Ok(Reply(body))
    }

    /// Describes the registry. The counts need Describe on the cluster.
    pub(crate) fn status(&self, view: &View) -> Body {
        let state = &view.state;
        let name = match view.page.as_ref().map(|page| page.writer) {
            None => "empty",
            Some(Writer::Corelog) => "owned",
            Some(Writer::Foreign) => "foreign",
            Some(Writer::Mirror) => "mirrored",
            Some(Writer::Restore) => "restoring",
        };
        Body::Value(match self.permissions.allows(Operation::Describe, Scope::Cluster) {
            true => json!({
                "state": name,
                "subjects": state.subjects.size(),
                "schemas": state.schemas.size(),
                "skipped_records": state.skipped_records,
                "next_id": view.page.as_ref().map_or(1, |page| state.next_id(page)),
                "memory_bytes": state.bytes.max(state.record_bytes),
                "max_memory_bytes": self.max_state_bytes,
            }),
            false => json!({ "state": name }),
        })
    }

    /// Lists the readable schemas that do not parse, beginning at the id `from` (G23). A large registry needs several
    /// requests, each of which continues at the `next` of the previous one.
    fn unusable(&self, state: &State, parameters: &Parameters) -> Result<Body, Error> {
        let from: i32 = parameters.all("from").next().and_then(|text| text.parse().ok()).unwrap_or(0);
        let mut unproven =
            state.schemas.range(from..).filter(|(_, it)| !matches!(it.fingerprints.get(), Some(Some(_))));
        let mut found = Vec::new();
        for (id, schema) in unproven.by_ref() {
            let Some((subject, number)) = self.users(state, *id, true).next() else { continue };
            if let Err(reason) = self.analyze_stored(state, schema)? {
                let reason = format!("{reason:.500}");
                found.push(json!({ "id": id, "subject": &**subject, "version": number, "reason": reason }));
            }
            if found.len() == MAX_UNUSABLE || !self.parsers.has_spare_time() {
                break;
            }
        }
        Ok(Body::Value(json!({ "unusable": found, "next": unproven.next().map(|(id, _)| id) })))
    }

    /// Returns the readable subjects that begin with `subjectPrefix`.
    fn subjects<'s>(&'s self, state: &'s State, parameters: &'s Parameters) -> impl Iterator<Item = &'s Name> {
        let prefix = parameters.all("subjectPrefix").next().unwrap_or_default();
        // These stand for all contexts and for the default one.
        let prefix = prefix.strip_prefix(":*:").or(prefix.strip_prefix(":.:")).unwrap_or(prefix);
        let subjects = state.subjects.range(Name::from(prefix)..).map(|(subject, _)| subject);
        subjects.take_while(move |subject| subject.starts_with(prefix)).filter(|subject| self.may_read(subject))
    }

    /// Returns the readable versions that have the schema `id`.
    fn users<'s>(&'s self, state: &'s State, id: i32, with_deleted: bool) -> impl Iterator<Item = (&'s Name, i32)> {
        state.users_of(id).filter(move |(subject, number)| {
            state.version(subject, *number).is_some_and(|it| with_deleted || !it.is_deleted) && self.may_read(subject)
        })
    }

    fn schema(&self, state: &State, key: SchemaKey, part: Part, parameters: &Parameters) -> Result<Body, Error> {
        let id = self.readable_id(state, key)?;
        let users = self.users(state, id, parameters.is_set("deleted"));
        Ok(match part {
            Part::Subjects => {
                let mut subjects = Vec::from_iter(users.map(|(subject, _)| subject.clone()));
                subjects.dedup();
                Body::Names(parameters.page(subjects.into_iter()))
            }
            Part::Versions => {
                let entry = |(subject, number): (&Name, _)| Entry {
                    version: Some((subject.clone(), number)),
                    ..Entry::default()
                };
                Body::Entries(parameters.page(users.map(entry)))
            }
            Part::Ids => Body::Value(json!([{ "context": ".", "id": id }])),
            Part::All | Part::Text | Part::ReferencedBy => {
                let entry = Entry {
                    has_guid: matches!(key, SchemaKey::Guid(_)),
                    max_id: state.schemas.last().map(|(id, _)| *id).filter(|_| parameters.is_set("fetchMaxId")),
                    schema: Some(state.schemas[&id].clone()),
                    ..Entry::default()
                };
                self.single(state, entry, part, parameters)?
            }
        })
    }

    /// Returns the body for one schema, in the format that the request asks for.
    fn single(&self, state: &State, mut entry: Entry, part: Part, parameters: &Parameters) -> Result<Body, Error> {
        if let Some(schema) = &entry.schema
            && parameters.converted_format() == Some(schema.format)
            && (schema.format == Format::Protobuf || !schema.references.is_empty())
        {
            entry.serialized = Some(self.parsers.serialize(schema.format, &Closure::of(state, schema)?.source(self)?)?);
        }
        Ok(if part == Part::Text { Body::Text(entry) } else { Body::Entry(entry) })
    }

    fn check(
        &self,
        state: &State,
        subject: &str,
        selector: Option<Selector>,
        submitted: &Submitted,
        parameters: &Parameters,
    ) -> Result<Body, Error> {
        self.require(Operation::Describe, Some(subject))?;
        let only = match selector {
            None => None,
            Some(Selector::Latest) => state.versions(subject, false).next_back(),
            Some(Selector::Number(number)) => Some(
                select(state, subject, Selector::Number(number), false).or(Err(Error::version_not_found(number)))?,
            ),
        };
        let is_verbose = parameters.is_set("verbose");
        let candidate = Candidate::new(self, state, subject, &submitted.schema, parameters);
        let messages = match candidate.and_then(|candidate| candidate.incompatibilities(only)) {
            Err(error) if is_verbose && error.error_code == error::INVALID_SCHEMA => vec![error.message],
            messages => messages?,
        };
        Ok(Body::Value(match is_verbose {
            true => json!({ "is_compatible": messages.is_empty(), "messages": messages }),
            false => json!({ "is_compatible": messages.is_empty() }),
        }))
    }

    fn setting(
        &self,
        state: &State,
        setting: Setting,
        subject: Option<&str>,
        parameters: &Parameters,
    ) -> Result<Body, Error> {
        // `corelog schema import` must tell a level that was set from the default.
        if subject.is_none() && parameters.is_set("withoutDefaults") {
            return Ok(Body::Fields(state.own_setting(setting, None).cloned().unwrap_or_default()));
        }
        let global = with_default(setting, state.own_setting(setting, None));
        let Some(subject) = subject else { return Ok(Body::Fields(global)) };
        self.require(Operation::Describe, Some(subject))?;
        match (state.own_setting(setting, Some(subject)), setting) {
            (own, _) if parameters.is_set("defaultToGlobal") => {
                let mut merged = global;
                merged.0.extend(own.into_iter().flat_map(|own| own.0.clone()));
                Ok(Body::Fields(merged))
            }
            (Some(own), _) => Ok(Body::Fields(own.clone())),
            (None, Setting::Config) => {
                Err(Error::new(error::CONFIG_NOT_FOUND, format!("Subject '{subject}' has no config of its own.")))
            }
            (None, Setting::Mode) => {
                Err(Error::new(error::MODE_NOT_FOUND, format!("Subject '{subject}' has no mode of its own.")))
            }
        }
    }
}
