//! SASL/PLAIN (RFC 4616), with users defined in the listener's JAAS configuration.

use std::collections::BTreeMap;

use engine_metadata::scram::ScramMechanism::Sha256;

use super::{Identity, SaslFailure, constant_time_eq};
use crate::security::scope::Configs;

/// Maps user names to SHA-256 password hashes. Comparing hashes takes the same time for passwords of any length.
#[derive(Default)]
pub struct Users(BTreeMap<String, Vec<u8>>);

impl Users {
    /// Reads the users from the options of `PlainLoginModule`, which are `None` without a JAAS configuration.
    pub(super) fn new(options: Option<Configs>) -> Result<Users, String> {
        let remedy = "PLAIN has no users configured: set listener.name.NAME.plain.sasl.jaas.config to \
                      PlainLoginModule required user_NAME=\"PASSWORD\" ...; or put that into the KafkaServer section \
                      of a JAAS file, and set KAFKA_OPTS=-Djava.security.auth.login.config=FILE";
        let options = options.ok_or(remedy)?;
        let user = |(name, password): (&String, &String)| {
            Some((name.strip_prefix("user_")?.to_owned(), Sha256.hash(password.as_bytes())))
        };
        let users: BTreeMap<_, _> = options.iter().filter_map(user).collect();
        if users.is_empty() {
            tracing::warn!("{remedy}");
        }
        Ok(Users(users))
    }

    pub(super) fn authenticate(&self, token: &[u8]) -> Result<Identity, SaslFailure> {
        let malformed = |message: &str| Err(SaslFailure::new(message, "the PLAIN message is malformed"));
        let (authorization_id, user, password) = match token.splitn(4, |byte| *byte == 0).collect::<Vec<_>>()[..] {
            [_, [], _] => return malformed("Authentication failed: username not specified"),
            [_, _, []] => return malformed("Authentication failed: password not specified"),
            [authorization_id, user, password] => (authorization_id, user, password),
            ref fields => {
                return malformed(&format!("Invalid SASL/PLAIN response: expected 3 tokens, got {}", fields.len()));
            }
        };
        let known = str::from_utf8(user).ok().and_then(|user| self.0.get_key_value(user));
        let is_correct = constant_time_eq(&Sha256.hash(password), known.map_or(&[0; 32], |(_, hash)| hash));
        let rejected = |reason| SaslFailure::new("Authentication failed: Invalid username or password", reason);
        let Some((name, _)) = known else { return Err(rejected("there is no such user")) };
        match () {
            () if !is_correct => Err(rejected("the password is wrong")),
            () if !authorization_id.is_empty() && authorization_id != user => {
                Err(SaslFailure::foreign_authorization_id())
            }
            () => Ok(Identity::for_user(name)),
        }
        .map_err(|failure| SaslFailure { user: Some(name.clone()), ..failure })
    }
}
