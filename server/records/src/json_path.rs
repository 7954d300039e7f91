//! Finds a field in a JSON document without building the document, so that a search needs no memory for it.

use std::fmt;
use std::str::FromStr;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The most steps of a path. Each step reads the enclosing value once.
const MAX_STEPS: usize = 16;

/// The names of nested fields and the indexes of array elements, written as `order.items.0.id`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JsonPath(Vec<String>);

impl FromStr for JsonPath {
    type Err = String;

    fn from_str(text: &str) -> Result<JsonPath, String> {
        let steps =
            Vec::from_iter(text.strip_prefix('.').unwrap_or(text).splitn(MAX_STEPS + 1, '.').map(str::to_owned));
        match steps.len() <= MAX_STEPS && steps.iter().all(|step| !step.is_empty()) {
            true => Ok(JsonPath(steps)),
            false => Err(format!("expected a path of up to {MAX_STEPS} names, such as order.items.0.id")),
        }
    }
}

impl JsonPath {
    /// Returns the field as text: a string without its quotes and escapes, and any other value as it is written.
    /// Returns `None` if `document` is not JSON or has no such field.
    pub(crate) fn text_in(&self, document: &[u8]) -> Option<String> {
        let mut value = str::from_utf8(document).ok()?;
        for step in &self.0 {
            value = serde_json::Deserializer::from_str(value).deserialize_any(Child(step)).ok()??.get();
        }
        if value.starts_with('"') { serde_json::from_str(value).ok() } else { Some(value.to_owned()) }
    }
}

/// Finds the field of an object, or the element of an array, that has this name or index.
struct Child<'p>(&'p str);

impl<'de> Visitor<'de> for Child<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(is_wanted) = map.next_key_seed(IsName(self.0))? {
            match is_wanted {
                true => found = Some(map.next_value()?),
                false => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let wanted = self.0.parse().ok();
        let mut found = None;
        for index in 0_usize.. {
            let Some(element) = elements.next_element()? else { break };
            found = found.or((wanted == Some(index)).then_some(element));
        }
        Ok(found)
    }
}

/// Compares the name of a field without copying it.
struct IsName<'p>(&'p str);

impl<'de> DeserializeSeed<'de> for IsName<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for IsName<'_> {
    type Value = bool;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<bool, E> {
        Ok(name == self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_and_elements_are_found_as_text() {
        let document = br#"{"a": {"b\u0063": "x\"y", "n": 12345678901234567890123}, "list": [null, {"ok": true}]}"#;
        let text = |path: &str| path.parse::<JsonPath>().unwrap().text_in(document);
        for (path, expected) in
            [("a.bc", "x\"y"), (".a.n", "12345678901234567890123"), ("list.0", "null"), ("list.1.ok", "true")]
        {
            assert_eq!(text(path).as_deref(), Some(expected));
        }
        assert_eq!(["b", "a.bc.d", "list.2", "list.ok"].map(text), [None, None, None, None]);
        assert!(["", "a..b", &["a"; 17].join(".")].iter().all(|path| path.parse::<JsonPath>().is_err()));
    }

    #[test]
    fn a_deep_or_cut_document_is_harmless() {
        let path: JsonPath = "b".parse().unwrap();
        let deep = format!("{{\"a\": {}{}, \"b\": 1}}", "[".repeat(1 << 20), "]".repeat(1 << 20));
        assert_eq!(path.text_in(deep.as_bytes()).as_deref(), Some("1"));
        assert_eq!(path.text_in(b"{\"b\": 1, "), None);
    }
}
