//! Finding coordinators, for clients and for the handlers of their requests.
//!
//! A key's coordinator is the leader of the internal topic's partition that the key's hash names. The internal
//! topics are made when somebody first looks for a coordinator.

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

/// From this version on a request names several keys.
const BATCHED: i16 = 4;
/// The codes of FindCoordinator for kinds of keys.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
const SHARE_KEY: i8 = 2;
/// From this version on share partitions have coordinators.
const FINDS_SHARES: i16 = 6;

/// Names the coordinators of groups and of transactional ids.
///
/// # Errors
/// If the request cannot be read, or the node stops.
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
    // Who may not see a single one of them makes no topics.
    let made = match kind {
        Ok(kind) if asks_for_some => node::coordinators::make_topic(&broker.core, kind).await?.map(|()| kind),
        kind => kind,
    };
    let image = broker.image();
    // Where the coordinator is; or why there is none.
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
        ErrorCode::InvalidRequest => "The coordinator type is not one that this broker has.",
        ErrorCode::GroupAuthorizationFailed | ErrorCode::TransactionalIdAuthorizationFailed => sentence(error),
        _ => "The coordinator is not available.",
    }
}
