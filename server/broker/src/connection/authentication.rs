//! Client authentication: the TLS handshake, SASL, and SASL re-authentication before a session expires (KIP-368).
//!
//! Invariant: on a SASL listener, a request reaches a handler only if [`Authenticator::permits`] returns true. That
//! holds from the end of a successful exchange until the session expires or the next exchange begins. A connection's
//! user never changes, and any failure closes the connection.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use engine_client::sasl::Mechanism;
use engine_runtime::io::{Instant, Stream};
use rustls::ServerConnection;
use wire::protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::protocol::{ErrorCode, Str};

use crate::apis::Api;
use crate::broker::Broker;
use crate::client::Client;
use crate::connection::error_response::error_response;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::audit::Actor;
use crate::security::preauth::HandshakeSlot;
use crate::security::principal::{ANONYMOUS, principal_of};
use crate::security::sasl::{Exchange, Identity, Sasl, SaslContext, SaslFailure, SaslStep};
use crate::security::scope::CENTURY;
use crate::{handlers, limits};

/// Prepares a new connection for its first request, including the TLS handshake if the listener uses TLS. Returns the
/// stream and, on a SASL listener, the authenticator that must check each request. Returns `None` if the connection
/// must be closed.
pub async fn establish(
    broker: &Broker,
    client: &Client,
    mut stream: Stream,
) -> Option<(Stream, Option<Box<Authenticator>>)> {
    let (listener, mut user) = (&client.listener, None);
    let deadline = broker.io().now() + listener.handshake_timeout;
    let is_secured = listener.tls.is_some() || listener.sasl.is_some();
    let connections = || broker.max_connections() / broker.config.node.serving_cores();
    let slot = if is_secured {
        Some(broker.preauth.acquire(&stream, client.address, deadline, connections()).await?)
    } else {
        None
    };
    if let Some(tls) = &listener.tls {
        stream = stream.with_tls(ServerConnection::new(tls.config()).ok()?);
        let tls_user = match stream.handshake_with_budget(&broker.preauth.cpu_budget).await {
            Ok(()) => listener.user_of(&stream.peer_certificates(), broker.io().wall_clock_ms()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
            // The peer disconnected, as port probes do. This is not an authentication failure.
            Err(_) => return None,
        };
        user = tls_user.map_err(|reason| audit_failure(broker, client, "TLS", None, &reason)).ok()?;
    }
    if listener.sasl.is_some() {
        return Some((
            stream,
            Some(Box::new(Authenticator { state: State::New { has_versions: false }, session: None, slot })),
        ));
    }
    client.set_identity(Identity::for_user(user.as_deref().unwrap_or(ANONYMOUS)), broker.core.memory_budget());
    Some((stream, None))
}

/// The SASL state machine of one connection.
///
/// SaslHandshake moves `New` to `Exchanging`, and the last token of the exchange moves it to `Authenticated`. If the
/// session has an expiry, another SaslHandshake returns to `Exchanging`. Any state can move to `Failed`.
pub struct Authenticator {
    state: State,
    /// The SASL session from the connection's last successful authentication; `None` before the first.
    session: Option<Session>,
    /// The connection's permit to authenticate. A core allows only a limited number of connections to authenticate at
    /// once. Released, leaving `None`, when the first SASL exchange succeeds.
    slot: Option<HandshakeSlot>,
}

enum State {
    New {
        has_versions: bool,
    },
    /// A SASL exchange is in progress. `is_raw` is set after SaslHandshake v0, where tokens are sent as bare frames
    /// without Kafka headers.
    Exchanging {
        mechanism: Mechanism,
        exchange: Exchange,
        is_raw: bool,
    },
    Authenticated,
    Failed,
}

struct Session {
    mechanism: Mechanism,
    /// Time of the last re-authentication, if any.
    reauthenticated_at: Option<Instant>,
}

/// Result of processing a client's SASL token: the server's token and the session lifetime, or the failure.
type StepResult = Result<(Vec<u8>, Option<Duration>), SaslFailure>;

impl Authenticator {
    /// Returns true if the client has not yet authenticated on this connection.
    pub fn is_new(&self) -> bool {
        self.session.is_none()
    }

    /// Returns true if the next frame is a bare SASL token, to be passed to [`Authenticator::handle_raw_token`].
    pub fn expects_raw_token(&self) -> bool {
        matches!(self.state, State::Exchanging { is_raw: true, .. })
    }

    /// Handles a SASL token sent as a bare frame (SaslHandshake v0). On failure the response closes the connection.
    pub async fn handle_raw_token(&mut self, broker: &Broker, client: &Client, token: &[u8]) -> Response {
        let Ok((reply, _)) = self.step(broker, client, token).await else { return Response::close_connection() };
        let frame = Bytes::from([&(reply.len() as u32).to_be_bytes()[..], &reply].concat());
        Response { memory: frame.len(), chunks: [frame].into(), ..Response::empty() }
    }

    /// Returns true if the client has a valid SASL session and the request may go to its normal API handler. If false,
    /// the authenticator must handle the request, either as part of a SASL exchange or by rejecting it.
    pub fn permits(&self, context: &RequestContext, now: Instant) -> bool {
        let (State::Authenticated, Some(Session { reauthenticated_at, .. })) = (&self.state, &self.session) else {
            return false;
        };
        let end = context.client.session_end.get();
        match context.api {
            // The session never expires, or it is too soon to re-authenticate. The ordinary handler rejects the
            // handshake, and the connection stays open.
            Api::SaslHandshake => {
                end.is_none()
                    || reauthenticated_at.is_some_and(|last| now.since(last) < limits::MIN_REAUTHENTICATION_INTERVAL)
            }
            _ => end.is_none_or(|end| now < end),
        }
    }

    /// Handles a request from a client that is not authenticated or is re-authenticating, that is, when `permits`
    /// returned false. Normally this is a SaslHandshake or SaslAuthenticate.
    ///
    /// # Errors
    /// If the request is not allowed in the current SASL state.
    pub async fn reply(&mut self, broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
        let reply = match (&mut self.state, context.api) {
            (State::Authenticated | State::New { .. }, Api::SaslHandshake) => self.handshake(broker, context)?,
            (State::Authenticated, _) => return Err(self.reject(broker, context, "the SASL session has expired")),
            (State::New { has_versions: has_versions @ false }, Api::ApiVersions) => {
                *has_versions = handlers::api_versions::is_valid_request(context);
                handlers::api_versions::api_versions(broker, context).await?
            }
            (State::Exchanging { .. }, Api::SaslAuthenticate) => self.authenticate(broker, context).await?,
            (State::Exchanging { .. }, _) => {
                let error = self.reject(broker, context, "expected a SASL token but received another request");
                error_response(context, ErrorCode::IllegalSaslState).ok_or(error)?
            }
            (State::Failed, _) => {
                return Err(ConnectionError::Unauthenticated("authentication has already failed on this connection"));
            }
            _ => return Err(self.reject(broker, context, "the client sent a request before authenticating")),
        };
        context.record_response(&reply);
        Ok(Response { close: matches!(self.state, State::Failed), ..reply })
    }

    fn reject(&mut self, broker: &Broker, context: &RequestContext, reason: &'static str) -> ConnectionError {
        // An exchange in the `Failing` state has already been audited.
        if !matches!(
            std::mem::replace(&mut self.state, State::Failed),
            State::Exchanging { exchange: Exchange::Failing(_), .. }
        ) {
            audit_failure(broker, &context.client, "SASL", context.client.authenticated_user(), reason);
        }
        ConnectionError::Unauthenticated(reason)
    }

    fn handshake(&mut self, broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
        let request: SaslHandshakeRequest<'_> = context.decode()?;
        let enabled = || sasl(&context.client).mechanisms.iter().map(|(mechanism, _)| *mechanism);
        let error = match enabled().find(|mechanism| mechanism.name() == &*request.mechanism) {
            Some(mechanism) => {
                self.state = State::Exchanging {
                    mechanism,
                    exchange: Exchange::Started(mechanism),
                    is_raw: context.version == 0,
                };
                ErrorCode::None
            }
            None => {
                self.reject(broker, context, "the requested SASL mechanism is not enabled");
                ErrorCode::UnsupportedSaslMechanism
            }
        };
        let mechanisms = enabled().map(|mechanism| Str::Borrowed(mechanism.name())).collect();
        context.respond(&SaslHandshakeResponse { error_code: error.code(), mechanisms })
    }

    async fn authenticate(&mut self, broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
        let request: SaslAuthenticateRequest = context.decode()?;
        context.respond(&match self.step(broker, &context.client, &request.auth_bytes).await {
            Ok((token, lifetime)) => SaslAuthenticateResponse {
                error_code: ErrorCode::None.code(),
                error_message: None,
                auth_bytes: token.into(),
                session_lifetime_ms: lifetime.map_or(0, |time| time.as_millis() as i64),
            },
            // Clients stop after an error code, but connect again after a closed connection.
            Err(failure) if failure.is_temporary => return Err(ConnectionError::Unauthenticated(failure.reason)),
            Err(SaslFailure { message, .. }) => SaslAuthenticateResponse {
                error_code: ErrorCode::SaslAuthenticationFailed.code(),
                error_message: Some(message.into()),
                ..Default::default()
            },
        })
    }

    async fn step(&mut self, broker: &Broker, client: &Client, token: &[u8]) -> StepResult {
        let State::Exchanging { mechanism, exchange, is_raw } = std::mem::replace(&mut self.state, State::Failed)
        else {
            unreachable!("a SASL token was processed while no SASL exchange was in progress")
        };
        let (io, was_failing) = (broker.io(), matches!(exchange, Exchange::Failing(_)));
        let (step, exchange) = {
            let (image, token_key) = (broker.image(), broker.config.security.token_key.as_ref());
            exchange.step(
                token,
                sasl(client),
                &SaslContext { image: &image, token_key, now_ms: io.wall_clock_ms(), random: &|| io.random_u64() },
            )
        };
        if let Some(exchange) = exchange {
            self.state = State::Exchanging { mechanism, exchange, is_raw };
        }
        let audit = |failure: &SaslFailure| {
            audit_failure(broker, client, mechanism.name(), failure.user.as_deref(), failure.reason)
        };
        let failure = match step {
            SaslStep::Challenge(challenge) => return Ok((challenge, None)),
            SaslStep::ErrorChallenge(failure) => {
                audit(&failure);
                return Ok((failure.message.into(), None));
            }
            SaslStep::Done(last, identity) => match self.begin_session(broker, client, mechanism, identity) {
                Ok(lifetime) => return Ok((last, lifetime)),
                Err(failure) => failure,
            },
            SaslStep::Failed(failure) => failure,
        };
        if !was_failing {
            audit(&failure);
        }
        if planted!(IdentityOutlivesFailure) && self.session.is_some() {
            self.state = State::Authenticated;
        }
        let end = io.now() + sasl(client).failure_delay;
        // End the delay early if the handshake slot is revoked, because an evicted connection still counts against the
        // connection limit.
        while io.now() < end && self.slot.as_ref().is_none_or(HandshakeSlot::is_held) {
            io.sleep_until(end.min(io.now() + limits::PREAUTH_CHECK_INTERVAL)).await;
        }
        Err(failure)
    }

    /// Starts a session for `identity` and returns its lifetime (`None` if unlimited). Fails if a re-authentication
    /// changes the user or the mechanism.
    fn begin_session(
        &mut self,
        broker: &Broker,
        client: &Client,
        mechanism: Mechanism,
        identity: Identity,
    ) -> Result<Option<Duration>, SaslFailure> {
        if let Some(before) = &self.session {
            let rejected = |message: String, reason| {
                Err(SaslFailure { user: Some(client.user().to_owned()), ..SaslFailure::new(message, reason) })
            };
            if identity.user != client.user() {
                let message = format!(
                    "Cannot change principals during re-authentication from User.{}: User.{}",
                    client.user(),
                    identity.user
                );
                return rejected(message, "the client re-authenticated as a different user");
            }
            if mechanism != before.mechanism {
                return rejected(
                    "Cannot change the SASL mechanism during re-authentication".to_owned(),
                    "the client re-authenticated with a different SASL mechanism",
                );
            }
        }
        let (now, now_ms) = (broker.io().now(), broker.io().wall_clock_ms());
        let remaining =
            identity.expiry_ms.map(|ms| Duration::from_millis(ms.saturating_sub(now_ms).max(1) as u64).min(CENTURY));
        let max_lifetime = sasl(client)
            .mechanisms
            .iter()
            .find(|(enabled, _)| *enabled == mechanism)
            .and_then(|(_, max_lifetime)| *max_lifetime);
        let lifetime = remaining.into_iter().chain(max_lifetime).min();
        self.session = Some(Session { mechanism, reauthenticated_at: self.session.as_ref().map(|_| now) });
        (self.state, self.slot) = (State::Authenticated, None);
        client.session_end.set(lifetime.map(|time| now + time));
        client.set_identity(identity, broker.core.memory_budget());
        Ok(lifetime)
    }
}

fn sasl(client: &Client) -> &Sasl {
    client.listener.sasl.as_ref().expect("authenticators exist only on SASL listeners")
}

fn audit_failure(broker: &Broker, client: &Client, mechanism: &str, user: Option<&str>, reason: &str) {
    broker.io().stats().connections.rejected.authentication.add(1);
    let principal = user.map(principal_of);
    let actor = Actor { principal: principal.as_deref(), ..client.audit_actor() };
    broker.audit.record_auth_failure(broker.io().wall_clock_ms(), &actor, mechanism, reason);
}
