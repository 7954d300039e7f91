//! The options for TLS and SASL, and the files that they name.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use engine_client::sasl::Credentials;
use engine_client::security::Security;
use engine_runtime::scram::ScramMechanism;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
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
    /// Reads the certificates and the password.
    pub(crate) fn load(&self) -> Result<Security> {
        let uses_tls = self.tls || self.tls_ca.is_some() || self.tls_cert.is_some();
        Ok(Security {
            tls: uses_tls.then(|| self.tls_config()).transpose()?.map(Arc::new),
            credentials: self.user.clone().map(|user| self.credentials(user)).transpose()?,
        })
    }

    fn credentials(&self, user: String) -> Result<Credentials> {
        let text = match &self.password_file {
            Some(path) => std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?,
            None => {
                std::env::var("LOADGEN_PASSWORD").ok().context("--user needs --password-file or LOADGEN_PASSWORD")?
            }
        };
        let password = text.lines().next().unwrap_or_default().to_owned();
        let scram = match self.sasl_mechanism.unwrap_or(Mechanism::ScramSha512) {
            Mechanism::Plain => None,
            Mechanism::ScramSha256 => Some(ScramMechanism::Sha256),
            Mechanism::ScramSha512 => Some(ScramMechanism::Sha512),
        };
        Ok(Credentials { scram, user, password })
    }

    fn tls_config(&self) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.tls_ca {
            Some(path) => read_certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        ensure!(!roots.is_empty(), "found no CA certificate; pass a PEM file with --tls-ca");
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let Some(path) = &self.tls_cert else { return Ok(builder.with_no_client_auth()) };
        let key =
            PrivateKeyDer::from_pem_file(path).with_context(|| format!("cannot read a key from {}", path.display()))?;
        Ok(builder.with_client_auth_cert(read_certificates(path)?, key)?)
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read {}", path.display()))
}
