//! The FindCoordinator handler.
//!
//! A key's coordinator is the leader of the internal topic partition that the key hashes to. Each internal topic is
//! created on the first lookup that needs it.

use std::rc::Rc;

use engine::node;
use engine_coordinator::CoordinatorKind;
use engine_coordinator::share_state::SharePartitionKey;
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use wire::protocol::{ErrorCode, Str};

use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};

/// First FindCoordinator version that carries a list of keys.
const BATCHED_VERSION: i16 = 4;
/// FindCoordinator key type for looking up a group's coordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
const SHARE_KEY: i8 = 2;
/// First FindCoordinator version that supports share coordinators.
const SHARE_KEY_VERSION: i16 = 6;

/// Handles FindCoordinator for groups, transactional ids and share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn find(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: FindCoordinatorRequest<'_> = context.decode()?;
    let kind = match request.key_type {
        GROUP_KEY => Ok(CoordinatorKind::Group),
        TRANSACTION_KEY => Ok(CoordinatorKind::Transaction),
        SHARE_KEY if context.version >= SHARE_KEY_VERSION => Ok(CoordinatorKind::Share),
        _ => Err(ErrorCode::InvalidRequest),
    };
    let may_find = |key: &str| match kind {
        Ok(CoordinatorKind::Group) => authorize(broker, context, Operation::Describe, Resource::Group(key)),
        Ok(CoordinatorKind::Transaction) => {
            authorize(broker, context, Operation::Describe, Resource::TransactionalId(key))
        }
        Ok(CoordinatorKind::Share) => {
            authorize(broker, context, Operation::ClusterAction, Resource::Cluster)?;
            let is_valid = node::share_groups::are_enabled(&broker.core) && SharePartitionKey::is_coordinator_key(key);
            if is_valid { Ok(()) } else { Err(ErrorCode::InvalidRequest) }
        }
        Err(error) => Err(error),
    };
    let keys = match context.version < BATCHED_VERSION {
        true => std::slice::from_ref(&request.key),
        false => &request.coordinator_keys[..],
    };
    let yield_budget = YieldBudget::new(broker.io());
    let mut allowed_key = None;
    for key in keys {
        yield_budget.spend(1).await;
        if may_find(key).is_ok() {
            allowed_key = Some(key);
            break;
        }
    }
    // Create the internal topic only if the client is authorized for at least one key.
    let created = match (kind, allowed_key) {
        (Ok(kind), Some(key)) => {
            let authorize = || may_find(key).or(Err(ErrorCode::CoordinatorNotAvailable));
            changes::ensure_internal_topic(broker, context, kind, authorize).await?.map(|()| kind)
        }
        _ => kind,
    };
    let image = broker.image();
    // Returns the coordinator's node id, host and port, or an error code.
    let find = |key: &str| {
        let kind = may_find(key).and(created)?;
        let leader = node::coordinators::leader(&image, kind, key).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let endpoint =
            Broker::endpoint(&image, leader, context.listener()).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        Ok((leader, Str::Borrowed(&*endpoint.host), i32::from(endpoint.port)))
    };
    let no_node = || (-1, Str::Borrowed(""), -1);
    if context.version < BATCHED_VERSION {
        let found = find(&request.key);
        let error = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let (node_id, host, port) = found.unwrap_or_else(|_| no_node());
        let error_message = Some(Str::Borrowed(if error == ErrorCode::None { "NONE" } else { message(error) }));
        let error_code = error.code();
        let response = FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() };
        return context.respond(&response);
    }
    let coordinators = yield_budget.map(keys, |key| {
        let found = find(key);
        let error = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let (node_id, host, port) = found.unwrap_or_else(|_| no_node());
        let error_message = Some(Str::Borrowed(message(error)));
        Coordinator { key: key.clone(), node_id, host, port, error_code: error.code(), error_message }
    });
    context.respond(&FindCoordinatorResponse {
        coordinators: coordinators.await,
        error_message: Some(Str::Borrowed("")),
        ..Default::default()
    })
}

fn message(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::None => "",
        ErrorCode::InvalidRequest => "The coordinator key type is not supported, or the key is invalid.",
        ErrorCode::GroupAuthorizationFailed | ErrorCode::TransactionalIdAuthorizationFailed => denial_message(error),
        _ => "The coordinator is not available.",
    }
}
