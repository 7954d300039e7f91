//! A client listener: its address, security protocol and authentication settings.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use engine_metadata::brokers::{Endpoint, EndpointType};
use rustls::pki_types::CertificateDer;

use super::jaas::JaasSources;
use super::principal::MappingRules;
use super::sasl::Sasl;
use super::sasl::jwks::Jwks;
use super::scope::{Configs, Scope};
use super::tls::{CertificateInfo, PeerAuth, Tls};
use crate::limits;

/// Kafka's security protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// No encryption and no authentication.
    Plaintext,
    /// TLS. A client that presents a certificate is authenticated by it.
    Ssl,
    /// SASL authentication without encryption.
    SaslPlaintext,
    /// SASL authentication over TLS.
    SaslSsl,
}

impl Protocol {
    /// Parses a protocol name, ignoring case.
    pub fn from_name(name: &str) -> Option<Protocol> {
        let all = [Protocol::Plaintext, Protocol::Ssl, Protocol::SaslPlaintext, Protocol::SaslSsl];
        all.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name.trim()))
    }

    /// Returns the protocol's name in Kafka, such as `SASL_SSL`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Plaintext => "PLAINTEXT",
            Protocol::Ssl => "SSL",
            Protocol::SaslPlaintext => "SASL_PLAINTEXT",
            Protocol::SaslSsl => "SASL_SSL",
        }
    }

    /// Returns true if the protocol uses TLS.
    pub fn has_tls(self) -> bool {
        matches!(self, Protocol::Ssl | Protocol::SaslSsl)
    }

    /// Returns true if the protocol authenticates clients with SASL.
    pub fn has_sasl(self) -> bool {
        matches!(self, Protocol::SaslPlaintext | Protocol::SaslSsl)
    }
}

/// A listener's configuration, from the flags or from `listeners` and related configs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerConfig {
    /// The listener's name and advertised address. Port 0 means the port that is actually bound.
    pub advertised: Endpoint,
    /// The address to bind; port 0 picks a free port.
    pub address: SocketAddr,
    /// The listener's security protocol.
    pub protocol: Protocol,
    /// Whether this is a broker listener or a controller listener.
    pub endpoint_type: EndpointType,
}

impl ListenerConfig {
    /// Creates a broker listener that is named after its protocol and advertises `address`.
    pub fn new(protocol: Protocol, address: SocketAddr) -> ListenerConfig {
        let advertised =
            Endpoint { listener: protocol.name().to_owned(), host: address.ip().to_string(), port: address.port() };
        ListenerConfig { advertised, address, protocol, endpoint_type: EndpointType::Broker }
    }

    /// Returns the listener's name, in upper case.
    pub fn name(&self) -> &str {
        &self.advertised.listener
    }

    /// Returns the client certificate policy (`ssl.client.auth`). As in Kafka, a SASL listener honours only the
    /// listener-prefixed config (KIP-684).
    pub fn peer_auth(&self, configs: &Configs) -> PeerAuth {
        let scope = Scope::for_listener(self.name(), configs);
        match if self.protocol.has_sasl() { scope.most_specific() } else { scope }.text("ssl.client.auth") {
            Some("required") => PeerAuth::Required,
            Some("requested") => PeerAuth::Requested,
            _ => PeerAuth::Disabled,
        }
    }
}

/// A listener with its TLS and SASL state loaded. Shared by all cores.
pub struct Listener {
    /// The listener's name, addresses and protocol.
    pub config: ListenerConfig,
    /// The TLS state, if the protocol uses TLS.
    pub tls: Option<Tls>,
    /// The SASL settings, if the protocol uses SASL.
    pub sasl: Option<Sasl>,
    /// Time allowed for a new connection to authenticate (`socket.connection.setup.timeout.ms`).
    pub handshake_timeout: Duration,
    /// Number of open connections on this listener, across all cores.
    pub connections: AtomicUsize,
    rules: MappingRules,
}

impl Listener {
    /// Builds the listener from its configs. Does blocking file I/O.
    ///
    /// # Errors
    /// A message that describes the invalid config and how to fix it.
    pub fn new(config: ListenerConfig, configs: &Configs, jaas_file: Option<&Path>) -> Result<Listener, String> {
        let scope = Scope::for_listener(config.name(), configs);
        let listener_error = |reason| format!("Cannot configure the listener {}: {reason}", config.name());
        let tls = config.protocol.has_tls().then(|| Tls::new(config.name(), config.peer_auth(configs), configs));
        let rules = MappingRules::parse(scope.text("ssl.principal.mapping.rules").unwrap_or("DEFAULT"));
        let jaas = JaasSources { listener: config.name(), file: jaas_file };
        Ok(Listener {
            tls: tls.transpose().map_err(listener_error)?,
            sasl: config.protocol.has_sasl().then(|| Sasl::new(&scope, jaas)).transpose().map_err(listener_error)?,
            rules: rules.map_err(listener_error)?,
            handshake_timeout: scope.duration("socket.connection.setup.timeout.ms"),
            connections: AtomicUsize::new(0),
            config,
        })
    }

    /// Returns true if clients need neither a certificate nor a SASL login.
    pub fn admits_anonymous(&self) -> bool {
        self.sasl.is_none() && !self.requires_certificate()
    }

    /// Returns the keys that verify OAuth tokens, if the listener has a source for them.
    pub fn jwks(&self) -> Option<&Jwks> {
        Some(&self.sasl.as_ref()?.validator.as_ref()?.jwks)
    }

    /// Returns the claim from which the listener reads the groups of its OAuth clients, as it is configured.
    pub fn groups_claim(&self) -> Option<&str> {
        Some(&self.sasl.as_ref()?.validator.as_ref()?.groups_claim.as_ref()?.name)
    }

    /// Returns true if clients must present a certificate.
    pub fn requires_certificate(&self) -> bool {
        self.tls.as_ref().is_some_and(Tls::requires_certificate)
    }

    /// Maps a certificate chain that TLS has verified to a user name. Returns `None` if the chain is empty or SASL
    /// determines the user.
    ///
    /// # Errors
    /// If the chain is too large, or the certificate has expired or matches no mapping rule.
    pub fn user_of(&self, chain: &[CertificateDer<'_>], now_ms: i64) -> Result<Option<String>, String> {
        let Some(leaf) = chain.first() else { return Ok(None) };
        // The TLS session retains the whole chain, including certificates that were not needed to verify it.
        if chain.len() > limits::MAX_CHAIN_CERTIFICATES
            || chain.iter().map(|it| it.len()).sum::<usize>() > limits::MAX_CHAIN_BYTES
        {
            return Err(
                "the client's certificate chain is too long: it exceeds the broker's limit on the number or total \
                 size of certificates"
                    .to_owned(),
            );
        }
        let CertificateInfo { subject, expiry_s, .. } = CertificateInfo::parse(leaf)?;
        // A resumed session carries a certificate that may have been verified hours ago.
        if expiry_s < now_ms / 1000 {
            return Err(format!("the certificate of {subject} has expired, so the TLS client is rejected"));
        }
        if self.sasl.is_some() {
            return Ok(None);
        }
        self.rules
            .user(&subject)
            .map(Some)
            .ok_or(format!("no rule in ssl.principal.mapping.rules maps {subject} to a user"))
    }
}
