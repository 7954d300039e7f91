//! The credentials and steps of a login with SASL PLAIN (RFC 4616), SCRAM or OAUTHBEARER (RFC 7628).
//!
//! A [`Step`] has the client's messages and checks, and does no I/O. The blocking admin client and the HTTP gateway
//! therefore take the same steps as this crate's connections.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use engine_runtime::scram::ScramMechanism;
use wire::protocol::messages::sasl_handshake::SaslHandshakeRequest;

use super::scram::Login;

/// A supported SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// PLAIN (RFC 4616).
    Plain,
    /// SCRAM (RFC 5802 and RFC 7677).
    Scram(ScramMechanism),
    /// OAUTHBEARER (RFC 7628).
    OAuthBearer,
}

impl Mechanism {
    /// Parses a mechanism name. The match is case-sensitive.
    pub fn from_name(name: &str) -> Option<Mechanism> {
        let scram = [ScramMechanism::Sha256, ScramMechanism::Sha512].map(Mechanism::Scram);
        [Mechanism::Plain, Mechanism::OAuthBearer].into_iter().chain(scram).find(|mechanism| mechanism.name() == name)
    }

    /// Returns the mechanism's IANA name, such as `SCRAM-SHA-256`.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::Scram(ScramMechanism::Sha256) => "SCRAM-SHA-256",
            Mechanism::Scram(ScramMechanism::Sha512) => "SCRAM-SHA-512",
            Mechanism::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// The secret with which a client logs in.
pub enum Credentials {
    /// For PLAIN or SCRAM.
    Password(Password),
    /// For OAUTHBEARER: a function that returns the first message, with a current token. It may block.
    OAuth(Arc<dyn Fn() -> Result<Vec<u8>, String> + Send + Sync>),
}

/// A user with a password and a SASL mechanism.
pub struct Password {
    /// `None` selects PLAIN.
    pub scram: Option<ScramMechanism>,
    /// The name without the prefix `User:`, or the id of a delegation token.
    pub user: String,
    /// The password, or the token's HMAC. With SCRAM, it is never sent.
    pub password: String,
    /// True if `user` is the id of a delegation token (KIP-48).
    pub is_token: bool,
}

impl Password {
    /// Returns PLAIN, or one of the SCRAM mechanisms.
    pub fn mechanism(&self) -> Mechanism {
        self.scram.map_or(Mechanism::Plain, Mechanism::Scram)
    }
}

/// Returns the message of a login with OAUTHBEARER. Each of the `extensions` is `KEY=VALUE` and the byte 1.
pub fn oauth_message(token: &str, extensions: &str) -> Vec<u8> {
    format!("n,,\x01auth=Bearer {token}\x01{extensions}\x01").into()
}

/// One message of a login, and the check of the broker's reply to it.
pub struct Step {
    /// The client's message.
    pub message: Vec<u8>,
    expected: Reply,
}

/// The reply that a step expects, unless the broker responds with an error code.
enum Reply {
    Any,
    /// A reply that is not empty is the reason why the broker rejects an OAuth token.
    Empty,
    ScramChallenge {
        login: Login,
        password: String,
    },
    ScramSignature(Vec<u8>),
}

impl Step {
    /// Returns the first step of a login with PLAIN or SCRAM. `nonce` must be unpredictable.
    pub fn with_password(Password { scram, user, password, is_token }: &Password, nonce: &str) -> Step {
        let Some(mechanism) = scram else {
            return Step { message: format!("\0{user}\0{password}").into(), expected: Reply::Any };
        };
        let login = Login::new(*mechanism, user, *is_token, nonce);
        Step { message: login.first(), expected: Reply::ScramChallenge { login, password: password.clone() } }
    }

    /// Returns the only step of a login with OAUTHBEARER. `message` is from [`oauth_message`].
    pub fn with_oauth(message: Vec<u8>) -> Step {
        Step { message, expected: Reply::Empty }
    }

    /// Checks the broker's `reply` to this step. Returns the next step, or `None` if the login is complete. For a SCRAM
    /// challenge, this takes milliseconds of CPU time.
    ///
    /// # Errors
    /// If the broker rejects an OAuth token, or does not prove that it knows a SCRAM password.
    pub fn advance(self, reply: &[u8]) -> Result<Option<Step>> {
        match self.expected {
            Reply::Any => {}
            Reply::Empty => {
                let reason = String::from_utf8_lossy(reply);
                ensure!(reply.is_empty(), "the broker rejects the OAuth token ({reason:.200}); its log has the reason");
            }
            Reply::ScramChallenge { login, password } => {
                let (message, signature) =
                    login.last(reply, &password).context("the broker's SCRAM challenge is invalid")?;
                return Ok(Some(Step { message, expected: Reply::ScramSignature(signature) }));
            }
            Reply::ScramSignature(signature) => ensure!(reply == signature, "the broker's SCRAM signature is wrong"),
        }
        Ok(None)
    }

    /// Returns true if [`Step::advance`] hashes the password, which takes milliseconds.
    pub(crate) fn is_slow(&self) -> bool {
        matches!(self.expected, Reply::ScramChallenge { .. })
    }
}

impl Credentials {
    /// Returns the request that begins a login.
    pub fn handshake(&self) -> SaslHandshakeRequest<'static> {
        let mechanism = match self {
            Credentials::Password(password) => password.mechanism(),
            Credentials::OAuth(_) => Mechanism::OAuthBearer,
        };
        SaslHandshakeRequest { mechanism: mechanism.name().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_step(scram: Option<ScramMechanism>) -> Step {
        Step::with_password(&Password { scram, user: "user".into(), password: "pencil".into(), is_token: false }, "own")
    }

    #[test]
    fn plain_and_oauth_take_one_step() {
        let plain = first_step(None);
        assert_eq!(plain.message, b"\0user\0pencil");
        assert!(plain.advance(b"").unwrap().is_none());
        assert!(Step::with_oauth(Vec::new()).advance(b"").unwrap().is_none());
        assert!(Step::with_oauth(Vec::new()).advance(b"expired").is_err_and(|it| it.to_string().contains("(expired)")));
    }

    #[test]
    fn scram_ends_only_with_the_signature_of_the_broker() {
        let challenge = b"r=own1,s=c2FsdA==,i=4096";
        let last_step = || first_step(Some(ScramMechanism::Sha256)).advance(challenge).unwrap().unwrap();
        let (_, signature) =
            Login::new(ScramMechanism::Sha256, "user", false, "own").last(challenge, "pencil").unwrap();
        assert!(last_step().advance(&signature).unwrap().is_none());
        assert!(last_step().advance(b"").is_err() && last_step().advance(b"v=AAAA").is_err());
        assert!(first_step(Some(ScramMechanism::Sha256)).advance(b"").is_err());
    }
}
