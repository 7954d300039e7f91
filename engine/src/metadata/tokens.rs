//! Delegation tokens (KIP-48): what is kept.
//!
//! Never a token's HMAC, which is its password: brokers make that again from its id and `delegation.token.secret.key`.

use super::Map;
use super::scram::{ScramCredential, ScramMechanism};

/// What a token takes besides its principals, in bytes, by estimate.
const TOKEN_BYTES: usize = 1_000;

/// A token. Principals are `User:name`, times milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelegationToken {
    /// As whom its holder acts.
    pub owner: String,
    /// Who has asked for it.
    pub requester: String,
    /// Who else may renew and expire it.
    pub renewers: Vec<String>,
    /// When it was made.
    pub issue_ms: i64,
    /// When it ends, unless it is renewed.
    pub expiry_ms: i64,
    /// When it ends in any case.
    pub max_ms: i64,
    /// SHA-256 of its HMAC, by which requests name it.
    pub digest: Vec<u8>,
    /// Of its HMAC as a password, for SCRAM-SHA-256 and SCRAM-SHA-512: a stranger's login costs no hashing then.
    pub credentials: [ScramCredential; 2],
}

impl DelegationToken {
    /// That of a mechanism.
    pub fn credential(&self, mechanism: ScramMechanism) -> &ScramCredential {
        &self.credentials[usize::from(mechanism == ScramMechanism::Sha512)]
    }

    /// Whether the principal may renew and expire it.
    pub fn is_of(&self, principal: &str) -> bool {
        self.principals().any(|own| own == principal)
    }

    #[cfg(test)]
    pub(crate) fn ending_at(expiry_ms: i64) -> DelegationToken {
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

    /// What it takes of memory.
    pub(crate) fn bytes(&self) -> usize {
        TOKEN_BYTES + self.principals().map(|name| size_of::<String>() + name.len()).sum::<usize>()
    }

    /// Those who may.
    pub fn principals(&self) -> impl Iterator<Item = &String> {
        [&self.owner, &self.requester].into_iter().chain(&self.renewers)
    }
}

/// All tokens, by their ids.
pub(crate) type Tokens = Map<String, DelegationToken>;
