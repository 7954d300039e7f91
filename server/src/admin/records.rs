//! Records as the tools read and write them. Their JSON form is lossless.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use regex_automata::meta::Regex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A key, a value or a part of a header. In JSON it is a string if it is UTF-8, and otherwise `{"base64": "..."}`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Data(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected a string or {\"base64\": STRING}")]
enum DataForm<S> {
    Text(S),
    Binary { base64: String },
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = std::str::from_utf8(&self.0);
        text.map_or_else(|_| DataForm::Binary { base64: STANDARD.encode(&self.0) }, DataForm::Text)
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Data, D::Error> {
        match DataForm::<String>::deserialize(deserializer)? {
            DataForm::Text(text) => Ok(Data(text.into_bytes())),
            DataForm::Binary { base64 } => STANDARD.decode(base64).map(Data).map_err(serde::de::Error::custom),
        }
    }
}

impl From<&[u8]> for Data {
    fn from(bytes: &[u8]) -> Data {
        Data(bytes.to_vec())
    }
}

/// Returns the bytes of nullable data.
pub(crate) fn bytes_of(data: &Option<Data>) -> Option<&[u8]> {
    data.as_ref().map(|data| &data.0[..])
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Header {
    pub key: Data,
    pub value: Option<Data>,
}

/// A record. One that was read has a partition, an offset and a timestamp.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    /// If `None`, the writer chooses the partition.
    pub partition: Option<i32>,
    /// The writer ignores it.
    pub offset: Option<i64>,
    /// Milliseconds since the Unix epoch. If `None`, the writer uses the current time.
    pub timestamp: Option<i64>,
    pub key: Option<Data>,
    /// `None` is a tombstone. JSON must spell it as `null`, so that an omission deletes no key.
    #[serde(deserialize_with = "Option::deserialize")]
    pub value: Option<Data>,
    #[serde(default)]
    pub headers: Vec<Header>,
}

impl Record {
    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let headers = self.headers.iter().flat_map(|header| [Some(&header.key.0[..]), bytes_of(&header.value)]);
        [bytes_of(&self.key), bytes_of(&self.value)].into_iter().chain(headers).flatten()
    }

    /// Returns the memory that the record occupies. This is more than its size in an uncompressed batch.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Record>() + self.headers.len() * size_of::<Header>() + self.fields().map(<[u8]>::len).sum::<usize>()
    }
}

/// Selects records. The default selects all.
#[derive(Debug, Default)]
pub(crate) struct RecordFilter {
    pub key: Option<Vec<u8>>,
    /// Must match within the key, the value, or the name or value of a header.
    pub pattern: Option<Regex>,
}

impl RecordFilter {
    pub(crate) fn matches(&self, record: &Record) -> bool {
        self.key.as_deref().is_none_or(|key| bytes_of(&record.key) == Some(key))
            && self.pattern.as_ref().is_none_or(|pattern| record.fields().any(|field| pattern.is_match(field)))
    }
}
