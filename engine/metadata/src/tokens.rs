//! Stored delegation tokens (KIP-48).
//!
//! A token's HMAC is its password and is never stored. Brokers derive it from the token id and
//! `delegation.token.secret.key`.

use engine_runtime::link::field::fields;

use crate::Map;
use crate::scram::{ScramCredential, ScramMechanism};

/// Estimated memory use of a token in bytes, excluding its principals.
const TOKEN_BYTES: usize = 1_000;

/// A delegation token. Principals have the form `User:name`; times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelegationToken {
    /// The principal that the token authenticates as.
    pub owner: String,
    /// The principal that requested the token.
    pub requester: String,
    /// Additional principals that may renew or expire the token.
    pub renewers: Vec<String>,
    /// When the token was issued.
    pub issue_ms: i64,
    /// When the token expires unless it is renewed.
    pub expiry_ms: i64,
    /// The latest expiry time that a renewal can set.
    pub max_ms: i64,
    /// The SHA-256 of the token's HMAC. Requests identify a token by its HMAC.
    pub digest: Vec<u8>,
    /// SCRAM-SHA-256 and SCRAM-SHA-512 credentials with the HMAC as password. Precomputed, so that unauthenticated
    /// clients cannot trigger password hashing.
    pub credentials: [ScramCredential; 2],
}
fields!(DelegationToken { owner, requester, renewers, issue_ms, expiry_ms, max_ms, digest, credentials });

impl DelegationToken {
    /// Returns the token's credential for `mechanism`.
    pub fn credential(&self, mechanism: ScramMechanism) -> &ScramCredential {
        &self.credentials[usize::from(mechanism == ScramMechanism::Sha512)]
    }

    /// Returns true if `principal` may renew or expire the token.
    pub fn is_managed_by(&self, principal: &str) -> bool {
        self.principals().any(|own| own == principal)
    }

    /// Test helper: returns a token that expires at `expiry_ms`.
    #[cfg(feature = "sim")]
    pub fn expiring_at(expiry_ms: i64) -> DelegationToken {
        DelegationToken {
            owner: "User:owner".to_owned(),
            requester: "User:requester".to_owned(),
            renewers: vec!["User:renewer".to_owned()],
            issue_ms: 1,
            expiry_ms,
            max_ms: 100,
            digest: vec![3; 32],
            credentials: [ScramMechanism::Sha256, ScramMechanism::Sha512]
                .map(|mechanism| ScramCredential::new(mechanism, b"salt", b"salted", 4096)),
        }
    }

    /// Returns the token's estimated memory use, in bytes.
    pub fn bytes(&self) -> usize {
        TOKEN_BYTES + self.principals().map(|name| size_of::<String>() + name.len()).sum::<usize>()
    }

    /// Returns the principals that may renew or expire the token: owner, requester and renewers.
    pub fn principals(&self) -> impl Iterator<Item = &String> {
        [&self.owner, &self.requester].into_iter().chain(&self.renewers)
    }
}

/// All delegation tokens, by token id.
pub type Tokens = Map<String, DelegationToken>;
