//! The bodies of successful responses. Some clients compare whole objects, so a field is left out unless it says
//! something.

use std::sync::Arc;

use schemas::Format;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::records::Fields;
use crate::schema::{Name, Schema, SchemaKey};

/// The body of a successful response. It shares the texts of its schemas with the view.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Reply(pub(crate) Body);

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Body {
    Value(serde_json::Value),
    Fields(Fields),
    Numbers(Vec<i32>),
    Names(#[serde(serialize_with = "serialize_names")] Vec<Name>),
    Entry(Entry),
    Entries(Vec<Entry>),
    /// Only the text of a schema, which is sent without JSON's quotes.
    Text(Entry),
}

fn serialize_names<S: Serializer>(names: &[Name], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(names.iter().map(|name| &**name))
}

impl Reply {
    /// Returns the body if it is the text of a schema. Any other reply is serialized as JSON.
    pub fn as_text(&self) -> Option<&str> {
        match &self.0 {
            Body::Text(entry) => entry.text(),
            _ => None,
        }
    }
}

/// A schema, a version, or both.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    pub version: Option<(Name, i32)>,
    pub id: Option<i32>,
    pub has_guid: bool,
    pub is_deleted: bool,
    pub max_id: Option<i32>,
    pub schema: Option<Arc<Schema>>,
    /// Replaces the schema's text, for `format=serialized` and `format=resolved`.
    pub serialized: Option<String>,
}

impl Entry {
    fn text(&self) -> Option<&str> {
        self.serialized.as_deref().or(self.schema.as_ref().map(|schema| schema.text.as_str()))
    }
}

impl Serialize for Entry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some((subject, number)) = &self.version {
            map.serialize_entry("subject", &**subject)?;
            map.serialize_entry("version", number)?;
        }
        self.id.map(|id| map.serialize_entry("id", &id)).transpose()?;
        if let Some(schema) = &self.schema {
            if self.has_guid {
                map.serialize_entry("guid", &SchemaKey::Guid(schema.guid()).to_string())?;
            }
            if schema.format != Format::Avro {
                map.serialize_entry("schemaType", &schema.format)?;
            }
            if !schema.references.is_empty() {
                map.serialize_entry("references", &schema.references)?;
            }
            schema.metadata.as_ref().map(|json| map.serialize_entry("metadata", json)).transpose()?;
            schema.rule_set.as_ref().map(|json| map.serialize_entry("ruleSet", json)).transpose()?;
            map.serialize_entry("schema", &self.text())?;
        }
        if self.is_deleted {
            map.serialize_entry("deleted", &true)?;
        }
        self.max_id.map(|id| map.serialize_entry("maxId", &id)).transpose()?;
        map.end()
    }
}
