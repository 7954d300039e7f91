//! Inter-node authentication with mutual TLS.
//!
//! Invariant: frames are read only from peers whose certificate is signed by a trusted CA and contains [`NODE_NAME`],
//! or passes the check of [`Trust::identify_nodes_with`]. The signature is not sufficient, because clients may hold
//! certificates from the same CA. All nodes are trusted equally, so one node can impersonate another.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use crate::io::{Io, Stream};

/// The DNS name that every node certificate must have as a subject alternative name, regardless of the node's address.
pub const NODE_NAME: &str = "corelog-node";

/// The TLS configuration for inbound and outbound inter-node connections, shared by all clones. The default has no TLS
/// and accepts every peer.
#[derive(Clone, Default)]
pub struct Trust {
    configs: Arc<Mutex<Option<Configs>>>,
    on_failure: Arc<OnceLock<FailureCallback>>,
    node_check: Arc<OnceLock<NodeCheck>>,
    address_check: Arc<OnceLock<AddressCheck>>,
}

/// Decides whether an inbound connection from an address is that of a node. The error gives the reason why it is not.
type AddressCheck = Arc<dyn Fn(SocketAddr) -> Result<(), String> + Send + Sync>;

/// Decides whether a verified certificate is that of a node. The error gives the reason why it is not.
type NodeCheck = Box<dyn Fn(&CertificateDer<'_>) -> Result<(), String> + Send + Sync>;

/// A callback that receives the address of a peer that failed authentication, and the reason.
type FailureCallback = Box<dyn Fn(SocketAddr, &str) + Send + Sync>;

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

/// The TLS server and client configurations. The server configuration must require a client certificate.
type Configs = (Arc<ServerConfig>, Arc<ClientConfig>);

impl Trust {
    /// Replaces the TLS configuration used for new connections.
    pub fn set(&self, configs: Configs) {
        *self.configs.lock().expect("the TLS configuration mutex must not be poisoned") = Some(configs);
    }

    /// Registers a callback for peers that fail authentication. The callback must not block.
    ///
    /// # Panics
    /// Panics if a callback is already registered.
    pub fn set_failure_callback(&self, on_failure: impl Fn(SocketAddr, &str) + Send + Sync + 'static) {
        assert!(
            self.on_failure.set(Box::new(on_failure)).is_ok(),
            "an authentication failure callback is already registered"
        );
    }

    /// Replaces the requirement for [`NODE_NAME`] with `check`, which must not block. The certificate of a node must
    /// then be valid for the host at which other nodes reach it, as in Kafka.
    ///
    /// # Panics
    /// Panics if a check is already registered.
    pub fn identify_nodes_with(
        &self,
        check: impl Fn(&CertificateDer<'_>) -> Result<(), String> + Send + Sync + 'static,
    ) {
        assert!(self.node_check.set(Box::new(check)).is_ok(), "a check of node certificates is already registered");
    }

    /// Admits only the inbound connections whose peer address passes `check`, which may block.
    ///
    /// # Panics
    /// Panics if a check is already registered.
    pub fn admit_peers_with(&self, check: impl Fn(SocketAddr) -> Result<(), String> + Send + Sync + 'static) {
        assert!(self.address_check.set(Arc::new(check)).is_ok(), "a check of peer addresses is already registered");
    }

    /// Authenticates the peer of an inbound connection from `address`.
    ///
    /// # Errors
    /// Returns `InvalidData` if the peer fails authentication.
    pub(super) async fn admit(&self, io: &Io, stream: &Stream, address: SocketAddr) -> io::Result<()> {
        if let Some(check) = self.address_check.get().cloned() {
            let checked = io.spawn_blocking(move || check(address)).await?;
            checked.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
        }
        self.authenticate(stream).await
    }

    /// Checks that `certificate` identifies a node, provided that a trusted CA has signed it.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn check_node(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        match self.node_check.get() {
            Some(check) => check(certificate),
            None if is_node_certificate(certificate) => Ok(()),
            None => Err(format!(
                "the certificate does not have the subject alternative name {NODE_NAME}, which is required for TLS \
                 between cluster nodes; create one with `corelog cert --node`, or give all nodes the same \
                 --cluster-secret FILE"
            )),
        }
    }

    /// Performs the TLS handshake and verifies that the peer has a node certificate. Succeeds immediately without TLS.
    ///
    /// # Errors
    /// Returns `InvalidData` if the peer fails authentication.
    pub(super) async fn authenticate(&self, stream: &Stream) -> io::Result<()> {
        if !stream.has_tls() {
            return Ok(());
        }
        stream.handshake().await?;
        let checked = match stream.peer_certificates().first() {
            Some(certificate) => self.check_node(certificate),
            None => Err("the peer has no certificate".to_owned()),
        };
        checked.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    /// Reports an error from [`Trust::authenticate`] to the callback. Plain disconnects are not reported.
    pub(super) fn report_failure(&self, peer: SocketAddr, error: &io::Error) {
        if let Some(on_failure) = self.on_failure.get().filter(|_| error.kind() == io::ErrorKind::InvalidData) {
            on_failure(peer, &error.to_string());
        }
    }

    /// Enables TLS on an outbound connection to `address` (`HOST:PORT`), if TLS is configured. Call
    /// [`Trust::authenticate`] next.
    pub(super) fn as_client(&self, stream: Stream, address: &str) -> io::Result<Stream> {
        Ok(match self.client_session(address)? {
            Some(session) => stream.with_tls(session),
            None => stream,
        })
    }

    /// Returns the TLS state for an outbound connection to `address` (`HOST:PORT`), or `None` if TLS is not configured.
    /// After the handshake, the peer's certificate must pass [`Trust::check_node`].
    ///
    /// # Errors
    /// If the host is not a valid name.
    pub fn client_session(&self, address: &str) -> io::Result<Option<ClientConnection>> {
        let Some((_, config)) = self.configs() else { return Ok(None) };
        let name = match address.rsplit_once(':').filter(|_| self.node_check.get().is_some()) {
            Some((host, _)) => {
                ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?
            }
            None => node_name(),
        };
        ClientConnection::new(config, name).map(Some).map_err(io::Error::other)
    }

    /// Enables TLS on an inbound connection, if TLS is configured.
    pub(super) fn as_server(&self, stream: Stream) -> io::Result<Stream> {
        let Some((config, _)) = self.configs() else { return Ok(stream) };
        Ok(stream.with_tls(ServerConnection::new(config).map_err(io::Error::other)?))
    }

    fn configs(&self) -> Option<Configs> {
        self.configs.lock().expect("the TLS configuration mutex must not be poisoned").clone()
    }
}

/// Returns true if `certificate` is valid for [`NODE_NAME`].
pub fn is_node_certificate(certificate: &CertificateDer<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.and_then(|parsed| rustls::client::verify_server_name(&parsed, &node_name())).is_ok()
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("NODE_NAME must be a valid DNS name")
}
