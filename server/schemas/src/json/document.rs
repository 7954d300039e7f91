//! JSON that keeps the order of keys and the spelling of numbers. `serde_json::Value` keeps them only with features
//! that would change every other crate of the binary.

use std::collections::BTreeMap;

use super::decimal::Decimal;
use crate::{Error, MAX_DEPTH};

/// A JSON value that is nested at most [`MAX_DEPTH`] deep.
#[derive(Debug)]
pub(super) enum Json {
    Null,
    Boolean(bool),
    /// The spelling and the value.
    Number(String, Decimal),
    String(String),
    Array(Vec<Json>),
    /// Each value with the position of its key. A repeated key keeps its first position and its last value.
    Object(BTreeMap<String, (usize, Json)>),
}

/// How [`Json::print`] spells numbers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Numbers {
    AsWritten,
    /// Equal numbers get the same spelling.
    Canonical,
}

/// The tokens of well-formed JSON, without white space.
#[derive(Clone)]
pub(super) struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let text = self.0.trim_ascii_start();
        let bytes = text.as_bytes();
        let length = match bytes.first()? {
            b'{' | b'}' | b'[' | b']' | b',' | b':' => 1,
            b'"' => {
                let mut end = 1;
                while *bytes.get(end)? != b'"' {
                    end += if bytes[end] == b'\\' { 2 } else { 1 };
                }
                end + 1
            }
            _ => bytes.iter().position(|byte| b",]} \t\r\n".contains(byte)).unwrap_or(bytes.len()),
        };
        self.0 = &text[length..];
        Some(&text[..length])
    }
}

/// Checks that `text` is well-formed and not nested too deep, and splits it. An error begins with `description`.
pub(super) fn tokens<'a>(text: &'a str, description: &str) -> Result<Tokens<'a>, Error> {
    serde_json::from_str::<serde::de::IgnoredAny>(text)
        .map_err(|error| Error(format!("{description} is not valid JSON: {error}")))?;
    let mut depth = 0;
    for token in Tokens(text) {
        match token {
            "{" | "[" => depth += 1,
            "}" | "]" => depth -= 1,
            _ => {}
        }
        if depth > MAX_DEPTH {
            return Err(Error(format!("{description} is nested deeper than {MAX_DEPTH} levels")));
        }
    }
    Ok(Tokens(text))
}

/// Returns `text` as a JSON string.
pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Json {
    /// Parses `text`. An error begins with `description`.
    pub(super) fn parse(text: &str, description: &str) -> Result<Self, Error> {
        match Self::read(&mut tokens(text, description)?) {
            Ok(json) => Ok(json.unwrap_or(Self::Null)),
            Err(reason) => Err(Error(format!("{description} is not valid JSON: {reason}"))),
        }
    }

    /// Reads the next value. Returns `None` at the end of an array or an object.
    fn read(tokens: &mut Tokens<'_>) -> Result<Option<Self>, String> {
        let json = match tokens.find(|token| !matches!(*token, "," | ":")) {
            None | Some("]" | "}") => return Ok(None),
            Some("null") => Self::Null,
            Some("true") => Self::Boolean(true),
            Some("false") => Self::Boolean(false),
            Some("[") => {
                let mut items = Vec::new();
                while let Some(item) = Self::read(tokens)? {
                    items.push(item);
                }
                Self::Array(items)
            }
            Some("{") => {
                let mut members = BTreeMap::new();
                while let Some(Self::String(key)) = Self::read(tokens)? {
                    let position = members.len();
                    members.entry(key).or_insert((position, Self::Null)).1 = Self::read(tokens)?.unwrap_or(Self::Null);
                }
                Self::Object(members)
            }
            Some(token) if token.starts_with('"') => {
                Self::String(serde_json::from_str(token).map_err(|_| "a string has an unpaired surrogate")?)
            }
            Some(token) => Self::Number(token.to_owned(), Decimal::parse(token).ok_or("a number is out of range")?),
        };
        Ok(Some(json))
    }

    /// The value of `key`, if this is an object that has the key.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Object(members) = self else { return None };
        members.get(key).map(|(_, value)| value)
    }

    /// The value of `key`, if it is a string.
    pub(super) fn get_str(&self, key: &str) -> Option<&str> {
        let Self::String(text) = self.get(key)? else { return None };
        Some(text)
    }

    /// The keys and values of an object, sorted by key. Empty for any other value.
    pub(super) fn members(&self) -> Vec<(&str, &Self)> {
        let Self::Object(members) = self else { return Vec::new() };
        members.iter().map(|(key, (_, value))| (key.as_str(), value)).collect()
    }

    /// Distinguishes this value from equal values elsewhere in the documents.
    pub(super) fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// The JSON pointer of `target`, if `target` is a part of this value.
    pub(super) fn pointer_to(&self, target: &Self) -> Option<String> {
        if self.address() == target.address() {
            return Some(String::new());
        }
        let step = |key: &dyn std::fmt::Display, value: &Self| Some(format!("/{key}{}", value.pointer_to(target)?));
        match self {
            Self::Array(items) => items.iter().enumerate().find_map(|(index, item)| step(&index, item)),
            _ => self.members().into_iter().find_map(|(key, value)| step(&key, value)),
        }
    }

    /// Returns compact JSON.
    pub(super) fn print(&self, sort_keys: bool, numbers: Numbers) -> String {
        let mut out = String::new();
        self.write(sort_keys, numbers, &mut out);
        out
    }

    fn write(&self, sort_keys: bool, numbers: Numbers, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Boolean(value) => out.push_str(if *value { "true" } else { "false" }),
            Self::Number(spelling, _) if numbers == Numbers::AsWritten => out.push_str(spelling),
            Self::Number(_, value) => out.push_str(&value.to_string()),
            Self::String(text) => out.push_str(&quote(text)),
            Self::Array(items) => {
                out.push('[');
                for (index, item) in items.iter().enumerate() {
                    out.push_str(if index == 0 { "" } else { "," });
                    item.write(sort_keys, numbers, out);
                }
                out.push(']');
            }
            Self::Object(members) => {
                let mut ordered = vec![("", &Self::Null); members.len()];
                for (rank, (key, (position, value))) in members.iter().enumerate() {
                    ordered[if sort_keys { rank } else { *position }] = (key, value);
                }
                out.push('{');
                for (index, (key, value)) in ordered.into_iter().enumerate() {
                    out.push_str(if index == 0 { "" } else { "," });
                    out.push_str(&quote(key));
                    out.push(':');
                    value.write(sort_keys, numbers, out);
                }
                out.push('}');
            }
        }
    }
}
