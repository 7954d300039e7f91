//! Limits the connections of an HTTP port.
//!
//! At the limit, a new connection replaces one that waits for its client, so idle or slow clients cannot block a probe.
//! A connection that waits for the node keeps its place. A burst of requests therefore queues up in the kernel, and
//! each response then ends its connection.
//!
//! Invariant: no connection stays in that queue for much longer than [`MAX_QUEUE_TIME`]. A request that must make way
//! after that time gets the status 503.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use engine_runtime::link::eviction::select_eviction_victim;
use futures_lite::future::{or, poll_once};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::admin::clock::now;

/// The time that a client has for its next request at the limit. It is longer while most connections wait for the node.
const GRACE: Duration = Duration::from_millis(250);
const BUSY_GRACE: Duration = Duration::from_secs(2);
/// After the queue has had connections for this long, any connection can be replaced.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(10);
/// How often a waiting connection looks for one to replace.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The activity of a connection, in the order in which connections are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// A response has begun, and no further request.
    Idle,
    /// The connection is new, reads a request, has no login, or sends a stream of events.
    Open,
    /// The node works on the complete request of an authenticated caller.
    Working,
}

/// An open connection. Each of its requests has it as an extension.
pub(super) struct OpenConnection {
    address: IpAddr,
    /// With the time at which the phase began.
    phase: Mutex<(Phase, Instant)>,
    has_queue: Arc<AtomicBool>,
    evicted: Notify,
    /// Ends the request of an evicted connection.
    cancelled: Notify,
}

impl OpenConnection {
    fn phase(&self) -> MutexGuard<'_, (Phase, Instant)> {
        self.phase.lock().expect("the lock of a connection's phase is not poisoned")
    }

    pub(super) fn enter(&self, phase: Phase) {
        *self.phase() = (phase, now());
    }

    /// Waits until the connection has been evicted, and a request in progress has had the time for its response.
    pub(super) async fn wait_for_eviction(&self) {
        self.evicted.notified().await;
        let is_working = self.phase().0 == Phase::Working;
        if is_working {
            self.cancelled.notify_one();
            sleep(GRACE).await;
        }
    }

    /// Returns the result of `handler`, or a last response with the status 503 if the connection is evicted first.
    pub(super) async fn respond(&self, handler: impl Future<Output = Response>) -> Response {
        let refusal = async {
            self.cancelled.notified().await;
            last_response("The node has too many requests. This one may have taken effect. Try again.")
        };
        or(handler, refusal).await
    }

    /// Returns true if a new connection waits for a place.
    pub(super) fn should_close(&self) -> bool {
        self.has_queue.load(Ordering::Relaxed)
    }
}

/// Returns a response with the status 503 that ends its connection.
pub(super) fn last_response(message: &str) -> Response {
    let headers = [(CONNECTION, "close"), (CONTENT_TYPE, "application/json"), (RETRY_AFTER, "1")];
    let body = serde_json::json!({ "error_code": 503, "message": message });
    (StatusCode::SERVICE_UNAVAILABLE, headers, body.to_string()).into_response()
}

/// Keeps the connection of `request` open until the response.
pub(super) fn keep_until_response(request: &axum::http::request::Parts) {
    if let Some(connection) = request.extensions.get::<Arc<OpenConnection>>() {
        connection.enter(Phase::Working);
    }
}

/// The connections of one port.
pub(super) struct Connections {
    slots: Arc<Semaphore>,
    /// The connections that have not been evicted, by the order of their arrival.
    open: BTreeMap<u64, Weak<OpenConnection>>,
    admitted: u64,
    has_queue: Arc<AtomicBool>,
    /// The last time at which the kernel's queue was empty.
    queue_since: Instant,
    /// Until this time, clients are taken to hold connections on purpose, because most of them were silent.
    flooded_until: Instant,
}

impl Connections {
    pub(super) fn new(limit: usize) -> Connections {
        Connections {
            slots: Arc::new(Semaphore::new(limit)),
            open: BTreeMap::new(),
            admitted: 0,
            has_queue: Arc::default(),
            queue_since: now(),
            flooded_until: now(),
        }
    }

    /// Takes the next connection from the kernel's queue, and notes if that was empty. A pause between two connections
    /// does not show that, because this thread has a low priority.
    pub(super) async fn accept(&mut self, listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        if let Some(queued) = poll_once(listener.accept()).await {
            return queued;
        }
        let accepted = listener.accept().await;
        self.queue_since = now();
        accepted
    }

    /// Waits for a place for a connection that has just been accepted. Dropping the permit frees the place.
    pub(super) async fn admit(&mut self, address: IpAddr) -> (Arc<OpenConnection>, OwnedSemaphorePermit) {
        while self.slots.available_permits() == 0 && !self.evict() {
            self.has_queue.store(true, Ordering::Relaxed);
            drop(timeout(POLL_INTERVAL, self.slots.acquire()).await);
        }
        let slot = self.slots.clone().acquire_owned().await.expect("the semaphore is never closed");
        self.has_queue.store(false, Ordering::Relaxed);
        let phase = Mutex::new((Phase::Open, now()));
        let has_queue = self.has_queue.clone();
        let connection =
            Arc::new(OpenConnection { address, phase, has_queue, evicted: Notify::new(), cancelled: Notify::new() });
        self.open.retain(|_, it| it.strong_count() > 0);
        self.open.insert(self.admitted, Arc::downgrade(&connection));
        self.admitted += 1;
        (connection, slot)
    }

    /// Closes the connection that has waited longest for its client, in the network that has the most. Returns false
    /// if there is none, or if its client still has time.
    fn evict(&mut self) -> bool {
        let open = self.open.iter().filter_map(|(number, it)| Some((*number, it.upgrade()?)));
        let mut candidates = Vec::from_iter(open.map(|(number, connection)| {
            let phase = *connection.phase();
            (phase, number, connection)
        }));
        candidates.sort_by_key(|(phase, ..)| *phase);
        let waiting = candidates.partition_point(|((phase, _), ..)| *phase != Phase::Working);
        let is_overdue = now() > self.queue_since + MAX_QUEUE_TIME;
        let grace = match 2 * waiting > candidates.len() {
            _ if is_overdue => Duration::ZERO,
            true if now() < self.flooded_until => Duration::ZERO,
            true => GRACE,
            false => BUSY_GRACE,
        };
        if is_overdue {
            // By phase, each new connection would replace the previous one, which may be a probe.
            candidates.sort_by_key(|((_, since), ..)| *since);
        } else {
            candidates.truncate(waiting);
        }
        let Some(index) = select_eviction_victim(candidates.iter().map(|(.., it)| it.address)) else { return false };
        let ((phase, since), number, victim) = &candidates[index];
        if now() < *since + grace {
            return false;
        }
        let stalled = candidates.iter().filter(|((it, at), ..)| *it == Phase::Open && now() > *at + GRACE / 2);
        if *phase == Phase::Open && 2 * stalled.count() > self.open.len() {
            self.flooded_until = now() + MAX_QUEUE_TIME;
        }
        self.open.remove(number);
        victim.evicted.notify_one();
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn an_evicted_request_gets_a_response_before_its_connection_closes() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let mut connections = Connections::new(1);
        let (working, _slot) = block_on(connections.admit(IpAddr::from([127, 0, 0, 1])));
        working.enter(Phase::Working);
        connections.queue_since = now() - 2 * MAX_QUEUE_TIME;
        assert!(connections.evict());
        let closed = async {
            working.wait_for_eviction().await;
            None
        };
        let answered = async { Some(working.respond(std::future::pending()).await.status()) };
        assert_eq!(runtime.block_on(or(closed, answered)), Some(StatusCode::SERVICE_UNAVAILABLE));
    }

    #[test]
    fn an_overdue_queue_replaces_the_oldest_request_and_keeps_a_new_connection() {
        let address = IpAddr::from([127, 0, 0, 1]);
        let mut connections = Connections::new(2);
        let (stalled, _slot) = block_on(connections.admit(address));
        *stalled.phase() = (Phase::Working, now() - MAX_QUEUE_TIME);
        let _probe = block_on(connections.admit(address));
        connections.queue_since = now() - 2 * MAX_QUEUE_TIME;
        assert!(connections.evict());
        assert_eq!(Vec::from_iter(connections.open.into_keys()), [1]);
    }
}
