//! Connects a node's registry to the topic `_schemas`.
//!
//! One thread runs the [`Follower`], which reads on every second while the topic exists. A request takes a *ticket*,
//! and waits until a read that began after that has reached the end of the topic. All requests that arrive during one
//! read share the next one (schema registry G10).

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use corelog_broker::allocator::release_free_memory;
use corelog_broker::http_memory::Charge;
use corelog_broker::security::caller::Caller;
use engine::node::schema_log::{LogReply, LogRequest, TOPIC};
use engine_metadata::brokers::EndpointType;
use engine_storage::shard::SubjectIds;
use futures_lite::future::block_on;
use registry::{Brokers, Error, Follower, Publisher, Store, View};
use tokio::sync::Notify;
use wire::protocol::{ApiError, ErrorCode};

use crate::admin::clock::{now, sleep, wall_clock_ms};
use crate::admin::connection::random_bytes;
use crate::admin::{AdminClient, ConnectionPool};
use crate::gateway::connector::{CallerConnector, LocalNode};
use crate::runtime;

/// The user of the registry's own connections. It needs no ACL.
const USER: &str = "corelog-schema-registry";
/// The time limits of one read or reservation, and of one change. A leader gives an append five seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a request waits for the follower, which repeats failed reads for that long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest pause before a change is repeated, in milliseconds.
const MAX_PAUSE_MS: u8 = 50;
/// The time after which the follower reads on without a request.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an error that needs the operator, and after a failed reservation of ids.
const FAILURE_DELAY: Duration = Duration::from_secs(5);
/// Beyond the HTTP memory divided by this number, the state accepts only deletions (G18).
const STATE_DIVISOR: usize = 4;
/// A node does not load a state that is this many times as large. Another node or registry may have written it.
const MAX_EXCESS: usize = 2;
/// The memory for applying a page, as a multiple of its size.
const PAGE_FACTOR: usize = 6;

/// A node's copy of the topic, and its connections to the brokers.
pub(super) struct SharedStore {
    node: Arc<LocalNode>,
    connections: Arc<ConnectionPool>,
    created_at: Instant,
    progress: Mutex<Progress>,
    /// Wakes the follower's thread.
    requested: Condvar,
    /// The newest ticket for which the follower has caught up.
    completed: AtomicU64,
    /// Wakes the requests after each attempt of the follower.
    attempted: Notify,
    turn: tokio::sync::Mutex<()>,
}

struct Progress {
    view: Option<Arc<View>>,
    /// The newest ticket, and the time at which it was taken.
    ticket: u64,
    ticket_at: Instant,
    /// The error of the last attempt.
    error: Option<Error>,
    has_thread: bool,
}

impl SharedStore {
    pub(super) fn new(node: Arc<LocalNode>) -> Arc<SharedStore> {
        let listeners = &node.config.security.listeners;
        let listener = listeners.iter().find(|it| it.config.endpoint_type == EndpointType::Broker);
        let listener = listener.expect("a broker has a client listener").config.name().to_owned();
        let caller = Caller {
            user: Some(USER.to_owned()),
            peer: (Ipv4Addr::LOCALHOST, 0).into(),
            listener,
            groups: Default::default(),
        };
        let progress = Progress { view: None, ticket: 0, ticket_at: now(), error: None, has_thread: false };
        Arc::new(SharedStore {
            connections: ConnectionPool::new(vec![node.address()], CallerConnector { node: node.clone(), caller }),
            node,
            created_at: now(),
            progress: Mutex::new(progress),
            requested: Condvar::new(),
            completed: AtomicU64::new(0),
            attempted: Notify::new(),
            turn: tokio::sync::Mutex::new(()),
        })
    }

    /// Returns the memory of the state beyond which only deletions are accepted.
    pub(super) fn max_state_bytes(&self) -> usize {
        self.node.config.shared.http_memory.limit() / STATE_DIVISOR
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("the lock of the registry's view is not poisoned")
    }

    fn take_ticket(self: &Arc<Self>) -> u64 {
        let mut progress = self.progress();
        progress.ticket += 1;
        progress.ticket_at = now();
        if !progress.has_thread {
            let store = self.clone();
            let started = runtime::spawn_thread("registry", move || store.follow());
            progress.has_thread = started.is_ok();
            let describe = |error| Error::unavailable(format!("The node cannot start a thread: {error}."));
            progress.error = started.err().map(describe);
        }
        self.requested.notify_one();
        progress.ticket
    }

    fn has_topic(&self) -> bool {
        self.node.is_serving() && self.node.config.shared.image().topic(TOPIC).is_some()
    }

    /// Waits until the topic exists, and starts the follower.
    pub(super) async fn load_once_created(self: &Arc<Self>) {
        while !self.has_topic() {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
        self.take_ticket();
    }

    /// Waits until a ticket or the time calls for a read, and returns the newest ticket.
    fn await_read(&self) -> u64 {
        let is_idle = |it: &mut Progress| {
            it.ticket == self.completed.load(Ordering::Relaxed) || now() > it.ticket_at + CATCH_UP_TIMEOUT
        };
        loop {
            let has_topic = self.has_topic();
            let waited = self.requested.wait_timeout_while(self.progress(), FOLLOW_INTERVAL, is_idle);
            let (progress, wait) = waited.expect("the lock of the registry's view is not poisoned");
            let is_loaded = progress.view.as_ref().is_some_and(|view| view.has_topic());
            // A topic that is too large is loaded again only for a request.
            if !wait.timed_out() || (has_topic || is_loaded) && progress.error.as_ref().is_none_or(is_transient) {
                return progress.ticket;
            }
        }
    }

    /// Runs the follower. Never returns.
    fn follow(&self) {
        let memory = &self.node.config.shared.http_memory;
        let reader = Reader { store: self, state: memory.empty_charge(), page: memory.empty_charge() };
        let mut follower = Follower::default();
        let mut next_reservation = now();
        loop {
            let ticket = self.await_read();
            let result = block_on(follower.catch_up(&reader, &reader));
            let error = result.as_ref().err().cloned();
            reader.page.shrink_to(0);
            if error.is_none() {
                self.completed.store(ticket, Ordering::Release);
            }
            let delay = error.as_ref().map(|error| if is_transient(error) { RETRY_DELAY } else { FAILURE_DELAY });
            self.progress().error = error;
            self.attempted.notify_waiters();
            if result.is_ok_and(|view| {
                now() >= next_reservation && block_on(follower.reserve_used_ids(&view, &reader)).is_err()
            }) {
                next_reservation = now() + FAILURE_DELAY;
            }
            release_free_memory();
            delay.into_iter().for_each(sleep);
        }
    }

    fn send(&self, broker: Option<i32>, request: &LogRequest, batch: &[u8]) -> Result<(LogReply, Vec<u8>), ApiError> {
        if !self.node.is_serving() {
            return Err(ApiError::new(ErrorCode::NetworkException, "The node is starting."));
        }
        let timeout = if matches!(request, LogRequest::Read(_) | LogRequest::ReserveIds { .. }) {
            READ_TIMEOUT
        } else {
            CHANGE_TIMEOUT
        };
        let broker = broker.unwrap_or(self.node.config.node.node_id);
        AdminClient::new(self.connections.clone(), timeout).schema_log(broker, request, batch)
    }
}

/// Returns false for an error that needs the operator.
fn is_transient(error: &Error) -> bool {
    error.status() == 503
}

/// The follower's side of the store.
struct Reader<'s> {
    store: &'s SharedStore,
    state: Charge,
    page: Charge,
}

impl Brokers for Reader<'_> {
    async fn call(&self, broker: Option<i32>, request: &LogRequest, _: &[u8]) -> Result<(LogReply, Vec<u8>), ApiError> {
        self.page.shrink_to(0);
        self.store.send(broker, request, &[]).inspect(|(_, bytes)| self.page.force_grow(PAGE_FACTOR * bytes.len()))
    }

    fn now(&self) -> Duration {
        now() - self.store.created_at
    }
}

impl Publisher for Reader<'_> {
    fn publish(&self, view: Option<Arc<View>>) {
        let _freed_after_unlocking = std::mem::replace(&mut self.store.progress().view, view);
    }

    fn charge(&self, bytes: usize) -> Result<(), Error> {
        let max_bytes = MAX_EXCESS * self.store.max_state_bytes();
        if bytes > max_bytes {
            let limit = max_bytes >> 20;
            let message =
                format!("The schemas need more than the {limit} MiB that this node has for them. Raise --memory.");
            return Err(Error::new(50001, message));
        }
        self.state.shrink_to(bytes);
        self.state.force_grow(bytes - self.state.bytes());
        Ok(())
    }
}

/// The shards' side of the store.
pub(super) struct ShardAccess(pub Arc<SharedStore>);

impl SubjectIds for ShardAccess {
    fn contains(&self, subject: &str, id: i32) -> bool {
        // A shard must not hold the last reference to a view, which takes long to free.
        self.0.progress().view.as_ref().is_some_and(|view| view.contains(subject, id))
    }

    fn start_catching_up(&self) -> u64 {
        self.0.take_ticket()
    }

    fn has_caught_up(&self, ticket: u64) -> bool {
        self.0.completed.load(Ordering::Acquire) >= ticket
    }
}

/// One request's side of the store. Its futures need the tokio runtime. Those of a change block their thread.
pub(super) struct RequestStore<'s> {
    pub store: &'s Arc<SharedStore>,
    pub deadline: Instant,
    /// True if ACLs apply to the caller.
    pub is_restricted: bool,
}

impl Brokers for RequestStore<'_> {
    async fn call(
        &self,
        broker: Option<i32>,
        request: &LogRequest,
        batch: &[u8],
    ) -> Result<(LogReply, Vec<u8>), ApiError> {
        self.store.send(broker, request, batch)
    }

    fn now(&self) -> Duration {
        now() - self.store.created_at
    }
}

impl Store for RequestStore<'_> {
    fn last_view(&self) -> Option<Arc<View>> {
        self.store.progress().view.clone()
    }

    async fn catch_up(&self) -> Result<Arc<View>, Error> {
        let store = self.store;
        let deadline = self.deadline.min(now() + CATCH_UP_TIMEOUT);
        let ticket = store.take_ticket();
        loop {
            let attempted = store.attempted.notified();
            let error = {
                let progress = store.progress();
                match (&progress.view, &progress.error) {
                    (Some(view), _) if store.completed.load(Ordering::Acquire) >= ticket => return Ok(view.clone()),
                    (_, Some(error)) if !is_transient(error) => return Err(error.clone()),
                    (_, error) => error.clone(),
                }
            };
            if tokio::time::timeout_at(deadline.into(), attempted).await.is_err() {
                return Err(error.unwrap_or_else(|| Error::unavailable("The registry is still reading its topic.")));
            }
        }
    }

    async fn take_turn(&self) -> Result<impl Sized, Error> {
        let turn = tokio::time::timeout_at(self.deadline.into(), self.store.turn.lock()).await;
        let turn = turn.or(Err(Error::unavailable("Too many changes are in progress. Nothing was changed.")))?;
        if self.is_restricted {
            let describe = |error: ApiError| Error::unavailable(error.message.as_deref().unwrap_or_default());
            self.store.send(None, &LogRequest::SyncMetadata, &[]).map_err(describe)?;
        }
        Ok(turn)
    }

    async fn pause(&self) -> bool {
        let [random] = random_bytes().unwrap_or_default();
        sleep(Duration::from_millis((1 + random % MAX_PAUSE_MS).into()));
        now() < self.deadline
    }

    fn wall_clock_ms(&self) -> i64 {
        wall_clock_ms()
    }
}
