//! Authorization checks for request handlers. A handler calls [`authorize`] before it acts on a resource or reveals
//! anything about it.

use engine::coordinator::group::Visible;
use engine::metadata::acls::{ResourceType, Subject};
use engine::metadata::image::MetadataImage;
use engine::protocol::ErrorCode;
use serde_json::json;

use crate::broker::Broker;
use crate::call::Call;
use crate::security::audit::{Event, short};
use crate::security::authorizer::{Operation, Resource};

/// Value of a response's `authorized_operations` field when the client did not request it.
pub const OPERATIONS_NOT_ASKED: i32 = i32::MIN;

/// Checks that the client may perform `operation` on `resource`. A denial is written to the audit log.
///
/// # Errors
/// The authorization error code for the resource type.
pub fn authorize(broker: &Broker, call: &Call, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
    if allows(broker, call, operation, resource) {
        return Ok(());
    }
    Err(deny(broker, call, operation, resource))
}

/// Returns true if ACLs apply to the client: an authorizer is configured and the client is not a super user.
pub fn is_held_by_acls(broker: &Broker, call: &Call) -> bool {
    broker.authorizer.as_ref().is_some_and(|it| !it.is_super(call.client.subject()))
}

/// Returns true if the ACLs may have changed since the metadata image `before`.
pub fn may_have_changed(broker: &Broker, before: &MetadataImage) -> bool {
    broker.authorizer.is_some() && broker.image().offset != before.offset
}

/// Repeats the authorization check for a request that has been waiting since the metadata image `before` was current.
///
/// # Errors
/// The authorization error code, if `before` allowed the operation and the current ACLs deny it.
pub fn authorize_again(
    broker: &Broker,
    call: &Call,
    before: &MetadataImage,
    operation: Operation,
    resource: Resource<'_>,
) -> Result<(), ErrorCode> {
    let authorizer = broker.authorizer.as_ref().filter(|_| may_have_changed(broker, before));
    match authorizer.is_some_and(|it| it.allows(&before.acls, call.client.subject(), operation, resource)) {
        true => authorize(broker, call, operation, resource),
        false => Ok(()),
    }
}

/// Writes a denial to the audit log and returns the error code for the client.
fn deny(broker: &Broker, call: &Call, operation: Operation, resource: Resource<'_>) -> ErrorCode {
    broker.audit.note(broker.io().wall_clock_ms(), Event::Denied, &call.client.who(), || {
        let (operation, kind) = (format!("{operation:?}"), format!("{:?}", resource.kind()));
        json!({ "api": call.api_key.name(), "operation": operation, "resource_type": kind, "resource": short(resource.name()) })
    });
    resource.error()
}

/// Returns true if the client may perform `operation` on `resource`, without auditing a denial. Use this to filter
/// results, or when another check may still grant access.
pub fn allows(broker: &Broker, call: &Call, operation: Operation, resource: Resource<'_>) -> bool {
    let Some(authorizer) = &broker.authorizer else { return true };
    let image = broker.image();
    let decide = || authorizer.allows(&image.acls, call.client.subject(), operation, resource);
    match (resource, operation) {
        (Resource::Topic(topic), Operation::Read | Operation::Write) => {
            broker.decisions.borrow_mut().allows(image.offset, call.client.number, operation, topic, decide)
        }
        _ => decide(),
    }
}

/// Returns true if the client may perform `operation` on at least one topic. As in Kafka, a topic named `hardcode`
/// stands in for the topics that no ACL names.
pub fn allows_on_any_topic(broker: &Broker, call: &Call, operation: Operation) -> bool {
    let Some(authorizer) = &broker.authorizer else { return true };
    let (acls, subject) = (broker.image().acls.clone(), call.client.subject());
    acls.allows_on_any(subject, ResourceType::Topic, operation)
        || authorizer.allows(&acls, subject, operation, Resource::Topic("hardcode"))
}

/// Returns a filter for the topics that the client may describe, based on a snapshot of the current ACLs.
pub fn visible_topics(broker: &Broker, call: &Call) -> Visible {
    let Some(authorizer) = broker.authorizer.clone() else { return Visible::default() };
    let acls = broker.image().acls.clone();
    let (principal, host) = (call.client.subject().principal.to_owned(), call.client.host.clone());
    Visible::only(move |topic| {
        let subject = Subject { principal: &principal, host: &host };
        authorizer.allows(&acls, subject, Operation::Describe, Resource::Topic(topic))
    })
}

/// Returns the operations that the client may perform on `resource`, as a bit set indexed by `AclOperation` code.
pub fn authorized_operations(broker: &Broker, call: &Call, resource: Resource<'_>) -> i32 {
    let allowed = resource.operations().iter().filter(|operation| allows(broker, call, **operation, resource));
    allowed.fold(0, |bits, operation| bits | 1 << operation.code())
}
