//! Parses Java properties files, the format of Kafka's broker and client configurations.

use std::collections::BTreeMap;

use java_properties::{LineContent, PropertiesIter};

/// Config values, keyed by their Kafka names.
pub type Configs = BTreeMap<String, String>;

/// Parses the Java properties format: Latin-1 with `\uXXXX` escapes.
///
/// # Errors
/// A message with the number of the malformed line.
pub fn parse(bytes: &[u8]) -> Result<Configs, String> {
    // The parser's own decoder panics if the file ends within a character.
    parse_text(&encoding_rs::WINDOWS_1252.decode(bytes).0)
}

/// Like [`parse`], for text that is already decoded.
///
/// # Errors
/// As [`parse`].
pub fn parse_text(text: &str) -> Result<Configs, String> {
    read(PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8))
}

/// Returns the number of the line on which each setting of a valid file begins.
pub fn line_numbers(bytes: &[u8]) -> BTreeMap<String, usize> {
    let text = encoding_rs::WINDOWS_1252.decode(bytes).0;
    let lines = PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8).map_while(Result::ok);
    let numbered = lines.filter_map(|line| match line.content() {
        LineContent::KVPair(name, _) => Some((name.clone(), line.line_number())),
        LineContent::Comment(_) => None,
    });
    numbered.collect()
}

fn read(mut lines: PropertiesIter<&[u8]>) -> Result<Configs, String> {
    let mut configs = Configs::new();
    let read = lines.read_into(|name, value| drop(configs.insert(name, value.trim().to_owned())));
    read.map(|()| configs).map_err(|error| {
        format!("Line {} of the configuration file is not in Java properties format.", error.line_number().unwrap_or(0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_end_within_a_character() {
        assert_eq!(parse(b"a=\xe9").expect("Latin-1 is valid")["a"], "\u{e9}");
        assert_eq!(parse(b"\xfe\xff\0a\0=\0").expect("the rest is replaced")["a"], "\u{fffd}");
    }
}
