//! Validates AlterUserScramCredentials requests and turns them into metadata records.
//!
//! The changes to one user are atomic. Error messages match Kafka's `ScramControlManager`.

use std::collections::BTreeMap;
use std::fmt;

use engine_metadata::records::MetadataRecord;
use engine_metadata::scram::{Credentials, ScramCredential, ScramMechanism, Secret};
pub use engine_runtime::scram::MIN_ITERATIONS;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;

/// The highest accepted SCRAM iteration count.
pub const MAX_ITERATIONS: i32 = 16_384;
/// Maximum length of a salt or a salted password, in bytes.
pub(crate) const MAX_SECRET_BYTES: usize = 1 << 10;

/// A change of one user's credential.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramAlteration {
    /// The user name.
    pub user: String,
    /// The wire code of the SCRAM mechanism.
    pub mechanism: i8,
    /// The new secret; `None` removes the credential.
    pub secret: Option<SaltedPassword>,
}

impl fmt::Debug for ScramAlteration {
    /// Formats the alteration without its secret.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let alteration = &mut out.debug_struct("ScramAlteration");
        alteration.field("user", &self.user).field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

/// A password in the salted and hashed form that the admin client sends.
#[derive(Clone, PartialEq, Eq)]
pub struct SaltedPassword {
    /// The iteration count used to hash the password.
    pub iterations: i32,
    /// The salt used to hash the password.
    pub salt: Vec<u8>,
    /// `Hi(password, salt, iterations)`, as defined in RFC 5802.
    pub salted_password: Vec<u8>,
}

/// The estimated CPU time, in microseconds, of the hashes that derive one SCRAM credential's keys. It is charged to a
/// [`engine_runtime::io::YieldBudget`], so that a request with many credentials yields to other tasks.
const HASHES_COST: usize = 5;

/// Alters credentials and returns one result per user. Each user's changes are atomic.
pub(super) async fn alter(
    context: &mut Context<'_>,
    alterations: &[ScramAlteration],
) -> Vec<(String, Result<(), ApiError>)> {
    let mut by_user: BTreeMap<&str, Vec<&ScramAlteration>> = BTreeMap::new();
    for alteration in alterations {
        by_user.entry(&alteration.user).or_default().push(alteration);
    }
    let mut results = Vec::with_capacity(by_user.len());
    for (user, alterations) in by_user {
        context.yield_budget.spend(alterations.len() * HASHES_COST).await;
        let records = records(&context.image.scram, user, &alterations);
        results.push((user.to_owned(), records.map(|records| context.records.extend(records))));
    }
    results
}

/// Handles [`super::ControllerRequest::InitScram`]: stores the initial SCRAM user credentials, and the secret used to
/// derive fake salts for unknown users. Each is stored only if the cluster has none yet.
pub(super) async fn init(
    context: &mut Context<'_>,
    secret: &Secret,
    first: &[ScramAlteration],
) -> Result<(), ApiError> {
    if context.image.scram_secret.0.is_empty() {
        context.records.push(MetadataRecord::ScramSecret(secret.clone()));
    }
    if !context.image.scram.is_empty() {
        return Ok(());
    }
    alter(context, first).await.into_iter().try_for_each(|(_, result)| result)
}

fn records(
    current: &Credentials,
    user: &str,
    alterations: &[&ScramAlteration],
) -> Result<Vec<MetadataRecord>, ApiError> {
    let unacceptable = |reason: &str| Err(ApiError::new(ErrorCode::UnacceptableCredential, reason));
    if user.is_empty() {
        return unacceptable("Username must not be empty");
    }
    let mut records = Vec::with_capacity(alterations.len());
    let mut seen = Vec::with_capacity(alterations.len());
    for alteration in alterations {
        let Some(mechanism) = ScramMechanism::from_code(alteration.mechanism) else {
            return Err(ApiError::new(ErrorCode::UnsupportedSaslMechanism, "Unknown SCRAM mechanism"));
        };
        if seen.contains(&mechanism) {
            let reason = "A user credential cannot be altered twice in the same request";
            return Err(ApiError::new(ErrorCode::DuplicateResource, reason));
        }
        seen.push(mechanism);
        let credential = match &alteration.secret {
            None if current.get(user).is_some_and(|known| known.contains_key(&mechanism)) => None,
            None => {
                let reason = "Attempt to delete a user credential that does not exist";
                return Err(ApiError::new(ErrorCode::ResourceNotFound, reason));
            }
            Some(secret) => {
                check(secret)?;
                Some(ScramCredential::new(mechanism, &secret.salt, &secret.salted_password, secret.iterations))
            }
        };
        records.push(MetadataRecord::ScramCredential { user: user.to_owned(), mechanism, credential });
    }
    Ok(records)
}

fn check(secret: &SaltedPassword) -> Result<(), ApiError> {
    let unacceptable = |reason: &str| Err(ApiError::new(ErrorCode::UnacceptableCredential, reason));
    match secret.iterations {
        ..MIN_ITERATIONS => return unacceptable("Too few iterations"),
        MIN_ITERATIONS..=MAX_ITERATIONS => {}
        _ => return unacceptable("Too many iterations"),
    }
    let is_long = |bytes: &[u8]| bytes.len() > MAX_SECRET_BYTES;
    if secret.salt.is_empty() || secret.salted_password.is_empty() {
        return unacceptable("Salt and salted password must not be empty");
    }
    if is_long(&secret.salt) || is_long(&secret.salted_password) {
        return unacceptable("Salt or salted password is too long");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_to_one_user_are_atomic() {
        let secret = |iterations| Some(SaltedPassword { iterations, salt: vec![1], salted_password: vec![2; 32] });
        let change = |mechanism, secret| ScramAlteration { user: "alice".to_owned(), mechanism, secret };
        let error = |alterations: &[ScramAlteration]| {
            let alterations: Vec<_> = alterations.iter().collect();
            records(&Credentials::default(), "alice", &alterations).map_err(|api_error| api_error.error)
        };
        assert_eq!(
            error(&[change(1, secret(4096)), change(2, secret(8192))]).expect("both credentials are valid").len(),
            2
        );
        assert_eq!(error(&[change(1, secret(4095))]), Err(ErrorCode::UnacceptableCredential));
        assert_eq!(error(&[change(1, secret(16_385))]), Err(ErrorCode::UnacceptableCredential));
        assert_eq!(error(&[change(3, secret(4096))]), Err(ErrorCode::UnsupportedSaslMechanism));
        assert_eq!(error(&[change(1, secret(4096)), change(2, None)]), Err(ErrorCode::ResourceNotFound));
        assert_eq!(error(&[change(1, secret(4096)), change(1, secret(4096))]), Err(ErrorCode::DuplicateResource));
    }
}
