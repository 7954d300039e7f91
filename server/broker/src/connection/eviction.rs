//! Closes idle and stalled connections, and evicts slow connections that hold memory which others need.
//!
//! Invariant: a connection is closed before its own timeout only if memory is scarce ([`is_scarce`]) or another request
//! is waiting for memory.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine_runtime::io::{BYTES_COPIED_PER_COST, Instant, YieldBudget};
use engine_runtime::limits::MAX_OVERSIZED_TURN;
use engine_runtime::memory;

use super::new_clients::NewClientsTurn;
use super::reader::request_memory_class;
use super::{Connection, Connections, LARGE_RESPONSE_CLASSES, OversizedRequest};
use crate::broker::Broker;
use crate::client::ClientState;
use crate::request::Concurrency;
use crate::response_memory::is_scarce;
use crate::security::authorizer::AuthorizationCache;
use crate::{allocator, limits};

/// The categories of the memory budget whose usage must never exceed their limit, however clients behave. Checked in
/// debug builds.
const STRICTLY_LIMITED: [memory::Class; 7] = [
    memory::Class::RequestsSmall,
    memory::Class::Requests,
    memory::Class::RequestsLarge,
    memory::Class::ResponsesSmall,
    memory::Class::FetchSessions,
    memory::Class::ShareSessions,
    memory::Class::Purgatory,
];

/// Task that periodically closes idle and stalled connections. It also does this other periodic work:
/// - It copies responses that clients are not reading into buffers of their own. They would otherwise keep shared
///   buffers from being freed.
/// - It clears the caches of idle connections and the authorization cache, and returns freed memory to the OS.
/// - It counts the consumers that wait for memory, and those that are slow to release it.
/// - It resets the audit log's rate limits.
/// - It begins and ends the turn of new clients between oversized requests.
pub async fn reap_connections(broker: Rc<Broker>, connections: Rc<Connections>) {
    let yield_budget = YieldBudget::new(broker.io());
    let mut new_clients = NewClientsTurn::INITIAL;
    let mut cache_created_at = broker.io().now();
    while !broker.is_stopping() {
        broker.io().sleep(limits::REAPER_INTERVAL).await;
        allocator::release_free_memory();
        broker.audit.tick(broker.io().wall_clock_ms());
        if broker.io().core() == 0 {
            broker.config.security.audit.tick(broker.io().wall_clock_ms());
            let is_their_turn = new_clients.update(broker.core.memory_budget().allowance().blocks_new_clients());
            broker.config.shared.is_turn_of_new_clients.store(is_their_turn, Ordering::Relaxed);
        }
        // Fetches that wait for record memory do not signal memory pressure themselves.
        broker.memory_pressure.notify();
        let now = broker.io().now();
        // The entries of closed connections would otherwise keep their memory.
        if now.since(cache_created_at) >= limits::CONNECTION_CACHE_TIMEOUT {
            broker.authorization_cache.replace(AuthorizationCache::new(&broker.connection_caches));
            cache_created_at = now;
        }
        let exceeded = broker.core.memory_budget().exceeded();
        debug_assert!(
            !exceeded.iter().any(|class| STRICTLY_LIMITED.contains(class)),
            "memory classes {exceeded:?} exceed their limits"
        );
        let is_allowance_wanted = broker.core.memory_budget().allowance().has_waiters();
        let mut starved_consumers = 0;
        let mut blocked_consumers = 0;
        for connection in connections.list() {
            yield_budget.spend(1).await;
            starved_consumers += i64::from(connection.is_starved_consumer(now));
            blocked_consumers += i64::from(connection.is_blocked_consumer(now));
            connection.detect_disconnect(now);
            connection.window.borrow_mut().queue.shrink_to_fit();
            if now.since(connection.last_active.get()) >= limits::CONNECTION_CACHE_TIMEOUT {
                connection.client.clear_caches();
            }
            if connection.has_timed_out(now) {
                tracing::debug!(peer = %connection.client.peer, "closing idle or stalled connection");
                connection.stream.shutdown();
            } else if is_allowance_wanted && !connection.is_evicted.get() && connection.holds_up_allowance(now) {
                connection.warn_closed(
                    "other clients are waiting for the memory of this client's very large request or response, which \
                     is making too little progress; raise --memory to serve several at once",
                );
                connection.evict();
            } else if connection.is_unread_for(limits::SHARED_RESPONSE_STALL, now) {
                yield_budget.spend(connection.copy_out().div_ceil(BYTES_COPIED_PER_COST)).await;
            }
        }
        broker.io().stats().connections.starved_consumers.set(starved_consumers);
        broker.io().stats().connections.blocked_consumers.set(blocked_consumers);
    }
}

const RESPONSE_CLASSES: [memory::Class; 4] = [
    memory::Class::ResponsesSmall,
    memory::Class::Responses,
    memory::Class::ResponsesSlow,
    memory::Class::ResponsesWaiting,
];

/// Task that frees memory for responses when it runs low, by closing connections whose responses are not making
/// progress. Each round closes a quarter of those connections, longest stalled first.
pub async fn evict_slow_readers(broker: Rc<Broker>, connections: Rc<Connections>) {
    let scarce = || RESPONSE_CLASSES.into_iter().filter(|class| is_scarce(broker.core.memory_budget(), *class));
    loop {
        broker.memory_pressure.wait_until(|| scarce().next()).await;
        let (now, mut stalled) = (broker.io().now(), connections.list());
        stalled.retain(|connection| {
            !connection.is_evicted.get() && scarce().any(|class| connection.is_evictable(class, now))
        });
        stalled.sort_by_key(|connection| connection.stalled_since());
        let quarter = stalled.len().div_ceil(4);
        for connection in stalled.into_iter().take(quarter) {
            connection.warn_closed(
                "response memory is low, and this client's responses are not being read or are queued behind a \
                 waiting request",
            );
            connection.evict();
        }
        broker.io().sleep(limits::EVICTION_DELAY).await;
    }
}

impl Connections {
    /// Closes slow connections to free memory for incoming requests. `class` is the exhausted memory budget: the one
    /// for small, medium or large requests.
    ///
    /// A connection whose client stopped sending in the middle of a request is always closed. So is one whose stuck
    /// request holds the overdraft, because the partly received requests may all be waiting for that.
    ///
    /// Other connections count as slow if their request arrives slowly, or is stuck behind an earlier request or
    /// response. They are closed slowest first, until the remaining ones hold at most half of the budget. Those may
    /// speed up once they have less competition.
    pub(super) fn evict_slow_senders(&self, broker: &Broker, class: memory::Class) {
        let now = broker.io().now();
        let recently = |last: Instant| now.since(last) < limits::EVICTION_DELAY;
        if self.last_eviction_at.get().is_some_and(recently) {
            return;
        }
        self.last_eviction_at.set(Some(now));
        let responses_stalled = self.list().iter().any(|connection| {
            connection.is_unread_for(limits::RESPONSE_STALL, now)
                || connection.is_starved_for(limits::LARGE_RESPONSE_STALL, now)
        });
        let is_candidate = |connection: &Rc<Connection>| {
            let body = connection.partial_request.get().filter(|body| body.class() == class && body.is_slow(now));
            let slow = body.map(|body| (!body.is_stalled(now), body.rate(now), body.held));
            let unread = || connection.unread_bytes(class, now).map(|bytes| (true, 0, bytes));
            let parked = || {
                connection
                    .parked_bytes(class, responses_stalled, now)
                    .map(|bytes| (!connection.has_overdraft.get(), 0, bytes))
            };
            let slow = slow.or_else(unread).or_else(parked);
            slow.filter(|_| !connection.is_evicted.get())
        };
        let mut slow: Vec<_> = self
            .list()
            .into_iter()
            // On a tie, evict the newest connection first.
            .rev()
            .filter_map(|connection| {
                is_candidate(&connection).map(|(is_progressing, rate, held)| (is_progressing, rate, held, connection))
            })
            .collect();
        slow.sort_by_key(|(is_progressing, rate, ..)| (*is_progressing, *rate));
        let mut held_by_slow: usize = slow.iter().map(|(_, _, held, _)| held).sum();
        for (is_progressing, _, held, connection) in slow {
            if is_progressing && held_by_slow <= broker.core.memory_budget().limit(class) / 2 {
                break;
            }
            held_by_slow -= held;
            connection.warn_closed(
                "request memory is low, and this client's request is arriving slowly or is blocked behind an \
                 earlier one",
            );
            connection.evict();
        }
    }
}

impl Connection {
    /// Returns true if this connection has held a permit of the node's allowance for too long.
    fn holds_up_allowance(&self, now: Instant) -> bool {
        let is_overdue = |since: Instant| now.since(since) >= MAX_OVERSIZED_TURN;
        let by_request = match self.oversized_request.get() {
            None => false,
            Some(OversizedRequest::Arriving) => self.partial_request.get().is_some_and(|it| it.has_used_its_turn(now)),
            // A Produce request waits for disks and replicas, and has a deadline. Another request may be a long poll.
            Some(OversizedRequest::Received(at)) => {
                self.window.borrow().concurrency != Concurrency::Produce && is_overdue(at)
            }
        };
        let is_unread = |since| is_overdue(since) || self.is_unread_for(limits::OVERSIZED_STALL, now);
        // The records of a finished fetch can be queued behind a long poll or an unread response.
        let is_queued = || {
            let is_held = |class| self.window.borrow_mut().queue.iter_mut().any(|it| it.pending.holds(class));
            self.stalled_since().is_some_and(is_overdue) && LARGE_RESPONSE_CLASSES.into_iter().any(is_held)
        };
        by_request || self.oversized_response_since.get().is_some_and(is_unread) || is_queued()
    }

    /// Returns the size of this connection's parked (blocked) request. Closing the connection would free that memory.
    /// Returns `None` if no such request is charged to the memory category `class`.
    ///
    /// A request counts as parked in either of these cases:
    /// - It is queued behind a request that may wait for a long time.
    /// - It is waiting for memory for its response while `responses_stalled` is true, meaning that responses on this
    ///   core are stuck.
    fn parked_bytes(&self, class: memory::Class, responses_stalled: bool, now: Instant) -> Option<usize> {
        let waits_for_disk = matches!(self.window.borrow().concurrency, Concurrency::Produce | Concurrency::Commit);
        let starving = self
            .client
            .starved_since
            .get()
            .filter(|_| responses_stalled)
            .map(|since| (self.last_request_bytes.get(), since));
        let (bytes, since) =
            self.parked.get().or(starving).filter(|(bytes, _)| request_memory_class(*bytes) == class)?;
        (!waits_for_disk && now.since(since) >= limits::EVICTION_DELAY).then_some(bytes)
    }

    /// Returns how many bytes of requests are stuck behind a response that the client has left unread. Counts only
    /// requests charged to the memory category `class`, and returns `None` if there are none.
    fn unread_bytes(&self, class: memory::Class, now: Instant) -> Option<usize> {
        let window = self.window.borrow();
        let sizes = window.queue.iter().map(|started| started.bytes).chain(self.parked.get().map(|(bytes, _)| bytes));
        Some(sizes.filter(|bytes| request_memory_class(*bytes) == class).sum())
            .filter(|bytes| *bytes > 0 && self.is_unread_for(limits::RESPONSE_STALL, now))
    }

    /// Returns true if the client has left a response unread for at least `time`, judging by how long the socket write
    /// has been blocked.
    fn is_unread_for(&self, time: Duration, now: Instant) -> bool {
        self.writing_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Returns true if a request has waited at least `time` for memory to hold a large response.
    fn is_starved_for(&self, time: Duration, now: Instant) -> bool {
        self.client.starved_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Returns true if the client keeps fetching, but gets no memory for its records.
    fn is_starved_consumer(&self, now: Instant) -> bool {
        let is_fetching = self.is_client_waiting(now) || now.since(self.last_active.get()) < limits::STARVED_AFTER;
        is_fetching && self.client.pace.waited(now) >= limits::STARVED_AFTER
    }

    /// Returns true if the client is slow to read a response with records.
    fn is_blocked_consumer(&self, now: Instant) -> bool {
        self.client.is_consumer.get() && self.is_unread_for(limits::PROMPT_TIME, now)
    }

    /// Returns true if the client is waiting for the broker: for a response, for memory, or for a throttle to end.
    fn is_client_waiting(&self, now: Instant) -> bool {
        self.window.borrow().in_flight > 0 || self.client.starved_since.get().is_some() || now < self.muted_until.get()
    }

    /// Returns when this connection last made progress in sending responses, or `None` if no response is outstanding.
    fn stalled_since(&self) -> Option<Instant> {
        self.writing_since.get().or(self.awaiting_since.get())
    }

    /// Returns true if the connection may be closed to free memory. Both conditions must hold:
    /// - Sending its responses has made no progress for too long.
    /// - Those responses hold memory from the budget category `class`.
    fn is_evictable(&self, class: memory::Class, now: Instant) -> bool {
        let timeout = match class {
            _ if !LARGE_RESPONSE_CLASSES.contains(&class) => limits::RESPONSE_STALL,
            // A consumer may legitimately leave records unread between polls.
            _ if self.client.is_consumer.get() && self.writing_since.get().is_some() => limits::WRITE_TIMEOUT,
            _ => limits::LARGE_RESPONSE_STALL,
        };
        self.stalled_since().is_some_and(|since| now.since(since) >= timeout) && self.holds(class)
    }

    /// Marks the client as closing if it has disconnected while waiting for the broker, such as in a long poll.
    ///
    /// The broker may not be reading the socket during such a wait, so it would not otherwise notice the disconnect.
    fn detect_disconnect(&self, now: Instant) {
        let waits = self.is_client_waiting(now);
        let is_quiet = now.since(self.last_active.get()) >= limits::REAPER_INTERVAL;
        if waits && is_quiet && self.client.state() == ClientState::Connected && self.stream.is_peer_closed() {
            self.client.advance_state(ClientState::Closing);
        }
    }

    /// Returns true if a write, a partial request or the idle connection has exceeded its timeout.
    fn has_timed_out(&self, now: Instant) -> bool {
        let quiet = now.since(self.last_active.get());
        let waits = self.is_client_waiting(now);
        let stalled = self.is_unread_for(limits::WRITE_TIMEOUT, now);
        let in_body = self.partial_request.get().is_some_and(|body| body.reading_since.is_some());
        stalled
            || in_body && quiet > limits::PARTIAL_REQUEST_TIMEOUT
            || !waits && quiet > self.broker.limits.idle_timeout
    }

    /// Closes the connection to free its memory for others.
    fn evict(&self) {
        self.broker.io().stats().rejections.slow.add(1);
        self.is_evicted.set(true);
        self.client.advance_state(ClientState::Disconnected);
        self.stream.shutdown();
        self.changed.notify();
    }
}
