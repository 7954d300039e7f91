//! The flags that the commands for a running cluster share.

use std::io::{self, BufRead, IsTerminal};
use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use credentials::files::TextFormat;
use credentials::target::{ClusterFlags, Target};

use super::outcome::Failure;
use super::{denials, output};
use crate::admin::AdminClient;
use crate::admin::{ConnectionPool, values};

/// Options for connecting to a running cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ClientArgs {
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
    /// Time limit of each request to the cluster, including its retries
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub(super) timeout: Duration,
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub(super) json: bool,
}

pub(super) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let is_valid = |timeout: &Duration| (Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(timeout);
    Some(values::duration(text)?).filter(is_valid).ok_or("expected a duration from 1ms to 1d".to_owned())
}

impl ClientArgs {
    /// Creates the admin client, which connects with its first request.
    pub(super) fn connect(&self) -> Result<AdminClient, String> {
        Ok(self.connect_to(self.target()?))
    }

    /// Returns the selected cluster. If the command line does not show the cluster because a context selects it, the
    /// context is named on a terminal.
    pub(super) fn target(&self) -> Result<Target, String> {
        let target = self.cluster.resolve()?;
        if let Some(name) =
            target.context.as_ref().filter(|_| self.cluster.context.is_none() && io::stderr().is_terminal())
        {
            output::note(&format!("Using context {name} ({}).", output::list(&target.bootstrap)));
        }
        Ok(target)
    }

    /// Like [`ClientArgs::connect`], without any output.
    pub(super) fn connect_to(&self, target: Target) -> AdminClient {
        let admin = AdminClient::new(ConnectionPool::new(target.bootstrap.clone(), target.credentials), self.timeout);
        denials::remember(target.bootstrap, &admin);
        admin
    }

    /// Prints a command's result: `value` with `--json`, and otherwise the text that `render` returns.
    pub(super) fn print<T: serde::Serialize>(&self, value: &T, render: impl FnOnce(&T) -> String) {
        if self.json { output::print_json(value) } else { output::print(&render(value)) }
    }

    /// Prints a plan or a step of a command. With `--json` it goes to stderr, so that stdout is one JSON document.
    pub(super) fn say(&self, text: &str) {
        if self.json { output::note(text) } else { output::print(text) }
    }
}

/// A family of subcommands that all take the [`ClientArgs`].
#[derive(Debug, Args)]
pub struct Family<C: Subcommand> {
    #[command(subcommand)]
    pub(super) command: C,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// Options of a command that destroys something.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, short, help_heading = None::<&str>)]
    pub(super) yes: bool,
    /// Show the effect, but change nothing
    #[arg(long, help_heading = None::<&str>)]
    pub(super) dry_run: bool,
}

impl ConfirmArgs {
    /// Returns true if the command may make its change, and false for a dry run. Without `--yes`, asks `question` on
    /// stderr.
    ///
    /// # Errors
    /// If the operator declines, or if stdin is not a terminal.
    pub(super) fn confirm(self, question: &str) -> Result<bool, Failure> {
        if self.dry_run || self.yes {
            return Ok(!self.dry_run);
        }
        if !io::stdin().is_terminal() {
            let remedy = "Pass --yes to confirm, because there is no terminal to ask on. Nothing was changed";
            return Err(Failure::usage(format!("{question} {remedy}")));
        }
        match ask(&format!("{question} [y/N]")).to_lowercase().as_str() {
            "y" | "yes" => Ok(true),
            _ => Err("Nothing was changed".into()),
        }
    }
}

/// Prints `question` on stderr, and returns the next line of stdin without surrounding spaces.
pub(super) fn ask(question: &str) -> String {
    output::prompt(question);
    io::stdin().lock().lines().next().and_then(Result::ok).unwrap_or_default().trim().to_owned()
}

/// Reads a text file of up to 16 MiB, or stdin if `path` is `-`.
pub(super) fn read_input(path: &Path) -> Result<String, String> {
    let format = TextFormat::utf8(16);
    if path == Path::new("-") { format.read_from(Path::new("(stdin)"), io::stdin()) } else { format.read(path) }
}
