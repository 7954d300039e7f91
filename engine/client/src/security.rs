//! The TLS configuration and SASL credentials that all connections share.

use std::sync::Arc;

use anyhow::Result;
use engine_runtime::io::Stream;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use super::sasl::Credentials;

/// How a client encrypts its connections and logs in.
pub struct Security {
    /// `None` for plaintext.
    pub tls: Option<Arc<ClientConfig>>,
    /// `None` if the listener does not use SASL.
    pub credentials: Option<Credentials>,
}

impl Security {
    /// Performs the TLS handshake if TLS is enabled; otherwise returns `stream` unchanged.
    pub(crate) async fn encrypt(&self, stream: Stream, host: &str) -> Result<Stream> {
        let Some(config) = &self.tls else { return Ok(stream) };
        let stream = stream.with_tls(ClientConnection::new(config.clone(), ServerName::try_from(host.to_owned())?)?);
        stream.handshake().await?;
        Ok(stream)
    }

    /// Returns the equivalent value of Kafka's `security.protocol`.
    pub fn protocol(&self) -> &'static str {
        match (&self.credentials, &self.tls) {
            (None, None) => "PLAINTEXT",
            (None, Some(_)) => "SSL",
            (Some(_), None) => "SASL_PLAINTEXT",
            (Some(_), Some(_)) => "SASL_SSL",
        }
    }
}
