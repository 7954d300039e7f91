//! What a listener shows and believes under TLS, and how that is renewed while it serves.
//!
//! The invariant: a config that is in use was whole when it was read. One that cannot be read leaves the old one in place, and
//! connections keep the one that they began with. Only TLS 1.2 and 1.3 with forward secrecy and AEAD are there to be chosen.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use engine::link::trust::{self, NODE_NAME, Trust};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::principal;
use super::scope::{Configs, Scope};
use super::stores::Stores;

/// Whose connections they are.
#[derive(Clone)]
pub enum Peers {
    /// Of clients that are not asked for a certificate.
    Unknown,
    /// Of clients that may show one.
    Asked,
    /// Of clients that have to.
    Certified,
    /// Of other nodes, which this one also connects to.
    Nodes(Trust),
}

/// The TLS of one listener. All cores share it.
pub struct Tls {
    listener: String,
    peers: Peers,
    current: Mutex<Built>,
}

struct Built {
    stores: Stores,
    server: Arc<ServerConfig>,
    /// Of a node towards others.
    client: Option<Arc<ClientConfig>>,
}

impl Tls {
    /// That of the listener of that name. It reads files.
    ///
    /// # Errors
    /// What is wrong with its configs, and the remedy.
    pub fn new(listener: &str, peers: Peers, configs: &Configs) -> Result<Tls, String> {
        let scope = Scope::of(listener, configs);
        let built = build(Stores::read(&scope)?, &peers, &scope)?;
        built.publish(&peers);
        Ok(Tls { listener: listener.to_owned(), peers, current: Mutex::new(built) })
    }

    /// The listener's name.
    pub fn listener(&self) -> &str {
        &self.listener
    }

    /// For a connection that begins now.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// When its certificate ends, in seconds since 1970.
    pub fn expiry_s(&self) -> Option<i64> {
        Some(Names::of(self.current().stores.chain().ok()?.first()?).ok()?.expiry_s)
    }

    /// Reads its stores again; gives whether they have changed. It reads files.
    ///
    /// # Errors
    /// Why it stays as it is.
    pub fn reload(&self, configs: &Configs) -> Result<bool, String> {
        let scope = Scope::of(&self.listener, configs);
        let stores = Stores::read(&scope)?;
        if stores == self.current().stores {
            return Ok(false);
        }
        let built = build(stores, &self.peers, &scope)?;
        self.check_renewal(&built.stores)?;
        built.publish(&self.peers);
        *self.current() = built;
        Ok(true)
    }

    /// Whether a client may give it these configs: they are whole, and those who know it by its certificate still do. It reads files.
    ///
    /// # Errors
    /// The sentence for that client, in Kafka's words.
    pub fn check_change(&self, configs: &Configs) -> Result<(), String> {
        let scope = Scope::of(&self.listener, configs);
        let built = Stores::read(&scope).and_then(|stores| build(stores, &self.peers, &scope));
        let new = built.map_err(|why| format!("Failed to load PEM SSL keystore or truststore: {why}"))?.stores;
        self.check_renewal(&new)?;
        let old = self.current().stores.clone();
        let (old, new) = (Names::of(&old.chain()?[0])?, Names::of(&new.chain()?[0])?);
        if old.subject != new.subject && !scope.is("ssl.allow.dn.changes") {
            return Err(format!(
                "Keystore DistinguishedName does not match: existing={}, new={}",
                old.subject, new.subject
            ));
        }
        if !old.alternatives.is_subset(&new.alternatives) && !scope.is("ssl.allow.san.changes") {
            return Err(format!(
                "Keystore SubjectAltNames do not match: existing={:?}, new={:?}",
                old.alternatives, new.alternatives
            ));
        }
        Ok(())
    }

    /// A good certificate does not give way to a bad one. An authority may be given up at any time.
    fn check_renewal(&self, new: &Stores) -> Result<(), String> {
        let old = self.current().stores.clone();
        if old.keys != new.keys && self.check_taken(&old).is_ok() { self.check_taken(new) } else { Ok(()) }
    }

    /// Whether peers would take that certificate, as far as it can tell. Nodes believe what it believes itself; their connections
    /// last, so that a wrong one would show only at some later start.
    fn check_taken(&self, stores: &Stores) -> Result<(), String> {
        let (chain, now) = (stores.chain()?, UnixTime::now());
        if Names::of(&chain[0])?.expiry_s < now.as_secs() as i64 {
            return Err("the new certificate has expired".to_owned());
        }
        let Peers::Nodes(_) = self.peers else { return Ok(()) };
        let verifier =
            WebPkiClientVerifier::builder_with_provider(stores.roots()?.into(), aws_lc_rs::default_provider().into());
        verifier.build().map_err(unusable)?.verify_client_cert(&chain[0], &chain[1..], now).map(drop).map_err(|error| {
            format!(
                "other nodes would not take the new certificate ({error}); first add its authority to --tls-ca of all"
            )
        })
    }

    fn current(&self) -> MutexGuard<'_, Built> {
        self.current.lock().expect("no holder of the lock panics")
    }
}

impl Built {
    fn publish(&self, peers: &Peers) {
        if let (Peers::Nodes(trust), Some(client)) = (peers, &self.client) {
            trust.set((self.server.clone(), client.clone()));
        }
    }
}

/// What a certificate says of its holder.
pub struct Names {
    /// As RFC 2253 writes it.
    pub subject: String,
    alternatives: BTreeSet<String>,
    /// When it ends, in seconds since 1970.
    pub expiry_s: i64,
    may_serve: bool,
}

impl Names {
    /// Those of a certificate.
    ///
    /// # Errors
    /// If it is none.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Names, String> {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| "its certificate cannot be read")?;
        let alternatives = parsed.subject_alternative_name().ok().flatten();
        Ok(Names {
            subject: principal::distinguished_name(parsed.subject()),
            alternatives: alternatives.iter().flat_map(|it| &it.value.general_names).map(ToString::to_string).collect(),
            expiry_s: parsed.validity().not_after.timestamp(),
            may_serve: parsed.extended_key_usage().ok().flatten().is_none_or(|it| it.value.server_auth || it.value.any),
        })
    }
}

/// Has a node show and believe these stores, for good.
///
/// # Errors
/// What is wrong with them.
pub fn trust_in(stores: Stores, trust: &Trust) -> Result<(), String> {
    let peers = Peers::Nodes(trust.clone());
    // All peers are of this kind, and need nothing older.
    let configs = Configs::from([("ssl.enabled.protocols".to_owned(), "TLSv1.3".to_owned())]);
    build(stores, &peers, &Scope::of_all(&configs)).map(|built| built.publish(&peers))
}

/// That of a client which believes the trust store, or without one the system's authorities, and shows its key store if it has one.
///
/// # Errors
/// What is wrong with them.
pub fn client_config(stores: &Stores) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(stores.authorities_of_servers()?);
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(unusable)?.with_root_certificates(roots);
    match stores.keys {
        Some(_) => builder.with_client_auth_cert(stores.chain()?, stores.key()?).map_err(unusable),
        None => Ok(builder.with_no_client_auth()),
    }
}

fn build(stores: Stores, peers: &Peers, scope: &Scope<'_>) -> Result<Built, String> {
    let (provider, chain) = (Arc::new(provider(scope)), stores.chain()?);
    let is_of_nodes = matches!(peers, Peers::Nodes(_));
    if is_of_nodes && !trust::is_of_node(&chain[0]) {
        return Err(format!("its certificate lacks the DNS name {NODE_NAME}, by which nodes know each other"));
    }
    if !Names::of(&chain[0])?.may_serve {
        return Err(
            "its certificate is not one for a server, and no client would take it; `corelog cert --node` makes one"
                .to_owned(),
        );
    }
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions(scope));
    let builder = builder.map_err(|_| {
        "ssl.enabled.protocols and ssl.cipher.suites leave nothing: there are TLSv1.2 and TLSv1.3, with ECDHE, and AES-GCM or ChaCha20"
    })?;
    let verifier =
        || Ok::<_, String>(WebPkiClientVerifier::builder_with_provider(stores.roots()?.into(), provider.clone()));
    let verifier = match peers {
        Peers::Unknown => Ok(WebPkiClientVerifier::no_client_auth()),
        Peers::Asked => verifier()?.allow_unauthenticated().build(),
        Peers::Certified | Peers::Nodes(_) => verifier()?.build(),
    };
    let builder = builder.with_client_cert_verifier(verifier.map_err(unusable)?);
    let mut server = builder.with_single_cert(chain, stores.key()?).map_err(unusable)?;
    // Sessions are resumed by tickets alone: a cache would be a lock of all cores. New stores have new keys for them, so that who is
    // not believed any more cannot resume.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = usize::from(!is_of_nodes);
    if !is_of_nodes {
        server.ticketer = aws_lc_rs::Ticketer::new().map_err(unusable)?;
    }
    let client = is_of_nodes.then(|| client_config(&stores)).transpose()?.map(Arc::new);
    Ok(Built { stores, server: Arc::new(server), client })
}

fn provider(scope: &Scope<'_>) -> CryptoProvider {
    let (mut provider, wanted) = (aws_lc_rs::default_provider(), scope.list("ssl.cipher.suites"));
    provider.cipher_suites.retain(|suite| {
        // Java has IANA's names.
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

fn unusable(error: impl std::fmt::Display) -> String {
    format!("its key and certificates are of no use: {error}")
}
