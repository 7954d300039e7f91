//! A schema as the registry stores it: its text, without any parsed form.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use md5::{Digest, Md5};
use schemas::{Fingerprints, Format};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The most references of a schema, including the indirect ones (G18).
pub const MAX_REFERENCES: usize = 1000;
/// The largest `metadata` of a schema, in bytes of JSON.
pub(crate) const MAX_METADATA_BYTES: usize = 32 << 10;

/// The name of a subject.
pub(crate) type Name = Arc<str>;

/// The way in which a record names its schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaKey {
    /// The id, which one registry has assigned.
    Id(i32),
    /// The hash of the schema, which is the same in every registry.
    Guid([u8; 16]),
}

impl SchemaKey {
    /// Parses a GUID in the form of a UUID.
    pub(crate) fn parse_guid(text: &str) -> Option<SchemaKey> {
        let digits = Some(text.replace('-', "")).filter(|digits| digits.len() == 32)?;
        Some(SchemaKey::Guid(u128::from_str_radix(&digits, 16).ok()?.to_be_bytes()))
    }
}

impl fmt::Display for SchemaKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SchemaKey::Id(id) => write!(out, "{id}"),
            SchemaKey::Guid(bytes) => {
                let hex = format!("{:032x}", u128::from_be_bytes(*bytes));
                write!(out, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
            }
        }
    }
}

/// A schema's use of a version of another subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reference {
    /// The name under which the schema imports the version.
    pub name: String,
    pub subject: String,
    /// -1 stands for the latest version.
    pub version: i32,
}

/// The annotations of a schema. They are a part of its identity.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Metadata {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tags: Option<BTreeMap<String, BTreeSet<String>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sensitive: Option<BTreeSet<String>>,
}

impl Metadata {
    /// Returns `None` if `json` is not metadata, or is too large.
    pub(crate) fn parse(json: &RawValue) -> Option<Metadata> {
        let text = Some(json.get()).filter(|text| text.len() <= MAX_METADATA_BYTES)?;
        let mut metadata: Metadata = serde_json::from_str(text).ok()?;
        metadata.tags.take_if(|tags| tags.is_empty());
        metadata.properties.take_if(|properties| properties.is_empty());
        metadata.sensitive.take_if(|names| names.is_empty());
        Some(metadata)
    }

    /// Returns the one JSON text of all equal metadata.
    pub(crate) fn to_json(&self) -> Box<RawValue> {
        serde_json::value::to_raw_value(self).expect("metadata can be serialized")
    }

    fn hash(&self, hasher: &mut Md5) {
        for (path, tags) in self.tags.iter().flatten() {
            hasher.update(path);
            tags.iter().for_each(|tag| hasher.update(tag));
        }
        for (name, value) in self.properties.iter().flatten() {
            hasher.update(name);
            hasher.update(value);
        }
        self.sensitive.iter().flatten().for_each(|name| hasher.update(name));
    }
}

/// A schema. It never changes, and several versions can share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Schema {
    pub format: Format,
    pub text: String,
    pub references: Vec<Reference>,
    /// In the form of [`Metadata::to_json`], if it is valid.
    pub metadata: Option<Box<RawValue>>,
    /// Only another registry writes rules (G6).
    pub rule_set: Option<Box<RawValue>>,
    /// `None` if the text does not parse. Set on first use (G19).
    pub fingerprints: OnceLock<Option<Fingerprints>>,
    /// Set once this node has warned of a producer that may number the messages differently (G22).
    pub warned: OnceLock<()>,
    pub guid: OnceLock<[u8; 16]>,
}

fn text_of(json: &Option<Box<RawValue>>) -> Option<&str> {
    json.as_deref().map(RawValue::get)
}

impl Schema {
    /// Returns true if the schemas are the same apart from their texts.
    pub(crate) fn has_attributes_of(&self, other: &Schema) -> bool {
        self.format == other.format
            && self.references == other.references
            && self.has_metadata_of(other)
            && text_of(&self.rule_set) == text_of(&other.rule_set)
    }

    pub(crate) fn has_metadata_of(&self, other: &Schema) -> bool {
        text_of(&self.metadata) == text_of(&other.metadata)
    }

    /// Returns the MD5 of the text, the references and the metadata, as Confluent's registry computes it.
    pub(crate) fn guid(&self) -> [u8; 16] {
        *self.guid.get_or_init(|| {
            let mut hasher = Md5::new();
            hasher.update(&self.text);
            for reference in &self.references {
                hasher.update(&reference.name);
                hasher.update(&reference.subject);
                hasher.update(reference.version.to_be_bytes());
            }
            if let Some(json) = &self.metadata {
                hasher.update([1]);
                Metadata::parse(json).unwrap_or_default().hash(&mut hasher);
            }
            if let Some(json) = &self.rule_set {
                hasher.update([1]);
                hasher.update(json.get());
            }
            hasher.finalize().into()
        })
    }

    /// Returns the bytes of the schema's texts.
    pub(crate) fn text_bytes(&self) -> usize {
        let references = self.references.iter().map(|it| it.name.len() + 2 * it.subject.len());
        let json = [&self.metadata, &self.rule_set].map(|json| text_of(json).map_or(0, str::len));
        self.text.len() + references.chain(json).sum::<usize>()
    }
}
