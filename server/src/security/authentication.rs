//! From a new connection to a client that is known: TLS, then SASL, and SASL again before a session ends (KIP-368).
//!
//! The invariant: on a listener with SASL no request reaches a handler but while [`Authenticator::lets_pass`] says so, which is from
//! the end of an exchange until the end of its session or the beginning of the next exchange. A connection's user never changes, and
//! any failure ends the connection.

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

/// Does what comes before the first request. Gives the stream to read requests from, and on a listener with SASL what they have to pass;
/// `None` if the client is not served.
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
            // It has left, as probes of a port do.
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

/// The SASL of one connection.
///
/// New → Exchanging by SaslHandshake; Exchanging → Known by its last token; Known → Exchanging by SaslHandshake, if the session ends at
/// all; any → Failed.
pub struct Authenticator {
    state: State,
    /// That of the last exchange that has succeeded.
    session: Option<Session>,
    /// Until there is one.
    seat: Option<Seat>,
}

enum State {
    New {
        has_versions: bool,
    },
    /// After SaslHandshake 0 tokens come and go as frames of their own, without headers.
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
    /// When it was last begun anew.
    renewed: Option<Instant>,
}

/// What the client is told of its token: one of the server's and how long its session lasts, or why it has failed.
type Reply = Result<(Vec<u8>, Option<Duration>), String>;

impl Authenticator {
    /// Whether the client has never authenticated.
    pub fn is_new(&self) -> bool {
        self.session.is_none()
    }

    /// Whether the next frame is for [`Authenticator::raw_token`].
    pub fn wants_raw_token(&self) -> bool {
        matches!(self.state, State::Exchanging { is_raw: true, .. })
    }

    /// Takes a token that is a frame of its own.
    pub async fn raw_token(&mut self, broker: &Broker, client: &Client, token: &[u8]) -> Answer {
        let Ok((reply, _)) = self.step(broker, client, token).await else { return Answer::hang_up() };
        let frame = Bytes::from([&(reply.len() as u32).to_be_bytes()[..], &reply].concat());
        Answer { memory: frame.len(), chunks: vec![frame], ..Answer::nothing() }
    }

    /// Whether a handler may have that request now.
    pub fn lets_pass(&self, call: &Call, now: Instant) -> bool {
        let (State::Known, Some(Session { renewed, .. })) = (&self.state, &self.session) else { return false };
        let end = call.client.session_end.get();
        match call.api {
            // That handler refuses it, and the connection goes on.
            Api::SaslHandshake => {
                end.is_none() || renewed.is_some_and(|last| now.since(last) < limits::REAUTHENTICATION_PAUSE)
            }
            _ => end.is_none_or(|end| now < end),
        }
    }

    /// Answers a request that it does not let pass.
    ///
    /// # Errors
    /// If the client must not send this now.
    pub async fn answer(&mut self, broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
        let illegal = ErrorCode::IllegalSaslState.code();
        let answer = match (&mut self.state, call.api) {
            (State::Known | State::New { .. }, Api::SaslHandshake) => self.handshake(broker, call)?,
            (State::Known, _) => return Err(self.refuse(broker, call, "its session has ended")),
            (State::New { has_versions: has_versions @ false }, Api::ApiVersions) => {
                *has_versions = handlers::api_versions::is_understood(call);
                handlers::api_versions::api_versions(broker, call)?
            }
            (State::Exchanging { .. }, Api::SaslAuthenticate) => self.authenticate(broker, call).await?,
            (State::Exchanging { .. }, Api::SaslHandshake) => {
                self.refuse(broker, call, "it has sent a request instead of a token");
                call.answer(&SaslHandshakeResponse { error_code: illegal, ..Default::default() })?
            }
            (State::Exchanging { .. }, Api::ApiVersions) => {
                self.refuse(broker, call, "it has sent a request instead of a token");
                call.answer(&ApiVersionsResponse { error_code: illegal, ..Default::default() })?
            }
            (State::Failed, _) => return Err(HangUp::Unauthenticated("it has failed")),
            _ => return Err(self.refuse(broker, call, "it has sent a request before it has authenticated")),
        };
        call.count(&answer);
        Ok(Answer { close: matches!(self.state, State::Failed), ..answer })
    }

    fn refuse(&mut self, broker: &Broker, call: &Call, reason: &'static str) -> HangUp {
        // One that is doomed has its line.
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
                self.refuse(broker, call, "its mechanism is not enabled");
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
            unreachable!("a token is taken in an exchange")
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
        // Who was turned out of the lobby still counts as a connection.
        while io.now() < end && self.seat.as_ref().is_none_or(Seat::is_held) {
            io.sleep_until(end.min(io.now() + limits::LOBBY_INTERVAL)).await;
        }
        Err(failure.message)
    }

    /// Gives how long it lasts.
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
                return refused(message, "it has come again as another");
            }
            if mechanism != before.mechanism {
                return refused(
                    "Cannot change the SASL mechanism during re-authentication".to_owned(),
                    "it has come again by another mechanism",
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
    client.listener.sasl.as_ref().expect("only a listener with SASL has authenticators")
}

fn note_failure(broker: &Broker, client: &Client, mechanism: &str, user: Option<&str>, reason: &str) {
    broker.io().stats().connections.refused.authentication.add(1);
    let principal = user.map(principal_of);
    let who = Who { principal: principal.as_deref(), ..client.who() };
    broker.audit.note_failure(broker.io().wall_clock_ms(), &who, mechanism, reason);
}
