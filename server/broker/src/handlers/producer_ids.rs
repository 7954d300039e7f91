//! The InitProducerId handler.
//!
//! Idempotent producers get ids from per-core blocks, which the controller allocates and never reuses. Transactional
//! producers get their id and epoch from the transaction coordinator.

use std::ops::Range;
use std::rc::Rc;

use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_coordinator::Producer;
use engine_coordinator::transaction::{TransactionReply, TransactionRequest};
use engine_metadata::remote::RESTORE_PRODUCER_ID_GAP;
use wire::protocol::ErrorCode;
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};

use super::verification;
use crate::broker::Broker;
use crate::handlers::access::{allows, allows_write_on_any_topic, authorize};
use crate::limits;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};

/// Handles InitProducerId: assigns a producer id and epoch.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn init(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: InitProducerIdRequest<'_> = context.decode()?;
    let allowed = authorize_producer(broker, context, &request).and_then(|()| check(&request));
    let assigned = match (allowed, request.transactional_id.as_deref()) {
        (Err(error), _) => Err(error),
        (Ok(()), None) => next_id(broker).await.map(|id| Producer { id, epoch: 0 }),
        (Ok(()), Some(id)) => init_transactional(broker, &request, id).await?,
    };
    context.respond(&match assigned {
        Ok(Producer { id, epoch }) => {
            InitProducerIdResponse { producer_id: id, producer_epoch: epoch, ..Default::default() }
        }
        Err(error) => InitProducerIdResponse {
            error_code: error.code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        },
    })
}

/// Checks the ACLs for an InitProducerId request.
///
/// A transactional producer needs Write on its transactional id. Any other producer needs IdempotentWrite on the
/// cluster, or Write on at least one topic.
fn authorize_producer(
    broker: &Broker,
    context: &RequestContext,
    request: &InitProducerIdRequest<'_>,
) -> Result<(), ErrorCode> {
    match request.transactional_id.as_deref() {
        Some(id) => authorize(broker, context, Operation::Write, Resource::TransactionalId(id)),
        None if allows(broker, context, Operation::IdempotentWrite, Resource::Cluster) => Ok(()),
        None if allows_write_on_any_topic(broker, context) => Ok(()),
        None => authorize(broker, context, Operation::IdempotentWrite, Resource::Cluster),
    }
}

fn check(request: &InitProducerIdRequest<'_>) -> Result<(), ErrorCode> {
    match request.transactional_id.as_deref() {
        Some("") => Err(ErrorCode::InvalidRequest),
        // The producer id and epoch must be both set or both absent.
        _ if (request.producer_id == -1) != (request.producer_epoch == -1) => Err(ErrorCode::InvalidRequest),
        _ => Ok(()),
    }
}

async fn init_transactional(
    broker: &Broker,
    request: &InitProducerIdRequest<'_>,
    id: &str,
) -> Result<Result<Producer, ErrorCode>, ConnectionError> {
    let spare_id = match next_id(broker).await {
        Ok(id) => id,
        Err(error) => return Ok(Err(error)),
    };
    let known = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let init = TransactionRequest::InitProducerId {
        transactional_id: id.to_owned(),
        timeout_ms: request.transaction_timeout_ms,
        expected: (known.id >= 0).then_some(known),
        spare_id,
    };
    Ok(match verification::send_to_coordinator(broker, id, init).await? {
        Ok(TransactionReply::Producer(producer)) => Ok(producer),
        Ok(other) => unreachable!("unexpected coordinator reply to InitProducerId: {other:?}"),
        Err(error) => Err(error),
    })
}

/// Returns an unused producer id.
///
/// Each core hands out ids from its own block, and gets a new block from the controller when that runs out. If two
/// requests get new blocks concurrently, the rest of one is discarded, so ids may have gaps.
pub(super) async fn next_id(broker: &Broker) -> Result<i64, ErrorCode> {
    // The logs that a restore has brought back may have the ids of a block from before it.
    let is_current = |id: &i64| broker.image().next_producer_id - id < RESTORE_PRODUCER_ID_GAP / 2;
    if let Some(id) = broker.producer_ids.borrow_mut().next().filter(is_current) {
        return Ok(id);
    }
    let mut ids = allocate(broker).await?;
    let id = ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
    *broker.producer_ids.borrow_mut() = ids;
    Ok(id)
}

/// Background task that gets a new block of producer ids from the controller once this core has used over half of its
/// current block. The spare ids let producers start while the cluster has no active controller.
pub async fn prefetch_ids(broker: Rc<Broker>) {
    loop {
        let left = |ids: &Range<i64>| ids.end - ids.start;
        let is_short = 2 * left(&broker.producer_ids.borrow()) < i64::from(limits::PRODUCER_ID_BLOCK);
        if is_short && let Ok(ids) = allocate(&broker).await {
            broker.producer_ids.replace(ids);
        }
        broker.io().sleep(limits::REAPER_INTERVAL).await;
    }
}

async fn allocate(broker: &Broker) -> Result<Range<i64>, ErrorCode> {
    let request = ControllerRequest::AllocateProducerIds { count: limits::PRODUCER_ID_BLOCK };
    let Some(ControllerReply::AllocateProducerIds(allocated)) = broker.core.controller(request).await else {
        return Err(ErrorCode::CoordinatorNotAvailable);
    };
    let block = allocated.map_err(|api_error| match api_error.error {
        // No controller responded. Return an error that clients retry.
        ErrorCode::RequestTimedOut => ErrorCode::CoordinatorLoadInProgress,
        error => error,
    })?;
    Ok(block.first..block.first + i64::from(block.count))
}
