//! Validates CreateAcls and DeleteAcls requests and turns them into metadata records.

use std::collections::BTreeSet;

use engine_metadata::acls::{AclBinding, AclFilter, CLUSTER_NAME, Host, ResourceType};
use engine_metadata::records::MetadataRecord;
use engine_runtime::io::BYTES_COPIED_PER_COST;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;

/// Maximum number of ACLs that one request may create or delete (Kafka's `AclControlManager.MAX_RECORDS_PER_USER_OP`).
pub(crate) const MAX_CHANGES_PER_REQUEST: usize = 10_000;
/// Maximum total size of the ACLs that one request may delete, in bytes. An ACL counts once for each filter that matches
/// it. The limit fits the maximum number of ACLs with 300 bytes of names each.
pub const MAX_DELETED_BYTES: usize = 8 << 20;

/// Creates ACLs and returns one result per binding. Creating an existing ACL succeeds.
pub(super) async fn create(context: &mut Context<'_>, bindings: &[AclBinding]) -> Vec<Result<(), ApiError>> {
    let mut fresh = BTreeSet::new();
    let mut results = Vec::with_capacity(bindings.len());
    for binding in bindings {
        context.yield_budget.spend(1).await;
        let is_new = !context.image.acls.contains(binding);
        let checked = if is_new { check(binding) } else { Ok(()) };
        let result = checked.and_then(|()| check_change_limit(fresh.len()));
        if result.is_ok() && is_new {
            fresh.insert(binding.clone());
        }
        results.push(result);
    }
    context.records.extend(fresh.into_iter().map(|binding| MetadataRecord::Acl { binding, removed: false }));
    results
}

/// The number of ACL comparisons that count as one unit of CPU work. A long request counts its work so that it yields
/// to other tasks regularly; see [`engine_runtime::io::YieldBudget`].
const ACLS_PER_COST: usize = 10;

/// Deletes ACLs. Returns the ACLs that each filter matched.
pub(super) async fn delete(context: &mut Context<'_>, filters: &[AclFilter]) -> Vec<Result<Vec<AclBinding>, ApiError>> {
    let mut to_delete = BTreeSet::new();
    let mut reported = 0;
    let mut reported_bytes = 0;
    let mut results = Vec::with_capacity(filters.len());
    for filter in filters {
        // An ACL is reported once per matching filter, so the size of the response must be limited too.
        if let Err(api_error) = check_change_limit(results.len().max(reported)) {
            results.push(Err(api_error));
            continue;
        }
        context.yield_budget.spend(1 + context.image.acls.len() / ACLS_PER_COST).await;
        let mut bytes = reported_bytes;
        let fits = |binding: &AclBinding| {
            bytes += binding.bytes();
            bytes <= MAX_DELETED_BYTES
        };
        let matching: Vec<_> = context.image.acls.matching(filter).take_while(fits).collect();
        context.yield_budget.spend((bytes - reported_bytes) / BYTES_COPIED_PER_COST).await;
        let result = check_change_limit(to_delete.len() + matching.len().saturating_sub(1))
            .and_then(|()| check_deleted_bytes(bytes));
        if result.is_ok() {
            to_delete.extend(matching.iter().cloned());
            reported += matching.len();
            reported_bytes = bytes;
        }
        results.push(result.map(|()| matching));
    }
    context.records.extend(to_delete.into_iter().map(|binding| MetadataRecord::Acl { binding, removed: true }));
    results
}

fn check_deleted_bytes(bytes: usize) -> Result<(), ApiError> {
    if bytes <= MAX_DELETED_BYTES {
        return Ok(());
    }
    let reason = format!("Cannot delete more than {} MiB of ACLs in one request.", MAX_DELETED_BYTES >> 20);
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}

fn check_change_limit(used: usize) -> Result<(), ApiError> {
    if used < MAX_CHANGES_PER_REQUEST {
        return Ok(());
    }
    let reason = format!("Cannot change more than {MAX_CHANGES_PER_REQUEST} ACLs in one request.");
    Err(ApiError::new(ErrorCode::PolicyViolation, reason))
}

/// Checks a new ACL.
///
/// # Errors
/// INVALID_REQUEST for an ACL that could never apply to a client.
pub fn check(binding: &AclBinding) -> Result<(), ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    let resource = &binding.resource;
    if resource.name.is_empty() {
        return invalid("Invalid empty resource name".to_owned());
    }
    if resource.kind == ResourceType::Cluster && resource.name != CLUSTER_NAME {
        return invalid(format!("The only valid name for the CLUSTER resource is {CLUSTER_NAME}"));
    }
    let principal = &binding.rule.principal;
    if !principal.contains(':') {
        let detail = "no colon is present separating the principal type from the principal name";
        return invalid(format!("Could not parse principal from `{principal}` ({detail})"));
    }
    check_host(&binding.rule.host)
}

/// Checks the host of a new ACL (KIP-1276).
///
/// # Errors
/// INVALID_REQUEST for an empty host or a malformed range.
pub fn check_host(host: &str) -> Result<(), ApiError> {
    let reason = match Host::parse(host) {
        _ if host.is_empty() => "The host cannot be empty. For all hosts, use *.".to_owned(),
        Host::MalformedRange => {
            format!("Invalid CIDR notation '{host:.100}': expected a range such as 10.0.0.0/8 or 2001:db8::/32.")
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(ErrorCode::InvalidRequest, reason))
}
