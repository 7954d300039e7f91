//! Raises a cluster whose stored version is below [`Version::OLDEST_RUNNING`] to that version, and never higher, so
//! that the previous release can still run it.
//!
//! The step cannot be undone. It therefore needs a report from every voter and registered broker that its build cannot
//! serve at the stored version. While one node may still serve there, only `corelog cluster upgrade` raises the level.
//!
//! Invariants:
//!
//! - Until the level is raised, the controller writes only records of level 1.
//! - The migration allows no request that was denied before.

use std::ops::RangeInclusive;

use engine_metadata::acls::{AclBinding, Defect, PatternType, ResourceType};
use engine_metadata::configs::broker_configs::ABSENT_NODES;
use engine_metadata::features::{CORELOG_VERSION, can_serve, version};
use engine_metadata::{MetadataImage, MetadataRecord, Settings};
use engine_runtime::version::Version;
use wire::protocol::{ApiError, ErrorCode};

use super::ControllerRequest;
use super::features::{reporting_nodes, version_record};

/// The principal of the denial that replaces an Allow for an address range. It differs from that of a mirror's
/// substitutes, which the mirror removes on its own.
pub const SUBSTITUTE_USER: &str = "User:corelog-upgrade-substitute";
/// The size of the replaced ACLs after which the migration continues in another metadata log entry.
const MAX_ACL_BYTES_PER_ENTRY: usize = 256 << 10;
const TARGET: Version = Version::OLDEST_RUNNING;
/// The log target that appears at every log level, because nothing else records a replaced ACL.
const NOTICE: &str = "corelog::notice";

fn reported_levels(image: &MetadataImage, id: i32) -> Option<&RangeInclusive<i16>> {
    image.node_infos.get(&id)?.features.get(CORELOG_VERSION)
}

/// Returns the other nodes whose report the migration waits for.
fn awaited_nodes(image: &MetadataImage, settings: &Settings) -> Vec<i32> {
    let values = image.broker_values(settings);
    let is_absent = |id: i32| values.list(ABSENT_NODES).any(|absent| absent.parse() == Ok(id));
    let is_waiting = |id| reported_levels(image, id).is_some_and(|levels| *levels.start() == TARGET.level());
    let others = reporting_nodes(image).into_iter().filter(|id| *id != settings.node_id);
    others.filter(|id| !is_waiting(*id) && !is_absent(*id)).collect()
}

/// Returns true if node `id` last ran a build that serves at the cluster's version, and that also supports the target.
fn serves_and_supports_target(image: &MetadataImage, id: i32) -> bool {
    let needed = [version(image).level(), TARGET.level()];
    reported_levels(image, id).is_some_and(|levels| needed.iter().all(|level| levels.contains(level)))
}

/// Returns true if another voter should be the active controller, because only its build manages brokers at the
/// cluster's version.
pub(crate) fn prefers_other_voter(image: &MetadataImage, own: i32) -> bool {
    !can_serve(image) && image.voters.keys().any(|id| *id != own && serves_and_supports_target(image, *id))
}

/// Tells the operator what a node waits for while it cannot serve at the version of `image`.
pub fn wait_reason(image: &MetadataImage, settings: &Settings) -> String {
    let level = version(image);
    let state = format!("the cluster is at {CORELOG_VERSION} {level}, but this node serves only from level {TARGET}");
    let awaited = awaited_nodes(image, settings);
    if awaited.is_empty() {
        return format!("{state}; the active controller raises it, or logs the nodes that it waits for");
    }
    let mut remedy = "Stop all nodes, and start them with this release".to_owned();
    if awaited.iter().all(|id| serves_and_supports_target(image, *id)) {
        remedy = format!("If they are running, run `corelog cluster upgrade --to {TARGET}` through one of them");
    }
    let ids = Vec::from_iter(awaited.iter().map(i32::to_string)).join(",");
    format!(
        "{state}. The level rises once every node runs this release, which the nodes {awaited:?} have not reported. \
         {remedy}. Only if those nodes are permanently gone or have lost their disks, start the controllers with \
         --set {ABSENT_NODES}={ids}"
    )
}

/// Checks that the controller may handle `request` at the version of `image`.
///
/// # Errors
/// REQUEST_TIMED_OUT, as without an active controller, if the request could write a record of a later version.
pub(crate) fn check_request(image: &MetadataImage, request: &ControllerRequest) -> Result<(), ApiError> {
    use ControllerRequest::{AnnounceNode, DescribeQuorum, UpdateFeatures};
    if can_serve(image) || matches!(request, AnnounceNode(_) | DescribeQuorum | UpdateFeatures { .. }) {
        return Ok(());
    }
    let reason =
        format!("The active controller needs {CORELOG_VERSION} {TARGET}. Run `corelog cluster upgrade --to {TARGET}`.");
    Err(ApiError::new(ErrorCode::RequestTimedOut, reason))
}

/// Returns the records of the migration's next entry, or none if no migration is due. The last entry raises the level.
///
/// Level 1 stores an Allow for an address range without enforcing it, and every later level enforces it. Each such ACL
/// is therefore replaced first. Deleting it is not enough, because a resource without ACLs can be open to every user.
pub(crate) fn next_records(image: &MetadataImage, settings: &Settings) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    if can_serve(image) || !awaited_nodes(image, settings).is_empty() {
        return records;
    }
    let would_take_effect = |acl: &AclBinding| {
        version(image) == Version::V1
            && acl.rule.is_range_grant()
            && Defect::find(&acl.rule.principal, &acl.rule.host).is_none()
    };
    let mut bytes = 0;
    for binding in image.acls.iter().filter(would_take_effect) {
        if bytes > MAX_ACL_BYTES_PER_ENTRY {
            return records;
        }
        bytes += binding.bytes();
        tracing::warn!(
            target: NOTICE,
            "replacing the ACL '{binding}' by a Deny for {SUBSTITUTE_USER}, because an address range had no effect at \
             {CORELOG_VERSION} 1. To allow this access, {}",
            command_for(&binding).map_or("add the ACL with kafka-acls.sh".to_owned(), |it| format!("run: {it}"))
        );
        records.push(MetadataRecord::Acl { binding: binding.substitute(SUBSTITUTE_USER), removed: false });
        if image.mirrors.acls.contains_key(&binding) {
            records.push(MetadataRecord::MirroredAcl { binding: binding.clone(), mirror: None });
        }
        records.push(MetadataRecord::Acl { binding, removed: true });
    }
    tracing::info!(target: NOTICE, "raising {CORELOG_VERSION} from {} to {TARGET}, which cannot be undone", version(image));
    records.push(version_record(TARGET));
    records
}

/// Returns the shell command that adds `acl`, or `None` if `corelog acl set` or a log line cannot express it.
fn command_for(AclBinding { resource, rule }: &AclBinding) -> Option<String> {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let name = quoted(&resource.name);
    let selection = match resource.kind {
        ResourceType::Topic => format!("--topic={name}"),
        ResourceType::Group => format!("--group={name}"),
        ResourceType::TransactionalId => format!("--transactional-id={name}"),
        ResourceType::Cluster => "--cluster".to_owned(),
        ResourceType::DelegationToken | ResourceType::User => return None,
    };
    let prefixed = if resource.pattern == PatternType::Prefixed { " --prefixed" } else { "" };
    let mut operation = String::new();
    for letter in format!("{:?}", rule.operation).chars() {
        if letter.is_ascii_uppercase() && !operation.is_empty() {
            operation.push('-');
        }
        operation.push(letter.to_ascii_lowercase());
    }
    let user = quoted(&rule.principal);
    let host = quoted(&rule.host);
    let command = format!("corelog acl set --user={user} {selection}{prefixed} --operation={operation} --host={host}");
    if command.contains(char::is_control) { None } else { Some(command) }
}

#[cfg(test)]
mod tests;
