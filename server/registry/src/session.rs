//! The context of one request: its caller's permissions (G14, G15), and the results of the parsers so far.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine_metadata::acls::Operation;
use schemas::{Analysis, Fingerprints, Format, Incompatibility, MAX_DEPTH, Referenced, Source};

use crate::error::Error;
use crate::follower::View;
use crate::schema::{MAX_REFERENCES, Reference, Schema, SchemaKey};
use crate::state::State;

/// The most bytes of a schema with all its references (G18).
pub const MAX_SOURCE_BYTES: usize = 8 << 20;
/// The most versions and referrers that the search for a readable subject visits.
const MAX_ACCESS_STEPS: usize = 20_000;

/// The resource whose ACLs decide on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// The topic with this name, which need not exist.
    Topic(&'a str),
    /// The cluster.
    Cluster,
}

impl<'a> Scope<'a> {
    /// Returns the resource of a subject, or of the whole registry (G14).
    pub(crate) fn of(subject: Option<&'a str>) -> Scope<'a> {
        let Some(subject) = subject else { return Scope::Cluster };
        let topic = subject.strip_suffix("-value").or(subject.strip_suffix("-key"));
        Scope::Topic(topic.filter(|topic| !topic.is_empty()).unwrap_or(subject))
    }
}

/// The ACLs, as they apply to the caller of one request.
pub trait Permissions {
    /// Returns true if the caller may perform `operation`.
    fn allows(&self, operation: Operation, scope: Scope<'_>) -> bool;

    /// Writes a denial to the audit log.
    fn audit_denial(&self, operation: Operation, scope: Scope<'_>);
}

/// The reason why a parser has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParseError {
    /// The schema is invalid, or needs too much time or memory.
    Invalid(String),
    /// No parser was available. The schema may be valid.
    Unavailable(String),
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Error {
        match error {
            ParseError::Invalid(reason) => Error::invalid_schema(reason),
            ParseError::Unavailable(reason) => Error::unavailable(reason),
        }
    }
}

/// The parsers of the three formats (G17). The methods may block.
pub trait Parsers {
    /// Parses a schema.
    fn analyze(&self, format: Format, source: &Source) -> Result<Analysis, ParseError>;

    /// Returns the reasons why `reader` cannot read the data of `writer`.
    fn compare(&self, format: Format, reader: &Source, writer: &Source) -> Result<Vec<Incompatibility>, ParseError>;

    /// Returns a Protobuf schema as a descriptor in base64, or an Avro schema with its references inlined.
    fn serialize(&self, format: Format, source: &Source) -> Result<String, ParseError>;

    /// Lets the request allocate `bytes` more.
    fn reserve(&self, bytes: usize) -> Result<(), ParseError>;

    /// Returns true while the request has time for work that it can do without.
    fn has_spare_time(&self) -> bool;
}

/// A schema with everything that is needed to decode its records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedSchema {
    /// The schema's id.
    pub id: i32,
    /// The schema's language.
    pub format: Format,
    /// The schema's text and its references.
    pub source: Source,
}

/// The GUID of a schema and of everything that it refers to.
pub(crate) type SourceKey = Vec<[u8; 16]>;

/// The context of one request. A change decides again after a conflict, and then reuses the parsers' results.
pub struct Session<'a> {
    /// The caller's permissions.
    pub(crate) permissions: &'a dyn Permissions,
    pub(crate) parsers: &'a dyn Parsers,
    pub(crate) cluster_id: &'a str,
    /// The memory of the state beyond which only deletions are accepted (G18).
    pub(crate) max_state_bytes: usize,
    pub(crate) analyses: RefCell<BTreeMap<SourceKey, Rc<Analysis>>>,
    /// The pairs of a reader and a writer that are known to be compatible.
    pub(crate) compatible: RefCell<BTreeSet<(SourceKey, SourceKey)>>,
    pub(crate) ambiguous_match: RefCell<Option<(String, i32)>>,
}

impl<'a> Session<'a> {
    /// Creates the context of a request. If the state exceeds `max_state_bytes`, only deletions are accepted.
    pub fn new(
        permissions: &'a dyn Permissions,
        parsers: &'a dyn Parsers,
        cluster_id: &'a str,
        max_state_bytes: usize,
    ) -> Session<'a> {
        let analyses = RefCell::default();
        Session {
            permissions,
            parsers,
            cluster_id,
            max_state_bytes,
            analyses,
            compatible: RefCell::default(),
            ambiguous_match: RefCell::default(),
        }
    }

    /// Returns the subject and the id, if the request got an id whose text may number its messages differently from the
    /// submitted schema (G22). A node reports each id once.
    pub fn take_ambiguous_match(&self) -> Option<(String, i32)> {
        self.ambiguous_match.take()
    }

    /// Parses a stored schema, and keeps its fingerprints. The inner error is the reason why the schema is unusable.
    pub(crate) fn analyze_stored(&self, state: &State, stored: &Schema) -> Result<Result<Analysis, String>, Error> {
        let closure = match Closure::of(state, stored) {
            Ok(closure) => closure,
            // A missing reference may still arrive, so this result is not kept.
            Err(error) => return Ok(Err(error.message)),
        };
        let analysis = match self.parsers.analyze(stored.format, &closure.source(self)?) {
            Err(ParseError::Invalid(reason)) => Err(reason),
            result => Ok(result?),
        };
        if stored.fingerprints.set(analysis.as_ref().ok().map(|it| it.fingerprints)).is_ok() {
            state.index.report_parsed(stored);
        }
        Ok(analysis)
    }

    /// Returns `None` for an unusable schema.
    pub(crate) fn fingerprints_of(&self, state: &State, stored: &Schema) -> Result<Option<Fingerprints>, Error> {
        match stored.fingerprints.get() {
            Some(known) => Ok(*known),
            None => Ok(self.analyze_stored(state, stored)?.ok().map(|it| it.fingerprints)),
        }
    }

    /// Returns the schema with `key`, for decoding records.
    ///
    /// # Errors
    /// If the schema or a reference does not exist, or the caller may not read the schema.
    pub fn resolve(&self, view: &View, key: SchemaKey) -> Result<ResolvedSchema, Error> {
        let id = self.readable_id(&view.state, key)?;
        let schema = &view.state.schemas[&id];
        Ok(ResolvedSchema { id, format: schema.format, source: Closure::of(&view.state, schema)?.source(self)? })
    }

    /// Returns the id of the latest version of `subject`, or `None` if it has none.
    ///
    /// # Errors
    /// If the caller may not read the subject.
    pub fn latest_id(&self, view: &View, subject: &str) -> Result<Option<i32>, Error> {
        self.require(Operation::Describe, Some(subject))?;
        Ok(view.state.versions(subject, false).next_back().map(|(_, version)| version.id))
    }

    pub(crate) fn may_read(&self, subject: &str) -> bool {
        self.permissions.allows(Operation::Describe, Scope::of(Some(subject)))
    }

    /// Checks a permission on a subject, or on the cluster. A denial is audited.
    pub(crate) fn require(&self, operation: Operation, subject: Option<&str>) -> Result<(), Error> {
        let scope = Scope::of(subject);
        if self.permissions.allows(operation, scope) {
            return Ok(());
        }
        self.permissions.audit_denial(operation, scope);
        let resource = match scope {
            Scope::Topic(topic) => format!("the topic {topic}"),
            Scope::Cluster => "the cluster".to_owned(),
        };
        Err(Error::new(40301, format!("The request needs an ACL that allows {operation:?} on {resource}.")))
    }

    /// Checks that the caller may read a version: by its subject, or because a readable schema refers to it.
    pub(crate) fn require_version(&self, state: &State, subject: &str, number: Option<i32>) -> Result<(), Error> {
        let referrers = number.into_iter().flat_map(|number| state.referrers_of(subject, number));
        match !self.may_read(subject) && is_any_readable(state, self.permissions, referrers) {
            true => Ok(()),
            false => self.require(Operation::Describe, Some(subject)),
        }
    }

    /// Returns the first id of `key` that the caller may read.
    pub(crate) fn readable_id(&self, state: &State, key: SchemaKey) -> Result<i32, Error> {
        if let Some(id) = find_readable(state, self.permissions, key) {
            return Ok(id);
        }
        let Some((subject, _)) = state.ids_of(key).first().and_then(|id| state.users_of(*id).next()) else {
            return Err(Error::schema_not_found(Some(&key)));
        };
        self.permissions.audit_denial(Operation::Describe, Scope::of(Some(subject)));
        Err(Error::new(40301, format!("The request needs an ACL that allows Describe on a topic with schema {key}.")))
    }
}

pub(crate) fn find_readable(state: &State, permissions: &dyn Permissions, key: SchemaKey) -> Option<i32> {
    state.ids_of(key).into_iter().find(|id| is_any_readable(state, permissions, [*id].into_iter()))
}

/// Returns true if a readable subject has one of the schemas `ids`, or a schema that refers to one of them, directly
/// or indirectly (G15).
fn is_any_readable(state: &State, permissions: &dyn Permissions, ids: impl Iterator<Item = i32>) -> bool {
    let mut pending = Vec::from_iter(ids.take(MAX_ACCESS_STEPS));
    let mut visited = BTreeSet::new();
    let mut steps = pending.len();
    while let Some(id) = pending.pop() {
        if !visited.insert(id) {
            continue;
        }
        if state.users_of(id).any(|(subject, _)| permissions.allows(Operation::Describe, Scope::of(Some(subject)))) {
            return true;
        }
        let before = pending.len();
        let referrers = state.users_of(id).flat_map(|(subject, number)| state.referrers_of(subject, number));
        pending.extend(referrers.take(MAX_ACCESS_STEPS - steps));
        steps += pending.len() - before;
    }
    false
}

/// A schema and the schemas that it refers to, each after those that it needs itself.
pub(crate) struct Closure<'s> {
    schema: &'s Schema,
    references: Vec<(&'s Reference, &'s Schema)>,
    bytes: usize,
}

impl<'s> Closure<'s> {
    /// # Errors
    /// If a reference does not exist, or the references are too many, too deep or too large (G18).
    pub(crate) fn of(state: &'s State, schema: &'s Schema) -> Result<Closure<'s>, Error> {
        let mut closure = Closure { schema, references: Vec::new(), bytes: schema.text.len() };
        closure.add(state, schema, &mut BTreeSet::new(), 0)?;
        Ok(closure)
    }

    fn add(
        &mut self,
        state: &'s State,
        schema: &'s Schema,
        seen: &mut BTreeSet<(&'s str, i32)>,
        depth: usize,
    ) -> Result<(), Error> {
        for reference in &schema.references {
            let Reference { name, subject, version } = reference;
            let latest = || state.versions(subject, false).next_back().map(|(_, version)| version);
            let found = if *version == -1 { latest() } else { state.version(subject, *version) };
            let found = found.ok_or_else(|| missing_reference(reference))?;
            if !seen.insert((name, found.id)) {
                continue;
            }
            let referenced = state.schema_of(found);
            self.bytes += name.len() + referenced.text.len();
            if seen.len() > MAX_REFERENCES || depth >= MAX_DEPTH || self.bytes > MAX_SOURCE_BYTES {
                return Err(Error::invalid_schema(format_args!(
                    "its references exceed the limits of {MAX_REFERENCES} schemas, {MAX_DEPTH} levels and {} MiB",
                    MAX_SOURCE_BYTES >> 20
                )));
            }
            self.add(state, referenced, seen, depth + 1)?;
            self.references.push((reference, referenced));
        }
        Ok(())
    }

    pub(crate) fn key(&self) -> SourceKey {
        self.references.iter().map(|(_, schema)| *schema).chain([self.schema]).map(Schema::guid).collect()
    }

    /// Copies the texts for a parser.
    pub(crate) fn source(&self, session: &Session<'_>) -> Result<Source, ParseError> {
        session.parsers.reserve(self.bytes)?;
        let copy = |(reference, schema): &(&Reference, &Schema)| Referenced {
            name: reference.name.clone(),
            text: schema.text.clone(),
        };
        Ok(Source { text: self.schema.text.clone(), references: self.references.iter().map(copy).collect() })
    }
}

pub(crate) fn missing_reference(reference: &Reference) -> Error {
    let Reference { name, subject, version } = reference;
    Error::invalid_schema(format_args!("the reference {name} needs version {version} of the subject {subject}"))
}
