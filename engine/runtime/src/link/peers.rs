//! A node's connections for controller and metadata quorum traffic: one outbound connection to each known node, plus
//! inbound connections.
//!
//! Delivery is best-effort: messages may be lost and are not resent here. When a connection closes, the peer is probed
//! by reconnecting. This detects a dead process long before its heartbeats time out.
//!
//! A node opens one more connection per [`TrafficClass`] to each peer that it sends messages to. They
//! last no longer than the first connection, which carries the messages of any class whose own connection is down.
//!
//! Invariant: regardless of the peer's behaviour, a connection buffers at most one inbound frame, and
//! `MAX_QUEUED_BYTES` plus one frame outbound.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::connection::{
    self, ANY_NODE, Channel, Greeting, Handover, LINK_TIMEOUT, MAX_FRAME_BYTES, MAX_NON_MEMBER_FRAME_BYTES, Outbox,
    Preamble, RECONNECT_DELAY, ShardPeer, ShutdownOnDrop, TrafficClass,
};
use super::eviction::select_eviction_victim;
use super::field::Field;
use super::frame::{FrameError, Sender};
use super::probe::{self, ProbeConnection};
use super::reader::FrameReader;
use super::trust::Trust;
use crate::io::local::Notify;
use crate::io::{Class, Instant, Io, Listener, Stream, WarningThrottle};
use crate::version::{NodeTooOld, Version, VersionOffer};

/// Size limit of a connection's send queue. Messages are dropped while the queue is full.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// Queued bytes above which a connection has a backlog. Heartbeats alone never reach it.
const BACKLOG_BYTES: usize = 64 << 10;
/// Maximum number of inbound connections per node and traffic class. The oldest is closed when the limit is exceeded.
const MAX_CONNECTIONS_PER_PEER: usize = 2;
/// Delay before retrying a refused connection. If the retry is refused too, the peer's process is considered dead.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// How long the accept loop sleeps before it checks again whether it may accept a connection.
///
/// The number of connections from peers not yet identified as cluster members is capped. Above the cap, the loop shuts
/// some down and pauses until they have closed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);
/// For this long after a member of the cluster has completed a handshake, the accept loop waits for the unidentified
/// connections that are younger than this, instead of evicting them. In a storm of members, none would finish
/// otherwise.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(200);
/// Minimum interval between warnings about peers that belong to another cluster, fail authentication, or have no
/// version in common with this node.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The advice for a peer that may be a Kafka client or tool.
const CLIENT_REMEDY: &str = "Kafka clients must use a broker's listener, for example with --bootstrap-server. For \
                             --bootstrap-controller, open a separate port with --controller-listen";

/// An event from the inter-node connections.
pub enum Event<M> {
    /// A message was received. Holds the sender, the message and its frame size in bytes. The sender either belongs to
    /// this cluster or has not joined one yet.
    Message(Sender, M, usize),
    /// The node with this id is not running: each of its addresses refused two connections in a row. The event repeats
    /// while that lasts.
    Refused(i32),
    /// Another node opened a connection that a shard must serve.
    Stream(Handover, Stream),
}

/// A message that [`Peers`] can send.
pub trait PeerMessage: Field + 'static {
    /// Returns the class that selects the message's connection.
    fn class(&self) -> TrafficClass;
}

/// Each node's addresses, as `HOST:PORT`.
pub type AddressBook = BTreeMap<i32, Vec<String>>;

/// Maintains the connections to other nodes for metadata quorum traffic, and sends and receives messages of type `M`.
pub struct Peers<M> {
    io: Io,
    trust: Trust,
    identity: Cell<Sender>,
    offer: Cell<VersionOffer>,
    /// Set once a peer has reported a finalized version that this node does not support.
    too_old: Cell<Option<NodeTooOld>>,
    too_old_notify: Notify,
    outbound: RefCell<BTreeMap<i32, Rc<Peer>>>,
    /// Notified when a peer gets its first message, and when the finalized version rises.
    classes_notify: Notify,
    /// Inbound connections, keyed by the order in which they were accepted.
    accepted: RefCell<BTreeMap<u64, Rc<InboundConnection>>>,
    deliver: Box<dyn Fn(Event<M>)>,
    /// The end of the [`HANDSHAKE_GRACE`] after the latest handshake of a member.
    grace_until: Cell<Instant>,
    log_failures: Cell<u64>,
    warnings: WarningThrottle,
    /// Like `warnings`, for peers that are not nodes. A client that keeps retrying must not hide other warnings.
    client_warnings: WarningThrottle,
    /// The last peer that connected to this node, ignoring peers that have not joined any cluster. See
    /// [`Peers::last_inbound_peer`].
    last_inbound_peer: Cell<Option<Sender>>,
}

#[derive(Default)]
struct Peer {
    /// The addresses at which to connect to the peer. Empty once the peer has been removed from the list of known
    /// nodes.
    addresses: RefCell<Vec<String>>,
    /// False while the connection only serves to detect the exit of the peer's process.
    has_been_sent_to: Cell<bool>,
    /// The send queue of each traffic class, while its connection is open.
    outboxes: [RefCell<Option<Rc<Outbox>>>; TrafficClass::COUNT],
}

struct InboundConnection {
    stream: Stream,
    address: IpAddr,
    accepted_at: Instant,
    /// The identity of the remote node, as stated in its latest message on this connection. `None` before the first
    /// message.
    from: Cell<Option<Sender>>,
    class: Cell<TrafficClass>,
    outbox: Rc<Outbox>,
}

/// Returns the send queue that `find` has for `class`, or else the one for [`TrafficClass::Control`].
fn class_or_control(class: TrafficClass, find: impl Fn(TrafficClass) -> Option<Rc<Outbox>>) -> Option<Rc<Outbox>> {
    find(class).or_else(|| find(TrafficClass::Control))
}

impl<M: PeerMessage> Peers<M> {
    /// Creates the connection manager. Received messages and connection events are passed to `deliver`.
    pub fn new(io: &Io, trust: Trust, local: Greeting, deliver: impl Fn(Event<M>) + 'static) -> Rc<Peers<M>> {
        let (outbound, accepted, last_inbound_peer) = Default::default();
        Rc::new(Peers {
            io: io.clone(),
            trust,
            identity: Cell::new(local.sender),
            offer: Cell::new(local.offer),
            too_old: Cell::new(None),
            too_old_notify: Notify::default(),
            outbound,
            classes_notify: Notify::default(),
            accepted,
            deliver: Box::new(deliver),
            grace_until: Cell::default(),
            log_failures: Cell::new(0),
            warnings: WarningThrottle::new(WARNING_INTERVAL),
            client_warnings: WarningThrottle::new(WARNING_INTERVAL),
            last_inbound_peer,
        })
    }

    /// Spawns a task that accepts other nodes' connections on `listener` until shutdown.
    ///
    /// `max_unidentified` caps the number of connections from peers not yet identified as cluster members.
    pub fn accept_on(self: &Rc<Self>, listener: Listener, max_unidentified: usize) {
        self.io.spawn(Class::Foreground, self.clone().accept(listener, max_unidentified));
    }

    /// Returns the identity that this node puts in outgoing frames.
    pub fn identity(&self) -> Sender {
        self.identity.get()
    }

    /// Sets the identity that this node puts in outgoing frames.
    pub fn set_identity(&self, identity: Sender) {
        self.identity.set(identity);
    }

    /// Sets the cluster's finalized version. New connections do not accept an older version.
    pub fn set_finalized_version(&self, finalized: Version) {
        self.offer.set(VersionOffer::new(finalized, self.offer.get().max));
    }

    /// Waits until a node of this cluster reports a finalized version that this node does not support.
    pub async fn too_old(&self) -> NodeTooOld {
        self.too_old_notify.wait_until(|| self.too_old.get()).await
    }

    fn greeting(&self) -> Greeting {
        Greeting { sender: self.identity(), offer: self.offer.get() }
    }

    /// Returns the version of a connection with `peer`, and logs a warning if there is none.
    ///
    /// `is_trusted` is true if the peer's finalized version is that of this node's cluster. That holds for a member of
    /// the cluster, and for a configured controller while this node has no cluster yet.
    fn negotiate(&self, peer: &Greeting, is_trusted: bool) -> io::Result<Version> {
        let too_old = NodeTooOld::check(peer.offer.finalized, self.offer.get().max).err().filter(|_| is_trusted);
        if too_old.is_some() {
            self.too_old.set(too_old);
            self.too_old_notify.notify();
        }
        self.greeting().negotiate(peer).inspect_err(|error| {
            if too_old.is_none() && self.may_warn() {
                tracing::warn!("closed an inter-node connection: {error}");
            }
        })
    }

    /// Returns the last peer that connected to this node for metadata quorum traffic, if any. Peers that have not
    /// joined any cluster are ignored.
    ///
    /// A connecting peer states the node id that it expects to reach. A node that starts with an empty disk thus learns
    /// that an existing cluster already knows its id.
    pub fn last_inbound_peer(&self) -> Option<Sender> {
        self.last_inbound_peer.get()
    }

    /// Returns the processes that respond at `address`, each with an address that leads only to it.
    ///
    /// # Errors
    /// If no node responds that is in this node's cluster, or in none.
    pub async fn identify(&self, address: &str) -> io::Result<Vec<(Sender, String)>> {
        let found = connection::identify(&self.io, &self.trust, address, self.greeting()).await;
        self.warn_on_refusal(&address, &found);
        let found = found?;
        let is_one_node = found.iter().all(|(peer, _)| peer.sender == found[0].0.sender);
        let own_address = |resolved: &SocketAddr| if is_one_node { address.to_owned() } else { resolved.to_string() };
        Ok(found.iter().map(|(peer, resolved)| (peer.sender, own_address(resolved))).collect())
    }

    /// Opens a connection for probes to node `id`.
    ///
    /// # Errors
    /// If the node cannot be reached at `address`.
    pub async fn open_probe(&self, id: i32, address: &str) -> io::Result<ProbeConnection> {
        let own = self.greeting();
        let preamble = Preamble { to: id, channel: Channel::Probe };
        let (stream, peer) = connection::open(&self.io, &self.trust, address, own, preamble).await?;
        Ok(ProbeConnection { stream, own: own.sender, version: own.negotiate(&peer)? })
    }

    /// Returns how many outbound connections of [`TrafficClass::Log`] have failed so far.
    pub fn log_failures(&self) -> u64 {
        self.log_failures.get()
    }

    /// Replaces the address book. A connection is maintained to every listed node other than this one.
    pub fn set_address_book(self: &Rc<Self>, mut wanted: AddressBook) {
        wanted.remove(&self.identity().node_id);
        let mut outbound = self.outbound.borrow_mut();
        outbound.retain(|id, peer| {
            peer.addresses.replace(wanted.remove(id).unwrap_or_default());
            !peer.addresses.borrow().is_empty()
        });
        for (id, addresses) in wanted {
            let peer = Rc::new(Peer { addresses: addresses.into(), ..Peer::default() });
            outbound.insert(id, peer.clone());
            self.io.spawn(Class::Foreground, self.clone().keep_connected(id, peer));
        }
    }

    /// Sends `message` to node `to`, which may be this node. If there is no outbound connection, uses an inbound one,
    /// since the node's address may have changed.
    pub fn send(&self, to: i32, message: M) {
        if to == self.identity().node_id {
            return (self.deliver)(Event::Message(self.identity(), message, 0));
        }
        if self.outbound.borrow().get(&to).is_some_and(|peer| !peer.has_been_sent_to.replace(true)) {
            self.classes_notify.notify();
        }
        self.queue(self.send_outbox(to, message.class()), &message);
    }

    /// Sends `message` back to `to`, the sender of an earlier message. Uses the connection that `to` opened, so its
    /// address need not be known. If that node has since restarted, the new process does not get the message.
    pub fn reply(&self, to: Sender, message: M) {
        if to.incarnation == self.identity().incarnation {
            return (self.deliver)(Event::Message(self.identity(), message, 0));
        }
        self.queue(self.reply_outbox(to, message.class()), &message);
    }

    /// Returns true if [`Peers::send`] would queue a message of `class` behind much unsent data. That data may include
    /// the message that the caller is about to repeat.
    pub fn has_send_backlog(&self, to: i32, class: TrafficClass) -> bool {
        self.send_outbox(to, class).is_some_and(|outbox| outbox.bytes() > BACKLOG_BYTES)
    }

    /// Like [`Peers::has_send_backlog`], for [`Peers::reply`].
    pub fn has_reply_backlog(&self, to: Sender, class: TrafficClass) -> bool {
        self.reply_outbox(to, class).is_some_and(|outbox| outbox.bytes() > BACKLOG_BYTES)
    }

    fn send_outbox(&self, to: i32, class: TrafficClass) -> Option<Rc<Outbox>> {
        let outbound = |class| self.outbound.borrow().get(&to)?.outboxes[class as usize].borrow().clone();
        class_or_control(class, outbound).or_else(|| self.inbound_outbox(class, |it| self.node_of(it) == Some(to)))
    }

    fn reply_outbox(&self, to: Sender, class: TrafficClass) -> Option<Rc<Outbox>> {
        let is_recipient = |it: &InboundConnection| it.from.get().is_some_and(|it| it.incarnation == to.incarnation);
        // Queue only one message at a time for peers outside the cluster.
        let can_queue = |it: &InboundConnection| self.node_of(it).is_some() || it.outbox.bytes() == 0;
        self.inbound_outbox(class, |it| is_recipient(it) && can_queue(it))
    }

    /// Returns the send queue for `class` of the newest inbound connection that `is_usable` accepts.
    fn inbound_outbox(
        &self,
        class: TrafficClass,
        is_usable: impl Fn(&InboundConnection) -> bool,
    ) -> Option<Rc<Outbox>> {
        let accepted = self.accepted.borrow();
        class_or_control(class, |class| {
            accepted.values().rev().find(|it| it.class.get() == class && is_usable(it)).map(|it| it.outbox.clone())
        })
    }

    fn queue(&self, outbox: Option<Rc<Outbox>>, message: &M) {
        if let Some(outbox) = outbox.filter(|outbox| outbox.bytes() < MAX_QUEUED_BYTES) {
            outbox.push(self.identity(), message);
        }
    }

    async fn keep_connected(self: Rc<Self>, id: i32, peer: Rc<Peer>) {
        let mut refused_attempts = 0u32;
        while !peer.addresses.borrow().is_empty() {
            let (addresses, mut have_all_refused) = (peer.addresses.borrow().clone(), true);
            let mut started = self.io.now();
            for address in addresses {
                let opened = self.open(id, &address, TrafficClass::Control).await;
                self.warn_on_refusal(&address, &opened);
                started = self.io.now();
                have_all_refused &=
                    opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
                let Ok(opened) = opened else { continue };
                let keep = |class| self.keep_class_connected(id, &peer, &address, class);
                let control = self.run_outbound(id, &peer, &address, TrafficClass::Control, opened);
                or(control, or(keep(TrafficClass::Log), keep(TrafficClass::Admin))).await;
                peer.outboxes.iter().for_each(|outbox| drop(outbox.take()));
            }
            refused_attempts = if have_all_refused { refused_attempts.saturating_add(1) } else { 0 };
            if refused_attempts >= 2 {
                (self.deliver)(Event::Refused(id));
            }
            self.io.sleep_until(started + if refused_attempts == 1 { PROBE_PAUSE } else { RECONNECT_DELAY }).await;
        }
    }

    /// Maintains a connection of its own for `class`, once one is needed. Never returns.
    async fn keep_class_connected(&self, id: i32, peer: &Peer, address: &str, class: TrafficClass) {
        loop {
            self.classes_notify.wait_until(|| peer.has_been_sent_to.get().then_some(())).await;
            let started = self.io.now();
            match self.open(id, address, class).await {
                Ok(opened) => self.run_outbound(id, peer, address, class, opened).await,
                Err(error) => tracing::debug!(peer = id, ?class, %error, "cannot connect to another node"),
            }
            self.io.sleep_until(started + RECONNECT_DELAY).await;
        }
    }

    /// Sends and receives on an outbound connection until it fails. Messages that are still queued then are dropped,
    /// because they were addressed to a process that may have exited.
    async fn run_outbound(
        &self,
        id: i32,
        peer: &Peer,
        address: &str,
        class: TrafficClass,
        (stream, version): (ShutdownOnDrop, Version),
    ) {
        let outbox = Rc::new(Outbox::default());
        outbox.set_version(version);
        peer.outboxes[class as usize].replace(Some(outbox.clone()));
        let is_wanted = || peer.addresses.borrow().iter().any(|wanted| wanted == address);
        let read = self.read(&stream.0, |from| from.node_id == id && is_wanted());
        let ended = or(outbox.write_to(&self.io, &stream.0, || self.greeting()), read).await;
        peer.outboxes[class as usize].take();
        self.log_failures.update(|count| count + u64::from(class == TrafficClass::Log));
        tracing::debug!(peer = id, ?class, ?ended, "outbound connection to another node closed");
    }

    /// Opens a connection for metadata quorum traffic to node `id`, and returns it with its version.
    async fn open(&self, id: i32, address: &str, class: TrafficClass) -> io::Result<(ShutdownOnDrop, Version)> {
        let preamble = Preamble { to: id, channel: class.channel() };
        let (stream, peer) = connection::open(&self.io, &self.trust, address, self.greeting(), preamble).await?;
        let is_trusted = self.is_cluster_member(peer.sender) || self.identity().cluster_id.is_zero();
        Ok((stream, self.negotiate(&peer, is_trusted)?))
    }

    async fn accept(self: Rc<Self>, listener: Listener, max_unidentified: usize) {
        for number in 0..u64::MAX {
            while self.would_evict_too_early(max_unidentified) {
                self.io.sleep(ACCEPT_PAUSE).await;
            }
            match listener.accept().await.and_then(|(stream, from)| Ok((self.trust.as_server(stream)?, from))) {
                Ok((stream, from)) => {
                    let accepted = Rc::new(InboundConnection {
                        stream,
                        address: from.ip(),
                        accepted_at: self.io.now(),
                        from: Cell::new(None),
                        class: Cell::default(),
                        outbox: Rc::default(),
                    });
                    self.accepted.borrow_mut().insert(number, accepted.clone());
                    self.evict_excess(None, TrafficClass::Control, max_unidentified);
                    // However many handshakes there are, the quorum keeps the share of the CPU of its own class.
                    self.io.spawn(Class::Replication, self.clone().shake_hands(number, accepted, from));
                    // Evicted connections hold their file descriptors until their tasks exit.
                    while self.accepted.borrow().values().filter(|it| self.node_of(it).is_none()).count()
                        > max_unidentified
                    {
                        self.io.sleep(ACCEPT_PAUSE).await;
                    }
                }
                Err(_) => self.io.sleep(RECONNECT_DELAY).await,
            }
        }
    }

    /// Returns true if one more connection would evict a handshake that is likely to succeed.
    fn would_evict_too_early(&self, max_unidentified: usize) -> bool {
        let now = self.io.now();
        let accepted = self.accepted.borrow();
        let is_recent =
            |it: &&Rc<InboundConnection>| now < it.accepted_at + HANDSHAKE_GRACE && self.node_of(it).is_none();
        now < self.grace_until.get() && accepted.values().filter(is_recent).count() >= max_unidentified
    }

    /// Returns the node id of an inbound connection's peer, or `None` if the peer is not known to be a cluster member.
    fn node_of(&self, accepted: &InboundConnection) -> Option<i32> {
        accepted.from.get().filter(|from| self.is_cluster_member(*from)).map(|from| from.node_id)
    }

    /// Closes inbound connections of `class` from `node` (or from unidentified peers, if `None`) until at most `max`
    /// remain.
    fn evict_excess(&self, node: Option<i32>, class: TrafficClass, max: usize) {
        let accepted = self.accepted.borrow();
        let mut kept: Vec<_> =
            accepted.values().filter(|it| self.node_of(it) == node && it.class.get() == class).collect();
        while kept.len() > max {
            // For a known node, always keep the newest connections, because its address may have changed.
            let oldest = if node.is_none() { select_eviction_victim(kept.iter().map(|it| it.address)) } else { None };
            kept.remove(oldest.unwrap_or(0)).stream.shutdown();
        }
    }

    /// Authenticates an inbound connection, performs the handshake, and starts the task that serves the connection.
    async fn shake_hands(self: Rc<Self>, number: u64, accepted: Rc<InboundConnection>, address: SocketAddr) {
        let io = &self.io;
        let greet = async {
            connection::with_timeout(io, LINK_TIMEOUT, self.trust.admit(io, &accepted.stream, address))
                .await
                .inspect_err(|error| self.trust.report_failure(address, error))?;
            connection::with_timeout(io, LINK_TIMEOUT, self.greet(&accepted.stream)).await
        };
        let greeted = greet.await;
        if greeted.as_ref().is_ok_and(|(sender, ..)| self.is_cluster_member(*sender)) {
            self.grace_until.set(io.now() + HANDSHAKE_GRACE);
        }
        io.spawn(Class::Foreground, self.clone().serve(number, accepted, address, greeted));
    }

    async fn serve(
        self: Rc<Self>,
        number: u64,
        accepted: Rc<InboundConnection>,
        address: SocketAddr,
        greeted: io::Result<(Sender, Channel, Version)>,
    ) {
        let served = async { self.serve_opened(&accepted, greeted?).await }.await;
        self.warn_on_refusal(&address, &served);
        if frame_error(&served) == Some(FrameError::BadMagic)
            && accepted.from.get().is_none()
            && self.client_warnings.admit(self.io.now()).is_some()
        {
            tracing::warn!(
                "closed a connection from {address} to the inter-node port (Kafka's controller listener), which does \
                 not speak the Kafka protocol. {CLIENT_REMEDY}"
            );
        }
        self.accepted.borrow_mut().remove(&number);
        let InboundConnection { stream, .. } =
            Rc::into_inner(accepted).expect("a deregistered connection must have no other references");
        match served {
            Ok(peer) => (self.deliver)(Event::Stream(peer, stream)),
            Err(error) => {
                tracing::debug!(from = %address, "inbound connection from another node closed: {error}");
                stream.shutdown();
            }
        }
    }

    /// Handles an inbound connection after its handshake, according to its kind:
    ///
    /// - Metadata traffic is served here until the connection fails.
    /// - For other traffic, returns at once, so that the caller can hand the connection to the right core.
    async fn serve_opened(
        &self,
        accepted: &InboundConnection,
        (sender, channel, version): (Sender, Channel, Version),
    ) -> io::Result<Handover> {
        let (io, stream) = (&self.io, &accepted.stream);
        let class = match channel {
            Channel::Shards(route) => return Ok(Handover::Shard(ShardPeer { sender, route, version })),
            Channel::Gateway => return Ok(Handover::Gateway(sender)),
            Channel::Metadata => TrafficClass::Control,
            Channel::MetadataLog => TrafficClass::Log,
            Channel::Admin => TrafficClass::Admin,
            Channel::Probe => TrafficClass::Probe,
        };
        accepted.class.set(class);
        accepted.outbox.set_version(version);
        let record_sender = |from: Sender| {
            let before = self.node_of(accepted);
            accepted.from.set(Some(from));
            if before != self.node_of(accepted) {
                self.evict_excess(Some(from.node_id), class, MAX_CONNECTIONS_PER_PEER);
            }
            true
        };
        // The peer may only receive on this connection.
        if class != TrafficClass::Control {
            record_sender(sender);
        }
        let is_allowed = |from| (class == TrafficClass::Control || from == sender) && record_sender(from);
        let ended = match class {
            TrafficClass::Probe => probe::echo(io, stream, self.identity(), version).await,
            _ => or(accepted.outbox.write_to(io, stream, || self.greeting()), self.read(stream, is_allowed)).await,
        };
        Err(ended.expect_err(
            "an inter-node connection's read or write loop returned Ok, but must run until the connection fails",
        ))
    }

    /// Performs the acceptor's part of the handshake. A peer of another cluster gets no response. A peer without a
    /// common version does, so that it can report the reason.
    async fn greet(&self, stream: &Stream) -> io::Result<(Sender, Channel, Version)> {
        let mut reader = FrameReader::unbuffered(&self.io, stream);
        let max_bytes = |from| self.max_bytes(from).map(|_| MAX_NON_MEMBER_FRAME_BYTES);
        let first = reader.read_accepted_header(max_bytes).await;
        if frame_error(&first) == Some(FrameError::OtherFormat) {
            // The peer learns the reason from the header of the response.
            stream.write(vec![self.greeting().keep_alive()]).await?;
        }
        let first = first?;
        let from = first.sender;
        let offer = first.offer().map_err(io::Error::other)?;
        let version = self.negotiate(&Greeting { sender: from, offer }, self.is_cluster_member(from));
        let Preamble { to, channel } = reader.read(|next| max_bytes(next).filter(|_| next == from)).await?.1;
        match channel {
            _ if to != self.identity().node_id && (to, channel) != (ANY_NODE, Channel::Metadata) => {
                return Err(io::Error::other(format!(
                    "the connection is addressed to node {to}, which is not this node"
                )));
            }
            Channel::Metadata if from.cluster_id.is_zero() => {}
            Channel::Metadata => self.last_inbound_peer.set(Some(from)),
            _ if !self.is_cluster_member(from) => {
                return Err(io::Error::other(format!(
                    "rejected a connection for {channel:?} because one of the two nodes has not joined a cluster yet"
                )));
            }
            Channel::Shards(_) | Channel::MetadataLog | Channel::Admin | Channel::Gateway | Channel::Probe => {}
        }
        stream.write(vec![self.greeting().keep_alive()]).await?;
        Ok((from, channel, version?))
    }

    /// Reads and delivers messages until the connection fails or `is_allowed` rejects a sender.
    async fn read(&self, stream: &Stream, is_allowed: impl Fn(Sender) -> bool) -> io::Result<()> {
        let mut reader = FrameReader::new(&self.io, stream);
        loop {
            let max_bytes = |from| self.max_bytes(from).filter(|_| is_allowed(from));
            let (from, message, bytes) = reader.read(max_bytes).await?;
            (self.deliver)(Event::Message(from, message, bytes));
        }
    }

    /// Warns if a connection has failed because of the peer's build or credentials.
    fn warn_on_refusal<T>(&self, peer: &dyn std::fmt::Display, result: &io::Result<T>) {
        if let Some(error @ FrameError::OtherFormat) = frame_error(result)
            && self.may_warn()
        {
            tracing::warn!("closed the inter-node connection with {peer}: {error}");
        }
        if let Some(error) =
            result.as_ref().err().filter(|error| error.kind() == io::ErrorKind::InvalidData && self.may_warn())
        {
            tracing::warn!(
                "inter-node authentication with peer {peer} failed ({error}); all nodes need the same \
                 --cluster-secret, or certificates signed by the same --tls-ca. {CLIENT_REMEDY}"
            );
        }
    }

    fn may_warn(&self) -> bool {
        self.warnings.admit(self.io.now()).is_some()
    }

    fn is_cluster_member(&self, sender: Sender) -> bool {
        sender.cluster_id == self.identity().cluster_id && !sender.cluster_id.is_zero()
    }

    fn max_bytes(&self, from: Sender) -> Option<usize> {
        let either_has_no_cluster = from.cluster_id.is_zero() || self.identity().cluster_id.is_zero();
        if !either_has_no_cluster && !self.is_cluster_member(from) && self.may_warn() {
            let (node, peer_cluster, local_cluster) = (from.node_id, from.cluster_id, self.identity().cluster_id);
            tracing::warn!(
                "rejected node {node}: that node belongs to cluster {peer_cluster}, but this node belongs to \
                 cluster {local_cluster}; check the data directories of both nodes and the addresses in \
                 --controllers"
            );
        }
        if self.is_cluster_member(from) {
            Some(MAX_FRAME_BYTES)
        } else {
            either_has_no_cluster.then_some(MAX_NON_MEMBER_FRAME_BYTES)
        }
    }
}

/// Returns the error of `result`, if its cause is an invalid frame.
fn frame_error<T>(result: &io::Result<T>) -> Option<FrameError> {
    result.as_ref().err()?.get_ref()?.downcast_ref().copied()
}
