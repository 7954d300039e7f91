//! `corelog man`, which derives the manual pages from the definition of the command line.

use std::path::Path;

use clap::Command;

/// Writes a manual page for `command` and for each of its subcommands to the existing directory `dir`.
///
/// # Errors
/// If a page cannot be written.
pub fn man_pages(command: Command, dir: &Path) -> Result<(), String> {
    clap_mangen::generate_to(command, dir)
        .map_err(|error| format!("Cannot write the manual pages to {}: {error}.", dir.display()))
}
