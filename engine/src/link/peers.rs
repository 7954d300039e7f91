//! A node's connections to its peers: one that it opens to each and writes to, and those that they open and it reads.
//!
//! A message may be lost, and none is sent again here. The invariant: whatever peers and strangers do, no more is held than a frame
//! for each connection that is read and [`QUEUED_BYTES`] for each peer. A connection that closes starts a probe, by which a dead
//! process is known long before its lease runs out.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::field::Field;
use super::frame::{self, HEADER_BYTES, Header, Sender};
use crate::io::local::Bell;
use crate::io::{Class, Io, Listener, Stream};

/// The largest body from a node of the own cluster, and from one that has none yet.
pub const FRAME_BYTES: usize = 17 << 20;
const BLANK_FRAME_BYTES: usize = 16 << 10;
/// What waits for a peer beyond this is dropped.
const QUEUED_BYTES: usize = 4 << 20;
/// Connections that are read, of each peer, and of those that have not shown that they are of the cluster. The oldest gives way.
const CONNECTIONS_OF_PEER: usize = 2;
const CONNECTIONS_OF_UNKNOWN: usize = 64;
/// A connection ends on which no frame comes or leaves for so long. Peers say something several times a second.
const SILENCE: Duration = Duration::from_secs(5);
/// Between the two refusals that prove a death; between later attempts; and how long one may take.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
const CONNECT_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);

/// What the connections bring.
#[derive(Debug)]
pub enum Event<M> {
    /// From a peer of the own cluster, or of none; with the bytes that it took.
    Message(Sender, M, usize),
    /// That peer's address has refused two connections in a row: no process listens there. It is said again while that lasts.
    Refused(i32),
}

/// See the module.
pub struct Peers<M> {
    io: Io,
    own: Cell<Sender>,
    peers: BTreeMap<i32, Peer>,
    /// Connections that are being read, by the number of their coming; with the peer that each is known to be of.
    reading: RefCell<BTreeMap<u64, (Option<i32>, Stream)>>,
    deliver: Box<dyn Fn(Event<M>)>,
}

struct Peer {
    address: SocketAddr,
    queue: RefCell<Vec<Bytes>>,
    queued_bytes: Cell<usize>,
    bell: Bell,
}

impl<M: Field + 'static> Peers<M> {
    /// Reads who connects to `listener`, and connects to all others of `addresses`, for as long as the core lives.
    pub fn start(
        io: &Io,
        own: Sender,
        listener: Listener,
        addresses: &BTreeMap<i32, SocketAddr>,
        deliver: impl Fn(Event<M>) + 'static,
    ) -> Rc<Peers<M>> {
        let peer =
            |address| Peer { address, queue: RefCell::default(), queued_bytes: Cell::new(0), bell: Bell::default() };
        let peers =
            addresses.iter().filter(|(id, _)| **id != own.node_id).map(|(id, address)| (*id, peer(*address))).collect();
        let all = Rc::new(Peers {
            io: io.clone(),
            own: Cell::new(own),
            peers,
            reading: RefCell::default(),
            deliver: Box::new(deliver),
        });
        all.peers.keys().for_each(|id| io.spawn(Class::Foreground, all.clone().keep_connected(*id)));
        io.spawn(Class::Foreground, all.clone().accept(listener));
        all
    }

    /// Who its frames say that it is.
    pub fn own(&self) -> Sender {
        self.own.get()
    }

    /// From now on they say this.
    pub fn set_own(&self, own: Sender) {
        self.own.set(own);
    }

    /// Sends a message, also to the own node.
    pub fn send(&self, to: i32, message: M) {
        if to == self.own().node_id {
            return (self.deliver)(Event::Message(self.own(), message, 0));
        }
        let Some(peer) = self.peers.get(&to).filter(|peer| peer.queued_bytes.get() < QUEUED_BYTES) else { return };
        let chunks = frame::encode(&self.own(), &message);
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        assert!(bytes <= HEADER_BYTES + FRAME_BYTES, "a peer takes what it is sent");
        peer.queued_bytes.update(|queued| queued + bytes);
        peer.queue.borrow_mut().extend(chunks);
        peer.bell.ring();
    }

    async fn keep_connected(self: Rc<Self>, id: i32) {
        let (peer, mut refusals) = (&self.peers[&id], 0u32);
        loop {
            let result = self.within(CONNECT_PATIENCE, self.io.connect(peer.address)).await;
            let is_refused = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            refusals = if is_refused { refusals.saturating_add(1) } else { 0 };
            if refusals >= 2 {
                (self.deliver)(Event::Refused(id));
            }
            let began = self.io.now();
            // It is old, and was meant for a process that may be gone.
            peer.take();
            if let Ok(stream) = result {
                // The peer writes nothing here: a read ends when it has closed.
                let closed = async { stream.read(BytesMut::with_capacity(1)).await.0.map(drop) };
                let ended = or(self.write(peer, &stream), closed).await;
                tracing::debug!(peer = id, ?ended, "a connection to a peer has ended");
                stream.shutdown();
            }
            self.io.sleep_until(began + if refusals == 1 { PROBE_PAUSE } else { CONNECT_PAUSE }).await;
        }
    }

    async fn write(&self, peer: &Peer, stream: &Stream) -> io::Result<()> {
        loop {
            let chunks = peer.bell.until(|| Some(peer.take()).filter(|chunks| !chunks.is_empty())).await;
            self.within(SILENCE, stream.write(chunks)).await?;
        }
    }

    async fn accept(self: Rc<Self>, listener: Listener) {
        for number in 0.. {
            match listener.accept().await {
                Ok((stream, from)) => {
                    self.reading.borrow_mut().insert(number, (None, stream.clone()));
                    self.keep_newest(None, CONNECTIONS_OF_UNKNOWN);
                    self.io.spawn(Class::Foreground, self.clone().read(number, stream, from));
                }
                Err(_) => self.io.sleep(CONNECT_PAUSE).await,
            }
        }
    }

    fn keep_newest(&self, of: Option<i32>, most: usize) {
        let reading = self.reading.borrow();
        reading.values().rev().filter(|(peer, _)| *peer == of).skip(most).for_each(|(_, stream)| stream.shutdown());
    }

    async fn read(self: Rc<Self>, number: u64, stream: Stream, from: SocketAddr) {
        let error = loop {
            let (sender, message, bytes) = match self.within(SILENCE, self.read_frame(&stream)).await {
                Ok(frame) => frame,
                Err(error) => break error,
            };
            let peer = Some(sender.node_id).filter(|_| self.is_of_cluster(sender));
            let known = self.reading.borrow_mut().insert(number, (peer, stream.clone()));
            if peer.is_some() && known.is_some_and(|(known, _)| known != peer) {
                self.keep_newest(peer, CONNECTIONS_OF_PEER);
            }
            (self.deliver)(Event::Message(sender, message, bytes));
        };
        tracing::debug!(%from, "a connection from another node has ended: {error}");
        stream.shutdown();
        self.reading.borrow_mut().remove(&number);
    }

    fn is_of_cluster(&self, sender: Sender) -> bool {
        sender.cluster_id == self.own().cluster_id && !sender.cluster_id.is_zero()
    }

    async fn read_frame(&self, stream: &Stream) -> io::Result<(Sender, M, usize)> {
        let header = read_exactly(stream, HEADER_BYTES).await?;
        let header =
            Header::parse(header.first_chunk().expect("so much was read"), FRAME_BYTES).map_err(io::Error::other)?;
        let (own, sender) = (self.own(), header.sender);
        let may_found =
            (sender.cluster_id.is_zero() || own.cluster_id.is_zero()) && header.body_bytes <= BLANK_FRAME_BYTES;
        if !self.peers.contains_key(&sender.node_id) || !(self.is_of_cluster(sender) || may_found) {
            return Err(io::Error::other(format!("it is node {} of cluster {}", sender.node_id, sender.cluster_id)));
        }
        let message = header.message(read_exactly(stream, header.body_bytes).await?).map_err(io::Error::other)?;
        Ok((sender, message, HEADER_BYTES + header.body_bytes))
    }

    async fn within<T>(&self, most: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let deadline = async {
            self.io.sleep(most).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        or(work, deadline).await
    }
}

impl Peer {
    fn take(&self) -> Vec<Bytes> {
        self.queued_bytes.set(0);
        self.queue.take()
    }
}

async fn read_exactly(stream: &Stream, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = BytesMut::with_capacity(bytes);
    while buffer.len() < bytes {
        let missing = bytes - buffer.len();
        let read;
        (read, buffer) = stream.read_up_to(buffer, missing).await;
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(buffer.freeze())
}
