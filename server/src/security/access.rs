//! What the client of a call may do: a handler asks [`authorize`] before it does anything, or tells anything, about a
//! resource.

use engine::coordinator::group::Visible;
use engine::metadata::acls::{ResourceType, Subject};
use engine::metadata::image::MetadataImage;
use engine::protocol::ErrorCode;
use serde_json::json;

use crate::broker::Broker;
use crate::call::Call;
use crate::security::audit::{Event, short};
use crate::security::authorizer::{Operation, Resource};

/// The operations were not asked for.
pub const OPERATIONS_NOT_ASKED: i32 = i32::MIN;

/// Whether the client of a call may do `operation` to `resource`.
///
/// # Errors
/// The error that the client is turned away with.
pub fn authorize(broker: &Broker, call: &Call, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
    if allows(broker, call, operation, resource) {
        return Ok(());
    }
    Err(deny(broker, call, operation, resource))
}

/// Whether ACLs have a say in what the client of a call may do.
pub fn is_held_by_acls(broker: &Broker, call: &Call) -> bool {
    broker.authorizer.as_ref().is_some_and(|it| !it.is_super(call.client.subject()))
}

/// Whether anything may be forbidden now that the image `before` has allowed.
pub fn may_have_changed(broker: &Broker, before: &MetadataImage) -> bool {
    broker.authorizer.is_some() && broker.image().offset != before.offset
}

/// Whether what the image `before` has allowed is still allowed, for a request that has waited since.
///
/// # Errors
/// The error that the client is turned away with now.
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

/// Notes that the client of a call is turned away; gives the error.
fn deny(broker: &Broker, call: &Call, operation: Operation, resource: Resource<'_>) -> ErrorCode {
    broker.audit.note(broker.io().wall_clock_ms(), Event::Denied, &call.client.who(), || {
        let (operation, kind) = (format!("{operation:?}"), format!("{:?}", resource.kind()));
        json!({ "api": call.api_key.name(), "operation": operation, "resource_type": kind, "resource": short(resource.name()) })
    });
    resource.error()
}

/// The same where a no only leaves something out, or is not the last word: the audit is not told.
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

/// Whether the client of a call may do `operation` to some topic: one that an ACL names, or any that none does. (Kafka asks
/// about a topic named `hardcode`.)
pub fn allows_on_any_topic(broker: &Broker, call: &Call, operation: Operation) -> bool {
    let Some(authorizer) = &broker.authorizer else { return true };
    let (acls, subject) = (broker.image().acls.clone(), call.client.subject());
    acls.allows_on_any(subject, ResourceType::Topic, operation)
        || authorizer.allows(&acls, subject, operation, Resource::Topic("hardcode"))
}

/// The topics that the client of a call may see, by the ACLs of now.
pub fn visible_topics(broker: &Broker, call: &Call) -> Visible {
    let Some(authorizer) = broker.authorizer.clone() else { return Visible::default() };
    let acls = broker.image().acls.clone();
    let (principal, host) = (call.client.subject().principal.to_owned(), call.client.host.clone());
    Visible::only(move |topic| {
        let subject = Subject { principal: &principal, host: &host };
        authorizer.allows(&acls, subject, Operation::Describe, Resource::Topic(topic))
    })
}

/// What the client of a call may do to `resource`, as bits of `AclOperation`.
pub fn authorized_operations(broker: &Broker, call: &Call, resource: Resource<'_>) -> i32 {
    let allowed = resource.operations().iter().filter(|operation| allows(broker, call, **operation, resource));
    allowed.fold(0, |bits, operation| bits | 1 << operation.code())
}
