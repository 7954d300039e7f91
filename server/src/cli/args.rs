//! The flags that the commands for a running cluster share.

use std::io::{self, BufRead, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use corelog_broker::addresses::host_and_port;

use super::contexts::{Context, Contexts};
use super::outcome::Failure;
use super::output;
use crate::admin::AdminClient;
use crate::admin::credentials::Credentials;
use crate::admin::{ConnectionPool, values};

const DEFAULT_BOOTSTRAP: &str = "127.0.0.1:9092";

/// Options for connecting to a running cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ClientArgs {
    /// Brokers to connect to; the first reachable one is used. Also read from CORELOG_BOOTSTRAP or the context
    /// [default: 127.0.0.1:9092]
    #[arg(long, short, global = true, alias = "bootstrap", value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = parse_address)]
    pub(super) bootstrap_server: Vec<String>,
    /// Kafka client properties file with the TLS and SASL (PLAIN or SCRAM) settings. Also read from
    /// CORELOG_COMMAND_CONFIG or the context
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) command_config: Option<PathBuf>,
    /// Saved cluster to use in place of the current one; see corelog context. Also read from CORELOG_CONTEXT
    #[arg(long, global = true, value_name = "CONTEXT")]
    context: Option<String>,
    /// Time limit of each request to the cluster, including its retries
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub(super) timeout: Duration,
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub(super) json: bool,
}

fn parse_address(text: &str) -> Result<String, String> {
    host_and_port(text).map(|_| text.to_owned()).ok_or(format!("expected HOST:PORT, such as {DEFAULT_BOOTSTRAP}"))
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let is_valid = |timeout: &Duration| (Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(timeout);
    Some(values::duration(text)?).filter(is_valid).ok_or("expected a duration from 1ms to 1d".to_owned())
}

/// Returns an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl ClientArgs {
    /// Creates the admin client, which connects with its first request. If the command line does not show the cluster
    /// because a context selects it, the context is named on a terminal.
    pub(super) fn connect(&self) -> Result<AdminClient, String> {
        self.connect_and(|name, context| {
            if self.context.is_none() && io::stderr().is_terminal() {
                output::note(&format!("Using context {name} ({}).", output::list(&context.bootstrap)));
            }
        })
    }

    /// Creates the admin client, and calls `on_context` if a context is used.
    ///
    /// The address comes from `-b`, `--context`, `CORELOG_BOOTSTRAP`, `CORELOG_CONTEXT` or the current context, in this
    /// order. The credentials of a context go to another address only if `--context` names it.
    pub(super) fn connect_and(&self, on_context: impl FnOnce(&str, &Context)) -> Result<AdminClient, String> {
        let from_environment = variable("CORELOG_BOOTSTRAP").or_else(|| variable("CORELOG_BOOTSTRAP_SERVER"));
        let has_address = !self.bootstrap_server.is_empty() || from_environment.is_some();
        let mut context = None;
        if self.context.is_some() || !has_address {
            let all = Contexts::read()?;
            let name = self.context.clone().or_else(|| variable("CORELOG_CONTEXT")).or_else(|| all.current.clone());
            context = all.select(name.as_deref())?;
            if let (Some(name), Some(context)) = (&name, &context) {
                on_context(name, context);
            }
        }
        let bootstrap = match &context {
            _ if !self.bootstrap_server.is_empty() => self.bootstrap_server.clone(),
            Some(context) => context.bootstrap.clone(),
            None => from_environment.as_deref().unwrap_or(DEFAULT_BOOTSTRAP).split(',').map(str::to_owned).collect(),
        };
        let file = self.command_config.clone().or_else(|| context?.command_config);
        let file = file.or_else(|| variable("CORELOG_COMMAND_CONFIG").map(PathBuf::from));
        let credentials = file.as_deref().map_or(Ok(Credentials::default()), Credentials::read)?;
        Ok(AdminClient::new(ConnectionPool::new(bootstrap, credentials), self.timeout))
    }

    /// Returns the given flags that select the cluster, for a command that the operator may run next.
    pub(super) fn connection_flags(&self) -> Vec<(&'static str, String)> {
        let flags = [
            ("-b", Some(self.bootstrap_server.join(",")).filter(|addresses| !addresses.is_empty())),
            ("--command-config", self.command_config.as_ref().map(|path| path.display().to_string())),
            ("--context", self.context.clone()),
        ];
        flags.into_iter().filter_map(|(flag, value)| Some((flag, value?))).collect()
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

/// Reads a text file, or stdin if `path` is `-`.
#[expect(clippy::disallowed_methods, reason = "a command-line tool blocks")]
pub(super) fn read_input(path: &Path) -> Result<String, String> {
    let text = match path == Path::new("-") {
        true => io::read_to_string(io::stdin()),
        false => std::fs::File::open(path).and_then(io::read_to_string),
    };
    text.map_err(|error| format!("Cannot read {}: {error}", path.display()))
}
