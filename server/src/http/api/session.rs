//! Logging in and out.

use std::sync::Arc;

use axum::http::StatusCode;
use serde::Serialize;

use super::call::Call;
use super::endpoint::NoQuery;
use crate::admin::clock::now;
use crate::admin::{AdminError, ErrorKind};
use crate::gateway::login::{Grant, HttpPeer, LoginError, LoginMethod, Logins, Secret};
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
    /// Why the caller has no identity, with the remedy.
    reason: Option<String>,
    /// False if the node would reject a password or token on this connection, because it has no TLS.
    accepts_secrets: bool,
    /// True if the node rejects all changes.
    is_read_only: bool,
    /// The value for the header `X-CSRF-Token` in all requests of the session. Only a login returns it.
    csrf_token: Option<String>,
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

pub(super) fn login_problem(error: LoginError) -> Problem {
    let failed = |detail: &str| Problem::new(StatusCode::UNAUTHORIZED, "Login failed", detail);
    match error {
        LoginError::NeedsTls => failed(&format!("Passwords and tokens need TLS. {TLS_REMEDY}.")),
        LoginError::NotOffered => failed("No listener accepts this kind of login from this client."),
        LoginError::Rejected => failed("The user name and password, or the token, are not valid."),
        LoginError::NoSigningKeys => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "Login unavailable",
            "The node has no OAuth signing keys (JWKS) yet, so it cannot check the token. Try again.",
        ),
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
    Session {
        principal: grant.map(Grant::principal),
        method: grant.map(|grant| grant.method),
        methods: logins.methods(peer),
        reason: grant.is_none().then(|| reason_for_login(logins, peer)),
        accepts_secrets: peer.is_private(),
        is_read_only: call.access.is_read_only,
        csrf_token: None,
    }
}

fn set_cookie(call: &Call, value: &str, max_age_s: u64) {
    let (name, secure) = (&call.cookie_name, if call.peer.has_tls { "; Secure" } else { "" });
    // The default path would be /api/v1, and the console also uses /registry.
    let cookie = format!("{name}={value}; Path=/; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}");
    call.cookie.replace(Some(cookie));
}

pub(super) fn get(call: &Call, _: NoQuery, (): ()) -> ApiResult<Session> {
    Ok(describe(call, call.grant.as_deref()))
}

pub(super) fn log_in(call: &Call, _: NoQuery, secret: Secret) -> ApiResult<Session> {
    let grant = Arc::new(call.access.logins.log_in(&call.peer, &secret).map_err(login_problem)?);
    let key = call.access.sessions.open(grant.clone(), now())?;
    call.session.iter().for_each(|old| call.access.sessions.close(old));
    set_cookie(call, &key.cookie, MAX_AGE.as_secs());
    Ok(Session { csrf_token: Some(key.csrf_token), ..describe(call, Some(&grant)) })
}

pub(super) fn log_out(call: &Call, _: NoQuery, (): ()) -> ApiResult<()> {
    if let Some(key) = &call.session {
        call.access.sessions.close(key);
        set_cookie(call, "", 0);
    }
    Ok(())
}
