//! Routes each operation on a fetch session to the core that holds the session.
//!
//! A session is created on the core of the client's connection, and its id identifies that core. A client that keeps
//! its connection therefore causes no messages between cores. A client that continues the session on another connection
//! may reach another core, which then calls the session's core. The new session of a full request is local again.
//!
//! Invariant: a session id, modulo the number of serving cores, is the index of the core that holds the session.

use std::cell::RefMut;

use engine_coordinator::fetching::{
    Fetch, FetchPartitions, FetchSessionRequest, FetchSessions, Finished, NO_SESSION, SessionCall, SessionReply,
};
use wire::protocol::ErrorCode;

use super::Core;

/// Returns the bytes of memory reserved by fetch session `id`, or 0 if it does not exist. The value is also an upper
/// bound on the size of a Fetch response for the session, without the records.
pub async fn bytes_of(core: &Core, id: i32) -> usize {
    let Some(holder) = other_holder(core, id) else { return sessions(core).bytes_of(id) };
    match call(core, holder, SessionCall::BytesOf(id)).await {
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
            None => sessions(core).close(principal, id),
            Some(holder) => _ = call(core, holder, SessionCall::Close(principal.to_owned(), id)).await,
        }
        return Ok(Fetch::full(request, previous()));
    }
    let Some(holder) = holder else {
        return sessions(core).begin(core.io().coarse_now(), principal, request);
    };
    match call(core, holder, SessionCall::Begin(principal.to_owned(), request)).await {
        Some(SessionReply::Begin(fetch)) => fetch.map(|fetch| *fetch),
        _ => Err(ErrorCode::FetchSessionIdNotFound),
    }
}

/// Creates or updates the session after the results of `fetch` have been recorded. Returns `None` if the node is shutting
/// down.
pub async fn finish(core: &Core, principal: &str, fetch: Fetch) -> Option<Finished> {
    let id = fetch.session_id();
    let Some(holder) = other_holder(core, id) else {
        let io = core.io();
        let cores = core.config().serving_cores() as u64;
        let new_id = || io.random_u64() % ((1 << 31) / cores) * cores + io.core() as u64;
        return Some(sessions(core).finish(io.coarse_now(), principal, fetch, new_id));
    };
    call(core, holder, SessionCall::Finish(principal.to_owned(), fetch)).await.map(|_| Finished::InSession(id))
}

/// Returns the core that would hold session `id`, unless that is this core or no session can have that id.
fn other_holder(core: &Core, id: i32) -> Option<usize> {
    (id > NO_SESSION).then(|| id as usize % core.config().serving_cores()).filter(|holder| *holder != core.io().core())
}

fn sessions(core: &Core) -> RefMut<'_, FetchSessions> {
    core.0.fetch_sessions.get().expect("only the serving cores of a broker handle fetches").borrow_mut()
}

/// Calls the sessions of another core. Returns `None` if the node is shutting down.
async fn call(core: &Core, holder: usize, call: SessionCall) -> Option<SessionReply> {
    core.call(holder, async move |core: Core| sessions(&core).serve(core.io().now(), call)).await
}
