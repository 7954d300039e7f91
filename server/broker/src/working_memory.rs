//! Reserves a request's *working memory*: the memory for its decoded form, for the messages to other cores, and for
//! building its response.
//!
//! The first reservation follows from the request's bytes and array elements. A response can also grow with the stored
//! state, so a handler calls [`charge`] before it builds such a part. If that memory is not free at once, the handler
//! fails with [`ConnectionError::NeedsMemory`]. The dispatcher then releases everything, waits for a larger reservation,
//! and runs the handler again.
//!
//! A reservation is a loan from the tail cache where possible. An oversized one is a permit of the node's allowance, so
//! that the cores do not all make one at the same time.
//!
//! Invariant: a request never waits for working memory while it holds some.

use engine_runtime::memory::Class as Memory;
use futures_lite::future;

use crate::apis::{Api, Effect, MemoryPool};
use crate::broker::Broker;
use crate::large_requests::PoolPermit;
use crate::limits;
use crate::request::{ConnectionError, HeldMemory, RequestContext, Response, WorkingMemory};
use crate::response_memory::wait_for_memory;

/// Returns the working memory that follows from the size of a request, in bytes.
///
/// # Errors
/// If the request is malformed, or exceeds the limits for this node's memory.
pub fn estimate(broker: &Broker, context: &RequestContext) -> Result<usize, ConnectionError> {
    if context.size() <= limits::TINY_REQUEST {
        return Ok(0);
    }
    if !context.api_key.is_kafka() {
        // The handler charges a larger body itself.
        return Ok(context.size().min(limits::MAX_SMALL_BODY_BYTES) * limits::PARSED_JSON_FACTOR);
    }
    let (element_bytes, copies) = match context.api {
        Api::Produce => (limits::ELEMENT_BYTES, 0),
        Api::Fetch | Api::ShareFetch => (limits::FETCH_ELEMENT_BYTES, limits::REQUEST_COPIES),
        api if api.effect() == Effect::ChangesMetadata => (limits::CHANGE_ELEMENT_BYTES, limits::CHANGE_REQUEST_COPIES),
        _ => (limits::ELEMENT_BYTES, limits::REQUEST_COPIES),
    };
    let bytes = context.count_elements()? * element_bytes + context.size() * copies;
    if bytes > limits::UNRESERVED_WORKING_BYTES {
        check_limit(broker, context, bytes)?;
    }
    Ok(bytes)
}

/// Returns the most working memory that the request can have, in bytes.
pub fn max_bytes(broker: &Broker, context: &RequestContext) -> usize {
    let allowed = broker.core.memory_budget().allowance().max_for(context.body());
    allowed.min(limits::max_working_bytes(broker.config.node.memory_bytes))
}

fn check_limit(broker: &Broker, context: &RequestContext, bytes: usize) -> Result<(), ConnectionError> {
    if bytes <= broker.core.memory_budget().oversized_bytes() || bytes <= max_bytes(broker, context) {
        return Ok(());
    }
    Err(ConnectionError::ExceedsMemory { api_key: context.api_key, bytes, max: max_bytes(broker, context) })
}

/// Waits for `bytes` of working memory, of which `estimate` counts as charged. The caller keeps the result until the
/// handler returns.
///
/// # Errors
/// If the client disconnects first.
pub async fn reserve<'b>(
    broker: &'b Broker,
    context: &RequestContext,
    estimate: usize,
    bytes: usize,
) -> Result<Option<PoolPermit<'b>>, ConnectionError> {
    context.working_memory.replace(WorkingMemory { used: estimate, held: None });
    if bytes <= limits::UNRESERVED_WORKING_BYTES || try_borrow(broker, context, bytes) {
        return Ok(None);
    }
    let budget = broker.core.memory_budget();
    let (pool, class) = match context.api.memory_pool() {
        MemoryPool::Processing => (None, Memory::RequestProcessing),
        MemoryPool::Logs => (Some(&broker.large_log_requests), Memory::Responses),
        MemoryPool::General => (Some(&broker.large_requests), Memory::Responses),
    };
    let turn = match pool {
        Some(pool) => {
            Some(pool.acquire(&broker.core, &context.client, bytes).await.ok_or(ConnectionError::Disconnected)?)
        }
        None => None,
    };
    let mut held = HeldMemory { bytes, ..HeldMemory::default() };
    if bytes <= budget.oversized_bytes() {
        held.reservation =
            Some(wait_for_memory(broker, &context.client, budget.empty_reservation(class), bytes).await?);
    } else {
        let granted = async { Ok(budget.allowance().acquire_working(context.body(), bytes).await) };
        let disconnected = async {
            context.client.disconnected().await;
            Err(ConnectionError::Disconnected)
        };
        held.permit = Some(future::or(granted, disconnected).await?);
    }
    context.working_memory.borrow_mut().held = Some(Box::new(held));
    Ok(turn)
}

/// Completes when the request has held oversized working memory for too long, and others are waiting for the allowance.
/// The request may be waiting for one of them.
pub async fn overdue(broker: &Broker, context: &RequestContext) -> ConnectionError {
    if !context.working_memory.borrow().is_oversized() {
        return future::pending().await;
    }
    broker.io().sleep(limits::MAX_OVERSIZED_WAIT).await;
    while !broker.core.memory_budget().allowance().has_waiters() {
        broker.io().sleep(limits::REAPER_INTERVAL).await;
    }
    ConnectionError::HoldsMemory(context.api_key)
}

/// Raises the request's loan from the tail cache to `bytes`. Returns false if that is not possible without waiting.
fn try_borrow(broker: &Broker, context: &RequestContext, bytes: usize) -> bool {
    let budget = broker.core.memory_budget();
    let mut memory = context.working_memory.borrow_mut();
    let held = memory.held.get_or_insert_default();
    let more = bytes - held.bytes;
    if bytes > budget.oversized_bytes() || more > budget.available(Memory::DecodedRequests) {
        return false;
    }
    let loan = held.reservation.get_or_insert_with(|| budget.empty_reservation(Memory::DecodedRequests));
    let has_grown = loan.class() == Memory::DecodedRequests && loan.try_grow(more);
    if has_grown {
        held.bytes = bytes;
    }
    has_grown
}

/// Adds `bytes` to the request's working memory. The handler may then run again from its start, so it must not have
/// changed anything that it cannot repeat.
///
/// # Errors
/// [`ConnectionError::NeedsMemory`] if the memory is not free, and [`ConnectionError::ExceedsMemory`] if it never is.
pub fn charge(broker: &Broker, context: &RequestContext, bytes: usize) -> Result<(), ConnectionError> {
    let mut memory = context.working_memory.borrow_mut();
    memory.used += bytes;
    let used = memory.used;
    if used <= memory.reserved() {
        return Ok(());
    }
    drop(memory);
    if try_borrow(broker, context, used.next_multiple_of(limits::UNRESERVED_WORKING_BYTES)) {
        return Ok(());
    }
    check_limit(broker, context, used)?;
    Err(ConnectionError::NeedsMemory(used))
}

/// Returns the bytes that the handler can charge without any further memory.
pub fn reserved_bytes_left(context: &RequestContext) -> usize {
    let memory = context.working_memory.borrow();
    memory.reserved().saturating_sub(memory.used)
}

/// Returns the bytes that the handler can still charge, if it waits for them.
pub fn bytes_left(broker: &Broker, context: &RequestContext) -> usize {
    max_bytes(broker, context).saturating_sub(context.working_memory.borrow().used)
}

/// Like [`charge`], but only makes `bytes` available for later charges.
///
/// # Errors
/// Like [`charge`].
pub fn ensure(broker: &Broker, context: &RequestContext, bytes: usize) -> Result<(), ConnectionError> {
    charge(broker, context, bytes)?;
    context.working_memory.borrow_mut().used -= bytes;
    Ok(())
}

/// Raises the request's working memory to at least the size of `response`; see [`charge`].
///
/// # Errors
/// Like [`charge`].
pub fn charge_response(broker: &Broker, context: &RequestContext, response: &Response) -> Result<(), ConnectionError> {
    let used = context.working_memory.borrow().used;
    charge(broker, context, response.memory.saturating_sub(used))
}

/// Releases the request's working memory, except for the part that can go on to cover `response`.
pub fn release(broker: &Broker, context: &RequestContext, response: &mut Response) {
    let Some(held) = context.working_memory.take().held else { return };
    if let Some(mut permit) = held.permit.filter(|_| response.memory > broker.core.memory_budget().oversized_bytes()) {
        permit.shrink_to(response.memory);
        let last = response.chunks.pop().expect("a response that uses memory has a chunk");
        response.chunks.push(permit.attach(last));
        response.memory = 0;
        response.has_own_memory = true;
    } else if let Some(mut reservation) = held.reservation.filter(|it| it.class() == Memory::Responses) {
        reservation.shrink_to(reservation.bytes().min(response.memory));
        response.reservation.get_or_insert(reservation);
    }
}
