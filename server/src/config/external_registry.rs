//! The flags with which the console decodes records with another schema registry than the built-in one.

use std::path::PathBuf;

use clap::Args;
use credentials::files::{only_password, read_file, read_text};
use credentials::http::is_local;
use reqwest::Url;

// A doc comment would become the description of the command.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct ExternalRegistryFlags {
    /// URL of another schema registry, with which the console and the admin API decode records in place of the built-in
    /// one
    #[arg(long, value_name = "URL", help_heading = "Network")]
    schema_registry_url: Option<String>,
    /// User name for --schema-registry-url
    #[arg(long, value_name = "NAME", help_heading = "Network")]
    schema_registry_user: Option<String>,
    /// File with the password of --schema-registry-user
    #[arg(long, value_name = "FILE", help_heading = "Network")]
    schema_registry_password_file: Option<PathBuf>,
    /// PEM file with the CA of the certificate of --schema-registry-url [default: the system's CAs]
    #[arg(long, value_name = "FILE", help_heading = "Network")]
    schema_registry_ca: Option<PathBuf>,
}

/// A schema registry that is not the node's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalRegistryConfig {
    /// One URL, or several that are separated by commas. They have no credentials.
    pub url: String,
    /// The user for HTTP Basic authentication.
    pub user: Option<String>,
    /// The file with the password of `user`.
    pub password_file: Option<PathBuf>,
    /// The PEM file with the trusted certificates. `None` selects the system's CAs.
    pub ca: Option<PathBuf>,
}

impl ExternalRegistryConfig {
    /// Applies the rule of the listeners to the password.
    ///
    /// # Errors
    /// If the password would leave this machine without TLS, unless `is_insecure`.
    pub fn check_exposure(&self, is_insecure: bool) -> Result<(), String> {
        let mut urls = self.url.split(',').filter_map(|text| Url::parse(text.trim()).ok());
        if self.user.is_none() || !urls.any(|url| url.scheme() == "http" && !is_local(&url)) {
            return Ok(());
        }
        let danger = "An eavesdropper can read the password of --schema-registry-user, because --schema-registry-url \
                      does not use TLS. Use an https URL";
        if !is_insecure {
            return Err(format!("{danger}, or accept the risk with --insecure."));
        }
        tracing::warn!("--insecure: {danger}");
        Ok(())
    }
}

impl ExternalRegistryFlags {
    /// Sets each flag that was not given to the setting that `take` removes from the configuration file.
    pub(super) fn fill(&mut self, mut take: impl FnMut(&str) -> Option<String>) {
        super::fill(&mut self.schema_registry_url, take("schema-registry-url"));
        super::fill(&mut self.schema_registry_user, take("schema-registry-user"));
        super::fill(&mut self.schema_registry_password_file, take("schema-registry-password-file").map(PathBuf::from));
        super::fill(&mut self.schema_registry_ca, take("schema-registry-ca").map(PathBuf::from));
    }

    /// Checks the flags. An error does not repeat the URL, which may have a password.
    pub(super) fn config(&self) -> Result<Option<ExternalRegistryConfig>, String> {
        let user = self.schema_registry_user.clone();
        let password_file = self.schema_registry_password_file.clone();
        let ca = self.schema_registry_ca.clone();
        if user.is_some() != password_file.is_some() {
            return Err("Set both --schema-registry-user and --schema-registry-password-file, or neither.".to_owned());
        }
        let Some(url) = self.schema_registry_url.clone() else {
            return match user.is_some() || ca.is_some() {
                true => Err("--schema-registry-user and --schema-registry-ca need --schema-registry-url.".to_owned()),
                false => Ok(None),
            };
        };
        let is_valid = |text: &str| Url::parse(text.trim()).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
        if url.contains(['@', '?', '#']) || !url.split(',').all(is_valid) {
            return Err("--schema-registry-url is invalid; expected http://HOST:PORT or https://HOST:PORT, and \
                        optionally a path. A login belongs into --schema-registry-user and \
                        --schema-registry-password-file."
                .to_owned());
        }
        if let Some(path) = &password_file {
            let checked = read_text(path).and_then(|text| only_password(path, &text).map(drop));
            checked.map_err(|reason| format!("--schema-registry-password-file: {reason}."))?;
        }
        ca.as_deref().map(read_file).transpose().map_err(|reason| format!("--schema-registry-ca: {reason}."))?;
        Ok(Some(ExternalRegistryConfig { url, user, password_file, ca }))
    }
}
