//! A client connection: reads requests and writes their responses in order.
//!
//! Two tasks share a connection. The reader splits the stream into frames, waits until each request may run alongside
//! those in flight, and passes it to [`crate::dispatch`]. The writer waits for the oldest response and writes it
//! together with any others that are ready. Ordinary Produce requests take a synchronous shortcut through both tasks;
//! see [`handlers::produce`].
//!
//! When the node stops, no further request starts, and those that wait for records or members end. The writer sends the
//! remaining responses and half-closes the socket. The reader discards input until the client closes its end, or for
//! [`limits::STOP_LINGER_TIME`].
//!
//! Invariants:
//! - Responses are sent in request order.
//! - Consecutive Produce requests may run concurrently, as may consecutive OffsetCommit requests, and Fetch requests
//!   without a session. Any other request starts only after all earlier ones have completed.
//! - A request's memory is reserved as its bytes arrive and released when it completes.

pub mod authentication;
mod error_response;
mod eviction;
mod gateway;
mod new_clients;
mod reader;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::rc::{Rc, Weak};
use std::time::Duration;

use authentication::Authenticator;
use bytes::Bytes;
use engine::node::Origin;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, Stream, WarningThrottle, copy_out};
use engine_runtime::memory::{self, Reservation};
pub use eviction::{evict_slow_readers, reap_connections};
use futures_lite::future;
use reader::{FrameReader, PartialRequest};
use wire::protocol::frame::{FrameError, PREFIX_BYTES};

use crate::apis::Execution;
use crate::broker::{Broker, connection_bytes};
use crate::client::{Client, ClientState};
use crate::dispatch::{self, PendingResponse};
use crate::handlers::produce::{self, InFlightProduce};
use crate::request::{Concurrency, ConnectionError, RequestContext, Response, try_reserve_response};
use crate::response_memory::with_memory;
use crate::{handlers, limits, listener};

const LARGE_RESPONSE_CLASSES: [memory::Class; 2] = [memory::Class::Responses, memory::Class::ResponsesSlow];

/// A connection's state, shared by its reader, its writer and its requests.
pub struct Connection {
    broker: Rc<Broker>,
    /// All connections of this core.
    connections: Rc<Connections>,
    stream: Stream,
    client: Rc<Client>,
    window: RefCell<RequestWindow>,
    /// Wakes the connection's reader and writer tasks when the state of its in-flight requests changes.
    changed: Notify,
    /// When data was last received or sent.
    last_active: Cell<Instant>,
    /// When the current socket write began; `None` if no write is in progress.
    writing_since: Cell<Option<Instant>>,
    /// When the writer task began waiting for the next response to be ready, or for memory to hold it; `None` if it is
    /// not waiting.
    awaiting_since: Cell<Option<Instant>>,
    /// The memory reservations of the responses being written.
    write_reservations: RefCell<Vec<Reservation>>,
    /// Response data that remains to be sent after the current socket write.
    unwritten: RefCell<VecDeque<Bytes>>,
    /// Whether the unsent response data has already been copied out of shared buffers. This is done for slow clients,
    /// because a slice of a shared buffer keeps the whole buffer allocated.
    has_own_memory: Cell<bool>,
    /// Whether the socket takes only [`limits::SLOW_UNSENT_BYTES`].
    is_unsent_limited: Cell<bool>,
    /// The memory for a waiting fetch, from the connection's first fetch on.
    consumer_memory: OnceCell<Reservation>,
    /// Progress of the partially received request, if any.
    partial_request: Cell<Option<PartialRequest>>,
    /// The request that has been received but cannot start yet, as `(size in bytes, start of the wait)`. `None` if
    /// there is no such request.
    parked: Cell<Option<(usize, Instant)>>,
    /// Size in bytes of the most recently started request.
    last_request_bytes: Cell<usize>,
    /// Whether the most recently received request holds the overdraft of its memory class.
    has_overdraft: Cell<bool>,
    /// The state of the request that holds a permit of the node's allowance, if there is one.
    oversized_request: Cell<Option<OversizedRequest>>,
    /// When the writer task began to send a response that holds a permit of the node's allowance.
    oversized_response_since: Cell<Option<Instant>>,
    /// Whether the connection has been evicted to free memory for others.
    is_evicted: Cell<bool>,
    /// End of the quota throttle period, during which no requests are read.
    muted_until: Cell<Instant>,
}

/// The progress of an oversized request. Such a request starts only when no other is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OversizedRequest {
    Arriving,
    /// The request was complete at this time, and has no response yet.
    Received(Instant),
}

/// The in-flight requests of a connection, oldest first.
struct RequestWindow {
    queue: VecDeque<InFlightRequest>,
    /// Number of the connection's requests that have started but not completed. Can be one more than the length of
    /// `queue`, because the task that writes responses dequeues a request before waiting for it.
    in_flight: usize,
    in_flight_bytes: usize,
    /// The kind of request that the connection has in flight: Produce, Fetch, OffsetCommit or other. Determines whether a new request
    /// may run concurrently. Meaningless while no request is in flight.
    concurrency: Concurrency,
    /// Whether the reader has admitted a request that is not yet in `queue`.
    is_starting: bool,
    reader_done: bool,
    /// Whether the reader has finished, and has no input left to discard.
    input_done: bool,
    writer_done: bool,
}

/// An in-flight request: its pending response and its size in bytes.
struct InFlightRequest {
    pending: PendingResponse,
    bytes: usize,
}

impl InFlightRequest {
    /// Returns true for a Produce request that is waiting for results. Its last result notifies the connection.
    fn awaits_shards(&self) -> bool {
        matches!(&self.pending, PendingResponse::Produce(produce) if !produce.is_complete())
    }
}

/// The reason a connection is closed.
pub(crate) enum CloseReason {
    /// The peer disconnected, or the broker shut the connection down.
    Closed,
    /// A request was rejected, for example as malformed or unsupported.
    Rejected(ConnectionError),
    /// A frame had an invalid length prefix.
    Frame(FrameError),
    /// A frame of `size` bytes can never fit into the node's memory, which allows `max` bytes.
    ExceedsMemory { size: usize, max: usize },
}

/// Returns true if the length prefix `size` is the start of an HTTP request.
fn is_http_method(size: usize) -> bool {
    [b"GET ", b"HEAD", b"POST", b"PUT "].into_iter().any(|method| u32::from_be_bytes(*method) as usize == size)
}

/// Authenticates an accepted connection and serves its requests until it closes.
pub async fn serve(broker: Rc<Broker>, connections: Rc<Connections>, stream: Stream, origin: Origin) {
    let mut gateway = None;
    let (accepted, identity) = match origin {
        Origin::Listener(accepted) => (accepted, None),
        Origin::Gateway(node) => match Box::pin(gateway::admit(&broker, &stream, *gateway.insert(node))).await {
            Some((accepted, identity)) => (accepted, Some(identity)),
            None => return stream.shutdown(),
        },
    };
    let client_listener = broker.config.security.listeners[accepted.listener].clone();
    let client = Client::new(accepted.peer, client_listener, gateway, connections.next_id(), broker.io().now());
    let mut reservation = broker.core.memory_budget().empty_reservation(memory::Class::Connections);
    reservation.force_resize(connection_bytes(client.listener.tls.is_some()));
    let established = match identity {
        Some(identity) => {
            client.set_identity(identity, broker.core.memory_budget());
            Some((stream.without_zero_copy(), None))
        }
        // Boxed, so that the handshake state does not occupy memory for the connection's whole lifetime.
        None => Box::pin(authentication::establish(&broker, &client, stream)).await,
    };
    if let Some((stream, authenticator)) = established {
        serve_requests(Rc::new(Connection::new(broker.clone(), connections, stream, client)), authenticator).await;
    }
    listener::on_close(&broker, accepted);
}

async fn serve_requests(connection: Rc<Connection>, authenticator: Option<Box<Authenticator>>) {
    let Connection { broker, connections, .. } = &*connection;
    connections.add(&connection);
    let _exit_hold = broker.config.shared.exit_holds.add();
    if !broker.is_stopping() {
        broker.io().spawn(Class::Foreground, write_responses(connection.clone()));
        let Err(close_reason) = connection.read_requests(authenticator).await;
        connection.report(&close_reason);
        connection.client.advance_state(ClientState::Closing);
        connection.window.borrow_mut().reader_done = true;
        connection.changed.notify();
        if broker.is_stopping() {
            let piece_bytes = connections.read_ahead(broker).min(limits::MAX_IDLE_READ_BYTES);
            Box::pin(connection.stream.discard_input(piece_bytes)).await;
        }
        connection.window.borrow_mut().input_done = true;
        connection.changed.notify();
        connection.changed.wait_until(|| connection.window.borrow().writer_done.then_some(())).await;
    }
    connection.stream.shutdown();
    handlers::share_fetch::disconnected(broker, connection.client.connection_id);
    connections.remove(connection.client.connection_id);
}

impl Connection {
    fn new(broker: Rc<Broker>, connections: Rc<Connections>, stream: Stream, client: Client) -> Connection {
        let window = RequestWindow {
            queue: VecDeque::new(),
            in_flight: 0,
            in_flight_bytes: 0,
            concurrency: Concurrency::Barrier,
            is_starting: false,
            reader_done: false,
            input_done: false,
            writer_done: false,
        };
        let last_active = Cell::new(broker.io().now());
        let (window, changed) = (RefCell::new(window), Notify::default());
        let client = Rc::new(client);
        Connection {
            broker,
            connections,
            stream,
            client,
            window,
            changed,
            last_active,
            writing_since: Cell::new(None),
            awaiting_since: Cell::new(None),
            write_reservations: RefCell::default(),
            unwritten: RefCell::default(),
            has_own_memory: Cell::default(),
            is_unsent_limited: Cell::new(false),
            consumer_memory: OnceCell::new(),
            partial_request: Cell::new(None),
            parked: Cell::new(None),
            last_request_bytes: Cell::new(0),
            has_overdraft: Cell::new(false),
            oversized_request: Cell::new(None),
            oversized_response_since: Cell::new(None),
            is_evicted: Cell::new(false),
            muted_until: Cell::default(),
        }
    }

    fn report(&self, close_reason: &CloseReason) {
        self.count(close_reason);
        match close_reason {
            CloseReason::Closed | CloseReason::Rejected(ConnectionError::Disconnected) => {
                tracing::trace!(peer = %self.client.peer, "connection closed")
            }
            CloseReason::Rejected(error) => self.warn_closed(&error.to_string()),
            CloseReason::Frame(error) if error.looks_like_tls() => self.warn_closed(
                "this looks like TLS, but the listener does not use TLS; correct the client's security.protocol or port",
            ),
            CloseReason::Frame(FrameError::TooLarge { size, .. }) if is_http_method(*size) => {
                self.warn_closed("this looks like HTTP, but the listener serves Kafka clients; use the port of --http")
            }
            CloseReason::Frame(error) => self.warn_closed(&error.to_string()),
            CloseReason::ExceedsMemory { size, max } => self.warn_closed(&format!(
                "a request of {size} bytes cannot fit into this broker's memory, which allows {max} bytes; raise \
                 --memory, or lower the client's max.request.size"
            )),
        }
    }

    fn count(&self, close_reason: &CloseReason) {
        let rejections = &self.broker.io().stats().rejections;
        match close_reason {
            CloseReason::Closed => {}
            CloseReason::Frame(_) | CloseReason::ExceedsMemory { .. } => rejections.size.add(1),
            CloseReason::Rejected(error) => error.count(rejections),
        }
    }

    /// Logs why the connection is being closed. Limited to one line per second per core, so that clients cannot fill
    /// the disk.
    fn warn_closed(&self, reason: &str) {
        if let Some(suppressed) = self.connections.warnings.admit(self.broker.io().now()) {
            tracing::warn!(peer = %self.client.peer, suppressed, "connection closed: {reason}");
        }
    }

    async fn read_requests(
        self: &Rc<Self>,
        mut authenticator: Option<Box<Authenticator>>,
    ) -> Result<Infallible, CloseReason> {
        let mut reader = FrameReader::new(self);
        loop {
            if self.is_muted() {
                self.unmuted().await;
            }
            let sasl =
                self.client.listener.sasl.as_ref().filter(|_| authenticator.as_ref().is_some_and(|it| it.is_new()));
            reader.is_unauthenticated = sasl.is_some();
            let max = sasl.map_or(self.broker.limits.request_bytes, |sasl| {
                sasl.max_request_bytes.min(limits::HANDSHAKE_SLOT_BYTES)
            });
            if !reader.has_frame(max)? {
                reader.receive_frame(max).await?;
            }
            if let Some(authenticator) =
                authenticator.as_mut().filter(|authenticator| authenticator.expects_raw_token())
            {
                let (frame, _reservation) = reader.take_frame();
                self.admit_to_start(Concurrency::Barrier, frame.len()).await?;
                let response = Box::pin(authenticator.handle_raw_token(&self.broker, &self.client, &frame)).await;
                self.push(PendingResponse::Ready(Some(response)), frame.len());
            } else if let Some(context) = self.try_start(reader.take_frame(), authenticator.as_deref_mut())? {
                // The box halves the task of an idle connection.
                Box::pin(self.start(context, authenticator.as_deref_mut())).await?;
            }
        }
    }

    /// Decodes a request's header, and starts the request if it is a Produce that has nothing to wait for. Otherwise
    /// returns the request, for [`Connection::start`].
    fn try_start(
        &self,
        (frame, reservation): (Bytes, Reservation),
        authenticator: Option<&mut Authenticator>,
    ) -> Result<Option<RequestContext>, CloseReason> {
        let (broker, bytes) = (&self.broker, frame.len());
        let (client, quotas) = (self.client.clone(), broker.quotas.clone());
        let context = RequestContext::open(frame, reservation, client, quotas, broker.limits.request_elements)
            .map_err(CloseReason::Rejected)?;
        if context.concurrency() == Concurrency::Produce
            && broker.io().allows_shortcuts()
            && !self.is_muted()
            && authenticator.is_none_or(|authenticator| authenticator.permits(&context, broker.io().now()))
            && self.try_admit(Concurrency::Produce, bytes)?
            && let Some(progress) = produce::try_start(broker, &context, &self.changed)
        {
            self.push(PendingResponse::Produce(InFlightProduce::new(broker, context, progress)), bytes);
            return Ok(None);
        }
        Ok(Some(context))
    }

    /// Starts any request, after waiting until it may run.
    async fn start(
        &self,
        context: RequestContext,
        authenticator: Option<&mut Authenticator>,
    ) -> Result<(), CloseReason> {
        let (broker, bytes) = (&self.broker, context.size() - PREFIX_BYTES);
        if context.api.execution() == Execution::AwaitsRecords {
            self.on_fetch();
        }
        self.admit_to_start(context.concurrency(), bytes).await?;
        self.unmuted().await;
        let pending = match authenticator.filter(|authenticator| !authenticator.permits(&context, broker.io().now())) {
            Some(authenticator) => Box::pin(authenticator.reply(broker, &context))
                .await
                .map(|response| PendingResponse::Ready(Some(response))),
            None => dispatch::start(broker, context, &self.changed, self.is_writer_idle()).await,
        };
        self.push(pending.map_err(CloseReason::Rejected)?, bytes);
        Ok(())
    }

    fn on_fetch(&self) {
        self.client.pace.on_fetch(self.last_active.get(), !self.is_writer_idle());
        self.consumer_memory.get_or_init(|| {
            let mut reservation = self.broker.core.memory_budget().empty_reservation(memory::Class::Connections);
            reservation.force_resize(limits::CONSUMER_BYTES);
            reservation
        });
    }

    /// Returns true if the writer task has no response to wait for or to write, and so takes the next request at once.
    fn is_writer_idle(&self) -> bool {
        self.window.borrow().in_flight == 0 && self.writing_since.get().is_none()
    }

    /// Adds a started request of `bytes` bytes to the requests in flight.
    fn push(&self, pending: PendingResponse, bytes: usize) {
        self.mute(pending.throttle());
        let request = InFlightRequest { pending, bytes };
        if !request.awaits_shards() {
            self.changed.notify();
        }
        let mut window = self.window.borrow_mut();
        window.is_starting = false;
        window.in_flight += 1;
        window.in_flight_bytes += bytes;
        // Most connections have one request at a time, and the queue would begin with four places.
        if window.queue.is_empty() {
            window.queue.reserve_exact(1);
        }
        window.queue.push_back(request);
    }

    /// Waits until the throttle period ends or the client disconnects. Nothing is read in the meantime, so TCP
    /// backpressure slows the client.
    async fn unmuted(&self) {
        let io = self.broker.io();
        while self.is_muted() && self.client.state() == ClientState::Connected {
            let seen = self.changed.generation();
            let changed = future::or(self.client.closing(), self.changed.notified_since(seen));
            io.timeout_at(self.muted_until.get(), changed).await;
        }
    }

    /// Returns true during a throttle period. Reads the clock only if the period was still running at the last I/O.
    fn is_muted(&self) -> bool {
        self.last_active.get() < self.muted_until.get() && self.broker.io().now() < self.muted_until.get()
    }

    /// Stops reading requests for at least `time`, to enforce a quota.
    fn mute(&self, time: Duration) {
        if !time.is_zero() {
            let (now, before) = (self.broker.io().now(), self.muted_until.get());
            self.muted_until.set(before.max(now + time));
            let added = self.muted_until.get().since(before.max(now));
            self.client.stats.count_throttled(added, self.muted_until.get());
            self.broker.io().stats().connections.throttled_ns.add(added.as_nanos() as u64);
        }
    }

    /// Waits until a request of `bytes` bytes may run alongside those in flight. Fails if the connection closes first.
    async fn admit(&self, concurrency: Concurrency, bytes: usize) -> Result<(), CloseReason> {
        if self.try_admit(concurrency, bytes)? {
            return Ok(());
        }
        self.parked.set(Some((bytes, self.broker.io().now())));
        let admitted = || self.try_admit(concurrency, bytes).map(|is_admitted| is_admitted.then_some(())).transpose();
        let admitted = self.changed.wait_until(admitted).await;
        self.parked.set(None);
        admitted
    }

    /// Like [`Self::admit`], and keeps the writer of a stopping node waiting until the request has been pushed.
    async fn admit_to_start(&self, concurrency: Concurrency, bytes: usize) -> Result<(), CloseReason> {
        self.admit(concurrency, bytes).await?;
        self.window.borrow_mut().is_starting = true;
        Ok(())
    }

    /// Returns true if no further request will start, because the connection has closed or the node is stopping.
    fn rejects_requests(&self) -> bool {
        self.window.borrow().writer_done || self.is_evicted.get() || self.broker.is_stopping()
    }

    /// Returns true if a request of `bytes` bytes may start now. Fails if it never will.
    fn try_admit(&self, concurrency: Concurrency, bytes: usize) -> Result<bool, CloseReason> {
        if self.rejects_requests() {
            return Err(CloseReason::Closed);
        }
        let mut window = self.window.borrow_mut();
        let is_admitted = window.admits(concurrency, bytes);
        if is_admitted {
            window.concurrency = concurrency;
            self.last_request_bytes.set(bytes);
        }
        Ok(is_admitted)
    }

    /// Waits for `memory`. Returns `None` after a short interval, or when the connection's state changes, so that the
    /// caller can close slow connections to free memory.
    async fn wait_briefly<T>(&self, memory: impl Future<Output = T>) -> Option<T> {
        let changed = async {
            self.changed.notified_since(self.changed.generation()).await;
            None
        };
        let granted = future::or(async { Some(memory.await) }, changed);
        self.broker.io().timeout(limits::EVICTION_DELAY, granted).await.flatten()
    }

    /// Dequeues the oldest in-flight request, unless it is a Produce that is waiting for results.
    ///
    /// Consecutive completed Produce requests come out as one request, with all their responses in one buffer.
    fn pop_oldest(&self) -> Option<InFlightRequest> {
        let (mut window, mut buffer) = (self.window.borrow_mut(), self.connections.response_buffer.borrow_mut());
        let (mut requests, mut bytes, mut throttle, mut close) = (0, 0, Duration::ZERO, false);
        while !close
            && buffer.len() < limits::TINY_RESPONSE
            && self.broker.io().allows_shortcuts()
            && let Some(InFlightRequest { pending: PendingResponse::Produce(produce), bytes: size }) =
                window.queue.get_mut(requests)
            && let Some(stays_open) = produce.try_respond_into(&mut buffer)
        {
            requests += 1;
            bytes += *size;
            throttle = throttle.max(produce.throttle_time());
            close = !stays_open;
        }
        if requests == 0 {
            return window.queue.pop_front_if(|oldest| !oldest.awaits_shards());
        }
        window.queue.drain(..requests);
        window.in_flight -= requests - 1;
        let response = Response { close, throttle, ..Response::from_frames(Bytes::copy_from_slice(&buffer)) };
        buffer.clear();
        buffer.shrink_to(2 * limits::TINY_RESPONSE);
        Some(InFlightRequest { pending: PendingResponse::Ready(Some(response)), bytes })
    }

    /// Waits for the response to the connection's oldest in-flight request. Returns `None` once no requests remain and
    /// no more will start.
    async fn oldest_response(&self) -> Option<Response> {
        let is_done = || {
            let window = self.window.borrow();
            window.queue.is_empty() && (window.reader_done || !window.is_starting && self.broker.is_stopping())
        };
        let oldest = || self.pop_oldest().map(Some).or_else(|| is_done().then_some(None));
        let mut started = self.changed.wait_until(oldest).await?;
        self.awaiting_since.set(Some(self.broker.io().coarse_now()));
        let response = started.pending.response().await;
        let response = match self.holds_large_response() {
            // Waiting could deadlock: later responses hold memory that is released only after this one is sent. Fall
            // back to the interim reservation.
            true => {
                try_reserve_response(self.broker.core.memory_budget(), response).unwrap_or_else(|response| response)
            }
            false => with_memory(&self.broker, &self.client, response).await,
        };
        self.awaiting_since.set(None);
        self.complete_request(started.bytes);
        Some(response)
    }

    /// Takes the response to the connection's oldest in-flight request, without waiting. Returns `None` if no such
    /// response is ready, or if memory cannot be reserved for it right now.
    async fn ready_response(&self) -> Option<Response> {
        let mut started = self.pop_oldest()?;
        match future::poll_once(started.pending.response()).await {
            Some(response) => match try_reserve_response(self.broker.core.memory_budget(), response) {
                Ok(response) => {
                    self.complete_request(started.bytes);
                    Some(response)
                }
                Err(response) => {
                    let pending = PendingResponse::Ready(Some(response));
                    self.window.borrow_mut().queue.push_front(InFlightRequest { pending, ..started });
                    None
                }
            },
            None => {
                self.window.borrow_mut().queue.push_front(started);
                None
            }
        }
    }

    /// Returns true if any response being written or queued has memory reserved from the budget category `class`.
    fn holds(&self, class: memory::Class) -> bool {
        self.write_reservations.borrow().iter().any(|reservation| reservation.holds(class))
            || self.window.borrow_mut().queue.iter_mut().any(|started| started.pending.holds(class))
    }

    fn holds_large_response(&self) -> bool {
        LARGE_RESPONSE_CLASSES.into_iter().any(|class| self.holds(class))
    }

    fn complete_request(&self, bytes: usize) {
        let mut window = self.window.borrow_mut();
        window.in_flight -= 1;
        window.in_flight_bytes -= bytes;
        self.oversized_request.set(None);
        drop(window);
        self.changed.notify();
    }

    /// Writes `chunks` to the socket, as a series of writes of limited size. The timeouts that detect a client that has
    /// stopped reading apply to each write separately.
    async fn write(&self, chunks: Vec<Bytes>) -> std::io::Result<()> {
        let budget = self.broker.core.memory_budget();
        let is_oversized = |chunk: &Bytes| chunk.len() > budget.oversized_bytes() && budget.allowance().covers(chunk);
        // A response without records has its permit on the last chunk, whatever the size of that is.
        let has_permit =
            chunks.iter().any(is_oversized) || chunks.last().is_some_and(|it| budget.allowance().covers(it));
        self.oversized_response_since.set(has_permit.then(|| self.broker.io().now()));
        if chunks.iter().map(Bytes::len).sum::<usize>() > limits::SMALL_RESPONSE {
            self.adapt_unsent_limit();
        }
        self.unwritten.replace(chunks.into());
        self.has_own_memory.set(false);
        let max_bytes =
            if self.is_unsent_limited.get() { limits::MAX_SLOW_WRITE_BYTES } else { limits::MAX_WRITE_BYTES };
        let first_began = self.broker.io().coarse_now();
        loop {
            let piece = next_piece(&mut self.unwritten.borrow_mut(), max_bytes);
            let Some(piece) = piece else { return Ok(()) };
            self.writing_since.set(Some(self.broker.io().coarse_now()));
            let written = self.stream.write(piece).await;
            let began = self.writing_since.take().expect("writing_since was set before the write");
            written?;
            self.last_active.set(self.broker.io().coarse_now());
            self.broker.io().stats().stages.respond.record(self.last_active.get().since(began));
            if self.is_unsent_limited.get()
                && self.last_active.get().since(first_began) >= limits::SHARED_RESPONSE_STALL
            {
                self.copy_out();
            }
        }
    }

    /// Limits the socket's unsent bytes while the client is a slow consumer that may have to take turns with others.
    fn adapt_unsent_limit(&self) {
        let turns = self.broker.core.memory_budget().limit(memory::Class::ResponsesSlow) / limits::FETCH_BATCH_BYTES;
        let is_slow = || self.client.pace.bytes_within(limits::SLOW_BATCH_TIME) < limits::FETCH_BATCH_BYTES;
        let is_limited = self.connections.count() > turns && self.client.is_consumer.get() && is_slow();
        if self.is_unsent_limited.replace(is_limited) != is_limited {
            self.stream.limit_unsent_bytes(is_limited.then_some(limits::SLOW_UNSENT_BYTES));
        }
    }

    /// Copies unsent response data into its own allocations, so that a slow client does not keep larger shared buffers
    /// alive. The stream does that for the piece being written. Returns the number of bytes copied.
    fn copy_out(&self) -> usize {
        let mut copied = 0;
        if !self.has_own_memory.replace(true) {
            copied += copy_out(&mut *self.unwritten.borrow_mut());
        }
        let mut window = self.window.borrow_mut();
        copied + window.queue.iter_mut().map(|started| started.pending.copy_out()).sum::<usize>()
    }
}

impl RequestWindow {
    fn admits(&self, concurrency: Concurrency, bytes: usize) -> bool {
        if self.in_flight == 0 {
            return true;
        }
        let max = match concurrency {
            Concurrency::Barrier => return false,
            Concurrency::Produce | Concurrency::Commit => limits::MAX_REQUESTS_IN_FLIGHT,
            Concurrency::Fetch => limits::MAX_FETCHES_IN_FLIGHT,
        };
        concurrency == self.concurrency
            && self.in_flight < max
            && self.in_flight_bytes + bytes <= limits::MAX_REQUEST_BYTES_IN_FLIGHT
    }
}

/// The writer task: sends responses in order until none remain, a write fails, or a response closes the connection.
async fn write_responses(connection: Rc<Connection>) {
    while let Some(first) = connection.oldest_response().await {
        let mut bytes = first.bytes();
        let mut close = first.close;
        let mut chunks = first.chunks.into_vec();
        connection
            .write_reservations
            .borrow_mut()
            .extend(first.reservation.into_iter().chain(first.interim_reservation));
        // Mute before the reader sees that the request has completed, so that no later request escapes the throttle.
        connection.mute(first.throttle);
        while !close && bytes < limits::WRITE_BATCH_BYTES {
            let Some(more) = connection.ready_response().await else { break };
            bytes += more.bytes();
            close = more.close;
            connection.mute(more.throttle);
            chunks.extend(more.chunks);
            connection
                .write_reservations
                .borrow_mut()
                .extend(more.reservation.into_iter().chain(more.interim_reservation));
        }
        connection.client.stats.count_responses(bytes);
        let written = connection.write(chunks).await;
        connection.write_reservations.borrow_mut().clear();
        connection.oversized_response_since.set(None);
        if close || written.is_err() {
            break;
        }
    }
    connection.client.advance_state(ClientState::Disconnected);
    if connection.broker.is_stopping() {
        connection.broker.io().sleep(limits::STOP_CLOSE_DELAY).await;
    }
    if connection.stream.has_tls() {
        connection.broker.io().timeout(limits::CLOSE_NOTIFY_TIMEOUT, connection.stream.send_close_notify()).await;
    }
    if connection.broker.is_stopping() {
        connection.stream.half_close();
        let discarded = connection.changed.wait_until(|| connection.window.borrow().input_done.then_some(()));
        connection.broker.io().timeout(limits::STOP_LINGER_TIME, discarded).await;
    }
    connection.window.borrow_mut().writer_done = true;
    connection.stream.shutdown();
    connection.changed.notify();
}

/// Removes up to `max_bytes` from the front of `chunks`. Returns `None` if `chunks` is empty.
fn next_piece(chunks: &mut VecDeque<Bytes>, max_bytes: usize) -> Option<Vec<Bytes>> {
    const USUAL_CHUNKS: usize = 64;
    if (1..=USUAL_CHUNKS).contains(&chunks.len()) && chunks.iter().map(Bytes::len).sum::<usize>() <= max_bytes {
        return Some(std::mem::take(chunks).into());
    }
    let mut piece = Vec::with_capacity(chunks.len().min(USUAL_CHUNKS));
    let mut remaining = max_bytes;
    while let Some(chunk) = chunks.front_mut().filter(|_| remaining > 0) {
        let part = chunk.split_to(remaining.min(chunk.len()));
        remaining -= part.len();
        piece.push(part);
        if chunk.is_empty() {
            chunks.pop_front();
        }
    }
    (!piece.is_empty()).then_some(piece)
}

/// The open client connections of one core.
pub struct Connections {
    open: RefCell<BTreeMap<u64, Weak<Connection>>>,
    next: Cell<u64>,
    warnings: WarningThrottle,
    /// When this core last looked for connections to close because they hold memory while sending a request too slowly.
    last_eviction_at: Cell<Option<Instant>>,
    /// The bytes by which the buffers that wait for the connections' next requests exceed the smallest read size.
    read_ahead_bytes: Cell<usize>,
    /// Scratch space for encoding Produce responses. Empty between uses.
    response_buffer: RefCell<Vec<u8>>,
}

impl Default for Connections {
    fn default() -> Connections {
        Connections {
            open: RefCell::default(),
            next: Cell::new(0),
            warnings: WarningThrottle::new(Duration::from_secs(1)),
            last_eviction_at: Cell::new(None),
            read_ahead_bytes: Cell::new(0),
            response_buffer: RefCell::default(),
        }
    }
}

impl Connections {
    fn next_id(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    fn add(&self, connection: &Rc<Connection>) {
        self.open.borrow_mut().insert(connection.client.connection_id, Rc::downgrade(connection));
    }

    fn remove(&self, number: u64) {
        self.open.borrow_mut().remove(&number);
    }

    /// Returns the number of open connections.
    pub(crate) fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// Returns how many bytes a connection may read from its socket before it has seen the next request's length
    /// prefix. The amount is limited because a connection cannot wait for this memory.
    fn read_ahead(&self, broker: &Broker) -> usize {
        // Together, the connections may read ahead as much as the limit for ordinary requests.
        (broker.core.memory_budget().limit(memory::Class::Requests) / self.count().max(1))
            .max(*limits::READ_BYTES.start())
    }

    /// Like [`Self::read_ahead`], for a read that may wait for ever. A pending read cannot give its buffer back when more
    /// connections arrive, so the buffers of all such reads have a common limit.
    fn idle_read_ahead(&self, broker: &Broker, own_bytes: usize) -> usize {
        let max_bytes = broker.core.memory_budget().limit(memory::Class::Requests) / 2;
        if self.count() * *limits::READ_BYTES.start() > max_bytes {
            return limits::CROWDED_READ_BYTES;
        }
        let left = max_bytes.saturating_sub(self.read_ahead_bytes.get() - own_bytes);
        self.read_ahead(broker).min(*limits::READ_BYTES.start() + left)
    }

    fn list(&self) -> Vec<Rc<Connection>> {
        self.open.borrow().values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the client of each open connection.
    pub(crate) fn clients(&self) -> Vec<Rc<Client>> {
        self.open.borrow().values().filter_map(|connection| Some(connection.upgrade()?.client.clone())).collect()
    }

    /// Ends the requests that wait for records or members, and lets each connection see that the node is stopping.
    pub fn end_waits(&self) {
        for connection in self.list() {
            connection.client.advance_state(ClientState::Closing);
            connection.changed.notify();
        }
    }

    /// Closes all connections.
    pub fn close_all(&self) {
        for connection in self.list() {
            connection.stream.shutdown();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak};

    use super::*;

    /// A buffer whose release can be observed through a weak reference.
    struct TrackedBuffer(Vec<u8>, #[allow(dead_code, reason = "held for its reference count")] Arc<()>);

    impl AsRef<[u8]> for TrackedBuffer {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    fn shared(byte: u8, len: usize) -> (Bytes, Weak<()>) {
        let alive = Arc::new(());
        let weak = Arc::downgrade(&alive);
        (Bytes::from_owner(TrackedBuffer(vec![byte; 4 * len], alive)).slice(len..2 * len), weak)
    }

    #[test]
    fn queued_data_is_split_and_copying_releases_shared_buffers() {
        let (first, first_buffer) = shared(1, limits::MAX_WRITE_BYTES / 2);
        let (second, second_buffer) = shared(2, limits::MAX_WRITE_BYTES);
        let mut chunks = VecDeque::from([first, second]);
        let piece = next_piece(&mut chunks, limits::MAX_WRITE_BYTES).expect("there is a first piece");
        assert_eq!(piece.iter().map(Bytes::len).collect::<Vec<_>>(), [limits::MAX_WRITE_BYTES / 2; 2]);
        assert_eq!(copy_out(&mut chunks), limits::MAX_WRITE_BYTES / 2);
        drop(piece);
        assert_eq!((first_buffer.strong_count(), second_buffer.strong_count()), (0, 0));
        let rest = next_piece(&mut chunks, limits::MAX_WRITE_BYTES).expect("there is a second piece");
        assert_eq!(rest, [vec![2; limits::MAX_WRITE_BYTES / 2]]);
        assert_eq!(next_piece(&mut chunks, limits::MAX_WRITE_BYTES), None);
    }

    #[test]
    fn queued_response_is_copied_once() {
        let (chunk, buffer) = shared(3, 100);
        let (sender, receiver) = engine_runtime::io::local::oneshot();
        let mut pending = PendingResponse::Task(receiver);
        assert_eq!(pending.copy_out(), 0, "the response is not ready yet");
        sender.send(Response { chunks: [chunk].into(), has_own_memory: false, ..Response::empty() });
        assert_eq!((pending.copy_out(), pending.copy_out()), (100, 0));
        assert_eq!(buffer.strong_count(), 0);
        assert_eq!(future::block_on(pending.response()).chunks[..], [vec![3; 100]]);
    }
}
