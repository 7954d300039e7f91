//! Presents results. [`summary`] chooses the words and tables, and [`terminal`] and [`html`] lay them out.

mod chart;
mod conclusion;
mod heat_map;
pub(crate) mod hlog;
pub(crate) mod html;
pub(crate) mod json;
pub(crate) mod progress;
pub(crate) mod summary;
pub(crate) mod terminal;

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Prints a line to standard output. Ignores errors: after Ctrl-C has closed a pipe, the run must still clean up.
pub(crate) fn print(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Escapes the control characters of a text that a file, an option or a broker has supplied.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|it| if it.is_control() { it.escape_default().collect() } else { it.to_string() }).collect()
}

/// Like [`print()`], to standard error, for one line without styles.
pub(crate) fn note(text: &str) {
    let _ = std::io::stderr().write_all((printable(text) + "\n").as_bytes());
}

/// Renders and writes a file, if it was requested.
pub(crate) fn save(path: &Option<PathBuf>, render: impl FnOnce() -> Result<String>) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    write(path, &render()?)?;
    if console::user_attended_stderr() {
        note(&format!("wrote {}", path.display()));
    }
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "a report is written after the run, not on its data path")]
pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
