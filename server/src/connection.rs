//! One connection: requests in, answers out, in the order of the requests.
//!
//! Two tasks share it. The reader cuts frames, waits until a request may start beside those under way, and
//! starts it; the writer waits for the oldest answer and writes all that are ready. The invariants: answers
//! leave in the order of their requests; consecutive Produce requests overlap, and so do consecutive Fetches,
//! every other request starts when all before it are answered; a request's memory is reserved as its bytes arrive
//! and given back with its answer, and who sends slowly makes room when others wait for it. What a request means is
//! for [`crate::dispatch`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine::accounts::{self, Reservation};
use engine::io::local::Bell;
use engine::io::{BYTES_COPIED_PER_COST, Class, Instant, Pace, Stream};
use engine::node::Accepted;
use engine::protocol::frame::{FrameError, PREFIX_BYTES, announced_size, next_frame};
use futures_lite::future;

use crate::apis::Api;
use crate::authentication::{self, Authenticator};
use crate::broker::{Broker, connection_bytes};
use crate::call::{Answer, Call, HangUp, Overlap, copy_out, reserve_now};
use crate::client::{Client, Presence};
use crate::dispatch::{self, Pending};
use crate::memory::with_memory;
use crate::{allocator, handlers, limits, listener};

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
    /// What is to be written after that piece.
    unwritten: RefCell<VecDeque<Bytes>>,
    /// Whether that has memory of its own.
    has_own_memory: Cell<bool>,
    /// What has arrived of a request, if only a part has.
    body: Cell<Option<Body>>,
    /// The bytes of a request that has arrived and may not start yet, and since when it waits.
    parked: Cell<Option<(usize, Instant)>>,
    /// The bytes of the request that has started last.
    last_started: Cell<usize>,
    /// Whether it has ever asked for records.
    has_fetched: Cell<bool>,
    /// Whether it must make room for others.
    is_cut: Cell<bool>,
    /// Until when no request is taken from the client, for it has used too much.
    muted_until: Cell<Instant>,
}

/// A request of which only a part has arrived.
#[derive(Debug, Clone, Copy)]
struct Body {
    size: usize,
    arrived: usize,
    /// Memory that it holds.
    held: usize,
    /// How long its client was waited for.
    reading: Duration,
    /// Since when it is, if it is.
    reading_since: Option<Instant>,
}

impl Body {
    fn class(&self) -> accounts::Class {
        class_of(self.size)
    }

    fn reading(&self, now: Instant) -> Duration {
        self.reading + self.reading_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Bytes a second.
    fn rate(&self, now: Instant) -> u64 {
        let us = self.reading(now).as_micros().max(1) as u64;
        self.arrived as u64 * 1_000_000 / us
    }

    /// Whether it will hold its memory for long.
    fn is_slow(&self, now: Instant) -> bool {
        let rate = self.rate(now);
        let missing = self.size.saturating_sub(self.arrived) as u64;
        let comes_slowly = rate < limits::SLOW_RATE && missing > rate;
        self.is_stalled(now) || self.reading(now) >= limits::MEMORY_PATIENCE && comes_slowly
    }

    /// Whether nothing comes any more, however fast it came before.
    fn is_stalled(&self, now: Instant) -> bool {
        self.reading_since.is_some_and(|since| now.since(since) >= limits::STALLED_AFTER)
    }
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
            unwritten: RefCell::default(),
            has_own_memory: Cell::default(),
            body: Cell::new(None),
            parked: Cell::new(None),
            has_fetched: Cell::new(false),
            last_started: Cell::new(0),
            is_cut: Cell::new(false),
            muted_until: Cell::default(),
        }
    }

    fn report(&self, end: &End) {
        self.count(end);
        match end {
            End::Closed => tracing::trace!(peer = %self.client.peer, "connection closed"),
            End::Refused(refusal) => self.complain(&refusal.to_string()),
            End::Frame(error) => self.complain(&error.to_string()),
        }
    }

    fn count(&self, end: &End) {
        let refusals = &self.broker.io().stats().refusals;
        match end {
            End::Closed | End::Refused(HangUp::Unauthenticated(_)) => {}
            End::Frame(_) => refusals.size.add(1),
            End::Refused(HangUp::Malformed(_)) => refusals.malformed.add(1),
            End::Refused(HangUp::NotServed { .. }) => refusals.not_served.add(1),
            End::Refused(HangUp::Answer(_) | HangUp::Stopping) => refusals.unanswerable.add(1),
        }
    }

    /// One line a second at most, from all connections of the core: what clients send must not fill the disk.
    fn complain(&self, why: &str) {
        if let Some(unsaid) = self.all.may_complain(self.broker.io().now()) {
            tracing::warn!(peer = %self.client.peer, unsaid, "connection closed: {why}");
        }
    }

    async fn read_requests(self: &Rc<Self>, mut authenticator: Option<Box<Authenticator>>) -> End {
        let mut reader = Reader {
            connection: self,
            buffer: BytesMut::new(),
            size: *limits::READ_BYTES.start(),
            was_filled: false,
            held: None,
            began: Instant::default(),
            is_of_stranger: false,
        };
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
                let call = Call::open(frame, held, self.client.clone(), broker.quotas.clone()).map_err(End::Refused)?;
                self.admit(call.overlap(), bytes).await?;
                self.has_fetched.update(|has| has || matches!(call.api, Api::Fetch | Api::ShareFetch));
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

    /// Memory that a request of this class keeps while it waits for another one of its client, which may wait for news; or for the memory
    /// of answers, if any of these `is_unread`.
    fn parked_bytes(&self, class: accounts::Class, is_unread: bool, now: Instant) -> Option<usize> {
        let waits_for_disk = self.window.borrow().overlap == Overlap::Produce;
        let starving =
            self.client.starves_since.get().filter(|_| is_unread).map(|since| (self.last_started.get(), since));
        let (bytes, since) = self.parked.get().or(starving).filter(|(bytes, _)| class_of(*bytes) == class)?;
        (!waits_for_disk && now.since(since) >= limits::MEMORY_PATIENCE).then_some(bytes)
    }

    /// Memory that requests of this class keep behind an answer that is left unread.
    fn unread_bytes(&self, class: accounts::Class, now: Instant) -> Option<usize> {
        let window = self.window.borrow();
        let sizes = window.queue.iter().map(|started| started.bytes).chain(self.parked.get().map(|(bytes, _)| bytes));
        Some(sizes.filter(|bytes| class_of(*bytes) == class).sum()).filter(|bytes| *bytes > 0 && self.is_unread(now))
    }

    /// Whether its client has taken nothing of an answer for a while.
    fn is_unread(&self, now: Instant) -> bool {
        self.writing_since.get().is_some_and(|since| now.since(since) >= limits::SMALL_ANSWER_STALL)
    }

    /// Looks whether the client is gone while a request waits for long: what it sent after that is not read meanwhile,
    /// and so neither is its end.
    fn look_for_end(&self, now: Instant) {
        let waits = self.window.borrow().unanswered > 0 || now < self.muted_until.get();
        let is_quiet = now.since(self.active.get()) >= limits::JANITOR_INTERVAL;
        if waits && is_quiet && self.client.presence() == Presence::Here && self.stream.peer_has_ended() {
            self.client.go(Presence::Leaving);
        }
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
        let answer = with_memory(&self.broker, &self.client, started.pending.answer().await).await;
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

    /// Whether its answers wait in memory that others share, and have for a while.
    fn keeps_shared_memory(&self, now: Instant) -> bool {
        let since = self.writing_since.get();
        since.is_some_and(|since| now.since(since) >= limits::SHARED_ANSWER_STALL)
    }

    /// Whether it has left an answer unread for a while, and is no consumer, which may do that between two polls.
    fn leaves_description_unread(&self, now: Instant) -> bool {
        let since = self.writing_since.get().filter(|_| !self.is_cut.get() && !self.has_fetched.get());
        since.is_some_and(|since| now.since(since) >= limits::DESCRIPTION_STALL)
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

    /// Whether the connection has outstayed its welcome.
    fn is_overdue(&self, now: Instant) -> bool {
        let quiet = now.since(self.active.get());
        let waits = self.window.borrow().unanswered > 0 || now < self.muted_until.get();
        let stalled = self.writing_since.get().is_some_and(|since| now.since(since) > limits::WRITE_STALL);
        let in_body = self.body.get().is_some_and(|body| body.reading_since.is_some());
        stalled || in_body && quiet > limits::BODY_STALL || !waits && quiet > self.broker.limits.idle
    }

    /// Ends the connection, for others need its memory.
    fn cut(&self) {
        self.broker.io().stats().refusals.slow.add(1);
        self.is_cut.set(true);
        self.client.go(Presence::Gone);
        self.stream.shutdown();
        self.changed.ring();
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

/// Cuts the stream into frames.
struct Reader<'a> {
    connection: &'a Rc<Connection>,
    buffer: BytesMut,
    /// How much to read at a time; follows the traffic.
    size: usize,
    /// Whether the last read was filled, so that there is probably more.
    was_filled: bool,
    /// Memory reserved for the frame that has begun.
    held: Option<Reservation>,
    /// When its first bytes came.
    began: Instant,
    /// Whether its seat in the lobby stands for its memory: a stranger takes none of what known clients wait for.
    is_of_stranger: bool,
}

impl Reader<'_> {
    /// The next frame, of up to `max` bytes, with its memory.
    async fn next(&mut self, max: usize) -> Result<(Bytes, Reservation), End> {
        let connection = self.connection;
        loop {
            let Some(size) = announced_size(&self.buffer, max).map_err(End::Frame)? else {
                self.fill(None).await?;
                continue;
            };
            let arrived = self.buffer.len() - PREFIX_BYTES;
            if arrived >= size {
                self.hold(size, size).await?;
                let last = connection.active.get();
                let first = if connection.body.get().is_some() { self.began } else { last };
                connection.broker.io().stats().stages.receive.record(last.since(first));
                connection.body.set(None);
                let frame = next_frame(&mut self.buffer, max).map_err(End::Frame)?.expect("it has arrived");
                let held = self.held.take().expect("its memory was reserved");
                if self.buffer.is_empty() {
                    // What is left of it would keep the whole from being freed, and its client may be muted for minutes.
                    self.buffer = BytesMut::new();
                }
                return Ok((frame, held));
            }
            if connection.body.get().is_none() {
                self.began = connection.active.get();
                connection.body.set(Some(Body {
                    size,
                    arrived: 0,
                    held: 0,
                    reading: Duration::ZERO,
                    reading_since: None,
                }));
            }
            // What was promised comes first: who has it does not wait for more.
            let mut reserved = self.held.as_ref().map_or(0, Reservation::bytes);
            if reserved <= arrived {
                reserved = size.min(arrived + self.piece(size));
                self.hold(size, reserved).await?;
            }
            self.fill(Some(reserved - arrived)).await?;
        }
    }

    /// How much memory to reserve ahead of what arrives.
    fn piece(&self, size: usize) -> usize {
        let broker = &self.connection.broker;
        if planted!(ReservedByAnnouncement) {
            return size;
        }
        if self.connection.body.get().is_some_and(|body| body.is_slow(broker.io().now())) {
            return limits::PIECE_OF_SLOW;
        }
        let (accounts, class) = (broker.core.accounts(), class_of(size));
        match accounts.left(class) > accounts.limit(class) / 2 {
            true => limits::PIECE_WITH_ROOM,
            false => limits::PIECE,
        }
    }

    /// Reserves `bytes` in all for the frame that has begun, which is `size` bytes long. If there is no room, those who
    /// are slow make it; a client that is not slow has its turn.
    async fn hold(&mut self, size: usize, bytes: usize) -> Result<(), End> {
        let connection = self.connection;
        let (broker, class) = (&connection.broker, class_of(size));
        let mut held = self.held.take().unwrap_or_else(|| broker.core.accounts().nothing(class));
        if self.is_of_stranger {
            self.held = Some(held);
            return Ok(());
        }
        let more = bytes.saturating_sub(held.bytes());
        let is_slow = connection.body.get().is_some_and(|body| body.is_slow(broker.io().now()));
        {
            let mut grown = pin!(async {
                match is_slow {
                    true => held.grow(more).await,
                    false => held.grow_in_turn(more).await,
                }
                true
            });
            while !future::or(grown.as_mut(), connection.waited()).await {
                // Others may wait for the place of a client that has hung up within its request.
                let arrived = || self.buffer.len() + connection.stream.unread_bytes();
                let is_left = connection.stream.peer_has_ended() && arrived() < PREFIX_BYTES + size;
                if is_left || connection.is_cut.get() || connection.window.borrow().writer_gone {
                    return Err(End::Closed);
                }
                if !planted!(ReservedByAnnouncement) {
                    connection.all.cut_slow_bodies(broker, class);
                }
            }
        }
        connection.body.set(connection.body.get().map(|body| Body { held: held.bytes(), ..body }));
        self.held = Some(held);
        Ok(())
    }

    /// Reads what there is, of a frame that has begun its next `piece` at most: there is no more memory for it yet.
    async fn fill(&mut self, piece: Option<usize>) -> Result<(), End> {
        let connection = self.connection;
        let io = connection.broker.io();
        let mut size = self.size;
        if self.buffer.is_empty() && !self.was_filled {
            // Nothing may come for long.
            size = size.min(limits::READ_BYTES_WHEN_QUIET);
        }
        let wanted = piece.unwrap_or_else(|| size.min(connection.all.read_ahead(&connection.broker)));
        self.buffer.reserve(wanted);
        let most = piece.unwrap_or(usize::MAX);
        let room = (self.buffer.capacity() - self.buffer.len()).min(most);
        let body = connection.body.get();
        let since = io.now();
        connection.body.set(body.map(|body| Body { reading_since: Some(since), ..body }));
        let result;
        (result, self.buffer) = connection.stream.read_up_to(std::mem::take(&mut self.buffer), most).await;
        let now = io.now();
        let reading = now.since(since);
        let read = result.map_err(|_| End::Closed)?;
        connection.body.set(body.map(|body| Body {
            arrived: body.arrived + read,
            reading: body.reading + reading,
            ..body
        }));
        if read == 0 {
            return Err(End::Closed);
        }
        connection.active.set(now);
        self.adapt(read, room);
        Ok(())
    }

    /// Reads twice as much next time if this read was filled, half as much if it came nearly empty.
    fn adapt(&mut self, read: usize, room: usize) {
        self.was_filled = read == room;
        let size = match read {
            _ if read == room => self.size * 2,
            _ if read < self.size / 4 => self.size / 2,
            _ => self.size,
        };
        self.size = size.clamp(*limits::READ_BYTES.start(), *limits::READ_BYTES.end());
    }
}

/// Requests of one class wait for memory with their like only.
fn class_of(size: usize) -> accounts::Class {
    match size {
        _ if planted!(ReservedByAnnouncement) => accounts::Class::Received,
        _ if size <= limits::SMALL_REQUEST => accounts::Class::ReceivedSmall,
        _ if size <= limits::LARGE_REQUEST => accounts::Class::Received,
        _ => accounts::Class::ReceivedLarge,
    }
}

/// Writes answers until there are no more to come, or the peer takes no more.
async fn write_answers(connection: Rc<Connection>) {
    while let Some(first) = connection.oldest_answer().await {
        let mut bytes = first.bytes();
        let mut close = first.close;
        let mut chunks = first.chunks;
        let mut held = vec![first.held];
        // Before the window says that the request is answered, so that none after it slips through.
        connection.mute(first.throttle);
        while !close && bytes < limits::WRITE_BATCH_BYTES {
            let Some(more) = connection.ready_answer().await else { break };
            bytes += more.bytes();
            close = more.close;
            connection.mute(more.throttle);
            chunks.extend(more.chunks);
            held.push(more.held);
        }
        let written = connection.write(chunks).await;
        drop(held);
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
    cut_readers_at: Cell<Option<Instant>>,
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

    /// Ends connections whose requests stand still, for others wait for their memory; and those whose requests arrive slowly, or
    /// wait behind another one of theirs or its answer, the slowest first, as long as these hold more than half of the class. Where all are slow
    /// because there are so many, the rest moves on with the other half.
    fn cut_slow_bodies(&self, broker: &Broker, class: accounts::Class) {
        let now = broker.io().now();
        let recently = |last: Instant| now.since(last) < limits::MEMORY_PATIENCE;
        if self.cut_bodies_at.get().is_some_and(recently) {
            return;
        }
        self.cut_bodies_at.set(Some(now));
        let is_unread = self.list().iter().any(|connection| connection.is_unread(now));
        let is_candidate = |connection: &Rc<Connection>| {
            let body = connection.body.get().filter(|body| body.class() == class && body.is_slow(now));
            let slow = body.map(|body| (!body.is_stalled(now), body.rate(now), body.held));
            let waiting =
                || connection.unread_bytes(class, now).or_else(|| connection.parked_bytes(class, is_unread, now));
            let slow = slow.or_else(|| waiting().map(|bytes| (true, 0, bytes)));
            slow.filter(|_| !connection.is_cut.get())
        };
        let mut slow: Vec<_> = self
            .list()
            .into_iter()
            .filter_map(|connection| {
                is_candidate(&connection).map(|(moves, rate, held)| (moves, rate, held, connection))
            })
            .collect();
        slow.sort_by_key(|(moves, rate, ..)| (*moves, *rate));
        let mut held_by_slow: usize = slow.iter().map(|(_, _, held, _)| held).sum();
        for (moves, _, held, connection) in slow {
            if moves && held_by_slow <= broker.core.accounts().limit(class) / 2 {
                break;
            }
            held_by_slow -= held;
            connection.complain("its request comes or starts slowly, and others wait for the memory");
            connection.cut();
        }
    }

    /// Ends connections that leave their answers unread, those that do so longest first, as long as anything is missing:
    /// others wait for the memory of theirs.
    fn cut_slow_readers(&self, broker: &Broker) {
        let now = broker.io().now();
        if self.cut_readers_at.get().is_some_and(|last| now.since(last) < limits::MEMORY_PATIENCE) {
            return;
        }
        self.cut_readers_at.set(Some(now));
        let mut stalled: Vec<_> = self.list();
        stalled.retain(|connection| !connection.is_cut.get() && connection.is_unread(now));
        stalled.sort_by_key(|connection| connection.writing_since.get());
        for connection in stalled.iter().take(stalled.len().div_ceil(4)) {
            connection.complain("its answers are not read, and others wait for the memory");
            connection.cut();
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

/// Classes that never hold more than they may, whatever clients do.
const KEPT_STRICTLY: [accounts::Class; 7] = [
    accounts::Class::ReceivedSmall,
    accounts::Class::Received,
    accounts::Class::ReceivedLarge,
    accounts::Class::AnswersSmall,
    accounts::Class::FetchSessions,
    accounts::Class::ShareSessions,
    accounts::Class::Waiters,
];

/// Cuts those who leave small answers unread whenever others wait for the memory, for ever.
pub async fn make_room(broker: Rc<Broker>, all: Rc<Connections>) {
    loop {
        let seen = broker.wants_room.rings();
        broker.wants_room.rung_since(seen).await;
        all.cut_slow_readers(&broker);
    }
}

/// Cuts connections that are idle or stalled, and takes shared memory from those that stall.
pub async fn janitor(broker: Rc<Broker>, all: Rc<Connections>) {
    let pace = Pace::new(broker.io());
    while !broker.is_stopping() {
        broker.io().sleep(limits::JANITOR_INTERVAL).await;
        allocator::give_back();
        broker.audit.tick(broker.io().wall_clock_ms());
        if broker.io().core() == 0 {
            broker.config.security.audit.tick(broker.io().wall_clock_ms());
        }
        let now = broker.io().now();
        let exceeded = broker.core.accounts().exceeded();
        debug_assert!(
            !exceeded.iter().any(|class| KEPT_STRICTLY.contains(class)),
            "{exceeded:?} hold more than they may"
        );
        for connection in all.list() {
            pace.spend(1).await;
            connection.look_for_end(now);
            if connection.is_overdue(now) {
                tracing::debug!(peer = %connection.client.peer, "connection idle or stalled, closed");
                connection.stream.shutdown();
            } else if broker.core.accounts().is_short(accounts::Class::Answers)
                && connection.leaves_description_unread(now)
            {
                connection.complain("its answers are not read, and others wait for the memory");
                connection.cut();
            } else if connection.keeps_shared_memory(now) {
                pace.spend(connection.copy_out().div_ceil(BYTES_COPIED_PER_COST)).await;
            }
        }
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
