//! Builds a listener's TLS configuration and reloads it at runtime.
//!
//! Invariants: only a complete, valid configuration is installed, and a failed reload keeps the previous one. A
//! connection keeps the configuration it started with. Only TLS 1.2 and 1.3 with forward secrecy and AEAD ciphers can
//! be enabled.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

pub use credentials::client::tls_config as client_config;
use credentials::trust;
use engine_runtime::io::describe_tls_error;
use engine_runtime::link::trust::Trust;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, ServerConfig, SupportedProtocolVersion};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::principal;
use super::scope::{Configs, Scope};
use super::stores::Stores;

/// How a TLS listener authenticates its peers.
#[derive(Clone)]
pub enum PeerAuth {
    /// Clients are not asked for a certificate.
    Disabled,
    /// Clients may present a certificate.
    Requested,
    /// Clients must present a certificate.
    Required,
    /// Peers are cluster nodes, with mutual TLS on both incoming and outgoing connections.
    Nodes(Trust),
}

/// The reloadable TLS state of one listener. Shared by all cores.
pub struct Tls {
    listener: String,
    peer_auth: PeerAuth,
    current: Mutex<LoadedTls>,
}

#[derive(Clone)]
struct LoadedTls {
    stores: Stores,
    key: Arc<CertifiedKey>,
    /// The certificates of the truststore. Empty if peers are not asked for a certificate.
    trusted: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
    versions: Vec<&'static SupportedProtocolVersion>,
    server: Arc<ServerConfig>,
    /// The TLS configuration for connecting to other nodes. `None` unless this is the listener for inter-node traffic.
    client: Option<Arc<ClientConfig>>,
}

impl Tls {
    /// Loads the TLS configuration of `listener`. Does blocking file I/O.
    ///
    /// # Errors
    /// A message that describes the invalid config and how to fix it.
    pub fn new(listener: &str, peer_auth: PeerAuth, configs: &Configs) -> Result<Tls, String> {
        let scope = Scope::for_listener(listener, configs);
        let loaded = build(Stores::read(&scope)?, &peer_auth, &scope)?;
        if let PeerAuth::Nodes(_) = peer_auth {
            loaded.check_node_certificate()?;
        }
        loaded.warn_about_truststore(listener);
        loaded.publish(&peer_auth);
        Ok(Tls { listener: listener.to_owned(), peer_auth, current: Mutex::new(loaded) })
    }

    /// Returns the listener's name.
    pub fn listener(&self) -> &str {
        &self.listener
    }

    /// Returns the current server configuration, for a new connection.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Returns true if clients must present a certificate.
    pub fn requires_certificate(&self) -> bool {
        matches!(self.peer_auth, PeerAuth::Required | PeerAuth::Nodes(_))
    }

    /// Returns the current verifier of client certificates, or `None` if clients are not asked for one.
    pub fn client_verifier(&self) -> Option<Arc<dyn ClientCertVerifier>> {
        Some(self.current().verifier.clone()).filter(|verifier| verifier.offer_client_auth())
    }

    /// Returns a server configuration that asks for a certificate of the CAs of `verifiers`, and accepts any or none.
    /// The handshake proves only that the client has the certificate's key, so the caller must verify the chain.
    pub fn config_without_verification(&self, verifiers: &[Arc<dyn ClientCertVerifier>]) -> Arc<ServerConfig> {
        let (server, versions) = {
            let current = self.current();
            (current.server.clone(), current.versions.clone())
        };
        let Some(verifier) = trust::deferred_verifier(verifiers) else { return server };
        let builder =
            ServerConfig::builder_with_provider(server.crypto_provider().clone()).with_protocol_versions(&versions);
        let builder = builder.expect("the current configuration has the same provider and versions");
        let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(server.cert_resolver.clone());
        (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        Arc::new(config)
    }

    /// Returns the certificate's expiry time in seconds since the Unix epoch.
    pub fn expiry_s(&self) -> Option<i64> {
        Some(CertificateInfo::parse(&self.current().key.cert[0]).ok()?.expiry_s)
    }

    /// Re-reads the keystore and truststore and returns true if they changed. Does blocking file I/O.
    ///
    /// # Errors
    /// If the new stores are unusable. The previous configuration stays in effect.
    pub fn reload(&self, configs: &Configs) -> Result<bool, String> {
        let scope = Scope::for_listener(&self.listener, configs);
        let stores = Stores::read(&scope)?;
        if stores == self.current().stores {
            return Ok(false);
        }
        let loaded = build(stores, &self.peer_auth, &scope)?;
        self.check_replacement(&loaded)?;
        loaded.warn_about_truststore(&self.listener);
        loaded.publish(&self.peer_auth);
        *self.current() = loaded;
        Ok(true)
    }

    /// Validates a dynamic config change without applying it. The stores must load, and by default the certificate must
    /// keep its subject and alternative names. Does blocking file I/O.
    ///
    /// # Errors
    /// The message for the admin client, worded as in Kafka.
    pub fn check_change(&self, configs: &Configs) -> Result<(), String> {
        let scope = Scope::for_listener(&self.listener, configs);
        let loaded = Stores::read(&scope).and_then(|stores| build(stores, &self.peer_auth, &scope));
        let new = loaded.map_err(|reason| format!("Failed to load SSL keystore or truststore: {reason}"))?;
        self.check_replacement(&new)?;
        let old = self.current().key.clone();
        let (old, new) = (CertificateInfo::parse(&old.cert[0])?, CertificateInfo::parse(&new.key.cert[0])?);
        if old.subject != new.subject && !scope.boolean("ssl.allow.dn.changes") {
            return Err(format!(
                "Keystore DistinguishedName does not match: existing={}, new={}",
                old.subject, new.subject
            ));
        }
        if !old.alt_names.is_subset(&new.alt_names) && !scope.boolean("ssl.allow.san.changes") {
            return Err(format!(
                "Keystore SubjectAltNames do not match: existing={:?}, new={:?}",
                old.alt_names, new.alt_names
            ));
        }
        Ok(())
    }

    /// Checks that switching to the `new` keystore would not replace a usable certificate with an unusable one, such as
    /// an expired one. A change to only the truststore always passes, so that a CA can be removed at any time.
    fn check_replacement(&self, new: &LoadedTls) -> Result<(), String> {
        let old = self.current().clone();
        if old.key.cert != new.key.cert && self.check_acceptable(&old).is_ok() {
            self.check_acceptable(new)
        } else {
            Ok(())
        }
    }

    /// Checks that the certificate in `loaded` has not expired. A certificate for inter-node connections must also be
    /// trusted by this node's own truststore.
    ///
    /// Inter-node connections are long-lived, so a bad certificate would otherwise go unnoticed until a restart.
    fn check_acceptable(&self, loaded: &LoadedTls) -> Result<(), String> {
        if CertificateInfo::parse(&loaded.key.cert[0])?.expiry_s < UnixTime::now().as_secs() as i64 {
            return Err("the new certificate has expired, so this node does not load it for TLS".to_owned());
        }
        let PeerAuth::Nodes(_) = self.peer_auth else { return Ok(()) };
        loaded.verify_as_peer().map_err(|error| {
            format!(
                "other nodes would reject the new certificate: {}. A new CA must first be in --tls-ca on all nodes",
                describe_tls_error(&error)
            )
        })
    }

    fn current(&self) -> MutexGuard<'_, LoadedTls> {
        self.current.lock().expect("the TLS config lock is not poisoned")
    }
}

impl LoadedTls {
    /// Verifies this node's certificate as another node with the same truststore would.
    fn verify_as_peer(&self) -> Result<(), rustls::Error> {
        let verifier = trust::client_verifier(&self.trusted, true).map_err(rustls::Error::General)?;
        verifier.verify_client_cert(&self.key.cert[0], &self.key.cert[1..], UnixTime::now()).map(drop)
    }

    /// Checks at startup that other nodes can accept this node's certificate. A failure that depends on their
    /// truststores or on the clock is only logged.
    fn check_node_certificate(&self) -> Result<(), String> {
        use CertificateError::{ExpiredContext, NotValidYetContext, UnknownIssuer};
        let Err(error) = self.verify_as_peer() else { return Ok(()) };
        let reason = format!("other nodes would reject this node's certificate: {}", describe_tls_error(&error));
        match error {
            rustls::Error::InvalidCertificate(UnknownIssuer | ExpiredContext { .. } | NotValidYetContext { .. }) => {
                tracing::warn!("{reason}");
                Ok(())
            }
            _ => Err(format!("{reason}. Or give all nodes the same --cluster-secret FILE")),
        }
    }

    fn warn_about_truststore(&self, listener: &str) {
        for reason in trust::ineffective_certificates(&self.trusted) {
            tracing::warn!(listener, "a certificate in the truststore admits no peer: {reason}");
        }
    }

    fn publish(&self, peer_auth: &PeerAuth) {
        if let (PeerAuth::Nodes(trust), Some(client)) = (peer_auth, &self.client) {
            trust.set((self.server.clone(), client.clone()));
        }
    }
}

/// The names, expiry time and permitted use of an X.509 certificate.
pub struct CertificateInfo {
    /// The subject's distinguished name, in RFC 2253 format.
    pub subject: String,
    alt_names: BTreeSet<String>,
    /// The expiry time in seconds since the Unix epoch.
    pub expiry_s: i64,
    allows_server_auth: bool,
}

impl CertificateInfo {
    /// Parses a DER certificate.
    ///
    /// # Errors
    /// If it is not a valid X.509 certificate.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<CertificateInfo, String> {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| "the certificate cannot be parsed")?;
        let alt_names = parsed.subject_alternative_name().ok().flatten();
        Ok(CertificateInfo {
            subject: principal::distinguished_name(parsed.subject()),
            alt_names: alt_names.iter().flat_map(|it| &it.value.general_names).map(ToString::to_string).collect(),
            expiry_s: parsed.validity().not_after.timestamp(),
            allows_server_auth: parsed
                .extended_key_usage()
                .ok()
                .flatten()
                .is_none_or(|it| it.value.server_auth || it.value.any),
        })
    }
}

/// Sets the keystore and truststore for TLS between this node and other nodes. Stores set this way are never reloaded.
///
/// # Errors
/// If the stores are unusable.
pub fn install_node_stores(stores: Stores, trust: &Trust) -> Result<(), String> {
    let peer_auth = PeerAuth::Nodes(trust.clone());
    // All peers are Corelog nodes, so older TLS versions are not needed.
    let configs = Configs::from([("ssl.enabled.protocols".to_owned(), "TLSv1.3".to_owned())]);
    build(stores, &peer_auth, &Scope::global(&configs)).map(|loaded| loaded.publish(&peer_auth))
}

fn build(stores: Stores, peer_auth: &PeerAuth, scope: &Scope<'_>) -> Result<LoadedTls, String> {
    let key = Arc::new(stores.certified_key()?);
    let is_inter_node = matches!(peer_auth, PeerAuth::Nodes(_));
    if let PeerAuth::Nodes(trust) = peer_auth {
        trust.check_node(&key.cert[0])?;
    }
    if !CertificateInfo::parse(&key.cert[0])?.allows_server_auth {
        return Err("the certificate is not valid for server authentication, so clients would reject it; create one \
             with `corelog cert --node`"
            .to_owned());
    }
    let builder = ServerConfig::builder_with_provider(provider(scope).into()).with_protocol_versions(&versions(scope));
    let builder = builder.map_err(|_| {
        "ssl.enabled.protocols and ssl.cipher.suites select no supported combination; use TLSv1.2 or TLSv1.3 \
         with ECDHE and AES-GCM or ChaCha20"
    })?;
    let trusted = if let PeerAuth::Disabled = peer_auth { Vec::new() } else { stores.trusted_certificates()? };
    let verifier = match peer_auth {
        PeerAuth::Disabled => WebPkiClientVerifier::no_client_auth(),
        PeerAuth::Requested => trust::client_verifier(&trusted, false)?,
        PeerAuth::Required | PeerAuth::Nodes(_) => trust::client_verifier(&trusted, true)?,
    };
    let resolver = Arc::new(SingleCertAndKey::from(key.clone()));
    let mut server = builder.with_client_cert_verifier(verifier.clone()).with_cert_resolver(resolver);
    // Resume sessions only with tickets, because a session cache would need a lock shared by all cores. Each reload
    // creates new ticket keys, so a client that is no longer trusted cannot resume.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = usize::from(!is_inter_node);
    if !is_inter_node {
        server.ticketer = aws_lc_rs::Ticketer::new().map_err(unusable)?;
    }
    let client = is_inter_node.then(|| client_config(&stores)).transpose()?.map(Arc::new);
    Ok(LoadedTls { stores, key, trusted, verifier, versions: versions(scope), server: Arc::new(server), client })
}

fn provider(scope: &Scope<'_>) -> CryptoProvider {
    let (mut provider, wanted) = (aws_lc_rs::default_provider(), scope.list("ssl.cipher.suites"));
    provider.cipher_suites.retain(|suite| {
        // Kafka configs use the IANA cipher suite names.
        let name = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
        wanted.is_empty() || wanted.contains(&name.as_str())
    });
    provider
}

fn versions(scope: &Scope<'_>) -> Vec<&'static SupportedProtocolVersion> {
    let wanted = scope.list("ssl.enabled.protocols");
    let all = [("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)];
    all.into_iter().filter(|(name, _)| wanted.is_empty() || wanted.contains(name)).map(|(_, version)| version).collect()
}

/// Describes an I/O error of a TLS connection, with the remedy if a certificate is the cause.
pub fn describe_io_error(error: &io::Error) -> String {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause.map_or_else(|| error.to_string(), describe_tls_error)
}

fn unusable(error: impl std::fmt::Display) -> String {
    format!("the key or certificates are unusable: {error}")
}
