//! The connections of the metadata core: one outbound connection to each node in its address book, plus inbound
//! connections.
//!
//! Delivery is best-effort: messages may be lost and are not resent here. When a connection closes, the peer is probed
//! by reconnecting, which detects a dead process long before its lease expires.
//!
//! Invariant: regardless of the peer's behaviour, a connection buffers at most one inbound frame, and
//! [`MAX_QUEUED_BYTES`] plus one frame outbound.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::connection::{
    self, BLANK_FRAME_BYTES, CONNECT_PAUSE, Channel, FRAME_BYTES, Opening, Outbox, Route, SILENCE,
};
use super::crowd::who_gives_way;
use super::field::Field;
use super::frame::Sender;
use super::trust::{self, Trust};
use crate::io::{Class, Instant, Io, Listener, Stream};

/// Size limit of a connection's send queue. Messages are dropped while the queue is full.
const QUEUED_BYTES: usize = 8 << 20;
/// Maximum number of inbound connections per node. The oldest is closed when the limit is exceeded.
const CONNECTIONS_OF_PEER: usize = 2;
/// Delay between the two refused connection attempts that establish that a peer's process is dead.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// Interval at which the accept loop checks whether evicted connections have closed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);
/// Minimum interval between warnings about peers that belong to another cluster or fail authentication.
const WARNING_PAUSE: Duration = Duration::from_secs(30);

/// An event from the inter-node connections.
pub enum Event<M> {
    /// A message, with its frame size in bytes, from a node that is in this cluster or not yet in any.
    Message(Sender, M, usize),
    /// Every address of this node refused two consecutive connections, so its process is not running. Repeated while
    /// the condition lasts.
    Refused(i32),
    /// A connection that a shard on another node opened to a local shard.
    Stream(Sender, Route, Stream),
}

/// Each node's addresses, as `HOST:PORT`.
pub type AddressBook = BTreeMap<i32, Vec<String>>;

/// Maintains the metadata core's connections to other nodes, and sends and receives messages of type `M`.
pub struct Peers<M> {
    io: Io,
    trust: Trust,
    own: Cell<Sender>,
    book: RefCell<BTreeMap<i32, Rc<Peer>>>,
    /// Inbound connections, keyed by the order in which they were accepted.
    accepted: RefCell<BTreeMap<u64, Rc<Accepted>>>,
    deliver: Box<dyn Fn(Event<M>)>,
    next_warning: Cell<Instant>,
    /// See [`Peers::last_inbound_peer`].
    claimant: Cell<Option<Sender>>,
}

#[derive(Default)]
struct Peer {
    /// The peer's addresses. Empty once the peer has been removed from the address book.
    addresses: RefCell<Vec<String>>,
    is_reached: Cell<bool>,
    outbox: Outbox,
}

struct Accepted {
    stream: Stream,
    address: IpAddr,
    /// The sender named in the most recent frame, if any.
    from: Cell<Option<Sender>>,
    outbox: Outbox,
}

impl<M: Field + 'static> Peers<M> {
    /// Starts accepting connections on `listener` for the lifetime of the core, and passes events to `deliver`. At most
    /// `max_unidentified` connections are kept from peers not yet identified as cluster members.
    pub fn start(
        io: &Io,
        trust: Trust,
        own: Sender,
        listener: Listener,
        most_strangers: usize,
        deliver: impl Fn(Event<M>) + 'static,
    ) -> Rc<Peers<M>> {
        let (book, accepted, next_warning, claimant) = Default::default();
        let peers = Rc::new(Peers {
            io: io.clone(),
            trust,
            own: Cell::new(own),
            book,
            accepted,
            deliver: Box::new(deliver),
            next_warning,
            claimant,
        });
        io.spawn(Class::Foreground, peers.clone().accept(listener, most_strangers));
        peers
    }

    /// Returns the identity that this node puts in outgoing frames.
    pub fn own(&self) -> Sender {
        self.own.get()
    }

    /// Sets the identity that this node puts in outgoing frames.
    pub fn set_own(&self, own: Sender) {
        self.own.set(own);
    }

    /// Returns the most recent member of any cluster that opened a metadata connection addressed to this node's id.
    pub fn claimant(&self) -> Option<Sender> {
        self.claimant.get()
    }

    /// Replaces the address book. A connection is maintained to every listed node other than this one.
    pub fn set_book(self: &Rc<Self>, mut wanted: AddressBook) {
        wanted.remove(&self.own().node_id);
        let mut book = self.book.borrow_mut();
        book.retain(|id, peer| {
            peer.addresses.replace(wanted.remove(id).unwrap_or_default());
            !peer.addresses.borrow().is_empty()
        });
        for (id, addresses) in wanted {
            let peer = Rc::new(Peer { addresses: addresses.into(), ..Peer::default() });
            book.insert(id, peer.clone());
            self.io.spawn(Class::Foreground, self.clone().keep_connected(id, peer));
        }
    }

    /// Sends `message` to node `to`, which may be this node. If there is no outbound connection, uses an inbound one,
    /// since the node's address may have changed.
    pub fn send(&self, to: i32, message: M) {
        if to == self.own().node_id {
            return (self.deliver)(Event::Message(self.own(), message, 0));
        }
        if let Some(peer) = self.book.borrow().get(&to).filter(|peer| peer.is_reached.get()) {
            return self.queue(&peer.outbox, &message);
        }
        let accepted = self.accepted.borrow();
        accepted
            .values()
            .rev()
            .find(|it| self.node_of(it) == Some(to))
            .into_iter()
            .for_each(|it| self.queue(&it.outbox, &message));
    }

    /// Sends `message` to the specific process `to` over the connection that it opened, so its address need not be
    /// known.
    pub fn answer(&self, to: Sender, message: M) {
        if to.incarnation == self.own().incarnation {
            return (self.deliver)(Event::Message(self.own(), message, 0));
        }
        let accepted = self.accepted.borrow();
        let is_its = |it: &&Rc<Accepted>| it.from.get().is_some_and(|from| from.incarnation == to.incarnation);
        // Queue only one message at a time for peers outside the cluster.
        let may_be_told = |it: &&Rc<Accepted>| self.node_of(it).is_some() || it.outbox.bytes() == 0;
        accepted
            .values()
            .rev()
            .find(is_its)
            .filter(may_be_told)
            .into_iter()
            .for_each(|it| self.queue(&it.outbox, &message));
    }

    fn queue(&self, outbox: &Outbox, message: &M) {
        if outbox.bytes() < QUEUED_BYTES {
            outbox.push(self.own(), message);
        }
    }

    async fn keep_connected(self: Rc<Self>, id: i32, peer: Rc<Peer>) {
        let mut refusals = 0u32;
        while !peer.addresses.borrow().is_empty() {
            let (addresses, mut have_all_refused) = (peer.addresses.borrow().clone(), true);
            let mut began = self.io.now();
            for address in addresses {
                let opening = Opening { to: id, channel: Channel::Metadata };
                let opened = connection::open(&self.io, &self.trust, &address, self.own(), opening).await;
                self.warn_of_mistrust(&address, &opened);
                began = self.io.now();
                have_all_refused &=
                    opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
                // Queued messages are stale, and were addressed to a process that may have exited.
                peer.outbox.clear();
                let Ok(stream) = opened else { continue };
                let is_wanted = || peer.addresses.borrow().contains(&address);
                let read = self.read(&stream, |from| from.node_id == id && is_wanted());
                peer.is_reached.set(true);
                let ended = or(peer.outbox.write_to(&self.io, &stream, || self.own()), read).await;
                peer.is_reached.set(false);
                tracing::debug!(peer = id, ?ended, "outbound connection to another node closed");
                stream.shutdown();
            }
            refusals = if have_all_refused { refusals.saturating_add(1) } else { 0 };
            if refusals >= 2 {
                (self.deliver)(Event::Refused(id));
            }
            self.io.sleep_until(began + if refusals == 1 { PROBE_PAUSE } else { CONNECT_PAUSE }).await;
        }
    }

    async fn accept(self: Rc<Self>, listener: Listener, most_strangers: usize) {
        for number in 0.. {
            match listener.accept().await.and_then(|(stream, from)| Ok((self.trust.as_server(stream)?, from))) {
                Ok((stream, from)) => {
                    let accepted = Rc::new(Accepted {
                        stream,
                        address: from.ip(),
                        from: Cell::new(None),
                        outbox: Outbox::default(),
                    });
                    self.accepted.borrow_mut().insert(number, accepted.clone());
                    self.keep_newest(None, most_strangers);
                    self.io.spawn(Class::Foreground, self.clone().serve(number, accepted, from));
                    // Evicted connections hold their file descriptors until their tasks exit.
                    while self.accepted.borrow().values().filter(|it| self.node_of(it).is_none()).count()
                        > most_strangers
                    {
                        self.io.sleep(ACCEPT_PAUSE).await;
                    }
                }
                Err(_) => self.io.sleep(CONNECT_PAUSE).await,
            }
        }
    }

    /// Returns the node id of an inbound connection's peer, or `None` if the peer is not known to be a cluster member.
    fn node_of(&self, accepted: &Accepted) -> Option<i32> {
        accepted.from.get().filter(|from| self.is_of_cluster(*from)).map(|from| from.node_id)
    }

    /// Closes inbound connections from `node` (or from unidentified peers, if `None`) until at most `max` remain.
    fn keep_newest(&self, of: Option<i32>, most: usize) {
        let accepted = self.accepted.borrow();
        let mut kept: Vec<_> = accepted.values().filter(|it| self.node_of(it) == of).collect();
        while kept.len() > most {
            // For a known node, always keep the newest connections, because its address may have changed.
            let oldest = if of.is_none() { who_gives_way(kept.iter().map(|it| it.address)) } else { None };
            kept.remove(oldest.unwrap_or(0)).stream.shutdown();
        }
    }

    async fn serve(self: Rc<Self>, number: u64, accepted: Rc<Accepted>, address: SocketAddr) {
        let served = self.serve_opened(&accepted, address).await;
        self.warn_of_mistrust(&address, &served);
        self.accepted.borrow_mut().remove(&number);
        let Accepted { stream, .. } = Rc::into_inner(accepted).expect("a deregistered connection must have no other references");
        match served {
            Ok((from, route)) => (self.deliver)(Event::Stream(from, route, stream)),
            Err(error) => {
                tracing::debug!(from = %address, "inbound connection from another node closed: {error}");
                stream.shutdown();
            }
        }
    }

    /// Authenticates an inbound connection and serves it until it fails. Returns `Ok` early if the connection is
    /// destined for a shard.
    async fn serve_opened(&self, accepted: &Accepted, address: SocketAddr) -> io::Result<(Sender, Route)> {
        let (io, stream) = (&self.io, &accepted.stream);
        connection::within(io, SILENCE, trust::meet(stream))
            .await
            .inspect_err(|error| self.trust.tell(address, error))?;
        let opening = connection::read(io, stream, |from| self.most_bytes(from).map(|_| BLANK_FRAME_BYTES));
        let (from, Opening { to, channel }, _) = connection::within(io, SILENCE, opening).await?;
        match channel {
            _ if to != self.own().node_id => return Err(io::Error::other(format!("the connection is addressed to node {to}, which is not this node"))),
            Channel::Shards(route) if self.is_of_cluster(from) => return Ok((from, route)),
            Channel::Shards(_) => return Err(io::Error::other("rejected a shard connection because one of the two nodes has not joined a cluster yet")),
            Channel::Metadata if from.cluster_id.is_zero() => {}
            Channel::Metadata => self.claimant.set(Some(from)),
        }
        let note = |from: Sender| {
            let before = self.node_of(accepted);
            accepted.from.set(Some(from));
            if before != self.node_of(accepted) {
                self.keep_newest(Some(from.node_id), CONNECTIONS_OF_PEER);
            }
            true
        };
        let ended = or(accepted.outbox.write_to(io, stream, || self.own()), self.read(stream, note)).await;
        Err(ended.expect_err("the read and write loops end only with an error"))
    }

    /// Reads and delivers messages until the connection fails or `is_allowed` rejects a sender.
    async fn read(&self, stream: &Stream, is_welcome: impl Fn(Sender) -> bool) -> io::Result<()> {
        loop {
            let most_bytes = |from| self.most_bytes(from).filter(|_| is_welcome(from));
            let (from, message, bytes) = connection::read(&self.io, stream, most_bytes).await?;
            (self.deliver)(Event::Message(from, message, bytes));
        }
    }

    fn warn_of_mistrust<T>(&self, peer: &dyn std::fmt::Display, met: &io::Result<T>) {
        if let Some(error) =
            met.as_ref().err().filter(|error| error.kind() == io::ErrorKind::InvalidData && self.may_warn())
        {
            tracing::warn!(
                "inter-node authentication with {peer} failed ({error}); all nodes need the same \
                 --cluster-secret, or certificates signed by the same --tls-ca"
            );
        }
    }

    fn may_warn(&self) -> bool {
        let may = self.io.now() >= self.next_warning.get();
        if may {
            self.next_warning.set(self.io.now() + WARNING_PAUSE);
        }
        may
    }

    fn is_of_cluster(&self, sender: Sender) -> bool {
        sender.cluster_id == self.own().cluster_id && !sender.cluster_id.is_zero()
    }

    fn most_bytes(&self, from: Sender) -> Option<usize> {
        let is_one_blank = from.cluster_id.is_zero() || self.own().cluster_id.is_zero();
        if !is_one_blank && !self.is_of_cluster(from) && self.may_warn() {
            let (node, of_node, own) = (from.node_id, from.cluster_id, self.own().cluster_id);
            tracing::warn!(
                "rejected node {node}: it belongs to cluster {of_node}, but this node belongs to cluster \
                 {own}; check the data directories of both nodes and the addresses in --controllers"
            );
        }
        if self.is_of_cluster(from) { Some(FRAME_BYTES) } else { is_one_blank.then_some(BLANK_FRAME_BYTES) }
    }
}
