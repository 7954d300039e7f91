//! The simulated network: byte streams that guarantee only ordering.
//!
//! A connection consists of two pipes, one per direction. Written data is split into chunks that arrive after a seeded
//! delay. A pipe buffers a limited number of bytes, and writes wait while it is full. A blocked link holds back its
//! traffic until it is healed. [`impaired`] has the links that are only slow or lossy.
//!
//! As with io_uring, a submitted read or write continues when its future is dropped, so the bytes that such a read
//! receives are lost.

mod impaired;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

pub use self::impaired::LinkFault;
use self::impaired::{Impairment, SendQueue};
use super::executor::{Event, SharedSignals, Sim, address_of, lock};
use super::faults::FaultClass;
use super::random::Random;
use super::{NodeId, SimIo};
use crate::io::Class;
use crate::io::local::{Sender, oneshot};
use crate::io::zero_copy::PinnedSend;

/// Maximum number of connections per listener that can wait to be accepted.
const BACKLOG: usize = 128;
/// Timeout for connecting to an unreachable node, in nanoseconds (10 s).
const CONNECT_TIMEOUT: u64 = 10_000_000_000;
/// The delay before a lost SYN is sent again, in nanoseconds.
const SYN_TIMEOUT: u64 = 1_000_000_000;
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

type ReadResult = (io::Result<usize>, BytesMut);
type WriteResult = (io::Result<usize>, Vec<Bytes>);
type AcceptResult = io::Result<(SimStream, SocketAddr)>;

enum Item {
    Data(Bytes),
    End,
    Reset,
}

/// One direction of a connection.
struct Pipe {
    unsent: SendQueue,
    in_flight: VecDeque<Item>,
    arrived: VecDeque<Bytes>,
    /// Number of bytes that the sender has written and the receiver has not yet read, including those still in transit.
    buffered: usize,
    window: usize,
    /// The limit on the bytes in `unsent`.
    max_unsent: usize,
    last_arrival: u64,
    /// Number of sent items that are due to arrive but are held back by a simulated network partition.
    held_back: usize,
    ended: bool,
    /// Pending reads, each with its buffer and maximum byte count.
    reader: VecDeque<(BytesMut, usize, Sender<ReadResult>)>,
    writer: VecDeque<(Vec<Bytes>, Sender<WriteResult>)>,
}

struct End {
    node: usize,
    address: SocketAddr,
    /// Whether a handle to this endpoint still exists.
    open: bool,
    /// Whether `shutdown` was called on this endpoint.
    shut: bool,
    /// Whether this endpoint has ended its outgoing direction, alone or by `shutdown`.
    half_closed: bool,
    /// Whether this endpoint has received a connection reset.
    reset: bool,
}

struct Connection {
    ends: [End; 2],
    pipes: [Pipe; 2],
}

impl Connection {
    /// Returns the nodes (from, to) of one direction.
    fn link(&self, pipe_index: usize) -> (usize, usize) {
        (self.ends[pipe_index].node, self.ends[1 - pipe_index].node)
    }
}

struct Listening {
    node: usize,
    core: usize,
    address: SocketAddr,
    backlog: VecDeque<u64>,
    acceptors: VecDeque<(SimIo, Sender<AcceptResult>)>,
}

pub(super) struct Connecting {
    io: SimIo,
    to: SocketAddr,
    node: usize,
    deadline: u64,
    done: Sender<io::Result<SimStream>>,
}

/// One direction between two nodes whose bandwidth is limited.
struct SlowLink {
    bytes_per_second: u64,
    /// When the link will have sent all the data that is queued on it, in nanoseconds.
    idle_at: u64,
}

pub(super) struct Net {
    connections: BTreeMap<u64, Connection>,
    listeners: BTreeMap<u64, Listening>,
    blocked_links: BTreeSet<(usize, usize)>,
    slow_links: BTreeMap<(usize, usize), SlowLink>,
    impaired_links: BTreeMap<(usize, usize), Impairment>,
    next: u64,
    next_port: u16,
    random: Random,
}

impl Net {
    pub(super) fn new(random: Random) -> Net {
        Net {
            connections: BTreeMap::new(),
            listeners: BTreeMap::new(),
            blocked_links: BTreeSet::new(),
            slow_links: BTreeMap::new(),
            impaired_links: BTreeMap::new(),
            next: 0,
            next_port: FIRST_EPHEMERAL_PORT,
            random,
        }
    }

    /// Returns the number of connections whose two ends are on `nodes`, beginning with the initiator.
    pub(super) fn count_connections(&self, nodes: [usize; 2]) -> usize {
        self.connections.values().filter(|it| it.ends.each_ref().map(|end| end.node) == nodes).count()
    }

    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn port(&mut self) -> u16 {
        let port = self.next_port;
        self.next_port = self.next_port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        port
    }

    pub(super) fn blocked_links(&mut self, links: &[(usize, usize)]) {
        self.blocked_links.extend(links);
    }

    pub(super) fn limit_bandwidth(&mut self, link: (usize, usize), bytes_per_second: u64) {
        self.slow_links.insert(link, SlowLink { bytes_per_second, idle_at: 0 });
    }

    /// Returns the id of a listener on `port` of `node`, or `None` if there is none. If several share the port, picks
    /// one at random.
    fn listener(&mut self, node: usize, port: u16) -> Option<u64> {
        let fits = |(id, listening): (&u64, &Listening)| {
            (listening.node == node && listening.address.port() == port).then_some(*id)
        };
        let ids: Vec<u64> = self.listeners.iter().filter_map(fits).collect();
        (!ids.is_empty()).then(|| ids[self.random.below(ids.len() as u64) as usize])
    }
}

impl Pipe {
    fn new(window: usize) -> Pipe {
        Pipe {
            unsent: SendQueue::default(),
            in_flight: VecDeque::new(),
            arrived: VecDeque::new(),
            buffered: 0,
            window,
            max_unsent: usize::MAX,
            last_arrival: 0,
            held_back: 0,
            ended: false,
            reader: VecDeque::new(),
            writer: VecDeque::new(),
        }
    }
}

fn os_error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

/// Owns one side of a connection and closes it when dropped.
struct Side {
    io: SimIo,
    connection: u64,
    side: usize,
    /// Set when the connection moves to another core, so that dropping this handle does not close it.
    detached: std::cell::Cell<bool>,
}

impl Drop for Side {
    fn drop(&mut self) {
        if !self.detached.get() {
            self.io.sim.close_stream(self.connection, self.side);
        }
    }
}

/// One side of a simulated connection.
#[derive(Clone)]
pub struct SimStream(Rc<Side>);

/// A simulated connection that is being moved to another core.
pub struct DetachedSimStream {
    connection: u64,
    side: usize,
    adopted: bool,
    signals: SharedSignals,
}

impl Drop for DetachedSimStream {
    fn drop(&mut self) {
        if !self.adopted {
            lock(&self.signals).dropped_streams.push((self.connection, self.side));
        }
    }
}

impl SimStream {
    fn new(io: &SimIo, connection: u64, side: usize) -> SimStream {
        SimStream(Rc::new(Side { io: io.clone(), connection, side, detached: std::cell::Cell::new(false) }))
    }

    /// Performs a single read of up to `max` bytes into the spare capacity of `buffer`.
    pub(crate) async fn read_once(&self, buffer: BytesMut, max: usize) -> (io::Result<usize>, BytesMut) {
        self.0.io.check_alive().await;
        let (done, result) = oneshot();
        self.0.io.sim.start_read(self.0.connection, self.0.side, (buffer, max), done);
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Performs a single write, which may send only a prefix of `chunks`.
    pub(crate) async fn write_once(&self, chunks: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        self.0.io.check_alive().await;
        let (done, result) = oneshot();
        self.0.io.sim.machines.borrow_mut()[self.0.io.node].activity.sends += 1;
        self.0.io.sim.start_write(self.0.connection, self.0.side, chunks, done);
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Performs a single zero-copy send. Its notification follows the result by up to 2 s. Some sends fail for shortage of
    /// locked memory, and some are reported as copied.
    pub(in crate::io) async fn write_pinned(&self, send: Rc<PinnedSend>) -> io::Result<usize> {
        let io = self.0.io.clone();
        io.check_alive().await;
        let mut random = Random::stream(io.sim.seed ^ io.sim.now(), 0x3000 + self.0.connection);
        if random.with_probability(0.02) {
            return Err(os_error(libc::ENOMEM));
        }
        let checksum = |chunks: &[Bytes]| chunks.iter().fold(0, |crc, chunk| crc32c::crc32c_append(crc, chunk));
        let submitted = checksum(&send.chunks);
        let ((written, write), (done, result)) = (oneshot(), oneshot());
        io.sim.start_write(self.0.connection, self.0.side, send.chunks.clone(), written);
        let kernel = async move {
            if let Some((result, _)) = write.await {
                done.send(result);
            }
            let max_delay_us = if random.with_probability(0.05) { 2_000_000 } else { 5_000 };
            io.sleep(Duration::from_micros(random.between(50, max_delay_us))).await;
            assert_eq!(checksum(&send.chunks), submitted, "a zero-copy buffer changed before its notification");
            send.on_notification(random.with_probability(0.01));
        };
        self.0.io.spawn(Class::Foreground, Box::pin(kernel));
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Shuts down both directions of the connection; see [`crate::io::Stream::shutdown`].
    pub(crate) fn shutdown(&self) {
        self.0.io.sim.shut_stream(self.0.connection, self.0.side);
    }

    /// Shuts down the outgoing direction; see [`crate::io::Stream::half_close`].
    pub(crate) fn half_close(&self) {
        self.0.io.sim.half_close_stream(self.0.connection, self.0.side);
    }

    /// Returns true if the peer has closed the connection; see [`crate::io::Stream::is_peer_closed`].
    pub(crate) fn is_peer_closed(&self) -> bool {
        let net = self.0.io.sim.net.borrow();
        let connection = net.connections.get(&self.0.connection);
        connection.is_none_or(|both| both.pipes[1 - self.0.side].ended || both.ends[self.0.side].reset)
    }

    /// Returns the number of incoming bytes not yet read; see [`crate::io::Stream::unread_bytes`].
    pub(crate) fn unread_bytes(&self) -> usize {
        let net = self.0.io.sim.net.borrow();
        let incoming = net.connections.get(&self.0.connection).map(|both| &both.pipes[1 - self.0.side]);
        incoming.map_or(0, |pipe| pipe.buffered - pipe.unsent.bytes.len())
    }

    /// See [`crate::io::Stream::limit_unsent_bytes`]. Only an impaired link has unsent bytes.
    pub(crate) fn limit_unsent_bytes(&self, max_bytes: Option<u32>) {
        if let Some(both) = self.0.io.sim.net.borrow_mut().connections.get_mut(&self.0.connection) {
            both.pipes[self.0.side].max_unsent = max_bytes.map_or(usize::MAX, |bytes| bytes as usize);
        }
    }

    /// Releases the connection for a move to another core; see [`crate::io::Stream::detach`].
    pub(crate) fn detach(self) -> Option<DetachedSimStream> {
        let side = Rc::into_inner(self.0)?;
        side.detached.set(true);
        let signals = side.io.sim.signals.clone();
        Some(DetachedSimStream { connection: side.connection, side: side.side, adopted: false, signals })
    }
}

/// A listening simulated socket.
pub struct SimListener {
    io: SimIo,
    id: u64,
    address: SocketAddr,
}

impl SimListener {
    /// Accepts the next connection; see [`crate::io::Listener::accept`].
    pub(crate) async fn accept(&self) -> io::Result<(SimStream, SocketAddr)> {
        self.io.check_alive().await;
        let (done, result) = oneshot();
        self.io.sim.start_accept(&self.io, self.id, done);
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Returns the address that the listener is bound to.
    pub(crate) fn local_address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.io.sim.close_listener(self.id);
    }
}

impl SimIo {
    /// Opens a listening socket; see [`crate::io::Io::listen`].
    pub(crate) async fn listen(&self, address: SocketAddr) -> io::Result<SimListener> {
        self.check_alive().await;
        let own = address.ip().is_unspecified()
            || address.ip().is_loopback()
            || address.ip() == address_of(NodeId(self.node));
        if !own {
            return Err(os_error(libc::EADDRNOTAVAIL));
        }
        let mut net = self.sim.net.borrow_mut();
        let port = if address.port() == 0 { net.port() } else { address.port() };
        let address = SocketAddr::new(address.ip(), port);
        // Cores may share a port (SO_REUSEPORT), but one core may not bind it twice.
        let taken = net
            .listeners
            .values()
            .any(|other| other.node == self.node && other.core == self.core && other.address.port() == port);
        if taken {
            return Err(os_error(libc::EADDRINUSE));
        }
        let id = net.next_id();
        let listening = Listening {
            node: self.node,
            core: self.core,
            address,
            backlog: VecDeque::new(),
            acceptors: VecDeque::new(),
        };
        net.listeners.insert(id, listening);
        Ok(SimListener { io: self.clone(), id, address })
    }

    /// Opens a TCP connection; see [`crate::io::Io::connect`].
    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<SimStream> {
        self.check_alive().await;
        let node = self.node_at(address.ip()).ok_or_else(|| os_error(libc::EHOSTUNREACH))?;
        let (done, result) = oneshot();
        let deadline = self.sim.now() + CONNECT_TIMEOUT;
        self.sim.machines.borrow_mut()[self.node].activity.connects += 1;
        let extra_ns = self.sim.net.borrow().extra_round_trip_ns(self.node, node);
        let delay = self.sim.network_delay() + extra_ns;
        self.sim.schedule(delay, Event::Connect(Connecting { io: self.clone(), to: address, node, deadline, done }));
        match result.await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    fn node_at(&self, address: IpAddr) -> Option<usize> {
        if address.is_loopback() || address.is_unspecified() {
            return Some(self.node);
        }
        let nodes = self.sim.machines.borrow().len();
        (0..nodes).find(|node| address_of(NodeId(*node)) == address)
    }

    /// Takes over a connection from another core; see [`crate::io::Io::adopt`].
    pub(crate) fn adopt(&self, mut stream: DetachedSimStream) -> SimStream {
        stream.adopted = true;
        SimStream::new(self, stream.connection, stream.side)
    }
}

impl Sim {
    fn network_delay(&self) -> u64 {
        let faults = self.faults.borrow();
        let random = &mut self.net.borrow_mut().random;
        if random.with_probability(faults.network_delay) {
            self.count(FaultClass::NetworkDelay);
            return random.between(100_000, super::executor::nanoseconds(faults.network_delay_max).max(100_000));
        }
        random.between(20_000, 300_000)
    }

    pub(super) fn finish_connect(self: &Rc<Self>, connecting: Connecting) {
        let Connecting { io, to, node, deadline, done } = connecting;
        if !self.is_alive(io.node, io.incarnation) {
            return;
        }
        let is_partitioned = {
            let net = self.net.borrow();
            net.blocked_links.contains(&(io.node, node)) || net.blocked_links.contains(&(node, io.node))
        };
        let is_lost = self.net.borrow_mut().loses_handshake(io.node, node);
        if is_partitioned || is_lost {
            if self.now() < deadline {
                let connecting = Connecting { io, to, node, deadline, done };
                self.schedule(if is_lost { SYN_TIMEOUT } else { 100_000_000 }, Event::Connect(connecting));
            } else {
                done.send(Err(os_error(libc::ETIMEDOUT)));
            }
            return;
        }
        let result = self.establish(&io, to, node).ok_or_else(|| os_error(libc::ECONNREFUSED));
        self.trace_event(10, node as u64, u64::from(result.is_ok()));
        done.send(result);
    }

    fn establish(&self, io: &SimIo, to: SocketAddr, node: usize) -> Option<SimStream> {
        let mut net = self.net.borrow_mut();
        let listener = net.listener(node, to.port())?;
        if net.listeners[&listener].backlog.len() >= BACKLOG {
            return None;
        }
        let local = if to.ip().is_loopback() { to.ip() } else { address_of(NodeId(io.node)) };
        let from = SocketAddr::new(local, net.port());
        let end = |node: usize, address: SocketAddr| End {
            node,
            address,
            open: true,
            shut: false,
            half_closed: false,
            reset: false,
        };
        let window = 16_384 << net.random.below(6);
        let connection =
            Connection { ends: [end(io.node, from), end(node, to)], pipes: [Pipe::new(window), Pipe::new(window)] };
        let id = net.next_id();
        net.connections.insert(id, connection);
        let listening = net
            .listeners
            .get_mut(&listener)
            .expect("the simulated listener disappeared while a connection was being established");
        listening.backlog.push_back(id);
        drop(net);
        self.match_acceptors(listener);
        Some(SimStream::new(io, id, 0))
    }

    fn start_accept(&self, io: &SimIo, listener: u64, done: Sender<AcceptResult>) {
        let mut net = self.net.borrow_mut();
        let p = self.faults.borrow().accept_error;
        if net.random.with_probability(p) {
            self.count(FaultClass::AcceptError);
            let code = if net.random.coin() { libc::ECONNABORTED } else { libc::EMFILE };
            drop(net);
            done.send(Err(os_error(code)));
            return;
        }
        let listening = net.listeners.get_mut(&listener).expect("a listener must exist as long as its handle");
        listening.acceptors.push_back((io.clone(), done));
        drop(net);
        self.match_acceptors(listener);
    }

    fn match_acceptors(&self, listener: u64) {
        let matched = {
            let mut net = self.net.borrow_mut();
            let Net { listeners, connections, .. } = &mut *net;
            let Some(listening) = listeners.get_mut(&listener) else { return };
            if listening.acceptors.is_empty() || listening.backlog.is_empty() {
                return;
            }
            let (Some((io, done)), Some(id)) = (listening.acceptors.pop_front(), listening.backlog.pop_front()) else {
                return;
            };
            (io, done, id, connections.get(&id).map(|connection| connection.ends[0].address))
        };
        let (io, done, id, peer) = matched;
        let Some(peer) = peer else { return };
        // Send outside the borrow: if the accept was cancelled, the stream is closed immediately.
        done.send(Ok((SimStream::new(&io, id, 1), peer)));
    }

    fn close_listener(&self, id: u64) {
        let Some(listening) = self.net.borrow_mut().listeners.remove(&id) else { return };
        for connection in &listening.backlog {
            self.close_stream(*connection, 1);
        }
    }

    fn start_read(&self, id: u64, side: usize, (buffer, max): (BytesMut, usize), done: Sender<ReadResult>) {
        {
            let mut net = self.net.borrow_mut();
            let Some(connection) = net.connections.get_mut(&id) else {
                drop(net);
                return done.send((Err(os_error(libc::ECONNRESET)), buffer));
            };
            connection.pipes[1 - side].reader.push_back((buffer, max, done));
        }
        self.pump_readers(id, 1 - side);
    }

    fn start_write(&self, id: u64, side: usize, chunks: Vec<Bytes>, done: Sender<WriteResult>) {
        let reset = {
            let p = self.faults.borrow().reset;
            self.net.borrow_mut().random.with_probability(p)
        };
        if reset {
            self.count(FaultClass::Reset);
            self.reset_connection(id);
        }
        let errno = self.net.borrow().connections.get(&id).map_or(Some(libc::ECONNRESET), |connection| {
            let end = &connection.ends[side];
            if end.reset { Some(libc::ECONNRESET) } else { end.half_closed.then_some(libc::EPIPE) }
        });
        if let Some(code) = errno {
            return done.send((Err(os_error(code)), chunks));
        }
        if let Some(connection) = self.net.borrow_mut().connections.get_mut(&id) {
            connection.pipes[side].writer.push_back((chunks, done));
        }
        self.pump_writers(id, side);
    }

    /// Completes the pending writes in one direction of simulated connection `id`, until that direction's buffer is
    /// full.
    fn pump_writers(&self, id: u64, pipe_index: usize) {
        let chunking = self.faults.borrow().chunking;
        loop {
            let mut net = self.net.borrow_mut();
            let Net { connections, impaired_links, random, .. } = &mut *net;
            let Some(connection) = connections.get_mut(&id) else { return };
            let impairment = impaired_links.get(&connection.link(pipe_index));
            let pipe = &mut connection.pipes[pipe_index];
            let window = pipe.window.max(impairment.map_or(0, Impairment::min_window));
            let mut capacity =
                window.saturating_sub(pipe.buffered).min(pipe.max_unsent.saturating_sub(pipe.unsent.bytes.len()));
            if capacity == 0 {
                return;
            }
            let Some((chunks, done)) = pipe.writer.pop_front() else { return };
            if random.with_probability(chunking) {
                self.count(FaultClass::Chunking);
                capacity = random.between(1, capacity as u64) as usize;
            }
            let mut pieces = Vec::new();
            let mut taken = 0;
            for chunk in &chunks {
                let len = chunk.len().min(capacity - taken);
                if len == 0 {
                    break;
                }
                let mut piece = chunk.slice(..len);
                if len > 1 && random.with_probability(chunking) {
                    pieces.push(piece.split_to(random.between(1, len as u64 - 1) as usize));
                }
                pieces.push(piece);
                taken += len;
            }
            pipe.buffered += taken;
            if impairment.is_some() {
                pieces.iter().for_each(|piece| pipe.unsent.bytes.extend_from_slice(piece));
                drop(net);
                self.send_queued(id, pipe_index);
            } else {
                drop(net);
                for piece in pieces {
                    self.transmit_at(id, pipe_index, Item::Data(piece), self.now());
                }
            }
            done.send((Ok(taken), chunks));
        }
    }

    /// Sends the end of a stream, which follows the unsent bytes, or a reset, which discards them.
    fn transmit_final(&self, id: u64, pipe_index: usize, item: Item) {
        if let Some(connection) = self.net.borrow_mut().connections.get_mut(&id) {
            let pipe = &mut connection.pipes[pipe_index];
            if matches!(item, Item::End) && !pipe.unsent.bytes.is_empty() {
                pipe.unsent.has_end = true;
                return;
            }
            pipe.buffered -= pipe.unsent.clear();
        }
        self.transmit_at(id, pipe_index, item, self.now());
    }

    /// Sends `item` in one direction of simulated connection `id`. It arrives a random delay after `sent_at`, but never
    /// before items sent earlier.
    fn transmit_at(&self, id: u64, pipe_index: usize, item: Item, mut sent_at: u64) {
        let delay = self.network_delay();
        let mut net = self.net.borrow_mut();
        let Net { connections, slow_links, impaired_links, .. } = &mut *net;
        let Some(connection) = connections.get_mut(&id) else { return };
        let link = connection.link(pipe_index);
        let latency_ns = impaired_links.get(&link).map_or(0, Impairment::latency_ns);
        if let (Some(slow), Item::Data(bytes)) = (slow_links.get_mut(&link), &item) {
            slow.idle_at = slow.idle_at.max(sent_at) + bytes.len() as u64 * 1_000_000_000 / slow.bytes_per_second;
            sent_at = slow.idle_at;
        }
        let pipe = &mut connection.pipes[pipe_index];
        pipe.last_arrival = pipe.last_arrival.max(sent_at + delay + latency_ns);
        pipe.in_flight.push_back(item);
        self.schedule_at(pipe.last_arrival, Event::Arrival { connection: id, pipe: pipe_index });
    }

    pub(super) fn arrive(&self, id: u64, pipe_index: usize) {
        let item = {
            let mut net = self.net.borrow_mut();
            let Net { connections, blocked_links, .. } = &mut *net;
            let Some(connection) = connections.get_mut(&id) else { return };
            let link = connection.link(pipe_index);
            let pipe = &mut connection.pipes[pipe_index];
            if blocked_links.contains(&link) {
                pipe.held_back += 1;
                return;
            }
            pipe.in_flight.pop_front()
        };
        match item {
            Some(Item::Data(bytes)) => self.arrive_data(id, pipe_index, bytes),
            Some(Item::End) => {
                self.trace_event(11, id, pipe_index as u64);
                if let Some(connection) = self.net.borrow_mut().connections.get_mut(&id) {
                    connection.pipes[pipe_index].ended = true;
                }
                self.pump_readers(id, pipe_index);
            }
            Some(Item::Reset) => self.reset_end(id, 1 - pipe_index),
            None => {}
        }
    }

    fn arrive_data(&self, id: u64, pipe_index: usize, bytes: Bytes) {
        self.trace_event(12, id << 1 | pipe_index as u64, bytes.len() as u64);
        let (is_closed, is_read) = {
            let mut net = self.net.borrow_mut();
            let Some(connection) = net.connections.get_mut(&id) else { return };
            let receiver = &connection.ends[1 - pipe_index];
            let (is_closed, is_read) = (!receiver.open, receiver.open && !receiver.shut && !receiver.reset);
            let pipe = &mut connection.pipes[pipe_index];
            match is_read {
                true => pipe.arrived.push_back(bytes),
                false => pipe.buffered -= bytes.len(),
            }
            (is_closed, is_read)
        };
        match is_read {
            true => self.pump_readers(id, pipe_index),
            // Discarded data also frees capacity.
            false => self.pump_writers(id, pipe_index),
        }
        if is_closed {
            self.transmit_final(id, 1 - pipe_index, Item::Reset);
        }
    }

    /// Completes the pending reads in one direction of simulated connection `id`. Each gets data that has arrived, end
    /// of stream or a connection reset error.
    fn pump_readers(&self, id: u64, pipe_index: usize) {
        let chunking = self.faults.borrow().chunking;
        loop {
            let mut net = self.net.borrow_mut();
            let Net { connections, random, .. } = &mut *net;
            let Some(connection) = connections.get_mut(&id) else { return };
            let receiver = &connection.ends[1 - pipe_index];
            let pipe = &mut connection.pipes[pipe_index];
            let at_eof = pipe.ended || receiver.shut;
            if pipe.reader.is_empty() || (pipe.arrived.is_empty() && !at_eof && !receiver.reset) {
                return;
            }
            let Some((mut buffer, max, done)) = pipe.reader.pop_front() else { return };
            let result = if receiver.reset {
                Err(os_error(libc::ECONNRESET))
            } else {
                let mut capacity = (buffer.capacity() - buffer.len()).min(max);
                if capacity > 1 && random.with_probability(chunking) {
                    capacity = random.between(1, capacity as u64) as usize;
                }
                Ok(pipe.take(&mut buffer, capacity))
            };
            drop(net);
            let moved = matches!(result, Ok(moved) if moved > 0);
            done.send((result, buffer));
            if moved {
                self.pump_writers(id, pipe_index);
            }
        }
    }

    pub(super) fn reset_connection(&self, id: u64) {
        self.reset_end(id, 0);
        self.reset_end(id, 1);
    }

    /// Delivers a reset to one endpoint, whose reads and writes fail from then on.
    fn reset_end(&self, id: u64, side: usize) {
        let mut failed = Vec::new();
        {
            let mut net = self.net.borrow_mut();
            let Some(connection) = net.connections.get_mut(&id) else { return };
            self.trace_event(13, id, side as u64);
            connection.ends[side].reset = true;
            connection.pipes[side].drop_in_flight();
            failed.extend(connection.pipes[side].writer.drain(..));
            let incoming = &mut connection.pipes[1 - side];
            let unread: usize = incoming.arrived.drain(..).map(|bytes| bytes.len()).sum();
            incoming.buffered -= unread;
        }
        for (chunks, done) in failed {
            done.send((Err(os_error(libc::ECONNRESET)), chunks));
        }
        self.pump_readers(id, 1 - side);
    }

    fn shut_stream(&self, id: u64, side: usize) {
        if let Some(connection) = self.net.borrow_mut().connections.get_mut(&id) {
            connection.ends[side].shut = true;
        }
        self.half_close_stream(id, side);
        self.pump_readers(id, 1 - side);
    }

    fn half_close_stream(&self, id: u64, side: usize) {
        {
            let mut net = self.net.borrow_mut();
            let Some(connection) = net.connections.get_mut(&id) else { return };
            let end = &mut connection.ends[side];
            if std::mem::replace(&mut end.half_closed, true) || end.reset {
                return;
            }
        }
        self.transmit_final(id, side, Item::End);
    }

    /// Closes one side of a connection after its last handle was dropped.
    pub(super) fn close_stream(&self, id: u64, side: usize) {
        let final_item;
        let dropped;
        {
            let mut net = self.net.borrow_mut();
            let Some(connection) = net.connections.get_mut(&id) else { return };
            let end = &mut connection.ends[side];
            if !std::mem::replace(&mut end.open, false) {
                return;
            }
            // As in TCP, closing with unread data sends a reset.
            let unread = !connection.pipes[1 - side].arrived.is_empty();
            final_item = match (end.reset, unread, end.half_closed) {
                (true, ..) => None,
                (_, true, _) => Some(Item::Reset),
                (.., true) => None,
                _ => Some(Item::End),
            };
            dropped = (
                std::mem::take(&mut connection.pipes[1 - side].reader),
                std::mem::take(&mut connection.pipes[side].writer),
            );
            if !connection.ends[1 - side].open {
                net.connections.remove(&id);
            }
        }
        drop(dropped);
        if let Some(final_item) = final_item {
            self.transmit_final(id, side, final_item);
        }
    }

    /// Resets all connections of an exited process. After a power loss, peers see the reset up to 5 s later.
    pub(super) fn drop_connections(&self, node: usize, lost_power: bool) {
        let mut sides = Vec::new();
        let listeners;
        {
            let mut net = self.net.borrow_mut();
            let ids: Vec<u64> =
                net.listeners.iter().filter(|(_, listening)| listening.node == node).map(|(id, _)| *id).collect();
            listeners = ids.into_iter().filter_map(|id| net.listeners.remove(&id)).collect::<Vec<_>>();
            for (id, connection) in &mut net.connections {
                for (side, end) in connection.ends.iter_mut().enumerate() {
                    if end.node == node && end.open {
                        end.shut = true;
                        end.half_closed = true;
                        sides.push((*id, side));
                    }
                }
            }
        }
        drop(listeners);
        for (id, side) in sides {
            if lost_power {
                let mut net = self.net.borrow_mut();
                let pause = net.random.between(0, 5_000_000_000);
                if let Some(connection) = net.connections.get_mut(&id) {
                    let pipe = &mut connection.pipes[side];
                    pipe.last_arrival = pipe.last_arrival.max(self.now() + pause);
                }
            }
            self.transmit_final(id, side, Item::Reset);
            self.close_stream(id, side);
        }
    }

    pub(super) fn heal_links(&self, links: &[(usize, usize)]) {
        let mut net = self.net.borrow_mut();
        let mut released = Vec::new();
        let Net { connections, blocked_links, .. } = &mut *net;
        for link in links {
            blocked_links.remove(link);
        }
        for (id, connection) in connections {
            for pipe in 0..2 {
                let link = connection.link(pipe);
                if !blocked_links.contains(&link) {
                    let held_back = std::mem::take(&mut connection.pipes[pipe].held_back);
                    released.extend(std::iter::repeat_n((*id, pipe), held_back));
                }
            }
        }
        drop(net);
        self.trace_event(14, links.len() as u64, released.len() as u64);
        for (connection, pipe) in released {
            self.schedule(1_000, Event::Arrival { connection, pipe });
        }
    }

    /// Ends all simulated network partitions and delivers the traffic that they held back.
    pub(super) fn heal_all(&self) {
        let links: Vec<_> = self.net.borrow().blocked_links.iter().copied().collect();
        self.heal_links(&links);
    }
}

impl Pipe {
    /// Moves up to `capacity` received bytes into `buffer` and returns their number.
    fn take(&mut self, buffer: &mut BytesMut, capacity: usize) -> usize {
        let mut taken = 0;
        while let Some(chunk) = self.arrived.front_mut() {
            let len = chunk.len().min(capacity - taken);
            buffer.extend_from_slice(&chunk[..len]);
            chunk.advance(len);
            taken += len;
            if !chunk.is_empty() {
                break;
            }
            self.arrived.pop_front();
        }
        self.buffered -= taken;
        taken
    }

    /// Discards the data that was sent in this direction of the connection but has not arrived yet. The simulator
    /// events scheduled to deliver it then do nothing.
    fn drop_in_flight(&mut self) {
        self.buffered -= self.unsent.clear();
        for item in self.in_flight.drain(..) {
            if let Item::Data(bytes) = item {
                self.buffered -= bytes.len();
            }
        }
    }
}
