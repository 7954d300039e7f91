//! Routes each request to its handler, after reserving the memory it needs.
//!
//! Invariant: the APIs dispatched here are exactly those that ApiVersions advertises, since both come from
//! [`crate::apis`]. An unsupported API or version closes the connection without a response. The exception is
//! ApiVersions, which responds with its supported versions.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::{self, Notify, Receiver};
use engine_runtime::io::{Class, LocalFuture};
use engine_runtime::memory::{Class as Memory, Reservation};
use futures_lite::future;
use wire::protocol::ApiKey;

use crate::apis::{Api, Effect, Execution, with_api_table};
use crate::broker::Broker;
use crate::handlers::changes;
use crate::handlers::{self, produce};
use crate::request::{ConnectionError, RequestContext, Response, response_memory_class, try_reserve_response};
use crate::response_memory::{reserve_interim, wait_for_memory, with_memory};
use crate::{limits, working_memory};

/// The eventual response to a request that has been started.
#[allow(clippy::large_enum_variant, reason = "a box would be the only allocation of a Produce request")]
pub enum PendingResponse {
    /// The response is ready; `None` once it has been taken.
    Ready(Option<Response>),
    /// A Produce request whose batches have been sent to the cores that own their partitions.
    Produce(produce::InFlightProduce),
    /// A separate task will deliver the response.
    Task(Receiver<Response>),
    /// The handler runs in the task that awaits [`PendingResponse::response`]. That task must not do other work until
    /// the response is ready, because the handler may hold memory for which other requests wait.
    Handler(LocalFuture<'static, Response>),
}

impl PendingResponse {
    /// Returns the quota throttle time of a Produce request that is still in progress, or zero for any other request.
    ///
    /// It lets the connection delay the client's pipelined requests before this response is ready.
    pub fn throttle(&self) -> Duration {
        match self {
            PendingResponse::Produce(in_flight) => in_flight.throttle_time(),
            PendingResponse::Ready(_) | PendingResponse::Task(_) | PendingResponse::Handler(_) => Duration::ZERO,
        }
    }

    /// Copies the response's data out of shared buffers, if the response is ready. Returns the number of bytes copied.
    ///
    /// Without the copy, a response that holds a slice of a larger buffer keeps the whole buffer allocated.
    pub fn copy_out(&mut self) -> usize {
        let mut copied = 0;
        match self {
            PendingResponse::Ready(response) => copied = response.as_mut().map_or(0, Response::copy_out),
            // Produce responses are small, and a handler has no response yet.
            PendingResponse::Produce(_) | PendingResponse::Handler(_) => {}
            PendingResponse::Task(receiver) => receiver.modify(|response| copied = response.copy_out()),
        }
        copied
    }

    /// Returns true if the response is ready and has memory reserved from the budget category `class`.
    pub fn holds(&mut self, class: Memory) -> bool {
        let mut holds = false;
        match self {
            PendingResponse::Ready(response) => holds = response.as_ref().is_some_and(|response| response.holds(class)),
            PendingResponse::Produce(_) | PendingResponse::Handler(_) => {}
            PendingResponse::Task(receiver) => receiver.modify(|response| holds = response.holds(class)),
        }
        holds
    }

    /// Waits for the response, which can be taken only once. Cancel-safe: the future may be dropped and the method
    /// called again.
    ///
    /// # Panics
    /// If the request is a Produce that has not completed.
    pub async fn response(&mut self) -> Response {
        match self {
            PendingResponse::Ready(response) => response.take().expect("a response is taken only once"),
            PendingResponse::Produce(in_flight) => in_flight.response().await,
            PendingResponse::Task(receiver) => receiver.await.unwrap_or_else(Response::close_connection),
            PendingResponse::Handler(handler) => handler.await,
        }
    }
}

/// Starts handling a request. On return, a Produce has been queued on the cores that own its partitions; a Fetch,
/// ShareFetch, JoinGroup or SyncGroup runs in its own task; an OffsetCommit may be on its way to its coordinator; any
/// other request is complete. A Produce notifies
/// `produced` when it completes.
///
/// With `is_writer_idle`, the connection's writer runs a Fetch or ShareFetch itself, which saves a task.
///
/// # Errors
/// If the connection must be closed.
pub async fn start(
    broker: &Rc<Broker>,
    context: RequestContext,
    produced: &Notify,
    is_writer_idle: bool,
) -> Result<PendingResponse, ConnectionError> {
    match context.api.execution() {
        Execution::Pipelined => {
            reserve_estimate(broker, &context).await?;
            return Ok(PendingResponse::Produce(Box::pin(produce::start(broker, context, produced)).await?));
        }
        Execution::AwaitsRecords if is_writer_idle => {
            return Ok(PendingResponse::Handler(boxed_handler(broker.clone(), context)));
        }
        Execution::AwaitsRecords | Execution::AwaitsMembers => return Ok(spawn(broker, context)),
        Execution::Ordered => {
            if let Some(memory) = try_reserve_task(broker, &context) {
                return Ok(spawn_in_order(broker, context, memory).await);
            }
        }
        Execution::Inline => {}
    }
    if context.api.effect() == Effect::ChangesMetadata {
        changes::sync_acls(broker, &context).await;
    }
    let response = Box::pin(serve_within_memory(broker, &context)).await?;
    let mut response = match try_reserve_response(broker.core.memory_budget(), response) {
        Ok(response) => response,
        // Drop the response, and build it again once memory is available.
        Err(response) if context.api.effect() == Effect::Repeatable => {
            let bytes = response.memory;
            drop(response);
            let mut reservation = reserve(broker, &context, response_memory_class(bytes), bytes).await?;
            let response = Box::pin(serve_within_memory(broker, &context)).await?;
            reservation.shrink_to(reservation.bytes().min(response.memory));
            Response { reservation: Some(reservation), ..response }
        }
        Err(response) => response,
    };
    context.record_response(&response);
    response = with_memory(broker, &context.client, response).await;
    Ok(PendingResponse::Ready(Some(response)))
}

async fn serve_timed(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let mut work = serve(broker, context);
    let served = poll_fn(|cx| context.timed(|| work.as_mut().poll(cx))).await;
    match context.pending_audit.take() {
        None => served,
        // The box keeps the response out of the future of every other request.
        Some(pending) => {
            let io = broker.io();
            work = Box::pin(async move {
                pending.write(|| io.now(), async |time| io.sleep(time).await).await;
                served
            });
            work.await
        }
    }
}

async fn reserve(
    broker: &Broker,
    context: &RequestContext,
    class: Memory,
    bytes: usize,
) -> Result<Reservation, ConnectionError> {
    wait_for_memory(broker, &context.client, broker.core.memory_budget().empty_reservation(class), bytes).await
}

/// Runs the handler with its working memory, and again with more for as long as the handler needs more.
async fn serve_within_memory(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let estimate = working_memory::estimate(broker, context)?;
    let mut bytes = estimate;
    loop {
        let _turn = working_memory::reserve(broker, context, estimate, bytes).await?;
        let served = if context.api.effect() == Effect::Repeatable {
            // A request that changes something is not abandoned. It has a timeout of its own.
            let overdue = async { Err(working_memory::overdue(broker, context).await) };
            let served = future::or(serve_timed(broker, context), overdue).await;
            served.and_then(|response| working_memory::charge_response(broker, context, &response).map(|()| response))
        } else {
            serve_timed(broker, context).await
        };
        match served {
            Err(ConnectionError::NeedsMemory(needed)) => {
                let max = working_memory::max_bytes(broker, context);
                bytes = (needed * limits::WORKING_MEMORY_GROWTH).min(max).max(needed);
            }
            Err(error) => return Err(error),
            Ok(mut response) => {
                working_memory::release(broker, context, &mut response);
                return Ok(response);
            }
        }
    }
}

/// Reserves the working memory of a Produce, Fetch, ShareFetch, JoinGroup or SyncGroup request. Their handlers charge
/// nothing more.
async fn reserve_estimate(broker: &Broker, context: &RequestContext) -> Result<(), ConnectionError> {
    let estimate = working_memory::estimate(broker, context)?;
    working_memory::reserve(broker, context, estimate, estimate).await.map(drop)
}

/// Reserves memory for the per-partition fields of a fetch response (everything except the records), if they may be
/// large. Even a tiny incremental fetch can get a response that lists every partition of its session.
///
/// Must be called before [`reserve_estimate`]: taking the two reservations in a fixed order avoids deadlock.
async fn reserve_for_fetch_response(broker: &Broker, context: &RequestContext) -> Result<(), ConnectionError> {
    let for_request =
        if context.size() > limits::SMALL_REQUEST { context.size() * limits::FETCH_RESPONSE_FACTOR } else { 0 };
    let bytes = match context.api_key {
        ApiKey::Fetch => for_request + handlers::fetch::session_bytes(broker, context).await,
        ApiKey::ShareFetch => for_request + handlers::share_fetch::session_bytes(broker, context),
        _ => 0,
    };
    if response_memory_class(bytes) == Memory::Responses {
        let bytes = bytes.min(broker.core.memory_budget().limit(Memory::Responses) / 2);
        let reservation = reserve(broker, context, Memory::Responses, bytes).await?;
        context.fetch_memory.set(Some(Box::new(reservation)));
    }
    Ok(())
}

/// Calls the handler of any API except Produce, and returns its future.
///
/// Each handler's future is boxed separately. An `async fn` would be as large as the largest handler's future, and even
/// idle connections would hold that memory.
fn serve<'c>(
    broker: &'c Rc<Broker>,
    context: &'c RequestContext,
) -> Pin<Box<dyn Future<Output = Result<Response, ConnectionError>> + 'c>> {
    macro_rules! call {
        (Pipelined, $handler:path) => {
            unreachable!("a Produce request reached the general dispatcher instead of produce::start")
        };
        ($execution:ident, $handler:path) => {
            Box::pin($handler(broker, context))
        };
    }
    macro_rules! call_handler {
        ($($api:ident: $module:ident::$handler:ident, $execution:ident, $($property:ident),*;)*) => {
            match context.api {
                $(Api::$api => call!($execution, handlers::$module::$handler),)*
            }
        };
    }
    with_api_table!(call_handler)
}

/// Returns the work of [`spawn`], for an existing task.
fn boxed_handler(broker: Rc<Broker>, context: RequestContext) -> LocalFuture<'static, Response> {
    Box::pin(async move {
        let served = serve_in_task(&broker, &context).await;
        response_or_close(&broker, &context, served)
    })
}

/// Spawns a task to handle the request. Used for requests that may wait for other clients, such as Fetch or JoinGroup.
fn spawn(broker: &Rc<Broker>, context: RequestContext) -> PendingResponse {
    let (sender, receiver) = local::oneshot();
    let task_broker = broker.clone();
    broker.io().spawn(Class::Foreground, async move {
        sender.send(response_or_close(&task_broker, &context, serve_in_task(&task_broker, &context).await));
    });
    PendingResponse::Task(receiver)
}

fn response_or_close(broker: &Broker, context: &RequestContext, served: Result<Response, ConnectionError>) -> Response {
    let response = served.unwrap_or_else(|error| {
        tracing::debug!(%error, "request rejected; closing the connection");
        error.count(&broker.io().stats().rejections);
        Response::close_connection()
    });
    context.record_response(&response);
    response
}

/// Reserves all memory that a small request needs to run in its own task. Returns `None` if the request is large or
/// malformed, or if memory is short. The connection must then wait for the request.
fn try_reserve_task(broker: &Broker, context: &RequestContext) -> Option<Reservation> {
    let estimate =
        working_memory::estimate(broker, context).ok().filter(|_| context.size() <= limits::SMALL_REQUEST)?;
    let bytes = estimate + limits::UNRESERVED_WORKING_BYTES;
    let budget = broker.core.memory_budget();
    // Half is left to the requests that would have to wait for their working memory.
    let fits = budget.used(Memory::DecodedRequests) + bytes <= budget.limit(Memory::DecodedRequests) / 2;
    (fits && bytes <= budget.oversized_bytes()).then(|| budget.try_reserve(Memory::DecodedRequests, bytes))?
}

/// Handles a request in its own task, with `memory` from [`try_reserve_task`]. Returns when the handler has dropped
/// [`RequestContext::turn`] or has finished.
async fn spawn_in_order(broker: &Rc<Broker>, context: RequestContext, memory: Reservation) -> PendingResponse {
    let (sender, receiver) = local::oneshot();
    let (turn, turn_ended) = local::oneshot();
    context.turn.set(Some(turn));
    let task_broker = broker.clone();
    broker.io().run_or_spawn(async move {
        let served = serve_timed(&task_broker, &context).await;
        drop(memory);
        let served = served.map(|response| reserve_interim(&task_broker, response));
        sender.send(response_or_close(&task_broker, &context, served));
    });
    turn_ended.await;
    PendingResponse::Task(receiver)
}

async fn serve_in_task(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    // These requests wait for other group members, whose requests need request memory too.
    let waits_for_members = context.api.execution() == Execution::AwaitsMembers;
    if waits_for_members && !context.try_enter_purgatory(broker.core.memory_budget(), 0) {
        tracing::debug!(
            "the memory budget for waiting requests is exhausted; this JoinGroup or SyncGroup request stays \
             charged to the budget for incoming requests while it waits"
        );
    }
    reserve_for_fetch_response(broker, context).await?;
    reserve_estimate(broker, context).await?;
    let response = serve_timed(broker, context).await?;
    context.release_working_memory();
    Ok(reserve_interim(broker, response))
}
