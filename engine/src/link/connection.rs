//! Opening, reading and writing a connection between cores on different nodes.
//!
//! The initiator first sends a [`Preamble`] that names the intended node. After that both sides exchange frames, and
//! send empty frames as keep-alives when idle.
//!
//! Invariant: a connection that receives no data times out, regardless of its TCP state.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::field::{Field, fields, variants};
use super::frame::{self, HEADER_BYTES, Header, Sender};
use super::trust::{self, Trust};
use crate::io::local::Bell;
use crate::io::{Io, Stream};

/// Maximum frame body size from a node of the same cluster. Any client request must fit.
pub const FRAME_BYTES: usize = i32::MAX as usize;
/// Maximum frame body size from a node that has not yet joined a cluster or identified itself as a member.
pub const BLANK_FRAME_BYTES: usize = 16 << 10;
/// Delay between connection attempts.
pub const CONNECT_PAUSE: Duration = Duration::from_millis(100);
/// A connection is closed if it receives no data for this long.
pub const SILENCE: Duration = Duration::from_secs(3);

/// Idle time after which an empty frame is sent as a keep-alive.
const IDLE: Duration = Duration::from_millis(500);
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);
/// Maximum number of bytes allocated for a frame body before any of it has arrived.
const TRUSTED_BYTES: usize = 2 << 20;

/// The first message of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opening {
    /// The id of the intended node. The receiver checks it, because the address may now belong to another node.
    pub to: i32,
    /// The kind of traffic that the connection carries.
    pub channel: Channel,
}
fields!(Opening { to, channel });

/// The kind of traffic that an inter-node connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Traffic between the metadata cores of two nodes.
    Metadata,
    /// Traffic between a shard on each of two nodes.
    Shards(Route),
}
variants!(Channel { 1 => Metadata, 2 => Shards(route) });

/// Identifies the two shards that a connection links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Index of the shard that opened the connection.
    pub from: u32,
    /// Number of shards on the initiating node.
    pub from_shards: u32,
    /// Index of the destination shard.
    pub to: u32,
    /// Number of shards that the initiator expects the destination node to have.
    pub to_shards: u32,
}
fields!(Route { from, from_shards, to, to_shards });

/// Resolves `HOST:PORT`, connects, authenticates the peer as a node and sends the preamble.
///
/// # Errors
/// Returns `ConnectionRefused` only if every resolved address refused the connection.
pub async fn open(io: &Io, trust: &Trust, address: &str, own: Sender, opening: Opening) -> io::Result<Stream> {
    let mut errors = Vec::new();
    for address in within(io, SILENCE, io.resolve(address)).await? {
        match within(io, CONNECT_PATIENCE, io.connect(address)).await {
            Ok(stream) => {
                let stream = trust.as_client(stream)?;
                within(io, SILENCE, trust::meet(&stream)).await?;
                return within(io, SILENCE, stream.write(frame::encode(&own, &opening))).await.map(|()| stream);
            }
            Err(error) => errors.push(error),
        }
    }
    let telling = errors.into_iter().min_by_key(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    Err(telling.unwrap_or_else(|| io::Error::other("the host name did not resolve to any address")))
}

/// Reads the next message, skipping keep-alives, and returns it with its sender and frame size. `max_bytes` returns the
/// body size limit for a sender, or `None` to reject the sender.
///
/// # Errors
/// Fails on an I/O error, a timeout, an invalid frame or a rejected sender. The connection is unusable afterwards.
pub async fn read<M: Field>(
    io: &Io,
    stream: &Stream,
    most_bytes: impl Fn(Sender) -> Option<usize>,
) -> io::Result<(Sender, M, usize)> {
    loop {
        let header = read_exactly(io, stream, HEADER_BYTES).await?;
        let header = Header::parse(header.first_chunk().expect("a full frame header was just read"), FRAME_BYTES);
        let header = header.map_err(io::Error::other)?;
        let Sender { node_id, cluster_id, .. } = header.sender;
        if most_bytes(header.sender).is_none_or(|most| header.body_bytes > most) {
            return Err(io::Error::other(format!("rejected a frame from node {node_id} of cluster {cluster_id}: unexpected sender or oversized frame")));
        }
        if header.body_bytes > 0 {
            let body = read_exactly(io, stream, header.body_bytes).await?;
            let message = header.message(body).map_err(io::Error::other)?;
            return Ok((header.sender, message, HEADER_BYTES + header.body_bytes));
        }
    }
}

async fn read_exactly(io: &Io, stream: &Stream, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = BytesMut::new();
    while buffer.len() < bytes {
        let missing = bytes - buffer.len();
        if buffer.len() == buffer.capacity() {
            buffer.reserve(missing.min(buffer.len().max(TRUSTED_BYTES)));
        }
        let read;
        (read, buffer) = within(io, SILENCE, async { Ok(stream.read_up_to(buffer, missing).await) }).await?;
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(buffer.freeze())
}

/// Runs `work` with a timeout.
///
/// # Errors
/// Returns `TimedOut` if `timeout` elapses first, or else the error from `work`.
pub async fn within<T>(io: &Io, most: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let deadline = async {
        io.sleep(most).await;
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
    filled: Bell,
    written: Bell,
}

impl Outbox {
    /// Encodes `message` as a frame and queues it.
    pub fn push(&self, own: Sender, message: &impl Field) {
        let chunks = frame::encode(&own, message);
        self.bytes.update(|bytes| bytes + chunks.iter().map(Bytes::len).sum::<usize>());
        self.chunks.borrow_mut().extend(chunks);
        self.filled.ring();
    }

    /// Returns the number of queued bytes that the kernel has not yet accepted.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Waits until fewer than `bytes` bytes are queued.
    pub async fn below(&self, bytes: usize) {
        self.written.until(|| (self.bytes() < bytes).then_some(())).await;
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
    pub async fn write_to(&self, io: &Io, stream: &Stream, own: impl Fn() -> Sender) -> io::Result<()> {
        let has_written = Cell::new(false);
        let write = async {
            loop {
                let chunks = self.filled.until(|| Some(self.chunks.take()).filter(|chunks| !chunks.is_empty())).await;
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                stream.write(chunks).await?;
                self.bytes.update(|all| all - bytes);
                has_written.set(true);
                self.written.ring();
            }
        };
        let stay_alive = async {
            loop {
                io.sleep(IDLE).await;
                if !has_written.take() && self.bytes() == 0 {
                    self.push(own(), &());
                }
            }
        };
        or(write, stay_alive).await
    }
}
