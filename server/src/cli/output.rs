//! Tables, JSON and numbers for the terminal.
//!
//! Names and messages from a cluster are untrusted. Every function here that prints text escapes control characters, so
//! that such text cannot send commands to the terminal. A closed pipe is ignored, so that a command still completes its
//! change and reports its exit status.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
pub(super) use records::printable::{escape, timestamp};
use records::printable::{escape_json, escape_lines};
use serde::Serialize;
pub(super) use units::{count, duration, number, size};

/// The last line of a command with `--dry-run`.
pub(super) const DRY_RUN: &str = "Dry run: nothing was changed.";

static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

fn write_line(line: &str) {
    if let Some(error) = writeln!(io::stdout(), "{line}").err().filter(|it| it.kind() != io::ErrorKind::BrokenPipe) {
        WRITE_ERROR.get_or_init(|| error);
    }
}

/// Fails if some output was lost for another reason than a closed pipe, such as a full disk.
pub(super) fn check_written() -> Result<(), String> {
    WRITE_ERROR.get().map_or(Ok(()), |error| Err(format!("Cannot write the output: {error}")))
}

/// Prints lines on stdout. Empty text prints nothing.
pub(super) fn print(text: &str) {
    if !text.is_empty() {
        write_line(&escape_lines(text));
    }
}

/// Prints a document on stdout: unchanged to a pipe or a file, and escaped to a terminal.
pub(super) fn print_data(text: &str) {
    if io::stdout().is_terminal() { print(&text.replace("\r\n", "\n").replace('\t', "    ")) } else { write_line(text) }
}

/// Prints one JSON document on one line of stdout.
pub(super) fn print_json(value: &impl Serialize) {
    write_line(&json(value));
}

/// Returns `value` as one line of JSON, in which all control characters are escaped.
pub(super) fn json(value: &impl Serialize) -> String {
    escape_json(&serde_json::to_string(value).expect("the value is serializable as JSON"))
}

/// Prints progress or a warning on stderr.
pub(super) fn note(text: &str) {
    writeln!(io::stderr(), "{}", escape_lines(text)).ok();
}

/// Prints a question on stderr, and leaves the cursor after it.
pub(super) fn prompt(question: &str) {
    write!(io::stderr(), "{} ", escape_lines(question)).ok();
}

/// Returns a table without borders, with two spaces between its columns. The cells are escaped.
pub(super) fn table<'a, R: IntoIterator<Item = String>>(
    head: impl IntoIterator<Item = &'a str>,
    rows: impl IntoIterator<Item = R>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(Vec::from_iter(head));
    for row in rows {
        table.add_row(row.into_iter().map(|cell| escape(&cell)).collect::<Vec<_>>());
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Describes an upper limit on a number of records, which may be unknown.
pub(super) fn max_records(records: Option<u64>) -> String {
    records.map_or("an unknown number of records".to_owned(), |records| format!("up to {}", count(records, "record")))
}

/// Returns the value, or `-` if it is unknown.
pub(super) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// Returns a formatted amount, such as `12 MiB`. If it omits an unknown part, it becomes `≥12 MiB`, and zero becomes
/// `unknown`.
pub(super) fn at_least(amount: impl Display, is_partial: bool) -> String {
    match amount.to_string() {
        text if !is_partial => text,
        text if text.contains(|c| matches!(c, '1'..='9')) => format!("≥{text}"),
        _ => "unknown".to_owned(),
    }
}

/// Returns the items separated by commas, such as `0,1,2`, or `-` if there are none.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".to_owned() } else { items.join(",") }
}

/// Returns a progress bar on stderr, which is drawn only in a terminal. `amounts` is the template of the text after the
/// bar.
pub(super) fn progress(message: &'static str, length: u64, amounts: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(&format!("{{msg}} {{wide_bar}} {amounts}, {{eta}} left"));
    ProgressBar::new(length).with_style(style.expect("the template is valid")).with_message(message)
}

/// The most lines that [`listing`] shows.
const MAX_LISTED: usize = 50;

/// Returns a line break, a heading and indented lines, or nothing if there are no lines.
pub(super) fn listing(heading: &str, lines: &[String]) -> String {
    let listed: String = lines.iter().take(MAX_LISTED).map(|line| format!("\n  {}", escape(line))).collect();
    match lines.len() {
        0 => String::new(),
        1..=MAX_LISTED => format!("\n{heading}:{listed}"),
        all => format!("\n{heading}:{listed}\n  And {} more.", all - MAX_LISTED),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn untrusted_text_cannot_control_the_terminal() {
        let name = "a\x1b[2J\n\u{9b}\u{202e}\u{e9}";
        assert_eq!(table(["A", "B"], [[name.to_owned(), "1".to_owned()]]).lines().count(), 2);
        assert_eq!(escape(name), "a\\u{1b}[2J\\n\\u{9b}\\u{202e}\u{e9}");
        assert_eq!(json(&name), "\"a\\u001b[2J\\n\\u009b\\u202e\u{e9}\"");
    }

    #[test]
    fn a_partial_amount_is_never_zero() {
        assert_eq!(
            ["0", "0 B", "-", "0.5", "10 s"].map(|it| at_least(it, true)),
            ["unknown", "unknown", "unknown", "≥0.5", "≥10 s"]
        );
        assert_eq!(at_least(0, false), "0");
    }

    #[test]
    fn numbers_are_readable() {
        assert_eq!([0, 999, 48_210, -123_456].map(number), ["0", "999", "48,210", "-123,456"]);
        assert_eq!([-1, 100, 1_536, 212_i64 << 30].map(size), ["0 B", "100 B", "1.5 KiB", "212 GiB"]);
        let durations = [0, 250, 41_000, 420_000, 12_000_000, 604_800_000].map(Duration::from_millis);
        assert_eq!(durations.map(duration), ["0 s", "250 ms", "41 s", "7 min", "3 h 20 min", "7 d"]);
        assert_eq!([0, i64::MAX].map(timestamp), ["1970-01-01T00:00:00.000Z", "9223372036854775807"]);
    }
}
