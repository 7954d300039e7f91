//! Handlers for delegation tokens (KIP-48, KIP-373): temporary credentials whose holder acts as the token's owner.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use engine_control::controller::ControllerRequest;
use engine_control::controller::scram::SaltedPassword;
use engine_metadata::scram::{ScramCredential, ScramMechanism};
use engine_metadata::tokens::DelegationToken;
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::create_delegation_token::{CreateDelegationTokenRequest, CreateDelegationTokenResponse};
use wire::protocol::messages::describe_delegation_token::{
    DescribeDelegationTokenRequest, DescribeDelegationTokenResponse, DescribedDelegationToken,
    DescribedDelegationTokenRenewer,
};
use wire::protocol::messages::expire_delegation_token::{ExpireDelegationTokenRequest, ExpireDelegationTokenResponse};
use wire::protocol::messages::renew_delegation_token::{RenewDelegationTokenRequest, RenewDelegationTokenResponse};
use wire::protocol::{ErrorCode, Str};

use super::cluster::submit_change;
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::limits::ELEMENT_BYTES;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::security::principal::{ANONYMOUS, USER, principal_of};
use crate::security::sasl::scram;
use crate::security::tokens::{self, TokenKey};
use crate::working_memory::charge;

/// Maximum number of principals that a delegation token may list as renewers.
const MAX_RENEWERS: usize = 100;
/// Maximum combined length of a delegation token's owner and renewer names, in bytes. Limited because every renewal
/// writes the names to the metadata log again.
const MAX_PRINCIPALS_BYTES: usize = 4 << 10;
/// Estimated CPU time to describe one delegation token, in microseconds. It is reported to a [`YieldBudget`], so that a
/// loop over many tokens regularly yields to other tasks.
const TOKEN_COST: usize = 10;

/// Returns the key that signs delegation tokens, if this client may make token requests. Fails in any of these cases:
/// - Delegation tokens are disabled.
/// - The client is anonymous.
/// - The client authenticated with a delegation token.
fn token_key<'b>(broker: &'b Broker, context: &RequestContext) -> Result<&'b TokenKey, ErrorCode> {
    if context.client.user() == ANONYMOUS || context.client.is_token_authenticated() {
        return Err(ErrorCode::DelegationTokenRequestNotAllowed);
    }
    broker.config.security.token_key.as_ref().ok_or(ErrorCode::DelegationTokenAuthDisabled)
}

/// Checks that the client may create or renew a token. A token has no groups, so it would escape their denials.
fn check_no_groups(context: &RequestContext) -> Result<(), ErrorCode> {
    if context.client.groups().is_empty() { Ok(()) } else { Err(ErrorCode::DelegationTokenRequestNotAllowed) }
}

/// Splits a principal such as `User:alice` into its type and name.
fn split_principal(principal: &str) -> (Str<'_>, Str<'_>) {
    let (kind, name) = principal.split_once(':').unwrap_or_default();
    (Str::Borrowed(kind), Str::Borrowed(name))
}

/// Handles CreateDelegationToken: issues a token for the client, or for another owner if authorized.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CreateDelegationTokenRequest<'_> = context.decode()?;
    let requester = context.client.subject().principal;
    let (kind, name) = match request.owner_principal_name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => (Str::Borrowed(request.owner_principal_type.as_deref().unwrap_or_default()), Str::Borrowed(name)),
        None => split_principal(requester),
    };
    let (token_requester_principal_type, token_requester_principal_name) = split_principal(requester);
    let template = CreateDelegationTokenResponse {
        principal_type: kind.clone(),
        principal_name: name.clone(),
        token_requester_principal_type,
        token_requester_principal_name,
        issue_timestamp_ms: -1,
        expiry_timestamp_ms: -1,
        max_timestamp_ms: -1,
        ..Default::default()
    };
    let owner = format!("{kind}:{name}");
    let names_bytes = owner.len() + request.renewers.iter().map(|it| it.principal_name.len()).sum::<usize>();
    let key = check_no_groups(context).and_then(|()| token_key(broker, context)).and_then(|key| match () {
        () if owner != requester
            && authorize(broker, context, Operation::CreateTokens, Resource::User(&owner)).is_err() =>
        {
            Err(ErrorCode::DelegationTokenAuthorizationFailed)
        }
        () if &*kind != USER || request.renewers.iter().any(|renewer| &*renewer.principal_type != USER) => {
            Err(ErrorCode::InvalidPrincipalType)
        }
        () if request.renewers.len() > MAX_RENEWERS || names_bytes > MAX_PRINCIPALS_BYTES => {
            Err(ErrorCode::InvalidRequest)
        }
        () => Ok(key),
    });
    let key = match key {
        Ok(key) => key,
        Err(error) => return context.respond(&CreateDelegationTokenResponse { error_code: error.code(), ..template }),
    };
    let io = broker.io();
    let id = BASE64_URL_SAFE_NO_PAD.encode([io.random_u64(), io.random_u64()].map(u64::to_le_bytes).concat());
    let (hmac, issue_ms) = (key.hmac(&id), io.wall_clock_ms());
    let max_ms = issue_ms
        + Some(request.max_lifetime_ms).filter(|ms| *ms > 0).map_or(key.lifetime_ms, |ms| ms.min(key.lifetime_ms));
    let expiry_ms = max_ms.min(issue_ms + key.period_ms);
    let token = DelegationToken {
        owner,
        requester: requester.to_owned(),
        renewers: request.renewers.iter().map(|renewer| principal_of(&renewer.principal_name)).collect(),
        issue_ms,
        expiry_ms,
        max_ms,
        digest: tokens::digest(&hmac),
        credentials: [
            credential(broker, ScramMechanism::Sha256, &hmac).await,
            credential(broker, ScramMechanism::Sha512, &hmac).await,
        ],
    };
    context.respond(&match submit_change(
        broker,
        context,
        ControllerRequest::CreateDelegationToken(id.clone(), token.into()),
    )
    .await?
    {
        Err(rejected) => CreateDelegationTokenResponse { error_code: rejected.error.code(), ..template },
        Ok(()) => CreateDelegationTokenResponse {
            issue_timestamp_ms: issue_ms,
            expiry_timestamp_ms: expiry_ms,
            max_timestamp_ms: max_ms,
            token_id: id.into(),
            hmac: hmac.into(),
            ..template
        },
    })
}

/// Derives the SCRAM credential of a delegation token from its `hmac`. Yields to other tasks first, because the
/// derivation takes 1 to 2 ms.
async fn credential(broker: &Broker, mechanism: ScramMechanism, hmac: &[u8]) -> ScramCredential {
    broker.io().yield_now().await;
    let SaltedPassword { iterations, salt, salted_password } =
        scram::salted(mechanism, &tokens::password(hmac), &|| broker.io().random_u64());
    ScramCredential::new(mechanism, &salt, &salted_password, iterations)
}

/// Handles RenewDelegationToken: extends a token's expiry time, up to its maximum lifetime.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn renew(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: RenewDelegationTokenRequest<'_> = context.decode()?;
    let period_ms = |key: &TokenKey| {
        if request.renew_period_ms > 0 { request.renew_period_ms.min(key.period_ms) } else { key.period_ms }
    };
    let (error_code, expiry_timestamp_ms) = match check_no_groups(context) {
        Ok(()) => set_expiry(broker, context, &request.hmac, period_ms).await?,
        Err(error) => (error.code(), -1),
    };
    context.respond(&RenewDelegationTokenResponse { error_code, expiry_timestamp_ms, ..Default::default() })
}

/// Handles ExpireDelegationToken: expires a token now or after the given period.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn expire(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ExpireDelegationTokenRequest<'_> = context.decode()?;
    let (error_code, expiry_timestamp_ms) =
        set_expiry(broker, context, &request.hmac, |_| request.expiry_time_period_ms.max(0)).await?;
    context.respond(&ExpireDelegationTokenResponse { error_code, expiry_timestamp_ms, ..Default::default() })
}

/// Sets the delegation token identified by `hmac` to expire `period_ms` from now. Returns the error code and the new
/// expiry time, which is -1 on error.
async fn set_expiry(
    broker: &Broker,
    context: &RequestContext,
    hmac: &[u8],
    period_ms: impl Fn(&TokenKey) -> i64,
) -> Result<(i16, i64), ConnectionError> {
    let rejected = |error: ErrorCode| Ok((error.code(), -1));
    let key = match token_key(broker, context) {
        Ok(key) => key,
        Err(error) => return rejected(error),
    };
    let (image, digest, now_ms) = (broker.image(), tokens::digest(hmac), broker.io().wall_clock_ms());
    let Some((id, token)) = image.tokens.iter().find(|(_, token)| token.digest == digest) else {
        return rejected(ErrorCode::DelegationTokenNotFound);
    };
    if !token.is_managed_by(context.client.subject().principal) {
        return rejected(ErrorCode::DelegationTokenOwnerMismatch);
    }
    let expiry_ms = now_ms.saturating_add(period_ms(key));
    match submit_change(
        broker,
        context,
        ControllerRequest::SetDelegationTokenExpiry { id: id.clone(), expiry_ms, now_ms },
    )
    .await?
    {
        Ok(()) => Ok((ErrorCode::None.code(), expiry_ms.min(token.max_ms))),
        Err(api_error) => rejected(api_error.error),
    }
}

/// Handles DescribeDelegationToken: lists the unexpired tokens that the client may see, including their HMACs.
///
/// # Errors
/// If the request is malformed.
pub async fn describe(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeDelegationTokenRequest<'_> = context.decode()?;
    let key = match token_key(broker, context) {
        Ok(key) => key,
        Err(error) => {
            return context
                .respond(&DescribeDelegationTokenResponse { error_code: error.code(), ..Default::default() });
        }
    };
    let owners = request
        .owners
        .as_ref()
        .map(|owners| owners.iter().map(|it| format!("{}:{}", it.principal_type, it.principal_name)));
    let owners: Option<std::collections::BTreeSet<String>> = owners.map(Iterator::collect);
    let (image, yield_budget, now_ms, mut visible) =
        (broker.image(), YieldBudget::new(broker.io()), broker.io().wall_clock_ms(), Vec::new());
    for (id, token) in &image.tokens {
        yield_budget.spend(TOKEN_COST).await;
        let is_requested =
            owners.as_ref().is_none_or(|owners| token.principals().any(|principal| owners.contains(principal)));
        let may_see = || {
            token.is_managed_by(context.client.subject().principal)
                || allows(broker, context, Operation::Describe, Resource::DelegationToken(id))
                || allows(broker, context, Operation::DescribeTokens, Resource::User(&token.owner))
        };
        if is_requested && token.expiry_ms > now_ms && may_see() && key.has_issued(id, token) {
            charge(broker, context, token.principals().map(|name| ELEMENT_BYTES / 2 + 2 * name.len()).sum())?;
            visible.push(describe_token(id, token, key));
        }
    }
    context.respond(&DescribeDelegationTokenResponse { tokens: visible, ..Default::default() })
}

fn describe_token<'t>(id: &'t str, token: &'t DelegationToken, key: &TokenKey) -> DescribedDelegationToken<'t> {
    let ((principal_type, principal_name), requester) =
        (split_principal(&token.owner), split_principal(&token.requester));
    let renewer = |(principal_type, principal_name)| DescribedDelegationTokenRenewer { principal_type, principal_name };
    DescribedDelegationToken {
        principal_type,
        principal_name,
        token_requester_principal_type: requester.0,
        token_requester_principal_name: requester.1,
        issue_timestamp: token.issue_ms,
        expiry_timestamp: token.expiry_ms,
        max_timestamp: token.max_ms,
        token_id: Str::Borrowed(id),
        hmac: key.hmac(id).into(),
        renewers: token.renewers.iter().map(|it| renewer(split_principal(it))).collect(),
    }
}
