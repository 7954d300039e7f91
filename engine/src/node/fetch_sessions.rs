//! Routes each operation on a fetch session to the shard that holds the session.
//!
//! A session is created on the core of the client's connection, and its id identifies that core. A client that keeps
//! its connection therefore causes no messages between cores. A client that continues the session on another connection
//! may reach another core, which then calls the session's shard. The new session of a full request is local again.
//!
//! Invariant: a session id, modulo the number of shards, is the index of the shard that holds the session.

use engine_coordinator::fetching::{
    Fetch, FetchPartitions, FetchSessionRequest, Finished, NO_SESSION, SessionCall, SessionReply,
};
use engine_storage::shard::message::{Reply, Request};
use wire::protocol::ErrorCode;

use super::Core;

/// Returns the bytes of memory reserved by fetch session `id`, or 0 if it does not exist. The value is also an upper
/// bound on the size of a Fetch response for the session, without the records.
pub async fn bytes_of(core: &Core, id: i32) -> usize {
    let Some(shard) = other_holder(core, id) else { return core.shard().fetch_sessions.borrow().bytes_of(id) };
    match call(core, shard, SessionCall::BytesOf(id)).await {
        Some(SessionReply::BytesOf(bytes)) => bytes,
        _ => 0,
    }
}

/// Applies a Fetch request of `principal` to its session, and returns the partitions to read. A full request starts from
/// the partitions that `previous` returns; see [`Fetch::full`].
///
/// # Errors
/// The top-level error of the response: FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH or
/// FETCH_SESSION_TOPIC_ID_ERROR.
pub async fn begin(
    core: &Core,
    principal: &str,
    request: FetchSessionRequest,
    previous: impl FnOnce() -> FetchPartitions,
) -> Result<Fetch, ErrorCode> {
    let id = request.session_id;
    let holder = other_holder(core, id);
    if request.is_full() {
        match holder {
            None => core.shard().fetch_sessions.borrow_mut().close(principal, id),
            Some(shard) => _ = call(core, shard, SessionCall::Close(principal.to_owned(), id)).await,
        }
        return Ok(Fetch::full(request, previous()));
    }
    let Some(shard) = holder else {
        return core.shard().fetch_sessions.borrow_mut().begin(core.io().coarse_now(), principal, request);
    };
    match call(core, shard, SessionCall::Begin(principal.to_owned(), request)).await {
        Some(SessionReply::Begin(fetch)) => fetch.map(|fetch| *fetch),
        _ => Err(ErrorCode::FetchSessionIdNotFound),
    }
}

/// Creates or updates the session after the results of `fetch` have been recorded. Returns `None` if the node is shutting
/// down.
pub async fn finish(core: &Core, principal: &str, fetch: Fetch) -> Option<Finished> {
    let id = fetch.session_id();
    let Some(shard) = other_holder(core, id) else {
        let (io, shards) = (core.io(), core.shards() as u64);
        let new_id = || io.random_u64() % ((1 << 31) / shards) * shards + io.core() as u64;
        return Some(core.shard().fetch_sessions.borrow_mut().finish(io.coarse_now(), principal, fetch, new_id));
    };
    call(core, shard, SessionCall::Finish(principal.to_owned(), fetch)).await.map(|_| Finished::InSession(id))
}

/// Returns the shard that would hold session `id`, unless that is this core's shard or no session can have that id.
fn other_holder(core: &Core, id: i32) -> Option<usize> {
    (id > NO_SESSION).then(|| id as usize % core.shards()).filter(|shard| *shard != core.io().core())
}

/// Calls the sessions of another shard. Returns `None` if the node is shutting down.
async fn call(core: &Core, shard: usize, call: SessionCall) -> Option<SessionReply> {
    match core.request(shard, Request::FetchSession(Box::new(call))).await? {
        Reply::FetchSession(reply) => Some(reply),
        other => unreachable!("unexpected shard reply to a fetch session call: {other:?}"),
    }
}
