//! The FindCoordinator handler.
//!
//! A key's coordinator is the leader of the internal topic partition that the key hashes to. Each internal topic is
//! created on the first lookup that needs it.

use std::rc::Rc;

use engine::coordinator::Kind;
use engine::coordinator::share_state::SharePartitionKey;
use engine::node;
use engine::protocol::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use engine::protocol::{ErrorCode, Str};

use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource, sentence};

/// First FindCoordinator version that carries a list of keys.
const BATCHED: i16 = 4;
/// FindCoordinator key type of a group id. The other key types follow.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
const SHARE_KEY: i8 = 2;
/// First FindCoordinator version that supports share coordinators.
const FINDS_SHARES: i16 = 6;

/// Handles FindCoordinator for groups, transactional ids and share partitions.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn find(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: FindCoordinatorRequest<'_> = call.decode()?;
    let kind = match request.key_type {
        GROUP_KEY => Ok(Kind::Group),
        TRANSACTION_KEY => Ok(Kind::Transaction),
        SHARE_KEY if call.version >= FINDS_SHARES => Ok(Kind::Share),
        _ => Err(ErrorCode::InvalidRequest),
    };
    let may_find = |key: &str| match kind {
        Ok(Kind::Group) => authorize(broker, call, Operation::Describe, Resource::Group(key)),
        Ok(Kind::Transaction) => authorize(broker, call, Operation::Describe, Resource::TransactionalId(key)),
        Ok(Kind::Share) => {
            authorize(broker, call, Operation::ClusterAction, Resource::Cluster)?;
            let is_right = node::share_groups::are_enabled(&broker.core) && SharePartitionKey::is_coordinator_key(key);
            if is_right { Ok(()) } else { Err(ErrorCode::InvalidRequest) }
        }
        Err(error) => Err(error),
    };
    let mut keys = request.coordinator_keys.iter().map(|key| &**key);
    let asks_for_some = match call.version < BATCHED {
        true => may_find(&request.key).is_ok(),
        false => keys.any(|key| may_find(key).is_ok()),
    };
    // Create the internal topic only if the client is authorized for at least one key.
    let made = match kind {
        Ok(kind) if asks_for_some => node::coordinators::make_topic(&broker.core, kind).await?.map(|()| kind),
        kind => kind,
    };
    let image = broker.image();
    // Returns the coordinator's node id, host and port, or an error code.
    let find = |key: &str| {
        let kind = may_find(key).and(made)?;
        let leader = node::coordinators::leader(&image, kind, key).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let endpoint = Broker::endpoint(&image, leader, call.listener()).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        Ok((leader, Str::Borrowed(&*endpoint.host), i32::from(endpoint.port)))
    };
    let nowhere = || (-1, Str::Borrowed(""), -1);
    if call.version < BATCHED {
        let found = find(&request.key);
        let error = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let (node_id, host, port) = found.unwrap_or_else(|_| nowhere());
        let error_message = Some(Str::Borrowed(if error == ErrorCode::None { "NONE" } else { message(error) }));
        let error_code = error.code();
        let response = FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() };
        return call.answer(&response);
    }
    let coordinators = request.coordinator_keys.iter().map(|key| {
        let found = find(key);
        let error = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let (node_id, host, port) = found.unwrap_or_else(|_| nowhere());
        let error_message = Some(Str::Borrowed(message(error)));
        Coordinator { key: key.clone(), node_id, host, port, error_code: error.code(), error_message }
    });
    call.answer(&FindCoordinatorResponse {
        coordinators: coordinators.collect(),
        error_message: Some(Str::Borrowed("")),
        ..Default::default()
    })
}

fn message(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::None => "",
        ErrorCode::InvalidRequest => "The coordinator key type is not supported, or the key is invalid.",
        ErrorCode::GroupAuthorizationFailed | ErrorCode::TransactionalIdAuthorizationFailed => sentence(error),
        _ => "The coordinator is not available.",
    }
}
