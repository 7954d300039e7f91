//! A listener: where it is, and how its clients show who they are.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use engine::metadata::brokers::{Endpoint, EndpointType};
use rustls::pki_types::CertificateDer;

use super::principal::Rules;
use super::sasl::Sasl;
use super::scope::{Configs, Scope};
use super::tls::{Names, Peers, Tls};
use crate::limits;

/// Kafka's security protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Nothing is hidden, and nobody is known.
    Plaintext,
    /// TLS; a client is known by its certificate, if it shows one.
    Ssl,
    /// A client is known by SASL, and nothing is hidden.
    SaslPlaintext,
    /// SASL under TLS.
    SaslSsl,
}

impl Protocol {
    /// That of a name.
    pub fn named(name: &str) -> Option<Protocol> {
        let all = [Protocol::Plaintext, Protocol::Ssl, Protocol::SaslPlaintext, Protocol::SaslSsl];
        all.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name.trim()))
    }

    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Plaintext => "PLAINTEXT",
            Protocol::Ssl => "SSL",
            Protocol::SaslPlaintext => "SASL_PLAINTEXT",
            Protocol::SaslSsl => "SASL_SSL",
        }
    }

    /// Whether its connections begin with a handshake of TLS.
    pub fn has_tls(self) -> bool {
        matches!(self, Protocol::Ssl | Protocol::SaslSsl)
    }

    /// Whether its clients authenticate by SASL.
    pub fn has_sasl(self) -> bool {
        matches!(self, Protocol::SaslPlaintext | Protocol::SaslSsl)
    }
}

/// What flags, or `listeners` and its like, say of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerConfig {
    /// Its name, and what clients are told; port 0 for the one that is listened on.
    pub advertised: Endpoint,
    /// Where to listen; port 0 takes a free one.
    pub address: SocketAddr,
    /// What is spoken there.
    pub protocol: Protocol,
    /// What its clients take this node for.
    pub endpoint_type: EndpointType,
}

impl ListenerConfig {
    /// One for a broker's clients, which has its protocol's name.
    pub fn new(protocol: Protocol, address: SocketAddr) -> ListenerConfig {
        let advertised =
            Endpoint { listener: protocol.name().to_owned(), host: address.ip().to_string(), port: address.port() };
        ListenerConfig { advertised, address, protocol, endpoint_type: EndpointType::Broker }
    }

    /// In capitals.
    pub fn name(&self) -> &str {
        &self.advertised.listener
    }

    /// What it asks of clients under TLS. As with Kafka, one with SASL asks for certificates only if that is set for it alone (KIP-684).
    pub fn peers(&self, configs: &Configs) -> Peers {
        let scope = Scope::of(self.name(), configs);
        match if self.protocol.has_sasl() { scope.own() } else { scope }.text("ssl.client.auth") {
            Some("required") => Peers::Certified,
            Some("requested") => Peers::Asked,
            _ => Peers::Unknown,
        }
    }
}

/// A listener that is ready to serve. All cores share it.
pub struct Listener {
    /// What it is.
    pub config: ListenerConfig,
    /// `Some` if its protocol has it.
    pub tls: Option<Tls>,
    /// Likewise.
    pub sasl: Option<Sasl>,
    /// How long a new connection may take until its client is known.
    pub patience: Duration,
    /// Its connections on all cores.
    pub connections: AtomicUsize,
    rules: Rules,
}

impl Listener {
    /// It reads files.
    ///
    /// # Errors
    /// What is wrong with its configs, and the remedy.
    pub fn new(config: ListenerConfig, configs: &Configs) -> Result<Listener, String> {
        let scope = Scope::of(config.name(), configs);
        let of_listener = |why| format!("The listener {} cannot serve: {why}", config.name());
        let tls = config.protocol.has_tls().then(|| Tls::new(config.name(), config.peers(configs), configs));
        let rules = Rules::parse(scope.text("ssl.principal.mapping.rules").unwrap_or("DEFAULT"));
        Ok(Listener {
            tls: tls.transpose().map_err(of_listener)?,
            sasl: config.protocol.has_sasl().then(|| Sasl::new(&scope)).transpose().map_err(of_listener)?,
            rules: rules.map_err(of_listener)?,
            patience: scope.duration("socket.connection.setup.timeout.ms"),
            connections: AtomicUsize::new(0),
            config,
        })
    }

    /// The user whose certificates these are, which TLS has believed; `None` without any, or if SASL is to tell.
    ///
    /// # Errors
    /// Why the client is not served.
    pub fn user_of(&self, chain: &[CertificateDer<'_>], now_ms: i64) -> Result<Option<String>, String> {
        let Some(own) = chain.first() else { return Ok(None) };
        // The session keeps them all, also those that prove nothing.
        if chain.len() > limits::CERTIFICATES
            || chain.iter().map(|it| it.len()).sum::<usize>() > limits::CERTIFICATES_BYTES
        {
            return Err("its chain of certificates is too long".to_owned());
        }
        let Names { subject, expiry_s, .. } = Names::of(own)?;
        // A session that is resumed shows a certificate that was believed hours ago.
        if expiry_s < now_ms / 1000 {
            return Err(format!("the certificate of {subject} has expired"));
        }
        if self.sasl.is_some() {
            return Ok(None);
        }
        self.rules.user(&subject).map(Some).ok_or(format!("no rule of ssl.principal.mapping.rules names {subject}"))
    }
}
