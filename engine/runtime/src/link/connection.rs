//! Opening and writing a connection between cores on different nodes. [`super::reader`] reads it.
//!
//! A connection opens with a handshake of one round trip:
//!
//! 1. The initiator sends a keep-alive with its [`VersionOffer`], and a [`Preamble`] that names the intended node. The
//!    preamble is encoded in the oldest version that the initiator accepts.
//! 2. If the acceptor is that node, it responds with a keep-alive that has its own offer.
//!
//! Both sides then encode their frames in the newest version that both accept, and send keep-alives when idle. If they
//! have no version in common, both close the connection.
//!
//! Invariant: a connection that receives no data times out, regardless of its TCP state.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use super::field::{Field, fields, variants};
use super::frame::{self, Sender};
use super::reader::FrameReader;
use super::trust::Trust;
use crate::io::local::Notify;
use crate::io::{Io, Stream};
use crate::version::{Version, VersionOffer};

/// Maximum frame body size from a node of the same cluster. Any client request must fit.
pub const MAX_FRAME_BYTES: usize = i32::MAX as usize;
/// Maximum size of a frame body received from a node that is not yet known to belong to this cluster.
pub const MAX_NON_MEMBER_FRAME_BYTES: usize = 16 << 10;
/// Delay between connection attempts.
pub const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// A connection is closed if it receives no data for this long.
pub const LINK_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle time after which an empty frame is sent as a keep-alive.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The [`Preamble::to`] of a connection that only asks for the identity of the node at an address.
pub const ANY_NODE: i32 = -1;

/// The first message of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// The id of the intended node. The receiver checks it, because the address may now belong to another node.
    pub to: i32,
    /// The kind of traffic that the connection carries.
    pub channel: Channel,
}
fields!(Preamble { to, channel });

/// The kind of traffic that an inter-node connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Metadata quorum traffic of [`TrafficClass::Control`], and of any class that has no connection of its own.
    Metadata,
    /// Partition traffic, such as replication, between one core on each of two nodes.
    Shards(Route),
    /// Metadata quorum traffic of [`TrafficClass::Log`].
    MetadataLog,
    /// Metadata quorum traffic of [`TrafficClass::Admin`].
    Admin,
    /// Kafka requests that a node sends for a caller of its HTTP API. No frames follow the handshake.
    Gateway,
    /// Probes of the network, which the acceptor echoes.
    Probe,
}
variants!(Channel {
    1 => Metadata,
    2 => Shards(route),
    3 => MetadataLog,
    4 => Admin,
    5 => Gateway,
    6 => Probe,
});

/// A class of metadata quorum messages. Each has its own connection and queues, so that no message waits behind one of
/// another class. Messages of different classes can overtake each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TrafficClass {
    /// Small messages whose delay looks like a failure, such as heartbeats and votes.
    #[default]
    Control,
    /// Metadata log entries and snapshots, and the requests that brokers need in order to serve.
    Log,
    /// Requests and replies of any size, mostly on behalf of clients.
    Admin,
    /// No message has this class. It is that of a [`ProbeConnection`](super::probe::ProbeConnection).
    Probe,
}

impl TrafficClass {
    /// The number of classes. `class as usize` is below it.
    pub const COUNT: usize = 4;

    pub(super) fn channel(self) -> Channel {
        match self {
            TrafficClass::Control => Channel::Metadata,
            TrafficClass::Log => Channel::MetadataLog,
            TrafficClass::Admin => Channel::Admin,
            TrafficClass::Probe => Channel::Probe,
        }
    }
}

/// Identifies the shard (a core that serves partitions) at each end of an inter-node connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Index of the shard (a core that serves partitions) that opened the connection.
    pub from: u32,
    /// Number of shards (cores that serve partitions) on the node that opened the connection.
    pub from_shards: u32,
    /// Index of the shard (a core that serves partitions) that should receive the connection.
    pub to: u32,
    /// Number of shards (cores that serve partitions) that the connecting node expects the destination node to have.
    pub to_shards: u32,
}
fields!(Route { from, from_shards, to, to_shards });

/// An accepted connection from a shard of another broker, without its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardPeer {
    /// The process that opened the connection.
    pub sender: Sender,
    /// The shards at the two ends.
    pub route: Route,
    /// The negotiated version.
    pub version: Version,
}

/// An accepted connection that leaves the metadata core after the handshake, without its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    /// A connection of [`Channel::Shards`].
    Shard(ShardPeer),
    /// A connection of [`Channel::Gateway`] from this process.
    Gateway(Sender),
}

impl Handover {
    /// Returns the process that opened the connection.
    pub fn sender(&self) -> Sender {
        match self {
            Handover::Shard(ShardPeer { sender, .. }) | Handover::Gateway(sender) => *sender,
        }
    }
}

/// One end of a connection, as it introduces itself in the handshake.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Greeting {
    /// The process at that end.
    pub sender: Sender,
    /// The versions that the process accepts.
    pub offer: VersionOffer,
}

impl Greeting {
    /// Returns the version of a connection between this end and `peer`.
    ///
    /// # Errors
    /// Returns `Unsupported` if the two have no version in common.
    pub fn negotiate(&self, peer: &Greeting) -> io::Result<Version> {
        self.offer.negotiate(peer.offer).ok_or_else(|| {
            let (node, own, other) = (peer.sender.node_id, self.offer, peer.offer);
            let older = if other.max < own.max { format!("node {node}") } else { "this node".to_owned() };
            let message = format!(
                "node {node} accepts corelog.version {} to {}, but this node accepts {} to {}; install a newer \
                 release of Corelog on {older}",
                other.min, other.max, own.min, own.max
            );
            io::Error::new(io::ErrorKind::Unsupported, message)
        })
    }

    pub(super) fn keep_alive(&self) -> Bytes {
        frame::keep_alive(&self.sender, self.offer)
    }

    /// Returns the initiator's part of the handshake, or `None` if the cluster has not finalized the version of the
    /// preamble's channel.
    pub fn opening(&self, preamble: Preamble) -> Option<Vec<Bytes>> {
        Some([vec![self.keep_alive()], frame::encode(&self.sender, self.offer.min, &preamble)?].concat())
    }
}

/// Resolves `HOST:PORT`, connects, authenticates the peer as a node and performs the handshake. Returns the connection
/// and the peer's greeting, which the caller must pass to [`Greeting::negotiate`].
///
/// # Errors
/// Returns `ConnectionRefused` only if every resolved address refused the connection.
pub async fn open(
    io: &Io,
    trust: &Trust,
    address: &str,
    local: Greeting,
    preamble: Preamble,
) -> io::Result<(ShutdownOnDrop, Greeting)> {
    let mut errors = Vec::new();
    for resolved in with_timeout(io, LINK_TIMEOUT, io.resolve(address)).await? {
        match with_timeout(io, CONNECT_TIMEOUT, io.connect(resolved)).await {
            Ok(stream) => return shake_hands(io, trust, (stream, address), local, preamble).await,
            Err(error) => errors.push(error),
        }
    }
    let most_relevant = errors.into_iter().min_by_key(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    Err(most_relevant.unwrap_or_else(|| io::Error::other("the other node's host name did not resolve to any address")))
}

/// Returns the greeting of each node that responds at one of the IP addresses of `HOST:PORT`.
///
/// # Errors
/// If no node responds.
pub(super) async fn identify(
    io: &Io,
    trust: &Trust,
    address: &str,
    local: Greeting,
) -> io::Result<Vec<(Greeting, SocketAddr)>> {
    let mut found = Vec::new();
    let mut last_error = io::Error::other("the host name did not resolve to any address");
    for resolved in with_timeout(io, LINK_TIMEOUT, io.resolve(address)).await? {
        let preamble = Preamble { to: ANY_NODE, channel: Channel::Metadata };
        let greeted = async {
            let stream = with_timeout(io, CONNECT_TIMEOUT, io.connect(resolved)).await?;
            shake_hands(io, trust, (stream, address), local, preamble).await
        };
        match greeted.await {
            Ok((_, peer)) => found.push((peer, resolved)),
            Err(error) => last_error = error,
        }
    }
    if found.is_empty() { Err(last_error) } else { Ok(found) }
}

async fn shake_hands(
    io: &Io,
    trust: &Trust,
    (stream, address): (Stream, &str),
    local: Greeting,
    preamble: Preamble,
) -> io::Result<(ShutdownOnDrop, Greeting)> {
    let stream = ShutdownOnDrop(trust.as_client(stream, address)?);
    with_timeout(io, LINK_TIMEOUT, trust.authenticate(&stream.0)).await?;
    let peer = with_timeout(io, LINK_TIMEOUT, greet(io, &stream.0, local, preamble)).await?;
    Ok((stream, peer))
}

/// Performs the initiator's part of the handshake.
async fn greet(io: &Io, stream: &Stream, local: Greeting, preamble: Preamble) -> io::Result<Greeting> {
    let opening = local.opening(preamble);
    stream
        .write(opening.expect("a kind of connection is used only once the cluster has finalized its version"))
        .await?;
    let mut reader = FrameReader::unbuffered(io, stream);
    let header = reader.read_accepted_header(|_| Some(MAX_NON_MEMBER_FRAME_BYTES)).await?;
    Ok(Greeting { sender: header.sender, offer: header.offer().map_err(io::Error::other)? })
}

/// Shuts the socket down on drop, so that the connection closes even if the kernel still has a read pending on it.
pub struct ShutdownOnDrop(pub Stream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}

/// Runs `work` with a timeout.
///
/// # Errors
/// Returns `TimedOut` if `timeout` elapses first, or else the error from `work`.
pub async fn with_timeout<T>(io: &Io, timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    io.timeout(timeout, work).await.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
}

/// The send queue of a connection. Callers are responsible for limiting its size.
#[derive(Default)]
pub struct Outbox {
    chunks: RefCell<Vec<Bytes>>,
    /// Total queued bytes, including those currently being written.
    bytes: Cell<usize>,
    /// The version in which frames are encoded.
    version: Cell<Version>,
    filled: Notify,
    written: Notify,
}

impl Outbox {
    /// Sets the version in which later frames are encoded. Queued frames keep their version.
    pub fn set_version(&self, version: Version) {
        self.version.set(version);
    }

    /// Encodes `message` as a frame and queues it.
    ///
    /// The message is dropped if the connection's version cannot represent it. Until its version is finalized, a
    /// message must therefore be one that the peer can do without.
    pub fn push(&self, local: Sender, message: &impl Field) {
        match frame::encode(&local, self.version.get(), message) {
            Some(chunks) => self.push_chunks(chunks),
            None => tracing::debug!(version = %self.version.get(), "dropped a message that is too new for the peer"),
        }
    }

    fn push_chunks(&self, chunks: Vec<Bytes>) {
        self.bytes.update(|bytes| bytes + chunks.iter().map(Bytes::len).sum::<usize>());
        self.chunks.borrow_mut().extend(chunks);
        self.filled.notify();
    }

    /// Returns the number of queued bytes that the kernel has not yet accepted.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Waits until fewer than `bytes` bytes are queued.
    pub async fn wait_until_below(&self, bytes: usize) {
        self.written.wait_until(|| (self.bytes() < bytes).then_some(())).await;
    }

    /// Discards all queued frames. Called after the connection has closed.
    pub fn clear(&self) {
        self.chunks.take();
        self.bytes.set(0);
    }

    /// Writes queued frames to `stream`, and keep-alives when idle, until a write fails.
    ///
    /// # Errors
    /// Returns the error of the failed write.
    pub async fn write_to(&self, io: &Io, stream: &Stream, local: impl Fn() -> Greeting) -> io::Result<()> {
        let has_written = Cell::new(false);
        let write = async {
            loop {
                let chunks =
                    self.filled.wait_until(|| Some(self.chunks.take()).filter(|chunks| !chunks.is_empty())).await;
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                stream.write(chunks).await?;
                self.bytes.update(|all| all - bytes);
                has_written.set(true);
                self.written.notify();
            }
        };
        let keep_alive = async {
            loop {
                io.sleep_aligned(KEEP_ALIVE_INTERVAL).await;
                if !has_written.take() && self.bytes() == 0 {
                    self.push_chunks(vec![local().keep_alive()]);
                }
            }
        };
        or(write, keep_alive).await
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn preamble_matches_the_golden_files() {
        crate::link::samples::check_golden::<super::Preamble>("preamble", crate::link::golden::link_versions());
    }
}
