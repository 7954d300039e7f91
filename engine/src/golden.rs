//! Golden-file tests: a state machine's responses to a script, stored as readable text in the style of etcd/raft's
//! testdata.
//!
//! A file holds cases separated by empty lines. Each has comments, input lines, `----`, and the expected output. On a
//! mismatch the test prints the complete new text, to be reviewed before it replaces the old.

use std::fmt::Write;

/// Runs the cases in `expected` in order. `respond` returns the output lines for one input line.
///
/// # Panics
/// If the output differs from `expected`.
pub(crate) fn check(wanted: &str, mut answer: impl FnMut(&str) -> Vec<String>) {
    let mut said = Vec::new();
    for case in wanted.trim_end().split("\n\n") {
        let input = case.split("\n----").next().expect("a case begins with its input");
        let mut text = format!("{input}\n----");
        let asked = input.lines().filter(|line| !line.starts_with('#'));
        for line in asked.flat_map(&mut answer) {
            write!(text, "\n{line}").expect("writing to a String cannot fail");
        }
        said.push(text);
    }
    let said = said.join("\n\n") + "\n";
    let other = (1..).zip(said.lines().zip(wanted.lines())).find(|(_, (said, wanted))| said != wanted);
    assert!(said == wanted, "output differs from the golden file; first difference (line, (actual, expected)): {other:?}; full \
         output:\n{said}");
}
