//! One connection: requests in, answers out, in the order of the requests.
//!
//! Two tasks share it. The reader cuts frames, waits until a request may start beside those under way, and
//! starts it; the writer waits for the oldest answer and writes all that are ready. The invariants: answers
//! leave in the order of their requests; consecutive Produce requests overlap, and so do consecutive Fetches,
//! every other request starts when all before it are answered; a request's memory is reserved as its bytes arrive
//! and given back with its answer. What a request means is for [`crate::dispatch`].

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
    /// All of the core.
    all: Rc<Connections>,
    stream: Stream,
    client: Rc<Client>,
    window: RefCell<Window>,
    /// Rings when the window changes.
    changed: Bell,
    /// When something last arrived or left.
    active: Cell<Instant>,
    /// Since when the piece now being written has been waiting, if one is.
    writing_since: Cell<Option<Instant>>,
    /// Since when the writer has been waiting for the oldest answer, or for its memory, if it is.
    awaiting_since: Cell<Option<Instant>>,
    /// The memory of the answers that are being written.
    written_from: RefCell<Vec<Reservation>>,
    /// What is to be written after the piece now being written.
    unwritten: RefCell<VecDeque<Bytes>>,
    /// Whether that has memory of its own.
    has_own_memory: Cell<bool>,
    /// What has arrived of a request, if only a part has.
    body: Cell<Option<Body>>,
    /// The bytes of a request that has arrived and may not start yet, and since when it waits.
    parked: Cell<Option<(usize, Instant)>>,
    /// The bytes of the request that has started last.
    last_started: Cell<usize>,
    /// Whether it must make room for others.
    is_cut: Cell<bool>,
    /// Until when no request is taken from the client, for it has used too much.
    muted_until: Cell<Instant>,
}

/// The requests under way, oldest first.
struct Window {
    queue: VecDeque<Started>,
    /// Requests started and not answered; one of them may be in the writer's hands.
    unanswered: usize,
    unanswered_bytes: usize,
    /// What the requests under way are, if there are any.
    overlap: Overlap,
    reader_gone: bool,
    writer_gone: bool,
}

/// A request under way, with what it holds.
struct Started {
    pending: Pending,
    bytes: usize,
}

/// Why a connection ends.
pub(crate) enum End {
    /// The peer closed it, or it was cut.
    Closed,
    /// What came is no request, or none that is served.
    Refused(HangUp),
    /// What came is no frame.
    Frame(FrameError),
}

/// Serves a connection until its end.
pub async fn serve(broker: Rc<Broker>, all: Rc<Connections>, stream: Stream, accepted: Accepted) {
    let client =
        Client::new(accepted.peer, broker.config.security.listeners[accepted.listener].clone(), all.next_number());
    let mut held = broker.core.accounts().nothing(accounts::Class::Connections);
    held.hold(connection_bytes(client.listener.tls.is_some()));
    // In a box, or the connection would have the room for all its life.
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

    /// One line a second at most, from all connections of the core: what clients send must not fill the disk.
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

    /// Waits until the client may be heard again, or is gone. Nothing is read meanwhile: it is held back by what
    /// its own machine buffers.
    async fn unmuted(&self) {
        let io = self.broker.io();
        while io.now() < self.muted_until.get() && self.client.presence() == Presence::Here {
            let seen = self.changed.rings();
            let changed = future::or(self.client.left(), self.changed.rung_since(seen));
            future::or(io.sleep_until(self.muted_until.get()), changed).await;
        }
    }

    /// Takes no request for a while.
    fn mute(&self, time: Duration) {
        if !time.is_zero() {
            let until = self.broker.io().now() + time;
            self.muted_until.set(self.muted_until.get().max(until));
        }
    }

    /// Waits until a request may start beside those under way.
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

    /// Is over, and false, when others wait for memory for long, or the connection changes.
    async fn waited(&self) -> bool {
        let rung = self.changed.rung_since(self.changed.rings());
        future::or(self.broker.io().sleep(limits::MEMORY_PATIENCE), rung).await;
        false
    }

    /// The oldest request's answer; `None` when there are no more.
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
            // It would wait for memory that later answers give back after it. It leaves with what it has had meanwhile.
            true => reserve_now(self.broker.core.accounts(), answer).unwrap_or_else(|answer| answer),
            false => with_memory(&self.broker, &self.client, answer).await,
        };
        self.awaiting_since.set(None);
        self.answered(started.bytes);
        Some(answer)
    }

    /// The oldest request's answer, if it is there and there is memory for it.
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

    /// Whether answers that are being written, or that lie behind the oldest, have memory of that class.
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

    /// Writes in pieces, each of which the peer must accept in time.
    async fn write(&self, chunks: Vec<Bytes>) -> std::io::Result<()> {
        self.unwritten.replace(chunks.into());
        self.has_own_memory.set(false);
        loop {
            let piece = next_piece(&mut self.unwritten.borrow_mut());
            let Some(piece) = piece else { return Ok(()) };
            self.writing_since.set(Some(self.broker.io().now()));
            let written = self.stream.write(piece).await;
            let began = self.writing_since.take().expect("set above");
            written?;
            self.active.set(self.broker.io().now());
            self.broker.io().stats().stages.respond.record(self.active.get().since(began));
        }
    }

    /// Gives answers that wait after the piece being written memory of their own; gives the bytes copied.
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

/// Writes answers until there are no more to come, or the peer takes no more.
async fn write_answers(connection: Rc<Connection>) {
    while let Some(first) = connection.oldest_answer().await {
        let mut bytes = first.bytes();
        let mut close = first.close;
        let mut chunks = first.chunks;
        connection.written_from.borrow_mut().extend(first.held.into_iter().chain(first.meanwhile));
        // Before the window says that the request is answered, so that none after it slips through.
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

/// The next [`limits::WRITE_BYTES`] of `chunks`, or what there is.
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

/// The connections of a core.
#[derive(Default)]
pub struct Connections {
    open: RefCell<BTreeMap<u64, Weak<Connection>>>,
    next: Cell<u64>,
    complained: Cell<Option<Instant>>,
    /// When slow ones were last made to make room.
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

    /// How many are open.
    pub(crate) fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// What each connection may read before it knows how large the request is, which nobody has reserved memory for yet.
    fn read_ahead(&self, broker: &Broker) -> usize {
        // As much again as ordinary requests may hold, for all of them.
        (broker.core.accounts().limit(accounts::Class::Received) / self.count().max(1)).max(*limits::READ_BYTES.start())
    }

    fn list(&self) -> Vec<Rc<Connection>> {
        self.open.borrow().values().filter_map(Weak::upgrade).collect()
    }

    /// Cuts all connections.
    pub fn close_all(&self) {
        for connection in self.list() {
            connection.stream.shutdown();
        }
    }

    /// How many complaints went unsaid since the last one, if one may be said now.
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

    /// A buffer that is told of.
    struct Watched(Vec<u8>, #[allow(dead_code, reason = "held for its count")] Arc<()>);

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
        let piece = next_piece(&mut chunks).expect("there is something");
        assert_eq!(piece.iter().map(Bytes::len).collect::<Vec<_>>(), [limits::WRITE_BYTES / 2; 2]);
        assert_eq!(copy_out(&mut chunks), limits::WRITE_BYTES / 2);
        drop(piece);
        assert_eq!((first_buffer.strong_count(), second_buffer.strong_count()), (0, 0));
        let rest = next_piece(&mut chunks).expect("there is more");
        assert_eq!(rest, [vec![2; limits::WRITE_BYTES / 2]]);
        assert_eq!(next_piece(&mut chunks), None);
    }

    #[test]
    fn an_answer_that_nobody_has_asked_for_yet_is_copied_once() {
        let (chunk, buffer) = shared(3, 100);
        let (sender, receiver) = engine::io::local::oneshot();
        let mut pending = Pending::Task(receiver);
        assert_eq!(pending.copy_out(), 0, "it is not there yet");
        sender.send(Answer { chunks: vec![chunk], has_own_memory: false, ..Answer::nothing() });
        assert_eq!((pending.copy_out(), pending.copy_out()), (100, 0));
        assert_eq!(buffer.strong_count(), 0);
        assert_eq!(future::block_on(pending.answer()).chunks, [vec![3; 100]]);
    }
}
