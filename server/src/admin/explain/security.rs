//! The rules for the certificates, logins and authorizers of nodes.

use corelog_broker::limits::EXPIRY_WARNING_DAYS;
use engine_runtime::version::Version;

use super::command::Command;
use super::facts::{Facts, NodeFacts};
use super::finding::{Cause, Finding};
use super::words::{join, millis};

const EXPIRY_WARNING_MS: i64 = EXPIRY_WARNING_DAYS * 86_400_000;

/// Returns the findings about node `id`, whose facts are `node`.
pub(super) fn diagnose(facts: &Facts, id: i32, node: &NodeFacts) -> impl Iterator<Item = Finding> {
    let findings = [
        missing_authorizer(facts, id, node),
        missing_signing_keys(id, node),
        certificates(facts, id, node),
        groups_before_upgrade(id, node),
        other_groups_claim(facts, id, node),
    ];
    findings.into_iter().flatten()
}

/// Returns the finding that the node has no authorizer although another broker has one.
fn missing_authorizer(facts: &Facts, id: i32, node: &NodeFacts) -> Option<Finding> {
    let is_expected = facts.nodes.values().any(|node| node.has_authorizer == Some(true));
    (is_expected && node.has_authorizer == Some(false)).then(|| {
        Finding::new(Cause::AuthorizerMissing, format!("Node {id} does not enforce ACLs, but other brokers do."))
            .detail("Every client that the node admits has full access through it.")
            .step(format!("set authorizer.class.name on node {id}, and restart the node"), None)
    })
}

/// Returns the finding that the node cannot check OAuth tokens.
fn missing_signing_keys(id: i32, node: &NodeFacts) -> Option<Finding> {
    let listeners = &node.listeners_without_signing_keys;
    (!listeners.is_empty()).then(|| {
        let summary = format!("Node {id} has no OAuth signing keys, so token logins on {} fail.", join(listeners));
        Finding::new(Cause::SigningKeysMissing, summary)
            .detail("The node keeps trying to load the keys, and clients keep trying to log in.")
            .step("find the reason in the node's log under \"JWKS\"", None)
            .step("check the provider, and sasl.oauthbearer.jwks.endpoint.url", None)
    })
}

/// Returns the finding that a certificate of the node has expired, or is about to.
fn certificates(facts: &Facts, id: i32, node: &NodeFacts) -> Option<Finding> {
    let expiries = &node.security.certificate_expiries_ms;
    let first_ms = *expiries.values().min()?;
    let listeners = join(expiries.iter().filter(|(_, ms)| **ms == first_ms).map(|(listener, _)| listener));
    let left_ms = first_ms.saturating_sub(facts.now_ms);
    let time = millis(left_ms.unsigned_abs());
    let (cause, event) = match left_ms {
        ..0 => (Cause::CertificateExpired, format!("expired {time} ago")),
        0..EXPIRY_WARNING_MS => (Cause::CertificateExpiring, format!("expires in {time}")),
        _ => return None,
    };
    let finding = Finding::new(cause, format!("The certificate of node {id} for {listeners} {event}."))
        .detail("Clients and other nodes cannot connect to a listener whose certificate has expired.")
        .step("renew the certificate, and replace its file; the node loads it without a restart", None);
    Some(finding)
}

/// Returns the finding that the node refuses token logins until the cluster's upgrade is finalized.
fn groups_before_upgrade(id: i32, node: &NodeFacts) -> Option<Finding> {
    let level = node.level?;
    (level < Version::V4.level() && !node.security.groups_claims.as_ref()?.is_empty()).then(|| {
        Finding::new(Cause::GroupsNeedUpgrade, format!("Node {id} refuses all OAuth logins."))
            .detail(format!("It reads groups, which needs corelog.version 4, but the cluster is at level {level}."))
            .step("upgrade every node, and then finalize the upgrade", Command::Status)
            .step("until then, remove sasl.oauthbearer.groups.claim.name", None)
    })
}

/// Returns the finding that the node does not read a claim with groups that another broker reads.
fn other_groups_claim(facts: &Facts, id: i32, node: &NodeFacts) -> Option<Finding> {
    let own = node.security.groups_claims.as_ref()?;
    let (other, claim) = facts.nodes.iter().find_map(|(other, it)| {
        Some((other, it.security.groups_claims.as_ref()?.iter().find(|claim| !own.contains(claim))?))
    })?;
    let summary = format!("Node {id} does not read groups from the token claim {claim}, but node {other} does.");
    let finding = Finding::new(Cause::GroupsClaimDiffers, summary)
        .detail("The ACLs for those groups have no effect on this node, not even those that deny.")
        .step("give all nodes the same sasl.oauthbearer.groups.claim.name, and restart those that change", None);
    Some(finding)
}
