//! Auditing of administrative changes. Every change that a client requests passes through this module.
//!
//! Invariant: an audit entry holds the requested change and its result, but never a password, a key, or a config value
//! that could be one.
//!
//! Invariant: a change fails unless [`sync_acls`] has succeeded for its request. A handler that omits that call
//! therefore fails in every test, also on a single node.

use std::fmt::Display;
use std::iter::once;

use engine::node::coordinators::{self, Stopping};
use engine_control::controller::{ConfigResource, ControllerReply, ControllerRequest};
use engine_coordinator::CoordinatorKind;
use engine_metadata::acls::AclBinding;
use engine_metadata::configs::broker_configs;
use serde_json::{Value, json};
use wire::protocol::{ApiError, ErrorCode};

use crate::apis::Api;
use crate::broker::Broker;
use crate::handlers::access::is_subject_to_acls;
use crate::limits::{AUDIT_LINES_PER_REQUEST, AUDIT_REJECTED_ITEMS, AUDIT_RESOURCE_BYTES};
use crate::request::{AclState, RequestContext};
use crate::security::audit::{AuditEvent, split_into_lists};

/// Asks the controller whether this node's copy of the ACLs is up to date, and records the result in the request. The
/// caller must authorize the change after this call. Further calls for the same request have no effect.
///
/// Admin requests are authorized only by the node that receives them, not by the controller. Without this check, a user
/// whose permissions were revoked could grant them back through a node that has not seen the revocation yet.
pub async fn sync_acls(broker: &Broker, context: &RequestContext) {
    if context.acl_state.get() != AclState::Unchecked {
        return;
    }
    let is_current = broker.config.node.cluster.is_none()
        || !is_subject_to_acls(broker, context)
        || match broker.core.controller(ControllerRequest::DescribeQuorum).await {
            Some(ControllerReply::DescribeQuorum(Ok(Some(state)))) => broker.image().offset >= state.committed,
            _ => false,
        };
    context.acl_state.set(if is_current { AclState::Current } else { AclState::Stale });
}

/// Checks the result of [`sync_acls`] before a change.
///
/// # Errors
/// If the request may have been authorized with outdated ACLs.
pub fn check_acls_are_current(context: &RequestContext) -> Result<(), ApiError> {
    let reason = "This node cannot confirm that its ACLs are up to date, so nothing was changed. Check that a majority \
                  of the controllers is running.";
    match context.acl_state.get() {
        AclState::Current => Ok(()),
        AclState::Unchecked | AclState::Stale => Err(ApiError::new(ErrorCode::RequestTimedOut, reason)),
    }
}

/// Creates the internal topic of the coordinators of `kind` for a client, unless it exists. `authorize` repeats the
/// request's authorization once the ACLs are confirmed. The inner error is the one for the response.
///
/// # Errors
/// If the node is stopping.
pub async fn ensure_internal_topic(
    broker: &Broker,
    context: &RequestContext,
    kind: CoordinatorKind,
    authorize: impl FnOnce() -> Result<(), ErrorCode>,
) -> Result<Result<(), ErrorCode>, Stopping> {
    if broker.image().topic(kind.topic()).is_some() {
        return Ok(Ok(()));
    }
    sync_acls(broker, context).await;
    match check_acls_are_current(context).or(Err(ErrorCode::CoordinatorNotAvailable)).and_then(|()| authorize()) {
        Ok(()) => coordinators::ensure_topic(&broker.core, kind).await,
        Err(error) => Ok(Err(error)),
    }
}

/// Sends a client's change request to the controller and audits the result. Rejects the request if this node's ACLs are
/// stale. Returns `None` if the node is stopping.
pub async fn submit(broker: &Broker, context: &RequestContext, request: ControllerRequest) -> Option<ControllerReply> {
    let descriptions = broker.audit.is_enabled().then(|| split_into_lists(items(&request), AUDIT_LINES_PER_REQUEST));
    let reply = match check_acls_are_current(context) {
        Ok(()) => broker.core.controller(request).await,
        Err(error) => Some(request.rejected(&error)),
    };
    if let Some(descriptions) = descriptions {
        write(broker, context, descriptions, reply.as_ref().map_or(vec![ErrorCode::RequestTimedOut], errors));
    }
    reply
}

/// Writes the audit log entry for an admin request that does not go through the controller. `items` pairs each affected
/// resource with its error code in the response.
///
/// Items beyond the entry's size limit are never formatted, because a request may have a million with long names.
pub fn audit(broker: &Broker, context: &RequestContext, items: impl IntoIterator<Item = (impl Display, i16)>) {
    if broker.audit.is_enabled() {
        let mut errors = Vec::new();
        let items = items
            .into_iter()
            .map(|(item, code)| (item, ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError)));
        // Denials have already been audited, under an event type that any client can flood.
        let items = items.filter(|(_, error)| !error.name().ends_with("AUTHORIZATION_FAILED")).map(|(item, error)| {
            errors.push(error);
            item
        });
        let descriptions = split_into_lists(items, AUDIT_LINES_PER_REQUEST);
        write(broker, context, descriptions, errors);
    }
}

/// Writes the changes of an admin request to the audit log, one line per element of `lists`. Every line repeats
/// `errors`, the results of the whole request in response order. The dispatcher delays the response for the
/// lines that do not fit into the queue.
fn write(broker: &Broker, context: &RequestContext, mut lists: Vec<Vec<String>>, mut errors: Vec<ErrorCode>) {
    // A change that timed out may still take effect.
    let may_be_done = errors.iter().any(|error| matches!(error, ErrorCode::None | ErrorCode::RequestTimedOut));
    let event = match context.api {
        _ if !may_be_done || context.acl_state.get() == AclState::Stale => AuditEvent::Rejected,
        Api::CreateDelegationToken | Api::RenewDelegationToken | Api::ExpireDelegationToken => AuditEvent::Token,
        _ => AuditEvent::Change,
    };
    if event == AuditEvent::Rejected {
        // Any client can trigger these lines, so keep them short.
        lists.truncate(1);
        lists.iter_mut().for_each(|list| list.truncate(AUDIT_REJECTED_ITEMS));
        errors.truncate(AUDIT_REJECTED_ITEMS);
    }
    let result: Value = match errors.iter().all(|error| *error == ErrorCode::None) {
        true => "done".into(),
        false => split_into_lists(errors.iter().map(|error| error.name()), 1).concat().into(),
    };
    let details = json!({ "api": context.api_key.name(), "result": result });
    let actor = context.client.audit_actor();
    let mut pending = context.pending_audit.take().unwrap_or_default();
    broker.audit.record_change(broker.io().wall_clock_ms(), event, &actor, details, lists, &mut pending);
    if !pending.is_empty() {
        context.pending_audit.set(Some(pending));
    }
}

/// Describes each change in `request` for the audit log. Yields nothing for a `validate_only` request.
fn items(request: &ControllerRequest) -> Box<dyn Iterator<Item = String> + '_> {
    use ControllerRequest as R;
    match request {
        R::CreateTopics { topics, validate_only: false } => Box::new(topics.iter().map(|topic| topic.name.clone())),
        R::DeleteTopics(topics) => {
            Box::new(topics.iter().map(|topic| topic.name.clone().unwrap_or_else(|| topic.id.to_string())))
        }
        R::CreatePartitions { topics, validate_only: false } => {
            Box::new(topics.iter().map(|it| format!("{} to {}", it.name, it.count)))
        }
        R::IncrementalAlterConfigs { resources, validate_only: false } => {
            Box::new(resources.iter().flat_map(|(resource, changes)| {
                let resource = AuditedResource::new(resource);
                changes.iter().map(move |it| resource.describe_change(&it.name, it.operation, it.value.as_deref()))
            }))
        }
        R::AlterConfigs { resources, validate_only: false } => {
            Box::new(resources.iter().flat_map(|(resource, settings)| {
                let resource = AuditedResource::new(resource);
                let first = format!("{}: all configs are replaced", resource.label);
                let set = settings.iter().map(move |(name, value)| resource.describe_change(name, 0, value.as_deref()));
                once(first).chain(set)
            }))
        }
        R::ElectLeaders { kind, partitions } => {
            Box::new(partitions.iter().map(move |(topic, index)| format!("{topic}-{index}: {kind:?}")))
        }
        R::Reassign { reassignments: wishes, .. } => {
            Box::new(wishes.iter().map(|it| format!("{}-{} to {:?}", it.topic, it.partition, it.replicas)))
        }
        R::UnregisterBroker(id) | R::UnregisterController(id) | R::AddVoter(id, _) | R::RemoveVoter(id, _) => {
            Box::new(once(format!("node {id}")))
        }
        R::CreateAcls(bindings) => Box::new(bindings.iter().map(acl)),
        R::DeleteAcls(filters) => Box::new(filters.iter().map(|filter| format!("{filter:?}"))),
        R::AlterClientQuotas { alterations, validate_only: false } => {
            Box::new(alterations.iter().map(|it| format!("{:?}: {:?}", it.entity, it.values)))
        }
        R::AlterUserScramCredentials(alterations) => Box::new(alterations.iter().map(|it| {
            format!("{} {} for mechanism {}", if it.secret.is_some() { "set" } else { "delete" }, it.user, it.mechanism)
        })),
        R::CreateDelegationToken(id, token) => Box::new(once(format!("{id} for {}", token.owner))),
        R::SetDelegationTokenExpiry { id, expiry_ms, .. } => Box::new(once(format!("{id} until {expiry_ms}"))),
        R::UpdateFeatures { updates, validate_only: false } => {
            Box::new(updates.iter().map(|it| format!("{} to {}", it.name, it.level)))
        }
        R::CreateTopics { .. }
        | R::CreatePartitions { .. }
        | R::IncrementalAlterConfigs { .. }
        | R::AlterConfigs { .. }
        | R::AlterClientQuotas { .. }
        | R::UpdateFeatures { .. } => Box::new(std::iter::empty()),
        R::AllocateProducerIds { .. }
        | R::RegisterBroker(_)
        | R::JoinCluster(_)
        | R::FenceBrokers(_)
        | R::UnfenceBrokers(_)
        | R::AlterPartitions(_)
        | R::RebalanceLeaders
        | R::RestoreLeaders(_)
        | R::SetCondition { .. }
        | R::ReserveSchemaIds { .. }
        | R::RelieveLeaders(_)
        | R::ExpireHandovers(_)
        | R::ReportLogEnds(_)
        | R::ExpireContests
        | R::RestoreVote(..)
        | R::ChangeRemote(_)
        | R::ChangeMirror(..)
        | R::UpdateMirroredPartitions(_)
        | R::RestoreRemote(_)
        | R::MaintainPartitions
        | R::Operate(_)
        | R::Operations(_)
        | R::AnnounceNode(_)
        | R::InitScram { .. }
        | R::DescribeQuorum => unreachable!(
            "an internal controller request reached the audit log, which records only changes requested by clients"
        ),
    }
}

/// A resource whose configs a request changes. Its name is formatted once, because a request may pair a long name with
/// many changes.
struct AuditedResource {
    /// The resource's type and name, truncated to [`AUDIT_RESOURCE_BYTES`].
    label: String,
    is_broker: bool,
}

impl AuditedResource {
    fn new(resource: &ConfigResource) -> AuditedResource {
        let mut label = format!("{resource:?}");
        label.truncate(label.floor_char_boundary(AUDIT_RESOURCE_BYTES));
        AuditedResource { label, is_broker: matches!(resource, ConfigResource::Broker(_)) }
    }

    fn describe_change(&self, name: &str, operation: i8, value: Option<&str>) -> String {
        let is_plain = match self.is_broker {
            true => broker_configs::is_safe_to_display(name, value.unwrap_or_default()),
            false => !["password", "secret", "jaas", "ssl.", ".url"].iter().any(|word| name.contains(word)),
        };
        let operation = ["set", "delete", "append", "subtract"].get(operation as usize).unwrap_or(&"?");
        let value = value.map(|value| format!("={}", if is_plain { value } else { "[hidden]" }));
        format!("{}: {operation} {name}{}", self.label, value.unwrap_or_default())
    }
}

fn acl(AclBinding { resource, rule }: &AclBinding) -> String {
    let (permission, operation, kind, pattern) = (rule.permission, rule.operation, resource.kind, resource.pattern);
    format!(
        "{permission:?} {} from {} {operation:?} on {kind:?} {pattern:?} {}",
        rule.principal, rule.host, resource.name
    )
}

fn errors(reply: &ControllerReply) -> Vec<ErrorCode> {
    use ControllerReply as R;
    fn error<T>(result: &Result<T, ApiError>) -> ErrorCode {
        result.as_ref().map_or_else(|api_error| api_error.error, |_| ErrorCode::None)
    }
    match reply {
        R::CreateTopics(topics) => topics.iter().map(|topic| error(&topic.result)).collect(),
        R::DeleteTopics(topics) => topics.iter().map(|topic| error(&topic.result)).collect(),
        R::CreatePartitions(results) | R::AlterUserScramCredentials(results) => {
            results.iter().map(|(_, it)| error(it)).collect()
        }
        R::AlterConfigs(results) => results.iter().map(|(_, it)| error(it)).collect(),
        R::Partitions(results) | R::CreateAcls(results) | R::AlterClientQuotas(results) => {
            results.iter().map(error).collect()
        }
        R::DeleteAcls(results) => results.iter().map(error).collect(),
        R::Done(result) | R::UpdateFeatures(result) => vec![error(result)],
        R::AllocateProducerIds(_)
        | R::RegisterBroker(_)
        | R::JoinCluster(_)
        | R::Pending(_)
        | R::Operations(_)
        | R::AlterPartitions(_)
        | R::DescribeQuorum(_) => {
            unreachable!(
                "the reply to an internal controller request reached the audit log, which records only changes \
                 requested by clients"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_control::controller::ConfigChange;

    use super::*;
    use crate::limits::AUDIT_TEXT_BYTES;

    #[test]
    fn a_long_resource_name_is_not_repeated_in_full_and_does_not_hide_the_change() {
        let change =
            ConfigChange { name: "share.isolation.level".to_owned(), operation: 0, value: Some("x".to_owned()) };
        let resources = vec![(ConfigResource::Group("g".repeat(32_000)), vec![change])];
        let request = ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false };
        let item = items(&request).next().expect("the request has a change");
        assert!(item.len() <= AUDIT_TEXT_BYTES && item.ends_with(": set share.isolation.level=x"), "{item}");
    }
}
