//! The most recent log lines, which `corelog bundle` collects.

use std::collections::VecDeque;

/// The most bytes that are kept.
const MAX_BYTES: usize = 256 << 10;
/// A longer line is truncated, so that one line cannot displace all others.
const MAX_LINE_BYTES: usize = 4 << 10;
const ESCAPE: u8 = 0x1b;

/// Whole lines without colors, oldest first.
pub(super) struct RecentLines(VecDeque<u8>);

impl RecentLines {
    pub(super) const fn new() -> RecentLines {
        RecentLines(VecDeque::new())
    }

    pub(super) fn push(&mut self, line: &[u8]) {
        // A color is set by a sequence from ESCAPE to `m`.
        let mut is_color = false;
        let is_text = |byte: &u8| {
            let is_text = !is_color && *byte != ESCAPE;
            is_color = !is_text && *byte != b'm';
            is_text
        };
        let mut line: Vec<u8> = line.trim_ascii_end().iter().copied().filter(is_text).take(MAX_LINE_BYTES).collect();
        line.push(b'\n');
        while self.0.len() + line.len() > MAX_BYTES {
            while self.0.pop_front().is_some_and(|byte| byte != b'\n') {}
        }
        self.0.extend(line);
    }

    pub(super) fn text(&mut self) -> String {
        String::from_utf8_lossy(self.0.make_contiguous()).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_whole_lines_are_kept_without_colors() {
        let mut recent = RecentLines::new();
        (0..50_000).for_each(|number| recent.push(format!("\x1b[32mline\x1b[0m {number} m\n").as_bytes()));
        recent.push(&vec![b'x'; 2 * MAX_BYTES]);
        let text = recent.text();
        assert!((MAX_BYTES - 20..=MAX_BYTES).contains(&text.len()), "{}", text.len());
        assert!(text.starts_with("line "));
        assert!(text.ends_with(&format!("line 49999 m\n{}\n", "x".repeat(MAX_LINE_BYTES))));
    }
}
