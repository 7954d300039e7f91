//! The credentials of a client, read from the same `--command-config` file that Kafka's tools use.

use std::path::Path;
use std::sync::Arc;

use engine_client::sasl::{self, Mechanism, Password};
use rustls::crypto::aws_lc_rs;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};

use crate::jaas::LoginModule;
use crate::oauth::TokenSource;
use crate::properties::{self, Configs};
use crate::stores::{StoreConfigs, Stores};
use crate::trust;

/// The TLS and SASL settings of a client. The default is plaintext without authentication.
#[derive(Default)]
pub struct Credentials {
    /// `None` for plaintext.
    pub tls: Option<Arc<ClientConfig>>,
    /// `None` if the listener does not use SASL.
    pub sasl: Option<Sasl>,
}

/// The secret with which a client logs in.
pub enum Sasl {
    /// For PLAIN or SCRAM.
    Password(Password),
    /// For OAUTHBEARER.
    OAuth(Box<TokenSource>),
}

impl From<Sasl> for sasl::Credentials {
    fn from(sasl: Sasl) -> sasl::Credentials {
        match sasl {
            Sasl::Password(password) => sasl::Credentials::Password(password),
            Sasl::OAuth(source) => sasl::Credentials::OAuth(Arc::new(move || source.first_message())),
        }
    }
}

impl Credentials {
    /// Reads a Kafka client properties file, and the stores that it names.
    ///
    /// # Errors
    /// If a file cannot be read, or a setting is missing or invalid.
    pub fn read(path: &Path) -> Result<Credentials, String> {
        Credentials::from_file(path, &read_configs(path)?)
    }

    /// Like [`Credentials::from_configs`], for the settings of the file at `path`.
    pub(crate) fn from_file(path: &Path, configs: &Configs) -> Result<Credentials, String> {
        Credentials::from_configs(configs)
            .map_err(|reason| format!("Invalid client configuration file {}: {reason}", path.display()))
    }

    /// Takes the settings of a Kafka client, and reads the stores that they name. Other settings are ignored.
    ///
    /// # Errors
    /// If a store cannot be read, or a setting is missing or invalid. The message has no secret.
    pub fn from_configs(configs: &Configs) -> Result<Credentials, String> {
        let protocol = StoreConfigs::text(&configs, "security.protocol").unwrap_or("PLAINTEXT").to_ascii_uppercase();
        if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&protocol.as_str()) {
            return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned());
        }
        let tls = protocol.ends_with("SSL").then(|| tls_config(&Stores::read(&configs)?).map(Arc::new));
        let remedy = "SASL requires a sasl.mechanism of PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, and a sasl.jaas.config \
             with username and password; or the sasl.mechanism OAUTHBEARER";
        let sasl = protocol.starts_with("SASL").then(|| match StoreConfigs::text(&configs, "sasl.mechanism") {
            Some("OAUTHBEARER") => TokenSource::from_configs(configs).map(|source| Sasl::OAuth(source.into())),
            _ => password(configs).map(Sasl::Password).ok_or(remedy.to_owned()),
        });
        Ok(Credentials { tls: tls.transpose()?, sasl: sasl.transpose()? })
    }
}

pub(crate) fn read_configs(path: &Path) -> Result<Configs, String> {
    properties::read(path).map_err(|reason| format!("Cannot use the client configuration: {reason}"))
}

/// Returns the entries of `bootstrap.servers` as `HOST:PORT`; none if the setting is missing or empty. Returns `None`
/// if an entry is malformed.
pub fn bootstrap_servers(configs: &Configs) -> Option<Vec<String>> {
    let list = configs.get("bootstrap.servers").map_or("", String::as_str);
    list.split(',').filter(|entry| !entry.trim().is_empty()).map(parse_address).collect()
}

/// Returns `text` as `HOST:PORT`, or `None` if it is malformed.
pub(crate) fn parse_address(text: &str) -> Option<String> {
    // Kafka's clients ignore a prefix such as SASL_SSL://.
    let address = text.split_once("://").map_or(text, |(_, address)| address).trim();
    // Errors name the host, so it must not be USER:PASSWORD@HOST, or the rest of a line that has been continued.
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._:%[]".contains(c);
    (is_address(address) && address.chars().all(is_legal)).then(|| address.to_owned())
}

/// Returns true if `text` has the form `HOST:PORT`.
fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.trim_matches(['[', ']']).is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

fn password(configs: &Configs) -> Option<Password> {
    let scram = match Mechanism::from_name(StoreConfigs::text(&configs, "sasl.mechanism")?)? {
        Mechanism::Plain => None,
        Mechanism::Scram(scram) => Some(scram),
        Mechanism::OAuthBearer => return None,
    };
    let mut options = LoginModule::parse(StoreConfigs::text(&configs, "sasl.jaas.config")?)?.options;
    let is_token = options.get("tokenauth").is_some_and(|is| is == "true");
    Some(Password { scram, user: options.remove("username")?, password: options.remove("password")?, is_token })
}

/// Builds a TLS client configuration. It verifies servers with the truststore, or else the system's CAs, and presents
/// the keystore's certificate if there is one.
///
/// # Errors
/// If the stores are unusable.
pub fn tls_config(stores: &Stores) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("the provider supports its default versions");
    let trusted = stores.server_cas()?;
    let builder = if stores.trusted.is_some() {
        builder.dangerous().with_custom_certificate_verifier(trust::server_verifier(&trusted)?)
    } else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted);
        builder.with_root_certificates(roots)
    };
    Ok(match stores.keys {
        Some(_) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(stores.certified_key()?))),
        None => builder.with_no_client_auth(),
    })
}
