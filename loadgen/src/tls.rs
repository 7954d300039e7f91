//! The TLS client configuration shared by all connections of a load test.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use engine::io::Stream;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

static TLS: OnceLock<(Arc<ClientConfig>, ServerName<'static>)> = OnceLock::new();

/// Enables TLS for all later connections. Brokers must present a certificate for the host of `bootstrap`, signed by a
/// CA in `ca_file`.
pub(crate) fn configure(ca_file: &Path, bootstrap: &str) -> Result<()> {
    let mut roots = RootCertStore::empty();
    for certificate in
        CertificateDer::pem_file_iter(ca_file).with_context(|| format!("cannot read {}", ca_file.display()))?
    {
        roots.add(certificate?)?;
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    let host = bootstrap.rsplit_once(':').map_or(bootstrap, |(host, _)| host.trim_matches(['[', ']']));
    let name = ServerName::try_from(host.to_owned())?;
    TLS.get_or_init(|| (config.into(), name));
    Ok(())
}

/// Performs the TLS handshake if TLS is enabled; otherwise returns `stream` unchanged.
pub(crate) async fn handshake(stream: Stream) -> Result<Stream> {
    let Some((config, name)) = TLS.get() else { return Ok(stream) };
    let stream = stream.with_tls(ClientConnection::new(config.clone(), name.clone())?);
    stream.handshake().await?;
    Ok(stream)
}
