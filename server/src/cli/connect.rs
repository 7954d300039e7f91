//! Connection flags shared by the subcommands that talk to a running cluster.

use std::path::PathBuf;

use clap::Args;

use crate::admin::Admin;
use crate::admin::credentials::Credentials;

/// Brokers to ask.
#[derive(Debug, Args)]
pub struct Bootstrap {
    /// Brokers of the cluster; the first that answers is asked
    #[arg(long, short, value_name = "HOST:PORT,...", value_delimiter = ',', default_value = "127.0.0.1:9092")]
    bootstrap_server: Vec<String>,
    /// A Kafka client's properties, for TLS with PEM and for SASL by PLAIN or SCRAM
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
}

impl Bootstrap {
    pub(super) fn credentials(&self) -> Result<Credentials, String> {
        self.command_config.as_deref().map_or(Ok(Credentials::default()), Credentials::read)
    }

    pub(super) fn connect(&self) -> Result<Admin, String> {
        Admin::connect(&self.bootstrap_server, &self.credentials()?)
    }
}
