//! A blocking client for any schema registry that has Confluent's REST API.
//!
//! The registry is not trusted: a response is limited in size and time, and redirects are not followed. No error
//! contains a credential.

mod target;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use credentials::http::{describe_cause, is_local};
pub(crate) use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;

use self::target::{Login, RegistryTarget};
pub(crate) use self::target::{RegistryFlags, RegistryLogin};
use crate::admin::AdminClient;
use crate::admin::clock::now;
use crate::runtime;

const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// The largest response to a command, which may list all schemas of a registry.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// The largest body of an error that is read.
const MAX_ERROR_BYTES: usize = 256 << 10;
const MAX_MESSAGE_CHARS: usize = 16_000;
/// The time limit of the DNS lookup, the TCP handshake and the TLS handshake with one URL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the time after which a server closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// A request that a registry has rejected or not answered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RegistryError {
    /// The HTTP status. `None` if there was no valid response.
    pub status: Option<u16>,
    /// Confluent's `error_code`, such as 40401.
    pub code: Option<u32>,
    /// A message for the user, without control characters other than line breaks.
    pub message: String,
}

impl From<String> for RegistryError {
    fn from(message: String) -> RegistryError {
        RegistryError { status: None, code: None, message }
    }
}

impl From<RegistryError> for String {
    fn from(error: RegistryError) -> String {
        error.message
    }
}

/// The limits of one request.
#[derive(Clone, Copy)]
pub(crate) struct Limits<'a> {
    pub deadline: Instant,
    pub max_bytes: usize,
    /// Is called with the bytes that the body will have, before it grows. An error ends the request.
    pub reserve: &'a dyn Fn(usize) -> Result<(), String>,
}

/// A client of one registry. It connects with its first request, and must not be used on a thread of [`runtime`].
pub(crate) struct RegistryClient {
    http: Client,
    target: RegistryTarget,
    /// The index of the URL that last accepted a connection.
    current: AtomicUsize,
    timeout: Duration,
}

impl fmt::Debug for RegistryClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url())
    }
}

impl RegistryClient {
    fn new(target: RegistryTarget, timeout: Duration) -> Result<RegistryClient, String> {
        let builder = Client::builder()
            .tls_backend_preconfigured(target.tls.clone())
            .http1_only()
            .user_agent("corelog")
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(2);
        // Kafka connections use no proxy, so the HTTP port of a broker needs none either.
        let is_direct = target.is_on_broker || target.urls.iter().any(is_local);
        let http = if is_direct { builder.no_proxy() } else { builder }.build();
        let http = http.map_err(|error| format!("Cannot create the HTTP client: {}", describe_cause(&error)))?;
        Ok(RegistryClient { http, target, current: AtomicUsize::new(0), timeout })
    }

    /// Returns the URL of the registry, without credentials and without a slash at its end.
    pub(crate) fn url(&self) -> &str {
        base(&self.target.urls[self.current.load(Relaxed)])
    }

    /// Checks that the default URL leads to the cluster of `admin`. Behind a mapping of ports, the HTTP port
    /// may belong to another cluster. A URL that the user has named is not checked.
    fn check_cluster(&self, admin: &AdminClient) -> Result<(), String> {
        if !self.target.is_default {
            return Ok(());
        }
        let expected = admin.cluster()?.cluster_id;
        let response = match self.request(Method::GET, "/v1/metadata/id", None) {
            Err(error) if error.status == Some(StatusCode::FORBIDDEN.as_u16()) => return Ok(()),
            response => response?,
        };
        match response["scope"]["clusters"]["kafka-cluster"] == expected {
            true => Ok(()),
            false => Err(format!("The schema registry at {} is of another cluster{DEFAULT_URL_REMEDY}", self.url())),
        }
    }

    /// Sends a request, and returns the JSON of a successful response, or null if it has no body. `path` begins with
    /// a slash, and may have a query. Pass the subjects in it through [`escape`].
    pub(crate) fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, RegistryError> {
        let limits = Limits { deadline: now() + self.timeout, max_bytes: MAX_RESPONSE_BYTES, reserve: &|_| Ok(()) };
        match self.exchange(&method, path, body, limits)? {
            bytes if bytes.is_empty() => Ok(Value::Null),
            bytes => self.parse(&bytes),
        }
    }

    /// Reads a resource within `limits`. Fields that `T` does not have take no memory.
    pub(crate) fn get<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        limits: Limits<'_>,
    ) -> Result<T, RegistryError> {
        self.parse(&self.exchange(&Method::GET, path, None, limits)?)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, RegistryError> {
        let invalid = |_| format!("The response of {} is not that of a schema registry; check the URL", self.url());
        Ok(serde_json::from_slice(bytes).map_err(invalid)?)
    }

    fn exchange(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
        limits: Limits<'_>,
    ) -> Result<Vec<u8>, RegistryError> {
        // A URL parser would remove such a segment, and the request would then name another resource.
        if path.split('?').take(1).flat_map(|path| path.split('/')).any(|segment| [".", ".."].contains(&segment)) {
            return Err("A subject cannot have the name . or .. in a URL".to_owned().into());
        }
        let runtime = runtime::handle().map_err(|error| format!("Cannot start the HTTP client: {error}"))?;
        let mut attempts_left = self.target.urls.len();
        loop {
            let index = self.current.load(Relaxed);
            let request = self.http.request(method.clone(), format!("{}{path}", base(&self.target.urls[index])));
            let mut request = self.log_in(request)?.header(ACCEPT, format!("{MEDIA_TYPE}, application/json"));
            if let Some(body) = body {
                request = request.header(CONTENT_TYPE, MEDIA_TYPE).body(body.to_string());
            }
            let request = request.timeout(limits.deadline.saturating_duration_since(now()));
            attempts_left -= 1;
            match runtime.block_on(async { request.send().await }) {
                Ok(response) => return runtime.block_on(self.read(response, limits)),
                Err(error) if error.is_connect() && attempts_left > 0 => {
                    self.current.store((index + 1) % self.target.urls.len(), Relaxed);
                }
                Err(error) => return Err(self.unreachable(error).into()),
            }
        }
    }

    fn log_in(&self, request: RequestBuilder) -> Result<RequestBuilder, String> {
        Ok(match &self.target.login {
            Login::Anonymous | Login::Withheld => request,
            Login::Basic { user, password } => request.basic_auth(user, Some(password)),
            Login::Token(token) => request.bearer_auth(token),
            Login::OAuth(source) => {
                request.bearer_auth(source.token().map_err(|reason| format!("The login failed: {reason}"))?)
            }
        })
    }

    async fn read(&self, mut response: Response, limits: Limits<'_>) -> Result<Vec<u8>, RegistryError> {
        let status = response.status();
        let max_bytes = if status.is_success() { limits.max_bytes } else { MAX_ERROR_BYTES };
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.unreachable(error))? {
            let bytes = body.len() + chunk.len();
            if bytes > max_bytes {
                let url = self.url();
                return Err(format!("The response of the schema registry at {url} exceeds {max_bytes} bytes").into());
            }
            (limits.reserve)(bytes)?;
            body.extend_from_slice(&chunk);
        }
        if status.is_success() { Ok(body) } else { Err(self.rejection(status, &body)) }
    }

    fn unreachable(&self, error: reqwest::Error) -> String {
        let reason = match error.is_timeout() {
            true => "it did not respond in time".to_owned(),
            false => describe_cause(&error.without_url()),
        };
        let remedy = if self.target.is_default { DEFAULT_URL_REMEDY } else { "" };
        format!("Cannot reach the schema registry at {}: {reason}{remedy}", self.url())
    }

    fn rejection(&self, status: StatusCode, body: &[u8]) -> RegistryError {
        #[derive(Default, serde::Deserialize)]
        struct Rejection {
            error_code: Option<u32>,
            message: Option<String>,
        }
        let Rejection { error_code, message } = serde_json::from_slice(body).unwrap_or_default();
        let url = self.url();
        let message = match message {
            reason if status == StatusCode::UNAUTHORIZED => {
                // Only the registry knows whether it offers a login at all.
                let reason = reason.map(|it| format!(". It says: {}", printable(&self.target.login.redact(it))));
                let rejection = self.target.login.describe_rejection();
                format!("The schema registry at {url} {rejection}{}", reason.unwrap_or_default())
            }
            Some(message) => printable(&self.target.login.redact(message)),
            None if status.is_redirection() => {
                format!("The schema registry at {url} redirects to another URL ({status}); use that URL instead")
            }
            None => {
                let remedy = if self.target.is_default { DEFAULT_URL_REMEDY } else { "; check the URL" };
                format!("The server at {url} responds with {status}, and not as a schema registry does{remedy}")
            }
        };
        RegistryError { status: Some(status.as_u16()), code: error_code, message }
    }
}

const DEFAULT_URL_REMEDY: &str = ". This is the default URL, on the HTTP port of the bootstrap broker. Pass \
    --schema-registry-url with the broker's --http address and the path /registry, or with the URL of another registry";

fn base(url: &Url) -> &str {
    url.as_str().trim_end_matches('/')
}

/// Shortens a registry's message, and removes the characters with which it could control a terminal.
fn printable(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

/// Encodes a subject as one segment of a path, or as a value in a query.
pub(crate) fn escape(subject: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    subject.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_one_segment() {
        assert_eq!(escape("a/b c?ä.proto"), "a%2Fb%20c%3F%C3%A4.proto");
    }
}
