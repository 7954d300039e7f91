//! The options for TLS and SASL, and the files that they name.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Error, Result};
use clap::{Args, ValueEnum};
use credentials::client::{self, tls_config};
use credentials::files::{first_password, read_file, read_text};
use credentials::stores::{Store, Stores};
use engine_client::sasl::{Credentials, Password};
use engine_client::security::Security;
use engine_runtime::scram::ScramMechanism;
use serde::Serialize;

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
enum Mechanism {
    #[value(name = "PLAIN")]
    Plain,
    #[value(name = "SCRAM-SHA-256")]
    ScramSha256,
    #[value(name = "SCRAM-SHA-512")]
    ScramSha512,
}

// No option holds the password itself, because reports contain the command line.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct SecurityArgs {
    /// Connect with TLS, trusting the system's CA certificates
    #[arg(long)]
    tls: bool,
    /// Connect with TLS, trusting the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Connect with TLS, presenting the client certificate and private key in this PEM file
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Log in with SASL. The password comes from --password-file or the environment variable LOADGEN_PASSWORD
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// File whose first line is the password of --user
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// SASL mechanism [default: SCRAM-SHA-512]
    #[arg(long, value_name = "NAME", value_enum, ignore_case = true, requires = "user")]
    sasl_mechanism: Option<Mechanism>,
}

impl SecurityArgs {
    /// Reads the certificates and the password. The TLS options replace the TLS settings of `--command-config`, which
    /// are in `configured`, and `--user` replaces its SASL settings.
    pub(crate) fn load(&self, configured: client::Credentials) -> Result<Security> {
        let tls = match self.tls || self.tls_ca.is_some() || self.tls_cert.is_some() {
            true => Some(Arc::new(self.stores().and_then(|stores| tls_config(&stores)).map_err(Error::msg)?)),
            false => configured.tls,
        };
        let credentials = match &self.user {
            Some(user) => Some(self.credentials(user.clone())?),
            None => configured.sasl.map(Credentials::from),
        };
        Ok(Security { tls, credentials })
    }

    fn credentials(&self, user: String) -> Result<Credentials> {
        let password = match &self.password_file {
            Some(path) => {
                read_text(path).and_then(|text| first_password(path, &text).map(str::to_owned)).map_err(Error::msg)?
            }
            None => {
                let text = std::env::var("LOADGEN_PASSWORD").ok();
                let text = text.context("--user needs --password-file or LOADGEN_PASSWORD")?;
                text.lines().next().unwrap_or_default().to_owned()
            }
        };
        let scram = match self.sasl_mechanism.unwrap_or(Mechanism::ScramSha512) {
            Mechanism::Plain => None,
            Mechanism::ScramSha256 => Some(ScramMechanism::Sha256),
            Mechanism::ScramSha512 => Some(ScramMechanism::Sha512),
        };
        Ok(Credentials::Password(Password { scram, user, password, is_token: false }))
    }

    fn stores(&self) -> Result<Stores, String> {
        let read = |path: &Option<PathBuf>| path.as_deref().map(|path| read_file(path).map(Store::new)).transpose();
        Ok(Stores { keys: read(&self.tls_cert)?, key_password: None, trusted: read(&self.tls_ca)? })
    }
}
