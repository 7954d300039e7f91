//! Reads a user's groups from the claims of an OAuth token.
//!
//! Invariant: the result has all groups of the user, or is an error. A shortened list could escape a Deny.

use std::sync::Once;

use engine_metadata::acls::{GROUPS_CLAIM_CONFIG, UserGroups};
use serde_json::{Map, Value};

const MAX_GROUPS: usize = 256;
const MAX_JSON_BYTES: usize = 16 << 10;
/// The most memory that the groups of one login take.
pub const MAX_GROUPS_BYTES: usize = UserGroups::bytes_for(MAX_GROUPS, MAX_JSON_BYTES);

/// Why a listener with a groups claim admits no token below level 4, and the remedy.
pub const NEEDS_UPGRADE: &str = "OAuth logins are refused, because sasl.oauthbearer.groups.claim.name needs \
                                 corelog.version 4; run `corelog cluster upgrade`, or remove the setting until then";
const WRONG_TYPE: &str = "the token's groups are malformed: the claim must be a string or an array of strings";

/// The place of the groups in a token.
#[derive(Debug)]
pub struct GroupsClaim {
    /// The value of the config.
    pub name: String,
    /// The keys that lead to the groups, outermost first. There is at least one.
    path: Vec<String>,
    /// The warning about a token without the claim.
    warning: Once,
}

impl GroupsClaim {
    /// Parses the name of a claim, which may have dots, or a path such as `$.resource_access['my.app'].roles`.
    pub(super) fn parse(name: &str) -> Result<GroupsClaim, String> {
        let path = name.strip_prefix('$').map_or_else(|| Some(vec![name.to_owned()]), parse_path).ok_or_else(|| {
            format!(
                "{GROUPS_CLAIM_CONFIG} is '{name}'; expected the name of a claim, or a path such as \
                 $.realm_access.roles or $.resource_access['my.app'].roles"
            )
        })?;
        Ok(GroupsClaim { name: name.to_owned(), path, warning: Once::new() })
    }

    /// Returns the groups in `claims`, which are none if the claim is missing.
    pub(super) fn read(&self, claims: &Map<String, Value>) -> Result<UserGroups, &'static str> {
        let (first, inner) = self.path.split_first().expect("a path has a key");
        // OpenID Connect's distributed claims, and the flag that Microsoft Entra ID sets in their place.
        if claims.get("_claim_names").is_some_and(|names| names.get(first).is_some())
            || first == "groups" && claims.get("hasgroups").is_some_and(|flag| *flag != false)
        {
            return Err("the token does not list its groups, but refers to another source; configure the provider to \
                        put only the groups for this cluster into the token");
        }
        let mut found = claims.get(first);
        for key in inner {
            let Some(outer) = found else { break };
            found = outer.as_object().ok_or(WRONG_TYPE)?.get(key);
        }
        let Some(value) = found else {
            self.warning.call_once(|| {
                tracing::warn!(
                    claim = self.name,
                    "a token has no such claim, so no ACL for a group applies to its user; if the user has groups, \
                     correct {GROUPS_CLAIM_CONFIG}, in which a path begins with $."
                );
            });
            return Ok(UserGroups::default());
        };
        let names = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        if names.len() > MAX_GROUPS || value.to_string().len() > MAX_JSON_BYTES {
            return Err("the token has too many groups: the limits are 256 groups and 16 KiB as JSON; configure the \
                        provider to put only the groups for this cluster into the token");
        }
        names.iter().map(|name| name.as_str().ok_or(WRONG_TYPE)).collect()
    }
}

/// Parses one or more steps of the forms `.key` and `['key']`. The other forms of JSONPath would find no groups.
fn parse_path(mut rest: &str) -> Option<Vec<String>> {
    let mut path = Vec::new();
    while path.is_empty() || !rest.is_empty() {
        let (key, after) = match rest.strip_prefix("['") {
            Some(quoted) => quoted.split_once("']").filter(|(key, _)| !key.contains(['\'', '\\']))?,
            None => {
                let plain = rest.strip_prefix('.')?;
                let is_in_key = |c: char| c.is_alphanumeric() || "_-:".contains(c);
                plain.split_at(plain.find(|c| !is_in_key(c)).unwrap_or(plain.len()))
            }
        };
        if key.is_empty() {
            return None;
        }
        path.push(key.to_owned());
        rest = after;
    }
    Some(path)
}
