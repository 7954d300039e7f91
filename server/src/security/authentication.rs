//! Client authentication: the TLS handshake, SASL, and SASL re-authentication before a session expires (KIP-368).
//!
//! Invariant: on a SASL listener, a request reaches a handler only if [`Authenticator::permits`] returns true. That
//! holds from the end of a successful exchange until the session expires or the next exchange begins. A connection's
//! user never changes, and any failure closes the connection.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use engine::io::{Instant, Stream};
use engine::protocol::messages::api_versions::ApiVersionsResponse;
use engine::protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use engine::protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use engine::protocol::{ErrorCode, Str};
use rustls::ServerConnection;

use crate::apis::Api;
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::client::Client;
use crate::security::audit::Who;
use crate::security::lobby::Seat;
use crate::security::principal::{ANONYMOUS, principal_of};
use crate::security::sasl::{Exchange, Failure, Identity, Mechanism, Sasl, Step, World};
use crate::security::scope::CENTURY;
use crate::{handlers, limits};

/// Prepares a new connection for its first request, including the TLS handshake if the listener uses TLS. Returns the
/// stream and, on a SASL listener, the authenticator that must check each request. Returns `None` if the connection
/// must be closed.
pub async fn begin(
    broker: &Broker,
    client: &Client,
    mut stream: Stream,
) -> Option<(Stream, Option<Box<Authenticator>>)> {
    let (listener, mut user) = (&client.listener, None);
    let deadline = broker.io().now() + listener.patience;
    let is_secured = listener.tls.is_some() || listener.sasl.is_some();
    let connections = || broker.max_connections() / broker.config.node.serving_cores();
    let seat = if is_secured {
        Some(broker.lobby.enter(&stream, client.address, deadline, connections()).await?)
    } else {
        None
    };
    if let Some(tls) = &listener.tls {
        stream = stream.with_tls(ServerConnection::new(tls.config()).ok()?);
        let known = match stream.handshake_by(&broker.lobby.ration).await {
            Ok(()) => listener.user_of(&stream.peer_certificates(), broker.io().wall_clock_ms()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
            // The peer disconnected, as port probes do. This is not an authentication failure.
            Err(_) => return None,
        };
        user = known.map_err(|reason| note_failure(broker, client, "TLS", None, &reason)).ok()?;
    }
    if listener.sasl.is_some() {
        return Some((
            stream,
            Some(Box::new(Authenticator { state: State::New { has_versions: false }, session: None, seat })),
        ));
    }
    client.know(Identity::of(user.as_deref().unwrap_or(ANONYMOUS)));
    Some((stream, None))
}

/// The SASL state machine of one connection.
///
/// SaslHandshake moves `New` to `Exchanging`, and the last token of the exchange moves it to `Authenticated`. If the
/// session has an expiry, another SaslHandshake returns to `Exchanging`. Any state can move to `Failed`.
pub struct Authenticator {
    state: State,
    /// The session created by the last successful exchange.
    session: Option<Session>,
    /// The connection's handshake slot, held until the first exchange succeeds.
    seat: Option<Seat>,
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
    Known,
    Failed,
}

struct Session {
    mechanism: Mechanism,
    /// Time of the last re-authentication, if any.
    renewed: Option<Instant>,
}

/// Result of processing a client's SASL token: the server's token and the session lifetime, or the error message for
/// the client.
type Reply = Result<(Vec<u8>, Option<Duration>), String>;

impl Authenticator {
    /// Returns true if the client has not yet authenticated on this connection.
    pub fn is_new(&self) -> bool {
        self.session.is_none()
    }

    /// Returns true if the next frame is a bare SASL token, to be passed to [`Authenticator::handle_raw_token`].
    pub fn wants_raw_token(&self) -> bool {
        matches!(self.state, State::Exchanging { is_raw: true, .. })
    }

    /// Handles a SASL token sent as a bare frame (SaslHandshake v0). On failure the response closes the connection.
    pub async fn raw_token(&mut self, broker: &Broker, client: &Client, token: &[u8]) -> Answer {
        let Ok((reply, _)) = self.step(broker, client, token).await else { return Answer::hang_up() };
        let frame = Bytes::from([&(reply.len() as u32).to_be_bytes()[..], &reply].concat());
        Answer { memory: frame.len(), chunks: vec![frame], ..Answer::nothing() }
    }

    /// Returns true if the request may be passed to its handler, false if the authenticator must handle it.
    pub fn lets_pass(&self, call: &Call, now: Instant) -> bool {
        let (State::Known, Some(Session { renewed, .. })) = (&self.state, &self.session) else { return false };
        let end = call.client.session_end.get();
        match call.api {
            // The session never expires, or it is too soon to re-authenticate. The ordinary handler rejects the
            // handshake, and the connection stays open.
            Api::SaslHandshake => {
                end.is_none() || renewed.is_some_and(|last| now.since(last) < limits::REAUTHENTICATION_PAUSE)
            }
            _ => end.is_none_or(|end| now < end),
        }
    }

    /// Handles a request for which `permits` returned false, normally a step of the SASL exchange.
    ///
    /// # Errors
    /// If the request is not allowed in the current SASL state.
    pub async fn answer(&mut self, broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
        let illegal = ErrorCode::IllegalSaslState.code();
        let answer = match (&mut self.state, call.api) {
            (State::Known | State::New { .. }, Api::SaslHandshake) => self.handshake(broker, call)?,
            (State::Known, _) => return Err(self.refuse(broker, call, "the SASL session has expired")),
            (State::New { has_versions: has_versions @ false }, Api::ApiVersions) => {
                *has_versions = handlers::api_versions::is_understood(call);
                handlers::api_versions::api_versions(broker, call)?
            }
            (State::Exchanging { .. }, Api::SaslAuthenticate) => self.authenticate(broker, call).await?,
            (State::Exchanging { .. }, Api::SaslHandshake) => {
                self.refuse(broker, call, "expected a SASL token but received another request");
                call.answer(&SaslHandshakeResponse { error_code: illegal, ..Default::default() })?
            }
            (State::Exchanging { .. }, Api::ApiVersions) => {
                self.refuse(broker, call, "expected a SASL token but received another request");
                call.answer(&ApiVersionsResponse { error_code: illegal, ..Default::default() })?
            }
            (State::Failed, _) => return Err(HangUp::Unauthenticated("authentication has already failed on this connection")),
            _ => return Err(self.refuse(broker, call, "the client sent a request before authenticating")),
        };
        call.count(&answer);
        Ok(Answer { close: matches!(self.state, State::Failed), ..answer })
    }

    fn refuse(&mut self, broker: &Broker, call: &Call, reason: &'static str) -> HangUp {
        // An exchange in the `Failing` state has already been audited.
        if !matches!(
            std::mem::replace(&mut self.state, State::Failed),
            State::Exchanging { exchange: Exchange::Doomed(_), .. }
        ) {
            note_failure(broker, &call.client, "SASL", call.client.known_user(), reason);
        }
        HangUp::Unauthenticated(reason)
    }

    fn handshake(&mut self, broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
        let request: SaslHandshakeRequest<'_> = call.decode()?;
        let enabled = || sasl(&call.client).mechanisms.iter().map(|(mechanism, _)| *mechanism);
        let error = match enabled().find(|mechanism| mechanism.name() == &*request.mechanism) {
            Some(mechanism) => {
                self.state =
                    State::Exchanging { mechanism, exchange: Exchange::Begun(mechanism), is_raw: call.version == 0 };
                ErrorCode::None
            }
            None => {
                self.refuse(broker, call, "the requested SASL mechanism is not enabled");
                ErrorCode::UnsupportedSaslMechanism
            }
        };
        let mechanisms = enabled().map(|mechanism| Str::Borrowed(mechanism.name())).collect();
        call.answer(&SaslHandshakeResponse { error_code: error.code(), mechanisms })
    }

    async fn authenticate(&mut self, broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
        let request: SaslAuthenticateRequest = call.decode()?;
        call.answer(&match self.step(broker, &call.client, &request.auth_bytes).await {
            Ok((token, lifetime)) => SaslAuthenticateResponse {
                error_code: ErrorCode::None.code(),
                error_message: None,
                auth_bytes: token.into(),
                session_lifetime_ms: lifetime.map_or(0, |time| time.as_millis() as i64),
            },
            Err(message) => SaslAuthenticateResponse {
                error_code: ErrorCode::SaslAuthenticationFailed.code(),
                error_message: Some(message.into()),
                ..Default::default()
            },
        })
    }

    async fn step(&mut self, broker: &Broker, client: &Client, token: &[u8]) -> Reply {
        let State::Exchanging { mechanism, exchange, is_raw } = std::mem::replace(&mut self.state, State::Failed)
        else {
            unreachable!("SASL tokens are only processed during an exchange")
        };
        let (io, was_doomed) = (broker.io(), matches!(exchange, Exchange::Doomed(_)));
        let (step, exchange) = {
            let (image, token_key) = (broker.image(), broker.config.security.token_key.as_ref());
            exchange.step(
                token,
                sasl(client),
                &World { image: &image, token_key, now_ms: io.wall_clock_ms(), random: &|| io.random_u64() },
            )
        };
        if let Some(exchange) = exchange {
            self.state = State::Exchanging { mechanism, exchange, is_raw };
        }
        let note =
            |failure: &Failure| note_failure(broker, client, mechanism.name(), failure.user.as_deref(), failure.reason);
        let failure = match step {
            Step::Challenge(challenge) => return Ok((challenge, None)),
            Step::Doomed(failure) => {
                note(&failure);
                return Ok((failure.message.into(), None));
            }
            Step::Done(last, identity) => match self.begin_session(broker, client, mechanism, identity) {
                Ok(lifetime) => return Ok((last, lifetime)),
                Err(failure) => failure,
            },
            Step::Failed(failure) => failure,
        };
        if !was_doomed {
            note(&failure);
        }
        if planted!(IdentityOutlivesFailure) && self.session.is_some() {
            self.state = State::Known;
        }
        let end = io.now() + sasl(client).failure_delay;
        // End the delay early if the handshake slot is revoked, because an evicted connection still counts against the
        // connection limit.
        while io.now() < end && self.seat.as_ref().is_none_or(Seat::is_held) {
            io.sleep_until(end.min(io.now() + limits::LOBBY_INTERVAL)).await;
        }
        Err(failure.message)
    }

    /// Starts a session for `identity` and returns its lifetime (`None` if unlimited). Fails if a re-authentication
    /// changes the user or the mechanism.
    fn begin_session(
        &mut self,
        broker: &Broker,
        client: &Client,
        mechanism: Mechanism,
        identity: Identity,
    ) -> Result<Option<Duration>, Failure> {
        if let Some(before) = &self.session {
            let refused = |message: String, reason| {
                Err(Failure { user: Some(client.user().to_owned()), ..Failure::new(message, reason) })
            };
            if identity.user != client.user() {
                let message = format!(
                    "Cannot change principals during re-authentication from User.{}: User.{}",
                    client.user(),
                    identity.user
                );
                return refused(message, "the client re-authenticated as a different user");
            }
            if mechanism != before.mechanism {
                return refused(
                    "Cannot change the SASL mechanism during re-authentication".to_owned(),
                    "the client re-authenticated with a different SASL mechanism",
                );
            }
        }
        let (now, now_ms) = (broker.io().now(), broker.io().wall_clock_ms());
        let left =
            identity.expiry_ms.map(|ms| Duration::from_millis(ms.saturating_sub(now_ms).max(1) as u64).min(CENTURY));
        let longest =
            sasl(client).mechanisms.iter().find(|(enabled, _)| *enabled == mechanism).and_then(|(_, longest)| *longest);
        let lifetime = left.into_iter().chain(longest).min();
        self.session = Some(Session { mechanism, renewed: self.session.as_ref().map(|_| now) });
        (self.state, self.seat) = (State::Known, None);
        client.session_end.set(lifetime.map(|time| now + time));
        client.know(identity);
        Ok(lifetime)
    }
}

fn sasl(client: &Client) -> &Sasl {
    client.listener.sasl.as_ref().expect("authenticators exist only on SASL listeners")
}

fn note_failure(broker: &Broker, client: &Client, mechanism: &str, user: Option<&str>, reason: &str) {
    broker.io().stats().connections.refused.authentication.add(1);
    let principal = user.map(principal_of);
    let who = Who { principal: principal.as_deref(), ..client.who() };
    broker.audit.note_failure(broker.io().wall_clock_ms(), &who, mechanism, reason);
}
