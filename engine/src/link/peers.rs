//! A metadata core's connections: one that it opens to each node of its address book, and those that others open to it.
//!
//! A message may be lost, and none is sent again here. The invariant: whatever peers and strangers do, no more is held for a
//! connection than a frame that is read, and [`QUEUED_BYTES`] with one that is written. A connection that closes starts a probe, by
//! which a dead process is known long before its lease runs out.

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

/// What comes for a connection while so much waits for it is dropped.
const QUEUED_BYTES: usize = 8 << 20;
/// Connections that are read of each node. The oldest gives way.
const CONNECTIONS_OF_PEER: usize = 2;
/// Between the two refusals that prove a death.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// Between two looks whether a stranger has gone.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);
/// Between two warnings of a node of another cluster, or of one that is not believed.
const WARNING_PAUSE: Duration = Duration::from_secs(30);

/// What the connections bring.
pub enum Event<M> {
    /// From a node of the own cluster, or of none; with the bytes that it took.
    Message(Sender, M, usize),
    /// Every address of that node has refused two connections in a row: no process listens there. It is said again while that lasts.
    Refused(i32),
    /// A shard of another node of the cluster has opened this, for a shard of this one.
    Stream(Sender, Route, Stream),
}

/// Each node's addresses, as `HOST:PORT`.
pub type AddressBook = BTreeMap<i32, Vec<String>>;

/// See the module.
pub struct Peers<M> {
    io: Io,
    trust: Trust,
    own: Cell<Sender>,
    book: RefCell<BTreeMap<i32, Rc<Peer>>>,
    /// By the number of their coming.
    accepted: RefCell<BTreeMap<u64, Rc<Accepted>>>,
    deliver: Box<dyn Fn(Event<M>)>,
    next_warning: Cell<Instant>,
    /// See [`Peers::claimant`].
    claimant: Cell<Option<Sender>>,
}

#[derive(Default)]
struct Peer {
    /// None once it has left the book.
    addresses: RefCell<Vec<String>>,
    is_reached: Cell<bool>,
    outbox: Outbox,
}

struct Accepted {
    stream: Stream,
    address: IpAddr,
    /// As its last frame says.
    from: Cell<Option<Sender>>,
    outbox: Outbox,
}

impl<M: Field + 'static> Peers<M> {
    /// Reads who connects to `listener`, for as long as the core lives. Of those that have not shown that they are of the cluster the
    /// newest `most_strangers` are read.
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

    /// Who its frames say that it is.
    pub fn own(&self) -> Sender {
        self.own.get()
    }

    /// From now on they say this.
    pub fn set_own(&self, own: Sender) {
        self.own.set(own);
    }

    /// The last node of any cluster that has opened a connection for this one's id.
    pub fn claimant(&self) -> Option<Sender> {
        self.claimant.get()
    }

    /// From now on it keeps a connection to each of these but itself.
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

    /// Sends a message to a node, also to the own one. One that is not reached where the book says gets it by a connection that it
    /// has opened: it may have another address now.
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

    /// Sends a message to that very process, by the connection that it has opened: nobody need know its address.
    pub fn answer(&self, to: Sender, message: M) {
        if to.incarnation == self.own().incarnation {
            return (self.deliver)(Event::Message(self.own(), message, 0));
        }
        let accepted = self.accepted.borrow();
        let is_its = |it: &&Rc<Accepted>| it.from.get().is_some_and(|from| from.incarnation == to.incarnation);
        // Who is not of the cluster is told one thing at a time.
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
                // It is old, and was meant for a process that may be gone.
                peer.outbox.clear();
                let Ok(stream) = opened else { continue };
                let is_wanted = || peer.addresses.borrow().contains(&address);
                let read = self.read(&stream, |from| from.node_id == id && is_wanted());
                peer.is_reached.set(true);
                let ended = or(peer.outbox.write_to(&self.io, &stream, || self.own()), read).await;
                peer.is_reached.set(false);
                tracing::debug!(peer = id, ?ended, "a connection to a peer has ended");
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
                    // Those that have given way still have their descriptors.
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

    /// The node of the cluster that a connection is known to be of.
    fn node_of(&self, accepted: &Accepted) -> Option<i32> {
        accepted.from.get().filter(|from| self.is_of_cluster(*from)).map(|from| from.node_id)
    }

    /// Ends connections of a node, or of strangers, until there are `most`.
    fn keep_newest(&self, of: Option<i32>, most: usize) {
        let accepted = self.accepted.borrow();
        let mut kept: Vec<_> = accepted.values().filter(|it| self.node_of(it) == of).collect();
        while kept.len() > most {
            // A node may have moved: then its newest are meant.
            let oldest = if of.is_none() { who_gives_way(kept.iter().map(|it| it.address)) } else { None };
            kept.remove(oldest.unwrap_or(0)).stream.shutdown();
        }
    }

    async fn serve(self: Rc<Self>, number: u64, accepted: Rc<Accepted>, address: SocketAddr) {
        let served = self.serve_opened(&accepted, address).await;
        self.warn_of_mistrust(&address, &served);
        self.accepted.borrow_mut().remove(&number);
        let Accepted { stream, .. } = Rc::into_inner(accepted).expect("nobody else has it any more");
        match served {
            Ok((from, route)) => (self.deliver)(Event::Stream(from, route, stream)),
            Err(error) => {
                tracing::debug!(from = %address, "a connection from another node has ended: {error}");
                stream.shutdown();
            }
        }
    }

    /// Until the connection ends, or turns out to be a shard's.
    async fn serve_opened(&self, accepted: &Accepted, address: SocketAddr) -> io::Result<(Sender, Route)> {
        let (io, stream) = (&self.io, &accepted.stream);
        connection::within(io, SILENCE, trust::meet(stream))
            .await
            .inspect_err(|error| self.trust.tell(address, error))?;
        let opening = connection::read(io, stream, |from| self.most_bytes(from).map(|_| BLANK_FRAME_BYTES));
        let (from, Opening { to, channel }, _) = connection::within(io, SILENCE, opening).await?;
        match channel {
            _ if to != self.own().node_id => return Err(io::Error::other(format!("it is meant for node {to}"))),
            Channel::Shards(route) if self.is_of_cluster(from) => return Ok((from, route)),
            Channel::Shards(_) => return Err(io::Error::other("there is no cluster yet")),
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
        Err(ended.expect_err("both go on until they fail"))
    }

    /// Delivers what comes, while its sender `is_welcome`.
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
                "{peer} and this node do not take each other for nodes ({error}): all need the same --cluster-secret, or certificates of the same --tls-ca"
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
                "node {node} is of cluster {of_node}, and this one of {own}: one of the two has a wrong data directory, or a wrong address in --controllers"
            );
        }
        if self.is_of_cluster(from) { Some(FRAME_BYTES) } else { is_one_blank.then_some(BLANK_FRAME_BYTES) }
    }
}
