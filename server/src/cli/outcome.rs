//! How a command ends: its exit status and its error message.

use std::process::ExitCode;

use super::{denials, output};
use crate::admin::AdminError;
use crate::registry::client::RegistryError;

const FAILED: u8 = 1;
/// The exit status for wrong arguments, which clap also uses.
const USAGE: u8 = 2;
/// The exit status for a cluster that responds but is not healthy, and for a command that did part of its work.
const UNHEALTHY: u8 = 3;
/// The exit status after SIGINT, as in a shell.
const INTERRUPTED: u8 = 130;

/// The result of a command.
pub(super) type Outcome = Result<ExitCode, Failure>;

pub(super) const SUCCESS: Outcome = Ok(ExitCode::SUCCESS);

/// Returns success, or the exit status 3.
pub(super) fn health(is_healthy: bool) -> Outcome {
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::from(UNHEALTHY) })
}

/// A failed command. Strings and the errors of clients convert to it, with the exit status 1.
#[derive(Debug)]
pub(super) struct Failure {
    /// One line. It may quote any text of a user, so its line breaks are escaped.
    message: String,
    /// Further lines.
    details: Vec<String>,
    status: u8,
}

impl Failure {
    /// Creates a failure with the exit status 2.
    pub(super) fn usage(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), details: Vec::new(), status: USAGE }
    }

    /// Creates the failure of a command with several steps. Its exit status is 3 if the command `has_done_some`, and
    /// otherwise 1. `message` must name the steps that are left.
    pub(super) fn unfinished(has_done_some: bool, message: impl Into<String>) -> Failure {
        Failure { message: message.into(), details: Vec::new(), status: if has_done_some { UNHEALTHY } else { FAILED } }
    }

    /// Creates the failure of a command that a signal has ended, with the exit status 130.
    pub(super) fn interrupted(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), details: Vec::new(), status: INTERRUPTED }
    }

    /// Adds `lines` below the message.
    pub(super) fn with_details(mut self, lines: impl IntoIterator<Item = impl Into<String>>) -> Failure {
        self.details.extend(lines.into_iter().map(Into::into));
        self
    }

    /// Prints the message on stderr, and returns the exit status.
    pub(super) fn report(&self) -> ExitCode {
        let message = with_period(&self.message);
        let message = denials::with_caller(&message).unwrap_or(message);
        output::note(&output::escape(&format!("corelog: {message}")));
        self.details.iter().for_each(|line| output::note(&output::escape(line)));
        ExitCode::from(self.status)
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure { message, details: Vec::new(), status: FAILED }
    }
}

impl From<&str> for Failure {
    fn from(message: &str) -> Failure {
        message.to_owned().into()
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Failure {
        error.message.into()
    }
}

impl From<RegistryError> for Failure {
    fn from(error: RegistryError) -> Failure {
        error.message.into()
    }
}

/// Returns `text` as a sentence that ends with a full stop or a question mark.
pub fn with_period(text: &str) -> String {
    let text = text.trim();
    if text.ends_with(['.', '?']) { text.to_owned() } else { format!("{text}.") }
}
