//! Reads the addresses and credentials of the sources of mirrors from `--mirror-dir` (mirroring M1: the metadata has no
//! secret).
//!
//! Invariant: no error quotes a password, a key or a whole line of a file. Errors reach the log, support bundles and
//! every user with Describe on the cluster.
//!
//! Invariant: without `--insecure`, a secret that an eavesdropper could use again leaves this machine only over TLS.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use corelog_broker::addresses::host_and_port;
use credentials::client::{self, Credentials, Sasl};
use credentials::files::TextFormat;
use credentials::properties::{self, Configs};
use engine::mirror::{SourceConfig, SourceConfigs};
use engine_client::sasl::Password;
use engine_client::security::Security;
use engine_metadata::mirrors::check_name;

const EXPOSED_LOGIN: &str = "the address is beyond loopback, and an eavesdropper could read the mirror's password or \
                             token, because SASL_PLAINTEXT has no encryption; use SASL_SSL or SCRAM, or accept the \
                             risk by starting every broker with --insecure";
const EXPOSED_CLIENT_SECRET: &str = "an eavesdropper could read the client secret, because \
                                     sasl.oauthbearer.token.endpoint.url does not use TLS; use an https URL, or accept \
                                     the risk by starting every broker with --insecure";

/// A directory with one file `NAME.properties` for each mirror, in the format of `--command-config`.
pub struct MirrorDir {
    dir: PathBuf,
    /// The value of `--insecure`.
    is_insecure: bool,
    /// The mirrors whose unencrypted secret has been logged.
    warned: Mutex<BTreeSet<String>>,
}

impl MirrorDir {
    /// Checks the directory, and reads none of its files yet.
    ///
    /// # Errors
    /// A message for the operator if `dir` is not an existing directory.
    pub fn open(dir: &Path, is_insecure: bool) -> Result<Arc<dyn SourceConfigs>, String> {
        let reason = match dir.metadata().and_then(|metadata| Ok((metadata, std::path::absolute(dir)?))) {
            Ok((metadata, absolute)) if metadata.is_dir() => {
                return Ok(Arc::new(MirrorDir { dir: absolute, is_insecure, warned: Mutex::default() }));
            }
            Ok(_) => "it is not a directory".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(format!(
            "Cannot use --mirror-dir {}: {reason}. Expected an existing directory for the NAME.properties files of \
             mirrors.",
            dir.display()
        ))
    }
}

impl SourceConfigs for MirrorDir {
    fn load(&self, name: &str) -> Result<SourceConfig, String> {
        // A valid name has no slash, so the file is inside the directory.
        check_name(name).map_err(|_| "the name of the mirror is invalid")?;
        let path = self.dir.join(format!("{name}.properties"));
        let text = TextFormat::PROPERTIES.read(&path).map_err(|reason| {
            format!(
                "{reason}; every broker needs this file, with the source's bootstrap.servers and its TLS and SASL \
                 settings"
            )
        })?;
        let may_expose = || {
            if self.is_insecure && self.warned.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned()) {
                tracing::warn!(
                    mirror = name,
                    "--insecure: a mirror sends its password, token or client secret without TLS. Use SASL_SSL, and \
                     https for an OAuth provider"
                );
            }
            self.is_insecure
        };
        parse(&text, may_expose).map_err(|reason| format!("the file {} is invalid: {reason}", path.display()))
    }
}

/// Calls `may_expose` if the settings send a secret without TLS.
fn parse(text: &str, may_expose: impl Fn() -> bool) -> Result<SourceConfig, String> {
    let clause = |reason: String| reason.trim_end_matches('.').to_owned();
    let configs = properties::parse_config(text)?;
    let bootstrap = bootstrap_servers(&configs)?;
    let Credentials { tls, sasl } = Credentials::from_configs(&configs).map_err(clause)?;
    if matches!(&sasl, Some(Sasl::OAuth(source)) if source.is_insecure()) && !may_expose() {
        return Err(EXPOSED_CLIENT_SECRET.to_owned());
    }
    let is_replayable = matches!(sasl, Some(Sasl::OAuth(_) | Sasl::Password(Password { scram: None, .. })));
    // Only a connection knows its address: a name must be resolved, and the source advertises further brokers.
    let refusal_beyond_loopback = (is_replayable && tls.is_none() && !may_expose()).then_some(EXPOSED_LOGIN);
    let security = Arc::new(Security { tls, credentials: sasl.map(Into::into) });
    Ok(SourceConfig { bootstrap, security, refusal_beyond_loopback })
}

fn bootstrap_servers(configs: &Configs) -> Result<Vec<(String, u16)>, String> {
    let servers = client::bootstrap_servers(configs).filter(|servers| !servers.is_empty());
    servers
        .and_then(|servers| servers.iter().map(|server| host_and_port(server)).collect())
        .ok_or_else(|| "set bootstrap.servers to some of the source's brokers, as HOST:PORT,HOST:PORT".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_addresses_and_credentials() {
        let file = "bootstrap.servers=a:1, SASL_PLAINTEXT://[::1]:2,\nsecurity.protocol=SASL_PLAINTEXT\n\
                    sasl.mechanism=PLAIN\nsasl.jaas.config=PlainLoginModule required username=a password=hunter2;";
        let config = parse(file, || false).unwrap();
        assert_eq!(config.bootstrap, [("a".to_owned(), 1), ("::1".to_owned(), 2)]);
        assert_eq!(config.security.protocol(), "SASL_PLAINTEXT");
    }

    #[test]
    fn errors_name_the_setting_and_no_secret() {
        for (file, expected) in [
            ("password=hunter2", "bootstrap.servers"),
            ("bootstrap.servers=a:hunter2@b:1", "bootstrap.servers"),
            ("bootstrap.servers=a:1\nsecurity.protocol=hunter2", "security.protocol"),
            ("bootstrap.servers=a:1\nsecurity.protocol=SASL_PLAINTEXT\nsasl.jaas.config=hunter2", "sasl.mechanism"),
            ("bootstrap.servers=a:1\npassword=\\uhunter2", "line 2"),
        ] {
            let error = parse(file, || false).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{file}: {error}");
        }
    }

    #[test]
    fn a_name_cannot_leave_the_directory() {
        assert!(MirrorDir::open(Path::new("/"), false).unwrap().load("../b").err().unwrap().contains("name"));
    }
}
