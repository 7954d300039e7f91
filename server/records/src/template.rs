//! The output templates of `corelog topic consume`, such as `{partition}:{offset} {key} {value.user.id}`.

use std::borrow::Cow;
use std::str::FromStr;

use crate::json_path::JsonPath;
use crate::printable;
use crate::record::{Record, bytes_of};

const FIELDS: &str =
    "topic, partition, offset, timestamp, time, key, value, headers, header.NAME, key.PATH or value.PATH";

/// Literal text and the fields of a record, in order.
#[derive(Debug, Clone)]
pub struct Template(pub(crate) Vec<Part>);

#[derive(Debug, Clone)]
pub(crate) enum Part {
    Text(String),
    Field(Field),
}

#[derive(Debug, Clone)]
pub(crate) enum Field {
    Topic,
    Partition,
    Offset,
    /// In milliseconds since the Unix epoch.
    Timestamp,
    /// The timestamp in RFC 3339 form.
    Time,
    Key(Option<JsonPath>),
    Value(Option<JsonPath>),
    /// The value of the last header with this name.
    Header(String),
    /// All headers, as `NAME=VALUE,...`.
    Headers,
}

impl FromStr for Field {
    type Err = String;

    fn from_str(text: &str) -> Result<Field, String> {
        let (name, path) = text.split_once('.').map_or((text, None), |(name, path)| (name, Some(path)));
        Ok(match (name, path) {
            ("topic", None) => Field::Topic,
            ("partition", None) => Field::Partition,
            ("offset", None) => Field::Offset,
            ("timestamp", None) => Field::Timestamp,
            ("time", None) => Field::Time,
            ("headers", None) => Field::Headers,
            ("header", Some(name)) => Field::Header(name.to_owned()),
            ("key", _) => Field::Key(path.map(str::parse).transpose()?),
            ("value", _) => Field::Value(path.map(str::parse).transpose()?),
            _ => return Err(format!("{{{text}}} is not a field; expected {FIELDS}. Write {{{{ for a brace")),
        })
    }
}

impl Field {
    /// Returns the field's bytes, which are empty if the record does not have it.
    pub(crate) fn of<'r>(&self, topic: &'r str, record: &'r Record) -> Cow<'r, [u8]> {
        let text = |text: Option<String>| Cow::Owned(text.unwrap_or_default().into_bytes());
        let data = |data: Option<&'r [u8]>, path: &Option<JsonPath>| {
            let bytes = data.unwrap_or_default();
            path.as_ref().map_or(Cow::Borrowed(bytes), |path| text(path.text_in(bytes)))
        };
        match self {
            Field::Topic => topic.as_bytes().into(),
            Field::Partition => text(record.partition.map(|it| it.to_string())),
            Field::Offset => text(record.offset.map(|it| it.to_string())),
            Field::Timestamp => text(record.timestamp.map(|it| it.to_string())),
            Field::Time => text(record.timestamp.map(printable::timestamp)),
            Field::Key(path) => data(record.readable_key(), path),
            Field::Value(path) => data(record.readable_value(), path),
            Field::Header(name) => {
                let header = record.headers.iter().rfind(|header| header.key.0 == name.as_bytes());
                header.and_then(|header| bytes_of(&header.value)).unwrap_or_default().into()
            }
            Field::Headers => {
                let pairs =
                    record.headers.iter().map(|it| [&it.key.0, bytes_of(&it.value).unwrap_or_default()].join(&b'='));
                Vec::from_iter(pairs).join(&b',').into()
            }
        }
    }
}

/// `{{` and `}}` stand for braces, and `\t`, `\n` and `\\` for a tab, a line break and a backslash.
impl FromStr for Template {
    type Err = String;

    fn from_str(mut rest: &str) -> Result<Template, String> {
        const ESCAPES: [(&str, &str); 5] = [("{{", "{"), ("}}", "}"), ("\\t", "\t"), ("\\n", "\n"), ("\\\\", "\\")];
        let mut parts = Vec::new();
        while let Some(first) = rest.chars().next() {
            let (part, length) = match ESCAPES.iter().find(|(escape, _)| rest.starts_with(escape)) {
                Some((escape, text)) => (Part::Text((*text).to_owned()), escape.len()),
                None if first == '{' => {
                    let end = rest.find('}').ok_or("a { has no }; write {{ for a brace")?;
                    (Part::Field(rest[1..end].parse()?), end + 1)
                }
                None => (Part::Text(first.into()), first.len_utf8()),
            };
            parts.push(part);
            rest = &rest[length..];
        }
        Ok(Template(parts))
    }
}

impl Template {
    /// Returns the template for the value, after the key if there is a `key_separator`.
    pub fn plain(key_separator: Option<String>) -> Template {
        let key = key_separator.map(|separator| [Part::Field(Field::Key(None)), Part::Text(separator)]);
        Template(key.into_iter().flatten().chain([Part::Field(Field::Value(None))]).collect())
    }
}
