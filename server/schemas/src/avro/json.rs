//! Reads the JSON of Avro schemas and values.

use crate::MAX_DEPTH;
use crate::tree::{Json, SyntaxError, Tokens};

/// A record takes three levels of JSON: the type, the list of fields, and the field. Defaults need some more.
const MAX_JSON_DEPTH: usize = 4 * MAX_DEPTH;

/// Accepts `//` and `/* */` comments, as Avro's Java parser does.
pub(super) fn parse(text: &str) -> Result<Json, String> {
    Tokens::new(&blank_comments(text)?, MAX_JSON_DEPTH).and_then(Tokens::into_tree).map_err(|error| match error {
        SyntaxError::Malformed(reason) => format!("invalid JSON: {reason}"),
        SyntaxError::TooDeep => format!("the JSON is nested deeper than {MAX_JSON_DEPTH} levels"),
    })
}

/// Replaces comments with spaces, so that an error still has the right line and column.
fn blank_comments(text: &str) -> Result<String, String> {
    let mut bytes = text.as_bytes().to_vec();
    let mut is_in_string = false;
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => at += 1,
            _ if is_in_string => {}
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
    Ok(String::from_utf8(bytes).expect("only whole characters are replaced"))
}
