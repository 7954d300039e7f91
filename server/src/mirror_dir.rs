//! Reads the addresses and credentials of the sources of mirrors from `--mirror-dir` (mirroring M1: the metadata has no
//! secret).
//!
//! Invariant: no error quotes a password, a key or a whole line of a file. Errors reach the log, support bundles and
//! every user with Describe on the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corelog_broker::addresses::host_and_port;
use credentials::client::Credentials;
use credentials::properties::{self, Configs};
use credentials::stores::read_file;
use engine::mirror::{SourceConfig, SourceConfigs};
use engine_client::security::Security;
use engine_metadata::metadata::mirrors::check_name;

/// A directory with one file `NAME.properties` for each mirror, in the format of `--command-config`.
pub struct MirrorDir(PathBuf);

impl MirrorDir {
    /// Checks the directory, and reads none of its files yet.
    ///
    /// # Errors
    /// A message for the operator if `dir` is not an existing directory.
    pub fn open(dir: &Path) -> Result<Arc<dyn SourceConfigs>, String> {
        let reason = match dir.metadata().and_then(|metadata| Ok((metadata, std::path::absolute(dir)?))) {
            Ok((metadata, absolute)) if metadata.is_dir() => return Ok(Arc::new(MirrorDir(absolute))),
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
        let path = self.0.join(format!("{name}.properties"));
        let bytes = read_file(&path).map_err(|reason| {
            format!(
                "the {reason}; every broker needs this file, with the source's bootstrap.servers and its TLS and SASL \
                 settings"
            )
        })?;
        parse(&bytes).map_err(|reason| format!("the file {} is invalid: {reason}", path.display()))
    }
}

fn parse(bytes: &[u8]) -> Result<SourceConfig, String> {
    let clause = |reason: String| reason.trim_end_matches('.').to_owned();
    let configs = properties::parse(bytes).map_err(clause)?;
    let bootstrap = bootstrap_servers(&configs)?;
    let Credentials { tls, sasl } = Credentials::from_configs(&configs).map_err(clause)?;
    Ok(SourceConfig { bootstrap, security: Arc::new(Security { tls, credentials: sasl.map(Into::into) }) })
}

fn bootstrap_servers(configs: &Configs) -> Result<Vec<(String, u16)>, String> {
    let parse = |entry: &str| {
        // Kafka's clients ignore a prefix such as SASL_SSL://.
        let address = entry.split_once("://").map_or(entry, |(_, address)| address);
        // Errors name the host, so it must not be USER:PASSWORD@HOST, or the rest of a line that has been continued.
        let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._:%".contains(c);
        host_and_port(address).filter(|(host, _)| host.chars().all(is_legal))
    };
    let list = configs.get("bootstrap.servers").map_or("", String::as_str);
    let servers: Option<Vec<_>> = list.split(',').map(str::trim).filter(|it| !it.is_empty()).map(parse).collect();
    servers
        .filter(|servers| !servers.is_empty())
        .ok_or_else(|| "set bootstrap.servers to some of the source's brokers, as HOST:PORT,HOST:PORT".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_addresses_and_credentials() {
        let file = "bootstrap.servers=a:1, SASL_PLAINTEXT://[::1]:2,\nsecurity.protocol=SASL_PLAINTEXT\n\
                    sasl.mechanism=PLAIN\nsasl.jaas.config=PlainLoginModule required username=a password=hunter2;";
        let config = parse(file.as_bytes()).unwrap();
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
            ("bootstrap.servers=a:1\npassword=\\uhunter2", "Line 2"),
        ] {
            let error = parse(file.as_bytes()).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{file}: {error}");
        }
    }

    #[test]
    fn a_name_cannot_leave_the_directory() {
        assert!(MirrorDir("/a".into()).load("../b").err().unwrap().contains("name"));
    }
}
