//! The secret side of delegation tokens (KIP-48): a token's HMAC is made from its id, and is its password.

use base64::prelude::{BASE64_STANDARD, Engine};
use engine::metadata::scram::ScramMechanism;
use engine::metadata::tokens::DelegationToken;

use super::scope::Scope;

/// `delegation.token.secret.key`, and how long tokens live.
pub struct TokenKey {
    key: Vec<u8>,
    /// Without being renewed, in milliseconds.
    pub period_ms: i64,
    /// At most, in milliseconds.
    pub lifetime_ms: i64,
}

impl TokenKey {
    /// `None` if there are no tokens.
    pub fn new(scope: &Scope<'_>) -> Option<TokenKey> {
        Some(TokenKey {
            key: scope.text("delegation.token.secret.key")?.into(),
            period_ms: scope.duration("delegation.token.expiry.time.ms").as_millis() as i64,
            lifetime_ms: scope.duration("delegation.token.max.lifetime.ms").as_millis() as i64,
        })
    }

    /// That of the token with this id.
    pub fn hmac(&self, id: &str) -> Vec<u8> {
        ScramMechanism::Sha512.hmac(&self.key, id.as_bytes())
    }

    /// Whether the token was made with this key: another key ends all tokens.
    pub fn has_made(&self, id: &str, token: &DelegationToken) -> bool {
        digest(&self.hmac(id)) == token.digest
    }
}

/// See [`DelegationToken::digest`].
pub fn digest(hmac: &[u8]) -> Vec<u8> {
    ScramMechanism::Sha256.hash(hmac)
}

/// What a token's holder gives SCRAM.
pub fn password(hmac: &[u8]) -> String {
    BASE64_STANDARD.encode(hmac)
}
