//! Makes untrusted text safe for a terminal.

use std::time::{Duration, UNIX_EPOCH};

/// Escapes all control characters, including line breaks, and the characters that change the direction of text.
pub fn escape(text: &str) -> String {
    replace_unprintable(text, |c| Some(c.escape_default().to_string()))
}

/// Like [`escape`], but keeps line breaks.
pub fn escape_lines(text: &str) -> String {
    replace_unprintable(text, |c| (c != '\n').then(|| c.escape_default().to_string()))
}

/// Like [`escape`], for compact JSON text, which keeps its meaning.
pub fn escape_json(text: &str) -> String {
    replace_unprintable(text, |c| Some(format!("\\u{:04x}", u32::from(c))))
}

fn replace_unprintable(text: &str, replacement: impl Fn(char) -> Option<String>) -> String {
    let is_unprintable = |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let mut printable = String::with_capacity(text.len());
    let mut copied = 0;
    for (at, c) in text.char_indices().filter(|(_, c)| is_unprintable(*c)) {
        if let Some(escaped) = replacement(c) {
            printable.extend([&text[copied..at], &escaped]);
            copied = at + c.len_utf8();
        }
    }
    printable + &text[copied..]
}

/// Returns milliseconds since the Unix epoch in RFC 3339 form, or as a number if they are outside its range.
pub fn timestamp(ms: i64) -> String {
    const YEAR_10000_MS: i64 = 253_402_300_800_000;
    match ms {
        0..YEAR_10000_MS => humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms as u64)).to_string(),
        _ => ms.to_string(),
    }
}
