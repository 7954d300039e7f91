//! Client credentials for `corelog cluster`, read from the same `--command-config` file that Kafka's tools use.

use std::path::Path;
use std::sync::Arc;

use corelog_broker::security::jaas::LoginModule;
use corelog_broker::security::listener::Protocol;
use corelog_broker::security::sasl::Mechanism;
use corelog_broker::security::scope::Scope;
use corelog_broker::security::stores::{Stores, read_file};
use corelog_broker::security::tls;
use rustls::ClientConfig;

use crate::config::properties;

/// The TLS and SASL settings of the admin client. The default is plaintext without authentication.
#[derive(Default)]
pub(crate) struct Credentials {
    pub tls: Option<Arc<ClientConfig>>,
    pub sasl: Option<Password>,
}

pub(crate) struct Password {
    /// The SASL mechanism: PLAIN or SCRAM.
    pub mechanism: Mechanism,
    pub user: String,
    pub password: String,
    pub is_token: bool,
}

impl Credentials {
    pub(crate) fn read(path: &Path) -> Result<Credentials, String> {
        let configs = properties::parse(&read_file(path)?)?;
        let (scope, file_error) = (Scope::global(&configs), |reason| {
            format!("Invalid client configuration file {}: {reason}", path.display())
        });
        let protocol = scope.text("security.protocol").map_or(Some(Protocol::Plaintext), Protocol::from_name);
        let protocol = protocol.ok_or_else(|| {
            file_error("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned())
        })?;
        let tls = protocol.has_tls().then(|| tls::client_config(&Stores::read(&scope)?).map(Arc::new));
        let remedy = "SASL requires a sasl.mechanism of PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, and a sasl.jaas.config \
             with username and password";
        let sasl = protocol.has_sasl().then(|| password(&scope).ok_or(remedy.to_owned()));
        Ok(Credentials { tls: tls.transpose().map_err(file_error)?, sasl: sasl.transpose().map_err(file_error)? })
    }
}

fn password(scope: &Scope<'_>) -> Option<Password> {
    let mechanism = Mechanism::from_name(scope.text("sasl.mechanism")?).filter(|it| *it != Mechanism::OAuthBearer)?;
    let mut options = LoginModule::parse(scope.text("sasl.jaas.config")?)?.options;
    let is_token = options.get("tokenauth").is_some_and(|is| is == "true");
    Some(Password { mechanism, user: options.remove("username")?, password: options.remove("password")?, is_token })
}
