//! Authorization checks for request handlers. A handler calls [`authorize`] before it acts on a resource or reveals
//! anything about it.

use engine_coordinator::group::VisibleTopics;
use engine_metadata::acls::{Requester, Subject};
use engine_metadata::image::MetadataImage;
use engine_runtime::io::YieldBudget;
use serde_json::json;
use wire::protocol::ErrorCode;

use crate::broker::Broker;
use crate::request::RequestContext;
use crate::security::audit::{AuditEvent, truncate_text};
use crate::security::authorizer::{DecisionScope, Operation, Resource};

/// Value of a response's `authorized_operations` field when the client did not request it.
pub const AUTHORIZED_OPERATIONS_OMITTED: i32 = i32::MIN;

/// Checks that the client may perform `operation` on `resource`. A denial is written to the audit log.
///
/// # Errors
/// The authorization error code for the resource type.
pub fn authorize(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    resource: Resource<'_>,
) -> Result<(), ErrorCode> {
    if allows(broker, context, operation, resource) {
        return Ok(());
    }
    Err(deny(broker, context, operation, resource))
}

/// Checks that the client may describe each of `topics`, and yields between the checks.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED. Only the first denial is written to the audit log.
pub async fn authorize_subscription(
    broker: &Broker,
    context: &RequestContext,
    topics: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<(), ErrorCode> {
    let yield_budget = YieldBudget::new(broker.io());
    for topic in topics {
        yield_budget.spend(1).await;
        authorize(broker, context, Operation::Describe, Resource::Topic(topic.as_ref()))?;
    }
    Ok(())
}

/// Returns true if ACLs apply to the client: an authorizer is configured and the client is not a super user.
pub fn is_subject_to_acls(broker: &Broker, context: &RequestContext) -> bool {
    broker.authorizer.as_ref().is_some_and(|it| !it.is_super_user(context.client.subject()))
}

/// Returns true if the ACLs may have changed since the metadata image `before`.
pub fn acls_may_have_changed(broker: &Broker, before: &MetadataImage) -> bool {
    broker.authorizer.is_some() && broker.image().offset != before.offset
}

/// Checks that the client did not lose a permission while its request was waiting. `before` is the cluster metadata
/// from before the wait.
///
/// # Errors
/// The authorization error code, if `before` allowed the operation and the current ACLs deny it.
pub fn reauthorize(
    broker: &Broker,
    context: &RequestContext,
    before: &MetadataImage,
    operation: Operation,
    resource: Resource<'_>,
) -> Result<(), ErrorCode> {
    let authorizer = broker.authorizer.as_ref().filter(|_| acls_may_have_changed(broker, before));
    match authorizer
        .is_some_and(|it| with_requester(context, |client| it.allows(&before.acls, client, operation, resource)))
    {
        true => authorize(broker, context, operation, resource),
        false => Ok(()),
    }
}

/// Calls `decide` with the client's principal, host and groups.
fn with_requester(context: &RequestContext, decide: impl FnOnce(Requester<'_>) -> bool) -> bool {
    decide(Requester::new(context.client.subject(), &context.client.groups()))
}

/// Writes a denial to the audit log and returns the error code for the client.
fn deny(broker: &Broker, context: &RequestContext, operation: Operation, resource: Resource<'_>) -> ErrorCode {
    broker.audit.record(broker.io().wall_clock_ms(), AuditEvent::Denied, &context.client.audit_actor(), || {
        let (operation, kind) = (format!("{operation:?}"), format!("{:?}", resource.kind()));
        json!({ "api": context.api_key.name(), "operation": operation, "resource_type": kind, "resource": truncate_text(resource.name()) })
    });
    resource.error()
}

/// Returns true if the client may perform `operation` on `resource`, without auditing a denial. Use this to filter
/// results, or when another check may still grant access.
pub fn allows(broker: &Broker, context: &RequestContext, operation: Operation, resource: Resource<'_>) -> bool {
    let Some(authorizer) = &broker.authorizer else { return true };
    let image = broker.image();
    let decide = || with_requester(context, |client| authorizer.allows(&image.acls, client, operation, resource));
    match (resource, operation) {
        // These are the checks of Produce and Fetch.
        (Resource::Topic(_), Operation::Read)
        | (Resource::Topic(_) | Resource::TransactionalId(_), Operation::Write) => {
            let scope = DecisionScope {
                image_offset: image.offset,
                connection_id: context.client.connection_id,
                groups_epoch: context.client.groups_epoch(),
            };
            broker.authorization_cache.borrow_mut().allows(scope, operation, resource, decide)
        }
        _ => decide(),
    }
}

/// Returns true if the client may write to at least one topic. To account for topics that no ACL
/// mentions, this also checks a placeholder topic named `hardcode`, as Kafka does.
pub fn allows_write_on_any_topic(broker: &Broker, context: &RequestContext) -> bool {
    let Some(authorizer) = &broker.authorizer else { return true };
    let acls = broker.image().acls.clone();
    with_requester(context, |client| {
        acls.allows_write_on_any_topic(client)
            || authorizer.allows(&acls, client, Operation::Write, Resource::Topic("hardcode"))
    })
}

/// Returns a filter for the topics that the client may describe, based on a snapshot of the current ACLs.
pub fn visible_topics(broker: &Broker, context: &RequestContext) -> VisibleTopics {
    let Some(authorizer) = broker.authorizer.clone() else { return VisibleTopics::default() };
    let acls = broker.image().acls.clone();
    let (principal, host) = (context.client.subject().principal.to_owned(), context.client.host.clone());
    let groups = context.client.groups();
    VisibleTopics::only(move |topic| {
        let client = Requester::new(Subject { principal: &principal, host: &host }, &groups);
        authorizer.allows(&acls, client, Operation::Describe, Resource::Topic(topic))
    })
}

/// Returns the operations that the client may perform on `resource`, as a bit set indexed by `AclOperation` code.
pub fn authorized_operations(broker: &Broker, context: &RequestContext, resource: Resource<'_>) -> i32 {
    let allowed = resource.operations().iter().filter(|operation| allows(broker, context, **operation, resource));
    allowed.fold(0, |bits, operation| bits | 1 << operation.code())
}
