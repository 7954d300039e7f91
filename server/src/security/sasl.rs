//! SASL (RFC 4422): the mechanisms of a listener, and one client's exchange by one of them.
//!
//! An exchange is given tokens and the [`World`], and decides. The invariant: only [`Step::Done`] names a user who has proved to be that,
//! and nothing that is told of a failure, to the client or the audit, holds a secret. It knows no requests.

pub mod jwks;
pub mod oauth;
pub mod plain;
pub mod scram;

use std::time::Duration;

use engine::metadata::image::MetadataImage;
use engine::metadata::scram::ScramMechanism;

use super::scope::Scope;
use super::tokens::TokenKey;

/// A mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// RFC 4616.
    Plain,
    /// RFC 5802 and 7677.
    Scram(ScramMechanism),
    /// RFC 7628.
    OAuthBearer,
}

impl Mechanism {
    /// That of a name; its case counts.
    pub fn named(name: &str) -> Option<Mechanism> {
        let scram = [ScramMechanism::Sha256, ScramMechanism::Sha512].map(Mechanism::Scram);
        [Mechanism::Plain, Mechanism::OAuthBearer].into_iter().chain(scram).find(|mechanism| mechanism.name() == name)
    }

    /// IANA's name.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::Scram(ScramMechanism::Sha256) => "SCRAM-SHA-256",
            Mechanism::Scram(ScramMechanism::Sha512) => "SCRAM-SHA-512",
            Mechanism::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// The SASL of one listener.
pub struct Sasl {
    /// Those that are enabled, each with the longest time that its sessions last, if there is one.
    pub mechanisms: Vec<(Mechanism, Option<Duration>)>,
    /// The largest request of who has not authenticated, in bytes.
    pub request_bytes: usize,
    /// How long a failure waits until it is told.
    pub failure_delay: Duration,
    /// What checks tokens of OAUTHBEARER; without it all are refused.
    pub validator: Option<oauth::Validator>,
    users: plain::Users,
}

impl Sasl {
    /// That of a listener.
    ///
    /// # Errors
    /// What is wrong with its configs, and the remedy.
    pub fn new(scope: &Scope<'_>) -> Result<Sasl, String> {
        let mut mechanisms = Vec::new();
        for name in scope.list("sasl.enabled.mechanisms") {
            let longest = Some(scope.with(name).duration("connections.max.reauth.ms")).filter(|time| !time.is_zero());
            match Mechanism::named(name) {
                Some(mechanism) => mechanisms.push((mechanism, longest)),
                None => tracing::warn!("{name} stands in sasl.enabled.mechanisms, and is not served"),
            }
        }
        if mechanisms.is_empty() {
            return Err(
                "sasl.enabled.mechanisms has none of PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER".to_owned()
            );
        }
        let scope_of =
            |wanted: Mechanism| mechanisms.iter().any(|(it, _)| *it == wanted).then(|| scope.with(wanted.name()));
        Ok(Sasl {
            request_bytes: scope.number("sasl.server.max.receive.size") as usize,
            failure_delay: scope.duration("connection.failed.authentication.delay.ms"),
            validator: scope_of(Mechanism::OAuthBearer).map_or(Ok(None), |scope| oauth::Validator::new(&scope))?,
            users: scope_of(Mechanism::Plain).map_or(Ok(Default::default()), |scope| plain::Users::new(&scope))?,
            mechanisms,
        })
    }

    /// Whether one of its mechanisms is SCRAM.
    pub fn has_scram(&self) -> bool {
        self.mechanisms.iter().any(|(mechanism, _)| matches!(mechanism, Mechanism::Scram(_)))
    }
}

/// What an exchange is judged by, as it is now.
pub struct World<'a> {
    /// It has the credentials.
    pub image: &'a MetadataImage,
    /// `None` if there are no delegation tokens.
    pub token_key: Option<&'a TokenKey>,
    /// Milliseconds since 1970.
    pub now_ms: i64,
    /// Bits that nobody can foretell.
    pub random: &'a dyn Fn() -> u64,
}

/// Who a client has proved to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The name, without `User:`.
    pub user: String,
    /// Whether the proof was a delegation token.
    pub is_by_token: bool,
    /// When the proof ends, in milliseconds since 1970, if ever.
    pub expiry_ms: Option<i64>,
}

impl Identity {
    /// One that does not end.
    pub fn of(user: &str) -> Identity {
        Identity { user: user.to_owned(), is_by_token: false, expiry_ms: None }
    }
}

/// Why an exchange has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// For the client, in Kafka's words.
    pub message: String,
    /// For the audit, which may know more.
    pub reason: &'static str,
    /// Who it was tried for, if there is such a user. Another name may be a password in the wrong field.
    pub user: Option<String>,
}

impl Failure {
    /// Of nobody known.
    pub fn new(message: impl Into<String>, reason: &'static str) -> Failure {
        Failure { message: message.into(), reason, user: None }
    }

    /// With what Kafka says where it has nothing else to say.
    fn invalid(mechanism: Mechanism, reason: &'static str) -> Failure {
        let name = mechanism.name();
        Failure::new(
            format!(
                "Authentication failed during authentication due to invalid credentials with SASL mechanism {name}"
            ),
            reason,
        )
    }

    fn foreign_authorization_id() -> Failure {
        let message = "Authentication failed: Client requested an authorization id that is different from username";
        Failure::new(message, "it asks to act as another")
    }
}

/// What follows from a client's token.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The client is sent this, and answers.
    Challenge(Vec<u8>),
    /// The client is sent this, and is known.
    Done(Vec<u8>, Identity),
    /// The client is sent the message as a challenge, and has failed whatever it answers (RFC 7628, 3.2.3).
    Doomed(Failure),
    /// The client has failed.
    Failed(Failure),
}

/// An exchange under way.
pub enum Exchange {
    /// Nothing has come yet.
    Begun(Mechanism),
    /// SCRAM's final message is due.
    Challenged(Box<scram::Challenge>),
    /// After [`Step::Doomed`].
    Doomed(Failure),
}

impl Exchange {
    /// Takes the client's next token. Gives the exchange back if it goes on.
    pub fn step(self, token: &[u8], sasl: &Sasl, world: &World<'_>) -> (Step, Option<Exchange>) {
        let step = match self {
            Exchange::Begun(Mechanism::Plain) => {
                sasl.users.judge(token).map(|identity| Step::Done(Vec::new(), identity))
            }
            Exchange::Begun(Mechanism::OAuthBearer) => oauth::judge(token, sasl.validator.as_ref(), world.now_ms),
            Exchange::Begun(Mechanism::Scram(mechanism)) => match scram::Challenge::new(mechanism, token, world) {
                Ok(challenge) => {
                    return (Step::Challenge(challenge.message()), Some(Exchange::Challenged(challenge.into())));
                }
                Err(failure) => Err(failure),
            },
            Exchange::Challenged(challenge) => {
                challenge.judge(token, world).map(|(message, who)| Step::Done(message, who))
            }
            Exchange::Doomed(failure) => Err(failure),
        };
        match step.unwrap_or_else(Step::Failed) {
            Step::Doomed(failure) => (Step::Doomed(failure.clone()), Some(Exchange::Doomed(failure))),
            step => (step, None),
        }
    }
}

/// Whether two secrets of one length are the same, in a time that does not tell where they differ.
pub fn are_same(one: &[u8], other: &[u8]) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(one, other).is_ok()
}

/// A name as GS2 has it (RFC 5801, 4): ASCII, with `=2C` for a comma and `=3D` for an equals sign.
fn unescaped(name: &str) -> Option<String> {
    let are_escapes = name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    let is_name = !name.is_empty() && name.is_ascii() && !name.contains('\0') && are_escapes;
    is_name.then(|| name.replace("=2C", ",").replace("=3D", "="))
}

/// The authorization id of a GS2 header without channel binding, if any, and what follows the header.
fn gs2(message: &str) -> Option<(Option<String>, &str)> {
    match message.strip_prefix("n,")?.split_once(',')? {
        ("", rest) => Some((None, rest)),
        (id, rest) => Some((Some(unescaped(id.strip_prefix("a=")?)?), rest)),
    }
}
