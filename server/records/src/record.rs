//! Records as the tools read and write them. Their JSON form is lossless.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A key, a value or a part of a header. In JSON it is a string if it is UTF-8, and otherwise `{"base64": "..."}`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Data(pub Vec<u8>);

/// The JSON form of data that is not UTF-8.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Binary {
    base64: String,
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Binary { base64: STANDARD.encode(&self.0) }.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Data, D::Error> {
        deserializer.deserialize_any(DataVisitor)
    }
}

/// Reads both forms of [`Data`]. An untagged enum would first buffer any JSON value, at many times its size.
struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("a string or {\"base64\": STRING}")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Data, E> {
        Ok(text.as_bytes().into())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Data, A::Error> {
        let Binary { base64 } = Binary::deserialize(MapAccessDeserializer::new(map))?;
        STANDARD.decode(base64).map(Data).map_err(Error::custom)
    }
}

#[cfg(feature = "docs")]
impl schemars::JsonSchema for Data {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Data".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let base64 = serde_json::json!({ "base64": { "type": "string", "format": "byte" } });
        schemars::json_schema!({
            "description": "Bytes: a string if they are UTF-8, and otherwise an object with their Base64 form.",
            "oneOf": [
                { "type": "string" },
                { "type": "object", "properties": base64, "required": ["base64"], "additionalProperties": false },
            ],
        })
    }
}

impl From<&[u8]> for Data {
    fn from(bytes: &[u8]) -> Data {
        Data(bytes.to_vec())
    }
}

/// Returns the bytes of nullable data.
pub fn bytes_of(data: &Option<Data>) -> Option<&[u8]> {
    data.as_ref().map(|data| &data.0[..])
}

/// A header of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// Several headers may have the same name.
    pub key: Data,
    /// Null differs from an empty value.
    pub value: Option<Data>,
}

/// The JSON form of a key or a value that names a schema, or the reason why it has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Decoded {
    /// Absent only if the record has a GUID whose id is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_id: Option<i32>,
    /// Present if the record names its schema by a GUID in a header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_guid: Option<String>,
    /// `AVRO`, `PROTOBUF` or `JSON`. Absent if the schema was not found.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "docs", schemars(with = "Option<String>"))]
    pub format: Option<schemas::Format>,
    /// True if the schema is that of the node's `--schema-registry-url`, and not of the built-in registry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_external: bool,
    /// Compact JSON text. It is a string, so that JavaScript does not round 64-bit numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub json: Option<String>,
    /// The reason why `json` is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Decoded {
    /// Returns the memory that the decoded form occupies.
    pub fn memory_bytes(&self) -> usize {
        let texts = [&self.schema_guid, &self.json, &self.error].into_iter().flatten();
        size_of::<Decoded>() + texts.map(String::len).sum::<usize>()
    }
}

/// A record. One that was read has a partition, an offset and a timestamp.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema), schemars(extend("required" = ["value"])))]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Present only in the output of a command that reads several topics. It is ignored in a new record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// If null, the partition is chosen by the key.
    pub partition: Option<i32>,
    /// It is ignored in a new record.
    pub offset: Option<i64>,
    /// Milliseconds since the Unix epoch. If null, a new record gets the current time.
    pub timestamp: Option<i64>,
    /// Null differs from an empty key.
    pub key: Option<Data>,
    /// Null is a tombstone. JSON must spell it out, so that an omission deletes no key.
    #[serde(deserialize_with = "Option::deserialize")]
    #[cfg_attr(feature = "docs", schemars(with = "Option<Data>"))]
    pub value: Option<Data>,
    /// In the order of the producer.
    #[serde(default)]
    pub headers: Vec<Header>,
    /// Present if the key names a schema. It is ignored in a new record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_decoded: Option<Box<Decoded>>,
    /// Present if the value names a schema. It is ignored in a new record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_decoded: Option<Box<Decoded>>,
}

fn readable<'r>(data: &'r Option<Data>, decoded: &'r Option<Box<Decoded>>) -> Option<&'r [u8]> {
    decoded.as_ref().and_then(|it| it.json.as_ref()).map(String::as_bytes).or(bytes_of(data))
}

impl Record {
    /// Returns the JSON form of the key if it has been decoded, and otherwise its bytes.
    pub fn readable_key(&self) -> Option<&[u8]> {
        readable(&self.key, &self.key_decoded)
    }

    /// Returns the JSON form of the value if it has been decoded, and otherwise its bytes.
    pub fn readable_value(&self) -> Option<&[u8]> {
        readable(&self.value, &self.value_decoded)
    }

    /// Returns the memory of the decoded forms.
    pub fn decoded_bytes(&self) -> usize {
        self.key_decoded.iter().chain(&self.value_decoded).map(|it| it.memory_bytes()).sum()
    }

    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let headers = self.headers.iter().flat_map(|header| [Some(&header.key.0[..]), bytes_of(&header.value)]);
        [bytes_of(&self.key), bytes_of(&self.value)].into_iter().chain(headers).flatten()
    }

    /// Returns the memory that the record occupies. This is more than its size in an uncompressed batch.
    pub fn memory_bytes(&self) -> usize {
        let field_bytes: usize = self.fields().map(<[u8]>::len).sum();
        size_of::<Record>() + self.headers.len() * size_of::<Header>() + field_bytes + self.decoded_bytes()
    }
}

/// Splits `records` wherever the topic or the partition changes.
pub fn partition_runs(records: &[Record]) -> Vec<&[Record]> {
    records.chunk_by(|one, next| one.partition == next.partition && one.topic == next.topic).collect()
}

/// Drops `records` in optimized code.
#[inline(never)]
pub fn discard(records: Vec<Record>) {
    drop(records);
}
