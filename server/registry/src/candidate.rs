//! Compares a submitted schema with the stored ones: for equality (G19, G22) and for compatibility (G3).

use std::collections::BTreeSet;
use std::rc::Rc;

use schemas::{Analysis, Fingerprints, Format, Numbering};

use crate::error::Error;
use crate::index::Lookup;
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
    /// True if the sender asks for normalization itself. Only then does Java's serializer count differently (G22).
    sender_normalizes: bool,
}

/// A version that has a submitted schema.
#[derive(Clone, Copy)]
pub(crate) struct Match<'s> {
    pub number: i32,
    pub version: &'s Version,
    /// True if the version's text has no mark, and may number its messages differently from the sender (G22).
    pub is_ambiguous: bool,
}

/// Returns true if two Protobuf schemas differ only in the numbering of their messages.
fn differ_in_numbering(first: Fingerprints, second: Fingerprints) -> bool {
    first.unnumbered.is_some()
        && first.unnumbered == second.unnumbered
        && [first, second].iter().any(|it| it.numbering == Numbering::Marked)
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
        let sender_normalizes = parameters.is_set("normalize");
        let normalizes =
            sender_normalizes || state.effective(Setting::Config, Some(subject), "normalize").unwrap_or(false);
        Ok(Candidate { session, state, subject, schema, form: normalizes.into(), sender_normalizes })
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

    /// Returns the schema as a marked text with the sender's message indexes, if it needs the mark (G22).
    pub(crate) fn marked(&self) -> Result<Option<Candidate<'s>>, Error> {
        let analysis = self.analysis()?;
        let Some(texts) = &analysis.marked_texts else { return Ok(None) };
        let schema = Schema { text: texts[usize::from(self.sender_normalizes)].clone(), ..self.canonical()? };
        Ok(Some(Candidate { schema, ..*self }))
    }

    /// Marked and unmarked texts with equal descriptors can still have different indexes.
    fn is_same(&self, own: Fingerprints, stored: Fingerprints) -> bool {
        use Numbering::{Ambiguous, Explicit, Marked};
        own.forms[self.form] == stored.forms[self.form]
            && !matches!((own.numbering, stored.numbering), (Marked, Ambiguous) | (Ambiguous | Explicit, Marked))
    }

    /// Returns true if `stored` parses to the same schema. Its attributes are not compared.
    pub(crate) fn has_meaning_of(&self, stored: &Schema) -> Result<bool, Error> {
        let analysis = self.analysis()?;
        let is_same = |stored| self.is_same(analysis.fingerprints, stored);
        Ok(stored.text == analysis.texts[self.form]
            || self.session.fingerprints_of(self.state, stored)?.is_some_and(is_same))
    }

    /// Returns true if `stored` has the references of this schema. Java's serializer inlines those of an Avro schema.
    /// The numbering within a Protobuf import does not count, because no record names a message of an import.
    fn has_references_of(&self, stored: &Schema) -> Result<bool, Error> {
        let own = &self.schema;
        if own.format != Format::Protobuf {
            return Ok(own.references == stored.references || own.format == Format::Avro && own.references.is_empty());
        }
        let mut pending = vec![[own, stored]];
        let mut seen = BTreeSet::new();
        while let Some([own, stored]) = pending.pop() {
            if own.references.len() != stored.references.len() {
                return Ok(false);
            }
            for (a, b) in own.references.iter().zip(&stored.references).filter(|(a, b)| a != b) {
                let versions = [a, b].map(|it| self.state.version(&it.subject, it.version));
                let [Some(first), Some(second)] = versions else { return Ok(false) };
                if a.name != b.name || a.subject != b.subject || !self.is_renumbered(first, second)? {
                    return Ok(false);
                }
                if seen.insert((first.id, second.id)) {
                    pending.push([first, second].map(|it| &**self.state.schema_of(it)));
                }
            }
        }
        Ok(true)
    }

    fn is_renumbered(&self, first: &Version, second: &Version) -> Result<bool, Error> {
        let of = |version| self.session.fingerprints_of(self.state, self.state.schema_of(version));
        Ok(of(first)?.zip(of(second)?).is_some_and(|(first, second)| differ_in_numbering(first, second)))
    }

    /// Returns the newest version whose schema passes `test`. A schema without metadata or rules matches a version with
    /// any, because serializers send neither. `lookups` must find every schema that can pass.
    fn find(
        &self,
        with_deleted: bool,
        lookups: &[Lookup<'_>],
        test: impl Fn(&Schema) -> Result<bool, Error>,
    ) -> Result<Option<Match<'s>>, Error> {
        let own = &self.schema;
        for (number, version) in self.state.versions_for(self.subject, with_deleted, lookups).into_iter().rev() {
            let stored: &Schema = self.state.schema_of(version);
            if stored.format == own.format && (own.metadata.is_none() || stored.has_metadata_of(own)) && test(stored)? {
                return Ok(Some(Match { number, version, is_ambiguous: false }));
            }
        }
        Ok(None)
    }

    fn find_by_meaning(&self, with_deleted: bool) -> Result<Option<Match<'s>>, Error> {
        let analysis = self.analysis()?;
        let fingerprint = Lookup::Fingerprint(analysis.fingerprints.forms[self.form]);
        let lookups = [Lookup::Text(&analysis.texts[self.form]), fingerprint, Lookup::Unparsed];
        self.find(with_deleted, &lookups, |stored| Ok(self.has_references_of(stored)? && self.has_meaning_of(stored)?))
    }

    /// Returns the newest version of the subject that has this schema.
    pub(crate) fn find_version(&self, with_deleted: bool) -> Result<Option<Match<'s>>, Error> {
        let own = &self.schema;
        // Most requests repeat a stored text, and need no parser.
        let has_text = |stored: &Schema| Ok(stored.text == own.text && stored.references == own.references);
        let by_text = self.find(with_deleted, &[Lookup::Text(&own.text)], has_text)?;
        let may_skip_entries = self.sender_normalizes && own.text.contains("map_entry");
        if by_text.is_some() && !(may_skip_entries && matches!(self.marked(), Ok(Some(_)))) {
            return Ok(by_text);
        }
        if let Some(marked) = self.marked()? {
            return match marked.find_by_meaning(with_deleted)? {
                None => Ok(self.find_by_meaning(with_deleted)?.map(|found| Match { is_ambiguous: true, ..found })),
                exact => Ok(exact),
            };
        }
        match self.find_by_meaning(with_deleted)? {
            // Karapace stores a JSON schema with sorted keys.
            None if own.format == Format::Json => {
                let [_, sorted] = self.analysis()?.fingerprints.forms;
                self.find(with_deleted, &[Lookup::Fingerprint(sorted), Lookup::Unparsed], |stored| {
                    let is_sorted_form = |it: Fingerprints| it.forms[0] == sorted;
                    Ok(stored.references == own.references
                        && self.session.fingerprints_of(self.state, stored)?.is_some_and(is_sorted_form))
                })
            }
            found => Ok(found),
        }
    }

    /// Returns true if the latest version has the schema of `found`, in any numbering.
    pub(crate) fn is_latest(&self, found: Match<'_>) -> Result<bool, Error> {
        let Some((_, latest)) = self.state.versions(self.subject, false).next_back() else { return Ok(false) };
        Ok(latest.id == found.version.id
            || self.is_renumbered(latest, found.version)? && self.has_references_of(self.state.schema_of(latest))?)
    }

    /// Returns the version of `found` for a response, and notes an ambiguous match for the node's log.
    pub(crate) fn accept(&self, found: Match<'s>) -> (i32, &'s Version) {
        if found.is_ambiguous && self.state.schema_of(found.version).warned.set(()).is_ok() {
            self.session.ambiguous_match.replace(Some((self.subject.to_owned(), found.version.id)));
        }
        (found.number, found.version)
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
        let own = self.analysis()?.fingerprints;
        let ids =
            BTreeSet::from_iter(self.state.index.ids(&[Lookup::Fingerprint(own.forms[self.form]), Lookup::Unparsed]));
        let schemas = ids.iter().map(|id| (id, &self.state.schemas[id]));
        for (id, stored) in schemas.filter(|(_, stored)| stored.has_attributes_of(&canonical)) {
            let is_equal = match stored.fingerprints.get() {
                Some(known) => known.is_some_and(|it| self.is_same(own, it)),
                None => self.session.parsers.has_spare_time() && self.has_meaning_of(stored)?,
            };
            if is_equal {
                return Ok(Some(*id));
            }
        }
        Ok(None)
    }

    /// Refuses the flaws that the subject's latest version does not have, so that a moved subject can evolve (G23).
    fn check_flaws(&self) -> Result<(), Error> {
        let analysis = self.analysis()?;
        let inherited = match self.state.versions(self.subject, false).next_back() {
            Some((_, latest)) if !analysis.flaws.is_empty() => {
                self.session.analyze_stored(self.state, self.state.schema_of(latest))?.unwrap_or_default().flaws
            }
            _ => BTreeSet::new(),
        };
        analysis.flaws.difference(&inherited).next().map_or(Ok(()), |flaw| Err(Error::invalid_schema(flaw)))
    }

    /// Returns the subject's compatibility level.
    pub(crate) fn level(&self) -> String {
        self.state.effective(Setting::Config, Some(self.subject), "compatibilityLevel").unwrap_or("BACKWARD".to_owned())
    }

    /// Describes each rule that the schema breaks, for the newest version with which it is incompatible. It is compared
    /// with `only`, or else with the versions that the subject's level names.
    pub(crate) fn incompatibilities(&self, only: Option<(i32, &Version)>) -> Result<Vec<String>, Error> {
        self.check_flaws()?;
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
