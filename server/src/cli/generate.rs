//! `corelog completions` and `corelog man`, which derive their output from the definition of the command line.

use std::io::{self, Write};
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

/// Prints the completion script of `command` for `shell`.
///
/// # Errors
/// If standard output cannot be written.
pub fn completions(mut command: Command, shell: Shell) -> Result<(), String> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "corelog", &mut script);
    io::stdout().write_all(&script).map_err(|error| format!("Cannot write the completion script: {error}."))
}

/// Writes a manual page for `command` and for each of its subcommands to the existing directory `dir`.
///
/// # Errors
/// If a page cannot be written.
pub fn man_pages(command: Command, dir: &Path) -> Result<(), String> {
    clap_mangen::generate_to(command, dir)
        .map_err(|error| format!("Cannot write the manual pages to {}: {error}.", dir.display()))
}
