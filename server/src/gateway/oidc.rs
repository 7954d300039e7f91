//! Gets an access token for a browser from an OpenID provider, with the code flow and PKCE (RFC 6749, RFC 7636).
//!
//! The token then goes to [`Logins::log_in`] like one that a user has pasted, so it grants what it would grant on the
//! Kafka port. Invariants:
//! - An anonymous caller stores nothing on the node. The browser keeps the state and the verifier in a signed cookie.
//! - The key of that cookie never leaves the process. A session applies to one node, so a load balancer must keep a
//!   browser on one node in any case.
//! - Only a login contacts the provider, with at most one request.
//! - No error has a code, a token or the provider's description of an error, which may quote them.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use corelog_broker::broker::BrokerConfig;
use corelog_broker::http_memory::RequestMemory;
use corelog_broker::security::audit::Audit;
use corelog_broker::security::jaas::{JaasSources, OAUTH_MODULE};
use corelog_broker::security::listener::Listener;
use corelog_broker::security::scope::{Configs, Scope};
use credentials::files::{only_password, read_text};
use credentials::http::{self, is_local, is_private};
use credentials::stores::Stores;
use engine_client::sasl::Mechanism;
use engine_metadata::brokers::EndpointType;
use engine_runtime::io::{WarningThrottle, linux};
use oauth2::basic::{BasicClient, BasicRequestTokenError};
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, HttpRequest, HttpResponse,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, TokenResponse, TokenUrl,
};
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;

use super::failures::Failures;
use super::login::{Grant, HttpPeer, LoginError, LoginMethod, Logins, Secret};
use crate::admin::clock::{now, wall_clock_ms};
use crate::admin::connection::random_bytes;
use crate::config::OidcConfig;

/// The time that a user has to log in at the provider.
pub(crate) const MAX_LOGIN_TIME: Duration = Duration::from_mins(10);
/// A login that begins after this time reads the provider's metadata again.
const METADATA_LIFETIME: Duration = Duration::from_mins(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// The memory for a response and its parsed form, as a multiple of its size.
const RESPONSE_FACTOR: usize = 3;
const ISSUER: &str = "sasl.oauthbearer.expected.issuer";

/// The reason why a login at the provider has failed. Each text is whole sentences for the user.
#[derive(Debug)]
pub(crate) enum OidcError {
    Login(LoginError),
    /// The node or the provider has refused this login.
    Refused(String),
    /// The provider is down, or its settings do not fit those of the node.
    Provider(String),
}

/// The parameters with which the provider has sent the browser back to the console.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ProviderResponse {
    state: String,
    /// The authorization code. Absent if there is an `error`.
    code: Option<String>,
    /// The provider's reason for a refusal, such as `access_denied`.
    error: Option<String>,
    /// The issuer (RFC 9207).
    iss: Option<String>,
}

/// The parts of the discovery document that a login needs.
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: AuthUrl,
    token_endpoint: TokenUrl,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    authorization_response_iss_parameter_supported: Option<bool>,
}

/// A login between the redirect to the provider and the return.
pub(crate) struct PendingLogin {
    state: String,
    verifier: String,
}

impl PendingLogin {
    /// Returns the value of the cookie: the expiry, the state, the verifier and their signature.
    fn to_cookie(&self, key: &hmac::Key, now_ms: i64) -> String {
        let signed = format!("{}.{}.{}", now_ms + MAX_LOGIN_TIME.as_millis() as i64, self.state, self.verifier);
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(key, signed.as_bytes())))
    }

    fn from_cookie(cookie: &str, key: &hmac::Key, now_ms: i64) -> Result<PendingLogin, &'static str> {
        let expired = "The login has taken more than ten minutes, or did not begin in this browser. Log in again.";
        let (signed, signature) = cookie.rsplit_once('.').ok_or(expired)?;
        hmac::verify(key, signed.as_bytes(), &BASE64_URL_SAFE_NO_PAD.decode(signature).unwrap_or_default()).or(Err(
            "The login began on another node, or before this node restarted. Log in again. A load balancer must send \
             all requests of a browser to the same node.",
        ))?;
        match Vec::from_iter(signed.split('.'))[..] {
            [expiry_ms, state, verifier] if expiry_ms.parse().is_ok_and(|expiry_ms: i64| now_ms < expiry_ms) => {
                Ok(PendingLogin { state: state.to_owned(), verifier: verifier.to_owned() })
            }
            _ => Err(expired),
        }
    }
}

/// The console as a client of an OpenID provider.
pub struct OidcClient {
    config: OidcConfig,
    issuer: String,
    discovery_url: Url,
    /// The client secret at startup. It stays in use if its file is a pipe, which can be read only once.
    initial_secret: Option<ClientSecret>,
    /// The JAAS options that name the truststore for the listener's signing keys, and so for the provider.
    trusted: Configs,
    cookie_key: hmac::Key,
    audit: Arc<Audit>,
    /// The last valid metadata, and the time at which it was read.
    metadata: Mutex<Option<(Arc<Metadata>, Instant)>>,
    failures: Mutex<Failures>,
    warnings: Mutex<WarningThrottle>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read_secret(path: &Path) -> Result<ClientSecret, String> {
    let secret = read_text(path).and_then(|text| match only_password(path, &text)? {
        "" => Err(format!("file {} is empty; expected the client secret", path.display())),
        secret => Ok(ClientSecret::new(secret.to_owned())),
    });
    secret.map_err(|reason| format!("--console-oidc-secret-file: {reason}."))
}

/// Returns the error code of a provider, unless it has an unusual form.
fn error_code(code: &str) -> &str {
    let is_usual = (1..=40).contains(&code.len()) && code.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
    if is_usual { code } else { "unknown error" }
}

fn is_signed_jwt(token: &str) -> bool {
    let is_header = |part| BASE64_URL_SAFE_NO_PAD.decode(part).is_ok_and(|json| json.trim_ascii().starts_with(b"{"));
    token.split('.').count() == 3 && token.split('.').next().is_some_and(is_header)
}

impl OidcClient {
    /// Creates the client for the issuer of the first client listener that has one. Does not contact the provider.
    ///
    /// # Errors
    /// If there is no such listener, if its issuer is unsuitable, or if the secret cannot be read.
    pub fn new(config: OidcConfig, broker: &BrokerConfig, jaas_file: Option<&Path>) -> Result<OidcClient, String> {
        let takes_tokens = |listener: &&Arc<Listener>| {
            listener.config.endpoint_type == EndpointType::Broker
                && listener.sasl.as_ref().is_some_and(|sasl| sasl.validator.is_some())
        };
        let found = broker.security.listeners.iter().filter(takes_tokens).find_map(|listener| {
            let name = listener.config.name();
            let scope = Scope::for_listener(name, &broker.node.settings.static_configs);
            let scope = scope.for_mechanism(Mechanism::OAuthBearer.name());
            Some((name, scope.text(ISSUER)?.to_owned(), scope))
        });
        let (listener, issuer, scope) = found.ok_or(format!(
            "--console-oidc-client-id needs a client listener with the SASL mechanism OAUTHBEARER, \
             sasl.oauthbearer.jwks.endpoint.url and {ISSUER}."
        ))?;
        let discovery_url = Url::parse(&format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')));
        let discovery_url = discovery_url.ok().filter(|url| is_private(url) && !issuer.contains(['@', '?', '#']));
        let discovery_url = discovery_url.ok_or(format!(
            "The console cannot log in at the {ISSUER} of the listener {listener}; expected an https URL without a \
             user or a query. Only a provider on loopback may use http."
        ))?;
        let client = OidcClient {
            initial_secret: config.secret_file.as_deref().map(read_secret).transpose()?,
            trusted: JaasSources { listener, file: jaas_file }.options(&scope, OAUTH_MODULE)?.unwrap_or_default(),
            cookie_key: hmac::Key::new(hmac::HMAC_SHA256, &random_bytes::<32>().map_err(|error| error.message)?),
            audit: broker.security.audit.clone(),
            metadata: Mutex::default(),
            failures: Mutex::default(),
            warnings: Mutex::new(WarningThrottle::new(WARNING_INTERVAL)),
            config,
            issuer,
            discovery_url,
        };
        tracing::info!(
            issuer = client.issuer,
            redirect_uri = client.console_url().as_str(),
            "the console offers a login at the OpenID provider of the listener {listener}"
        );
        Ok(client)
    }

    pub(crate) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the address to which the provider sends the browser back.
    pub fn console_url(&self) -> &Url {
        &self.config.console_url
    }

    /// Returns the address of the provider's login page, and the value of the cookie that the browser must bring back.
    pub(crate) fn begin(
        &self,
        logins: &Logins,
        peer: &HttpPeer,
        memory: &RequestMemory,
    ) -> Result<(Url, String), OidcError> {
        let metadata = self.within_limits(logins, peer, "", || self.discover(memory))?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let (url, state) = (self.client().set_auth_uri(metadata.authorization_endpoint.clone()))
            .authorize_url(CsrfToken::new_random)
            .add_scopes(self.config.scopes.iter().cloned().map(oauth2::Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        let pending = PendingLogin { state: state.into_secret(), verifier: verifier.into_secret() };
        Ok((url, pending.to_cookie(&self.cookie_key, wall_clock_ms())))
    }

    /// Returns the login in `cookie`, if `response` belongs to it.
    pub(crate) fn resume(
        &self,
        peer: &HttpPeer,
        cookie: &str,
        response: &ProviderResponse,
    ) -> Result<PendingLogin, OidcError> {
        let pending = PendingLogin::from_cookie(cookie, &self.cookie_key, wall_clock_ms()).and_then(|pending| {
            verify_slices_are_equal(pending.state.as_bytes(), response.state.as_bytes()).map(|()| pending).or(Err(
                "The provider's response has the wrong state, so it is not for the last login that began in this \
                 browser. Log in again.",
            ))
        });
        pending.map_err(|reason| self.report(peer, OidcError::Refused(reason.to_owned())))
    }

    /// Exchanges the code for an access token, and logs in with that token. Blocks for up to ten seconds.
    pub(crate) fn finish(
        &self,
        logins: &Logins,
        peer: &HttpPeer,
        memory: &RequestMemory,
        pending: PendingLogin,
        response: ProviderResponse,
    ) -> Result<Grant, OidcError> {
        let exchange = || self.exchange(pending.verifier, response, memory);
        let token = self.within_limits(logins, peer, &pending.state, exchange)?;
        logins.log_in(peer, &Secret::Token(token)).map_err(|error| match error {
            LoginError::Rejected => OidcError::Refused(
                "The provider has issued a token, but the cluster does not accept it. The node's audit log has the \
                 reason, such as a wrong audience."
                    .to_owned(),
            ),
            error => OidcError::Login(error),
        })
    }

    /// Runs `step`, which may contact the provider, unless the limits on logins forbid it. A failure counts against
    /// `name` and against the network of `peer`.
    fn within_limits<T>(
        &self,
        logins: &Logins,
        peer: &HttpPeer,
        name: &str,
        step: impl FnOnce() -> Result<T, OidcError>,
    ) -> Result<T, OidcError> {
        if !peer.is_private() {
            return Err(OidcError::Login(LoginError::NeedsTls));
        }
        if !logins.methods(peer).contains(&LoginMethod::Token) {
            return Err(OidcError::Login(LoginError::NotOffered));
        }
        logins.check_connection_limits(peer).map_err(OidcError::Login)?;
        if !lock(&self.failures).begin(peer.address.ip(), name, now()) {
            return Err(OidcError::Login(LoginError::TooManyFailures));
        }
        let result = step().map_err(|error| self.report(peer, error))?;
        lock(&self.failures).cancel(peer.address.ip(), name);
        Ok(result)
    }

    /// Writes `error` to the audit log, and also to the log if it affects all users.
    fn report(&self, peer: &HttpPeer, error: OidcError) -> OidcError {
        if let OidcError::Refused(reason) | OidcError::Provider(reason) = &error {
            self.audit.record_auth_failure(wall_clock_ms(), &peer.actor(None), "OIDC", reason);
        }
        if let OidcError::Provider(reason) = &error
            && let Some(suppressed) = lock(&self.warnings).admit(linux::now())
        {
            tracing::warn!(issuer = self.issuer, suppressed, "a login to the console has failed. {reason}");
        }
        error
    }

    fn client(&self) -> BasicClient {
        BasicClient::new(ClientId::new(self.config.client_id.clone()))
            .set_redirect_uri(RedirectUrl::from_url(self.console_url().clone()))
    }

    fn secret(&self) -> Result<Option<ClientSecret>, String> {
        match self.config.secret_file.as_deref().filter(|path| path.is_file()) {
            Some(path) => read_secret(path).map(Some),
            None => Ok(self.initial_secret.clone()),
        }
    }

    fn ca_certificates(&self, url: &Url) -> Result<Vec<CertificateDer<'static>>, String> {
        if url.scheme() == "http" {
            return Ok(Vec::new());
        }
        Stores::read(&Scope::global(&self.trusted))?.server_cas()
    }

    fn discover(&self, memory: &RequestMemory) -> Result<Arc<Metadata>, OidcError> {
        if let Some((metadata, read_at)) = &*lock(&self.metadata)
            && now() < *read_at + METADATA_LIFETIME
        {
            return Ok(metadata.clone());
        }
        let url = &self.discovery_url;
        let metadata = self.read_metadata(memory).map(Arc::new).map_err(|reason| {
            OidcError::Provider(format!("The node cannot get the provider's settings from {url}: {reason}."))
        })?;
        *lock(&self.metadata) = Some((metadata.clone(), now()));
        Ok(metadata)
    }

    fn read_metadata(&self, memory: &RequestMemory) -> Result<Metadata, String> {
        let json = http::get(&self.discovery_url, self.ca_certificates(&self.discovery_url)?)?;
        memory.force_reserve(RESPONSE_FACTOR * json.len());
        let metadata: Metadata = serde_json::from_slice(&json)
            .or(Err("the document is not JSON with an issuer, an authorization_endpoint and a token_endpoint"))?;
        if metadata.issuer != self.issuer {
            let found = metadata.issuer.escape_debug().to_string();
            return Err(format!("the document has the issuer {found:.200}, but {ISSUER} is {}", self.issuer));
        }
        // A provider on another machine must not direct a request to a port of this one.
        let is_allowed = |url: &Url| is_private(url) && (url.scheme() == "https" || is_local(&self.discovery_url));
        if !is_allowed(metadata.authorization_endpoint.url()) || !is_allowed(metadata.token_endpoint.url()) {
            return Err("the authorization_endpoint and the token_endpoint must use https".to_owned());
        }
        Ok(metadata)
    }

    /// Returns the access token. The other tokens of the provider's response are dropped.
    fn exchange(
        &self,
        verifier: String,
        response: ProviderResponse,
        memory: &RequestMemory,
    ) -> Result<String, OidcError> {
        let (metadata, _) = lock(&self.metadata).clone().expect("only a login that has read the metadata has a cookie");
        let needs_issuer = metadata.authorization_response_iss_parameter_supported == Some(true);
        if response.iss.map_or(needs_issuer, |issuer| issuer != self.issuer) {
            return Err(OidcError::Refused(format!("The response does not name the issuer {}.", self.issuer)));
        }
        let code = match (response.code, response.error) {
            (Some(code), None) => AuthorizationCode::new(code),
            (_, error) => {
                let error = error.unwrap_or_default();
                return Err(OidcError::Refused(format!(
                    "The provider has refused the login ({}).",
                    error_code(&error)
                )));
            }
        };
        let mut client = self.client().set_token_uri(metadata.token_endpoint.clone());
        if let Some(secret) = self.secret().map_err(OidcError::Provider)? {
            client = client.set_client_secret(secret);
        }
        let offers =
            |method: &str| metadata.token_endpoint_auth_methods_supported.iter().flatten().any(|it| it == method);
        if offers("client_secret_post") && !offers("client_secret_basic") {
            client = client.set_auth_type(AuthType::RequestBody);
        }
        let send = |request| self.post(metadata.token_endpoint.url(), request, memory).map_err(io::Error::other);
        let tokens = client.exchange_code(code).set_pkce_verifier(PkceCodeVerifier::new(verifier)).request(&send);
        let token = tokens.map_err(describe_failed_exchange)?.access_token().secret().clone();
        if !is_signed_jwt(&token) {
            return Err(OidcError::Provider(
                "The provider has issued an opaque or encrypted access token, which the brokers cannot check. \
                 Configure the provider to issue signed JWTs to this client."
                    .to_owned(),
            ));
        }
        Ok(token)
    }

    fn post(&self, url: &Url, request: HttpRequest, memory: &RequestMemory) -> Result<HttpResponse, String> {
        let (head, body) = request.into_parts();
        let (status, body) =
            http::send(url, self.ca_certificates(url)?, |it| it.post(url.clone()).headers(head.headers).body(body))?;
        memory.force_reserve(RESPONSE_FACTOR * body.len());
        if !status.is_success() && !status.is_client_error() {
            return Err(format!("the HTTP status is {status}; expected 200 OK"));
        }
        let mut response = HttpResponse::new(body);
        *response.status_mut() = status;
        Ok(response)
    }
}

fn describe_failed_exchange(error: BasicRequestTokenError<io::Error>) -> OidcError {
    let reason = match error {
        RequestTokenError::ServerResponse(response) => match error_code(response.error().as_ref()) {
            "invalid_grant" => {
                return OidcError::Refused(
                    "The provider has refused the code (invalid_grant). The code has expired, has been used, or is for \
                     another login or redirect URI. Log in again."
                        .to_owned(),
                );
            }
            code => format!("the response is {code}; check --console-oidc-client-id and --console-oidc-secret-file"),
        },
        RequestTokenError::Request(error) => error.to_string(),
        // A parser's error can quote the token.
        RequestTokenError::Parse(..) | RequestTokenError::Other(_) => {
            "the response is not JSON with an access_token and a token_type".to_owned()
        }
    };
    OidcError::Provider(format!("The node cannot get a token from the provider: {reason}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_lasts_ten_minutes_and_cannot_be_extended() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[7; 32]);
        let cookie = PendingLogin { state: "s".into(), verifier: "v".into() }.to_cookie(&key, 0);
        let verifier_at = |cookie: &str, now_ms| PendingLogin::from_cookie(cookie, &key, now_ms).map(|it| it.verifier);
        assert_eq!(verifier_at(&cookie, 599_999).as_deref(), Ok("v"));
        assert!(verifier_at(&cookie, 600_000).is_err());
        assert!(verifier_at(&format!("1{cookie}"), 600_000).is_err());
    }
}
