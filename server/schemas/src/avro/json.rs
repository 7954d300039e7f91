//! A JSON tree that keeps the order of members and the digits of numbers. `serde_json::Value` keeps neither without
//! features that would change it for the whole workspace.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::MAX_DEPTH;

/// A record takes three levels of JSON: the type, the list of fields, and the field. Defaults need some more.
const MAX_JSON_DEPTH: usize = 4 * MAX_DEPTH;

/// The members of an object in their original order. Keys are unique.
pub(super) type Members = Vec<(String, Json)>;

#[derive(Clone, Debug)]
pub(super) enum Json {
    Null,
    Bool(bool),
    /// The number as it was written.
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(Members),
}

impl Json {
    /// Accepts `//` and `/* */` comments, as Avro's Java parser does. The last of several equal keys gives the value.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = blank_comments_and_check_depth(text)?;
        serde_json::from_slice(&text).and_then(Self::from_raw).map_err(|error| format!("invalid JSON: {error}"))
    }

    fn from_raw(raw: &RawValue) -> serde_json::Result<Self> {
        let text = raw.get();
        Ok(match text.as_bytes().first() {
            Some(b'{') => Self::Object(unique_members(raw.deserialize_map(RawMembers)?)?),
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(text)?;
                Self::Array(items.into_iter().map(Self::from_raw).collect::<Result<_, _>>()?)
            }
            Some(b'"') => Self::String(serde_json::from_str(text)?),
            Some(b'n') => Self::Null,
            Some(b't' | b'f') => Self::Bool(text == "true"),
            _ => Self::Number(text.to_owned()),
        })
    }

    /// Returns `None` also if this is not an object.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.members().iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    /// Empty if this is not an object.
    pub(super) fn members(&self) -> &[(String, Self)] {
        if let Self::Object(members) = self { members } else { &[] }
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns `None` if this is not a number, or if `T` cannot hold it.
    pub(super) fn as_number<T: std::str::FromStr>(&self) -> Option<T> {
        if let Self::Number(digits) = self { digits.parse().ok() } else { None }
    }

    /// A short form for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::Bool(value) => value.to_string(),
            Self::Number(digits) => format!("{digits:.60}"),
            Self::String(text) => format!("\"{text:.60}\""),
            Self::Array(_) => "an array".to_owned(),
            Self::Object(_) => "an object".to_owned(),
        }
    }
}

/// Appends `text` as a JSON string.
pub(super) fn push_string(out: &mut String, text: &str) {
    out.push_str(&serde_json::to_string(text).expect("every string has a JSON form"));
}

/// Appends a comma, unless the next value is the first of its array or object.
pub(super) fn push_separator(out: &mut String) {
    if !out.ends_with(['[', '{']) {
        out.push(',');
    }
}

/// Appends the start of an object's member.
pub(super) fn push_key(out: &mut String, key: &str) {
    push_separator(out);
    push_string(out, key);
    out.push(':');
}

/// Reads one level of an object.
struct RawMembers;

impl<'de> Visitor<'de> for RawMembers {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

fn unique_members(raw: Vec<(String, &RawValue)>) -> serde_json::Result<Members> {
    let mut last_values = BTreeMap::new();
    for (key, value) in &raw {
        last_values.insert(key, *value);
    }
    let unique = raw.iter().filter_map(|(key, _)| last_values.remove_entry(key));
    unique.map(|(key, value)| Ok((key.clone(), Json::from_raw(value)?))).collect()
}

/// Replaces comments with spaces, so that an error still has the right line and column.
fn blank_comments_and_check_depth(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = text.as_bytes().to_vec();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => at += 1,
            _ if is_in_string => {}
            b'[' | b'{' if depth == MAX_JSON_DEPTH => {
                return Err(format!("the JSON is nested deeper than {MAX_JSON_DEPTH} levels"));
            }
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'/' => {
                let rest = &text[at..];
                let length = match rest.strip_prefix("/*") {
                    Some(comment) => comment.find("*/").ok_or("invalid JSON: a comment has no end")? + 4,
                    None if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
                    None => 0,
                };
                bytes[at..at + length].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
            }
            _ => {}
        }
        at += 1;
    }
    Ok(bytes)
}
