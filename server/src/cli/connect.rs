//! Connection flags shared by the subcommands that talk to a running cluster.

use std::path::PathBuf;

use clap::Args;

use crate::admin::Admin;
use crate::admin::credentials::Credentials;

/// Options for connecting to a running cluster.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Brokers to connect to; the first reachable one is used
    #[arg(long, short, value_name = "HOST:PORT,...", value_delimiter = ',', default_value = "127.0.0.1:9092")]
    #[arg(env = "CORELOG_BOOTSTRAP_SERVER", hide_env_values = true)]
    bootstrap_server: Vec<String>,
    /// Kafka client properties file with the TLS (PEM) and SASL (PLAIN or SCRAM) settings
    #[arg(long, value_name = "FILE", env = "CORELOG_COMMAND_CONFIG", hide_env_values = true)]
    command_config: Option<PathBuf>,
}

impl ConnectArgs {
    pub(super) fn credentials(&self) -> Result<Credentials, String> {
        self.command_config.as_deref().map_or(Ok(Credentials::default()), Credentials::read)
    }

    pub(super) fn connect(&self) -> Result<Admin, String> {
        Admin::connect(&self.bootstrap_server, &self.credentials()?)
    }
}
