//! A blocking HTTP client for the small documents of an OAuth provider.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use engine_runtime::io::describe_tls_error;
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, StatusCode, Url};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

/// The size limit of a response, such as a token or a set of signing keys.
const MAX_BODY_BYTES: u64 = 1 << 20;
use crate::urls::without_credentials;

/// Time limit of a request, from the DNS lookup to the end of the body.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if the host of `url` is this machine.
pub fn is_local(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns true if an eavesdropper cannot read the traffic to `url`: it uses https, or http on this machine.
pub fn is_private(url: &Url) -> bool {
    url.scheme() == "https" || url.scheme() == "http" && is_local(url)
}

/// Downloads `url`, trusting only `ca_certificates`. Blocks the calling thread for at most ten seconds.
///
/// # Errors
/// The reason, for the operator.
pub fn get(url: &Url, ca_certificates: Vec<CertificateDer<'static>>) -> Result<Vec<u8>, String> {
    match send(url, ca_certificates, |client| client.get(url.clone()))? {
        (status, body) if status.is_success() => Ok(body),
        (status, _) => Err(format!("the HTTP status is {status}; expected 200 OK")),
    }
}

/// Sends the request that `build` returns for `url`. A remote host is reached through the proxy of the environment.
/// Redirects are not followed, because they could lead to a URL without TLS.
///
/// # Errors
/// As [`get`], but every HTTP status is a success.
pub fn send(
    url: &Url,
    ca_certificates: Vec<CertificateDer<'static>>,
    build: impl FnOnce(Client) -> RequestBuilder,
) -> Result<(StatusCode, Vec<u8>), String> {
    let exchange = async {
        let mut response = build(client(url, ca_certificates)?).send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            if (body.len() + chunk.len()) as u64 > MAX_BODY_BYTES {
                return Err(format!("the document is larger than the limit of {MAX_BODY_BYTES} bytes").into());
            }
            body.extend_from_slice(&chunk);
        }
        Ok((response.status(), body))
    };
    // A hung remote store can hold all blocking threads of the broker's shared runtime, which DNS lookups need too.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|it| it.to_string())?;
    let result: Result<_, Box<dyn Error>> = runtime.block_on(exchange);
    // Dropping the runtime would wait for a DNS lookup that has timed out.
    runtime.shutdown_background();
    result.map_err(|error| without_credentials(&describe_cause(&*error)))
}

fn client(url: &Url, ca_certificates: Vec<CertificateDer<'static>>) -> Result<Client, Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ca_certificates);
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .user_agent("corelog")
        .redirect(Policy::none())
        .timeout(TIMEOUT);
    Ok(if is_local(url) { builder.no_proxy() } else { builder }.build()?)
}

/// Describes the innermost cause of `error`. The outer errors say only that the request failed.
pub fn describe_cause(error: &(dyn Error + 'static)) -> String {
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return error.source().map_or_else(|| error.to_string(), describe_cause);
    };
    // The TLS connector wraps one I/O error in another, and `source` skips the inner one.
    match error.get_ref() {
        Some(inner) if inner.is::<io::Error>() => describe_cause(inner),
        inner => inner.and_then(|it| it.downcast_ref()).map_or_else(|| error.to_string(), describe_tls_error),
    }
}
