//! The resources of Confluent's REST API, and reads of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::admin::clock::{Backoff, now};
use crate::registry::client::{Limits, RegistryClient, RegistryError, escape};

/// The largest response that is read. A page of [`PAGE_SIZE`] schemas fits.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
const PAGE_SIZE: usize = 100;
/// The most requests and the most entries for one list, which can also have [`MAX_RESPONSE_BYTES`] in all.
const MAX_PAGES: usize = 10_000;
const MAX_ENTRIES: usize = 1_000_000;
/// The statuses of a registry that limits its rate, or that has no leader for the moment.
const TRANSIENT_STATUSES: [u16; 4] = [429, 502, 503, 504];

pub(super) type RegistryResult<T> = Result<T, RegistryError>;

/// The version of another subject that a schema uses under `name`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reference {
    pub name: String,
    pub subject: String,
    pub version: i32,
}

/// A schema as the API sends it. A schema that was read by its id has no subject and no version.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schema {
    pub subject: Option<String>,
    pub version: Option<i32>,
    pub id: Option<i32>,
    pub schema_type: Option<String>,
    pub references: Option<Vec<Reference>>,
    pub metadata: Option<Value>,
    pub rule_set: Option<Value>,
    pub schema: String,
}

impl Schema {
    /// Returns AVRO, PROTOBUF or JSON, or the type of another registry's extension.
    pub(super) fn format(&self) -> &str {
        self.schema_type.as_deref().unwrap_or("AVRO")
    }

    pub(super) fn references(&self) -> &[Reference] {
        self.references.as_deref().unwrap_or_default()
    }

    /// Returns the body of a request that registers, checks or looks up this schema.
    pub(super) fn body(&self) -> Value {
        let mut body = json!({ "schemaType": self.format(), "schema": self.schema, "references": self.references() });
        if let Some(metadata) = self.metadata.as_ref().filter(|it| !is_unset(it)) {
            body["metadata"] = metadata.clone();
        }
        body
    }
}

/// Returns true if a value is false, null or has only such parts. Registries send these for settings that are not set.
pub(super) fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_unset),
        _ => false,
    }
}

/// Accepts a positive number or `latest`.
pub(super) fn parse_version(text: &str) -> Result<String, String> {
    match text.parse::<i32>() {
        Ok(version @ 1..) => Ok(version.to_string()),
        _ if text == "latest" => Ok(text.to_owned()),
        _ => Err("expected a positive number, or latest".to_owned()),
    }
}

/// Returns the path of a resource such as `config` or `mode`, which is global without a subject.
pub(super) fn scoped_path(resource: &str, subject: Option<&str>) -> String {
    subject.map_or(format!("/{resource}"), |subject| format!("/{resource}/{}", escape(subject)))
}

pub(super) fn subject_path(subject: &str) -> String {
    scoped_path("subjects", Some(subject))
}

pub(super) fn version_path(subject: &str, version: impl std::fmt::Display) -> String {
    format!("{}/versions/{version}", subject_path(subject))
}

/// Turns the error "not found" into `None`.
pub(super) fn optional<T>(result: RegistryResult<T>) -> RegistryResult<Option<T>> {
    match result {
        Err(error) if error.status == Some(404) => Ok(None),
        result => result.map(Some),
    }
}

/// Access to a registry that cannot change it.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    client: &'a RegistryClient,
    timeout: Duration,
}

impl<'a> Reader<'a> {
    /// `timeout` limits each read with its retries.
    pub(super) fn new(client: &'a RegistryClient, timeout: Duration) -> Reader<'a> {
        Reader { client, timeout }
    }

    pub(super) fn get<T: DeserializeOwned>(self, path: &str) -> RegistryResult<T> {
        let mut backoff = Backoff::new(self.timeout);
        loop {
            let limits = Limits { deadline: now() + self.timeout, max_bytes: MAX_RESPONSE_BYTES, reserve: &|_| Ok(()) };
            let is_transient = |error: &RegistryError| error.status.is_some_and(|it| TRANSIENT_STATUSES.contains(&it));
            match self.client.get(path, limits) {
                Err(error) if is_transient(&error) && backoff.wait() => {}
                result => return result,
            }
        }
    }

    /// Returns all entries of a list. A registry may cut a list without saying so, as Confluent's does at 20,000
    /// subjects, so the list ends only with a page that has nothing new. That also ends the list of a registry that
    /// ignores `offset`.
    ///
    /// Each page begins with the last entry of the page before. If another entry comes first, a deletion has moved
    /// unread entries to an earlier page, and the list is read again.
    pub(super) fn list<T: DeserializeOwned + Ord + ToString>(self, path: &str) -> RegistryResult<BTreeSet<T>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut all = BTreeSet::new();
        let mut offset = 0;
        let mut overlaps = false;
        let mut bytes = 0;
        for _ in 0..MAX_PAGES {
            let page: Vec<T> =
                if offset == 0 { self.get(path)? } else { self.get(&format!("{path}{separator}offset={offset}"))? };
            if overlaps && !page.first().is_some_and(|first| all.contains(first)) {
                all.clear();
                offset = 0;
                overlaps = false;
                continue;
            }
            if page.iter().all(|entry| all.contains(entry)) {
                return Ok(all);
            }
            overlaps = page.len() > 1;
            offset += page.len() - usize::from(overlaps);
            bytes += page.iter().map(|entry| entry.to_string().len()).sum::<usize>();
            if bytes > MAX_RESPONSE_BYTES || offset > MAX_ENTRIES {
                break;
            }
            all.extend(page);
        }
        let resource = path.split('?').next().unwrap_or(path);
        Err(format!("The list {}{resource} is too long, or keeps changing", self.client.url()).into())
    }

    /// Returns the sorted names of the subjects that begin with `prefix`.
    pub(super) fn subjects(self, prefix: &str, with_deleted: bool) -> RegistryResult<Vec<String>> {
        let names = self.list::<String>(&format!("/subjects?deleted={with_deleted}{}", prefix_query(prefix)))?;
        Ok(names.into_iter().filter(|name| name.starts_with(prefix)).collect())
    }

    /// Returns the latest versions of the first `count` subjects that begin with `prefix`, without their texts.
    pub(super) fn latest_versions(self, prefix: &str, count: usize) -> RegistryResult<BTreeMap<String, Schema>> {
        let mut latest = BTreeMap::new();
        let mut offset = 0;
        while offset < count {
            let path = format!("/schemas?latestOnly=true&offset={offset}&limit={PAGE_SIZE}{}", prefix_query(prefix));
            let page: Vec<Schema> = self.get(&path)?;
            // A registry can have a lower limit for a page.
            offset += if page.is_empty() { PAGE_SIZE } else { page.len() };
            for schema in page {
                latest.insert(schema.subject.clone().unwrap_or_default(), Schema { schema: String::new(), ..schema });
            }
        }
        Ok(latest)
    }

    /// Returns all versions of a subject, each with true if it is soft-deleted.
    pub(super) fn versions(self, subject: &str) -> RegistryResult<BTreeMap<i32, bool>> {
        let path = format!("{}/versions", subject_path(subject));
        // In this order, a version that is registered between the requests does not seem to be deleted.
        let all = self.list::<i32>(&format!("{path}?deleted=true"))?;
        let live = optional(self.list::<i32>(&path))?.unwrap_or_default();
        Ok(all.into_iter().map(|it| (it, true)).chain(live.into_iter().map(|it| (it, false))).collect())
    }

    pub(super) fn version(
        self,
        subject: &str,
        version: impl std::fmt::Display,
        with_deleted: bool,
    ) -> RegistryResult<Schema> {
        self.get(&format!("{}?deleted={with_deleted}", version_path(subject, version)))
    }

    /// Returns the configs that are set on a subject, or the global ones.
    pub(super) fn config(self, subject: Option<&str>) -> RegistryResult<Map<String, Value>> {
        Ok(optional(self.get(&scoped_path("config", subject)))?.unwrap_or_default())
    }

    /// Returns the mode that is set on a subject, or the global one.
    pub(super) fn mode(self, subject: Option<&str>) -> RegistryResult<Option<String>> {
        let mode: Option<Value> = optional(self.get(&scoped_path("mode", subject)))?;
        Ok(mode.and_then(|mode| Some(mode["mode"].as_str()?.to_owned())))
    }
}

fn prefix_query(prefix: &str) -> String {
    if prefix.is_empty() { String::new() } else { format!("&subjectPrefix={}", escape(prefix)) }
}
