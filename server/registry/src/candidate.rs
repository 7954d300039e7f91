//! Compares a submitted schema with the stored ones: for equality (G19) and for compatibility (G3).

use std::rc::Rc;

use schemas::{Analysis, Format};

use crate::error::Error;
use crate::records::{Setting, Version};
use crate::request::Parameters;
use crate::schema::Schema;
use crate::session::{Closure, ParseError, Session, missing_reference};
use crate::state::State;

/// A schema that a request has submitted for a subject, with its references resolved.
pub(crate) struct Candidate<'s> {
    session: &'s Session<'s>,
    state: &'s State,
    subject: &'s str,
    pub schema: Schema,
    /// The index into the arrays of an [`Analysis`].
    form: usize,
}

impl<'s> Candidate<'s> {
    /// A schema without a text stands for the latest version of the subject.
    ///
    /// # Errors
    /// If a reference does not exist, or the caller may not read it.
    pub(crate) fn new(
        session: &'s Session<'s>,
        state: &'s State,
        subject: &'s str,
        submitted: &Schema,
        parameters: &Parameters,
    ) -> Result<Candidate<'s>, Error> {
        let mut schema = submitted.clone();
        if schema.text.is_empty() {
            let latest = state.versions(subject, false).next_back().filter(|_| schema.metadata.is_some());
            let latest = state.schema_of(latest.ok_or_else(|| Error::invalid_schema("it is empty"))?.1);
            schema.format = latest.format;
            schema.text = latest.text.clone();
            schema.references = latest.references.clone();
        }
        for reference in &mut schema.references {
            session.require_version(state, &reference.subject, Some(reference.version))?;
            let latest = state.versions(&reference.subject, false).next_back().map(|(number, _)| number);
            reference.version = latest.filter(|_| reference.version == -1).unwrap_or(reference.version);
            state.version(&reference.subject, reference.version).ok_or_else(|| missing_reference(reference))?;
        }
        let normalizes = parameters.is_set("normalize")
            || state.effective(Setting::Config, Some(subject), "normalize").unwrap_or(false);
        Ok(Candidate { session, state, subject, schema, form: normalizes.into() })
    }

    /// Parses the schema, once for each request.
    pub(crate) fn analysis(&self) -> Result<Rc<Analysis>, Error> {
        let closure = Closure::of(self.state, &self.schema)?;
        if let Some(analysis) = self.session.analyses.borrow().get(&closure.key()) {
            return Ok(analysis.clone());
        }
        let analysis = Rc::new(self.session.parsers.analyze(self.schema.format, &closure.source(self.session)?)?);
        self.session.analyses.borrow_mut().insert(closure.key(), analysis.clone());
        Ok(analysis)
    }

    /// Returns the schema in the form in which it is stored.
    pub(crate) fn canonical(&self) -> Result<Schema, Error> {
        let Schema { format, references, metadata, .. } = self.schema.clone();
        Ok(Schema {
            format,
            text: self.analysis()?.texts[self.form].clone(),
            references,
            metadata,
            ..Schema::default()
        })
    }

    /// Returns true if `stored` parses to the same schema. Its attributes are not compared.
    pub(crate) fn has_meaning_of(&self, stored: &Schema) -> Result<bool, Error> {
        let analysis = self.analysis()?;
        if stored.text == analysis.texts[self.form] {
            return Ok(true);
        }
        if stored.fingerprints.get().is_none() {
            // A missing reference may still arrive.
            let Ok(closure) = Closure::of(self.state, stored) else { return Ok(false) };
            let fingerprints = match self.session.parsers.analyze(stored.format, &closure.source(self.session)?) {
                Ok(analysis) => Some(analysis.fingerprints),
                Err(ParseError::Invalid(_)) => None,
                Err(error) => return Err(error.into()),
            };
            stored.fingerprints.get_or_init(|| fingerprints);
        }
        Ok(stored
            .fingerprints
            .get()
            .copied()
            .flatten()
            .is_some_and(|it| it[self.form] == analysis.fingerprints[self.form]))
    }

    /// Returns the newest version of the subject that has this schema.
    ///
    /// A schema without metadata or rules matches a version with any, because serializers send neither. An Avro schema
    /// without references also matches a version whose references it has inlined.
    pub(crate) fn find_version(&self, with_deleted: bool) -> Result<Option<(i32, &'s Version)>, Error> {
        let own = &self.schema;
        let is_inlined = own.format == Format::Avro && own.references.is_empty();
        let may_match = |(_, version): &(i32, &Version)| {
            let stored = self.state.schema_of(version);
            stored.format == own.format
                && (is_inlined || stored.references == own.references)
                && (own.metadata.is_none() || stored.has_metadata_of(own))
        };
        let versions = || self.state.versions(self.subject, with_deleted).rev().filter(may_match);
        // Most requests repeat a stored text, and need no parser.
        let has_text = |stored: &Schema| stored.text == own.text && stored.references == own.references;
        if let Some(found) = versions().find(|(_, version)| has_text(self.state.schema_of(version))) {
            return Ok(Some(found));
        }
        self.analysis()?;
        for (number, version) in versions() {
            if self.has_meaning_of(self.state.schema_of(version))? {
                return Ok(Some((number, version)));
            }
        }
        Ok(None)
    }

    /// Returns the id that any subject has given this schema.
    ///
    /// A schema that another registry has reformatted is found only by its fingerprint. After a restart, each
    /// registration computes the missing fingerprints for as long as it has spare time. It may then miss a match, and
    /// assign a second id to the same schema, which harms no reader.
    pub(crate) fn find_id(&self) -> Result<Option<i32>, Error> {
        let canonical = self.canonical()?;
        let has_text = |id: &i32| {
            let stored = &self.state.schemas[id];
            stored.text == canonical.text && stored.has_attributes_of(&canonical)
        };
        if let Some(id) = self.state.ids_of(crate::SchemaKey::Guid(canonical.guid())).into_iter().find(has_text) {
            return Ok(Some(id));
        }
        let fingerprint = self.analysis()?.fingerprints[self.form];
        for (id, stored) in self.state.schemas.iter().filter(|(_, stored)| stored.has_attributes_of(&canonical)) {
            let is_equal = match stored.fingerprints.get() {
                Some(known) => known.is_some_and(|it| it[self.form] == fingerprint),
                None => self.session.parsers.has_spare_time() && self.has_meaning_of(stored)?,
            };
            if is_equal {
                return Ok(Some(*id));
            }
        }
        Ok(None)
    }

    /// Returns the subject's compatibility level.
    pub(crate) fn level(&self) -> String {
        self.state.effective(Setting::Config, Some(self.subject), "compatibilityLevel").unwrap_or("BACKWARD".to_owned())
    }

    /// Describes each rule that the schema breaks, for the newest version with which it is incompatible. It is compared
    /// with `only`, or else with the versions that the subject's level names.
    pub(crate) fn incompatibilities(&self, only: Option<(i32, &Version)>) -> Result<Vec<String>, Error> {
        self.analysis()?;
        let level = self.level();
        let count = if level.ends_with("_TRANSITIVE") { usize::MAX } else { 1 };
        let by_level = self.state.versions(self.subject, false).rev().take(if only.is_some() { 0 } else { count });
        for (number, version) in only.into_iter().chain(by_level).filter(|_| level != "NONE") {
            let stored = self.state.schema_of(version);
            let mut messages = Vec::new();
            if !level.starts_with("FORWARD") {
                let reasons = self.compare(&self.schema, stored)?;
                let about = format!("the new schema is the reader, version {number} is the writer");
                messages.extend(reasons.iter().map(|reason| format!("{reason} ({about})")));
            }
            if !level.starts_with("BACKWARD") {
                let reasons = self.compare(stored, &self.schema)?;
                let about = format!("version {number} is the reader, the new schema is the writer");
                messages.extend(reasons.iter().map(|reason| format!("{reason} ({about})")));
            }
            if !messages.is_empty() {
                return Ok(messages);
            }
        }
        Ok(Vec::new())
    }

    fn compare(&self, reader: &Schema, writer: &Schema) -> Result<Vec<String>, Error> {
        if reader.format != writer.format {
            return Ok(vec!["SCHEMA_TYPE_CHANGED: the schemas have different types.".to_owned()]);
        }
        let unproven = |reason: &str| Ok(vec![format!("NOT_COMPARABLE: the schemas cannot be compared: {reason}")]);
        let format = reader.format;
        let (reader, writer) = match (Closure::of(self.state, reader), Closure::of(self.state, writer)) {
            (Ok(reader), Ok(writer)) => (reader, writer),
            (Err(error), _) | (_, Err(error)) => return unproven(&error.message),
        };
        let pair = (reader.key(), writer.key());
        if self.session.compatible.borrow().contains(&pair) {
            return Ok(Vec::new());
        }
        let session = self.session;
        let found = match session.parsers.compare(format, &reader.source(session)?, &writer.source(session)?) {
            Ok(found) => found,
            Err(ParseError::Invalid(reason)) => return unproven(&reason),
            Err(error) => return Err(error.into()),
        };
        if found.is_empty() {
            session.compatible.borrow_mut().insert(pair);
        }
        let at = |path: &str| if path.is_empty() { String::new() } else { format!(" at {path}") };
        Ok(found.iter().map(|it| format!("{}{}: {}", it.rule, at(&it.path), it.message)).collect())
    }
}
