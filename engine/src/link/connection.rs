//! Opening and writing a connection between cores on different nodes. [`super::reader`] reads it.
//!
//! The initiator first sends a [`Preamble`] that names the intended node. After that both sides exchange frames, and
//! send empty frames as keep-alives when idle.
//!
//! Invariant: a connection that receives no data times out, regardless of its TCP state.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use super::field::{Field, fields, variants};
use super::frame::{self, Sender};
use super::trust::{self, Trust};
use crate::io::local::Notify;
use crate::io::{Io, Stream};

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
    /// Metadata quorum traffic: Raft messages, heartbeats and controller requests.
    Metadata,
    /// Partition traffic, such as replication, between one core on each of two nodes.
    Shards(Route),
}
variants!(Channel { 1 => Metadata, 2 => Shards(route) });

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

/// Resolves `HOST:PORT`, connects, authenticates the peer as a node and sends the preamble.
///
/// # Errors
/// Returns `ConnectionRefused` only if every resolved address refused the connection.
pub async fn open(io: &Io, trust: &Trust, address: &str, local: Sender, preamble: Preamble) -> io::Result<Stream> {
    let mut errors = Vec::new();
    for address in with_timeout(io, LINK_TIMEOUT, io.resolve(address)).await? {
        match with_timeout(io, CONNECT_TIMEOUT, io.connect(address)).await {
            Ok(stream) => {
                let stream = trust.as_client(stream)?;
                with_timeout(io, LINK_TIMEOUT, trust::authenticate(&stream)).await?;
                return with_timeout(io, LINK_TIMEOUT, stream.write(frame::encode(&local, &preamble)))
                    .await
                    .map(|()| stream);
            }
            Err(error) => errors.push(error),
        }
    }
    let most_relevant = errors.into_iter().min_by_key(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    Err(most_relevant.unwrap_or_else(|| io::Error::other("the other node's host name did not resolve to any address")))
}

/// Runs `work` with a timeout.
///
/// # Errors
/// Returns `TimedOut` if `timeout` elapses first, or else the error from `work`.
pub async fn with_timeout<T>(io: &Io, timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let deadline = async {
        io.sleep(timeout).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    or(work, deadline).await
}

/// The send queue of a connection. Callers are responsible for limiting its size.
#[derive(Default)]
pub struct Outbox {
    chunks: RefCell<Vec<Bytes>>,
    /// Total queued bytes, including those currently being written.
    bytes: Cell<usize>,
    filled: Notify,
    written: Notify,
}

impl Outbox {
    /// Encodes `message` as a frame and queues it.
    pub fn push(&self, local: Sender, message: &impl Field) {
        let chunks = frame::encode(&local, message);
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
    pub async fn write_to(&self, io: &Io, stream: &Stream, local: impl Fn() -> Sender) -> io::Result<()> {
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
                    self.push(local(), &());
                }
            }
        };
        or(write, keep_alive).await
    }
}
