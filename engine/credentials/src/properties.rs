//! Parses Java properties files, the format of Kafka's broker and client configurations.
//!
//! The grammar is that of `java.util.Properties.load`. The crate `java-properties` differs from it in comments and at
//! the end of a file. `engine/credentials/tests/java.rs` compares this parser with Java's.

use std::collections::BTreeMap;
use std::path::Path;

use crate::files::{self, TextFormat};

/// Config values, keyed by their Kafka names.
pub type Configs = BTreeMap<String, String>;

/// The characters that Java's format treats as white space.
const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

/// One entry of a file.
struct Entry {
    /// The number of the line on which the entry begins.
    line: usize,
    name: String,
    value: String,
    /// Whether `=` or `:` follows the name, and not just a blank.
    has_separator: bool,
}

impl Entry {
    fn has_word_before_name(&self) -> bool {
        // Java takes the comments of other formats for unknown settings, which has the intended effect.
        let name = self.name.trim_start_matches(|c: char| !c.is_ascii());
        let is_comment = name.starts_with(['/', ';', '#']) || ["--", "REM"].contains(&name);
        // An item of a list in YAML has a colon.
        let separators: &[char] = if name == "-" { &['=', ':'] } else { &['='] };
        let inner = self.value.split_once(separators).map(|(inner, _)| inner.trim_end());
        let hides_name = |inner: &str| name == "export" || !name.contains('.') && is_dotted_name(inner);
        !self.has_separator && !is_comment && inner.is_some_and(hides_name)
    }
}

/// Reads the configuration file of a broker or a client.
///
/// # Errors
/// A clause with the name of the file, if the file is unreadable or [`parse_config`] fails.
pub fn read(path: &Path) -> Result<Configs, String> {
    let configs = parse_config(&TextFormat::PROPERTIES.read(path)?);
    configs.map_err(|reason| format!("file {} is invalid: {reason}", path.display()))
}

/// Parses `text` as Java does, and trims the values as Kafka does. Of two entries with one name, the later counts.
///
/// # Errors
/// A clause with the number of the malformed line.
pub fn parse(text: &str) -> Result<Configs, String> {
    Ok(entries(text)?.into_iter().map(|entry| (entry.name, entry.value)).collect())
}

/// Like [`parse`], but refuses a line such as `export ssl.client.auth=required`. To Java, that line sets `export`.
/// It also refuses a name with an invisible character, which would hide a setting in the same way.
///
/// # Errors
/// As [`parse`].
pub fn parse_config(text: &str) -> Result<Configs, String> {
    for entry in entries(text)? {
        let line = entry.line;
        if entry.has_word_before_name() {
            return Err(format!(
                "line {line} has a word such as `export` before the name of its setting; expected NAME=VALUE"
            ));
        }
        let visible = entry.name.trim_matches(|c: char| !c.is_ascii());
        if visible != entry.name && is_dotted_name(visible) {
            return Err(format!(
                "line {line} has an invisible character beside the name of its setting, such as a byte order mark or a \
                 no-break space; type the name again"
            ));
        }
    }
    parse(text)
}

fn is_dotted_name(text: &str) -> bool {
    text.contains('.') && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns the number of the line on which each setting of a valid file begins.
pub fn line_numbers(text: &str) -> BTreeMap<String, usize> {
    entries(text).into_iter().flatten().map(|entry| (entry.name, entry.line)).collect()
}

/// Trims a value like Java's `String.trim`. `str::trim` would also cut U+0085 and U+00A0, which are the second bytes of
/// `Å` and `à` when a file in UTF-8 is read as Latin-1.
pub fn trim(value: &str) -> &str {
    value.trim_matches(|c| c <= ' ')
}

fn entries(text: &str) -> Result<Vec<Entry>, String> {
    let entry = |(line, text): (usize, String)| {
        let (name, rest) = split(&text);
        let value = rest.strip_prefix(['=', ':']);
        let has_separator = value.is_some();
        let (name, value) = unescape(name)
            .zip(unescape(value.unwrap_or(rest)))
            .ok_or_else(|| format!("line {line} has \\u without four hexadecimal digits; write a backslash as \\\\"))?;
        Ok(Entry { line, name, value: trim(&value).to_owned(), has_separator })
    };
    logical_lines(text).into_iter().map(entry).collect()
}

/// Drops comments and blank lines, and joins each line that ends in an unescaped backslash with the next.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut is_continued = false;
    for (number, line) in (1..).zip(files::lines(text)) {
        let line = line.trim_start_matches(BLANKS);
        let ends_in_escape = line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
        let content = &line[..line.len() - usize::from(ends_in_escape)];
        match lines.last_mut() {
            Some((_, joined)) if is_continued => joined.push_str(content),
            _ if content.is_empty() || content.starts_with(['#', '!']) => continue,
            _ => lines.push((number, content.to_owned())),
        }
        is_continued = ends_in_escape;
    }
    lines
}

/// Splits a logical line before the first unescaped `=`, `:` or blank.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|c| {
        let ends_name = !is_escaped && (c == '=' || c == ':' || BLANKS.contains(&c));
        is_escaped = !is_escaped && c == '\\';
        ends_name
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    (name, rest.trim_start_matches(BLANKS))
}

/// Resolves the escapes. Half of a surrogate pair becomes `?`, as it does when Java sends the text in UTF-8.
fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(first) = chars.next() {
        let resolved = match first {
            '\\' => match chars.next()? {
                'u' => {
                    let code = (0..4).try_fold(0, |code, _| Some(code * 16 + chars.next()?.to_digit(16)?))?;
                    units.push(code as u16);
                    continue;
                }
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            },
            other => other,
        };
        units.extend_from_slice(resolved.encode_utf16(&mut [0; 2]));
    }
    Some(char::decode_utf16(units).map(|decoded| decoded.unwrap_or('?')).collect())
}
