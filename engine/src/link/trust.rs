//! How nodes know each other for nodes: by TLS with certificates both ways.
//!
//! The invariant: no frame is read from a peer whose certificate is not signed by whom the cluster trusts, or lacks [`NODE_NAME`].
//! Clients may have certificates of the same authority, and so its signature alone is not enough. Every node is trusted alike: one
//! can say that it is another.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, io};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use crate::io::Stream;

/// The DNS name that every node's certificate has among its alternative names, whatever its address is.
pub const NODE_NAME: &str = "corelog-node";

/// What a node shows and believes, at both ends of a connection. Clones share it. By default it is nothing: everyone is believed.
#[derive(Clone, Default)]
pub struct Trust {
    configs: Arc<Mutex<Option<Configs>>>,
    witness: Arc<OnceLock<Witness>>,
}

/// Is told from where a peer has come that is not taken for a node, and why.
type Witness = Box<dyn Fn(SocketAddr, &str) + Send + Sync>;

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

/// The server's has to require a certificate of the client.
type Configs = (Arc<ServerConfig>, Arc<ClientConfig>);

impl Trust {
    /// These hold for new connections from now on.
    pub fn set(&self, configs: Configs) {
        *self.configs.lock().expect("no holder of the lock panics") = Some(configs);
    }

    /// Has `witness` told of each peer that is turned away from now on. It must not block.
    ///
    /// # Panics
    /// If there is one already.
    pub fn set_witness(&self, witness: impl Fn(SocketAddr, &str) + Send + Sync + 'static) {
        assert!(self.witness.set(Box::new(witness)).is_ok(), "there is one witness");
    }

    /// A peer has failed [`meet`]. One that has only left is no news.
    pub(super) fn tell(&self, peer: SocketAddr, error: &io::Error) {
        if let Some(witness) = self.witness.get().filter(|_| error.kind() == io::ErrorKind::InvalidData) {
            witness(peer, &error.to_string());
        }
    }

    /// `stream`, which this node has opened, under TLS if there is any. [`meet`] comes next.
    pub(super) fn as_client(&self, stream: Stream) -> io::Result<Stream> {
        let Some((_, config)) = self.configs() else { return Ok(stream) };
        Ok(stream.with_tls(ClientConnection::new(config, node_name()).map_err(io::Error::other)?))
    }

    /// Likewise one that it has accepted.
    pub(super) fn as_server(&self, stream: Stream) -> io::Result<Stream> {
        let Some((config, _)) = self.configs() else { return Ok(stream) };
        Ok(stream.with_tls(ServerConnection::new(config).map_err(io::Error::other)?))
    }

    fn configs(&self) -> Option<Configs> {
        self.configs.lock().expect("no holder of the lock panics").clone()
    }
}

/// Completes when the peer has shown that it is a node, or without TLS at once.
///
/// # Errors
/// `InvalidData` if it has shown something else.
pub(super) async fn meet(stream: &Stream) -> io::Result<()> {
    if !stream.has_tls() {
        return Ok(());
    }
    stream.handshake().await?;
    match stream.peer_certificates().first().is_some_and(is_of_node) {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, format!("its certificate lacks the name {NODE_NAME}"))),
    }
}

/// Whether it has [`NODE_NAME`].
pub fn is_of_node(certificate: &CertificateDer<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.and_then(|parsed| rustls::client::verify_server_name(&parsed, &node_name())).is_ok()
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("it is a name of the DNS")
}
