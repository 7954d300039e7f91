//! Logging in and out.

use std::sync::Arc;

use axum::http::StatusCode;
use serde::Serialize;

use super::call::Call;
use super::cookies::{PENDING_LOGIN, SESSION};
use super::endpoint::NoQuery;
use crate::admin::clock::now;
use crate::admin::{AdminError, ErrorKind};
use crate::gateway::login::{Grant, HttpPeer, LoginError, LoginMethod, Logins, Secret};
use crate::gateway::oidc::{MAX_LOGIN_TIME, OidcClient, OidcError, ProviderResponse};
use crate::gateway::sessions::MAX_AGE;
use crate::http::problem::{ApiResult, Problem};

const TLS_REMEDY: &str =
    "Use https, for which the node needs --tls-cert and --metrics-auth, or connect through loopback";

/// The caller's identity, and the ways to get another.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Session {
    /// Such as `User:ada` or `User:ANONYMOUS`. Null if the caller must log in.
    principal: Option<String>,
    method: Option<LoginMethod>,
    /// The ways to log in that the node's listeners offer to this client.
    methods: Vec<LoginMethod>,
    /// Null unless the node offers this client a login at an OpenID provider. That login has the method `token`.
    oidc: Option<OidcLogin>,
    /// Why the caller has no identity, with the remedy.
    reason: Option<String>,
    /// False if the node would reject a password or token on this connection, because it has no TLS.
    accepts_secrets: bool,
    /// True if the node rejects all changes.
    is_read_only: bool,
    /// The value for the header `X-CSRF-Token` in all requests of the session. Only a login returns it.
    csrf_token: Option<String>,
}

/// A login at an OpenID provider.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct OidcLogin {
    issuer: String,
    /// The address to which the provider sends the browser back. The login must begin there too.
    console_url: String,
}

/// The beginning of a login at an OpenID provider.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Redirect {
    /// The provider's page that the browser must open.
    url: String,
}

fn reason_for_login(logins: &Logins, peer: &HttpPeer) -> String {
    match &logins.methods(peer)[..] {
        [] if logins.anonymous_listener(peer).is_some() => {
            "Beyond loopback, the console and the admin API are off for callers without a login. To admit everyone who \
             can reach this port, start the node with --console on or --console read-only."
                .to_owned()
        }
        [] => {
            "No client listener of this node is reachable from all addresses of its HTTP port, and none offers a login \
               here. Bind --http to the address of a listener, or --listen to all addresses."
                .to_owned()
        }
        _ if !peer.is_private() => format!("A login is required, and it needs TLS. {TLS_REMEDY}."),
        [LoginMethod::Certificate] if !peer.has_tls => "A client certificate is required. Use https.".to_owned(),
        [LoginMethod::Certificate] => "A client certificate that the cluster trusts is required.".to_owned(),
        _ => "A login is required. Use the credentials of a Kafka client.".to_owned(),
    }
}

/// Returns the error for a request without an identity.
pub(super) fn login_required(logins: &Logins, peer: &HttpPeer) -> Problem {
    AdminError::new(ErrorKind::Unauthenticated, reason_for_login(logins, peer)).into()
}

fn failed(detail: &str) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "Login failed", detail)
}

fn unavailable(detail: &str) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "Login unavailable", detail)
}

pub(super) fn login_problem(error: LoginError) -> Problem {
    match error {
        LoginError::NeedsTls => failed(&format!("Passwords and tokens need TLS. {TLS_REMEDY}.")),
        LoginError::NotOffered => failed("No listener accepts this kind of login from this client."),
        LoginError::Rejected => failed("The user name and password, or the token, are not valid."),
        LoginError::Refused(reason) => failed(&format!("Authentication failed: {reason}.")),
        LoginError::NoSigningKeys => {
            unavailable("The node has no OAuth signing keys (JWKS) yet, so it cannot check the token. Try again.")
        }
        LoginError::TooManyFailures => Problem::too_many_requests("Too many logins from this address have failed."),
        LoginError::Banned => Problem::new(
            StatusCode::FORBIDDEN,
            "Address not allowed",
            "The limit max.connections.per.ip is 0 for this address.",
        ),
        LoginError::Limited(limit) => Problem::too_many_requests(&format!("The node has reached its limit {limit}.")),
    }
}

fn describe(call: &Call, grant: Option<&Grant>) -> Session {
    let (logins, peer) = (&call.access.logins, &*call.peer);
    let methods = logins.methods(peer);
    let oidc = call.access.oidc.as_ref().filter(|_| methods.contains(&LoginMethod::Token));
    Session {
        principal: grant.map(Grant::principal),
        method: grant.map(|grant| grant.method),
        methods,
        oidc: oidc.map(|it| OidcLogin { issuer: it.issuer().to_owned(), console_url: it.console_url().to_string() }),
        reason: grant.is_none().then(|| reason_for_login(logins, peer)),
        accepts_secrets: peer.is_private(),
        is_read_only: call.access.is_read_only,
        csrf_token: None,
    }
}

pub(super) fn get(call: &Call, _: NoQuery, (): ()) -> ApiResult<Session> {
    Ok(describe(call, call.grant.as_deref()))
}

/// Replaces the caller's session with one for `grant`.
fn open(call: &Call, grant: Grant, is_secure: bool) -> ApiResult<Session> {
    let grant = Arc::new(grant);
    let key = call.access.sessions.open(grant.clone(), now())?;
    call.session.iter().for_each(|old| call.access.sessions.close(old));
    call.cookies.set(SESSION, &key.cookie, MAX_AGE, is_secure);
    Ok(Session { csrf_token: Some(key.csrf_token), ..describe(call, Some(&grant)) })
}

pub(super) fn log_in(call: &Call, _: NoQuery, secret: Secret) -> ApiResult<Session> {
    open(call, call.access.logins.log_in(&call.peer, &secret).map_err(login_problem)?, call.peer.has_tls)
}

pub(super) fn log_out(call: &Call, _: NoQuery, (): ()) -> ApiResult<()> {
    if let Some(key) = &call.session {
        call.access.sessions.close(key);
        call.cookies.remove(SESSION, call.peer.has_tls);
    }
    Ok(())
}

/// Returns the client, and whether the browser uses TLS. A proxy may have ended the TLS connection.
fn oidc_client(call: &Call) -> ApiResult<(&OidcClient, bool)> {
    let client = call.access.oidc.as_ref().ok_or_else(|| {
        AdminError::new(ErrorKind::Unsupported, "This node was started without --console-oidc-client-id")
    })?;
    Ok((client, client.console_url().scheme() == "https"))
}

impl From<OidcError> for Problem {
    fn from(error: OidcError) -> Problem {
        match error {
            OidcError::Login(error) => login_problem(error),
            OidcError::Refused(detail) => failed(&detail),
            OidcError::Provider(detail) => unavailable(&detail),
        }
    }
}

pub(super) fn begin_oidc(call: &Call, _: NoQuery, _: NoQuery) -> ApiResult<Redirect> {
    let (client, is_secure) = oidc_client(call)?;
    let (url, cookie) = client.begin(&call.access.logins, &call.peer, &call.memory)?;
    call.cookies.set(PENDING_LOGIN, &cookie, MAX_LOGIN_TIME, is_secure);
    Ok(Redirect { url: url.into() })
}

pub(super) fn finish_oidc(call: &Call, _: NoQuery, response: ProviderResponse) -> ApiResult<Session> {
    let (client, is_secure) = oidc_client(call)?;
    // A foreign response leaves the cookie alone, so a link cannot end a login that is in progress.
    let pending = client.resume(&call.peer, call.cookies.get(PENDING_LOGIN), &response)?;
    call.cookies.remove(PENDING_LOGIN, is_secure);
    open(call, client.finish(&call.access.logins, &call.peer, &call.memory, pending, response)?, is_secure)
}
