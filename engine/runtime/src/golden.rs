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
pub fn check(expected: &str, mut respond: impl FnMut(&str) -> Vec<String>) {
    let mut actual = Vec::new();
    for case in expected.trim_end().split("\n\n") {
        let input = case.split("\n----").next().expect("a case begins with its input");
        let mut text = format!("{input}\n----");
        let commands = input.lines().filter(|line| !line.starts_with('#'));
        for line in commands.flat_map(&mut respond) {
            write!(text, "\n{line}").expect("writing to a String cannot fail");
        }
        actual.push(text);
    }
    let actual = actual.join("\n\n") + "\n";
    let first_difference =
        (1..).zip(actual.lines().zip(expected.lines())).find(|(_, (actual, expected))| actual != expected);
    assert!(
        actual == expected,
        "output differs from the golden file; first difference (line, (actual, expected)): {first_difference:?}; full \
         output:\n{actual}"
    );
}
