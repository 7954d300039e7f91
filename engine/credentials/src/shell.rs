//! Writes users' text into a command that an operator may paste into a shell.

/// Returns true for a control character, and for a character that changes the direction of text.
fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `text` as one word for a POSIX shell, in quotes if it needs them. The result is one line of printable text.
pub fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:/=+@".contains(c);
    // zsh replaces `=NAME` with the path of a program.
    if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) {
        return text.to_owned();
    }
    let escape = |c: char| match c {
        '\'' => r"'\''".to_owned(),
        _ if is_unprintable(c) => {
            let bytes = String::from_iter(c.to_string().bytes().map(|byte| format!("\\{byte:03o}")));
            format!("'$'{bytes}''")
        }
        _ => c.to_string(),
    };
    format!("'{}'", String::from_iter(text.chars().map(escape)))
}

/// Like [`quote`], for the last word of a command. A name that begins with a hyphen gets `--` before it.
pub fn last_operand(text: &str) -> String {
    format!("{}{}", if text.starts_with('-') { "-- " } else { "" }, quote(text))
}

/// Returns the flag `name` with the quoted `value`, which may begin with a hyphen.
pub fn flag(name: &str, value: &str) -> String {
    format!("{name}{}{}", if value.starts_with('-') { '=' } else { ' ' }, quote(value))
}
