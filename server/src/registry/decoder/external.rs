//! Fetches a schema and all its references through a registry's REST API, within the limits of schema registry G18.

use std::collections::BTreeSet;
use std::time::Instant;

use schemas::{Format, MAX_DEPTH, Referenced, Source};
use serde::Deserialize;

use super::LookupError;
use super::framing::guid_text;
use crate::admin::decoding::Reserve;
use crate::registry::client::{Limits, RegistryClient, RegistryError, escape};
use crate::registry::{ResolvedSchema, SchemaKey};

const MAX_REFERENCES: usize = 1_000;
/// The limit for the texts of a schema and its references together.
const MAX_TOTAL_BYTES: usize = 8 << 20;
/// A response has a schema of up to 1 MiB, with escapes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The memory of a response as a multiple of its size: a growing buffer, and the parsed form.
const RESPONSE_FACTOR: usize = 4;

/// A schema as the API returns it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    id: Option<i32>,
    schema: String,
    schema_type: Option<Format>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

/// The state of fetching one schema.
struct Fetch<'a> {
    client: &'a RegistryClient,
    deadline: Instant,
    reserve: Reserve<'a>,
    /// The names of the references that have been begun. A cycle ends at a name that is known.
    names: BTreeSet<String>,
    references: Vec<Referenced>,
    bytes: usize,
}

/// Returns the schema that a record names.
pub(crate) fn fetch_schema(
    client: &RegistryClient,
    key: &SchemaKey,
    deadline: Instant,
    reserve: Reserve<'_>,
) -> Result<ResolvedSchema, LookupError> {
    let path = match key {
        SchemaKey::Id(id) => format!("/schemas/ids/{id}"),
        SchemaKey::Guid(guid) => format!("/schemas/guids/{}", guid_text(guid)),
    };
    Fetch::new(client, deadline, reserve).resolve(&path)
}

/// Returns a version of a subject. `version` is a number or `latest`.
pub(crate) fn fetch_version(
    client: &RegistryClient,
    subject: &str,
    version: &str,
    deadline: Instant,
) -> Result<ResolvedSchema, LookupError> {
    Fetch::new(client, deadline, &|_| Ok(())).resolve(&format!("/subjects/{}/versions/{version}", escape(subject)))
}

/// Returns the id of the latest version of a subject, or `None` if it has none.
pub(crate) fn fetch_latest_id(
    client: &RegistryClient,
    subject: &str,
    deadline: Instant,
    reserve: Reserve<'_>,
) -> Result<Option<i32>, LookupError> {
    #[derive(Deserialize)]
    struct Latest {
        id: i32,
    }
    let reserve = |bytes: usize| Ok(reserve(bytes * RESPONSE_FACTOR)?);
    let limits = Limits { deadline, max_bytes: MAX_RESPONSE_BYTES, reserve: &reserve };
    match client.get::<Latest>(&format!("/subjects/{}/versions/latest", escape(subject)), limits) {
        Ok(latest) => Ok(Some(latest.id)),
        Err(error) if matches!(error.code, Some(40401 | 40402)) => Ok(None),
        Err(error) => Err(classify(error)),
    }
}

impl<'a> Fetch<'a> {
    fn new(client: &'a RegistryClient, deadline: Instant, reserve: Reserve<'a>) -> Fetch<'a> {
        Fetch { client, deadline, reserve, names: BTreeSet::new(), references: Vec::new(), bytes: 0 }
    }

    fn resolve(mut self, path: &str) -> Result<ResolvedSchema, LookupError> {
        let stored = self.get_with_references(path, 0)?;
        Ok(ResolvedSchema {
            id: stored.id.unwrap_or_default(),
            format: stored.schema_type.unwrap_or_default(),
            source: Source { text: stored.schema, references: self.references },
        })
    }

    /// Returns the schema at `path`, after it has added the references of that schema.
    fn get_with_references(&mut self, path: &str, depth: usize) -> Result<Stored, LookupError> {
        let reserve = |bytes: usize| Ok((self.reserve)(bytes * RESPONSE_FACTOR)?);
        let limits = Limits { deadline: self.deadline, max_bytes: MAX_RESPONSE_BYTES, reserve: &reserve };
        let mut stored: Stored = self.client.get(path, limits).map_err(classify)?;
        let references = stored.references.take().unwrap_or_default();
        let names = references.iter().map(|it| size_of::<Reference>() + it.name.len() + it.subject.len());
        self.bytes += stored.schema.len() + names.sum::<usize>();
        if self.bytes > MAX_TOTAL_BYTES || self.names.len() > MAX_REFERENCES || depth > MAX_DEPTH {
            return Err(LookupError::Rejected(format!(
                "The schema exceeds the limit of {MAX_REFERENCES} references with {} MiB, nested {MAX_DEPTH} deep",
                MAX_TOTAL_BYTES >> 20
            )));
        }
        for Reference { name, subject, version } in references {
            if self.names.insert(name.clone()) {
                let path = format!("/subjects/{}/versions/{version}?deleted=true", escape(&subject));
                let text = self.get_with_references(&path, depth + 1)?.schema;
                self.references.push(Referenced { name, text });
            }
        }
        Ok(stored)
    }
}

fn classify(error: RegistryError) -> LookupError {
    match (error.status, error.code) {
        (Some(403), _) | (Some(400 | 404 | 422), Some(_)) => LookupError::Rejected(error.message),
        _ => LookupError::Unavailable(error.message),
    }
}
