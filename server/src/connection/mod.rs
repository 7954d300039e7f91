//! A client connection: reads requests and writes their responses in order.
//!
//! Two tasks share a connection. The reader splits the stream into frames, waits until each request may run alongside
//! those in flight, and passes it to [`crate::dispatch`]. The writer waits for the oldest response and writes it
//! together with any others that are ready.
//!
//! Invariants:
//! - Responses are sent in request order.
//! - Consecutive Produce requests may run concurrently, as may consecutive Fetch requests. Any other request starts
//!   only after all earlier ones have completed.
//! - A request's memory is reserved as its bytes arrive and released when it completes.

mod reader;
mod room;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use engine::accounts::{self, Reservation};
use engine::io::local::Bell;
use engine::io::{Class, Instant, Stream};
use engine::node::Accepted;
use engine::protocol::frame::FrameError;
use futures_lite::future;

use crate::broker::{Broker, connection_bytes};
use crate::call::{Answer, Call, HangUp, Overlap, copy_out, reserve_now};
use crate::client::{Client, Presence};
use crate::dispatch::{self, Pending};
use crate::memory::with_memory;
use crate::security::authentication::{self, Authenticator};
use crate::{handlers, limits, listener};
use reader::{Body, Reader};
pub use room::{janitor, make_room};

/// A connection's state, shared by its reader, its writer and its requests.
pub struct Connection {
    broker: Rc<Broker>,
    /// All connections of this core.
    all: Rc<Connections>,
    stream: Stream,
    client: Rc<Client>,
    window: RefCell<Window>,
    /// Notified when `window` changes.
    changed: Bell,
    /// When data was last received or sent.
    active: Cell<Instant>,
    /// When the current socket write began; `None` if no write is in progress.
    writing_since: Cell<Option<Instant>>,
    /// When the writer began waiting for the oldest response or for its memory; `None` if it is not waiting.
    awaiting_since: Cell<Option<Instant>>,
    /// The memory reservations of the responses being written.
    written_from: RefCell<Vec<Reservation>>,
    /// Data queued after the current socket write.
    unwritten: RefCell<VecDeque<Bytes>>,
    /// Whether `unwritten` has been copied out of shared buffers.
    has_own_memory: Cell<bool>,
    /// Progress of the partially received request, if any.
    body: Cell<Option<Body>>,
    /// For a received request that cannot start yet: its size in bytes and when it began waiting.
    parked: Cell<Option<(usize, Instant)>>,
    /// Size in bytes of the most recently started request.
    last_started: Cell<usize>,
    /// Whether the connection has been evicted to free memory for others.
    is_cut: Cell<bool>,
    /// End of the quota throttle period, during which no requests are read.
    muted_until: Cell<Instant>,
}

/// The in-flight requests of a connection, oldest first.
struct Window {
    queue: VecDeque<Started>,
    /// Number of requests started but not completed, including one that the writer may have taken from `queue`.
    unanswered: usize,
    unanswered_bytes: usize,
    /// The concurrency class of the in-flight requests, if there are any.
    overlap: Overlap,
    reader_gone: bool,
    writer_gone: bool,
}

/// An in-flight request: its pending response and its size in bytes.
struct Started {
    pending: Pending,
    bytes: usize,
}

/// The reason a connection is closed.
pub(crate) enum End {
    /// The peer disconnected, or the broker shut the connection down.
    Closed,
    /// A request was rejected, for example as malformed or unsupported.
    Refused(HangUp),
    /// A frame had an invalid length prefix.
    Frame(FrameError),
}

/// Authenticates an accepted connection and serves its requests until it closes.
pub async fn serve(broker: Rc<Broker>, all: Rc<Connections>, stream: Stream, accepted: Accepted) {
    let client =
        Client::new(accepted.peer, broker.config.security.listeners[accepted.listener].clone(), all.next_number());
    let mut held = broker.core.accounts().nothing(accounts::Class::Connections);
    held.hold(connection_bytes(client.listener.tls.is_some()));
    // Boxed, so that the handshake state does not occupy memory for the connection's whole lifetime.
    if let Some((stream, authenticator)) = Box::pin(authentication::begin(&broker, &client, stream)).await {
        serve_requests(Rc::new(Connection::new(broker.clone(), all, stream, client)), authenticator).await;
    }
    listener::on_end(&broker, accepted);
}

async fn serve_requests(connection: Rc<Connection>, authenticator: Option<Box<Authenticator>>) {
    let Connection { broker, all, .. } = &*connection;
    all.add(&connection);
    if !broker.is_stopping() {
        broker.io().spawn(Class::Foreground, write_answers(connection.clone()));
        let end = connection.read_requests(authenticator).await;
        connection.report(&end);
        connection.client.go(Presence::Leaving);
        connection.window.borrow_mut().reader_gone = true;
        connection.changed.ring();
        connection.changed.until(|| connection.window.borrow().writer_gone.then_some(())).await;
    }
    connection.stream.shutdown();
    handlers::share_fetch::disconnected(broker, connection.client.number);
    all.remove(connection.client.number);
}

impl Connection {
    fn new(broker: Rc<Broker>, all: Rc<Connections>, stream: Stream, client: Client) -> Connection {
        let window = Window {
            queue: VecDeque::new(),
            unanswered: 0,
            unanswered_bytes: 0,
            overlap: Overlap::Barrier,
            reader_gone: false,
            writer_gone: false,
        };
        let active = Cell::new(broker.io().now());
        let (window, changed) = (RefCell::new(window), Bell::default());
        let client = Rc::new(client);
        Connection {
            broker,
            all,
            stream,
            client,
            window,
            changed,
            active,
            writing_since: Cell::new(None),
            awaiting_since: Cell::new(None),
            written_from: RefCell::default(),
            unwritten: RefCell::default(),
            has_own_memory: Cell::default(),
            body: Cell::new(None),
            parked: Cell::new(None),
            last_started: Cell::new(0),
            is_cut: Cell::new(false),
            muted_until: Cell::default(),
        }
    }

    fn report(&self, end: &End) {
        self.count(end);
        match end {
            End::Closed | End::Refused(HangUp::Gone) => tracing::trace!(peer = %self.client.peer, "connection closed"),
            End::Refused(refusal) => self.complain(&refusal.to_string()),
            End::Frame(error) => self.complain(&error.to_string()),
        }
    }

    fn count(&self, end: &End) {
        let refusals = &self.broker.io().stats().refusals;
        match end {
            End::Closed => {}
            End::Frame(_) => refusals.size.add(1),
            End::Refused(refusal) => refusal.count(refusals),
        }
    }

    /// Logs why the connection is being closed. Limited to one line per second per core, so that clients cannot fill
    /// the disk.
    fn complain(&self, why: &str) {
        if let Some(unsaid) = self.all.may_complain(self.broker.io().now()) {
            tracing::warn!(peer = %self.client.peer, unsaid, "connection closed: {why}");
        }
    }

    async fn read_requests(self: &Rc<Self>, mut authenticator: Option<Box<Authenticator>>) -> End {
        let mut reader = Reader::new(self);
        loop {
            self.unmuted().await;
            let sasl =
                self.client.listener.sasl.as_ref().filter(|_| authenticator.as_ref().is_some_and(|it| it.is_new()));
            reader.is_of_stranger = sasl.is_some();
            let most = sasl.map_or(self.broker.limits.request_bytes, |sasl| sasl.request_bytes.min(limits::SEAT_BYTES));
            let (frame, held) = match reader.next(most).await {
                Ok(next) => next,
                Err(end) => return end,
            };
            if let Err(end) = self.start(frame, held, authenticator.as_deref_mut()).await {
                return end;
            }
        }
    }

    async fn start(
        self: &Rc<Self>,
        frame: Bytes,
        held: Reservation,
        authenticator: Option<&mut Authenticator>,
    ) -> Result<(), End> {
        let (broker, bytes) = (&self.broker, frame.len());
        let pending = match authenticator {
            Some(authenticator) if authenticator.wants_raw_token() => {
                self.admit(Overlap::Barrier, bytes).await?;
                Pending::Answered(Some(Box::pin(authenticator.raw_token(broker, &self.client, &frame)).await))
            }
            authenticator => {
                let (client, quotas) = (self.client.clone(), broker.quotas.clone());
                let call =
                    Call::open(frame, held, client, quotas, broker.limits.request_elements).map_err(End::Refused)?;
                self.admit(call.overlap(), bytes).await?;
                self.unmuted().await;
                match authenticator.filter(|authenticator| !authenticator.lets_pass(&call, broker.io().now())) {
                    Some(authenticator) => Box::pin(authenticator.answer(broker, &call))
                        .await
                        .map(|answer| Pending::Answered(Some(answer))),
                    None => dispatch::start(broker, call).await,
                }
                .map_err(End::Refused)?
            }
        };
        self.mute(pending.throttle());
        let mut window = self.window.borrow_mut();
        window.unanswered += 1;
        window.unanswered_bytes += bytes;
        window.queue.push_back(Started { pending, bytes });
        drop(window);
        self.changed.ring();
        Ok(())
    }

    /// Waits until the throttle period ends or the client disconnects. Nothing is read in the meantime, so TCP
    /// backpressure slows the client.
    async fn unmuted(&self) {
        let io = self.broker.io();
        while io.now() < self.muted_until.get() && self.client.presence() == Presence::Here {
            let seen = self.changed.rings();
            let changed = future::or(self.client.left(), self.changed.rung_since(seen));
            future::or(io.sleep_until(self.muted_until.get()), changed).await;
        }
    }

    /// Stops reading requests for at least `time`, to enforce a quota.
    fn mute(&self, time: Duration) {
        if !time.is_zero() {
            let until = self.broker.io().now() + time;
            self.muted_until.set(self.muted_until.get().max(until));
        }
    }

    /// Waits until a request of `bytes` bytes may run alongside those in flight. Fails if the connection closes first.
    async fn admit(&self, overlap: Overlap, bytes: usize) -> Result<(), End> {
        let admitted = || {
            let mut window = self.window.borrow_mut();
            if window.writer_gone || self.is_cut.get() {
                return Some(Err(End::Closed));
            }
            window.admits(overlap, bytes).then(|| {
                window.overlap = overlap;
                Ok(())
            })
        };
        self.parked.set(Some((bytes, self.broker.io().now())));
        let admitted = self.changed.until(admitted).await;
        self.parked.set(None);
        self.last_started.set(bytes);
        admitted
    }

    /// Returns false after the memory pressure interval, or earlier if the connection's state changes. Raced against a
    /// wait for memory to trigger periodic checks.
    async fn waited(&self) -> bool {
        let rung = self.changed.rung_since(self.changed.rings());
        future::or(self.broker.io().sleep(limits::MEMORY_PATIENCE), rung).await;
        false
    }

    /// Waits for the response to the oldest request. Returns `None` once the reader has stopped and no requests remain.
    async fn oldest_answer(&self) -> Option<Answer> {
        let oldest = || {
            let mut window = self.window.borrow_mut();
            match window.queue.pop_front() {
                Some(started) => Some(Some(started)),
                None => window.reader_gone.then_some(None),
            }
        };
        let mut started = self.changed.until(oldest).await?;
        self.awaiting_since.set(Some(self.broker.io().now()));
        let answer = started.pending.answer().await;
        let answer = match self.holds(accounts::Class::Answers) {
            // Waiting could deadlock: later responses hold memory that is released only after this one is sent. Fall
            // back to the interim reservation.
            true => reserve_now(self.broker.core.accounts(), answer).unwrap_or_else(|answer| answer),
            false => with_memory(&self.broker, &self.client, answer).await,
        };
        self.awaiting_since.set(None);
        self.answered(started.bytes);
        Some(answer)
    }

    /// Returns the response to the oldest request if it is ready and its memory can be reserved without waiting.
    async fn ready_answer(&self) -> Option<Answer> {
        let mut started = self.window.borrow_mut().queue.pop_front()?;
        match future::poll_once(started.pending.answer()).await {
            Some(answer) => match reserve_now(self.broker.core.accounts(), answer) {
                Ok(answer) => {
                    self.answered(started.bytes);
                    Some(answer)
                }
                Err(answer) => {
                    let pending = Pending::Answered(Some(answer));
                    self.window.borrow_mut().queue.push_front(Started { pending, ..started });
                    None
                }
            },
            None => {
                self.window.borrow_mut().queue.push_front(started);
                None
            }
        }
    }

    /// Returns true if any response being written or queued holds memory of `class`.
    fn holds(&self, class: accounts::Class) -> bool {
        self.written_from.borrow().iter().any(|held| held.holds(class))
            || self.window.borrow_mut().queue.iter_mut().any(|started| started.pending.holds(class))
    }

    fn answered(&self, bytes: usize) {
        let mut window = self.window.borrow_mut();
        window.unanswered -= 1;
        window.unanswered_bytes -= bytes;
        drop(window);
        self.changed.ring();
    }

    /// Writes `chunks` in pieces of limited size. The stall timeouts apply to each piece separately.
    async fn write(&self, chunks: Vec<Bytes>) -> std::io::Result<()> {
        self.unwritten.replace(chunks.into());
        self.has_own_memory.set(false);
        loop {
            let piece = next_piece(&mut self.unwritten.borrow_mut());
            let Some(piece) = piece else { return Ok(()) };
            self.writing_since.set(Some(self.broker.io().now()));
            let written = self.stream.write(piece).await;
            let began = self.writing_since.take().expect("writing_since was set before the write");
            written?;
            self.active.set(self.broker.io().now());
            self.broker.io().stats().stages.respond.record(self.active.get().since(began));
        }
    }

    /// Copies all queued response data out of shared buffers, except the piece being written. Returns the number of
    /// bytes copied.
    fn copy_out(&self) -> usize {
        let mut copied = 0;
        if !self.has_own_memory.replace(true) {
            copied += copy_out(&mut *self.unwritten.borrow_mut());
        }
        let mut window = self.window.borrow_mut();
        copied + window.queue.iter_mut().map(|started| started.pending.copy_out()).sum::<usize>()
    }
}

impl Window {
    fn admits(&self, overlap: Overlap, bytes: usize) -> bool {
        if self.unanswered == 0 {
            return true;
        }
        let most = match overlap {
            Overlap::Barrier => return false,
            Overlap::Produce => limits::REQUESTS_IN_FLIGHT,
            Overlap::Fetch => limits::FETCHES_IN_FLIGHT,
        };
        overlap == self.overlap
            && self.unanswered < most
            && self.unanswered_bytes + bytes <= limits::REQUEST_BYTES_IN_FLIGHT
    }
}

/// The writer task: sends responses in order until none remain, a write fails, or a response closes the connection.
async fn write_answers(connection: Rc<Connection>) {
    while let Some(first) = connection.oldest_answer().await {
        let mut bytes = first.bytes();
        let mut close = first.close;
        let mut chunks = first.chunks;
        connection.written_from.borrow_mut().extend(first.held.into_iter().chain(first.meanwhile));
        // Mute before the reader sees that the request has completed, so that no later request escapes the throttle.
        connection.mute(first.throttle);
        while !close && bytes < limits::WRITE_BATCH_BYTES {
            let Some(more) = connection.ready_answer().await else { break };
            bytes += more.bytes();
            close = more.close;
            connection.mute(more.throttle);
            chunks.extend(more.chunks);
            connection.written_from.borrow_mut().extend(more.held);
        }
        let written = connection.write(chunks).await;
        connection.written_from.borrow_mut().clear();
        if close || written.is_err() {
            break;
        }
    }
    connection.client.go(Presence::Gone);
    if connection.stream.has_tls() {
        let goodbye = async { drop(connection.stream.say_goodbye().await) };
        future::or(goodbye, connection.broker.io().sleep(limits::GOODBYE_PATIENCE)).await;
    }
    connection.window.borrow_mut().writer_gone = true;
    connection.stream.shutdown();
    connection.changed.ring();
}

/// Removes up to [`limits::WRITE_BYTES`] bytes from the front of `chunks`. Returns `None` if `chunks` is empty.
fn next_piece(chunks: &mut VecDeque<Bytes>) -> Option<Vec<Bytes>> {
    let mut piece = Vec::with_capacity(chunks.len().min(64));
    let mut room = limits::WRITE_BYTES;
    while let Some(chunk) = chunks.front_mut().filter(|_| room > 0) {
        let part = chunk.split_to(room.min(chunk.len()));
        room -= part.len();
        piece.push(part);
        if chunk.is_empty() {
            chunks.pop_front();
        }
    }
    (!piece.is_empty()).then_some(piece)
}

/// The open client connections of one core.
#[derive(Default)]
pub struct Connections {
    open: RefCell<BTreeMap<u64, Weak<Connection>>>,
    next: Cell<u64>,
    complained: Cell<Option<Instant>>,
    /// When slow senders were last considered for eviction.
    cut_bodies_at: Cell<Option<Instant>>,
    unsaid: Cell<u64>,
}

impl Connections {
    fn next_number(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    fn add(&self, connection: &Rc<Connection>) {
        self.open.borrow_mut().insert(connection.client.number, Rc::downgrade(connection));
    }

    fn remove(&self, number: u64) {
        self.open.borrow_mut().remove(&number);
    }

    /// Returns the number of open connections.
    pub(crate) fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// Returns how many bytes a connection may read before it knows the request's size. No memory is reserved for these
    /// bytes yet.
    fn read_ahead(&self, broker: &Broker) -> usize {
        // Together, the connections may read ahead as much as the limit for ordinary requests.
        (broker.core.accounts().limit(accounts::Class::Received) / self.count().max(1)).max(*limits::READ_BYTES.start())
    }

    fn list(&self) -> Vec<Rc<Connection>> {
        self.open.borrow().values().filter_map(Weak::upgrade).collect()
    }

    /// Closes all connections.
    pub fn close_all(&self) {
        for connection in self.list() {
            connection.stream.shutdown();
        }
    }

    /// Limits warnings to one per second. If one may be logged now, returns how many were suppressed since the last.
    fn may_complain(&self, now: Instant) -> Option<u64> {
        let soon = self.complained.get().is_some_and(|last| now.since(last) < Duration::from_secs(1));
        if soon {
            self.unsaid.set(self.unsaid.get() + 1);
            return None;
        }
        self.complained.set(Some(now));
        Some(self.unsaid.take())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak};

    use super::*;

    /// A buffer whose release can be observed through a weak reference.
    struct Watched(Vec<u8>, #[allow(dead_code, reason = "held for its reference count")] Arc<()>);

    impl AsRef<[u8]> for Watched {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    fn shared(byte: u8, len: usize) -> (Bytes, Weak<()>) {
        let alive = Arc::new(());
        let told = Arc::downgrade(&alive);
        (Bytes::from_owner(Watched(vec![byte; 4 * len], alive)).slice(len..2 * len), told)
    }

    #[test]
    fn what_waits_to_be_written_is_cut_into_pieces_and_keeps_no_shared_memory_once_it_is_copied() {
        let (first, first_buffer) = shared(1, limits::WRITE_BYTES / 2);
        let (second, second_buffer) = shared(2, limits::WRITE_BYTES);
        let mut chunks = VecDeque::from([first, second]);
        let piece = next_piece(&mut chunks).expect("there is a first piece");
        assert_eq!(piece.iter().map(Bytes::len).collect::<Vec<_>>(), [limits::WRITE_BYTES / 2; 2]);
        assert_eq!(copy_out(&mut chunks), limits::WRITE_BYTES / 2);
        drop(piece);
        assert_eq!((first_buffer.strong_count(), second_buffer.strong_count()), (0, 0));
        let rest = next_piece(&mut chunks).expect("there is a second piece");
        assert_eq!(rest, [vec![2; limits::WRITE_BYTES / 2]]);
        assert_eq!(next_piece(&mut chunks), None);
    }

    #[test]
    fn an_answer_that_nobody_has_asked_for_yet_is_copied_once() {
        let (chunk, buffer) = shared(3, 100);
        let (sender, receiver) = engine::io::local::oneshot();
        let mut pending = Pending::Task(receiver);
        assert_eq!(pending.copy_out(), 0, "the response is not ready yet");
        sender.send(Answer { chunks: vec![chunk], has_own_memory: false, ..Answer::nothing() });
        assert_eq!((pending.copy_out(), pending.copy_out()), (100, 0));
        assert_eq!(buffer.strong_count(), 0);
        assert_eq!(future::block_on(pending.answer()).chunks, [vec![3; 100]]);
    }
}
