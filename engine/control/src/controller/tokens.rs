//! Turns the creation, renewal and expiry of delegation tokens into metadata records. Authorization is not checked
//! here, but by the broker that received the request.
//!
//! Invariant: an expired token never becomes valid again.

use engine_metadata::records::MetadataRecord;
use engine_metadata::tokens::{DelegationToken, Tokens};
use engine_runtime::stats::limits::Limit;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;

/// The divisor that limits delegation tokens to half of the memory budget that they share with configs, ACLs, quotas
/// and credentials.
///
/// Any authenticated user can request tokens. Without this limit, tokens could leave no memory for ACLs.
const TOKEN_MEMORY_DIVISOR: usize = 2;
/// The divisor that limits the delegation tokens requested by one user to an eighth of the memory allowed for all
/// tokens.
const REQUESTER_MEMORY_DIVISOR: usize = 8;

/// Creates a delegation token and deletes all expired ones. No periodic cleanup is needed, because the number of stored
/// tokens grows only here.
pub(super) async fn create(context: &mut Context<'_>, id: &str, token: &DelegationToken) -> Result<(), ApiError> {
    let (mut requester_bytes, mut bytes) = (token.bytes(), token.bytes());
    for (id, old) in &context.image.tokens {
        context.yield_budget.spend(1).await;
        if old.expiry_ms <= token.issue_ms {
            context.records.push(MetadataRecord::DelegationToken { id: id.clone(), token: None });
        } else {
            requester_bytes += if old.requester == token.requester { old.bytes() } else { 0 };
            bytes += old.bytes();
        }
    }
    let max_bytes = context.limits.setting_bytes / TOKEN_MEMORY_DIVISOR;
    if requester_bytes > max_bytes / REQUESTER_MEMORY_DIVISOR || bytes > max_bytes {
        context.reached_limit = Some(Limit::SettingBytes);
        return Err(ApiError::new(ErrorCode::PolicyViolation, "There are too many delegation tokens."));
    }
    context.records.push(MetadataRecord::DelegationToken { id: id.to_owned(), token: Some(token.clone().into()) });
    Ok(())
}

/// Returns the metadata record that sets a delegation token's expiry time, capped at its maximum lifetime. If
/// `expiry_ms` is not in the future, the record deletes the token instead. Implements
/// [`super::ControllerRequest::SetDelegationTokenExpiry`].
pub(super) fn set_expiry(tokens: &Tokens, id: &str, expiry_ms: i64, now_ms: i64) -> Result<MetadataRecord, ApiError> {
    let token = tokens.get(id).ok_or(ApiError::plain(ErrorCode::DelegationTokenNotFound))?;
    let token = match expiry_ms.min(token.max_ms) {
        _ if expiry_ms <= now_ms => None,
        _ if token.expiry_ms <= now_ms => return Err(ApiError::plain(ErrorCode::DelegationTokenExpired)),
        expiry_ms => Some(DelegationToken { expiry_ms, ..token.clone() }.into()),
    };
    Ok(MetadataRecord::DelegationToken { id: id.to_owned(), token })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpired_token_renews_up_to_max_lifetime() {
        let tokens = Tokens::default().insert("a".to_owned(), DelegationToken::expiring_at(50));
        let ends = |id, expiry_ms, now_ms| match set_expiry(&tokens, id, expiry_ms, now_ms) {
            Ok(MetadataRecord::DelegationToken { token, .. }) => Ok(token.map(|token| token.expiry_ms)),
            other => Err(other.expect_err("a successful result is a token record").error),
        };
        assert_eq!((ends("a", 70, 49), ends("a", 700, 49)), (Ok(Some(70)), Ok(Some(100))));
        assert_eq!((ends("a", 49, 49), ends("a", 60, 60)), (Ok(None), Ok(None)));
        assert_eq!(ends("a", 70, 50), Err(ErrorCode::DelegationTokenExpired));
        assert_eq!(ends("b", 70, 49), Err(ErrorCode::DelegationTokenNotFound));
    }
}
