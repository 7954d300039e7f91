//! The common parts of the validation of objects (TS29).
//!
//! A writer of the store can compute a checksum. Each kind of object therefore has one function that parses and
//! validates it. Readers get objects only through that function, and writers call it before they write.

use std::collections::BTreeMap;

use engine_metadata::configs::MAX_VALUE_BYTES;
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use serde::de::DeserializeOwned;

/// The result of a validation. The error says what is wrong with the object, and never quotes it.
pub type Checked<T = ()> = Result<T, &'static str>;

pub(crate) const TOO_LARGE: &str = "it is too large for its format or for this node's --memory";
pub(crate) const MALFORMED: &str = "it is malformed, or was written by another version of Corelog";

/// The maximum length of a cluster id, and of the name of a topic or a config.
pub(super) const MAX_NAME_BYTES: usize = 255;
/// The maximum number of configs of a topic. Fewer are defined.
const MAX_TOPIC_CONFIGS: usize = 256;
/// The memory of a parsed string besides its bytes, including its place in a list or a map.
const STRING_BYTES: usize = 96;
/// The memory of the first allocation of a parsed list.
const LIST_BYTES: usize = 160;
/// The memory of the first node of a parsed map.
const MAP_BYTES: usize = 640;

pub(crate) fn require(holds: bool, reason: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(reason) }
}

/// Checks the sizes in the description of a topic. The controller validates its name and its configs.
pub(super) fn validate_description(name: &str, partitions: usize, configs: &BTreeMap<String, String>) -> Checked {
    require(name.len() <= MAX_NAME_BYTES, "the name of the topic is too long")?;
    require((1..=i32::MAX as usize).contains(&partitions), "the number of partitions is out of range")?;
    require(
        configs.len() <= MAX_TOPIC_CONFIGS
            && configs.iter().all(|(name, value)| name.len() <= MAX_NAME_BYTES && value.len() <= MAX_VALUE_BYTES),
        "the configs of the topic are too many or too long",
    )
}

/// Returns the error for the object `name`, which has failed its validation.
pub fn corrupt(name: &str, reason: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Corrupt, format!("{name} is not valid: {reason}"))
}

/// Returns the error for the object `name`, which is not written because it has failed its validation.
pub fn unwritable(name: &str, reason: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Corrupt, format!("{name} is not written, because it could not be read: {reason}"))
}

/// Parses `json`, unless the result would take more than about `max_bytes` of memory.
pub fn parse_json<T: DeserializeOwned>(json: &[u8], max_bytes: usize) -> Checked<T> {
    check_json_size(json, max_bytes)?;
    serde_json::from_slice(json).map_err(|_| MALFORMED)
}

/// Checks that the value in `json` takes at most about `max_bytes` of memory.
pub fn check_json_size(json: &[u8], max_bytes: usize) -> Checked {
    // No byte counts for more than a map, so small objects need no scan.
    require(json.len() <= max_bytes / MAP_BYTES || parsed_bytes(json) <= max_bytes, TOO_LARGE)
}

/// Estimates the memory of the value in `json`. A few bytes, such as `"a":{"b":[]}`, can take hundreds.
///
/// An object in a list is a struct in all formats. Any other object counts as a map,
/// unless its first value is a number.
fn parsed_bytes(json: &[u8]) -> usize {
    let mut total = json.len();
    let mut rest = json.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).peekable();
    let mut previous = 0;
    let mut may_be_map = false;
    while let Some(byte) = rest.next() {
        if previous == b':' && std::mem::take(&mut may_be_map) && !byte.is_ascii_digit() {
            total += MAP_BYTES;
        }
        match byte {
            b'"' => {
                while let Some(inner) = rest.next().filter(|inner| *inner != b'"') {
                    rest.next_if(|_| inner == b'\\');
                }
                total += if rest.peek() == Some(&b':') { 0 } else { STRING_BYTES };
            }
            b'[' => total += LIST_BYTES,
            b'{' if previous == b':' => {
                total += STRING_BYTES;
                may_be_map = rest.peek() != Some(&b'}');
            }
            _ => {}
        }
        previous = byte;
    }
    total
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn json_that_would_expand_is_not_parsed() {
        let strings = format!("[{}\"\"]", r#""","#.repeat(1_000));
        assert_eq!(parse_json::<Vec<String>>(strings.as_bytes(), 20_000), Err(TOO_LARGE));
        let maps: BTreeMap<_, _> = (0..100).map(|key| (key.to_string(), BTreeMap::from([("", "")]))).collect();
        assert!(parsed_bytes(&serde_json::to_vec_pretty(&maps).expect("JSON")) > 100 * MAP_BYTES);
        let text = serde_json::to_vec(&r#"\"[":{"#.repeat(1_000)).expect("JSON");
        assert_eq!(parsed_bytes(&text), text.len() + STRING_BYTES);
    }
}
