//! The keys and values of `_schemas`, in the format of Confluent's registry (G7).
//!
//! Compaction compares the bytes of keys, so [`Key::to_bytes`] must never change.

use std::collections::BTreeMap;

use engine::node::schema_log::Losses;
use schemas::Format;
use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::schema::{MAX_REFERENCES, Metadata, Name, Reference, Schema};

/// The key under which every batch stores the next id (G11). Other registries take it for their own NOOP record, but
/// because of the space, their NOOP does not replace it.
pub(crate) const COUNTER_KEY: &[u8] = br#"{"keytype":"NOOP","magic":0} "#;
/// The largest value that is written (G18).
pub(crate) const MAX_VALUE_BYTES: usize = 1 << 20;
/// The longest name of a subject, in bytes.
pub(crate) const MAX_SUBJECT_BYTES: usize = 1024;
const MAX_KEY_BYTES: usize = 8 * MAX_SUBJECT_BYTES;
/// The most fields of a JSON object.
const MAX_FIELDS: usize = 64;

/// A key and its value, which is `None` for a tombstone.
pub(crate) type Record = (Vec<u8>, Option<Vec<u8>>);

/// The fields of a JSON object, whose values are not parsed. Fields that are null are left out.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Fields(pub BTreeMap<String, Box<RawValue>>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fields, D::Error> {
        deserializer.deserialize_map(Fields::default())
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Fields;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Fields, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, Option<Box<RawValue>>>()? {
            self.0.extend(value.map(|value| (name, value)));
            if self.0.len() > MAX_FIELDS {
                return Err(serde::de::Error::custom("the object has too many fields"));
            }
        }
        Ok(self)
    }
}

/// A list of references. Parsing it stops at the limit, before a long list has taken memory.
#[derive(Default)]
struct References(Vec<Reference>);

impl<'de> Deserialize<'de> for References {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<References, D::Error> {
        deserializer.deserialize_seq(References::default())
    }
}

impl<'de> Visitor<'de> for References {
    type Value = References;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<References, A::Error> {
        while let Some(reference) = list.next_element()? {
            self.0.push(reference);
            if self.0.len() > MAX_REFERENCES {
                return Err(serde::de::Error::custom(format_args!("it has more than {MAX_REFERENCES} references")));
            }
        }
        Ok(self)
    }
}

impl Fields {
    /// Returns a field, or `None` if it is missing or has another type.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_str(self.0.get(name)?.get()).ok()
    }

    /// Removes and returns a field.
    ///
    /// # Errors
    /// A clause if the field has another type.
    pub(crate) fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        let value = self.0.remove(name).map(|value| serde_json::from_str(value.get()));
        value.transpose().map_err(|error| format!("the field {name} is not valid: {error}"))
    }

    pub(crate) fn set(&mut self, name: &str, value: &(impl Serialize + ?Sized)) {
        self.0.insert(name.to_owned(), serde_json::value::to_raw_value(value).expect("a field can be serialized"));
    }

    pub(crate) fn bytes(&self) -> usize {
        /// The memory of an empty map's first node, and of one entry.
        const MAP_BYTES: usize = 512;
        const FIELD_BYTES: usize = 96;
        let fields = self.0.iter().map(|(name, value)| FIELD_BYTES + name.len() + value.get().len());
        if self.0.is_empty() { 0 } else { MAP_BYTES + fields.sum::<usize>() }
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("fields can be serialized")
    }

    /// Removes the fields that describe a schema. Its text is empty if the object has none.
    ///
    /// # Errors
    /// A clause that names the invalid field.
    pub(crate) fn take_schema(&mut self) -> Result<Schema, String> {
        let format = match self.take::<String>("schemaType")?.map(|name| name.to_ascii_uppercase()).as_deref() {
            None | Some("" | "AVRO") => Format::Avro,
            Some("PROTOBUF") => Format::Protobuf,
            Some("JSON") => Format::Json,
            Some(_) => return Err("schemaType must be AVRO, PROTOBUF or JSON".to_owned()),
        };
        let metadata = self.0.remove("metadata").map(|json| Metadata::parse(&json).map_or(json, |it| it.to_json()));
        Ok(Schema {
            format,
            text: self.take("schema")?.unwrap_or_default(),
            references: self.take::<References>("references")?.unwrap_or_default().0,
            metadata: metadata.filter(|json| json.get() != "{}"),
            rule_set: self.0.remove("ruleSet").filter(|json| !is_empty(json)),
            ..Schema::default()
        })
    }
}

/// Returns true for `false`, an empty text or list, and an object that has only such values.
pub(crate) fn is_empty(json: &RawValue) -> bool {
    let is_plain_empty = |json: &RawValue| {
        let text = json.get();
        matches!(text, "false" | "\"\"") || text.starts_with('[') && text[1..].trim_start() == "]"
    };
    let has_no_value = |fields: Fields| fields.0.values().all(|value| is_plain_empty(value));
    is_plain_empty(json) || serde_json::from_str(json.get()).is_ok_and(has_no_value)
}

/// A setting of a subject or of the whole registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Setting {
    Config,
    Mode,
}

/// The meaning of a key. A missing subject stands for the whole registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Version(Name, i32),
    Setting(Setting, Option<Name>),
    DeleteSubject(Name),
    ClearSubject(Option<Name>),
    Noop,
}

#[derive(Serialize, Deserialize)]
struct KeyFields {
    keytype: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<i32>,
    #[serde(default)]
    magic: i32,
}

impl Key {
    /// Returns `None` for a key that is malformed, is of an unknown type, or belongs to a context (G6).
    pub(crate) fn parse(bytes: &[u8]) -> Option<Key> {
        let fields: KeyFields = serde_json::from_slice(Some(bytes).filter(|it| it.len() <= MAX_KEY_BYTES)?).ok()?;
        let subject = fields.subject.map(Name::from);
        if subject.as_ref().is_some_and(|name| name.starts_with(":.") || name.len() > MAX_SUBJECT_BYTES) {
            return None;
        }
        Some(match fields.keytype.as_str() {
            "SCHEMA" => Key::Version(subject?, fields.version.filter(|version| *version > 0)?),
            "CONFIG" => Key::Setting(Setting::Config, subject),
            "MODE" => Key::Setting(Setting::Mode, subject),
            "DELETE_SUBJECT" => Key::DeleteSubject(subject?),
            "CLEAR_SUBJECT" => Key::ClearSubject(subject),
            "NOOP" => Key::Noop,
            _ => return None,
        })
    }

    /// Returns the spelling that Confluent's registry uses.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let (keytype, subject, version) = match self {
            Key::Version(subject, version) => ("SCHEMA", Some(subject), Some(*version)),
            Key::Setting(Setting::Config, subject) => ("CONFIG", subject.as_ref(), None),
            Key::Setting(Setting::Mode, subject) => ("MODE", subject.as_ref(), None),
            Key::DeleteSubject(subject) => ("DELETE_SUBJECT", Some(subject), None),
            Key::ClearSubject(subject) => ("CLEAR_SUBJECT", subject.as_ref(), None),
            Key::Noop => ("NOOP", None, None),
        };
        let subject = subject.map(|name| name.to_string());
        let fields = KeyFields { keytype: keytype.to_owned(), subject, version, magic: version.is_some().into() };
        serde_json::to_vec(&fields).expect("a key can be serialized")
    }
}

/// One version of a subject.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub id: i32,
    /// True after a soft deletion.
    pub is_deleted: bool,
    /// The fields that another registry has added (G8).
    pub unknown: Fields,
    /// The size of the record's value.
    pub value_bytes: usize,
}

impl Version {
    /// Parses the value of a [`Key::Version`].
    pub(crate) fn parse(value: &[u8]) -> Option<(Version, Schema)> {
        let mut fields: Fields = serde_json::from_slice(value).ok()?;
        let schema = fields.take_schema().ok().filter(|schema| !schema.text.is_empty())?;
        let id = fields.take("id").ok()?.filter(|id| *id >= 0)?;
        let is_deleted = fields.take("deleted").ok()?.unwrap_or(false);
        // The key has the first two, and the others describe the record itself.
        fields.0.retain(|name, _| !["subject", "version", "offset", "ts"].contains(&name.as_str()));
        Some((Version { id, is_deleted, unknown: fields, value_bytes: value.len() }, schema))
    }

    /// Returns the value of a [`Key::Version`].
    pub(crate) fn to_value(&self, subject: &str, number: i32, schema: &Schema) -> Vec<u8> {
        let mut fields = self.unknown.clone();
        fields.set("subject", subject);
        fields.set("version", &number);
        fields.set("id", &self.id);
        fields.set("schema", &schema.text);
        fields.set("deleted", &self.is_deleted);
        if schema.format != Format::Avro {
            fields.set("schemaType", &schema.format);
        }
        if !schema.references.is_empty() {
            fields.set("references", &schema.references);
        }
        fields.0.extend(schema.metadata.clone().map(|json| ("metadata".to_owned(), json)));
        fields.0.extend(schema.rule_set.clone().map(|json| ("ruleSet".to_owned(), json)));
        fields.to_json()
    }
}

/// The value of [`COUNTER_KEY`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Counter {
    /// No id from this one on has been assigned.
    pub next_id: i64,
    /// The losses for which `next_id` has skipped ids.
    pub losses: Losses,
    /// The number of the last restore for which it has done so, or 0.
    pub restores: i64,
}
