//! Rewrites regular expressions from Java's dialect, in which Confluent's registry and serializers read them.

/// Java's named classes, as they are written inside brackets.
const CLASSES: [(&str, &str); 11] = [
    ("p{Alnum}", "a-zA-Z0-9"),
    ("p{Alpha}", "a-zA-Z"),
    ("p{Blank}", r" \t"),
    ("p{Cntrl}", r"\x00-\x1f\x7f"),
    ("p{Digit}", "0-9"),
    ("p{Graph}", "!-~"),
    ("p{Print}", " -~"),
    ("p{Punct}", r"!-/:-@\x5b-`\x7b-~"),
    ("p{Space}", r" \t-\r"),
    ("p{XDigit}", "0-9a-fA-F"),
    ("h", r"\t\p{Zs}"),
];

/// Replaces the escapes that only Java has: anchors, quoted text, named classes, and escaped punctuation.
pub(super) fn from_java(pattern: &str) -> String {
    let literal = |it: char| if it.is_ascii() { format!(r"\x{:02x}", u32::from(it)) } else { it.to_string() };
    let mut out = String::new();
    let mut is_in_brackets = false;
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        if character != '\\' {
            is_in_brackets = character == '[' || is_in_brackets && character != ']';
            out.push(character);
        } else if let Some((name, class)) = CLASSES.iter().find(|(name, _)| rest.starts_with(name)) {
            out.extend(if is_in_brackets { ["", class, ""] } else { ["[", class, "]"] });
            characters = rest[name.len()..].chars();
        } else if let Some(rest) = rest.strip_prefix('Q') {
            let (quoted, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
            out.extend(quoted.chars().map(literal));
            characters = after.chars();
        } else {
            match characters.next() {
                Some('A') if !is_in_brackets => out.push('^'),
                Some('z') if !is_in_brackets => out.push('$'),
                Some('Z') if !is_in_brackets => out.push_str(r"\r?\n?$"),
                Some(next) if !next.is_ascii_alphanumeric() => out.push_str(&literal(next)),
                next => out.extend(std::iter::once('\\').chain(next)),
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::json::JsonSchema;
    use crate::{Schema, Source};

    #[test]
    fn patterns_in_the_dialect_of_java_match_as_they_do_there() {
        for (pattern, matching, other) in [
            (r"^[\w-.]+\@x\Z", "a-b.c@x", "a@xZ"),
            (r"\A\Qa.[\E\z", "a.[", "ab["),
            (r"^\p{XDigit}[\p{Alnum}\_]\h\p{Punct}\Z", "f_ [", "g_ ["),
        ] {
            let source = Source { text: json!({ "pattern": pattern }).to_string(), references: Vec::new() };
            let schema = JsonSchema::parse(&source).unwrap();
            let accepts = |text| schema.encode(&json!(text).to_string(), None).is_ok();
            assert_eq!([matching, other].map(accepts), [true, false], "{pattern}");
        }
    }
}
