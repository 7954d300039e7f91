//! SASL (RFC 4422): a listener's mechanisms, and the server side of an authentication exchange.
//!
//! An exchange is a state machine that takes client tokens and a [`SaslContext`]; it knows nothing of Kafka requests.
//! Invariants: only [`SaslStep::Done`] yields an authenticated user, and failure messages for the client or the audit
//! log never contain secrets.

pub mod groups_claim;
mod jwk;
pub mod jwks;
pub mod oauth;
pub mod plain;
pub mod scram;

use std::time::Duration;

use engine_client::sasl::Mechanism;
use engine_metadata::acls::UserGroups;
use engine_metadata::image::MetadataImage;

use super::jaas::{self, JaasSources};
use super::scope::Scope;
use super::tokens::TokenKey;

/// The SASL settings of one listener.
pub struct Sasl {
    /// The enabled mechanisms, each with its maximum session lifetime (`connections.max.reauth.ms`), if any.
    pub mechanisms: Vec<(Mechanism, Option<Duration>)>,
    /// Maximum request size before authentication, in bytes (`sasl.server.max.receive.size`).
    pub max_request_bytes: usize,
    /// Delay before a failed authentication is reported to the client.
    pub failure_delay: Duration,
    /// The validator for OAUTHBEARER tokens. If `None`, all tokens are rejected.
    pub validator: Option<oauth::Validator>,
    users: plain::Users,
}

impl Sasl {
    /// Reads the SASL settings from a listener's configs and JAAS configuration. Does blocking file I/O.
    ///
    /// # Errors
    /// A message that describes the invalid config and how to fix it.
    pub fn new(scope: &Scope<'_>, sources: JaasSources<'_>) -> Result<Sasl, String> {
        let mut mechanisms = Vec::new();
        for name in scope.list("sasl.enabled.mechanisms") {
            let max_lifetime =
                Some(scope.for_mechanism(name).duration("connections.max.reauth.ms")).filter(|time| !time.is_zero());
            match Mechanism::from_name(name) {
                Some(mechanism) => mechanisms.push((mechanism, max_lifetime)),
                None => tracing::warn!("ignoring the unsupported mechanism {name} in sasl.enabled.mechanisms"),
            }
        }
        if mechanisms.is_empty() {
            return Err("sasl.enabled.mechanisms must include at least one of PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 \
                 and OAUTHBEARER"
                .to_owned());
        }
        let (mut validator, mut users) = (None, plain::Users::default());
        for (mechanism, _) in &mechanisms {
            let scope = scope.for_mechanism(mechanism.name());
            let options = |class| sources.options(&scope, class);
            match mechanism {
                Mechanism::Plain => users = plain::Users::new(options(jaas::PLAIN_MODULE)?)?,
                // The credentials are in the cluster metadata, but an unknown login module is still an error.
                Mechanism::Scram(_) => drop(options(jaas::SCRAM_MODULE)?),
                Mechanism::OAuthBearer => {
                    validator = oauth::Validator::new(&scope, options(jaas::OAUTH_MODULE)?.unwrap_or_default())?
                }
            }
        }
        Ok(Sasl {
            max_request_bytes: scope.number("sasl.server.max.receive.size") as usize,
            failure_delay: scope.duration("connection.failed.authentication.delay.ms"),
            validator,
            users,
            mechanisms,
        })
    }

    /// Returns true if a SCRAM mechanism is enabled.
    pub fn has_scram(&self) -> bool {
        self.mechanisms.iter().any(|(mechanism, _)| matches!(mechanism, Mechanism::Scram(_)))
    }
}

/// The current broker state that one step of a SASL exchange depends on.
pub struct SaslContext<'a> {
    /// The metadata image, which holds the SCRAM credentials and delegation tokens.
    pub image: &'a MetadataImage,
    /// The key that signs delegation tokens; `None` if they are disabled.
    pub token_key: Option<&'a TokenKey>,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// A source of unpredictable random numbers.
    pub random: &'a dyn Fn() -> u64,
}

/// The identity of an authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user name, without the `User:` prefix.
    pub user: String,
    /// The groups in the user's OAuth token, if the listener reads them.
    pub groups: UserGroups,
    /// Whether the client authenticated with a delegation token.
    pub is_token_authenticated: bool,
    /// When the credential expires, in milliseconds since the Unix epoch; `None` if it never does.
    pub expiry_ms: Option<i64>,
}

impl Identity {
    /// Creates an identity for `user` that has no groups and never expires.
    pub fn for_user(user: &str) -> Identity {
        Identity {
            user: user.to_owned(),
            groups: UserGroups::default(),
            is_token_authenticated: false,
            expiry_ms: None,
        }
    }
}

/// The reason a SASL exchange failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SaslFailure {
    /// The error message for the client, worded as in Kafka.
    pub message: String,
    /// The reason for the audit log, which may be more specific than `message`.
    pub reason: &'static str,
    /// The attempted user name, but only if that user exists. An unknown name may be a password typed into the wrong
    /// field.
    pub user: Option<String>,
    /// True if the broker cannot check the credentials now. The client must not be told that they are wrong, because
    /// it would not try again.
    pub is_temporary: bool,
}

impl SaslFailure {
    /// Creates a failure that is not attributed to a user.
    pub fn new(message: impl Into<String>, reason: &'static str) -> SaslFailure {
        SaslFailure { message: message.into(), reason, user: None, is_temporary: false }
    }

    /// Creates a failure with Kafka's generic "invalid credentials" message.
    fn invalid(mechanism: Mechanism, reason: &'static str) -> SaslFailure {
        let name = mechanism.name();
        SaslFailure::new(
            format!(
                "Authentication failed during authentication due to invalid credentials with SASL mechanism {name}"
            ),
            reason,
        )
    }

    fn foreign_authorization_id() -> SaslFailure {
        let message = "Authentication failed: Client requested an authorization id that is different from username";
        SaslFailure::new(message, "the authorization id differs from the user name")
    }
}

/// The result of processing one client token.
#[derive(Debug, PartialEq, Eq)]
pub enum SaslStep {
    /// Send this challenge and wait for the client's next token.
    Challenge(Vec<u8>),
    /// Send this final token. The client is authenticated.
    Done(Vec<u8>, Identity),
    /// Send the failure message as a challenge. The exchange then fails whatever the client replies (RFC 7628, section
    /// 3.2.3).
    ErrorChallenge(SaslFailure),
    /// Authentication has failed.
    Failed(SaslFailure),
}

/// The state of a SASL exchange in progress.
pub enum Exchange {
    /// Waiting for the client's first token.
    Started(Mechanism),
    /// Waiting for the SCRAM client-final message.
    Challenged(Box<scram::Challenge>),
    /// Waiting for the client to acknowledge a [`SaslStep::ErrorChallenge`].
    Failing(SaslFailure),
}

impl Exchange {
    /// Processes the client's next token. Also returns the next state if the exchange continues.
    pub fn step(self, token: &[u8], sasl: &Sasl, context: &SaslContext<'_>) -> (SaslStep, Option<Exchange>) {
        let step = match self {
            Exchange::Started(Mechanism::Plain) => {
                sasl.users.authenticate(token).map(|identity| SaslStep::Done(Vec::new(), identity))
            }
            Exchange::Started(Mechanism::OAuthBearer) => oauth::authenticate(token, sasl.validator.as_ref(), context),
            Exchange::Started(Mechanism::Scram(mechanism)) => match scram::Challenge::new(mechanism, token, context) {
                Ok(challenge) => {
                    return (SaslStep::Challenge(challenge.message()), Some(Exchange::Challenged(challenge.into())));
                }
                Err(failure) => Err(failure),
            },
            Exchange::Challenged(challenge) => {
                challenge.verify(token, context).map(|(message, identity)| SaslStep::Done(message, identity))
            }
            Exchange::Failing(failure) => Err(failure),
        };
        match step.unwrap_or_else(SaslStep::Failed) {
            SaslStep::ErrorChallenge(failure) => {
                (SaslStep::ErrorChallenge(failure.clone()), Some(Exchange::Failing(failure)))
            }
            step => (step, None),
        }
    }
}

/// Compares two secrets of equal length in constant time.
pub fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(one, other).is_ok()
}

/// Decodes a GS2 name (RFC 5801, section 4), in which `=2C` is a comma and `=3D` an equals sign. Returns `None` if it
/// is malformed or not ASCII.
fn unescaped(name: &str) -> Option<String> {
    let are_escapes = name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    let is_name = !name.is_empty() && name.is_ascii() && !name.contains('\0') && are_escapes;
    is_name.then(|| name.replace("=2C", ",").replace("=3D", "="))
}

/// Parses the GS2 header that starts a client's first SCRAM or OAUTHBEARER message, such as `n,a=alice,`. Returns the
/// authorization id, if any, and the rest of the message. Returns `None` if the header is malformed or indicates
/// channel binding.
fn parse_gs2_header(message: &str) -> Option<(Option<String>, &str)> {
    match message.strip_prefix("n,")?.split_once(',')? {
        ("", rest) => Some((None, rest)),
        (id, rest) => Some((Some(unescaped(id.strip_prefix("a=")?)?), rest)),
    }
}
