//! SASL/PLAIN (RFC 4616), with users defined in the listener's `sasl.jaas.config`.

use std::collections::BTreeMap;

use engine::metadata::scram::ScramMechanism::Sha256;

use super::{Failure, Identity, are_same};
use crate::security::scope::{Scope, jaas_options};

/// Maps user names to SHA-256 password hashes. Comparing hashes takes the same time for passwords of any length.
#[derive(Default)]
pub struct Users(BTreeMap<String, Vec<u8>>);

impl Users {
    pub(super) fn new(scope: &Scope<'_>) -> Result<Users, String> {
        let options = scope.text("sasl.jaas.config").and_then(jaas_options).ok_or(
            "PLAIN has no users configured: set listener.name.NAME.plain.sasl.jaas.config to \
             PlainLoginModule required user_NAME=\"PASSWORD\" ...;",
        )?;
        let user = |(name, password): (&String, &String)| {
            Some((name.strip_prefix("user_")?.to_owned(), Sha256.hash(password.as_bytes())))
        };
        Ok(Users(options.iter().filter_map(user).collect()))
    }

    pub(super) fn judge(&self, token: &[u8]) -> Result<Identity, Failure> {
        let malformed = |message: &str| Err(Failure::new(message, "the PLAIN message is malformed"));
        let (as_whom, user, password) = match token.splitn(4, |byte| *byte == 0).collect::<Vec<_>>()[..] {
            [_, [], _] => return malformed("Authentication failed: username not specified"),
            [_, _, []] => return malformed("Authentication failed: password not specified"),
            [as_whom, user, password] => (as_whom, user, password),
            ref fields => {
                return malformed(&format!("Invalid SASL/PLAIN response: expected 3 tokens, got {}", fields.len()));
            }
        };
        let known = str::from_utf8(user).ok().and_then(|user| self.0.get_key_value(user));
        let is_right = are_same(&Sha256.hash(password), known.map_or(&[0; 32], |(_, hash)| hash));
        let refused = |reason| Failure::new("Authentication failed: Invalid username or password", reason);
        let Some((name, _)) = known else { return Err(refused("there is no such user")) };
        match () {
            () if !is_right => Err(refused("the password is wrong")),
            () if !as_whom.is_empty() && as_whom != user => Err(Failure::foreign_authorization_id()),
            () => Ok(Identity::of(name)),
        }
        .map_err(|failure| Failure { user: Some(name.clone()), ..failure })
    }
}
