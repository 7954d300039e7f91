//! Downloads the OAuth signing keys (JWKS) for the broker, whose crate has no HTTP client.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use corelog_broker::security::sasl::jwks::is_local;
use corelog_broker::security::stores::MAX_FILE_BYTES;
use corelog_broker::security::tls::describe_io_error;
use reqwest::Url;
use reqwest::redirect::Policy;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

/// Time limit for fetching the JWKS over HTTP, from the DNS lookup to the end of the body.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Downloads `url`, and blocks the calling thread for at most ten seconds.
///
/// # Errors
/// The reason, for the operator.
pub fn get(url: &Url, ca_certificates: Vec<CertificateDer<'static>>) -> Result<Vec<u8>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ca_certificates);
    // A hung remote store can hold all blocking threads of the shared runtime, which DNS lookups need too.
    let body =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Box::from).and_then(|runtime| {
            let body = runtime.block_on(download(url, roots));
            // Dropping the runtime would wait for a DNS lookup that has timed out.
            runtime.shutdown_background();
            body
        });
    let host = url.host_str().unwrap_or_default();
    body.map_err(|error| format!("cannot fetch the JWKS from {host}: {}", describe_cause(&*error)))
}

/// Requests `url`, trusting only the CAs in `roots`. A remote host is reached through the proxy of the environment.
/// Redirects are not followed, because they could lead to a URL without TLS.
async fn download(url: &Url, roots: RootCertStore) -> Result<Vec<u8>, Box<dyn Error>> {
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .user_agent("corelog")
        .redirect(Policy::none())
        .timeout(FETCH_TIMEOUT);
    if is_local(url) {
        builder = builder.no_proxy();
    }
    let mut response = builder.build()?.get(url.clone()).send().await?;
    if !response.status().is_success() {
        return Err(format!("the HTTP status is {}; expected 200 OK", response.status()).into());
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if (body.len() + chunk.len()) as u64 > MAX_FILE_BYTES {
            return Err(format!("the document is larger than the limit of {MAX_FILE_BYTES} bytes").into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Describes the innermost cause of `error`. The outer errors say only that the request failed.
fn describe_cause(error: &(dyn Error + 'static)) -> String {
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return error.source().map_or_else(|| error.to_string(), describe_cause);
    };
    // The TLS connector wraps one I/O error in another, and `source` skips the inner one.
    match error.get_ref().filter(|inner| inner.is::<io::Error>()) {
        Some(inner) => describe_cause(inner),
        None => describe_io_error(error),
    }
}
