//! Selects records by their keys, values and headers.

use std::str::FromStr;

use regex_automata::meta::Regex;
use serde::Deserialize;

use crate::json_path::JsonPath;
use crate::record::{Record, bytes_of};

/// Selects records. The default selects all.
#[derive(Debug, Default)]
pub struct RecordFilter {
    /// Must equal the whole key.
    pub key: Option<Vec<u8>>,
    /// Must match within one field in `scope`.
    pub pattern: Option<Regex>,
    /// The fields that `pattern` searches.
    pub scope: SearchScope,
    /// All of these must hold.
    pub fields: Vec<FieldCondition>,
    /// All of these must hold too.
    pub headers: Vec<HeaderCondition>,
}

/// `PATH=TEXT`: the record's value is JSON, and has a field with this text. `PATH` alone asks only for the field.
/// The text may be in double quotes.
#[derive(Debug, Clone)]
pub struct FieldCondition {
    path: JsonPath,
    /// The text as it was written, and without its quotes. Empty for any text.
    texts: Vec<String>,
}

/// `NAME=VALUE`: the record has such a header. `NAME` alone accepts any value.
#[derive(Debug, Clone)]
pub struct HeaderCondition {
    name: String,
    value: Option<String>,
}

fn split_condition(text: &str) -> (&str, Option<String>) {
    text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.to_owned())))
}

impl FromStr for FieldCondition {
    type Err = String;

    fn from_str(condition: &str) -> Result<FieldCondition, String> {
        let (path, text) = split_condition(condition);
        let unquoted = text.as_deref().and_then(|text| serde_json::from_str::<String>(text).ok());
        // An expression of another tool would otherwise be a name or a text that no record has.
        let is_odd_path = path.contains(|c| "<>!~&|*[]()'\"".contains(c))
            || path.starts_with("$.")
            || path.trim() != path
            || text.is_none() && path.contains(' ');
        let is_odd_text = |text: &String| {
            let text = text.to_lowercase();
            let mut rests = ["&&", "||", " and ", " or "].into_iter().filter_map(|word| text.split_once(word));
            text.starts_with(['=', '~', '>', '<', '\'', ' ']) || rests.any(|(_, rest)| rest.contains(['=', '<', '>']))
        };
        if is_odd_path || unquoted.is_none() && text.as_ref().is_some_and(is_odd_text) {
            let expected = "expected PATH=TEXT or PATH, such as items.0.sku=A1. There are no other operators; put a \
                            text that has some in double quotes";
            return Err(expected.to_owned());
        }
        Ok(FieldCondition { path: path.parse()?, texts: text.into_iter().chain(unquoted).collect() })
    }
}

impl From<&str> for HeaderCondition {
    fn from(condition: &str) -> HeaderCondition {
        let (name, value) = split_condition(condition);
        HeaderCondition { name: name.to_owned(), value }
    }
}

impl FieldCondition {
    fn holds(&self, value: Option<&[u8]>) -> bool {
        let found = value.and_then(|value| self.path.text_in(value));
        found.is_some_and(|found| self.texts.is_empty() || self.texts.contains(&found))
    }
}

impl HeaderCondition {
    fn holds(&self, record: &wire::record::Record<'_>) -> bool {
        let has_value = |value| self.value.as_ref().is_none_or(|wanted| value == Some(wanted.as_bytes()));
        record.headers().any(|(name, value)| name == self.name.as_bytes() && has_value(value))
    }
}

/// The fields of a record that a search covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[cfg_attr(feature = "docs", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the comments would become part of --help and of the OpenAPI document")]
pub enum SearchScope {
    #[default]
    All,
    Key,
    Value,
    Header,
}

impl RecordFilter {
    /// Returns true if the filter selects all records.
    pub fn is_empty(&self) -> bool {
        self.key.is_none() && self.pattern.is_none() && self.fields.is_empty() && self.headers.is_empty()
    }

    /// Returns true if decoding a record can change whether it matches.
    pub fn reads_content(&self) -> bool {
        self.key.is_some() || self.pattern.is_some() && self.scope != SearchScope::Header || !self.fields.is_empty()
    }

    /// Checks all conditions on the bytes of `record`.
    pub(crate) fn matches(&self, record: &wire::record::Record<'_>) -> bool {
        self.key.as_deref().is_none_or(|key| record.key == Some(key))
            && self.matches_headers(record)
            && self.matches_content(record.key, record.value, record.headers())
    }

    /// Checks only the conditions in `headers`.
    pub(crate) fn matches_headers(&self, record: &wire::record::Record<'_>) -> bool {
        self.headers.iter().all(|condition| condition.holds(record))
    }

    /// Checks all conditions but those in `headers`, on the decoded forms where they exist. A decoded key that is a
    /// string also matches without its quotes.
    pub fn matches_decoded(&self, record: &Record) -> bool {
        let has_key = |key: &[u8]| {
            let json = record.key_decoded.as_ref().and_then(|it| it.json.as_deref());
            let text = json.and_then(|json| serde_json::from_str::<String>(json).ok());
            [bytes_of(&record.key), json.map(str::as_bytes), text.as_deref().map(str::as_bytes)].contains(&Some(key))
        };
        let headers = record.headers.iter().map(|header| (&header.key.0[..], bytes_of(&header.value)));
        self.key.as_deref().is_none_or(has_key)
            && self.matches_content(record.readable_key(), record.readable_value(), headers)
    }

    fn matches_content<'r>(
        &self,
        key: Option<&'r [u8]>,
        value: Option<&'r [u8]>,
        headers: impl Iterator<Item = (&'r [u8], Option<&'r [u8]>)>,
    ) -> bool {
        let covers = |scope| self.scope == scope || self.scope == SearchScope::All;
        let headers = headers.take_while(|_| covers(SearchScope::Header));
        let fields = [key.filter(|_| covers(SearchScope::Key)), value.filter(|_| covers(SearchScope::Value))];
        let mut fields = fields.into_iter().chain(headers.flat_map(|(name, value)| [Some(name), value])).flatten();
        self.pattern.as_ref().is_none_or(|pattern| fields.any(|field| pattern.is_match(field)))
            && self.fields.iter().all(|condition| condition.holds(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_understood_or_refused() {
        let holds = |text: &str| {
            let value = br#"{"id": 1, "full name": "a and b", "tag": "<b>", "$oid": "YQ=="}"#;
            text.parse::<FieldCondition>().ok().map(|condition| condition.holds(Some(value)))
        };
        for text in ["id", "id=1", "full name=a and b", r#"tag="<b>""#, "$oid=YQ=="] {
            assert_eq!(holds(text), Some(true), "{text}");
        }
        assert_eq!(holds("id=2"), Some(false));
        for text in "id>1,id>=1,id!=2,id==1,id = 1,id=~1,a[0]=1,$.id=1,id is null,id=1 AND a=2,id='1'".split(',') {
            assert_eq!(holds(text), None, "{text}");
        }
    }
}
