//! A JSON tree that keeps the order of members and the spelling of numbers. `serde_json::Value` keeps them only with
//! features that would change every other crate of the workspace.

use std::collections::BTreeMap;
use std::ops::Deref;

/// A JSON value.
#[derive(Clone, Debug)]
pub(crate) enum Json {
    Null,
    Boolean(bool),
    /// The number as it was written.
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(Object),
}

/// A key with its value.
pub(crate) type Member = (String, Json);

/// The members of an object in their original order. A repeated key keeps its first position and its last value.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    members: Box<[Member]>,
    /// The positions in `members`, sorted by key. Without them, resolving many `$ref`s would take quadratic time.
    sorted: Box<[usize]>,
}

impl Deref for Object {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.members
    }
}

/// Why a text is not accepted as JSON.
#[derive(Debug)]
pub(crate) enum SyntaxError {
    /// Holds the reason.
    Malformed(String),
    TooDeep,
}

/// The tokens of a JSON text, without white space.
#[derive(Clone)]
pub(crate) struct Tokens<'a>(&'a str);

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

impl<'a> Tokens<'a> {
    /// Checks that `text` is well-formed, and nested at most `max_depth` deep.
    pub(crate) fn new(text: &'a str, max_depth: usize) -> Result<Self, SyntaxError> {
        let mut depth = 0_usize;
        for token in Tokens(text) {
            match token {
                "{" | "[" if depth == max_depth => return Err(SyntaxError::TooDeep),
                "{" | "[" => depth += 1,
                "}" | "]" => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        serde_json::from_str::<serde::de::IgnoredAny>(text)
            .map_err(|error| SyntaxError::Malformed(error.to_string()))?;
        Ok(Tokens(text))
    }

    /// Builds the tree of the whole text.
    pub(crate) fn into_tree(mut self) -> Result<Json, SyntaxError> {
        Ok(self.read()?.unwrap_or(Json::Null))
    }

    /// Reads the next value. Returns `None` at the end of an array or an object.
    fn read(&mut self) -> Result<Option<Json>, SyntaxError> {
        let json = match self.find(|token| !matches!(*token, "," | ":")) {
            None | Some("]" | "}") => return Ok(None),
            Some("null") => Json::Null,
            Some("true") => Json::Boolean(true),
            Some("false") => Json::Boolean(false),
            Some("[") => {
                let mut items = Vec::new();
                while let Some(item) = self.read()? {
                    items.push(item);
                }
                Json::Array(items)
            }
            Some("{") => Json::Object(self.read_members()?),
            Some(token) if token.starts_with('"') => {
                let unpaired = |_| SyntaxError::Malformed("a string has an unpaired surrogate".to_owned());
                Json::String(serde_json::from_str(token).map_err(unpaired)?)
            }
            Some(token) => Json::Number(token.to_owned()),
        };
        Ok(Some(json))
    }

    fn read_members(&mut self) -> Result<Object, SyntaxError> {
        let mut members: Vec<Member> = Vec::new();
        let mut positions = BTreeMap::new();
        while let Some(Json::String(key)) = self.read()? {
            let value = self.read()?.unwrap_or(Json::Null);
            let position = *positions.entry(key.clone()).or_insert(members.len());
            match members.get_mut(position) {
                Some((_, earlier)) => *earlier = value,
                None => members.push((key, value)),
            }
        }
        Ok(Object { members: members.into(), sorted: positions.into_values().collect() })
    }
}

impl Json {
    /// The value of `key`, if this is an object that has the key.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Object(Object { members, sorted }) = self else { return None };
        let rank = sorted.binary_search_by(|position| members[*position].0.as_str().cmp(key)).ok()?;
        Some(&members[sorted[rank]].1)
    }

    /// The value of `key`, if it is a string.
    pub(crate) fn get_str(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// The members of an object in their original order. Empty for any other value.
    pub(crate) fn members(&self) -> &[Member] {
        if let Self::Object(object) = self { object } else { &[] }
    }

    /// The keys and values of an object, sorted by key. Empty for any other value.
    pub(crate) fn sorted_members(&self) -> Vec<(&str, &Self)> {
        let Self::Object(Object { members, sorted }) = self else { return Vec::new() };
        sorted.iter().map(|position| &members[*position]).map(|(key, value)| (key.as_str(), value)).collect()
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns `None` if this is not a number, or if `T` cannot hold it.
    pub(crate) fn as_number<T: std::str::FromStr>(&self) -> Option<T> {
        if let Self::Number(digits) = self { digits.parse().ok() } else { None }
    }

    /// A short form for an error message.
    pub(crate) fn describe(&self) -> String {
        self.describe_within(60)
    }

    /// Like [`Json::describe`], with at most `max_chars` characters of a number or a string.
    pub(crate) fn describe_within(&self, max_chars: usize) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::Boolean(value) => value.to_string(),
            Self::Number(digits) => format!("{digits:.max_chars$}"),
            Self::String(text) => format!("\"{text:.max_chars$}\""),
            Self::Array(_) => "an array".to_owned(),
            Self::Object(_) => "an object".to_owned(),
        }
    }

    /// Distinguishes this value from equal values elsewhere in the documents.
    pub(crate) fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// The JSON pointer of `target`, if `target` is a part of this value.
    pub(crate) fn pointer_to(&self, target: &Self) -> Option<String> {
        if self.address() == target.address() {
            return Some(String::new());
        }
        let step = |key: &dyn std::fmt::Display, value: &Self| Some(format!("/{key}{}", value.pointer_to(target)?));
        match self {
            Self::Array(items) => items.iter().enumerate().find_map(|(index, item)| step(&index, item)),
            _ => self.sorted_members().into_iter().find_map(|(key, value)| step(&key, value)),
        }
    }
}

/// How to print a tree as compact JSON.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) sorts_keys: bool,
    /// Returns the spelling to print for a number as it was written.
    pub(crate) spell_number: fn(&str) -> String,
}

impl Layout {
    /// Keeps the spelling of numbers.
    pub(crate) fn as_written(sorts_keys: bool) -> Self {
        Self { sorts_keys, spell_number: str::to_owned }
    }

    pub(crate) fn print(self, json: &Json) -> String {
        let mut out = String::new();
        self.push(&mut out, json);
        out
    }

    pub(crate) fn push(self, out: &mut String, json: &Json) {
        match json {
            Json::Null => out.push_str("null"),
            Json::Boolean(value) => out.push_str(if *value { "true" } else { "false" }),
            Json::Number(digits) => out.push_str(&(self.spell_number)(digits)),
            Json::String(text) => push_string(out, text),
            Json::Array(items) => {
                out.push('[');
                for item in items {
                    push_separator(out);
                    self.push(out, item);
                }
                out.push(']');
            }
            Json::Object(members) => {
                out.push('{');
                self.push_members(out, members);
                out.push('}');
            }
        }
    }

    /// Appends `members` to an object that has begun.
    pub(crate) fn push_members(self, out: &mut String, members: &[Member]) {
        let mut members: Vec<_> = members.iter().collect();
        if self.sorts_keys {
            members.sort_by_key(|(key, _)| key);
        }
        for (key, value) in members {
            push_key(out, key);
            self.push(out, value);
        }
    }
}

/// Returns `text` as a JSON string.
pub(crate) fn quote(text: &str) -> String {
    serde_json::to_string(text).expect("every string has a JSON form")
}

/// Appends `text` as a JSON string.
pub(crate) fn push_string(out: &mut String, text: &str) {
    out.push_str(&quote(text));
}

/// Appends a comma, unless the next value is the first of its array or object.
pub(crate) fn push_separator(out: &mut String) {
    if !out.ends_with(['[', '{']) {
        out.push(',');
    }
}

/// Appends the start of an object's member.
pub(crate) fn push_key(out: &mut String, key: &str) {
    push_separator(out);
    push_string(out, key);
    out.push(':');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_key_keeps_its_first_position_and_its_last_value() {
        let json = Tokens::new(r#"{"b": 1, "c": "[", "a": [1.50, {}], "b": 2e0}"#, 3).unwrap().into_tree().unwrap();
        assert_eq!(Layout::as_written(false).print(&json), r#"{"b":2e0,"c":"[","a":[1.50,{}]}"#);
        assert_eq!(Layout::as_written(true).print(&json), r#"{"a":[1.50,{}],"b":2e0,"c":"["}"#);
        let found = ["a", "b", "c", "d"].map(|key| json.get(key).map(Json::describe).unwrap_or_default());
        assert_eq!(found, ["an array", "2e0", "\"[\"", ""]);
    }

    #[test]
    fn malformed_texts_are_rejected() {
        for text in ["", "]", "\"", "\"\\", "\"\\\u{e9}\"", "\u{e9}", "\u{c}1", "[1,]", "{1}", "1 2", r#""\ud800""#] {
            let parsed = Tokens::new(text, 1).and_then(Tokens::into_tree);
            assert!(matches!(parsed, Err(SyntaxError::Malformed(_))), "{text}");
        }
    }
}
