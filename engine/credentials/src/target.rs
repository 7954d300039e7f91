//! Chooses the cluster that a command-line tool connects to, from its flags, the environment and the contexts.

use std::path::PathBuf;

use clap::Args;

use crate::client::Credentials;
use crate::contexts::Contexts;
use crate::properties::Configs;

const DEFAULT_BOOTSTRAP: &str = "127.0.0.1:9092";

// The flags that select a cluster. A doc comment would become the description of the commands that have them.
#[expect(missing_docs, reason = "clap would show the comment")]
#[derive(Debug, Clone, Default, Args)]
pub struct ClusterFlags {
    /// Brokers to connect to; the first reachable one is used. Also read from CORELOG_BOOTSTRAP or the context
    /// [default: 127.0.0.1:9092]
    #[arg(long, short, global = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = parse_address)]
    pub bootstrap_server: Vec<String>,
    /// Kafka client properties file with the TLS and SASL settings. Also read from
    /// CORELOG_COMMAND_CONFIG or the context
    #[arg(long, global = true, value_name = "FILE")]
    pub command_config: Option<PathBuf>,
    /// Saved cluster to use in place of the current one; see corelog context. Also read from CORELOG_CONTEXT
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub context: Option<String>,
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

fn parse_address(text: &str) -> Result<String, String> {
    let is_valid = |(host, port): (&str, &str)| {
        !host.trim_matches(['[', ']']).is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    };
    match text.rsplit_once(':').is_some_and(is_valid) {
        true => Ok(text.to_owned()),
        false => Err(format!("expected HOST:PORT, such as {DEFAULT_BOOTSTRAP}")),
    }
}

/// Returns an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl ClusterFlags {
    /// Returns the selected cluster.
    ///
    /// The address comes from `-b`, `--context`, `CORELOG_BOOTSTRAP`, `CORELOG_CONTEXT` or the current context, in this
    /// order. The credentials of a context go to another address only if `--context` names it.
    ///
    /// # Errors
    /// If the context does not exist, or a file cannot be read or is invalid.
    pub fn resolve(&self) -> Result<Target, String> {
        let from_environment = variable("CORELOG_BOOTSTRAP").or_else(|| variable("CORELOG_BOOTSTRAP_SERVER"));
        let has_address = !self.bootstrap_server.is_empty() || from_environment.is_some();
        let mut name = None;
        let mut context = None;
        if self.context.is_some() || !has_address {
            let all = Contexts::read()?;
            name = self.context.clone().or_else(|| variable("CORELOG_CONTEXT")).or_else(|| all.current.clone());
            context = all.select(name.as_deref())?;
        }
        let bootstrap = match &context {
            _ if !self.bootstrap_server.is_empty() => self.bootstrap_server.clone(),
            Some(context) => context.bootstrap.clone(),
            None => from_environment.as_deref().unwrap_or(DEFAULT_BOOTSTRAP).split(',').map(str::to_owned).collect(),
        };
        let file = self.command_config.clone().or_else(|| context?.command_config);
        let file = file.or_else(|| variable("CORELOG_COMMAND_CONFIG").map(PathBuf::from));
        let (credentials, configs) =
            file.as_deref().map(Credentials::read_with_configs).transpose()?.unwrap_or_default();
        Ok(Target { bootstrap, credentials, configs, context: name })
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
