//! Reads the file of `--scram-users`.

use std::path::Path;

use crate::files::{numbered_lines, read_text};

/// Returns the names and passwords in a file of `NAME=PASSWORD` lines. Blank lines and `#` comments are skipped, and
/// the spaces around a name or a password are dropped.
///
/// # Errors
/// If the file is unreadable, or a line could mean another user or password. A guess could lock out the only user.
pub fn read(path: &Path) -> Result<Vec<(String, String)>, String> {
    let text = read_text(path)?;
    let mut users: Vec<(String, String)> = Vec::new();
    for (number, line) in numbered_lines(&text).filter(|(_, line)| !line.trim_start().starts_with('#')) {
        let invalid = |cause: &str| format!("line {number} of file {} {cause}", path.display());
        let (name, password) = parse_line(line).map_err(invalid)?;
        match users.iter().find(|(other, _)| other == name) {
            Some((_, other)) if other == password => {}
            Some(_) => return Err(invalid("gives an earlier user a second password; remove one of the two lines")),
            None => users.push((name.to_owned(), password.to_owned())),
        }
    }
    Ok(users)
}

fn parse_line(line: &str) -> Result<(&str, &str), &'static str> {
    let (name, rest) = line.split_once('=').unwrap_or_default();
    let name = name.trim();
    let password = rest.trim();
    if name.is_empty() || password.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("is not NAME=PASSWORD with an ASCII name of one word");
    }
    if password.contains(" #") || password.contains("\t#") {
        return Err("has a # after its password; put a comment on a line of its own");
    }
    if ['"', '\''].into_iter().any(|quote| password.strip_prefix(quote).is_some_and(|it| it.ends_with(quote))) {
        return Err("has quotes around its password; remove them");
    }
    Ok((name, password))
}
