//! Chooses the cluster that a command-line tool connects to, from its flags, the environment and the contexts.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Args;

use crate::client::{self, Credentials};
use crate::contexts::Contexts;
use crate::properties::Configs;

const DEFAULT_BOOTSTRAP: &str = "127.0.0.1:9092";

// The flags that select a cluster. A doc comment would become the description of the commands that have them.
#[expect(missing_docs, reason = "clap would show the comment")]
#[derive(Debug, Clone, Default, Args)]
pub struct ClusterFlags {
    /// Brokers to connect to; the first reachable one is used. Also read from CORELOG_BOOTSTRAP, --command-config or
    /// the context [default: 127.0.0.1:9092]
    #[arg(long, short, global = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = parse_address)]
    pub bootstrap_server: Vec<String>,
    /// Kafka client properties file with the TLS and SASL settings, and optionally bootstrap.servers. Also read from
    /// CORELOG_COMMAND_CONFIG or the context
    #[arg(long, global = true, value_name = "FILE")]
    pub command_config: Option<PathBuf>,
    /// Saved cluster to use in place of the current one; see corelog context. Also read from CORELOG_CONTEXT
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub context: Option<String>,
    /// The file of `--command-config`, or else of `CORELOG_COMMAND_CONFIG`.
    #[arg(skip)]
    named_file: CachedConfigs,
}

/// A cluster to connect to.
pub struct Target {
    /// The addresses of some brokers, as `HOST:PORT`.
    pub bootstrap: Vec<String>,
    /// The TLS and SASL settings.
    pub credentials: Credentials,
    /// All settings of the client properties file, including those for a schema registry.
    pub configs: Configs,
    /// The name of the context that was used, if any.
    pub context: Option<String>,
}

/// The settings of the client properties file, once it has been read. A pipe can be read only once.
#[derive(Clone, Default)]
struct CachedConfigs(OnceLock<Result<Configs, String>>);

impl CachedConfigs {
    fn read(&self, path: &Path) -> Result<Configs, String> {
        self.0.get_or_init(|| client::read_configs(path)).clone()
    }
}

/// Omits the settings, which include secrets.
impl fmt::Debug for CachedConfigs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CachedConfigs").finish_non_exhaustive()
    }
}

fn parse_address(text: &str) -> Result<String, String> {
    client::parse_address(text).ok_or_else(|| format!("expected HOST:PORT, such as {DEFAULT_BOOTSTRAP}"))
}

/// Returns true for `bootstrap.servers`, and for the names that other programs have for that setting.
fn is_meant_as_address(name: &str) -> bool {
    let letters = String::from_iter(name.chars().filter(char::is_ascii_alphabetic)).to_ascii_lowercase();
    let unprefixed = letters.trim_start_matches("spring").trim_start_matches("kafka").trim_start_matches("metadata");
    let is_comment = name.starts_with(['/', ';']);
    !is_comment && ["bootstrapservers", "bootstrapserver", "brokerlist"].contains(&unprefixed)
}

/// Returns an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl ClusterFlags {
    /// Returns the selected cluster.
    ///
    /// The address comes from `-b`, `--context`, `CORELOG_BOOTSTRAP`, the file of `--command-config`,
    /// `CORELOG_CONTEXT`, the file of `CORELOG_COMMAND_CONFIG` or the current context, in this order. The credentials
    /// of a context go to another address only if `--context` names it.
    ///
    /// # Errors
    /// If the context does not exist, or a file cannot be read or is invalid.
    pub fn resolve(&self) -> Result<Target, String> {
        let context_in_environment = variable("CORELOG_CONTEXT");
        let file_in_environment = variable("CORELOG_COMMAND_CONFIG").map(PathBuf::from);
        let mut bootstrap = self.bootstrap_server.clone();
        if bootstrap.is_empty() && self.context.is_none() {
            let list = variable("CORELOG_BOOTSTRAP").or_else(|| variable("CORELOG_BOOTSTRAP_SERVER"));
            bootstrap = match (list, &self.command_config, &file_in_environment) {
                (Some(list), ..) => {
                    list.split(',').map(|it| client::parse_address(it).unwrap_or(it.to_owned())).collect()
                }
                (None, Some(file), _) => self.addresses_in(file)?,
                (None, None, Some(file)) if context_in_environment.is_none() => self.addresses_in(file)?,
                (None, None, _) => Vec::new(),
            };
        }
        let mut name = None;
        let mut context = None;
        if self.context.is_some() || bootstrap.is_empty() {
            let all = Contexts::read()?;
            name = self.context.clone().or(context_in_environment).or_else(|| all.current.clone());
            context = all.select(name.as_deref())?;
        }
        if bootstrap.is_empty() {
            bootstrap = context.as_ref().map_or(vec![DEFAULT_BOOTSTRAP.to_owned()], |it| it.bootstrap.clone());
        }
        let (file, configs) =
            match (&self.command_config, context.and_then(|it| it.command_config), file_in_environment) {
                (Some(file), ..) => (file.clone(), self.named_file.read(file)?),
                (None, Some(file), _) => (file.clone(), client::read_configs(&file)?),
                (None, None, Some(file)) => (file.clone(), self.named_file.read(&file)?),
                (None, None, None) => (PathBuf::new(), Configs::new()),
            };
        Ok(Target { bootstrap, credentials: Credentials::from_file(&file, &configs)?, configs, context: name })
    }

    fn addresses_in(&self, file: &Path) -> Result<Vec<String>, String> {
        let configs = self.named_file.read(file)?;
        let file = file.display();
        let addresses = client::bootstrap_servers(&configs)
            .ok_or_else(|| format!("bootstrap.servers in the file {file} is invalid; expected HOST:PORT,HOST:PORT"))?;
        // The command would otherwise go to another cluster than the file means.
        if addresses.is_empty() && configs.keys().any(|name| is_meant_as_address(name)) {
            return Err(format!(
                "The file {file} has an empty or misspelled address; write bootstrap.servers=HOST:PORT, or pass -b or \
                 --context"
            ));
        }
        Ok(addresses)
    }

    /// Returns the flags that were given, with their values, for a command that the operator may run next.
    pub fn given(&self) -> Vec<(&'static str, String)> {
        let flags = [
            ("-b", Some(self.bootstrap_server.join(",")).filter(|addresses| !addresses.is_empty())),
            ("--command-config", self.command_config.as_ref().map(|path| path.display().to_string())),
            ("--context", self.context.clone()),
        ];
        flags.into_iter().filter_map(|(flag, value)| Some((flag, value?))).collect()
    }
}
