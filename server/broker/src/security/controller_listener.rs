//! Authenticates nodes with the credentials of the controller listener in a Kafka `server.properties` file.
//!
//! Kafka's nodes prove their identity to the controllers with a certificate or a password. Corelog's inter-node port
//! takes the place of that listener, and accepts the same proof.
//!
//! Invariant: a peer that Kafka would not accept as a node on that listener is not accepted here.

use std::num::NonZeroU32;
use std::path::Path;

use aws_lc_rs::pbkdf2;
use base64::prelude::{BASE64_STANDARD, Engine};
use engine_runtime::link::trust::Trust;

use super::jaas::{JaasSources, PLAIN_MODULE, SCRAM_MODULE};
use super::listener::Protocol;
use super::principal::{ANONYMOUS, MappingRules, principal_of, super_users};
use super::scope::{Configs, Scope};
use super::tls::CertificateInfo;

/// The cost of deriving a key from a password. It slows offline guessing, and takes some tens of milliseconds. All
/// nodes must use the same number.
const PASSWORD_ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("the number is not zero");

/// The first listener in `controller.listener.names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerListener {
    /// The listener's name, in upper case.
    pub name: String,
    /// The listener's security protocol.
    pub protocol: Protocol,
    /// The value of `sasl.mechanism.controller.protocol`, or empty.
    pub mechanism: String,
}

/// A cluster secret that was derived from a SASL login.
pub(super) struct DerivedSecret {
    pub secret: String,
    /// The length of the password in bytes.
    pub password_bytes: usize,
}

impl ControllerListener {
    /// Makes `trust` accept the certificates that Kafka accepts on an SSL controller listener: those of super users, or
    /// all if there is no authorizer. TLS has verified each certificate against the listener's truststore before.
    ///
    /// # Errors
    /// If the listener's principal mapping rules are invalid.
    pub(super) fn identify_nodes(&self, trust: &Trust, configs: &Configs) -> Result<(), String> {
        let (scope, all) = (Scope::for_listener(&self.name, configs), Scope::global(configs));
        let rules = MappingRules::parse(scope.text("ssl.principal.mapping.rules").unwrap_or("DEFAULT"))?;
        let super_users: Vec<String> = super_users(all.text("super.users")).map(str::to_owned).collect();
        let admits_anonymous =
            scope.text("ssl.client.auth") != Some("required") && super_users.contains(&principal_of(ANONYMOUS));
        let admits_all = all.text("authorizer.class.name").is_none() || admits_anonymous;
        trust.identify_nodes_with(move |certificate| {
            let subject = CertificateInfo::parse(certificate)?.subject;
            if admits_all || rules.user(&subject).is_some_and(|user| super_users.contains(&principal_of(&user))) {
                return Ok(());
            }
            Err(format!(
                "the certificate of {subject} is not that of a node; add the principals of all nodes to super.users"
            ))
        });
        Ok(())
    }

    /// Derives a cluster secret from the `username` and `password` with which this node would log in to the
    /// controllers. Returns `None` if the mechanism has no such options. Does blocking file I/O.
    ///
    /// # Errors
    /// If the JAAS configuration is invalid.
    pub(super) fn derive_secret(
        &self,
        configs: &Configs,
        jaas_file: Option<&Path>,
    ) -> Result<Option<DerivedSecret>, String> {
        let class = match self.mechanism.as_str() {
            "PLAIN" => PLAIN_MODULE,
            "SCRAM-SHA-256" | "SCRAM-SHA-512" => SCRAM_MODULE,
            _ => return Ok(None),
        };
        let scope = Scope::for_listener(&self.name, configs).for_mechanism(&self.mechanism);
        let options = JaasSources { listener: &self.name, file: jaas_file }.options(&scope, class);
        let options = options.map_err(|reason| format!("Cannot configure the listener {}: {reason}", self.name))?;
        let option = |name: &str| options.as_ref()?.get(name).filter(|value| !value.is_empty());
        let (Some(user), Some(password)) = (option("username"), option("password")) else { return Ok(None) };
        let (salt, mut key) = (format!("Corelog: the login of all nodes: {user}"), [0; 32]);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, PASSWORD_ITERATIONS, salt.as_bytes(), password.as_bytes(), &mut key);
        Ok(Some(DerivedSecret { secret: BASE64_STANDARD.encode(key), password_bytes: password.len() }))
    }
}
