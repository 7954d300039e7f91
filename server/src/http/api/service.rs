//! Takes a request of the admin API from its head to its handler.
//!
//! The steps are in the order of their cost. A request must be authenticated before its body is read, and the body must
//! have arrived before the request occupies a thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequestParts, RawPathParams, Request};
use axum::http::header::{ALLOW, AUTHORIZATION, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use corelog_broker::http_memory::{Charge, RequestMemory};
use corelog_broker::security::caller::Caller;
use futures_lite::StreamExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::call::{Access, CONTENT_TYPE_JSON, Call};
use super::cookies::{self, Cookies};
use super::decoding::Decoders;
use super::endpoint::{Effect, Endpoint};
use super::endpoints;
use super::listings::Listings;
use super::session::{login_problem, login_required};
use crate::admin::clock::now;
use crate::admin::{AdminClient, AdminError, ErrorKind};
use crate::config::{ConsoleConfig, ConsoleMode};
use crate::gateway::callers::{Callers, Permit, Workload};
use crate::gateway::connector::LocalNode;
use crate::gateway::login::{Grant, HttpPeer, LoginError, LoginMethod, Logins, Secret};
use crate::gateway::oidc::OidcClient;
use crate::gateway::sessions::SessionKey;
use crate::gateway::verified::VerifiedSecrets;
use crate::http::body::header_text;
use crate::http::connections::keep_until_response;
use crate::http::origin::{check_host, check_origin, is_from_browser};
use crate::http::problem::{ApiResult, Problem};
use crate::registry::Registry;
use crate::runtime;

pub(super) const PREFIX: &str = "/api/v1";
pub(super) const CSRF_HEADER: &str = "x-csrf-token";

/// The largest body of a request. It is also at most the memory budget divided by [`BODY_DIVISOR`], so that slow
/// uploads leave half of the budget to other requests.
const MAX_BODY_BYTES: usize = 4 << 20;
const BODY_DIVISOR: usize = 8;
/// The largest body that needs neither an identity nor a permit.
const MAX_SMALL_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// The memory for a parsed body and the Kafka request that is built from it, as a multiple of the body's size. A body
/// with very many small values needs more, which [`VALUE_BYTES`] covers.
const BODY_FACTOR: usize = 4;
/// The memory for each object and each element in a body.
const VALUE_BYTES: usize = 128;
/// The memory of a request without large values.
const REQUEST_BYTES: usize = 96 << 10;
/// The time limits of each Kafka request with its retries.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The most passwords and tokens that are checked at a time, and the longest wait for that.
const MAX_LOGINS: usize = 4;
const LOGIN_WAIT: Duration = Duration::from_secs(8);
/// The most requests to the OpenID provider at a time, and the most logins that have or await such a request. A
/// provider that hangs can then occupy neither the permits of other logins nor all connections.
const MAX_EXCHANGES: usize = 4;
const MAX_PROVIDER_LOGINS: usize = 12;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(15);

/// Returns the client of a request.
pub(crate) fn peer_of(request: &Parts) -> Arc<HttpPeer> {
    request.extensions.get::<Arc<HttpPeer>>().expect("the server adds the peer to every request").clone()
}

/// The admin API of one node.
pub(crate) struct Api {
    node: Arc<LocalNode>,
    console: ConsoleConfig,
    access: Arc<Access>,
    callers: Callers,
    logins: Arc<Semaphore>,
    exchanges: Arc<Semaphore>,
    provider_logins: Arc<Semaphore>,
    verified: VerifiedSecrets,
}

impl Api {
    /// Creates the API, and starts the task that closes idle connections and sessions.
    pub(crate) fn start(
        node: Arc<LocalNode>,
        console: ConsoleConfig,
        oidc: Option<OidcClient>,
        registry: Arc<Registry>,
    ) -> Arc<Api> {
        let is_read_only = console.mode == ConsoleMode::ReadOnly;
        let (sessions, producers) = Default::default();
        let access = Arc::new(Access {
            logins: Logins::new(node.clone(), console.is_explicit),
            oidc,
            sessions,
            producers,
            advertised: Default::default(),
            is_read_only,
            registry,
            decoders: Decoders::new(node.config.shared.http_memory.clone(), console.external_registry.clone()),
            listings: Listings::new(node.config.shared.http_memory.clone()),
        });
        let api = Arc::new(Api {
            callers: Callers::new(node.clone()),
            node,
            console,
            access,
            logins: Arc::new(Semaphore::new(MAX_LOGINS)),
            exchanges: Arc::new(Semaphore::new(MAX_EXCHANGES)),
            provider_logins: Arc::new(Semaphore::new(MAX_PROVIDER_LOGINS)),
            verified: VerifiedSecrets::default(),
        });
        let cleaned = api.clone();
        tokio::spawn(async move {
            loop {
                sleep(CLEANUP_INTERVAL).await;
                cleaned.callers.close_idle();
                cleaned.access.decoders.remove_expired();
                cleaned.access.listings.remove_expired();
                cleaned.verified.remove_expired(now());
                cleaned.access.sessions.close_expired(now());
            }
        });
        api
    }

    /// Adds a route for the path of each endpoint, and one for all other paths under `/api/`.
    pub(crate) fn add_routes(self: &Arc<Self>, router: Router) -> Router {
        let mut by_path = BTreeMap::from([("/api/{*rest}".to_owned(), Vec::new())]);
        for endpoint in endpoints::all() {
            by_path.entry(format!("{PREFIX}{}", endpoint.path)).or_default().push(Arc::new(endpoint));
        }
        by_path.into_iter().fold(router, |router, (path, endpoints)| {
            let (api, endpoints) = (self.clone(), Arc::<[_]>::from(endpoints));
            router.route(&path, any(move |request: Request| api.clone().respond(endpoints.clone(), request)))
        })
    }

    /// Responds to a request for the path of `endpoints`.
    async fn respond(self: Arc<Self>, endpoints: Arc<[Arc<Endpoint>]>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        if let Err(problem) = self.check_host(&head).and_then(|()| check_origin(&head)) {
            return problem.into_response();
        }
        match endpoints.iter().find(|endpoint| endpoint.method == head.method) {
            Some(endpoint) => self.call(endpoint.clone(), head, body).await.into_response(),
            None if endpoints.is_empty() => {
                let detail = format!("The API has no such path. {PREFIX}/openapi.json lists the paths.");
                Problem::new(StatusCode::NOT_FOUND, "Not found", detail).into_response()
            }
            None => {
                let methods = Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.method.as_str())).join(", ");
                let detail = format!("This path has the methods {methods}.");
                ([(ALLOW, methods)], Problem::new(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed", detail))
                    .into_response()
            }
        }
    }

    async fn call(&self, endpoint: Arc<Endpoint>, mut head: Parts, body: Body) -> ApiResult<Response> {
        self.check_serving()?;
        let (peer, session, is_public) = (peer_of(&head), session_key(&head), endpoint.effect == Effect::Public);
        let grant = match self.authenticate(&head, &peer, session.as_ref()).await {
            Err(_) if is_public => None,
            grant => Some(grant?),
        };
        if endpoint.effect == Effect::Change && self.access.is_read_only {
            let detail = "This node was started with --console read-only. Use the corelog command for changes.";
            return Err(Problem::new(StatusCode::FORBIDDEN, "Read only", detail));
        }
        let parameters = RawPathParams::from_request_parts(&mut head, &()).await;
        let parameters = parameters.map_err(|_| Problem::invalid("A name in the path is not UTF-8"))?;
        let memory = self.empty_charge();
        let caller = grant.as_ref().filter(|_| !is_public).map(|grant| self.access.logins.caller(grant, &peer));
        let (body, upload) = self.read_body(&head, body, caller.clone(), &[CONTENT_TYPE_JSON], &memory).await?;
        let (admin, permits) = match caller {
            Some(caller) => {
                keep_until_response(&head);
                let permit = self.admit(caller, endpoint.workload).await?;
                let timeout = if endpoint.effect == Effect::Change { CHANGE_TIMEOUT } else { READ_TIMEOUT };
                (Some(AdminClient::new(permit.connections(), timeout)), (Some(permit), Vec::new()))
            }
            None if endpoint.asks_provider => {
                let place = self.provider_logins.clone().try_acquire_owned().map_err(|_| too_many_logins())?;
                (None, (None, vec![place, login_permit(&self.exchanges).await?]))
            }
            None => (None, (None, vec![login_permit(&self.logins).await?])),
        };
        if endpoint.effect == Effect::Change {
            self.access.listings.clear();
        }
        let (responder, response) = oneshot::channel();
        let call = Call {
            access: self.access.clone(),
            peer,
            grant,
            session,
            admin,
            memory: RequestMemory::new(memory),
            search_bytes_per_s: self.node.search_bytes_per_s(),
            is_change: endpoint.effect == Effect::Change,
            path: head.uri.path().to_owned(),
            parameters: parameters.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            query: head.uri.query().unwrap_or_default().to_owned(),
            body,
            last_event_id: header_text(&head.headers, "last-event-id").map(str::to_owned),
            cookies: Cookies::new(&head.headers),
            responder: RefCell::new(Some(responder)),
        };
        runtime::spawn_thread("http", move || {
            if let Err(problem) = call.memory.measure(|| reserve_for(&call).and_then(|()| endpoint.run(&call))) {
                call.respond(problem.into_response());
            }
            tracing::debug!(
                method = %endpoint.method,
                path = endpoint.path,
                allocated_bytes = call.memory.peak_bytes(),
                uncharged_bytes = call.memory.peak_uncharged_bytes(),
                "an HTTP request has ended"
            );
            drop((call, permits, upload));
        })
        .map_err(no_thread)?;
        Ok(response.await.expect("a handler responds or fails"))
    }

    fn check_serving(&self) -> ApiResult<()> {
        match self.node.is_serving() {
            true => Ok(()),
            false => Err(AdminError::new(ErrorKind::Unavailable, "The node is starting").into()),
        }
    }

    pub(crate) fn check_host(&self, request: &Parts) -> ApiResult<()> {
        check_host(request, &peer_of(request), &self.console)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.access.is_read_only
    }

    pub(crate) fn empty_charge(&self) -> Charge {
        self.node.config.shared.http_memory.empty_charge()
    }

    /// Reads a body of one of `media_types`. A large one needs a caller, and the permit that is returned with it.
    pub(crate) async fn read_body(
        &self,
        request: &Parts,
        body: Body,
        caller: Option<Caller>,
        media_types: &[&str],
        memory: &Charge,
    ) -> ApiResult<(Bytes, Option<Permit>)> {
        let is_large = body.size_hint().upper().is_none_or(|bytes| bytes > MAX_SMALL_BODY_BYTES as u64);
        let (upload, max_bytes) = match caller.filter(|_| is_large) {
            Some(caller) => {
                (Some(self.admit(caller, Workload::Upload).await?), MAX_BODY_BYTES.min(memory.limit() / BODY_DIVISOR))
            }
            None => (None, MAX_SMALL_BODY_BYTES),
        };
        Ok((read_body(request, body, media_types, max_bytes, memory).await?, upload))
    }

    /// Returns the caller of a request to the schema registry, whose clients send their secret with every request.
    ///
    /// A secret is ignored if the node takes none, as in Confluent's registry. `is_turned_on` admits anonymous callers
    /// beyond loopback, like `--console on`.
    pub(crate) async fn authenticate_client(
        &self,
        request: &Parts,
        peer: &Arc<HttpPeer>,
        is_turned_on: bool,
    ) -> ApiResult<Caller> {
        self.check_serving()?;
        let logins = &self.access.logins;
        let session = session_key(request);
        let takes_secrets =
            || logins.methods(peer).iter().any(|it| matches!(it, LoginMethod::Password | LoginMethod::Token));
        let address = peer.address.ip();
        let grant = match header_text(&request.headers, AUTHORIZATION).filter(|_| takes_secrets()) {
            _ if session.is_some() => self.authenticate(request, peer, session.as_ref()).await?,
            // A browser's header may be the password of the metrics.
            Some(_) if is_from_browser(request) => self.authenticate(request, peer, None).await?,
            Some(header) => match self.verified.find(address, header, now()).filter(|it| logins.is_valid(it, peer)) {
                Some(grant) => grant,
                None => {
                    let grant = self.authenticate(request, peer, None).await?;
                    self.verified.insert(address, header, grant.clone(), now());
                    grant
                }
            },
            None => {
                let listener = || logins.anonymous_listener(peer).filter(|_| is_turned_on);
                let anonymous = || listener().map(|index| Grant::new(None, LoginMethod::Anonymous, index));
                Arc::new(logins.without_secret(peer).or_else(anonymous).ok_or_else(|| login_required(logins, peer))?)
            }
        };
        if logins.is_banned(peer) {
            return Err(login_problem(LoginError::Banned));
        }
        Ok(logins.caller(&grant, peer))
    }

    /// Returns the identity of a session, of the Authorization header, of a certificate, or the anonymous one, in this
    /// order. A session or header that is not valid is an error, so that a request never runs with fewer permissions
    /// than its sender assumes.
    async fn authenticate(
        &self,
        request: &Parts,
        peer: &Arc<HttpPeer>,
        session: Option<&SessionKey>,
    ) -> ApiResult<Arc<Grant>> {
        let logins = &self.access.logins;
        if let Some(key) = session {
            let grant = self.access.sessions.find(key, now()).filter(|grant| logins.is_valid(grant, peer));
            return grant.ok_or_else(|| {
                AdminError::new(ErrorKind::Unauthenticated, "The login has ended; log in again").into()
            });
        }
        // A browser that has opened /metrics repeats that password for all paths.
        let metrics = self.node.config.security.metrics.as_ref().filter(|_| is_from_browser(request));
        let is_for_api = |authorization: &&str| metrics.is_none_or(|guard| !guard.admits(authorization));
        let Some(authorization) = header_text(&request.headers, AUTHORIZATION).filter(is_for_api) else {
            return logins.without_secret(peer).map(Arc::new).ok_or_else(|| login_required(logins, peer));
        };
        let malformed =
            || AdminError::new(ErrorKind::Unauthenticated, "The Authorization header must use Basic or Bearer");
        let (secret, access, peer) =
            (secret_of(authorization).ok_or_else(malformed)?, self.access.clone(), peer.clone());
        let permit = login_permit(&self.logins).await?;
        let log_in = move || {
            let _permit = permit;
            access.logins.log_in(&peer, &secret)
        };
        runtime::on_thread("http", log_in).await.map_err(no_thread)?.map(Arc::new).map_err(login_problem)
    }

    pub(crate) async fn admit(&self, caller: Caller, workload: Workload) -> ApiResult<Permit> {
        let permit = self.callers.admit(caller, workload).await;
        permit.ok_or_else(|| Problem::too_many_requests("Too many requests of this kind are in progress."))
    }
}

async fn login_permit(permits: &Arc<Semaphore>) -> ApiResult<OwnedSemaphorePermit> {
    timeout(LOGIN_WAIT, permits.clone().acquire_owned()).await.ok().and_then(Result::ok).ok_or_else(too_many_logins)
}

fn too_many_logins() -> Problem {
    Problem::too_many_requests("Too many logins are in progress.")
}

fn no_thread(error: std::io::Error) -> AdminError {
    AdminError::new(ErrorKind::Unavailable, format!("The node cannot start a thread: {error}"))
}

/// Returns the secrets of the request's session. Without the CSRF token, the cookie is ignored.
fn session_key(request: &Parts) -> Option<SessionKey> {
    let csrf_token = header_text(&request.headers, CSRF_HEADER)?.to_owned();
    Some(SessionKey { cookie: Cookies::new(&request.headers).get(cookies::SESSION).to_owned(), csrf_token })
}

fn secret_of(authorization: &str) -> Option<Secret> {
    let (scheme, value) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Secret::Token(value.trim().to_owned()));
    }
    let decoded = BASE64_STANDARD.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some(Secret::Password { user: user.to_owned(), password: password.to_owned() })
}

/// Reads the body, and reserves its memory as it arrives.
async fn read_body(
    request: &Parts,
    body: Body,
    media_types: &[&str],
    max_bytes: usize,
    memory: &Charge,
) -> ApiResult<Bytes> {
    if body.is_end_stream() && request.method != Method::POST {
        return Ok(Bytes::new());
    }
    // A form of another site can send a POST, but not with this type.
    let media_type =
        header_text(&request.headers, CONTENT_TYPE).and_then(|it| it.split(';').next()).unwrap_or_default();
    if !media_types.iter().any(|it| media_type.trim().eq_ignore_ascii_case(it)) {
        let detail = format!("The request needs the header Content-Type: {}.", media_types[0]);
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Unsupported media type", detail));
    }
    let too_large =
        || Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "Body too large", format!("The limit is {max_bytes} bytes."));
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(too_large());
    }
    let read = async {
        let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|_| Problem::invalid("The body is incomplete"))?;
            if bytes.len() + chunk.len() > max_bytes {
                return Err(too_large());
            }
            if !memory.try_grow(chunk.len()) {
                return Err(
                    AdminError::new(ErrorKind::Overloaded, "The node has no memory for the body; try again").into()
                );
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    };
    let late = |_| Problem::new(StatusCode::REQUEST_TIMEOUT, "Request timeout", "The body did not arrive in time.");
    timeout(BODY_TIMEOUT, read).await.map_err(late)?
}

/// Reserves the memory for running the handler and for parsing the body. The requests of public endpoints are small and
/// few.
fn reserve_for(call: &Call) -> ApiResult<()> {
    let (mut is_text, mut is_escaped) = (false, false);
    let values = call.body.iter().filter(|byte| {
        (is_text, is_escaped) = (is_text != (**byte == b'"' && !is_escaped), is_text && **byte == b'\\' && !is_escaped);
        !is_text && b"{,".contains(byte)
    });
    let bytes = REQUEST_BYTES + call.body.len() * BODY_FACTOR + values.count() * VALUE_BYTES;
    match &call.admin {
        Some(admin) => admin.reserve(bytes)?,
        None => call.memory.force_reserve(bytes),
    }
    Ok(())
}
