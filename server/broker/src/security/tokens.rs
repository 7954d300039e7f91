//! The cryptography of delegation tokens (KIP-48). A token's password is the HMAC of its id under the cluster's secret
//! key.

use base64::prelude::{BASE64_STANDARD, Engine};
use engine_metadata::scram::ScramMechanism;
use engine_metadata::tokens::DelegationToken;

use super::scope::Scope;

/// The `delegation.token.secret.key`, with the token lifetime settings.
pub struct TokenKey {
    key: Vec<u8>,
    /// How long a delegation token stays valid without renewal, in milliseconds.
    pub period_ms: i64,
    /// Maximum lifetime of a delegation token including renewals, in milliseconds.
    pub lifetime_ms: i64,
}

impl TokenKey {
    /// Reads the token configs. Returns `None` if no secret key is set, which disables delegation tokens.
    pub fn new(scope: &Scope<'_>) -> Option<TokenKey> {
        Some(TokenKey {
            key: scope.text("delegation.token.secret.key")?.into(),
            period_ms: scope.duration("delegation.token.expiry.time.ms").as_millis() as i64,
            lifetime_ms: scope.duration("delegation.token.max.lifetime.ms").as_millis() as i64,
        })
    }

    /// Computes a delegation token's secret: the HMAC of its `id` under this key.
    pub fn hmac(&self, id: &str) -> Vec<u8> {
        ScramMechanism::Sha512.hmac(&self.key, id.as_bytes())
    }

    /// Returns true if the delegation token was issued with this secret key. Changing the key therefore invalidates all
    /// existing tokens.
    pub fn has_issued(&self, id: &str, token: &DelegationToken) -> bool {
        digest(&self.hmac(id)) == token.digest
    }
}

/// Computes the SHA-256 hash of a token's HMAC, which is stored as [`DelegationToken::digest`].
pub fn digest(hmac: &[u8]) -> Vec<u8> {
    ScramMechanism::Sha256.hash(hmac)
}

/// Returns the SCRAM password for logging in with a delegation token: the token's HMAC in Base64.
pub fn password(hmac: &[u8]) -> String {
    BASE64_STANDARD.encode(hmac)
}
