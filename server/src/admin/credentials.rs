//! How `corelog cluster` shows who it is: by the file that Kafka's tools take as `--command-config`.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;

use crate::config::properties;
use crate::security::listener::Protocol;
use crate::security::sasl::Mechanism;
use crate::security::scope::{Scope, jaas_options};
use crate::security::stores::{Stores, read_file};
use crate::security::tls;

/// By default there are none.
#[derive(Default)]
pub(crate) struct Credentials {
    pub tls: Option<Arc<ClientConfig>>,
    pub sasl: Option<Password>,
}

pub(crate) struct Password {
    /// PLAIN or SCRAM.
    pub mechanism: Mechanism,
    pub user: String,
    pub password: String,
    pub is_token: bool,
}

impl Credentials {
    pub(crate) fn read(path: &Path) -> Result<Credentials, String> {
        let configs = properties::parse(&read_file(path)?)?;
        let (scope, of_file) = (Scope::of_all(&configs), |why| format!("{} is of no use: {why}", path.display()));
        let protocol = scope.text("security.protocol").map_or(Some(Protocol::Plaintext), Protocol::named);
        let protocol = protocol.ok_or_else(|| of_file("its security.protocol is none of Kafka's".to_owned()))?;
        let tls = protocol.has_tls().then(|| tls::client_config(&Stores::read(&scope)?).map(Arc::new));
        let remedy = "it needs a sasl.mechanism of PLAIN or SCRAM, and a sasl.jaas.config with username and password";
        let sasl = protocol.has_sasl().then(|| password(&scope).ok_or(remedy.to_owned()));
        Ok(Credentials { tls: tls.transpose().map_err(of_file)?, sasl: sasl.transpose().map_err(of_file)? })
    }
}

fn password(scope: &Scope<'_>) -> Option<Password> {
    let mechanism = Mechanism::named(scope.text("sasl.mechanism")?).filter(|it| *it != Mechanism::OAuthBearer)?;
    let mut options = jaas_options(scope.text("sasl.jaas.config")?)?;
    let is_token = options.get("tokenauth").is_some_and(|is| is == "true");
    Some(Password { mechanism, user: options.remove("username")?, password: options.remove("password")?, is_token })
}
