//! SASL/OAUTHBEARER (RFC 7628) with signed JSON Web Tokens (RFC 7519), validated according to RFC 8725.
//!
//! Invariant: no claim is read until a key from the JWKS has verified the signature, with an algorithm that the key
//! permits. A token cannot influence where keys come from.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use engine_metadata::acls::{GROUPS_CLAIM_CONFIG, UserGroups};
use engine_metadata::features;
use engine_metadata::image::MetadataImage;
use engine_runtime::version::Version;
use serde_json::{Map, Value};

use super::groups_claim::{GroupsClaim, NEEDS_UPGRADE};
use super::jwks::Jwks;
use super::{Identity, Mechanism, SaslContext, SaslFailure, SaslStep, parse_gs2_header};
use crate::security::scope::{Configs, Scope};

/// The error sent to the client for any rejected token. It does not reveal the reason.
const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;
/// Maximum size of an OAuth token in bytes. Even a token that lists hundreds of group memberships is only about 16 KiB.
const MAX_TOKEN_BYTES: usize = 64 << 10;
/// Maximum length of a user name in bytes. The name is kept for the lifetime of the connection.
const USER_BYTES: usize = 1 << 10;

/// Validates the OAuth tokens of one listener.
pub struct Validator {
    /// The public keys that verify token signatures.
    pub jwks: Jwks,
    /// `None` if the listener's clients have no groups.
    pub groups_claim: Option<GroupsClaim>,
    issuer: Option<String>,
    audiences: Vec<String>,
    skew_ms: i64,
    user_claim: String,
    /// Names the user of a token without `user_claim`.
    fallback_user_claim: Option<String>,
    scope_claim: String,
}

impl Validator {
    /// Creates the validator, or warns and returns `None` if no JWKS URL is configured. `options` are those of the
    /// JAAS login module.
    pub(super) fn new(scope: &Scope<'_>, options: Configs) -> Result<Option<Validator>, String> {
        let Some(jwks) = Jwks::new(scope, options)? else {
            tracing::warn!(
                "OAUTHBEARER is enabled without sasl.oauthbearer.jwks.endpoint.url: every token will be rejected"
            );
            return Ok(None);
        };
        let text = |name| scope.text(name).map(str::to_owned);
        let audiences: Vec<String> =
            scope.list("sasl.oauthbearer.expected.audience").into_iter().map(str::to_owned).collect();
        let issuer = text("sasl.oauthbearer.expected.issuer");
        if audiences.is_empty() {
            check_unverified(scope, "audience")?;
        }
        if issuer.is_none() {
            check_unverified(scope, "issuer")?;
        }
        Ok(Some(Validator {
            jwks,
            groups_claim: scope.text(GROUPS_CLAIM_CONFIG).map(GroupsClaim::parse).transpose()?,
            issuer,
            audiences,
            skew_ms: scope.number("sasl.oauthbearer.clock.skew.seconds") as i64 * 1000,
            user_claim: text("sasl.oauthbearer.sub.claim.name").unwrap_or_default(),
            fallback_user_claim: text("sasl.oauthbearer.fallback.sub.claim.name"),
            scope_claim: text("sasl.oauthbearer.scope.claim.name").unwrap_or_default(),
        }))
    }

    /// Returns the identity in a valid token, without its groups, and all claims.
    fn validate(&self, token: &str, now_ms: i64) -> Result<(Identity, Map<String, Value>), &'static str> {
        let malformed = "the token is not a signed JWT";
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES).ok_or(malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(malformed)?;
        let header = decode_object(header).ok_or(malformed)?;
        if header.contains_key("crit") {
            return Err("the OAuth token has an unsupported critical header (crit)");
        }
        let algorithm = header.get("alg").and_then(Value::as_str).ok_or(malformed)?;
        let key_id = header.get("kid").map(|id| id.as_str().ok_or(malformed)).transpose()?;
        self.jwks.verify(key_id, algorithm, signed, signature)?;
        let claims = decode_object(claims).ok_or(malformed)?;
        Ok((self.check_claims(&claims, now_ms)?, claims))
    }

    /// Returns the groups in the claims of a valid token.
    fn groups(&self, claims: &Map<String, Value>, image: &MetadataImage) -> Result<UserGroups, &'static str> {
        match &self.groups_claim {
            None => Ok(UserGroups::default()),
            // A node of an earlier release would ignore the groups of an HTTP caller, and so their Deny rules.
            Some(_) if features::version(image) < Version::V4 => Err(NEEDS_UPGRADE),
            Some(claim) => claim.read(claims),
        }
    }

    fn check_claims(&self, claims: &Map<String, Value>, now_ms: i64) -> Result<Identity, &'static str> {
        let time_ms = |name| claims.get(name).map(|seconds| seconds.as_f64().map(|seconds| (seconds * 1000.0) as i64));
        let (expiry_ms, issue_ms) = time_ms("exp")
            .flatten()
            .zip(time_ms("iat").flatten())
            .ok_or("the token is missing the exp or iat claim")?;
        let last_ms = expiry_ms.saturating_add(self.skew_ms);
        let is_audience = |audience: &Value| self.audiences.iter().any(|expected| audience == expected);
        let matches_audience = |audience: &Value| {
            audience.as_array().map_or_else(|| is_audience(audience), |all| all.iter().any(is_audience))
        };
        let user = claims.get(&self.user_claim).or_else(|| claims.get(self.fallback_user_claim.as_ref()?));
        // Reject surrounding whitespace. Kafka trims it, which lets a user named "admin " become admin.
        let user = user.and_then(Value::as_str).filter(|user| user.trim() == *user);
        match user.filter(|user| (1..=USER_BYTES).contains(&user.len())) {
            _ if last_ms <= now_ms || expiry_ms <= issue_ms => {
                Err("the token has expired, according to its JWT exp claim")
            }
            _ if time_ms("nbf").is_some_and(|ms| ms.is_none_or(|ms| ms > now_ms + self.skew_ms)) => {
                Err("the token is not valid yet, according to its JWT nbf (not before) claim")
            }
            _ if self
                .issuer
                .as_ref()
                .is_some_and(|expected| claims.get("iss").is_none_or(|issuer| issuer != expected)) =>
            {
                Err("the token is from another issuer: its iss claim does not match sasl.oauthbearer.expected.issuer")
            }
            _ if !self.audiences.is_empty() && !claims.get("aud").is_some_and(matches_audience) => {
                Err("the token is for another audience: its aud claim does not match \
                     sasl.oauthbearer.expected.audience")
            }
            _ if claims.get(&self.scope_claim).is_some_and(|scope| !scope.is_string() && !scope.is_array()) => {
                Err("the token's scope is malformed: the JWT scope claim must be a string or an array")
            }
            None => {
                Err("the token has no valid subject claim: the user name in the JWT is missing, empty, too long or \
                 surrounded by whitespace")
            }
            // If the token is valid only thanks to the allowed clock skew, the session lasts for the rest of that
            // allowance.
            Some(user) => Ok(Identity {
                expiry_ms: Some(if expiry_ms > now_ms { expiry_ms } else { last_ms }),
                ..Identity::for_user(user)
            }),
        }
    }
}

/// Checks that the operator has allowed the `claim` of tokens, `audience` or `issuer`, to go unverified. A provider
/// often signs the tokens of many services and tenants with the same keys.
fn check_unverified(scope: &Scope<'_>, claim: &str) -> Result<(), String> {
    let risk = format!("sasl.oauthbearer.expected.{claim} is not set, so tokens with any {claim} are accepted");
    let opt_out = format!("sasl.oauthbearer.allow.unverified.{claim}");
    if !scope.boolean(&opt_out) {
        return Err(format!("{risk}; set it, or accept the risk with {opt_out}=true"));
    }
    tracing::warn!("{opt_out}=true: {risk}");
    Ok(())
}

/// Authenticates a client from its OAUTHBEARER initial response.
pub(super) fn authenticate(
    message: &[u8],
    validator: Option<&Validator>,
    context: &SaslContext<'_>,
) -> Result<SaslStep, SaslFailure> {
    let (authorization_id, token) = parse(message)
        .ok_or_else(|| SaslFailure::invalid(Mechanism::OAuthBearer, "the OAUTHBEARER message is malformed"))?;
    if let Some(validator) = validator.filter(|it| it.jwks.key_count() == 0) {
        validator.jwks.request_refresh();
        let reason = "the broker has no OAuth signing keys (JWKS) yet";
        return Err(SaslFailure { is_temporary: true, ..SaslFailure::new(reason, reason) });
    }
    let (validator, (identity, claims)) = match validator
        .ok_or("the listener has no JWKS URL configured")
        .and_then(|validator| Ok((validator, validator.validate(token, context.now_ms)?)))
    {
        Ok(valid) => valid,
        Err(reason) => return Ok(SaslStep::ErrorChallenge(SaslFailure::new(INVALID_TOKEN, reason))),
    };
    let Some(other) = authorization_id.filter(|id| *id != identity.user) else {
        return match validator.groups(&claims, context.image) {
            Ok(groups) => Ok(SaslStep::Done(Vec::new(), Identity { groups, ..identity })),
            // The holder of a valid token may know the reason.
            Err(reason) => Err(SaslFailure {
                user: Some(identity.user),
                ..SaslFailure::new(format!("Authentication failed: {reason}"), reason)
            }),
        };
    };
    let message = format!(
        "Authentication failed: Client requested an authorization id ({other:.USER_BYTES$}) that is different from the token's principal name ({})",
        identity.user
    );
    Err(SaslFailure {
        user: Some(identity.user),
        ..SaslFailure::new(message, "the authorization id differs from the token's subject")
    })
}

/// Parses a client's first OAUTHBEARER message into the optional authorization id and the bearer token. Ignores SASL
/// extensions. Returns `None` if the message is malformed.
fn parse(message: &[u8]) -> Option<(Option<String>, &str)> {
    let (authorization_id, pairs) = parse_gs2_header(str::from_utf8(message).ok()?)?;
    let mut auth = None;
    for pair in pairs.strip_prefix('\x01')?.strip_suffix("\x01\x01")?.split('\x01') {
        let (key, value) = pair
            .split_once('=')
            .filter(|(key, _)| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphabetic()))?;
        if key == "auth" && auth.replace(value).is_some() {
            return None;
        }
    }
    let (scheme, token) = auth?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((authorization_id, token.trim_start_matches(' ')))
}

fn decode_object(part: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}
